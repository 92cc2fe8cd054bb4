//! Translates the matches of an HTTPRoute or GRPCRoute into those of a MeshHTTPRoute. Invariant: an invalid match is replaced by a broader
//! valid one, which matches every request that the user could have meant.

use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;
use ursa_model::{
    Kind,
    kind::{
        common::TargetKind,
        mesh_http_route::{
            self as model, HeaderMatch, HeaderMatchType, MeshHTTPRoute, PathMatchType, QueryParamMatch, QueryParamMatchType,
        },
    },
};

use super::rules::any_target;
use crate::gateway_api::{
    List,
    route::{GrpcMethod, Match, Method, PathMatch, ValueMatch},
};

/// Maximum length of a regular expression in a MeshHTTPRoute.
const MAX_REGEX: usize = 1024;
/// Maximum length of the literal prefix that is kept when an invalid path match is replaced.
const MAX_LITERAL: usize = 256;
/// Placeholder `type` for a match condition that cannot be parsed. This type is invalid in a MeshHTTPRoute, so [`widen`] replaces the
/// condition.
const UNREADABLE: &str = "Unreadable";

/// A match in the form of a MeshHTTPRoute, before validation. Its types and method are still the user's words, so that validation can name
/// a wrong one.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Draft {
    path: PathMatch,
    #[serde(skip_serializing_if = "Option::is_none")]
    method: Option<Method>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    headers: Vec<Condition>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    query_params: Vec<Condition>,
}

/// A condition of a [`Draft`] on a header or a query parameter.
#[derive(Serialize)]
struct Condition {
    #[serde(rename = "type")]
    kind: String,
    name: String,
    value: String,
}

/// Translates the matches of a rule. An empty list, or a match that cannot be read, matches every request.
pub(super) fn translate_all(given: &List<Match>, is_grpc: bool) -> Vec<Draft> {
    let every = Match::default();
    let all = given.0.iter().map(|one| translate(one.read.as_ref().unwrap_or(&every), is_grpc));
    if given.0.is_empty() {
        vec![translate(&every, is_grpc)]
    } else {
        all.collect()
    }
}

/// Returns an error message for the first part of a rule's matches that cannot be parsed.
pub(super) fn unreadable(given: &List<Match>) -> Option<String> {
    let within = |one: &Match| {
        let unknown = one.unknown.keys().map(|field| format!("{field} is not supported"));
        let path = one.path.read.as_ref().err().map(|why| format!("path cannot be read: {why}"));
        let lists = one.headers.unreadable("headers").chain(one.query_params.unreadable("queryParams"));
        unknown.chain(path).chain(lists.map(|(_, why)| why)).next()
    };
    given.0.iter().enumerate().find_map(|(index, one)| match &one.read {
        Ok(one) => Some(format!("matches[{index}].{}", within(one)?)),
        Err(why) => Some(format!("matches[{index}] cannot be read: {why}")),
    })
}

/// Translates one match of a route. A condition that cannot be parsed keeps its name or path, so that [`widen`] can build a valid
/// replacement.
fn translate(given: &Match, is_grpc: bool) -> Draft {
    let unreadable_path = |_| PathMatch {
        kind: UNREADABLE.into(),
        value: given.path.written["value"].as_str().unwrap_or_default().into(),
    };
    let (path, method) = match &given.method {
        Some(Method::Grpc(method)) if is_grpc => (path(&grpc_path(method)), None),
        method => (given.path.read.as_ref().map_or_else(unreadable_path, path), method.clone()),
    };
    Draft {
        path,
        method,
        headers: conditions(&given.headers, str::to_ascii_lowercase),
        query_params: conditions(&given.query_params, str::to_owned),
    }
}

fn path(given: &PathMatch) -> PathMatch {
    // Remove the trailing slash, because the path prefixes `/abc/` and `/abc` match the same requests.
    let short = given
        .value
        .strip_suffix('/')
        .filter(|short| given.kind == "PathPrefix" && !short.is_empty());
    PathMatch {
        kind: given.kind.clone(),
        value: short.unwrap_or(&given.value).into(),
    }
}

/// Translates conditions on headers or query parameters. `spell` converts a name into the form that a MeshHTTPRoute requires.
fn conditions(given: &List<ValueMatch>, spell: fn(&str) -> String) -> Vec<Condition> {
    let all = given.0.iter().filter_map(|one| {
        let (kind, name, value) = match &one.read {
            Ok(one) => (one.kind.as_deref().unwrap_or("Exact"), one.name.as_str(), one.value.as_str()),
            Err(_) => (UNREADABLE, one.written["name"].as_str()?, ""),
        };
        Some(Condition {
            kind: kind.into(),
            name: spell(name),
            value: value.into(),
        })
    });
    all.collect()
}

/// Turns the method match of a GRPCRoute into a path match. The path of a call is `/service/method`.
fn grpc_path(given: &GrpcMethod) -> PathMatch {
    let [service, method] = [&given.service, &given.method].map(|part| part.as_deref().filter(|part| !part.is_empty()));
    let is_exact = given.kind.as_deref() != Some("RegularExpression");
    let group = |part: Option<&str>| format!("(?:{})", part.unwrap_or("[^/]+"));
    let (kind, value) = match (service, method) {
        (Some(service), Some(name)) if is_exact => ("Exact", format!("/{service}/{name}")),
        (Some(service), None) if is_exact => ("PathPrefix", format!("/{service}")),
        // An exact method name needs no escaping, because it has only letters, digits and `_`.
        (service, name) => ("RegularExpression", format!("/{}/{}", group(service), group(name))),
    };
    PathMatch { kind: kind.into(), value }
}

/// Converts a part of a draft into the model's type. Returns `None` if the model does not know one of its words.
fn convert<T: DeserializeOwned>(draft: &impl Serialize) -> Option<T> {
    serde_json::from_value(json!(draft)).ok()
}

fn is_valid(matching: &model::HttpRouteMatch) -> bool {
    let rule = model::HttpRouteRule {
        matches: vec![matching.clone()],
        ..model::HttpRouteRule::default()
    };
    let to = vec![model::HttpRouteTo {
        target_ref: any_target(TargetKind::MeshService),
        hostnames: Vec::new(),
        rules: vec![rule],
    }];
    Kind::MeshHTTPRoute.written(&json!(MeshHTTPRoute { target_ref: None, to })).is_ok()
}

/// Replaces an invalid match with valid, broader matches that select at least the same requests. A valid match is returned unchanged.
///
/// An invalid condition on a header or query parameter becomes "is present", so the match keeps its precedence.
pub(super) fn widen(draft: &Draft) -> Vec<model::HttpRouteMatch> {
    if let Some(valid) = convert(draft).filter(is_valid) {
        return vec![valid];
    }
    let has_header = |name| HeaderMatch {
        kind: HeaderMatchType::Present,
        name,
        value: String::new(),
    };
    let has_parameter = |name| QueryParamMatch {
        kind: QueryParamMatchType::RegularExpression,
        name,
        value: ".*".into(),
    };
    let wide = model::HttpRouteMatch {
        path: None,
        method: convert(&draft.method),
        headers: widen_list(&draft.headers, has_header, |alone| &mut alone.headers),
        query_params: widen_list(&draft.query_params, has_parameter, |alone| &mut alone.query_params),
    };
    let with_path = |path| model::HttpRouteMatch {
        path: Some(path),
        ..wide.clone()
    };
    widen_path(&draft.path).into_iter().map(with_path).collect()
}

/// Returns a valid list for the `field` of a match. An invalid condition is replaced by `present`, or dropped if that is invalid too.
fn widen_list<T: DeserializeOwned>(
    given: &[Condition],
    present: impl Fn(String) -> T,
    field: fn(&mut model::HttpRouteMatch) -> &mut Option<Vec<T>>,
) -> Option<Vec<T>> {
    let mut alone = model::HttpRouteMatch::default();
    for condition in given {
        for candidate in convert(condition).into_iter().chain([present(condition.name.clone())]) {
            field(&mut alone).get_or_insert_default().push(candidate);
            if is_valid(&alone) {
                break;
            }
            field(&mut alone).get_or_insert_default().pop();
        }
    }
    field(&mut alone).take().filter(|kept| !kept.is_empty())
}

fn widen_path(path: &PathMatch) -> Vec<model::PathMatch> {
    let alone = model::HttpRouteMatch {
        path: convert(path),
        ..model::HttpRouteMatch::default()
    };
    if let Some(valid) = alone.path.as_ref().filter(|_| is_valid(&alone)) {
        return vec![valid.clone()];
    }
    let start = literal_start(&path.value);
    // Pad the new regular expression to the length of the invalid one, because the longer of two expressions takes precedence. The padding
    // is `?`, which a path never contains.
    let padding = path.value.len().min(MAX_REGEX).saturating_sub(start.len() + "[^]*".len()).max(1);
    let mut paths = vec![model::PathMatch {
        kind: PathMatchType::RegularExpression,
        value: format!("{start}[^{}]*", "?".repeat(padding)),
    }];
    // Also add a path prefix match. Every prefix match takes precedence over every regular expression, so another route with the prefix `/`
    // would otherwise receive these requests.
    let prefix = start.trim_end_matches('/');
    if !prefix.is_empty() {
        paths.push(model::PathMatch {
            kind: PathMatchType::PathPrefix,
            value: prefix.into(),
        });
    }
    paths
}

/// Returns the literal prefix of a regular expression: the text that all matching paths start with. The prefix may be empty.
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
    fn literal_prefix_of_a_regex_is_in_every_matching_path() {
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
    fn widened_replacement_of_an_invalid_match_is_valid() {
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
            let wide = widen(&translate_all(&json!([given]).into(), false)[0]);
            assert!(!wide.is_empty() && wide.iter().all(is_valid), "{given}: {wide:?}");
        }
    }
}
