//! Measures the rates and latencies of linearizable reads in Ursa and etcd, at the leader and at a follower.
use serde_json::json;
use ursa_harness::report::{ScenarioReport, TimingRow};

use super::StoreBenchOptions;
use super::cluster::{BenchCluster, SystemUnderTest};
use super::load::{KEYS, LoadMeasurement, LoadOperation, connect, fill, ratio, run};
use super::writes::note_failures;

/// Measures the reads of each cluster in turn.
///
/// # Errors
/// If a load cannot run.
pub async fn run_all(options: &StoreBenchOptions, clusters: &[BenchCluster], report: &mut ScenarioReport) -> anyhow::Result<()> {
    report.step("Linearizable reads through the API");
    let most = options.clients.iter().copied().max().unwrap_or(1) as u64;
    for cluster in clusters {
        fill(&[cluster.endpoint(&cluster.leader().await?)?], most * KEYS).await?;
    }
    let mut told = Vec::new();
    for (&clients, at_leader) in options.clients.iter().map(|c| (c, true)).chain([(&64, false)]) {
        let mut parts: Vec<(SystemUnderTest, LoadMeasurement)> = clusters.iter().map(|c| (c.system, LoadMeasurement::default())).collect();
        for _ in 0..options.rounds {
            for (cluster, (_, sum)) in clusters.iter().zip(&mut parts) {
                let leader = cluster.leader().await?;
                let mut endpoints = cluster.endpoints_but(Some(leader.id))?;
                endpoints.truncate(1);
                if at_leader {
                    endpoints = vec![cluster.endpoint(&leader)?];
                }
                let (outcome, ()) = run(connect(&endpoints, clients).await?, LoadOperation::Get, options.slice, || Ok(())).await?;
                sum.add(&outcome);
            }
        }
        let place = if at_leader { "at the leader" } else { "at a follower" };
        let group = format!("{clients} clients, {place}");
        report.times(
            parts
                .iter()
                .map(|(system, outcome)| TimingRow {
                    group: group.clone(),
                    name: system.name().to_owned(),
                    times: outcome.times.clone(),
                })
                .collect(),
        );
        for (system, outcome) in &parts {
            report.note(&format!("{:<5} {:>7.0} reads/s", system.name(), outcome.rate()));
            note_failures(report, *system, outcome);
            told.push(json!({
                "system": system.name(), "clients": clients, "at": place, "per_second": outcome.rate(), "failed": outcome.failed,
                "p50_us": outcome.times.quantile(0.5).as_micros() as u64, "p99_us": outcome.times.quantile(0.99).as_micros() as u64,
            }));
        }
        if let [(_, ours), (_, theirs)] = parts.as_slice() {
            let faster = ratio(ours.rate(), theirs.rate());
            let tail = ratio(ours.times.quantile(0.99).as_secs_f64(), theirs.times.quantile(0.99).as_secs_f64());
            report.note(&format!("ursa : etcd   reads/s {faster:.2}; p99 {tail:.2}"));
        }
        if let Some((_, ours)) = parts.first() {
            report.check(&format!("{group}: no read failed"), ours.failed == 0, "");
        }
    }
    report.about("reads", told);
    Ok(())
}
