//! Tests the watches that report only some changes.
use std::sync::Arc;

use ursa_model::Kind;

use crate::support::nodes::RaftTestGroup;
use crate::support::{value, write};

#[tokio::test(flavor = "multi_thread")]
async fn watch_wakes_only_for_its_kinds_and_always_has_the_newest_view() {
    let mut group = RaftTestGroup::of_three().await;
    let id = group.leader().await % 3 + 1;
    let store = group.store(id).clone();
    write(&store, "n", 1).await.unwrap();
    let (meshes, mut secrets) = (store.subscribe_to(&[Kind::Mesh]), store.subscribe_to(&[Kind::Secret]));
    let before = store.status().bytes;
    write(&store, "other", 2).await.unwrap();
    assert!(meshes.has_changed().unwrap() && !secrets.has_changed().unwrap());
    assert_eq!(value(&secrets.borrow(), "other"), Some(2));
    assert!(store.status().bytes > before, "the size counts a write before it is answered");
    group.node(id).kill().await;
    drop(store);
    assert!(secrets.changed().await.is_err(), "the watch ends with the store");
}

#[tokio::test(flavor = "multi_thread")]
async fn new_leader_frees_compacted_history() {
    let mut group = RaftTestGroup::of_three().await;
    let first = group.leader().await;
    write(group.store(first), "n", 1).await.unwrap();
    group.level().await;
    // An election wakes the tasks that follow the members, which then read the store.
    group.node(first).kill().await;
    let store = group.store(group.leader().await);
    write(store, "other", 1).await.unwrap();
    let old = Arc::downgrade(store.view().list(Kind::Mesh).next().unwrap());
    store.compact(write(store, "n", 2).await.unwrap()).await.unwrap();
    group.wait("the old value is freed", || old.upgrade().is_none().then_some(())).await;
}
