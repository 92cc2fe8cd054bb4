//! TLS configuration of the client. It trusts exactly one CA file, and none of the machine's CAs.
//!
//! The file is PEM with one or more CA certificates. The server's certificate and its name or address are always verified; that cannot be
//! switched off.
use std::path::Path;
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};
use tokio_rustls::TlsConnector;

use super::Error;

/// A set of trusted CAs, cheap to clone.
#[derive(Clone, Debug)]
pub struct TlsTrustRoots(Arc<ClientConfig>);

impl TlsTrustRoots {
    /// Trusts the CAs of this PEM file.
    ///
    /// # Errors
    /// [`Error::CaFile`] if the file cannot be read, has no certificate, or has an invalid one.
    pub fn from_ca_file(path: &Path) -> Result<Self, Error> {
        let bad = |problem: String| Error::CaFile {
            path: path.display().to_string(),
            problem,
        };
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_file_iter(path).map_err(|e| bad(e.to_string()))? {
            let certificate = certificate.map_err(|e| bad(e.to_string()))?;
            roots.add(certificate).map_err(|e| bad(e.to_string()))?;
        }
        if roots.is_empty() {
            return Err(bad("no certificate in it".into()));
        }
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|e| bad(e.to_string()))?
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Self(Arc::new(config)))
    }

    /// Returns a copy without TLS session resumption, so that every connection makes a full handshake, as separate machines would. The copy
    /// offers `protocol` (`h2` or `http/1.1`) by ALPN.
    #[must_use]
    pub fn of_many(&self, protocol: &str) -> Self {
        let mut config = ClientConfig::clone(&self.0);
        config.resumption = Resumption::disabled();
        config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
        Self(Arc::new(config))
    }

    /// Returns a TLS connector that trusts these CAs.
    #[must_use]
    pub fn connector(&self) -> TlsConnector {
        TlsConnector::from(self.0.clone())
    }
}
