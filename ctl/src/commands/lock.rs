//! `ursactl lock`: replaces the policies of `ursactl add` by permissions for the callers that were seen, in a rollout.
//!
//! A caller without a sidecar has no identity, so a port that it calls stays open to its whole cluster. That includes callers with a
//! sidecar, so that the caller can get one later and lose no call.
//! Invariant: nobody can call after `lock` who could not before.
use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use time::OffsetDateTime;
use ursa_ctl_client::client::{ApiResponse, BlockingClient};
use ursa_ctl_client::contexts::SavedContext;
use ursa_ctl_client::error::{Error, Result};
use ursa_diagnosis::listed;
use ursa_diagnosis::suggest::{SuggestionsBody, UNLOCKED};
use ursa_model::labels::{K8S_NAMESPACE, ZONE};
use ursa_traffic::ledger::RECENT_SECONDS;

use self::changes::{Changes, Facts};
use self::cluster::Inventory;
use super::apply::DryRun;
use super::rollout::{GATES, Watch};
use crate::access::MeshArgs;
use crate::clusters::kubectl::unknown;
use crate::clusters::unlocked::{self, ADDING, Scope, is_opening, reference};
use crate::clusters::waiting::require;
use crate::durations::{self, in_words};
use crate::kinds::part;
use crate::resource::{label, meta};
use crate::terminal::{confirm, note, print, print_data, warn};
use crate::wait::{Until, Wait, duration};

mod changes;
mod cluster;

/// A call is counted up to this many seconds after it was made.
const REPORT_DELAY: u64 = 20;
/// Minimum number of seconds for which calls are recorded. It covers callers with the usual period of a minute.
const MIN_RECORDING: u64 = 120;
/// Minimum value of `--window`, in seconds.
const MIN_WINDOW: u64 = 30;
/// Maximum number of waits for [`MIN_RECORDING`]. Another one is needed if a zone loses its calls meanwhile.
const MAX_WAITS: usize = 3;
const HOUR: u64 = 3600;

#[derive(Args, Clone, Debug)]
pub struct LockNamespaceArgs {
    /// The namespace, in all zones or in one
    #[arg(value_name = "[ZONE/]NAMESPACE")]
    namespace: String,
    /// Also cut off the callers without a sidecar, except the API server
    #[arg(long)]
    strict: bool,
    /// The context of kubectl that reaches a zone [default: the one that `install` has saved, or the zone's name]
    #[arg(long, value_name = "ZONE=CONTEXT")]
    cluster: Vec<String>,
    /// Lock even if a cluster cannot be read. Its quiet webhooks, Ingresses and load balancers may be cut off
    #[arg(long)]
    allow_unchecked: bool,
    /// Time window of the calls, at most 7d
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = duration)]
    window: Duration,
    /// How long to watch the calls of each zone
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = duration)]
    bake: Duration,
    /// Do not roll back for these gates, such as `refused` if you cut off a caller on purpose
    #[arg(long, value_name = "GATE,GATE", value_delimiter = ',', ignore_case = true, value_parser = GATES)]
    ignore: Vec<String>,
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    dry_run: DryRun,
    #[command(flatten)]
    pub place: MeshArgs,
}

/// Returns the longest window that has no call from before `age` seconds. The control plane rounds long windows up to minutes or hours.
fn window_within(age: u64) -> u64 {
    match age.saturating_sub(REPORT_DELAY) {
        age if age <= RECENT_SECONDS => age,
        age if age <= 6 * HOUR => age.saturating_sub(120).max(RECENT_SECONDS),
        age => (age - 2 * HOUR).max(6 * HOUR - 120),
    }
}

/// Returns the seconds since a resource was written.
fn age(resource: &Value) -> u64 {
    let age = durations::parse(meta(resource).modification_time).map(|time| (OffsetDateTime::now_utc() - time).whole_seconds());
    age.and_then(|age| age.try_into().ok()).unwrap_or(0)
}

fn suggestions(client: &mut BlockingClient, mesh: &str, window: u64) -> Result<SuggestionsBody> {
    let found: SuggestionsBody = client.read_as(&format!("/meshes/{}/_suggestions/permissions?window={window}s", part(mesh)))?;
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

/// Returns the suggestions once they rest on enough calls. `age` is the number of seconds since the namespace was opened.
fn recorded(client: &mut BlockingClient, mesh: &str, window: u64, age: u64) -> Result<(SuggestionsBody, u64)> {
    let (needed, mut waited) = (MIN_RECORDING.min(window + REPORT_DELAY), 0);
    for _ in 0..=MAX_WAITS {
        let seen = suggestions(client, mesh, window)?;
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

/// Returns for how many more seconds calls must be recorded. `known` is the time for which all zones know the calls of the window.
fn missing_seconds(needed: u64, window: u64, age: u64, known: u64) -> u64 {
    needed.saturating_sub(age).max(needed.min(window).saturating_sub(known))
}

impl LockNamespaceArgs {
    pub fn run(&self) -> Result<()> {
        let context = self.place.access.resolve()?;
        let (mut client, mesh) = self.place.open_with(&context)?;
        let (zone, namespace) = self.namespace.rsplit_once('/').unwrap_or(("", &self.namespace));
        let zone = context
            .clusters
            .iter()
            .find(|(_, cluster)| *cluster == zone)
            .map_or(zone, |(zone, _)| zone.as_str());
        require(!namespace.is_empty(), "name a namespace")?;
        let window = self.window.as_secs();
        require(
            window >= MIN_WINDOW,
            "--window must be at least 30s, because proxies report calls with a delay",
        )?;
        let named = Scope { zone, namespace };
        let mut stored = unlocked::list(&mut client, &mesh, "meshtlses")?;
        stored.extend(unlocked::list(&mut client, &mesh, "meshtrafficpermissions")?);
        let opening = Vec::from_iter(stored.iter().filter(|one| is_opening(one) && includes(named, Scope::of(one))));
        let Some(youngest) = opening.iter().copied().map(age).min() else {
            return self.confirm_locked(&mut client, &context, &mesh, named, &stored);
        };
        if let Some(unfinished) = opening.iter().find(|one| label(one, UNLOCKED) == ADDING) {
            let zone = Scope::of(unfinished).zone;
            return Err(Error::failed(format!(
                "`ursactl add {zone}/{namespace}` has not finished: run it again"
            )));
        }
        let scopes = BTreeSet::from_iter(opening.iter().copied().map(Scope::of));
        let inventories = self.read_clusters(&scopes, &context, &stored, &mesh)?;
        let is_recording = opening.iter().any(|one| label(one, UNLOCKED) == unlocked::RECORDING);
        let (seen, waited) = recorded(&mut client, &mesh, window, if is_recording { youngest } else { MIN_RECORDING })?;
        let trusts = unlocked::list(&mut client, &mesh, "meshtrusts")?;
        require(
            !trusts.is_empty(),
            "the mesh has no certificates, so no permission applies: `ursactl check` says why",
        )?;
        let mut changes = Changes::default();
        for (scope, inventory) in &inventories {
            // While `add` ran, the namespace's own Pods called without sidecars. These calls must keep no port open.
            let own = opening.iter().copied().filter(|one| Scope::of(one) == *scope);
            let since = own.map(age).fold(MIN_WINDOW + REPORT_DELAY, u64::max);
            let recent = suggestions(&mut client, &mesh, window.min(window_within(since)))?.suggestions;
            changes.add(&Facts {
                scope: *scope,
                stored: &stored,
                seen: &seen.suggestions,
                outside: &recent.outside.unwrap_or_default(),
                inventory,
                prefixes: &unlocked::id_prefixes(&trusts, &mesh, Some(scope.zone)),
                is_strict: self.strict,
            });
        }
        let changes_proxies = changes.changes_proxies();
        let marks = inventories
            .iter()
            .filter_map(|(scope, inventory)| missing_mark(*scope, inventory, &stored, &mesh));
        changes.put.extend(marks);
        let expected = if is_recording {
            window.min(youngest + waited)
        } else {
            seen.seconds
        };
        let loss = match seen.seconds * 2 < expected {
            true => format!(", of {} since `add`: a zone is new, or has lost earlier calls", in_words(expected)),
            false => String::new(),
        };
        warn(&format!(
            "this rests on the calls of {}{loss}. Name rarer callers with `ursactl allow`",
            in_words(seen.seconds.min(expected))
        ));
        if !changes.has_calls {
            warn(&format!("no call to {} was recorded", self.namespace));
        }
        if self.dry_run.is_on() {
            let deletion = |one: &Value| format!("# ursactl delete {} {} --mesh {mesh} --wait=all\n", meta(one).kind, meta(one).name);
            let deletions: String = changes.delete.iter().map(deletion).collect();
            return print_data(&(changes.summary("# ") + &unlocked::documents(&changes.put)? + &deletions));
        }
        print(&changes.summary(""))?;
        if changes_proxies {
            self.roll_out(&mut client, &mesh, &scopes, &changes)?;
        } else {
            write_marks(&mut client, &changes.put)?;
        }
        in_effect(&mut client, namespace)?;
        note(&match (changes.is_partial, changes.has_open_ports()) {
            (true, _) => format!(
                "{} is locked, except for the open ports. Give their callers sidecars, and lock it again with --strict.",
                self.namespace
            ),
            (false, true) => format!("{} is locked, except for the open ports.", self.namespace),
            (false, false) => format!("{} is locked.", self.namespace),
        });
        Ok(())
    }

    fn roll_out(&self, client: &mut BlockingClient, mesh: &str, scopes: &BTreeSet<Scope<'_>>, changes: &Changes) -> Result<()> {
        require(
            self.yes || confirm(&format!("Lock {}?", self.namespace), "--yes")?,
            "nothing was changed",
        )?;
        let waves = Vec::from_iter(scopes.iter().map(|scope| scope.zone)).join("; ");
        let request = json!({"waves": waves, "put": changes.put, "delete": changes.delete});
        // A permission cannot make calls slow.
        let mut ignore = vec!["slow".to_owned()];
        // The gate `volume` would take the callers that are cut off on purpose for an outage.
        ignore.extend(self.strict.then(|| "volume".to_owned()));
        ignore.extend_from_slice(&self.ignore);
        let namespace = scopes.first().map_or("", |scope| scope.namespace);
        let watch = Watch::following(format!("lock-{namespace:.58}").trim_end_matches('-'), self.bake, ignore);
        watch.start(client, mesh, &format!("/meshes/{}/rollouts", part(mesh)), request)
    }

    /// Reads the cluster of each zone. Fails if it cannot be read, or if the namespace has lost its sidecars there.
    fn read_clusters<'a>(
        &self,
        scopes: &BTreeSet<Scope<'a>>,
        context: &SavedContext,
        stored: &[Value],
        mesh: &str,
    ) -> Result<Vec<(Scope<'a>, Inventory)>> {
        let zones = Vec::from_iter(scopes.iter().map(|scope| scope.zone));
        for word in &self.cluster {
            let (zone, _) = word
                .split_once('=')
                .ok_or_else(|| Error::usage("--cluster takes ZONE=CONTEXT, such as east=prod-1"))?;
            if !zones.contains(&zone) {
                return Err(unknown("--cluster: the namespace is in no zone", zone, &zones));
            }
        }
        let mut all = Vec::new();
        for scope @ Scope { zone, namespace } in scopes.iter().copied() {
            let inventory = Inventory::read(scope, &self.cluster, context);
            require(
                inventory.unknown.is_empty() || self.allow_unchecked,
                format!(
                    "cannot check {}\nNothing was changed. --allow-unchecked locks without that check",
                    inventory.unknown.join("\ncannot check ")
                ),
            )?;
            let is_added = stored.iter().any(|one| Scope::of(one) == scope && !label(one, UNLOCKED).is_empty());
            require(
                !is_added || inventory.is_labelled != Some(false) || inventory.unprotected.is_empty(),
                format!(
                    "{zone}/{namespace} has lost its label for sidecars, so everybody can call {}. Run `ursactl add {zone}/{namespace} --locked --mesh {mesh}`",
                    listed(&inventory.unprotected)
                ),
            )?;
            all.push((scope, inventory));
        }
        Ok(all)
    }

    /// Handles a namespace that no policy of `add` opens: it is locked already, or the user has misspelt it.
    fn confirm_locked(
        &self,
        client: &mut BlockingClient,
        context: &SavedContext,
        mesh: &str,
        named: Scope<'_>,
        stored: &[Value],
    ) -> Result<()> {
        let services = unlocked::list(client, mesh, "meshservices")?;
        let of_services = services.iter().map(|one| Scope {
            zone: label(one, ZONE),
            namespace: label(one, K8S_NAMESPACE),
        });
        let marked = stored.iter().filter(|one| !label(one, UNLOCKED).is_empty());
        let known = BTreeSet::from_iter(of_services.chain(marked.map(Scope::of)).filter(|one| !one.namespace.is_empty()));
        let scopes = BTreeSet::from_iter(known.iter().copied().filter(|one| includes(named, *one)));
        if scopes.is_empty() {
            let spellings = |one: &Scope<'_>| [one.namespace.to_owned(), format!("{}/{}", one.zone, one.namespace)];
            let names = BTreeSet::from_iter(known.iter().flat_map(spellings));
            let names = Vec::from_iter(names.iter().map(String::as_str));
            return Err(unknown("`ursactl add` has added no namespace", &self.namespace, &names));
        }
        let inventories = self.read_clusters(&scopes, context, stored, mesh)?;
        for unknown in inventories.iter().flat_map(|(_, inventory)| &inventory.unknown) {
            warn(&format!("cannot check {unknown}"));
        }
        note(&format!("No policy of `ursactl add` opens {}.", self.namespace));
        let marks = Vec::from_iter(
            inventories
                .iter()
                .filter_map(|(scope, inventory)| missing_mark(*scope, inventory, stored, mesh)),
        );
        if self.dry_run.is_on() {
            print_data(&unlocked::documents(&marks)?)?;
        } else {
            write_marks(client, &marks)?;
        }
        in_effect(client, named.namespace)
    }
}

/// Whether `scope` is the namespace that the user has `named`, in any zone if that has none.
fn includes(named: Scope<'_>, scope: Scope<'_>) -> bool {
    scope.namespace == named.namespace && (named.zone.is_empty() || scope.zone == named.zone)
}

/// Returns the mark of a locked namespace, unless it is stored. A namespace in which single Pods ask for sidecars gets none.
fn missing_mark(scope: Scope<'_>, inventory: &Inventory, stored: &[Value], mesh: &str) -> Option<Value> {
    let is_added = stored.iter().any(|one| Scope::of(one) == scope && is_opening(one));
    let mark = inventory.is_labelled.unwrap_or(is_added).then(|| scope.lock_mark(mesh))?;
    stored.iter().all(|one| reference(one) != reference(&mark)).then_some(mark)
}

/// Writes the marks of a namespace that is locked already. They change no proxy, so they need no rollout.
fn write_marks(client: &mut BlockingClient, marks: &[Value]) -> Result<()> {
    match marks {
        [] => Ok(()),
        marks => client.call(Method::POST, "/changesets", Some(&json!(marks))).map(drop),
    }
}

/// Fails unless every proxy of the namespace runs all changes so far. A disconnected proxy would still let everybody in.
fn in_effect(client: &mut BlockingClient, namespace: &str) -> Result<()> {
    Wait {
        wait: Some(Until::All),
        timeout: Duration::from_secs(60),
    }
    .after_writes_in(client, 0, &ApiResponse::default(), &crate::wait::Scope::namespace(namespace))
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
