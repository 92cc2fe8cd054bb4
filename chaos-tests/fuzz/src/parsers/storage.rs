//! Fuzz targets for a control plane's files: the log, its entries, and snapshots.
use serde_json::{Value, json};
use ursa_fuzz::{FuzzCheckResult, FuzzTarget, ParseOutcome};
use ursa_state::{StoreCommand, StoreState};
use ursa_store::codec::EntryPayload;
use ursa_store::log::{EntryId, PersistedVote};

use super::same;
use super::store::record::{self, Content};

/// The log segment number with which the fuzz target encodes and decodes records.
const SEGMENT: u64 = 3;
const ID: EntryId = EntryId { term: 3, index: 7 };

fn records() -> [Content<'static>; 7] {
    let vote = PersistedVote {
        term: 5,
        node_id: 2,
        committed: true,
    };
    [
        Content::Head(b"head"),
        Content::Entry(ID, b"{\"a\":1}"),
        Content::Vote(vote),
        Content::Committed(ID),
        Content::Purge {
            upto: ID,
            first_segment: 4,
        },
        Content::Truncate(Some(ID)),
        Content::Close,
    ]
}

/// Decodes a log file record by record. Checks that encoding each record again, at the same offset, gives the original bytes.
fn walk(file: &[u8]) -> FuzzCheckResult {
    let mut at = 0;
    while at < file.len() {
        let found = match record::decode(file, SEGMENT, at) {
            Ok(found) => found,
            Err(why) => {
                let proof = record::proof_of_durability(file, SEGMENT, at);
                return Ok(ParseOutcome::Refused(format!("{why:?}, {}", proof.is_some())));
            }
        };
        let mut again = Vec::new();
        record::encode(&mut again, SEGMENT, at as u64, found.durable, &found.content);
        let read = record::decode_at(&again, SEGMENT, at as u64).map_err(|why| format!("a record that was written is refused: {why:?}"))?;
        same("a record", &found.content, &read.content)?;
        at += found.size;
    }
    Ok(ParseOutcome::Accepted)
}

/// Builds a record with a valid checksum from the kind, version and payload in `input`.
fn sealed(input: &[u8]) -> Vec<u8> {
    let (start, payload) = input.split_at(input.len().min(2));
    let mut rest = u32::try_from(payload.len()).unwrap_or(u32::MAX).to_le_bytes().to_vec();
    rest.extend(start.iter().chain(&[1; 2]).take(2));
    rest.extend([0; 10]);
    rest.extend(payload);
    rest.resize((rest.len() + 8).next_multiple_of(8) - 8, 0);
    let seed = crc32c::crc32c_append(crc32c::crc32c(&SEGMENT.to_le_bytes()), &0_u64.to_le_bytes());
    [
        &[0xFF, b'U', b'R', 0xFE][..],
        &crc32c::crc32c_append(seed, &rest).to_le_bytes(),
        &rest,
    ]
    .concat()
}

/// The fuzz target for log files: damaged files, and records with a valid checksum but wrong content.
pub fn log() -> FuzzTarget {
    let mut file = Vec::new();
    for content in &records() {
        record::encode(&mut file, SEGMENT, 0, 0, content);
    }
    let mut seeds = vec![file];
    for content in &records() {
        let mut one = Vec::new();
        record::encode(&mut one, SEGMENT, 0, 0, content);
        // Also add a seed with only the record's kind, version and unpadded payload, which `sealed` turns into a record.
        let length = usize::from(one[8]);
        seeds.push([&one[12..14], &one[24..24 + length]].concat());
    }
    let check = |input: &[u8]| -> FuzzCheckResult {
        match walk(input)? {
            ParseOutcome::Accepted => Ok(ParseOutcome::Accepted),
            ParseOutcome::Refused(why) => match walk(&sealed(input))? {
                ParseOutcome::Accepted => Ok(ParseOutcome::Accepted),
                ParseOutcome::Refused(other) => Ok(ParseOutcome::Refused(why + &other)),
            },
        }
    };
    FuzzTarget {
        seeds,
        words: "\u{1}\0\0\0",
        check: Box::new(check),
    }
}

/// Sample commands for log entries.
fn commands() -> Vec<Value> {
    let key = |name: &str| json!({"kind": "MeshTimeout", "mesh": "default", "name": name});
    let id = |n: u8| format!("{n:032x}");
    let put = |name: &str| json!({"op": "put", "key": key(name), "labels": {"team": "a"}, "spec": {"to": []}, "expect": "any"});
    vec![
        json!({"command": "init", "history": id(10)}),
        json!({"command": "change", "id": id(1), "at": 1_800_000_000_000_u64, "mode": "atomic", "ops": [put("a"), put("b")], "actor": "me"}),
        json!({"command": "change", "id": id(2), "at": 1_800_000_000_001_u64, "mode": "each",
            "ops": [put("a"), {"op": "delete", "key": key("b"), "expect": {"version": 1}}]}),
        json!({"command": "compact", "floor": 2}),
        json!({"command": "raise_feature_level", "level": 2}),
    ]
}

/// Returns the state after applying [`commands`].
fn state() -> anyhow::Result<StoreState> {
    let mut state = StoreState::default();
    for (index, command) in (1..).zip(commands()) {
        state.apply(index, &serde_json::from_value::<StoreCommand>(command)?);
    }
    Ok(state)
}

fn written(state: &StoreState) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    state
        .write_snapshot(&mut bytes)
        .map_err(|error| format!("the state cannot be written: {error}"))?;
    Ok(bytes)
}

/// Checks that a state survives a round trip through a snapshot.
fn is_whole(state: &StoreState) -> Result<(), String> {
    let bytes = written(state)?;
    let again = StoreState::read_snapshot(bytes.as_slice()).map_err(|error| format!("a state that was written is refused: {error}"))?;
    same(
        "the state",
        &bytes.escape_ascii().to_string(),
        &written(&again)?.escape_ascii().to_string(),
    )
}

/// The fuzz target for log entries. An entry that decodes must never crash a replica, because every replica applies every entry,
/// and does so again after each restart.
pub fn entries() -> anyhow::Result<FuzzTarget> {
    let state = state()?;
    let check = move |input: &[u8]| -> FuzzCheckResult {
        let mut refusals = String::new();
        // Decode the input in three ways: as a command, as a member list, and as a whole log entry. The first two ways add the two-byte
        // prefix of that entry type.
        for content in [[&[1, 1], input].concat(), [&[1, 2], input].concat(), input.to_vec()] {
            let payload = match EntryPayload::decode(&content) {
                Ok(payload) => payload,
                Err(why) => {
                    refusals += &why;
                    continue;
                }
            };
            same("an entry", &Ok(&payload), &EntryPayload::decode(&payload.encode()).as_ref())?;
            if let EntryPayload::Command(proposal) = &payload
                && let Ok(command) = proposal.command()
            {
                let (mut one, mut other) = (state.clone(), state.clone());
                let next = state.applied_index() + 1;
                same(
                    "what two replicas made of it",
                    &one.apply(next, &command),
                    &other.apply(next, &command),
                )?;
                is_whole(&one)?;
            }
            return Ok(ParseOutcome::Accepted);
        }
        Ok(ParseOutcome::Refused(refusals))
    };
    let members = json!({"voters": [[1, 2]], "nodes": {"1": {"address": "a:1"}, "2": {"address": "b:1", "moved": true}}});
    Ok(FuzzTarget {
        seeds: commands()
            .iter()
            .chain([&members])
            .map(|value| value.to_string().into_bytes())
            .collect(),
        words: "put delete guarded each absent present owner status global Mesh Zone Dataplane ZoneInsight",
        check: Box::new(check),
    })
}

pub fn snapshots() -> anyhow::Result<FuzzTarget> {
    let whole = written(&state()?).map_err(anyhow::Error::msg)?;
    // Also build a seed in snapshot format 1, which is only the JSON document, without header and trailer.
    let begin = whole.iter().position(|byte| *byte == b'{').unwrap_or_default();
    let document = serde_json::Deserializer::from_slice(&whole[begin..]).into_iter::<Value>().next();
    let mut document = document.unwrap_or(Ok(Value::Null))?;
    document["format"] = json!(1);
    let check = |input: &[u8]| -> FuzzCheckResult {
        match StoreState::read_snapshot(input) {
            // A damaged snapshot may give an inconsistent state. So check only that the state can be written and read again, and do not
            // compare the two states.
            Ok(state) => StoreState::read_snapshot(written(&state)?.as_slice())
                .map(|_again| ParseOutcome::Accepted)
                .map_err(|why| format!("a state that was written is refused: {why}")),
            Err(why) => Ok(ParseOutcome::refused(why)),
        }
    };
    Ok(FuzzTarget {
        seeds: vec![whole, document.to_string().into_bytes()],
        words: "URSASTAT \u{1}\0\0\0",
        check: Box::new(check),
    })
}
