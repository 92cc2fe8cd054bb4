//! Checks a user's object for parts that look like a limit, and limit nothing ([`ursa_backend::validation::widening`]).
//!
//! No webhook sees a field without a value, because the API server removes it. `kubectl apply` keeps it in an annotation. Source:
//! Kubernetes, `PruneNonNullableNullsWithoutDefaults` in apiextensions-apiserver, and `pruneNullsFromMap` in kubectl's `apply.go`.

use kube::{ResourceExt, api::DynamicObject};
use serde_json::Value;
use ursa_backend::validation::widening::{ScopeWidenings, empty_fields, zone_label};
use ursa_model::{Kind, labels::ZONE};

use crate::objects::{self, Installation};

const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Checks a write that replaces `old`, or that creates the object.
pub(super) fn find(kind: Kind, new: &DynamicObject, old: Option<&DynamicObject>, place: &Installation) -> ScopeWidenings {
    if objects::is_copy(kind, new, place) {
        return ScopeWidenings::default();
    }
    let mut spec = new.data.get("spec").cloned().unwrap_or_default();
    // An annotation that this write leaves as it is describes an earlier write.
    if let Some(applied) = new.annotations().get(LAST_APPLIED)
        && old.and_then(|old| old.annotations().get(LAST_APPLIED)) != Some(applied)
        && let Ok(applied) = serde_json::from_str::<Value>(applied)
    {
        restore_nulls(&mut spec, &applied["spec"]);
    }
    let has_same_spec = old.is_some_and(|old| old.data.get("spec") == new.data.get("spec"));
    let mut found = empty_fields(kind, &spec, "spec").tolerated_if(has_same_spec);

    let here = (!objects::is_global(new)).then_some(place.zone.as_str());
    let has_same_zone = old.is_some_and(|old| old.labels().get(ZONE) == new.labels().get(ZONE));
    let ScopeWidenings { refused, warnings } = zone_label(kind, new.labels(), here).tolerated_if(has_same_zone);
    for one in refused.0 {
        found.refused.add(format!("metadata.{}", one.field), one.reason);
    }
    found.warnings.extend(warnings.iter().map(|warning| format!("metadata.{warning}")));
    found
}

/// Adds the fields to `spec` that it lacks, and that have no value in `applied`.
fn restore_nulls(spec: &mut Value, applied: &Value) {
    match (spec, applied) {
        (Value::Object(fields), Value::Object(applied)) => {
            for (name, value) in applied {
                if let Some(field) = fields.get_mut(name) {
                    restore_nulls(field, value);
                } else if value.is_null() {
                    fields.insert(name.clone(), Value::Null);
                }
            }
        }
        (Value::Array(items), Value::Array(applied)) if items.len() == applied.len() => {
            items
                .iter_mut()
                .zip(applied)
                .for_each(|(item, applied)| restore_nulls(item, applied));
        }
        _ => {}
    }
}
