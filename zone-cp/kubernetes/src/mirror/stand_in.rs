//! Stands in for a denial or a MeshJWT that has never been valid, so that the ports which it selects refuse everybody. The API server
//! accepts such an object while the webhook is unreachable. This module does no I/O.
//!
//! The stand-in is a policy that cannot be read, which closes its ports (`ursa_policy::ParsedPolicy`). It stays in this zone.
//! Invariant: it selects no proxy that a valid policy in the object's namespace could not select.

use kube::{ResourceExt, api::DynamicObject};
use serde_json::{Value, json};
use ursa_model::{
    Kind, Resource,
    labels::{EFFECT, KDS_SYNC, MESH},
};

use crate::objects::{self, ClusterResource, Installation};

/// The `rules` of a stand-in. A valid policy has a list there.
const RULES: &str = "The Kubernetes object is invalid, so the ports that it selects refuse everybody";

/// Whether a stored resource is a stand-in.
pub(super) fn is_stand_in(stored: &Resource) -> bool {
    stored.spec.value()["rules"] == RULES
}

/// Whether the invalid spec of a MeshTrafficPermission only allows calls. An unknown field may be a misspelt `deny`.
fn only_allows(spec: &Value) -> bool {
    let has_only = |value: &Value, known: &[&str]| {
        value
            .as_object()
            .is_some_and(|all| all.keys().all(|key| known.contains(&key.as_str())))
    };
    let all = |list: &Value, allows: &dyn Fn(&Value) -> bool| list.is_null() || list.as_array().is_some_and(|list| list.iter().all(allows));
    let rule_allows = |rule: &Value| has_only(rule, &["default"]) && has_only(&rule["default"], &["allow", "allowWithShadowDeny"]);
    // `from` is the form of Kuma 2.
    let item_allows = |item: &Value| matches!(item["default"]["action"].as_str(), Some("Allow" | "AllowWithShadowDeny"));
    spec.is_null()
        || (has_only(spec, &["targetRef", "rules", "from"]) && all(&spec["rules"], &rule_allows) && all(&spec["from"], &item_allows))
}

/// Returns the stand-in for an invalid object, or `None` if the object protects nothing in this zone. If its `targetRef` is invalid too,
/// the stand-in selects all that the object could select.
pub(super) fn of(kind: Kind, object: &DynamicObject, place: &Installation) -> Option<ClusterResource> {
    let spec = &object.data["spec"];
    let rules = match kind {
        _ if objects::is_global(object) || objects::is_copy(kind, object, place) => return None,
        Kind::MeshJWT => json!([{"default": {"providers": []}}]),
        Kind::MeshTrafficPermission if !only_allows(spec) => json!([{"default": {"deny": [{"method": "GET"}]}}]),
        _ => return None,
    };
    // Read a valid object in its place, to get the labels that limit a policy to its namespace.
    let read = |spec: Value| {
        let mut valid = object.clone();
        valid.labels_mut().retain(|key, _| key == MESH || key == EFFECT);
        valid.data.as_object_mut()?.remove("status");
        valid.data.as_object_mut()?.insert("spec".to_owned(), spec);
        objects::read(kind, &valid, place).ok().flatten()
    };
    let mut resource = read(json!({"targetRef": spec["targetRef"], "rules": rules})).or_else(|| read(json!({"rules": rules})))?;
    resource.put.spec.as_object_mut()?.insert("rules".to_owned(), RULES.into());
    resource.put.labels.insert(KDS_SYNC.to_owned(), "disabled".to_owned());
    Some(resource)
}
