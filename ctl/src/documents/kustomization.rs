//! Decides whether a folder's Kustomization can be skipped. `ursactl` does not run Kustomize: it reads the folder's files as they are.
use std::path::{Path, PathBuf};

use serde_json::Value;
use ursa_runtime::{document, text};

/// The file names of a Kustomization, in lower case.
pub(super) const NAMES: [&str; 3] = ["kustomization.yaml", "kustomization.yml", "kustomization"];
/// The fields of a Kustomization that only lists files.
const PLAIN: [&str; 4] = ["apiVersion", "kind", "metadata", "resources"];
/// Maximum size of a Kustomization, in bytes.
const MAX_BYTES: u64 = 1024 * 1024;

/// Returns a message if Kustomize would change or add to the files in `read`.
pub(super) fn gap(file: &Path, read: &[PathBuf]) -> Option<String> {
    let folder = file.parent()?;
    let content = text::read(file, MAX_BYTES).ok().and_then(|text| document::from_yaml(&text).ok());
    let cause = match content.as_ref().and_then(Value::as_object) {
        None => "cannot be read".to_owned(),
        Some(fields) => match fields.keys().find(|field| !PLAIN.contains(&field.as_str())) {
            Some(field) => format!("has `{field}`"),
            None => {
                let read = Vec::from_iter(read.iter().filter_map(|file| file.canonicalize().ok()));
                let is_read = |entry: &str| {
                    folder
                        .join(entry)
                        .canonicalize()
                        .is_ok_and(|path| read.iter().any(|file| file.starts_with(&path)))
                };
                let mut listed = fields.get("resources")?.as_array()?.iter();
                format!(
                    "lists {}, which was not read",
                    listed.find(|entry| !entry.as_str().is_some_and(is_read))?
                )
            }
        },
    };
    Some(format!(
        "{} {cause}, and ursactl does not run Kustomize: pipe `kubectl kustomize {}` into `-f -`",
        file.display(),
        folder.display()
    ))
}
