//! Tests suggestions at a global control plane, in the mesh of [`crate::why::tests`]: `frontend` of zone east may call `backend` of east and west.

use serde_json::{Value, json};
use ursa_model::{Kind, Labels};
use ursa_traffic::{CalledServicePort, ledger::EdgeTraffic, outside};

use super::{PolicySuggestions, external, permissions, timeouts};
use crate::why::{
    MeshDiagnosisState,
    tests::{FRONTEND, Mesh, NOW, labels, permission},
};

const JOB: &str = "spiffe://default.east.mesh.local/workload/job";

fn backend(zone: &str) -> CalledServicePort {
    CalledServicePort {
        kind: "MeshService".to_owned(),
        zone: zone.to_owned(),
        name: "backend".to_owned(),
        port: "http".to_owned(),
        ..CalledServicePort::default()
    }
}

/// Builds the statistics of calls from zone east. The last part of the SPIFFE ID `id` names the calling workload.
fn flow(id: &str, to: CalledServicePort, requests: u64) -> EdgeTraffic {
    let mut flow = EdgeTraffic::default();
    (flow.edge.mesh, flow.edge.from.zone, flow.edge.to) = ("default".to_owned(), "east".to_owned(), to);
    id.rsplit('/').next().unwrap().clone_into(&mut flow.edge.from.workload);
    flow.identities.extend(id.starts_with("spiffe:").then(|| id.to_owned()));
    flow.counts.requests = requests;
    flow
}

/// Computes suggestions, and asserts that each is a valid resource.
fn suggested(
    mesh: &Mesh,
    suggest: fn(&MeshDiagnosisState<'_>, &[EdgeTraffic]) -> PolicySuggestions,
    flows: &[EdgeTraffic],
) -> PolicySuggestions {
    let catalog = mesh.catalog();
    let found = suggest(&MeshDiagnosisState::new(&catalog, "default", None, NOW), flows);
    for item in &found.items {
        let kind: Kind = item.resource["type"].as_str().unwrap().parse().unwrap();
        let written = kind
            .written(&item.resource["spec"])
            .unwrap_or_else(|why| panic!("{why:?}: {}", item.resource));
        assert_eq!(written.warnings, Vec::<String>::new());
    }
    found
}

fn specs(found: &PolicySuggestions) -> Vec<&Value> {
    found.items.iter().map(|item| &item.resource["spec"]).collect()
}

/// Replaces all permissions by the suggested ones.
fn apply(mesh: &mut Mesh, found: &PolicySuggestions) {
    for old in mesh.catalog().list(Kind::MeshTrafficPermission) {
        mesh.delete(Kind::MeshTrafficPermission, old.name());
    }
    for item in &found.items {
        let name = item.resource["name"].as_str().unwrap();
        mesh.store(Kind::MeshTrafficPermission, name, Labels::new(), item.resource["spec"].clone());
    }
}

#[test]
fn suggested_permissions_allow_only_callers_that_got_through() {
    let mut mesh = Mesh::new();
    mesh.store(
        Kind::MeshTrafficPermission,
        "old",
        Labels::new(),
        permission("allow", "spiffe://default.east.mesh.local/workload/gone"),
    );
    let mut elsewhere = permission("allow", FRONTEND);
    elsewhere["targetRef"] = json!({"kind": "Dataplane", "labels": {"kuma.io/zone": "east"}});
    mesh.store(Kind::MeshTrafficPermission, "east", Labels::new(), elsewhere);
    let flows = [
        flow(FRONTEND, backend("west"), 70),
        flow(JOB, backend("west"), 3),
        flow("plain", backend("west"), 1),
        flow(FRONTEND, backend("north"), 1),
    ];
    let found = suggested(&mesh, permissions, &flows);
    let target = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": "backend", "kuma.io/zone": "west"}, "sectionName": "http"});
    assert_eq!(
        specs(&found),
        [&json!({"targetRef": target, "rules": permission("allow", FRONTEND)["rules"]})]
    );
    assert_eq!(found.items[0].notes, ["backend:http in west: 70 calls from frontend in east"]);
    let skipped = [
        "backend:http in north does not exist any more",
        &format!(
            "job in east called backend:http in west 3 times, and the present permissions refuse {JOB}, or allow only some of its requests"
        ),
        "plain in east calls backend:http in west without an identity",
    ];
    assert_eq!(found.skipped, skipped);
    let unused: Vec<_> = found
        .unused
        .iter()
        .map(|rule| (rule.policy.as_str(), rule.field.as_str()))
        .collect();
    assert_eq!(unused, ["east", "old"].map(|policy| (policy, "spec.rules[0].default.allow[0]")));

    // Replace the permissions with the suggested ones. The observed calls to `backend` in zone west must still be allowed, and no rule may
    // be unused. A call to `backend` in zone east must be denied.
    apply(&mut mesh, &found);
    let again = suggested(&mesh, permissions, &flows);
    assert_eq!((&again.items[0].resource, again.unused.len()), (&found.items[0].resource, 0));
    assert!(
        suggested(&mesh, permissions, &[flow(FRONTEND, backend("east"), 1)])
            .items
            .is_empty()
    );
}

#[test]
fn suggestions_cover_multi_zone_services_per_zone_and_external_ones_at_the_egress() {
    let mut mesh = Mesh::new();
    let selector = json!({"meshService": {"matchLabels": {"kuma.io/display-name": "backend"}}});
    let both = json!({"selector": selector, "ports": [{"port": 8080, "name": "web", "appProtocol": "http"}]});
    mesh.store(Kind::MeshMultiZoneService, "both", Labels::new(), both);
    let api = json!({"match": {"port": 80, "protocol": "http"}, "endpoints": [{"address": "192.0.2.7", "port": 80}]});
    mesh.store(Kind::MeshExternalService, "api", Labels::new(), api);
    let listener = json!({"type": "ZoneEgress", "address": "192.0.2.8", "port": 10002, "name": "egress", "state": "Ready"});
    let own = labels("east", &[("kuma.io/listener-zoneegress", "enabled")]);
    mesh.proxy("egress-east", own, json!({"address": "192.0.2.8", "listeners": [listener]}));
    let callee = |kind: Kind, name: &str, port: &str| CalledServicePort {
        kind: kind.name().to_owned(),
        name: name.to_owned(),
        port: port.to_owned(),
        ..CalledServicePort::default()
    };
    let mut flows = [
        callee(Kind::MeshMultiZoneService, "both", "web"),
        callee(Kind::MeshExternalService, "api", "80"),
    ]
    .map(|to| flow(FRONTEND, to, 1000));
    let found = suggested(&mesh, permissions, &flows);
    let zones: Vec<&Value> = specs(&found)
        .into_iter()
        .map(|spec| &spec["targetRef"]["labels"]["kuma.io/zone"])
        .collect();
    assert_eq!(zones, ["east", "east", "west"], "{found:#?}");
    assert_eq!(
        specs(&found)[0]["rules"][0]["default"]["allow"][0]["sni"]["value"],
        "sni.extsvc.default.api.80"
    );
    apply(&mut mesh, &found);
    assert_eq!(specs(&suggested(&mesh, permissions, &flows)), specs(&found));

    flows.iter_mut().for_each(|flow| flow.counts.latency.count(5.0, 1000));
    assert_eq!(suggested(&mesh, timeouts, &flows).items.len(), 2);
}

#[test]
fn suggested_timeout_needs_enough_responses_and_has_headroom() {
    let mesh = Mesh::new();
    let suggest = |times: &[(f64, u64)], timed_out| {
        let mut flow = flow(FRONTEND, backend("west"), 5000);
        times
            .iter()
            .for_each(|(milliseconds, calls)| flow.counts.latency.count(*milliseconds, *calls));
        flow.counts.timeouts = timed_out;
        let found = suggested(&mesh, timeouts, &[flow]);
        match found.items.first() {
            Some(item) => format!(
                "{} {}",
                item.resource["spec"]["to"][0]["default"]["http"]["requestTimeout"], item.notes[0]
            ),
            None => found.skipped[0].clone(),
        }
    };
    assert_eq!(
        suggest(&[(20.0, 4900), (800.0, 98), (9000.0, 2)], 0),
        "\"3s\" backend:http in west: 99.9 % of 5000 requests took up to 805 ms; this timeout would have cut 2"
    );
    assert!(suggest(&[(0.0, 5000)], 5).starts_with("\"1s\""));
    assert!(suggest(&[(20.0, 999)], 0).ends_with("999 requests were timed, and 1000 are needed"));
    assert!(suggest(&[(20.0, 4900)], 100).contains("100 requests timed out"));
    assert!(suggest(&[(3_600_000.0, 5000)], 0).contains("streams"));
}

#[test]
fn suggested_policy_names_are_bounded_and_unique_per_port() {
    let catalog = Mesh::new().catalog();
    let state = MeshDiagnosisState::new(&catalog, "default", None, NOW);
    let name = |name: &str, port: &str| {
        let about = CalledServicePort {
            name: name.to_owned(),
            port: port.to_owned(),
            ..backend("west")
        };
        super::policy(&state, Kind::MeshTimeout, &about, json!({}))["name"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    assert!(name("a.B", "http").starts_with("seen-a-b-http-west-"));
    assert_ne!(name("a-b", "c"), name("a", "b-c"));
    let long = "a".repeat(200);
    assert_ne!(name(&long, "1"), name(&long, "2"));
    assert_eq!(name(&long, "1").len(), super::MAX_NAME);
}

#[test]
fn suggested_passthrough_has_only_the_workloads_own_hosts() {
    let mut mesh = Mesh::new();
    let http = |kind: &str, value: &str| json!({"type": kind, "value": value, "port": 80, "protocol": "http"});
    let own = json!([http("Domain", "a.example.com"), http("CIDR", "198.51.100.0/24")]);
    let wide = json!([http("Domain", "*.example.com"), http("CIDR", "192.0.2.0/24")]);
    for (zone, matches) in [("east", &own), ("west", &wide)] {
        let spec = json!({"targetRef": {"kind": "Dataplane", "labels": {"kuma.io/zone": zone}}, "default": {"appendMatch": matches}});
        mesh.store(Kind::MeshPassthrough, zone, Labels::new(), spec);
    }
    let mut calls = flow(FRONTEND, CalledServicePort::passthrough(), 0);
    calls
        .counts
        .hosts
        .extend(["a.example.com", "b.example.com"].map(|host| outside::PassthroughHostTraffic {
            host: host.to_owned(),
            port: 80,
            protocol: outside::DetectedPassthroughProtocol::Http,
            connections: 1,
            ..outside::PassthroughHostTraffic::default()
        }));
    let found = suggested(&mesh, external, &[calls]);
    assert_eq!(
        specs(&found)[0]["default"]["appendMatch"],
        json!([own[0]]),
        "no call went to its own network"
    );
    assert!(found.skipped[0].contains("b.example.com"), "{:?}", found.skipped);
}

#[test]
fn caller_without_a_sidecar_gets_no_permission_and_keeps_only_its_port_open() {
    let flows = [flow("outside", backend("east"), 0), flow(FRONTEND, backend("west"), 7)];
    let found = suggested(&Mesh::new(), permissions, &flows);
    assert!(found.items.len() == 1 && found.skipped.is_empty(), "{found:#?}");
    let open = Vec::from_iter(found.outside.iter().flatten().map(|port| &port.resource["spec"]["targetRef"]));
    let labels = json!({"kuma.io/workload": "backend", "kuma.io/zone": "east"});
    assert_eq!(open, [&json!({"kind": "Dataplane", "labels": labels, "sectionName": "http"})]);
}

#[test]
fn caller_of_a_port_without_a_service_is_allowed_at_that_port() {
    let mut mesh = Mesh::new();
    mesh.store(Kind::MeshTrafficPermission, "all", Labels::new(), permission("allow", FRONTEND));
    let shop = ("k8s.kuma.io/namespace", "shop");
    let inbound = json!([{"port": 8000}, {"port": 9100, "name": "metrics", "state": "Ignored"}]);
    let of_pod = labels("east", &[shop, ("app", "a"), ("kuma.io/workload", "worker")]);
    mesh.proxy("pod.shop", of_pod, json!({"address": "10.0.0.2", "inbound": inbound}));
    let spec = json!({"selector": {"dataplaneLabels": {"matchLabels": {"app": "a"}}}, "ports": [{"port": 80, "targetPort": 8000}]});
    mesh.store(
        Kind::MeshService,
        "orders.shop",
        labels("east", &[shop, ("kuma.io/display-name", "orders")]),
        spec,
    );
    for (name, key, value) in [("orders", "app", "a"), ("worker", "kuma.io/workload", "worker")] {
        let to = |port: &str| CalledServicePort {
            namespace: "shop".to_owned(),
            name: name.to_owned(),
            port: port.to_owned(),
            ..backend("east")
        };
        let found = suggested(
            &mesh,
            permissions,
            &[flow(FRONTEND, to("metrics"), 5), flow(FRONTEND, to("gone"), 1)],
        );
        let selected = json!({key: value, "k8s.kuma.io/namespace": "shop", "kuma.io/zone": "east"});
        let target = json!({"kind": "Dataplane", "labels": selected, "sectionName": "metrics"});
        assert_eq!(
            specs(&found),
            [&json!({"targetRef": target, "rules": permission("allow", FRONTEND)["rules"]})]
        );
        assert_eq!(found.skipped, [format!("{name}.shop:gone in east does not exist any more")]);
        assert_eq!(found.skipped_namespaces, ["shop"]);
        assert_eq!(["shop", "bank"].map(|namespace| found.skipped_in(namespace).len()), [1, 0]);
    }
}
