//! Tests of a disk that refuses writes for a while: reads continue, writes fail with an error that says what to do, and everything recovers
//! by itself.
use std::io::ErrorKind;
use std::sync::Arc;

use ursa_runtime::tasks::TaskGroup;
use ursa_store::disk::SimDisk;
use ursa_store::testing::{StoreTestProbe, changeset};
use ursa_store::{Error, Store, StoreConfig};
use ursa_test_kit::wait;

use crate::support::{value, write};

/// Opens a store with small log files, so that little space is preallocated.
async fn open(disk: &SimDisk, tasks: &TaskGroup) -> Store {
    let mut config = StoreConfig::new("/node", 1);
    (config.log.segment_bytes, config.log.room_bytes) = (16 << 10, 2 << 10);
    Store::open(config, Arc::new(disk.clone()), tasks).await.unwrap()
}

fn no_space(error: &Error) {
    assert!(matches!(error, Error::NoSpace(_)) && error.is_retryable(), "{error}");
    assert!(
        error.to_string().contains("make room") && error.to_string().contains("/node"),
        "{error}"
    );
}

#[tokio::test]
async fn full_disk_is_detected_before_any_outcome_is_unknown() {
    let (disk, tasks) = (SimDisk::new(1), TaskGroup::new());
    let store = open(&disk, &tasks).await;
    write(&store, "a", 0).await.unwrap();
    disk.refuse(Some(ErrorKind::StorageFull));
    let (mut last, mut error) = (0, None);
    while error.is_none() {
        match write(&store, "a", last + 1).await {
            Ok(_) => last += 1,
            Err(refused) => error = Some(refused),
        }
    }
    no_space(&error.unwrap());
    assert!(last > 0, "what has its space already can be used");
    assert_eq!(value(&store.read().await.unwrap(), "a"), Some(last));
    assert!(store.status().disk_refuses.is_some());
    disk.refuse(None);
    wait::until("nobody has to write for it to be found out", async || {
        store.refusing().is_none().then_some(())
    })
    .await;
    write(&store, "a", 1000).await.unwrap();
    assert_eq!(
        (value(&store.view(), "a"), StoreTestProbe(&store).why_stopped()),
        (Some(1000), None)
    );
    drop(store);
    let store = open(&disk.power_loss(), &tasks).await;
    assert_eq!(value(&store.view(), "a"), Some(1000));
}

#[tokio::test]
async fn pending_write_completes_when_the_disk_becomes_writable() {
    let (disk, tasks) = (SimDisk::new(1), TaskGroup::new());
    let store = open(&disk, &tasks).await;
    write(&store, "a", 1).await.unwrap();
    disk.refuse(Some(ErrorKind::ReadOnlyFilesystem));
    // The store does not know yet that the disk refuses writes. So it accepts this write, whose outcome stays unknown for now.
    let first = tokio::spawn({
        let store = store.clone();
        async move { write(&store, "a", 2).await }
    });
    wait::until("the store knows", async || store.refusing()).await;
    no_space(&write(&store, "a", 3).await.unwrap_err());
    assert_eq!(
        value(&store.read().await.unwrap(), "a"),
        Some(1),
        "it is not counted before it is written"
    );
    store.snapshot().await.unwrap();
    disk.refuse(None);
    first.await.unwrap().unwrap();
    write(&store, "a", 4).await.unwrap();
    wait::until("the snapshot is written, too", async || store.status().snapshot).await;
    assert_eq!((value(&store.view(), "a"), StoreTestProbe(&store).why_stopped()), (Some(4), None));
    drop(store);
    let store = open(&disk.power_loss(), &tasks).await;
    assert_eq!(value(&store.view(), "a"), Some(4));
}

#[tokio::test]
async fn store_at_its_size_limit_accepts_deletes_but_no_growth() {
    let (disk, tasks) = (SimDisk::new(1), TaskGroup::new());
    let mut config = StoreConfig::new("/node", 1);
    config.max_bytes = 1000;
    let store = Store::open(config, Arc::new(disk.clone()), &tasks).await.unwrap();
    let mut n = 0;
    let (bytes, growth) = loop {
        n += 1;
        let before = store.status().bytes;
        match write(&store, &format!("m{n}"), n).await {
            Ok(_) => wait::until("it is counted", async || (store.status().bytes > before).then_some(())).await,
            Err(Error::Full { bytes, growth, limit }) => {
                assert_eq!(limit, 1000);
                break (bytes, growth);
            }
            Err(other) => panic!("{other}"),
        }
    };
    assert!(n > 2 && bytes <= 1000 && bytes + growth > 1000, "{n}: {bytes} and {growth}");
    let error = write(&store, "more", 1).await.unwrap_err();
    assert!(error.to_string().contains("store.max_bytes") && error.is_retryable(), "{error}");
    write(&store, "m1", 9).await.expect("what does not grow is taken");
    assert_eq!(value(&store.read().await.unwrap(), "m1"), Some(9));
    store
        .propose(changeset(1, vec![ursa_state::WriteOp::delete(crate::support::key("m1"))]))
        .await
        .expect("and so are deletes");
    wait::until("there is room", async || (store.status().bytes < bytes).then_some(())).await;
    write(&store, "more", 1).await.unwrap();
    assert!(store.status().bytes <= 1000 || store.status().bytes == bytes);
}

#[tokio::test]
async fn changeset_may_be_as_long_as_its_limit_and_no_longer() {
    let (disk, tasks) = (SimDisk::new(1), TaskGroup::new());
    let set = crate::support::set("a", 1);
    let exact = ursa_store::codec::RaftProposal::new(&ursa_state::StoreCommand::Change(set.clone()))
        .unwrap()
        .size();
    for (limit, fits) in [(exact, true), (exact - 1, false)] {
        let mut config = StoreConfig::new("/node", 1);
        config.max_changeset_bytes = limit;
        let store = Store::open(config, Arc::new(disk.clone()), &tasks).await.unwrap();
        match store.propose(set.clone()).await {
            Ok(_) => assert!(fits),
            Err(Error::TooLarge { bytes, limit: told }) => assert_eq!((fits, bytes, told), (false, exact, limit)),
            Err(other) => panic!("{other}"),
        }
        store.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn store_with_a_read_only_disk_can_be_closed() {
    let (disk, tasks) = (SimDisk::new(1), TaskGroup::new());
    let store = open(&disk, &tasks).await;
    write(&store, "a", 1).await.unwrap();
    disk.refuse(Some(ErrorKind::ReadOnlyFilesystem));
    let unsure = tokio::spawn({
        let store = store.clone();
        async move { write(&store, "a", 2).await }
    });
    wait::until("the store knows", async || store.refusing()).await;
    assert!(store.shutdown().await.is_err(), "what waited was not written");
    assert!(matches!(unsure.await.unwrap(), Err(Error::Unknown(_))));
    disk.refuse(None);
    let store = open(&disk.process_kill(), &tasks).await;
    assert_eq!(value(&store.view(), "a"), Some(1));
}

#[tokio::test]
async fn log_size_triggers_a_snapshot_before_the_entry_count_does() {
    let (disk, tasks) = (SimDisk::new(1), TaskGroup::new());
    let store = Store::open(StoreConfig::new("/node", 1), Arc::new(disk.clone()), &tasks)
        .await
        .unwrap();
    let mut n = 0;
    // A snapshot must be taken because of the log's size, long before the usual number of entries.
    while store.status().snapshot.is_none() {
        n += 1;
        assert!(n < 100, "no snapshot");
        let text = serde_json::json!({ "text": format!("{n} {}", "x".repeat(2_000_000)) });
        let mut set = crate::support::set("a", n);
        match &mut set.ops[0] {
            ursa_state::WriteOp::Put(put) => put.spec = text,
            other => panic!("{other:?}"),
        }
        store.propose(set).await.unwrap();
    }
    assert!(n > 60, "{n}");
}
