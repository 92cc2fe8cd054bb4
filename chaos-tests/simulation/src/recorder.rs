//! Records the clients' requests and responses: the history of each key, all writes by their ids, and counters. An operation without a
//! response stays open, because it may or may not have taken effect.
use std::collections::BTreeMap;
use std::fmt;
use std::ops::AddAssign;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use ursa_state::{Revision, WritePrecondition};

use crate::effects::FaultEffectCounts;
use crate::oracles::conditions::WriteCondition;
use crate::oracles::linearizable::{RegisterAction, RegisterOperation};
use crate::oracles::writes::WriteOutcome;
use crate::world::MembershipCounters;

/// Everything that clients did. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct ClientRecorder(Arc<Mutex<Recorded>>);

#[derive(Debug, Default)]
struct Recorded {
    moment: u64,
    histories: BTreeMap<String, Vec<RegisterOperation>>,
    writes: BTreeMap<String, WriteOutcome>,
    conditions: BTreeMap<String, WriteCondition>,
    /// Newest revision that any client has seen.
    newest: Revision,
    acknowledged: u64,
    reads: u64,
    early: u64,
    overtaken: u64,
    first: u64,
    returned: u64,
}

/// Counters of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SimulationCounters {
    pub acknowledged: u64,
    pub reads: u64,
    pub unknown: u64,
    /// Number of committed writes that a client computed from the leader's local state, without a read barrier. The next field,
    /// `conflict_reason`, counts the writes of this kind that failed because the leader lost leadership.
    pub early: u64,
    pub overtaken: u64,
    /// Writes that were sent as soon as a node became the leader.
    pub first: u64,
    /// Number of writes that a client computed from a leader's local state, held back while that node lost leadership, and sent when the
    /// node was the leader again.
    pub returned: u64,
    /// Number of acknowledged writes with a precondition. `rejected` counts the writes whose precondition failed.
    pub conditional: u64,
    pub rejected: u64,
    /// Membership changes.
    pub members: MembershipCounters,
    /// What the injected faults did.
    pub effects: FaultEffectCounts,
    /// Number of nodes that had the same state at the end of the run.
    pub agreed: u64,
}

impl AddAssign for SimulationCounters {
    fn add_assign(&mut self, other: Self) {
        self.acknowledged += other.acknowledged;
        self.reads += other.reads;
        self.unknown += other.unknown;
        self.early += other.early;
        self.overtaken += other.overtaken;
        self.first += other.first;
        self.returned += other.returned;
        self.conditional += other.conditional;
        self.rejected += other.rejected;
        self.members += other.members;
        self.effects += other.effects;
        self.agreed += other.agreed;
    }
}

impl fmt::Display for SimulationCounters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "writes: {} acknowledged, {} of them with a precondition, {} rejected for one, {} unknown; {} were decided on the leader's \
             view, {} more were not committed; {} went at once to a new leader, {} to one that led again; {} reads; {} nodes agreed in the end\n  {}\n  {}",
            self.acknowledged,
            self.conditional,
            self.rejected,
            self.unknown,
            self.early,
            self.overtaken,
            self.first,
            self.returned,
            self.reads,
            self.agreed,
            self.members,
            self.effects
        )
    }
}

impl ClientRecorder {
    fn moment(&self) -> u64 {
        let mut recorded = self.0.lock();
        recorded.moment += 1;
        recorded.moment
    }

    pub(crate) fn newest(&self) -> Revision {
        self.0.lock().newest
    }

    /// Starts an operation. Its outcome is unknown until [`ClientRecorder::end`].
    pub(crate) fn begin(&self, key: &str, action: RegisterAction) -> usize {
        let called = self.moment();
        let mut recorded = self.0.lock();
        let history = recorded.histories.entry(key.to_owned()).or_default();
        history.push(RegisterOperation {
            action,
            called,
            returned: None,
        });
        history.len() - 1
    }

    /// Ends an operation with this result.
    pub(crate) fn end(&self, key: &str, nth: usize, action: RegisterAction) {
        let returned = Some(self.moment());
        if let Some(operation) = self.0.lock().histories.get_mut(key).and_then(|history| history.get_mut(nth)) {
            (operation.action, operation.returned) = (action, returned);
        }
    }

    /// Records that an operation had no effect. The operation becomes a read without a response, which the linearizability check ignores.
    pub(crate) fn forget(&self, key: &str, nth: usize) {
        if let Some(operation) = self.0.lock().histories.get_mut(key).and_then(|history| history.get_mut(nth)) {
            operation.action = RegisterAction::Read(None);
        }
    }

    /// Records the precondition of a write that is about to be sent.
    pub(crate) fn asked(&self, id: &str, condition: WriteCondition) {
        self.0.lock().conditions.insert(id.to_owned(), condition);
        self.told(id, WriteOutcome::Nothing);
    }

    pub(crate) fn told(&self, id: &str, told: WriteOutcome) {
        let mut recorded = self.0.lock();
        if let WriteOutcome::Done(revision) | WriteOutcome::Unchanged(revision) | WriteOutcome::Rejected(revision) = told {
            recorded.newest = recorded.newest.max(revision);
        }
        recorded.acknowledged += u64::from(matches!(told, WriteOutcome::Done(_) | WriteOutcome::Unchanged(_)));
        recorded.writes.insert(id.to_owned(), told);
    }

    /// Counts a write that was based on the leader's local state, and whether it was committed.
    pub(crate) fn decided_early(&self, committed: bool) {
        let mut recorded = self.0.lock();
        match committed {
            true => recorded.early += 1,
            false => recorded.overtaken += 1,
        }
    }

    /// Counts a write that was sent as soon as a node became the leader.
    pub(crate) fn called_first(&self) {
        self.0.lock().first += 1;
    }

    /// Counts a write that was computed from a leader's local state, and sent only after that node had lost and regained leadership.
    pub(crate) fn came_back(&self) {
        self.0.lock().returned += 1;
    }

    pub(crate) fn read(&self, revision: Revision) {
        let mut recorded = self.0.lock();
        recorded.newest = recorded.newest.max(revision);
        recorded.reads += 1;
    }

    pub fn histories(&self) -> BTreeMap<String, Vec<RegisterOperation>> {
        self.0.lock().histories.clone()
    }

    pub fn writes(&self) -> BTreeMap<String, WriteOutcome> {
        self.0.lock().writes.clone()
    }

    /// The precondition of each write.
    pub fn conditions(&self) -> BTreeMap<String, WriteCondition> {
        self.0.lock().conditions.clone()
    }

    pub fn done(&self) -> SimulationCounters {
        let recorded = self.0.lock();
        let told = |of: fn(&WriteOutcome) -> bool| recorded.writes.iter().filter(move |(_, told)| of(told));
        let conditional = told(|told| matches!(told, WriteOutcome::Done(_) | WriteOutcome::Unchanged(_)));
        let depends = |id: &String| {
            recorded
                .conditions
                .get(id)
                .is_some_and(|condition| condition.expect != WritePrecondition::Any)
        };
        SimulationCounters {
            acknowledged: recorded.acknowledged,
            reads: recorded.reads,
            unknown: told(|told| *told == WriteOutcome::Nothing).count() as u64,
            early: recorded.early,
            overtaken: recorded.overtaken,
            first: recorded.first,
            returned: recorded.returned,
            conditional: conditional.filter(|(id, _)| depends(id)).count() as u64,
            rejected: told(|told| matches!(told, WriteOutcome::Rejected(_))).count() as u64,
            ..SimulationCounters::default()
        }
    }
}
