//! The rules for a request that writes a resource. This module parses the document of a PUT, and checks it against the URL and this control
//! plane. The rules for the resource itself are in [`ursa_backend::validation`]. It does no I/O.
//!
//! Source: Kuma, `pkg/api-server/resource_crud_endpoints.go`. Stricter than Kuma: unknown fields are refused, and a resource that another control
//! plane owns can be neither updated nor deleted, whatever labels the request has.

use serde_json::{Map, Value};
use ursa_backend::{
    ControlPlaneMode,
    validation::{
        ResourceToValidate, label_field,
        widening::{ScopeWidenings, empty_fields},
    },
};
use ursa_model::{
    FieldViolations, Kind, KindScope, Labels, Resource, ResourceOrigin,
    kind::{SpecEncoding, dataplane::Dataplane},
    labels, name,
    ownership::SCOPE,
    read::{ParsedSpec, unknown_field},
};

use crate::base::{Error, MAX_VIOLATIONS, kubernetes};

/// Title of errors in the request itself.
pub(crate) const PROCESS: &str = "Could not process a resource";
/// The default mesh, as in Kuma's schemas. It applies if a document names no mesh and its kind has a `spec` field.
const DEFAULT_MESH: &str = "default";
/// Maximum length of `<zone>.<name>`. A zone's resource may be synced to the global control plane under a name of that form.
const MAX_GLOBAL_NAME: usize = 253;
/// The top-level fields of a document whose kind has a `spec`.
const BESIDE_SPEC: [&str; 5] = ["type", "mesh", "name", "labels", "spec"];
/// Fields that appear only in responses. A request may also contain them, so that a client can write back a resource that it has read.
const SHOWN: [&str; 5] = ["creationTime", "modificationTime", "kri", "snis", "status"];

/// A parsed document from a request. Kind, mesh, name and labels are as the user wrote them. The spec is canonical, and is valid if `found` is empty.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Document {
    pub(crate) kind: String,
    pub(crate) mesh: String,
    pub(crate) name: String,
    pub(crate) labels: Labels,
    pub(crate) spec: Value,
    /// The violations in the spec, and unknown top-level fields. Each violation names its field by its path from the root of the document.
    pub(crate) found: FieldViolations,
    /// Warnings about fields that have no effect.
    pub(crate) warnings: Vec<String>,
    /// The empty fields that widen a right or a scope.
    pub(crate) empty_fields: ScopeWidenings,
    /// Whether the document is a zone's copy of a resource that this control plane had stored before.
    pub(crate) is_restored: bool,
}

impl Document {
    /// Reads a document as a resource of `kind`.
    ///
    /// # Errors
    /// The document is not an object, or its type, mesh, name or labels cannot be read. No other checks are possible in that case.
    pub(crate) fn read(kind: Kind, value: Value) -> Result<Self, Error> {
        let Value::Object(mut map) = value else {
            return Err(Error::unparsable(kind, "expected an object"));
        };
        if let Some(instead) = kubernetes::refusal(kind, &map) {
            return Err(Error::unreadable(kind, instead));
        }
        let descriptor = kind.descriptor();
        let mut unread = FieldViolations::default();
        let has_empty_mesh = descriptor.scope == KindScope::Mesh && map.get("mesh").is_some_and(|mesh| mesh.is_null() || mesh == "");
        let has_null_labels = map.get("labels").is_some_and(Value::is_null);
        let mut document = Self {
            kind: take_text(&mut map, "type", &mut unread),
            mesh: take_text(&mut map, "mesh", &mut unread),
            name: take_text(&mut map, "name", &mut unread),
            labels: take_labels(&mut map, &mut unread),
            spec: Value::Null,
            found: FieldViolations::default(),
            warnings: Vec::new(),
            empty_fields: ScopeWidenings::default(),
            is_restored: false,
        };
        let (spec, at) = match descriptor.encoding {
            SpecEncoding::Proto(_) => (Value::Object(map), ""),
            SpecEncoding::Json => {
                if unread.is_empty() && document.kind != descriptor.name {
                    return Err(Error::invalid_field(
                        PROCESS,
                        "type",
                        format!("type in body should be one of [{kind}]"),
                    ));
                }
                if document.mesh.is_empty() && descriptor.scope == KindScope::Mesh {
                    document.mesh = DEFAULT_MESH.into();
                }
                let spec = map
                    .remove("spec")
                    .filter(|s| !s.is_null())
                    .unwrap_or_else(|| Value::Object(Map::new()));
                for key in map.keys().filter(|key| !SHOWN.contains(&key.as_str())).take(MAX_VIOLATIONS) {
                    document.found.add(key, unknown_field(key, &BESIDE_SPEC));
                }
                (spec, "spec")
            }
        };
        document.take_spec(kind, spec, at);
        let of_empty = [
            has_empty_mesh.then_some("mesh: is empty, which means the default mesh: write its name"),
            has_null_labels.then_some("labels: is empty, so no label limits the resource: write one, or leave the field out"),
        ];
        document.warnings.extend(of_empty.into_iter().flatten().map(str::to_owned));
        if unread.is_empty() {
            return Ok(document);
        }
        unread.0.append(&mut document.found.0);
        Err(Error::unreadable(kind, unread))
    }

    /// The document that would create the stored resource.
    pub(crate) fn of(stored: &Resource) -> Self {
        let mut document = Self {
            kind: stored.kind().name().to_owned(),
            mesh: stored.mesh().to_owned(),
            name: stored.name().to_owned(),
            labels: stored.labels.clone(),
            spec: Value::Null,
            found: FieldViolations::default(),
            warnings: Vec::new(),
            empty_fields: ScopeWidenings::default(),
            is_restored: false,
        };
        let at = match stored.kind().descriptor().encoding {
            SpecEncoding::Proto(_) => "",
            SpecEncoding::Json => "spec",
        };
        document.take_spec(stored.kind(), stored.spec.to_value(), at);
        document
    }

    /// Returns the resource that the document would write under this key, for validation.
    pub(crate) fn candidate<'a>(&'a self, kind: Kind, mesh: &'a str, name: &'a str) -> ResourceToValidate<'a> {
        ResourceToValidate {
            kind,
            mesh,
            name,
            labels: &self.labels,
            spec: &self.spec,
        }
    }

    fn take_spec(&mut self, kind: Kind, spec: Value, at: &str) {
        match kind.written(&spec) {
            Ok(ParsedSpec {
                spec: canonical,
                warnings,
                harmful,
            }) => {
                self.empty_fields = empty_fields(kind, &spec, at);
                self.spec = canonical;
                self.warnings = warnings.into_iter().map(|warning| below(at, &warning)).collect();
                self.add(at, harmful);
            }
            Err(found) => {
                // An earlier release may have stored this very spec.
                self.spec = (kind.descriptor().canonical)(spec).unwrap_or_default();
                self.add(at, found);
            }
        }
    }

    /// Adds violations that were found in the spec. Their field paths get the prefix `at`, which is the path of the spec in the document.
    fn add(&mut self, at: &str, found: FieldViolations) {
        self.found.0.extend(found.0.into_iter().map(|mut violation| {
            violation.field = below(at, &violation.field);
            violation
        }));
    }
}

/// Prefixes a path within the spec with `at`, the spec's field in the document.
fn below(at: &str, path: &str) -> String {
    match (at, path) {
        ("", path) => path.to_owned(),
        (at, "") => at.to_owned(),
        (at, path) => format!("{at}.{path}"),
    }
}

fn take_text(map: &mut Map<String, Value>, key: &str, unread: &mut FieldViolations) -> String {
    match map.remove(key) {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => text,
        Some(_) => {
            unread.add(key, "must be a text");
            String::new()
        }
    }
}

fn take_labels(map: &mut Map<String, Value>, unread: &mut FieldViolations) -> Labels {
    let mut labels = Labels::new();
    match map.remove("labels") {
        None | Some(Value::Null) => {}
        Some(Value::Object(all)) => {
            for (key, value) in all {
                match value {
                    Value::String(value) => drop(labels.insert(key, value)),
                    _ => unread.add(label_field(&key), "must be a text: put it in quotes"),
                }
            }
        }
        Some(_) => unread.add("labels", "must be an object of texts"),
    }
    labels
}

/// Checks the kind, mesh, name and labels of a document against the URL and the rules of this control plane (step 4 of a PUT in Kuma).
pub(crate) fn check_request(site: &ControlPlaneMode, kind: Kind, mesh: &str, name: &str, document: &Document) -> FieldViolations {
    let descriptor = kind.descriptor();
    let mut found = FieldViolations::default();
    if document.name != name {
        found.add("name", "name from the URL has to be the same as in body");
    }
    if let ControlPlaneMode::Zone {
        name: zone,
        federated: true,
    } = site
        && zone.as_str().len() + 1 + name.len() >= MAX_GLOBAL_NAME
    {
        found.add("name", "the length of the name must be shorter");
    }
    if document.kind != descriptor.name {
        found.add("type", "type from the URL has to be the same as in body");
    }
    if descriptor.scope == KindScope::Mesh && document.mesh != mesh {
        found.add("mesh", "mesh from the URL has to be the same as in body");
    }
    check_labels(site, kind, document, &mut found);
    if let Err(why) = name::check_resource_name(&document.name) {
        found.add("name", why.to_string());
    }
    if descriptor.scope == KindScope::Mesh
        && let Err(why) = name::check_stored_name(&document.mesh)
    {
        found.add("mesh", why.to_string());
    }
    found
}

fn check_labels(site: &ControlPlaneMode, kind: Kind, document: &Document, found: &mut FieldViolations) {
    let labels = &document.labels;
    let origin = labels.get(labels::ORIGIN).map(String::as_str);
    if let Some(origin) = origin.filter(|o| !matches!(*o, "global" | "zone")) {
        found.add(label_field(labels::ORIGIN), format!("unknown resource origin {origin:?}"));
    }
    if site.is_global() && origin.is_some_and(|o| o != "global") {
        found.add(label_field(labels::ORIGIN), "the origin label must be set to 'global'");
    }
    if site.is_federated() && is_spec_kind(kind) && origin.is_some_and(|o| o != "zone") {
        found.add(label_field(labels::ORIGIN), "the origin label must be set to 'zone'");
    }
    if let Some(zone) = site.zone()
        && origin != Some("global")
    {
        if labels.get(labels::ZONE).is_some_and(|z| z != zone.as_str()) {
            found.add(
                label_field(labels::ZONE),
                format!("{} label should have {zone} value", labels::ZONE),
            );
        }
        if labels.get(labels::MESH).is_some_and(|m| *m != document.mesh) {
            found.add(
                label_field(labels::MESH),
                format!("{} label must not differ from mesh set on resource", labels::MESH),
            );
        }
    }
    if kind.descriptor().policy.is_some()
        && let Some(role) = labels.get(labels::POLICY_ROLE).filter(|r| *r != "system")
    {
        found.add(
            label_field(labels::POLICY_ROLE),
            format!("{} label should have system value, got {role}", labels::POLICY_ROLE),
        );
    }
    if !site.is_global() && origin != Some("global") && labels.get(SCOPE).is_some_and(|scope| scope == "global") {
        found.add(
            label_field(SCOPE),
            "has an effect only with kubectl: write this resource at the global control plane",
        );
    }
}

/// Whether the kind's documents have a `spec` key. Kuma calls these kinds plugin-originated.
fn is_spec_kind(kind: Kind) -> bool {
    kind.descriptor().encoding == SpecEncoding::Json
}

/// Checks that this control plane owns a stored resource. Resources of other control planes cannot be updated or deleted here.
pub(crate) fn check_owned(site: &ControlPlaneMode, stored: &Resource) -> FieldViolations {
    let mut found = FieldViolations::default();
    match (site, stored.origin()) {
        (ControlPlaneMode::Global, Some(ResourceOrigin::Zone)) => {
            found.add(label_field(labels::ORIGIN), "the origin label must be set to 'global'")
        }
        (ControlPlaneMode::Zone { federated: true, .. }, origin) => {
            // An Enrolment has no origin label, and never leaves its control plane.
            let ours = if is_spec_kind(stored.kind()) && stored.kind() != Kind::Enrolment {
                origin == Some(ResourceOrigin::Zone)
            } else {
                origin != Some(ResourceOrigin::Global)
            };
            if !ours {
                found.add(label_field(labels::ORIGIN), "the origin label must be set to 'zone'");
            }
        }
        _ => {}
    }
    found
}

/// Computes the labels to store (step 8 of a PUT in Kuma).
pub(crate) fn compute_labels(site: &ControlPlaneMode, kind: Kind, mesh: &str, name: &str, labels: Labels, spec: &Value) -> Labels {
    let listeners = if kind == Kind::Dataplane {
        serde_json::from_value::<Dataplane>(spec.clone()).ok().map(|d| d.zone_listeners())
    } else {
        None
    };
    labels::computed(site.labels(), kind, mesh, name, labels, listeners)
}

/// A resource never moves to another zone: `kuma.io/zone` can be neither changed nor removed. A resource of the global control plane is in
/// no zone, and may lose the label. Its MeshIdentities may not, because their trust domains contain that zone.
pub(crate) fn check_immutable(site: &ControlPlaneMode, stored: &Resource, current: &Labels, new: &Labels) -> FieldViolations {
    let mut found = FieldViolations::default();
    let is_removable = site.is_global() && stored.origin() != Some(ResourceOrigin::Zone) && stored.kind() != Kind::MeshIdentity;
    match (current.get(labels::ZONE), new.get(labels::ZONE)) {
        (Some(_), None) if is_removable => {}
        (Some(was), None) => found.add(label_field(labels::ZONE), format!("is immutable, cannot be removed (was {was:?})")),
        (Some(was), Some(is)) if was != is => {
            found.add(
                label_field(labels::ZONE),
                format!("is immutable, cannot be changed from {was:?} to {is:?}"),
            );
        }
        _ => {}
    }
    found
}
