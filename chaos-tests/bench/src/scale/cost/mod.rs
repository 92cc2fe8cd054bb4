//! Benchmarks a global and two zone control planes. It measures CPU time and memory (when idle, and per policy change), the join time of
//! proxies, and the propagation time of a change. If Kuma's `kuma-cp` is given, it measures Kuma too and reports the ratios of the medians.
//!
//! Both systems get the same resources, changes and simulated sidecars. They are measured in turn, and restarted for each round. [`ours`] and
//! [`kuma`] start them.
mod figures;
mod kuma;
mod ours;
mod start;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::Instant;
use ursa_harness::builder::TokenIssuer as _;
use ursa_harness::client::{TestHttpClient, TimedResponse, TlsTrustRoots};
use ursa_harness::processes::ProcessFleet;
use ursa_harness::processes::wait::{POLL, PollOutcome, pause_until, wait_through, wait_until};
use ursa_harness::report::{MeasurementBound, ScenarioReport, TimingRow};
use ursa_harness::times::DurationHistogram;

use self::figures::Figures;
use super::earlier::judge_ratio;
use super::process::{IDENTITY, MESH, identity};
use super::sidecar::{SimulatedSidecar, SimulatedSidecarContext};
use super::topology::{dataplane, service_name};
use crate::store::usage::{ProcessUsage, cpu_above_idle, own_memory, proportional};

/// The zones.
const ZONES: [&str; 2] = ["east", "west"];
/// Time limit for each step of the start-up. It is long because Kuma checks only every five seconds whether a MeshIdentity can be used.
const START: Duration = Duration::from_secs(300);
/// Time limit for a change to reach all proxies.
const CHANGE: Duration = Duration::from_secs(60);
/// Least pause after joins or changes, so that the work that follows them has finished.
const SETTLE: Duration = Duration::from_secs(15);
/// Number of proxies of which a zone sends the counters to the global control plane in a second, unless that takes over a minute.
const COUNTERS_PER_SECOND: u64 = 25;
/// Duration of the idle measurement.
const IDLE: Duration = Duration::from_secs(15);
/// Poll interval while waiting for a change. Each sidecar records its own arrival time.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The name of the judged memory figure. How much of its program a process has mapped depends on the kernel's cache, and varies threefold.
const GLOBAL_MEMORY: &str = "memory of the global control plane, without its program file";
const CHANGE_CPU: &str = "processor time for a change";
const PROPAGATION: &str = "from the write to the last proxy, p50";
/// The figures that are judged against the earlier programs, each with the limit of its ratio.
const AGAINST_OLD: [(&str, f64); 2] = [(GLOBAL_MEMORY, 1.09), (CHANGE_CPU, 1.25)];
/// The absolute limits, in MiB and in milliseconds, with one global node and at most [`JUDGED_SIDECARS`].
const LIMITS: [(&str, f64); 2] = [(GLOBAL_MEMORY, 100.0), (PROPAGATION, 500.0)];
/// Number of sidecars from which [`AGAINST_OLD`] applies. With fewer, the programs' own size counts most.
const JUDGED_SIDECARS: usize = 1000;
/// The name of the earlier programs in the report.
const EARLIER: &str = "earlier";

/// Options of the comparison benchmark.
#[derive(Clone, Debug)]
pub struct CostBenchOptions {
    /// Kuma's control plane program. With `None`, only Ursa is measured.
    pub kuma: Option<PathBuf>,
    /// The folder with the programs of an earlier release, which are measured too.
    pub old: Option<PathBuf>,
    /// How often each system is started and measured.
    pub rounds: usize,
    /// Number of policy changes in each round.
    pub changes: usize,
    /// Sidecars in each zone.
    pub proxies: usize,
    /// Whether Ursa's global control plane has three nodes. Kuma's always has one, because its memory store cannot be shared.
    pub replicated: bool,
    /// The Envoy binary whose start is measured at the end of each round. If `None`, that measurement is skipped.
    pub envoy: Option<PathBuf>,
}

/// The addresses and credentials with which proxies and operators reach a zone control plane.
#[derive(Debug)]
struct Zone {
    name: &'static str,
    api: TestHttpClient,
    server: SocketAddr,
    trust: TlsTrustRoots,
    /// The CA certificate to trust, as PEM.
    ca: String,
}

/// All control planes of a mesh. They end when this is dropped.
#[derive(Debug)]
struct Planes {
    global: TestHttpClient,
    zones: Vec<Zone>,
    /// The processes, with those of the global control plane first.
    fleets: Vec<ProcessFleet>,
    /// Kuma 2 needs service tags, and has MeshServices only if the Mesh asks for them.
    is_kuma_2: bool,
}

/// Runs the rounds and adds the results to `report`.
///
/// # Errors
/// If a program is missing or exits, or a change does not arrive.
pub async fn run(options: &CostBenchOptions, bin: &Path, data: &Path, report: &mut ScenarioReport) -> anyhow::Result<()> {
    let (mut own, mut peers, mut old) = (Vec::new(), Vec::new(), Vec::new());
    for round in 1..=options.rounds {
        report.step(&format!("Round {round}: Ursa"));
        let (dir, mut figures) = (data.join(format!("ursa-{round}")), Figures::default());
        let planes = ours::start(bin, &dir, options.replicated).await?;
        measure(planes, options, ("Ursa", &dir), &mut figures, report).await?;
        own.push(figures);
        if let Some(bin) = &options.old {
            report.step(&format!("Round {round}: the earlier programs"));
            let (dir, mut figures) = (data.join(format!("old-{round}")), Figures::default());
            let planes = ours::start(bin, &dir, options.replicated).await?;
            measure(planes, options, (EARLIER, &dir), &mut figures, report).await?;
            old.push(figures);
        }
        if let Some(program) = &options.kuma {
            report.step(&format!("Round {round}: Kuma"));
            let (dir, mut figures) = (data.join(format!("kuma-{round}")), Figures::default());
            let planes = kuma::start(program, bin, &dir).await?;
            // If the round fails, keep the measurements that were taken before the failure.
            if let Err(error) = measure(planes, options, ("Kuma", &dir), &mut figures, report).await {
                report.check("Kuma came to the end of the round", false, format!("{error:#}"));
            }
            peers.push(figures);
        }
    }
    report.step("Medians of the rounds");
    figures::report_results(&own, [("Kuma", &peers), (EARLIER, &old)], report);
    if options.kuma.is_none() {
        report.skip("the comparison with Kuma", "give its control plane with KUMA=/path/to/kuma-cp");
    }
    let sidecars = options.proxies * ZONES.len();
    for (name, limit) in AGAINST_OLD {
        if options.old.is_some() && sidecars < JUDGED_SIDECARS {
            let way_out = format!("it needs PROXIES={}", JUDGED_SIDECARS / ZONES.len());
            report.skip(&format!("{name}, against the earlier programs"), way_out);
        } else {
            judge_ratio(name, figures::ratio(&own, &old, name), limit, report);
        }
    }
    if sidecars <= JUDGED_SIDECARS && !options.replicated {
        for (name, limit) in LIMITS {
            report.judge(
                name,
                figures::median_of(&own, name).unwrap_or(f64::NAN),
                MeasurementBound::strict(limit),
                "",
            );
        }
    }
    Ok(())
}

async fn measure(
    planes: Planes,
    options: &CostBenchOptions,
    (system, dir): (&str, &Path),
    figures: &mut Figures,
    report: &mut ScenarioReport,
) -> anyhow::Result<()> {
    let settle = SETTLE + Duration::from_secs((options.proxies as u64 / COUNTERS_PER_SECOND).min(60));
    planes.make_mesh().await?;
    let mut running = JoinSet::new();
    let sidecars = planes.sidecars(options.proxies).await?;
    // Start one sidecar per zone first, to see that its control plane can issue certificates.
    let first: Vec<_> = sidecars.iter().step_by(options.proxies).collect();
    for sidecar in &first {
        running.spawn(Arc::clone(sidecar).run());
    }
    wait_for("the first proxies have certificates", &sidecars, || {
        first.iter().all(|s| s.progress().is_certified())
    })
    .await?;
    let (began, before) = (Instant::now(), planes.cpu()?);
    for sidecar in sidecars.chunks(options.proxies).flat_map(|zone| zone.iter().skip(1)) {
        running.spawn(sidecar.clone().run());
    }
    // A proxy has endpoints only once the service that it calls exists.
    let has_all = |sidecar: &Arc<SimulatedSidecar>| sidecar.complete_at().is_some() && sidecar.progress().has_endpoints;
    wait_for("every proxy has its configuration", &sidecars, || {
        sidecars.iter().rev().all(has_all)
    })
    .await?;
    report.did("every proxy has its configuration", began.elapsed());
    figures.add("all join: until the last has its configuration", "s", began.elapsed().as_secs_f64());
    figures.add("all join: processor time", "s", planes.cpu()? - before);

    pause_until(Instant::now() + settle).await;
    let problems = || Vec::from_iter(sidecars.iter().flat_map(|sidecar| sidecar.take_problems()));
    report.note(&format!("streams that ended while all joined: {:?}", problems()));
    let before = planes.cpu()?;
    pause_until(Instant::now() + IDLE).await;
    let idle = (planes.cpu()? - before) / IDLE.as_secs_f64();
    figures.add("idle", "% of a processor", idle * 100.0);
    figures.add_memory("memory when idle", planes.memory(report)?);

    let (began, before) = (Instant::now(), planes.cpu()?);
    let mut times = DurationHistogram::default();
    for change in 0..options.changes {
        times.record(planes.change(&sidecars, change).await?);
    }
    // Count the work that follows a change later too, such as the proxies' counters on their way to the global control plane.
    pause_until(Instant::now() + settle).await;
    let (took, used) = (began.elapsed().as_secs_f64(), planes.cpu()? - before);
    let each = |seconds: f64| seconds * 1e3 / options.changes as f64;
    figures.add(CHANGE_CPU, "ms", each(cpu_above_idle(used, idle, took)));
    figures.add("the same, with what is used when idle", "ms", each(used));
    figures.add_memory("memory after the changes", planes.memory(report)?);
    let (_, global) = planes.processes().next().context("no control plane runs")?;
    figures.add_memory("memory of the global control plane", proportional(global)?);
    figures.add_memory(GLOBAL_MEMORY, own_memory(global)?);
    figures.add(PROPAGATION, "ms", times.quantile(0.5).as_secs_f64() * 1e3);
    figures.add(
        "from the write to the last proxy, p99",
        "ms",
        times.quantile(0.99).as_secs_f64() * 1e3,
    );
    // Check that no proxy reconnected. A reconnect also delivers new clusters, which would be mistaken for the change.
    let ended = problems();
    report.check("no stream ended afterwards", ended.is_empty(), format!("{ended:?}"));
    report.times(vec![TimingRow {
        group: system.into(),
        name: "from the write to the last proxy".into(),
        times,
    }]);
    if let (Some(envoy), Some(zone)) = (&options.envoy, planes.zones.first()) {
        start::measure(envoy, zone, options.proxies, &dir.join("envoy"), figures).await?;
    }
    Ok(())
}

async fn wait_for(what: &str, sidecars: &[Arc<SimulatedSidecar>], is_so: impl Fn() -> bool) -> anyhow::Result<()> {
    let waited = wait_until(what, START, POLL, async || Ok(PollOutcome::when(is_so(), (), String::new))).await;
    let problems = || Vec::from_iter(sidecars.iter().flat_map(|sidecar| sidecar.take_problems()));
    waited
        .map(drop)
        .with_context(|| format!("streams ended for these reasons: {:?}", problems()))
}

impl Planes {
    /// Creates the mesh and an identity for its proxies. Kuma's default policies are left out, because Ursa has none.
    async fn make_mesh(&self) -> anyhow::Result<()> {
        let mut mesh = json!({"type": "Mesh", "name": MESH, "skipCreatingInitialPolicies": ["*"]});
        if self.is_kuma_2 {
            mesh["meshServices"] = json!({"mode": "Exclusive"});
        }
        self.put(&format!("/meshes/{MESH}"), &mesh).await?;
        self.put(&format!("/meshes/{MESH}/meshidentities/{IDENTITY}"), &identity()).await?;
        self.put_timeout(0).await
    }

    /// Creates one sidecar per service. Each calls the next service of its zone.
    async fn sidecars(&self, proxies: usize) -> anyhow::Result<Vec<Arc<SimulatedSidecar>>> {
        let mut all = Vec::new();
        for zone in &self.zones {
            let shared = Arc::new(SimulatedSidecarContext::at(zone.server, &zone.trust, Some(zone.ca.clone()))?);
            for n in 0..proxies {
                let (name, next) = (format!("dp-{n}"), (n + 1) % proxies);
                let claims = json!({"mesh": MESH, "name": name, "workload": service_name(n), "validFor": "24h"});
                // Retry, because the zone must first get the signing key from the global control plane.
                let what = format!("zone {} issues a token", zone.name);
                let got = wait_through(&what, START, POLL, async || {
                    Ok(PollOutcome::Ready(zone.api.issue("dataplane", &claims).await?))
                });
                let (token, _) = got.await?;
                let number = all.len();
                let mut dataplane = dataplane(zone.name, &name, number, n, Some(&[next]));
                if self.is_kuma_2 {
                    dataplane["networking"]["inbound"][0]["tags"] = json!({"kuma.io/service": service_name(n), "kuma.io/protocol": "http"});
                }
                all.push(Arc::new(SimulatedSidecar::new(shared.clone(), name, token, dataplane.to_string())));
            }
        }
        Ok(all)
    }

    /// Changes the mesh-wide policy, and waits until every sidecar has accepted new clusters. Returns how long that took.
    async fn change(&self, sidecars: &[Arc<SimulatedSidecar>], number: usize) -> anyhow::Result<Duration> {
        let began = Instant::now();
        self.put_timeout(1 + number).await?;
        let (last, _) = wait_until("every proxy has the change", CHANGE, POLL_INTERVAL, async || {
            let times = sidecars.iter().map(|sidecar| sidecar.progress().clusters.filter(|at| *at > began));
            let last = times.collect::<Option<Vec<_>>>().and_then(|all| all.into_iter().max());
            Ok(match last {
                Some(last) => PollOutcome::Ready(last),
                None => PollOutcome::NotYet("some lack it".into()),
            })
        })
        .await?;
        Ok(last - began)
    }

    /// Writes the timeout policy with a different value for each `number`, so that each write is a change.
    async fn put_timeout(&self, number: usize) -> anyhow::Result<()> {
        let rule = json!({"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": format!("{}ms", 5000 + number)}});
        let spec = json!({"targetRef": {"kind": "Mesh"}, "to": [rule]});
        let policy = json!({"type": "MeshTimeout", "mesh": MESH, "name": "all", "spec": spec});
        self.put(&format!("/meshes/{MESH}/meshtimeouts/all"), &policy).await
    }

    async fn put(&self, path: &str, resource: &Value) -> anyhow::Result<()> {
        let answer = self.global.put(path, resource).await.and_then(TimedResponse::success);
        answer.map(drop).with_context(|| format!("PUT {path}"))
    }

    fn processes(&self) -> impl Iterator<Item = (String, i32)> {
        self.fleets.iter().flat_map(ProcessFleet::pids)
    }

    /// Returns the total CPU seconds that all control planes have used.
    fn cpu(&self) -> anyhow::Result<f64> {
        self.processes()
            .map(|(name, pid)| anyhow::Ok(ProcessUsage::of(pid).with_context(|| name)?.cpu_s))
            .sum()
    }

    /// Returns the total memory of all control planes, in bytes. Shared memory is counted once.
    fn memory(&self, report: &mut ScenarioReport) -> anyhow::Result<u64> {
        let each: Vec<(String, u64)> = self
            .processes()
            .map(|(name, pid)| anyhow::Ok((name, proportional(pid)?)))
            .collect::<Result<_, _>>()?;
        let text: Vec<String> = each.iter().map(|(name, bytes)| format!("{name} {} MiB", bytes >> 20)).collect();
        report.fact("memory", text.join(", "));
        Ok(each.iter().map(|(_, bytes)| bytes).sum())
    }
}
