//! Tests that run `global-cp` as real processes, alone and as a group of three. The module `nodes` starts them.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used, reason = "tests may")]

mod alarms;
mod backup;
mod cluster;
mod encryption;
mod events;
mod failover;
mod full_disk;
mod history;
mod members;
mod nodes;
#[path = "../../../shared/runtime/src/testing/openmetrics.rs"]
mod openmetrics;
mod operator;
mod pki;
mod questions;
#[path = "../../../shared/store/src/testing/scanner.rs"]
mod scanner;
