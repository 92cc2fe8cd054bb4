//! The stored form of alarms, and the rules by which a problem belongs to an alarm. Does no I/O.
//!
//! The diagnosis of an incident changes while it lasts: a deeper cause appears, or the root recovers before its consequences. So an alarm
//! is not identified by one cause. It follows the subjects of the problems that it covers.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use ursa_api::alarms::{AlarmAcknowledgement, AlarmDescription, AlarmSeverity, AlarmSilence, AlarmState, OnCallAlarm, SentNotification};
use ursa_diagnosis::{FindingCode, FindingSubject, recovery::AlarmBaseline};
use ursa_model::{Timestamp, labels::WritingControlPlane};
use ursa_rest::Error;
use ursa_state::{
    StoreView, WriteOp,
    records::{self, InternalRecordKind, StoredRecord},
};
use ursa_traffic::{alarms::AlarmImpact, verdict::Assessment};

use super::{
    problems::{MAX_SUBJECTS, NodeReport, Observation, Problem, Source, Subject, Trigger},
    settings::{Selector, Selectors},
    silences,
};

/// Maximum number of open alarms of each severity. One more alarm then says that there are others.
pub(super) const MAX_OPEN: usize = 50;
/// Maximum number of resolved alarms that are kept.
const MAX_RESOLVED: usize = 100;
/// Maximum number of baselines of an alarm, of its earlier alerts, and of its notifications.
const MAX_KEPT: usize = 16;
/// An alarm whose calls fail again after this many milliseconds without calls is sent again.
pub(super) const FORGOTTEN: u64 = 15 * 60 * 1000;
/// Maximum number of alarms in a list.
const MAX_LISTED: usize = 1000;
/// How long a resolved alarm is kept, in milliseconds.
const KEPT: u64 = 3600 * 1000;
/// How long a resolved alarm is kept if a receiver has not accepted its end, in milliseconds.
const KEPT_UNSENT: u64 = 24 * KEPT;
/// For how many milliseconds a deeper cause counts as a better diagnosis of a new alarm. Later it is a new incident.
const DIAGNOSING: u64 = 60 * 1000;
const TOO_MANY: &str = "TooMany";

/// The alarms that were sent or acknowledged, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Ledger {
    pub(super) records: Vec<Record>,
    /// For each receiver that fails, the reason.
    pub(super) failures: BTreeMap<String, String>,
    pub(super) silences: Vec<AlarmSilence>,
    /// The report of each node. There is none while no node has a receiver.
    pub(super) nodes: BTreeMap<u64, NodeReport>,
    /// Counts how often resolved alarms were dropped, so that their ids are not used again.
    generation: u64,
    /// The history id of the store, so that a restored store does not use ids again.
    #[serde(skip)]
    history: String,
}

/// One stored alarm.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    pub(super) id: String,
    /// The problem as it was when the alarm opened or got worse. Its place never changes, because Alertmanager identifies an alert by its labels.
    pub(super) description: AlarmDescription,
    pub(super) since: Option<Timestamp>,
    pub(super) opened: Timestamp,
    pub(super) ended: Option<Timestamp>,
    pub(super) acknowledged: Option<AlarmAcknowledgement>,
    /// Counts the changes that receivers must learn: acknowledgements, escalations, and the end.
    pub(super) version: u32,
    /// For each receiver, the version that it has accepted.
    pub(super) sent: BTreeMap<String, u32>,
    /// The last notifications that receivers have accepted, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    notifications: Vec<SentNotification>,
    roots: BTreeSet<Subject>,
    subjects: BTreeSet<Subject>,
    sources: BTreeSet<Source>,
    /// The receivers whose selectors have matched the alarm.
    selected_by: BTreeSet<String>,
    /// The findings that the receivers know.
    findings: BTreeSet<Subject>,
    /// The harm that the receivers know.
    harm: Option<AlarmImpact>,
    baselines: Vec<AlarmBaseline>,
    /// The last times that the alarm got worse, oldest first.
    pub(super) escalations: Vec<Escalation>,
    /// Since when no call has shown whether the problem lasts.
    pub(super) quiet_since: Option<Timestamp>,
    /// The verdict on the calls when the alarm ended.
    pub(super) ending: Option<Assessment>,
}

/// Says that an alarm got worse, and was sent again.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Escalation {
    /// Counts an alarm's escalations from 1.
    pub(super) number: u32,
    pub(super) at: Timestamp,
    /// The first version of the alarm that includes this escalation.
    pub(super) version: u32,
    pub(super) earlier_code: String,
}

/// Makes one line of at most `limit` characters. Escapes control characters, and those that change the direction of text.
pub(super) fn one_line(text: &str, limit: usize) -> String {
    let is_hidden = |c: char| c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let escape = |c: char| {
        if is_hidden(c) {
            c.escape_default().to_string()
        } else {
            c.to_string()
        }
    };
    let escaped: String = text.chars().take(limit + 1).map(escape).collect();
    match escaped.chars().count() > limit {
        true => escaped.chars().take(limit.saturating_sub(1)).chain(['…']).collect(),
        false => escaped,
    }
}

fn bounded(description: &AlarmDescription) -> AlarmDescription {
    AlarmDescription {
        summary: one_line(&description.summary, 500),
        reason: one_line(&description.reason, 800),
        advice: one_line(&description.advice, 500),
        ..description.clone()
    }
}

fn first_of<T: Ord>(all: impl Iterator<Item = T>) -> BTreeSet<T> {
    all.collect::<BTreeSet<T>>().into_iter().take(MAX_SUBJECTS).collect()
}

impl Record {
    fn is_like(&self, problem: &Problem) -> bool {
        (self.description.severity, &self.description.topic) == (problem.description.severity, &problem.description.topic)
    }

    fn explains(&self, problem: &Problem) -> bool {
        self.roots.contains(&problem.root) || self.subjects.contains(&problem.root)
    }

    fn is_explained_by(&self, problem: &Problem) -> bool {
        !self.roots.is_disjoint(&problem.subjects)
    }

    /// Whether this alarm makes another one for the problem needless. A warning never hides a critical problem.
    fn covers(&self, problem: &Problem, now: Timestamp) -> bool {
        let is_new = now.0 < self.opened.0 + DIAGNOSING;
        match self.is_like(problem) {
            true => self.explains(problem) || (is_new && self.is_explained_by(problem)),
            false => self.description.severity > problem.description.severity && self.explains(problem),
        }
    }

    /// Whether the problem shows that this alarm is not over. Slow calls that begin to fail have not recovered.
    fn lasts_through(&self, problem: &Problem) -> bool {
        let is_as_bad = self.is_like(problem) || problem.description.severity > self.description.severity;
        is_as_bad && (self.explains(problem) || self.is_explained_by(problem))
    }

    /// Returns the present forms of this alarm's problem.
    fn own_problems<'a>(&self, seen: &'a Observation, now: Timestamp) -> Vec<&'a Problem> {
        let is_own = |problem: &&Problem| self.is_like(problem) && self.covers(problem, now);
        seen.problems.iter().filter(is_own).collect()
    }

    /// Whether a zone or node that has reported the problem does not respond.
    pub(super) fn lacks_source(&self, seen: &Observation) -> bool {
        !self.sources.is_disjoint(&seen.unavailable)
    }

    /// Returns the state, and the evidence for it. An alarm about calls recovers only by good calls.
    pub(super) fn state(&self, seen: &Observation) -> (AlarmState, Option<Assessment>) {
        if self.ended.is_some() {
            return (AlarmState::Resolved, self.ending.clone());
        }
        let lasting = seen.problems.iter().filter(|problem| self.lasts_through(problem));
        let assessment = match lasting.map(|problem| &problem.doubt).min() {
            Some(None) => return (AlarmState::Firing, None),
            Some(Some(doubt)) => Some(Assessment::unknown(doubt)),
            None if self.lacks_source(seen) => Some(Assessment::unknown("the zone or node that reported it does not respond")),
            None if self.baselines.is_empty() && !self.roots.is_disjoint(&seen.given_up) => {
                return (AlarmState::Recovering, Some(Assessment::unknown("its proxies have not come back")));
            }
            None => self.baselines.iter().map(|one| seen.recovery.assess(one)).reduce(Assessment::and),
        };
        match assessment {
            Some(Assessment::Bad { .. }) => (AlarmState::Firing, assessment),
            Some(Assessment::Unknown { .. }) => (AlarmState::Unknown, assessment),
            Some(Assessment::Good { .. }) | None => (AlarmState::Recovering, assessment),
        }
    }

    /// Whether the diagnosis still reports this alarm's problem, for certain or in doubt.
    pub(super) fn is_reported(&self, seen: &Observation) -> bool {
        seen.problems.iter().any(|problem| self.lasts_through(problem))
    }

    /// Adds the receivers that select the alarm now. Sends it again if its calls got much worse, or if a further finding `has_settled`.
    pub(super) fn announce(&mut self, seen: &Observation, selectors: &Selectors, has_settled: impl Fn(Subject) -> bool, now: Timestamp) {
        let mut problems = self.own_problems(seen, now);
        problems.retain(|problem| problem.trigger != Trigger::Never && problem.silence.is_none());
        if !problems.is_empty() && !self.lacks_source(seen) {
            self.findings
                .retain(|known| problems.iter().any(|problem| problem.findings.contains_key(known)));
        }
        for problem in problems {
            let affected = problem
                .affected
                .iter()
                .map(|(mesh, service)| FindingSubject::service(mesh, service));
            let places = Vec::from_iter(affected.chain(problem.causes.iter().cloned()));
            let selecting = selectors
                .iter()
                .filter(|(_, selector)| places.iter().any(|place| selector.selects(place)));
            self.selected_by.extend(selecting.map(|(name, _)| name.clone()));
            let mut added = problem
                .findings
                .iter()
                .filter(|(key, _)| !self.findings.contains(key) && has_settled(**key));
            // An alarm that 0.5 opened has no code, and has not recorded its findings.
            if let Some((_, first)) = added.next().filter(|_| !self.description.code.is_empty()) {
                let mut description = first.clone();
                if problem.findings.len() > 1 {
                    description.reason = format!("The alarm now has {} findings; `ursactl check` lists them", problem.findings.len());
                }
                self.findings = problem.findings.keys().copied().collect();
                self.escalate(&description, now);
            } else if problem.harm.is_some_and(|harm| self.takes_worse(harm, now)) {
                self.escalate(&problem.description, now);
            }
        }
    }

    /// Records the present harm if it is news, and returns whether the receivers must learn it.
    fn takes_worse(&mut self, harm: AlarmImpact, now: Timestamp) -> bool {
        let known = self.harm.get_or_insert(harm);
        // The share covers up to a minute, so one step for the worse can look like several. A higher share waits for that minute.
        let is_fresh = now.0 < self.escalations.last().map_or(self.opened, |last| last.at).0 + DIAGNOSING;
        if is_fresh && harm.what == known.what {
            return false;
        }
        let is_back = self.quiet_since.take().is_some_and(|since| now.0 >= since.0 + FORGOTTEN);
        let is_worse = is_back || harm.is_much_worse_than(known);
        if is_worse {
            *known = harm;
        }
        is_worse
    }

    fn escalate(&mut self, worse: &AlarmDescription, at: Timestamp) {
        let (worse, own) = (bounded(worse), &mut self.description);
        (own.summary, own.reason, own.advice, self.acknowledged) = (worse.summary, worse.reason, worse.advice, None);
        self.version += 1;
        self.escalations.push(Escalation {
            number: self.escalations.last().map_or(1, |last| last.number + 1),
            at,
            version: self.version,
            earlier_code: std::mem::replace(&mut own.code, worse.code),
        });
        if self.escalations.len() > MAX_KEPT {
            self.escalations.remove(0);
        }
    }

    /// Takes over what the alarm's problems affect now. While a source is unavailable, it also keeps what it had.
    pub(super) fn follow(&mut self, seen: &Observation, now: Timestamp) {
        let problems = self.own_problems(seen, now);
        if !problems.is_empty() && !self.lacks_source(seen) {
            self.forget_subjects();
        }
        self.add_subjects(&problems);
    }

    fn forget_subjects(&mut self) {
        (self.roots, self.subjects, self.sources) = Default::default();
    }

    fn add_subjects(&mut self, problems: &[&Problem]) {
        self.roots = first_of(problems.iter().map(|one| &one.root).chain(&self.roots).copied());
        self.subjects = first_of(problems.iter().flat_map(|one| &one.subjects).chain(&self.subjects).copied());
        self.sources = first_of(problems.iter().flat_map(|one| &one.sources).chain(&self.sources).cloned());
        for baseline in problems.iter().flat_map(|one| &one.baselines) {
            if let Some(known) = self.baselines.iter_mut().find(|known| known.is_same(baseline)) {
                known.widen(baseline);
            } else if self.baselines.len() < MAX_KEPT {
                self.baselines.push(baseline.clone());
            }
        }
    }

    pub(super) fn resolve(&mut self, at: Timestamp, ending: Option<Assessment>) {
        self.forget_subjects();
        (self.findings, self.baselines) = Default::default();
        (self.ended, self.ending) = (Some(at), ending);
        self.version += 1;
    }

    /// Sets or removes the acknowledgement. A repeated request changes nothing, and so sends nothing.
    pub(super) fn acknowledge(&mut self, new: Option<AlarmAcknowledgement>) {
        let words = |one: &Option<AlarmAcknowledgement>| one.clone().map(|one| (one.by, one.comment));
        if words(&new) != words(&self.acknowledged) {
            self.acknowledged = new;
            self.version += 1;
        }
    }

    /// Whether this receiver gets the alarm. One that got its start also gets its end.
    pub(super) fn is_for(&self, receiver: &str, selector: &Selector) -> bool {
        selector.selects_all() || self.selected_by.contains(receiver) || self.sent.contains_key(receiver)
    }

    /// Records that a receiver accepted this version of the alarm `at` that time. A repeated call changes nothing.
    pub(super) fn mark_sent(&mut self, receiver: &str, version: u32, at: Timestamp) {
        let about = match self.sent.get(receiver) {
            Some(known) if *known >= version => return,
            _ if self.ended.is_some() && version == self.version => "end",
            Some(_) => "update",
            None => "start",
        };
        self.sent.insert(receiver.to_owned(), version);
        let (receiver, at, about) = (receiver.to_owned(), at.rfc3339(), about.to_owned());
        self.notifications.push(SentNotification { receiver, at, about });
        if self.notifications.len() > MAX_KEPT {
            self.notifications.remove(0);
        }
    }

    pub(super) fn is_sent_to(&self, receiver: &str) -> bool {
        self.sent.get(receiver) == Some(&self.version)
    }

    /// Returns the alarm for the API, with the present figures and cause of its problem.
    pub(super) fn shown(&self, seen: &Observation, now: Timestamp) -> OnCallAlarm {
        let problems = self.own_problems(seen, now);
        let (state, assessment) = self.state(seen);
        let affected = problems.iter().flat_map(|problem| &problem.affected);
        OnCallAlarm {
            id: self.id.clone(),
            state,
            assessment,
            escalated: self.escalations.last().map(|last| last.at.rfc3339()),
            silence: problems.first().and_then(|problem| problem.silence.clone()),
            affected: affected.take(MAX_SUBJECTS).map(|(_, service)| service.clone()).collect(),
            description: bounded(problems.first().map_or(&self.description, |problem| &problem.description)),
            since: self.since.map(Timestamp::rfc3339),
            ended: self.ended.map(Timestamp::rfc3339),
            acknowledged: self.acknowledged.clone(),
            notified: self.sent.keys().cloned().collect(),
            notifications: self.notifications.clone(),
        }
    }
}

impl StoredRecord for Ledger {
    const KIND: InternalRecordKind = InternalRecordKind::Alarms;
}

impl Ledger {
    pub(super) fn is_stored(view: &StoreView) -> bool {
        records::get(view, Self::KIND.name()).is_some()
    }

    pub(super) fn read(view: &StoreView) -> Result<Self, Error> {
        let unreadable = |_| Error::internal("The stored alarms cannot be read: `ursactl check` says what to do");
        Ok(Self {
            history: view.history_id().to_string(),
            ..Self::load(view, Self::KIND.name()).map_err(unreadable)?.unwrap_or_default()
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty() && self.failures.is_empty() && self.silences.is_empty() && self.nodes.is_empty()
    }

    /// Stores a node's report, and drops the reports of nodes that are no `members` any more.
    pub(super) fn report(&mut self, node: u64, report: &NodeReport, members: &[u64]) {
        if self.nodes.get(&node).is_none_or(|stored| report.replaces(stored)) {
            self.nodes.insert(node, report.clone());
        }
        self.nodes.retain(|id, _| members.is_empty() || members.contains(id));
        if self.nodes.values().all(|report| report.receivers.is_empty()) {
            self.nodes.clear();
        }
    }

    /// Returns the operation that stores this ledger, or deletes it if it is empty. It fails if the ledger has changed since `view`.
    pub(super) fn write(&self, view: &StoreView) -> Result<WriteOp, Error> {
        let put = self.save(WritingControlPlane::Global, Self::KIND.name(), view);
        let put = put.ok_or_else(|| Error::internal("Could not store the alarms"))?;
        if self.is_empty() {
            let (key, expect) = (put.key, put.expect);
            return Ok(WriteOp::Delete { key, expect });
        }
        Ok(WriteOp::Put(put))
    }

    pub(super) fn open(&self) -> impl Iterator<Item = &Record> {
        self.records.iter().filter(|record| record.ended.is_none())
    }

    /// Whether a problem deserves an alarm, and no open alarm covers it.
    pub(super) fn lacks(&self, problem: &Problem, now: Timestamp) -> bool {
        problem.trigger != Trigger::Never && !self.open().any(|record| record.covers(problem, now))
    }

    pub(super) fn has_room_for(&self, description: &AlarmDescription) -> bool {
        let counts = |record: &&Record| record.description.severity == description.severity && record.description.topic != TOO_MANY;
        description.topic == TOO_MANY || self.open().filter(counts).count() < MAX_OPEN
    }

    /// Builds the alarm for a problem. Every node gives it the same id, so a user can acknowledge it before it is stored.
    pub(super) fn record_of(&self, problem: &Problem, now: Timestamp) -> Record {
        let AlarmDescription { topic, severity, .. } = &problem.description;
        let origin = format!("{} {} {}", self.history, self.generation, problem.root.0);
        let hash = |attempt: usize| Subject::of(&[&origin, topic, severity.name(), &attempt.to_string()]);
        let mut ids = (0..=self.records.len()).map(|attempt| hash(attempt).short());
        // The diagnosis can date an incident back into the one before it.
        let place = |one: &AlarmDescription| (one.mesh.clone(), one.called.clone());
        let earlier = self
            .records
            .iter()
            .filter(|other| problem.harm.is_some() && place(&other.description) == place(&problem.description));
        let last_end = earlier.filter_map(|other| other.ended).max().unwrap_or_default();
        let mut record = Record {
            id: ids.find(|id| self.records.iter().all(|other| other.id != *id)).unwrap_or_default(),
            description: bounded(&problem.description),
            since: problem.since.map(|since| since.max(last_end)),
            harm: problem.harm,
            findings: problem.findings.keys().copied().collect(),
            opened: now,
            ..Record::default()
        };
        record.add_subjects(&[problem]);
        record
    }

    /// Marks the silenced problems, and adds a problem for each severity that has more others than there is room for.
    pub(super) fn completed(&self, seen: &Observation, now: Timestamp) -> Observation {
        let mut seen = seen.clone();
        silences::mark(&mut seen.problems, &self.silences, now);
        let is_left_out =
            |problem: &&Problem| problem.silence.is_none() && !self.has_room_for(&problem.description) && self.lacks(problem, now);
        let full: BTreeSet<AlarmSeverity> = seen
            .problems
            .iter()
            .filter(is_left_out)
            .map(|one| one.description.severity)
            .collect();
        seen.problems.extend(full.into_iter().map(|severity| {
            let summary = format!(
                "More than {MAX_OPEN} alarms have the severity {}; the others are sent as these end",
                severity.name()
            );
            let root = Subject::of(&[TOO_MANY, severity.name()]);
            Problem::new(TOO_MANY, severity, root, summary, "`ursactl alarms` lists them").code(FindingCode::TooMany)
        }));
        seen
    }

    /// Returns the stored alarms, and one for each problem that has none yet. Also returns the number of problems that are left out.
    pub(super) fn list(&self, seen: &Observation, now: Timestamp) -> (Vec<Record>, usize) {
        let (mut all, mut problems) = (self.clone(), seen.problems.iter());
        while all.records.len() < MAX_LISTED
            && let Some(problem) = problems.next()
        {
            if all.lacks(problem, now) {
                all.records.push(all.record_of(problem, now));
            }
        }
        (all.records, problems.filter(|problem| self.lacks(problem, now)).count())
    }

    /// Drops old resolved alarms, ended silences, and the failures of receivers that no longer exist.
    pub(super) fn prune(&mut self, receivers: &Selectors, now: Timestamp) {
        self.failures.retain(|name, _| receivers.contains_key(name));
        self.silences.retain(|silence| silences::is_active(silence, now));
        let expiry = |record: &Record| {
            let is_sent = receivers
                .iter()
                .all(|(name, selector)| record.is_sent_to(name) || !record.is_for(name, selector));
            Some((record.ended?.0 + if is_sent { KEPT } else { KEPT_UNSENT }, record.id.clone()))
        };
        let expiries: BTreeSet<(u64, String)> = self.records.iter().filter_map(expiry).filter(|(at, _)| *at > now.0).collect();
        let kept: BTreeSet<String> = expiries.into_iter().rev().take(MAX_RESOLVED).map(|(_, id)| id).collect();
        let before = self.records.len();
        self.records.retain(|record| record.ended.is_none() || kept.contains(&record.id));
        self.generation += u64::from(self.records.len() < before);
    }
}
