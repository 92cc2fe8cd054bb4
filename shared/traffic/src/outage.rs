//! Detects an outage of an edge within seconds: nearly all of its calls, or a large part of them, fail or are refused. Or nearly all have
//! become many times slower.
//!
//! [`crate::detector`] finds much smaller changes, but needs two minutes of history and two minutes of evidence. This test needs no
//! history. It looks at *runs*, which are sequences of consecutive steps up to the present. It picks the run in which the bad calls exceed
//! a threshold share by the most, and requires bad calls in each third of that run.
use serde::{Deserialize, Serialize};

use crate::counts::CallCounts;
use crate::detector::{AlarmKind, AnomalyLevel, EdgeAnomaly};
use crate::latency::LatencyHistogram;
use crate::ledger::{RECENT_SECONDS, RecentEdgeCounts};
use crate::reason::Reason;

/// Seconds between two checks.
pub const STEP: u64 = 2;

/// The minimum duration and number of bad calls with which a series of bad calls counts as an outage.
struct Rule {
    seconds: u64,
    bad_calls: f64,
}

/// The minimum duration and number of bad calls for a total outage. An outage is total if at least [`TOTAL_SHARE`] of the calls are bad.
/// The restart of a single instance usually takes less than this duration.
const TOTAL: Rule = Rule {
    seconds: 12,
    bad_calls: 5.0,
};
const TOTAL_SHARE: f64 = 0.8;
/// The minimum requirements for a partial outage. In a partial outage, the share of bad calls is at least [`PARTIAL_RISE`] above the usual
/// share, and at least twice the usual share.
const PARTIAL: Rule = Rule {
    seconds: 30,
    bad_calls: 15.0,
};
const PARTIAL_RISE: f64 = 0.15;
/// Minimum number of calls before a suspected outage that are needed to compute the usual share of bad calls.
const MIN_CALLS_BEFORE: f64 = 10.0;
/// An outage ends when the share of bad calls has been within [`RECOVERED_RISE`] of the usual one for this many seconds.
const RECOVERED_SECONDS: u64 = 20;
/// The share of bad calls by which recovered calls may exceed their usual share.
pub const RECOVERED_RISE: f64 = 0.05;
/// Decides how many consecutive good calls show a recovery. There must be enough good calls that, at the failure rate of the outage, this
/// many of them would have been bad.
const EXPECTED_BAD: f64 = 5.0;

/// A call counts as slow if it takes this many times the usual 95th percentile, and at least [`SLOW_RISE`] more.
const SLOW_FACTOR: f64 = 5.0;
/// The least rise of a slow call, in milliseconds. A busy machine causes smaller ones.
pub const SLOW_RISE: f64 = 250.0;
/// For an edge without a history, the calls that are older than this many seconds give the usual latency.
const SLOW_RECENT: u64 = 30;

/// An edge's ongoing outage of one kind.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct EdgeOutage {
    pub trouble: EdgeAnomaly,
    /// When the outage reached its present extent, in seconds since 1970. This is later than its start if a partial outage became total.
    pub worst_since: u64,
    /// The 95th percentile of the latency before the outage, in milliseconds. Set only for slow calls.
    pub usual_p95: Option<f64>,
    /// Number of good calls since the last bad one. A rare caller makes too few within the recent steps.
    good_in_a_row: f64,
    /// Whether the calls are requests. After a restart, the edge's counts no longer say so.
    is_http: bool,
}

/// Facts about an edge's past, with which the outage test compares the edge's recent calls.
#[derive(Clone, Copy, Debug)]
pub struct OutageBaseline {
    /// The usual share of bad calls, if the edge has a history.
    pub usual: Option<f64>,
    /// The usual 95th percentile of the latency, in milliseconds, if the edge has a history.
    pub usual_p95: Option<f64>,
    /// Whether failures count as an outage only if earlier calls succeeded. This is for calls to arbitrary addresses outside of the mesh, which often
    /// fail by design.
    pub needs_good_past: bool,
    /// When the edge's last outage ended, in seconds since 1970. Bad calls before that time must not start a new outage.
    pub last_end: u64,
}

/// The kind of the bad calls, and the usual 95th percentile that slow ones are compared with.
type Measure = (AlarmKind, Option<f64>);

/// Bad calls and all calls.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    bad: f64,
    calls: f64,
    /// Number of bad calls that were refused by a permission check or a rate limit.
    denied: f64,
}

impl Tally {
    #[expect(clippy::cast_precision_loss, reason = "counts are far below 2^52")]
    fn of((kind, usual_p95): Measure, counts: &CallCounts) -> Self {
        let (bad, calls) = match kind {
            AlarmKind::Refused => (counts.refused(), counts.calls()),
            // One caller's stalled pool is no outage while others get answers.
            AlarmKind::Failed if counts.received_bytes > 0 => (counts.failures(), counts.calls().saturating_add(counts.stalls())),
            AlarmKind::Failed => (
                counts.failures().saturating_add(counts.stalls()),
                counts.calls().saturating_add(counts.stalls()),
            ),
            AlarmKind::Slow => {
                let limit = usual_p95.map_or(f64::MAX, |usual| (usual * SLOW_FACTOR).max(usual + SLOW_RISE));
                (counts.latency.slower(limit), counts.latency.calls())
            }
        };
        Self {
            bad: bad as f64,
            calls: calls as f64,
            denied: counts.calls_with(Reason::is_denial) as f64,
        }
    }

    fn sum<'a>(steps: impl IntoIterator<Item = &'a (u64, Self)>) -> Self {
        steps.into_iter().fold(Self::default(), |sum, (_, step)| Self {
            bad: sum.bad + step.bad,
            calls: sum.calls + step.calls,
            denied: sum.denied + step.denied,
        })
    }

    fn share(self) -> f64 {
        (self.bad / self.calls.max(1.0)).min(1.0)
    }
}

/// The tallies of the last two minutes, each with its time, oldest first.
fn tallies(measure: Measure, recent: RecentEdgeCounts<'_>, now: u64) -> Vec<(u64, Tally)> {
    let steps = recent.steps.iter().filter(|step| step.begin + RECENT_SECONDS > now);
    steps.map(|step| (step.begin, Tally::of(measure, &step.counts))).collect()
}

/// Counts the calls that can show the end of an outage. For HTTP these are only requests, because proxies also ping idle connections. A
/// TCP pool opens no connections when it is well again, so answers on its old ones count as a good call.
fn tally_of_recovery(measure: Measure, counts: &CallCounts, is_http: bool) -> Tally {
    if is_http && counts.requests == 0 {
        // Envoy reports latencies later than their requests.
        return if measure.0 == AlarmKind::Slow {
            Tally::of(measure, counts)
        } else {
            Tally::default()
        };
    }
    let mut tally = Tally::of(measure, counts);
    if counts.requests == 0 && counts.received_bytes > 0 && tally.bad == 0.0 {
        tally.calls = tally.calls.max(1.0);
    }
    tally
}

/// Like [`tallies`], for the end of an outage.
fn tallies_of_recovery(measure: Measure, recent: RecentEdgeCounts<'_>, is_http: bool, now: u64) -> Vec<(u64, Tally)> {
    let steps = recent.steps.iter().filter(|step| step.begin + RECENT_SECONDS > now);
    steps
        .map(|step| (step.begin, tally_of_recovery(measure, &step.counts, is_http)))
        .collect()
}

/// Returns the 95th percentile of the calls before the last [`SLOW_RECENT`] seconds, if there were enough.
fn earlier_p95(recent: RecentEdgeCounts<'_>, now: u64) -> Option<f64> {
    let mut newest = LatencyHistogram::default();
    let steps = recent.steps.iter().filter(|step| step.begin + SLOW_RECENT > now);
    steps.for_each(|step| newest.add(&step.counts.latency));
    recent
        .total
        .latency
        .since(&newest)
        .filter(|earlier| earlier.calls() >= 20)?
        .quantile(0.95)
}

/// Looks for a series of the newest steps whose share of bad calls is at least `share`. If it meets `rule`, returns its start time and its
/// tally.
fn find_run(steps: &[(u64, Tally)], share: f64, rule: &Rule) -> Option<(u64, Tally)> {
    let (mut excess, mut best) = (0.0, (0.0, steps.len()));
    for (index, (_, step)) in steps.iter().enumerate().rev() {
        excess += step.bad - share * step.calls;
        if excess > best.0 {
            best = (excess, index);
        }
    }
    let run = steps.get(best.1..)?;
    let (first, last) = (run.first()?.0, run.last()?.0);
    let (tally, seconds) = (Tally::sum(run), last - first);
    let is_bad = |third: u64| {
        let part = Tally::sum(run.iter().filter(|(at, _)| (at - first) * 3 / (seconds + 1) == third));
        part.bad >= share * part.calls * 0.75
    };
    // Start one step earlier if that step had bad calls too. The first bad calls may share a step with good ones.
    let before = steps.get(..best.1)?.last().filter(|(_, step)| step.bad > 0.0);
    let since = before.map_or(first, |(at, _)| *at);
    (seconds >= rule.seconds && tally.bad >= rule.bad_calls && (0..3).all(is_bad)).then_some((since, tally))
}

impl EdgeOutage {
    /// Returns the outage that an edge's recent calls show, if any.
    pub fn begin(kind: AlarmKind, recent: RecentEdgeCounts<'_>, baseline: OutageBaseline, now: u64) -> Option<Self> {
        let usual_p95 = match kind {
            AlarmKind::Slow => Some(baseline.usual_p95.or_else(|| earlier_p95(recent, now))?),
            AlarmKind::Failed | AlarmKind::Refused => None,
        };
        let mut steps = tallies((kind, usual_p95), recent, now);
        steps.retain(|(at, _)| *at >= baseline.last_end);
        let least = |usual: f64| (usual + PARTIAL_RISE).max(2.0 * usual);
        let total = find_run(&steps, TOTAL_SHARE, &TOTAL);
        let (since, run) = total.or_else(|| find_run(&steps, least(baseline.usual.unwrap_or(0.0)), &PARTIAL))?;
        let all = Tally::of((kind, usual_p95), recent.total);
        let own = Tally::sum(steps.iter().filter(|(at, _)| *at >= since));
        let measured = (all.calls > own.calls).then(|| ((all.bad - own.bad) / (all.calls - own.calls)).clamp(0.0, 1.0));
        let usual = baseline.usual.or(measured.filter(|_| all.calls - own.calls >= MIN_CALLS_BEFORE));
        let is_never_normal = !baseline.needs_good_past && (kind == AlarmKind::Failed || run.denied * 2.0 > run.bad);
        let is_outage = match usual {
            _ if kind == AlarmKind::Slow => total.is_some() && run.bad >= MIN_CALLS_BEFORE,
            _ if total.is_some() && is_never_normal => true,
            // Ignore a usual share near 0.5. The detector caps the usual share at 0.5, so such a value may come from a history of only bad
            // calls.
            Some(usual) => usual < 0.4 && run.share() >= least(usual),
            None => is_never_normal,
        };
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a sum of counts")]
        let trouble = EdgeAnomaly {
            kind,
            level: AnomalyLevel::Alarm,
            // Subtract one step, because calls happen before they are reported.
            since: since.saturating_sub(STEP).max(baseline.last_end),
            // Calls that never worked have no usual share to which they could return.
            usual: usual.filter(|usual| *usual < 0.5).unwrap_or(0.0),
            measured,
            share: run.share(),
            bad: run.bad as u64,
            recovering: None,
        };
        is_outage.then_some(Self {
            trouble,
            worst_since: trouble.since,
            usual_p95,
            good_in_a_row: 0.0,
            is_http: recent.total.requests > 0,
        })
    }

    /// Whether nearly all calls are bad.
    pub fn is_total(&self) -> bool {
        self.trouble.share >= TOTAL_SHARE
    }

    /// Takes the edge's counts since the last call of this method.
    pub(crate) fn count(&mut self, counts: &CallCounts) {
        self.is_http |= counts.requests > 0;
        let tally = tally_of_recovery((self.trouble.kind, self.usual_p95), counts, self.is_http);
        self.good_in_a_row = if tally.bad > 0.0 { 0.0 } else { self.good_in_a_row + tally.calls };
    }

    /// Returns the number of good calls that show the end of the outage. `None` while the calls are worse than before it, or too few.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a sum of counts")]
    pub fn proof_of_end(&self, recent: RecentEdgeCounts<'_>, now: u64) -> Option<u64> {
        let EdgeAnomaly { kind, share, usual, .. } = self.trouble;
        let steps = tallies_of_recovery((kind, self.usual_p95), recent, self.is_http, now);
        // Look at the calls of the last `RECOVERED_SECONDS`, and go further back if there are too few. A total outage needs fewer good
        // calls to show its end than a partial one.
        let mut calls = 0.0;
        let newest = steps.iter().rev().take_while(|(at, step)| {
            let is_needed = at + RECOVERED_SECONDS >= now || calls * share < EXPECTED_BAD;
            calls += step.calls;
            is_needed
        });
        let newest = Tally::sum(newest);
        let calls = newest.calls.max(self.good_in_a_row);
        let is_enough = calls * share >= EXPECTED_BAD && steps.first()?.0 + RECOVERED_SECONDS <= now;
        (is_enough && newest.share() <= usual + RECOVERED_RISE).then_some((calls - newest.bad) as u64)
    }
}

/// Returns the seconds since an edge's last bad call, if enough good calls have followed to show that its trouble is ending.
pub fn recovering(trouble: &EdgeAnomaly, recent: RecentEdgeCounts<'_>, is_http: bool, now: u64) -> Option<u64> {
    let steps = tallies_of_recovery((trouble.kind, None), recent, is_http, now);
    let good = steps.iter().rev().take_while(|(_, step)| step.bad == 0.0);
    let seconds = now.saturating_sub(good.clone().last()?.0);
    let is_proven = trouble.kind != AlarmKind::Slow && seconds >= 2 * STEP && Tally::sum(good).calls * trouble.share >= EXPECTED_BAD;
    is_proven.then_some(seconds)
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use crate::ledger::EdgeIntervalCounts;

    const START: u64 = 1_800_000_000;

    /// Simulates calls that are reported every `interval` seconds. `bad` gives the share of bad calls at each second. Returns when outages began and ended.
    fn play(reason: Reason, interval: u64, rate: u64, bad: impl Fn(u64) -> f64) -> Vec<u64> {
        let kind = if reason.is_refusal() {
            AlarmKind::Refused
        } else {
            AlarmKind::Failed
        };
        let (mut steps, mut total, mut outage, mut changes) = (VecDeque::new(), CallCounts::default(), None::<EdgeOutage>, Vec::new());
        let mut baseline = OutageBaseline {
            usual: None,
            usual_p95: None,
            needs_good_past: false,
            last_end: 0,
        };
        let (mut counts, mut owed) = (CallCounts::default(), 0.0);
        for second in 1..400 {
            for _ in 0..rate {
                counts.requests += 1;
                owed += bad(second);
                if owed >= 1.0 {
                    owed -= 1.0;
                    counts.add_reason(reason, 1);
                    *if reason.is_refusal() {
                        &mut counts.status_4xx
                    } else {
                        &mut counts.status_5xx
                    } += 1;
                }
            }
            let now = START + second;
            if second % interval == 0 {
                total.add(&counts);
                let counts = std::mem::take(&mut counts);
                steps.push_back(EdgeIntervalCounts { begin: now, counts });
            }
            let recent = RecentEdgeCounts {
                steps: &steps,
                total: &total,
            };
            let next = match outage {
                Some(outage) => Some(outage).filter(|outage| outage.proof_of_end(recent, now).is_none()),
                None => EdgeOutage::begin(kind, recent, baseline, now),
            };
            changes.extend((next.is_some() != outage.is_some()).then_some(second));
            if outage.is_some() {
                baseline.last_end = now;
            }
            outage = next;
        }
        changes
    }

    fn during(seconds: std::ops::Range<u64>, share: f64) -> impl Fn(u64) -> f64 {
        move |second| if seconds.contains(&second) { share } else { 0.0 }
    }

    #[test]
    fn total_outage_is_found_within_thirty_seconds_and_ends_once() {
        for (interval, rate) in [(2, 1), (2, 500), (6, 3)] {
            for reason in [Reason::Timeout, Reason::Status(403), Reason::Status(404)] {
                let changes = play(reason, interval, rate, during(101..200, 1.0));
                assert!(
                    matches!(changes[..], [111..=125, 200..=230]),
                    "{reason:?} {interval} {rate}: {changes:?}"
                );
            }
        }
    }

    #[test]
    fn one_bad_instance_of_three_is_found_within_a_minute() {
        let changes = play(Reason::Status(500), 2, 3, during(101..200, 0.34));
        assert!(matches!(changes[..], [130..=145, 200..=230]), "{changes:?}");
    }

    #[test]
    fn calls_that_never_worked_are_an_outage_unless_the_status_can_be_normal() {
        let count = |reason| play(reason, 2, 5, |_| 1.0).len();
        assert_eq!([Reason::Closed, Reason::GrpcStatus(7), Reason::Status(404)].map(count), [1, 1, 0]);
    }

    #[test]
    fn restarts_and_a_few_failures_are_no_outage() {
        let restarts = |second| if second % 50 < 8 { 1.0 } else { 0.0 };
        for changes in [
            play(Reason::Closed, 2, 50, during(100..110, 1.0)),
            play(Reason::Closed, 2, 50, during(100..120, 0.4)),
            play(Reason::Closed, 2, 50, restarts),
            play(Reason::Status(500), 2, 50, |_| 0.1),
        ] {
            assert_eq!(changes, [0; 0]);
        }
    }
}
