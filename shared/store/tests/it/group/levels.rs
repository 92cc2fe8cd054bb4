//! Tests of rolling upgrades and downgrades: nodes of two versions in one group are restarted one by one while clients write.
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use ursa_runtime::lease::Deadline;
use ursa_store::testing::{EXAMPLE_LEVEL as EXAMPLE, StoreTestProbe};
use ursa_store::{FeatureLevelRange, MemberChange, MemberChangeOutcome, PeerCallRejection, Store, StoreOpenError, level};
use ursa_test_kit::{patience, wait};

use super::misuse::{problem, stopped};
use crate::support::nodes::{RaftTestGroup, patient};
use crate::support::write;

const OLD: FeatureLevelRange = FeatureLevelRange { min: 1, max: 1 };
const NEW: FeatureLevelRange = FeatureLevelRange { min: 1, max: EXAMPLE };

async fn of(levels: [FeatureLevelRange; 3]) -> RaftTestGroup {
    let mut group = RaftTestGroup::new(3, patient());
    for (id, levels) in (1..).zip(levels) {
        group.node(id).config.levels = levels;
        group.node(id).config.needed_level = |_| EXAMPLE;
    }
    group.start_all().await;
    group.leader().await;
    group
}

/// Writes through one node until `stop` is set. Every write must succeed. The task returns the duration of the slowest write.
fn writer(store: Store, stop: Arc<AtomicBool>, written: Arc<AtomicU64>) -> tokio::task::JoinHandle<Duration> {
    tokio::spawn(async move {
        let mut longest = Duration::ZERO;
        for n in 0.. {
            if stop.load(Ordering::Acquire) {
                break;
            }
            let began = Instant::now();
            write(&store, "written", n).await.expect("no write is refused");
            longest = longest.max(began.elapsed());
            written.fetch_add(1, Ordering::AcqRel);
        }
        longest
    })
}

/// Returns the encoding versions of the commands in a node's log. The first list ends with the command that raises the feature level, and
/// the second list has the later commands.
async fn versions(store: &Store) -> (Vec<u8>, Vec<u8>) {
    let commands = StoreTestProbe(store).logged_commands().await;
    let (mut before, mut after, mut raised) = (Vec::new(), Vec::new(), false);
    for proposal in commands {
        let part = if raised { &mut after } else { &mut before };
        part.push(proposal.encoded()[0]);
        raised |= matches!(*proposal.command().unwrap(), ursa_state::StoreCommand::RaiseFeatureLevel { .. });
    }
    (before, after)
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_follower_can_ask_for_the_levels_of_all() {
    let mut group = of([OLD, OLD, OLD]).await;
    group.level().await;
    let follower = group.leader().await % 3 + 1;
    group.node(follower).kill().await;
    group.node(follower).start().await.unwrap();
    let peers = group.store(follower).peers().unwrap();
    // A call can time out on a busy machine.
    for _ in 0..5 {
        peers.ask_levels().await;
    }
    assert_eq!(Vec::from_iter(peers.status().values().map(|peer| peer.levels)), [Some(OLD); 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn feature_level_waits_for_the_last_node_without_blocking_writes() {
    let mut group = of([NEW, NEW, OLD]).await;
    let (stop, written) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let writers: Vec<_> = [1, 2]
        .map(|id| writer(group.store(id).clone(), stop.clone(), written.clone()))
        .into();
    for id in [1, 2] {
        group
            .wait("all have said what they know", || {
                let peers = group.store(id).status().peers;
                peers.values().all(|peer| peer.levels.is_some()).then_some(())
            })
            .await;
        assert_eq!(group.store(id).status().peers[&3].levels, Some(OLD));
    }
    for _ in 0..3 {
        let leader = group.leader().await;
        assert_eq!(group.store(leader).raise_level().await.unwrap(), 1, "one does not know it");
    }
    group.store(3).hand_over(Deadline::after(patience::deadline())).await.unwrap();
    group.node(3).kill().await;
    for id in [1, 2] {
        let _ = group.store(id).raise_level().await;
        assert_eq!(group.store(id).feature_level(), 1, "one does not answer");
    }
    group.node(3).config.levels = NEW;
    group.node(3).start().await.unwrap();
    for id in 1..=3 {
        group
            .wait("the level rises", || (group.store(id).status().level == EXAMPLE).then_some(()))
            .await;
    }
    let now = written.load(Ordering::Acquire);
    group
        .wait("there are writes after it", || {
            (written.load(Ordering::Acquire) > now + 10).then_some(())
        })
        .await;
    stop.store(true, Ordering::Release);
    for writer in writers {
        writer.await.unwrap();
    }
    write(group.store(3), "written", 0).await.unwrap();
    group.level().await;
    for id in 1..=3 {
        let (before, after) = versions(group.store(id)).await;
        assert!(before.iter().all(|version| *version == 1), "node {id}: {before:?}");
        assert!(after.last() == Some(&u8::MAX), "node {id}: {after:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn version_that_does_not_know_the_level_is_refused_by_its_folder_and_by_the_others() {
    let mut group = of([NEW, NEW, NEW]).await;
    for id in 1..=3 {
        group
            .wait("the level rises", || (group.store(id).status().level == EXAMPLE).then_some(()))
            .await;
    }
    write(group.store(1), "a", 1).await.unwrap();
    group.level().await;
    group.node(3).kill().await;
    group.node(3).config.levels = OLD;
    let error = group.node(3).start().await.unwrap_err();
    assert!(
        matches!(&error, StoreOpenError::Level(level::Error::Unknown { level: EXAMPLE, .. })),
        "{error}"
    );
    assert!(
        error.to_string().contains("a newer version") && error.to_string().contains("install"),
        "{error}"
    );
    // Even without its `level` file, the downgraded node must stop. It learns the group's feature level from its log or from the other
    // members.
    let note = group.folder(3).join("level");
    std::fs::rename(&note, group.folder(3).join("aside")).unwrap();
    let text = match group.node(3).start().await {
        Err(error) => ursa_runtime::error::ErrorChain(&error).to_string(),
        Ok(()) => stopped(&group.nodes[&3]).await,
    };
    assert!(text.contains("level 9") && text.contains("install the version"), "{text}");
    group.node(3).kill().await;
    // Restore the `level` file. The node then works with the new version.
    std::fs::rename(group.folder(3).join("aside"), &note).unwrap();
    group.node(3).config.levels = NEW;
    group.node(3).start().await.unwrap();
    write(group.store(3), "a", 2).await.unwrap();
    group.level().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_below_the_groups_feature_level_cannot_join() {
    let mut group = RaftTestGroup::new(4, patient());
    for id in 1..=4 {
        group.node(id).config.levels = NEW;
        group.node(id).config.needed_level = |_| EXAMPLE;
    }
    for id in 1..=3 {
        group.node(id).config.cluster.as_mut().unwrap().members.remove(&4);
        group.node(id).start().await.unwrap();
    }
    for id in 1..=3 {
        group
            .wait("the level rises", || (group.store(id).status().level == EXAMPLE).then_some(()))
            .await;
    }
    let invite = MemberChange::Invite {
        node: Some(4),
        address: group.nodes[&4].address.to_string(),
        valid_ms: 3_600_000,
    };
    let done = group
        .store(1)
        .change_members(invite, Deadline::after(patience::deadline()))
        .await
        .unwrap();
    let token = match done {
        MemberChangeOutcome::Invited { token, .. } => token,
        other => panic!("{other:?}"),
    };
    group.node(4).config.cluster.as_mut().unwrap().join = Some(ursa_runtime::config::RedactedValue::new(token));
    group.node(4).config.first_start = ursa_store::FirstStartMode::WaitToBeAdded;
    group.node(4).config.levels = OLD;
    group.node(4).start().await.unwrap();
    let text = stopped(&group.nodes[&4]).await;
    assert!(
        text.contains("knows feature levels 1 to 1") && text.contains("is at level 9"),
        "{text}"
    );
    group.node(4).kill().await;
    // The join token of the rejected node is still valid, so the node can join once it runs a version that supports the group's feature
    // level.
    group.node(4).config.levels = NEW;
    group.node(4).start().await.unwrap();
    group
        .wait("it is let in", || (group.store(4).status().level == EXAMPLE).then_some(()))
        .await;
    // Make node 3 report old feature levels to its peers, although it supports the new ones. Node 3 then passes its own level check, so
    // only the other members can reject it.
    *StoreTestProbe(group.store(3)).faults().announces.lock() = Some(OLD);
    let text = stopped(&group.nodes[&3]).await;
    assert!(text.contains("node 3 runs a version"), "{text}");
    let level = |refusal: &PeerCallRejection| {
        matches!(
            refusal,
            PeerCallRejection::Level {
                node: 3,
                level: EXAMPLE,
                ..
            }
        )
    };
    let text = problem(group.store(1), 3, level).await;
    assert!(text.contains("install the version that the other nodes run on node 3"), "{text}");
    write(group.store(2), "a", 1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_refuses_no_write() {
    let mut group = of([OLD, OLD, OLD]).await;
    for restarted in 1..=3 {
        let (stop, written) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let others = (1..=3).filter(|id| *id != restarted);
        let writers: Vec<_> = others
            .map(|id| writer(group.store(id).clone(), stop.clone(), written.clone()))
            .collect();
        let some = |group: &RaftTestGroup| {
            let (from, written) = (written.load(Ordering::Acquire), written.clone());
            let report = group.report();
            async move {
                let wait = wait::ConditionWaiter::new("writes go on").context(|| report.clone());
                wait.until(async || written.load(Ordering::Acquire) > from + 10).await;
            }
        };
        some(&group).await;
        group
            .store(restarted)
            .hand_over(Deadline::after(patience::deadline()))
            .await
            .unwrap();
        group.store(restarted).shutdown().await.unwrap();
        group.node(restarted).kill().await;
        some(&group).await;
        group.node(restarted).start().await.unwrap();
        group
            .node(restarted)
            .store()
            .wait_recovered(Deadline::after(patience::deadline()))
            .await
            .unwrap();
        some(&group).await;
        stop.store(true, Ordering::Release);
        for writer in writers {
            // A write may wait for a fail-over, but must never reach its deadline.
            let longest = writer.await.unwrap();
            assert!(longest < group.nodes[&restarted].config.propose_timeout, "{longest:?}");
        }
    }
    wait::until("all are level", async || {
        let applied: Vec<_> = (1..=3).map(|id| group.store(id).status().applied).collect();
        applied.windows(2).all(|pair| pair[0] == pair[1]).then_some(())
    })
    .await;
    group.level().await;
}
