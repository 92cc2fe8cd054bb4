//! The secrets that a proxy gets over SDS: its certificates and the CAs that it trusts.

use std::{collections::BTreeMap, fmt};

use serde::Serialize;
use ursa_zone_world::external_sources::SecretText;

/// Name of the SDS secret in which a SPIRE agent serves its own and all federated trust bundles.
/// Source: SPIRE Agent Configuration Reference, "Envoy SDS Support".
pub const SPIRE_BUNDLES: &str = "ALL";

/// The cluster of the SPIRE agent.
pub const SPIRE_AGENT: &str = "system_identity_sds-spire-agent";

/// An SDS secret; its name is its key in the plan.
#[derive(Clone, PartialEq, Serialize)]
pub enum SdsSecret {
    Identity {
        /// The certificate chain in PEM, with the leaf first.
        chain_pem: String,
        /// The private key in PEM. It is never serialised, because a dry run must not show keys and
        /// the chain already identifies the certificate.
        #[serde(skip_serializing)]
        key_pem: String,
    },
    /// The CA certificates of each trust domain, as joined PEM texts. Never empty, because Envoy rejects that.
    Trust { domains: BTreeMap<String, String> },
    /// PEM certificates of the CAs that verify servers outside of the mesh.
    Authorities { pem: String },
    /// A certificate and its key in files on the proxy's machine. Envoy reloads them when they are replaced.
    Files { chain: String, key: String },
    /// A password or a token, for a filter.
    Text(SecretText),
}

impl fmt::Debug for SdsSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Identity { .. } => f.write_str("Identity(***)"),
            Self::Text(_) => f.write_str("Text(***)"),
            Self::Authorities { .. } => f.write_str("Authorities"),
            Self::Files { chain, key } => f.debug_struct("Files").field("chain", chain).field("key", key).finish(),
            Self::Trust { domains } => f.debug_struct("Trust").field("domains", &domains.keys()).finish(),
        }
    }
}

impl SdsSecret {
    /// Whether the secret holds a private key or token, and so must stay out of shared caches.
    pub fn is_private(&self) -> bool {
        matches!(self, Self::Identity { .. } | Self::Text(_))
    }
}
