//! MeshTrafficPermission: who may call an inbound. Source: Kuma, `pkg/plugins/policies/meshtrafficpermission`.

use ursa_model::{
    Kind,
    kind::{caller::Match, mesh_traffic_permission::RuleConf},
};
use ursa_policy::InboundRules;

use super::{Effect, Inbound};
use crate::plan::{
    listener::Handler,
    permission::{Permission, Permissions},
};

pub(super) struct TrafficPermissions;

impl Effect for TrafficPermissions {
    fn kind(&self) -> Kind {
        Kind::MeshTrafficPermission
    }

    /// HTTP permissions are in the routes, which change without closing a connection; TCP permissions can only be in the listener.
    fn inbound(&self, rules: &InboundRules, inbound: &mut Inbound) {
        // Without TLS the caller has no identity to check.
        if inbound.chain.tls.is_none() {
            return;
        }
        let mut permissions = Permissions::new(rules);
        if let Some(sni) = &inbound.sni {
            permissions.leave_out_others_than(sni);
        }
        for (_, route) in inbound.routes() {
            route.permissions = Some(permissions.clone());
        }
        if let Handler::Tcp(tcp) = &mut inbound.chain.handler {
            tcp.permissions = Some(permissions);
        }
    }
}

impl Permissions {
    /// Builds the lists from an inbound's rules, in order.
    fn new(rules: &InboundRules) -> Self {
        let mut out = Self::default();
        for rule in rules.iter() {
            let Some(conf) = rule.conf::<RuleConf>() else { continue };
            let mut add = |list: fn(&mut Self) -> &mut Vec<Permission>, matches: Vec<&Match>| {
                // An empty match names nobody; validation refuses it, and Envoy would refuse the predicate.
                let matches: Vec<Match> = matches.into_iter().filter(|m| !m.is_empty()).cloned().collect();
                if !matches.is_empty() {
                    list(&mut out).push(Permission {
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

    /// Forgets what is about callers that ask for another SNI: an egress has many ways out, and a permission for one of them is not needed in the
    /// others.
    fn leave_out_others_than(&mut self, sni: &str) {
        for list in [&mut self.deny, &mut self.allow, &mut self.shadow_deny] {
            for permission in list.iter_mut() {
                permission.matches.retain(|m| m.sni.as_ref().is_none_or(|asked| asked.value == sni));
            }
            list.retain(|permission| !permission.matches.is_empty());
        }
    }
}

#[cfg(test)]
mod tests;
