//! Generates a MeshMultiZoneService for each group of services that have the label `ursa.io/multi-zone`.
//!
//! The MeshMultiZoneService is an ordinary resource, so it also works with the ingresses of Kuma zones and of zones on older releases.
//! Every node runs the pure function [`wanted`] when a labelled service changes, and the leader stores the result.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::BoxFuture;
use serde_json::json;
use tracing::debug;
use ursa_backend::ApiBackend;
use ursa_model::{
    Kind, Labels, Resource, ResourceKey, Timestamp,
    kind::mesh_service::{MAX_PORTS, MeshService},
    labels::{self, WritingControlPlane},
    service_labels::{MULTI_ZONE, MULTI_ZONE_GENERATOR, MULTI_ZONE_NAMESPACE, MULTI_ZONE_SERVICE, MultiZoneServiceKey, conflict_order},
};
use ursa_plane::ControlPlane;
use ursa_runtime::{Backoff, CancellationToken};
use ursa_state::{
    Changeset, CommitCondition, PutOp, RequestId, Revision, StoreView, WriteOp, WritePrecondition,
    events::{EventReason, EventRecorder, NewEvent},
};

/// Maximum number of resources in one changeset. The remaining resources are written in the next changeset.
const AT_ONCE: usize = 500;

/// The writes that make the generated MeshMultiZoneServices match the labelled services.
#[derive(Debug, Default)]
struct Corrections {
    ops: Vec<WriteOp>,
    /// The labelled services that could not be added to a MeshMultiZoneService, each with the reason.
    left_out: BTreeSet<(ResourceKey, String)>,
}

fn wanted(view: &StoreView) -> Corrections {
    let mut wanted = Corrections::default();
    let mut groups: BTreeMap<(&str, MultiZoneServiceKey<'_>), Vec<&Resource>> = BTreeMap::new();
    for service in view
        .list(Kind::MeshService)
        .filter(|service| service.label(MULTI_ZONE) == Some("true"))
    {
        match MultiZoneServiceKey::of_service(service) {
            Some(group) => groups.entry((service.mesh(), group)).or_default().push(service),
            None => {
                let why = format!("it needs the label {MULTI_ZONE_NAMESPACE} with its namespace, which an upgraded zone sets by itself");
                wanted.left_out.insert((service.key.clone(), why));
            }
        }
    }
    let generate = |((mesh, group), services)| generated(mesh, group, services, &mut wanted.left_out);
    let puts = groups
        .into_iter()
        .filter_map(generate)
        .filter(|put| put.owner.as_ref().is_some_and(|mesh| view.get(mesh).is_some()));
    let puts: BTreeMap<ResourceKey, PutOp> = puts.map(|put| (put.key.clone(), put)).collect();
    let stored = view.list(Kind::MeshMultiZoneService);
    let gone = stored.filter(|stored| MultiZoneServiceKey::of_generated(stored).is_some() && !puts.contains_key(&stored.key));
    wanted.ops.extend(gone.map(|stored| WriteOp::delete(stored.key.clone())));
    let differs = |put: &PutOp| {
        view.get(&put.key)
            .is_none_or(|stored| stored.labels != put.labels || stored.spec != put.spec)
    };
    wanted.ops.extend(puts.into_values().filter(differs).map(WriteOp::Put));
    wanted
}

/// Builds the MeshMultiZoneService for a group of services, with the ports of all of them. If several services have the same port, the
/// first one by [`conflict_order`] decides the port's protocol.
fn generated(
    mesh: &str,
    group: MultiZoneServiceKey<'_>,
    mut services: Vec<&Resource>,
    left_out: &mut BTreeSet<(ResourceKey, String)>,
) -> Option<PutOp> {
    services.sort_by_cached_key(|service| conflict_order(service));
    let is_exported = services.iter().any(|service| service.label(labels::EXPORTED) == Some("true"));
    let mut protocols: BTreeMap<u32, String> = BTreeMap::new();
    for service in services {
        let Ok(MeshService { ports, .. }) = service.spec() else { continue };
        let conflict = ports.iter().find_map(|port| {
            let other = protocols.get(&port.port).filter(|other| **other != port.app_protocol)?;
            Some(format!(
                "its port {} uses {}, but {other} in another zone",
                port.port, port.app_protocol
            ))
        });
        let added = ports.iter().filter(|port| !protocols.contains_key(&port.port)).count();
        let too_many = (protocols.len() + added > MAX_PORTS).then(|| format!("the zones would have more than {MAX_PORTS} different ports"));
        match conflict.or(too_many) {
            Some(why) => drop(left_out.insert((service.key.clone(), why))),
            None => protocols.extend(ports.into_iter().map(|port| (port.port, port.app_protocol))),
        }
    }
    let ports = Vec::from_iter(
        protocols
            .iter()
            .map(|(port, protocol)| json!({"port": port, "appProtocol": protocol})),
    );
    let spec = json!({"selector": {"meshService": {"matchLabels": group.selector()}}, "ports": ports});
    let own = [
        (labels::MANAGED_BY, MULTI_ZONE_GENERATOR),
        (MULTI_ZONE_SERVICE, group.name),
        (MULTI_ZONE_NAMESPACE, group.namespace),
    ];
    let own = own.into_iter().chain(is_exported.then_some((labels::EXPORTED, "true")));
    let own: Labels = own.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
    let (kind, name) = (Kind::MeshMultiZoneService, group.resource_name());
    Some(PutOp {
        key: ResourceKey::new(kind, mesh, &name).ok()?,
        labels: labels::computed(WritingControlPlane::Global, kind, mesh, &name, own, None),
        spec: (kind.descriptor().canonical)(spec).ok()?,
        status: None,
        owner: ResourceKey::mesh_itself(mesh).ok(),
        expect: WritePrecondition::Any,
    })
}

/// Whether any input of [`wanted`] has changed after `revision`.
fn inputs_changed(view: &StoreView, revision: Revision) -> bool {
    let Ok(revisions) = view.changes_since(revision) else { return true };
    let changes = revisions
        .flat_map(|revision| &revision.changes)
        .filter(|change| !change.is_of_instances());
    let mut resources = changes.flat_map(|change| change.before.iter().chain(&change.after));
    resources.any(|resource| match resource.kind() {
        Kind::MeshService => resource.label(MULTI_ZONE).is_some(),
        kind => matches!(kind, Kind::Mesh | Kind::MeshMultiZoneService),
    })
}

/// Keeps the generated resources up to date until cancelled.
pub(crate) fn run(plane: ControlPlane, events: EventRecorder, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut views = plane.store.subscribe_if(inputs_changed);
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
        let (mut looked, mut is_due, mut reported) = (0, true, BTreeSet::new());
        loop {
            let view = views.borrow_and_update().clone();
            if is_due || inputs_changed(&view, looked) {
                let Corrections { ops, left_out } = wanted(&view);
                for (key, why) in left_out.difference(&reported) {
                    let message = format!("it does not join the services of other zones: {why}");
                    events.record(NewEvent::new(EventReason::ResourceRefused, key.into(), message));
                }
                (is_due, reported) = (!ops.is_empty(), left_out);
            }
            looked = view.revision();
            drop(view);
            match is_due {
                true => drop(cancel.run_until_cancelled(store(&plane)).await),
                false => backoff.reset(),
            }
            // A follower also keeps retrying until the store has the expected resources, because it may become the leader and must then
            // write them.
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                changed = views.changed() => if changed.is_err() { return },
                _ = backoff.wait(&cancel), if is_due => {}
            }
        }
    })
}

/// Writes the pending changes to the generated MeshMultiZoneServices, if this node is the leader.
async fn store(plane: &ControlPlane) {
    let Some((catalog, term)) = plane.lead().await else { return };
    let ops = Vec::from_iter(wanted(&catalog.durable).ops.into_iter().take(AT_ONCE));
    if ops.is_empty() {
        return;
    }
    let mut set = Changeset::each(RequestId(uuid::Uuid::new_v4().as_u128()), Timestamp::now(), ops);
    set.actor = MULTI_ZONE_GENERATOR.to_owned();
    if let Err(error) = plane.propose_on(CommitCondition::Leader { term }, set).await {
        debug!(%error, "multi-zone services are not stored yet");
    }
}

#[cfg(test)]
mod tests {
    use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
    use serde_json::Value;
    use ursa_model::service_labels::EXPORT;
    use ursa_state::StoreState;

    use super::*;

    fn put(key: ResourceKey, labels: Value, spec: Value) -> WriteOp {
        WriteOp::Put(PutOp {
            key,
            labels: serde_json::from_value(labels).unwrap(),
            spec,
            status: None,
            owner: None,
            expect: WritePrecondition::Any,
        })
    }

    /// Builds a write of a service `web` whose multi-zone namespace label is `shop`. `namespace` is its real Kubernetes namespace.
    fn web(zone: &str, namespace: Option<&str>, ports: &[(u32, &str)]) -> WriteOp {
        let mut labels = json!({labels::DISPLAY_NAME: "web", labels::ZONE: zone, MULTI_ZONE: "true", MULTI_ZONE_NAMESPACE: "shop"});
        if let Some(namespace) = namespace {
            labels[labels::K8S_NAMESPACE] = namespace.into();
        }
        let ports = Vec::from_iter(ports.iter().map(|(port, protocol)| json!({"port": port, "appProtocol": protocol})));
        put(
            ResourceKey::new(Kind::MeshService, "default", zone).unwrap(),
            labels,
            json!({"ports": ports}),
        )
    }

    #[test]
    fn oldest_export_decides_the_protocol_even_if_its_service_came_later() {
        let exported = |zone: &str, year: u16, protocol: &str| {
            let WriteOp::Put(mut put) = web(zone, None, &[(80, protocol)]) else {
                unreachable!()
            };
            let export = URL_SAFE_NO_PAD.encode(json!({"created": format!("{year}-01-01T00:00:00Z")}).to_string());
            put.labels.insert(format!("{}0", EXPORT.prefix), format!("x{export}x"));
            WriteOp::Put(put)
        };
        let view = StoreState::default().view().preview(vec![exported("a", 2027, "tcp")]).unwrap().0;
        let view = view.preview(vec![exported("b", 2026, "http")]).unwrap().0;
        assert_eq!(Vec::from_iter(wanted(&view).left_out.iter().map(|(key, _)| key.name())), ["a"]);
    }

    #[test]
    fn services_of_one_name_and_namespace_get_one_resource_while_they_exist() {
        let after = |view: &StoreView, ops: Vec<WriteOp>| view.preview(ops).unwrap().0;
        let services = vec![
            web("a", Some("shop"), &[(80, "http")]),
            web("b", None, &[(80, "http"), (81, "grpc")]),
            web("c", None, &[(80, "tcp"), (82, "tcp")]),
            web("d", Some("other"), &[(83, "tcp")]),
        ];
        let mesh = put(ResourceKey::mesh_itself("default").unwrap(), json!({}), json!({}));
        let view = after(StoreState::default().view(), services.clone());
        assert_eq!(wanted(&view).ops, [], "there is no mesh yet");
        let view = after(&view, vec![mesh]);
        let Corrections { ops, left_out } = wanted(&view);
        assert_eq!(Vec::from_iter(left_out.iter().map(|(key, _)| key.name())), ["c", "d"]);
        let [WriteOp::Put(generated)] = ops.as_slice() else {
            panic!("{ops:?}")
        };
        assert_eq!(
            generated.spec["ports"],
            json!([{"port": 80, "appProtocol": "http"}, {"port": 81, "appProtocol": "grpc"}])
        );
        let view = after(&view, ops.clone());
        assert_eq!(wanted(&view).ops, []);
        let view = after(
            &view,
            services.iter().map(|service| WriteOp::delete(service.key().clone())).collect(),
        );
        assert_eq!(wanted(&view).ops, [WriteOp::delete(generated.key.clone())]);
    }
}
