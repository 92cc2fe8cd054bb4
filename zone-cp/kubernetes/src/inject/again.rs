//! Handles a Pod that already has a sidecar. The sidecar is not injected again, because other webhooks may have changed it, for example its
//! image registry. There are two such Pods:
//!
//! - Another webhook changed the Pod after injection, so the API server calls this one again. New containers may have probes, or
//!   come before the sidecar.
//! - The Pod is a copy. `kubectl debug --copy-to` keeps the containers, and removes the labels and annotations.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use kube::ResourceExt;
use serde_json::json;

use super::{
    Error, INIT, INJECTED, MESH, READINESS, REDIRECT, SIDECAR, Sidecar, annotation,
    changes::{ANNOTATIONS, Changes, INIT_CONTAINERS, LABELS, all_containers},
    containers::{self, CNI_FLAG, MESH_FLAG, PROBE_PORT_FLAG, TOKEN_FLAG},
    flag, marked, probe_port, probes,
};

fn is_ours(container: &&Container) -> bool {
    container.name == SIDECAR && flag(container, TOKEN_FLAG).is_some()
}

/// Gives a watched copy the marks of a Pod in the mesh, if it lacks them. The API server skips the webhook for copies when that is slow,
/// and the copy's sidecar would then wait for its Dataplane for ever.
pub(crate) fn recognise_copy(pod: &mut Pod) {
    let proxy = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten()).find(is_ours);
    let mesh = proxy.and_then(|proxy| flag(proxy, MESH_FLAG)).map(str::to_owned);
    if let Some(mesh) = mesh.filter(|_| annotation(pod, INJECTED).is_none() && !super::opts_out(pod)) {
        pod.labels_mut().entry(MESH.into()).or_insert(mesh);
        pod.annotations_mut().insert(INJECTED.into(), "true".into());
    }
}

/// Returns the changes for a Pod that has a container with the sidecar's name.
pub(super) fn changes(pod: &Pod, spec: &PodSpec, sidecar: &Sidecar) -> Result<Changes, Error> {
    let mut changes = Changes::default();
    let mut annotations = pod.annotations().clone();
    let mut port = probe_port(pod, spec)?;
    if let Some(proxy) = spec.init_containers.iter().flatten().find(is_ours) {
        if let Some(mesh) = flag(proxy, MESH_FLAG).filter(|_| !pod.labels().contains_key(MESH)) {
            let mut labels = pod.labels().clone();
            labels.insert(MESH.into(), mesh.into());
            changes.add(LABELS, labels);
        }
        // The sidecar keeps its port. An earlier release, which had another default, may have injected a Pod that is restored.
        let own_port = flag(proxy, PROBE_PORT_FLAG).and_then(|port| port.parse().ok());
        port = own_port.unwrap_or(port);
        if annotation(pod, INJECTED).is_none() {
            annotations = marked(pod, spec, sidecar);
            // The copy has lost the annotation that chose the port. Without the flag, the sidecar forwards no probes.
            port = own_port.unwrap_or(0);
            if flag(proxy, CNI_FLAG).is_some() {
                let not_redirected = [READINESS, port].into_iter().filter(|port| *port != 0).collect();
                let flags = containers::redirect_flags(pod, sidecar, &not_redirected)?;
                annotations.insert(REDIRECT.into(), json!(flags).to_string());
            }
        }
    }
    let is_injected = annotations.get(INJECTED).is_some_and(|value| value == "true");
    if is_injected && port != 0 && route_new_probes(spec, port, &mut changes) {
        let excluded = containers::excluded(port);
        let cni_flags = annotations
            .get(REDIRECT)
            .and_then(|flags| serde_json::from_str::<Vec<String>>(flags).ok());
        if let Some(mut flags) = cni_flags.filter(|flags| !flags.contains(&excluded)) {
            flags.push(excluded);
            annotations.insert(REDIRECT.into(), json!(flags).to_string());
        }
    }
    if annotations != *pod.annotations() {
        changes.add(ANNOTATIONS, annotations);
    }
    // A container has no network between the redirection and the sidecar. One that runs before `INIT` has the network without the mesh.
    let init = spec.init_containers.as_deref().unwrap_or_default();
    let redirected = init.iter().position(|container| container.name == INIT).map_or(0, |at| at + 1);
    if let Some(at) = init.iter().position(|container| is_ours(&container)).filter(|at| *at > redirected) {
        changes.move_item(INIT_CONTAINERS, at, redirected);
    }
    Ok(changes)
}

/// Routes the probes through the sidecar that do not go through it yet. Returns whether there were any.
fn route_new_probes(spec: &PodSpec, port: u16, changes: &mut Changes) -> bool {
    let (ours, others): (Vec<_>, Vec<_>) = all_containers(spec).partition(|(_, container)| [SIDECAR, INIT].contains(&&*container.name));
    let mut paths = BTreeSet::new();
    for (place, container) in others {
        paths.extend(probes::through_sidecar(&place, container, port, changes));
    }
    if paths.is_empty() {
        return false;
    }
    for (place, container) in ours {
        let Some(known) = &container.args else { continue };
        let more = match container.name == SIDECAR {
            true => containers::probe_flags(port, &paths),
            false => vec![containers::excluded(port)],
        };
        for arg in more.into_iter().filter(|arg| !known.contains(arg)) {
            changes.add(&format!("{place}/args/-"), arg);
        }
    }
    true
}
