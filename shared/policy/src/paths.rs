//! The paths that a route's match covers, and how a rewrite replaces them. Source: Gateway API, `HTTPPathMatch` and `HTTPPathModifier`.

use ursa_model::kind::mesh_http_route::{HttpRouteFilter, HttpRouteMatch, PathMatchType, PathRewrite};

use crate::http_route::ResolvedHttpRoute;

/// A test of a request's path, without its query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PathPattern {
    Exact(String),
    /// The path begins with this text, which ends in a slash.
    Prefix(String),
    /// The whole path matches this regular expression.
    Regex(String),
}

/// Which part of a path a match covers. A rewrite replaces that part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathMatchExtent {
    /// The whole path.
    Whole,
    /// The start of the path, up to and including a slash.
    UpToSlash,
}

impl PathPattern {
    /// Returns the part of a path that this pattern covers.
    pub fn part(&self) -> PathMatchExtent {
        match self {
            Self::Prefix(_) => PathMatchExtent::UpToSlash,
            Self::Exact(_) | Self::Regex(_) => PathMatchExtent::Whole,
        }
    }
}

/// Returns the patterns of a match. A prefix matches whole segments: the path itself, and everything below it.
pub fn patterns(matching: &HttpRouteMatch) -> Vec<PathPattern> {
    let Some(path) = &matching.path else {
        return vec![PathPattern::Prefix("/".into())];
    };
    match path.kind {
        PathMatchType::Exact => vec![PathPattern::Exact(path.value.clone())],
        PathMatchType::RegularExpression => vec![PathPattern::Regex(path.value.clone())],
        PathMatchType::PathPrefix => match path.value.trim_end_matches('/') {
            "" => vec![PathPattern::Prefix("/".into())],
            trimmed => vec![PathPattern::Exact(trimmed.into()), PathPattern::Prefix(format!("{trimmed}/"))],
        },
    }
}

/// Whether one of an outbound's routes matches on the path, or builds a new path from it. The caller's proxy must then normalize paths, or
/// `/public/../admin` would take the route of `/public`.
pub fn are_read_by(routes: &[ResolvedHttpRoute]) -> bool {
    let changes_path = |filter: &HttpRouteFilter| {
        filter.url_rewrite.as_ref().is_some_and(|rewrite| rewrite.path.is_some())
            || filter.request_redirect.as_ref().is_some_and(|redirect| redirect.path.is_some())
    };
    routes.iter().any(|route| {
        let mut headers = route.matching.headers.iter().flatten();
        patterns(&route.matching) != [PathPattern::Prefix("/".into())]
            || headers.any(|header| header.name.eq_ignore_ascii_case(":path"))
            || route.filters.iter().any(changes_path)
    })
}

/// Returns the replacement for the matched part of the path. It ends in a slash if the matched part does.
pub fn replaced_prefix(rewrite: &PathRewrite, matched: PathMatchExtent) -> Option<String> {
    let prefix = rooted(rewrite.replace_prefix_match.as_deref()?);
    let trimmed = prefix.trim_end_matches('/');
    Some(match (matched, trimmed) {
        (PathMatchExtent::UpToSlash, trimmed) => format!("{trimmed}/"),
        (PathMatchExtent::Whole, "") => "/".into(),
        (PathMatchExtent::Whole, trimmed) => trimmed.into(),
    })
}

/// Adds the leading slash to a path if the user left it out.
pub fn rooted(path: &str) -> String {
    if path.starts_with('/') { path.into() } else { format!("/{path}") }
}
