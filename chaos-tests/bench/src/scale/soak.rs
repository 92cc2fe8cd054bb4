//! Checks that memory and disk level off. Two zones get a month's policy changes, Pods, events and call reports in an hour ([`churn`]),
//! while real sidecars call each other through a real ingress.
//!
//! The limits for history, events and the log are small, so that they are reached in the first half of the run. What still grows in the
//! second half has no limit.
mod churn;
mod levels;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use serde_json::json;
use tokio::time::Instant;
use ursa_harness::client::TimedResponse;
use ursa_harness::processes::wait::RateSchedule;
use ursa_harness::report::ScenarioReport;

use self::churn::Churn;
use self::levels::Levels;
use super::calls::path::CallPath;
use super::federation::MultiZoneDeployment;

/// Maximum number of sockets that this process holds.
pub const CONNECTIONS: usize = 500;
/// Address of the global control plane. The zones get the following addresses.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 227, 1);
/// Interval between two real calls.
const CALLS: Duration = Duration::from_millis(50);
/// Number of times that memory and disk are measured in a run.
const SAMPLES: u32 = 400;

/// Options of the soak.
#[derive(Clone, Debug)]
pub struct SoakOptions {
    /// The Envoy binary.
    pub envoy: PathBuf,
    /// How long the soak runs. A shorter run has the same rates, and so stands for less than a month.
    pub duration: Duration,
}

/// Runs the soak, and adds its results to `report`.
///
/// # Errors
/// If a program does not start or ends, or a write or a call fails.
pub async fn run(options: &SoakOptions, bin: &Path, data: &Path, report: &mut ScenarioReport) -> anyhow::Result<()> {
    report.step("Start of the mesh");
    let limits = json!({
        "history": {"max_revisions": 500}, "events": {"max_bytes": 1 << 20}, "store": {"snapshot_every": 500, "segment_bytes": 1 << 18},
    });
    let federation = MultiZoneDeployment::start_with(bin, data, ADDRESS, limits.clone()).await?;
    let path = Box::pin(CallPath::join(federation, &limits, bin, &options.envoy, None)).await?;
    let churn = Churn::start(&path, bin, &options.envoy).await?;
    let planes = [("global", &path.federation.global), ("east", &path.east), ("west", &path.west)];

    report.step(&format!("Changes, Pods and calls for {} minutes", options.duration.as_secs() / 60));
    let end = Instant::now() + options.duration;
    let calls = async {
        let (mut pace, mut count) = (RateSchedule::every(CALLS), 0);
        while pace.slot().await < end {
            let answer = path.through_proxies.get("/").await.and_then(TimedResponse::success);
            answer.with_context(|| format!("call {count} to the other zone"))?;
            count += 1;
        }
        anyhow::Ok(count)
    };
    let sampled = async {
        let (mut pace, mut levels) = (RateSchedule::every(options.duration / SAMPLES), Levels::default());
        while pace.slot().await < end {
            planes.iter().try_for_each(|(name, plane)| levels.sample(name, plane))?;
        }
        anyhow::Ok(levels)
    };
    let (changes, pods, calls, levels) = tokio::try_join!(churn.policies(end), churn.pods(end), calls, sampled)?;
    report.fact(
        "done",
        format!("{changes} changes of policies, {pods} Pods, {calls} real calls without a failure"),
    );
    levels.judge(report);
    Ok(())
}
