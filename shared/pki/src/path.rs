//! Finds the certification path from a CA up to a trusted root. The certificates may be given in any order. Their validity periods are not
//! checked here, but when a certificate is issued. Source: RFC 5280, 6.1.
use rustls::crypto::aws_lc_rs;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::trust::TrustedCa;

/// Maximum number of certificates to search. A company's chain has two or three levels, and some CAs are cross-signed.
const MAX_SEARCHED: usize = 32;

/// Whether `issuer` signed `issued`. Compares the names and checks the signature, as a verifier does: a CA that was renewed has the same
/// name and often another key.
pub(crate) fn signed(issuer: &TrustedCa, issued: &TrustedCa) -> bool {
    let (Ok((_, issuer)), Ok((_, issued))) = (X509Certificate::from_der(issuer.der()), X509Certificate::from_der(issued.der())) else {
        return false;
    };
    if issuer.subject().as_raw() != issued.issuer().as_raw() {
        return false;
    }
    let key = &issuer.public_key().subject_public_key.data;
    let message = issued.tbs_certificate.as_ref();
    let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms.all;
    algorithms
        .iter()
        .any(|algorithm| algorithm.verify_signature(key, message, &issued.signature_value.data).is_ok())
}

/// Returns the certification path from the CA `from` to the nearest root, using the certificates in `among`. If no root can be reached,
/// returns a partial path. Among paths of equal length, prefers certificates that expire last.
pub(crate) fn up(from: &TrustedCa, among: &[TrustedCa]) -> Vec<TrustedCa> {
    let mut among: Vec<&TrustedCa> = among.iter().filter(|ca| ca.is_ca()).collect();
    among.sort_by_key(|ca| std::cmp::Reverse(ca.validity().1));
    // Search breadth-first. Each entry holds a CA and the index of the certificate that this CA signed.
    let mut found: Vec<(&TrustedCa, Option<usize>)> = vec![(from, None)];
    let mut at = 0;
    while let Some((ca, _)) = found.get(at).copied()
        && !ca.is_root()
    {
        for &next in &among {
            let is_new = found.iter().all(|(known, _)| known.fingerprint() != next.fingerprint());
            if is_new && found.len() < MAX_SEARCHED && signed(next, ca) {
                found.push((next, Some(at)));
            }
        }
        at += 1;
    }
    let mut way = Vec::new();
    let mut next = Some(at.min(found.len() - 1));
    while let Some((ca, below)) = next.and_then(|place| found.get(place)) {
        way.push((*ca).clone());
        next = *below;
    }
    way.reverse();
    way
}

/// Returns the first CA in the certification path that violates its path length constraint, which limits the number of CAs below it.
pub(crate) fn too_long(way: &[TrustedCa]) -> Option<&TrustedCa> {
    way.iter()
        .enumerate()
        .find(|(below, ca)| {
            ca.most_below()
                .is_some_and(|most| usize::try_from(most).is_ok_and(|most| most < *below))
        })
        .map(|(_, ca)| ca)
}
