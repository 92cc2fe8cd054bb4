//! Chooses the proxies that a permission for a service selects. `ursactl allow`, `suggest`, `lock` and the examples of `why` all ask here.

use ursa_model::{
    Labels, Resource, application,
    hash::hashed,
    kind::mesh_service::{MeshService, MeshServicePort},
    labels::{DISPLAY_NAME, ENV, K8S_NAMESPACE, WHOLE_HEADLESS, WORKLOAD, WORKLOAD_NAME},
    service_labels::{behind, port_behind, port_section},
};
use ursa_policy::ParsedResource;
use ursa_traffic::CalledServicePort;

use super::MeshDiagnosisState;

/// The label of a MeshService that names its Kubernetes Service.
pub(crate) const SERVICE_NAME: &str = "k8s.kuma.io/service-name";

/// Returns the labels that select a service's `proxies`, and none of another namespace. Returns `None` if the service selects nothing.
///
/// In a cluster, this is the label that the zone keeps on the Pods of the Service, so it follows a change of the selector. A zone before
/// 0.7 sets no such label.
pub(crate) fn labels_of<'a>(service: &ParsedResource<MeshService>, proxies: impl IntoIterator<Item = &'a Resource>) -> Option<Labels> {
    let key = service.resource.label(SERVICE_NAME).map(behind);
    let key = key.filter(|key| service.resource.labels.contains_key(key));
    match key.filter(|key| proxies.into_iter().all(|proxy| proxy.labels.contains_key(key))) {
        Some(key) => Some(within_namespace(service, [(key, "true".to_owned())].into())),
        None => selector_of(service),
    }
}

/// Returns the `sectionName` that follows a port of a Kubernetes Service to whichever port of its `proxies` it leads to. Returns `None` if
/// their zone does not label them for it.
pub(crate) fn section_of<'a>(
    state: &MeshDiagnosisState<'_>,
    service: &ParsedResource<MeshService>,
    port: &MeshServicePort,
    proxies: impl IntoIterator<Item = &'a Resource>,
) -> Option<String> {
    let name = service
        .resource
        .label(SERVICE_NAME)
        .filter(|name| service.resource.label(&behind(name)).is_some())?;
    let key = port_behind(name, port.port);
    let is_labelled = !state.is_older_zone(state.zone(&service.resource)) && proxies.into_iter().all(|proxy| proxy.label(&key).is_some());
    is_labelled.then(|| port_section(name, port.port))
}

/// Returns the labels that select the proxies of one workload, with those of its next release if the zone names that.
pub(crate) fn of_workload(proxy: &Resource) -> Labels {
    let name = if proxy.label(application::LABEL).is_some() {
        application::LABEL
    } else {
        WORKLOAD_NAME
    };
    let mut own = proxy.labels.clone();
    own.retain(|key, _| [WORKLOAD, K8S_NAMESPACE, name].contains(&key.as_str()));
    own.entry(WORKLOAD.to_owned()).or_default();
    own
}

/// Returns the present selector of a service, limited to its namespace. Returns `None` if it selects nothing.
pub(crate) fn selector_of(service: &ParsedResource<MeshService>) -> Option<Labels> {
    let (selector, namespace) = (&service.spec.selector, service.resource.label(K8S_NAMESPACE));
    let labels = match &selector.dataplane_ref {
        Some(proxy) => {
            let pod = namespace.and_then(|namespace| proxy.name.strip_suffix(namespace)?.strip_suffix('.'));
            Labels::from([(DISPLAY_NAME.to_owned(), pod.unwrap_or(&proxy.name).to_owned())])
        }
        None => Some(selector.dataplane_labels.as_ref()?.match_labels.clone()).filter(|labels| !labels.is_empty())?,
    };
    Some(within_namespace(service, labels))
}

fn within_namespace(service: &ParsedResource<MeshService>, mut labels: Labels) -> Labels {
    // A Pod's ServiceAccount may have the name of a workload of machines.
    let scope = [K8S_NAMESPACE, ENV]
        .into_iter()
        .find_map(|key| Some((key, service.resource.label(key)?)));
    if let Some((key, value)) = scope {
        labels.entry(key.to_owned()).or_insert_with(|| value.to_owned());
    }
    labels
}

/// Whether a service stands for one Pod of a headless Service.
pub(crate) fn is_one_pod(service: &ParsedResource<MeshService>) -> bool {
    service.spec.selector.dataplane_ref.is_some() && service.resource.labels.contains_key(SERVICE_NAME)
}

/// Whether `callee` is one Pod of the headless Service `whole`, also a Pod that has gone. Source of the name: `of_pod` in
/// `zone-cp/kubernetes/src/services/headless.rs`.
pub(crate) fn is_pod_of(state: &MeshDiagnosisState<'_>, callee: &CalledServicePort, whole: &Resource) -> bool {
    let is_near = state.zone(whole) == callee.zone && whole.label(K8S_NAMESPACE) == Some(callee.namespace.as_str());
    is_near && whole.labels.contains_key(WHOLE_HEADLESS) && callee.name.ends_with(&hashed(whole.display_name(), "", &[&callee.namespace]))
}

#[cfg(test)]
mod tests;
