//! Finds the hazards of inbounds that accept callers without a certificate: those with a `Permissive` MeshTLS, and those of proxies without an
//! identity. Source of the addresses: `TO_APPLICATION` in `zone-cp/envoy/src/transparent.rs`, and `application` in `zone-cp/envoy/src/inbound.rs`.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
};

use ursa_model::{
    Kind,
    kind::dataplane::{DataplaneInbound, DataplaneNetworking},
    labels::{K8S_NAMESPACE, UNLOCKED, ZONE},
};
use ursa_policy::{ParsedPolicy, access::sets_permissive};

use super::{
    access::AccessPolicies,
    identities::has_identity,
    ports::Port,
    survey::{MeshCheckCache, Proxy},
};
use crate::{CheckFinding, CheckStatus, FindingCode, FindingSubject, hidden_zones, listed};

/// The value of [`UNLOCKED`] for a port that stays open for callers without a sidecar.
pub(crate) const FOR_OUTSIDE: &str = "outside";
/// The value of [`UNLOCKED`] for the MeshTLS without rules that marks a namespace as locked.
pub const LOCKED: &str = "false";
const TRUSTS_LOOPBACK: &str = "Some applications trust local callers, such as Redis without a password: make sure that yours do not";

/// Returns the findings about a MeshTLS, if it makes inbounds `Permissive`.
pub(super) fn of_permissive(policy: &ParsedPolicy, survey: &MeshCheckCache) -> Vec<CheckFinding> {
    if sets_permissive(policy) != Some(true) {
        return Vec::new();
    }
    let modes = AccessPolicies::new(survey, &[Kind::MeshTLS], Some(policy));
    let inbounds = survey
        .candidates(policy)
        .into_iter()
        .filter_map(Proxy::parsed)
        .flat_map(Port::inbounds);
    let open: Vec<(Port<'_>, &DataplaneInbound)> = inbounds
        .filter(|(port, _)| port.is_selected_by(policy) && modes.is_permissive(port))
        .collect();
    let mut found = Vec::new();
    for hidden in hidden_zones::of_mesh(&survey.catalog, &survey.mesh) {
        let (zone, relay) = (&hidden.zone, &hidden.relay);
        let ports = open.iter().filter(|(port, _)| port.proxy.resource.zone() == Some(zone.as_str()));
        let titles: BTreeSet<String> = ports.map(|(port, _)| port.title(survey)).collect();
        if !titles.is_empty() {
            found.push(CheckFinding::new(
                CheckStatus::Failed,
                format!(
                    "spec.rules sets the mode Permissive in the hidden zone {zone}, so anybody who reaches the ingress of its relay {relay} can \
                     call {} without a certificate",
                    listed(titles)
                ),
                "Delete the MeshTLS, or narrow its `targetRef` to proxies of other zones",
            ));
        }
    }
    let spec = policy.resource.spec.value();
    let [zone, namespace] = [ZONE, K8S_NAMESPACE].map(|label| spec["targetRef"]["labels"][label].as_str());
    let remedy = match (policy.resource.label(UNLOCKED), namespace) {
        (Some(FOR_OUTSIDE), Some(namespace)) => format!("Run `ursactl lock {namespace} --strict`"),
        (Some(_), Some(namespace)) => {
            let message = format!(
                "spec.rules lets everybody in: {namespace} is not locked in {}",
                zone.unwrap_or("any zone")
            );
            let advice = format!("Run `ursactl lock {namespace}` when its callers have called");
            let finding = CheckFinding::new(CheckStatus::Warning, message, advice).code(FindingCode::NamespaceUnlocked);
            found.push(finding.about(FindingSubject::of(&policy.resource)));
            return found;
        }
        // `lock` writes such a policy for the API server, which can never have a proxy.
        (None, Some(_)) if policy.resource.display_name().starts_with(FOR_OUTSIDE) => {
            "Unless the port serves a webhook, delete the MeshTLS".to_owned()
        }
        _ => "Delete the MeshTLS".to_owned(),
    };
    found.extend(look_local(&open, survey).map(|effect| {
        let advice = format!("{TRUSTS_LOOPBACK}. {remedy} when all callers have a proxy");
        CheckFinding::new(
            CheckStatus::Warning,
            format!("spec.rules sets the mode Permissive, so {effect}"),
            advice,
        )
    }));
    found
}

/// Returns the finding about the proxies that no MeshIdentity selects, if their applications see outside callers as local.
pub(super) fn without_identity(survey: &MeshCheckCache) -> Option<CheckFinding> {
    let proxies = survey.proxies().iter().filter(|proxy| !has_identity(survey.identities(), proxy));
    let mut open: Vec<(Port<'_>, &DataplaneInbound)> = proxies.filter_map(Proxy::parsed).flat_map(Port::inbounds).collect();
    let closed = survey.closed_with(survey.identities());
    open.retain(|(port, _)| !closed.contains(&port.title(survey)));
    Some(CheckFinding::new(
        CheckStatus::Warning,
        format!(
            "In mesh {}, proxies without an identity accept everybody, and {}",
            survey.mesh,
            look_local(&open, survey)?
        ),
        format!("{TRUSTS_LOOPBACK}. Or apply a MeshIdentity that selects these proxies"),
    ))
}

/// Describes the inbounds whose application sees callers from other machines with a loopback address. Returns `None` if there are none.
fn look_local(open: &[(Port<'_>, &DataplaneInbound)], survey: &MeshCheckCache) -> Option<String> {
    let (mut titles, mut addresses) = (BTreeSet::new(), BTreeSet::new());
    for (port, inbound) in open {
        if let Some(address) = loopback_source(&port.proxy.spec.networking, inbound) {
            titles.insert(port.title(survey));
            addresses.insert(address);
        }
    }
    let addresses = Vec::from_iter(addresses).join(" or ");
    (!titles.is_empty()).then(|| {
        format!(
            "callers from outside the mesh arrive from the loopback address {addresses} at {}",
            listed(titles)
        )
    })
}

/// Returns the loopback address from which a proxy connects to the application of an inbound. Returns `None` if the proxy uses another address, or if
/// only its own machine can reach the inbound.
fn loopback_source(networking: &DataplaneNetworking, inbound: &DataplaneInbound) -> Option<&'static str> {
    let own = if inbound.address.is_empty() {
        &networking.address
    } else {
        &inbound.address
    };
    // A host name counts as an IPv4 address that is not loopback.
    let own: IpAddr = own.parse().unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    let is_redirected = networking
        .transparent_proxying
        .as_ref()
        .is_some_and(|settings| settings.redirect_port_inbound != 0);
    let application = match inbound.service_address.as_str() {
        "" if !is_redirected && [0, inbound.port].contains(&inbound.service_port) => Ipv4Addr::LOCALHOST.into(),
        "" => own,
        given => given.parse().ok()?,
    };
    match application {
        _ if own.is_loopback() => None,
        IpAddr::V4(ip) => ip.is_loopback().then_some("127.0.0.1"),
        IpAddr::V6(ip) => ip.is_loopback().then_some("::1"),
    }
}
