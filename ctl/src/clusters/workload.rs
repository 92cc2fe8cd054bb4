//! A Deployment, StatefulSet, DaemonSet or CronJob: which Pods it owns, whether it is healthy, and what its restart does.
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::CronJob;
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, EnvVarSource, Pod, PodTemplateSpec, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use ursa_ctl_client::error::{Error, Result};

use super::kubectl::{Cluster, Object, decode};
use super::pods::{self, INJECTION};

/// The kinds that can be restarted. Deployments come first, because they keep their old Pods if the new ones cannot start.
pub(crate) const KINDS: &str = "deployments.apps,statefulsets.apps,daemonsets.apps";

#[derive(Clone, Debug)]
pub(crate) enum Workload {
    Deployment(Box<Deployment>),
    StatefulSet(Box<StatefulSet>),
    DaemonSet(Box<DaemonSet>),
    CronJob(Box<CronJob>),
}

impl<'de> Deserialize<'de> for Workload {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Self, D::Error> {
        let object = Value::deserialize(deserializer)?;
        let workload = match object.get("kind").and_then(Value::as_str) {
            Some("Deployment") => serde_json::from_value(object).map(Self::Deployment),
            Some("StatefulSet") => serde_json::from_value(object).map(Self::StatefulSet),
            Some("DaemonSet") => serde_json::from_value(object).map(Self::DaemonSet),
            _ => serde_json::from_value(object).map(Self::CronJob),
        };
        workload.map_err(D::Error::custom)
    }
}

impl Object for Workload {
    fn meta(&self) -> &ObjectMeta {
        match self {
            Self::Deployment(one) => &one.metadata,
            Self::StatefulSet(one) => &one.metadata,
            Self::DaemonSet(one) => &one.metadata,
            Self::CronJob(one) => &one.metadata,
        }
    }
}

/// The numbers of a workload's Pods.
#[derive(Default)]
struct Counts {
    /// The generation of the workload that its controller has counted for.
    generation: Option<i64>,
    expected: i32,
    new: i32,
    ready: i32,
    all: i32,
}

/// The state of a workload before a command changes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Health {
    Ready,
    /// Its Pods start, or a rollout is under way.
    Starting,
    /// Waiting does not make it ready.
    Broken,
}

impl Workload {
    /// Reads the workload that kubectl calls `title`, or returns `None` if it does not exist.
    pub(crate) fn find(cluster: &Cluster, namespace: &str, title: &str) -> Result<Option<Self>> {
        let output = cluster.kubectl(namespace, &["get", title, "--ignore-not-found", "--output=json"], "")?;
        (!output.trim().is_empty()).then(|| decode(&output)).transpose()
    }

    fn kind(&self) -> &'static str {
        match self {
            Self::Deployment(_) => "Deployment",
            Self::StatefulSet(_) => "StatefulSet",
            Self::DaemonSet(_) => "DaemonSet",
            Self::CronJob(_) => "CronJob",
        }
    }

    /// Returns the name for kubectl, such as `deployment/web`.
    pub(crate) fn title(&self) -> String {
        format!("{}/{}", self.kind().to_lowercase(), self.name())
    }

    pub(crate) fn template(&self) -> Option<&PodTemplateSpec> {
        Some(match self {
            Self::Deployment(one) => &one.spec.as_ref()?.template,
            Self::StatefulSet(one) => &one.spec.as_ref()?.template,
            Self::DaemonSet(one) => &one.spec.as_ref()?.template,
            Self::CronJob(one) => &one.spec.as_ref()?.job_template.spec.as_ref()?.template,
        })
    }

    pub(crate) fn service_account(&self) -> &str {
        let named = self.template().and_then(|pod| pod.spec.as_ref()?.service_account_name.as_deref());
        named.filter(|name| !name.is_empty()).unwrap_or("default")
    }

    /// Whether the label of the Pod template asks for sidecars, or refuses them.
    pub(crate) fn asks_for_sidecar(&self) -> Option<bool> {
        pods::injection(self.template()?.metadata.as_ref()?.labels.as_ref()?.get(INJECTION)?)
    }

    /// Builds a Pod as this workload creates it, for a dry run. `label` is the value of its label [`INJECTION`].
    pub(crate) fn sample_pod(&self, label: Option<&str>) -> Pod {
        let template = self.template().cloned().unwrap_or_default();
        let (metadata, mut spec) = (template.metadata.unwrap_or_default(), template.spec.unwrap_or_default());
        let claims = match self {
            Self::StatefulSet(set) => set.spec.as_ref().and_then(|spec| spec.volume_claim_templates.as_ref()),
            _ => None,
        };
        for claim in claims.into_iter().flatten() {
            let volumes = spec.volumes.get_or_insert_default();
            volumes.retain(|volume| volume.name != claim.name());
            volumes.push(Volume {
                name: claim.name().to_owned(),
                empty_dir: Some(EmptyDirVolumeSource::default()),
                ..Volume::default()
            });
        }
        // A source that is newer than these types, such as `fileKeyRef`, is read as empty. The API server refuses that.
        let containers = spec.init_containers.iter_mut().flatten().chain(&mut spec.containers);
        for variable in containers.flat_map(|container| container.env.iter_mut().flatten()) {
            variable.value_from.take_if(|source| *source == EnvVarSource::default());
        }
        let mut labels = metadata.labels.unwrap_or_default();
        labels.remove(INJECTION);
        labels.extend(label.map(|value| (INJECTION.to_owned(), value.to_owned())));
        Pod {
            metadata: ObjectMeta {
                generate_name: Some(format!("{}-", self.name())),
                labels: Some(labels),
                annotations: metadata.annotations,
                ..ObjectMeta::default()
            },
            spec: Some(spec),
            status: None,
        }
    }

    pub(crate) fn owns(&self, pod: &Pod) -> bool {
        let mut owners = pod.metadata.owner_references.iter().flatten();
        pod.namespace() == self.namespace()
            && owners.any(|owner| match self {
                Self::Deployment(_) => {
                    owner.kind == "ReplicaSet" && owner.name == format!("{}-{}", self.name(), pod.label("pod-template-hash"))
                }
                _ => owner.kind == self.kind() && owner.name == self.name(),
            })
    }

    /// Says why a restart would not replace all Pods. Returns `None` if it would.
    pub(crate) fn restart_obstacle(&self) -> Option<&'static str> {
        const ON_DELETE: &str = "its update strategy is OnDelete";
        if self.has_owner("Gateway") {
            return Some("it is the proxy of a Gateway");
        }
        match self {
            Self::Deployment(one) => (one.spec.as_ref()?.paused == Some(true)).then_some("it is paused"),
            Self::StatefulSet(one) => {
                let strategy = one.spec.as_ref()?.update_strategy.as_ref()?;
                match strategy.type_.as_deref() {
                    Some("OnDelete") => Some(ON_DELETE),
                    _ => (strategy.rolling_update.as_ref()?.partition? > 0).then_some("its rolling update has a partition"),
                }
            }
            Self::DaemonSet(one) => (one.spec.as_ref()?.update_strategy.as_ref()?.type_.as_ref()? == "OnDelete").then_some(ON_DELETE),
            Self::CronJob(_) => None,
        }
    }

    /// Whether the workload creates a Pod only when the Pods before it are ready.
    pub(crate) fn starts_in_order(&self) -> bool {
        let Self::StatefulSet(set) = self else { return false };
        set.spec.as_ref().and_then(|spec| spec.pod_management_policy.as_deref()) != Some("Parallel")
    }

    /// Whether a restart stops the last old Pod before a new one is ready.
    pub(crate) fn has_downtime(&self) -> bool {
        let expected = self.counts().expected;
        let Self::Deployment(one) = self else { return expected == 1 };
        one.spec.as_ref().and_then(|spec| spec.strategy.as_ref()).is_some_and(|strategy| {
            match strategy.rolling_update.as_ref().and_then(|update| update.max_unavailable.as_ref()) {
                Some(IntOrString::Int(most)) => *most >= expected,
                Some(IntOrString::String(share)) => share == "100%",
                None => strategy.type_.as_deref() == Some("Recreate"),
            }
        })
    }

    fn counts(&self) -> Counts {
        match self {
            Self::Deployment(one) => {
                let status = one.status.clone().unwrap_or_default();
                Counts {
                    generation: status.observed_generation,
                    expected: one.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1),
                    new: status.updated_replicas.unwrap_or(0),
                    ready: status.available_replicas.unwrap_or(0),
                    all: status.replicas.unwrap_or(0),
                }
            }
            Self::StatefulSet(one) => {
                let status = one.status.clone().unwrap_or_default();
                Counts {
                    generation: status.observed_generation,
                    expected: one.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1),
                    new: status.updated_replicas.unwrap_or(0),
                    ready: status.available_replicas.unwrap_or(0),
                    all: status.replicas,
                }
            }
            Self::DaemonSet(one) => {
                let status = one.status.clone().unwrap_or_default();
                Counts {
                    generation: status.observed_generation,
                    expected: status.desired_number_scheduled,
                    new: status.updated_number_scheduled.unwrap_or(0),
                    ready: status.number_available.unwrap_or(0),
                    all: status.current_number_scheduled,
                }
            }
            Self::CronJob(one) => Counts {
                generation: one.metadata.generation,
                ..Counts::default()
            },
        }
    }

    fn is_rolled_out(&self) -> bool {
        let counts = self.counts();
        counts.generation == self.meta().generation && [counts.new, counts.ready, counts.all] == [counts.expected; 3]
    }

    /// Tells a broken workload from one that needs time. `now` is in seconds since 1970.
    pub(crate) fn health(&self, pods: &[Pod], now: i64) -> Health {
        let conditions = match self {
            Self::Deployment(one) => one.status.as_ref().and_then(|status| status.conditions.as_ref()),
            _ => None,
        };
        // Source: <https://kubernetes.io/docs/concepts/workloads/controllers/deployment/#failed-deployment>
        let has_failed = conditions.into_iter().flatten().any(|one| {
            one.reason.as_deref() == Some("ProgressDeadlineExceeded") || (one.type_ == "ReplicaFailure" && one.status == "True")
        });
        if self.is_rolled_out() {
            Health::Ready
        } else if has_failed || pods.iter().any(|pod| self.owns(pod) && pods::is_broken(pod, now)) {
            Health::Broken
        } else {
            Health::Starting
        }
    }

    /// Says how far the workload is from ready, and why.
    pub(crate) fn progress(&self, cluster: &Cluster, pods: &[Pod]) -> String {
        let Counts { expected, new, ready, .. } = self.counts();
        let problem = pods
            .iter()
            .filter(|pod| self.owns(pod))
            .find_map(|pod| pods::diagnose(cluster, pod));
        let problem = problem.or_else(|| pods::last_warning(cluster, self.namespace(), self.name()));
        let problem = problem.map(|problem| format!("; {problem}")).unwrap_or_default();
        format!("{} has {new} new and {ready} ready Pods of {expected}{problem}", self.title())
    }

    /// Fails with the reason unless all Pods are of the newest template, and ready.
    pub(crate) fn require_rolled_out(&self, cluster: &Cluster) -> Result<()> {
        match self.is_rolled_out() {
            true => Ok(()),
            false => Err(Error::failed(self.progress(cluster, &pods::live(cluster, self.namespace())?))),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn workload(kind: &str, spec: &Value, status: &Value) -> Workload {
        serde_json::from_value(json!({"kind": kind, "metadata": {"name": "web"}, "spec": spec, "status": status})).unwrap()
    }

    #[test]
    fn restart_that_stops_the_last_pod_counts_as_downtime() {
        let rolling = |replicas: u8, most: Value| json!({"replicas": replicas, "strategy": {"rollingUpdate": {"maxUnavailable": most}}});
        for (spec, is_down) in [
            (rolling(1, json!("25%")), false),
            (rolling(2, json!(1)), false),
            (rolling(1, json!(1)), true),
            (json!({"replicas": 3, "strategy": {"type": "Recreate"}}), true),
        ] {
            assert_eq!(workload("Deployment", &spec, &json!({})).has_downtime(), is_down, "{spec}");
        }
    }

    #[test]
    fn rollout_is_broken_only_when_it_has_failed() {
        let health = |all: u8, reason: &str| {
            let conditions = json!([{"type": "Progressing", "reason": reason}]);
            let status = json!({"replicas": all, "updatedReplicas": 1, "availableReplicas": 1, "conditions": conditions});
            workload("Deployment", &json!({"replicas": 1}), &status).health(&[], 0)
        };
        assert_eq!(health(1, "NewReplicaSetAvailable"), Health::Ready);
        assert_eq!(health(2, "ReplicaSetUpdated"), Health::Starting);
        assert_eq!(health(2, "ProgressDeadlineExceeded"), Health::Broken);
    }

    #[test]
    fn sample_pod_drops_volume_claims_and_unknown_fields() {
        let container = json!({"name": "app", "env": [{"name": "A", "valueFrom": {"fileKeyRef": {"key": "a"}}}]});
        let spec = json!({"template": {"spec": {"containers": [container]}}, "volumeClaimTemplates": [{"metadata": {"name": "data"}}]});
        assert_eq!(
            json!(workload("StatefulSet", &spec, &json!({})).sample_pod(None).spec),
            json!({"containers": [{"name": "app", "env": [{"name": "A"}]}], "volumes": [{"name": "data", "emptyDir": {}}]})
        );
    }
}
