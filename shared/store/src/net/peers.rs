//! This node's client side for the other members: the connections to them, the calls, and each member's status.
//!
//! - Heartbeats and votes have their own connection, so no large message delays them.
//! - A response is accepted only after its sender has passed the same identity checks as the sender of a request.
//! - A call that the other side refused had no effect.
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use ursa_proto::peer;
use ursa_proto::peer::answer::Result as AnswerResult;
use ursa_proto::peer::raft_client::RaftClient;
use ursa_runtime::lease;
use ursa_state::HistoryId;
use uuid::Uuid;

use super::acked::AckedIndexes;
use super::append_stream::AppendStream;
use super::apply_lag::ApplyLag;
use super::call::{CallError, Method, PeerConnectionClass, call_error};
use super::connections::{Connections, transfer_time};
use super::dial::Dialer;
use super::disks::Disks;
use super::known::{Instance, KnownPeers, PresentedIdentity};
use super::roster::Roster;
use super::round_trips::RoundTrips;
use super::tls::Identity;
use super::{Contact, PeerCallRejection};
use crate::level::FeatureLevelRange;
use crate::log::EntryId;
use crate::raft::{RaftTimings, ScaledClock};

/// A connection counts as dead if it has had no response and has transferred no bytes for `DEAD_AFTER` times the duration of the leader's
/// lease.
const DEAD_AFTER: u32 = 3;

/// The status of another member of the Raft group, as this node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerStatus {
    pub address: String,
    /// A configuration mistake that prevents communication.
    pub problem: Option<PeerCallRejection>,
    /// Why the last connection failed, if it did.
    pub unreachable: Option<String>,
    /// Time since the member's last response.
    pub answered_ago: Option<Duration>,
    /// The round trip to the member, if it was measured in the last 10 s.
    pub round_trip: Option<Duration>,
    /// The feature levels that the member has announced.
    pub levels: Option<FeatureLevelRange>,
    /// Why the member's disk refuses writes, if it does.
    pub disk_refuses: Option<String>,
}

/// This node's state for communicating with the other members. Outgoing calls and the server share it.
pub(crate) struct Shared {
    pub(crate) node: u64,
    pub(crate) me: Instance,
    pub(crate) history: RwLock<Option<HistoryId>>,
    pub(crate) known: KnownPeers,
    /// Last entry of this node's log when it was opened.
    log_end: Option<EntryId>,
    /// The feature levels that this node supports.
    levels: FeatureLevelRange,
    /// The feature level of the Raft group, as far as this node knows.
    level: watch::Receiver<u32>,
    /// For each other member: the feature levels that it supports.
    pub(crate) announced: watch::Sender<BTreeMap<u64, FeatureLevelRange>>,
    pub(crate) acked: AckedIndexes,
    pub(crate) roster: Roster,
    /// Whether this node has been admitted, so that it may vote and accept entries.
    pub(crate) admitted: AtomicBool,
    pub(crate) contact: Contact,
    /// When this node last accepted a message of a leader.
    pub(crate) leader_heard: Mutex<Option<Instant>>,
    pub(crate) apply_lag: ApplyLag,
    /// Whether this node has stopped sending heartbeats and appends, although openraft still considers it the leader. See
    /// `background::check_quorum`.
    pub(crate) muted: AtomicBool,
    /// Whether this leader has started a leadership transfer. It then sends no heartbeats or appends until another node is the leader.
    pub(crate) replaced: AtomicBool,
    pub(crate) disks: Disks,
    /// The newest entry that this leader has reported to a follower as committed. The follower may serve that entry at once, even if this
    /// node has not been able to record the commit in its own log yet.
    told_committed: Mutex<Option<EntryId>>,
    /// Set when the group has reported that it does not accept this node as a member. Holds the reason.
    pub(crate) evicted: watch::Sender<Option<PeerCallRejection>>,
    pub(crate) leader: watch::Sender<Option<u64>>,
    pub(crate) message_limit: usize,
    /// Bytes of snapshots that were sent.
    pub(crate) snapshot_bytes: AtomicU64,
    dial: Arc<Dialer>,
    pub(super) connections: Connections,
    pub(crate) round_trips: Mutex<RoundTrips>,
    /// The clock of the Raft core. It provides the current, scaled timings.
    pub(crate) clock: ScaledClock,
    /// When this leader began to wait for a commit: since this time it has had uncommitted entries, and has committed none of them.
    pub(crate) uncommitted_since: Mutex<Option<Instant>>,
    #[cfg(any(test, debug_assertions))]
    pub(crate) faults: super::faults::LinkFaults,
    /// Replaces the network connections in a simulation.
    #[cfg(any(test, debug_assertions))]
    pub(crate) transport: Option<Arc<dyn super::transport::PeerTransport>>,
}

/// Handle to the other members. Clones share the connections.
#[derive(Clone)]
pub struct RaftPeers {
    pub(crate) shared: Arc<Shared>,
}

impl fmt::Debug for RaftPeers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftPeers").field("status", &self.status()).finish_non_exhaustive()
    }
}

/// Everything that [`RaftPeers`] is built from.
pub(crate) struct Parts {
    pub(crate) me: Instance,
    pub(crate) history: Option<HistoryId>,
    pub(crate) known: KnownPeers,
    pub(crate) log_end: Option<EntryId>,
    pub(crate) levels: FeatureLevelRange,
    pub(crate) level: watch::Receiver<u32>,
    pub(crate) roster: Roster,
    pub(crate) admitted: bool,
    pub(crate) addresses: BTreeMap<u64, String>,
    /// Member addresses from the `dial` setting of the configuration. They take precedence over the addresses that other members report.
    pub(crate) detours: BTreeMap<u64, String>,
    pub(crate) identity: Arc<Identity>,
    pub(crate) message_limit: usize,
    pub(crate) timings: RaftTimings,
    pub(crate) disks: Disks,
    #[cfg(any(test, debug_assertions))]
    pub(crate) transport: Option<Arc<dyn super::transport::PeerTransport>>,
}

impl RaftPeers {
    pub(crate) fn new(node: u64, parts: Parts) -> Self {
        let dial = Arc::new(Dialer::new(parts.identity, parts.addresses, parts.detours));
        Self {
            shared: Arc::new(Shared {
                node,
                me: parts.me,
                history: RwLock::new(parts.history),
                acked: AckedIndexes::new(parts.known.acked()),
                known: parts.known,
                log_end: parts.log_end,
                levels: parts.levels,
                level: parts.level,
                announced: watch::Sender::default(),
                roster: parts.roster,
                admitted: AtomicBool::new(parts.admitted),
                contact: Contact::new(false),
                leader_heard: Mutex::default(),
                apply_lag: ApplyLag::default(),
                muted: AtomicBool::new(false),
                replaced: AtomicBool::new(false),
                disks: parts.disks,
                told_committed: Mutex::default(),
                evicted: watch::Sender::new(None),
                leader: watch::Sender::new(None),
                message_limit: parts.message_limit,
                snapshot_bytes: AtomicU64::new(0),
                connections: Connections::new(dial.clone()),
                dial,
                round_trips: Mutex::default(),
                clock: ScaledClock::new(&parts.timings),
                uncommitted_since: Mutex::default(),
                #[cfg(any(test, debug_assertions))]
                faults: super::faults::LinkFaults::default(),
                #[cfg(any(test, debug_assertions))]
                transport: parts.transport,
            }),
        }
    }

    /// This node's id.
    pub fn node_id(&self) -> u64 {
        self.shared.node
    }

    /// All members with addresses, including this node.
    pub fn members(&self) -> BTreeMap<u64, String> {
        self.shared.dial.addresses()
    }

    /// Ids of the other members.
    pub fn others(&self) -> Vec<u64> {
        self.members().into_keys().filter(|id| *id != self.shared.node).collect()
    }

    /// When this node's certificate expires, in seconds since 1970.
    pub fn certificate_ends(&self) -> i64 {
        self.shared.dial.identity.ends()
    }

    /// The leader, as far as this node knows.
    pub fn leader(&self) -> watch::Receiver<Option<u64>> {
        self.shared.leader.subscribe()
    }

    /// A connection to a member, for calls to other services on the member's cluster listener. It is opened on first use, and reopened
    /// after it breaks. Calls fail while the member is unreachable.
    pub fn channel(&self, node: u64) -> Channel {
        self.shared.connections.channel(node, PeerConnectionClass::OtherServices)
    }

    /// Every other member as this node sees it.
    pub fn status(&self) -> BTreeMap<u64, PeerStatus> {
        let states = self.shared.dial.states();
        let announced = self.shared.announced.borrow().clone();
        let members = self.members().into_iter().filter(|(id, _)| *id != self.shared.node);
        members
            .map(|(id, address)| {
                let state = states.get(&id).cloned().unwrap_or_default();
                let status = PeerStatus {
                    address,
                    problem: state.problem,
                    unreachable: state.unreachable,
                    answered_ago: state.answered.map(|at| at.elapsed()),
                    round_trip: self.shared.round_trips.lock().to(id, Instant::now()),
                    levels: announced.get(&id).copied(),
                    disk_refuses: self.shared.disks.of(id),
                };
                (id, status)
            })
            .collect()
    }

    /// The reason why the group does not accept this node as a member, if the group has reported one.
    pub fn evicted(&self) -> Option<PeerCallRejection> {
        self.shared.evicted.borrow().clone()
    }

    pub(crate) fn learn(&self, node: u64, address: &str) {
        self.shared.dial.learn(node, address);
    }

    /// Removes a member that has left.
    pub(crate) fn forget(&self, node: u64) {
        self.shared.dial.forget(node);
        self.shared.disks.note(node, "", false);
        self.shared.connections.forget(node);
        self.shared.round_trips.lock().forget(node);
    }

    /// Changes the address of a member, unless the configuration overrides it.
    pub(crate) fn moved(&self, node: u64, address: &str) {
        self.shared.dial.moved(node, address);
    }

    pub(crate) fn identity(&self) -> &Arc<Identity> {
        &self.shared.dial.identity
    }

    pub(crate) fn client(&self, node: u64, class: PeerConnectionClass) -> RaftClient<Channel> {
        RaftClient::new(self.shared.connections.channel(node, class))
            .max_decoding_message_size(self.shared.message_limit)
            .max_encoding_message_size(self.shared.message_limit)
    }

    /// Calls `node`. If the future is dropped, the call is cancelled.
    ///
    /// # Errors
    /// See [`CallError`].
    pub(crate) async fn call(
        &self,
        node: u64,
        class: PeerConnectionClass,
        method: Method,
        payload: Bytes,
        limit: Duration,
    ) -> Result<Bytes, CallError> {
        let call = self.shared.head(node, payload);
        let ask = async {
            #[cfg(any(test, debug_assertions))]
            if let Some(transport) = &self.shared.transport {
                return super::transport::ask(&**transport, node, method, &call).await;
            }
            let mut client = self.client(node, class);
            let request = Request::new(call);
            match method {
                Method::Append => client.append(request).await,
                Method::Vote => client.vote(request).await,
                Method::PreVote => client.pre_vote(request).await,
                Method::TransferLeader => client.transfer_leader(request).await,
                Method::Propose => client.propose(request).await,
                Method::ProposeIfCurrent => client.propose_if_current(request).await,
                Method::Barrier => client.barrier(request).await,
                Method::Hello => client.hello(request).await,
                Method::Members => client.members(request).await,
                Method::SnapshotAt => client.snapshot_at(request).await,
            }
        };
        // Box the future, because it is as large as the future of the largest gRPC method.
        self.answered(node, class, method, Box::pin(ask), limit).await
    }

    /// Sends a leader's append to `node` on its append stream. It keeps waiting as long as data is being transferred.
    ///
    /// # Errors
    /// See [`CallError`].
    pub(crate) async fn append(
        &self,
        node: u64,
        class: PeerConnectionClass,
        stream: &mut AppendStream,
        payload: Bytes,
    ) -> Result<Bytes, CallError> {
        self.shared.may_lead()?;
        // Allow time for the transfer. After the last socket write, the message may still be in transit, or fully buffered by a proxy in
        // between.
        let limit = self.shared.lease() + transfer_time(payload.len());
        #[cfg(any(test, debug_assertions))]
        if self.shared.transport.is_some() {
            return self.call(node, class, Method::Append, payload, limit).await;
        }
        let ask = stream.ask(self.client(node, class), self.shared.head(node, payload));
        self.answered(node, class, Method::Append, Box::pin(ask), limit).await
    }

    /// Waits for the response of `node`, and checks it. If the request carries log entries, the timeout `limit` counts from the last bytes
    /// that were sent.
    async fn answered(
        &self,
        node: u64,
        class: PeerConnectionClass,
        method: Method,
        ask: impl Future<Output = Result<Response<peer::Answer>, Status>>,
        limit: Duration,
    ) -> Result<Bytes, CallError> {
        #[cfg(any(test, debug_assertions))]
        let ask = async {
            self.shared.faults.request(node, method).await;
            let mut answer = ask.await;
            self.shared.faults.answer(node, method, &mut answer).await;
            answer
        };
        let (shared, began) = (&self.shared, Instant::now());
        let answer = match class {
            PeerConnectionClass::Append => shared.connections.progress(node, class).unless_stalled(limit, ask).await,
            _ => lease::within(limit, ask).await,
        };
        let Ok(answer) = answer else {
            shared.connections.timed_out(node, class, began, shared.lease() * DEAD_AFTER);
            return Err(CallError::Timeout(limit));
        };
        let answer = answer.map_err(|status| call_error(&status))?;
        shared.connections.answered(node, class);
        if matches!(
            (class, method),
            (PeerConnectionClass::Control, Method::Append) | (_, Method::PreVote | Method::Hello)
        ) {
            shared.round_trips.lock().measured(node, began.elapsed(), Instant::now());
        }
        shared.hear(node, answer.into_inner()).await
    }
}

impl Shared {
    /// Returns the leader's lease duration, scaled to the current round-trip times.
    pub(crate) fn lease(&self) -> Duration {
        self.clock.timings().election_max
    }

    /// Records the commit index that is about to be sent to a follower.
    pub(crate) fn tell_committed(&self, committed: Option<EntryId>) {
        let mut told = self.told_committed.lock();
        *told = committed.max(*told);
    }

    pub(crate) fn told_committed(&self) -> Option<EntryId> {
        *self.told_committed.lock()
    }

    /// Records the feature levels that `node` has announced. Refuses the node if it does not support the group's level.
    fn check_levels(&self, node: u64, theirs: FeatureLevelRange) -> Result<(), PeerCallRejection> {
        let level = *self.level.borrow();
        if !theirs.know(level) {
            let FeatureLevelRange { min, max } = theirs;
            let refusal = PeerCallRejection::Level { node, level, min, max };
            self.refused(node, &refusal);
            return Err(refusal);
        }
        self.announced.send_if_modified(|known| known.insert(node, theirs) != Some(theirs));
        Ok(())
    }

    /// Stores why there is no communication with `node`.
    pub(super) fn refused(&self, node: u64, refusal: &PeerCallRejection) {
        self.dial.refused(node, refusal);
    }

    /// Checks that this node may still send the messages of a leader, such as heartbeats and appends.
    ///
    /// # Errors
    /// This node has stopped acting as leader (`muted` is set).
    pub(crate) fn may_lead(&self) -> Result<(), CallError> {
        if self.muted.load(Ordering::Acquire) {
            return Err(CallError::Unreachable(
                "this leader is muted, because no majority answers it".to_owned(),
            ));
        }
        Ok(())
    }

    fn sender(&self, to: u64) -> peer::Sender {
        let history = *self.history.read();
        let longest = self.round_trips.lock().own_longest(Instant::now());
        peer::Sender {
            node: self.node,
            history: history.map_or_else(Bytes::new, |history| Bytes::copy_from_slice(&history.0.to_be_bytes())),
            folder: Bytes::copy_from_slice(self.me.folder.as_bytes()),
            start: self.me.start,
            boot: Bytes::copy_from_slice(self.me.instance_id.as_bytes()),
            past: Some(self.past_for(to)),
            log_end: self.says_log_end(),
            levels: Some(self.says_levels()),
            disk_refuses: self.disks.own().unwrap_or_default(),
            disk_closed: self.disks.closed().is_some(),
            longest_round_trip_ms: u32::try_from(longest.as_millis()).unwrap_or(u32::MAX),
        }
    }

    fn says_levels(&self) -> peer::Levels {
        let FeatureLevelRange { min, max } = self.levels;
        #[cfg(any(test, debug_assertions))]
        if let Some(FeatureLevelRange { min, max }) = *self.faults.announces.lock() {
            return peer::Levels { min, max };
        }
        peer::Levels { min, max }
    }

    fn says_log_end(&self) -> Option<peer::LogEnd> {
        #[cfg(any(test, debug_assertions))]
        if self.faults.hides_log_end.load(Ordering::Acquire) {
            return None;
        }
        Some(peer::LogEnd {
            term: self.log_end.map(|end| end.term),
            index: self.log_end.map(|end| end.index),
        })
    }

    /// Builds a request to node `to`. The request contains this node's identity, and the data folder and process that this node has
    /// recorded for `to`.
    pub(crate) fn head(&self, to: u64, payload: Bytes) -> peer::Call {
        let known = self.known.instance_of(to);
        let bytes = |id: Option<Uuid>| id.map_or_else(Bytes::new, |id| Bytes::copy_from_slice(id.as_bytes()));
        peer::Call {
            from: Some(self.sender(to)),
            to,
            to_folder: bytes(known.map(|instance| instance.folder)),
            to_boot: bytes(known.map(|instance| instance.instance_id)),
            payload,
        }
    }

    /// Builds a response to node `to`.
    pub(crate) fn answer(&self, to: u64, result: Result<Bytes, PeerCallRejection>) -> peer::Answer {
        let result = match result {
            Ok(payload) => AnswerResult::Payload(payload),
            Err(refusal) => AnswerResult::Refusal(super::wire::encode(&refusal)),
        };
        peer::Answer {
            from: Some(self.sender(to)),
            result: Some(result),
        }
    }

    /// Checks that a response is from `node`, and returns its content.
    ///
    /// # Errors
    /// [`CallError::Refused`], [`CallError::InvalidResponse`].
    pub(crate) async fn hear(&self, node: u64, answer: peer::Answer) -> Result<Bytes, CallError> {
        let heard = self.hear_unnoted(node, answer).await;
        match &heard {
            Ok(_) => {
                self.dial.answered(node);
                self.roster.knows_me(node);
            }
            Err(CallError::Refused(refusal)) => {
                self.dial.refused(node, refusal);
                self.told_of_me(node, refusal);
            }
            Err(CallError::InvalidResponse(refusal)) => self.dial.refused(node, refusal),
            Err(CallError::Unreachable(_) | CallError::Unimplemented | CallError::Broken(_) | CallError::Timeout(_)) => {}
        }
        heard
    }

    async fn hear_unnoted(&self, node: u64, answer: peer::Answer) -> Result<Bytes, CallError> {
        // Check the sender's identity only if the response is a success. A rejection is accepted without the check, because its sender may
        // be unknown to this node.
        match answer.result {
            Some(AnswerResult::Payload(payload)) => {
                let checked = self.check_answer(node, answer.from).await;
                checked.map(|()| payload).map_err(CallError::InvalidResponse)
            }
            Some(AnswerResult::Refusal(refusal)) => {
                let refusal = super::wire::decode(&refusal).map_err(CallError::InvalidResponse)?;
                Err(CallError::Refused(self.introduced(node, refusal).await))
            }
            None => Err(CallError::InvalidResponse(malformed("an answer without content"))),
        }
    }

    async fn check_answer(&self, node: u64, sender: Option<peer::Sender>) -> Result<(), PeerCallRejection> {
        let sender = sender.ok_or_else(|| malformed("an answer without a sender"))?;
        if sender.node != node {
            return Err(PeerCallRejection::OtherNode {
                asked: node,
                is: sender.node,
            });
        }
        self.check_sender(&sender).await
    }

    /// Checks the history id and the data folder of a sender. Any new identity of the sender is stored durably before this returns.
    pub(crate) async fn check_sender(&self, sender: &peer::Sender) -> Result<(), PeerCallRejection> {
        let node = sender.node;
        let theirs = match sender.history.len() {
            0 => None,
            _ => Some(HistoryId(u128::from_be_bytes(sixteen(&sender.history)?))),
        };
        if let (Some(ours), Some(theirs)) = (*self.history.read(), theirs)
            && ours != theirs
        {
            return Err(PeerCallRejection::OtherHistory { node, ours, theirs });
        }
        let instance = Instance {
            folder: Uuid::from_bytes(sixteen(&sender.folder)?),
            start: sender.start,
            instance_id: Uuid::from_bytes(sixteen(&sender.boot)?),
        };
        let past = sender.past.as_ref().map(super::introduction::instance_ids).transpose()?;
        let found = PresentedIdentity {
            instance,
            past: past.unwrap_or_default(),
        };
        self.known.recognise(node, &found)?;
        self.check_levels(node, levels_of(sender))?;
        let end = sender.log_end.as_ref().map(|end| {
            let (term, index) = (end.term?, end.index?);
            Some(EntryId { term, index })
        });
        if let Err(refusal) = self.acked.check(node, instance.instance_id, end) {
            self.refused(node, &refusal);
            return Err(refusal);
        }
        self.known.meet(node, found).await?;
        self.disks.note(node, &sender.disk_refuses, sender.disk_closed);
        let longest = Duration::from_millis(sender.longest_round_trip_ms.into());
        self.round_trips.lock().reported(node, longest, Instant::now());
        Ok(())
    }
}

/// The feature levels that a sender has announced.
pub(crate) fn levels_of(sender: &peer::Sender) -> FeatureLevelRange {
    let said = sender.levels.as_ref();
    said.map_or(FeatureLevelRange::UNANNOUNCED, |said| FeatureLevelRange {
        min: said.min,
        max: said.max,
    })
}

pub(crate) fn malformed(reason: &str) -> PeerCallRejection {
    PeerCallRejection::Malformed { reason: reason.to_owned() }
}

pub(crate) fn sixteen(bytes: &[u8]) -> Result<[u8; 16], PeerCallRejection> {
    bytes.try_into().map_err(|_| malformed("an id that does not have 16 bytes"))
}
