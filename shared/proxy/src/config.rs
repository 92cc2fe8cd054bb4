//! Settings of a proxy, shared by all programs that run one.
//!
//! All problems are found before anything is started, and reported at once. The settings and their defaults are those of kuma-dp, where it
//! has them. The identity of the proxy is in [`crate::ProxySpec`].
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use ursa_runtime::config::{self, ConfigProblems, RedactedValue};
use ursa_runtime::error::ErrorChain;
use ursa_runtime::{telemetry, tls};

use crate::control_plane::ControlPlaneAddress;
use crate::{host, stored, token};

/// The levels that Envoy's `--log-level` accepts.
pub const LOG_LEVELS: [&str; 8] = ["trace", "debug", "info", "warning", "warn", "error", "critical", "off"];
/// Maximum drain time. A value of more than a day is probably a typo, and is rejected.
const MAX_DRAIN: Duration = Duration::from_secs(24 * 3600);
/// A link in the working folder that names the state folder. The package of 0.7 has created it for sidecars without `$STATE_DIRECTORY`.
/// Such a sidecar lacks that variable through every hot restart, and its stored configuration must not become stale.
const STATE_LINK: &str = "state";

/// Settings of one proxy.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ProxyConfig {
    /// How to reach the zone control plane, which provides Envoy's bootstrap configuration.
    pub control_plane: ControlPlaneConfig,
    /// The dataplane token itself. Overrides `token_file`. Prefer the file, because other programs can see a token in the environment.
    pub token: Option<RedactedValue<String>>,
    /// File with the dataplane token.
    pub token_file: Option<PathBuf>,
    /// File with the Pod's ServiceAccount token, in Kubernetes. The control plane exchanges this token for a dataplane token.
    pub account_token_file: Option<PathBuf>,
    /// The socket of the SPIRE agent, for a MeshIdentity with the provider `Spire`. Default `/tmp/spire-agent/public/api.sock`.
    pub spire_socket_path: Option<PathBuf>,
    /// Port that serves the kubelet's probes for the Pod's containers. It listens on the IP address `readiness.address`. Default: off.
    pub app_probe_port: Option<u16>,
    /// The probes that `app_probe_port` serves, as the kubelet requests them: `/8080/health`, `/tcp/6379`, `/grpc/9000`.
    pub app_probes: Vec<String>,
    /// The Envoy to run.
    pub envoy: EnvoyConfig,
    /// Folder for the bootstrap, sockets and Envoy's log, created with mode 0700 if missing. Default: one in the user's state directory, else a
    /// temporary one. Keep the path short: a unix socket's path holds at most 107 bytes.
    pub work_dir: Option<PathBuf>,
    /// Folder for the stored configuration, created with mode 0700 if missing. Default: systemd's `$STATE_DIRECTORY`, else `work_dir`.
    pub state_dir: Option<PathBuf>,
    /// Whether the proxy stores what Envoy has accepted, and starts from it when no control plane answers. Default true.
    pub store_config: bool,
    /// Settings for draining and stopping the proxy.
    pub drain: DrainConfig,
    /// Address of the readiness endpoint.
    pub readiness: ReadinessConfig,
    /// Address that serves this process's `/ready`, `/healthy`, `/metrics` and `/stages`, in plaintext. If unset, they are not served.
    pub diagnostics_address: Option<SocketAddr>,
    /// Logging of our own process.
    pub telemetry: telemetry::Config,
}

impl Default for ProxyConfig {
    fn default() -> Self {
        Self {
            control_plane: ControlPlaneConfig::default(),
            token: None,
            token_file: None,
            account_token_file: None,
            spire_socket_path: None,
            app_probe_port: None,
            app_probes: Vec::new(),
            envoy: EnvoyConfig::default(),
            work_dir: None,
            state_dir: None,
            store_config: true,
            drain: DrainConfig::default(),
            readiness: ReadinessConfig::default(),
            diagnostics_address: None,
            telemetry: telemetry::Config::default(),
        }
    }
}

/// How to reach the zone control plane, which provides Envoy's bootstrap configuration.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ControlPlaneConfig {
    /// URLs of the zone control plane's proxy server, tried in turn. Default `https://localhost:5678`.
    pub addresses: Vec<String>,
    /// PEM file of the CA that signed the control plane's certificate. If unset, the operating system's CAs are trusted.
    pub ca_cert_file: Option<PathBuf>,
    /// The CA as PEM text. Overrides `ca_cert_file`.
    pub ca_cert: Option<String>,
    /// Maximum backoff after every address has failed. The backoff starts shorter and grows to this value. Default 3 s.
    #[serde(with = "humantime_serde")]
    pub retry_backoff: Duration,
    /// After this long without a bootstrap the program ends with the last error. Default 5 min.
    #[serde(with = "humantime_serde")]
    pub retry_max_duration: Duration,
}

impl Default for ControlPlaneConfig {
    fn default() -> Self {
        Self {
            addresses: vec!["https://localhost:5678".to_owned()],
            ca_cert_file: None,
            ca_cert: None,
            retry_backoff: Duration::from_secs(3),
            retry_max_duration: Duration::from_secs(5 * 60),
        }
    }
}

/// The Envoy to run.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EnvoyConfig {
    /// Path of the binary. A bare name is searched for on PATH. Default: `$ENVOY_BIN`, else `envoy` beside this program, else `envoy` on PATH.
    pub path: Option<PathBuf>,
    /// Envoy's log level. Default `info`.
    pub log_level: String,
    /// Envoy's `--component-log-level`, e.g. `upstream:debug,connection:trace`.
    pub component_log_level: Option<String>,
    /// Number of Envoy worker threads. With 0, Envoy starts one thread per CPU that the process may use. If unset, a sidecar starts one
    /// thread per CPU of its CPU limit, or two threads if it has no limit. For a proxy that is not a sidecar, unset is the same as 0.
    pub concurrency: Option<u32>,
    /// Size at which Envoy's log is rotated to `envoy.log.1`. Only one old file is kept. Default 32 MiB. In a container, the log
    /// goes to standard output instead.
    pub log_max_bytes: u64,
    /// Whether Envoy loads Ursa's dynamic module. Default true.
    pub module: bool,
}

impl Default for EnvoyConfig {
    fn default() -> Self {
        Self {
            path: None,
            log_level: "info".to_owned(),
            component_log_level: None,
            concurrency: None,
            log_max_bytes: 32 * 1024 * 1024,
            module: true,
        }
    }
}

/// Settings for stopping the proxy.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DrainConfig {
    /// Maximum time from the stop request to Envoy's exit. Connections that are still open then are closed. Default 30 s.
    #[serde(with = "humantime_serde")]
    pub time: Duration,
    /// Maximum wait for the control plane to confirm that other proxies send no new requests to this proxy. This wait counts towards
    /// `time`, and is limited to half of `time`. Default 8 s.
    #[serde(with = "humantime_serde")]
    pub withdraw: Duration,
    /// The drain ends early when Envoy has had no client connections for this long. Default 2 s.
    #[serde(with = "humantime_serde")]
    pub quiet: Duration,
    /// Time that Envoy has to exit after SIGTERM, before it gets SIGKILL. Default 5 s.
    #[serde(with = "humantime_serde")]
    pub stop_grace: Duration,
}

impl Default for DrainConfig {
    fn default() -> Self {
        Self {
            time: Duration::from_secs(30),
            withdraw: Duration::from_secs(8),
            quiet: Duration::from_secs(2),
            stop_grace: Duration::from_secs(5),
        }
    }
}

/// Address of the readiness endpoint.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ReadinessConfig {
    /// Address to listen on. Default 127.0.0.1.
    pub address: IpAddr,
    /// Port to listen on. With 0, a free port is chosen and logged. Default 9902.
    pub port: u16,
}

impl Default for ReadinessConfig {
    fn default() -> Self {
        Self {
            address: IpAddr::V4(Ipv4Addr::LOCALHOST),
            port: 9902,
        }
    }
}

/// Contents of the files that the config names.
pub struct LoadedConfigFiles {
    /// The control planes that are asked for the bootstrap.
    pub control_planes: Vec<ControlPlaneAddress>,
    /// PEM of the configured CA. It is sent in the bootstrap request, so that Envoy trusts it too. With `None`, the operating system's CAs are used.
    pub given_ca: Option<String>,
    /// PEM of the CAs that the bootstrap connection trusts.
    pub trusted_ca: Vec<u8>,
    /// The dataplane token, without any surrounding text.
    pub token: Option<RedactedValue<String>>,
    /// Whether the token file contains only the token, so that Envoy can read the file too.
    pub token_is_bare: bool,
}

impl ProxyConfig {
    /// Adds every invalid setting to `problems`.
    pub fn check(&self, problems: &mut ConfigProblems) {
        let ControlPlaneConfig {
            addresses,
            retry_backoff,
            retry_max_duration,
            ..
        } = &self.control_plane;
        problems.check(!addresses.is_empty(), || {
            "control_plane.addresses: at least one is needed".to_owned()
        });
        for address in addresses {
            if let Err(error) = address.parse::<ControlPlaneAddress>() {
                problems.check(false, || format!("control_plane.addresses: {address:?}: {error}"));
            }
        }
        problems.check(!retry_backoff.is_zero(), || {
            "control_plane.retry_backoff must be above zero".to_owned()
        });
        problems.check(!retry_max_duration.is_zero(), || {
            "control_plane.retry_max_duration must be above zero".to_owned()
        });
        // A unix socket's path holds at most 107 bytes.
        let is_socket = |path: &PathBuf| path.is_absolute() && path.as_os_str().len() <= 107;
        problems.check(self.spire_socket_path.as_ref().is_none_or(is_socket), || {
            "spire_socket_path must begin with a slash, and have at most 107 bytes".to_owned()
        });
        problems.check(self.state_dir.is_none() || self.work_dir.is_some(), || {
            "state_dir needs work_dir, because the stored configuration names sockets in that folder".to_owned()
        });
        let level = self.envoy.log_level.as_str();
        problems.check(LOG_LEVELS.contains(&level), || {
            format!("envoy.log_level: {level:?} is none of {}", LOG_LEVELS.join(", "))
        });
        problems.check(self.envoy.log_max_bytes >= 64 * 1024, || {
            "envoy.log_max_bytes must be at least 65536".to_owned()
        });
        problems.check(self.drain.time <= MAX_DRAIN, || "drain.time must not be above a day".to_owned());
        problems.check(!self.drain.stop_grace.is_zero(), || {
            "drain.stop_grace must be above zero".to_owned()
        });
        if let Err(problem) = self.telemetry.check() {
            problems.check(false, || problem);
        }
    }

    /// Returns the folder of the stored configuration. A proxy with a temporary working folder has none.
    pub(crate) fn state_folder(&self) -> Option<PathBuf> {
        let work_dir = self.work_dir.as_ref()?;
        let linked = || std::fs::read_link(work_dir.join(STATE_LINK)).ok();
        std::path::absolute(self.state_dir.clone().or_else(linked).as_ref().unwrap_or(work_dir)).ok()
    }

    /// Returns the address that the proxy had in its last run, if this machine still has it. Reads the stored configuration.
    pub fn last_address(&self) -> Option<IpAddr> {
        stored::last_address(&self.state_folder().filter(|_| self.store_config)?)
    }

    /// Maximum duration of a graceful shutdown: the drain, Envoy's exit and a margin.
    pub fn shutdown_grace(&self) -> Duration {
        self.drain.time + self.drain.stop_grace * 2 + Duration::from_secs(5)
    }

    /// Reads the CA and token files.
    ///
    /// # Errors
    /// The error lists every file that cannot be read, and also reports an incomplete token.
    pub fn load_files(&self) -> Result<LoadedConfigFiles, config::Error> {
        let mut problems = ConfigProblems::new();
        let control_planes = self
            .control_plane
            .addresses
            .iter()
            .filter_map(|address| address.parse().ok())
            .collect();
        let given_ca = match (&self.control_plane.ca_cert, &self.control_plane.ca_cert_file) {
            (Some(text), _) => Some(text.clone()),
            (None, Some(path)) => read_ca(&mut problems, path),
            (None, None) => None,
        };
        let token = match (&self.token, &self.token_file) {
            (Some(given), _) => Some((token::read(given.expose().as_bytes()), "the dataplane token".to_owned())),
            (None, Some(path)) => Some((token::read_file(path), format!("token file {}", path.display()))),
            (None, None) => None,
        };
        let token = token.and_then(|(read, source)| match read {
            Ok(token) => Some(token),
            Err(reason) => {
                problems.check(false, || format!("{source}: {reason}"));
                None
            }
        });
        let (token, token_is_bare) = token.unzip();
        let trusted_ca = match (&given_ca, &self.control_plane.ca_cert_file, host::system_ca_path()) {
            (Some(text), ..) => Some(text.clone()),
            (None, Some(_), _) => None, // the problem was recorded above
            (None, None, Some(path)) => read_ca(&mut problems, path),
            (None, None, None) => None,
        };
        let none_at_all = trusted_ca.is_none() && self.control_plane.ca_cert_file.is_none();
        problems.check(!none_at_all, || {
            "no CA to check the control plane's certificate with: give --ca-cert-file".to_owned()
        });
        problems.into_result()?;
        Ok(LoadedConfigFiles {
            control_planes,
            given_ca,
            trusted_ca: trusted_ca.unwrap_or_default().into_bytes(),
            token: token.map(RedactedValue::new),
            token_is_bare: self.token.is_none() && token_is_bare.unwrap_or_default(),
        })
    }
}

/// Reads a file with certificates. A failure is added to `problems`.
fn read_ca(problems: &mut ConfigProblems, path: &Path) -> Option<String> {
    match tls::read_pem(path) {
        Ok(text) => Some(text),
        Err(error) => {
            problems.check(false, || ErrorChain(&error).to_string());
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TOKEN;

    fn problems(config: &ProxyConfig) -> String {
        let mut problems = ConfigProblems::new();
        config.check(&mut problems);
        problems.into_result().map_or_else(|error| error.to_string(), |()| String::new())
    }

    #[test]
    fn defaults_match_kumas() {
        let config = ProxyConfig::default();
        assert_eq!(problems(&config), "");
        assert_eq!(config.control_plane.addresses, ["https://localhost:5678"]);
        assert_eq!((config.drain.time, config.readiness.port), (Duration::from_secs(30), 9902));
    }

    #[test]
    fn state_folder_is_the_given_one_or_the_linked_one_or_the_working_folder() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = ProxyConfig {
            work_dir: Some(dir.path().into()),
            ..ProxyConfig::default()
        };
        assert_eq!(config.state_folder(), config.work_dir);
        std::os::unix::fs::symlink("/linked", dir.path().join(STATE_LINK)).unwrap();
        assert_eq!(config.state_folder(), Some("/linked".into()));
        config.state_dir = Some("/given".into());
        assert_eq!(config.state_folder(), config.state_dir);
    }

    #[test]
    fn all_problems_are_named_at_once() {
        let mut config = ProxyConfig::default();
        config.control_plane.addresses = vec!["http://cp:5678".into(), "https://".into()];
        config.envoy.log_level = "loud".into();
        config.drain.time = MAX_DRAIN * 2;
        let text = problems(&config);
        for part in ["http://cp:5678", "\"https://\"", "loud", "drain.time"] {
            assert!(text.contains(part), "{part} is missing in: {text}");
        }
    }

    #[test]
    fn ca_and_token_files_are_loaded_and_missing_ones_reported() {
        let dir = tempfile::tempdir().unwrap();
        let (ca, token) = (dir.path().join("ca.crt"), dir.path().join("token"));
        let mut config = ProxyConfig::default();
        config.control_plane.ca_cert_file = Some(ca.clone());
        config.token_file = Some(token.clone());
        let text = config.load_files().err().map(|error| error.to_string()).unwrap_or_default();
        assert!(text.contains("ca.crt") && text.contains("token"), "{text}");
        // Editors on some systems save the file with a byte-order mark.
        std::fs::write(&ca, "\u{feff}PEM").unwrap();
        let problem = |config: &ProxyConfig| config.load_files().err().map(|error| error.to_string()).unwrap_or_default();
        std::fs::write(&token, " \n").unwrap();
        let text = problem(&config);
        assert!(
            text.contains(&format!("token file {}: there is nothing in it", token.display())),
            "{text}"
        );
        assert!(text.contains("ursactl token dataplane"), "{text}");
        std::fs::write(&token, format!("\u{feff}{TOKEN}\r\n")).unwrap();
        let loaded = config.load_files().unwrap();
        assert_eq!(loaded.token.map(|token| token.expose().clone()), Some(TOKEN.to_owned()));
        assert!(!loaded.token_is_bare, "Envoy would take the mark for a part of it");
        assert_eq!(
            (loaded.given_ca.as_deref(), loaded.trusted_ca.as_slice()),
            (Some("PEM\n"), b"PEM\n".as_slice())
        );
        for (text, is_bare) in [(TOKEN.to_owned(), true), (format!("# of web-1\n'{TOKEN}'\n"), false)] {
            std::fs::write(&token, text).unwrap();
            let loaded = config.load_files().unwrap();
            assert_eq!(loaded.token.map(|token| token.expose().clone()), Some(TOKEN.to_owned()));
            assert_eq!(loaded.token_is_bare, is_bare);
        }
        config.token = Some(RedactedValue::new(format!("token={TOKEN}")));
        let text = problem(&config);
        assert!(
            text.contains("the dataplane token: there is a name with `=` in front of the token") && !text.contains(TOKEN),
            "{text}"
        );
    }
}
