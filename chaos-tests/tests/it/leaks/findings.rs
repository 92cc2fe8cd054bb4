//! Finds tokens, invitations and private keys in any bytes, also within base64, and makes the tokens that such a key can sign.
use std::collections::BTreeSet;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use serde_json::Value;
use time::OffsetDateTime;
use ursa_pki::token::{DataplaneClaims, SigningKey, TokenSummary, UserClaims, ZoneClaims, issue};

pub const INVITATION: &str = "ursa1.";
pub const PEM: &str = "-----BEGIN ";
/// The length of a token's signature, in characters.
const SIGNATURE: usize = 342;

/// Returns the bytes as text, and each text that they have in base64.
pub fn texts(bytes: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(bytes).replace("\\n", "\n");
    let runs = text.split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '+' | '/' | '='));
    let decoded = runs.filter(|run| run.len() >= 24).filter_map(|run| STANDARD.decode(run).ok());
    let mut all: Vec<String> = decoded.flat_map(|inner| texts(&inner)).collect();
    all.push(text);
    all
}

/// Returns the JSON in a token or an invitation.
pub fn payload(credential: &str) -> Option<Value> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(credential.split('.').nth(1)?).ok()?).ok()
}

/// Returns the tokens, invitations and signing keys in a text.
pub fn credentials(text: &str) -> Vec<String> {
    let word = |(at, _): (usize, &str)| {
        text[at..]
            .split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '_' | '.'))
            .next()
    };
    let tokens = text
        .match_indices("eyJ")
        .filter_map(word)
        .filter_map(|word| word.get(..=word.match_indices('.').nth(1)?.0 + SIGNATURE));
    let all = tokens.chain(text.match_indices(INVITATION).filter_map(word));
    let mut found: Vec<String> = all.filter(|credential| payload(credential).is_some()).map(str::to_owned).collect();
    for (at, _) in text.match_indices(PEM) {
        let block = text[at..]
            .match_indices("-----")
            .nth(3)
            .map_or("", |(end, _)| &text[at..at + end + 5]);
        found.extend(SigningKey::parse(block.as_bytes()).ok().map(|key| key.private_pem()));
    }
    found
}

/// Signs the tokens of workload `cart`, of zone `east` and of an administrator, with the first key ids and with those of `known` tokens.
pub fn sign_with(pem: &str, known: &BTreeSet<String>) -> Vec<String> {
    let (key, life, now) = (
        SigningKey::parse(pem.as_bytes()).unwrap(),
        Duration::from_secs(3600),
        OffsetDateTime::now_utc(),
    );
    let proxy = DataplaneClaims {
        mesh: "default".into(),
        workload: "cart".into(),
        ..DataplaneClaims::default()
    };
    let zone = ZoneClaims {
        zone: "east".into(),
        scope: vec!["cp".into()],
    };
    let user = UserClaims {
        name: "finder".into(),
        groups: vec!["mesh-system:admin".into()],
    };
    let mut ids = BTreeSet::from(["1", "2"].map(str::to_owned));
    ids.extend(known.iter().filter_map(|token| Some(TokenSummary::of(token)?.key_id)));
    let tokens = ids.iter().flat_map(|id| {
        [
            issue(&key, id, &proxy, life, now),
            issue(&key, id, &zone, life, now),
            issue(&key, id, &user, life, now),
        ]
    });
    tokens.map(|issued| issued.unwrap().token).collect()
}

/// Returns the SPIFFE ID of the first certificate in the bytes.
pub fn spiffe_id(bytes: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(bytes);
    let body = text.split("-----BEGIN CERTIFICATE-----").nth(1)?.split('-').next()?;
    let der = STANDARD.decode(body.replace('\n', "")).ok()?;
    // In DER, a URI has the tag 0x86 and then its length.
    let at = der.windows(11).position(|part| part[0] == 0x86 && part.ends_with(b"spiffe://"))?;
    String::from_utf8(der[at + 2..][..usize::from(der[at + 1])].to_vec()).ok()
}
