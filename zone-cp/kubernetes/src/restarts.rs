//! Replaces the Pods that have another sidecar image than the one that this zone injects. Each order takes one [`Step`] for a workload, and
//! only after a [`trial`] has shown that the new sidecar starts there.
//!
//! A controller replaces Pods by its own strategy, and ignores disruption budgets. So it is restarted only if the budgets allow as many
//! unavailable Pods as that strategy does. Source: <https://kubernetes.io/docs/concepts/workloads/pods/disruptions/#pod-disruption-budgets>.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{FutureExt, StreamExt};
use k8s_openapi::api::{core::v1::Pod, policy::v1::PodDisruptionBudget};
use kube::{
    Api, Client, Error,
    api::{DeleteParams, EvictParams, ListParams, Preconditions},
};
use parking_lot::Mutex;
use tracing::info;
use ursa_questions::upgrade::{ProxyUpgradeCommand, UpgradeState, is_machine};
use ursa_runtime::{CancellationToken, error::ErrorChain, lease::within};

use crate::Config;

mod controller;
#[cfg(test)]
mod tests;
mod trial;
mod workload;

use controller::{Controller, Method};
use trial::Trials;
use workload::{Health, OutdatedPod, Workload, unsettled};

/// Part of the API server's message if a role lacks a permission. An admission policy refuses with the same status.
/// Source: `k8s.io/apiserver`, `pkg/endpoints/handlers/responsewriters/errors.go`.
const DENIED_BY_RBAC: &str = "is forbidden: User";
/// Maximum number of a workload's Pods that one order deletes.
const MAX_REPAIRS: usize = 10;
/// Maximum wait for an eviction. The client would repeat a refused one for minutes.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Time in which a list of the outdated workloads reads their controllers. The others are listed as outdated.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of controllers that are read at once.
const READS_AT_ONCE: usize = 16;

/// Knows the sidecars of a cluster's workloads, and restarts workloads. Clones share what they know.
#[derive(Clone)]
pub struct WorkloadRestarter {
    client: Client,
    /// The image that new sidecars get.
    image: Arc<str>,
    known: Arc<Mutex<Known>>,
    /// `None` if trials are switched off.
    trials: Option<Trials>,
}

#[derive(Default)]
struct Known {
    /// Whether all Pods have been read.
    is_complete: bool,
    /// The workloads that have an outdated or unready Pod, by namespace, and then by mesh and unit.
    unsettled: BTreeMap<String, BTreeMap<(String, String), Workload>>,
}

/// The next change to the outdated Pods of one controller.
#[derive(Debug)]
enum Step<'a> {
    /// Deletes Pods that are not ready. No budget counts them, and a StatefulSet would wait for them for ever.
    Repair(Vec<&'a OutdatedPod>),
    Restart,
    Evict(&'a OutdatedPod),
}

/// Returns the step that is due, or why the workload must wait. `running` are the controllers that are replacing their Pods now.
fn next_step<'a>(
    workload: &'a Workload,
    controller: &Controller,
    budgets: &[PodDisruptionBudget],
    running: &[&Controller],
) -> Result<Option<Step<'a>>, String> {
    let owner = &controller.owner;
    controller.unavailable?;
    let mut repairs = workload.pods(owner, Health::Down);
    // An unready application may still work, as a member of a quorum does. So such Pods go one at a time.
    if repairs.is_empty() && !workload.is_changing() {
        repairs.extend(workload.pods(owner, Health::Unready).into_iter().next());
    }
    if !repairs.is_empty() {
        repairs.truncate(MAX_REPAIRS);
        return Ok(Some(Step::Repair(repairs)));
    }
    let ready = workload.pods(owner, Health::Ready).pop();
    let Some(next) = ready.filter(|_| running.iter().all(|other| other.owner != *owner)) else {
        return Ok(None);
    };
    match controller.method(budgets, running) {
        Ok(Method::Restart) => Ok(Some(Step::Restart)),
        Ok(Method::Evict) => Ok((workload.unready == 0).then_some(Step::Evict(next))),
        Err(_) if workload.is_changing() => Ok(None),
        Err(why) => Err(why),
    }
}

fn explain(error: Error) -> String {
    match error {
        Error::Api(status) if status.code == 403 && status.message.contains(DENIED_BY_RBAC) => {
            "the zone may not restart workloads: set restartWorkloads.enabled in its chart".to_owned()
        }
        Error::Api(status) => format!("the cluster's API refuses: {}", status.message),
        other => format!("the cluster's API fails: {}", ErrorChain(&other)),
    }
}

impl WorkloadRestarter {
    pub(crate) fn new(client: &Client, config: &Config) -> Self {
        Self {
            client: client.clone(),
            image: config.sidecar_image.as_str().into(),
            known: Arc::default(),
            trials: config.trial_pods.then(Trials::default),
        }
    }

    /// Runs the trials until `cancel` fires.
    pub(crate) async fn run_trials(self, cancel: CancellationToken) {
        if let Some(trials) = &self.trials {
            cancel.run_until_cancelled(trials.run(&self.client).boxed()).await;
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
    /// The Pods of the cluster are not known yet, or its API fails.
    pub async fn answer(
        &self,
        mesh: &str,
        order: ProxyUpgradeCommand,
        wanted: Option<&[String]>,
    ) -> Result<BTreeMap<String, UpgradeState>, String> {
        let mut workloads = self.of_mesh(mesh)?;
        let (Some(wanted), ProxyUpgradeCommand::Upgrade(rollout)) = (wanted, order) else {
            workloads.retain(|unit, workload| !workload.outdated.is_empty() && wanted.is_none_or(|wanted| wanted.contains(unit)));
            return Ok(self.look(&workloads, wanted.is_none()).boxed().await);
        };
        let wanted = wanted.iter().filter(|unit| !is_machine(unit));
        let wanted = wanted
            .map(|unit| (unit.clone(), workloads.remove(unit).unwrap_or_default()))
            .collect();
        self.upgrade(mesh, &wanted, rollout).boxed().await
    }

    /// Says which workloads can be upgraded. Only a `thorough` answer considers their strategies and budgets.
    async fn look(&self, outdated: &BTreeMap<String, Workload>, thorough: bool) -> BTreeMap<String, UpgradeState> {
        // The chart grants the right to list budgets together with the right to restart.
        let budgets = Api::<PodDisruptionBudget>::all(self.client.clone())
            .list(&ListParams::default())
            .await
            .map_err(explain);
        let (mut states, mut reads) = (BTreeMap::new(), Vec::new());
        for (unit, workload) in outdated {
            let state = match workload.controllers().and(budgets.as_ref().map_err(String::clone)) {
                Ok(budgets) => {
                    reads.extend(thorough.then(|| self.obstacle(unit, workload, &budgets.items).boxed()));
                    UpgradeState::Outdated(self.image.to_string())
                }
                Err(why) => UpgradeState::Blocked(why),
            };
            states.insert(unit.clone(), state);
        }
        let mut reads = futures::stream::iter(reads).buffer_unordered(READS_AT_ONCE).boxed();
        let all = async {
            while let Some(blocked) = reads.next().await {
                states.extend(blocked);
            }
        };
        let _is_late = within(READ_TIMEOUT, all).await.is_err();
        states
    }

    /// Returns the unit and its state, if waiting would not let the workload upgrade.
    async fn obstacle(&self, unit: &str, workload: &Workload, budgets: &[PodDisruptionBudget]) -> Option<(String, UpgradeState)> {
        let controllers = self.read(workload).await.ok()?;
        let why = controllers.iter().find_map(|controller| {
            next_step(workload, controller, budgets, &[]).err()?;
            controller.can_ever_restart(budgets).err()
        })?;
        Some((unit.to_owned(), UpgradeState::Blocked(why)))
    }

    async fn read(&self, workload: &Workload) -> Result<Vec<Controller>, Error> {
        let mut all = Vec::new();
        for owner in workload.controllers().unwrap_or_default() {
            all.push(Controller::read(&self.client, owner).await?);
        }
        Ok(all)
    }

    /// Takes the next step for each workload.
    async fn upgrade(
        &self,
        mesh: &str,
        workloads: &BTreeMap<String, Workload>,
        rollout: u64,
    ) -> Result<BTreeMap<String, UpgradeState>, String> {
        let (mut states, mut controllers) = (BTreeMap::new(), Vec::new());
        for (unit, workload) in workloads {
            let state = match self.read(workload).await {
                Ok(read) => {
                    controllers.extend(read.into_iter().map(|controller| (unit, workload, controller)));
                    workload.controllers().map_or_else(UpgradeState::Blocked, |_| workload.progress())
                }
                Err(Error::Api(status)) if matches!(status.code, 403 | 404) => UpgradeState::Blocked(explain(Error::Api(status))),
                // The workload may be restarting, so no other one may begin in its place.
                Err(error) => return Err(explain(error)),
            };
            states.insert(unit.clone(), state);
        }
        let mut running = Vec::from_iter(controllers.iter().map(|(.., controller)| controller));
        running.retain(|controller| controller.is_restarted_for(rollout));
        for (unit, workload, controller) in &controllers {
            if states.values().any(|state| matches!(state, UpgradeState::Failed(_))) {
                break;
            }
            let budgets = Api::<PodDisruptionBudget>::namespaced(self.client.clone(), &controller.owner.namespace);
            let budgets = budgets.list(&ListParams::default()).await.map_err(explain)?.items;
            let state = match next_step(workload, controller, &budgets, &running) {
                Ok(None) => continue,
                Ok(Some(step)) => match self.trial(mesh, workload, controller, rollout) {
                    UpgradeState::Done => match self.take(&step, controller, rollout).boxed().await {
                        Ok(()) => {
                            running.extend(matches!(step, Step::Restart).then_some(controller));
                            continue;
                        }
                        Err(why) => UpgradeState::Blocked(why),
                    },
                    of_trial => of_trial,
                },
                Err(why) => UpgradeState::Blocked(why),
            };
            states.insert((*unit).clone(), state);
        }
        Ok(states)
    }

    /// Returns the state of a controller's trial, or [`UpgradeState::Done`] if it needs none.
    fn trial(&self, mesh: &str, workload: &Workload, controller: &Controller, rollout: u64) -> UpgradeState {
        let pod = || {
            trial::pod(
                &controller.owner,
                &controller.template,
                mesh,
                &self.image,
                workload.resources.clone(),
            )
        };
        let trials = self.trials.as_ref().filter(|_| !controller.is_restarted_for(rollout));
        trials.map_or(UpgradeState::Done, |trials| trials.state(&controller.owner, rollout, pod))
    }

    async fn take(&self, step: &Step<'_>, controller: &Controller, rollout: u64) -> Result<(), String> {
        let (workload, pods) = (
            &controller.owner,
            Api::<Pod>::namespaced(self.client.clone(), &controller.owner.namespace),
        );
        // The new Pod of a StatefulSet has the same name.
        let only = |pod: &OutdatedPod| DeleteParams {
            preconditions: Some(Preconditions {
                uid: pod.uid.clone(),
                resource_version: None,
            }),
            ..DeleteParams::default()
        };
        let unless_gone = |result: Result<(), Error>| match result {
            Err(Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
            other => other.map_err(explain),
        };
        match step {
            Step::Restart => {
                controller.restart(&self.client, rollout).await.map_err(explain)?;
                info!(%workload, "restarted a workload, so that its Pods get the new sidecar");
            }
            Step::Repair(unready) => {
                for pod in unready {
                    unless_gone(pods.delete(&pod.name, &only(pod)).await.map(drop))?;
                    info!(%workload, pod = pod.name, "deleted an unready Pod with an outdated sidecar");
                }
            }
            Step::Evict(pod) => {
                let parameters = EvictParams {
                    delete_options: Some(only(pod)),
                    ..EvictParams::default()
                };
                let evicted = within(EVICTION_TIMEOUT, pods.evict(&pod.name, &parameters).boxed()).await;
                unless_gone(
                    evicted
                        .map_err(|_| format!("Kubernetes delays the eviction of Pod {}", pod.name))?
                        .map(drop),
                )?;
                info!(%workload, pod = pod.name, "evicted a Pod with an outdated sidecar");
            }
        }
        Ok(())
    }
}
