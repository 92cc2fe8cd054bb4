//! Puts zone west behind a NAT, so that calls reach it only through the relay zone `hub`. Compares these calls with the direct calls of the
//! same run. The relay is close to the caller.
use std::time::Duration;

use nix::sys::signal::Signal;
use tokio::time::Instant;
use ursa_harness::clouds::proxies::BackendDestination;
use ursa_harness::clouds::{TestMesh, until};
use ursa_harness::mesh::topology::port;
use ursa_harness::processes::wait::pause_until;
use ursa_harness::report::{MeasurementBound, ScenarioReport, milliseconds};
use ursa_test_kit::links::NetworkLinkProfile;
use ursa_test_kit::workloads::{CallSpec, WorkloadClient, WorkloadProtocol};

use super::{BESIDE_DOWNLOADS, OVERHEAD, Results, SETTLE, SMALL_CALLS, succeeded, time_downloads, warm_call};

/// The seconds within which calls must work again after a fault.
const RECOVERY: MeasurementBound = MeasurementBound::strict(10.0);

/// The median times of direct calls to zone west (through its ingress, without a relay), for one round-trip time.
pub(super) struct Direct {
    pub(super) round_trip: Duration,
    pub(super) warm_call: Duration,
    pub(super) download: Duration,
    pub(super) beside_downloads: Duration,
}

pub(super) async fn measure(clouds: &mut TestMesh, direct: &Direct, report: &mut ScenarioReport) -> anyhow::Result<()> {
    report.step("Zone west becomes a hidden zone");
    clouds.signal("ingress-1", Signal::SIGTERM)?.wait().await?;
    clouds.network.cut(&clouds.east, &clouds.west);
    clouds.start_zone("hub", port::KDS, &[]).await?;
    clouds.start_ingress_in("hub", 2, &[]).await?;
    let nat = clouds.network.add_nat(&[&clouds.west], Duration::from_secs(350));
    let (link, round_trip) = (NetworkLinkProfile::new(direct.round_trip), direct.round_trip);
    let set_link = |clouds: &TestMesh, link| clouds.network.set_link(&clouds.hub, &clouds.west, link);
    set_link(clouds, link);
    clouds.start_ingress_in("west", 3, &["--relay", "hub"]).await?;
    let caller = clouds.caller(BackendDestination::West, WorkloadProtocol::Http1).await?;
    report.step(&format!(
        "A hidden zone against the direct way, at {}",
        milliseconds(direct.round_trip)
    ));
    // The relay has just started. The direct calls had the same pause.
    pause_until(Instant::now() + SETTLE).await;
    let mut results = Results { report, round_trip };
    results.add("hidden: a warm call", warm_call(&caller).await?, direct.warm_call, Some(OVERHEAD));
    let [[alone], [beside]] = time_downloads([&caller], |rate| set_link(clouds, link.megabits(rate))).await?;
    results.add("hidden: a download", alone.quantile(0.5), direct.download, Some(OVERHEAD));
    let name = "hidden: a small call beside downloads, median";
    results.add(name, beside.quantile(0.5), direct.beside_downloads, Some(BESIDE_DOWNLOADS));

    set_link(clouds, link);
    let began = Instant::now();
    nat.forget_connections();
    recovery("the NAT forgets", &caller, began, &mut results).await?;
    let began = Instant::now();
    clouds.signal("ingress-2", Signal::SIGKILL)?.wait().await?;
    clouds.start_ingress_in("hub", 2, &[]).await?;
    recovery("the relay is killed and started again", &caller, began, &mut results).await
}

/// Reports the time from `began` until a call succeeds. Calls overlap, so that a hanging one does not delay the result.
async fn recovery(fault: &str, caller: &WorkloadClient, began: Instant, results: &mut Results<'_>) -> anyhow::Result<()> {
    let steady = caller.call_steadily(CallSpec::default(), SMALL_CALLS);
    let first = until("a call succeeds", async || {
        let outcomes = caller.outcomes();
        let later = outcomes.iter().filter(|outcome| outcome.started >= began);
        let ends = later.filter_map(|outcome| Some(outcome.started + succeeded(outcome).ok()?));
        ends.min().ok_or_else(|| anyhow::anyhow!("all calls fail"))
    });
    let took = first.await? - began;
    drop(steady);
    let name = format!("hidden: calls work again after {fault}");
    results
        .report
        .about(&format!("{} ms: {name}", results.round_trip.as_millis()), took.as_secs_f64());
    results
        .report
        .judge(&format!("{name}, in seconds"), took.as_secs_f64(), RECOVERY, "");
    Ok(())
}
