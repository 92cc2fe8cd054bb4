//! Finds the ports that a guard selects but cannot protect, because they are not HTTP. A guard is a MeshJWT, an `externalAuth`, or the denial of
//! a path or method. Such a port refuses every connection, unless its zone runs Kuma or 0.7.
//! Source of the proxies' behaviour: `zone-cp/envoy/src/guard.rs`.

use std::{cell::OnceCell, collections::BTreeSet};

use serde::Deserialize;
use serde_json::Value;
use ursa_model::{
    Kind, Resource,
    kind::{
        dataplane::{Dataplane, DataplaneInbound, ListenerType, NO_SERVICE_PORT},
        mesh_external_service::EGRESS_ZONE,
        mesh_gateway::GatewayProtocol,
        mesh_jwt::JwtConf,
    },
};
use ursa_policy::{ParsedPolicy, ParsedResource, access::PermissionLists, selects};

use super::{
    access::AccessPolicies,
    identities::has_identity,
    survey::{MeshCheckCache, Proxy, is_known_in},
};
use crate::{CheckFinding, CheckStatus, listed};

/// A place where a proxy accepts connections.
pub(crate) struct Port<'a> {
    pub(crate) proxy: &'a ParsedResource<Dataplane>,
    /// The name by which a policy's `sectionName` selects the port.
    pub(crate) section: String,
    pub(crate) entrance: Entrance<'a>,
}

/// The kind of a [`Port`].
#[derive(Clone, Copy)]
pub(crate) enum Entrance<'a> {
    Inbound(&'a DataplaneInbound),
    /// A listener of this MeshGateway.
    Gateway(&'a Resource),
    /// An egress listener, for calls to this MeshExternalService.
    Egress(&'a Resource),
}

/// Whether a proxy handles a port with this protocol as HTTP.
pub(crate) fn is_http(protocol: &str) -> bool {
    matches!(protocol, "http" | "http2" | "grpc")
}

/// Whether a merged MeshJWT asks for tokens. `providers: []` switches it off.
pub(crate) fn checks_tokens(conf: &JwtConf) -> bool {
    conf.providers
        .as_ref()
        .map_or(conf.requirements.is_some(), |providers| !providers.is_empty())
}

impl<'a> Port<'a> {
    /// Returns the inbounds of a proxy that have a listener.
    pub(super) fn inbounds(proxy: &'a ParsedResource<Dataplane>) -> impl Iterator<Item = (Self, &'a DataplaneInbound)> {
        let inbounds = proxy
            .spec
            .networking
            .inbound
            .iter()
            .filter(|inbound| inbound.port != NO_SERVICE_PORT);
        inbounds.map(move |inbound| {
            let (section, entrance) = (inbound.section(), Entrance::Inbound(inbound));
            (Self { proxy, section, entrance }, inbound)
        })
    }

    /// Returns the ports of a proxy that are not HTTP.
    fn not_http(proxy: &'a ParsedResource<Dataplane>, survey: &'a MeshCheckCache) -> Vec<Self> {
        let is_unlisted = |inbound: &DataplaneInbound| inbound.is_ignored() && ursa_model::service_labels::is_pod(&proxy.resource);
        let inbounds = Self::inbounds(proxy).filter(|(_, inbound)| !is_http(inbound.protocol()) && !is_unlisted(inbound));
        let mut ports: Vec<Self> = inbounds.map(|(port, _)| port).collect();
        let mut add = |section: String, entrance| ports.push(Self { proxy, section, entrance });
        let networking = &proxy.spec.networking;
        if networking.gateway.is_some()
            && let Some((policy, gateway)) = survey.gateways().iter().rev().find(|(gateway, _)| applies_to(gateway, proxy))
        {
            let listeners = gateway.listeners.iter();
            for listener in listeners.filter(|listener| !matches!(listener.protocol, GatewayProtocol::Http | GatewayProtocol::Https)) {
                add(listener.name.clone(), Entrance::Gateway(&policy.resource));
            }
        }
        let zone = proxy.resource.zone().unwrap_or_default();
        for listener in networking
            .listeners
            .iter()
            .filter(|listener| listener.kind == ListenerType::ZoneEgress)
        {
            for service in survey.external_services() {
                let is_here = is_known_in(&service.resource, zone) && service.resource.label(EGRESS_ZONE).is_none_or(|own| own == zone);
                if is_here && !is_http(&service.spec.matching.protocol) {
                    add(listener.section(), Entrance::Egress(&service.resource));
                }
            }
        }
        ports
    }

    /// Whether MeshJWTs apply to the port. An egress ignores them, because its callers are workloads.
    pub(crate) fn takes_tokens(&self) -> bool {
        !matches!(self.entrance, Entrance::Egress(_))
    }

    /// Whether no caller of the port has a certificate.
    pub(crate) fn lacks_identity(&self, survey: &MeshCheckCache) -> bool {
        let (resource, parsed) = (self.proxy.resource.clone(), OnceCell::new());
        matches!(self.entrance, Entrance::Gateway(_)) || !has_identity(survey.identities(), &Proxy { resource, parsed })
    }

    pub(super) fn is_selected_by(&self, policy: &ParsedPolicy) -> bool {
        let selected = selects(&policy.resource, policy.target.as_ref(), self.proxy).unwrap_or_default();
        selected.sections.contains(&self.section) || (selected.whole && policy.includes(&self.section))
    }

    /// Returns the port's name for messages. The proxies of one workload share it.
    pub(crate) fn title(&self, survey: &MeshCheckCache) -> String {
        let (section, proxy) = (&self.section, &self.proxy.resource);
        let workload = survey.placed(proxy.reported_workload(), proxy);
        match self.entrance {
            Entrance::Inbound(inbound) if inbound.name.is_empty() => format!("port {section} of {workload}"),
            Entrance::Inbound(inbound) => format!("port {} ({section}) of {workload}", inbound.port),
            Entrance::Gateway(gateway) => format!("listener {section} of MeshGateway {}", survey.title(gateway)),
            Entrance::Egress(service) => format!("MeshExternalService {} at the egress {workload}", service.display_name()),
        }
    }
}

pub(super) fn applies_to(policy: &ParsedPolicy, proxy: &ParsedResource<Dataplane>) -> bool {
    selects(&policy.resource, policy.target.as_ref(), proxy).is_ok_and(|selected| !selected.is_empty())
}

/// Returns the ports that a policy selects and that are not HTTP.
pub(super) fn selected_not_http<'a>(policy: &ParsedPolicy, survey: &'a MeshCheckCache) -> Vec<Port<'a>> {
    let proxies = survey.candidates(policy).into_iter().filter_map(Proxy::parsed);
    let ports = proxies.flat_map(|proxy| Port::not_http(proxy, survey));
    ports.filter(|port| port.is_selected_by(policy)).collect()
}

/// Returns the finding for the ports at which a MeshJWT cannot check tokens.
pub(super) fn without_token_check(policy: &ParsedPolicy, survey: &MeshCheckCache) -> Option<CheckFinding> {
    survey.unguarded("spec.rules", &unchecked_by_jwt(policy, survey)?)
}

/// Returns whether a rule of a MeshJWT switches the check of tokens on or off.
pub(super) fn has_providers(conf: &Value) -> Option<bool> {
    Some(!conf.get("providers")?.as_array()?.is_empty())
}

/// Returns the ports at which a MeshJWT cannot check tokens, or `None` if it asks for no token.
pub(super) fn unchecked_by_jwt<'a>(policy: &ParsedPolicy, survey: &'a MeshCheckCache) -> Option<Vec<Port<'a>>> {
    let mut confs = policy.rules.iter().filter_map(|rule| JwtConf::deserialize(&*rule.conf).ok());
    confs.find(checks_tokens)?;
    let mut ports = selected_not_http(policy, survey);
    ports.retain(Port::takes_tokens);
    if !ports.is_empty() {
        let is_off = survey.switched_off(policy, has_providers);
        ports.retain(|port| !is_off(port));
    }
    Some(ports)
}

/// Returns the finding for the ports at which a MeshTrafficPermission cannot deny a path or method to callers without a certificate.
pub(super) fn without_denial(policy: &ParsedPolicy, survey: &MeshCheckCache) -> Option<CheckFinding> {
    let ports = unchecked_by_denial(policy, survey)?;
    survey.unguarded("spec.rules, which denies a path or method to every caller,", &ports)
}

/// Returns the ports of [`without_denial`], or `None` if the permission has no such denial.
pub(super) fn unchecked_by_denial<'a>(policy: &ParsedPolicy, survey: &'a MeshCheckCache) -> Option<Vec<Port<'a>>> {
    PermissionLists::denials_of_policy(policy).denials_of_everybody().denials().next()?;
    let modes = AccessPolicies::new(survey, &[Kind::MeshTLS], None);
    let mut ports = selected_not_http(policy, survey);
    ports.retain(|port| port.lacks_identity(survey) || matches!(port.entrance, Entrance::Inbound(_)) && modes.is_permissive(port));
    Some(ports)
}

impl MeshCheckCache {
    /// Whether a port refuses every connection if it cannot run a guard.
    pub(crate) fn closes(&self, port: &Port<'_>) -> bool {
        port.proxy.resource.zone().is_none_or(|zone| !self.open_zones().contains(zone))
    }

    /// Returns the finding for ports that `guard` selects and that are not HTTP. If some of them stay open, it names only those. Returns `None`
    /// if there are no ports.
    pub(crate) fn unguarded(&self, guard: &str, ports: &[Port<'_>]) -> Option<CheckFinding> {
        let is_closed = ports.iter().all(|port| self.closes(port));
        let named = ports.iter().filter(|port| self.closes(port) == is_closed);
        let titles: BTreeSet<String> = named.map(|port| port.title(self)).collect();
        let (are, refuse, pass) = match titles.len() {
            0 => return None,
            1 => ("is", "it refuses", "it lets"),
            _ => ("are", "they refuse", "they let"),
        };
        let cause = format!("{guard} cannot check {}, which {are} not HTTP", listed(&titles));
        let advice = "If a port speaks HTTP, declare its protocol: `appProtocol` of the Service's port, or `protocol` in the Dataplane or the \
                      MeshExternalService. Otherwise narrow the policy with `targetRef.sectionName` or `targetRef.labels`";
        if is_closed {
            return Some(CheckFinding::new(
                CheckStatus::Warning,
                format!("{cause}, so {refuse} every connection"),
                advice,
            ));
        }
        Some(CheckFinding::new(
            CheckStatus::Failed,
            format!("{cause}, so {pass} connections pass unchecked"),
            format!("{advice}. To make such ports refuse connections, upgrade their zone"),
        ))
    }
}
