//! Waits for a step in a cluster, shows what holds it up, and names the way out.
use std::time::Duration;

use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_runtime::lease::Deadline;

use crate::terminal::{Progress, note};

/// The pause between two checks. Each check starts kubectl.
const PAUSE: Duration = Duration::from_secs(2);
/// A step that takes longer prints its whole reason at this interval, unless that has stayed the same.
const REPORT: Duration = Duration::from_secs(30);
const IMAGES: &str =
    "Load Ursa's images into the cluster, or name their registry with --registry of `ursactl install` or `upgrade clusters`";
const CNI: &str = "If Pods may not have NET_ADMIN, run `ursactl install` with --set cni.enabled=true";
/// Parts of Kubernetes' messages, each with its remedy.
const ADVICE: [(&str, &str); 5] = [
    ("ErrImage", IMAGES),
    ("ImagePull", IMAGES),
    ("NET_ADMIN", CNI),
    (
        "failed calling webhook",
        "Behind a firewall, run `ursactl install` with --set controlPlane.webhooks.port=10250, or --set controlPlane.hostNetwork=true",
    ),
    (
        "PersistentVolumeClaim",
        "If the volume never comes, install the driver of its StorageClass: on EKS, the add-on aws-ebs-csi-driver. Or give a new installation --set storage.class=NAME",
    ),
];

/// Adds the remedy to an error that has a known one.
pub(crate) fn advised(error: Error) -> Error {
    let message = error.to_string();
    match ADVICE.iter().find(|(part, _)| message.contains(part)) {
        Some((_, advice)) if !message.contains(advice) => Error::new(error.exit(), format!("{}. {advice}", message.trim_end_matches('.'))),
        _ => error,
    }
}

/// Like [`repeat`], and adds the remedy for a known fault of Ursa's Pods.
pub(crate) fn until<T>(what: &str, timeout: Duration, mut check: impl FnMut() -> Result<T>) -> Result<T> {
    repeat(what, timeout, || check().map_err(advised))
}

/// Repeats `check` until it succeeds. Its error says what is missing. `what` completes the words "waiting for".
pub(crate) fn repeat<T>(what: &str, timeout: Duration, mut check: impl FnMut() -> Result<T>) -> Result<T> {
    let (deadline, mut report) = (Deadline::after(timeout), Deadline::after(REPORT));
    let (mut progress, mut reported) = (Progress::default(), String::new());
    loop {
        let reason = match check() {
            Ok(result) => return Ok(result),
            Err(error) => format!("waiting for {what}: {error}"),
        };
        if deadline.has_passed() {
            return Err(Error::new(
                FailureExitCode::Late,
                format!("gave up {reason}\nRun the command again to continue."),
            ));
        }
        if report.has_passed() && reason != reported {
            progress = Progress::default();
            note(&format!("  {reason}"));
            (report, reported) = (Deadline::after(REPORT), reason.clone());
        }
        progress.show(&reason);
        std::thread::sleep(PAUSE);
    }
}

/// Fails with `reason` unless a condition holds.
pub(crate) fn require(holds: bool, reason: impl Into<String>) -> Result<()> {
    holds.then_some(()).ok_or_else(|| Error::failed(reason))
}
