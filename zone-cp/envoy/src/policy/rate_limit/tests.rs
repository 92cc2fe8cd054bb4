//! Tests which requests and connections are limited, and how.

use serde_json::{Value, json};
use ursa_policy::PolicyIndex;

use super::{
    super::{made, testing::policies},
    *,
};
use crate::plan::{listener::ConnectionHandler, protocol::HttpProtocol};

fn of(rules: Value) -> PolicyIndex {
    policies(
        Kind::MeshRateLimit,
        [("r", json!({"targetRef": {"kind": "Dataplane"}, "rules": rules}))],
    )
}

fn requests(num: u32) -> Value {
    json!({"local": {"http": {"requestRate": {"num": num, "interval": "1s"}}}})
}

/// Returns the filter configurations of each route of an inbound, and whether the route is for a specific caller.
fn limits(policies: &PolicyIndex) -> Vec<(bool, Value)> {
    let mut inbound = made::inbound(policies, Some(HttpProtocol::Http1));
    let routes = inbound
        .routes()
        .map(|(caller, route)| (caller.is_some(), serde_json::to_value(&route.filters).unwrap()));
    routes.collect()
}

#[test]
fn policy_changes_routes_and_never_the_listener() {
    let (without, with) = (PolicyIndex::default(), of(json!([{"default": requests(5)}])));
    let chain = |policies: &PolicyIndex| made::inbound(policies, Some(HttpProtocol::Http1)).chain;
    assert_eq!(chain(&without), chain(&with));
    let ConnectionHandler::Http(http) = chain(&without).handler else {
        panic!("it speaks HTTP")
    };
    assert!(http.filters.iter().any(|filter| filter.name == HTTP));
    assert_eq!(limits(&without), [(false, json!([]))]);
    assert_eq!(limits(&with)[0].1[0][1]["bucket"]["tokens"], 5);
    assert_eq!(
        limits(&of(
            json!([{"default": {"local": {"http": {"disabled": true, "requestRate": {"num": 1, "interval": "1s"}}}}}])
        )),
        limits(&without)
    );
}

#[test]
fn per_caller_limit_overrides_the_general_limit() {
    let caller = json!([{"spiffeID": {"type": "Exact", "value": "spiffe://a/b"}}]);
    let answer = json!({"local": {"http": {"onRateLimit": {"status": 503}}}});
    let shown: Vec<(bool, u64, u64)> = limits(&of(
        json!([{"matches": caller, "default": requests(1)}, {"default": requests(9)}, {"default": answer}]),
    ))
    .into_iter()
    .map(|(of_caller, filters)| {
        let limit = &filters[0][1];
        (
            of_caller,
            limit["bucket"]["tokens"].as_u64().unwrap(),
            limit["status"].as_u64().unwrap(),
        )
    })
    .collect();
    assert_eq!(shown, [(true, 1, 503), (false, 9, 503)]);
}

#[test]
fn connection_limit_is_the_first_network_filter() {
    let rate = json!({"local": {"tcp": {"connectionRate": {"num": 3, "interval": "2s"}}}});
    let policies = of(json!([{"default": rate}]));
    let (ingress, _) = made::ingress(&policies, "a");
    for chain in [
        made::inbound(&policies, None).chain,
        made::inbound(&policies, Some(HttpProtocol::Http1)).chain,
        ingress,
    ] {
        let [filter] = chain.filters.as_slice() else { panic!("{chain:?}") };
        assert_eq!(filter.name, crate::encode::CONNECTION_LIMIT);
    }
    assert!(made::inbound(&PolicyIndex::default(), None).chain.filters.is_empty());
}
