//! Policies for one service of the [`super::mesh`]: eight sorts that hurt its calls, and eight that do not.
use serde_json::{Value, json};

use crate::scale::topology::service_name;

/// The sorts of bad policies.
pub const BAD: [&str; 8] = [
    "a timeout that is too short",
    "a route to nowhere",
    "a permission that denies",
    "a breaker that is too small",
    "one call in five fails",
    "a delay of 300 ms",
    "a rate limit that is too low",
    "a patch that Envoy refuses",
];

fn policy(kind: &str, service: usize, spec: Value) -> Value {
    json!({"type": kind, "name": format!("for-{}", service_name(service)), "spec": spec})
}

fn target(service: usize) -> Value {
    json!({"kind": "MeshService", "labels": {"kuma.io/display-name": service_name(service)}})
}

fn proxies(service: usize) -> Value {
    json!({"kind": "Dataplane", "labels": {"kuma.io/workload": service_name(service)}})
}

fn outbound(kind: &str, service: usize, conf: Value) -> Value {
    policy(kind, service, json!({"to": [{"targetRef": target(service), "default": conf}]}))
}

fn inbound(kind: &str, service: usize, conf: Value) -> Value {
    policy(kind, service, json!({"targetRef": proxies(service), "rules": [{"default": conf}]}))
}

fn route(service: usize, conf: Value) -> Value {
    let rule = json!({"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "default": conf});
    policy(
        "MeshHTTPRoute",
        service,
        json!({"to": [{"targetRef": target(service), "rules": [rule]}]}),
    )
}

fn rate_limit(service: usize, calls: u32) -> Value {
    inbound(
        "MeshRateLimit",
        service,
        json!({"local": {"http": {"requestRate": {"num": calls, "interval": "1s"}}}}),
    )
}

fn denial(service: usize, callers: &str) -> Value {
    inbound(
        "MeshTrafficPermission",
        service,
        json!({"deny": [{"spiffeID": {"type": "Prefix", "value": callers}}]}),
    )
}

/// The sort of policy number `number`. With four services, each service gets all sorts.
fn sort(number: usize) -> usize {
    (number + number / BAD.len()) % BAD.len()
}

/// A bad policy, and its sort.
#[must_use]
pub fn bad(number: usize, service: usize) -> (&'static str, Value) {
    let policy = match sort(number) {
        0 => outbound("MeshTimeout", service, json!({"http": {"requestTimeout": "10ms"}})),
        1 => route(
            service,
            json!({"backendRefs": [{"kind": "MeshService", "labels": {"kuma.io/display-name": "nobody"}, "port": 8080}]}),
        ),
        2 => {
            let every_zone = super::mesh::ZONES
                .map(|zone| json!({"spiffeID": {"type": "Prefix", "value": format!("spiffe://default.{zone}.mesh.local/")}}));
            inbound("MeshTrafficPermission", service, json!({"deny": every_zone}))
        }
        3 => outbound(
            "MeshCircuitBreaker",
            service,
            json!({"connectionLimits": {"maxRequests": 1, "maxPendingRequests": 1}}),
        ),
        4 => inbound(
            "MeshFaultInjection",
            service,
            json!({"http": [{"abort": {"httpStatus": 500, "percentage": 20}}]}),
        ),
        5 => inbound(
            "MeshFaultInjection",
            service,
            json!({"http": [{"delay": {"value": "300ms", "percentage": 100}}]}),
        ),
        6 => rate_limit(service, 2),
        _ => {
            let patch = json!({"cluster": {"operation": "Add", "value": "name: broken\ntype: EDS\nconnectTimeout: 1s\n"}});
            policy(
                "MeshProxyPatch",
                service,
                json!({"targetRef": proxies(service), "default": {"appendModifications": [patch]}}),
            )
        }
    };
    (BAD[sort(number)], policy)
}

/// A good policy, and its sort.
#[must_use]
pub fn good(number: usize, service: usize) -> (&'static str, Value) {
    match sort(number) {
        0 => (
            "a long timeout",
            outbound("MeshTimeout", service, json!({"http": {"requestTimeout": "8s"}})),
        ),
        1 => {
            let header = json!({"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": "x-team", "value": "a"}]}});
            ("a route that sets a header", route(service, json!({"filters": [header]})))
        }
        2 => (
            "a permission that denies strangers",
            denial(service, "spiffe://strangers.example.com/"),
        ),
        3 => (
            "a large breaker",
            outbound("MeshCircuitBreaker", service, json!({"connectionLimits": {"maxRequests": 500}})),
        ),
        4 => ("retries", outbound("MeshRetry", service, json!({"http": {"numRetries": 2}}))),
        5 => (
            "another load balancer",
            outbound(
                "MeshLoadBalancingStrategy",
                service,
                json!({"loadBalancer": {"type": "LeastRequest"}}),
            ),
        ),
        6 => ("a high rate limit", rate_limit(service, 1000)),
        _ => (
            "a timeout at the service",
            inbound("MeshTimeout", service, json!({"http": {"requestTimeout": "8s"}})),
        ),
    }
}
