//! Tests `POST /names`: a sidecar gets the names that its application may call once its Envoy has the listeners.

use serde_json::{Value, json};
use tokio::sync::mpsc;
use tonic::Streaming;
use ursa_model::Kind;
use ursa_proto::discovery::{DeltaDiscoveryRequest, DeltaDiscoveryResponse};
use ursa_test_kit::patience;

use super::{LISTENERS, ROUTES, ack};
use crate::common::{MESH, TestZone, backend, first_request, put};

const ENDPOINTS: &str = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment";

/// Acknowledges every response, and requests the resources that it refers to.
async fn like_envoy(requests: mpsc::Sender<DeltaDiscoveryRequest>, mut responses: Streaming<DeltaDiscoveryResponse>) {
    let subscribe = |url: &str, names: Vec<String>| DeltaDiscoveryRequest {
        type_url: url.into(),
        resource_names_subscribe: names,
        ..DeltaDiscoveryRequest::default()
    };
    let mut is_first = true;
    while let Ok(Some(response)) = responses.message().await {
        let named = response.resources.iter().map(|r| r.name.clone());
        let mut next = Vec::new();
        if response.type_url.ends_with("v3.Cluster") {
            next.push(subscribe(ENDPOINTS, named.filter(|name| name.starts_with("kri_")).collect()));
            if std::mem::take(&mut is_first) {
                next.push(subscribe(LISTENERS, Vec::new()));
            }
        } else if response.type_url == LISTENERS {
            next.push(subscribe(ROUTES, named.filter(|name| !name.contains("passthrough")).collect()));
        }
        next.push(ack(&response));
        for request in next {
            if requests.send(request).await.is_err() {
                return;
            }
        }
    }
}

fn names(answer: &Value) -> Vec<&str> {
    let records = answer["records"].as_array().unwrap();
    records.iter().map(|record| record["name"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn new_service_gets_a_dns_name_as_soon_as_it_is_callable() {
    let zone = TestZone::start().await;
    let generator = json!({"selector": {"meshService": {"matchLabels": {}}}, "template": "{{ .DisplayName }}.svc.mesh.local"});
    zone.store.put(vec![put(Kind::HostnameGenerator, "", "all", &[], generator)]);
    let mut dataplane: Value = serde_json::from_str(&backend("dp-1")).unwrap();
    dataplane["networking"]["transparentProxying"] = json!({"redirectPortOutbound": 15001});
    let token = zone.token_for("dp-1", "backend");
    let ask = |token: &str, version: Option<&str>| {
        let body = json!({"mesh": MESH, "name": "dp-1", "dataplaneToken": token, "version": version});
        zone.post("/names", body.to_string())
    };
    // The names request may arrive before the proxy has connected. It then gets its response as soon as the proxy has DNS names.
    let (first, ()) = tokio::join!(ask(&token, None), async {
        let (requests, responses) = zone
            .stream(Some(&token), first_request("default.dp-1", Some(&dataplane.to_string())))
            .await;
        tokio::spawn(like_envoy(requests, responses));
    });
    assert_eq!(first.0, 200, "{}", first.1);
    let mut known: Value = serde_json::from_str(&first.1).unwrap();
    // The control plane may create the MeshService of this proxy a moment after the proxy connects, so repeat the request.
    while names(&known) != ["backend.svc.mesh.local", "backend.svc.west.mesh.local"] {
        let next = tokio::time::timeout(patience::deadline(), ask(&token, known["version"].as_str()))
            .await
            .unwrap();
        known = serde_json::from_str(&next.1).unwrap();
    }
    assert!(known["records"][0]["ips"][0].as_str().unwrap().starts_with("241."), "{known}");

    let service = json!({"selector": {"dataplaneLabels": {"matchLabels": {"a": "b"}}}, "ports": [{"port": 80, "appProtocol": "http"}]});
    let (next, ()) = tokio::join!(ask(&token, known["version"].as_str()), async {
        zone.store
            .put(vec![put(Kind::MeshService, MESH, "shop", &[("kuma.io/origin", "zone")], service)]);
    });
    let next: Value = serde_json::from_str(&next.1).unwrap();
    assert_eq!(
        names(&next),
        ["backend.svc.mesh.local", "backend.svc.west.mesh.local", "shop.svc.mesh.local"]
    );

    let (status, text) = ask(&zone.token_for("dp-2", "backend"), None).await;
    assert_eq!(status, 401, "{text}");
    assert_eq!(zone.post("/names", "{}".into()).await.0, 400);
}
