//! Tests when the alarms of one zone begin and end.
use super::*;
use crate::ledger::ReportingProxy;
use crate::report::{ClusterTraffic, TrafficReport};

const START: u64 = 1_800_000_000;

/// Simulates 20 calls every two seconds, of which `failed` fail quickly. Returns the monitor, and the seconds at which the edge was
/// degraded.
fn play(seconds: u64, failed: impl Fn(u64) -> u64) -> (TrafficMonitor, Vec<u64>) {
    play_counts(seconds, |second| {
        requests(failed(second), if failed(second) > 0 { 2.0 } else { 50.0 })
    })
}

fn requests(status_5xx: u64, milliseconds: f64) -> CallCounts {
    let mut counts = CallCounts {
        requests: 20,
        status_5xx,
        ..CallCounts::default()
    };
    counts.latency.count(milliseconds, 20);
    counts
}

fn play_counts(seconds: u64, counts: impl Fn(u64) -> CallCounts) -> (TrafficMonitor, Vec<u64>) {
    let mut zone = Zone::default();
    let troubled = zone.play(seconds - 2, counts);
    (zone.monitor, troubled)
}

/// A zone with one caller, and a simulated clock.
#[derive(Default)]
struct Zone {
    ledger: TrafficCounters,
    monitor: TrafficMonitor,
    source: ReportingProxy,
    cluster: &'static str,
    second: u64,
}

impl Zone {
    /// Reports `counts` every two seconds. Returns the seconds at which an edge was degraded.
    fn play(&mut self, seconds: u64, counts: impl Fn(u64) -> CallCounts) -> Vec<u64> {
        let mut troubled = Vec::new();
        for _ in 0..seconds / 2 {
            self.second += 2;
            let (now, name, counts) = (START + self.second, self.cluster.to_owned(), counts(self.second));
            let clusters = Vec::from_iter((!counts.is_empty()).then_some(ClusterTraffic { name, open: 0, counts }));
            let report = TrafficReport {
                number: self.second,
                clusters,
                ..TrafficReport::default()
            };
            self.ledger.take(now, &self.source, &report, |_| Some(CalledServicePort::others()));
            if self.second.is_multiple_of(STEP) {
                self.ledger.forget(now);
                self.monitor.observe(now, self.ledger.drain());
            }
            self.monitor.check_outages(now, &self.ledger);
            troubled.extend(self.monitor.is_troubled().then_some(self.second));
        }
        troubled
    }

    /// Starts with ten good minutes, and five in which `failed` of 20 calls fail.
    fn failing(failed: u64) -> Self {
        let mut zone = Self::default();
        zone.play(900, |second| requests(if second > 600 { failed } else { 0 }, 5.0));
        zone
    }

    fn restart(&mut self) {
        let stored = serde_json::to_string(&self.monitor.memory()).unwrap();
        (self.ledger, self.monitor) = Default::default();
        self.monitor
            .restore(START + self.second, &mut self.ledger, serde_json::from_str(&stored).unwrap());
    }

    fn findings(&self) -> DegradationReport {
        self.monitor
            .findings(START + self.second, &self.ledger, |_| true, |_, _| Vec::new())
    }

    fn has_proof(&self) -> bool {
        !self.monitor.is_troubled() && matches!(self.findings().ended[0].proof, Some(HealthEvidence::Calls(1..)))
    }
}

#[test]
fn only_successful_calls_resolve_an_alarm_across_hours_and_restarts() {
    for failed in [2, 5, 20] {
        let mut zone = Zone::failing(failed);
        let pings = CallCounts {
            sent_bytes: 17,
            received_bytes: 17,
            ..CallCounts::default()
        };
        for counts in [requests(failed, 5.0), pings, CallCounts::default()] {
            zone.restart();
            assert_eq!(zone.play(8000, |_| counts.clone()).len(), 4000, "{failed} of 20");
            let edge = zone.findings().edges.remove(0);
            assert!(edge.troubles[0].usual < 0.005 && edge.counts.failed() > 0, "{edge:?}");
            assert_eq!(edge.quiet_since.is_some(), counts.requests == 0);
            assert_eq!(edge.troubles[0].recovering, None);
        }
        zone.play(90, |_| requests(0, 5.0));
        assert!(zone.has_proof(), "{failed} of 20");
        assert_eq!(zone.findings().remembers_since, START + 2);
    }
}

#[test]
fn idle_alarm_ends_with_rare_calls_another_caller_or_unproven() {
    let mut rare = Zone::failing(20);
    rare.play(1600, |second| CallCounts {
        requests: second.is_multiple_of(300).into(),
        ..CallCounts::default()
    });
    assert!(rare.has_proof());
    for has_failed_too in [true, false] {
        let mut zone = Zone::failing(20);
        zone.source.caller.workload = "other".to_owned();
        zone.play(300, |second| requests(if has_failed_too && second < 1000 { 20 } else { 0 }, 5.0));
        assert_eq!(zone.has_proof(), has_failed_too);
    }
    let mut left = Zone::failing(20);
    left.play(crate::verdict::UNKNOWN_SECONDS + 10, |_| CallCounts::default());
    assert!(!left.monitor.is_troubled() && !left.has_proof());
}

#[test]
fn accepted_failures_raise_no_alarm_until_they_get_worse() {
    let mut zone = Zone::failing(5);
    for (service, lasts) in [("another", true), ("others", false)] {
        zone.monitor.accept(BaselineAcceptance {
            mesh: String::new(),
            service: service.to_owned(),
            at: START + zone.second,
        });
        zone.restart();
        assert_eq!(zone.play(600, |_| requests(5, 5.0)).is_empty(), !lasts);
    }
    assert!(!zone.play(60, |_| requests(14, 5.0)).is_empty());
}

#[test]
fn dead_host_has_the_only_alarm_whatever_its_share_of_the_outside_calls() {
    for others in [0, 4, 400] {
        let mut zone = Zone {
            cluster: crate::outcome::PASSTHROUGH,
            ..Zone::default()
        };
        let counts = |second| {
            let host = |name: &str, connections, failed| crate::outside::PassthroughHostTraffic {
                host: name.to_owned(),
                port: 443,
                connections,
                failed,
                ..Default::default()
            };
            let failed = if (60..300).contains(&second) { 4 } else { 0 };
            CallCounts {
                requests: 4 + others,
                status_5xx: failed,
                hosts: vec![host("dead", 4, failed), host("well", others, 0)],
                ..CallCounts::default()
            }
        };
        let mut named = std::collections::BTreeSet::new();
        while zone.second < 500 {
            zone.play(2, counts);
            named.extend(zone.findings().edges.into_iter().map(|one| one.edge.to.name));
        }
        assert_eq!(Vec::from_iter(named), ["dead:443"], "{others}");
        assert!(!zone.monitor.is_troubled() && zone.ledger.window(START + 500, 60, |_| true).flows.len() == 1);
    }
}

#[test]
fn fortyfold_latency_is_found_as_quickly_as_an_outage_also_on_a_new_edge() {
    let slow = |seconds: std::ops::Range<u64>, milliseconds| {
        let (_, troubled) = play_counts(9000, |second| {
            requests(0, if seconds.contains(&second) { milliseconds } else { 10.0 })
        });
        Vec::from_iter(troubled.iter().map(|second| second - seconds.start))
    };
    for begin in [40, 600] {
        let troubled = slow(begin..begin + 100, 400.0);
        assert!(matches!(troubled[..], [..=16, .., 100..=124]), "{troubled:?}");
    }
    assert!(slow(600..608, 400.0).is_empty() && slow(600..630, 100.0).is_empty());
    assert_eq!(slow(600..9000, 400.0).last(), Some(&8398), "it never becomes usual");
}

#[test]
fn stalled_pool_is_an_outage_until_its_old_connections_respond() {
    let troubled = |others_get| {
        let counts = |second| {
            let is_stalled = (100..200).contains(&second);
            let mut counts = CallCounts {
                received_bytes: if is_stalled { others_get } else { 500 },
                ..CallCounts::default()
            };
            counts.add_reason(Reason::Stalled, is_stalled.into());
            counts
        };
        play_counts(400, counts).1
    };
    assert!(matches!(troubled(0)[..], [..=116, .., 200..=224]), "{:?}", troubled(0));
    assert_eq!(troubled(400), [0; 0]);
}

#[test]
fn outage_ends_soon_after_repair_and_stays_out_of_the_baseline() {
    let (lookout, troubled) = play(900, |second| if (150..600).contains(&second) { 20 } else { 0 });
    assert!(matches!(troubled[..], [..=166, .., ..=624]), "{troubled:?}");
    let watch = lookout.watches.values().next().unwrap();
    assert!(watch.usual(AlarmKind::Failed).unwrap() < 0.01 && watch.usual_p95().unwrap() >= 50.0);
}

#[test]
fn earlier_outage_is_excluded_from_the_baseline() {
    let (lookout, _) = play(160, |second| if (10..70).contains(&second) || second >= 120 { 20 } else { 0 });
    let trouble = lookout.outages.values().flatten().next().unwrap().trouble;
    assert!(trouble.since > START + 110 && trouble.usual < 0.005, "{trouble:?}");
}

#[test]
fn partial_outage_that_becomes_total_keeps_both_start_times() {
    let (lookout, _) = play(330, |second| match second {
        ..130 => 0,
        130..300 => 5,
        _ => 20,
    });
    let outage = lookout.outages.values().flatten().next().unwrap();
    let times = [outage.trouble.since, outage.worst_since].map(|time| time - START);
    assert!(matches!(times, [124..=130, 294..=300]), "{times:?}");
}

#[test]
fn earlier_404s_or_a_partial_outage_do_not_dilute_a_total_outage() {
    let mut missing = requests(0, 5.0);
    missing.status_4xx = 20;
    missing.add_reason(Reason::Status(404), 20);
    for earlier in [missing, requests(5, 5.0)] {
        let mut zone = Zone::failing(0);
        assert!(!zone.play(40, |_| earlier.clone()).is_empty());
        zone.play(18, |_| requests(20, 5.0));
        let counts = zone.findings().edges.remove(0).counts;
        assert_eq!(counts.failed(), counts.calls());
    }
}

#[test]
fn stall_begins_and_ends_although_its_sidecar_reports_only_every_thirty_seconds() {
    let pool = std::cell::RefCell::new(crate::pool::TcpPoolDetector::default());
    let (_, troubled) = play_counts(1000, |second| {
        let (mut pool, mut counts, is_locked) = (pool.borrow_mut(), CallCounts::default(), (300..600).contains(&second));
        if second.is_multiple_of(30) {
            counts.received_bytes = if is_locked { 0 } else { 500 };
            pool.judge(
                &mut counts,
                crate::pool::TcpActivitySample {
                    seconds: 30.0,
                    open: 4,
                    brief: 0,
                },
            );
            pool.take_sockets(4, if is_locked { 4 } else { 0 });
        }
        counts
    });
    assert!(matches!(troubled[..], [300..450, .., 600..800]), "{troubled:?}");
}

/// Returns 20 calls that all end as a permission refuses them.
fn refused(is_http: bool) -> CallCounts {
    let mut counts = CallCounts::default();
    match is_http {
        true => (counts.requests, counts.status_4xx) = (20, 20),
        false => (counts.connections, counts.connect_failures) = (20, 20),
    }
    counts.add_reason(if is_http { Reason::Status(403) } else { Reason::Closed }, 20);
    counts
}

#[test]
fn accepted_refusals_raise_no_alarm_until_calls_have_worked_again() {
    for is_http in [true, false] {
        let mut zone = Zone::default();
        let mut good = CallCounts::default();
        *if is_http { &mut good.requests } else { &mut good.connections } = 20;
        zone.play(600, |_| good.clone());
        assert!(!zone.play(60, |_| refused(is_http)).is_empty());
        zone.monitor.accept(BaselineAcceptance {
            mesh: String::new(),
            service: "others".to_owned(),
            at: START + zone.second,
        });
        assert_eq!(zone.play(4000, |_| refused(is_http)), [0; 0]);
        zone.play(8000, |_| CallCounts::default());
        zone.restart();
        assert_eq!(zone.play(600, |_| refused(is_http)), [0; 0], "after a pause and a restart");
        assert_eq!(zone.play(60, |_| good.clone()), [0; 0]);
        assert!(!zone.play(30, |_| refused(is_http)).is_empty());
    }
}

#[test]
fn usual_share_of_an_alarm_is_the_counted_one() {
    // The cases: a new edge, a history that ends within the outage, the detector's alarm, and an edge that always fails a little.
    for (good_seconds, before, failed, usually) in [
        (4, 0, 20, 0.0),
        (116, 0, 20, 0.0),
        (130, 0, 20, 0.0),
        (600, 0, 2, 0.0),
        (600, 1, 20, 0.05),
    ] {
        let mut zone = Zone::default();
        zone.monitor.means_at = u64::MAX - MEAN;
        let mean = MeanBadCallRatios {
            failed: if failed == 20 { 0.4 } else { 0.02 },
            ..MeanBadCallRatios::default()
        };
        zone.monitor.means.insert(String::new(), mean);
        zone.play(good_seconds, |_| requests(before, 5.0));
        zone.play(200, |_| requests(failed, 5.0));
        let window = crate::TrafficWindow {
            findings: Some(zone.findings()),
            ..crate::TrafficWindow::default()
        };
        let alarm = crate::alarms::of(&[window]).remove(0);
        assert!(
            (alarm.usual_share - usually).abs() < 1e-9,
            "{good_seconds} s, {failed}: {}",
            alarm.extent()
        );
    }
}
