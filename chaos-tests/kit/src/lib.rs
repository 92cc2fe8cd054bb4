//! Test helpers for all crates. This crate depends on no other crate of Ursa, so every crate's tests can use it.
//!
//! - [`network`]: a network namespace for each test, in which fixed loopback addresses and ports are free.
//! - [`wait`]: waits for a condition, and reports the last state when it gives up.
//! - [`patience`]: the deadlines, which the environment variable `SLACK` scales.
//! - [`envoy`], [`kuma`] and [`programs`]: find Envoy, Kuma and Ursa's own programs, or [`skip`] the test.
//! - [`at_rest`]: the two assertions with which every test with real Envoys ends.
//! - [`cluster`]: meshes, namespaces and waits for tests in a Kubernetes cluster.
//! - [`links`]: network links with delay, loss and NAT.
//! - [`redirected`]: redirects a workload's outgoing connections to its sidecar, so that it can call services by DNS name. The sidecar
//!   needs no separate user ID for this.
//! - [`webhook`]: records the notifications that a program sends.
//! - [`workloads`]: servers and clients for HTTP, gRPC and TCP.
//!
//! The functions panic when they fail, because a panic fails the test.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the bans are for product code; tests poll, spawn tasks and read the real clock"
)]
use std::io::Write;

pub mod at_rest;
pub mod cluster;
pub mod envoy;
pub mod kuma;
pub mod links;
pub mod network;
pub mod patience;
pub mod programs;
pub mod redirected;
pub mod wait;
pub mod webhook;
pub mod workloads;

/// Reports that the calling test is skipped, and why. The caller then returns from the test.
///
/// # Panics
/// Unless `ALLOW_SKIPS=1` is set, because cargo counts a test that returns as passed. `make test` sets it, and lists the skipped tests.
/// Always panics if `CI` is set.
#[track_caller]
pub fn skip(reason: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    assert!(std::env::var_os("CI").is_none(), "{test} must not be skipped in CI: {reason}");
    assert!(
        std::env::var_os("ALLOW_SKIPS").is_some_and(|value| value == "1"),
        "{test} cannot run here: {reason}\nTo skip such tests, run `make test`, or set ALLOW_SKIPS=1"
    );
    // Write to stderr directly. `cargo test` captures `eprintln!`, and hides the captured output of a test that passes.
    let _ = std::io::stderr().write_all(format!("SKIPPED test {test}: {reason}\n").as_bytes());
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    #[test]
    fn skip_fails_unless_it_is_allowed_outside_of_ci() {
        const NAME: &str = "tests::skip_fails_unless_it_is_allowed_outside_of_ci";
        if std::env::var_os("IS_CHILD").is_some() {
            return super::skip("no reason");
        }
        for (variables, passes, text) in [
            (&[][..], false, "set ALLOW_SKIPS=1"),
            (&["ALLOW_SKIPS"][..], true, "SKIPPED test "),
            (&["ALLOW_SKIPS", "CI"][..], false, "must not be skipped in CI"),
        ] {
            let mut child = Command::new(std::env::current_exe().unwrap());
            child.args(["--exact", NAME, "--nocapture"]).env("IS_CHILD", "1");
            child.env_remove("CI").env_remove("ALLOW_SKIPS");
            let output = child.envs(variables.iter().map(|name| (name, "1"))).output().unwrap();
            assert_eq!(output.status.success(), passes, "{output:?}");
            assert!(String::from_utf8_lossy(&output.stderr).contains(text), "{output:?}");
        }
    }
}
