//! Checks a running installation through its public REST API, with or without faults in progress. The result is `report.json` and a page with the
//! verdict of each oracle that needs only this API.
//!
//! The check runs only after the user has confirmed its plan. It writes only into a new mesh, which it removes afterwards. It causes no faults.
//!
//! - [`target`]: the addresses of the checked installation, and the temporary mesh that the check writes into.
//! - [`cluster`]: the cluster status that the nodes report before and after the check.
pub mod cluster;
pub mod target;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::{Value, json};
use target::{RestApiAddress, TemporaryMesh};
use tokio::time::Instant;
use ursa_harness::client::TestHttpClient;
use ursa_harness::oracles::registers::RegisterHistory;
use ursa_harness::oracles::streams::{AcknowledgedWrite, ChangeLogExceptions, ChangeLogFollowerRecord};
use ursa_harness::oracles::{self, cluster_status};
use ursa_harness::processes::wait::{RateSchedule, pause_until};
use ursa_harness::report::{ScenarioReport, TimingRow, milliseconds, page};
use ursa_harness::traffic::follow::{ChangeLogFollowers, PolledChangeLogs};
use ursa_harness::traffic::registers::{self, RegisterClientStats, RegisterClients, WriteRetryPolicy};
use ursa_harness::traffic::sightings::ClusterStatusPoller;
use ursa_harness::traffic::views::ReplicaComparer;
use ursa_harness::traffic::waits::ZoneWaitWriter;

/// Interval of the progress messages.
const PROGRESS: Duration = Duration::from_secs(5);

/// Options of a check.
#[derive(Clone, Debug)]
pub struct LiveCheckOptions {
    /// Nodes of the global control plane, or a load balancer in front of them.
    pub addresses: Vec<RestApiAddress>,
    /// CA certificates by which the servers are verified.
    pub ca_file: Option<PathBuf>,
    /// An administrator's token.
    pub token_file: PathBuf,
    /// Duration of writing and reading.
    pub duration: Duration,
    /// The mesh that is created and removed.
    pub mesh: String,
    /// Operations per second of each of the six clients.
    pub rate: u32,
    /// Limit for the time without an accepted write. If `None`, the time is reported but not checked.
    pub longest_pause: Option<Duration>,
    /// Folder of the report.
    pub out: PathBuf,
    /// Run the check, instead of only describing it.
    pub yes: bool,
    /// Print nothing to standard output.
    pub quiet: bool,
}

impl LiveCheckOptions {
    /// Describes what will be done, so that the user can agree to it.
    #[must_use]
    pub fn plan(&self) -> String {
        let addresses: Vec<String> = self.addresses.iter().map(ToString::to_string).collect();
        format!(
            "chaos check of {}:\n\
             - makes the mesh {mesh} with nothing in it, and removes it at the end, with everything in it;\n\
             - for {:?}, 3 clients write and 3 read MeshTrafficPermissions in that mesh that select no proxy, {} operations per second each;\n\
             - every second, writes one of them with ?wait=5s; four times a second, follows the history at each address;\n\
             - it makes no fault itself: break what you like meanwhile.\n\
             Zones are sent the mesh and what is in it. Nothing of anybody else's is written. The history keeps the revisions.",
            addresses.join(", "),
            self.duration,
            self.rate,
            mesh = self.mesh,
        )
    }
}

/// The groups of clients that write and read. Each entry has a name, a retry policy, and the number of writers.
/// A group has as many readers as writers.
const CLIENTS: [(&str, WriteRetryPolicy, u32); 2] = [("again", WriteRetryPolicy::SameId, 2), ("once", WriteRetryPolicy::Never, 1)];

/// Runs the check, for the configured time or until `stop`. Returns whether everything passed.
///
/// # Errors
/// If the check cannot start (nothing was changed then), or its report cannot be written.
pub async fn run(options: &LiveCheckOptions, stop: impl Future<Output = ()>) -> anyhow::Result<bool> {
    anyhow::ensure!(options.yes, "{}\nNothing was done: pass --yes to run it.", options.plan());
    let nodes = target::clients(options)?;
    let first = cluster::all(&nodes).await?;
    let mut report = if options.quiet {
        ScenarioReport::quiet("check")
    } else {
        ScenarioReport::new("check")
    };
    report.about("command", "chaos check");
    report.about(
        "scenario",
        format!("black-box checks of {} addresses for {:?}", nodes.len(), options.duration),
    );
    report.about("addresses", options.addresses.iter().map(ToString::to_string).collect::<Vec<_>>());
    report.about("mesh", options.mesh.as_str());
    report.step("before");
    for one in &first {
        let role = if one.leads { "leads" } else { "follows" };
        report.note(&format!("node {} {role} in term {}, revision {}", one.node, one.term, one.revision));
    }
    let place = TemporaryMesh::claim(&nodes, &options.mesh).await?;
    report.step(&format!("writes and reads for {:?}", options.duration));
    let judged = observe(options, &nodes, stop, &mut report).await;
    report.step("after");
    let removed = place.remove().await;
    report.check(
        "what was made is removed",
        removed.is_ok(),
        removed.err().map(|error| format!("{error:#}")).unwrap_or_default(),
    );
    judged?;
    let (_, failed) = report.finish();
    let path = options.out.join("check.json");
    report
        .write_json(&path)
        .with_context(|| format!("cannot write {}", path.display()))?;
    let one: Value = serde_json::from_slice(&std::fs::read(&path)?)?;
    page::write(&options.out, &json!({"version": env!("CARGO_PKG_VERSION")}), &[one])?;
    Ok(failed == 0)
}

async fn observe(
    options: &LiveCheckOptions,
    nodes: &[TestHttpClient],
    stop: impl Future<Output = ()>,
    report: &mut ScenarioReport,
) -> anyhow::Result<()> {
    let followers = ChangeLogFollowers::begin(nodes, &options.mesh).await?;
    let sightings = ClusterStatusPoller::start(nodes);
    let clients: Vec<RegisterClients> = CLIENTS
        .iter()
        .map(|(name, retry, many)| {
            RegisterClients::start(registers::RegisterLoadPlan {
                nodes: nodes.to_vec(),
                mesh: options.mesh.clone(),
                name: format!("register-{name}"),
                writers: *many,
                readers: *many,
                rate: options.rate,
                retry: *retry,
            })
        })
        .collect();
    let (waits, views) = (
        ZoneWaitWriter::start(nodes, &options.mesh),
        ReplicaComparer::start(nodes, &options.mesh),
    );
    let begun = Instant::now();
    tokio::select! {
        () = stop => report.note("stopped before its time"),
        () = progress(options, &clients, &sightings) => {}
    }
    let ended = Instant::now();
    let waited = waits.stop().await;
    let (mut history, mut costs) = (RegisterHistory::default(), Vec::new());
    for registers in clients {
        let (seen, cost) = registers.stop().await;
        history.add(seen);
        costs.push(cost);
    }
    // Read the nodes' final status only after the clients have finished.
    let last = cluster::settled(nodes).await;
    let acknowledged: Vec<AcknowledgedWrite> = history.with_revisions().collect();
    let newest = acknowledged.iter().map(|write| write.revision).max();
    let mut away = cluster::silent(nodes).await;
    let told = followers.stop(newest.unwrap_or_default()).await;
    away.extend(cluster::silent(nodes).await);
    judge_registers(report, &history, &costs);
    let pause = judge_pauses(report, &history, options.longest_pause, begun, ended);
    judge_streams(report, &told, &acknowledged, &history, away);
    views.stop().await.judge(report, "");
    waited.judge(report, "");
    sightings.stop().await.judge(report, "", &last);
    let disagreement = cluster_status::disagreement(&last);
    report.verdict(
        oracles::LEADERSHIP,
        "at the end all that answer agree on a leader that hears a majority",
        disagreement.is_none(),
        disagreement.unwrap_or_else(|| format!("{} answer", last.len())),
    );
    report.times(times(costs, pause));
    Ok(())
}

/// Prints the progress regularly, until the time is over.
async fn progress(options: &LiveCheckOptions, clients: &[RegisterClients], sightings: &ClusterStatusPoller) {
    let (begun, mut pace) = (Instant::now(), RateSchedule::every(PROGRESS));
    loop {
        tokio::select! {
            biased;
            () = pause_until(begun + options.duration) => return,
            _due = pace.slot() => {}
        }
        if !options.quiet {
            let sum = |look: fn(&RegisterHistory) -> usize| clients.iter().map(|c| c.so_far(look)).sum::<usize>();
            println!(
                "   {:>4.0} of {:.0} s: {} writes acknowledged, {} reads; {}",
                begun.elapsed().as_secs_f64(),
                options.duration.as_secs_f64(),
                sum(RegisterHistory::acknowledged),
                sum(|history| history.reads.len()),
                sightings.now()
            );
        }
    }
}

fn judge_registers(report: &mut ScenarioReport, history: &RegisterHistory, costs: &[RegisterClientStats]) {
    let (holds, detail) = history.verdict();
    report.verdict(
        oracles::REGISTERS,
        "every read lies between the last acknowledged and the last attempted write, none goes back",
        holds,
        detail,
    );
    let open = history
        .writes
        .iter()
        .filter(|w| w.acked.is_none() && w.key.starts_with("register-again"))
        .count();
    report.verdict(
        oracles::ACKNOWLEDGED,
        "every write that is sent until it is acknowledged is acknowledged",
        open == 0,
        format!("{open} open"),
    );
    let refusals: Vec<&String> = costs.iter().flat_map(|cost| &cost.refusals).collect();
    report.check(
        "no call was refused as wrong",
        refusals.is_empty(),
        refusals.first().map(ToString::to_string).unwrap_or_default(),
    );
    let sum = |of: fn(&RegisterClientStats) -> u64| costs.iter().map(of).sum::<u64>();
    report.fact(
        "attempts without an answer",
        format!("{} writes, {} reads", sum(|c| c.failed_attempts), sum(|c| c.failed_reads)),
    );
}

/// Measures, reports and returns the longest time without an acknowledged write.
fn judge_pauses(
    report: &mut ScenarioReport,
    history: &RegisterHistory,
    limit: Option<Duration>,
    begun: Instant,
    ended: Instant,
) -> Duration {
    let mut moments: Vec<Instant> = history.writes.iter().filter_map(|w| w.acked).filter(|at| *at < ended).collect();
    moments.extend([begun, ended]);
    moments.sort_unstable();
    let longest = moments.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default();
    let name = "the longest time without an acknowledged write";
    match limit {
        Some(limit) => drop(report.check(
            &format!("{name} is at most {}", milliseconds(limit)),
            longest <= limit,
            milliseconds(longest),
        )),
        None => report.fact(name, milliseconds(longest)),
    }
    longest
}

fn judge_streams(
    report: &mut ScenarioReport,
    told: &PolledChangeLogs,
    acknowledged: &[AcknowledgedWrite],
    history: &RegisterHistory,
    away: BTreeSet<String>,
) {
    // A client that follows the change history may start over without failing the check, because the installation may keep only a short
    // history.
    let excused = ChangeLogExceptions { anew: true, away };
    let found = told.wrong(acknowledged, &excused);
    let revisions: usize = told.stories.iter().map(ChangeLogFollowerRecord::told).sum();
    report.verdict(
        oracles::STREAMS,
        "followers of the history are told every change once, in order, the same at every address, up to the last one",
        found.is_empty() && revisions > 0 && acknowledged.len() == history.acknowledged(),
        match found.first() {
            Some(first) => format!("{} findings, the first: {first}", found.len()),
            None => format!(
                "{revisions} revisions told; {} acknowledged writes are among them",
                acknowledged.len()
            ),
        },
    );
    // Report the addresses whose change streams had a gap or did not reach the last change. The check could not verify those streams
    // completely.
    let away: Vec<&str> = excused.away.iter().map(String::as_str).collect();
    report.fact("addresses that did not answer at the end", away.join(", "));
    let anew: Vec<&str> = told
        .stories
        .iter()
        .filter(|s| s.begun_anew() > 0)
        .map(|s| s.node.as_str())
        .collect();
    report.fact(
        "addresses that were away for longer than the history is kept, whose followers began anew",
        anew.join(", "),
    );
}

fn times(costs: Vec<RegisterClientStats>, pause: Duration) -> Vec<TimingRow> {
    let (mut writes, mut reads, mut pauses) = (
        RegisterClientStats::default().writes,
        RegisterClientStats::default().reads,
        RegisterClientStats::default().writes,
    );
    for cost in costs {
        writes.add(&cost.writes);
        reads.add(&cost.reads);
    }
    pauses.record(pause);
    let row = |name: &str, times| TimingRow {
        group: "clients".into(),
        name: name.into(),
        times,
    };
    vec![
        row("write, until acknowledged", writes),
        row("read, linearizable", reads),
        row("longest time without a write", pauses),
    ]
}
