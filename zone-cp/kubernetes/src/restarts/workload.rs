//! Sums up the outdated and unready Pods of each workload. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{ContainerStatus, Pod, ResourceRequirements};
use kube::ResourceExt;
use ursa_questions::upgrade::{UpgradeState, unit_of_pod};

use super::controller::Owner;
use crate::{
    inject::{self, INIT, SIDECAR},
    pod_state::is_ready,
};

/// The label of a trial Pod.
pub(super) const TRIAL: &str = "ursa.io/trial";
/// The reasons for which the kubelet lets a container wait that it cannot run.
const BROKEN: [&str; 4] = ["CrashLoopBackOff", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName"];

/// A summary of one workload's outdated and unready Pods.
#[derive(Clone, Debug, Default)]
pub(super) struct Workload {
    pub(super) outdated: Vec<OutdatedPod>,
    /// The number of up-to-date Pods that are not ready.
    pub(super) unready: usize,
    /// The resources of an outdated sidecar. They have passed the namespace's quotas and limits.
    pub(super) resources: Option<ResourceRequirements>,
    /// Why an up-to-date sidecar cannot run.
    broken: Option<String>,
}

/// A Pod that has another sidecar than the one that the zone injects.
#[derive(Clone, Debug)]
pub(super) struct OutdatedPod {
    pub(super) name: String,
    pub(super) uid: Option<String>,
    /// `None` for a Pod that no restart replaces.
    owner: Option<Owner>,
    health: Health,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Health {
    Ready,
    Unready,
    /// The sidecar has not started, so the Pod has no network.
    Down,
    Terminating,
}

/// Returns an image without its registry and path, which other webhooks often replace.
fn short(image: &str) -> &str {
    image.rsplit('/').next().unwrap_or(image)
}

/// Returns the statuses of the containers that Ursa has added to a Pod.
pub(super) fn own_statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let lists = pod
        .status
        .iter()
        .flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
    lists
        .flatten()
        .flatten()
        .filter(|status| status.name == SIDECAR || status.name == INIT)
}

/// Whether the sidecar has passed its startup probe, and still runs.
pub(super) fn has_started(pod: &Pod) -> bool {
    own_statuses(pod).any(|status| status.name == SIDECAR && status.started == Some(true))
}

/// Returns why the kubelet cannot run a container, if it cannot.
pub(super) fn breakage(status: &ContainerStatus) -> Option<&str> {
    let reason = status.state.as_ref()?.waiting.as_ref()?.reason.as_deref();
    reason.filter(|reason| BROKEN.contains(reason))
}

/// Sums up the Pods of one namespace, by mesh and unit. `image` is that of an up-to-date sidecar.
pub(super) fn unsettled<'a>(pods: impl Iterator<Item = &'a Pod>, image: &str) -> BTreeMap<(String, String), Workload> {
    let mut workloads: BTreeMap<_, Workload> = BTreeMap::new();
    for pod in pods.filter(|pod| !pod.labels().contains_key(TRIAL)) {
        let Some(sidecar) = inject::sidecar_of(pod) else { continue };
        let own = short(inject::injected_image(sidecar).or(sidecar.image.as_deref()).unwrap_or_default());
        // A webhook may have added a digest.
        let is_outdated = own != short(image) && own.split('@').next() != Some(short(image));
        let health = match is_ready(pod) {
            true => Health::Ready,
            false if pod.metadata.deletion_timestamp.is_some() => Health::Terminating,
            false if has_started(pod) => Health::Unready,
            false => Health::Down,
        };
        if !is_outdated && matches!(health, Health::Ready | Health::Terminating) {
            continue;
        }
        let name = pod.name_any();
        let unit = unit_of_pod(&pod.namespace().unwrap_or_default(), &name, pod.labels());
        let workload = workloads.entry((inject::mesh_of(pod).to_owned(), unit)).or_default();
        if is_outdated {
            workload.resources = workload.resources.take().or_else(|| sidecar.resources.clone());
            workload.outdated.push(OutdatedPod {
                name,
                uid: pod.uid(),
                owner: Owner::of(pod),
                health,
            });
            continue;
        }
        workload.unready += 1;
        if let Some((container, reason)) = own_statuses(pod).find_map(|status| Some((&status.name, breakage(status)?))) {
            workload.broken = Some(format!("the container {container} of Pod {name} is in {reason}"));
        }
    }
    workloads
}

impl Workload {
    /// Returns the state of a workload whose restart has begun, or is not needed.
    pub(super) fn progress(&self) -> UpgradeState {
        match (&self.broken, self.outdated.len(), self.unready) {
            (Some(why), ..) => UpgradeState::Failed(why.clone()),
            (_, 0, 0) => UpgradeState::Done,
            (_, outdated, unready) => UpgradeState::Busy(format!(
                "Pods with the old sidecar: {outdated}; new Pods that are not ready: {unready}"
            )),
        }
    }

    /// Returns the controllers to restart, or why a restart would not replace all outdated Pods.
    pub(super) fn controllers(&self) -> Result<BTreeSet<&Owner>, String> {
        let owners: Option<_> = self.outdated.iter().map(|pod| pod.owner.as_ref()).collect();
        owners.ok_or_else(|| "it is no Deployment, StatefulSet or DaemonSet: replace its Pods yourself".to_owned())
    }

    /// Returns a controller's outdated Pods in one state.
    pub(super) fn pods(&self, owner: &Owner, health: Health) -> Vec<&OutdatedPod> {
        Vec::from_iter(
            self.outdated
                .iter()
                .filter(|pod| pod.health == health && pod.owner.as_ref() == Some(owner)),
        )
    }

    /// Whether a Pod is being replaced now.
    pub(super) fn is_changing(&self) -> bool {
        self.unready > 0 || self.outdated.iter().any(|pod| pod.health == Health::Terminating)
    }
}
