//! The part of `ursactl check` that `--production` adds.
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::contexts::SavedContext;
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_diagnosis::check::{HealthReport, NamedCheckResult, production::NAME};

/// The points of the checklist that no program can check.
pub(super) const BY_HAND: &str = "
Check the rest of docs/operate/production-checklist.md by hand:
  - The global control plane keeps a majority without any one site, and zones reach all of its nodes.
  - Each zone in Kubernetes has at least two Pods of its control plane.
  - People have their own tokens, and only your monitoring reaches ports 5680 and 5676.
  - Backups run on a schedule. They and their keys are copied to other places, and you have tested a restore.
  - Prometheus has loaded the alerts, and you keep the logs.
  - The other items of that page hold, such as those about memory, disks and retries.
";

/// Returns the control plane's findings about the production checklist.
pub(super) fn checks(context: &SavedContext) -> Result<Vec<NamedCheckResult>> {
    let unsupported = || Error::failed("the control plane is Kuma, so it cannot check the production checklist");
    let report: HealthReport = BlockingClient::new(context)?
        .read_as("/_health?production=true")
        .map_err(|error| match error.exit() {
            FailureExitCode::NotFound => unsupported(),
            _ => error,
        })?;
    let checks = report.checks.into_iter().filter(|check| check.check == NAME);
    Ok(checks.collect())
}
