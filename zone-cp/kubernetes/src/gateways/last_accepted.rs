//! Remembers the listeners with which a Gateway was last accepted.
//!
//! A MeshGateway does not have the `allowedRoutes` and `certificateRefs` of its listeners. So the zone stores the Gateway's
//! `spec.listeners` in a separate Config resource. That Config is a ConfigMap in the control plane's namespace, so it survives a restart,
//! and the Gateway's owner cannot edit it.

use kube::api::DynamicObject;
use serde_json::json;
use ursa_model::{
    Resource, ResourceKey,
    kind::mesh_gateway::{GatewayListener, MeshGateway},
};
use ursa_state::{
    PutOp, StoreView,
    records::{self, InternalRecordKind, StoredRecord, UnreadableRecord},
};

use super::OWNER;
use crate::{
    gateway_api::{
        self, List, Part,
        gateway::{GatewaySpec, ListenerSpec},
    },
    objects::Installation,
    routes::put,
};

/// The listeners with which a Gateway was last accepted.
#[derive(serde::Deserialize)]
pub(super) struct Accepted(Vec<Part<ListenerSpec>>);

impl StoredRecord for Accepted {
    const KIND: InternalRecordKind = InternalRecordKind::GatewayListeners;
}

fn name(owner: &str) -> String {
    Accepted::KIND.hashed("", &[owner])
}

/// Builds the Config that holds the `spec.listeners` of a Gateway. `owner` is the value of [`OWNER`].
pub(super) fn record(owner: &str, listeners: &List<ListenerSpec>, place: &Installation) -> Option<PutOp> {
    Some(put(
        records::key(&name(owner))?,
        json!({"config": listeners.written().to_string()}),
        &[(OWNER, owner)],
        place,
    ))
}

/// Returns the `spec.listeners` with which a Gateway was last accepted. `stored` is its MeshGateway.
///
/// Earlier releases did not store the accepted listeners in a Config resource. If that Config is missing, this function returns the
/// Gateway's current listeners, limited to those that the MeshGateway also has.
pub(super) fn listeners(gateway: &DynamicObject, stored: &Resource, view: &StoreView) -> Result<List<ListenerSpec>, UnreadableRecord> {
    if let Some(Accepted(listeners)) = Accepted::load(view, &name(stored.label(OWNER).unwrap_or_default()))? {
        return Ok(List(listeners));
    }
    let served = stored.spec::<MeshGateway>().map(|spec| spec.listeners).unwrap_or_default();
    let is_same = |spec: &ListenerSpec, served: &GatewayListener| {
        (&spec.name, spec.port, &spec.hostname) == (&served.name, served.port, &served.hostname) && json!(served.protocol) == spec.protocol
    };
    let is_served = |spec: &ListenerSpec| served.iter().any(|served| is_same(spec, served));
    let GatewaySpec { mut listeners, .. } = gateway_api::spec(gateway);
    listeners.0.retain(|listener| listener.read.as_ref().is_ok_and(is_served));
    Ok(listeners)
}

/// Returns the key of a Gateway's record, if that record cannot be read.
pub(super) fn unreadable(owner: &str, view: &StoreView) -> Option<ResourceKey> {
    records::key(&Accepted::load(view, &name(owner)).err()?.name)
}
