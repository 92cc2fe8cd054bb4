//! Configuration of the encryption of stored data.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use ursa_runtime::{
    config::{ConfigProblems, RedactedValue},
    text,
};
use ursa_store::KeyEncryptionKey;

/// Maximum size of a key file, with room for comments and white space.
const MAX_FILE: u64 = 4096;

/// Encryption of everything that this node stores (log, snapshots, its own database). The data keys are wrapped by a key-encryption key: 32
/// random bytes as base64 or hexadecimal digits (`openssl rand -base64 32`). Every node may have a different one.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EncryptionConfig {
    /// Whether to encrypt. Turning it on encrypts an existing folder. It cannot be turned off for an encrypted folder.
    /// Default true.
    pub enabled: bool,
    /// File with the key-encryption key, such as a mounted Kubernetes Secret. Default: `encryption.key` in the data folder, made at the
    /// first start. The default protects the data only if the folder is disclosed without this file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_file: Option<PathBuf>,
    /// The key-encryption key itself, instead of a file. It is meant to be set through `URSA_ENCRYPTION__KEY`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<RedactedValue<String>>,
    /// Files with earlier key-encryption keys. At startup, the node wraps the data keys again with the current key-encryption key. The
    /// files can be deleted after that.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub previous_key_files: Vec<PathBuf>,
}

impl Default for EncryptionConfig {
    fn default() -> Self {
        Self {
            enabled: true,
            key_file: None,
            key: None,
            previous_key_files: Vec::new(),
        }
    }
}

impl EncryptionConfig {
    pub fn validate(&self, problems: &mut ConfigProblems) {
        problems.check(self.key_file.is_none() || self.key.is_none(), || {
            "encryption.key_file and encryption.key are two ways to give one key: take one".into()
        });
        if let Some(key) = &self.key {
            problems.check(parse(key.expose()).is_ok(), || {
                "encryption.key must be 32 random bytes as base64 or as 64 hexadecimal digits; `openssl rand -base64 32` makes one".into()
            });
        }
    }

    /// Reads the keys.
    ///
    /// # Errors
    /// A file cannot be read, or holds no key.
    pub(crate) fn open(&self) -> Result<Option<ursa_store::EncryptionSettings>> {
        if !self.enabled {
            return Ok(None);
        }
        let kek = match (&self.key_file, &self.key) {
            (Some(file), _) => Some(read(file, "encryption.key_file")?),
            (None, Some(key)) => Some(parse(key.expose()).context("encryption.key")?),
            (None, None) => None,
        };
        let previous = self
            .previous_key_files
            .iter()
            .map(|file| read(file, "encryption.previous_key_files"));
        Ok(Some(ursa_store::EncryptionSettings {
            kek,
            previous: previous.collect::<Result<_>>()?,
        }))
    }
}

fn read(file: &Path, setting: &str) -> Result<KeyEncryptionKey> {
    let text = text::read(file, MAX_FILE).with_context(|| {
        format!(
            "{setting}: cannot read {}; without the key nothing here can be decrypted, and none is made in its place",
            file.display()
        )
    })?;
    parse(&text).with_context(|| format!("{setting}: {}", file.display()))
}

/// Finds the key in the text of a file, between white space and comments.
fn parse(text: &str) -> Result<KeyEncryptionKey, ursa_store::seal::InvalidKek> {
    KeyEncryptionKey::parse(&text::token(text).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

    fn problems(encryption: &EncryptionConfig) -> String {
        let mut problems = ConfigProblems::new();
        encryption.validate(&mut problems);
        problems.into_result().err().map(|e| e.to_string()).unwrap_or_default()
    }

    #[test]
    fn keys_come_from_a_file_or_the_environment() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key");
        std::fs::write(&file, format!("\u{feff}# of node 1\r\n\"{KEY}\"\r\n")).unwrap();
        let by_file = EncryptionConfig {
            key_file: Some(file.clone()),
            ..EncryptionConfig::default()
        };
        let by_text = EncryptionConfig {
            key: Some(RedactedValue::new(KEY.to_owned())),
            previous_key_files: vec![file.clone()],
            ..EncryptionConfig::default()
        };
        assert_eq!(
            problems(&by_file) + &problems(&by_text) + &problems(&EncryptionConfig::default()),
            ""
        );
        let kek = |encryption: &EncryptionConfig| encryption.open().unwrap().unwrap().kek.map(|kek| kek.id().to_owned());
        assert_eq!(kek(&by_file), kek(&by_text));
        assert_eq!(kek(&EncryptionConfig::default()), None);
        assert!(!format!("{by_text:?} {}", serde_json::to_string(&by_text).unwrap()).contains(KEY));
        let off = EncryptionConfig {
            enabled: false,
            ..by_file.clone()
        };
        assert!(off.open().unwrap().is_none());
    }

    #[test]
    fn invalid_encryption_key_is_reported_without_showing_it() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key");
        std::fs::write(&file, "correct horse battery staple").unwrap();
        let with = |key_file: Option<PathBuf>, key: Option<&str>| EncryptionConfig {
            key_file,
            key: key.map(|key| RedactedValue::new(key.to_owned())),
            ..EncryptionConfig::default()
        };
        assert!(problems(&with(Some(file.clone()), Some(KEY))).contains("take one"));
        let text = problems(&with(None, Some("letmein")));
        assert!(text.contains("openssl rand") && !text.contains("letmein"), "{text}");
        let text = format!("{:#}", with(Some(file), None).open().unwrap_err());
        assert!(text.contains("openssl rand") && !text.contains("battery"), "{text}");
        let text = format!("{:#}", with(Some("/nowhere/key".into()), None).open().unwrap_err());
        assert!(text.contains("/nowhere/key") && text.contains("none is made"), "{text}");
    }
}
