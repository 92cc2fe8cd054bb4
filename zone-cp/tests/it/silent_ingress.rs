//! Tests the endpoints that a proxy gets while another zone's ingress is unreachable. The ingress is a listener that the test closes and opens again.

use std::{collections::BTreeMap, net::SocketAddr};

use envoy_types::pb::envoy::config::endpoint::v3::ClusterLoadAssignment;
use prost::Message;
use serde_json::json;
use tokio::{net::TcpListener, sync::mpsc};
use tonic::Streaming;
use ursa_model::{Kind, labels};
use ursa_proto::discovery::{DeltaDiscoveryRequest, DeltaDiscoveryResponse};
use ursa_state::{WriteOp, events::NewEvent};
use ursa_test_kit::{network, patience};

use crate::common::{MESH, TestZone, first_request, put};

const ENDPOINTS: &str = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment";

/// Returns the ops that store another zone's backend and its ingress address.
fn other_zone(zone: &str, ingress: SocketAddr) -> [WriteOp; 2] {
    let labels = |name| {
        [
            (labels::DISPLAY_NAME, name),
            (labels::ORIGIN, "global"),
            (labels::ZONE, zone),
            (labels::MESH, MESH),
        ]
    };
    let service = json!({"state": "Available", "selector": {"dataplaneLabels": {"matchLabels": {labels::WORKLOAD: "backend"}}},
        "ports": [{"name": "http", "port": 8080, "appProtocol": "http"}],
        "identities": [{"type": "SpiffeID", "value": format!("spiffe://default.{zone}.mesh.local/workload/backend")}]});
    let address = json!({"address": ingress.ip().to_string(), "port": ingress.port()});
    [
        put(Kind::MeshService, MESH, &format!("backend-{zone}"), &labels("backend"), service),
        put(Kind::MeshZoneAddress, MESH, &format!("ingress-{zone}"), &labels("ingress"), address),
    ]
}

/// A fake proxy that acknowledges every response.
struct Proxy {
    requests: mpsc::Sender<DeltaDiscoveryRequest>,
    responses: Streaming<DeltaDiscoveryResponse>,
}

impl Proxy {
    /// Waits until the proxy's endpoints have the `wanted` priority for each zone.
    async fn has(&mut self, what: &str, wanted: &[(&str, u32)]) {
        let wanted: BTreeMap<String, u32> = wanted.iter().map(|(zone, priority)| ((*zone).to_owned(), *priority)).collect();
        let found = async {
            loop {
                let response = self.responses.message().await.unwrap().unwrap();
                let answer = DeltaDiscoveryRequest {
                    type_url: response.type_url.clone(),
                    response_nonce: response.nonce.clone(),
                    ..DeltaDiscoveryRequest::default()
                };
                self.requests.send(answer).await.unwrap();
                if response.type_url.ends_with("v3.Cluster") {
                    let subscribe = DeltaDiscoveryRequest {
                        type_url: ENDPOINTS.into(),
                        resource_names_subscribe: response.resources.iter().map(|resource| resource.name.clone()).collect(),
                        ..DeltaDiscoveryRequest::default()
                    };
                    self.requests.send(subscribe).await.unwrap();
                }
                if response.type_url != ENDPOINTS {
                    continue;
                }
                let groups = response.resources.iter().flat_map(|resource| {
                    let message = ClusterLoadAssignment::decode(resource.resource.as_ref().unwrap().value.as_ref()).unwrap();
                    message.endpoints
                });
                let found: BTreeMap<String, u32> = groups.map(|group| (group.locality.unwrap().zone, group.priority)).collect();
                if found == wanted {
                    return;
                }
            }
        };
        assert!(tokio::time::timeout(patience::deadline(), found).await.is_ok(), "in vain: {what}");
    }
}

#[tokio::test]
async fn unresponsive_ingress_is_deprioritized_until_it_responds() {
    network::isolate();
    let zone = TestZone::start().await;
    let north = TcpListener::bind(network::next_address()).await.unwrap();
    let east = TcpListener::bind(network::next_address()).await.unwrap();
    let at = east.local_addr().unwrap();
    let identity = json!({"selector": {"dataplane": {"matchLabels": {}}},
        "provider": {"type": "Bundled", "bundled": {"insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}}}});
    let everywhere = json!({"selector": {"meshService": {"matchLabels": {labels::DISPLAY_NAME: "backend"}}},
        "ports": [{"name": "http", "port": 8080, "appProtocol": "http"}]});
    let mut resources = vec![
        put(Kind::MeshIdentity, MESH, "identity", &[], identity),
        put(
            Kind::MeshMultiZoneService,
            MESH,
            "backend",
            &[(labels::DISPLAY_NAME, "backend")],
            everywhere,
        ),
    ];
    resources.extend(other_zone("east", at));
    resources.extend(other_zone("north", north.local_addr().unwrap()));
    zone.store.put(resources);
    zone.wait("the identity's trust", |v| v.list(Kind::MeshTrust).count() == 1).await;
    zone.probe_ingresses();

    let dataplane = json!({"type": "Dataplane", "mesh": MESH, "name": "dp-1", "labels": {labels::WORKLOAD: "caller"},
        "networking": {"address": "127.0.2.10", "outbound": [{"port": 20001,
            "backendRef": {"kind": "MeshMultiZoneService", "name": "backend", "port": 8080}}]}});
    let first = first_request("default.dp-1", Some(&dataplane.to_string()));
    let (requests, responses) = zone.stream(Some(&zone.token_for("dp-1", "caller")), first).await;
    let mut proxy = Proxy { requests, responses };
    proxy.has("both zones answer", &[("east", 1), ("north", 1)]).await;

    drop(east);
    proxy.has("east is silent", &[("east", 2), ("north", 1)]).await;
    let _east = TcpListener::bind(at).await.unwrap();
    proxy.has("east answers again", &[("east", 1), ("north", 1)]).await;

    let told = |report: &NewEvent| (report.reason.name(), report.subject.name.clone());
    let happened: Vec<_> = zone
        .happened()
        .iter()
        .map(told)
        .filter(|(reason, _)| reason.starts_with("Ingress"))
        .collect();
    assert_eq!(
        happened,
        [("IngressSilent", "east".to_owned()), ("IngressAnswers", "east".to_owned())]
    );
}
