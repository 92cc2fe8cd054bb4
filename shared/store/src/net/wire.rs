//! Encoding of the messages between nodes. It does not use openraft's serde layout, which may change with any version.
//!
//! The first byte is a version, followed by JSON. In an append, the entries follow the JSON as they are in the log. Fields are only ever
//! added, with a default, so that two consecutive versions understand each other during an upgrade.
use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use ursa_state::ApplyOutcome;

use super::PeerCallRejection;
use super::acked::AckedIndex;
use crate::log::{EntryId, PersistedVote};

/// The encoding version that this program writes.
const VERSION: u8 = 1;
/// Size in bytes of the prefix before each log entry in an append message. The prefix holds the entry's term, index and size.
const ENTRY_HEAD: usize = 20;
/// Maximum number of entries in one request. The leader sends at most 300.
const MAX_ENTRIES: u32 = 100_000;

/// An append or heartbeat, without its entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppendHead {
    pub(crate) vote: PersistedVote,
    pub(crate) prev: Option<EntryId>,
    pub(crate) committed: Option<EntryId>,
    /// Milliseconds since a majority last acknowledged this leader. `None` if no majority has done so yet.
    #[serde(default)]
    pub(crate) quorum_age_ms: Option<u64>,
}

/// The response to an append.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "append", rename_all = "snake_case")]
pub(crate) enum Appended {
    Success,
    Partial { upto: Option<EntryId> },
    Conflict,
    HigherVote { vote: PersistedVote },
}

/// A candidate's request for a vote.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteCall {
    pub(crate) vote: PersistedVote,
    pub(crate) last: Option<EntryId>,
    #[serde(default)]
    pub(crate) transfer: bool,
}

/// The response to a vote request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Voted {
    pub(crate) vote: PersistedVote,
    pub(crate) granted: bool,
    pub(crate) last: Option<EntryId>,
}

/// A leadership transfer request: the leader asks member `to` to take over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Transfer {
    pub(crate) from: PersistedVote,
    pub(crate) to: u64,
    pub(crate) last: Option<EntryId>,
}

/// The response to a leadership transfer request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "transfer", rename_all = "snake_case")]
pub(crate) enum Transferred {
    Accepted,
    VoteChanged {
        expected: PersistedVote,
        actual: PersistedVote,
    },
    NotFlushed {
        expected: Option<EntryId>,
        actual: Option<EntryId>,
    },
}

/// The first message of a snapshot transfer. The snapshot's metadata is in the file itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotHead {
    pub(crate) vote: PersistedVote,
    /// Size of the file in bytes.
    pub(crate) size: u64,
    /// Identifies the content of the file. Empty if the transfer cannot be continued later.
    #[serde(default)]
    pub(crate) id: String,
    /// The offset at which this transfer starts. Earlier bytes were sent by an interrupted transfer.
    #[serde(default)]
    pub(crate) offset: u64,
}

/// Asks how much of a snapshot has arrived.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotAsk {
    pub(crate) id: String,
    pub(crate) size: u64,
}

/// The response to a `SnapshotAsk`: the number of bytes that have arrived.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotHave {
    pub(crate) offset: u64,
}

/// The response to a snapshot transfer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Installed {
    pub(crate) vote: PersistedVote,
}

/// The header of a proposal that is forwarded to the leader. In the message, the proposal follows this header, in the same encoding as in
/// the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProposeHead {
    /// How long the caller waits for the response, in milliseconds.
    pub(crate) wait_ms: u64,
    /// Whether the receiver should forward the proposal, because the caller cannot reach the leader. A proposal is relayed at most once.
    #[serde(default)]
    pub(crate) relay: bool,
}

/// The header of a proposal that a follower has planned on its own view. The proposal follows as after a [`ProposeHead`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IfCurrentHead {
    /// How long the caller waits for the response, in milliseconds.
    pub(crate) wait_ms: u64,
    pub(crate) only_at: OnlyAt,
}

/// The state of the leader in which it may accept a proposal that a follower has planned on its own view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum OnlyAt {
    Revision(u64),
    Term(u64),
}

/// The response to a proposal with an [`IfCurrentHead`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum IfCurrent {
    /// The leader of this term has a newer view, at this revision. Nothing was changed.
    Behind {
        term: u64,
        revision: u64,
    },
    Proposed(Proposed),
}

/// A request for a read barrier: the log entry that a node must have applied before it serves a linearizable read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BarrierCall {
    /// How long the caller waits for the response, in milliseconds.
    pub(crate) wait_ms: u64,
    /// Whether the receiver should forward the request to the leader, as in [`ProposeHead`].
    #[serde(default)]
    pub(crate) relay: bool,
}

/// Result of a forwarded proposal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "proposed", rename_all = "snake_case")]
pub(crate) enum Proposed {
    /// The proposal was committed at this log index.
    Done {
        index: u64,
        applied: ApplyOutcome,
    },
    /// The receiver is not the leader. Nothing was changed.
    NotLeader {
        leader: Option<u64>,
    },
    /// The proposal may or may not be committed.
    Unknown {
        reason: String,
    },
    TooLarge {
        bytes: usize,
        limit: usize,
    },
    Invalid {
        reason: String,
    },
    /// The proposal was refused, because no majority could store it. Nothing was changed.
    NoSpace {
        reason: String,
    },
}

/// The response to a request for a read barrier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "barrier", rename_all = "snake_case")]
pub(crate) enum Barrier {
    /// A node may serve the read once it has applied this log entry.
    At {
        index: u64,
    },
    NotLeader {
        leader: Option<u64>,
    },
    NoQuorum {
        reason: String,
    },
}

/// The content of the `Hello` request that a node sends when it is about to found a Raft group. All other `Hello` requests have no content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    /// The members in the sender's configuration.
    pub(crate) members: BTreeMap<u64, String>,
}

impl Hello {
    /// Checks that member `node` is configured with the same members as the sender of this `Hello`. `theirs` is the list of members in the
    /// configuration of `node`.
    ///
    /// # Errors
    /// [`PeerCallRejection::OtherMembers`], from the point of view of the node that sent this hello.
    pub(crate) fn agrees(&self, node: u64, theirs: &BTreeMap<u64, String>) -> Result<(), PeerCallRejection> {
        if self.members == *theirs {
            return Ok(());
        }
        let list = |members: &BTreeMap<u64, String>| {
            let list: Vec<String> = members.iter().map(|(id, address)| format!("{id}={address}")).collect();
            list.join(" ")
        };
        Err(PeerCallRejection::OtherMembers {
            node,
            ours: list(&self.members),
            theirs: list(theirs),
        })
    }
}

/// The response to a hello message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HelloAnswer {
    /// Whether the responding node has been admitted to the group.
    pub(crate) admitted: bool,
    /// Whether the responding node's log has entries after the initial membership. If so, the group has had a leader.
    pub(crate) founded: bool,
    /// The members in the responding node's log, with their addresses.
    #[serde(default)]
    pub(crate) members: BTreeMap<u64, String>,
    /// The log position that each member has acknowledged, as far as the responding node knows.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) confirmed: BTreeMap<u64, AckedIndex>,
}

/// Encodes a message as version and JSON.
pub(crate) fn encode(message: &impl Serialize) -> Bytes {
    let mut bytes = vec![VERSION];
    // Encoding cannot fail for structs of numbers and strings. If it did, the receiver would refuse the message as malformed.
    if let Err(error) = serde_json::to_writer(&mut bytes, message) {
        tracing::error!(%error, "a message between nodes cannot be encoded");
    }
    bytes.into()
}

fn malformed(reason: impl std::fmt::Display) -> PeerCallRejection {
    PeerCallRejection::Malformed {
        reason: reason.to_string(),
    }
}

/// Reverses [`encode`].
///
/// # Errors
/// [`PeerCallRejection::Malformed`].
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, PeerCallRejection> {
    match bytes {
        [VERSION, json @ ..] => serde_json::from_slice(json).map_err(malformed),
        [version, ..] => Err(malformed(format_args!("version {version} of the encoding, known is {VERSION}"))),
        [] => Err(malformed("it is empty")),
    }
}

/// Encodes a message in this order: the version byte, the length of the JSON, `head` as JSON, and the raw bytes `rest`.
pub(crate) fn encode_with(head: &impl Serialize, rest: &[u8]) -> Bytes {
    let json = serde_json::to_vec(head).unwrap_or_default();
    let mut bytes = BytesMut::with_capacity(5 + json.len() + rest.len());
    bytes.put_u8(VERSION);
    bytes.put_u32_le(u32::try_from(json.len()).unwrap_or(u32::MAX));
    bytes.put_slice(&json);
    bytes.put_slice(rest);
    bytes.freeze()
}

/// Reverses [`encode_with`].
///
/// # Errors
/// [`PeerCallRejection::Malformed`].
pub(crate) fn decode_with<T: DeserializeOwned>(bytes: &Bytes) -> Result<(T, Bytes), PeerCallRejection> {
    let (version, after) = bytes.split_first().ok_or_else(|| malformed("it is empty"))?;
    if *version != VERSION {
        return Err(malformed(format_args!("version {version} of the encoding, known is {VERSION}")));
    }
    let (len, after) = after.split_first_chunk().ok_or_else(|| malformed("it is too short"))?;
    let len = usize::try_from(u32::from_le_bytes(*len)).map_err(malformed)?;
    let json = after.get(..len).ok_or_else(|| malformed("it is too short"))?;
    let head = serde_json::from_slice(json).map_err(malformed)?;
    Ok((head, bytes.slice_ref(after.get(len..).unwrap_or_default())))
}

/// Encodes entries one after the other.
pub(crate) fn encode_entries<'a>(entries: impl ExactSizeIterator<Item = (EntryId, Bytes)> + 'a) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_u32_le(u32::try_from(entries.len()).unwrap_or(u32::MAX));
    for (id, content) in entries {
        bytes.reserve(ENTRY_HEAD + content.len());
        bytes.put_u64_le(id.term);
        bytes.put_u64_le(id.index);
        bytes.put_u32_le(u32::try_from(content.len()).unwrap_or(u32::MAX));
        bytes.put_slice(&content);
    }
    bytes.freeze()
}

/// Reverses [`encode_entries`].
///
/// # Errors
/// [`PeerCallRejection::Malformed`].
pub(crate) fn decode_entries(bytes: &[u8]) -> Result<Vec<(EntryId, &[u8])>, PeerCallRejection> {
    let short = || malformed("the entries are cut short");
    let (count, mut rest) = bytes.split_first_chunk().ok_or_else(short)?;
    let count = u32::from_le_bytes(*count);
    if count > MAX_ENTRIES {
        return Err(malformed("too many entries"));
    }
    let mut entries = Vec::new();
    for _ in 0..count {
        let (term, after) = rest.split_first_chunk().ok_or_else(short)?;
        let (index, after) = after.split_first_chunk().ok_or_else(short)?;
        let (len, after) = after.split_first_chunk().ok_or_else(short)?;
        let len = usize::try_from(u32::from_le_bytes(*len)).map_err(malformed)?;
        let content = after.get(..len).ok_or_else(short)?;
        let id = EntryId {
            term: u64::from_le_bytes(*term),
            index: u64::from_le_bytes(*index),
        };
        entries.push((id, content));
        rest = after.get(len..).unwrap_or_default();
    }
    if rest.is_empty() {
        Ok(entries)
    } else {
        Err(malformed("there is more than the entries"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOTE: PersistedVote = PersistedVote {
        term: 3,
        node_id: 2,
        committed: true,
    };
    const LAST: Option<EntryId> = Some(EntryId { term: 3, index: 9 });

    fn golden<T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug>(message: T, json: &str) {
        let bytes = encode(&message);
        assert_eq!(bytes[0], VERSION);
        assert_eq!(std::str::from_utf8(&bytes[1..]).unwrap(), json);
        assert_eq!(decode::<T>(&bytes).unwrap(), message);
    }

    /// Consecutive versions must understand each other. Add new cases here, but never change an existing one.
    #[test]
    fn messages_match_their_golden_bytes() {
        let vote = r#"{"term":3,"node_id":2,"committed":true}"#;
        let last = r#"{"term":3,"index":9}"#;
        golden(
            AppendHead {
                vote: VOTE,
                prev: None,
                committed: LAST,
                quorum_age_ms: Some(5),
            },
            &format!(r#"{{"vote":{vote},"prev":null,"committed":{last},"quorum_age_ms":5}}"#),
        );
        golden(Appended::Success, r#"{"append":"success"}"#);
        golden(Appended::Conflict, r#"{"append":"conflict"}"#);
        golden(
            Appended::Partial { upto: LAST },
            &format!(r#"{{"append":"partial","upto":{last}}}"#),
        );
        golden(
            Appended::HigherVote { vote: VOTE },
            &format!(r#"{{"append":"higher_vote","vote":{vote}}}"#),
        );
        golden(
            VoteCall {
                vote: VOTE,
                last: LAST,
                transfer: true,
            },
            &format!(r#"{{"vote":{vote},"last":{last},"transfer":true}}"#),
        );
        golden(
            Voted {
                vote: VOTE,
                granted: false,
                last: None,
            },
            &format!(r#"{{"vote":{vote},"granted":false,"last":null}}"#),
        );
        golden(
            Transfer {
                from: VOTE,
                to: 1,
                last: LAST,
            },
            &format!(r#"{{"from":{vote},"to":1,"last":{last}}}"#),
        );
        golden(Transferred::Accepted, r#"{"transfer":"accepted"}"#);
        golden(
            SnapshotHead {
                vote: VOTE,
                size: 7,
                id: "x".to_owned(),
                offset: 3,
            },
            &format!(r#"{{"vote":{vote},"size":7,"id":"x","offset":3}}"#),
        );
        let first: SnapshotHead = decode(format!("\x01{{\"vote\":{vote},\"size\":7}}").as_bytes()).unwrap();
        assert_eq!((first.id.as_str(), first.offset), ("", 0));
        golden(
            SnapshotAsk {
                id: "x".to_owned(),
                size: 7,
            },
            r#"{"id":"x","size":7}"#,
        );
        golden(SnapshotHave { offset: 3 }, r#"{"offset":3}"#);
        golden(Installed { vote: VOTE }, &format!(r#"{{"vote":{vote}}}"#));
        golden(ProposeHead { wait_ms: 7, relay: false }, r#"{"wait_ms":7,"relay":false}"#);
        golden(BarrierCall { wait_ms: 7, relay: true }, r#"{"wait_ms":7,"relay":true}"#);
        golden(
            Proposed::Done {
                index: 4,
                applied: ApplyOutcome::default(),
            },
            r#"{"proposed":"done","index":4,"applied":{"revision":0,"results":[]}}"#,
        );
        golden(Proposed::NotLeader { leader: None }, r#"{"proposed":"not_leader","leader":null}"#);
        golden(Barrier::At { index: 4 }, r#"{"barrier":"at","index":4}"#);
        golden(
            HelloAnswer {
                admitted: true,
                founded: false,
                members: BTreeMap::from([(1, "a:1".to_owned())]),
                confirmed: BTreeMap::new(),
            },
            r#"{"admitted":true,"founded":false,"members":{"1":"a:1"}}"#,
        );
        let first: HelloAnswer = decode(b"\x01{\"admitted\":true,\"founded\":true}").unwrap();
        assert!(first.members.is_empty());
        let members = BTreeMap::from([(1, "a:1".to_owned()), (2, "b:1".to_owned())]);
        golden(Hello { members }, r#"{"members":{"1":"a:1","2":"b:1"}}"#);
        golden(
            PeerCallRejection::OtherNode { asked: 1, is: 2 },
            r#"{"refusal":"other_node","asked":1,"is":2}"#,
        );
        golden(
            PeerCallRejection::Introduce { node: 1, known: None },
            r#"{"refusal":"introduce","node":1,"known":null}"#,
        );
    }

    #[test]
    fn entries_round_trip_and_malformed_ones_are_rejected() {
        let first = EntryId { term: 1, index: 4 };
        let entries = [(first, Bytes::from_static(b"one")), (EntryId { term: 2, index: 5 }, Bytes::new())];
        let bytes = encode_entries(entries.clone().into_iter());
        let read = decode_entries(&bytes).unwrap();
        assert_eq!(read, [(entries[0].0, &b"one"[..]), (entries[1].0, &b""[..])]);
        for cut in 0..bytes.len() {
            assert!(decode_entries(&bytes[..cut]).is_err(), "{cut}");
        }
        let mut longer = bytes.to_vec();
        longer.push(0);
        assert!(decode_entries(&longer).is_err());
        let whole = encode_with(&Installed { vote: VOTE }, &bytes);
        let (head, rest) = decode_with::<Installed>(&whole).unwrap();
        assert_eq!((head.vote, rest), (VOTE, bytes.clone()));
        for cut in 0..whole.len() - bytes.len() {
            assert!(decode_with::<Installed>(&whole.slice(..cut)).is_err(), "{cut}");
        }
        assert!(decode::<Installed>(&[]).is_err());
        assert!(decode::<Installed>(b"\x09{}").unwrap_err().to_string().contains("version 9"));
    }
}
