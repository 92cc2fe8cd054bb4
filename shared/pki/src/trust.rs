//! Trust bundles: the CA certificates that verify the proxies of a trust domain. The certificates are read from the PEM of a MeshTrust or a
//! CA, deduplicated, and grouped by trust domain.
//!
//! A bundle is never empty. It never contains a private key, under any PEM label.
//!
//! Source: SPIFFE Trust Domain and Bundle; Kuma, `pkg/core/resources/apis/meshtrust`.
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;
use std::sync::Arc;

use sha2::{Digest, Sha256};
use time::OffsetDateTime;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::spiffe::TrustDomain;
use crate::text;

/// Maximum number of certificates in a bundle. Each zone adds one, and so does each CA renewal, every few years.
pub const MAX_CERTIFICATES: usize = 256;

/// Why a text is not a valid bundle.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Private keys must not be in a bundle, which everyone can read.
    #[error("section {index} is a private key")]
    PrivateKey { index: usize },
    /// The text contains no certificate.
    #[error("no certificate in it")]
    Empty,
    /// The text is damaged PEM, or is too large.
    #[error("not PEM: {reason}")]
    Pem { reason: String },
    /// A section is not an X.509 certificate.
    #[error("section {index}: {reason}")]
    Certificate { index: usize, reason: String },
    /// The bundle would have more than [`MAX_CERTIFICATES`] certificates.
    #[error("more than {MAX_CERTIFICATES} certificates")]
    TooMany,
    /// The bundle has only intermediate CAs. See [`TrustedCa::is_root`].
    #[error("none of the certificates is self-signed: Envoy does not trust an intermediate CA alone; add the certificate of their root")]
    NoRoot,
}

/// Checks that each text is a valid bundle, and that at least one of them has a root CA.
///
/// # Errors
/// See [`Error`].
pub fn check<'a>(pems: impl IntoIterator<Item = &'a str>) -> Result<(), Error> {
    let mut has_root = false;
    for pem in pems {
        has_root |= TrustBundle::parse(pem)?.has_root();
    }
    if has_root { Ok(()) } else { Err(Error::NoRoot) }
}

/// The SHA-256 of a certificate's DER, which identifies the certificate.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CertFingerprint(pub [u8; 32]);

impl CertFingerprint {
    fn of(der: &[u8]) -> Self {
        Self(Sha256::digest(der).into())
    }

    /// Identifies a set of certificates, regardless of their order. It is the SHA-256 of their sorted fingerprints.
    pub(crate) fn of_all(certificates: &[TrustedCa]) -> Self {
        let mut fingerprints: Vec<_> = certificates.iter().map(|ca| ca.fingerprint).collect();
        fingerprints.sort();
        let mut hash = Sha256::new();
        fingerprints.iter().for_each(|fingerprint| hash.update(fingerprint.0));
        Self(hash.finalize().into())
    }
}

impl fmt::Display for CertFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for CertFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A CA certificate in a trust bundle. The certificate may have expired: expiry is checked only when a chain is verified.
#[derive(Clone, PartialEq, Eq)]
pub struct TrustedCa {
    der: Arc<[u8]>,
    fingerprint: CertFingerprint,
    is_ca: bool,
    is_root: bool,
    most_below: Option<u32>,
    not_before: OffsetDateTime,
    not_after: OffsetDateTime,
}

impl TrustedCa {
    pub(crate) fn from_der(der: &[u8]) -> Result<Self, String> {
        let (rest, parsed) = X509Certificate::from_der(der).map_err(|_| "it is not an X.509 certificate".to_owned())?;
        if !rest.is_empty() {
            return Err("bytes after the certificate".to_owned());
        }
        let time = |unix: i64| OffsetDateTime::from_unix_timestamp(unix).map_err(|_| "its validity period is not a valid date".to_owned());
        Ok(Self {
            fingerprint: CertFingerprint::of(der),
            is_ca: parsed.is_ca(),
            is_root: is_self_signed(&parsed),
            most_below: parsed
                .basic_constraints()
                .ok()
                .flatten()
                .and_then(|basic| basic.value.path_len_constraint),
            not_before: time(parsed.validity().not_before.timestamp())?,
            not_after: time(parsed.validity().not_after.timestamp())?,
            der: der.into(),
        })
    }

    /// The certificate.
    pub fn der(&self) -> &[u8] {
        &self.der
    }

    /// The certificate as PEM.
    pub fn to_pem(&self) -> String {
        text::encode(text::CERTIFICATE, &self.der)
    }

    /// SHA-256 of the DER.
    pub fn fingerprint(&self) -> CertFingerprint {
        self.fingerprint
    }

    /// Whether the certificate may sign other certificates. Kuma does not check that, but proxies do.
    pub fn is_ca(&self) -> bool {
        self.is_ca
    }

    /// Whether the certificate is self-signed. Envoy accepts a chain only if it ends in a self-signed certificate of the bundle, so an intermediate
    /// CA alone verifies nothing.
    ///
    /// Envoy's SPIFFE validator gives BoringSSL the trust domain's certificates as its store, and does not allow partial chains. Source:
    /// `source/extensions/transport_sockets/tls/cert_validator/spiffe/spiffe_validator.cc`.
    pub fn is_root(&self) -> bool {
        self.is_root
    }

    /// Returns the path length constraint, if there is one: the maximum number of CAs between this CA and a workload's certificate.
    pub(crate) fn most_below(&self) -> Option<u32> {
        self.most_below
    }

    /// Start and end of the certificate's validity.
    pub fn validity(&self) -> (OffsetDateTime, OffsetDateTime) {
        (self.not_before, self.not_after)
    }
}

/// Whether the certificate is self-signed. Equal subject and issuer names are not enough: when a CA signs its next key, only the key ids differ.
fn is_self_signed(certificate: &X509Certificate<'_>) -> bool {
    let (mut own, mut signer) = (None, None);
    for extension in certificate.iter_extensions() {
        match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => own = Some(id.0),
            ParsedExtension::AuthorityKeyIdentifier(id) => signer = id.key_identifier.as_ref().map(|id| id.0),
            _ => {}
        }
    }
    certificate.subject().as_raw() == certificate.issuer().as_raw() && (own.is_none() || signer.is_none() || own == signer)
}

impl fmt::Debug for TrustedCa {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TrustedCa({})", self.fingerprint)
    }
}

/// CA certificates without duplicates, in the order in which they were added.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrustBundle(Vec<TrustedCa>);

impl TrustBundle {
    /// Reads one or more certificates. Text around them is allowed, other sections are not.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn parse(pem: &str) -> Result<Self, Error> {
        let sections = text::sections(pem.as_bytes()).map_err(|reason| Error::Pem { reason })?;
        // A private key is reported first, whatever else is wrong.
        if let Some(index) = sections.iter().position(|section| text::is_private_key(section.tag())) {
            return Err(Error::PrivateKey { index });
        }
        let mut bundle = Self(Vec::with_capacity(sections.len().min(MAX_CERTIFICATES)));
        for (index, section) in sections.iter().enumerate() {
            if section.tag() != text::CERTIFICATE {
                let reason = format!("{:?} is not a certificate", section.tag());
                return Err(Error::Certificate { index, reason });
            }
            let ca = TrustedCa::from_der(section.contents());
            bundle.push(ca.map_err(|reason| Error::Certificate { index, reason })?)?;
        }
        if bundle.0.is_empty() { Err(Error::Empty) } else { Ok(bundle) }
    }

    /// Adds the certificates of `other` that are missing here. Returns whether there were any.
    ///
    /// # Errors
    /// [`Error::TooMany`] if the bundle becomes full. The certificates that were added before that stay in the bundle.
    pub fn merge(&mut self, other: &Self) -> Result<bool, Error> {
        let mut added = false;
        for ca in &other.0 {
            added |= self.push(ca.clone())?;
        }
        Ok(added)
    }

    fn push(&mut self, ca: TrustedCa) -> Result<bool, Error> {
        if self.contains(ca.fingerprint) {
            return Ok(false);
        }
        if self.0.len() == MAX_CERTIFICATES {
            return Err(Error::TooMany);
        }
        self.0.push(ca);
        Ok(true)
    }

    /// Whether the bundle contains this certificate.
    pub fn contains(&self, fingerprint: CertFingerprint) -> bool {
        self.0.iter().any(|ca| ca.fingerprint == fingerprint)
    }

    /// Whether the two bundles have a certificate in common.
    pub fn shares_a_ca_with(&self, other: &Self) -> bool {
        other.0.iter().any(|ca| self.contains(ca.fingerprint))
    }

    /// Whether the bundle has a root, without which it establishes no trust. See [`TrustedCa::is_root`].
    pub fn has_root(&self) -> bool {
        self.0.iter().any(|ca| ca.is_ca && ca.is_root)
    }

    /// The certificates, at least one.
    pub fn certificates(&self) -> &[TrustedCa] {
        &self.0
    }

    /// Identifies the set of certificates, regardless of their order.
    pub fn fingerprint(&self) -> CertFingerprint {
        CertFingerprint::of_all(&self.0)
    }

    /// Returns all certificates as one PEM text, for the `trust_bundle` of Envoy's SPIFFE validator.
    pub fn to_pem(&self) -> String {
        self.0.iter().map(TrustedCa::to_pem).collect()
    }
}

/// Bundles of all trust domains that a proxy accepts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustBundles(BTreeMap<TrustDomain, TrustBundle>);

impl TrustBundles {
    /// Creates an empty collection.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds `bundle` to the bundle of `domain`.
    ///
    /// # Errors
    /// [`Error::TooMany`].
    pub fn add(&mut self, domain: TrustDomain, bundle: &TrustBundle) -> Result<(), Error> {
        match self.0.entry(domain) {
            Entry::Vacant(entry) => {
                entry.insert(bundle.clone());
                Ok(())
            }
            Entry::Occupied(mut entry) => entry.get_mut().merge(bundle).map(drop),
        }
    }

    /// The bundle of `domain`.
    pub fn get(&self, domain: &TrustDomain) -> Option<&TrustBundle> {
        self.0.get(domain)
    }

    /// Iterates over the bundles, sorted by trust domain.
    pub fn iter(&self) -> impl Iterator<Item = (&TrustDomain, &TrustBundle)> {
        self.0.iter()
    }

    /// Number of domains.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there is no bundle.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ca::{CertificateAuthority, tests::Company};

    fn ca(domain: &str) -> crate::ca::CaMaterial {
        CertificateAuthority::generate(&domain.parse().unwrap(), OffsetDateTime::UNIX_EPOCH).unwrap()
    }

    #[test]
    fn bundle_parsing_drops_duplicate_certificates() {
        let (a, b) = (ca("a").cert_pem, ca("b").cert_pem);
        let bundle = TrustBundle::parse(&format!("# first\n{a}\n{b}{a}")).unwrap();
        assert_eq!(bundle.certificates().len(), 2);
        assert_eq!(bundle.to_pem(), format!("{a}{b}"));
        assert!(bundle.certificates().iter().all(TrustedCa::is_ca));
        let swapped = TrustBundle::parse(&format!("{b}{a}")).unwrap();
        assert_ne!(bundle, swapped);
        assert_eq!(bundle.fingerprint(), swapped.fingerprint());
        assert_ne!(bundle.fingerprint(), TrustBundle::parse(&a).unwrap().fingerprint());
    }

    #[test]
    fn only_a_self_signed_certificate_is_a_root() {
        let company = Company::new();
        let has_root = |pem: &str| TrustBundle::parse(pem).unwrap().has_root();
        assert!(has_root(&company.root) && has_root(&format!("{}{}", company.issuing, company.root)));
        assert!(!has_root(&company.issuing) && !has_root(&format!("{}{}", company.mesh.cert_pem, company.issuing)));
        // The rollover certificate has equal subject and issuer names, but it is not self-signed: the root's old key signed the new key.
        assert!(!has_root(&company.rollover));
        assert_eq!(check([company.issuing.as_str(), &company.root]), Ok(()));
        assert_eq!(check([company.issuing.as_str(), &company.rollover]), Err(Error::NoRoot));
        assert_eq!(check([company.root.as_str(), "words"]), Err(Error::Empty));
    }

    #[test]
    fn invalid_trust_bundle_is_rejected() {
        let made = ca("a");
        assert_eq!(TrustBundle::parse(""), Err(Error::Empty));
        assert_eq!(TrustBundle::parse("just words"), Err(Error::Empty));
        let with_key = format!("{}{}", made.cert_pem, made.key_pem);
        assert_eq!(TrustBundle::parse(&with_key), Err(Error::PrivateKey { index: 1 }));
        for label in ["RSA PRIVATE KEY", "EC PRIVATE KEY", "ENCRYPTED PRIVATE KEY", "OPENSSH PRIVATE KEY"] {
            assert_eq!(
                TrustBundle::parse(&text::encode(label, b"x")),
                Err(Error::PrivateKey { index: 0 }),
                "{label}"
            );
        }
        assert!(matches!(TrustBundle::parse(&made.cert_pem[..100]), Err(Error::Pem { .. })));
        let rubbish = text::encode(text::CERTIFICATE, b"rubbish");
        assert!(matches!(TrustBundle::parse(&rubbish), Err(Error::Certificate { index: 0, .. })));
        let request = text::encode("CERTIFICATE REQUEST", b"x");
        let mixed = format!("{}{request}", made.cert_pem);
        assert!(matches!(TrustBundle::parse(&mixed), Err(Error::Certificate { index: 1, .. })));
        let mut longer = pem::parse(&made.cert_pem).unwrap().into_contents();
        longer.push(0);
        assert!(matches!(
            TrustBundle::parse(&text::encode(text::CERTIFICATE, &longer)),
            Err(Error::Certificate { .. })
        ));
    }

    #[test]
    fn bundles_of_one_domain_are_joined() {
        let (a, b): (TrustDomain, TrustDomain) = ("a".parse().unwrap(), "b".parse().unwrap());
        let parse = |domain| TrustBundle::parse(&ca(domain).cert_pem).unwrap();
        let (old, new, other) = (parse("a"), parse("a"), parse("b"));
        let mut all = TrustBundles::new();
        for (domain, bundle) in [(&a, &old), (&a, &new), (&b, &other), (&a, &old)] {
            all.add(domain.clone(), bundle).unwrap();
        }
        assert_eq!((all.len(), all.get(&a).unwrap().certificates().len()), (2, 2));
        assert!(all.get(&a).unwrap().shares_a_ca_with(&new) && !new.shares_a_ca_with(&old));
        assert_eq!(all.iter().map(|(domain, _)| domain.as_str()).collect::<Vec<_>>(), ["a", "b"]);
    }
}
