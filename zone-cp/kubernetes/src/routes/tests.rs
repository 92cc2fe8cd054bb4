mod invalid;

use ursa_model::Timestamp;
use ursa_state::{Changeset, HistoryId, RequestId, StoreCommand, StoreState, WriteOp};

use super::{status::year, *};

fn place() -> Installation {
    Installation {
        namespace: "ursa-system".into(),
        zone: "east".into(),
        group: Default::default(),
    }
}

/// Returns a store with three MeshServices that were generated from Services: `shop/web` with port 80, `shop/next` with port `http`, and `bank/vault`.
fn state() -> StoreState {
    let mut state = StoreState::default();
    state.apply(1, &StoreCommand::Init { history: HistoryId(1) });
    let service = |name: &str, namespace: &str, port: Value| {
        let given = [
            (labels::K8S_NAMESPACE, namespace),
            (labels::MANAGED_BY, K8S_CONTROLLER),
            (labels::ZONE, "east"),
        ];
        let given = given.map(|(label, value)| (label.to_owned(), value.to_owned())).into();
        WriteOp::Put(PutOp {
            key: ResourceKey::new(Kind::MeshService, "default", &format!("{name}.{namespace}")).unwrap(),
            labels: computed(WritingControlPlane::Zone("east"), Kind::MeshService, "default", name, given, None),
            spec: json!({"ports": [port], "selector": {"dataplaneLabels": {"matchLabels": {}}}}),
            status: None,
            owner: None,
            expect: WritePrecondition::Any,
        })
    };
    let ops = vec![
        service("web", "shop", json!({"port": 80, "targetPort": 8080, "appProtocol": "http"})),
        service(
            "next",
            "shop",
            json!({"name": "http", "port": 80, "targetPort": 8080, "appProtocol": "http"}),
        ),
        service("vault", "bank", json!({"port": 443, "targetPort": 8443, "appProtocol": "http"})),
        WriteOp::Put(PutOp {
            key: ResourceKey::new(Kind::MeshMultiZoneService, "default", "everywhere").unwrap(),
            labels: ursa_model::Labels::new(),
            spec: json!({"ports": [{"port": 80}], "selector": {"meshService": {"matchLabels": {"a": "b"}}}}),
            status: None,
            owner: None,
            expect: WritePrecondition::Any,
        }),
    ];
    let set = Changeset::atomic(RequestId(1), Timestamp(1), ops);
    assert_eq!(state.apply(2, &StoreCommand::Change(set)).rejected, None);
    state
}

fn object(value: Value) -> DynamicObject {
    serde_json::from_value(value).unwrap()
}

fn route(namespace: &str, parent: Value, rule: Value) -> DynamicObject {
    object(json!({"metadata": {"name": "r", "namespace": namespace, "generation": 3}, "spec": {"parentRefs": [parent], "rules": [rule]}}))
}

fn read(route: &DynamicObject, grants: &[&DynamicObject]) -> TranslatedRoute {
    let state = state();
    of_route(
        "HTTPRoute",
        route,
        &Services::of(state.view(), &place()),
        &grants.iter().copied().collect(),
        &place(),
    )
}

/// Returns the reasons of the conditions `Accepted` and `ResolvedRefs`.
fn reasons(route: &DynamicObject, made: &TranslatedRoute) -> [String; 2] {
    let status = made.status(route, &year(2026)).unwrap();
    [0, 1].map(|at| status[0]["conditions"][at]["reason"].as_str().unwrap().to_owned())
}

fn web() -> Value {
    json!({"group": "", "kind": "Service", "name": "web"})
}

#[test]
fn http_route_becomes_a_policy_for_the_callers_of_its_service() {
    let rule = json!({
        "matches": [{"path": {"type": "PathPrefix", "value": "/v1/"}, "headers": [{"name": "X-Canary", "value": "yes"}]}],
        "filters": [{"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": "X-A", "value": "b"}]}}],
        "backendRefs": [{"name": "web", "port": 80, "weight": 9}, {"name": "next", "port": 80}],
    });
    let own = route("shop", web(), rule.clone());
    let made = read(&own, &[]);
    let [policy] = made.policies.as_slice() else { panic!("{made:?}") };
    assert_eq!(policy.key.name(), "r.shop.web.shop");
    assert_eq!(policy.spec["targetRef"], json!({"kind": "Mesh"}));
    let to = &policy.spec["to"][0];
    assert_eq!(
        (&to["targetRef"]["labels"][labels::DISPLAY_NAME], &to["targetRef"]["sectionName"]),
        (&json!("web"), &json!("80"))
    );
    let rule_made = &to["rules"][0];
    assert_eq!(rule_made["matches"][0]["path"]["value"], "/v1");
    assert_eq!(rule_made["matches"][0]["headers"][0]["name"], "x-canary");
    let backends: Vec<_> = [0, 1].map(|at| &rule_made["default"]["backendRefs"][at]).into();
    assert_eq!((&backends[0]["weight"], &backends[1]["sectionName"]), (&json!(9), &json!("http")));
    assert_eq!(reasons(&own, &made), ["Accepted", "ResolvedRefs"]);

    let mut named = web();
    named["namespace"] = "shop".into();
    let of_others = read(&route("bank", named, json!({})), &[]);
    let target = &of_others.policies[0].spec["targetRef"];
    assert_eq!(target, &json!({"kind": "Dataplane", "labels": {labels::K8S_NAMESPACE: "bank"}}));
}

#[test]
fn route_for_a_service_has_timeouts_and_reaches_all_zones() {
    let to_port = |port: u32| {
        let backend = json!({"group": KUMA, "kind": "MeshMultiZoneService", "name": "everywhere", "port": port});
        let route = route(
            "shop",
            web(),
            json!({"timeouts": {"request": "9s", "backendRequest": "2s"}, "backendRefs": [backend]}),
        );
        let made = read(&route, &[]);
        (
            made.policies[0].spec["to"][0]["rules"][0]["default"].clone(),
            reasons(&route, &made)[1].clone(),
        )
    };
    let backend = json!({"kind": "MeshMultiZoneService", "labels": {labels::DISPLAY_NAME: "everywhere"}, "port": 80, "weight": 1});
    assert_eq!(
        to_port(80),
        (json!({"backendRefs": [backend], "requestTimeout": "2s"}), "ResolvedRefs".into())
    );
    assert_eq!(to_port(81).1, "BackendNotFound");
}

#[test]
fn consumer_needs_no_grant_for_the_parent_itself() {
    let parent = json!({"group": "", "kind": "Service", "name": "vault", "namespace": "bank"});
    let route = route(
        "shop",
        parent,
        json!({"backendRefs": [{"name": "vault", "namespace": "bank", "port": 443}]}),
    );
    assert_eq!(reasons(&route, &read(&route, &[])), ["Accepted", "ResolvedRefs"]);
}

#[test]
fn backend_in_another_namespace_needs_a_reference_grant() {
    let vault = json!({"backendRefs": [{"name": "vault", "namespace": "bank", "port": 443}]});
    let route = route("shop", web(), vault);
    let refused = read(&route, &[]);
    assert_eq!(reasons(&route, &refused), ["Accepted", "RefNotPermitted"]);
    let backend = |made: &TranslatedRoute| made.policies[0].spec["to"][0]["rules"][0]["default"]["backendRefs"][0]["labels"].clone();
    assert!(backend(&refused).get("ursa.io/unresolved").is_some(), "{refused:?}");
    let grant = object(json!({"metadata": {"name": "g", "namespace": "bank"}, "spec": {
        "from": [{"group": GATEWAY_API, "kind": "HTTPRoute", "namespace": "shop"}], "to": [{"group": "", "kind": "Service"}]}}));
    let granted = read(&route, &[&grant]);
    assert_eq!(reasons(&route, &granted), ["Accepted", "ResolvedRefs"]);
    assert_eq!(backend(&granted)[labels::K8S_NAMESPACE], "bank");
}

#[test]
fn unusable_route_gets_a_status_and_other_controllers_entries_stay() {
    let cases = [
        (
            json!({"group": "", "kind": "Service", "name": "nobody"}),
            json!({}),
            "NoMatchingParent",
        ),
        (
            json!({"group": "", "kind": "Service", "name": "web", "port": 81}),
            json!({}),
            "NoMatchingParent",
        ),
    ];
    for (parent, rule, reason) in cases {
        let route = route("shop", parent, rule);
        let made = read(&route, &[]);
        assert!(made.policies.is_empty(), "{made:?}");
        assert_eq!(reasons(&route, &made)[0], reason);
    }
    let gateway = json!({"group": GATEWAY_API, "kind": "Gateway", "name": "web"});
    let mut other = route("shop", gateway, json!({}));
    assert!(read(&other, &[]).status(&other, &year(2026)).is_none(), "it is for a gateway");

    other = route("shop", web(), json!({"retry": {"attempts": 2}}));
    other.data["status"] = json!({"parents": [{"controllerName": "example.com/gateway"}]});
    let made = read(&other, &[]);
    let status = made.status(&other, &year(2026)).unwrap();
    assert_eq!(
        (&status[0]["controllerName"], status.as_array().unwrap().len()),
        (&json!("example.com/gateway"), 2)
    );
    assert!(
        status[1]["conditions"][0]["message"].as_str().unwrap().contains("MeshRetry"),
        "{status}"
    );
    other.data["status"]["parents"] = status;
    assert_eq!(made.status(&other, &year(2027)), None, "it is said already");
}

/// Returns each path that the translated route matches, together with its backend.
fn paths(made: &TranslatedRoute) -> Vec<(String, String)> {
    let rules = made
        .policies
        .iter()
        .flat_map(|policy| policy.spec["to"][0]["rules"].as_array().unwrap());
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let of = |rule: &Value| {
        let labels = &rule["default"]["backendRefs"][0]["labels"];
        let to = text(&labels["ursa.io/unresolved"]) + &text(&labels[labels::DISPLAY_NAME]);
        rule["matches"]
            .as_array()
            .unwrap()
            .iter()
            .map(|one| (text(&one["path"]["value"]), to.clone()))
            .collect::<Vec<_>>()
    };
    rules.flat_map(of).collect()
}

#[test]
fn oldest_route_wins_equal_matches_and_unmatched_paths_get_404() {
    let path = |value: &str| json!({"path": {"type": "PathPrefix", "value": value}});
    let made_at = |name: &str, time: &str, paths: &[&str], to: &str| {
        let matches: Vec<Value> = paths.iter().map(|value| path(value)).collect();
        let mut route = route(
            "shop",
            web(),
            json!({"matches": matches, "backendRefs": [{"name": to, "port": 80}]}),
        );
        route.metadata.name = Some(name.into());
        route.metadata.creation_timestamp = serde_json::from_value(json!(time)).unwrap();
        route
    };
    let state = state();
    let settled = |routes: &[DynamicObject]| -> Vec<Vec<(String, String)>> {
        let services = Services::of(state.view(), &place());
        let mut made: Vec<_> = routes
            .iter()
            .map(|route| (route, of_route("HTTPRoute", route, &services, &Grants::default(), &place())))
            .collect();
        settle(&mut made);
        made.iter().map(|(_, made)| paths(made)).collect()
    };
    let leads = |path: &str, to: &str| (path.to_owned(), to.to_owned());
    let (old, new) = (
        made_at("b", "2026-01-01T00:00:00Z", &["/v1"], "web"),
        made_at("a", "2026-01-02T00:00:00Z", &["/v1", "/v2"], "next"),
    );
    let rest = leads("", "NoMatchingRule404");
    assert_eq!(
        settled(&[new.clone(), old.clone()]),
        [vec![leads("/v1", "web"), rest.clone()], vec![leads("/v2", "next")]]
    );
    let all = made_at("c", "2026-01-03T00:00:00Z", &["/"], "next");
    assert_eq!(
        settled(&[old.clone(), all]),
        [vec![leads("/v1", "web"), rest], vec![leads("/", "next")]]
    );
    // If every match of a route is already used by an older route, the status of the newer route says so.
    let same = made_at("c", "2026-01-03T00:00:00Z", &["/v1"], "next");
    let services = Services::of(state.view(), &place());
    let mut made = [&same, &old].map(|route| (route, of_route("HTTPRoute", route, &services, &Grants::default(), &place())));
    settle(&mut made);
    let (route, made) = &made[1];
    assert!(made.policies.is_empty(), "{made:?}");
    let status = made.status(route, &year(2026)).unwrap();
    assert!(
        status[0]["conditions"][0]["message"].as_str().unwrap().contains("older route"),
        "{status}"
    );
}
