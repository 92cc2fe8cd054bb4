//! Tests of encryption for the whole store: nothing is readable on a disk, and key rotations can be interrupted at any point.
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use ursa_runtime::lease::{Deadline, within};
use ursa_runtime::tasks::TaskGroup;
use ursa_store::disk::{FileSystem, RealDisk};
use ursa_store::local::{LocalDbTable, LocalWriteBatch};
use ursa_store::testing::{SimDisk, on_disk};
use ursa_store::{EncryptionStatus, KeyId, Store, StoreConfig, StoreOpenError, seal};
use ursa_test_kit::patience;

use crate::support::{value, write};

/// All files of the node, by path.
fn files(disk: &SimDisk) -> BTreeMap<String, Vec<u8>> {
    let dirs = ["/node", "/node/log", "/node/snapshots"];
    let of = |dir: &str| disk.files(Path::new(dir)).unwrap_or_default();
    dirs.iter()
        .flat_map(|dir| of(dir).into_iter().map(move |(name, bytes)| (format!("{dir}/{name}"), bytes)))
        .collect()
}

fn holding(disk: &SimDisk, wanted: &[u8]) -> Vec<String> {
    let holds = |bytes: &[u8]| bytes.windows(wanted.len()).any(|window| window == wanted);
    files(disk)
        .into_iter()
        .filter(|(_, bytes)| holds(bytes))
        .map(|(name, _)| name)
        .collect()
}

/// Returns the files that contain this key id, in binary or as text.
fn naming(disk: &SimDisk, id: KeyId) -> Vec<String> {
    [holding(disk, &id.0), holding(disk, id.to_string().as_bytes())].concat()
}

async fn settled(store: &Store) -> EncryptionStatus {
    let mut status = store.watch_encryption();
    let settled = within(patience::deadline(), status.wait_for(|status| status.settled)).await;
    settled.expect("it settles in time").unwrap().clone()
}

async fn snapshot(store: &Store) {
    let applied = store.status().applied;
    store.snapshot().await.unwrap();
    let deadline = Deadline::after(patience::deadline());
    while store.status().snapshot < applied {
        assert!(!deadline.has_passed(), "no snapshot");
        tokio::task::yield_now().await;
    }
}

/// Fills the store: writes log entries, takes two snapshots, and writes more entries.
async fn filled(store: &Store) {
    for n in 0..12 {
        write(store, &format!("m{}", n % 5), n).await.unwrap();
        if n % 5 == 4 {
            snapshot(store).await;
        }
    }
}

#[tokio::test]
async fn disk_has_no_plaintext_and_rotation_removes_the_old_key() {
    let disk = SimDisk::new(1);
    let store = on_disk(&disk, &TaskGroup::new()).await.unwrap();
    filled(&store).await;
    let first = settled(&store).await;
    assert_eq!((first.old_keys.len(), first.log_files, first.snapshots), (0, 0, 0));
    let old = first.key.unwrap();
    let names = files(&disk);
    assert!(
        names.keys().filter(|name| name.ends_with(".snap")).count() == 2 && naming(&disk, old).len() >= 4,
        "{:?}",
        names.keys()
    );
    assert_eq!(holding(&disk, b"xxxxxxxx"), Vec::<String>::new());
    let copy = files(&disk);

    let new = store.rotate_key().await.unwrap();
    let status = settled(&store).await;
    assert_eq!((status.key, status.old_keys.len(), status.problem), (Some(new), 0, None));
    assert_eq!(naming(&disk, old), Vec::<String>::new());
    assert!(naming(&disk, new).len() >= 4);
    write(&store, "later", 99).await.unwrap();
    store.shutdown().await.unwrap();
    let disk = disk.power_loss();
    let store = on_disk(&disk, &TaskGroup::new()).await.unwrap();
    assert_eq!((value(&store.view(), "m1"), value(&store.view(), "later")), (Some(11), Some(99)));
    store.shutdown().await.unwrap();

    // Put back the log and snapshot files from before the key rotation. The keys that remain after the rotation must not decrypt them.
    for part in ["log", "snapshots"] {
        let dir = Path::new("/node").join(part);
        disk.list(&dir)
            .unwrap()
            .iter()
            .for_each(|name| disk.remove(&dir.join(name)).unwrap());
    }
    for (path, bytes) in copy.iter().filter(|(path, _)| path.matches('/').count() > 2) {
        disk.create(Path::new(path)).unwrap().write_at(0, bytes).unwrap();
    }
    let before = files(&disk);
    let error = on_disk(&disk, &TaskGroup::new()).await.unwrap_err();
    assert!(
        matches!(&error, StoreOpenError::Snapshot(ursa_store::snapshot::Error::Key { .. })),
        "{error}"
    );
    let after = files(&disk);
    assert!(
        copy.keys()
            .filter(|path| path.matches('/').count() > 2)
            .all(|path| before[path] == after[path]),
        "nothing is cut"
    );
}

#[tokio::test]
async fn plaintext_store_gets_encrypted_and_stays_encrypted() {
    let disk = SimDisk::new(1);
    let open = |encryption| {
        let config = StoreConfig {
            encryption,
            ..StoreConfig::new("/node", 1)
        };
        let disk = disk.clone();
        async move { Store::open(config, Arc::new(disk), &TaskGroup::new()).await }
    };
    let store = open(None).await.unwrap();
    filled(&store).await;
    assert_eq!(
        store.encryption(),
        EncryptionStatus {
            settled: true,
            ..EncryptionStatus::default()
        }
    );
    assert!(matches!(store.rotate_key().await, Err(seal::Error::Off)));
    store.shutdown().await.unwrap();
    assert!(holding(&disk, b"xxxxxxxx").len() >= 3, "the same search finds it in the clear");

    let store = open(Some(Default::default())).await.unwrap();
    settled(&store).await;
    assert_eq!(holding(&disk, b"xxxxxxxx"), Vec::<String>::new());
    assert_eq!(value(&store.view(), "m1"), Some(11));
    store.shutdown().await.unwrap();
    let error = open(None).await.unwrap_err();
    assert!(matches!(error, StoreOpenError::Encryption(seal::Error::SwitchedOff)), "{error}");
    let store = open(Some(Default::default())).await.unwrap();
    assert_eq!(value(&store.view(), "m1"), Some(11));
}

/// Runs one random scenario: writes, snapshots and key rotations, interrupted by power losses at disk operations that `seed` selects.
/// Afterwards it lets the last rotation finish.
async fn play(seed: u64) -> u32 {
    let mut disk = SimDisk::new(seed);
    let (mut acknowledged, mut n, mut rotations) = (BTreeMap::new(), 0, 0);
    let mut keys = Vec::new();
    for life in 0..3_u64 {
        let Ok(store) = on_disk(&disk, &TaskGroup::new()).await else {
            disk = disk.power_loss();
            continue;
        };
        disk.power_off_in((seed * 11 + life * 29) % 90);
        for step in 0..8 {
            n += 1;
            let name = format!("m{}", n % 3);
            if write(&store, &name, n).await.is_ok() {
                acknowledged.insert(name, n);
            }
            if (seed + step).is_multiple_of(3) && disk.is_on() {
                let _ = store.snapshot().await;
            }
            if (seed + step).is_multiple_of(4)
                && let Ok(key) = store.rotate_key().await
            {
                keys.push(key);
                rotations += 1;
            }
            for _ in 0..(seed + step) % 30 {
                tokio::task::yield_now().await;
            }
        }
        disk = disk.power_loss();
    }
    let store = on_disk(&disk, &TaskGroup::new())
        .await
        .unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    for (name, newest) in &acknowledged {
        assert!(value(&store.view(), name) >= Some(*newest), "seed {seed}: {name}");
    }
    let status = settled(&store).await;
    assert!(
        status.old_keys.is_empty() && status.log_files == 0 && status.snapshots == 0,
        "seed {seed}: {status:?}"
    );
    for key in keys.into_iter().filter(|key| Some(*key) != status.key) {
        assert_eq!(naming(&disk, key), Vec::<String>::new(), "seed {seed}");
    }
    assert_eq!(holding(&disk, b"xxxxxxxx"), Vec::<String>::new(), "seed {seed}");
    let again = on_disk(&disk.power_loss(), &TaskGroup::new()).await;
    let again = again.unwrap_or_else(|error| panic!("seed {seed}, settled: {error}"));
    assert_eq!(again.view().revision(), store.view().revision(), "seed {seed}");
    rotations
}

#[tokio::test]
async fn key_rotation_resumes_after_power_loss() {
    let mut rotations = 0;
    for seed in 0..300 {
        rotations += play(seed).await;
    }
    assert!(rotations > 400, "only {rotations} rotations");
}

/// All files below a folder of the real file system.
fn every_file(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(every_file(&path));
        } else {
            found.push((path.display().to_string(), std::fs::read(&path).unwrap()));
        }
    }
    found
}

#[tokio::test]
async fn local_database_has_no_plaintext_on_disk() {
    let dir = tempfile::tempdir().unwrap();
    let open = async || {
        let tasks = TaskGroup::new();
        let opened = Store::open(StoreConfig::new(dir.path(), 1), Arc::new(RealDisk), &tasks).await;
        opened.unwrap()
    };
    let store = open().await;
    let mut batch = LocalWriteBatch::default();
    batch.put(LocalDbTable::Events, b"key", b"xxxxxxxxxxxxxxxx".to_vec());
    store.local().unwrap().apply(batch).await.unwrap();
    let read = async |store: &Store| store.local().unwrap().get(LocalDbTable::Events, b"key".to_vec()).await.unwrap();
    assert_eq!(read(&store).await.unwrap(), b"xxxxxxxxxxxxxxxx");
    let old = settled(&store).await.key.unwrap();
    store.shutdown().await.unwrap();
    let finds = |wanted: &[u8]| {
        let files = every_file(dir.path()).into_iter();
        files
            .filter(|(_, bytes)| bytes.windows(wanted.len()).any(|window| window == wanted))
            .map(|(name, _)| name)
            .collect::<Vec<_>>()
    };
    assert_eq!(finds(b"xxxxxxxx"), Vec::<String>::new());
    let names_its_key = |name: &String| name.contains("local");
    assert!(finds(old.to_string().as_bytes()).iter().any(names_its_key), "it names its key");

    let store = open().await;
    assert!(read(&store).await.is_some(), "with the same key it is used again");
    store.rotate_key().await.unwrap();
    settled(&store).await;
    assert!(read(&store).await.is_some(), "it is copied");
    store.shutdown().await.unwrap();
    let gone = [finds(&old.0), finds(old.to_string().as_bytes()), finds(b"xxxxxxxx")];
    assert_eq!(gone.concat(), Vec::<String>::new());
    let store = open().await;
    assert!(read(&store).await.is_some());
    store.shutdown().await.unwrap();
}
