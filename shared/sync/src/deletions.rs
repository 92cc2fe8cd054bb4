//! Tracks pending deletions across streams. A new stream begins with the complete set of the peer's resources (the *first set*). If a
//! stored resource is missing from that set, its deletion is pending for a grace period. This module records since when the resource is
//! missing, when it will be deleted, and what the operator decided.
//!
//! Receivers report the missing resources, and the operator calls `confirm` or `keep`. This module then tells the receiver when to delete, and lists
//! the pending deletions for the API. It deletes nothing itself. [`crate::receiver::batch`] decides which deletions have to wait.
//!
//! The grace period runs only while a stream of the peer reports the resource as missing. If the same process of the peer reconnects, the
//! period continues. If a different or unknown process connects, the period starts again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::Notify;
use ursa_model::{Kind, Resource, ResourceKey, Timestamp, wire::IncomingResource};
use ursa_runtime::lease::Deadline;

use crate::receiver::{DeletionHoldReason, KdsReceiverEvent, PendingDeletions};

/// The peer name under which a zone tracks the global, which is its only peer.
pub const GLOBAL: &str = "global";

/// A label on a Zone resource. While its value is [`KEEP`], the global keeps the resources that the zone no longer reports, even after the
/// grace period for their deletion has ended.
pub const KEEP_LABEL: &str = "ursa.io/held-removals";
pub const KEEP: &str = "keep";

/// Whether the Zone has the label that suspends its pending deletions.
pub fn is_kept(zone: &Resource) -> bool {
    zone.label(KEEP_LABEL) == Some(KEEP)
}

/// All pending deletions, by peer. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct DeletionRegistry(Arc<Mutex<BTreeMap<Arc<str>, PeerState>>>);

#[derive(Debug, Default)]
struct PeerState {
    /// The instance id of the peer process whose initial sync did not contain the stored resources. Empty if unknown.
    process: String,
    /// The number of the peer's current stream. Streams are numbered in order, and only the stream with this number may change the peer's
    /// pending deletions.
    streams: u64,
    open: bool,
    /// Whether the current stream has reported, for at least one kind, which stored resources the peer no longer has.
    noted: bool,
    kept: bool,
    kinds: BTreeMap<Kind, KindDeletions>,
    confirmed: BTreeSet<Option<Kind>>,
    wake: Arc<Notify>,
}

#[derive(Debug)]
struct KindDeletions {
    wait: DeletionHoldReason,
    keys: BTreeMap<ResourceKey, Deletion>,
    from_backup: Arc<BTreeMap<ResourceKey, IncomingResource>>,
}

#[derive(Clone, Copy, Debug)]
struct Deletion {
    since: Timestamp,
    /// The remaining grace period before the resource is deleted. It is used while the grace period is paused.
    left: Duration,
    /// The time at which the grace period ends and the resource is deleted. It is `None` while the grace period is paused.
    ends: Option<Deadline>,
}

/// Pending deletions of one kind for one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingDeletionInfo {
    /// The name of the peer. At the global this is the zone's name, and in a zone it is [`GLOBAL`].
    pub peer: Arc<str>,
    pub kind: Kind,
    pub keys: Vec<ResourceKey>,
    /// The versions from a backup, for those keys whose confirmation stores a resource.
    pub from_backup: Arc<BTreeMap<ResourceKey, IncomingResource>>,
    pub wait: DeletionHoldReason,
    /// When the earliest of these pending deletions began, which is when the resource was found missing from the peer's initial sync.
    pub since: Timestamp,
    /// When the earliest of these pending deletions will be carried out. It is set only while the grace period runs.
    pub ends: Option<Timestamp>,
    /// Whether the peer has an open sync stream. Without one, the grace period is paused and the operator cannot confirm deletions.
    pub connected: bool,
    /// Whether the operator has chosen to keep these resources ([`DeletionRegistry::keep`]).
    pub kept: bool,
}

/// Why the operator's request to confirm pending deletions failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfirmDeletionError {
    #[error("no removals of {0} are held here")]
    NothingHeld(String),
    #[error("{0} is not connected here; pending deletions can be confirmed after it reconnects")]
    NotConnected(String),
}

impl DeletionRegistry {
    /// All pending deletions, by peer and kind.
    pub fn list(&self) -> Vec<PendingDeletionInfo> {
        let all = self.0.lock();
        let of = |(name, peer): (&Arc<str>, &PeerState)| {
            let (name, connected, kept) = (name.clone(), peer.open, peer.kept);
            let listed = peer.kinds.iter().map(move |(kind, of)| {
                let ends = of.keys.values().filter_map(|h| h.ends).min();
                let ends = ends
                    .filter(|_| of.wait == DeletionHoldReason::Grace)
                    .map(|ends| after(ends.remaining()));
                PendingDeletionInfo {
                    peer: name.clone(),
                    kind: *kind,
                    keys: of.keys.keys().cloned().collect(),
                    from_backup: of.from_backup.clone(),
                    wait: of.wait,
                    since: of.keys.values().map(|h| h.since).min().unwrap_or_default(),
                    ends,
                    connected,
                    kept,
                }
            });
            listed.collect::<Vec<_>>()
        };
        all.iter().flat_map(of).collect()
    }

    /// Carries out the pending deletions of one kind, or of all kinds, at the operator's request. Returns their number.
    ///
    /// # Errors
    /// [`ConfirmDeletionError`]
    pub fn confirm(&self, peer: &str, kind: Option<Kind>) -> Result<usize, ConfirmDeletionError> {
        let mut all = self.0.lock();
        let nothing = || ConfirmDeletionError::NothingHeld(peer.to_owned());
        let found = all.get_mut(peer).ok_or_else(nothing)?;
        let kinds = found.kinds.iter().filter(|(of, _)| kind.is_none_or(|kind| kind == **of));
        let count = kinds.map(|(_, of)| of.keys.len()).sum();
        if count == 0 {
            return Err(nothing());
        }
        if !found.open {
            return Err(ConfirmDeletionError::NotConnected(peer.to_owned()));
        }
        found.confirmed.insert(kind);
        found.wake.notify_one();
        Ok(count)
    }

    /// Records the operator's decision to keep, or no longer keep, the resources that the peer has stopped reporting. Kept resources are
    /// not deleted when their grace period ends. The setting is lost when this process restarts.
    pub fn keep(&self, peer: &str, keep: bool) {
        self.0.lock().entry(peer.into()).or_default().kept = keep;
    }

    /// Forgets peers that no longer exist.
    pub fn retain(&self, is_there: impl Fn(&str) -> bool) {
        self.0.lock().retain(|name, peer| peer.open || is_there(name));
    }

    /// Registers a new stream of the peer, with the grace period `grace`. An older stream that is still open is ignored from now on.
    pub(crate) fn open(&self, peer: &str, grace: Duration) -> Stream {
        let mut all = self.0.lock();
        let found = all.entry(peer.into()).or_default();
        found.pause();
        found.streams += 1;
        (found.open, found.noted) = (true, false);
        found.confirmed.clear();
        Stream {
            deletions: self.clone(),
            peer: peer.into(),
            number: found.streams,
            grace,
        }
    }
}

fn after(time: Duration) -> Timestamp {
    Timestamp(
        Timestamp::now()
            .0
            .saturating_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX)),
    )
}

impl PeerState {
    /// Pauses the grace periods of the peer's pending deletions. Call it when no open stream reports the resources as missing.
    fn pause(&mut self) {
        self.open = false;
        for deletion in self.kinds.values_mut().flat_map(|of| of.keys.values_mut()) {
            if let Some(ends) = deletion.ends.take() {
                deletion.left = ends.remaining();
            }
        }
    }

    fn earliest(&self) -> Option<Deadline> {
        self.kinds.values().flat_map(|of| of.keys.values()).filter_map(|h| h.ends).min()
    }

    /// Returns the resources whose grace period is over. It also starts a new grace period for each, in case the caller does not delete the
    /// resource.
    fn due(&mut self, grace: Duration) -> BTreeSet<ResourceKey> {
        let mut due = BTreeSet::new();
        for (key, deletion) in self.kinds.values_mut().flat_map(|of| &mut of.keys) {
            if deletion.ends.is_some_and(|ends| ends.has_passed()) {
                deletion.ends = Some(Deadline::after(grace));
                due.insert(key.clone());
            }
        }
        due
    }
}

/// One stream's handle to the pending deletions of its peer. Dropping it pauses the grace periods.
#[derive(Debug)]
pub(crate) struct Stream {
    deletions: DeletionRegistry,
    peer: Arc<str>,
    number: u64,
    grace: Duration,
}

impl Stream {
    fn with<T>(&self, change: impl FnOnce(&mut PeerState) -> T) -> Option<T> {
        let mut all = self.deletions.0.lock();
        let peer = all.get_mut(&self.peer).filter(|peer| peer.open && peer.streams == self.number)?;
        Some(change(peer))
    }

    /// Replaces the list of missing resources of one kind. `process` is the instance id of the peer, or empty if it is unknown.
    pub(crate) fn note(&self, process: &str, kind: Kind, deletions: &PendingDeletions) {
        self.with(|peer| {
            if !std::mem::replace(&mut peer.noted, true) {
                if process.is_empty() || process != peer.process {
                    peer.kinds
                        .values_mut()
                        .flat_map(|of| of.keys.values_mut())
                        .for_each(|h| h.left = self.grace);
                }
                process.clone_into(&mut peer.process);
            }
            let before = peer.kinds.remove(&kind).map(|of| of.keys).unwrap_or_default();
            let now = Timestamp::now();
            let listed = deletions.keys.iter().map(|key| {
                let mut deletion = before.get(key).copied().unwrap_or(Deletion {
                    since: now,
                    left: self.grace,
                    ends: None,
                });
                deletion.ends.get_or_insert_with(|| Deadline::after(deletion.left));
                (key.clone(), deletion)
            });
            let keys: BTreeMap<_, _> = listed.collect();
            if !keys.is_empty() {
                peer.kinds.insert(
                    kind,
                    KindDeletions {
                        wait: deletions.wait,
                        keys,
                        from_backup: Arc::new(deletions.from_backup.clone()),
                    },
                );
            }
            peer.wake.notify_one();
        });
    }

    /// Waits until the grace period of a pending deletion ends, or until the operator decides on the deletions. While `kept` returns
    /// `true`, grace periods do not end. Cancel-safe.
    pub(crate) async fn next(&self, kept: &(dyn Fn() -> bool + Sync)) -> KdsReceiverEvent {
        loop {
            let look = |peer: &mut PeerState| {
                if let Some(kind) = peer.confirmed.pop_first() {
                    return Ok(KdsReceiverEvent::Confirmed(kind));
                }
                let due = peer.due(self.grace);
                if !due.is_empty() && !peer.kept && !kept() {
                    return Ok(KdsReceiverEvent::GraceOver(due));
                }
                Err((peer.wake.clone(), peer.earliest()))
            };
            let (wake, earliest) = match self.with(look) {
                Some(Ok(event)) => return event,
                Some(Err(wait)) => wait,
                // A newer stream of the same peer has replaced this one, so this stream gets no more events.
                None => return std::future::pending().await,
            };
            let over = async {
                match earliest {
                    Some(earliest) => earliest.passed().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = wake.notified() => {}
                () = over => {}
            }
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.with(PeerState::pause);
        // A peer without pending deletions needs no entry.
        let mut all = self.deletions.0.lock();
        if all.get(&self.peer).is_some_and(|p| !p.open && !p.kept && p.kinds.is_empty()) {
            all.remove(&self.peer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::key;
    use futures::FutureExt;
    use ursa_runtime::lease::within;

    const GRACE: Duration = Duration::from_secs(60);
    const NEVER: &(dyn Fn() -> bool + Sync) = &|| false;

    fn deletions(names: &[&str], wait: DeletionHoldReason) -> PendingDeletions {
        let keys = names.iter().map(|name| key(Kind::MeshService, "default", name)).collect();
        PendingDeletions::new(keys, wait)
    }

    fn note(stream: &Stream, process: &str, names: &[&str]) {
        stream.note(process, Kind::MeshService, &deletions(names, DeletionHoldReason::Grace));
    }

    /// Waits up to `time` seconds for a grace period to end, and returns the names of the affected resources.
    async fn due(stream: &Stream, time: u64) -> Vec<String> {
        match within(Duration::from_secs(time), stream.next(NEVER)).await {
            Ok(KdsReceiverEvent::GraceOver(keys)) => keys.iter().map(|key| key.name().to_owned()).collect(),
            Ok(other) => panic!("{other:?}"),
            Err(_) => Vec::new(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn grace_period_continues_on_a_reconnect_of_the_same_process() {
        for (second, left) in [("one", 20), ("two", 60), ("", 60)] {
            let deletions = DeletionRegistry::default();
            let stream = deletions.open("east", GRACE);
            note(&stream, "one", &["a"]);
            assert!(due(&stream, 40).await.is_empty());
            drop(stream);
            tokio::time::advance(Duration::from_secs(1000)).await;
            assert!(!deletions.list()[0].connected, "time stands still");
            let stream = deletions.open("east", GRACE);
            assert!(due(&stream, 1000).await.is_empty(), "nothing is missing yet");
            note(&stream, second, &["a", "b"]);
            assert!(due(&stream, left - 1).await.is_empty(), "{second}");
            let first = due(&stream, 2).await;
            assert_eq!(first, if left == 60 { vec!["a", "b"] } else { vec!["a"] }, "{second}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn returned_resource_leaves_the_pending_deletions() {
        let deletions = DeletionRegistry::default();
        let stream = deletions.open("east", GRACE);
        note(&stream, "one", &["a", "b"]);
        assert!(due(&stream, 30).await.is_empty());
        note(&stream, "one", &["b"]);
        assert_eq!(due(&stream, 31).await, ["b"]);
        assert!(due(&stream, 59).await.is_empty());
        assert_eq!(due(&stream, 2).await, ["b"], "the receiver still holds it");
        note(&stream, "one", &[]);
        assert!(deletions.list().is_empty());
        note(&stream, "one", &["a"]);
        assert!(due(&stream, 59).await.is_empty(), "a new hold");
        drop(stream);
        assert_eq!(deletions.list().len(), 1);
        deletions.retain(|_| false);
        assert!(deletions.list().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn operator_can_keep_or_confirm_pending_deletions() {
        let deletions = DeletionRegistry::default();
        let nothing = ConfirmDeletionError::NothingHeld("east".to_owned());
        assert_eq!(deletions.confirm("east", None), Err(nothing.clone()));
        let stream = deletions.open("east", GRACE);
        assert_eq!(deletions.confirm("east", None), Err(nothing.clone()));
        note(&stream, "one", &["a", "b"]);
        assert_eq!(deletions.confirm("east", Some(Kind::Mesh)), Err(nothing));
        assert_eq!(deletions.confirm("east", Some(Kind::MeshService)), Ok(2));
        assert!(matches!(
            stream.next(NEVER).await,
            KdsReceiverEvent::Confirmed(Some(Kind::MeshService))
        ));
        assert!(stream.next(NEVER).now_or_never().is_none(), "once");

        // While the operator has chosen to keep the resources, nothing is deleted when the grace period ends.
        deletions.keep("east", true);
        assert!(within(GRACE * 3, stream.next(NEVER)).await.is_err());
        deletions.keep("east", false);
        assert!(within(GRACE * 3, stream.next(&|| true)).await.is_err());
        let listed = &deletions.list()[0];
        assert_eq!(
            (listed.keys.len(), listed.wait, listed.connected),
            (2, DeletionHoldReason::Grace, true)
        );
        assert!(listed.ends.is_some_and(|ends| ends > listed.since));
        assert_eq!(due(&stream, 61).await, ["a", "b"]);

        drop(stream);
        assert_eq!(
            deletions.confirm("east", None),
            Err(ConfirmDeletionError::NotConnected("east".to_owned()))
        );
        // The operator confirms the deletions, but a new stream replaces the old one before they are carried out. The confirmation must not
        // apply to either stream.
        let stream = deletions.open("east", GRACE);
        note(&stream, "one", &["a"]);
        assert_eq!(deletions.confirm("east", None), Ok(1));
        let late = stream;
        let stream = deletions.open("east", GRACE);
        assert!(late.next(NEVER).now_or_never().is_none() && stream.next(NEVER).now_or_never().is_none());
        drop(late);
        note(&stream, "one", &["a"]);
        assert!(deletions.list()[0].connected, "the older one's end is not the newer one's");
    }
}
