//! TLS versions and ciphers between proxies.

use serde::Serialize;
use ursa_model::kind::{mesh_external_service::TlsVersion, mesh_tls::TlsCipher};

/// The TLS versions and ciphers that a proxy accepts from other proxies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct TlsParams {
    /// Minimum version: TLS 1.2 or 1.3.
    pub oldest: TlsVersion,
    /// Maximum version; at least `oldest`.
    pub newest: TlsVersion,
    /// Cipher suites for TLS 1.2. If empty, Envoy's defaults apply.
    pub ciphers: Vec<TlsCipher>,
}

impl Default for TlsParams {
    /// By default only TLS 1.3 is accepted.
    fn default() -> Self {
        Self {
            oldest: TlsVersion::V13,
            newest: TlsVersion::V13,
            ciphers: Vec::new(),
        }
    }
}

impl TlsParams {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}
