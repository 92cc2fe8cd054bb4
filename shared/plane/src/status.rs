//! Serves a node's view of itself and of the cluster, as `GET /cluster` and as metrics.
//!
//! Every node responds, with or without a quorum. A node derives the state of each peer only from that peer's status reports and their
//! arrival times.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::{Json, Router, http::StatusCode, routing::get};
use ursa_api::cluster::{ClusterView, FeatureLevels, MemberView, RaftLogIndexes};
use ursa_model::Kind;
use ursa_rest::{ApiRoute, Error, HandlerResult, RequestContext, ok, routes};
use ursa_runtime::Readiness;
use ursa_store::{RaftPeers, RaftRole, Store, StoreStatus};

use crate::group::{NodeSelfReport, ObservedStateReplicator};
use crate::{cluster, encryption};

/// The sources of the data in `GET /cluster`.
pub(crate) struct Parts {
    pub(crate) store: Store,
    /// The streams to the other nodes. `None` in a zone.
    pub(crate) group: Option<ObservedStateReplicator>,
    pub(crate) readiness: Readiness,
}

/// The source of `GET /cluster` and its metrics. It is empty until the store is open.
#[derive(Clone, Default)]
pub(crate) struct StatusSource(Arc<OnceLock<Parts>>);

impl StatusSource {
    pub(crate) fn set(&self, parts: Parts) {
        let _ = self.0.set(parts);
    }

    pub(crate) fn view(&self) -> Option<ClusterView> {
        self.0.get().map(view)
    }

    /// Number of stored resources by kind.
    pub(crate) fn counts(&self) -> BTreeMap<Kind, u64> {
        self.0.get().map(|parts| parts.store.counts()).unwrap_or_default()
    }

    /// Builds the router for `GET /cluster` on the diagnostics port, which opens before the store.
    pub(crate) fn router(&self) -> Router {
        let (source, closed) = (self.clone(), (StatusCode::SERVICE_UNAVAILABLE, "the store is not open yet\n"));
        Router::new().route("/cluster", get(move || async move { source.view().map(Json).ok_or(closed) }))
    }
}

pub(crate) fn routes(source: &StatusSource) -> Vec<ApiRoute> {
    routes! { [tag: "Nodes", lenient: true]
        /// The nodes of this control plane
        GET "/cluster" => (source.clone(), show), Reader, without_leader: true;
    }
}

async fn show(source: StatusSource, _: RequestContext) -> HandlerResult<ClusterView> {
    ok(&source.view().ok_or_else(|| Error::try_later("the store is not open yet"))?)
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn role(role: RaftRole) -> String {
    let name = match role {
        RaftRole::Leader => "leader",
        RaftRole::Follower => "follower",
        RaftRole::Candidate => "candidate",
        RaftRole::Learner => "learner",
        RaftRole::Stopped => "stopped",
    };
    name.to_owned()
}

fn logs(status: &NodeSelfReport) -> RaftLogIndexes {
    RaftLogIndexes {
        last_log: status.last_log,
        applied: status.applied,
        snapshot: status.snapshot,
    }
}

/// Returns a warning if the configured election timeout is too short for the measured round-trip time between the nodes.
fn timings_problem(status: &StoreStatus) -> Option<String> {
    let (round_trip, lease) = (status.longest_round_trip, status.timings.election_max);
    // The leader lease must last at least three round trips. The last acknowledged heartbeat can be two round trips old, and the third
    // round trip is a margin for a late packet.
    (!status.timings.adaptive && round_trip * 3 > lease).then(|| {
        format!(
            "the longest round trip between two nodes is {} ms, too long for cluster.election_timeout_max ({lease:?}): set it to {}ms, \
             or remove it with cluster.election_timeout_min and cluster.heartbeat, so that they follow the round trips",
            millis(round_trip),
            millis(ursa_store::lease_for(round_trip))
        )
    })
}

fn view(parts: &Parts) -> ClusterView {
    let Parts { store, group, readiness } = parts;
    let status = store.status();
    let not_ready = readiness.unready();
    let mine = NodeSelfReport::of(&status, not_ready.is_empty());
    let observed = group.as_ref().map(ObservedStateReplicator::peers).unwrap_or_default();
    let told = |id: u64| match observed.get(&id) {
        _ if id == status.node_id => Some(mine.clone()),
        Some(peer) if peer.connected || peer.through.is_some() => peer.status.clone(),
        _ => None,
    };
    let newest = status.members.keys().filter_map(|id| told(*id)?.last_log).max().unwrap_or(0);
    let members = status.members.iter().map(|(id, address)| {
        let this_node = *id == status.node_id;
        let peer = status.peers.get(id);
        let hears = observed.get(id);
        let answered = peer.and_then(|p| p.answered_ago);
        let heard = hears.is_some_and(|p| p.connected) || answered.is_some_and(|ago| ago < cluster::contact(store));
        let refused = peer.and_then(|p| p.problem.as_ref());
        let full = match this_node {
            true => status.disk_refuses.clone(),
            false => peer.and_then(|p| p.disk_refuses.clone()),
        };
        let levels = if this_node {
            Some(status.levels)
        } else {
            peer.and_then(|p| p.levels)
        };
        let word = told(*id);
        MemberView {
            id: *id,
            address: address.clone(),
            this_node,
            leader: status.leader == Some(*id),
            healthy: this_node || heard && refused.is_none(),
            role: word.as_ref().and_then(|w| w.role).map(role),
            term: word.as_ref().map(|w| w.term),
            ready: word.as_ref().map(|w| w.ready),
            revision: word.as_ref().map(|w| w.revision),
            lag: word.as_ref().map(|w| newest.saturating_sub(w.applied.unwrap_or(0))),
            logs: word.as_ref().map(logs),
            feature_levels: levels.map(|levels| FeatureLevels {
                min: levels.min,
                max: levels.max,
            }),
            answered_ago_ms: answered.map(millis),
            round_trip_ms: peer.and_then(|p| p.round_trip).map(millis),
            clock_ahead_ms: word.as_ref().and_then(|w| w.clock_ahead_ms),
            unreachable: peer.and_then(|p| p.unreachable.clone()),
            problem: refused
                .map(ToString::to_string)
                .or_else(|| full.map(|reason| format!("its disk refuses writes: {reason}")))
                .or_else(|| hears.and_then(|p| p.differs.clone())),
            observed_connected: (!this_node && group.is_some()).then(|| hears.is_some_and(|p| p.connected)),
            heard_through: hears.filter(|p| !p.connected).and_then(|p| p.through),
        }
    });
    ClusterView {
        node_id: status.node_id,
        role: role(status.role),
        term: status.term,
        leader: status.leader,
        history: status.history.to_string(),
        origin: store.view().origin().cloned(),
        revision: status.revision,
        logs: logs(&mine),
        purged: status.purged,
        feature_level: status.level,
        lag: status.last_log.unwrap_or(0).saturating_sub(status.applied.unwrap_or(0)),
        quorum: status.quorum,
        quorum_age_ms: millis(status.quorum_age),
        disk_refuses: status.disk_refuses.clone(),
        log_syncs: status.syncs.0,
        log_sync_micros: u64::try_from(status.syncs.1.as_micros()).unwrap_or(u64::MAX),
        store_bytes: status.bytes,
        store_max_bytes: status.max_bytes,
        disk_free_bytes: status.disk_free,
        recovered: status.recovered,
        admitted: status.admitted,
        not_ready,
        certificate_ends: store.peers().map(RaftPeers::certificate_ends),
        commit_wait_ms: millis(status.leader.and_then(told).map_or(Duration::ZERO, |leader| leader.commit_wait)),
        clock_ms: ursa_runtime::clock::now_ms(),
        longest_round_trip_ms: millis(status.longest_round_trip),
        timings_problem: timings_problem(&status),
        heartbeat_ms: millis(status.timings.heartbeat),
        election_timeout_min_ms: millis(status.timings.election_min),
        election_timeout_max_ms: millis(status.timings.election_max),
        encryption: encryption::view(store.encryption()),
        members: members.collect(),
    }
}
