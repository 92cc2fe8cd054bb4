//! Takes fields out of a document, so that the fields which nobody has used remain and can be reported.
//!
//! A path has dots between its fields. A field also matches in snake case, as in protobuf's JSON. A value of the wrong type is not taken.
use serde_json::Value;
use ursa_model::{Labels, hash::hashed};

/// The result of a conversion. The error is a sentence for the report.
pub(crate) type Result<T = ()> = std::result::Result<T, String>;

fn take_as<T>(value: &mut Value, path: &str, read: impl FnOnce(&Value) -> Option<T>) -> Option<T> {
    let (first, below) = path.split_once('.').map_or((path, None), |(first, below)| (first, Some(below)));
    let fields = value.as_object_mut()?;
    let key = fields.keys().find(|key| key.replace('_', "").eq_ignore_ascii_case(first))?.clone();
    if let Some(below) = below {
        return take_as(fields.get_mut(&key)?, below, read);
    }
    let found = read(fields.get(&key)?)?;
    fields.remove(&key);
    Some(found)
}

/// Takes a value of any type. Returns null if there is none.
pub(crate) fn take(value: &mut Value, path: &str) -> Value {
    take_as(value, path, |found| Some(found.clone())).unwrap_or_default()
}

/// Takes a text. An empty text counts as absent.
pub(crate) fn take_text(value: &mut Value, path: &str) -> Option<String> {
    take_as(value, path, scalar).filter(|text| !text.is_empty())
}

pub(crate) fn take_bool(value: &mut Value, path: &str) -> Option<bool> {
    take_as(value, path, |found| scalar(found)?.parse().ok())
}

pub(crate) fn take_number(value: &mut Value, path: &str) -> Option<u64> {
    take_as(value, path, |found| scalar(found)?.parse().ok())
}

pub(crate) fn take_list(value: &mut Value, path: &str) -> Vec<Value> {
    take_as(value, path, |found| found.as_array().cloned()).unwrap_or_default()
}

pub(crate) fn take_labels(value: &mut Value, path: &str) -> Labels {
    take_as(value, path, |found| {
        Some(labels_of(found)).filter(|all| Some(all.len()) == found.as_object().map(|map| map.len()))
    })
    .unwrap_or_default()
}

/// Takes a list of selectors of the older policies, each of the form `{match: TAGS}`.
pub(crate) fn take_selectors(value: &mut Value, path: &str) -> Result<Vec<Labels>> {
    let mut all = Vec::new();
    for mut selector in take_list(value, path) {
        let mut tags = take_labels(&mut selector, "match");
        finish(&selector, path)?;
        tags.retain(|key, value| key != ursa_model::kuma_tags::SERVICE || value != "*");
        if let Some((key, _)) = tags.iter().find(|(_, value)| *value == "*") {
            return Err(format!("`{path}` selects any value of the tag `{key}`: list its values."));
        }
        all.push(tags);
    }
    match all.is_empty() {
        true => Err(format!("`{path}` must be a list with at least one `match`.")),
        false => Ok(all),
    }
}

/// Fails if `rest` still has a value. `at` says where `rest` is in the document.
pub(crate) fn finish(rest: &Value, at: &str) -> Result {
    let unused: Vec<String> = leaves(rest, at).into_iter().map(|(path, _)| format!("`{path}`")).collect();
    match unused.is_empty() {
        true => Ok(()),
        false => Err(format!("Cannot convert {}: correct or remove that.", unused.join(", "))),
    }
}

/// Returns the values below `value` with their paths. A list counts as one value.
pub(crate) fn leaves<'a>(value: &'a Value, at: &str) -> Vec<(String, &'a Value)> {
    match value {
        Value::Null => Vec::new(),
        Value::Array(items) if items.is_empty() => Vec::new(),
        Value::Object(fields) => fields
            .iter()
            .flat_map(|(key, field)| leaves(field, format!("{at}.{key}").trim_start_matches('.')))
            .collect(),
        _ => vec![(at.to_owned(), value)],
    }
}

/// Returns a text, a number or a boolean as a text.
pub(crate) fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(crate) fn port(value: &Value) -> Option<u16> {
    scalar(value)?.parse().ok()
}

pub(crate) fn list(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Returns the items of the list at a JSON pointer.
pub(crate) fn list_mut<'a>(value: &'a mut Value, pointer: &str) -> &'a mut [Value] {
    value
        .pointer_mut(pointer)
        .and_then(Value::as_array_mut)
        .map(Vec::as_mut_slice)
        .unwrap_or_default()
}

pub(crate) fn labels_of(value: &Value) -> Labels {
    let fields = value.as_object().into_iter().flatten();
    fields.filter_map(|(key, value)| Some((key.clone(), scalar(value)?))).collect()
}

pub(crate) fn pairs(all: &[(&str, &str)]) -> Labels {
    all.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

pub(crate) fn has_all(labels: &Labels, wanted: &Labels) -> bool {
    wanted.iter().all(|(key, value)| labels.get(key) == Some(value))
}

/// Returns the labels that all of these have.
pub(crate) fn common<'a>(mut all: impl Iterator<Item = &'a Labels>) -> Labels {
    let mut shared = all.next().cloned().unwrap_or_default();
    for labels in all {
        shared.retain(|key, value| labels.get(key) == Some(&*value));
    }
    shared
}

/// Sets a field. Does nothing if the path leads through a value that is no object, because validation reports that.
pub(crate) fn set(value: &mut Value, path: &str, new: Value) {
    if value.is_null() || value.is_object() {
        match path.split_once('.') {
            Some((first, below)) => set(&mut value[first], below, new),
            None => value[path] = new,
        }
    }
}

/// Removes all fields without a value, which Kuma reads as absent. An operation of a JSON patch keeps them.
pub(crate) fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) if !fields.contains_key("op") => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

/// Turns a text into a DNS label. A long text ends with a hash.
pub(crate) fn dns_label(text: &str) -> String {
    let plain = text.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    let prefix = if plain.starts_with(|c: char| c.is_ascii_alphabetic()) {
        ""
    } else {
        "s-"
    };
    let name = format!("{prefix}{plain}").trim_end_matches('-').to_owned();
    if name.len() > 63 { with_hash(&name, text) } else { name }
}

/// Appends a hash of `source` to a DNS label.
pub(crate) fn with_hash(name: &str, source: &str) -> String {
    hashed("", name.get(..40).unwrap_or(name), &[source])
}

/// Splits `HOST:PORT`. An IPv6 address loses its brackets.
pub(crate) fn host_and_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
}
