//! Fails the active node of a zone control plane that has three nodes and a replicated store. The node is killed, frozen or shut down. The
//! proxies must move to another node within seconds, and no request may fail. The zone must keep exactly one connection to the global
//! control plane, whichever node is active.
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::json;
use tokio::time::Instant;
use ursa_harness::client::ConnectionMode;
use ursa_harness::mesh::topology::{DemoGlobalNode, DemoZone};
use ursa_harness::mesh::zone_nodes::{nodes, whole};
use ursa_harness::mesh::{DemoMesh, START_TIMEOUT, WAIT_TIMEOUT};
use ursa_harness::processes::logs::AllowedLogLine;
use ursa_harness::processes::metrics::ScrapedMetrics;
use ursa_harness::processes::{POLL, PollOutcome, wait_through};
use ursa_harness::report::milliseconds;

use crate::scenarios::background::BackgroundTraffic;
use crate::scenarios::{cluster, leader, outage};

/// Time limit for all proxies to connect to the next active node. An Envoy waits 3 s for a frozen node before it gives up (`connection_keepalive` in
/// `zone-cp/server/src/dp/bootstrap/envoy.rs`), and may then try the same node once more.
const LIMIT: Duration = Duration::from_secs(10);
/// Time limit for the graceful shutdown of a node.
const GRACE: Duration = Duration::from_secs(60);
/// Pause between two faults, measured in requests of each background traffic flow. This many requests take 2 s.
const BETWEEN: u32 = 400;
/// Resource files that are applied to check that both zones still sync with the global control plane.
const CHANGE: [&str; 2] = ["propagation/permission-west-allow.yaml", "propagation/permission-east.yaml"];

const ALLOWED: [AllowedLogLine; 2] = [
    AllowedLogLine {
        process: "zone-west",
        text: "the zone has no leader: this node goes to standby",
        reason: "the node stood still while the others elected another one",
    },
    AllowedLogLine {
        process: "zone-west",
        text: "leadership transfer failed",
        reason: "the node ends because another one leads already",
    },
];

/// How the active node is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    Killed,
    /// The node is frozen, like a machine that is cut off, and resumes later.
    Still,
    ShutDown,
}

/// Waits until all proxies of the zone are connected to one node other than `lost`. Returns the ID of that node.
async fn taken_over(demo: &DemoMesh, zone: &DemoZone, lost: u64) -> anyhow::Result<u64> {
    let others: Vec<DemoGlobalNode> = nodes(zone).into_iter().filter(|node| node.id != lost).collect();
    let want = f64::from(u32::try_from(zone.proxies().count())?);
    let (active, _) = wait_through("another node has all proxies", START_TIMEOUT, POLL, async || {
        let mut seen = Vec::new();
        for node in &others {
            let diagnostics = demo.diagnostics(node.ip).with_mode(ConnectionMode::NewConnection);
            let connected = match diagnostics.get("/metrics").await {
                Ok(answer) => ScrapedMetrics::parse(&answer.text()).sum("xds_connected_proxies"),
                // A node does not answer for a moment while it becomes active.
                Err(_) => None,
            };
            if connected == Some(want) {
                return Ok(PollOutcome::Ready(node.id));
            }
            seen.push(connected);
        }
        Ok(PollOutcome::NotYet(format!("{seen:?} of {want}")))
    })
    .await?;
    Ok(active)
}

/// Fails the active node and brings it back, `rounds` times, each time in another way.
///
/// # Errors
/// If the zone does not fail over.
pub async fn run(demo: &mut DemoMesh, background: &BackgroundTraffic, zone: &str, rounds: u32) -> anyhow::Result<()> {
    demo.allowed.extend(ALLOWED);
    demo.allowed.extend(leader::ALLOWED);
    demo.allowed.extend(outage::GONE);
    let zone = demo.topology.zone(zone).clone();
    for (round, loss) in (0..rounds).zip([Loss::Killed, Loss::Still, Loss::ShutDown].into_iter().cycle()) {
        background.pass(BETWEEN).await;
        let active = whole(demo, &zone).await?;
        let process = zone.node(active.id);
        let start = Instant::now();
        let told = match loss {
            Loss::Killed => {
                demo.fleet.signal(&process, Signal::SIGKILL)?;
                "is killed"
            }
            Loss::Still => {
                demo.fleet.signal(&process, Signal::SIGSTOP)?;
                "stands still"
            }
            Loss::ShutDown => {
                demo.fleet.may_end(&process)?;
                demo.fleet.signal(&process, Signal::SIGTERM)?;
                "is shut down"
            }
        };
        let next = taken_over(demo, &zone, active.id).await?;
        let (took, limit) = (start.elapsed(), LIMIT * demo.slack);
        demo.report.check(
            &format!(
                "{process} {told}: all its proxies are with another node within {}",
                milliseconds(limit)
            ),
            took <= limit,
            format!("{} is active after {}", zone.node(next), milliseconds(took)),
        );
        follows_the_global(demo, &zone, next, CHANGE[round as usize % 2]).await?;
        match loss {
            Loss::Still => demo.fleet.signal(&process, Signal::SIGCONT)?,
            Loss::Killed | Loss::ShutDown => {
                demo.fleet.wait_gone(&process, GRACE).await?;
                demo.fleet.restart(&process)?;
            }
        }
        demo.fleet.wait_ready(&process, START_TIMEOUT).await?;
    }
    // Make node 1 the active node again, because the checks at the end of the scenario query node 1 of every zone.
    let active = whole(demo, &zone).await?;
    if active.id != 1 {
        let api = demo.api(&zone.control_plane(), active.ip)?;
        api.post("/cluster/leader", &json!({"id": 1})).await?.success()?;
        taken_over(demo, &zone, active.id).await?;
        whole(demo, &zone).await?;
    }
    Ok(())
}

/// Checks that a change at the global control plane reaches the zone's new active node, over the zone's only stream.
async fn follows_the_global(demo: &mut DemoMesh, zone: &DemoZone, active: u64, file: &str) -> anyhow::Result<()> {
    let (revision, _) = demo.apply(file).await?;
    let global = demo.global()?;
    let start = Instant::now();
    wait_through(
        &format!("zone {} has applied revision {revision}", zone.name),
        WAIT_TIMEOUT,
        POLL,
        async || {
            let applied = cluster::zone_revisions(&global).await?;
            let applied = applied.get(&zone.name).copied().unwrap_or_default();
            Ok(PollOutcome::when(applied >= revision, (), || format!("it is at {applied}")))
        },
    )
    .await?;
    demo.report
        .did(&format!("{} has the next change of the global", zone.node(active)), start.elapsed());
    let overview = global.get_json(&format!("/zones/{}/_overview", zone.name)).await?;
    let subscriptions = overview["zoneInsight"]["subscriptions"].as_array().cloned().unwrap_or_default();
    let open = subscriptions.iter().filter(|stream| stream["disconnectTime"].is_null()).count();
    demo.report
        .check("the zone has one connection to the global", open == 1, format!("{open} are open"));
    Ok(())
}
