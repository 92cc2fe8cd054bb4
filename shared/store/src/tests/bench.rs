//! Benchmarks, without assertions. They compare durable writes with a raw append and fdatasync of the same bytes on the same disk. They
//! also measure writes, reads and a fail-over in a group of three. The data is in TMPDIR. Run them with `cargo test -p ursa-store --release
//! -- --ignored --nocapture measure_write_latency_against_raw_disk_writes`.
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use ursa_runtime::tasks::TaskGroup;
use ursa_test_kit::patience;

use super::{set, write};
use crate::codec::RaftProposal;
use crate::disk::RealDisk;
use crate::{Store, StoreConfig};

/// Duration of the measurement for each row of the output.
const TIME: Duration = Duration::from_secs(2);

fn percentiles(mut times: Vec<Duration>) -> String {
    times.sort_unstable();
    let at = |share: f64| times[((times.len() - 1) as f64 * share) as usize].as_secs_f64() * 1e6;
    format!("p50 {:>6.0} us  p99 {:>7.0} us  max {:>8.0} us", at(0.5), at(0.99), at(1.0))
}

/// The baseline of the benchmark: it appends a fixed buffer to a plain file and syncs the file.
struct Probe {
    file: std::fs::File,
    offset: u64,
    bytes: Vec<u8>,
}

impl Probe {
    fn new(dir: &Path, bytes: Vec<u8>) -> Self {
        Self {
            file: std::fs::File::create(dir.join("probe")).unwrap(),
            offset: 0,
            bytes,
        }
    }

    fn once(&mut self) -> Duration {
        let begin = Instant::now();
        self.file.write_all_at(&self.bytes, self.offset).unwrap();
        self.file.sync_data().unwrap();
        self.offset += self.bytes.len() as u64;
        begin.elapsed()
    }
}

fn report(what: &str, seconds: f64, times: Vec<Duration>) {
    println!("{what:<24} {:>7.0}/s  {}", times.len() as f64 / seconds, percentiles(times));
    std::io::stdout().flush().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a measurement"]
async fn measure_write_latency_against_raw_disk_writes() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(StoreConfig::new(dir.path().join("store"), 1), Arc::new(RealDisk), &TaskGroup::new())
        .await
        .unwrap();
    let bytes = vec![b'x'; RaftProposal::new(&ursa_state::StoreCommand::Change(set("m1", 1))).unwrap().size() + 40];
    println!("{} bytes per entry", bytes.len());
    let mut probe = Probe::new(dir.path(), bytes);
    // Alternate between a raw write and a store write, because the speed of a virtual machine's disk changes within seconds.
    let (mut raw, mut ours, begin) = (Vec::new(), Vec::new(), Instant::now());
    while begin.elapsed() < TIME * 2 {
        raw.push(probe.once());
        let start = Instant::now();
        write(&store, "m", raw.len() as u64).await.unwrap();
        ours.push(start.elapsed());
    }
    let mut ratios: Vec<f64> = raw
        .iter()
        .zip(&ours)
        .map(|(raw, ours)| ours.as_secs_f64() / raw.as_secs_f64())
        .collect();
    ratios.sort_unstable_by(f64::total_cmp);
    let both = begin.elapsed().as_secs_f64();
    report("raw, turn by turn", both, raw);
    report("1 client, turn by turn", both, ours);
    println!("median of the ratios: {:.2}", ratios[ratios.len() / 2]);
    for clients in [16, 64, 256_u64] {
        let end = Instant::now() + TIME;
        let lanes: Vec<_> = (0..clients)
            .map(|lane| {
                let store = store.clone();
                tokio::spawn(async move {
                    let (mut n, mut times) = (0, Vec::new());
                    while Instant::now() < end {
                        let begin = Instant::now();
                        write(&store, &format!("m{lane}"), n).await.unwrap();
                        times.push(begin.elapsed());
                        n += 1;
                    }
                    times
                })
            })
            .collect();
        let mut times = Vec::new();
        for lane in lanes {
            times.extend(lane.await.unwrap());
        }
        report(&format!("{clients} clients"), TIME.as_secs_f64(), times);
        let raw: Vec<Duration> = (0..100).map(|_| probe.once()).collect();
        let seconds = raw.iter().sum::<Duration>().as_secs_f64();
        report("raw", seconds, raw);
    }
    store.shutdown().await.unwrap();
}

/// Three nodes in one process, with TLS on loopback.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a measurement"]
async fn measure_writes_reads_and_failover_in_a_group_of_three() {
    let mut group = super::nodes::RaftTestGroup::of_three_with(super::nodes::timings()).await;
    let leader = group.leader().await;
    for (what, id) in [("write at the leader", leader), ("write at a follower", leader % 3 + 1)] {
        let (store, begin, mut times) = (group.store(id).clone(), Instant::now(), Vec::new());
        while begin.elapsed() < TIME {
            let start = Instant::now();
            write(&store, "m", times.len() as u64).await.unwrap();
            times.push(start.elapsed());
        }
        report(what, begin.elapsed().as_secs_f64(), times);
        let (begin, mut times) = (Instant::now(), Vec::new());
        while begin.elapsed() < TIME {
            let start = Instant::now();
            store.read().await.unwrap();
            times.push(start.elapsed());
        }
        report("  read there", begin.elapsed().as_secs_f64(), times);
    }
    let (mut gaps, begin) = (Vec::new(), Instant::now());
    for round in 0..20 {
        let leader = group.leader().await;
        let follower = group.store(leader % 3 + 1).clone();
        write(&follower, "a", round).await.unwrap();
        group.isolate(leader, Some(crate::net::faults::InjectedLinkFault::Requests));
        let start = Instant::now();
        write(&follower, "b", round).await.unwrap();
        gaps.push(start.elapsed());
        group.isolate(leader, None);
        group.store(leader).read().await.unwrap();
    }
    report("fail-over", begin.elapsed().as_secs_f64(), gaps);
    let (mut gaps, begin) = (Vec::new(), Instant::now());
    for round in 0..20 {
        let leader = group.leader().await;
        let follower = group.store(leader % 3 + 1).clone();
        let start = Instant::now();
        let done = group
            .store(leader)
            .hand_over(ursa_runtime::lease::Deadline::after(patience::deadline()))
            .await;
        assert!(done.is_ok());
        write(&follower, "c", round).await.unwrap();
        gaps.push(start.elapsed());
    }
    report("hand-over", begin.elapsed().as_secs_f64(), gaps);
    for id in 1..=3 {
        group.node(id).kill().await;
    }
}
