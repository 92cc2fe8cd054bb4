//! Sends the objects with the label `ursa.io/scope: global` to the REST API of the global control plane, and writes their status. [`plan`] decides
//! what to write, and this module does the I/O.
//!
//! Each pass lists the objects again instead of using the watches, because a deletion must not be based on an outdated list.

mod api;
pub(super) mod desired;
mod in_effect;
mod known;
mod plan;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::BoxFuture;
use kube::{
    Api, Client,
    api::{ApiResource, DynamicObject, ListParams},
    core::GroupVersionKind,
};
use tokio::sync::watch;
use tracing::{info, warn};
use ursa_api::owned::OwnedResources;
use ursa_model::{Kind, ResourceKey, hash::hashed, ownership::SCOPE};
use ursa_plane::ControlPlaneProcess;
use ursa_runtime::{
    Backoff, CancellationToken,
    error::ErrorChain,
    lease::{Deadline, within},
    tasks::TaskExitPolicy,
};
use ursa_state::events::{EventReason, EventRecorder, EventSubject, NewEvent};

use self::{
    api::{Failure, GlobalConnection},
    desired::Desired,
    known::KnownObjects,
    plan::{Action, Objects, Plan},
};
use super::{
    config::GlobalApi,
    objects::{self, Installation, STATE},
    progress::{Progress, Submission, has_settled},
    user_objects::UserObjects,
};

/// Debounce time: changes are collected into one commit until no new change has arrived for this long. This is needed because Flux and
/// kubectl write objects one at a time, and delete old objects afterwards.
const QUIET: Duration = Duration::from_secs(2);
/// Interval of the periodic resync, which detects changes at the global control plane and retries rejected writes.
const RESYNC: Duration = Duration::from_secs(30);
/// Maximum number of resources that are listed in the message of one event.
const NAMED: usize = 10;
/// The error for a global object in a zone that has no access to the global control plane's API.
pub(super) const NO_ACCESS: &str =
    "this zone has no token for the global control plane: set the chart's value globalObjects.existingSecret";

struct Publisher {
    client: Client,
    config: GlobalApi,
    place: Installation,
    user_objects: watch::Receiver<UserObjects>,
    /// The deadline until which this Pod's leader election Lease allows it to write. `None` if there is no election, and so no limit.
    lease: Option<watch::Receiver<Deadline>>,
    events: EventRecorder,
}

/// Starts the task that sends global objects to the global control plane.
pub(super) fn start(
    client: &Client,
    config: &GlobalApi,
    place: Installation,
    user_objects: watch::Receiver<UserObjects>,
    lease: Option<watch::Receiver<Deadline>>,
    host: &ControlPlaneProcess,
) {
    let publisher = Publisher {
        client: client.clone(),
        config: config.clone(),
        place,
        user_objects,
        lease,
        events: host.events.clone(),
    };
    host.tasks
        .spawn("kubernetes-global-objects", TaskExitPolicy::Ignore, |cancel| publisher.run(cancel));
}

fn unreadable(error: kube::Error) -> Failure {
    Failure::Unavailable(format!("The cluster cannot be read: {}", ErrorChain(&error)))
}

impl Publisher {
    fn run(mut self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
            let keep = async {
                self.await_quiet().await;
                loop {
                    let changes = self.user_objects.borrow().global_changes;
                    let delay = match Box::pin(self.pass(changes)).await {
                        Ok(true) => RESYNC,
                        Ok(false) | Err(Failure::Outdated) => backoff.next_delay(),
                        Err(failure) => Box::pin(self.report(failure)).await.unwrap_or_else(|| backoff.next_delay()),
                    };
                    match within(delay, self.user_objects.wait_for(|all| all.global_changes != changes))
                        .await
                        .map(|changed| changed.is_ok())
                    {
                        Ok(false) => return,
                        Ok(true) => {
                            self.await_quiet().await;
                            backoff.reset();
                        }
                        Err(_) if delay == RESYNC => backoff.reset(),
                        Err(_) => {}
                    }
                }
            };
            cancel.run_until_cancelled(Box::pin(keep)).await;
        })
    }

    /// Waits until the objects have stopped changing.
    async fn await_quiet(&mut self) {
        loop {
            let changes = self.user_objects.borrow().global_changes;
            let changed = within(QUIET, self.user_objects.wait_for(|all| all.global_changes != changes)).await;
            if !changed.is_ok_and(|changed| changed.is_ok()) {
                return;
            }
        }
    }

    /// Returns the objects with the label `ursa.io/scope: global`, as last reported by the Kubernetes watches.
    fn watched(&self) -> Vec<(Kind, DynamicObject)> {
        let all = self.user_objects.borrow();
        let global = all
            .iter()
            .filter(|(kind, object)| objects::is_global(object) && objects::check_scope(*kind, object, &self.place).is_ok());
        global.map(|(kind, object)| (kind, object.clone())).collect()
    }

    /// Reports why a pass failed, in an event and in the status of each waiting object. Returns a delay if the next pass should wait longer than usual.
    async fn report(&self, failure: Failure) -> Option<Duration> {
        let (why, needs_person) = match failure {
            Failure::Refused(why) => (why, true),
            Failure::NotFound => (
                "The global control plane is too old for global objects: upgrade it".to_owned(),
                true,
            ),
            Failure::Unavailable(why) => (why, false),
            Failure::Outdated => return None,
        };
        warn!(why, "cannot send global objects to the global control plane: trying again");
        self.events.record(NewEvent::new(
            EventReason::GlobalObjectsFailed,
            EventSubject::zone(&self.place.zone),
            why.clone(),
        ));
        let progress = match needs_person {
            true => Progress::Stalled("Refused", why),
            false => Progress::Reconciling("Unavailable", why),
        };
        for (kind, object) in self.watched().iter().filter(|(_, object)| !has_settled(object)) {
            progress
                .write(&self.client, self.place.group, *kind, object, &Submission::of(object))
                .await;
        }
        needs_person.then_some(RESYNC)
    }

    /// Runs one sync pass: compares this cluster's global-scope objects with the global control plane, makes at most one write there, and
    /// updates the objects' statuses. Returns `true` if no work is pending. `changes` is the count of object changes that had been seen
    /// when the debounce wait ended.
    async fn pass(&self, changes: u64) -> Result<bool, Failure> {
        let watched = self.watched();
        if !self.config.is_set() {
            return if watched.is_empty() {
                Ok(true)
            } else {
                Err(Failure::Refused(NO_ACCESS.to_owned()))
            };
        }
        let mut connection = GlobalConnection::open(&self.config, &self.place.zone).await?;
        let mut global = connection.owned().await?;
        let in_rollouts = global
            .rollouts
            .iter()
            .filter(|rollout| rollout.status.phase.is_active())
            .flat_map(|rollout| &rollout.changes);
        let kinds = watched
            .iter()
            .map(|(kind, _)| *kind)
            .chain(global.resources.iter().map(|stored| stored.key.kind()));
        let (listed, ids) = self.list(kinds.chain(in_rollouts.map(|change| change.kind)).collect()).await?;
        let (listed, misspelt): (Vec<_>, Vec<_>) = listed.into_iter().partition(|(_, object)| objects::is_global(object));
        let (mut objects, read) = self.read(&listed, ids);
        // An object with an invalid scope may be a global object with a typo, so its resource stays. The zone writes its status.
        let misspelt = misspelt.iter().filter_map(|(kind, object)| desired::key(*kind, object).ok());
        objects.invalid.extend(misspelt);
        add_unowned(&mut connection, &objects, &mut global).await?;
        let maps = Api::namespaced(self.client.clone(), &self.place.namespace);
        // Read the record after the objects. If etcd is restored in between, only the record then lacks something.
        let recorded = KnownObjects::read(&maps).await.map_err(unreadable)?;
        objects.known = recorded.next(objects.valid.keys().chain(&objects.invalid), &global);
        let mut plan = plan::plan(&self.place.zone, &objects, &global);
        let has_lease = self.lease.as_ref().is_none_or(|lease| !lease.borrow().has_passed());
        if !has_lease || plan.action.is_some() && self.user_objects.borrow().global_changes != changes {
            return Ok(false);
        }
        if objects.known != recorded {
            let unwritable =
                |error: kube::Error| Failure::Unavailable(format!("ConfigMap {STATE} cannot be written: {}", ErrorChain(&error)));
            objects.known.write(&maps).await.map_err(unwritable)?;
        }
        let mut is_done = !plan.has_rollout;
        if let Some(action) = plan.action.take() {
            let result = connection.perform(&action, &global).await;
            is_done &= matches!(result, Err(Failure::Refused(_)));
            self.record(result, &action, &objects, &global, &mut plan)?;
        }
        self.report_kept(&plan.kept);
        let mut proxies = in_effect::Answers::default();
        for ((kind, object), key) in listed.iter().zip(read) {
            let before = Submission::of(object);
            let status = match key {
                Ok(key) => {
                    let mut status = plan.statuses.remove(&key);
                    if let Some(status) = &mut status {
                        proxies.complete(&mut connection, (&global, &key), before, status).await?;
                    }
                    status
                }
                Err(why) => Some((Progress::Stalled("Invalid", why), before)),
            };
            if let Some((progress, submission)) = status {
                is_done &= progress.write(&self.client, self.place.group, *kind, object, &submission).await && !progress.is_reconciling();
            }
        }
        Ok(is_done)
    }

    /// Parses the listed objects. The second result has one entry for each object: its resource key, or the reason why it is invalid.
    fn read(&self, listed: &[(Kind, DynamicObject)], ids: BTreeMap<Kind, String>) -> (Objects, Vec<Result<ResourceKey, String>>) {
        let mut all = Objects { ids, ..Objects::default() };
        let mut one = |(kind, object): &(Kind, DynamicObject)| {
            let read = match object.data.get("status") {
                Some(_) => Desired::read(*kind, object, &self.place)
                    .map_err(|found| format!("It is not sent to the global control plane: {found}")),
                // Reject an object whose CRD has no status subresource. Without a status, the zone could not record that the object's
                // change was rolled back.
                None => Err(format!("The CRD of {kind} is outdated: run `helm upgrade` with crds.install=true")),
            };
            match read {
                Ok(desired) => {
                    let key = desired.key.clone();
                    all.valid.insert(key.clone(), desired);
                    Ok(key)
                }
                Err(why) => {
                    all.invalid.extend(desired::key(*kind, object));
                    let message = format!("{kind} {}: {why}", object.metadata.name.as_deref().unwrap_or_default());
                    self.events.record(NewEvent::new(
                        EventReason::GlobalObjectsFailed,
                        EventSubject::zone(&self.place.zone),
                        message,
                    ));
                    Err(why)
                }
            }
        };
        let read = listed.iter().map(&mut one).collect();
        (all, read)
    }

    /// Records the result of a write to the global control plane in the statuses of the affected objects.
    fn record(
        &self,
        result: Result<(), Failure>,
        action: &Action,
        objects: &Objects,
        global: &OwnedResources,
        plan: &mut Plan,
    ) -> Result<(), Failure> {
        match result {
            Ok(()) => {
                info!(
                    objects = plan.submitted.len(),
                    "global objects were sent to the global control plane"
                );
                let rollout = if let Action::RollOut { name, .. } = action {
                    Some(name)
                } else {
                    None
                };
                for (key, (_, submission)) in plan.statuses.iter_mut().filter(|(key, _)| plan.submitted.contains(key)) {
                    submission.content_hash = objects.valid.get(key).map(|object| object.hash(&global.history));
                    submission.rollout = rollout.cloned();
                }
            }
            // The global control plane rejected the write. Pending objects are sent together, so mark all of them as stalled.
            Err(Failure::Refused(why)) => {
                let waiting = plan
                    .statuses
                    .values_mut()
                    .filter(|(progress, _)| matches!(progress, Progress::Reconciling(plan::PENDING, _)));
                waiting.for_each(|(progress, _)| *progress = Progress::Stalled("Refused", why.clone()));
                self.events.record(NewEvent::new(
                    EventReason::GlobalObjectsFailed,
                    EventSubject::zone(&self.place.zone),
                    why,
                ));
            }
            Err(other) => return Err(other),
        }
        Ok(())
    }

    fn report_kept(&self, kept: &[ResourceKey]) {
        if !kept.is_empty() {
            let names = Vec::from_iter(kept.iter().take(NAMED).map(ToString::to_string)).join(", ");
            let message = format!(
                "{} resources of the global control plane have no object in this cluster, and stay in force: {names}. Restore the objects, or run \
                 `ursactl delete --force`",
                kept.len()
            );
            self.events.record(NewEvent::new(
                EventReason::GlobalResourcesKept,
                EventSubject::zone(&self.place.zone),
                message,
            ));
        }
    }

    /// Lists the global objects of these kinds, and those with an invalid scope. Also returns each kind's id, which changes if its CRD or the
    /// namespace is recreated.
    async fn list(&self, kinds: BTreeSet<Kind>) -> Result<(Vec<(Kind, DynamicObject)>, BTreeMap<Kind, String>), Failure> {
        let before = self.ids(&kinds).await?;
        let mut all = Vec::new();
        for kind in before.keys().copied() {
            let api: Api<DynamicObject> = match objects::is_cluster_wide(kind) {
                true => Api::all_with(self.client.clone(), &self.place.group.resource(kind)),
                false => Api::namespaced_with(self.client.clone(), &self.place.namespace, &self.place.group.resource(kind)),
            };
            let listed = api
                .list(&ListParams::default().labels(&format!("{SCOPE},{SCOPE}!=zone")))
                .await
                .map_err(unreadable)?;
            all.extend(listed.items.into_iter().map(|object| (kind, object)));
        }
        // Discard the list if a CRD or the namespace was deleted or recreated meanwhile. Objects that are missing for that reason must not
        // count as deleted by a user.
        match self.ids(&kinds).await? == before {
            true => Ok((all, before)),
            false => Err(Failure::Outdated),
        }
    }

    /// Returns an ID for each kind: a hash of the UIDs of the kind's CRD and of the namespace. A kind gets no ID if its CRD or the
    /// namespace is missing or being deleted.
    async fn ids(&self, kinds: &BTreeSet<Kind>) -> Result<BTreeMap<Kind, String>, Failure> {
        let mut ids = BTreeMap::new();
        let Some(namespace) = self.uid("", "Namespace", &self.place.namespace).await? else {
            return Ok(ids);
        };
        for kind in kinds {
            let crd = self
                .uid(
                    "apiextensions.k8s.io",
                    "CustomResourceDefinition",
                    &format!("{}.kuma.io", objects::plural(*kind)),
                )
                .await?;
            ids.extend(crd.map(|crd| (*kind, hashed(&namespace, "", &[&crd]).trim_start_matches('-').to_owned())));
        }
        Ok(ids)
    }

    async fn uid(&self, group: &str, kind: &str, name: &str) -> Result<Option<String>, Failure> {
        let api: Api<DynamicObject> = Api::all_with(
            self.client.clone(),
            &ApiResource::from_gvk(&GroupVersionKind::gvk(group, "v1", kind)),
        );
        let found = api.get_metadata_opt(name).await.map_err(unreadable)?;
        Ok(found
            .filter(|found| found.metadata.deletion_timestamp.is_none())
            .and_then(|found| found.metadata.uid))
    }
}

/// Fetches resources that exist at the global control plane but that this cluster does not own yet, and adds them to `global`. It does so
/// for each new object with a rollout annotation. If such an object equals the existing resource, the cluster can take the resource over
/// without a rollout.
async fn add_unowned(connection: &mut GlobalConnection<'_>, objects: &Objects, global: &mut OwnedResources) -> Result<(), Failure> {
    let owned: BTreeSet<ResourceKey> = global.resources.iter().map(|stored| stored.key.clone()).collect();
    for object in objects
        .valid
        .values()
        .filter(|object| object.rollout.is_some() && !owned.contains(&object.key))
    {
        if object.submission.content_hash != Some(object.hash(&global.history)) {
            global.resources.extend(connection.resource(&object.key).await?);
        }
    }
    Ok(())
}
