//! Runs two real sidecars under equal load, of which only one reports its calls. The difference in their usage is the cost of
//! reporting. It then measures how soon a call appears in the statistics, and checks that all calls are counted across a restart
//! of the zone control plane.
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use futures::future::{try_join, try_join3};
use serde_json::json;
use tokio::time::Instant;
use ursa_harness::client::TestHttpClient;
use ursa_harness::mesh::WAIT_TIMEOUT;
use ursa_harness::processes::wait::pause_until;
use ursa_harness::processes::{PollOutcome, wait_through};
use ursa_harness::report::{MeasurementBound, ScenarioReport, TimingRow};
use ursa_harness::times::DurationHistogram;

use super::caller::{SidecarUsage, TrafficBenchSidecar};
use super::{TrafficBenchOptions, counted};
use crate::scale::federation::MultiZoneDeployment;
use crate::scale::process::{BenchControlPlane, MESH, put};
use crate::scale::topology::service_name;

/// Address of the global control plane. The zones get the following addresses.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 220, 20);
/// Calls per second of each sidecar.
const RATE: u32 = 200;
/// Number of services that get a single call, to measure when it appears in the statistics.
const SAMPLES: usize = 10;
/// Maximum number of services that a sidecar lists separately in one report of call statistics.
const MAX_LISTED_SERVICES: usize = 1000;
/// Poll interval.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Measures the cost of call statistics for a sidecar that calls `services` services. If `restart` is set, also makes calls for that
/// duration, restarts the zone control plane halfway, and checks that the calls were counted.
///
/// # Errors
/// If a program does not start, or a call fails.
pub async fn run(
    options: &TrafficBenchOptions,
    services: usize,
    restart: Option<Duration>,
    bin: &Path,
    data: &Path,
    report: &mut ScenarioReport,
) -> anyhow::Result<()> {
    let title = format!("A sidecar that calls {services} services, {RATE} times a second");
    report.step(&title);
    // A sidecar's report lists at most `MAX_LISTED_SERVICES` services separately, and merges all further services into one total.
    let services = services.min(MAX_LISTED_SERVICES - SAMPLES);
    let mut federation = MultiZoneDeployment::start(bin, data, ADDRESS).await?;
    // Create the mesh without a MeshIdentity, because the server behind the services has no sidecar for mutual TLS.
    put(
        federation.global.api(),
        &format!("/meshes/{MESH}"),
        &json!({"type": "Mesh", "name": MESH}),
    )
    .await?;
    let mut start = async |name: &str, enabled: bool| {
        let zone_cp = federation.zone(name, json!({"traffic": {"enabled": enabled}})).await?;
        zone_cp.wait_for_mesh().await?;
        let caller = Box::pin(TrafficBenchSidecar::start(&zone_cp, name, services + SAMPLES, bin, &options.envoy)).await?;
        anyhow::Ok((zone_cp, caller))
    };
    let ((zone_cp, on), (_other, off)) = (start("on", true).await?, start("off", false).await?);
    // Offset the second sidecar's calls by half a period. If two calls start at the same moment, the first costs a tenth more CPU.
    let later = async |time| {
        pause_until(Instant::now() + Duration::from_secs(1) / RATE / 2).await;
        off.load(services, RATE, time).await
    };
    let both = async |time| try_join(on.load(services, RATE, time), later(time)).await;
    // Warm up: make calls until every service has been called, and has appeared in a report of call statistics.
    both(options.measured / 3).await?;
    let before = (on.used()?, off.used()?);
    both(options.measured).await?;
    tell_cost(&title, before, (on.used()?, off.used()?), options.measured, report);

    let rows = tokio::select! {
        rows = soon(&on, services, zone_cp.api(), federation.global.api()) => rows?,
        failed = on.load(services, RATE, Duration::from_secs(3600)) => return failed,
    };
    let row = |(name, times): (&str, DurationHistogram)| TimingRow {
        group: title.clone(),
        name: name.to_owned(),
        times,
    };
    report.times(rows.into_iter().map(row).collect());
    match restart {
        Some(time) => count(&on, services, &zone_cp, time, report).await,
        None => Ok(()),
    }
}

fn tell_cost(
    title: &str,
    before: (SidecarUsage, SidecarUsage),
    now: (SidecarUsage, SidecarUsage),
    time: Duration,
    report: &mut ScenarioReport,
) {
    let percent = |of: fn(&SidecarUsage) -> f64| {
        [(before.0, now.0), (before.1, now.1)].map(|(before, now)| (of(&now) - of(&before)) / time.as_secs_f64() * 100.0)
    };
    let (dataplane, envoy) = (percent(|used| used.dataplane_s), percent(|used| used.envoy_s));
    let workers = percent(|used| used.workers_s);
    let mib = [0, 1].map(|process| [now.0, now.1].map(|used| used.resident[process] as f64 / 1_048_576.0));
    for (what, unit, [with, without]) in [
        ("dataplane", "% of a core", dataplane),
        ("Envoy's main thread", "% of a core", envoy),
        ("Envoy's workers", "% of a core", workers),
        ("memory of dataplane", "MiB", mib[0]),
        ("memory of Envoy", "MiB", mib[1]),
    ] {
        report.fact(
            what,
            format!("{:+.2} {unit}: {with:.2} with reports, {without:.2} without", with - without),
        );
    }
    report.about(
        title,
        json!({"dataplane_percent": dataplane, "envoy_percent": envoy, "workers_percent": workers, "dataplane_mib": mib[0], "envoy_mib": mib[1]}),
    );
}

/// Measures how long a single call takes to appear in the statistics. The test calls go to the services numbered `first` and higher, which
/// get no other calls.
async fn soon(
    caller: &TrafficBenchSidecar,
    first: usize,
    zone: &TestHttpClient,
    global: &TestHttpClient,
) -> anyhow::Result<[(&'static str, DurationHistogram); 3]> {
    let mut rows =
        ["a call is at the zone", "its latency is at the zone", "both are at the global"].map(|name| (name, DurationHistogram::default()));
    for service in first..first + SAMPLES {
        // Wait a random time. Otherwise each call would be made just after the sidecar has reported its statistics, which would bias the
        // result.
        pause_until(Instant::now() + Duration::from_secs(2).mul_f64(rand::random())).await;
        caller.call(service).await?;
        let path = format!("/traffic?to={}", service_name(service));
        let seen = async |api: &TestHttpClient, field: &str| {
            let look = async || {
                let picture = api.get_json(&path).await?;
                let is_there = picture["total"]["calls"] == 1 && !picture["total"][field].is_null();
                Ok(PollOutcome::when(is_there, (), || picture.to_string()))
            };
            anyhow::Ok(wait_through("the call is counted", WAIT_TIMEOUT * 2, POLL_INTERVAL, look).await?.1)
        };
        let took = Box::pin(try_join3(seen(zone, "calls"), seen(zone, "latency"), seen(global, "latency"))).await?;
        for ((_, times), took) in rows.iter_mut().zip([took.0, took.1, took.2]) {
            times.record(took);
        }
    }
    Ok(rows)
}

/// Makes calls for `time`, restarts the zone control plane halfway, and checks that the calls were counted.
async fn count(
    caller: &TrafficBenchSidecar,
    services: usize,
    zone_cp: &BenchControlPlane,
    time: Duration,
    report: &mut ScenarioReport,
) -> anyhow::Result<()> {
    let restart = async {
        pause_until(Instant::now() + time / 2).await;
        zone_cp.stop().await?;
        zone_cp.start_again().await
    };
    try_join(caller.load(services, RATE, time), restart).await?;
    let made = caller.calls();
    let all = async || Ok(PollOutcome::when(counted(zone_cp.api()).await? >= made, (), String::new));
    // Ignore a timeout here, because the check below reports it.
    let _waited = wait_through("all calls are counted", WAIT_TIMEOUT, POLL_INTERVAL, all).await;
    let found = counted(zone_cp.api()).await?;
    let name = format!("miscounted calls in 1,000, after {time:?} with a restart");
    report.judge(
        &name,
        (found.abs_diff(made) * 1000) as f64 / made as f64,
        MeasurementBound::strict(1.0),
        &format!("{found} of {made}"),
    );
    Ok(())
}
