//! Oracle: nodes keep what Raft requires them to persist (Raft paper, section 5.2; dissertation, section 3.8). It reads the messages that
//! nodes send, and the status of every store that was just opened.
//!
//! - A node votes for at most one candidate per term.
//! - A term has at most one leader.
//! - A restarted node still knows the term in which it last voted.
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message;
use serde::Deserialize;
use ursa_proto::peer::answer::Result as AnswerResult;
use ursa_proto::peer::{Answer, Call};
use ursa_store::StoreStatus;
use ursa_store::log::PersistedVote;

use crate::judge::ViolationCollector;

/// The oracle that checks votes and leaders per term. Clones share the observations.
#[derive(Clone, Debug)]
pub struct VoteOracle {
    judge: ViolationCollector,
    records: Arc<Mutex<VoteRecords>>,
}

#[derive(Debug, Default)]
struct VoteRecords {
    /// Newest term in which each node voted.
    terms: BTreeMap<u64, u64>,
    /// Candidate that a node voted for, by (node, term).
    votes: BTreeMap<(u64, u64), u64>,
    /// Leader of each term.
    leaders: BTreeMap<u64, u64>,
    /// The nodes that lost their data folder, and with it their record of votes. They must never vote again.
    lost: BTreeSet<u64>,
}

/// The fields of a vote response that this oracle needs. `net/wire.rs` of the store has the full format.
#[derive(Deserialize)]
struct Voted {
    vote: PersistedVote,
    granted: bool,
}

#[derive(Deserialize)]
struct Headed {
    vote: PersistedVote,
}

/// Parses a message that consists of a version byte followed by JSON.
fn parse<T: for<'a> Deserialize<'a>>(payload: &[u8]) -> Option<T> {
    let (_, json) = payload.split_first()?;
    serde_json::Deserializer::from_slice(json).into_iter().next()?.ok()
}

/// Parses the JSON header of a message that starts with a version byte, the header's length in four bytes, and the header.
fn parse_head<T: for<'a> Deserialize<'a>>(payload: &[u8]) -> Option<T> {
    serde_json::Deserializer::from_slice(payload.get(5..)?).into_iter().next()?.ok()
}

impl VoteOracle {
    pub fn new(judge: ViolationCollector) -> Self {
        Self {
            judge,
            records: Arc::default(),
        }
    }

    /// Checks a request that `node` sends.
    pub fn asked(&self, node: u64, method: &str, message: &[u8]) {
        let Ok(call) = Call::decode(message) else { return };
        match method {
            "Vote" => {
                if let Some(asked) = parse::<Headed>(&call.payload) {
                    self.voted(node, asked.vote.term, asked.vote.node_id);
                }
            }
            "Append" => {
                if let Some(head) = parse_head::<Headed>(&call.payload) {
                    self.led(node, head.vote.term);
                }
            }
            _ => {}
        }
    }

    /// Checks a response that `node` sends.
    pub fn answered(&self, node: u64, method: &str, message: &[u8]) {
        if method != "Vote" {
            return;
        }
        let Ok(Answer {
            result: Some(AnswerResult::Payload(payload)),
            ..
        }) = Answer::decode(message)
        else {
            return;
        };
        if let Some(voted) = parse::<Voted>(&payload)
            && voted.granted
        {
            self.voted(node, voted.vote.term, voted.vote.node_id);
        }
    }

    fn voted(&self, node: u64, term: u64, candidate: u64) {
        let mut records = self.records.lock();
        let newest = records.terms.entry(node).or_default();
        *newest = term.max(*newest);
        if records.lost.contains(&node) {
            let text = format!("node {node}, which has lost its folder, votes for {candidate} in term {term}");
            self.judge.report("votes", text);
        }
        let first = *records.votes.entry((node, term)).or_insert(candidate);
        if first != candidate {
            self.judge
                .report("votes", format!("node {node} voted for {first} and for {candidate} in term {term}"));
        }
    }

    fn led(&self, node: u64, term: u64) {
        let first = *self.records.lock().leaders.entry(term).or_insert(node);
        if first != node {
            self.judge
                .report("votes", format!("nodes {first} and {node} both lead in term {term}"));
        }
    }

    /// Records that the node lost its data folder.
    pub fn lost(&self, node: u64) {
        self.records.lock().lost.insert(node);
    }

    /// Checks a store that was just opened.
    ///
    /// # Errors
    /// If the node has forgotten the term of its last vote.
    pub fn opened(&self, node: u64, status: &StoreStatus) -> Result<(), String> {
        if self.records.lock().lost.contains(&node) {
            return Ok(());
        }
        let promised = self.records.lock().terms.get(&node).copied().unwrap_or_default();
        if status.term < promised {
            return Err(format!(
                "node {node} voted in term {promised}, and after a restart knows of term {} only",
                status.term
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trace::SimulationTrace;

    #[tokio::test]
    async fn oracle_detects_double_votes_and_two_leaders_per_term() {
        let judge = ViolationCollector::new(SimulationTrace::new(9));
        let votes = VoteOracle::new(judge.clone());
        votes.voted(1, 4, 2);
        votes.voted(1, 4, 2);
        votes.voted(1, 5, 3);
        votes.led(2, 4);
        votes.led(2, 4);
        assert_eq!(judge.findings(), []);
        votes.voted(1, 4, 3);
        votes.led(3, 4);
        let found: Vec<String> = judge.findings().into_iter().map(|finding| finding.what).collect();
        assert_eq!(
            found,
            ["node 1 voted for 2 and for 3 in term 4", "nodes 2 and 3 both lead in term 4"]
        );
    }

    #[tokio::test]
    async fn oracle_detects_a_vote_after_data_loss() {
        let judge = ViolationCollector::new(SimulationTrace::new(9));
        let votes = VoteOracle::new(judge.clone());
        votes.voted(1, 4, 2);
        votes.lost(1);
        votes.voted(2, 5, 2);
        assert_eq!(judge.findings(), []);
        votes.voted(1, 5, 2);
        assert!(
            judge.findings()[0]
                .what
                .contains("node 1, which has lost its folder, votes for 2 in term 5")
        );
    }
}
