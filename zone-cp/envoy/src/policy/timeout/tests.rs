//! Tests MeshTimeout: defaults, inherited values, and timeouts for specific callers.

use serde_json::{Value, json};
use ursa_policy::PolicyIndex;

use super::{
    super::{
        made,
        testing::{policies, policy},
    },
    *,
};

const SECOND: Duration = Duration::from_secs(1);

fn of_rules(rules: Value) -> PolicyIndex {
    policies(Kind::MeshTimeout, [("t", json!({"rules": rules}))])
}

fn to_mesh(conf: Value) -> Value {
    json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]})
}

fn caller(value: &str) -> Value {
    json!([{"spiffeID": {"type": "Exact", "value": value}}])
}

/// Returns the connect, idle connection, request and idle stream timeouts, in seconds.
fn seconds(cluster: &ClusterPlan, forward: &ForwardAction) -> [u64; 4] {
    let idle = cluster.http.as_ref().and_then(|http| http.idle_timeout);
    [Some(cluster.connect_timeout), idle, forward.timeout, forward.idle_timeout].map(|time| time.unwrap().as_secs())
}

fn inbound(policies: &PolicyIndex) -> [u64; 4] {
    let mut inbound = made::inbound(policies, Some(HttpProtocol::Http1));
    let (_, forward) = made::forwards(&mut inbound).pop().unwrap();
    seconds(&inbound.cluster, &forward)
}

fn outbound(policies: &PolicyIndex, over: Option<&str>) -> [u64; 4] {
    let (cluster, forward) = made::outbound(policies, over);
    seconds(&cluster, &forward)
}

#[test]
fn timeouts_default_without_policies_and_are_generous_in_a_new_mesh() {
    assert_eq!(inbound(&PolicyIndex::default()), [5, 1, 15, 1800]);
    assert_eq!(outbound(&PolicyIndex::default(), None), [5, 3600, 15, 1800]);
    let made = ursa_policy::defaults::initial_policies("default", &[]).into_iter();
    let made = made.map(|(kind, name, spec)| policy(kind, &name, &[], spec)).collect();
    assert_eq!(inbound(&made), [10, 1, 0, 3600]);
    let ConnectionHandler::Tcp(tcp) = made::inbound(&made, None).chain.handler else {
        panic!("it speaks TCP")
    };
    assert_eq!(tcp.idle_timeout, None, "idle pools and subscribers stay");
    assert_eq!(outbound(&made, None), [5, 3600, 0, 1800], "what moves is not cut off");
}

#[test]
fn catch_all_rule_sets_the_inbound_timeouts() {
    let policies = of_rules(json!([
        {"default": {"connectionTimeout": "1s", "http": {"requestTimeout": "2s", "maxConnectionDuration": "3s"}}},
        {"default": {"idleTimeout": "0s", "http": {"requestTimeout": "4s", "requestHeadersTimeout": "5s", "maxStreamDuration": "6s"}}}
    ]));
    assert_eq!(inbound(&policies), [1, 0, 4, 1800]);
    let of = |protocol| made::inbound(&policies, protocol);
    let http1 = of(Some(HttpProtocol::Http1));
    let http = http1.cluster.http.unwrap();
    assert_eq!(
        (http.max_connection_duration, http.max_stream_duration),
        (Some(3 * SECOND), Some(6 * SECOND))
    );
    let ConnectionHandler::Http(manager) = &http1.chain.handler else {
        panic!("it speaks HTTP")
    };
    assert_eq!(manager.request_headers_timeout, 5 * SECOND);
    // gRPC calls may last indefinitely.
    let grpc = of(Some(HttpProtocol::Grpc)).cluster.http.unwrap();
    assert_eq!((grpc.idle_timeout, grpc.max_stream_duration), (None, None));
    let ConnectionHandler::Tcp(tcp) = of(None).chain.handler else {
        panic!("it speaks TCP")
    };
    assert_eq!(tcp.idle_timeout, Some(Duration::ZERO));
}

#[test]
fn per_caller_timeouts_get_routes_before_the_catch_all() {
    let rule = |matches: Value, http: Value| json!({"matches": matches, "default": {"http": http}});
    let mut inbound = made::inbound(
        &of_rules(json!([
            rule(
                json!([{"spiffeID": {"type": "Prefix", "value": "spiffe://a"}}]),
                json!({"requestTimeout": "1s"})
            ),
            rule(caller("spiffe://a/x"), json!({"streamIdleTimeout": "2s"})),
        ])),
        Some(HttpProtocol::Http1),
    );
    let shown: Vec<(String, u64, u64)> = made::forwards(&mut inbound)
        .into_iter()
        .map(|(id, f)| (id, f.timeout.unwrap().as_secs(), f.idle_timeout.unwrap().as_secs()))
        .collect();
    // No policy names the other callers, so they get Kuma's default inbound timeouts.
    assert_eq!(
        shown,
        [
            ("spiffe://a/x".into(), 1, 2),
            ("spiffe://a".into(), 1, 3600),
            (String::new(), 0, 3600)
        ]
    );
}

#[test]
fn route_overrides_request_timeouts_and_inherits_the_rest() {
    let route = policy(Kind::MeshHTTPRoute, "r", &[], json!({"to": []}));
    let of = |conf: Value| {
        let to_route = json!({"to": [{"targetRef": {"kind": "MeshHTTPRoute", "labels": {"kuma.io/display-name": "r"}}, "default": conf}]});
        let service = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend"}});
        let to_service = json!({"to": [{"targetRef": service,
            "default": {"connectionTimeout": "7s", "http": {"requestTimeout": "2s", "streamIdleTimeout": "12s"}}}]});
        let all = [
            route.clone(),
            policy(Kind::MeshTimeout, "route", &[], to_route),
            policy(Kind::MeshTimeout, "service", &[], to_service),
        ];
        outbound(&all.into_iter().collect(), Some("kri_mhttpr_default___r_"))
    };
    assert_eq!(
        of(json!({"http": {"requestTimeout": "3s", "streamIdleTimeout": "11s"}})),
        [7, 3600, 3, 11]
    );
    // This route's policy sets neither timeout. The route inherits the destination's stream idle timeout (12 s), but uses the default
    // request timeout (15 s).
    assert_eq!(of(json!({"idleTimeout": "1s"})), [7, 3600, 15, 12]);
    assert_eq!(
        outbound(&policies(Kind::MeshTimeout, [("t", to_mesh(json!({"idleTimeout": "1s"})))]), None),
        [5, 1, 15, 1800]
    );
}

#[test]
fn chains_of_zone_proxies_are_chosen_by_sni() {
    let named = json!({"matches": [{"sni": {"type": "Exact", "value": "a"}}], "default": {"connectionTimeout": "2s"}});
    let common = json!({"default": {"connectionTimeout": "9s", "idleTimeout": "8s"}});
    let of = |rules: Value, sni: &str| {
        let (chain, cluster) = made::ingress(&of_rules(rules), sni);
        let ConnectionHandler::Tcp(tcp) = chain.handler else {
            panic!("an ingress passes TLS through")
        };
        (cluster.connect_timeout.as_secs(), tcp.idle_timeout.map(|idle| idle.as_secs()))
    };
    assert_eq!(of(json!([named]), "b"), (1, None));
    assert_eq!(
        of(json!([{"default": {"connectionTimeout": "10s"}}]), "b"),
        (1, None),
        "the default policy"
    );
    assert_eq!(of(json!([named]), "a"), (2, None));
    assert_eq!(of(json!([common, named]), "b"), (9, Some(8)));
    assert_eq!(of(json!([common, named]), "a"), (2, None));
}
