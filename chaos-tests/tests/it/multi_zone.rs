//! Tests the label that makes a service available in all zones, with real Envoys and two zones of machines.
//! `deploy/kubernetes/check-zones.sh` tests it on Kubernetes.
use nix::sys::signal::Signal;
use serde_json::Value;
use ursa_test_kit::wait;

use crate::outages::mesh::{OutageCase, OutageMesh, instance};
use crate::outages::verdicts::items;

/// Returns the names of the service instances that have responded to the calls of `cell`.
fn answering(cell: &OutageCase) -> std::collections::BTreeSet<String> {
    cell.outcomes().into_iter().filter_map(|outcome| outcome.instance).collect()
}

#[tokio::test]
async fn labelled_service_fails_over_under_its_own_name_without_a_failed_call() {
    let Some(mut mesh) = OutageMesh::start().await else { return };
    mesh.clouds.sidecar_labels = vec![("ursa.io/multi-zone", "true"), ("ursa.io/slow-start", "1s")];
    // Create the service in the callers' zone (east) first. If several services have the same name, a caller's outbound resolves to the
    // oldest one.
    mesh.add_instance_in("east", "web", None).await;
    mesh.wait_for_services(&["web"]).await;
    mesh.add_service("web", 2).await;
    mesh.clouds.sidecar_labels.clear();
    let east = mesh.clouds.zone("east").unwrap();
    let generated = async || east.get("/meshes/default/meshmultizoneservices").await.unwrap();
    let has_both = |list: &Value| items(&list["items"][0]["status"], "meshServices").len() == 2;
    let list = wait::for_state("zone east knows that both services have joined", generated, has_both).await;
    assert!(list.to_string().contains("web.default.mzsvc.mesh.local"), "{list}");
    mesh.call(&["web"], 1, 3).await;
    let near = instance("web", 0);
    for cell in &mesh.cells {
        assert_eq!(Vec::from_iter(answering(cell)), [near.as_str()], "{cell}");
    }
    let config = east
        .get(&format!("/meshes/default/dataplanes/{}/_config", instance("http", 0)))
        .await;
    assert!(config.unwrap().to_string().contains(r#""slowStartWindow":"1s""#));

    let failed = |cell: &OutageCase| Vec::from_iter(cell.outcomes().into_iter().filter(|outcome| !outcome.is_ok()));
    let failed_at_start = Vec::from_iter(mesh.cells.iter().map(|cell| failed(cell).len()));
    let _draining = mesh.clouds.signal(&near, Signal::SIGTERM).unwrap();
    for cell in &mesh.cells {
        wait::until(&format!("both instances of west answer {cell}"), async || {
            answering(cell).len() == 3
        })
        .await;
    }
    let picture = async || mesh.global().get("/traffic?window=1h").await.unwrap();
    let is_to_west = |pair: &Value| pair["to"] == "west" && pair["receivedBytes"].as_u64() > Some(0);
    wait::for_state("the calls count for zone west", picture, |picture| {
        items(picture, "zones").iter().any(is_to_west)
    })
    .await;
    for (cell, before) in mesh.cells.iter().zip(failed_at_start) {
        assert_eq!(failed(cell).len(), before, "{cell}: {:?}", failed(cell));
    }
    let why = async || mesh.clouds.ursactl(&["why", "http", "web.svc.mesh.local:80"]).await.unwrap();
    wait::for_state("`why` names zone west", why, |(works, text)| *works && text.contains("west")).await;
}
