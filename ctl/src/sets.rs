//! Implements `--set` and `--prune`. `--set` labels the applied resources, and `--prune` deletes resources that have this label
//! but are no longer in the files.
use std::collections::BTreeSet;

use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use ursa_api::{index::ApiIndex, writes::ChangesetResult};
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_model::labels::{ORIGIN, is_label_value};

use crate::documents::{Document, Files, Input};
use crate::kinds::{Kind, Kinds, part};
use crate::lifted_denials;
use crate::resource::{label, meta};
use crate::terminal::{safe, warn};

/// Label with the name of the set that applied a resource.
const LABEL: &str = "ursa.io/set";
/// Types that `--prune` deletes only with `--prune-also`, because deleting them stops all calls in a mesh.
const GUARDED: [&str; 2] = ["Mesh", "MeshIdentity"];

/// The word with which `--prune-also` lets `--prune` delete the policies of `ursactl deny`.
const DENIAL: &str = "Denial";

/// Flags of `apply` and `diff`.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Pruning")]
pub(crate) struct Set {
    /// Label the resources with this set name, so that a later --prune can find them
    #[arg(long = "set", id = "set", value_name = "NAME", value_parser = name)]
    name: Option<String>,
    /// Delete the members of the set that are not in the files
    #[arg(long, requires = "set")]
    pub prune: bool,
    /// Let --prune also delete these types, which it otherwise keeps
    #[arg(long, value_name = "TYPE,TYPE", value_delimiter = ',', requires = "prune", ignore_case = true, value_parser = [GUARDED[0], GUARDED[1], DENIAL])]
    prune_also: Vec<String>,
}

/// A resource that `--prune` deletes: it has the label of the `--set`, but is no longer in the files.
pub(crate) struct Pruned {
    pub kind: Kind,
    pub stored: Value,
}

impl Pruned {
    pub(crate) fn mesh(&self) -> &str {
        meta(&self.stored).mesh
    }

    pub(crate) fn title(&self) -> String {
        safe(&self.kind.title(self.mesh(), meta(&self.stored).name))
    }

    /// Returns the reference by which a changeset deletes this resource.
    pub(crate) fn reference(&self) -> Value {
        json!({"type": self.kind.name, "mesh": self.mesh(), "name": meta(&self.stored).name})
    }

    /// Fails if the files show that this resource is still wanted: a skipped file has it, or it is the Mesh of a resource in the files.
    fn check_unwanted(&self, input: &Input) -> Result<()> {
        let name = meta(&self.stored).name;
        let is_this = |one: &&Document| one.kind.name == self.kind.name && one.mesh == self.mesh() && one.name == name;
        if let Some(skipped) = input.skipped.iter().find(is_this) {
            return Err(Error::usage(format!(
                "{} is only in {}, which is not read because of its name. Nothing was changed: give the file a name such as NAME.yaml, or remove it",
                self.title(),
                skipped.origin
            )));
        }
        match input.documents.iter().find(|one| self.kind.name == "Mesh" && one.mesh == name) {
            Some(member) => Err(Error::usage(format!(
                "{} is not in the files, but {} ({}) is, and would be deleted with it. Nothing was changed: restore the Mesh's file, or remove this one too",
                self.title(),
                member.kind.title(&member.mesh, &member.name),
                member.origin
            ))),
            None => Ok(()),
        }
    }
}

/// Returns the titles of the resources that the control plane deletes together with `pruned`, such as everything in a Mesh.
pub(crate) fn dependents(client: &mut BlockingClient, pruned: &[Pruned], force: bool) -> Result<Vec<String>> {
    let owners: Vec<String> = pruned.iter().filter(|one| !one.kind.is_in_mesh()).map(Pruned::title).collect();
    if owners.is_empty() {
        return Ok(Vec::new());
    }
    let body = json!({"delete": Value::from_iter(pruned.iter().map(Pruned::reference))});
    let answer = client.call(Method::POST, &format!("/changesets?dryRun=true&force={force}"), Some(&body));
    let answer = answer.map_err(|error| error.about(format!("cannot list what is deleted together with {}", owners.join(", "))))?;
    let listed: BTreeSet<String> = pruned.iter().map(Pruned::title).collect();
    let changes = typed::<ChangesetResult>(&answer.body)?.changes;
    let deleted = changes.iter().filter(|change| change.named.operation == "delete");
    let titles = deleted.map(|change| safe(&change.named.resource.to_string()));
    Ok(titles.filter(|title| !listed.contains(title)).collect())
}

fn name(text: &str) -> std::result::Result<String, &'static str> {
    let is_valid = !text.is_empty() && is_label_value(text);
    is_valid
        .then(|| text.to_owned())
        .ok_or("a set's name has up to 63 letters, digits, '-', '_' and '.'")
}

impl Set {
    /// Adds the `--set` label to a document. Warns if the `stored` version of the resource belongs to another set.
    pub(crate) fn claim(&self, document: &mut Document, stored: Option<&Value>) {
        let Some(name) = &self.name else { return };
        if let Some(other) = stored
            .map(|stored| label(stored, LABEL))
            .filter(|other| !other.is_empty() && other != name)
        {
            warn(&format!(
                "{} moves from set {other} to set {name}",
                document.kind.title(&document.mesh, &document.name)
            ));
        }
        // If `labels` is not an object, leave it unchanged. The control plane then refuses it with a clear message.
        let labels = &mut document.value["labels"];
        if labels.is_null() || labels.is_object() {
            labels[LABEL] = name.as_str().into();
        }
    }

    /// Reads the files. Returns their resources, and the stored resources that `--prune` deletes.
    pub(crate) fn read(
        &self,
        client: &mut BlockingClient,
        kinds: &Kinds,
        files: &Files,
        mesh: &str,
    ) -> Result<(Vec<Document>, Vec<Pruned>)> {
        let Some(name) = self.name.as_ref().filter(|_| self.prune) else {
            return Ok((files.in_order(kinds, mesh)?, Vec::new()));
        };
        let input = files.whole(kinds, mesh)?;
        let pruned = self.pruned(client, kinds, name, &input.documents)?;
        pruned.iter().try_for_each(|one| one.check_unwanted(&input))?;
        Ok((input.documents, pruned))
    }

    /// Returns the members of the set `name` that are not `kept`. Resources that were synced from another control plane are skipped, even if they have
    /// the set's label.
    fn pruned(&self, client: &mut BlockingClient, kinds: &Kinds, name: &str, kept: &[Document]) -> Result<Vec<Pruned>> {
        let kept: BTreeSet<(&str, &str, &str)> = kept.iter().map(|one| (&*one.kind.name, &*one.mesh, &*one.name)).collect();
        let origin = client.read_as::<ApiIndex>("/")?.mode;
        if origin.is_empty() {
            return Err(Error::failed("--prune needs a control plane of Ursa"));
        }
        let (mut pruned, mut unread) = (Vec::new(), Vec::new());
        for kind in kinds.all().iter().filter(|kind| !kind.read_only) {
            let members = match client.list(
                &format!("{}?filter%5Blabels.{}%5D={}", kind.list(""), part(LABEL), part(name)),
                usize::MAX,
            ) {
                Err(error) if error.exit() == FailureExitCode::Denied => {
                    unread.push(kind.name.as_str());
                    continue;
                }
                members => members?,
            };
            let is_member = |stored: &Value| label(stored, LABEL) == name && label(stored, ORIGIN) == origin;
            let is_kept = |stored: &Value| kept.contains(&(&*kind.name, meta(stored).mesh, meta(stored).name));
            let gone = members.into_iter().filter(|stored| is_member(stored) && !is_kept(stored));
            pruned.extend(gone.map(|stored| Pruned {
                kind: kind.clone(),
                stored,
            }));
        }
        if !unread.is_empty() {
            warn(&format!(
                "you may not list these types, so none of them is pruned: {}",
                unread.join(", ")
            ));
        }
        let is_named = |kind: &str| self.prune_also.iter().any(|also| also.eq_ignore_ascii_case(kind));
        if let Some(one) = pruned
            .iter()
            .find(|one| lifted_denials::is_denial(&one.stored) && !is_named(DENIAL))
        {
            return Err(Error::usage(format!(
                "{} is not in the files, and deleting it lifts a denial. Nothing was changed: restore its file, or add --prune-also {DENIAL}",
                one.title()
            )));
        }
        pruned
            .iter()
            .filter_map(|one| lifted_denials::warning(&one.stored, None))
            .for_each(|warning| warn(&warning));
        let is_allowed = |kind: &str| !GUARDED.contains(&kind) || is_named(kind);
        match pruned.iter().find(|one| !is_allowed(&one.kind.name)) {
            Some(one) => Err(Error::usage(format!(
                "{} is not in the files, and its mesh needs it. Nothing was changed: restore its file, or add --prune-also {}",
                one.title(),
                one.kind.name
            ))),
            None => Ok(pruned),
        }
    }
}
