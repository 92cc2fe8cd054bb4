//! Connects this node to the other nodes: serves their requests, and receives their observed state.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc};

use tokio::net::TcpListener;
use tracing::info;
use ursa_model::Kind;
use ursa_runtime::{
    Readiness,
    tasks::{TaskExitPolicy, TaskGroup},
};
use ursa_state::{ObservedStateStore, events::EventRecorder};
use ursa_store::{Store, local::LocalDb};
use ursa_sync::KdsStreamClaims;

use super::ProcessConfig;
use crate::{
    cluster::node_of,
    config::Timing,
    events::forward::FromZones,
    group::{About, ByClaims, Checkpoint, NodeSelfReport, ObservedStateReplicator},
    quotas::LeadersQuotas,
};

/// Creates the observed state of a global control plane, and the [`ObservedStateReplicator`] through which its nodes exchange that state.
pub(super) async fn group_of(
    config: &ProcessConfig,
    instance_id: &str,
    timing: Timing,
    store: &Store,
    readiness: &Readiness,
    back: &TaskGroup,
) -> (ObservedStateStore, ObservedStateReplicator) {
    let claims = KdsStreamClaims::new(format!("{}-{instance_id}", config.node_id));
    let observed = ObservedStateStore::of_node(config.node_id, Arc::new(ByClaims::new(claims.clone())));
    let (asked, ready) = (store.clone(), readiness.clone());
    let about = About {
        timing,
        status: Arc::new(move || NodeSelfReport::of(&asked.status(), ready.is_ready())),
    };
    let group = ObservedStateReplicator::new(config.node_id, claims, observed.clone(), store.subscribe_to(&[Kind::Zone]), about);
    observe(back, &group, &observed, store.local(), config.data_dir.join("observed")).await;
    (observed, group)
}

/// Loads the observed state from the last checkpoint, and spawns the task that writes new checkpoints.
async fn observe(
    tasks: &TaskGroup,
    group: &ObservedStateReplicator,
    observed: &ObservedStateStore,
    local: Option<&LocalDb>,
    files: PathBuf,
) {
    if let Some(local) = local {
        let checkpoint = Checkpoint::load(local.clone(), files, observed).await;
        let observed = observed.clone();
        tasks.spawn("observed-checkpoint", TaskExitPolicy::Shutdown, |cancel| {
            checkpoint.run(observed, cancel)
        });
    }
    let sweeping = group.clone();
    tasks.spawn("observed-sweep", TaskExitPolicy::Shutdown, |cancel| sweeping.sweep(cancel));
}

/// Serves the other nodes' requests: Raft calls, observed state, quotas and events.
pub(super) fn serve(
    listener: TcpListener,
    store: &Store,
    group: Option<&ObservedStateReplicator>,
    quotas: &LeadersQuotas,
    events: &EventRecorder,
    back: &TaskGroup,
) {
    let told = FromZones {
        recorder: events.clone(),
        store: store.clone(),
    };
    let routes = group.map(|group| group.routes(node_of, back)).unwrap_or_default();
    let routes = routes.merge(quotas.routes(node_of)).merge(told.routes(node_of));
    if let Ok(address) = listener.local_addr() {
        info!(%address, "listening for the other nodes");
    }
    store.serve_peers(listener, routes, back);
}

/// Spawns a task that receives the observed state of each other member, including members that join later. When a member leaves, its task ends by itself.
pub(super) fn follow(tasks: &TaskGroup, store: &Store, group: Option<&ObservedStateReplicator>) {
    let (Some(peers), Some(group)) = (store.peers().cloned(), group.cloned()) else {
        return;
    };
    let owner = tasks.clone();
    tasks.spawn("observed-peers", TaskExitPolicy::Shutdown, move |cancel| async move {
        let mut others = peers.watch_others();
        let mut followed = BTreeSet::new();
        loop {
            let now = others.borrow_and_update().clone();
            for node in now.difference(&followed).copied() {
                let ways = now.iter().copied().filter(|via| *via != node);
                let ways: Vec<_> = ways.map(|via| (via, peers.channel(via))).collect();
                let through = group.clone();
                owner.spawn("observed-through-peer", TaskExitPolicy::Shutdown, move |cancel| {
                    through.follow_through(node, ways, cancel)
                });
                let (channel, group) = (peers.channel(node), group.clone());
                owner.spawn("observed-from-peer", TaskExitPolicy::Shutdown, move |cancel| {
                    group.follow(node, channel, cancel)
                });
            }
            followed.extend(now);
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                changed = others.changed() => if changed.is_err() { return cancel.cancelled().await },
            }
        }
    });
}
