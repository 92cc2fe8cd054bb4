//! Runs a short write benchmark, through the API and inside the store, and checks that no call fails. The measured figures do not matter here. Needs
//! the built programs.
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use ursa_test_kit::network;

#[test]
fn short_benchmark_run_counts_writes_without_failures() {
    network::isolate();
    let dir = tempfile::tempdir().unwrap();
    let program = Path::new(env!("CARGO_BIN_EXE_bench"));
    let run = Command::new(program)
        .args([
            "store",
            "--parts",
            "writes",
            "--clients",
            "4",
            "--seconds",
            "1",
            "--rounds",
            "1",
            "--no-peer",
            "--out",
        ])
        .arg(dir.path())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&run.stdout).into_owned() + &String::from_utf8_lossy(&run.stderr);
    assert!(run.status.success(), "{said}");
    let report: Value = serde_json::from_slice(&std::fs::read(dir.path().join("store.json")).unwrap()).unwrap();
    let text = report.to_string();
    for system in ["ursa", "store"] {
        let part = find(&report, system).unwrap_or_else(|| panic!("no {system} in {text}"));
        assert!(part["writes"].as_u64() > Some(0) && part["failed"].as_u64() == Some(0), "{part}");
        let cpu = part["cpu_us_per_write"].as_f64().unwrap();
        assert!(cpu > 0.0, "{part}");
    }
}

/// Finds the measurements of a system anywhere in the report.
fn find<'a>(report: &'a Value, system: &str) -> Option<&'a Value> {
    match report {
        Value::Object(fields) => match fields.get("systems").and_then(|systems| systems.get(system)) {
            Some(found) => Some(found),
            None => fields.values().find_map(|value| find(value, system)),
        },
        Value::Array(items) => items.iter().find_map(|value| find(value, system)),
        _ => None,
    }
}
