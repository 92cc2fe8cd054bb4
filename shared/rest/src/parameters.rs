//! Rejects query parameters that are probably misspelt. Ignoring them would mislead: a write with a misspelt `wait` would not wait, and a misspelt `subject`
//! would return all events.
//!
//! Kuma ignores parameters that it does not know, and its clients may send some that are not known here. So on Kuma's routes a parameter is refused only if
//! its name resembles a known one; on the routes that only Ursa has, every unknown parameter is refused.

use ursa_model::read::nearest;

use crate::{error::Error, query::Query};

/// The routes that only Ursa has, with all their parameters.
const OWN_ROUTES: [(&str, &[&str]); 34] = [
    (
        "/events",
        &[
            "subject", "mesh", "zone", "type", "reason", "since", "until", "size", "offset", "follow", "stale",
        ],
    ),
    (
        "/_changes",
        &["from", "to", "type", "mesh", "name", "history", "size", "offset", "stale"],
    ),
    ("/_history", &["from", "to", "type", "mesh", "name", "history", "size", "stale"]),
    ("/_rollback", &["wait", "waitForProxies", "force", "stale"]),
    ("/meshes/{mesh}/rollouts/{name}/_progress", &["stale"]),
    ("/meshes/{mesh}/rollouts/{name}/_pause", &["stale"]),
    ("/meshes/{mesh}/rollouts/{name}/_resume", &["stale"]),
    (
        "/meshes/{mesh}/rollouts/{name}/_promote",
        &["all", "wait", "waitForProxies", "stale"],
    ),
    ("/meshes/{mesh}/rollouts/{name}/_abort", &["wait", "waitForProxies", "stale"]),
    (
        "/changesets",
        &[
            "dryRun",
            "plan",
            "unchangedSince",
            "history",
            "wait",
            "waitForProxies",
            "force",
            "stale",
        ],
    ),
    ("/meshes/{mesh}/_authorities", &["stale"]),
    ("/meshes/{mesh}/meshidentities/{name}/_rotation", &["stale"]),
    ("/who-am-i/access", &["access", "type", "mesh", "name", "stale"]),
    ("/zones/{name}/_owned", &["stale"]),
    ("/zones/_held", &["zone", "stale"]),
    ("/zones/_held/_confirm", &["zone", "type", "stale"]),
    ("/zones/_held/_keep", &["zone", "stale"]),
    (
        "/zones/_held/_restore",
        &["zone", "dryRun", "wait", "waitForProxies", "force", "stale"],
    ),
    ("/zones/_drains", &["stale"]),
    ("/zones/{name}/_drain", &["wait", "waitForProxies", "stale"]),
    ("/zones/{name}/_undrain", &["wait", "waitForProxies", "stale"]),
    ("/_in-effect", &["revision", "history", "wait", "stale"]),
    ("/zones/_applied", &["revision", "history", "wait", "stale"]),
    (
        "/traffic",
        &["mesh", "zone", "service", "from", "to", "window", "sort", "size", "stale"],
    ),
    (
        "/traffic/history",
        &["mesh", "zone", "service", "from", "to", "window", "step", "stale"],
    ),
    ("/meshes/{mesh}/_suggestions/permissions", &["window", "stale"]),
    ("/meshes/{mesh}/_suggestions/reachable-backends", &["window", "stale"]),
    ("/meshes/{mesh}/_suggestions/timeouts", &["window", "stale"]),
    ("/dataplanes/_lost", &["stale"]),
    ("/meshes/{mesh}/dataplanes/_lost", &["stale"]),
    ("/_health", &["mesh", "stale"]),
    ("/_health/services", &["mesh", "stale"]),
    ("/traffic/alarms", &["mesh", "zone", "service", "stale"]),
    ("/meshes/{mesh}/_why/{caller}/{service}", &["statistics", "stale"]),
];

/// The known query parameters of the routes that are not in `OWN_ROUTES`: first those that Ursa added, then Kuma's. Source: Kuma,
/// `pkg/api-server`.
const OTHER_ROUTES: [&str; 22] = [
    "wait",
    "waitForProxies",
    "force",
    "watch",
    "after",
    "zone",
    "stale",
    "revision",
    "history",
    "size",
    "offset",
    "name",
    "filter",
    "gateway",
    "tag",
    "format",
    "namespace",
    "type",
    "include",
    "include_eds",
    "shadow",
    "usedonly",
];

/// The parameters of a route that only Ursa has.
pub(crate) fn of_own_route(route: &str) -> Option<&'static [&'static str]> {
    OWN_ROUTES.iter().find(|(path, _)| *path == route).map(|(_, known)| *known)
}

/// Checks the parameters of a request. `route` is the route's pattern.
pub(crate) fn check(route: &str, query: &Query) -> Result<(), Error> {
    let own = of_own_route(route);
    let known = own.unwrap_or(&OTHER_ROUTES);
    for name in query.names() {
        // Treat `filter[labels.team]` as the parameter `filter`.
        let name = name.split_once('[').map_or(name, |(name, _)| name);
        if known.contains(&name) {
            continue;
        }
        if let Some(near) = nearest(name, known) {
            return Err(Error::bad_request(format_args!(
                "unknown query parameter {name:?}, did you mean {near:?}?"
            )));
        }
        if own.is_some() {
            let all = known.join(", ");
            return Err(Error::bad_request(format_args!(
                "unknown query parameter {name:?}, known here are: {all}"
            )));
        }
    }
    Ok(())
}
