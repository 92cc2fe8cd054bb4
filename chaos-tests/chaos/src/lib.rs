//! The chaos suite.
//!
//! - [`scenarios`]: faults under load, on the mesh of [`ursa_harness::mesh`]
//! - [`check`]: checks of a running installation from outside
//! - [`together`]: random steps that mix the features, with judges that compare real calls with a model
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

pub mod check;
pub mod scenarios;
pub mod together;
