//! Tests which alarms the findings of zones give, and which changes they name.

use std::sync::Arc;

use super::*;
use crate::cause::ChangeId;
use crate::counts::AttemptCounts;
use crate::findings::ChangeImpact;
use crate::ledger::{ReportingProxy, TrafficCounters};
use crate::monitor::{ChangedConfigParts, STEP, TrafficMonitor};
use crate::report::{ClusterTraffic, TrafficReport};

const BEGAN: u64 = 1_800_000_000;

fn service(name: &str) -> CalledServicePort {
    CalledServicePort {
        kind: "MeshService".to_owned(),
        zone: "west".to_owned(),
        name: name.to_owned(),
        ..CalledServicePort::default()
    }
}

fn caller(zone: &str, workload: &str) -> CallingWorkload {
    CallingWorkload {
        zone: zone.to_owned(),
        namespace: String::new(),
        workload: workload.to_owned(),
    }
}

fn edge(zone: &str, workload: &str, to: &str) -> Arc<TrafficEdge> {
    Arc::new(TrafficEdge {
        mesh: "default".to_owned(),
        from: caller(zone, workload),
        to: CalledServicePort {
            port: "http".to_owned(),
            ..service(to)
        },
    })
}

fn revision(revision: u64) -> ChangeId {
    ChangeId {
        revision,
        after: revision - 1,
        zone: String::new(),
    }
}

/// Simulates a zone in which `web` calls `payments` and `stock` 100 times per step. From step `bad` on, half of the calls to `payments` fail.
fn observe(lookout: &mut TrafficMonitor, steps: std::ops::Range<u64>, bad: u64) {
    for step in steps {
        let counts = |failed| CallCounts {
            requests: 100,
            status_5xx: failed,
            ..CallCounts::default()
        };
        let failed = if step >= bad { 50 } else { 0 };
        let counted = vec![
            (edge("east", "web", "payments"), counts(failed)),
            (edge("east", "web", "stock"), counts(0)),
        ];
        lookout.observe(BEGAN + step * STEP, counted);
    }
}

fn told(lookout: &TrafficMonitor) -> TrafficWindow {
    TrafficWindow {
        findings: Some(lookout.findings(BEGAN, &TrafficCounters::default(), |_| true, |_, workload| vec![service(workload)])),
        ..TrafficWindow::default()
    }
}

#[test]
fn alarm_names_the_preceding_change_as_its_cause() {
    let mut east = TrafficMonitor::default();
    observe(&mut east, 0..60, 60);
    assert!(of(&[told(&east)]).is_empty());
    assert_eq!(told(&east).findings.unwrap().new_edges, 0);
    let touch = |services: &[&str]| ChangedConfigParts {
        mesh: "default".to_owned(),
        workload: caller("east", "web"),
        services: services
            .iter()
            .map(|name| CalledServicePort {
                port: "http".to_owned(),
                ..service(name)
            })
            .collect(),
        inbound: false,
    };
    east.touch(BEGAN + 60 * STEP - 200, &revision(838), touch(&["payments"]));
    east.touch(BEGAN + 60 * STEP - 12, &revision(839), touch(&["stock"]));
    east.touch(BEGAN + 60 * STEP - 9, &revision(840), touch(&["payments"]));
    observe(&mut east, 60..80, 60);
    let alarms = of(&[told(&east)]);
    assert_eq!(alarms.len(), 1, "{alarms:#?}");
    let alarm = &alarms[0];
    assert_eq!(
        (alarm.service.name.as_str(), alarm.what, alarm.certain),
        ("payments", AlarmKind::Failed, true)
    );
    assert_eq!(alarm.cause.as_ref().map(|cause| cause.revision.revision), Some(840));
    assert!(alarm.others.is_empty() && (alarm.share - 0.5).abs() < 1e-9);
    assert_eq!(alarm.since, BEGAN + 59 * STEP, "the begin of the step with the first bad call");
}

#[test]
fn two_changes_nine_seconds_apart_are_each_named_by_their_own_alarm() {
    let mut east = TrafficMonitor::default();
    let services = ["payments", "stock", "search", "mail"];
    for step in 0..80 {
        let counts = |index: u64| CallCounts {
            requests: 100,
            status_5xx: if step >= 60 + index { 50 } else { 0 },
            ..CallCounts::default()
        };
        let counted = services
            .iter()
            .zip(0..)
            .map(|(name, index)| (edge("east", "web", name), counts(index)));
        east.observe(BEGAN + step * STEP, counted.collect());
        if let Some(name) = step.checked_sub(59).and_then(|index| services.get(index as usize)) {
            let touch = ChangedConfigParts {
                mesh: "default".to_owned(),
                workload: caller("east", "web"),
                services: vec![edge("east", "web", name).to.clone()],
                inbound: false,
            };
            east.touch(BEGAN + 59 * STEP + 9 * (step - 59) + 3, &revision(step), touch);
        }
    }
    let alarms = of(&[told(&east)]);
    let cause = |name: &str| {
        Some(
            alarms
                .iter()
                .find(|alarm| alarm.service.name == name)?
                .cause
                .as_ref()?
                .revision
                .revision,
        )
    };
    assert_eq!(services.map(cause), [59, 60, 61, 62].map(Some));
}

#[test]
fn cause_is_found_although_proxies_upgraded_from_different_revisions() {
    let (mut east, callers) = (TrafficMonitor::default(), ["a", "b", "c"]);
    for step in 0..80 {
        let counts = CallCounts {
            requests: 100,
            status_5xx: if step >= 60 { 50 } else { 0 },
            ..CallCounts::default()
        };
        east.observe(
            BEGAN + step * STEP,
            callers.map(|name| (edge("east", name, "payments"), counts.clone())).into(),
        );
    }
    for (name, after) in callers.into_iter().zip(837..) {
        let touch = ChangedConfigParts {
            mesh: "default".to_owned(),
            workload: caller("east", name),
            services: vec![edge("east", name, "payments").to.clone()],
            inbound: false,
        };
        east.touch(BEGAN + 59 * STEP, &ChangeId { after, ..revision(840) }, touch);
    }
    let cause = of(&[told(&east)]).remove(0).cause.unwrap().revision;
    assert_eq!((cause.after, cause.revision), (837, 840));
}

/// One change breaks a quiet edge and a busy edge. In the first report after the change, all calls of the quiet edge fail, but the busy
/// edge still has some good calls.
#[test]
fn one_change_explains_alarms_that_start_at_different_times() {
    const CHANGE: u64 = 201;
    let (mut ledger, mut east, mut seen) = (TrafficCounters::default(), TrafficMonitor::default(), Vec::new());
    let source = ReportingProxy {
        caller: caller("east", "web"),
        ..ReportingProxy::default()
    };
    for second in (2..240).step_by(2) {
        let cluster = |name: &str, requests: u64, first_bad: u64| ClusterTraffic {
            name: name.to_owned(),
            open: 0,
            counts: CallCounts {
                requests,
                status_5xx: match second {
                    ..CHANGE => 0,
                    _ if second == CHANGE + 1 => first_bad,
                    _ => requests,
                },
                ..CallCounts::default()
            },
        };
        let report = TrafficReport {
            mesh: "default".to_owned(),
            number: second,
            clusters: vec![cluster("quiet", 5, 5), cluster("busy", 45, 30)],
            ..TrafficReport::default()
        };
        let now = BEGAN + second;
        ledger.take(now, &source, &report, |name| Some(service(name)));
        if second % STEP == 0 {
            east.observe(now, ledger.drain());
        }
        east.check_outages(now, &ledger);
        if second + 1 == CHANGE {
            let touch = ChangedConfigParts {
                mesh: "default".to_owned(),
                workload: source.caller.clone(),
                services: vec![service("quiet"), service("busy")],
                inbound: false,
            };
            east.touch(BEGAN + CHANGE, &revision(840), touch);
        }
        let window = TrafficWindow {
            findings: Some(east.findings(now, &ledger, |_| true, |_, _| Vec::new())),
            ..TrafficWindow::default()
        };
        let causes = of(&[window]).into_iter().map(|alarm| alarm.cause.unwrap());
        seen.push(Vec::from_iter(causes.map(|c| (c.revision.revision, c.touched, c.worse))));
    }
    seen.dedup();
    assert_eq!(seen, [vec![], vec![(840, 1, 1)], vec![(840, 2, 2); 2]]);
}

#[test]
fn change_in_the_servers_zone_explains_an_alarm_in_another() {
    let (mut east, mut west) = (TrafficMonitor::default(), TrafficMonitor::default());
    observe(&mut east, 0..60, 60);
    let touch = ChangedConfigParts {
        mesh: "default".to_owned(),
        workload: caller("west", "payments"),
        services: Vec::new(),
        inbound: true,
    };
    west.touch(BEGAN + 60 * STEP - 9, &revision(840), touch);
    observe(&mut east, 60..80, 60);
    assert_eq!(of(&[told(&east)])[0].cause, None);
    let alarms = of(&[told(&west), told(&east)]);
    assert_eq!(alarms[0].cause.as_ref().map(|cause| cause.revision.revision), Some(840));
}

#[test]
fn change_counts_in_the_zone_that_served_the_calls() {
    let mut east = TrafficMonitor::default();
    observe(&mut east, 0..80, 60);
    let cause = |served_in: &str| {
        let mut window = told(&east);
        let findings = window.findings.as_mut().unwrap();
        findings.edges[0].counts.add_tries(served_in, AttemptCounts { calls: 9, failed: 5 });
        let north = CalledServicePort {
            zone: "north".to_owned(),
            ..service("payments")
        };
        findings.changes.push(ChangeImpact {
            revision: revision(840),
            edges: Vec::new(),
            others: ChangedEdgeCounts::default(),
            services: vec![("default".to_owned(), north, BEGAN + 60 * STEP - 9)],
        });
        of(&[window]).remove(0).cause.map(|cause| (cause.revision.revision, cause.at))
    };
    assert_eq!([cause("north"), cause("west")], [Some((840, BEGAN + 60 * STEP - 9)), None]);
}

#[test]
fn small_rise_of_the_latency_stays_a_notice() {
    let mut east = TrafficMonitor::default();
    observe(&mut east, 0..80, 60);
    let is_certain = |p95: f64| {
        let mut window = told(&east);
        let edge = &mut window.findings.as_mut().unwrap().edges[0];
        (edge.troubles[0].kind, edge.usual_p95) = (AlarmKind::Slow, Some(15.0));
        edge.counts.latency.count(p95, 100);
        of(&[window])[0].certain
    };
    assert_eq!([31.0, 400.0].map(is_certain), [false, true]);
}
