//! Three nodes share the store of a zone, and the active node fails in each of three ways. Its proxies move to another node within seconds, and no
//! request fails. The zone has one connection to the global, whichever node is active.
use std::time::Duration;

use anyhow::Context as _;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::chaos::background::Background;
use crate::chaos::{cluster, leader, outage};
use crate::client::Mode;
use crate::demo::steps::bring_up::write_secret;
use crate::demo::topology::{Global, Zone, port};
use crate::demo::{Demo, SOON, START};
use crate::harness::logs::Allowed;
use crate::harness::metrics::Metrics;
use crate::harness::{POLL, Poll, wait_through};
use crate::report::milliseconds;

/// Time limit for all proxies to connect to the next active node. An Envoy waits 3 s for a frozen node before it gives up (`connection_keepalive` in
/// `zone-cp/server/src/dp/bootstrap/envoy.rs`), and may then try the same node once more.
const LIMIT: Duration = Duration::from_secs(10);
/// Longest time for the orderly end of a node.
const GRACE: Duration = Duration::from_secs(60);
/// Requests of each pair between two faults: 2 s.
const BETWEEN: u32 = 400;
/// Resource files whose changes show, in both zones, that the zone still syncs with the global.
const CHANGE: [&str; 2] = ["propagation/permission-west-allow.yaml", "propagation/permission-east.yaml"];

const ALLOWED: [Allowed; 2] = [
    Allowed {
        process: "zone-west",
        text: "no node leads the others: this one stands by",
        reason: "the node stood still while the others elected another one",
    },
    Allowed {
        process: "zone-west",
        text: "no other node has taken over the lead",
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

/// The CA of a zone's nodes, and a certificate for each.
///
/// # Errors
/// If they cannot be made.
pub async fn certificates(demo: &Demo, zone: &Zone) -> anyhow::Result<()> {
    let pki = demo.places.zone_pki(&zone.control_plane());
    let ca = pki.join("ca").display().to_string();
    demo.places
        .operate(&["pki", "init", "--out", &ca, "--cluster", &zone.control_plane()])
        .await?;
    for (id, ip) in zone.nodes() {
        let (id, ip) = (id.to_string(), ip.to_string());
        let out = pki.join(&id).display().to_string();
        demo.places
            .operate(&["pki", "node", "--ca", &ca, "--id", &id, "--address", &ip, "--out", &out])
            .await?;
    }
    Ok(())
}

/// Joins the zone's other nodes to the first one, each with a token, and makes them voters.
///
/// # Errors
/// If they do not.
pub async fn join(demo: &mut Demo, zone: &Zone) -> anyhow::Result<()> {
    let start = Instant::now();
    let api = demo.zone(zone)?;
    for (id, ip) in zone.nodes().skip(1) {
        let invited = json!({"id": id, "address": format!("{ip}:{}", port::CLUSTER)});
        let answer = api.post("/cluster/members", &invited).await?.success()?.json::<Value>()?;
        let token = answer["token"].as_str().context("no token for the node")?;
        write_secret(&demo.places.token_file(&zone.node(id)), token)?;
        demo.fleet.start(demo.places.zone_node(&demo.topology, zone, (id, ip))?)?;
        demo.fleet.wait_ready(&zone.node(id), START).await?;
    }
    whole(demo, zone).await?;
    demo.report.did(
        &format!("the nodes of zone {} share its store, and each has a vote", zone.name),
        start.elapsed(),
    );
    Ok(())
}

fn nodes(zone: &Zone) -> Vec<Global> {
    zone.nodes().map(|(id, ip)| Global { id, ip }).collect()
}

/// Waits until all nodes vote and name the same leader. Returns the active one.
async fn whole(demo: &Demo, zone: &Zone) -> anyhow::Result<Global> {
    let nodes = nodes(zone);
    let (active, _) = wait_through("all nodes of the zone agree on the active one", START, POLL, async || {
        let mut leaders = Vec::new();
        for node in &nodes {
            let seen = demo.diagnostics(node.ip).get_json("/cluster").await?;
            let votes = ["leader", "follower"].iter().any(|role| seen["role"] == *role);
            if !votes || seen["quorum"] != json!(true) {
                return Ok(Poll::NotYet(format!("{seen}")));
            }
            leaders.push(seen["leader"].as_u64());
        }
        let first = leaders.first().copied().flatten();
        Ok(match first {
            Some(leader) if leaders.iter().all(|known| *known == first) => Poll::Ready(leader),
            _ => Poll::NotYet(format!("{leaders:?}")),
        })
    })
    .await?;
    nodes.into_iter().find(|node| node.id == active).context("a leader that is no node")
}

/// Waits until a node other than `lost` has all proxies of the zone.
async fn taken_over(demo: &Demo, zone: &Zone, lost: u64) -> anyhow::Result<u64> {
    let others: Vec<Global> = nodes(zone).into_iter().filter(|node| node.id != lost).collect();
    let want = f64::from(u32::try_from(zone.proxies().count())?);
    let (active, _) = wait_through("another node has all proxies", START, POLL, async || {
        let mut seen = Vec::new();
        for node in &others {
            let diagnostics = demo.diagnostics(node.ip).with_mode(Mode::NewConnection);
            let connected = match diagnostics.get("/metrics").await {
                Ok(answer) => Metrics::parse(&answer.text()).sum("xds_connected_proxies"),
                // The node starts over while it becomes active.
                Err(_) => None,
            };
            if connected == Some(want) {
                return Ok(Poll::Ready(node.id));
            }
            seen.push(connected);
        }
        Ok(Poll::NotYet(format!("{seen:?} of {want}")))
    })
    .await?;
    Ok(active)
}

/// Fails the active node and brings it back, `rounds` times, each time in another way.
///
/// # Errors
/// If the zone does not fail over.
pub async fn run(demo: &mut Demo, background: &Background, zone: &str, rounds: u32) -> anyhow::Result<()> {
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
        demo.fleet.wait_ready(&process, START).await?;
    }
    // The checks at the end look at node 1, as in any other zone.
    let active = whole(demo, &zone).await?;
    if active.id != 1 {
        let api = demo.api(&zone.control_plane(), active.ip)?;
        api.post("/cluster/leader", &json!({"id": 1})).await?.success()?;
        taken_over(demo, &zone, active.id).await?;
        whole(demo, &zone).await?;
    }
    Ok(())
}

/// A change at the global reaches the zone's next active node, over the zone's only stream.
async fn follows_the_global(demo: &mut Demo, zone: &Zone, active: u64, file: &str) -> anyhow::Result<()> {
    let (revision, _) = demo.apply(file).await?;
    let global = demo.global()?;
    let start = Instant::now();
    wait_through(
        &format!("zone {} has applied revision {revision}", zone.name),
        SOON,
        POLL,
        async || {
            let applied = cluster::zone_revisions(&global).await?;
            let applied = applied.get(&zone.name).copied().unwrap_or_default();
            Ok(Poll::when(applied >= revision, (), || format!("it is at {applied}")))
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
