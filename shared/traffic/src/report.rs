//! The traffic report that a proxy sends to its zone control plane: `POST /traffic`, an Ursa extension.
//!
//! ```text
//! POST /traffic {"mesh": "default", "name": "web-1", "dataplaneToken": "ey..", "instance": "5d..", "number": 7, "seconds": 2,
//!                "clusters": [{"name": "kri_msvc_default_west__backend_http", "open": 1, "counts": {"requests": 12, "latency": [[51, 12]]}}]}
//! 200 {"next": 2}     seconds until the next report
//! ```
//! A report holds the increase of the counters since the last report that the control plane acknowledged. So while the control plane is
//! unreachable, no counts are lost and the proxy's memory does not grow.
use serde::{Deserialize, Serialize};

use crate::counts::CallCounts;

/// Maximum report size in bytes. Fits [`MAX_CLUSTERS`] with all counters and thirty buckets each.
pub const MAX_BYTES: usize = 1024 * 1024;
/// Maximum services per report. Above it, the services with the fewest calls are summed.
pub const MAX_CLUSTERS: usize = 1000;
/// Maximum number of clusters in [`TrafficReportAck::joined`]. The limit is needed because a proxy reads at most 64 KiB of a response.
pub const MAX_JOINED: usize = 200;
/// Maximum number of seconds between two reports of a proxy that has calls. A proxy on a busy machine waits this long.
pub const MAX_INTERVAL_SECONDS: u64 = 30;
/// The name of the entry that sums the services or edges that exceed a limit on their number.
pub const OTHERS: &str = "others";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TrafficReport {
    pub mesh: String,
    /// The proxy's Dataplane.
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dataplane_token: Option<String>,
    /// An id of the reporting process. It changes when that process restarts.
    pub instance: String,
    /// Sequence number. If the response is lost, the report is sent again with the same number and counted once.
    pub number: u64,
    /// How many seconds ago the period of this report began.
    pub seconds: u64,
    /// Whether the proxy will send another report even if it has no more calls. Its silence then means that a report is late.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub continues: bool,
    pub clusters: Vec<ClusterTraffic>,
    /// Number of incoming requests that the proxy has answered itself. See [`crate::intercepted`].
    #[serde(skip_serializing_if = "crate::counts::is_zero")]
    pub intercepted: u64,
}

/// The counts of one Envoy cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterTraffic {
    pub name: String,
    /// Connections that are open now.
    pub open: u64,
    pub counts: CallCounts,
}

/// The control plane's response to a traffic report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficReportAck {
    /// Seconds until the next report is due.
    pub next: u64,
    /// The clusters in the report that belong to MeshServices with failover to other zones. In later reports, the proxy should count their
    /// request attempts per zone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub joined: Vec<String>,
}

/// Limits a report to [`MAX_CLUSTERS`]: keeps the clusters with the most calls and sums the rest.
pub fn limit(mut clusters: Vec<ClusterTraffic>) -> Vec<ClusterTraffic> {
    if clusters.len() <= MAX_CLUSTERS {
        return clusters;
    }
    clusters.sort_by_key(|cluster| std::cmp::Reverse(cluster.counts.calls()));
    let mut others = ClusterTraffic {
        name: OTHERS.to_owned(),
        ..ClusterTraffic::default()
    };
    for cluster in clusters.drain(MAX_CLUSTERS - 1..) {
        others.open = others.open.saturating_add(cluster.open);
        others.counts.add(&cluster.counts);
    }
    clusters.push(others);
    clusters
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clusters_above_the_limit_are_summed_as_others() {
        let cluster = |number: u64| ClusterTraffic {
            name: number.to_string(),
            open: 1,
            counts: CallCounts {
                requests: number,
                ..CallCounts::default()
            },
        };
        let few = limit((0..5).map(cluster).collect());
        assert_eq!(few.len(), 5);
        let most = u64::try_from(MAX_CLUSTERS).unwrap();
        let many = limit((1..=most + 9).map(cluster).collect());
        assert_eq!(many.len(), MAX_CLUSTERS);
        let others = many.last().unwrap();
        assert_eq!((others.name.as_str(), others.open, others.counts.requests), (OTHERS, 10, 55));
    }
}
