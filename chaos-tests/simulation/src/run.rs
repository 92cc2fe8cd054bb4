//! Runs one seed: creates the nodes, lets clients and faults work on them for a while, waits until everything has recovered, and asks the
//! oracles. All parameters follow from the seed. No state is carried over between runs.
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use ursa_pki::node::{ClusterCa, ClusterName, NODE_CERT_LIFETIME};
use ursa_runtime::tasks::{TaskExitPolicy, TaskGroup};
use ursa_state::Revision;
use ursa_store::{NodeTls, RaftTimings, log};

use crate::clients::{ClientBehaviour, FailoverWriteTiming, SimulatedClient};
use crate::effects::FaultEffectCounter;
use crate::judge::{OracleViolation, ViolationCollector};
use crate::network::{SimulatedLink, SimulatedNetwork};
use crate::oracles::agreement::{self, AgreementOracle};
use crate::oracles::votes::VoteOracle;
use crate::oracles::{conditions, linearizable, panics, progress, writes};
use crate::recorder::{ClientRecorder, SimulationCounters};
use crate::trace::SimulationTrace;
use crate::watchers::ChangeWatcher;
use crate::world::{SimulatedCluster, SimulationSettings};
use crate::{entropy, faults, ms, note, pause};

/// Highest node id, including nodes that join later.
pub(crate) const MAX_NODE_ID: u64 = 9;
/// Time within which all nodes must have recovered after the last fault.
const RECOVERY: Duration = Duration::from_secs(30);
/// Simulated time that a run may take beyond its fault phase before it counts as stuck. A normal run needs far less.
const LONGEST: Duration = Duration::from_secs(600);
/// Maximum pause of a client between two operations in a run without faults, in milliseconds. It gives a few thousand operations per client
/// in an hour.
const QUIET_THINK_MS: u64 = 1500;
/// Name of the oracle that reports runs that crashed or hung.
pub const ENDS: &str = "ends";
/// Stack size of the thread of a run.
const STACK: usize = 8 << 20;

/// Options of a simulation run that are not derived from the seed.
#[derive(Clone, Copy, Debug)]
pub struct SimulationOptions {
    /// Simulated time during which faults are injected.
    pub faults_for: Duration,
    /// Number of the most recent trace lines to keep.
    pub keep: usize,
    /// Whether to inject no faults during `faults_for`. No election may happen in such a run.
    pub quiet: bool,
}

impl Default for SimulationOptions {
    fn default() -> Self {
        Self {
            faults_for: Duration::from_secs(12),
            keep: 200,
            quiet: false,
        }
    }
}

/// Result of the simulation run for one seed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SimulationReport {
    pub seed: u64,
    pub findings: Vec<OracleViolation>,
    /// Hash of the trace.
    pub hash: u64,
    /// Number of events in the trace.
    pub events: u64,
    pub lines: Vec<String>,
    pub done: SimulationCounters,
    /// Simulated duration.
    pub time: Duration,
}

impl SimulationReport {
    pub fn is_good(&self) -> bool {
        self.findings.is_empty()
    }

    /// Report of a run that crashed or hung.
    pub fn given_up(seed: u64, what: String) -> Self {
        let finding = OracleViolation {
            oracle: ENDS.to_owned(),
            what,
        };
        Self {
            seed,
            findings: vec![finding],
            hash: 0,
            events: 0,
            lines: Vec::new(),
            done: SimulationCounters::default(),
            time: Duration::ZERO,
        }
    }
}

/// Returns certificates for all nodes, made once per process. A store checks them when it opens, but no simulated connection uses them.
fn certificates() -> Arc<BTreeMap<u64, NodeTls>> {
    static MADE: OnceLock<Arc<BTreeMap<u64, NodeTls>>> = OnceLock::new();
    MADE.get_or_init(|| Arc::new(make_certificates())).clone()
}

#[allow(clippy::unwrap_used, reason = "constant input")]
fn make_certificates() -> BTreeMap<u64, NodeTls> {
    let now = time::OffsetDateTime::from_unix_timestamp(entropy::TODAY).unwrap();
    let name: ClusterName = "simulation".parse().unwrap();
    let material = ClusterCa::generate(&name, now).unwrap();
    let ca = ClusterCa::load(&material).unwrap();
    let issue = |id| {
        let made = ca.issue(id, &["127.0.0.1".to_owned()], NODE_CERT_LIFETIME, now).unwrap();
        let tls = NodeTls {
            ca_pem: material.cert_pem.clone(),
            cert_pem: made.cert_pem,
            key_pem: made.key_pem,
        };
        (id, tls)
    };
    (1..=MAX_NODE_ID).map(issue).collect()
}

/// Runs one seed on its own thread. Call it once per process, see [`crate::children`].
pub fn seed(seed: u64, options: SimulationOptions) -> SimulationReport {
    let tls = certificates();
    let work = move || {
        entropy::seed_this_thread(seed);
        panics::watch();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build();
        match runtime {
            Ok(runtime) => runtime.block_on(Box::pin(run(seed, options, tls))),
            Err(error) => SimulationReport::given_up(seed, format!("no runtime: {error}")),
        }
    };
    let thread = std::thread::Builder::new()
        .name(format!("seed-{seed}"))
        .stack_size(STACK)
        .spawn(work);
    let joined = thread.map(std::thread::JoinHandle::join);
    match joined {
        Ok(Ok(report)) => report,
        Ok(Err(_)) => SimulationReport::given_up(seed, "the run itself panicked".to_owned()),
        Err(error) => SimulationReport::given_up(seed, format!("no thread: {error}")),
    }
}

/// Chooses the random parameters of a run.
fn draw(rng: &mut StdRng, tls: Arc<BTreeMap<u64, NodeTls>>) -> (SimulationSettings, SimulatedLink, ClientBehaviour, u64) {
    let nodes = *[3, 3, 3, 5].choose(rng).unwrap_or(&3);
    let pick = |rng: &mut StdRng, from: &[u64]| *from.choose(rng).unwrap_or(&1);
    let sync = pick(rng, &[1, 2, 5]);
    let snapshot_every = pick(rng, &[15, 40, 150, 1000]);
    let segment_bytes = pick(rng, &[2 << 10, 16 << 10, 1 << 20]);
    let settings = SimulationSettings {
        nodes,
        timings: RaftTimings {
            snapshot_every,
            ..RaftTimings::default()
        },
        log: log::WalOptions {
            segment_bytes,
            room_bytes: segment_bytes / 8,
            cache_bytes: usize::try_from(pick(rng, &[256, 16 << 10, 1 << 20])).unwrap_or(256),
            ..log::WalOptions::default()
        },
        sync_time: Duration::from_micros(200)..ms(sync),
        propose_timeout: ms(pick(rng, &[1000, 3000, 10_000])),
        encrypted: true,
        tls,
    };
    let link = SimulatedLink {
        cut: false,
        delay: Duration::from_micros(100)..ms(pick(rng, &[1, 3, 8])),
        loss: 0.0,
        twice: 0.0,
    };
    let behaviour = ClientBehaviour {
        keys: rng.random_range(1..6),
        think: pick(rng, &[20, 80, 300]),
        padding: usize::try_from(pick(rng, &[0, 50, 600])).unwrap_or_default(),
    };
    (settings, link, behaviour, rng.random_range(2..7))
}

/// Returns the extra round-trip time between the nodes. Seeds whose last digit is 7 simulate nodes in different regions; other seeds add
/// none.
fn round_trip(seed: u64) -> Duration {
    match seed % 30 {
        7 => ms(300),
        17 => ms(150),
        27 => ms(70),
        _ => Duration::ZERO,
    }
}

async fn run(seed: u64, options: SimulationOptions, tls: Arc<BTreeMap<u64, NodeTls>>) -> SimulationReport {
    let trace = SimulationTrace::new(options.keep);
    let judge = ViolationCollector::new(trace.clone());
    let votes = VoteOracle::new(judge.clone());
    let mut rng = StdRng::seed_from_u64(seed);
    let (mut settings, mut link, mut behaviour, clients) = draw(&mut rng, tls);
    let distance = round_trip(seed) / 2;
    link.delay = link.delay.start + distance..link.delay.end + distance;
    if options.quiet {
        behaviour.think = QUIET_THINK_MS;
    }
    settings.encrypted = !seed.is_multiple_of(4);
    note!(
        trace,
        "seed {seed}: {} nodes {distance:?} apart, a snapshot every {}, {:?}, {behaviour:?}, {clients} clients",
        settings.nodes,
        settings.timings.snapshot_every,
        settings.log
    );
    let effects = FaultEffectCounter::default();
    let network = SimulatedNetwork::new(rng.random(), link, trace.clone(), votes.clone(), effects.clone());
    let world = SimulatedCluster::new(rng.random(), settings, network, judge.clone(), trace.clone(), votes, effects);
    let (recorder, agreement) = (ClientRecorder::default(), AgreementOracle::new(judge.clone()));
    let failed = judge.failed();
    let work = async {
        tokio::select! {
            biased;
            () = failed.cancelled() => 0,
            () = pause(LONGEST + options.faults_for) => {
                judge.report("progress", format!("not done {LONGEST:?} of simulated time after it should be"));
                0
            }
            agreed = run_phases(seed, &world, &recorder, &agreement, behaviour, clients, options) => agreed,
        }
    };
    let agreed = work.await;
    let floor = world.all_running().iter().map(|running| running.store.view().floor()).max();
    panics::report(&judge);
    if judge.findings().is_empty() {
        let (told, revisions, floor) = (recorder.writes(), agreement.changes(), floor.unwrap_or_default());
        writes::judge(&told, &revisions, floor, &judge);
        conditions::judge(&recorder.conditions(), &told, &revisions, floor, &judge);
        linearizable::judge(recorder.histories(), &judge);
    }
    let (hash, events) = trace.hash();
    SimulationReport {
        seed,
        findings: judge.findings(),
        hash,
        events,
        lines: trace.lines(),
        done: SimulationCounters {
            members: world.changes(),
            effects: world.effects.seen(),
            agreed,
            ..recorder.done()
        },
        time: trace.now(),
    }
}

/// Runs the phases of one seed. Returns how many nodes had the same state at the end.
async fn run_phases(
    seed: u64,
    world: &SimulatedCluster,
    recorder: &ClientRecorder,
    agreement: &AgreementOracle,
    behaviour: ClientBehaviour,
    clients: u64,
    options: SimulationOptions,
) -> u64 {
    let apart = seed % 7 * 50;
    let agreement_too = agreement.clone();
    let busy = world.tasks.child();
    let employ = {
        let (busy, recorder, behaviour) = (busy.clone(), recorder.clone(), behaviour.clone());
        move |world: &SimulatedCluster, node: u64| {
            for (apart, caller) in [(100, FailoverWriteTiming::First), (200, FailoverWriteTiming::Returning)] {
                let client = SimulatedClient::new(apart + node, seed, world.clone(), recorder.clone(), behaviour.clone());
                until_cancelled(&busy, client.work_at_changes(node, caller));
            }
        }
    };
    world.start(
        |id| ms(id * apart),
        move |world, id| {
            for slow in [Duration::ZERO, ms(1500)] {
                let watcher = ChangeWatcher::new(id, seed, slow, world.clone(), agreement_too.clone());
                world.tasks.spawn("watcher", TaskExitPolicy::Ignore, |_| watcher.work());
            }
            employ(world, id);
        },
    );
    let beside = |name, work| world.tasks.spawn(name, TaskExitPolicy::Ignore, |_| work);
    beside(
        "progress",
        Box::pin(progress::watch(world.clone())) as futures::future::BoxFuture<'static, ()>,
    );
    for id in 1..=clients {
        let client = SimulatedClient::new(id, seed, world.clone(), recorder.clone(), behaviour.clone());
        until_cancelled(&busy, client.work());
    }
    pause(ms(1500)).await;
    match options.quiet {
        true => {
            all_are_well(world, agreement, HealthCheck::Work).await;
            leave_alone(world, options.faults_for).await;
        }
        false => faults::play(world.clone(), seed, options.faults_for).await,
    }
    note!(world.trace, "nothing disturbs any more");
    all_are_well(world, agreement, HealthCheck::Work).await;
    busy.shutdown(ms(1)).await;
    // Wait for delayed messages to arrive. After that, all nodes must have the same state.
    pause(ms(3000)).await;
    let agreed = all_are_well(world, agreement, HealthCheck::Same).await;
    note!(world.trace, "the end: {agreed} nodes agree");
    agreed
}

/// Spawns a client's `work` as a task, which runs until `busy` is cancelled.
fn until_cancelled(busy: &TaskGroup, work: impl Future<Output = ()> + Send + 'static) {
    busy.spawn("client", TaskExitPolicy::Ignore, |cancel| async move {
        tokio::select! {
            biased;
            () = cancel.cancelled() => {}
            () = work => {}
        }
    });
}

/// Waits without faults, and reports any change of leader or term.
async fn leave_alone(world: &SimulatedCluster, how_long: Duration) {
    let leaders = |world: &SimulatedCluster| -> Vec<(u64, u64, Option<u64>)> {
        let up = world.all_running();
        let status = up.iter().map(|running| (running.process.node, running.store.status()));
        status.map(|(node, status)| (node, status.term, status.leader)).collect()
    };
    let before = leaders(world);
    pause(how_long).await;
    let after = leaders(world);
    if before != after || before.iter().any(|(_, _, leader)| leader.is_none()) {
        let what = format!("nothing was disturbed for {how_long:?}, and node, term and leader went from {before:?} to {after:?}");
        world.judge.report("progress", what);
    }
}

/// The condition that `all_are_well` waits for on every node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HealthCheck {
    /// Each node answers a linearizable read. Clients still write.
    Work,
    /// Each node responds to a linearizable read, and all nodes return the same revision. Used after the clients have stopped writing.
    Same,
}

/// Waits until every node passes the check, and reports it if that takes too long. Returns the number of nodes.
async fn all_are_well(world: &SimulatedCluster, agreement: &AgreementOracle, look: HealthCheck) -> u64 {
    let end = world.trace.now() + RECOVERY;
    while world.trace.now() < end {
        pause(ms(100)).await;
        let ids = world.ids();
        let Some(revisions) = read_all(world, agreement, &ids).await else {
            continue;
        };
        let same = look == HealthCheck::Work || revisions.iter().collect::<BTreeSet<_>>().len() == 1;
        // The group must have at least two nodes, and none may have joined meanwhile.
        if same && ids.len() > 1 && ids == world.ids() {
            return ids.len() as u64;
        }
    }
    let status = world
        .all_running()
        .into_iter()
        .map(|running| format!("{:?}", running.store.status()));
    let status: Vec<String> = status.collect();
    let text = format!("not all nodes are well ({look:?}) {RECOVERY:?} after the last disturbance: {status:#?}");
    world.judge.report("progress", text);
    0
}

/// Makes a linearizable read at each node, and returns the revisions. Returns `None` unless all nodes respond.
async fn read_all(world: &SimulatedCluster, agreement: &AgreementOracle, ids: &[u64]) -> Option<Vec<Revision>> {
    let mut revisions = Vec::new();
    for id in ids {
        let view = world.running(*id)?.store.read().await.ok()?;
        agreement.showed(*id, &view);
        let revision = view.revision();
        note!(
            world.trace,
            "n{id} is well: revision {revision}, {:016x}",
            agreement::state_hash(&view)
        );
        revisions.push(revision);
    }
    Some(revisions)
}
