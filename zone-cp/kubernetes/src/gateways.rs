//! Runs each Gateway (of the Gateway API) whose GatewayClass names this controller. For each Gateway, it creates a Deployment and a Service
//! in the Gateway's namespace ([`workload`]). It also creates a MeshGateway with its routes and Secrets in the zone ([`translate`]). One
//! task watches the cluster ([`inventory`]), and writes these objects and the status fields.
//!
//! Invariant: a Gateway that is not accepted keeps its last accepted settings and listeners ([`last_accepted`]), so that a typo causes no outage.
//! Changes of routes, ReferenceGrants, Secrets and backends still apply to it.

mod backends;
mod inventory;
mod last_accepted;
mod listeners;
mod routes;
mod settings;
mod status;
#[cfg(test)]
mod tests;
mod translate;
mod workload;

use std::{collections::BTreeMap, time::Duration};

use futures::future::BoxFuture;
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, DynamicObject, Patch, PatchParams},
};
use serde_json::Value;
use tokio::sync::mpsc;
use tracing::warn;
use ursa_model::Kind;
use ursa_plane::{ControlPlane, ControlPlaneProcess};
use ursa_runtime::{Backoff, CancellationToken, error::ErrorChain, tasks::TaskExitPolicy};
use ursa_state::{ResourceChange, StoreView, events::EventRecorder};

use self::{
    inventory::{Inventory, InventoryUpdate, Type},
    translate::{Gateway, Zone},
};
use super::{
    MANAGER, generated,
    inject::Sidecar,
    objects::Installation,
    routes::status::now,
    service_routes::{self, write_status},
    watch::Access,
};

/// `controllerName` of a GatewayClass.
const CONTROLLER: &str = "ursa.io/gateway-controller";
/// Label on everything that is generated from a Gateway. Its value is the Gateway's namespace and name.
const OWNER: &str = "ursa.io/gateway";
/// The wildcard in the list of namespaces. It allows Gateways in every namespace.
const ALL_NAMESPACES: &str = "*";

/// Starts the controller task that runs the Gateways in `namespaces`. Does nothing if the list is empty.
pub(super) fn start(
    client: &Client,
    access: &Access,
    namespaces: &[String],
    place: Installation,
    sidecar: Sidecar,
    host: &ControlPlaneProcess,
) {
    if namespaces.is_empty() {
        return;
    }
    host.check_records::<last_accepted::Accepted>();
    let (to, news) = mpsc::channel(256);
    let inventory = Inventory::follow(client, access, namespaces, &to, host);
    let keeper = Reconciler {
        client: client.clone(),
        plane: host.plane.clone(),
        events: host.events.clone(),
        zone: Zone {
            place,
            sidecar,
            namespaces: namespaces.to_vec(),
        },
        applied: BTreeMap::new(),
    };
    host.tasks
        .spawn("gateways", TaskExitPolicy::Shutdown, |cancel| keeper.run(inventory, news, cancel));
}

struct Reconciler {
    client: Client,
    plane: ControlPlane,
    events: EventRecorder,
    zone: Zone,
    /// The objects that were last written for each Gateway, by its uid.
    applied: BTreeMap<String, Vec<(Type, Value)>>,
}

/// Why an object of a Gateway's workload is not written. The text is for the Gateway's status.
#[derive(Debug, thiserror::Error)]
enum WriteError {
    #[error("{object} cannot be written: another object has this name; give the Gateway another name")]
    Taken { object: String },
    #[error("{object} cannot be written: {}", ErrorChain(&**.cause))]
    Api { object: String, cause: Box<kube::Error> },
}

fn concerns(change: &ResourceChange) -> bool {
    let is_made = change
        .before
        .iter()
        .chain(&change.after)
        .any(|resource| resource.label(OWNER).is_some());
    is_made
        || matches!(change.key.kind(), Kind::Mesh | Kind::MeshMultiZoneService)
        || (change.key.kind() == Kind::MeshService && service_routes::concerns(change))
}

impl Reconciler {
    fn run(
        mut self,
        mut inventory: Inventory,
        mut news: mpsc::Receiver<InventoryUpdate>,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut views = self.plane.store.subscribe();
            let (mut looked, mut is_stale) = (views.borrow().revision(), false);
            let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));
            loop {
                // Handle all queued events in one pass.
                while let Ok(more) = news.try_recv() {
                    is_stale |= inventory.take(more);
                }
                let view = views.borrow_and_update().clone();
                is_stale |= view
                    .changes_since(looked)
                    .map_or(true, |mut all| all.any(|set| set.changes.iter().any(concerns)));
                looked = view.revision();
                let mut failed = false;
                if is_stale && inventory.is_complete() {
                    failed = !self.reconcile(&inventory, &view).await;
                    is_stale = failed;
                    if !failed {
                        backoff.reset();
                    }
                }
                tokio::select! {
                    biased;
                    () = cancel.cancelled() => return,
                    _ = backoff.wait(&cancel), if failed => {}
                    next = news.recv() => match next {
                        Some(next) => is_stale |= inventory.take(next),
                        None => return,
                    },
                    changed = views.changed() => if changed.is_err() { return },
                }
            }
        })
    }

    /// Writes all resources, workloads and statuses. Returns `false` if the caller must retry.
    async fn reconcile(&mut self, inventory: &Inventory, view: &StoreView) -> bool {
        let mut translated = translate::all(inventory, view, &self.zone);
        let mut is_done = generated::store(&self.plane, &self.events, &translated.ops).await;
        let mut applied = BTreeMap::new();
        for gateway in &mut translated.gateways {
            let uid = gateway.object.uid().unwrap_or_default();
            let before = self.applied.remove(&uid);
            let is_there = gateway
                .workload
                .iter()
                .all(|(kind, _)| *kind == Type::ServiceAccount || gateway.made(inventory, *kind).is_some());
            if !is_there || before.as_ref() != Some(&gateway.workload) {
                gateway.failure = self.apply(gateway).await.err().map(|error| error.to_string());
            }
            match gateway.failure {
                Some(_) => is_done = false,
                None => drop(applied.insert(uid, gateway.workload.clone())),
            }
        }
        self.applied = applied;
        for (kind, object) in &translated.abandoned {
            let api = self.api(*kind, object);
            if let Err(error) = api.delete(&object.name_any(), &DeleteParams::default()).await {
                warn!(name = object.name_any(), error = %ErrorChain(&error), "an unused object of a Gateway could not be deleted");
                is_done = false;
            }
        }
        for (kind, object, status) in status::changed(&translated, inventory, &now()) {
            is_done &= write_status(&self.client, &kind.resource(), object, status).await;
        }
        is_done
    }

    fn api(&self, kind: Type, beside: &DynamicObject) -> Api<DynamicObject> {
        Api::namespaced_with(self.client.clone(), &beside.namespace().unwrap_or_default(), &kind.resource())
    }

    /// Writes a Gateway's workload. It never takes over an object of the same name that somebody else created.
    async fn apply(&self, gateway: &Gateway<'_>) -> Result<(), WriteError> {
        let name = &workload::name(gateway.name().1);
        for (kind, object) in &gateway.workload {
            let api = self.api(*kind, gateway.object);
            let called = || format!("{} {name}", kind.kind());
            let failed = |cause: kube::Error| WriteError::Api {
                object: called(),
                cause: cause.into(),
            };
            let there = api.get_metadata_opt(name).await.map_err(failed)?;
            if there.is_some_and(|there| !there.labels().contains_key(OWNER)) {
                return Err(WriteError::Taken { object: called() });
            }
            api.patch(name, &PatchParams::apply(MANAGER).force(), &Patch::Apply(object))
                .await
                .map_err(failed)?;
        }
        Ok(())
    }
}
