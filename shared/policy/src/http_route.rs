//! MeshHTTPRoute: the HTTP routes to a destination, ordered, with their backends resolved. `zone-cp/envoy` turns them into Envoy's routes.
//! Source: Kuma, `pkg/plugins/policies/meshhttproute/{api,plugin}/v1alpha1`, `pkg/plugins/policies/core/xds/meshroute`.

use std::time::Duration;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use serde::Deserialize;
use serde_json::Value;
use ursa_model::{
    Kri,
    kind::mesh_http_route::{
        BackendRef, FilterType, HeaderModifier, HttpRouteFilter, HttpRouteMatch, HttpRouteRule, NO_MATCHING_RULE, PathMatch, PathMatchType,
        UNRESOLVED,
    },
    labels,
};

use crate::{DestinationIndex, DestinationPort, OutboundResourceRules, RuleOrigin, resolve_backend_near};

/// Name of the default catch-all route. As in Kuma, it is the hash of the route's matches.
pub const DEFAULT_ROUTE: &str = "9Zuf5Tg79OuZcQITwBbQykxAk2u4fRKrwYn3//AL4Yo=";
/// Weight of a route's only destination, as in Kuma.
const WHOLE: u32 = 100;

/// One HTTP route. A prefix match other than `/` becomes two Envoy routes: one for the path itself,
/// and one for the paths below it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedHttpRoute {
    /// `<KRI of the policy>_rule_<index of its to item>`, or [`DEFAULT_ROUTE`]. Several routes may share a name.
    pub name: String,
    /// The KRI of the MeshHTTPRoute, without section, by which other policies refer to it. `None` for the default route.
    pub policy: Option<Kri>,
    /// The route's match. Its path is always set.
    pub matching: HttpRouteMatch,
    pub filters: Vec<HttpRouteFilter>,
    /// The backends that get the requests. No backend has weight 0. The list is empty only if `all_unresolved` is set.
    pub backends: Vec<RouteBackend>,
    /// Total weight of the rule's backends that cannot be resolved to an existing port. Their share of the requests gets an error.
    pub unresolved_weight: u64,
    /// Whether the rule names backends and none of them resolves. Every request then gets an error, unless it is redirected.
    pub all_unresolved: bool,
    /// HTTP status for requests without a backend.
    pub error_status: u32,
    /// The clusters of the RequestMirror filters, by index in `filters`. A filter without an entry mirrors nothing.
    pub mirrors: BTreeMap<usize, Kri>,
    /// Timeout for the whole response. It overrides the request timeout of a MeshTimeout.
    pub timeout: Option<Duration>,
}

/// A backend of a route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteBackend {
    /// The KRI of the backend's port, which is also the name of its cluster.
    pub destination: Kri,
    /// The backend's weight. At least 1.
    pub weight: u32,
    /// The changes to the headers of this backend's requests.
    pub request_headers: Option<HeaderModifier>,
    /// The changes to the headers of this backend's responses.
    pub response_headers: Option<HeaderModifier>,
}

impl RouteBackend {
    /// Returns a backend that changes no headers.
    pub fn new(destination: Kri, weight: u32) -> Self {
        Self {
            destination,
            weight,
            request_headers: None,
            response_headers: None,
        }
    }
}

impl ResolvedHttpRoute {
    /// Whether a filter answers with a redirect, so that no backend is called.
    pub fn redirects(&self) -> bool {
        self.filters.iter().any(|f| f.kind == FilterType::RequestRedirect)
    }

    /// Returns the share of requests that fail because their backend is unknown, as (numerator,
    /// denominator). Returns `None` if no request fails.
    pub fn failing_share(&self) -> Option<(u64, u64)> {
        if self.redirects() {
            return None;
        }
        if self.all_unresolved {
            return Some((1, 1));
        }
        let known: u64 = self.backends.iter().map(|b| u64::from(b.weight)).sum();
        (self.unresolved_weight > 0).then_some((self.unresolved_weight, self.unresolved_weight + known))
    }
}

/// Returns the routes to a port in the order in which they are tried, ending with a catch-all.
/// A port that is not HTTP gets routes only if a rule names backends. Otherwise it is proxied as TCP.
pub fn routes(rules: Option<&OutboundResourceRules>, to: &DestinationPort<'_>, destinations: &DestinationIndex) -> Vec<ResolvedHttpRoute> {
    /// The merged rules of a policy's `to` item, without its `targetRef`.
    #[derive(Clone, Deserialize)]
    struct Merged {
        rules: Vec<HttpRouteRule>,
    }
    let own = to.kri();
    let merged = rules.and_then(|rules| rules.exactly(&own));
    let conf: Option<Merged> = merged.and_then(|merged| merged.conf());
    let rules = conf.map(|conf| conf.rules).unwrap_or_default();
    if !to.port.is_http_like() && !rules.iter().any(names_backends) {
        return Vec::new();
    }
    let whole = RouteBackend::new(own, WHOLE);
    let origins = merged.map_or(&[][..], |merged| merged.of_rules.as_slice());
    let mut routes: Vec<ResolvedHttpRoute> = rules
        .iter()
        .zip(origins)
        .flat_map(|(rule, origin)| {
            routes_of(rule, origin, |backend| {
                let found = resolve_backend_near(backend, &origin.policy.namespace, &whole.destination.namespace, destinations)?;
                Some(found.kri())
            })
        })
        .collect();
    routes.sort_by_key(|r| precedence(&r.matching));
    let catch_all = HttpRouteMatch {
        path: Some(root()),
        ..HttpRouteMatch::default()
    };
    if !routes.iter().any(|r| r.matching == catch_all) {
        routes.push(ResolvedHttpRoute {
            name: DEFAULT_ROUTE.into(),
            policy: None,
            matching: catch_all,
            filters: Vec::new(),
            backends: Vec::new(),
            unresolved_weight: 0,
            all_unresolved: false,
            error_status: 500,
            mirrors: BTreeMap::new(),
            timeout: None,
        });
    }
    for route in &mut routes {
        route.matching.path.get_or_insert_with(root);
        if route.backends.is_empty() && !route.all_unresolved {
            route.backends.push(whole.clone());
        }
    }
    routes
}

/// Whether a rule has backends of its own. Callers then speak HTTP to its port, whatever the port declares.
pub fn names_backends(rule: &HttpRouteRule) -> bool {
    rule.default.backend_refs.as_ref().is_some_and(|backends| !backends.is_empty())
}

/// Returns the display names of the backends that [`routes`] looks up for this port. An entry is
/// `None` if the backend is selected by other labels.
pub fn names_of_backends<'a>(rules: Option<&'a OutboundResourceRules>, to: &Kri) -> Vec<Option<&'a str>> {
    let conf = rules.and_then(|rules| rules.exactly(to)).map(|merged| merged.conf.as_ref());
    let list = |value: &'a Value, field: &str| value.get(field).and_then(Value::as_array).into_iter().flatten();
    let mut names = Vec::new();
    for rule in conf.into_iter().flat_map(|conf| list(conf, "rules")) {
        let Some(default) = rule.get("default") else { continue };
        let mirrored = list(default, "filters").filter_map(|filter| filter.pointer("/requestMirror/backendRef"));
        let backends = list(default, "backendRefs").chain(mirrored);
        names.extend(backends.map(|backend| backend.get("labels")?.get(labels::DISPLAY_NAME)?.as_str()));
    }
    names
}

fn root() -> PathMatch {
    PathMatch {
        kind: PathMatchType::PathPrefix,
        value: "/".into(),
    }
}

/// Builds one route for each match of a rule, with its backends and mirrors resolved. `origin` is
/// the policy with the highest precedence that has a rule with these matches. `resolve` returns the
/// cluster of a backend.
pub fn routes_of(rule: &HttpRouteRule, origin: &RuleOrigin, mut resolve: impl FnMut(&BackendRef) -> Option<Kri>) -> Vec<ResolvedHttpRoute> {
    let policy = &origin.policy;
    let mut cluster = |backend: &BackendRef| if backend.weight > 0 { resolve(backend) } else { None };
    let named = rule.default.references();
    let mut backends = Vec::new();
    let mut unresolved_weight = 0;
    for (backend, written) in named.iter().zip(rule.default.backend_refs.iter().flatten()) {
        match cluster(backend) {
            Some(destination) => backends.push(RouteBackend {
                destination,
                weight: backend.weight,
                request_headers: written.request_header_modifier.clone(),
                response_headers: written.response_header_modifier.clone(),
            }),
            None => unresolved_weight += u64::from(backend.weight),
        }
    }
    let filters = rule.default.filters.clone().unwrap_or_default();
    let mirrors = filters
        .iter()
        .enumerate()
        .filter(|(_, f)| f.kind == FilterType::RequestMirror)
        .filter_map(|(i, f)| Some((i, cluster(&f.request_mirror.as_ref()?.backend_ref)?)))
        .collect();
    let route = ResolvedHttpRoute {
        name: policy.clone().with_section(format!("rule_{}", origin.rule_index)).to_string(),
        policy: Some(policy.clone()),
        matching: HttpRouteMatch::default(),
        filters,
        all_unresolved: !named.is_empty() && backends.is_empty(),
        backends,
        error_status: error_status(&named, unresolved_weight),
        unresolved_weight,
        mirrors,
        timeout: rule.default.request_timeout.map(|timeout| timeout.0),
    };
    let for_match = |m: &HttpRouteMatch| ResolvedHttpRoute {
        matching: m.clone(),
        ..route.clone()
    };
    rule.matches.iter().map(for_match).collect()
}

/// Returns the status for requests without a backend. It is 404 if no rule of an HTTPRoute matches,
/// 503 if all weights are 0, and 500 if a backend does not exist.
///
/// Source: Gateway API, `HTTPRouteSpec.rules`, `HTTPRouteRule.backendRefs`. The specification gives no status for a route whose weights are
/// all 0. Istio responds with 503 in that case.
fn error_status(backends: &[BackendRef], unresolved_weight: u64) -> u32 {
    let is_unmatched = |backend: &BackendRef| {
        backend
            .labels
            .as_ref()
            .and_then(|labels| labels.get(UNRESOLVED))
            .is_some_and(|reason| reason == NO_MATCHING_RULE)
    };
    match backends {
        [only] if is_unmatched(only) => 404,
        _ if unresolved_weight == 0 => 503,
        _ => 500,
    }
}

/// The sort key of a match. [`precedence`] computes it.
pub type MatchPrecedence = (u8, Reverse<usize>, bool, Reverse<usize>, Reverse<usize>);

/// Returns the sort key for the Gateway API's precedence; a smaller key is tried first. The order is: exact paths, prefixes, regular expressions,
/// no path. Among prefixes and expressions, the longer comes first. Ties go to the match with a method, then with more headers, then with more
/// query parameters.
pub fn precedence(m: &HttpRouteMatch) -> MatchPrecedence {
    let (kind, len) = match &m.path {
        Some(p) if p.kind == PathMatchType::Exact => (0, 0),
        Some(p) if p.kind == PathMatchType::PathPrefix => (1, p.value.len()),
        Some(p) => (2, p.value.len()),
        None => (3, 0),
    };
    let count = |n: Option<usize>| Reverse(n.unwrap_or_default());
    (
        kind,
        Reverse(len),
        m.method.is_none(),
        count(m.headers.as_ref().map(Vec::len)),
        count(m.query_params.as_ref().map(Vec::len)),
    )
}

/// The clusters that routes send requests to, mirrored ones included.
pub fn clusters<'a>(routes: impl IntoIterator<Item = &'a ResolvedHttpRoute>) -> BTreeSet<Kri> {
    let of = |r: &'a ResolvedHttpRoute| r.backends.iter().map(|b| &b.destination).chain(r.mirrors.values()).cloned();
    routes.into_iter().flat_map(of).collect()
}

#[cfg(test)]
mod tests;
