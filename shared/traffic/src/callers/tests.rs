use super::*;
use crate::counts::CallCounts;
use crate::edge::CallingWorkload;
use crate::ledger::ReportingProxy;
use crate::outcome::{INBOUND, PASSTHROUGH};
use crate::report::{ClusterTraffic, OTHERS, TrafficReport};

const START: u64 = 1_800_000_000;
const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;

/// A zone whose process can be replaced. Only `stored` survives that.
struct Zone {
    now: u64,
    ledger: TrafficCounters,
    callers: CallerHistory,
    stored: BTreeMap<u8, String>,
    reports: u64,
    writes: usize,
    written_bytes: usize,
}

impl Zone {
    fn new() -> Self {
        Self {
            now: START,
            ledger: TrafficCounters::default(),
            callers: CallerHistory::new(START),
            stored: BTreeMap::new(),
            reports: 0,
            writes: 0,
            written_bytes: 0,
        }
    }

    /// Reports one call. The caller `outside` has no sidecar.
    fn call(&mut self, from: &str, to: &str) {
        let counts = CallCounts {
            requests: 1,
            ..CallCounts::default()
        };
        self.report(from, to, counts);
    }

    fn report(&mut self, from: &str, to: &str, counts: CallCounts) {
        let source = ReportingProxy {
            caller: CallingWorkload {
                zone: "east".into(),
                namespace: "shop".into(),
                workload: from.into(),
            },
            identity: Some(format!("spiffe://east/{from}")),
            ..ReportingProxy::default()
        };
        self.reports += 1;
        let report = TrafficReport {
            mesh: "default".into(),
            name: from.into(),
            number: self.reports,
            clusters: vec![ClusterTraffic {
                name: if from == "outside" { INBOUND } else { to }.into(),
                open: 0,
                counts,
            }],
            ..TrafficReport::default()
        };
        let callee = CalledServicePort {
            name: to.into(),
            ..CalledServicePort::default()
        };
        assert!(self.ledger.take(self.now, &source, &report, |_| Some(callee.clone())));
    }

    fn load(&mut self, number: u8) {
        let record = self.stored.get(&number).map(|text| serde_json::from_str(text).unwrap());
        self.callers.load(number, record);
    }

    fn save(&mut self, is_stopping: bool) {
        self.callers.observe(self.now, &self.ledger);
        let records = self.callers.due_records(is_stopping);
        self.writes += usize::from(!records.is_empty());
        for (number, record) in records {
            let text = serde_json::to_string(&record).unwrap();
            self.written_bytes += text.len();
            self.stored.insert(number, text);
            self.load(number);
        }
    }

    /// Lets time pass. Each of `calls` is made every 5 seconds.
    fn run(&mut self, seconds: u64, calls: &[(&str, &str)]) {
        for _ in 0..seconds / 5 {
            self.now += 5;
            calls.iter().for_each(|(from, to)| self.call(from, to));
            self.save(false);
        }
    }

    /// Kills the process, and starts another one after `downtime` seconds.
    fn kill(&mut self, downtime: u64) {
        self.now += downtime;
        (self.ledger, self.callers) = (TrafficCounters::default(), CallerHistory::new(self.now));
        (0..RECORDS).rev().for_each(|number| self.load(number));
    }

    fn flows(&self, from: u64) -> Vec<EdgeTraffic> {
        let mut flows = Vec::new();
        self.callers.complete(&mut flows, from, |_| true);
        flows
    }

    fn edges(&self, from: u64) -> Vec<String> {
        let name = |flow: EdgeTraffic| format!("{}>{}", flow.edge.from.workload, flow.edge.to.name);
        self.flows(from).into_iter().map(name).collect()
    }

    fn covered(&self) -> u64 {
        self.callers.coverage().seconds()
    }
}

#[test]
fn callers_survive_a_kill_with_their_identities() {
    let mut zone = Zone::new();
    zone.run(5, &[("web", "cart"), ("outside", "web"), ("web", PASSTHROUGH)]);
    zone.kill(10);
    assert_eq!(zone.edges(START), ["outside>web", "web>cart"]);
    let identities = Vec::from_iter(zone.flows(START).into_iter().map(|flow| Vec::from_iter(flow.identities)));
    assert_eq!(identities, [vec![], vec!["spiffe://east/web".to_owned()]]);
}

#[test]
fn callers_without_a_sidecar_count_only_if_they_called_within_the_window() {
    let mut zone = Zone::new();
    zone.run(DAY, &[("other", "service")]);
    zone.run(60, &[("outside", "web"), ("outside", "cart")]);
    let added = zone.now;
    zone.run(45, &[("outside", "web"), ("web", "cart")]);
    for _ in 0..2 {
        zone.kill(10);
        assert_eq!(zone.edges(added + 20), ["outside>web", "web>cart"]);
        zone.run(60, &[]);
    }
    assert!(zone.edges(added - 10).contains(&"outside>cart".to_owned()));
}

#[test]
fn callers_without_a_sidecar_are_stored_at_once_after_a_long_silence() {
    let mut zone = Zone::new();
    zone.run(5, &[("outside", "webhook")]);
    zone.run(DAY, &[]);
    let before = zone.now;
    zone.run(5, &[("outside", "webhook")]);
    zone.kill(10);
    assert_eq!(zone.edges(before), ["outside>webhook"]);
}

#[test]
fn callers_with_a_sidecar_stay_in_every_window_that_has_their_last_call() {
    for minutes in [1, 30, 59, 61, 150] {
        let mut zone = Zone::new();
        zone.run(minutes * 60, &[("web", "cart")]);
        let last = zone.now;
        zone.run(2 * HOUR, &[]);
        assert!(zone.edges(last + 1).is_empty(), "the process that saw the call knows its time");
        zone.kill(10);
        assert_eq!(zone.edges(last), ["web>cart"], "{minutes}");
        assert!(zone.edges(last + REFRESH + 1).is_empty(), "{minutes}");
    }
}

#[test]
fn callers_add_identities_to_counted_flows_and_keep_the_counts() {
    let mut zone = Zone::new();
    zone.run(5, &[("web", "cart")]);
    let mut flows = zone.ledger.window(zone.now, 60, |_| true).flows;
    flows[0].identities = ["spiffe://east/new".to_owned()].into();
    zone.callers.complete(&mut flows, START, |_| true);
    assert_eq!((flows.len(), flows[0].counts.requests, flows[0].identities.len()), (1, 1, 2));
    let mut of_other_mesh = Vec::new();
    zone.callers.complete(&mut of_other_mesh, START, |edge| edge.mesh == "other");
    assert!(of_other_mesh.is_empty());
}

#[test]
fn edge_restored_only_for_alarms_is_not_a_caller() {
    let mut zone = Zone::new();
    zone.ledger.recall(START, TrafficEdge::default().into());
    zone.run(HOUR, &[]);
    assert_eq!((zone.edges(0).len(), zone.writes), (0, 0));
}

#[test]
fn coverage_survives_restarts_and_omits_the_time_without_a_zone() {
    let mut zone = Zone::new();
    zone.run(600, &[("web", "cart")]);
    zone.save(true);
    zone.kill(5 * HOUR);
    assert_eq!(zone.covered(), 600);
    zone.run(600, &[]);
    zone.kill(10);
    assert!((1080..=1200).contains(&zone.covered()), "{}", zone.covered());
    let before = zone.covered();
    zone.now += HOUR;
    zone.save(false);
    assert_eq!(zone.covered(), before, "a frozen process counts no calls");
}

#[test]
fn coverage_ends_where_a_record_is_lost_or_outdated() {
    let number = 1 + shard("web");
    for (lost, is_replaced, covered) in [(0, false, 0), (number, false, 0), (number, true, 5)] {
        let mut zone = Zone::new();
        zone.run(100, &[("web", "cart")]);
        let old = zone.stored[&lost].clone();
        zone.run(100, &[("web", "pay")]);
        zone.stored.remove(&lost);
        zone.stored.extend(is_replaced.then_some((lost, old)));
        zone.kill(10);
        assert_eq!(zone.covered(), covered);
        zone.run(5, &[("job", "pay")]);
        zone.kill(10);
        assert_eq!(zone.covered(), covered + 5, "the next write does not bring the lost time back");
    }
}

#[test]
fn records_are_written_again_if_they_are_deleted() {
    let mut zone = Zone::new();
    zone.run(5, &[("web", "cart"), ("outside", "web")]);
    zone.stored.clear();
    (0..RECORDS).rev().for_each(|number| zone.load(number));
    zone.run(5, &[]);
    zone.kill(10);
    assert_eq!((zone.edges(START).len(), zone.covered()), (2, 10));
}

#[test]
fn records_are_written_rarely_and_not_at_all_once_the_calls_have_expired() {
    let (mut zone, calls) = (Zone::new(), [("web", "cart"), ("cart", "pay"), ("outside", "web")]);
    zone.run(DAY, &calls);
    assert!(zone.writes <= 75, "{}", zone.writes);
    zone.writes = 0;
    zone.run(DAY, &calls);
    assert!(zone.writes <= 25, "{}", zone.writes);
    zone.now += RETENTION;
    zone.writes = 0;
    zone.run(2 * HOUR, &[]);
    assert_eq!((zone.writes, zone.edges(0).len()), (0, 0));
}

#[test]
fn records_report_unknown_callers_when_they_are_full() {
    for from in ["web", "outside"] {
        let mut zone = Zone::new();
        for step in 0..60 {
            (0..100).for_each(|number| zone.call(from, &format!("service-{step}-{number}")));
            zone.run(5, &[]);
        }
        assert!(zone.written_bytes <= 300 * WRITE_RATE + MAX_BYTES, "{}", zone.written_bytes);
        zone.save(true);
        assert!(zone.stored.values().all(|text| text.len() <= MAX_BYTES + 1024));
        zone.kill(10);
        let edges = zone.edges(START);
        assert!(edges.len() > 1000 && edges.contains(&format!("{OTHERS}>{OTHERS}")));
    }
}

/// A release must read what earlier releases wrote, so this text must never change.
#[test]
fn stored_record_format_is_unchanged() {
    let mut zone = Zone::new();
    zone.run(5, &[("web", "cart")]);
    let first = r#"{"at":1800000005,"edges":[],"coverage":[[1800000000,1800000005]],"parts":{"N":1800000005}}"#;
    let other = r#"{"at":1800000005,"edges":[[["default","east","shop","web","","","","cart",""],"spiffe://east/web",1800000005]]}"#;
    let number = 1 + shard("web");
    let expected = [(0, first.replace('N', &number.to_string())), (number, other.to_owned())];
    assert_eq!(zone.stored, expected.into());
}

#[test]
fn caller_that_has_worked_once_is_remembered_as_working_over_restarts() {
    let http = |status_4xx| CallCounts {
        requests: 1,
        status_4xx,
        ..CallCounts::default()
    };
    let tcp = |connections, connect_failures| CallCounts {
        connections,
        connect_failures,
        ..CallCounts::default()
    };
    // A refused connection can be reported as opened before it is reported as failed.
    for (refused, good) in [([http(1), http(1)], http(0)), ([tcp(1, 0), tcp(0, 1)], tcp(1, 0))] {
        let mut zone = Zone::new();
        let never_worked_after = |zone: &mut Zone, reports: &[CallCounts]| {
            for counts in reports {
                zone.report("job", "db", counts.clone());
                zone.run(5, &[]);
            }
            zone.run(60, &[]);
            zone.kill(DAY);
            let record = zone.callers.record_of(&zone.flows(0)[0].edge);
            assert_eq!(record.identities, ["spiffe://east/job".to_owned()].into());
            record.never_worked
        };
        let steps = [&refused[..], &refused, std::slice::from_ref(&good), &refused];
        assert_eq!(
            steps.map(|reports| never_worked_after(&mut zone, reports)),
            [true, true, false, false]
        );
    }
}
