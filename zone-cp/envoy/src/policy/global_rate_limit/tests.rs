//! Tests which rate limits the routes request from the control plane.

use serde_json::json;
use ursa_policy::PolicyIndex;

use super::{
    super::{made, testing::policies},
    *,
};
use crate::plan::protocol::HttpProtocol;

fn policy(rules: Value) -> Value {
    json!({"targetRef": {"kind": "Dataplane"}, "rules": rules})
}

fn rate(num: u32) -> Value {
    json!({"http": {"requestRate": {"num": num, "interval": "1m"}}})
}

/// Returns the limits that an inbound's routes request, those for a specific caller first.
fn terms(policies: &PolicyIndex) -> Vec<Option<RateLimitParams>> {
    let mut inbound = made::inbound(policies, Some(HttpProtocol::Http1));
    let filters = inbound.routes().map(|(_, route)| serde_json::to_value(&route.filters).unwrap());
    filters
        .map(|filters| serde_json::from_value(filters[0][1]["terms"].clone()).ok())
        .collect()
}

#[test]
fn policy_changes_routes_and_never_the_listener() {
    let (without, with) = (
        PolicyIndex::default(),
        policies(Kind::MeshGlobalRateLimit, [("a", policy(json!([{"default": rate(5)}])))]),
    );
    let chain = |policies: &PolicyIndex| made::inbound(policies, Some(HttpProtocol::Http1)).chain;
    assert_eq!(chain(&without), chain(&with));
    assert_eq!(terms(&without), [None]);
    let told = terms(&with).remove(0).unwrap();
    assert_eq!((told.requests, told.window_ms, told.shadow), (5, 60_000, false));
    assert!(told.policy.ends_with("_a_"), "{}", told.policy);
}

#[test]
fn quota_is_keyed_by_the_rate_setting_rule_and_its_caller() {
    let caller = json!([{"spiffeID": {"type": "Exact", "value": "spiffe://a/b"}}]);
    let shadow = json!({"mode": "Shadow", "http": {"onRateLimit": {"headers": {"set": [{"name": "x-a", "value": "1"}]}}}});
    let both = policies(
        Kind::MeshGlobalRateLimit,
        [
            ("important", policy(json!([{"default": shadow}]))),
            (
                "rates",
                policy(json!([{"default": rate(9)}, {"matches": caller, "default": {"http": {"disabled": false}}}])),
            ),
        ],
    );
    let told: Vec<RateLimitParams> = terms(&both).into_iter().flatten().collect();
    let shown: Vec<(bool, usize, bool, usize)> = told
        .iter()
        .map(|told| (told.caller.contains("spiffe://a/b"), told.rule, told.shadow, told.headers.len()))
        .collect();
    assert_eq!(shown, [(true, 0, true, 1), (false, 0, true, 1)]);
    assert!(told.iter().all(|told| told.policy.ends_with("_rates_")), "{told:?}");
    assert_ne!(told[0].quota("m"), told[1].quota("m"));
}

#[test]
fn disabled_limit_requests_no_quota() {
    let off = json!({"http": {"disabled": true}});
    let policies = policies(
        Kind::MeshGlobalRateLimit,
        [("a", policy(json!([{"default": rate(5)}, {"default": off}])))],
    );
    assert_eq!(terms(&policies), [None]);
}
