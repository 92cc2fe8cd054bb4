//! `ursactl lock`: replaces the policies of `ursactl add` by permissions for the callers that were seen, in a rollout.
//!
//! A caller without a sidecar has no identity, so a port that it calls stays open to its whole cluster. That includes callers with a
//! sidecar, so that the caller can get one later and lose no call.
//! Invariant: nobody can call after `lock` who could not before, but for the scrapes that its plan lists.
use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use ursa_ctl_client::client::{ApiResponse, BlockingClient};
use ursa_ctl_client::contexts::SavedContext;
use ursa_ctl_client::error::{Error, Result};
use ursa_diagnosis::listed;
use ursa_diagnosis::suggest::UNLOCKED;
use ursa_model::labels::{K8S_NAMESPACE, ZONE};

use self::calls::{MIN_RECORDING, MIN_WINDOW, REPORT_DELAY, RecordedCalls, age, window_within};
use self::changes::{Changes, Facts};
use self::cluster::Inventory;
use super::apply::DryRun;
use super::rollout::{GATES, Watch};
use crate::access::MeshArgs;
use crate::clusters::kubectl::unknown;
use crate::clusters::unlocked::{self, ADDING, RECORDING, Scope, is_for_scrapes, is_opening, reference};
use crate::clusters::waiting::require;
use crate::durations::in_words;
use crate::kinds::part;
use crate::resource::{label, meta};
use crate::terminal::{confirm, note, print, print_data, warn};
use crate::wait::{Until, Wait, duration};

pub(super) mod audit;
mod calls;
mod changes;
mod cluster;
mod routes;

#[derive(Args, Clone, Debug)]
pub struct LockNamespaceArgs {
    /// The namespace, in all zones or in one
    #[arg(value_name = "[ZONE/]NAMESPACE")]
    namespace: String,
    /// Also cut off the callers without a sidecar, except the API server
    #[arg(long)]
    strict: bool,
    /// Refuse nobody yet: write the permissions, and report in `traffic` and `check` whom the lock would refuse
    #[arg(long, conflicts_with_all = ["bake", "ignore"])]
    audit: bool,
    /// The context of kubectl that reaches a zone [default: the one that `install` has saved, or the zone's name]
    #[arg(long, value_name = "ZONE=CONTEXT")]
    cluster: Vec<String>,
    /// Lock even if a cluster cannot be read. Its quiet webhooks, routes, load balancers and scrapes may be cut off
    #[arg(long)]
    allow_unchecked: bool,
    /// Time window of the calls, at most 7d
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = duration)]
    window: Duration,
    /// How long to watch the calls of each zone. An audit watches none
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
        require(
            self.window.as_secs() >= MIN_WINDOW,
            "--window must be at least 30s, because proxies report calls with a delay",
        )?;
        let named = Scope { zone, namespace };
        let mut stored = unlocked::list(&mut client, &mesh, "meshtlses")?;
        stored.extend(unlocked::list(&mut client, &mesh, "meshtrafficpermissions")?);
        let marked = Vec::from_iter(
            stored
                .iter()
                .filter(|one| !label(one, UNLOCKED).is_empty() && includes(named, Scope::of(one))),
        );
        if let Some(unfinished) = marked.iter().find(|one| label(one, UNLOCKED) == ADDING) {
            let zone = Scope::of(unfinished).zone;
            return Err(Error::failed(format!(
                "`ursactl add {zone}/{namespace}` has not finished: run it again"
            )));
        }
        let is_recording = marked.iter().any(|one| label(one, UNLOCKED) == RECORDING);
        require(
            is_recording || !self.audit,
            format!(
                "{} is locked already, or was never added. An audit comes between `add` and the first `lock`",
                self.namespace
            ),
        )?;
        // A zone that is locked already waits until no other is being added.
        let is_due = |one: &&Value| !is_recording || label(one, UNLOCKED) == RECORDING || (is_opening(one) && !self.audit);
        let scopes = BTreeSet::from_iter(marked.iter().copied().filter(is_due).map(Scope::of));
        if scopes.is_empty() {
            return self.confirm_locked(&mut client, &context, &mesh, named, &stored);
        }
        let inventories = self.read_clusters(&scopes, &context, &stored, &mesh)?;
        let mut changes = self.plan(&mut client, &mesh, &stored, &inventories)?;
        if marked.iter().any(|one| audit::is_audit(one)) {
            let audits = audit::running(&mut client, &mesh)?;
            let own = audits.iter().filter(|one| {
                scopes.contains(&Scope {
                    zone: &one.zone,
                    namespace: &one.namespace,
                })
            });
            let edges = own.flat_map(|audit| &audit.would_refuse);
            changes
                .since_audit
                .extend(edges.map(|edge| format!("{}: {} in {}", edge.to, edge.from, edge.from.zone)));
        }
        let changes_proxies = changes.changes_proxies();
        let marks = inventories
            .iter()
            .filter_map(|(scope, inventory)| missing_mark(*scope, inventory, &stored, &mesh));
        changes.put.extend(marks.filter(|_| !self.audit));
        if self.dry_run.is_on() {
            let deletion = |one: &Value| format!("# ursactl delete {} {} --mesh {mesh} --wait=all\n", meta(one).kind, meta(one).name);
            let deletions: String = changes.delete.iter().map(deletion).collect();
            return print_data(&(changes.summary("# ") + &unlocked::documents(&changes.put)? + &deletions));
        }
        let heading = if self.audit {
            "Nothing closes yet. A lock would do this:\n"
        } else {
            ""
        };
        print(&(heading.to_owned() + &changes.summary("")))?;
        if self.audit {
            return self.begin_audit(&mut client, namespace, &changes.put);
        }
        if changes_proxies {
            self.roll_out(&mut client, &mesh, &scopes, &changes)?;
        } else {
            write(&mut client, &changes.put)?;
        }
        in_effect(&mut client, namespace)?;
        note(&changes.verdict(&self.namespace));
        Ok(())
    }

    /// Waits for enough calls, and returns the changes for all zones.
    fn plan(&self, client: &mut BlockingClient, mesh: &str, stored: &[Value], inventories: &[(Scope<'_>, Inventory)]) -> Result<Changes> {
        let opening = |scope: Scope<'_>| Vec::from_iter(stored.iter().filter(|one| is_opening(one) && Scope::of(one) == scope));
        let all = inventories.iter().flat_map(|(scope, _)| opening(*scope));
        let youngest = all
            .filter(|one| label(one, UNLOCKED) == RECORDING && !audit::is_audit(one))
            .map(age)
            .min();
        let accounts = inventories.iter().flat_map(|(Scope { zone, namespace }, inventory)| {
            inventory
                .shared_accounts
                .iter()
                .map(move |account| format!("{zone}/{namespace}/{account}"))
        });
        let (window, shared) = (self.window.as_secs(), Vec::from_iter(accounts).join(","));
        let mut calls = RecordedCalls { client, mesh, shared };
        let (seen, waited) = calls.once_enough(window, youngest.unwrap_or(MIN_RECORDING))?;
        let trusts = unlocked::list(calls.client, mesh, "meshtrusts")?;
        require(
            !trusts.is_empty(),
            "the mesh has no certificates, so no permission applies: `ursactl check` says why",
        )?;
        let mut changes = Changes::default();
        for (scope, inventory) in inventories {
            // While `add` ran, the namespace's own Pods called without sidecars. These calls must keep no port open.
            let since = opening(*scope).into_iter().map(age).fold(MIN_WINDOW + REPORT_DELAY, u64::max);
            let outside = calls.outside(window.min(window_within(since)))?;
            let later = Vec::from_iter(
                stored
                    .iter()
                    .filter(|one| is_for_scrapes(one) && Scope::of(one) == *scope && age(one) <= since + REPORT_DELAY),
            );
            changes.add(&Facts {
                scope: *scope,
                stored,
                seen: &seen.suggestions,
                outside: &outside,
                only_scraped: &calls.only_scraped(&seen.suggestions, &later, window)?,
                inventory,
                prefixes: &unlocked::id_prefixes(&trusts, mesh, Some(scope.zone)),
                is_strict: self.strict,
                is_audit: self.audit,
            });
        }
        let expected = youngest.map_or(seen.seconds, |youngest| window.min(youngest + waited));
        // After a lock, nothing says when the namespace was added.
        let bound = if youngest.is_some() { "" } else { "at most " };
        let loss = match seen.seconds * 2 < expected {
            true => format!(", of {} since `add`: a zone is new, or has lost earlier calls", in_words(expected)),
            false => String::new(),
        };
        warn(&format!(
            "this rests on the calls of {bound}{}{loss}. Name rarer callers with `ursactl allow`",
            in_words(seen.seconds.min(expected))
        ));
        if !changes.has_calls {
            warn(&format!("no call to {} was recorded", self.namespace));
        }
        Ok(changes)
    }

    /// An audit refuses nobody, so it needs no rollout.
    fn begin_audit(&self, client: &mut BlockingClient, namespace: &str, policies: &[Value]) -> Result<()> {
        let question = format!(
            "Audit {}? It stays open, and only reports whom this plan would cut off.",
            self.namespace
        );
        require(
            policies.is_empty() || self.yes || confirm(&question, "--yes")?,
            "nothing was changed",
        )?;
        write(client, policies)?;
        in_effect(client, namespace)?;
        note(&format!(
            "{0} is still open. `ursactl traffic` and `ursactl check` say whom the lock would refuse. `ursactl lock {0}` ends the audit.",
            self.namespace
        ));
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
            let inventory = Inventory::read(scope, &self.cluster, context, mesh);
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

    /// Handles a namespace that no policy of `add` or `lock` names: it was never open, or the user has misspelt it.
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
            write(client, &marks)?;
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

/// Writes policies that cut nobody off, and so need no rollout.
fn write(client: &mut BlockingClient, policies: &[Value]) -> Result<()> {
    match policies {
        [] => Ok(()),
        policies => client.call(Method::POST, "/changesets", Some(&json!(policies))).map(drop),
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
