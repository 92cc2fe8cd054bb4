//! A zone whose policies do not fit into its recovery kit loses its data.
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use ursa_backend::keys::RECOVERY_KIT_PREFIX;
use ursa_test_kit::wait;

use crate::leaks::site::LeakTestMesh;

const PERMISSIONS: &str = "/meshes/default/meshtrafficpermissions";

/// Returns a permission of about 100 KB.
fn denial(name: &str, sync: &str) -> Value {
    let caller = |n| json!({"spiffeID": {"type": "Exact", "value": format!("spiffe://a/{n}/{}", "a".repeat(2000))}});
    json!({"type": "MeshTrafficPermission", "mesh": "default", "name": name, "labels": {"kuma.io/kds-sync": sync},
        "spec": {"rules": [{"default": {"deny": Vec::from_iter((0..50).map(caller))}}]}})
}

/// Stores these resources in a zone, waits until its kit has `mark`, and empties its data folder.
async fn fill_and_lose(site: &mut LeakTestMesh, zone: &str, resources: Vec<Value>, mark: &str) {
    site.api(zone)
        .post("/changesets", &json!({"put": resources}))
        .await
        .unwrap()
        .success()
        .unwrap();
    let (global, path) = (site.api("global"), format!("/global-secrets/{RECOVERY_KIT_PREFIX}{zone}.resources"));
    let is_saved = async || {
        let kit = STANDARD.decode(global.get_json(&path).await.ok()?["data"].as_str()?).ok()?;
        let copies = global.get_json(&format!("{PERMISSIONS}?size=1")).await.ok()?;
        (String::from_utf8_lossy(&kit).contains(mark) && copies["total"] == 8).then_some(())
    };
    wait::until("the global has the kit and the copies", is_saved).await;
    site.stop(zone).await;
    std::fs::remove_dir_all(site.builder.path(zone)).unwrap();
}

#[tokio::test]
async fn zone_with_too_many_policies_comes_back_with_all_its_denials_or_not_at_all() {
    let Some(mut site) = LeakTestMesh::start().await else { return };
    let many = |sync| Vec::from_iter((0..8).map(|n| denial(&format!("deny-{n}"), sync)));
    let mut all = many("enabled");
    all.push(denial("only-here", "disabled"));
    fill_and_lose(&mut site, "east", all.clone(), r#""isComplete":false"#).await;
    site.restart("east").await;
    for policy in all {
        let path = format!("{PERMISSIONS}/{}", policy["name"].as_str().unwrap());
        let stored = wait::until(&path, async || site.api("east").get_json(&path).await).await;
        assert!(stored["spec"]["rules"] == policy["spec"]["rules"], "{path}");
    }

    fill_and_lose(&mut site, "west", many("disabled"), "lacksProtections").await;
    site.fleet.restart("west").unwrap();
    let has_way_out = async || {
        std::fs::read_to_string(site.fleet.log("west"))
            .unwrap()
            .contains("restore a backup of the zone")
    };
    wait::until("the zone refuses its kit", has_way_out).await;
    let meshes = async || {
        let api = site.builder.api("west", site.ip("west"), &site.builder.ca_file("west"))?;
        anyhow::Ok(api.get_json("/meshes").await?)
    };
    assert_eq!(wait::until("the zone answers", meshes).await["total"], 0);
}
