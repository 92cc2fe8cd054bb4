//! `ursactl delete`: deletes resources by name or from files. It asks first if the deletion cascades, as it does for a mesh.
use std::cmp::Reverse;
use std::collections::BTreeMap;

use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use ursa_ctl_client::client::{Answer, Client};
use ursa_ctl_client::error::{Error, Exit, Result};

use super::apply::{if_planned, show_plan, warnings};
use super::rollout::InWaves;
use crate::access::InMesh;
use crate::documents::Files;
use crate::kinds::{Kinds, Target};
use crate::resource::{items, text};
use crate::terminal::{ask, note, print_step, safe, warn};
use crate::wait::Wait;

/// Maximum number of resource types that the confirmation prompt lists.
const TYPES: usize = 5;

#[derive(Args, Clone, Debug)]
pub struct Delete {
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
    /// Only print a plan and its hash: which proxies would change, and which connections would close. With that HASH: delete if the plan is
    /// still the same
    #[arg(long, num_args = 0..=1, default_missing_value = "", value_name = "HASH", conflicts_with_all = ["rollout", "ignore_not_found"])]
    plan: Option<String>,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    waves: InWaves,
    #[command(flatten)]
    pub place: InMesh,
}

impl Delete {
    pub fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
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
        let reference =
            |target: &Target| json!({"type": target.kind.name, "mesh": target.mesh, "name": target.name.as_deref().unwrap_or_default()});
        let changeset = json!({"delete": Value::from_iter(targets.iter().map(reference))});
        if self.plan.as_deref() == Some("") {
            return show_plan(&mut client, &changeset, self.waves.force);
        }
        if self.waves.rollout.is_some() {
            let mesh = targets
                .iter()
                .map(|target| &target.mesh)
                .find(|mesh| !mesh.is_empty())
                .unwrap_or(&mesh);
            return self.waves.start(&mut client, mesh, changeset);
        }
        if !self.may_go_on(&mut client, &targets)? {
            note("Nothing was deleted.");
            return Ok(());
        }
        if let Some(hash) = &self.plan {
            let answer = client.call(Method::POST, &if_planned(hash, self.waves.force), Some(&changeset))?;
            warnings(&answer.body);
            for Target { kind, mesh, name } in &targets {
                print_step(&format!(
                    "{} deleted\n",
                    safe(&kind.title(mesh, name.as_deref().unwrap_or_default()))
                ))?;
            }
            return self.wait.after_writes(&mut client, 1, &answer);
        }
        let (mut last, mut writes) = (Answer::default(), 0);
        for Target { kind, mesh, name } in &targets {
            let name = name.as_deref().unwrap_or_default();
            let title = safe(&kind.title(mesh, name));
            match client.call(Method::DELETE, &(kind.item(mesh, name) + self.waves.query()), None) {
                Ok(answer) => {
                    warnings(&answer.body);
                    (last, writes) = (answer, writes + 1);
                    print_step(&format!("{title} deleted\n"))?;
                }
                Err(error) if error.exit() == Exit::NotFound && self.ignore_not_found => print_step(&format!("{title} is not there\n"))?,
                Err(error) if error.exit() == Exit::NotFound => {
                    let message = format!("there is no {title}; --ignore-not-found accepts that");
                    return Err(Error::new(Exit::NotFound, message));
                }
                Err(error) => return Err(error.about(title)),
            }
        }
        self.wait.after_writes(&mut client, writes, &last)
    }

    /// Asks for confirmation if the deletion also deletes other resources. Without a terminal, prints a warning and continues.
    fn may_go_on(&self, client: &mut Client, targets: &[Target]) -> Result<bool> {
        let is_owner = |target: &&Target| !target.kind.is_in_mesh();
        let owners: Vec<&Target> = targets.iter().filter(is_owner).collect();
        if self.yes || owners.is_empty() {
            return Ok(true);
        }
        let references = owners.iter().map(|target| json!({"type": target.kind.name, "name": target.name}));
        let body = json!({"delete": references.collect::<Vec<_>>()});
        let others = match client.call(Method::POST, "/changesets?dryRun=true", Some(&body)) {
            Ok(answer) => others(items(&answer.body, "/changes"), targets),
            Err(error) if matches!(error.exit(), Exit::Failed | Exit::Denied) && owners.iter().any(|target| target.kind.name == "Mesh") => {
                Some("everything in it, which could not be listed".to_owned())
            }
            // Skip the prompt. Either the control plane does not support dry runs, or the deletion itself will report the error.
            Err(error) if matches!(error.exit(), Exit::Failed | Exit::NotFound | Exit::Denied) => None,
            Err(error) => return Err(error),
        };
        let Some(others) = others else { return Ok(true) };
        let title = |target: &&Target| target.kind.title("", target.name.as_deref().unwrap_or_default());
        let titles = owners.iter().map(title).collect::<Vec<_>>().join(", ");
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

/// Summarizes the resources that are deleted in addition to the named ones, as counts per type with the largest first. Returns
/// `None` if there are no such resources.
fn others(changes: &[Value], named: &[Target]) -> Option<String> {
    let is_named = |change: &&Value| {
        let of = |field: &str| text(change, field);
        let mut named = named.iter();
        named.any(|target| (of("/type"), of("/mesh"), Some(of("/name"))) == (&target.kind.name, &target.mesh, target.name.as_deref()))
    };
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for change in changes.iter().filter(|change| !is_named(change)) {
        *counts.entry(text(change, "/type")).or_default() += 1;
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
    fn what_goes_with_a_mesh_is_counted() {
        let named = ["mesh/shop", "mt/shop/a"].map(str::to_owned);
        let named = kinds().targets(&named, "").unwrap();
        let change = |kind: &str, name: &str| json!({"operation": "delete", "type": kind, "mesh": "shop", "name": name});
        let mut changes = vec![json!({"type": "Mesh", "name": "shop"}), change("MeshTimeout", "a")];
        assert_eq!(others(&changes, &named), None);
        changes.push(change("MeshTimeout", "b"));
        changes.extend((0..300).map(|n| change("MeshService", &n.to_string())));
        assert_eq!(others(&changes, &named).unwrap(), "300 MeshService, 1 MeshTimeout");
    }
}
