use std::path::Path;
use std::sync::Arc;

use ursa_model::{ResourceKey, Timestamp};
use ursa_state::{Changeset, HistoryId, PutOp, RequestId, StoreCommand, StoreState, WriteOp, WritePrecondition};

use super::*;
use crate::codec::StoredRaftMembers;
use crate::disk::SimDisk;
use crate::seal::tests::keys;

const DIR: &str = "/node/snapshots";

fn state(upto: u64) -> StoreState {
    let mut state = StoreState::default();
    state.apply(1, &StoreCommand::Init { history: HistoryId(7) });
    for index in 2..=upto {
        let key = ResourceKey::mesh_itself(&format!("m{index}")).unwrap();
        let put = PutOp {
            key,
            labels: Default::default(),
            spec: serde_json::json!({"n": index}),
            status: None,
            owner: None,
            expect: WritePrecondition::Any,
        };
        let id = RequestId(u128::from(index));
        state.apply(
            index,
            &StoreCommand::Change(Changeset::atomic(id, Timestamp(index), vec![WriteOp::Put(put)])),
        );
    }
    state
}

fn meta(state: &StoreState) -> SnapshotHeader {
    let last = Some(EntryId {
        term: 1,
        index: state.applied_index(),
    });
    SnapshotHeader {
        last,
        members: StoredRaftMembers::default(),
        history: state.history_id(),
        revision: state.view().revision(),
    }
}

fn open(disk: &SimDisk) -> (SnapshotFolder, Option<LoadedSnapshot>, Vec<Error>) {
    open_with(disk, &DataKeyRing::default())
}

fn open_with(disk: &SimDisk, keys: &DataKeyRing) -> (SnapshotFolder, Option<LoadedSnapshot>, Vec<Error>) {
    SnapshotFolder::open(Arc::new(disk.clone()), Path::new(DIR), keys).unwrap()
}

fn same(a: &StoreState, b: &StoreState) -> bool {
    let document = |state: &StoreState| {
        let mut bytes = Vec::new();
        state.write_snapshot(&mut bytes).unwrap();
        bytes
    };
    document(a) == document(b)
}

#[test]
fn newest_snapshot_is_loaded_and_two_generations_are_kept() {
    let disk = SimDisk::new(1);
    let (snapshots, none, _) = open(&disk);
    assert!(none.is_none() && snapshots.newest().is_none());
    for (upto, purgeable) in [(5, None), (9, Some(5)), (20, Some(9))] {
        let state = state(upto);
        snapshots.save(&meta(&state), &state).unwrap();
        assert_eq!(snapshots.purgeable().borrow().map(|id| id.index), purgeable);
    }
    let disk = disk.power_loss();
    let (snapshots, loaded, damaged) = open(&disk);
    assert_eq!(
        disk.list(Path::new(DIR)).unwrap().len(),
        2,
        "also when the power loss undid a removal"
    );
    let loaded = loaded.unwrap();
    assert!(damaged.is_empty() && same(&loaded.state, &state(20)));
    assert_eq!(loaded.meta, meta(&state(20)));
    assert_eq!(snapshots.purgeable().borrow().map(|id| id.index), Some(9));
}

#[test]
fn snapshot_save_survives_power_loss_at_any_point() {
    let (old, new) = (state(5), state(30));
    for seed in 0..300 {
        let disk = SimDisk::new(seed);
        let (snapshots, ..) = open(&disk);
        snapshots.save(&meta(&old), &old).unwrap();
        disk.power_off_in(seed % 8);
        let saved = snapshots.save(&meta(&new), &new).is_ok();
        let (_, loaded, damaged) = open(&disk.power_loss());
        let loaded = loaded.unwrap();
        assert!(damaged.is_empty(), "seed {seed}: {damaged:?}");
        assert!(
            same(&loaded.state, &new) || (!saved && same(&loaded.state, &old)),
            "seed {seed}, saved {saved}"
        );
    }
}

#[test]
fn damaged_newest_snapshot_falls_back_to_the_older() {
    let original = SimDisk::new(1);
    let (snapshots, ..) = open(&original);
    let (old, new) = (state(5), state(9));
    snapshots.save(&meta(&old), &old).unwrap();
    let newest = snapshots.save(&meta(&new), &new).unwrap().path;
    let files = original.files(Path::new(DIR)).unwrap();
    for bit in 0..8 {
        for at in 0..files[newest.file_name().unwrap().to_str().unwrap()].len() {
            // Work on a copy, so that only one byte is damaged at a time.
            let disk = SimDisk::new(1);
            disk.create_dir(Path::new(DIR)).unwrap();
            for (name, bytes) in &files {
                disk.create(&Path::new(DIR).join(name)).unwrap().write_at(0, bytes).unwrap();
            }
            disk.damage(&newest, |bytes| bytes[at] ^= 1 << bit).unwrap();
            let (_, loaded, damaged) = open(&disk);
            assert!(same(&loaded.unwrap().state, &old), "byte {at}");
            assert!(
                matches!(&damaged[..], [Error::Damaged { path, .. }] if *path == newest),
                "byte {at}: {damaged:?}"
            );
            let names = disk.list(Path::new(DIR)).unwrap();
            assert!(names.iter().any(|name| name.ends_with(".damaged")), "{names:?}");
        }
    }
}

#[test]
fn cut_files_are_damaged_and_newer_ones_refused() {
    let disk = SimDisk::new(1);
    let (snapshots, ..) = open(&disk);
    let state = state(5);
    let path = snapshots.save(&meta(&state), &state).unwrap().path;
    for len in [0, 1, 15, 16, 31, 32, 100] {
        let disk = SimDisk::new(1);
        open(&disk).0.save(&meta(&state), &state).unwrap();
        disk.damage(&path, |bytes| bytes.truncate(len)).unwrap();
        let (_, loaded, damaged) = open(&disk);
        assert!(loaded.is_none() && damaged.len() == 1, "{len} bytes");
    }
    disk.damage(&path, |bytes| {
        bytes[8] = 3;
        let end = bytes.len() - 8;
        let crc = crc32c::crc32c(&bytes[..end]).to_le_bytes();
        bytes[end..end + 4].copy_from_slice(&crc);
    })
    .unwrap();
    let error = SnapshotFolder::open(Arc::new(disk), Path::new(DIR), &DataKeyRing::default()).unwrap_err();
    assert!(matches!(error, Error::Newer { found: 3, known: 2, .. }), "{error}");
}

/// Pins the snapshot file format, which later versions must be able to read. Change this test only when the format changes.
#[test]
fn snapshot_file_matches_its_golden_bytes() {
    let disk = SimDisk::new(1);
    let state = StoreState::default();
    let path = open(&disk).0.save(&meta(&state), &state).unwrap().path;
    assert_eq!(path.file_name().unwrap(), "00000000000000000000-00000000000000000001.snap");
    let bytes = disk
        .files(Path::new(DIR))
        .unwrap()
        .remove(path.file_name().unwrap().to_str().unwrap())
        .unwrap();
    let meta = r#"{"last":{"term":1,"index":0},"members":{"since":null,"members":{"voters":[],"nodes":{}}},"history":"00000000000000000000000000000000","revision":0}"#;
    assert_eq!(&bytes[..12], b"URSASNAP\x02\0\0\0");
    assert_eq!(bytes[12..16], u32::try_from(meta.len()).unwrap().to_le_bytes());
    assert_eq!(std::str::from_utf8(&bytes[16..16 + meta.len()]).unwrap(), meta);
    let content = bytes.len() - 16 - meta.len() - 16;
    assert_eq!(bytes[bytes.len() - 16..bytes.len() - 8], (content as u64).to_le_bytes());
    assert_eq!(&bytes[bytes.len() - 4..], b"END\n");
}

/// A snapshot from the leader survives damage to one of its two copies. This matters because the receiving node has no earlier log and no
/// older snapshot to fall back on.
#[test]
fn received_snapshot_survives_damage_to_one_copy() {
    let elsewhere = SimDisk::new(2);
    let (sent, newer) = (state(20), state(30));
    let from = open(&elsewhere).0.save(&meta(&sent), &sent).unwrap();
    for damaged in [None, Some(0), Some(1)] {
        let disk = SimDisk::new(1);
        let (snapshots, ..) = open(&disk);
        let old = state(5);
        snapshots.save(&meta(&old), &old).unwrap();
        assert!(same(&snapshots.adopt(&from).unwrap().state, &sent));
        assert_eq!(snapshots.purgeable().borrow().map(|id| id.index), Some(20));
        let names = disk.list(Path::new(DIR)).unwrap();
        assert_eq!(names.len(), 2, "{names:?}");
        if let Some(nth) = damaged {
            let path = Path::new(DIR).join(&names[nth]);
            disk.damage(&path, |bytes| bytes[100] ^= 1).unwrap();
        }
        let (snapshots, loaded, found) = open(&disk.power_loss());
        assert_eq!(found.len(), usize::from(damaged.is_some()));
        assert!(same(&loaded.unwrap().state, &sent), "{damaged:?}");
        // After the next snapshot a single copy is enough.
        snapshots.save(&meta(&newer), &newer).unwrap();
        let purgeable = snapshots.purgeable().borrow().map(|id| id.index);
        assert_eq!(purgeable, Some(20));
    }
}

fn bytes_of(disk: &SimDisk) -> Vec<u8> {
    disk.files(Path::new(DIR)).unwrap().into_values().flatten().collect()
}

fn holds(disk: &SimDisk, wanted: &[u8]) -> bool {
    bytes_of(disk).windows(wanted.len()).any(|window| window == wanted)
}

#[test]
fn encrypted_snapshots_reload_and_damage_is_detected() {
    let keys = keys();
    let (old, new) = (state(5), state(9));
    let filled = || {
        let disk = SimDisk::new(1);
        let (snapshots, ..) = open_with(&disk, &keys);
        snapshots.save(&meta(&old), &old).unwrap();
        let newest = snapshots.save(&meta(&new), &new).unwrap();
        assert_eq!(newest.check().unwrap(), meta(&new));
        (disk, newest.path)
    };
    let (disk, newest) = filled();
    assert!(!holds(&disk, b"URSASNAP") && !holds(&disk, b"revision"));
    assert!(same(&open_with(&disk.power_loss(), &keys).1.unwrap().state, &new));
    let len = disk.files(Path::new(DIR)).unwrap()[newest.file_name().unwrap().to_str().unwrap()].len();
    for at in 0..len {
        let (disk, newest) = filled();
        disk.damage(&newest, |bytes| bytes[at] ^= 1 << (at % 8)).unwrap();
        let (_, loaded, damaged) = open_with(&disk, &keys);
        assert!(same(&loaded.unwrap().state, &old), "byte {at}");
        assert!(matches!(&damaged[..], [Error::Damaged { .. }]), "byte {at}: {damaged:?}");
    }
    // The snapshot is intact, but encrypted with another folder's keys. It is refused and not changed.
    let (disk, _) = filled();
    let before = disk.files(Path::new(DIR)).unwrap();
    let error = SnapshotFolder::open(Arc::new(disk.clone()), Path::new(DIR), &DataKeyRing::default()).unwrap_err();
    assert!(matches!(error, Error::Key { .. }) && !error.is_damage(), "{error}");
    assert_eq!(disk.files(Path::new(DIR)).unwrap(), before);
}

#[test]
fn snapshot_re_encryption_survives_power_loss() {
    let (old, new) = (state(5), state(30));
    let mut whole = 0;
    for seed in 0..200 {
        let (disk, keys) = (SimDisk::new(seed), keys());
        let first = keys.active_id().unwrap();
        // The older snapshot is not encrypted, as if it was written before encryption was turned on.
        let (snapshots, ..) = open(&disk);
        snapshots.save(&meta(&old), &old).unwrap();
        let disk = disk.power_loss();
        let (snapshots, ..) = open_with(&disk, &keys);
        snapshots.save(&meta(&new), &new).unwrap();
        assert_eq!(snapshots.foreign().unwrap().len(), 1);
        keys.rotate().unwrap();
        assert_eq!(snapshots.foreign().unwrap().len(), 2);
        disk.power_off_in(seed % 40);
        let done = snapshots.reseal().is_ok() && disk.sync_dir(Path::new(DIR)).is_ok();
        let disk = disk.power_loss();
        if done {
            keys.keep_only(keys.active_id().unwrap()).unwrap();
            assert!(!holds(&disk, &first.0) && !holds(&disk, b"URSASNAP"), "seed {seed}");
            whole += 1;
        }
        let (snapshots, loaded, damaged) = open_with(&disk, &keys);
        assert!(damaged.is_empty() && same(&loaded.unwrap().state, &new), "seed {seed}");
        assert_eq!(snapshots.purgeable().borrow().map(|id| id.index), Some(5));
        snapshots.reseal().unwrap();
        assert!(snapshots.foreign().unwrap().is_empty());
    }
    assert!(whole > 20 && whole < 180, "{whole}");
}

#[test]
fn received_snapshot_is_encrypted_and_damaged_ones_go_with_their_key() {
    let (disk, keys, state) = (SimDisk::new(1), keys(), state(9));
    let plain = SimDisk::new(2);
    let sent = open(&plain).0.save(&meta(&state), &state).unwrap().open().unwrap();
    let (snapshots, ..) = open_with(&disk, &keys);
    let (file, path) = snapshots.receiving().unwrap();
    let content = crate::disk::read_all(&*sent, 1 << 20).unwrap();
    for (nth, part) in content.chunks(100).enumerate() {
        file.write_at(nth as u64 * 100, part).unwrap();
    }
    assert!(!holds(&disk, b"URSASNAP") && !holds(&disk, b"revision"));
    let received = RaftSnapshot::aside(Arc::new(disk.clone()), path, file);
    assert_eq!(received.check().unwrap(), meta(&state));
    let loaded = snapshots.adopt(&received).unwrap();
    drop(received);
    assert!(same(&loaded.state, &state) && !holds(&disk, b"revision"));
    let names = disk.list(Path::new(DIR)).unwrap();
    assert_eq!(names.len(), 2, "{names:?}");
    for name in &names {
        disk.damage(&Path::new(DIR).join(name), |bytes| bytes.truncate(100)).unwrap();
    }
    let (snapshots, none, _) = open_with(&disk, &keys);
    let names = disk.list(Path::new(DIR)).unwrap();
    assert!(none.is_none() && names.iter().all(|name| name.ends_with(DAMAGED)), "{names:?}");
    snapshots.reseal().unwrap();
    assert_eq!(disk.list(Path::new(DIR)).unwrap().len(), 2, "their key is still the active one");
    keys.rotate().unwrap();
    snapshots.reseal().unwrap();
    assert!(disk.list(Path::new(DIR)).unwrap().is_empty());
}
