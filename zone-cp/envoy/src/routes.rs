//! Builds the routes of an outbound. Each policy route becomes one or more Envoy routes. Source:
//! Gateway API, HTTPRoute.

use std::collections::BTreeMap;

use ursa_model::kind::mesh_http_route::{
    HeaderModifier, HeaderValue, HttpRouteFilter, PathRewrite as ModelRewrite, PathRewriteType, RequestRedirect,
};
use ursa_policy::{
    DestinationPort,
    paths::{PathMatchExtent, replaced_prefix, rooted},
};

use super::{
    Builder, names,
    plan::{
        RouteConfig, WeightedTarget,
        balancer::{HashPolicyPlan, HashSource, LOAD_REPORT_HEADER},
        route::{
            ForwardAction, HeaderEdits, MirrorPlan, PathRewritePlan, RedirectPath, RedirectPlan, RouteActionPlan, RouteMatch, RoutePlan,
            TargetHeaderEdits,
        },
    },
    policy::{
        self, holds,
        http_route::{ResolvedHttpRoute, RouteBackend},
        matches::{WHOLE, matcher, paths, percentage},
    },
};

/// Builds the route configuration of a destination. The clusters of its routes must already be in the plan.
pub(super) fn build(builder: &Builder<'_>, to: &DestinationPort<'_>, routes: &[ResolvedHttpRoute]) -> RouteConfig {
    let mut routes = Vec::from_iter(routes.iter().flat_map(|route| of_policy(builder, Some(to), route)));
    for route in routes.iter_mut().filter(|_| to.port.app_protocol == "http") {
        if let RouteActionPlan::Forward(forward) = &mut route.action {
            forward.buffer_limit = Some(crate::capacity::RETRIED_BODY);
        }
    }
    RouteConfig {
        routes,
        ..RouteConfig::default()
    }
}

/// Builds the Envoy routes for one policy route. `to` is the destination whose timeouts and retries
/// apply. It is `None` for a route that forwards nothing.
pub(super) fn of_policy(builder: &Builder<'_>, to: Option<&DestinationPort<'_>>, route: &ResolvedHttpRoute) -> Vec<RoutePlan> {
    let mut out = Vec::new();
    let mut edits = Edits::of(route, &builder.plan.clusters);
    let targets = targets(&route.backends, 0, &builder.plan.clusters);
    let mut clusters = targets.iter().filter_map(|target| builder.plan.clusters.get(&target.cluster));
    if clusters.any(super::plan::ClusterPlan::is_adaptive) {
        edits.response.remove.push(LOAD_REPORT_HEADER.to_owned());
    }
    let failing = failing_share(route, targets.is_empty());
    let hold = holds::of_route(builder, &route.backends);
    for (path, prefix) in paths(&route.matching) {
        let matcher = matcher(&route.matching, path);
        let make = |share, action, edits: &Edits| RoutePlan {
            name: route.name.clone(),
            matcher: RouteMatch { share, ..matcher.clone() },
            action,
            request_headers: edits.request.clone(),
            response_headers: edits.response.clone(),
            permissions: None,
            filters: Vec::new(),
        };
        if let Some(redirect) = &edits.redirect {
            out.push(make(None, RouteActionPlan::Redirect(to_redirect(redirect, prefix)), &edits));
            continue;
        }
        if let Some(share) = failing {
            let share = (share < WHOLE).then_some(share);
            out.push(make(
                share,
                RouteActionPlan::Respond {
                    status: route.error_status,
                    body: "",
                },
                &Edits::default(),
            ));
            if share.is_none() {
                continue;
            }
        }
        let mut forward = ForwardAction {
            targets: targets.clone(),
            host_rewrite: edits.host.clone(),
            path_rewrite: edits.path.as_ref().and_then(|p| to_rewrite(p, prefix)),
            mirrors: edits.mirrors.clone(),
            ..ForwardAction::default()
        };
        if let Some(to) = to {
            policy::route(builder.matched, to, route.policy.as_ref(), &mut forward);
            if forward.hash.is_empty() && policy::load_balancing::has_affinity(to) {
                forward.hash.push(HashPolicyPlan {
                    of: HashSource::SourceIp,
                    terminal: false,
                });
            }
        }
        forward.timeout = route.timeout.or(forward.timeout);
        out.push(RoutePlan {
            filters: hold.iter().cloned().collect(),
            ..make(None, RouteActionPlan::Forward(Box::new(forward)), &edits)
        });
    }
    out
}

/// Converts backends to weighted clusters, and merges those that differ only in their weight. Weights are scaled down if their
/// sum exceeds Envoy's limit. `nowhere` is the weight of the traffic that is refused because it has
/// no backend.
pub(super) fn targets(
    backends: &[RouteBackend],
    nowhere: u32,
    clusters: &BTreeMap<String, super::plan::ClusterPlan>,
) -> Vec<WeightedTarget> {
    let mut weights: Vec<(WeightedTarget, u64)> = Vec::new();
    if nowhere > 0 {
        weights.push((WeightedTarget::only(names::NO_DESTINATION.to_owned()), nowhere.into()));
    }
    for backend in backends {
        let cluster = backend.destination.to_string();
        if !clusters.contains_key(&cluster) {
            continue;
        }
        let mut headers = TargetHeaderEdits::default();
        add_edits(&mut headers.request, backend.request_headers.as_ref());
        add_edits(&mut headers.response, backend.response_headers.as_ref());
        let target = WeightedTarget {
            headers: (headers != TargetHeaderEdits::default()).then(|| Box::new(headers)),
            ..WeightedTarget::only(cluster)
        };
        match weights.iter_mut().find(|(known, _)| *known == target) {
            Some((_, weight)) => *weight += u64::from(backend.weight),
            None => weights.push((target, u64::from(backend.weight))),
        }
    }
    let sum: u64 = weights.iter().map(|(_, w)| w).sum();
    // If the sum is too large, scale it down to half of Envoy's limit. This leaves room for weights that are rounded up to 1.
    let scale = if sum > u64::from(u32::MAX) {
        sum / u64::from(u32::MAX / 2) + 1
    } else {
        1
    };
    let weights = weights.into_iter();
    weights
        .map(|(target, w)| WeightedTarget {
            weight: u32::try_from(w / scale).unwrap_or(u32::MAX).max(1),
            ..target
        })
        .collect()
}

fn add_edits(edits: &mut HeaderEdits, modifier: Option<&HeaderModifier>) {
    let Some(modifier) = modifier else { return };
    let pair = |header: &HeaderValue| (header.name.clone(), header.value.clone());
    edits.set.extend(modifier.set.iter().flatten().map(pair));
    edits.add.extend(modifier.add.iter().flatten().map(pair));
    edits.remove.extend(modifier.remove.iter().flatten().cloned());
}

/// Returns the share of requests that fail because their backend is unknown, in millionths. Returns
/// `None` if no request fails.
fn failing_share(route: &ResolvedHttpRoute, nowhere: bool) -> Option<u32> {
    if nowhere {
        return Some(WHOLE);
    }
    let (part, whole) = route.failing_share()?;
    let share = u128::from(part) * u128::from(WHOLE) / u128::from(whole.max(1));
    Some(u32::try_from(share).unwrap_or(WHOLE))
}

/// The effects of a route's filters.
#[derive(Clone, Debug, Default)]
struct Edits<'a> {
    request: HeaderEdits,
    response: HeaderEdits,
    redirect: Option<&'a RequestRedirect>,
    host: Option<String>,
    path: Option<&'a ModelRewrite>,
    mirrors: Vec<MirrorPlan>,
}

impl<'a> Edits<'a> {
    fn of(route: &'a ResolvedHttpRoute, clusters: &BTreeMap<String, super::plan::ClusterPlan>) -> Self {
        let mut out = Self::default();
        for (index, filter) in route.filters.iter().enumerate() {
            out.add(filter);
            let mirror = filter.request_mirror.as_ref().zip(route.mirrors.get(&index));
            if let Some((mirror, cluster)) = mirror
                && clusters.contains_key(&cluster.to_string())
            {
                out.mirrors.push(MirrorPlan {
                    cluster: cluster.to_string(),
                    share: percentage(mirror.percentage.as_ref()),
                });
            }
        }
        out
    }

    fn add(&mut self, filter: &'a HttpRouteFilter) {
        add_edits(&mut self.request, filter.request_header_modifier.as_ref());
        add_edits(&mut self.response, filter.response_header_modifier.as_ref());
        if let Some(redirect) = &filter.request_redirect {
            self.redirect = Some(redirect);
        }
        if let Some(rewrite) = &filter.url_rewrite {
            self.host = rewrite.hostname.clone().or(self.host.take());
            self.path = rewrite.path.as_ref().or(self.path);
        }
    }
}

/// Builds a path rewrite. `matched` says which part of the path the route matched. Returns `None` if the rewrite has no value.
fn to_rewrite(rewrite: &ModelRewrite, matched: PathMatchExtent) -> Option<PathRewritePlan> {
    match rewrite.kind {
        PathRewriteType::ReplaceFullPath => {
            let path = rooted(rewrite.replace_full_path.as_deref()?);
            // In a substitution a backslash starts a reference to a group.
            Some(PathRewritePlan::Regex {
                pattern: "^/.*$".into(),
                with: path.replace('\\', "\\\\"),
            })
        }
        PathRewriteType::ReplacePrefixMatch => Some(PathRewritePlan::Prefix(replaced_prefix(rewrite, matched)?)),
    }
}

fn to_redirect(redirect: &RequestRedirect, matched: PathMatchExtent) -> RedirectPlan {
    RedirectPlan {
        scheme: redirect.scheme.map(|s| s.as_str().to_owned()),
        host: redirect.hostname.clone(),
        port: redirect.port,
        status: redirect.status_code,
        path: redirect.path.as_ref().and_then(|path| match path.kind {
            PathRewriteType::ReplaceFullPath => Some(RedirectPath::Full(rooted(path.replace_full_path.as_deref()?))),
            PathRewriteType::ReplacePrefixMatch => Some(RedirectPath::Rewrite(PathRewritePlan::Prefix(replaced_prefix(path, matched)?))),
        }),
    }
}
