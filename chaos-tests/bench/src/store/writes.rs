//! Measures durable writes through the API, inside the store, to etcd and to the bare disk. The systems take turns of a few
//! seconds, so that changes in the machine's speed affect all of them alike.
//!
//! A row of the report is valid only if the bare disk's median latency varied by at most a factor of 2 while the row was measured.
use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;
use serde_json::json;
use ursa_harness::report::{MeasurementBound, ScenarioReport, TimingRow};
use ursa_harness::times::DurationHistogram;

use super::cluster::{BenchCluster, StoreBenchPaths, SystemUnderTest};
use super::load::{LoadMeasurement, LoadOperation, VALUE, connect, ratio, run};
use super::probe::DiskLatencyProbe;
use super::syncs;
use super::usage::ProcessUsage;
use super::{RATIO_OF_VALID, StoreBenchOptions};

/// Minimum number of clients for the throughput check. The check compares the write rate with the highest rate that the disk and the CPU
/// allow.
pub const MANY: usize = 256;
/// The ratio of the time for a number of REST writes to the time that etcd needs for as many. Runs differ by a tenth.
const TIME: MeasurementBound = MeasurementBound { aim: 0.95, limit: 1.0 };
/// Like [`TIME`], for fewer than 64 clients. Fewer writes share each sync and each message, so Ursa takes about as long as etcd.
const TIME_OF_FEW: MeasurementBound = MeasurementBound { aim: 0.95, limit: 1.15 };
/// Like [`TIME`], for a single client. Its writes share no sync and no message, so the store alone takes 0.8 of etcd's time.
const TIME_ALONE: MeasurementBound = MeasurementBound { aim: 1.1, limit: 1.3 };
/// The ratio of the p99 latency to etcd's. It is mostly below 1, but a single stall of the disk moves it.
const P99: MeasurementBound = MeasurementBound::strict(1.3);
/// The ratio of the time for writes to the time that the disk and the CPU allow. It equals 40 % of their rate.
const TIME_OF_MACHINE: MeasurementBound = MeasurementBound::strict(2.5);
/// How long the bare disk is measured before and after each time slice in which a system is under load.
const PROBE: Duration = Duration::from_millis(500);
/// Maximum number of measurements for one row of the report.
const ATTEMPTS: usize = 3;

/// How one system batches writes into syncs, for a given number of clients.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct WriteBatching {
    /// Accepted writes for each sync of the leader.
    pub writes_per_sync: f64,
    /// Growth of the leader's log for each accepted write, in bytes.
    pub log_bytes: f64,
}

/// How writes are batched into disk syncs, by number of clients. The bare disk is measured with batches of the same size, so that the
/// results are comparable.
pub type WriteBatchingTable = BTreeMap<usize, WriteBatching>;

/// Counts the disk syncs of Ursa and etcd with strace. Starts separate clusters for this measurement.
///
/// # Errors
/// If a cluster does not come up, or a load fails.
pub async fn sync_counts(
    options: &StoreBenchOptions,
    places: &StoreBenchPaths,
    report: &mut ScenarioReport,
) -> anyhow::Result<WriteBatchingTable> {
    report.step("Syncs, counted by strace: is an accepted write durable, and how many share one sync?");
    let mut batches = WriteBatchingTable::new();
    let mut told = Vec::new();
    for system in options.systems(places) {
        let cluster = BenchCluster::start(system, places, &format!("{}-traced", system.name()), true).await?;
        for &clients in &options.clients {
            let leader = cluster.leader().await?;
            let before = log_bytes(&cluster, &leader);
            let loaded = connect(&[cluster.endpoint(&leader)?], clients).await?;
            let (outcome, from) = run(loaded, LoadOperation::Put, options.slice, || Ok(syncs::now())).await?;
            let to = from + options.slice;
            let grown = log_bytes(&cluster, &leader).saturating_sub(before);
            let writes = outcome.times.count();
            let (mut each, mut durable) = (Vec::new(), 0);
            for member in &cluster.members {
                let seen = syncs::counted(&cluster.syncs_file(member), from, to)?;
                if member.id == leader.id {
                    let batch = WriteBatching {
                        writes_per_sync: ratio(writes as f64, syncs::sum(&seen) as f64),
                        // The log also grew during the 0.3 s of warm-up, so scale the number of writes to include it.
                        log_bytes: ratio(
                            grown as f64,
                            writes as f64 * ratio(options.slice.as_secs_f64() + 0.3, options.slice.as_secs_f64()),
                        ),
                    };
                    if system == SystemUnderTest::Ursa {
                        batches.insert(clients, batch);
                    }
                    report.fact(
                        &format!("{}, {clients} clients", system.name()),
                        format!(
                            "{writes} writes, {:.1} for each sync of the leader; its log grew by {:.0} bytes a write",
                            batch.writes_per_sync, batch.log_bytes
                        ),
                    );
                    told.push(json!({"system": system.name(), "clients": clients, "writes": writes, "leader": batch, "syncs": seen}));
                }
                let role = if member.id == leader.id { "leader" } else { "follower" };
                each.push(format!("{role}: {}", syncs::shown(&seen)));
                durable += usize::from(syncs::sum(&seen) as f64 >= writes as f64 * 0.95);
            }
            if clients == 1 {
                report.check(
                    &format!("{}: with one client a majority syncs for every write", system.name()),
                    durable * 2 > cluster.members.len(),
                    format!("{durable} members do; {writes} writes, {}", each.join("; ")),
                );
            }
            report.note(&each.join("; "));
            note_failures(report, system, &outcome);
        }
    }
    report.about("syncs", told);
    Ok(batches)
}

/// Returns the size of a member's log without its preallocated end. Returns 0 for etcd, which reuses its files.
fn log_bytes(cluster: &BenchCluster, member: &super::cluster::BenchMember) -> u64 {
    if cluster.system == SystemUnderTest::Etcd {
        return 0;
    }
    let dir = cluster.data_of(member).join("log");
    let mut files: Vec<_> = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|file| file.path())
        // Skip the lock file, which is in the same folder.
        .filter(|path| path.extension().is_some_and(|end| end == "log"))
        .collect();
    files.sort();
    let newest = files.pop().and_then(|path| std::fs::read(path).ok()).unwrap_or_default();
    let used = newest.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
    let older: u64 = files
        .iter()
        .filter_map(|path| std::fs::metadata(path).ok())
        .map(|file| file.len())
        .sum();
    older + used as u64
}

/// The results of one system for one row of the report, summed over all time slices. The first entry of `used` is the leader's usage.
#[derive(Debug, Default)]
struct Part {
    outcome: LoadMeasurement,
    used: Vec<ProcessUsage>,
    /// The rate of accepted calls in each slice.
    slices: Vec<f64>,
}

impl Part {
    fn add(&mut self, outcome: &LoadMeasurement, used: Vec<ProcessUsage>) {
        self.slices.push(outcome.rate());
        self.outcome.add(outcome);
        if self.used.is_empty() {
            self.used = used;
        } else {
            for (sum, more) in self.used.iter_mut().zip(used) {
                *sum = ProcessUsage {
                    cpu_s: sum.cpu_s + more.cpu_s,
                    disk_bytes: sum.disk_bytes + more.disk_bytes,
                    ..more
                };
            }
        }
    }

    fn writes(&self) -> f64 {
        self.outcome.times.count() as f64
    }

    fn cpu_us(&self) -> f64 {
        ratio(self.used.iter().map(|u| u.cpu_s).sum::<f64>() * 1e6, self.writes())
    }

    /// Returns the write amplification: the bytes that a member wrote to disk, on average, for each byte of a value.
    fn amplification(&self) -> f64 {
        let written: u64 = self.used.iter().map(|u| u.disk_bytes).sum();
        ratio(written as f64, self.writes() * VALUE as f64 * self.used.len() as f64)
    }

    fn json(&self) -> serde_json::Value {
        let times = &self.outcome.times;
        let us = |q| times.quantile(q).as_micros() as u64;
        json!({
            "writes": times.count(), "failed": self.outcome.failed, "failure": self.outcome.failure, "per_second": self.outcome.rate(),
            "p50_us": us(0.5), "p90_us": us(0.9), "p99_us": us(0.99), "p999_us": us(0.999), "max_us": times.max().as_micros() as u64,
            "cpu_us_per_write": self.cpu_us(), "written_per_byte": self.amplification(), "members": self.used, "slices_per_second": self.slices,
        })
    }
}

/// Puts the cluster's leader under load for the duration `time`. Returns the measurements of the calls, and the resource usage of each
/// member.
///
/// # Errors
/// If the load cannot run.
pub async fn slice(
    cluster: &BenchCluster,
    work: LoadOperation,
    clients: usize,
    time: Duration,
) -> anyhow::Result<(LoadMeasurement, Vec<ProcessUsage>)> {
    let leader = cluster.leader().await?;
    let (outcome, before) = if cluster.system == SystemUnderTest::Inside {
        cluster.load_inside(&leader, work, clients, time).await?
    } else {
        let loaded = connect(&[cluster.endpoint(&leader)?], clients).await?;
        run(loaded, work, time, || cluster.usage()).await?
    };
    let after = cluster.usage()?;
    let mut used: Vec<(bool, ProcessUsage)> = cluster
        .members
        .iter()
        .zip(after.iter().zip(&before))
        .map(|(member, (after, before))| (member.id != leader.id, after.since(before)))
        .collect();
    used.sort_by_key(|(follows, _)| *follows);
    Ok((outcome, used.into_iter().map(|(_, used)| used).collect()))
}

/// Measures the writes of each cluster with each number of clients.
///
/// # Errors
/// If a load cannot run.
pub async fn run_all(
    options: &StoreBenchOptions,
    clusters: &[&BenchCluster],
    probe: &DiskLatencyProbe,
    batches: &WriteBatchingTable,
    report: &mut ScenarioReport,
) -> anyhow::Result<()> {
    report.step("Writes at the leader, in turn with the bare disk");
    report.note("ursa: through its REST API; store: the same store inside the program that writes, clients and all; etcd: through its API; ram: as ursa, its data in memory");
    let mut told = Vec::new();
    for &clients in &options.clients {
        let batch = batches.get(&clients).copied().unwrap_or(WriteBatching {
            writes_per_sync: 1.0,
            log_bytes: 1024.0,
        });
        let bytes = (batch.writes_per_sync.max(1.0) * batch.log_bytes) as usize;
        let clusters: Vec<&BenchCluster> = clusters
            .iter()
            .copied()
            .filter(|c| c.system != SystemUnderTest::Memory || clients >= MANY)
            .collect();
        let measure = async || {
            let mut parts: Vec<(SystemUnderTest, Part)> = clusters.iter().map(|c| (c.system, Part::default())).collect();
            let (mut raw, mut medians) = (DurationHistogram::default(), Vec::new());
            for _ in 0..options.rounds {
                for (cluster, (_, part)) in clusters.iter().zip(&mut parts) {
                    let bare = probe.run(bytes, PROBE).await?;
                    medians.push(bare.quantile(0.5));
                    raw.add(&bare);
                    let (outcome, used) = slice(cluster, LoadOperation::Put, clients, options.slice).await?;
                    part.add(&outcome, used);
                    cluster.wait_idle().await?;
                }
            }
            anyhow::Ok(RowOf {
                clients,
                batch,
                probe: raw,
                medians,
                parts,
            })
        };
        let row = on_a_steady_disk(measure, report).await?;
        row.show(report);
        row.judge(report);
        told.push(row.json());
    }
    report.about("writes", told);
    Ok(())
}

/// Repeats a measurement during which the disk's speed varied. A row with a failed write is never replaced.
async fn on_a_steady_disk(mut measure: impl AsyncFnMut() -> anyhow::Result<RowOf>, report: &mut ScenarioReport) -> anyhow::Result<RowOf> {
    for _ in 1..ATTEMPTS {
        let row = measure().await?;
        let (clients, moved) = (row.clients, row.moved());
        if moved <= RATIO_OF_VALID || row.failed() > 0 {
            return Ok(row);
        }
        report.note(&format!(
            "{clients} clients: the disk's speed varied by a factor of {moved:.1}; measuring again"
        ));
    }
    measure().await
}

struct RowOf {
    clients: usize,
    batch: WriteBatching,
    probe: DurationHistogram,
    medians: Vec<Duration>,
    parts: Vec<(SystemUnderTest, Part)>,
}

impl RowOf {
    fn failed(&self) -> u64 {
        self.parts.iter().map(|(_, part)| part.outcome.failed).sum()
    }

    fn moved(&self) -> f64 {
        let (least, most) = (self.medians.iter().min(), self.medians.iter().max());
        ratio(most.map_or(0.0, Duration::as_secs_f64), least.map_or(0.0, Duration::as_secs_f64))
    }

    fn of(&self, system: SystemUnderTest) -> Option<&Part> {
        self.parts.iter().find(|(of, _)| *of == system).map(|(_, part)| part)
    }

    /// Pairs each of Ursa's results with etcd's.
    fn pairs(&self) -> impl Iterator<Item = (SystemUnderTest, &Part, &Part)> {
        let theirs = self.of(SystemUnderTest::Etcd);
        let ours = [SystemUnderTest::Ursa, SystemUnderTest::Inside].into_iter();
        ours.filter_map(move |system| Some((system, self.of(system)?, theirs?)))
    }

    /// Returns the highest write rate that the bare disk allows, in writes per second. It assumes as many writes per sync as Ursa achieves.
    fn limit(&self) -> f64 {
        ratio(self.batch.writes_per_sync.max(1.0), self.probe.mean().as_secs_f64())
    }

    fn show(&self, report: &mut ScenarioReport) {
        let group = format!("{} clients", self.clients);
        let mut rows = vec![TimingRow {
            group: group.clone(),
            name: format!("append + fdatasync of {:.0} writes", self.batch.writes_per_sync.max(1.0)),
            times: self.probe.clone(),
        }];
        rows.extend(self.parts.iter().map(|(system, part)| TimingRow {
            group: group.clone(),
            name: system.name().to_owned(),
            times: part.outcome.times.clone(),
        }));
        report.times(rows);
        for (system, part) in &self.parts {
            let cpu: Vec<String> = part
                .used
                .iter()
                .map(|u| format!("{:.0}", ratio(u.cpu_s * 1e6, part.writes())))
                .collect();
            report.note(&format!(
                "{:<5} {:>7.0} writes/s; CPU of leader and followers {} us a write; {:.1} bytes written per byte stored",
                system.name(),
                part.outcome.rate(),
                cpu.join(" + "),
                part.amplification(),
            ));
            note_failures(report, *system, &part.outcome);
        }
        for (system, ours, theirs) in self.pairs() {
            report.note(&format!(
                "{:<5} : etcd   writes/s {:.2}; p50 {:.2}; p99 {:.2}; CPU a write {:.2}",
                system.name(),
                ratio(ours.outcome.rate(), theirs.outcome.rate()),
                times_ratio(ours, theirs, 0.5),
                times_ratio(ours, theirs, 0.99),
                ratio(ours.cpu_us(), theirs.cpu_us()),
            ));
        }
    }

    /// Checks the results against the benchmark's thresholds. Skips the checks if the disk's speed changed during the run.
    fn judge(&self, report: &mut ScenarioReport) {
        let clients = self.clients;
        let Some(ours) = self.of(SystemUnderTest::Ursa) else { return };
        report.check(&format!("{clients} clients: no write failed"), self.failed() == 0, "");
        let moved = self.moved();
        if moved > RATIO_OF_VALID {
            report.skip(
                &format!("the times of {clients} clients"),
                format!("the disk's speed varied by a factor of {moved:.1}; repeat it with CLIENTS={clients}"),
            );
            return;
        }
        let of = |limit: f64| ratio(ours.outcome.rate(), limit);
        let shown = format!("{:.0} % of {:.0} writes/s", of(self.limit()) * 100.0, self.limit());
        if clients >= MANY {
            // Compare with the lower of two limits: the rate that the disk allows, and the rate that the CPU allows. The run on an
            // in-memory file system gives the CPU's limit.
            let processor = self.of(SystemUnderTest::Memory).map_or(f64::INFINITY, |part| part.outcome.rate());
            report.judge(
                &format!("{clients} clients: time against what the disk and the processor allow"),
                of(self.limit().min(processor)).recip(),
                TIME_OF_MACHINE,
                &format!(
                    "{shown} of the probe at this batch size, {:.0} % of {processor:.0} without a disk",
                    of(processor) * 100.0
                ),
            );
        } else {
            report.fact(
                &format!("{clients} clients: share of what the probe does at this batch size"),
                shown,
            );
        }
        if let Some(theirs) = self.of(SystemUnderTest::Etcd) {
            let bound = match clients {
                1 => TIME_ALONE,
                2..64 => TIME_OF_FEW,
                _ => TIME,
            };
            let name = format!("{clients} clients: time of REST writes against etcd's");
            report.judge(&name, theirs.outcome.rate() / ours.outcome.rate(), bound, "");
        }
        for (system, ours, theirs) in self.pairs().filter(|_| clients >= 64) {
            let name = format!("{clients} clients: p99 of {} against etcd's", system.name());
            report.judge(&name, times_ratio(ours, theirs, 0.99), P99, "");
        }
    }

    fn json(&self) -> serde_json::Value {
        let parts: BTreeMap<&str, serde_json::Value> = self.parts.iter().map(|(system, part)| (system.name(), part.json())).collect();
        json!({
            "clients": self.clients, "writes_per_sync": self.batch.writes_per_sync, "log_bytes_per_write": self.batch.log_bytes,
            "probe": {
                "p50_us": self.probe.quantile(0.5).as_micros() as u64, "p99_us": self.probe.quantile(0.99).as_micros() as u64,
                "mean_us": self.probe.mean().as_micros() as u64, "slices_p50_us": self.medians.iter().map(|m| m.as_micros() as u64).collect::<Vec<_>>(),
            },
            "valid": self.moved() <= RATIO_OF_VALID, "systems": parts,
        })
    }
}

fn times_ratio(ours: &Part, theirs: &Part, q: f64) -> f64 {
    let of = |part: &Part| part.outcome.times.quantile(q).as_secs_f64();
    ratio(of(ours), of(theirs))
}

pub(super) fn note_failures(report: &mut ScenarioReport, system: SystemUnderTest, outcome: &LoadMeasurement) {
    if let Some(failure) = &outcome.failure {
        report.note(&format!("{}: {} calls failed, the first: {failure}", system.name(), outcome.failed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn measurement_is_repeated_only_on_an_unsteady_disk() {
        for (factors, failed, kept) in [
            ([2, 1, 1, 1], 0, 2.0),
            ([3, 1, 2, 2], 0, 1.0),
            ([3, 4, 5, 1], 0, 5.0),
            ([3, 1, 1, 1], 1, 3.0),
        ] {
            let mut factors = factors.into_iter();
            let measure = async || {
                let mut part = Part::default();
                part.outcome.failed = failed;
                Ok(RowOf {
                    clients: 1,
                    batch: WriteBatching {
                        writes_per_sync: 1.0,
                        log_bytes: 1.0,
                    },
                    probe: DurationHistogram::default(),
                    medians: [1, factors.next().unwrap()].map(Duration::from_secs).into(),
                    parts: vec![(SystemUnderTest::Ursa, part)],
                })
            };
            assert_eq!(
                on_a_steady_disk(measure, &mut ScenarioReport::new("test")).await.unwrap().moved(),
                kept
            );
        }
    }
}
