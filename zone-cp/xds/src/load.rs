//! Messages of Envoy's load reporting service (LRS): how many requests it sent to each cluster. Pure.
//! Source: Envoy, `api/envoy/service/load_stats/v3/lrs.proto` and `source/common/upstream/load_stats_reporter_impl.cc`. Each message has what was
//! counted since the one before it. Envoy leaves out the first period of a new cluster.

use envoy_types::pb::{envoy::config::endpoint::v3::UpstreamLocalityStats, google::protobuf::Duration};

pub use envoy_types::pb::envoy::service::load_stats::v3::{
    LoadStatsRequest as Message, LoadStatsResponse as Interval,
    load_reporting_service_server::{LoadReportingService, LoadReportingServiceServer},
};

/// What Envoy counted at the endpoints of one cluster. Each try of a request counts. Without HTTP, a connection is a request that never gets an answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    pub begun: u64,
    /// Answered with a status below 500.
    pub succeeded: u64,
    /// Answered with another one, or not at all.
    pub failed: u64,
    /// Under way now.
    pub active: u64,
}

/// The id of the node that sends a message.
pub fn node_id(message: &Message) -> Option<&str> {
    message.node.as_ref().map(|node| node.id.as_str())
}

/// The clusters that had requests, by name.
pub fn loads(message: &Message) -> impl Iterator<Item = (&str, Load)> {
    let all = message.cluster_stats.iter().map(|cluster| {
        let sum =
            |number: fn(&UpstreamLocalityStats) -> u64| cluster.upstream_locality_stats.iter().map(number).fold(0, u64::saturating_add);
        let load = Load {
            begun: sum(|stats| stats.total_issued_requests),
            succeeded: sum(|stats| stats.total_successful_requests),
            failed: sum(|stats| stats.total_error_requests),
            active: sum(|stats| stats.total_requests_in_progress),
        };
        (cluster.cluster_name.as_str(), load)
    });
    all.filter(|(_, load)| *load != Load::default())
}

/// Asks for a report of all clusters every so many seconds.
pub fn every(seconds: u64) -> Interval {
    Interval {
        send_all_clusters: true,
        load_reporting_interval: Some(Duration {
            seconds: i64::try_from(seconds).unwrap_or(i64::MAX),
            nanos: 0,
        }),
        ..Interval::default()
    }
}
