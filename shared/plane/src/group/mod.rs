//! The gRPC streams on which the nodes of a global control plane exchange observed state: ZoneInsights, Dataplanes and DataplaneInsights. Each node reports on
//! the zones that are connected to it. This state does not go through the Raft log, and delays no write.
//!
//! Each pair of nodes has one stream per direction (`proto/proto/observed.proto`). A stream starts with a full copy of the sender's state, followed by the
//! sender's own changes. Nothing is queued for a slow receiver. Its changes are coalesced through a short journal of keys, and it gets a new full copy if it
//! falls too far behind.
//!
//! If a node sends nothing for [`SILENCE`], or is disconnected for [`GRACE`], the state of its zones becomes unconfirmed. Readers then see these zones and
//! their proxies as offline, with the label `ursa.io/observed-as-of`. The stored copies do not change. While any zone is unconfirmed, no Mesh can be deleted,
//! because the zone may have proxies in it. If only the link between two nodes fails, a third node relays the state ([`relay`]).
//!
//! A node also sends its Raft timings in the first frame of a stream (`Hello`), and its own status every second ([`node_status`]).

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};
use tokio::sync::watch;
use ursa_model::{Kind, ResourceKey, Timestamp};
use ursa_runtime::{CancellationToken, heartbeat};
use ursa_state::{HistoryId, ObservedStateStore, StoreView};
use ursa_sync::KdsStreamClaims;

use crate::{pending_deletions::PendingDeletions, questions::ZoneQuestions};

mod authority;
mod checkpoint;
mod follow;
mod node_status;
mod relay;
mod serve;
#[cfg(test)]
mod tests;
mod wire;

pub(crate) use authority::ByClaims;
pub(crate) use checkpoint::Checkpoint;
pub(crate) use node_status::About;
pub use node_status::NodeSelfReport;
pub use serve::PeerNodeIdFn;

/// How long a peer may be disconnected before the observed state of its zones becomes unconfirmed. If the peer has crashed, its zones
/// reconnect to another node within this time.
pub const GRACE: Duration = Duration::from_secs(3);
/// Interval of keep-alive frames on a stream without other frames.
const ALIVE: Duration = Duration::from_secs(1);
/// If a peer sends nothing for this long, it counts as disconnected, even if its connection is still open.
const SILENCE: Duration = Duration::from_secs(4);
/// Interval of the periodic sweep that removes the observed state of deleted Zones. Deleting a Zone normally removes its state at once. The
/// sweep removes any state that arrived during the deletion.
const SWEEP: Duration = Duration::from_secs(10);

/// Id of a peer, as a label of metrics.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PeerLabel {
    node: u64,
}

/// Metrics of the streams between nodes.
#[derive(Clone, Debug, Default)]
struct Metrics {
    connected: Family<PeerLabel, Gauge>,
    received: Family<PeerLabel, Counter>,
    gaps: Counter,
}

/// State of the stream from another node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerState {
    /// The peer's stream to this node is open and has delivered a full copy.
    pub connected: bool,
    /// When the last frame from the peer arrived.
    pub heard: Timestamp,
    /// Identifies the peer's process.
    pub instance: String,
    /// The state that the peer last reported.
    pub status: Option<NodeSelfReport>,
    /// How the peer's Raft timings differ from this node's, if they do.
    pub differs: Option<String>,
    /// The node that relays the peer's state while there is no direct stream.
    pub through: Option<u64>,
}

/// The streams over which the nodes of a global control plane exchange observed state. Clones share one state.
#[derive(Clone)]
pub struct ObservedStateReplicator {
    inner: Arc<Inner>,
}

struct Inner {
    node: u64,
    claims: KdsStreamClaims,
    observed: ObservedStateStore,
    views: watch::Receiver<StoreView>,
    about: About,
    /// Answers other nodes' requests for pending deletions. `ControlPlaneProcess` sets it when zone sync starts.
    pending_deletions: OnceLock<PendingDeletions>,
    /// Forwards queries from other nodes to the zones that are connected to this node. `ControlPlaneProcess` sets it when zone sync starts.
    questions: OnceLock<ZoneQuestions>,
    peers: Mutex<BTreeMap<u64, PeerState>>,
    metrics: Metrics,
}

impl ObservedStateReplicator {
    /// Creates the `ObservedStateReplicator` of the Raft node `node`. `claims` contains the instance id of this process, which distinguishes it from earlier
    /// processes of the same node. `about` provides the timings and status that this node sends to its peers.
    pub(crate) fn new(
        node: u64,
        claims: KdsStreamClaims,
        observed: ObservedStateStore,
        views: watch::Receiver<StoreView>,
        about: About,
    ) -> Self {
        Self {
            inner: Arc::new(Inner {
                node,
                claims,
                observed,
                views,
                about,
                pending_deletions: OnceLock::new(),
                questions: OnceLock::new(),
                peers: Mutex::default(),
                metrics: Metrics::default(),
            }),
        }
    }

    /// Returns the claims, which record the node that each zone's streams are connected to.
    pub fn claims(&self) -> &KdsStreamClaims {
        &self.inner.claims
    }

    /// Sets the source of the pending deletions that this node reports to other nodes.
    pub(crate) fn serve_pending_deletions(&self, pending_deletions: PendingDeletions) {
        let _ = self.inner.pending_deletions.set(pending_deletions);
    }

    /// Sets the component that forwards queries from other nodes to the zones that are connected to this node.
    pub(crate) fn serve_questions(&self, questions: ZoneQuestions) {
        let _ = self.inner.questions.set(questions);
    }

    /// The other nodes that have been connected at least once.
    pub fn peers(&self) -> BTreeMap<u64, PeerState> {
        self.inner.peers.lock().clone()
    }

    /// Registers the metrics.
    pub fn register_metrics(&self, registry: &mut Registry) {
        let metrics = &self.inner.metrics;
        registry.register(
            "observed_peers_connected",
            "Whether the stream of observed state from a node is open and has delivered a full copy",
            metrics.connected.clone(),
        );
        registry.register(
            "observed_updates_received",
            "Updates of observed state from a node",
            metrics.received.clone(),
        );
        registry.register("observed_gaps", "Updates received after a missed update", metrics.gaps.clone());
    }

    fn history(&self) -> HistoryId {
        self.inner.views.borrow().history_id()
    }

    /// Removes the observed state of deleted Zones, until cancelled.
    pub fn sweep(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Inner { observed, views, .. } = &*self.inner;
            let mut views = views.clone();
            let mut last = views.borrow_and_update().revision();
            let mut ticker = heartbeat::every(SWEEP, &cancel);
            let mut absent: Vec<String> = Vec::new();
            loop {
                let swept = tokio::select! {
                    biased;
                    () = cancel.cancelled() => return,
                    changed = views.changed() => match changed {
                        Ok(()) => false,
                        Err(_) => return cancel.cancelled().await,
                    },
                    tick = ticker.tick() => if tick { true } else { return },
                };
                let view = views.borrow_and_update().clone();
                let is_there = |zone: &str| ResourceKey::new(Kind::Zone, "", zone).is_ok_and(|key| view.get(&key).is_some());
                if swept {
                    // Remove a zone's observed state only if its Zone resource is missing in two sweeps in a row, because the Zone may be
                    // about to be created.
                    let without: Vec<String> = observed
                        .view()
                        .copies()
                        .map(|(zone, _)| zone.to_owned())
                        .filter(|z| !is_there(z))
                        .collect();
                    observed.forget(|zone| !is_there(zone) && absent.iter().any(|z| z == zone));
                    absent = without;
                } else if let Ok(changes) = view.changes_since(last) {
                    let deleted: Vec<&str> = changes
                        .flat_map(|c| &c.changes)
                        .filter(|c| c.key.kind() == Kind::Zone && c.after.is_none())
                        .map(|c| c.key.name())
                        .collect();
                    if !deleted.is_empty() {
                        observed.forget(|zone| deleted.contains(&zone) && !is_there(zone));
                    }
                }
                last = view.revision();
            }
        })
    }
}
