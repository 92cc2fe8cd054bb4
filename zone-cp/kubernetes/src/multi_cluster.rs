//! Keeps a ServiceImport for each service that some zone exports ([`super::export`]), and writes the status of this cluster's ServiceExports. The
//! CRDs of the Multi-Cluster Services API may be missing, and may be installed later.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::BoxFuture;
use k8s_openapi::{
    api::core::v1::{Namespace, Service},
    apimachinery::pkg::apis::meta::v1::Condition,
};
use kube::{
    Api, Client, Error, ResourceExt,
    api::{ApiResource, DeleteParams, DynamicObject, Patch, PatchParams},
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tokio::sync::mpsc;
use tracing::warn;
use ursa_backend::ApiBackend;
use ursa_model::{
    Kind, Resource,
    hash::hashed,
    kind::{
        mesh_multi_zone_service::MeshMultiZoneService,
        mesh_service::{MeshService, MeshServiceStatus},
    },
    labels::EXPORTED,
    service_labels::{MultiZoneServiceKey, conflict_order},
};
use ursa_plane::{ControlPlane, ControlPlaneProcess};
use ursa_runtime::{
    Backoff, CancellationToken,
    error::ErrorChain,
    lease::{Deadline, passed},
    tasks::TaskExitPolicy,
};
use ursa_state::StoreView;

use super::{
    MANAGER,
    export::{self, Export, Port},
    gateway_api,
    generated::is_ours,
    objects::Installation,
    routes::status::{Conditions, Status, now},
    service_routes::write_status,
    services,
    watch::{Access, Availability, Update, Watch},
};

const EXPORT: &str = "ServiceExport";
const IMPORT: &str = "ServiceImport";
const NAMESPACE: &str = "Namespace";
/// Label of the ServiceImports that this zone owns. The zone never changes the ServiceImports of another implementation.
const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
/// Annotation of a ServiceImport with the hash of what this zone wrote.
const HASH: &str = "ursa.io/content-hash";

/// The namespace and name of an object.
type Name = (String, String);

/// The spec of a ServiceImport.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ImportSpec<'a> {
    #[serde(flatten)]
    settings: &'a Map<String, Value>,
    ports: &'a [Port],
    ip_families: [&'static str; 1],
    ips: Vec<String>,
}

/// The status of a ServiceImport.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ImportStatus {
    clusters: Vec<ClusterStatus>,
    endpoint_slice_objects: String,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct ClusterStatus {
    cluster: String,
}

/// A service that some zone exports.
struct Import<'a> {
    merged: Export,
    /// The reasons of the conflicts between the exports.
    conflicts: Vec<&'static str>,
    /// The zones that export it, the oldest export first.
    zones: Vec<(&'a str, Membership)>,
    /// This Kubernetes cluster's own export of the service, if it exports the service.
    own: Option<(Export, Membership)>,
    /// The MeshMultiZoneService, once the global control plane has generated it.
    joined: Option<&'a Resource>,
}

/// Whether an exported service gets calls. It does only if the MeshMultiZoneService has each of its ports, with the same protocol
/// (`shared/policy/src/destinations.rs`).
#[derive(Debug, PartialEq)]
enum Membership {
    Joined,
    /// The global control plane has not added the service's ports yet.
    Pending,
    /// The service of another zone decides the protocol of this port.
    LeftOut {
        port: u32,
        own: String,
        other: String,
    },
}

impl Membership {
    fn of(service: &Resource, joined: Option<&Resource>) -> Self {
        let shared = joined.and_then(|joined| joined.spec::<MeshMultiZoneService>().ok());
        let (Ok(own), Some(shared)) = (service.spec::<MeshService>(), shared) else {
            return Self::Pending;
        };
        let mut membership = Self::Joined;
        for own in own.ports {
            match shared.ports.iter().find(|shared| shared.port == own.port) {
                None => membership = Self::Pending,
                Some(shared) if shared.app_protocol == own.app_protocol => {}
                Some(shared) => {
                    return Self::LeftOut {
                        port: own.port,
                        own: own.app_protocol,
                        other: shared.app_protocol.clone(),
                    };
                }
            }
        }
        membership
    }

    fn is_left_out(&self) -> bool {
        matches!(self, Self::LeftOut { .. })
    }

    /// Builds the condition `Ready` of a valid export.
    fn ready(&self, export: &Export, conditions: &Conditions<'_>) -> Condition {
        match self {
            Self::Joined => conditions.stated("Ready", true, "Exported", &export.without_effect().join(". ")),
            Self::Pending => conditions.stated("Ready", false, "Pending", "The global control plane has not joined the service yet"),
            Self::LeftOut { port, own, other } => {
                let message = format!(
                    "This Service gets no calls from other zones: its port {port} uses {own}, but {other} in another zone. \
                     Set the same appProtocol in all zones"
                );
                conditions.stated("Ready", false, "Failed", &message)
            }
        }
    }
}

/// Finds the services that any zone exports. Several meshes may export a service of the same name. In that case, it uses the mesh in which
/// this cluster exports the service. If this cluster does not export it, it uses the mesh of the oldest export.
fn imports<'a>(view: &'a StoreView, place: &Installation) -> BTreeMap<Name, Import<'a>> {
    let mut groups: BTreeMap<MultiZoneServiceKey<'a>, Vec<(&'a Resource, Export)>> = BTreeMap::new();
    for service in view.list(Kind::MeshService).filter(|service| service.label(EXPORTED).is_some()) {
        if let Some((group, export)) = MultiZoneServiceKey::of_service(service).zip(Export::from_labels(&service.labels)) {
            groups.entry(group).or_default().push((service, export));
        }
    }
    let generated = view
        .list(Kind::MeshMultiZoneService)
        .filter(|joined| joined.label(EXPORTED).is_some());
    let joined: BTreeMap<_, _> = generated
        .filter_map(|joined| Some(((joined.mesh(), MultiZoneServiceKey::of_generated(joined)?), &**joined)))
        .collect();
    let import = |(group, mut all): (MultiZoneServiceKey<'a>, Vec<(&'a Resource, Export)>)| {
        all.sort_by_cached_key(|(service, _)| conflict_order(service));
        let own = all.iter().find(|(service, _)| is_ours(service, place)).cloned();
        let mesh = own.as_ref().or(all.first())?.0.mesh();
        all.retain(|(service, _)| service.mesh() == mesh);
        let (merged, conflicts) = Export::merge(&all.first()?.1, all.iter().map(|(_, export)| export));
        let joined = joined.get(&(mesh, group)).copied();
        let zone = |(service, _): &(&'a Resource, Export)| Some((service.zone()?, Membership::of(service, joined)));
        let import = Import {
            merged,
            conflicts,
            zones: all.iter().filter_map(zone).collect(),
            own: own.map(|(service, export)| (export, Membership::of(service, joined))),
            joined,
        };
        Some(((group.namespace.to_owned(), group.name.to_owned()), import))
    };
    groups.into_iter().filter_map(import).collect()
}

/// Starts to follow the exports of all zones.
pub(super) fn start(client: &Client, access: &Access, place: Installation, is_federated: bool, host: &ControlPlaneProcess) {
    let (to, updates) = mpsc::channel(256);
    let kinds = [
        (EXPORT, export::api_resource(EXPORT)),
        (IMPORT, export::api_resource(IMPORT)),
        (NAMESPACE, ApiResource::erase::<Namespace>(&())),
    ];
    for (kind, resource) in kinds {
        let watch = Watch::<DynamicObject> {
            what: kind.to_owned(),
            api: Api::all_with(client.clone(), &resource),
            labels: None,
            name: None,
            access: access.clone(),
        };
        let to = to.clone();
        host.tasks.spawn("multi-cluster-watch", TaskExitPolicy::Ignore, move |cancel| {
            watch.run(to, move |update| (kind, update), cancel)
        });
    }
    let importer = Importer {
        client: client.clone(),
        plane: host.plane.clone(),
        place,
        is_federated,
        objects: BTreeMap::new(),
    };
    host.tasks.spawn("multi-cluster-services", TaskExitPolicy::Ignore, |cancel| {
        importer.run(updates, cancel)
    });
}

struct Importer {
    client: Client,
    plane: ControlPlane,
    place: Installation,
    is_federated: bool,
    /// The objects of each kind that the cluster has a CRD for.
    objects: BTreeMap<&'static str, BTreeMap<Name, DynamicObject>>,
}

/// Returns whether a write needs no retry.
fn is_done<T>(result: Result<T, Error>, (namespace, name): &Name) -> bool {
    let Err(error) = result else { return true };
    warn!(namespace, name, error = %ErrorChain(&error), "a ServiceImport could not be written: trying again");
    false
}

impl Importer {
    fn run(
        mut self,
        mut updates: mpsc::Receiver<(&'static str, Update<DynamicObject>)>,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut views = self.plane.store.subscribe();
            let (mut looked, mut is_due, mut retry) = (views.borrow().revision(), false, None);
            let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(10));
            loop {
                let view = views.borrow_and_update().clone();
                let is_export = |change: &ursa_state::ResourceChange| {
                    change
                        .before
                        .iter()
                        .chain(&change.after)
                        .any(|stored| stored.label(EXPORTED).is_some())
                        && !change.is_of_instances()
                };
                is_due |= view
                    .changes_since(looked)
                    .map_or(true, |mut all| all.any(|revision| revision.changes.iter().any(is_export)));
                looked = view.revision();
                if std::mem::take(&mut is_due) {
                    let is_done = cancel.run_until_cancelled(Box::pin(self.reconcile(&view))).await == Some(true);
                    retry = (!is_done).then(|| Deadline::after(backoff.next_delay()));
                    if is_done {
                        backoff.reset();
                    }
                }
                tokio::select! {
                    biased;
                    () = cancel.cancelled() => return,
                    () = passed(retry.as_ref()) => is_due = true,
                    next = updates.recv() => {
                        let Some(next) = next else { return };
                        for (kind, update) in std::iter::once(next).chain(std::iter::from_fn(|| updates.try_recv().ok())) {
                            self.apply(kind, update);
                        }
                        is_due = true;
                    }
                    changed = views.changed() => if changed.is_err() { return },
                }
            }
        })
    }

    fn apply(&mut self, kind: &'static str, update: Update<DynamicObject>) {
        let name = |object: &DynamicObject| (object.namespace().unwrap_or_default(), object.name_any());
        match update {
            // The CRD is missing, so forget all objects of this kind.
            Update::Listed(_, Availability::Missing) => drop(self.objects.remove(kind)),
            Update::Listed(all, _) => drop(
                self.objects
                    .insert(kind, all.into_iter().map(|object| (name(&object), object)).collect()),
            ),
            Update::Applied(object) => drop(self.objects.entry(kind).or_default().insert(name(&object), *object)),
            Update::Deleted(object) => drop(self.objects.entry(kind).or_default().remove(&name(&object))),
        }
    }

    /// Makes the imports and the exports' statuses match the mesh. Returns `false` if the caller must retry.
    async fn reconcile(&self, view: &StoreView) -> bool {
        let (Some(exports), Some(existing), Some(namespaces)) =
            (self.objects.get(EXPORT), self.objects.get(IMPORT), self.objects.get(NAMESPACE))
        else {
            return true;
        };
        let (wanted, mut is_all_done) = (imports(view, &self.place), true);
        let living = namespaces
            .values()
            .filter(|namespace| namespace.metadata.deletion_timestamp.is_none());
        let namespaces: BTreeSet<String> = living.map(ResourceExt::name_any).collect();
        let is_own = |import: &DynamicObject| import.labels().get(MANAGED_BY).is_some_and(|by| by == MANAGER);
        for (name, import) in wanted.iter().filter(|(name, _)| namespaces.contains(&name.0)) {
            if existing.get(name).is_none_or(is_own) {
                is_all_done &= self.write_import(name, import, existing.get(name)).await;
            }
        }
        for (name, _) in existing
            .iter()
            .filter(|(name, import)| is_own(import) && !wanted.contains_key(*name))
        {
            let deleted = self.imports_in(&name.0).delete(&name.1, &DeleteParams::default()).await;
            is_all_done &= matches!(&deleted, Err(Error::Api(status)) if status.is_not_found()) || is_done(deleted, name);
        }
        for (name, export) in exports {
            is_all_done &= self.write_export_status(name, export, wanted.get(name)).await;
        }
        is_all_done
    }

    fn imports_in(&self, namespace: &str) -> Api<DynamicObject> {
        Api::namespaced_with(self.client.clone(), namespace, &export::api_resource(IMPORT))
    }

    async fn write_import(&self, name: &Name, import: &Import<'_>, existing: Option<&DynamicObject>) -> bool {
        let Some(joined) = import.joined else { return true };
        // Retry if the service has no address yet. The zone assigns one shortly after it stores the service.
        let Some(assigned) = self.plane.status(joined) else { return false };
        let vips = MeshServiceStatus::deserialize(&assigned).unwrap_or_default().vips;
        let Some(vip) = vips.into_iter().next() else { return false };
        let merged = &import.merged;
        let spec = ImportSpec {
            settings: &merged.settings,
            ports: &merged.ports,
            ip_families: ["IPv4"],
            ips: Vec::from_iter((!merged.is_headless()).then_some(vip.ip)),
        };
        let mut object = DynamicObject::new(&name.1, &export::api_resource(IMPORT)).data(json!({"spec": spec}));
        (object.metadata.labels, object.metadata.annotations) = (Some(merged.labels.clone()), Some(merged.annotations.clone()));
        let serving = import.zones.iter().filter(|(_, membership)| !membership.is_left_out());
        let wanted = ImportStatus {
            clusters: serving.map(|(zone, _)| ClusterStatus { cluster: (*zone).into() }).collect(),
            endpoint_slice_objects: "Absent".into(),
        };
        let status = json!({"status": wanted});
        let hash = hashed("", "v", &[&json!(object).to_string(), &status.to_string()]);
        let has_clusters = |found| gateway_api::status::<ImportStatus>(found).clusters == wanted.clusters;
        if existing.is_some_and(|found| found.annotations().get(HASH) == Some(&hash) && has_clusters(found)) {
            return true;
        }
        object.labels_mut().insert(MANAGED_BY.into(), MANAGER.into());
        object.annotations_mut().insert(HASH.into(), hash);
        let api = self.imports_in(&name.0);
        is_done(
            api.patch(&name.1, &PatchParams::apply(MANAGER).force(), &Patch::Apply(&object))
                .await,
            name,
        ) && is_done(
            api.patch_status(&name.1, &PatchParams::default(), &Patch::Merge(&status)).await,
            name,
        )
    }

    /// Checks whether an exported Service can join the mesh. Returns `Ok(Ok(()))` if it will join shortly, and `Ok(Err(..))` with the
    /// reason if it cannot.
    async fn validate(&self, (namespace, name): &Name, export: &DynamicObject) -> Result<Result<(), (&'static str, &'static str)>, Error> {
        let service = Api::<Service>::namespaced(self.client.clone(), namespace).get_opt(name).await?;
        Ok(match service {
            None => Err(("NoService", "The namespace has no Service of this name")),
            Some(service) if !services::is_of_mesh(&service) || services::ports(&service).next().is_none() => Err((
                "InvalidServiceType",
                "The Service needs a selector and a TCP port, and must not be an ExternalName or have kuma.io/ignore",
            )),
            Some(service) if Export::of(&service, export).to_labels().is_none() => {
                Err(("TooLarge", "Its ports, labels and annotations exceed 4,500 bytes"))
            }
            Some(_) => Ok(()),
        })
    }

    async fn write_export_status(&self, name: &Name, export: &DynamicObject, import: Option<&Import<'_>>) -> bool {
        let (before, now) = (gateway_api::status::<Status>(export), now());
        let conditions = Conditions {
            object: export,
            before: &before.conditions,
            now: &now,
        };
        let exported = import.and_then(|import| Some((import, import.own.as_ref()?)));
        let valid = match exported {
            Some(_) => Ok(()),
            None => match self.validate(name, export).await {
                Ok(valid) => valid,
                Err(_) => return false,
            },
        };
        let mut all = vec![match valid {
            Ok(()) => conditions.stated("Valid", true, "Valid", ""),
            Err((reason, message)) => conditions.stated("Valid", false, reason, message),
        }];
        all.push(match exported {
            _ if valid.is_err() => conditions.stated("Ready", false, "Failed", "The export is not valid"),
            _ if !self.is_federated => conditions.stated("Ready", false, "Failed", "This zone has no global control plane"),
            Some((_, (own, membership))) => membership.ready(own, &conditions),
            None => Membership::Pending.ready(&Export::default(), &conditions),
        });
        all.extend(exported.map(|(import, _)| match import.conflicts.is_empty() {
            true => conditions.stated("Conflict", false, "NoConflicts", ""),
            false => {
                let message = format!(
                    "The exports of these zones differ, and the first one wins: {}",
                    Vec::from_iter(import.zones.iter().map(|(zone, _)| *zone)).join(", ")
                );
                conditions.stated("Conflict", true, &import.conflicts.join(","), &message)
            }
        }));
        let wanted = Status { conditions: all };
        before == wanted || write_status(&self.client, &export::api_resource(EXPORT), export, json!(wanted)).await
    }
}

#[cfg(test)]
mod tests {
    use ursa_model::{Labels, ResourceKey, labels, service_labels::*};
    use ursa_state::{PutOp, StoreState, WriteOp, WritePrecondition};

    use super::*;

    fn put(kind: Kind, name: &str, mut labels: Labels, more: &[(&str, &str)], spec: Value) -> WriteOp {
        let shared = [(MULTI_ZONE_NAMESPACE, "shop"), (EXPORTED, "true")];
        labels.extend(
            more.iter()
                .chain(&shared)
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned())),
        );
        WriteOp::Put(PutOp {
            key: ResourceKey::new(kind, "default", name).unwrap(),
            labels,
            spec,
            status: None,
            owner: None,
            expect: WritePrecondition::Any,
        })
    }

    #[test]
    fn export_is_ready_only_if_the_global_control_plane_has_chosen_its_protocol() {
        let exported = |zone: &str, year: u16, port: u32, protocol: &str| {
            let created = format!("{year}-01-01T00:00:00Z");
            let export = Export {
                created,
                ..Export::default()
            };
            let more = [(labels::DISPLAY_NAME, "web"), (labels::ZONE, zone)];
            let spec = json!({"ports": [{"port": port, "appProtocol": protocol}]});
            put(Kind::MeshService, zone, export.to_labels().unwrap(), &more, spec)
        };
        // An older global control plane has chosen the protocol of the newer export.
        let generated = [(labels::MANAGED_BY, MULTI_ZONE_GENERATOR), (MULTI_ZONE_SERVICE, "web")];
        let spec = json!({"selector": {"meshService": {"matchLabels": {}}}, "ports": [{"port": 80, "appProtocol": "tcp"}]});
        let ops = vec![
            exported("a", 2027, 80, "tcp"),
            exported("b", 2026, 80, "http"),
            exported("c", 2028, 81, "tcp"),
            put(Kind::MeshMultiZoneService, "web", Labels::new(), &generated, spec),
        ];
        let view = StoreState::default().view().preview(ops).unwrap().0;
        let imports = imports(&view, &crate::objects::tests::place());
        let (object, now) = (DynamicObject::new("web", &export::api_resource(super::EXPORT)), now());
        let conditions = Conditions {
            object: &object,
            before: &[],
            now: &now,
        };
        let zones = imports.values().flat_map(|import| &import.zones).map(|(zone, membership)| {
            let ready = membership.ready(&Export::default(), &conditions);
            format!("{zone} {} {}", ready.status, ready.reason)
        });
        assert_eq!(Vec::from_iter(zones), ["b False Failed", "a True Exported", "c False Pending"]);
    }
}
