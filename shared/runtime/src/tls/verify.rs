//! Decides which servers a client accepts. The server's certificate must either be signed by a trusted CA, or be one of the trusted
//! certificates itself.
//!
//! The server name and the validity period are always checked. A trusted certificate is accepted as a server certificate because of Kuma
//! 2.14: at its first start, it creates one self-signed certificate that is both CA and server certificate. WebPKI rejects a CA as a server
//! certificate, even if the operator configured exactly that certificate (docs/guides/migrate-from-kuma-3.md).
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error as TlsError, RootCertStore, SignatureScheme};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{Error, given, provider, unusable_ca};

#[derive(Debug)]
struct PinnedOrSignedVerifier {
    certificates: Vec<CertificateDer<'static>>,
    signed: Arc<WebPkiServerVerifier>,
    /// Additional names for which a server's certificate may be valid, instead of the name that the client connected to.
    names: Vec<ServerName<'static>>,
}

/// Creates a verifier. It accepts a server certificate that is signed by a CA in `ca_pem`, or that is itself in `ca_pem`.
///
/// # Errors
/// `ca_pem` holds no certificate, or one that cannot be a root.
pub fn server_verifier(ca_pem: &[u8]) -> Result<Arc<dyn ServerCertVerifier>, Error> {
    server_verifier_of(ca_pem, Vec::new())
}

/// Like [`server_verifier`], but also accepts a certificate that is valid for one of `names` instead of the name that the client used. Use it for
/// servers that forward connections to each other.
///
/// # Errors
/// `ca_pem` holds no certificate, or one that cannot be a root.
pub fn server_verifier_of(ca_pem: &[u8], names: Vec<ServerName<'static>>) -> Result<Arc<dyn ServerCertVerifier>, Error> {
    let certificates = given(ca_pem)?;
    let mut roots = RootCertStore::empty();
    for certificate in &certificates {
        let added = roots.add(certificate.clone());
        added.map_err(|_| unusable_ca("a CERTIFICATE section in it is not a valid certificate".to_owned()))?;
    }
    let signed = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider())
        .build()
        .map_err(|error| unusable_ca(error.to_string()))?;
    Ok(Arc::new(PinnedOrSignedVerifier {
        certificates,
        signed,
        names,
    }))
}

impl PinnedOrSignedVerifier {
    fn verify(
        &self,
        server: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        if !self.certificates.contains(server) {
            return self.signed.verify_server_cert(server, intermediates, name, ocsp, now);
        }
        verify_server_name(&ParsedCertificate::try_from(server)?, name)?;
        let (_, parsed) = X509Certificate::from_der(server).map_err(|_| CertificateError::BadEncoding)?;
        let (from, until) = (parsed.validity().not_before.timestamp(), parsed.validity().not_after.timestamp());
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        if now < from {
            return Err(CertificateError::NotValidYet.into());
        }
        if now > until {
            return Err(CertificateError::Expired.into());
        }
        Ok(ServerCertVerified::assertion())
    }
}

impl ServerCertVerifier for PinnedOrSignedVerifier {
    fn verify_server_cert(
        &self,
        server: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        called: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        let verify = |name: &ServerName<'_>| self.verify(server, intermediates, name, ocsp, now);
        // If no name matches, report the error for the name that the client used.
        verify(called).or_else(|refused| self.names.iter().find_map(|name| verify(name).ok()).ok_or(refused))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        self.signed.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        self.signed.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signed.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};

    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    /// Creates a CA that is valid now, with `name` as its server name.
    fn authority(name: &str) -> (rcgen::Certificate, Issuer<'static, KeyPair>) {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_before = time::OffsetDateTime::now_utc() - DAY;
        params.not_after = time::OffsetDateTime::now_utc() + DAY;
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        (certificate, Issuer::new(params, key))
    }

    fn check(ca: &rcgen::Certificate, server: &CertificateDer<'_>, name: &str, now: UnixTime) -> Result<(), TlsError> {
        let verifier = server_verifier(ca.pem().as_bytes()).unwrap();
        let name = ServerName::try_from(name.to_owned()).unwrap();
        verifier.verify_server_cert(server, &[], &name, &[], now).map(|_| ())
    }

    #[test]
    fn pinned_certificate_is_trusted_within_its_name_and_validity() {
        let (ca, _) = authority("kuma.example");
        let now = UnixTime::now();
        assert_eq!(check(&ca, ca.der(), "kuma.example", now), Ok(()));
        check(&ca, ca.der(), "other.example", now).unwrap_err();
        let later = |days: u32| UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs()) + DAY * days);
        assert_eq!(
            check(&ca, ca.der(), "kuma.example", later(2)),
            Err(CertificateError::Expired.into())
        );
        let before = UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs()) - DAY * 2);
        assert_eq!(
            check(&ca, ca.der(), "kuma.example", before),
            Err(CertificateError::NotValidYet.into())
        );
    }

    #[test]
    fn unpinned_certificate_must_be_ca_signed_and_not_a_ca() {
        let (ca, issuer) = authority("kuma.example");
        let now = UnixTime::now();
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(["kuma.example".to_owned()]).unwrap();
        let server = params.signed_by(&key, &issuer).unwrap();
        assert_eq!(check(&ca, server.der(), "kuma.example", now), Ok(()));
        check(&ca, server.der(), "other.example", now).unwrap_err();

        let (twin, _) = authority("kuma.example");
        check(&ca, twin.der(), "kuma.example", now).unwrap_err();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let below = params.signed_by(&key, &issuer).unwrap();
        check(&ca, below.der(), "kuma.example", now).unwrap_err();
        let alone = CertificateParams::new(["kuma.example".to_owned()])
            .unwrap()
            .self_signed(&key)
            .unwrap();
        check(&ca, alone.der(), "kuma.example", now).unwrap_err();
    }

    #[test]
    fn server_may_present_the_name_of_a_node_that_forwards_to_it() {
        let (ca, issuer) = authority("kuma.example");
        let names = |names: &[&str]| names.iter().map(|name| ServerName::try_from((*name).to_owned()).unwrap()).collect();
        let verifier = |others: &[&str]| server_verifier_of(ca.pem().as_bytes(), names(others)).unwrap();
        let key = KeyPair::generate().unwrap();
        let server = CertificateParams::new(["10.0.0.2".to_owned()])
            .unwrap()
            .signed_by(&key, &issuer)
            .unwrap();
        let called = ServerName::try_from("10.0.0.1").unwrap();
        let check = |others: &[&str], now| {
            verifier(others)
                .verify_server_cert(server.der(), &[], &called, &[], now)
                .map(|_| ())
        };
        let now = UnixTime::now();
        assert_eq!(check(&["node-3.example", "10.0.0.2"], now), Ok(()));
        let refused = check(&["node-3.example", "10.0.0.3"], now).unwrap_err();
        assert!(refused.to_string().contains("10.0.0.1"), "{refused}");
        let (twin, _) = authority("kuma.example");
        let other = server_verifier_of(twin.pem().as_bytes(), names(&["10.0.0.2"])).unwrap();
        other.verify_server_cert(server.der(), &[], &called, &[], now).unwrap_err();
    }

    #[test]
    fn text_without_a_certificate_is_refused() {
        for text in ["", "kuma.example"] {
            assert!(matches!(server_verifier(text.as_bytes()), Err(Error::Invalid { .. })), "{text:?}");
        }
    }
}
