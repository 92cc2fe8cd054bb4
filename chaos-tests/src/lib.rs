//! The demo, and whole-system tests with the built programs (`global-cp`, `zone-cp`, `dataplane`, `zone-ingress`, `echo-workload`) and a real Envoy.
//!
//! The programs are reached only over the network: nothing here links them. Every scenario produces a report of steps, checks and histograms, and
//! leaves no process behind, whatever happened.
//!
//! - [`harness`]: processes, waiting, logs, addresses, latency stages
//! - [`client`]: HTTP/1.1 over TCP, TLS or a unix socket, without retries
//! - [`browser`]: drives the GUI with a real Chromium
//! - [`traffic`]: open-loop load, and probes that time when a change takes effect
//! - [`echo`]: the application behind the sidecars
//! - [`faults`]: single faults of networks, processes, disks and clocks
//! - [`oracles`]: the invariants of histories, logs and resources
//! - [`envoy_admin`]: statistics and configuration of an Envoy
//! - [`rollout`]: waits for a rollout
//! - [`report`]: steps, checks and histograms, as a table and as JSON
//! - [`demo`]: the demo
//! - [`chaos`]: scenarios of faults under load
//! - [`check`]: checks of a running installation from outside
//! - [`bench`]: the store's speed, compared with the bare disk and etcd
//! - [`scale`]: thousands of simulated sidecars and zones, and what they cost a control plane
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

pub mod bench;
pub mod browser;
pub mod chaos;
pub mod check;
pub mod client;
pub mod demo;
pub mod echo;
pub mod envoy_admin;
pub mod faults;
pub mod harness;
pub mod oracles;
pub mod report;
pub mod rollout;
pub mod scale;
pub mod traffic;
