//! Refuses an input of `ursactl migrate` if a Kustomization in it or above it gives other resources. Kuma then has other permissions.
use std::path::{Path, PathBuf};

use ursa_ctl_client::error::{Error, Result};
use ursa_runtime::text;

use super::is_yaml;
use crate::documents::kustomization::{NAMES, difference};
use crate::documents::sources::{MAX_FILE, Sources};

/// Fails unless each Kustomization lists exactly the files that were read. `sources` has what was read for each of the `inputs`.
pub(super) fn require_plain(inputs: &[PathBuf], sources: &[Sources]) -> Result<()> {
    // The converter also reads hidden files.
    let is_yaml = |file: &&PathBuf| is_yaml(&file.to_string_lossy().to_lowercase());
    let read = sources
        .iter()
        .flat_map(|one| one.files.iter().chain(one.other_files.iter().filter(is_yaml)));
    let read = Vec::from_iter(read.cloned());
    let real = Vec::from_iter(read.iter().filter_map(|file| file.canonicalize().ok()));
    let mut inside = sources.iter().flat_map(|one| &one.kustomizations);
    let mut above = inputs
        .iter()
        .filter_map(|input| input.canonicalize().ok())
        .flat_map(|input| above(&input));
    let found = inside
        .find_map(|file| difference(file, &read))
        .or_else(|| {
            inputs
                .iter()
                .zip(sources)
                .find_map(|(input, one)| without_root(input, &one.kustomizations))
        })
        // The converter reports a Kustomization that `-f` names.
        .or_else(|| above.find_map(|file| difference(&file, &real).filter(|_| !real.contains(&file))));
    found.map_or(Ok(()), |message| Err(Error::usage(message)))
}

/// Returns a message if only subfolders have Kustomizations. Each may be an environment or a component that Kuma does not get.
fn without_root(input: &Path, kustomizations: &[PathBuf]) -> Option<String> {
    let has_root = kustomizations.iter().any(|file| file.parent() == Some(input));
    let file = kustomizations.first().filter(|_| !has_root)?;
    Some(format!(
        "{} may not be in force, and ursactl does not run Kustomize: pipe `kubectl kustomize` of one environment into `-f -`",
        file.display()
    ))
}

/// Returns the Kustomizations in the folders above `input` that name the way to it. Rendered output beside a Kustomization has none.
fn above(input: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for (child, folder) in input.ancestors().zip(input.ancestors().skip(1)) {
        let child = child.file_name().unwrap_or_default().to_string_lossy();
        let files = NAMES.iter().chain(&["Kustomization"]).map(|name| folder.join(name));
        found.extend(files.filter(|file| names(file, &child)));
    }
    found
}

/// Whether a path in a file has this part.
fn names(file: &Path, part: &str) -> bool {
    let content = text::read(file, MAX_FILE).unwrap_or_default();
    let is_border = |next: Option<char>| next.is_none_or(|c| !c.is_alphanumeric() && !"._-".contains(c));
    let mut lines = content.lines().filter(|line| !line.trim_start().starts_with('#'));
    lines.any(|line| {
        let mut sides = line.split(part).zip(line.split(part).skip(1));
        sides.any(|(before, after)| is_border(before.chars().next_back()) && is_border(after.chars().next()))
    })
}
