//! Tests of the conversion, from the texts of the input to the texts of the output.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used, reason = "tests may")]

mod access;
mod files;
mod forms;
mod outcome;
mod patches;
mod policies;
mod protections;
mod unrendered;
