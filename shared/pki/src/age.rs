//! Public-key encryption of files in the age format, which `age -d` can decrypt. It supports X25519 recipients, but not passphrases or
//! ASCII armor.
//!
//! A file that was changed, truncated or reordered is never returned as complete. Memory is bounded by one chunk. All cryptography comes from
//! aws-lc-rs; the crate `age` would add a second implementation of every primitive. `tests` has files that were made with that crate.
//!
//! Source: the specification at age-encryption.org/v1.
//!
//! - [`keys`]: recipients and identities as text.
//! - `header`: the file's header, which holds the file key, encrypted once for each recipient.
//! - `stream`: the file's encrypted content.
mod header;
mod keys;
mod stream;
#[cfg(test)]
mod tests;

use std::io;

pub use keys::{AgeIdentity, AgeRecipient};
pub use stream::{DecryptingReader, EncryptingWriter};

/// Maximum number of recipients of one file.
pub const MAX_RECIPIENTS: usize = 64;

/// Errors, distinguished by what the caller can do about them.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{given:?} is not an age recipient ({reason}): one looks like age1..., `global-cp backup keys` makes one")]
    NoRecipient { given: String, reason: String },
    /// The text is not an age identity (a secret key). The message does not quote the text, because the text may be a mistyped secret key.
    #[error("there is no age identity in it ({reason}): a line of it looks like AGE-SECRET-KEY-1...")]
    NoIdentity { reason: String },
    #[error("between 1 and {MAX_RECIPIENTS} recipients are needed, not {0}")]
    Recipients(usize),
    /// Not an age file, or one of a later version.
    #[error("it is not a file of age version 1 ({0})")]
    Format(String),
    #[error("it is encrypted to {0} other recipients: none of them belongs to the identities that were given")]
    NotForUs(usize),
    /// The file was encrypted to one of the given secret keys, but the rest of the file is invalid.
    #[error("it was changed or damaged: {0}")]
    Damaged(&'static str),
    #[error("it ends too early: it was cut short, or its end was changed")]
    CutShort,
    #[error("the crypto library cannot generate random bytes, or rejects a key")]
    Crypto,
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Io(error) => error,
            Error::CutShort => Self::new(io::ErrorKind::UnexpectedEof, error),
            error => Self::new(io::ErrorKind::InvalidData, error),
        }
    }
}

fn derive(secret: &[u8], salt: &[u8], info: &[u8]) -> Result<[u8; 32], Error> {
    let prk = aws_lc_rs::hkdf::Salt::new(aws_lc_rs::hkdf::HKDF_SHA256, salt).extract(secret);
    let mut out = [0; 32];
    let info = [info];
    let okm = prk.expand(&info, aws_lc_rs::hkdf::HKDF_SHA256).map_err(|_| Error::Crypto)?;
    okm.fill(&mut out).map_err(|_| Error::Crypto)?;
    Ok(out)
}

fn random<const N: usize>() -> Result<[u8; N], Error> {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|_| Error::Crypto)?;
    Ok(bytes)
}
