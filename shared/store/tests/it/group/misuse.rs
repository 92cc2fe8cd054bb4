//! Tests of operator mistakes. Each is refused with a typed reason that says what to do, and does not harm the group.
use std::collections::BTreeMap;
use std::path::Path;

use ursa_runtime::tasks::ProcessStopReason;
use ursa_store::testing::StoreTestProbe;
use ursa_store::{Error, PeerCallRejection, Store, StoreOpenError, folder};
use ursa_test_kit::{network, wait};

use crate::support::nodes::{RaftTestGroup, RaftTestNode, TestNodeCa, lose, patient};
use crate::support::{value, write};

/// Waits until `store` reports this kind of problem with `node`.
pub(super) async fn problem(store: &Store, node: u64, which: impl Fn(&PeerCallRejection) -> bool) -> String {
    wait::until("the problem is found", async || {
        let status = store.peers().unwrap().status();
        let problem = status[&node].problem.clone().filter(|problem| which(problem))?;
        Some(problem.to_string())
    })
    .await
}

/// Waits until the node has been ordered to shut down, and returns the reason.
pub(super) async fn stopped(node: &RaftTestNode) -> String {
    wait::until("the node stops", async || match node.tasks().stop_reason() {
        Some(ProcessStopReason::Failed { error, .. }) => Some(error),
        _ => None,
    })
    .await
}

pub fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    let mut entries: Vec<_> = std::fs::read_dir(from).unwrap().map(Result::unwrap).collect();
    // Copy files before folders. If the node is running, `confirmed` must not be newer than the log, or the store would refuse the copy.
    entries.sort_by_cached_key(|entry| entry.path().is_dir());
    for entry in entries {
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to);
        } else {
            match std::fs::copy(entry.path(), to) {
                // A temporary file that was renamed or deleted since it was listed.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                copied => {
                    copied.unwrap();
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_of_another_cluster_is_rejected() {
    for ca in [TestNodeCa::new("test"), TestNodeCa::new("other")] {
        let mut group = RaftTestGroup::new(3, patient());
        group.node(3).config.cluster.as_mut().unwrap().tls = tokio::sync::watch::channel(std::sync::Arc::new(ca.tls(3))).1;
        group.start_all().await;
        write(group.store(1), "a", 1).await.unwrap();
        let foreign = |refusal: &PeerCallRejection| matches!(refusal, PeerCallRejection::ForeignCertificate { .. });
        let text = problem(group.store(3), 1, foreign).await;
        assert!(text.contains("same cluster CA"), "{text}");
        problem(group.store(1), 3, foreign).await;
        assert!(!group.store(3).status().admitted);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_or_missing_node_certificate_fails_startup() {
    let group = RaftTestGroup::new(3, patient());
    let mut config = group.nodes[&3].config.clone();
    let open = |config| Store::open(config, std::sync::Arc::new(ursa_store::disk::RealDisk), Box::leak(Box::default()));
    config.cluster.as_mut().unwrap().tls = tokio::sync::watch::channel(std::sync::Arc::new(group.ca.tls(2))).1;
    let error = open(config.clone()).await.unwrap_err();
    assert!(error.to_string().contains("it is node 2's, this is node 3"), "{error}");
    let mut tls = group.ca.tls(3);
    tls.key_pem = group.ca.tls(3).key_pem;
    config.cluster.as_mut().unwrap().tls = tokio::sync::watch::channel(std::sync::Arc::new(tls)).1;
    let error = open(config.clone()).await.unwrap_err();
    assert!(matches!(&error, StoreOpenError::Certificate { .. }), "{error}");
    config.cluster.as_mut().unwrap().members.remove(&3);
    let error = open(config).await.unwrap_err();
    assert!(matches!(&error, StoreOpenError::Members { .. }), "{error}");
    assert!(!group.folder(3).exists(), "nothing was made before that was clear");
}

#[tokio::test(flavor = "multi_thread")]
async fn member_address_that_reaches_another_node_is_reported() {
    let mut group = RaftTestGroup::new(3, patient());
    let address = group.nodes[&2].address.to_string();
    group.node(1).config.cluster.as_mut().unwrap().dial = BTreeMap::from([(3, address)]);
    group.start_all().await;
    write(group.store(2), "a", 1).await.unwrap();
    let text = problem(group.store(1), 3, |refusal| {
        *refusal == PeerCallRejection::OtherNode { asked: 3, is: 2 }
    })
    .await;
    assert!(text.contains("correct the address of node 3"), "{text}");
    // Node 1 has a wrong address for node 3, but can still write: it reaches node 2, and both other nodes reach node 1.
    write(group.store(1), "a", 2).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_another_history_id_is_rejected() {
    let mut group = RaftTestGroup::of_three().await;
    write(group.store(1), "a", 1).await.unwrap();
    group.level().await;
    let histories = |group: &RaftTestGroup| group.store(1).status().history;
    let ours = histories(&group);
    // A second group with the same cluster certificates. One of its nodes is then moved into the first.
    let mut second = RaftTestGroup::new(3, patient());
    for node in second.nodes.values_mut() {
        let tls = group.ca.tls(node.config.node_id);
        node.config.cluster.as_mut().unwrap().tls = tokio::sync::watch::channel(std::sync::Arc::new(tls)).1;
    }
    second.start_all().await;
    write(second.store(1), "b", 1).await.unwrap();
    second.level().await;
    second.node(3).kill().await;
    group.node(3).kill().await;
    lose(&group.folder(3));
    copy(&second.folder(3), &group.folder(3));
    // Delete what the members have recorded about node 3's data folder. They can then detect the foreign folder only by its different
    // history id.
    for id in [1, 2] {
        group.node(id).kill().await;
        let peers = group.folder(id).join("peers.json");
        let mut known: BTreeMap<String, serde_json::Value> = serde_json::from_slice(&std::fs::read(&peers).unwrap()).unwrap();
        known.remove("3");
        std::fs::write(&peers, serde_json::to_vec(&known).unwrap()).unwrap();
        std::fs::write(group.folder(3).join("peers.json"), "{}").unwrap();
    }
    group.start_all().await;
    write(group.store(1), "a", 2).await.unwrap();
    let other = |refusal: &PeerCallRejection| matches!(refusal, PeerCallRejection::OtherHistory { .. });
    let text = problem(group.store(1), 3, other).await;
    assert!(text.contains(&ours.to_string()) && text.contains("never mixed"), "{text}");
    problem(group.store(3), 1, other).await;
    assert_eq!(value(&group.store(3).view(), "a"), None);
    assert_eq!(value(&group.store(1).view(), "b"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_node_cannot_rejoin_or_vote() {
    let mut group = RaftTestGroup::of_three().await;
    let leader = group.leader().await;
    let (wiped, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    // This write is acknowledged only by the leader and by the node that then loses its folder.
    group.node(other).kill().await;
    write(group.store(leader), "a", 1).await.unwrap();
    group.node(wiped).kill().await;
    lose(&group.folder(wiped));
    group.node(wiped).start().await.unwrap();
    let text = stopped(group.nodes.get(&wiped).unwrap()).await;
    assert!(
        text.contains("another data folder") && text.contains("a backup of it will not do"),
        "{text}"
    );
    let error = write(group.store(wiped), "a", 2).await.unwrap_err();
    assert!(
        matches!(&error, Error::Stopped(why) if why.contains("another data folder")),
        "{error}"
    );
    // The node that lost its data folder must not vote for the node that missed the write. Otherwise the acknowledged write would be lost.
    group.node(leader).kill().await;
    group.node(wiped).kill().await;
    group.node(other).config.propose_timeout = patient().election_max * 9 / 2;
    group.node(other).start().await.unwrap();
    group.node(wiped).start().await.unwrap();
    stopped(group.nodes.get(&wiped).unwrap()).await;
    write(group.store(other), "a", 3).await.unwrap_err();
    assert!(!group.store(other).is_leader() && group.store(other).status().role != ursa_store::RaftRole::Leader);
    // The two nodes that kept their data folders still have all acknowledged writes.
    group.node(leader).start().await.unwrap();
    assert_eq!(value(&group.store(other).read().await.unwrap(), "a"), Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn second_node_with_the_same_id_is_rejected() {
    let group = RaftTestGroup::of_three().await;
    write(group.store(1), "a", 1).await.unwrap();
    // Start a second process with the id of node 3, but with its own data folder.
    let mut config = group.nodes[&3].config.clone();
    let dir = tempfile::tempdir().unwrap();
    config.data_dir = dir.path().join("fresh");
    let address = network::next_address();
    let disk = group.nodes[&3].disk.clone();
    let mut twin = RaftTestNode {
        config,
        disk,
        address,
        others: axum::Router::new(),
        running: None,
    };
    twin.start().await.unwrap();
    let text = stopped(&twin).await;
    assert!(text.contains("node 3 with another data folder"), "{text}");
    twin.kill().await;
    // The original node 3 still works.
    write(group.store(3), "a", 2).await.unwrap();
    // A second process cannot open the data folder of node 3, because the folder is locked.
    let mut config = group.nodes[&3].config.clone();
    let tasks = ursa_runtime::TaskGroup::new();
    let error = Store::open(config.clone(), twin.disk.clone(), &tasks).await.unwrap_err();
    assert!(matches!(error, StoreOpenError::Folder(folder::Error::Locked(_))), "{error}");
    // A second process runs on a copy of the data folder. The group cannot tell which process is the original, but it never accepts both.
    config.data_dir = dir.path().join("copy");
    copy(&group.folder(3), &config.data_dir);
    twin.config = config;
    twin.start().await.unwrap();
    let text = stopped(&group.nodes[&3]).await;
    assert!(text.contains("in one place only"), "{text}");
    twin.kill().await;
    write(group.store(1), "a", 3).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_data_folder_or_missing_log_fails_startup() {
    let mut group = RaftTestGroup::of_three().await;
    group.node(3).kill().await;
    let version = group.folder(3).join("VERSION");
    std::fs::write(&version, "9\n").unwrap();
    let error = group.node(3).start().await.unwrap_err();
    assert!(
        matches!(&error, StoreOpenError::Folder(folder::Error::Newer { found: 9, .. })) && error.to_string().contains("run the version"),
        "{error}"
    );
    std::fs::write(&version, "2\n").unwrap();
    let log = group.folder(3).join("log");
    std::fs::rename(&log, group.folder(3).join("aside")).unwrap();
    let error = group.node(3).start().await.unwrap_err();
    assert!(matches!(&error, StoreOpenError::LogLost { .. }), "{error}");
    std::fs::remove_dir_all(&log).ok();
    std::fs::rename(group.folder(3).join("aside"), &log).unwrap();
    group.node(3).start().await.unwrap();
    write(group.store(3), "a", 1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_folder_copy_is_rejected_however_often_it_starts() {
    let mut group = RaftTestGroup::of_three().await;
    write(group.store(1), "a", 1).await.unwrap();
    group.level().await;
    group.node(3).kill().await;
    let backup = group.folder(3).with_extension("backup");
    copy(&group.folder(3), &backup);
    // Restart node 3 on its original folder, so that it acknowledges log entries that the backup copy does not have.
    group.node(3).start().await.unwrap();
    write(group.store(3), "a", 2).await.unwrap();
    for other in [1, 2] {
        wait::until("it has met all", async || group.store(3).status().peers[&other].answered_ago).await;
    }
    group.node(3).kill().await;
    let lost = group.folder(3).with_extension("original");
    std::fs::rename(group.folder(3), &lost).unwrap();
    std::fs::rename(&backup, group.folder(3)).unwrap();
    for start in 0..5 {
        group.node(3).start().await.unwrap();
        let text = stopped(&group.nodes[&3]).await;
        assert!(text.contains("a restored backup"), "start {start}: {text}");
        group.node(3).kill().await;
    }
    // No data was harmed, and the group still accepts the original node.
    write(group.store(1), "a", 3).await.unwrap();
    assert!([1, 2].iter().all(|id| group.nodes[id].tasks().stop_reason().is_none()));
    std::fs::rename(group.folder(3), &backup).unwrap();
    std::fs::rename(&lost, group.folder(3)).unwrap();
    group.node(3).start().await.unwrap();
    write(group.store(3), "a", 4).await.unwrap();
    group.level().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn non_member_with_a_cluster_certificate_is_rejected() {
    use axum::routing::post;
    use tower::Service;

    let mut group = RaftTestGroup::new(3, patient());
    let stranger = network::next_address();
    // Configure a fourth node that knows all members, but that no member knows.
    let mut config = group.nodes[&3].config.clone();
    let dir = tempfile::tempdir().unwrap();
    (config.node_id, config.data_dir) = (4, dir.path().join("4"));
    let cluster = config.cluster.as_mut().unwrap();
    cluster.members.insert(4, stranger.to_string());
    cluster.tls = tokio::sync::watch::channel(std::sync::Arc::new(group.ca.tls(4))).1;
    for id in 1..=3 {
        group.node(id).others = axum::Router::new().route("/other.Service/Call", post(|| async { "in" }));
    }
    group.start_all().await;
    write(group.store(1), "a", 1).await.unwrap();
    let disk = group.nodes[&3].disk.clone();
    let mut node = RaftTestNode {
        config,
        disk,
        address: stranger,
        others: axum::Router::new(),
        running: None,
    };
    node.start().await.unwrap();
    let refused = |refusal: &PeerCallRejection| *refusal == PeerCallRejection::NotMember { node: 4, here: 1 };
    let text = problem(node.store(), 1, refused).await;
    assert!(text.contains("add it to the group first"), "{text}");
    assert!(!node.store().status().admitted);
    let known = std::fs::read_to_string(group.folder(1).join("peers.json")).unwrap();
    assert!(known.contains("\"3\"") && !known.contains("\"4\""), "{known}");
    // The other gRPC services on the cluster listener also reject the unknown node.
    let call = |store: Store| async move {
        let mut channel = store.peers().unwrap().channel(1);
        std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
        let request = http::Request::post("http://node/other.Service/Call").body(tonic::body::Body::empty());
        channel.call(request.unwrap()).await.unwrap()
    };
    let answer = call(node.store().clone()).await;
    assert_eq!(answer.headers()["grpc-status"], "7");
    let text = answer.headers()["grpc-message"].to_str().unwrap();
    assert!(text.contains("node 4 is not a member"), "{text}");
    let answer = call(group.store(2).clone()).await;
    assert!(
        answer.status().is_success() && !answer.headers().contains_key("grpc-status"),
        "a member gets in: {answer:?}"
    );
    node.kill().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn founders_with_different_member_lists_do_not_bootstrap() {
    let mut group = RaftTestGroup::new(3, patient());
    let right = group.nodes[&2].config.cluster.as_ref().unwrap().members.clone();
    let mut wrong = right.clone();
    wrong.insert(3, "127.0.0.1:1".to_owned());
    group.node(2).config.cluster.as_mut().unwrap().members = wrong;
    group.node(2).config.cluster.as_mut().unwrap().dial = BTreeMap::from([(3, right[&3].clone())]);
    group.start_all().await;
    for (id, other) in [(1, 2), (2, 1), (3, 2)] {
        let which = |refusal: &PeerCallRejection| matches!(refusal, PeerCallRejection::OtherMembers { .. });
        let text = problem(group.store(id), other, which).await;
        assert!(text.contains("3=127.0.0.1:1") && text.contains("the same list"), "{text}");
    }
    for id in 1..=3 {
        assert!(
            !StoreTestProbe(group.store(id)).is_founded() && !group.store(id).status().admitted,
            "node {id}"
        );
    }
    // With a correct list of members, the nodes form the group.
    group.node(2).kill().await;
    group.node(2).config.cluster.as_mut().unwrap().members = right;
    group.node(2).start().await.unwrap();
    write(group.store(2), "a", 1).await.unwrap();
    group.level().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_peers_file_fails_startup() {
    let mut group = RaftTestGroup::of_three().await;
    write(group.store(1), "a", 1).await.unwrap();
    group.node(3).kill().await;
    let (peers, aside) = (group.folder(3).join("peers.json"), group.folder(3).join("aside"));
    std::fs::rename(&peers, &aside).unwrap();
    let error = group.node(3).start().await.unwrap_err();
    assert!(matches!(&error, StoreOpenError::PeersLost { .. }), "{error}");
    assert!(error.to_string().contains("restore that file") && !peers.exists(), "{error}");
    std::fs::rename(&aside, &peers).unwrap();
    group.node(3).start().await.unwrap();
    write(group.store(3), "a", 2).await.unwrap();
}
