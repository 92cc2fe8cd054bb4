//! Tests of the proxy's supervisor from outside: asking for a bootstrap configuration, and running an Envoy.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used, reason = "tests may")]

mod bootstrap;
mod envoy;
mod module;
mod names;
#[path = "../../src/testing/mod.rs"]
mod testing;
