//! Messages of Envoy's load reporting service (LRS), in which Envoy reports how many requests it sent to each cluster. Each message has the
//! counts since the previous message. Envoy does not report the first interval of a new cluster. This module does no I/O. Source: Envoy,
//! `api/envoy/service/load_stats/v3/lrs.proto` and `source/common/upstream/load_stats_reporter_impl.cc`.

use crate::message;
use envoy_types::pb::{envoy::config::endpoint::v3::UpstreamLocalityStats, google::protobuf::Duration};

pub use envoy_types::pb::envoy::service::load_stats::v3::{
    LoadStatsRequest, LoadStatsResponse,
    load_reporting_service_server::{LoadReportingService, LoadReportingServiceServer},
};

/// Envoy's request counts for the endpoints of one cluster in one zone. Each retry counts as a
/// request. A TCP connection counts as a request without a response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LocalityLoadStats<'a> {
    pub zone: &'a str,
    pub begun: u64,
    /// Requests that got a status below 500.
    pub succeeded: u64,
    /// Requests that got a status of 500 or above, or no response.
    pub failed: u64,
    /// Requests that are in progress.
    pub active: u64,
}

/// Returns the Envoy node ID of the proxy that sent a load report.
pub fn node_id(message: &LoadStatsRequest) -> Option<&str> {
    message.node.as_ref().map(|node| node.id.as_str())
}

/// Yields the name and the request counts of each cluster that had requests in a load report.
pub fn loads(message: &LoadStatsRequest) -> impl Iterator<Item = (&str, Vec<LocalityLoadStats<'_>>)> {
    fn load(stats: &UpstreamLocalityStats) -> LocalityLoadStats<'_> {
        LocalityLoadStats {
            zone: stats.locality.as_ref().map_or("", |locality| &locality.zone),
            begun: stats.total_issued_requests,
            succeeded: stats.total_successful_requests,
            failed: stats.total_error_requests,
            active: stats.total_requests_in_progress,
        }
    }
    let used = message
        .cluster_stats
        .iter()
        .filter(|cluster| !cluster.upstream_locality_stats.is_empty());
    used.map(|cluster| {
        (
            cluster.cluster_name.as_str(),
            cluster.upstream_locality_stats.iter().map(load).collect(),
        )
    })
}

/// Returns the message that asks Envoy to report all clusters at an interval of `seconds`.
pub fn every(seconds: u64) -> LoadStatsResponse {
    message!(LoadStatsResponse {
        send_all_clusters: true,
        load_reporting_interval: Some(message!(Duration {
            seconds: i64::try_from(seconds).unwrap_or(i64::MAX),
            nanos: 0,
        })),
    })
}
