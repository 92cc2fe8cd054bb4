//! The counters that a zone exports as metrics. They name a Pod's workload by its ServiceAccount, so one counter can hold several edges.
//! Invariant: a counter never falls, also when the ledger forgets one of its edges.
use std::collections::HashMap;
use std::sync::Arc;

use super::{KEPT, Ledger, MAX_EDGES, SILENT};
use crate::counts::Counts;
use crate::edge::{Caller, Edge};

/// The counts of one edge since its first report.
#[derive(Clone, Debug)]
pub struct Total {
    pub edge: Arc<Edge>,
    /// Time of the edge's first report, in seconds since 1970.
    pub since: u64,
    pub counts: Counts,
    /// Connections that are open now.
    pub open: u64,
}

/// Each total, with the time of its last report.
#[derive(Debug, Default)]
pub(super) struct Totals(HashMap<Arc<Edge>, (Total, u64)>);

/// Returns an edge as metrics name it. `caller` and `account` belong to the proxy that has reported it.
pub(super) fn exported(edge: &Arc<Edge>, caller: &Caller, account: Option<&String>) -> Arc<Edge> {
    let mut edge = edge.clone();
    if let Some(account) = account.filter(|_| edge.from == *caller) {
        Arc::make_mut(&mut edge).from.workload.clone_from(account);
    }
    edge
}

impl Totals {
    pub(super) fn add(&mut self, now: u64, edge: Arc<Edge>, counts: &Counts) {
        let edge = match self.0.len() < MAX_EDGES || self.0.contains_key(&edge) {
            true => edge,
            false => Arc::new(Edge::clone(&edge).into_others()),
        };
        let new = |edge: &Arc<Edge>| Total {
            edge: edge.clone(),
            since: now,
            counts: Counts::default(),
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

impl Ledger {
    /// Returns a copy of the totals, for metrics.
    pub fn totals(&self, now: u64) -> Vec<Total> {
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
    use crate::{Callee, Report, ledger::Source, report::Cluster};

    #[test]
    fn workloads_sharing_an_account_have_two_edges_and_one_monotonic_counter() {
        let call = |ledger: &mut Ledger, now: u64, name: &str| {
            let caller = serde_json::from_value(json!({"zone": "east", "namespace": "shop", "workload": name})).unwrap();
            let source = Source {
                caller,
                account: Some("default".into()),
                ..Source::default()
            };
            let counts = Counts {
                requests: 5,
                ..Counts::default()
            };
            let clusters = vec![Cluster {
                name: "web".into(),
                open: 1,
                counts,
            }];
            let report = Report {
                name: name.into(),
                number: now,
                clusters,
                ..Report::default()
            };
            ledger.take(now, &source, &report, |_| Some(Callee::default()));
            ledger.forget(now);
            let line = |total: Total| format!("{} {} {}", total.edge.from, total.counts.requests, total.open);
            (ledger.edges().count(), String::from_iter(ledger.totals(now).into_iter().map(line)))
        };
        let mut ledger = Ledger::default();
        call(&mut ledger, 1000, "db");
        assert_eq!(call(&mut ledger, 1001, "agent"), (2, "default.shop 10 2".to_owned()));
        assert_eq!(call(&mut ledger, 1000 + KEPT, "agent"), (1, "default.shop 15 1".to_owned()));
    }
}
