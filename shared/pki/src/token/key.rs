//! RSA keys of tokens, in every form in which Kuma and operators store them: PEM (PKCS#1, PKCS#8, SPKI) or raw PKCS#1. They are written as Kuma does:
//! PKCS#1 PEM with the labels `RSA PRIVATE KEY` and `RSA PUBLIC KEY`, the only labels that Kuma reads (`pkg/util/rsa/pem.go`).
//!
//! Keys have 2048 to 8192 bits. A private key is never shown.
use std::fmt;
use std::sync::Arc;

use aws_lc_rs::encoding::{AsDer, Pkcs8V1Der};
use aws_lc_rs::rsa::{KeyPair, KeySize};
use aws_lc_rs::signature::KeyPair as _;
use jsonwebtoken::{DecodingKey, EncodingKey};
use x509_parser::der_parser::parse_der;
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};
use x509_parser::public_key::RSAPublicKey;

use crate::text;

const PRIVATE_PKCS1: &str = "RSA PRIVATE KEY";
const PRIVATE_PKCS8: &str = "PRIVATE KEY";
const PUBLIC_PKCS1: &str = "RSA PUBLIC KEY";
const PUBLIC_SPKI: &str = "PUBLIC KEY";
/// Accepted key sizes. Shorter keys can be factored; longer ones take too long to verify with.
const KEY_BITS: std::ops::RangeInclusive<usize> = 2048..=8192;
/// Maximum size of a stored key. An RSA-8192 private key takes 5 KB.
const MAX_KEY_BYTES: usize = 64 * 1024;

/// Why a key cannot be used for tokens.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenKeyError {
    /// The key is neither PEM nor DER, or its PEM label is unexpected.
    #[error("not an RSA {expected} key: {reason}")]
    Form { expected: &'static str, reason: String },
    /// The key is too short or too long. Contains its size in bits.
    #[error("RSA key has {0} bits; 2048 to 8192 are accepted")]
    Size(usize),
    /// The crypto library failed to generate a key.
    #[error("cannot generate an RSA key")]
    Generate,
}

/// An RSA private key that signs tokens.
#[derive(Clone)]
pub struct SigningKey {
    pkcs1: Arc<[u8]>,
    public: VerifyingKey,
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SigningKey(***)")
    }
}

impl SigningKey {
    /// Generates an RSA-2048 key. Takes 0.1 to 0.3 s, so do not call it on an async thread.
    ///
    /// # Errors
    /// The crypto library fails.
    pub fn generate() -> Result<Self, TokenKeyError> {
        let pair = KeyPair::generate(KeySize::Rsa2048).map_err(|_| TokenKeyError::Generate)?;
        let pkcs8 = AsDer::<Pkcs8V1Der<'_>>::as_der(&pair).map_err(|_| TokenKeyError::Generate)?;
        Self::from_pkcs8(pkcs8.as_ref())
    }

    /// Parses the content of a signing-key secret: PEM (PKCS#1 or PKCS#8), or raw PKCS#1.
    ///
    /// # Errors
    /// The input is not an RSA private key, or its size is not accepted.
    pub fn parse(bytes: &[u8]) -> Result<Self, TokenKeyError> {
        match one_section(bytes, "private")? {
            None => Self::from_pkcs1(bytes),
            Some((label, der)) if label == PRIVATE_PKCS1 => Self::from_pkcs1(&der),
            Some((label, der)) if label == PRIVATE_PKCS8 => Self::from_pkcs8(&der),
            Some((label, _)) => Err(form("private", format!("it is labelled {label:?}"))),
        }
    }

    fn from_pkcs8(der: &[u8]) -> Result<Self, TokenKeyError> {
        // RFC 5208: SEQUENCE { version, algorithm, OCTET STRING with the PKCS#1 key }
        let parsed = parse_der(der).ok().and_then(|(_, info)| {
            let items = info.as_sequence().ok()?;
            Some(items.get(2)?.as_slice().ok()?.to_vec())
        });
        Self::from_pkcs1(&parsed.ok_or_else(|| form("private", "it is not PKCS#8".to_owned()))?)
    }

    fn from_pkcs1(der: &[u8]) -> Result<Self, TokenKeyError> {
        let pair = KeyPair::from_der(der).map_err(|error| form("private", error.to_string()))?;
        Ok(Self {
            public: VerifyingKey::from_pkcs1(pair.public_key().as_ref())?,
            pkcs1: der.into(),
        })
    }

    /// The private key as Kuma stores it: PKCS#1. Must be written only to a secret.
    pub fn private_pem(&self) -> String {
        text::encode(PRIVATE_PKCS1, &self.pkcs1)
    }

    /// Returns the public key as Kuma stores it: PKCS#1 in PEM.
    pub fn public_pem(&self) -> String {
        self.public.to_pem()
    }

    /// Returns the public key.
    pub fn verifying_key(&self) -> VerifyingKey {
        self.public.clone()
    }

    pub(super) fn encoding_key(&self) -> EncodingKey {
        EncodingKey::from_rsa_der(&self.pkcs1)
    }
}

/// An RSA public key that verifies the signature of tokens.
#[derive(Clone, PartialEq, Eq)]
pub struct VerifyingKey {
    pkcs1: Arc<[u8]>,
}

impl fmt::Debug for VerifyingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("VerifyingKey(RSA)")
    }
}

impl VerifyingKey {
    /// Reads a public key (PEM: PKCS#1 or SPKI), or the public half of anything [`SigningKey::parse`] reads.
    ///
    /// # Errors
    /// The input is not an RSA key, or its size is not accepted.
    pub fn parse(bytes: &[u8]) -> Result<Self, TokenKeyError> {
        match one_section(bytes, "public")? {
            Some((label, der)) if label == PUBLIC_PKCS1 => Self::from_pkcs1(&der),
            Some((label, der)) if label == PUBLIC_SPKI => {
                let (_, info) = SubjectPublicKeyInfo::from_der(&der).map_err(|error| form("public", error.to_string()))?;
                Self::from_pkcs1(&info.subject_public_key.data)
            }
            // Extract the public key without validating the private key. The validation takes a hundred times as long, and this code runs
            // for every proxy that connects.
            None => Self::of_private(bytes),
            Some((label, der)) if label == PRIVATE_PKCS1 => Self::of_private(&der),
            _ => SigningKey::parse(bytes).map(|key| key.public),
        }
    }

    /// Extracts the public key from a PKCS#1 private key. Source: RFC 8017, appendix A.1.
    fn of_private(der: &[u8]) -> Result<Self, TokenKeyError> {
        let parsed = parse_der(der).ok().and_then(|(_, key)| {
            let items = key.as_sequence().ok()?;
            let [modulus, exponent] = [items.get(1)?.as_slice().ok()?, items.get(2)?.as_slice().ok()?];
            Some(der_value(0x30, &[der_value(0x02, modulus), der_value(0x02, exponent)].concat()))
        });
        Self::from_pkcs1(&parsed.ok_or_else(|| form("private", "it is not PKCS#1".to_owned()))?)
    }

    fn from_pkcs1(der: &[u8]) -> Result<Self, TokenKeyError> {
        let (rest, key) = RSAPublicKey::from_der(der).map_err(|error| form("public", error.to_string()))?;
        if !rest.is_empty() {
            return Err(form("public", "bytes after the key".to_owned()));
        }
        let bits = key.key_size();
        if !KEY_BITS.contains(&bits) {
            return Err(TokenKeyError::Size(bits));
        }
        Ok(Self { pkcs1: der.into() })
    }

    /// The key as Kuma stores it: PKCS#1.
    pub fn to_pem(&self) -> String {
        text::encode(PUBLIC_PKCS1, &self.pkcs1)
    }

    /// Returns the SHA-256 of the key, in hexadecimal. Unlike a key's number, it is never reused.
    pub fn fingerprint(&self) -> String {
        use sha2::{Digest, Sha256};
        Sha256::digest(&self.pkcs1[..]).iter().map(|byte| format!("{byte:02x}")).collect()
    }

    pub(super) fn decoding_key(&self) -> DecodingKey {
        DecodingKey::from_rsa_der(&self.pkcs1)
    }
}

/// A value in DER, with its tag and length.
fn der_value(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = content.len().to_be_bytes();
    let significant = length
        .iter()
        .position(|byte| *byte != 0)
        .map_or(&length[length.len() - 1..], |at| &length[at..]);
    let mut out = vec![tag];
    if content.len() >= 0x80 {
        // The length has at most eight bytes, so its size fits in a `u8`.
        out.push(0x80 | u8::try_from(significant.len()).unwrap_or_default());
    }
    out.extend_from_slice(significant);
    out.extend_from_slice(content);
    out
}

/// Returns the label and content of the only PEM section, or `None` if the input is not PEM.
fn one_section(bytes: &[u8], expected: &'static str) -> Result<Option<(String, Vec<u8>)>, TokenKeyError> {
    if bytes.len() > MAX_KEY_BYTES {
        return Err(form(expected, format!("larger than {MAX_KEY_BYTES} bytes")));
    }
    let mut sections = text::sections(bytes).map_err(|reason| form(expected, reason)).or_else(|error| {
        // Binary input may be DER, so ignore the PEM parser's error for it.
        if std::str::from_utf8(bytes).is_err() {
            Ok(Vec::new())
        } else {
            Err(error)
        }
    })?;
    match (sections.pop(), sections.is_empty()) {
        (None, _) => Ok(None),
        (Some(section), true) => Ok(Some((section.tag().to_owned(), section.into_contents()))),
        (Some(_), false) => Err(form(expected, "more than one key in it".to_owned())),
    }
}

fn form(expected: &'static str, reason: String) -> TokenKeyError {
    TokenKeyError::Form { expected, reason }
}
