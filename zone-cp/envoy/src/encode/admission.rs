//! Derives from permissions and trust domains which callers may have connections at a filter chain.

use ursa_model::kind::{
    caller::{ANY_DOMAIN, SpiffeIdMatchType},
    mesh_traffic_permission::PermissionMatch,
};
use ursa_zone_xds::admission::{AdmittedCallers, CallerMatcher, CallerSet};

use crate::plan::{
    RouteConfig,
    permission::{RbacPlan, RbacRule},
};

/// Returns the callers that these permissions let in. `trusted` has the prefixes of the trust domains.
pub(super) fn of_permissions(permissions: &RbacPlan, trusted: &[String]) -> AdmittedCallers {
    let domains: CallerSet = trusted.iter().map(|prefix| CallerMatcher::under(prefix)).collect();
    let trusted_part = |caller: CallerMatcher| -> Vec<CallerMatcher> {
        if domains.around(&caller).next().is_some() {
            return vec![caller];
        }
        let whole_domain = |domain: &CallerMatcher| CallerMatcher {
            id: domain.id.clone(),
            ..caller.clone()
        };
        domains.below(&caller.id).filter(|_| caller.is_prefix).map(whole_domain).collect()
    };
    let allowed = callers(&permissions.allow).flat_map(trusted_part).collect();
    AdmittedCallers {
        denied: denied(permissions, &allowed, trusted),
        allowed,
        ..AdmittedCallers::default()
    }
}

/// Returns the trust domains that may have connections at an HTTP port. The routes list single callers.
pub(super) fn of_http(routes: Option<&RouteConfig>, trusted: &[String]) -> AdmittedCallers {
    of_domains(routes.and_then(|routes| routes.routes.first()?.permissions.as_ref()), trusted)
}

/// Returns the trust domains that may have connections at a port with these permissions.
pub(super) fn of_domains(permissions: Option<&RbacPlan>, trusted: &[String]) -> AdmittedCallers {
    let allowed: Option<CallerSet> = permissions.map(|permissions| callers(&permissions.allow).collect());
    let is_allowed = |domain: &CallerMatcher| allowed.as_ref().is_none_or(|allowed| allowed.overlaps(domain));
    let (allowed, tolerated): (Vec<_>, Vec<_>) = trusted.iter().map(|prefix| CallerMatcher::under(prefix)).partition(is_allowed);
    AdmittedCallers {
        allowed: allowed.into_iter().collect(),
        tolerated: tolerated.into_iter().collect(),
        ..AdmittedCallers::default()
    }
}

/// Returns the denied callers. A denial for all zones counts once for each trust domain.
fn denied(permissions: &RbacPlan, allowed: &CallerSet, trusted: &[String]) -> CallerSet {
    let in_each_domain = |caller: CallerMatcher| match caller.id.strip_prefix(ANY_DOMAIN) {
        None => vec![caller],
        Some(path) => Vec::from_iter(trusted.iter().map(|domain| CallerMatcher {
            id: format!("{}{path}", domain.trim_end_matches('/')),
            ..caller.clone()
        })),
    };
    let revoked = super::revocation::denials(permissions, allowed, trusted);
    callers(&permissions.deny).flat_map(in_each_domain).chain(revoked).collect()
}

fn callers(lists: &[RbacRule]) -> impl Iterator<Item = CallerMatcher> {
    let caller = |entry @ PermissionMatch { spiffe_id, sni, .. }: &PermissionMatch| CallerMatcher {
        id: spiffe_id.as_ref().map(|id| id.value.clone()).unwrap_or_default(),
        is_prefix: spiffe_id.as_ref().is_none_or(|id| id.kind == SpiffeIdMatchType::Prefix),
        workload: entry.workload.clone(),
        sni: sni.as_ref().map(|sni| sni.value.clone()),
        request: entry.names_requests().then(|| entry.requests()),
    };
    lists.iter().flat_map(|list| &list.matches).map(caller)
}
