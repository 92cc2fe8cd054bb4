//! Checks the certificates that users provide for a gateway's host names. A certificate that Envoy would reject is rejected here, with the reason.
//! Source: Envoy, `source/common/tls/context_impl.cc`.

use std::fmt;

use rcgen::PublicKeyData;
use time::OffsetDateTime;
use x509_parser::{
    extensions::GeneralName,
    prelude::{FromDer, X509Certificate},
};

use crate::{ca::key_pair, text};

/// A certificate with its key, in PEM that Envoy reads.
#[derive(Clone, PartialEq, Eq)]
pub struct ServerCertificate {
    /// The server's certificate, followed by the other certificates in their original order.
    pub chain_pem: String,
    pub key_pem: String,
    /// When the server's certificate expires.
    pub not_after: OffsetDateTime,
}

/// OID of the X.509 extension that requires a stapled OCSP response (RFC 7633).
const MUST_STAPLE: &str = "1.3.6.1.5.5.7.1.24";

impl fmt::Debug for ServerCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ServerCertificate(***)")
    }
}

impl ServerCertificate {
    /// Reads certificates and a key from one text, in any order.
    ///
    /// # Errors
    /// A message that says why the text cannot be used.
    pub fn parse(pem: &[u8]) -> Result<Self, String> {
        let sections = text::sections(pem)?;
        let mut chain = Vec::new();
        for section in sections.iter().filter(|section| section.tag() == text::CERTIFICATE) {
            let (_, parsed) = X509Certificate::from_der(section.contents()).map_err(|_| "a certificate in it is damaged")?;
            chain.push((section.contents(), parsed));
        }
        if chain.is_empty() {
            let is_pkcs7 = sections.iter().any(|section| section.tag() == "PKCS7");
            return Err(other_format(pem, is_pkcs7).into());
        }
        let key = key_pair(pem).map_err(|why| format!("its key cannot be used: {why}"))?;
        if key.is_compatible(&rcgen::PKCS_ED25519) {
            return Err("its key is Ed25519, which Envoy does not take: use RSA or ECDSA".into());
        }
        let is_own = |(_, parsed): &(_, X509Certificate<'_>)| *parsed.public_key().subject_public_key.data == *key.der_bytes();
        // Several certificates may match the key, if a renewal was appended to the file. Use the one that expires last.
        let (own, chain): (Vec<_>, Vec<_>) = chain.into_iter().partition(is_own);
        let own = own.into_iter().max_by_key(|(_, parsed)| parsed.validity().not_after);
        let own = own.ok_or("no certificate in it belongs to its key")?;
        check_names(&own.1)?;
        if own
            .1
            .extensions()
            .iter()
            .any(|extension| extension.oid.to_id_string() == MUST_STAPLE)
        {
            return Err("its certificate demands OCSP stapling, which the gateway does not do: order one without must-staple".into());
        }
        let key = sections.iter().filter(|section| text::is_private_key(section.tag())).take(1);
        Ok(Self {
            not_after: own.1.validity().not_after.to_datetime(),
            chain_pem: [own]
                .iter()
                .chain(&chain)
                .map(|(der, _)| text::encode(text::CERTIFICATE, der))
                .collect(),
            key_pem: key.map(|section| text::encode(section.tag(), section.contents())).collect(),
        })
    }

    /// The time of expiry as text for messages.
    pub fn end(&self) -> String {
        text::moment(&self.not_after)
    }
}

/// The DNS names of all certificates in a text, in lower case. It reads no key, so it is fast.
pub fn host_names(pem: &[u8]) -> Vec<String> {
    let mut found = Vec::new();
    for section in text::sections(pem)
        .iter()
        .flatten()
        .filter(|section| section.tag() == text::CERTIFICATE)
    {
        let Ok((_, certificate)) = X509Certificate::from_der(section.contents()) else {
            continue;
        };
        let names = certificate.subject_alternative_name().ok().flatten();
        found.extend(
            names
                .iter()
                .flat_map(|names| &names.value.general_names)
                .filter_map(|name| match name {
                    GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
                    _ => None,
                }),
        );
    }
    found
}

/// Returns the error message for a file that has no PEM certificate. If the file's format is recognized, the message gives the command that
/// converts it to PEM.
fn other_format(file: &[u8], is_pkcs7: bool) -> &'static str {
    // Skip the tag and length of the outer ASN.1 sequence. The start of its content identifies the file format.
    let content = match file {
        [0x30, length @ 0x80..=0x83, rest @ ..] => rest.get(usize::from(length - 0x80)..),
        _ => None,
    };
    match content {
        _ if is_pkcs7 => "it is PKCS#7: `openssl pkcs7 -print_certs -in FILE` writes its certificates as PEM; add the key",
        Some([0x02, 1, 3, ..]) => "it is PFX (PKCS#12): `openssl pkcs12 -nodes -in FILE` writes it as PEM",
        Some([0x06, ..]) => "it is PKCS#7: `openssl pkcs7 -inform DER -print_certs -in FILE` writes its certificates as PEM; add the key",
        Some([0x30, ..]) => "it is DER: `openssl x509 -inform DER -in FILE` writes the certificate as PEM; add the key",
        _ => "there is no certificate in it (PEM, with -----BEGIN CERTIFICATE-----)",
    }
}

/// Checks that the certificate contains a host name or IP address. This rejects a mesh's CA certificate. Otherwise a user could obtain the
/// CA's private key by configuring the CA's Secret as a gateway's certificate.
fn check_names(certificate: &X509Certificate<'_>) -> Result<(), String> {
    let names = certificate.subject_alternative_name().ok().flatten();
    let mut names = names.iter().flat_map(|names| &names.value.general_names);
    let has_host = names.any(|name| matches!(name, GeneralName::DNSName(_) | GeneralName::IPAddress(_)));
    let has_common_name = certificate.subject().iter_common_name().next().is_some();
    match has_host || (has_common_name && !certificate.is_ca()) {
        true => Ok(()),
        false => Err("its certificate names no host: make one with a subjectAltName, such as DNS:shop.example.com".into()),
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

    use super::*;

    fn made(names: &[&str], is_ca: IsCa, key: &KeyPair) -> (String, String) {
        let mut params = CertificateParams::new(names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>()).unwrap();
        params.is_ca = is_ca;
        (params.self_signed(key).unwrap().pem(), key.serialize_pem())
    }

    #[test]
    fn leaf_certificate_comes_first_in_any_pem_order() {
        let (own, key) = made(&["shop.test"], IsCa::NoCa, &KeyPair::generate().unwrap());
        let (above, _) = made(&[], IsCa::Ca(BasicConstraints::Unconstrained), &KeyPair::generate().unwrap());
        let clean = ServerCertificate::parse(format!("{own}{above}{key}").as_bytes()).unwrap();
        assert_eq!((&clean.chain_pem, &clean.key_pem), (&format!("{own}{above}"), &key));
        let untidy = format!("\u{feff}Bag Attributes\n{key}{above}{own}").replace('\n', "\r\n");
        assert_eq!(ServerCertificate::parse(untidy.as_bytes()), Ok(clean));
    }

    #[test]
    fn latest_certificate_of_the_key_is_served() {
        let key = KeyPair::generate().unwrap();
        let until = |year| {
            let mut params = CertificateParams::new(["Shop.test".to_owned()]).unwrap();
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
            params.self_signed(&key).unwrap().pem()
        };
        let (old, new) = (until(2020), until(2040));
        let read = ServerCertificate::parse(format!("{old}{new}{}", key.serialize_pem()).as_bytes()).unwrap();
        assert_eq!((&read.chain_pem, read.end().as_str()), (&new, "2040-01-01 00:00 UTC"));
        assert_eq!(host_names(new.as_bytes()), ["shop.test"]);
    }

    #[test]
    fn unsupported_formats_and_must_staple_are_rejected_by_name() {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(["shop.test".to_owned()]).unwrap();
        let staple = rcgen::CustomExtension::from_oid_content(&[1, 3, 6, 1, 5, 5, 7, 1, 24], vec![0x30, 3, 2, 1, 5]);
        params.custom_extensions.push(staple);
        let certificate = params.self_signed(&key).unwrap();
        for (file, says) in [
            ((certificate.pem() + &key.serialize_pem()).into_bytes(), "without must-staple"),
            (certificate.der().to_vec(), "openssl x509 -inform DER"),
            (vec![0x30, 0x82, 9, 9, 2, 1, 3, 0x30], "openssl pkcs12"),
            (vec![0x30, 0x80, 6, 9], "openssl pkcs7 -inform DER"),
            (text::encode("PKCS7", b"x").into_bytes(), "openssl pkcs7 -print_certs"),
        ] {
            let why = ServerCertificate::parse(&file).unwrap_err();
            assert!(why.contains(says), "{why}");
        }
    }

    #[test]
    fn unusable_server_certificate_is_rejected_with_a_reason() {
        let (own, _) = made(&["shop.test"], IsCa::NoCa, &KeyPair::generate().unwrap());
        let (ca, ca_key) = made(&[], IsCa::Ca(BasicConstraints::Unconstrained), &KeyPair::generate().unwrap());
        let edwards = made(&["shop.test"], IsCa::NoCa, &KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap());
        for (text, says) in [
            (ca_key.clone(), "no certificate in it"),
            (own.clone(), "no private key"),
            (format!("{own}{ca_key}"), "belongs to its key"),
            (format!("{ca}{ca_key}"), "names no host"),
            (edwards.0 + &edwards.1, "Ed25519"),
        ] {
            let why = ServerCertificate::parse(text.as_bytes()).unwrap_err();
            assert!(why.contains(says), "{why}");
        }
    }
}
