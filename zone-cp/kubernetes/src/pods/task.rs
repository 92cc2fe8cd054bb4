//! Watches the cluster, and reconciles the Pods and Services that a change concerns.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    mem::{Discriminant, discriminant},
    time::Duration,
};

use futures::future::BoxFuture;
use kube::{Api, Client};
use tokio::sync::mpsc;
use tracing::warn;
use ursa_model::{Kind, ResourceKey};
use ursa_plane::{ControlPlane, ControlPlaneProcess};
use ursa_runtime::{Backoff, CancellationToken, tasks::TaskExitPolicy};
use ursa_state::{
    StoreView, WriteOp,
    events::{EventReason, EventRecorder, EventSubject, NewEvent},
};

use super::{
    objects::{Cluster, WatchEvent, of_namespace, trim},
    scope::Stale,
    stored::Stored,
};
use crate::{
    checks::Checks,
    export,
    generated::{self, is_ours},
    inject::is_of_kuma,
    objects::Installation,
    restarts::WorkloadRestarter,
    watch::{Access, Update, Watch},
};

/// Number of watched kinds.
const KINDS: usize = 5;
/// The field selector of the Pods that have not ended.
const NOT_ENDED: &str = "status.phase!=Succeeded,status.phase!=Failed";
/// The label selector that leaves out the EndpointSlices of Services with a selector. The Pods themselves tell the same, and in order: a new
/// Pod is ready before the old one is deleted. Source: <https://kubernetes.io/docs/concepts/services-networking/endpoint-slices/#management>.
const NOT_OF_SELECTOR: &str = "endpointslice.kubernetes.io/managed-by!=endpointslice-controller.k8s.io";

/// Starts the task that keeps Dataplanes and MeshServices in step with Pods and Services.
pub(crate) fn start(
    client: &Client,
    access: &Access,
    place: Installation,
    addresses: &[String],
    checks: Checks,
    restarts: WorkloadRestarter,
    host: &ControlPlaneProcess,
) {
    fn watch<K>(what: &str, api: Api<K>, labels: Option<&str>, access: &Access) -> Watch<K> {
        Watch {
            what: what.into(),
            api,
            labels: labels.map(str::to_owned),
            name: None,
            access: access.clone(),
        }
    }
    let (to, heard) = mpsc::channel(1024);
    host.tasks.spawn("kubernetes-exports", TaskExitPolicy::Ignore, |cancel| {
        let api = Api::all_with(client.clone(), &export::api_resource("ServiceExport"));
        watch("ServiceExport", api, None, access).run(to.clone(), WatchEvent::Exports, cancel)
    });
    host.tasks.spawn("kubernetes-nodes", TaskExitPolicy::Ignore, |cancel| {
        watch("Node", Api::all(client.clone()), None, access).run(to.clone(), WatchEvent::Nodes, cancel)
    });
    host.tasks.spawn("kubernetes-pods", TaskExitPolicy::Ignore, |cancel| {
        watch("Pod", Api::all(client.clone()), None, access).run_where(Some(NOT_ENDED), trim, to.clone(), WatchEvent::Pods, cancel)
    });
    host.tasks.spawn("kubernetes-services", TaskExitPolicy::Ignore, |cancel| {
        watch("Service", Api::all(client.clone()), None, access).run(to.clone(), WatchEvent::Services, cancel)
    });
    host.tasks.spawn("kubernetes-slices", TaskExitPolicy::Ignore, |cancel| {
        watch("EndpointSlice", Api::all(client.clone()), Some(NOT_OF_SELECTOR), access).run(to.clone(), WatchEvent::Slices, cancel)
    });
    host.tasks.spawn("kubernetes-trials", TaskExitPolicy::Ignore, |cancel| {
        restarts.clone().run_trials(cancel)
    });
    let task = Task {
        cluster: Cluster {
            addresses: addresses.to_vec(),
            ..Cluster::default()
        },
        checks,
        restarts,
        plane: host.plane.clone(),
        events: host.events.clone(),
        place,
        stored: Stored::default(),
        listed: HashSet::new(),
        stale: Stale::default(),
        unchecked: BTreeSet::new(),
        in_mesh: BTreeSet::new(),
        reported: BTreeMap::new(),
    };
    host.tasks
        .spawn("kubernetes-mesh", TaskExitPolicy::Shutdown, |cancel| task.run(heard, cancel));
}

struct Task {
    cluster: Cluster,
    checks: Checks,
    restarts: WorkloadRestarter,
    plane: ControlPlane,
    events: EventRecorder,
    place: Installation,
    stored: Stored,
    /// The kinds that have received their first list. Until all have, objects that are not loaded yet would look deleted.
    listed: HashSet<Discriminant<WatchEvent>>,
    stale: Stale,
    /// The namespaces whose Pods have changed since the health checks saw them.
    unchecked: BTreeSet<String>,
    /// The namespaces that have generated resources. In the others, a Pod outside of the mesh changes nothing.
    in_mesh: BTreeSet<String>,
    /// The reported problems, by namespace, so that each is reported once.
    reported: BTreeMap<String, BTreeSet<(ResourceKey, String)>>,
}

impl Task {
    fn hear(&mut self, event: WatchEvent) {
        use Update::Listed;
        use WatchEvent::{Exports, Nodes, Pods, Services, Slices};
        if let Pods(Listed(..)) | Services(Listed(..)) | Slices(Listed(..)) | Exports(Listed(..)) | Nodes(Listed(..)) = event {
            self.listed.insert(discriminant(&event));
        }
        self.unchecked.extend(self.stale.hear(&mut self.cluster, event, &self.in_mesh));
    }

    /// Marks the objects that the store's changes after revision `since` affect.
    fn follow_store(&mut self, view: &StoreView, since: u64) {
        self.stored.follow(view, since, &self.place);
        let changes = || view.changes_since(since).into_iter().flatten().flat_map(|changes| &changes.changes);
        // Pods may have been waiting for their Mesh. The other kinds decide which Pods without a sidecar and which ports get calls.
        if since < view.floor()
            || changes().any(|change| {
                matches!(
                    change.key.kind(),
                    Kind::Mesh | Kind::MeshTLS | Kind::MeshIdentity | Kind::MeshMetric
                )
            })
        {
            self.stale.mark_whole(&self.in_mesh);
        }
        // Somebody may have changed a generated resource.
        let resources = changes().flat_map(|change| change.before.iter().chain(&change.after));
        for generated in resources.filter(|resource| is_ours(resource, &self.place)) {
            self.stale.mark_source(generated);
        }
    }

    /// Reconciles the stale objects. Returns `false` if the caller must retry.
    async fn reconcile(&mut self, view: &StoreView) -> bool {
        for namespace in std::mem::take(&mut self.unchecked) {
            let not_of_kuma = || of_namespace(&self.cluster.pods, &namespace).filter(|pod| !is_of_kuma(pod));
            self.checks.note_pods(&namespace, not_of_kuma());
            let services = of_namespace(&self.cluster.services, &namespace);
            self.checks
                .note_addresses(&namespace, of_namespace(&self.cluster.pods, &namespace), services);
            self.restarts.note_pods(&namespace, not_of_kuma());
        }
        self.restarts.note_complete();
        let mut ops = Vec::new();
        for (namespace, scope) in &mut self.stale.0 {
            scope.is_whole |= *namespace == self.place.namespace || !self.in_mesh.contains(namespace);
            scope.complete(&self.cluster, namespace);
            let wanted = self.cluster.changes(namespace, scope, &self.stored, view, &self.place);
            match wanted.has_resources {
                true => self.in_mesh.insert(namespace.clone()),
                false => self.in_mesh.remove(namespace),
            };
            self.checks.note_undeclared(namespace, |key| scope.has_key(key), wanted.undeclared);
            let before = self.reported.remove(namespace).unwrap_or_default();
            // The problems of the objects outside of the scope stay reported.
            let written = BTreeSet::from_iter(wanted.ops.iter().map(WriteOp::key));
            let mut now = BTreeSet::from_iter(
                before
                    .iter()
                    .filter(|(key, _)| !scope.has_key(key) && !written.contains(key))
                    .cloned(),
            );
            ops.extend(wanted.ops);
            let differences = wanted
                .differences
                .into_iter()
                .map(|(key, why)| (key, (EventReason::ServiceDiffers, why)));
            for (key, (reason, why)) in wanted.wrong.into_iter().chain(differences) {
                let problem = (key, why);
                if let (false, (key, why)) = (before.contains(&problem), &problem) {
                    warn!(%key, why, "a Pod or Service is not correctly in the mesh");
                    self.events.record(NewEvent::new(reason, EventSubject::from(key), why.clone()));
                }
                now.insert(problem);
            }
            self.reported.extend((!now.is_empty()).then(|| (namespace.clone(), now)));
        }
        let is_stored = generated::store(&self.plane, &self.events, &ops).await;
        if is_stored {
            self.stale.0.clear();
        }
        is_stored
    }

    fn run(mut self, mut heard: mpsc::Receiver<WatchEvent>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut views = self.plane.store.subscribe();
            let first = views.borrow().clone();
            let mut looked = first.revision();
            self.stored = Stored::of(&first, &self.place);
            drop(first);
            let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
            loop {
                let view = views.borrow_and_update().clone();
                self.follow_store(&view, std::mem::replace(&mut looked, view.revision()));
                let failed = self.listed.len() == KINDS && !self.reconcile(&view).await;
                if !failed {
                    backoff.reset();
                }
                let next = tokio::select! {
                    biased;
                    () = cancel.cancelled() => return,
                    _ = backoff.wait(&cancel), if failed => continue,
                    next = heard.recv() => next,
                    changed = views.changed() => if changed.is_err() { return } else { continue },
                };
                let Some(next) = next else { return };
                self.hear(next);
                // Handle all queued events in one pass.
                while let Ok(next) = heard.try_recv() {
                    self.hear(next);
                }
            }
        })
    }
}
