//! Tests of a group whose nodes and links fail.
use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use ursa_runtime::lease::Deadline;
use ursa_store::testing::{InjectedLinkFault, StoreTestProbe};
use ursa_store::{Error, RaftTimings};
use ursa_test_kit::{patience, wait};

use crate::support::hooked::{DiskOperation, HookedDisk};
use crate::support::nodes::{RaftTestGroup, lose, patient, timings};
use crate::support::{value, write};

#[tokio::test(flavor = "multi_thread")]
async fn write_right_after_leader_failure_succeeds() {
    let mut group = RaftTestGroup::of_three_with(timings()).await;
    for round in 0..3 {
        let leader = group.leader().await;
        write(group.store(leader), "a", round).await.unwrap();
        group.node(leader).kill().await;
        // Write at once, without waiting for a new leader. The store must wait for one.
        for id in group.running() {
            write(group.store(id), "b", round * 10 + id).await.unwrap();
        }
        group.node(leader).start().await.unwrap();
        let view = group.store(leader).read().await.unwrap();
        assert_eq!(value(&view, "a"), Some(round));
    }
    group.level().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn isolated_follower_returns_without_deposing_the_leader() {
    let group = RaftTestGroup::of_three().await;
    let leader = group.leader().await;
    let follower = leader % 3 + 1;
    write(group.store(leader), "a", 1).await.unwrap();
    group.level().await;
    let term = group.term();
    group.isolate(follower, Some(InjectedLinkFault::Requests));
    let alone = group.store(follower).clone();
    wait::until("the follower has lost contact for several elections", async || {
        (alone.status().quorum_age > Duration::from_secs(5)).then_some(())
    })
    .await;
    assert!(!alone.status().quorum);
    write(group.store(leader), "a", 2).await.unwrap();
    assert_eq!(value(&alone.view(), "a"), Some(1));
    group.isolate(follower, None);
    write(&alone, "a", 3).await.unwrap();
    group.level().await;
    assert_eq!((group.leader().await, group.term()), (leader, term));
    wait::until("contact is back", async || alone.status().quorum.then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_cut_off_from_the_leader_relays_through_a_third() {
    let group = RaftTestGroup::of_three().await;
    let leader = group.leader().await;
    let (half, third) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    group.cut(half, leader, Some(InjectedLinkFault::Requests));
    write(group.store(half), "a", 1).await.unwrap();
    write(group.store(third), "a", 2).await.unwrap();
    assert_eq!(value(&group.store(half).read().await.unwrap(), "a"), Some(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn isolated_leader_is_replaced_and_commits_nothing() {
    let mut group = RaftTestGroup::of_three_with(timings()).await;
    let old = group.leader().await;
    group.node(old).config.propose_timeout = Duration::from_secs(1);
    write(group.store(old), "a", 1).await.unwrap();
    group.isolate(old, Some(InjectedLinkFault::Requests));
    let alone = group.store(old).clone();
    // The outcome of this write is unknown at first. Afterwards all nodes must agree on it.
    let unsure = tokio::spawn({
        let alone = alone.clone();
        async move { write(&alone, "unsure", 1).await }
    });
    let new = group.leader_other_than(old).await;
    write(group.store(new), "a", 2).await.unwrap();
    wait::until("the old leader knows that it is alone", async || {
        (!alone.status().quorum).then_some(())
    })
    .await;
    group.isolate(old, None);
    assert_eq!(value(&alone.read().await.unwrap(), "a"), Some(2));
    // The store has retried the pending write until the links were restored, so the write succeeds.
    unsure.await.unwrap().unwrap();
    group.level().await;
    assert_eq!(value(&alone.view(), "unsure"), Some(1));
}

/// Applies the fault `cut` to the links from the leader to both followers. Waits until another node is the leader and accepts a write, and
/// returns how long that took.
async fn replace_the_leader(group: &RaftTestGroup, cut: InjectedLinkFault, n: u64) -> Duration {
    let old = group.leader().await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != old).collect();
    write(group.store(old), "a", n).await.unwrap();
    for id in &others {
        group.cut(old, *id, Some(cut));
    }
    let begin = Instant::now();
    // Keep a write pending, so that the old leader always has something to send.
    let deaf = group.store(old).clone();
    let load = tokio::spawn(async move { write(&deaf, "load", n).await });
    write(group.store(others[0]), "b", n).await.unwrap();
    let took = begin.elapsed();
    let new = group.leader_other_than(old).await;
    for id in &others {
        group.cut(old, *id, None);
    }
    load.await.unwrap().unwrap();
    group.level().await;
    assert_eq!(value(&group.store(new).view(), "load"), Some(n));
    took
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_that_hears_nothing_is_muted_and_replaced() {
    let group = RaftTestGroup::of_three_with(timings()).await;
    for n in 1..=5 {
        let took = replace_the_leader(&group, InjectedLinkFault::Answers, n).await;
        eprintln!("a deaf leader: the next write after {took:?}");
    }
}

/// The leader gets responses to its `Hello` requests, but not to its append requests. Its leadership transfer requests are lost too. It
/// must stop sending Raft messages for long enough that the other nodes elect a new leader.
#[tokio::test(flavor = "multi_thread")]
async fn leader_that_gets_only_hello_responses_is_replaced() {
    let group = RaftTestGroup::of_three_with(timings()).await;
    for n in 1..=3 {
        let took = replace_the_leader(&group, InjectedLinkFault::Appends, n).await;
        eprintln!("a leader that hears only hellos: the next write after {took:?}");
    }
}

/// A leader has lost its quorum and stopped acting as leader. Later only one follower is reachable, and that follower has a shorter log, so
/// only the old leader can be elected. The old leader must lead again, even though the responses to its requests arrive late.
#[tokio::test(flavor = "multi_thread")]
async fn muted_leader_with_the_longest_log_leads_again() {
    let mut group = RaftTestGroup::new(3, timings());
    for node in group.nodes.values_mut() {
        node.config.propose_timeout = Duration::from_secs(30);
    }
    group.start_all().await;
    let leader = group.leader().await;
    let (away, behind) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    write(group.store(leader), "before", 1).await.unwrap();
    group.level().await;
    group.isolate(away, Some(InjectedLinkFault::Requests));
    group.cut(leader, behind, Some(InjectedLinkFault::Requests));
    let store = group.store(leader).clone();
    let load = tokio::spawn(async move { write(&store, "load", 1).await });
    let muted = || StoreTestProbe(group.store(leader)).is_muted();
    group.wait("the leader is muted", || muted().then_some(())).await;
    let last = |id| group.store(id).status().last_log;
    assert!(last(leader) > last(behind), "it alone holds the newest entry");
    group.cut(leader, behind, Some(InjectedLinkFault::Late(timings().heartbeat * 5 / 8)));
    let begin = Instant::now();
    load.await.unwrap().unwrap();
    eprintln!("late answers: the write was taken after {:?}", begin.elapsed());
    assert_eq!(value(&group.store(behind).read().await.unwrap(), "load"), Some(1));
    group.isolate(away, None);
    group.level().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_that_was_alone_for_long_leads_again() {
    let mut group = RaftTestGroup::of_three_with(timings()).await;
    let leader = group.leader().await;
    // Write first, so that all of the leader's entries are committed before it is isolated.
    write(group.store(leader), "before", 1).await.unwrap();
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    for id in &others {
        group.node(*id).kill().await;
    }
    let alone = group.store(leader).clone();
    wait::until("it is alone for so long that it is muted", async || {
        (alone.status().quorum_age > Duration::from_secs(2)).then_some(())
    })
    .await;
    let refused = alone.wait_recovered(Deadline::after(Duration::from_secs(1))).await;
    assert!(refused.is_ok(), "what it had, it has");
    for id in &others {
        group.node(*id).start().await.unwrap();
    }
    write(&alone, "a", 1).await.unwrap();
    group.level().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_leadership_transfer_is_an_error_and_the_group_continues() {
    let group = RaftTestGroup::of_three_with(timings()).await;
    let leader = group.leader().await;
    group.isolate(leader, Some(InjectedLinkFault::Requests));
    let error = group.store(leader).hand_over(Deadline::after(Duration::from_millis(700))).await;
    assert!(matches!(error, Err(Error::Unavailable(_))) || error.is_ok_and(|leads| leads != Some(leader)));
    group.isolate(leader, None);
    for id in 1..=3 {
        write(group.store(id), "a", id).await.unwrap();
    }
    group.level().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn last_running_node_fails_its_handover_at_once() {
    let mut group = RaftTestGroup::of_three().await;
    let leader = group.leader().await;
    for id in (1..=3).filter(|id| *id != leader) {
        group.node(id).kill().await;
    }
    let error = group
        .store(leader)
        .hand_over(Deadline::after(patience::deadline()))
        .await
        .unwrap_err();
    // The error names the cause, not just an expired deadline.
    assert!(error.to_string().contains("too few other members answer"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_behind_the_purged_log_gets_a_snapshot() {
    let few = RaftTimings {
        snapshot_every: 20,
        ..patient()
    };
    let mut group = RaftTestGroup::new(3, few);
    group.start_all().await;
    let leader = group.leader().await;
    let away = leader % 3 + 1;
    write(group.store(leader), "before", 1).await.unwrap();
    group.node(away).kill().await;
    for n in 0..120 {
        write(group.store(leader), &format!("m{}", n % 7), n).await.unwrap();
    }
    let behind = group.store(leader).status().applied.unwrap() - 100;
    wait::until("the log is purged beyond what the node has", async || {
        let purged = group.running().into_iter().map(|id| group.store(id).status().purged);
        purged.min().flatten().filter(|purged| *purged > behind)
    })
    .await;
    group.node(away).start().await.unwrap();
    let view = group.store(away).read().await.unwrap();
    assert_eq!((value(&view, "before"), value(&view, "m0")), (Some(1), Some(119)));
    group.level().await;
    let snapshots = group.folder(away).join("snapshots");
    // Wait, because the node may still be writing its own snapshot.
    wait::until("nothing is left aside", async || {
        let left = std::fs::read_dir(&snapshots)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap());
        left.into_iter().all(|name| name.ends_with(".snap")).then_some(())
    })
    .await;
    // The node has fully recovered: it can restart from its own data, and can lead.
    group.node(away).kill().await;
    group.node(away).start().await.unwrap();
    group.node(leader).kill().await;
    write(group.store(away), "after", 1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_local_database_is_recreated() {
    let mut group = RaftTestGroup::of_three().await;
    write(group.store(1), "a", 1).await.unwrap();
    group.node(2).kill().await;
    lose(&group.folder(2).join("local"));
    group.node(2).start().await.unwrap();
    assert_eq!(value(&group.store(2).read().await.unwrap(), "a"), Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_sync_causes_no_election() {
    let mut group = RaftTestGroup::new(3, patient());
    // To block a node's next disk sync, the test puts a channel receiver into the node's slot. The sync waits until the test drops the
    // sender.
    let mut slots = BTreeMap::new();
    for (id, node) in &mut group.nodes {
        let slot = Arc::new(Mutex::new(None::<mpsc::Receiver<()>>));
        slots.insert(*id, slot.clone());
        node.disk = Arc::new(HookedDisk::new(move |doing, _| {
            let gate = if doing == DiskOperation::Sync { slot.lock().take() } else { None };
            if let Some(gate) = gate {
                let _released = gate.recv();
            }
            Ok(())
        }));
    }
    group.start_all().await;
    let leader = group.leader().await;
    write(group.store(leader), "a", 0).await.unwrap();
    let term = group.term();
    for id in [leader, leader % 3 + 1] {
        let (release, gate) = mpsc::channel();
        *slots[&id].lock() = Some(gate);
        let written = write(group.store(leader), "a", id).await;
        written.expect("the two others are a majority while the sync is blocked");
        wait::until("the sync is blocked", async || slots[&id].lock().is_none()).await;
        // Wait for longer than the lease and the election timeout together.
        Deadline::after(patient().election_max * 2 + Duration::from_millis(200))
            .passed()
            .await;
        drop(release);
        wait::for_state(
            "the slow node has the write",
            async || value(&group.store(id).view(), "a"),
            |a| *a == Some(id),
        )
        .await;
    }
    assert_eq!((group.leader().await, group.term()), (leader, term));
    group.level().await;
}
