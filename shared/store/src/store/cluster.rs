//! The cluster functions of a store: the peer listener, the current leader, contact with the majority, and leadership transfer. They can
//! also be called in a single-node group, where most of them do nothing.
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::Router;
use futures::future::BoxFuture;
use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::server::NamedService;
use ursa_proto::peer::raft_server::RaftServer;
use ursa_runtime::lease::{self, Deadline};
use ursa_runtime::tasks::{TaskExitPolicy, TaskGroup};
use ursa_runtime::{CancellationToken, serve};
use ursa_state::HistoryId;

use super::{FirstStartMode, Store, StoreConfig};
use crate::error::{Error, StoreOpenError};
use crate::folder::DataFolder;
use crate::log::WriteAheadLog;
use crate::net::disks::Disks;
use crate::net::known::{Instance, KnownPeers};
use crate::net::peers::Parts;
use crate::net::roster::Roster;
use crate::net::server::Service;
use crate::net::tls::Identity;
use crate::net::{QuorumContact, RaftPeers, admission, serve_limits, serve_routes};
use crate::raft::{Entry, Machine, RaftTimings};

/// A message between nodes may exceed the maximum size of a changeset by this many bytes. This leaves room for a batch of log entries in
/// one request.
const MESSAGE_OVERHEAD: usize = 4 << 20;
/// An upper bound for the duration of a fail-over, as a multiple of the leader's lease. A fail-over takes one lease, an election timeout,
/// two rounds of votes and the commit of one entry.
const FAILOVER_LEASES: u32 = 4;

/// Loads this node's TLS identity. Returns `None` in a single-node group.
pub(super) fn identity(config: &StoreConfig) -> Result<Option<Arc<Identity>>, StoreOpenError> {
    let Some(cluster) = &config.cluster else { return Ok(None) };
    let wrong = |reason: String| Err(StoreOpenError::Members { reason });
    if !cluster.members.contains_key(&config.node_id) {
        return wrong(format!("node {} is not in it", config.node_id));
    }
    if let Some((id, address)) = cluster.members.iter().find(|(_, address)| !is_address(address)) {
        return wrong(format!("{address:?} of node {id} is not host:port"));
    }
    Identity::new(config.node_id, cluster.tls.clone()).map(Arc::new).map(Some)
}

pub(crate) fn is_address(address: &str) -> bool {
    address
        .rsplit_once(':')
        .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port != 0))
}

/// Builds the handle for calls to and from the other members.
pub(super) fn peers(
    config: &StoreConfig,
    identity: Arc<Identity>,
    folder: &DataFolder,
    known: KnownPeers,
    log: &WriteAheadLog<Entry>,
    machine: &Machine,
) -> RaftPeers {
    let history = machine.subscribe().borrow().history_id();
    let refused = log.refused();
    let (id, start) = folder.id();
    let cluster = config.cluster.as_ref();
    let parts = Parts {
        me: Instance {
            folder: id,
            start,
            instance_id: folder.instance_ids().last().copied().unwrap_or_default(),
        },
        history: folder.history().or((history != HistoryId::default()).then_some(history)),
        known,
        // A snapshot from the leader may be newer than the newest entry of the log.
        log_end: log.state().last.max(*machine.applied().borrow()),
        levels: config.levels(),
        level: machine.level(),
        roster: Roster::new(
            config.node_id,
            cluster.map(|cluster| cluster.members.keys().copied().collect()).unwrap_or_default(),
        ),
        admitted: folder.is_formed(),
        addresses: cluster.map(|cluster| cluster.members.clone()).unwrap_or_default(),
        detours: cluster.map(|cluster| cluster.dial.clone()).unwrap_or_default(),
        identity,
        timings: config.timings,
        message_limit: config.max_changeset_bytes + MESSAGE_OVERHEAD,
        disks: Disks::new(config.data_dir.display().to_string(), refused),
        #[cfg(any(test, debug_assertions))]
        transport: config.transport.clone(),
    };
    RaftPeers::new(config.node_id, parts)
}

impl Store {
    /// Starts the background tasks that depend on other members, such as admission to the group and catching up after a restart.
    pub(super) fn join_group(&self, peers: &RaftPeers, tasks: &TaskGroup) {
        let inner = &self.inner;
        let Some(cluster) = &inner.config.cluster else { return };
        let (weak, closing) = (Arc::downgrade(inner), inner.closing.clone());
        if !peers.shared.admitted.load(Ordering::Acquire) {
            let (peers, members, owner, closing) = (peers.clone(), cluster.members.clone(), tasks.clone(), closing.clone());
            let weak = weak.clone();
            tasks.spawn("store-admission", TaskExitPolicy::Ignore, |cancel| {
                let work = crate::net::admission::run(weak, peers, members, owner, cancel.clone());
                crate::background::until(cancel, closing, work)
            });
        } else {
            let voters: Vec<u64> = inner.raft.voter_ids().collect();
            let grows = voters == [inner.config.node_id];
            if grows && cluster.members.len() > 1 {
                tracing::info!("this node is a single-node Raft group, which grows when all configured members are reachable");
            // Warn only about configured members that are not voters. A voter that is missing from the configuration is fine, because the
            // Raft log records all members.
            } else if !voters.is_empty() && cluster.members.keys().any(|id| !voters.contains(id)) {
                tracing::warn!(
                    group = ?voters,
                    configured = ?cluster.members.keys().collect::<Vec<_>>(),
                    "the configured members differ from the Raft group's; using the membership in the Raft log"
                );
            }
        }
        let (members, views, known) = (
            inner.raft.server_metrics(),
            self.subscribe_to(&[ursa_model::Kind::Config]),
            peers.clone(),
        );
        let ending = closing.clone();
        tasks.spawn("store-roster", TaskExitPolicy::Ignore, |cancel| {
            crate::background::until(cancel, ending, super::members::follow(members, views, known))
        });
        let mut metrics = inner.raft.metrics();
        tasks.spawn("store-recovery", TaskExitPolicy::Ignore, |cancel| {
            let recovery = async move {
                // Wait until this node has caught up, and then do a linearizable read. Catching up is not enough: if this node was the
                // leader before its restart, it may have served entries that only the other members had stored. Unlike `wait_recovered`,
                // this loop holds a strong reference to the store only during the read.
                loop {
                    let reached = {
                        let now = metrics.borrow_watched();
                        let committed = now.cluster_committed.as_ref().map(|id| id.index);
                        committed.is_some() && committed >= now.last_log_index
                    };
                    if reached {
                        let Some(store) = weak.upgrade().map(Store::from) else { return };
                        if store.read().await.is_ok() {
                            store.inner.recovered.send_replace(true);
                            return;
                        }
                    }
                    if metrics.changed().await.is_err() {
                        return;
                    }
                }
            };
            crate::background::until(cancel, closing, recovery)
        });
    }

    /// The other members; `None` in a group of one.
    pub fn peers(&self) -> Option<&RaftPeers> {
        self.inner.peers.as_ref()
    }

    /// Returns the Raft timeouts and intervals that apply now: the configured values, or a multiple of them if the latency between the
    /// members is high.
    pub fn timings(&self) -> RaftTimings {
        let peers = self.inner.peers.as_ref();
        peers.map_or_else(|| self.inner.config.timings.sane(), |peers| peers.shared.clock.timings())
    }

    /// Returns the configured `timeout`, extended if necessary so that it outlasts a fail-over. Fail-overs take longer when the round trips
    /// between the members are long.
    pub(crate) fn outlasting_a_failover(&self, timeout: Duration) -> Duration {
        let peers = self.inner.peers.as_ref().filter(|peers| peers.shared.clock.scale() > 1);
        peers.map_or(timeout, |peers| timeout.max(peers.shared.lease() * FAILOVER_LEASES))
    }

    /// The leader, as far as this node knows. A new leader may refuse writes for a few milliseconds. Proposals wait for it.
    pub fn leader(&self) -> watch::Receiver<Option<u64>> {
        self.inner.leader.subscribe()
    }

    /// Whether this node leads, as far as it knows.
    pub fn is_leader(&self) -> bool {
        *self.inner.leader.borrow() == Some(self.inner.config.node_id)
    }

    /// The last time at which this node was in contact with a majority. Before the first contact it is the start of the store.
    pub fn quorum_contact(&self) -> watch::Receiver<QuorumContact> {
        self.inner.contact.clone()
    }

    /// Returns how long this node has known of a committed entry that it has not applied yet. A linearizable read must wait for that
    /// entry. Returns zero if a read would be answered at once.
    pub fn behind(&self) -> Duration {
        let peers = self.inner.peers.as_ref();
        peers.map_or(Duration::ZERO, |peers| peers.shared.apply_lag.since(self.applied_index()))
    }

    /// Index of the newest applied entry; 0 before the first.
    pub(crate) fn applied_index(&self) -> u64 {
        self.inner.applied.borrow().map_or(0, |applied| applied.index)
    }

    /// Returns the routes for calls from other nodes, which are empty in a single-node group. The routes do not keep the store open. Their
    /// streams end when `ending` is cancelled.
    pub(crate) fn peer_routes(&self, ending: &CancellationToken) -> Router {
        let Some(peers) = &self.inner.peers else { return Router::new() };
        let service = RaftServer::new(Service::new(peers.clone(), Arc::downgrade(&self.inner), ending.clone()))
            .max_decoding_message_size(peers.shared.message_limit)
            .max_encoding_message_size(peers.shared.message_limit);
        // Not `tonic::service::Routes`, because its fallback prevents these routes from being merged with others.
        let path = format!("/{}/{{*call}}", <RaftServer<Service> as NamedService>::NAME);
        Router::new().route_service(&path, service)
    }

    /// Starts a task that serves the other nodes, over TLS 1.3 with cluster certificates on both sides. It serves the store's own calls and
    /// the routes in `others`. Only members of the group can call `others`, and those requests have a [`crate::AuthenticatedPeer`] in their
    /// extensions. Does nothing in a single-node group.
    pub fn serve_peers(&self, listener: TcpListener, others: Router, tasks: &TaskGroup) {
        let Some(peers) = &self.inner.peers else { return };
        let routes = serve_routes(self.peer_routes(&tasks.cancel_token()), others, peers);
        let (tls, owner) = (peers.identity().server_config(), tasks.clone());
        tasks.spawn("peers", TaskExitPolicy::Shutdown, |cancel| {
            serve::https(listener, tls, routes, serve_limits(), owner, cancel)
        });
    }

    /// Waits until this node has applied everything that was acknowledged or served before it started. From then on its view is never older
    /// than a view that it served earlier. This needs a majority of the members.
    ///
    /// # Errors
    /// [`Error::Unavailable`] at the deadline, [`Error::Stopped`].
    pub fn wait_recovered(&self, deadline: Deadline) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let mut recovered = self.inner.recovered.subscribe();
            let waited = tokio::select! {
                biased;
                () = self.inner.closing.cancelled() => return Err(Error::Stopped(self.why_stopped().unwrap_or_default())),
                waited = lease::within(deadline.remaining(), recovered.wait_for(|recovered| *recovered)) => waited.map(|_| ()),
            };
            match self.why_stopped() {
                Some(why) => Err(Error::Stopped(why)),
                None => waited.map_err(|expired| Error::Unavailable(format!("the other members do not answer: {expired}"))),
            }
        })
    }

    /// Transfers leadership to the member with the newest entries. Call it before this node stops, so that no write has to wait for a
    /// fail-over. Returns the new leader. Returns at once if this node does not lead.
    ///
    /// # Errors
    /// [`Error::Unavailable`]: nobody took over in time, or nobody can because a majority cannot be reached. This node still refuses writes
    /// until another one leads.
    pub fn hand_over(&self, deadline: Deadline) -> BoxFuture<'_, Result<Option<u64>, Error>> {
        Box::pin(async move { self.hand_over_to(None, deadline).await })
    }

    /// Like [`Store::hand_over`], but transfers leadership to the voter `to` if it is given.
    pub(crate) fn hand_over_to(&self, to: Option<u64>, deadline: Deadline) -> BoxFuture<'_, Result<Option<u64>, Error>> {
        Box::pin(async move {
            let me = self.inner.config.node_id;
            let mut leads = self.leader();
            let try_for = self.timings().election_min;
            let (mut tried, mut begun_in) = (Vec::new(), self.term());
            loop {
                let leader = *leads.borrow_and_update();
                if leader != Some(me) {
                    return Ok(leader);
                }
                if let Some(why) = self.why_stopped() {
                    return Err(Error::Stopped(why));
                }
                let Some(next) = to.or_else(|| self.furthest(&tried)) else {
                    if tried.is_empty() {
                        return Ok(leader); // a group of one
                    }
                    // Give up if no majority responds, for example when all nodes are stopped at once. The group cannot accept writes then
                    // anyway, so a transfer would not help any write.
                    if !self.majority_answers(deadline).await {
                        self.mute_until_replaced(begun_in);
                        return Err(Error::Unavailable(
                            "too few other members answer for one to take over the lead".to_owned(),
                        ));
                    }
                    tried.clear();
                    continue;
                };
                tracing::info!(to = next, "transferring leadership");
                let begun = self.inner.raft.trigger().transfer_leader(next).await;
                begun.map_err(|fatal| Error::Stopped(self.died(&fatal)))?;
                tried.push(next);
                begun_in = self.term();
                let other = leads.wait_for(|now| now.is_some_and(|now| now != me));
                let _ = lease::within(try_for.min(deadline.remaining()), other).await;
                if deadline.has_passed() && self.is_leader() {
                    // The transfer timed out, but the Raft core accepts no more writes once a transfer has started. So stop sending this
                    // leader's Raft messages, to make the other members elect a new leader.
                    self.mute_until_replaced(begun_in);
                    return Err(Error::Unavailable("no other member took over the lead in time".to_owned()));
                }
            }
        })
    }

    /// Sends a `Hello` request to each other voter. Returns whether a majority of the voters, including this node, responds before the
    /// deadline.
    async fn majority_answers(&self, deadline: Deadline) -> bool {
        let Some(peers) = &self.inner.peers else { return true };
        let me = self.inner.config.node_id;
        let voters: Vec<u64> = self.inner.raft.voter_ids().collect();
        let others = voters.iter().filter(|id| **id != me);
        let answered = others.map(|id| lease::within(deadline.remaining(), admission::say_hello(peers, *id)));
        let answers = join_all(answered)
            .await
            .into_iter()
            .filter(|answered| matches!(answered, Ok(Ok(_))))
            .count();
        (answers + 1) * 2 > voters.len()
    }

    fn term(&self) -> u64 {
        self.inner.raft.metrics().borrow_watched().current_term
    }

    /// Mutes the leader whose transfer began in `term`. If this node has been elected again since, it accepts writes and stays the leader.
    fn mute_until_replaced(&self, term: u64) {
        if let Some(peers) = self.inner.peers.as_ref().filter(|_| self.term() == term) {
            peers.shared.replaced.store(true, std::sync::atomic::Ordering::Release);
        }
    }

    /// Returns the other voter that has replicated the most log entries. The voters in `tried` are skipped.
    pub(crate) fn furthest(&self, tried: &[u64]) -> Option<u64> {
        let me = self.inner.config.node_id;
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        let voters: Vec<u64> = metrics.membership_config.membership().voter_ids().collect();
        let matched = |id: &u64| {
            let replication = metrics.replication.as_ref();
            replication.and_then(|all| all.get(id).cloned().flatten()).map(|id| id.index)
        };
        let candidates = voters.into_iter().filter(|id| *id != me && !tried.contains(id));
        candidates.max_by_key(|id| matched(id))
    }

    /// Returns the configured members if this node is allowed to create a new Raft group with them.
    pub(crate) fn founders(&self) -> Option<&BTreeMap<u64, String>> {
        let config = &self.inner.config;
        let cluster = config.cluster.as_ref().filter(|_| config.first_start == FirstStartMode::Found)?;
        Some(&cluster.members)
    }

    /// The members, with the addresses that the log records for them.
    pub(crate) fn group_members(&self) -> BTreeMap<u64, String> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let nodes = metrics.membership_config.membership().nodes();
        nodes.map(|(id, peer)| (*id, peer.address.clone())).collect()
    }

    /// Whether the log has entries after the initial membership, which means that the group has had a leader.
    pub(crate) fn is_founded(&self) -> bool {
        let state = self.inner.log.state();
        state.last.is_some_and(|last| last.index > 0) || state.purged.is_some() || self.inner.snapshots.newest().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::is_address;

    #[test]
    fn address_has_host_and_port() {
        for good in ["127.0.0.1:5690", "node-1:1", "[::1]:65535"] {
            assert!(is_address(good), "{good}");
        }
        for bad in ["", "node-1", ":1", "node-1:0", "node-1:65536", "node-1:x"] {
            assert!(!is_address(bad), "{bad}");
        }
    }
}
