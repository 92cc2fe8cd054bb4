//! Sets the limits at which Envoy refuses new work, so that the kernel does not kill it and all its
//! connections. Source: Envoy, "Overload manager", and "Configuring Envoy as an edge proxy".

use serde_json::{Value, json};

/// Connection limit of a gateway, from Envoy's own example of an edge proxy.
const MAX_GATEWAY_CONNECTIONS: u64 = 50_000;
/// Memory budget for each gateway connection, in bytes. An idle connection with TLS and HTTP/2 takes 37 KB.
const CONNECTION_BYTES: u64 = 64 * 1024;
/// Percent of the container's memory for Envoy's heap. The sidecar process and the stacks need the rest.
const HEAP_PERCENT: u64 = 95;
/// Envoy's overload actions, each with the share of the heap limit at which it starts.
const ACTIONS: [(&str, f64); 3] = [
    ("shrink_heap", 0.9),
    ("stop_accepting_connections", 0.98),
    ("stop_accepting_requests", 0.98),
];
const HEAP: &str = "envoy.resource_monitors.fixed_heap";

/// Builds the field `overload_manager` of the bootstrap; `None` if nothing is limited. `memory` is in bytes, and 0 means no limit.
pub(super) fn manager(is_gateway: bool, memory: u64) -> Option<Value> {
    let (mut monitors, mut actions) = (Vec::new(), Vec::new());
    // Anybody can connect to a gateway, and could use up its file descriptors.
    if is_gateway {
        let connections = match memory / CONNECTION_BYTES {
            0 => MAX_GATEWAY_CONNECTIONS,
            fit => fit.min(MAX_GATEWAY_CONNECTIONS),
        };
        monitors.push(json!({
            "name": "envoy.resource_monitors.global_downstream_max_connections",
            "typed_config": {
                "@type": "type.googleapis.com/envoy.extensions.resource_monitors.downstream_connections.v3.DownstreamConnectionsConfig",
                "max_active_downstream_connections": connections,
            },
        }));
    }
    if let heap @ 1.. = memory / 100 * HEAP_PERCENT {
        monitors.push(json!({
            "name": HEAP,
            "typed_config": {
                "@type": "type.googleapis.com/envoy.extensions.resource_monitors.fixed_heap.v3.FixedHeapConfig",
                "max_heap_size_bytes": heap.to_string(),
            },
        }));
        actions.extend(ACTIONS.map(|(action, share)| {
            json!({"name": format!("envoy.overload_actions.{action}"), "triggers": [{"name": HEAP, "threshold": {"value": share}}]})
        }));
    }
    (!monitors.is_empty()).then(|| json!({"resource_monitors": monitors, "actions": actions}))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_gateway_takes_only_the_connections_that_fit_into_its_memory() {
        for (memory, limit) in [(512 << 20, 8192), (64 << 30, 50_000), (0, 50_000)] {
            let manager = super::manager(true, memory).unwrap();
            assert_eq!(
                manager["resource_monitors"][0]["typed_config"]["max_active_downstream_connections"],
                limit
            );
        }
    }
}
