//! Replaces the issuer's name and the signature in a certificate that rcgen wrote.
//!
//! rcgen rebuilds the issuer's name from its parts and loses some of them, such as a second organisational unit or the domain components of a
//! company's directory. A chain whose names differ by a single byte does not verify, so the name is copied from the issuer's own certificate.
//!
//! Source: RFC 5280, 4.1; DER: X.690, 8.1.3 and 10.1.
use rcgen::{Error, KeyPair, PublicKeyData, SignatureAlgorithm, SigningKey};

const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 0x03;

/// A signing key for rcgen that skips computing the signature. rcgen only writes a draft certificate, and `reissue` replaces the draft's
/// signature anyway.
pub(super) struct Unsigned<'a>(pub(super) &'a KeyPair);

impl PublicKeyData for Unsigned<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.0.algorithm()
    }
}

impl SigningKey for Unsigned<'_> {
    fn sign(&self, _: &[u8]) -> Result<Vec<u8>, Error> {
        Ok(Vec::new())
    }
}

/// Sets the issuer of the certificate `draft` to `name` (DER), and signs the result with `key`. The signature algorithm in `draft` must be
/// the algorithm of `key`.
pub(super) fn reissue(draft: &[u8], name: &[u8], key: &KeyPair) -> Result<Vec<u8>, Error> {
    let (before, after, algorithm) = around_issuer(draft).ok_or(Error::CouldNotParseCertificate)?;
    let content = wrap(SEQUENCE, &[before, name, after]);
    let signature = key.sign(&content)?;
    Ok(wrap(SEQUENCE, &[&content, algorithm, &wrap(BIT_STRING, &[&[0], &signature])]))
}

/// Splits a certificate into the signed data before the issuer's name, the signed data after that name, and the signature algorithm.
fn around_issuer(certificate: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let (_, certificate, _) = element(certificate)?;
    let (_, content, rest) = element(certificate)?;
    let (algorithm, _, _) = element(rest)?;
    let mut rest = content;
    // Skip the version, the serial number and the signature algorithm.
    for _ in 0..3 {
        (_, _, rest) = element(rest)?;
    }
    let before = content.get(..content.len().checked_sub(rest.len())?)?;
    let (_, _, after) = element(rest)?;
    Some((before, after, algorithm))
}

/// Splits off the first DER element. Returns the whole element, its content, and the bytes that follow it.
fn element(der: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let first = usize::from(*der.get(1)?);
    let (start, length) = match first.checked_sub(0x80) {
        None => (2, first),
        Some(bytes) => {
            let length = der.get(2..2 + bytes)?;
            let length = length
                .iter()
                .try_fold(0_usize, |all, byte| all.checked_mul(256)?.checked_add(usize::from(*byte)))?;
            (2 + bytes, length)
        }
    };
    let end = start.checked_add(length)?;
    Some((der.get(..end)?, der.get(start..end)?, der.get(end..)?))
}

fn wrap(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let mut out = vec![tag];
    match u8::try_from(content.len()) {
        Ok(short @ ..0x80) => out.push(short),
        _ => {
            let length: Vec<u8> = content.len().to_be_bytes().into_iter().skip_while(|byte| *byte == 0).collect();
            out.push(0x80 | u8::try_from(length.len()).expect("a length has 8 bytes at most"));
            out.extend(length);
        }
    }
    out.extend(content);
    out
}
