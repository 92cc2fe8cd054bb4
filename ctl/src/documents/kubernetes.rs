//! Converts a Kubernetes object of the group `kuma.io` into the form of the REST API.
//!
//! Invariant: the conversion drops nothing that could change a resource's meaning. It refuses what it does not understand.
use std::collections::BTreeMap;

use serde_json::{Map, Value};
use ursa_ctl_client::error::{Error, Result};
use ursa_model::{
    Kind,
    kind::SpecEncoding,
    labels,
    read::{METADATA, MIGRATE_HINT, unknown_field},
};

use super::{IDENTITY, ROLLOUT, ROLLOUT_ANNOTATIONS};

/// The namespaces in which a control plane usually runs. A policy in such a namespace applies to the whole mesh, like a policy in the REST
/// API.
const SYSTEM: [&str; 2] = ["ursa-system", "kuma-system"];
const API_VERSION: &str = "kuma.io/v1alpha1";
/// The top-level fields of an object. Kuma's older kinds name their mesh in the field `mesh`.
const FIELDS: [&str; 6] = ["apiVersion", "kind", "metadata", "spec", "status", "mesh"];

/// An object in the form of the REST API.
pub(super) struct Converted {
    pub resource: Map<String, Value>,
    /// The annotations that ask for a rollout. The REST API has no annotations.
    pub rollout: BTreeMap<String, String>,
}

/// Names the mistake in a document that seems to be a Kubernetes object, but lacks `apiVersion` or `kind` in this spelling.
pub(super) fn misspelt_type(document: &Map<String, Value>) -> Option<String> {
    let written = |field: &str| document.keys().find(|key| key.eq_ignore_ascii_case(field));
    written("apiVersion").or(written("metadata"))?;
    let missing = ["apiVersion", "kind"].into_iter().find(|field| !document.contains_key(*field))?;
    Some(match written(missing) {
        Some(key) => format!("`{key}`: unknown field; write `{missing}`"),
        None => format!("`{missing}` is missing in this Kubernetes object"),
    })
}

/// Converts a Kubernetes object into the equivalent REST API resource.
///
/// # Errors
/// Fails if the object is not in the API group `kuma.io`, or has a field or an annotation of Ursa that would be lost. Also fails if the
/// object has a namespace that is not in `SYSTEM`: Kubernetes limits such an object to its namespace, but the converted resource would
/// apply to the whole mesh.
pub(super) fn to_resource(mut object: Map<String, Value>) -> Result<Converted> {
    if object
        .get("type")
        .is_some_and(|own| own == "system.kuma.io/secret" || own == "system.kuma.io/global-secret")
    {
        return Err(Error::usage(format!(
            "this is a Secret of Kubernetes: apply it with kubectl, or write `type: Secret` with `data`; {MIGRATE_HINT}"
        )));
    }
    if let Some(version) = object.get("apiVersion").filter(|version| *version != API_VERSION) {
        return Err(Error::usage(format!(
            "apiVersion {version} is not supported: ursactl reads only `{API_VERSION}`; apply other objects with kubectl"
        )));
    }
    check_fields(&object, "", &FIELDS)?;
    let mut metadata = take_map(&mut object, "", "metadata")?;
    check_fields(&metadata, "metadata.", &METADATA)?;
    let is_for_mesh = |namespace: &Value| namespace.is_null() || namespace == "" || SYSTEM.iter().any(|system| namespace == system);
    if let Some(namespace) = metadata.get("namespace").filter(|namespace| !is_for_mesh(namespace)) {
        return Err(Error::usage(format!(
            "this object is for namespace {namespace}, but here it would apply to the whole mesh: apply it with kubectl, or remove its namespace. If it is for Kuma 2, convert it with `ursactl migrate`"
        )));
    }
    let rollout = rollout(take_map(&mut metadata, "metadata.", "annotations")?)?;
    let labels = take_map(&mut metadata, "metadata.", "labels")?;
    if let Some(label) = labels.keys().find(|label| label.starts_with(ROLLOUT)) {
        return Err(Error::usage(format!("`{label}` is an annotation: move it to metadata.annotations")));
    }
    object.remove("apiVersion");
    let kind = object.remove("kind").unwrap_or_default();
    let known = kind.as_str().and_then(|kind| kind.parse::<Kind>().ok());
    // In the REST API, the older, Protobuf-based resource kinds have their fields at the top level, not under `spec`.
    if known.is_some_and(|kind| kind.descriptor().encoding != SpecEncoding::Json) {
        let spec = take_map(&mut object, "", "spec")?;
        if let Some(key) = spec.keys().find(|key| IDENTITY.iter().any(|known| known.eq_ignore_ascii_case(key))) {
            return Err(Error::usage(format!(
                "`spec.{key}`: unknown field; the name and the labels belong in metadata"
            )));
        }
        object.extend(spec);
    }
    if let Some(mesh) = labels.get(labels::MESH) {
        object.entry("mesh").or_insert_with(|| mesh.clone());
    }
    if !labels.is_empty() {
        object.insert("labels".to_owned(), labels.into());
    }
    object.insert("type".to_owned(), kind);
    object.insert("name".to_owned(), metadata.remove("name").unwrap_or_default());
    Ok(Converted { resource: object, rollout })
}

/// Refuses a field of `map` that is not `known`. `at` is the path of the map, for the message.
fn check_fields(map: &Map<String, Value>, at: &str, known: &[&str]) -> Result<()> {
    let Some(key) = map.keys().find(|key| !known.contains(&key.as_str())) else {
        return Ok(());
    };
    let advice = match key.as_str() {
        "mesh" | labels::MESH => format!("name the mesh in metadata.labels, as `{}: NAME`", labels::MESH),
        key if METADATA.contains(&key) => "indent it, so that it is in metadata".to_owned(),
        key if key.contains('/') => "indent it, so that it is in metadata.labels or metadata.annotations".to_owned(),
        key => unknown_field(key, known),
    };
    Err(Error::usage(format!("`{at}{key}`: {advice}")))
}

/// Removes a field that must be a map, if it has a value. `at` is the path of `from`, for the message.
fn take_map(from: &mut Map<String, Value>, at: &str, field: &str) -> Result<Map<String, Value>> {
    match from.remove(field) {
        None | Some(Value::Null) => Ok(Map::new()),
        Some(Value::Object(map)) => Ok(map),
        Some(_) => Err(Error::usage(format!("`{at}{field}` must have lines of the form `key: value`"))),
    }
}

/// Returns the annotations that ask for a rollout. Refuses the other annotations of Ursa and Kuma, and skips those of other programs. It
/// also skips the display name, which the control plane computes.
fn rollout(annotations: Map<String, Value>) -> Result<BTreeMap<String, String>> {
    let known = ROLLOUT_ANNOTATIONS.map(|(annotation, _)| annotation);
    let mut rollout = BTreeMap::new();
    for (key, value) in annotations {
        let domain = format!(".{}", key.split('/').next().unwrap_or_default().to_lowercase());
        let is_ours = domain.ends_with(".ursa.io") || domain.ends_with(".kuma.io");
        if known.contains(&key.as_str()) {
            rollout.insert(key, value.as_str().map_or_else(|| value.to_string(), str::to_owned));
        } else if is_ours && key != labels::DISPLAY_NAME {
            let advice = match key.to_lowercase().starts_with("ursa.io/roll") {
                true => format!("use one of {}", known.join(", ")),
                false => "if it is a label, move it to metadata.labels; otherwise remove it".to_owned(),
            };
            return Err(Error::usage(format!("the annotation `{key}` would have no effect: {advice}")));
        }
    }
    Ok(rollout)
}
