//! Behind a guard and a limit, only their denials page, and not those of the application.
use std::time::Duration;

use serde_json::{Value, json};
use ursa_harness::clouds::proxies::resource;
use ursa_test_kit::wait::ConditionWaiter;
use ursa_test_kit::workloads::{CallSpec, ServerFault};

use super::expect;
use crate::outages::mesh::OutageMesh;
use crate::outages::notifications::add_chat;
use crate::outages::verdicts::items;

#[tokio::test]
async fn mesh_denials_page_but_application_denials_do_not() {
    let Some(mut mesh) = OutageMesh::start().await else { return };
    let chat = add_chat(&mut mesh, "20s").await;
    let target = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": "store"}, "sectionName": "http"});
    for (kind, conf) in [
        (
            "MeshRateLimit",
            json!({"local": {"http": {"requestRate": {"num": 1000, "interval": "1s"}}}}),
        ),
        (
            "MeshTrafficPermission",
            json!({"deny": [{"path": {"type": "Prefix", "value": "/admin"}}]}),
        ),
    ] {
        mesh.global()
            .put(resource(kind, "guard", json!({"targetRef": target, "rules": [{"default": conf}]})))
            .await
            .unwrap();
    }
    mesh.add_service("store", 1).await;
    mesh.call(&["store"], 1, 20).await;
    mesh.servers["store"][0][0].fail_below("/keys", ServerFault::Status(403));
    let call = |path: &'static str| mesh.cells[0].callers[0].call_steadily(CallSpec::default().path(path), Duration::from_millis(80));
    let wait = |what| ConditionWaiter::new(what).deadline(Duration::from_secs(90));

    let import = call("/keys/7");
    let is_noticed = |all: &Value| items(all, "alarms").iter().any(|one| one["what"] == "refused");
    wait("the refusals are noticed")
        .for_state(async || mesh.global().get("/traffic/alarms").await.unwrap(), is_noticed)
        .await;
    mesh.wait_for_good_calls(12).await;
    expect(&mesh, "check", true, "look at the application").await;
    assert_eq!(chat.texts_with("Critical"), [""; 0]);
    import.stop().await;

    let denied = call("/admin");
    wait("the guard pages")
        .until(async || !chat.texts_with("Critical: Calls to store in west are refused").is_empty())
        .await;
    denied.stop().await;
}
