//! Tracks the leader's contact with a majority of the Raft group. A leader that has lost this contact stops acting as leader, so that the
//! other members can elect a new one. The code calls such a leader "muted". [`super::check_quorum`] decides when this happens. This module
//! also adapts the speed of openraft's clock to the round-trip times. The module's loop never waits for the responses to its calls.
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;
use ursa_runtime::{CancellationToken, heartbeat};

use super::check_quorum::{Action, CheckQuorum, Limits, TickState};
use crate::defects::{self, InjectedDefect};
use crate::log;
use crate::net::call::Method;
use crate::net::wire::{self, Transfer};
use crate::net::{PeerConnectionClass, RaftPeers, admission};
use crate::raft::RaftTimings;
use crate::store::{Inner, Store};

/// The Raft state of this node, sampled at each tick of the heartbeat timer.
struct TickSample {
    /// The term in which this node leads, if it does.
    leads: Option<u64>,
    voters: Vec<u64>,
    /// The member to which this node would transfer the leadership.
    next: Option<u64>,
    /// The number of committed entries. It is set only if this node leads and has uncommitted entries.
    committing_after: Option<u64>,
}

/// Records the last contact with a majority. If a majority does not respond, makes this node stop acting as leader.
pub(super) async fn run(inner: Weak<Inner>, peers: RaftPeers, closing: CancellationToken) {
    let shared = peers.shared.clone();
    let base = shared.clock.timings();
    let mut timings = base;
    let mut ticker = heartbeat::every(timings.heartbeat, &closing);
    let mut committing_after = None;
    let mut check_quorum = CheckQuorum::Follower;
    let mut led = None;
    // The pending calls to other members: `Hello` calls and leadership transfers. A future returns `true` only for a `Hello` call that got
    // a response.
    let mut calls: FuturesUnordered<BoxFuture<'static, bool>> = FuturesUnordered::new();
    let mut answered = 0;
    loop {
        tokio::select! {
            biased;
            ticked = ticker.tick() => if !ticked { return },
            Some(answer) = calls.next() => {
                answered += usize::from(answer);
                continue;
            }
        }
        let Some(store) = inner.upgrade().map(Store::from) else { return };
        if base.adaptive && adapt(&peers, &base) {
            timings = shared.clock.timings();
            ticker = heartbeat::every(timings.heartbeat, &closing);
        }
        let found = take_sample(&store, &peers);
        if std::mem::replace(&mut committing_after, found.committing_after) != committing_after {
            *shared.uncommitted_since.lock() = committing_after.map(|_| Instant::now());
        }
        drop(store);
        if led != found.leads {
            if found.leads.is_some() {
                // This node was just elected, so a majority was in contact.
                shared.contact.seen_ago(Duration::ZERO);
            }
            shared.replaced.store(false, Ordering::Release);
        }
        led = found.leads;
        let seen = TickState {
            now: Instant::now(),
            leads: found.leads,
            age: shared.contact.now().age(),
            handed_over: shared.replaced.load(Ordering::Acquire),
            answered: (answered + 1) * 2 > found.voters.len(),
        };
        let others = found.voters.iter().copied().filter(|id| *id != peers.node_id());
        match check_quorum.tick(&Limits::of(&timings), seen) {
            Action::Nothing => {}
            Action::Mute if defects::on(InjectedDefect::DeafLeaderTalks) => {}
            Action::Mute => {
                tracing::warn!(target: "ursa_store::background", "no majority responds to this leader: it is muted, so that the others can elect another one");
                shared.muted.store(true, Ordering::Release);
                (calls, answered) = (FuturesUnordered::new(), 0);
                if let (Some(term), Some(next)) = (found.leads, found.next) {
                    let message = transfer_message(peers.node_id(), term, next);
                    calls.extend(others.map(|id| send_transfer(peers.clone(), id, message.clone(), timings.election_min)));
                }
            }
            Action::Probe if calls.is_empty() => {
                answered = 0;
                calls.extend(others.map(|id| say_hello(peers.clone(), id)));
            }
            Action::Probe => {}
            Action::Unmute => {
                tracing::info!(target: "ursa_store::background", term = found.leads, "another member is the leader, or a majority responds: this node is no longer muted");
                shared.muted.store(false, Ordering::Release);
                (calls, answered) = (FuturesUnordered::new(), 0);
            }
        }
    }
}

/// Adapts the speed of openraft's clock to the round-trip times between this node and its peers. Returns whether the speed has changed.
fn adapt(peers: &RaftPeers, base: &RaftTimings) -> bool {
    let (clock, now) = (&peers.shared.clock, Instant::now());
    let mut round_trips = peers.shared.round_trips.lock();
    let (scale, longest_round_trip) = (round_trips.scale(base.election_max, now), round_trips.longest(now));
    drop(round_trips);
    let has_changed = scale != clock.scale();
    if has_changed {
        clock.set_scale(scale);
        let RaftTimings {
            heartbeat, election_max, ..
        } = clock.timings();
        tracing::info!(
            target: "ursa_store::background",
            ?longest_round_trip, ?heartbeat, election_timeout_max = ?election_max,
            "Raft timings were rescaled to the round-trip time"
        );
    }
    has_changed
}

fn take_sample(store: &Store, peers: &RaftPeers) -> TickSample {
    let metrics = store.inner().raft.metrics();
    let metrics = metrics.borrow_watched();
    let leads = metrics.current_leader == Some(peers.node_id());
    let voters: Vec<u64> = metrics.membership_config.membership().voter_ids().collect();
    let contact = &peers.shared.contact;
    if voters == [peers.node_id()] {
        contact.seen_ago(Duration::ZERO); // the only voter is its own majority
    } else if leads && let Some(at) = &metrics.last_quorum_acked {
        contact.seen_ago(at.real_age());
    }
    let committed = metrics.cluster_committed.as_ref().map(|id| id.index);
    let committing_after = (leads && committed < metrics.last_log_index).then(|| committed.map_or(0, |index| index + 1));
    let leads = leads.then_some(metrics.current_term);
    drop(metrics);
    TickSample {
        leads,
        voters,
        next: store.furthest(&[]),
        committing_after,
    }
}

/// Builds the leadership transfer message. It tells the other members to ignore this leader's lease, and tells `next` to start an election
/// at once. If the message is lost, the members start an election after their timeouts.
fn transfer_message(me: u64, term: u64, next: u64) -> bytes::Bytes {
    let from = log::PersistedVote {
        term,
        node_id: me,
        committed: true,
    };
    // Leave this node's last log entry out of the message. A member can then become leader even if it lacks this leader's uncommitted
    // entries.
    wire::encode(&Transfer {
        from,
        to: next,
        last: None,
    })
}

fn send_transfer(peers: RaftPeers, node: u64, message: bytes::Bytes, wait: Duration) -> BoxFuture<'static, bool> {
    Box::pin(async move {
        let told = peers
            .call(node, PeerConnectionClass::Control, Method::TransferLeader, message, wait)
            .await;
        tracing::debug!(peer = node, ?told, "asked to elect another leader");
        false
    })
}

fn say_hello(peers: RaftPeers, node: u64) -> BoxFuture<'static, bool> {
    Box::pin(async move { admission::say_hello(&peers, node).await.is_ok() })
}
