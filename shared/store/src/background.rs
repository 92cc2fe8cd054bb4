//! Background tasks of a running store. They take snapshots, purge the log, track the leader and set the id of a new history. They also
//! stop a leader that has lost its quorum from acting as leader, and retry after a disk has rejected writes. They stop the process when the
//! disk or the Raft core has failed.
//!
//! No proposal waits for these tasks, and they do not keep the store open.
mod check_quorum;
mod level;
mod quorum;
mod space;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::{Notify, watch};
use ursa_runtime::error::ErrorChain;
use ursa_runtime::tasks::{ProcessStopReason, TaskExitPolicy, TaskGroup};
use ursa_runtime::{Backoff, CancellationToken, heartbeat};
use ursa_state::{HistoryId, StoreView};

use crate::disk;
use crate::error::StoreOpenError;
use crate::log::{EntryId, WalFailure};
use crate::net::{PeerCallRejection, RaftPeers, admission};
use crate::raft::SnapshotRequests;
use crate::store::{Inner, Store};

/// Interval between `hello` requests, in which a Raft node identifies itself to the other members. A `hello` lets both sender and receiver
/// detect a misconfiguration. With Raft messages alone, only one of the two would notice it.
const HELLO_PERIOD: Duration = Duration::from_secs(2);
/// Minimum and maximum backoff between retries, such as those to set or store the history id.
const RETRY: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// Starts the tasks.
pub(crate) fn spawn(store: &Store, tasks: &TaskGroup) {
    let inner = store.inner();
    let run = Runner {
        tasks,
        closing: &inner.closing,
    };
    let weak = || Arc::downgrade(inner);
    run.spawn("store-purge", purge(weak(), inner.snapshots.purgeable()));
    run.spawn("store-snapshots", snapshots(weak(), inner.snapshot_requests.clone()));
    if inner.keys.active_id().is_some() {
        run.spawn("store-encryption", crate::store::encryption::run(weak(), inner.closing.clone()));
    }
    let evicted = inner.peers.as_ref().map(|peers| peers.shared.evicted.subscribe());
    run.spawn(
        "store-health",
        health(weak(), inner.log.failure(), inner.fatal.clone(), evicted, tasks.clone()),
    );
    let refused = || inner.refused.clone();
    run.spawn("store-space", space::retry(weak(), refused(), inner.closing.clone()));
    let metrics = inner.raft.server_metrics();
    let first = metrics.borrow_watched().current_leader;
    inner.leader.send_replace(first);
    run.spawn("store-leader", leader(weak(), metrics, inner.leader.clone()));
    if let Some(peers) = &inner.peers {
        run.spawn(
            "store-history",
            history(weak(), store.subscribe(), tasks.clone(), inner.closing.clone()),
        );
        run.spawn(
            "store-founder",
            founder(weak(), store.subscribe(), peers.clone(), inner.closing.clone()),
        );
        if let Some(cluster) = &inner.config.cluster {
            run.spawn(
                "store-members",
                grow(weak(), peers.clone(), cluster.members.clone(), inner.closing.clone()),
            );
        }
        run.spawn("store-level", level::run(weak(), peers.clone(), inner.closing.clone()));
        run.spawn(
            "store-space-lead",
            space::hand_over(weak(), peers.clone(), refused(), inner.closing.clone()),
        );
        run.spawn("store-greetings", hellos(peers.clone(), inner.closing.clone()));
        run.spawn("store-quorum", quorum::run(weak(), peers.clone(), inner.closing.clone()));
    }
}

struct Runner<'a> {
    tasks: &'a TaskGroup,
    closing: &'a CancellationToken,
}

impl Runner<'_> {
    fn spawn(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let closing = self.closing.clone();
        self.tasks
            .spawn(name, TaskExitPolicy::Ignore, |cancel| until(cancel, closing, work));
    }
}

pub(crate) async fn until(cancel: CancellationToken, closing: CancellationToken, work: impl Future<Output = ()>) {
    tokio::select! {
        biased;
        () = cancel.cancelled() => {}
        () = closing.cancelled() => {}
        () = work => {}
    }
}

/// Whenever a new snapshot is durable, purges the log entries that the previous snapshot covers.
async fn purge(inner: Weak<Inner>, mut purgeable: watch::Receiver<Option<EntryId>>) {
    loop {
        let upto = *purgeable.borrow_and_update();
        let Some(inner) = inner.upgrade() else { return };
        if let Some(upto) = upto
            && inner.raft.trigger().purge_log(upto.index).await.is_err()
        {
            return; // the core has stopped, which `health` reports
        }
        drop(inner);
        if purgeable.changed().await.is_err() {
            return;
        }
    }
}

/// Requests a snapshot when the log is large in bytes, even if it has few entries. The state machine may postpone the snapshot.
async fn snapshots(inner: Weak<Inner>, snapshot_requests: Arc<SnapshotRequests>) {
    loop {
        snapshot_requests.long.notified().await;
        let Some(inner) = inner.upgrade() else { return };
        if inner.raft.trigger().snapshot().await.is_err() {
            return; // the core has stopped, which `health` reports
        }
    }
}

/// Stops the process when the store cannot continue.
async fn health(
    inner: Weak<Inner>,
    mut failure: watch::Receiver<Option<WalFailure>>,
    fatal: Arc<Notify>,
    mut evicted: Option<watch::Receiver<Option<PeerCallRejection>>>,
    tasks: TaskGroup,
) {
    loop {
        let told = async {
            match &mut evicted {
                Some(evicted) => drop(evicted.wait_for(Option::is_some).await),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            failed = failure.wait_for(Option::is_some) => if failed.is_err() { return },
            () = told => {}
            () = fatal.notified() => {}
        }
        let Some(store) = inner.upgrade().map(Store::from) else { return };
        if store.inner().closing.is_cancelled() {
            return;
        }
        if let Some(error) = store.why_stopped() {
            tracing::error!(error, "the store has failed: this process stops");
            tasks.stop(ProcessStopReason::Failed {
                task: "store".to_owned(),
                error,
            });
            return;
        }
    }
}

/// Publishes the id of the current leader, and detects when the Raft core has stopped. This is the only place that records a panic of the
/// core.
///
/// In a single-node store, this task also stops openraft's heartbeat timer while the node is leader, because nobody receives heartbeats.
async fn leader(inner: Weak<Inner>, mut metrics: crate::raft::ServerMetrics, leader: watch::Sender<Option<u64>>) {
    loop {
        let now = metrics.borrow_watched().current_leader;
        if let Some(inner) = inner.upgrade().filter(|inner| inner.peers.is_none()) {
            inner.raft.runtime_config().tick(now != Some(inner.config.node_id));
        }
        let changed = leader.send_if_modified(|known| std::mem::replace(known, now) != now);
        if changed {
            tracing::info!(leader = now, "the leader has changed");
        }
        if metrics.changed().await.is_err() {
            leader.send_replace(None);
            if let Some(inner) = inner.upgrade() {
                inner.core_ended.store(true, Ordering::Release);
                inner.fatal.notify_one();
            }
            return;
        }
    }
}

/// Writes the store's history ID to the data folder as soon as the ID is known.
async fn history(inner: Weak<Inner>, mut views: watch::Receiver<StoreView>, tasks: TaskGroup, closing: CancellationToken) {
    if views.wait_for(|view| view.history_id() != HistoryId::default()).await.is_err() {
        return;
    }
    let mut backoff = Backoff::new(RETRY.0, RETRY.1);
    let error = loop {
        let Some(store) = inner.upgrade().map(Store::from) else { return };
        match store.note_history().await {
            Ok(()) => return,
            Err(StoreOpenError::Io { source, .. }) if disk::is_refusal(&source) => {
                tracing::warn!(error = %source, "the id of the history is not stored yet")
            }
            Err(error) => break error,
        }
        drop(store);
        if !backoff.wait(&closing).await {
            return;
        }
    };
    let error = ErrorChain(&error).to_string();
    tracing::error!(error, "cannot store the id of the history");
    tasks.stop(ProcessStopReason::Failed {
        task: "store".to_owned(),
        error,
    });
}

/// Sets the history id when this node is the first leader of a new group. Nothing else is written before that, see `store::submit`.
async fn founder(inner: Weak<Inner>, views: watch::Receiver<StoreView>, peers: RaftPeers, closing: CancellationToken) {
    let mut leads = peers.leader();
    let mut backoff = Backoff::new(RETRY.0, RETRY.1);
    while views.borrow().history_id() == HistoryId::default() {
        if leads.wait_for(|leader| *leader == Some(peers.node_id())).await.is_err() {
            return;
        }
        let Some(store) = inner.upgrade().map(Store::from) else { return };
        // A new leader applies all committed entries before it reads, so this read sees an existing history id.
        if store.read().await.is_ok_and(|view| view.history_id() != HistoryId::default()) {
            return;
        }
        let begun = store.begin_history().await;
        drop(store);
        match begun {
            Ok(()) => return,
            Err(error) => tracing::debug!(%error, "the history id is not set yet"),
        }
        if !backoff.wait(&closing).await {
            return;
        }
    }
}

/// Grows a single-node Raft group: adds each configured member as soon as it has caught up. The operator must resolve any other difference
/// between the configured and the actual members.
async fn grow(inner: Weak<Inner>, peers: RaftPeers, members: BTreeMap<u64, String>, closing: CancellationToken) {
    let me = peers.node_id();
    let mut leads = peers.leader();
    let mut backoff = Backoff::new(RETRY.0, RETRY.1);
    while leads.wait_for(|leader| *leader == Some(me)).await.is_ok() {
        let Some(store) = inner.upgrade().map(Store::from) else { return };
        let (raft, stay) = (store.inner().raft.clone(), store.without_left(&members).await);
        drop(store);
        let Some(members) = stay else {
            if !backoff.wait(&closing).await {
                return;
            }
            continue;
        };
        if members.len() < 2 || !raft.voter_ids().eq([me]) {
            return;
        }
        // All new members must respond first. An unreachable node would count as a voter, and could cost the group its majority.
        let others = members.keys().copied().filter(|id| *id != me);
        let answered = join_all(others.map(|id| admission::say_hello(&peers, id))).await;
        if answered.iter().any(Result::is_err) {
            drop(raft);
            if !backoff.wait(&closing).await {
                return;
            }
            continue;
        }
        let grown = crate::raft::grow(&raft, &closing, &members).await;
        drop(raft);
        match grown {
            Ok(()) => tracing::info!(members = ?members.keys().collect::<Vec<_>>(), "the group has grown"),
            Err(error) => tracing::warn!(error, "the group cannot grow into the configured members yet"),
        }
        if !backoff.wait(&closing).await {
            return;
        }
    }
}

/// Periodically sends a `hello` request, which identifies this node, to the other Raft members. Each receiver checks that this node still
/// has the data folder that the receiver has recorded for it.
async fn hellos(peers: RaftPeers, closing: CancellationToken) {
    let mut ticker = heartbeat::every_spread(HELLO_PERIOD, &closing);
    while ticker.tick().await {
        join_all(peers.others().into_iter().map(|id| greet(&peers, id))).await;
    }
}

/// Sends a `hello` request to `node`, and a second one if the answer was delayed. Followers time no other calls to each other, so a
/// flapping link would otherwise look like a long one, and slow down elections.
async fn greet(peers: &RaftPeers, node: u64) {
    let has_answered = admission::say_hello(peers, node).await.is_ok();
    if has_answered && peers.shared.round_trips.lock().was_delayed(node) {
        let _ = admission::say_hello(peers, node).await;
    }
}
