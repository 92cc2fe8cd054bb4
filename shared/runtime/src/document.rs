//! Reads a document that a user wrote, in JSON or YAML: the body of a request, a configuration file, a Dataplane.
//!
//! An error says what is wrong and where, in terms of the user's text. The parser's own messages never reach the user. A duplicate key is an error in
//! both formats, because its first value would be lost.
mod json;
#[cfg(test)]
mod tests;
mod yaml;

pub use json::from_json;
pub use yaml::{all_from_yaml, from_yaml, looks_like_yaml};

/// Maximum nesting depth of a document. Kuma's deepest resource has about a dozen levels.
pub const MAX_DEPTH: usize = 64;
/// Maximum number of characters that a message quotes from a document.
const MAX_QUOTED: usize = 60;

const EMPTY: &str = "it is empty";
const CUT: &str = "it ends before it is complete";
const SEVERAL: &str = "there is more than one document in it";

/// The error message for a document that is nested deeper than `levels`.
pub fn too_deep(levels: usize) -> String {
    format!("nested deeper than {levels} levels")
}

fn is_twice(key: &str) -> String {
    let key: String = key.chars().take(MAX_QUOTED).collect();
    format!("the key `{key}` is there twice")
}

fn is_deeper(value: &serde_json::Value, levels: usize) -> bool {
    use serde_json::Value;
    let mut inner: Box<dyn Iterator<Item = &Value>> = match value {
        Value::Array(items) => Box::new(items.iter()),
        Value::Object(map) => Box::new(map.values()),
        _ => return false,
    };
    match levels.checked_sub(1) {
        None => true,
        Some(rest) => inner.any(|value| is_deeper(value, rest)),
    }
}

/// Returns a message that tells the user how to rewrite a Kubernetes object in Kuma's universal (non-Kubernetes) format. `identity` lists
/// the keys to use in place of `metadata`, and `spec` says where to put the object's `spec`.
pub fn for_kubernetes(identity: &str, spec: &str) -> String {
    format!("this is an object for Kubernetes; here, {identity} and `labels` replace apiVersion, kind and metadata, and {spec}")
}

/// Returns an error message if `line` (counted from 1) contains a template placeholder that was never filled in, such as `{{ x }}`. Also
/// checks the previous line, because a parser may report an error one line late.
fn unfilled(text: &str, line: usize) -> Option<String> {
    [line, line.saturating_sub(1)].into_iter().find_map(|number| {
        let placeholder = placeholder(text.lines().nth(number.checked_sub(1)?)?)?;
        Some(format!(
            "`{placeholder}` in line {number} is part of a template that was not filled in"
        ))
    })
}

/// Finds the first unquoted placeholder of Helm, Jinja, a shell or ERB in a line. In quotes, a placeholder is ordinary text.
fn placeholder(line: &str) -> Option<String> {
    [("{{", "}}"), ("${", "}"), ("<%", "%>")].into_iter().find_map(|(begin, end)| {
        let (before, rest) = line.split_once(begin)?;
        let name = rest.split_once(end).map_or(rest, |(name, _)| name);
        let is_quoted = before.matches(['"', '\'']).count() % 2 == 1;
        let is_name = name
            .trim_start_matches(['{', '-', '=', ' '])
            .starts_with(|first: char| first.is_alphabetic() || "._$#/%!".contains(first));
        let shown: String = name.chars().take(MAX_QUOTED).collect();
        (is_name && !is_quoted).then(|| format!("{begin}{shown}{end}"))
    })
}
