//! Data that resources refer to, but that is not in the store: certificates and keys in this control plane's files and environment
//! variables, and the keys of token issuers. The server crate reads this data.

use std::{collections::BTreeMap, fmt, sync::Arc};

use serde::{Serialize, Serializer};
use sha2::{Digest, Sha256};
use ursa_model::ResourceKey;
use ursa_model::kind::common::{DataSourceKind, SecureDataSource};

/// A file or an environment variable of this control plane.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileOrEnvSource {
    File(String),
    Variable(String),
}

impl FileOrEnvSource {
    /// Returns the file or environment variable that a data source names. Returns `None` if the data is in a Secret or inline.
    pub fn of(source: &SecureDataSource) -> Option<Self> {
        match source.kind {
            DataSourceKind::File => source.file.as_ref().map(|file| Self::File(file.path.clone())),
            DataSourceKind::EnvVar => source.env_var.as_ref().map(|variable| Self::Variable(variable.name.clone())),
            DataSourceKind::Secret | DataSourceKind::InsecureInline => None,
        }
    }
}

impl fmt::Display for FileOrEnvSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "file {path}"),
            Self::Variable(name) => write!(f, "environment variable {name}"),
        }
    }
}

/// The content of each file or variable, or why it cannot be read.
pub type FileOrEnvContents = BTreeMap<FileOrEnvSource, Result<Arc<[u8]>, String>>;

/// JSON Web Key Sets and issuers' discovery documents, by URL.
pub type JwksByUrl = BTreeMap<String, Arc<str>>;

/// The ID token of each MeshExternalService that is a Google Cloud Run function, or the error. A
/// service has no entry until its token was requested.
pub type IdTokens = BTreeMap<ResourceKey, Result<SecretText, String>>;

/// A secret key or token. `Debug` hides the value. It is serialised as a hash, so that a new value
/// changes the version of a configuration.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretText(Arc<str>);

impl SecretText {
    pub fn new(text: &str) -> Self {
        Self(text.into())
    }

    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Derives another secret from this one. The same `purpose` always gives the same result, and the result reveals nothing about the
    /// original secret.
    #[must_use]
    pub fn derive(&self, purpose: &str) -> Self {
        let hash = Sha256::digest(
            Sha256::new()
                .chain_update(purpose)
                .chain_update([0])
                .chain_update(self.expose())
                .finalize(),
        );
        Self(hash.iter().map(|byte| format!("{byte:02x}")).collect::<String>().into())
    }
}

impl fmt::Debug for SecretText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

impl Serialize for SecretText {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.derive("version").expose())
    }
}
