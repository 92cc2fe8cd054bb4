//! Joins the routes of a gateway's host, so that a client cannot get around a guard by its choice of a route.
//! Envoy chooses the route first, and runs the guards afterwards. Source: Envoy, `intro/arch_overview/http/http_filters`.

use std::collections::BTreeSet;

use ursa_model::kind::mesh_http_route::{HeaderMatch, HeaderMatchType, HttpRouteMatch};

use crate::{
    encode::guard_slot::{self, AUTHORIZATION},
    plan::{
        FilterExtension, ProxyConfigPlan,
        route::{RouteMatch, RoutePlan},
    },
    policy::variants,
};

/// Maximum number of later matches whose routes are copied for the variants of one checked match. With more, the variants get 400.
const MAX_COPIES: usize = 16;

/// The routes for one match of a rule, without the rule's external authorization.
pub(super) struct MatchRoutes {
    /// The name of the MeshHTTPRoute.
    pub(super) policy: String,
    pub(super) matching: HttpRouteMatch,
    pub(super) routes: Vec<RoutePlan>,
    /// The filters that ask the rule's authorization services. `None` if the rule names no service.
    pub(super) checks: Option<Vec<FilterExtension>>,
    /// The headers that these services set for the application.
    pub(super) written_headers: Vec<String>,
}

/// The routes of one host name.
pub(super) struct HostRoutes {
    pub(super) routes: Vec<RoutePlan>,
    /// Whether a route asks an authorization service.
    pub(super) has_checks: bool,
    /// The headers that these services set for the application.
    pub(super) written_headers: BTreeSet<String>,
}

/// Joins the matches of a host, which are in order of precedence. `of_listener` has the headers that the listener's guards set.
///
/// A header that a guard sets counts as absent, because a route would see only a value that the client has forged.
pub(super) fn join(parts: &[&MatchRoutes], of_listener: &[String], plan: &mut ProxyConfigPlan) -> HostRoutes {
    let written_headers: BTreeSet<String> = parts.iter().flat_map(|part| part.written_headers.clone()).collect();
    let is_written = |header: &HeaderMatch| {
        written_headers
            .iter()
            .chain(of_listener)
            .any(|name| name.eq_ignore_ascii_case(&header.name))
    };
    for part in parts {
        for header in part.matching.headers.iter().flatten().filter(|header| is_written(header)) {
            plan.warn(format!(
                "route {}: the header {} counts as absent, because a guard sets it after the route is chosen; match the path or the host",
                part.policy, header.name
            ));
        }
    }
    let mut routes = with_checks(parts);
    routes.retain_mut(|route| {
        let headers = &mut route.matcher.headers;
        headers.retain(|header| header.kind != HeaderMatchType::Absent || !is_written(header));
        !headers.iter().any(is_written)
    });
    HostRoutes {
        routes,
        has_checks: parts.iter().any(|part| part.checks.is_some()),
        written_headers,
    }
}

/// Returns the routes with their external authorization. A variant of a checked match keeps the route that it matches as written, but takes
/// a copy of it that has the check too.
fn with_checks(parts: &[&MatchRoutes]) -> Vec<RoutePlan> {
    let last_checked = parts.iter().rposition(|part| part.checks.is_some()).unwrap_or_default();
    let mut copies: Vec<Vec<RoutePlan>> = vec![Vec::new(); parts.len()];
    let mut all = Vec::new();
    for (index, part) in parts.iter().enumerate() {
        let mut own = copies.get_mut(index).map(std::mem::take).unwrap_or_default();
        own.extend(part.checked(&[]));
        if index < last_checked && part.checks.is_none() {
            own.iter_mut().for_each(|route| variants::exclude_parameters(&mut route.matcher));
        }
        all.append(&mut own);
        let Some(checks) = &part.checks else { continue };
        let Some(spellings) = variants::of(&part.matching) else { continue };
        let later = parts.iter().zip(&mut copies).skip(index + 1);
        let later = later.filter(|(other, _)| other.checks != part.checks && variants::may_overlap(&part.matching, &other.matching));
        let later: Vec<_> = later.take(MAX_COPIES + 1).collect();
        if later.len() > MAX_COPIES {
            all.push(RoutePlan::responding(
                "other_spelling",
                spellings,
                400,
                "write the method and the path as the route does",
            ));
            continue;
        }
        for (other, copies) in later {
            copies.extend(other.checked(checks).into_iter().map(|route| narrowed(route, &spellings)));
        }
    }
    all
}

/// Limits a route to the requests that are among these spellings.
fn narrowed(mut route: RoutePlan, spellings: &RouteMatch) -> RoutePlan {
    route.matcher.headers.extend_from_slice(&spellings.headers);
    route.matcher.query.extend_from_slice(&spellings.query);
    route
}

impl MatchRoutes {
    /// Returns the routes with the checks in `first`, and then their own.
    fn checked(&self, first: &[FilterExtension]) -> Vec<RoutePlan> {
        let checks = first.iter().chain(self.checks.iter().flatten()).cloned();
        let slot = guard_slot::filled(AUTHORIZATION, checks.collect());
        let mut routes = self.routes.clone();
        routes.iter_mut().for_each(|route| route.filters.extend(slot.clone()));
        routes
    }
}
