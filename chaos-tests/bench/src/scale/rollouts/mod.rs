//! Measures how well rollouts tell bad policies from good ones, with real Envoys in three zones under traffic.
//!
//! [`mesh`] starts the programs, and [`policies`] defines the policies to roll out. The services use HTTP, gRPC and TCP in turn.
//! The rollouts of one service run one after another. A second mesh then tests special [`situations`].
pub mod mesh;
pub mod policies;
pub mod situations;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use futures::future::try_join_all;
use mesh::{BenchMeshOptions, RolloutBenchMesh, ZONES};
use serde_json::{Value, json};
use tokio::time::Instant;
use ursa_harness::mesh::START_TIMEOUT;
use ursa_harness::report::{MeasurementBound, ScenarioReport, TimingRow};
use ursa_harness::rollout::{ROLLOUTS, settled};
use ursa_harness::times::DurationHistogram;
use ursa_test_kit::workloads::WorkloadProtocol;

/// Options of the rollout benchmark.
#[derive(Clone, Debug)]
pub struct RolloutBenchOptions {
    /// The Envoy binary.
    pub envoy: PathBuf,
    /// Number of bad policies.
    pub bad: usize,
    /// Number of good policies.
    pub good: usize,
    /// Number of services. Their rollouts run at the same time.
    pub services: usize,
    /// Bake time of each wave, in seconds.
    pub bake: u64,
}

/// A function that takes a policy number and a service, and returns the policy's category and the policy.
type Policies = fn(usize, usize) -> (&'static str, Value);

/// How one rollout ended.
#[derive(Debug)]
struct End {
    sort: &'static str,
    service: usize,
    protocol: WorkloadProtocol,
    status: Value,
    took: Duration,
}

/// Rolls out one policy, and then restores the mesh to its previous state.
async fn roll_out(
    mesh: &RolloutBenchMesh,
    options: &RolloutBenchOptions,
    number: usize,
    (sort, policy): (&'static str, Value),
) -> anyhow::Result<End> {
    let (api, service) = (mesh.global(), number % options.services);
    mesh.is_well(service).await?;
    // Rotate the order, so that each zone is the first wave in turn.
    let mut zones = ZONES;
    zones.rotate_left(number / options.services % ZONES.len());
    let request = json!({"waves": zones.join(";"), "bake": format!("{}s", options.bake), "minCalls": 20, "put": [policy]});
    let began = Instant::now();
    let started: Value = api.post(ROLLOUTS, &request).await?.success().context(sort)?.json()?;
    let name = started["name"].as_str().unwrap_or_default();
    let status = settled(api, name, START_TIMEOUT + Duration::from_secs(3 * options.bake)).await?;
    let took = began.elapsed();
    if status["phase"] == "Paused" {
        api.post(&format!("{ROLLOUTS}/{name}/_abort"), &Value::Null).await?.success()?;
    }
    let delete = json!({"delete": [{"type": policy["type"], "name": name}]});
    api.post("/changesets?wait=10s", &delete).await?.success()?;
    Ok(End {
        sort,
        service,
        protocol: mesh.protocol(service),
        status,
        took,
    })
}

async fn roll_out_all(
    mesh: &RolloutBenchMesh,
    options: &RolloutBenchOptions,
    count: usize,
    [for_requests, for_tcp]: [Policies; 2],
) -> anyhow::Result<Vec<End>> {
    let of_service = async |service: usize| {
        let mut ends = Vec::new();
        let policy = if mesh.protocol(service).is_tcp() { for_tcp } else { for_requests };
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
pub async fn run(options: &RolloutBenchOptions, bin: &Path, data: &Path, report: &mut ScenarioReport) -> anyhow::Result<()> {
    Box::pin(judge_policies(options, bin, data, report)).await?;
    Box::pin(situations::run(options, bin, &data.join("situations"), report)).await
}

async fn judge_policies(options: &RolloutBenchOptions, bin: &Path, data: &Path, report: &mut ScenarioReport) -> anyhow::Result<()> {
    report.step(&format!("Rollouts in three zones, each wave watched for {} s", options.bake));
    let extras = BenchMeshOptions {
        all_protocols: true,
        ..BenchMeshOptions::default()
    };
    let mesh = Box::pin(RolloutBenchMesh::start_with(
        bin,
        data,
        &options.envoy,
        [127, 0, 240, 1].into(),
        options.services,
        extras,
    ))
    .await?;
    let (loads, other_loads) = (mesh.load(mesh::SLOW), mesh.other_load(false).await);
    let good = roll_out_all(&mesh, options, options.good, [policies::good, policies::good_for_tcp]).await?;
    let bad = roll_out_all(&mesh, options, options.bad, [policies::bad, policies::bad_for_tcp]).await?;
    let (mut calls, mut hurt) = (0, 0);
    for load in loads {
        let outcome = load.stop().await;
        (calls, hurt) = (calls + outcome.total(), hurt + outcome.failed);
    }
    for load in other_loads {
        let outcomes = load.stop().await;
        let bad = outcomes.iter().filter(|outcome| !outcome.is_ok() || outcome.duration >= mesh::SLOW);
        (calls, hurt) = (calls + outcomes.len() as u64, hurt + bad.count() as u64);
    }
    let listed = |ends: &[&End]| {
        ends.iter()
            .map(|end| format!("; {} in {:?}: {}", end.sort, end.protocol, end.status["message"]))
            .collect::<String>()
    };
    let stopped: Vec<&End> = good.iter().filter(|end| end.status["phase"] != "Succeeded").collect();
    let detail = format!("{} of {} did not{}", stopped.len(), good.len(), listed(&stopped));
    let in_sixty = |some: usize, all: usize| (60 * some) as f64 / all.max(1) as f64;
    report.judge(
        "good policies in 60 that do not succeed",
        in_sixty(stopped.len(), good.len()),
        MeasurementBound::strict(1.0),
        &detail,
    );
    let (caught, missed): (Vec<&End>, Vec<&End>) = bad
        .iter()
        .partition(|end| end.status["phase"] == "TakenBack" && end.status["wave"] == 1);
    let detail = format!("{} of {} were rolled back in it{}", caught.len(), bad.len(), listed(&missed));
    report.judge(
        "bad policies in 60 that pass their first wave",
        in_sixty(missed.len(), bad.len()),
        MeasurementBound::strict(3.0),
        &detail,
    );
    let kept: Vec<&End> = bad.iter().filter(|end| end.status["phase"] != "TakenBack").collect();
    report.check(
        "every bad policy is rolled back",
        kept.is_empty(),
        format!("{} were not{}", kept.len(), listed(&kept)),
    );
    let is_own = |end: &End| policies::is_own_effect(end.sort, end.service, end.status["message"].as_str().unwrap_or_default());
    let mistaken: Vec<&End> = bad
        .iter()
        .filter(|end| end.status["phase"] == "TakenBack" && !is_own(end))
        .collect();
    let detail = format!("{} were not{}", mistaken.len(), listed(&mistaken));
    report.check("each is rolled back for its own effect", mistaken.is_empty(), detail);
    report.fact("calls that failed or were slow", format!("{hurt} of {calls}"));
    let mut rows = Vec::new();
    for sort in policies::BAD {
        let mut times = DurationHistogram::default();
        caught.iter().filter(|end| end.sort == sort).for_each(|end| times.record(end.took));
        rows.push(TimingRow {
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
