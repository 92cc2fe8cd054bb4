//! Sets the limits at which Envoy refuses new work, so that the kernel does not kill it and all its
//! connections. Source: Envoy, "Overload manager", and "Configuring Envoy as an edge proxy".

use serde_json::{Value, json};
use ursa_zone_world::proxy::ProxyCapacity;

use super::Resources;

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
/// The shares of the heap limit between which Envoy resets the streams that buffer most: first those with 4 MiB, at last those with 32 KiB.
const RESETS: (f64, f64) = (0.6, 0.98);
/// Envoy tracks the streams that buffer at least 2^15 bytes, in eight classes of size.
const SMALLEST_TRACKED: u32 = 15;
/// Interval at which Envoy measures its heap. In the default of one second, downloads can fill the rest of the memory.
const REFRESH: &str = "0.25s";
/// From this memory limit on, the default interval is enough, and an idle Envoy wakes less often.
const AMPLE_MEMORY: u64 = 4 << 30;

/// Builds the field `overload_manager` of the bootstrap; `None` if nothing is limited.
pub(super) fn manager(is_gateway: bool, resources: &Resources) -> Option<Value> {
    let (mut monitors, mut actions) = (Vec::new(), Vec::new());
    let memory = resources.max_heap_size_bytes;
    // Anybody can connect to a gateway, and could use up its memory.
    let of_gateway = is_gateway.then_some(match memory / CONNECTION_BYTES {
        0 => MAX_GATEWAY_CONNECTIONS,
        fit => fit.min(MAX_GATEWAY_CONNECTIONS),
    });
    let open_files = Some(resources.max_open_files).filter(|files| *files > 0);
    let of_files = ProxyCapacity { memory: None, open_files }.connections();
    if let Some(connections) = of_gateway.into_iter().chain(of_files).min() {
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
        let scaled = json!({"scaling_threshold": RESETS.0, "saturation_threshold": RESETS.1});
        actions.push(json!({"name": "envoy.overload_actions.reset_high_memory_stream", "triggers": [{"name": HEAP, "scaled": scaled}]}));
    }
    let refresh = if (1..AMPLE_MEMORY).contains(&memory) { REFRESH } else { "1s" };
    let tracking = json!({"minimum_account_to_track_power_of_two": SMALLEST_TRACKED});
    (!monitors.is_empty())
        .then(|| json!({"refresh_interval": refresh, "resource_monitors": monitors, "actions": actions, "buffer_factory_config": tracking}))
}

#[cfg(test)]
mod tests {
    #[test]
    fn gateway_takes_only_the_connections_that_fit_into_its_memory_and_files() {
        for (max_heap_size_bytes, max_open_files, limit) in
            [(512 << 20, 1 << 20, 8192), (64 << 30, 0, 50_000), (0, 0, 50_000), (0, 1024, 341)]
        {
            let resources = super::Resources {
                max_heap_size_bytes,
                max_open_files,
            };
            let manager = super::manager(true, &resources).unwrap();
            assert_eq!(
                manager["resource_monitors"][0]["typed_config"]["max_active_downstream_connections"],
                limit
            );
        }
    }
}
