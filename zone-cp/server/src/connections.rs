//! The registry of connected proxies, their streams and their progress.
//!
//! A proxy's new stream replaces its old one, so that a half-open connection cannot lock the proxy out. Two processes with the same proxy
//! name would keep replacing each other's stream. So after [`MAX_SWAPS`] replacements within [`SWAP_WINDOW`], the connected process keeps
//! its stream and the other process is rejected.
//!
//! The registry also wakes the streams that a new `ZoneSnapshot` affects, tracks each proxy's hostnames, and lets callers wait until all
//! proxies have applied a revision.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::IpAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use rpds::RedBlackTreeMapSync;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use ursa_runtime::{lease::within, throttle::LogThrottle};
use ursa_state::GlobalRevision;
use ursa_zone_world::{
    called::{CalledDestinations, WorkloadId},
    changes::ConfigDependencyKey,
    directory::DnsRecords,
    proxy::{NewProxyStream, ProxyId, ProxyStream, ProxyStreams, SidecarProcessIdentity},
    reads::ConfigDependencies,
    world::{MeshSnapshot, ZoneSnapshot},
};
use ursa_zone_xds::snapshot::{ProxySnapshot, SidecarSettings};

mod admin_access;
pub mod admin_listener;
mod call_results;
mod calls;
mod contests;
mod interests;
mod ports;
mod program;
mod reached;
pub(crate) mod running;
mod stale;

use admin_listener::AdminListener;
pub(crate) use call_results::CallResult;
use contests::Contests;
pub use contests::{MAX_SWAPS, ProxyNameConflict, SWAP_WINDOW};
use interests::{Interests, Streams};
use reached::Reached;
pub(crate) use stale::Stale;

/// One connected proxy. Clones refer to the same stream.
#[derive(Clone, Debug)]
pub struct ProxyConnection {
    /// An increasing number that tells the streams of one proxy apart.
    pub stream: u64,
    pub new: Arc<NewProxyStream>,
    state: Arc<StreamState>,
}

#[derive(Debug, Default)]
struct StreamState {
    /// Cancelled when a newer stream takes over.
    replaced: CancellationToken,
    /// Cancelled when the stream ended.
    ended: CancellationToken,
    /// Envoy has accepted its listeners.
    serving: AtomicBool,
    /// Whether the proxy has announced that it will shut down without being drained. A proxy is not drained if no other proxy can take over
    /// its traffic.
    stops: AtomicBool,
    /// Whether the stream ended because its token was revoked.
    revoked: AtomicBool,
    /// Notified when a new `ZoneSnapshot` affects the proxy.
    news: Notify,
    /// The part of the configuration that must be rebuilt.
    stale: Mutex<Stale>,
    /// The last zone revision and global revision at which the proxy's configuration was still up to date. `None` if no change has made it
    /// stale since.
    current_until: Mutex<Option<(u64, Option<GlobalRevision>)>>,
    /// The zone revisions that Envoy has not acknowledged or rejected yet.
    reached: watch::Sender<Reached>,
    /// The host names that Envoy has listeners for, or `None` before it has accepted any.
    names: watch::Sender<Option<Arc<DnsRecords>>>,
    /// The MeshMetric settings for the sidecar process. `None`: Envoy has not accepted a configuration yet.
    metrics: watch::Sender<Option<Arc<SidecarSettings>>>,
    /// The tunnel settings for a zone ingress, or `None` until Envoy has accepted a configuration.
    tunnels: watch::Sender<Option<Arc<SidecarSettings>>>,
    /// Whether the proxy serves and what it refuses, or `None` until Envoy has answered.
    acceptance: watch::Sender<Option<program::Acceptance>>,
    /// The proxy's newest configuration, or `None` before the first is built.
    served: Mutex<Option<Arc<ProxySnapshot>>>,
    /// The state of the connections that wait at an ingress. It is created on first use.
    ports: OnceLock<Box<ports::Ports>>,
    /// The listener for Envoy's admin interface. It is created on first use.
    admin_listener: Mutex<Option<Arc<AdminListener>>>,
}

impl StreamState {
    fn concern(&self, revision: u64, stale: Stale) {
        self.reached.send_if_modified(|reached| {
            reached.concern(revision);
            // Mark while `reached` is locked, because `StreamRegistration::runs` reads the mark under the same lock.
            self.mark(stale);
            false
        });
    }

    /// Marks part of the proxy's configuration for a rebuild, and wakes the task that serves the proxy's xDS stream.
    fn mark(&self, stale: Stale) {
        let mut known = self.stale.lock();
        *known = stale.max(*known);
        drop(known);
        self.news.notify_one();
    }
}

impl ProxyConnection {
    /// Whether Envoy has accepted its listeners, so that it can receive traffic.
    pub fn is_serving(&self) -> bool {
        self.state.serving.load(Ordering::Acquire)
    }

    /// Records that the proxy is shutting down gracefully without being drained. This happens when it is the last proxy of its service.
    pub fn announce_stop(&self) {
        self.state.stops.store(true, Ordering::Release);
    }

    /// Whether [`ProxyConnection::announce_stop`] was called.
    pub fn has_announced_stop(&self) -> bool {
        self.state.stops.load(Ordering::Acquire)
    }

    /// Whether the stream ended because its token was revoked.
    pub(crate) fn is_revoked(&self) -> bool {
        self.state.revoked.load(Ordering::Acquire)
    }

    /// Returns the proxy's newest configuration, once there is one.
    pub fn served(&self) -> Option<Arc<ProxySnapshot>> {
        self.state.served.lock().clone()
    }

    /// Completes when the stream has ended.
    pub async fn ended(&self) {
        self.state.ended.cancelled().await;
    }
}

/// All connected proxies. Cloning is cheap.
pub type ConnectedProxies = Arc<RedBlackTreeMapSync<ProxyId, ProxyConnection>>;

/// The registry of connected proxies. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct ProxyRegistry(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    next: AtomicU64,
    connected: watch::Sender<ConnectedProxies>,
    /// The streams of the connected proxies, in the format that `ZoneSnapshot` uses.
    streams: Mutex<ProxyStreams>,
    /// The proxies whose stream began or ended since the last [`ProxyRegistry::take_changes`].
    moved: Mutex<Vec<ProxyId>>,
    interests: Mutex<Interests>,
    /// The zone revision and global revision of the last published `ZoneSnapshot`. All streams that the snapshot affects have been
    /// notified.
    published: watch::Sender<(u64, Option<GlobalRevision>)>,
    /// The meshes of the last published `ZoneSnapshot`.
    meshes: Mutex<BTreeMap<Arc<str>, Arc<MeshSnapshot>>>,
    /// The newest zone revision from which the reconciler has nothing left to derive.
    derived: watch::Sender<u64>,
    /// The xDS streams that were notified of a change under the current global revision. They are woken again when the next global revision
    /// is recorded.
    told: Mutex<Streams>,
    contests: Mutex<Contests>,
    /// The services that each workload has called, until the reconciler stores these records.
    calls: Mutex<BTreeMap<WorkloadId, CalledDestinations>>,
    call_results: Mutex<call_results::CallResults>,
    /// Notified when a proxy becomes ready for traffic, and when `calls` has new entries.
    hint: Notify,
    refusals: LogThrottle,
}

/// The result of waiting for all proxies to apply a revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProxyApplyResult {
    /// Number of proxies that have applied the revision.
    pub done: usize,
    /// Proxies that rejected part of the revision, each with the reason. They have applied the other parts.
    pub refused: Vec<(ProxyId, Arc<str>)>,
    /// Proxies that are connected and have not answered yet.
    pub behind: Vec<ProxyId>,
}

/// A guard that keeps a stream registered. Dropping it unregisters this stream, but never a newer
/// stream of the same proxy.
#[derive(Debug)]
pub struct StreamRegistration {
    connections: ProxyRegistry,
    proxy: ProxyId,
    stream: u64,
    state: Arc<StreamState>,
}

impl ProxyRegistry {
    pub fn subscribe(&self) -> watch::Receiver<ConnectedProxies> {
        self.0.connected.subscribe()
    }

    pub fn now(&self) -> ConnectedProxies {
        self.0.connected.borrow().clone()
    }

    /// Returns three things: the connected proxies, their streams in the format that `ZoneSnapshot` uses, and the proxies whose stream began or
    /// ended since the last call. Only one task may call this.
    pub(crate) fn take_changes(
        &self,
        connected: &mut watch::Receiver<ConnectedProxies>,
    ) -> (ConnectedProxies, ProxyStreams, BTreeSet<ProxyId>) {
        // Hold the watch channel's lock while reading, so that the three results are consistent.
        let now = connected.borrow_and_update();
        let moved = mem::take(&mut *self.0.moved.lock());
        (now.clone(), self.0.streams.lock().clone(), moved.into_iter().collect())
    }

    /// Wakes the streams that a change in the new `world` affects, and the streams of the proxies in `others`. Call it only after the
    /// streams can read the new `world`.
    pub(crate) fn publish(&self, world: &ZoneSnapshot, others: impl IntoIterator<Item = ProxyId>) {
        let revision = world.zone_revision;
        self.0.meshes.lock().clone_from(&world.meshes);
        let mut concerned = self.0.interests.lock().publish(world.number, &world.changes);
        let connected = self.now();
        for proxy in others {
            let known = connected.get(&proxy).filter(|connection| world.has_seen(&proxy, connection.stream));
            concerned.extend(known.map(|connection| (connection.stream, (connection.state.clone(), Stale::All))));
        }
        let previous = self.published();
        for (state, stale) in concerned.values() {
            state.current_until.lock().get_or_insert(previous);
            state.concern(revision, *stale);
        }
        let before = self.0.published.send_replace((revision, world.global)).1;
        let mut told = self.0.told.lock();
        if before != world.global {
            // Wake the recently notified streams again, so that they report the new global revision. They received that revision's changes
            // slightly before its number was recorded.
            for state in mem::take(&mut *told).into_values() {
                state.news.notify_one();
            }
        }
        if world.global.is_some() {
            told.extend(concerned.into_iter().map(|(stream, (state, _))| (stream, state)));
        }
    }

    /// Returns a mesh as of the last published `ZoneSnapshot`.
    pub(crate) fn mesh(&self, name: &str) -> Option<Arc<MeshSnapshot>> {
        self.0.meshes.lock().get(name).cloned()
    }

    /// Returns all meshes as of the last published `ZoneSnapshot`.
    pub(crate) fn meshes(&self) -> Vec<Arc<MeshSnapshot>> {
        self.0.meshes.lock().values().cloned().collect()
    }

    /// Whether the configuration of any connected proxy depends on this topic (a part of the mesh).
    pub(crate) fn is_read(&self, mesh: &str, topic: &ConfigDependencyKey) -> bool {
        self.0.interests.lock().is_read(mesh, topic)
    }

    /// Returns the zone revision and global revision of the last published `ZoneSnapshot`. All streams that the snapshot affects have
    /// been notified.
    pub(crate) fn published(&self) -> (u64, Option<GlobalRevision>) {
        *self.0.published.borrow()
    }

    /// Whether a stream from the IP address `host` may act for this proxy. That is allowed if the proxy is not connected, or is connected
    /// from the same IP address.
    pub fn is_of_host(&self, proxy: &ProxyId, host: Option<IpAddr>) -> bool {
        let connected = self.0.connected.borrow();
        connected.get(proxy).is_none_or(|c| c.new.peer.address.map(|a| a.ip()) == host)
    }

    /// Returns the throttle that limits log lines about refused proxies to one per minute for each proxy and reason.
    pub fn refusals(&self) -> &LogThrottle {
        &self.0.refusals
    }

    /// Waits until a proxy becomes ready for traffic, or a workload calls a new service. Returns at once if that has happened since the
    /// last wait. Cancel-safe.
    pub async fn served(&self) {
        self.0.hint.notified().await;
    }

    /// Checks whether the process `peer` may connect under this proxy's name now. It does not register a stream.
    ///
    /// # Errors
    /// Returns [`ProxyNameConflict`] if another process is connected under this proxy name and may not be replaced now.
    pub fn check(&self, proxy: &ProxyId, peer: &SidecarProcessIdentity) -> Result<(), Box<ProxyNameConflict>> {
        match self.now().get(proxy) {
            Some(incumbent) => self.0.contests.lock().check(proxy, &incumbent.new.peer, peer),
            None => Ok(()),
        }
    }

    /// Registers a stream, and ends any older stream of the same proxy.
    ///
    /// # Errors
    /// Returns [`ProxyNameConflict`] if another process is connected under this proxy name and may not be replaced now.
    pub fn register(&self, proxy: ProxyId, new: NewProxyStream) -> Result<StreamRegistration, Box<ProxyNameConflict>> {
        if let Some(incumbent) = self.now().get(&proxy) {
            self.0.contests.lock().swap(&proxy, &incumbent.new.peer, &new.peer)?;
        }
        let stream = self.0.next.fetch_add(1, Ordering::Relaxed);
        let state = Arc::new(StreamState {
            serving: AtomicBool::new(new.warm || new.peer.is_successor()),
            stale: Stale::All.into(),
            ..StreamState::default()
        });
        let connection = ProxyConnection {
            stream,
            new: Arc::new(new),
            state: state.clone(),
        };
        self.0.connected.send_modify(|connected| {
            if let Some(older) = connected.get(&proxy) {
                older.state.replaced.cancel();
            }
            let seen = ProxyStream {
                number: stream,
                new: connection.new.clone(),
            };
            Arc::make_mut(&mut self.0.streams.lock()).insert_mut(proxy.clone(), seen);
            Arc::make_mut(connected).insert_mut(proxy.clone(), connection);
            self.0.moved.lock().push(proxy.clone());
        });
        Ok(StreamRegistration {
            connections: self.clone(),
            proxy,
            stream,
            state,
        })
    }

    /// Waits up to `limit` until every currently connected proxy has applied this zone revision,
    /// rejected part of it, or disconnected.
    pub async fn applied(&self, revision: u64, limit: Duration) -> ProxyApplyResult {
        let connected = self.now();
        let all = async {
            let mut published = self.0.published.subscribe();
            // This cannot fail, because `self` owns the sender.
            let _published = published.wait_for(|(newest, _)| *newest >= revision).await.map(drop);
            for connection in connected.values() {
                let mut reached = connection.state.reached.subscribe();
                tokio::select! {
                    biased;
                    _ = reached.wait_for(|reached| reached.is_at(revision)) => {}
                    () = connection.state.ended.cancelled() => {}
                }
            }
        };
        // Ignore a timeout. The returned `ProxyApplyResult` then lists the proxies that have not responded yet.
        let _late = within(limit, all).await;
        let is_published = self.published().0 >= revision;
        let mut out = ProxyApplyResult::default();
        for (proxy, connection) in connected.iter().filter(|(_, connection)| !connection.state.ended.is_cancelled()) {
            let reached = connection.state.reached.borrow();
            if !is_published || !reached.is_at(revision) {
                out.behind.push(proxy.clone());
            } else if let Some(why) = &reached.refusing {
                out.refused.push((proxy.clone(), why.clone()));
            } else {
                out.done += 1;
            }
        }
        out
    }
}

impl StreamRegistration {
    /// Whether the proxy announced that it stops gracefully without a drain.
    pub fn has_announced_stop(&self) -> bool {
        self.state.stops.load(Ordering::Acquire)
    }

    /// Records that the stream ends because its token was revoked.
    pub fn mark_revoked(&self) {
        self.state.revoked.store(true, Ordering::Release);
    }

    pub fn stream(&self) -> u64 {
        self.stream
    }

    /// Completes when a newer stream of the same proxy took over.
    pub async fn replaced(&self) {
        self.state.replaced.cancelled().await;
    }

    /// Records that Envoy has accepted its listeners.
    pub fn serving(&self) {
        if !self.state.serving.swap(true, Ordering::AcqRel) {
            self.connections.0.hint.notify_one();
        }
    }

    /// Records the proxy's newest configuration.
    pub(crate) fn serves(&self, snapshot: Arc<ProxySnapshot>) {
        *self.state.served.lock() = Some(snapshot);
    }

    /// Records that Envoy is about to get listeners for the hostnames in `next`. Until Envoy has accepted them, the sidecar gets only the
    /// hostnames that are in both the old and the new set.
    pub(crate) fn renames(&self, next: Option<&DnsRecords>) {
        self.state.names.send_if_modified(|names| {
            let (Some(now), Some(next)) = (names.as_ref(), next) else {
                return false;
            };
            let common = now.common(next);
            let differs = common.version != now.version;
            if differs {
                *names = Some(Arc::new(common));
            }
            differs
        });
    }

    /// Completes when a new `ZoneSnapshot` affects the proxy. Cancel-safe.
    pub async fn news(&self) {
        self.state.news.notified().await;
    }

    /// Marks the proxy's configuration for a rebuild, because the set of services that the proxy calls has changed.
    pub(crate) fn needs_services(&self) {
        self.state.mark(Stale::Destinations);
    }

    /// Marks part of the configuration for a rebuild, once a `ZoneSnapshot` after the one with these revisions has been published.
    pub(crate) async fn mark_after(&self, revisions: (u64, Option<GlobalRevision>), stale: Stale) {
        // This cannot fail, because `self` keeps the sender alive.
        let _published = self
            .connections
            .0
            .published
            .subscribe()
            .wait_for(|newest| *newest != revisions)
            .await
            .map(drop);
        self.state.mark(stale);
    }

    /// Returns the part of the configuration that must be rebuilt.
    pub(crate) fn stale(&self) -> Stale {
        *self.state.stale.lock()
    }

    /// Returns and clears the part of the configuration that must be rebuilt.
    pub(crate) fn take_stale(&self) -> Stale {
        mem::take(&mut self.state.stale.lock())
    }

    /// Returns and clears the last zone revision and global revision at which the proxy's configuration was up to date. Returns `None` if
    /// no change has affected the configuration since the last call.
    pub(crate) fn take_current_until(&self) -> Option<(u64, Option<GlobalRevision>)> {
        self.state.current_until.lock().take()
    }

    /// Records the topics (parts of the mesh) that the proxy's configuration was built from. `world` is the number of the `ZoneSnapshot`
    /// that the build used. If one of these topics has changed since that snapshot, the stream is woken for another build.
    pub(crate) fn built(&self, reads: ConfigDependencies, world: u64) {
        let stale = self
            .connections
            .0
            .interests
            .lock()
            .note(&self.proxy.mesh, (self.stream, &self.state), reads.into_topics(), world);
        if stale != Stale::Nothing {
            self.state.mark(stale);
        }
    }

    /// Records that Envoy has acknowledged or rejected everything up to this zone revision. `refusing` is Envoy's error message if it
    /// rejected a part.
    pub fn answered(&self, revision: u64, refusing: Option<Arc<str>>) {
        self.state.reached.send_if_modified(|reached| {
            let before = (reached.due, reached.refusing.is_some());
            reached.answered(revision, refusing);
            before != (reached.due, reached.refusing.is_some())
        });
    }
}

impl Drop for StreamRegistration {
    fn drop(&mut self) {
        self.state.ended.cancel();
        self.connections.0.connected.send_if_modified(|connected| {
            let mine = connected.get(&self.proxy).is_some_and(|c| c.stream == self.stream);
            if mine {
                Arc::make_mut(connected).remove_mut(&self.proxy);
                Arc::make_mut(&mut self.connections.0.streams.lock()).remove_mut(&self.proxy);
                self.connections.0.moved.lock().push(self.proxy.clone());
            }
            mine
        });
        self.connections.0.interests.lock().forget(&self.proxy.mesh, self.stream);
        self.connections.0.told.lock().remove(&self.stream);
    }
}

#[cfg(test)]
mod tests;
