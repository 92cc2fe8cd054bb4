//! The variants of a request match: the other spellings that an application may read as the same request, such as `delete` for `DELETE`.
//! MeshJWT and the routes of gateways use them, with the patterns of a permission's `deny`.
//!
//! Invariant: a variant gets the protection of the rule that it resembles, in addition to that of the rule that it matches as written. So
//! a variant never lets a request in.

use ursa_model::kind::{
    mesh_http_route::{HeaderMatch, HeaderMatchType, HttpMethod, HttpRouteMatch, PathMatch as ModelPath, PathMatchType},
    mesh_traffic_permission::{RequestPathMatch, RequestPathType},
};

use super::matches::matcher;
use crate::{
    encode::request_patterns::{self, NO_PARAMETERS, Spelling},
    plan::route::{PathMatchPlan, RouteMatch},
};

/// Returns a match for all spellings of `matching`, which has only conditions on headers and the query. Returns `None` if `matching` names
/// neither a method nor a path.
pub(crate) fn of(matching: &HttpRouteMatch) -> Option<RouteMatch> {
    let method = matching.method.map(|method| request_patterns::method(method, Spelling::Lenient));
    let path = named_path(matching).map(|path| {
        let kind = match path.kind {
            PathMatchType::RegularExpression => return request_patterns::lenient_expression(&path.value),
            PathMatchType::Exact => RequestPathType::Exact,
            PathMatchType::PathPrefix => RequestPathType::Prefix,
        };
        let value = unescaped(&path.value);
        request_patterns::path(&RequestPathMatch { kind, value }, Spelling::Lenient)
    });
    if method.is_none() && path.is_none() {
        return None;
    }
    let mut all = matcher(matching, PathMatchPlan::Prefix("/".into()));
    all.method = None;
    all.headers.extend(method.map(|pattern| header(":method", pattern)));
    all.headers.extend(path.map(|pattern| header(":path", pattern)));
    Some(all)
}

/// Keeps a regular expression from matching a path with parameters, unless it has a semicolon itself. Otherwise `.*\.css` would open
/// `/admin;.css`, which Java servers read as `/admin`.
pub(crate) fn exclude_parameters(matching: &mut RouteMatch) {
    if matches!(&matching.path, PathMatchPlan::Regex(expression) if !expression.contains(';')) {
        matching.headers.push(header(":path", NO_PARAMETERS.into()));
    }
}

/// Whether a match takes every request.
pub(crate) fn takes_all(matching: &HttpRouteMatch) -> bool {
    named_path(matching).is_none()
        && matching.method.is_none()
        && matching.headers.as_ref().is_none_or(Vec::is_empty)
        && matching.query_params.as_ref().is_none_or(Vec::is_empty)
}

/// Whether one request may be a spelling of both matches. It is `true` if that is not known.
pub(crate) fn may_overlap(a: &HttpRouteMatch, b: &HttpRouteMatch) -> bool {
    let method = |matching: &HttpRouteMatch| {
        matching
            .method
            .map(|method| if method == HttpMethod::Head { HttpMethod::Get } else { method })
    };
    let same_method = method(a).zip(method(b)).is_none_or(|(a, b)| a == b);
    same_method && a.path.as_ref().zip(b.path.as_ref()).is_none_or(|(a, b)| paths_may_overlap(a, b))
}

fn paths_may_overlap(a: &ModelPath, b: &ModelPath) -> bool {
    let is_unclear = |path: &ModelPath| path.kind == PathMatchType::RegularExpression || path.value.contains(['%', ';']);
    if is_unclear(a) || is_unclear(b) {
        return true;
    }
    let [mut of_a, mut of_b] = [a, b].map(|path| path.value.split('/').filter(|segment| !segment.is_empty()));
    loop {
        match (of_a.next(), of_b.next()) {
            (Some(one), Some(other)) if one.eq_ignore_ascii_case(other) => {}
            (Some(_), Some(_)) => return false,
            (None, Some(_)) => return a.kind == PathMatchType::PathPrefix,
            (Some(_), None) => return b.kind == PathMatchType::PathPrefix,
            (None, None) => return true,
        }
    }
}

/// Returns the path of a match, unless it covers all paths.
fn named_path(matching: &HttpRouteMatch) -> Option<&ModelPath> {
    matching
        .path
        .as_ref()
        .filter(|path| path.kind != PathMatchType::PathPrefix || path.value != "/")
}

fn header(name: &str, pattern: String) -> HeaderMatch {
    HeaderMatch {
        kind: HeaderMatchType::RegularExpression,
        name: name.into(),
        value: pattern,
    }
}

/// Decodes the escaped ASCII characters of a path. Other bytes have no second spelling.
fn unescaped(path: &str) -> String {
    let decode = |part: &str| {
        let (digits, rest) = part.split_at_checked(2)?;
        let byte = u8::from_str_radix(digits, 16).ok().filter(u8::is_ascii_graphic)?;
        Some(format!("{}{rest}", char::from(byte)))
    };
    let mut parts = path.split('%');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    plain.extend(parts.map(|part| decode(part).unwrap_or_else(|| format!("%{part}"))));
    plain
}
