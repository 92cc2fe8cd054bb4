//! Stores a structured value in numbered labels. Only labels and the fields that Kuma knows reach other control planes, and a label's value
//! has at most 63 characters.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::{Serialize, de::DeserializeOwned};

use super::Labels;

/// Number of data characters in one label. The letter `x` stands before and after them, because a value cannot begin or end with `-` or `_`.
const PART_LENGTH: usize = 61;

/// The labels that hold one value.
#[derive(Clone, Copy, Debug)]
pub struct PackedLabels {
    /// The start of each key. The part's number follows it.
    pub prefix: &'static str,
    /// Maximum number of labels. Each holds 45 bytes of JSON.
    pub max_parts: usize,
}

impl PackedLabels {
    /// Returns the labels for a value, or `None` if it is too large.
    pub fn encode(self, value: &impl Serialize) -> Option<Labels> {
        let text = URL_SAFE_NO_PAD.encode(serde_json::to_vec(value).ok()?);
        let parts = text.as_bytes().chunks(PART_LENGTH).enumerate();
        let parts = parts.map(|(n, part)| (format!("{}{n}", self.prefix), format!("x{}x", String::from_utf8_lossy(part))));
        (text.len() <= self.max_parts * PART_LENGTH).then(|| parts.collect())
    }

    /// Returns the value in these labels. Returns `None` if there is none, or if the labels are invalid.
    pub fn decode<T: DeserializeOwned>(self, labels: &Labels) -> Option<T> {
        let part = |n: usize| labels.get(&format!("{}{n}", self.prefix))?.strip_prefix('x')?.strip_suffix('x');
        let text: String = (0..self.max_parts).map_while(part).collect();
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text).ok()?).ok()
    }
}
