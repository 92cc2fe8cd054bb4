//! Measures the cost of collecting call statistics, and how exact and up to date the statistics are.
//!
//! - [`one`]: compares a real `dataplane` and its Envoy with an equal sidecar in a zone that collects no statistics; [`caller`] starts both
//!   sidecars
//! - [`many`]: a zone control plane with thousands of simulated sidecars that report call statistics
//!
//! Only counts are checked. Times and costs are reported.
pub mod caller;
pub mod many;
pub mod one;

use std::path::{Path, PathBuf};
use std::time::Duration;

use ursa_harness::client::TestHttpClient;
use ursa_harness::report::ScenarioReport;

/// Options of the call statistics benchmark.
#[derive(Clone, Debug)]
pub struct TrafficBenchOptions {
    /// The Envoy binary.
    pub envoy: PathBuf,
    /// The numbers of services that the real sidecar calls. The benchmark runs once for each entry.
    pub services: Vec<usize>,
    /// The numbers of simulated sidecars. The benchmark runs once for each entry.
    pub proxies: Vec<usize>,
    /// How long each cost is measured.
    pub measured: Duration,
    /// Duration of the test that counts calls while the zone control plane restarts. The test runs only for the first entry of `services`.
    pub counted: Duration,
}

/// Measures the real sidecar, then the simulated ones.
///
/// # Errors
/// If a program does not start, or a call fails.
pub async fn run(options: &TrafficBenchOptions, bin: &Path, data: &Path, report: &mut ScenarioReport) -> anyhow::Result<()> {
    for (n, services) in options.services.iter().enumerate() {
        let counted = (n == 0).then_some(options.counted);
        Box::pin(one::run(
            options,
            *services,
            counted,
            bin,
            &data.join(format!("s{services}")),
            report,
        ))
        .await?;
    }
    for proxies in &options.proxies {
        Box::pin(many::run(
            *proxies,
            options.measured,
            bin,
            &data.join(format!("p{proxies}")),
            report,
        ))
        .await?;
    }
    Ok(())
}

/// The calls that a control plane has counted in the last hour.
///
/// # Errors
/// If the control plane does not answer.
pub async fn counted(api: &TestHttpClient) -> anyhow::Result<u64> {
    let picture = api.get_json("/traffic?window=1h&size=1").await?;
    Ok(picture["total"]["calls"].as_u64().unwrap_or(0))
}
