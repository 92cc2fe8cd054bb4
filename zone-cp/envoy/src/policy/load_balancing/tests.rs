//! Tests which settings of the policy go into clusters, and which into routes.

use serde_json::{Value, json};

use super::{
    super::{made, testing::policies},
    *,
};

fn made(conf: Value, route: Option<Value>) -> (ClusterPlan, ForwardAction) {
    let of_route = json!({"kind": "MeshHTTPRoute", "labels": {"kuma.io/display-name": "r"}});
    let to = [(json!({"kind": "Mesh"}), Some(conf)), (of_route, route)].into_iter();
    let to = to.filter_map(|(target, conf)| Some(json!({"targetRef": target, "default": conf?})));
    let mut all = policies(Kind::MeshLoadBalancingStrategy, [("l", json!({"to": to.collect::<Vec<_>>()}))]);
    let over = super::super::testing::policy(Kind::MeshHTTPRoute, "r", &[("kuma.io/display-name", "r")], json!({"to": []}));
    let kri = over.kri().to_string();
    all.push(over);
    made::outbound(&all, Some(&kri))
}

#[test]
fn only_settings_of_the_chosen_balancer_type_apply() {
    let of = |conf: Value| made(json!({"loadBalancer": conf}), None).0.balancer.unwrap();
    assert_eq!(of(json!({"type": "Random", "maglev": {"tableSize": 7}})), BalancerPlan::Random);
    assert_eq!(
        of(json!({"type": "Maglev", "maglev": {"tableSize": 7}})),
        BalancerPlan::Maglev { table: Some(7) }
    );
    let adaptive = |kind: &str, adaptive: bool| of(json!({"type": kind, "roundRobin": {"adaptive": adaptive}}));
    assert_eq!(adaptive("RoundRobin", true), BalancerPlan::Adaptive);
    assert_eq!(adaptive("RoundRobin", false), BalancerPlan::RoundRobin);
    assert_eq!(adaptive("Random", true), BalancerPlan::Random);
    let ring = |smallest, largest| BalancerPlan::RingHash {
        is_murmur: false,
        smallest,
        largest,
    };
    assert_eq!(of(json!({"type": "RingHash"})), ring(None, None));
    assert_eq!(
        of(json!({"type": "RingHash", "ringHash": {"maxRingSize": 100}})),
        ring(Some(100), Some(100)),
        "Envoy's smallest size would be above it"
    );
}

#[test]
fn hash_policies_are_set_on_routes_and_overridable_per_route() {
    let header =
        |name: &str| json!([{"type": "Header", "header": {"name": name}, "terminal": true}, {"type": "Connection", "connection": {}}]);
    let hashed = |name: &str| HashPolicyPlan {
        of: HashSource::Header(name.into()),
        terminal: true,
    };
    let (cluster, forward) = made(json!({"hashPolicies": header("x-user")}), None);
    assert_eq!((cluster.balancer, forward.hash), (None, vec![hashed("x-user")]));
    let (_, forward) = made(
        json!({"hashPolicies": header("x-user")}),
        Some(json!({"hashPolicies": header("x-cart")})),
    );
    assert_eq!(forward.hash, [hashed("x-cart")]);
}
