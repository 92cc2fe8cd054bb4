//! The text form of age keys. The public key `age1...` encrypts, and the secret key `AGE-SECRET-KEY-1...` decrypts.
use std::fmt;
use std::str::FromStr;

use aws_lc_rs::agreement::{self, PrivateKey, UnparsedPublicKey, X25519};
use bech32::primitives::decode::CheckedHrpstring;
use bech32::{Bech32, Hrp};

use super::{Error, random};

const PUBLIC: &str = "age";
const SECRET: &str = "age-secret-key-";
/// Maximum number of characters of the input that an error quotes.
const MAX_QUOTED: usize = 80;

/// Recipient of a file: the public key to which it is encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AgeRecipient(pub(super) [u8; 32]);

/// The secret key that decrypts a file. `Debug` does not show it.
pub struct AgeIdentity {
    seed: [u8; 32],
    recipient: AgeRecipient,
}

fn decode(text: &str, prefix: &str) -> Result<[u8; 32], String> {
    let checked = CheckedHrpstring::new::<Bech32>(text).map_err(|error| error.to_string())?;
    if checked.hrp() != Hrp::parse(prefix).map_err(|error| error.to_string())? {
        return Err(format!("it does not begin with {prefix}1"));
    }
    let bytes: Vec<u8> = checked.byte_iter().collect();
    <[u8; 32]>::try_from(bytes).map_err(|bytes| format!("a key of {} bytes instead of 32", bytes.len()))
}

fn encode(bytes: &[u8; 32], prefix: &str) -> Result<String, fmt::Error> {
    let hrp = Hrp::parse(prefix).map_err(|_| fmt::Error)?;
    bech32::encode::<Bech32>(hrp, bytes).map_err(|_| fmt::Error)
}

impl FromStr for AgeRecipient {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let text = text.trim();
        let refused = |reason: String| Error::NoRecipient {
            given: match text.to_ascii_lowercase().starts_with(SECRET) {
                // A secret key that was given by mistake is not repeated in the error.
                true => "AGE-SECRET-KEY-1...".to_owned(),
                false => text.chars().take(MAX_QUOTED).collect(),
            },
            reason,
        };
        let key = decode(text, PUBLIC).map_err(refused)?;
        let recipient = Self(key);
        // Reject an X25519 point that yields no shared secret. It is better to fail now than in the middle of a backup.
        AgeIdentity::generate()?
            .agree(&recipient.0)
            .map_err(|_| refused("no key can be agreed on with it".to_owned()))?;
        Ok(recipient)
    }
}

impl fmt::Display for AgeRecipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&encode(&self.0, PUBLIC)?)
    }
}

impl fmt::Debug for AgeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AgeIdentity")
            .field("recipient", &self.recipient)
            .finish_non_exhaustive()
    }
}

impl AgeIdentity {
    /// Generates a random identity.
    ///
    /// # Errors
    /// The random number generator fails.
    pub fn generate() -> Result<Self, Error> {
        Self::of_seed(random()?)
    }

    fn of_seed(seed: [u8; 32]) -> Result<Self, Error> {
        let key = PrivateKey::from_private_key(&X25519, &seed).map_err(|_| Error::Crypto)?;
        let public = key.compute_public_key().map_err(|_| Error::Crypto)?;
        let recipient = AgeRecipient(public.as_ref().try_into().map_err(|_| Error::Crypto)?);
        Ok(Self { seed, recipient })
    }

    /// Parses an identity file: one identity per line. Comments are skipped.
    ///
    /// # Errors
    /// [`Error::NoIdentity`].
    pub fn read_all(text: &str) -> Result<Vec<Self>, Error> {
        let lines = text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('#'));
        let read: Vec<Self> = lines
            .map(|line| {
                let seed = decode(line, SECRET).map_err(|reason| Error::NoIdentity { reason })?;
                Self::of_seed(seed)
            })
            .collect::<Result<_, Error>>()?;
        if read.is_empty() {
            let reason = "no line holds one".to_owned();
            return Err(Error::NoIdentity { reason });
        }
        Ok(read)
    }

    /// Returns the public key that belongs to this identity.
    pub fn recipient(&self) -> AgeRecipient {
        self.recipient
    }

    /// Returns the secret key as a line of an identity file.
    pub fn secret_text(&self) -> String {
        encode(&self.seed, SECRET).unwrap_or_default().to_ascii_uppercase()
    }

    /// Computes the X25519 shared secret of this key and the public key `other`.
    pub(super) fn agree(&self, other: &[u8; 32]) -> Result<[u8; 32], Error> {
        let key = PrivateKey::from_private_key(&X25519, &self.seed).map_err(|_| Error::Crypto)?;
        agreement::agree(&key, UnparsedPublicKey::new(&X25519, other), Error::Crypto, |shared| {
            <[u8; 32]>::try_from(shared).map_err(|_| Error::Crypto)
        })
    }
}
