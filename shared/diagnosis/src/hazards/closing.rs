//! Finds the ports that accept connections in a zone of 0.7, and refuse them in a zone of this release, for `ursactl upgrade check`.
//!
//! To add a cause, write a function like [`behind_open_guards`], call it in [`closing_ports`], and add what it reads to [`READ_KINDS`].

use std::{collections::BTreeSet, sync::Arc};

use serde::Serialize;
use serde_json::{Value, json};
use ursa_model::{
    Kind, Labels, Resource, ResourceKey, ResourceOrigin,
    hash::hashed,
    labels::{DISPLAY_NAME, K8S_NAMESPACE, ORIGIN, WORKLOAD, WORKLOAD_NAME, ZONE},
};
use ursa_policy::{ParsedPolicy, access::is_permissive_only_in_0_7};
use ursa_state::{ControlPlaneRole, ResourceCatalog};

use super::{
    MeshCheckCache,
    access::AccessPolicies,
    authorization,
    identities::{has_identity, issuer},
    ports::{self, Port},
    survey::{Proxy, namespace},
};
use crate::{APPLY_COMMAND, health::insight_of, quoted};

/// The kinds that [`closing_ports`] reads.
pub const READ_KINDS: [Kind; 11] = [
    Kind::Mesh,
    Kind::Dataplane,
    Kind::DataplaneInsight,
    Kind::MeshService,
    Kind::MeshExternalService,
    Kind::MeshGateway,
    Kind::MeshIdentity,
    Kind::MeshTrust,
    Kind::MeshTLS,
    Kind::MeshTrafficPermission,
    Kind::MeshJWT,
];

/// A port that will refuse connections. The proxies of one workload share it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct ClosingPort {
    pub mesh: String,
    /// The zone of the proxies. Empty if they name none.
    pub zone: String,
    /// The port in words, such as `port 5432 of db in east`.
    pub port: String,
    /// Why the port will close, and what the command does.
    pub reason: String,
    /// The shell command that keeps the port open.
    pub command: String,
}

impl ClosingPort {
    fn new(port: &Port<'_>, survey: &MeshCheckCache, reason: String, command: String) -> Self {
        Self {
            mesh: survey.mesh.clone(),
            zone: port.proxy.resource.zone().unwrap_or_default().to_owned(),
            port: port.title(survey),
            reason,
            command,
        }
    }
}

/// Returns the ports that would close if all zones ran 0.7, and were upgraded.
pub fn closing_ports(catalog: &ResourceCatalog) -> BTreeSet<ClosingPort> {
    let mut found = BTreeSet::new();
    for mesh in catalog.list(Kind::Mesh) {
        let survey = MeshCheckCache::new(catalog, mesh.name());
        found.extend(behind_open_guards(&survey));
        found.extend(without_certificate(&survey));
        found.extend(without_service(&survey));
    }
    found
}

/// Returns the ports that are not HTTP, and that a guard of requests selects in a mesh with open guards.
fn behind_open_guards(survey: &MeshCheckCache) -> Vec<ClosingPort> {
    let mut guarded: Vec<(Arc<Resource>, Vec<Port<'_>>)> = Vec::new();
    if !survey.is_open_in_0_7() {
        return Vec::new();
    }
    for jwt in survey.policies(Kind::MeshJWT).iter() {
        guarded.extend(ports::unchecked_by_jwt(jwt, survey).map(|ports| (jwt.resource.clone(), ports)));
    }
    for (permission, own) in survey.authorizations() {
        guarded.push((permission.resource.clone(), authorization::unchecked_ports(permission, own, survey)));
    }
    for permission in survey.policies(Kind::MeshTrafficPermission).iter() {
        guarded.extend(ports::unchecked_by_denial(permission, survey).map(|ports| (permission.resource.clone(), ports)));
    }
    let (mut found, mut seen) = (Vec::new(), BTreeSet::new());
    for (guard, ports) in &guarded {
        let cause = format!(
            "{} {} checks requests, and the port is not HTTP. If it speaks HTTP, declare its protocol. Otherwise",
            guard.kind(),
            survey.title(guard)
        );
        for port in ports
            .iter()
            .filter(|port| seen.insert((&guard.key, port.title(survey), selector(port))))
        {
            let (effect, command) = match exemption(port, survey).filter(|_| guard.kind() == Kind::MeshJWT) {
                Some(command) => ("switch the check off for this port", command),
                None => (
                    "select only HTTP ports, with `sectionName` or `labels` in the policy's `targetRef`",
                    edit_command(guard, survey),
                ),
            };
            found.push(ClosingPort::new(port, survey, format!("{cause} {effect}"), command));
        }
    }
    found
}

/// Returns the ports that a permission selects, and whose proxies get no certificate in a mesh with identities.
fn without_certificate(survey: &MeshCheckCache) -> Vec<ClosingPort> {
    if !survey.uses_identities(survey.identities()) {
        return Vec::new();
    }
    let lacks_certificate = |proxy: &Proxy| match issuer(survey.identities(), proxy).filter(|issuer| issuer.spec.provider.is_some()) {
        None => true,
        // Only its zone knows whether an identity can issue. A connected proxy shows it, unless SPIRE gives it the certificate.
        Some(issuer) => {
            let insight = insight_of(&survey.catalog, &proxy.resource).filter(|insight| insight.is_online());
            !issuer.spec.is_spire() && insight.is_some_and(|insight| insight.mtls.is_none_or(|mtls| mtls.issued_backend.is_empty()))
        }
    };
    let reason =
        "A permission selects it, and its proxy has no certificate. Let a MeshIdentity issue one, or else go on letting everybody in";
    let closed = survey.closed_ports(lacks_certificate);
    closed.iter().filter_map(|port| needing_plain_text(port, survey, reason)).collect()
}

/// Returns the Pods' ports without a Service that accept plain text only because all their other ports do.
fn without_service(survey: &MeshCheckCache) -> Vec<ClosingPort> {
    let modes = AccessPolicies::new(survey, &[Kind::MeshTLS], None);
    let certified = survey.proxies().iter().filter(|proxy| has_identity(survey.identities(), proxy));
    let inbounds = certified.filter_map(Proxy::parsed).flat_map(Port::inbounds);
    let reason = "It has no Service, and accepts callers without a sidecar only because the Pod's other ports do. If it has no such caller, \
        run the command with `Strict`. To keep the port open, as for a Prometheus without a sidecar";
    inbounds
        .filter(|(port, inbound)| inbound.is_ignored() && is_permissive_only_in_0_7(&modes.matched(port), port.proxy, &port.section))
        .filter_map(|(port, _)| needing_plain_text(&port, survey, reason))
        .collect()
}

/// Describes a port that a `Permissive` MeshTLS keeps open.
fn needing_plain_text(port: &Port<'_>, survey: &MeshCheckCache, reason: &str) -> Option<ClosingPort> {
    let (_, command) = policy_for(port, survey, (Kind::MeshTLS, "plain-text"), &json!({"mode": "Permissive"}))?;
    Some(ClosingPort::new(port, survey, reason.to_owned(), command))
}

/// Returns the labels that select the workload of a port, or else its proxy. A Pod shares its [`WORKLOAD`] with all Pods of its ServiceAccount.
fn selector(port: &Port<'_>) -> Labels {
    let proxy = &port.proxy.resource;
    let name = if proxy.label(WORKLOAD).is_some() { WORKLOAD } else { DISPLAY_NAME };
    let labels = [name, WORKLOAD_NAME, K8S_NAMESPACE, ZONE].into_iter();
    labels
        .filter_map(|key| Some((key.to_owned(), proxy.label(key)?.to_owned())))
        .collect()
}

/// Returns a policy of this kind and name prefix for one port, and the command that applies it.
fn policy_for(port: &Port<'_>, survey: &MeshCheckCache, (kind, prefix): (Kind, &str), conf: &Value) -> Option<(ParsedPolicy, String)> {
    let target = json!({"kind": "Dataplane", "labels": selector(port), "sectionName": port.section});
    let name = hashed(&survey.mesh, prefix, &[&target.to_string()]);
    let spec = json!({"targetRef": target, "rules": [{"default": conf}]});
    let origin = if survey.catalog.role == ControlPlaneRole::Global {
        ResourceOrigin::Global
    } else {
        ResourceOrigin::Zone
    };
    let labels = Labels::from([(ORIGIN.to_owned(), origin.as_str().to_owned())]);
    let document = json!({"type": kind.name(), "mesh": survey.mesh, "name": name, "labels": labels, "spec": spec});
    let key = ResourceKey::new(kind, &survey.mesh, &name).ok()?;
    let policy = ParsedPolicy::parse(Arc::new(Resource::unstored(key, labels, spec))).ok()?;
    Some((policy, format!("printf %s {} {APPLY_COMMAND}", quoted(&document.to_string()))))
}

/// Returns the command that applies a MeshJWT without providers to a port. Returns `None` if another MeshJWT would override that one, or if
/// it would also switch off the check at an HTTP port.
fn exemption(port: &Port<'_>, survey: &MeshCheckCache) -> Option<String> {
    let (policy, command) = policy_for(port, survey, (Kind::MeshJWT, "no-jwt"), &json!({"providers": []}))?;
    let proxies = survey.candidates(&policy).into_iter().filter_map(|proxy| proxy.parsed());
    let opens_http = proxies
        .flat_map(Port::inbounds)
        .any(|(other, inbound)| ports::is_http(inbound.protocol()) && other.is_selected_by(&policy));
    let is_off = survey.switched_off(&policy, ports::has_providers);
    (is_off(port) && !opens_http).then_some(command)
}

/// Returns the command that edits a policy where it was created.
fn edit_command(policy: &Resource, survey: &MeshCheckCache) -> String {
    let (kind, name) = (policy.kind().name().to_lowercase(), policy.display_name());
    let command = match namespace(policy) {
        Some(namespace) => format!("kubectl -n {namespace} edit {kind} {name}"),
        None => format!("ursactl edit {kind} {name} --mesh {}", survey.mesh),
    };
    match (survey.catalog.role, policy.origin(), policy.zone()) {
        (ControlPlaneRole::Global, Some(ResourceOrigin::Zone), Some(zone)) => format!("{command}  # in zone {zone}"),
        (ControlPlaneRole::Zone, Some(ResourceOrigin::Global), _) => {
            format!("ursactl edit {kind} {name} --mesh {}  # at the global control plane", survey.mesh)
        }
        _ => command,
    }
}
