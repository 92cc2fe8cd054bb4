//! Measures how well rollouts tell bad policies from good ones, with real Envoys in three zones under traffic.
//!
//! [`mesh`] starts the programs; [`policies`] has what is rolled out. Each service has its own rollouts, one after the other.
pub mod mesh;
pub mod policies;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use futures::future::try_join_all;
use mesh::{Mesh, ZONES};
use serde_json::{Value, json};
use tokio::time::Instant;
use ursa_harness::mesh::START;
use ursa_harness::report::{Report, Row};
use ursa_harness::rollout::{ROLLOUTS, settled};
use ursa_harness::times::Times;

/// What to measure.
#[derive(Clone, Debug)]
pub struct Options {
    /// The Envoy binary.
    pub envoy: PathBuf,
    /// Number of bad policies.
    pub bad: usize,
    /// Number of good policies.
    pub good: usize,
    /// Services. Their rollouts run at the same time.
    pub services: usize,
    /// Bake time of each wave, in seconds.
    pub bake: u64,
}

/// How one rollout ended.
#[derive(Debug)]
struct End {
    sort: &'static str,
    status: Value,
    took: Duration,
}

/// Rolls one policy out, and leaves the mesh as it was.
async fn roll_out(mesh: &Mesh, options: &Options, number: usize, (sort, policy): (&'static str, Value)) -> anyhow::Result<End> {
    let (api, service) = (mesh.global(), number % options.services);
    mesh.is_well(service).await?;
    // Each zone comes first in turn.
    let mut zones = ZONES;
    zones.rotate_left(number / options.services % ZONES.len());
    let request = json!({"waves": zones.join(";"), "bake": format!("{}s", options.bake), "minCalls": 20, "put": [policy]});
    let began = Instant::now();
    let started: Value = api.post(ROLLOUTS, &request).await?.success().context(sort)?.json()?;
    let name = started["name"].as_str().unwrap_or_default();
    let status = settled(api, name, START + Duration::from_secs(3 * options.bake)).await?;
    let took = began.elapsed();
    if status["phase"] == "Paused" {
        api.post(&format!("{ROLLOUTS}/{name}/_abort"), &Value::Null).await?.success()?;
    }
    let delete = json!({"delete": [{"type": policy["type"], "name": name}]});
    api.post("/changesets?wait=10s", &delete).await?.success()?;
    Ok(End { sort, status, took })
}

async fn roll_out_all(
    mesh: &Mesh,
    options: &Options,
    count: usize,
    policy: fn(usize, usize) -> (&'static str, Value),
) -> anyhow::Result<Vec<End>> {
    let of_service = async |service: usize| {
        let mut ends = Vec::new();
        for number in (service..count).step_by(options.services) {
            ends.push(roll_out(mesh, options, number, policy(number, service)).await?);
        }
        anyhow::Ok(ends)
    };
    Ok(try_join_all((0..options.services).map(of_service))
        .await?
        .into_iter()
        .flatten()
        .collect())
}

/// Rolls out the bad and the good policies, and reports the outcomes.
///
/// # Errors
/// If a program does not start, or a rollout is refused.
pub async fn run(options: &Options, bin: &Path, data: &Path, report: &mut Report) -> anyhow::Result<()> {
    report.step(&format!("Rollouts in three zones, each wave watched for {} s", options.bake));
    let mesh = Box::pin(Mesh::start(bin, data, &options.envoy, [127, 0, 240, 1].into(), options.services)).await?;
    let loads = mesh.load(mesh::SLOW);
    let good = roll_out_all(&mesh, options, options.good, policies::good).await?;
    let bad = roll_out_all(&mesh, options, options.bad, policies::bad).await?;
    let (mut calls, mut hurt) = (0, 0);
    for load in loads {
        let outcome = load.stop().await;
        (calls, hurt) = (calls + outcome.total(), hurt + outcome.failed);
    }
    let listed = |ends: &[&End]| {
        ends.iter()
            .map(|end| format!("; {}: {}", end.sort, end.status["message"]))
            .collect::<String>()
    };
    let stopped: Vec<&End> = good.iter().filter(|end| end.status["phase"] != "Succeeded").collect();
    let detail = format!("{} of {} did not{}", stopped.len(), good.len(), listed(&stopped));
    report.check("59 of 60 good policies succeed", stopped.len() * 60 <= good.len(), detail);
    let (caught, missed): (Vec<&End>, Vec<&End>) = bad
        .iter()
        .partition(|end| end.status["phase"] == "TakenBack" && end.status["wave"] == 1);
    let detail = format!("{} of {}{}", caught.len(), bad.len(), listed(&missed));
    report.check(
        "57 of 60 bad policies are rolled back in their first wave",
        missed.len() * 20 <= bad.len(),
        detail,
    );
    report.fact("calls that failed or were slow", format!("{hurt} of {calls}"));
    let mut rows = Vec::new();
    for sort in policies::BAD {
        let mut times = Times::default();
        caught.iter().filter(|end| end.sort == sort).for_each(|end| times.record(end.took));
        rows.push(Row {
            group: "From the start until it is rolled back".into(),
            name: sort.into(),
            times,
        });
        if let Some(end) = caught.iter().find(|end| end.sort == sort) {
            report.fact(sort, end.status["message"].as_str().unwrap_or_default());
        }
    }
    report.times(rows);
    Ok(())
}
