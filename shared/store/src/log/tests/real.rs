//! Test of the log on real files, with its writer on a thread.
use std::sync::Arc;

use super::{Text, text};
use crate::disk::{Disk, RealDisk};
use crate::log::{Error, Failure, Log, Options, Vote};
use crate::seal::Keys;

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_writers_share_syncs_and_all_entries_survive_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let options = Options {
        segment_bytes: 64 << 10,
        cache_bytes: 4 << 10,
        room_bytes: 8 << 10,
        ..Options::default()
    };
    let log = Log::open(disk.clone(), dir.path(), options, &Keys::default(), None).unwrap();
    let mut waiting = Vec::new();
    for index in 0..2000 {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let done: crate::log::Done = Box::new(move |result| sender.send(result).unwrap());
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
    let log: Log<Text> = Log::open(disk, dir.path(), options, &Keys::default(), None).unwrap();
    assert_eq!(log.read(0..2000, usize::MAX).await.unwrap(), all);
    log.close().await.unwrap();
    assert!(matches!(
        log.save_vote(Vote {
            term: 1,
            node_id: 1,
            committed: false
        })
        .await,
        Err(Error::Failed(Failure::Closed))
    ));
}
