//! The benchmarks. `docs/reference/benchmarks.md` has their results.
//!
//! - [`store`]: the store's speed, compared with the bare disk and etcd
//! - [`scale`]: the CPU time and memory that a control plane needs for thousands of simulated sidecars and zones
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

pub mod scale;
pub mod store;
