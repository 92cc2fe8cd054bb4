//! The fuzz target for messages between the nodes of a control plane.
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use ursa_fuzz::{FuzzCheckResult, FuzzTarget, ParseOutcome};
use ursa_model::Resource;

use super::{same, store::wire};

/// Decodes `json` as a message of type `T`, and checks that the message is unchanged after it is encoded and decoded again.
fn sent_again<T: DeserializeOwned + Serialize + PartialEq + std::fmt::Debug>(json: &[u8]) -> FuzzCheckResult {
    let message: T = match wire::decode(&[&[1], json].concat()) {
        Ok(message) => message,
        Err(why) => return Ok(ParseOutcome::refused(why)),
    };
    same("a message", &Ok(&message), &wire::decode(&wire::encode(&message)).as_ref())?;
    Ok(ParseOutcome::Accepted)
}

/// Checks the decoding of a Raft append message. Its wire format is a version, the length of a JSON header, that header, and the log
/// entries.
fn append(input: &[u8]) -> FuzzCheckResult {
    let input = Bytes::copy_from_slice(input);
    let (head, rest) = match wire::decode_with::<wire::AppendHead>(&input) {
        Ok(parts) => parts,
        Err(why) => return Ok(ParseOutcome::refused(why)),
    };
    let entries = match wire::decode_entries(&rest) {
        Ok(entries) => entries,
        Err(why) => return Ok(ParseOutcome::refused(why)),
    };
    let again = entries.iter().map(|(id, content)| (*id, Bytes::copy_from_slice(content)));
    same("the entries", &rest, &wire::encode_entries(again))?;
    let sent = wire::encode_with(&head, &rest);
    same("an append", &Ok((head, rest)), &wire::decode_with(&sent))?;
    Ok(ParseOutcome::Accepted)
}

pub fn messages() -> FuzzTarget {
    const TYPES: [fn(&[u8]) -> FuzzCheckResult; 14] = [
        sent_again::<wire::Appended>,
        sent_again::<wire::VoteCall>,
        sent_again::<wire::Voted>,
        sent_again::<wire::Transfer>,
        sent_again::<wire::Transferred>,
        sent_again::<wire::SnapshotHead>,
        sent_again::<wire::SnapshotAsk>,
        sent_again::<wire::ProposeHead>,
        sent_again::<wire::Proposed>,
        sent_again::<wire::Barrier>,
        sent_again::<wire::Hello>,
        sent_again::<wire::HelloAnswer>,
        sent_again::<Resource>,
        append,
    ];
    let check = |input: &[u8]| -> FuzzCheckResult {
        let mut refusals = String::new();
        let mut is_accepted = false;
        for read in TYPES {
            match read(input)? {
                ParseOutcome::Accepted => is_accepted = true,
                ParseOutcome::Refused(why) => refusals += &why,
            }
        }
        Ok(if is_accepted {
            ParseOutcome::Accepted
        } else {
            ParseOutcome::Refused(refusals)
        })
    };
    let (vote, id) = (json!({"term": 3, "node_id": 1, "committed": true}), json!({"term": 3, "index": 7}));
    let head = json!({"vote": vote, "prev": id, "committed": id, "quorum_age_ms": 5});
    let entry = |index| (ursa_store::log::EntryId { term: 3, index }, Bytes::from_static(b"\x01\x00"));
    let entries = wire::encode_entries([entry(8), entry(9)].into_iter());
    let messages: [Value; 7] = [
        json!({"append": "partial", "upto": id}),
        json!({"vote": vote, "last": id, "transfer": true, "granted": true}),
        json!({"from": vote, "to": 2, "last": null}),
        json!({"transfer": "vote_changed", "expected": vote, "actual": vote}),
        json!({"vote": vote, "size": 4096, "id": "a", "offset": 10, "wait_ms": 100}),
        json!({"proposed": "done", "index": 9, "applied": {"revision": 4, "results": ["created", {"deleted": 2}]}}),
        json!({"admitted": true, "founded": true, "members": {"1": "a:1"}, "confirmed": {"1": {"boot": uuid::Uuid::nil(), "term": 1, "index": 2}}}),
    ];
    let mut seeds: Vec<Vec<u8>> = messages.iter().map(|message| message.to_string().into_bytes()).collect();
    seeds.push(wire::encode_with(&head, &entries).to_vec());
    FuzzTarget {
        seeds,
        words: "success conflict higher_vote accepted not_flushed not_leader unknown reason barrier at no_quorum relay \u{1}",
        check: Box::new(check),
    }
}
