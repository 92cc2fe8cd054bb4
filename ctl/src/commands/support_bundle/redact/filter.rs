//! Decides which single texts stay in a support bundle, and replaces the others with placeholders such as `***7`.
//!
//! Equal texts get the same placeholder, so a reader can still match a policy with Envoy's configuration. The number is only a counter.
use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use serde_json::{Map, Value};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use ursa_model::{envoy, kind};
use ursa_state::events::EventReason;

/// The words of the messages of Ursa, Envoy and the operating system, in lower case. A test says when the list needs more.
pub(super) const WORDS: &str = include_str!("words.txt");
/// Values that say nothing about a user.
const COMMON: [&str; 11] = ["", "/", "*", "GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "CONNECT"];
/// Maximum length of a name, in bytes. The name of one of Envoy's statistics contains the names of several resources.
const MAX_NAME: usize = 1_024;
/// Maximum number of digits of a number in a message. A longer number could be a key, or the hexadecimal form of a text.
const MAX_DIGITS: usize = 7;
/// The units that may follow a number directly.
const UNITS: [&str; 13] = ["ns", "us", "ms", "s", "m", "h", "d", "days", "y", "xx", "Ki", "Mi", "Gi"];

/// The words and names that may stay in one bundle, and the placeholders of the removed texts.
pub(super) struct Filter {
    /// [`WORDS`], the words of Envoy's API, and the parts of `names`, all in lower case.
    words: HashSet<String>,
    /// The names that the bundle contains.
    names: HashSet<String>,
    /// The number of each removed text.
    placeholders: HashMap<String, usize>,
}

impl Filter {
    pub(super) fn new() -> Self {
        let mut words: HashSet<String> = WORDS.split_whitespace().map(str::to_owned).collect();
        let mut add = |name: &str| words.extend(name.split(['_', '.']).filter(|word| word.len() > 1).map(str::to_lowercase));
        for message in envoy::descriptors().all_messages() {
            add(message.full_name());
            message.fields().for_each(|field| add(field.name()));
        }
        for choice in envoy::descriptors().all_enums() {
            choice.values().for_each(|value| add(value.name()));
        }
        kind::ALL.iter().for_each(|kind| add(kind.name()));
        EventReason::ALL.iter().for_each(|reason| add(reason.name()));
        Self {
            words,
            names: COMMON.map(str::to_owned).into(),
            placeholders: HashMap::new(),
        }
    }

    pub(super) fn restart_placeholders(&mut self) {
        self.placeholders.clear();
    }

    fn placeholder(&mut self, text: &str) -> String {
        let next = self.placeholders.len() + 1;
        format!("***{}", self.placeholders.entry(text.to_owned()).or_insert(next))
    }

    /// Replaces a text with its placeholder.
    pub(super) fn remove(&mut self, text: &mut String) {
        if !COMMON.contains(&text.as_str()) {
            *text = self.placeholder(text);
        }
    }

    /// Keeps the text of a field that holds a name or an address, if it has that form. Keeps only the scheme and the host of a URL.
    pub(super) fn name(&mut self, text: &mut String) {
        let name = origin(text).unwrap_or(text.as_str()).to_owned();
        if !is_name(&name) {
            return self.remove(text);
        }
        self.words.extend(parts(&name).map(str::to_lowercase));
        *text = self.with_origin(&name, text);
        self.names.insert(name);
    }

    /// Returns `origin`, followed by a placeholder for the rest of `url`.
    fn with_origin(&mut self, origin: &str, url: &str) -> String {
        match url.strip_prefix(origin) {
            Some("" | "/") => url.to_owned(),
            _ if origin.is_empty() => self.placeholder(url),
            _ => format!("{origin}/{}", self.placeholder(url)),
        }
    }

    /// Keeps a text only if it is a SPIFFE ID, a version such as `v2`, or a name that the bundle contains anyway.
    pub(super) fn known(&mut self, text: &mut String) {
        let is_version = text.strip_prefix('v').is_some_and(|number| number.parse::<u8>().is_ok());
        if !self.names.contains(text.as_str()) && !is_spiffe_id(text) && !is_version {
            self.remove(text);
        }
    }

    /// Redacts a value without a schema. Only its structure, its booleans and known names stay.
    pub(super) fn opaque(&mut self, value: &mut Value) {
        match value {
            Value::String(text) => self.known(text),
            Value::Number(number) => *value = self.placeholder(&number.to_string()).into(),
            Value::Array(items) => items.iter_mut().for_each(|item| self.opaque(item)),
            Value::Object(fields) => {
                fields.values_mut().for_each(|value| self.opaque(value));
                self.keys(fields, |_| false);
            }
            Value::Null | Value::Bool(_) => {}
        }
    }

    /// Filters each key of a map like a message, unless `is_field` accepts it.
    pub(super) fn keys(&mut self, map: &mut Map<String, Value>, is_field: impl Fn(&str) -> bool) {
        if map.keys().all(|key| is_field(key)) {
            return;
        }
        for (mut key, value) in std::mem::take(map) {
            if !is_field(&key) {
                self.message(&mut key);
            }
            map.insert(key, value);
        }
    }

    /// Keeps the known words, names, addresses, times and short numbers of a message. A text in double quotes stays only if it is a name.
    pub(super) fn message(&mut self, text: &mut String) {
        let is_separator = |character: char| character.is_whitespace() || "\"'`()[]{}<>,;".contains(character);
        let whole = envoy::without_dumps(text);
        let mut rest = whole.as_str();
        text.clear();
        while !rest.is_empty() {
            let (word, after) = rest.split_at(rest.find(is_separator).unwrap_or(rest.len()));
            let (word, punctuation) = word.split_at(word.trim_end_matches(['.', ':', '?', '!']).len());
            text.extend([self.word(word).as_str(), punctuation]);
            let mut after = after.chars();
            let separator = after.next();
            text.extend(separator);
            rest = after.as_str();
            if separator == Some('"') {
                let (quoted, after) = until_quote(rest);
                let mut quoted = quoted.to_owned();
                self.known(&mut quoted);
                text.extend([quoted.as_str(), "\""]);
                rest = after;
            }
        }
    }

    /// Returns a word of a message, or its placeholder.
    fn word(&mut self, word: &str) -> String {
        if self.is_harmless(word) {
            return word.to_owned();
        }
        match origin(word).filter(|origin| is_name(origin)) {
            Some(origin) => self.with_origin(origin, word),
            None => self.placeholder(word),
        }
    }

    fn is_harmless(&self, word: &str) -> bool {
        if self.names.contains(word)
            || is_spiffe_id(word)
            || word.parse::<IpAddr>().is_ok()
            || OffsetDateTime::parse(word, &Rfc3339).is_ok()
        {
            return true;
        }
        let is_word = |word: &str| self.words.contains(&word.to_lowercase());
        let is_known = |part: &str| is_word(part) || is_quantity(part) || humps(part).iter().all(|hump| hump.len() > 1 && is_word(hump));
        let has_plain_signs = word.chars().all(|sign| sign.is_alphanumeric() || "._-:/=%+*|…".contains(sign));
        has_plain_signs && !word.contains("://") && parts(word).all(is_known)
    }
}

/// Whether a text has the form of a name, an address or a file's path. A JSON web token does not: it begins with `eyJ`.
pub(super) fn is_name(text: &str) -> bool {
    let is_plain = text
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"._-:/[]*+|".contains(&byte));
    text == "@type" || (is_plain && text.len() <= MAX_NAME && !text.contains("eyJ"))
}

fn is_spiffe_id(text: &str) -> bool {
    text.starts_with("spiffe://") && is_name(text)
}

/// Returns the scheme, host and port of a URL. Returns an empty text if the URL may have credentials, and `None` if it is no URL or a SPIFFE ID.
fn origin(url: &str) -> Option<&str> {
    let (scheme, rest) = url.split_once("://").filter(|_| !is_spiffe_id(url))?;
    let host = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let has_valid_port = host
        .rsplit_once(':')
        .is_none_or(|(_, port)| port.ends_with(']') || port.parse::<u16>().is_ok());
    match has_valid_port && !rest.contains('@') {
        true => url.get(..scheme.len() + "://".len() + host.len()),
        false => Some(""),
    }
}

/// Splits a text at everything but letters and digits.
fn parts(text: &str) -> impl Iterator<Item = &str> {
    text.split(|sign: char| !sign.is_alphanumeric()).filter(|part| !part.is_empty())
}

/// Splits `CamelCase` into its words.
fn humps(text: &str) -> Vec<&str> {
    let starts = text.char_indices().filter(|(at, letter)| *at == 0 || letter.is_uppercase());
    let bounds: Vec<usize> = starts.map(|(at, _)| at).chain([text.len()]).collect();
    bounds
        .iter()
        .zip(bounds.iter().skip(1))
        .filter_map(|(start, end)| text.get(*start..*end))
        .collect()
}

/// Whether a text is a short number, with or without units, such as `503`, `5xx`, `1m30s` or `status403`.
fn is_quantity(text: &str) -> bool {
    let text = text.strip_prefix("status").unwrap_or(text);
    let is_digit = |sign: char| sign.is_ascii_digit();
    let mut units = text.split(is_digit).filter(|unit| !unit.is_empty());
    text.starts_with(is_digit) && text.matches(is_digit).count() <= MAX_DIGITS && units.all(|unit| UNITS.contains(&unit))
}

/// Splits a text at its first double quote that is not escaped. Without one, the whole text counts as quoted, because a message may be cut.
fn until_quote(text: &str) -> (&str, &str) {
    let mut is_escaped = false;
    let is_end = |sign: char| {
        let is_end = sign == '"' && !is_escaped;
        is_escaped = sign == '\\' && !is_escaped;
        is_end
    };
    text.split_once(is_end).unwrap_or((text, ""))
}
