//! The layers of a configuration: how a file and the environment are read, and how they are merged.
//!
//! `URSA_A__B=value` becomes `{a: {b: value}}`. A layer keeps its name, so that a problem can say where a value came from. A key without a value
//! (`key:`) overrides nothing.
use serde::Serialize;
use serde_json::{Map, Value};

use super::ENV_PREFIX;
use crate::document;

/// Separates the levels of a key in a variable's name.
const LEVEL: &str = "__";
/// Maximum nesting depth of a key. No configuration has deeper keys.
const MAX_DEPTH: usize = 16;

/// Where the values of a layer come from.
#[derive(Clone, Debug)]
pub(super) enum Source {
    Defaults,
    File(String),
    Environment,
    Flags,
}

/// One source of values.
#[derive(Clone, Debug)]
pub(super) struct Layer {
    source: Source,
    values: Map<String, Value>,
}

impl Layer {
    pub(super) fn new(source: Source, mut values: Map<String, Value>) -> Self {
        drop_unset(&mut values);
        Self { source, values }
    }

    /// Creates a layer by serializing `values`. `()` gives an empty layer.
    pub(super) fn of(source: Source, values: &impl Serialize) -> Result<Self, String> {
        match serde_json::to_value(values) {
            Ok(Value::Object(values)) => Ok(Self::new(source, values)),
            Ok(Value::Null) => Ok(Self::new(source, Map::new())),
            Ok(_) => Err("the settings have no keys".to_owned()),
            // Only a path that is not UTF-8 can fail here.
            Err(_) => Err("a path is not UTF-8".to_owned()),
        }
    }

    /// Merges this layer's values into the map `below`. If both have a key, this layer's value is used.
    pub(super) fn cover(&self, below: &mut Map<String, Value>) {
        cover(&self.values, below);
    }

    /// Whether this layer is the environment, and sets the top-level `key` by a variable without [`LEVEL`] in its name.
    pub(super) fn has_plain_variable(&self, key: &str) -> bool {
        matches!(self.source, Source::Environment) && self.values.get(key).is_some_and(|value| !value.is_object())
    }

    /// Removes the value at `path`. If a parent key holds a plain value instead of nested keys, removes that value. Returns a description
    /// of the value's source, or `None` if this layer does not have the value.
    pub(super) fn remove(&mut self, path: &[String]) -> Option<String> {
        let depth = remove(&mut self.values, path)?;
        Some(match &self.source {
            Source::Defaults => "the defaults".to_owned(),
            Source::File(name) => format!("file {name}"),
            Source::Environment => {
                let key = path.get(..depth).unwrap_or(path).join(LEVEL).to_uppercase();
                format!("environment variable {ENV_PREFIX}{key}")
            }
            Source::Flags => "the flags".to_owned(),
        })
    }
}

/// Removes the keys whose value is null, and the maps that contain only such keys.
fn drop_unset(values: &mut Map<String, Value>) {
    values.retain(|_, value| match value {
        Value::Object(inner) if !inner.is_empty() => {
            drop_unset(inner);
            !inner.is_empty()
        }
        value => !value.is_null(),
    });
}

fn cover(values: &Map<String, Value>, below: &mut Map<String, Value>) {
    for (key, value) in values {
        match (value, below.get_mut(key)) {
            (Value::Object(inner), Some(Value::Object(there))) => cover(inner, there),
            _ => {
                below.insert(key.clone(), value.clone());
            }
        }
    }
}

/// Removes the value at `path`, or a plain value at a prefix of `path`. Returns the length of the path to the removed value.
fn remove(values: &mut Map<String, Value>, path: &[String]) -> Option<usize> {
    let (first, rest) = path.split_first()?;
    match values.get_mut(first)? {
        Value::Object(inner) if !rest.is_empty() => remove(inner, rest).map(|depth| depth + 1),
        _ => values.remove(first).map(|_| 1),
    }
}

/// Parses a config file. An empty file gives `None`.
pub(super) fn parse_yaml(text: &str) -> Result<Option<Map<String, Value>>, String> {
    match document::from_yaml(text)? {
        Value::Null => Ok(None),
        Value::Object(values) => Ok(Some(values)),
        _ => Err("it must be a YAML mapping (`key: value`)".to_owned()),
    }
}

/// Builds a layer from the environment variables that are configuration.
pub(super) fn environment(variables: impl IntoIterator<Item = (String, String)>, problems: &mut Vec<String>) -> Layer {
    let mut values = Map::new();
    for (name, value) in variables {
        let Some(key) = name.strip_prefix(ENV_PREFIX).filter(|_| !is_of_kubernetes(&name, &value)) else {
            continue;
        };
        let path: Vec<String> = key.split(LEVEL).map(str::to_ascii_lowercase).collect();
        if path.len() > MAX_DEPTH || path.iter().any(String::is_empty) || !insert(&mut values, &path, parsed(&value)) {
            problems.push(format!("variable {name} names no key, or another variable sets the same key"));
        }
    }
    Layer::new(Source::Environment, values)
}

/// Returns the `URSA_` variables of this process, sorted.
pub(super) fn of_process(problems: &mut Vec<String>) -> Vec<(String, String)> {
    let mut variables = Vec::new();
    for (name, value) in std::env::vars_os() {
        let Some(name) = name.to_str().filter(|name| name.starts_with(ENV_PREFIX)) else {
            continue;
        };
        match value.into_string() {
            Ok(value) => variables.push((name.to_owned(), value)),
            Err(_) => problems.push(format!("variable {name} is not UTF-8")),
        }
    }
    variables.sort();
    variables
}

/// Whether Kubernetes injected this environment variable. Kubernetes adds variables for every Service, prefixed with the Service's name.
/// For a Service `ursa-global` they begin with `URSA_`, and so look like Ursa's settings.
fn is_of_kubernetes(name: &str, value: &str) -> bool {
    let is_link = ["tcp://", "udp://", "sctp://"].iter().any(|scheme| value.starts_with(scheme));
    let of_port = name.contains("_PORT_") && ["_TCP", "_UDP", "_SCTP"].iter().any(|protocol| name.contains(protocol));
    name.ends_with("_SERVICE_HOST") || name.contains("_SERVICE_PORT") || of_port || is_link && name.ends_with("_PORT")
}

/// Parses `[lists]`, `{groups = ...}` and `"quoted text"` as figment does. Anything else is text, which is converted to the type of the
/// field.
fn parsed(value: &str) -> Value {
    let value = value.trim();
    if !value.starts_with(['[', '{', '"', '\'']) {
        return Value::from(value);
    }
    let parsed: figment::value::Value = value.parse().unwrap_or_else(|never: std::convert::Infallible| match never {});
    parsed.deserialize().unwrap_or_else(|_| Value::from(value))
}

fn insert(values: &mut Map<String, Value>, path: &[String], value: Value) -> bool {
    match path.split_first() {
        None => false,
        Some((last, [])) if values.contains_key(last) => false,
        Some((last, [])) => values.insert(last.clone(), value).is_none(),
        Some((first, rest)) => match values.entry(first.clone()).or_insert_with(|| Value::Object(Map::new())) {
            Value::Object(inner) => insert(inner, rest, value),
            _ => false,
        },
    }
}
