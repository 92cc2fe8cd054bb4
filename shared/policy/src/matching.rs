//! Finds and merges the policies of a mesh that apply to one proxy. Source: Kuma, `pkg/plugins/policies/core/matchers/dataplane.go`.

use std::{collections::BTreeMap, sync::Arc};

use serde::Serialize;
use ursa_model::{
    Kind,
    kind::{ALL, dataplane::Dataplane, mesh_gateway::MeshGateway},
};

use crate::{
    destinations::DestinationIndex,
    inbound::InboundRules,
    outbound::{self, OutboundResourceRules, Resolver},
    parsed::ParsedResource,
    policy::{ParsedPolicy, PolicyIndex},
    proxy::ProxyWideRule,
    select::{SelectedProxySections, is_shadow, selects},
    shared::MergedRuleCache,
};

/// The merged policies that apply to one proxy.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ProxyPolicies {
    /// The inbound rules, by section name and then by policy kind. Every inbound and listener has an entry. Each entry contains every
    /// policy kind that supports the `rules` field.
    pub inbound: BTreeMap<String, BTreeMap<Kind, Arc<InboundRules>>>,
    /// The rules of each MeshTLS that names no section. They also apply to the ports that have no inbound.
    #[serde(skip)]
    pub tls_of_all_ports: Arc<InboundRules>,
    /// The paths that the annotations of a Pod open for scrapes, each with the section name of its inbound.
    #[serde(skip)]
    pub scraped_paths: Vec<(String, String)>,
    /// The outbound rules, by policy kind. Every kind that supports the `to` field has an entry. Within an entry, the key of a destination
    /// is the service's KRI with the port as its section, and the key of a route is the route policy's KRI.
    pub outbound: BTreeMap<Kind, Arc<OutboundResourceRules>>,
    /// The configuration for the proxy as a whole, by kind of policy. Kinds without any have no entry.
    pub proxy: BTreeMap<Kind, ProxyWideRule>,
    /// The MeshGateway that this proxy implements. Each of its listeners has an entry in the `inbound` field.
    #[serde(skip)]
    pub gateway: Option<ParsedResource<MeshGateway>>,
    /// Whether one of the policies may make Envoy read the labels of the endpoints that it calls.
    #[serde(skip)]
    pub reads_endpoint_labels: bool,
    /// Policies that could not be used, and why; to be shown to the operator.
    pub warnings: Vec<String>,
}

/// Whether to include shadow policies, which only preview their effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShadowPolicyMode {
    Ignored,
    Included,
}

/// Merges the policies that apply to a proxy in the mesh named `mesh`. Ignores shadow policies.
pub fn match_proxy(
    policies: &PolicyIndex,
    destinations: &DestinationIndex,
    dataplane: &ParsedResource<Dataplane>,
    mesh: &str,
) -> ProxyPolicies {
    match_proxy_with(policies, destinations, dataplane, mesh, ShadowPolicyMode::Ignored)
}

/// Like [`match_proxy`], but can include shadow policies, for inspection.
pub fn match_proxy_with(
    policies: &PolicyIndex,
    destinations: &DestinationIndex,
    dataplane: &ParsedResource<Dataplane>,
    mesh: &str,
    shadow: ShadowPolicyMode,
) -> ProxyPolicies {
    let mesh = PolicyMatchingContext {
        name: mesh,
        policies,
        destinations,
        shared: &MergedRuleCache::default(),
    };
    mesh.matched(dataplane, shadow)
}

/// The inputs of policy matching for one mesh. Use it to match many proxies with a shared cache.
#[derive(Clone, Copy, Debug)]
pub struct PolicyMatchingContext<'a> {
    pub name: &'a str,
    pub policies: &'a PolicyIndex,
    pub destinations: &'a DestinationIndex,
    /// The cache of merged rules. It must belong to these policies and destinations.
    pub shared: &'a MergedRuleCache,
}

impl PolicyMatchingContext<'_> {
    /// Merges the policies that apply to a proxy.
    pub fn matched(&self, dataplane: &ParsedResource<Dataplane>, shadow: ShadowPolicyMode) -> ProxyPolicies {
        let net = &dataplane.spec.networking;
        let inbounds = net.inbound.iter().map(|i| i.section());
        let mut warnings = Vec::new();
        let gateway = self.gateway(dataplane, shadow, &mut warnings);
        let of_gateway = gateway.iter().flat_map(|gateway| &gateway.spec.listeners).map(|l| l.name.clone());
        let sections = inbounds.chain(net.listeners.iter().map(|l| l.section())).chain(of_gateway);
        let mut matched = ProxyPolicies {
            inbound: sections.map(|section| (section, BTreeMap::new())).collect(),
            tls_of_all_ports: Arc::default(),
            scraped_paths: crate::access::scraped_paths(dataplane),
            outbound: BTreeMap::new(),
            proxy: BTreeMap::new(),
            gateway,
            reads_endpoint_labels: false,
            warnings,
        };
        let resolver = Resolver {
            mesh: self.name,
            destinations: self.destinations,
            policies: self.policies,
        };
        for (kind, info) in ALL.iter().filter_map(|kind| Some((*kind, kind.descriptor().policy?))) {
            let mut selected = self.selected(kind, dataplane, shadow, &mut matched.warnings);
            if kind == Kind::MeshTrafficPermission {
                selected.extend(self.routed_denials(dataplane));
            }
            matched.reads_endpoint_labels |= selected.iter().any(|((_, policy), _)| policy.reads_endpoint_labels);
            if info.rules {
                for (section, rules) in &mut matched.inbound {
                    // A gateway's Dataplane does not list its listeners, so `s.sections` cannot contain them and `s.whole` is set instead.
                    // In that case, compare the listener's name with the section name in the policy's target.
                    let is_about = |policy: &ParsedPolicy, s: &SelectedProxySections| {
                        s.sections.contains(section) || (s.whole && policy.includes(section))
                    };
                    let about = selected.iter().filter(|((_, policy), s)| is_about(policy, s));
                    let about: Vec<_> = about.map(|(policy, _)| *policy).collect();
                    rules.insert(kind, self.shared.inbound(kind, &about));
                }
            }
            if kind == Kind::MeshTLS {
                let about = selected.iter().map(|(policy, _)| *policy).filter(|(_, policy)| policy.includes(""));
                matched.tls_of_all_ports = self.shared.inbound(kind, &Vec::from_iter(about));
            }
            if info.to {
                let about: Vec<_> = selected.iter().map(|(policy, _)| *policy).collect();
                let build = || outbound::build(kind, about.iter().map(|(_, policy)| *policy), &resolver);
                matched.outbound.insert(kind, self.shared.outbound(kind, &about, build));
            }
            if info.proxy {
                let rule = ProxyWideRule::new(selected.iter().map(|((_, policy), _)| *policy));
                matched.proxy.extend(rule.map(|rule| (kind, rule)));
            }
        }
        matched
    }

    /// Yields the denials that routes extend to a proxy. Their indexes follow those of the stored permissions.
    fn routed_denials(&self, dataplane: &ParsedResource<Dataplane>) -> impl Iterator<Item = ((u32, &ParsedPolicy), SelectedProxySections)> {
        let all = (0..).skip(self.policies.of(Kind::MeshTrafficPermission).len());
        let all = all.zip(self.shared.routed_denials(self.policies, self.destinations).iter());
        all.filter_map(move |(index, denial)| {
            let sections = denial.sections(dataplane).collect();
            let selected = SelectedProxySections { sections, whole: false };
            (!selected.is_empty()).then_some(((index, &denial.policy), selected))
        })
    }

    /// Returns the MeshGateway with the highest precedence among those that select the proxy.
    fn gateway(
        &self,
        dataplane: &ParsedResource<Dataplane>,
        shadow: ShadowPolicyMode,
        warnings: &mut Vec<String>,
    ) -> Option<ParsedResource<MeshGateway>> {
        let mut all = self.selected(Kind::MeshGateway, dataplane, shadow, warnings);
        let ((_, chosen), _) = all.pop()?;
        let name = chosen.resource.display_name();
        if dataplane.spec.networking.gateway.is_none() {
            warnings.push(format!(
                "MeshGateway {name} has no effect on it: its Dataplane needs networking.gateway"
            ));
            return None;
        }
        for ((_, other), _) in all {
            let other = other.resource.display_name();
            warnings.push(format!(
                "MeshGateway {other} has no effect on it: MeshGateway {name} selects it too"
            ));
        }
        ParsedResource::parse(chosen.resource.clone()).ok()
    }

    /// The merged configuration of one kind for a proxy as a whole.
    pub fn of_proxy(&self, kind: Kind, dataplane: &ParsedResource<Dataplane>) -> Option<ProxyWideRule> {
        let selected = self.selected(kind, dataplane, ShadowPolicyMode::Ignored, &mut Vec::new());
        ProxyWideRule::new(selected.iter().map(|((_, policy), _)| *policy))
    }

    /// The policies of a kind that apply to a proxy, with their indexes, in rising precedence.
    fn selected(
        &self,
        kind: Kind,
        dataplane: &ParsedResource<Dataplane>,
        shadow: ShadowPolicyMode,
        warnings: &mut Vec<String>,
    ) -> Vec<((u32, &ParsedPolicy), SelectedProxySections)> {
        let mut selected = Vec::new();
        for (place, policy) in self.shared.candidates(self.policies, kind, &dataplane.resource) {
            if shadow == ShadowPolicyMode::Ignored && is_shadow(&policy.resource) {
                continue;
            }
            match selects(&policy.resource, policy.target.as_ref(), dataplane) {
                Ok(s) if s.is_empty() => {}
                Ok(s) => selected.push(((place, policy), s)),
                Err(err) => warnings.push(format!("{}: {err}", policy.resource.key)),
            }
        }
        selected
    }
}

#[cfg(test)]
mod tests;
