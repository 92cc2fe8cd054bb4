//! Streams between the nodes of a global, besides the replicated log: each node reports which zones are connected to it, and what it
//! observes of them (ZoneInsights, Dataplanes, DataplaneInsights).
//!
//! There is one stream per pair of nodes and direction (`proto/proto/observed.proto`). It begins with a full copy of everything that the
//! sender has; then come the sender's own changes, coalesced if the receiver is slow. There is no queue: only a position in a short journal
//! of keys, and a full copy for a receiver that is too far behind. None of this costs an entry of the log or delays a change.
//!
//! A node that is silent for [`SILENCE`] or away for [`GRACE`] no longer vouches for its zones. Readers then see them and their proxies as
//! offline, with the label `ursa.io/observed-as-of`; the stored copies are not changed. If only the link between two nodes is cut, a third
//! node relays the state ([`relay`]). While no node vouches for a zone no Mesh can be deleted, since the zone may have proxies in it.
//!
//! Every second a node also reports its own state, and in its hello the configured periods ([`about`]).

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
use ursa_state::{HistoryId, Observed, View};
use ursa_sync::Claims;

use crate::{pending_deletions::PendingDeletions, questions::ZoneQuestions};

mod about;
mod authority;
mod checkpoint;
mod follow;
mod relay;
mod serve;
#[cfg(test)]
mod tests;
mod wire;

pub(crate) use about::About;
pub use about::NodeStatus;
pub(crate) use authority::ByClaims;
pub(crate) use checkpoint::Checkpoint;
pub use serve::NodeOf;

/// How long a node may be disconnected before its zones count as unobserved. By then, a zone whose node died has connected to another one.
pub const GRACE: Duration = Duration::from_secs(3);
/// Interval of keep-alive frames on a stream without other frames.
const ALIVE: Duration = Duration::from_secs(1);
/// A peer that sends nothing for this long counts as gone, even if its connection is open.
const SILENCE: Duration = Duration::from_secs(4);
/// How often copies of deleted Zones are searched for. Deletions are followed at once; the sweep covers copies that arrive while a Zone is
/// being deleted.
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
    pub status: Option<NodeStatus>,
    /// How the peer's configured periods differ from this node's, if they do.
    pub differs: Option<String>,
    /// The node that relays the peer's state while there is no direct stream.
    pub through: Option<u64>,
}

/// The streams over which the nodes of a global exchange observed state. Clones share one state.
#[derive(Clone)]
pub struct Group {
    inner: Arc<Inner>,
}

struct Inner {
    node: u64,
    claims: Claims,
    observed: Observed,
    views: watch::Receiver<View>,
    about: About,
    /// Set by the host once zone sync runs.
    pending_deletions: OnceLock<PendingDeletions>,
    /// Set by the host once zone sync runs.
    questions: OnceLock<ZoneQuestions>,
    peers: Mutex<BTreeMap<u64, PeerState>>,
    metrics: Metrics,
}

impl Group {
    /// Creates the group. `claims` and `observed` belong to this process; the name in `claims` distinguishes it from earlier processes of the node.
    /// `about` supplies this node's reports to the others.
    pub(crate) fn new(node: u64, claims: Claims, observed: Observed, views: watch::Receiver<View>, about: About) -> Self {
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

    /// Claims of zone streams, shared by all nodes.
    pub fn claims(&self) -> &Claims {
        &self.inner.claims
    }

    /// Sets the source of the pending deletions that this node reports to other nodes.
    pub(crate) fn serve_pending_deletions(&self, pending_deletions: PendingDeletions) {
        let _ = self.inner.pending_deletions.set(pending_deletions);
    }

    /// Sets the component that forwards the questions of other nodes to the zones that are connected here.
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
            "Whether the stream of observed state from a node is whole",
            metrics.connected.clone(),
        );
        registry.register(
            "observed_updates_received",
            "Updates of observed state from a node",
            metrics.received.clone(),
        );
        registry.register(
            "observed_gaps",
            "Updates that did not follow on what was here",
            metrics.gaps.clone(),
        );
    }

    fn history(&self) -> HistoryId {
        self.inner.views.borrow().history_id()
    }

    /// Removes the copies of deleted Zones, until cancelled.
    pub fn sweep(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Inner { observed, views, .. } = &*self.inner;
            let mut views = views.clone();
            let mut last = views.borrow_and_update().clone();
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
                    // Remove a copy only if its Zone is missing twice in a row, because the Zone may be about to be created.
                    let without: Vec<String> = observed
                        .view()
                        .copies()
                        .map(|(zone, _)| zone.to_owned())
                        .filter(|z| !is_there(z))
                        .collect();
                    observed.forget(|zone| !is_there(zone) && absent.iter().any(|z| z == zone));
                    absent = without;
                } else if let Ok(changes) = view.changes_since(last.revision()) {
                    let deleted: Vec<&str> = changes
                        .flat_map(|c| &c.changes)
                        .filter(|c| c.key.kind() == Kind::Zone && c.after.is_none())
                        .map(|c| c.key.name())
                        .collect();
                    if !deleted.is_empty() {
                        observed.forget(|zone| deleted.contains(&zone) && !is_there(zone));
                    }
                }
                last = view;
            }
        })
    }
}
