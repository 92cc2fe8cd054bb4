//! Measures the load on a zone control plane when many simulated sidecars report their call statistics. The baseline is the same sidecars
//! without reports.
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;
use ursa_harness::client::TimedResponse;
use ursa_harness::mesh::WAIT_TIMEOUT;
use ursa_harness::processes::wait::pause_until;
use ursa_harness::processes::{PollOutcome, wait_through};
use ursa_harness::report::{ScenarioReport, TimingRow};
use ursa_harness::times::DurationHistogram;

use super::counted;
use crate::scale::proxies::{start, tell_problems};
use crate::scale::sidecar::TrafficReportControl;
use crate::scale::sidecars::SimulatedSidecarFleet;
use crate::scale::topology::ZoneSize;

/// Maximum number of services. A zone keeps statistics for a limited number of caller-to-service pairs. With five outbounds for each
/// service, this many services reach that limit.
const MAX_SERVICES: usize = 2000;
/// Time limit for all sidecars to get their configuration.
const JOIN: Duration = Duration::from_secs(300);
/// The longest pause between two reports of a sidecar.
const PERIOD: Duration = Duration::from_secs(10);
/// The API requests that are timed. Each is sent `ASKED` times.
const QUESTIONS: [&str; 4] = [
    "/traffic",
    "/traffic?window=1h",
    "/traffic/history?to=svc-1",
    "/meshes/default/_suggestions/permissions",
];
const ASKED: usize = 10;

/// Measures the cost with `proxies` sidecars.
///
/// # Errors
/// If the control plane does not start, or ends.
pub async fn run(proxies: usize, time: Duration, bin: &Path, data: &Path, report: &mut ScenarioReport) -> anyhow::Result<()> {
    let size = ZoneSize {
        proxies,
        services: proxies.clamp(5, MAX_SERVICES) + 1,
        callers: 0,
        by_name: false,
    };
    size.check()?;
    let title = format!("{proxies} sidecars report {} edges", 5 * proxies.min(MAX_SERVICES));
    report.step(&title);
    let zone_cp = start(bin, data).await?;
    let mut sidecars = SimulatedSidecarFleet::new(&zone_cp)?;
    sidecars.prepare(&zone_cp, size).await?;
    sidecars.connect();
    let joined = sidecars.wait_complete(Instant::now(), JOIN).await.count();
    anyhow::ensure!(joined == proxies as u64, "only {joined} sidecars have joined");
    sidecars.settle(&zone_cp, JOIN).await?;
    let (quiet, before) = (zone_cp.idle(time).await? * 100.0, zone_cp.usage()?);

    let reports = Arc::new(TrafficReportControl {
        spread: PERIOD.min(time),
        ..TrafficReportControl::default()
    });
    sidecars.report(size, &reports);
    pause_until(Instant::now() + 2 * reports.spread).await;
    *reports.times.lock() = DurationHistogram::default();
    let (busy, now) = (zone_cp.idle(time).await? * 100.0, zone_cp.usage()?);
    let times = reports.times.lock().clone();
    let (rate, more) = (
        times.count() as f64 / time.as_secs_f64(),
        now.resident.saturating_sub(before.resident) >> 20,
    );
    report.fact(
        "zone control plane",
        format!(
            "{:+.1} % of a core: {busy:.1} with {rate:.0} reports a second, {quiet:.1} without",
            busy - quiet
        ),
    );
    report.fact(
        "its memory",
        format!(
            "+{more} MiB: {} with reports, {} without",
            now.resident >> 20,
            before.resident >> 20
        ),
    );
    report.about(
        &title,
        json!({"percent": [busy, quiet], "reports_per_s": rate, "mib": [now.resident >> 20, before.resident >> 20]}),
    );

    let row = |name: &str, times| TimingRow {
        group: title.clone(),
        name: name.to_owned(),
        times,
    };
    let mut rows = vec![row("a report is answered", times)];
    for path in QUESTIONS {
        let mut times = DurationHistogram::default();
        for _ in 0..ASKED {
            times.record(zone_cp.api().get(path).await.and_then(TimedResponse::success)?.took());
        }
        rows.push(row(&format!("GET {path}"), times));
    }
    report.times(rows);

    reports.is_over.store(true, Ordering::Relaxed);
    let same = async || {
        let (found, sent) = (counted(zone_cp.api()).await?, reports.calls.load(Ordering::Relaxed));
        Ok(PollOutcome::when(found == sent && sent > 0, sent, || format!("{found} of {sent}")))
    };
    let same = wait_through("the zone has every call", WAIT_TIMEOUT, PERIOD / 10, same).await;
    let detail = same
        .as_ref()
        .map_or_else(ToString::to_string, |(calls, _)| format!("{calls} calls"));
    if !report.check("the zone has each reported call once", same.is_ok(), detail) {
        tell_problems(&sidecars, &zone_cp, report);
    }
    Ok(())
}
