//! Certificates from a real Vault and a real SPIRE, in three zones with real Envoys. `make test-providers` runs these tests.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use ursa_bench::scale::process::put;
use ursa_bench::scale::rollouts::mesh::{BenchMeshOptions, RolloutBenchMesh};
use ursa_harness::client::TestHttpClient;
use ursa_harness::processes::{PollOutcome, wait_through};
use ursa_harness::traffic::load::LoadGenerator;
use ursa_test_kit::{network, patience};

mod spire;
mod vault;

const SOON: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Runs a scenario in a new folder. The folder is kept if the scenario fails.
async fn in_folder(scenario: impl AsyncFnOnce(&Path) -> anyhow::Result<()>) {
    network::isolate();
    let dir = tempfile::tempdir().unwrap();
    if let Err(error) = Box::pin(scenario(dir.path())).await {
        panic!("{error:?}\nlogs are kept in {}", dir.keep().display());
    }
}

async fn start(dir: &Path, extras: BenchMeshOptions) -> anyhow::Result<RolloutBenchMesh> {
    let envoy = ursa_test_kit::envoy::find().context("this test needs Envoy")?;
    let bin = Path::new(env!("CARGO_BIN_EXE_bench")).parent().unwrap();
    Box::pin(RolloutBenchMesh::start_with(bin, dir, &envoy, crate::address(), 1, extras)).await
}

/// Runs a command in `dir`, and returns its output. The command is split at spaces, so no argument may contain one.
fn run(dir: &Path, command: &str) -> anyhow::Result<Vec<u8>> {
    let (program, arguments) = command.split_once(' ').unwrap();
    let output = Command::new(program).args(arguments.split(' ')).current_dir(dir).output();
    let output = output.with_context(|| format!("{program} must be on the PATH"))?;
    ensure!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(output.stdout)
}

/// Stores a MeshIdentity that selects all proxies. It wins over the mesh's existing MeshIdentity, because its name sorts first.
async fn put_identity(mesh: &RolloutBenchMesh, mut spec: Value) -> anyhow::Result<()> {
    spec["selector"] = json!({"dataplane": {"matchLabels": {}}});
    let identity = json!({"type": "MeshIdentity", "mesh": "default", "name": "company", "spec": spec});
    put(mesh.global(), "/meshes/default/meshidentities/company", &identity)
        .await
        .map(drop)
}

/// Waits until the test call in every zone returns this HTTP status.
async fn calls_get(mesh: &RolloutBenchMesh, status: u16) -> anyhow::Result<()> {
    for call in mesh.calls() {
        let look = async || {
            let answer = TestHttpClient::new(call.target.clone()).get("/").await?;
            Ok(PollOutcome::when(answer.status == status, (), || answer.text()))
        };
        wait_through(&format!("a call gets {status}"), patience::scaled(SOON), POLL_INTERVAL, look).await?;
    }
    Ok(())
}

async fn none_failed(loads: Vec<LoadGenerator>) -> anyhow::Result<()> {
    for load in loads {
        let outcome = load.stop().await;
        ensure!(outcome.ok > 0 && outcome.failed == 0, "{:?}", outcome.failures);
    }
    Ok(())
}
