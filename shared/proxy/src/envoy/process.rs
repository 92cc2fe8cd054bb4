//! One running Envoy process: starts it, sends signals, and waits for its end.
//!
//! A signal never reaches another process that reuses the pid, because the pid is cleared under a lock before Envoy is reaped. Dropping a
//! [`EnvoyProcess`] kills Envoy. Envoy has its own process group, so that Ctrl-C in a terminal does not reach it and this program can drain it
//! first. [`crate::supervisor`] decides when to stop Envoy.
use std::ffi::OsString;
use std::fmt;
use std::fs::File;
use std::num::NonZeroU32;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use ursa_runtime::{TaskExitPolicy, TaskGroup};

use super::guard::GUARD_COMMAND;
use super::log::EnvoyLogTarget;
use super::module::EnvoyModule;

/// Path of the running program. It works even if the program's file has been replaced.
const SELF: &str = "/proc/self/exe";

/// The command line of an Envoy.
#[derive(Clone, Debug)]
pub struct EnvoyCommandLine {
    /// The Envoy binary; a bare name is looked for on PATH.
    pub envoy: PathBuf,
    /// Path of Envoy's bootstrap.
    pub bootstrap: PathBuf,
    /// Envoy's log, which also receives its standard output and error.
    pub log: EnvoyLogTarget,
    /// Sent on as `--drain-time-s`: how long old listeners drain after an update.
    pub drain_time: Duration,
    /// `--log-level`.
    pub log_level: String,
    /// `--component-log-level`.
    pub component_log_level: Option<String>,
    /// Number of worker threads. With `None`, Envoy starts one for each CPU that it may use.
    pub concurrency: Option<NonZeroU32>,
    /// Whether to pass `--cpuset-threads`, which makes Envoy start one worker per usable CPU. Only older Envoy versions need the flag: see
    /// [`super::counts_its_cpus`].
    pub cpuset_threads: bool,
    /// Whether to start Envoy through the `envoy-guard` subcommand, which makes the kernel kill Envoy when this program exits. This program
    /// must implement that subcommand.
    pub guarded: bool,
    /// Set if Envoy takes part in hot restarts.
    pub epoch: Option<HotRestartEpoch>,
    /// The pipe of the [`crate::call_log`], which becomes Envoy's standard input.
    pub call_log: Option<Arc<File>>,
    /// The dynamic module, which Envoy inherits.
    pub module: Option<Arc<EnvoyModule>>,
    /// Further variables of Envoy's environment.
    pub environment: Vec<(&'static str, OsString)>,
}

/// An Envoy's place in a series of hot restarts.
///
/// Envoy ends its predecessor after a fixed time, by making that send SIGTERM to itself. It aborts if the predecessor has exited before
/// (`source/server/hot_restarting_{base,child,parent}.cc`). So the time is zero, SIGTERM is blocked, and this program decides when its
/// Envoy ends. Such an Envoy outlives a killed program, so it needs a service manager that ends it.
#[derive(Clone, Debug)]
pub struct HotRestartEpoch {
    /// `--base-id`, which all Envoys of the series share.
    pub base_id: u32,
    /// `--restart-epoch`: the number of hot restarts so far.
    pub number: u32,
    /// `--socket-path`: the start of the paths at which the Envoys talk to each other.
    pub sockets: PathBuf,
}

impl EnvoyCommandLine {
    /// Envoy's arguments.
    pub fn arguments(&self) -> Vec<OsString> {
        let mut arguments: Vec<OsString> = vec!["--config-path".into(), self.bootstrap.clone().into()];
        match &self.epoch {
            None => arguments.push("--disable-hot-restart".into()),
            Some(epoch) => arguments.extend([
                "--restart-epoch".into(),
                epoch.number.to_string().into(),
                "--base-id".into(),
                epoch.base_id.to_string().into(),
                "--socket-path".into(),
                epoch.sockets.clone().into(),
                "--parent-shutdown-time-s".into(),
                "0".into(),
                // The zone counts the calls of each process from zero.
                "--skip-hot-restart-parent-stats".into(),
            ]),
        }
        arguments.extend([
            // Do not use Envoy's default strategy `gradual`. It closes connections over the whole drain time, so an old listener
            // configuration would stay in effect for a second or more after each change.
            "--drain-strategy".into(),
            "immediate".into(),
            "--drain-time-s".into(),
            self.drain_time.as_secs().max(1).to_string().into(),
            "--log-level".into(),
            self.log_level.clone().into(),
            "--log-path".into(),
            self.log.path().into(),
        ]);
        if self.call_log.is_some() {
            // By default, a line waits for up to ten seconds.
            arguments.extend(["--file-flush-interval-msec".into(), "1000".into()]);
        }
        if let Some(levels) = &self.component_log_level {
            arguments.extend(["--component-log-level".into(), levels.into()]);
        }
        match self.concurrency {
            Some(workers) => arguments.extend(["--concurrency".into(), workers.to_string().into()]),
            None if self.cpuset_threads => arguments.push("--cpuset-threads".into()),
            None => {}
        }
        arguments
    }

    fn command(&self) -> std::io::Result<Command> {
        let mut command = if self.guarded {
            let mut command = Command::new(SELF);
            command
                .arg0(GUARD_COMMAND)
                .arg(GUARD_COMMAND)
                .args(self.epoch.as_ref().map(|_| "--block-sigterm"))
                .arg(std::process::id().to_string())
                .arg("--")
                .arg(&self.envoy);
            command
        } else {
            Command::new(&self.envoy)
        };
        let log = self.log.open()?;
        let call_log = self.call_log.as_deref().map(File::try_clone).transpose()?;
        command
            .args(self.arguments())
            .envs(self.module.iter().flat_map(|module| module.environment(self.drain_time)))
            .envs(self.environment.iter().cloned())
            .stdin(call_log.map_or_else(Stdio::null, Stdio::from))
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0);
        Ok(command)
    }
}

/// Why Envoy does not run.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The operating system could not start Envoy.
    #[error("cannot start Envoy at {}", envoy.display())]
    Spawn { envoy: PathBuf, source: std::io::Error },
    /// The operating system could not create the thread that starts Envoy and waits for it.
    #[error("cannot start the thread that watches Envoy")]
    Thread(#[source] std::io::Error),
    /// The thread that starts Envoy panicked and returned no result. The panic has already been logged.
    #[error("the thread that watches Envoy ended")]
    Lost,
}

/// How Envoy ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EnvoyExit(ExitStatus);

impl EnvoyExit {
    /// Whether Envoy exited with code 0.
    pub fn is_success(&self) -> bool {
        self.0.success()
    }
}

impl fmt::Display for EnvoyExit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.0.code(), self.0.signal().map(Signal::try_from)) {
            (Some(code), _) => write!(f, "exit code {code}"),
            (None, Some(Ok(signal))) => write!(f, "signal {}", signal.as_str()),
            (None, _) => write!(f, "{}", self.0),
        }
    }
}

/// Sends signals to one Envoy as long as it lives. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct KillSwitch {
    pid: Arc<Mutex<Option<Pid>>>,
}

impl KillSwitch {
    /// Sends SIGKILL. Does nothing if Envoy has ended.
    pub fn kill(&self) {
        self.signal(Signal::SIGKILL);
    }

    fn signal(&self, signal: Signal) {
        let pid = self.pid.lock();
        if let Some(pid) = *pid
            && let Err(error) = kill(pid, signal)
        {
            tracing::warn!(%pid, %signal, %error, "cannot signal Envoy");
        }
    }

    /// Waits for the end of `child` and reaps it.
    fn reap(&self, child: &mut Child, pid: Pid) -> std::io::Result<ExitStatus> {
        // Waits without reaping, so that the pid cannot be reused before the lock is held.
        loop {
            match waitid(Id::Pid(pid), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT) {
                Err(Errno::EINTR) => {}
                Err(error) => return Err(error.into()),
                Ok(_) => break,
            }
        }
        let mut current = self.pid.lock();
        *current = None;
        child.wait()
    }
}

/// A running Envoy. Dropping it kills Envoy.
#[derive(Debug)]
pub struct EnvoyProcess {
    pid: Pid,
    switch: KillSwitch,
    /// The signal that makes Envoy exit.
    stop: Signal,
    ended: watch::Receiver<Option<EnvoyExit>>,
}

impl EnvoyProcess {
    /// Starts Envoy. The thread that forks Envoy and waits for its exit runs in the task group `tasks`. Envoy's process id is stored in
    /// `switch`.
    ///
    /// # Errors
    /// Envoy cannot be started. If Envoy starts and then rejects its configuration, it exits: see [`EnvoyProcess::ended`].
    pub async fn start(tasks: &TaskGroup, launch: EnvoyCommandLine, switch: KillSwitch) -> Result<Self, StartError> {
        let (started, start) = oneshot::channel();
        let (end, ended) = watch::channel(None);
        let envoy = launch.envoy.clone();
        let stop = if launch.epoch.is_some() { Signal::SIGINT } else { Signal::SIGTERM };
        let of_thread = switch.clone();
        let watch = move |_| {
            let mut child = match launch.command().and_then(|mut command| command.spawn()) {
                Ok(child) => child,
                Err(error) => return drop(started.send(Err(error))),
            };
            // Later children must not inherit the module.
            drop(launch);
            let pid = Pid::from_raw(child.id().cast_signed());
            *of_thread.pid.lock() = Some(pid);
            if started.send(Ok(pid)).is_err() {
                of_thread.kill(); // the caller is gone
            }
            match of_thread.reap(&mut child, pid) {
                Ok(status) => drop(end.send_replace(Some(EnvoyExit(status)))),
                Err(error) => tracing::error!(%pid, %error, "cannot wait for Envoy"),
            }
        };
        tasks
            .spawn_thread("envoy-parent", TaskExitPolicy::Ignore, watch)
            .map_err(StartError::Thread)?;
        let pid = start.await.map_err(|_| StartError::Lost)?;
        let pid = pid.map_err(|source| StartError::Spawn { envoy, source })?;
        Ok(Self { pid, switch, stop, ended })
    }

    /// Envoy's process id.
    pub fn pid(&self) -> i32 {
        self.pid.as_raw()
    }

    /// Makes Envoy exit at once, which closes its connections.
    pub fn terminate(&self) {
        self.switch.signal(self.stop);
    }

    /// Sends SIGKILL.
    pub fn kill(&self) {
        self.switch.kill();
    }

    /// Waits for Envoy to exit. Returns `None` if the exit status is unknown. Cancel-safe, and can be called again.
    pub async fn ended(&mut self) -> Option<EnvoyExit> {
        self.ended.wait_for(Option::is_some).await.ok().and_then(|exit| *exit)
    }
}

impl Drop for EnvoyProcess {
    fn drop(&mut self) {
        self.switch.kill();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    fn launch(dir: &Path) -> EnvoyCommandLine {
        EnvoyCommandLine {
            envoy: "/bin/sleep".into(),
            bootstrap: dir.join("b.yaml"),
            log: EnvoyLogTarget::File(crate::envoy::LogFile::new(dir.join("envoy.log"))),
            drain_time: Duration::from_millis(300),
            log_level: "info".into(),
            component_log_level: Some("upstream:debug".into()),
            concurrency: NonZeroU32::new(2),
            cpuset_threads: true,
            guarded: false,
            epoch: None,
            call_log: None,
            module: None,
            environment: Vec::new(),
        }
    }

    /// A program that ignores its arguments and runs `script`.
    fn script(dir: &Path, script: &str) -> EnvoyCommandLine {
        EnvoyCommandLine {
            envoy: crate::testing::script(dir, "fake-envoy", script),
            ..launch(dir)
        }
    }

    #[test]
    fn envoy_gets_the_expected_command_line() {
        let arguments: Vec<String> = launch(Path::new("/w"))
            .arguments()
            .iter()
            .map(|a| a.to_string_lossy().into())
            .collect();
        assert_eq!(
            arguments.join(" "),
            "--config-path /w/b.yaml --disable-hot-restart --drain-strategy immediate --drain-time-s 1 --log-level info \
             --log-path /w/envoy.log --component-log-level upstream:debug --concurrency 2"
        );
        let mut launch = EnvoyCommandLine {
            concurrency: None,
            component_log_level: None,
            ..launch(Path::new("/w"))
        };
        assert_eq!(launch.arguments().last().unwrap(), "--cpuset-threads");
        launch.cpuset_threads = false;
        assert_eq!(launch.arguments().last().unwrap(), "/w/envoy.log");
    }

    #[tokio::test]
    async fn envoy_exit_code_is_reported_and_its_output_logged() {
        let dir = tempfile::tempdir().unwrap();
        let tasks = TaskGroup::new();
        let launch = script(dir.path(), "echo out; echo err >&2; exit 3");
        let log = launch.log.clone();
        let mut process = EnvoyProcess::start(&tasks, launch, KillSwitch::default()).await.unwrap();
        let exit = process.ended().await.unwrap();
        assert_eq!((exit.to_string().as_str(), exit.is_success()), ("exit code 3", false));
        assert_eq!(process.ended().await, Some(exit), "asked again");
        assert_eq!(log.tail(&[]).await, "out | err");
        process.terminate(); // the pid may belong to another process by now, which must not get the signal
        tasks.idle().await;
    }

    #[tokio::test]
    async fn envoy_is_terminated_on_request_and_reaped_on_drop() {
        let dir = tempfile::tempdir().unwrap();
        let tasks = TaskGroup::new();
        let mut process = EnvoyProcess::start(&tasks, script(dir.path(), "exec sleep 600"), KillSwitch::default())
            .await
            .unwrap();
        process.terminate();
        assert_eq!(process.ended().await.unwrap().to_string(), "signal SIGTERM");
        let switch = KillSwitch::default();
        let process = EnvoyProcess::start(&tasks, script(dir.path(), "exec sleep 600"), switch.clone())
            .await
            .unwrap();
        let pid = process.pid;
        drop(process);
        tasks.idle().await;
        assert!(switch.pid.lock().is_none());
        assert!(kill(pid, None).is_err(), "it was reaped");
    }

    #[tokio::test]
    async fn missing_binary_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let launch = EnvoyCommandLine {
            envoy: "/nonexistent/envoy".into(),
            ..launch(dir.path())
        };
        let error = EnvoyProcess::start(&TaskGroup::new(), launch, KillSwitch::default())
            .await
            .unwrap_err();
        assert_eq!(error.to_string(), "cannot start Envoy at /nonexistent/envoy");
    }
}
