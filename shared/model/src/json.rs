//! The in-memory form of a resource's spec and status: immutable JSON, kept as text if a tree would be much larger.
//!
//! Each object of a [`Value`] is a B-tree whose nodes have room for eleven fields. So a Dataplane with five outbounds takes about ten times the memory
//! of its text. Source: `alloc::collections::btree::node`, `CAPACITY`.

use std::{
    borrow::Cow,
    fmt,
    ops::Deref,
    sync::{Arc, OnceLock},
};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

/// Size of one B-tree node of a JSON object, in bytes.
const NODE: u64 = 640;
/// Maximum depth of a value that is kept as text. `serde_json` reads at most 127 levels (`Deserializer::new`, `remaining_depth`).
const MAX_TEXT_DEPTH: usize = 100;

/// An immutable JSON value, kept as text if that saves memory. Clones share their data.
///
/// Dereferencing it builds a [`Value`] tree, **which then stays in memory**. In a loop over all resources, use [`CompactJson::value`] or [`CompactJson::read`] instead.
#[derive(Clone)]
pub struct CompactJson(Arc<Inner>);

struct Inner {
    /// The value as JSON text. Empty if the value is kept as a tree from the start.
    text: Box<str>,
    /// The name of the Rust type that was serialized into `text`. The type determines the order of the fields. `None` if the text came from
    /// a tree, whose fields are sorted.
    written_by: Option<&'static str>,
    tree: OnceLock<Value>,
    length: OnceLock<u64>,
}

/// Returns the length of the value as JSON, ignoring escapes. All replicas must compute the same length to make the same decisions, so the
/// formula must never change.
pub fn length(value: &Value) -> u64 {
    match value {
        Value::Null | Value::Bool(true) => 4,
        Value::Bool(false) => 5,
        Value::Number(number) => number.to_string().len() as u64,
        Value::String(text) => text.len() as u64 + 2,
        Value::Array(items) => items.iter().map(|item| length(item) + 1).sum::<u64>() + 2,
        Value::Object(fields) => {
            fields
                .iter()
                .map(|(name, value)| name.len() as u64 + 4 + length(value))
                .sum::<u64>()
                + 2
        }
    }
}

/// Counts the non-empty objects. Returns `None` if the value is deeper than `depth`.
fn objects(value: &Value, depth: usize) -> Option<u64> {
    let below = |value| objects(value, depth.checked_sub(1)?);
    match value {
        Value::Array(items) => items.iter().map(below).sum(),
        Value::Object(fields) => Some(fields.values().map(below).sum::<Option<u64>>()? + u64::from(!fields.is_empty())),
        _ => Some(0),
    }
}

impl CompactJson {
    fn new(value: Cow<'_, Value>) -> Self {
        let length = length(&value);
        // Store the value as text only if that halves its memory. A long secret stays a `Value` tree: that tree is hardly larger than the
        // text, and needs no parsing.
        let is_smaller = objects(&value, MAX_TEXT_DEPTH).is_some_and(|objects| objects * NODE > length);
        let (text, tree) = match is_smaller.then(|| serde_json::to_string(&value)) {
            // Copy the text into an allocation of the exact size. Shrinking the string's own buffer might not free any memory.
            Some(Ok(text)) => (text.as_str().into(), OnceLock::new()),
            _ => (Box::default(), value.into_owned().into()),
        };
        Self(Arc::new(Inner {
            text,
            written_by: None,
            tree,
            length: length.into(),
        }))
    }

    /// Serializes a value directly to JSON text, without building a tree. Use it for specs that are written much more often than they are read.
    ///
    /// Equal values of `T` must give the same text, so `T` must not contain hash maps. It must be less than 127 levels deep.
    ///
    /// # Errors
    /// The value has no JSON form.
    pub fn of<T: Serialize>(value: &T) -> Result<Self, serde_json::Error> {
        Ok(Self(Arc::new(Inner {
            text: serde_json::to_string(value)?.as_str().into(),
            written_by: Some(std::any::type_name::<T>()),
            tree: OnceLock::new(),
            length: OnceLock::new(),
        })))
    }

    /// Returns the tree, without caching it.
    pub fn value(&self) -> Cow<'_, Value> {
        self.0.tree.get().map_or_else(|| Cow::Owned(self.parse()), Cow::Borrowed)
    }

    /// Returns a copy of the tree that the caller can modify.
    pub fn to_value(&self) -> Value {
        self.value().into_owned()
    }

    /// Deserializes the value as `T` without building a tree. Use it to read a few fields.
    ///
    /// # Errors
    /// The value does not have the form of `T`.
    pub fn read<'a, T: Deserialize<'a>>(&'a self) -> Result<T, serde_json::Error> {
        self.0.tree.get().map_or_else(|| serde_json::from_str(&self.0.text), T::deserialize)
    }

    /// The value's [`length`].
    pub fn length(&self) -> u64 {
        *self.0.length.get_or_init(|| length(&self.value()))
    }

    /// Whether the tree is held in memory.
    pub fn has_tree(&self) -> bool {
        self.0.tree.get().is_some()
    }

    fn parse(&self) -> Value {
        // This cannot fail: the text was written from a value that is not too deep.
        serde_json::from_str(&self.0.text).unwrap_or_default()
    }
}

impl Deref for CompactJson {
    type Target = Value;

    fn deref(&self) -> &Value {
        self.0.tree.get_or_init(|| self.parse())
    }
}

impl From<Value> for CompactJson {
    fn from(value: Value) -> Self {
        Self::new(Cow::Owned(value))
    }
}

impl From<&Value> for CompactJson {
    fn from(value: &Value) -> Self {
        Self::new(Cow::Borrowed(value))
    }
}

impl PartialEq for CompactJson {
    /// Compares the JSON values. If both texts were serialized from the same Rust type, it is enough to compare the texts. The exception is
    /// a text with `-0.0`, which equals `0.0`.
    fn eq(&self, other: &Self) -> bool {
        let (a, b) = (&*self.0.text, &*other.0.text);
        if Arc::ptr_eq(&self.0, &other.0) || (!a.is_empty() && a == b) {
            return true;
        }
        let text_decides = |text: &str| !text.is_empty() && !text.contains("-0.0");
        let texts_decide = self.0.written_by == other.0.written_by && text_decides(a) && text_decides(b);
        !texts_decide && self.value() == other.value()
    }
}

impl PartialEq<Value> for CompactJson {
    fn eq(&self, other: &Value) -> bool {
        *self.value() == *other
    }
}

impl PartialEq<CompactJson> for Value {
    fn eq(&self, other: &CompactJson) -> bool {
        other == self
    }
}

impl Serialize for CompactJson {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.value().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for CompactJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Value::deserialize(deserializer).map(Self::from)
    }
}

impl fmt::Debug for CompactJson {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.value(), f)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn nested(depth: usize) -> Value {
        (0..depth).fold(json!(1), |inner, _| json!({"a": inner}))
    }

    #[test]
    fn json_values_round_trip_and_compare_like_their_trees() {
        let leaves = [
            json!(0),
            json!(0.0),
            json!(-0.0),
            json!(0.1 + 0.2),
            json!(u64::MAX),
            json!("\"\n\u{0}ä"),
            json!([]),
            json!(null),
        ];
        let mut values: Vec<Value> = leaves.iter().map(|leaf| json!({"a": {"b": leaf}})).collect();
        values.extend(leaves);
        values.extend([MAX_TEXT_DEPTH, MAX_TEXT_DEPTH + 1, 200].map(nested));
        for a in &values {
            let kept = CompactJson::from(a);
            assert_eq!(serde_json::to_string(&kept).unwrap(), a.to_string());
            assert_eq!((&kept.to_value(), kept.length()), (a, length(a)));
            for b in &values {
                let other = CompactJson::from(b);
                assert_eq!((kept == other, kept == *b), (a == b, a == b), "{a} and {b}");
            }
            assert_eq!(*kept, *a);
        }
    }

    #[test]
    fn parsed_tree_is_cached_only_on_deref() {
        #[derive(Deserialize)]
        struct Part<'a> {
            name: &'a str,
        }
        let kept = CompactJson::from(json!({"name": "web", "ports": [{"port": 80}]}));
        assert_eq!(kept.read::<Part<'_>>().unwrap().name, "web");
        assert_eq!(kept, kept.to_value());
        assert!(!kept.has_tree());
        assert_eq!(kept["ports"][0]["port"], 80);
        assert!(kept.clone().has_tree());
        assert_eq!(kept.read::<Part<'_>>().unwrap().name, "web");
        assert!(
            CompactJson::from(json!({"a": {"data": "x".repeat(2_000)}})).has_tree(),
            "text would save little"
        );
    }

    #[test]
    fn serialized_struct_equals_its_tree_in_any_field_order() {
        #[derive(Serialize)]
        struct Unsorted {
            z: u8,
            a: Value,
        }
        let of = |z| CompactJson::of(&Unsorted { z, a: json!({"b": 1}) }).unwrap();
        let tree = json!({"a": {"b": 1}, "z": 1});
        assert_eq!(of(1), CompactJson::from(&tree));
        assert_eq!(CompactJson::from(&tree), of(1));
        assert_eq!(of(1), of(1));
        assert_ne!(of(1), of(2));
        assert_ne!(of(2), CompactJson::from(&tree));
        assert_eq!(of(1).length(), length(&tree));
        assert_eq!(serde_json::to_string(&of(1)).unwrap(), tree.to_string());
    }
}
