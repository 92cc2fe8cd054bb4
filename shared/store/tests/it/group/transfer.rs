//! Tests of snapshot transfers to a node that is far behind: interrupted, slow, and replaced by a newer snapshot.

use ursa_store::testing::{SnapshotFault, StoreTestProbe, changeset};
use ursa_test_kit::wait;

use crate::support::nodes::RaftTestGroup;
use crate::support::{key, value, write};

/// Size in bytes of a large test resource. It spans several chunks of a snapshot transfer.
const LARGE: usize = 400 << 10;

async fn write_large(group: &RaftTestGroup, leader: u64, name: &str, seed: u64) {
    // Data that does not compress.
    let text: String = (0..LARGE as u64 / 16)
        .map(|n| {
            format!(
                "{:016x}",
                (n + 1)
                    .wrapping_mul(seed.wrapping_mul(2_654_435_761) | 1)
                    .wrapping_mul(0x9E37_79B9_7F4A_7C15)
            )
        })
        .collect();
    let put = ursa_state::WriteOp::Put(ursa_state::PutOp {
        key: key(name),
        labels: Default::default(),
        spec: serde_json::json!({ "n": seed, "text": text }),
        status: None,
        owner: None,
        expect: ursa_state::WritePrecondition::Any,
    });
    let set = changeset(1_700_000_000_000, vec![put]);
    group.store(leader).propose(set).await.unwrap();
}

/// Makes a snapshot of the current state on these nodes.
async fn snapshot(group: &RaftTestGroup, at: &[u64]) {
    for id in at {
        let store = group.store(*id);
        let now = store.status().applied.unwrap();
        store.snapshot().await.unwrap();
        group
            .wait("a snapshot is made", || store.status().snapshot.filter(|at| *at >= now))
            .await;
    }
}

/// Starts three nodes, kills one follower, and writes so much that this follower needs a snapshot of about 2 MiB to catch up. Returns the
/// group, and the ids of the leader, the killed follower and the other follower.
async fn with_one_far_behind() -> (RaftTestGroup, u64, u64, u64) {
    let mut group = RaftTestGroup::of_three().await;
    write(group.store(1), "before", 1).await.unwrap();
    group.level().await;
    let leader = group.leader().await;
    let (away, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    group.node(away).kill().await;
    for n in 0..5 {
        write_large(&group, leader, &format!("m{n}"), n).await;
    }
    let behind = group.store(leader).status().applied.unwrap();
    for n in 0..2 {
        write(group.store(leader), "a", n).await.unwrap();
        snapshot(&group, &[leader, other]).await;
    }
    wait::until("the log is purged", async || {
        let purged = [leader, other].map(|id| group.store(id).status().purged);
        purged.into_iter().min().flatten().filter(|purged| *purged >= behind)
    })
    .await;
    (group, leader, away, other)
}

fn sent(group: &RaftTestGroup, id: u64) -> u64 {
    StoreTestProbe(group.store(id)).snapshot_bytes()
}

fn stop(group: &RaftTestGroup, id: u64, stop: Option<SnapshotFault>) {
    StoreTestProbe(group.store(id)).faults().stop_snapshots(stop);
}

/// Size of a node's newest snapshot. With encryption it is slightly more than what is sent.
fn size(group: &RaftTestGroup, id: u64) -> u64 {
    let files = std::fs::read_dir(group.folder(id).join("snapshots")).unwrap();
    let newest = files.map(|entry| entry.unwrap().path()).max().unwrap();
    std::fs::metadata(newest).unwrap().len()
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_transfer_resumes_where_it_stopped() {
    let (mut group, leader, away, _) = with_one_far_behind().await;
    let whole = size(&group, leader);
    assert!(whole > 3 << 18, "{whole} bytes");
    let at = whole / 2;
    stop(&group, leader, Some(SnapshotFault { at, breaks: true }));
    group.node(away).start().await.unwrap();
    let view = group.store(away).read().await.unwrap();
    assert_eq!((value(&view, "m4"), value(&view, "a")), (Some(4), Some(1)));
    let sent = sent(&group, leader);
    // No chunk is sent twice, not even the one at which the transfer broke.
    assert!(
        sent >= whole - whole / 50 && sent < whole + whole / 4,
        "{sent} bytes sent of {whole}"
    );
    // Wait, because the Raft core may keep the received snapshot file for a moment after it has installed the snapshot.
    wait::until("nothing is left aside", async || {
        let left = std::fs::read_dir(group.folder(away).join("snapshots")).unwrap();
        let mut left = left.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        left.all(|name| name.ends_with(".snap")).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_snapshot_receiver_blocks_no_other_node() {
    let (mut group, leader, away, other) = with_one_far_behind().await;
    stop(&group, leader, Some(SnapshotFault { at: 1, breaks: false }));
    group.node(away).start().await.unwrap();
    wait::until("the transfer has begun", async || (sent(&group, leader) > 0).then_some(())).await;
    let term = group.term();
    for n in 0..100 {
        write(group.store([leader, other][n % 2]), "b", n as u64).await.unwrap();
    }
    assert_eq!((group.term(), value(&group.store(away).view(), "m4")), (term, None));
    // New snapshots must not delete the snapshot file that is being sent, or the log entries that follow it.
    let on_its_way = size(&group, leader);
    for n in 0..3 {
        write_large(&group, leader, "late", n).await;
        snapshot(&group, &[leader, other]).await;
    }
    let before = sent(&group, leader);
    stop(&group, leader, None);
    let view = group.store(away).read().await.unwrap();
    assert_eq!((value(&view, "m4"), value(&view, "late")), (Some(4), Some(2)));
    let rest = sent(&group, leader) - before;
    assert!(rest <= on_its_way, "{rest} bytes, of a file of {on_its_way}: a single one was sent");
    group.level().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn different_snapshot_restarts_the_transfer() {
    let (mut group, leader, away, other) = with_one_far_behind().await;
    let whole = size(&group, leader);
    stop(
        &group,
        leader,
        Some(SnapshotFault {
            at: whole / 2,
            breaks: false,
        }),
    );
    group.node(away).start().await.unwrap();
    wait::until("half of it is there", async || (sent(&group, leader) >= whole / 2).then_some(())).await;
    // Kill the leader in the middle of the snapshot transfer. Before that, give the next leader a different snapshot.
    write_large(&group, leader, "more", 7).await;
    group.level_of(&[leader, other]).await;
    snapshot(&group, &[other]).await;
    let another = size(&group, other);
    group.node(leader).kill().await;
    let view = group.store(away).read().await.unwrap();
    assert_eq!((value(&view, "m4"), value(&view, "more")), (Some(4), Some(7)));
    assert!(
        sent(&group, other) >= another - another / 50,
        "{} of {another}",
        sent(&group, other)
    );
}
