//! Writes the results into files, and builds the report. Each folder of the output is for one command, and mirrors the paths of the input.
//!
//! A document that needs no change keeps its text. The comments of another document move to the top of its first result.
use std::collections::{BTreeMap, BTreeSet};

use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use ursa_model::{Kind, KindScope, kind::SpecEncoding, labels};

use crate::{
    fields::{labels_of, set, text},
    model::{ConversionOutput, ConversionStatus, ConvertedResource, DocumentId, GENERAL, ManifestFile, PROTECTING},
    read::{Content, Document},
    report::{MigrationReport, ReportEntry},
};

/// The namespace of Ursa's control plane.
pub(crate) const SYSTEM_NAMESPACE: &str = "ursa-system";
/// The keys that come first in a map, in this order.
const FIRST: [&str; 11] = [
    "apiVersion",
    "kind",
    "type",
    "mesh",
    "name",
    "namespace",
    "metadata",
    "labels",
    "targetRef",
    "parentRefs",
    "matches",
];

/// Serializes a value with its keys in the order in which people write them.
struct OrderedValue<'a>(&'a Value);

impl Serialize for OrderedValue<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::Array(items) => serializer.collect_seq(items.iter().map(OrderedValue)),
            Value::Object(fields) => {
                let mut fields = Vec::from_iter(fields);
                fields.sort_by_key(|(key, _)| FIRST.iter().position(|first| *first == key.as_str()).unwrap_or(FIRST.len()));
                serializer.collect_map(fields.into_iter().map(|(key, value)| (key, OrderedValue(value))))
            }
            other => other.serialize(serializer),
        }
    }
}

fn yaml(value: &Value) -> String {
    let options = serde_saphyr::ser_options! { folded_wrap_chars: 1_000_000 };
    // JSON is YAML too.
    serde_saphyr::to_string_with_options(&OrderedValue(value), options).unwrap_or_else(|_| value.to_string())
}

/// Returns the comments of a document, each on its own line. A `#` inside a value does not count.
fn comments(document: &Document) -> String {
    let mut found = String::new();
    if document.text.contains('#') {
        let values = document.value.to_string();
        for line in document.text.split(['\n', '\r']).map(str::trim) {
            let comment = if line.starts_with('#') {
                Some(line)
            } else {
                line.find(" #").and_then(|at| line.get(at + 1..))
            };
            if let Some(comment) = comment.filter(|comment| !values.contains(comment.split(['"', '\'', '\\']).next().unwrap_or_default())) {
                found += &format!("{comment}\n");
            }
        }
    }
    found
}

fn title(value: &Value) -> String {
    let (kind, name) = if value["kind"].is_string() {
        (&value["kind"], &value["metadata"]["name"])
    } else {
        (&value["type"], &value["name"])
    };
    format!("{} {}", text(kind), text(name)).trim().to_owned()
}

/// Makes a name from the input safe as one part of a path.
fn file_name(name: &str) -> String {
    let plain = name.replace(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c), "_");
    if plain.starts_with('.') || plain.is_empty() {
        format!("_{plain}")
    } else {
        plain
    }
}

/// Returns the folder and the document of a resource.
fn place(new: &ConvertedResource, source: &Document) -> (String, Value) {
    let (kind, zone) = (new.kind.descriptor(), file_name(new.zone.as_deref().unwrap_or("default")));
    let is_for_zone = kind.encoding == SpecEncoding::Json && kind.scope == KindScope::Mesh && kind.flags.provided_by_zone();
    if new.namespace.is_some() || (is_for_zone && new.zone.is_none() && source.old().is_some_and(|old| old.stays_object)) {
        let written = &source.value["metadata"];
        let (mut own, mut annotations) = (new.labels.clone(), labels_of(&written["annotations"]));
        if new.mesh != "default" || written["labels"][labels::MESH].is_string() {
            own.insert(labels::MESH.into(), new.mesh.clone());
        }
        annotations.retain(|key, _| !key.starts_with("kubectl.") && !key.contains("kuma.io/"));
        let mut metadata = json!({"name": new.name, "namespace": new.namespace.as_deref().unwrap_or(SYSTEM_NAMESPACE)});
        for (field, all) in [("labels", own), ("annotations", annotations)]
            .into_iter()
            .filter(|(_, all)| !all.is_empty())
        {
            metadata[field] = json!(all);
        }
        return (
            "kubernetes".into(),
            json!({"apiVersion": "kuma.io/v1alpha1", "kind": kind.name, "metadata": metadata, "spec": new.spec}),
        );
    }
    let folder = match new.kind {
        Kind::Dataplane if !source.variables.is_empty() => "templates".into(),
        Kind::Dataplane => format!("dataplanes/{zone}/{}", file_name(&new.mesh)),
        _ if new.kind == Kind::MeshService || (new.zone.is_some() && kind.flags.provided_by_zone()) => format!("zones/{zone}"),
        _ => "resources".into(),
    };
    (folder, new.document())
}

/// Collects the results of all documents.
pub(crate) struct Writer<'a> {
    documents: &'a [Document],
    /// The results of each document, with their folders.
    results: BTreeMap<DocumentId, Vec<(String, Value)>>,
    notes: BTreeMap<DocumentId, Vec<(ConversionStatus, String)>>,
    /// The specs that have asked for each name in each folder.
    names: BTreeMap<String, BTreeSet<String>>,
    /// The pairs of [`ConversionOutput::shared`].
    shared: Vec<(DocumentId, DocumentId)>,
    calls_will_fail: bool,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(documents: &'a [Document]) -> Self {
        Self {
            documents,
            results: BTreeMap::new(),
            notes: BTreeMap::new(),
            names: BTreeMap::new(),
            shared: Vec::new(),
            calls_will_fail: false,
        }
    }

    /// Adds results below the folder `prefix`. Returns the resources with their final names.
    pub(crate) fn add(&mut self, prefix: &str, out: ConversionOutput) -> Vec<ConvertedResource> {
        let (documents, mut written) = (self.documents, Vec::new());
        self.shared.extend(out.shared);
        self.calls_will_fail |= out.calls_will_fail;
        for (id, verdict, note) in out.notes {
            self.notes.entry(id).or_default().push((verdict, note));
        }
        for mut new in out.resources {
            let Some(source) = documents.get(new.from) else { continue };
            let (folder, value) = place(&new, source);
            if let Some(name) = self.insert(new.from, format!("{prefix}{folder}"), value, new.kind.descriptor().policy.is_some()) {
                new.name = name;
                written.push(new);
            }
        }
        for (id, object) in out.objects {
            // An unchanged object from `kubectl get` is already in the cluster.
            let is_applied = object["metadata"]["resourceVersion"].is_string() && documents.get(id).is_some_and(|own| own.value == object);
            let folder = if is_applied {
                "other".into()
            } else {
                format!("{prefix}kubernetes")
            };
            if documents.get(id).and_then(Document::old).is_some() {
                let is_route = object["kind"] == "HTTPRoute";
                self.insert(id, folder, object, is_route);
            } else {
                self.results.entry(id).or_default().push((folder, object));
            }
        }
        written
    }

    /// Adds a result under a name that is free, and returns that name. An equal result is written only once.
    fn insert(&mut self, id: DocumentId, folder: String, mut value: Value, may_rename: bool) -> Option<String> {
        let (field, pointer) = if value["kind"].is_string() {
            ("metadata.name", "/metadata/name")
        } else {
            ("name", "/name")
        };
        loop {
            let name = text(value.pointer(pointer)?).to_owned();
            let rivals = self
                .names
                .entry(json!([folder, title(&value), value["mesh"], value["metadata"]["namespace"]]).to_string())
                .or_default();
            if !rivals.insert(
                json!([
                    value["spec"],
                    value["data"],
                    value["stringData"],
                    value["networking"],
                    value["metadata"]["labels"][labels::MESH]
                ])
                .to_string(),
            ) {
                return None;
            }
            if rivals.len() == 1 {
                self.results.entry(id).or_default().push((folder, value));
                return Some(name);
            }
            // Other resources refer to a service or a Secret by its name.
            if !may_rename {
                let note = format!(
                    "It needs the {}, but another resource has that name: rename one of them.",
                    title(&value)
                );
                self.notes
                    .entry(id)
                    .or_default()
                    .push((ConversionStatus::of_lost(text(&value["type"])), note));
                return None;
            }
            set(&mut value, field, json!(format!("{name}-{}", rivals.len())));
        }
    }

    pub(crate) fn finish(mut self) -> (Vec<ManifestFile>, MigrationReport) {
        let (mut files, mut report) = (BTreeMap::<String, String>::new(), MigrationReport::default());
        report.calls_will_fail = self.calls_will_fail;
        let mut entries = BTreeMap::<DocumentId, ReportEntry>::new();
        // The comments that stand alone between documents go with the next result.
        let mut pending = String::new();
        for (id, document) in self.documents.iter().enumerate() {
            let (mut results, mut notes) = (
                self.results.remove(&id).unwrap_or_default(),
                self.notes.remove(&id).unwrap_or_default(),
            );
            // A text that cannot be read may have callers or servers.
            let protects = document.old().is_some_and(|old| PROTECTING.contains(&old.kind.as_str()));
            let concerns_access = !notes.is_empty() && (protects || document.value.is_null());
            let least = if document.old().is_some() {
                ConversionStatus::Same
            } else {
                ConversionStatus::Copied
            };
            let verdict = notes.iter().map(|(verdict, _)| *verdict).fold(least, ConversionStatus::max);
            let titles = sentences(
                results
                    .iter()
                    .map(|(_, value)| (verdict, document.restored(&title(value))))
                    .collect(),
            );
            let is_empty = matches!(document.content, Content::Empty);
            if is_empty && self.documents.get(id + 1).is_some_and(|next| next.path == document.path) {
                pending += &comments(document);
                continue;
            }
            if verdict >= ConversionStatus::ByHand {
                results.push(("by-hand".into(), document.value.clone()));
            } else if is_empty || matches!(document.content, Content::Other) {
                results.push(("other".into(), document.value.clone()));
            } else if results.is_empty() && notes.is_empty() {
                notes.push((verdict, "Ursa needs no resource for it.".into()));
            }
            let mut own_comments = if results.iter().any(|(_, value)| *value == document.value) {
                String::new()
            } else {
                comments(document)
            };
            let mut above = std::mem::take(&mut pending);
            for (folder, value) in results {
                let is_unchanged = value == document.value && !document.text.is_empty();
                let body = if is_unchanged {
                    document.text.clone()
                } else {
                    std::mem::take(&mut own_comments) + &document.restored(&yaml(&value))
                };
                let path = match document.path.to_lowercase().ends_with(".json") && folder != "other" {
                    _ if folder.contains("dataplanes/") => format!("{folder}/{}.yaml", file_name(text(&value["name"]))),
                    true => format!("{folder}/{}.yaml", document.path),
                    false => format!("{folder}/{}", document.path),
                };
                // `ursactl apply` skips hidden files and folders.
                let file = files.entry(path.replace("/.", "/_.")).or_default();
                if !file.is_empty() {
                    file.push_str(if file.ends_with("\r\n") {
                        "---\r\n"
                    } else if file.ends_with('\n') {
                        "---\n"
                    } else {
                        "\n---\n"
                    });
                }
                *file += &(std::mem::take(&mut above) + &body);
            }
            let named = document
                .old()
                .map_or_else(|| title(&document.value), |old| format!("{} {}", old.kind, old.name));
            let notes = sentences(notes).iter().map(|note| document.restored(note)).collect();
            entries.insert(
                id,
                ReportEntry {
                    verdict,
                    title: document.restored(&named),
                    source: format!("{}:{}", document.path, document.line),
                    results: titles,
                    notes,
                    concerns_access,
                },
            );
        }
        // Repeated documents were added first, and may repeat one that shares a result itself.
        for (id, other) in self.shared.iter().rev() {
            if let (Some(other), Some(entry)) = (entries.get(other).cloned(), entries.get_mut(id)) {
                entry.results = other.results;
                if other.verdict >= ConversionStatus::ByHand && other.verdict > entry.verdict {
                    entry.verdict = other.verdict;
                    entry.notes.insert(0, format!("Do what the report says for {}.", other.source));
                }
            }
        }
        report.entries.extend(entries.into_values());
        for (verdict, note) in BTreeSet::from_iter(self.notes.remove(&GENERAL).unwrap_or_default()) {
            report.entries.push(ReportEntry {
                verdict,
                title: "All files".into(),
                source: String::new(),
                results: Vec::new(),
                notes: vec![note],
                concerns_access: true,
            });
        }
        // A script that ignores the exit code then finds nothing to apply.
        let prefix = if report.is_safe() { "" } else { "unsafe/" };
        let mut files: Vec<ManifestFile> = files
            .into_iter()
            .map(|(path, text)| ManifestFile {
                path: format!("{prefix}{path}"),
                text,
            })
            .collect();
        files.push(ManifestFile {
            path: "report.txt".into(),
            text: report.to_string(),
        });
        (files, report)
    }
}

/// Returns each note once, the worst first.
fn sentences(mut notes: Vec<(ConversionStatus, String)>) -> Vec<String> {
    notes.sort_by_key(|(verdict, _)| std::cmp::Reverse(*verdict));
    let mut seen = BTreeSet::new();
    notes
        .into_iter()
        .map(|(_, note)| note)
        .filter(|note| seen.insert(note.clone()))
        .collect()
}
