//! Who gets into a port, with real programs: after a later route, and when a proxy lacks its certificate.
use std::net::{Ipv4Addr, SocketAddr};

use serde_json::{Value, json};
use ursa_harness::clouds::proxies::{BackendDestination, resource};
use ursa_harness::mesh::topology::port;
use ursa_test_kit::wait;
use ursa_test_kit::workloads::{CallSpec, WorkloadClient, WorkloadProtocol, WorkloadServer};

use crate::in_effect::{apply, expect, ursactl};

const NEXT: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 9);

async fn works(caller: &WorkloadClient) -> bool {
    caller.call(CallSpec::default()).await.is_ok()
}

fn service(name: &str) -> Value {
    json!({"kind": "MeshService", "labels": {"kuma.io/display-name": name, "kuma.io/zone": "west"}})
}

#[tokio::test]
async fn denial_covers_a_later_canary_and_a_port_without_a_certificate_refuses() {
    let data = tempfile::tempdir().unwrap();
    let Some(mut clouds) = crate::clouds::clouds(&data, 1) else {
        return;
    };
    clouds.start_global(port::KDS).await.unwrap();
    let everybody = json!([{"spiffeID": {"type": "Prefix", "value": "spiffe://default."}}]);
    let denial = resource(
        "MeshTrafficPermission",
        "early",
        json!({"rules": [{"default": {"deny": everybody}}]}),
    );
    expect(apply(&clouds, &denial, "").await, false, &["has no MeshIdentity"]);

    clouds.start_zones().await.unwrap();
    let _servers = clouds.start_backend(1).await.unwrap();
    clouds.start_ingress(1, port::INGRESS).await.unwrap();
    let west = clouds.host("west").clone();
    let _next = west
        .run(WorkloadServer::start("next", WorkloadProtocol::Http1, (NEXT, 8000).into()))
        .await;
    let inbound = json!({"inbound": [{"port": 80, "servicePort": 8000, "name": "http", "protocol": "http"}]});
    clouds.start_sidecar("west", ("next", "next"), NEXT, inbound).await.unwrap();
    let caller = clouds.caller(BackendDestination::West, WorkloadProtocol::Http1).await.unwrap();
    expect(ursactl(&clouds, "deny frontend backend").await, true, &[]);

    let (mut parent, mut canary) = (service("backend"), service("next"));
    (parent["sectionName"], canary["port"]) = (json!("http"), json!(80));
    let rule = json!({"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "default": {"backendRefs": [canary]}});
    let only_frontend = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": "frontend"}});
    let spec = json!({"targetRef": only_frontend, "to": [{"targetRef": parent, "rules": [rule]}]});
    expect(apply(&clouds, &resource("MeshHTTPRoute", "canary", spec), "").await, true, &[]);
    for _ in 0..20 {
        assert!(!works(&caller).await);
    }
    expect(
        ursactl(&clouds, "why frontend west/backend:80").await,
        false,
        &["deny-frontend-to-backend"],
    );
    expect(ursactl(&clouds, "deny frontend backend --lift").await, true, &[]);
    wait::until("the canary answers", async || works(&caller).await).await;

    // The identity of the canary can issue nothing, and the mesh's own no longer selects it.
    let secret = |name: &str| json!({"type": "Secret", "secretRef": {"kind": "Secret", "name": name}});
    let provider = json!({"type": "Bundled", "bundled": {"ca": {"certificate": secret("no-ca"), "privateKey": secret("no-key")}}});
    let selector = |workload: &str| json!({"dataplane": {"matchLabels": {"kuma.io/workload": workload}}});
    let own_ca = resource(
        "MeshIdentity",
        "own-ca",
        json!({"selector": selector("next"), "provider": provider}),
    );
    expect(
        apply(&clouds, &own_ca, "").await,
        false,
        &["own-ca cannot issue certificates in zone west"],
    );
    let mut narrow = ursa_harness::clouds::proxies::identity();
    narrow["spec"]["selector"] = selector("backend");
    expect(apply(&clouds, &narrow, "").await, true, &[]);
    let outsider = west
        .run(WorkloadClient::start(WorkloadProtocol::Http1, SocketAddr::from((NEXT, 80))))
        .await;
    assert!(!works(&outsider).await);
    let (_, why) = ursactl(&clouds, "why outside next").await;
    assert!(why.contains("next refuses every connection"), "{why}");
    expect(ursactl(&clouds, "allow outside next").await, true, &[]);
    wait::until("the outsider gets in", async || works(&outsider).await).await;
}
