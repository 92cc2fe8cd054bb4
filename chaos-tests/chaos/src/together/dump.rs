//! The listeners, routes, clusters and endpoints that an Envoy runs, in a form that two moments can be compared in.
//!
//! Source: Envoy's `envoy/admin/v3/config_dump_shared.proto`.
use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use ursa_harness::envoy_admin::EnvoyAdmin;

use super::model::{list, text};

/// The type under which a dump has the endpoints of a cluster.
pub const ENDPOINTS: &str = "Endpoints";
const LISTENER: &str = "Listener";
const ROUTES: &str = "RouteConfiguration";
/// The type of the network filters that travel apart from their listener.
const FILTER: &str = "TypedExtensionConfig";
/// The fields that follow measured round trips or health, and not policies.
const MEASURED: [&str; 4] = [
    "connect_timeout",
    "connection_keepalive",
    "health_status",
    "initial_stream_window_size",
];
/// For each type of resource: its list in Envoy's config dump, and the JSON pointer to the resource in an item of that list.
const PARTS: [(&str, &str, &str); 5] = [
    (LISTENER, "dynamic_listeners", "/active_state/listener"),
    (FILTER, "ecds_filters", "/ecds_filter"),
    ("Cluster", "dynamic_active_clusters", "/cluster"),
    (ROUTES, "dynamic_route_configs", "/route_config"),
    (ENDPOINTS, "dynamic_endpoint_configs", "/endpoint_config"),
];

/// The type and the name of an Envoy resource.
pub type ResourceName = (String, String);

/// The active resources of one Envoy.
#[derive(Clone, Debug, Default)]
pub struct EnvoyConfigDump(BTreeMap<ResourceName, Value>);

impl EnvoyConfigDump {
    /// Reads the configuration of an Envoy.
    pub async fn of(admin: &EnvoyAdmin) -> anyhow::Result<Self> {
        let (mut whole, mut resources) = (admin.config_dump().await?, BTreeMap::new());
        remove_measured(&mut whole);
        for (kind, part, pointer) in PARTS {
            let items = list(&whole["configs"]).iter().flat_map(|config| list(&config[part]));
            for resource in items.filter_map(|item| item.pointer(pointer)) {
                let (name, content) = match kind {
                    ENDPOINTS => (text(&resource["cluster_name"]), sorted_endpoints(resource)),
                    _ => (text(&resource["name"]), resource.clone()),
                };
                // The first call to a destination that is loaded on demand leaves such a cluster behind.
                if !name.contains("wanted:") {
                    resources.insert((kind.to_owned(), name.to_owned()), content);
                }
            }
        }
        // Envoy also lists the filters and routes of replaced chains, until their drain time ends.
        let mut dump = Self(resources);
        dump.keep_named(FILTER, &[LISTENER], "name");
        dump.keep_named(ROUTES, &[LISTENER, FILTER], "route_config_name");
        Ok(dump)
    }

    /// Removes each resource of type `kind`, unless a resource of one of the types `users` has its name in `field`.
    fn keep_named(&mut self, kind: &str, users: &[&str], field: &str) {
        let users = self.0.iter().filter(|((own, _), _)| users.contains(&own.as_str()));
        let text: String = users.map(|(_, user)| user.to_string()).collect();
        self.0
            .retain(|(own, name), _| own != kind || text.contains(&format!("\"{field}\":\"{name}\"")));
    }

    /// Returns the resources that only one of the dumps has, or that differ.
    pub fn changed(&self, later: &Self) -> BTreeSet<ResourceName> {
        let names = self.0.keys().chain(later.0.keys());
        names.filter(|name| self.0.get(name) != later.0.get(name)).cloned().collect()
    }

    /// Describes the first difference in one resource.
    pub fn difference(&self, later: &Self, name: &ResourceName) -> String {
        let [before, after] = [self, later].map(|dump| dump.0.get(name).unwrap_or(&Value::Null));
        format!("{} {}{}", name.0, name.1, first_difference(before, after))
    }
}

fn remove_measured(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| !MEASURED.contains(&name.as_str()));
            fields.values_mut().for_each(remove_measured);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_measured),
        _ => {}
    }
}

/// Lists each endpoint with its locality. Envoy keeps endpoints in the order of their arrival, which means nothing.
fn sorted_endpoints(assignment: &Value) -> Value {
    let mut endpoints = Vec::new();
    for group in list(&assignment["endpoints"]) {
        for endpoint in list(&group["lb_endpoints"]) {
            let mut one = group.clone();
            one["lb_endpoints"] = endpoint.clone();
            one.sort_all_objects();
            endpoints.push(one);
        }
    }
    endpoints.sort_by_cached_key(Value::to_string);
    endpoints.into()
}

fn first_difference(before: &Value, after: &Value) -> String {
    let inner = match (before, after) {
        (Value::Object(one), Value::Object(other)) => {
            let name = one.keys().chain(other.keys()).find(|name| before[name] != after[name]);
            name.map(|name| format!("/{name}{}", first_difference(&before[name], &after[name])))
        }
        (Value::Array(one), Value::Array(other)) => {
            let index = (0..one.len().max(other.len())).find(|index| before[index] != after[index]);
            index.map(|index| format!("/{index}{}", first_difference(&before[index], &after[index])))
        }
        _ => None,
    };
    inner.unwrap_or_else(|| format!(": {:.300} became {:.300}", before.to_string(), after.to_string()))
}
