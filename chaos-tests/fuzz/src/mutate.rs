//! Mutates inputs at random: raw bytes, and the values in a JSON document.
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedMutRandom as _, IndexedRandom as _, IteratorRandom as _};
use serde_json::{Map, Value, json};

/// Maximum length of an input. The parsers' own limits are larger.
pub const MAX_BYTES: usize = 64 << 10;
/// Length in bytes of the repeated part in the short input. The fuzzer compares the parse times of a short and a long input, to find
/// superlinear parsers.
const SHORT: usize = 8 << 10;

/// Boundary values and overflowing numbers.
const NUMBERS: &str = "0 -0 -1 1 127 255 256 65535 65536 2147483648 4294967295 9223372036854775807 \
    -9223372036854775808 18446744073709551616 1e400 0.1";
/// Characters that mean something in many formats, or take more than one byte.
const CHARACTERS: &str = "\"'\\%{}[]():,;=-_.*&!#|>\n\r\t\0 é\u{feff}\u{2028}😀";

/// Returns a mutation of `from`, which may contain parts of `others`.
pub fn changed(rng: &mut StdRng, from: &[u8], others: &[Vec<u8>], words: &str) -> Vec<u8> {
    let mut input = from.to_vec();
    let mut changes = rng.random_range(1..=6);
    if rng.random_bool(0.7)
        && let Ok(mut value) = serde_json::from_slice::<Value>(from)
    {
        for _ in 0..rng.random_range(1..=3) {
            change_value(rng, &mut value, words);
        }
        input = value.to_string().into_bytes();
        // Usually skip the byte mutations, so that the input stays valid JSON and the parser does not reject it at the first byte.
        if rng.random_bool(0.8) {
            changes = 0;
        }
    }
    for _ in 0..changes {
        change_bytes(rng, &mut input, others, words);
    }
    input.truncate(MAX_BYTES);
    input
}

fn number(rng: &mut StdRng) -> &'static str {
    NUMBERS.split(' ').choose(rng).unwrap_or_default()
}

fn some(rng: &mut StdRng, words: &str) -> String {
    match rng.random_range(0..3) {
        0 => words.split(' ').choose(rng).unwrap_or_default().to_owned(),
        1 => number(rng).to_owned(),
        _ => CHARACTERS.chars().choose(rng).unwrap_or_default().to_string(),
    }
}

/// Picks a random range of the input, usually a short one.
fn part(rng: &mut StdRng, input: &[u8]) -> std::ops::Range<usize> {
    let start = rng.random_range(0..=input.len());
    let longest = if rng.random_bool(0.8) { 8 } else { input.len() };
    let len = rng.random_range(0..=longest.min(input.len() - start));
    start..start + len
}

fn change_bytes(rng: &mut StdRng, input: &mut Vec<u8>, others: &[Vec<u8>], words: &str) {
    let at = part(rng, input);
    match rng.random_range(0..7) {
        0 => drop(input.drain(at)),
        1 => {
            let copy = input[at].to_vec();
            let to = rng.random_range(0..=input.len());
            input.splice(to..to, copy);
        }
        2 => {
            if let Some(byte) = input.get_mut(at.start) {
                *byte ^= 1 << rng.random_range(0..8);
            }
        }
        3 => {
            if let Some(other) = others.choose(rng) {
                let lent = other[part(rng, other)].to_vec();
                input.splice(at, lent);
            }
        }
        4 => {
            // Replace an integer with another number.
            if let Some(found) = input[at.start..].iter().position(u8::is_ascii_digit) {
                let first = at.start + found;
                let len = input[first..].iter().take_while(|byte| byte.is_ascii_digit()).count();
                input.splice(first..first + len, number(rng).bytes());
            }
        }
        5 => drop(input.splice(at.start..at.start, some(rng, words).bytes())),
        _ => drop(input.splice(at, some(rng, words).bytes())),
    }
}

/// Changes one value of a document.
fn change_value(rng: &mut StdRng, value: &mut Value, words: &str) {
    let goes_on = rng.random_bool(0.85);
    match value {
        Value::Object(map) if goes_on && !map.is_empty() => change_member(rng, map, words),
        Value::Array(items) if goes_on && !items.is_empty() => {
            let at = rng.random_range(0..items.len());
            match rng.random_range(0..10) {
                0 => drop(items.remove(at)),
                1 => items.push(items[at].clone()),
                _ => change_value(rng, &mut items[at], words),
            }
        }
        Value::String(text) if goes_on => {
            let mut bytes = std::mem::take(text).into_bytes();
            change_bytes(rng, &mut bytes, &[], words);
            *text = String::from_utf8_lossy(&bytes).into_owned();
        }
        other => {
            *other = match rng.random_range(0..8) {
                0 => Value::Null,
                1 => json!([]),
                2 => json!({}),
                3 => json!(rng.random::<bool>()),
                4 => json!([other.take()]),
                5 => json!(some(rng, words)),
                _ => serde_json::from_str(number(rng)).unwrap_or_default(),
            }
        }
    }
}

fn change_member(rng: &mut StdRng, map: &mut Map<String, Value>, words: &str) {
    let key = map.keys().choose(rng).cloned().unwrap_or_default();
    match rng.random_range(0..12) {
        0 => drop(map.remove(&key)),
        1 => {
            let value = map.remove(&key).unwrap_or_default();
            map.insert(some(rng, words), value);
        }
        2 => {
            let value = map.get(&key).cloned().unwrap_or_default();
            map.insert(some(rng, words), value);
        }
        _ => {
            if let Some(value) = map.get_mut(&key) {
                change_value(rng, value, words);
            }
        }
    }
}

/// An input with a part that can be repeated any number of times.
#[derive(Clone, Debug)]
pub struct RepeatableInput {
    /// The bytes before the repeated part.
    pub before: Vec<u8>,
    /// The repeated part. Never empty.
    pub unit: Vec<u8>,
    /// The bytes after the repeated part.
    pub after: Vec<u8>,
}

impl RepeatableInput {
    /// Chooses the part to repeat: a list item if `from` is JSON with a list, otherwise some bytes. `None` if `from` is empty.
    pub fn of(rng: &mut StdRng, from: &[u8]) -> Option<Self> {
        if rng.random_bool(0.5)
            && let Ok(mut document) = serde_json::from_slice::<Value>(from)
            && let Some(item) = marked(rng, &mut document)
            && let Some((before, after)) = document.to_string().split_once(&json!(MARK).to_string())
        {
            return Some(Self {
                before: [before, &item].concat().into_bytes(),
                unit: format!(",{item}").into_bytes(),
                after: after.as_bytes().to_vec(),
            });
        }
        let start = rng.random_range(0..from.len().max(1));
        let end = (start + rng.random_range(1..=8)).min(from.len());
        (start < end).then(|| Self {
            before: from[..start].to_vec(),
            unit: from[start..end].to_vec(),
            after: from[end..].to_vec(),
        })
    }

    /// Returns two inputs. The second repeats the part ten times as often as the first.
    pub fn short_and_long(&self) -> (Vec<u8>, Vec<u8>) {
        // Use an even number of repetitions. If the repeated part contains a quote, the short and the long input then both have balanced
        // quotes, or both have an open one.
        let times = (SHORT / self.unit.len().max(1)).next_multiple_of(2);
        (self.times(times), self.times(10 * times))
    }

    fn times(&self, times: usize) -> Vec<u8> {
        [&*self.before, &self.unit.repeat(times), &self.after].concat()
    }
}

/// Placeholder for the list item that was taken out.
const MARK: &str = "the item that is repeated";

/// Takes an item out of a list, and puts [`MARK`] in its place.
fn marked(rng: &mut StdRng, value: &mut Value) -> Option<String> {
    match value {
        Value::Object(map) => {
            let member = map.values_mut().choose(rng)?;
            marked(rng, member)
        }
        Value::Array(items) => {
            let item = items.choose_mut(rng)?;
            let inner = if rng.random_bool(0.5) { marked(rng, item) } else { None };
            inner.or_else(|| Some(std::mem::replace(item, json!(MARK)).to_string()))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::SeedableRng as _;

    use super::*;

    const FROM: &[u8] = br#"{"a": [1, "b"], "c": {"d": true}}"#;

    #[test]
    fn mutations_are_deterministic_per_seed_and_varied() {
        let inputs = |seed| {
            let mut rng = StdRng::seed_from_u64(seed);
            let inputs = (0..3_000).map(|_| changed(&mut rng, FROM, &[b"other".to_vec()], "word"));
            inputs.collect::<Vec<_>>()
        };
        let first = inputs(1);
        assert_eq!(first, inputs(1));
        assert_ne!(first, inputs(2));
        let different: BTreeSet<_> = first.iter().collect();
        assert!(different.len() > 1_500, "only {} different ones", different.len());
        // Some mutations are still valid documents, so that a parser gets past the first byte.
        assert!(first.iter().filter(|input| serde_json::from_slice::<Value>(input).is_ok()).count() > 500);
    }

    #[test]
    fn repeat_mutation_duplicates_items_and_bytes() {
        let mut rng = StdRng::seed_from_u64(1);
        let found: BTreeSet<_> = (0..500)
            .filter_map(|_| RepeatableInput::of(&mut rng, FROM))
            .map(|part| String::from_utf8(part.times(2)).unwrap())
            .collect();
        assert!(found.contains(r#"{"a":[1,1,1,"b"],"c":{"d":true}}"#), "{found:?}");
        assert!(found.contains(r#"{"a": [1, "bb"], "c": {"d": true}}"#), "{found:?}");
        assert!(RepeatableInput::of(&mut rng, b"").is_none());
    }
}
