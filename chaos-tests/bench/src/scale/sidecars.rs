//! Runs all simulated sidecars of a zone, and measures the effect of a change on them and on their control plane.
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::LocalBoxFuture;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::Instant;
use ursa_harness::builder::TokenIssuer as _;
use ursa_harness::client::{TestHttpClient, TimedResponse};
use ursa_harness::processes::wait::pause_until;
use ursa_harness::times::DurationHistogram;

use super::process::{BenchControlPlane, MESH, put};
use super::sidecar::{SimulatedSidecar, SimulatedSidecarContext, TrafficReportControl};
use super::topology::{INSTANCES, MAX_PROXIES, ZONE, ZoneSize, dataplane, service_name};

/// Poll interval while waiting for all sidecars to join.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Poll interval while a change settles. It has settled after `QUIET_STEPS` consecutive polls without activity.
const STEP: Duration = Duration::from_millis(200);
const QUIET_STEPS: u32 = 4;
/// CPU seconds per poll that still count as idle. The kernel reports CPU time in steps of 10 ms.
const IDLE_CPU_PER_POLL: f64 = 0.02;
/// Name of the Dataplane that joins and leaves service 0.
const EXTRA: &str = "extra";

/// The simulated sidecars of one zone. Prepare them, connect them, then measure changes with [`SimulatedSidecarFleet::effect`].
#[derive(Debug)]
pub struct SimulatedSidecarFleet {
    zone: String,
    shared: Arc<SimulatedSidecarContext>,
    all: Vec<Arc<SimulatedSidecar>>,
    connected: usize,
    running: JoinSet<()>,
}

/// The measured effect of a change.
#[derive(Clone, Debug, Default)]
pub struct ConfigChangeMeasurement {
    /// For each updated proxy, the time from the change until it accepted the last response.
    pub accepted: DurationHistogram,
    /// Number of xDS responses that the control plane sent.
    pub responses: u64,
    /// Number of proxy configurations that were built.
    pub built: u64,
    /// Number of configuration builds in which the control plane built only the endpoints.
    pub only_endpoints: u64,
    /// CPU seconds of the control plane, without its idle use.
    pub cpu_s: f64,
    /// Whether the change settled within the time limit.
    pub is_over: bool,
}

/// The counters of a zone control plane.
struct Counted {
    built: u64,
    only_endpoints: u64,
    responses: u64,
}

impl Counted {
    async fn read(zone_cp: &BenchControlPlane) -> anyhow::Result<Self> {
        Ok(Self {
            built: counter(zone_cp, "xds_configurations_built_total").await?,
            only_endpoints: counter(zone_cp, "xds_endpoint_only_builds_total").await?,
            responses: counter(zone_cp, "xds_responses_sent_total").await?,
        })
    }
}

/// Reads an integer metric of the control plane.
///
/// # Errors
/// If the control plane does not have the metric.
pub async fn counter(zone_cp: &BenchControlPlane, name: &str) -> anyhow::Result<u64> {
    let value = zone_cp.metrics().await?.sum(name);
    let value = value.with_context(|| format!("the control plane has no metric {name}: it is of another version than this program"))?;
    Ok(value as u64)
}

impl SimulatedSidecarFleet {
    /// Creates an empty set of sidecars for the zone [`ZONE`].
    ///
    /// # Errors
    /// This does not fail in practice, because every socket address is a valid URI.
    pub fn new(zone_cp: &BenchControlPlane) -> anyhow::Result<Self> {
        Self::in_zone(zone_cp, ZONE)
    }

    /// Creates an empty set of sidecars for the zone named `zone`.
    ///
    /// # Errors
    /// This does not fail in practice, because every socket address is a valid URI.
    pub fn in_zone(zone_cp: &BenchControlPlane, zone: &str) -> anyhow::Result<Self> {
        Ok(Self {
            zone: zone.to_owned(),
            shared: Arc::new(SimulatedSidecarContext::new(zone_cp)?),
            all: Vec::new(),
            connected: 0,
            running: JoinSet::new(),
        })
    }

    /// Grows the zone to `size`. Creates the additional sidecars, without connecting them. The first call also stores the Dataplanes that
    /// have no simulated sidecar.
    ///
    /// # Errors
    /// If a call is refused.
    pub async fn prepare(&mut self, zone_cp: &BenchControlPlane, size: ZoneSize) -> anyhow::Result<()> {
        let still = INSTANCES + size.without_proxies();
        let have = self.all.len();
        let store = async |api: &TestHttpClient, n: usize| {
            let service = if n < INSTANCES { 0 } else { 1 + size.proxies + n - INSTANCES };
            let name = format!("still-{n}");
            put(
                api,
                &path(&name),
                &dataplane(&self.zone, &name, MAX_PROXIES - 1 - n, service, Some(&[])),
            )
            .await
        };
        // Store the Dataplanes that have no sidecar only on the first call. They still exist when the zone grows later.
        if have == 0 {
            zone_cp.each(still, store).await?;
        }
        let make = async |api: &TestHttpClient, n: usize| {
            let n = have + n;
            let (name, service) = (format!("dp-{n}"), size.service_of(n));
            let claims = json!({"mesh": MESH, "name": name, "workload": service_name(service), "validFor": "24h"});
            let token = api.issue("dataplane", &claims).await?;
            let dataplane = dataplane(&self.zone, &name, n, service, size.named_by(n).as_ref().map(<[_; _]>::as_slice));
            let sidecar = SimulatedSidecar::new(self.shared.clone(), name, token, dataplane.to_string());
            anyhow::Ok(Arc::new(sidecar.calling(size.called_by_name(n))))
        };
        let new = zone_cp.each(size.proxies.saturating_sub(have), make).await?;
        self.all.extend(new);
        Ok(())
    }

    /// Connects all prepared sidecars at once.
    pub fn connect(&mut self) {
        for sidecar in self.all.iter().skip(self.connected) {
            self.running.spawn(sidecar.clone().run());
        }
        self.connected = self.all.len();
    }

    /// Makes each sidecar repeatedly report 20 calls to each of its outbounds. Half of the calls to service 1 are reported as failed.
    pub fn report(&mut self, size: ZoneSize, reports: &Arc<TrafficReportControl>) {
        let cluster = |service: usize| {
            // Spread the calls over ten latency buckets, starting at 10 ms.
            let latency: Vec<_> = (0..10).map(|n| (91 + (service % 50 + 7 * n), 2)).collect();
            let counts = json!({"requests": 20, "status5xx": if service == 1 { 10 } else { 0 }, "sentBytes": 4000, "receivedBytes": 30_000, "latency": latency});
            json!({"name": format!("kri_msvc_{MESH}_{}__{}_http", self.zone, service_name(service)), "open": 1, "counts": counts})
        };
        for (n, sidecar) in self.all.iter().enumerate() {
            let clusters: Value = size.named_by(n).into_iter().flatten().map(cluster).collect();
            self.running.spawn(sidecar.clone().report(clusters, reports.clone()));
        }
    }

    /// Waits until all sidecars have their whole configuration from the running control plane. Returns how long each took since
    /// `began`. Sidecars that are not complete within `limit` are left out.
    pub async fn wait_complete(&self, began: Instant, limit: Duration) -> DurationHistogram {
        loop {
            // Stop at the first incomplete sidecar, because checking all of them would take CPU from the control plane.
            if self.all.iter().rev().all(|sidecar| sidecar.complete_at().is_some()) || began.elapsed() >= limit {
                let mut times = DurationHistogram::default();
                let complete = self.all.iter().filter_map(|sidecar| sidecar.complete_at());
                complete.for_each(|at| times.record(at.saturating_duration_since(began)));
                return times;
            }
            pause_until(Instant::now() + POLL_INTERVAL).await;
        }
    }

    /// Records that the control plane was killed and is about to restart.
    pub fn control_plane_starts_again(&self) {
        self.shared.starts_again();
    }

    /// Returns and clears the errors that ended xDS streams, each with the number of times that it occurred.
    pub fn take_problems(&self) -> BTreeMap<String, usize> {
        self.shared.take_problems()
    }

    /// Waits until the effects of earlier changes have settled.
    ///
    /// # Errors
    /// If the control plane ends.
    pub async fn settle(&self, zone_cp: &BenchControlPlane, limit: Duration) -> anyhow::Result<()> {
        // Estimate the control plane's idle CPU use from the number of connected sidecars, because it has not been measured yet. CPU use
        // above the estimate means that the control plane is still busy.
        let idle = 0.05 + self.connected as f64 / 20_000.0;
        self.effect(zone_cp, idle, limit, async { anyhow::Ok(()) }).await.map(drop)
    }

    /// Makes a change and waits until it has settled. `idle` is the control plane's idle CPU use, as a share of one processor.
    ///
    /// # Errors
    /// If the change fails, or the control plane ends.
    pub fn effect<'a>(
        &'a self,
        zone_cp: &'a BenchControlPlane,
        idle: f64,
        limit: Duration,
        change: impl Future<Output = anyhow::Result<()>> + 'a,
    ) -> LocalBoxFuture<'a, anyhow::Result<ConfigChangeMeasurement>> {
        Box::pin(self.await_effect(zone_cp, idle, limit, change))
    }

    async fn await_effect(
        &self,
        zone_cp: &BenchControlPlane,
        idle: f64,
        limit: Duration,
        change: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<ConfigChangeMeasurement> {
        let counted = Counted::read(zone_cp).await?;
        let (began, before) = (Instant::now(), zone_cp.usage()?.cpu_s);
        change.await?;
        let (mut at, mut used) = (began, before);
        let mut quiet = 0;
        while quiet < QUIET_STEPS && began.elapsed() < limit {
            pause_until(Instant::now() + STEP).await;
            let (now, now_used) = (Instant::now(), zone_cp.usage()?.cpu_s);
            let is_busy = now_used - used > 2.0 * idle * (now - at).as_secs_f64() + IDLE_CPU_PER_POLL;
            let is_heard = self.accepted_since(at).next().is_some();
            quiet = if is_busy || is_heard { 0 } else { quiet + 1 };
            (at, used) = (now, now_used);
        }
        let mut accepted = DurationHistogram::default();
        self.accepted_since(began).for_each(|at| accepted.record(at - began));
        let now = Counted::read(zone_cp).await?;
        Ok(ConfigChangeMeasurement {
            accepted,
            responses: now.responses.saturating_sub(counted.responses),
            built: now.built.saturating_sub(counted.built),
            only_endpoints: now.only_endpoints.saturating_sub(counted.only_endpoints),
            cpu_s: (used - before - idle * (at - began).as_secs_f64()).max(0.0),
            is_over: quiet == QUIET_STEPS,
        })
    }

    fn accepted_since(&self, time: Instant) -> impl Iterator<Item = Instant> {
        let accepted = self.all.iter().filter_map(|sidecar| sidecar.progress().accepted);
        accepted.filter(move |at| *at >= time)
    }
}

fn path(dataplane: &str) -> String {
    format!("/meshes/{MESH}/dataplanes/{dataplane}")
}

/// Adds one endpoint to the service `svc-0`, by storing an extra Dataplane.
///
/// # Errors
/// If the write is refused.
pub async fn endpoint_joins(zone_cp: &BenchControlPlane) -> anyhow::Result<()> {
    put(zone_cp.api(), &path(EXTRA), &dataplane(ZONE, EXTRA, MAX_PROXIES, 0, Some(&[]))).await?;
    Ok(())
}

/// Removes one endpoint from the service `svc-0`, by deleting the extra Dataplane that `endpoint_joins` stored.
///
/// # Errors
/// If the deletion is refused.
pub async fn endpoint_leaves(zone_cp: &BenchControlPlane) -> anyhow::Result<()> {
    let answer = zone_cp.api().delete(&path(EXTRA)).await.and_then(TimedResponse::success);
    answer.with_context(|| format!("DELETE {}", path(EXTRA)))?;
    Ok(())
}
