//! Measures a storm of deploys in a small and in a large zone: the time until the callers in both zones have each change.
//!
//! Each watched service has a simulated caller in each zone, and gets and loses one Pod a second. Service 0 is one of them, and gets real
//! calls through the real ingress. The other Pods are spread over the other services. Times count from when a change was due.
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::Instant;
use ursa_harness::builder::{TokenIssuer as _, merge};
use ursa_harness::client::TimedResponse;
use ursa_harness::mesh::programs::path_of;
use ursa_harness::mesh::topology::port;
use ursa_harness::processes::wait::{RateSchedule, pause_until};
use ursa_harness::processes::{PollOutcome, wait_through};
use ursa_harness::report::{MeasurementBound, ScenarioReport};
use ursa_harness::times::DurationHistogram;

use super::ingress::{MEMORY, pass_on};
use super::{KIB, LIMIT, STEP, address, is_at_rest, pod, store_pods};
use crate::scale::calls::path::CallPath;
use crate::scale::process::{BenchControlPlane, MESH, put};
use crate::scale::sidecar::{SimulatedSidecar, SimulatedSidecarContext};
use crate::scale::topology::dataplane;
use crate::scale::traffic::caller::pids;
use crate::store::usage::{exact_cpu_s, own_memory};

/// Number of services in the small zone.
const FEW: usize = 20;
/// Maximum number of services whose changes are timed.
const WATCHED: usize = 10;
/// How long a Pod stays, and the time until the next one comes.
const HALF: Duration = Duration::from_millis(500);
/// Interval of the real calls, and of the checks whether a caller has a change. A caller records the exact time.
const POLL: Duration = Duration::from_millis(20);
/// The ratio of the large zone's p99 to the small zone's.
const RATIO: MeasurementBound = MeasurementBound::strict(3.0);

/// Options of the storm.
#[derive(Clone, Debug)]
pub struct DeployStormBenchOptions {
    /// The Envoy binary.
    pub envoy: PathBuf,
    /// Number of services in the large zone. Each has two lasting Pods.
    pub services: usize,
    /// Number of Pods that come in each second. As many go.
    pub rate: usize,
    /// Duration of the storm in each zone.
    pub seconds: usize,
}

/// Runs the benchmark, and adds its results to `report`.
///
/// # Errors
/// If a program does not start, a change does not arrive, or a call fails.
pub async fn run(options: &DeployStormBenchOptions, bin: &Path, data: &Path, report: &mut ScenarioReport) -> anyhow::Result<()> {
    let mut p99 = [0.0; 2];
    for ((services, last), p99) in [(FEW, 21), (options.services, 31)].into_iter().zip(&mut p99) {
        report.step(&format!(
            "{} Pods a second come and go for {} s among {services} services",
            options.rate, options.seconds
        ));
        let (data, ip) = (data.join(last.to_string()), Ipv4Addr::new(127, 0, 226, last));
        let path = Box::pin(CallPath::start(bin, &data, &options.envoy, ip, None)).await?;
        *p99 = Box::pin(measure(
            &path,
            &DeployStormBenchOptions {
                services,
                ..options.clone()
            },
            report,
        ))
        .await?;
    }
    report.judge("p99 against the small zone's", p99[1] / p99[0], RATIO, "");
    Ok(())
}

/// Starts a simulated caller of a service in the zone west, and waits until it has the endpoints.
async fn watch(zone_cp: &BenchControlPlane, service: usize, tasks: &mut JoinSet<()>) -> anyhow::Result<Arc<SimulatedSidecar>> {
    let name = format!("watcher-{service}");
    let mut own = dataplane("west", &name, service, 0, Some(&[service]));
    merge(
        &mut own,
        json!({"labels": {"kuma.io/workload": "watchers"}, "networking": {"inbound": []}}),
    );
    let claims = json!({"mesh": MESH, "name": name, "workload": "watchers", "validFor": "24h"});
    let token = zone_cp.api().issue("dataplane", &claims).await?;
    let sidecar = Arc::new(SimulatedSidecar::new(
        Arc::new(SimulatedSidecarContext::new(zone_cp)?),
        name,
        token,
        own.to_string(),
    ));
    tasks.spawn(sidecar.clone().run());
    let look = async || {
        Ok(PollOutcome::when(sidecar.progress().has_endpoints, (), || {
            format!("{:?}", sidecar.take_problems())
        }))
    };
    wait_through("a simulated caller has its endpoints", LIMIT, POLL, look).await?;
    Ok(sidecar)
}

/// Runs the storm in one zone. Returns the p99 in milliseconds.
async fn measure(path: &CallPath, options: &DeployStormBenchOptions, report: &mut ScenarioReport) -> anyhow::Result<f64> {
    let (west, services, mut tasks) = (&path.west, options.services, JoinSet::new());
    for pod in [0, services, 2 * services] {
        let stand_in = pass_on(
            TcpListener::bind(address(pod)).await?,
            (west.ip, port::INBOUND).into(),
            Arc::default(),
        );
        tasks.spawn(async { drop(stand_in.await) });
    }
    store_pods(west, 0..2 * services, |pod| pod % services).await?;
    let mut callers = Vec::new();
    for service in 0..WATCHED.min(options.rate.div_ceil(2)) {
        callers.push([
            watch(west, service, &mut tasks).await?,
            watch(&path.east, service, &mut tasks).await?,
        ]);
    }
    is_at_rest(west).await?;
    let planes = [("zone", west), ("global", &path.federation.global), ("other zone", &path.east)];
    for (name, plane) in planes {
        let is_idle = async || Ok(PollOutcome::when(plane.idle(STEP).await? < 0.05, (), String::new));
        wait_through(&format!("the {name} is idle"), LIMIT, POLL, is_idle).await?;
    }
    let (program, envoy) = pids(west, "ingress")?;
    let envoy_before = exact_cpu_s(envoy)?;
    let before = planes.map(|(_, plane)| plane.usage());
    let deploys = (0..options.rate).map(|number| deploy(west, options, number, callers.get(number)));
    let (mut changes, mut times, mut calls) = (Vec::new(), DurationHistogram::default(), 0);
    tokio::select! {
        done = try_join_all(deploys) => changes = done?.concat(),
        failed = call(path, &mut calls) => failed?,
    }
    changes.iter().for_each(|(_, took)| times.record(*took));
    report.check("no real call fails", calls > 0, format!("{calls} calls"));
    for ((name, plane), before) in planes.into_iter().zip(before) {
        let each = plane.usage()?.since(&before?).cpu_s * 1e3 / (2 * options.rate * options.seconds) as f64;
        report.fact(&format!("CPU time of the {name} for a change"), format!("{each:.1} ms"));
    }
    let each = (exact_cpu_s(envoy)? - envoy_before) * 1e3 / (2 * options.rate * options.seconds) as f64;
    report.fact("CPU time of the ingress for a change, with the calls", format!("{each:.1} ms"));
    let mib = (own_memory(program)? + own_memory(envoy)?) as f64 / KIB / KIB;
    report.judge("own memory of the ingress in MiB", mib, MEMORY, "");
    let [median, p90, p99, max] = [0.5, 0.9, 0.99, 1.0].map(|share| times.quantile(share).as_secs_f64() * 1e3);
    let detail = format!(
        "median {median:.1} ms, p90 {p90:.1} ms, p99 {p99:.1} ms, longest {max:.0} ms, of {}",
        times.count()
    );
    report.fact("until the callers in both zones have a change", detail);
    // Slow changes in a few seconds, or at a fixed interval, point to a stall.
    let (mut slowest, slow) = (BTreeMap::<usize, Vec<u128>>::new(), times.quantile(0.99));
    for (second, took) in changes.into_iter().filter(|(_, took)| *took > slow) {
        slowest.entry(second).or_default().push(took.as_millis());
    }
    report.note(&format!("milliseconds above the p99, by second of the storm: {slowest:?}"));
    report.about(
        &format!("with {services} services"),
        json!({"median_ms": median, "p99_ms": p99, "ingress_mib": mib}),
    );
    Ok(p99)
}

/// Makes real calls until one fails.
async fn call(path: &CallPath, count: &mut usize) -> anyhow::Result<()> {
    let mut pace = RateSchedule::every(POLL);
    loop {
        pace.slot().await;
        path.through_proxies.get("/").await.and_then(TimedResponse::success)?;
        *count += 1;
    }
}

/// Lets one Pod a second come and go. With `callers`, the Pods belong to the service `number`, and it returns the second and the time of each change.
async fn deploy(
    zone_cp: &BenchControlPlane,
    options: &DeployStormBenchOptions,
    number: usize,
    callers: Option<&[Arc<SimulatedSidecar>; 2]>,
) -> anyhow::Result<Vec<(usize, Duration)>> {
    // The golden ratio spreads both the watched services and all others evenly over time.
    pause_until(Instant::now() + HALF.mul_f64((number as f64 * 0.618).fract())).await;
    let (api, mut pace, mut times) = (zone_cp.api().fork(), RateSchedule::every(HALF), Vec::new());
    for second in 0..options.seconds {
        let any = WATCHED + (second * options.rate + number) % (options.services - WATCHED);
        let own = pod(2 * options.services + number, callers.map_or(any, |_| number));
        for comes in [true, false] {
            let (due, sent) = (pace.slot().await, Instant::now());
            if comes {
                put(&api, &path_of(&own)?, &own).await?;
            } else {
                api.delete(&path_of(&own)?).await.and_then(TimedResponse::success)?;
            }
            let Some(callers) = callers else { continue };
            let look = async || {
                let [here, there] = callers.each_ref().map(|caller| caller.progress().accepted.filter(|at| *at > sent));
                Ok(PollOutcome::when(here.and(there).is_some(), here.max(there).unwrap_or(due), || {
                    format!("{here:?}, {there:?}")
                }))
            };
            times.push((second, wait_through("the callers have a change", LIMIT, POLL, look).await?.0 - due));
        }
    }
    Ok(times)
}
