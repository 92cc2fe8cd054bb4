//! Copies the generated CA out of a server's TLS folder and back in, so that a restored server keeps the trust of its clients.
use std::path::Path;
use std::{fmt, io};

use serde::{Deserialize, Serialize};

use crate::fs::{PRIVATE, PUBLIC, create_dir, write_atomic};

const CERTIFICATE: &str = "ca.crt";
const KEY: &str = "ca.key";

/// The certificate and the private key of a server's CA, as PEM.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerCa {
    pub certificate: String,
    key: String,
}

impl fmt::Debug for ServerCa {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerCa").finish_non_exhaustive()
    }
}

impl ServerCa {
    /// Reads the CA in the TLS folder `dir`. Returns `None` unless both files can be read. Blocks on the disk.
    pub fn read(dir: &Path) -> Option<Self> {
        Some(Self {
            certificate: super::read_pem(&dir.join(CERTIFICATE)).ok()?,
            key: super::read_pem(&dir.join(KEY)).ok()?,
        })
    }

    /// Whether the TLS folder `dir` has a CA, with or without its key.
    pub fn exists(dir: &Path) -> bool {
        dir.join(CERTIFICATE).exists()
    }

    /// Replaces the CA in the TLS folder `dir`. At its next start, the server makes a certificate with it. Blocks on the disk.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub fn write(&self, dir: &Path) -> io::Result<()> {
        create_dir(dir, 0o700)?;
        write_atomic(&dir.join(KEY), self.key.as_bytes(), PRIVATE)?;
        write_atomic(&dir.join(CERTIFICATE), self.certificate.as_bytes(), PUBLIC)
    }
}
