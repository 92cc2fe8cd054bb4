//! Tests of the whole store, with real files, real timers and much data. Unlike unit tests, they call the optimised library.
#![cfg(debug_assertions)] // They need the hooks for faults.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used, reason = "tests may")]

mod encryption;
mod files;
mod group;
mod long_history;
mod older;
mod space;
mod support;
