//! Converts request matches and percentages from the policy model to the plan's types. Several policy kinds use these conversions.

use ursa_model::kind::mesh_http_route::{HeaderMatch, HttpRouteMatch, IntOrString, QueryParamMatchType};
use ursa_policy::paths::{PathMatchExtent, PathPattern, patterns};

use crate::plan::{
    TextMatch,
    route::{PathMatchPlan, QueryMatch, RouteMatch},
};

/// 100 %, in millionths.
pub(crate) const WHOLE: u32 = 1_000_000;

/// Returns Envoy's matches for a path, each with the part of the path that it covers.
pub(crate) fn paths(matching: &HttpRouteMatch) -> Vec<(PathMatchPlan, PathMatchExtent)> {
    let convert = |pattern: PathPattern| {
        let part = pattern.part();
        let path = match pattern {
            PathPattern::Exact(path) => PathMatchPlan::Exact(path),
            PathPattern::Prefix(prefix) => PathMatchPlan::Prefix(prefix),
            PathPattern::Regex(regex) => PathMatchPlan::Regex(regex),
        };
        (path, part)
    };
    patterns(matching).into_iter().map(convert).collect()
}

/// Returns Envoy's route matches for a policy's match.
pub(crate) fn route_matches(matching: &HttpRouteMatch) -> Vec<RouteMatch> {
    paths(matching).into_iter().map(|(path, _)| matcher(matching, path)).collect()
}

/// Envoy's match for one of the [`paths`] of a policy's match.
pub(crate) fn matcher(matching: &HttpRouteMatch, path: PathMatchPlan) -> RouteMatch {
    let mut headers = Vec::new();
    for header in matching.headers.iter().flatten() {
        // If several matches name the same header, only the first applies (Gateway API).
        if !headers.iter().any(|h: &HeaderMatch| h.name == header.name) {
            headers.push(header.clone());
        }
    }
    let query = matching.query_params.iter().flatten().map(|q| QueryMatch {
        name: q.name.clone(),
        test: match q.kind {
            QueryParamMatchType::Exact => TextMatch::Exact(q.value.clone()),
            QueryParamMatchType::RegularExpression => TextMatch::Regex(q.value.clone()),
        },
    });
    RouteMatch {
        method: matching.method.map(|m| m.as_str().to_owned()),
        headers,
        query: query.collect(),
        ..RouteMatch::all(path)
    }
}

/// Converts a percentage to millionths. A missing percentage means 100 %.
pub(crate) fn percentage(percent: Option<&IntOrString>) -> u32 {
    let millionths_of_percent = percent.map_or(Some(100_000_000), IntOrString::millionths).unwrap_or(0);
    u32::try_from(millionths_of_percent / 100).unwrap_or(0).min(WHOLE)
}
