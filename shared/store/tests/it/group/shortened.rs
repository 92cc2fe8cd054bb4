//! Tests of a node whose log was truncated while it was down. The node must be kept out of the group, either by the other members or by its
//! own `confirmed` file, which records the entries that it has acknowledged. The other nodes must not be affected.
use std::path::{Path, PathBuf};
use std::time::Duration;

use ursa_store::testing::StoreTestProbe;
use ursa_store::{PeerCallRejection, StoreOpenError};
use ursa_test_kit::{patience, wait};

use super::misuse::{problem, stopped};
use crate::support::nodes::{RaftTestGroup, patient};
use crate::support::{value, write};

const CUT: fn(&PeerCallRejection) -> bool = |refusal| matches!(refusal, PeerCallRejection::Shortened { .. });

/// The newest file of a node's log.
fn newest(folder: &Path) -> PathBuf {
    let files = std::fs::read_dir(folder.join("log")).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.extension().is_some_and(|end| end == "log")).max().unwrap()
}

/// Upper bound in bytes for the metadata at the start of a log file. The records come after it.
const BEGINNING: usize = 1500;

/// Returns the newest log file that has records, and the offset at which its data ends. Deletes any newer files, which have almost no data.
fn data_end(folder: &Path) -> (PathBuf, usize) {
    loop {
        let file = newest(folder);
        let bytes = std::fs::read(&file).unwrap();
        match bytes.iter().rposition(|byte| *byte != 0) {
            Some(end) if end >= BEGINNING => return (file, end),
            _ => std::fs::remove_file(file).unwrap(),
        }
    }
}

/// Truncates the log in `folder`: removes its last records and the preallocated space after them.
fn cut_tail(folder: &Path) {
    let (file, end) = data_end(folder);
    let file = std::fs::OpenOptions::new().write(true).open(file).unwrap();
    file.set_len(end as u64 - 600).unwrap();
}

/// Truncates the log in `folder`: deletes the newest log file that has records.
fn cut_file(folder: &Path) {
    std::fs::remove_file(data_end(folder).0).unwrap();
}

/// Starts three nodes with small log files. Returns the group, and the ids of the leader and of the two followers.
async fn with_follower() -> (RaftTestGroup, u64, u64, u64) {
    let mut group = RaftTestGroup::new(3, patient());
    for node in group.nodes.values_mut() {
        (node.config.log.segment_bytes, node.config.log.room_bytes) = (4096, 512);
    }
    group.start_all().await;
    let leader = group.leader().await;
    (group, leader, leader % 3 + 1, (leader + 1) % 3 + 1)
}

async fn fill(group: &RaftTestGroup, leader: u64) {
    for n in 0..40 {
        write(group.store(leader), "a", n).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_detects_its_own_truncated_log() {
    let cuts: [fn(&Path); 2] = [cut_tail, cut_file];
    for cut in cuts {
        let (mut group, leader, cut_one, _) = with_follower().await;
        fill(&group, leader).await;
        group.level().await;
        group.node(cut_one).kill().await;
        let (folder, aside) = (group.folder(cut_one), group.folder(cut_one).with_extension("whole"));
        super::misuse::copy(&folder, &aside);
        cut(&folder);
        for _ in 0..3 {
            let error = group.node(cut_one).start().await.unwrap_err();
            assert!(matches!(&error, StoreOpenError::Shortened { .. }), "{error}");
            let text = error.to_string();
            let log = format!("{}/", folder.join("log").display());
            assert!(text.contains(&log) && text.contains("an id that was never used"), "{text}");
        }
        let term = group.term();
        write(group.store(leader), "a", 100).await.unwrap();
        assert_eq!((group.term(), group.store(leader).is_leader()), (term, true));
        // With its original files, the node takes part again.
        std::fs::rename(&folder, folder.with_extension("cut")).unwrap();
        std::fs::rename(&aside, &folder).unwrap();
        group.node(cut_one).start().await.unwrap();
        assert_eq!(value(&group.store(cut_one).read().await.unwrap(), "a"), Some(100));
        group.level().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_detect_a_truncated_log_if_the_confirmed_file_is_lost() {
    let cuts: [fn(&Path); 2] = [cut_tail, cut_file];
    for cut in cuts {
        let (mut group, leader, cut_one, other) = with_follower().await;
        fill(&group, leader).await;
        group.level().await;
        group.node(cut_one).kill().await;
        // The leader loses contact with the follower, and records what the follower had acknowledged.
        write(group.store(leader), "a", 100).await.unwrap();
        let noted = group.folder(leader).join("peers.json");
        wait::until("it is written down what the follower had", async || {
            let known: serde_json::Value = serde_json::from_slice(&std::fs::read(&noted).unwrap()).unwrap();
            known[cut_one.to_string()]["promise"]["index"].as_u64()
        })
        .await;
        let folder = group.folder(cut_one);
        cut(&folder);
        std::fs::remove_file(folder.join("confirmed")).unwrap();
        let term = group.term();
        group.node(cut_one).start().await.unwrap();
        let text = stopped(&group.nodes[&cut_one]).await;
        assert!(text.contains("that it had confirmed") && text.contains("never used"), "{text}");
        let text = problem(group.store(leader), cut_one, CUT).await;
        assert!(text.contains(&format!("node {cut_one} has come back without")), "{text}");
        write(group.store(leader), "a", 101).await.unwrap();
        write(group.store(other), "a", 102).await.unwrap();
        assert_eq!((group.store(leader).is_leader(), group.store(leader).status().term), (true, term));
        for id in [leader, other] {
            assert_eq!(group.nodes[&id].tasks().stop_reason(), None, "node {id}");
        }
    }
}

/// A node with a truncated log must not vote, even if the leader that recorded its acknowledgements is down.
#[tokio::test(flavor = "multi_thread")]
async fn node_with_a_truncated_log_does_not_elect_a_stale_node() {
    let (mut group, leader, cut_one, other) = with_follower().await;
    group.level().await;
    group.node(other).kill().await;
    // These writes are acknowledged only by the leader and by the node whose log is truncated afterwards.
    fill(&group, leader).await;
    write(group.store(leader), "b", 7).await.unwrap();
    group.node(cut_one).kill().await;
    let folder = group.folder(cut_one);
    let aside = folder.with_extension("whole");
    super::misuse::copy(&folder, &aside);
    cut_file(&folder);
    std::fs::remove_file(folder.join("confirmed")).unwrap();
    // Restart the node that missed the writes. It learns which entries the node with the truncated log had acknowledged, although it does
    // not have those entries itself.
    group.node(leader).config.propose_timeout = Duration::from_millis(1);
    group.node(other).config.propose_timeout = patient().election_max * 9 / 2;
    let members = group.node(other).config.cluster.clone().unwrap().members;
    assert_eq!(members.len(), 3);
    group.node(other).start().await.unwrap();
    wait::until("it is told what the third one had", async || {
        StoreTestProbe(group.store(other)).knows_acked_index(cut_one).then_some(())
    })
    .await;
    group.node(leader).kill().await;
    group.node(cut_one).start().await.unwrap();
    let text = stopped(&group.nodes[&cut_one]).await;
    assert!(text.contains("its log was cut"), "{text}");
    write(group.store(other), "a", 1000).await.unwrap_err();
    assert!(!group.store(other).is_leader());
    // No acknowledged write is lost once the old leader is back.
    group.node(leader).start().await.unwrap();
    assert_eq!(value(&group.store(other).read().await.unwrap(), "b"), Some(7));
}

/// A follower returns with a truncated log, and only the leader's Raft core remembers which entries the follower had acknowledged. The core
/// assumes that followers never lose entries, but it must not crash.
#[tokio::test(flavor = "multi_thread")]
async fn leader_survives_a_follower_with_a_truncated_log() {
    let (mut group, leader, cut_one, other) = with_follower().await;
    fill(&group, leader).await;
    group.level().await;
    group.node(cut_one).kill().await;
    let folder = group.folder(cut_one);
    cut_tail(&folder);
    std::fs::remove_file(folder.join("confirmed")).unwrap();
    let silent = |store: &ursa_store::Store| {
        StoreTestProbe(store)
            .faults()
            .hides_log_end
            .store(true, std::sync::atomic::Ordering::Release);
    };
    group.node(cut_one).start_after(silent).await.unwrap();
    let text = stopped(&group.nodes[&cut_one]).await;
    assert!(text.contains("its log was cut"), "{text}");
    problem(group.store(leader), cut_one, CUT).await;
    write(group.store(other), "a", 1001).await.unwrap();
    assert!(group.store(leader).is_leader());
    assert_eq!(group.nodes[&leader].tasks().stop_reason(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn single_node_with_a_truncated_log_fails_startup() {
    let dir = tempfile::tempdir().unwrap();
    let open = || async {
        let tasks = ursa_runtime::TaskGroup::new();
        let opened = ursa_store::Store::open(
            ursa_store::StoreConfig::new(dir.path(), 1),
            std::sync::Arc::new(ursa_store::disk::RealDisk),
            &tasks,
        );
        opened.await.map(|store| (store, tasks))
    };
    let (store, tasks) = open().await.unwrap();
    for n in 0..10 {
        write(&store, "a", n).await.unwrap();
    }
    store.shutdown().await.unwrap();
    tasks.shutdown(patience::deadline()).await;
    drop(store);
    cut_tail(dir.path());
    let error = open().await.unwrap_err();
    assert!(
        matches!(&error, StoreOpenError::Shortened { .. }) && error.to_string().contains("restored from a backup"),
        "{error}"
    );
}
