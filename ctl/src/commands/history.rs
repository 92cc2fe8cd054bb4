//! `ursactl history` and `rollback`: show who changed what, and restore an earlier revision.
use clap::Args;
use hyper::Method;
use serde_json::json;
use ursa_api::history::{ChangeWithValues, HistoryEntry, RollbackResult};
use ursa_ctl_client::client::typed;
use ursa_ctl_client::error::{Error, Result};

use super::apply::{selection, warnings};
use crate::access::MeshArgs;
use crate::difference;
use crate::durations::age;
use crate::kinds::{Kinds, part};
use crate::lifted_denials;
use crate::namespace::NamespaceArg;
use crate::output::OutputArgs;
use crate::resource::written;
use crate::table::{Cell, Table};
use crate::terminal::{Paint, confirm, note, print, print_step, safe, warn, width};
use crate::wait::Wait;

/// Maximum number of resources that one row lists.
const NAMES: usize = 4;

#[derive(Args, Clone, Debug)]
pub struct HistoryArgs {
    /// Only changes to this type or resource: `meshtimeouts`, `meshtimeout a`
    #[arg(value_name = "TYPE [NAME]")]
    words: Vec<String>,
    /// After this revision or time
    #[arg(long, value_name = "REVISION")]
    from: Option<String>,
    /// Up to this revision or time
    #[arg(long, value_name = "REVISION")]
    to: Option<String>,
    /// Maximum number of changes; the newest are shown. `-n NUMBER` sets it too
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    limit: u32,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    namespace: NamespaceArg,
    #[command(flatten)]
    pub place: MeshArgs,
}

#[derive(Args, Clone, Debug)]
pub struct RollbackArgs {
    /// A revision, as `history` shows them, or a time such as 2026-01-31T10:00:00Z
    #[arg(value_name = "REVISION")]
    to: String,
    /// Roll back only this: `meshtimeouts`, `meshtimeout a` [default: everything, or the mesh given by --mesh]
    #[arg(value_name = "TYPE [NAME]")]
    words: Vec<String>,
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Abort a rollout that is changing one of the resources
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    pub place: MeshArgs,
}

impl HistoryArgs {
    pub fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        let mut query: Vec<String> = Vec::new();
        for (name, value) in [("from", &self.from), ("to", &self.to)] {
            query.extend(value.as_ref().map(|value| format!("{name}={}", part(value))));
        }
        let words = self.namespace.with_stored_name(&mut client, &self.words, &mesh)?;
        let selected = selection(&mut client, &words, &mesh, self.place.mesh.is_some())?;
        let path = format!("/_history?{}{selected}", query.join("&"));
        let mut found = client.list(&format!("{path}&skipEmpty=true").replace("?&", "?"), self.limit as usize)?;
        found.reverse();
        if self.output.is_data() {
            return self.output.print(&json!({"items": found}));
        }
        let changes: Vec<HistoryEntry> = typed(&found.into())?;
        if changes.is_empty() {
            note("The history has no matching changes.");
            return Ok(());
        }
        let mut table = Table::new(["REVISION", "AGO", "BY", "CHANGES"]).with_text();
        for change in &changes {
            let all = &change.changes;
            let mut shown: Vec<String> = all
                .iter()
                .take(NAMES)
                .map(|one| format!("{} {}", one.operation, one.resource))
                .collect();
            if all.len() > NAMES {
                shown.push(format!("and {} more", all.len() - NAMES));
            }
            table.row([
                Cell::from(change.revision.to_string()),
                Cell::from(age(&change.time)),
                Cell::from(&change.actor),
                Cell::from(shown.join(", ")),
            ]);
        }
        print(&table.without_empty().render(width(), Paint::stdout()))
    }
}

impl RollbackArgs {
    pub fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        self.output.reserve_stdout();
        let mut body = json!({"to": self.to, "dryRun": true});
        if let Some(field) = self.place.mesh.as_ref().filter(|_| self.words.is_empty()) {
            body["mesh"] = json!(field);
        }
        // The path and the title of the one resource that the user has named.
        let mut resource = None;
        if !self.words.is_empty() {
            let targets = Kinds::read(&mut client)?.targets(&self.words, &mesh)?;
            let [target] = targets.as_slice() else {
                return Err(Error::usage("name one type, or one resource: TYPE NAME"));
            };
            body["type"] = json!(target.kind.name);
            if !target.mesh.is_empty() && (target.name.is_some() || self.place.mesh.is_some()) {
                body["mesh"] = json!(target.mesh);
            }
            if let Some(name) = &target.name {
                body["name"] = json!(name);
                resource = Some((target.kind.item(&target.mesh, name), target.kind.title(&target.mesh, name)));
            }
        }
        let path = if self.force { "/_rollback?force=true" } else { "/_rollback" };
        let answer = client.call(Method::POST, path, Some(&body))?.body;
        let plan: RollbackResult<ChangeWithValues> = typed(&answer)?;
        let paint = Paint::stdout();
        let changes = &plan.changes;
        let mut shown = String::new();
        for ChangeWithValues { named, before, after } in changes {
            let [before, after] = [before, after].map(|side| side.as_ref().map(|value| written(value, None)));
            shown += &format!("{} would be {}d\n", safe(&named.resource.to_string()), named.operation);
            shown += &difference::lines(before.as_ref(), after.as_ref(), paint)?;
        }
        print_step(&shown)?;
        let lifted = changes
            .iter()
            .filter_map(|one| lifted_denials::warning(one.before.as_ref()?, one.after.as_ref()));
        lifted.for_each(|warning| warn(&warning));
        for skipped in &plan.skipped {
            note(&format!("{} stays as it is: {}", skipped.resource, skipped.reason));
        }
        warnings(&answer);
        let aborts = !plan.aborts_rollouts.is_empty();
        let has_no_effect = changes.is_empty() && !aborts;
        if has_no_effect || self.dry_run {
            self.output.print_result(&answer)?;
        }
        if has_no_effect {
            let to = plan.to;
            note(
                &match resource.filter(|(path, _)| plan.skipped.is_empty() && matches!(client.find(path), Ok(None))) {
                    Some((_, title)) => {
                        format!("There is nothing to change: {title} exists neither now nor after revision {to}. Check its name.")
                    }
                    None => format!(
                        "There is nothing to change: the resources are as they were after revision {to}. To undo a change, name the revision before it."
                    ),
                },
            );
            // An earlier attempt may have made the change, and then have waited in vain.
            return match self.dry_run {
                true => Ok(()),
                false => self
                    .wait
                    .after_writes(&mut client, 0, &ursa_ctl_client::client::ApiResponse::default()),
            };
        }
        if self.dry_run {
            return Ok(());
        }
        let question = match changes.len() {
            0 => "Abort the rollout?".to_owned(),
            count => format!("Roll back {count} of the resources?"),
        };
        if !self.yes && !confirm(&question, "--yes")? {
            note("Nothing was changed.");
            return Ok(());
        }
        // Roll back to exactly the revision that the preview showed. If the user gave a time instead of a revision, that time could resolve
        // to a different revision by now.
        body["to"] = json!(plan.to);
        body["history"] = json!(plan.history);
        body["dryRun"] = json!(false);
        let done = client.call(Method::POST, path, Some(&body))?;
        warnings(&done.body);
        self.output.print_result(&done.body)?;
        note(&format!("Rolled back to revision {}, as revision {}.", plan.to, done.revision));
        self.wait.after(&mut client, &done)
    }
}
