//! Tries the new sidecar in a trial Pod, before any Pod of a workload is replaced.
//!
//! The trial Pod has the workload's namespace, account, nodes and sidecar settings, and passes the same webhooks. It has neither the
//! application nor its labels, so no Service, budget or controller takes it for a replica.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use k8s_openapi::api::core::v1::{
    Affinity, Container, ContainerStatus, Pod, PodReadinessGate, PodSpec, PodTemplateSpec, ResourceRequirements,
};
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams, ObjectMeta, PostParams},
    runtime::wait::await_condition,
};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tracing::{info, warn};
use ursa_model::labels::table;
use ursa_questions::upgrade::UpgradeState;
use ursa_runtime::{
    error::ErrorChain,
    lease::{Deadline, within},
};

use super::{
    controller::Owner,
    workload::{TRIAL, breakage, has_started, own_statuses},
};
use crate::inject::{self, INIT, INJECTION, MESH};

/// Time in which a trial Pod must get a node, pull its image and start its sidecar.
const TIMEOUT: Duration = Duration::from_secs(240);
/// Pause before a trial without a result is repeated.
const RETRY: Duration = Duration::from_secs(20);
/// Maximum number of characters that a failure quotes from the end of a container's log.
const QUOTED: usize = 300;
const WAY_OUT: &str = "To upgrade without trials, set restartWorkloads.trialPods=false in the zone's chart";

/// Builds the trial Pod for a workload with this template. Its only container ends at once.
pub(super) fn pod(owner: &Owner, template: &PodTemplateSpec, mesh: &str, image: &str, resources: Option<ResourceRequirements>) -> Pod {
    let spec = template.spec.clone().unwrap_or_default();
    let mut annotations = template
        .metadata
        .clone()
        .and_then(|metadata| metadata.annotations)
        .unwrap_or_default();
    annotations.retain(|key, _| table::is_reserved(key));
    let labels = [(TRIAL, "true"), (INJECTION, "enabled"), (MESH, mesh)];
    let container = Container {
        name: "trial".into(),
        image: Some(image.into()),
        command: Some(vec!["dataplane".into(), "version".into()]),
        security_context: spec.containers.first().and_then(|first| first.security_context.clone()),
        resources,
        ..Container::default()
    };
    // A ContainerPatch may mount a volume of the workload. A claim stays with the real Pods, so an empty volume stands in for it.
    let mut volumes = spec.volumes;
    for volume in volumes.iter_mut().flatten() {
        if volume.persistent_volume_claim.take().is_some() || volume.ephemeral.take().is_some() {
            volume.empty_dir = Some(Default::default());
        }
    }
    Pod {
        metadata: ObjectMeta {
            generate_name: Some("ursa-trial-".into()),
            namespace: Some(owner.namespace.clone()),
            labels: Some(labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into()),
            annotations: Some(annotations),
            ..ObjectMeta::default()
        },
        spec: Some(PodSpec {
            containers: vec![container],
            volumes,
            restart_policy: Some("Never".into()),
            // Nobody sets this condition, so the Pod never counts as healthy in a budget for the whole namespace.
            readiness_gates: Some(vec![PodReadinessGate {
                condition_type: TRIAL.into(),
            }]),
            automount_service_account_token: Some(false),
            service_account_name: spec.service_account_name,
            image_pull_secrets: spec.image_pull_secrets,
            security_context: spec.security_context,
            runtime_class_name: spec.runtime_class_name,
            host_users: spec.host_users,
            node_selector: spec.node_selector,
            tolerations: spec.tolerations,
            affinity: spec.affinity.map(|all| Affinity {
                node_affinity: all.node_affinity,
                ..Affinity::default()
            }),
            dns_policy: spec.dns_policy,
            dns_config: spec.dns_config,
            host_aliases: spec.host_aliases,
            ..PodSpec::default()
        }),
        status: None,
    }
}

fn undecided(why: &str) -> UpgradeState {
    UpgradeState::Blocked(format!("its trial Pod {why}. {WAY_OUT}"))
}

/// Says why a container of a trial Pod does not work, if that is certain.
fn failure(status: &ContainerStatus) -> Option<String> {
    let states = [&status.state, &status.last_state].into_iter().flatten();
    let ended = states
        .filter_map(|state| state.terminated.as_ref())
        .find(|ended| ended.exit_code != 0);
    // The kubelet restarts the sidecar, but not the init container.
    let reason = breakage(status).or(ended.filter(|_| status.name == INIT).and_then(|ended| ended.reason.as_deref()))?;
    let line = ended.and_then(|ended| ended.message.as_deref()?.lines().next_back());
    let line = line.map(|line| format!(": {}", String::from_iter(line.chars().take(QUOTED))));
    Some(format!(
        "the container {} of its trial Pod does not start ({reason}{})",
        status.name,
        line.unwrap_or_default()
    ))
}

/// Returns the result of a trial, once its Pod shows one.
pub(super) fn verdict(pod: Option<&Pod>) -> Option<UpgradeState> {
    let Some(pod) = pod.filter(|pod| pod.metadata.deletion_timestamp.is_none()) else {
        return Some(undecided("was deleted"));
    };
    let status = pod.status.as_ref()?;
    let phase = status.phase.as_deref();
    if inject::sidecar_of(pod).is_none() {
        return Some(undecided("got no sidecar: run `ursactl check`"));
    }
    if has_started(pod) || matches!(phase, Some("Running" | "Succeeded")) {
        return Some(UpgradeState::Done);
    }
    let ended = || {
        undecided(&format!(
            "has ended early ({})",
            status.reason.as_deref().unwrap_or("another container failed")
        ))
    };
    own_statuses(pod)
        .find_map(failure)
        .map(UpgradeState::Failed)
        .or_else(|| (phase == Some("Failed")).then(ended))
}

/// The newest trial of one controller.
struct Trial {
    rollout: u64,
    state: UpgradeState,
    /// The Pod that is yet to be created.
    due: Option<Box<Pod>>,
    /// When a trial without a result may be repeated.
    retry: Option<Deadline>,
}

/// Runs trials, and remembers their results. Clones share their state.
#[derive(Clone, Default)]
pub(super) struct Trials {
    all: Arc<Mutex<BTreeMap<Owner, Trial>>>,
    wake: Arc<Notify>,
}

impl Trials {
    /// Returns the state of a controller's trial, and starts one if needed. [`UpgradeState::Done`] means that the sidecar works.
    pub(super) fn state(&self, owner: &Owner, rollout: u64, pod: impl FnOnce() -> Pod) -> UpgradeState {
        let mut all = self.all.lock();
        let state = match all.get(owner).filter(|trial| trial.rollout == rollout) {
            // The state stays while the trial is repeated. A change would count as progress, and the wave would never pause.
            Some(trial) if trial.retry.as_ref().is_some_and(Deadline::has_passed) => trial.state.clone(),
            Some(trial) => return trial.state.clone(),
            None => UpgradeState::Busy("a trial Pod starts the new sidecar".to_owned()),
        };
        all.insert(
            owner.clone(),
            Trial {
                rollout,
                state: state.clone(),
                due: Some(Box::new(pod())),
                retry: None,
            },
        );
        self.wake.notify_one();
        state
    }

    /// Deletes the trial Pods that an earlier process has left, and then runs each trial to its end. Never returns.
    pub(super) async fn run(&self, client: &Client) {
        let selector = ListParams::default().labels(TRIAL).match_any();
        match Api::<Pod>::all(client.clone()).list(&selector).await {
            Ok(left) => drop(futures::future::join_all(left.items.iter().map(|pod| delete(client, pod))).await),
            Err(error) => warn!(error = %ErrorChain(&error), "cannot list the trial Pods of earlier upgrades"),
        }
        let mut running = FuturesUnordered::new();
        loop {
            for (owner, trial) in self.all.lock().iter_mut() {
                if let Some(pod) = trial.due.take() {
                    running.push(Box::pin(self.run_one(client, owner.clone(), trial.rollout, pod)));
                }
            }
            tokio::select! {
                () = self.wake.notified() => {}
                Some(()) = running.next() => {}
            }
        }
    }

    async fn run_one(&self, client: &Client, owner: Owner, rollout: u64, pod: Box<Pod>) {
        let pods = Api::<Pod>::namespaced(client.clone(), &owner.namespace);
        let state = match Box::pin(pods.create(&PostParams::default(), &pod)).await.map(Box::new) {
            Ok(pod) => {
                let state = Box::pin(follow(pods, &pod.name_any())).await;
                Box::pin(delete(client, &pod)).await;
                state
            }
            Err(kube::Error::Api(status)) => undecided(&format!("is refused: {}", status.message)),
            Err(error) => undecided(&format!("cannot be created: {}", ErrorChain(&error))),
        };
        info!(workload = %owner, ?state, "the trial of the new sidecar has ended");
        if let Some(trial) = self.all.lock().get_mut(&owner).filter(|trial| trial.rollout == rollout) {
            trial.retry = matches!(state, UpgradeState::Blocked(_)).then(|| Deadline::after(RETRY));
            trial.state = state;
        }
    }
}

/// Watches a trial Pod until it has a result, or its time is over.
async fn follow(pods: Api<Pod>, name: &str) -> UpgradeState {
    let decided = await_condition(pods, name, |pod: Option<&Pod>| verdict(pod).is_some());
    match within(TIMEOUT, Box::pin(decided)).await {
        Ok(Ok(pod)) => verdict(pod.as_ref()).unwrap_or_else(|| undecided("has no result")),
        Ok(Err(error)) => undecided(&format!("cannot be watched: {}", ErrorChain(&error))),
        Err(_) => undecided(&format!(
            "had no ready sidecar after {} minutes: see `kubectl events --for pod/{name}`, and your NetworkPolicies",
            TIMEOUT.as_secs() / 60
        )),
    }
}

async fn delete(client: &Client, pod: &Pod) {
    let (pods, name) = (
        Api::<Pod>::namespaced(client.clone(), &pod.namespace().unwrap_or_default()),
        pod.name_any(),
    );
    match pods.delete(&name, &DeleteParams::default()).await {
        Err(kube::Error::Api(status)) if status.code == 404 => {}
        Err(error) => warn!(pod = name, error = %ErrorChain(&error), "cannot delete a trial Pod"),
        Ok(_) => {}
    }
}
