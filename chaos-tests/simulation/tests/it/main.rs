//! The simulation tests that CI runs.
#![cfg(debug_assertions)]
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used, reason = "tests may")]

mod normal;
mod seeds;
