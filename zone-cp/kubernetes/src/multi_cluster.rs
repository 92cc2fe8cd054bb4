//! Keeps a ServiceImport for each service that some zone exports ([`super::export`]), and writes the status of this cluster's ServiceExports. The
//! CRDs of the Multi-Cluster Services API may be missing, and may be installed later.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Namespace, Service};
use kube::{
    Api, Client, Error, ResourceExt,
    api::{ApiResource, DeleteParams, DynamicObject, Patch, PatchParams},
};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tracing::warn;
use ursa_backend::Backend;
use ursa_model::{Kind, Resource, hash::hashed, labels::EXPORTED, service_labels::Group};
use ursa_plane::{Host, Plane};
use ursa_runtime::{
    Backoff, CancellationToken,
    error::Chain,
    lease::{Deadline, passed},
    tasks::OnExit,
};
use ursa_state::View;

use super::{
    MANAGER,
    export::{self, Export},
    generated::is_ours,
    objects::Installation,
    routes::status::{Conditions, now},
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

/// A service that some zone exports.
struct Import<'a> {
    merged: Export,
    /// The reasons of the conflicts between the exports.
    conflicts: Vec<&'static str>,
    /// The zones that export it, the oldest export first.
    zones: Vec<&'a str>,
    /// This Kubernetes cluster's own export of the service, if it exports the service.
    own: Option<Export>,
    /// The MeshMultiZoneService, once the global control plane has generated it.
    joined: Option<&'a Resource>,
}

/// Finds the services that any zone exports. Several meshes may export a service of the same name. In that case, it uses the mesh in which
/// this cluster exports the service. If this cluster does not export it, it uses the mesh of the oldest export.
fn imports<'a>(view: &'a View, place: &Installation) -> BTreeMap<Name, Import<'a>> {
    let mut groups: BTreeMap<Group<'a>, Vec<(&'a Resource, Export)>> = BTreeMap::new();
    for service in view.list(Kind::MeshService).filter(|service| service.label(EXPORTED).is_some()) {
        if let Some((group, export)) = Group::of_service(service).zip(Export::from_labels(&service.labels)) {
            groups.entry(group).or_default().push((service, export));
        }
    }
    let generated = view
        .list(Kind::MeshMultiZoneService)
        .filter(|joined| joined.label(EXPORTED).is_some());
    let joined: BTreeMap<_, _> = generated
        .filter_map(|joined| Some(((joined.mesh(), Group::of_generated(joined)?), &**joined)))
        .collect();
    let import = |(group, mut all): (Group<'a>, Vec<(&'a Resource, Export)>)| {
        all.sort_by_cached_key(|(service, export)| (export.created.clone(), service.zone()));
        let own = all.iter().find(|(service, _)| is_ours(service, place)).cloned();
        let mesh = own.as_ref().or(all.first())?.0.mesh();
        all.retain(|(service, _)| service.mesh() == mesh);
        let (merged, conflicts) = Export::merge(&all.first()?.1, all.iter().map(|(_, export)| export));
        let import = Import {
            merged,
            conflicts,
            zones: all.iter().filter_map(|(service, _)| service.zone()).collect(),
            own: own.map(|(_, export)| export),
            joined: joined.get(&(mesh, group)).copied(),
        };
        Some(((group.namespace.to_owned(), group.name.to_owned()), import))
    };
    groups.into_iter().filter_map(import).collect()
}

/// Starts to follow the exports of all zones.
pub(super) fn start(client: &Client, access: &Access, place: Installation, is_federated: bool, host: &Host) {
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
        host.tasks.spawn("multi-cluster-watch", OnExit::Ignore, move |cancel| {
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
    host.tasks
        .spawn("multi-cluster-services", OnExit::Ignore, |cancel| importer.run(updates, cancel));
}

struct Importer {
    client: Client,
    plane: Plane,
    place: Installation,
    is_federated: bool,
    /// The objects of each kind that the cluster has a CRD for.
    objects: BTreeMap<&'static str, BTreeMap<Name, DynamicObject>>,
}

/// Returns whether a write needs no retry.
fn is_done<T>(result: Result<T, Error>, (namespace, name): &Name) -> bool {
    let Err(error) = result else { return true };
    warn!(namespace, name, error = %Chain(&error), "a ServiceImport could not be written: trying again");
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
                let is_export = |change: &ursa_state::Change| {
                    change
                        .before
                        .iter()
                        .chain(&change.after)
                        .any(|stored| stored.label(EXPORTED).is_some())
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
    async fn reconcile(&self, view: &View) -> bool {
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
        let Some(address) = self.plane.status(joined).map(|status| status["vips"][0]["ip"].clone()) else {
            return false;
        };
        let (
            resource,
            Export {
                settings,
                ports,
                labels,
                annotations,
                ..
            },
        ) = (export::api_resource(IMPORT), &import.merged);
        let mut spec = json!(settings);
        (spec["ports"], spec["ipFamilies"]) = (json!(ports), json!(["IPv4"]));
        spec["ips"] = if import.merged.is_headless() { json!([]) } else { json!([address]) };
        let metadata = json!({"name": name.1, "labels": labels, "annotations": annotations});
        let mut object = json!({"apiVersion": resource.api_version, "kind": IMPORT, "metadata": metadata, "spec": spec});
        let clusters = Vec::from_iter(import.zones.iter().map(|zone| json!({"cluster": zone})));
        let status = json!({"status": {"clusters": clusters, "endpointSliceObjects": "Absent"}});
        let hash = hashed("", "v", &[&object.to_string(), &status.to_string()]);
        if existing.is_some_and(|found| {
            found.annotations().get(HASH) == Some(&hash) && found.data["status"]["clusters"] == status["status"]["clusters"]
        }) {
            return true;
        }
        object["metadata"]["labels"][MANAGED_BY] = MANAGER.into();
        object["metadata"]["annotations"][HASH] = hash.into();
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
        let (before, now) = (&export.data["status"]["conditions"], now());
        let conditions = Conditions {
            object: export,
            before,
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
        let mut all: Vec<Value> = vec![match valid {
            Ok(()) => conditions.stated("Valid", true, "Valid", ""),
            Err((reason, message)) => conditions.stated("Valid", false, reason, message),
        }];
        all.push(match exported {
            _ if valid.is_err() => conditions.stated("Ready", false, "Failed", "The export is not valid"),
            _ if !self.is_federated => conditions.stated("Ready", false, "Failed", "This zone has no global control plane"),
            Some((import, own)) if import.joined.is_some() => {
                conditions.stated("Ready", true, "Exported", &own.without_effect().join(". "))
            }
            _ => conditions.stated("Ready", false, "Pending", "The global control plane has not joined the service yet"),
        });
        all.extend(exported.map(|(import, _)| match import.conflicts.is_empty() {
            true => conditions.stated("Conflict", false, "NoConflicts", ""),
            false => {
                let message = format!(
                    "The exports of these zones differ, and the first one wins: {}",
                    import.zones.join(", ")
                );
                conditions.stated("Conflict", true, &import.conflicts.join(","), &message)
            }
        }));
        before.as_array() == Some(&all)
            || write_status(&self.client, &export::api_resource(EXPORT), export, json!({"conditions": all})).await
    }
}
