//! The whole life of incidents: they begin, change, lose their callers, outlive restarts and a leader, and end. No message may say that
//! one is over while its service would fail.
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::Value;
use ursa_harness::{clouds::node_name, mesh::topology::port};
use ursa_test_kit::wait::ConditionWaiter;
use ursa_test_kit::webhook::FakeWebhook;
use ursa_test_kit::workloads::{ServerFault, WorkloadServer};

use super::{deploy, stop};
use crate::outages::applications::error;
use crate::outages::mesh::{COLUMNS, OutageCase, OutageMesh, instance};
use crate::outages::notifications::add_chat;
use crate::outages::outside::add_open_service;
use crate::outages::verdicts::{alarms, items, until_right};

/// `orders` gets a bad deploy, `cart` fails at more and more instances, and callers without a sidecar call `shop`.
const SERVICES: [&str; 3] = ["orders", "cart", "shop"];

/// Waits until the alarm of each service has this state. Fails if a message calls one resolved meanwhile.
async fn expect_state(mesh: &OutageMesh, chat: &FakeWebhook, services: &[&str], state: &str) {
    let list = async || {
        assert_eq!(chat.texts_with("Resolved: Calls"), [""; 0]);
        mesh.global().get("/alarms").await.unwrap_or_default()
    };
    let has = |list: &Value, service| {
        items(list, "items")
            .iter()
            .any(|one| one["service"] == service && one["state"] == state)
    };
    let what = format!("each alarm is {state}");
    let wait = ConditionWaiter::new(&what).deadline(Duration::from_secs(150));
    wait.for_state(list, |list| {
        items(list, "missing").is_empty() && services.iter().all(|service| has(list, *service))
    })
    .await;
}

/// Kills the callers' zone control plane, and starts it again. Without its history, it is like a new Pod.
async fn restart_zone(mesh: &mut OutageMesh, keeps_history: bool) {
    stop(mesh, "east", Signal::SIGKILL).await;
    if !keeps_history {
        std::fs::remove_dir_all(mesh.clouds.paths.data.join("east/local")).unwrap();
    }
    mesh.clouds.start_zone("east", port::KDS, &[]).await.unwrap();
}

#[tokio::test]
async fn incident_is_resolved_only_by_successful_calls_or_a_user() {
    let Some(mut mesh) = OutageMesh::with_nodes(3).await else { return };
    mesh.use_round_robin().await;
    let chat = add_chat(&mut mesh, "4s").await;
    add_open_service(&mut mesh, "shop").await;
    mesh.cells.iter_mut().for_each(OutageCase::start);
    mesh.add_service("orders", 1).await;
    mesh.add_service("cart", 3).await;
    mesh.call(&["orders", "cart"], 1, 20).await;

    mesh.servers["shop"][0][0].fail(ServerFault::Status(404));
    mesh.fail("cart", 1, error);
    deploy(&mut mesh, "orders", 0, |mesh| {
        mesh.servers["orders"][1]
            .iter()
            .zip(COLUMNS)
            .for_each(|(server, column)| server.fail(error(column.protocol)));
    })
    .await;
    let message = chat.wait_for("Critical: Calls to orders in west fail").await;
    assert!(
        message.contains(&format!("began when {} (version 2.0)", instance("orders", 1))),
        "{message}"
    );
    chat.wait_for("Critical: Calls to cart in west fail").await;
    assert_eq!(chat.texts_with("shop"), [""; 0], "its 404s page nobody");
    mesh.fail("shop", 1, error);
    let message = chat.wait_for("Critical: Calls to shop in west fail").await;
    assert!(message.contains("--from outside"), "{message}");

    restart_zone(&mut mesh, true).await;
    expect_state(&mesh, &chat, &SERVICES, "firing").await;
    let kept = alarms(&mesh).await;
    let has_baseline = |one: &Value| one["service"]["name"] == "cart" && one["usualShare"].as_f64() < Some(0.05);
    assert!(kept.iter().any(has_baseline), "{kept:?}");
    mesh.fail("cart", 3, error);
    let worse = ConditionWaiter::new("the alarm is sent again").deadline(Duration::from_secs(120));
    worse.until(async || !chat.texts_with("Worse: Calls to cart").is_empty()).await;

    futures::future::join_all(mesh.cells.iter_mut().map(OutageCase::stop)).await;
    expect_state(&mesh, &chat, &SERVICES, "unknown").await;
    let (_, why) = mesh.clouds.ursactl(&["why", "http", "orders:80"]).await.unwrap();
    assert!(why.contains("no call since") && !why.contains("should work"), "{why}");
    restart_zone(&mut mesh, false).await;
    let leader = mesh.clouds.leader().await.unwrap();
    stop(&mut mesh, &node_name(leader), Signal::SIGKILL).await;
    let other = mesh.clouds.node(leader % 3 + 1).unwrap();
    let has_new_leader = async || {
        other
            .get("/cluster")
            .await
            .is_ok_and(|status| status["leader"].is_u64() && status["leader"] != leader)
    };
    ConditionWaiter::new("another node leads").until(has_new_leader).await;
    mesh.clouds.start_node(leader).await.unwrap();
    expect_state(&mesh, &chat, &SERVICES, "unknown").await;

    // This message comes after the settle time, so the new leader has also judged the other two alarms.
    assert!(!mesh.clouds.ursactl(&["alarms", "accept", "shoq"]).await.unwrap().0);
    assert!(mesh.clouds.ursactl(&["alarms", "accept", "shop"]).await.unwrap().0);
    chat.wait_for("Accepted: Calls to shop").await;
    assert_eq!(chat.texts_with("Resolved: Calls"), [""; 0]);
    mesh.servers.values().flatten().flatten().for_each(WorkloadServer::recover);
    mesh.cells.iter_mut().for_each(OutageCase::start);
    for service in ["orders", "cart"] {
        chat.wait_for(&format!("Resolved: Calls to {service}")).await;
        assert!(mesh.cells_of(service).all(|cell| cell.outcomes().last().unwrap().is_ok()));
    }
    until_right("no alarm is left", async || {
        Vec::from_iter(alarms(&mesh).await.iter().map(Value::to_string))
    })
    .await;
    assert_eq!(
        chat.texts_with("Critical: Calls").len(),
        SERVICES.len(),
        "{:#?}",
        chat.texts_with("")
    );
}

#[tokio::test]
async fn alarm_lost_by_its_zone_stays_open_while_a_port_fails() {
    let Some(mut mesh) = OutageMesh::with_older_zones().await else {
        return;
    };
    let chat = add_chat(&mut mesh, "4s").await;
    mesh.add_service("orders", 1).await;
    mesh.call(&["orders"], 1, 20).await;
    mesh.fail("orders", 1, error);
    chat.wait_for("Critical: Calls to orders in west fail").await;
    let has_all = |all: &Vec<Value>| all.iter().any(|one| one["callerCount"] == COLUMNS.len());
    ConditionWaiter::new("each port has the alarm")
        .for_state(async || alarms(&mesh).await, has_all)
        .await;

    // The caller of the first port gives up, and the other ports are repaired.
    mesh.cells[0].stop().await;
    mesh.servers["orders"][0].iter().skip(1).for_each(WorkloadServer::recover);
    expect_state(&mesh, &chat, &["orders"], "unknown").await;
    restart_zone(&mut mesh, false).await;
    let traffic = async || mesh.global().get("/traffic").await.unwrap();
    let has_many = |traffic: &Value| items(traffic, "edges").iter().any(|edge| edge["calls"].as_u64() > Some(50));
    ConditionWaiter::new("the zone has counted many good calls")
        .deadline(Duration::from_secs(90))
        .for_state(traffic, has_many)
        .await;
    expect_state(&mesh, &chat, &["orders"], "unknown").await;
    mesh.servers["orders"][0][0].recover();
    mesh.cells[0].start();
    chat.wait_for("Resolved: Calls to orders").await;
}
