//! Reads a global object: the resource that it describes, and how a change of it is rolled out. This module does no I/O.

use std::collections::BTreeSet;

use kube::{ResourceExt, api::DynamicObject};
use serde_json::{Map, Value, json};
use ursa_model::{
    FieldViolations, Kind, Labels, ResourceKey,
    duration::GoDuration,
    hash::hashed,
    kind::{
        SpecEncoding,
        rollout::{RolloutGate, can_change},
    },
    labels, ownership,
};

use crate::{
    objects::{self, Installation, in_spec, wrong},
    progress::Submission,
};

/// Annotation that lists the groups of zones (waves) to which a change is rolled out in turn, such as `east; rest`. Its name is also the
/// prefix of the other rollout annotations.
pub(crate) const ROLLOUT: &str = "ursa.io/rollout";
/// Labels that describe the object, not its resource. They are not sent to the global control plane, and not compared.
const OF_OBJECT: [&str; 2] = [labels::K8S_NAMESPACE, ownership::SCOPE];

/// The resource that a global object describes.
#[derive(Clone, Debug)]
pub(crate) struct Desired {
    pub(super) key: ResourceKey,
    /// The user's labels.
    pub(super) labels: Labels,
    pub(super) spec: Value,
    /// The fields of a request that starts a rollout. With `None`, a change goes to all zones at once.
    pub(super) rollout: Option<Map<String, Value>>,
    pub(super) submission: Submission,
}

/// Returns the labels that a user set, without those that control planes compute.
pub(super) fn chosen(labels: &Labels) -> Labels {
    let chosen = labels
        .iter()
        .filter(|(key, _)| !labels::table::is_computed(key) && !OF_OBJECT.contains(&key.as_str()) && !ownership::is_label(key));
    chosen.map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Builds a resource in the form of the REST API.
pub(super) fn document(key: &ResourceKey, labels: &Labels, spec: &Value) -> Value {
    let mut document = match key.kind().descriptor().encoding {
        SpecEncoding::Proto(_) if spec.is_object() => spec.clone(),
        _ => json!({"spec": spec}),
    };
    (document["type"], document["name"], document["labels"]) = (key.kind().name().into(), key.name().into(), json!(labels));
    if !key.mesh().is_empty() {
        document["mesh"] = key.mesh().into();
    }
    document
}

/// Returns the key of the resource at the global control plane. Its name has no namespace.
pub(super) fn key(kind: Kind, object: &DynamicObject) -> Result<ResourceKey, FieldViolations> {
    ResourceKey::new(kind, objects::mesh(kind, object), &object.name_any()).map_err(|why| wrong("metadata.name", &why.to_string()))
}

fn rollout(kind: Kind, object: &DynamicObject) -> Result<Option<Map<String, Value>>, FieldViolations> {
    let mut fields = Map::new();
    for (name, text) in object.annotations() {
        let Some(setting) = name.strip_prefix(ROLLOUT) else { continue };
        let gates = || {
            text.split(',')
                .map(|gate| serde_json::from_value::<RolloutGate>(gate.trim().to_ascii_lowercase().into()).ok())
        };
        let field = match setting {
            _ if !can_change(kind) => Err(format!("a rollout cannot change a {kind}: remove the annotation")),
            "" if text.trim().is_empty() => Err("must name the waves, such as \"east; rest\"".into()),
            _ if !object.annotations().contains_key(ROLLOUT) => Err(format!("needs the annotation {ROLLOUT}")),
            "" => Ok(("waves", json!(text))),
            "-bake" => text
                .parse::<GoDuration>()
                .map(|time| ("bake", json!(time)))
                .map_err(|_| "must be a duration such as 5m".into()),
            "-min-calls" => text
                .parse::<u64>()
                .map(|calls| ("minCalls", json!(calls)))
                .map_err(|_| "must be a number".into()),
            "-ignore" => gates()
                .collect::<Option<BTreeSet<RolloutGate>>>()
                .map(|gates| ("ignore", json!(gates)))
                .ok_or_else(|| "must list some of failed, refused, slow, volume, config, proxies".into()),
            _ => Err(format!(
                "is unknown: use {ROLLOUT}, {ROLLOUT}-bake, {ROLLOUT}-min-calls or {ROLLOUT}-ignore"
            )),
        };
        let (field, value) = field.map_err(|why: String| wrong(&format!("metadata.annotations[\"{name}\"]"), &why))?;
        fields.insert(field.to_owned(), value);
    }
    Ok(Some(fields).filter(|fields| !fields.is_empty()))
}

impl Desired {
    /// Reads an object that has the label `ursa.io/scope: global`.
    ///
    /// # Errors
    /// Lists the object's invalid fields.
    pub(crate) fn read(kind: Kind, object: &DynamicObject, place: &Installation) -> Result<Self, FieldViolations> {
        objects::check_scope(kind, object, place)?;
        let spec = object.data.get("spec").cloned().unwrap_or_else(|| json!({}));
        let spec = kind.written(&spec).map_err(in_spec)?.spec;
        objects::validate(kind, object, &spec).defects.into_result()?;
        Ok(Self {
            key: key(kind, object)?,
            labels: chosen(object.labels()),
            spec,
            rollout: rollout(kind, object)?,
            submission: Submission::of(object),
        })
    }

    /// Hashes the object's content together with `history`, an ID that changes when the global control plane is restored from a backup. The
    /// zone sends the object to the global control plane again whenever this hash changes.
    pub(super) fn hash(&self, history: &str) -> String {
        let content = json!([self.labels, self.spec, self.rollout]).to_string();
        hashed(history, "", &[&content]).trim_start_matches('-').to_owned()
    }

    /// Whether a resource has the object's content.
    pub(super) fn equals(&self, labels: &Labels, spec: &Value) -> bool {
        let mut labels = chosen(labels);
        // Ignore these labels unless the object sets them, because the global control plane adds them to a Mesh, or keeps them.
        labels.retain(|key, _| !ursa_model::labels::table::stays(Kind::Mesh, key) || self.labels.contains_key(key));
        *spec == self.spec && labels == self.labels
    }

    /// Whether replacing a resource with this object can affect traffic. Only the spec and the `kuma.io/` and `ursa.io/` labels count,
    /// except `ursa.io/set`.
    pub(super) fn changes_calls(&self, labels: &Labels, spec: &Value) -> bool {
        let of_mesh = |labels: &Labels| {
            let mut labels = chosen(labels);
            labels.retain(|key, _| key.starts_with("kuma.io/") || key.starts_with("ursa.io/") && key != "ursa.io/set");
            labels
        };
        *spec != self.spec || of_mesh(labels) != of_mesh(&self.labels)
    }
}
