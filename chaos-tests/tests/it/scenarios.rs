//! The program `chaos`. Its scenarios take minutes each: `make nightly` runs them.
use std::process::Command;

#[test]
fn unknown_scenario_error_suggests_chaos_list() {
    let run = Command::new(env!("CARGO_BIN_EXE_chaos"))
        .args(["run", "nonsense", "--envoy", "/nowhere"])
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&run.stderr);
    assert!(!run.status.success() && text.contains("`chaos list` names them"), "{text}");
}
