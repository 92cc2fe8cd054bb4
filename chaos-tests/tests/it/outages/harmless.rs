//! Tests events that break no call. None of them may raise an alarm or show a failure.
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::Value;
use ursa_test_kit::wait;

use super::mesh::{OutageMesh, instance};
use super::verdicts::{alarms, expect_figures, items, until_right};

async fn stop_in_order(mesh: &mut OutageMesh, name: &str) {
    let mut sidecar = mesh.clouds.signal(name, Signal::SIGTERM).unwrap();
    assert!(wait::within("the sidecar ends", sidecar.wait()).await.unwrap().success());
}

/// Returns each service as `NAME STATE`.
async fn states(mesh: &OutageMesh) -> Vec<String> {
    let services = mesh.global().get("/_health/services").await.unwrap();
    let state = |service: &Value| format!("{} {}", service["service"]["name"], service["state"]).replace('"', "");
    let mut states: Vec<String> = items(&services, "items").iter().map(state).collect();
    states.retain(|state| state.starts_with("cart") || state.starts_with("report"));
    states.sort();
    states
}

#[tokio::test]
async fn restarts_stalls_and_a_stopped_control_plane_are_no_outage() {
    let Some(mut mesh) = OutageMesh::start().await else { return };
    for (service, instances) in [("cart", 2), ("report", 1)] {
        mesh.add_service(service, instances).await;
    }
    mesh.call(&["cart", "report"], 1, 10).await;

    // Simulate a job that finishes: stop the calls to `report`, and then stop the only proxy of that service.
    for mut job in mesh.cells.extract_if(.., |cell| cell.service == "report").collect::<Vec<_>>() {
        job.stop().await;
    }
    stop_in_order(&mut mesh, &instance("report", 0)).await;
    for index in 0..2 {
        mesh.add_instance("cart", None).await;
        stop_in_order(&mut mesh, &instance("cart", index)).await;
    }
    mesh.clouds.signal_all(Signal::SIGSTOP).unwrap();
    // All processes stay paused for one second. This pause is the event under test, not a wait for a condition.
    tokio::time::sleep(Duration::from_secs(1)).await;
    mesh.clouds.signal_all(Signal::SIGCONT).unwrap();
    mesh.wait_for_good_calls(50).await;

    wait::for_state(
        "the services are well",
        async || states(&mesh).await,
        |states| states == &["cart online", "report idle"],
    )
    .await;
    until_right("check finds nothing", async || {
        let (_, check) = mesh.clouds.ursactl(&["check"]).await.unwrap();
        Vec::from_iter((!check.contains("All is well")).then_some(check))
    })
    .await;
    let events = mesh.global().get("/events?type=Warning").await.unwrap();
    let is_false = |event: &&Value| ["ProxyDisconnected", "ProxyLost", "CallsFail"].contains(&event["reason"].as_str().unwrap());
    assert_eq!(items(&events, "items").iter().find(is_false), None);

    mesh.clouds.signal("west", Signal::SIGKILL).unwrap();
    wait::for_state(
        "the services are unknown",
        async || states(&mesh).await,
        |states| states == &["cart unknown", "report unknown"],
    )
    .await;
    mesh.wait_for_good_calls(10).await;
    for list in ["services", "proxies"] {
        let (_, table) = mesh.clouds.ursactl(&["get", list]).await.unwrap();
        assert!(
            table.contains("zone west is not connected") && !table.contains("offline"),
            "{table}"
        );
    }
    let (works, why) = mesh.clouds.ursactl(&["why", "http", "cart"]).await.unwrap();
    assert!(works, "{why}");
    assert_eq!(alarms(&mesh).await, Vec::<Value>::new());
    expect_figures(&mut mesh, |_| false).await;
}
