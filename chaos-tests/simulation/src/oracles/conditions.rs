//! Oracle: a write with a precondition takes effect if and only if the precondition held.
//!
//! The oracle derives each key's value before a revision from the agreed order of changes. The precondition of a committed write must match
//! that value, whatever response the client got. The precondition of a rejected write must not match the value at the revision of the
//! rejection.
use std::collections::BTreeMap;

use ursa_model::ResourceKey;
use ursa_state::{Revision, WritePrecondition};

use super::agreement::ReportedRevision;
use super::writes::WriteOutcome;
use crate::judge::ViolationCollector;

/// Precondition of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteCondition {
    pub key: ResourceKey,
    pub expect: WritePrecondition,
}

/// Version of a resource; `None` if it does not exist.
pub type KeyVersion = Option<u64>;

/// Effect of one revision on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyTransition {
    pub key: ResourceKey,
    pub before: KeyVersion,
    pub after: KeyVersion,
}

/// Checks the precondition of every write in a run against the stored versions. Revisions up to `kept_from` may have been compacted.
pub fn judge(
    conditions: &BTreeMap<String, WriteCondition>,
    writes: &BTreeMap<String, WriteOutcome>,
    revisions: &BTreeMap<Revision, ReportedRevision>,
    kept_from: Revision,
    judge: &ViolationCollector,
) {
    let order = Order::new(revisions, kept_from);
    for wrong in order.gaps() {
        judge.report("conditions", wrong);
    }
    for (revision, entry) in revisions {
        let Some(condition) = conditions.get(&entry.actor) else { continue };
        // Revision 0 is the state before the first write.
        let stored = order.stored(&condition.key, revision.saturating_sub(1));
        if stored.is_some_and(|stored| !fits(condition.expect, stored)) {
            let text = format!("{} was done at revision {revision}, {condition:?} but {stored:?}", entry.actor);
            judge.report("conditions", text);
        }
    }
    for (id, told) in writes {
        let Some(condition) = conditions.get(id) else { continue };
        let (at, right) = match told {
            WriteOutcome::Unchanged(at) => (*at, true),
            WriteOutcome::Rejected(at) => (*at, false),
            // Committed writes were judged above, by their revision.
            WriteOutcome::Done(_) | WriteOutcome::Refused | WriteOutcome::Nothing => continue,
        };
        let fitted = match order.stored(&condition.key, at) {
            _ if condition.expect == WritePrecondition::Any => true,
            Some(stored) => fits(condition.expect, stored),
            None => continue,
        };
        if fitted != right {
            judge.report("conditions", format!("{id} was told {told:?}, {condition:?} fits: {fitted}"));
        }
    }
}

fn fits(expect: WritePrecondition, stored: KeyVersion) -> bool {
    match expect {
        WritePrecondition::Any => true,
        WritePrecondition::Absent => stored.is_none(),
        WritePrecondition::Present => stored.is_some(),
        WritePrecondition::Version(wanted) => stored == Some(wanted),
    }
}

/// For each key, its changes in the order of their revisions.
struct Order<'a> {
    steps: BTreeMap<&'a ResourceKey, BTreeMap<Revision, &'a KeyTransition>>,
    kept_from: Revision,
}

impl<'a> Order<'a> {
    fn new(revisions: &'a BTreeMap<Revision, ReportedRevision>, kept_from: Revision) -> Self {
        let mut steps: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for (revision, entry) in revisions {
            for step in &entry.steps {
                steps.entry(&step.key).or_default().insert(*revision, step);
            }
        }
        Self { steps, kept_from }
    }

    /// Returns the version of a key at a revision. The outer `None` means that the version is unknown because of compaction.
    fn stored(&self, key: &ResourceKey, at: Revision) -> Option<KeyVersion> {
        let steps = self.steps.get(key);
        let before = steps.and_then(|steps| steps.range(..=at).next_back());
        let next = steps.and_then(|steps| steps.range(at + 1..).next());
        match (before, next) {
            (Some((revision, step)), _) if *revision >= self.kept_from => Some(step.after),
            (None, _) if self.kept_from == 0 => Some(None),
            // Use the `before` version of the key's next change. No change after `at` was compacted, so the key already had that version at
            // `at`.
            (_, Some((_, step))) if at >= self.kept_from => Some(step.before),
            _ => None,
        }
    }

    /// Finds inconsistent changes: a change's `before` version must equal the `after` version of the previous change to the same key.
    fn gaps(&self) -> impl Iterator<Item = String> {
        self.steps.iter().flat_map(|(key, steps)| {
            let pairs = steps.iter().zip(steps.iter().skip(1));
            let kept = pairs.filter(|((revision, _), _)| **revision >= self.kept_from);
            let wrong = kept.filter(|((_, one), (_, next))| one.after != next.before);
            wrong.map(move |((at, one), (revision, next))| {
                format!(
                    "{key} held {:?} after revision {at}, and {:?} before {revision}",
                    one.after, next.before
                )
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use ursa_model::Timestamp;
    use ursa_state::{Changeset, PutOp, RequestId, StoreCommand, StoreState, WriteOp};

    use super::super::agreement::AgreementOracle;
    use super::*;
    use crate::trace::SimulationTrace;

    fn key() -> ResourceKey {
        ResourceKey::mesh_itself("a").unwrap()
    }

    fn put(n: u64) -> WriteOp {
        WriteOp::Put(PutOp {
            key: key(),
            labels: Default::default(),
            spec: serde_json::json!({ "n": n }),
            status: None,
            owner: None,
            expect: WritePrecondition::Any,
        })
    }

    /// Applies four writes to one key of a real `StoreState`, and returns the resulting changes. The key is created at revision 1, updated at 2,
    /// deleted at 3, and created again at 4. The writes have the IDs `w1` to `w4`.
    fn revisions(judge: &ViolationCollector) -> BTreeMap<Revision, ReportedRevision> {
        let (mut state, agreement) = (StoreState::default(), AgreementOracle::new(judge.clone()));
        let ops = [put(1), put(2), WriteOp::delete(key()), put(4)];
        for (op, index) in ops.into_iter().zip(1_u64..) {
            let mut set = Changeset::atomic(RequestId(index.into()), Timestamp(index), vec![op]);
            set.actor = format!("w{index}");
            state.apply(index, &StoreCommand::Change(set));
        }
        state
            .view()
            .changes_since(0)
            .unwrap()
            .for_each(|changes| agreement.told(1, changes));
        assert_eq!(state.view().get(&key()).unwrap().version, 1);
        agreement.changes()
    }

    /// Returns the number of findings if the write `id` has the precondition `expect`, and its client got the response `told`.
    fn findings(id: &str, expect: WritePrecondition, told: WriteOutcome, kept_from: Revision) -> usize {
        let found = ViolationCollector::new(SimulationTrace::new(9));
        let conditions = BTreeMap::from([(id.to_owned(), WriteCondition { key: key(), expect })]);
        let writes = BTreeMap::from([(id.to_owned(), told)]);
        judge(&conditions, &writes, &revisions(&found), kept_from, &found);
        found.findings().len()
    }

    #[tokio::test]
    async fn committed_write_must_have_met_its_precondition() {
        let done = |id, expect| findings(id, expect, WriteOutcome::Nothing, 0);
        assert_eq!(
            (done("w1", WritePrecondition::Absent), done("w1", WritePrecondition::Present)),
            (0, 1)
        );
        assert_eq!(
            (done("w2", WritePrecondition::Version(1)), done("w2", WritePrecondition::Version(2))),
            (0, 1)
        );
        assert_eq!(
            (done("w3", WritePrecondition::Present), done("w3", WritePrecondition::Absent)),
            (0, 1)
        );
        assert_eq!(
            (done("w4", WritePrecondition::Absent), done("w4", WritePrecondition::Version(2))),
            (0, 1)
        );
        assert_eq!(done("w4", WritePrecondition::Any), 0);
        // Compacted revisions cannot be checked. The first retained revision can, because it records the key's previous version.
        assert_eq!(findings("w1", WritePrecondition::Present, WriteOutcome::Nothing, 3), 0);
        assert_eq!(findings("w4", WritePrecondition::Present, WriteOutcome::Nothing, 3), 1);
    }

    #[tokio::test]
    async fn rejected_write_must_have_failed_its_precondition() {
        let told = |expect, told| findings("w9", expect, told, 0);
        assert_eq!(
            (
                told(WritePrecondition::Absent, WriteOutcome::Rejected(2)),
                told(WritePrecondition::Absent, WriteOutcome::Rejected(3))
            ),
            (0, 1)
        );
        assert_eq!(
            (
                told(WritePrecondition::Version(1), WriteOutcome::Rejected(2)),
                told(WritePrecondition::Version(2), WriteOutcome::Rejected(2))
            ),
            (0, 1)
        );
        assert_eq!(
            (
                told(WritePrecondition::Present, WriteOutcome::Rejected(0)),
                told(WritePrecondition::Present, WriteOutcome::Rejected(4))
            ),
            (0, 1)
        );
        assert_eq!(
            told(WritePrecondition::Any, WriteOutcome::Rejected(2)),
            1,
            "nothing to reject it for"
        );
        assert_eq!(
            (
                told(WritePrecondition::Absent, WriteOutcome::Unchanged(3)),
                told(WritePrecondition::Absent, WriteOutcome::Unchanged(4))
            ),
            (0, 1)
        );
        assert_eq!(
            findings("w9", WritePrecondition::Absent, WriteOutcome::Rejected(1), 2),
            0,
            "forgotten"
        );
    }

    #[tokio::test]
    async fn oracle_detects_a_change_to_an_absent_key() {
        let found = ViolationCollector::new(SimulationTrace::new(9));
        let mut revisions = revisions(&found);
        revisions.remove(&2);
        judge(&BTreeMap::new(), &BTreeMap::new(), &revisions, 2, &found);
        assert_eq!(found.findings(), [], "it may be forgotten");
        judge(&BTreeMap::new(), &BTreeMap::new(), &revisions, 0, &found);
        assert!(found.findings()[0].what.contains("after revision 1"), "{:?}", found.findings());
    }
}
