//! Tests of `POST /bootstrap`.

use std::time::Duration;

use serde_json::{Value, json};
use time::OffsetDateTime;
use ursa_model::{Kind, kind::secret::Secret};
use ursa_pki::token::{self, DataplaneClaims};

use super::ingress_token;
use crate::common::{MESH, TestZone, backend, put};

#[tokio::test]
async fn bad_bootstrap_request_gets_a_reason() {
    let zone = TestZone::start().await;
    let token = zone.token_for("dp-1", "backend");
    let good = || json!({"mesh": MESH, "name": "dp-1", "dataplaneToken": token, "dataplaneResource": backend("dp-1")});
    let with = |field: &str, value: serde_json::Value| {
        let mut request = good();
        request[field] = value;
        request
    };
    assert_eq!(zone.post("/bootstrap", good().to_string()).await.0, 200);
    let cases = [
        ("[]".to_owned(), 400, "not a JSON object"),
        ("{".to_owned(), 400, "not valid JSON"),
        ("null".to_owned(), 400, "not a JSON object"),
        (with("caCert", json!("junk")).to_string(), 400, "caCert"),
        (
            with("caCert", json!("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n")).to_string(),
            400,
            "caCert",
        ),
        (with("readinessPort", json!(70_000)).to_string(), 422, "readinessPort"),
        (with("dnsPort", json!(1_000_000)).to_string(), 422, "dnsPort"),
        (with("readinessPort", json!(-1)).to_string(), 400, "JSON"),
        (with("proxyType", json!("ingress")).to_string(), 422, "ingress"),
        (with("dataplaneToken", json!("")).to_string(), 422, "Dataplane Token"),
        (with("dataplaneResource", json!("{}")).to_string(), 422, "Dataplane"),
        (
            with("dataplaneResource", json!(backend("dp-1").replace("servicePort", "servicePorts"))).to_string(),
            422,
            "servicePorts",
        ),
        (
            with("dataplaneResource", json!(backend("dp-1").replace("\"labels\"", "\"lables\""))).to_string(),
            422,
            "lables",
        ),
        (
            json!({"mesh": MESH, "name": "nobody", "dataplaneToken": token}).to_string(),
            404,
            "",
        ),
    ];
    for (body, status, part) in cases {
        let (got, text) = zone.post("/bootstrap", body.clone()).await;
        assert_eq!(got, status, "{body}: {text}");
        assert!(text.contains(part) && (status != 404 || text.is_empty()), "{body}: {text}");
    }
}

/// If the xDS stream of a proxy would be rejected, its bootstrap request must be rejected too, so that the sidecar process sees the reason.
/// Only Envoy sees the rejection of a stream.
#[tokio::test]
async fn bootstrap_is_rejected_for_the_same_reasons_as_the_stream() {
    let zone = TestZone::start().await;
    let ask = async |token: &str, dataplane: &str| {
        let mut request = json!({"mesh": MESH, "name": "dp-1", "dataplaneToken": token, "dataplaneResource": dataplane});
        if dataplane == backend("dp-1") {
            assert_eq!(
                zone.post("/bootstrap", request.to_string()).await.0,
                200,
                "a program of Kuma's is served"
            );
        }
        request["features"] = json!(["feature-tells-refusals"]);
        zone.post("/bootstrap", request.to_string()).await
    };
    let claims = DataplaneClaims {
        name: "dp-1".into(),
        workload: "backend".into(),
        ..DataplaneClaims::default()
    };
    let now = OffsetDateTime::now_utc();
    let issue = |key_id: &str, at| token::issue(&zone.key, key_id, &claims, Duration::from_secs(60), at).unwrap();
    let revoked = issue("1", now);
    let list = serde_json::to_value(Secret::of(revoked.jti.as_bytes())).unwrap();
    zone.store
        .put(vec![put(Kind::Secret, MESH, "dataplane-token-revocations-default", &[], list)]);
    let identity = json!({"selector": {"dataplane": {"matchLabels": {}}},
        "provider": {"type": "Bundled", "bundled": {"insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}}}});
    zone.store.put(vec![put(Kind::MeshIdentity, MESH, "identity", &[], identity)]);

    let good = zone.token_for("dp-1", "backend");
    let unlabelled = backend("dp-1").replace("kuma.io/workload", "team");
    let elsewhere = backend("dp-1").replace("\"default\"", "\"other\"");
    let way_out = "ursactl token dataplane --mesh default --name dp-1 --workload backend";
    for (what, token, dataplane, status, parts) in [
        (
            "another workload",
            zone.token_for("dp-1", "frontend"),
            backend("dp-1"),
            401,
            ["for workload \"frontend\"", way_out],
        ),
        (
            "another proxy",
            zone.token_for("dp-2", "backend"),
            backend("dp-1"),
            401,
            ["for name \"dp-2\"", way_out],
        ),
        ("revoked", revoked.token, backend("dp-1"), 401, ["revoked", way_out]),
        (
            "expired",
            issue("1", now - time::Duration::hours(2)).token,
            backend("dp-1"),
            401,
            ["expired", way_out],
        ),
        (
            "no label",
            good.clone(),
            unlabelled.clone(),
            401,
            ["no label kuma.io/workload", "add it"],
        ),
        (
            "no label, any token",
            zone.token_for("dp-1", ""),
            unlabelled,
            401,
            ["no label kuma.io/workload", "identity"],
        ),
        // These refusals may go away by themselves, so the sidecar retries and logs the reason.
        (
            "a key on its way",
            issue("9", now).token,
            backend("dp-1"),
            503,
            ["no signing key", "9"],
        ),
        ("no such mesh", good.clone(), elsewhere, 503, ["mesh other does not exist", "zone"]),
    ] {
        let (got, text) = ask(&token, &dataplane).await;
        assert_eq!(got, status, "{what}: {text}");
        assert!(parts.iter().all(|part| text.contains(part)), "{what}: {text}");
    }
    assert_eq!(ask(&good, &backend("dp-1")).await.0, 200);
}

/// A standby control plane node forwards requests to the active node. The active node must accept them, although its certificate does not
/// contain the host name that the proxy called.
#[tokio::test]
async fn proxy_may_call_any_node_of_the_zone() {
    let zone = TestZone::start().await;
    let request = json!({"dataplaneToken": zone.token_for("dp-1", "backend"), "dataplaneResource": backend("dp-1")});
    let ask = async || {
        zone.post_for("application/json", "http://zone-2.example/bootstrap", request.to_string())
            .await
    };
    let (status, text) = ask().await;
    assert!(status == 400 && text.contains("SAN mismatch"), "{text}");
    zone.nodes.lock().extend(["127.0.0.1".to_owned(), "zone-2.example".to_owned()]);
    let (status, text) = ask().await;
    assert_eq!(status, 200, "{text}");
    let bootstrap = ursa_proxy::control_plane::FetchedBootstrap::from_response(text.as_bytes()).unwrap_or_else(|error| panic!("{error}"));
    let hosts: Vec<&str> = bootstrap.control_planes.iter().map(|(host, _)| host.as_str()).collect();
    assert_eq!(hosts, ["zone-2.example", "127.0.0.1"]);
}

#[tokio::test]
async fn bootstrap_response_warns_of_settings_that_will_not_work() {
    let zone = TestZone::start().await;
    let warnings = async |token: &str, dataplane: Value| {
        let request = json!({"dataplaneToken": token, "dataplaneResource": dataplane.to_string(),
            "dynamicMetadata": {"ursa.io/advertised-address": "203.0.113.7", "ursa.io/advertised-port": "443"}});
        let (status, text) = zone.post_for("application/json", "/bootstrap", request.to_string()).await;
        assert_eq!(status, 200, "{text}");
        let answer: Value = serde_json::from_str(&text).unwrap();
        let warnings = answer["warnings"].as_array().unwrap();
        warnings.iter().map(|w| w.as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    let ingress = json!({"type": "Dataplane", "mesh": MESH, "name": "ingress", "labels": {"kuma.io/workload": "zone-ingress"},
        "networking": {"address": "127.0.2.2", "listeners": [{"type": "ZoneIngress", "address": "127.0.2.2", "port": 10001, "name": "ingress"}]}});
    assert_eq!(warnings(&ingress_token(&zone), ingress.clone()).await, Vec::<String>::new());
    let told = warnings(&zone.token_for("ingress", "zone-ingress"), ingress).await;
    assert!(
        told.len() == 1 && told[0].contains("--tag kuma.io/listener-zoneingress=enabled"),
        "{told:?}"
    );

    let mut itself: Value = serde_json::from_str(&backend("dp-1")).unwrap();
    itself["networking"] = json!({"address": "127.0.0.1", "inbound": [{"port": 8080, "name": "http"}]});
    let told = warnings(&zone.token_for("dp-1", "backend"), itself).await;
    assert!(told.iter().any(|w| w.contains("inbound http is left out")), "{told:?}");

    // Callers could not reach this proxy, because its workload name is not a valid service name.
    let mut unnamed: Value = serde_json::from_str(&backend("dp-1")).unwrap();
    unnamed["labels"]["kuma.io/workload"] = "order_service".into();
    let told = warnings(&zone.token_for("dp-1", "order_service"), unnamed).await;
    assert!(told[0].starts_with("workload \"order_service\" gets no MeshService"), "{told:?}");
    let service = json!({"ports": [{"port": 8080, "name": "http", "appProtocol": "http"}]});
    let derived = [("kuma.io/managed-by", "meshservice-generator")];
    zone.store.put(vec![put(Kind::MeshService, MESH, "backend", &derived, service)]);
    for (name, lost) in [("http", 0), ("main", 1)] {
        let mut second: Value = serde_json::from_str(&backend("dp-2")).unwrap();
        second["networking"]["inbound"] = json!([{"port": 8081, "servicePort": 18081, "name": name, "protocol": "http"}]);
        let told = warnings(&zone.token_for("dp-2", "backend"), second).await;
        let told = told.iter().filter(|w| w.contains("at port 8081 gets no calls")).count();
        assert_eq!(told, lost, "{name}");
    }

    let service = json!({"ports": [{"port": 80, "appProtocol": "http"}]});
    zone.store.put(vec![put(Kind::MeshService, MESH, "orders", &[], service)]);
    let to = |name: &str, port: u16| json!({"kind": "MeshService", "name": name, "port": port});
    let mut caller: Value = serde_json::from_str(&backend("dp-1")).unwrap();
    caller["networking"]["outbound"] = json!([
        {"port": 9000, "backendRef": to("orders", 80)},
        {"port": 9000, "backendRef": to("orders", 80)},
        {"port": 9001, "backendRef": to("order", 80)},
        {"port": 9002, "backendRef": to("orders", 81)},
    ]);
    let mut told = warnings(&zone.token_for("dp-1", "backend"), caller).await;
    told.retain(|warning| warning.starts_with("networking."));
    let later = "in this zone; it works as soon as that service exists";
    assert!(
        told.len() == 3 && told[0].starts_with("networking.outbound[1] gets no listener: networking.outbound[0] is at 127.0.0.1:9000"),
        "{told:?}"
    );
    assert_eq!(
        told[1..],
        [
            format!("networking.outbound[2] gets no listener yet: there is no MeshService order with port 80 {later}"),
            format!("networking.outbound[3] gets no listener yet: there is no MeshService orders with port 81 {later}"),
        ]
    );
}

#[tokio::test]
async fn only_a_capable_sidecar_gets_on_demand_destinations() {
    let zone = TestZone::start().await;
    let mut dataplane: Value = serde_json::from_str(&backend("dp-1")).unwrap();
    dataplane["networking"]["transparentProxying"] = json!({"redirectPortOutbound": 15001});
    let is_on_demand = async |features: &[&str]| {
        let request =
            json!({"dataplaneToken": zone.token_for("dp-1", "backend"), "dataplaneResource": dataplane.to_string(), "features": features});
        let (_, text) = zone.post_for("application/json", "/bootstrap", request.to_string()).await;
        let bootstrap = ursa_proxy::control_plane::FetchedBootstrap::from_response(text.as_bytes()).unwrap();
        assert!(bootstrap.is_sidecar);
        bootstrap.yaml.contains("ursa.onDemand")
    };
    let ours = [ursa_model::on_demand::FEATURE];
    assert!(!is_on_demand(&ours).await, "a mesh without the label");
    let label = [("ursa.io/destinations", "on-demand")];
    zone.store.put(vec![put(Kind::Mesh, "", MESH, &label, json!({}))]);
    assert!(is_on_demand(&ours).await);
    assert!(!is_on_demand(&[]).await, "kuma-dp");
}
