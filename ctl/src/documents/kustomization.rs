//! Decides whether a folder's Kustomization can be skipped. `ursactl` does not run Kustomize: it reads the folder's files as they are.
use std::path::{Path, PathBuf};

use serde_json::Value;
use ursa_runtime::{document, text};

/// The file names of a Kustomization, in lower case.
pub(crate) const NAMES: [&str; 3] = ["kustomization.yaml", "kustomization.yml", "kustomization"];
/// The fields of a Kustomization that only lists files.
const PLAIN: [&str; 4] = ["apiVersion", "kind", "metadata", "resources"];
/// Maximum size of a Kustomization, in bytes.
const MAX_BYTES: u64 = 1024 * 1024;

/// Returns a message if Kustomize would change the files in `read`, add to them, or leave out one that is in the folder of `file`.
pub(crate) fn difference(file: &Path, read: &[PathBuf]) -> Option<String> {
    let folder = file.parent()?;
    let content = text::read(file, MAX_BYTES).ok().and_then(|text| document::from_yaml(&text).ok());
    let is_empty = |value: &Value| value.is_null() || value.as_array().is_some_and(Vec::is_empty);
    let cause = match content.as_ref().and_then(Value::as_object) {
        None => "cannot be read".to_owned(),
        Some(fields) => match fields
            .iter()
            .find(|(field, value)| !PLAIN.contains(&field.as_str()) && !is_empty(value))
        {
            Some((field, _)) => format!("has `{field}`"),
            None => {
                let listed = fields.get("resources").and_then(Value::as_array);
                other_files(folder, listed.map(Vec::as_slice).unwrap_or_default(), read)?
            }
        },
    };
    Some(format!(
        "{} {cause}, and ursactl does not run Kustomize: pipe `kubectl kustomize {}` into `-f -`",
        file.display(),
        folder.display()
    ))
}

/// Names a file that is only listed, or only read. A listed folder stands for its files: its own Kustomization is compared separately.
fn other_files(folder: &Path, listed: &[Value], read: &[PathBuf]) -> Option<String> {
    let read = Vec::from_iter(read.iter().filter_map(|file| Some((file, file.canonicalize().ok()?))));
    let mut unlisted = Vec::from_iter(read.iter().filter(|(file, _)| file.starts_with(folder)));
    for entry in listed {
        let path = entry.as_str().map(|entry| folder.join(entry));
        let real_path = path.as_ref().and_then(|path| path.canonicalize().ok());
        let covers = |file: &Path, real: &Path| {
            path.as_ref().is_some_and(|path| file.starts_with(path)) || real_path.as_ref().is_some_and(|path| real.starts_with(path))
        };
        if !read.iter().any(|(file, real)| covers(file, real)) {
            return Some(format!("lists {entry}, which was not read"));
        }
        unlisted.retain(|(file, real)| !covers(file, real));
    }
    unlisted.first().map(|(file, _)| format!("leaves out {}", file.display()))
}
