//! Passes the DNS table to a successor, which answers queries before the zone has sent it a table.
//!
//! The table travels in a file of the working folder. The previous release writes and reads the same file, so do not change its format.
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing::warn;
use ursa_runtime::fs;

use crate::control_plane::DnsTable;

const FILE: &str = "names.json";
/// Maximum size of the file, in bytes: the largest table that a control plane may send, and the proxy's name.
const MAX_BYTES: u64 = 65 * 1024 * 1024;

/// The DNS table that a sidecar gets from its predecessor, and leaves to its successor. The default passes nothing. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct DnsTableHandover(Option<Arc<Shared>>);

#[derive(Debug)]
struct Shared {
    path: PathBuf,
    mesh: String,
    proxy: String,
    is_successor: bool,
    newest: Mutex<Option<DnsTable>>,
}

#[derive(Serialize, Deserialize)]
struct Content<T> {
    mesh: String,
    proxy: String,
    #[serde(flatten)]
    table: T,
}

impl DnsTableHandover {
    pub(super) fn new(work_dir: &Path, mesh: &str, proxy: &str, is_successor: bool) -> Self {
        Self(Some(Arc::new(Shared {
            path: work_dir.join(FILE),
            mesh: mesh.to_owned(),
            proxy: proxy.to_owned(),
            is_successor,
            newest: Mutex::default(),
        })))
    }

    /// Reads the table of the process that this one replaces. Blocks on the disk.
    pub fn inherit(&self) -> Option<DnsTable> {
        let shared = self.0.as_ref().filter(|shared| shared.is_successor)?;
        let read = || -> io::Result<Content<DnsTable>> { Ok(serde_json::from_slice(&fs::read_bounded(&shared.path, MAX_BYTES)?)?) };
        match read() {
            Ok(content) => (content.mesh == shared.mesh && content.proxy == shared.proxy).then_some(content.table),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                warn!(file = %shared.path.display(), %error, "cannot read the DNS names of the old sidecar");
                None
            }
        }
    }

    /// Remembers the table for a successor.
    pub fn keep(&self, table: &DnsTable) {
        self.0.iter().for_each(|shared| *shared.newest.lock() = Some(table.clone()));
    }

    /// Writes the newest table for a successor, if there is one. Blocks on the disk.
    pub(super) fn write(&self) -> io::Result<()> {
        let Some(shared) = &self.0 else { return Ok(()) };
        let json = shared.newest.lock().as_ref().map(|table| {
            let (mesh, proxy) = (shared.mesh.clone(), shared.proxy.clone());
            serde_json::to_vec(&Content { mesh, proxy, table })
        });
        json.map_or(Ok(()), |json| fs::write_atomic(&shared.path, &json?, fs::PRIVATE))
    }

    /// Removes the file, which nothing keeps up to date. A successor must first take over: if it fails, the next one needs the file.
    pub(crate) fn remove_file(work_dir: &Path) {
        let _absent = std::fs::remove_file(work_dir.join(FILE));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The file as release 0.6 writes it.
    const RELEASED: &str =
        r#"{"mesh":"default","proxy":"web-1","ttl":30,"records":[{"name":"db.svc.mesh.local","ips":["241.0.1.1"]}],"partial":true}"#;

    #[test]
    fn dns_table_is_read_and_written_in_the_released_format() {
        let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        std::fs::write(old.path().join("names.json"), RELEASED).unwrap();
        let table = DnsTableHandover::new(old.path(), "default", "web-1", true).inherit().unwrap();
        let handover = DnsTableHandover::new(new.path(), "default", "web-1", false);
        handover.keep(&table);
        handover.write().unwrap();
        assert_eq!(std::fs::read_to_string(new.path().join("names.json")).unwrap(), RELEASED);
    }

    #[test]
    fn dns_table_of_an_ended_run_or_of_another_proxy_is_ignored() {
        let folder = tempfile::tempdir().unwrap();
        let inherit = |mesh, proxy, is_successor| DnsTableHandover::new(folder.path(), mesh, proxy, is_successor).inherit();
        std::fs::write(folder.path().join(FILE), RELEASED).unwrap();
        assert_eq!(inherit("default", "web-1", false), None);
        assert_eq!(inherit("default", "web-2", true), None);
        assert_eq!(inherit("other", "web-1", true), None);
        std::fs::write(folder.path().join(FILE), "{").unwrap();
        assert_eq!(inherit("default", "web-1", true), None);
    }
}
