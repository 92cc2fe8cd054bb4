//! Fills a store to its size limit (`store.max_bytes`, 2 GiB by default). Then checks the full store's responses, and measures its memory
//! and restart time.
//!
//! Every accepted write must still be stored afterwards. The full store must accept a delete, and must then accept a write again.
use std::sync::atomic::{AtomicU64, Ordering};

use futures::future::try_join_all;
use http::StatusCode;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::time::Instant;
use ursa_harness::client::TestHttpClient;
use ursa_harness::processes::{POLL, PollOutcome, wait_through};
use ursa_harness::report::{MeasurementBound, ScenarioReport, milliseconds};

use super::client::MESH;
use super::cluster::{BenchCluster, BenchMember, StoreBenchPaths, SystemUnderTest};
use super::load::text;
use super::restart::GRACE;

/// Size of each stored value, in bytes. It is below the maximum size of a secret, which is a third larger.
const LARGE: usize = 1 << 20;
/// The memory limit that the benchmark checks: bytes of memory for each byte of stored data.
const MEMORY: MeasurementBound = MeasurementBound::strict(3.0);
/// Number of writers, which is enough to keep the leader busy.
const CLIENTS: usize = 8;

fn path(key: u64) -> String {
    format!("/meshes/{MESH}/secrets/large-{key:06}")
}

fn secret(key: u64) -> Value {
    json!({"type": "Secret", "mesh": MESH, "name": format!("large-{key:06}"), "data": text(key, LARGE)})
}

/// Fills a store and checks its behaviour at the limit.
///
/// # Errors
/// If a call is not answered, or a member does not come back.
pub async fn run(places: &StoreBenchPaths, report: &mut ScenarioReport) -> anyhow::Result<()> {
    report.step("A store that is filled to its limit");
    let cluster = BenchCluster::start(SystemUnderTest::Ursa, places, "full", false).await?;
    let leader = cluster.leader().await?;
    let api = cluster.api(&leader)?;
    let (next, last, begin) = (AtomicU64::new(0), AtomicU64::new(0), Instant::now());
    let refusals = try_join_all((0..CLIENTS).map(|_| fill(api.fork(), &next, &last))).await?;
    let (written, taken) = (next.into_inner() - CLIENTS as u64, begin.elapsed());
    let stored = stored(&cluster, &leader).await?;
    report.fact(
        "filled",
        format!(
            "{written} secrets of {} KiB in {}; {} MiB count",
            LARGE >> 10,
            milliseconds(taken),
            stored >> 20
        ),
    );
    let told = refusals.into_iter().next().unwrap_or_default();
    report.check("the answer names the limit and the way out", told.contains("store.max_bytes"), told);
    memory(&cluster, "the largest member needs", stored, report)?;
    // Delete `CLIENTS + 1` values to bring the store below its size limit. Each concurrent writer may have added one value beyond the
    // limit.
    let mut gone = Vec::new();
    for key in 0..=CLIENTS as u64 {
        gone.push(api.delete(&path(key)).await?.status);
    }
    let all = gone.iter().all(|status| *status == StatusCode::OK);
    report.check("deletes are taken", all, format!("{gone:?}"));
    let (again, _) = wait_through("room for another one", GRACE, POLL, async || {
        let answer = api.put(&path(0), &secret(0)).await?;
        Ok(match answer.status {
            StatusCode::INSUFFICIENT_STORAGE => PollOutcome::NotYet("it is not counted yet".into()),
            status => PollOutcome::Ready(status),
        })
    })
    .await?;
    report.check("and a write after it", again == StatusCode::CREATED, again.to_string());
    for member in &cluster.members {
        cluster.fleet.signal(&member.name, Signal::SIGKILL)?;
    }
    for member in &cluster.members {
        cluster.fleet.wait_gone(&member.name, GRACE).await?;
    }
    let begin = Instant::now();
    for member in &cluster.members {
        cluster.fleet.restart(&member.name)?;
    }
    for member in &cluster.members {
        cluster.wait_ready(member).await?;
    }
    report.fact("all three are ready after kill -9 of all", milliseconds(begin.elapsed()));
    let kept = cluster.api(&cluster.leader().await?)?.get(&path(last.into_inner())).await?;
    report.check("the last secret is there", kept.status == StatusCode::OK, kept.status.to_string());
    memory(&cluster, "the largest member needs after that", stored, report)
}

/// Stores secrets until one is refused, and records the last accepted key. Returns the refusal.
async fn fill(api: TestHttpClient, next: &AtomicU64, last: &AtomicU64) -> anyhow::Result<String> {
    loop {
        let key = next.fetch_add(1, Ordering::Relaxed);
        let answer = api.put(&path(key), &secret(key)).await?;
        if answer.status == StatusCode::INSUFFICIENT_STORAGE {
            return Ok(answer.text());
        }
        answer.success()?;
        last.fetch_max(key, Ordering::Relaxed);
    }
}

async fn stored(cluster: &BenchCluster, member: &BenchMember) -> anyhow::Result<u64> {
    Ok(cluster.status(member).await?["storeBytes"].as_u64().unwrap_or_default())
}

fn memory(cluster: &BenchCluster, what: &str, stored: u64, report: &mut ScenarioReport) -> anyhow::Result<()> {
    let used = cluster.usage()?;
    let now = used.iter().map(|u| u.resident).max().unwrap_or_default();
    let peak = used.iter().map(|u| u.peak).max().unwrap_or_default();
    let shown = format!("{} MiB of memory; peak {} MiB", now >> 20, peak >> 20);
    report.judge(
        &format!("{what}, in bytes for each stored byte"),
        now as f64 / stored as f64,
        MEMORY,
        &shown,
    );
    Ok(())
}
