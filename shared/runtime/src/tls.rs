//! TLS configuration for Ursa's servers and for their clients. A server either generates a private CA and a certificate at its first start,
//! or uses files that the operator provides.
//!
//! TLS 1.3 is used, unless a peer supports only 1.2. The only crypto provider is aws-lc-rs. Key files have mode 0600, and keys are never
//! logged. A running server uses a renewed certificate without a restart. Workload certificates are handled in the crate ursa-pki, not
//! here.
use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::CertificateDer;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion};
use time::OffsetDateTime;

use crate::error::ErrorChain;
use crate::tasks::{TaskExitPolicy, TaskGroup};

mod files;
mod pem;
mod reason;
mod server_ca;
#[cfg(test)]
mod tests;
mod verify;

pub use files::read_pem;
pub use reason::{TlsFailureCause, cause, reason};
pub use server_ca::ServerCa;
pub use verify::{server_verifier, server_verifier_of};

/// Interval between checks whether the certificate must be renewed or was replaced on disk. It is short, because the operator may be waiting for a
/// new certificate, such as one with the address of a load balancer.
const CHECK_PERIOD: Duration = Duration::from_secs(60);

/// Why TLS could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file cannot be read or written.
    #[error("TLS file {}", path.display())]
    File { path: PathBuf, source: std::io::Error },
    /// A file is not a valid certificate or key, or the key does not match the certificate.
    #[error("{what}: {reason}")]
    Invalid { what: String, reason: String },
    /// The certificate must be renewed but the CA's key is not in the folder.
    #[error("the server certificate {reason}, and {} to renew it with is missing", ca_key.display())]
    CannotRenew { reason: String, ca_key: PathBuf },
    /// A name to be certified is neither DNS name nor IP address.
    #[error("{name:?} is neither a DNS name nor an IP address")]
    Name { name: String },
    /// Keys or certificates cannot be made.
    #[error("cannot make a certificate")]
    Generate(#[from] rcgen::Error),
    /// rustls refuses the configuration.
    #[error("TLS configuration")]
    Config(#[from] rustls::Error),
}

/// Protocol versions that a server accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TlsVersions {
    /// TLS 1.3 alone.
    #[default]
    Tls13,
    /// TLS 1.2 and 1.3. Use it for Envoys with an unmodified bootstrap, because Envoy as a client supports at most TLS 1.2 by default.
    Tls12AndTls13,
}

impl TlsVersions {
    fn list(self) -> &'static [&'static SupportedProtocolVersion] {
        static TLS13: [&SupportedProtocolVersion; 1] = [&rustls::version::TLS13];
        static BOTH: [&SupportedProtocolVersion; 2] = [&rustls::version::TLS13, &rustls::version::TLS12];
        match self {
            Self::Tls13 => &TLS13,
            Self::Tls12AndTls13 => &BOTH,
        }
    }
}

/// Installs aws-lc-rs as the default crypto provider of the process, for libraries that use the default. Call it first in `main`. Further calls do
/// nothing.
pub fn install_provider() {
    if aws_lc_rs::default_provider().install_default().is_err() {
        tracing::trace!("a crypto provider is already installed");
    }
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

/// Source of the certificate, which determines how it is renewed.
#[derive(Clone, Debug)]
enum CertificateSource {
    /// `ca.crt ca.key server.crt server.key` in a folder that the program manages.
    Folder { dir: PathBuf, sans: Vec<String> },
    /// Files of the operator.
    Files { cert: PathBuf, key: PathBuf, ca: Option<PathBuf> },
}

/// A server certificate as loaded.
struct Loaded {
    certified: Arc<CertifiedKey>,
    chain_pem: String,
    ca_pem: String,
    dns: Vec<String>,
    ips: Vec<IpAddr>,
    not_after: OffsetDateTime,
}

/// The current server certificate. rustls reads it for each handshake, so a renewed certificate is used at once.
struct Current(RwLock<Arc<Loaded>>);

impl fmt::Debug for Current {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Current")
            .field("not_after", &self.0.read().not_after)
            .finish_non_exhaustive()
    }
}

impl ResolvesServerCert for Current {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.read().certified.clone())
    }
}

/// Checks the names for a generated server certificate.
///
/// # Errors
/// A name is neither a host name nor an IP address.
pub fn check_sans(sans: &[String]) -> Result<(), Error> {
    files::parse_sans(sans).map(drop)
}

/// The TLS certificate and key of a program's servers. Clones share them, so all clones see a renewed certificate.
#[derive(Clone, Debug)]
pub struct ServerTls {
    origin: Arc<CertificateSource>,
    current: Arc<Current>,
    /// The CA's PEM from the first load. The CA does not change while the process runs.
    ca_pem: Arc<str>,
    chain_pem: Arc<str>,
}

impl ServerTls {
    /// Loads `ca.crt ca.key server.crt server.key` from `dir`, and creates missing files. Renews the server certificate if it lacks one of `sans`
    /// (DNS names or IP addresses), is not signed by the CA, or expires within 30 days. Blocks on the disk.
    ///
    /// # Errors
    /// Files cannot be read or written, are damaged, or renewal needs a CA key that is not there.
    pub fn load_or_create(dir: &Path, sans: &[String]) -> Result<Self, Error> {
        Self::load_or_create_at(dir, sans, OffsetDateTime::now_utc())
    }

    fn load_or_create_at(dir: &Path, sans: &[String], now: OffsetDateTime) -> Result<Self, Error> {
        let origin = CertificateSource::Folder {
            dir: dir.to_owned(),
            sans: sans.to_vec(),
        };
        Self::load(origin, now)
    }

    /// Uses the operator's files: `cert` (chain, leaf first), `key`, and the CA that clients should trust (by default the last of the chain).
    ///
    /// # Errors
    /// Files cannot be read, are damaged, or do not belong together.
    pub fn from_files(cert: &Path, key: &Path, ca: Option<&Path>) -> Result<Self, Error> {
        let origin = CertificateSource::Files {
            cert: cert.to_owned(),
            key: key.to_owned(),
            ca: ca.map(Path::to_owned),
        };
        Self::load(origin, OffsetDateTime::now_utc())
    }

    fn load(origin: CertificateSource, now: OffsetDateTime) -> Result<Self, Error> {
        let loaded = files::load(&origin, now)?;
        Ok(Self {
            origin: Arc::new(origin),
            ca_pem: loaded.ca_pem.as_str().into(),
            chain_pem: loaded.chain_pem.as_str().into(),
            current: Arc::new(Current(RwLock::new(Arc::new(loaded)))),
        })
    }

    /// A server config for TLS 1.3 that offers `alpn` in this order, e.g. `["h2", "http/1.1"]`.
    pub fn server_config(&self, alpn: &[&str]) -> Arc<ServerConfig> {
        self.server_config_for(alpn, TlsVersions::Tls13)
    }

    /// Like [`Self::server_config`], but for the given TLS versions.
    pub fn server_config_for(&self, alpn: &[&str], versions: TlsVersions) -> Arc<ServerConfig> {
        let builder = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(versions.list())
            .expect("aws-lc-rs has cipher suites for TLS 1.2 and 1.3");
        let mut config = builder.with_no_client_auth().with_cert_resolver(self.current.clone());
        config.alpn_protocols = alpn.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
        Arc::new(config)
    }

    /// Starts a task that checks once a minute whether the certificate must be renewed or was replaced on disk, and loads the new one.
    pub fn keep_fresh(&self, tasks: &TaskGroup) {
        let tls = self.clone();
        tasks.spawn("tls-renewal", TaskExitPolicy::Shutdown, |cancel| async move {
            let mut ticker = crate::heartbeat::every(CHECK_PERIOD, &cancel);
            while ticker.tick().await {
                let tls = tls.clone();
                match tokio::task::spawn_blocking(move || tls.refresh(OffsetDateTime::now_utc())).await {
                    Ok(Ok(true)) => tracing::info!("a new server certificate is in use"),
                    Ok(Ok(false)) => {}
                    Ok(Err(error)) => tracing::error!(error = %ErrorChain(&error), "cannot renew the server certificate"),
                    Err(error) => tracing::error!(error = %ErrorChain(&error), "cannot renew the server certificate"),
                }
            }
        });
    }

    /// Reloads the files. Returns whether the certificate has changed.
    fn refresh(&self, now: OffsetDateTime) -> Result<bool, Error> {
        let loaded = files::load(&self.origin, now)?;
        let mut current = self.current.0.write();
        let changed = current.chain_pem != loaded.chain_pem;
        if changed {
            *current = Arc::new(loaded);
        }
        Ok(changed)
    }

    /// PEM of the CA that clients must trust.
    pub fn ca_pem(&self) -> &str {
        &self.ca_pem
    }

    /// Returns the PEM of the server's chain, leaf first, as loaded at start. It is not updated when the certificate is renewed.
    pub fn server_chain_pem(&self) -> &str {
        &self.chain_pem
    }

    /// The DNS names and IP addresses for which the certificate is valid.
    pub fn dns_and_ip_sans(&self) -> (Vec<String>, Vec<IpAddr>) {
        let current = self.current.0.read();
        (current.dns.clone(), current.ips.clone())
    }

    /// When the certificate expires.
    pub fn not_after(&self) -> OffsetDateTime {
        self.current.0.read().not_after
    }
}

/// A client config for TLS 1.3 that offers `alpn` and accepts the servers that [`server_verifier`] accepts.
///
/// # Errors
/// `ca_pem` holds no certificate, or one that cannot be a root.
pub fn client_config(ca_pem: &[u8], alpn: &[&str]) -> Result<Arc<ClientConfig>, Error> {
    client_config_by(server_verifier(ca_pem)?, alpn)
}

/// A client config for TLS 1.3 that offers `alpn` and accepts the servers that `verifier` accepts.
///
/// # Errors
/// The crypto library has no TLS 1.3.
pub fn client_config_by(verifier: Arc<dyn ServerCertVerifier>, alpn: &[&str]) -> Result<Arc<ClientConfig>, Error> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(TlsVersions::Tls13.list())?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    config.alpn_protocols = alpn.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
    Ok(Arc::new(config))
}

/// A client config for third-party servers, which also allows TLS 1.2. With `ca_pem`, it accepts the servers that [`server_verifier`] accepts.
/// Without it, it trusts the system's root certificates.
///
/// # Errors
/// `ca_pem` holds no certificate, or one that cannot be a root.
pub fn public_client_config(ca_pem: Option<&[u8]>) -> Result<ClientConfig, Error> {
    let config = ClientConfig::builder_with_provider(provider()).with_protocol_versions(TlsVersions::Tls12AndTls13.list())?;
    let config = match ca_pem {
        Some(ca_pem) => config.dangerous().with_custom_certificate_verifier(server_verifier(ca_pem)?),
        None => {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            config.with_root_certificates(roots)
        }
    };
    Ok(config.with_no_client_auth())
}

/// Returns one TLS record with a ClientHello for `server_name`, or `None` if that is not a DNS name. Send the record to make a proxy that
/// routes by SNI forward the connection. The handshake is not meant to be completed.
pub fn client_hello(server_name: &str) -> Option<Vec<u8>> {
    let config = ClientConfig::builder_with_provider(provider()).with_protocol_versions(TlsVersions::Tls13.list());
    let config = config.ok()?.with_root_certificates(RootCertStore::empty()).with_no_client_auth();
    let mut connection = rustls::ClientConnection::new(Arc::new(config), server_name.to_owned().try_into().ok()?).ok()?;
    let mut record = Vec::new();
    connection.write_tls(&mut record).ok()?;
    Some(record)
}

/// The certificates of a PEM file, at least one. Other text around them is ignored.
fn given(ca_pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    let text = crate::text::decode(ca_pem).map_err(|_| pem::BINARY.to_owned());
    let certificates = text.and_then(|text| pem::certificates(&pem::tidy(&text)));
    certificates.map_err(unusable_ca)
}

fn unusable_ca(reason: String) -> Error {
    Error::Invalid {
        what: "CA".to_owned(),
        reason,
    }
}

/// Names by which a server should always be reachable from its own machine: localhost, the loopback addresses, the hostname.
pub fn local_names() -> Vec<String> {
    let mut names = vec!["localhost".to_owned(), "127.0.0.1".to_owned(), "::1".to_owned()];
    if let Ok(hostname) = std::fs::read_to_string("/proc/sys/kernel/hostname") {
        let hostname = hostname.trim().to_ascii_lowercase();
        if !hostname.is_empty() && hostname != "localhost" && files::is_dns_name(&hostname) {
            names.push(hostname);
        }
    }
    names
}
