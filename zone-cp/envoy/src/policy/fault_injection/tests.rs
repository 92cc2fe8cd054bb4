//! Tests which faults apply to which callers.

use serde_json::{Value, json};
use ursa_policy::PolicyIndex;

use super::{
    super::{made, testing::policies},
    *,
};
use crate::plan::protocol::HttpProtocol;

fn of(rules: Value) -> PolicyIndex {
    policies(
        Kind::MeshFaultInjection,
        [("f", json!({"targetRef": {"kind": "Dataplane"}, "rules": rules}))],
    )
}

fn abort(status: u32) -> Value {
    json!({"abort": {"httpStatus": status, "percentage": "12.5"}})
}

/// Returns the filters that each route of an inbound enables, and whether the route is for a specific caller.
fn faults(policies: &PolicyIndex) -> Vec<(bool, Value)> {
    let mut inbound = made::inbound(policies, Some(HttpProtocol::Http1));
    let routes = inbound
        .routes()
        .map(|(caller, route)| (caller.is_some(), serde_json::to_value(&route.filters).unwrap()));
    routes.collect()
}

#[test]
fn policy_changes_routes_and_never_the_listener() {
    let (without, with) = (PolicyIndex::default(), of(json!([{"default": {"http": [abort(503)]}}])));
    let chain = |policies: &PolicyIndex| made::inbound(policies, Some(HttpProtocol::Http1)).chain;
    assert_eq!(chain(&without), chain(&with));
    assert_eq!(faults(&without), [(false, json!([]))]);
    assert_eq!(
        faults(&with),
        [(
            false,
            json!([[FILTERS[0], {"abort": [503, 125_000], "delay": null, "bandwidth": null}]])
        )]
    );
}

#[test]
fn each_fault_of_a_list_has_a_filter_and_one_that_does_nothing_has_none() {
    let delay = |value: &str| json!({"delay": {"value": value, "percentage": 100}});
    let slow = json!({"responseBandwidth": {"limit": "10kbps", "percentage": 100}});
    let all = json!([abort(503), delay("0s"), {}, delay("2s"), slow, abort(404), abort(400)]);
    let (_, found) = faults(&of(json!([{"default": {"http": all}}]))).remove(0);
    let names: Vec<&str> = found.as_array().unwrap().iter().map(|f| f[0].as_str().unwrap()).collect();
    assert_eq!(names, FILTERS);
    assert_eq!(found[1][1]["delay"], json!([{"secs": 2, "nanos": 0}, 1_000_000]));
    assert_eq!(found[2][1]["bandwidth"], json!([10, 1_000_000]));
    assert_eq!(found[3][1]["abort"][0], 404);
}

#[test]
fn rule_can_exempt_a_caller_from_faults() {
    let caller = json!([{"spiffeID": {"type": "Exact", "value": "spiffe://a/b"}}]);
    let found = faults(&of(
        json!([{"default": {"http": [abort(503)]}}, {"matches": caller, "default": {"http": []}}]),
    ));
    assert_eq!(found[0], (true, json!([])));
    assert_eq!(found[1].1[0][1]["abort"][0], 503);
}
