//! Keeps the zone's store and the cluster equal: reads and writes objects, and records its progress. [`super::sides`] decides what to write.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, Client, Error,
    api::{DeleteParams, DynamicObject, Patch, PatchParams, PostParams, Preconditions},
};
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tracing::{info, warn};
use ursa_model::{Kind, Resource, ResourceKey, Timestamp};
use ursa_plane::{Host, Plane, SecondaryStore};
use ursa_runtime::{
    Backoff, CancellationToken,
    error::Chain,
    lease::{Deadline, passed},
    tasks::OnExit,
};
use ursa_state::{
    Changeset, GlobalRevision, Op, RequestId, Revision,
    events::{Reason, Recorder, Report, Subject},
    pieces,
};

use super::{
    MANAGER,
    objects::{self, Address, ClusterResource, Installation, content},
    sides::{News, ObjectState, Sides, Write, Written},
    user_objects::UserObjects,
    watch::{Update, Watch},
};

/// Name of the ConfigMap that records sync progress: the last revision from the global control plane whose resources have all been written
/// to the Kubernetes cluster.
const STATE: &str = "ursa-zone-state";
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

/// A watch event with the kind of its object.
type WatchEvent = (Kind, Update<DynamicObject>);

/// Progress of the mirroring: the store revision that the cluster has caught up with, and the writes that the cluster rejected.
#[derive(Clone, Default)]
struct Progress {
    through: Revision,
    refused: Arc<BTreeMap<ResourceKey, String>>,
}

struct InCluster(watch::Receiver<Progress>);

impl SecondaryStore for InCluster {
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
    place: Installation,
    until: Option<watch::Receiver<Deadline>>,
    host: &Host,
) -> Result<watch::Receiver<UserObjects>> {
    let (to, mut told) = mpsc::channel::<WatchEvent>(WAITING);
    let kinds: Vec<Kind> = objects::kinds().collect();
    for kind in kinds.iter().copied() {
        let resource = objects::api_resource(kind);
        let watch = Watch {
            what: kind.name().to_owned(),
            api: match objects::is_custom(kind) {
                true => Api::<DynamicObject>::all_with(client.clone(), &resource),
                false => Api::namespaced_with(client.clone(), &place.namespace, &resource),
            },
            labels: None,
            name: None,
            may_be_missing: false,
        };
        let to = to.clone();
        host.tasks.spawn("kubernetes-watch", OnExit::Ignore, move |cancel| {
            watch.run(to, move |told| (kind, told), cancel)
        });
    }
    let store = host.plane.store.clone();
    let state: Api<ConfigMap> = Api::namespaced(client.clone(), &place.namespace);
    let mut mirror = Mirror {
        client: client.clone(),
        state,
        place,
        plane: host.plane.clone(),
        events: host.events.clone(),
        sides: Sides::default(),
        noted: None,
        until,
        user_objects: watch::Sender::default(),
    };
    let view = store.view();
    let (mut all, mut unusable, mut later) = (Vec::new(), Vec::new(), Vec::new());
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
            (kind, Update::Listed(objects, availability)) if missing.remove(&kind) => {
                let (usable, others) = mirror.read_all(kind, &objects);
                all.extend(usable);
                unusable.extend(others);
                mirror.publish(kind, Update::Listed(objects, availability));
            }
            other => later.push(other),
        }
    }
    if missing.is_empty() {
        let count = all.len();
        let ops = mirror.sides.begin(all, &unusable, &view);
        let global = match view.is_empty() {
            true => mirror.noted_global().await?,
            false => None,
        };
        info!(objects = count, changes = ops.len(), ?global, "the cluster was read");
        mirror.store(ops, global).await?;
    }
    for (kind, told) in later {
        mirror.hear(kind, told).await;
    }
    let (progress, reached) = watch::channel(Progress::default());
    host.plane.keep_copies(InCluster(reached));
    let user_objects = mirror.user_objects.subscribe();
    host.tasks
        .spawn("kubernetes-mirror", OnExit::Shutdown, |cancel| mirror.run(told, progress, cancel));
    Ok(user_objects)
}

struct Mirror {
    client: Client,
    state: Api<ConfigMap>,
    place: Installation,
    plane: Plane,
    events: Recorder,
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
                    let Some(write) = self.sides.next_write(&view) else { break };
                    under_way.push(self.write(write));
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
                    () = renewed(self.until.as_mut()), if !may_write => {}
                    Some(done) = under_way.next() => match done {
                        Done::Written(key, written) => {
                            let has_failed = matches!(written, Written::Failed(_));
                            let known = self.sides.refused().get(&key).cloned();
                            let ops = self.sides.written(&key, written, &view);
                            match self.sides.refused().get(&key) {
                                Some(why) => {
                                    if known.as_ref() != Some(why) {
                                        self.record_event(Subject::from(&key), why);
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

    fn record_event(&self, subject: Subject, why: &str) {
        self.events.record(Report::new(
            Reason::ResourceNotStored,
            subject,
            format!("the Kubernetes API does not take it: {why}"),
        ));
    }

    async fn hear(&mut self, kind: Kind, told: Update<DynamicObject>) {
        let news = match &told {
            Update::Listed(objects, _) => {
                let version = objects.iter().map(objects::version).max().unwrap_or(0);
                let (objects, unusable) = self.read_all(kind, objects);
                Some(News::All {
                    kind,
                    objects,
                    unusable,
                    version,
                })
            }
            Update::Applied(object) => {
                let read = self.read(kind, object).map(|seen| News::There(Box::new(seen)));
                read.or_else(|| self.made_global(kind, object))
            }
            Update::Deleted(object) => self.key(kind, object).map(|key| News::Gone {
                key,
                version: objects::version(object),
            }),
        };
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
        (was_its_object && self.key(kind, object).is_none()).then(|| News::Gone {
            key,
            version: objects::version(object),
        })
    }

    fn key(&self, kind: Kind, object: &DynamicObject) -> Option<ResourceKey> {
        objects::key(kind, object, &self.place).ok().flatten()
    }

    /// Returns the valid objects, and the keys of the invalid ones.
    fn read_all(&self, kind: Kind, objects: &[DynamicObject]) -> (Vec<ClusterResource>, Vec<ResourceKey>) {
        let (mut usable, mut others) = (Vec::new(), Vec::new());
        for object in objects {
            match self.read(kind, object) {
                Some(seen) => usable.push(seen),
                None => others.extend(self.key(kind, object)),
            }
        }
        (usable, others)
    }

    /// Parses an object. If it is invalid, returns `None`, and the stored resource stays.
    fn read(&self, kind: Kind, object: &DynamicObject) -> Option<ClusterResource> {
        objects::read(kind, object, &self.place).unwrap_or_else(|why| {
            let name = [object.metadata.namespace.as_deref(), object.metadata.name.as_deref()];
            let name = name.into_iter().flatten().collect::<Vec<_>>().join("/");
            warn!(%kind, name, %why, "an object of the cluster cannot be used");
            let message = format!("it is invalid, and is not applied: {why}");
            self.events
                .record(Report::new(Reason::ResourceRefused, Subject::named(kind, "", &name), message));
            None
        })
    }

    async fn store_or_tell(&self, ops: Vec<Op>) {
        if let Err(error) = self.store(ops, None).await {
            warn!(error = %format!("{error:#}"), "resources from the cluster could not be stored");
        }
    }

    async fn store(&self, ops: Vec<Op>, global: Option<GlobalRevision>) -> Result<()> {
        let mut parts = pieces(ops, MAX_ENTRY);
        if parts.is_empty() && global.is_some() {
            parts.push(Vec::new());
        }
        let last = parts.len().saturating_sub(1);
        for (i, part) in parts.into_iter().enumerate() {
            let mut set = Changeset::each(RequestId(rand::random()), Timestamp::now(), part);
            set.global = global.filter(|_| i == last);
            // Bypass `Plane::propose`, which would wait until the cluster has the change.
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
                    warn!(error = %Chain(&error), "ConfigMap {STATE} cannot be written");
                    Done::Noted(None)
                }
            }
        }
        .boxed()
    }

    /// Asks the API server whether an object still exists after it was missing from a list response.
    fn confirm(&self, key: ResourceKey, object: ObjectState) -> BoxFuture<'static, Done> {
        let api = api(&self.client, key.kind(), &object.address);
        async move {
            let found = api.get_opt(&object.address.name).await;
            let found = found.inspect_err(|error| warn!(%key, error = %Chain(error), "an object cannot be read: trying again"));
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
                        warn!(%key, error = %Chain(&error), "an object cannot be written: trying again");
                    }
                    failed
                }
            };
            Done::Written(key, written)
        }
        .boxed()
    }
}

/// Classifies the error of a failed write.
fn failed(error: &Error) -> Written {
    match error {
        // These statuses reject only this object. 403 may mean an exceeded quota, and 404 a deleted namespace.
        Error::Api(status) if matches!(status.code, 400 | 403 | 404 | 413 | 422) => Written::Refused(status.message.clone()),
        Error::Api(status) => Written::Failed(Some(status.message.clone())),
        _ => Written::Failed(None),
    }
}

fn api(client: &Client, kind: Kind, at: &Address) -> Api<DynamicObject> {
    match &at.namespace {
        Some(namespace) => Api::namespaced_with(client.clone(), namespace, &objects::api_resource(kind)),
        None => Api::all_with(client.clone(), &objects::api_resource(kind)),
    }
}

/// Makes one object match the store.
async fn send(client: &Client, place: &Installation, write: Write) -> Result<Written, Error> {
    let Write { key, held, resource } = write;
    let kind = key.kind();
    // The name of a Mesh's Kubernetes object depends on who owns the Mesh. If the name has changed, delete the old object now. The next
    // write creates the object with the new name.
    let has_moved =
        |resource: &Resource| kind == Kind::Mesh && held.as_ref().is_some_and(|held| held.address != objects::address(resource, place));
    let Some(resource) = resource.filter(|resource| !has_moved(resource)) else {
        let Some(held) = held else { return Ok(Written::Done(None)) };
        let expect = Preconditions {
            resource_version: Some(held.version.to_string()),
            uid: None,
        };
        let params = DeleteParams {
            preconditions: Some(expect),
            ..DeleteParams::default()
        };
        let (api, name) = (api(client, kind, &held.address), &held.address.name);
        return match api.delete(name, &params).await {
            Ok(_) => Ok(Written::Done(None)),
            Err(Error::Api(status)) if status.is_not_found() => Ok(Written::Done(None)),
            Err(Error::Api(status)) if status.is_conflict() => now(&api, name, kind, place).await,
            Err(error) => Err(error),
        };
    };
    let at = objects::address(&resource, place);
    let (api, name) = (api(client, kind, &at), &at.name);
    let answer = match &held {
        None => api.create(&PostParams::default(), &objects::object(&resource, place)).await,
        Some(held) => {
            let mut object = objects::object(&resource, place);
            if at.is_users {
                // A user wrote this object. Start from its current content, and overwrite only the fields that changed in the store.
                let Some(theirs) = api.get_opt(name).await? else {
                    return Ok(Written::Changed(None));
                };
                let is_same = objects::read(kind, &theirs, place).is_ok_and(|seen| seen.is_some_and(|seen| seen.put.spec == resource.spec));
                let new = object.data.as_object().cloned().unwrap_or_default();
                object = theirs;
                if let Some(fields) = object.data.as_object_mut() {
                    fields.extend(new.into_iter().filter(|(field, _)| field != "spec" || !is_same));
                }
            }
            object.metadata.resource_version = Some(held.version.to_string());
            api.replace(name, &PostParams::default(), &object).await
        }
    };
    match answer {
        Ok(object) => Ok(Written::Done(Some(ObjectState {
            version: objects::version(&object),
            content: content(&resource.labels, &resource.spec.value(), resource.status.as_ref()),
            address: at,
        }))),
        Err(Error::Api(status)) if status.is_not_found() && held.is_some() => Ok(Written::Changed(None)),
        Err(Error::Api(status)) if status.is_conflict() || status.is_already_exists() => match now(&api, name, kind, place).await? {
            Written::Changed(Some(seen)) if seen.put.key != key => {
                Ok(Written::Refused(format!("there is another object {name}: rename one of them")))
            }
            written => Ok(written),
        },
        Err(error) => Err(error),
    }
}

/// Reads the current object after a conflict. An invalid object is left alone until somebody changes it.
async fn now(api: &Api<DynamicObject>, name: &str, kind: Kind, place: &Installation) -> Result<Written, Error> {
    let Some(object) = api.get_opt(name).await? else {
        return Ok(Written::Changed(None));
    };
    Ok(match objects::read(kind, &object, place) {
        Ok(Some(seen)) => Written::Changed(Some(Box::new(seen))),
        Ok(None) => Written::Refused(format!("there is another object {name}: rename one of them")),
        Err(why) => Written::Refused(format!("object {name} exists, but cannot be used: {why}")),
    })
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
