//! Plans and rollouts with real control planes and Envoys in three zones. Needs the built programs and Envoy.

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value, json};
use ursa_bench::scale::rollouts::{mesh::RolloutBenchMesh, policies};
use ursa_harness::client::TestHttpClient;
use ursa_harness::processes::{PollOutcome, wait_through};
use ursa_harness::rollout::{ROLLOUTS, settled};
use ursa_test_kit::{network, patience};

const SOON: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollout_proceeds_in_waves_and_rolls_back_a_bad_change() {
    network::isolate();
    let Some(envoy) = ursa_test_kit::envoy::find() else { return };
    let bin = Path::new(env!("CARGO_BIN_EXE_bench")).parent().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let scenario = async {
        let mesh = Box::pin(RolloutBenchMesh::start(bin, dir.path(), &envoy, crate::address(), 1)).await?;
        waves(&mesh).await?;
        taken_back(&mesh).await
    };
    if let Err(error) = Box::pin(scenario).await {
        panic!("{error:?}\nlogs are kept in {}", dir.keep().display());
    }
}

/// Builds a route policy that sets a request header to `value`. The header shows which version of the policy a call used.
fn version(value: &str) -> Value {
    let (_, mut route) = policies::good(1, 0);
    route["spec"]["to"][0]["rules"][0]["default"]["filters"][0]["requestHeaderModifier"]["set"][0]["value"] = json!(value);
    route
}

/// Waits until the calls in the three zones carry the `wanted` versions in their `x-team` header.
async fn zones_have(mesh: &RolloutBenchMesh, wanted: [&str; 3]) -> anyhow::Result<()> {
    let look = async || {
        let mut found = Vec::new();
        for call in mesh.calls() {
            found.push(TestHttpClient::new(call.target).get_json("/").await?["headers"]["x-team"].take());
        }
        Ok(PollOutcome::when(found == wanted, (), || format!("{found:?}")))
    };
    wait_through(&format!("the zones have {wanted:?}"), patience::scaled(SOON), POLL_INTERVAL, look)
        .await
        .map(drop)
}

async fn waves(mesh: &RolloutBenchMesh) -> anyhow::Result<()> {
    let api = mesh.global();
    api.post("/changesets?wait=55s", &version("old")).await?.success()?;
    let plan = api
        .post("/changesets?plan=true", &version("new"))
        .await?
        .success()?
        .json::<Value>()?["plan"]
        .take();
    for zone in (0..3).map(|at| &plan["zones"][at]) {
        let (group, field) = (&zone["groups"][0], &zone["groups"][0]["resources"][0]["fields"][0]);
        ensure!(
            zone["changed"] == 1 && zone["proxies"] == 2 && group["proxies"] == json!(["svc-1-0"]),
            "{plan}"
        );
        ensure!(
            group["resourceCount"] == 1 && field["before"] == "\"old\"" && field["after"] == "\"new\"",
            "{plan}"
        );
    }
    // The hash of the caller's name puts it at position 41 of 100. So a rollout wave of 99 % includes the caller, and a wave of 1 % does
    // not.
    let request =
        json!({"name": "r", "waves": "east,west 1%; east 99%; west", "bake": "1h", "put": [version("new")], "plan": plan["hash"]});
    api.post(&format!("{ROLLOUTS}?wait=55s"), &request).await?.success()?;
    let steer = async |action: &str| anyhow::Ok(api.post(&format!("{ROLLOUTS}/r/{action}"), &Value::Null).await?.success()?);
    zones_have(mesh, ["old", "old", "old"]).await?;
    steer("_promote").await?;
    // Calls in zone west must still use the old policy. The zone has received the new version too, but the rollout has not reached its
    // caller yet.
    zones_have(mesh, ["new", "old", "old"]).await?;
    steer("_promote").await?;
    zones_have(mesh, ["new", "new", "old"]).await?;
    steer("_abort").await?;
    zones_have(mesh, ["old", "old", "old"]).await
}

async fn taken_back(mesh: &RolloutBenchMesh) -> anyhow::Result<()> {
    let (api, _loads) = (mesh.global(), mesh.load(patience::scaled(SOON)));
    // Test both kinds of check that can stop a rollout. The first bad policy denies calls, which the checks on calls detect. The second
    // produces a configuration that Envoy rejects, which the checks on proxies detect.
    for (number, reason) in [
        (2, "in west were refused"),
        (7, "Envoy refused the configuration of svc-0-0 in west"),
    ] {
        mesh.is_well(0).await?;
        let request = json!({"name": "r", "waves": "west", "bake": "59s", "ignore": ["slow"], "put": [policies::bad(number, 0).1]});
        api.post(ROLLOUTS, &request).await?.success()?;
        let status = settled(api, "r", patience::scaled(SOON)).await?;
        ensure!(
            status["phase"] == "TakenBack" && status["message"].to_string().contains(reason),
            "{status}"
        );
    }
    mesh.is_well(0).await?;
    // Turn off the checks for latency and call volume, so that a busy machine cannot make this rollout fail.
    let request = json!({"name": "r", "waves": "rest", "bake": "5s", "minCalls": 1, "ignore": ["slow", "volume"], "put": [version("new")]});
    api.post(ROLLOUTS, &request).await?.success()?;
    let status = settled(api, "r", patience::scaled(SOON)).await?;
    ensure!(status["phase"] == "Succeeded", "{status}");
    zones_have(mesh, ["new", "new", "new"]).await
}
