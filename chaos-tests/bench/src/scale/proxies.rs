//! Measures a zone control plane with many sidecars: their join time, and the cost of idling, single changes, a mesh-wide policy and a restart.
//!
//! Most sidecars are simulated. Once they have joined, the [`real`] proxies start.
mod real;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use futures::future::LocalBoxFuture;
use serde_json::{Value, json};
use tokio::time::Instant;
use ursa_harness::report::{ScenarioReport, TimingRow, milliseconds};
use ursa_harness::times::DurationHistogram;

use self::real::Real;
use super::process::{BenchControlPlane, MESH, put_timeout};
use super::sidecars::{ConfigChangeMeasurement, SimulatedSidecarFleet, endpoint_joins, endpoint_leaves};
use super::topology::{ZONE, ZoneSize};
use crate::store::usage::ProcessUsage;

/// Where the zone control plane listens.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 220, 1);
/// Number of proxies that call the service whose endpoints change.
const CALLERS: usize = 50;
/// Number of changes of the mesh-wide policy. Each one updates every proxy.
const POLICIES: usize = 3;
/// Time limit for all proxies to get their configuration.
const JOIN: Duration = Duration::from_secs(300);
/// Time limit for a change to settle.
const CHANGE: Duration = Duration::from_secs(120);
/// A zone writes the xDS counters of its proxies for this long after their joins, so it is not idle yet.
const AFTER_JOINS: Duration = Duration::from_secs(60);
/// How long the idle control plane is measured. Some of its tasks run once a minute.
const IDLE: Duration = Duration::from_secs(60);
/// The maximum page size of the API.
const PAGE: usize = 1000;
/// Maximum number of distinct problems in the report.
const REASONS: usize = 5;

/// Options of the benchmark with many sidecars.
#[derive(Clone, Debug)]
pub struct ProxyBenchOptions {
    /// The numbers of proxies to measure. Each gets a new control plane.
    pub proxies: Vec<usize>,
    /// The mesh sizes to measure, as numbers of services. Each size runs with every entry of `proxies`. The results are compared with the
    /// results for the first size.
    pub services: Vec<usize>,
    /// Number of changes of each kind.
    pub rounds: usize,
    /// If set, every proxy calls ten services by name and loads them on demand. Otherwise, each proxy lists five outbounds.
    pub by_name: bool,
    /// The Envoy binary of the real proxies. With `None`, all proxies are simulated.
    pub envoy: Option<PathBuf>,
}

/// Starts a zone control plane with a mesh and a mesh-wide policy.
///
/// # Errors
/// If the control plane does not start.
pub async fn start(bin: &Path, data: &Path) -> anyhow::Result<BenchControlPlane> {
    let zone_cp = BenchControlPlane::start(bin, Some(ZONE), data, ADDRESS, |node| node).await?;
    zone_cp.make_mesh().await?;
    put_timeout(zone_cp.api(), "all", None, 5).await?;
    Ok(zone_cp)
}

/// Reports the errors that the sidecars saw, to explain why proxies are missing.
pub fn tell_problems(sidecars: &SimulatedSidecarFleet, zone_cp: &BenchControlPlane, report: &mut ScenarioReport) {
    let mut problems: Vec<(String, usize)> = sidecars.take_problems().into_iter().collect();
    problems.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    for (problem, count) in problems.iter().take(REASONS) {
        report.note(&format!("{count} times: {problem}"));
    }
    report.note(&format!("log of the control plane: {}", zone_cp.log().display()));
}

/// Measures each number of proxies in turn.
///
/// # Errors
/// If a control plane does not start, or ends.
pub async fn run(options: &ProxyBenchOptions, bin: &Path, data: &Path, report: &mut ScenarioReport) -> anyhow::Result<()> {
    let size = |(proxies, services): (&usize, &usize)| ZoneSize {
        proxies: *proxies,
        services: *services,
        callers: CALLERS.min(*proxies),
        by_name: options.by_name,
    };
    let pairs = options
        .proxies
        .iter()
        .flat_map(|proxies| std::iter::repeat(proxies).zip(&options.services));
    let sizes: Vec<ZoneSize> = pairs.map(size).collect();
    // Validate all sizes first, because each measurement takes minutes.
    sizes.iter().try_for_each(ZoneSize::check)?;
    let mut first: BTreeMap<usize, (usize, Value)> = BTreeMap::new();
    for size in sizes {
        let calls = if size.by_name { ", called by name" } else { "" };
        let title = format!("{} proxies, {} services{calls}", size.proxies, size.services);
        let figures = Run::start(
            bin,
            &data.join(format!("{}-{}", size.proxies, size.services)),
            size,
            title.clone(),
            report,
        )
        .await?
        .all(options, bin)
        .await?;
        let (services, base) = first.entry(size.proxies).or_insert_with(|| (size.services, figures.clone()));
        for what in ["joined", "a policy for all"].into_iter().filter(|_| *services != size.services) {
            let [now, base] = [&figures, &*base].map(|figures| figures[what]["cpu_s"].as_f64().unwrap_or(f64::NAN));
            report.fact(&format!("{what}: CPU against {services} services"), format!("{:.2}", now / base));
        }
        report.about(&title, figures);
    }
    Ok(())
}

/// A benchmark run for one zone size.
struct Run<'a> {
    zone_cp: BenchControlPlane,
    sidecars: SimulatedSidecarFleet,
    size: ZoneSize,
    title: String,
    /// Share of a processor that the control plane uses when nothing happens.
    idle: f64,
    figures: serde_json::Map<String, Value>,
    report: &'a mut ScenarioReport,
}

impl<'a> Run<'a> {
    async fn start(bin: &Path, data: &Path, size: ZoneSize, title: String, report: &'a mut ScenarioReport) -> anyhow::Result<Self> {
        report.step(&format!("{title}: preparations"));
        let began = Instant::now();
        let zone_cp = start(bin, data).await?;
        let mut sidecars = SimulatedSidecarFleet::new(&zone_cp)?;
        sidecars.prepare(&zone_cp, size).await?;
        report.did("Dataplanes that do not connect, and tokens", began.elapsed());
        Ok(Self {
            zone_cp,
            sidecars,
            size,
            title,
            idle: 0.0,
            figures: serde_json::Map::new(),
            report,
        })
    }

    async fn all(mut self, options: &ProxyBenchOptions, bin: &Path) -> anyhow::Result<Value> {
        if !self.join().await? {
            return Ok(self.figures.into());
        }
        let real = match &options.envoy {
            Some(envoy) => Some(Box::pin(self.start_real(bin, envoy)).await?),
            None => None,
        };
        self.changes(options.rounds).await?;
        self.waits(self.size.proxies + real.as_ref().map_or(0, |_| real::COUNT)).await?;
        self.restart().await?;
        if let Some(real) = real {
            self.figures.insert("real_mib".into(), real.finish(&self.zone_cp, self.report)?);
        }
        Ok(self.figures.into())
    }

    async fn start_real(&mut self, bin: &Path, envoy: &Path) -> anyhow::Result<Real> {
        self.report
            .step(&format!("{}: a real ingress and two real sidecars join", self.title));
        let began = Instant::now();
        let real = Real::start(&self.zone_cp, self.size, bin, envoy).await?;
        self.report.did("they are ready, and calls pass", began.elapsed());
        self.sidecars.settle(&self.zone_cp, CHANGE).await?;
        Ok(real)
    }

    /// Connects all sidecars at once. Returns whether all got their configuration.
    async fn join(&mut self) -> anyhow::Result<bool> {
        self.report.step(&format!("{}: all join at once", self.title));
        // Wait until the control plane has finished the work that preparing the sidecars caused.
        self.sidecars.settle(&self.zone_cp, CHANGE).await?;
        let (empty, clients_before) = (self.zone_cp.usage()?, own()?);
        let began = Instant::now();
        self.sidecars.connect();
        let times = self.sidecars.wait_complete(began, JOIN).await;
        if !self.report_joins("joined", "a proxy has its configuration", times, &empty, &clients_before)? {
            return Ok(false);
        }
        self.sidecars.settle(&self.zone_cp, CHANGE).await?;
        let busy = self.zone_cp.idle(AFTER_JOINS).await? * 100.0;
        self.report.fact("after the joins", format!("{busy:.1} % of one processor"));
        self.idle = self.zone_cp.idle(IDLE).await?;
        let (now, clients) = (self.zone_cp.usage()?, own()?);
        let each = |bytes: u64| bytes as f64 / 1024.0 / self.size.proxies as f64;
        let per_proxy = each(now.resident.saturating_sub(empty.resident));
        let per_client = each(clients.resident.saturating_sub(clients_before.resident));
        self.report.fact("idle", format!("{:.1} % of one processor", self.idle * 100.0));
        self.report.fact(
            "memory",
            format!(
                "{} MiB, {per_proxy:.0} KiB for each proxy; {per_client:.0} KiB for each simulated one here",
                now.resident >> 20
            ),
        );
        self.figures.insert("idle_cpu".into(), self.idle.into());
        self.figures.insert("kib_per_proxy".into(), per_proxy.into());
        self.figures.insert("kib_per_client".into(), per_client.into());
        Ok(true)
    }

    /// Reports how long the proxies took to get their configuration, and the CPU time and memory used. Returns whether all proxies got it.
    fn report_joins(
        &mut self,
        name: &str,
        what: &str,
        times: DurationHistogram,
        before: &ProcessUsage,
        own_before: &ProcessUsage,
    ) -> anyhow::Result<bool> {
        let (used, clients) = (self.zone_cp.usage()?.since(before), own()?.since(own_before));
        let (count, wanted) = (times.count(), u64::try_from(self.size.proxies)?);
        self.figures.insert(
            name.into(),
            json!({
                "proxies": count, "median_s": times.quantile(0.5).as_secs_f64(), "last_s": times.max().as_secs_f64(),
                "cpu_s": used.cpu_s, "clients_cpu_s": clients.cpu_s, "peak_mib": used.peak >> 20,
            }),
        );
        let row = self.row(what, times);
        self.report.times(vec![row]);
        self.report.fact(
            "used for that",
            format!(
                "{:.1} s CPU, and {:.1} s by the clients; peak memory {} MiB",
                used.cpu_s,
                clients.cpu_s,
                used.peak >> 20
            ),
        );
        let all = self
            .report
            .check("every proxy has its configuration", count == wanted, format!("{count} of {wanted}"));
        if !all {
            tell_problems(&self.sidecars, &self.zone_cp, self.report);
        }
        Ok(all)
    }

    async fn changes(&mut self, rounds: usize) -> anyhow::Result<()> {
        self.report.step(&format!("{}: one change at a time", self.title));
        let (mut joins, mut leaves, mut policies) = (Vec::new(), Vec::new(), Vec::new());
        for round in 0..rounds {
            joins.push(self.effect(endpoint_joins(&self.zone_cp)).await?);
            leaves.push(self.effect(endpoint_leaves(&self.zone_cp)).await?);
            if round < POLICIES {
                let policy = async {
                    // Use a new value each time, because an unchanged policy causes no update.
                    put_timeout(self.zone_cp.api(), "all", None, 6 + round).await?;
                    anyhow::Ok(())
                };
                policies.push(self.effect(policy).await?);
            }
        }
        let all = [
            ("an endpoint joins", joins),
            ("an endpoint leaves", leaves),
            ("a policy for all", policies),
        ];
        let last = |effects: &[ConfigChangeMeasurement]| {
            let mut times = DurationHistogram::default();
            effects.iter().for_each(|effect| times.record(effect.accepted.max()));
            times
        };
        let name = |what: &str| format!("{what}: the last proxy has it");
        let rows: Vec<TimingRow> = all.iter().map(|(what, effects)| self.row(&name(what), last(effects))).collect();
        self.report.times(rows);
        for (what, effects) in &all {
            self.report_effects(what, effects, &last(effects));
        }
        Ok(())
    }

    /// Measures what it costs to wait until all proxies run a policy, beside the same change without a wait.
    async fn waits(&mut self, proxies: usize) -> anyhow::Result<()> {
        self.report.step(&format!("{}: waiting for the proxies", self.title));
        let api = self.zone_cp.api();
        let history = async |field: &str| api.get_json("/_history?size=1").await?[field].as_u64().context("no revision");
        let mut oldest = BTreeSet::from([history("oldest").await?]);
        let (mut first, mut newest, mut cpu, mut running) = (None, 0, [0.0; 2], Vec::new());
        for round in 0..2 * POLICIES {
            let change = async {
                first.get_or_insert(put_timeout(api, "all", None, 100 + round).await?);
                let deadline = Instant::now() + CHANGE;
                while round % 2 == 1 && running.len() <= round / 2 {
                    let answer = api.get_json("/_in-effect?wait=2s").await?;
                    if answer["inEffect"] == true || Instant::now() > deadline {
                        running.push(answer["running"].as_u64().unwrap_or(0));
                        break;
                    }
                }
                anyhow::Ok(())
            };
            cpu[round % 2] += self.effect(change).await?.cpu_s;
            newest = history("to").await?;
            oldest.insert(history("oldest").await?);
        }
        let (written, ratio) = (newest + 1 - first.context("no policy was written")?, cpu[1] / cpu[0]);
        self.figures.insert("waited_cpu_ratio".into(), ratio.into());
        self.report
            .fact("CPU of a policy for all, with a wait against without", format!("{ratio:.2}"));
        let all = u64::try_from(proxies)?;
        let is_run = running.iter().all(|count| *count == all);
        self.report.check(
            "every proxy is reported to run each policy",
            is_run,
            format!("{running:?} of {all}"),
        );
        let policies = u64::try_from(2 * POLICIES)?;
        // A zone compacts a full history about once a minute. That uses up a revision's number, which shows only at the next write.
        let compactions = u64::try_from(oldest.len() - 1)?;
        let is_explained = (policies..=policies + compactions).contains(&written);
        let detail = format!("{written} revisions for {policies} policies; compactions: {compactions}");
        self.report
            .check("the proxies' revisions add nothing to the log", is_explained, detail);
        Ok(())
    }

    fn effect<'s>(
        &'s self,
        change: impl Future<Output = anyhow::Result<()>> + 's,
    ) -> LocalBoxFuture<'s, anyhow::Result<ConfigChangeMeasurement>> {
        self.sidecars.effect(&self.zone_cp, self.idle, CHANGE, change)
    }

    fn report_effects(&mut self, what: &str, effects: &[ConfigChangeMeasurement], last: &DurationHistogram) {
        let mean = |of: fn(&ConfigChangeMeasurement) -> f64| effects.iter().map(of).sum::<f64>() / effects.len().max(1) as f64;
        let (cpu, proxies) = (mean(|e| e.cpu_s), mean(|e| e.accepted.count() as f64));
        let (built, responses) = (mean(|e| e.built as f64), mean(|e| e.responses as f64));
        self.figures.insert(
            what.into(),
            json!({
                "changes": effects.len(), "last_median_s": last.quantile(0.5).as_secs_f64(), "last_max_s": last.max().as_secs_f64(),
                "cpu_s": cpu, "proxies": proxies, "responses": responses, "built": built,
            }),
        );
        self.report.fact(
            what,
            format!(
                "{:.0} ms CPU; {proxies:.0} proxies were sent {responses:.0} responses, {built:.0} configurations built",
                cpu * 1e3
            ),
        );
        let over = effects.iter().filter(|effect| effect.is_over).count();
        let arrived = effects.iter().filter(|effect| effect.accepted.count() > 0).count();
        self.report.check(
            &format!("{what}: it arrives, and is over within {} s", CHANGE.as_secs()),
            (over, arrived) == (effects.len(), effects.len()),
            format!("{arrived} of {} arrived, {over} were over", effects.len()),
        );
    }

    async fn restart(&mut self) -> anyhow::Result<()> {
        self.report
            .step(&format!("{}: kill -9 of the control plane, and start", self.title));
        let before = self.created().await?;
        let own_before = own()?;
        self.zone_cp.kill().await?;
        self.sidecars.take_problems();
        self.sidecars.control_plane_starts_again();
        let began = Instant::now();
        let ready = self.zone_cp.start_again().await?;
        let times = self.sidecars.wait_complete(began, JOIN).await;
        self.report_joins(
            "restarted",
            "a proxy has all it needs from the new start",
            times,
            &ProcessUsage::default(),
            &own_before,
        )?;
        self.report.fact("ready after", milliseconds(ready));
        let after = self.created().await?;
        let lost = before.iter().filter(|(name, created)| after.get(*name) != Some(created)).count();
        self.figures.insert("dataplanes_removed".into(), lost.into());
        self.report.check(
            "no Dataplane was removed meanwhile",
            lost == 0,
            format!("{lost} of {}", before.len()),
        );
        Ok(())
    }

    /// Returns the creation time of each Dataplane. A Dataplane that was removed and created again has a later one.
    async fn created(&self) -> anyhow::Result<BTreeMap<String, String>> {
        let mut created = BTreeMap::new();
        for offset in (0..).step_by(PAGE) {
            let path = format!("/meshes/{MESH}/dataplanes?size={PAGE}&offset={offset}");
            let page = self.zone_cp.api().get_json(&path).await.with_context(|| format!("GET {path}"))?;
            let items = page["items"].as_array().map(Vec::as_slice).unwrap_or_default();
            let text = |item: &Value, field: &str| item[field].as_str().unwrap_or_default().to_owned();
            created.extend(items.iter().map(|item| (text(item, "name"), text(item, "creationTime"))));
            if page["next"].is_null() {
                break;
            }
        }
        Ok(created)
    }

    fn row(&self, name: &str, times: DurationHistogram) -> TimingRow {
        TimingRow {
            group: self.title.clone(),
            name: name.into(),
            times,
        }
    }
}

/// Returns the resource usage of this process, which runs all clients.
fn own() -> anyhow::Result<ProcessUsage> {
    ProcessUsage::of(i32::try_from(std::process::id())?)
}
