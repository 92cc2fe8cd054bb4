//! Route configurations: what happens to a request, by its path, method, headers and query.

use serde::Serialize;
use ursa_model::kind::{
    caller::CallerMatch,
    mesh_http_route::{HeaderMatch, HeaderValue},
    mesh_rate_limit::AddedHeaders,
};

use super::{
    EnvoyTimeout, FilterExtension, TextMatch, WeightedTarget, balancer::HashPolicyPlan, gateway::VirtualHost, permission::RbacPlan,
    retry::RetryPolicy,
};

/// A route configuration; its name is its key in the plan.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct RouteConfig {
    /// The routes in order. The first match wins, and without a match Envoy answers 404.
    pub routes: Vec<RoutePlan>,
    /// Whether a request whose path is not normalized gets 400. Only a connection that is older than these routes can have such a request.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub needs_normalized_paths: bool,
    /// Request headers that are removed before a request is forwarded.
    pub strip_request_headers: Vec<String>,
    /// The HTTP filters that check every request before it takes one of `routes`. They run in the listener's slot for guards.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub guards: Vec<FilterExtension>,
    /// The virtual hosts of a gateway. A gateway uses these instead of `routes`, which apply to all hosts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<VirtualHost>,
    /// The permissions of the routes, if Ursa's dynamic module ends the running calls of a caller that loses one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub module_callers: Option<RbacPlan>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RoutePlan {
    pub name: String,
    pub matcher: RouteMatch,
    pub action: RouteActionPlan,
    pub request_headers: HeaderEdits,
    pub response_headers: HeaderEdits,
    /// The callers that may use this route. Only inbounds set it. If absent, the listener's default decides.
    pub permissions: Option<RbacPlan>,
    /// Per-route configurations, which enable the listener's filters for this route.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<FilterExtension>,
}

impl RoutePlan {
    /// Returns a route on which the proxy itself answers.
    pub fn responding(name: &str, matcher: RouteMatch, status: u32, body: &'static str) -> Self {
        Self {
            name: name.into(),
            matcher,
            action: RouteActionPlan::Respond { status, body },
            request_headers: HeaderEdits::default(),
            response_headers: HeaderEdits::default(),
            permissions: None,
            filters: Vec::new(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RouteMatch {
    pub path: PathMatchPlan,
    pub method: Option<String>,
    pub headers: Vec<HeaderMatch>,
    pub query: Vec<QueryMatch>,
    /// Matches only the requests of this caller, identified by its certificate and SNI. Only inbounds set it.
    pub caller: Option<CallerMatch>,
    /// Takes only this share of the matching requests, in millionths.
    pub share: Option<u32>,
}

impl RouteMatch {
    /// Matches every request to this path.
    pub fn all(path: PathMatchPlan) -> Self {
        Self {
            path,
            method: None,
            headers: Vec::new(),
            query: Vec::new(),
            caller: None,
            share: None,
        }
    }

    /// Whether the match depends on the request's path.
    pub fn looks_at_path(&self) -> bool {
        let by_header = self.headers.iter().any(|header| header.name.eq_ignore_ascii_case(":path"));
        by_header || self.path != PathMatchPlan::Prefix("/".into())
    }
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub enum PathMatchPlan {
    Exact(String),
    /// The path begins with this text.
    Prefix(String),
    /// An RE2 expression that must match the whole path.
    Regex(String),
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct QueryMatch {
    pub name: String,
    pub test: TextMatch,
}

/// Changes of headers. `set` replaces a header's value, and `add` appends to it. No name occurs in two of the lists.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct HeaderEdits {
    pub set: Vec<(String, String)>,
    pub add: Vec<(String, String)>,
    pub remove: Vec<String>,
}

/// The changes of headers for one of a route's weighted clusters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct TargetHeaderEdits {
    pub request: HeaderEdits,
    pub response: HeaderEdits,
}

impl From<AddedHeaders> for HeaderEdits {
    fn from(headers: AddedHeaders) -> Self {
        let pairs = |list: Option<Vec<HeaderValue>>| list.into_iter().flatten().map(|h| (h.name, h.value)).collect();
        Self {
            set: pairs(headers.set),
            add: pairs(headers.add),
            remove: Vec::new(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub enum RouteActionPlan {
    Forward(Box<ForwardAction>),
    Redirect(RedirectPlan),
    /// The proxy answers the request itself.
    Respond {
        status: u32,
        #[serde(skip_serializing_if = "str::is_empty")]
        body: &'static str,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ForwardAction {
    /// The clusters that get the requests, with their weights. Never empty.
    pub targets: Vec<WeightedTarget>,
    /// Timeout of the whole request. Zero disables it. If absent, Envoy's default of 15 s applies.
    pub timeout: EnvoyTimeout,
    /// Timeout of an idle stream. Zero disables it. If absent, the listener's timeout applies.
    pub idle_timeout: EnvoyTimeout,
    pub retry: Option<RetryPolicy>,
    pub host_rewrite: Option<String>,
    /// Whether to rewrite the `Host` header to the host name of the chosen server.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub host_of_server: bool,
    pub path_rewrite: Option<PathRewritePlan>,
    pub mirrors: Vec<MirrorPlan>,
    /// Hash policies, for clusters whose [`BalancerPlan`](crate::policy::load_balancing::BalancerPlan) chooses by hash.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hash: Vec<HashPolicyPlan>,
    /// Maximum body size that a filter may buffer, in bytes. If absent, Envoy's default of 1 MiB applies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub buffer_limit: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub enum PathRewritePlan {
    /// Replaces the part of the path that the route's prefix or exact match covered.
    Prefix(String),
    /// Replaces each part of the path that matches `pattern` by `with`.
    Regex { pattern: String, with: String },
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct MirrorPlan {
    pub cluster: String,
    /// Share of the requests that is mirrored, in millionths.
    pub share: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct RedirectPlan {
    pub scheme: Option<String>,
    pub host: Option<String>,
    pub port: Option<u32>,
    /// The HTTP status of the redirect: 301, 302, 303, 307 or 308.
    pub status: u32,
    pub path: Option<RedirectPath>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub enum RedirectPath {
    Full(String),
    Rewrite(PathRewritePlan),
}
