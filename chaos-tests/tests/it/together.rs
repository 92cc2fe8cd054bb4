//! A few random steps of `chaos together`, with a fixed seed. `make nightly` runs it for an hour.
use std::process::Command;

#[test]
fn no_judge_disagrees_in_fifteen_random_steps() {
    let programs = crate::programs(&["global-cp", "zone-cp", "dataplane", "zone-ingress", "ursactl"]);
    let (Some(_), Some(envoy)) = (programs, ursa_test_kit::envoy::find()) else {
        return;
    };
    let out = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_chaos"));
    command.args(["together", "--seed", "1", "--steps", "15", "--skip-recovery"]);
    let status = command.arg("--envoy").arg(envoy).arg("--out").arg(out.path()).status().unwrap();
    assert!(status.success(), "data and logs are kept in {}", out.keep().display());
}
