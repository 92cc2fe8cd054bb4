//! Measures a global control plane of one node with many zones: the initial sync, the time until all zones have a change, and their return after a
//! restart.
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::Instant;
use ursa_harness::builder::TokenIssuer as _;
use ursa_harness::processes::wait::pause_until;
use ursa_harness::report::{MeasurementBound, ScenarioReport, TimingRow, milliseconds};
use ursa_harness::times::DurationHistogram;

use super::process::{BenchControlPlane, put_timeout};
use super::topology::service_name;
use super::zone::{SimulatedZone, SimulatedZoneContext};
use crate::store::usage::{ProcessUsage, cpu_above_idle};

/// Where the global control plane listens.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 220, 2);
/// Time limit for the initial sync of all zones.
const CONNECT: Duration = Duration::from_secs(300);
/// Time limit for a change to reach all zones.
const CHANGE: Duration = Duration::from_secs(60);
/// Poll interval while waiting for the zones. Each zone records its own arrival time.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The wait before the idle control plane is measured.
const SETTLE: Duration = Duration::from_secs(3);
/// Duration of the idle measurement. It may miss the periodic write of the zones' health check times, which happens every five minutes.
const IDLE: Duration = Duration::from_secs(60);
/// The label under which the report lists the measurements of the initial sync.
const FIRST_SETS: &str = "first sets";

/// Options of the benchmark with many zones.
#[derive(Clone, Debug)]
pub struct ZoneBenchOptions {
    /// The numbers of zones to measure. Each gets a new control plane.
    pub zones: Vec<usize>,
    /// Number of policies that every zone gets.
    pub policies: usize,
    /// Number of times that one policy is changed.
    pub rounds: usize,
}

/// Measures each number of zones in turn.
///
/// # Errors
/// If a control plane does not start, or ends.
pub async fn run(options: &ZoneBenchOptions, bin: &Path, data: &Path, report: &mut ScenarioReport) -> anyhow::Result<()> {
    for zones in &options.zones {
        let title = format!("{zones} zones, {} policies", options.policies);
        let mut run = Run::start(bin, &data.join(zones.to_string()), *zones, options.policies, title.clone(), report).await?;
        if run.connect().await? {
            run.changes(options.rounds).await?;
            run.restart(true).await?;
            run.restart(false).await?;
        }
        let figures = Value::from(std::mem::take(&mut run.figures));
        drop(run);
        report.about(&title, figures);
    }
    Ok(())
}

/// A benchmark run for one number of zones.
struct Run<'a> {
    global_cp: BenchControlPlane,
    shared: Arc<SimulatedZoneContext>,
    zones: Vec<Arc<SimulatedZone>>,
    running: JoinSet<()>,
    title: String,
    idle: f64,
    figures: serde_json::Map<String, Value>,
    report: &'a mut ScenarioReport,
}

impl<'a> Run<'a> {
    async fn start(
        bin: &Path,
        data: &Path,
        zones: usize,
        policies: usize,
        title: String,
        report: &'a mut ScenarioReport,
    ) -> anyhow::Result<Self> {
        report.step(&format!("{title}: preparations"));
        let global_cp = BenchControlPlane::start(bin, None, data, ADDRESS, |node| node).await?;
        global_cp.make_mesh().await?;
        let began = Instant::now();
        global_cp
            .each(policies, async |api, n| {
                put_timeout(api, &policy(n), Some(&service_name(n)), 5).await
            })
            .await?;
        report.did("policies stored", began.elapsed());
        let shared = Arc::new(SimulatedZoneContext::new(&global_cp)?);
        let zones = global_cp
            .each(zones, async |api, n| {
                let name = format!("zone-{n}");
                let claims = json!({"zone": name, "scope": ["cp"], "validFor": "24h"});
                let token = api.issue("zone", &claims).await?;
                anyhow::Ok(Arc::new(SimulatedZone::new(shared.clone(), name, token)))
            })
            .await?;
        Ok(Self {
            global_cp,
            shared,
            zones,
            running: JoinSet::new(),
            title,
            idle: 0.0,
            figures: serde_json::Map::new(),
            report,
        })
    }

    /// Connects all zones for the first time. Returns whether all of them completed their sync.
    async fn connect(&mut self) -> anyhow::Result<bool> {
        self.report.step(&format!("{}: first sets", self.title));
        pause_until(Instant::now() + SETTLE).await;
        let empty = self.global_cp.usage()?;
        let began = Instant::now();
        for zone in &self.zones {
            self.running.spawn(zone.clone().run());
        }
        if !self.report_joins(FIRST_SETS, began, &empty).await? {
            return Ok(false);
        }
        pause_until(Instant::now() + SETTLE).await;
        self.idle = self.global_cp.idle(IDLE).await?;
        let now = self.global_cp.usage()?;
        let per_zone = now.resident.saturating_sub(empty.resident) as f64 / f64::from(1 << 20) / self.zones.len() as f64;
        self.report.fact("idle", format!("{:.1} % of one processor", self.idle * 100.0));
        self.report
            .fact("memory", format!("{} MiB, {per_zone:.1} MiB for each zone", now.resident >> 20));
        self.figures.insert("idle_cpu".into(), self.idle.into());
        self.figures.insert("mib_per_zone".into(), per_zone.into());
        Ok(true)
    }

    /// Waits until all zones are in sync, and reports the times and costs. Returns whether they all are.
    async fn report_joins(&mut self, what: &str, began: Instant, before: &ProcessUsage) -> anyhow::Result<bool> {
        let times = self.wait(began, 0, CONNECT).await;
        let used = self.global_cp.usage()?.since(before);
        let (count, wanted) = (times.count(), u64::try_from(self.zones.len())?);
        let sent = self.shared.take_received();
        self.figures.insert(
            what.into(),
            json!({
                "zones": count, "median_s": times.quantile(0.5).as_secs_f64(), "last_s": times.max().as_secs_f64(),
                "cpu_s": used.cpu_s, "peak_mib": used.peak >> 20, "sent_mib": sent >> 20, "sent_bytes": sent,
            }),
        );
        let row = self.row(&format!("{what}: a zone has everything"), times);
        self.report.times(vec![row]);
        self.report.fact(
            what,
            format!(
                "{:.1} s CPU, {} MiB of resources sent, peak memory {} MiB",
                used.cpu_s,
                sent >> 20,
                used.peak >> 20
            ),
        );
        let log = self.global_cp.log();
        let all = self.report.check(
            &format!("{what}: every zone has everything"),
            count == wanted,
            format!(
                "{count} of {wanted}{}",
                if count == wanted {
                    String::new()
                } else {
                    format!(", log: {}", log.display())
                }
            ),
        );
        Ok(all)
    }

    /// Waits until every zone has everything up to `revision`, or until `limit`. Returns how long each zone took since `began`.
    async fn wait(&self, began: Instant, revision: u64, limit: Duration) -> DurationHistogram {
        loop {
            if self.zones.iter().all(|zone| zone.complete_at(revision).is_some()) || began.elapsed() >= limit {
                let mut times = DurationHistogram::default();
                let have = self.zones.iter().filter_map(|zone| zone.complete_at(revision));
                have.for_each(|at| times.record(at.saturating_duration_since(began)));
                return times;
            }
            pause_until(Instant::now() + POLL_INTERVAL).await;
        }
    }

    async fn changes(&mut self, rounds: usize) -> anyhow::Result<()> {
        self.report.step(&format!("{}: one policy, changed {rounds} times", self.title));
        let (mut stored, mut each, mut last) = (
            DurationHistogram::default(),
            DurationHistogram::default(),
            DurationHistogram::default(),
        );
        let (first, before) = (Instant::now(), self.global_cp.usage()?);
        let mut arrived = 0;
        for round in 0..rounds {
            self.zones.iter().for_each(|zone| zone.forget());
            let began = Instant::now();
            let revision = put_timeout(self.global_cp.api(), &policy(0), Some(&service_name(0)), 6 + round).await?;
            stored.record(began.elapsed());
            let times = self.wait(began, revision, CHANGE).await;
            arrived += usize::from(times.count() == u64::try_from(self.zones.len())?);
            last.record(times.max());
            each.add(&times);
        }
        let used = self.global_cp.usage()?.since(&before).cpu_s;
        let cpu_ms = cpu_above_idle(used, self.idle, first.elapsed().as_secs_f64()) * 1e3 / rounds.max(1) as f64;
        let ms = |times: &DurationHistogram, q: f64| times.quantile(q).as_secs_f64() * 1e3;
        self.figures.insert(
            "one policy".into(),
            json!({
                "changes": rounds, "stored_p50_ms": ms(&stored, 0.5), "zone_p50_ms": ms(&each, 0.5),
                "last_zone_p50_ms": ms(&last, 0.5), "last_zone_p99_ms": ms(&last, 0.99), "cpu_ms": cpu_ms,
            }),
        );
        let rows = vec![
            self.row("the change is stored", stored),
            self.row("a zone has it", each),
            self.row("the last zone has it", last),
        ];
        self.report.times(rows);
        self.report.fact("CPU for each change", format!("{cpu_ms:.1} ms"));
        self.report.check(
            "every change reaches every zone",
            arrived == rounds,
            format!("{arrived} of {rounds}"),
        );
        Ok(())
    }

    async fn restart(&mut self, resumes: bool) -> anyhow::Result<()> {
        let what = if resumes { "they resume" } else { "they get everything anew" };
        self.report
            .step(&format!("{}: kill -9 of the control plane, and start; {what}", self.title));
        self.shared.resume(resumes);
        self.global_cp.kill().await?;
        self.zones.iter().for_each(|zone| zone.forget());
        self.shared.take_received();
        let began = Instant::now();
        let ready = self.global_cp.start_again().await?;
        self.report_joins(what, began, &ProcessUsage::default()).await?;
        self.report.fact("ready after", milliseconds(ready));
        if resumes {
            let sent = |what: &str| {
                self.figures
                    .get(what)
                    .and_then(|figures| figures["sent_bytes"].as_u64())
                    .unwrap_or_default()
            };
            let (again, first) = (sent(what), sent(FIRST_SETS));
            let name = "bytes for zones that resume, against their first sets";
            self.report.judge(
                name,
                again as f64 / first as f64,
                MeasurementBound::strict(0.5),
                &format!("{again} and {first}"),
            );
        }
        Ok(())
    }

    fn row(&self, name: &str, times: DurationHistogram) -> TimingRow {
        TimingRow {
            group: self.title.clone(),
            name: name.into(),
            times,
        }
    }
}

fn policy(number: usize) -> String {
    format!("policy-{number}")
}
