//! A data folder of an earlier version must open with all its data. `fixtures/folder-1` was written and cleanly closed by version 0.1.0.
//! Never regenerate it: a version that cannot read it must not be released.
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ursa_runtime::tasks::TaskGroup;
use ursa_state::WriteOp;
use ursa_store::disk::RealDisk;
use ursa_store::testing::changeset;
use ursa_store::{Store, StoreConfig};

use crate::group::misuse::copy;
use crate::support::{key, value, write};

fn fixture() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/folder-1")
}

async fn open(dir: &Path) -> Store {
    Store::open(StoreConfig::new(dir, 1), Arc::new(RealDisk), &TaskGroup::new())
        .await
        .unwrap()
}

async fn snapshot(store: &Store) {
    let applied = store.status().applied;
    store.snapshot().await.unwrap();
    ursa_test_kit::wait::until("there is a snapshot", async || store.status().snapshot >= applied).await;
}

/// Writes a fixture folder. Run it once for each new format:
/// `cargo test -p ursa-store --test it -- --ignored write_fixture_folder_for_later_versions`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "makes the fixture"]
async fn write_fixture_folder_for_later_versions() {
    assert!(!fixture().exists(), "it stays as it is");
    let store = open(&fixture()).await;
    for n in 1..=40 {
        write(&store, &format!("m{}", n % 4), n).await.unwrap();
        if n % 15 == 0 {
            snapshot(&store).await;
        }
    }
    store
        .propose(changeset(1_700_000_001_000, vec![WriteOp::delete(key("m0"))]))
        .await
        .unwrap();
    store.shutdown().await.unwrap();
    std::fs::remove_dir_all(fixture().join("local")).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn data_folder_of_an_earlier_version_opens_completely() {
    let dir = tempfile::tempdir().unwrap();
    copy(&fixture(), dir.path());
    // git does not store file modes.
    std::fs::set_permissions(dir.path().join("encryption.key"), std::fs::Permissions::from_mode(0o600)).unwrap();
    let store = open(dir.path()).await;
    let view = store.view();
    let values = ["m0", "m1", "m2", "m3"].map(|name| value(&view, name));
    assert_eq!(values, [None, Some(37), Some(38), Some(39)]);
    let changes: Vec<_> = view.changes_since(view.floor()).unwrap().cloned().collect();
    assert_eq!(changes.len(), 41);
    let revision = view.revision();
    assert!(write(&store, "m0", 50).await.unwrap() > revision);
    store.shutdown().await.unwrap();
    let store = open(dir.path()).await;
    assert_eq!(value(&store.view(), "m0"), Some(50));
    store.shutdown().await.unwrap();
}
