//! Tests of a group without faults, and of planned changes.
use std::time::Duration;

use tokio::time::Instant;
use ursa_runtime::lease::Deadline;
use ursa_state::{HistoryId, WriteOpError, WritePrecondition};
use ursa_store::testing::{StoreTestProbe, changeset};
use ursa_store::{Error, FirstStartMode, PeerCallRejection, RaftRole};
use ursa_test_kit::{patience, wait};

use crate::support::nodes::{RaftTestGroup, patient, timings};
use crate::support::{key, put_expecting, set, value, write};

#[tokio::test(flavor = "multi_thread")]
async fn every_node_writes_and_reads() {
    let group = RaftTestGroup::of_three().await;
    for id in 1..=3 {
        let revision = write(group.store(id), "a", id).await.unwrap();
        let here = group.store(id).view();
        assert!(
            here.revision() >= revision && value(&here, "a") == Some(id),
            "node {id} sees its own write"
        );
        for other in 1..=3 {
            let view = group.store(other).read().await.unwrap();
            assert_eq!(value(&view, "a"), Some(id), "node {other} reads what node {id} wrote");
        }
    }
    group.level().await;
    let histories: Vec<HistoryId> = (1..=3).map(|id| group.store(id).status().history).collect();
    assert!(histories[0] != HistoryId::default() && histories.iter().all(|history| *history == histories[0]));
    let leader = group.leader().await;
    for id in 1..=3 {
        let status = group.store(id).status();
        let role = if id == leader { RaftRole::Leader } else { RaftRole::Follower };
        assert_eq!((status.role, status.leader, status.members.len()), (role, Some(leader), 3));
        assert!(status.admitted, "{status:?}");
        group
            .wait("it is in contact with a majority", || group.store(id).status().quorum.then_some(()))
            .await;
        assert_eq!(status.peers.len(), 2);
        assert!(status.peers.values().all(|peer| peer.problem.is_none()), "{status:?}");
        group.store(id).wait_recovered(Deadline::after(patience::deadline())).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_writes_keep_their_typed_results() {
    let group = RaftTestGroup::of_three().await;
    let leader = group.leader().await;
    let follower = leader % 3 + 1;
    let store = group.store(follower);
    let first = set("a", 1);
    let done = store.propose(first.clone()).await.unwrap();
    write(store, "a", 2).await.unwrap();
    for id in 1..=3 {
        assert_eq!(
            group.store(id).propose(first.clone()).await.unwrap(),
            done,
            "a repeat gets the first result on node {id}"
        );
    }
    let refused = changeset(1, vec![put_expecting("a", 3, WritePrecondition::Absent)]);
    let error = store.propose(refused).await.unwrap_err();
    assert!(
        matches!(&error, Error::Rejected { op: 0, reason: WriteOpError::Exists(at), .. } if *at == key("a")),
        "{error}"
    );
    let large = changeset(1, (0..40_000).map(|n| crate::support::put(&format!("m{n}"), n)).collect());
    let error = store.propose(large).await.unwrap_err();
    assert!(matches!(error, Error::TooLarge { .. }), "{error}");
    // A changeset that is close to the size limit is accepted, and reaches all nodes through the leader.
    let close = changeset(1, (0..10_000).map(|n| crate::support::put(&format!("m{n}"), n)).collect());
    store.propose(close).await.unwrap();
    group.level().await;
    let mut unnamed = set("b", 1);
    unnamed.id = Default::default();
    store.propose(unnamed).await.unwrap();
    assert_eq!(value(&store.view(), "b"), Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn majority_can_bootstrap_and_the_third_node_joins_later() {
    let mut group = RaftTestGroup::new(3, patient());
    for id in [1, 2] {
        group.node(id).start().await.unwrap();
    }
    write(group.store(1), "a", 1).await.unwrap();
    group.node(3).start().await.unwrap();
    assert_eq!(value(&group.store(3).read().await.unwrap(), "a"), Some(1));
    write(group.store(3), "a", 2).await.unwrap();
    group.level().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn group_of_one_grows_into_three_and_keeps_what_it_has() {
    let mut group = RaftTestGroup::new(3, patient());
    let cluster = group.node(1).config.cluster.take();
    group.node(1).start().await.unwrap();
    write(group.store(1), "a", 1).await.unwrap();
    let history = group.store(1).status().history;
    group.node(1).kill().await;
    group.node(1).config.cluster = cluster;
    // The nodes without data start first. They must not create a Raft group of their own.
    for id in [2, 3] {
        group.node(id).config.first_start = FirstStartMode::WaitToBeAdded;
        group.node(id).start().await.unwrap();
    }
    wait::until("the two have met", async || group.store(2).status().peers[&3].answered_ago).await;
    assert!([2, 3].iter().all(|id| !StoreTestProbe(group.store(*id)).is_founded()));
    group.node(1).start().await.unwrap();
    // Wait until the joint consensus has ended, because the group needs node 1 until then.
    wait::until("the three alone decide", async || {
        (group.store(1).status().voters == [[1, 2, 3].into()]).then_some(())
    })
    .await;
    write(group.store(2), "b", 1).await.unwrap();
    group.level().await;
    assert_eq!(
        (group.store(3).status().history, value(&group.store(3).view(), "a")),
        (history, Some(1))
    );
    group.node(1).kill().await;
    write(group.store(3), "c", 1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn lone_node_of_three_reports_no_leader() {
    let mut group = RaftTestGroup::new(3, timings());
    group.node(1).config.propose_timeout = Duration::from_millis(300);
    group.node(1).config.read_timeout = Duration::from_millis(300);
    group.node(1).start().await.unwrap();
    let store = group.store(1);
    let error = write(store, "a", 1).await.unwrap_err();
    assert!(matches!(error, Error::NotLeader { leader: None, .. }), "{error}");
    let error = store.read().await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    let error = store.wait_recovered(Deadline::after(Duration::from_millis(50))).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    let status = store.status();
    assert!(!status.admitted && !status.recovered && status.leader.is_none(), "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_hands_over_without_a_gap() {
    let group = RaftTestGroup::of_three().await;
    for round in 0..5 {
        let before = group.leader().await;
        write(group.store(before), "a", round).await.unwrap();
        let after = group.store(before).hand_over(Deadline::after(patience::deadline())).await.unwrap();
        assert!(after.is_some_and(|after| after != before), "{after:?}");
        for id in 1..=3 {
            write(group.store(id), "b", round).await.unwrap();
        }
        assert_eq!(value(&group.store(before).read().await.unwrap(), "b"), Some(round));
    }
    group.level().await;
    let follower = group.leader().await % 3 + 1;
    let leads = group
        .store(follower)
        .hand_over(Deadline::after(patience::deadline()))
        .await
        .unwrap();
    assert!(leads.is_some_and(|leads| leads != follower), "a follower has nothing to hand over");
}

#[tokio::test(flavor = "multi_thread")]
async fn group_of_five_survives_the_loss_of_two() {
    let mut group = RaftTestGroup::new(5, patient());
    group.start_all().await;
    let first = group.leader().await;
    write(group.store(first), "a", 1).await.unwrap();
    group.node(first).kill().await;
    let second = group.leader_other_than(first).await;
    group.node(second).kill().await;
    let left = group.running();
    write(group.store(left[0]), "a", 2).await.unwrap();
    assert_eq!(value(&group.store(left[1]).read().await.unwrap(), "a"), Some(2));
    group.node(first).start().await.unwrap();
    group.node(second).start().await.unwrap();
    group.level().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_renewed_in_place() {
    let mut group = RaftTestGroup::new(3, patient());
    let (sender, receiver) = tokio::sync::watch::channel(std::sync::Arc::new(group.ca.tls(1)));
    group.node(1).config.cluster.as_mut().unwrap().tls = receiver;
    group.start_all().await;
    write(group.store(1), "a", 1).await.unwrap();
    // A certificate that cannot be used changes nothing.
    let mut broken = group.ca.tls(1);
    broken.key_pem.clear();
    sender.send_replace(std::sync::Arc::new(broken));
    group.node(2).kill().await;
    group.node(2).start().await.unwrap();
    write(group.store(2), "a", 2).await.unwrap();
    sender.send_replace(std::sync::Arc::new(group.ca.tls(1)));
    group.node(2).kill().await;
    group.node(2).start().await.unwrap();
    write(group.store(2), "a", 3).await.unwrap();
    let begin = Instant::now();
    wait::until("node 1 and 2 talk", async || {
        let answered = group.store(2).status().peers[&1].answered_ago?;
        (answered < begin.elapsed()).then_some(())
    })
    .await;
    group.level().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_an_expired_certificate_rejoins_with_a_new_one() {
    let mut group = RaftTestGroup::of_three().await;
    write(group.store(1), "a", 1).await.unwrap();
    group.node(3).kill().await;
    let (sender, receiver) = tokio::sync::watch::channel(std::sync::Arc::new(group.ca.expired(3)));
    group.node(3).config.cluster.as_mut().unwrap().tls = receiver;
    group.node(3).start().await.unwrap();
    write(group.store(2), "a", 2).await.unwrap();
    let expired = |refusal: &PeerCallRejection| matches!(refusal, PeerCallRejection::Expired { .. });
    let told = super::misuse::problem(group.store(group.leader().await), 3, expired).await;
    assert!(told.contains("global-cp pki node"), "{told}");
    let ends = |group: &RaftTestGroup| group.store(3).peers().unwrap().certificate_ends();
    let before = ends(&group);
    sender.send_replace(std::sync::Arc::new(group.ca.tls(3)));
    group.level().await;
    assert_eq!(value(&group.store(3).read().await.unwrap(), "a"), Some(2));
    assert!(ends(&group) > before + 86_400);
}

#[tokio::test(flavor = "multi_thread")]
async fn history_init_is_the_first_committed_command() {
    for _ in 0..3 {
        let mut group = RaftTestGroup::new(3, patient());
        group.start_all().await;
        // These writes start at once, before there is a leader.
        let writes = (1..=3).map(|id| {
            let store = group.store(id).clone();
            tokio::spawn(async move { write(&store, "a", id).await })
        });
        for written in writes.collect::<Vec<_>>() {
            written.await.unwrap().unwrap();
        }
        for id in 1..=3 {
            let commands = StoreTestProbe(group.store(id)).logged_commands().await;
            let first = commands.first().map(|proposal| proposal.command().unwrap().as_ref().clone());
            assert!(
                matches!(first, None | Some(ursa_state::StoreCommand::Init { .. })),
                "node {id}: {first:?}"
            );
        }
    }
}
