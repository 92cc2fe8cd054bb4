//! Alarms for people: which service's calls got worse, since when, for whom, and which change did it.
//!
//! Input: the findings of zones. Output: [`Alarm`]s, worst first. A zone uses its own findings. A global control plane uses those of all zones,
//! because a change to a service also affects its callers in other zones.
use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::{Deserialize, Serialize};

use crate::alarm::{Health, Kind, Level};
use crate::cause::{self, Affected, Cause, Change, Others, Revision};
use crate::counts::Counts;
use crate::edge::{Callee, Caller};
use crate::ledger::Window;
use crate::lookout::{Findings, Noticed};

/// Maximum number of callers listed in an alarm.
const CALLERS: usize = 10;
/// Maximum number of changes listed in addition to the most likely cause.
const OTHERS: usize = 3;
/// Seconds that [`Noticed::counts`] cover.
const MINUTE: f64 = 60.0;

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
    /// Start of the trouble, in seconds since 1970. The API adds it in its usual time format.
    #[serde(skip)]
    pub since: u64,
    pub callers: Vec<Caller>,
    /// Number of affected callers. `callers` lists only the first ones.
    pub caller_count: usize,
    pub calls_per_second: f64,
    /// Share of bad calls in the last minute, from 0 to 1.
    pub share: f64,
    pub usual_share: f64,
    /// The 95th percentile in milliseconds. Set only for slow calls.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub p95: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usual_p95: Option<f64>,
    /// The most likely cause. `None` if no configuration change explains the trouble.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<Cause>,
}

/// Identifies an alarm: mesh, service and kind of trouble.
pub type Key = (String, Callee, Kind);

impl Alarm {
    pub fn key(&self) -> Key {
        (self.mesh.clone(), self.service.clone(), self.what)
    }
}

/// Builds the alarms from the findings in these zones' windows.
pub fn of(zones: &[Window]) -> Vec<Alarm> {
    let zones: Vec<&Findings> = zones.iter().filter_map(|zone| zone.findings.as_ref()).collect();
    let edges: Vec<&Noticed> = zones.iter().flat_map(|zone| &zone.edges).collect();
    let causes = causes(&edges, &changes(&zones, &edges));
    let mut groups: BTreeMap<Key, Vec<usize>> = BTreeMap::new();
    for (at, noticed) in edges.iter().enumerate() {
        for trouble in &noticed.troubles {
            let key = (noticed.edge.mesh.clone(), without_port(&noticed.edge.to), trouble.kind);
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

fn without_port(callee: &Callee) -> Callee {
    Callee {
        port: String::new(),
        ..callee.clone()
    }
}

/// The changes of all zones, with the indexes of the degraded edges that they touched.
fn changes(zones: &[&Findings], edges: &[&Noticed]) -> Vec<Change<usize>> {
    let mut by_service: HashMap<(&str, Callee), Vec<usize>> = HashMap::new();
    for (at, noticed) in edges.iter().enumerate() {
        by_service
            .entry((&noticed.edge.mesh, without_port(&noticed.edge.to)))
            .or_default()
            .push(at);
    }
    let mut changes: BTreeMap<&Revision, (BTreeMap<usize, u64>, Others)> = BTreeMap::new();
    let mut first = 0;
    for zone in zones {
        for touched in &zone.changes {
            let (all, others) = changes.entry(&touched.revision).or_default();
            others.called += touched.others.called;
            others.worse += touched.others.worse;
            let mut add = |edge: usize, at: u64| {
                all.entry(edge).or_insert(at);
            };
            touched.edges.iter().for_each(|(edge, at)| add(first + edge, *at));
            for (mesh, service, at) in &touched.services {
                let callers = by_service.get(&(mesh.as_str(), without_port(service)));
                callers.into_iter().flatten().for_each(|edge| add(*edge, *at));
            }
        }
        first += zone.edges.len();
    }
    let changes = changes.into_iter().map(|(revision, (touched, others))| Change {
        revision: revision.clone(),
        touched: touched.into_iter().collect(),
        others,
    });
    changes.collect()
}

/// The likely causes for each edge, best first.
fn causes(edges: &[&Noticed], changes: &[Change<usize>]) -> Vec<Vec<Cause>> {
    let mut causes = vec![Vec::new(); edges.len()];
    let affected = edges.iter().enumerate().map(|(at, noticed)| Affected {
        edge: at,
        caller: (
            &noticed.edge.mesh,
            &noticed.edge.from.zone,
            &noticed.edge.from.namespace,
            &noticed.edge.from.workload,
        ),
        callee: (
            &noticed.edge.mesh,
            &noticed.edge.to.zone,
            &noticed.edge.to.namespace,
            &noticed.edge.to.name,
        ),
    });
    let mut left: Vec<_> = affected.collect();
    let health = |edge: &usize| -> Option<Health> { edges.get(*edge).map(|noticed| noticed.health) };
    // Trouble that began at another time has another cause.
    while !left.is_empty() {
        let found = cause::find(&left, changes, health);
        if found.edges.is_empty() {
            break;
        }
        let explained: BTreeSet<usize> = found.edges.into_iter().collect();
        left.retain(|one| !explained.contains(&one.edge));
        for edge in explained {
            causes[edge].clone_from(&found.causes);
        }
    }
    causes
}

fn alarm((mesh, service, what): Key, members: &[usize], edges: &[&Noticed], causes: &[Vec<Cause>]) -> Alarm {
    let mut counts = Counts::default();
    let mut callers = BTreeSet::new();
    let (mut certain, mut since) = (false, u64::MAX);
    let (mut usual, mut usual_p95, mut share, mut weight) = (0.0, 0.0_f64, 0.0, 0.0);
    let mut best: &[Cause] = &[];
    for at in members {
        let noticed = edges[*at];
        counts.add(&noticed.counts);
        callers.insert(&noticed.edge.from);
        let calls = number(noticed.counts.calls()).max(1.0);
        for trouble in noticed.troubles.iter().filter(|trouble| trouble.kind == what) {
            certain |= trouble.level == Level::Alarm;
            since = since.min(trouble.since);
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
        calls_per_second: calls / MINUTE,
        share: now,
        usual_share: usual / weight,
        p95: counts.latency.quantile(0.95).map(f64::trunc).filter(|_| is_slow),
        usual_p95: Some(usual_p95.trunc()).filter(|_| is_slow),
        cause: best.first().cloned(),
        others: best.iter().skip(1).take(OTHERS).cloned().collect(),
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
    use crate::edge::Edge;
    use crate::lookout::{Lookout, STEP, Touch};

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

    /// A zone whose `web` calls `payments` and `stock`, 100 times in each step. From `bad` on, half of the calls to `payments` fail.
    fn look(lookout: &mut Lookout, steps: std::ops::Range<u64>, bad: u64) {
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
            lookout.look(BEGAN + step * STEP, counted);
        }
    }

    fn told(lookout: &Lookout) -> Window {
        let minute = |_: &Edge| Counts {
            requests: 600,
            status_5xx: 300,
            ..Counts::default()
        };
        Window {
            findings: Some(lookout.findings(|_| true, minute, |_, workload| vec![service(workload)])),
            ..Window::default()
        }
    }

    #[test]
    fn an_alarm_names_the_change_before_it() {
        let mut east = Lookout::default();
        look(&mut east, 0..60, 60);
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
        look(&mut east, 60..80, 60);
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
    fn a_change_at_the_service_is_found_from_another_zone() {
        let (mut east, mut west) = (Lookout::default(), Lookout::default());
        look(&mut east, 0..60, 60);
        let touch = Touch {
            mesh: "default".to_owned(),
            workload: caller("west", "payments"),
            services: Vec::new(),
            inbound: true,
        };
        west.touch(BEGAN + 60 * STEP - 9, &revision(840), touch);
        look(&mut east, 60..80, 60);
        assert_eq!(of(&[told(&east)])[0].cause, None);
        let alarms = of(&[told(&west), told(&east)]);
        assert_eq!(alarms[0].cause.as_ref().map(|cause| cause.revision.revision), Some(840));
    }
}
