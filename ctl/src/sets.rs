//! Implements `--set` and `--prune`. `--set` labels the applied resources, and `--prune` deletes resources that have this label
//! but are no longer in the files.
use std::collections::BTreeSet;

use clap::Args;
use serde_json::{Value, json};
use ursa_ctl_client::client::Client;
use ursa_ctl_client::error::{Error, Exit, Result};
use ursa_model::labels::{ORIGIN, is_label_value};

use crate::documents::Document;
use crate::kinds::{Kind, Kinds, part};
use crate::resource::{label, text};
use crate::terminal::{safe, warn};

/// Label with the name of the set that applied a resource.
const LABEL: &str = "ursa.io/set";
/// Types that `--prune` deletes only with `--prune-also`, because deleting them stops all calls in a mesh.
const GUARDED: [&str; 2] = ["Mesh", "MeshIdentity"];

/// Flags of `apply` and `diff`.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Pruning")]
pub(crate) struct Set {
    /// Label the resources with this set name, so that a later --prune can find them
    #[arg(long = "set", id = "set", value_name = "NAME", value_parser = name)]
    name: Option<String>,
    /// Delete the members of the set that are not in the files
    #[arg(long, requires = "set")]
    prune: bool,
    /// Let --prune also delete these types, which it otherwise keeps
    #[arg(long, value_name = "TYPE,TYPE", value_delimiter = ',', requires = "prune", ignore_case = true, value_parser = GUARDED)]
    prune_also: Vec<String>,
}

/// A resource that `--prune` deletes: it has the label of the `--set`, but is no longer in the files.
pub(crate) struct Pruned {
    pub kind: Kind,
    pub stored: Value,
}

impl Pruned {
    pub(crate) fn mesh(&self) -> &str {
        text(&self.stored, "/mesh")
    }

    pub(crate) fn title(&self) -> String {
        safe(&self.kind.title(self.mesh(), text(&self.stored, "/name")))
    }

    /// Returns the reference by which a changeset deletes this resource.
    pub(crate) fn reference(&self) -> Value {
        json!({"type": self.kind.name, "mesh": self.mesh(), "name": self.stored["name"]})
    }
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

    /// Returns the resources that `--prune` deletes. Resources that were synced from another control plane are skipped, even if they have
    /// the set's label.
    pub(crate) fn pruned<'a>(&self, client: &mut Client, kinds: &Kinds, kept: impl Iterator<Item = &'a Document>) -> Result<Vec<Pruned>> {
        let Some(name) = self.name.as_ref().filter(|_| self.prune) else {
            return Ok(Vec::new());
        };
        let kept: BTreeSet<(&str, &str, &str)> = kept.map(|one| (&*one.kind.name, &*one.mesh, &*one.name)).collect();
        let origin = match text(&client.get("/")?, "/mode") {
            "" => return Err(Error::failed("--prune needs a control plane of Ursa")),
            mode => mode.to_owned(),
        };
        let (mut pruned, mut unread) = (Vec::new(), Vec::new());
        for kind in kinds.all().iter().filter(|kind| !kind.read_only) {
            let members = match client.list(
                &format!("{}?filter%5Blabels.{}%5D={}", kind.list(""), part(LABEL), part(name)),
                usize::MAX,
            ) {
                Err(error) if error.exit() == Exit::Denied => {
                    unread.push(kind.name.as_str());
                    continue;
                }
                members => members?,
            };
            let is_member = |stored: &Value| label(stored, LABEL) == name && label(stored, ORIGIN) == origin;
            let is_kept = |stored: &Value| kept.contains(&(&*kind.name, text(stored, "/mesh"), text(stored, "/name")));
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
        let is_allowed = |kind: &str| !GUARDED.contains(&kind) || self.prune_also.iter().any(|also| also.eq_ignore_ascii_case(kind));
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
