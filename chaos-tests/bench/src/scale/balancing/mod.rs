//! Compares load balancers when an instance is slow or fails, and when all is well.
//!
//! Each balancer gets three servers of its own for each protocol, behind the same three sidecars. All get the same calls and the same
//! disturbance at the same time. The servers wait instead of computing. [`instructions`] measures what a call costs.
mod instructions;
mod load;
mod scenarios;
mod testbed;

use std::path::{Path, PathBuf};

use ursa_harness::report::ScenarioReport;

pub use self::scenarios::BalancingScenario;
use self::testbed::Testbed;
use super::on_own_thread;

/// Maximum number of connections, while the calls to overloaded servers wait.
pub(super) const CONNECTIONS: usize = 3000;

/// The settings of `bench scale balancing`.
#[derive(Clone, Debug)]
pub struct BalancingBenchOptions {
    /// The Envoy binary.
    pub envoy: PathBuf,
    /// The numbers of zones: with 1, the callers are in the servers' zone, and with 2 in another one.
    pub zones: Vec<u8>,
    /// The numbers of calling sidecars, which share the same rate of calls.
    pub callers: Vec<u8>,
    pub scenarios: Vec<BalancingScenario>,
}

/// Runs the scenarios for each number of zones and of callers, and adds the results to `report`.
///
/// # Errors
/// If a program does not start, or the first calls fail.
pub async fn run(options: &BalancingBenchOptions, bin: &Path, data: &Path, report: &mut ScenarioReport) -> anyhow::Result<()> {
    let paths = |name: String| super::mesh_paths(bin, &options.envoy, &data.join(name));
    let (counted, timed): (Vec<_>, Vec<_>) = options.scenarios.iter().partition(|one| **one == BalancingScenario::Instructions);
    let layouts = options
        .zones
        .iter()
        .flat_map(|zones| options.callers.iter().map(move |callers| (*zones, *callers)));
    for (zones, callers) in layouts.filter(|_| !timed.is_empty()) {
        let (paths, scenarios): (_, Vec<BalancingScenario>) = (paths(format!("{zones}-{callers}"))?, timed.clone());
        on_own_thread(report, async move |report| {
            let mut testbed = Box::pin(Testbed::start(paths, zones > 1, 3, callers)).await?;
            for scenario in scenarios {
                report.step(&format!("Zones: {zones}, callers: {callers}, {scenario:?}"));
                Box::pin(scenario.run(&mut testbed, report)).await?;
            }
            Ok(())
        })
        .await?;
    }
    if !counted.is_empty() {
        let paths = paths("instructions".to_owned())?;
        on_own_thread(report, async move |report| Box::pin(instructions::measure(paths, report)).await).await?;
    }
    Ok(())
}
