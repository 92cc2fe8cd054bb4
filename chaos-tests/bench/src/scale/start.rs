//! Measures a real sidecar that calls ten services by name, in meshes of several sizes: its memory, its start, and its first calls.
//!
//! The benchmark creates its own network namespace, in which it redirects the virtual IPs. The ten services have real sidecars too,
//! with mutual TLS. One server in this process is the application behind all of them.
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use futures::future::try_join_all;
use nix::sys::signal::Signal;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::Instant;
use ursa_harness::client::{HttpTarget, TestHttpClient, TimedResponse};
use ursa_harness::mesh::topology::port;
use ursa_harness::processes::wait::{PollOutcome, wait_until};
use ursa_harness::report::{MeasurementBound, ScenarioReport, milliseconds};
use ursa_harness::times::DurationHistogram;
use ursa_test_kit::redirected::{redirect_virtual_ips, resolve};

use super::process::{BenchControlPlane, MESH, put};
use super::topology::{CALLED_BY_NAME, REDIRECTED, ZONE, dataplane, hostname};
use super::traffic::caller::{all_ran, pids};
use super::{on_own_thread, proxies};
use crate::store::usage::own_memory;

/// Time limit for the services to appear, and for a sidecar to be ready.
const LIMIT: Duration = Duration::from_secs(300);
/// Poll interval.
const STEP: Duration = Duration::from_millis(50);
const RESOLVER: u16 = 15053;
/// Number of sidecars that are started and measured, one after another. They start after the first sidecar of the same workload has made
/// its calls. The best result is reported.
const STARTS: usize = 5;

/// Options of the sidecar start benchmark.
#[derive(Clone, Debug)]
pub struct StartupBenchOptions {
    /// The mesh sizes to measure, as numbers of services. Each must be more than ten. The results are compared with the results for the
    /// first size.
    pub services: Vec<usize>,
    /// The Envoy binary.
    pub envoy: PathBuf,
}

/// The CPU time and memory of `dataplane` and its Envoy together.
#[derive(Clone, Copy, Debug)]
struct Cost {
    /// CPU seconds until the sidecar was ready.
    cpu_s: f64,
    /// The sidecar's private memory after the calls, in MiB.
    mib: f64,
}

/// One mesh, in which sidecars start one after another.
struct Mesh<'a> {
    zone_cp: BenchControlPlane,
    bin: &'a Path,
    envoy: &'a Path,
    started: usize,
}

/// Runs the benchmark once for each mesh size in `options.services`.
///
/// # Errors
/// If the control plane or a sidecar does not start, or a call fails.
pub async fn run(options: &StartupBenchOptions, bin: &Path, data: &Path, report: &mut ScenarioReport) -> anyhow::Result<()> {
    let (options, bin, data) = (options.clone(), bin.to_owned(), data.to_owned());
    on_own_thread(report, async move |report| Box::pin(measure(&options, &bin, &data, report)).await).await
}

async fn measure(options: &StartupBenchOptions, bin: &Path, data: &Path, report: &mut ScenarioReport) -> anyhow::Result<()> {
    redirect_virtual_ips(REDIRECTED);
    let listener = TcpListener::bind(("0.0.0.0", port::APPLICATION)).await?;
    let mut server = JoinSet::new();
    server.spawn(async { axum::serve(listener, Router::new().fallback(async || "ok")).await });
    let mut smallest = None;
    for services in &options.services {
        report.step(&format!("A sidecar that calls {CALLED_BY_NAME} of {services} services"));
        let mut mesh = Mesh {
            zone_cp: start_zone(bin, &options.envoy, &data.join(services.to_string()), *services).await?,
            bin,
            envoy: &options.envoy,
            started: 0,
        };
        mesh.first_calls(report).await?;
        let mut cost = mesh.cost().await?;
        for _ in 1..STARTS {
            let next = mesh.cost().await?;
            (cost.cpu_s, cost.mib) = (cost.cpu_s.min(next.cpu_s), cost.mib.min(next.mib));
        }
        let labels = json!({"type": "Mesh", "name": MESH, "labels": {"ursa.io/destinations": "all"}});
        put(mesh.zone_cp.api(), &format!("/meshes/{MESH}"), &labels).await?;
        let with_all = mesh.cost().await?;
        for (what, Cost { cpu_s, mib }) in [("on demand", cost), ("with all services", with_all)] {
            report.fact(what, format!("{mib:.1} MiB, {cpu_s:.2} s of processor time until it is ready"));
            report.about(&format!("{what}, {services} services"), json!({"mib": mib, "cpu_s": cpu_s}));
        }
        let (fewest, base) = *smallest.get_or_insert((services, cost));
        for (what, ratio, limit) in [
            ("memory", cost.mib / base.mib, 1.3),
            ("processor time", cost.cpu_s / base.cpu_s, 1.5),
        ] {
            report.judge(
                &format!("{what} against that among {fewest}"),
                ratio,
                MeasurementBound::strict(limit),
                "",
            );
        }
    }
    Ok(())
}

async fn start_zone(bin: &Path, envoy: &Path, data: &Path, services: usize) -> anyhow::Result<BenchControlPlane> {
    let zone_cp = proxies::start(bin, data).await?;
    let allow = json!([{"spiffeID": {"type": "Prefix", "value": format!("spiffe://{MESH}")}}]);
    let permission =
        json!({"type": "MeshTrafficPermission", "mesh": MESH, "name": "all", "spec": {"rules": [{"default": {"allow": allow}}]}});
    put(zone_cp.api(), &format!("/meshes/{MESH}/meshtrafficpermissions/all"), &permission).await?;
    for (n, readiness) in (0..CALLED_BY_NAME).zip(port::READINESS + 1..) {
        let name = format!("called-{n}");
        let own = dataplane(ZONE, &name, n + 1, n, Some(&[]));
        zone_cp.fleet().start(zone_cp.sidecar(&own, readiness, bin, envoy).await?)?;
        zone_cp.fleet().wait_ready(&name, LIMIT).await?;
    }
    let store = async |api: &TestHttpClient, n: usize| {
        let n = CALLED_BY_NAME + n;
        let name = format!("still-{n}");
        put(
            api,
            &format!("/meshes/{MESH}/dataplanes/{name}"),
            &dataplane(ZONE, &name, n + 1, n, Some(&[])),
        )
        .await
    };
    zone_cp.each(services.saturating_sub(CALLED_BY_NAME), store).await?;
    wait_until("all services", LIMIT, STEP, async || {
        let list = zone_cp.api().get_json(&format!("/meshes/{MESH}/meshservices?size=1")).await?;
        let total = list["total"].as_u64().unwrap_or_default();
        anyhow::Ok(PollOutcome::when(total >= services as u64, (), || format!("{total} are there")))
    })
    .await?;
    Ok(zone_cp)
}

/// Resolves a service's name and calls it over a new connection. Returns how long both took.
async fn call(service: usize) -> anyhow::Result<Duration> {
    let began = Instant::now();
    let address = resolve(RESOLVER, hostname(service)).await.map_err(anyhow::Error::msg)?;
    let answer = TestHttpClient::new(HttpTarget::Tcp((address, port::INBOUND).into())).get("/").await;
    answer.and_then(TimedResponse::success).with_context(|| hostname(service))?;
    Ok(began.elapsed())
}

impl Mesh<'_> {
    /// Starts another instance of the calling workload, and returns its name once it is ready.
    async fn start_sidecar(&mut self) -> anyhow::Result<String> {
        self.started += 1;
        let name = format!("measured-{}", self.started);
        let mut own = dataplane(ZONE, &name, 0, 0, None);
        (own["labels"]["kuma.io/workload"], own["networking"]["inbound"]) = (json!("measured"), json!([]));
        let spec = self.zone_cp.sidecar(&own, port::READINESS, self.bin, self.envoy).await?;
        self.zone_cp.fleet().start(spec.arg("--dns-enabled"))?;
        self.zone_cp.fleet().wait_ready(&name, LIMIT).await?;
        Ok(name)
    }

    async fn stop_sidecar(&self, name: &str) -> anyhow::Result<()> {
        self.zone_cp.fleet().signal(name, Signal::SIGKILL)?;
        self.zone_cp.fleet().wait_gone(name, LIMIT).await.map(drop)
    }

    /// Measures the calls of the workload's first instance.
    async fn first_calls(&mut self, report: &mut ScenarioReport) -> anyhow::Result<()> {
        let name = self.start_sidecar().await?;
        let (mut first, mut later) = (DurationHistogram::default(), DurationHistogram::default());
        for service in 1..CALLED_BY_NAME {
            first.record(call(service).await?);
            later.record(call(service).await?);
        }
        let at_once = try_join_all((0..50).map(|_| call(0))).await?;
        let [median, longest, later] = [first.quantile(0.5), first.max(), later.quantile(0.5)];
        let detail = format!(
            "{}, at most {}; a later one {}",
            milliseconds(median),
            milliseconds(longest),
            milliseconds(later)
        );
        let added = longest.saturating_sub(later).as_secs_f64() * 1e3;
        report.judge(
            "milliseconds that a first call adds",
            added,
            MeasurementBound::strict(50.0),
            &detail,
        );
        report.fact(
            "the last of fifty first calls at once",
            milliseconds(at_once.into_iter().max().unwrap_or_default()),
        );
        self.stop_sidecar(&name).await
    }

    async fn cost(&mut self) -> anyhow::Result<Cost> {
        let name = self.start_sidecar().await?;
        let (launcher, envoy) = pids(&self.zone_cp, &name)?;
        let cpu_s = all_ran(launcher)? + all_ran(envoy)?;
        try_join_all((0..CALLED_BY_NAME).map(call)).await?;
        let mib = (own_memory(launcher)? + own_memory(envoy)?) as f64 / f64::from(1 << 20);
        self.stop_sidecar(&name).await?;
        Ok(Cost { cpu_s, mib })
    }
}
