//! The stored form of alarms, and the rules by which a problem belongs to an alarm. Does no I/O.
//!
//! The diagnosis of an incident changes while it lasts: a deeper cause appears, or the root recovers before its consequences. So an alarm
//! is not identified by one cause. It follows the subjects of the problems that it covers.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use ursa_api::alarms::{Acknowledgement, Alarm, Description, RECORD, Severity, State};
use ursa_backend::defaults;
use ursa_model::{Kind, ResourceKey, Timestamp, kind::config::Config, labels::Site};
use ursa_rest::Error;
use ursa_state::{Expect, Op, View};

use super::problems::{Observation, Problem, Source, Subject, Trigger};

/// Maximum number of open alarms of each severity. One more alarm then says that there are others.
pub(super) const MAX_OPEN: usize = 50;
/// Maximum number of resolved alarms that are kept.
const MAX_RESOLVED: usize = 100;
/// Maximum number of subjects that an alarm follows, of its roots, and of its sources.
const MAX_SUBJECTS: usize = 256;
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
}

/// One stored alarm.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    pub(super) id: String,
    /// The problem as it was when the alarm opened. It never changes, because Alertmanager identifies an alert by its labels.
    pub(super) description: Description,
    pub(super) since: Option<Timestamp>,
    pub(super) opened: Timestamp,
    pub(super) ended: Option<Timestamp>,
    pub(super) acknowledged: Option<Acknowledgement>,
    /// Counts the changes that receivers must learn: acknowledgements, and the end.
    pub(super) version: u32,
    /// For each receiver, the version that it has accepted.
    pub(super) sent: BTreeMap<String, u32>,
    roots: BTreeSet<Subject>,
    subjects: BTreeSet<Subject>,
    sources: BTreeSet<Source>,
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

fn bounded(description: &Description) -> Description {
    Description {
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

    pub(super) fn state(&self, seen: &Observation) -> State {
        if self.ended.is_some() {
            State::Resolved
        } else if seen.problems.iter().any(|problem| self.lasts_through(problem)) {
            State::Firing
        } else if self.sources.is_disjoint(&seen.unavailable) {
            State::Recovering
        } else {
            State::Unknown
        }
    }

    /// Takes over what the alarm's problems affect now. While a source is unavailable, it also keeps what it had.
    pub(super) fn follow(&mut self, seen: &Observation, now: Timestamp) {
        let problems = self.own_problems(seen, now);
        if !problems.is_empty() && self.sources.is_disjoint(&seen.unavailable) {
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
    }

    pub(super) fn resolve(&mut self, at: Timestamp) {
        self.forget_subjects();
        self.ended = Some(at);
        self.version += 1;
    }

    /// Sets or removes the acknowledgement. A repeated request changes nothing, and so sends nothing.
    pub(super) fn acknowledge(&mut self, new: Option<Acknowledgement>) {
        let words = |one: &Option<Acknowledgement>| one.clone().map(|one| (one.by, one.comment));
        if words(&new) != words(&self.acknowledged) {
            self.acknowledged = new;
            self.version += 1;
        }
    }

    pub(super) fn is_sent_to(&self, receiver: &str) -> bool {
        self.sent.get(receiver) == Some(&self.version)
    }

    /// Returns the alarm for the API, with the present figures and cause of its problem.
    pub(super) fn shown(&self, seen: &Observation, now: Timestamp) -> Alarm {
        let problems = self.own_problems(seen, now);
        Alarm {
            id: self.id.clone(),
            state: self.state(seen),
            description: bounded(problems.first().map_or(&self.description, |problem| &problem.description)),
            since: self.since.map(Timestamp::rfc3339),
            ended: self.ended.map(Timestamp::rfc3339),
            acknowledged: self.acknowledged.clone(),
            notified: self.sent.keys().cloned().collect(),
        }
    }
}

fn key() -> Option<ResourceKey> {
    ResourceKey::new(Kind::Config, "", RECORD).ok()
}

impl Ledger {
    pub(super) fn is_stored(view: &View) -> bool {
        key().is_some_and(|key| view.get(&key).is_some())
    }

    pub(super) fn read(view: &View) -> Result<Self, Error> {
        let Some(stored) = key().and_then(|key| view.get(&key)) else {
            return Ok(Self::default());
        };
        let read = stored.spec::<Config>().and_then(|spec| serde_json::from_str(&spec.config));
        read.map_err(|_| Error::internal("The stored alarms cannot be read: a newer version may have written them"))
    }

    /// Returns the operation that stores this ledger, or deletes it if it is empty. It fails if the ledger has changed since `view`.
    pub(super) fn write(&self, view: &View) -> Result<Op, Error> {
        let text = serde_json::to_string(self).ok();
        let Some(Op::Put(mut put)) = text.and_then(|text| defaults::set_config(Site::Global, RECORD, &text)) else {
            return Err(Error::internal("Could not store the alarms"));
        };
        let expect = view.get(&put.key).map_or(Expect::Absent, |stored| Expect::Version(stored.version));
        if *self == Self::default() {
            return Ok(Op::Delete { key: put.key, expect });
        }
        put.expect = expect;
        Ok(Op::Put(put))
    }

    pub(super) fn open(&self) -> impl Iterator<Item = &Record> {
        self.records.iter().filter(|record| record.ended.is_none())
    }

    /// Whether a problem deserves an alarm, and no open alarm covers it.
    pub(super) fn lacks(&self, problem: &Problem, now: Timestamp) -> bool {
        problem.trigger != Trigger::Never && !self.open().any(|record| record.covers(problem, now))
    }

    pub(super) fn has_room_for(&self, description: &Description) -> bool {
        let counts = |record: &&Record| record.description.severity == description.severity && record.description.topic != TOO_MANY;
        description.topic == TOO_MANY || self.open().filter(counts).count() < MAX_OPEN
    }

    /// Builds the alarm for a problem. Every node gives it the same id, so a user can acknowledge it before it is stored.
    pub(super) fn record_of(&self, problem: &Problem, now: Timestamp) -> Record {
        let Description { topic, severity, .. } = &problem.description;
        let hash = |attempt: usize| Subject::of(&[&problem.root.0.to_string(), topic, severity.name(), &attempt.to_string()]);
        let mut ids = (0..=self.records.len()).map(|attempt| format!("{:08x}", hash(attempt).0 >> 32));
        let mut record = Record {
            id: ids.find(|id| self.records.iter().all(|other| other.id != *id)).unwrap_or_default(),
            description: bounded(&problem.description),
            since: problem.since,
            opened: now,
            ..Record::default()
        };
        record.add_subjects(&[problem]);
        record
    }

    /// Adds a problem for each severity that has more problems than there is room for.
    pub(super) fn with_overflow(&self, seen: &Observation, now: Timestamp) -> Observation {
        let is_left_out = |problem: &&Problem| !self.has_room_for(&problem.description) && self.lacks(problem, now);
        let full: BTreeSet<Severity> = seen
            .problems
            .iter()
            .filter(is_left_out)
            .map(|one| one.description.severity)
            .collect();
        let mut seen = seen.clone();
        seen.problems.extend(full.into_iter().map(|severity| {
            let summary = format!(
                "More than {MAX_OPEN} alarms have the severity {}; the others are sent as these end",
                severity.name()
            );
            let root = Subject::of(&[TOO_MANY, severity.name()]);
            Problem::new(TOO_MANY, severity, root, summary, "`ursactl alarms` lists them")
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

    /// Drops old resolved alarms, and the failures of receivers that no longer exist.
    pub(super) fn prune(&mut self, receivers: &[&str], now: Timestamp) {
        self.failures.retain(|name, _| receivers.contains(&name.as_str()));
        let expiry = |record: &Record| {
            let is_sent = receivers.iter().all(|receiver| record.is_sent_to(receiver));
            Some((record.ended?.0 + if is_sent { KEPT } else { KEPT_UNSENT }, record.id.clone()))
        };
        let expiries: BTreeSet<(u64, String)> = self.records.iter().filter_map(expiry).filter(|(at, _)| *at > now.0).collect();
        let kept: BTreeSet<String> = expiries.into_iter().rev().take(MAX_RESOLVED).map(|(_, id)| id).collect();
        self.records.retain(|record| record.ended.is_none() || kept.contains(&record.id));
    }
}
