//! Tests that the diagnosis follows a call through routes, zones, faults and authorization services, and to what the proxies run.

use super::*;
use crate::why::{PredictedCallOutcome, request};

const WEST: [(&str, &str); 2] = [("kuma.io/workload", "backend"), ("kuma.io/zone", "west")];

fn proxies(of: &[(&str, &str)]) -> Value {
    json!({"kind": "Dataplane", "labels": Labels::from_iter(of.iter().map(|(key, value)| ((*key).into(), (*value).into())))})
}

fn backend(zone: &str, weight: u32) -> Value {
    json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend", "kuma.io/zone": zone}, "port": 8080, "weight": weight})
}

fn global() -> Labels {
    Labels::from([("kuma.io/origin".into(), "global".into())])
}

impl Mesh {
    /// Adds the service `all`, which combines `backend` of both zones.
    fn with_both_zones() -> Self {
        let mut mesh = Self::new();
        let selector = json!({"meshService": {"matchLabels": {"kuma.io/display-name": "backend"}}});
        let spec = json!({"selector": selector, "ports": [{"port": 8080, "appProtocol": "http"}]});
        mesh.store(Kind::MeshMultiZoneService, "all", global(), spec);
        mesh
    }

    fn inbound(&mut self, kind: Kind, name: &str, of: &[(&str, &str)], conf: Value) {
        self.store(
            kind,
            name,
            global(),
            json!({"targetRef": proxies(of), "rules": [{"default": conf}]}),
        );
    }

    fn shut_west(&mut self) {
        let deny = permission("deny", FRONTEND)["rules"][0]["default"].clone();
        self.inbound(Kind::MeshTrafficPermission, "shut", &WEST, deny);
    }

    fn drain(&mut self, zone: &str, percent: u8) {
        let spec = json!({"config": json!({"percent": percent}).to_string()});
        self.store(Kind::Config, &format!("ursa-zone-drain-{zone}"), global(), spec);
    }

    fn route(&mut self, kind: Kind, rules: Value) {
        let target = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend", "kuma.io/zone": "east"}});
        self.store(kind, "r", global(), json!({"to": [{"targetRef": target, "rules": rules}]}));
    }

    fn fall_behind(&self, proxy: &str) {
        let mut insight = insight();
        insight["ursaBehind"] = json!({"since": EARLIER, "cause": "refused", "message": "its Envoy refuses it"});
        self.observe(Kind::DataplaneInsight, proxy, Labels::new(), insight);
    }

    /// Lets the service `opa` of zone east decide about the requests to `backend`.
    pub(crate) fn add_authorizer(&mut self, fail_open: bool) {
        let own = [("kuma.io/display-name", "opa"), ("kuma.io/workload", "opa")];
        let inbound = json!([{"port": 9191, "protocol": "grpc"}]);
        self.proxy(
            "opa-1",
            labels("east", &own[1..]),
            json!({"address": "192.0.2.7", "inbound": inbound}),
        );
        let service = json!({"state": "Available", "selector": {"dataplaneLabels": {"matchLabels": {"kuma.io/workload": "opa"}}},
            "ports": [{"port": 9191, "targetPort": 9191, "appProtocol": "grpc"}],
            "identities": [{"type": "SpiffeID", "value": "spiffe://default.east.mesh.local/workload/opa"}]});
        self.store(Kind::MeshService, "opa", labels("east", &own[..1]), service);
        let everybody = json!({"allow": [{"spiffeID": {"type": "Prefix", "value": "spiffe://default."}}]});
        self.inbound(Kind::MeshTrafficPermission, "opa", &own[1..], everybody);
        let reference = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "opa"}, "port": 9191});
        let ask = json!({"externalAuth": {"backendRef": reference, "protocol": "GRPC", "failOpen": fail_open}});
        self.inbound(Kind::MeshTrafficPermission, "ask", &WEST[..1], ask);
    }

    /// Asserts the outcome of a call from `frontend`, and that its headline contains `reason`.
    #[track_caller]
    fn expect(&self, service: &str, outcome: PredictedCallOutcome, reason: &str) {
        let answer = self.why("frontend", service).answer();
        assert!(answer.outcome == outcome && answer.headline.contains(reason), "{answer:#?}");
        assert_eq!(answer.works, outcome != PredictedCallOutcome::Fails);
    }
}

#[test]
fn call_is_judged_in_the_zones_to_which_a_drain_or_a_failover_moves_it() {
    let mut mesh = Mesh::with_both_zones();
    mesh.shut_west();
    mesh.expect("all", PredictedCallOutcome::Works, "");
    mesh.drain("east", 30);
    mesh.expect(
        "all",
        PredictedCallOutcome::MayFail,
        "Calls to zone west fail: MeshTrafficPermission shut denies",
    );
    mesh.drain("east", 100);
    mesh.expect("all", PredictedCallOutcome::Fails, "MeshTrafficPermission shut denies");
    mesh.expect("backend-east", PredictedCallOutcome::Works, "");
    mesh.reports.unreachable.push(("east".into(), "west".into()));
    mesh.expect("all", PredictedCallOutcome::Works, "");
    mesh.expect(
        "backend-west",
        PredictedCallOutcome::Fails,
        "does not answer the probes of zone east",
    );
    mesh.reports.unreachable.clear();
    mesh.drain("east", 0);
    mesh.offline("backend-east");
    mesh.expect("all", PredictedCallOutcome::Fails, "MeshTrafficPermission shut denies");
}

#[test]
fn strategy_decides_which_zones_get_calls() {
    let mut mesh = Mesh::with_both_zones();
    let strategy = |mesh: &mut Mesh, locality: Value| {
        let spec = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"localityAwareness": locality}}]});
        mesh.store(Kind::MeshLoadBalancingStrategy, "near", global(), spec);
    };
    strategy(&mut mesh, json!({"localZone": {}}));
    mesh.drain("east", 100);
    mesh.shut_west();
    mesh.expect("all", PredictedCallOutcome::Works, "");
    mesh.offline("backend-east");
    mesh.expect(
        "all",
        PredictedCallOutcome::Fails,
        "MeshLoadBalancingStrategy near excludes zone west",
    );
    let mut mesh = Mesh::with_both_zones();
    mesh.shut_west();
    strategy(&mut mesh, json!({"disabled": true}));
    mesh.expect("all", PredictedCallOutcome::MayFail, "Calls to zone west fail");
}

#[test]
fn call_is_judged_at_the_backends_of_its_route() {
    let mut mesh = Mesh::new();
    mesh.shut_west();
    let prefix = |value: &str| json!([{"path": {"type": "PathPrefix", "value": value}}]);
    let to = |matches: Value, backends: Value| json!([{"matches": matches, "default": {"backendRefs": backends}}]);
    let mut route = |rules: Value, cases: &[(&str, PredictedCallOutcome, &str)]| {
        mesh.route(Kind::MeshHTTPRoute, rules);
        for (path, outcome, reason) in cases {
            mesh.expect(&format!("http://backend:8080{path}"), *outcome, reason);
        }
    };
    let west = || json!([backend("west", 1)]);
    route(
        to(prefix("/"), west()),
        &[("", PredictedCallOutcome::Fails, "(MeshHTTPRoute r leads there)")],
    );
    let split = json!([backend("east", 9), backend("west", 1)]);
    route(
        to(prefix("/"), split),
        &[("", PredictedCallOutcome::MayFail, "10% of the calls fail")],
    );
    route(
        to(prefix("/"), json!([backend("north", 1)])),
        &[("", PredictedCallOutcome::Fails, "status 500")],
    );
    route(
        to(prefix("/"), json!([backend("east", 0)])),
        &[("", PredictedCallOutcome::Fails, "status 503")],
    );
    let by_path = [
        ("", PredictedCallOutcome::MayFail, "Requests for /v2 fail"),
        ("/v2", PredictedCallOutcome::Fails, "shut"),
        ("/a/../%762/b", PredictedCallOutcome::Fails, "shut"),
        ("/v22", PredictedCallOutcome::Works, ""),
    ];
    route(to(prefix("/v2"), west()), &by_path);
    let regex = json!([{"path": {"type": "RegularExpression", "value": "/v[0-9]"}}]);
    route(
        to(regex, west()),
        &[("/v3", PredictedCallOutcome::Fails, ""), ("/v33", PredictedCallOutcome::Works, "")],
    );
    let query = json!([{"queryParams": [{"type": "Exact", "name": "v", "value": "2"}]}]);
    route(
        to(query, west()),
        &[
            ("/?v=2", PredictedCallOutcome::Fails, ""),
            ("/?v=1&v=2", PredictedCallOutcome::Works, ""),
        ],
    );
    let header = json!([{"headers": [{"type": "Exact", "name": "x-canary", "value": "yes"}]}]);
    route(
        to(header, west()),
        &[("/", PredictedCallOutcome::MayFail, "the header x-canary fail")],
    );
    let redirect = json!([{"type": "RequestRedirect", "requestRedirect": {"hostname": "example.com"}}]);
    let rules = json!([{"matches": prefix("/"), "default": {"filters": redirect}}]);
    route(rules, &[("/", PredictedCallOutcome::MayFail, "with a redirect (302)")]);
    mesh.delete(Kind::MeshHTTPRoute, "r");
    mesh.route(Kind::MeshTCPRoute, json!([{"default": {"backendRefs": west()}}]));
    mesh.expect("backend", PredictedCallOutcome::Fails, "(MeshTCPRoute r leads there)");
}

#[test]
fn permissions_see_the_path_after_normalization_and_rewrites() {
    let mut mesh = Mesh::new();
    let deny = json!({"deny": [{"path": {"type": "Prefix", "value": "/admin"}}]});
    mesh.inbound(Kind::MeshTrafficPermission, "no-admin", &WEST[..1], deny);
    let url = |path: &str| format!("http://backend:8080{path}");
    for path in [
        "/admin",
        "/public/../admin",
        "//admin",
        "/%61dmin",
        "/admin;a/b",
        "/a/%2e%2e/admin",
        "/public/..;/admin",
    ] {
        mesh.expect(&url(path), PredictedCallOutcome::Fails, "no-admin denies");
    }
    for path in ["/;/admin", "/public%2Fa", "/a%00"] {
        mesh.expect(&url(path), PredictedCallOutcome::Fails, "checks paths, and refuses");
    }
    mesh.expect(&url("/admin/../public"), PredictedCallOutcome::Works, "");
    mesh.expect(&url("/admin/..;/public"), PredictedCallOutcome::Works, "");
    let rewrite = |from: &str, to: &str| {
        let path = json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": to});
        json!({"matches": [{"path": {"type": "PathPrefix", "value": from}}], "default": {"filters": [{"type": "URLRewrite", "urlRewrite": {"path": path}}]}})
    };
    mesh.route(Kind::MeshHTTPRoute, json!([rewrite("/admin", "/public"), rewrite("/old", "/")]));
    mesh.expect(&url("/admin/a"), PredictedCallOutcome::Works, "");
    mesh.expect(&url("/old/admin"), PredictedCallOutcome::Fails, "at /admin");
    assert_eq!(
        ["/a/b/..", "/..", "/a%2", "/%é"].map(request::normalize),
        ["/a/", "/", "/a%2", "/%é"]
    );
}

#[test]
fn injected_faults_and_rate_limits_are_named() {
    let mut mesh = Mesh::with_both_zones();
    let east = [("kuma.io/zone", "east")];
    let abort = |status: u32, percentage: u32| json!({"http": [{"abort": {"httpStatus": status, "percentage": percentage}}]});
    mesh.inbound(Kind::MeshFaultInjection, "f", &east, abort(418, 100));
    mesh.expect(
        "all",
        PredictedCallOutcome::Fails,
        "MeshFaultInjection f answers every request with status 418",
    );
    mesh.expect("backend-west", PredictedCallOutcome::Works, "");
    mesh.inbound(Kind::MeshFaultInjection, "f", &east, abort(503, 100));
    mesh.expect("all", PredictedCallOutcome::MayFail, "a retry may succeed in zone west");
    mesh.expect("backend-east", PredictedCallOutcome::Fails, "status 503");
    mesh.inbound(Kind::MeshFaultInjection, "f", &east, abort(500, 20));
    mesh.expect("backend-east", PredictedCallOutcome::MayFail, "20% of the requests");
    let exempt = json!({"matches": [{"spiffeID": {"type": "Exact", "value": FRONTEND}}], "default": abort(500, 0)});
    mesh.store(
        Kind::MeshFaultInjection,
        "f",
        global(),
        json!({"rules": [{"default": abort(500, 100)}, exempt]}),
    );
    mesh.expect("backend-east", PredictedCallOutcome::Works, "");
    let delay = json!({"http": [{"delay": {"value": "2s", "percentage": 100}}]});
    mesh.inbound(Kind::MeshFaultInjection, "f", &east, delay);
    mesh.expect("backend-east", PredictedCallOutcome::Works, "see the warnings");
    let short = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"http": {"requestTimeout": "1s"}}}]});
    mesh.store(Kind::MeshTimeout, "short", global(), short);
    mesh.expect("backend-east", PredictedCallOutcome::Fails, "by 2s, and the caller's timeout is 1s");
    let rate = json!({"http": {"requestRate": {"num": 5, "interval": "10s"}}});
    mesh.inbound(Kind::MeshGlobalRateLimit, "g", &WEST, rate.clone());
    mesh.expect(
        "backend-west",
        PredictedCallOutcome::MayFail,
        "Every 10s, MeshGlobalRateLimit g allows 5 requests",
    );
    mesh.inbound(Kind::MeshRateLimit, "l", &WEST, json!({"local": rate}));
    mesh.expect(
        "backend-west",
        PredictedCallOutcome::MayFail,
        "MeshRateLimit l allows 5 requests at each proxy",
    );
}

#[test]
fn why_also_checks_the_call_to_the_authorization_service() {
    let mut mesh = Mesh::new();
    mesh.add_authorizer(false);
    mesh.expect("backend", PredictedCallOutcome::MayFail, "decide about each request");
    mesh.offline("opa-1");
    mesh.expect(
        "backend",
        PredictedCallOutcome::Fails,
        "every request gets 503: No proxy of MeshService opa",
    );
    mesh.add_authorizer(true);
    mesh.offline("opa-1");
    mesh.expect("backend", PredictedCallOutcome::MayFail, "decide about each request");
    mesh.add_authorizer(false);
    mesh.delete(Kind::MeshTrafficPermission, "opa");
    mesh.expect("backend", PredictedCallOutcome::Fails, "refuses the proxy that asks it");
}

#[test]
fn proxy_with_stale_config_makes_the_outcome_unknown() {
    for proxy in ["frontend-1", "backend-west", "gate-1"] {
        let mut mesh = Mesh::new();
        let ingress = json!({"address": "192.0.2.9", "listeners": [{"type": "ZoneIngress", "port": 10001}]});
        mesh.proxy("gate-1", labels("west", &[]), ingress);
        mesh.fall_behind(proxy);
        let reason = format!("{proxy} has not run its newest configuration");
        mesh.expect("backend-west", PredictedCallOutcome::Unknown, &reason);
        mesh.shut_west();
        mesh.expect("backend-west", PredictedCallOutcome::Unknown, &reason);
        let of_own_zone = if proxy == "frontend-1" {
            PredictedCallOutcome::Unknown
        } else {
            PredictedCallOutcome::Works
        };
        mesh.expect("backend-east", of_own_zone, "");
    }
}

#[test]
fn backend_without_an_outbound_names_the_route_that_leads_there() {
    let mut mesh = Mesh::new();
    let mut east = backend("east", 1);
    east.as_object_mut().unwrap().remove("weight");
    let own_outbound = json!({"outbound": [{"port": 10001, "backendRef": east}]});
    mesh.frontend(own_outbound.clone());
    let split = json!([{"matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
        "default": {"backendRefs": [backend("east", 80), backend("west", 20)]}}]);
    let names_route = |mesh: &Mesh| {
        let explanation = mesh.why("frontend", "backend-west");
        let failed = explanation.steps.into_iter().find(CallFinding::has_failed).unwrap();
        assert!(
            failed.step == CallStep::Outbound && failed.message.contains("no outbound"),
            "{failed:?}"
        );
        let is_named = failed.message.contains("MeshHTTPRoute r sends its calls of backend there");
        assert_eq!(failed.advice.starts_with("`ursactl why frontend-1 backend:8080` checks"), is_named);
        is_named
    };
    assert!(!names_route(&mesh), "there is no route");
    mesh.route(Kind::MeshHTTPRoute, split.clone());
    assert!(names_route(&mesh));
    assert_eq!(mesh.why("frontend-1", "backend:8080").ends.unwrap().backends.len(), 2);

    mesh.frontend(json!({}));
    assert!(!names_route(&mesh), "it cannot call the route's service either");

    mesh.frontend(own_outbound);
    let target = json!({"kind": "MeshService", "labels": east["labels"]});
    let for_others = json!({"targetRef": proxies(&WEST), "to": [{"targetRef": target, "rules": split}]});
    mesh.store(Kind::MeshHTTPRoute, "r", global(), for_others);
    assert!(!names_route(&mesh), "the route is for other callers");
}
