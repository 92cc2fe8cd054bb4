//! Checks the Secrets from which gateways take their certificates, when a Secret or a MeshGateway is written.

use ursa_model::{
    FieldViolations, Kind, Resource, ResourceKey, hostname,
    kind::{mesh_gateway::MeshGateway, secret::Secret},
};
use ursa_pki::server::{ServerCertificate, host_names};
use ursa_state::ResourceCatalog;

fn content(secret: &Resource) -> Vec<u8> {
    secret.spec::<Secret>().ok().and_then(|secret| secret.bytes()).unwrap_or_default()
}

/// Refuses a Secret that would replace a gateway's working certificate with one that cannot be served.
pub(crate) fn check_renewal(new: &Resource, old: Option<&Resource>, catalog: &ResourceCatalog) -> FieldViolations {
    let mut found = FieldViolations::default();
    let Some(old) = old.filter(|old| old.kind() == Kind::Secret) else {
        return found;
    };
    let uses_it = |gateway: &&std::sync::Arc<Resource>| {
        let listeners = gateway.spec::<MeshGateway>().map(|spec| spec.listeners).unwrap_or_default();
        listeners
            .iter()
            .flat_map(|listener| listener.secrets())
            .any(|name| name == new.name())
    };
    if let Some(gateway) = catalog.list_in(Kind::MeshGateway, new.mesh()).iter().find(uses_it)
        && let Err(why) = ServerCertificate::parse(&content(new))
        && ServerCertificate::parse(&content(old)).is_ok()
    {
        let gateway = gateway.display_name();
        found.add(
            "data",
            format!("MeshGateway {gateway} keeps its present certificate, because it cannot serve this one: {why}"),
        );
    }
    found
}

/// Returns a warning for each gateway listener that has certificates, but none for its own hostname.
pub(crate) fn warnings(gateway: &Resource, catalog: &ResourceCatalog) -> Vec<String> {
    let listeners = gateway.spec::<MeshGateway>().map(|spec| spec.listeners).unwrap_or_default();
    let mut found = Vec::new();
    for (i, listener) in listeners.iter().enumerate() {
        let secret = |name| catalog.get(&ResourceKey::new(Kind::Secret, gateway.mesh(), name).ok()?);
        // Skip the listener if this control plane lacks one of its Secrets, because that Secret may exist only in a zone.
        let Some(secrets) = listener.secrets().map(secret).collect::<Option<Vec<_>>>() else {
            continue;
        };
        let names: Vec<String> = secrets.iter().flat_map(|secret| host_names(&content(secret))).collect();
        let host = listener.host();
        if let Some(other) = names
            .first()
            .filter(|_| names.iter().all(|name| hostname::intersection(name, host).is_none()))
        {
            found.push(format!(
                "spec.listeners[{i}].tls has a certificate for {other}, but none for {host}: clients will refuse it"
            ));
        }
    }
    found
}
