//! Checks the certificates that users provide for a gateway's host names. A certificate that Envoy would reject is rejected here, with the reason.
//! Source: Envoy, `source/common/tls/context_impl.cc`.

use std::fmt;

use rcgen::PublicKeyData;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::{ca::key_pair, text};

/// A certificate with its key, in PEM that Envoy reads.
#[derive(Clone, PartialEq, Eq)]
pub struct ServerCertificate {
    /// The key's certificate, then the others as they were given.
    pub chain_pem: String,
    pub key_pem: String,
}

impl fmt::Debug for ServerCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ServerCertificate(***)")
    }
}

impl ServerCertificate {
    /// Reads certificates and a key from one text, in any order.
    ///
    /// # Errors
    /// Why the text cannot be used.
    pub fn parse(pem: &[u8]) -> Result<Self, String> {
        let sections = text::sections(pem)?;
        let mut chain = Vec::new();
        for section in sections.iter().filter(|section| section.tag() == text::CERTIFICATE) {
            let (_, parsed) = X509Certificate::from_der(section.contents()).map_err(|_| "a certificate in it is damaged")?;
            chain.push((section.contents(), parsed));
        }
        if chain.is_empty() {
            return Err("there is no certificate in it (PEM, with -----BEGIN CERTIFICATE-----)".into());
        }
        let key = key_pair(pem).map_err(|why| format!("its key cannot be used: {why}"))?;
        if key.is_compatible(&rcgen::PKCS_ED25519) {
            return Err("its key is Ed25519, which Envoy does not take: use RSA or ECDSA".into());
        }
        let is_own = |(_, parsed): &(_, X509Certificate<'_>)| *parsed.public_key().subject_public_key.data == *key.der_bytes();
        let own = chain.remove(chain.iter().position(is_own).ok_or("no certificate in it belongs to its key")?);
        check_names(&own.1)?;
        let key = sections.iter().filter(|section| text::is_private_key(section.tag())).take(1);
        Ok(Self {
            chain_pem: [own]
                .iter()
                .chain(&chain)
                .map(|(der, _)| text::encode(text::CERTIFICATE, der))
                .collect(),
            key_pem: key.map(|section| text::encode(section.tag(), section.contents())).collect(),
        })
    }
}

/// A CA without a host name is refused, so that nobody gets the key of a mesh's CA by naming its Secret at a gateway.
fn check_names(certificate: &X509Certificate<'_>) -> Result<(), String> {
    use x509_parser::extensions::GeneralName::{DNSName, IPAddress};
    let names = certificate.subject_alternative_name().ok().flatten();
    let mut names = names.iter().flat_map(|names| &names.value.general_names);
    let has_host = names.any(|name| matches!(name, DNSName(_) | IPAddress(_)));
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
    fn the_certificate_of_the_key_comes_first_whatever_the_file_looks_like() {
        let (own, key) = made(&["shop.test"], IsCa::NoCa, &KeyPair::generate().unwrap());
        let (above, _) = made(&[], IsCa::Ca(BasicConstraints::Unconstrained), &KeyPair::generate().unwrap());
        let clean = ServerCertificate::parse(format!("{own}{above}{key}").as_bytes()).unwrap();
        assert_eq!((&clean.chain_pem, &clean.key_pem), (&format!("{own}{above}"), &key));
        let untidy = format!("\u{feff}Bag Attributes\n{key}{above}{own}").replace('\n', "\r\n");
        assert_eq!(ServerCertificate::parse(untidy.as_bytes()), Ok(clean));
    }

    #[test]
    fn what_cannot_be_served_is_refused_with_the_reason() {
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
