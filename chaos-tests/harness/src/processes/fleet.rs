//! All processes of one scenario: starts and signals them, waits until they are ready, and notices unexpected exits and restarted Envoys.
//!
//! Dropping the fleet kills all its processes, including orphans, which are found by a marker in their environment.
//! [`crate::mesh::topology`] defines which processes there are.
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use nix::sys::signal::Signal;
use parking_lot::Mutex;

use super::logs;
use super::process::{ChildProcess, MARK, ProcessSpec, describe, kill_exactly};
use super::procfs::{self, ProcessIdentity};
use super::wait::{POLL, PollOutcome, wait_until};
use crate::client::{ConnectionMode, HttpTarget, TestHttpClient};

/// Deadline of one request to `/ready`; a process that does not answer in this time is not ready.
const READY_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of sending SIGTERM to a process.
#[derive(Clone, Debug)]
pub struct ShutdownResult {
    /// The process's name.
    pub name: String,
    /// Description of how the process exited.
    pub how: String,
    /// Whether the process exited by itself, in time and with code 0.
    pub clean: bool,
    /// Time from SIGTERM to the end.
    pub took: Duration,
}

#[derive(Debug, Default)]
struct Members {
    /// The processes, in the order in which they were started.
    processes: Vec<ChildProcess>,
    /// For each process, by name, the Envoy processes that were running under it at the last recording. A later comparison detects
    /// restarted Envoys.
    envoys: BTreeMap<String, Vec<ProcessIdentity>>,
}

impl Members {
    fn get(&mut self, name: &str) -> anyhow::Result<&mut ChildProcess> {
        self.processes
            .iter_mut()
            .find(|p| p.spec.name == name)
            .with_context(|| format!("no process named {name}"))
    }
}

/// The processes of a scenario. Clones share the fleet; dropping the last one kills all processes.
#[derive(Clone, Debug)]
pub struct ProcessFleet(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    dir: PathBuf,
    mark: String,
    members: Mutex<Members>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        let members = self.members.get_mut();
        for process in members.processes.iter_mut().rev() {
            process.kill_all();
        }
        for orphan in procfs::marked(MARK, &self.mark) {
            kill_exactly(orphan);
        }
    }
}

impl ProcessFleet {
    /// An empty fleet whose processes run in `dir` and log to `dir/logs`. The folder must exist.
    ///
    /// # Errors
    /// If `dir/logs` cannot be made.
    pub fn new(dir: &Path) -> anyhow::Result<Self> {
        let dir = dir
            .canonicalize()
            .with_context(|| format!("cannot use the folder {}", dir.display()))?;
        std::fs::create_dir_all(dir.join("logs")).context("cannot make the folder of the logs")?;
        let mark = uuid::Uuid::new_v4().to_string();
        Ok(Self(Arc::new(Inner {
            dir,
            mark,
            members: Mutex::default(),
        })))
    }

    /// The folder in which the scenario's processes run. It contains their data and logs.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.0.dir
    }

    /// Returns the path of a process's log file. A restarted process appends to the same file.
    #[must_use]
    pub fn log(&self, name: &str) -> PathBuf {
        self.0.dir.join("logs").join(format!("{name}.log"))
    }

    /// Starts a process.
    ///
    /// # Errors
    /// If the name is taken by a running process, or the program cannot be started.
    pub fn start(&self, spec: ProcessSpec) -> anyhow::Result<()> {
        let mut members = self.0.members.lock();
        if let Ok(earlier) = members.get(&spec.name) {
            if earlier.exit().is_none() {
                bail!("{} runs already", spec.name);
            }
            members.processes.retain(|p| p.spec.name != spec.name);
        }
        members.envoys.remove(&spec.name);
        let log = self.log(&spec.name);
        members.processes.push(ChildProcess::start(spec, &self.0.dir, &log, &self.0.mark)?);
        Ok(())
    }

    /// Restarts a process that has exited, with the same arguments and environment.
    ///
    /// # Errors
    /// See [`ProcessFleet::start`].
    pub fn restart(&self, name: &str) -> anyhow::Result<()> {
        let spec = self.0.members.lock().get(name)?.spec.clone();
        self.start(spec)
    }

    /// Waits until the process reports that it is ready. Returns how long that took.
    ///
    /// # Errors
    /// If the process has exited, or is not ready by the deadline. After an exit, the error includes the end of its log.
    pub async fn wait_ready(&self, name: &str, deadline: Duration) -> anyhow::Result<Duration> {
        let ready = self.0.members.lock().get(name)?.spec.ready.clone();
        let look = ready.map(|(address, path)| {
            (
                TestHttpClient::new(HttpTarget::Tcp(address))
                    .with_mode(ConnectionMode::NewConnection)
                    .with_deadline(READY_TIMEOUT),
                path,
            )
        });
        let what = format!("{name} is ready");
        let waited = wait_until(&what, deadline, POLL, async || {
            if let Some(status) = self.0.members.lock().get(name)?.exit() {
                bail!(
                    "{name} ended with {}; the end of its log:\n{}",
                    describe(status),
                    logs::tail(&self.log(name), 30)
                );
            }
            let Some((api, path)) = &look else {
                return Ok(PollOutcome::Ready(()));
            };
            Ok(match api.get(path).await {
                Ok(answer) => PollOutcome::when(answer.status.is_success(), (), || format!("{path} answers {}", answer.status)),
                Err(error) => PollOutcome::NotYet(error.to_string()),
            })
        })
        .await;
        match waited {
            Ok(((), took)) => Ok(took),
            Err(error) => Err(error.context(format!("log: {}", self.log(name).display()))),
        }
    }

    /// Sends a signal, such as SIGKILL, SIGSTOP, SIGCONT or SIGTERM, to one process. An Envoy that the process has started does not get the
    /// signal.
    ///
    /// # Errors
    /// If there is no such process.
    pub fn signal(&self, name: &str, signal: Signal) -> anyhow::Result<()> {
        self.0.members.lock().get(name)?.signal(signal);
        Ok(())
    }

    /// Marks the exit of this process as expected, until it is started again.
    ///
    /// # Errors
    /// If there is no such process.
    pub fn may_end(&self, name: &str) -> anyhow::Result<()> {
        self.0.members.lock().get(name)?.may_end();
        Ok(())
    }

    /// Describes how a process exited. Returns `None` while it runs.
    ///
    /// # Errors
    /// If there is no such process.
    pub fn ended(&self, name: &str) -> anyhow::Result<Option<String>> {
        Ok(self.0.members.lock().get(name)?.exit().map(describe))
    }

    /// Waits until a process has ended, in whatever way.
    ///
    /// # Errors
    /// If there is no such process, or it still runs at the deadline.
    pub async fn wait_gone(&self, name: &str, deadline: Duration) -> anyhow::Result<Duration> {
        let (_, took) = wait_until(&format!("{name} is gone"), deadline, POLL, async || {
            let gone = self.0.members.lock().get(name)?.exit().is_some();
            Ok(PollOutcome::when(gone, (), || "still running".into()))
        })
        .await?;
        Ok(took)
    }

    /// Sends SIGTERM and waits for the process to exit. After `grace`, kills the process and all its descendants.
    ///
    /// # Errors
    /// If there is no such process.
    pub async fn terminate(&self, name: &str, grace: Duration) -> anyhow::Result<ShutdownResult> {
        self.signal(name, Signal::SIGTERM)?;
        Ok(self.await_end(name, grace).await)
    }

    async fn await_end(&self, name: &str, grace: Duration) -> ShutdownResult {
        let ended = wait_until("the end", grace, POLL, async || {
            Ok(match self.0.members.lock().get(name)?.exit() {
                Some(status) => PollOutcome::Ready(status),
                None => PollOutcome::NotYet("still running".into()),
            })
        })
        .await;
        let name = name.to_owned();
        match ended {
            Ok((status, took)) => ShutdownResult {
                name,
                how: describe(status),
                clean: status.success(),
                took,
            },
            Err(_too_long) => {
                if let Ok(process) = self.0.members.lock().get(&name) {
                    process.kill_all();
                }
                ShutdownResult {
                    name,
                    how: format!("did not end within {grace:?} of SIGTERM and was killed"),
                    clean: false,
                    took: grace,
                }
            }
        }
    }

    /// Terminates the named processes at the same time, each as [`ProcessFleet::terminate`] does.
    pub async fn terminate_together(&self, names: &[String], grace: Duration) -> Vec<ShutdownResult> {
        for name in names {
            // Ignore an unknown name here. It is reported below as a process that did not exit.
            let _unknown = self.signal(name, Signal::SIGTERM);
        }
        futures::future::join_all(names.iter().map(|name| self.await_end(name, grace))).await
    }

    /// Waits until a process ends unexpectedly. Returns its name, how it ended, and the end of its log.
    pub async fn unasked_exit(&self) -> String {
        let year = Duration::from_secs(365 * 24 * 3600);
        let found = wait_until("an unasked end", year, 2 * POLL, async || {
            let found = self.unasked_exits();
            Ok(PollOutcome::when(!found.is_empty(), found, || "all run".into()))
        })
        .await;
        match found {
            Ok((ends, _)) => ends
                .iter()
                .map(|(name, how)| {
                    format!(
                        "{name} ended unasked: {how}; the end of its log:\n{}",
                        logs::tail(&self.log(name), 30)
                    )
                })
                .collect::<Vec<_>>()
                .join("\n"),
            Err(error) => error.to_string(),
        }
    }

    /// All processes that have ended unexpectedly, and how.
    #[must_use]
    pub fn unasked_exits(&self) -> Vec<(String, String)> {
        let mut members = self.0.members.lock();
        members
            .processes
            .iter_mut()
            .filter_map(|p| Some((p.spec.name.clone(), describe(p.unasked_exit()?))))
            .collect()
    }

    /// The names of all processes, in the order in which they were started.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        self.0.members.lock().processes.iter().map(|p| p.spec.name.clone()).collect()
    }

    /// Returns the path of Envoy's admin socket for each running proxy that has the flag `--work-dir`.
    #[must_use]
    pub fn admin_sockets(&self) -> Vec<PathBuf> {
        let socket = |process: &mut ChildProcess| {
            let work_dir = process.spec.args.iter().skip_while(|arg| *arg != "--work-dir").nth(1)?;
            let socket = ursa_test_kit::at_rest::admin_socket(&self.0.dir.join(work_dir));
            process.exit().is_none().then_some(socket)
        };
        self.0.members.lock().processes.iter_mut().filter_map(socket).collect()
    }

    /// Process ids by name, for messages.
    #[must_use]
    pub fn pids(&self) -> Vec<(String, i32)> {
        self.0
            .members
            .lock()
            .processes
            .iter()
            .map(|p| (p.spec.name.clone(), p.id().pid))
            .collect()
    }

    /// Records the Envoys that run now; [`ProcessFleet::changed_envoys`] compares with them.
    pub fn remember_envoys(&self) {
        let mut members = self.0.members.lock();
        let now = members.processes.iter().map(|p| (p.spec.name.clone(), p.envoys())).collect();
        members.envoys = now;
    }

    /// Records the running Envoys of each process that has no recorded Envoys yet, such as a process that a scenario has restarted.
    /// Existing records stay unchanged. `changed_envoys` later compares with the records.
    pub fn remember_new_envoys(&self) {
        let mut members = self.0.members.lock();
        let new: Vec<_> = members
            .processes
            .iter()
            .filter(|p| !members.envoys.contains_key(&p.spec.name))
            .map(|p| (p.spec.name.clone(), p.envoys()))
            .collect();
        members.envoys.extend(new);
    }

    /// Describes each process whose Envoys were restarted, stopped or added since they were recorded. The text has the old and
    /// the new pids.
    #[must_use]
    pub fn changed_envoys(&self) -> Vec<String> {
        let members = self.0.members.lock();
        let pids = |ids: &[ProcessIdentity]| ids.iter().map(|id| id.pid.to_string()).collect::<Vec<_>>().join(",");
        members
            .processes
            .iter()
            .filter_map(|p| {
                let (then, now) = (members.envoys.get(&p.spec.name)?, p.envoys());
                (*then != now).then(|| format!("{}: Envoy was [{}], is [{}]", p.spec.name, pids(then), pids(&now)))
            })
            .collect()
    }

    /// Number of Envoys among the descendants of this process.
    #[must_use]
    pub fn envoy_count(&self, name: &str) -> usize {
        self.0.members.lock().get(name).map_or(0, |p| p.envoys().len())
    }

    /// The present length of each log, for [`logs::scan_until`].
    #[must_use]
    pub fn log_lengths(&self) -> BTreeMap<String, u64> {
        self.names()
            .into_iter()
            .map(|name| (name.clone(), self.log_length(&name)))
            .collect()
    }

    /// The present length of one log, for [`logs::since`].
    #[must_use]
    pub fn log_length(&self, name: &str) -> u64 {
        std::fs::metadata(self.log(name)).map_or(0, |m| m.len())
    }

    /// Processes of this fleet that are alive, grandchildren and orphans included.
    #[must_use]
    pub fn alive(&self) -> Vec<ProcessIdentity> {
        procfs::marked(MARK, &self.0.mark)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(name: &str, script: &str) -> ProcessSpec {
        ProcessSpec::new(name, "/bin/sh").arg("-c").arg(script)
    }

    async fn settled(what: &str, mut holds: impl FnMut() -> bool) {
        wait_until(what, Duration::from_secs(60), POLL, async || {
            Ok(PollOutcome::when(holds(), (), || "not yet".into()))
        })
        .await
        .unwrap();
    }

    #[tokio::test]
    async fn dropping_the_fleet_kills_grandchildren_and_orphans() {
        let dir = tempfile::tempdir().unwrap();
        let fleet = ProcessFleet::new(dir.path()).unwrap();
        // Start one grandchild in another session, and one whose parent has already exited.
        fleet.start(shell("a", "setsid sleep 1000 & (sleep 1000 &) ; wait")).unwrap();
        settled("three processes", || fleet.alive().len() == 3).await;
        let seen = fleet.alive();
        drop(fleet);
        settled("none is left", || seen.iter().all(|id| procfs::identity(id.pid) != Some(*id))).await;
    }

    #[tokio::test]
    async fn unexpected_exit_is_reported_with_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let fleet = ProcessFleet::new(dir.path()).unwrap();
        fleet.start(shell("a", "echo something broke; exit 3")).unwrap();
        let told = fleet.unasked_exit().await;
        assert!(
            told.contains("a ended unasked: exit code 3") && told.contains("something broke"),
            "{told}"
        );
        let error = format!("{:#}", fleet.wait_ready("a", Duration::from_secs(5)).await.unwrap_err());
        assert!(error.contains("exit code 3") && error.contains("something broke"), "{error}");
    }

    #[tokio::test]
    async fn requested_stop_is_no_fault_and_ignored_sigterm_kills() {
        let dir = tempfile::tempdir().unwrap();
        let fleet = ProcessFleet::new(dir.path()).unwrap();
        fleet
            .start(shell("good", "trap 'exit 0' TERM; echo up; while :; do sleep 0.01; done"))
            .unwrap();
        fleet
            .start(shell("deaf", "trap '' TERM; echo up; while :; do sleep 0.01; done"))
            .unwrap();
        settled("both are up", || {
            ["good", "deaf"].iter().all(|n| logs::tail(&fleet.log(n), 1) == "up")
        })
        .await;
        let ends = fleet
            .terminate_together(&["good".into(), "deaf".into()], Duration::from_secs(3))
            .await;
        assert!(ends[0].clean && !ends[1].clean, "{ends:?}");
        assert!(fleet.unasked_exits().is_empty());
        fleet.restart("good").unwrap();
        assert!(fleet.start(shell("good", "")).is_err(), "a running process is not started twice");
    }

    #[tokio::test]
    async fn envoy_that_was_restarted_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let envoy = dir.path().join("envoy");
        std::fs::copy("/bin/sleep", &envoy).unwrap();
        let fleet = ProcessFleet::new(dir.path()).unwrap();
        fleet
            .start(shell("proxy", &format!("while :; do {} 1000; done", envoy.display())))
            .unwrap();
        settled("it runs", || fleet.envoy_count("proxy") == 1).await;
        fleet.remember_envoys();
        fleet.start(shell("later", &format!("{} 1000; true", envoy.display()))).unwrap();
        settled("the later one runs", || fleet.envoy_count("later") == 1).await;
        fleet.remember_new_envoys();
        assert!(fleet.changed_envoys().is_empty());
        for process in fleet.alive() {
            if fleet.0.members.lock().processes.iter().any(|p| p.envoys().contains(&process)) {
                kill_exactly(process);
            }
        }
        settled("both restarts are noticed", || fleet.changed_envoys().len() == 2).await;
    }

    #[tokio::test]
    async fn child_process_inherits_no_cargo_environment() {
        let dir = tempfile::tempdir().unwrap();
        let fleet = ProcessFleet::new(dir.path()).unwrap();
        fleet.start(shell("env", "env | cut -d= -f1 | sort").env("ADDED", "1")).unwrap();
        settled("it ended", || !fleet.unasked_exits().is_empty()).await;
        let names = logs::tail(&fleet.log("env"), 50);
        assert!(
            names.contains("ADDED") && names.contains(MARK) && !names.contains("CARGO"),
            "{names}"
        );
    }
}
