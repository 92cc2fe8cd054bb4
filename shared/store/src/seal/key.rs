//! A data key. It encrypts content for one [`Location`], and decrypts it only for the same location. The key leaves this type only in wrapped form.
use std::fmt;
use std::io;

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use rand::{Rng, TryRng};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use zeroize::Zeroizing;

use crate::entry::EntryId;

/// Length of an encryption key, in bytes.
pub(super) const KEY: usize = 32;
const TAG: usize = 16;
/// Bytes that encryption adds to the content.
pub(crate) const OVERHEAD: usize = NONCE_LEN + TAG;

/// Id of a data key. Files name the key that they are encrypted with. It is random and not secret.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub [u8; 16]);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::str::FromStr for KeyId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        u128::from_str_radix(text, 16)
            .ok()
            .filter(|_| text.len() == 32)
            .map(|id| Self(id.to_be_bytes()))
            .ok_or_else(|| format!("{text:?} is not a key id"))
    }
}

impl Serialize for KeyId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for KeyId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// Where encrypted content is stored. It is the cipher's associated data, so content that was moved cannot be decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Location<'a> {
    /// A Raft log entry, with the segment file and the offset at which its record starts.
    Entry { id: EntryId, segment: u64, offset: u64 },
    /// A block of an encrypted file.
    Block { file: &'a [u8; 16], number: u64, last: bool },
    /// A value in the node's local key-value database. The field holds the database key of that value.
    Value(&'a [u8]),
    /// A wrapped data key.
    Key(KeyId),
}

impl Location<'_> {
    /// The associated data. It differs for any two locations.
    fn bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(64);
        let mut put = |name: u8, parts: &[&[u8]]| {
            bytes.extend_from_slice(b"ursa 1 ");
            bytes.push(name);
            parts.iter().for_each(|part| bytes.extend_from_slice(part));
        };
        match self {
            Self::Entry { id, segment, offset } => put(
                b'e',
                &[
                    &id.term.to_le_bytes(),
                    &id.index.to_le_bytes(),
                    &segment.to_le_bytes(),
                    &offset.to_le_bytes(),
                ],
            ),
            Self::Block { file, number, last } => put(b'b', &[&file[..], &number.to_le_bytes(), &[u8::from(*last)]]),
            Self::Value(key) => put(b'v', &[key]),
            Self::Key(id) => put(b'k', &[&id.0]),
        }
        bytes
    }
}

/// The content was not encrypted with this key for this location, or has been changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("decryption failed: the data was not written here, or has been changed since")]
pub struct DecryptError;

impl From<DecryptError> for io::Error {
    fn from(error: DecryptError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// The cipher with its key.
pub(super) struct Cipher(LessSafeKey);

impl Cipher {
    pub(super) fn new(key: &[u8; KEY]) -> Self {
        let key = UnboundKey::new(&AES_256_GCM_SIV, key).expect("the cipher's keys have 32 bytes");
        Self(LessSafeKey::new(key))
    }

    /// Encrypts `content`, and returns the nonce, the ciphertext and the tag.
    ///
    /// # Errors
    /// The content exceeds the cipher's limit of 64 GiB.
    pub(super) fn seal(&self, place: &Location<'_>, content: &[u8]) -> io::Result<Vec<u8>> {
        let mut nonce = [0; NONCE_LEN];
        rand::rng().fill_bytes(&mut nonce);
        let mut out = Vec::with_capacity(content.len() + OVERHEAD);
        out.extend_from_slice(&nonce);
        out.extend_from_slice(content);
        let text = out.get_mut(NONCE_LEN..).unwrap_or_default();
        let nonce = Nonce::assume_unique_for_key(nonce);
        let tag = self
            .0
            .seal_in_place_separate_tag(nonce, Aad::from(place.bytes()), text)
            .map_err(|_| io::Error::other("the content is too long for the cipher"))?;
        out.extend_from_slice(tag.as_ref());
        Ok(out)
    }

    pub(super) fn open(&self, place: &Location<'_>, sealed: &[u8]) -> Result<Vec<u8>, DecryptError> {
        let (nonce, rest) = sealed.split_first_chunk::<NONCE_LEN>().ok_or(DecryptError)?;
        let mut text = rest.to_vec();
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let len = match self.0.open_in_place(nonce, Aad::from(place.bytes()), &mut text) {
            Ok(content) => content.len(),
            Err(_) => return Err(DecryptError),
        };
        text.truncate(len);
        Ok(text)
    }
}

/// A key that encrypts the stored data. When the key is dropped, the cipher library wipes the key's memory.
pub(crate) struct DataKey {
    id: KeyId,
    cipher: Cipher,
}

impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DataKey({}, ***)", self.id)
    }
}

impl DataKey {
    pub(super) fn new(id: KeyId, key: &[u8; KEY]) -> Self {
        Self {
            id,
            cipher: Cipher::new(key),
        }
    }

    /// Creates a key that is never stored, for temporary files that no later process reads.
    ///
    /// # Errors
    /// The operating system provides no random numbers.
    pub(crate) fn ephemeral() -> io::Result<Self> {
        Ok(Self::new(KeyId(*random()?), &*random()?))
    }

    pub(crate) fn id(&self) -> KeyId {
        self.id
    }

    /// Encrypts `content`, and returns the nonce, the ciphertext and the tag. The result is [`OVERHEAD`] bytes longer than the content.
    ///
    /// # Errors
    /// The content exceeds the cipher's limit of 64 GiB.
    pub(crate) fn seal(&self, place: &Location<'_>, content: &[u8]) -> io::Result<Vec<u8>> {
        self.cipher.seal(place, content)
    }

    /// Reverses [`DataKey::seal`].
    ///
    /// # Errors
    /// The content was not encrypted with this key for this location.
    pub(crate) fn open(&self, place: &Location<'_>, sealed: &[u8]) -> Result<Vec<u8>, DecryptError> {
        self.cipher.open(place, sealed)
    }
}

/// Returns random bytes from the operating system. In simulation tests, the bytes are derived from the simulation's seed.
pub(super) fn random<const N: usize>() -> io::Result<Zeroizing<[u8; N]>> {
    let mut bytes = Zeroizing::new([0; N]);
    rand::rngs::SysRng
        .try_fill_bytes(&mut bytes[..])
        .map_err(|error| io::Error::other(error.to_string()))?;
    Ok(bytes)
}
