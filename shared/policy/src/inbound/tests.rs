//! Tests the inbound rules: each entry of `matches` becomes one rule, the rules are sorted, and they are merged for each caller.

use serde_json::{Value, json};
use ursa_model::Kind;

use super::*;
use crate::{
    PolicyIndex,
    testing::{matched, policies},
};

fn of(policies: &PolicyIndex, section: &str) -> InboundRules {
    let kind = policies.iter().next().unwrap().kind();
    matched(policies)
        .inbound
        .remove(section)
        .unwrap()
        .remove(&kind)
        .unwrap()
        .as_ref()
        .clone()
}

fn rule(matches: Value, request: &str) -> Value {
    json!({"matches": matches, "default": {"http": {"requestTimeout": request}}})
}

fn caller(kind: &str, value: &str) -> Value {
    json!({"spiffeID": {"type": kind, "value": value}})
}

#[test]
fn rules_are_expanded_per_match_and_sorted() {
    let exact = caller("Exact", "spiffe://a/b");
    let prefix = caller("Prefix", "spiffe://a");
    let sni = json!({"sni": {"type": "Exact", "value": "s"}});
    let both = json!({"spiffeID": {"type": "Prefix", "value": "spiffe://a"}, "sni": {"type": "Exact", "value": "s"}});
    let high = json!({"targetRef": {"kind": "Dataplane"}, "rules": [rule(json!([]), "1s"), rule(json!([sni, exact]), "2s")]});
    let low = json!({"rules": [
        rule(json!([]), "3s"), rule(json!([prefix]), "4s"), rule(json!([both]), "5s"), rule(json!([sni]), "6s"), rule(json!([exact]), "7s")]});
    let rules = of(&policies(Kind::MeshTimeout, [("high", high), ("low", low)]), "http");
    let shown: Vec<(String, usize, Value)> = rules
        .iter()
        .map(|r| {
            (
                r.origin.policy.name.clone(),
                r.origin.rule_index,
                serde_json::to_value(&r.matching).unwrap(),
            )
        })
        .collect();
    let item = |name: &str, index: usize, m: &Value| (name.to_owned(), index, m.clone());
    assert_eq!(
        shown,
        [
            item("low", 4, &exact),
            item("high", 1, &exact),
            item("low", 2, &both),
            item("low", 1, &prefix),
            item("low", 3, &sni),
            item("high", 1, &sni),
            item("low", 0, &Value::Null),
            item("high", 0, &Value::Null),
        ]
    );
    let callers: Vec<Value> = callers([&rules, &rules])
        .into_iter()
        .map(|c| serde_json::to_value(c).unwrap())
        .collect();
    assert_eq!(callers, [exact, both, prefix], "each once, the most specific first");
}

#[test]
fn rules_for_all_traffic_are_merged_in_order() {
    let limits = |v: Value| json!({"rules": [{"default": {"connectionLimits": v}}]});
    let mut on_http = limits(json!({"maxRetries": 9}));
    on_http["targetRef"] = json!({"kind": "Dataplane", "sectionName": "http"});
    let policies = policies(
        Kind::MeshCircuitBreaker,
        [
            ("z", on_http),
            ("b", limits(json!({"maxRetries": 1, "maxRequests": 1, "maxConnections": 1}))),
            ("a", limits(json!({"maxRetries": 2, "maxRequests": 2}))),
        ],
    );
    let merged = |section: &str| of(&policies, section).for_all::<Value>().unwrap()["connectionLimits"].clone();
    assert_eq!(merged("http"), json!({"maxConnections": 1, "maxRequests": 2, "maxRetries": 9}));
    assert_eq!(merged("9090"), json!({"maxConnections": 1, "maxRequests": 2, "maxRetries": 2}));
    assert_eq!(InboundRules::default().for_all::<Value>(), None);
}

#[test]
fn kuma_2_from_applies_to_all_inbound_traffic() {
    let mesh = json!({"kind": "Mesh"});
    let limits = |n: u32| json!({"connectionLimits": {"maxConnections": n}});
    let policies = policies(
        Kind::MeshCircuitBreaker,
        [
            ("b", json!({"from": [{"targetRef": mesh, "default": limits(1)}]})),
            ("a", json!({"rules": [{"default": limits(2)}]})),
        ],
    );
    let rules = of(&policies, "http");
    assert_eq!((rules.iter().count(), rules.for_all::<Value>()), (2, Some(limits(2))));
}

#[test]
fn caller_gets_matching_rules_merged_most_specific_last() {
    let idle = |matches: Value, idle: &str| json!({"matches": matches, "default": {"http": {"streamIdleTimeout": idle}}});
    let with_sni = json!({"spiffeID": {"type": "Exact", "value": "spiffe://a/ns/x"}, "sni": {"type": "Exact", "value": "s"}});
    let rules = json!({"rules": [
        rule(json!([caller("Prefix", "spiffe://a")]), "1s"),
        idle(json!([caller("Prefix", "spiffe://a/ns")]), "2s"),
        rule(json!([caller("Exact", "spiffe://a/ns/x")]), "3s"),
        rule(json!([with_sni]), "4s"),
        {"default": {"http": {"requestTimeout": "9s", "maxStreamDuration": "9s"}}},
    ]});
    let rules = of(&policies(Kind::MeshTimeout, [("t", rules)]), "http");
    let of_callers = rules.of_callers();
    let got = |matching: Value| {
        let caller: CallerMatch = serde_json::from_value(matching).unwrap();
        of_callers.get::<Value>(&caller).unwrap()["http"].clone()
    };
    let all = |request: &str| json!({"requestTimeout": request, "maxStreamDuration": "9s"});
    let with_idle = |request: &str| json!({"requestTimeout": request, "maxStreamDuration": "9s", "streamIdleTimeout": "2s"});
    assert_eq!(got(with_sni), with_idle("4s"));
    assert_eq!(got(caller("Exact", "spiffe://a/ns/x")), with_idle("3s"));
    assert_eq!(got(caller("Prefix", "spiffe://a/ns")), with_idle("1s"));
    assert_eq!(got(caller("Exact", "spiffe://a/other")), all("1s"));
    assert_eq!(
        got(caller("Exact", "spiffe://b/x")),
        all("9s"),
        "who is not named has what holds for all"
    );
}

#[test]
fn equally_specific_rules_follow_the_order_of_policies() {
    let rules = |seconds: &str| json!({"rules": [rule(json!([caller("Exact", "spiffe://a/b")]), seconds)]});
    let rules = of(&policies(Kind::MeshTimeout, [("a", rules("1s")), ("b", rules("2s"))]), "http");
    let caller: CallerMatch = serde_json::from_value(caller("Exact", "spiffe://a/b")).unwrap();
    let got: Value = rules.of_callers().get(&caller).unwrap();
    assert_eq!(got["http"]["requestTimeout"], "1s");
}

#[test]
fn sni_only_rule_is_looked_up_without_catch_all_rules() {
    let named = rule(json!([{"sni": {"type": "Exact", "value": "a"}}]), "1s");
    let all = rule(json!([]), "2s");
    let rules = of(&policies(Kind::MeshTimeout, [("t", json!({"rules": [named, all]}))]), "http");
    assert_eq!(rules.for_sni::<Value>("a"), Some(json!({"http": {"requestTimeout": "1s"}})));
    assert_eq!(rules.for_sni::<Value>("b"), None);
}

#[test]
fn fixed_sni_rules_override_catch_all_rules() {
    let sni = |value: &str| json!({"sni": {"type": "Exact", "value": value}});
    let exact = caller("Exact", "spiffe://a/b");
    let spec = json!({"rules": [rule(json!([sni("s")]), "1s"), rule(json!([]), "2s"), rule(json!([sni("other")]), "3s"), rule(json!([exact]), "4s")]});
    let rules = Arc::new(of(&policies(Kind::MeshTimeout, [("p", spec)]), "http"));
    let request = |rules: &InboundRules| rules.for_all::<Value>().map(|conf| conf["http"]["requestTimeout"].clone());
    assert_eq!(request(&rules), Some(json!("2s")));
    assert_eq!(request(&rules.for_fixed_sni("s")), Some(json!("1s")));
    assert_eq!(rules.for_fixed_sni("s").iter().count(), 3);
    assert_eq!(request(&rules.for_fixed_sni("t")), Some(json!("2s")));
}

#[test]
fn each_merged_field_is_traced_to_its_source_policy() {
    let idle = json!({"http": {"streamIdleTimeout": "2s"}});
    let high = json!({"targetRef": {"kind": "Dataplane"}, "rules": [{"default": idle}]});
    let low = json!({"rules": [rule(json!([]), "3s"), rule(json!([caller("Prefix", "spiffe://a")]), "4s")]});
    let rules = of(&policies(Kind::MeshTimeout, [("high", high), ("low", low)]), "http");
    let says = |field: &'static str| move |conf: &Value| !conf["http"][field].is_null();
    let shown = |origin: Option<&RuleOrigin>| origin.map(|origin| (origin.policy.name.clone(), origin.rule_index));
    assert_eq!(shown(rules.source(says("requestTimeout"))), Some(("low".into(), 0)));
    assert_eq!(shown(rules.source(says("streamIdleTimeout"))), Some(("high".into(), 0)));
    let (callers, named): (_, CallerMatch) = (rules.of_callers(), serde_json::from_value(caller("Exact", "spiffe://a/b")).unwrap());
    assert_eq!(shown(callers.source(&named, says("requestTimeout"))), Some(("low".into(), 1)));
    assert_eq!(shown(callers.source(&named, says("streamIdleTimeout"))), None);
}
