//! The dataplane token, which may be replaced while the proxy runs. Its file is polled, and the next connection uses the new token.
//!
//! Envoy gets the token as a secret in a watched file of the work folder, because its bootstrap cannot change while it runs.
//! Source: Envoy, `extensions/http/injected_credentials/generic/v3` and `config/core/v3/config_source.proto`, "PathConfigSource".
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use serde_json::json;
use tracing::{info, warn};
use ursa_runtime::config::RedactedValue;
use ursa_runtime::text::TokenTextError;
use ursa_runtime::{CancellationToken, fs, heartbeat, text};

/// The feature flag that tells the control plane that this proxy writes its token to a secret file for Envoy.
pub const FEATURE: &str = "feature-token-secret";
/// Name of the file in the working folder from which Envoy reads the token as a secret.
const FILE: &str = "token.json";
/// Maximum size of a token file. A token has a few hundred bytes, or a few KiB with a large signing key.
const MAX_BYTES: u64 = 64 * 1024;
/// Interval at which the token file is read. A proxy whose token is revoked stays disconnected until it has read a new one.
const PERIOD: Duration = Duration::from_secs(3);

/// Reads the token in a file. Also returns whether the file contains nothing else.
pub(crate) fn read_file(path: &Path) -> Result<(String, bool), String> {
    let bytes = fs::read_bounded(path, MAX_BYTES).map_err(|error| error.to_string())?;
    read(&bytes)
}

/// Finds the token in a text. Also returns whether the text contains nothing else.
pub(crate) fn read(bytes: &[u8]) -> Result<(String, bool), String> {
    let text = text::decode(bytes).map_err(|error| error.to_string())?;
    match text::jwt(&text) {
        Ok(token) => {
            let is_bare = token.as_bytes() == bytes;
            Ok((token, is_bare))
        }
        Err(reason @ (TokenTextError::Empty | TokenTextError::Other | TokenTextError::NoJwt)) => {
            Err(format!("{reason}; `ursactl token dataplane` makes one"))
        }
        Err(reason) => Err(reason.to_string()),
    }
}

/// The current dataplane token. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct DataplaneToken(Arc<RwLock<Option<RedactedValue<String>>>>);

impl DataplaneToken {
    pub fn new(token: Option<RedactedValue<String>>) -> Self {
        Self(Arc::new(RwLock::new(token)))
    }

    /// Returns a copy of the current token.
    pub fn get(&self) -> Option<String> {
        self.0.read().as_ref().map(|token| token.expose().clone())
    }

    /// Replaces the token, and passes it to Envoy.
    pub(crate) fn replace(&self, token: RedactedValue<String>, work_dir: &Path) -> io::Result<()> {
        *self.0.write() = Some(token);
        self.write(work_dir)
    }

    /// Writes the token to Envoy's secret file. Envoy needs that file even if a Pod gets its token only later.
    pub(crate) fn write(&self, work_dir: &Path) -> io::Result<()> {
        // The lock keeps a slower writer from replacing a newer token.
        let token = self.0.write();
        let token = token.as_ref().map_or("none", |token| token.expose());
        let secret = json!({
            "@type": "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret",
            "name": "dataplane_token",
            "generic_secret": {"secret": {"inline_string": token}},
        });
        let document = json!({"resources": [secret]}).to_string();
        fs::write_atomic(&work_dir.join(FILE), document.as_bytes(), fs::PRIVATE)
    }

    /// Reloads the token from `file` until `cancel`. Keeps the current token if the file has none.
    pub(crate) async fn follow(self, file: PathBuf, work_dir: PathBuf, cancel: CancellationToken) {
        let (mut ticker, mut logged) = (heartbeat::every(PERIOD, &cancel), None);
        while ticker.tick().await {
            let problem = self.reload(&file, &work_dir).err();
            if let Some(why) = problem.as_ref().filter(|_| problem != logged) {
                warn!(file = %file.display(), %why, "cannot read the dataplane token: keeping the previous one");
            }
            logged = problem;
        }
    }

    fn reload(&self, file: &Path, work_dir: &Path) -> Result<(), String> {
        let (new, _) = read_file(file)?;
        if self.get().as_deref() == Some(new.as_str()) {
            return Ok(());
        }
        match self.replace(RedactedValue::new(new), work_dir) {
            Ok(()) => info!(file = %file.display(), "loaded a new dataplane token"),
            Err(error) => warn!(%error, "cannot pass the new dataplane token to Envoy: it applies from the next start"),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_reload_takes_a_new_token_and_ignores_a_damaged_file() {
        let dir = tempfile::tempdir().unwrap();
        let (file, secret) = (dir.path().join("token"), dir.path().join(FILE));
        let token = DataplaneToken::new(Some(RedactedValue::new("a.b.c".into())));
        for (text, now) in [
            ("e30.e30.b25l\n", "e30.e30.b25l"),
            ("", "e30.e30.b25l"),
            ("e30.e30.dHdv", "e30.e30.dHdv"),
        ] {
            std::fs::write(&file, text).unwrap();
            assert_eq!(token.reload(&file, dir.path()).is_err(), text.is_empty());
            assert_eq!(token.get().as_deref(), Some(now));
            assert!(std::fs::read_to_string(&secret).unwrap().contains(&format!("\"{now}\"")));
        }
    }
}
