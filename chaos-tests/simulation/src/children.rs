//! Runs the simulation of each random seed in its own process, several at the same time. Two simulations in one process would influence
//! each other, because tokio derives the order of `select!` branches from a process-wide count of runtimes. A run that hangs or crashes is
//! reported as a failure.
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use crate::run::{SimulationOptions, SimulationReport};

/// Wall-clock time after which the simulation of one seed counts as hung. It is a hundred times the usual duration.
const LONGEST: Duration = Duration::from_secs(120);

/// A set of simulations to run, one for each random seed, and the settings for them.
#[derive(Clone, Debug)]
pub struct SimulationBatch {
    /// Path of the `simulate` binary.
    pub program: PathBuf,
    pub seeds: std::ops::Range<u64>,
    /// Number of simulations that run at the same time.
    pub jobs: usize,
    pub options: SimulationOptions,
    /// The name of the deliberate defect to enable in the store, if any. Such defects test whether the simulation catches bugs.
    pub defect: Option<String>,
}

impl SimulationBatch {
    /// Runs one simulation for each seed, and passes every report to `each`. If `each` returns false, no more simulations are started.
    pub fn run(&self, mut each: impl FnMut(SimulationReport) -> bool) {
        let (next, stop) = (AtomicU64::new(self.seeds.start), AtomicBool::new(false));
        let (sender, reports) = mpsc::channel();
        std::thread::scope(|scope| {
            for _ in 0..self.jobs.max(1) {
                let (sender, next, stop) = (sender.clone(), &next, &stop);
                scope.spawn(move || {
                    while !stop.load(Ordering::Relaxed) {
                        let seed = next.fetch_add(1, Ordering::Relaxed);
                        if seed >= self.seeds.end || sender.send(self.one(seed)).is_err() {
                            return;
                        }
                    }
                });
            }
            drop(sender);
            for report in reports {
                if !each(report) {
                    stop.store(true, Ordering::Relaxed);
                }
            }
        });
    }

    /// Runs one seed in its own process.
    pub fn one(&self, seed: u64) -> SimulationReport {
        self.try_one(seed).unwrap_or_else(|what| SimulationReport::given_up(seed, what))
    }

    fn try_one(&self, seed: u64) -> Result<SimulationReport, String> {
        let mut command = Command::new(&self.program);
        command
            .arg("one")
            .args(["--seed", &seed.to_string(), "--json"])
            .args(["--seconds", &self.options.faults_for.as_secs().to_string()])
            .args(["--lines", &self.options.keep.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        if let Some(defect) = &self.defect {
            command.args(["--defect", defect]);
        }
        let child = command.spawn().map_err(|error| describe(&self.program, &error))?;
        let text = output(child)?;
        serde_json::from_str(&text).map_err(|error| format!("the run died: {error}"))
    }
}

fn describe(program: &Path, error: &std::io::Error) -> String {
    format!("cannot run {}: {error}", program.display())
}

/// Output of the child, if it ends in time.
fn output(mut child: Child) -> Result<String, String> {
    let Some(mut pipe) = child.stdout.take() else {
        return Err("no output".to_owned());
    };
    let (sender, done) = mpsc::channel();
    let reader = std::thread::spawn(move || {
        let mut text = String::new();
        let read = pipe.read_to_string(&mut text);
        // Ignore a send error: the receiving thread may have timed out already.
        let _ = sender.send(read.map(|_| text));
    });
    let told = done.recv_timeout(LONGEST);
    if told.is_err() {
        let _ = child.kill();
    }
    let _ = child.wait();
    let _ = reader.join();
    match told {
        Ok(Ok(text)) => Ok(text),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("it hangs: not done after {LONGEST:?}")),
    }
}
