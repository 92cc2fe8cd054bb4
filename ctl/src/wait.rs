//! Waits until the zones have a change and their proxies run it, and shows the progress. It long-polls the control plane.
use std::time::Duration;

use ursa_api::applied::{ZoneRejectedResource, ZoneSyncState, ZoneSyncStateList};
use ursa_api::history::TypedResourceName;
use ursa_api::in_effect::PropagationStatus;
use ursa_ctl_client::client::{ApiResponse, BlockingClient, runtime, typed};
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_questions::in_effect::FailedIdentity;
use ursa_runtime::lease::Deadline;
use ursa_traffic::verdict::Assessment;

use crate::kinds::part;
use crate::terminal::{Progress, line, note, warn};

/// Duration of one long poll. The progress line is updated after each poll.
const STEP: Duration = Duration::from_secs(2);
/// Maximum length of a [`Scope`] in a URL, in bytes. With a longer one, all proxies count.
const MAX_SCOPE: usize = 7000;

/// Says what a command waits for, if it has not made exactly one revision.
#[derive(Default)]
pub(crate) struct Scope {
    /// Selects the disconnected proxies to wait for. If it is empty, all count.
    query: String,
    /// The command's resources. The wait fails if a zone refuses one.
    resources: Vec<TypedResourceName>,
}

impl Scope {
    /// Selects the proxies that these resources may affect. Each has its type, mesh and name.
    pub(crate) fn resources<'a>(all: impl Iterator<Item = [&'a str; 3]>) -> Self {
        let all = Vec::from_iter(all);
        let list = Vec::from_iter(all.iter().map(|key| key.map(part).join("/"))).join(",");
        let query = match list.len() {
            1..=MAX_SCOPE => format!("resources={list}&"),
            _ => String::new(),
        };
        let names = all.iter().map(|key| key.map(str::to_owned));
        let resources = names.map(|[kind, mesh, name]| TypedResourceName { kind, mesh, name }).collect();
        Self { query, resources }
    }

    /// Selects all proxies, and keeps the resources.
    pub(crate) fn with_all_proxies(self) -> Self {
        Self {
            query: String::new(),
            ..self
        }
    }

    /// Selects the Pods of a namespace.
    pub(crate) fn namespace(name: &str) -> Self {
        Self {
            query: format!("namespace={}&", part(name)),
            resources: Vec::new(),
        }
    }
}

/// What can be waited for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Until {
    /// Every connected proxy that the change affects runs it
    Proxies,
    /// Every connected zone has stored the change
    Zones,
    /// Every proxy that the change may affect runs it, also one that is not connected now
    All,
}

#[derive(clap::Args, Clone, Debug, Default)]
pub(crate) struct Wait {
    /// Wait until the connected proxies run the change; `all` also waits for disconnected ones
    #[arg(long, value_name = "WHERE", num_args = 0..=1, default_missing_value = "proxies")]
    pub wait: Option<Until>,
    /// Maximum time to wait, such as 30s or 5m
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = duration)]
    pub timeout: Duration,
}

/// Reads `90s`, `5m`, `1h` or `2d`.
pub(crate) fn duration(text: &str) -> std::result::Result<Duration, String> {
    const UNITS: [(char, u64); 4] = [('s', 1), ('m', 60), ('h', 3600), ('d', 86_400)];
    if text.trim().ends_with('M') {
        return Err("M can mean minutes or months: write minutes as 1m, and a month as 30d".to_owned());
    }
    let text = text.trim().to_ascii_lowercase();
    let found = UNITS
        .iter()
        .find_map(|(unit, seconds)| text.strip_suffix(*unit)?.parse::<u64>().ok()?.checked_mul(*seconds));
    found
        .map(Duration::from_secs)
        .ok_or_else(|| "write a number with its unit, such as 30s, 5m, 24h or 30d".to_owned())
}

impl Wait {
    /// With `--wait`, waits for the revision that `change` has made.
    pub(crate) fn after(&self, client: &mut BlockingClient, change: &ApiResponse) -> Result<()> {
        self.after_writes(client, 1, change)
    }

    /// With `--wait`, waits for the writes of a command. `last` is the answer to the last of its `count` writes. Unless there is exactly
    /// one, it waits for all changes so far: a command that is repeated after a timeout writes nothing, and must not succeed for that.
    pub(crate) fn after_writes(&self, client: &mut BlockingClient, count: usize, last: &ApiResponse) -> Result<()> {
        self.after_writes_in(client, count, last, &Scope::default())
    }

    /// Like [`Wait::after_writes`], but does not wait for disconnected proxies outside of `scope`.
    pub(crate) fn after_writes_in(&self, client: &mut BlockingClient, count: usize, last: &ApiResponse, scope: &Scope) -> Result<()> {
        let Some(until) = self.wait else { return Ok(()) };
        let deadline = Deadline::after(self.timeout);
        let (revision, query) = match count {
            1 => (format!("revision={}&history={}&", last.revision, part(&last.history)), ""),
            _ => (String::new(), scope.query.as_str()),
        };
        let zones = for_zones(client, &revision, deadline, until)?;
        let is_own = |refusal: &ZoneRejectedResource| {
            (last.revision > 0 && refusal.revision == last.revision) || scope.resources.iter().any(|one| refusal.may_be(one))
        };
        if let Some(applied) = &zones {
            require_accepted(&applied.zones, is_own)?;
            told(&applied.zones, applied.revision);
        }
        let has_zones = zones.is_some();
        if until == Until::Zones {
            let message = "the change is made, but this control plane has no zones to wait for: leave out `zones` after --wait";
            return has_zones
                .then_some(())
                .ok_or_else(|| Error::new(FailureExitCode::NotFound, message));
        }
        if for_proxies(client, &revision, query, &scope.resources, deadline, until)? {
            return Ok(());
        }
        let advice = if has_zones { ". Use --wait=zones there" } else { "" };
        let message = "the change is made. What the proxies run is not known: the control plane is Kuma";
        Err(Error::new(FailureExitCode::NotFound, format!("{message}{advice}")))
    }
}

/// Fails if a zone refuses one of the command's own resources. Other refusals cause only warnings.
fn require_accepted(zones: &[ZoneSyncState], is_own: impl Fn(&ZoneRejectedResource) -> bool) -> Result<()> {
    let own = Vec::from_iter(zones.iter().flat_map(|zone| zone.refusals(&is_own)));
    if own.is_empty() {
        zones
            .iter()
            .flat_map(|zone| zone.refusals(|_| true))
            .for_each(|other| warn(&line(&other)));
        return Ok(());
    }
    let advice = "The log of the global control plane says why. Correct the resource, or upgrade the zone";
    Err(Error::new(
        FailureExitCode::Late,
        format!("the change is stored, but {}. {advice}", line(&own.join("; "))),
    ))
}

/// Fails if one of the command's `own` resources is a MeshIdentity that cannot issue certificates in some zone.
fn require_issuing(answer: &PropagationStatus, own: &[TypedResourceName]) -> Result<()> {
    let mut failures = Vec::new();
    for zone in &answer.zones {
        for FailedIdentity { mesh, name, reason } in &zone.failed_identities {
            let is_own = own
                .iter()
                .any(|one| one.kind == "MeshIdentity" && one.mesh == *mesh && one.name == *name);
            failures.extend(is_own.then(|| format!("MeshIdentity {name} cannot issue certificates in zone {}: {reason}", zone.zone)));
        }
    }
    match failures.is_empty() {
        true => Ok(()),
        false => Err(Error::new(
            FailureExitCode::Late,
            format!("the change is stored, but {}", line(&failures.join("; "))),
        )),
    }
}

/// Long-polls a route once. Returns `None` if the control plane does not have the route.
fn poll<T: serde::de::DeserializeOwned>(client: &mut BlockingClient, route: &str, revision: &str, deadline: Deadline) -> Result<Option<T>> {
    let step = deadline.remaining().min(STEP).as_millis().max(1);
    let answer = client.find(&format!("{route}?{revision}wait={step}ms"));
    let answer = answer.and_then(|answer| answer.as_ref().map(typed).transpose());
    answer.map_err(|error| error.about("the change is made, but its delivery cannot be checked"))
}

/// Pauses before the next poll. The control plane answers at once while only disconnected zones and proxies are awaited.
fn pause(deadline: Deadline) -> Result<()> {
    runtime()?.block_on(async { Deadline::after(deadline.remaining().min(STEP / 4)).passed().await });
    Ok(())
}

/// Waits until the connected zones have stored a revision. Returns `None` if the control plane is not Ursa's global control plane.
///
/// A wait for the proxies also goes on for a zone that disconnects meanwhile, because its proxies keep serving calls without the change.
/// While no zone is connected, nothing can be checked, so it waits for the first one.
fn for_zones(client: &mut BlockingClient, revision: &str, deadline: Deadline, until: Until) -> Result<Option<ZoneSyncStateList>> {
    let (mut progress, mut awaited) = (Progress::default(), Vec::new());
    loop {
        let Some(applied) = poll::<ZoneSyncStateList>(client, "/zones/_applied", revision, deadline)? else {
            return Ok(None);
        };
        let (zones, revision) = (&applied.zones, applied.revision);
        let has_left = |zone: &ZoneSyncState| until != Until::Zones && !zone.applied && awaited.contains(&zone.name);
        awaited = Vec::from_iter(
            names(zones, |zone| zone.is_pending() || has_left(zone))
                .into_iter()
                .map(str::to_owned),
        );
        let behind = match zones.iter().any(|zone| zone.online || zone.applied) {
            true => awaited.join(", "),
            false => names(zones, |_| true).join(", "),
        };
        if behind.is_empty() {
            return Ok(Some(applied));
        }
        if deadline.has_passed() {
            let message = format!("revision {revision} is not in {behind} yet; delivery continues in the background");
            return Err(Error::new(FailureExitCode::Late, message));
        }
        progress.show(&format!("revision {revision}: waiting for {behind}"));
        if !zones.iter().any(ZoneSyncState::is_pending) {
            pause(deadline)?;
        }
    }
}

/// Waits until the affected proxies run a revision. Returns `false` if the control plane does not know what proxies run.
fn for_proxies(
    client: &mut BlockingClient,
    revision: &str,
    scope: &str,
    own: &[TypedResourceName],
    deadline: Deadline,
    until: Until,
) -> Result<bool> {
    let (mut progress, mut earlier) = (Progress::default(), PropagationStatus::default());
    let (mut query, mut had_unreached) = (revision, false);
    let answer = loop {
        let Some(mut answer) = poll::<PropagationStatus>(client, "/_in-effect", query, deadline)? else {
            return Ok(false);
        };
        let has_unreached = answer.unreached.as_ref().is_some_and(|all| !all.is_empty());
        // The scope only narrows the unreached proxies, so it is sent only if there are any.
        if has_unreached && query.is_empty() && !scope.is_empty() {
            query = scope;
            continue;
        }
        // The removal of a Dataplane can arrive before the event that calls its proxy lost.
        if std::mem::replace(&mut had_unreached, has_unreached) && !has_unreached && until == Until::All {
            runtime()?.block_on(async { Deadline::after(STEP).passed().await });
            continue;
        }
        let has_waited = answer.is_pending();
        answer.keep_waiting(&earlier);
        let assessment = answer.assessment();
        let awaits_unreached = until == Until::All && matches!(assessment, Assessment::Unknown { .. });
        if !(answer.is_pending() || awaits_unreached) || deadline.has_passed() {
            break answer;
        }
        progress.show(&format!("{}; {assessment}", answer.summary()));
        if !has_waited {
            pause(deadline)?;
        }
        earlier = answer;
    };
    drop(progress);
    require_issuing(&answer, own)?;
    note(&format!("{}.", answer.summary()));
    for sentence in answer.problems().iter().chain(&answer.doubts()) {
        note(&format!("  {}", line(sentence)));
    }
    let advice = match answer.assessment() {
        Assessment::Unknown { .. } if until == Until::All => {
            let message = "the change is stored, but some proxies may still run without it: connect or stop them. If a lost one is gone for good, \
                run `ursactl proxies --forget NAME`, or delete its Dataplane in its zone. Disable a zone that is gone";
            return Err(Error::new(FailureExitCode::Late, message));
        }
        Assessment::Good { .. } | Assessment::Unknown { .. } => return Ok(true),
        Assessment::Bad { .. } if answer.is_pending() => "delivery continues in the background, and `ursactl get proxies` shows it",
        Assessment::Bad { .. } => {
            "correct or undo the change that they refuse; `ursactl get proxies` shows the last revision that they ran, and `ursactl history` what followed"
        }
    };
    Err(Error::new(
        FailureExitCode::Late,
        format!("the change is stored, but not all proxies run it: {advice}"),
    ))
}

fn names(zones: &[ZoneSyncState], which: impl Fn(&ZoneSyncState) -> bool) -> Vec<&str> {
    zones.iter().filter(|zone| which(zone)).map(|zone| zone.name.as_str()).collect()
}

/// Prints which zones have stored the change, and which zones the command could not wait for, such as offline zones.
fn told(zones: &[ZoneSyncState], revision: u64) {
    let applied = names(zones, |zone| zone.applied);
    note(&match applied.as_slice() {
        [] => format!("Revision {revision} is not known to be in any zone."),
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
        for (text, seconds) in [("90s", 90), (" 5m ", 300), ("24H", 86_400), ("30d", 2_592_000)] {
            assert_eq!(duration(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for wrong in ["", "1M", "5", "s", "-1s", "1.5h", "99999999999999999999d", "9999999999999999999d"] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
    }
}
