//! Restarts the workloads whose Pods have another sidecar image than the one that this zone injects.
//!
//! A restart changes an annotation of the Pod template, as `kubectl rollout restart` does. The workload's controller then replaces the Pods
//! by its own strategy, and ignores disruption budgets. So a restart begins only if the budgets allow as many unavailable Pods as that
//! strategy does. Source: <https://kubernetes.io/docs/concepts/workloads/pods/disruptions/#pod-disruption-budgets>.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use k8s_openapi::api::{
    core::v1::{ContainerStatus, Pod},
    policy::v1::PodDisruptionBudget,
};
use kube::{Api, Client, Error, ResourceExt, api::ListParams};
use parking_lot::Mutex;
use tracing::info;
use ursa_questions::upgrade::{Order, State, is_machine, unit_of_pod};
use ursa_runtime::error::Chain;

use crate::{
    inject::{self, INIT, SIDECAR},
    pod_state::is_ready,
};

mod controller;
#[cfg(test)]
mod tests;

use controller::{Controller, Owner};

/// The reasons for which the kubelet lets a container wait that it cannot run.
const BROKEN: [&str; 4] = ["CrashLoopBackOff", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName"];

/// Knows the sidecars of a cluster's workloads, and restarts workloads. Clones share what they know.
#[derive(Clone)]
pub struct Restarts {
    client: Client,
    /// The image that new sidecars get.
    image: Arc<str>,
    known: Arc<Mutex<Known>>,
}

#[derive(Default)]
struct Known {
    /// Whether all Pods have been read.
    is_complete: bool,
    /// The workloads that have an outdated or unready Pod, by namespace, and then by mesh and unit.
    unsettled: BTreeMap<String, BTreeMap<(String, String), Workload>>,
}

/// A summary of one workload's outdated and unready Pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Workload {
    /// The controllers of the outdated Pods. `None` stands for a Pod that no restart replaces.
    owners: BTreeSet<Option<Owner>>,
    outdated: usize,
    /// The number of up-to-date Pods that are not ready.
    unready: usize,
    /// Why an up-to-date sidecar cannot run.
    broken: Option<String>,
}

/// Returns an image without its registry and path, which other webhooks often replace.
fn short(image: &str) -> &str {
    image.rsplit('/').next().unwrap_or(image)
}

/// Sums up the Pods of one namespace. `image` is that of an up-to-date sidecar.
fn unsettled<'a>(pods: impl Iterator<Item = &'a Pod>, image: &str) -> BTreeMap<(String, String), Workload> {
    let mut workloads: BTreeMap<_, Workload> = BTreeMap::new();
    for pod in pods {
        let mut containers = pod
            .spec
            .iter()
            .flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers));
        let Some(sidecar) = containers.find(|container| container.name == SIDECAR) else {
            continue;
        };
        let is_outdated = sidecar.image.as_deref().map(short) != Some(short(image));
        if !is_outdated && (is_ready(pod) || pod.metadata.deletion_timestamp.is_some()) {
            continue;
        }
        let unit = unit_of_pod(&pod.namespace().unwrap_or_default(), &pod.name_any(), pod.labels());
        let workload = workloads.entry((inject::mesh_of(pod).to_owned(), unit)).or_default();
        if is_outdated {
            workload.outdated += 1;
            workload.owners.insert(Owner::of(pod));
            continue;
        }
        workload.unready += 1;
        let is_ours = |status: &&ContainerStatus| status.name == SIDECAR || status.name == INIT;
        let statuses = pod.status.iter().flat_map(|status| status.init_container_statuses.iter().flatten());
        for status in statuses.filter(is_ours) {
            let reason = status.state.as_ref().and_then(|state| state.waiting.as_ref()?.reason.as_deref());
            if let Some(reason) = reason.filter(|reason| BROKEN.contains(reason)) {
                workload.broken = Some(format!("the container {} of Pod {} is in {reason}", status.name, pod.name_any()));
            }
        }
    }
    workloads
}

impl Workload {
    /// Returns the state of a workload whose restart has begun, or is not needed.
    fn progress(&self) -> State {
        match (&self.broken, self.outdated, self.unready) {
            (Some(why), ..) => State::Failed(why.clone()),
            (_, 0, 0) => State::Done,
            (_, outdated, unready) => State::Busy(format!(
                "Pods with the old sidecar: {outdated}; new Pods that are not ready: {unready}"
            )),
        }
    }

    /// Returns the controllers to restart, or why a restart would not replace all outdated Pods.
    fn controllers(&self) -> Result<Vec<&Owner>, String> {
        let owners: Option<Vec<&Owner>> = self.owners.iter().map(Option::as_ref).collect();
        owners.ok_or_else(|| "it is no Deployment, StatefulSet or DaemonSet: replace its Pods yourself".to_owned())
    }
}

fn explain(error: Error) -> String {
    match error {
        Error::Api(status) if status.code == 403 => {
            "the zone may not restart workloads: set restartWorkloads.enabled in its chart".to_owned()
        }
        other => format!("the cluster's API fails: {}", Chain(&other)),
    }
}

impl Restarts {
    pub(crate) fn new(client: &Client, image: &str) -> Self {
        Self {
            client: client.clone(),
            image: image.into(),
            known: Arc::default(),
        }
    }

    /// Records the Pods of one namespace.
    pub(crate) fn note_pods<'a>(&self, namespace: &str, pods: impl Iterator<Item = &'a Pod>) {
        let (workloads, mut known) = (unsettled(pods, &self.image), self.known.lock());
        known.unsettled.remove(namespace);
        known
            .unsettled
            .extend((!workloads.is_empty()).then(|| (namespace.to_owned(), workloads)));
    }

    /// Records that the Pods of all namespaces are known.
    pub(crate) fn note_complete(&self) {
        self.known.lock().is_complete = true;
    }

    /// Returns the workloads of a mesh that have an outdated or unready Pod, by unit.
    fn of_mesh(&self, mesh: &str) -> Result<BTreeMap<String, Workload>, String> {
        let known = self.known.lock();
        let all = known.unsettled.values().flatten().filter(|((of, _), _)| of == mesh);
        let all = all.map(|((_, unit), workload)| (unit.clone(), workload.clone()));
        known
            .is_complete
            .then(|| all.collect())
            .ok_or_else(|| "the cluster's Pods have not been read yet".to_owned())
    }

    /// Follows an order for the `wanted` workloads, and returns their states. Without those, it lists the outdated workloads.
    ///
    /// # Errors
    /// The Pods of the cluster are not known yet.
    pub async fn answer(&self, mesh: &str, order: Order, wanted: Option<&[String]>) -> Result<BTreeMap<String, State>, String> {
        let mut workloads = self.of_mesh(mesh)?;
        let (Some(wanted), Order::Upgrade(rollout)) = (wanted, order) else {
            workloads.retain(|unit, workload| workload.outdated > 0 && wanted.is_none_or(|wanted| wanted.contains(unit)));
            return Ok(self.look(workloads).await);
        };
        let wanted = wanted.iter().filter(|unit| !is_machine(unit));
        let wanted = wanted.map(|unit| (unit.clone(), workloads.remove(unit).unwrap_or_default()));
        Ok(Box::pin(self.restart(wanted.collect(), &rollout.to_string())).await)
    }

    async fn look(&self, outdated: BTreeMap<String, Workload>) -> BTreeMap<String, State> {
        // The chart grants the right to list budgets together with the right to restart.
        let budgets = Api::<PodDisruptionBudget>::all(self.client.clone());
        let may_restart = budgets
            .list_metadata(&ListParams::default().limit(1))
            .await
            .map(drop)
            .map_err(explain);
        let state = |workload: &Workload| match workload.controllers().and(may_restart.clone()) {
            Ok(()) => State::Outdated(self.image.to_string()),
            Err(why) => State::Blocked(why),
        };
        outdated.into_iter().map(|(unit, workload)| (unit, state(&workload))).collect()
    }

    /// Restarts the workloads that `rollout` has not restarted yet, as far as their budgets allow.
    async fn restart(&self, workloads: BTreeMap<String, Workload>, rollout: &str) -> BTreeMap<String, State> {
        let (mut states, mut controllers) = (BTreeMap::new(), Vec::new());
        for (unit, workload) in workloads {
            let state = match self.read(&workload).await {
                Ok(read) => {
                    controllers.extend(read.into_iter().map(|controller| (unit.clone(), controller)));
                    workload.progress()
                }
                Err(why) => State::Blocked(why),
            };
            states.insert(unit, state);
        }
        let (running, due): (Vec<_>, Vec<_>) = controllers
            .into_iter()
            .partition(|(_, controller)| controller.is_restarted_for(rollout));
        let mut running = Vec::from_iter(running.into_iter().map(|(_, controller)| controller));
        for (unit, controller) in due {
            match self.begin(&controller, &running, rollout).await {
                Ok(()) => running.push(controller),
                Err(why) => drop(states.insert(unit, State::Blocked(why))),
            }
        }
        states
    }

    async fn read(&self, workload: &Workload) -> Result<Vec<Controller>, String> {
        let reads = workload
            .controllers()?
            .into_iter()
            .map(|owner| Controller::read(&self.client, owner));
        futures::future::try_join_all(reads).await.map_err(explain)
    }

    /// Restarts one controller, unless it or a budget forbids that. `running` are the controllers that are replacing their Pods now.
    async fn begin(&self, controller: &Controller, running: &[Controller], rollout: &str) -> Result<(), String> {
        let budgets = Api::<PodDisruptionBudget>::namespaced(self.client.clone(), &controller.owner.namespace);
        controller.may_restart(&budgets.list(&ListParams::default()).await.map_err(explain)?.items, running)?;
        controller.restart(&self.client, rollout).await.map_err(explain)?;
        info!(workload = %controller.owner, "restarted a workload, so that its Pods get the new sidecar");
        Ok(())
    }
}
