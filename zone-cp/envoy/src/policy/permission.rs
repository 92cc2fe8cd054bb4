//! MeshTrafficPermission: who may call an inbound. Source: Kuma, `pkg/plugins/policies/meshtrafficpermission`.

use ursa_model::{
    Kind,
    kind::{
        caller::{SpiffeIdMatch, SpiffeIdMatchType},
        mesh_traffic_permission::{PermissionConf, PermissionMatch},
    },
};
use ursa_policy::InboundRules;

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
    fn inbound(&self, rules: &InboundRules, inbound: &mut Inbound) {
        // Without TLS the caller has no identity to check.
        if inbound.chain.tls.is_none() {
            return;
        }
        let mut permissions = RbacPlan::of(rules, inbound);
        for (_, route) in inbound.routes() {
            route.permissions = Some(permissions.clone());
        }
        match &mut inbound.chain.handler {
            ConnectionHandler::Http(http) if permissions.look_at_paths() => http.protect_paths(),
            ConnectionHandler::Http(_) => {}
            ConnectionHandler::Tcp(tcp) => {
                permissions.ignore_requests();
                tcp.permissions = Some(permissions);
            }
        }
    }
}

/// Builds the guard that applies the deny entries with a method or path to plaintext callers. These callers have no identity, so the
/// per-route permissions do not cover them. `title` names the inbound in warnings.
pub(crate) fn guard(rules: &InboundRules, title: &str, inbound: &Inbound) -> Built {
    let (has_identity, is_http) = (inbound.chain.tls.is_some(), inbound.protocol.is_some());
    let takes_plaintext = !has_identity || inbound.is_open;
    let mut guard = Guard::default();
    if is_http && !takes_plaintext {
        return Ok(guard);
    }
    let RbacPlan { mut deny, allow, .. } = RbacPlan::of(rules, inbound);
    if !is_http {
        let effects = match has_identity {
            true => vec![(&allow, "allows nothing"), (&deny, "denies every connection of its callers")],
            false => vec![(&deny, "denies nothing")],
        };
        for (lists, effect) in effects {
            let lists = lists.iter().filter(|list| list.matches.iter().any(PermissionMatch::names_requests));
            let warning = |list: &RbacRule| format!("{title} is not HTTP, so an entry of {} with a path or method {effect}", list.policy);
            guard.warnings.extend(lists.map(warning));
        }
    }
    retain(&mut deny, |entry| !entry.names_callers());
    let Some(first) = deny.first().filter(|_| takes_plaintext) else {
        return Ok(guard);
    };
    if !is_http {
        let policy = &first.policy;
        return Err(Refusal::NotHttp(format!(
            "the denial by {policy} of a path or method to callers without a certificate"
        )));
    }
    let denials = RbacPlan {
        deny,
        ..RbacPlan::default()
    };
    guard.reads_paths = denials.look_at_paths();
    guard.filters.push(FilterExtension::new(DENIALS, denials, encode::denials));
    Ok(guard)
}

/// Keeps the entries for which `keep` is true, and the lists that still have one.
fn retain(lists: &mut Vec<RbacRule>, keep: impl Fn(&PermissionMatch) -> bool) {
    lists.iter_mut().for_each(|list| list.matches.retain(&keep));
    lists.retain(|list| !list.matches.is_empty());
}

impl RbacPlan {
    /// Builds the allow and deny lists for an inbound. At a zone egress, each filter chain serves one SNI, so entries that match other SNIs
    /// are left out.
    fn of(rules: &InboundRules, inbound: &Inbound) -> Self {
        let mut all = Self::new(rules);
        if let Some(sni) = &inbound.sni {
            for lists in [&mut all.deny, &mut all.allow, &mut all.shadow_deny] {
                retain(lists, |entry| entry.sni.as_ref().is_none_or(|asked| asked.value == *sni));
            }
        }
        all
    }

    /// Builds the lists from an inbound's rules, in order.
    fn new(rules: &InboundRules) -> Self {
        let mut out = Self::default();
        for rule in rules.iter() {
            let Some(conf) = rule.conf::<PermissionConf>() else { continue };
            let mut add = |list: fn(&mut Self) -> &mut Vec<RbacRule>, matches: Vec<&PermissionMatch>| {
                // Skip empty matches, which match nobody. Validation refuses them, and Envoy would
                // reject the predicate.
                let matches: Vec<PermissionMatch> = matches.into_iter().filter(|m| !m.is_empty()).cloned().collect();
                if !matches.is_empty() {
                    list(&mut out).push(RbacRule {
                        policy: rule.origin.policy.to_string(),
                        matches,
                    });
                }
            };
            add(|p| &mut p.deny, conf.deny.iter().collect());
            add(|p| &mut p.allow, conf.allow.iter().chain(&conf.allow_with_shadow_deny).collect());
            add(|p| &mut p.shadow_deny, conf.allow_with_shadow_deny.iter().collect());
        }
        out
    }

    /// Adapts the lists to a TCP port, where the proxy cannot see requests. An allow entry with a
    /// method or path is dropped. A deny entry with a method or path denies all connections of its
    /// callers.
    fn ignore_requests(&mut self) {
        for lists in [&mut self.allow, &mut self.shadow_deny] {
            retain(lists, |entry| !entry.names_requests());
        }
        for entry in self.deny.iter_mut().flat_map(|list| &mut list.matches) {
            (entry.method, entry.path, entry.grpc) = (None, None, None);
            if entry.is_empty() {
                entry.spiffe_id = Some(SpiffeIdMatch {
                    kind: SpiffeIdMatchType::Prefix,
                    value: "spiffe://".into(),
                });
            }
        }
    }
}

#[cfg(test)]
mod tests;
