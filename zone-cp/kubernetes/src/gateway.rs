//! Keeps the mesh as the HTTPRoutes of the Gateway API say ([`super::routes`]), and tells in their status what became of them. A cluster without the Gateway
//! API has none, and may get it later.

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
use ursa_plane::{Host, Plane};
use ursa_runtime::{Backoff, CancellationToken, error::Chain, tasks::OnExit};
use ursa_state::{Change, Op, View, events::Recorder};

use super::{
    made,
    objects::Place,
    routes::{self, Made, OWNER, Services},
    watch::{Told, Watch},
};

const GROUP: &str = "gateway.networking.k8s.io";
/// The object was changed meanwhile, and is looked at again.
const CONFLICT: u16 = 409;
const GONE: u16 = 404;

type Objects = BTreeMap<(String, String), DynamicObject>;

enum Heard {
    Routes(Told<DynamicObject>),
    Grants(Told<DynamicObject>),
}

fn resource(version: &str, kind: &str, plural: &str) -> ApiResource {
    ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(GROUP, version, kind), plural)
}

/// Routes, and who may refer to what is in another namespace.
#[derive(Default)]
struct Gateway {
    routes: Objects,
    grants: Objects,
}

impl Gateway {
    fn hear(&mut self, heard: Heard) {
        let (all, told) = match heard {
            Heard::Routes(told) => (&mut self.routes, told),
            Heard::Grants(told) => (&mut self.grants, told),
        };
        let name = |object: &DynamicObject| (object.namespace().unwrap_or_default(), object.name_any());
        match told {
            Told::All(objects, _) => *all = objects.into_iter().map(|object| (name(&object), object)).collect(),
            Told::There(object) => drop(all.insert(name(&object), *object)),
            Told::Gone(object) => drop(all.remove(&name(&object))),
        }
    }

    /// What brings the mesh to what the routes say, and what follows from each.
    fn wanted(&self, view: &View, place: &Place) -> (Vec<Op>, Vec<(&DynamicObject, Made)>) {
        // Most clusters have no routes, and services change often.
        let services = (!self.routes.is_empty()).then(|| Services::of(view, place));
        let grants: Vec<&DynamicObject> = self.grants.values().collect();
        let read = |services| {
            let grants = &grants;
            let routes = self.routes.values();
            routes.map(move |route| (route, routes::of_route(route, services, grants, place)))
        };
        let mut made: Vec<(&DynamicObject, Made)> = services.iter().flat_map(read).collect();
        routes::settle(&mut made);
        let stored = view.list(Kind::MeshHTTPRoute);
        let ours = stored.filter(|stored| stored.label(OWNER).is_some() && stored.zone() == Some(&place.zone));
        (made::changes(view, ours, made.iter().flat_map(|(_, made)| &made.policies)), made)
    }
}

/// Starts to follow the routes of the cluster.
pub(super) fn start(client: &Client, place: Place, host: &Host) {
    let (to, heard) = mpsc::channel(256);
    let routes = resource("v1", "HTTPRoute", "httproutes");
    let watch = |resource: &ApiResource| Watch::<DynamicObject> {
        what: resource.kind.clone(),
        api: Api::all_with(client.clone(), resource),
        labels: None,
        name: None,
        may_be_missing: true,
    };
    let (all, grants) = (watch(&routes), watch(&resource("v1beta1", "ReferenceGrant", "referencegrants")));
    let also = to.clone();
    host.tasks
        .spawn("gateway-routes", OnExit::Ignore, |cancel| all.run(to, Heard::Routes, cancel));
    host.tasks
        .spawn("gateway-grants", OnExit::Ignore, |cancel| grants.run(also, Heard::Grants, cancel));
    let keeper = Keeper {
        client: client.clone(),
        resource: routes,
        plane: host.plane.clone(),
        events: host.events.clone(),
        place,
    };
    host.tasks
        .spawn("gateway-mesh", OnExit::Shutdown, |cancel| keeper.run(heard, cancel));
}

struct Keeper {
    client: Client,
    /// What an HTTPRoute is in the API.
    resource: ApiResource,
    plane: Plane,
    events: Recorder,
    place: Place,
}

/// A route may refer to it, or it was made of one. Which proxies are behind a service changes often, and says nothing of its ports.
pub(super) fn concerns(change: &Change) -> bool {
    match change.key.kind() {
        Kind::MeshHTTPRoute => true,
        Kind::MeshService => {
            let ports =
                |resource: &Option<Arc<Resource>>| resource.as_ref().map(|r| (r.spec.value().get("ports").cloned(), r.labels.clone()));
            ports(&change.before) != ports(&change.after)
        }
        _ => false,
    }
}

impl Keeper {
    fn run(self, mut heard: mpsc::Receiver<Heard>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (mut gateway, mut is_stale) = (Gateway::default(), false);
            // Before everything was read, all would look as if it were gone.
            let (mut has_routes, mut has_grants) = (false, false);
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
                if is_stale && has_routes && has_grants {
                    let (ops, made) = gateway.wanted(&view, &self.place);
                    failed = !made::store(&self.plane, &self.events, &ops).await;
                    for (route, made) in made {
                        failed |= !self.tell(route, &made).await;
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
                // What came together is looked at together.
                loop {
                    has_routes |= matches!(next, Heard::Routes(Told::All(..)));
                    has_grants |= matches!(next, Heard::Grants(Told::All(..)));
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

    /// Writes the status of a route, if it says something else. `false`: try again.
    async fn tell(&self, route: &DynamicObject, made: &Made) -> bool {
        match made.status(route, &routes::status::now()) {
            Some(parents) => write_status(&self.client, &self.resource, route, json!({"parents": parents})).await,
            None => true,
        }
    }
}

/// Writes these fields of an object's status. `false`: try again.
pub(super) async fn write_status(client: &Client, resource: &ApiResource, object: &DynamicObject, status: Value) -> bool {
    let api: Api<DynamicObject> = match object.namespace() {
        Some(namespace) => Api::namespaced_with(client.clone(), &namespace, resource),
        None => Api::all_with(client.clone(), resource),
    };
    // With the version that was read, so that entries of others are not lost.
    let patch = json!({"metadata": {"resourceVersion": object.resource_version()}, "status": status});
    match api
        .patch_status(&object.name_any(), &PatchParams::default(), &Patch::Merge(&patch))
        .await
    {
        Ok(_) => true,
        Err(Error::Api(status)) if matches!(status.code, CONFLICT | GONE) => true,
        Err(error) => {
            warn!(kind = resource.kind, name = object.name_any(), error = %Chain(&error), "a status could not be written: trying again");
            false
        }
    }
}
