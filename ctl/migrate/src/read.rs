//! Splits files into documents, and reads the resources of Kuma in them.
//!
//! Invariant: every part of a YAML or JSON file becomes a [`Document`]. Other files become one if they seem to hold or change a resource of Kuma.
use std::collections::BTreeMap;

use serde_json::{Value, json};
use ursa_model::{Kind, KindScope, kind::SpecEncoding, labels, read::METADATA};
use ursa_runtime::document;

use crate::{
    fields::{self, Result, finish, labels_of, list, take, take_labels, take_text, text},
    model::{ConversionOutput, ConversionStatus, DocumentId, GENERAL, KumaResource, ManifestFile, MigrationOptions},
    namespaces,
};

mod unrendered;

/// The kinds of Kuma 2 that have no `spec` on machines, and no namespace in Kubernetes.
const OLDER_KINDS: [&str; 16] = [
    "CircuitBreaker",
    "ExternalService",
    "FaultInjection",
    "HealthCheck",
    "MeshGateway",
    "MeshGatewayRoute",
    "OPAPolicy",
    "ProxyTemplate",
    "RateLimit",
    "Retry",
    "Timeout",
    "TrafficLog",
    "TrafficPermission",
    "TrafficRoute",
    "TrafficTrace",
    "VirtualOutbound",
];
/// The fields that a control plane adds to a resource.
const ADDED: [&str; 6] = ["modificationTime", "kri", "snis", "status", "apiVersion", "creationTimestamp"];
/// The number of resources of one kind and mesh at which `kumactl export` stops.
const PAGE: usize = 100;

/// The type of a document.
#[derive(Clone, Debug)]
pub(crate) enum Content {
    /// Comments, or nothing.
    Empty,
    Kuma(Box<KumaResource>),
    /// A Kubernetes object of another API group, with its namespace.
    Object(String),
    /// Anything else that is copied, such as the values of a chart.
    Other,
    /// A text that seems to be for Kuma, but cannot be read.
    Unread,
}

#[derive(Clone, Debug)]
pub(crate) struct Document {
    pub path: String,
    pub line: usize,
    /// The text as it was written. It is empty for an item of a list.
    pub text: String,
    pub value: Value,
    pub content: Content,
    /// The stand-in value and the original text of each variable in a Dataplane.
    pub variables: Vec<(String, String)>,
}

impl Document {
    pub(crate) fn old(&self) -> Option<&KumaResource> {
        match &self.content {
            Content::Kuma(old) => Some(old),
            _ => None,
        }
    }

    /// Puts the document's variables back into a text that was made from it.
    pub(crate) fn restored(&self, text: &str) -> String {
        self.variables
            .iter()
            .fold(text.to_owned(), |text, (value, variable)| text.replace(value, variable))
    }
}

pub(crate) fn documents(files: &[ManifestFile], options: &MigrationOptions, out: &mut ConversionOutput) -> Vec<Document> {
    let (mut all, mut skipped) = (Vec::new(), 0);
    for file in files {
        let document = |line: usize, text: &str, value, content| Document {
            path: file.path.clone(),
            line,
            text: text.to_owned(),
            value,
            content,
            variables: Vec::new(),
        };
        let whole = file.text.trim_start_matches('\u{feff}');
        if ![".yaml", ".yml", ".json"]
            .iter()
            .any(|ending| file.path.to_lowercase().ends_with(ending))
        {
            let (unread, has_resources) = (document(1, whole, Value::Null, Content::Unread), !kinds_in(whole).is_empty());
            if has_resources {
                out.note(
                    all.len(),
                    ConversionStatus::ByHand,
                    "This file has resources of Kuma, but is not YAML: put them into a .yaml file, and convert that.",
                );
            }
            if has_resources || unrendered::refusal(&unread).is_some() {
                all.push(unread);
            } else {
                skipped += 1;
            }
            continue;
        }
        if is_template(whole) {
            let content = unread(
                all.len(),
                whole,
                "This is a template: convert what it renders, such as the output of `helm template`.",
                out,
            );
            all.push(document(1, whole, Value::Null, content));
            continue;
        }
        let first = all.len();
        for (line, part) in split(whole) {
            let (filled, variables) = with_stand_ins(&part, all.len());
            let items = parse(&filled).and_then(items).unwrap_or_else(|reason| {
                let content = unread(all.len(), &part, &format!("Cannot read this document: {reason}."), out);
                all.push(document(line, &part, Value::Null, content));
                Vec::new()
            });
            for (value, is_whole) in items {
                let mut content = identify(all.len(), &value, options, out);
                match &mut content {
                    Content::Kuma(old) if !variables.is_empty() => {
                        let network = &old.spec["networking"];
                        let identity = json!([old.mesh, old.labels, network["inbound"], network["gateway"]]).to_string();
                        old.is_template = variables.iter().any(|(value, _)| identity.contains(value));
                    }
                    Content::Other if is_whole && !kinds_in(&part).is_empty() => {
                        out.note(
                            all.len(),
                            ConversionStatus::ByHand,
                            "This document embeds resources of Kuma: convert them in a file of their own.",
                        );
                        content = Content::Unread;
                    }
                    _ => {}
                }
                all.push(Document {
                    variables: variables.clone(),
                    ..document(line, if is_whole { &part } else { "" }, value, content)
                });
            }
        }
        if whole.starts_with("# Product:") {
            check_pages(all.get(first..).unwrap_or_default(), out);
        }
    }
    unrendered::refuse(&all, out);
    if skipped > 0 {
        out.note(
            GENERAL,
            ConversionStatus::Same,
            format!("Files that are neither YAML nor JSON, and have no resource of Kuma, are not copied: {skipped}."),
        );
    }
    all
}

fn check_pages(export: &[Document], out: &mut ConversionOutput) {
    let mut counts = BTreeMap::new();
    for old in export.iter().filter_map(Document::old) {
        *counts.entry((&old.mesh, &old.kind)).or_insert(0) += 1;
    }
    for ((mesh, kind), _) in counts.into_iter().filter(|(_, count)| *count == PAGE) {
        out.note(
            GENERAL,
            ConversionStatus::Unsafe,
            format!("The export has exactly {PAGE} of {kind} in mesh {mesh}, where `kumactl export` stops: use `ursactl migrate export`."),
        );
    }
}

/// Whether a text is a template of Helm, Jinja or ytt. The directives of ytt look like comments.
fn is_template(text: &str) -> bool {
    let lines = || text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let is_action = |rest: &str| {
        [".Values", ".Release", ".Chart", "include \""]
            .iter()
            .any(|word| rest.contains(word))
    };
    text.lines()
        .any(|line| line.trim_start().starts_with("#@") || line.contains(": #@ "))
        || lines().any(|line| line.starts_with("{{") || line.starts_with("{%") || line.split("{{").skip(1).any(is_action))
}

fn is_kuma_kind(kind: &str) -> bool {
    let is_family = ["Mesh", "Zone"].iter().any(|start| kind.starts_with(start)) || kind == "ServiceInsight";
    is_family || OLDER_KINDS.contains(&kind) || kind.parse::<Kind>().is_ok()
}

/// Finds the kinds of Kuma in a text without parsing it. The kinds of references, which are indented further, do not count.
fn kinds_in(text: &str) -> Vec<&str> {
    let key = if text.contains("kuma.io/v1alpha1") { "kind" } else { "type" };
    let mut found = Vec::new();
    for line in text.split(['\n', '\r']).filter(|line| !line.trim_start().starts_with('#')) {
        let mut words = line.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
        if words.any(|word| word == key) && line.contains(':') {
            let kind = words
                .next()
                .filter(|kind| is_kuma_kind(kind) && !["Secret", "Config"].contains(kind));
            found.extend(kind.map(|kind| (line.len() - line.trim_start().len(), kind)));
        }
    }
    let least = found.iter().map(|(indent, _)| *indent).min();
    found
        .into_iter()
        .filter(|(indent, _)| Some(*indent) == least)
        .map(|(_, kind)| kind)
        .collect()
}

fn unread(id: DocumentId, text: &str, reason: &str, out: &mut ConversionOutput) -> Content {
    if kinds_in(text).is_empty() && !text.contains("kuma.io/") {
        out.note(
            id,
            ConversionStatus::Copied,
            "It is not read: it is a template or invalid YAML, and names nothing of Kuma.",
        );
        return Content::Other;
    }
    out.note(id, ConversionStatus::ByHand, reason);
    Content::Unread
}

/// Splits a text at the lines that begin with `---`. Returns each part with the number of its first line.
fn split(text: &str) -> Vec<(usize, String)> {
    let mut parts = vec![(1, String::new())];
    let end = if text.contains('\n') { '\n' } else { '\r' };
    for (number, line) in (1..).zip(text.split_inclusive(end)) {
        match line
            .strip_prefix("---")
            .filter(|rest| rest.chars().next().is_none_or(char::is_whitespace))
        {
            Some(rest) if rest.trim().is_empty() => parts.push((number + 1, String::new())),
            Some(rest) => parts.push((number, rest.trim_start().to_owned())),
            None if line.trim_end() == "..." || line.starts_with("%YAML ") => parts.push((number + 1, String::new())),
            None => {
                if let Some((_, part)) = parts.last_mut() {
                    part.push_str(line);
                }
            }
        }
    }
    parts.retain(|(_, part)| !part.trim().is_empty());
    parts
}

fn parse(text: &str) -> Result<Value> {
    document::from_json(text).or_else(|_| document::from_yaml(text))
}

/// Unpacks a list of resources. The flag says whether a value is the whole document.
fn items(value: Value) -> Result<Vec<(Value, bool)>> {
    let listed = list(value.get("items").unwrap_or(&value));
    if !listed
        .iter()
        .any(|item| item["apiVersion"].is_string() || is_kuma_kind(text(&item["type"])))
    {
        return Ok(vec![(value, true)]);
    }
    match text(&value["next"]) {
        "" => Ok(listed.iter().map(|item| (item.clone(), false)).collect()),
        _ => Err("it has `next`, so it is only one page of a list; use `ursactl migrate export`".into()),
    }
}

/// Replaces the variables of a Dataplane, such as `{{ address }}`, with values that are valid in their places.
fn with_stand_ins(text: &str, id: DocumentId) -> (String, Vec<(String, String)>) {
    let mut variables: Vec<(String, String)> = Vec::new();
    if !(text.contains("{{") || text.contains("${")) || kinds_in(text) != ["Dataplane"] {
        return (text.to_owned(), variables);
    }
    let mut ports = (61_001..65_000)
        .map(|port: u32| port.to_string())
        .filter(|port| !text.contains(port));
    let mut filled = text.to_owned();
    for (open, close) in [("{{", "}}"), ("${", "}")] {
        for (at, _) in text.match_indices(open) {
            let (before, rest) = text.split_at(at);
            let variable = rest.find(close).and_then(|end| rest.get(..end + close.len()));
            let Some(variable) = variable.filter(|variable| filled.contains(*variable)) else {
                continue;
            };
            let is_port = before.trim_end_matches([' ', '"', '\'']).ends_with("ort:");
            let value = ports
                .next()
                .filter(|_| is_port)
                .unwrap_or_else(|| format!("var{id}x{}x", variables.len()));
            filled = filled.replace(variable, &value);
            variables.push((value, variable.to_owned()));
        }
    }
    (filled, variables)
}

fn identify(id: DocumentId, value: &Value, options: &MigrationOptions, out: &mut ConversionOutput) -> Content {
    let mut rest = value.clone();
    fields::remove_nulls(&mut rest);
    let group = take_text(&mut rest, "apiVersion").unwrap_or_default();
    let own_type = take_text(&mut rest, "type").unwrap_or_default();
    let object_kind = take_text(&mut rest, "kind").unwrap_or_default();
    let kind = match own_type.trim() {
        _ if value.is_null() => return Content::Empty,
        "system.kuma.io/secret" => "Secret",
        "system.kuma.io/global-secret" => "GlobalSecret",
        _ if group.starts_with("kuma.io/") => object_kind.trim(),
        kind if group.is_empty()
            && (is_kuma_kind(kind)
                || (!kind.is_empty() && ["mesh", "mtls", "sources", "spec"].iter().any(|field| value.get(field).is_some()))) =>
        {
            kind
        }
        _ if group.is_empty() && object_kind.starts_with("Mesh") => object_kind.trim(),
        _ if group.is_empty() || object_kind.is_empty() || !value["metadata"].is_object() => return Content::Other,
        _ => {
            let namespace = value["metadata"]["namespace"].as_str().or(options.namespace.as_deref());
            if namespace.is_none() && object_kind == "Service" {
                out.note(
                    GENERAL,
                    ConversionStatus::Changed,
                    "Some Services name no namespace, so policies find them only in `default`. If that is wrong, use --namespace.",
                );
            }
            let namespace = namespace.unwrap_or("default");
            let is_kumas = (options.is_system(namespace) && !group.starts_with("gateway.networking."))
                || value["spec"]["group"] == "kuma.io"
                || value["metadata"]["labels"]["app.kubernetes.io/name"] == "kuma";
            if is_kumas {
                out.note(id, ConversionStatus::Copied, "This object belongs to Kuma's installation.");
            }
            return if is_kumas {
                Content::Other
            } else {
                Content::Object(namespace.to_owned())
            };
        }
    };
    if group.starts_with("kuma.io/") && group != "kuma.io/v1alpha1" {
        out.note(
            id,
            ConversionStatus::Changed,
            format!("Kubernetes refuses the version {group}, so it had no effect. Its result has one."),
        );
    }
    let old = KumaResource {
        id,
        kind: kind.to_owned(),
        is_object: !object_kind.is_empty(),
        ..KumaResource::default()
    };
    match check_selectors(value).and_then(|()| resource(old, rest, options, out)) {
        Ok(old) => Content::Kuma(Box::new(old)),
        Err(reason) => {
            out.note(id, ConversionStatus::of_lost(kind), reason);
            Content::Unread
        }
    }
}

/// Fails if a tag or label has no value, as after a template with an unset variable. Without it, a selector would select more.
fn check_selectors(value: &Value) -> Result {
    for (name, field) in value.as_object().into_iter().flatten().filter(|(name, _)| *name != "metadata") {
        let selector = field
            .as_object()
            .filter(|_| ["tags", "labels", "match", "matchLabels", "dataplaneTags"].contains(&name.as_str()));
        if let Some((key, _)) = selector.into_iter().flatten().find(|(_, value)| value.is_null()) {
            return Err(format!("`{key}` in `{name}` has no value: write one, or remove it."));
        }
        check_selectors(field)?;
    }
    list(value).iter().try_for_each(check_selectors)
}

fn resource(mut old: KumaResource, mut rest: Value, options: &MigrationOptions, out: &mut ConversionOutput) -> Result<KumaResource> {
    let is_older = OLDER_KINDS.contains(&old.kind.as_str());
    let known = old.kind.parse::<Kind>().ok().filter(|_| !is_older).map(Kind::descriptor);
    let is_policy = known.is_some_and(|kind| kind.policy.is_some());
    let has_spec = known.is_some_and(|kind| kind.encoding == SpecEncoding::Json);
    let at = if old.is_object { "metadata." } else { "" };
    let annotations = labels_of(&rest["metadata"]["annotations"]);
    old.labels = take_labels(&mut rest, &format!("{at}labels"));
    old.created = take_text(
        &mut rest,
        if old.is_object {
            "metadata.creationTimestamp"
        } else {
            "creationTime"
        },
    );
    let name = take_text(&mut rest, &format!("{at}name")).ok_or_else(|| format!("`{at}name` is missing."))?;
    old.name = old
        .labels
        .get(labels::DISPLAY_NAME)
        .or(annotations.get(labels::DISPLAY_NAME))
        .unwrap_or(&name)
        .trim()
        .to_owned();

    let (mut named, labelled) = (
        take_text(&mut rest, "mesh"),
        old.label(labels::MESH).unwrap_or("default").to_owned(),
    );
    if old.is_object && has_spec && named.take().is_some_and(|named| named != labelled) {
        return Err(format!(
            "Kuma ignores the field `mesh` of this object, so it is in mesh {labelled}: use the label `{}`.",
            labels::MESH
        ));
    }
    old.mesh = if old.kind == "Mesh" {
        old.name.clone()
    } else {
        named.unwrap_or(labelled)
    };

    let written = take_text(&mut rest, "metadata.namespace");
    let written = written.as_deref().or(options.namespace.as_deref()).filter(|_| old.is_object);
    old.namespace = namespaces::of(&old, written, old.name != name.trim(), options, out)?;
    let is_global = old.label(labels::ORIGIN) == Some("global");
    let is_local = ["Dataplane", "MeshService"].contains(&old.kind.as_str());
    let given = options.zone.as_deref().filter(|_| {
        is_local
            || (is_policy
                && if old.is_object {
                    options.global
                } else {
                    old.label(labels::ORIGIN) == Some("zone")
                })
    });
    old.zone = old
        .label(labels::ZONE)
        .or(given)
        .filter(|_| is_local || !is_global)
        .map(str::to_owned);
    // A zone refuses the objects of kinds that only the global control plane may write.
    let is_for_zone = known.is_none_or(|kind| has_spec && kind.scope == KindScope::Mesh && kind.flags.provided_by_zone());
    old.stays_object = old.is_object && is_for_zone && old.kind != "ExternalService" && !options.global && !is_global && old.zone.is_none();

    if (is_policy || is_older) && !old.stays_object && old.label(labels::KDS_SYNC) == Some("disabled") {
        return Err(format!(
            "With `{}: disabled`, it reaches no zone from a global control plane: remove the label if it should apply, or else the document.",
            labels::KDS_SYNC
        ));
    }
    for field in ADDED {
        take(&mut rest, field);
    }
    // These two are still there only if their values have the wrong type.
    for field in METADATA.iter().filter(|field| !["labels", "namespace"].contains(field)) {
        take(&mut rest, &format!("metadata.{field}"));
    }
    if old.is_object {
        for (path, _) in fields::leaves(&take(&mut rest, "metadata"), "metadata") {
            out.note(
                old.id,
                ConversionStatus::Changed,
                format!("`{path}` means nothing to Kuma, and is left out."),
            );
        }
    }
    let is_own = |key: &&String| !key.starts_with("kubectl.") && !key.contains("kuma.io/");
    for key in annotations.keys().filter(is_own).filter(|_| !old.stays_object) {
        out.note(old.id, ConversionStatus::Same, format!("The annotation `{key}` is left out."));
    }
    if is_policy && annotations.get(labels::MESH).is_some_and(|mesh| *mesh != old.mesh) {
        out.note(
            old.id,
            ConversionStatus::Changed,
            format!("Its annotation names another mesh, but has no effect: it is in mesh {}.", old.mesh),
        );
    }
    old.spec = match (old.is_object, old.kind.ends_with("Secret")) {
        (true, true) => json!({"data": take(&mut rest, "data.value"), "text": take(&mut rest, "stringData.value")}),
        _ if old.is_object || has_spec => take(&mut rest, "spec"),
        _ => rest.take(),
    };
    if old.spec.is_null() {
        old.spec = json!({});
    }
    finish(&rest, "")?;
    if old.spec.is_object() {
        Ok(old)
    } else {
        Err("`spec` must have fields.".into())
    }
}
