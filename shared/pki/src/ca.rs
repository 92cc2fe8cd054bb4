//! Certificate authorities of a mesh, and the X.509-SVIDs that they issue.
//!
//! A leaf certificate has exactly one URI SAN, which lies in the CA's trust domain. Its subject is a [`ProxySubject`]. A leaf
//! never outlives its CA or that CA's issuers. zone-cp decides when certificates are issued and where secrets are stored.
//!
//! Source: SPIFFE X509-SVID standard; Kuma, `pkg/core/resources/apis/meshidentity/providers/bundled`.
use std::fmt;

use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair,
    KeyUsagePurpose, PublicKeyData, SanType, SerialNumber, SignatureAlgorithm,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs1KeyDer, PrivatePkcs8KeyDer, PrivateSec1KeyDer};
use time::{Duration, OffsetDateTime};
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::path;
use crate::spiffe::{SpiffeId, TrustDomain};
use crate::subject::ProxySubject;
use crate::text;
use crate::trust::{CertFingerprint, TrustBundle, TrustedCa};

mod reissue;
mod request;
#[cfg(test)]
pub(crate) mod tests;

pub use request::SigningRequest;

/// Lifetime of a generated CA, as in Kuma.
pub const CA_LIFETIME: Duration = Duration::days(3650);
/// Certificates are backdated by this much, so that a machine whose clock is behind accepts new ones. Kuma allows 10 s.
pub const BACKDATE: Duration = Duration::minutes(5);
/// Maximum jitter of [`renew_at`], as a fraction of the lifetime.
pub const MAX_RENEW_JITTER: f64 = 0.03;

/// Why a CA cannot be loaded or cannot issue a certificate.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The CA's certificate or key is unusable. The operator must provide another.
    #[error("CA {part}: {reason}")]
    Material { part: &'static str, reason: String },
    /// The CA belongs to another trust domain.
    #[error("{id} is not in the trust domain of the CA")]
    TrustDomain { id: SpiffeId },
    /// The SPIFFE ID has no path, so it identifies a trust domain and not a workload.
    #[error("{id} has no path, so names no workload")]
    NoPath { id: SpiffeId },
    /// The CA or one of its issuers is not valid at the time of issuing.
    #[error("the CA, with those above it, is valid from {} to {} only", text::moment(.not_before), text::moment(.not_after))]
    OutsideCaValidity {
        not_before: OffsetDateTime,
        not_after: OffsetDateTime,
    },
    /// The requested validity is zero, negative or too long for a date.
    #[error("a validity of {0} is not possible")]
    Validity(Duration),
    /// The crypto library failed.
    #[error("cannot make a certificate")]
    Crypto(#[from] rcgen::Error),
}

/// Type of a key pair.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeyType {
    /// ECDSA on P-256. It is the default, because it is small and fast.
    #[default]
    EcP256,
    /// ECDSA on P-384.
    EcP384,
    /// Ed25519. Kuma lets operators choose it.
    Ed25519,
    /// RSA 2048, which Kuma uses for its own CAs.
    Rsa2048,
}

impl KeyType {
    fn algorithm(self) -> &'static SignatureAlgorithm {
        match self {
            Self::EcP256 => &rcgen::PKCS_ECDSA_P256_SHA256,
            Self::EcP384 => &rcgen::PKCS_ECDSA_P384_SHA384,
            Self::Ed25519 => &rcgen::PKCS_ED25519,
            Self::Rsa2048 => &rcgen::PKCS_RSA_SHA256,
        }
    }
}

/// A CA's certificate and key. They are stored as two secrets.
#[derive(Clone, PartialEq, Eq)]
pub struct CaMaterial {
    /// The CA's certificate, in PEM.
    pub cert_pem: String,
    /// The CA's private key, in PKCS#8.
    pub key_pem: String,
}

impl fmt::Debug for CaMaterial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CaMaterial")
            .field("cert_pem", &self.cert_pem)
            .finish_non_exhaustive()
    }
}

/// A workload's certificate and key.
#[derive(Clone, PartialEq, Eq)]
pub struct Svid {
    /// SPIFFE id of the certified workload.
    pub spiffe_id: SpiffeId,
    /// The leaf certificate, followed by its CA and that CA's issuers. The root is left out, because verifiers have it in their trust bundle.
    pub cert_chain_pem: String,
    /// The workload's private key, in PKCS#8.
    pub key_pem: String,
    /// Start of validity, in whole seconds.
    pub not_before: OffsetDateTime,
    /// End of validity, whole seconds.
    pub not_after: OffsetDateTime,
    /// Serial number in lower-case hex.
    pub serial: String,
}

impl fmt::Debug for Svid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Svid")
            .field("spiffe_id", &self.spiffe_id)
            .field("serial", &self.serial)
            .field("not_after", &self.not_after)
            .finish_non_exhaustive()
    }
}

/// A CA with its private key, which issues workload certificates.
pub struct CertificateAuthority {
    key: KeyPair,
    /// The CA's subject, byte for byte as in its own certificate. It becomes the issuer name of the certificates that the CA signs.
    subject: Vec<u8>,
    key_id: Option<Vec<u8>>,
    /// The certification path: this CA, then its issuers, as far as they were given.
    way: Vec<TrustedCa>,
    /// The self-signed CAs that were loaded with this one.
    roots: Vec<TrustedCa>,
    trust_domain: Option<TrustDomain>,
    cert_pem: String,
    /// The intermediate certificates that are sent with each leaf.
    chain_pem: String,
    not_before: OffsetDateTime,
    not_after: OffsetDateTime,
}

impl fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CertificateAuthority")
            .field("trust_domain", &self.trust_domain)
            .field("way", &self.way)
            .field("not_after", &self.not_after)
            .finish_non_exhaustive()
    }
}

impl CertificateAuthority {
    /// Generates a self-signed CA for `domain` with an ECDSA P-256 key. It is valid from `now` minus [`BACKDATE`] until `now` plus [`CA_LIFETIME`].
    ///
    /// # Errors
    /// The crypto library fails.
    pub fn generate(domain: &TrustDomain, now: OffsetDateTime) -> Result<CaMaterial, Error> {
        Self::generate_with(domain, KeyType::default(), now)
    }

    /// Like [`Self::generate`], but with the given key type.
    ///
    /// # Errors
    /// The crypto library fails.
    pub fn generate_with(domain: &TrustDomain, key: KeyType, now: OffsetDateTime) -> Result<CaMaterial, Error> {
        let pair = KeyPair::generate_for(key.algorithm())?;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "Ursa");
        params.distinguished_name.push(DnType::OrganizationalUnitName, "Mesh");
        params.distinguished_name.push(DnType::CommonName, domain.as_str());
        params.subject_alt_names = vec![uri(&domain.id())?];
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.serial_number = Some(serial()?);
        params.not_before = now.checked_sub(BACKDATE).ok_or(Error::Validity(CA_LIFETIME))?;
        params.not_after = now.checked_add(CA_LIFETIME).ok_or(Error::Validity(CA_LIFETIME))?;
        let certificate = params.self_signed(&pair)?;
        Ok(CaMaterial {
            cert_pem: certificate.pem(),
            key_pem: pair.serialize_pem(),
        })
    }

    /// Loads a CA that Ursa, Kuma or an operator created. The certificate that matches the key is the CA, and the others are its issuers, in any order.
    ///
    /// The key may be ECDSA (P-256, P-384, P-521), RSA of 2048 bits or more, or Ed25519. It may be encoded as PKCS#8, PKCS#1 or SEC1.
    ///
    /// # Errors
    /// [`Error::Material`] with the reason.
    pub fn load(cert_pem: impl AsRef<[u8]>, key_pem: impl AsRef<[u8]>) -> Result<Self, Error> {
        let of = |part: &'static str| move |reason: String| Error::Material { part, reason };
        let given = certificates(cert_pem.as_ref()).map_err(of("certificate"))?;
        let key = key_pair(key_pem.as_ref()).map_err(of("key"))?;
        Self::from_parts(&given, key).map_err(of("certificate"))
    }

    fn from_parts(given: &[TrustedCa], key: KeyPair) -> Result<Self, String> {
        let own = given.iter().find(|ca| public_key(ca).is_some_and(|own| own == key.der_bytes()));
        let own = own.ok_or("it does not belong to the key")?;
        let (_, parsed) = X509Certificate::from_der(own.der()).map_err(|_| "it is not an X.509 certificate")?;
        if !parsed.is_ca() {
            return Err("it is not a CA (basic constraints)".to_owned());
        }
        if let Ok(Some(usage)) = parsed.key_usage()
            && !usage.value.key_cert_sign()
        {
            return Err("its key usage does not allow signing certificates".to_owned());
        }
        let way = path::up(own, given);
        if let Some(above) = path::too_long(&way) {
            return Err(format!("{} does not allow that many CAs below it (path length)", name(above)));
        }
        let served = way.iter().filter(|ca| !ca.is_root());
        Ok(Self {
            key,
            subject: parsed.subject().as_raw().to_vec(),
            key_id: parsed.iter_extensions().find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
                _ => None,
            }),
            roots: given.iter().filter(|ca| ca.is_ca() && ca.is_root()).cloned().collect(),
            trust_domain: trust_domain(&parsed)?,
            cert_pem: own.to_pem(),
            chain_pem: served.map(TrustedCa::to_pem).collect(),
            not_before: way.iter().map(|ca| ca.validity().0).max().unwrap_or(own.validity().0),
            not_after: way.iter().map(|ca| ca.validity().1).min().unwrap_or(own.validity().1),
            way,
        })
    }

    /// The CA's certificate.
    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// The self-signed certificates that were loaded with this CA, including its own. The trust bundle needs them. Empty if only intermediate CAs
    /// were given.
    pub fn roots(&self) -> &[TrustedCa] {
        &self.roots
    }

    /// Whether the chain is complete up to a self-signed root.
    pub fn leads_to_root(&self) -> bool {
        self.way.last().is_some_and(TrustedCa::is_root)
    }

    /// Whether this CA is self-signed, so that no other CA is above it.
    pub fn is_self_signed(&self) -> bool {
        self.way.first().is_some_and(TrustedCa::is_root)
    }

    /// Whether a verifier that trusts `bundle` accepts the certificates that this CA issues.
    pub fn is_trusted_by(&self, bundle: &TrustBundle) -> bool {
        let Some(own) = self.way.first() else { return false };
        let served = self.way.iter().filter(|ca| !ca.is_root());
        let among: Vec<TrustedCa> = bundle.certificates().iter().chain(served).cloned().collect();
        let way = path::up(own, &among);
        way.last().is_some_and(|top| top.is_root() && bundle.contains(top.fingerprint()))
    }

    /// Returns a fingerprint of this CA's certificate and those of its issuers.
    pub fn fingerprint(&self) -> CertFingerprint {
        CertFingerprint::of_all(&self.way)
    }

    /// Returns the trust domain in the CA's certificate, if there is one.
    pub fn trust_domain(&self) -> Option<&TrustDomain> {
        self.trust_domain.as_ref()
    }

    /// The earliest expiry among the CA and its issuers.
    pub fn not_after(&self) -> OffsetDateTime {
        self.not_after
    }

    /// Returns the CA's expiry time as text for messages.
    pub fn end(&self) -> String {
        text::moment(&self.not_after)
    }

    /// The period in which the CA can issue certificates.
    pub fn validity(&self) -> (OffsetDateTime, OffsetDateTime) {
        (self.not_before, self.not_after)
    }

    /// Checks that the CA can issue at `now`.
    ///
    /// # Errors
    /// [`Error::OutsideCaValidity`].
    pub fn check_time(&self, now: OffsetDateTime) -> Result<(), Error> {
        if (self.not_before..self.not_after).contains(&whole_seconds(now)) {
            return Ok(());
        }
        Err(Error::OutsideCaValidity {
            not_before: self.not_before,
            not_after: self.not_after,
        })
    }

    /// Issues a certificate with a new P-256 key for `id`. It is valid from `now` minus [`BACKDATE`] for `validity`, but never outlives the CA's
    /// chain. The key type does not depend on the CA's: every Envoy accepts P-256, and such a key takes microseconds to generate.
    ///
    /// # Errors
    /// `id` is not a workload of the CA's trust domain; the CA is not valid at `now`; `validity` is not positive.
    pub fn issue(&self, id: &SpiffeId, validity: std::time::Duration, now: OffsetDateTime) -> Result<Svid, Error> {
        self.issue_for(id, &[], &ProxySubject::default(), validity, now)
    }

    /// Whether the CA or one of its issuers [limits subjects](constrains_subjects), so that its certificates must have an empty one.
    pub fn constrains_subjects(&self) -> bool {
        self.way.iter().any(constrains_subjects)
    }

    /// Issues a certificate with a subject. Its `further` URIs follow the SPIFFE ID, as the sidecars of Kuma 2 expect.
    ///
    /// # Errors
    /// A URI is not ASCII, or [`Self::issue`] would fail.
    pub fn issue_for(
        &self,
        id: &SpiffeId,
        further: &[String],
        subject: &ProxySubject,
        validity: std::time::Duration,
        now: OffsetDateTime,
    ) -> Result<Svid, Error> {
        if id.path().is_empty() {
            return Err(Error::NoPath { id: id.clone() });
        }
        if self.trust_domain.as_ref().is_some_and(|domain| !id.is_member_of(domain)) {
            return Err(Error::TrustDomain { id: id.clone() });
        }
        self.check_time(now)?;
        let now = whole_seconds(now);
        let validity = Duration::try_from(validity).unwrap_or(Duration::MAX);
        if validity < Duration::SECOND {
            return Err(Error::Validity(validity));
        }
        let not_before = now.checked_sub(BACKDATE).ok_or(Error::Validity(validity))?;
        // Limit the certificate's expiry to that of the CA. Use the CA's expiry also if `now + validity` overflows.
        let not_after = now.checked_add(validity).unwrap_or(self.not_after).min(self.not_after);
        let pair = KeyPair::generate_for(KeyType::EcP256.algorithm())?;
        let serial = serial()?;
        let mut params = CertificateParams::default();
        // With an empty subject, the SAN must be critical, and rcgen marks it so.
        params.distinguished_name = match self.constrains_subjects() {
            true => DistinguishedName::new(),
            false => subject.encode()?,
        };
        params.subject_alt_names = vec![uri(id)?];
        for uri in further {
            params.subject_alt_names.push(SanType::URI(uri.as_str().try_into()?));
        }
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![
            KeyUsagePurpose::DigitalSignature,
            KeyUsagePurpose::KeyEncipherment,
            KeyUsagePurpose::KeyAgreement,
        ];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.serial_number = Some(serial.clone());
        (params.not_before, params.not_after) = (not_before, whole_seconds(not_after));
        let mut signer = CertificateParams::default();
        if let Some(id) = &self.key_id {
            params.use_authority_key_identifier_extension = true;
            signer.key_identifier_method = KeyIdMethod::PreSpecified(id.clone());
        }
        let draft = params.signed_by(&pair, &Issuer::new(signer, reissue::Unsigned(&self.key)))?;
        let certificate = reissue::reissue(draft.der(), &self.subject, &self.key)?;
        Ok(Svid {
            spiffe_id: id.clone(),
            cert_chain_pem: text::encode(text::CERTIFICATE, &certificate) + &self.chain_pem,
            key_pem: pair.serialize_pem(),
            not_before,
            not_after: params.not_after,
            serial: serial.to_bytes().iter().map(|byte| format!("{byte:02x}")).collect(),
        })
    }
}

/// Returns when to renew a certificate: after a sixth of its lifetime, shifted by `jitter`. So at least four fifths of the lifetime are left
/// whenever an outage of the control plane begins. The jitter is a fraction of the lifetime, within [`MAX_RENEW_JITTER`] of zero. Choose it
/// once per certificate, so that certificates that were issued together are not renewed together.
pub fn renew_at(not_before: OffsetDateTime, not_after: OffsetDateTime, jitter: f64) -> OffsetDateTime {
    let jitter = if jitter.is_finite() {
        jitter.clamp(-MAX_RENEW_JITTER, MAX_RENEW_JITTER)
    } else {
        0.0
    };
    let life = (not_after - not_before).max(Duration::ZERO);
    not_before.saturating_add(life * (1.0 / 6.0 + jitter))
}

/// Whether a CA limits the subjects below it (RFC 5280, 4.2.1.10). Only an empty subject is sure to verify there, so those certificates
/// must name no token and no workload.
pub fn constrains_subjects(ca: &TrustedCa) -> bool {
    let Ok((_, parsed)) = X509Certificate::from_der(ca.der()) else {
        return false;
    };
    let constraints = parsed.name_constraints().ok().flatten();
    let mut permitted = constraints.iter().flat_map(|found| found.value.permitted_subtrees.iter().flatten());
    permitted.any(|subtree| matches!(subtree.base, GeneralName::DirectoryName(_)))
}

/// The trust domain in the URI SAN of a CA. An operator's CA may have none.
fn trust_domain(ca: &X509Certificate<'_>) -> Result<Option<TrustDomain>, String> {
    let san = ca
        .subject_alternative_name()
        .map_err(|_| "its subject alternative names cannot be read")?;
    let mut ids = san.iter().flat_map(|san| &san.value.general_names).filter_map(|name| match name {
        GeneralName::URI(uri) if uri.starts_with("spiffe://") => Some(uri.parse::<SpiffeId>()),
        _ => None,
    });
    match (ids.next(), ids.next()) {
        (None, _) => Ok(None),
        (Some(Ok(id)), None) => Ok(Some(id.trust_domain())),
        (Some(Err(error)), None) => Err(error.to_string()),
        (Some(_), Some(_)) => Err("it names more than one SPIFFE id".to_owned()),
    }
}

fn public_key(ca: &TrustedCa) -> Option<Vec<u8>> {
    let (_, parsed) = X509Certificate::from_der(ca.der()).ok()?;
    Some(parsed.public_key().subject_public_key.data.to_vec())
}

/// Name of a CA for messages.
fn name(ca: &TrustedCa) -> String {
    X509Certificate::from_der(ca.der()).map_or_else(|_| "a CA above it".to_owned(), |(_, parsed)| parsed.subject().to_string())
}

/// Parses the certificates in `pem`, without duplicates. Skips other sections, because the key is often in the same file.
fn certificates(pem: &[u8]) -> Result<Vec<TrustedCa>, String> {
    let mut out: Vec<TrustedCa> = Vec::new();
    for section in text::sections(pem)?.iter().filter(|section| section.tag() == text::CERTIFICATE) {
        let ca = TrustedCa::from_der(section.contents())?;
        if out.iter().all(|known| known.fingerprint() != ca.fingerprint()) {
            out.push(ca);
        }
    }
    if out.is_empty() {
        return Err("there is no certificate in it (PEM, with -----BEGIN CERTIFICATE-----)".to_owned());
    }
    Ok(out)
}

pub(crate) fn first_certificate(pem: &str) -> Result<CertificateDer<'static>, String> {
    let all = certificates(pem.as_bytes())?;
    let first = all.first().ok_or("there is no certificate in it")?;
    Ok(first.der().to_vec().into())
}

/// Parses the first private key in a PEM text. Skips other sections, such as the EC parameters that openssl writes before the key.
pub(crate) fn key_pair(pem: impl AsRef<[u8]>) -> Result<KeyPair, String> {
    let sections = text::sections(pem.as_ref())?;
    let key = sections.into_iter().find(|section| text::is_private_key(section.tag()));
    let key = key.ok_or("there is no private key in it (PEM, with -----BEGIN PRIVATE KEY-----)")?;
    let is_encrypted = key.tag() == "ENCRYPTED PRIVATE KEY" || key.headers().get("Proc-Type").is_some();
    let der: PrivateKeyDer<'static> = match key.tag() {
        _ if is_encrypted => return Err("it is encrypted: `openssl pkey -in FILE` writes it without its passphrase".to_owned()),
        "RSA PRIVATE KEY" => PrivatePkcs1KeyDer::from(key.into_contents()).into(),
        "EC PRIVATE KEY" => PrivateSec1KeyDer::from(key.into_contents()).into(),
        _ => PrivatePkcs8KeyDer::from(key.into_contents()).into(),
    };
    // Replace the library's error, because it names internal functions.
    KeyPair::try_from(&der).map_err(|_| "it must be RSA with 2048 bits or more, ECDSA on P-256, P-384 or P-521, or Ed25519".to_owned())
}

fn uri(id: &SpiffeId) -> Result<SanType, Error> {
    Ok(SanType::URI(id.as_str().try_into()?))
}

/// Returns a random serial number of 16 bytes. It is positive and has no leading zero, so that every encoder writes it the same way.
pub(crate) fn serial() -> Result<SerialNumber, Error> {
    let mut bytes = [0; 16];
    SystemRandom::new().fill(&mut bytes).map_err(|_| rcgen::Error::RingUnspecified)?;
    bytes[0] = bytes[0] & 0x7f | 0x40;
    Ok(SerialNumber::from_slice(&bytes))
}

pub(crate) fn whole_seconds(time: OffsetDateTime) -> OffsetDateTime {
    OffsetDateTime::from_unix_timestamp(time.unix_timestamp()).unwrap_or(time)
}
