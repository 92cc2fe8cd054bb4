//! Tests valid and invalid MeshLoadBalancingStrategies.

use serde_json::{Value, json};

use crate::Kind;

fn canonical(spec: Value) -> Result<Value, Vec<String>> {
    (Kind::MeshLoadBalancingStrategy.descriptor().canonical)(spec).map_err(|v| v.0.into_iter().map(|v| v.field).collect())
}

fn to(kind: &str, conf: Value) -> Value {
    let target = match kind {
        "Mesh" => json!({"kind": kind}),
        _ => json!({"kind": kind, "labels": {"kuma.io/display-name": "backend"}}),
    };
    json!({"to": [{"targetRef": target, "default": conf}]})
}

#[test]
fn spec_with_every_field_round_trips() {
    let locality = json!({
        "disabled": false,
        "localZone": {"affinityTags": [{"key": "k8s.io/node", "weight": 9000}, {"key": "k8s.io/az", "weight": 900}]},
        "crossZone": {"failoverThreshold": {"percentage": "70.5"}, "failover": [
            {"from": {"zones": ["a", "b"]}, "to": {"type": "Only", "zones": ["c"]}}, {"to": {"type": "AnyExcept", "zones": ["d"]}},
            {"to": {"type": "Any"}}, {"to": {"type": "None"}}]}
    });
    let balancer = json!({
        "type": "RingHash", "roundRobin": {}, "leastRequest": {"choiceCount": 2, "activeRequestBias": "1.3"}, "random": {},
        "ringHash": {"hashFunction": "MurmurHash2", "minRingSize": 1, "maxRingSize": 8_000_000}, "maglev": {"tableSize": 5_000_011}
    });
    let hashes = json!([
        {"type": "Header", "header": {"name": "X-User"}, "terminal": true},
        {"type": "Cookie", "cookie": {"name": "a", "ttl": "1h0m0s", "path": "/a"}},
        {"type": "Connection", "connection": {"sourceIP": true}}, {"type": "QueryParameter", "queryParameter": {"name": "q"}},
        {"type": "FilterState", "filterState": {"key": "k"}}
    ]);
    let all = to(
        "MeshMultiZoneService",
        json!({"localityAwareness": locality, "loadBalancer": balancer, "hashPolicies": hashes}),
    );
    assert_eq!(canonical(all.clone()), Ok(all));
    let of_route = to("MeshHTTPRoute", json!({"hashPolicies": hashes}));
    assert_eq!(canonical(of_route.clone()), Ok(of_route));
}

#[test]
fn bad_zones_and_tags_name_their_field() {
    let near = |tags: Value| to("Mesh", json!({"localityAwareness": {"localZone": {"affinityTags": tags}}}));
    let far = |rule: Value| to("Mesh", json!({"localityAwareness": {"crossZone": {"failover": [rule]}}}));
    let threshold = |of: Value| {
        to(
            "Mesh",
            json!({"localityAwareness": {"crossZone": {"failoverThreshold": {"percentage": of}}}}),
        )
    };
    let tags = "to[0].default.localityAwareness.localZone.affinityTags";
    let cross = "to[0].default.localityAwareness.crossZone";
    for (spec, want) in [
        (near(json!([{"key": ""}])), format!("{tags}[0].key")),
        (near(json!([{"key": "a", "weight": 0}])), format!("{tags}[0].weight")),
        (near(json!([{"key": "a", "weight": 1}, {"key": "b"}])), tags.to_owned()),
        (
            near(json!([{"key": "a", "weight": u32::MAX}, {"key": "b", "weight": 1}])),
            tags.to_owned(),
        ),
        (far(json!({"to": {"type": "Only"}})), format!("{cross}.failover[0].to.zones")),
        (
            far(json!({"to": {"type": "Any", "zones": ["a"]}})),
            format!("{cross}.failover[0].to.zones"),
        ),
        (
            far(json!({"from": {"zones": []}, "to": {"type": "Any"}})),
            format!("{cross}.failover[0].from.zones"),
        ),
        (
            far(json!({"from": {"zones": ["a", ""]}, "to": {"type": "Any"}})),
            format!("{cross}.failover[0].from.zones[1]"),
        ),
        (threshold(json!(0)), format!("{cross}.failoverThreshold.percentage")),
        (threshold(json!(101)), format!("{cross}.failoverThreshold.percentage")),
        (to("MeshService", json!({"localityAwareness": {"crossZone": {}}})), cross.to_owned()),
    ] {
        assert_eq!(canonical(spec.clone()).unwrap_err(), [want], "{spec}");
    }
}

#[test]
fn bad_algorithms_and_hashes_name_their_field() {
    let balancer = |kind: &str, field: &str, conf: Value| to("Mesh", json!({"loadBalancer": {"type": kind, field: conf}}));
    let hash = |policy: Value| to("Mesh", json!({"hashPolicies": [policy]}));
    for (spec, want) in [
        (
            balancer("LeastRequest", "leastRequest", json!({"choiceCount": 1})),
            "loadBalancer.leastRequest.choiceCount",
        ),
        (
            balancer("LeastRequest", "leastRequest", json!({"activeRequestBias": "-0.1"})),
            "loadBalancer.leastRequest.activeRequestBias",
        ),
        (
            balancer("RingHash", "ringHash", json!({"minRingSize": 0})),
            "loadBalancer.ringHash.minRingSize",
        ),
        (
            balancer("RingHash", "ringHash", json!({"minRingSize": 3, "maxRingSize": 2})),
            "loadBalancer.ringHash.minRingSize",
        ),
        (
            balancer("Maglev", "maglev", json!({"tableSize": 65_536})),
            "loadBalancer.maglev.tableSize",
        ),
        (hash(json!({"type": "Header"})), "hashPolicies[0].header"),
        (
            hash(json!({"type": "Header", "header": {"name": "a b"}})),
            "hashPolicies[0].header.name",
        ),
        (
            hash(json!({"type": "Cookie", "cookie": {"name": "a", "path": "a"}})),
            "hashPolicies[0].cookie.path",
        ),
        (
            hash(json!({"type": "Cookie", "cookie": {"name": "a", "path": "/;b"}})),
            "hashPolicies[0].cookie.path",
        ),
        (
            hash(json!({"type": "QueryParameter", "queryParameter": {"name": ""}})),
            "hashPolicies[0].queryParameter.name",
        ),
        (to("MeshHTTPRoute", json!({"loadBalancer": {"type": "Random"}})), "loadBalancer"),
        (to("MeshHTTPRoute", json!({"localityAwareness": {}})), "localityAwareness"),
    ] {
        assert_eq!(canonical(spec.clone()).unwrap_err(), [format!("to[0].default.{want}")], "{spec}");
    }
}
