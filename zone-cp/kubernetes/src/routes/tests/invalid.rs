//! Tests of GRPCRoutes, and of routes for Services whose rules are invalid or unsupported.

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
    let status = made.status(route, &year(2026)).unwrap();
    status[0]["conditions"].as_array().unwrap().clone()
}

fn leads(path: &str, to: &str) -> (String, String) {
    (path.to_owned(), to.to_owned())
}

/// The filter of Flagger's session affinity. Source: Flagger 1.44, `getSessionAffinityRouteRules` in `pkg/router/gateway_api.go`.
fn set_cookie() -> Value {
    json!({"type": "ResponseHeaderModifier", "responseHeaderModifier": {"add": [{"name": "Set-Cookie", "value": "a=b; Max-Age=9"}]}})
}

#[test]
fn header_modifier_of_a_backend_stays_with_that_backend() {
    let backends = json!([{"name": "web", "port": 80}, {"name": "next", "port": 80, "filters": [set_cookie()]}]);
    let made = read(&with_rules(json!([rule("/", json!({"backendRefs": backends}))])), &[]);
    let backends = &made.policies[0].spec["to"][0]["rules"][0]["default"]["backendRefs"];
    assert_eq!(
        [0, 1].map(|index| backends[index]["responseHeaderModifier"].clone()),
        [Value::Null, json!({"add": [{"name": "set-cookie", "value": "a=b; Max-Age=9"}]})]
    );
}

#[test]
fn invalid_rule_answers_500_and_the_others_work() {
    let set_host = json!({"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": "Host", "value": "a"}]}});
    let with_redirect = json!([{"type": "RequestRedirect", "requestRedirect": {"scheme": "https"}}, {"type": "ExternalAuth"}]);
    for invalid in [
        json!({"filters": [{"type": "ExtensionRef", "extensionRef": {"group": "traefik.io", "kind": "Middleware", "name": "auth"}}]}),
        json!({"filters": with_redirect}),
        json!({"filters": [{"type": "CORS", "cors": {"allowOrigins": ["*"]}}]}),
        json!({"filters": [set_host]}),
        json!({"filters": "auth"}),
        json!({"timeouts": {"request": "soon"}}),
        json!({"matches": [{"path": {"value": "/b"}, "cookies": [{"name": "role", "value": "admin"}]}]}),
        json!({"matches": [{"path": {"value": "/b"}, "headers": [{"name": "X-Role", "value": "guest", "invert": true}]}]}),
        json!({"backendRefs": [{"name": "next", "port": "http"}]}),
        json!({"backendRefs": [{"name": "next", "port": 80, "filters": [{"type": "RequestHeaderModifier"}]}]}),
        json!({"backendRefs": [{"name": "next", "port": 80, "filters": [set_host]}]}),
        json!({"backendRefs": [{"name": "next", "port": 80, "filters": [set_cookie(), set_cookie()]}]}),
        json!({"backendRefs": [{"name": "next", "port": 80, "filters": [{"type": "URLRewrite", "urlRewrite": {"hostname": "a"}}]}]}),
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
fn invalid_match_fails_all_requests_that_it_could_mean() {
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
fn rule_for_unmatched_requests_has_no_prefix_that_would_hide_regular_expressions() {
    let matching = json!({"path": {"type": "RegularExpression", "value": "/v[0-9]+"}});
    let made = read(&with_rules(json!([rule("/", json!({"matches": [matching]}))])), &[]);
    assert_eq!(paths(&made), [leads("/v[0-9]+", "next"), leads("", "NoMatchingRule404")]);
}

#[test]
fn grpc_route_for_a_service_is_followed_and_fails_closed() {
    let method = |name: &str| json!([{"method": {"service": "shop.Pay", "method": name}}]);
    let mut route = with_rules(json!([
        rule("", json!({"matches": method("Charge")})),
        rule("", json!({"matches": method("Refund"), "filters": [{"type": "ExtensionRef"}]})),
    ]));
    route.data["spec"]["parentRefs"][0]["group"] = "core".into();
    let state = state();
    let made = of_route(
        GRPC_ROUTE,
        &route,
        &Services::of(state.view(), &place()),
        &Grants::default(),
        &place(),
    );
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

#[test]
fn part_of_a_route_that_cannot_be_read_is_named_in_its_status() {
    let mut by_port_name = web();
    by_port_name["port"] = "http".into();
    for (field, value, message, served) in [
        (
            "parentRefs",
            json!([by_port_name]),
            "spec.parentRefs[0] cannot be read: port: invalid type",
            None,
        ),
        (
            "parentRefs",
            json!("web"),
            "spec.parentRefs[0] cannot be read: expected a list",
            None,
        ),
        (
            "rules",
            json!({"matches": []}),
            "spec.rules[0]: expected a list",
            Some(leads("/", FAILS)),
        ),
        (
            "rules",
            json!([{"matches": [7]}]),
            "spec.rules[0]: matches[0] cannot be read",
            Some(leads("/", FAILS)),
        ),
    ] {
        let mut route = with_rules(json!([rule("/a", json!({}))]));
        route.data["spec"][field] = value;
        let made = read(&route, &[]);
        assert_eq!(paths(&made).first(), served.as_ref(), "{message}");
        let accepted = &conditions(&route, &made)[0];
        assert_eq!([&accepted["status"], &accepted["reason"]], ["False", "UnsupportedValue"]);
        assert!(accepted["message"].as_str().unwrap().starts_with(message), "{accepted}");
    }
}

#[test]
fn grant_that_cannot_be_read_allows_nothing() {
    let route = route(
        "shop",
        web(),
        json!({"backendRefs": [{"name": "vault", "namespace": "bank", "port": 443}]}),
    );
    let from = json!([{"group": GATEWAY_API, "kind": "HTTPRoute", "namespace": "shop"}]);
    let to = json!([{"group": "", "kind": "Service", "name": ["teller"]}]);
    let grant = object(json!({"metadata": {"name": "g", "namespace": "bank"}, "spec": {"from": from, "to": to}}));
    let resolved = &conditions(&route, &read(&route, &[&grant]))[1];
    assert_eq!(resolved["reason"], "RefNotPermitted");
    let message = resolved["message"].as_str().unwrap();
    assert!(message.contains("ReferenceGrant g cannot be read: to[0].name"), "{message}");
}

#[test]
fn filters_become_those_of_a_mesh_route() {
    let filters = |given: Value| {
        let made = read(&route("shop", web(), json!({"filters": [given]})), &[]);
        made.policies[0].spec["to"][0]["rules"][0]["default"]["filters"][0].clone()
    };
    let changes = json!({"add": [{"name": "X-A", "value": "B"}], "remove": ["X-C"]});
    assert_eq!(
        filters(json!({"type": "ResponseHeaderModifier", "responseHeaderModifier": changes}))["responseHeaderModifier"],
        json!({"add": [{"name": "x-a", "value": "B"}], "remove": ["x-c"]})
    );
    assert_eq!(
        filters(json!({"type": "RequestRedirect", "requestRedirect": {"scheme": "https", "statusCode": 301}}))["requestRedirect"],
        json!({"scheme": "https", "port": 443, "statusCode": 301})
    );
    let mirror = json!({"backendRef": {"name": "next", "port": 80}, "fraction": {"numerator": 1, "denominator": 8}});
    let mirror = &filters(json!({"type": "RequestMirror", "requestMirror": mirror}))["requestMirror"];
    assert_eq!([&mirror["percentage"], &mirror["backendRef"]["sectionName"]], ["12.5", "http"]);
}
