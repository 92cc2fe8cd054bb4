//! Callers without a sidecar, as a cloud's load balancer is one.
use std::net::SocketAddr;

use serde_json::{Value, json};
use ursa_harness::clouds::proxies::resource;
use ursa_test_kit::wait;
use ursa_test_kit::workloads::{CallSpec, WorkloadClient};

use super::applications::error;
use super::mesh::{COLUMNS, OutageCase, OutageMesh, instance};
use super::verdicts::{expect_figures, items};

/// Starts a permissive service in zone west, and adds one cell with a caller without a sidecar for each protocol.
pub async fn add_open_service(mesh: &mut OutageMesh, service: &'static str) {
    let target = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": service}});
    let spec = json!({"targetRef": target, "rules": [{"default": {"mode": "Permissive"}}]});
    mesh.global().put(resource("MeshTLS", service, spec)).await.unwrap();
    let (west, path) = (mesh.clouds.zone("west").unwrap(), "/meshes/default/meshtlses");
    wait::until("the zone has the policy", async || west.get(path).await.unwrap()["total"] == 1).await;
    mesh.add_service(service, 1).await;
    mesh.wait_for_services(&[service]).await;
    // A permissive port waits for the caller's first bytes, so the protocol in which the server speaks first is left out.
    for column in COLUMNS.into_iter().take(3) {
        let address = SocketAddr::new(mesh.servers[service][0][0].address().ip(), column.port);
        let caller = mesh.clouds.west.run(WorkloadClient::start(column.protocol, address)).await;
        mesh.cells.push(OutageCase::new(service, column, "outside", vec![caller]));
    }
}

#[tokio::test]
async fn callers_without_a_sidecar_are_counted_once_and_tapped() {
    let Some(mut mesh) = OutageMesh::start().await else { return };
    add_open_service(&mut mesh, "shop").await;
    mesh.add_instance("front", Some("shop")).await;
    mesh.cells.iter_mut().for_each(OutageCase::start);
    let pool = SocketAddr::new(mesh.servers["shop"][0][0].address().ip(), COLUMNS[2].port);
    let pool = mesh
        .clouds
        .west
        .run(WorkloadClient::start(COLUMNS[2].protocol, pool))
        .await
        .reuse_connections();
    assert!(pool.call(CallSpec::default()).await.is_ok());
    mesh.cells[2].callers.push(pool);
    mesh.wait_for_good_calls(2).await;
    for (server, column) in mesh.servers["shop"][0].iter().zip(COLUMNS).take(2) {
        server.fail(error(column.protocol));
    }

    let tap = async || {
        mesh.global()
            .get("/meshes/default/_tap/shop?from=outside&failed=true")
            .await
            .unwrap()
    };
    let tapped = wait::for_state("the tap shows a call", tap, |tapped| !items(tapped, "calls").is_empty()).await;
    for call in items(&tapped, "calls") {
        assert!(
            call["proxy"].to_string().contains("outside (127.") && call["service"].to_string().contains("_shop_"),
            "{call}"
        );
        assert_eq!(call["instance"], format!("{} in west", instance("shop", 0)));
    }
    expect_figures(&mut mesh, |_| false).await;
    let history = async || mesh.global().get("/traffic?from=outside&window=7d").await.unwrap();
    let is_complete = |edge: &Value| {
        if edge["to"]["port"] == "tcp" {
            edge["open"] == 1
        } else {
            edge["latency"].is_object()
        }
    };
    wait::for_state("the history has latencies and the open connection", history, |history| {
        items(history, "edges").iter().map(is_complete).eq([true; 3])
    })
    .await;
}
