//! Decides which KDS stream represents a zone, across all nodes of the global control plane. Each stream registers a *claim* for its zone.
//! The newest claim wins, unless two zone processes keep competing for one zone name.
//!
//! A stream uses this module to learn that a newer stream has replaced it, and to wait until the zone's earlier streams have ended.
//!
//! Invariants:
//! - On one node, at most one stream per zone and sync direction has the winning claim.
//! - Nodes that have received each other's claims agree on which claim is the newest and wins ([`KdsStreamClaim::fence`]).
//! - A stream that was replaced by a newer one reads and stores nothing new.
//!
//! Each node sends all its claims ([`KdsStreamClaims::own`]) to every other node whenever they change, and receives theirs with [`KdsStreamClaims::learn`].
//! [`KdsStreamClaims::node_gone`] reports a node that is dead or unreachable. [`KdsStreamClaims::owner`] names the node that is responsible for the resources
//! that a zone reports.
//!
//! Claims do not go through Raft. While two nodes are partitioned, a zone may have a stream to each, with different fencing tokens. When the
//! partition heals, the older stream ends. The tests are `claims/tests.rs`, and `tests/it/grpc/nodes.rs` for partitions.
//!
//! This module does not send claims between nodes. The `group` module of `ursa-plane` does that.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;
use ursa_model::{Timestamp, ZoneName};

/// Maximum number of takeovers within [`SWAP_WINDOW`]. In a takeover, a zone process replaces the stream of another running process with
/// the same zone name. Further takeovers are rejected, so the current process stays connected.
const MAX_SWAPS: usize = 3;
const SWAP_WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of claims (one per zone stream) that are accepted from another node. Further claims are ignored. The limit is ten times
/// what 1,000 zones with two streams each need.
const MAX_CLAIMS: usize = 20_000;

/// The direction of a sync stream. A zone has one current stream for each direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum KdsStreamDirection {
    GlobalToZone,
    ZoneToGlobal,
}

/// A zone and a sync direction. Only one stream at a time may represent the zone in that direction.
pub type KdsStreamSlot = (ZoneName, KdsStreamDirection);

/// The record that a stream wants to represent a zone in one sync direction. It is sent to all nodes of the global, and the newest claim
/// wins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KdsStreamClaim {
    pub zone: ZoneName,
    pub kind: KdsStreamDirection,
    /// The node that serves the stream.
    pub node: Arc<str>,
    /// The instance id of the zone's process. It is empty for unmodified Kuma zones.
    pub instance: Arc<str>,
    /// The number of the zone process's connection, which grows with every reconnect. It is 0 for unmodified Kuma zones. A claim with a
    /// lower number from the same process is outdated.
    pub session: u64,
    /// Orders the claims for the same zone and sync direction: a newer claim has a higher epoch. A node picks a value above every epoch
    /// that it knows. The value is also above the current time in milliseconds since 1970, so that it exceeds the epochs that the node has
    /// not received yet.
    pub epoch: u64,
}

impl KdsStreamClaim {
    /// The zone and kind of stream that the claim applies to.
    pub fn slot(&self) -> KdsStreamSlot {
        (self.zone.clone(), self.kind)
    }

    /// Returns the fencing token that orders the claims for one zone and sync direction. The claim with the largest token wins.
    pub fn fence(&self) -> (u64, u64, &str) {
        (self.epoch, self.session, &self.node)
    }
}

/// Why a stream may not be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KdsStreamClaimError {
    /// Two processes claim to be one zone.
    #[error(
        "another control plane of zone {zone} (instance {incumbent:?}) is connected and stays: control planes with this zone name replaced \
         each other {MAX_SWAPS} times within a minute"
    )]
    Contested { zone: ZoneName, incumbent: Arc<str> },
    /// The zone's process already has a newer session.
    #[error("zone {zone} has a newer session than {session}")]
    Late { zone: ZoneName, session: u64 },
}

/// The claims of all nodes, as this node knows them. Clones share the same state.
#[derive(Clone)]
pub struct KdsStreamClaims(Arc<Shared>);

struct Shared {
    node: Arc<str>,
    table: Mutex<Table>,
    own: watch::Sender<Arc<[KdsStreamClaim]>>,
}

#[derive(Default)]
struct Table {
    own: BTreeMap<KdsStreamSlot, Vec<Own>>,
    remote: BTreeMap<Arc<str>, BTreeMap<KdsStreamSlot, Remote>>,
    swaps: BTreeMap<KdsStreamSlot, VecDeque<Instant>>,
}

/// The claim with which a stream on this node represents its zone. The record is kept until the stream has ended.
struct Own {
    claim: KdsStreamClaim,
    lost: CancellationToken,
    gone: CancellationToken,
}

struct Remote {
    claim: KdsStreamClaim,
    /// Cancelled when the node that serves this stream no longer lists the stream's claim.
    gone: CancellationToken,
}

/// A stream's right to represent a zone. It ends when it is dropped, or when a newer stream takes over.
pub struct KdsStreamClaimGuard {
    claims: KdsStreamClaims,
    claim: KdsStreamClaim,
    /// Cancelled when a newer stream took over, here or at another node.
    pub lost: CancellationToken,
    gone: CancellationToken,
    /// One cancellation token for each earlier stream of the same zone and direction on this node. A token is cancelled when its stream has
    /// stored its last data and has ended.
    pub predecessors: Vec<CancellationToken>,
    /// One cancellation token for each earlier stream of the same zone and direction on another node. Such a token may never be cancelled,
    /// because that node may have died unnoticed.
    pub remote_predecessors: Vec<CancellationToken>,
}

impl fmt::Debug for KdsStreamClaims {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("KdsStreamClaims").field(&self.0.node).finish()
    }
}

impl fmt::Debug for KdsStreamClaimGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("KdsStreamClaimGuard").field(&self.claim).finish()
    }
}

impl Table {
    /// Returns the claim of the stream that currently represents this zone and sync direction. It is the newest claim among the streams
    /// that are known to be alive.
    fn holder(&self, slot: &KdsStreamSlot) -> Option<&KdsStreamClaim> {
        let own = self
            .own
            .get(slot)
            .into_iter()
            .flatten()
            .filter(|o| !o.lost.is_cancelled())
            .map(|o| &o.claim);
        let remote = self.remote.values().filter_map(|claims| claims.get(slot)).map(|r| &r.claim);
        own.chain(remote).max_by(|a, b| a.fence().cmp(&b.fence()))
    }

    /// Records a takeover: one zone process replaces the stream of another process with the same zone name. Returns `false` if there were
    /// already `MAX_SWAPS` takeovers within `SWAP_WINDOW`.
    fn swap(&mut self, slot: &KdsStreamSlot, now: Instant) -> bool {
        let swaps = self.swaps.entry(slot.clone()).or_default();
        swaps.retain(|at| now.duration_since(*at) < SWAP_WINDOW);
        if swaps.len() >= MAX_SWAPS {
            return false;
        }
        swaps.push_back(now);
        true
    }

    /// Cancels this node's streams for this zone and sync direction, except the stream with the newest claim.
    fn end_older(&mut self, slot: &KdsStreamSlot) {
        let Some(newest) = self.holder(slot).cloned() else { return };
        for own in self.own.get(slot).into_iter().flatten() {
            if own.claim.fence() < newest.fence() {
                own.lost.cancel();
            }
        }
    }

    fn forget_old_swaps(&mut self, now: Instant) {
        self.swaps.retain(|_, swaps| {
            swaps.retain(|at| now.duration_since(*at) < SWAP_WINDOW);
            !swaps.is_empty()
        });
    }
}

fn is_other(claim: &KdsStreamClaim, instance: &str) -> bool {
    instance.is_empty() || claim.instance.as_ref() != instance
}

impl KdsStreamClaims {
    /// Creates an empty table of claims. `node` identifies this process among all nodes. It must be unique, and should change with every
    /// start.
    pub fn new(node: impl Into<Arc<str>>) -> Self {
        Self(Arc::new(Shared {
            node: node.into(),
            table: Mutex::default(),
            own: watch::Sender::new([].into()),
        }))
    }

    pub fn node(&self) -> &Arc<str> {
        &self.0.node
    }

    /// Returns a watch of the claims of this node's zone streams. Send them to the other nodes whenever they change. The claim of a
    /// replaced stream stays in the list until that stream has stored its last data.
    pub fn own(&self) -> watch::Receiver<Arc<[KdsStreamClaim]>> {
        self.0.own.subscribe()
    }

    /// Returns the claim of the zone's current ZoneToGlobal stream, across all known nodes. The node that serves this stream is responsible
    /// for the resources that the zone reports.
    pub fn owner(&self, zone: &ZoneName) -> Option<KdsStreamClaim> {
        self.0
            .table
            .lock()
            .holder(&(zone.clone(), KdsStreamDirection::ZoneToGlobal))
            .cloned()
    }

    /// Registers a stream that begins on this node as the zone's current stream in the direction `kind`. Pass the `instance` and `session`
    /// that the zone sent. Unmodified Kuma zones send neither, so each of their streams counts as coming from a new process.
    ///
    /// # Errors
    /// [`KdsStreamClaimError`] if the new stream may not replace the zone's current stream. The current stream then continues.
    pub fn claim(
        &self,
        zone: &ZoneName,
        kind: KdsStreamDirection,
        instance: &str,
        session: u64,
    ) -> Result<KdsStreamClaimGuard, KdsStreamClaimError> {
        let mut table = self.0.table.lock();
        let slot = (zone.clone(), kind);
        let holder = table.holder(&slot).cloned();
        if let Some(holder) = &holder {
            if is_other(holder, instance) {
                if !table.swap(&slot, Instant::now()) {
                    return Err(KdsStreamClaimError::Contested {
                        zone: zone.clone(),
                        incumbent: holder.instance.clone(),
                    });
                }
            } else if session < holder.session {
                return Err(KdsStreamClaimError::Late {
                    zone: zone.clone(),
                    session,
                });
            }
        }
        let known = table.own.get(&slot).into_iter().flatten().map(|o| o.claim.epoch);
        let known = known
            .chain(table.remote.values().filter_map(|r| r.get(&slot)).map(|r| r.claim.epoch))
            .max()
            .unwrap_or(0);
        let clock = Timestamp::now().0;
        let claim = KdsStreamClaim {
            zone: zone.clone(),
            kind,
            node: self.0.node.clone(),
            instance: instance.into(),
            session,
            epoch: known.saturating_add(1).max(clock),
        };
        let (lost, gone) = (CancellationToken::new(), CancellationToken::new());
        let streams = table.own.entry(slot.clone()).or_default();
        let predecessors = streams.iter().map(|o| o.gone.clone()).collect();
        streams.push(Own {
            claim: claim.clone(),
            lost: lost.clone(),
            gone: gone.clone(),
        });
        let remote_predecessors = table.remote.values().filter_map(|r| r.get(&slot)).map(|r| r.gone.clone()).collect();
        table.end_older(&slot);
        self.publish(&table);
        Ok(KdsStreamClaimGuard {
            claims: self.clone(),
            claim,
            lost,
            gone,
            predecessors,
            remote_predecessors,
        })
    }

    /// Replaces all known claims of another node.
    pub fn learn(&self, node: &str, claims: impl IntoIterator<Item = KdsStreamClaim>) {
        if node == self.0.node.as_ref() {
            return;
        }
        let mut table = self.0.table.lock();
        let now = Instant::now();
        let node: Arc<str> = node.into();
        let mut old = table.remote.remove(&node).unwrap_or_default();
        let mut new: BTreeMap<KdsStreamSlot, Remote> = BTreeMap::new();
        for claim in claims.into_iter().take(MAX_CLAIMS).filter(|c| c.node == node) {
            let slot = claim.slot();
            // If the node lists several claims for one zone and direction, keep the newest. The streams with older claims are about to end.
            if new.get(&slot).is_some_and(|known| known.claim.epoch >= claim.epoch) {
                continue;
            }
            let gone = match old.get(&slot) {
                Some(known) if known.claim.epoch == claim.epoch => known.gone.clone(),
                _ => CancellationToken::new(),
            };
            new.insert(slot, Remote { claim, gone });
        }
        for (slot, remote) in &new {
            let news = old.get(slot).is_none_or(|known| known.claim.epoch != remote.claim.epoch);
            let takes_over = table
                .holder(slot)
                .is_some_and(|h| h.fence() < remote.claim.fence() && is_other(h, &remote.claim.instance));
            if news && takes_over {
                table.swap(slot, now);
            }
        }
        old.retain(|slot, known| new.get(slot).is_none_or(|n| n.claim.epoch != known.claim.epoch));
        for known in old.values() {
            known.gone.cancel();
        }
        let slots: BTreeSet<KdsStreamSlot> = new.keys().cloned().collect();
        if !new.is_empty() {
            table.remote.insert(node, new);
        }
        for slot in &slots {
            table.end_older(slot);
        }
        table.forget_old_swaps(now);
    }

    /// Records that another node is dead or unreachable. New streams no longer wait for that node's streams to end, and replacing those
    /// streams does not count towards `MAX_SWAPS`.
    pub fn node_gone(&self, node: &str) {
        self.learn(node, []);
    }

    fn publish(&self, table: &Table) {
        self.0
            .own
            .send_replace(table.own.values().flatten().map(|o| o.claim.clone()).collect());
    }
}

impl KdsStreamClaimGuard {
    pub fn claim(&self) -> &KdsStreamClaim {
        &self.claim
    }
}

impl Drop for KdsStreamClaimGuard {
    fn drop(&mut self) {
        let slot = self.claim.slot();
        let mut table = self.claims.0.table.lock();
        if let Some(streams) = table.own.get_mut(&slot) {
            streams.retain(|o| o.claim.epoch != self.claim.epoch);
            if streams.is_empty() {
                table.own.remove(&slot);
            }
        }
        table.forget_old_swaps(Instant::now());
        self.claims.publish(&table);
        self.gone.cancel();
    }
}

#[cfg(test)]
mod tests;
