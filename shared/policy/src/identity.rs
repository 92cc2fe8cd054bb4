//! Selects a proxy's MeshIdentity, and renders the proxy's SPIFFE ID. It does no I/O. Validating the ID (ursa-pki) and issuing the certificate happen
//! elsewhere. Source: Kuma, `pkg/core/resources/apis/meshidentity/api/v1alpha1/helpers.go`.

use std::sync::Arc;

use ursa_model::{
    Labels,
    kind::{dataplane::Dataplane, mesh_identity::MeshIdentity},
    labels, template,
};

use crate::parsed::Parsed;

const DEFAULT_TRUST_DOMAIN: &str = "{{ .Mesh }}.{{ .Zone }}.mesh.local";
const DEFAULT_PATH: &str = "/workload/{{ .Workload }}";
/// The default path template of a Pod's SPIFFE ID. It includes the namespace, because service accounts in different namespaces may share a
/// name.
const DEFAULT_PATH_OF_PODS: &str = "/ns/{{ .Namespace }}/sa/{{ .ServiceAccount }}";

/// Returns the labels that a Dataplane needs to get this identity. `None` selects no Dataplane, and empty labels select all.
fn wanted(identity: &MeshIdentity) -> Option<&Labels> {
    Some(&identity.selector.as_ref()?.dataplane.as_ref()?.match_labels)
}

/// All identities that select a proxy, best first: most labels in the selector, then smallest name. The first one issues the certificate.
pub fn selecting<'a>(
    identities: impl IntoIterator<Item = &'a Arc<Parsed<MeshIdentity>>>,
    dataplane: &Parsed<Dataplane>,
) -> Vec<&'a Arc<Parsed<MeshIdentity>>> {
    let mut found: Vec<_> = identities
        .into_iter()
        .filter(|i| wanted(&i.spec).is_some_and(|labels| dataplane.resource.matches_labels(labels)))
        .collect();
    let specificity = |i: &Parsed<MeshIdentity>| wanted(&i.spec).map_or(0, Labels::len);
    found.sort_by(|a, b| {
        let most_labels = specificity(b).cmp(&specificity(a));
        most_labels.then_with(|| a.resource.name().cmp(b.resource.name()))
    });
    found
}

/// Renders the SPIFFE trust domain of a MeshIdentity for the proxies in `zone`. If the MeshIdentity was created in a zone, the name of that
/// zone is used instead of `zone`.
pub fn trust_domain(identity: &Parsed<MeshIdentity>, zone: &str) -> Result<String, template::Error> {
    let resource = &identity.resource;
    let written = identity.spec.spiffe_id.as_ref().and_then(|s| s.trust_domain.as_deref());
    let zone = resource.zone().unwrap_or(zone);
    let value = |name: &str| match name {
        "Mesh" => Some(resource.mesh().to_owned()),
        "Zone" => Some(zone.to_owned()),
        _ => None,
    };
    let label = |key: &str| resource.label(key).map(str::to_owned);
    template::render(written.unwrap_or(DEFAULT_TRUST_DOMAIN), value, label)
}

/// Returns the template for the path of the SPIFFE ID, if the MeshIdentity sets one.
pub fn path_template(identity: &MeshIdentity) -> Option<&str> {
    identity.spiffe_id.as_ref().and_then(|s| s.path.as_deref())
}

/// The SPIFFE id that an identity gives a proxy of `zone`.
pub fn spiffe_id(identity: &Parsed<MeshIdentity>, zone: &str, dataplane: &Parsed<Dataplane>) -> Result<String, template::Error> {
    let domain = trust_domain(identity, zone)?;
    let label = |key: &str| dataplane.resource.label(key).map(str::to_owned);
    let value = |name: &str| match name {
        "TrustDomain" => Some(domain.clone()),
        "Namespace" => Some(label(labels::K8S_NAMESPACE).unwrap_or_default()),
        "ServiceAccount" => Some(label(labels::K8S_SERVICE_ACCOUNT).unwrap_or_default()),
        "Workload" => Some(label(labels::WORKLOAD).unwrap_or_default()),
        _ => None,
    };
    let default = match dataplane.resource.label(labels::ENV) {
        Some(labels::KUBERNETES) => DEFAULT_PATH_OF_PODS,
        _ => DEFAULT_PATH,
    };
    let path = template::render(path_template(&identity.spec).unwrap_or(default), value, label)?;
    Ok(format!("spiffe://{domain}{path}"))
}

#[cfg(test)]
mod tests;
