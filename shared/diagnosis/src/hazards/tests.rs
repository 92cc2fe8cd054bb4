//! Tests the hazards in the mesh of [`crate::why::tests`], as the write, `ursactl check` and `ursactl why` tell them.

mod bypasses;
mod effects;
mod ejection;
mod identities;

use serde_json::{Value, json};
use ursa_model::{Kind, Labels, ResourceKey, labels::K8S_NAMESPACE, relay::RELAY};
use ursa_state::{PutOp, WriteOp};

use super::*;
use crate::{
    check,
    why::{
        CallStep,
        tests::{FRONTEND, Mesh, NOW, labels, permission},
    },
};

const CLOSED: &[(&str, &str)] = &[("ursa.io/guards", "closed")];

fn plain(pairs: &[(&str, &str)]) -> Labels {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn mesh(labels: &[(&str, &str)]) -> Mesh {
    let mut mesh = Mesh::new();
    mesh.store(Kind::Mesh, "default", plain(labels), json!({}));
    mesh
}

fn lines(found: impl IntoIterator<Item = CheckFinding>) -> Vec<String> {
    let line = |finding: CheckFinding| format!("{:?}: {}. {}", finding.verdict, finding.message, finding.advice);
    found.into_iter().map(line).collect()
}

/// The findings of one check of `ursactl check`.
fn checked(mesh: &Mesh, name: &str) -> Vec<String> {
    let all = check::of(&IncidentEvidence::new(mesh.catalog(), None, None, NOW))
        .checks
        .into_iter();
    lines(all.filter(|check| check.check == name).map(|check| check.finding))
}

/// Stores a resource, and returns the findings that its write gets.
fn write(mesh: &mut Mesh, kind: Kind, name: &str, labels: Labels, spec: Value) -> Vec<String> {
    let key = ResourceKey::new(kind, if kind == Kind::Mesh { "" } else { "default" }, name).unwrap();
    let spec = kind.written(&spec).unwrap().spec;
    let resource = Resource::unstored(key, labels.clone(), spec.clone());
    let found = of(&resource, &MeshCheckCache::new(&mesh.catalog(), "default"));
    mesh.store(kind, name, labels, spec);
    lines(found)
}

/// The step `Permission` of a call from `frontend`.
fn why(mesh: &Mesh, service: &str) -> Vec<String> {
    let steps = mesh
        .why("frontend", service)
        .steps
        .into_iter()
        .filter(|found| found.step == CallStep::Permission);
    lines(steps.map(|found| CheckFinding::new(found.verdict, found.message, found.advice)))
}

/// Asserts that there is one finding, and that it contains each of `parts`.
#[track_caller]
fn one(found: &[String], parts: &[&str]) {
    assert!(
        matches!(found, [only] if parts.iter().all(|part| only.contains(part))),
        "{found:#?}"
    );
}

#[track_caller]
fn none(found: &[String]) {
    assert!(found.is_empty(), "{found:#?}");
}

fn of_workload(workload: &str, conf: Value) -> Value {
    json!({"targetRef": {"kind": "Dataplane", "labels": {"kuma.io/workload": workload}}, "rules": [{"default": conf}]})
}

fn tokens() -> Value {
    json!({"providers": [{"name": "a", "issuer": "https://id", "audiences": ["shop"], "jwks": {"uri": "https://id/keys"}}]})
}

fn asks(more: &[(&str, &str)]) -> Value {
    let labels = plain(&[&[("kuma.io/display-name", "opa")], more].concat());
    json!({"externalAuth": {"backendRef": {"kind": "MeshService", "labels": labels, "port": 9191}, "protocol": "GRPC"}})
}

/// Adds the service `opa` and its proxy, whose port is TCP.
fn add_opa(mesh: &mut Mesh, zone: &str, namespace: &str) {
    let own = [
        ("kuma.io/display-name", "opa"),
        ("kuma.io/workload", "opa"),
        (K8S_NAMESPACE, namespace),
    ];
    let own = labels(zone, &own[..if namespace.is_empty() { 2 } else { 3 }]);
    let name = format!("opa-{zone}-{namespace}x");
    mesh.proxy(&name, own.clone(), json!({"address": "192.0.2.5", "inbound": [{"port": 9191}]}));
    let selector = json!({"dataplaneLabels": {"matchLabels": {"kuma.io/workload": "opa"}}});
    let ports = json!([{"port": 9191, "targetPort": 9191, "appProtocol": "tcp"}]);
    mesh.store(Kind::MeshService, &name, own, json!({"selector": selector, "ports": ports}));
}

/// Replaces the inbounds of the backend in zone east. Its MeshService keeps the protocol `http`.
fn set_backend(mesh: &Mesh, networking: Value) {
    mesh.proxy("backend-east", labels("east", &[("kuma.io/workload", "backend")]), networking);
}

fn tcp_backend(mesh: &Mesh) {
    let inbound = json!([{"port": 8080, "name": "http"}, {"port": 9090, "name": "admin", "protocol": "grpc"}, {"port": 49151}]);
    set_backend(mesh, json!({"address": "192.0.2.1", "inbound": inbound}));
}

#[test]
fn tcp_port_in_an_older_zone_is_never_reported_as_closed() {
    let mut mesh = mesh(CLOSED);
    tcp_backend(&mesh);
    let older = json!({"subscriptions": [{"connectTime": "2026-01-01T00:00:00Z"}]});
    mesh.observe(Kind::ZoneInsight, "east", Labels::new(), older);
    let open = ["of backend in east", "pass unchecked", "upgrade their zone"];
    one(
        &write(&mut mesh, Kind::MeshJWT, "guard", Labels::new(), of_workload("backend", tokens())),
        &open,
    );
    one(&checked(&mesh, "guards"), &[&open[..], &["Failed: "]].concat());
    one(&why(&mesh, "backend"), &open);
}

#[test]
fn tcp_port_in_a_zone_of_0_7_is_closed_only_by_the_label_of_its_mesh() {
    let of_0_7 = json!([{"version": {"kumaCp": {"version": "3.0.0-preview.ursa.0.7.0"}}}]);
    for (labels, effect) in [(CLOSED, "refuses every connection"), (&[], "pass unchecked")] {
        let mut mesh = mesh(labels);
        tcp_backend(&mesh);
        mesh.observe(
            Kind::ZoneInsight,
            "east",
            Labels::new(),
            json!({"subscriptions": of_0_7, "ursaProgress": {}, "ursaClosedGuards": true}),
        );
        one(
            &write(&mut mesh, Kind::MeshJWT, "guard", Labels::new(), of_workload("backend", tokens())),
            &[effect],
        );
        assert_eq!(closing_ports(&mesh.catalog()).len(), usize::from(labels.is_empty()));
    }
}

#[test]
fn closing_port_comes_with_the_command_that_keeps_it_open() {
    let commands = |mesh: &Mesh| Vec::from_iter(closing_ports(&mesh.catalog()).into_iter().map(|port| port.command));
    let mut mesh = mesh(&[("ursa.io/guards", "open")]);
    tcp_backend(&mesh);
    write(&mut mesh, Kind::MeshJWT, "guard", Labels::new(), of_workload("backend", tokens()));
    let [command] = commands(&mesh).try_into().unwrap();
    let offered: Value = serde_json::from_str(command.split('\'').nth(1).unwrap()).unwrap();
    assert_eq!(offered["spec"]["targetRef"]["sectionName"], "http");
    write(&mut mesh, Kind::MeshJWT, "offered", Labels::new(), offered["spec"].clone());
    none(&commands(&mesh));

    add_opa(&mut mesh, "east", "");
    write(
        &mut mesh,
        Kind::MeshTrafficPermission,
        "asks",
        Labels::new(),
        of_workload("backend", asks(&[])),
    );
    one(&commands(&mesh), &["ursactl edit meshtrafficpermission asks --mesh default"]);
}

#[test]
fn path_denial_on_a_tcp_port_is_reported_without_mtls() {
    let mut mesh = mesh(&[]);
    tcp_backend(&mesh);
    let denial = of_workload("backend", json!({"deny": [{"path": {"type": "Prefix", "value": "/admin"}}]}));
    none(&write(
        &mut mesh,
        Kind::MeshTrafficPermission,
        "guard",
        Labels::new(),
        denial.clone(),
    ));
    mesh.store(
        Kind::MeshTLS,
        "plain",
        Labels::new(),
        of_workload("backend", json!({"mode": "Permissive"})),
    );
    let closed = [
        "Warning: ",
        "cannot check port 8080 (http) of backend in east",
        "refuses every connection",
    ];
    one(
        &write(&mut mesh, Kind::MeshTrafficPermission, "guard", Labels::new(), denial),
        &closed,
    );
    mesh.delete(Kind::MeshTLS, "plain");
    mesh.delete(Kind::MeshIdentity, "identity");
    one(&checked(&mesh, "guards"), &closed);
    let found = why(&mesh, "backend");
    assert!(
        found
            .iter()
            .any(|step| step.starts_with("Failed: ") && step.contains("refuses every connection")),
        "{found:#?}"
    );
}

#[test]
fn http_guard_on_a_tcp_port_is_reported_as_closed_in_a_mesh_without_labels() {
    for (kind, conf) in [(Kind::MeshJWT, tokens()), (Kind::MeshTrafficPermission, asks(&[]))] {
        let mut mesh = mesh(&[]);
        add_opa(&mut mesh, "east", "");
        let mut spec = of_workload("backend", conf);
        none(&write(&mut mesh, kind, "guard", Labels::new(), spec.clone()));
        tcp_backend(&mesh);
        let port = "cannot check port 8080 (http) of backend in east, which is not HTTP";
        let closed = [port, "refuses every connection", "sectionName"];
        one(&write(&mut mesh, kind, "guard", Labels::new(), spec.clone()), &closed);
        one(&checked(&mesh, "guards"), &[&closed[..], &["Warning: "]].concat());
        one(&why(&mesh, "backend"), &[&closed[..], &["Failed: "]].concat());
        // In west, the port is HTTP. The call passes its guard, unless that must ask `opa`, which has no proxy.
        let at_opa = (kind == Kind::MeshTrafficPermission).then_some(CallStep::Authorization);
        assert_eq!(mesh.why("frontend", "backend-west").answer().ends_at, at_opa);

        none(&write(
            &mut mesh,
            kind,
            "guard",
            plain(&[("kuma.io/effect", "shadow")]),
            spec.clone(),
        ));
        none(&write(&mut mesh, kind, "guard", labels("west", &[]), spec.clone()));
        spec["targetRef"]["sectionName"] = json!("admin");
        none(&write(&mut mesh, kind, "guard", Labels::new(), spec));
        none(&checked(&mesh, "guards"));
        one(&why(&mesh, "backend"), &["Ok: "]);
    }
}

#[test]
fn tcp_port_with_jwt_switched_off_is_not_reported() {
    let mut mesh = mesh(CLOSED);
    tcp_backend(&mesh);
    let all = json!({"rules": [{"default": tokens()}]});
    one(
        &write(&mut mesh, Kind::MeshJWT, "all", Labels::new(), all),
        &["port 80 of frontend in east, port 8080", "are not HTTP"],
    );
    none(&write(
        &mut mesh,
        Kind::MeshJWT,
        "off",
        Labels::new(),
        of_workload("backend", json!({"providers": []})),
    ));
    one(&checked(&mesh, "guards"), &["check port 80 of frontend in east, which"]);
    one(&why(&mesh, "backend"), &["Ok: "]);
}

#[test]
fn unparsable_guard_policy_denies_the_call() {
    let mut mesh = mesh(&[]);
    mesh.store(Kind::MeshJWT, "damaged", Labels::new(), json!({"rules": 1}));
    one(&why(&mesh, "backend"), &["Failed: MeshJWT damaged cannot be read"]);
}

#[test]
fn http_guards_on_tcp_gateway_listeners_and_external_services_are_reported() {
    let mut mesh = mesh(&[]);
    add_opa(&mut mesh, "east", "");
    let edge = labels("east", &[("kuma.io/workload", "edge")]);
    mesh.proxy("edge-1", edge, json!({"address": "192.0.2.6", "gateway": {}}));
    let listeners = json!([{"name": "web", "port": 80, "protocol": "HTTP"}, {"name": "db", "port": 443, "protocol": "TLS"}]);
    let target = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": "edge"}});
    mesh.store(
        Kind::MeshGateway,
        "shop",
        Labels::new(),
        json!({"targetRef": target, "listeners": listeners}),
    );
    let mut spec = of_workload("edge", tokens());
    one(
        &write(&mut mesh, Kind::MeshJWT, "a", Labels::new(), spec.clone()),
        &["check listener db of MeshGateway shop, which"],
    );
    spec["targetRef"]["sectionName"] = json!("web");
    none(&write(&mut mesh, Kind::MeshJWT, "a", Labels::new(), spec));

    let egress = json!({"address": "192.0.2.7", "listeners": [{"type": "ZoneEgress", "port": 10002}]});
    mesh.proxy("out-1", labels("east", &[("kuma.io/workload", "out")]), egress);
    for (name, protocol, zone) in [("sql", "tcp", "east"), ("api", "http", "east"), ("far", "tcp", "west")] {
        let spec = json!({"match": {"type": "HostnameGenerator", "port": 443, "protocol": protocol}});
        mesh.store(Kind::MeshExternalService, name, labels(zone, &[]), spec);
    }
    none(&write(&mut mesh, Kind::MeshJWT, "b", Labels::new(), of_workload("out", tokens())));
    let found = write(
        &mut mesh,
        Kind::MeshTrafficPermission,
        "b",
        Labels::new(),
        of_workload("out", asks(&[])),
    );
    one(&found, &["check MeshExternalService sql at the egress out in east, which"]);
}

#[test]
fn port_of_the_authorization_service_is_exempt_from_its_own_namespace_only() {
    let mut mesh = mesh(CLOSED);
    add_opa(&mut mesh, "east", "");
    none(&write(
        &mut mesh,
        Kind::MeshTrafficPermission,
        "a",
        Labels::new(),
        of_workload("opa", asks(&[])),
    ));
    let other = of_workload("opa", asks(&[("kuma.io/display-name", "backend")]));
    let is_named = |found: Vec<String>| found.iter().any(|line| line.contains("port 9191 of opa"));
    assert!(!is_named(write(
        &mut mesh,
        Kind::MeshTrafficPermission,
        "b",
        Labels::new(),
        other.clone()
    )));
    assert!(is_named(write(
        &mut mesh,
        Kind::MeshTrafficPermission,
        "b",
        plain(&[(K8S_NAMESPACE, "system")]),
        other
    )));
}

#[test]
fn service_in_several_namespaces_is_ambiguous_even_with_fail_open() {
    let mut mesh = mesh(&[]);
    add_opa(&mut mesh, "east", "security");
    let mut conf = asks(&[]);
    conf["externalAuth"]["failOpen"] = json!(true);
    let spec = of_workload("backend", conf);
    let found = write(&mut mesh, Kind::MeshTrafficPermission, "a", Labels::new(), spec.clone());
    one(&found, &["backendRef names no namespace", "`k8s.kuma.io/namespace: security`"]);
    none(&checked(&mesh, "guards"));
    one(&why(&mesh, "backend"), &["Warning: ", "lets MeshService opa decide"]);

    add_opa(&mut mesh, "west", "apps");
    let ambiguous = ["Failed: ", "every request gets 503: opa.apps in west, opa.security in east. "];
    one(
        &write(&mut mesh, Kind::MeshTrafficPermission, "a", Labels::new(), spec.clone()),
        &ambiguous,
    );
    one(&checked(&mesh, "guards"), &ambiguous);
    one(&why(&mesh, "backend"), &ambiguous);

    none(&write(
        &mut mesh,
        Kind::MeshTrafficPermission,
        "a",
        plain(&[(K8S_NAMESPACE, "apps")]),
        spec.clone(),
    ));
    let found = write(&mut mesh, Kind::MeshTrafficPermission, "a", plain(&[(K8S_NAMESPACE, "shop")]), spec);
    one(
        &found,
        &["Failed: ", "there is no MeshService (k8s.kuma.io/namespace: shop", "pass unchecked"],
    );
    one(&why(&mesh, "backend"), &["Warning: ", "pass unchecked"]);
    let placed = of_workload("backend", asks(&[(K8S_NAMESPACE, "security")]));
    none(&write(&mut mesh, Kind::MeshTrafficPermission, "a", Labels::new(), placed));
}

#[test]
fn each_zone_prefers_its_own_authorization_service() {
    let mut mesh = mesh(&[]);
    let spec = of_workload("backend", asks(&[]));
    one(
        &write(&mut mesh, Kind::MeshTrafficPermission, "a", Labels::new(), spec),
        &["there is no MeshService opa; requests get 503"],
    );
    one(&why(&mesh, "backend"), &["Failed: ", "get 503"]);
    add_opa(&mut mesh, "east", "");
    none(&checked(&mesh, "guards"));
    add_opa(&mut mesh, "north", "");
    one(
        &checked(&mesh, "guards"),
        &["Failed: ", "opa in east, opa in north (for the proxies in west)"],
    );
    // East finds its own `opa`, which has no proxy. West cannot choose one.
    let ends = ["backend", "backend-west"].map(|service| mesh.why("frontend", service).answer().ends_at);
    assert_eq!(ends, [Some(CallStep::Authorization), Some(CallStep::Permission)]);
    add_opa(&mut mesh, "west", "");
    none(&checked(&mesh, "guards"));
    let mut conf = asks(&[]);
    conf["externalAuth"]["backendRef"]["port"] = json!(80);
    let found = write(
        &mut mesh,
        Kind::MeshTrafficPermission,
        "a",
        Labels::new(),
        of_workload("backend", conf),
    );
    one(&found, &["MeshService opa has no port 80, only 9191"]);
}

#[test]
fn route_filter_is_checked_before_its_gateway_runs() {
    let mut mesh = mesh(&[]);
    add_opa(&mut mesh, "east", "security");
    add_opa(&mut mesh, "east", "apps");
    let filter = json!({"type": "ExternalAuth", "externalAuth": asks(&[])["externalAuth"]});
    let rule = json!({"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "default": {"filters": [filter]}});
    let route = json!({"to": [{"targetRef": {"kind": "MeshGateway", "labels": {"kuma.io/display-name": "shop"}}, "rules": [rule]}]});
    let ambiguous = [
        "Failed: ",
        "spec.to[0].rules[0].default.filters[0].externalAuth.backendRef matches several",
    ];
    one(&write(&mut mesh, Kind::MeshHTTPRoute, "r", Labels::new(), route), &ambiguous);
    one(&checked(&mesh, "guards"), &ambiguous);
}

#[test]
fn namespaced_route_does_not_apply_to_other_namespaces() {
    let mut mesh = mesh(&[]);
    let rule = json!({"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "default": {}});
    let route = json!({"to": [{"targetRef": {"kind": "MeshService", "labels": {"kuma.io/display-name": "backend"}}, "rules": [rule]}]});
    let is_routed = |mesh: &Mesh| {
        mesh.why("frontend", "backend")
            .steps
            .iter()
            .any(|step| step.message.contains("MeshHTTPRoute r"))
    };
    mesh.store(Kind::MeshHTTPRoute, "r", Labels::new(), route.clone());
    assert!(is_routed(&mesh));
    let producer = labels("east", &[(K8S_NAMESPACE, "other"), ("kuma.io/policy-role", "producer")]);
    mesh.store(Kind::MeshHTTPRoute, "r", producer, route);
    assert!(!is_routed(&mesh));
}

fn permissive(mesh: &mut Mesh) -> Vec<String> {
    let spec = of_workload("backend", json!({"mode": "Permissive"}));
    write(mesh, Kind::MeshTLS, "move-in", Labels::new(), spec)
}

#[test]
fn permissive_port_in_a_hidden_zone_fails_the_check() {
    let mut mesh = mesh(&[]);
    let address = json!({"address": "192.0.2.9", "port": 443});
    mesh.store(Kind::MeshZoneAddress, "ingress-west", labels("west", &[(RELAY, "east")]), address);
    let hidden = [
        "Failed: ",
        "hidden zone west",
        "relay east can call port 8080 (http) of backend in west without",
    ];
    one(&permissive(&mut mesh)[..1], &hidden);
    one(&checked(&mesh, "plain-text")[..1], &hidden);
    let strict = of_workload("backend", json!({"mode": "Strict"}));
    none(&write(&mut mesh, Kind::MeshTLS, "strict", labels("west", &[]), strict));
    one(
        &checked(&mesh, "plain-text"),
        &["Warning: ", "at port 8080 (http) of backend in east. "],
    );
}

#[test]
fn external_callers_that_appear_local_are_reported() {
    let redirected = json!({"redirectPortInbound": 15006});
    for (address, inbound, proxying, source) in [
        ("192.0.2.1", json!({"port": 6379}), &redirected, None),
        ("cache.example", json!({"port": 6379}), &redirected, None),
        (
            "192.0.2.1",
            json!({"port": 6379, "serviceAddress": "127.0.0.1"}),
            &redirected,
            Some("127.0.0.1"),
        ),
        ("192.0.2.1", json!({"port": 6379}), &json!({}), Some("127.0.0.1")),
        ("192.0.2.1", json!({"port": 6379, "servicePort": 6380}), &json!({}), None),
        ("2001:db8::1", json!({"port": 6379}), &redirected, None),
        ("127.0.1.20", json!({"port": 6379}), &json!({}), None),
    ] {
        let mut mesh = mesh(&[]);
        let quiet = json!({"address": "127.0.0.1"});
        mesh.proxy("backend-west", labels("west", &[]), quiet.clone());
        mesh.proxy("frontend-1", labels("east", &[]), quiet);
        set_backend(
            &mesh,
            json!({"address": address, "inbound": [inbound], "transparentProxying": proxying}),
        );
        let assert = |found: Vec<String>| match source {
            Some(source) => one(
                &found,
                &["Warning: ", &format!("loopback address {source} at port 6379 of backend in east")],
            ),
            None => none(&found),
        };
        none(&checked(&mesh, "plain-text"));
        assert(permissive(&mut mesh));
        assert(checked(&mesh, "plain-text"));
        mesh.delete(Kind::MeshTLS, "move-in");
        mesh.delete(Kind::MeshTrafficPermission, "frontend");
        mesh.delete(Kind::MeshIdentity, "identity");
        assert(checked(&mesh, "plain-text"));
    }
}

#[test]
fn only_the_dataplanes_that_a_guard_selects_are_parsed() {
    let mut mesh = mesh(&[]);
    mesh.store(Kind::MeshJWT, "a", Labels::new(), of_workload("backend", tokens()));
    mesh.store(
        Kind::MeshTLS,
        "a",
        Labels::new(),
        json!({"rules": [{"default": {"mode": "Strict"}}]}),
    );
    let catalog = mesh.catalog();
    let survey = MeshCheckCache::new(&catalog, "default");
    for kind in [Kind::MeshJWT, Kind::MeshTLS, Kind::MeshTrafficPermission, Kind::MeshIdentity] {
        none(&lines(of(&catalog.list(kind)[0], &survey)));
    }
    let parsed = survey.proxies().iter().filter(|proxy| proxy.parsed.get().is_some());
    assert_eq!(
        Vec::from_iter(parsed.map(|proxy| proxy.resource.name())),
        ["backend-east", "backend-west"]
    );
    assert!(catalog.list(Kind::Dataplane).iter().all(|proxy| !proxy.spec.has_tree()));
}

#[test]
fn route_that_matches_a_jwt_claim_header_is_reported() {
    let mut mesh = mesh(&[]);
    mesh.proxy(
        "edge-1",
        labels("east", &[("kuma.io/workload", "edge")]),
        json!({"address": "192.0.2.6", "gateway": {}}),
    );
    let (target, name) = (
        json!({"kind": "Dataplane", "labels": {"kuma.io/workload": "edge"}}),
        plain(&[("kuma.io/display-name", "shop")]),
    );
    let gateway = json!({"targetRef": target, "listeners": [{"name": "web", "port": 80, "protocol": "HTTP"}]});
    mesh.store(Kind::MeshGateway, "shop", name.clone(), gateway);
    let mut conf = tokens();
    conf["providers"][0]["claimsToHeaders"] = json!([{"claim": "role", "header": "x-role"}]);
    let rules = ["x-canary", "x-role"].map(|name| json!({"matches": [{"headers": [{"name": name, "value": "a"}]}], "default": {}}));
    let route = json!({"to": [{"targetRef": {"kind": "MeshGateway", "labels": name}, "rules": rules}]});
    write(&mut mesh, Kind::MeshJWT, "a", Labels::new(), of_workload("other", conf.clone()));
    none(&write(&mut mesh, Kind::MeshHTTPRoute, "r", Labels::new(), route.clone()));
    write(&mut mesh, Kind::MeshJWT, "a", Labels::new(), of_workload("edge", conf));
    let told = ["Warning: ", "rules[1].matches: the header x-role counts as absent"];
    one(&checked(&mesh, "guards"), &told);
    one(&write(&mut mesh, Kind::MeshHTTPRoute, "r", Labels::new(), route), &told);
}

#[test]
fn check_warns_until_a_namespace_is_locked() {
    let mut mesh = mesh(&[]);
    let target = json!({"kind": "Dataplane", "labels": {K8S_NAMESPACE: "shop", "kuma.io/zone": "east"}});
    let spec = json!({"targetRef": target, "rules": [{"default": {"mode": "Permissive"}}]});
    mesh.store(Kind::MeshTLS, "open", plain(&[("ursa.io/unlocked", "recording")]), spec.clone());
    one(
        &checked(&mesh, "plain-text"),
        &["Warning", "shop is not locked in east", "`ursactl lock shop`"],
    );
    mesh.store(Kind::MeshTLS, "open", plain(&[("ursa.io/unlocked", "outside")]), spec);
    none(&checked(&mesh, "plain-text"));
}
