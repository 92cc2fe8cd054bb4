//! The benchmarks. `docs/reference/benchmarks.md` has their results.
//!
//! - [`store`]: the store's speed, compared with the bare disk and etcd
//! - [`scale`]: thousands of simulated sidecars and zones, and what they cost a control plane
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

pub mod scale;
pub mod store;
