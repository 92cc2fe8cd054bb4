//! openraft's test suite for log storage and state machines, on the simulated disk and on real files.
use std::path::Path;
use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

use super::{Confirmed, Entries, Machine, TypeConfig};
use crate::disk::{FileSystem, RealDisk, SimDisk};
use crate::folder::DataFolder;
use crate::level::{FeatureLevelRange, LevelFile};
use crate::log::{WalOptions, WriteAheadLog};
use crate::snapshot::SnapshotFolder;

/// Options with small files and almost no cache, so that the suite covers file rollover and reads from disk.
fn options() -> WalOptions {
    WalOptions {
        segment_bytes: 4096,
        cache_bytes: 256,
        room_bytes: 512,
        ..WalOptions::default()
    }
}

fn build(disk: Arc<dyn FileSystem>, dir: &Path) -> (Entries, Machine) {
    let log = WriteAheadLog::open(
        disk.clone(),
        &dir.join("log"),
        options(),
        &crate::seal::DataKeyRing::default(),
        None,
    )
    .unwrap();
    let (snapshots, loaded, _) = SnapshotFolder::open(disk.clone(), &dir.join("snapshots"), &crate::seal::DataKeyRing::default()).unwrap();
    let confirmed = Arc::new(Confirmed::open(&*disk, dir, &log.state()).unwrap());
    let entries = Entries::new(log, confirmed, disk.clone());
    let (folder, _) = DataFolder::open(disk.clone(), &dir.join("folder"), 1).unwrap();
    let noted = LevelFile::open(disk.clone(), &folder, FeatureLevelRange::BUILT).unwrap();
    (entries, Machine::new(disk, Arc::new(snapshots), loaded, noted, 20_000).unwrap())
}

/// The disk of a run. Both runs share this type, because the suite compiles again for each type of builder.
enum Medium {
    Simulated,
    Files,
}

impl StoreBuilder<TypeConfig, Entries, Machine, Option<TempDir>> for Medium {
    async fn build(&self) -> Result<(Option<TempDir>, Entries, Machine), StorageError<TypeConfig>> {
        let dir = matches!(self, Self::Files).then(|| tempfile::tempdir().unwrap());
        let (entries, machine) = match &dir {
            Some(dir) => build(Arc::new(RealDisk), dir.path()),
            None => build(Arc::new(SimDisk::new(1)), Path::new("/node")),
        };
        Ok((dir, entries, machine))
    }
}

#[tokio::test]
async fn openrafts_suite_passes_on_the_simulated_disk() {
    Suite::test_all(Medium::Simulated).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn openrafts_suite_passes_on_files() {
    Suite::test_all(Medium::Files).await.unwrap();
}
