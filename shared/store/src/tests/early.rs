//! Tests of writes that a node computes from its local view, without a read barrier.
use futures::FutureExt;
use ursa_runtime::lease::Deadline;
use ursa_state::{ApplyOutcome, CommitCondition, StoreView};
use ursa_test_kit::{patience, wait};

use super::nodes::{RaftTestGroup, patient};
use super::{set, value, write};
use crate::log::EntryId;
use crate::net::faults::InjectedLinkFault;
use crate::{LeaderWriteError, Store};

/// Increments a number as a REST request would: reads it from the leader's local view, and proposes the new value in the same Raft term.
async fn add_one(store: &Store) -> Option<Result<ApplyOutcome, LeaderWriteError>> {
    let (term, view) = store.lead().await?;
    let n = value(&view, "n").unwrap_or_default() + 1;
    Some(store.propose_in(term, set("n", n)).await)
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_current_leader_may_skip_the_read_barrier() {
    let group = RaftTestGroup::of_three().await;
    let leader = group.leader().await;
    let old = group.store(leader).clone();
    write(&old, "n", 1).await.unwrap();
    for id in (1..=3).filter(|id| *id != leader) {
        assert!(group.store(id).lead().await.is_none(), "node {id}");
    }
    let (term, view) = old.lead().await.unwrap();
    assert_eq!(value(&view, "n"), Some(1));
    add_one(&old).await.unwrap().unwrap();
    let other = leader % 3 + 1;
    old.hand_over_to(Some(other), Deadline::after(patience::deadline())).await.unwrap();
    let new = group.leader_other_than(leader).await;
    // A write that was computed in an earlier term is rejected.
    let late = old.propose_in(term, set("n", 100)).await;
    assert!(matches!(late, Err(LeaderWriteError::Deposed)), "{late:?}");
    let next = group.store(new).clone();
    // The new leader has everything that the old leader acknowledged.
    let term = next.status().term;
    wait::until("the new leader has applied an entry of its term", async || {
        next.applied_term().filter(|applied| *applied == term).map(drop)
    })
    .await;
    let (term, view) = next.lead().await.unwrap();
    assert_eq!(value(&view, "n"), Some(2));
    let early = next.propose_in(term - 1, set("n", 100)).await;
    assert!(matches!(early, Err(LeaderWriteError::Deposed)), "{early:?}");
    add_one(&next).await.unwrap().unwrap();
    assert_eq!(value(&old.read().await.unwrap(), "n"), Some(3));
}

#[tokio::test(flavor = "multi_thread")]
async fn deposed_leader_that_does_not_know_it_commits_nothing() {
    let group = RaftTestGroup::of_three().await;
    let leader = group.leader().await;
    let old = group.store(leader).clone();
    write(&old, "n", 1).await.unwrap();
    let (term, stale) = old.lead().await.unwrap();
    group.isolate(leader, Some(InjectedLinkFault::Requests));
    let new = group.leader_other_than(leader).await;
    write(group.store(new), "n", 7).await.unwrap();
    // The old leader computes a write from its outdated view, and proposes it before the partition heals.
    let unsure = tokio::spawn({
        let (old, n) = (old.clone(), value(&stale, "n").unwrap() + 1);
        async move { old.propose_in(term, set("n", n)).await }
    });
    group.isolate(leader, None);
    let ended = unsure.await.unwrap();
    assert!(
        matches!(ended, Err(LeaderWriteError::Deposed | LeaderWriteError::OutcomeUnknown(_))),
        "{ended:?}"
    );
    assert_eq!(value(&old.read().await.unwrap(), "n"), Some(7));
    group.level().await;
}

/// The leader must apply every entry that it has announced as committed before it computes a write from its view. This is not automatic:
/// Raft sends the commit index to the followers before the leader records that index on its own disk, which may be stalled.
#[tokio::test(flavor = "multi_thread")]
async fn leader_applies_committed_entries_before_planning_a_write() {
    let group = RaftTestGroup::of_three().await;
    let store = group.store(group.leader().await).clone();
    write(&store, "n", 1).await.unwrap();
    let (_, view) = store.lead().await.unwrap();
    assert_eq!(value(&view, "n"), Some(1));
    let shared = &store.peers().unwrap().shared;
    let committed = store.noted_committed().unwrap();
    wait::until("the followers are told of the write", async || {
        (shared.told_committed() >= Some(committed)).then_some(())
    })
    .await;
    let next = EntryId {
        index: committed.index + 1,
        ..committed
    };
    shared.tell_committed(Some(next));
    let mut lead = std::pin::pin!(store.lead());
    assert!(
        lead.as_mut().now_or_never().is_none(),
        "what is shown elsewhere is not applied here"
    );
    write(&store, "n", 2).await.unwrap();
    let (_, view) = lead.await.unwrap();
    assert_eq!(value(&view, "n"), Some(2));
}

/// Waits until a follower offers a view in which `n` has this value.
async fn follower_view(store: &Store, n: u64) -> (CommitCondition, StoreView) {
    wait::until("the follower offers its view", async || {
        let offered = store.provisional().await;
        offered.filter(|(basis, view)| matches!(basis, CommitCondition::Follower { .. }) && value(view, "n") == Some(n))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_writes_on_its_view_only_if_the_leader_has_no_newer_one() {
    let group = RaftTestGroup::of_three_with(patient()).await;
    let leader = group.leader().await;
    let (leading, follower) = (group.store(leader), group.store(leader % 3 + 1));
    write(leading, "n", 1).await.unwrap();
    let (current, _) = follower_view(follower, 1).await;
    follower.propose_on(current, set("n", 2)).await.unwrap();
    assert_eq!(value(&follower.view(), "n"), Some(2), "it answers after it has applied the write");

    let (outdated, _) = follower_view(follower, 2).await;
    write(leading, "other", 1).await.unwrap();
    let Err(LeaderWriteError::Behind(caught_up)) = follower.propose_on(outdated, set("n", 100)).await else {
        panic!("a write on an outdated view was not refused");
    };
    assert_eq!(value(&follower.view(), "other"), Some(1), "it has caught up");
    assert_eq!(value(&leading.read().await.unwrap(), "n"), Some(2));
    // Later writes of others do not refuse the second attempt. Otherwise a busy store would refuse it for ever.
    write(leading, "other", 2).await.unwrap();
    follower.propose_on(caught_up, set("n", 3)).await.unwrap();

    // The leader of another term cannot tell what the follower has caught up with.
    let next = (leader + 1) % 3 + 1;
    leading
        .hand_over_to(Some(next), Deadline::after(patience::deadline()))
        .await
        .unwrap();
    write(group.store(next), "n", 4).await.unwrap();
    follower_view(follower, 4).await;
    let late = follower.propose_on(caught_up, set("n", 100)).await;
    assert!(matches!(late, Err(LeaderWriteError::Deposed)), "{late:?}");
    assert_eq!(value(&follower.read().await.unwrap(), "n"), Some(4));
}
