//! MeshTrafficPermission: who may call an inbound. Source: Kuma, `pkg/plugins/policies/meshtrafficpermission`.

use ursa_model::Kind;
use ursa_policy::{
    InboundRules,
    access::{PermissionList, PermissionLists},
};

use super::{
    Effect, Inbound,
    guard::{Built, Guard, Refusal},
};
use crate::{
    encode,
    plan::{
        FilterExtension,
        listener::ConnectionHandler,
        permission::{RbacPlan, RbacRule},
    },
};

/// Name of the RBAC filter that applies deny rules to plaintext callers, which have no identity. It differs from Envoy's usual RBAC filter
/// name, so that per-route permissions do not replace this filter's rules.
const DENIALS: &str = "envoy.filters.http.rbac.denials";

pub(super) struct TrafficPermissions;

impl Effect for TrafficPermissions {
    fn kind(&self) -> Kind {
        Kind::MeshTrafficPermission
    }

    /// Adds the permissions to an inbound. HTTP permissions go into the routes, which apply to the next request of an open connection.
    /// TCP permissions go into the chain's filters.
    fn inbound(&self, _: &InboundRules, inbound: &mut Inbound) {
        if !inbound.access.accepts.include_certified() {
            return;
        }
        let permissions = RbacPlan::from(inbound.access.for_certified());
        for (_, route) in inbound.routes() {
            route.permissions = Some(permissions.clone());
        }
        match &mut inbound.chain.handler {
            ConnectionHandler::Http(http) if permissions.look_at_paths() => http.protect_paths(),
            ConnectionHandler::Http(_) => {}
            ConnectionHandler::Tcp(tcp) => tcp.permissions = Some(permissions),
        }
    }
}

/// Builds the guard that applies the deny entries with a method or path to plaintext callers. These callers have no identity, so the
/// per-route permissions do not cover them. `title` names the inbound in warnings.
pub(crate) fn guard(title: &str, inbound: &Inbound) -> Built {
    let access = &inbound.access;
    let mut guard = Guard::default();
    if !access.is_http {
        let PermissionLists { deny, allow, .. } = &access.lists;
        let effects = match access.accepts.include_certified() {
            true => vec![(allow, "allows nothing"), (deny, "denies every connection of its callers")],
            false => vec![(deny, "denies nothing")],
        };
        for (lists, effect) in effects {
            let lists = lists.iter().filter(|list| list.matches.iter().any(|entry| entry.names_requests()));
            let warning =
                |list: &PermissionList| format!("{title} is not HTTP, so an entry of {} with a path or method {effect}", list.policy);
            guard.warnings.extend(lists.map(warning));
        }
    }
    let lists = access.for_plain_text();
    let Some((policy, _)) = lists.denials().next() else {
        return Ok(guard);
    };
    if !access.is_http {
        return Err(Refusal::NotHttp(format!(
            "the denial by {policy} of a path or method to callers without a certificate"
        )));
    }
    let denials = RbacPlan::from(lists);
    guard.reads_paths = denials.look_at_paths();
    guard.filters.push(FilterExtension::new(DENIALS, denials, encode::denials));
    Ok(guard)
}

impl From<PermissionLists> for RbacPlan {
    fn from(
        PermissionLists {
            deny,
            allow,
            shadow_deny,
            audit,
        }: PermissionLists,
    ) -> Self {
        let rule = |PermissionList { policy, matches }| RbacRule {
            policy: policy.to_string(),
            matches,
        };
        let [deny, allow, shadow_deny, audit] = [deny, allow, shadow_deny, audit].map(|lists| lists.into_iter().map(rule).collect());
        Self {
            deny,
            allow,
            shadow_deny,
            audit,
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests;
