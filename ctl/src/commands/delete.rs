//! `ursactl delete`: deletes resources by name or from files. It asks first if the deletion cascades, as it does for a mesh.
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use ursa_api::{history::ChangeWithValues, tokens::TokenState, writes::ChangesetResult};
use ursa_ctl_client::client::{ApiResponse, BlockingClient, typed};
use ursa_ctl_client::error::{Error, FailureExitCode, Result};

use super::apply::{DryRun, and_force, if_planned, no_dry_runs, show_plan, warnings};
use super::rollout::{self, InWaves};
use super::token::zone_tokens;
use crate::access::MeshArgs;
use crate::documents::Files;
use crate::kinds::{Kinds, Target};
use crate::output::WriteOutputArgs;
use crate::terminal::{ask, note, print_step, safe, warn};
use crate::wait::{Scope, Wait};

/// Maximum number of resource types that the confirmation prompt lists.
const TYPES: usize = 5;
/// Maximum number of resources in one request of a dry run. The control plane limits the size of a changeset.
const BATCH: usize = 1000;

#[derive(Args, Clone, Debug)]
pub struct DeleteArgs {
    /// What to delete: `meshtimeout a b`, `meshtimeout/a zone/b`
    #[arg(value_name = "TYPE NAME", required_unless_present = "files", conflicts_with = "files")]
    words: Vec<String>,
    #[command(flatten)]
    files: Files,
    /// Do not fail if a resource does not exist
    #[arg(long)]
    ignore_not_found: bool,
    /// Do not ask for confirmation, even if other resources are deleted too
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    dry_run: DryRun,
    /// Only print a plan and its hash: which proxies would change, and which connections would close. With that HASH: delete if the plan is
    /// still the same
    #[arg(long, num_args = 0..=1, default_missing_value = "", value_name = "HASH", conflicts_with_all = ["rollout", "ignore_not_found", "dry_run"])]
    plan: Option<String>,
    #[command(flatten)]
    output: WriteOutputArgs,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    waves: InWaves,
    #[command(flatten)]
    pub place: MeshArgs,
}

impl DeleteArgs {
    pub fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        self.output.reserve_stdout();
        let kinds = Kinds::read(&mut client)?;
        let targets = if self.words.is_empty() {
            // Delete the resources in the reverse of the order in which `apply` creates them, so that a resource is deleted before those it
            // depends on.
            let documents = self.files.in_order(&kinds, &mesh)?;
            let target = |document: crate::documents::Document| Target {
                kind: document.kind,
                mesh: document.mesh,
                name: Some(document.name),
            };
            documents.into_iter().rev().map(target).collect()
        } else {
            kinds.targets(&self.words, &mesh)?
        };
        if let Some(Target { kind, .. }) = targets.iter().find(|target| target.name.is_none()) {
            return Err(Error::usage(format!("name what to delete: `ursactl delete {} NAME`", kind.path)));
        }
        if self.dry_run.is_on() {
            self.waves.preview(&mut client)?;
            return self.preview(&mut client, &targets);
        }
        let changeset = changeset(&targets);
        if self.plan.as_deref() == Some("") {
            return show_plan(&mut client, &changeset, self.waves.force, &self.output);
        }
        if self.waves.rollout.is_some() {
            let mesh = targets
                .iter()
                .map(|target| &target.mesh)
                .find(|mesh| !mesh.is_empty())
                .unwrap_or(&mesh);
            return self.waves.start(&mut client, mesh, changeset, &self.output);
        }
        if !self.may_go_on(&mut client, &targets)? {
            note("Nothing was deleted.");
            return Ok(());
        }
        if let Some(hash) = &self.plan {
            let answer = client.call(Method::POST, &if_planned(hash, self.waves.force), Some(&changeset))?;
            warnings(&answer.body);
            for target in &targets {
                report_deleted(&mut client, target)?;
            }
            self.output.print(&Vec::from_iter(targets.iter().map(reference)))?;
            return self.wait.after_writes(&mut client, 1, &answer);
        }
        let (mut last, mut deleted) = (ApiResponse::default(), Vec::new());
        let delete = |target @ Target { kind, mesh, name }: &Target| {
            let name = name.as_deref().unwrap_or_default();
            let title = safe(&kind.title(mesh, name));
            match client.call(Method::DELETE, &(kind.item(mesh, name) + self.waves.query()), None) {
                Ok(answer) => {
                    warnings(&answer.body);
                    last = answer;
                    deleted.push(reference(target));
                    report_deleted(&mut client, target)
                }
                Err(error) if error.exit() == FailureExitCode::NotFound => self.report_missing(&title),
                Err(error) => Err(error.about(title)),
            }
        };
        let result = targets.iter().try_for_each(delete);
        if result.is_ok() || !deleted.is_empty() {
            self.output.print(&deleted)?;
        }
        result?;
        let keys = targets
            .iter()
            .map(|one| [one.kind.name.as_str(), &one.mesh, one.name.as_deref().unwrap_or_default()]);
        self.wait
            .after_writes_in(&mut client, deleted.len(), &last, &Scope::resources(keys))
    }

    fn report_missing(&self, title: &str) -> Result<()> {
        match self.ignore_not_found {
            true => print_step(&format!("{title} is not there\n")),
            false => Err(Error::new(
                FailureExitCode::NotFound,
                format!("there is no {title}; --ignore-not-found accepts that"),
            )),
        }
    }

    /// Prints what would be deleted, and fails if the control plane would refuse it.
    fn preview(&self, client: &mut BlockingClient, targets: &[Target]) -> Result<()> {
        let mut deleted = BTreeSet::new();
        for batch in targets.chunks(BATCH) {
            match dry_run(client, batch, self.waves.force) {
                // A denial names only the type, so find the resource at which the deletion would stop.
                Err(denial) if denial.exit() == FailureExitCode::Denied && batch.len() > 1 => {
                    for target in batch {
                        let allowed = dry_run(client, std::slice::from_ref(target), self.waves.force);
                        for title in allowed.map_err(|error| error.about(title(target)))? {
                            print_step(&format!("{title} would be deleted\n"))?;
                        }
                    }
                    return Err(denial);
                }
                titles => deleted.extend(titles?),
            }
        }
        let found = targets.iter().filter(|target| deleted.contains(&title(target)));
        self.output.print(&Vec::from_iter(found.map(reference)))?;
        for title in targets.iter().map(title) {
            match deleted.remove(&title) {
                true => print_step(&format!("{title} would be deleted\n"))?,
                false => self.report_missing(&title)?,
            }
        }
        deleted
            .iter()
            .try_for_each(|title| print_step(&format!("{title} would be deleted with its owner\n")))
    }

    /// Asks for confirmation if the deletion also deletes other resources. Without a terminal, prints a warning and continues.
    fn may_go_on(&self, client: &mut BlockingClient, targets: &[Target]) -> Result<bool> {
        let is_owner = |target: &&Target| !target.kind.is_in_mesh();
        let owners: Vec<&Target> = targets.iter().filter(is_owner).collect();
        if self.yes || owners.is_empty() {
            return Ok(true);
        }
        let references = owners.iter().map(|target| json!({"type": target.kind.name, "name": target.name}));
        let body = json!({"delete": references.collect::<Vec<_>>()});
        let others = match client.call(Method::POST, "/changesets?dryRun=true", Some(&body)) {
            Ok(answer) => others(&typed::<ChangesetResult>(&answer.body)?.changes, targets),
            Err(error)
                if matches!(error.exit(), FailureExitCode::Failed | FailureExitCode::Denied)
                    && owners.iter().any(|target| target.kind.name == "Mesh") =>
            {
                Some("everything in it, which could not be listed".to_owned())
            }
            // Skip the prompt. Either the control plane does not support dry runs, or the deletion itself will report the error.
            Err(error)
                if matches!(
                    error.exit(),
                    FailureExitCode::Failed | FailureExitCode::NotFound | FailureExitCode::Denied
                ) =>
            {
                None
            }
            Err(error) => return Err(error),
        };
        let Some(others) = others else { return Ok(true) };
        let titles = owners.into_iter().map(title).collect::<Vec<_>>().join(", ");
        match ask(&format!("Delete {titles}, and with it {others}?"))? {
            Some(answer) => Ok(answer),
            None => {
                warn(&format!(
                    "deleting {titles} also deletes {others}; deleting now without asking, because there is no terminal"
                ));
                Ok(true)
            }
        }
    }
}

fn title(target: &Target) -> String {
    safe(&target.kind.title(&target.mesh, target.name.as_deref().unwrap_or_default()))
}

/// Prints that a resource is deleted. A deleted zone may join again, as in Kuma, so it warns of that zone's tokens.
fn report_deleted(client: &mut BlockingClient, target: &Target) -> Result<()> {
    print_step(&format!("{} deleted\n", title(target)))?;
    if let Some(zone) = target.name.as_ref().filter(|_| target.kind.name == "Zone")
        && zone_tokens(client, zone, TokenState::Valid).is_ok_and(|ids| !ids.is_empty())
    {
        warn(&format!(
            "its token still lets it join. If it is gone for good, run `ursactl token revoke --zone {zone}`"
        ));
    }
    Ok(())
}

fn reference(target: &Target) -> Value {
    json!({"type": target.kind.name, "mesh": target.mesh, "name": target.name})
}

fn changeset(targets: &[Target]) -> Value {
    json!({"delete": Value::from_iter(targets.iter().map(reference))})
}

/// Returns the titles of all resources that a deletion of `targets` would remove.
///
/// It never sends `DELETE`, because a control plane that ignores an unknown parameter would delete. Every version that has the route
/// `/changesets` knows `dryRun`.
fn dry_run(client: &mut BlockingClient, targets: &[Target], force: bool) -> Result<Vec<String>> {
    let path = format!("/changesets?dryRun=true{}", and_force(force));
    let result: ChangesetResult = match client.call(Method::POST, &path, Some(&changeset(targets))) {
        Err(error) if error.exit() == FailureExitCode::NotFound => {
            return Err(no_dry_runs());
        }
        answer => typed(&answer?.body)?,
    };
    result.warnings.iter().for_each(|warning| warn(warning));
    let deletions = result.changes.iter().filter(|change| change.named.operation == "delete");
    let mut titles = Vec::from_iter(deletions.map(|change| safe(&change.named.resource.to_string())));
    // A resource that a rollout creates is not stored yet. Aborting the rollout deletes it in the zones.
    for (mesh, _) in result.aborts_rollouts.iter().filter_map(|rollout| rollout.split_once('/')) {
        let active = rollout::active(client, mesh)?;
        let is_changed =
            |target: &Target| rollout::changing(&active, &target.kind.name, target.name.as_deref().unwrap_or_default()).is_some();
        titles.extend(targets.iter().filter(|target| target.mesh == mesh && is_changed(target)).map(title));
    }
    Ok(titles)
}

/// Summarizes the resources that are deleted in addition to the named ones, as counts per type with the largest first. Returns
/// `None` if there are no such resources.
fn others(changes: &[ChangeWithValues], named: &[Target]) -> Option<String> {
    let named = BTreeSet::from_iter(named.iter().map(title));
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for change in changes.iter().filter(|change| !named.contains(&change.named.resource.to_string())) {
        *counts.entry(&change.named.resource.kind).or_default() += 1;
    }
    let mut counts: Vec<(&str, usize)> = counts.into_iter().collect();
    counts.sort_by_key(|(_, count)| Reverse(*count));
    let mut shown: Vec<String> = counts.iter().take(TYPES).map(|(kind, count)| format!("{count} {kind}")).collect();
    let rest: usize = counts.iter().skip(TYPES).map(|(_, count)| count).sum();
    if rest > 0 {
        shown.push(format!("{rest} others"));
    }
    (!shown.is_empty()).then(|| shown.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::testing::kinds;

    #[test]
    fn mesh_deletion_counts_the_resources_it_also_deletes() {
        let named = ["mesh/shop", "mt/shop/a"].map(str::to_owned);
        let named = kinds().targets(&named, "").unwrap();
        let change = |kind: &str, name: &str| json!({"operation": "delete", "type": kind, "mesh": "shop", "name": name});
        let mut changes = vec![json!({"type": "Mesh", "name": "shop"}), change("MeshTimeout", "a")];
        assert_eq!(others(&typed::<Vec<_>>(&json!(changes)).unwrap(), &named), None);
        changes.push(change("MeshTimeout", "b"));
        changes.extend((0..300).map(|n| change("MeshService", &n.to_string())));
        assert_eq!(
            others(&typed::<Vec<_>>(&json!(changes)).unwrap(), &named).unwrap(),
            "300 MeshService, 1 MeshTimeout"
        );
    }
}
