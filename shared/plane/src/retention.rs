//! Compacts old history. The leader proposes the oldest revision to keep, and all nodes drop the earlier ones. Revisions within the configured retention are
//! never dropped.

use std::time::Duration;

use tracing::{debug, info};
use ursa_model::Timestamp;
use ursa_runtime::{CancellationToken, error::ErrorChain, heartbeat};
use ursa_state::{HistoryRetention, StoreView};
use ursa_store::Store;

/// How often the history's age is checked. The number of revisions is checked on every write.
const PERIOD: Duration = Duration::from_secs(60);
/// Compaction waits until the history exceeds its limit by this many revisions, so that not every write causes a compaction. If 1 % of the
/// limit is larger, that number is used instead.
const MIN_SLACK: u64 = 65;

/// Compacts the history whenever it exceeds `keep`, until cancelled.
pub(crate) async fn run(store: Store, keep: HistoryRetention, cancel: CancellationToken) {
    let slack = MIN_SLACK.max(keep.revisions / 100);
    let is_long = move |view: &StoreView| view.past().kept().revisions >= keep.revisions.saturating_add(slack);
    let mut views = store.subscribe_if(move |view, _| is_long(view));
    let mut ticker = heartbeat::every_spread(PERIOD, &cancel);
    loop {
        let by_age = tokio::select! {
            biased;
            goes_on = ticker.tick() => match goes_on {
                true => true,
                false => return,
            },
            changed = views.changed() => match changed {
                Ok(()) => false,
                // The store has shut down, so the process is about to exit.
                Err(_) => return cancel.cancelled().await,
            },
        };
        let view = views.borrow_and_update().clone();
        if !store.is_leader() || (!by_age && !is_long(&view)) {
            continue;
        }
        let Some(floor) = view.past().floor_for(keep, Timestamp::now()) else {
            continue;
        };
        let compacted = tokio::select! {
            biased;
            () = cancel.cancelled() => return,
            compacted = store.compact(floor) => compacted,
        };
        match compacted {
            Ok(_) if by_age => info!(floor, "history up to this revision is compacted: it exceeds the age or size limit"),
            Ok(_) => debug!(floor, "history up to this revision is compacted: it exceeds the size limit"),
            // The compaction is retried at the next tick, or by the next leader.
            Err(error) => debug!(error = %ErrorChain(&error), floor, "history could not be compacted yet"),
        }
    }
}
