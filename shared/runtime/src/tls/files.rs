//! Checks, creates and renews the files in a server's TLS folder: `ca.crt`, `ca.key`, `server.crt` and `server.key`.
//!
//! The key is written before the certificate that needs it. An existing CA is never replaced, because clients trust it.
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SanType,
};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{RootCertStore, client::verify_server_cert_signed_by_trust_anchor};
use time::format_description::well_known::Rfc3339;
use time::{Duration, OffsetDateTime};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{CertificateSource, Error, Loaded, pem, reason};
use crate::fs::{PRIVATE, PUBLIC, write_atomic};

/// Maximum size of a PEM file: four times the CA bundle of an operating system.
const MAX_FILE_BYTES: u64 = 1024 * 1024;
/// A new certificate is backdated by this much, to allow for clock skew.
const BACKDATE: Duration = Duration::minutes(5);
const CA_LIFE: Duration = Duration::days(3650);
const SERVER_LIFE: Duration = Duration::days(365);
const RENEW_BEFORE: Duration = Duration::days(30);

pub(super) fn load(origin: &CertificateSource, now: OffsetDateTime) -> Result<Loaded, Error> {
    match origin {
        CertificateSource::Folder { dir, sans } => load_folder(dir, sans, now),
        CertificateSource::Files { cert, key, ca } => {
            let chain = read_pem(cert)?;
            let ca_pem = ca.as_deref().map(read_ca).transpose()?;
            let loaded = parse((cert, &chain), (key, &read_pem(key)?), ca_pem)?;
            if loaded.not_after <= now {
                return Err(invalid(
                    cert,
                    format!("expired at {}: put a new one in its place", moment(loaded.not_after)),
                ));
            }
            Ok(loaded)
        }
    }
}

fn load_folder(dir: &Path, sans: &[String], now: OffsetDateTime) -> Result<Loaded, Error> {
    crate::fs::create_dir(dir, 0o700).map_err(|source| file_error(dir, source))?;
    let wanted = parse_sans(sans)?;
    let (ca_cert, ca_key) = (dir.join("ca.crt"), dir.join("ca.key"));
    let (cert, key) = (dir.join("server.crt"), dir.join("server.key"));
    if !ca_cert.exists() {
        // Create a new CA even if `ca.key` exists. A crash after writing the key and before writing the certificate leaves only the key.
        make_ca(&ca_cert, &ca_key, now)?;
    }
    let ca_pem = read_pem(&ca_cert)?;
    let reason = if !cert.exists() || !key.exists() {
        "is missing".to_owned()
    } else {
        // A crash between writing key and certificate leaves a pair that does not match. It is replaced, like a missing one.
        match parse((&cert, &read_pem(&cert)?), (&key, &read_pem(&key)?), Some(ca_pem.clone())) {
            Err(error @ Error::File { .. }) => return Err(error),
            Err(error) => format!("cannot be used ({error})"),
            Ok(loaded) => match why_renew(&loaded, &wanted, now) {
                None => return Ok(loaded),
                Some(reason) => reason,
            },
        }
    };
    if !ca_key.exists() {
        return Err(Error::CannotRenew { reason, ca_key });
    }
    tracing::info!(dir = %dir.display(), reason, "generating a server certificate");
    make_server(&ca_pem, &read_pem(&ca_key)?, &cert, &key, wanted, now)?;
    let loaded = parse((&cert, &read_pem(&cert)?), (&key, &read_pem(&key)?), Some(ca_pem))?;
    match why_renew(&loaded, &[], now) {
        // A freshly issued certificate fails this check only if the CA itself is unusable, for example because it has expired.
        Some(reason) => Err(invalid(&ca_cert, format!("a certificate made from it {reason}"))),
        None => Ok(loaded),
    }
}

fn why_renew(loaded: &Loaded, wanted: &[SanType], now: OffsetDateTime) -> Option<String> {
    let missing = wanted.iter().find_map(|san| match san {
        SanType::DnsName(name) => Some(name.as_str().to_owned()).filter(|name| !loaded.dns.contains(name)),
        SanType::IpAddress(ip) => (!loaded.ips.contains(ip)).then(|| ip.to_string()),
        _ => None,
    });
    if let Some(missing) = missing {
        return Some(format!("is not valid for {missing}"));
    }
    if loaded.not_after - now < RENEW_BEFORE {
        return Some(format!("expires at {}", moment(loaded.not_after)));
    }
    let signed = signed_by(&loaded.certified.cert, &loaded.ca_pem, now);
    signed.err().map(|reason| format!("is not signed by its CA ({reason})"))
}

/// Formats a time in RFC 3339, for messages.
fn moment(time: OffsetDateTime) -> String {
    time.format(&Rfc3339).unwrap_or_else(|_| time.to_string())
}

fn signed_by(chain: &[CertificateDer<'_>], ca_pem: &str, now: OffsetDateTime) -> Result<(), String> {
    let mut roots = RootCertStore::empty();
    for ca in pem::certificates(ca_pem)? {
        roots.add(ca).map_err(|error| reason(&error))?;
    }
    let (leaf, rest) = chain.split_first().ok_or("no certificate")?;
    let leaf = ParsedCertificate::try_from(leaf).map_err(|error| reason(&error))?;
    let now = u64::try_from(now.unix_timestamp()).unwrap_or_default();
    let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(now));
    let algorithms = rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(&leaf, &roots, rest, now, algorithms).map_err(|error| reason(&error))
}

fn make_ca(cert: &Path, key: &Path, now: OffsetDateTime) -> Result<(), Error> {
    let pair = KeyPair::generate()?;
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Ursa");
    // The name contains random characters, so that clients that know two CAs can tell them apart.
    params
        .distinguished_name
        .push(DnType::CommonName, format!("Ursa server CA {:08x}", rand::random::<u32>()));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.not_before = now - BACKDATE;
    params.not_after = now + CA_LIFE;
    let made = params.self_signed(&pair)?;
    write(key, &pair.serialize_pem(), PRIVATE)?;
    write(cert, &made.pem(), PUBLIC)
}

fn make_server(ca_pem: &str, ca_key: &str, cert: &Path, key: &Path, sans: Vec<SanType>, now: OffsetDateTime) -> Result<(), Error> {
    let issuer = Issuer::from_ca_cert_pem(ca_pem, KeyPair::from_pem(ca_key)?)?;
    let pair = KeyPair::generate()?;
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Ursa");
    params.distinguished_name.push(DnType::CommonName, "Ursa server");
    params.subject_alt_names = sans;
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.serial_number = Some(rcgen::SerialNumber::from_slice(&serial()));
    params.not_before = now - BACKDATE;
    params.not_after = now + SERVER_LIFE;
    let made = params.signed_by(&pair, &issuer)?;
    write(key, &pair.serialize_pem(), PRIVATE)?;
    write(cert, &made.pem(), PUBLIC)
}

/// Returns a random serial number that is positive and not zero.
fn serial() -> [u8; 16] {
    let mut serial = rand::random::<u128>().to_be_bytes();
    serial[0] = serial[0] & 0x7f | 0x40;
    serial
}

pub(super) fn parse_sans(sans: &[String]) -> Result<Vec<SanType>, Error> {
    let unique: BTreeSet<&str> = sans.iter().map(String::as_str).collect();
    unique
        .into_iter()
        .map(|name| match name.parse::<IpAddr>() {
            Ok(ip) => Ok(SanType::IpAddress(ip)),
            Err(_) if is_dns_name(name) => Ok(SanType::DnsName(name.try_into()?)),
            Err(_) => Err(Error::Name { name: name.to_owned() }),
        })
        .collect()
}

/// Whether `name` is a lower-case host name (RFC 1123). Underscores are allowed too.
pub(super) fn is_dns_name(name: &str) -> bool {
    let label = |label: &str| {
        !label.is_empty()
            && label.len() <= 63
            && label
                .bytes()
                .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-' || b == b'_')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    name.len() <= 253 && name.split('.').all(label)
}

/// Checks that a chain and a key, each with its file, belong together.
fn parse((cert, chain_pem): (&Path, &str), (key, key_pem): (&Path, &str), ca_pem: Option<String>) -> Result<Loaded, Error> {
    let chain = pem::certificates(chain_pem).map_err(|reason| invalid(cert, reason))?;
    let leaf = chain.first().ok_or_else(|| invalid(cert, "no certificate in it".to_owned()))?;
    let (dns, ips, not_after) = names(leaf).ok_or_else(|| invalid(cert, "the first certificate in it is damaged".to_owned()))?;
    let parsed = pem::private_key(key_pem).map_err(|reason| invalid(key, reason))?;
    let signing = rustls::crypto::aws_lc_rs::sign::any_supported_type(&parsed);
    let signing = signing.map_err(|_| {
        invalid(
            key,
            "the key is damaged, or neither RSA, ECDSA (P-256, P-384, P-521) nor Ed25519".to_owned(),
        )
    })?;
    let certified = CertifiedKey::new(chain, signing);
    let is_its = certified.keys_match();
    is_its.map_err(|_| invalid(key, format!("it is not the key of the certificate in {}", cert.display())))?;
    let ca_pem = match ca_pem {
        Some(pem) => pem,
        None => last_pem(chain_pem).ok_or_else(|| invalid(cert, "no certificate in it".to_owned()))?,
    };
    Ok(Loaded {
        certified: Arc::new(certified),
        chain_pem: chain_pem.to_owned(),
        ca_pem,
        dns,
        ips,
        not_after,
    })
}

type Names = (Vec<String>, Vec<IpAddr>, OffsetDateTime);

/// Returns the names and the expiry time of a certificate, or `None` if it cannot be parsed.
fn names(leaf: &CertificateDer<'_>) -> Option<Names> {
    let (_, parsed) = X509Certificate::from_der(leaf).ok()?;
    let (mut dns, mut ips) = (Vec::new(), Vec::new());
    let san = parsed.subject_alternative_name().ok()?;
    for name in san.iter().flat_map(|san| &san.value.general_names) {
        match name {
            GeneralName::DNSName(name) => dns.push((*name).to_owned()),
            GeneralName::IPAddress(bytes) => match **bytes {
                [a, b, c, d] => ips.push(IpAddr::from([a, b, c, d])),
                _ => ips.extend(<[u8; 16]>::try_from(*bytes).ok().map(IpAddr::from)),
            },
            _ => {}
        }
    }
    let not_after = parsed.validity().not_after.timestamp();
    Some((dns, ips, OffsetDateTime::from_unix_timestamp(not_after).ok()?))
}

/// Text of the last certificate of a chain.
fn last_pem(chain: &str) -> Option<String> {
    chain.rfind("-----BEGIN CERTIFICATE-----").map(|start| chain[start..].to_owned())
}

/// Reads a PEM file, and converts its text to the form that every PEM parser accepts. Blocks on the disk.
///
/// # Errors
/// The file cannot be read, or is not text.
pub fn read_pem(path: &Path) -> Result<String, Error> {
    match crate::text::read(path, MAX_FILE_BYTES) {
        Ok(text) => Ok(pem::tidy(&text)),
        Err(error) if error.kind() == ErrorKind::InvalidData => Err(invalid(path, pem::BINARY.to_owned())),
        Err(source) => Err(file_error(path, source)),
    }
}

fn read_ca(path: &Path) -> Result<String, Error> {
    let text = read_pem(path)?;
    match pem::certificates(&text) {
        Ok(_) => Ok(text),
        Err(reason) => Err(invalid(path, reason)),
    }
}

fn write(path: &Path, text: &str, mode: u32) -> Result<(), Error> {
    write_atomic(path, text.as_bytes(), mode).map_err(|source| file_error(path, source))
}

fn file_error(path: &Path, source: std::io::Error) -> Error {
    Error::File {
        path: path.to_owned(),
        source,
    }
}

fn invalid(path: &Path, reason: String) -> Error {
    Error::Invalid {
        what: path.display().to_string(),
        reason,
    }
}
