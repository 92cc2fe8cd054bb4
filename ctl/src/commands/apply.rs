//! `ursactl apply` and `diff`: create or update resources from files, or show what would change.
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use ursa_api::history::ChangeWithValues;
use ursa_api::writes::{ChangesetResult, WriteResult};
use ursa_ctl_client::client::{ApiResponse, BlockingClient, typed};
use ursa_ctl_client::error::{Error, FailureExitCode, Result};

use super::rollout::{self, InWaves};
use crate::access::MeshArgs;
use crate::difference;
use crate::documents::{Document, Files};
use crate::kinds::{Kinds, Target, part};
use crate::output::{OutputArgs, WriteOutputArgs};
use crate::plan;
use crate::resource::written;
use crate::sets::{Pruned, Set, dependents};
use crate::terminal::{Colour, Paint, note, print, print_step, safe, warn};
use crate::wait::{Scope, Wait};

/// The flag `--dry-run` of `apply` and `delete`.
#[derive(Args, Clone, Debug)]
pub(super) struct DryRun {
    /// Only show what would change. As in kubectl, the values `client` and `server` do that too, and `none` makes the change
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "client", value_name = "client", hide_possible_values = true,
        value_parser = ["client", "server", "none"])]
    dry_run: Option<String>,
}

impl DryRun {
    pub(super) fn is_on(&self) -> bool {
        self.dry_run.as_deref().is_some_and(|how| how != "none")
    }
}

#[derive(Args, Clone, Debug)]
pub struct ApplyArgs {
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    dry_run: DryRun,
    /// Only print a plan and its hash: which proxies would change in each zone, and how. With that HASH: apply the files if the plan is
    /// still the same
    #[arg(long, num_args = 0..=1, default_missing_value = "", value_name = "HASH", conflicts_with = "dry_run")]
    plan: Option<String>,
    /// Print one line per resource, without the differences
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    output: WriteOutputArgs,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    set: Set,
    #[command(flatten)]
    waves: InWaves,
    #[command(flatten)]
    pub place: MeshArgs,
}

#[derive(Args, Clone, Debug)]
pub struct DiffArgs {
    #[command(flatten)]
    files: Files,
    /// Show what has changed since this revision or time, instead of comparing files
    #[arg(long, value_name = "REVISION", conflicts_with = "files", required_unless_present = "files")]
    from: Option<String>,
    /// With --from: stop at this revision or time [default: now]
    #[arg(long, value_name = "REVISION", requires = "from")]
    to: Option<String>,
    /// With --from: only this type, or this resource
    #[arg(value_name = "TYPE [NAME]", requires = "from")]
    words: Vec<String>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    set: Set,
    #[command(flatten)]
    pub place: MeshArgs,
}

/// A resource from the files, paired with its stored version.
struct Step {
    document: Document,
    before: Option<Value>,
    /// The resource as the control plane would store it, according to a dry run. `None` if no dry run has returned it.
    after: Option<Value>,
    /// Name of the active rollout that changes or deletes the stored resource, if there is one. Zones that this rollout has reached no
    /// longer use the stored version (`before`).
    rollout: Option<String>,
}

impl Step {
    fn title(&self) -> String {
        safe(&self.document.kind.title(&self.document.mesh, &self.document.name))
    }

    /// Returns the stored resource without the fields that the control plane adds.
    fn present(&self) -> Option<Value> {
        self.before.as_ref().map(|before| written(before, Some(&self.document.value)))
    }

    /// The desired state, normalized by the control plane if possible: for example, it writes 90s as 1m30s.
    fn wanted(&self) -> Value {
        written(self.after.as_ref().unwrap_or(&self.document.value), Some(&self.document.value))
    }

    fn is_same(&self) -> bool {
        self.present().is_some_and(|present| present == self.wanted())
    }

    /// Whether the document must be sent to the control plane. This is the case if it differs from the stored resource, or if a rollout is
    /// changing that resource.
    fn needs_write(&self) -> bool {
        !self.is_same() || self.rollout.is_some()
    }

    fn difference(&self, paint: Paint) -> Result<String> {
        difference::lines(self.present().as_ref(), Some(&self.wanted()), paint)
    }
}

/// All resources from the files, paired with their stored versions.
struct Steps {
    all: Vec<Step>,
    /// The resources that `--prune` deletes.
    pruned: Vec<Pruned>,
    /// The result of a dry run. `None` if there was nothing to ask about.
    preview: Option<Result<Value>>,
}

/// Compares the files with the stored resources, using a dry run at the control plane. With `is_dry`, that dry run also includes new
/// resources and deletions. With `force`, an active rollout does not make it fail.
fn steps(client: &mut BlockingClient, files: &Files, set: &Set, mesh: &str, is_dry: bool, force: bool) -> Result<Steps> {
    if files.files.is_empty() {
        return Err(Error::usage("name the files: -f FILE, a folder, or - for standard input"));
    }
    let kinds = Kinds::read(client)?;
    let (documents, pruned) = set.read(client, &kinds, files, mesh)?;
    let step = |mut document: Document| {
        let before = client.find(&document.kind.item(&document.mesh, &document.name))?;
        set.claim(&mut document, before.as_ref());
        let lifted = before
            .as_ref()
            .and_then(|before| crate::lifted_denials::warning(before, Some(&document.value)));
        lifted.iter().for_each(|warning| warn(warning));
        Ok(Step {
            document,
            before,
            after: None,
            rollout: None,
        })
    };
    let mut all = documents.into_iter().map(step).collect::<Result<Vec<_>>>()?;
    if kinds.all().iter().any(|kind| kind.name == "Rollout") {
        find_rollouts(client, &mut all)?;
    }
    let asked = all
        .iter_mut()
        .filter(|step| step.needs_write() && (is_dry || step.before.is_some()));
    let preview = preview(client, asked.collect(), if is_dry { &pruned } else { &[] }, force)?;
    Ok(Steps { all, pruned, preview })
}

/// Sets [`Step::rollout`] for each stored resource that a rollout changes.
fn find_rollouts(client: &mut BlockingClient, steps: &mut [Step]) -> Result<()> {
    let stored = steps.iter().filter(|step| step.before.is_some() && step.document.kind.is_in_mesh());
    let meshes: BTreeSet<String> = stored.map(|step| step.document.mesh.clone()).collect();
    for mesh in meshes {
        let active = rollout::active(client, &mesh)?;
        for step in steps.iter_mut().filter(|step| step.before.is_some() && step.document.mesh == mesh) {
            step.rollout = rollout::changing(&active, &step.document.kind.name, &step.document.name);
        }
    }
    Ok(())
}

/// Passes on an error that must stop a write. A dry run changes nothing, so it only warns, and continues with an empty result.
fn unless_dry<T: Default>(result: Result<T>, is_dry: bool) -> Result<T> {
    match result {
        Err(error) if is_dry && error.exit() != FailureExitCode::Unreachable => {
            warn(&error.to_string());
            Ok(T::default())
        }
        result => result,
    }
}

/// Returns `&force=true` if `force` is set, for appending to a non-empty query.
pub(super) fn and_force(force: bool) -> &'static str {
    if force { "&force=true" } else { "" }
}

/// The error of a dry run at a control plane that has none. The command has then only compared its input with the stored resources.
pub(super) fn no_dry_runs() -> Error {
    Error::failed("this control plane has no dry runs, so it is not known whether it would accept this, or what else it would change")
}

/// Asks the control plane for a dry run of the documents and the deletions. If it refuses, the documents stay as they were written.
fn preview(client: &mut BlockingClient, mut asked: Vec<&mut Step>, delete: &[Pruned], force: bool) -> Result<Option<Result<Value>>> {
    if asked.is_empty() && delete.is_empty() {
        return Ok(None);
    }
    let put = Vec::from_iter(asked.iter().map(|step| &step.document));
    let path = format!("/changesets?dryRun=true{}", and_force(force));
    let answer = match client.call(Method::POST, &path, Some(&Changes { put: &put, delete }.body())) {
        Ok(answer) => answer.body,
        Err(error)
            if matches!(
                error.exit(),
                FailureExitCode::NotFound | FailureExitCode::Denied | FailureExitCode::Failed
            ) =>
        {
            return Ok(Some(Err(error)));
        }
        Err(error) => return Err(error),
    };
    let changes = typed::<ChangesetResult>(&answer)?.changes;
    let after = BTreeMap::from_iter(changes.into_iter().map(|one| (safe(&one.named.resource.to_string()), one.after)));
    for step in &mut asked {
        // A resource that is not among the changes is unchanged.
        step.after = after.get(&step.title()).unwrap_or(&step.before).clone();
    }
    Ok(Some(Ok(answer)))
}

impl ApplyArgs {
    pub fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        let shows_plan = self.plan.as_deref() == Some("");
        let is_dry = shows_plan || self.dry_run.is_on();
        self.output.reserve_stdout();
        if is_dry {
            self.waves.preview(&mut client)?;
        }
        let Steps {
            all: steps,
            pruned,
            preview,
        } = steps(&mut client, &self.files, &self.set, &mesh, is_dry, self.waves.force)?;
        // Report the preview's errors and warnings only in a dry run. Otherwise the real write reports them.
        let mut failed = Vec::new();
        match preview.filter(|_| is_dry) {
            Some(Err(error)) if error.exit() == FailureExitCode::NotFound => failed.push(no_dry_runs()),
            Some(preview) => warnings(&preview?),
            None => {}
        }
        let new: Vec<&Document> = steps.iter().filter(|step| step.needs_write()).map(|step| &step.document).collect();
        for document in &new {
            unless_dry(self.waves.check_annotations(document), is_dry)?;
        }
        let changes = Changes {
            put: &new,
            delete: &pruned,
        };
        if let Some(first) = changes.first_mesh().filter(|_| !is_dry && self.waves.rollout.is_some()) {
            let mut request = changes.request();
            request["plan"] = json!(self.plan);
            let mesh = if first.is_empty() { &mesh } else { first };
            return self.waves.start(&mut client, mesh, request, &self.output);
        }
        let dependents = dependents(&mut client, &pruned, self.waves.force)?;
        let together = if is_dry { None } else { self.together(&mut client, &changes)? };
        let is_written = together.is_some();
        let mut last = together.unwrap_or_default();
        let (all, mut applied) = (steps.len(), Vec::new());
        let mut queue = VecDeque::from_iter(&steps);
        while let Some(step) = queue.pop_front() {
            // The control plane has warned already if the document was in a dry run's preview.
            if let Some(stored) = step
                .before
                .as_ref()
                .filter(|_| !(step.needs_write() || (is_dry && step.after.is_some())))
            {
                for warning in crate::validation::of_unchanged(&step.document.value, stored) {
                    warn(&format!("{}: {warning}", step.title()));
                }
            }
            let done = if is_dry {
                Ok((step.plan(), step.shown()?))
            } else if !step.needs_write() {
                Ok(("unchanged", String::new()))
            } else if is_written {
                step.outcome(&mut client)
            } else {
                step.write(&mut client, self.waves.query(), &mut last)
            };
            match done {
                Ok((what, difference)) => {
                    let difference = if self.quiet { String::new() } else { difference };
                    print_step(&format!("{} {what}\n{difference}", step.title()))?;
                    applied.push(step);
                }
                // Stop here, because the remaining resources would fail with the same error.
                Err(error)
                    if matches!(
                        error.exit(),
                        FailureExitCode::Unreachable | FailureExitCode::Denied | FailureExitCode::Closed
                    ) =>
                {
                    return Err(error.about(step.title()));
                }
                // A mesh without a MeshIdentity refuses a denial. An identity that came first could fail calls that later files allow.
                Err(_)
                    if step.document.kind.name == "MeshTrafficPermission"
                        && queue.iter().any(|later| later.document.kind.name == "MeshIdentity") =>
                {
                    queue.push_back(step);
                }
                Err(error) => failed.push(error.about(format!("{} ({})", step.title(), step.document.origin))),
            }
        }
        let deleted = if is_dry { "would be deleted" } else { "deleted" };
        for one in &pruned {
            print_step(&format!("{} {deleted}\n", one.title()))?;
        }
        for title in dependents {
            print_step(&format!("{title} {deleted} with its owner\n"))?;
        }
        if shows_plan && changes.first_mesh().is_some() {
            show_plan(&mut client, &changes.body(), self.waves.force, &self.output)?;
        } else if shows_plan {
            self.output.of_plan()?.print_result(&json!({"changes": []}))?;
        } else if self.output.is_data() && (failed.is_empty() || !applied.is_empty()) {
            let results = applied.iter().map(|step| step.result(&mut client, is_dry));
            let deletions = pruned.iter().map(|one| Ok(one.reference()));
            self.output.print(&results.chain(deletions).collect::<Result<Vec<_>>>()?)?;
        }
        if !is_dry && (last.revision > 0 || failed.is_empty()) {
            let writes = if is_written { 1 } else { new.len() };
            let documents = steps.iter().map(|step| &step.document);
            let scope = Scope::resources(documents.map(|one| [one.kind.name.as_str(), &one.mesh, &one.name]));
            // The files do not name what an earlier attempt has pruned.
            let scope = if self.set.prune { scope.with_all_proxies() } else { scope };
            self.wait.after_writes_in(&mut client, writes, &last, &scope)?;
        }
        match failed.as_slice() {
            [] => Ok(()),
            [error] => Err(error.clone()),
            errors => {
                let texts: Vec<String> = errors.iter().map(ToString::to_string).collect();
                Err(Error::failed(format!(
                    "{} of {all} resources were refused\n{}",
                    errors.len(),
                    texts.join("\n")
                )))
            }
        }
    }

    /// Writes the resources atomically, in one changeset. Returns `None` without writing in two cases: no changeset is needed (for example,
    /// for a single resource), or the control plane does not support changesets.
    fn together(&self, client: &mut BlockingClient, changes: &Changes<'_>) -> Result<Option<ApiResponse>> {
        let only_puts = changes.delete.is_empty();
        let path = match &self.plan {
            _ if changes.first_mesh().is_none() => return Ok(None),
            None if changes.put.len() == 1 && only_puts => return Ok(None),
            None => format!("/changesets{}", self.waves.query()),
            Some(hash) => if_planned(hash, self.waves.force),
        };
        match client.call(Method::POST, &path, Some(&changes.body())) {
            Ok(answer) => {
                warnings(&answer.body);
                Ok(Some(answer))
            }
            Err(error) if error.exit() == FailureExitCode::NotFound && self.plan.is_none() && only_puts => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// The resources that one command writes and deletes.
struct Changes<'a> {
    put: &'a [&'a Document],
    delete: &'a [Pruned],
}

impl Changes<'_> {
    /// Returns the mesh of the first resource, or an empty string if its type has no mesh. Returns `None` if there are no changes.
    fn first_mesh(&self) -> Option<&str> {
        let put = self.put.first().map(|document| document.mesh.as_str());
        put.or(self.delete.first().map(Pruned::mesh))
    }

    /// Builds the body of a rollout request for these changes.
    fn request(&self) -> Value {
        let mut request = json!({"put": Value::from_iter(self.put.iter().map(|document| document.value.clone()))});
        if !self.delete.is_empty() {
            request["delete"] = self.delete.iter().map(Pruned::reference).collect();
        }
        request
    }

    /// The body of a changeset.
    fn body(&self) -> Value {
        let mut request = self.request();
        if self.delete.is_empty() { request["put"].take() } else { request }
    }
}

/// Returns the path that writes a changeset only if its plan still has this hash.
pub(super) fn if_planned(hash: &str, force: bool) -> String {
    format!("/changesets?plan={}&force={force}", part(hash))
}

/// Prints the plan of a changeset, and its hash.
pub(super) fn show_plan(client: &mut BlockingClient, changeset: &Value, force: bool, output: &WriteOutputArgs) -> Result<()> {
    let output = output.of_plan()?;
    let path = format!("/changesets?plan=true{}", and_force(force));
    let answer = client.call(Method::POST, &path, Some(changeset))?.body;
    let plan = typed::<ChangesetResult>(&answer)?.plan;
    let plan = plan.ok_or_else(|| Error::failed("the control plane has returned no plan"))?;
    output.print_result(&answer)?;
    let hash = safe(&plan.hash);
    print(&format!("{}\nPlan: {hash}\n", plan::lines(&plan.survey, Paint::stdout())))?;
    note(&format!(
        "Nothing was changed. To apply exactly this, run the same command with `--plan {hash}`."
    ));
    let silent = plan.survey.missing.into_iter().map(|missing| missing.zone).collect();
    match ursa_diagnosis::listed(crate::unchecked::expected_zones(client, silent)?) {
        zones if zones.is_empty() => Ok(()),
        zones => Err(Error::failed(format!("the plan is incomplete: the effect in {zones} is not known"))),
    }
}

impl Step {
    fn plan(&self) -> &'static str {
        match (&self.before, self.is_same()) {
            (None, _) => "would be created",
            (_, true) if self.rollout.is_some() => "would be restored",
            (_, true) => "unchanged",
            (_, false) => "would be changed",
        }
    }

    /// Returns the resource as it is stored now, or as a dry run would store it.
    fn result(&self, client: &mut BlockingClient, is_dry: bool) -> Result<Value> {
        let Document {
            kind, mesh, name, value, ..
        } = &self.document;
        let stored = match self.needs_write() {
            true if is_dry => self.after.clone(),
            true => client.find(&kind.item(mesh, name))?,
            false => self.before.clone(),
        };
        Ok(stored.unwrap_or_else(|| value.clone()))
    }

    /// The diff to print. Empty for a new resource, because it would only repeat the file.
    fn shown(&self) -> Result<String> {
        if self.before.is_none() {
            Ok(String::new())
        } else {
            self.difference(Paint::stdout())
        }
    }

    fn write(&self, client: &mut BlockingClient, query: &str, last: &mut ApiResponse) -> Result<(&'static str, String)> {
        let path = self.document.kind.item(&self.document.mesh, &self.document.name);
        *last = client.call(Method::PUT, &(path + query), Some(&self.document.value))?;
        warnings(&last.body);
        self.outcome(client)
    }

    /// Returns the status to print after the write, such as `created` or `changed`, and the diff of the resource.
    fn outcome(&self, client: &mut BlockingClient) -> Result<(&'static str, String)> {
        let Some(before) = self.present() else {
            return Ok(("created", String::new()));
        };
        let path = self.document.kind.item(&self.document.mesh, &self.document.name);
        // Read the stored version back, because the control plane may have normalized it.
        let after = client.find(&path)?.map(|after| written(&after, Some(&self.document.value)));
        let shown = difference::lines(Some(&before), after.as_ref(), Paint::stdout())?;
        let status = match (shown.is_empty(), &self.rollout) {
            (false, _) => "changed",
            (true, None) => "unchanged",
            // The write has aborted the rollout.
            (true, Some(_)) => "restored",
        };
        Ok((status, shown))
    }
}

/// Prints the warnings in the response to a write.
pub(crate) fn warnings(answer: &Value) {
    let result: WriteResult = typed(answer).unwrap_or_default();
    result.warnings.iter().for_each(|warning| warn(warning));
}

impl DiffArgs {
    pub fn run(&self) -> Result<()> {
        // As with kubectl, exit code 1 means that there are differences, so failures need another code.
        self.compare().map_err(|error| match error.exit() {
            FailureExitCode::Failed => Error::usage(error.to_string()),
            _ => error,
        })?;
        Ok(())
    }

    fn compare(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        let (mut changes, mut with_owners) = (Vec::new(), Vec::new());
        if let Some(from) = &self.from {
            for change in self.changes(&mut client, &mesh, from)? {
                let [before, after] = [change.before, change.after].map(|side| side.map(|value| written(&value, None)));
                changes.push((safe(&change.named.resource.to_string()), before, after));
            }
        } else {
            // Use force, so that an active rollout does not block the preview.
            let Steps { all, pruned, preview } = steps(&mut client, &self.files, &self.set, &mesh, false, true)?;
            for step in &all {
                if let Some(rollout) = &step.rollout {
                    warn(&format!(
                        "rollout {rollout} is changing {}: this compares the stored resource, but some zones have another version",
                        step.title()
                    ));
                }
            }
            if let Some(Err(refusal)) = preview {
                warn(&match refusal.exit() {
                    FailureExitCode::Failed => format!("the control plane would refuse it: {refusal}"),
                    _ => format!("the files are compared as written, and are not validated: {refusal}"),
                });
            }
            let changed = all.iter().filter(|step| !step.is_same());
            changes.extend(changed.map(|step| (step.title(), step.present(), Some(step.wanted()))));
            changes.extend(pruned.iter().map(|one| (one.title(), Some(written(&one.stored, None)), None)));
            with_owners.extend(unless_dry(dependents(&mut client, &pruned, true), true)?);
        }
        let paint = Paint::stdout();
        if self.output.is_data() {
            let items = changes.iter().map(|(_, before, after)| json!({"before": before, "after": after}));
            self.output
                .print(&json!({"items": Value::from_iter(items), "deletedWithOwners": with_owners}))?;
        } else {
            for (title, before, after) in &changes {
                let lines = difference::lines(before.as_ref(), after.as_ref(), paint)?;
                print(&format!("{}\n{lines}", paint.paint(Colour::Bold, title)))?;
            }
            for title in &with_owners {
                print(&format!("{} would be deleted with its owner\n", paint.paint(Colour::Bold, title)))?;
            }
        }
        if changes.is_empty() {
            note("There is no difference.");
            return Ok(());
        }
        Err(Error::new(FailureExitCode::Differs, "there are differences"))
    }

    fn changes(&self, client: &mut BlockingClient, mesh: &str, from: &str) -> Result<Vec<ChangeWithValues>> {
        let mut path = format!("/_changes?from={}", part(from));
        if let Some(to) = &self.to {
            path += &format!("&to={}", part(to));
        }
        path += &selection(client, &self.words, mesh, self.place.mesh.is_some())?;
        typed(&client.list(&path, usize::MAX)?.into())
    }
}

/// Builds the query parameters that limit the change history to the resource type or resource named in `words`. If `words` is empty, the
/// only filter is the mesh, and only if the user named one (`is_named`).
pub(crate) fn selection(client: &mut BlockingClient, words: &[String], mesh: &str, is_named: bool) -> Result<String> {
    if words.is_empty() {
        return Ok(if is_named { format!("&mesh={}", part(mesh)) } else { String::new() });
    }
    let kinds = Kinds::read(client)?;
    let targets = kinds.targets(words, mesh)?;
    let [Target { kind, mesh, name }] = targets.as_slice() else {
        return Err(Error::usage("name one type, or one resource: TYPE NAME"));
    };
    let mut query = format!("&type={}", part(&kind.name));
    if !mesh.is_empty() && (name.is_some() || is_named) {
        query += &format!("&mesh={}", part(mesh));
    }
    if let Some(name) = name {
        query += &format!("&name={}", part(name));
    }
    Ok(query)
}
