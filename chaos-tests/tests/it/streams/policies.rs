//! The policies that come and go while the streams are open.

use std::path::Path;

use serde_json::{Value, json};
use ursa_harness::clouds::proxies::resource;

use super::held::{GRPC, TCP, WEBSOCKET};

/// The port at which a MeshMetric makes the backend's sidecar listen.
pub const METRICS_PORT: u64 = 5670;

/// Returns a permission for these workloads of the zone `west`.
pub fn allow(name: &str, workloads: &[&str]) -> Value {
    let caller =
        |workload| json!({"spiffeID": {"type": "Exact", "value": format!("spiffe://default.west.mesh.local/workload/{workload}")}});
    let allow = Vec::from_iter(workloads.iter().map(caller));
    permission(name, json!({"allow": allow}))
}

/// Returns a permission for the backend.
pub fn permission(name: &str, conf: Value) -> Value {
    let mut spec = json!({"targetRef": {"kind": "Dataplane", "labels": {"kuma.io/workload": "backend"}}, "rules": [{}]});
    spec["rules"][0]["default"] = conf;
    resource("MeshTrafficPermission", name, spec)
}

/// Returns another service of the backend's instances.
pub fn second_service() -> Value {
    let selector = json!({"meshService": {"matchLabels": {"kuma.io/display-name": "backend"}}});
    resource(
        "MeshMultiZoneService",
        "second",
        json!({"selector": selector, "ports": [{"port": TCP, "appProtocol": "tcp"}]}),
    )
}

/// Returns two policies that log the incoming and the outgoing calls of all proxies. Each line is `in` or `out`, and the path.
pub fn logs(file: &Path) -> [Value; 2] {
    let log = |side: &str| {
        let format = json!({"type": "Plain", "plain": format!("{side} %REQ(:PATH)%")});
        json!({"backends": [{"type": "File", "file": {"path": file, "format": format}}]})
    };
    [
        resource("MeshAccessLog", "in", json!({"rules": [{"default": log("in")}]})),
        resource(
            "MeshAccessLog",
            "out",
            json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": log("out")}]}),
        ),
    ]
}

/// Returns policies of every kind, each with the backend's ports whose streams it closes when it comes or, unless it is a denial, goes.
pub fn one_of_each_kind(folder: &Path) -> Vec<(Value, Vec<u16>)> {
    let backend = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend", "kuma.io/zone": "west"}});
    let of_backend = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": "backend"}});
    let section = |target: &Value, name: &str| {
        let mut target = target.clone();
        target["sectionName"] = json!(name);
        target
    };
    let to = |conf: Value| json!({"to": [{"targetRef": backend, "default": conf}]});
    let at = |target: Value, conf: Value| json!({"targetRef": target, "rules": [{"default": conf}]});
    let rules = |conf: Value| at(of_backend.clone(), conf);
    let route = |name: &str, rule: Value| json!({"to": [{"targetRef": section(&backend, name), "rules": [rule]}]});
    let all_zones =
        |port: u16| json!({"backendRefs": [{"kind": "MeshMultiZoneService", "labels": {"kuma.io/display-name": "backend"}, "port": port}]});
    let admin = json!({"type": "PathPrefix", "value": "/admin"});
    let timeouts =
        json!({"connectionTimeout": "9s", "idleTimeout": "2h", "http": {"requestHeadersTimeout": "50s", "streamIdleTimeout": "2h"}});
    let rate = json!({"num": 10_000, "interval": "1s"});
    let provider = json!({"name": "a", "issuer": "https://a.example", "audiences": ["shop"], "jwks": {"uri": "https://127.0.0.1:1/keys"}});
    let optional = json!([{"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "token": "Optional"}]);
    let zipkin = json!({"type": "Zipkin", "zipkin": {"url": "http://127.0.0.1:9411/api/v2/spans"}});
    let patch = |modification: Value| json!({"targetRef": of_backend, "default": {"appendModifications": [modification]}});
    let change = |path: &str, value: Value| json!({"operation": "Patch", "jsonPatches": [{"op": "add", "path": path, "value": value}]});
    let mut of_listener = change("/perConnectionBufferLimitBytes", json!(65_536));
    of_listener["match"] = json!({"name": "self_inbound_dp_grpc"});
    let listeners = json!([{"name": "web", "port": 8443, "protocol": "HTTP"}]);
    let harmless = [
        ("MeshTimeout", to(timeouts.clone())),
        ("MeshTimeout", json!({"rules": [{"default": timeouts}]})),
        ("MeshRetry", to(json!({"tcp": {"maxConnectAttempt": 2}, "http": {"numRetries": 1}}))),
        ("MeshCircuitBreaker", to(json!({"connectionLimits": {"maxConnections": 500}}))),
        ("MeshHealthCheck", to(json!({"interval": "1m", "tcp": {}}))),
        ("MeshLoadBalancingStrategy", to(json!({"loadBalancer": {"type": "Maglev"}}))),
        (
            "MeshFaultInjection",
            rules(json!({"http": [{"delay": {"value": "1ms", "percentage": 100}}]})),
        ),
        (
            "MeshRateLimit",
            rules(json!({"local": {"http": {"requestRate": rate}, "tcp": {"connectionRate": rate}}})),
        ),
        ("MeshGlobalRateLimit", rules(json!({"http": {"requestRate": rate}}))),
        (
            "MeshHTTPRoute",
            route("http", json!({"matches": [{"path": admin}], "default": all_zones(WEBSOCKET)})),
        ),
        ("MeshTCPRoute", route("tcp", json!({"default": all_zones(TCP)}))),
        (
            "MeshJWT",
            at(
                section(&of_backend, "http"),
                json!({"providers": [provider], "requirements": optional}),
            ),
        ),
        ("MeshTrace", json!({"default": {"backends": [zipkin]}})),
        (
            "MeshMetric",
            json!({"targetRef": of_backend, "default": {"backends": [{"type": "Prometheus", "prometheus": {"port": METRICS_PORT, "path": "/metrics"}}]}}),
        ),
        ("MeshPassthrough", json!({"default": {"passthroughMode": "None"}})),
        (
            "MeshGateway",
            json!({"targetRef": {"kind": "Dataplane", "labels": {"kuma.io/workload": "edge"}}, "listeners": listeners}),
        ),
        ("MeshProxyPatch", patch(json!({"cluster": change("/connectTimeout", json!("3s"))}))),
    ];
    let deny = |port: &str, entry: Value| at(section(&of_backend, port), json!({"deny": [entry]}));
    let closing = [
        (
            "MeshTrafficPermission",
            deny("http", json!({"path": {"type": "Prefix", "value": "/admin"}})),
            vec![WEBSOCKET],
        ),
        ("MeshTLS", rules(json!({"mode": "Permissive"})), vec![WEBSOCKET, GRPC, TCP]),
        ("MeshProxyPatch", patch(json!({"listener": of_listener})), vec![GRPC]),
    ];
    let all = harmless.into_iter().map(|(kind, spec)| (kind, spec, Vec::new())).chain(closing);
    let all = all.map(|(kind, spec, closed)| (resource(kind, "passing", spec), closed));
    all.chain(logs(&folder.join("passing.log")).map(|log| (log, Vec::new()))).collect()
}
