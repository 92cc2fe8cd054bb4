//! Resolves the reference to an authorization service. That service decides about requests and sees their credentials, so a reference must
//! mean exactly one service. The age and the name of a service never decide.

use ursa_model::{
    Kind, Kri, Resource, ResourceOrigin,
    kind::mesh_http_route::{BackendRef, UNRESOLVED},
    labels::K8S_NAMESPACE,
};

use super::{DestinationIndex, DestinationPort, ServiceDestination, find_port, labels_of_backend};

/// Why a reference to an authorization service has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UnresolvedAuthService {
    /// No service matches, or the service lacks the port.
    Missing,
    /// These services all match. They are sorted.
    Ambiguous(Vec<Kri>),
}

/// Chooses the authorization service among the services that match a reference. `is_local` says whether a service is in the proxy's zone.
///
/// # Errors
/// There is no match, or the matches are in several namespaces. Or several matches remain after the proxy's zone was preferred.
pub fn guard_service<'a>(
    matches: impl IntoIterator<Item = &'a Resource>,
    is_local: impl Fn(&Resource) -> bool,
) -> Result<&'a Resource, UnresolvedAuthService> {
    let mut matches: Vec<&Resource> = matches.into_iter().collect();
    let namespace = matches.first().ok_or(UnresolvedAuthService::Missing)?.label(K8S_NAMESPACE);
    let is_one_namespace = matches.iter().all(|service| service.label(K8S_NAMESPACE) == namespace);
    if is_one_namespace && matches.iter().any(|service| is_local(service)) {
        matches.retain(|service| is_local(service));
    }
    if let [only] = matches[..] {
        return Ok(only);
    }
    let mut kris: Vec<Kri> = matches.into_iter().filter_map(Kri::of).collect();
    kris.sort_unstable();
    Err(UnresolvedAuthService::Ambiguous(kris))
}

/// Resolves a reference to an authorization service, for a proxy of this zone. `namespace` is the policy's namespace, or empty outside
/// Kubernetes. A reference from a namespace means a MeshService of that namespace, unless its labels name another namespace.
///
/// # Errors
/// The reference does not mean exactly one port ([`guard_service`]).
pub fn resolve_guard<'a>(
    backend: &BackendRef,
    namespace: &str,
    destinations: &'a DestinationIndex,
) -> Result<DestinationPort<'a>, UnresolvedAuthService> {
    let wanted = labels_of_backend(backend, namespace, destinations);
    let wanted = wanted.filter(|wanted| !wanted.is_empty() && !wanted.contains_key(UNRESOLVED));
    let (kind, mut wanted) = backend.kind.kind().zip(wanted).ok_or(UnresolvedAuthService::Missing)?;
    if kind == Kind::MeshService && !namespace.is_empty() && !wanted.contains_key(K8S_NAMESPACE) {
        wanted.to_mut().insert(K8S_NAMESPACE.into(), namespace.into());
    }
    let matches: Vec<&ServiceDestination> = destinations.with_labels(kind, &wanted).collect();
    let resources = matches.iter().map(|found| found.resource().as_ref());
    let chosen = guard_service(resources, |service| service.origin() != Some(ResourceOrigin::Global))?;
    let destination = matches.iter().find(|found| found.resource().key == chosen.key);
    let destination = *destination.ok_or(UnresolvedAuthService::Missing)?;
    let port = find_port(destination, backend.section().as_deref().unwrap_or_default()).ok_or(UnresolvedAuthService::Missing)?;
    Ok(DestinationPort { destination, port })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::service_with;

    /// Resolves `labels` among services `opa`, given as (zone, namespace). The proxy is in east. The result must be the same in any order of age.
    fn resolved(services: &[(&str, &str)], labels: Value, from: &str) -> Result<String, usize> {
        let backend = serde_json::from_value(json!({"kind": "MeshService", "labels": labels, "port": 80})).unwrap();
        let [first, second] = [false, true].map(|is_reversed| {
            let services = services.iter().zip(1..).map(|((zone, namespace), age)| {
                let labels = [
                    ("kuma.io/display-name", "opa"),
                    ("app", "opa"),
                    ("kuma.io/zone", zone),
                    ("kuma.io/origin", if *zone == "east" { "zone" } else { "global" }),
                    (K8S_NAMESPACE, namespace),
                ];
                let labels: Vec<_> = labels.into_iter().filter(|(_, value)| !value.is_empty()).collect();
                let age = if is_reversed { 9 - age } else { age };
                service_with("opa", &labels, &format!("{zone}{namespace}"), age, json!([{"port": 80}]))
            });
            match resolve_guard(&backend, from, &DestinationIndex::new(services, [])).map(|found| found.kri()) {
                Ok(kri) => Ok(format!("{}/{}", kri.zone, kri.namespace)),
                Err(UnresolvedAuthService::Missing) => Err(0),
                Err(UnresolvedAuthService::Ambiguous(all)) => Err(all.len()),
            }
        });
        assert_eq!(first, second);
        first
    }

    #[test]
    fn guard_reference_must_resolve_to_exactly_one_service() {
        let name = || json!({"kuma.io/display-name": "opa"});
        let (security, apps) = (("east", "security"), ("east", "apps"));
        assert_eq!(resolved(&[security], name(), ""), Ok("east/security".into()));
        assert_eq!(resolved(&[security, apps], name(), ""), Err(2));
        assert_eq!(
            resolved(&[("west", "security"), apps], name(), ""),
            Err(2),
            "being nearer is not enough"
        );
        assert_eq!(resolved(&[("west", ""), apps], name(), ""), Err(2));
        assert_eq!(resolved(&[("west", ""), ("east", "")], name(), ""), Ok("east/".into()));
        assert_eq!(resolved(&[("west", ""), ("north", "")], name(), ""), Err(2));
        assert_eq!(resolved(&[("west", "")], name(), ""), Ok("west/".into()));
        assert_eq!(resolved(&[], name(), ""), Err(0));
        for labels in [name(), json!({"app": "opa"})] {
            assert_eq!(resolved(&[security, apps], labels.clone(), "apps"), Ok("east/apps".into()));
            assert_eq!(resolved(&[security], labels, "apps"), Err(0));
        }
        let placed = json!({"kuma.io/display-name": "opa", K8S_NAMESPACE: "security"});
        assert_eq!(resolved(&[security, apps], placed, "apps"), Ok("east/security".into()));
    }
}
