//! Finds the hazards of external authorization: a service that is missing or ambiguous, and ports that it cannot check. References are resolved by
//! the code that configures the proxies ([`resolve_guard`]), once for each zone that has a selected proxy.

use std::{collections::BTreeSet, sync::Arc};

use serde::Deserialize;
use ursa_model::{
    Kind, Kri, Resource,
    kind::{
        common::{TargetKind, TargetRef, selected},
        external_auth::ExternalAuth,
        mesh_service::is_behind,
    },
    labels::{DISPLAY_NAME, K8S_NAMESPACE},
};
use ursa_policy::{DestinationIndex, ParsedPolicy, UnresolvedAuthService, resolve_guard};

use super::{
    MAX_FINDINGS,
    ports::{self, Entrance, Port},
    survey::{MeshCheckCache, namespace},
};
use crate::{CheckFinding, CheckStatus, listed};

/// One `externalAuth` of a policy.
pub(crate) struct Authorization {
    /// The check's name in messages: the path of its field, or the name of its policy.
    pub(crate) title: String,
    pub(crate) auth: ExternalAuth,
    /// The policy's namespace. Empty outside Kubernetes.
    pub(crate) namespace: String,
    /// For a route, the gateways that the route is attached to.
    pub(crate) gateway: Option<TargetRef>,
}

/// The effect that a reference to an authorization service has on requests.
#[derive(Clone, Copy)]
pub(crate) enum Outcome {
    Checked,
    Unchecked,
    Refused,
}

/// The parts of a MeshTrafficPermission or MeshHTTPRoute that lead to an `externalAuth`. Reading only these skips long lists of callers.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Outline {
    target_ref: Option<TargetRef>,
    #[serde(default)]
    to: Vec<Self>,
    #[serde(default)]
    rules: Vec<Self>,
    default: Option<Box<Self>>,
    filters: Option<Vec<Self>>,
    external_auth: Option<ExternalAuth>,
}

impl Authorization {
    /// Returns every `externalAuth` of a MeshTrafficPermission or a MeshHTTPRoute.
    pub(super) fn all_of(policy: &Resource) -> Vec<Self> {
        let Ok(spec) = policy.spec.read::<Outline>() else {
            return Vec::new();
        };
        let mut all = Vec::new();
        let mut add = |at: String, auth: ExternalAuth, gateway: Option<TargetRef>| {
            all.push(Self {
                title: format!("{at}.externalAuth"),
                auth,
                namespace: namespace(policy).unwrap_or_default().to_owned(),
                gateway,
            });
        };
        for (i, rule) in spec.rules.into_iter().enumerate() {
            if let Some(auth) = rule.default.and_then(|conf| conf.external_auth) {
                add(format!("spec.rules[{i}].default"), auth, None);
            }
        }
        for (i, to) in spec.to.into_iter().enumerate() {
            for (j, rule) in to.rules.into_iter().enumerate() {
                let filters = rule.default.and_then(|conf| conf.filters).into_iter().flatten().enumerate();
                for (k, auth) in filters.filter_map(|(k, filter)| Some((k, filter.external_auth?))) {
                    add(format!("spec.to[{i}].rules[{j}].default.filters[{k}]"), auth, to.target_ref.clone());
                }
            }
        }
        all
    }

    fn label(&self, key: &str) -> Option<&str> {
        self.auth.backend_ref.labels.as_ref()?.get(key).map(String::as_str)
    }

    /// Returns the services that the reference can match in a zone. Returns `None` for a backend of a gateway, which is no service of the mesh.
    fn services(&self, survey: &MeshCheckCache, zone: &str) -> Option<Arc<DestinationIndex>> {
        let kind = Some(self.auth.backend_ref.kind).filter(|kind| *kind != TargetKind::GatewayBackend)?;
        Some(survey.services(kind.kind()?, self.label(DISPLAY_NAME), zone))
    }

    /// Returns the port that the proxies of a zone ask, if the reference means exactly one.
    pub(crate) fn resolve(&self, survey: &MeshCheckCache, zone: &str) -> Option<Kri> {
        let services = self.services(survey, zone)?;
        Some(resolve_guard(&self.auth.backend_ref, &self.namespace, &services).ok()?.kri())
    }

    /// Whether `port` is a port of the authorization service. It skips the checks of all policies in this policy's namespace, to avoid a loop.
    pub(crate) fn is_served_at(&self, port: &Port<'_>, survey: &MeshCheckCache) -> bool {
        let proxy = &port.proxy.resource;
        let Some(services) = self.services(survey, proxy.zone().unwrap_or_default()) else {
            return false;
        };
        let Ok(service) = resolve_guard(&self.auth.backend_ref, &self.namespace, &services) else {
            return false;
        };
        match port.entrance {
            Entrance::Gateway(_) => false,
            Entrance::Egress(external) => external.key == service.destination.resource().key,
            Entrance::Inbound(inbound) => service.destination.members().iter().any(|member| {
                let mut ports = member.spec.ports.iter().filter(|port| port.port == service.port.port);
                is_behind(&member.resource, &member.spec.selector, proxy) && ports.any(|port| inbound.serves(&port.target()))
            }),
        }
    }

    /// Returns the finding about the authorization service, for the proxies of one zone. `field` names the reference in the message.
    pub(crate) fn of_service(&self, field: &str, survey: &MeshCheckCache, zone: &str) -> Option<(Outcome, CheckFinding)> {
        let services = self.services(survey, zone)?;
        match resolve_guard(&self.auth.backend_ref, &self.namespace, &services) {
            Ok(service) => {
                let is_unplaced = self.label(K8S_NAMESPACE).is_none();
                let found = namespace(service.destination.resource()).filter(|found| is_unplaced && *found != self.namespace)?;
                let finding = CheckFinding::new(
                    CheckStatus::Ok,
                    format!("{field} names no namespace: if another namespace creates a service with these labels, every request gets 503"),
                    format!("Add the label `{K8S_NAMESPACE}: {found}` to the reference"),
                );
                Some((Outcome::Checked, finding))
            }
            Err(UnresolvedAuthService::Ambiguous(matches)) => {
                let matches: BTreeSet<String> = matches.iter().map(title).collect();
                let finding = CheckFinding::new(
                    CheckStatus::Failed,
                    format!("{field} matches several services, so every request gets 503: {}", listed(matches)),
                    format!("Add labels to the reference that select one of them, such as `{K8S_NAMESPACE}` or `kuma.io/zone`"),
                );
                Some((Outcome::Refused, finding))
            }
            Err(UnresolvedAuthService::Missing) => {
                let (outcome, verdict, effect) = match self.auth.fail_open {
                    true => (Outcome::Unchecked, CheckStatus::Failed, "pass unchecked"),
                    false => (Outcome::Refused, CheckStatus::Warning, "get 503"),
                };
                let reason = self.why_missing(&services);
                let finding = CheckFinding::new(
                    verdict,
                    format!("{field} leads nowhere: {reason}; requests {effect} until such a service exists"),
                    "Start the service, or correct the reference",
                );
                Some((outcome, finding))
            }
        }
    }

    /// Says whether the service or only its port is missing.
    fn why_missing(&self, services: &DestinationIndex) -> String {
        let backend = &self.auth.backend_ref;
        let mut wanted = backend.labels.clone().unwrap_or_default();
        if backend.kind == TargetKind::MeshService && !self.namespace.is_empty() {
            wanted.entry(K8S_NAMESPACE.to_owned()).or_insert_with(|| self.namespace.clone());
        }
        let service = selected(backend.kind.as_str(), &wanted);
        let matches = services.iter().filter(|found| found.resource().matches_labels(&wanted));
        let ports: BTreeSet<String> = matches.flat_map(|found| found.ports()).map(|port| port.section()).collect();
        match backend.section() {
            _ if ports.is_empty() || wanted.is_empty() => format!("there is no {service}"),
            Some(port) => format!("{service} has no port {port}, only {}", listed(ports)),
            None => format!("it names no port, and {service} has {}", listed(ports)),
        }
    }

    /// Returns the zones whose proxies ask the service. If there is no such proxy yet, returns the policy's zone, or else the zones of the services.
    fn zones<'a>(&self, of_policy: &BTreeSet<&'a str>, policy: &'a ParsedPolicy, survey: &'a MeshCheckCache) -> BTreeSet<String> {
        let mut zones = of_policy.clone();
        if let Some(target) = &self.gateway {
            let is_target = |gateway: &&ParsedPolicy| target.labels.as_ref().is_some_and(|wanted| gateway.resource.matches_labels(wanted));
            let gateways = survey.gateways().iter().map(|(gateway, _)| gateway).filter(is_target);
            let of_gateways: BTreeSet<&str> = gateways.flat_map(|gateway| zones_of(gateway, survey)).collect();
            zones.retain(|zone| of_gateways.contains(zone));
        }
        if zones.is_empty() {
            zones.extend(policy.resource.zone());
        }
        let mut zones: BTreeSet<String> = zones.into_iter().map(str::to_owned).collect();
        if zones.is_empty() {
            let services = self.services(survey, "").unwrap_or_default();
            zones.extend(services.iter().filter_map(|service| service.resource().zone()).map(str::to_owned));
        }
        if zones.is_empty() {
            zones.insert(String::new());
        }
        zones
    }
}

/// Returns a service's name for messages, such as `opa.security in east`.
fn title(service: &Kri) -> String {
    let part = |before: &str, text: &str| {
        if text.is_empty() {
            String::new()
        } else {
            format!("{before}{text}")
        }
    };
    format!("{}{}{}", service.name, part(".", &service.namespace), part(" in ", &service.zone))
}

/// Returns the zones of the proxies that a policy selects.
fn zones_of<'a>(policy: &ParsedPolicy, survey: &'a MeshCheckCache) -> BTreeSet<&'a str> {
    let proxies = survey.candidates(policy).into_iter();
    proxies.map(|proxy| proxy.resource.zone().unwrap_or_default()).collect()
}

/// Returns each stored `externalAuth` that has `failOpen`, with the proxies that ask its service. Its title names its policy.
pub(crate) fn failing_open(survey: &MeshCheckCache) -> Vec<(Authorization, Vec<Arc<Resource>>)> {
    let stored = [Kind::MeshTrafficPermission, Kind::MeshHTTPRoute]
        .into_iter()
        .flat_map(|kind| survey.list(kind));
    let mut found = Vec::new();
    for resource in stored.filter(|stored| !ursa_policy::select::is_shadow(stored)) {
        for mut check in Authorization::all_of(&resource).into_iter().filter(|check| check.auth.fail_open) {
            let Ok(policy) = ParsedPolicy::parse(resource.clone()) else {
                continue;
            };
            let proxies = survey.candidates(&policy).into_iter().filter_map(|proxy| proxy.parsed());
            let asking = proxies.filter(|proxy| {
                let gateway = survey
                    .gateways()
                    .iter()
                    .rev()
                    .find(|(gateway, _)| ports::applies_to(gateway, proxy));
                let gateway = gateway.filter(|_| proxy.spec.networking.gateway.is_some());
                if let Some(target) = &check.gateway {
                    return gateway
                        .zip(target.labels.as_ref())
                        .is_some_and(|((gateway, _), wanted)| gateway.resource.matches_labels(wanted));
                }
                let is_edge = gateway.is_some() || proxy.spec.zone_listeners().1;
                let mut inbounds = Port::inbounds(proxy).filter(|(_, inbound)| ports::is_http(inbound.protocol()));
                (is_edge && ports::applies_to(&policy, proxy))
                    || inbounds.any(|(port, _)| port.is_selected_by(&policy) && !check.is_served_at(&port, survey))
            });
            let asking = asking.map(|proxy| proxy.resource.clone()).collect();
            check.title = format!("{} {} of mesh {}", resource.kind(), survey.title(&resource), survey.mesh);
            found.push((check, asking));
        }
    }
    found
}

/// Returns the ports that are not HTTP, and at which a MeshTrafficPermission asks for its authorizations `own`.
pub(super) fn unchecked_ports<'a>(policy: &ParsedPolicy, own: &[Authorization], survey: &'a MeshCheckCache) -> Vec<Port<'a>> {
    let resource = &*policy.resource;
    let is_exempt = |port: &Port<'_>| {
        let stored = survey.authorizations().iter();
        let others = stored.filter(|(other, _)| other.resource.key != resource.key && namespace(&other.resource) == namespace(resource));
        let others = others.filter(|(other, _)| port.is_selected_by(other)).flat_map(|(_, all)| all);
        own.iter().chain(others).any(|one| one.is_served_at(port, survey))
    };
    let mut ports = ports::selected_not_http(policy, survey);
    ports.retain(|port| !is_exempt(port));
    ports
}

/// Returns the findings about the `externalAuth` of a MeshTrafficPermission or a MeshHTTPRoute.
pub(super) fn findings(resource: &Resource, survey: &MeshCheckCache) -> Vec<CheckFinding> {
    let own = Authorization::all_of(resource);
    let Some(first) = own.first() else { return Vec::new() };
    let Ok(policy) = ParsedPolicy::parse(Arc::new(resource.clone())) else {
        return Vec::new();
    };
    let (mut found, of_policy) = (Vec::new(), zones_of(&policy, survey));
    if resource.kind() == Kind::MeshTrafficPermission {
        found.extend(survey.unguarded(&first.title, &unchecked_ports(&policy, &own, survey)));
    }
    for one in &own {
        let (field, zones) = (format!("{}.backendRef", one.title), one.zones(&of_policy, &policy, survey));
        // Group the zones that have the same finding. Usually all have.
        let mut groups: Vec<(CheckFinding, Vec<&str>)> = Vec::new();
        for (zone, finding) in zones
            .iter()
            .filter_map(|zone| Some((zone, one.of_service(&field, survey, zone)?.1)))
        {
            match groups.iter_mut().find(|(known, _)| *known == finding) {
                Some((_, zones)) => zones.push(zone),
                None => groups.push((finding, vec![zone])),
            }
        }
        found.extend(groups.into_iter().map(|(mut finding, affected)| {
            if affected.len() < zones.len() {
                finding.message += &format!(" (for the proxies in {})", listed(affected));
            }
            finding
        }));
    }
    found.sort_by_key(|finding| std::cmp::Reverse(finding.verdict));
    found.truncate(MAX_FINDINGS);
    found
}
