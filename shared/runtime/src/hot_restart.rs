//! The socket at which the installer asks a sidecar for a hot restart. Each side may be of another release, so do not change the protocol.
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Name of the socket in the sidecar's working folder.
pub const SOCKET: &str = "restart.sock";
/// The request. The sidecar answers with an [`HotRestartOutcome`] as JSON, and closes the connection.
pub const REQUEST: &[u8; 8] = b"restart\n";
/// Time in which the new sidecar must be ready.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// Path of the socket at which a sidecar passes the orders of `ursactl upgrade proxies` to the machine's installer.
pub const ORDERS_SOCKET: &str = "/run/ursa-upgrade.sock";
/// Maximum size of a message at either socket, in bytes.
pub const MAX_MESSAGE: u64 = 16 * 1024;

/// The result of a hot restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum HotRestartOutcome {
    /// The new sidecar serves. The field is its process id.
    Done(u32),
    /// The two versions cannot hand over, for this reason. An ordinary restart may work.
    Impossible(String),
    /// The new sidecar did not start, for this reason. The old one still serves.
    Failed(String),
}

/// Whether a sidecar with this working folder takes requests.
pub fn is_offered(work_dir: &Path) -> bool {
    UnixStream::connect(work_dir.join(SOCKET)).is_ok()
}

/// Asks the sidecar with this working folder for a hot restart, and blocks until it has answered.
pub fn request(work_dir: &Path) -> HotRestartOutcome {
    let Ok(mut socket) = UnixStream::connect(work_dir.join(SOCKET)) else {
        return HotRestartOutcome::Impossible("it does not run, or lacks the flag --hot-restart".to_owned());
    };
    let mut exchange = || -> io::Result<HotRestartOutcome> {
        socket.set_read_timeout(Some(TIMEOUT * 2))?;
        socket.write_all(REQUEST)?;
        Ok(serde_json::from_reader((&socket).take(MAX_MESSAGE))?)
    };
    exchange().unwrap_or_else(|error| HotRestartOutcome::Failed(format!("the running sidecar did not answer: {error}")))
}
