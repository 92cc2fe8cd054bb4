use std::path::{Path, PathBuf};
use std::sync::Arc;

use ursa_model::Timestamp;
use ursa_pki::age::AgeIdentity;
use ursa_runtime::tasks::TaskGroup;
use ursa_state::{HistoryId, HistoryOriginKind, REVISION_GAP, StoreState};

use super::recover::{self, DataFolderReport};
use super::restore::{self, RestoreError};
use super::*;
use crate::disk::{FileSystem, SimDisk};
use crate::log::EntryId;
use crate::testing::on_disk;
use crate::tests::{value, write as put};
use crate::{Store, StoreConfig, StoreOpenError};

const DIR: &str = "/node";
const NOW: Timestamp = Timestamp(1_800_000_000_000);

fn config() -> StoreConfig {
    StoreConfig::new(DIR, 1)
}

fn shared(disk: &SimDisk) -> Arc<dyn FileSystem> {
    Arc::new(disk.clone())
}

/// A store that holds `a` = 1 and `b` = 2, and its backup, encrypted to `identity`.
async fn backed_up(identity: &AgeIdentity) -> (Store, Vec<u8>) {
    let store = crate::testing::in_memory(&TaskGroup::new()).await;
    put(&store, "a", 1).await.unwrap();
    put(&store, "b", 2).await.unwrap();
    let mut file = Vec::new();
    let export = store.export("test", NOW).await.unwrap();
    export.write(&[identity.recipient()], &mut file).unwrap();
    (store, file)
}

fn opened<'a>(identity: &AgeIdentity, file: &'a [u8]) -> Result<BackupReader<&'a [u8]>, Error> {
    BackupReader::open(&AgeIdentity::read_all(&identity.secret_text())?, file)
}

fn read(identity: &AgeIdentity, file: &[u8]) -> Result<StoreState, Error> {
    opened(identity, file)?.state()
}

fn refused<T>(result: Result<T, Error>) -> Error {
    match result {
        Ok(_) => panic!("it was taken"),
        Err(error) => error,
    }
}

#[tokio::test]
async fn backup_holds_everything_at_one_revision() {
    let identity = AgeIdentity::generate().unwrap();
    let (store, file) = backed_up(&identity).await;
    let head = opened(&identity, &file).unwrap().head;
    put(&store, "a", 3).await.unwrap();
    let state = read(&identity, &file).unwrap();
    let view = state.view();
    assert_eq!((value(view, "a"), value(view, "b")), (Some(1), Some(2)));
    assert_eq!((head.history, head.revision), (view.history_id(), view.revision()));
    assert_eq!((head.resources(), head.kinds["Mesh"], head.node), (2, 2, 1));
    assert_eq!(opened(&identity, &file).unwrap().check().unwrap(), {
        let mut document = Vec::new();
        state.write_snapshot(&mut document).unwrap();
        document.len() as u64
    });
    assert!(!file.windows(4).any(|part| part == b"mesh" || part == b"Mesh"), "it is encrypted");
    let other = AgeIdentity::generate().unwrap();
    let error = refused(read(&other, &file));
    assert!(error.to_string().contains("none of them belongs to the identities"), "{error}");
}

#[tokio::test]
async fn backup_that_was_cut_anywhere_or_changed_is_refused() {
    let identity = AgeIdentity::generate().unwrap();
    let (_, file) = backed_up(&identity).await;
    for len in (0..file.len()).step_by(7).chain(file.len() - 60..file.len()) {
        for error in [
            refused(read(&identity, &file[..len])),
            refused(opened(&identity, &file[..len]).and_then(BackupReader::check)),
        ] {
            assert!(matches!(error, Error::CutShort), "{len} bytes: {error}");
            assert!(error.to_string().contains("use another copy"));
        }
    }
    for at in (0..file.len()).step_by(3) {
        let mut bad = file.clone();
        bad[at] ^= 4;
        refused(read(&identity, &bad));
        refused(opened(&identity, &bad).and_then(BackupReader::check));
    }
}

/// An intact file that is encrypted to `identity` and has this content.
fn sealed(identity: &AgeIdentity, content: &[u8]) -> Vec<u8> {
    let mut writer = age::EncryptingWriter::new(&[identity.recipient()], Vec::new()).unwrap();
    writer.write_all(content).unwrap();
    writer.finish().unwrap()
}

#[tokio::test]
async fn corrupt_or_newer_backup_gives_a_specific_error() {
    let identity = AgeIdentity::generate().unwrap();
    let (_, file) = backed_up(&identity).await;
    let mut inside = Vec::new();
    age::DecryptingReader::new(std::slice::from_ref(&identity), file.as_slice())
        .unwrap()
        .read_to_end(&mut inside)
        .unwrap();
    let with = |change: fn(&mut Vec<u8>)| {
        let mut changed = inside.clone();
        change(&mut changed);
        sealed(&identity, &changed)
    };
    let newer = refused(read(&identity, &with(|bytes| bytes[8] = 2)));
    assert!(matches!(newer, Error::Newer { found: 2, known: 1 }) && newer.to_string().contains("use the version"));
    assert!(matches!(
        refused(read(&identity, &with(|bytes| bytes[0] = b'X'))),
        Error::NotABackup(_)
    ));
    assert!(matches!(refused(read(&identity, b"hello\n")), Error::NotABackup(_)));
    for change in [
        (|bytes| bytes[300] ^= 1) as fn(&mut Vec<u8>),
        |bytes| {
            let at = bytes.len() - 70;
            bytes[at] ^= 1;
        },
        |bytes| {
            let at = bytes.len() - 20;
            bytes[at] ^= 1;
        },
    ] {
        let error = refused(opened(&identity, &with(change)).and_then(BackupReader::check));
        assert!(matches!(error, Error::Damaged(_)), "{error}");
        refused(read(&identity, &with(change)));
    }
    let short = with(|bytes| bytes.truncate(bytes.len() - 1));
    assert!(matches!(
        refused(opened(&identity, &short).and_then(BackupReader::check)),
        Error::CutShort
    ));
}

async fn restored(disk: &SimDisk, head: &BackupHeader, state: &StoreState) -> Result<(HistoryId, HistoryOrigin), RestoreError> {
    restore::restore(&config(), &shared(disk), head, state, Vec::new(), NOW).await
}

#[tokio::test]
async fn restored_node_starts_a_new_history() {
    let identity = AgeIdentity::generate().unwrap();
    let (old, file) = backed_up(&identity).await;
    let head = opened(&identity, &file).unwrap().head;
    let state = read(&identity, &file).unwrap();
    let disk = SimDisk::new(7);
    let (history, origin) = restored(&disk, &head, &state).await.unwrap();
    let tasks = TaskGroup::new();
    let disk = disk.power_loss();
    let store = on_disk(&disk, &tasks).await.unwrap();
    let view = store.view();
    assert_eq!((value(&view, "a"), value(&view, "b")), (Some(1), Some(2)));
    assert!(view.history_id() == history && history != old.view().history_id());
    assert_eq!(
        (origin.by, origin.history, origin.revision),
        (HistoryOriginKind::Restore, head.history, head.revision)
    );
    assert_eq!(view.origin(), Some(&origin));
    assert_eq!(view.revision(), origin.begins);
    let next = put(&store, "c", 3).await.unwrap();
    assert!(next > REVISION_GAP && next > origin.begins);
    store.shutdown().await.unwrap();
    // The restored folder opens as a node, and a second restore into it is refused.
    let disk = disk.power_loss();
    let store = on_disk(&disk, &TaskGroup::new()).await.unwrap();
    assert_eq!((store.view().history_id(), value(&store.view(), "c")), (history, Some(3)));
    let error = restored(&disk, &head, &state).await.unwrap_err();
    assert!(
        matches!(&error, RestoreError::NotEmpty { found, .. } if found.contains(&"node.json".to_owned())),
        "{error:?}"
    );
}

#[tokio::test]
async fn backup_of_a_newer_feature_level_is_refused() {
    let identity = AgeIdentity::generate().unwrap();
    let (_, file) = backed_up(&identity).await;
    let head = opened(&identity, &file).unwrap().head;
    let mut state = read(&identity, &file).unwrap();
    let level = crate::FeatureLevelRange::BUILT.max + 1;
    state.apply(100, &ursa_state::StoreCommand::RaiseFeatureLevel { level });
    let disk = SimDisk::new(1);
    let mut config = config();
    config.levels = crate::FeatureLevelRange::BUILT;
    let error = restore::restore(&config, &shared(&disk), &head, &state, Vec::new(), NOW)
        .await
        .unwrap_err();
    assert!(
        matches!(&error, RestoreError::Level { .. }) && error.to_string().contains("with the version that wrote it"),
        "{error}"
    );
    assert!(disk.list(Path::new(DIR)).is_err(), "nothing was made");
}

#[tokio::test]
async fn interrupted_restore_never_opens_as_a_node() {
    let identity = AgeIdentity::generate().unwrap();
    let (_, file) = backed_up(&identity).await;
    let head = opened(&identity, &file).unwrap().head;
    let state = read(&identity, &file).unwrap();
    let mut seen = [0; 3];
    for seed in 0..300 {
        let disk = SimDisk::new(seed);
        disk.power_off_in(seed % 150);
        let done = restored(&disk, &head, &state).await.is_ok();
        let disk = disk.power_loss();
        let empty = disk.list(Path::new(DIR)).map_or(true, |names| names.is_empty());
        match on_disk(&disk, &TaskGroup::new()).await {
            Ok(store) if value(&store.view(), "b") == Some(2) => seen[0] += 1,
            // The restore had not written anything yet, so the folder looks like that of a new node.
            Ok(_) => {
                assert!(empty && !done, "seed {seed}");
                seen[1] += 1;
            }
            Err(error) => {
                assert!(matches!(error, StoreOpenError::Unfinished { .. }) && !done, "seed {seed}: {error}");
                let again = restored(&disk, &head, &state).await.unwrap_err();
                assert!(matches!(again, RestoreError::Unfinished { .. }), "seed {seed}: {again}");
                seen[2] += 1;
            }
        }
    }
    assert!(seen.iter().all(|count| *count > 0), "{seen:?}");
}

/// Returns the disk of a node that was a member of a group of three.
async fn survivor(seed: u64) -> (SimDisk, HistoryId, u64) {
    let disk = SimDisk::new(seed);
    let store = on_disk(&disk, &TaskGroup::new()).await.unwrap();
    put(&store, "a", 1).await.unwrap();
    store.snapshot().await.unwrap();
    let revision = put(&store, "b", 2).await.unwrap();
    let history = store.view().history_id();
    drop(store);
    (disk.power_loss(), history, revision)
}

async fn surveyed(disk: &SimDisk) -> DataFolderReport {
    recover::survey(&config(), &shared(disk), None).await.unwrap()
}

#[tokio::test]
async fn folder_inspection_is_read_only_and_reports_the_contents() {
    let (disk, history, revision) = survivor(1).await;
    let before = |dir: &str| disk.files(Path::new(dir)).unwrap();
    let files = ["/node", "/node/log", "/node/snapshots"].map(before);
    let survey = surveyed(&disk).await;
    assert_eq!((survey.node, survey.history, survey.all.revision), (1, history, revision));
    assert_eq!((survey.all.resources, survey.voters.len()), (2, 1));
    assert!(survey.sure.revision <= survey.all.revision && survey.committed <= survey.last);
    assert_eq!(survey.doubtful, u64::from(survey.sure.revision < survey.all.revision));
    assert_eq!(["/node", "/node/log", "/node/snapshots"].map(before), files);
    // If the node has no snapshot yet, the inspection takes the members from the first log entry.
    let young = SimDisk::new(2);
    drop(on_disk(&young, &TaskGroup::new()).await.unwrap());
    let survey = surveyed(&young.power_loss()).await;
    assert_eq!((survey.voters.len(), survey.members.len()), (1, 1));
    let nothing = recover::survey(&config(), &shared(&SimDisk::new(3)), None).await.unwrap_err();
    assert!(nothing.to_string().contains("not the data folder of a node"), "{nothing}");
}

#[tokio::test]
async fn node_with_the_newest_log_entry_is_best_for_recovery() {
    let (disk, ..) = survivor(1).await;
    let mine = surveyed(&disk).await;
    let other = |change: fn(&mut DataFolderReport)| {
        let mut other = DataFolderReport { node: 2, ..mine.clone() };
        change(&mut other);
        recover::best(&[mine.clone(), other]).map(|best| best.node)
    };
    assert_eq!(other(|_| {}), Some(1));
    assert_eq!(other(|s| s.last = s.last.map(|id| EntryId { index: id.index + 1, ..id })), Some(2));
    assert_eq!(
        other(|s| s.last = s.last.map(|id| EntryId {
            index: 1,
            term: id.term + 1
        })),
        Some(2)
    );
    assert_eq!(other(|s| s.last = None), Some(1));
    assert_eq!(other(|s| s.history = HistoryId(1)), None);
}

#[tokio::test]
async fn recovery_is_atomic_under_power_loss() {
    let mut seen = [0; 2];
    for seed in 0..300 {
        let (disk, old, revision) = survivor(seed).await;
        disk.power_off_in(seed % 150);
        let done = recover::recover(&config(), &shared(&disk), NOW).await;
        let disk = disk.power_loss();
        let store = on_disk(&disk, &TaskGroup::new()).await.unwrap();
        let view = store.view();
        assert_eq!((value(&view, "a"), value(&view, "b")), (Some(1), Some(2)), "seed {seed}");
        let is_new = view.history_id() != old;
        assert!(is_new || done.is_err(), "seed {seed}: a recovery that was reported is there");
        seen[usize::from(is_new)] += 1;
        let next = put(&store, "c", 3).await.unwrap();
        if is_new {
            let origin = view.origin().unwrap();
            assert_eq!(
                (origin.by, origin.history, origin.revision),
                (HistoryOriginKind::Recover, old, revision)
            );
            assert!(next > REVISION_GAP);
        }
        let history = view.history_id();
        drop(store);
        let store = on_disk(&disk.power_loss(), &TaskGroup::new()).await.unwrap();
        assert_eq!(
            (store.view().history_id(), value(&store.view(), "c")),
            (history, Some(3)),
            "seed {seed}"
        );
    }
    assert!(seen.iter().all(|count| *count > 0), "{seen:?}");
}

#[tokio::test]
async fn recovered_folder_has_a_new_id_and_two_snapshots() {
    let (disk, ..) = survivor(1).await;
    let folder = |disk: &SimDisk| -> serde_json::Value {
        let bytes = disk.files(Path::new(DIR)).unwrap().remove("node.json").unwrap();
        serde_json::from_slice(&bytes).unwrap()
    };
    let before = folder(&disk);
    let (history, _) = recover::recover(&config(), &shared(&disk), NOW).await.unwrap();
    let after = folder(&disk);
    assert_ne!(before["folder"], after["folder"]);
    assert_eq!(
        (after["history"].as_str(), &after["formed"]),
        (Some(history.to_string().as_str()), &serde_json::json!(false))
    );
    // The newest snapshot is damaged. The older one and the log are enough.
    let dir = Path::new("/node/snapshots");
    let newest = disk.list(dir).unwrap().pop().unwrap();
    disk.damage(&dir.join(newest), |bytes| bytes[40] ^= 1).unwrap();
    let store = on_disk(&disk, &TaskGroup::new()).await.unwrap();
    assert_eq!((store.view().history_id(), value(&store.view(), "b")), (history, Some(2)));
}

/// The newest file of the log, and the end of its data.
fn end_of_log(disk: &SimDisk) -> (PathBuf, usize) {
    let mut files = disk.files(Path::new("/node/log")).unwrap();
    files.retain(|name, bytes| name.ends_with(".log") && bytes.iter().any(|byte| *byte != 0));
    let (name, bytes) = files.pop_last().unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    (Path::new("/node/log").join(name), end)
}

#[tokio::test]
async fn folder_whose_log_was_cut_short_can_only_be_recovered() {
    let disk = SimDisk::new(5);
    let store = on_disk(&disk, &TaskGroup::new()).await.unwrap();
    for n in 1..40 {
        put(&store, "a", n).await.unwrap();
    }
    store.shutdown().await.unwrap();
    let (file, end) = end_of_log(&disk);
    disk.damage(&file, |bytes| bytes.truncate(end - 600)).unwrap();
    let refused = on_disk(&disk, &TaskGroup::new()).await.unwrap_err();
    assert!(matches!(refused, StoreOpenError::Shortened { .. }), "{refused}");
    let survey = surveyed(&disk).await;
    assert!(
        survey.lacking.as_ref().is_some_and(|lacking| lacking.contains("and it had")),
        "{survey:?}"
    );
    recover::recover(&config(), &shared(&disk), NOW).await.unwrap();
    let store = on_disk(&disk.power_loss(), &TaskGroup::new()).await.unwrap();
    let left = value(&store.view(), "a").unwrap();
    assert!(left > 1 && left < 39, "{left}");
}

#[tokio::test]
async fn inspection_uses_a_snapshot_that_is_ahead_of_the_log() {
    let disk = SimDisk::new(6);
    let store = on_disk(&disk, &TaskGroup::new()).await.unwrap();
    put(&store, "a", 1).await.unwrap();
    let before = ["/node", "/node/log"].map(|dir| (Path::new(dir), disk.files(Path::new(dir)).unwrap()));
    for n in 2..30 {
        put(&store, "a", n).await.unwrap();
    }
    let applied = store.status().applied;
    store.snapshot().await.unwrap();
    for _ in 0..100_000 {
        if store.status().snapshot >= applied {
            break;
        }
        tokio::task::yield_now().await;
    }
    assert!(store.status().snapshot >= applied);
    store.shutdown().await.unwrap();
    // Simulate a power loss during the installation of a snapshot from the leader: the snapshot exists, but the log ends long before it.
    for (dir, files) in before {
        for name in disk.list(dir).unwrap() {
            match files.get(&name) {
                Some(bytes) => disk.damage(&dir.join(name), |now| now.clone_from(bytes)).unwrap(),
                None => disk.remove(&dir.join(name)).unwrap(),
            }
        }
    }
    let survey = surveyed(&disk).await;
    assert!(survey.last.map(|last| last.index) >= applied, "{:?} of {applied:?}", survey.last);
    assert_eq!((survey.committed, survey.doubtful), (survey.last, 0));
}

#[tokio::test]
async fn restored_and_recovered_folders_record_their_feature_level() {
    let identity = AgeIdentity::generate().unwrap();
    let (_, file) = backed_up(&identity).await;
    let head = opened(&identity, &file).unwrap().head;
    let mut state = read(&identity, &file).unwrap();
    let level = crate::codec::EXAMPLE;
    state.apply(100, &ursa_state::StoreCommand::RaiseFeatureLevel { level });
    let knows = StoreConfig {
        levels: crate::FeatureLevelRange { min: 1, max: level },
        ..config()
    };
    let noted = |disk: &SimDisk| disk.files(Path::new(DIR)).unwrap().remove("level");
    let text = format!("{level}\n").into_bytes();
    let disk = SimDisk::new(8);
    restore::restore(&knows, &shared(&disk), &head, &state, Vec::new(), NOW)
        .await
        .unwrap();
    assert_eq!(noted(&disk).as_ref(), Some(&text));
    // Repeat the check after deleting the `level` file, so that only the log records the feature level.
    disk.remove(&Path::new(DIR).join("level")).unwrap();
    let error = recover::recover(&config(), &shared(&disk), NOW).await.unwrap_err();
    assert!(error.to_string().contains("gone to feature level 9"), "{error}");
    recover::recover(&knows, &shared(&disk), NOW).await.unwrap();
    assert_eq!(noted(&disk).as_ref(), Some(&text));
}

#[tokio::test]
async fn backup_header_with_the_maximum_term_is_rejected() {
    let identity = AgeIdentity::generate().unwrap();
    let (_, file) = backed_up(&identity).await;
    let mut head = opened(&identity, &file).unwrap().head;
    head.term = u64::MAX;
    let state = read(&identity, &file).unwrap();
    let error = restored(&SimDisk::new(1), &head, &state).await.unwrap_err();
    let error = ursa_runtime::error::ErrorChain(&error).to_string();
    assert!(error.contains("nothing can follow"), "{error}");
}

#[tokio::test]
async fn corrupted_backups_never_panic() {
    use rand::{RngExt, SeedableRng};
    let identity = AgeIdentity::generate().unwrap();
    let mut random = rand::rngs::StdRng::seed_from_u64(1);
    let (_, file) = backed_up(&identity).await;
    let mut inside = Vec::new();
    let mut reader = age::DecryptingReader::new(std::slice::from_ref(&identity), file.as_slice()).unwrap();
    reader.read_to_end(&mut inside).unwrap();
    // Each round changes random bytes of the backup and recomputes the checksum, so that the damage reaches the code after the checksum
    // check.
    let content = inside.len() - TRAILER;
    let mut whole = 0;
    for _ in 0..2000 {
        let mut changed = inside[..content].to_vec();
        for _ in 0..random.random_range(1..4) {
            let at = random.random_range(0..content);
            changed[at] = random.random();
        }
        let cut = random.random_range(0..8) == 0;
        changed.truncate(if cut { random.random_range(16..content) } else { content });
        let length = u32::from_le_bytes([changed[12], changed[13], changed[14], changed[15]]);
        let length = (changed.len() as u64).saturating_sub(16 + u64::from(length));
        changed.extend(length.to_le_bytes());
        let sum = Sha256::digest(&changed);
        changed.extend(sum);
        changed.extend(END);
        whole += u32::from(read(&identity, &sealed(&identity, &changed)).is_ok());
    }
    assert!(whole < 2000, "{whole}");
    for _ in 0..300 {
        let bytes: Vec<u8> = (0..random.random_range(0..400)).map(|_| random.random()).collect();
        refused(read(&identity, &bytes));
        refused(read(&identity, &sealed(&identity, &bytes)));
        let head = [&b"URSABACK\x01\0\0\0"[..], &bytes].concat();
        refused(read(&identity, &sealed(&identity, &head)));
    }
}

/// Peak memory of this process in MiB.
fn most_memory() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    line.and_then(|line| line.trim().split(' ').next()?.parse::<u64>().ok())
        .unwrap_or_default()
        / 1024
}

/// Measures a backup and a restore of 100,000 resources:
/// `cargo test -p ursa-store --lib -- --ignored --nocapture measure_backup_and_restore`.
#[tokio::test]
#[ignore = "measures, and takes a while"]
async fn measure_backup_and_restore_of_100_000_resources() {
    let mut state = StoreState::default();
    state.apply(1, &ursa_state::StoreCommand::Init { history: HistoryId(1) });
    for n in 0..1000 {
        let ops = (0..100).map(|m| crate::tests::put(&format!("m{}", n * 100 + m), n)).collect();
        state.apply(n + 2, &ursa_state::StoreCommand::Change(crate::testing::changeset(NOW.0, ops)));
    }
    let identity = AgeIdentity::generate().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    let head = BackupHeader {
        program: String::new(),
        history: state.history_id(),
        revision: state.view().revision(),
        oldest: 0,
        changed: NOW,
        taken: NOW,
        node: 1,
        term: 1,
        members: BTreeMap::new(),
        feature_level: 0,
        kinds: BTreeMap::new(),
        origin: None,
        server_ca: None,
    };
    let (before, begun) = (most_memory(), tokio::time::Instant::now());
    let mut out = io::BufWriter::new(std::fs::File::create(&path).unwrap());
    write(&head, &state, &[identity.recipient()], &mut out).unwrap();
    out.flush().unwrap();
    let size = path.metadata().unwrap().len() >> 20;
    println!(
        "backup: {:?}, {size} MiB, {} MiB more memory",
        begun.elapsed(),
        most_memory() - before
    );
    let (before, begun) = (most_memory(), tokio::time::Instant::now());
    let input = io::BufReader::new(std::fs::File::open(&path).unwrap());
    let state = BackupReader::open(&[identity], input).unwrap().state().unwrap();
    println!("read: {:?}, {} MiB more memory", begun.elapsed(), most_memory() - before);
    let begun = tokio::time::Instant::now();
    let disk: Arc<dyn FileSystem> = Arc::new(crate::disk::RealDisk);
    let config = StoreConfig::new(dir.path().join("data"), 1);
    restore::restore(&config, &disk, &head, &state, Vec::new(), NOW).await.unwrap();
    println!("restore: {:?}, at most {} MiB memory", begun.elapsed(), most_memory());
    let store = Store::open(config, disk, &TaskGroup::new()).await.unwrap();
    assert_eq!(store.view().len(), 100_000);
    store.shutdown().await.unwrap();
}
