//! What the tests of all crates share.

pub mod links;
pub mod workloads;
