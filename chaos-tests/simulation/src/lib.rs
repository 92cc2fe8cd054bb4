//! Deterministic simulation: several nodes of the real store in one process, on simulated time, network and disks. Oracles judge what the
//! nodes and clients did.
//!
//! A run follows entirely from its seed, on any machine: it has one thread and one source of randomness, and nothing reads a clock. So a
//! seed that failed fails again (`same_seed_gives_the_same_trace` in `tests/it/seeds.rs`).
//!
//! | command | what it runs |
//! |---|---|
//! | `make simulate SEED=n` | one seed |
//! | `make simulate-defects` | seeded defects, each of which an oracle must notice at a seed that passes without it |
//! | `make simulate-quiet` | an hour without faults, in which nobody may be elected |
//!
//! CI runs 200 seeds and checks that every kind of fault had an effect in them ([`effects`]). Faults are crashes, partitions, message loss,
//! pauses, torn writes, failing and full disks, lost data folders and membership changes.
//!
//! - [`entropy`]: the source of randomness. [`network`]: carries the calls between the stores. [`disk`]: what the stores write to.
//! - [`world`]: the nodes and their processes. [`clients`], [`watchers`]: users of the stores. [`recorder`]: the responses that clients
//!   got.
//! - [`faults`]: the injected faults. [`effects`]: what they really did. [`oracles`]: the rules. [`run`]: one seed.
//! - [`children`]: many seeds. [`process_pause`]: paused processes.
//!
//! TLS, HTTP/2, sled and real files are not simulated. The tests of the store and the scenarios of `chaos-tests` cover them.
#![cfg(debug_assertions)] // Without them, the store has no hooks for faults.
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

pub mod changes;
pub mod children;
pub mod clients;
pub mod disk;
pub mod effects;
pub mod entropy;
pub mod faults;
pub mod judge;
pub mod network;
pub mod oracles;
pub mod process_pause;
pub mod recorder;
pub mod run;
pub mod trace;
pub mod watchers;
pub mod world;

use std::time::Duration;

use ursa_runtime::lease::Deadline;

/// Waits for simulated time to pass.
pub async fn pause(time: Duration) {
    Deadline::after(time).passed().await;
}

/// Shorthand for `Duration::from_millis`.
pub(crate) fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}
