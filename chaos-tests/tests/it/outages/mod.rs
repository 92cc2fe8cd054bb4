//! The outage matrix: each outage for HTTP, gRPC and TCP, with real Envoys in two zones that are 80 ms apart.
//!
//! The callers' own results are the truth. For each outage and protocol, the global's figures must agree with them, one alarm must name the cause,
//! `ursactl check` and `ursactl why` must fail with the same words, and a rollout of a change that causes it must be rolled back.
//! Each outage has a service of its own, so one mesh stages many at once.
mod applications;
mod changes;
mod harmless;
pub mod mesh;
mod network;
mod support_bundle;
pub mod verdicts;
