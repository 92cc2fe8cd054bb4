//! Encoding of the entries in the log and of the members in a snapshot. It does not use openraft's serde layout, which may change with any
//! version.
//!
//! The first byte is a version, the second a kind, and the rest JSON. JSON never contains the byte 0xFF, which the log uses to find the
//! start of a record. Every version that was ever written stays readable.
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use ursa_state::{Changeset, StoreCommand};

use crate::entry::EntryId;

/// The lowest feature level. A state that stores no feature level is at this level.
pub(crate) const FIRST: u32 = 1;
/// A feature level that exists only for upgrade tests. At this level, encoded commands start with a different version byte.
#[cfg(any(test, debug_assertions))]
pub(crate) const EXAMPLE: u32 = 9;

/// The encoding version that this program writes.
const VERSION: u8 = 1;
/// The encoding version of commands at feature level [`EXAMPLE`] and above. No release will use it, so a program with
/// the hooks refuses the entries of a newer release as one without them does.
#[cfg(any(test, debug_assertions))]
const VERSION_OF_EXAMPLE: u8 = u8::MAX;
const BLANK: u8 = 0;
const COMMAND: u8 = 1;
const MEMBERS: u8 = 2;

/// A command with its encoding. It is encoded once, by the node that proposes it, outside of the Raft core's loop.
#[derive(Clone)]
pub struct RaftProposal {
    /// The decoded command, until [`RaftProposal::take_command`] has dropped it from all clones.
    decoded: Arc<Mutex<Option<Arc<StoreCommand>>>>,
    encoded: Bytes,
}

impl RaftProposal {
    /// Encodes a command, and checks that it can be decoded again. An entry that cannot be decoded would stop every replica at its next
    /// start. The leader applies the decoded command, so it gets exactly the same values as the followers.
    ///
    /// # Errors
    /// The command cannot be written as JSON, or its JSON cannot be read back (it is nested too deeply, or has an invalid name).
    pub fn new(command: &StoreCommand) -> Result<Self, serde_json::Error> {
        Self::at(command, FIRST)
    }

    /// Like [`RaftProposal::new`], but uses the encoding of the feature level `level`.
    ///
    /// # Errors
    /// The errors of [`RaftProposal::new`].
    pub(crate) fn at(command: &StoreCommand, level: u32) -> Result<Self, serde_json::Error> {
        let mut encoded = vec![version_at(level), COMMAND];
        serde_json::to_writer(&mut encoded, command)?;
        let read = serde_json::from_slice(encoded.get(2..).unwrap_or_default())?;
        Ok(Self::of(read, encoded.into()))
    }

    fn of(command: StoreCommand, encoded: Bytes) -> Self {
        let decoded = Arc::new(Mutex::new(Some(Arc::new(command))));
        Self { decoded, encoded }
    }

    /// Decodes a proposal that [`RaftProposal::new`] encoded on another node.
    ///
    /// # Errors
    /// The bytes are not a valid encoded command.
    pub fn decode(encoded: Bytes) -> Result<Self, String> {
        match EntryPayload::decode(&encoded)? {
            EntryPayload::Command(Self { decoded, .. }) => Ok(Self { decoded, encoded }),
            EntryPayload::Blank | EntryPayload::Members(_) => Err("it is not a command".to_owned()),
        }
    }

    /// Returns the encoding.
    pub fn encoded(&self) -> &Bytes {
        &self.encoded
    }

    /// Returns the command. Decodes it again if it was taken.
    ///
    /// # Errors
    /// The encoding has changed in memory since it was first decoded.
    pub fn command(&self) -> Result<Arc<StoreCommand>, serde_json::Error> {
        let kept = self.decoded.lock().clone();
        kept.map_or_else(|| self.decode_again(), Ok)
    }

    /// Like [`RaftProposal::command`], and frees the decoded form, which takes several times the memory of the encoding. The log's cache
    /// keeps an applied entry only to send it to other nodes.
    ///
    /// # Errors
    /// The errors of [`RaftProposal::command`].
    pub(crate) fn take_command(&self) -> Result<Arc<StoreCommand>, serde_json::Error> {
        let kept = self.decoded.lock().take();
        kept.map_or_else(|| self.decode_again(), Ok)
    }

    fn decode_again(&self) -> Result<Arc<StoreCommand>, serde_json::Error> {
        serde_json::from_slice(self.encoded.get(2..).unwrap_or_default()).map(Arc::new)
    }

    /// Size of the encoding in bytes.
    pub fn size(&self) -> usize {
        self.encoded.len()
    }

    /// Copies the proposal with a new request id. It is used only by a deliberately injected bug, which tests that the simulation detects
    /// bugs.
    #[cfg(feature = "defects")]
    pub(crate) fn under_new_id(&self) -> Self {
        let Ok(StoreCommand::Change(mut set)) = self.command().map(Arc::unwrap_or_clone) else {
            return self.clone();
        };
        set.id = ursa_state::RequestId(uuid::Uuid::new_v4().as_u128());
        Self::new(&StoreCommand::Change(set)).unwrap_or_else(|_| self.clone())
    }
}

/// Leaves out the command's content, because this text appears in the program's log and the content may be a Secret.
impl fmt::Display for RaftProposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.command().as_deref() {
            Ok(StoreCommand::Init { history }) => write!(f, "init {history}"),
            Ok(StoreCommand::Change(Changeset { id, ops, .. })) => write!(f, "changeset {id} of {} ops", ops.len()),
            Ok(StoreCommand::Compact { floor }) => write!(f, "compact to {floor}"),
            Ok(StoreCommand::RaiseFeatureLevel { level }) => write!(f, "feature level {level}"),
            Err(_) => f.write_str("a damaged command"),
        }
    }
}

impl fmt::Debug for RaftProposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl PartialEq for RaftProposal {
    fn eq(&self, other: &Self) -> bool {
        self.encoded == other.encoded
    }
}

// openraft requires serde on its data types. Nothing is stored or sent in this form.
impl Serialize for RaftProposal {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.command().map_err(serde::ser::Error::custom)?.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for RaftProposal {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::new(&StoreCommand::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

/// How to reach a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberAddress {
    /// `host:port` of the member's cluster listener. Empty in a single-node group without a listener.
    pub address: String,
    /// Whether an operator has moved the member to this address. If so, the address overrides the configured one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub moved: bool,
}

impl MemberAddress {
    /// Creates a `MemberAddress` that is not marked as `moved`.
    pub fn at(address: &str) -> Self {
        Self {
            address: address.to_owned(),
            moved: false,
        }
    }
}

/// Members of a group. There are two sets of voters while the membership changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftMembers {
    pub voters: Vec<BTreeSet<u64>>,
    /// Voters and learners.
    pub nodes: BTreeMap<u64, MemberAddress>,
}

/// The members of the group, with the id of the log entry that set them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredRaftMembers {
    pub since: Option<EntryId>,
    pub members: RaftMembers,
}

/// Version of the command encoding at a feature level.
fn version_at(level: u32) -> u8 {
    #[cfg(any(test, debug_assertions))]
    if level >= EXAMPLE {
        return VERSION_OF_EXAMPLE;
    }
    let _ = level;
    VERSION
}

fn is_known(version: u8) -> bool {
    #[cfg(any(test, debug_assertions))]
    if version == VERSION_OF_EXAMPLE {
        return true;
    }
    version == VERSION
}

/// The content of a Raft log entry.
#[derive(Clone, Debug, PartialEq)]
pub enum EntryPayload {
    /// The empty entry that a newly elected leader appends first.
    Blank,
    Command(RaftProposal),
    Members(RaftMembers),
}

impl EntryPayload {
    /// Encodes this payload for storage in the log.
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Blank => Bytes::from_static(&[VERSION, BLANK]),
            Self::Command(proposal) => proposal.encoded.clone(),
            Self::Members(members) => {
                let mut bytes = vec![VERSION, MEMBERS];
                serde_json::to_writer(&mut bytes, members).expect("numbers and strings always have a JSON form");
                bytes.into()
            }
        }
    }

    /// Reverses [`EntryPayload::encode`].
    ///
    /// # Errors
    /// A message that says what is wrong with the bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        match bytes {
            [VERSION, BLANK] => Ok(Self::Blank),
            [version, COMMAND, json @ ..] if is_known(*version) => {
                let command = serde_json::from_slice(json).map_err(|error| format!("the command cannot be read: {error}"))?;
                Ok(Self::Command(RaftProposal::of(command, Bytes::copy_from_slice(bytes))))
            }
            [VERSION, MEMBERS, json @ ..] => serde_json::from_slice(json)
                .map(Self::Members)
                .map_err(|error| format!("the members cannot be read: {error}")),
            [VERSION, kind, ..] => Err(format!("kind {kind} is not known here; a newer program wrote it")),
            [version, ..] => Err(format!(
                "version {version} is not known here (this program knows {VERSION}); a newer program wrote it"
            )),
            [] => Err("it is empty".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ursa_model::{Kind, ResourceKey};
    use ursa_state::{HistoryId, RequestId};

    #[test]
    fn taken_command_is_freed_in_all_clones_and_can_be_read_again() {
        let command = StoreCommand::Compact { floor: 7 };
        let proposal = RaftProposal::new(&command).unwrap();
        let cached = proposal.clone();
        let taken = proposal.take_command().unwrap();
        assert_eq!((&*taken, Arc::strong_count(&taken)), (&command, 1));
        assert_eq!(*cached.take_command().unwrap(), command);
    }

    fn golden(payload: &EntryPayload, text: &str) {
        let bytes = payload.encode();
        assert_eq!(&bytes[..1], [VERSION]);
        assert_eq!(std::str::from_utf8(&bytes[2..]).unwrap(), text);
        assert_eq!(&EntryPayload::decode(&bytes).unwrap(), payload);
    }

    fn command(command: StoreCommand) -> EntryPayload {
        EntryPayload::Command(RaftProposal::new(&command).unwrap())
    }

    /// Later versions must be able to read these encodings. Add new cases here, but never change an existing one.
    #[test]
    fn payloads_match_their_golden_bytes() {
        golden(&EntryPayload::Blank, "");
        golden(
            &command(StoreCommand::Init { history: HistoryId(10) }),
            r#"{"command":"init","history":"0000000000000000000000000000000a"}"#,
        );
        golden(&command(StoreCommand::Compact { floor: 7 }), r#"{"command":"compact","floor":7}"#);
        golden(
            &command(StoreCommand::RaiseFeatureLevel { level: 2 }),
            r#"{"command":"raise_feature_level","level":2}"#,
        );
        let set = Changeset {
            id: RequestId(1),
            actor: "me".to_owned(),
            ..Changeset::default()
        };
        let expected = command(StoreCommand::Change(set.clone()));
        let bytes = expected.encode();
        let text = std::str::from_utf8(&bytes[2..]).unwrap();
        assert!(
            text.starts_with(r#"{"command":"change","id":"00000000000000000000000000000001","at":"#),
            "{text}"
        );
        assert!(text.ends_with(r#","mode":"atomic","ops":[],"actor":"me"}"#), "{text}");
        let members = RaftMembers {
            voters: vec![BTreeSet::from([1, 2])],
            nodes: BTreeMap::from([(1, MemberAddress::at("a:1")), (2, MemberAddress::default())]),
        };
        golden(
            &EntryPayload::Members(members),
            r#"{"voters":[[1,2]],"nodes":{"1":{"address":"a:1"},"2":{"address":""}}}"#,
        );
        let moved = MemberAddress {
            moved: true,
            ..MemberAddress::at("b:1")
        };
        let members = RaftMembers {
            voters: vec![BTreeSet::from([1])],
            nodes: BTreeMap::from([(1, moved)]),
        };
        golden(
            &EntryPayload::Members(members),
            r#"{"voters":[[1]],"nodes":{"1":{"address":"b:1","moved":true}}}"#,
        );
    }

    #[test]
    fn unknown_payload_version_or_kind_is_named_in_the_error() {
        assert!(EntryPayload::decode(&[]).unwrap_err().contains("empty"));
        assert!(EntryPayload::decode(&[2, 0]).unwrap_err().contains("version 2"));
        assert!(EntryPayload::decode(&[1, 9]).unwrap_err().contains("kind 9"));
        assert!(EntryPayload::decode(b"\x01\x01{").unwrap_err().contains("command cannot be read"));
    }

    #[test]
    fn command_that_would_not_decode_is_rejected() {
        let delete = |key| {
            StoreCommand::Change(Changeset {
                ops: vec![ursa_state::WriteOp::delete(key)],
                ..Changeset::default()
            })
        };
        assert!(RaftProposal::new(&delete(ResourceKey::mesh_itself("default").unwrap())).is_ok());
        assert!(
            RaftProposal::new(&delete(ResourceKey::first(Kind::Mesh, ""))).is_err(),
            "a key without a name"
        );
    }

    #[test]
    fn proposal_display_and_debug_hide_the_content() {
        let set = Changeset {
            actor: "hunter2".to_owned(),
            ..Changeset::default()
        };
        let proposal = RaftProposal::new(&StoreCommand::Change(set)).unwrap();
        assert!(!format!("{proposal} {proposal:?}").contains("hunter2"));
    }
}
