//! Where a staged bundle lies, and the lock that keeps a rollout and the administrator from upgrading this machine at once.
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::Duration;

use crate::files::STATE;
use crate::packages::remove;
use crate::stop::{InstallError, Result};
use crate::system;

/// The folder with the staged bundle, and with the result of the last order.
pub(crate) const STAGED: &str = "/var/lib/ursa/staged";
pub(crate) const SOCKET_UNIT: &str = "ursa-upgrade.socket";
/// Maximum wait for the lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Takes the lock that lets only one upgrade run. Returns `None` if another process has it.
pub(crate) fn try_exclusive() -> Result<Option<File>> {
    let failed = |error: io::Error| InstallError::because(format_args!("cannot lock {STATE}"), &error);
    let folder = File::open(STATE).map_err(|_| InstallError::refused("Ursa is not set up here: install.sh of a bundle does that"))?;
    match folder.try_lock() {
        Ok(()) => Ok(Some(folder)),
        Err(fs::TryLockError::WouldBlock) => Ok(None),
        Err(fs::TryLockError::Error(error)) => Err(failed(error)),
    }
}

/// Keeps other upgrades of this machine from starting until the result is dropped. It waits for an order that only looks.
pub(crate) fn exclusive() -> Result<File> {
    let busy = || {
        Err(InstallError::refused(
            "another upgrade of this machine is running: `journalctl -t ursa-upgrade` shows that of a rollout",
        ))
    };
    system::wait_for(LOCK_TIMEOUT, || try_exclusive().transpose()).unwrap_or_else(busy)
}

/// Removes the staged bundle, and closes the socket for orders.
pub(crate) fn unstage() -> Result<()> {
    if Path::new(STAGED).exists() && !system::succeeds("systemctl", &["disable", "--now", "--quiet", SOCKET_UNIT]) {
        eprintln!("warning: cannot disable {SOCKET_UNIT}");
    }
    remove(STAGED)
}
