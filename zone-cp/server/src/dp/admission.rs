//! Decides whether a proxy may get its configuration. The check runs twice: at `POST /bootstrap`, so that the operator sees why a proxy is
//! rejected, and when Envoy opens its xDS stream, where the result is enforced.

use std::sync::Arc;

use time::OffsetDateTime;
use ursa_model::{Kind, Resource, labels};
use ursa_pki::token::{DataplaneClaims, Error as TokenError};
use ursa_policy::ParsedResource;
use ursa_runtime::error::ErrorChain;
use ursa_state::StoreView;
use ursa_zone_world::{identity, phase, world::MeshSnapshot};

use super::{
    auth::ProxyAuthError,
    binding,
    registrar::{DataplaneRegistrar, RegisteredDataplane},
};

/// Checks a proxy's token against two Dataplanes: the one that the proxy sends, and the one that is stored under the proxy's name.
///
/// # Errors
/// Returns the reason why the proxy is refused.
pub(super) fn authenticate(
    view: &StoreView,
    registrar: &DataplaneRegistrar,
    registered: &RegisteredDataplane,
    token: Option<&str>,
    now: OffsetDateTime,
) -> Result<DataplaneClaims, ProxyAuthError> {
    let (tokens, proxy) = (&registrar.tokens, &registered.proxy);
    let resource = Resource::unstored(
        registered.key.clone(),
        registered.labels.clone(),
        registered.canonical.as_ref().clone(),
    );
    let dataplane = ParsedResource {
        resource: Arc::new(resource),
        spec: registered.spec.clone(),
    };
    // Build a minimal `MeshSnapshot` with only the MeshIdentities. That is enough to find the identity that selects the proxy.
    let identities = view.list_in(Kind::MeshIdentity, &proxy.mesh);
    let mesh = MeshSnapshot {
        mesh: proxy.mesh.clone(),
        identities: identities
            .filter_map(|i| ParsedResource::parse(i.clone()).ok())
            .map(Arc::new)
            .collect(),
        ..MeshSnapshot::default()
    };
    let claims = tokens.authenticate(Some(&mesh), proxy, &dataplane, token, now)?;
    binding::check_author(&claims, &registered.labels, registrar.in_pods)?;
    if let Some(chosen) = mesh.identities_of(&dataplane).first() {
        let bound = binding::bound_labels(&claims, &registered.labels, registrar.in_pods);
        let tags = identity::unbound_labels(&chosen.spec, &registered.labels, bound.as_deref());
        if !tags.is_empty() {
            let identity = chosen.resource.display_name().to_owned();
            return Err(ProxyAuthError::UnboundLabels { identity, tags });
        }
    }
    let stored = view.get(&registered.key);
    if let Some(stored) = stored.filter(|s| phase::without(&s.labels) != registered.labels) {
        tokens.may_replace(proxy, stored, token, now)?;
    }
    Ok(claims)
}

/// Whether a rejected proxy may be accepted on a retry. A missing signing key may still arrive from the global control plane, and a
/// conflicting old Dataplane is deleted some time after its proxy disconnects.
pub(super) fn is_temporary(denied: &ProxyAuthError) -> bool {
    matches!(
        denied,
        ProxyAuthError::NoKey(_) | ProxyAuthError::Taken(_) | ProxyAuthError::Token(TokenError::UnknownKey(_) | TokenError::NotYetValid(_))
    )
}

/// Formats a refusal for the operator, with the way to fix it.
pub(super) fn explain(denied: &ProxyAuthError, registered: &RegisteredDataplane) -> String {
    let reason = ErrorChain(denied).to_string();
    match denied {
        ProxyAuthError::Mismatch {
            claim: "workload",
            token,
            proxy,
        } if proxy.is_empty() => {
            format!(
                "{reason}; the Dataplane has no label {}: add it, with the value {token}",
                labels::WORKLOAD
            )
        }
        ProxyAuthError::UnboundLabels { tags, .. } => {
            format!(
                "{reason}; a token for this proxy: {} --tag {}",
                token_command(registered),
                tags.join(" --tag ")
            )
        }
        ProxyAuthError::Tag { key, have: Some(zone), .. } if key == labels::ZONE => {
            format!("{reason}; a token for this proxy: {} --zone {zone}", token_command(registered))
        }
        ProxyAuthError::Token(_)
        | ProxyAuthError::Mismatch { .. }
        | ProxyAuthError::Tag { .. }
        | ProxyAuthError::NoZoneProxy(_)
        | ProxyAuthError::NoToken => {
            format!("{reason}; a token for this proxy: {}", token_command(registered))
        }
        _ => reason,
    }
}

/// The command that makes a token for a proxy.
pub(super) fn token_command(registered: &RegisteredDataplane) -> String {
    let proxy = &registered.proxy;
    let mut command = format!("ursactl token dataplane --mesh {} --name {}", proxy.mesh, proxy.name);
    if let Some(workload) = registered.labels.get(labels::WORKLOAD) {
        command += &format!(" --workload {workload}");
    }
    for listener in [labels::LISTENER_ZONE_INGRESS, labels::LISTENER_ZONE_EGRESS] {
        if registered.labels.contains_key(listener) {
            command += &format!(" --tag {listener}=enabled");
        }
    }
    command + " --valid-for 24h"
}
