//! Refuses upgrades whose method would change behind the gateway. Over HTTP/2 an upgrade becomes an extended CONNECT, and arrives as GET. So
//! an OPTIONS request that routes and guards let pass could open a protected WebSocket. Source: Envoy, `intro/arch_overview/http/upgrades`.

use ursa_model::kind::mesh_http_route::{HeaderMatch, HeaderMatchType};

use crate::plan::{
    ProxyConfigPlan, WeightedTarget,
    cluster::HttpVersion,
    route::{PathMatchPlan, RouteActionPlan, RouteMatch, RoutePlan},
};

/// Matches every method except GET. RE2 has no negation.
const NOT_GET: &str = "[^G].*|GE?|G[^E].*|GE[^T].*|GET.+";
const ANY_PROTOCOL: &str = ".*";

/// Returns the routes of a host, with routes that answer 400 to such upgrades. A WebSocket always needs GET (RFC 6455, 4.1). Other
/// protocols, such as that of `kubectl exec`, keep their method if the backend speaks HTTP/1.
pub(super) fn refuse_changed_methods(routes: Vec<RoutePlan>, plan: &ProxyConfigPlan) -> Vec<RoutePlan> {
    let is_http1 = |target: &WeightedTarget| {
        let http = plan.clusters.get(&target.cluster).and_then(|cluster| cluster.http.as_ref());
        http.is_some_and(|http| http.version == HttpVersion::Http1)
    };
    let has_http1 = routes.iter().flat_map(targets).any(is_http1);
    let every_path = RouteMatch::all(PathMatchPlan::Prefix("/".into()));
    let mut all = vec![refusal(every_path, if has_http1 { "(?i)websocket" } else { ANY_PROTOCOL })];
    for route in routes {
        if has_http1 && !targets(&route).iter().all(is_http1) {
            all.push(refusal(route.matcher.clone(), ANY_PROTOCOL));
        }
        all.push(route);
    }
    all
}

fn targets(route: &RoutePlan) -> &[WeightedTarget] {
    match &route.action {
        RouteActionPlan::Forward(forward) => &forward.targets,
        RouteActionPlan::Redirect(_) | RouteActionPlan::Respond { .. } => &[],
    }
}

/// Builds the route for those requests of `matcher` that upgrade to one of `protocols` with another method than GET.
fn refusal(mut matcher: RouteMatch, protocols: &str) -> RoutePlan {
    let header = |(name, pattern): (&str, &str)| HeaderMatch {
        kind: HeaderMatchType::RegularExpression,
        name: name.into(),
        value: pattern.into(),
    };
    matcher.headers.extend([("upgrade", protocols), (":method", NOT_GET)].map(header));
    RoutePlan::responding("upgrade_method", matcher, 400, "an upgrade needs the method GET")
}
