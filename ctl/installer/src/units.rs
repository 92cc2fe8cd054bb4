//! The names and ports of Ursa's systemd units, and a function that waits until a unit is ready.
use std::time::Duration;

use crate::stop::{InstallError, Result};
use crate::system::{self, is_active, is_ready, property, wait_for};

pub(crate) const CONTROL_PLANE: &str = "ursa-zone-cp.service";
pub(crate) const INGRESS_UNIT: &str = "ursa-zone-ingress.service";
pub(crate) const TIMER: &str = "ursa-renew.timer";
pub(crate) const BACKUP_TIMER: &str = "ursa-backup.timer";
/// The control plane's diagnostics port, on loopback only.
pub(crate) const DIAGNOSTICS: u16 = 5680;
/// The readiness port of the ingress.
pub(crate) const INGRESS_READINESS: u16 = 9902;
pub(crate) const INGRESS_PORT: u16 = 10001;
pub(crate) const EGRESS_PORT: u16 = 10002;
/// The name of the ingress. It is also the name of its workload and of its Dataplane.
pub(crate) const INGRESS: &str = "zone-ingress";
/// Maximum time for a sidecar to fetch its configuration and certificate.
pub(crate) const READY: Duration = Duration::from_secs(60);
/// A service has failed if it exits this many times while starting.
const MAX_START_FAILURES: u32 = 5;

/// Waits until a service is ready. Fails if the service keeps exiting. If the service is only slow, it is left running and the error says
/// that it is not ready yet.
pub(crate) fn ready(unit: &str, port: u16) -> Result<()> {
    if is_ready(port) {
        return Ok(());
    }
    eprintln!("Waiting until {unit} is ready");
    // Count only the restarts from now on. systemd's counter may include older ones: it is not reset if a service is stopped while it waits
    // to restart.
    let counted = || property(unit, "NRestarts").parse::<u32>().unwrap_or_default();
    let before = counted();
    let restarts = || counted().saturating_sub(before);
    let is_ready = wait_for(READY, || {
        if is_ready(port) {
            Some(true)
        } else {
            (restarts() >= MAX_START_FAILURES).then_some(false)
        }
    });
    if is_ready == Some(true) {
        return Ok(());
    }
    let log = recent_log_lines(unit);
    if restarts() > 0 || !is_active(unit) {
        return Err(InstallError::failed(format!("{unit} keeps exiting\n{log}")));
    }
    Err(InstallError::late(format!(
        "{unit} was not ready after {} s\n{log}",
        READY.as_secs()
    )))
}

/// Returns a service's last log lines, and the command that shows the whole log.
pub(crate) fn recent_log_lines(unit: &str) -> String {
    // Select only the service's own lines: systemd's lines say that it exited, but not why.
    let log = system::run(
        "journalctl",
        &["--no-pager", "--quiet", "-o", "cat", "-n", "3", &format!("_SYSTEMD_UNIT={unit}")],
    );
    format!("{}\nThe whole log: journalctl -u {unit}", log.unwrap_or_default().trim_end())
}
