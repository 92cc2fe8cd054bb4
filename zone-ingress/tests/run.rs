//! Runs `zone-ingress` as a process against a control plane over real TLS. The last test uses a real Envoy.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used, reason = "tests may")]

#[path = "../../shared/proxy/src/testing/mod.rs"]
mod testing;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use testing::{CannedReply, FakeControlPlane, RunningProgram, get, static_bootstrap};
use ursa_runtime::TaskGroup;
use ursa_test_kit::{network, wait};

const BINARY: &str = env!("CARGO_BIN_EXE_zone-ingress");

#[tokio::test]
async fn missing_address_flag_exits_with_an_explanation() {
    let dir = tempfile::tempdir().unwrap();
    let mut program = RunningProgram::start(BINARY, dir.path(), &["run".into()], &[]);
    assert_eq!(program.ended().await.code(), Some(1));
    assert!(program.output().contains("--address is needed"), "{}", program.output());
}

#[tokio::test]
async fn missing_token_error_suggests_the_token_command() {
    let (dir, tasks, ready) = (tempfile::tempdir().unwrap(), TaskGroup::new(), network::next_address());
    let reply = CannedReply::new(422, "Dataplane Token is required");
    let cp = FakeControlPlane::start(&tasks, &dir.path().join("tls"), [reply]).await;
    let version = "echo 'envoy  version: abc/1.40.0/Clean/RELEASE/BoringSSL'";
    let envoy = testing::script(dir.path(), "fake-envoy", version);
    let arguments = [
        "run".into(),
        "--address=127.0.1.2".into(),
        format!("--cp-address={}", cp.url),
        format!("--ca-cert-file={}", cp.ca_file.display()),
        format!("--readiness-port={}", ready.port()),
        format!("--envoy={}", envoy.display()),
    ];
    let mut program = RunningProgram::start(BINARY, dir.path(), &arguments, &[]);
    assert_eq!(program.ended().await.code(), Some(1));
    let command = "ursactl token dataplane --mesh default --name zone-ingress --workload zone-ingress \
                   --tag kuma.io/listener-zoneingress=enabled";
    assert!(program.output().contains(command), "{}", program.output());
}

#[tokio::test]
async fn ingress_starts_and_sends_its_advertised_address() {
    let Some(envoy) = ursa_test_kit::envoy::find() else {
        return;
    };
    let (dir, tasks, ready, listen) = (
        tempfile::tempdir().unwrap(),
        TaskGroup::new(),
        network::next_address(),
        network::next_address(),
    );
    let work_dir = dir.path().join("w");
    let socket = work_dir.join("kuma-envoy-admin.sock");
    let reply = CannedReply::bootstrap(&static_bootstrap(&socket, listen, listen));
    let cp = FakeControlPlane::start(&tasks, &dir.path().join("tls"), [reply]).await;
    let config = dir.path().join("config.yaml");
    let text = format!(
        "address: 127.0.1.2\negress_port: 10002\nproxy:\n  control_plane: {{addresses: [\"{}\"], ca_cert_file: {}}}\n  drain: {{quiet: 50ms}}\n",
        cp.url,
        cp.ca_file.display()
    );
    std::fs::write(&config, text).unwrap();
    let arguments = [
        "run".into(),
        format!("--config={}", config.display()),
        "--advertised-address=lb.east.example".into(),
        "--advertised-port=443".into(),
        format!("--work-dir={}", work_dir.display()),
        format!("--readiness-port={}", ready.port()),
        format!("--envoy={}", envoy.display()),
    ];
    let mut program = RunningProgram::start(BINARY, dir.path(), &arguments, &[("URSA_PROXY__ENVOY__CONCURRENCY", "1")]);
    wait::until("ready", async || {
        get(ready, "/ready").await.is_ok_and(|answer| answer.starts_with("HTTP/1.1 200"))
    })
    .await;
    let (_, body) = cp.requests().remove(0);
    assert_eq!(body["dynamicMetadata"]["ursa.io/advertised-address"], "lb.east.example");
    assert_eq!(body["dynamicMetadata"]["ursa.io/advertised-port"], "443");
    assert_eq!(
        (&body["mesh"], &body["name"], &body["proxyType"]),
        (&"default".into(), &"zone-ingress".into(), &"dataplane".into())
    );
    let resource: Value = serde_json::from_str(body["dataplaneResource"].as_str().unwrap()).unwrap();
    assert_eq!(resource["networking"]["listeners"][1]["type"], "ZoneEgress");
    kill(Pid::from_raw(program.pid()), Signal::SIGTERM).unwrap();
    assert_eq!(program.ended().await.code(), Some(0), "{}", program.output());
    assert!(program.output().contains("drained: nobody is connected"), "{}", program.output());
}
