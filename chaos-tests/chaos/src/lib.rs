//! The chaos suite.
//!
//! - [`scenarios`]: faults under load, on the mesh of [`ursa_harness::mesh`]
//! - [`check`]: checks of a running installation from outside
//! - [`differential`]: the same calls of real programs, with the mesh and without
//! - [`outages`]: calls while control planes are down, and applications, machines and proxies fail meanwhile
//! - [`stress`]: a chain of busy services under disturbances, with the mesh and without
//! - [`together`]: random steps that mix the features, with judges that compare real calls with a model
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

pub mod check;
mod choices;
pub mod differential;
pub mod outages;
pub mod scenarios;
pub mod stress;
pub mod together;

/// Runs `work` in a new network namespace. Only a thread other than the main one can enter it, and the threads of its runtime inherit it.
fn isolated(work: impl AsyncFnOnce() -> anyhow::Result<bool> + Send) -> anyhow::Result<bool> {
    let isolated = || {
        ursa_test_kit::network::isolate();
        tokio::runtime::Runtime::new()?.block_on(Box::pin(work()))
    };
    std::thread::scope(|scope| scope.spawn(isolated).join()).map_err(|_| anyhow::anyhow!("the run has panicked"))?
}
