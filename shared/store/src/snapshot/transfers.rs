//! Tracks snapshots that are being sent to other nodes. The snapshot file and the log entries that follow it must be kept until the
//! receiver has both. An interrupted transfer is dropped after [`GRACE`], and any transfer after [`LONGEST`], so nothing is kept forever.
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ursa_runtime::lease::Deadline;

use crate::entry::EntryId;

/// How long an interrupted transfer can be resumed. After a complete transfer, the log is also kept for this long, so that the receiver can
/// catch up.
const GRACE: Duration = Duration::from_secs(60);
/// Maximum duration of a transfer. The log cannot be purged while a transfer runs. A file of 64 GiB could take hours over a slow link
/// between regions, and by then the retained log would be larger than the file.
const LONGEST: Duration = Duration::from_secs(30 * 60);

#[derive(Debug)]
struct Transfer {
    path: PathBuf,
    last: EntryId,
    until: Deadline,
    longest: Deadline,
    /// Whether the receiver has the whole file.
    sent: bool,
}

/// Transfers by receiving node.
#[derive(Debug, Default)]
pub(super) struct Transfers(BTreeMap<u64, Transfer>);

impl Transfers {
    /// Records that a transfer to `node` starts or continues.
    pub(super) fn begin(&mut self, node: u64, path: &Path, last: EntryId) {
        let goes_on = self.0.get_mut(&node).filter(|transfer| transfer.path == path && !transfer.sent);
        match goes_on {
            Some(transfer) => transfer.until = Deadline::after(LONGEST).min(transfer.longest),
            None => {
                let transfer = Transfer {
                    path: path.to_owned(),
                    last,
                    until: Deadline::after(LONGEST),
                    longest: Deadline::after(LONGEST),
                    sent: false,
                };
                self.0.insert(node, transfer);
            }
        }
    }

    /// Records that the transfer to `node` has ended or was interrupted.
    pub(super) fn end(&mut self, node: u64, sent: bool) {
        if let Some(transfer) = self.0.get_mut(&node) {
            transfer.sent = sent;
            transfer.until = match sent {
                true => Deadline::after(GRACE),
                false => Deadline::after(GRACE).min(transfer.longest),
            };
        }
    }

    /// Drops transfers whose time is over.
    pub(super) fn forget(&mut self) {
        self.0.retain(|_, transfer| !transfer.until.has_passed());
    }

    /// Whether an unfinished transfer still needs the snapshot file at `path`.
    pub(super) fn needs(&self, path: &Path) -> bool {
        self.0.values().any(|transfer| transfer.path == path && !transfer.sent)
    }

    /// Returns the oldest snapshot file that is still being sent to a node. The same file can also be sent to other nodes that need a
    /// snapshot.
    pub(super) fn under_way(&self) -> Option<&Path> {
        let open = self.0.values().filter(|transfer| !transfer.sent && !transfer.until.has_passed());
        open.min_by_key(|transfer| transfer.last).map(|transfer| &*transfer.path)
    }

    /// Returns the entry up to which the log may be purged. The receivers of the current transfers still need all later entries.
    pub(super) fn floor(&self) -> Option<EntryId> {
        self.0.values().map(|transfer| transfer.last).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: &str = "/snapshots/a";
    const B: &str = "/snapshots/b";

    fn id(index: u64) -> EntryId {
        EntryId { term: 1, index }
    }

    #[tokio::test(start_paused = true)]
    async fn transfer_pins_its_snapshot_and_the_following_log() {
        let mut transfers = Transfers::default();
        assert_eq!((transfers.floor(), transfers.under_way()), (None, None));
        transfers.begin(3, A.as_ref(), id(5));
        transfers.begin(2, B.as_ref(), id(9));
        assert_eq!((transfers.floor(), transfers.under_way()), (Some(id(5)), Some(A.as_ref())));
        transfers.end(3, true);
        assert!(!transfers.needs(A.as_ref()) && transfers.needs(B.as_ref()));
        assert_eq!((transfers.floor(), transfers.under_way()), (Some(id(5)), Some(B.as_ref())));
        tokio::time::advance(GRACE).await;
        transfers.forget();
        assert_eq!(transfers.floor(), Some(id(9)));
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_or_endless_transfer_is_unpinned() {
        let mut transfers = Transfers::default();
        transfers.begin(3, A.as_ref(), id(5));
        transfers.end(3, false);
        transfers.forget();
        assert!(transfers.needs(A.as_ref()));
        tokio::time::advance(GRACE).await;
        transfers.forget();
        assert!(!transfers.needs(A.as_ref()));
        let mut rounds = 0;
        transfers.begin(3, A.as_ref(), id(5));
        while transfers.needs(A.as_ref()) {
            transfers.begin(3, A.as_ref(), id(5));
            tokio::time::advance(GRACE / 2).await;
            transfers.end(3, false);
            transfers.forget();
            rounds += 1;
        }
        assert_eq!(rounds, LONGEST.as_secs() / (GRACE / 2).as_secs());
    }
}
