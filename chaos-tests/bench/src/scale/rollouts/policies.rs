//! Policies for one service of the [`super::mesh`]: eight categories that harm its calls, and eight that do not.
use serde_json::{Value, json};

use crate::scale::topology::service_name;

/// The categories of bad policies.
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

/// Builds a permission that denies the callers with this prefix.
#[must_use]
pub fn denial(service: usize, callers: &str) -> Value {
    inbound(
        "MeshTrafficPermission",
        service,
        json!({"deny": [{"spiffeID": {"type": "Prefix", "value": callers}}]}),
    )
}

/// Returns the category index (0 to 7) of policy `number`. The categories rotate, so that a run with four or six services tests every
/// category with every protocol.
fn sort(number: usize) -> usize {
    (number + number / BAD.len()) % BAD.len()
}

/// Builds a bad policy, and returns it with its category.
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

/// Whether the message of a rollback names the effect of a bad policy of this category, at this service.
#[must_use]
pub fn is_own_effect(category: &str, service: usize, message: &str) -> bool {
    let (name, has) = (service_name(service), |part: &str| message.contains(part));
    let is_own = has(&format!(" to {name}"));
    match BAD.iter().position(|known| *known == category) {
        Some(7) => has(&format!("Envoy refused the configuration of {name}-0")),
        Some(5) => is_own && (has(" ms or longer") || has(" were slow")),
        // Whether a denied or limited call counts as refused or as failed depends on the protocol.
        Some(2 | 6) => is_own && (has(" were refused (") || has(" failed (")),
        _ => is_own && has(" failed ("),
    }
}

/// Builds a good policy, and returns it with its category.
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

fn tcp_route(service: usize, backends: Value) -> Value {
    let rule = json!({"default": {"backendRefs": backends}});
    policy(
        "MeshTCPRoute",
        service,
        json!({"to": [{"targetRef": target(service), "rules": [rule]}]}),
    )
}

/// Builds a route backend that points to the service `name` in zone east. Other zones cannot reach that service.
fn backend(name: &str, service: usize, weight: u32) -> Value {
    let port = usize::from(ursa_harness::mesh::topology::port::INBOUND) + service;
    json!({"kind": "MeshService", "labels": {"kuma.io/display-name": name}, "port": port, "weight": weight})
}

fn connection_rate(service: usize, connections: u32) -> Value {
    let rate = json!({"local": {"tcp": {"connectionRate": {"num": connections, "interval": "1s"}}}});
    inbound("MeshRateLimit", service, rate)
}

/// Like [`bad`], for a TCP service. No policy can delay a TCP connection, so a denying permission replaces the delay.
#[must_use]
pub fn bad_for_tcp(number: usize, service: usize) -> (&'static str, Value) {
    let (own, nobody) = (backend(&service_name(service), service, 80), backend("nobody", service, 20));
    let policy = match sort(number) {
        0 => outbound("MeshTimeout", service, json!({"idleTimeout": "20ms"})),
        1 => tcp_route(service, json!([nobody])),
        3 => outbound("MeshCircuitBreaker", service, json!({"connectionLimits": {"maxConnections": 1}})),
        4 => tcp_route(service, json!([own, nobody])),
        5 => return bad(2, service),
        6 => connection_rate(service, 2),
        _ => return bad(number, service),
    };
    (BAD[sort(number)], policy)
}

/// Like [`good`], for a TCP service.
#[must_use]
pub fn good_for_tcp(number: usize, service: usize) -> (&'static str, Value) {
    let (sort_name, for_http) = good(number, service);
    let policy = match sort(number) {
        0 => outbound("MeshTimeout", service, json!({"idleTimeout": "8s"})),
        1 => {
            let policy = outbound("MeshTimeout", service, json!({"connectionTimeout": "8s"}));
            return ("a long time to connect", policy);
        }
        3 => outbound("MeshCircuitBreaker", service, json!({"connectionLimits": {"maxConnections": 500}})),
        4 => outbound("MeshRetry", service, json!({"tcp": {"maxConnectAttempt": 2}})),
        6 => connection_rate(service, 1000),
        7 => inbound("MeshTimeout", service, json!({"idleTimeout": "8s"})),
        _ => for_http,
    };
    (sort_name, policy)
}
