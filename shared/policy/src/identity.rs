//! Selects a proxy's MeshIdentity, and renders the proxy's SPIFFE ID. It does no I/O. Validating the ID (ursa-pki) and issuing the certificate happen
//! elsewhere. Source: Kuma, `pkg/core/resources/apis/meshidentity/api/v1alpha1/helpers.go`.

use std::{cell::RefCell, collections::BTreeSet, sync::Arc};

use ursa_model::{
    Kri, Labels, Resource, application,
    kind::{
        dataplane::Dataplane,
        mesh_identity::{MeshIdentity, ProviderType},
        mesh_trust::MeshTrustStatus,
    },
    kuma_tags, labels,
    service_labels::is_pod,
    template,
};

use crate::parsed::ParsedResource;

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
    identities: impl IntoIterator<Item = &'a Arc<ParsedResource<MeshIdentity>>>,
    dataplane: &ParsedResource<Dataplane>,
) -> Vec<&'a Arc<ParsedResource<MeshIdentity>>> {
    let mut found: Vec<_> = identities
        .into_iter()
        .filter(|i| wanted(&i.spec).is_some_and(|labels| dataplane.resource.matches_labels(labels)))
        .collect();
    let specificity = |i: &ParsedResource<MeshIdentity>| wanted(&i.spec).map_or(0, Labels::len);
    found.sort_by(|a, b| {
        let most_labels = specificity(b).cmp(&specificity(a));
        most_labels.then_with(|| a.resource.name().cmp(b.resource.name()))
    });
    found
}

/// Whether a mesh uses identities, so that its permissions are meant to apply. A MeshIdentity that was created in one zone stays there, and
/// the other zones know of it only by its MeshTrust.
pub fn are_used<'a>(has_identity: bool, trusts: impl IntoIterator<Item = &'a Arc<Resource>>) -> bool {
    let is_of_zone_identity = |trust: &Arc<Resource>| {
        let origin = trust.status::<MeshTrustStatus>().ok().and_then(|status| status.origin?.kri);
        origin
            .and_then(|kri| kri.parse::<Kri>().ok())
            .is_some_and(|kri| !kri.zone.is_empty())
    };
    has_identity || trusts.into_iter().any(is_of_zone_identity)
}

/// Renders the SPIFFE trust domain of a MeshIdentity for the proxies in `zone`. If the MeshIdentity was created in a zone, the name of that
/// zone is used instead of `zone`.
pub fn trust_domain(identity: &ParsedResource<MeshIdentity>, zone: &str) -> Result<String, template::Error> {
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
pub fn spiffe_id(
    identity: &ParsedResource<MeshIdentity>,
    zone: &str,
    dataplane: &ParsedResource<Dataplane>,
) -> Result<String, template::Error> {
    let domain = trust_domain(identity, zone)?;
    let label = |key: &str| dataplane.resource.label(key).map(str::to_owned);
    let value = |name: &str| match name {
        "TrustDomain" => Some(domain.clone()),
        kuma_tags::VARIABLE => kuma_tags::services(tags_of(&identity.spec, &dataplane.resource.labels)?)
            .next()
            .map(str::to_owned),
        _ => label_of_variable(name).map(|key| label(key).unwrap_or_default()),
    };
    let path = template::render(path_for(&identity.spec, &dataplane.resource.labels), value, label)?;
    Ok(format!("spiffe://{domain}{path}"))
}

/// The names that tell a Pod from the others with its SPIFFE ID. A permission's `workload` matches either.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WorkloadNames {
    /// The Pod's controller, as reports name it.
    pub workload: String,
    /// The name that all releases of the workload share.
    pub application: String,
}

impl WorkloadNames {
    /// Returns the names that the zone has taken from a Dataplane's Pod. Returns `None` for a machine, and for a Pod of an older zone.
    pub fn of(dataplane: &Resource) -> Option<Self> {
        let is_own_pod = is_pod(dataplane) && !labels::is_stand_in(&dataplane.labels);
        Some(Self {
            application: dataplane.label(application::LABEL).filter(|_| is_own_pod)?.to_owned(),
            workload: dataplane.reported_workload().to_owned(),
        })
    }

    /// Returns the names of a workload that has no Pod now. Its labels may give it another application.
    pub fn of_idle(workload: &str) -> Self {
        Self {
            workload: workload.to_owned(),
            application: application::of_name(workload),
        }
    }

    /// Whether a permission's `workload` with this value means the Pod.
    pub fn include(&self, name: &str) -> bool {
        self.workload == name || self.application == name
    }
}

/// Returns the tags of Kuma 2 that an identity puts into the certificate of a proxy with these labels.
pub fn tags_of<'a>(identity: &MeshIdentity, proxy: &'a Labels) -> Option<&'a str> {
    proxy.get(kuma_tags::LABEL).filter(|_| identity.has_kuma_form()).map(String::as_str)
}

/// Returns the Dataplane's label that a variable of a path template stands for.
fn label_of_variable(name: &str) -> Option<&'static str> {
    match name {
        "Namespace" => Some(labels::K8S_NAMESPACE),
        "ServiceAccount" => Some(labels::K8S_SERVICE_ACCOUNT),
        "Workload" => Some(labels::WORKLOAD),
        kuma_tags::VARIABLE => Some(kuma_tags::LABEL),
        _ => None,
    }
}

/// Returns the template of the path for a proxy with these labels.
fn path_for<'a>(identity: &'a MeshIdentity, proxy: &Labels) -> &'a str {
    // A proxy that was never in Kuma gets the default path. That has several segments, so no service of Kuma has the same ID.
    let applies = !identity.has_kuma_form() || proxy.contains_key(kuma_tags::LABEL);
    path_template(identity)
        .filter(|_| applies)
        .unwrap_or(match proxy.get(labels::ENV).map(String::as_str) {
            Some(labels::KUBERNETES) => DEFAULT_PATH_OF_PODS,
            _ => DEFAULT_PATH,
        })
}

/// Returns the keys of the labels by which a proxy could choose the SPIFFE ID in its certificate: those that the identity's path reads,
/// and those of its selector, unless it gives the default IDs. `proxy` has the proxy's labels.
///
/// Labels that say where a proxy runs are left out, because the zone sets them. SPIRE checks a workload by itself, so it needs none.
pub fn deciding_labels(identity: &MeshIdentity, proxy: &Labels) -> BTreeSet<String> {
    if identity
        .provider
        .as_ref()
        .is_none_or(|provider| provider.kind == ProviderType::Spire)
    {
        return BTreeSet::new();
    }
    let keys = RefCell::new(BTreeSet::new());
    let read = |key: Option<&str>| {
        keys.borrow_mut().extend(key.map(str::to_owned));
        Some(String::new())
    };
    // An invalid template gives no ID, so its error does not matter here.
    let _ = template::render(
        path_for(identity, proxy),
        |name| read(label_of_variable(name)),
        |key| read(Some(key)),
    );
    let mut keys = keys.into_inner();
    let domain = identity.spiffe_id.as_ref().and_then(|templates| templates.trust_domain.as_deref());
    if domain.is_some_and(|domain| domain != DEFAULT_TRUST_DOMAIN) || path_template(identity).is_some_and(|path| path != DEFAULT_PATH) {
        keys.extend(wanted(identity).into_iter().flat_map(|selector| selector.keys().cloned()));
    }
    keys.retain(|key| ![labels::MESH, labels::ZONE, labels::ENV, labels::ORIGIN].contains(&key.as_str()));
    keys
}

#[cfg(test)]
mod tests;
