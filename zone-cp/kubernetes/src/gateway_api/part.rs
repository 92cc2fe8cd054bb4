//! Parts of an object that are read one by one, so that a mistake in one leaves the others readable.

use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use serde_json::Value;

/// A part of an object, as the user wrote it and as Ursa reads it. Deserializing it never fails.
pub(crate) struct Part<T> {
    pub(crate) written: Value,
    /// The parsed value, or a message that says which field is invalid and why.
    pub(crate) read: Result<T, String>,
}

impl<T: DeserializeOwned> From<Value> for Part<T> {
    fn from(written: Value) -> Self {
        let read = serde_path_to_error::deserialize(&written).map_err(|error| error.to_string());
        Self { written, read }
    }
}

impl<T: Default> Default for Part<T> {
    fn default() -> Self {
        Self {
            written: Value::Null,
            read: Ok(T::default()),
        }
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Part<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Value::deserialize(deserializer).map(Self::from)
    }
}

/// A list of [`Part`]s. A value that is not a list counts as one item that cannot be read.
pub(crate) struct List<T>(pub(crate) Vec<Part<T>>);

impl<T> List<T> {
    /// Returns the items that can be read.
    pub(crate) fn readable(&self) -> impl Iterator<Item = &T> {
        self.0.iter().filter_map(|part| part.read.as_ref().ok())
    }

    /// Returns each item that cannot be read, with a message. `field` is the list's name in that message.
    pub(crate) fn unreadable<'a>(&'a self, field: &'a str) -> impl Iterator<Item = (&'a Value, String)> {
        self.0.iter().enumerate().filter_map(move |(index, part)| {
            let why = part.read.as_ref().err()?;
            Some((&part.written, format!("{field}[{index}] cannot be read: {why}")))
        })
    }

    /// Returns the list as the user wrote it.
    pub(crate) fn written(&self) -> Value {
        self.0.iter().map(|part| part.written.clone()).collect()
    }
}

impl<T: DeserializeOwned> From<Value> for List<T> {
    fn from(written: Value) -> Self {
        Self(match written {
            Value::Null => Vec::new(),
            Value::Array(items) => items.into_iter().map(Part::from).collect(),
            written => vec![Part {
                written,
                read: Err("expected a list".into()),
            }],
        })
    }
}

impl<T> Default for List<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for List<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Value::deserialize(deserializer).map(Self::from)
    }
}
