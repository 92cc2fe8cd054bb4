//! Watches the HTTPRoutes and GRPCRoutes that are attached to Services, applies them to the mesh ([`super::routes`]), and writes their status. The
//! Gateway API's CRDs may be missing, and may be installed later.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use kube::{
    Api, Client, Error, ResourceExt,
    api::{ApiResource, DynamicObject, Patch, PatchParams},
    core::GroupVersionKind,
};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tracing::warn;
use ursa_model::{Kind, Resource};
use ursa_plane::{ControlPlane, ControlPlaneProcess};
use ursa_runtime::{Backoff, CancellationToken, error::ErrorChain, tasks::TaskExitPolicy};
use ursa_state::{ResourceChange, StoreView, WriteOp, events::EventRecorder};

use super::{
    gateway_api::GATEWAY_API,
    generated,
    objects::Installation,
    routes::{
        self, Grants, OWNER, Services, TranslatedRoute,
        rules::{GRPC_ROUTE, HTTP_ROUTE},
    },
    watch::{Access, Update, Watch},
};

/// HTTP status of a write that failed because the object changed after it was read. The next pass handles that change.
const CONFLICT: u16 = 409;
const GONE: u16 = 404;

type Objects = BTreeMap<(String, String), DynamicObject>;

enum WatchEvent {
    HttpRoutes(Update<DynamicObject>),
    GrpcRoutes(Update<DynamicObject>),
    Grants(Update<DynamicObject>),
}

fn resource(version: &str, kind: &str, plural: &str) -> ApiResource {
    ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(GATEWAY_API, version, kind), plural)
}

/// The routes and ReferenceGrants of the cluster.
/// Each is `None` until its first list has arrived.
#[derive(Default)]
struct Gateway {
    http_routes: Option<Objects>,
    grpc_routes: Option<Objects>,
    grants: Option<Objects>,
}

fn route_resource(kind: &str) -> ApiResource {
    resource("v1", kind, &format!("{}s", kind.to_ascii_lowercase()))
}

impl Gateway {
    fn hear(&mut self, heard: WatchEvent) {
        let (all, told) = match heard {
            WatchEvent::HttpRoutes(told) => (&mut self.http_routes, told),
            WatchEvent::GrpcRoutes(told) => (&mut self.grpc_routes, told),
            WatchEvent::Grants(told) => (&mut self.grants, told),
        };
        let all = all.get_or_insert_default();
        let name = |object: &DynamicObject| (object.namespace().unwrap_or_default(), object.name_any());
        match told {
            Update::Listed(objects, _) => *all = objects.into_iter().map(|object| (name(&object), object)).collect(),
            Update::Applied(object) => drop(all.insert(name(&object), *object)),
            Update::Deleted(object) => drop(all.remove(&name(&object))),
        }
    }

    /// Whether the first lists of HTTPRoutes, GRPCRoutes and ReferenceGrants have all arrived. Until then, existing objects would appear to
    /// be deleted.
    fn is_complete(&self) -> bool {
        self.http_routes.is_some() && self.grpc_routes.is_some() && self.grants.is_some()
    }

    /// Translates all routes. Returns the store operations that bring the generated MeshHTTPRoutes up to date, and the translation of each
    /// route.
    fn wanted(&self, view: &StoreView, place: &Installation) -> (Vec<WriteOp>, Vec<(&DynamicObject, TranslatedRoute)>) {
        let grants: Grants = self.grants.iter().flat_map(BTreeMap::values).collect();
        // Build the index of services lazily. Most clusters have no routes, and services change often.
        let mut services = None;
        let mut made = Vec::new();
        for (kind, all) in [(GRPC_ROUTE, &self.grpc_routes), (HTTP_ROUTE, &self.http_routes)] {
            for route in all.iter().flat_map(BTreeMap::values) {
                let services = services.get_or_insert_with(|| Services::of(view, place));
                made.push((route, routes::of_route(kind, route, services, &grants, place)));
            }
        }
        routes::settle(&mut made);
        let stored = view.list(Kind::MeshHTTPRoute);
        let ours = stored.filter(|stored| stored.label(OWNER).is_some() && stored.zone() == Some(&place.zone));
        (
            generated::changes(view, ours, made.iter().flat_map(|(_, made)| &made.policies)),
            made,
        )
    }
}

/// Starts to watch the cluster's HTTPRoutes and GRPCRoutes, and to apply them to the mesh.
pub(super) fn start(client: &Client, access: &Access, place: Installation, host: &ControlPlaneProcess) {
    let (to, heard) = mpsc::channel(256);
    let follow = |task: &'static str, resource: ApiResource, tell: fn(Update<DynamicObject>) -> WatchEvent| {
        let watch = Watch::<DynamicObject> {
            what: resource.kind.clone(),
            api: Api::all_with(client.clone(), &resource),
            labels: None,
            name: None,
            access: access.clone(),
        };
        let to = to.clone();
        host.tasks
            .spawn(task, TaskExitPolicy::Ignore, move |cancel| watch.run(to, tell, cancel));
    };
    follow("gateway-routes", route_resource(HTTP_ROUTE), WatchEvent::HttpRoutes);
    follow("gateway-grpc-routes", route_resource(GRPC_ROUTE), WatchEvent::GrpcRoutes);
    follow(
        "gateway-grants",
        resource("v1beta1", "ReferenceGrant", "referencegrants"),
        WatchEvent::Grants,
    );
    let keeper = Reconciler {
        client: client.clone(),
        plane: host.plane.clone(),
        events: host.events.clone(),
        place,
    };
    host.tasks
        .spawn("gateway-mesh", TaskExitPolicy::Shutdown, |cancel| keeper.run(heard, cancel));
}

struct Reconciler {
    client: Client,
    plane: ControlPlane,
    events: EventRecorder,
    place: Installation,
}

/// Whether a change in the store requires translating the Gateway API routes again. For a MeshService, only changes of its ports and labels
/// count, because its other fields change whenever its proxies do.
pub(super) fn concerns(change: &ResourceChange) -> bool {
    match change.key.kind() {
        Kind::MeshHTTPRoute | Kind::MeshMultiZoneService => true,
        Kind::MeshService if !change.is_of_instances() => {
            let ports =
                |resource: &Option<Arc<Resource>>| resource.as_ref().map(|r| (r.spec.value().get("ports").cloned(), r.labels.clone()));
            ports(&change.before) != ports(&change.after)
        }
        _ => false,
    }
}

impl Reconciler {
    fn run(self, mut heard: mpsc::Receiver<WatchEvent>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (mut gateway, mut is_stale) = (Gateway::default(), false);
            let mut views = self.plane.store.subscribe();
            let mut looked = views.borrow().revision();
            let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
            loop {
                let view = views.borrow_and_update().clone();
                is_stale |= match view.changes_since(looked) {
                    Ok(mut changes) => changes.any(|changes| changes.changes.iter().any(concerns)),
                    Err(_) => true,
                };
                looked = view.revision();
                let mut failed = false;
                if is_stale && gateway.is_complete() {
                    let (ops, made) = gateway.wanted(&view, &self.place);
                    failed = !generated::store(&self.plane, &self.events, &ops).await;
                    for (route, made) in made {
                        failed |= !self.update_status(route, &made).await;
                    }
                    is_stale = failed;
                    if !failed {
                        backoff.reset();
                    }
                }
                let next = tokio::select! {
                    biased;
                    () = cancel.cancelled() => return,
                    _ = backoff.wait(&cancel), if failed => continue,
                    next = heard.recv() => next,
                    changed = views.changed() => if changed.is_err() { return } else { continue },
                };
                let Some(mut next) = next else { return };
                // Handle all queued events in one pass.
                loop {
                    gateway.hear(next);
                    is_stale = true;
                    match heard.try_recv() {
                        Ok(more) => next = more,
                        Err(_) => break,
                    }
                }
            }
        })
    }

    /// Writes the status of a route if it changed. Returns `false` if the caller must retry.
    async fn update_status(&self, route: &DynamicObject, made: &TranslatedRoute) -> bool {
        // Kuma writes the status under the same controller name, so each would overwrite the other's.
        if self.place.group == crate::objects::Group::BesideKuma {
            return true;
        }
        match made.status(route, &routes::status::now()) {
            Some(parents) => write_status(&self.client, &route_resource(made.kind), route, json!({"parents": parents})).await,
            None => true,
        }
    }
}

/// Writes these fields of an object's status. Returns `false` if the caller must retry.
pub(super) async fn write_status(client: &Client, resource: &ApiResource, object: &DynamicObject, status: Value) -> bool {
    let api: Api<DynamicObject> = match object.namespace() {
        Some(namespace) => Api::namespaced_with(client.clone(), &namespace, resource),
        None => Api::all_with(client.clone(), resource),
    };
    // Send the `resourceVersion` that was read, so that the patch fails if another controller has changed the status since then.
    let patch = json!({"metadata": {"resourceVersion": object.resource_version()}, "status": status});
    match api
        .patch_status(&object.name_any(), &PatchParams::default(), &Patch::Merge(&patch))
        .await
    {
        Ok(_) => true,
        Err(Error::Api(status)) if matches!(status.code, CONFLICT | GONE) => true,
        Err(error) => {
            warn!(kind = resource.kind, name = object.name_any(), error = %ErrorChain(&error), "a status could not be written: trying again");
            false
        }
    }
}
