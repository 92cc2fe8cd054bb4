//! Tests of a store in memory: proposals, reads and refusals.
use std::sync::Arc;
use std::time::Duration;

use ursa_runtime::lease::Deadline;
use ursa_runtime::tasks::{ProcessStopReason, TaskGroup};
use ursa_state::{HistoryId, WriteOpError, WritePrecondition};
use ursa_test_kit::patience;

use super::{key, picture, put, put_expecting, set, value, write};
use crate::disk::FileSystem;
use crate::testing::{SimDisk, changeset, in_memory, on_disk};
use crate::{Error, RaftRole, RaftTimings, Store, StoreConfig};

#[tokio::test]
async fn first_start_becomes_leader_of_a_new_history() {
    let store = in_memory(&TaskGroup::new()).await;
    let status = store.status();
    assert_eq!((status.role, status.leader, status.recovered), (RaftRole::Leader, Some(1), true));
    assert_ne!(status.history, HistoryId::default());
    let other = in_memory(&TaskGroup::new()).await;
    assert_ne!(status.history, other.status().history);
}

#[tokio::test(start_paused = true)]
async fn write_is_visible_at_once_without_any_timer() {
    let start = tokio::time::Instant::now();
    let store = in_memory(&TaskGroup::new()).await;
    let mut views = store.subscribe();
    views.mark_unchanged();
    let revision = write(&store, "a", 1).await.unwrap();
    assert_eq!(store.view().revision(), revision);
    assert!(views.has_changed().unwrap());
    assert_eq!(value(&views.borrow_and_update(), "a"), Some(1));
    assert_eq!(value(&store.read().await.unwrap(), "a"), Some(1));
    let next = write(&store, "a", 2).await.unwrap();
    assert!(next > revision);
    assert_eq!(tokio::time::Instant::now(), start, "no timer is on the way of a write");
}

#[tokio::test]
async fn revisions_can_be_waited_for() {
    let store = in_memory(&TaskGroup::new()).await;
    let first = write(&store, "a", 1).await.unwrap();
    let view = store.wait_applied(first, Deadline::after(Duration::ZERO)).await.unwrap();
    assert_eq!(view.revision(), first);
    let waiting = tokio::spawn({
        let store = store.clone();
        async move { store.wait_applied(first + 1, Deadline::after(patience::deadline())).await }
    });
    write(&store, "a", 2).await.unwrap();
    assert_eq!(value(&waiting.await.unwrap().unwrap(), "a"), Some(2));
    let error = store
        .wait_applied(first + 100, Deadline::after(Duration::from_millis(5)))
        .await
        .unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
}

#[tokio::test]
async fn refusals_say_why_and_change_nothing() {
    let store = in_memory(&TaskGroup::new()).await;
    let revision = write(&store, "a", 1).await.unwrap();
    let before = picture(&store.view());
    let set = changeset(1, vec![put("b", 1), put_expecting("a", 2, WritePrecondition::Absent)]);
    match store.propose(set.clone()).await.unwrap_err() {
        Error::Rejected {
            op: 1,
            reason: WriteOpError::Exists(refused),
            revision: at,
        } => assert_eq!((refused, at), (key("a"), revision)),
        error => panic!("{error}"),
    }
    assert!(
        matches!(store.propose(set).await.unwrap_err(), Error::Rejected { op: 1, .. }),
        "the same answer for the same request"
    );
    let large = changeset(1, (0..40_000).map(|n| put(&format!("m{n}"), n)).collect());
    assert!(matches!(store.propose(large).await.unwrap_err(), Error::TooLarge { limit, .. } if limit == 3 << 20));
    let mut deep = serde_json::json!(1);
    (0..200).for_each(|_| deep = serde_json::json!([deep]));
    let mut op = put("deep", 1);
    if let ursa_state::WriteOp::Put(put) = &mut op {
        put.spec = deep;
    }
    let error = store.propose(changeset(1, vec![op])).await.unwrap_err();
    assert!(matches!(&error, Error::Invalid(_)) && !error.is_retryable(), "{error}");
    assert_eq!(picture(&store.view()), before);
}

#[tokio::test]
async fn retry_gets_the_first_result() {
    let disk = SimDisk::new(1);
    let store = on_disk(&disk, &TaskGroup::new()).await.unwrap();
    let set = set("a", 1);
    let first = store.propose(set.clone()).await.unwrap();
    write(&store, "a", 2).await.unwrap();
    assert_eq!(store.propose(set.clone()).await.unwrap(), first);
    assert_eq!(value(&store.view(), "a"), Some(2));
    let store = on_disk(&disk.power_loss(), &TaskGroup::new()).await.unwrap();
    assert_eq!(store.propose(set).await.unwrap(), first, "also after a restart");
}

#[tokio::test]
async fn concurrent_proposals_share_syncs() {
    let disk = SimDisk::new(1);
    let store = on_disk(&disk, &TaskGroup::new()).await.unwrap();
    let before = disk.syncs();
    let writers: Vec<_> = (0..500)
        .map(|n| {
            let store = store.clone();
            tokio::spawn(async move { write(&store, &format!("m{}", n % 50), n).await.unwrap() })
        })
        .collect();
    let mut revisions = Vec::new();
    for writer in writers {
        revisions.push(writer.await.unwrap());
    }
    revisions.sort_unstable();
    revisions.dedup();
    assert_eq!(revisions.len(), 500);
    let syncs = disk.syncs() - before;
    assert!(syncs < 100, "{syncs} syncs for 500 proposals");
}

#[tokio::test]
async fn disk_that_fails_stops_the_process() {
    let (disk, tasks) = (SimDisk::new(1), TaskGroup::new());
    let store = on_disk(&disk, &tasks).await.unwrap();
    let acknowledged = write(&store, "a", 1).await.unwrap();
    disk.fail_sync_in(0);
    let error = write(&store, "a", 2).await.unwrap_err();
    assert!(matches!(error, Error::Unknown(_) | Error::Stopped(_)), "{error}");
    tasks.cancel_token().cancelled().await;
    let reason = tasks.stop_reason();
    assert!(
        matches!(&reason, Some(ProcessStopReason::Failed { task, error }) if task == "store" && error.contains("input/output error")),
        "{reason:?}"
    );
    let error = write(&store, "a", 3).await.unwrap_err();
    assert!(matches!(error, Error::Stopped(_)) && !error.is_retryable(), "{error}");
    assert_eq!(store.status().role, RaftRole::Stopped);
    let store = on_disk(&disk.power_loss(), &TaskGroup::new()).await.unwrap();
    assert!(store.view().revision() >= acknowledged);
    assert_ne!(value(&store.view(), "a"), Some(3));
}

#[tokio::test]
async fn after_a_shutdown_the_store_is_closed_and_can_be_opened_again() {
    let (disk, tasks) = (SimDisk::new(1), TaskGroup::new());
    let store = on_disk(&disk, &tasks).await.unwrap();
    write(&store, "a", 1).await.unwrap();
    let before = picture(&store.view());
    store.shutdown().await.unwrap();
    store.shutdown().await.unwrap();
    assert!(matches!(write(&store, "a", 2).await.unwrap_err(), Error::Stopped(_)));
    assert!(matches!(store.read().await.unwrap_err(), Error::Stopped(_)));
    tasks.idle().await;
    assert_eq!(tasks.stop_reason(), None, "a store that was closed stops nothing");
    let store = on_disk(&disk, &TaskGroup::new()).await.unwrap();
    assert_eq!(picture(&store.view()), before);
}

#[tokio::test]
async fn node_waiting_to_join_does_not_bootstrap_a_group() {
    let config = StoreConfig {
        first_start: crate::FirstStartMode::WaitToBeAdded,
        ..StoreConfig::new("/node", 2)
    };
    let store = Store::open(config, Arc::new(SimDisk::new(1)), &TaskGroup::new()).await.unwrap();
    assert_eq!((store.status().role, store.status().recovered), (RaftRole::Learner, false));
    assert!(matches!(
        write(&store, "a", 1).await.unwrap_err(),
        Error::NotLeader { leader: None, .. }
    ));
}

/// If a number changed in its last digit when it is stored, replicas would differ, and every resource with such a number would look
/// changed.
#[tokio::test]
async fn floats_survive_the_log_and_a_snapshot_to_the_last_bit() {
    let disk = SimDisk::new(1);
    let store = on_disk(&disk, &TaskGroup::new()).await.unwrap();
    let numbers = [
        0.1 + 0.2,
        5e-324,
        2.225_073_858_507_201e-308,
        f64::MAX,
        -1.0 / 3.0,
        1e21,
        123_456.789e-7,
        9_007_199_254_740_993.0,
        8.41,
        0.000_001,
    ];
    let spec = serde_json::json!({ "n": 1, "floats": numbers });
    let text = spec.to_string();
    let mut op = put("a", 1);
    if let ursa_state::WriteOp::Put(put) = &mut op {
        put.spec = spec;
    }
    store.propose(changeset(1, vec![op.clone()])).await.unwrap();
    let before = picture(&store.view());
    let spec_of = |store: &Store| store.view().get(&key("a")).unwrap().spec.to_string();
    assert_eq!(spec_of(&store), text);
    // Restart after a power loss, so that the values are read from the log.
    let mut disk = disk.power_loss();
    let mut store = on_disk(&disk, &TaskGroup::new()).await.unwrap();
    assert_eq!((spec_of(&store), picture(&store.view()) == before), (text.clone(), true));
    // Restart twice from a snapshot. The second snapshot is made from a state that was itself loaded from a snapshot.
    for n in 2..4 {
        store.snapshot().await.unwrap();
        let applied = store.status().applied;
        let taken = store.inner().raft.wait(Some(patience::deadline()));
        let covers = |index: Option<u64>| index >= applied;
        taken
            .metrics(|metrics| covers(metrics.snapshot.as_ref().map(|id| id.index)), "a snapshot")
            .await
            .unwrap();
        disk = disk.power_loss();
        store = on_disk(&disk, &TaskGroup::new()).await.unwrap();
        assert_eq!((spec_of(&store), picture(&store.view()) == before), (text.clone(), true));
        let same = store.propose(changeset(n, vec![op.clone()])).await.unwrap();
        assert_eq!(same.results, [ursa_state::WriteOpResult::Unchanged]);
    }
}

#[tokio::test]
async fn snapshots_are_taken_and_the_log_is_purged_behind_the_older() {
    let disk = SimDisk::new(1);
    let config = StoreConfig {
        timings: RaftTimings {
            snapshot_every: 20,
            ..RaftTimings::default()
        },
        ..StoreConfig::new("/node", 1)
    };
    let store = Store::open(config.clone(), Arc::new(disk.clone()), &TaskGroup::new())
        .await
        .unwrap();
    for n in 0..100 {
        write(&store, &format!("m{}", n % 7), n).await.unwrap();
    }
    let purged = store.inner().raft.wait(Some(patience::deadline()));
    purged
        .metrics(|metrics| metrics.purged.is_some(), "two snapshots and a purge")
        .await
        .unwrap();
    let status = store.status();
    assert!(status.purged < status.snapshot, "{status:?}");
    let before = picture(&store.view());
    drop(store);
    let disk = disk.power_loss();
    let newest = disk
        .list(std::path::Path::new("/node/snapshots"))
        .unwrap()
        .into_iter()
        .rfind(|name| name.ends_with(".snap"))
        .unwrap();
    let store = Store::open(config.clone(), Arc::new(disk.clone()), &TaskGroup::new())
        .await
        .unwrap();
    assert_eq!(picture(&store.view()), before);
    drop(store);
    // The newest snapshot is damaged. The older one and the log give the same state.
    let disk = disk.power_loss();
    let path = std::path::Path::new("/node/snapshots").join(newest);
    disk.damage(&path, |bytes| bytes[200] ^= 1).unwrap();
    let store = Store::open(config.clone(), Arc::new(disk.clone()), &TaskGroup::new())
        .await
        .unwrap();
    assert_eq!(picture(&store.view()), before);
    drop(store);
    // Without any snapshot, the entries before the start of the log are missing. Opening the store reports this gap.
    let disk = disk.power_loss();
    for name in disk.list(std::path::Path::new("/node/snapshots")).unwrap() {
        disk.remove(&std::path::Path::new("/node/snapshots").join(name)).unwrap();
    }
    let error = Store::open(config, Arc::new(disk), &TaskGroup::new()).await.unwrap_err();
    assert!(matches!(error, crate::StoreOpenError::Gap { .. }), "{error}");
}
