//! Runs the checks of `bench scale growth`: the cost of a single change must not grow with the zone. They compare counts and memory, never times. Needs the
//! built programs.
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use ursa_test_kit::network;

#[test]
fn change_costs_as_much_with_forty_proxies_as_with_four_hundred() {
    network::isolate();
    let dir = tempfile::tempdir().unwrap();
    let run = Command::new(Path::new(env!("CARGO_BIN_EXE_bench")))
        .args(["scale", "growth", "--quick", "--out"])
        .arg(dir.path())
        .envs(ursa_test_kit::envoy::find().map(|envoy| ("ENVOY_BIN", envoy)))
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&run.stdout).into_owned() + &String::from_utf8_lossy(&run.stderr);
    assert!(run.status.success(), "{said}");
    let report: Value = serde_json::from_slice(&std::fs::read(dir.path().join("scale-growth.json")).unwrap()).unwrap();
    let large = &report["about"]["with 400 proxies"];
    assert_eq!(
        (large["endpoint"]["proxies"].as_u64(), large["policy"]["proxies"].as_u64()),
        (Some(10), Some(1)),
        "{report}"
    );
}
