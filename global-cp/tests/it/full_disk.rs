//! Tests a file system that is really full. Reads must continue, and writes must be refused with a message that says what to do.
//! Once there is room, writes must succeed without a restart.
//!
//! `make chaos SCENARIO=disks` tests other disk faults with a preloaded library, which cannot imitate the kernel at the last free byte.

use std::path::PathBuf;

use crate::nodes::{GlobalTestCluster, init};
use serde_json::json;
use ursa_test_kit::wait;

/// Size of the file system in MiB. The Raft log reserves 16 MiB of it.
const SIZE: u32 = 64;

/// Writes a large resource. About thirty such writes use up the space that the log has preallocated.
async fn put(cluster: &GlobalTestCluster, name: &str) -> Option<(u16, String)> {
    let document = json!({"type": "Secret", "mesh": "m", "name": name, "data": "AAAA".repeat(16 << 10)});
    let answer = cluster.call(1, "PUT", &format!("/meshes/m/secrets/{name}"), Some(&document)).await;
    answer.map(|(status, body)| (status, body.to_string()))
}

async fn are_there(cluster: &GlobalTestCluster, names: &[String]) {
    for name in names {
        let secret = cluster.get(1, &format!("/meshes/m/secrets/{name}")).await;
        assert_eq!(secret["name"], json!(name));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_blocks_only_writes_until_space_is_freed() {
    init();
    let mut cluster = GlobalTestCluster::prepare(1);
    if !cluster.start_on_small_disk(1, SIZE) {
        ursa_test_kit::skip("this user may not mount a file system of their own (`unshare --mount`)");
        return;
    }
    cluster.ready(1).await;
    let mesh = json!({"type": "Mesh", "name": "m", "skipCreatingInitialPolicies": ["*"]});
    assert!(matches!(cluster.call(1, "PUT", "/meshes/m", Some(&mesh)).await, Some((201, _))));
    assert!(matches!(put(&cluster, "before").await, Some((201, _))));
    // A new feature level needs room for a file, and later writes wait for it.
    wait::until("the feature level has risen", async || {
        cluster.get(1, "/cluster").await["featureLevel"].as_u64() >= Some(3)
    })
    .await;

    // Access the file through the node's `/proc/PID/root`, because the file system is mounted only in the node's mount namespace.
    let ballast: PathBuf = cluster.inside(1, "data1/ballast");
    let error = std::fs::write(&ballast, vec![1; (SIZE as usize) << 20]).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    let (mut accepted, mut refused) = (vec!["before".to_owned()], None);
    wait::until("a write is refused", async || {
        let name = format!("s{}", accepted.len());
        match put(&cluster, &name).await {
            Some((201, _)) => accepted.push(name),
            Some((507, why)) => refused = Some(why),
            other => panic!("{other:?}"),
        }
        refused.is_some()
    })
    .await;
    let why = refused.unwrap();
    assert!(why.contains("No space left") || why.contains("room"), "{why}");
    are_there(&cluster, &accepted).await;
    assert!(cluster.get_plain(1, "/healthy").await.is_some_and(|(status, _)| status == 200));

    std::fs::remove_file(&ballast).unwrap();
    wait::until("writes go on by themselves", async || {
        matches!(put(&cluster, "after").await, Some((200 | 201, _)))
    })
    .await;
    accepted.push("after".to_owned());
    are_there(&cluster, &accepted).await;
    assert_eq!(cluster.stop(1).await, 0, "it ends in order");
}
