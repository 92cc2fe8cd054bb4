//! Rollouts in situations where the obvious calls mislead: a pool of connections, a drained zone, and the failures of an earlier rollout.
//!
//! Each situation has a service of its own, so they run at the same time.
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use ursa_harness::mesh::START_TIMEOUT;
use ursa_harness::processes::{PollOutcome, wait_through};
use ursa_harness::report::ScenarioReport;
use ursa_harness::rollout::{ROLLOUTS, settled};

use super::mesh::{self, BenchMeshOptions, RolloutBenchMesh, ZONES};
use super::{RolloutBenchOptions, policies};
use crate::scale::topology::service_name;

/// The HTTP service, which is joined across zones.
const JOINED: usize = 0;
const GRPC: usize = 1;
/// The TCP service, whose callers keep their connections.
const POOLED: usize = 2;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The result of one situation: the expected behaviour, whether the rollout showed it, and its last message.
type Verdict = (&'static str, bool, String);

struct Bench<'a> {
    mesh: RolloutBenchMesh,
    options: &'a RolloutBenchOptions,
}

impl Bench<'_> {
    /// Rolls a policy out, and checks the phase in which it ends and a part of its message. Leaves nothing of it behind.
    async fn expect(&self, what: &'static str, mut request: Value, (phase, part): (&str, &str)) -> anyhow::Result<Verdict> {
        let api = self.mesh.global();
        if request["bake"].is_null() {
            request["bake"] = json!(format!("{}s", self.options.bake));
        }
        let started: Value = api.post(ROLLOUTS, &request).await?.success()?.json()?;
        let name = started["name"].as_str().unwrap_or_default();
        let status = settled(api, name, START_TIMEOUT + Duration::from_secs(3 * self.options.bake)).await?;
        if status["phase"] == "Paused" {
            api.post(&format!("{ROLLOUTS}/{name}/_abort"), &Value::Null).await?.success()?;
        } else if status["phase"] == "Succeeded" {
            let delete = json!({"delete": [{"type": request["put"][0]["type"], "name": name}]});
            api.post("/changesets?wait=10s", &delete).await?.success()?;
        }
        let message = status["message"].as_str().unwrap_or_default();
        Ok((what, status["phase"] == phase && message.contains(part), message.to_owned()))
    }

    /// Waits until all pools have been open for twenty seconds without a new connection.
    async fn pools_rest(&self) -> anyhow::Result<()> {
        let path = format!("/traffic?to={}&window=20s", service_name(POOLED));
        let look = async || {
            let edges = self.mesh.global().get_json(&path).await?["edges"].take();
            let rests = |edge: &&Value| edge["calls"] == 0 && edge["open"].as_u64() > Some(0);
            let resting = edges.as_array().into_iter().flatten().filter(rests).count();
            Ok(PollOutcome::when(resting == ZONES.len(), (), || edges.to_string()))
        };
        wait_through("the pools rest", START_TIMEOUT * 2, POLL_INTERVAL, look)
            .await
            .map(drop)
    }

    async fn pooled(&self) -> anyhow::Result<Vec<Verdict>> {
        self.pools_rest().await?;
        // The service's sidecar closes the pool's connections only after its drain time of 30 s.
        let request = json!({"waves": "west", "bake": "90s", "put": [policies::bad(2, POOLED).1]});
        let reason = format!("to {}:tcp in west failed", service_name(POOLED));
        let bad = self.expect("a permission that cuts off a pool is rolled back", request, ("TakenBack", &reason));
        let bad = bad.await?;
        // A pool makes no calls that could be counted, so its owner asks for none.
        let request = json!({"waves": "west", "minCalls": 0, "put": [policies::good_for_tcp(3, POOLED).1]});
        let good = self.expect("a good policy for that pool succeeds right after it", request, ("Succeeded", ""));
        Ok(vec![bad, good.await?])
    }

    async fn drained(&self) -> anyhow::Result<Vec<Verdict>> {
        self.mesh.is_well(JOINED).await?;
        let drain = async || {
            let answer = self.mesh.global().post("/zones/east/_drain", &json!({"now": true})).await?;
            Ok(PollOutcome::Ready(answer.success()?))
        };
        wait_through("east is drained", START_TIMEOUT, POLL_INTERVAL, drain).await?;
        let request = |waves: &str, policy: Value| json!({"waves": waves, "minCalls": 20, "put": [policy]});
        let (mut verdicts, reason) = (Vec::new(), format!("in east to {}:http in east were refused", service_name(JOINED)));
        for (what, request, end) in [
            (
                "a bad policy in a drained zone pauses",
                request("east", policies::bad(4, JOINED).1),
                ("Paused", "only 0 calls"),
            ),
            (
                "a permission that denies the drained zone's callers is rolled back",
                request("west", policies::denial(JOINED, "spiffe://default.east.mesh.local/")),
                ("TakenBack", &*reason),
            ),
            (
                "a good policy succeeds while a zone is drained",
                request("west", policies::good(7, JOINED).1),
                ("Succeeded", ""),
            ),
        ] {
            self.mesh.is_well(JOINED).await?;
            verdicts.push(self.expect(what, request, end).await?);
        }
        Ok(verdicts)
    }

    async fn corrected(&self) -> anyhow::Result<Vec<Verdict>> {
        self.mesh.is_well(GRPC).await?;
        let request = |(_, policy): (&str, Value)| json!({"waves": "north", "minCalls": 20, "put": [policy]});
        let reason = format!("to {}:grpc in north failed", service_name(GRPC));
        let (bad, good) = (request(policies::bad(0, GRPC)), request(policies::good(0, GRPC)));
        let bad = self.expect("a short timeout is rolled back", bad, ("TakenBack", &reason)).await?;
        let good = self.expect("the corrected timeout succeeds right after it", good, ("Succeeded", ""));
        Ok(vec![bad, good.await?])
    }
}

/// Runs all situations, and reports how each rollout ended.
///
/// # Errors
/// If a program does not start, or a rollout is refused.
pub async fn run(options: &RolloutBenchOptions, bin: &Path, data: &Path, report: &mut ScenarioReport) -> anyhow::Result<()> {
    report.step("Rollouts with pooled connections, with a drained zone, and right after a bad one");
    std::fs::create_dir_all(data)?;
    let extras = BenchMeshOptions {
        all_protocols: true,
        joined: true,
        ..BenchMeshOptions::default()
    };
    let mesh = Box::pin(RolloutBenchMesh::start_with(
        bin,
        data,
        &options.envoy,
        [127, 0, 240, 11].into(),
        3,
        extras,
    ))
    .await?;
    let _loads = (mesh.load(mesh::SLOW), mesh.other_load(true).await);
    let bench = Bench { mesh, options };
    let (pooled, drained, corrected) = Box::pin(futures::future::try_join3(bench.pooled(), bench.drained(), bench.corrected())).await?;
    for (what, is_right, message) in [pooled, drained, corrected].concat() {
        report.check(what, is_right, message);
    }
    Ok(())
}
