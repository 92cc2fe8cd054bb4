//! The scenarios, and the bounds for adaptive round robin in each.
use std::str::FromStr;
use std::time::Duration;

use tokio::time::Instant;
use ursa_harness::processes::wait::pause_until;
use ursa_harness::report::{MeasurementBound, ScenarioReport};
use ursa_test_kit::workloads::{Code, ServerFault, WorkloadProtocol, WorkloadServer};

use super::load::{Phase, PhaseResults, RATE};
use super::testbed::{Balancer, Contestant, Testbed};

/// The time for which a usual call occupies a worker. It must exceed the delays of a machine that runs all proxies.
const WORK: Duration = Duration::from_millis(50);
/// So many workers that no call waits for one.
const PLENTY: usize = 100;
/// The seconds that a balancer gets to notice a bad instance.
const LEARNING: u64 = 15;
/// The seconds for which calls are measured. They give 30 calls above the 99th percentile.
const MEASURED: u64 = 30;
/// The seconds after which the share of a recovered instance is checked again.
const RECOVERY_STEP: u64 = 3;
/// The seconds in which a recovered instance must get 80 % of its share.
const RECOVERY: u32 = 60;
/// The length of a pause, and the time from one to the next.
const PAUSE: (Duration, Duration) = (Duration::from_millis(300), Duration::from_secs(3));

/// A scenario of `bench scale balancing`: the load and the faults that the three instances of a service get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BalancingScenario {
    /// All are healthy. One call in ten takes ten times as long.
    Mixed,
    /// One stops for a tenth of the time.
    Pauses,
    /// At 70 % load, three calls in ten are bad requests, which all instances fail at once.
    BadRequests,
    /// All become ten times slower.
    AllSlow,
    /// One becomes ten times slower, and then recovers.
    Slow,
    /// One fails at once, and then recovers.
    Failing,
    /// The load is 120 % of the capacity.
    Overload,
    /// At 80 % load, one fails at once. The other two cannot take all calls.
    FailingUnderLoad,
    /// One never answers.
    Hanging,
    /// Valgrind counts the instructions of the sidecars.
    Instructions,
}

impl FromStr for BalancingScenario {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let is_named = |one: &Self| format!("{one:?}").eq_ignore_ascii_case(&name.replace('-', ""));
        Self::ALL
            .into_iter()
            .find(is_named)
            .ok_or_else(|| format!("the scenarios are {:?}", Self::ALL))
    }
}

/// The results of all contestants in one phase.
struct Results<'a>(&'a [Contestant], Vec<PhaseResults>);

impl Results<'_> {
    fn print(&self, report: &mut ScenarioReport) {
        for (one, results) in self.0.iter().zip(&self.1) {
            report.fact(&format!("{:?}, {:?}", one.protocol, one.balancer), results.describe());
        }
    }

    /// Judges a figure for each protocol. `figure` gets the results of adaptive round robin and those of round robin.
    fn judge(&self, report: &mut ScenarioReport, name: &str, limit: f64, figure: impl Fn(&PhaseResults, &PhaseResults) -> f64) {
        let of = |balancer| self.0.iter().zip(&self.1).filter(move |(one, _)| one.balancer == balancer);
        for ((one, adaptive), (_, plain)) in of(Balancer::Adaptive).zip(of(Balancer::RoundRobin)) {
            let name = format!("{:?}: {name}", one.protocol);
            report.judge(&name, figure(adaptive, plain), MeasurementBound::strict(limit), "");
        }
    }

    fn judge_good_calls(&self, report: &mut ScenarioReport) {
        let lost = |adaptive: &PhaseResults, plain: &PhaseResults| 1.0 - adaptive.good_share() / plain.good_share();
        self.judge(report, "share of round robin's good calls that is lost", 0.02, lost);
    }
}

async fn measure<'a>(phase: Phase, contestants: &'a mut [Contestant], report: &mut ScenarioReport) -> anyhow::Result<Results<'a>> {
    let results = phase.run(contestants).await?;
    let results = Results(contestants, results);
    results.print(report);
    Ok(results)
}

/// Returns the fault by which a server fails a call at once.
pub(super) fn error(protocol: WorkloadProtocol) -> ServerFault {
    match protocol {
        WorkloadProtocol::Grpc => ServerFault::GrpcStatus(Code::Internal),
        _ => ServerFault::Status(500),
    }
}

fn servers(contestants: &[Contestant]) -> impl Iterator<Item = &WorkloadServer> {
    contestants.iter().flat_map(|one| &one.servers)
}

/// Gives each server four workers, which the usual calls keep busy for the share `load` of the time.
fn limit_capacity(contestants: &[Contestant], load: f64) {
    let work = Duration::from_secs_f64(load * 4.0 * 3.0 / RATE);
    servers(contestants).for_each(|server| server.limit_workers(4, work));
}

fn disturb(contestants: &[Contestant], fault: impl Fn(WorkloadProtocol) -> ServerFault) {
    contestants.iter().for_each(|one| one.servers[0].fail(fault(one.protocol)));
}

fn heal(contestants: &[Contestant]) {
    for server in servers(contestants) {
        server.recover();
        server.limit_workers(PLENTY, WORK);
    }
}

/// Heals all servers, and makes calls until the disturbed one has 80 % of its share. Returns the seconds that this took.
async fn recover(contestants: &mut [Contestant]) -> anyhow::Result<f64> {
    heal(contestants);
    let began = Instant::now();
    loop {
        let (results, seconds) = (Phase::of(RECOVERY_STEP).run(contestants).await?, began.elapsed().as_secs_f64());
        let mut adaptive = contestants
            .iter()
            .zip(&results)
            .filter(|(one, _)| one.balancer == Balancer::Adaptive);
        if adaptive.all(|(_, results)| results.disturbed_share() >= 0.8 / 3.0) || seconds > f64::from(2 * RECOVERY) {
            return Ok(seconds);
        }
    }
}

impl BalancingScenario {
    pub const ALL: [Self; 10] = [
        Self::Mixed,
        Self::Pauses,
        Self::BadRequests,
        Self::AllSlow,
        Self::Slow,
        Self::Failing,
        Self::Overload,
        Self::FailingUnderLoad,
        Self::Hanging,
        Self::Instructions,
    ];

    /// Runs the scenario, and leaves all servers healthy.
    pub(super) async fn run(self, testbed: &mut Testbed, report: &mut ScenarioReport) -> anyhow::Result<()> {
        let all = &mut testbed.contestants[..];
        heal(all);
        let with_path = |path, share| Phase {
            special: (path, share),
            ..Phase::of(MEASURED)
        };
        match self {
            Self::Mixed => {
                servers(all).for_each(|server| server.fail_below("/long", ServerFault::Delay(10 * WORK)));
                servers(all).for_each(|server| server.limit_workers(6, WORK));
                let results = measure(with_path("/long", 0.1), all, report).await?;
                let ratio = |adaptive: &PhaseResults, plain: &PhaseResults| adaptive.percentile(99) / plain.percentile(99);
                results.judge(report, "p99, as a ratio to round robin", 1.1, ratio);
                results.judge(report, "largest swing of a share", 0.1, |adaptive, _| adaptive.largest_swing());
            }
            Self::Pauses => with_pauses(all, report).await?,
            Self::BadRequests => {
                for one in &*all {
                    one.servers.iter().for_each(|server| server.fail_below("/bad", error(one.protocol)));
                }
                // Only the good calls take a worker.
                limit_capacity(all, 1.0);
                measure(with_path("/bad", 0.3), all, report).await?.judge_good_calls(report);
            }
            Self::AllSlow => {
                Phase::of(5).run(all).await?;
                servers(all).for_each(|server| server.limit_workers(PLENTY, 10 * WORK));
                measure(Phase::of(LEARNING), all, report).await?.judge_good_calls(report);
            }
            Self::Slow | Self::Failing => return self.with_bad_instance(all, report).await,
            Self::Overload => {
                limit_capacity(all, 1.2);
                measure(Phase::of(LEARNING), all, report).await?.judge_good_calls(report);
            }
            Self::FailingUnderLoad => {
                limit_capacity(all, 0.8);
                Phase::of(LEARNING).run(all).await?;
                disturb(all, error);
                measure(Phase::of(MEASURED), all, report).await?.judge_good_calls(report);
            }
            Self::Hanging => {
                disturb(all, |_| ServerFault::Hang);
                measure(Phase::of(LEARNING), all, report).await?.judge_good_calls(report);
            }
            Self::Instructions => {}
        }
        recover(all).await.map(drop)
    }

    async fn with_bad_instance(self, all: &mut [Contestant], report: &mut ScenarioReport) -> anyhow::Result<()> {
        Phase::of(5).run(all).await?;
        disturb(all, |protocol| {
            if self == Self::Slow {
                ServerFault::Delay(10 * WORK)
            } else {
                error(protocol)
            }
        });
        // Round robin's servers stay healthy at first, so that the same machine gives the latency of a healthy service.
        let plain = |one: &&Contestant| one.balancer == Balancer::RoundRobin && self == Self::Slow;
        all.iter().filter(plain).for_each(|one| one.servers[0].recover());
        Phase::of(LEARNING).run(all).await?;
        if self == Self::Slow {
            report.note("The servers of RoundRobin are all healthy in the first figures.");
            let results = measure(Phase::of(MEASURED), all, report).await?;
            results.judge(report, "share of the slow instance", 0.02, |adaptive, _| adaptive.disturbed_share());
            let ratio = |adaptive: &PhaseResults, healthy: &PhaseResults| adaptive.percentile(95) / healthy.percentile(95);
            results.judge(report, "p95, as a ratio to a healthy service", 1.2, ratio);
            disturb(all, |_| ServerFault::Delay(10 * WORK));
            measure(Phase::of(5), all, report).await?;
        } else {
            let results = measure(Phase::of(MEASURED), all, report).await?;
            results.judge(report, "share of failed calls", 0.02, |adaptive, _| 1.0 - adaptive.good_share());
        }
        let (seconds, bound) = (recover(all).await?, MeasurementBound::strict(RECOVERY.into()));
        report.judge("seconds until the instance has 80 % of its share again", seconds, bound, "");
        Ok(())
    }
}

async fn with_pauses(all: &mut [Contestant], report: &mut ScenarioReport) -> anyhow::Result<()> {
    // The calls borrow the callers, while the pauses need the servers.
    let paused = Vec::from_iter(all.iter_mut().map(|one| one.servers.remove(0)));
    let pause_often = async {
        loop {
            pause_until(Instant::now() + PAUSE.1 - PAUSE.0).await;
            paused.iter().for_each(|server| server.fail(ServerFault::Delay(PAUSE.0)));
            pause_until(Instant::now() + PAUSE.0).await;
            paused.iter().for_each(WorkloadServer::recover);
        }
    };
    tokio::select! {
        results = measure(Phase::of(LEARNING), all, report) => results?.judge_good_calls(report),
        () = pause_often => {}
    }
    all.iter_mut().zip(paused).for_each(|(one, server)| one.servers.insert(0, server));
    Ok(())
}
