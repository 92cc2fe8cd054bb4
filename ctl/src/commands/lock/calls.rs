//! Asks the control plane for the recorded calls that a lock rests on, and chooses their windows.
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::Value;
use time::OffsetDateTime;
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::error::{Error, Result};
use ursa_diagnosis::suggest::{PolicySuggestion, PolicySuggestions, SuggestionsBody};
use ursa_traffic::ledger::RECENT_SECONDS;

use crate::clusters::waiting::require;
use crate::durations;
use crate::kinds::part;
use crate::resource::meta;
use crate::terminal::note;

/// A call is counted up to this many seconds after it was made.
pub(super) const REPORT_DELAY: u64 = 20;
/// Minimum number of seconds for which calls are recorded. It covers callers with the usual period of a minute.
pub(super) const MIN_RECORDING: u64 = 120;
/// Minimum value of `--window`, in seconds.
pub(super) const MIN_WINDOW: u64 = 30;
/// Maximum number of waits for [`MIN_RECORDING`]. Another one is needed if a zone loses its calls meanwhile.
const MAX_WAITS: usize = 3;
const HOUR: u64 = 3600;

/// Returns the longest window that has no call from before `age` seconds. The control plane rounds long windows up to minutes or hours.
pub(super) fn window_within(age: u64) -> u64 {
    match age.saturating_sub(REPORT_DELAY) {
        age if age <= RECENT_SECONDS => age,
        age if age <= 6 * HOUR => age.saturating_sub(120).max(RECENT_SECONDS),
        age => (age - 2 * HOUR).max(6 * HOUR - 120),
    }
}

/// Returns the seconds since a resource was written.
pub(super) fn age(resource: &Value) -> u64 {
    let age = durations::parse(meta(resource).modification_time).map(|time| (OffsetDateTime::now_utc() - time).whole_seconds());
    age.and_then(|age| age.try_into().ok()).unwrap_or(0)
}

/// The calls of one mesh, as suggested permissions.
pub(super) struct RecordedCalls<'a> {
    pub client: &'a mut BlockingClient,
    pub mesh: &'a str,
    /// The ServiceAccounts that are shared, as the query parameter `shared` takes them.
    pub shared: String,
}

impl RecordedCalls<'_> {
    fn within(&mut self, window: u64) -> Result<SuggestionsBody> {
        let mut path = format!("/meshes/{}/_suggestions/permissions?window={window}s", part(self.mesh));
        path.extend((!self.shared.is_empty()).then(|| format!("&shared={}", part(&self.shared))));
        let found: SuggestionsBody = self.client.read_as(&path)?;
        if let Some(missing) = found.missing.first() {
            let (zone, reason) = (&missing.zone, &missing.reason);
            return Err(Error::failed(format!(
                "the callers in zone {zone} are not known: {reason}. Try again when that zone is back"
            )));
        }
        require(
            found.suggestions.outside.is_some(),
            "the control plane is too old to see all callers: upgrade it",
        )?;
        Ok(found)
    }

    /// Returns the ports that callers without a sidecar have used.
    pub(super) fn outside(&mut self, window: u64) -> Result<Vec<PolicySuggestion>> {
        Ok(self.within(window)?.suggestions.outside.unwrap_or_default())
    }

    /// Returns the suggestions once they rest on enough calls, and the seconds that this took. The namespace was opened `age` seconds ago.
    pub(super) fn once_enough(&mut self, window: u64, age: u64) -> Result<(SuggestionsBody, u64)> {
        let (needed, mut waited) = (MIN_RECORDING.min(window + REPORT_DELAY), 0);
        for _ in 0..=MAX_WAITS {
            let seen = self.within(window)?;
            let missing = missing_seconds(needed, window, age + waited, seen.seconds);
            if missing == 0 {
                return Ok((seen, waited));
            }
            note(&format!("Recording calls for {missing} more seconds."));
            std::thread::sleep(Duration::from_secs(missing));
            waited += missing;
        }
        Err(Error::failed(format!(
            "a zone keeps losing its calls before it has {needed} seconds of them: `ursactl check` says why"
        )))
    }

    /// Returns the MeshTLS of the ports that no caller without a sidecar has used since one of the `policies` began to pass their scrapes.
    /// Before that, the scrapes counted as such calls.
    pub(super) fn only_scraped(&mut self, seen: &PolicySuggestions, policies: &[&Value], window: u64) -> Result<BTreeSet<String>> {
        let mut by_window: BTreeMap<u64, BTreeSet<String>> = BTreeMap::new();
        for port in seen.namespaces.iter().flatten().flat_map(|survey| &survey.ports) {
            let ages = policies
                .iter()
                .filter(|policy| port.monitors.contains(meta(policy).name))
                .map(|policy| age(policy));
            if let (Some(age @ MIN_RECORDING..), Some(tls)) = (ages.min(), &port.permissive) {
                by_window
                    .entry(window.min(window_within(age)))
                    .or_default()
                    .insert(meta(tls).name.to_owned());
            }
        }
        let mut quiet = BTreeSet::new();
        for (window, mut names) in by_window {
            let called = self.outside(window)?;
            names.retain(|name| called.iter().all(|item| meta(&item.resource).name != name));
            quiet.extend(names);
        }
        Ok(quiet)
    }
}

/// Returns for how many more seconds calls must be recorded. `known` is the time for which all zones know the calls of the window.
fn missing_seconds(needed: u64, window: u64, age: u64, known: u64) -> u64 {
    needed.saturating_sub(age).max(needed.min(window).saturating_sub(known))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_waits_for_a_zone_with_too_little_traffic_history() {
        let week = 7 * 24 * HOUR;
        assert_eq!(missing_seconds(MIN_RECORDING, week, HOUR, 7), MIN_RECORDING - 7);
        assert_eq!(missing_seconds(MIN_RECORDING, week, 7, HOUR), MIN_RECORDING - 7);
        assert_eq!(missing_seconds(MIN_RECORDING, week, HOUR, HOUR), 0);
        assert_eq!(missing_seconds(MIN_WINDOW + REPORT_DELAY, MIN_WINDOW, HOUR, MIN_WINDOW), 0);
    }

    #[test]
    fn rounded_traffic_window_starts_after_the_namespace_was_added() {
        for age in MIN_WINDOW + REPORT_DELAY..9 * HOUR {
            let window = window_within(age);
            let unit = [(6 * HOUR, HOUR), (RECENT_SECONDS, 60)]
                .into_iter()
                .find(|(above, _)| window > *above);
            let rounded = unit.map_or(window, |(_, unit)| window.next_multiple_of(unit) + unit);
            assert!(rounded + REPORT_DELAY <= age && window >= age / 3, "{age}: {window}");
        }
    }
}
