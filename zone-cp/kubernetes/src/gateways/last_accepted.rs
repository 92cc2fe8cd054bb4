//! Remembers the listeners with which a Gateway was last accepted.
//!
//! A MeshGateway does not have the `allowedRoutes` and `certificateRefs` of its listeners. So the zone stores the Gateway's
//! `spec.listeners` in a separate Config resource. That Config is a ConfigMap in the control plane's namespace, so it survives a restart,
//! and the Gateway's owner cannot edit it.

use kube::api::DynamicObject;
use serde_json::json;
use ursa_model::{
    Kind, Resource, ResourceKey,
    hash::hashed,
    kind::mesh_gateway::{Listener, MeshGateway},
};
use ursa_state::{Put, View};

use super::OWNER;
use crate::{
    gateway_api::{
        self, List,
        gateway::{GatewaySpec, ListenerSpec},
    },
    objects::Installation,
    routes::put,
};

fn key(owner: &str) -> Option<ResourceKey> {
    ResourceKey::new(Kind::Config, "", &hashed("", "gateway-listeners", &[owner])).ok()
}

/// Builds the Config that holds the `spec.listeners` of a Gateway. `owner` is the value of [`OWNER`].
pub(super) fn record(owner: &str, listeners: &List<ListenerSpec>, place: &Installation) -> Option<Put> {
    Some(put(
        key(owner)?,
        json!({"config": listeners.written().to_string()}),
        &[(OWNER, owner)],
        place,
    ))
}

/// Returns the `spec.listeners` with which a Gateway was last accepted. `stored` is its MeshGateway.
///
/// Earlier releases did not store the accepted listeners in a Config resource. If that Config is missing, this function returns the
/// Gateway's current listeners, limited to those that the MeshGateway also has.
pub(super) fn listeners(gateway: &DynamicObject, stored: &Resource, view: &View) -> List<ListenerSpec> {
    let recorded = || {
        let record = view.get(&key(stored.label(OWNER)?)?)?;
        serde_json::from_str(record.spec.to_value()["config"].as_str()?).ok()
    };
    recorded().unwrap_or_else(|| {
        let served = stored.spec::<MeshGateway>().map(|spec| spec.listeners).unwrap_or_default();
        let is_same = |spec: &ListenerSpec, served: &Listener| {
            (&spec.name, spec.port, &spec.hostname) == (&served.name, served.port, &served.hostname)
                && json!(served.protocol) == spec.protocol
        };
        let is_served = |spec: &ListenerSpec| served.iter().any(|served| is_same(spec, served));
        let GatewaySpec { mut listeners, .. } = gateway_api::spec(gateway);
        listeners.0.retain(|listener| listener.read.as_ref().is_ok_and(is_served));
        listeners
    })
}
