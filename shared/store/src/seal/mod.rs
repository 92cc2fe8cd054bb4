//! Encryption at rest. Everything that the store writes is encrypted with a data key of the node's folder. This happens in the storage
//! layer, so Raft sees only plaintext.
//!
//! - **No part of a resource is readable on the disk.** Every log entry, snapshot block and value of the local database is encrypted,
//!   regardless of the resource kind. `tests/it/encryption.rs` of the store searches all files for plaintext, and cuts the power at every call
//!   during a key rotation. `tests/it/encryption.rs` of `global-cp` and `zone-cp` search every byte of real data folders for their Secrets.
//! - **An incomplete last write, damage and a wrong key are distinguished**, because the checksums cover the encrypted bytes. A wrong key
//!   never leads to a truncation.
//! - **A key is stored before it is used**, and deleted only when all data that it encrypts is durably gone.
//! - Keys are never printed or logged.
//!
//! [`key`] encrypts and decrypts. [`kek`] is the key that wraps the data keys, and [`ring`] holds the data keys of a folder. [`file`] is an
//! encrypted file. `store::encryption` rotates the keys, with `log::rewrite`.
//!
//! # Nonces
//!
//! The cipher is AES-256-GCM-SIV (RFC 8452) with a random nonce of 96 bits per message. The location of the message (kind, term and index, segment
//! and offset, file and block) is the associated data.
//!
//! - Random nonces need no stored state. A counter would have to survive crashes. It would also repeat when two copies of a folder both
//!   continue, or when the end of the log is truncated and written again. A random nonce repeats only by chance, or if restoring the image
//!   of a virtual machine rewinds its random generator.
//! - GCM-SIV tolerates a repeated nonce. It reveals only whether nonce, location and content are all the same. With GCM, a repeated nonce would
//!   reveal the authentication key and the XOR of both contents.
//! - 100,000 records a second for ten years are 2^45 messages. The chance that any nonce has repeated by then is below 2^-7. So heavy use
//!   never forces a key rotation. `global-cp encryption rotate` is needed only for keys that may have leaked.
pub(crate) mod file;
mod kek;
mod key;
mod ring;
#[cfg(test)]
pub(crate) mod tests;

use std::path::PathBuf;

pub use kek::{InvalidKek, KeyEncryptionKey};
pub(crate) use key::{DataKey, Location, OVERHEAD};
pub use key::{DecryptError, KeyId};
pub use ring::DataKeyRing;

/// Settings for encryption at rest: the key-encryption keys that wrap (encrypt) the data keys of a data folder.
#[derive(Clone, Debug, Default)]
pub struct EncryptionSettings {
    /// The key-encryption key. With `None`, a key is generated at the first start and kept in the data folder as [`KEK_FILE`].
    pub kek: Option<KeyEncryptionKey>,
    /// Earlier key-encryption keys. If one of them wraps the data keys, the store rewraps the data keys with the current key when it opens.
    pub previous: Vec<KeyEncryptionKey>,
}

/// File of the key-encryption key that is made when none is configured.
pub const KEK_FILE: &str = "encryption.key";
/// File of the wrapped data keys.
pub const RING_FILE: &str = "keys.json";

/// Why the data cannot be decrypted. Each message tells the operator what to do. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot {action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    /// The key-encryption key that was made in this folder is missing.
    #[error(
        "{} is gone, but the data keys in {} are wrapped by it (key {wanted}): put that key back, or give it with encryption.key_file; without \
         it nothing here can be read: remove the folder and let the node join the group as a new member, or restore a backup",
        path.display(), ring.display()
    )]
    KekLost { path: PathBuf, ring: PathBuf, wanted: String },
    /// None of the configured keys unwraps the data keys.
    #[error(
        "the data keys in {} are wrapped by the key-encryption key {wanted}, but this node was given {given}: give that key with \
         encryption.key_file, or with encryption.previous_key_files to replace it; if it is lost, remove the folder and let the node join the \
         group as a new member, or restore a backup",
        ring.display()
    )]
    WrongKek { ring: PathBuf, wanted: String, given: String },
    /// The file does not contain a key.
    #[error("{} holds no key-encryption key: {reason}", path.display())]
    BadKek { path: PathBuf, reason: InvalidKek },
    /// The file of the data keys is missing.
    #[error(
        "{} is gone, but this node has encrypted its data with the keys in it: restore that file, or remove the folder and let the node join \
         the group as a new member, or restore a backup",
        ring.display()
    )]
    RingLost { ring: PathBuf },
    /// The file of the data keys is damaged.
    #[error(
        "{} is damaged ({reason}): restore that file, or remove the folder and let the node join the group as a new member, or restore a backup",
        ring.display()
    )]
    RingDamaged { ring: PathBuf, reason: String },
    #[error("{} has format {found}, this program knows up to {known}: run the version that wrote it, or a newer one", ring.display())]
    Newer { ring: PathBuf, found: u32, known: u32 },
    /// Encryption was switched off for a folder that is encrypted.
    #[error(
        "encryption.enabled is false, but the data in this folder is encrypted: switch it on again; a folder is decrypted only by restoring a \
         backup of it into a new one"
    )]
    SwitchedOff,
    /// Something is encrypted with a data key that is not in the folder.
    #[error(
        "it was encrypted with the data key {id}, which is not in {RING_FILE}: the two files do not match; restore both from the same \
         copy of the data folder, or remove the folder and let the node join the group as a new member, or restore a backup"
    )]
    UnknownKey { id: KeyId },
    /// Too many key rotations are in progress.
    #[error(
        "{keys} data keys are in use and rotations under way: wait until the older ones are dropped, `global-cp encryption status` shows it"
    )]
    Busy { keys: usize },
    /// Encryption is switched off.
    #[error("encryption is switched off on this node: there is no key to rotate")]
    Off,
}
