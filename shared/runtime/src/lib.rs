//! Code that all Ursa programs share and that is independent of meshes: configuration, tasks and graceful shutdown, logging, TLS for
//! servers, the accept loop, diagnostics, back-off and atomic file writes. It also parses texts, documents and addresses that users wrote.
//!
//! All timers and all spawned tasks of the workspace are in this crate. Checks in `chaos-tests` and clippy enforce that.
//!
//! A typical program uses the crate like this:
//! ```no_run
//! # use std::time::Duration;
//! # use ursa_runtime::tasks::{TaskExitPolicy, TaskGroup};
//! # async fn a_service(_: ursa_runtime::CancellationToken) {}
//! # async fn program() {
//! ursa_runtime::tls::install_provider();
//! ursa_runtime::telemetry::init(&Default::default());
//! let tasks = TaskGroup::new();
//! tasks.spawn("a-service", TaskExitPolicy::Shutdown, a_service);
//! tasks.run(Duration::from_secs(10)).await.exit();
//! # }
//! ```
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

pub mod address;
pub mod backoff;
pub mod clock;
pub mod config;
pub mod descriptors;
pub mod diagnostics;
pub mod document;
pub mod error;
pub mod fs;
pub mod heartbeat;
pub mod hot_restart;
pub mod lease;
pub mod lock;
#[cfg(test)]
#[path = "testing/openmetrics.rs"]
mod openmetrics;
pub mod outbound;
pub mod progress;
pub mod serve;
pub mod stages;
pub mod tasks;
pub mod telemetry;
pub mod text;
pub mod throttle;
pub mod tls;
pub mod version;
pub mod web;

pub use backoff::Backoff;
pub use config::RedactedValue;
pub use diagnostics::{Readiness, ReadinessGuard, SharedMetricsRegistry};
pub use stages::{PropagationLog, PropagationLogEntry};
pub use tasks::{ExitStatus, ProcessStopReason, TaskExitPolicy, TaskGroup};
/// The cancellation token that every task gets. It is cancelled when the task should end.
pub use tokio_util::sync::CancellationToken;
