//! The counters that a zone exports as metrics.
use std::sync::Arc;

use super::TrafficCounters;
use crate::counts::CallCounts;
use crate::edge::TrafficEdge;

/// The counts of one edge since its first report.
#[derive(Clone, Debug)]
pub struct CumulativeEdgeCounts {
    pub edge: Arc<TrafficEdge>,
    /// The ServiceAccount of the calling Pods. It is empty for other callers.
    pub account: String,
    /// Time of the edge's first report, in seconds since 1970.
    pub since: u64,
    pub counts: CallCounts,
    /// Connections that are open now.
    pub open: u64,
}

impl TrafficCounters {
    /// Returns a copy of the totals, for metrics. The history lacks the accounts of Pods, so their metrics begin with their first report.
    pub fn totals(&self, now: u64) -> Vec<CumulativeEdgeCounts> {
        let open = self.open(now);
        let known = self
            .listed()
            .filter(|(edge, series)| series.account.is_some() || edge.from.namespace.is_empty());
        Vec::from_iter(known.map(|(edge, series)| CumulativeEdgeCounts {
            edge: edge.clone(),
            account: series.account.clone().unwrap_or_default(),
            since: series.first,
            counts: series.total.clone(),
            open: open.get(edge.as_ref()).copied().unwrap_or(0),
        }))
    }

    /// Returns the ServiceAccount of an edge's calling Pods, or an empty text.
    pub fn account(&self, edge: &TrafficEdge) -> String {
        self.edges.get(edge).and_then(|series| series.account.clone()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{CalledServicePort, TrafficReport, ledger::ReportingProxy, report::ClusterTraffic};

    #[test]
    fn workloads_that_share_an_account_have_counters_of_their_own() {
        let mut ledger = TrafficCounters::default();
        for (number, name) in [(1, "web"), (2, "cart"), (3, "cart")] {
            let source = ReportingProxy {
                caller: serde_json::from_value(json!({"zone": "east", "namespace": "shop", "workload": name})).unwrap(),
                account: Some("default".into()),
                ..ReportingProxy::default()
            };
            let cluster: ClusterTraffic = serde_json::from_value(json!({"name": "db", "open": 1, "counts": {"requests": 5}})).unwrap();
            let report = TrafficReport {
                name: name.into(),
                number,
                clusters: vec![cluster],
                ..TrafficReport::default()
            };
            ledger.take(1000, &source, &report, |_| Some(CalledServicePort::default()));
        }
        let line = |total: CumulativeEdgeCounts| format!("{} {} {} {}", total.edge.from, total.account, total.counts.requests, total.open);
        let mut lines = Vec::from_iter(ledger.totals(1000).into_iter().map(line));
        lines.sort();
        assert_eq!(lines, ["cart.shop default 10 1", "web.shop default 5 1"]);
    }
}
