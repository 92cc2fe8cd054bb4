//! The harness for the demo, the chaos scenarios, the benchmarks and the system tests. It starts the built programs, sends them
//! load, and checks their behaviour.
//!
//! The harness reaches the programs only over the network, and does not link their code. Every run produces a report of steps,
//! checks and histograms. A run leaves no process behind, even if it fails.
//!
//! - [`processes`]: processes, waiting, logs, addresses, latency stages
//! - [`mesh`]: a whole mesh of those processes
//! - [`clouds`]: a mesh whose hosts are joined by links with delay, loss and a rate
//! - [`client`]: HTTP/1.1 over TCP, TLS or a unix socket, without retries
//! - [`browser`]: drives the GUI with a real Chromium
//! - [`traffic`]: open-loop load, and probes that time when a change takes effect
//! - [`echo`]: the application behind the sidecars
//! - [`faults`]: single faults of networks, processes, disks and clocks
//! - [`oracles`]: the invariants of histories, logs and resources
//! - [`envoy_admin`]: statistics and configuration of an Envoy
//! - [`rollout`]: waits for a rollout
//! - [`zone_streams`]: the open KDS streams of zones
//! - [`report`], [`times`]: steps, checks and histograms, as a table and as JSON
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

pub mod browser;
pub mod client;
pub mod clouds;
pub mod echo;
pub mod envoy_admin;
pub mod faults;
pub mod mesh;
pub mod oracles;
pub mod processes;
pub mod report;
pub mod rollout;
pub mod times;
pub mod traffic;
pub mod zone_streams;

/// The name of the mesh that runs use.
pub const MESH: &str = "default";
