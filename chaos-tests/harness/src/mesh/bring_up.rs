//! Step 1 of the demo: starts every process. Then waits until the global control plane has a leader, both zones are online, and every proxy
//! has its configuration.
//!
//! Nothing is prepared by hand: tokens, CAs and configuration come from the programs themselves, as for a user.
use futures::future::try_join_all;
use serde_json::Value;
use tokio::time::Instant;

use super::zone_nodes;
use crate::mesh::topology::DemoProxy;
use crate::mesh::{DemoMesh, START_TIMEOUT, WAIT_TIMEOUT};
use crate::processes::{POLL, PollOutcome, wait_through};

/// Starts the global control plane, the zones and the proxies.
///
/// # Errors
/// If a process does not start, or a wait times out.
pub async fn run(demo: &mut DemoMesh) -> anyhow::Result<()> {
    let title = match demo.topology.globals.len() {
        1 => "1. One global control plane, two zones, three workloads",
        _ => "1. A global control plane of three nodes, two zones, three workloads",
    };
    demo.report.step(title);
    global(demo).await?;
    zones(demo).await?;
    proxies(demo).await
}

/// Starts the global control plane, and creates the Mesh resource.
///
/// # Errors
/// If a process does not start, or a wait times out.
pub async fn global(demo: &mut DemoMesh) -> anyhow::Result<()> {
    if demo.topology.is_cluster() {
        cluster_pki(demo).await?;
    }
    globals(demo).await
}

/// Creates the CA of the cluster and a certificate for each node, as an operator does.
async fn cluster_pki(demo: &mut DemoMesh) -> anyhow::Result<()> {
    let start = Instant::now();
    let group = demo.places.global_group(&demo.topology);
    demo.places.builder().certificates("demo", &group).await?;
    demo.report.did(
        "global-cp pki init, and pki node for each: a CA and the nodes' certificates",
        start.elapsed(),
    );
    Ok(())
}

async fn globals(demo: &mut DemoMesh) -> anyhow::Result<()> {
    let start = Instant::now();
    // Start all nodes before waiting for any of them, because a node becomes ready only when a majority of the nodes is running.
    for global in demo.topology.globals.clone() {
        demo.fleet.start(demo.places.global(&demo.topology, &global)?)?;
    }
    for global in demo.topology.globals.clone() {
        demo.fleet.wait_ready(&global.name(), START_TIMEOUT).await?;
        demo.report.did(&format!("{} is ready", global.name()), start.elapsed());
    }
    let (revision, _) = demo.apply("mesh.yaml").await?;
    demo.report
        .check("a node leads: it commits a write", revision > 0, format!("revision {revision}"));
    Ok(())
}

/// Starts the control planes of the zones, and waits until the global control plane shows them online.
///
/// # Errors
/// If a process does not start, or a wait times out.
pub async fn zones(demo: &mut DemoMesh) -> anyhow::Result<()> {
    let (global, builder) = (demo.global()?, demo.places.builder());
    let zones = demo.topology.zones.clone();
    let start = Instant::now();
    for zone in &zones {
        if !zone.further_nodes.is_empty() {
            builder.certificates(&zone.control_plane(), &demo.places.zone_group(zone)).await?;
        }
        builder.zone_token(&global, &zone.name, &zone.control_plane()).await?;
        demo.fleet.start(demo.places.zone(&demo.topology, zone)?)?;
    }
    let names: Vec<String> = zones.iter().map(|z| z.control_plane()).collect();
    try_join_all(names.iter().map(|name| demo.fleet.wait_ready(name, START_TIMEOUT))).await?;
    demo.report.did("both zone control planes are ready", start.elapsed());

    let (seen, _) = wait_through("both zones are online at GET /zones/_overview", WAIT_TIMEOUT, POLL, async || {
        let overview = global.get_json("/zones/_overview").await?;
        let online = online_zones(&overview);
        Ok(PollOutcome::when(
            zones.iter().all(|z| online.contains(&z.name)),
            online.join(", "),
            || overview.to_string(),
        ))
    })
    .await?;
    demo.report.did("both zones are online", start.elapsed());
    demo.report.check("zones online at GET /zones/_overview", true, seen);
    for zone in zones.iter().filter(|zone| !zone.further_nodes.is_empty()) {
        zone_nodes::join(demo, zone).await?;
    }
    Ok(())
}

/// Starts the workloads with their sidecars, and the zone ingresses.
///
/// # Errors
/// If a process does not start, or a wait times out.
pub async fn proxies(demo: &mut DemoMesh) -> anyhow::Result<()> {
    let start = Instant::now();
    for zone in demo.topology.zones.clone() {
        for proxy in zone.proxies() {
            start_proxy(demo, proxy).await?;
        }
    }
    let names: Vec<String> = demo
        .topology
        .sidecars()
        .map(DemoProxy::application)
        .chain(demo.topology.proxies().map(|p| p.name.clone()))
        .collect();
    try_join_all(names.iter().map(|name| demo.fleet.wait_ready(name, START_TIMEOUT))).await?;
    demo.report
        .did("three workloads with sidecars and two zone ingresses are ready", start.elapsed());

    let proxies: Vec<DemoProxy> = demo.topology.proxies().cloned().collect();
    let with_envoy = proxies.iter().filter(|p| demo.fleet.envoy_count(&p.name) == 1).count();
    demo.report.check(
        "each proxy runs one Envoy",
        with_envoy == proxies.len(),
        format!("{with_envoy} of {}", proxies.len()),
    );
    let version = demo.envoy(&proxies[0]).version().await?;
    demo.report.about("envoy", version.clone());
    demo.report.note(&format!("Envoy {version}"));
    demo.fleet.remember_envoys();
    Ok(())
}

/// Gets a token for a proxy from its zone's control plane, and starts the proxy. For a sidecar, also starts the application. Does not wait
/// until the proxy is ready.
///
/// # Errors
/// If there is no token in time, or a program cannot be started.
pub async fn start_proxy(demo: &DemoMesh, proxy: &DemoProxy) -> anyhow::Result<()> {
    if !proxy.is_ingress() {
        demo.fleet.start(demo.places.application(proxy))?;
    }
    start_proxy_alone(demo, proxy).await
}

/// Gets a token for a proxy and starts it, without an application. Does not wait until it is ready.
///
/// # Errors
/// If there is no token in time, or the program cannot be started.
pub async fn start_proxy_alone(demo: &DemoMesh, proxy: &DemoProxy) -> anyhow::Result<()> {
    let zone = demo.topology.zone(&proxy.zone);
    demo.fleet.start(demo.places.proxy(&demo.zone(zone)?, zone, proxy).await?)
}

/// Returns the names of the zones that are online. A zone is online if one of its subscriptions has a connect time and no disconnect time.
fn online_zones(overview: &Value) -> Vec<String> {
    let list = |v: &Value| v.as_array().cloned().unwrap_or_default();
    let connected = |s: &Value| s["connectTime"].is_string() && s["disconnectTime"].is_null();
    list(&overview["items"])
        .iter()
        .filter(|zone| list(&zone["zoneInsight"]["subscriptions"]).iter().any(connected))
        .filter_map(|zone| zone["name"].as_str().map(str::to_owned))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn zone_is_online_while_a_subscription_is_open() {
        let overview = json!({"total": 3, "next": null, "items": [
            {"type": "ZoneOverview", "name": "east", "zone": {}, "zoneInsight": {"subscriptions": [
                {"connectTime": "2026-11-21T04:00:00Z", "disconnectTime": "2026-11-21T04:00:01Z"}, {"connectTime": "2026-11-21T04:00:02Z"}]}},
            {"type": "ZoneOverview", "name": "west", "zone": {}, "zoneInsight": {"subscriptions": [
                {"connectTime": "2026-11-21T04:00:00Z", "disconnectTime": "2026-11-21T04:00:01Z"}]}},
            {"type": "ZoneOverview", "name": "north", "zone": {}}]});
        assert_eq!(online_zones(&overview), ["east"]);
    }
}
