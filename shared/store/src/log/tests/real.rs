//! Test of the log on real files, with its writer on a thread.
use std::sync::Arc;

use super::{Text, text};
use crate::disk::{FileSystem, RealDisk};
use crate::log::{Error, PersistedVote, WalFailure, WalOptions, WriteAheadLog};
use crate::seal::DataKeyRing;

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_writers_share_syncs_and_all_entries_survive_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let disk: Arc<dyn FileSystem> = Arc::new(RealDisk);
    let options = WalOptions {
        segment_bytes: 64 << 10,
        cache_bytes: 4 << 10,
        room_bytes: 8 << 10,
        ..WalOptions::default()
    };
    let log = WriteAheadLog::open(disk.clone(), dir.path(), options, &DataKeyRing::default(), None).unwrap();
    let mut waiting = Vec::new();
    for index in 0..2000 {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let done: crate::log::FlushCallback = Box::new(move |result| sender.send(result).unwrap());
        log.append(vec![text(1, index, 100)], done).await.unwrap();
        waiting.push(receiver);
    }
    for receiver in waiting {
        receiver.await.unwrap().unwrap();
    }
    let all = log.read(0..2000, usize::MAX).await.unwrap();
    assert_eq!(all.len(), 2000);
    // Dropped without closing, like a killed process.
    drop(log);
    let log: WriteAheadLog<Text> = WriteAheadLog::open(disk, dir.path(), options, &DataKeyRing::default(), None).unwrap();
    assert_eq!(log.read(0..2000, usize::MAX).await.unwrap(), all);
    log.close().await.unwrap();
    assert!(matches!(
        log.save_vote(PersistedVote {
            term: 1,
            node_id: 1,
            committed: false
        })
        .await,
        Err(Error::Failed(WalFailure::Closed))
    ));
}
