//! Builds the alarms that users see. An alarm says which service's calls got worse, since when, for which callers, and which change caused it.
//!
//! Input: the findings of zones. Output: [`Alarm`]s, worst first. A zone uses its own findings. A global control plane uses those of all zones,
//! because a change to a service also affects its callers in other zones.
use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::{Deserialize, Serialize};

use crate::cause::{self, Affected, Cause, Change, Others};
use crate::counts::Counts;
use crate::detector::{Health, Kind, Level};
use crate::edge::{Callee, Caller, Edge};
use crate::findings::{DegradedEdge, Findings};
use crate::ledger::Window;
use crate::monitor::MINUTE;
use crate::reason::Reason;

/// Maximum number of callers listed in an alarm.
const CALLERS: usize = 10;
/// Maximum number of changes listed in addition to the most likely cause.
const OTHERS: usize = 3;

/// Reports that the calls to one service got worse: since when, for which callers, and which change probably caused it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Alarm {
    pub mesh: String,
    /// The service, without a port.
    pub service: Callee,
    pub what: Kind,
    /// `true` for an alarm. `false` for a notice, which means that something may be wrong.
    pub certain: bool,
    /// When the calls began to degrade, in seconds since 1970. This field is not serialized, because the API adds it in its own time
    /// format.
    #[serde(skip)]
    pub since: u64,
    pub callers: Vec<Caller>,
    /// Number of affected callers. `callers` lists only the first ones.
    pub caller_count: usize,
    pub calls_per_second: f64,
    /// Fraction of the calls in the last minute that were bad (failed, refused or slow, by the kind of alarm), from 0 to 1.
    pub share: f64,
    pub usual_share: f64,
    /// The 95th percentile of the latency, in milliseconds. It is set only in an alarm about slow calls.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub p95: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usual_p95: Option<f64>,
    /// The most likely cause. `None` if no configuration change explains the trouble.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<Cause>,
    /// Seconds since the last bad call. Set only if the calls of all callers have recovered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovering: Option<u64>,
    /// The edges (pairs of caller and service port) whose calls degraded. The diagnosis of the alarm examines them.
    #[serde(skip)]
    pub edges: Vec<Edge>,
    /// The sum of the counts of `edges`.
    #[serde(skip)]
    pub counts: Counts,
}

/// Identifies an alarm: mesh, service and kind of trouble.
pub type Key = (String, Callee, Kind);

impl Alarm {
    pub fn key(&self) -> Key {
        (self.mesh.clone(), self.service.clone(), self.what)
    }

    /// Adds the callers and calls of another alarm with the same cause.
    pub fn join(&mut self, other: Self) {
        self.counts.add_calls(&other.counts);
        let rate = self.calls_per_second + other.calls_per_second;
        if rate > 0.0 && self.what == other.what {
            self.share = (self.share * self.calls_per_second + other.share * other.calls_per_second) / rate;
        }
        self.calls_per_second = rate;
        self.certain |= other.certain;
        self.since = self.since.min(other.since);
        self.recovering = self.recovering.min(other.recovering);
        self.edges.extend(other.edges);
        let callers: BTreeSet<&Caller> = self.edges.iter().map(|edge| &edge.from).collect();
        self.caller_count = callers.len();
        self.callers = callers.into_iter().take(CALLERS).cloned().collect();
    }

    /// Says what happens to the calls: `fail`, `are refused` or `are slow`.
    pub fn verb(&self) -> &'static str {
        match self.what {
            Kind::Failed => "fail",
            Kind::Refused => "are refused",
            Kind::Slow => "are slow",
        }
    }

    /// Says how bad the calls are, as in `31%, usually 0.1%`.
    pub fn extent(&self) -> String {
        match (self.recovering, self.p95.zip(self.usual_p95)) {
            (Some(seconds), _) => format!("recovering, no bad call for {seconds} s"),
            (_, Some((now, usual))) if now > usual => format!("p95 {now} ms, usually {usual} ms"),
            (_, Some((_, usual))) => format!("{} took longer than the usual p95 of {usual} ms", percent(self.share)),
            // Print "almost none" if the usual share of bad calls is tiny. That share is an estimate, so it is never exactly zero.
            _ if self.usual_share < 0.005 => format!("{}, usually almost none", percent(self.share)),
            _ => format!("{}, usually {}", percent(self.share), percent(self.usual_share)),
        }
    }

    /// Says how the bad calls ended, as in `calls got status 500, or timed out`. `None` if that is not known. Omits reasons that account for less
    /// than a tenth of the bad calls.
    pub fn symptoms(&self) -> Option<String> {
        let is_own = |reason: Reason| self.what != Kind::Slow && reason.is_refusal() == (self.what == Kind::Refused);
        let least = self.counts.calls_with(is_own) / 10;
        let main = self
            .counts
            .reasons
            .iter()
            .filter(|(reason, calls)| is_own(**reason) && **calls >= least);
        let texts: Vec<String> = main.map(|(reason, _)| reason.describe()).collect();
        (!texts.is_empty()).then(|| format!("calls {}", texts.join(", or ")))
    }
}

/// Formats a share as a percentage. A share above zero is never rounded to 0%.
pub fn percent(share: f64) -> String {
    match share * 100.0 {
        0.0 => "0%".to_owned(),
        share if share < 0.1 => "<0.1%".to_owned(),
        share if share < 10.0 => format!("{share:.1}%"),
        share => format!("{share:.0}%"),
    }
}

/// Whether the 95th percentile of an edge's latency is at least 25% and 5 ms above its usual value. This filters out small rises that the
/// detector finds but nobody would notice.
fn is_noticeably_slow(noticed: &DegradedEdge) -> bool {
    let now = noticed.counts.latency.quantile(0.95).filter(|_| noticed.counts.timeouts == 0);
    now.zip(noticed.usual_p95)
        .is_none_or(|(now, usual)| now >= (usual * 1.25).max(usual + 5.0))
}

/// Builds the alarms from the findings in these zones' windows.
pub fn of(zones: &[Window]) -> Vec<Alarm> {
    let zones: Vec<&Findings> = zones.iter().filter_map(|zone| zone.findings.as_ref()).collect();
    let edges: Vec<&DegradedEdge> = zones.iter().flat_map(|zone| &zone.edges).collect();
    let causes = causes(&edges, &changes(&zones, &edges));
    let mut groups: BTreeMap<Key, Vec<usize>> = BTreeMap::new();
    for (at, noticed) in edges.iter().enumerate() {
        for trouble in noticed
            .troubles
            .iter()
            .filter(|trouble| trouble.kind != Kind::Slow || is_noticeably_slow(noticed))
        {
            let key = (noticed.edge.mesh.clone(), noticed.edge.to.without_port(), trouble.kind);
            groups.entry(key).or_default().push(at);
        }
    }
    // A call that timed out is both slow and failed. Report only the failure.
    let fails = |(mesh, service, _): &Key| groups.contains_key(&(mesh.clone(), service.clone(), Kind::Failed));
    let repeated: Vec<Key> = groups.keys().filter(|key| key.2 == Kind::Slow && fails(key)).cloned().collect();
    groups.retain(|key, _| !repeated.contains(key));
    let mut alarms: Vec<Alarm> = groups
        .into_iter()
        .map(|(key, members)| alarm(key, &members, &edges, &causes))
        .collect();
    alarms.sort_by(|a, b| {
        b.certain
            .cmp(&a.certain)
            .then((b.share - b.usual_share).total_cmp(&(a.share - a.usual_share)))
    });
    alarms
}

/// Estimates when a change to an inbound listener began to affect the calls of an edge. The proxy received the change at time `at`, but
/// open connections keep the old listener while it drains. So for a sudden outage, the estimate is halfway between `at` and the start of
/// the outage.
fn in_effect(at: u64, health: Health) -> u64 {
    let outage = health.worse_since.filter(|_| health.is_sudden);
    outage.map_or(at, |(since, _)| at + since.saturating_sub(at) / 2)
}

/// Merges the configuration changes that all zones report. Each change lists the degraded edges whose configuration it altered, as indexes
/// into `edges`.
fn changes(zones: &[&Findings], edges: &[&DegradedEdge]) -> Vec<Change<usize>> {
    let mut by_service: HashMap<(&str, Callee), Vec<usize>> = HashMap::new();
    for (at, noticed) in edges.iter().enumerate() {
        by_service
            .entry((&noticed.edge.mesh, noticed.edge.to.without_port()))
            .or_default()
            .push(at);
    }
    // Merge the changes by revision. Proxies that get the same revision may have had different earlier revisions.
    let mut changes = BTreeMap::new();
    let mut first = 0;
    for zone in zones {
        for touched in &zone.changes {
            let new = || (touched.revision.clone(), BTreeMap::new(), Others::default());
            let (revision, all, others) = changes
                .entry((&touched.revision.zone, touched.revision.revision))
                .or_insert_with(new);
            revision.after = revision.after.min(touched.revision.after);
            others.called += touched.others.called;
            others.worse += touched.others.worse;
            let mut add = |edge: usize, at: u64| {
                all.entry(edge).or_insert(at);
            };
            touched.edges.iter().for_each(|(edge, at)| add(first + edge, *at));
            for (mesh, service, at) in &touched.services {
                let callers = by_service.get(&(mesh.as_str(), service.without_port()));
                callers
                    .into_iter()
                    .flatten()
                    .for_each(|edge| add(*edge, in_effect(*at, edges[*edge].health)));
            }
        }
        first += zone.edges.len();
    }
    let changes = changes.into_values().map(|(revision, touched, others)| Change {
        revision,
        touched: touched.into_iter().collect(),
        others,
    });
    changes.collect()
}

/// Returns the likely causes for each edge, best first. Each called service is examined separately, because different changes can break
/// different services at the same time.
fn causes(edges: &[&DegradedEdge], changes: &[Change<usize>]) -> Vec<Vec<Cause>> {
    let health = |edge: &usize| -> Option<Health> { edges.get(*edge).map(|noticed| noticed.health) };
    let service = |edge: usize| (&edges[edge].edge.mesh, edges[edge].edge.to.without_port());
    let mut services: BTreeMap<_, (Vec<_>, Vec<Change<usize>>)> = BTreeMap::new();
    for (at, DegradedEdge { edge, .. }) in edges.iter().enumerate() {
        services.entry(service(at)).or_default().0.push(Affected {
            edge: at,
            caller: (&edge.from.zone, &edge.from.namespace, &edge.from.workload),
            callee: (&edge.to.zone, &edge.to.namespace, &edge.to.name),
        });
    }
    for change in changes {
        for (service, part) in change.split(|edge| service(*edge), health) {
            services.entry(service).or_default().1.push(part);
        }
    }
    let mut causes = vec![Vec::new(); edges.len()];
    for (mut left, changes) in services.into_values() {
        // Search again for the edges that no cause explains yet, because a problem that began at another time has another cause.
        while let found = cause::find(&left, &changes, health)
            && !found.edges.is_empty()
        {
            let explained: BTreeSet<usize> = found.edges.into_iter().collect();
            left.retain(|one| !explained.contains(&one.edge));
            for edge in explained {
                causes[edge].clone_from(&found.causes);
            }
        }
    }
    causes
}

fn alarm((mesh, service, what): Key, members: &[usize], edges: &[&DegradedEdge], causes: &[Vec<Cause>]) -> Alarm {
    let mut counts = Counts::default();
    let mut callers = BTreeSet::new();
    let (mut certain, mut since) = (false, u64::MAX);
    let (mut usual, mut usual_p95, mut share, mut weight) = (0.0, 0.0_f64, 0.0, 0.0);
    let (mut rate, mut recovering) = (0.0, Some(u64::MAX));
    let mut best: &[Cause] = &[];
    for at in members {
        let noticed = edges[*at];
        counts.add_calls(&noticed.counts);
        rate += number(noticed.counts.calls()) / number(noticed.seconds.unwrap_or(MINUTE).max(1));
        callers.insert(&noticed.edge.from);
        let calls = number(noticed.counts.calls()).max(1.0);
        for trouble in noticed.troubles.iter().filter(|trouble| trouble.kind == what) {
            certain |= trouble.level == Level::Alarm;
            since = since.min(trouble.since);
            recovering = recovering.min(trouble.recovering);
            usual += calls * trouble.usual;
            share += calls * trouble.share;
            weight += calls;
        }
        usual_p95 = usual_p95.max(noticed.usual_p95.unwrap_or(0.0));
        let score = |causes: &[Cause]| causes.first().map_or(0.0, |cause| cause.score);
        if score(&causes[*at]) > score(best) {
            best = &causes[*at];
        }
    }
    let calls = number(counts.calls());
    let now = match what {
        Kind::Failed if calls > 0.0 => number(counts.failed()) / calls,
        Kind::Refused if calls > 0.0 => number(counts.refused()) / calls,
        _ => share / weight,
    };
    let is_slow = what == Kind::Slow;
    Alarm {
        mesh,
        service,
        what,
        certain,
        since,
        caller_count: callers.len(),
        callers: callers.into_iter().take(CALLERS).cloned().collect(),
        calls_per_second: rate,
        share: now,
        usual_share: usual / weight,
        p95: counts.latency.quantile(0.95).map(f64::trunc).filter(|_| is_slow),
        usual_p95: Some(usual_p95.trunc()).filter(|_| is_slow),
        cause: best.first().cloned(),
        others: best.iter().skip(1).take(OTHERS).cloned().collect(),
        recovering,
        edges: members.iter().map(|at| edges[*at].edge.clone()).collect(),
        counts,
    }
}

#[expect(clippy::cast_precision_loss, reason = "for people")]
fn number(count: u64) -> f64 {
    count as f64
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::cause::Revision;
    use crate::ledger::{Ledger, Source};
    use crate::monitor::{Monitor, STEP, Touch};
    use crate::report::{Cluster, Report};

    const BEGAN: u64 = 1_800_000_000;

    fn service(name: &str) -> Callee {
        Callee {
            kind: "MeshService".to_owned(),
            zone: "west".to_owned(),
            name: name.to_owned(),
            ..Callee::default()
        }
    }

    fn caller(zone: &str, workload: &str) -> Caller {
        Caller {
            zone: zone.to_owned(),
            namespace: String::new(),
            workload: workload.to_owned(),
        }
    }

    fn edge(zone: &str, workload: &str, to: &str) -> Arc<Edge> {
        Arc::new(Edge {
            mesh: "default".to_owned(),
            from: caller(zone, workload),
            to: Callee {
                port: "http".to_owned(),
                ..service(to)
            },
        })
    }

    fn revision(revision: u64) -> Revision {
        Revision {
            revision,
            after: revision - 1,
            zone: String::new(),
        }
    }

    /// Simulates a zone in which `web` calls `payments` and `stock` 100 times per step. From step `bad` on, half of the calls to `payments` fail.
    fn observe(lookout: &mut Monitor, steps: std::ops::Range<u64>, bad: u64) {
        for step in steps {
            let counts = |failed| Counts {
                requests: 100,
                status_5xx: failed,
                ..Counts::default()
            };
            let failed = if step >= bad { 50 } else { 0 };
            let counted = vec![
                (edge("east", "web", "payments"), counts(failed)),
                (edge("east", "web", "stock"), counts(0)),
            ];
            lookout.observe(BEGAN + step * STEP, counted);
        }
    }

    fn told(lookout: &Monitor) -> Window {
        Window {
            findings: Some(lookout.findings(BEGAN, &Ledger::default(), |_| true, |_, workload| vec![service(workload)])),
            ..Window::default()
        }
    }

    #[test]
    fn an_alarm_names_the_change_before_it() {
        let mut east = Monitor::default();
        observe(&mut east, 0..60, 60);
        assert!(of(&[told(&east)]).is_empty());
        assert_eq!(told(&east).findings.unwrap().new_edges, 0);
        let touch = |services: &[&str]| Touch {
            mesh: "default".to_owned(),
            workload: caller("east", "web"),
            services: services
                .iter()
                .map(|name| Callee {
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
            ("payments", Kind::Failed, true)
        );
        assert_eq!(alarm.cause.as_ref().map(|cause| cause.revision.revision), Some(840));
        assert!(alarm.others.is_empty() && (alarm.share - 0.5).abs() < 1e-9);
        assert_eq!(alarm.since, BEGAN + 59 * STEP, "the begin of the step with the first bad call");
    }

    #[test]
    fn two_changes_nine_seconds_apart_are_each_named_by_their_own_alarm() {
        let mut east = Monitor::default();
        let services = ["payments", "stock", "search", "mail"];
        for step in 0..80 {
            let counts = |index: u64| Counts {
                requests: 100,
                status_5xx: if step >= 60 + index { 50 } else { 0 },
                ..Counts::default()
            };
            let counted = services
                .iter()
                .zip(0..)
                .map(|(name, index)| (edge("east", "web", name), counts(index)));
            east.observe(BEGAN + step * STEP, counted.collect());
            if let Some(name) = step.checked_sub(59).and_then(|index| services.get(index as usize)) {
                let touch = Touch {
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
    fn a_change_is_found_although_its_proxies_came_from_different_revisions() {
        let (mut east, callers) = (Monitor::default(), ["a", "b", "c"]);
        for step in 0..80 {
            let counts = Counts {
                requests: 100,
                status_5xx: if step >= 60 { 50 } else { 0 },
                ..Counts::default()
            };
            east.observe(
                BEGAN + step * STEP,
                callers.map(|name| (edge("east", name, "payments"), counts.clone())).into(),
            );
        }
        for (name, after) in callers.into_iter().zip(837..) {
            let touch = Touch {
                mesh: "default".to_owned(),
                workload: caller("east", name),
                services: vec![edge("east", name, "payments").to.clone()],
                inbound: false,
            };
            east.touch(BEGAN + 59 * STEP, &Revision { after, ..revision(840) }, touch);
        }
        let cause = of(&[told(&east)]).remove(0).cause.unwrap().revision;
        assert_eq!((cause.after, cause.revision), (837, 840));
    }

    /// One change breaks a quiet edge and a busy edge. In the first report after the change, all calls of the quiet edge fail, but the busy
    /// edge still has some good calls.
    #[test]
    fn one_change_raises_its_alarms_one_after_the_other_and_then_explains_both() {
        const CHANGE: u64 = 201;
        let (mut ledger, mut east, mut seen) = (Ledger::default(), Monitor::default(), Vec::new());
        let source = Source {
            caller: caller("east", "web"),
            ..Source::default()
        };
        for second in (2..240).step_by(2) {
            let cluster = |name: &str, requests: u64, first_bad: u64| Cluster {
                name: name.to_owned(),
                open: 0,
                counts: Counts {
                    requests,
                    status_5xx: match second {
                        ..CHANGE => 0,
                        _ if second == CHANGE + 1 => first_bad,
                        _ => requests,
                    },
                    ..Counts::default()
                },
            };
            let report = Report {
                mesh: "default".to_owned(),
                number: second,
                clusters: vec![cluster("quiet", 5, 5), cluster("busy", 45, 30)],
                ..Report::default()
            };
            let now = BEGAN + second;
            ledger.take(now, &source, &report, |name| Some(service(name)));
            if second % STEP == 0 {
                east.observe(now, ledger.drain());
            }
            east.check_outages(now, &ledger);
            if second + 1 == CHANGE {
                let touch = Touch {
                    mesh: "default".to_owned(),
                    workload: source.caller.clone(),
                    services: vec![service("quiet"), service("busy")],
                    inbound: false,
                };
                east.touch(BEGAN + CHANGE, &revision(840), touch);
            }
            let window = Window {
                findings: Some(east.findings(now, &ledger, |_| true, |_, _| Vec::new())),
                ..Window::default()
            };
            let causes = of(&[window]).into_iter().map(|alarm| alarm.cause.unwrap());
            seen.push(Vec::from_iter(causes.map(|c| (c.revision.revision, c.touched, c.worse))));
        }
        seen.dedup();
        assert_eq!(seen, [vec![], vec![(840, 1, 1)], vec![(840, 2, 2); 2]]);
    }

    #[test]
    fn a_change_at_the_service_is_found_from_another_zone() {
        let (mut east, mut west) = (Monitor::default(), Monitor::default());
        observe(&mut east, 0..60, 60);
        let touch = Touch {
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
}
