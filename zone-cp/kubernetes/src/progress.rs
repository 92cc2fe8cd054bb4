//! The status that says whether a user's object is in effect, in the form that `kubectl wait` and kstatus read. Flux uses kstatus to wait for objects.
//!
//! Ursa's CRDs have no status subresource, because the status of some kinds is a part of the resource. So writing the status also increases
//! `metadata.generation`, and `observedGeneration` is set to the generation that the object will have after the write. Sources:
//! <https://github.com/kubernetes-sigs/cli-utils/blob/master/pkg/kstatus/README.md>; Kubernetes, `PrepareForUpdate` in
//! `staging/src/k8s.io/apiextensions-apiserver/pkg/registry/customresource/strategy.go`.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{
    Api, Client, Error, ResourceExt,
    api::{DynamicObject, Patch, PatchParams},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tracing::warn;
use ursa_api::in_effect::PropagationStatus;
use ursa_model::{Kind, labels::EFFECT};
use ursa_runtime::error::ErrorChain;

use super::{
    gateway_api::status,
    objects,
    routes::status::{Conditions, now},
};

/// Maximum length of a condition's message, in characters.
const MAX_MESSAGE: usize = 4096;
/// The reason of an object whose proxies refuse their configuration.
pub(super) const PROXIES_REFUSE: &str = "ProxiesRefuse";

/// Whether a user's object is in effect, still being applied, or stalled. The strings are a machine-readable reason and a message for people.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Progress {
    Ready {
        message: String,
        /// The parts of the object that have no effect.
        warnings: Vec<String>,
        /// Number of proxies that a policy selects. `None` for other kinds, and if it is not known.
        proxies: Option<usize>,
        /// The zones that have not confirmed that they received this global object. `None` if the object is not global.
        missing_in: Option<Vec<String>>,
    },
    /// The object is still being applied. It will become ready or stalled without any user action.
    Reconciling(&'static str, String),
    /// The object needs a person's action.
    Stalled(&'static str, String),
}

/// The status fields that record which content of a Kubernetes object the zone has sent to the global control plane, and its rollout.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Submission {
    /// The hash of the content that the global control plane last accepted.
    pub(super) content_hash: Option<String>,
    /// Name of the rollout that delivers the accepted content. It is cleared when the rollout has succeeded.
    pub(super) rollout: Option<String>,
    /// Set once the proxies run the accepted content.
    pub(super) in_effect: Option<Confirmation>,
}

/// The answer of the global control plane that the proxies run a revision of an object.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Confirmation {
    pub(super) revision: u64,
    /// Number of zones that did not have the revision at that time. When the number changes, the zone asks again.
    pub(super) missing_zones: usize,
    pub(super) message: String,
}

/// The status fields that say how far an object is.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    observed_generation: Option<i64>,
    conditions: Vec<Condition>,
    proxies: Option<usize>,
    #[serde(flatten)]
    submission: Submission,
}

impl Submission {
    pub(super) fn of(object: &DynamicObject) -> Self {
        status(object)
    }
}

impl Progress {
    /// Returns the sentence for an object that its proxies run, or the status of an object that some proxy does not run.
    pub(super) fn of_proxies(answer: &PropagationStatus) -> Result<String, Self> {
        let message = [vec![answer.summary()], answer.problems(), answer.doubts()].concat().join("; ");
        match (answer.is_late(), answer.is_pending()) {
            (false, _) => Ok(message),
            (true, true) => Err(Self::Reconciling("WaitingForProxies", message)),
            (true, false) => Err(Self::Stalled(PROXIES_REFUSE, message)),
        }
    }

    pub(super) fn is_reconciling(&self) -> bool {
        matches!(self, Self::Reconciling(..))
    }

    fn conditions(&self, object: &DynamicObject, before: &[Condition], now: &Time) -> Vec<Condition> {
        let conditions = Conditions { object, before, now };
        let stated = |kind, holds, reason, message: &str| {
            conditions.stated(kind, holds, reason, &String::from_iter(message.chars().take(MAX_MESSAGE)))
        };
        match self {
            Self::Reconciling(reason, message) => vec![
                stated("Ready", false, reason, message),
                stated("Reconciling", true, reason, message),
            ],
            Self::Stalled(reason, message) => vec![stated("Ready", false, reason, message), stated("Stalled", true, reason, message)],
            Self::Ready {
                message,
                warnings,
                proxies,
                missing_in,
            } => {
                let everywhere = missing_in.as_ref().map(|zones| match zones.is_empty() {
                    true => stated("InAllZones", true, "Applied", ""),
                    false => {
                        let message = format!("These zones are offline, or do not report what they have: {}", zones.join(", "));
                        stated("InAllZones", false, "ZonesUnknown", &message)
                    }
                });
                let is_shadow = object.labels().get(EFFECT).is_some_and(|effect| effect == "shadow");
                let effective = match *proxies {
                    _ if !warnings.is_empty() => Some(stated("Effective", false, "Warnings", &warnings.join("\n"))),
                    None => is_shadow.then(|| stated("Effective", false, "Shadow", "It has the label kuma.io/effect: shadow")),
                    Some(0) => Some(stated("Effective", false, "NoProxies", "It selects no proxy")),
                    Some(1) => Some(stated("Effective", true, "SelectsProxies", "It selects 1 proxy")),
                    Some(count) => Some(stated("Effective", true, "SelectsProxies", &format!("It selects {count} proxies"))),
                };
                [Some(stated("Ready", true, "Applied", message)), everywhere, effective]
                    .into_iter()
                    .flatten()
                    .collect()
            }
        }
    }

    /// Returns the merge patch that gives an object this status, or `None` if the object already has it.
    fn patch(&self, object: &DynamicObject, submission: &Submission, now: &Time) -> Option<Value> {
        let before = status::<Status>(object).conditions;
        let mut conditions = self.conditions(object, &before, now);
        let proxies = if let Self::Ready { proxies, .. } = self { *proxies } else { None };
        if is_current(object) && counted_proxies(object) == proxies && before == conditions && Submission::of(object) == *submission {
            return None;
        }
        let next = Some(object.metadata.generation.unwrap_or_default() + 1);
        conditions.iter_mut().for_each(|condition| condition.observed_generation = next);
        let status = Status {
            observed_generation: next,
            conditions,
            proxies,
            submission: submission.clone(),
        };
        Some(json!({"metadata": {"resourceVersion": object.resource_version()}, "status": status}))
    }

    /// Writes the status if it has changed. Returns `false` if the caller must retry.
    pub(super) async fn write(
        &self,
        client: &Client,
        group: objects::Group,
        kind: Kind,
        object: &DynamicObject,
        submission: &Submission,
    ) -> bool {
        let Some(patch) = self.patch(object, submission, &now()) else {
            return true;
        };
        let api: Api<DynamicObject> = match object.namespace() {
            Some(namespace) => Api::namespaced_with(client.clone(), &namespace, &group.resource(kind)),
            None => Api::all_with(client.clone(), &group.resource(kind)),
        };
        match api.patch(&object.name_any(), &PatchParams::default(), &Patch::Merge(&patch)).await {
            Ok(_) => true,
            Err(Error::Api(status)) if status.is_conflict() || status.is_not_found() => false,
            Err(error) => {
                warn!(%kind, name = object.name_any(), error = %ErrorChain(&error), "a status could not be written: trying again");
                false
            }
        }
    }
}

/// Whether the object's status was written for the object's current generation.
pub(super) fn is_current(object: &DynamicObject) -> bool {
    status::<Status>(object).observed_generation == object.metadata.generation
}

/// Whether the object's status was written for its current generation, and says that the object is ready or has stalled.
pub(super) fn has_settled(object: &DynamicObject) -> bool {
    let Status { conditions, .. } = status(object);
    is_current(object) && conditions.iter().all(|condition| condition.type_ != "Reconciling")
}

/// Returns a condition of an object, if it was written for the object's current generation.
pub(super) fn condition(object: &DynamicObject, kind: &str) -> Option<Condition> {
    let Status { conditions, .. } = status(object);
    conditions
        .into_iter()
        .find(|condition| condition.type_ == kind && is_current(object))
}

/// Returns the number of proxies in an object's status.
pub(super) fn counted_proxies(object: &DynamicObject) -> Option<usize> {
    status::<Status>(object).proxies
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routes::status::year;

    #[test]
    fn observed_generation_accounts_for_the_status_write_itself() {
        let mut object = DynamicObject::new("slow", &objects::Group::Usual.resource(Kind::MeshTimeout))
            .data(json!({"status": {"observedGeneration": -1}}));
        object.metadata.generation = Some(1);
        let (stalled, none) = (Progress::Stalled("Invalid", "why".into()), Submission::default());
        assert!(!has_settled(&object));
        object.data["status"] = stalled.patch(&object, &none, &year(2026)).unwrap()["status"].clone();
        object.metadata.generation = Some(2);
        assert!(has_settled(&object));
        assert_eq!(stalled.patch(&object, &none, &year(2027)), None);
        object.metadata.generation = Some(3);
        assert_eq!(
            stalled.patch(&object, &none, &year(2027)).unwrap()["status"]["conditions"][1]["lastTransitionTime"],
            "2026-01-01T00:00:00Z"
        );
    }
}
