//! `ursactl vm wait`: waits until the applications of this machine can call the mesh. The unit `ursa-ready.service` runs it.
//!
//! It waits for all sidecars, because one of them carries the calls and DNS queries of the whole machine. The wait is always limited, so that
//! a machine also boots while its zone is down.
use crate::record::{Record, Workload};
use crate::stop::{InstallError, Result};
use crate::system::{self, is_active, is_ready, wait_for};
use crate::units::{READY, recent_log_lines};

/// `ursactl vm wait`
pub(crate) fn wait() -> Result<()> {
    system::check_rights()?;
    let record = Record::read()?;
    if record.workloads.is_empty() {
        println!("This machine has no sidecar to wait for.");
        return Ok(());
    }
    // A unit becomes active after its `ExecStartPost=`, which redirects the DNS queries.
    let is_late = |workload: &&Workload| !(is_ready(workload.readiness_port()) && is_active(&workload.unit()));
    let first_late = || record.workloads.iter().find(is_late);
    wait_for(READY, || first_late().is_none().then_some(()));
    let Some(unit) = first_late().map(Workload::unit) else {
        println!("The sidecars of this machine are ready.");
        return Ok(());
    };
    let cause = match is_active(&unit) {
        true => recent_log_lines(&unit),
        false => format!("It does not run: see `systemctl status {unit}`. A unit that waits for it must not have `Before={unit}`."),
    };
    Err(InstallError::late(format!(
        "{unit} was not ready after {} s\n{cause}",
        READY.as_secs()
    )))
}
