//! Tests the warnings in the response to a write that is accepted but does not work as it is written.

use super::{table::text, *};

const ROUTE: &str = "/meshes/default/meshhttproutes/r";
const NOWHERE: &str = "until such a service exists";

/// Builds a MeshHTTPRoute for all requests to the service `backend`. `default` is the configuration of its only rule.
fn a_route(default: &Value) -> Value {
    let target = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend"}});
    let matches = json!([{"path": {"type": "PathPrefix", "value": "/"}}]);
    json!({"type": "MeshHTTPRoute", "mesh": "default", "name": "r",
           "spec": {"to": [{"targetRef": target, "rules": [{"matches": matches, "default": default}]}]}})
}

fn to(name: &str, more: &Value) -> Value {
    let mut backend = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": name}});
    backend.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    backend
}

/// Stores a MeshService of zone `west`, in the form that it has after the sync to the global control plane.
fn store_backend(server: &Server) {
    let ports = json!([{"port": 80, "name": "http", "appProtocol": "http"}, {"port": 81, "appProtocol": "tcp"}]);
    let labels = [
        ("kuma.io/display-name", "backend"),
        ("kuma.io/zone", "west"),
        ("kuma.io/origin", "zone"),
    ];
    server.store(
        Kind::MeshService,
        "default",
        "backend-d49vb4d82969fv4f",
        &labels,
        json!({"ports": ports}),
    );
}

#[tokio::test]
async fn misspelt_effect_is_refused_and_an_unknown_effect_or_excluded_zone_gets_a_warning() {
    let server = Server::global().await;
    server.store(Kind::Zone, "", "west", &[], json!({}));
    let put = async |effect: &str, zone: &str| {
        let conf = json!({"localityAwareness": {"crossZone": {"failover": [{"to": {"type": "AnyExcept", "zones": [zone]}}]}}});
        let policy = json!({"type": "MeshLoadBalancingStrategy", "mesh": "default", "name": "a", "labels": {"kuma.io/effect": effect},
            "spec": {"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]}});
        server.put("/meshes/default/meshloadbalancingstrategies/a", policy).await
    };
    for effect in ["shadwo", "Shadow", "SHADOW"] {
        assert!(put(effect, "west").await.is(400).text().contains("must be shadow"));
    }
    let warnings = async |effect: &str, zone: &str| put(effect, zone).await.json()["warnings"].as_array().cloned().unwrap_or_default();
    let found = warnings("enforce", "wset").await;
    let says = |part: &str| found.iter().any(|warning| warning.as_str().unwrap().contains(part));
    assert!(found.len() == 2 && says("\"enforce\"") && says("\"wset\""), "{found:?}");
    assert_eq!(warnings("shadow", "west").await, Vec::<Value>::new());
}

#[tokio::test]
async fn warning_stays_a_status_condition_until_it_is_fixed() {
    let server = Server::global().await;
    let route = a_route(&json!({"backendRefs": [to("backend", &json!({"port": 80}))]}));
    let written = server.put(ROUTE, route.clone()).await.is(201).json();
    let warnings: Vec<&str> = written["warnings"].as_array().unwrap().iter().filter_map(Value::as_str).collect();
    assert_eq!(warnings.len(), 2, "the route is about that service, and leads to it: {warnings:?}");
    let status = async || server.get(ROUTE).await.is(200).json()["status"].clone();
    let condition = json!({"type": "Effective", "status": "False", "reason": "Warnings", "message": warnings.join("\n")});
    assert_eq!(status().await, json!({"conditions": [condition]}));
    // A resource that was read can be written back.
    let read = server.get(ROUTE).await.json();
    server.put(ROUTE, read).await.is(200);
    assert_eq!(
        server
            .memory
            .now()
            .get(&ResourceKey::new(Kind::MeshHTTPRoute, "default", "r").unwrap())
            .unwrap()
            .status,
        None
    );
    store_backend(&server);
    assert_eq!(status().await, Value::Null);
}

#[tokio::test]
async fn policy_for_a_missing_service_gets_a_warning() {
    let server = Server::global().await;
    store_backend(&server);
    let warnings = async |name: &str| {
        let target = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": name}});
        let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "1h"}}, {"targetRef": target, "default": {"idleTimeout": "1h"}}]);
        let policy = json!({"type": "MeshTimeout", "mesh": "default", "name": "t", "spec": {"to": to}});
        let answer = server.put("/meshes/default/meshtimeouts/t", policy).await;
        assert!(answer.status.is_success(), "{answer:?}");
        answer.json()["warnings"][0].clone()
    };
    assert_eq!(warnings("backend").await, Value::Null);
    let told = warnings("bakend").await;
    assert!(
        told.as_str()
            .unwrap()
            .starts_with("spec.to[1].targetRef leads nowhere: there is no MeshService bakend"),
        "{told}"
    );
}

#[tokio::test]
async fn invalid_spiffe_template_is_rejected_or_flagged_if_stored() {
    let server = Server::global().await;
    let path = "/meshes/default/meshidentities/i";
    let spec = json!({"selector": {"dataplane": {"matchLabels": {}}}, "spiffeID": {"path": "/app/{{ .Worklaod }}"}});
    let refused = server
        .put(path, json!({"type": "MeshIdentity", "mesh": "default", "name": "i", "spec": spec}))
        .await
        .is(400)
        .json();
    assert_eq!(refused["invalid_parameters"][0]["field"], "spec.spiffeID.path");
    server.store(Kind::MeshIdentity, "default", "i", &[], spec);
    let shown = server.get(path).await.is(200).json();
    let message = shown["status"]["conditions"][0]["message"].as_str().unwrap();
    assert!(
        message.starts_with("spec.spiffeID.path") && message.contains("{{ .Workload }}"),
        "{message}"
    );
}

#[tokio::test]
async fn route_to_a_missing_backend_gets_a_warning_naming_the_field() {
    let server = Server::global().await;
    store_backend(&server);
    let refs = "spec.to[0].rules[0].default.backendRefs";
    let good = to("backend", &json!({"port": 80}));
    for (what, backends, want) in [
        (
            "an unknown name",
            json!([to("bakend", &json!({"port": 80}))]),
            format!("{refs}[0] leads nowhere: there is no MeshService bakend; requests get 500 {NOWHERE}"),
        ),
        (
            "an unknown zone",
            json!([{"kind": "MeshService", "labels": {"kuma.io/display-name": "backend", "kuma.io/zone": "east"}, "port": 80}]),
            format!(
                "{refs}[0] leads nowhere: there is no MeshService (kuma.io/display-name: backend, kuma.io/zone: east); requests get 500 {NOWHERE}"
            ),
        ),
        (
            "a port that it lacks",
            json!([to("backend", &json!({"port": 8080}))]),
            format!("{refs}[0].port leads nowhere: MeshService backend has no port 8080, only 80, 81; requests get 500 {NOWHERE}"),
        ),
        (
            "a port's name that it lacks",
            json!([to("backend", &json!({"sectionName": "web"}))]),
            format!("{refs}[0].sectionName leads nowhere: MeshService backend has no port web, only http, 81; requests get 500 {NOWHERE}"),
        ),
        (
            "no port of several",
            json!([to("backend", &json!({}))]),
            format!("{refs}[0] leads nowhere: it names no port, and MeshService backend has 80, 81; requests get 500 {NOWHERE}"),
        ),
        (
            "no weight",
            json!([to("backend", &json!({"port": 80, "weight": 0}))]),
            format!("{refs} leads nowhere: every weight is 0; requests get 500 until a backend has a larger one"),
        ),
        (
            "one of two",
            json!([good, to("canary", &json!({"port": 80}))]),
            format!("{refs}[1] leads nowhere: there is no MeshService canary; its share of the requests gets 500 {NOWHERE}"),
        ),
    ] {
        let got = server.put(ROUTE, a_route(&json!({"backendRefs": backends}))).await;
        assert!(got.status.is_success(), "{what}: {}", got.text());
        assert_eq!(got.json(), json!({"warnings": [want]}), "{what}");
    }
    let mirror = json!({"type": "RequestMirror", "requestMirror": {"backendRef": to("shadow", &json!({"port": 80}))}});
    let got = server
        .put(ROUTE, a_route(&json!({"backendRefs": [good], "filters": [mirror]})))
        .await
        .is(200);
    let told = "filters[0].requestMirror.backendRef leads nowhere: there is no MeshService shadow; no request is mirrored";
    assert!(got.text().contains(told), "{}", got.text());
}

#[tokio::test]
async fn valid_route_gets_no_warnings() {
    let server = Server::global().await;
    store_backend(&server);
    let good = to("backend", &json!({"sectionName": "http"}));
    let redirect = json!({"type": "RequestRedirect", "requestRedirect": {"hostname": "other.test"}});
    for default in [
        json!({"backendRefs": [good]}),
        json!({"backendRefs": [to("backend", &json!({"port": 81}))]}),
        json!({"backendRefs": [good, to("canary", &json!({"port": 80, "weight": 0}))]}),
        json!({"backendRefs": [to("nobody", &json!({"port": 80}))], "filters": [redirect]}),
        json!({}),
    ] {
        let got = server.put(ROUTE, a_route(&default)).await;
        assert!(got.status.is_success(), "{default}: {}", got.text());
        assert_eq!(got.json(), json!({}), "{default}");
    }
}

#[tokio::test]
async fn clashing_dataplane_listeners_get_warnings() {
    let zone = Server::zone().await;
    let mut dataplane = a_dataplane("d");
    let backend = |name: &str| json!({"kind": "MeshService", "name": name, "port": 80});
    dataplane["networking"]["inbound"] = json!([{"port": 8080, "name": "http"}, {"port": 8080, "name": "admin"}]);
    dataplane["networking"]["outbound"] = json!([
        {"port": 9000, "backendRef": backend("a")}, {"port": 9000, "backendRef": backend("b")},
        {"address": "127.0.2.10", "port": 8080, "backendRef": backend("c")},
    ]);
    let got = zone.put("/meshes/default/dataplanes/d", dataplane).await.is(201).json();
    let warnings = got["warnings"].as_array().unwrap();
    assert_eq!(warnings.len(), 3, "{got}");
    for (warning, parts) in warnings.iter().zip([
        [
            "networking.inbound[1] gets no listener",
            "networking.inbound[0] is at 127.0.2.10:8080",
        ],
        [
            "networking.outbound[1] gets no listener",
            "networking.outbound[0] is at 127.0.0.1:9000",
        ],
        [
            "networking.outbound[2] gets no listener",
            "networking.inbound[0] is at 127.0.2.10:8080",
        ],
    ]) {
        assert!(parts.iter().all(|part| text(warning.clone()).contains(part)), "{warning}");
    }
}

#[tokio::test]
async fn adaptive_setting_of_another_balancer_gets_a_warning() {
    let server = Server::global().await;
    for (kind, is_ignored) in [("LeastRequest", true), ("RoundRobin", false)] {
        let conf = json!({"loadBalancer": {"type": kind, "roundRobin": {"adaptive": true}}});
        let policy = json!({"type": "MeshLoadBalancingStrategy", "mesh": "default", "name": "a",
            "spec": {"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]}});
        let response = server.put("/meshes/default/meshloadbalancingstrategies/a", policy).await;
        assert_eq!(response.text().contains("has no effect"), is_ignored, "{kind}");
    }
}
