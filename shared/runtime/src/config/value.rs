//! Reads a tree of values, from the merged configuration or the JSON body of a request, into a struct.
//!
//! The error describes the first problem: which key is wrong, and what a correct value looks like. It uses the user's terms, and never
//! contains phrases of serde or names of Rust types.
//!
//! A scalar is converted to the type that the field needs, whether or not it is quoted, because environment variables are always strings.
//! The exception is a string field, which rejects a number: a parsed number has lost its spelling (`2.10`, `007`).
use std::fmt;

use serde::de::value::StringDeserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, Expected, IntoDeserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// An invalid key or value.
#[derive(Debug)]
pub(super) struct Problem {
    /// The keys that lead to the value, outermost first. A list item is named by its index.
    pub(super) path: Vec<String>,
    pub(super) what: ProblemKind,
}

#[derive(Debug)]
pub(super) enum ProblemKind {
    /// The key is unknown. Contains the known keys.
    Unknown(&'static [&'static str]),
    /// The value is wrong, for this reason.
    Wrong(String),
}

/// Deserializes `value` into a `T`, and returns the first problem if that fails.
pub(super) fn read<T: DeserializeOwned>(value: Value) -> Result<T, Problem> {
    T::deserialize(Reader(value))
}

impl Problem {
    fn wrong(what: impl Into<String>) -> Self {
        Self {
            path: Vec::new(),
            what: ProblemKind::Wrong(what.into()),
        }
    }

    fn within(mut self, key: impl Into<String>) -> Self {
        self.path.insert(0, key.into());
        self
    }

    /// Returns an unknown top-level key, unless it resembles a known key or begins with one, as `kds_address` begins with `kds`.
    pub(super) fn unrelated_key(&self) -> Option<&str> {
        let ([key], ProblemKind::Unknown(known)) = (self.path.as_slice(), &self.what) else {
            return None;
        };
        let is_related = nearest(key, known).is_some() || known.iter().any(|name| key.starts_with(&format!("{name}_")));
        (!is_related).then_some(key.as_str())
    }

    /// The whole message. `source` names where the value came from, if that is known.
    pub(super) fn sentence(&self, source: Option<&str>) -> String {
        let from = source.map(|name| format!(" in {name}")).unwrap_or_default();
        let key = shown_path(&self.path);
        match &self.what {
            ProblemKind::Wrong(what) if key.is_empty() => format!("{what}{from}"),
            ProblemKind::Wrong(what) => format!("`{key}`{from}: {what}"),
            ProblemKind::Unknown(known) => match (nearest(self.path.last().map_or("", String::as_str), known), known.is_empty()) {
                (Some(near), _) => {
                    let parents = self.path.split_last().map_or(&[][..], |(_, parents)| parents);
                    let meant = shown_path(&[parents, &[near.to_owned()]].concat());
                    format!("unknown key `{key}`{from}: did you mean `{meant}`?")
                }
                (None, false) => format!("unknown key `{key}`{from}: there are {}", known.join(", ")),
                (None, true) => format!("unknown key `{key}`{from}"),
            },
        }
    }
}

/// Formats a path like `cluster.members[0].address`.
fn shown_path(path: &[String]) -> String {
    let mut shown = String::new();
    for key in path {
        match key.parse::<usize>() {
            Ok(item) => shown += &format!("[{item}]"),
            Err(_) if shown.is_empty() => shown += key,
            Err(_) => shown += &format!(".{key}"),
        }
    }
    shown
}

/// The known name that was probably meant, if one is similar enough. `dataDir` and `data-dir` are similar to `data_dir`.
fn nearest(wrong: &str, known: &[&'static str]) -> Option<&'static str> {
    /// Minimum similarity (0 to 1) between a misspelt name and a known name for the known name to be suggested.
    const NEAR: f64 = 0.8;
    let wrong = wrong.to_lowercase();
    let near = known.iter().map(|name| (strsim::jaro_winkler(&wrong, name), *name));
    let best = near.max_by(|(a, _), (b, _)| a.total_cmp(b))?;
    (best.0 >= NEAR).then_some(best.1)
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.sentence(None))
    }
}

impl std::error::Error for Problem {}

impl de::Error for Problem {
    fn custom<T: fmt::Display>(what: T) -> Self {
        Self::wrong(what.to_string())
    }

    fn invalid_type(_: de::Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::wrong(format!("must be {}", wanted(&expected.to_string())))
    }

    fn invalid_value(unexpected: de::Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::invalid_type(unexpected, expected)
    }

    fn unknown_variant(variant: &str, expected: &'static [&'static str]) -> Self {
        Self::wrong(format!("must be one of {}, not {variant:?}", expected.join(", ")))
    }

    fn unknown_field(field: &str, expected: &'static [&'static str]) -> Self {
        Self {
            path: vec![field.to_owned()],
            what: ProblemKind::Unknown(expected),
        }
    }

    fn missing_field(field: &'static str) -> Self {
        Self::wrong("it is missing").within(field)
    }
}

/// Translates a type's serde description (`expecting`) into words for the user.
fn wanted(expected: &str) -> &'static str {
    match expected {
        "socket address" => "an IP address and a port, such as 127.0.0.1:5682 or \"[::]:5682\"",
        "IP address" => "an IP address",
        "a duration" => "a time such as 500ms, 10s or 5m",
        _ => "text",
    }
}

/// Describes a value for an error message.
fn shown(value: &Value) -> String {
    match value {
        Value::Null => "nothing".to_owned(),
        Value::Array(_) => "a list".to_owned(),
        Value::Object(_) => "a group of keys".to_owned(),
        scalar => scalar.to_string(),
    }
}

struct Reader(Value);

impl Reader {
    fn text<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        let expected = (&visitor as &dyn Expected).to_string();
        let wanted = wanted(&expected);
        let refused = |value: &Value| Problem::wrong(format!("must be {wanted}, not {}", shown(value)));
        match self.0 {
            Value::String(text) if wanted == "text" => visitor.visit_string(text),
            Value::String(text) => visitor.visit_str(&text).map_err(|_: Problem| refused(&Value::String(text))),
            Value::Number(_) | Value::Bool(_) if wanted == "text" => Err(Problem::wrong("must be text: put it in quotes")),
            other => Err(refused(&other)),
        }
    }

    fn list<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        let items = match self.0 {
            Value::Array(items) => items,
            Value::Null => Vec::new(),
            // A list may be written without brackets: as a single item, or as comma-separated items in an environment variable.
            Value::String(text) => {
                let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
                items.map(Value::from).collect()
            }
            other => return Err(Problem::wrong(format!("must be a list, not {}", shown(&other)))),
        };
        visitor.visit_seq(Items(items.into_iter().enumerate()))
    }

    fn group<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        match self.0 {
            Value::Object(entries) => visitor.visit_map(Entries {
                left: entries.into_iter(),
                value: None,
            }),
            Value::Null => visitor.visit_map(Entries {
                left: Map::new().into_iter(),
                value: None,
            }),
            // Do not quote the text. It may be a secret that lacks its key, such as a header or the URL of a webhook.
            Value::String(_) => Err(Problem::wrong("must be a group of keys (`key: value`), not a text")),
            other => Err(Problem::wrong(format!(
                "must be a group of keys (`key: value`), not {}",
                shown(&other)
            ))),
        }
    }
}

/// Implements the `deserialize_*` methods for integers of every width.
macro_rules! whole {
    ($($method:ident $visit:ident $type:ty),* $(,)?) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
            let text = match &self.0 {
                Value::Number(number) => number.to_string(),
                Value::String(text) => text.trim().to_owned(),
                _ => String::new(),
            };
            match text.parse::<$type>() {
                Ok(number) => visitor.$visit(number),
                Err(_) => Err(Problem::wrong(format!("must be {}, not {}", whole(<$type>::MIN.into(), <$type>::MAX.into()), shown(&self.0)))),
            }
        }
    )*};
}

fn whole(least: i128, most: i128) -> String {
    match (least, most) {
        (least, most) if most <= i128::from(u32::MAX) => format!("a whole number from {least} to {most}"),
        (0, _) => "a whole number, 0 or greater".to_owned(),
        _ => "a whole number".to_owned(),
    }
}

impl<'de> Deserializer<'de> for Reader {
    type Error = Problem;

    whole! {
        deserialize_u8 visit_u8 u8, deserialize_u16 visit_u16 u16, deserialize_u32 visit_u32 u32, deserialize_u64 visit_u64 u64,
        deserialize_i8 visit_i8 i8, deserialize_i16 visit_i16 i16, deserialize_i32 visit_i32 i32, deserialize_i64 visit_i64 i64,
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        match self.0 {
            Value::Null => visitor.visit_unit(),
            Value::Bool(is) => visitor.visit_bool(is),
            Value::Number(number) => match (number.as_u64(), number.as_i64()) {
                (Some(number), _) => visitor.visit_u64(number),
                (None, Some(number)) => visitor.visit_i64(number),
                (None, None) => visitor.visit_f64(number.as_f64().unwrap_or(f64::NAN)),
            },
            Value::String(text) => visitor.visit_string(text),
            Value::Array(_) => self.list(visitor),
            Value::Object(_) => self.group(visitor),
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        match &self.0 {
            Value::Bool(is) => visitor.visit_bool(*is),
            Value::String(text) if text.eq_ignore_ascii_case("true") => visitor.visit_bool(true),
            Value::String(text) if text.eq_ignore_ascii_case("false") => visitor.visit_bool(false),
            other => Err(Problem::wrong(format!("must be true or false, not {}", shown(other)))),
        }
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        let number = match &self.0 {
            Value::Number(number) => number.as_f64(),
            Value::String(text) => text.trim().parse().ok(),
            _ => None,
        };
        match number {
            Some(number) => visitor.visit_f64(number),
            None => Err(Problem::wrong(format!("must be a number, not {}", shown(&self.0)))),
        }
    }

    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        self.deserialize_f64(visitor)
    }

    fn deserialize_char<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        self.text(visitor)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        self.text(visitor)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        self.text(visitor)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        self.text(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        match self.0 {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Problem> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        self.list(visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Problem> {
        self.list(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &'static str, _: usize, visitor: V) -> Result<V::Value, Problem> {
        self.list(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        self.group(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &'static str, _: &'static [&'static str], visitor: V) -> Result<V::Value, Problem> {
        self.group(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &'static str, known: &'static [&'static str], visitor: V) -> Result<V::Value, Problem> {
        match self.0 {
            Value::String(text) => visitor.visit_enum(named(text)),
            other => Err(Problem::wrong(format!(
                "must be one of {}, not {}",
                known.join(", "),
                shown(&other)
            ))),
        }
    }

    serde::forward_to_deserialize_any! { bytes byte_buf unit unit_struct ignored_any }
}

fn named(text: String) -> StringDeserializer<Problem> {
    text.into_deserializer()
}

/// The remaining items of a list.
struct Items(std::iter::Enumerate<std::vec::IntoIter<Value>>);

impl<'de> SeqAccess<'de> for Items {
    type Error = Problem;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Problem> {
        let Some((nth, item)) = self.0.next() else { return Ok(None) };
        seed.deserialize(Reader(item))
            .map(Some)
            .map_err(|problem| problem.within(nth.to_string()))
    }
}

/// The remaining entries of a map, and the value of the key that was read last.
struct Entries {
    left: serde_json::map::IntoIter,
    value: Option<(String, Value)>,
}

impl<'de> MapAccess<'de> for Entries {
    type Error = Problem;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Problem> {
        let Some((key, value)) = self.left.next() else { return Ok(None) };
        self.value = Some((key.clone(), value));
        seed.deserialize(named(key)).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Problem> {
        let (key, value) = self.value.take().unwrap_or_default();
        seed.deserialize(Reader(value)).map_err(|problem| problem.within(key))
    }
}
