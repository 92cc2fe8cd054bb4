//! Oracle: no acknowledged write is lost, none is applied twice, and no rejected write is applied. Each revision records the ID of the
//! operation that created it. That ID stays the same when a write is retried, at any node.
use std::collections::BTreeMap;

use ursa_state::Revision;

use super::agreement::ReportedRevision;
use crate::judge::ViolationCollector;

/// The response that a client got for a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// Applied at this revision.
    Done(Revision),
    /// The write changed nothing, because the store already had this content at this revision.
    Unchanged(Revision),
    /// The precondition did not hold at this revision.
    Rejected(Revision),
    /// The write was not accepted.
    Refused,
    /// No answer: the outcome is unknown.
    Nothing,
}

/// Checks the response to every write in a run against the committed revisions. Revisions up to `kept_from` may have been compacted.
pub fn judge(
    writes: &BTreeMap<String, WriteOutcome>,
    revisions: &BTreeMap<Revision, ReportedRevision>,
    kept_from: Revision,
    judge: &ViolationCollector,
) {
    let mut by_actor: BTreeMap<&str, Vec<Revision>> = BTreeMap::new();
    for (revision, entry) in revisions {
        by_actor.entry(&entry.actor).or_default().push(*revision);
    }
    for (id, told) in writes {
        let made = by_actor.get(id.as_str()).map(Vec::as_slice).unwrap_or_default();
        let wrong = match (told, made) {
            (_, [_, _, ..]) => Some(format!("{id} was done twice, at revisions {made:?}")),
            (WriteOutcome::Done(at), [made]) if made != at => Some(format!("{id} was acknowledged at {at} and is at {made}")),
            (WriteOutcome::Done(at), []) if *at > kept_from => Some(format!("{id}, acknowledged at revision {at}, is lost")),
            (WriteOutcome::Unchanged(_), [at]) => Some(format!("{id} was said to change nothing and is at revision {at}")),
            (WriteOutcome::Rejected(_), [at]) => Some(format!("{id} was rejected and is at revision {at}")),
            (WriteOutcome::Refused, [at]) => Some(format!("{id} was refused and is at revision {at}")),
            _ => None,
        };
        if let Some(wrong) = wrong {
            judge.report("writes", wrong);
        }
    }
}

#[cfg(test)]
mod tests {
    use ursa_state::RevisionChanges;

    use super::super::agreement::AgreementOracle;
    use super::*;
    use crate::trace::SimulationTrace;

    fn findings(told: WriteOutcome, revisions: &[u64]) -> usize {
        let found = ViolationCollector::new(SimulationTrace::new(9));
        let agreement = AgreementOracle::new(found.clone());
        for revision in revisions {
            let changes = RevisionChanges {
                revision: *revision,
                at: Default::default(),
                global: None,
                actor: "w1".to_owned(),
                changes: Vec::new(),
            };
            agreement.told(1, &changes);
        }
        judge(&BTreeMap::from([("w1".to_owned(), told)]), &agreement.changes(), 3, &found);
        found.findings().len()
    }

    #[tokio::test]
    async fn acknowledged_write_must_be_stored_exactly_once() {
        assert_eq!(findings(WriteOutcome::Done(7), &[7]), 0);
        assert_eq!(findings(WriteOutcome::Done(7), &[]), 1, "lost");
        assert_eq!(findings(WriteOutcome::Done(2), &[]), 0, "forgotten by compaction");
        assert_eq!(findings(WriteOutcome::Done(7), &[8]), 1, "elsewhere");
        assert_eq!(findings(WriteOutcome::Done(7), &[7, 8]), 1, "twice");
        assert_eq!(
            (findings(WriteOutcome::Refused, &[]), findings(WriteOutcome::Refused, &[7])),
            (0, 1)
        );
        assert_eq!(
            (
                findings(WriteOutcome::Unchanged(7), &[]),
                findings(WriteOutcome::Unchanged(7), &[7])
            ),
            (0, 1)
        );
        assert_eq!(
            (findings(WriteOutcome::Rejected(6), &[]), findings(WriteOutcome::Rejected(6), &[7])),
            (0, 1)
        );
        assert_eq!(
            (findings(WriteOutcome::Nothing, &[]), findings(WriteOutcome::Nothing, &[7])),
            (0, 0)
        );
    }
}
