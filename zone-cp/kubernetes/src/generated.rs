//! Adds labels to the resources that are generated from Kubernetes objects, and stores them. If the store rejects a resource, this module
//! reports the error. Without that report, the failing write would be retried forever, and nobody would notice.

use std::{collections::BTreeMap, sync::Arc};

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use serde::Serialize;
use tracing::warn;
use ursa_model::{
    Kind, Labels, Resource, ResourceKey, Timestamp, application,
    labels::{self, K8S_CONTROLLER, WritingControlPlane, computed, is_label_value},
    validate::FieldViolations,
};
use ursa_plane::ControlPlane;
use ursa_state::{
    Changeset, PutOp, RequestId, StoreView, WriteOp, WriteOpResult, WritePrecondition,
    events::{EventReason, EventRecorder, NewEvent},
    pieces,
};

use super::{inject::INJECTION, objects::Installation};

/// Maximum size of a changeset in bytes.
const MAX_ENTRY: usize = 2 * 1024 * 1024;
/// Maximum length of a label's value.
const MAX_LABEL: usize = 63;
/// The label that the webhook gives the Pod of a Job which somebody has started by hand from a CronJob.
pub(super) const CRON_JOB: &str = "ursa.io/cron-job";

/// A generated resource, or its key and the reason why it is invalid.
pub(super) type Translation = Result<PutOp, (ResourceKey, Invalid)>;

/// Why a Kubernetes object cannot become a resource.
#[derive(Debug, thiserror::Error)]
pub(super) enum Invalid {
    #[error(transparent)]
    Spec(#[from] FieldViolations),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("its tags do not fit into a certificate in Kuma's form ({0}): give it fewer labels or ports")]
    Tags(String),
    #[error("annotation {annotation} of Service {service} must be host:port")]
    Address { annotation: &'static str, service: String },
}

/// Validates a spec, and builds the write of a resource that is deleted with its mesh.
pub(super) fn put(key: ResourceKey, labels: Labels, spec: &impl Serialize) -> Translation {
    let canonical = || -> Result<_, Invalid> { Ok((key.kind().descriptor().canonical)(serde_json::to_value(spec)?)?) };
    match canonical() {
        Ok(spec) => Ok(PutOp {
            labels,
            spec,
            status: None,
            owner: ResourceKey::mesh_itself(key.mesh()).ok(),
            expect: WritePrecondition::Any,
            key,
        }),
        Err(why) => Err((key, why)),
    }
}

/// Returns the labels of a resource that is generated from a namespaced object.
pub(super) fn labels_of(
    kind: Kind,
    mesh: &str,
    name: &str,
    namespace: &str,
    own: &Labels,
    more: &[(&str, &str)],
    place: &Installation,
) -> Labels {
    let mut given: Labels = own
        .iter()
        .filter(|(_, value)| is_label_value(value))
        .map(|(k, v)| (k.clone(), v.clone()))
        .collect();
    given.remove(INJECTION);
    given.remove(labels::STAND_IN);
    given.remove(ursa_model::kuma_tags::LABEL);
    given.remove(ursa_model::ownership::SCOPE);
    let fixed = [
        (labels::MESH, mesh),
        (labels::ENV, "kubernetes"),
        (labels::ZONE, &place.zone),
        (labels::K8S_NAMESPACE, namespace),
        (labels::MANAGED_BY, K8S_CONTROLLER),
    ];
    given.extend(
        fixed
            .iter()
            .chain(more)
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned())),
    );
    let listeners = (kind == Kind::Dataplane).then_some((false, false));
    computed(WritingControlPlane::Zone(&place.zone), kind, mesh, name, given, listeners)
}

/// Returns the CronJob that has started a Job on schedule. It appends the minutes since 1970 to its own name.
pub(super) fn scheduling_cron_job(job: &str) -> Option<&str> {
    let (start, end) = job.rsplit_once('-')?;
    (end.len() == 8 && end.bytes().all(|byte| byte.is_ascii_digit())).then_some(start)
}

/// Returns a name for reports that stays when the Pod is replaced. Single Pods and Jobs often have random names, so their own
/// ServiceAccount or a label names them.
fn workload_name<'a>(pod: &'a Pod, account: &'a str) -> &'a str {
    let label = |key: &str| pod.labels().get(key).map(String::as_str).filter(|value| !value.is_empty());
    let owner = pod.owner_references().iter().find(|owner| owner.controller == Some(true));
    let lasting = owner.and_then(|owner| {
        let (start, end) = owner.name.rsplit_once('-').unwrap_or_default();
        match owner.kind.as_str() {
            // A Deployment and a Rollout of Argo append the hash of the template.
            "ReplicaSet" if ["pod-template-hash", "rollouts-pod-template-hash"].map(label).contains(&Some(end)) => Some(start),
            "ReplicaSet" | "StatefulSet" | "DaemonSet" => Some(owner.name.as_str()),
            "Job" => label(CRON_JOB).or(scheduling_cron_job(&owner.name)),
            _ => None,
        }
    });
    let name = lasting
        .or((account != "default").then_some(account))
        .or_else(|| ["app.kubernetes.io/name", "app", "run"].into_iter().find_map(label))
        .or(owner.map(|owner| owner.name.as_str()))
        .unwrap_or(account);
    let name = name.get(..MAX_LABEL).unwrap_or(name).trim_end_matches(['-', '.']);
    if is_label_value(name) && !name.is_empty() { name } else { account }
}

/// Returns the labels of a Pod's Dataplane. `nodes` has the topology labels of each node.
pub(super) fn labels_of_pod(pod: &Pod, mesh: &str, nodes: &BTreeMap<String, Labels>, place: &Installation) -> Labels {
    let spec = pod.spec.as_ref();
    let account = spec.and_then(|spec| spec.service_account_name.as_deref()).unwrap_or("default");
    let workload = workload_name(pod, account);
    let containers = Vec::from_iter(
        spec.iter()
            .flat_map(|spec| &spec.containers)
            .map(|container| container.name.as_str()),
    );
    let application = application::of_pod(workload, pod.labels(), &containers);
    let more = [
        (application::LABEL, application.as_str()),
        (labels::WORKLOAD_NAME, workload),
        (labels::WORKLOAD, account),
        (labels::K8S_SERVICE_ACCOUNT, account),
    ];
    let mut own = pod.labels().clone();
    own.extend(
        spec.and_then(|spec| nodes.get(spec.node_name.as_ref()?))
            .cloned()
            .unwrap_or_default(),
    );
    labels_of(
        Kind::Dataplane,
        mesh,
        &pod.name_any(),
        &pod.namespace().unwrap_or_default(),
        &own,
        &more,
        place,
    )
}

/// Whether this zone generated the resource from a Pod or Service.
pub(super) fn is_ours(resource: &Resource, place: &Installation) -> bool {
    resource.label(labels::MANAGED_BY) == Some(K8S_CONTROLLER) && resource.zone() == Some(&place.zone)
}

/// Returns the ops that turn the existing generated resources into the desired ones.
pub(super) fn changes<'a>(
    view: &StoreView,
    made: impl Iterator<Item = &'a Arc<Resource>>,
    wanted: impl Iterator<Item = &'a PutOp>,
) -> Vec<WriteOp> {
    let wanted: BTreeMap<&ResourceKey, &PutOp> = wanted.map(|put| (&put.key, put)).collect();
    let gone = made
        .filter(|stored| !wanted.contains_key(&stored.key))
        .map(|stored| WriteOp::delete(stored.key.clone()));
    let differs = |put: &&&PutOp| {
        view.get(&put.key)
            .is_none_or(|stored| stored.labels != put.labels || stored.spec != put.spec)
    };
    gone.chain(wanted.values().filter(differs).map(|put| WriteOp::Put((*put).clone())))
        .collect()
}

/// Stores the ops. Returns `false` if the caller must retry.
pub(super) async fn store(plane: &ControlPlane, events: &EventRecorder, ops: &[WriteOp]) -> bool {
    let mut is_done = true;
    for part in pieces(ops.iter().cloned(), MAX_ENTRY) {
        let keys: Vec<ResourceKey> = part.iter().map(|op| op.key().clone()).collect();
        let set = Changeset::each(RequestId(rand::random()), Timestamp::now(), part);
        match plane.store.propose(set).await {
            Ok(applied) => {
                for (key, result) in keys.iter().zip(applied.results) {
                    if let WriteOpResult::Refused(why) = result {
                        warn!(%key, %why, "it is not in the mesh yet");
                        let message = format!("it is not in the mesh yet: {why}");
                        events.record(NewEvent::new(EventReason::ResourceNotStored, key.into(), message));
                    }
                }
            }
            Err(error) => {
                warn!(%error, "resources generated from Kubernetes objects could not be stored");
                is_done = false;
            }
        }
    }
    is_done
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn reports_use_the_controller_name_and_identity_the_service_account() {
        let long = format!("{}-b", "a".repeat(62));
        for (kind, owner, own, account, name) in [
            (
                "ReplicaSet",
                "web-api-5d9f8",
                json!({"pod-template-hash": "5d9f8"}),
                "shop",
                "web-api",
            ),
            ("ReplicaSet", "web-v1", json!({}), "default", "web-v1"),
            ("StatefulSet", "db", json!({"ursa.io/workload-name": "bank"}), "default", "db"),
            ("DaemonSet", long.as_str(), json!({}), "default", &long[..62]),
            ("Job", "backup-29123456", json!({}), "default", "backup"),
            ("Job", "backup-now", json!({CRON_JOB: "backup"}), "shop", "backup"),
            ("Job", "migrate", json!({}), "default", "migrate"),
            ("Job", "build-x2k4q", json!({}), "builder", "builder"),
            ("", "", json!({"app": "client"}), "default", "client"),
            ("", "", json!({}), "default", "default"),
        ] {
            let owner = json!({"apiVersion": "v1", "kind": kind, "name": owner, "uid": "1", "controller": !kind.is_empty()});
            let pod = json!({"metadata": {"name": "a", "labels": own, "ownerReferences": [owner]}, "spec": {"serviceAccountName": account, "containers": []}});
            let all = labels_of_pod(
                &serde_json::from_value(pod).unwrap(),
                "default",
                &BTreeMap::new(),
                &crate::objects::tests::place(),
            );
            let proxy = Resource::unstored(ResourceKey::new(Kind::Dataplane, "default", "a").unwrap(), all, json!({}));
            assert_eq!((proxy.reported_workload(), proxy.workload()), (name, account));
        }
    }
}
