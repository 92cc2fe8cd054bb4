//! Builds the last fallback of each resource that has guards. It answers 503 in their place. Without it, an Envoy that rejects a guard would
//! keep the earlier resource, which lets requests pass unchecked.
//!
//! Invariant: the closed resource differs from the fallback before it only in its guards. So if Envoy rejects something else, it rejects the
//! closed resource too, and keeps serving.

use ursa_model::kind::{
    caller::{SpiffeIdMatch, SpiffeIdMatchType},
    mesh_traffic_permission::Access,
};

use crate::{
    encode::{ByType, EncodingCache, guard_slot},
    names,
    plan::{
        Extension, Listener, Plan, RouteConfig,
        listener::{FilterChain, Handler},
        permission::{Permission, Permissions},
        route::{PathMatch, Route, RouteMatch},
    },
    policy::external_auth,
    snapshot::{Fallbacks, XdsType},
};

/// Name of the route that answers in place of the guards.
const ROUTE: &str = "guard_refused";

/// Returns the fallbacks that come after all others. `encoded` has the plan's resources.
pub(super) fn fallbacks(cache: &EncodingCache, plan: &Plan, encoded: &ByType) -> Fallbacks {
    let mut all = Fallbacks::new();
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
fn is_guard((name, filter): &(String, Extension)) -> bool {
    name != filter.name
}

fn has_guards(chain: &FilterChain) -> bool {
    let Handler::Http(http) = &chain.handler else { return false };
    !http.guards.is_empty() || http.public.iter().flat_map(|public| &public.guards).any(is_guard)
}

/// Replaces each guard of a listener with a check that always fails, whether or not Envoy has its cluster.
fn close_listener(listener: &mut Listener) {
    for chain in &mut listener.chains {
        let Handler::Http(http) = &mut chain.handler else { continue };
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
fn close_host(guards: &mut Vec<Extension>, routes: &mut Vec<Route>) {
    if std::mem::take(guards).is_empty() {
        return;
    }
    let every_path = RouteMatch::all(PathMatch::Prefix("/".into()));
    let mut refusal = Route::responding(ROUTE, every_path, 503, "the proxy cannot run a guard of this port");
    refusal.permissions = routes.iter().any(|route| route.permissions.is_some()).then(everybody);
    for route in routes.iter_mut() {
        route.permissions = None;
        route.filters.retain(|filter| filter.name != guard_slot::AUTHORIZATION);
    }
    routes.insert(0, refusal);
}

/// Returns the permissions under which every caller gets the 503. A 403 would look like a denial.
fn everybody() -> Permissions {
    let any = Access {
        spiffe_id: Some(SpiffeIdMatch {
            kind: SpiffeIdMatchType::Prefix,
            value: "spiffe://".into(),
        }),
        ..Access::default()
    };
    Permissions {
        allow: vec![Permission {
            policy: ROUTE.into(),
            matches: vec![any],
        }],
        ..Permissions::default()
    }
}
