//! The ledger: a signed copy of a control plane's revocation lists and public keys, which an untrusted party can keep and hand back.
//!
//! The newest key of user tokens signs it, and each older key endorses its successor. So a backup of any age can verify it. Whoever could
//! forge a ledger could also sign an administrator's token.
use std::collections::BTreeMap;

use jsonwebtoken::{Algorithm, crypto};
use serde::{Deserialize, Serialize};

use super::{SigningKey, TokenIssueError, TokenKeySet, VerifyingKey};

/// Maximum number of endorsements. A backup from before the oldest one cannot verify the ledger.
const MAX_ENDORSEMENTS: usize = 64;

/// The content of a ledger. Times are in milliseconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RevocationLedger {
    /// The history id of the store that has written the ledger.
    pub history: String,
    pub written: u64,
    /// The time of the newest ledger of another history that this one includes.
    pub includes: u64,
    pub secrets: Vec<RevocationLedgerSecret>,
}

/// A revocation list, or the public half of a signing key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevocationLedgerSecret {
    /// The mesh of a Secret. It is empty for a GlobalSecret.
    pub mesh: String,
    pub name: String,
    pub text: String,
    /// The value of the label that says whether zones get the private half of a key of proxy tokens.
    pub sharing: Option<String>,
}

/// A text with its signature.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct SignedText {
    text: String,
    /// The fingerprint of the key that has signed the text.
    signer: String,
    signature: String,
}

/// Returns the bytes to sign. Their prefix keeps a signature from being valid for a token.
fn message(text: &str) -> Vec<u8> {
    format!("ursa token ledger\n{text}").into_bytes()
}

impl SignedText {
    fn new(text: String, key: &SigningKey) -> Result<Self, TokenIssueError> {
        Ok(Self {
            signature: crypto::sign(&message(&text), &key.encoding_key(), Algorithm::RS256).map_err(TokenIssueError::Sign)?,
            signer: key.verifying_key().fingerprint(),
            text,
        })
    }

    fn is_valid(&self, trusted: &BTreeMap<String, VerifyingKey>) -> bool {
        trusted.get(&self.signer).is_some_and(|key| {
            crypto::verify(&self.signature, &message(&self.text), &key.decoding_key(), Algorithm::RS256).unwrap_or(false)
        })
    }
}

/// A ledger as it is stored and sent.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SignedRevocationLedger {
    ledger: SignedText,
    /// Public keys, each signed by an older key. The oldest comes first.
    endorsements: Vec<SignedText>,
}

impl SignedRevocationLedger {
    /// Signs `ledger` with `key`, which the keys in `older` endorse. The endorsements of `previous` are kept.
    ///
    /// # Errors
    /// Signing fails.
    pub fn new(ledger: &RevocationLedger, key: &SigningKey, older: &[SigningKey], previous: Option<Self>) -> Result<Self, TokenIssueError> {
        let (mut endorsements, public) = (previous.map(|previous| previous.endorsements).unwrap_or_default(), key.public_pem());
        for old in older.iter().filter(|old| old.public_pem() != public) {
            let signer = old.verifying_key().fingerprint();
            if !endorsements.iter().any(|one| one.signer == signer && one.text == public) {
                endorsements.push(SignedText::new(public.clone(), old)?);
            }
        }
        endorsements.drain(..endorsements.len().saturating_sub(MAX_ENDORSEMENTS));
        let ledger = SignedText::new(serde_json::to_string(ledger).unwrap_or_default(), key)?;
        Ok(Self { ledger, endorsements })
    }

    /// Returns the content without checking its signature.
    pub fn unverified(&self) -> Option<RevocationLedger> {
        serde_json::from_str(&self.ledger.text).ok()
    }

    /// Returns the content, if one of `keys` or a successor of one has signed it.
    pub fn verify(&self, keys: &TokenKeySet) -> Option<RevocationLedger> {
        let mut trusted: BTreeMap<_, _> = keys.values().map(|key| (key.fingerprint(), key.clone())).collect();
        for endorsement in self.endorsements.iter().take(MAX_ENDORSEMENTS) {
            if endorsement.is_valid(&trusted) {
                let key = VerifyingKey::parse(endorsement.text.as_bytes()).ok()?;
                trusted.insert(key.fingerprint(), key);
            }
        }
        self.ledger.is_valid(&trusted).then(|| self.unverified())?
    }
}

#[cfg(test)]
mod tests {
    use std::slice::from_ref;

    use super::*;

    #[test]
    fn only_the_signer_and_its_predecessors_verify_a_ledger() {
        let [first, second, third] = [(); 3].map(|()| SigningKey::generate().unwrap());
        let verifies = |signed: &SignedRevocationLedger| {
            [&first, &second, &third].map(|key| signed.verify(&TokenKeySet::from_iter([("1", key.verifying_key())])).is_some())
        };
        let ledger = RevocationLedger::default();
        let older = SignedRevocationLedger::new(&ledger, &second, from_ref(&first), None).unwrap();
        let newer = SignedRevocationLedger::new(&ledger, &third, from_ref(&second), Some(older.clone())).unwrap();
        assert_eq!([verifies(&older), verifies(&newer)], [[true, true, false], [true; 3]]);

        let of_removed_key = SignedRevocationLedger::new(&ledger, &first, &[], Some(newer.clone())).unwrap();
        assert_eq!(verifies(&of_removed_key), [true, false, false]);
        let mut changed = newer;
        changed.endorsements[0].text = third.public_pem();
        assert_eq!(verifies(&changed), [false, true, true]);
        changed.ledger.text = changed.ledger.text.replace('0', "1");
        assert_eq!(verifies(&changed), [false; 3]);
    }
}
