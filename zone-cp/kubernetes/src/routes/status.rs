//! Conditions, and the `status.parents` of a route.
//! Source: Gateway API, `RouteStatus` in `apis/v1/shared_types.go`.

use k8s_openapi::{
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
    jiff::Timestamp,
};
use kube::api::DynamicObject;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::rules::UNSUPPORTED;
use crate::gateway_api::{self, List, Reference};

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

/// The status of an object that has only conditions.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Status {
    pub(crate) conditions: Vec<Condition>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RouteStatus {
    parents: List<ParentStatus>,
}

/// An entry of a route's `status.parents`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ParentStatus {
    /// The reference as the user wrote it.
    parent_ref: Value,
    controller_name: String,
    conditions: Vec<Condition>,
}

/// Returns the current time in whole seconds, as a condition stores it.
pub(crate) fn now() -> Time {
    Time(Timestamp::from_second(Timestamp::now().as_second()).unwrap_or_default())
}

/// Returns the start of a year.
#[cfg(test)]
pub(crate) fn year(year: u16) -> Time {
    Time(format!("{year}-01-01T00:00:00Z").parse().unwrap())
}

/// Builds the status conditions of a Kubernetes object, or of one entry in its status.
pub(crate) struct Conditions<'a> {
    pub(crate) object: &'a DynamicObject,
    /// The conditions that the status has now. If a condition's `status` does not change, its `lastTransitionTime` is copied from here.
    pub(crate) before: &'a [Condition],
    pub(crate) now: &'a Time,
}

impl Conditions<'_> {
    pub(crate) fn stated(&self, kind: &str, holds: bool, reason: &str, message: &str) -> Condition {
        let status = if holds { "True" } else { "False" };
        let same = self.before.iter().find(|old| old.type_ == kind && old.status == status);
        Condition {
            type_: kind.into(),
            status: status.into(),
            reason: reason.into(),
            message: message.into(),
            observed_generation: Some(self.object.metadata.generation.unwrap_or_default()),
            last_transition_time: same.map_or(self.now, |old| &old.last_transition_time).clone(),
        }
    }

    /// Builds a condition. If the condition is true, its `reason` field repeats its `type`.
    pub(crate) fn of(&self, kind: &str, result: Result<&str, &ConditionFailure>) -> Condition {
        match result {
            Ok(message) => self.stated(kind, true, kind, message),
            Err(ConditionFailure(reason, message)) => self.stated(kind, false, reason, message),
        }
    }
}

/// Returns the desired `status.parents`, or `None` if it is current. Entries of other controllers stay as they wrote them.
pub(crate) fn parents(route: &DynamicObject, controller: &str, parents: &[Parent], now: &Time) -> Option<Value> {
    let RouteStatus { parents: before } = gateway_api::status(route);
    let entry = |parent: &Parent| {
        let mut ours = before.readable().filter(|known| known.controller_name == controller);
        let known = ours.find(|known| known.parent_ref == parent.reference);
        let conditions = Conditions {
            object: route,
            before: known.map_or(&[], |known| &known.conditions),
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
        json!(ParentStatus {
            parent_ref: parent.reference.clone(),
            controller_name: controller.into(),
            conditions: all
        })
    };
    let wanted: Vec<Value> = parents.iter().map(entry).collect();
    let written = before.0.into_iter().map(|parent| parent.written);
    let (ours, others): (Vec<Value>, Vec<Value>) = written.partition(|parent| parent["controllerName"] == controller);
    // Compare only this controller's entries, not their position in the list. Otherwise each controller would keep moving its entries to
    // the end.
    (wanted != ours).then(|| others.into_iter().chain(wanted).collect())
}
