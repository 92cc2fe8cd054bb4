//! Waits until a change has reached the zones, and shows the progress. It long-polls the control plane.
use std::time::Duration;

use ursa_api::applied::{Applied, ZoneState};
use ursa_ctl_client::client::{Answer, Client};
use ursa_ctl_client::error::{Error, Exit, Result};
use ursa_runtime::lease::Deadline;

use crate::kinds::part;
use crate::terminal::{Progress, note};

/// Duration of one long poll. The progress line is updated after each poll.
const STEP: Duration = Duration::from_secs(2);

/// What can be waited for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Until {
    /// Every connected zone has stored the change
    Zones,
}

#[derive(clap::Args, Clone, Debug, Default)]
pub(crate) struct Wait {
    /// Wait until the change has reached the zones
    #[arg(long, value_name = "WHERE", num_args = 0..=1, default_missing_value = "zones")]
    pub wait: Option<Until>,
    /// Maximum time to wait, such as 30s or 5m
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = duration)]
    pub timeout: Duration,
}

/// Reads `90s`, `5m`, `1h` or `2d`.
pub(crate) fn duration(text: &str) -> std::result::Result<Duration, String> {
    const UNITS: [(char, u64); 4] = [('s', 1), ('m', 60), ('h', 3600), ('d', 86_400)];
    let text = text.trim().to_ascii_lowercase();
    let found = UNITS
        .iter()
        .find_map(|(unit, seconds)| text.strip_suffix(*unit)?.parse::<u64>().ok()?.checked_mul(*seconds));
    found
        .map(Duration::from_secs)
        .ok_or_else(|| "write a number with its unit, such as 30s, 5m, 24h or 30d".to_owned())
}

impl Wait {
    /// With `--wait`, waits until the zones have the revision of `change`.
    pub(crate) fn after(&self, client: &mut Client, change: &Answer) -> Result<()> {
        let Some(Until::Zones) = self.wait else { return Ok(()) };
        let deadline = Deadline::after(self.timeout);
        let mut progress = Progress::default();
        loop {
            let step = deadline.remaining().min(STEP).as_millis().max(1);
            let path = format!(
                "/zones/_applied?revision={}&history={}&wait={step}ms",
                change.revision,
                part(&change.history)
            );
            let Applied { zones, .. } = client
                .read_as(&path)
                .map_err(|error| error.about("the change is made, but its delivery to the zones cannot be checked"))?;
            let zones = &zones;
            let behind = names(zones, ZoneState::is_pending);
            if behind.is_empty() {
                drop(progress);
                told(zones, change.revision);
                return Ok(());
            }
            if deadline.has_passed() {
                drop(progress);
                let message = format!(
                    "revision {} is not in {} yet; delivery continues in the background",
                    change.revision,
                    behind.join(", ")
                );
                return Err(Error::new(Exit::Late, message));
            }
            progress.show(&format!("revision {}: waiting for {}", change.revision, behind.join(", ")));
        }
    }
}

fn names(zones: &[ZoneState], which: impl Fn(&ZoneState) -> bool) -> Vec<&str> {
    zones.iter().filter(|zone| which(zone)).map(|zone| zone.name.as_str()).collect()
}

/// Prints which zones have stored the change, and which zones the command could not wait for, such as offline zones.
fn told(zones: &[ZoneState], revision: u64) {
    let applied = names(zones, |zone| zone.applied);
    note(&match applied.as_slice() {
        [] => format!("Revision {revision} is in no zone: none is connected."),
        zones => format!("Revision {revision} is in {}.", zones.join(", ")),
    });
    let offline = names(zones, |zone| !zone.online && !zone.applied);
    if !offline.is_empty() {
        note(&format!(
            "These zones are offline, and get the change when they reconnect: {}.",
            offline.join(", ")
        ));
    }
    let silent = names(zones, |zone| zone.online && !zone.reports);
    if !silent.is_empty() {
        note(&format!("These zones do not report their revision: {}.", silent.join(", ")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_a_unit() {
        for (text, seconds) in [("90s", 90), (" 5M ", 300), ("24h", 86_400), ("30d", 2_592_000)] {
            assert_eq!(duration(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for wrong in ["", "5", "s", "-1s", "1.5h", "99999999999999999999d", "9999999999999999999d"] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
    }
}
