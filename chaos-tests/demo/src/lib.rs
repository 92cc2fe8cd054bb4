//! The demo: real programs on loopback deliver the policies of a global control plane to Envoys in two zones.
//!
//! [`greet`] starts the mesh for interactive use. With `check`, the demo runs all [`steps`] and writes a report with a verdict.
//! It judges order and results, and only reports times, so that it passes on a busy machine.
//! [`manual`] runs the commands of the manual against the same mesh. The mesh itself is in [`ursa_harness::mesh`].
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]
use anyhow::Context as _;
use ursa_harness::mesh::{DemoMesh, DemoOptions, bring_up, conduct, identity, topology::DemoTopology};

pub mod files;
pub mod greet;
pub mod manual;
pub mod names;
mod resolve;
pub mod shop;
pub mod steps;

/// Runs the demo to its end. Returns whether every check passed. Without the option `check`, no check runs.
///
/// # Errors
/// If the demo cannot start (an address is in use, a program is missing), or the report cannot be written.
pub async fn run(options: DemoOptions) -> anyhow::Result<bool> {
    let demo = DemoMesh::prepare("demo", DemoTopology::with_globals(options.nodes), &options)?;
    if options.check {
        return conduct(demo, &options, all_steps).await;
    }
    greet::run(demo, &options, greet::DemoVariant::Mesh).await.map(|()| true)
}

/// Runs the demo of calls by DNS name. The process must already be in its own network namespace.
///
/// # Errors
/// If the demo cannot start, or the report cannot be written.
pub async fn run_by_name(options: DemoOptions) -> anyhow::Result<bool> {
    names::prepare_network(&options.out)?;
    let mut demo = DemoMesh::prepare("calls by name", DemoTopology::with_globals(1), &options)?;
    demo.places.by_name = true;
    if options.check {
        return conduct(demo, &options, names::act).await;
    }
    greet::run(demo, &options, greet::DemoVariant::Names).await.map(|()| true)
}

/// Runs all steps, in order.
async fn all_steps(demo: &mut DemoMesh) -> anyhow::Result<()> {
    bring_up::run(demo).await.context("step 1")?;
    identity::run(demo).await.context("step 2")?;
    let secrets = steps::secrets::SecretsToScan::write(demo).await.context("secrets")?;
    steps::canary::run(demo).await.context("step 3")?;
    steps::limit::run(demo).await.context("the rate limit")?;
    steps::faults::run(demo).await.context("fault injection")?;
    steps::propagation::run(demo).await.context("step 4")?;
    steps::traffic::run(demo).await.context("traffic")?;
    steps::survive::run(demo).await?;
    secrets.search(demo).await?;
    names::run_as_step(demo).await
}
