//! Translates the matches of an HTTPRoute or GRPCRoute into those of a MeshHTTPRoute.
//! Invariant: the replacement of an invalid match covers every request that the match could mean.

use serde_json::{Value, json};
use ursa_model::Kind;

use super::rules::{items, lower_name, parts};

/// Maximum length of a regular expression in a MeshHTTPRoute.
const MAX_REGEX: usize = 1024;
/// Maximum length of the literal start that a replacement keeps of a path.
const MAX_LITERAL: usize = 256;

/// Translates the matches of a rule. A rule without matches takes every request.
pub(super) fn of_rule(rule: &Value, is_grpc: bool) -> Vec<Value> {
    let all: Vec<Value> = items(&rule["matches"]).iter().map(|given| translate(given, is_grpc)).collect();
    if all.is_empty() { vec![translate(&json!({}), false)] } else { all }
}

fn translate(given: &Value, is_grpc: bool) -> Value {
    let mut out = if given.is_object() { given.clone() } else { json!({}) };
    if is_grpc && let Some(method) = out.as_object_mut().and_then(|fields| fields.remove("method")) {
        out["path"] = grpc_path(&method);
    }
    if out["path"].is_null() {
        out["path"] = json!({});
    }
    let path = &mut out["path"];
    set_default(path, "type", "PathPrefix");
    set_default(path, "value", "/");
    // `/abc/` stands for the same as `/abc`.
    if path["type"] == "PathPrefix"
        && let Some(short) = path["value"]
            .as_str()
            .and_then(|value| value.strip_suffix('/'))
            .filter(|value| !value.is_empty())
    {
        path["value"] = short.to_owned().into();
    }
    for header in parts(&mut out, "headers") {
        set_default(header, "type", "Exact");
        lower_name(header);
    }
    for parameter in parts(&mut out, "queryParams") {
        set_default(parameter, "type", "Exact");
    }
    out
}

/// Fills in a default of the Gateway API's schema.
fn set_default(value: &mut Value, field: &str, default: &str) {
    if value.is_object() && value[field].is_null() {
        value[field] = default.into();
    }
}

/// Turns the method match of a GRPCRoute into a path match. The path of a call is `/service/method`.
fn grpc_path(method: &Value) -> Value {
    let part = |field: &str| method[field].as_str().filter(|part| !part.is_empty());
    let group = |part: Option<&str>| format!("(?:{})", part.unwrap_or("[^/]+"));
    let (kind, value) = match (part("service"), part("method")) {
        (Some(service), Some(name)) if method["type"] != "RegularExpression" => ("Exact", format!("/{service}/{name}")),
        (Some(service), None) if method["type"] != "RegularExpression" => ("PathPrefix", format!("/{service}")),
        // The exact name of a method has only letters, digits and `_`.
        (service, name) => ("RegularExpression", format!("/{}/{}", group(service), group(name))),
    };
    json!({"type": kind, "value": value})
}

fn is_valid(matching: &Value) -> bool {
    let to = json!({"targetRef": {"kind": "MeshService", "labels": {"a": "b"}}, "rules": [{"matches": [matching], "default": {}}]});
    Kind::MeshHTTPRoute.written(&json!({"to": [to]})).is_ok()
}

/// Returns valid matches that cover a translated match. A valid match stays as it is.
///
/// An invalid condition on a header or query parameter becomes "is present", so the match keeps its precedence.
pub(super) fn widen(matching: &Value) -> Vec<Value> {
    if is_valid(matching) {
        return vec![matching.clone()];
    }
    let mut wide = json!({});
    if !matching["method"].is_null() && is_valid(&json!({"method": matching["method"]})) {
        wide["method"] = matching["method"].clone();
    }
    for list in ["headers", "queryParams"] {
        let mut kept: Vec<Value> = Vec::new();
        for given in items(&matching[list]) {
            let present = match list {
                "headers" => json!({"name": given["name"], "type": "Present"}),
                _ => json!({"name": given["name"], "type": "RegularExpression", "value": ".*"}),
            };
            for candidate in [given.clone(), present] {
                kept.push(candidate);
                if is_valid(&json!({list: kept})) {
                    break;
                }
                kept.pop();
            }
        }
        if !kept.is_empty() {
            wide[list] = kept.into();
        }
    }
    let with_path = |path: Value| {
        let mut one = wide.clone();
        one["path"] = path;
        one
    };
    widen_path(&matching["path"]).into_iter().map(with_path).collect()
}

fn widen_path(path: &Value) -> Vec<Value> {
    if is_valid(&json!({"path": path})) {
        return vec![path.clone()];
    }
    let pattern = path["value"].as_str().unwrap_or_default();
    let start = literal_start(pattern);
    // The longer of two expressions wins, so the replacement is as long as the original. A path never contains `?`.
    let padding = pattern.len().min(MAX_REGEX).saturating_sub(start.len() + "[^]*".len()).max(1);
    let mut paths = vec![json!({"type": "RegularExpression", "value": format!("{start}[^{}]*", "?".repeat(padding))})];
    // Every prefix wins against every expression, so another route's `/` would still take these requests.
    let prefix = start.trim_end_matches('/');
    if !prefix.is_empty() {
        paths.push(json!({"type": "PathPrefix", "value": prefix}));
    }
    paths
}

/// Returns the text with which every path that matches a regular expression begins. It may be empty.
fn literal_start(pattern: &str) -> &str {
    let pattern = pattern.strip_prefix('^').unwrap_or(pattern);
    if !pattern.starts_with('/') || has_alternatives(pattern) {
        return "";
    }
    let is_literal = |byte: &u8| byte.is_ascii_alphanumeric() || b"/-_".contains(byte);
    let length = pattern.bytes().take(MAX_LITERAL).take_while(is_literal).count();
    let is_optional = matches!(pattern.as_bytes().get(length), Some(b'?' | b'*' | b'{'));
    pattern.get(..length.saturating_sub(usize::from(is_optional))).unwrap_or_default()
}

/// Whether a regular expression has a `|` outside of all groups.
fn has_alternatives(pattern: &str) -> bool {
    let (mut depth, mut in_class, mut bytes) = (0_usize, false, pattern.bytes());
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'[' | b']' => in_class = byte == b'[',
            _ if in_class => {}
            b'(' => depth += 1,
            b')' => depth = depth.saturating_sub(1),
            b'|' if depth == 0 => return true,
            _ => {}
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_literal_start_is_in_every_path_that_matches() {
        for (pattern, start) in [
            ("^/admin/(?!public).*", "/admin/"),
            ("/api/(a|b)(?!x)", "/api/"),
            ("/admins?(?!x)", "/admin"),
            ("/a[(]|/b(?!x)", ""),
            (r"/a\(|/b(?!x)", ""),
            ("(?i)/admin(?!x)", ""),
            ("/*(?!x)", ""),
            ("/é(", "/"),
        ] {
            assert_eq!(literal_start(pattern), start, "{pattern}");
        }
    }

    #[test]
    fn a_replacement_is_always_valid() {
        let regex = |value: &str| json!({"path": {"type": "RegularExpression", "value": value}});
        for given in [
            regex(""),
            regex(&"/a".repeat(2000)),
            json!({"path": "/a"}),
            json!({"path": {"type": "Glob", "value": "/a/*"}}),
            json!({"path": {"value": "/a//"}}),
            json!({"method": "BREW", "cookies": []}),
            json!({"headers": [7, {"name": "a b", "value": "c"}], "queryParams": "a"}),
            json!({"queryParams": [{"name": "a", "value": "1"}, {"name": "a", "value": "2"}]}),
        ] {
            let wide = widen(&translate(&given, false));
            assert!(!wide.is_empty() && wide.iter().all(is_valid), "{given}: {wide:?}");
        }
    }
}
