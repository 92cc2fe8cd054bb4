//! Takes all nodes of the global control plane down. The zones continue on their own, one of them restarts, and a new proxy
//! joins. Then the global control plane is started again.
//!
//! Nothing in a zone may depend on the global control plane: endpoints must stay, and tokens and certificates must still be issued.
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::try_join_all;
use nix::sys::signal::Signal;
use tokio::time::Instant;
use ursa_harness::client::{ConnectionMode, TestHttpClient, TimedResponse};
use ursa_harness::envoy_admin::{EndpointsByCluster, lost};
use ursa_harness::mesh::bring_up::start_proxy;
use ursa_harness::mesh::topology::{DemoGlobalNode, DemoProxy, MESH, port};
use ursa_harness::mesh::{DemoMesh, START_TIMEOUT, WAIT_TIMEOUT, final_checks};
use ursa_harness::processes::logs::AllowedLogLine;
use ursa_harness::processes::metrics::ScrapedMetrics;
use ursa_harness::processes::stages::PropagationLogReader;
use ursa_harness::processes::{POLL, PollOutcome, wait_through};
use ursa_harness::traffic::registers;

use crate::scenarios::{cluster, leader};

/// A new sidecar must have its configuration and certificate within this time.
pub const JOIN_LIMIT: Duration = Duration::from_secs(2);
/// After the outage, every zone must receive the first accepted write within this time.
const RETURN_LIMIT: Duration = Duration::from_secs(2);
/// Interval between checks that no Envoy in a zone has lost an endpoint.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The warning that a zone may log when the global control plane node that serves its sync stream is killed or stopped.
pub const GONE: [AllowedLogLine; 1] = [AllowedLogLine {
    process: "zone-",
    text: "ursa_sync::client: the connection to the global ended, reconnecting",
    reason: "the node that held the zone's stream was killed or stopped",
}];

/// Kills all nodes of the global control plane at once, with SIGKILL.
///
/// # Errors
/// If a node does not exit.
pub async fn kill_globals(demo: &mut DemoMesh) -> anyhow::Result<()> {
    demo.allowed.extend(GONE);
    demo.allowed.extend(leader::ALLOWED);
    let names: Vec<String> = demo.topology.globals.iter().map(DemoGlobalNode::name).collect();
    for name in &names {
        final_checks::counters_before_the_end_of(demo, name).await;
    }
    for name in &names {
        demo.fleet.signal(name, Signal::SIGKILL)?;
    }
    for name in &names {
        demo.fleet.wait_gone(name, WAIT_TIMEOUT).await?;
    }
    let count = names.len();
    demo.report
        .note(&format!("kill -9 of every global node: {count} of {count} are gone"));
    Ok(())
}

/// How a process is ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessStopMethod {
    /// The process is killed with SIGKILL.
    Killed,
    /// The process gets SIGTERM, and this much time to exit.
    Asked(Duration),
}

/// Ends a zone's control plane and starts it again, while checking that its proxies keep all endpoints.
///
/// # Errors
/// If the control plane does not become ready again, or a proxy does not reconnect to it.
pub async fn restart_zone(demo: &mut DemoMesh, name: &str, how: ProcessStopMethod) -> anyhow::Result<()> {
    let zone = demo.topology.zone(name).clone();
    let process = zone.control_plane();
    let proxies: Vec<DemoProxy> = zone.proxies().cloned().collect();
    final_checks::counters_before_the_end_of(demo, &process).await;
    let before = endpoints(demo, &proxies).await?;
    let start = Instant::now();
    let how = match how {
        ProcessStopMethod::Killed => {
            demo.fleet.signal(&process, Signal::SIGKILL)?;
            demo.fleet.wait_gone(&process, WAIT_TIMEOUT).await?;
            format!("kill -9 of {process}")
        }
        ProcessStopMethod::Asked(grace) => {
            let ending = demo.fleet.terminate(&process, grace).await?;
            demo.report
                .check(&format!("{process} shuts down gracefully on SIGTERM"), ending.clean, ending.how);
            format!("SIGTERM to {process}")
        }
    };
    demo.fleet.restart(&process)?;

    let (mut looks, mut losses) = (0, Vec::new());
    let mut ready = None;
    let want = f64::from(u32::try_from(proxies.len())?);
    let diagnostics = demo.diagnostics(zone.ip).with_mode(ConnectionMode::NewConnection);
    // Check the endpoints at every poll. Once all proxies have reconnected, continue for two more polls.
    let mut calm = 0;
    wait_through(
        &format!("{process} serves its proxies again"),
        START_TIMEOUT,
        POLL_INTERVAL,
        async || {
            looks += 1;
            let now = endpoints(demo, &proxies).await?;
            losses.extend(losses_between(&proxies, &before, &now));
            let Ok(answer) = diagnostics.get("/ready").await else {
                return Ok(PollOutcome::NotYet("no answer".into()));
            };
            if !answer.status.is_success() {
                return Ok(PollOutcome::NotYet("not ready".into()));
            }
            ready.get_or_insert_with(|| start.elapsed());
            let connected = ScrapedMetrics::parse(&diagnostics.get("/metrics").await?.text()).sum("xds_connected_proxies");
            calm += u32::from(connected == Some(want));
            Ok(PollOutcome::when(calm > 2, (), || {
                format!("{connected:?} of {want} proxies connected")
            }))
        },
    )
    .await?;
    demo.report
        .did(&format!("{how}; started again, it is ready"), ready.unwrap_or_default());
    demo.report
        .did(&format!("its {} proxies are connected again", proxies.len()), start.elapsed());
    losses.dedup();
    demo.report.check(
        &format!("no endpoint list of zone {name} shrinks while its control plane restarts"),
        losses.is_empty(),
        format!(
            "{looks} looks at {} endpoints{}",
            before.iter().flat_map(EndpointsByCluster::values).map(BTreeSet::len).sum::<usize>(),
            losses.first().map(|l| format!("; lost {l}")).unwrap_or_default()
        ),
    );
    Ok(())
}

async fn endpoints(demo: &DemoMesh, proxies: &[DemoProxy]) -> anyhow::Result<Vec<EndpointsByCluster>> {
    try_join_all(proxies.iter().map(async |proxy| demo.envoy(proxy).endpoints().await)).await
}

fn losses_between(proxies: &[DemoProxy], before: &[EndpointsByCluster], now: &[EndpointsByCluster]) -> Vec<String> {
    let each = proxies.iter().zip(before).zip(now);
    each.flat_map(|((proxy, before), now)| lost(before, now).into_iter().map(|l| format!("{l} at {}", proxy.name)))
        .collect()
}

/// Adds the sidecar `name` to the running mesh: requests its token, and starts it with its application. If `limit` is set, it is the
/// [time limit](DemoMesh::timed) for the sidecar's configuration and certificate.
///
/// # Errors
/// If the sidecar never gets its configuration or certificate.
pub async fn join_sidecar(demo: &mut DemoMesh, name: &str, limit: Option<Duration>) -> anyhow::Result<()> {
    let start = Instant::now();
    let proxy = demo.topology.join(name);
    start_proxy(demo, &proxy).await?;
    demo.report.did(
        &format!("zone {} mints a token for {name}; it is started", proxy.zone),
        start.elapsed(),
    );
    demo.fleet.wait_ready(name, START_TIMEOUT).await?;
    let (envoy, id) = (demo.envoy(&proxy), proxy.spiffe_id());
    wait_through(&format!("{name} has its certificate {id}"), WAIT_TIMEOUT, POLL, async || {
        let (uris, listeners) = (envoy.certificate_uris().await?, envoy.listeners().await?);
        let inbound = listeners.iter().any(|l| l.port == u64::from(port::INBOUND));
        Ok(PollOutcome::when(uris.contains(&id) && inbound, (), || {
            format!("{uris:?}, {listeners:?}")
        }))
    })
    .await?;
    let took = start.elapsed();
    match limit {
        Some(limit) => demo.timed(&format!("{name} has token, configuration and certificate"), took, limit),
        None => demo.report.did(&format!("{name} has configuration and certificate"), took),
    }
    demo.fleet.remember_new_envoys();
    wait_called(demo, &proxy).await
}

/// Waits until every caller of `proxy` has it as an endpoint. The callers are the frontend and the ingresses of the same zone.
///
/// # Errors
/// If a caller does not get the endpoint in time.
pub async fn wait_called(demo: &mut DemoMesh, proxy: &DemoProxy) -> anyhow::Result<()> {
    let start = Instant::now();
    let zone = demo.topology.zone(&proxy.zone).clone();
    let callers: Vec<DemoProxy> = zone
        .ingresses()
        .chain(zone.sidecars.iter().filter(|p| p.workload == "frontend"))
        .cloned()
        .collect();
    let address = proxy.at(port::INBOUND).to_string();
    wait_through(
        &format!("{} is among the endpoints of its callers", proxy.name),
        WAIT_TIMEOUT,
        POLL,
        async || {
            let now = endpoints(demo, &callers).await?;
            let without = now.iter().zip(&callers).find(|(e, _)| !e.values().any(|a| a.contains(&address)));
            Ok(PollOutcome::when(without.is_none(), (), || {
                format!("not at {}", without.map_or("", |(_, caller)| &caller.name))
            }))
        },
    )
    .await?;
    demo.report.did(&format!("{} is called", proxy.name), start.elapsed());
    Ok(())
}

/// Restarts all nodes of the global control plane. Measures the time until the first write is accepted, and until every node
/// reports that all zones have stored it.
///
/// # Errors
/// If the nodes do not recover in time.
pub async fn globals_return(demo: &mut DemoMesh) -> anyhow::Result<()> {
    let start = Instant::now();
    for name in demo.topology.globals.iter().map(DemoGlobalNode::name) {
        demo.fleet.restart(&name)?;
    }
    let nodes: Vec<TestHttpClient> = demo.nodes()?;
    let (path, write) = registers::probe(MESH, "first-write");
    let mut turn = 0;
    let (answer, _) = wait_through("the first accepted write", START_TIMEOUT, POLL, async || {
        turn += 1;
        let node = nodes[turn % nodes.len()].fork().with_deadline(Duration::from_secs(1));
        Ok(match node.put(&path, &write).await.map(TimedResponse::success) {
            Ok(Ok(answer)) => PollOutcome::Ready(answer),
            Ok(Err(error)) | Err(error) => PollOutcome::NotYet(error.to_string()),
        })
    })
    .await?;
    let accepted = Instant::now();
    demo.report
        .did("all nodes are started; the first write is accepted", start.elapsed());
    let revision = answer.revision().context("the answer to a PUT has no revision")?;
    for zone in demo.topology.zones.clone() {
        let mut stages = PropagationLogReader::new(demo.diagnostics(zone.ip));
        stages
            .first(&format!("zone {} stores revision {revision}", zone.name), START_TIMEOUT, |e| {
                e.stage == "stored" && e.revision >= revision
            })
            .await?;
        demo.report.did(&format!("zone {} has stored it", zone.name), accepted.elapsed());
    }
    reported_everywhere(demo, &nodes, revision).await?;
    let what = format!("after the first accepted write, every zone reports its revision {revision} at every node");
    demo.timed(&what, accepted.elapsed(), RETURN_LIMIT);
    for global in demo.topology.globals.clone() {
        demo.fleet.wait_ready(&global.name(), START_TIMEOUT).await?;
    }
    nodes[0].delete(&path).await?.success()?;
    Ok(())
}

/// Waits until every node reports this revision for every zone.
async fn reported_everywhere(demo: &DemoMesh, nodes: &[TestHttpClient], revision: u64) -> anyhow::Result<()> {
    wait_through(
        "every zone reports the newest revision at every node",
        START_TIMEOUT,
        POLL,
        async || {
            for (node, global) in nodes.iter().zip(&demo.topology.globals) {
                let reported = match cluster::zone_revisions(node).await {
                    Ok(reported) => reported,
                    Err(error) => return Ok(PollOutcome::NotYet(format!("{}: {error:#}", global.name()))),
                };
                let behind = demo
                    .topology
                    .zones
                    .iter()
                    .find(|z| reported.get(&z.name).is_none_or(|r| *r < revision));
                if let Some(zone) = behind {
                    let at = reported.get(&zone.name);
                    return Ok(PollOutcome::NotYet(format!(
                        "{}: {} at {at:?}, not {revision}",
                        global.name(),
                        zone.name
                    )));
                }
            }
            Ok(PollOutcome::Ready(()))
        },
    )
    .await?;
    Ok(())
}
