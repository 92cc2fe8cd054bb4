//! Seeded defects: wrong behaviour that is switched on at run time to test the simulation itself.
//!
//! They exist only in builds with the feature `defects`. In all other builds [`on`] is the constant `false`, so the compiler removes the
//! code. No program is built with the feature, because `ursa-plane`, which all programs use, does not compile with it.

/// A deliberate bug in the store. A test switches it on to check that the simulation detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "defects"), allow(dead_code, reason = "asked for, never set"))]
pub enum InjectedDefect {
    AnswerBeforeSync,
    VoteNotSynced,
    VoteForgotten,
    TornRecordIgnored,
    DeposedLeaderReads,
    AppliedTwice,
    TombstonesLost,
    PurgedAhead,
    StaleAppendAnswer,
    WatchSkipsAtCompaction,
    FolderOfLogNotSynced,
    TruncateNotWritten,
    FailedSyncIgnored,
    DoubtfulTailKept,
    RequestsLostInSnapshot,
    EntrySkippedAtRestart,
    FollowerReadsEarly,
    ResentUnderNewId,
    EntriesDropped,
    PreVoteGranted,
    DeafLeaderTalks,
    SmallFilesNotSynced,
    SnapshotNotSynced,
    PurgedBehindNewest,
    RefusedCountsAsWritten,
    EarlyBeforeApplied,
    EarlyInAnyTerm,
    OutdatedFollowerWrites,
}

/// Whether this build contains the deliberate bugs that are used to test the simulation.
pub const COMPILED: bool = cfg!(feature = "defects");

/// Whether this defect is switched on.
#[cfg(not(feature = "defects"))]
pub(crate) const fn on(_: InjectedDefect) -> bool {
    false
}

#[cfg(feature = "defects")]
pub(crate) use chosen::on;
#[cfg(feature = "defects")]
pub use chosen::{ALL, by_name, choose};
#[cfg(feature = "defects")]
pub(crate) use wrong::{again, without_oldest_change, without_requests, without_tombstones};

#[cfg(feature = "defects")]
mod chosen {
    use std::sync::OnceLock;

    use super::InjectedDefect;

    static CHOSEN: OnceLock<InjectedDefect> = OnceLock::new();

    /// All defects with their names and descriptions. The simulation must detect each of the first ten.
    pub const ALL: [(InjectedDefect, &str, &str); 28] = [
        (
            InjectedDefect::AnswerBeforeSync,
            "answer-before-sync",
            "entries are acknowledged before they are synced",
        ),
        (
            InjectedDefect::VoteNotSynced,
            "vote-not-synced",
            "a vote is answered without a sync",
        ),
        (InjectedDefect::VoteForgotten, "vote-forgotten", "the vote is not read at a restart"),
        (
            InjectedDefect::TornRecordIgnored,
            "torn-record-ignored",
            "a record of the log counts although its checksum does not match",
        ),
        (
            InjectedDefect::DeposedLeaderReads,
            "deposed-leader-reads",
            "a leader reads without asking a majority",
        ),
        (
            InjectedDefect::AppliedTwice,
            "applied-twice",
            "the first entries after a restart are applied twice",
        ),
        (
            InjectedDefect::TombstonesLost,
            "tombstones-lost",
            "a snapshot's history lacks the deletes",
        ),
        (
            InjectedDefect::PurgedAhead,
            "purged-ahead",
            "the log is purged ahead of the snapshot",
        ),
        (
            InjectedDefect::StaleAppendAnswer,
            "stale-append-answer",
            "an earlier answer of a follower is taken for that to the last append",
        ),
        (
            InjectedDefect::WatchSkipsAtCompaction,
            "watch-skips-at-compaction",
            "compaction takes one revision too many from what watchers are told",
        ),
        (
            InjectedDefect::FolderOfLogNotSynced,
            "folder-of-log-not-synced",
            "the name of a new file of the log is not synced",
        ),
        (
            InjectedDefect::TruncateNotWritten,
            "truncate-not-written",
            "that entries were cut off is not written down",
        ),
        (
            InjectedDefect::FailedSyncIgnored,
            "failed-sync-ignored",
            "a sync that failed counts as done",
        ),
        (
            InjectedDefect::DoubtfulTailKept,
            "doubtful-tail-kept",
            "what a restart finds behind the last proven sync is not written again",
        ),
        (
            InjectedDefect::RequestsLostInSnapshot,
            "requests-lost-in-snapshot",
            "a snapshot lacks the ids of requests",
        ),
        (
            InjectedDefect::EntrySkippedAtRestart,
            "entry-skipped-at-restart",
            "the first entry after a restart is not applied",
        ),
        (
            InjectedDefect::FollowerReadsEarly,
            "follower-reads-early",
            "a read does not wait until the barrier is applied",
        ),
        (
            InjectedDefect::ResentUnderNewId,
            "resent-under-new-id",
            "a proposal that is sent again gets another id",
        ),
        (
            InjectedDefect::EntriesDropped,
            "entries-dropped",
            "a follower acknowledges some entries without keeping them",
        ),
        (InjectedDefect::PreVoteGranted, "pre-vote-granted", "every pre-vote is granted"),
        (
            InjectedDefect::DeafLeaderTalks,
            "deaf-leader-talks",
            "a leader that hears nobody goes on sending",
        ),
        (
            InjectedDefect::SmallFilesNotSynced,
            "small-files-not-synced",
            "small files are renamed into place without a sync",
        ),
        (
            InjectedDefect::SnapshotNotSynced,
            "snapshot-not-synced",
            "snapshots are renamed into place without a sync",
        ),
        (
            InjectedDefect::PurgedBehindNewest,
            "purged-behind-newest",
            "the log is purged behind the newest snapshot, not the one before",
        ),
        (
            InjectedDefect::RefusedCountsAsWritten,
            "refused-counts-as-written",
            "what a full disk refused is reported durable",
        ),
        (
            InjectedDefect::EarlyBeforeApplied,
            "early-before-applied",
            "a new leader decides writes on what it shows before it has applied what others committed",
        ),
        (
            InjectedDefect::EarlyInAnyTerm,
            "early-in-any-term",
            "a write that was decided without a barrier is taken in by the leader of any term",
        ),
        (
            InjectedDefect::OutdatedFollowerWrites,
            "outdated-follower-writes",
            "the leader accepts a write that a follower has planned on an older view",
        ),
    ];

    /// The defect with this name.
    pub fn by_name(name: &str) -> Option<InjectedDefect> {
        ALL.iter().find(|(_, known, _)| *known == name).map(|(defect, _, _)| *defect)
    }

    /// Switches a defect on for this process. Only the first call counts.
    pub fn choose(defect: InjectedDefect) {
        CHOSEN.get_or_init(|| defect);
    }

    pub(crate) fn on(defect: InjectedDefect) -> bool {
        CHOSEN.get() == Some(&defect)
    }
}

/// Functions that compute the wrong results which the deliberate bugs (`InjectedDefect`) need.
#[cfg(feature = "defects")]
mod wrong {
    use serde_json::{Value, json};
    use ursa_state::{StoreCommand, StoreState};

    use crate::testing::edited;

    fn changed(state: &StoreState, edit: impl FnOnce(&mut Value)) -> StoreState {
        edited(state, edit).unwrap_or_else(|_| state.clone())
    }

    /// The state after these entries were applied a second time.
    pub(crate) fn again(state: &StoreState, entries: &[(u64, StoreCommand)]) -> StoreState {
        let Some((first, _)) = entries.first() else { return state.clone() };
        let mut state = changed(state, |document| {
            document["applied_index"] = json!(first.saturating_sub(1));
            document["requests"] = json!([]);
        });
        for (index, command) in entries {
            state.apply(*index, command);
        }
        state
    }

    pub(crate) fn without_tombstones(state: &StoreState) -> StoreState {
        changed(state, |document| {
            for revision in document["changes"].as_array_mut().into_iter().flatten() {
                if let Some(changes) = revision["changes"].as_array_mut() {
                    changes.retain(|change| change.get("after").is_some_and(|after| !after.is_null()));
                }
            }
        })
    }

    pub(crate) fn without_requests(state: &StoreState) -> StoreState {
        changed(state, |document| document["requests"] = json!([]))
    }

    pub(crate) fn without_oldest_change(state: &StoreState) -> StoreState {
        changed(state, |document| {
            if let Some(changes) = document["changes"].as_array_mut()
                && !changes.is_empty()
            {
                changes.remove(0);
            }
        })
    }
}
