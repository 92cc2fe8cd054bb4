//! Tests the sums of reports by edge and time.

use super::*;
use crate::report::ClusterTraffic;

pub(super) const NOW: u64 = 1_800_000_000;

pub(super) fn report(name: &str, number: u64, requests: u64) -> TrafficReport {
    TrafficReport {
        mesh: "default".to_owned(),
        name: name.to_owned(),
        instance: "a".to_owned(),
        number,
        clusters: vec![ClusterTraffic {
            name: "backend".to_owned(),
            open: 2,
            counts: CallCounts {
                requests,
                ..CallCounts::default()
            },
        }],
        ..TrafficReport::default()
    }
}

pub(super) fn take(ledger: &mut TrafficCounters, now: u64, report: &TrafficReport) -> bool {
    ledger.take(now, &web(), report, service)
}

#[expect(clippy::unnecessary_wraps, reason = "as the ledger wants it")]
fn service(cluster: &str) -> Option<CalledServicePort> {
    Some(CalledServicePort {
        name: cluster.to_owned(),
        ..CalledServicePort::default()
    })
}

fn web() -> ReportingProxy {
    let caller = CallingWorkload {
        zone: "east".to_owned(),
        namespace: String::new(),
        workload: "web".to_owned(),
    };
    ReportingProxy {
        caller,
        ..ReportingProxy::default()
    }
}

fn only(window: &TrafficWindow) -> (u64, u64) {
    assert_eq!(window.flows.len(), 1, "{window:?}");
    (window.flows[0].counts.requests, window.flows[0].open)
}

#[test]
fn proxies_of_a_workload_are_one_edge() {
    let mut ledger = TrafficCounters::default();
    assert!(take(&mut ledger, NOW, &report("web-1", 1, 5)));
    assert!(take(&mut ledger, NOW, &report("web-2", 1, 7)));
    // The report is sent again, because its answer was lost.
    assert!(!take(&mut ledger, NOW + 1, &report("web-2", 1, 7)));
    assert_eq!(only(&ledger.window(NOW + 1, 60, |_| true)), (12, 4));
    assert!(ledger.window(NOW + 1, 60, |edge| edge.mesh == "other").flows.is_empty());
    // After a restart, the proxy numbers its reports from the beginning.
    let mut restarted = report("web-2", 1, 1);
    restarted.instance = "b".to_owned();
    assert!(take(&mut ledger, NOW + 2, &restarted));
    assert_eq!(only(&ledger.window(NOW + 2, 60, |_| true)), (13, 4));
}

#[test]
fn window_has_the_newest_counts_and_old_ones_expire() {
    let mut ledger = TrafficCounters::default();
    for number in 0..KEPT * 2 {
        take(&mut ledger, NOW + number, &report("web-1", number + 1, 1));
    }
    let now = NOW + KEPT * 2 - 1;
    assert_eq!(only(&ledger.window(now, 10, |_| true)).0, 10);
    let hour = ledger.unsaved(now - KEPT..u64::MAX, |_| true);
    let hour: u64 = hour.iter().map(|(_, flow)| flow.counts.requests).sum();
    assert!((KEPT - LONG_STEP..=KEPT).contains(&hour), "{hour}");
    let series = ledger.edges.values().next().unwrap();
    assert!(series.recent.len() <= 62 && series.unsaved.len() <= 62);
    let silent = ledger.window(now + SILENT, 60, |_| true);
    assert_eq!(silent.flows[0].open, 0);
    ledger.forget(now + KEPT * 2);
    assert!(ledger.edges.is_empty() && ledger.reporters() == 0);
}

#[test]
fn minute_counts_stay_in_memory_until_saved() {
    let mut ledger = TrafficCounters::default();
    let source = ReportingProxy {
        identity: Some("spiffe://east/web".to_owned()),
        ..web()
    };
    ledger.take(NOW + 59, &source, &report("web-1", 1, 5), service);
    ledger.take(NOW + 60, &source, &report("web-1", 2, 7), service);
    let unsaved = |ledger: &TrafficCounters, end| -> Vec<(u64, u64, usize)> {
        let minutes = ledger.unsaved(0..end, |_| true).into_iter();
        minutes
            .map(|(begin, flow)| (begin, flow.counts.requests, flow.identities.len()))
            .collect()
    };
    assert_eq!(unsaved(&ledger, NOW + 60), [(NOW, 5, 1)]);
    ledger.saved(NOW + 60);
    assert_eq!(unsaved(&ledger, u64::MAX), [(NOW + 60, 7, 1)]);
    assert_eq!(only(&ledger.window(NOW + 61, 60, |_| true)).0, 12);
}

#[test]
fn edges_beyond_the_limit_are_summed() {
    let mut ledger = TrafficCounters::default();
    for number in 0..MAX_EDGES + 10 {
        let mut source = web();
        source.caller.workload = format!("w{number}");
        ledger.take(NOW, &source, &report(&source.caller.workload, 1, 1), service);
    }
    let window = ledger.window(NOW, 60, |_| true);
    assert_eq!(window.flows.len(), MAX_EDGES + 1);
    let sum = window.flows.iter().find(|flow| flow.edge.to.name == OTHERS).unwrap();
    assert_eq!(sum.counts.requests, 10);
}
