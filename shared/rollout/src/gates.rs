//! Compares the calls that have a rollout's changes with the same calls before the wave, and with calls that do not have them.
//!
//! Calls are worse if the difference is both large and unlikely to be chance. The test is the likelihood ratio of two shares (a G-test). It runs for
//! each edge, each service and all calls together; the more tests there are, the more evidence each one needs.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use ursa_model::kind::rollout::Gate;
use ursa_traffic::{Caller, Counts, Edge};

use crate::{Sample, Scope};

/// Natural logarithm of the likelihood ratio that one test needs. Independent calls reach it by chance in fewer than 1 of 100,000 tests.
const EVIDENCE: f64 = 10.0;
/// Minimum number of bad calls for a finding.
const LEAST_BAD: f64 = 5.0;
/// Calls that a baseline needs.
const LEAST_BASELINE: u64 = 10;
/// Without a baseline, calls are compared with this many assumed good calls.
const ASSUMED_CALLS: f64 = 100.0;
/// A call is slow if it takes this many times the earlier 95th percentile, and this many milliseconds longer.
const SLOW: (f64, f64) = (1.5, 10.0);
/// Seconds of a sample whose calls may not be reported yet.
const UNREPORTED: u64 = 4;

/// Calls that are tested together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Group {
    Edge(Box<Edge>),
    From(Caller),
    /// Calls to the service of this name, in all zones.
    To(String),
    All,
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Edge(edge) => write!(f, "calls from {} in {} to {}", edge.from, edge.from.zone, edge.to),
            Self::From(caller) => write!(f, "calls from {caller} in {}", caller.zone),
            Self::To(service) => write!(f, "calls to {service}"),
            Self::All => f.write_str("calls with the changes"),
        }
    }
}

/// Calls that got worse.
#[derive(Clone, Debug, PartialEq)]
pub struct Finding {
    pub gate: Gate,
    pub group: Group,
    /// The numbers, in a sentence.
    pub text: String,
    /// `false`: calls without the changes got worse too, or there is nothing to compare with.
    pub blames_rollout: bool,
    evidence: f64,
}

/// Bad calls of a group, and how many its baseline predicts.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    calls: f64,
    bad: f64,
    expected: f64,
    /// Calls that the prediction rests on.
    baseline: f64,
    /// Bad calls of edges without a baseline.
    unexplained: f64,
    /// Latency in milliseconds from which a call is slow. Set only for a single edge.
    limit: Option<f64>,
}

#[expect(clippy::cast_precision_loss, reason = "counts are far below 2^52")]
fn float(count: u64) -> f64 {
    count as f64
}

/// Kullback-Leibler divergence of two shares.
fn divergence(share: f64, from: f64) -> f64 {
    let part = |a: f64, b: f64| if a > 0.0 { a * (a / b).ln() } else { 0.0 };
    part(share, from) + part(1.0 - share, 1.0 - from)
}

/// Logarithm of the likelihood ratio that two samples, each a size and a share, have different causes.
fn evidence((n, p): (f64, f64), (m, q): (f64, f64)) -> f64 {
    let pooled = (n * p + m * q) / (n + m);
    n * divergence(p, pooled) + m * divergence(q, pooled)
}

impl Tally {
    /// `None`: the gate cannot judge this edge.
    fn of(gate: Gate, now: &Counts, baseline: Option<&Counts>) -> Option<Self> {
        let limit = match gate {
            Gate::Slow => Some(
                baseline?
                    .latency
                    .quantile(0.95)
                    .map(|p95| (p95 * SLOW.0).max(p95 + SLOW.1).ceil())?,
            ),
            _ => None,
        };
        let count = |counts: &Counts| match limit {
            Some(limit) => (float(counts.latency.calls()), float(counts.latency.slower(limit))),
            None if gate == Gate::Refused => (float(counts.calls()), float(counts.refused().min(counts.calls()))),
            None => (float(counts.calls()), float(counts.failed().min(counts.calls()))),
        };
        let ((calls, bad), (earlier, earlier_bad)) = (count(now), baseline.map_or((ASSUMED_CALLS, 0.0), count));
        (calls > 0.0).then(|| Self {
            calls,
            bad,
            expected: calls * earlier_bad / earlier,
            baseline: earlier,
            unexplained: if baseline.is_none() { bad } else { 0.0 },
            limit,
        })
    }

    fn add(&mut self, other: &Self) {
        self.calls += other.calls;
        self.bad += other.bad;
        self.expected += other.expected;
        self.baseline += other.baseline;
        self.unexplained += other.unexplained;
    }

    /// The share of bad calls now, and before.
    fn shares(&self) -> (f64, f64) {
        (self.bad / self.calls, self.expected / self.calls)
    }

    /// The evidence that the calls are worse; zero if the difference is too small to matter.
    fn evidence(&self, gate: Gate) -> f64 {
        let (now, before) = self.shares();
        // Use higher thresholds for refusals, which clients can cause themselves, and for slow calls: by definition, 5 % are above the p95.
        let least_rise = match gate {
            Gate::Refused => 0.05,
            Gate::Slow => 0.10,
            _ => 0.01,
        };
        let tolerated = before + before.min((1.0 - before) / 4.0).max(least_rise);
        match self.bad >= LEAST_BAD && now >= tolerated {
            true => evidence((self.calls, now), (self.baseline, before)),
            false => 0.0,
        }
    }

    fn rise(&self) -> f64 {
        (self.bad - self.expected) / self.calls
    }

    fn text(&self, gate: Gate, group: &Group) -> String {
        let what = match (gate, self.limit) {
            (Gate::Slow, Some(limit)) => format!("took {limit} ms or longer"),
            (Gate::Slow, None) => "were slow".to_owned(),
            (Gate::Refused, _) => "were refused".to_owned(),
            _ => "failed".to_owned(),
        };
        let (now, before) = self.shares();
        let numbers = format!("{} of {} {group} {what} ({:.1} %)", self.bad, self.calls, now * 100.0);
        match self.lacks_baseline() {
            true => format!("{numbers}, and there are no earlier calls to compare with"),
            false => format!("{numbers}, against {:.1} % before", before * 100.0),
        }
    }

    fn lacks_baseline(&self) -> bool {
        self.unexplained * 2.0 > self.bad
    }
}

/// The calls before and since a wave began.
#[derive(Clone, Copy, Debug)]
pub struct Comparison<'a> {
    pub scope: &'a Scope,
    pub before: &'a Sample,
    pub now: &'a Sample,
}

impl Comparison<'_> {
    /// Returns what got worse according to `gates`. Findings that blame the rollout come first, then single edges, then those with the most evidence.
    pub fn findings(&self, gates: &BTreeSet<Gate>) -> Vec<Finding> {
        // A route may send calls to a service that had none. Compare those with all earlier calls of the same caller.
        let mut by_caller: BTreeMap<&Caller, Counts> = BTreeMap::new();
        for (edge, counts) in self
            .before
            .edges
            .iter()
            .filter(|(edge, _)| self.scope.of_caller(edge).has_changes())
        {
            by_caller.entry(&edge.from).or_default().add_calls(counts);
        }
        let mut findings = Vec::new();
        for gate in gates {
            match gate {
                Gate::Failed | Gate::Refused | Gate::Slow => findings.extend(self.bad_calls(*gate, &by_caller)),
                Gate::Volume => findings.extend(self.lost_calls()),
                Gate::Config | Gate::Proxies => {}
            }
        }
        let rank = |finding: &Finding| (!finding.blames_rollout, !matches!(finding.group, Group::Edge(_)));
        findings.sort_by(|a, b| rank(a).cmp(&rank(b)).then(b.evidence.total_cmp(&a.evidence)));
        findings
    }

    fn bad_calls(&self, gate: Gate, by_caller: &BTreeMap<&Caller, Counts>) -> Vec<Finding> {
        let (mut with, mut without) = (BTreeMap::<Group, Tally>::new(), BTreeMap::<Group, Tally>::new());
        for (edge, counts) in &self.now.edges {
            let has_changes = self.scope.of_edge(edge).has_changes();
            let of_caller = by_caller.get(&edge.from).filter(|_| self.scope.of_caller(edge).has_changes());
            let mut baselines = self.before.edges.get(edge).into_iter().chain(of_caller);
            let baseline = baselines.find(|counts| counts.calls() >= LEAST_BASELINE);
            let Some(tally) = Tally::of(gate, counts, baseline) else { continue };
            let tallies = if has_changes { &mut with } else { &mut without };
            for group in [Group::To(edge.to.name.clone()), Group::All] {
                tallies.entry(group).or_default().add(&tally);
            }
            if has_changes {
                with.insert(Group::Edge(Box::new(edge.clone())), tally);
            }
        }
        let needed = EVIDENCE + float(with.len() as u64).ln();
        let mut findings = Vec::new();
        for (group, tally) in with.iter().filter(|(_, tally)| tally.evidence(gate) >= needed) {
            let others = match group {
                Group::Edge(edge) => without.get(&Group::To(edge.to.name.clone())),
                _ => without.get(group),
            };
            let others = others.filter(|others| others.bad >= LEAST_BAD && others.rise() >= tally.rise() / 2.0);
            let mut text = tally.text(gate, group);
            if let Some(others) = others {
                text += &format!("; without the changes {:.1} % too", others.shares().0 * 100.0);
            }
            findings.push(Finding {
                gate,
                group: group.clone(),
                text,
                blames_rollout: others.is_none() && !tally.lacks_baseline(),
                evidence: tally.evidence(gate),
            });
        }
        // Prefer findings of single edges, because a sum also includes edges with another cause.
        if findings.iter().any(|finding| matches!(finding.group, Group::Edge(_))) {
            findings.retain(|finding| matches!(finding.group, Group::Edge(_)));
        }
        findings
    }

    /// Finds callers whose call count fell below half. Envoy itself answers a call whose route leads nowhere, and counts it for no service.
    fn lost_calls(&self) -> Vec<Finding> {
        // By caller: calls now, calls that the baseline predicts, calls of the baseline.
        let mut callers: BTreeMap<(&Caller, bool), [f64; 3]> = BTreeMap::new();
        let touched = |edge: &Edge| Some(self.scope.of_caller(edge)).filter(|exposure| *exposure > crate::scope::Exposure::Never);
        for (edge, counts) in &self.before.edges {
            let seconds = self.now.seconds.get(&edge.from.zone).zip(self.before.seconds.get(&edge.from.zone));
            if let (Some(exposure), Some((now, before))) = (touched(edge), seconds) {
                let [_, expected, baseline] = callers.entry((&edge.from, exposure.has_changes())).or_default();
                *expected += float(counts.calls()) * float(now.saturating_sub(UNREPORTED)) / float((*before).max(1));
                *baseline += float(counts.calls());
            }
        }
        for (edge, counts) in &self.now.edges {
            if let Some([calls, ..]) = touched(edge).and_then(|exposure| callers.get_mut(&(&edge.from, exposure.has_changes()))) {
                *calls += float(counts.calls());
            }
        }
        let without = callers.iter().filter(|((_, has_changes), _)| !has_changes);
        let (others, others_expected) = without.fold((0.0, 0.0), |sum, (_, [calls, expected, _])| (sum.0 + calls, sum.1 + expected));
        let blames_rollout = others >= others_expected * 0.75;
        let also = if blames_rollout {
            ""
        } else {
            "; without the changes there are fewer too"
        };
        let needed = EVIDENCE + float(callers.len() as u64).ln();
        let finding = |(&(caller, has_changes), &[calls, expected, baseline]): (&(&Caller, bool), &[f64; 3])| {
            // Test which share of the calls of both periods fell into the second one.
            let evidence = (calls + baseline) * divergence(calls / (calls + baseline), expected / (expected + baseline));
            let group = Group::From(caller.clone());
            (has_changes && calls < expected / 2.0 && evidence >= needed).then(|| Finding {
                gate: Gate::Volume,
                text: format!("{calls} {group} reached a service, against {expected:.0} in the same time before{also}"),
                group,
                blames_rollout,
                evidence,
            })
        };
        callers.iter().filter_map(finding).collect()
    }
}
