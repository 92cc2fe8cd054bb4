//! Builds the alarms that users see. An alarm says which service's calls got worse, since when, for which callers, and which change caused it.
//!
//! Input: the findings of zones. Output: [`TrafficAlarm`]s, worst first. A zone uses its own findings. A global control plane uses those of all zones,
//! because a change to a service also affects its callers in other zones.
use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::{Deserialize, Serialize};

use crate::cause::{self, AffectedEdge, ChangedEdgeCounts, ConfigChange, SuspectedCause};
use crate::counts::CallCounts;
use crate::detector::{AlarmKind, AnomalyLevel, EdgeHealth};
use crate::diverted::AvoidanceCause;
use crate::edge::{CalledServicePort, CallingWorkload, TrafficEdge};
use crate::findings::{DegradationReport, DegradedEdge, DivertingEdge};
use crate::ledger::TrafficWindow;
use crate::monitor::MINUTE;
use crate::reason::Reason;

/// Maximum number of callers listed in an alarm.
const CALLERS: usize = 10;
/// Slow calls raise an alarm only if their 95th percentile rises by this many milliseconds, and by [`LARGE_FACTOR`]. A busy machine causes
/// smaller rises, so they stay a notice.
const LARGE_RISE: f64 = 100.0;
const LARGE_FACTOR: f64 = 1.5;

/// Reports that the calls to one service got worse: since when, for which callers, and which change probably caused it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "Alarm")]
pub struct TrafficAlarm {
    pub mesh: String,
    /// The service, without a port.
    pub service: CalledServicePort,
    pub what: AlarmKind,
    /// `true` for an alarm. `false` for a notice, which means that something may be wrong.
    pub certain: bool,
    /// When the calls began to degrade, in seconds since 1970. This field is not serialized, because the API adds it in its own time
    /// format.
    #[serde(skip)]
    pub since: u64,
    pub callers: Vec<CallingWorkload>,
    /// Number of affected callers. `callers` lists only the first ones.
    pub caller_count: usize,
    pub calls_per_second: f64,
    /// Fraction of the calls in the last minute that were bad (failed, refused or slow, by the kind of alarm), from 0 to 1.
    pub share: f64,
    /// Fraction of bad calls that was counted before the alarm.
    pub usual_share: f64,
    /// The detector's estimate of the usual fraction. A recovery is compared with it.
    #[serde(skip)]
    pub expected_share: f64,
    /// The 95th percentile of the latency, in milliseconds. It is set only in an alarm about slow calls.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub p95: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usual_p95: Option<f64>,
    /// The most likely cause. `None` if no configuration change explains the trouble. This crate knows only when a change came and what it
    /// touched. `ursa_diagnosis::incident` then keeps the changes that can cause such calls.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<SuspectedCause>,
    /// The less likely causes, best first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<SuspectedCause>,
    /// Seconds since the last bad call. Set only if the calls of all callers have recovered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovering: Option<u64>,
    /// Set while no call shows whether the trouble is over, as in `no call since 14:02:11 UTC; the last 441 failed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unknown: Option<String>,
    /// The time of the last report with a failed or refused call, in seconds since 1970. `None` if that is not known.
    #[serde(skip)]
    pub last_bad: Option<u64>,
    /// The edges (pairs of caller and service port) whose calls degraded. The diagnosis of the alarm examines them.
    #[serde(skip)]
    pub edges: Vec<TrafficEdge>,
    /// The sum of the counts of `edges`.
    #[serde(skip)]
    pub counts: CallCounts,
}

/// Identifies an alarm: mesh, service and kind of trouble.
pub type AlarmKey = (String, CalledServicePort, AlarmKind);

/// How bad the calls of an alarm are.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct AlarmImpact {
    pub what: AlarmKind,
    /// The share of bad calls, from 0 to 1.
    pub share: f64,
}

impl AlarmImpact {
    /// Whether the kind is worse, or the share has risen by half and by at least 25 percentage points.
    pub fn is_much_worse_than(&self, earlier: &Self) -> bool {
        // `AlarmKind` lists the worst first.
        self.what < earlier.what || (self.what == earlier.what && self.share >= (earlier.share * 1.5).max(earlier.share + 0.25))
    }
}

/// Says that an alarm's calls have stopped at `at`, in seconds since 1970. `counts` has the last ones.
pub fn describe_silence(at: u64, what: AlarmKind, counts: &CallCounts) -> String {
    let share = |bad: u64, verb: &str| match counts.calls() {
        calls if bad == 0 || calls == 0 => String::new(),
        calls if bad >= calls => format!("; the last {calls} {verb}"),
        calls => format!("; {bad} of the last {calls} {verb}"),
    };
    let last = match what {
        AlarmKind::Failed => share(counts.failed(), "failed"),
        AlarmKind::Refused => share(counts.refused(), "were refused"),
        AlarmKind::Slow => String::new(),
    };
    format!("no call since {:02}:{:02}:{:02} UTC{last}", at / 3600 % 24, at / 60 % 60, at % 60)
}

impl TrafficAlarm {
    /// Returns the notice for the edges to one service whose callers avoid an instance. Its `share` is that of the diverted calls.
    pub fn of_diverted_calls(edges: &[&DivertingEdge]) -> Option<Self> {
        let (first, mut counts) = (edges.first()?, CallCounts::default());
        edges.iter().for_each(|one| counts.add_calls(&one.counts));
        let (diverted, callers) = (counts.all_diverted(), BTreeSet::from_iter(edges.iter().map(|one| &one.edge.from)));
        (diverted.total() > 0).then(|| Self {
            mesh: first.edge.mesh.clone(),
            service: first.edge.to.without_port(),
            what: match diverted.cause() {
                AvoidanceCause::Failing => AlarmKind::Failed,
                AvoidanceCause::Slow => AlarmKind::Slow,
            },
            certain: false,
            since: edges.iter().fold(first.since, |since, one| since.min(one.since)),
            caller_count: callers.len(),
            callers: callers.into_iter().take(CALLERS).cloned().collect(),
            calls_per_second: edges
                .iter()
                .map(|one| number(one.counts.calls()) / number(one.seconds.max(1)))
                .sum(),
            share: (number(diverted.total()) / number(counts.calls().max(1))).min(1.0),
            usual_share: 0.0,
            expected_share: 0.0,
            p95: None,
            usual_p95: None,
            cause: None,
            others: Vec::new(),
            recovering: None,
            unknown: None,
            last_bad: None,
            edges: edges.iter().map(|one| one.edge.clone()).collect(),
            counts,
        })
    }

    pub fn extent_of_harm(&self) -> AlarmImpact {
        AlarmImpact {
            what: self.what,
            share: self.share,
        }
    }

    pub fn key(&self) -> AlarmKey {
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
        self.unknown = other.unknown.and(self.unknown.take());
        self.edges.extend(other.edges);
        let callers: BTreeSet<&CallingWorkload> = self.edges.iter().map(|edge| &edge.from).collect();
        self.caller_count = callers.len();
        self.callers = callers.into_iter().take(CALLERS).cloned().collect();
    }

    /// Says what happens to the calls: `fail`, `are refused` or `are slow`.
    pub fn verb(&self) -> &'static str {
        match self.what {
            AlarmKind::Failed => "fail",
            AlarmKind::Refused => "are refused",
            AlarmKind::Slow => "are slow",
        }
    }

    /// Says how bad the calls are, as in `31%, usually 0.1%`.
    pub fn extent(&self) -> String {
        if let Some(unknown) = &self.unknown {
            return format!("not known now, {unknown}");
        }
        match (self.recovering, self.p95.zip(self.usual_p95)) {
            (Some(seconds), _) => format!("recovering, no bad call for {seconds} s"),
            (_, Some((now, usual))) if now > usual => format!("p95 {now} ms, usually {usual} ms"),
            (_, Some((_, usual))) => format!("{} took longer than the usual p95 of {usual} ms", percent(self.share)),
            _ if self.usual_share < 0.005 => format!("{}, usually almost none", percent(self.share)),
            _ => format!("{}, usually {}", percent(self.share), percent(self.usual_share)),
        }
    }

    /// Says how the bad calls ended, as in `calls got status 500, or timed out`. `None` if that is not known. Omits reasons that account for less
    /// than a tenth of the bad calls.
    pub fn symptoms(&self) -> Option<String> {
        let is_own = |reason: Reason| self.what != AlarmKind::Slow && reason.is_refusal() == (self.what == AlarmKind::Refused);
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

/// Returns the 95th percentile from which slow calls are an alarm, in milliseconds.
pub fn slow_limit(usual_p95: f64) -> f64 {
    (usual_p95 + LARGE_RISE).max(usual_p95 * LARGE_FACTOR)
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
pub fn of(zones: &[TrafficWindow]) -> Vec<TrafficAlarm> {
    let zones: Vec<&DegradationReport> = zones.iter().filter_map(|zone| zone.findings.as_ref()).collect();
    let edges: Vec<&DegradedEdge> = zones.iter().flat_map(|zone| &zone.edges).collect();
    let mut causes = causes(&edges, &changes(&zones, &edges));
    let arrivals = arrivals(&zones);
    for cause in causes.iter_mut().flatten() {
        let revision = (cause.revision.zone.as_str(), cause.revision.revision);
        cause.at = arrivals.get(&revision).copied().unwrap_or(0);
    }
    let mut groups: BTreeMap<AlarmKey, Vec<usize>> = BTreeMap::new();
    for (at, noticed) in edges.iter().enumerate() {
        for trouble in noticed
            .troubles
            .iter()
            .filter(|trouble| trouble.kind != AlarmKind::Slow || is_noticeably_slow(noticed))
        {
            let key = (noticed.edge.mesh.clone(), noticed.edge.to.without_port(), trouble.kind);
            groups.entry(key).or_default().push(at);
        }
    }
    // A call that timed out is both slow and failed. Report only the failure.
    let is_called = |at: &usize| edges[*at].quiet_since.is_none();
    let fails = |(mesh, service, _): &AlarmKey| {
        let failing = groups.get(&(mesh.clone(), service.clone(), AlarmKind::Failed));
        failing.is_some_and(|members| members.iter().any(is_called))
    };
    let repeated: Vec<AlarmKey> = groups
        .keys()
        .filter(|key| key.2 == AlarmKind::Slow && fails(key))
        .cloned()
        .collect();
    groups.retain(|key, _| !repeated.contains(key));
    // The figures of callers that have stopped would distort those of the others.
    for members in groups.values_mut().filter(|members| members.iter().any(is_called)) {
        members.retain(is_called);
    }
    let mut alarms: Vec<TrafficAlarm> = groups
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

/// Returns when each revision first reached a proxy. The key is the zone that numbered the revision, and its number.
fn arrivals<'a>(zones: &[&'a DegradationReport]) -> HashMap<(&'a str, u64), u64> {
    let mut arrivals = HashMap::new();
    for change in zones.iter().flat_map(|zone| &zone.changes) {
        let times = change.edges.iter().map(|(_, at)| *at);
        let first = arrivals
            .entry((change.revision.zone.as_str(), change.revision.revision))
            .or_insert(u64::MAX);
        *first = times.chain(change.services.iter().map(|(.., at)| *at)).fold(*first, u64::min);
    }
    arrivals
}

/// Returns the services whose proxies got the calls of an edge. After a fail-over or a drain, they are in other zones than the called name.
fn served_by(DegradedEdge { edge, counts, .. }: &DegradedEdge) -> Vec<CalledServicePort> {
    let in_zone = |zone: &String| CalledServicePort {
        kind: "MeshService".to_owned(),
        zone: zone.clone(),
        ..edge.to.without_port()
    };
    match counts.zones.is_empty() {
        true => vec![edge.to.without_port()],
        false => counts.zones.keys().map(in_zone).collect(),
    }
}

/// Estimates when a change to an inbound listener began to affect the calls of an edge. The proxy received the change at time `at`, but
/// open connections keep the old listener while it drains. So for a sudden outage, the estimate is halfway between `at` and the start of
/// the outage.
fn in_effect(at: u64, health: EdgeHealth) -> u64 {
    let outage = health.worse_since.filter(|_| health.is_sudden);
    outage.map_or(at, |(since, _)| at + since.saturating_sub(at) / 2)
}

/// Merges the configuration changes that all zones report. Each change lists the degraded edges whose configuration it altered, as indexes
/// into `edges`.
fn changes(zones: &[&DegradationReport], edges: &[&DegradedEdge]) -> Vec<ConfigChange<usize>> {
    let mut by_service: HashMap<(&str, CalledServicePort), Vec<usize>> = HashMap::new();
    for (at, noticed) in edges.iter().enumerate() {
        for service in served_by(noticed) {
            by_service.entry((&noticed.edge.mesh, service)).or_default().push(at);
        }
    }
    // Merge the changes by revision. Proxies that get the same revision may have had different earlier revisions.
    let mut changes = BTreeMap::new();
    let mut first = 0;
    for zone in zones {
        for touched in &zone.changes {
            let new = || (touched.revision.clone(), BTreeMap::new(), ChangedEdgeCounts::default());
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
    let changes = changes.into_values().map(|(revision, touched, others)| ConfigChange {
        revision,
        touched: touched
            .into_iter()
            .filter(|(edge, _)| edges.get(*edge).is_none_or(|one| !one.troubles.is_empty()))
            .collect(),
        others,
    });
    changes.collect()
}

/// Returns the likely causes for each edge, best first. Each called service is examined separately, because different changes can break
/// different services at the same time.
fn causes(edges: &[&DegradedEdge], changes: &[ConfigChange<usize>]) -> Vec<Vec<SuspectedCause>> {
    let health = |edge: &usize| -> Option<EdgeHealth> { edges.get(*edge).map(|noticed| noticed.health) };
    let service = |edge: usize| (&edges[edge].edge.mesh, edges[edge].edge.to.without_port());
    let mut services: BTreeMap<_, (Vec<_>, Vec<ConfigChange<usize>>)> = BTreeMap::new();
    // An edge has no trouble if its refusals are intended. It says nothing about the cause of the others.
    for (at, DegradedEdge { edge, .. }) in edges.iter().enumerate().filter(|(_, one)| !one.troubles.is_empty()) {
        services.entry(service(at)).or_default().0.push(AffectedEdge {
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

fn alarm((mesh, service, what): AlarmKey, members: &[usize], edges: &[&DegradedEdge], causes: &[Vec<SuspectedCause>]) -> TrafficAlarm {
    let mut counts = CallCounts::default();
    let mut callers = BTreeSet::new();
    let (mut certain, mut since) = (false, u64::MAX);
    let (mut usual, mut usual_p95, mut share, mut weight) = (0.0, 0.0_f64, 0.0, 0.0);
    let (mut rate, mut measured, mut recovering) = (0.0, 0.0, Some(u64::MAX));
    let mut best: &[SuspectedCause] = &[];
    for at in members {
        let noticed = edges[*at];
        counts.add_calls(&noticed.counts);
        rate += number(noticed.counts.calls()) / number(noticed.seconds.unwrap_or(MINUTE).max(1));
        callers.insert(&noticed.edge.from);
        let calls = number(noticed.counts.calls()).max(1.0);
        for trouble in noticed.troubles.iter().filter(|trouble| trouble.kind == what) {
            certain |= trouble.level == AnomalyLevel::Alarm;
            since = since.min(trouble.since);
            recovering = recovering.min(trouble.recovering);
            usual += calls * trouble.usual;
            measured += calls * trouble.measured.unwrap_or(trouble.usual);
            share += calls * trouble.share;
            weight += calls;
        }
        usual_p95 = usual_p95.max(noticed.usual_p95.unwrap_or(0.0));
        let score = |causes: &[SuspectedCause]| causes.first().map_or(0.0, |cause| cause.score);
        if score(&causes[*at]) > score(best) {
            best = &causes[*at];
        }
    }
    let calls = number(counts.calls());
    let now = match what {
        AlarmKind::Failed if calls > 0.0 && counts.stalls() == 0 => number(counts.failed()) / calls,
        AlarmKind::Refused if calls > 0.0 => number(counts.refused()) / calls,
        _ => share / weight,
    };
    let is_slow = what == AlarmKind::Slow;
    let p95 = counts.latency.quantile(0.95);
    let is_small = |p95: f64| counts.timeouts == 0 && p95 < slow_limit(usual_p95);
    certain &= !(is_slow && p95.is_some_and(is_small));
    let quiet_since = members.iter().filter_map(|at| edges[*at].quiet_since).max();
    TrafficAlarm {
        mesh,
        service,
        what,
        certain,
        since,
        caller_count: callers.len(),
        callers: callers.into_iter().take(CALLERS).cloned().collect(),
        calls_per_second: if quiet_since.is_some() { 0.0 } else { rate },
        share: now,
        usual_share: measured / weight,
        expected_share: usual / weight,
        p95: p95.map(f64::trunc).filter(|_| is_slow),
        usual_p95: is_slow.then_some(usual_p95.trunc()),
        cause: best.first().cloned(),
        others: best.iter().skip(1).cloned().collect(),
        recovering,
        unknown: quiet_since.map(|at| describe_silence(at, what, &counts)),
        last_bad: members
            .iter()
            .try_fold(0, |last, at| Some(edges[*at].last_bad?.max(last)))
            .filter(|_| !is_slow),
        edges: members.iter().map(|at| edges[*at].edge.clone()).collect(),
        counts,
    }
}

#[expect(clippy::cast_precision_loss, reason = "for people")]
fn number(count: u64) -> f64 {
    count as f64
}

#[cfg(test)]
mod tests;
