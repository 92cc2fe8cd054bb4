//! Remembers the listeners with which a Gateway was last accepted.
//!
//! A MeshGateway lacks the `allowedRoutes` and `certificateRefs` of its listeners, so the zone stores their spec in a Config beside it. That Config is a
//! ConfigMap in the namespace of the installation: it survives a restart, and the Gateway's owner cannot edit it.

use kube::api::DynamicObject;
use serde_json::{Value, json};
use ursa_model::{Kind, Resource, ResourceKey, hash::hashed};
use ursa_state::{Put, View};

use super::OWNER;
use crate::{
    objects::Installation,
    routes::{put, rules::items},
};

fn key(owner: &str) -> Option<ResourceKey> {
    ResourceKey::new(Kind::Config, "", &hashed("", "gateway-listeners", &[owner])).ok()
}

/// Builds the Config that holds the `spec.listeners` of a Gateway. `owner` is the value of [`OWNER`].
pub(super) fn record(owner: &str, listeners: &Value, place: &Installation) -> Option<Put> {
    Some(put(key(owner)?, json!({"config": listeners.to_string()}), &[(OWNER, owner)], place))
}

/// Returns the `spec.listeners` with which a Gateway was last accepted. `stored` is its MeshGateway.
///
/// Earlier versions wrote no record. Without one, this returns the present listeners that the MeshGateway already serves.
pub(super) fn listeners(gateway: &DynamicObject, stored: &Resource, view: &View) -> Value {
    let recorded = || {
        let record = view.get(&key(stored.label(OWNER)?)?)?;
        serde_json::from_str::<Value>(record.spec.to_value()["config"].as_str()?).ok()
    };
    recorded().unwrap_or_else(|| {
        let spec = stored.spec.to_value();
        let is_served = |listener: &&Value| {
            let is_same = |served: &Value| {
                ["name", "port", "protocol", "hostname"]
                    .iter()
                    .all(|field| served[*field] == listener[*field])
            };
            items(&spec["listeners"]).iter().any(is_same)
        };
        items(&gateway.data["spec"]["listeners"])
            .iter()
            .filter(is_served)
            .cloned()
            .collect()
    })
}
