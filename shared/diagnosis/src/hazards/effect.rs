//! Finds the policies that have no effect: they select no proxy, or they need HTTP where no port has it.
//!
//! A policy is often written before its proxies start. So its status always says that it selects none, but a write never does, and
//! `ursactl check` only if the policy should keep callers out.

use std::{collections::BTreeSet, sync::Arc};

use serde_json::Value;
use ursa_model::{
    Kind, Resource,
    kind::common::{TargetRef, selected},
    labels::{DISPLAY_NAME, K8S_NAMESPACE},
};
use ursa_policy::{
    ParsedPolicy,
    select::{PolicyRole, is_shadow},
};

use super::{
    MAX_FINDINGS,
    ports::{Port, applies_to, is_http},
    survey::{MeshCheckCache, Proxy, namespace},
};
use crate::{CheckFinding, CheckStatus, listed};

/// The kinds whose settings can all be about HTTP. Guards have findings of their own.
pub(super) const OF_HTTP: [Kind; 5] = [
    Kind::MeshHTTPRoute,
    Kind::MeshFaultInjection,
    Kind::MeshRateLimit,
    Kind::MeshRetry,
    Kind::MeshTimeout,
];

/// Parses a policy that is in force. Returns `None` for a shadow policy, and for a resource that is no policy.
pub(super) fn active(resource: &Resource) -> Option<ParsedPolicy> {
    let is_active = resource.kind().descriptor().policy.is_some() && !is_shadow(resource);
    is_active.then(|| ParsedPolicy::parse(Arc::new(resource.clone())).ok())?
}

impl MeshCheckCache {
    /// Returns the Dataplanes that a policy selects. Returns `None` for a shadow policy, and for a resource that is no policy.
    pub fn selected_by(&self, resource: &Resource) -> Option<Vec<&Resource>> {
        let policy = active(resource)?;
        let needs_spec = policy
            .target
            .as_ref()
            .is_some_and(|target| target.section_name.is_some() || !target.proxy_types.is_empty());
        let is_selected = |proxy: &&Proxy| !needs_spec || proxy.parsed().is_some_and(|proxy| applies_to(&policy, proxy));
        Some(
            self.candidates(&policy)
                .into_iter()
                .filter(is_selected)
                .map(|proxy| &*proxy.resource)
                .collect(),
        )
    }

    /// Returns why a policy selects none of the mesh's proxies. A zone does not judge a policy that other zones apply too.
    pub fn selects_nothing(&self, resource: &Resource) -> Option<CheckFinding> {
        let (policy, role) = (active(resource)?, PolicyRole::of(resource));
        let home = namespace(resource).filter(|_| matches!(role, PolicyRole::Consumer | PolicyRole::WorkloadOwner));
        let labels = policy.target.as_ref().and_then(|target| target.labels.as_ref());
        let section = policy.target.as_ref().and_then(|target| target.section_name.as_deref());
        let is_narrow = home.is_some() || labels.is_some() || section.is_some();
        if !is_narrow || !self.knows_proxies_of(resource) || self.proxies().is_empty() || !self.selected_by(resource)?.is_empty() {
            return None;
        }
        let mut wanted = labels.map_or_else(|| "Dataplane".to_owned(), |labels| selected("Dataplane", labels));
        wanted.extend(section.map(|section| format!(" with a port named {section}")));
        wanted.extend(home.map(|home| format!(" in namespace {home}")));
        let message = format!("spec.targetRef selects no proxy: there is no {wanted}");
        Some(CheckFinding::new(
            CheckStatus::Warning,
            message,
            "Correct the policy, or start the workload",
        ))
    }

    fn knows_proxies_of(&self, policy: &Resource) -> bool {
        self.catalog.role == ursa_state::ControlPlaneRole::Global
            || (policy.zone().is_some() && PolicyRole::of(policy) != PolicyRole::Producer)
    }
}

/// Returns the finding for a policy that should keep callers out, and selects no proxy. A service that is scaled to zero is no mistake.
pub(super) fn of_idle_guard(resource: &Resource, survey: &MeshCheckCache) -> Option<CheckFinding> {
    let policy = active(resource)?;
    let refuses = |conf: &Value| {
        ["/deny/0", "/externalAuth", "/providers/0"]
            .iter()
            .any(|path| conf.pointer(path).is_some())
    };
    policy.rules.iter().find(|rule| refuses(&rule.conf))?;
    let finding = survey.selects_nothing(resource)?;
    let wanted = policy.target.as_ref().and_then(|target| target.labels.as_ref());
    let home = namespace(resource).filter(|_| PolicyRole::of(resource) != PolicyRole::System);
    let services = survey.services(Kind::MeshService, None, resource.zone().unwrap_or_default());
    let has_service = services.iter().filter_map(|one| one.service()).any(|service| {
        let selector = service.spec.selector.dataplane_labels.as_ref();
        let has = |(key, value): (&String, &String)| {
            let is_behind = *key == ursa_model::service_labels::behind(service.resource.display_name());
            is_behind || selector.is_some_and(|selector| selector.match_labels.get(key) == Some(value))
        };
        home.is_none_or(|home| namespace(&service.resource) == Some(home)) && wanted.into_iter().flatten().all(has)
    });
    (!has_service || !survey.candidates(&policy).is_empty()).then_some(finding)
}

/// Whether a route has backends of its own. Callers then speak HTTP to its service, whatever the port declares.
fn names_backends(route: &Value) -> bool {
    route["rules"]
        .as_array()
        .into_iter()
        .flatten()
        .any(|rule| rule.pointer("/default/backendRefs/0").is_some())
}

/// Whether a route makes callers speak HTTP to a service.
fn is_routed(service: &Resource, survey: &MeshCheckCache) -> bool {
    let routes = survey.policies(Kind::MeshHTTPRoute);
    let mut items = routes.iter().flat_map(|route| &route.to);
    items.any(|item| item.target.labels.as_ref().is_some_and(|wanted| service.matches_labels(wanted)) && names_backends(&item.conf))
}

/// Whether a rule has settings, and all of them are about HTTP.
fn needs_http(kind: Kind, conf: &Value) -> bool {
    let fields = conf.get("local").unwrap_or(conf).as_object().filter(|fields| !fields.is_empty());
    (kind == Kind::MeshHTTPRoute && !names_backends(conf))
        || fields.is_some_and(|fields| fields.keys().all(|field| field == "http" || field == "grpc"))
}

/// Returns a finding for each part of a policy that needs HTTP, and has only other ports.
pub(super) fn without_http(resource: &Resource, survey: &MeshCheckCache) -> Vec<CheckFinding> {
    let Some(policy) = OF_HTTP.contains(&resource.kind()).then(|| active(resource)).flatten() else {
        return Vec::new();
    };
    let outbound = policy
        .to
        .iter()
        .enumerate()
        .filter(|(_, item)| needs_http(policy.kind(), &item.conf));
    let outbound = outbound.filter_map(|(i, item)| finding(&format!("spec.to[{i}]"), &called_ports(&policy, &item.target, survey)?));
    let mut found = Vec::from_iter(outbound.take(MAX_FINDINGS));
    if !policy.rules.is_empty()
        && policy.rules.iter().all(|rule| needs_http(policy.kind(), &rule.conf))
        && survey.knows_proxies_of(resource)
    {
        found.extend(own_ports(&policy, survey).and_then(|ports| finding("spec.rules", &ports)));
    }
    found
}

/// Ports that are not HTTP, each with its title and its name.
type Ports = BTreeSet<(String, String)>;

/// Returns the ports that a `to` item names, or `None` if one of them is called by HTTP.
fn called_ports(policy: &ParsedPolicy, target: &TargetRef, survey: &MeshCheckCache) -> Option<Ports> {
    let (kind, mut wanted) = (target.kind.kind()?, target.labels.clone()?);
    let home = namespace(&policy.resource).filter(|_| PolicyRole::of(&policy.resource) == PolicyRole::Producer);
    wanted.extend(home.map(|home| (K8S_NAMESPACE.to_owned(), home.to_owned())));
    let section = target.section_name.as_deref().filter(|section| !section.is_empty());
    let services = survey.services(
        kind,
        wanted.get(DISPLAY_NAME).map(String::as_str),
        policy.resource.zone().unwrap_or_default(),
    );
    let mut ports = Ports::new();
    for service in services.with_labels(kind, &wanted) {
        for port in service
            .ports()
            .iter()
            .filter(|port| section.is_none_or(|section| port.section() == section))
        {
            if port.is_http_like() || (policy.kind() != Kind::MeshHTTPRoute && is_routed(service.resource(), survey)) {
                return None;
            }
            ports.insert((
                format!("port {} of {}", port.port, survey.title(service.resource())),
                port.name.clone(),
            ));
        }
    }
    // A gateway calls the backends of its routes by HTTP, whatever their ports declare.
    let mut gateways = survey
        .gateways()
        .iter()
        .flat_map(|(gateway, _)| survey.candidates(gateway))
        .filter_map(Proxy::parsed);
    (policy.kind() == Kind::MeshHTTPRoute || !gateways.any(|proxy| applies_to(policy, proxy))).then_some(ports)
}

/// Returns the ports that a policy selects, or `None` if one of them may take HTTP.
fn own_ports(policy: &ParsedPolicy, survey: &MeshCheckCache) -> Option<Ports> {
    let mut ports = Ports::new();
    for proxy in survey.candidates(policy).into_iter().filter_map(Proxy::parsed) {
        if proxy.spec.networking.gateway.is_some() || !proxy.spec.networking.listeners.is_empty() {
            return None;
        }
        for (port, inbound) in Port::inbounds(proxy).filter(|(port, _)| port.is_selected_by(policy)) {
            if is_http(inbound.protocol()) {
                return None;
            }
            ports.insert((port.title(survey), inbound.name.clone()));
        }
    }
    Some(ports)
}

fn finding(field: &str, ports: &Ports) -> Option<CheckFinding> {
    let titles = listed(ports.iter().map(|(title, _)| title));
    let message = format!("{field} has no effect: it needs HTTP, but the mesh sees only TCP at {titles}");
    let named = ports
        .iter()
        .filter_map(|(_, name)| name.split('-').next())
        .find(|start| is_http(start));
    let (hint, protocol) = named.map_or(("If the port speaks HTTP,", "http"), |protocol| {
        ("The port's name gives no protocol here:", protocol)
    });
    let advice = format!("{hint} set `appProtocol: {protocol}` in the Service, or `protocol: {protocol}` in the Dataplane");
    (!ports.is_empty()).then(|| CheckFinding::new(CheckStatus::Warning, message, advice))
}
