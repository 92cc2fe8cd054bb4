//! The labels that list the ready instances of a MeshService for other zones. The list cannot be in the service's status, because a status
//! is not synced to other zones (as in Kuma).
//!
//! An instance has an id of three letters or digits. A label value has at most 63 characters, so the ids fill several labels. A service with more
//! instances than they can list also has the label [`COUNT`].
//!
//! An instance is listed if any of its ports takes calls. A port at which some listed instances take none has a [`down_label`].
use sha2::{Digest, Sha256};

use crate::Labels;

/// The labels with the ids, in the order in which they are filled.
pub const LABELS: [&str; 5] = [
    "ursa.io/instances",
    "ursa.io/instances-2",
    "ursa.io/instances-3",
    "ursa.io/instances-4",
    "ursa.io/instances-5",
];
/// The label with the number of ready instances. Only a service with more than [`MAX_LISTED`] has it.
pub const COUNT: &str = "ursa.io/instance-count";
/// The prefix of a [`down_label`]. The number of the service's port follows.
const DOWN: &str = "ursa.io/instances-down-";
/// Maximum number of a service's ports with a [`down_label`], so that the service keeps room for its other labels.
pub const MAX_DOWN_PORTS: usize = 64;
/// Maximum number of ids in the labels.
pub const MAX_LISTED: usize = LABELS.len() * IDS_PER_LABEL;
/// A larger [`COUNT`] is read as this number, so that the weights of endpoints cannot overflow.
const MAX_COUNT: usize = 100_000;
/// Length of an id.
pub const ID_LENGTH: usize = 3;
const IDS_PER_LABEL: usize = 20;
/// The characters of an id. They are valid in a label value and in an SNI.
const ALPHABET: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";

/// Computes the instance id of a Dataplane from its stored `name`. If the id is already in use, call again with a higher `attempt`.
pub fn id(name: &str, attempt: u8) -> String {
    let digest = Sha256::new().chain_update([attempt]).chain_update(name).finalize();
    let letter = |byte: &u8| char::from(ALPHABET[usize::from(*byte) % ALPHABET.len()]);
    digest.iter().take(ID_LENGTH).map(letter).collect()
}

/// Whether `key` is [`COUNT`], one of [`LABELS`], or a [`down_label`].
pub fn is_label(key: &str) -> bool {
    key == COUNT || LABELS.contains(&key) || key.starts_with(DOWN)
}

/// Builds the labels for these ids. Ids after the first [`MAX_LISTED`] are only counted.
pub fn to_labels(ids: &[String]) -> impl Iterator<Item = (String, String)> {
    let values = ids.chunks(IDS_PER_LABEL).map(<[String]>::concat);
    let count = (ids.len() > MAX_LISTED).then(|| (COUNT.to_owned(), ids.len().to_string()));
    LABELS.into_iter().map(str::to_owned).zip(values).chain(count)
}

/// Builds the label of the listed instances that take no calls at `port`, or returns `None` if all do. `is_down` has the order of the ids.
/// The value is a hexadecimal number, whose lowest bit stands for the first id.
pub fn down_label(port: u32, is_down: impl Iterator<Item = bool>) -> Option<(String, String)> {
    let bits: u128 = (0..MAX_LISTED).zip(is_down).map(|(at, is_down)| u128::from(is_down) << at).sum();
    (bits != 0).then(|| (format!("{DOWN}{port}"), format!("{bits:x}")))
}

/// Returns the ids of the instances to call at `port`. If all are down there, it returns all, so that calls pass as soon as one is back.
pub fn at_port(labels: &Labels, port: u32) -> Vec<&str> {
    let all = from_labels(labels);
    let down = labels.get(&format!("{DOWN}{port}"));
    let down = down.and_then(|bits| u128::from_str_radix(bits, 16).ok()).unwrap_or(0);
    let up = Vec::from_iter(all.iter().enumerate().filter(|(at, _)| down & (1 << at) == 0).map(|(_, id)| *id));
    if up.is_empty() { all } else { up }
}

/// Returns the number of a service's ready instances, if its labels cannot list them all.
pub fn many(labels: &Labels) -> Option<usize> {
    let count: usize = labels.get(COUNT)?.parse().ok()?;
    (count > MAX_LISTED).then_some(count.min(MAX_COUNT))
}

/// Returns the number of a service's ready instances. A service that lists none counts as one.
pub fn count(labels: &Labels) -> usize {
    many(labels).unwrap_or_else(|| from_labels(labels).len().max(1))
}

/// Reads the instance ids from a service's labels. Malformed labels are ignored, because another zone wrote them.
fn from_labels(labels: &Labels) -> Vec<&str> {
    let is_valid = |value: &&String| {
        let is_plain = value.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
        is_plain && value.len().is_multiple_of(ID_LENGTH) && value.len() <= IDS_PER_LABEL * ID_LENGTH
    };
    let values = LABELS.iter().filter_map(|key| labels.get(*key)).filter(is_valid);
    let ids = values.flat_map(|value| (0..value.len()).step_by(ID_LENGTH).filter_map(|at| value.get(at..at + ID_LENGTH)));
    ids.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_labels_hold_up_to_a_hundred_ids() {
        let ids: Vec<String> = (0..130).map(|n| format!("{n:03}")).collect();
        for count in [0, 2, 20, 21, 100, 130] {
            let labels: Labels = to_labels(&ids[..count]).collect();
            assert!(labels.values().all(|value| crate::labels::is_label_value(value)));
            assert_eq!(from_labels(&labels), ids[..count.min(100)]);
            assert_eq!((super::count(&labels), many(&labels).is_some()), (count.max(1), count > 100));
        }
    }

    #[test]
    fn port_leaves_out_the_instances_that_are_down_there_unless_all_are() {
        let ids: Vec<String> = (0..130).map(|n| format!("{n:03}")).collect();
        for (down, called) in [(0..0, 0..100), (0..1, 1..100), (1..130, 0..1), (99..100, 0..99), (0..100, 0..100)] {
            let label = down_label(80, (0..130).map(|n| down.contains(&n)));
            assert_eq!(label.is_none(), down.is_empty());
            let mut labels: Labels = to_labels(&ids).chain(label).collect();
            assert!(
                labels
                    .iter()
                    .all(|(key, value)| is_label(key) && crate::labels::is_label_value(value))
            );
            assert_eq!(at_port(&labels, 80), ids[called]);
            assert_eq!(at_port(&labels, 81), ids[..100]);
            labels.insert(format!("{DOWN}80"), "1".repeat(63));
            assert_eq!(at_port(&labels, 80), ids[..100], "a malformed label hides nobody");
        }
    }

    #[test]
    fn malformed_instance_label_counts_as_absent() {
        for value in ["ab", "n-1", "a.b", "ABC", "äb", &"abc".repeat(21)] {
            assert!(
                from_labels(&Labels::from([(LABELS[0].to_owned(), value.to_owned())])).is_empty(),
                "{value}"
            );
        }
    }
}
