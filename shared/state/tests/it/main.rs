//! Tests of the state's public interface: random changesets against a simple model, and the cost of history.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used, reason = "tests may")]

mod history_cost;
mod state;
