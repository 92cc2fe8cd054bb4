//! A Deployment, StatefulSet or DaemonSet, and how many of its Pods a restart may make unavailable. Source: the API reference of `apps/v1`.

use std::fmt;

use k8s_openapi::{
    api::{
        apps::v1::{DaemonSet, Deployment, StatefulSet},
        core::v1::{Pod, PodTemplateSpec},
        policy::v1::PodDisruptionBudget,
    },
    apimachinery::pkg::util::intstr::IntOrString,
};
use kube::{
    Api, Client, Error, ResourceExt,
    api::{Patch, PatchParams},
    core::{Selector, SelectorExt},
};
use serde_json::json;
use ursa_model::Timestamp;

use crate::{MANAGER, inject::PROXY_ALONE};

/// The annotation of a Pod template that `kubectl rollout restart` sets. Operators keep it, and may remove any other. Its value here is
/// the time at which the rollout was created.
const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";
/// The value of a strategy with which a controller replaces no Pod by itself.
const ON_DELETE: &str = "OnDelete";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Deployment,
    StatefulSet,
    DaemonSet,
}

/// The name of a controller.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Owner {
    pub(super) kind: Kind,
    pub(super) namespace: String,
    pub(super) name: String,
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {}/{}", self.kind, self.namespace, self.name)
    }
}

impl Owner {
    /// Returns the controller whose restart replaces this Pod. A Deployment names its ReplicaSets after itself and their template's hash.
    pub(super) fn of(pod: &Pod) -> Option<Self> {
        let owner = pod
            .owner_references()
            .iter()
            .find(|owner| owner.controller == Some(true) && owner.api_version == "apps/v1")?;
        let (kind, name) = match owner.kind.as_str() {
            "ReplicaSet" => (
                Kind::Deployment,
                owner.name.strip_suffix(pod.labels().get("pod-template-hash")?)?.strip_suffix('-')?,
            ),
            "StatefulSet" => (Kind::StatefulSet, owner.name.as_str()),
            "DaemonSet" => (Kind::DaemonSet, owner.name.as_str()),
            _ => return None,
        };
        Some(Self {
            kind,
            namespace: pod.namespace()?,
            name: name.to_owned(),
        })
    }
}

/// The fields of a Deployment, StatefulSet or DaemonSet that decide whether it may restart now.
#[derive(Clone, Debug)]
pub(super) struct Controller {
    pub(super) owner: Owner,
    pub(super) template: Box<PodTemplateSpec>,
    /// How many Pods a restart may make unavailable at once, or why it would not replace them all.
    pub(super) unavailable: Result<i32, &'static str>,
}

/// How a controller's ready Pods are replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    /// The controller replaces them by its own strategy.
    Restart,
    /// They are evicted one by one, because the strategy would exceed the budget.
    Evict,
}

/// Resolves a number or a percentage of `replicas`.
fn count(given: &IntOrString, replicas: i32, rounds_up: bool) -> i32 {
    match given {
        IntOrString::Int(count) => *count,
        IntOrString::String(share) => {
            let percent: i32 = share.trim_end_matches('%').parse().unwrap_or(100);
            replicas.saturating_mul(percent).saturating_add(if rounds_up { 99 } else { 0 }) / 100
        }
    }
}

impl Controller {
    fn new(owner: &Owner, template: PodTemplateSpec, unavailable: Result<i32, &'static str>) -> Self {
        Self {
            owner: owner.clone(),
            template: Box::new(template),
            unavailable,
        }
    }

    pub(super) fn of_deployment(owner: &Owner, deployment: Deployment) -> Self {
        let spec = deployment.spec.unwrap_or_default();
        let replicas = spec.replicas.unwrap_or(1);
        let unavailable = match spec.strategy.and_then(|strategy| strategy.rolling_update) {
            _ if spec.paused == Some(true) => Err("it is paused"),
            Some(rolling) => {
                let surge = rolling.max_surge.map_or(0, |given| count(&given, replicas, true));
                // Kubernetes takes one Pod away if both numbers come out as zero.
                Ok(rolling
                    .max_unavailable
                    .map_or(0, |given| count(&given, replicas, false))
                    .max((surge == 0).into()))
            }
            None => Ok(replicas),
        };
        Self::new(owner, spec.template, unavailable)
    }

    pub(super) fn of_stateful_set(owner: &Owner, set: StatefulSet) -> Self {
        let spec = set.spec.unwrap_or_default();
        let strategy = spec.update_strategy.unwrap_or_default();
        let rolling = strategy.rolling_update.unwrap_or_default();
        let unavailable = match (strategy.type_.as_deref(), rolling.partition.unwrap_or(0)) {
            (Some(ON_DELETE), _) => Err("its strategy is OnDelete: delete its Pods yourself"),
            (_, 1..) => Err("its strategy has a partition"),
            _ => Ok(rolling
                .max_unavailable
                .map_or(1, |given| count(&given, spec.replicas.unwrap_or(1), true))),
        };
        Self::new(owner, spec.template, unavailable)
    }

    pub(super) fn of_daemon_set(owner: &Owner, set: DaemonSet) -> Self {
        let (spec, nodes) = (
            set.spec.unwrap_or_default(),
            set.status.map_or(1, |status| status.desired_number_scheduled),
        );
        let strategy = spec.update_strategy.unwrap_or_default();
        let given = strategy.rolling_update.and_then(|rolling| rolling.max_unavailable);
        let unavailable = match strategy.type_.as_deref() {
            Some(ON_DELETE) => Err("its strategy is OnDelete: delete its Pods yourself"),
            _ => Ok(given.map_or(1, |given| count(&given, nodes, true))),
        };
        Self::new(owner, spec.template, unavailable)
    }

    pub(super) async fn read(client: &Client, owner: &Owner) -> Result<Self, Error> {
        let (client, Owner { kind, namespace, name }) = (client.clone(), owner);
        Ok(match kind {
            Kind::Deployment => Self::of_deployment(owner, Box::pin(Api::namespaced(client, namespace).get(name)).await?),
            Kind::StatefulSet => Self::of_stateful_set(owner, Box::pin(Api::namespaced(client, namespace).get(name)).await?),
            Kind::DaemonSet => Self::of_daemon_set(owner, Box::pin(Api::namespaced(client, namespace).get(name)).await?),
        })
    }

    fn annotation(&self, key: &str) -> Option<&String> {
        self.template.metadata.as_ref()?.annotations.as_ref()?.get(key)
    }

    /// Whether the controller already replaces its Pods. A Gateway's always does, because its template has the zone's image.
    pub(super) fn is_restarted_for(&self, rollout: u64) -> bool {
        self.annotation(RESTARTED_AT) == Some(&Timestamp(rollout).rfc3339()) || self.annotation(PROXY_ALONE).is_some()
    }

    /// Whether a budget covers this controller's Pods. A budget without a selector covers none.
    fn is_under(&self, budget: &PodDisruptionBudget) -> bool {
        if budget.metadata.namespace.as_ref() != Some(&self.owner.namespace) {
            return false;
        }
        let selector = budget
            .spec
            .as_ref()
            .and_then(|spec| Selector::try_from(spec.selector.clone()?).ok());
        let labels = self.template.metadata.as_ref().and_then(|metadata| metadata.labels.as_ref());
        selector.zip(labels).is_some_and(|(selector, labels)| selector.matches(labels))
    }

    /// Returns how the Pods can be replaced now, within their budgets. `running` are the controllers that are replacing their Pods.
    pub(super) fn method(&self, budgets: &[PodDisruptionBudget], running: &[&Self]) -> Result<Method, String> {
        self.choose(budgets, |budget| {
            let name = budget.name_any();
            if let Some(other) = running.iter().find(|other| other.is_under(budget)) {
                return Err(format!("{} is restarting under the same PodDisruptionBudget {name}", other.owner));
            }
            let status = budget
                .status
                .as_ref()
                .filter(|status| status.observed_generation == budget.metadata.generation);
            let allowed = status.map(|status| status.disruptions_allowed);
            allowed.ok_or_else(|| format!("Kubernetes has not computed the PodDisruptionBudget {name} yet"))
        })
    }

    /// Checks that the Pods can be replaced once all Pods under their budgets are healthy.
    pub(super) fn can_ever_restart(&self, budgets: &[PodDisruptionBudget]) -> Result<(), String> {
        let most = |budget: &PodDisruptionBudget| {
            let status = budget.status.as_ref();
            Ok(status.map_or(i32::MAX, |status| {
                status.expected_pods.saturating_sub(status.desired_healthy).max(0)
            }))
        };
        self.choose(budgets, most).map(drop)
    }

    /// Chooses the method. `allowed` returns how many unavailable Pods a budget allows.
    fn choose(
        &self,
        budgets: &[PodDisruptionBudget],
        allowed: impl Fn(&PodDisruptionBudget) -> Result<i32, String>,
    ) -> Result<Method, String> {
        let unavailable = self.unavailable?;
        let own = Vec::from_iter(budgets.iter().filter(|budget| self.is_under(budget)));
        for budget in &own {
            let (name, allowed) = (budget.name_any(), allowed(budget)?);
            let way_out = match allowed {
                _ if allowed >= unavailable => continue,
                1.. if own.len() == 1 => return Ok(Method::Evict),
                1.. => "and Kubernetes evicts no Pod that has several budgets: remove one",
                _ => "so add a healthy replica, or relax the budget",
            };
            return Err(format!(
                "the PodDisruptionBudget {name} allows {allowed} unavailable Pods, {way_out}"
            ));
        }
        Ok(Method::Restart)
    }

    pub(super) async fn restart(&self, client: &Client, rollout: u64) -> Result<(), Error> {
        let (client, Owner { kind, namespace, name }) = (client.clone(), &self.owner);
        let patch =
            Patch::Merge(json!({"spec": {"template": {"metadata": {"annotations": {RESTARTED_AT: Timestamp(rollout).rfc3339()}}}}}));
        let parameters = PatchParams {
            field_manager: Some(MANAGER.to_owned()),
            ..PatchParams::default()
        };
        match kind {
            Kind::Deployment => Api::<Deployment>::namespaced(client, namespace)
                .patch_metadata(name, &parameters, &patch)
                .await
                .map(drop),
            Kind::StatefulSet => Api::<StatefulSet>::namespaced(client, namespace)
                .patch_metadata(name, &parameters, &patch)
                .await
                .map(drop),
            Kind::DaemonSet => Api::<DaemonSet>::namespaced(client, namespace)
                .patch_metadata(name, &parameters, &patch)
                .await
                .map(drop),
        }
    }
}
