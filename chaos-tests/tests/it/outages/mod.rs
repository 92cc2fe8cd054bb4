//! The outage matrix: each outage for HTTP, gRPC and TCP, with real Envoys in two zones that are 80 ms apart.
//!
//! The callers' own results are the reference. Each outage has its own service, so one mesh can stage many at once. For each
//! outage and protocol:
//! - The figures of the global control plane must agree with the callers' results.
//! - One alarm must name the cause.
//! - `ursactl check` and `ursactl why` must fail with the same text as the alarm.
//! - A rollout of a change that causes the outage must be rolled back.
mod applications;
mod changes;
mod databases;
mod harmless;
pub mod mesh;
mod network;
mod nightly;
mod notifications;
mod outside;
mod support_bundle;
mod tap;
pub mod verdicts;
