//! Tests of the kit's links and workloads, over real sockets.
#![allow(clippy::disallowed_methods, clippy::unwrap_used, reason = "tests may")]

mod links;
mod workloads;
