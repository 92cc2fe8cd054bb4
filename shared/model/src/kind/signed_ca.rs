//! The extensions `vault` and `certmanager` of a MeshIdentity: a CA outside of Ursa signs a CA for each zone.
//!
//! Vault's address and credentials are settings of the zone, not fields here. Otherwise anyone who may write a MeshIdentity could make the zone send its
//! credentials to any server.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::mesh_identity::{CertificateParameters, ProviderExtension, TrustCreation};
use crate::{duration::GoDuration, validate::FieldViolations};

/// Default lifetime of a zone's CA. The zone renews it after half of its lifetime, so the signer may be unreachable for 15 days.
const LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);
/// Minimum lifetime of a zone's CA. Proxies switch to a new CA ten seconds after it is signed, and the old CA must stay valid until then.
const MIN_LIFETIME: Duration = Duration::from_secs(60);
const MAX_NAME: usize = 253;
const CONFIG: &str = "provider.extension.config";

/// The validated configuration of the `vault` or `certmanager` extension.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignedCaConfig {
    pub signer: CaSigner,
    pub lifetime: Duration,
    /// Lifetime of a workload certificate.
    pub expiry: Option<GoDuration>,
    pub creates_trust: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum CaSigner {
    Vault(VaultIssuer),
    CertManager(IssuerRef),
}

/// An issuer of Vault's PKI secrets engine. Both fields are safe as parts of a URL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VaultIssuer {
    pub mount: String,
    pub issuer: String,
}

impl Default for VaultIssuer {
    fn default() -> Self {
        Self {
            mount: "pki".to_owned(),
            issuer: "default".to_owned(),
        }
    }
}

/// A reference to an issuer, as in cert-manager's own resources. cert-manager supplies the defaults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IssuerRef {
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Config {
    pki: Option<VaultIssuer>,
    issuer_ref: Option<IssuerRef>,
    ca_lifetime: Option<GoDuration>,
    certificate_parameters: Option<CertificateParameters>,
    mesh_trust_creation: Option<TrustCreation>,
}

impl SignedCaConfig {
    /// Parses and validates the extension. Returns `None` if it is neither `vault` nor `certmanager`.
    pub fn of(extension: &ProviderExtension) -> Option<Result<Self, FieldViolations>> {
        let is_vault = match extension.name.as_str() {
            "vault" => true,
            "certmanager" => false,
            _ => return None,
        };
        let read = Self::read(is_vault, extension.config.clone().unwrap_or_else(|| json!({})));
        Some(read.map_err(|(field, reason)| {
            let mut found = FieldViolations::default();
            found.add(format!("{CONFIG}{field}"), reason);
            found
        }))
    }

    fn read(is_vault: bool, config: Value) -> Result<Self, (&'static str, String)> {
        let refuse = |field, reason: &str| Err((field, reason.to_owned()));
        if config.get("connection").is_some() {
            return refuse(
                ".connection",
                "does not exist here: give each zone control plane the setting vault.address",
            );
        }
        let config: Config = serde_json::from_value(config).map_err(|error| ("", error.to_string()))?;
        let signer = match (is_vault, config.pki, config.issuer_ref) {
            (true, _, Some(_)) => return refuse(".issuerRef", "is for certmanager; vault takes pki"),
            (false, Some(_), _) => return refuse(".pki", "is for vault; certmanager takes issuerRef"),
            (true, pki, None) => CaSigner::Vault(pki.unwrap_or_default()),
            (false, None, Some(issuer)) if is_name(&issuer.name) => CaSigner::CertManager(issuer),
            (false, None, _) => return refuse(".issuerRef.name", "must be the name of an Issuer or a ClusterIssuer"),
        };
        match &signer {
            CaSigner::Vault(pki) if !is_vault_path(&pki.mount) => {
                return refuse(".pki.mount", "must be a path of Vault, such as pki or mesh/pki");
            }
            CaSigner::Vault(pki) if !is_name(&pki.issuer) => return refuse(".pki.issuer", "must be the name or the ID of an issuer"),
            _ => {}
        }
        let lifetime = config.ca_lifetime.map_or(LIFETIME, |lifetime| lifetime.0);
        if lifetime < MIN_LIFETIME {
            return refuse(".caLifetime", "must be at least 1m");
        }
        Ok(Self {
            signer,
            lifetime,
            expiry: config.certificate_parameters.and_then(|parameters| parameters.expiry),
            creates_trust: config.mesh_trust_creation != Some(TrustCreation::Disabled),
        })
    }
}

/// Whether the text is safe in a URL path: it needs no escaping and allows no path traversal. A trailing slash is allowed, because Vault
/// shows mounts with one.
pub fn is_vault_path(text: &str) -> bool {
    text.len() <= MAX_NAME && text.trim_matches('/').split('/').all(is_name)
}

fn is_name(text: &str) -> bool {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    is_plain && text.len() <= MAX_NAME && !text.trim_matches('.').is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(name: &str, config: Value) -> Result<SignedCaConfig, String> {
        let extension = ProviderExtension {
            name: name.to_owned(),
            config: Some(config),
        };
        SignedCaConfig::of(&extension).unwrap().map_err(|found| found.to_string())
    }

    #[test]
    fn vault_issuer_has_no_required_fields() {
        let read = read("vault", json!({})).unwrap();
        assert_eq!(read.signer, CaSigner::Vault(VaultIssuer::default()));
        assert!(read.creates_trust && read.lifetime == LIFETIME);
    }

    #[test]
    fn invalid_spec_error_names_the_field() {
        for (name, config, said) in [
            ("vault", json!({"pki": {"mount": "pki/../sys"}}), "pki.mount"),
            ("vault", json!({"pki": {"mount": "pki?x=y"}}), "pki.mount"),
            ("vault", json!({"pki": {"mount": ""}}), "pki.mount"),
            ("vault", json!({"pki": {"issuer": "a/b"}}), "pki.issuer"),
            ("vault", json!({"pki": {"role": "a"}}), "unknown field `role`"),
            ("vault", json!({"connection": {}}), "vault.address"),
            ("vault", json!({"issuerRef": {"name": "a"}}), "vault takes pki"),
            ("vault", json!({"caLifetime": "59s"}), "at least 1m"),
            ("certmanager", json!({}), "issuerRef.name"),
            ("certmanager", json!({"pki": {}}), "certmanager takes issuerRef"),
        ] {
            let why = read(name, config).unwrap_err();
            assert!(why.contains(said), "{why}");
        }
        assert!(read("vault", json!({"pki": {"mount": "mesh/pki/"}})).is_ok());
    }
}
