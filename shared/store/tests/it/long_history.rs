//! Measures memory and start time of a node with a long history. Not run by default: `cargo test -p ursa-store --test it -- --ignored
//! --nocapture measure_restart_with_a_long_history`. RESOURCES and REVISIONS can be set. The data is in TMPDIR.
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::Instant;
use ursa_runtime::lease::Deadline;
use ursa_runtime::tasks::TaskGroup;
use ursa_state::Changeset;
use ursa_store::disk::RealDisk;
use ursa_store::{Store, StoreConfig, StoreOpenError, folder};
use ursa_test_kit::patience;

/// The maximum memory that the test allows, in MiB. It is twice the measured memory use.
const MAX_MEMORY_MIB: u64 = 3 * 1024;
/// Number of concurrent writers. Concurrent writes share one disk sync. Without that, writing a million revisions would take an hour.
const WRITERS: u64 = 256;

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

fn line(text: &str) {
    println!("{text}");
    std::io::stdout().flush().unwrap();
}

/// Resident memory of this process in MiB.
fn resident() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    kib.trim().trim_end_matches(" kB").parse::<u64>().unwrap() / 1024
}

/// Size of all files below a folder in MiB.
fn size(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).unwrap().map(Result::unwrap);
    let bytes = |path: &Path| path.metadata().unwrap().len() >> 20;
    entries
        .map(|entry| entry.path())
        .map(|path| if path.is_dir() { size(&path) } else { bytes(&path) })
        .sum()
}

/// A resource of about 512 bytes that is always different and hard to compress.
fn resource(number: u64, n: u64) -> Changeset {
    let mut seed = n.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let text: String = (0..28)
        .map(|_| {
            seed ^= seed << 13;
            seed ^= seed >> 7;
            seed ^= seed << 17;
            format!("{seed:016x}")
        })
        .collect();
    let put = ursa_state::PutOp {
        key: crate::support::key(&format!("resource-{number}")),
        labels: Default::default(),
        spec: serde_json::json!({ "data": text }),
        status: None,
        owner: None,
        expect: ursa_state::WritePrecondition::Any,
    };
    ursa_store::testing::changeset(1_700_000_000_000 + n, vec![ursa_state::WriteOp::Put(put)])
}

async fn open(dir: &Path) -> (Store, TaskGroup) {
    let tasks = TaskGroup::new();
    let deadline = Deadline::after(patience::deadline());
    let (store, begin) = loop {
        let begin = Instant::now();
        match Store::open(StoreConfig::new(dir, 1), Arc::new(RealDisk), &tasks).await {
            // The tasks of the previous store are still ending.
            Err(StoreOpenError::Folder(folder::Error::Locked(_))) if !deadline.has_passed() => tokio::task::yield_now().await,
            opened => break (opened.unwrap(), begin),
        }
    };
    let (took, revision) = (begin.elapsed(), store.view().revision());
    let memory = resident();
    line(&format!("  open: {took:.1?}, at revision {revision}, {memory} MiB of memory"));
    assert!(memory <= MAX_MEMORY_MIB, "{memory} MiB");
    (store, tasks)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a measurement of minutes and GiB"]
async fn measure_restart_with_a_long_history() {
    let (resources, revisions) = (setting("RESOURCES", 100_000), setting("REVISIONS", 1_000_000));
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    line("an empty store");
    let (store, tasks) = open(&path).await;
    let (begin, next) = (Instant::now(), Arc::new(AtomicU64::new(0)));
    let writers: Vec<_> = (0..WRITERS)
        .map(|_| {
            let (store, next) = (store.clone(), next.clone());
            tokio::spawn(async move {
                loop {
                    let n = next.fetch_add(1, Ordering::Relaxed);
                    if n >= revisions {
                        return;
                    }
                    store.propose(resource(n % resources, n)).await.unwrap();
                }
            })
        })
        .collect();
    for writer in writers {
        writer.await.unwrap();
    }
    let took = begin.elapsed().as_secs_f64();
    let (written, rate) = (next.load(Ordering::Relaxed).min(revisions), revisions as f64 / took);
    line(&format!(
        "{written} revisions of {resources} resources: {took:.0} s, {rate:.0}/s, {} MiB of memory, {} MiB on disk",
        resident(),
        size(&path)
    ));
    let before = crate::support::picture(&store.view());
    store.shutdown().await.unwrap();
    drop(store);
    tasks.shutdown(patience::deadline()).await;
    line(&format!("after an orderly end ({} MiB on disk)", size(&path)));
    let (store, tasks) = open(&path).await;
    drop(store);
    tasks.shutdown(patience::deadline()).await;
    line("after an end without a word");
    let (store, _tasks) = open(&path).await;
    assert!(crate::support::picture(&store.view()) == before, "another state than was written");
    store.shutdown().await.unwrap();
}
