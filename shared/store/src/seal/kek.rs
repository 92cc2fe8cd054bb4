//! The key-encryption key (KEK), which wraps the data keys and is stored separately from them. It is parsed from text and never printed.
//! Messages name it by its id, which is a part of its hash.
use std::fmt;
use std::io;
use std::sync::Arc;

use base64::Engine;
use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use super::key::{Cipher, DataKey, DecryptError, KEY, KeyId, Location, random};

/// A lenient base64 decoder for keys that users provide.
pub(super) const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Why a text is not a valid key-encryption key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidKek {
    #[error("it must be 32 random bytes as base64 or as 64 hexadecimal digits; `openssl rand -base64 32` makes one")]
    NotAKey,
    #[error("all its bytes are the same: that is not a random key; `openssl rand -base64 32` makes one")]
    NotRandom,
}

/// A key-encryption key. Clones share it.
#[derive(Clone)]
pub struct KeyEncryptionKey {
    id: Arc<str>,
    cipher: Arc<Cipher>,
}

impl fmt::Debug for KeyEncryptionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyEncryptionKey({}, ***)", self.id)
    }
}

impl KeyEncryptionKey {
    /// Parses 32 bytes in base64 or hexadecimal. Surrounding whitespace is ignored.
    ///
    /// # Errors
    /// See [`InvalidKek`].
    pub fn parse(text: &str) -> Result<Self, InvalidKek> {
        let text = text.trim();
        let hex = (text.len() == KEY * 2).then(|| from_hex(text)).flatten();
        let bytes = match hex {
            Some(bytes) => bytes,
            None => Zeroizing::new(BASE64.decode(text).map_err(|_| InvalidKek::NotAKey)?),
        };
        let key: &[u8; KEY] = bytes.as_slice().try_into().map_err(|_| InvalidKek::NotAKey)?;
        match key.split_first() {
            Some((first, rest)) if rest.iter().all(|byte| byte == first) => Err(InvalidKek::NotRandom),
            _ => Ok(Self::new(key)),
        }
    }

    fn new(key: &[u8; KEY]) -> Self {
        let hash = Sha256::new()
            .chain_update(b"ursa key-encryption key\0")
            .chain_update(key)
            .finalize();
        let id: String = hash.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
        Self {
            id: id.into(),
            cipher: Arc::new(Cipher::new(key)),
        }
    }

    /// Makes a new key, and the text that [`KeyEncryptionKey::parse`] accepts.
    ///
    /// # Errors
    /// The operating system provides no random numbers.
    pub fn make() -> io::Result<(Self, Zeroizing<String>)> {
        let key = random::<KEY>()?;
        Ok((Self::new(&key), Zeroizing::new(BASE64.encode(&key[..]) + "\n")))
    }

    /// Returns an id that identifies the key without revealing it.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Makes a new data key, and its wrapped form.
    pub(super) fn make_key(&self) -> io::Result<(DataKey, Vec<u8>)> {
        let (id, key) = (KeyId(*random()?), random::<KEY>()?);
        let wrapped = self.cipher.seal(&Location::Key(id), &key[..])?;
        Ok((DataKey::new(id, &key), wrapped))
    }

    pub(super) fn unwrap(&self, id: KeyId, wrapped: &[u8]) -> Result<DataKey, DecryptError> {
        let key = Zeroizing::new(self.cipher.open(&Location::Key(id), wrapped)?);
        let key: &[u8; KEY] = key.as_slice().try_into().map_err(|_| DecryptError)?;
        Ok(DataKey::new(id, key))
    }

    /// Unwraps a data key with `from`, and wraps it with this key.
    pub(super) fn rewrap(&self, from: &Self, id: KeyId, wrapped: &[u8]) -> io::Result<Vec<u8>> {
        let key = Zeroizing::new(from.cipher.open(&Location::Key(id), wrapped)?);
        self.cipher.seal(&Location::Key(id), &key)
    }
}

fn from_hex(text: &str) -> Option<Zeroizing<Vec<u8>>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let pair = |pair: &[u8]| match pair {
        [high, low] => Some((digit(high)? << 4) | digit(low)?),
        _ => None,
    };
    text.as_bytes().chunks(2).map(pair).collect::<Option<Vec<u8>>>().map(Zeroizing::new)
}
