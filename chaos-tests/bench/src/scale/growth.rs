//! Checks that the cost of a change depends on what it affects, not on the size of the zone. It makes equal changes in a small zone and in one ten
//! times as large.
//!
//! The checks of sidecars compare counts and never times, so a busy machine cannot fail them. [`edge`] measures real proxies beside them.
//!
//! The zone grows between the measurements, but the affected proxies stay the same. There are two kinds of change: an endpoint
//! joins or leaves a service with [`CALLERS`] callers, and a policy for a single proxy is updated.
mod edge;

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;
use ursa_harness::report::ScenarioReport;

use super::process::{BenchControlPlane, put_timeout};
use super::proxies::{start, tell_problems};
use super::sidecars::{ConfigChangeMeasurement, SimulatedSidecarFleet, counter, endpoint_joins, endpoint_leaves};
use super::topology::{ZoneSize, service_name};

/// Number of proxies in the small zone.
const SMALL: usize = 40;
/// Number of proxies in the large zone.
pub const LARGE: usize = 400;
/// Number of proxies that call the service whose endpoints change.
const CALLERS: usize = 10;
/// Number of times that each change is repeated. The benchmark uses the cheapest repetition, because unrelated work in the control plane
/// can only raise the measured counts.
const ROUNDS: usize = 2;
/// Time limit for all proxies to get their configuration, and for a change to settle.
const LIMIT: Duration = Duration::from_secs(60);
/// How long the idle control plane is measured.
const IDLE: Duration = Duration::from_secs(1);

/// Options of the benchmark.
#[derive(Clone, Debug)]
pub struct GrowthBenchOptions {
    /// The Envoy binary. Without it, no real proxy is measured.
    pub envoy: Option<PathBuf>,
    /// Whether the only real proxy is an ingress, among fewer services, and no time is checked.
    pub is_quick: bool,
}

/// The lowest measured cost of one kind of change.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Cost {
    built: u64,
    proxies: u64,
    cpu_ms: f64,
}

impl Cost {
    fn least(effects: &[ConfigChangeMeasurement]) -> Self {
        Self {
            built: effects.iter().map(|e| e.built).min().unwrap_or_default(),
            proxies: effects.iter().map(|e| e.accepted.count()).min().unwrap_or_default(),
            cpu_ms: effects.iter().map(|e| e.cpu_s).sum::<f64>() * 1e3 / effects.len().max(1) as f64,
        }
    }
}

/// Measures both zone sizes and compares their costs.
///
/// # Errors
/// If the control plane does not start, or ends.
pub async fn run(options: &GrowthBenchOptions, bin: &Path, data: &Path, report: &mut ScenarioReport) -> anyhow::Result<()> {
    let Some(envoy) = &options.envoy else {
        report.skip("real proxies", "give --envoy");
        return with_sidecars(bin, data, report).await;
    };
    let (sidecars, edge) = (
        Box::pin(with_sidecars(bin, data, report)),
        Box::pin(edge::measure(bin, envoy, data, options.is_quick)),
    );
    let ((), measured) = if options.is_quick {
        tokio::try_join!(sidecars, edge)?
    } else {
        (sidecars.await?, edge.await?)
    };
    measured.check(report);
    Ok(())
}

async fn with_sidecars(bin: &Path, data: &Path, report: &mut ScenarioReport) -> anyhow::Result<()> {
    report.step("Start of the zone control plane");
    let zone_cp = start(bin, data).await?;
    let mut sidecars = SimulatedSidecarFleet::new(&zone_cp)?;
    let mut costs = Vec::new();
    for proxies in [SMALL, LARGE] {
        report.step(&format!("One change at a time with {proxies} proxies"));
        let Some(cost) = measure(&zone_cp, &mut sidecars, proxies, report).await? else {
            return Ok(());
        };
        costs.push(cost);
    }
    let [small, large] = &costs[..] else { return Ok(()) };
    report.step("What grew with the zone");
    for ((what, concerned), (small, large)) in CHANGES.into_iter().zip(small.iter().zip(large)) {
        compare(what, concerned, small, large, report);
    }
    Ok(())
}

/// The kinds of change, each with the number of proxies that it affects.
const CHANGES: [(&str, usize); 2] = [("an endpoint", CALLERS), ("a policy for one workload", 1)];

/// Measures the costs with this many proxies. Returns `None` if not all of them connected.
async fn measure(
    zone_cp: &BenchControlPlane,
    sidecars: &mut SimulatedSidecarFleet,
    proxies: usize,
    report: &mut ScenarioReport,
) -> anyhow::Result<Option<[Cost; 2]>> {
    let size = ZoneSize {
        proxies,
        services: proxies + 1,
        callers: CALLERS,
        by_name: false,
    };
    sidecars.prepare(zone_cp, size).await?;
    let began = Instant::now();
    sidecars.connect();
    let complete = sidecars.wait_complete(began, LIMIT).await.count();
    report.did("until all had their configuration", began.elapsed());
    let connected = counter(zone_cp, "xds_connected_proxies").await?;
    let wanted = u64::try_from(proxies)?;
    let detail = format!("{complete} have their configuration, {connected} are connected");
    if !report.check(
        &format!("{proxies} proxies are there"),
        (complete, connected) == (wanted, wanted),
        detail,
    ) {
        tell_problems(sidecars, zone_cp, report);
        return Ok(None);
    }
    // Wait until the control plane has finished the work that the newly connected proxies caused.
    sidecars.settle(zone_cp, LIMIT).await?;
    let idle = zone_cp.idle(IDLE).await?;
    let (mut endpoints, mut policies) = (Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        endpoints.push(sidecars.effect(zone_cp, idle, LIMIT, endpoint_joins(zone_cp)).await?);
        endpoints.push(sidecars.effect(zone_cp, idle, LIMIT, endpoint_leaves(zone_cp)).await?);
        let policy = async {
            // Use a new value each time, because an unchanged policy causes no update.
            put_timeout(zone_cp.api(), "one", Some(&service_name(1)), proxies + round).await?;
            anyhow::Ok(())
        };
        policies.push(sidecars.effect(zone_cp, idle, LIMIT, policy).await?);
    }
    // Use the round with the most endpoint-only builds. In some rounds, the control plane's state changes again just after an xDS stream is
    // woken. That stream then builds the whole configuration instead of only the endpoints.
    let alone = endpoints.iter().map(|effect| effect.only_endpoints).max().unwrap_or_default();
    let of_policies = policies.iter().map(|effect| effect.only_endpoints).min().unwrap_or_default();
    report.check(
        &format!("with {proxies} proxies: only an endpoint's change builds endpoints alone"),
        alone >= u64::try_from(CALLERS / 2)? && of_policies == 0,
        format!("{alone} of {CALLERS} callers; {of_policies} for a policy"),
    );
    let costs = [Cost::least(&endpoints), Cost::least(&policies)];
    for ((what, _), cost) in CHANGES.iter().zip(&costs) {
        let Cost { built, proxies, cpu_ms } = cost;
        report.fact(
            what,
            format!("{built} configurations built, {proxies} proxies were sent something, {cpu_ms:.0} ms CPU"),
        );
    }
    let told = |cost: &Cost| json!({"built": cost.built, "proxies": cost.proxies, "cpu_ms": cost.cpu_ms});
    report.about(
        &format!("with {proxies} proxies"),
        json!({"endpoint": told(&costs[0]), "policy": told(&costs[1])}),
    );
    Ok(Some(costs))
}

fn compare(what: &str, concerned: usize, small: &Cost, large: &Cost, report: &mut ScenarioReport) {
    let concerned = u64::try_from(concerned).unwrap_or(u64::MAX);
    let counts = [
        ("configurations that are built", small.built, large.built),
        ("proxies that are sent something", small.proxies, large.proxies),
    ];
    for (count, small, large) in counts {
        // Each count must also reach the number of affected proxies. A lower count means that the change did not arrive, so nothing was
        // measured.
        let holds = small >= concerned && large >= concerned && large <= small;
        report.check(
            &format!("{what}: {count} do not grow with the zone"),
            holds,
            format!("{small} with {SMALL} proxies, {large} with {LARGE}; it concerns {concerned}"),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growing_cost_or_undelivered_change_fails_the_benchmark() {
        let cost = |built, proxies| Cost {
            built,
            proxies,
            cpu_ms: 1.0,
        };
        let failed = |small: Cost, large: Cost| {
            let mut report = ScenarioReport::quiet("growth");
            compare("an endpoint", 10, &small, &large, &mut report);
            report.failures().len()
        };
        assert_eq!(failed(cost(10, 10), cost(10, 10)), 0);
        assert_eq!(failed(cost(20, 10), cost(10, 10)), 0);
        assert_eq!(failed(cost(10, 10), cost(11, 10)), 1);
        assert_eq!(failed(cost(40, 40), cost(400, 400)), 2);
        assert_eq!(failed(cost(0, 0), cost(0, 0)), 2);
    }
}
