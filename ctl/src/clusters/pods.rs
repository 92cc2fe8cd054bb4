//! Reads the state of Pods: whether they have a sidecar, and why they are not ready.
use k8s_openapi::api::core::v1::{Container, ContainerStatus, Event, PersistentVolumeClaim, Pod, PodCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use ursa_ctl_client::error::Result;

use super::kubectl::{Cluster, Object};

/// The label by which a namespace or a Pod asks for sidecars.
pub(crate) const INJECTION: &str = "kuma.io/sidecar-injection";
/// The seconds in which a running container must become ready, beyond the delays that its probes declare.
const START: i64 = 60;
/// The seconds in which a Pod must get its node, volumes and images, and run its init containers.
const PREPARATION: i64 = 300;

/// Whether a value of the label [`INJECTION`] asks for sidecars, or refuses them. Source: `zone-cp/kubernetes/src/inject.rs`.
pub(super) fn injection(value: &str) -> Option<bool> {
    match value {
        "enabled" | "true" | "yes" => Some(true),
        "disabled" | "false" | "no" => Some(false),
        _ => None,
    }
}

/// Whether the label of a namespace or a Pod asks for sidecars, or refuses them.
pub(crate) fn asks_for_sidecar(object: &impl Object) -> Option<bool> {
    injection(object.label(INJECTION))
}

/// Lists the Pods that have not ended.
pub(crate) fn live(cluster: &Cluster, namespace: &str) -> Result<Vec<Pod>> {
    let mut pods = cluster.all(namespace, "")?;
    pods.retain(|pod| !["Succeeded", "Failed"].contains(&phase(pod)));
    Ok(pods)
}

fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    pod.spec
        .iter()
        .flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers))
}

fn statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let lists = pod
        .status
        .iter()
        .flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
    lists.flatten().flatten()
}

fn condition<'a>(pod: &'a Pod, kind: &str) -> Option<&'a PodCondition> {
    pod.status.as_ref()?.conditions.iter().flatten().find(|one| one.type_ == kind)
}

pub(crate) fn has_sidecar(pod: &Pod) -> bool {
    containers(pod).any(|container| container.name == "kuma-sidecar")
}

pub(crate) fn is_ready(pod: &Pod) -> bool {
    condition(pod, "Ready").is_some_and(|ready| ready.status == "True")
}

/// Whether a Pod has been unready for longer than a start takes. `now` is in seconds since 1970.
pub(super) fn is_broken(pod: &Pod, now: i64) -> bool {
    let age = |time: &Time| now - time.0.as_second();
    let changed = condition(pod, "Ready").and_then(|ready| ready.last_transition_time.as_ref());
    let unready = changed.or(pod.metadata.creation_timestamp.as_ref()).map_or(0, age);
    let has_failed = statuses(pod)
        .filter_map(|one| one.state.as_ref()?.waiting.as_ref()?.reason.as_deref())
        .any(|reason| {
            // Such as CrashLoopBackOff, ErrImagePull, CreateContainerConfigError and InvalidImageName.
            ["BackOff", "Err", "Invalid"].iter().any(|part| reason.contains(part))
        });
    let declared = containers(pod).map(declared_start).max().unwrap_or(0);
    // A container that restarts would otherwise count as starting for ever.
    let first_runs = statuses(pod).filter(|one| one.restart_count == 0 && !one.ready && phase(pod) == "Running");
    let running = first_runs
        .filter_map(|one| one.state.as_ref()?.running.as_ref()?.started_at.as_ref())
        .map(age)
        .max();
    let is_late = running.is_some_and(|running| running.min(unready) > START + declared) || unready > PREPARATION + declared;
    !is_ready(pod) && !pod.is_stopping() && (is_late || (has_failed && unready > START))
}

/// Returns the seconds that a container's probes allow for its start. The defaults are those of Kubernetes.
fn declared_start(container: &Container) -> i64 {
    let seconds = |field: Option<i32>, default: i32| i64::from(field.unwrap_or(default));
    let probes = [&container.startup_probe, &container.readiness_probe, &container.liveness_probe];
    let delay = probes
        .into_iter()
        .flatten()
        .map(|probe| seconds(probe.initial_delay_seconds, 0))
        .max();
    let tries = container.startup_probe.as_ref();
    delay.unwrap_or(0) + tries.map_or(0, |probe| seconds(probe.period_seconds, 10) * seconds(probe.failure_threshold, 3))
}

/// Says why a Pod does not start. Returns `None` if it is ready, or only needs time.
pub(crate) fn problem(pod: &Pod) -> Option<String> {
    let of_container = statuses(pod).filter(|container| !container.ready).find_map(|container| {
        let waiting = container.state.as_ref().and_then(|state| state.waiting.as_ref());
        let ended = container.last_state.as_ref().and_then(|state| state.terminated.as_ref());
        let last_line = ended.and_then(|ended| ended.message.as_ref()?.trim().lines().last());
        let message = last_line.or(waiting.and_then(|waiting| waiting.message.as_deref()))?;
        let reason = waiting.and_then(|waiting| waiting.reason.as_deref()).unwrap_or("has ended");
        Some(format!("{} {reason}: {message}", container.name))
    });
    let unscheduled = condition(pod, "PodScheduled").filter(|one| one.reason.as_deref() == Some("Unschedulable"));
    let problem = of_container.or_else(|| unscheduled?.message.clone())?;
    Some(format!("Pod {}: {problem}", pod.name()))
}

/// Like [`problem`], and adds the last event of a claim that the Pod waits for. Kubernetes reports a missing volume driver only in the
/// claim's Normal event `ExternalProvisioning`.
pub(crate) fn diagnose(cluster: &Cluster, pod: &Pod) -> Option<String> {
    let of_claim = || {
        let names = claim_names(pod);
        if names.is_empty() || phase(pod) != "Pending" {
            return None;
        }
        let claims = cluster.all::<PersistentVolumeClaim>(pod.namespace(), "").ok()?;
        let is_pending =
            |claim: &PersistentVolumeClaim| claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Pending");
        let claim = claims
            .iter()
            .find(|one| is_pending(one) && names.iter().any(|name| name == one.name()))?;
        let event = last_event(cluster, pod.namespace(), |event| event.involved_object.uid == claim.metadata.uid)?;
        Some(format!("the PersistentVolumeClaim {} is pending: {event}", claim.name()))
    };
    match (problem(pod), of_claim()) {
        (Some(problem), Some(claim)) => Some(format!("{problem}; {claim}")),
        (problem, claim) => problem.or(claim),
    }
}

/// Lists the names of a Pod's claims. The claim of an ephemeral volume is called `POD-VOLUME`.
fn claim_names(pod: &Pod) -> Vec<String> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let names = volumes.filter_map(|volume| match &volume.persistent_volume_claim {
        Some(claim) => Some(claim.claim_name.clone()),
        None => volume.ephemeral.as_ref().map(|_| format!("{}-{}", pod.name(), volume.name)),
    });
    names.collect()
}

/// Returns the newest warning about the objects whose names begin with `prefix`.
pub(crate) fn last_warning(cluster: &Cluster, namespace: &str, prefix: &str) -> Option<String> {
    last_event(cluster, namespace, |event| {
        event.type_.as_deref() == Some("Warning") && event.involved_object.name.as_ref().is_some_and(|name| name.starts_with(prefix))
    })
}

fn last_event(cluster: &Cluster, namespace: &str, is_meant: impl Fn(&Event) -> bool) -> Option<String> {
    // The scheduler's events have only the newer fields.
    let time = |event: &Event| {
        let repeated = event.series.as_ref().and_then(|series| series.last_observed_time.as_ref());
        let newer = repeated.or(event.event_time.as_ref()).map(|time| time.0);
        newer.max(event.last_timestamp.as_ref().map(|time| time.0))
    };
    let events = cluster.all::<Event>(namespace, "").ok()?;
    events.into_iter().filter(is_meant).max_by_key(time)?.message
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the first second at which a Pod counts as broken that has been unready since second 0.
    fn broken_from(phase: &str, container: &Value, status: &Value) -> Option<i64> {
        let conditions = json!([{"type": "Ready", "status": "False", "lastTransitionTime": "1970-01-01T00:00:00Z"}]);
        let status = json!({"phase": phase, "conditions": conditions, "containerStatuses": [status]});
        let pod = serde_json::from_value(json!({"spec": {"containers": [container]}, "status": status})).unwrap();
        (0..3600).find(|now| is_broken(&pod, *now))
    }

    #[test]
    fn pod_counts_as_broken_only_after_its_startup_allowance() {
        let running = |restarts: u8, since: &str| json!({"restartCount": restarts, "state": {"running": {"startedAt": since}}});
        let waiting = |reason: &str| json!({"state": {"waiting": {"reason": reason}}});
        let (plain, slow) = (json!({}), json!({"startupProbe": {"failureThreshold": 60}}));
        assert_eq!(broken_from("Running", &plain, &running(0, "1970-01-01T00:00:00Z")), Some(61));
        // Its image took two minutes.
        assert_eq!(broken_from("Running", &plain, &running(0, "1970-01-01T00:02:00Z")), Some(181));
        assert_eq!(broken_from("Running", &slow, &running(0, "1970-01-01T00:00:00Z")), Some(661));
        assert_eq!(broken_from("Running", &plain, &running(9, "1970-01-01T00:05:00Z")), Some(301));
        assert_eq!(broken_from("Running", &slow, &waiting("CrashLoopBackOff")), Some(61));
        assert_eq!(broken_from("Pending", &plain, &waiting("ContainerCreating")), Some(301));
    }
}
