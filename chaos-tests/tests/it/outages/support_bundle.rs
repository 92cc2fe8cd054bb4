//! Tests `ursactl support-bundle` in a mesh with real Envoys. The bundle must contain the proxy's configuration, and no secret.
use serde_json::{Value, json};
use ursa_harness::clouds::proxies::resource;

use super::mesh::{Mesh, instance, service_ref};
use super::verdicts::items;

const API_KEY: &str = "a-key-that-a-user-wrote";

#[tokio::test]
async fn a_support_bundle_has_the_proxys_configuration_and_no_secret() {
    let Some(mut mesh) = Mesh::start().await else { return };
    let filter = json!({"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": "x-partner", "value": API_KEY}]}});
    let rule = json!({"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "default": {"filters": [filter]}});
    let route = json!({"to": [{"targetRef": service_ref("cart"), "rules": [rule]}]});
    mesh.global().put(resource("MeshHTTPRoute", "partner", route)).await.unwrap();
    mesh.add_service("cart", 1).await;
    mesh.call(&["cart"], 1, 1).await;
    let (proxy, folder) = (instance("http", 0), &mesh.clouds.paths.data);
    let run = async |proxy: &str| {
        mesh.clouds
            .ursactl(&["support-bundle", "--proxy", proxy, "-o", "bundle.json"])
            .await
            .unwrap()
            .0
    };
    assert!(!run("absent").await && !folder.join("bundle.json").exists());
    assert!(run(&proxy).await);
    assert!(!run(&proxy).await, "it overwrites no file");

    let text = std::fs::read_to_string(folder.join("bundle.json")).unwrap();
    let bundle: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(bundle["missing"], json!({}));
    for part in ["checks", "events", "zones", "proxies", &format!("proxy/{proxy}/stats")] {
        assert!(!items(&bundle["parts"], part).is_empty(), "{part}");
    }
    assert!(bundle["parts"]["settings"].is_object() && bundle["parts"]["controlPlane"]["version"].is_string());
    assert!(
        bundle["parts"][format!("proxy/{proxy}/configDump")]
            .to_string()
            .contains("x-partner")
    );
    let files = [&*format!("{proxy}.token"), "east.token", "global-1/admin-user-token"];
    let tokens = files.map(|file| std::fs::read_to_string(folder.join(file)).unwrap());
    let signatures = tokens.iter().filter_map(|token| token.trim().rsplit('.').next());
    for secret in signatures.chain([API_KEY, "PRIVATE KEY"]) {
        assert!(!text.contains(secret), "{secret}");
    }
}
