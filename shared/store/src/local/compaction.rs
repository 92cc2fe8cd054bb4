//! Gives disk space back, by copying the local database when its files are much larger than its content.
//!
//! sled 0.34 cleans a segment of 512 KiB only when it counts at most half of it as live (`possibly_clean_or_free_segment` in its
//! `pagecache/segment.rs`). Where lasting rows are written among short-lived events, it keeps segments that are nearly empty.
use std::sync::atomic::Ordering;

use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease;

use super::{Error, FULL_SCAN_TIMEOUT, LocalDb, State, db, marks, remove, remove_all_but};

/// Highest allowed ratio of the files' size to the content's size. A new copy has a ratio of about 3.
const MAX_RATIO: u64 = 4;
/// The fewest bytes that the files may take in addition: two of sled's segments.
const MIN_SLACK: u64 = 1 << 20;

impl LocalDb {
    /// Replaces the database with a copy if it wastes space. Reads and writes wait during the copy. After a failure, the old database stays.
    ///
    /// Up to `slack` wasted bytes are accepted, because a process keeps 10 to 20 MiB more memory once it has made copies.
    pub(super) async fn compact(&self, slack: u64) {
        let local = self.clone();
        let compacted = tokio::task::spawn_blocking(move || db::guarded(|| local.compact_if_wasteful(slack.max(MIN_SLACK))));
        if let Ok(Ok(Err(error))) = lease::within(FULL_SCAN_TIMEOUT, compacted).await {
            tracing::warn!(error = %ErrorChain(&error), "cannot compact the local database: trying again when it has grown");
        }
    }

    fn compact_if_wasteful(&self, slack: u64) -> Result<(), Error> {
        let check_again_after = |size: u64| self.0.next_compaction.store(size + size / 8, Ordering::Relaxed);
        let size = match &*self.0.state.read() {
            State::Open(db) => {
                let size = db.file_bytes()?;
                if size <= self.0.next_compaction.load(Ordering::Relaxed).max(slack) {
                    return Ok(());
                }
                check_again_after(size);
                db.content_bytes()
                    .is_ok_and(|content| size > content * MAX_RATIO + slack)
                    .then_some(size)
            }
            State::Without | State::Closed => None,
        };
        // The copy must not take the space that the Raft log needs.
        let free = rustix::fs::statvfs(&self.0.dir).map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        if size.is_none_or(|size| free / 2 < size) {
            return Ok(());
        }
        let mut state = self.0.state.write();
        let State::Open(db) = &mut *state else { return Ok(()) };
        let path = marks::next(&self.0.dir);
        let copied = db.copy(&path, self.0.keys.active());
        match copied.and_then(|copy| marks::sync(&path).map(|_| copy)) {
            Ok(copy) => std::mem::replace(db, copy).let_go(),
            Err(error) => return remove(&path).and(Err(error)),
        }
        check_again_after(db.file_bytes()?);
        remove_all_but(&self.0.dir, &path)
    }
}
