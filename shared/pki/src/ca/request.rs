//! Asks a CA outside of Ursa to sign a new CA. The key of the new CA is made here, and is never sent.

use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};

use super::{Error, KeyType, uri};
use crate::spiffe::TrustDomain;

/// Longest common name. Source: RFC 5280, `ub-common-name`.
const MAX_COMMON_NAME: usize = 64;

/// A certificate signing request, without its private key.
#[derive(Clone, Debug)]
pub struct SigningRequest {
    /// The request in PKCS#10. It contains only names, because Vault and cert-manager take the constraints and usages of a CA from their own parameters.
    pub csr_pem: String,
    /// The subject in the request.
    pub common_name: String,
    /// The URI in the request: the trust domain's SPIFFE ID.
    pub uri: String,
}

impl SigningRequest {
    /// Creates a signing request for a CA of this trust domain. Also returns the new P-256 key in PKCS#8.
    ///
    /// # Errors
    /// The crypto library fails.
    pub fn new(domain: &TrustDomain) -> Result<(Self, String), Error> {
        let pair = KeyPair::generate_for(KeyType::EcP256.algorithm())?;
        let common_name: String = domain.as_str().chars().take(MAX_COMMON_NAME).collect();
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, common_name.as_str());
        params.subject_alt_names = vec![uri(&domain.id())?];
        let request = Self {
            csr_pem: params.serialize_request(&pair)?.pem()?,
            common_name,
            uri: domain.id().to_string(),
        };
        Ok((request, pair.serialize_pem()))
    }
}
