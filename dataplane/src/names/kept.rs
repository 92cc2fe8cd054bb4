//! Caches the mesh's latest DNS names in the working folder. After a restart, the names then resolve even before a control plane is
//! reachable.
//!
//! The file belongs to one proxy. Another proxy that uses the folder ignores it.
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tracing::{info, warn};
use ursa_proxy::control_plane::DnsTable;
use ursa_runtime::{Backoff, CancellationToken, fs};

/// Name of the file.
const FILE: &str = "names.json";
/// Maximum file size. Equals the largest response that a control plane may send.
const MAX_BYTES: u64 = 64 * 1024 * 1024;
/// Minimum interval between writes, because each syncs to disk. Name changes take effect without waiting for a write.
const PAUSE: Duration = Duration::from_secs(2);

/// The on-disk cache of one proxy's names.
#[derive(Clone, Debug)]
pub(crate) struct NamesCache {
    path: PathBuf,
    mesh: String,
    name: String,
}

#[derive(Serialize, Deserialize)]
struct Content<N> {
    mesh: String,
    proxy: String,
    #[serde(flatten)]
    names: N,
}

impl NamesCache {
    /// Returns the proxy's cache in the folder `dir`.
    pub(crate) fn new(dir: &Path, (mesh, name): (&str, &str)) -> Self {
        Self {
            path: dir.join(FILE),
            mesh: mesh.to_owned(),
            name: name.to_owned(),
        }
    }

    /// Reads the DNS names that the previous run of the proxy cached, if any. Does blocking disk I/O.
    pub(crate) fn read(&self) -> Option<DnsTable> {
        let bytes = fs::read_bounded(&self.path, MAX_BYTES).ok()?;
        let content: Content<DnsTable> = match serde_json::from_slice(&bytes) {
            Ok(content) => content,
            Err(error) => {
                warn!(file = %self.path.display(), %error, "cannot read the cached DNS names; the control plane sends them again");
                return None;
            }
        };
        if (&content.mesh, &content.proxy) != (&self.mesh, &self.name) {
            return None;
        }
        info!(
            names = content.names.records.len(),
            "using the cached DNS names until the control plane sends new ones"
        );
        Some(content.names)
    }

    fn write(&self, names: &DnsTable) {
        let content = Content {
            mesh: self.mesh.clone(),
            proxy: self.name.clone(),
            names,
        };
        let written = serde_json::to_vec(&content)
            .map_err(std::io::Error::other)
            .and_then(|bytes| fs::write_atomic(&self.path, &bytes, fs::PRIVATE));
        if let Err(error) = written {
            warn!(file = %self.path.display(), %error, "cannot cache the mesh's DNS names for the next start");
        }
    }

    /// Writes the names whenever they change. Writes a last time when `cancel` fires or the sender is dropped.
    pub(crate) async fn follow(self, mut newest: watch::Receiver<Option<Arc<DnsTable>>>, cancel: CancellationToken) {
        let this = Arc::new(self);
        let mut written = None;
        loop {
            let goes_on = tokio::select! {
                biased;
                () = cancel.cancelled() => false,
                changed = newest.changed() => changed.is_ok(),
            };
            let names = newest.borrow_and_update().clone();
            // Compare pointers to detect new names, because the channel reports no change after its sender is dropped.
            let is_new = names.as_ref().map(Arc::as_ptr) != written.as_ref().map(Arc::as_ptr);
            if let Some(names) = names.filter(|_| is_new) {
                written = Some(names.clone());
                let this = this.clone();
                // Fails only if the process is ending.
                let _ = tokio::task::spawn_blocking(move || this.write(&names)).await;
            }
            if !goes_on {
                return;
            }
            Backoff::new(PAUSE, PAUSE).wait(&cancel).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ursa_proxy::control_plane::DnsRecord;

    fn names(ip: &str) -> DnsTable {
        DnsTable {
            partial: false,
            ttl: 30,
            records: vec![DnsRecord {
                name: "backend.svc.mesh.local".into(),
                ips: vec![ip.parse().unwrap()],
            }],
        }
    }

    #[test]
    fn cached_names_are_restored_only_for_the_same_proxy() {
        let dir = tempfile::tempdir().unwrap();
        let kept = NamesCache::new(dir.path(), ("default", "web-1"));
        assert_eq!(kept.read(), None);
        kept.write(&names("241.0.1.1"));
        assert_eq!(kept.read(), Some(names("241.0.1.1")));
        assert_eq!(NamesCache::new(dir.path(), ("default", "web-2")).read(), None);
        std::fs::write(&kept.path, "{").unwrap();
        assert_eq!(kept.read(), None);
    }

    #[tokio::test]
    async fn latest_names_are_cached_at_shutdown() {
        let dir = tempfile::tempdir().unwrap();
        let kept = NamesCache::new(dir.path(), ("default", "web-1"));
        let (newest, receiver) = watch::channel(None);
        let cancel = CancellationToken::new();
        newest.send_replace(Some(Arc::new(names("241.0.1.1"))));
        // At shutdown, the sender is dropped and the token is cancelled at the same time.
        drop(newest);
        cancel.cancel();
        kept.clone().follow(receiver, cancel.clone()).await;
        assert_eq!(kept.read(), Some(names("241.0.1.1")));
        kept.clone().follow(watch::channel(None).1, cancel).await;
        assert_eq!(kept.read(), Some(names("241.0.1.1")), "no names are no news");
    }
}
