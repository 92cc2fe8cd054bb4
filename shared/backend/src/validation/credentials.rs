//! Checks the keys and certificates in a resource.

use serde_json::from_value;
use ursa_model::{
    FieldViolations, Kind,
    kind::{
        mesh_identity::MeshIdentity,
        mesh_trust::MeshTrust,
        secret::{self, Secret},
    },
    name::is_dns1035_label,
};
use ursa_pki::token::{TokenSecretFamily, VerifyingKey};

use super::{ResourceToValidate, label_field};

/// Maximum number of zones to which a secret can be limited.
const MAX_ZONES: usize = 256;

/// Whether a resource may contain keys or certificates, whose validation is too slow for an async thread that serves many writes.
pub fn holds_credentials(kind: Kind, mesh: &str, name: &str) -> bool {
    matches!(kind, Kind::MeshTrust | Kind::MeshIdentity) || token_family(kind, mesh, name).is_some()
}

/// If the secret is used to sign or revoke tokens, returns which tokens it is for.
pub fn token_family(kind: Kind, mesh: &str, name: &str) -> Option<TokenSecretFamily> {
    match kind {
        Kind::Secret => TokenSecretFamily::of_mesh(mesh, name),
        Kind::GlobalSecret => TokenSecretFamily::of_global(name),
        _ => None,
    }
}

/// Validates a secret that holds a token signing key or a token revocation list, and the zones of any secret.
pub(super) fn check_token_secret(candidate: &ResourceToValidate<'_>, found: &mut FieldViolations) {
    if let Some(family) = token_family(candidate.kind, candidate.mesh, candidate.name)
        // Skip a secret without data, because its parser has already reported that error.
        && let Some(content) = from_value::<Secret>(candidate.spec.clone()).ok().and_then(|secret| secret.bytes())
        && let Err(why) = family.check(candidate.name, &content)
        // A restore takes the public half of a key of proxy tokens from a zone.
        && !(candidate.kind == Kind::Secret && secret::is_withheld(candidate.labels) && VerifyingKey::parse(&content).is_ok())
    {
        found.add("data", why.to_string());
    }
    check_zones(candidate, found);
}

/// Validates the label that limits a secret to some zones.
fn check_zones(candidate: &ResourceToValidate<'_>, found: &mut FieldViolations) {
    let Some(zones) = secret::zones(candidate.labels) else { return };
    let field = label_field(secret::ZONES);
    if !matches!(candidate.kind, Kind::Secret | Kind::GlobalSecret) {
        found.add(field, "limits only a Secret or a GlobalSecret: every zone would get this resource");
    } else if token_family(candidate.kind, candidate.mesh, candidate.name).is_some() {
        found.add(
            field,
            "cannot limit the keys or revocations of tokens, because every zone needs them",
        );
    } else if zones.len() > MAX_ZONES || !zones.iter().all(|zone| is_dns1035_label(zone)) {
        found.add(
            field,
            format!("must be 1 to {MAX_ZONES} names of zones, separated by commas, or * for all zones"),
        );
    }
}

/// Validates the CAs in a resource. Envoy accepts no peer if a MeshTrust has no self-signed certificate, and a proxy serves nothing if its
/// CA cannot issue certificates.
pub(super) fn check_certificates(candidate: &ResourceToValidate<'_>, found: &mut FieldViolations) {
    match candidate.kind {
        Kind::MeshTrust => {
            if let Ok(trust) = from_value::<MeshTrust>(candidate.spec.clone())
                && let Err(why) = ursa_pki::trust::check(trust.pems())
            {
                found.add("spec.caBundles", why.to_string());
            }
        }
        Kind::MeshIdentity => {
            if let Ok(identity) = from_value::<MeshIdentity>(candidate.spec.clone())
                && let Some((certificate, key)) = identity.inline_ca()
                && let Err(why) = ursa_pki::CertificateAuthority::load(certificate, key)
            {
                found.add("spec.provider.bundled.ca", why.to_string());
            }
        }
        _ => {}
    }
}
