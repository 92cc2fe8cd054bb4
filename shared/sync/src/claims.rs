//! Decides which stream represents a zone, across all nodes of a global. The newest connection wins, unless two processes compete for one zone name.
//!
//! A stream uses this module to learn that it has lost its claim, and to wait until the zone's earlier streams have ended.
//!
//! Invariants:
//! - On one node, at most one stream of each kind holds the claim for a zone.
//! - Nodes that have received each other's claims agree that the newest claim is the holder ([`Claim::fence`]).
//! - A stream that lost its claim reads and stores nothing new.
//!
//! Each node sends all its claims ([`Claims::own`]) to every other node whenever they change, and receives theirs with [`Claims::learn`].
//! [`Claims::node_gone`] reports a node that is dead or unreachable. The observed state of a zone belongs to the node that [`Claims::owner`]
//! names.
//!
//! Claims do not go through Raft. While two nodes are partitioned, a zone may have a stream to each, with different fencing tokens. When the
//! partition heals, the older stream ends. The tests are `claims/tests.rs`, and `tests/it/grpc/nodes.rs` for partitions.
//!
//! How claims are transported between nodes is up to the host (`ursa-plane`, `group`).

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

/// Maximum number of times that a zone's stream may pass from one live process to another within [`SWAP_WINDOW`]. After that, the current
/// process keeps it.
const MAX_SWAPS: usize = 3;
const SWAP_WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of claims that are accepted from one node. Further claims are ignored. It is ten times what 1,000 zones with two streams
/// each need.
const MAX_CLAIMS: usize = 20_000;

/// A kind of stream. Each kind has its own holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StreamKind {
    GlobalToZone,
    ZoneToGlobal,
}

/// A zone and a kind of stream.
pub type Slot = (ZoneName, StreamKind);

/// One stream's claim, as all nodes know it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    pub zone: ZoneName,
    pub kind: StreamKind,
    /// The node that serves the stream.
    pub node: Arc<str>,
    /// The instance id of the zone's process. It is empty for stock Kuma zones.
    pub instance: Arc<str>,
    /// The session number of the zone's process, or 0 for stock Kuma zones. A claim with a lower number from the same process is an old one
    /// that arrived late.
    pub session: u64,
    /// A number that grows with every claim for the same zone and kind of stream. A node picks a value above every epoch that it knows. The
    /// value is also above the current time in milliseconds since 1970, so that it exceeds the epochs that the node has not received yet.
    pub epoch: u64,
}

impl Claim {
    /// The zone and kind of stream that the claim applies to.
    pub fn slot(&self) -> Slot {
        (self.zone.clone(), self.kind)
    }

    /// Returns the fencing token that orders the claims of one slot. The claim with the largest token holds the slot.
    pub fn fence(&self) -> (u64, u64, &str) {
        (self.epoch, self.session, &self.node)
    }
}

/// Why a stream may not be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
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
pub struct Claims(Arc<Shared>);

struct Shared {
    node: Arc<str>,
    table: Mutex<Table>,
    own: watch::Sender<Arc<[Claim]>>,
}

#[derive(Default)]
struct Table {
    own: BTreeMap<Slot, Vec<Own>>,
    remote: BTreeMap<Arc<str>, BTreeMap<Slot, Remote>>,
    swaps: BTreeMap<Slot, VecDeque<Instant>>,
}

/// The claim of a stream on this node. It is kept until the stream has ended.
struct Own {
    claim: Claim,
    lost: CancellationToken,
    gone: CancellationToken,
}

struct Remote {
    claim: Claim,
    /// Cancelled when the other node no longer reports the claim.
    gone: CancellationToken,
}

/// A stream's right to represent a zone. It ends when it is dropped, or when a newer stream takes over.
pub struct ClaimGuard {
    claims: Claims,
    claim: Claim,
    /// Cancelled when a newer stream took over, here or at another node.
    pub lost: CancellationToken,
    gone: CancellationToken,
    /// One token for each earlier stream on this node. A token is cancelled when its stream has finished storing and has ended.
    pub predecessors: Vec<CancellationToken>,
    /// One token for each earlier stream on another node. Such a token may never be cancelled, because that node may have died unnoticed.
    pub remote_predecessors: Vec<CancellationToken>,
}

impl fmt::Debug for Claims {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Claims").field(&self.0.node).finish()
    }
}

impl fmt::Debug for ClaimGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ClaimGuard").field(&self.claim).finish()
    }
}

impl Table {
    /// The newest claim of a slot whose stream is known to be alive.
    fn holder(&self, slot: &Slot) -> Option<&Claim> {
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

    /// Records that one process takes a slot from another. Returns `false` if that has happened too often.
    fn swap(&mut self, slot: &Slot, now: Instant) -> bool {
        let swaps = self.swaps.entry(slot.clone()).or_default();
        swaps.retain(|at| now.duration_since(*at) < SWAP_WINDOW);
        if swaps.len() >= MAX_SWAPS {
            return false;
        }
        swaps.push_back(now);
        true
    }

    /// Ends this node's streams for the slot whose claims are older than the newest claim.
    fn end_older(&mut self, slot: &Slot) {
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

fn is_other(claim: &Claim, instance: &str) -> bool {
    instance.is_empty() || claim.instance.as_ref() != instance
}

impl Claims {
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

    /// All claims of this node, to be sent to the other nodes whenever they change. A stream that lost its claim stays in the set until it has
    /// finished storing.
    pub fn own(&self) -> watch::Receiver<Arc<[Claim]>> {
        self.0.own.subscribe()
    }

    /// Returns the claim that holds the zone's ZoneToGlobal stream, across all known nodes. Its node owns the zone's observed state.
    pub fn owner(&self, zone: &ZoneName) -> Option<Claim> {
        self.0.table.lock().holder(&(zone.clone(), StreamKind::ZoneToGlobal)).cloned()
    }

    /// Claims a slot for a stream that begins on this node. Pass the `instance` and `session` that the zone sent. Stock Kuma zones send neither, so
    /// each of their streams counts as coming from a new process.
    ///
    /// # Errors
    /// [`Refused`] if the current holder keeps the slot. Its stream is not disturbed.
    pub fn claim(&self, zone: &ZoneName, kind: StreamKind, instance: &str, session: u64) -> Result<ClaimGuard, Refused> {
        let mut table = self.0.table.lock();
        let slot = (zone.clone(), kind);
        let holder = table.holder(&slot).cloned();
        if let Some(holder) = &holder {
            if is_other(holder, instance) {
                if !table.swap(&slot, Instant::now()) {
                    return Err(Refused::Contested {
                        zone: zone.clone(),
                        incumbent: holder.instance.clone(),
                    });
                }
            } else if session < holder.session {
                return Err(Refused::Late {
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
        let claim = Claim {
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
        Ok(ClaimGuard {
            claims: self.clone(),
            claim,
            lost,
            gone,
            predecessors,
            remote_predecessors,
        })
    }

    /// Replaces all known claims of another node.
    pub fn learn(&self, node: &str, claims: impl IntoIterator<Item = Claim>) {
        if node == self.0.node.as_ref() {
            return;
        }
        let mut table = self.0.table.lock();
        let now = Instant::now();
        let node: Arc<str> = node.into();
        let mut old = table.remote.remove(&node).unwrap_or_default();
        let mut new: BTreeMap<Slot, Remote> = BTreeMap::new();
        for claim in claims.into_iter().take(MAX_CLAIMS).filter(|c| c.node == node) {
            let slot = claim.slot();
            // If a slot has several claims, keep the newest. The streams of the others are about to end.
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
        let slots: BTreeSet<Slot> = new.keys().cloned().collect();
        if !new.is_empty() {
            table.remote.insert(node, new);
        }
        for slot in &slots {
            table.end_older(slot);
        }
        table.forget_old_swaps(now);
    }

    /// Records that another node is dead or unreachable. New streams no longer wait for its streams, and taking over its zones does not
    /// count towards the limit of takeovers.
    pub fn node_gone(&self, node: &str) {
        self.learn(node, []);
    }

    fn publish(&self, table: &Table) {
        self.0
            .own
            .send_replace(table.own.values().flatten().map(|o| o.claim.clone()).collect());
    }
}

impl ClaimGuard {
    pub fn claim(&self) -> &Claim {
        &self.claim
    }
}

impl Drop for ClaimGuard {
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
