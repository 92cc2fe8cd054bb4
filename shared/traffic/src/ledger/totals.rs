//! The counters that a zone exports as metrics. They name a Pod's workload by its ServiceAccount, so one counter can hold several edges.
//! Invariant: a counter never falls, also when the ledger forgets one of its edges.
use std::collections::HashMap;
use std::sync::Arc;

use super::{KEPT, MAX_EDGES, SILENT, TrafficCounters};
use crate::counts::CallCounts;
use crate::edge::{CallingWorkload, TrafficEdge};

/// The counts of one edge since its first report.
#[derive(Clone, Debug)]
pub struct CumulativeEdgeCounts {
    pub edge: Arc<TrafficEdge>,
    /// Time of the edge's first report, in seconds since 1970.
    pub since: u64,
    pub counts: CallCounts,
    /// Connections that are open now.
    pub open: u64,
}

/// Each total, with the time of its last report.
#[derive(Debug, Default)]
pub(super) struct Totals(HashMap<Arc<TrafficEdge>, (CumulativeEdgeCounts, u64)>);

/// Returns an edge as metrics name it. `caller` and `account` belong to the proxy that has reported it.
pub(super) fn exported(edge: &Arc<TrafficEdge>, caller: &CallingWorkload, account: Option<&String>) -> Arc<TrafficEdge> {
    let mut edge = edge.clone();
    if let Some(account) = account.filter(|_| edge.from == *caller) {
        Arc::make_mut(&mut edge).from.workload.clone_from(account);
    }
    edge
}

impl Totals {
    pub(super) fn add(&mut self, now: u64, edge: Arc<TrafficEdge>, counts: &CallCounts) {
        let edge = match self.0.len() < MAX_EDGES || self.0.contains_key(&edge) {
            true => edge,
            false => Arc::new(TrafficEdge::clone(&edge).into_others()),
        };
        let new = |edge: &Arc<TrafficEdge>| CumulativeEdgeCounts {
            edge: edge.clone(),
            since: now,
            counts: CallCounts::default(),
            open: 0,
        };
        let (total, last) = self.0.entry(edge).or_insert_with_key(|edge| (new(edge), now));
        total.counts.add(counts);
        *last = now;
    }

    pub(super) fn forget(&mut self, now: u64) {
        self.0.retain(|_, (_, last)| *last + KEPT > now);
    }
}

impl TrafficCounters {
    /// Returns a copy of the totals, for metrics.
    pub fn totals(&self, now: u64) -> Vec<CumulativeEdgeCounts> {
        let mut all = self.totals.0.clone();
        for reporter in self.reporters.values().filter(|reporter| reporter.at + SILENT > now) {
            for (edge, open) in &reporter.open {
                if let Some((total, _)) = all.get_mut(&exported(edge, &reporter.caller, reporter.account.as_ref())) {
                    total.open = total.open.saturating_add(*open);
                }
            }
        }
        all.into_values().map(|(total, _)| total).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{CalledServicePort, TrafficReport, ledger::ReportingProxy, report::ClusterTraffic};

    #[test]
    fn workloads_sharing_an_account_have_two_edges_and_one_monotonic_counter() {
        let call = |ledger: &mut TrafficCounters, now: u64, name: &str| {
            let caller = serde_json::from_value(json!({"zone": "east", "namespace": "shop", "workload": name})).unwrap();
            let source = ReportingProxy {
                caller,
                account: Some("default".into()),
                ..ReportingProxy::default()
            };
            let counts = CallCounts {
                requests: 5,
                ..CallCounts::default()
            };
            let clusters = vec![ClusterTraffic {
                name: "web".into(),
                open: 1,
                counts,
            }];
            let report = TrafficReport {
                name: name.into(),
                number: now,
                clusters,
                ..TrafficReport::default()
            };
            ledger.take(now, &source, &report, |_| Some(CalledServicePort::default()));
            ledger.forget(now);
            let line = |total: CumulativeEdgeCounts| format!("{} {} {}", total.edge.from, total.counts.requests, total.open);
            (ledger.edges().count(), String::from_iter(ledger.totals(now).into_iter().map(line)))
        };
        let mut ledger = TrafficCounters::default();
        call(&mut ledger, 1000, "db");
        assert_eq!(call(&mut ledger, 1001, "agent"), (2, "default.shop 10 2".to_owned()));
        assert_eq!(call(&mut ledger, 1000 + KEPT, "agent"), (1, "default.shop 15 1".to_owned()));
    }
}
