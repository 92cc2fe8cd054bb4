//! Tests of a zone in a real Kubernetes cluster. `make test-kubernetes CHECKS=zone` runs them through `chaos-tests/cluster/run.sh`.
//!
//! Each test is ignored, because `make test` has no cluster. The path of its module says when the script runs it:
//!
//! | module | when |
//! |---|---|
//! | `installation` | before and after all others |
//! | `disruptive` | one at a time, after the others; its tests use `KubeTestCluster::exclusive` |
//! | `nightly` | only if `TEST` names it |
//! | any other | side by side; its tests use `KubeTestCluster::shared` |
#![allow(clippy::disallowed_methods, clippy::unwrap_used, reason = "tests may")]

mod admission;
mod calls;
mod charts;
mod disruptive;
mod gateway_api;
mod injection;
mod installation;
mod leaving;
mod nightly;
mod permissions;
mod pods;
mod policies;
mod protocols;
mod shop;
mod termination;
mod timeouts;
