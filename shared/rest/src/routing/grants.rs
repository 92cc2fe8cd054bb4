//! Keeps a user with a role from making a proxy more than the role names: another identity, a zone's ingress or egress, or a gateway
//! with somebody else's private key. Nor may the user have a proxy send a Secret away.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::Value;
use ursa_model::{
    Kind, Labels, ResourceKey,
    kind::{
        access_role::{RequestedAction, ZONE_PROXY_TAGS, token_tags},
        common::SecureDataSource,
        dataplane::Dataplane,
        mesh_gateway::MeshGateway,
        mesh_identity::MeshIdentity,
    },
    labels::{DISPLAY_NAME, K8S_PREFIX, WORKLOAD},
    relay::TUNNELS,
};
use ursa_pki::token::DataplaneClaims;
use ursa_policy::identity::deciding_labels;

use super::call::RequestContext;
use crate::base::Error;

/// Returns each Secret whose private key a gateway's proxies get, with their workload.
fn keys_of(gateway: &MeshGateway) -> BTreeSet<(&str, &str)> {
    let secrets = gateway.listeners.iter().flat_map(|listener| listener.secrets());
    secrets.map(|secret| (secret, gateway.workload().unwrap_or_default())).collect()
}

/// Returns the data sources in a spec that a proxy uses as credentials. Certificates are public, and are left out.
fn credentials(spec: &Value) -> Vec<SecureDataSource> {
    match spec {
        Value::Array(items) => items.iter().flat_map(credentials).collect(),
        Value::Object(fields) => {
            let inner = fields.iter().filter(|(name, _)| !matches!(name.as_str(), "caCert" | "clientCert"));
            inner
                .flat_map(|(_, field)| credentials(field))
                .chain(SecureDataSource::deserialize(spec))
                .collect()
        }
        _ => Vec::new(),
    }
}

impl RequestContext {
    /// Whether the caller may not read this Secret.
    fn is_hidden(&self, mesh: &str, secret: &str) -> bool {
        ResourceKey::new(Kind::Secret, mesh, secret).is_ok_and(|secret| !self.may_read(&secret))
    }

    /// Requires permission to issue a proxy's token with these claims. `what` completes the message "cannot access …".
    pub(crate) fn require_token(&self, claims: &DataplaneClaims, what: &str) -> Result<(), Error> {
        if self.is_admin() {
            return Ok(());
        }
        let name = (!claims.name.is_empty()).then(|| (DISPLAY_NAME.to_owned(), vec![claims.name.clone()]));
        let tags = token_tags(&claims.workload, claims.tags.clone().into_iter().chain(name));
        let keys = self.granting_tags(claims);
        let granting: Vec<&str> = tags.iter().map(|(key, _)| key.as_str()).filter(|key| keys.contains(*key)).collect();
        let (mesh, tags) = (claims.mesh.as_str(), tags.as_slice());
        self.require(&[RequestedAction::DataplaneToken { mesh, tags, granting: &[] }], what)?;
        let why = format!(
            "{what}: a rule's dpToken must name the tags that give an identity or a role, which are {}",
            granting.join(", ")
        );
        self.require(
            &[RequestedAction::DataplaneToken {
                mesh,
                tags,
                granting: &granting,
            }],
            why,
        )
    }

    /// Returns the names of the tags that would give the proxy of a token an identity or a role.
    fn granting_tags(&self, claims: &DataplaneClaims) -> BTreeSet<String> {
        let mut keys = BTreeSet::from(ZONE_PROXY_TAGS.map(str::to_owned));
        let identities = self.catalog.list_in(Kind::MeshIdentity, &claims.mesh);
        for identity in identities.iter().filter_map(|identity| identity.spec::<MeshIdentity>().ok()) {
            keys.extend(deciding_labels(&identity, &Labels::new()));
        }
        let gateways = self.catalog.list_in(Kind::MeshGateway, &claims.mesh);
        let is_served = |gateway: MeshGateway| gateway.workload() == Some(claims.workload.as_str());
        if gateways.iter().any(|gateway| gateway.spec::<MeshGateway>().is_ok_and(is_served)) {
            keys.insert(WORKLOAD.to_owned());
        }
        // A Pod's ServiceAccount is its workload.
        if keys.iter().any(|key| key.starts_with(K8S_PREFIX)) {
            keys.insert(WORKLOAD.to_owned());
        }
        keys
    }

    /// Requires permission for what a written resource gives to proxies, beyond what its stored version gives.
    pub(crate) fn require_grants(&self, key: &ResourceKey, spec: &Value, labels: &Labels) -> Result<(), Error> {
        let stored = self.catalog.get(key);
        let may_issue = |tag: &str, value: &str| self.roles().0.iter().any(|role| role.grants_tag(key.mesh(), tag, value));
        match key.kind() {
            _ if self.is_admin() => {}
            Kind::Dataplane => {
                let is_same = stored.is_some_and(|stored| {
                    *stored.spec.value() == *spec && [WORKLOAD, TUNNELS].iter().all(|key| stored.labels.get(*key) == labels.get(*key))
                });
                let (ingress, egress) = Dataplane::deserialize(spec).unwrap_or_default().zone_listeners();
                for (tag, has_listener) in ZONE_PROXY_TAGS.into_iter().zip([ingress, egress]) {
                    // A stored listener without its label is one that the proxy's token did not allow.
                    let is_known = is_same && stored.is_some_and(|stored| stored.label(tag).is_some());
                    if has_listener && !is_known && !may_issue(tag, "enabled") {
                        self.require_admin(format!(
                            "the Dataplane of an ingress or egress: a rule's dpToken must name the tag {tag}"
                        ))?;
                    }
                }
            }
            Kind::MeshGateway => {
                let (before, after) = (
                    stored.and_then(|stored| stored.spec::<MeshGateway>().ok()),
                    MeshGateway::deserialize(spec).ok(),
                );
                let known = before.as_ref().map(keys_of).unwrap_or_default();
                for (secret, workload) in after.iter().flat_map(keys_of).filter(|pair| !known.contains(pair)) {
                    if self.is_hidden(key.mesh(), secret) && may_issue(WORKLOAD, workload) {
                        self.require_admin(format!(
                            "the Secret {secret}, which a token for workload {workload} would get: the role needs READ for it"
                        ))?;
                    }
                }
            }
            // The writer chooses the host that gets the credential, so any change of the spec can disclose it.
            Kind::MeshExternalService | Kind::MeshJWT if stored.is_none_or(|stored| *stored.spec.value() != *spec) => {
                for source in credentials(spec) {
                    if let Some(secret) = source.secret_name().filter(|secret| self.is_hidden(key.mesh(), secret)) {
                        self.require_admin(format!(
                            "the Secret {secret}, which this {} uses at another host: the role needs READ for it",
                            key.kind()
                        ))?;
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }
}
