//! Builds the last fallback of each resource that has guards. It answers 503 in their place. Without it, an Envoy that rejects a guard would
//! keep the earlier resource, which lets requests pass unchecked.
//!
//! Invariant: the closed resource differs from the fallback before it only in its guards. So if Envoy rejects something else, it rejects the
//! closed resource too, and keeps serving.

use ursa_model::kind::{
    caller::{SpiffeIdMatch, SpiffeIdMatchType},
    mesh_traffic_permission::PermissionMatch,
};

use crate::{
    encode::{ByType, EncodingCache, guard_slot},
    names,
    plan::{
        FilterExtension, ListenerPlan, ProxyConfigPlan, RouteConfig,
        listener::{ConnectionHandler, FilterChain},
        permission::{RbacPlan, RbacRule},
        route::{PathMatchPlan, RouteMatch, RoutePlan},
    },
    policy::external_auth,
    snapshot::{XdsResourceFallbacks, XdsType},
};

/// Name of the route that answers in place of the guards.
const ROUTE: &str = "guard_refused";

/// Returns the fallbacks that come after all others. `encoded` has the plan's resources.
pub(super) fn fallbacks(cache: &EncodingCache, plan: &ProxyConfigPlan, encoded: &ByType) -> XdsResourceFallbacks {
    let mut all = XdsResourceFallbacks::new();
    for (name, listener) in plan.listeners.iter().filter(|(_, listener)| listener.chains.iter().any(has_guards)) {
        all.insert(
            (XdsType::Listener, name.clone()),
            cache.closed_listener(name, listener, plan, close_listener).into(),
        );
    }
    for (name, config) in &plan.routes {
        if (!config.guards.is_empty() || config.hosts.iter().any(|host| !host.guards.is_empty()))
            && let Some(guarded) = encoded.get(&XdsType::Route).and_then(|routes| routes.get(name.as_str()))
        {
            all.insert(
                (XdsType::Route, name.clone()),
                vec![cache.closed_routes(guarded, || closed_config(config))],
            );
        }
    }
    all
}

/// Whether a filter of a gateway is a guard. Only a guard has the name of its Gateway listener after its own.
fn is_guard((name, filter): &(String, FilterExtension)) -> bool {
    name != filter.name
}

fn has_guards(chain: &FilterChain) -> bool {
    let ConnectionHandler::Http(http) = &chain.handler else {
        return false;
    };
    !http.guards.is_empty() || http.public.iter().flat_map(|public| &public.guards).any(is_guard)
}

/// Replaces each guard of a listener with a check that always fails, whether or not Envoy has its cluster.
fn close_listener(listener: &mut ListenerPlan) {
    for chain in &mut listener.chains {
        let ConnectionHandler::Http(http) = &mut chain.handler else {
            continue;
        };
        let of_hosts = http.public.iter_mut().flat_map(|public| &mut public.guards);
        let of_hosts = of_hosts.filter(|named| is_guard(named)).map(|(_, guard)| guard);
        for guard in http.guards.iter_mut().chain(of_hosts) {
            *guard = external_auth::refusal(names::GUARD_REFUSAL.into());
        }
    }
}

fn closed_config(config: &RouteConfig) -> RouteConfig {
    let mut closed = config.clone();
    close_host(&mut closed.guards, &mut closed.routes);
    closed
        .hosts
        .iter_mut()
        .for_each(|host| close_host(&mut host.guards, &mut host.routes));
    closed
}

/// Replaces the guards of a virtual host, if it has any, with a first route that answers every request.
fn close_host(guards: &mut Vec<FilterExtension>, routes: &mut Vec<RoutePlan>) {
    if std::mem::take(guards).is_empty() {
        return;
    }
    let every_path = RouteMatch::all(PathMatchPlan::Prefix("/".into()));
    let mut refusal = RoutePlan::responding(ROUTE, every_path, 503, "the proxy cannot run a guard of this port");
    refusal.permissions = routes.iter().any(|route| route.permissions.is_some()).then(everybody);
    for route in routes.iter_mut() {
        route.permissions = None;
        route.filters.retain(|filter| filter.name != guard_slot::AUTHORIZATION);
    }
    routes.insert(0, refusal);
}

/// Returns the permissions under which every caller gets the 503. A 403 would look like a denial.
fn everybody() -> RbacPlan {
    let any = PermissionMatch {
        spiffe_id: Some(SpiffeIdMatch {
            kind: SpiffeIdMatchType::Prefix,
            value: "spiffe://".into(),
        }),
        ..PermissionMatch::default()
    };
    RbacPlan {
        allow: vec![RbacRule {
            policy: ROUTE.into(),
            matches: vec![any],
        }],
        ..RbacPlan::default()
    }
}
