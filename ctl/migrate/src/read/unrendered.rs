//! Refuses input that another tool turns into resources, such as a Kustomization, a chart or a script. The converter runs no such tool.
//!
//! Invariant: a document that is not converted is unsafe if it may leave out, change or create a protection.
use std::collections::BTreeSet;

use super::{Content, Document, kinds_in};
use crate::{
    fields::text,
    model::{ConversionOutput, ConversionStatus, PROTECTING},
};

const KUSTOMIZE: &str = "the output of `kubectl kustomize`";
/// The files that choose or change other files, by their name or ending in lower case. Each has the input to convert instead.
const FILES: [(&str, &str); 8] = [
    ("kustomization", KUSTOMIZE),
    ("kustomization.yaml", KUSTOMIZE),
    ("kustomization.yml", KUSTOMIZE),
    ("chart.yaml", "the output of `helm template`"),
    ("fleet.yaml", "what Fleet applies"),
    ("kptfile", "what kpt renders"),
    (".cue", "the output of `cue export`"),
    (".jsonnet", "the output of `jsonnet`"),
];
/// The objects that choose or change files, by the start of their `apiVersion` and of their kind. Each has the input to convert instead.
const OBJECTS: [(&str, &str, &str); 3] = [
    ("kustomize.config.k8s.io/", "", KUSTOMIZE),
    ("kustomize.toolkit.fluxcd.io/", "", "what Flux applies"),
    ("argoproj.io/", "Application", "what Argo CD applies"),
];
/// The endings of files for people. No tool applies their examples.
const PROSE: [&str; 3] = [".adoc", ".md", ".rst"];

/// Reports each document that has a [`refusal`], unless it is unsafe already.
pub(super) fn refuse(documents: &[Document], out: &mut ConversionOutput) {
    let failed = BTreeSet::from_iter(
        out.notes
            .iter()
            .filter(|note| note.1 == ConversionStatus::Unsafe)
            .map(|note| note.0),
    );
    for (id, document) in documents.iter().enumerate().filter(|(id, _)| !failed.contains(id)) {
        out.notes.extend(refusal(document).map(|text| (id, ConversionStatus::Unsafe, text)));
    }
}

/// Returns the report's sentence for a document whose effect on protections is unknown.
pub(super) fn refusal(document: &Document) -> Option<String> {
    let (path, value) = (document.path.to_lowercase(), &document.value);
    let name = path.rsplit('/').next().unwrap_or_default();
    if matches!(document.content, Content::Kuma(_) | Content::Empty) || PROSE.iter().any(|ending| name.ends_with(ending)) {
        return None;
    }
    let of_file = FILES
        .iter()
        .find(|(known, _)| name == *known || (known.starts_with('.') && name.ends_with(known)));
    let of_object = OBJECTS
        .iter()
        .find(|(group, kind, _)| text(&value["apiVersion"]).starts_with(group) && text(&value["kind"]).starts_with(kind));
    if let Some(rendered) = of_object.map(|object| object.2).or(of_file.map(|file| file.1)) {
        return Some(format!(
            "It may leave out or change other files, and ursactl does not run it. Convert an export or {rendered}, without this document."
        ));
    }
    protection(document).map(|kind| {
        format!(
            "It may create or change a {kind}, without which the result may allow too much. Convert an export or what it renders, without this document."
        )
    })
}

/// Returns a protecting kind that a document names outside of its comments.
fn protection(document: &Document) -> Option<&'static str> {
    // A directive of ytt begins with `#@`.
    let is_comment = |line: &str| line.trim_start().starts_with('#') && !line.contains("#@");
    let content = match &document.value {
        value if value["kind"] == "CustomResourceDefinition" => return None,
        value if value.is_null() => String::from_iter(document.text.lines().filter(|line| !is_comment(line))),
        value => value.to_string(),
    };
    // Many other names contain the word "Mesh".
    let has_mesh = content.contains("enabledBackend") || (document.value.is_null() && kinds_in(&document.text).contains(&"Mesh"));
    PROTECTING
        .into_iter()
        .find(|kind| if *kind == "Mesh" { has_mesh } else { content.contains(kind) })
}
