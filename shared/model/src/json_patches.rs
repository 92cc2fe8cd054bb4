//! Applies JSON patches. `add` creates missing parents, and `remove` accepts a missing target.
//! Source: RFC 6901 and 6902; Kuma, `pkg/plugins/policies/core/jsonpatch`, and `EnsurePathExistsOnAdd` of github.com/evanphx/json-patch.

use crate::kind::mesh_proxy_patch::{JsonOperation, JsonPatch};
use serde_json::{Map, Value};

/// Splits a JSON pointer into its tokens.
fn tokens(path: &str) -> Vec<String> {
    path.split('/')
        .skip(1)
        .map(|token| token.replace("~1", "/").replace("~0", "~"))
        .collect()
}

/// Parses an index into a list of length `len`. A negative index counts from the end.
fn index(token: &str, len: usize) -> Option<usize> {
    match token.strip_prefix('-') {
        Some(back) => len.checked_sub(back.parse().ok()?),
        None => token.parse().ok(),
    }
}

fn child<'a>(value: &'a mut Value, token: &str) -> Option<&'a mut Value> {
    match value {
        Value::Object(fields) => fields.get_mut(token),
        Value::Array(items) => {
            let at = index(token, items.len())?;
            items.get_mut(at)
        }
        _ => None,
    }
}

fn at<'a>(document: &'a mut Value, tokens: &[String]) -> Option<&'a mut Value> {
    tokens.iter().try_fold(document, |value, token| child(value, token))
}

/// Applies one patch operation to `document`.
///
/// # Errors
/// A path of the patch does not exist.
pub fn apply(document: &mut Value, patch: &JsonPatch) -> Result<(), String> {
    let missing = |path: &str| format!("there is nothing at {path}");
    let value = || patch.value.clone().unwrap_or_default();
    match patch.op {
        JsonOperation::Add => add(document, &patch.path, value()),
        JsonOperation::Replace => {
            *at(document, &tokens(&patch.path)).ok_or_else(|| missing(&patch.path))? = value();
            Ok(())
        }
        JsonOperation::Remove => {
            remove(document, &patch.path);
            Ok(())
        }
        JsonOperation::Move | JsonOperation::Copy => {
            let from = patch.from.as_deref().unwrap_or_default();
            let found = at(document, &tokens(from)).ok_or_else(|| missing(from))?.clone();
            if patch.op == JsonOperation::Move {
                remove(document, from);
            }
            add(document, &patch.path, found)
        }
    }
}

/// Adds `value` at `path`. Creates missing parent objects and lists, as Kuma does.
fn add(document: &mut Value, path: &str, value: Value) -> Result<(), String> {
    let tokens = tokens(path);
    let Some((last, way)) = tokens.split_last() else {
        *document = value;
        return Ok(());
    };
    let mut parent = document;
    for (token, next) in way.iter().zip(&tokens[1..]) {
        if let Value::Object(fields) = parent {
            let is_list = next == "-" || next.parse::<usize>().is_ok();
            let made = || {
                if is_list {
                    Value::Array(Vec::new())
                } else {
                    Value::Object(Map::new())
                }
            };
            fields.entry(token.as_str()).or_insert_with(made);
        }
        parent = child(parent, token).ok_or_else(|| format!("the parent of {path} is missing, or is not an object or list"))?;
    }
    match parent {
        Value::Object(fields) => drop(fields.insert(last.clone(), value)),
        Value::Array(items) => {
            let at = if last == "-" { Some(items.len()) } else { index(last, items.len()) };
            let at = at
                .filter(|at| *at <= items.len())
                .ok_or_else(|| format!("{path} is beyond the end"))?;
            items.insert(at, value);
        }
        _ => return Err(format!("the parent of {path} is missing, or is not an object or list")),
    }
    Ok(())
}

/// Removes the value at `path`. A missing value is not an error, as in Kuma.
fn remove(document: &mut Value, path: &str) {
    let tokens = tokens(path);
    let Some((last, way)) = tokens.split_last() else { return };
    match at(document, way) {
        Some(Value::Object(fields)) => drop(fields.remove(last)),
        Some(Value::Array(items)) => {
            if let Some(at) = index(last, items.len()).filter(|at| *at < items.len()) {
                items.remove(at);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn json_patch_operations_change_the_addressed_values() {
        let change = |patch: Value| {
            let mut document = json!({"a": {"b": [1, 2]}, "c/d": 3});
            let patch: JsonPatch = serde_json::from_value(patch).unwrap();
            apply(&mut document, &patch).map(|()| document)
        };
        for (patch, want) in [
            (
                json!({"op": "add", "path": "/a/b/-", "value": 3}),
                json!({"a": {"b": [1, 2, 3]}, "c/d": 3}),
            ),
            (
                json!({"op": "add", "path": "/x/y", "value": 3}),
                json!({"a": {"b": [1, 2]}, "c/d": 3, "x": {"y": 3}}),
            ),
            (
                json!({"op": "add", "path": "/x/-", "value": 3}),
                json!({"a": {"b": [1, 2]}, "c/d": 3, "x": [3]}),
            ),
            (
                json!({"op": "replace", "path": "/a/b/-1", "value": 3}),
                json!({"a": {"b": [1, 3]}, "c/d": 3}),
            ),
            (json!({"op": "remove", "path": "/c~1d"}), json!({"a": {"b": [1, 2]}})),
            (
                json!({"op": "remove", "path": "/none/there"}),
                json!({"a": {"b": [1, 2]}, "c/d": 3}),
            ),
            (json!({"op": "move", "from": "/a/b", "path": "/a"}), json!({"a": [1, 2], "c/d": 3})),
            (
                json!({"op": "copy", "from": "/a/b/0", "path": "/e"}),
                json!({"a": {"b": [1, 2]}, "c/d": 3, "e": 1}),
            ),
        ] {
            assert_eq!(change(patch.clone()), Ok(want), "{patch}");
        }
        for patch in [
            json!({"op": "replace", "path": "/none", "value": 3}),
            json!({"op": "add", "path": "/a/b/9", "value": 3}),
            json!({"op": "add", "path": "/c~1d/e", "value": 3}),
            json!({"op": "copy", "from": "/none", "path": "/e"}),
        ] {
            change(patch).unwrap_err();
        }
    }
}
