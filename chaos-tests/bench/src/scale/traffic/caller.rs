//! A real `dataplane` with its Envoy that calls many services. One server in this process answers for all of them, without a sidecar.
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::Instant;
use ursa_harness::client::{HttpTarget, TestHttpClient, TimedResponse};
use ursa_harness::mesh::START_TIMEOUT;
use ursa_harness::mesh::topology::port;
use ursa_harness::processes::wait::RateSchedule;
use ursa_harness::processes::{POLL, PollOutcome, ProcessSpec, procfs, wait_through};

use crate::scale::process::{BenchControlPlane, MESH, put};
use crate::scale::topology::{dataplane, service_name};
use crate::store::usage::ProcessUsage;

/// The name of the caller's process and Dataplane.
pub const NAME: &str = "caller";

/// A real sidecar that calls many services, and a client for each service. The sidecar stops when the [`BenchControlPlane`] of its zone is
/// dropped.
#[derive(Debug)]
pub struct TrafficBenchSidecar {
    /// A client for each service.
    outbounds: Vec<TestHttpClient>,
    /// Calls that were made.
    calls: AtomicU64,
    dataplane: i32,
    envoy: i32,
    _server: JoinSet<std::io::Result<()>>,
}

/// The CPU time and memory that a sidecar has used.
#[derive(Clone, Copy, Debug)]
pub struct SidecarUsage {
    /// CPU seconds of `dataplane`.
    pub dataplane_s: f64,
    /// CPU seconds of Envoy's main thread, which answers the requests for its statistics.
    pub envoy_s: f64,
    /// CPU seconds of Envoy's other threads, which pass the calls on and count their outcomes.
    pub workers_s: f64,
    /// Resident bytes of `dataplane`, and of Envoy.
    pub resident: [u64; 2],
}

impl TrafficBenchSidecar {
    /// Creates the services `svc-0`, `svc-1`, … in a zone, and starts a sidecar that calls them. The sidecar itself belongs to an
    /// additional service, whose number is `services`. Returns once the sidecar has a listener for each service.
    ///
    /// # Errors
    /// If the sidecar does not start.
    pub async fn start(zone_cp: &BenchControlPlane, zone: &str, services: usize, bin: &Path, envoy: &Path) -> anyhow::Result<Self> {
        let ip = zone_cp.ip;
        // This server stands in for the services' sidecars, so it must accept HTTP/2, which sidecars use between them.
        let listener = TcpListener::bind((ip, port::INBOUND)).await.context("the server of all services")?;
        let mut server = JoinSet::new();
        server.spawn(async { axum::serve(listener, Router::new().fallback(async || "ok")).await });
        let store = async |api: &TestHttpClient, n: usize| {
            let name = format!("still-{n}");
            let mut still = dataplane(zone, &name, 0, n, Some(&[]));
            still["networking"]["address"] = json!(ip);
            put(api, &format!("/meshes/{MESH}/dataplanes/{name}"), &still).await
        };
        zone_cp.each(services, store).await?;
        let addresses: Vec<SocketAddr> = (port::OUTBOUND..).take(services).map(|port| (ip, port).into()).collect();
        zone_cp.fleet().start(spec(zone_cp, zone, services, bin, envoy).await?)?;
        zone_cp.fleet().wait_ready(NAME, START_TIMEOUT).await?;
        let (dataplane, envoy) = pids(zone_cp, NAME)?;
        // Probe each listener with a bare connection, which does not count as a call.
        for address in &addresses {
            let listens = async || Ok(PollOutcome::Ready(TcpStream::connect(address).await?));
            wait_through("the sidecar has all services", START_TIMEOUT, POLL, listens).await?;
        }
        Ok(Self {
            outbounds: addresses
                .into_iter()
                .map(|address| TestHttpClient::new(HttpTarget::Tcp(address)))
                .collect(),
            calls: AtomicU64::new(0),
            dataplane,
            envoy,
            _server: server,
        })
    }

    /// Calls a service once.
    ///
    /// # Errors
    /// If the service does not answer with 200.
    pub async fn call(&self, service: usize) -> anyhow::Result<()> {
        let answer = self.outbounds.get(service).context("no such service")?.get("/").await;
        answer
            .and_then(TimedResponse::success)
            .with_context(|| format!("a call to {}", service_name(service)))?;
        self.calls.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Makes `rate` calls per second for the duration `time`. The calls go to the services `0..services` in turn.
    ///
    /// # Errors
    /// If a call fails.
    pub async fn load(&self, services: usize, rate: u32, time: Duration) -> anyhow::Result<()> {
        let (mut pace, end) = (RateSchedule::every(Duration::from_secs(1) / rate), Instant::now() + time);
        for service in (0..services).cycle() {
            if pace.slot().await >= end {
                break;
            }
            self.call(service).await?;
        }
        Ok(())
    }

    /// Number of calls so far.
    #[must_use]
    pub fn calls(&self) -> u64 {
        self.calls.load(Ordering::Relaxed)
    }

    /// Returns the sidecar's CPU time and memory.
    ///
    /// # Errors
    /// If a process has ended.
    pub fn used(&self) -> anyhow::Result<SidecarUsage> {
        let envoy_s = ran(Path::new(&format!("/proc/{0}/task/{0}", self.envoy)))?;
        Ok(SidecarUsage {
            dataplane_s: all_ran(self.dataplane)?,
            envoy_s,
            workers_s: all_ran(self.envoy)? - envoy_s,
            resident: [ProcessUsage::of(self.dataplane)?.resident, ProcessUsage::of(self.envoy)?.resident],
        })
    }
}

/// Seconds that all threads of a process have run.
///
/// # Errors
/// If the process has exited.
pub fn all_ran(process: i32) -> anyhow::Result<f64> {
    let threads = std::fs::read_dir(format!("/proc/{process}/task"))?;
    // Ignore a thread that exits while the threads are being read.
    threads.map(|thread| Ok(ran(&thread?.path()).unwrap_or(0.0))).sum()
}

/// Seconds that a thread has run, exact to a nanosecond. Source: Linux, `Documentation/scheduler/sched-stats.rst`.
fn ran(thread: &Path) -> anyhow::Result<f64> {
    let numbers = std::fs::read_to_string(thread.join("schedstat"))?;
    Ok(numbers.split(' ').next().unwrap_or_default().parse::<f64>()? / 1e9)
}

async fn spec(zone_cp: &BenchControlPlane, zone: &str, services: usize, bin: &Path, envoy: &Path) -> anyhow::Result<ProcessSpec> {
    let ip = zone_cp.ip;
    let mut own = dataplane(zone, NAME, 0, services, Some(&(0..services).collect::<Vec<_>>()));
    own["networking"]["address"] = json!(ip);
    own["networking"]["inbound"] = json!([]);
    for outbound in own["networking"]["outbound"].as_array_mut().into_iter().flatten() {
        outbound["address"] = json!(ip);
    }
    zone_cp.sidecar(&own, port::READINESS, bin, envoy).await
}

/// The process ids of a proxy's program and of its Envoy.
///
/// # Errors
/// If the program or its Envoy is not running.
pub fn pids(zone_cp: &BenchControlPlane, name: &str) -> anyhow::Result<(i32, i32)> {
    let found = zone_cp.fleet().pids().into_iter().find(|(started, _)| started == name);
    let (_, program) = found.with_context(|| format!("{name} was not started"))?;
    let envoy = procfs::descendants(program).into_iter().find(|(_, command)| command == "envoy");
    Ok((program, envoy.with_context(|| format!("{name} has no Envoy"))?.0.pid))
}
