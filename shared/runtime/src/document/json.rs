//! Parses JSON and refuses duplicate keys. Other parsers silently take the last value, so that the first one, such as a list of denied callers, would
//! be lost.
use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Error, Map, Value, error::Category};

use super::{CUT, EMPTY, MAX_DEPTH, SEVERAL, is_deeper, is_twice, looks_like_yaml, too_deep, unfilled};

/// Parses a JSON document.
///
/// # Errors
/// A message that says what is wrong, and where.
pub fn from_json(text: &str) -> Result<Value, String> {
    let mut json = serde_json::Deserializer::from_str(text);
    let value = Unique.deserialize(&mut json).and_then(|value| json.end().map(|()| value));
    match value {
        Ok(value) if is_deeper(&value, MAX_DEPTH) => Err(too_deep(MAX_DEPTH)),
        Ok(value) => Ok(value),
        Err(error) => Err(reason(text, &error)),
    }
}

fn reason(text: &str, error: &Error) -> String {
    if text.trim().is_empty() {
        return EMPTY.to_owned();
    }
    if looks_like_yaml(text) {
        return "this looks like YAML, but JSON is required".to_owned();
    }
    if let Some(reason) = unfilled(text, error.line()) {
        return reason;
    }
    let (line, column) = (error.line(), error.column());
    let position = match column {
        // Column 0 means that the parser stopped just after a line break, so report the previous line.
        0 => format!(" at line {}", line.saturating_sub(1)),
        _ => format!(" at line {line} column {column}"),
    };
    let told = error.to_string();
    let what = match error.classify() {
        Category::Eof => CUT.to_owned(),
        // Data errors come from our own `Unique` deserializer, so keep their text. Only remove the position that serde_json has appended.
        Category::Data => told.strip_suffix(&position).unwrap_or(&told).to_owned(),
        Category::Syntax | Category::Io if told.starts_with("recursion limit") => return too_deep(MAX_DEPTH),
        Category::Syntax | Category::Io => syntax(&told, next(text, error)).to_owned(),
    };
    what + &position
}

/// The character at which the parser stopped.
fn next(text: &str, error: &Error) -> Option<char> {
    let line = text.split('\n').nth(error.line().checked_sub(1)?)?;
    line.get(error.column().checked_sub(1)?..)?.chars().next()
}

/// Describes a syntax error, from the parser's message and the character at which it stopped.
fn syntax(told: &str, next: Option<char>) -> &'static str {
    let is = |begin: &str| told.starts_with(begin);
    match next {
        Some('#' | '/') => "JSON has no comments: remove it",
        Some('{' | '[') if is("trailing characters") => SEVERAL,
        _ if is("trailing characters") => "there is text after the end of the document",
        _ if is("trailing comma") => "there is a comma before the closing bracket: remove it",
        _ if is("control character") => "a string contains a line break or a tab, which JSON does not allow",
        _ if is("invalid number") || is("number out of range") => "this is not a valid number in JSON",
        _ if ["escape", "unicode", "surrogate"].iter().any(|word| told.contains(word)) => {
            "the character after a backslash cannot be escaped: double the backslash"
        }
        Some('\'' | '“' | '”' | '„' | '‘' | '’' | '`') => "JSON has texts and keys in double quotes, not in any others",
        _ if is("expected `:`") => "a colon is missing after the key",
        _ if is("expected `,`") => "a comma or a closing bracket is missing",
        Some(',' | ':' | '}' | ']') => "something is missing before this character",
        _ if is("key must be") => "a key must be in double quotes",
        _ if is("expected value") || is("expected ident") => {
            "a text must be in double quotes: without them there are numbers, true, false and null"
        }
        _ => "there is a JSON syntax error",
    }
}

struct Unique;

impl<'de> DeserializeSeed<'de> for Unique {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Value, D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Unique {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E: de::Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Value, E> {
        Ok(text.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element_seed(Self)? {
            list.push(item);
        }
        Ok(Value::Array(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some(key) = members.next_key::<String>()? {
            if object.contains_key(&key) {
                return Err(de::Error::custom(is_twice(&key)));
            }
            object.insert(key, members.next_value_seed(Self)?);
        }
        Ok(Value::Object(object))
    }
}
