//! Active health checks of a cluster.

use std::time::Duration;

use serde::Serialize;

use super::route::HeaderEdits;

/// The active health check of a cluster's hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HealthCheck {
    /// Above zero, as are all other durations.
    pub interval: Duration,
    pub timeout: Duration,
    /// At least 1.
    pub unhealthy_threshold: u32,
    /// At least 1.
    pub healthy_threshold: u32,
    pub interval_jitter: Option<Duration>,
    /// 0..=100.
    pub interval_jitter_percent: u32,
    pub no_traffic_interval: Option<Duration>,
    /// File of the proxy's machine.
    pub event_log: Option<String>,
    pub logs_all_failures: bool,
    pub reuse_connection: Option<bool>,
    pub question: Question,
}

/// The request that a health check sends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum Question {
    /// Hexadecimal; none is empty.
    Tcp {
        send: Option<String>,
        receive: Vec<String>,
    },
    /// An HTTP request in the cluster's HTTP version.
    Http {
        path: String,
        headers: HeaderEdits,
        /// Empty: 200 alone.
        statuses: Vec<u32>,
    },
    Grpc {
        service: String,
        authority: String,
    },
}
