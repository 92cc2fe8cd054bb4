//! Which proxies are connected to this zone control plane, over which stream, and how far each is. The newer stream of a proxy wins:
//! a half-open connection must not lock its proxy out. Two proxies that fight over one name are damped: after [`MAX_SWAPS`] swaps
//! within [`SWAP_WINDOW`] the incumbent stays.
//! In: streams that begin and end, what they read and what their Envoys accepted; new worlds. Out: who is connected, a wake-up for whom a new
//! world concerns, what each may call by name, and a way to wait until all run a revision.

use std::{
    collections::BTreeSet,
    mem,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use rpds::RedBlackTreeMapSync;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use ursa_runtime::{lease::within, throttle::Throttle};
use ursa_state::GlobalRevision;
use ursa_zone_world::{
    changes::Topic,
    directory::Records,
    proxy::{NewStream, ProxyId, ProxyProcess, Stream, Streams as Seen},
    reads::Reads,
    world::World,
};
use ursa_zone_xds::snapshot::{ProxySnapshot, Settings};

mod contests;
pub mod door;
mod doors;
mod interests;
mod program;
mod reached;
mod stale;

use contests::Contests;
pub use contests::{Contested, MAX_SWAPS, SWAP_WINDOW};
use door::Door;
use interests::{Interests, Streams};
use reached::Reached;
pub(crate) use stale::Stale;

/// One connected proxy. Clones mean the same stream.
#[derive(Clone, Debug)]
pub struct Connection {
    /// Tells streams of one proxy apart; grows.
    pub stream: u64,
    pub new: Arc<NewStream>,
    state: Arc<StreamState>,
}

#[derive(Debug, Default)]
struct StreamState {
    /// Cancelled when a newer stream takes over.
    replaced: CancellationToken,
    /// Cancelled when the stream ended.
    ended: CancellationToken,
    /// Its Envoy listens.
    serving: AtomicBool,
    /// A new world concerns it.
    news: Notify,
    /// What must be made again.
    stale: Mutex<Stale>,
    /// How far its Envoy is.
    reached: watch::Sender<Reached>,
    /// Names that its Envoy has listeners for. `None`: it has not taken any yet.
    names: watch::Sender<Option<Arc<Records>>>,
    /// What a MeshMetric says to its program. `None`: its Envoy has not taken any configuration yet.
    metrics: watch::Sender<Option<Arc<Settings>>>,
    /// Its newest configuration. `None`: the first one is not built yet.
    served: Mutex<Option<Arc<ProxySnapshot>>>,
    /// The way to the admin interface of its Envoy, if somebody asked for it.
    door: Mutex<Option<Arc<Door>>>,
}

impl StreamState {
    fn concern(&self, revision: u64, stale: Stale) {
        self.reached.send_if_modified(|reached| {
            reached.concern(revision);
            false
        });
        self.mark(stale);
    }

    /// Notes what must be made again, and wakes the stream.
    fn mark(&self, stale: Stale) {
        let mut known = self.stale.lock();
        *known = stale.max(*known);
        drop(known);
        self.news.notify_one();
    }
}

impl Connection {
    /// Whether its Envoy has taken its listeners, so that it can be sent traffic.
    pub fn is_serving(&self) -> bool {
        self.state.serving.load(Ordering::Acquire)
    }

    /// Its newest configuration, once there is one.
    pub fn served(&self) -> Option<Arc<ProxySnapshot>> {
        self.state.served.lock().clone()
    }

    /// Completes when the stream has ended.
    pub async fn ended(&self) {
        self.state.ended.cancelled().await;
    }
}

/// Everything connected now. A copy is cheap.
pub type Connected = Arc<RedBlackTreeMapSync<ProxyId, Connection>>;

/// Shared registry.
#[derive(Clone, Debug, Default)]
pub struct Connections(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    next: AtomicU64,
    connected: watch::Sender<Connected>,
    /// The same, as worlds have it.
    streams: Mutex<Seen>,
    /// Whose stream began or ended since [`Connections::look`].
    moved: Mutex<Vec<ProxyId>>,
    interests: Mutex<Interests>,
    /// The newest world that everybody concerned was told of, and the newest global revision in it.
    published: watch::Sender<(u64, Option<GlobalRevision>)>,
    /// Streams that were told of a world since its global revision was last another one.
    told: Mutex<Streams>,
    contests: Mutex<Contests>,
    /// A stream began to serve.
    hint: Notify,
    refusals: Throttle,
}

/// Who is behind a revision when the wait for it is over.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// Streams that run it.
    pub done: usize,
    /// Proxies that refused part of it, and why: they run the rest, and all of it only once that part changes.
    pub refused: Vec<(ProxyId, Arc<str>)>,
    /// Proxies that are connected and have not answered yet.
    pub behind: Vec<ProxyId>,
}

/// Keeps a proxy registered; dropping it unregisters this stream (and never a newer one).
#[derive(Debug)]
pub struct Registration {
    connections: Connections,
    proxy: ProxyId,
    stream: u64,
    state: Arc<StreamState>,
}

impl Connections {
    pub fn subscribe(&self) -> watch::Receiver<Connected> {
        self.0.connected.subscribe()
    }

    pub fn now(&self) -> Connected {
        self.0.connected.borrow().clone()
    }

    /// Everything connected now, the same for a world, and whose stream began or ended since the last look. For one caller, who follows all of them.
    pub(crate) fn look(&self, connected: &mut watch::Receiver<Connected>) -> (Connected, Seen, BTreeSet<ProxyId>) {
        // Under the lock under which they move, so that all say the same.
        let now = connected.borrow_and_update();
        let moved = mem::take(&mut *self.0.moved.lock());
        (now.clone(), self.0.streams.lock().clone(), moved.into_iter().collect())
    }

    /// Wakes the streams that a new world concerns: those that read what changed, and those of `others`. The world can be read already.
    pub(crate) fn publish(&self, world: &World, others: impl IntoIterator<Item = ProxyId>) {
        let revision = world.zone_revision;
        let mut concerned = self.0.interests.lock().publish(world.number, &world.changes);
        let connected = self.now();
        for proxy in others {
            let known = connected.get(&proxy).filter(|connection| world.has_seen(&proxy, connection.stream));
            concerned.extend(known.map(|connection| (connection.stream, (connection.state.clone(), Stale::All))));
        }
        for (state, stale) in concerned.values() {
            state.concern(revision, *stale);
        }
        let before = self.0.published.send_replace((revision, world.global)).1;
        let mut told = self.0.told.lock();
        if before != world.global {
            // What concerned them came a little before the revision that it belongs to.
            for state in mem::take(&mut *told).into_values() {
                state.news.notify_one();
            }
        }
        if world.global.is_some() {
            told.extend(concerned.into_iter().map(|(stream, (state, _))| (stream, state)));
        }
    }

    /// Whether the configuration of some connected proxy was made from this.
    pub(crate) fn is_read(&self, mesh: &str, topic: &Topic) -> bool {
        self.0.interests.lock().is_read(mesh, topic)
    }

    /// The newest world that everybody concerned was told of, and the newest global revision in it.
    pub(crate) fn published(&self) -> (u64, Option<GlobalRevision>) {
        *self.0.published.borrow()
    }

    /// Whether a stream from there may speak for the proxy: nobody is connected under its name, or from the same host.
    pub fn is_of_host(&self, proxy: &ProxyId, host: Option<IpAddr>) -> bool {
        let connected = self.0.connected.borrow();
        connected.get(proxy).is_none_or(|c| c.new.peer.address.map(|a| a.ip()) == host)
    }

    /// Refusals of proxies and their reasons, each logged once a minute.
    pub fn refusals(&self) -> &Throttle {
        &self.0.refusals
    }

    /// Completes when some stream began to serve since the last call completed. Cancel-safe.
    pub async fn served(&self) {
        self.0.hint.notified().await;
    }

    /// Whether this peer may take the proxy's name now. Changes nothing.
    ///
    /// # Errors
    /// [`Contested`]: another one has it and stays.
    pub fn check(&self, proxy: &ProxyId, peer: &ProxyProcess) -> Result<(), Box<Contested>> {
        match self.now().get(proxy) {
            Some(incumbent) => self.0.contests.lock().check(proxy, &incumbent.new.peer, peer),
            None => Ok(()),
        }
    }

    /// Registers a stream and ends an older one of the same proxy.
    ///
    /// # Errors
    /// [`Contested`]: another one has the name and stays.
    pub fn register(&self, proxy: ProxyId, new: NewStream) -> Result<Registration, Box<Contested>> {
        if let Some(incumbent) = self.now().get(&proxy) {
            self.0.contests.lock().swap(&proxy, &incumbent.new.peer, &new.peer)?;
        }
        let stream = self.0.next.fetch_add(1, Ordering::Relaxed);
        let state = Arc::new(StreamState {
            serving: AtomicBool::new(new.warm),
            stale: Stale::All.into(),
            ..StreamState::default()
        });
        let connection = Connection {
            stream,
            new: Arc::new(new),
            state: state.clone(),
        };
        self.0.connected.send_modify(|connected| {
            if let Some(older) = connected.get(&proxy) {
                older.state.replaced.cancel();
            }
            let seen = Stream {
                number: stream,
                new: connection.new.clone(),
            };
            Arc::make_mut(&mut self.0.streams.lock()).insert_mut(proxy.clone(), seen);
            Arc::make_mut(connected).insert_mut(proxy.clone(), connection);
            self.0.moved.lock().push(proxy.clone());
        });
        Ok(Registration {
            connections: self.clone(),
            proxy,
            stream,
            state,
        })
    }

    /// Waits until every proxy that is connected now runs this revision of the zone, has refused part of it, or has left; at most for
    /// `limit`.
    pub async fn applied(&self, revision: u64, limit: Duration) -> Applied {
        let connected = self.now();
        let all = async {
            let mut published = self.0.published.subscribe();
            // The sender lives as long as this.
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
        // Late is an answer too: it names who is behind.
        let _late = within(limit, all).await;
        let is_published = self.published().0 >= revision;
        let mut out = Applied::default();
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

impl Registration {
    pub fn stream(&self) -> u64 {
        self.stream
    }

    /// Completes when a newer stream of the same proxy took over.
    pub async fn replaced(&self) {
        self.state.replaced.cancelled().await;
    }

    /// Its Envoy has taken its listeners.
    pub fn serving(&self) {
        if !self.state.serving.swap(true, Ordering::AcqRel) {
            self.connections.0.hint.notify_one();
        }
    }

    /// Notes its newest configuration.
    pub(crate) fn serves(&self, snapshot: Arc<ProxySnapshot>) {
        *self.state.served.lock() = Some(snapshot);
    }

    /// Its Envoy is about to change from the names that it has to these. Until it has, only those in both are told.
    pub(crate) fn renames(&self, next: Option<&Records>) {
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

    /// Completes when a new world concerns it. Cancel-safe.
    pub async fn news(&self) {
        self.state.news.notified().await;
    }

    /// What must be made again since this was asked last.
    pub(crate) fn take_stale(&self) -> Stale {
        mem::take(&mut self.state.stale.lock())
    }

    /// Notes what its configuration was made from, in the world with this number. If some of that changed meanwhile, it is woken again.
    pub(crate) fn built(&self, reads: Reads, world: u64) {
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

    /// Its Envoy has answered everything up to this revision of the zone; `refusing`: why it does not run all of it.
    pub fn answered(&self, revision: u64, refusing: Option<Arc<str>>) {
        self.state.reached.send_if_modified(|reached| {
            let before = (reached.due, reached.refusing.is_some());
            reached.answered(revision, refusing);
            before != (reached.due, reached.refusing.is_some())
        });
    }
}

impl Drop for Registration {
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
mod tests {
    use tokio::time::Instant;

    use super::*;

    fn from(port: u16, instance: Option<&str>) -> NewStream {
        NewStream {
            peer: ProxyProcess {
                address: Some(([127, 0, 0, 1], port).into()),
                instance: instance.map(Into::into),
            },
            ..NewStream::default()
        }
    }

    #[tokio::test]
    async fn the_newer_stream_wins_and_outlives_the_older_ones_end() {
        let connections = Connections::default();
        let proxy = ProxyId::new("default", "dp-1");
        let first = connections.register(proxy.clone(), from(1, None)).unwrap();
        let second = connections.register(proxy.clone(), from(2, None)).unwrap();
        first.replaced().await;
        drop(first);
        assert_eq!(connections.now().get(&proxy).map(|c| c.stream), Some(second.stream()));
        drop(second);
        assert!(connections.now().is_empty());
    }

    #[tokio::test]
    async fn only_the_host_of_a_connected_proxy_speaks_for_it() {
        let connections = Connections::default();
        let proxy = ProxyId::new("default", "dp-1");
        let (own, other) = (Some([127, 0, 0, 1].into()), Some([127, 0, 0, 2].into()));
        assert!(connections.is_of_host(&proxy, other), "nobody is connected");
        let _stream = connections.register(proxy.clone(), from(1, None)).unwrap();
        assert!(connections.is_of_host(&proxy, own));
        assert!(!connections.is_of_host(&proxy, other) && !connections.is_of_host(&proxy, None));
    }

    #[tokio::test(start_paused = true)]
    async fn two_proxies_of_one_name_are_damped_and_one_that_reconnects_is_not() {
        let connections = Connections::default();
        let proxy = ProxyId::new("default", "dp-1");
        let mut held = Vec::new();
        for _ in 0..10 {
            held.push(connections.register(proxy.clone(), from(1, Some("a"))).unwrap());
        }
        for (port, instance) in [(2, "b"), (1, "a"), (2, "b")] {
            held.push(connections.register(proxy.clone(), from(port, Some(instance))).unwrap());
        }
        let refused = connections.register(proxy.clone(), from(1, Some("a"))).unwrap_err();
        let text = refused.to_string();
        assert!(
            text.contains("127.0.0.1:2 (instance b)") && text.contains("127.0.0.1:1 (instance a)"),
            "{text}"
        );
        assert_eq!(
            connections
                .check(&proxy, &from(1, None).peer)
                .unwrap_err()
                .incumbent
                .instance
                .as_deref(),
            Some("b")
        );
        assert!(!held.last().unwrap().state.replaced.is_cancelled(), "the incumbent stays");
        assert!(connections.register(ProxyId::new("default", "dp-2"), from(1, Some("a"))).is_ok());
        held.clear();
        let alone = connections.register(proxy.clone(), from(1, Some("a"))).unwrap();
        assert!(
            connections.register(proxy.clone(), from(2, Some("b"))).is_err(),
            "within the minute"
        );
        tokio::time::advance(SWAP_WINDOW).await;
        connections.register(proxy, from(2, Some("b"))).unwrap();
        assert!(alone.state.replaced.is_cancelled());
    }

    /// Publishes a revision that concerns these.
    fn publish(connections: &Connections, revision: u64, concerned: &[&Registration]) {
        for registration in concerned {
            registration.state.concern(revision, Stale::All);
        }
        connections.0.published.send_replace((revision, None));
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_ends_when_all_that_stay_run_the_revision() {
        let connections = Connections::default();
        let streams: Vec<_> = ["a", "b", "c"]
            .iter()
            .map(|name| connections.register(ProxyId::new("default", name), from(1, None)).unwrap())
            .collect();
        let [a, b, c] = <[Registration; 3]>::try_from(streams).unwrap();
        let limit = Duration::from_secs(5);
        publish(&connections, 7, &[&a, &b, &c]);
        a.answered(7, None);
        b.answered(6, None);
        let late = connections.applied(7, limit).await;
        assert_eq!((late.done, late.behind.len()), (1, 2), "{late:?}");
        let (done, ()) = tokio::join!(connections.applied(7, limit), async {
            b.answered(9, None);
            drop(c);
        });
        assert_eq!((done.done, done.behind.len(), done.refused.len()), (2, 0, 0), "{done:?}");
        publish(&connections, 10, &[&b]);
        let done = connections.applied(9, limit).await;
        assert_eq!(done.done, 2, "what comes later is not waited for: {done:?}");
        let late = connections.applied(10, limit).await;
        assert_eq!((late.done, late.behind.len()), (1, 1), "the other is not concerned: {late:?}");
        let early = connections.applied(11, limit).await;
        assert_eq!(early.behind.len(), 2, "nobody knows yet whom it concerns: {early:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn one_that_refuses_the_revision_holds_nobody_up_and_is_named() {
        let connections = Connections::default();
        let [a, b] = ["a", "b"].map(|name| connections.register(ProxyId::new("default", name), from(1, None)).unwrap());
        let limit = Duration::from_secs(5);
        b.answered(6, Some("an older one".into()));
        publish(&connections, 7, &[&a, &b]);
        a.answered(7, None);
        let began = Instant::now();
        let late = connections.applied(7, limit).await;
        assert_eq!(
            (began.elapsed(), late.behind.len()),
            (limit, 1),
            "an older refusal says nothing: {late:?}"
        );
        let (done, ()) = tokio::join!(connections.applied(7, limit), async {
            b.answered(7, Some("the port is in use".into()));
        });
        assert_eq!(began.elapsed(), limit, "it does not wait");
        assert_eq!((done.done, done.behind), (1, vec![]));
        let [(proxy, why)] = done.refused.as_slice() else {
            panic!("{:?}", done.refused)
        };
        assert_eq!((proxy.name.as_ref(), why.as_ref()), ("b", "the port is in use"));
        b.answered(7, None);
        assert_eq!(connections.applied(7, limit).await.done, 2, "it changed its mind");
    }
}
