//! Checks the changes that polling clients received from each node during the faults. A polling client repeatedly reads a node's change log
//! through the REST API. The code calls such a client a follower, but it is not a Raft follower.
//!
//! - Each response continues where the previous one ended, without gaps, repeats or reordering.
//! - All nodes report the same changes for the same revision.
//! - Every acknowledged write is reported by every node, at the revision of its acknowledgement.
//! - Applying all reported changes gives the current content.
//!
//! It is an error if a polling client did not reach the newest revision, or had to skip changes, because its record then proves nothing. To
//! save memory, a record keeps only the names of the changes and the newest value of each resource.
use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// Maximum number of findings to report. Further ones rarely add information.
const KEEP: usize = 20;

/// One revision in a node's change log, with the changes that it made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeLogEntry {
    /// The revision's number.
    pub revision: u64,
    /// Operation, type and name of each change.
    pub changes: BTreeSet<String>,
}

/// The change of one resource between two revisions.
#[derive(Clone, Debug)]
pub struct ChangeLogDiff {
    /// The type and name of the resource that changed.
    pub key: String,
    /// The resource's earlier content, if it existed.
    pub before: Option<Value>,
    /// The resource's later content, if it exists.
    pub after: Option<Value>,
}

/// One response to a client that polls a node's change log. It contains all changes after revision `from`, up to and including revision
/// `to`.
#[derive(Clone, Debug, Default)]
pub struct ChangeLogPage {
    /// The last revision that the polling client had received before this response.
    pub from: u64,
    /// The last revision that this response covers.
    pub to: u64,
    /// The ID of the store's revision history, to which the revision numbers in this response belong.
    pub history: String,
    /// The changes by revision, oldest first.
    pub entries: Vec<ChangeLogEntry>,
    /// The old and new value of each resource that this response reports as changed. A resource that was changed and then changed back is
    /// not listed.
    pub values: Vec<ChangeLogDiff>,
    /// Whether the polling client had to skip revisions and start over, because the node had already discarded the changes that the client
    /// requested.
    pub anew: bool,
    /// The node's error message, if the node rejected the requested revision. That must not happen, because clients request only revisions
    /// that some node has already reported.
    pub denied: Option<String>,
}

/// Everything that one follower (an API client that polls the change log) received.
#[derive(Clone, Debug, Default)]
pub struct ChangeLogFollowerRecord {
    /// The node whose change log the client polled.
    pub node: String,
    /// The revision at which the client began to poll the change log.
    pub begun: Option<u64>,
    /// The responses that the polling client received, in order. The resource values in them are checked on arrival and are not stored.
    pub batches: Vec<ChangeLogPage>,
    /// Number of requests without an answer.
    pub unanswered: u64,
    /// Whether the polling client has finished: it has read the change log up to the newest revision, and the resource values that it
    /// received were compared with the node's current resources.
    pub ended: bool,
    /// The latest reported value of each resource. `None` means deleted.
    mirror: BTreeMap<String, Option<Value>>,
    /// The errors that were found in the reported values.
    found: Vec<String>,
}

/// A range of revisions `(from, to)`, which excludes `from` and includes `to`.
type Span = (u64, u64);

impl ChangeLogFollowerRecord {
    /// Creates an empty record for a client that polls the change log of `node`.
    #[must_use]
    pub fn of(node: String) -> Self {
        Self { node, ..Self::default() }
    }

    /// Number of revisions that the polling client has received from the node's change log.
    #[must_use]
    pub fn told(&self) -> usize {
        self.batches.iter().map(|batch| batch.entries.len()).sum()
    }

    /// How often the polling client had to skip revisions and start over, because the node had already discarded the requested changes.
    #[must_use]
    pub fn begun_anew(&self) -> usize {
        self.batches.iter().filter(|batch| batch.anew).count()
    }

    /// Adds the next response, and checks that each resource's `before` value equals the last value that was reported for it.
    pub fn add_batch(&mut self, mut batch: ChangeLogPage) {
        if batch.anew {
            self.mirror.clear();
        }
        for ChangeLogDiff { key, before, after } in std::mem::take(&mut batch.values) {
            let known = self.mirror.get(&key);
            if known.is_some_and(|known| *known != before) && self.found.len() < KEEP {
                self.found.push(format!(
                    "{}, from {} to {}, changes {key} from something that it was not",
                    self.node, batch.from, batch.to
                ));
            }
            self.mirror.insert(key, after);
        }
        self.batches.push(batch);
    }

    /// Records that the polling client has read the change log up to the newest revision. Compares the resource values that the client
    /// received with `all`, the current value of each resource.
    pub fn ends(&mut self, all: &BTreeMap<String, Value>) {
        self.ended = true;
        for (key, value) in &self.mirror {
            if value.as_ref() != all.get(key) && self.found.len() < KEEP {
                self.found
                    .push(format!("{}: the reported value of {key} differs from the stored one", self.node));
            }
        }
    }

    fn reached(&self) -> Option<u64> {
        self.batches.last().map(|batch| batch.to).or(self.begun)
    }

    /// Returns the revision ranges that the responses cover, in order. Adjacent ranges are merged.
    fn spans(&self) -> Vec<Span> {
        let mut spans: Vec<Span> = Vec::new();
        for batch in &self.batches {
            match spans.last_mut() {
                Some(last) if last.1 == batch.from => last.1 = last.1.max(batch.to),
                _ => spans.push((batch.from, batch.to)),
            }
        }
        spans
    }
}

fn over(spans: &[Span], revision: u64) -> bool {
    spans.iter().any(|(from, to)| *from < revision && revision <= *to)
}

/// An acknowledged write.
#[derive(Clone, Debug)]
pub struct AcknowledgedWrite {
    /// The revision of the write.
    pub revision: u64,
    /// Name of the resource.
    pub name: String,
}

/// The exceptions that the change log check allows in a run. By default, every polling client must read its node's change log without gaps,
/// up to the newest revision.
#[derive(Clone, Debug, Default)]
pub struct ChangeLogExceptions {
    /// Whether a polling client may skip revisions that the node has already discarded. Allow this if the run may last longer than the
    /// nodes keep their change history.
    pub anew: bool,
    /// The nodes that were unreachable at the end of the run. The clients that polled these nodes may lack the newest revisions.
    pub away: BTreeSet<String>,
}

/// Compares the change logs that the polling clients received with each other, and with the acknowledged writes. Returns the errors.
#[must_use]
pub fn wrong(stories: &[ChangeLogFollowerRecord], acknowledged: &[AcknowledgedWrite], excused: &ChangeLogExceptions) -> Vec<String> {
    let mut found = Vec::new();
    let newest = acknowledged.iter().map(|write| write.revision).max();
    for story in stories {
        order(story, excused, &mut found);
        found.extend_from_slice(&story.found);
        end(story, newest, excused, &mut found);
    }
    histories(stories, &mut found);
    let spans: Vec<Vec<Span>> = stories.iter().map(ChangeLogFollowerRecord::spans).collect();
    let known = same(stories, &spans, &mut found);
    for (story, spans) in stories.iter().zip(&spans) {
        lacking(story, spans, &known, acknowledged, excused, &mut found);
    }
    found.truncate(KEEP);
    found
}

/// Checks that every acknowledged write appears in the change log that one polling client received.
fn lacking(
    story: &ChangeLogFollowerRecord,
    spans: &[Span],
    known: &BTreeMap<u64, &ChangeLogEntry>,
    acknowledged: &[AcknowledgedWrite],
    excused: &ChangeLogExceptions,
    found: &mut Vec<String>,
) {
    let (node, reached) = (&story.node, story.reached());
    for AcknowledgedWrite { revision, name } in acknowledged {
        if over(spans, *revision) {
            let told = known.get(revision).is_some_and(|entry| entry.names(name));
            if !told {
                found.push(format!("{node} does not tell of {name}, acknowledged at revision {revision}"));
            }
            continue;
        }
        let beyond = Some(*revision) > reached;
        let between = !beyond && Some(*revision) > story.begun;
        if !(between && excused.anew || beyond && excused.away.contains(node)) {
            found.push(format!(
                "{node} tells nothing about revision {revision}, at which {name} was acknowledged"
            ));
        }
    }
}

/// Checks that a polling client read the change log to its end, including the newest acknowledged write.
fn end(story: &ChangeLogFollowerRecord, newest: Option<u64>, excused: &ChangeLogExceptions, found: &mut Vec<String>) {
    let (node, reached) = (&story.node, story.reached());
    if excused.away.contains(node) {
        return;
    }
    if !story.ended {
        found.push(format!("{node} did not reach the end: last revision {reached:?}"));
    } else if reached < newest {
        found.push(format!("{node} ends at revision {reached:?}, and {newest:?} was acknowledged"));
    }
}

impl ChangeLogEntry {
    fn names(&self, name: &str) -> bool {
        self.changes.iter().any(|change| change.rsplit(' ').next() == Some(name))
    }
}

fn order(story: &ChangeLogFollowerRecord, excused: &ChangeLogExceptions, found: &mut Vec<String>) {
    let node = &story.node;
    let mut at = story.begun;
    for batch in &story.batches {
        if let Some(denied) = &batch.denied {
            found.push(format!("{node} denies revision {}, told before: {denied}", batch.from));
            continue;
        }
        let (from, to) = (batch.from, batch.to);
        if batch.anew && !excused.anew {
            found.push(format!(
                "{node} no longer keeps what came after {at:?}: its follower had to begin anew at {from}"
            ));
        }
        if let Some(at) = at.filter(|at| *at != from && !batch.anew) {
            found.push(format!("{node} was asked from {at} and answers from {from}"));
        }
        if to < from {
            found.push(format!("{node} went back from revision {from} to {to}"));
        }
        let mut last = from;
        for entry in &batch.entries {
            if entry.revision <= last {
                found.push(format!("{node} tells revision {} after {last}", entry.revision));
            } else if entry.revision > to {
                found.push(format!("{node} tells revision {}, and says that it ends at {to}", entry.revision));
            }
            last = last.max(entry.revision);
        }
        at = Some(to.max(from));
    }
}

fn histories(stories: &[ChangeLogFollowerRecord], found: &mut Vec<String>) {
    let batches = stories.iter().flat_map(|story| &story.batches);
    let ids: BTreeSet<&str> = batches.map(|batch| batch.history.as_str()).filter(|id| !id.is_empty()).collect();
    if ids.len() > 1 {
        found.push(format!("revisions of {} histories were told: {ids:?}", ids.len()));
    }
}

/// Checks that all nodes that reported a revision reported the same changes for it.
fn same<'a>(stories: &'a [ChangeLogFollowerRecord], spans: &[Vec<Span>], found: &mut Vec<String>) -> BTreeMap<u64, &'a ChangeLogEntry> {
    let mut known: BTreeMap<u64, (&str, &ChangeLogEntry)> = BTreeMap::new();
    for story in stories {
        for entry in story.batches.iter().flat_map(|batch| &batch.entries) {
            let (first, one) = *known.entry(entry.revision).or_insert((&story.node, entry));
            if one != entry {
                found.push(format!(
                    "{first} and {} tell different changes of revision {}",
                    story.node, entry.revision
                ));
            }
        }
    }
    for (story, spans) in stories.iter().zip(spans) {
        let told: BTreeSet<u64> = story.batches.iter().flat_map(|b| &b.entries).map(|entry| entry.revision).collect();
        for (revision, (by, _)) in &known {
            if over(spans, *revision) && !told.contains(revision) {
                found.push(format!("{} leaves out revision {revision}, of which {by} tells", story.node));
            }
        }
    }
    known.into_iter().map(|(revision, (_, entry))| (revision, entry)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn entry(revision: u64, name: &str) -> ChangeLogEntry {
        ChangeLogEntry {
            revision,
            changes: BTreeSet::from([format!("update T {name}")]),
        }
    }

    fn batch(from: u64, to: u64, told: &[(u64, &str)]) -> ChangeLogPage {
        ChangeLogPage {
            from,
            to,
            history: "h".into(),
            entries: told.iter().map(|(revision, name)| entry(*revision, name)).collect(),
            ..ChangeLogPage::default()
        }
    }

    /// Builds the record of a polling client that received `batches` and reached the newest revision.
    fn story(node: &str, batches: Vec<ChangeLogPage>) -> ChangeLogFollowerRecord {
        ChangeLogFollowerRecord {
            begun: batches.first().map(|batch| batch.from),
            batches,
            ended: true,
            ..ChangeLogFollowerRecord::of(node.into())
        }
    }

    fn good(node: &str) -> ChangeLogFollowerRecord {
        story(
            node,
            vec![batch(3, 6, &[(4, "a"), (6, "b")]), batch(6, 6, &[]), batch(6, 9, &[(8, "a")])],
        )
    }

    fn acknowledged() -> [AcknowledgedWrite; 2] {
        [(4, "a"), (8, "a")].map(|(revision, name)| AcknowledgedWrite {
            revision,
            name: name.into(),
        })
    }

    /// Checks the record `other` together with a second, correct record of a polling client, and returns the errors.
    fn beside(other: ChangeLogFollowerRecord) -> Vec<String> {
        wrong(&[good("one"), other], &acknowledged(), &ChangeLogExceptions::default())
    }

    #[test]
    fn consistent_watch_streams_pass() {
        assert_eq!(beside(good("two")), Vec::<String>::new());
        let further = story(
            "two",
            vec![batch(1, 4, &[(4, "a")]), batch(4, 12, &[(6, "b"), (8, "a"), (11, "b")])],
        );
        assert_eq!(beside(further), Vec::<String>::new());
    }

    #[test]
    fn incomplete_watch_stream_fails_unless_excused() {
        let late = story("two", vec![batch(5, 9, &[(6, "b"), (8, "a")])]);
        assert_eq!(beside(late), ["two tells nothing about revision 4, at which a was acknowledged"]);
        let silent = story("two", Vec::new());
        assert_eq!(beside(silent).len(), 3, "it ends nowhere, and tells of neither write");

        let anew = ChangeLogPage {
            anew: true,
            ..batch(8, 9, &[])
        };
        let anew = story("two", vec![batch(3, 4, &[(4, "a")]), anew]);
        let found = beside(anew.clone());
        assert_eq!(
            found,
            [
                "two no longer keeps what came after Some(4): its follower had to begin anew at 8",
                "two tells nothing about revision 8, at which a was acknowledged"
            ]
        );
        let may = ChangeLogExceptions {
            anew: true,
            ..ChangeLogExceptions::default()
        };
        assert_eq!(wrong(&[good("one"), anew], &acknowledged(), &may), Vec::<String>::new());

        let cut = ChangeLogFollowerRecord {
            ended: false,
            ..story("two", vec![batch(3, 6, &[(4, "a"), (6, "b")])])
        };
        let found = beside(cut.clone());
        assert_eq!(found[0], "two did not reach the end: last revision Some(6)");
        assert_eq!(found[1], "two tells nothing about revision 8, at which a was acknowledged");
        let away = ChangeLogExceptions {
            away: BTreeSet::from(["two".to_owned()]),
            ..ChangeLogExceptions::default()
        };
        assert_eq!(wrong(&[good("one"), cut], &acknowledged(), &away), Vec::<String>::new());

        let too_soon = story("two", vec![batch(3, 6, &[(4, "a"), (6, "b")])]);
        assert_eq!(beside(too_soon)[0], "two ends at revision Some(6), and Some(8) was acknowledged");
    }

    #[test]
    fn oracle_detects_gaps_repeats_and_reordering() {
        let found = |batches| beside(story("two", batches)).join("; ");
        let gap = found(vec![batch(3, 9, &[(4, "a"), (8, "a")])]);
        assert_eq!(gap, "two leaves out revision 6, of which one tells");
        let skipped = found(vec![batch(3, 4, &[(4, "a")]), batch(6, 9, &[(8, "a")])]);
        assert!(skipped.contains("asked from 4 and answers from 6"), "{skipped}");
        let repeat = found(vec![batch(3, 6, &[(4, "a"), (6, "b")]), batch(6, 9, &[(6, "b"), (8, "a")])]);
        assert!(repeat.contains("tells revision 6 after 6"), "{repeat}");
        let reordered = found(vec![batch(3, 9, &[(6, "b"), (4, "a"), (8, "a")])]);
        assert!(reordered.contains("tells revision 4 after 6"), "{reordered}");
        let beyond = found(vec![batch(3, 6, &[(4, "a"), (6, "b"), (8, "a")])]);
        assert!(beyond.contains("says that it ends at 6"), "{beyond}");
        let back = found(vec![batch(3, 6, &[(4, "a"), (6, "b")]), batch(6, 5, &[])]);
        assert!(back.contains("went back from revision 6 to 5"), "{back}");
        let denied = ChangeLogPage {
            denied: Some("has not happened yet".into()),
            ..batch(6, 6, &[])
        };
        assert!(found(vec![denied]).contains("denies revision 6"));
    }

    #[test]
    fn oracle_detects_nodes_that_report_different_changes() {
        let other = story("two", vec![batch(3, 9, &[(4, "a"), (6, "c"), (8, "a")])]);
        assert!(beside(other).join("; ").contains("different changes of revision 6"));
        let alien = ChangeLogPage {
            history: "other".into(),
            ..batch(9, 9, &[])
        };
        assert!(beside(story("two", vec![alien])).join("; ").contains("2 histories"));
    }

    #[test]
    fn oracle_detects_acknowledged_write_missing_from_streams() {
        let acknowledged = |revision, name: &str| {
            let write = AcknowledgedWrite {
                revision,
                name: name.into(),
            };
            wrong(&[good("one")], &[write], &ChangeLogExceptions::default())
        };
        assert_eq!(acknowledged(6, "b"), Vec::<String>::new());
        assert_eq!(acknowledged(7, "b").len(), 1, "no such revision");
        assert_eq!(acknowledged(6, "a").len(), 1, "another resource");
        assert_eq!(acknowledged(12, "a").len(), 2, "later than all that was told");
        assert_eq!(acknowledged(2, "a").len(), 1, "before it began");
    }

    #[test]
    fn oracle_detects_inconsistent_before_and_after_values() {
        let changed = |before: Option<u64>, after: Option<u64>| ChangeLogDiff {
            key: "T a".into(),
            before: before.map(|n| json!(n)),
            after: after.map(|n| json!(n)),
        };
        let told = |values: Vec<ChangeLogDiff>, end: Option<u64>| {
            let mut story = ChangeLogFollowerRecord::of("one".into());
            for (changed, from) in values.into_iter().zip(3..) {
                story.add_batch(ChangeLogPage {
                    values: vec![changed],
                    ..batch(from, from + 1, &[])
                });
            }
            assert!(story.batches.iter().all(|batch| batch.values.is_empty()), "no value is kept");
            story.ends(&end.map(|n| ("T a".to_owned(), json!(n))).into_iter().collect());
            wrong(&[story], &[], &ChangeLogExceptions::default()).len()
        };
        let life = vec![changed(None, Some(1)), changed(Some(1), Some(2)), changed(Some(2), None)];
        assert_eq!(told(life.clone(), None), 0);
        assert_eq!(told(life.clone(), Some(2)), 1, "the delete is not done");
        assert_eq!(told(life[..2].to_vec(), Some(1)), 1, "an older value");
        assert_eq!(told(vec![life[0].clone(), life[2].clone()], None), 1, "one is left out");
        assert_eq!(told(vec![life[0].clone(), life[0].clone()], Some(1)), 1, "one is told twice");
    }
}
