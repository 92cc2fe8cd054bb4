//! Full and read-only disks: checks whether a disk accepts writes again, and gives the lead to a member whose disk does. Nothing happens
//! here while all disks work.
use std::sync::Weak;
use std::time::Duration;

use tokio::sync::watch;
use ursa_runtime::error::Chain;
use ursa_runtime::lease::Deadline;
use ursa_runtime::{Backoff, CancellationToken};

use crate::log::Refused;
use crate::net::Peers;
use crate::store::room::Room;
use crate::store::{Inner, Store};

/// Interval between attempts to write to a disk that refuses. File systems do not report free space, so this is a timer. An attempt takes a
/// page and costs next to nothing.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));
/// Longest wait for one hand-over.
const HAND_OVER: Duration = Duration::from_secs(2);

/// Retries for as long as the disk refuses writes.
pub(super) async fn retry(inner: Weak<Inner>, mut refused: watch::Receiver<Option<Refused>>, closing: CancellationToken) {
    while refused.wait_for(Option::is_some).await.is_ok() {
        let mut backoff = Backoff::new(RETRY_DELAYS.0, RETRY_DELAYS.1);
        while refused.borrow().is_some() {
            if !backoff.wait(&closing).await {
                return;
            }
            let Some(inner) = inner.upgrade() else { return };
            if inner.log.retry().await.is_err() {
                return;
            }
        }
    }
}

/// If the leader's disk refuses writes and the disks of a majority work, gives the lead to the member with the newest entries among those.
pub(super) async fn hand_over(inner: Weak<Inner>, peers: Peers, mut refused: watch::Receiver<Option<Refused>>, closing: CancellationToken) {
    let (mut leads, mut others) = (peers.leader(), peers.shared.disks.others());
    let mut backoff = Backoff::new(RETRY_DELAYS.0, RETRY_DELAYS.1);
    loop {
        leads.mark_unchanged();
        others.mark_unchanged();
        let refuses = refused.borrow_and_update().is_some();
        let Some(store) = inner.upgrade().map(Store::from) else { return };
        if let Some(next) = next(&store) {
            tracing::warn!(target: "ursa_store::background", to = next, "the disk of this leader refuses writes: it hands over the lead");
            if let Err(error) = store.hand_over_to(Some(next), Deadline::after(HAND_OVER)).await {
                tracing::warn!(target: "ursa_store::background", error = %Chain(&error), "no other member has taken over the lead yet");
            }
        } else if !refuses {
            backoff = Backoff::new(RETRY_DELAYS.0, RETRY_DELAYS.1);
        }
        drop(store);
        let changed = async {
            tokio::select! {
                changed = leads.changed() => changed.is_ok(),
                changed = others.changed() => changed.is_ok(),
                changed = refused.changed() => changed.is_ok(),
            }
        };
        // Nothing signals a change in who answers, so this checks again after a while.
        let go_on = tokio::select! {
            biased;
            go_on = changed => go_on,
            go_on = backoff.wait(&closing), if refuses => go_on,
        };
        if !go_on {
            return;
        }
    }
}

/// The member that should lead instead.
fn next(store: &Store) -> Option<u64> {
    let Room::Elsewhere(well) = store.room() else { return None };
    let mut tried = Vec::new();
    loop {
        let next = store.furthest(&tried)?;
        if well.contains(&next) {
            return Some(next);
        }
        tried.push(next);
    }
}
