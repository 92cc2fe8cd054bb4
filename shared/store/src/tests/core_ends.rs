//! Tests of a panic in the Raft core, and of a snapshot whose sender disconnects before the snapshot is installed.
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use ursa_runtime::tasks::{ProcessStopReason, TaskExitPolicy, TaskGroup};
use ursa_test_kit::wait;

use super::hooked::{DiskOperation, HookedDisk};
use super::nodes::RaftTestGroup;
use super::{value, write};
use crate::disk::{RealDisk, SimDisk};
use crate::log::PersistedVote;
use crate::raft::answers;
use crate::snapshot::RaftSnapshot;
use crate::{FirstStartMode, RaftRole, Store, StoreConfig};

/// openraft reports fatal errors, but not panics. The store must detect a panic by itself.
#[tokio::test(flavor = "multi_thread")]
async fn raft_core_panic_stops_an_idle_node() {
    let mut group = RaftTestGroup::of_three().await;
    let leader = group.leader().await;
    write(group.store(leader), "a", 1).await.unwrap();
    let store = group.store(leader).clone();
    let raft = store.inner().raft.clone();
    // The core panics while no store call is waiting for it.
    raft.external_request(|_| panic!("a defect, made by a test")).await.unwrap();
    wait::until("the store knows", async || store.why_stopped()).await;
    assert_eq!((store.status().role, store.status().leader), (RaftRole::Stopped, None));
    let reason = wait::until("the node stops", async || match group.nodes[&leader].tasks().stop_reason() {
        Some(ProcessStopReason::Failed { error, .. }) => Some(error),
        _ => None,
    });
    assert!(reason.await.contains("because of a bug"));
    assert!(!write(&store, "a", 2).await.unwrap_err().is_retryable());
    drop((store, raft));
    group.node(leader).kill().await;
    let other = group.leader_other_than(leader).await;
    write(group.store(other), "a", 3).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_store_names_the_cause_before_its_watches_close() {
    for seed in 0..50 {
        let (disk, tasks) = (Arc::new(SimDisk::new(seed)), TaskGroup::new());
        let store = Store::open(StoreConfig::new("/node", 1), disk, &tasks).await.unwrap();
        store.hold_watches(&tasks);
        for mut views in [store.subscribe(), store.subscribe_to(&[])] {
            tasks.spawn("watcher", TaskExitPolicy::Shutdown, |_| async move {
                while views.changed().await.is_ok() {}
            });
        }
        let raft = &store.inner().raft;
        raft.external_request(|_| panic!("a defect, made by a test")).await.unwrap();
        let reason = wait::until("the node stops", async || tasks.stop_reason()).await;
        assert!(
            matches!(&reason, ProcessStopReason::Failed { task, .. } if task == "store"),
            "{reason}"
        );
        wait::until("the watch closes", async || store.subscribe().has_changed().err()).await;
    }
}

/// A snapshot is still installed if the leader's call times out or disconnects while the snapshot is queued in the core.
#[tokio::test(flavor = "multi_thread")]
async fn snapshot_is_installed_even_if_its_sender_disconnects() {
    let (dir, tasks) = (tempfile::tempdir().unwrap(), TaskGroup::new());
    let first = Store::open(StoreConfig::new(dir.path().join("1"), 1), Arc::new(RealDisk), &tasks)
        .await
        .unwrap();
    write(&first, "a", 7).await.unwrap();
    first.snapshot().await.unwrap();
    let (_, newest) = wait::until("there is a snapshot", async || first.inner().snapshots.newest()).await;
    let bytes = crate::disk::read_all(&*newest.open().unwrap(), 1 << 20).unwrap();

    let (begun, go) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
    let (seen, may) = (begun.clone(), go.clone());
    let disk = Arc::new(HookedDisk::new(move |doing, path| {
        // A `.snap.new` file is created when the state machine writes its own copy of the received snapshot. Block the first such write
        // until the test sets `go`.
        let own = path.to_string_lossy().ends_with(".snap.new");
        if doing == DiskOperation::Create && own && seen.fetch_add(1, Ordering::SeqCst) == 0 {
            while !may.load(Ordering::SeqCst) {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        Ok(())
    }));
    let mut config = StoreConfig::new(dir.path().join("2"), 2);
    config.first_start = FirstStartMode::WaitToBeAdded;
    let store = Store::open(config, disk.clone(), &tasks).await.unwrap();
    let (file, path) = store.inner().snapshots.receiving().unwrap();
    file.write_at(0, &bytes).unwrap();
    let received = RaftSnapshot::aside(disk, path.clone(), file.clone());
    let by = PersistedVote {
        term: 9,
        node_id: 1,
        committed: true,
    };
    let raft = store.inner().raft.clone();
    let handler = tokio::spawn(async move { answers::install(&raft, by, received).await });
    wait::until("the state machine takes it in", async || {
        (begun.load(Ordering::SeqCst) == 1).then_some(())
    })
    .await;
    handler.abort();
    assert!(handler.await.unwrap_err().is_cancelled());
    go.store(true, Ordering::SeqCst);
    wait::until("it is installed", async || (value(&store.view(), "a") == Some(7)).then_some(())).await;
    assert_eq!(store.why_stopped(), None);
    wait::until("nothing is left aside", async || (!path.exists()).then_some(())).await;
}
