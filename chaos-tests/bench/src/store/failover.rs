//! Measures for how long no write is accepted after the leader is killed, with clients at the two other members.
//!
//! Ursa and etcd get the same clients. A client cancels a call after 100 ms and makes a new one. Otherwise a call that hangs at the old
//! leader would delay the detection of the new leader.
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::Instant;
use ursa_harness::processes::wait::pause_until;
use ursa_harness::processes::{POLL, PollOutcome, wait_until};
use ursa_harness::report::{MeasurementBound, ScenarioReport, TimingRow};
use ursa_harness::times::DurationHistogram;

use super::StoreBenchOptions;
use super::client::{BenchMemberEndpoint, KeyValueClient};
use super::cluster::{BenchCluster, SystemUnderTest};
use super::load::value;

/// Total number of clients.
const CLIENTS: usize = 16;
/// Timeout of one call.
const CALL_TIMEOUT: Duration = Duration::from_millis(100);
/// Pause between two calls of one client.
const PAUSE: Duration = Duration::from_millis(5);
/// Number of writes that must be accepted before the leader is killed. The same number must be accepted after the kill.
const ENOUGH: usize = 50;
/// Time limit for the group to accept writes again.
const RECOVERY_LIMIT: Duration = Duration::from_secs(60);

/// Measures the failover times of each cluster.
///
/// # Errors
/// If writes are not accepted again, or a killed member does not come back.
pub async fn run_all(options: &StoreBenchOptions, clusters: &[BenchCluster], report: &mut ScenarioReport) -> anyhow::Result<()> {
    report.step(&format!("Fail-over: {} kills of the leader", options.kills));
    let mut rows: Vec<(SystemUnderTest, DurationHistogram)> = clusters.iter().map(|c| (c.system, DurationHistogram::default())).collect();
    for _ in 0..options.kills {
        for (cluster, (system, times)) in clusters.iter().zip(&mut rows) {
            times.record(kill(cluster).await.with_context(|| format!("fail-over of {}", system.name()))?);
        }
    }
    report.times(
        rows.iter()
            .map(|(system, times)| TimingRow {
                group: "time without accepted writes".to_owned(),
                name: system.name().to_owned(),
                times: times.clone(),
            })
            .collect(),
    );
    if let Some((_, ours)) = rows.first() {
        report.judge(
            "seconds without accepted writes, p99",
            ours.quantile(0.99).as_secs_f64(),
            MeasurementBound::strict(1.0),
            "",
        );
    }
    let told: Vec<_> = rows
        .iter()
        .map(|(system, times)| {
            let ms = |q| times.quantile(q).as_secs_f64() * 1e3;
            json!({"system": system.name(), "kills": times.count(), "p50_ms": ms(0.5), "p99_ms": ms(0.99), "max_ms": ms(1.0)})
        })
        .collect();
    report.about("failover", told);
    Ok(())
}

/// Kills the leader and restarts it. Returns the longest gap between accepted writes.
async fn kill(cluster: &BenchCluster) -> anyhow::Result<Duration> {
    let leader = cluster.leader().await?;
    let endpoints = cluster.endpoints_but(Some(leader.id))?;
    let accepted: Arc<Mutex<Vec<Instant>>> = Arc::default();
    let mut clients = JoinSet::new();
    for (number, endpoint) in (0..).zip(endpoints.iter().cycle().take(CLIENTS)) {
        clients.spawn(write(endpoint.clone(), number, accepted.clone()));
    }
    let since = async |from: Instant| {
        wait_until("writes are accepted", RECOVERY_LIMIT, POLL, async || {
            let count = accepted.lock().iter().filter(|at| **at > from).count();
            Ok(PollOutcome::when(count >= ENOUGH, (), || format!("{count} so far")))
        })
        .await
    };
    since(Instant::now()).await?;
    let killed = Instant::now();
    cluster.fleet.signal(&leader.name, Signal::SIGKILL)?;
    since(killed).await?;
    clients.shutdown().await;
    let gap = longest_gap(accepted.lock().clone(), killed);
    cluster.fleet.wait_gone(&leader.name, RECOVERY_LIMIT).await?;
    cluster.fleet.restart(&leader.name)?;
    cluster.wait_ready(&leader).await?;
    Ok(gap)
}

/// Returns the longest gap between two consecutive accepted writes. Only the time after the kill counts.
fn longest_gap(mut accepted: Vec<Instant>, killed: Instant) -> Duration {
    accepted.sort_unstable();
    let pairs = accepted.windows(2).filter_map(|pair| match pair {
        [a, b] if *b > killed => Some(b.duration_since((*a).max(killed))),
        _ => None,
    });
    pairs.max().unwrap_or_default()
}

async fn write(endpoint: BenchMemberEndpoint, number: u64, accepted: Arc<Mutex<Vec<Instant>>>) {
    let mut client = None;
    let mut n = number << 32;
    loop {
        n += 1;
        let call = async {
            let open: &mut KeyValueClient = match &mut client {
                Some(open) => open,
                none => none.insert(KeyValueClient::open(&endpoint).await?),
            };
            open.put(number, value(n)).await
        };
        // Any other result counts as not accepted, whatever its cause.
        if let Ok(Ok(())) = tokio::time::timeout(CALL_TIMEOUT, call).await {
            accepted.lock().push(Instant::now());
        }
        pause_until(Instant::now() + PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failover_gap_is_longest_write_pause_after_the_kill() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let gap = |accepted: &[u64], killed| longest_gap(accepted.iter().map(|ms| at(*ms)).collect(), at(killed));
        // A gap that ends before the kill is ignored. A gap that contains the kill is measured from the kill.
        assert_eq!(gap(&[0, 500, 510, 520, 900, 910], 515), Duration::from_millis(380));
        assert_eq!(gap(&[0, 500], 400), Duration::from_millis(100));
        assert_eq!(gap(&[0, 10], 20), Duration::ZERO);
    }
}
