//! Conditions, and the `status.parents` of a route.
//! Source: Gateway API, `RouteStatus` in `apis/v1/shared_types.go`.

use kube::api::DynamicObject;
use serde_json::{Value, json};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use super::rules::UNSUPPORTED;
use crate::gateway_api::{List, Reference};

/// Why a condition is false: a `reason` value that the Gateway API defines, and a message for the user.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ConditionFailure(pub(crate) &'static str, pub(crate) String);

/// A service or a gateway that a route names as its parent, with the result of attaching the route.
#[derive(Debug)]
pub(crate) struct Parent {
    /// The route's reference to this parent.
    pub(crate) reference: Value,
    /// Whether the route is attached. The text in `Ok` names the fields that have no effect.
    pub(crate) accepted: Result<String, ConditionFailure>,
    pub(crate) resolved: Result<(), ConditionFailure>,
    /// The message about invalid rules. It appears in the status only if the route is accepted.
    pub(crate) partially_invalid: Option<String>,
}

impl Parent {
    /// Returns a rejected parent entry for each of a route's `parentRefs` that cannot be parsed.
    pub(crate) fn unreadable(references: &List<Reference>) -> Vec<Self> {
        let refused = |(written, why): (&Value, String)| Self {
            // The schema of the status requires a reference with a name.
            reference: if written["name"].is_string() {
                written.clone()
            } else {
                json!({"name": "unknown"})
            },
            accepted: Err(ConditionFailure(UNSUPPORTED, why.clone())),
            resolved: Err(ConditionFailure(UNSUPPORTED, why)),
            partially_invalid: None,
        };
        references.unreadable("spec.parentRefs").map(refused).collect()
    }
}

/// Returns the current time in the format of conditions.
pub(crate) fn now() -> String {
    let now = OffsetDateTime::now_utc()
        .replace_nanosecond(0)
        .unwrap_or(OffsetDateTime::UNIX_EPOCH);
    now.format(&Rfc3339).unwrap_or_default()
}

/// Builds the status conditions of a Kubernetes object, or of one entry in its status.
pub(crate) struct Conditions<'a> {
    pub(crate) object: &'a DynamicObject,
    /// The conditions that the status has now. If a condition's `status` does not change, its `lastTransitionTime` is copied from here.
    pub(crate) before: &'a Value,
    pub(crate) now: &'a str,
}

impl Conditions<'_> {
    pub(crate) fn stated(&self, kind: &str, holds: bool, reason: &str, message: &str) -> Value {
        let status = if holds { "True" } else { "False" };
        let mut before = self.before.as_array().into_iter().flatten();
        let same = before.find(|old| old["type"] == kind && old["status"] == status);
        let since = same.and_then(|old| old["lastTransitionTime"].as_str()).unwrap_or(self.now);
        let generation = self.object.metadata.generation.unwrap_or_default();
        json!({"type": kind, "status": status, "reason": reason, "message": message, "observedGeneration": generation, "lastTransitionTime": since})
    }

    /// Builds a condition. If the condition is true, its `reason` field repeats its `type`.
    pub(crate) fn of(&self, kind: &str, result: Result<&str, &ConditionFailure>) -> Value {
        match result {
            Ok(message) => self.stated(kind, true, kind, message),
            Err(ConditionFailure(reason, message)) => self.stated(kind, false, reason, message),
        }
    }
}

/// Returns the desired `status.parents`, or `None` if it is current. Entries of other controllers stay.
pub(crate) fn parents(route: &DynamicObject, controller: &str, parents: &[Parent], now: &str) -> Option<Value> {
    let before = route.data["status"]["parents"].as_array().into_iter().flatten().cloned();
    let (ours, others): (Vec<Value>, Vec<Value>) = before.partition(|parent| parent["controllerName"] == controller);
    let entry = |parent: &Parent| {
        let known = ours.iter().find(|known| known["parentRef"] == parent.reference);
        let conditions = Conditions {
            object: route,
            before: known.map_or(&Value::Null, |known| &known["conditions"]),
            now,
        };
        let mut all = vec![
            conditions.of("Accepted", parent.accepted.as_deref()),
            conditions.of("ResolvedRefs", parent.resolved.as_ref().map(|()| "")),
        ];
        // The Gateway API allows the condition `PartiallyInvalid` only with the status `True`, so omit it otherwise.
        if let (Ok(_), Some(message)) = (&parent.accepted, &parent.partially_invalid) {
            all.push(conditions.stated("PartiallyInvalid", true, UNSUPPORTED, message));
        }
        json!({"parentRef": parent.reference, "controllerName": controller, "conditions": all})
    };
    let wanted: Vec<Value> = parents.iter().map(entry).collect();
    // Compare only this controller's entries, not their position in the list. Otherwise each controller would keep moving its entries to
    // the end.
    (wanted != ours).then(|| others.into_iter().chain(wanted).collect())
}
