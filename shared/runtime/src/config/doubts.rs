//! Finds settings that are valid, but may be read in another way than their author meant: a key without a value, and the time unit `M`.
use std::time::Duration;

use humantime_serde::re::humantime;
use serde_json::{Map, Value};

/// Parses the time of a flag, and warns if its unit is ambiguous.
///
/// # Errors
/// The text is not a time.
pub fn parse_duration(text: &str) -> Result<Duration, humantime::DurationError> {
    let duration = humantime::parse_duration(text)?;
    if let Some(warning) = months(text) {
        eprintln!("warning: {warning}");
    }
    Ok(duration)
}

/// Returns a warning if a time has the unit `M`, which many people read as minutes.
fn months(text: &str) -> Option<String> {
    let has_unit = text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M");
    has_unit.then(|| format!("M in `{text}` means months: write minutes as 1m, and a month as 30d"))
}

/// Returns each value that is no group of keys, with its dotted key.
fn leaves(values: &Map<String, Value>) -> Vec<(String, &Value)> {
    let mut all = Vec::new();
    for (key, value) in values {
        match value {
            Value::Object(inner) => all.extend(leaves(inner).into_iter().map(|(rest, value)| (format!("{key}.{rest}"), value))),
            value => all.push((key.clone(), value)),
        }
    }
    all
}

fn find<'a>(values: &'a Map<String, Value>, dotted: &str) -> Option<&'a Value> {
    let mut keys = dotted.split('.');
    let first = values.get(keys.next()?)?;
    keys.try_fold(first, |value, key| value.get(key))
}

/// Returns the keys of a file that have no value.
pub(super) fn empty_keys(values: &Map<String, Value>) -> Vec<String> {
    leaves(values)
        .into_iter()
        .filter(|(_, value)| value.is_null())
        .map(|(key, _)| key)
        .collect()
}

/// Returns a warning for each of the `empty` keys of `file` that no other source sets. `given` has the settings of all sources except the defaults.
pub(super) fn of_empty_keys(file: &str, empty: &[String], given: &Map<String, Value>) -> Vec<String> {
    let unset = empty.iter().filter(|key| find(given, key).is_none());
    unset
        .map(|key| format!("`{key}` in file {file} has no value, and has no effect"))
        .collect()
}

/// Returns a warning for each time in `given` that has the unit `M`. A setting is a time if its default is one.
pub(super) fn of_times(defaults: &Map<String, Value>, given: &Map<String, Value>) -> Vec<String> {
    let is_time = |value: &Value| value.as_str().is_some_and(|text| humantime::parse_duration(text).is_ok());
    let times = leaves(given)
        .into_iter()
        .filter(|(key, value)| is_time(value) && find(defaults, key).is_some_and(is_time));
    times
        .filter_map(|(key, value)| Some(format!("`{key}`: {}", months(value.as_str()?)?)))
        .collect()
}
