//! Answers the queries of gates, which must not mistake a late report for a time without calls, or earlier calls for new ones.
//!
//! A report does not say when each of its calls was made. So an exact window leaves out every report whose period began before the
//! window, and says for each edge how much of the window remains.
use std::collections::{HashMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::{EdgeTraffic, RECENT_SECONDS, Reporter, SILENT, STEP, Series, TrafficCounters, TrafficWindow};
use crate::edge::{CallingWorkload, TrafficEdge};
use crate::report::{ClusterTraffic, TrafficReport};

/// Seconds for which a report that a proxy has announced is expected.
const ANNOUNCED: u64 = 600;

/// The part of a window that the proxies of a caller have reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficReportCoverage {
    /// Seconds of the window that the counts cover.
    pub seconds: u64,
    /// Seconds at the end of the window that a connected proxy of the caller has not reported yet.
    pub late: u64,
}

/// When the calls of one edge were made, and when it had open connections.
#[derive(Debug, Default)]
pub(super) struct Timing {
    /// For each recent step: when its last report arrived, and the earliest start of its reports' periods.
    periods: VecDeque<(u64, u64)>,
    /// The first and the last report of the newest period with open connections, and their number in the first one.
    open: Option<(u64, u64, u64)>,
}

fn step_of(time: u64) -> u64 {
    time - time % STEP
}

/// Returns until when the proxy's next report is expected. Kuma's sidecar sends no report when its calls end, so its silence counts as
/// late only for the longest interval between reports.
pub(super) fn expected_until(now: u64, report: &TrafficReport) -> u64 {
    match report.continues {
        true => now + ANNOUNCED,
        false if report.clusters.iter().all(|cluster| cluster.counts.is_empty()) => 0,
        false => now + SILENT,
    }
}

/// Returns when the period of a report began that arrives `now`. `last` describes the proxy's previous report.
pub(super) fn period_start(now: u64, report: &TrafficReport, last: Option<&Reporter>) -> u64 {
    // The period of Kuma's sidecar includes the idle time before its calls.
    let longest = if report.continues { u64::MAX } else { SILENT };
    let began = now.saturating_sub(report.seconds.min(longest));
    // `seconds` lacks the time that the report was on its way. But an announced period began before its announcement arrived.
    let announcement = last.filter(|last| last.continues && last.instance == report.instance);
    announcement.map_or(began, |last| began.min(last.at))
}

impl Timing {
    pub(super) fn note(&mut self, now: u64, began: u64, cluster: &ClusterTraffic) {
        if cluster.open > 0 {
            let ongoing = self.open.filter(|(_, last, _)| last + SILENT > now);
            self.open = Some(ongoing.map_or((now, now, cluster.open), |(first, _, open)| (first, now, open)));
        }
        if cluster.counts.is_empty() {
            return;
        }
        match self.periods.back_mut().filter(|(arrived, _)| step_of(*arrived) >= step_of(now)) {
            Some(period) => *period = (period.0.max(now), period.1.min(began)),
            None => self.periods.push_back((now, began)),
        }
        while self
            .periods
            .front()
            .is_some_and(|(arrived, _)| arrived + STEP + RECENT_SECONDS <= now)
        {
            self.periods.pop_front();
        }
    }

    fn open_at(&self, time: u64) -> u64 {
        let open = self.open.filter(|(first, last, _)| *first < time && last + SILENT > time);
        open.map_or(0, |(.., open)| open)
    }
}

impl Series {
    /// Adds to `flow` the calls that were made after the second `start`. Returns the time from which they are complete.
    fn add_after(&self, start: u64, flow: &mut EdgeTraffic) -> u64 {
        let mut complete_from = start;
        // Both lists get an entry for the same reports, so they match from their ends.
        let steps = self.recent.iter().rev().zip(self.timing.periods.iter().rev());
        for (step, &(arrived, began)) in steps.take_while(|(_, (arrived, _))| *arrived > start) {
            match began > start {
                true => flow.counts.add(&step.counts),
                false => complete_from = complete_from.max(arrived),
            }
        }
        complete_from
    }
}

impl TrafficCounters {
    /// The calls of the `wanted` edges that were made in the last `seconds`, at most [`RECENT_SECONDS`]. An edge is listed also without calls, if
    /// it had a recent report or if a report is late. `is_connected` takes a proxy's mesh and name: nobody waits for a proxy that has left.
    pub fn exact_window(
        &self,
        now: u64,
        seconds: u64,
        wanted: impl Fn(&TrafficEdge) -> bool,
        is_connected: impl Fn(&str, &str) -> bool,
    ) -> TrafficWindow {
        let seconds = seconds.min(RECENT_SECONDS);
        let mut lateness: HashMap<(&str, &CallingWorkload), u64> = HashMap::new();
        for ((mesh, name), reporter) in &self.reporters {
            if reporter.expected_until > now && is_connected(mesh, name) {
                for caller in reporter.outside.iter().chain([&reporter.caller]) {
                    let late = lateness.entry((mesh, caller)).or_default();
                    *late = now.saturating_sub(reporter.at).max(*late);
                }
            }
        }
        let (open, mut flows) = (self.open(now), Vec::new());
        for (edge, series) in self.listed().filter(|(edge, _)| wanted(edge)) {
            let late = lateness.get(&(edge.mesh.as_str(), &edge.from)).copied().unwrap_or(0);
            if series.last + RECENT_SECONDS + late <= now {
                continue;
            }
            let mut flow = EdgeTraffic {
                edge: TrafficEdge::clone(edge),
                open: open.get(edge.as_ref()).copied().unwrap_or(0),
                ..EdgeTraffic::default()
            };
            let complete_from = series.add_after(now.saturating_sub(seconds), &mut flow);
            let seconds = now.saturating_sub(late).saturating_sub(complete_from);
            flow.reported = Some(TrafficReportCoverage { seconds, late });
            flows.push(flow);
        }
        flows.sort_by(|a, b| a.edge.cmp(&b.edge));
        TrafficWindow {
            until: now,
            seconds,
            flows,
            is_exact: true,
            ..TrafficWindow::default()
        }
    }

    /// Like [`TrafficCounters::window_until`], but also with the connections that were open at `until`.
    pub fn exact_window_until(&self, until: u64, seconds: u64, wanted: impl Fn(&TrafficEdge) -> bool) -> TrafficWindow {
        let until = step_of(until);
        let open = self
            .edges
            .iter()
            .map(|(edge, series)| (edge.as_ref(), series.timing.open_at(until)));
        TrafficWindow {
            until,
            seconds,
            flows: self.flows(until.saturating_sub(seconds)..until, &open.collect(), wanted),
            is_exact: true,
            ..TrafficWindow::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CallCounts, CalledServicePort, ledger::ReportingProxy};

    const START: u64 = 1_800_000_000;

    /// Adds a report that arrives at second `at`, and covers the `seconds` before it.
    fn report(ledger: &mut TrafficCounters, (at, seconds): (u64, u64), requests: u64, open: u64, continues: bool) {
        let counts = CallCounts {
            requests,
            ..CallCounts::default()
        };
        let report = TrafficReport {
            number: at,
            seconds,
            continues,
            clusters: vec![ClusterTraffic {
                open,
                counts,
                ..ClusterTraffic::default()
            }],
            ..TrafficReport::default()
        };
        assert!(ledger.take(START + at, &ReportingProxy::default(), &report, |_| Some(
            CalledServicePort::others()
        )));
    }

    /// The calls since second 10, the seconds that they cover, and the seconds that are late.
    fn since_ten(ledger: &TrafficCounters, at: u64, is_connected: bool) -> (u64, u64, u64) {
        let flow = ledger
            .exact_window(START + at, at - 10, |_| true, |_, _| is_connected)
            .flows
            .remove(0);
        let TrafficReportCoverage { seconds, late } = flow.reported.unwrap();
        (flow.counts.requests, seconds, late)
    }

    #[test]
    fn report_that_began_before_the_window_does_not_count() {
        let mut ledger = TrafficCounters::default();
        report(&mut ledger, (9, 2), 1, 0, true);
        report(&mut ledger, (14, 5), 20, 0, true);
        assert_eq!(since_ten(&ledger, 15, true), (0, 0, 1));
        report(&mut ledger, (16, 2), 300, 0, true);
        report(&mut ledger, (18, 2), 4000, 0, true);
        assert_eq!(since_ten(&ledger, 19, true), (4300, 4, 1));
    }

    #[test]
    fn delay_on_the_way_does_not_move_earlier_calls_into_the_window() {
        // After a report without calls, the proxy was idle, and the next report's calls are new.
        for (first_calls, counted) in [(1, 300), (0, 320)] {
            let mut ledger = TrafficCounters::default();
            report(&mut ledger, (7, 2), first_calls, 0, first_calls > 0);
            report(&mut ledger, (14, 2), 20, 0, true);
            report(&mut ledger, (16, 2), 300, 0, true);
            assert_eq!(since_ten(&ledger, 17, true).0, counted);
        }
    }

    #[test]
    fn missing_report_counts_as_late_until_the_proxy_reports_or_leaves() {
        let mut ledger = TrafficCounters::default();
        report(&mut ledger, (9, 2), 20, 0, true);
        ledger.forget(START + 200);
        assert_eq!(since_ten(&ledger, 60, true), (0, 0, 51));
        assert_eq!(since_ten(&ledger, 60, false), (0, 50, 0));
        report(&mut ledger, (61, 52), 0, 0, false);
        assert_eq!(since_ten(&ledger, 70, true), (0, 60, 0));

        let mut of_kuma_dp = TrafficCounters::default();
        report(&mut of_kuma_dp, (9, 2), 20, 0, false);
        assert_eq!([38, 39].map(|at| since_ten(&of_kuma_dp, at, true).2), [29, 0]);
    }

    #[test]
    fn rate_of_a_new_edge_covers_the_period_of_its_first_report() {
        let mut ledger = TrafficCounters::default();
        report(&mut ledger, (30, 30), 60, 0, true);
        assert_eq!(ledger.window(START + 30, 60, |_| true).flows[0].seconds, Some(30));
    }

    #[test]
    fn earlier_window_has_the_connections_that_were_open_then() {
        let mut ledger = TrafficCounters::default();
        (2..7).for_each(|number| report(&mut ledger, (number * 10, 2), 0, 3, false));
        let open = |until| {
            let flows = ledger.exact_window_until(START + until, 12, |_| true).flows;
            flows.first().map(|flow| flow.open)
        };
        assert_eq!([18, 40, 100].map(open), [None, Some(3), None]);
    }
}
