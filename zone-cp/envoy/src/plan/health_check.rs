//! Active health checks of a cluster.

use std::time::Duration;

use serde::Serialize;

use super::route::HeaderEdits;

/// The active health check of a cluster's hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HealthCheckPlan {
    /// Interval between checks. Like all other durations here, it is above zero.
    pub interval: Duration,
    pub timeout: Duration,
    /// Number of failed checks that make a host unhealthy. At least 1.
    pub unhealthy_threshold: u32,
    /// Number of passed checks that make a host healthy again. At least 1.
    pub healthy_threshold: u32,
    pub interval_jitter: Option<Duration>,
    /// Jitter of the interval, from 0 to 100 percent.
    pub interval_jitter_percent: u32,
    pub no_traffic_interval: Option<Duration>,
    /// Path of the event log on the proxy's machine.
    pub event_log: Option<String>,
    pub logs_all_failures: bool,
    pub reuse_connection: Option<bool>,
    pub question: HealthCheckProbe,
}

impl HealthCheckPlan {
    /// Returns the check by which an ingress finds out that a sidecar no longer refuses connections.
    pub fn of_refusing_sidecars() -> Self {
        const INTERVAL: Duration = Duration::from_secs(1);
        Self {
            interval: INTERVAL,
            timeout: 3 * INTERVAL,
            unhealthy_threshold: 1,
            healthy_threshold: 1,
            interval_jitter: None,
            interval_jitter_percent: 0,
            no_traffic_interval: Some(INTERVAL),
            event_log: None,
            logs_all_failures: false,
            reuse_connection: Some(false),
            question: HealthCheckProbe::Tcp {
                send: None,
                receive: Vec::new(),
            },
        }
    }
}

/// The request that a health check sends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum HealthCheckProbe {
    /// A TCP check. Its payloads are hexadecimal and never empty.
    Tcp {
        send: Option<String>,
        receive: Vec<String>,
    },
    /// An HTTP request in the cluster's HTTP version.
    Http {
        path: String,
        headers: HeaderEdits,
        /// The statuses that count as healthy. If empty, only 200 does.
        statuses: Vec<u32>,
    },
    Grpc {
        service: String,
        authority: String,
    },
}
