//! Routes for Services with rules that Ursa cannot follow, and GRPCRoutes.

use super::*;

const FAILS: &str = "UnsupportedValue500";

fn with_rules(rules: Value) -> DynamicObject {
    object(json!({"metadata": {"name": "r", "namespace": "shop"}, "spec": {"parentRefs": [web()], "rules": rules}}))
}

fn rule(path: &str, more: Value) -> Value {
    let mut rule = json!({"matches": [{"path": {"value": path}}], "backendRefs": [{"name": "next", "port": 80}]});
    rule.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    rule
}

fn conditions(route: &DynamicObject, made: &TranslatedRoute) -> Vec<Value> {
    let status = made.status(route, "2026-01-01T00:00:00Z").unwrap();
    status[0]["conditions"].as_array().unwrap().clone()
}

fn leads(path: &str, to: &str) -> (String, String) {
    (path.to_owned(), to.to_owned())
}

#[test]
fn an_invalid_rule_answers_500_and_the_others_work() {
    let set_host = json!({"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": "Host", "value": "a"}]}});
    let with_redirect = json!([{"type": "RequestRedirect", "requestRedirect": {"scheme": "https"}}, {"type": "ExternalAuth"}]);
    for invalid in [
        json!({"filters": [{"type": "ExtensionRef", "extensionRef": {"group": "traefik.io", "kind": "Middleware", "name": "auth"}}]}),
        json!({"filters": with_redirect}),
        json!({"filters": [{"type": "CORS", "cors": {"allowOrigins": ["*"]}}]}),
        json!({"filters": [set_host]}),
        json!({"filters": "auth"}),
        json!({"backendRefs": [{"name": "next", "port": 80, "filters": [{"type": "RequestHeaderModifier"}]}]}),
        json!({"backendRefs": [{"name": "next", "port": 80, "weight": -1}]}),
    ] {
        let route = with_rules(json!([rule("/a", json!({})), rule("/b", invalid.clone())]));
        let made = read(&route, &[]);
        assert!(
            paths(&made).starts_with(&[leads("/a", "next"), leads("/b", FAILS)]),
            "{invalid}: {made:?}"
        );
        assert_eq!(made.policies[0].spec["to"][0]["rules"][1]["default"].get("filters"), None);
        let all = conditions(&route, &made);
        assert_eq!(all[0]["status"], "True");
        assert_eq!(
            [&all[2]["type"], &all[2]["status"], &all[2]["reason"]],
            ["PartiallyInvalid", "True", "UnsupportedValue"]
        );
        assert!(all[2]["message"].as_str().unwrap().starts_with("Dropped Rule spec.rules[1]: "));

        let route = with_rules(json!([rule("/b", invalid)]));
        let made = read(&route, &[]);
        assert_eq!(paths(&made)[0], leads("/b", FAILS));
        let all = conditions(&route, &made);
        assert_eq!([&all[0]["status"], &all[0]["reason"]], ["False", "UnsupportedValue"]);
        assert_eq!(all.len(), 2, "a route that is not accepted is not partially invalid");
    }
    let valid = with_rules(json!([rule("/a", json!({}))]));
    assert_eq!(conditions(&valid, &read(&valid, &[])).len(), 2);
}

#[test]
fn an_invalid_match_fails_all_requests_that_it_could_mean() {
    let failing = |matching: Value| {
        let made = read(&with_rules(json!([rule("/", json!({"matches": [matching]}))])), &[]);
        assert_eq!(paths(&made).first().map(|(_, to)| to.as_str()), Some(FAILS), "{made:?}");
        made.policies[0].spec["to"][0]["rules"][0]["matches"].clone()
    };
    let path = |kind: &str, value: &str| json!({"type": kind, "value": value});
    assert_eq!(
        failing(json!({"path": path("RegularExpression", "/admin/(?!public).*"), "method": "POST"})),
        json!([
            {"path": path("RegularExpression", "/admin/[^????????]*"), "method": "POST"},
            {"path": path("PathPrefix", "/admin"), "method": "POST"},
        ])
    );
    let lookahead = |name: &str| json!({"type": "RegularExpression", "name": name, "value": "(?!guest).*"});
    let exact = json!({"type": "Exact", "name": "x-app", "value": "1"});
    assert_eq!(
        failing(json!({"path": path("Exact", "/a"), "headers": [lookahead("X-Role"), exact], "queryParams": [lookahead("role")]})),
        json!([{
            "path": path("Exact", "/a"),
            "headers": [{"type": "Present", "name": "x-role"}, exact],
            "queryParams": [{"type": "RegularExpression", "name": "role", "value": ".*"}],
        }])
    );
}

#[test]
fn the_rule_for_unmatched_requests_has_no_prefix_that_would_hide_regular_expressions() {
    let matching = json!({"path": {"type": "RegularExpression", "value": "/v[0-9]+"}});
    let made = read(&with_rules(json!([rule("/", json!({"matches": [matching]}))])), &[]);
    assert_eq!(paths(&made), [leads("/v[0-9]+", "next"), leads("", "NoMatchingRule404")]);
}

#[test]
fn a_grpc_route_for_a_service_is_followed_and_fails_closed() {
    let method = |name: &str| json!([{"method": {"service": "shop.Pay", "method": name}}]);
    let mut route = with_rules(json!([
        rule("", json!({"matches": method("Charge")})),
        rule("", json!({"matches": method("Refund"), "filters": [{"type": "ExtensionRef"}]})),
    ]));
    route.data["spec"]["parentRefs"][0]["group"] = "core".into();
    let state = state();
    let made = of_route(GRPC_ROUTE, &route, &Services::of(state.view(), &place()), &[], &place());
    assert!(
        paths(&made).starts_with(&[leads("/shop.Pay/Charge", "next"), leads("/shop.Pay/Refund", FAILS)]),
        "{made:?}"
    );
    assert_eq!(conditions(&route, &made)[2]["type"], "PartiallyInvalid");
    assert_ne!(
        made.policies[0].key,
        read(&route, &[]).policies[0].key,
        "an HTTPRoute may have its name"
    );
}
