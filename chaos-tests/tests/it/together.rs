//! Short runs of `chaos together` and `chaos stress`. `make nightly` runs them at length.
use std::process::Command;

fn chaos(arguments: &[&str]) {
    let programs = crate::programs(&["global-cp", "zone-cp", "dataplane", "zone-ingress", "ursactl"]);
    let (Some(_), Some(envoy)) = (programs, ursa_test_kit::envoy::find()) else {
        return;
    };
    let out = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_chaos"));
    command.args(arguments).arg("--envoy").arg(envoy).arg("--out").arg(out.path());
    assert!(
        command.status().unwrap().success(),
        "data and logs are kept in {}",
        out.keep().display()
    );
}

#[test]
fn all_oracles_pass_in_fifteen_random_steps() {
    chaos(&["together", "--seed", "1", "--steps", "15", "--skip-recovery"]);
}

#[test]
fn mesh_adds_no_load_to_a_service_that_sheds_it() {
    chaos(&["stress", "--disturbance=load-shedding", "--layout=one-zone", "--zones=up"]);
}
