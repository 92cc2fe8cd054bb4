//! Measures a real sidecar while the service that it calls grows, and while nothing happens.
use std::time::Duration;

use tokio::time::Instant;
use ursa_harness::processes::wait::pause_until;
use ursa_harness::report::{MeasurementBound, ScenarioReport};

use super::{Caller, KIB, Mesh, has_hosts, store_pods};
use crate::scale::earlier::judge_ratio;
use crate::scale::traffic::caller::{all_ran, pids};

/// The service in the caller's own zone. It has one real instance.
const SERVICE: usize = 1;
/// Number of Pods whose memory is measured.
const PODS: usize = 1000;
/// Duration of the measurement without calls and changes.
const IDLE: Duration = Duration::from_secs(60);

/// The limit of the ratio of the idle processor time to that of the earlier programs.
const IDLE_RATIO: f64 = 1.025;
/// The figures of a sidecar, each with its unit and its absolute limit. One without that limit depends on the machine's speed.
const FIGURES: [(&str, &str, Option<f64>); 3] = [
    ("processor time while idle", "% of a core", None),
    ("update for the 101st Pod", "KiB", Some(9.6)),
    ("memory for each Pod", "KiB", Some(3.5)),
];

pub(super) async fn measure(mesh: &Mesh<'_>, old: Option<&Mesh<'_>>, report: &mut ScenarioReport) -> anyhow::Result<()> {
    let mut callers = Vec::new();
    for mesh in [mesh].into_iter().chain(old) {
        callers.push((mesh, mesh.caller(0, "east", SERVICE).await?));
    }
    // Both builds idle at the same time, so they share the machine's noise.
    let before = callers.iter().map(ran).collect::<anyhow::Result<Vec<_>>>()?;
    pause_until(Instant::now() + IDLE).await;
    let after = callers.iter().map(ran).collect::<anyhow::Result<Vec<_>>>()?;
    let mut measured = Vec::new();
    for ((mesh, caller), (before, after)) in callers.iter().zip(before.into_iter().zip(after)) {
        let (update, memory) = grow(mesh, caller).await?;
        measured.push([100.0 * (after - before) / IDLE.as_secs_f64(), update, memory]);
    }
    for (n, (name, unit, limit)) in FIGURES.iter().enumerate() {
        let mut values = measured.iter().filter_map(|figures| figures.get(n));
        let Some(new) = values.next() else { continue };
        let old = values.next();
        let earlier = old.map(|old| format!("; the earlier programs take {old:.2}")).unwrap_or_default();
        report.fact(name, format!("{new:.2} {unit}{earlier}"));
        report.about(name, *new);
        match limit {
            Some(limit) => report.judge(name, *new, MeasurementBound::strict(*limit), unit),
            None => judge_ratio(name, old.map(|old| new / old), IDLE_RATIO, report),
        }
    }
    Ok(())
}

/// Returns the seconds that a caller's `dataplane` and Envoy have run.
fn ran((mesh, caller): &(&Mesh<'_>, Caller)) -> anyhow::Result<f64> {
    let (program, envoy) = pids(&mesh.path.east, &caller.name)?;
    Ok(all_ran(program)? + all_ran(envoy)?)
}

/// Adds Pods to the called service. Returns the size of the update for the 101st Pod, and Envoy's heap for each further Pod, both in KiB.
async fn grow(mesh: &Mesh<'_>, caller: &Caller) -> anyhow::Result<(f64, f64)> {
    let mut instances = 1;
    let mut grow_to = async |wanted: usize| {
        store_pods(&mesh.path.east, instances..wanted, |_| SERVICE).await?;
        instances = wanted;
        has_hosts(&caller.admin, wanted).await?;
        let stats = caller.admin.stats().await?;
        let received = stats.sum(|name| name == "cluster.system_ads.upstream_cx_rx_bytes_total");
        anyhow::Ok((received as f64 / KIB, caller.admin.heap().await? as f64 / KIB))
    };
    let (received_before, _) = grow_to(100).await?;
    let (received, heap_before) = grow_to(101).await?;
    let (_, heap) = grow_to(101 + PODS).await?;
    Ok((received - received_before, (heap - heap_before) / PODS as f64))
}
