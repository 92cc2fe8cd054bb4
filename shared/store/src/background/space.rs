//! Handles full and read-only disks. Checks whether the disk accepts writes again, and transfers leadership to a member with a working
//! disk. These tasks are idle while all disks work.
use std::sync::Weak;
use std::time::Duration;

use tokio::sync::watch;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease::Deadline;
use ursa_runtime::{Backoff, CancellationToken};

use crate::log::DiskWriteRefused;
use crate::net::RaftPeers;
use crate::store::disk_space::WriteCapacity;
use crate::store::{Inner, Store};

/// Minimum and maximum interval between test writes to a disk that refuses writes. This must poll, because file systems send no event when
/// space becomes free. A test write is one page, so it is cheap.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));
/// Timeout of one leadership transfer.
const HAND_OVER: Duration = Duration::from_secs(2);

/// Retries writing to the log for as long as the disk refuses writes.
pub(super) async fn retry(inner: Weak<Inner>, mut refused: watch::Receiver<Option<DiskWriteRefused>>, closing: CancellationToken) {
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

/// Transfers leadership if the leader's disk refuses writes and a majority has working disks. Among the members with a working disk, the
/// one with the newest log entries becomes the leader.
pub(super) async fn hand_over(
    inner: Weak<Inner>,
    peers: RaftPeers,
    mut refused: watch::Receiver<Option<DiskWriteRefused>>,
    closing: CancellationToken,
) {
    let (mut leads, mut others) = (peers.leader(), peers.shared.disks.others());
    let mut backoff = Backoff::new(RETRY_DELAYS.0, RETRY_DELAYS.1);
    loop {
        leads.mark_unchanged();
        others.mark_unchanged();
        let refuses = refused.borrow_and_update().is_some();
        let Some(store) = inner.upgrade().map(Store::from) else { return };
        if let Some(next) = next(&store) {
            tracing::warn!(target: "ursa_store::background", to = next, "the leader's disk refuses writes: transferring leadership");
            if let Err(error) = store.hand_over_to(Some(next), Deadline::after(HAND_OVER)).await {
                tracing::warn!(target: "ursa_store::background", error = %ErrorChain(&error), "leadership is not transferred yet");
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
        // No event tells when a member starts or stops responding, so check again after a backoff.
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

/// Returns the member that should take over from a leader whose disk refuses writes.
fn next(store: &Store) -> Option<u64> {
    let WriteCapacity::Elsewhere(well) = store.room() else {
        return None;
    };
    let mut tried = Vec::new();
    loop {
        let next = store.furthest(&tried)?;
        if well.contains(&next) {
            return Some(next);
        }
        tried.push(next);
    }
}
