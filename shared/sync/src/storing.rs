//! Stores what a peer sent. Retries a proposal until it is known to be stored, splits what is too large, and stops when a newer stream takes over.
//!
//! The store itself rejects a late changeset from a stream that was taken over ([`Guard`]). The tests in this file change the precondition while a
//! changeset is in flight. `tests/it/grpc/nodes.rs` tests two nodes that share a store but cannot reach each other.

use std::{collections::VecDeque, time::Duration};

use tokio_util::sync::CancellationToken;
use tonic::Status;
use ursa_model::Timestamp;
use ursa_runtime::{
    backoff::Backoff,
    lease::{Deadline, within},
};
use ursa_state::{ApplyOutcome, Changeset, ChangesetMode, GlobalRevision, RequestId, WriteOp, WriteOpResult};

use crate::{
    driver::Outcome,
    ports::{ChangesetSink, ChangesetSinkError},
};

/// Initial and maximum backoff before a changeset is proposed again.
const PROPOSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));
/// Time limit of one proposal. After it the outcome is unknown, and the changeset is proposed again under the same id.
const PROPOSE_ONCE: Duration = Duration::from_secs(10);
/// The stream ends if the store is unavailable for this long.
const PROPOSE_ALL: Duration = Duration::from_secs(30);
/// Timeout of a read barrier. It allows for an election plus a margin. After that, the zone should try another node.
const BARRIER: Duration = Duration::from_secs(5);
/// Status message for a stream that a newer connection replaced.
pub(crate) const TAKEN_OVER: &str = "a newer connection of this zone took over";
/// Maximum number of attempts to store a changeset whose precondition keeps failing because of concurrent writes.
pub(crate) const RACES: usize = 5;

/// The condition under which changesets may be stored.
pub(crate) trait Guard: Sync {
    /// Whether the precondition is known to have failed permanently. If so, no further attempt is made.
    fn lost(&self) -> bool;
    /// Builds the precondition op that starts every changeset, from the newest view. The store rejects the changeset if the op fails. Returns an
    /// error if the condition can no longer hold.
    fn op(&self) -> Result<WriteOp, String>;
}

/// Proposes a changeset until it is known to be stored. Retries are safe because of the request id. Cancellation takes effect after the
/// running attempt. If `lost` returns true, no further attempt is made. This is also checked before the first attempt.
pub(crate) async fn propose(
    sink: &dyn ChangesetSink,
    set: &Changeset,
    cancel: &CancellationToken,
    guard: Option<&dyn Guard>,
) -> Result<ApplyOutcome, ChangesetSinkError> {
    let mut backoff = Backoff::new(PROPOSE.0, PROPOSE.1);
    let deadline = Deadline::after(PROPOSE_ALL);
    loop {
        if guard.is_some_and(Guard::lost) {
            return Err(ChangesetSinkError::Unavailable(TAKEN_OVER.to_owned()));
        }
        let result = within(PROPOSE_ONCE, sink.apply(set.clone())).await;
        let why = match result {
            Ok(Ok(applied)) => return Ok(applied),
            Ok(Err(err @ ChangesetSinkError::Refused(_))) => return Err(err),
            Ok(Err(err @ (ChangesetSinkError::Unavailable(_) | ChangesetSinkError::NoSpace(_)))) => err,
            Err(late) => ChangesetSinkError::Unavailable(late.to_string()),
        };
        if deadline.has_passed() || !backoff.wait(cancel).await {
            return Err(why);
        }
        tracing::debug!(error = %why, "proposing again");
    }
}

/// Converts an error of the store to the gRPC status that ends the peer's stream.
pub(crate) fn status(error: &ChangesetSinkError) -> Status {
    match error {
        ChangesetSinkError::NoSpace(_) => Status::resource_exhausted(error.to_string()),
        ChangesetSinkError::Unavailable(_) | ChangesetSinkError::Refused(_) => Status::unavailable(error.to_string()),
    }
}

/// Builds a changeset whose ops succeed or fail independently, with a new request id and the current time.
pub(crate) fn changeset(ops: Vec<WriteOp>, actor: &str) -> Changeset {
    let id = RequestId(uuid::Uuid::new_v4().as_u128());
    Changeset {
        id,
        at: Timestamp::now(),
        mode: ChangesetMode::Each,
        ops,
        global: None,
        actor: actor.to_owned(),
        created: Vec::new(),
    }
}

/// Stores the ops of a batch, one part at a time. The last part also records the revision `global`. If the store rejects a part, that part
/// is split in halves until the bad op is found. So one resource that is too large does not block the others.
pub(crate) async fn store(
    sink: &dyn ChangesetSink,
    pieces: Vec<Vec<WriteOp>>,
    global: Option<GlobalRevision>,
    actor: &str,
    cancel: &CancellationToken,
    guard: Option<&dyn Guard>,
) -> Outcome {
    let mut left = VecDeque::from(pieces);
    if left.is_empty() && global.is_some() {
        left.push_back(Vec::new());
    }
    let mut refused = Vec::new();
    while let Some(ops) = left.pop_front() {
        let mut set = changeset(ops, actor);
        set.global = global.filter(|_| left.is_empty());
        let stored = loop {
            let stored = match guard {
                Some(guard) => guarded(sink, &mut set, cancel, guard).await,
                None => propose(sink, &set, cancel, None).await,
            };
            match stored {
                // Keep the stream open and retry, because reconnecting to another node would not free any space.
                Err(ChangesetSinkError::NoSpace(why)) if !cancel.is_cancelled() => {
                    tracing::warn!(error = why, "cannot store a peer's resources yet");
                }
                stored => break stored,
            }
        };
        let mut ops = set.ops;
        match stored {
            Ok(applied) => refused.extend(ops.iter().zip(&applied.results).filter_map(|(op, result)| match result {
                WriteOpResult::Refused(why) => Some((op.key().clone(), why.to_string())),
                _ => None,
            })),
            Err(ChangesetSinkError::Refused(why)) if ops.len() == 1 => {
                refused.extend(ops.first().map(|op| (op.key().clone(), why)));
                if left.is_empty() && global.is_some() {
                    left.push_back(Vec::new());
                }
            }
            Err(ChangesetSinkError::Refused(_)) if ops.len() > 1 => {
                let second = ops.split_off(ops.len() / 2);
                left.push_front(second);
                left.push_front(ops);
            }
            Err(err) => return Err(err.to_string()),
        }
    }
    Ok(refused)
}

/// Like [`propose`], with the guard's op first. That op is rebuilt when another writer changed the resource that it checks. On
/// return, `set` has the same ops as before.
async fn guarded(
    sink: &dyn ChangesetSink,
    set: &mut Changeset,
    cancel: &CancellationToken,
    guard: &dyn Guard,
) -> Result<ApplyOutcome, ChangesetSinkError> {
    for _ in 0..RACES {
        let condition = guard.op().map_err(ChangesetSinkError::Unavailable)?;
        set.id = RequestId(uuid::Uuid::new_v4().as_u128());
        set.mode = ChangesetMode::Guarded;
        set.ops.insert(0, condition);
        let proposed = propose(sink, set, cancel, Some(guard)).await;
        set.ops.remove(0);
        let mut applied = proposed?;
        if applied.rejected.is_none() {
            if !applied.results.is_empty() {
                applied.results.remove(0);
            }
            return Ok(applied);
        }
        barrier(sink, cancel)
            .await
            .map_err(|status| ChangesetSinkError::Unavailable(status.message().to_owned()))?;
    }
    Err(ChangesetSinkError::Unavailable(
        "the write's precondition kept failing because of concurrent changes".to_owned(),
    ))
}

/// Waits for the read barrier, also while a leader is being elected.
pub(crate) async fn barrier(sink: &dyn ChangesetSink, cancel: &CancellationToken) -> Result<(), Status> {
    let mut backoff = Backoff::new(PROPOSE.0, PROPOSE.1);
    let deadline = Deadline::after(BARRIER);
    loop {
        let why = match within(deadline.remaining(), sink.barrier()).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(err)) => err.to_string(),
            Err(late) => late.to_string(),
        };
        if deadline.has_passed() || !backoff.wait(cancel).await {
            return Err(Status::unavailable(format!(
                "the store does not confirm that it is up to date: {why}"
            )));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{InMemoryResourceStores, key, put_op};
    use futures::{FutureExt, future::BoxFuture};
    use serde_json::json;
    use ursa_model::{Kind, Labels};
    use ursa_state::{ControlPlaneRole, HistoryId};

    /// A sink that accepts at most three ops at once, and never the one named `big`.
    struct Picky(InMemoryResourceStores);

    impl ChangesetSink for Picky {
        fn apply(&self, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, ChangesetSinkError>> {
            let bad = set.ops.len() > 3 || set.ops.iter().any(|op| op.key().name() == "big");
            let result = if bad {
                Err(ChangesetSinkError::Refused("too large".into()))
            } else {
                Ok(self.0.change(set))
            };
            futures::future::ready(result).boxed()
        }

        fn barrier(&self) -> BoxFuture<'_, Result<(), ChangesetSinkError>> {
            futures::future::ready(Ok(())).boxed()
        }
    }

    #[tokio::test]
    async fn oversized_batch_is_split_and_only_the_large_op_rejected() {
        let sink = Picky(InMemoryResourceStores::new(ControlPlaneRole::Zone, 1));
        let names = ["a", "b", "c", "d", "e", "f", "big"];
        let op = |name: &&str| put_op(key(Kind::Mesh, "", name), Labels::new(), json!({}));
        let global = GlobalRevision {
            history: HistoryId(7),
            revision: 3,
        };
        let pieces = vec![names.iter().map(op).collect()];
        let refused = store(&sink, pieces, Some(global), "", &CancellationToken::new(), None)
            .await
            .unwrap();
        assert_eq!(refused, [(key(Kind::Mesh, "", "big"), "too large".to_owned())]);
        assert_eq!(sink.0.view().list(Kind::Mesh).count(), 6);
        assert_eq!(sink.0.view().global(), Some(global), "the revision comes with the last piece");
    }

    /// A sink that refuses this many proposals for lack of space.
    struct Full(InMemoryResourceStores, std::sync::atomic::AtomicU32);

    impl ChangesetSink for Full {
        fn apply(&self, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, ChangesetSinkError>> {
            let left = self
                .1
                .try_update(std::sync::atomic::Ordering::SeqCst, std::sync::atomic::Ordering::SeqCst, |left| {
                    left.checked_sub(1)
                });
            let result = match left {
                Ok(_) => Err(ChangesetSinkError::NoSpace("the disk is full".to_owned())),
                Err(_) => Ok(self.0.change(set)),
            };
            futures::future::ready(result).boxed()
        }

        fn barrier(&self) -> BoxFuture<'_, Result<(), ChangesetSinkError>> {
            futures::future::ready(Ok(())).boxed()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn full_store_is_retried_longer_than_an_unavailable_one() {
        let start = tokio::time::Instant::now();
        let sink = Full(InMemoryResourceStores::new(ControlPlaneRole::Global, 1), 100.into());
        let outcome = store(&sink, vec![piece("a")], None, "", &CancellationToken::new(), None).await;
        assert_eq!(outcome.unwrap(), []);
        assert_eq!(meshes(&sink.0), ["a"]);
        assert!(start.elapsed() > PROPOSE_ALL);
    }

    #[tokio::test(start_paused = true)]
    async fn first_write_to_a_full_store_gives_resource_exhausted() {
        let sink = Full(InMemoryResourceStores::new(ControlPlaneRole::Global, 1), u32::MAX.into());
        let set = changeset(piece("a"), "");
        let refused = propose(&sink, &set, &CancellationToken::new(), None).await.unwrap_err();
        assert_eq!(status(&refused).code(), tonic::Code::ResourceExhausted);
        let cancel = CancellationToken::new();
        cancel.cancel();
        store(&sink, vec![piece("a")], None, "", &cancel, None).await.unwrap_err();
    }

    /// A sink that cancels the token during the first write, to simulate that a newer stream takes over.
    struct Losing(InMemoryResourceStores, CancellationToken);

    impl ChangesetSink for Losing {
        fn apply(&self, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, ChangesetSinkError>> {
            self.1.cancel();
            futures::future::ready(Ok(self.0.change(set))).boxed()
        }

        fn barrier(&self) -> BoxFuture<'_, Result<(), ChangesetSinkError>> {
            futures::future::ready(Ok(())).boxed()
        }
    }

    /// A guard whose precondition is that a Mesh has a certain version.
    struct OfMesh<'a>(&'a InMemoryResourceStores, &'a CancellationToken);

    impl Guard for OfMesh<'_> {
        fn lost(&self) -> bool {
            self.1.is_cancelled()
        }

        fn op(&self) -> Result<WriteOp, String> {
            let mesh = self.0.get(Kind::Mesh, "", "guard").ok_or("there is no mesh")?;
            if mesh.label("taken").is_some() {
                return Err(TAKEN_OVER.to_owned());
            }
            Ok(WriteOp::Put(ursa_state::PutOp {
                key: mesh.key.clone(),
                labels: mesh.labels.clone(),
                spec: mesh.spec.to_value(),
                status: None,
                owner: None,
                expect: ursa_state::WritePrecondition::Version(mesh.version),
            }))
        }
    }

    fn piece(name: &str) -> Vec<WriteOp> {
        vec![put_op(key(Kind::Mesh, "", name), Labels::new(), json!({}))]
    }

    fn meshes(memory: &InMemoryResourceStores) -> Vec<String> {
        memory.view().list(Kind::Mesh).map(|m| m.name().to_owned()).collect()
    }

    /// A sink that changes the guard's mesh while the first changeset is on its way.
    struct Racing(InMemoryResourceStores, std::sync::atomic::AtomicBool, Labels);

    impl ChangesetSink for Racing {
        fn apply(&self, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, ChangesetSinkError>> {
            if !self.1.swap(true, std::sync::atomic::Ordering::SeqCst) {
                self.0
                    .ops(vec![put_op(key(Kind::Mesh, "", "guard"), self.2.clone(), json!({"other": 1}))]);
            }
            futures::future::ready(Ok(self.0.change(set))).boxed()
        }

        fn barrier(&self) -> BoxFuture<'_, Result<(), ChangesetSinkError>> {
            futures::future::ready(Ok(())).boxed()
        }
    }

    #[tokio::test]
    async fn late_changeset_commits_only_if_its_condition_still_holds() {
        let (never, cancel) = (CancellationToken::new(), CancellationToken::new());
        for (labels, lands) in [(Labels::new(), true), (crate::testing::labels_of(&[("taken", "yes")]), false)] {
            let memory = InMemoryResourceStores::new(ControlPlaneRole::Global, 1);
            memory.ops(piece("guard"));
            let sink = Racing(memory.clone(), false.into(), labels);
            let bad = WriteOp::Put(ursa_state::PutOp {
                owner: Some(key(Kind::Zone, "", "nowhere")),
                ..match piece("orphan").remove(0) {
                    WriteOp::Put(put) => put,
                    WriteOp::Delete { .. } => unreachable!(),
                }
            });
            let ops = [piece("a"), vec![bad], piece("b")].concat();
            let outcome = store(&sink, vec![ops], None, "", &cancel, Some(&OfMesh(&memory, &never))).await;
            if lands {
                let refused = outcome.unwrap();
                assert_eq!(refused.len(), 1, "a bad op stops no other: {refused:?}");
                assert_eq!(refused[0].0.name(), "orphan");
                assert_eq!(meshes(&memory), ["a", "b", "guard"]);
            } else {
                assert_eq!(
                    outcome.unwrap_err(),
                    ChangesetSinkError::Unavailable(TAKEN_OVER.to_owned()).to_string()
                );
                assert_eq!(meshes(&memory), ["guard"]);
            }
        }
    }

    #[tokio::test]
    async fn stream_that_lost_its_claim_proposes_nothing_more() {
        let lost = CancellationToken::new();
        let memory = InMemoryResourceStores::new(ControlPlaneRole::Global, 1);
        memory.ops(piece("guard"));
        let sink = Losing(memory.clone(), lost.clone());
        let cancel = CancellationToken::new();
        let outcome = store(
            &sink,
            vec![piece("a"), piece("b")],
            None,
            "",
            &cancel,
            Some(&OfMesh(&memory, &lost)),
        )
        .await;
        assert!(outcome.unwrap_err().contains("took over"));
        assert_eq!(meshes(&memory), ["a", "guard"], "what was begun is seen through, nothing else");
    }
}
