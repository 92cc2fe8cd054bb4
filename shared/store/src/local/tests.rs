use std::path::Path;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ursa_model::Kind;
use ursa_runtime::CancellationToken;
use ursa_state::events::{EventFilter, EventReason, EventRecorder, EventSubject, NewEvent, StoredEvent};
use ursa_test_kit::wait;

use super::events::{EventLog, EventRetention};
use super::*;

/// Opens the database as if the machine had this boot id.
fn open(dir: &Path, boot: &str) -> LocalDb {
    let local = LocalDb::new(dir.to_owned(), DataKeyRing::default(), watch::channel(None).1);
    local.begin(boot);
    local.0.opened.send_replace(true);
    local
}

async fn put(local: &LocalDb, range: std::ops::Range<u32>) {
    let mut batch = LocalWriteBatch::default();
    range.for_each(|n| batch.put(LocalDbTable::Observed, &n.to_be_bytes(), format!("value {n}").into_bytes()));
    local.apply(batch).await.unwrap();
}

async fn count(local: &LocalDb) -> usize {
    local.all(LocalDbTable::Observed).await.unwrap().len()
}

/// After a clean close, or within the same boot, the database is complete. Otherwise its intact values are kept, and `loss_count` reports the possible loss.
#[tokio::test]
async fn restart_keeps_all_rows_and_flags_possible_loss() {
    for (clean, boot, whole) in [
        (true, "boot-1", true),
        (true, "boot-2", true),
        (false, "boot-1", true),
        (false, "boot-2", false),
        (false, "", false),
    ] {
        let context = format!("clean {clean}, {boot}");
        let dir = tempfile::tempdir().unwrap();
        let local = open(dir.path(), "boot-1");
        put(&local, 0..40).await;
        let changed = report(EventReason::ResourceChanged, "a", "").at_revision(7);
        keep(&local, KEEP, [report(EventReason::ProxyConnected, "b", ""), changed]).await;
        local.flush().await.unwrap();
        if clean {
            local.end().unwrap();
        }
        drop(local);
        let local = open(dir.path(), boot);
        assert_eq!(count(&local).await, 40, "{context}");
        assert_eq!(local.loss_count(), u64::from(!whole), "{context}");
        let log = keep(&local, KEEP, [report(EventReason::ProxyConnected, "c", "")]).await;
        assert_eq!(names(&all(&log).await), ["c", "a", "b"], "{context}");
        assert_eq!(log.told().await.unwrap(), Some(7), "{context}");
        put(&local, 100..110).await;
        local.flush().await.unwrap();
        // Simulate a power loss: drop the database without closing it. Opening it has already removed the `clean` marker file.
        drop((local, log));
        let local = open(dir.path(), "boot-3");
        assert_eq!((count(&local).await, local.loss_count()), (50, 1), "{context}");
        assert_eq!(marks::databases(dir.path()).len(), 1, "{context}");
        let log = EventLog::new(local, 7, KEEP);
        assert_eq!(names(&all(&log).await), ["c", "a", "b"], "{context}");
    }
}

#[tokio::test]
async fn corruption_loses_rows_but_the_database_still_opens() {
    let mut rng = StdRng::seed_from_u64(3);
    let mut noticed = 0;
    for round in 0..40 {
        let dir = tempfile::tempdir().unwrap();
        let local = open(dir.path(), "boot-1");
        put(&local, 0..200).await;
        keep(
            &local,
            KEEP,
            (0..200).map(|n| report(EventReason::ProxyConnected, &n.to_string(), "")),
        )
        .await;
        local.flush().await.unwrap();
        if round % 2 == 0 {
            local.end().unwrap();
        }
        drop(local);
        let path = dir.path().join("db-1/db");
        let mut bytes = std::fs::read(&path).unwrap();
        match round % 3 {
            0 => {
                let used = bytes.iter().rposition(|byte| *byte != 0).unwrap();
                bytes[rng.random_range(0..=used)] ^= 1 << rng.random_range(0..8);
            }
            1 => bytes.truncate(rng.random_range(0..bytes.len())),
            _ => {
                let at = rng.random_range(0..bytes.len());
                bytes[at..].iter_mut().take(4096).for_each(|byte| *byte = 0);
            }
        }
        std::fs::write(&path, &bytes).unwrap();
        let local = open(dir.path(), "boot-1");
        for (key, value) in local.all(LocalDbTable::Observed).await.unwrap() {
            let n = u32::from_be_bytes(key.try_into().unwrap());
            assert_eq!(value, format!("value {n}").into_bytes(), "round {round}");
        }
        noticed += local.loss_count();
        // sled drops everything that it wrote after the damaged position. The remaining events must be readable.
        let events = all(&EventLog::new(local.clone(), 7, KEEP)).await;
        assert!(events.is_sorted_by(|a, b| a.id > b.id), "round {round}");
        put(&local, 200..210).await;
        assert!(count(&local).await >= 10, "round {round}");
    }
    assert!(noticed > 0, "no damage was noticed");
}

/// If the database cannot be created at startup, `reopen` creates it once the obstacle is gone.
#[tokio::test]
async fn failed_database_creation_is_retried_on_reopen() {
    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().join("local");
    std::fs::write(&at, "in the way").unwrap();
    let local = open(&at, "boot");
    assert!(matches!(local.all(LocalDbTable::Events).await, Err(Error::Closed)));
    std::fs::remove_file(&at).unwrap();
    local.reopen().await;
    put(&local, 0..3).await;
    assert_eq!(count(&local).await, 3);
}

#[tokio::test]
async fn database_stays_small_with_mixed_long_and_short_lived_rows() {
    let dir = tempfile::tempdir().unwrap();
    let local = open(dir.path(), "boot");
    for round in 0..60 {
        put(&local, round * 20..(round + 1) * 20).await;
        for n in round * 20..(round + 1) * 20 {
            let mut batch = LocalWriteBatch::default();
            for event in n * 20..(n + 1) * 20 {
                batch.put(LocalDbTable::Events, &(event + 500).to_be_bytes(), vec![7; 300]);
                batch.remove(LocalDbTable::Events, &event.to_be_bytes());
            }
            local.apply(batch).await.unwrap();
        }
        local.flush().await.unwrap();
        local.compact(0).await;
    }
    let size = local.ask(OP_TIMEOUT, Db::file_bytes).await.unwrap();
    assert!(size <= 2 << 20, "{size}");
    assert_eq!(marks::databases(dir.path()).len(), 1);
    drop(local);
    let local = open(dir.path(), "boot");
    assert_eq!((count(&local).await, local.loss_count()), (1200, 0));
}

#[tokio::test]
async fn copy_that_a_crash_left_empty_does_not_replace_the_database() {
    let dir = tempfile::tempdir().unwrap();
    let local = open(dir.path(), "boot");
    put(&local, 0..40).await;
    local.flush().await.unwrap();
    drop(local);
    std::fs::create_dir(marks::next(dir.path())).unwrap();
    assert_eq!(count(&open(dir.path(), "boot")).await, 40);
}

const KEEP: EventRetention = EventRetention {
    max_age: None,
    max_bytes: 1 << 20,
};

fn report(reason: EventReason, name: &str, message: &str) -> NewEvent {
    NewEvent::new(reason, EventSubject::named(Kind::Dataplane, "default", name), message)
}

/// Stores these reports, then stops the writer.
async fn keep(local: &LocalDb, keep: EventRetention, reports: impl IntoIterator<Item = NewEvent>) -> EventLog {
    let log = EventLog::new(local.clone(), 7, keep);
    let (recorder, queue) = EventRecorder::new();
    reports.into_iter().for_each(|report| recorder.record(report));
    let cancel = CancellationToken::new();
    cancel.cancel();
    log.clone().run(recorder, queue, cancel).await;
    log
}

async fn all(log: &EventLog) -> Vec<StoredEvent> {
    log.older(EventFilter::default(), None, 10_000).await.unwrap()
}

fn names(events: &[StoredEvent]) -> Vec<&str> {
    events.iter().map(|event| event.subject.name.as_str()).collect()
}

#[tokio::test]
async fn repeated_event_is_merged_and_moves_to_the_front() {
    let dir = tempfile::tempdir().unwrap();
    let local = open(dir.path(), "boot");
    let refused = || report(EventReason::ProxyRefused, "a", "no token");
    let log = keep(&local, KEEP, [refused(), report(EventReason::ProxyConnected, "b", "")]).await;
    let first = all(&log).await;
    assert_eq!(names(&first), ["b", "a"]);
    assert!(first[0].id > first[1].id && first[0].node == 7);
    assert_eq!(*log.newest().borrow(), first[0].id);

    // Repeated events are also merged after a restart.
    local.end().unwrap();
    let local = open(dir.path(), "another");
    let other = report(EventReason::ProxyRefused, "a", "expired");
    let log = keep(&local, KEEP, [refused().times(4), other, refused()]).await;
    let now = all(&log).await;
    assert_eq!(names(&now), ["a", "a", "b"]);
    assert_eq!(
        (now[0].count, now[0].message.as_str(), now[0].first),
        (6, "no token", first[1].first)
    );
    assert_eq!((now[1].count, now[1].message.as_str()), (1, "expired"));

    // Pages of events, in both directions.
    let page = log.older(EventFilter::default(), Some(now[0].id), 1).await.unwrap();
    assert_eq!(page, now[1..2]);
    let (page, reached) = log.newer(EventFilter::default(), now[2].id, 1).await.unwrap();
    assert_eq!((page, reached), (now[1..2].to_vec(), now[1].id));
    let nobody = EventFilter {
        name: "nobody".to_owned(),
        ..EventFilter::default()
    };
    assert_eq!(log.newer(nobody, 0, 10).await.unwrap(), (Vec::new(), now[0].id));
    assert_eq!(
        log.newer(EventFilter::default(), now[0].id, 10).await.unwrap(),
        (Vec::new(), now[0].id)
    );
}

#[tokio::test]
async fn oldest_events_are_evicted_by_size_and_by_age() {
    let dir = tempfile::tempdir().unwrap();
    let local = open(dir.path(), "boot");
    let small = EventRetention { max_bytes: 20_000, ..KEEP };
    let many = |from: u32| (from..from + 400).map(|n| report(EventReason::ProxyConnected, &n.to_string(), "connected"));
    let log = keep(&local, small, many(0)).await;
    let left = all(&log).await;
    assert!((50..200).contains(&left.len()), "{}", left.len());
    assert_eq!(
        (left[0].subject.name.as_str(), left.last().unwrap().count),
        ("399", 1),
        "the newest stay"
    );
    let log = keep(&local, small, many(1000)).await;
    assert_eq!(all(&log).await.len(), left.len(), "it counts what was there before");

    let brief = EventRetention {
        max_age: Some(Duration::ZERO),
        ..KEEP
    };
    let log = EventLog::new(local.clone(), 7, brief);
    let (recorder, queue) = EventRecorder::new();
    recorder.record(report(EventReason::ProxyConnected, "last", ""));
    let cancel = CancellationToken::new();
    let running = tokio::spawn(log.clone().run(recorder, queue, cancel.clone()));
    wait::for_state("the events are forgotten", async || all(&log).await.len(), |left| *left == 0).await;
    cancel.cancel();
    running.await.unwrap();
}

#[tokio::test]
async fn events_that_return_after_their_deletion_stay_within_the_limit() {
    let dir = tempfile::tempdir().unwrap();
    let local = open(dir.path(), "boot");
    let log = EventLog::new(local, 7, EventRetention { max_bytes: 20_000, ..KEEP });
    let (recorder, queue) = EventRecorder::new();
    let cancel = CancellationToken::new();
    let running = tokio::spawn(log.clone().run(recorder.clone(), queue, cancel.clone()));
    for round in 0..2 {
        (0..400).for_each(|n: u32| recorder.record(report(EventReason::ProxyConnected, &n.to_string(), "connected")));
        let last = format!("end-{round}");
        recorder.record(report(EventReason::ProxyConnected, &last, ""));
        // The writer publishes the newest id after it has deleted the oldest events.
        let is_written = |events: &Vec<StoredEvent>| {
            events
                .first()
                .is_some_and(|e| e.subject.name == last && e.id == *log.newest().borrow())
        };
        wait::for_state("the events are written", async || all(&log).await, is_written).await;
        let left = all(&log).await.len();
        assert!((50..200).contains(&left), "round {round}: {left}");
    }
    cancel.cancel();
    running.await.unwrap();
}

#[tokio::test]
async fn event_log_tracks_the_last_reported_revision() {
    let dir = tempfile::tempdir().unwrap();
    let local = open(dir.path(), "boot");
    let log = keep(&local, KEEP, [report(EventReason::ProxyConnected, "a", "").at_revision(90)]).await;
    assert_eq!(log.told().await.unwrap(), None);
    let changed = |revision| report(EventReason::ResourceChanged, "a", "").at_revision(revision);
    let log = keep(&local, KEEP, [changed(7), changed(6)]).await;
    assert_eq!(log.told().await.unwrap(), Some(7));
}

/// Reporters never wait for a disk: events that cannot be stored are counted, and their number is reported once there is space.
#[tokio::test]
async fn dropped_events_are_counted_and_reported() {
    let dir = tempfile::tempdir().unwrap();
    let local = open(dir.path(), "boot");
    let log = EventLog::new(local.clone(), 7, KEEP);
    let (recorder, queue) = EventRecorder::new();
    (0..5_000_u32).for_each(|n| recorder.record(report(EventReason::ProxyConnected, &n.to_string(), "")));
    let lost = recorder.counts().1;
    assert!(lost > 0);
    let cancel = CancellationToken::new();
    cancel.cancel();
    log.clone().run(recorder, queue, cancel).await;
    let newest = all(&log).await.swap_remove(0);
    assert_eq!((newest.reason.as_str(), newest.count), ("EventsLost", lost));
}
