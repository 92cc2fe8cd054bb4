//! Keeps the zone's store and the cluster equal: reads and writes objects, and records its progress. [`super::sides`] decides what to write.
//! An invalid object keeps its last valid version ([`reader`], [`last_valid`]). A guard without one closes its ports ([`stand_in`]).

mod last_valid;
mod reader;
mod requests;
mod stand_in;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, Client,
    api::{DynamicObject, Patch, PatchParams},
};
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tracing::{info, warn};
use ursa_model::{Kind, ResourceKey, Timestamp};
use ursa_plane::{ControlPlane, ControlPlaneProcess, SecondaryResourceStore};
use ursa_runtime::{
    Backoff, CancellationToken,
    error::ErrorChain,
    lease::{Deadline, passed},
    tasks::TaskExitPolicy,
};
use ursa_state::{
    Changeset, GlobalRevision, RequestId, Revision, WriteOp,
    events::{EventReason, EventRecorder, EventSubject, NewEvent},
    pieces,
};

use self::{
    last_valid::SecretWrite,
    reader::Reader,
    requests::{api, failed, send},
};
use super::{
    MANAGER,
    objects::{self, ClusterResource, Installation, STATE},
    sides::{News, ObjectState, Sides, Write, Written},
    user_objects::UserObjects,
    watch::{Access, Update, Watch},
};

/// The key in [`STATE`] of the last revision from the global control plane whose resources have all been written to the cluster.
const GLOBAL: &str = "global";
/// Maximum number of concurrent writes.
const PARALLEL: usize = 16;
/// Maximum number of queued watch events.
const WAITING: usize = 1024;
/// Maximum size of a changeset in bytes.
const MAX_ENTRY: usize = 2 * 1024 * 1024;
/// How long startup waits for the API server if the store already has resources to serve.
const STARTUP_WAIT: Duration = Duration::from_secs(10);
/// First and longest delay before a rejected write is retried.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// How long a client of the REST API waits for its write to reach the cluster.
const WRITE: Duration = Duration::from_secs(10);
/// First and longest delay before the events of invalid objects, and the failed writes of last valid versions, are repeated. The first is
/// short, because the tasks that send events to the cluster and to the global control plane start after the cluster was read.
const REPEAT: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));

/// A watch event with the kind of its object.
type WatchEvent = (Kind, Update<DynamicObject>);

/// The creation times that resources get when they are restored. Without them, all would have the age of this process, and a reference that
/// matches several services would mean another one after a restart.
type CreationTimes = BTreeMap<ResourceKey, Timestamp>;

fn creation_times(objects: &[ClusterResource]) -> CreationTimes {
    objects.iter().filter_map(|one| Some((one.put.key.clone(), one.created?))).collect()
}

fn changeset(ops: Vec<WriteOp>, created: &CreationTimes) -> Changeset {
    let mut set = Changeset::each(RequestId(rand::random()), Timestamp::now(), ops);
    if !created.is_empty() {
        set.created = set.ops.iter().map(|op| created.get(op.key()).copied()).collect();
    }
    set
}

/// Progress of the mirroring: the store revision that the cluster has caught up with, and the writes that the cluster rejected.
#[derive(Clone, Default)]
struct Progress {
    through: Revision,
    refused: Arc<BTreeMap<ResourceKey, String>>,
}

struct InCluster(watch::Receiver<Progress>);

impl SecondaryResourceStore for InCluster {
    fn hold(&self, keys: Vec<ResourceKey>, revision: Revision) -> BoxFuture<'_, Result<(), String>> {
        // Do not wait for the write to reach the cluster if it has only these kinds. They are generated again from the proxies, so losing
        // such a write is harmless.
        let returns = |key: &ResourceKey| matches!(key.kind(), Kind::Dataplane | Kind::MeshService | Kind::MeshZoneAddress);
        let mut progress = self.0.clone();
        Box::pin(async move {
            if keys.iter().all(returns) {
                return Ok(());
            }
            let deadline = Deadline::after(WRITE);
            let reached = tokio::select! {
                biased;
                reached = progress.wait_for(|progress| progress.through >= revision) => reached.map(|p| p.clone()).ok(),
                () = deadline.passed() => None,
            };
            let Some(progress) = reached else {
                return Err("the write has not reached the Kubernetes API yet; retrying".to_owned());
            };
            match keys.iter().find_map(|key| progress.refused.get(key)) {
                Some(why) => Err(format!("the Kubernetes API refuses it: {why}; it is tried again every minute")),
                None => Ok(()),
            }
        })
    }
}

/// Fills the store from the cluster, and starts to keep the two in sync. Returns a channel with the users' objects. An object appears there only
/// after the store has it.
///
/// # Errors
/// The cluster denies a required read.
pub(super) async fn start(
    client: &Client,
    access: &Access,
    place: Installation,
    until: Option<watch::Receiver<Deadline>>,
    host: &ControlPlaneProcess,
) -> Result<watch::Receiver<UserObjects>> {
    let (to, mut told) = mpsc::channel::<WatchEvent>(WAITING);
    let kinds: Vec<Kind> = objects::kinds().collect();
    for kind in kinds.iter().copied() {
        let resource = place.group.resource(kind);
        let watch = Watch {
            what: kind.name().to_owned(),
            api: match objects::is_custom(kind) {
                true => Api::<DynamicObject>::all_with(client.clone(), &resource),
                false => Api::namespaced_with(client.clone(), &place.namespace, &resource),
            },
            labels: None,
            name: None,
            access: access.clone(),
        };
        let to = to.clone();
        host.tasks.spawn("kubernetes-watch", TaskExitPolicy::Ignore, move |cancel| {
            watch.run(to, move |told| (kind, told), cancel)
        });
    }
    let store = host.plane.store.clone();
    let state: Api<ConfigMap> = Api::namespaced(client.clone(), &place.namespace);
    let mut mirror = Mirror {
        client: client.clone(),
        state,
        reader: Reader::new(place.clone(), host.events.clone()),
        place,
        plane: host.plane.clone(),
        events: host.events.clone(),
        sides: Sides::default(),
        noted: None,
        until,
        user_objects: watch::Sender::default(),
    };
    let view = store.view();
    let (mut lists, mut later) = (Vec::new(), Vec::new());
    // Wait until every kind has been listed. Track the kinds in a set, because a kind is listed again if its watch breaks.
    let mut missing: BTreeSet<Kind> = kinds.iter().copied().collect();
    let deadline = Deadline::after(STARTUP_WAIT);
    while !missing.is_empty() {
        let next = tokio::select! {
            biased;
            next = told.recv() => next.context("told to stop before the cluster was read")?,
            () = deadline.passed(), if !view.is_empty() => {
                warn!("the Kubernetes API does not respond: continuing with this Pod's stored resources");
                break;
            }
        };
        match next {
            (kind, Update::Listed(..)) if missing.remove(&kind) => lists.push(next),
            other => later.push(other),
        }
    }
    lists.sort_by_key(|(kind, _)| (*kind != Kind::Secret, *kind != Kind::Mesh));
    if missing.is_empty() {
        let (mut all, mut unusable) = (Vec::new(), Vec::new());
        for (kind, list) in lists.drain(..) {
            if let Some(News::All {
                objects, unusable: keys, ..
            }) = mirror.reader.news(kind, &list, &view)
            {
                all.extend(objects);
                unusable.extend(keys);
            }
            mirror.publish(kind, list);
        }
        let (count, created) = (all.len(), creation_times(&all));
        let ops = mirror.sides.begin(all, &unusable, &view);
        let global = match view.is_empty() {
            true => mirror.noted_global().await?,
            false => None,
        };
        info!(
            objects = count,
            changes = ops.len(),
            ?global,
            "initial sync with the Kubernetes API is complete"
        );
        mirror.store(ops, global, &created).await?;
    }
    for (kind, told) in lists.into_iter().chain(later) {
        mirror.hear(kind, told).await;
    }
    let (progress, reached) = watch::channel(Progress::default());
    host.plane.set_secondary_store(InCluster(reached));
    let user_objects = mirror.user_objects.subscribe();
    host.tasks.spawn("kubernetes-mirror", TaskExitPolicy::Shutdown, |cancel| {
        mirror.run(told, progress, cancel)
    });
    Ok(user_objects)
}

struct Mirror {
    client: Client,
    state: Api<ConfigMap>,
    place: Installation,
    plane: ControlPlane,
    events: EventRecorder,
    reader: Reader,
    sides: Sides,
    /// The revision of the global control plane that was last recorded in the ConfigMap `ursa-zone-state`.
    noted: Option<GlobalRevision>,
    /// The deadline until which this Pod may write ([`super::active`]).
    until: Option<watch::Receiver<Deadline>>,
    user_objects: watch::Sender<UserObjects>,
}

/// The result of a request to the cluster.
enum Done {
    Written(ResourceKey, Written),
    Noted(Option<GlobalRevision>),
    /// The write of a last valid version has ended, with this result.
    Saved(SecretWrite, Result<(), String>),
    /// The result of checking whether an object still exists after it was missing from a list response. `None` means that the check failed.
    Confirmed(ResourceKey, u64, Option<bool>),
}

impl Mirror {
    fn run(
        mut self,
        mut told: mpsc::Receiver<WatchEvent>,
        progress: watch::Sender<Progress>,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut views = self.plane.store.subscribe();
            let mut under_way: FuturesUnordered<BoxFuture<'static, Done>> = FuturesUnordered::new();
            let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
            let mut is_noting = false;
            let mut repeats = Backoff::new(REPEAT.0, REPEAT.1);
            let mut repeat = Deadline::after(repeats.next_delay());
            // Writes pause until this time after a failure.
            let mut paused: Option<Deadline> = None;
            // The time at which rejected writes are next retried.
            let (mut retry, mut retries): (Option<Deadline>, _) = (None, Backoff::new(RETRY.0, RETRY.1));
            loop {
                let view = views.borrow_and_update().clone();
                self.sides.read_changes(&view);
                let may_write = paused.is_none() && self.until.as_mut().is_none_or(|until| !until.borrow_and_update().has_passed());
                while may_write && under_way.len() < PARALLEL {
                    if let Some((key, object)) = self.sides.next_unconfirmed() {
                        under_way.push(self.confirm(key, object));
                        continue;
                    }
                    if let Some(write) = self.sides.next_write(&view) {
                        under_way.push(self.write(write));
                        continue;
                    }
                    let Some(write) = self.reader.last_valid.next_write() else { break };
                    under_way.push(self.save(write));
                }
                let through = self.sides.through();
                progress.send_if_modified(|shown| {
                    let changed = shown.through != through || *shown.refused != *self.sides.refused();
                    if changed {
                        *shown = Progress {
                            through,
                            refused: Arc::new(self.sides.refused().clone()),
                        };
                    }
                    changed
                });
                if !is_noting && may_write && view.global().is_some() && view.global() != self.noted && self.sides.has_globals(&view) {
                    is_noting = true;
                    under_way.push(self.note(view.global()));
                }
                tokio::select! {
                    biased;
                    () = cancel.cancelled() => return,
                    () = passed(paused.as_ref()) => paused = None,
                    () = passed(retry.as_ref()) => {
                        retry = None;
                        self.sides.retry_refused();
                    }
                    () = repeat.passed() => {
                        repeat = Deadline::after(repeats.next_delay());
                        self.reader.repeat_events();
                        self.reader.last_valid.retry();
                    }
                    () = renewed(self.until.as_mut()), if !may_write => {}
                    Some(done) = under_way.next() => match done {
                        Done::Written(key, written) => {
                            let has_failed = matches!(written, Written::Failed(_));
                            let known = self.sides.refused().get(&key).cloned();
                            let ops = self.sides.written(&key, written, &view);
                            match self.sides.refused().get(&key) {
                                Some(why) => {
                                    if known.as_ref() != Some(why) {
                                        self.record_event(EventSubject::from(&key), why);
                                        retries.reset();
                                    }
                                    retry = retry.or_else(|| Some(Deadline::after(retries.next_delay())));
                                }
                                None if has_failed => paused = paused.or_else(|| Some(Deadline::after(backoff.next_delay()))),
                                None => {
                                    // The API server has recovered. Retry the rejected writes, because its outage may have caused the rejections.
                                    if backoff.attempts() > 0 {
                                        self.sides.retry_refused();
                                    }
                                    backoff.reset();
                                }
                            }
                            self.store_or_tell(ops).await;
                        }
                        Done::Confirmed(key, version, exists) => {
                            if exists.is_none() {
                                paused = paused.or_else(|| Some(Deadline::after(backoff.next_delay())));
                            }
                            let ops = self.sides.confirmed(key, version, exists, &view);
                            self.store_or_tell(ops).await;
                        }
                        Done::Saved(write, result) => self.saved(write, result),
                        Done::Noted(at) => {
                            is_noting = false;
                            if at.is_none() {
                                paused = paused.or_else(|| Some(Deadline::after(backoff.next_delay())));
                            }
                            self.noted = at.or(self.noted);
                        }
                    },
                    next = told.recv() => match next {
                        Some((kind, next)) => self.hear(kind, next).await,
                        None => return,
                    },
                    changed = views.changed() => if changed.is_err() { return },
                }
            }
        })
    }

    fn record_event(&self, subject: EventSubject, why: &str) {
        self.events.record(NewEvent::new(
            EventReason::ResourceNotStored,
            subject,
            format!("the Kubernetes API does not take it: {why}"),
        ));
    }

    async fn hear(&mut self, kind: Kind, told: Update<DynamicObject>) {
        let news = self.reader.news(kind, &told, &self.plane.store.view()).or_else(|| match &told {
            Update::Applied(object) => self.made_global(kind, object),
            _ => None,
        });
        if let Some(news) = news {
            let ops = self.sides.news(news, &self.plane.store.view());
            self.store_or_tell(ops).await;
        }
        self.publish(kind, told);
    }

    fn publish(&self, kind: Kind, update: Update<DynamicObject>) {
        self.user_objects.send_if_modified(|all| all.apply(kind, update, &self.place));
    }

    /// Returns a deletion event if a user added the label `ursa.io/scope: global` to an object that described a resource of this zone. The
    /// event removes that resource from the zone's store.
    fn made_global(&self, kind: Kind, object: &DynamicObject) -> Option<News> {
        let key = objects::key_in_zone(kind, object, &self.place).ok().flatten()?;
        let was_its_object = self
            .sides
            .address(&key)
            .is_some_and(|at| object.metadata.name.as_ref() == Some(&at.name));
        (was_its_object && matches!(objects::key(kind, object, &self.place), Ok(None))).then(|| News::Gone {
            key,
            version: objects::version(object),
        })
    }

    fn save(&self, write: SecretWrite) -> BoxFuture<'static, Done> {
        let (client, namespace) = (self.client.clone(), self.place.namespace.clone());
        async move {
            let result = requests::save(client, &namespace, &write).await;
            Done::Saved(write, result.map_err(|error| ErrorChain(&error).to_string()))
        }
        .boxed()
    }

    fn saved(&mut self, write: SecretWrite, result: Result<(), String>) {
        if let Err(why) = &result {
            warn!(
                secret = write.name,
                error = why,
                "the last valid version of an object cannot be written: trying again"
            );
            if let Some((kind, path)) = &write.object {
                let message = format!("it applies, but the zone cannot save it as its last valid version: {why}");
                let report = NewEvent::new(EventReason::ResourceNotStored, EventSubject::named(*kind, "", path), message);
                self.events.record(report);
            }
        }
        self.reader.last_valid.written(write, result.is_ok());
    }

    async fn store_or_tell(&self, ops: Vec<WriteOp>) {
        if let Err(error) = self.store(ops, None, &CreationTimes::new()).await {
            warn!(error = %format!("{error:#}"), "resources from the cluster could not be stored");
        }
    }

    async fn store(&self, ops: Vec<WriteOp>, global: Option<GlobalRevision>, created: &CreationTimes) -> Result<()> {
        let mut parts = pieces(ops, MAX_ENTRY);
        if parts.is_empty() && global.is_some() {
            parts.push(Vec::new());
        }
        let last = parts.len().saturating_sub(1);
        for (i, part) in parts.into_iter().enumerate() {
            let mut set = changeset(part, created);
            set.global = global.filter(|_| i == last);
            // Bypass `propose_everywhere`, which would wait until the cluster has the change.
            self.plane.store.propose(set).await?;
        }
        Ok(())
    }

    async fn noted_global(&mut self) -> Result<Option<GlobalRevision>> {
        let found = self
            .state
            .get_opt(STATE)
            .await
            .with_context(|| format!("cannot read ConfigMap {STATE}"))?;
        let text = found.and_then(|map| map.data?.remove(GLOBAL));
        let read = |text: &str| {
            let (history, revision) = text.split_once('/')?;
            Some(GlobalRevision {
                history: history.parse().ok()?,
                revision: revision.parse().ok()?,
            })
        };
        self.noted = text.as_deref().and_then(read);
        Ok(self.noted)
    }

    fn note(&self, at: Option<GlobalRevision>) -> BoxFuture<'static, Done> {
        let api = self.state.clone();
        async move {
            let Some(GlobalRevision { history, revision }) = at else { return Done::Noted(None) };
            let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": STATE}, "data": {GLOBAL: format!("{history}/{revision}")}});
            let params = PatchParams::apply(MANAGER).force();
            match api.patch(STATE, &params, &Patch::Apply(map)).await {
                Ok(_) => Done::Noted(at),
                Err(error) => {
                    warn!(error = %ErrorChain(&error), "ConfigMap {STATE} cannot be written");
                    Done::Noted(None)
                }
            }
        }
        .boxed()
    }

    /// Asks the API server whether an object still exists after it was missing from a list response.
    fn confirm(&self, key: ResourceKey, object: ObjectState) -> BoxFuture<'static, Done> {
        let api = api(&self.client, self.place.group, key.kind(), &object.address);
        async move {
            let found = api.get_opt(&object.address.name).await;
            let found = found.inspect_err(|error| warn!(%key, error = %ErrorChain(error), "an object cannot be read: trying again"));
            Done::Confirmed(key, object.version, found.ok().map(|found| found.is_some()))
        }
        .boxed()
    }

    fn write(&self, write: Write) -> BoxFuture<'static, Done> {
        let (client, place) = (self.client.clone(), self.place.clone());
        async move {
            let key = write.key.clone();
            let written = match send(&client, &place, write).await {
                Ok(written) => written,
                Err(error) => {
                    let failed = failed(&error);
                    if matches!(failed, Written::Failed(_)) {
                        warn!(%key, error = %ErrorChain(&error), "an object cannot be written: trying again");
                    }
                    failed
                }
            };
            Done::Written(key, written)
        }
        .boxed()
    }
}

/// Waits until the Lease is renewed. Without a Lease it never returns.
async fn renewed(until: Option<&mut watch::Receiver<Deadline>>) {
    if let Some(until) = until
        && until.changed().await.is_ok()
    {
        return;
    }
    std::future::pending().await
}
