//! One program of a scenario as a real process, in a process group of its own, with its own folder and log file.
//!
//! Dropping a [`ChildProcess`] kills the group and all its descendants. The set of all processes is in [`super::fleet`].
use std::fs::{File, OpenOptions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;

use super::procfs::{self, ProcessIdentity};

/// Name of an environment variable that is set for every process of a scenario. The harness searches for it to find all these processes,
/// including orphans.
pub(super) const MARK: &str = "CHAOS_FLEET";

/// How a process is started.
#[derive(Clone, Debug)]
pub struct ProcessSpec {
    /// The process's name, which is unique within the fleet. Its log file has the same name.
    pub name: String,
    /// The program.
    pub program: PathBuf,
    /// The program's arguments.
    pub args: Vec<String>,
    /// Environment variables in addition to `PATH`, `HOME` and the harness's own.
    pub env: Vec<(String, String)>,
    /// The address and path that answer 200 once the process is ready. If `None`, the process counts as ready as soon as it runs.
    pub ready: Option<(SocketAddr, String)>,
}

impl ProcessSpec {
    /// Creates the description of a process that runs `program` without arguments.
    #[must_use]
    pub fn new(name: impl Into<String>, program: impl Into<PathBuf>) -> Self {
        Self {
            name: name.into(),
            program: program.into(),
            args: Vec::new(),
            env: Vec::new(),
            ready: None,
        }
    }

    /// Adds one argument.
    #[must_use]
    pub fn arg(mut self, arg: impl Into<String>) -> Self {
        self.args.push(arg.into());
        self
    }

    /// Adds an option and its value.
    #[must_use]
    pub fn opt(self, name: &str, value: impl ToString) -> Self {
        self.arg(name).arg(value.to_string())
    }

    /// Adds a variable to the environment.
    #[must_use]
    pub fn env(mut self, name: &str, value: impl Into<String>) -> Self {
        self.env.push((name.to_owned(), value.into()));
        self
    }

    /// Sets the address that answers 200 when the process is ready.
    #[must_use]
    pub fn ready_at(mut self, address: SocketAddr, path: &str) -> Self {
        self.ready = Some((address, path.to_owned()));
        self
    }
}

/// A started process.
#[derive(Debug)]
pub struct ChildProcess {
    /// How the process was started.
    pub spec: ProcessSpec,
    child: Child,
    id: ProcessIdentity,
    exit: Option<ExitStatus>,
    /// Whether the scenario ended the process on purpose.
    asked_to_end: bool,
}

impl ChildProcess {
    /// Starts the process, and appends its output to `log`.
    ///
    /// # Errors
    /// If the program or the log file cannot be opened.
    pub(super) fn start(spec: ProcessSpec, dir: &Path, log: &Path, mark: &str) -> io::Result<Self> {
        let out: File = OpenOptions::new().create(true).append(true).open(log)?;
        let mut command = Command::new(&spec.program);
        command
            .args(&spec.args)
            .current_dir(dir)
            .stdin(Stdio::null())
            .stdout(out.try_clone()?)
            .stderr(out);
        // Pass on only these variables, so that the developer's shell cannot change the test.
        command.env_clear().envs(
            ["PATH", "HOME", "LANG", "TMPDIR"]
                .iter()
                .filter_map(|name| Some((name, std::env::var_os(name)?))),
        );
        command
            .env("RUST_BACKTRACE", "1")
            .env("NO_COLOR", "1")
            .env(MARK, mark)
            .envs(spec.env.iter().cloned());
        // Use a separate process group, so that Ctrl-C in the terminal reaches only the scenario, which then stops its processes in order.
        command.process_group(0);
        let child = command
            .spawn()
            .map_err(|e| io::Error::new(e.kind(), format!("cannot start {}: {e}", spec.program.display())))?;
        let pid = i32::try_from(child.id()).map_err(|_| io::Error::other("process id out of range"))?;
        let id = procfs::identity(pid).unwrap_or(ProcessIdentity { pid, started: 0 });
        Ok(Self {
            spec,
            child,
            id,
            exit: None,
            asked_to_end: false,
        })
    }

    /// Returns the pid and start time, which together identify the process.
    #[must_use]
    pub fn id(&self) -> ProcessIdentity {
        self.id
    }

    /// Returns the exit status, or `None` while the process runs.
    pub fn exit(&mut self) -> Option<ExitStatus> {
        if self.exit.is_none() {
            // Treat an error from `try_wait` as "still running". An error would mean that other code has reaped the process, which never
            // happens.
            self.exit = self.child.try_wait().unwrap_or_default();
        }
        self.exit
    }

    /// Returns the exit status if the process has exited unexpectedly.
    pub fn unasked_exit(&mut self) -> Option<ExitStatus> {
        if self.asked_to_end { None } else { self.exit() }
    }

    /// Marks the exit of this process as expected.
    pub fn may_end(&mut self) {
        self.asked_to_end = true;
    }

    /// Sends a signal to the process (not to its children). After SIGTERM, SIGINT and SIGKILL its end is expected.
    pub fn signal(&mut self, signal: Signal) {
        if matches!(signal, Signal::SIGTERM | Signal::SIGINT | Signal::SIGKILL) {
            self.asked_to_end = true;
        }
        if self.exit().is_none() {
            // Ignore an error: the process may have exited just now, and the next call of `exit` reports that.
            let _gone = kill(Pid::from_raw(self.id.pid), signal);
        }
    }

    /// Returns the Envoys among this process's descendants.
    #[must_use]
    pub fn envoys(&self) -> Vec<ProcessIdentity> {
        let mut envoys: Vec<ProcessIdentity> = procfs::descendants(self.id.pid)
            .into_iter()
            .filter(|(_, command)| command.contains("envoy"))
            .map(|(id, _)| id)
            .collect();
        envoys.sort_unstable();
        envoys
    }

    /// Kills the process, its group and all descendants, and waits until it is gone.
    pub fn kill_all(&mut self) {
        self.asked_to_end = true;
        let below = procfs::descendants(self.id.pid);
        let _gone = killpg(Pid::from_raw(self.id.pid), Signal::SIGKILL);
        for (id, _) in below {
            kill_exactly(id);
        }
        if self.exit.is_none() {
            self.exit = self.child.wait().ok();
        }
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        self.kill_all();
    }
}

/// Sends SIGKILL, if the pid still belongs to the same process.
pub(super) fn kill_exactly(id: ProcessIdentity) {
    if procfs::identity(id.pid) == Some(id) {
        let _gone = kill(Pid::from_raw(id.pid), Signal::SIGKILL);
    }
}

/// Describes an exit: "exit code 3" or "signal 9".
#[must_use]
pub fn describe(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => "an unknown end".to_owned(),
    }
}
