//! Derives from permissions and trust domains which callers may have connections at a filter chain.

use ursa_model::kind::{
    caller::{ANY_DOMAIN, SpiffeIdMatchType},
    mesh_traffic_permission::Access,
};
use ursa_zone_xds::admission::{Admission, Caller, Callers};

use crate::plan::{
    RouteConfig,
    permission::{Permission, Permissions},
};

/// Returns the callers that these permissions let in. `trusted` has the prefixes of the trust domains.
pub(super) fn of_permissions(permissions: &Permissions, trusted: &[String]) -> Admission {
    let domains: Callers = trusted.iter().map(|prefix| Caller::under(prefix)).collect();
    let trusted_part = |caller: Caller| -> Vec<Caller> {
        if domains.around(&caller).next().is_some() {
            return vec![caller];
        }
        let whole_domain = |domain: &Caller| Caller {
            id: domain.id.clone(),
            ..caller.clone()
        };
        domains.below(&caller.id).filter(|_| caller.is_prefix).map(whole_domain).collect()
    };
    Admission {
        allowed: callers(&permissions.allow).flat_map(trusted_part).collect(),
        denied: denied(permissions, trusted),
        tolerated: Callers::default(),
    }
}

/// Returns the trust domains that may have connections at an HTTP port. The routes list single callers, but only since 0.7. This list is
/// the one that a proxy has from earlier releases too.
pub(super) fn of_http(routes: Option<&RouteConfig>, trusted: &[String]) -> Admission {
    let permissions = routes.and_then(|routes| routes.routes.first()?.permissions.as_ref());
    let allowed: Option<Callers> = permissions.map(|permissions| callers(&permissions.allow).collect());
    let is_allowed = |domain: &Caller| allowed.as_ref().is_none_or(|allowed| allowed.overlaps(domain));
    let (allowed, tolerated): (Vec<_>, Vec<_>) = trusted.iter().map(|prefix| Caller::under(prefix)).partition(is_allowed);
    Admission {
        allowed: allowed.into_iter().collect(),
        denied: Callers::default(),
        tolerated: tolerated.into_iter().collect(),
    }
}

/// Returns the denied callers. A denial for all zones counts once for each trust domain.
fn denied(permissions: &Permissions, trusted: &[String]) -> Callers {
    let in_each_domain = |caller: Caller| match caller.id.strip_prefix(ANY_DOMAIN) {
        None => vec![caller],
        Some(path) => Vec::from_iter(trusted.iter().map(|domain| Caller {
            id: format!("{}{path}", domain.trim_end_matches('/')),
            ..caller.clone()
        })),
    };
    callers(&permissions.deny).flat_map(in_each_domain).collect()
}

fn callers(lists: &[Permission]) -> impl Iterator<Item = Caller> {
    let caller = |entry @ Access { spiffe_id, sni, .. }: &Access| Caller {
        id: spiffe_id.as_ref().map(|id| id.value.clone()).unwrap_or_default(),
        is_prefix: spiffe_id.as_ref().is_none_or(|id| id.kind == SpiffeIdMatchType::Prefix),
        sni: sni.as_ref().map(|sni| sni.value.clone()),
        request: entry.names_requests().then(|| entry.requests()),
    };
    lists.iter().flat_map(|list| &list.matches).map(caller)
}
