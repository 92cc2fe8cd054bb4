//! Integration tests of zone sync. `convergence` tests both ends of a stream as state machines without I/O. `grpc` tests them over real
//! gRPC and TLS.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used, reason = "tests may")]

mod convergence;
mod grpc;
#[path = "../../src/testing.rs"]
mod testing;
