//! Tests that a zone remembers who has called whom when it loses its history of calls, as it does with each Pod in Kubernetes, and that
//! a rollout which then refuses them is rolled back. Needs the built programs and Envoy.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use axum::Router;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use ursa_bench::scale::federation::MultiZoneDeployment;
use ursa_bench::scale::process::{BenchControlPlane, IDENTITY, identity, put};
use ursa_bench::scale::topology::dataplane;
use ursa_harness::client::{HttpTarget, TestHttpClient, TimedResponse};
use ursa_harness::mesh::topology::port;
use ursa_harness::processes::{PollOutcome, wait_through};
use ursa_harness::rollout::ROLLOUTS;
use ursa_test_kit::{network, patience};

const SOON: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CALLER: &str = "spiffe://default.east.mesh.local/workload/svc-1";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suggestions_keep_their_callers_when_the_zone_loses_its_history() {
    network::isolate();
    let Some(envoy) = ursa_test_kit::envoy::find() else { return };
    let bin = Path::new(env!("CARGO_BIN_EXE_bench")).parent().unwrap();
    let dir = tempfile::tempdir().unwrap();
    if let Err(error) = Box::pin(scenario(dir.path(), bin, &envoy)).await {
        panic!("{error:?}\nlogs are kept in {}", dir.keep().display());
    }
}

/// Waits until the response to a GET request is accepted, and returns it.
async fn wait_for(api: &TestHttpClient, path: &str, is_accepted: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
    let check = async || {
        let found = api.get_json(path).await?;
        Ok(PollOutcome::when(is_accepted(&found), found.clone(), || found.to_string()))
    };
    Ok(wait_through(path, patience::scaled(SOON), POLL_INTERVAL, check).await?.0)
}

/// Waits until the zone has answered, and returns the suggested permissions.
async fn suggested(global: &TestHttpClient, window: &str, is_accepted: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
    let path = format!("/meshes/default/_suggestions/permissions?window={window}");
    let is_complete = |found: &Value| found["missing"] == json!([]) && found["skipped"] == json!([]) && found["seconds"] != 0;
    wait_for(global, &path, |found| is_complete(found) && is_accepted(found)).await
}

fn has_caller(suggested: &Value) -> bool {
    suggested["items"][0]["resource"]["spec"]["rules"][0]["default"]["allow"][0]["spiffeID"]["value"] == CALLER
}

fn has_outside_caller(suggested: &Value) -> bool {
    suggested["outside"].as_array().is_some_and(|ports| !ports.is_empty())
}

/// Waits for the zone's next write. Nothing but its callers changes.
async fn wait_for_write(zone_cp: &BenchControlPlane) -> anyhow::Result<()> {
    let revision = zone_cp.api().get_json("/cluster").await?["revision"].as_u64();
    wait_for(zone_cp.api(), "/cluster", |cluster| cluster["revision"].as_u64() > revision)
        .await
        .map(drop)
}

/// Starts the stopped zone again without its local database, and checks that it has no calls left.
async fn start_without_history(zone_cp: &BenchControlPlane) -> anyhow::Result<()> {
    std::fs::remove_dir_all(zone_cp.data_dir().join("local"))?;
    zone_cp.start_again().await?;
    let traffic = zone_cp.api().get_json("/traffic?window=7d").await?;
    ensure!(traffic["total"]["calls"] == 0, "{traffic}");
    Ok(())
}

/// Starts a rollout of these changes, and calls an address from the start of the bake time. Returns the message of the rollback.
async fn rolled_back(global: &TestHttpClient, name: &str, mut request: Value, address: SocketAddr) -> anyhow::Result<String> {
    (request["name"], request["waves"], request["bake"]) = (json!(name), json!("east"), json!("5m"));
    global.post(ROLLOUTS, &request).await?.success()?;
    let path = format!("{ROLLOUTS}/{name}");
    wait_for(global, &path, |rollout| rollout["status"]["watchedSince"].is_string()).await?;
    let check = async || {
        drop(TestHttpClient::new(HttpTarget::Tcp(address)).get("/").await);
        let status = global.get_json(&path).await?["status"].take();
        Ok(PollOutcome::when(status["phase"] == "TakenBack", status["message"].clone(), || {
            status.to_string()
        }))
    };
    let (message, _) = wait_through("the rollback", patience::scaled(SOON), POLL_INTERVAL, check).await?;
    Ok(message.as_str().unwrap_or_default().to_owned())
}

async fn scenario(dir: &Path, bin: &Path, envoy: &Path) -> anyhow::Result<()> {
    let mut federation = MultiZoneDeployment::start(bin, dir, crate::address()).await?;
    let global = federation.global.api().clone();
    put(&global, "/meshes/default", &json!({"type": "Mesh", "name": "default"})).await?;
    put(&global, &format!("/meshes/default/meshidentities/{IDENTITY}"), &identity()).await?;
    let everybody = json!({"allow": [{"spiffeID": {"type": "Prefix", "value": "spiffe://default.east.mesh.local/"}}]});
    for (kind, path, default) in [
        ("MeshTLS", "meshtlses", json!({"mode": "Permissive"})),
        ("MeshTrafficPermission", "meshtrafficpermissions", everybody),
    ] {
        let policy = json!({"type": kind, "mesh": "default", "name": "open", "spec": {"rules": [{"default": default}]}});
        put(&global, &format!("/meshes/default/{path}/open"), &policy).await?;
    }
    let zone_cp = federation.zone("east", json!({})).await?;
    zone_cp.wait_for_mesh().await?;

    let ip = zone_cp.ip;
    let application = tokio::net::TcpListener::bind((ip, port::APPLICATION)).await?;
    let mut tasks = JoinSet::new();
    tasks.spawn(async { axum::serve(application, Router::new().fallback(async || "ok")).await });
    let [mut server, mut client] = [("server", 0, &[][..]), ("client", 1, &[0][..])].map(|(name, service, calls)| {
        let mut proxy = dataplane("east", name, 0, service, Some(calls));
        proxy["networking"]["address"] = json!(ip);
        proxy
    });
    server["networking"]["inbound"][0]["serviceAddress"] = json!(ip);
    client["networking"]["inbound"] = json!([]);
    client["networking"]["outbound"][0]["address"] = json!(ip);
    for (name, proxy, readiness) in [("server", server, port::READINESS), ("client", client, port::READINESS + 1)] {
        zone_cp.fleet().start(zone_cp.sidecar(&proxy, readiness, bin, envoy).await?)?;
        zone_cp.fleet().wait_ready(name, patience::scaled(SOON)).await?;
    }
    let call = async |port: u16| {
        let once = async || {
            Ok(PollOutcome::Ready(
                TestHttpClient::new(HttpTarget::Tcp((ip, port).into()))
                    .get("/")
                    .await
                    .and_then(TimedResponse::success)?,
            ))
        };
        wait_through("a call works", patience::scaled(SOON), POLL_INTERVAL, once)
            .await
            .map(drop)
    };
    let has_calls = |traffic: &Value| traffic["total"]["calls"].as_u64() > traffic["total"]["failed"].as_u64();

    // A killed zone has what its periodic writes have stored.
    call(port::OUTBOUND).await?;
    wait_for(zone_cp.api(), "/traffic?from=svc-1", has_calls).await?;
    ensure!(!has_outside_caller(&suggested(&global, "7d", has_caller).await?));
    wait_for_write(&zone_cp).await?;
    zone_cp.kill().await?;
    start_without_history(&zone_cp).await?;
    suggested(&global, "7d", has_caller).await?;

    // A zone that stops in order loses nothing.
    call(port::INBOUND).await?;
    let before = suggested(&global, "7d", has_outside_caller).await?;
    zone_cp.stop().await?;
    start_without_history(&zone_cp).await?;
    let after = suggested(&global, "7d", |found| has_caller(found) && has_outside_caller(found)).await?;
    ensure!(after["seconds"].as_u64() >= before["seconds"].as_u64(), "{before}, then {after}");

    // The call of the caller without a sidecar leaves a short window. Timeouts rest only on the lost history.
    suggested(&global, "2s", |found| !has_outside_caller(found)).await?;
    let timeouts = global.get_json("/meshes/default/_suggestions/timeouts").await?;
    ensure!(timeouts["items"] == json!([]) && timeouts["skipped"] == json!([]), "{timeouts}");

    // No call has been made since the restart, so the rollout has no baseline.
    let denial = json!({"delete": [{"type": "MeshTrafficPermission", "mesh": "default", "name": "open"}]});
    let message = rolled_back(&global, "deny", denial, (ip, port::OUTBOUND).into()).await?;
    let reason = "calls from svc-1 in east to svc-0:http in east were refused";
    ensure!(message.contains(reason) && message.ends_with("changed who may call"), "{message}");
    let strict = json!({"delete": [{"type": "MeshTLS", "mesh": "default", "name": "open"}]});
    let message = rolled_back(&global, "strict", strict, (ip, port::INBOUND).into()).await?;
    ensure!(
        message.contains("connections to svc-0:http in east failed the TLS handshake"),
        "{message}"
    );
    Ok(())
}
