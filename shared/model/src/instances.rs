//! The labels that list the ready instances of a MeshService for other zones. The list cannot be in the service's status, because a status
//! is not synced to other zones (as in Kuma).
//!
//! An instance has an id of three letters or digits. A label value has at most 63 characters, so the ids fill several labels. A service with more
//! instances than they can list also has the label [`COUNT`].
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

/// Whether `key` is [`COUNT`] or one of [`LABELS`].
pub fn is_label(key: &str) -> bool {
    key == COUNT || LABELS.contains(&key)
}

/// Builds the labels for these ids. Ids after the first [`MAX_LISTED`] are only counted.
pub fn to_labels(ids: &[String]) -> impl Iterator<Item = (String, String)> {
    let values = ids.chunks(IDS_PER_LABEL).map(<[String]>::concat);
    let count = (ids.len() > MAX_LISTED).then(|| (COUNT.to_owned(), ids.len().to_string()));
    LABELS.into_iter().map(str::to_owned).zip(values).chain(count)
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
pub fn from_labels(labels: &Labels) -> Vec<&str> {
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
    fn a_hundred_ids_fit_into_valid_labels() {
        let ids: Vec<String> = (0..130).map(|n| format!("{n:03}")).collect();
        for count in [0, 2, 20, 21, 100, 130] {
            let labels: Labels = to_labels(&ids[..count]).collect();
            assert!(labels.values().all(|value| crate::labels::is_label_value(value)));
            assert_eq!(from_labels(&labels), ids[..count.min(100)]);
            assert_eq!((super::count(&labels), many(&labels).is_some()), (count.max(1), count > 100));
        }
    }

    #[test]
    fn a_label_in_another_form_counts_as_absent() {
        for value in ["ab", "n-1", "a.b", "ABC", "äb", &"abc".repeat(21)] {
            assert!(
                from_labels(&Labels::from([(LABELS[0].to_owned(), value.to_owned())])).is_empty(),
                "{value}"
            );
        }
    }
}
