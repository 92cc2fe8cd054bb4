//! Tests that the deliberate defects, which check that the simulation finds bugs, are compiled only into builds that enable them.
use std::process::Command;

use ursa_store::defects;

/// Features of the store in a build with these arguments, as cargo resolves them.
fn features(args: &[&str]) -> Vec<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--prefix", "none", "--format", "{p}|{f}|", "--offline", "--locked"])
        .args(args)
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).unwrap();
    let stores = text.lines().filter(|line| line.starts_with("ursa-store "));
    let features = stores
        .filter_map(|line| line.split('|').nth(1))
        .flat_map(|features| features.split(','));
    features.map(str::to_owned).collect()
}

#[test]
fn defects_feature_is_off_by_default() {
    let normal = features(&["--workspace"]);
    assert!(!normal.iter().any(|feature| feature == "defects"), "{normal:?}");
    let asked = features(&["-p", "ursa-simulation", "--features", "defects"]);
    assert!(asked.iter().any(|feature| feature == "defects"), "{asked:?}");
}

#[test]
fn enabling_a_defect_needs_the_defects_feature() {
    assert_eq!(defects::COMPILED, cfg!(feature = "defects"));
    let run = Command::new(env!("CARGO_BIN_EXE_simulate"))
        .args(["one", "--seed", "1", "--seconds", "1", "--json", "--defect", "vote-forgotten"])
        .output()
        .unwrap();
    // The program was asked to enable a deliberate defect. If the defects are not compiled in, it exits with an error and prints nothing on
    // stdout. Otherwise it prints a report.
    assert_eq!(run.stdout.is_empty(), !defects::COMPILED);
    let text = String::from_utf8_lossy(&run.stderr);
    assert_eq!(text.contains("built without defects"), !defects::COMPILED, "{text}");
}
