//! Labels each Dataplane with the Services in front of its Pod, and with their ports. A permission that selects such a label follows the
//! Service to its next release. This module does no I/O.

use k8s_openapi::api::core::v1::{Pod, Service};
use kube::ResourceExt;
use ursa_model::service_labels::{behind, port_behind};

use super::{declared, ports, selects, switch::compare, target};

/// Maximum number of Services in the labels of one Dataplane. A permission for a further one copies its selector.
const MAX_SERVICES: usize = 64;
/// Maximum number of ports of Services in the labels of one Dataplane. A permission for a further one names the Pod's port.
const MAX_PORTS: usize = 96;
/// The label by which Argo Rollouts tells the releases of one application apart.
const ROLLOUT_HASH: &str = "rollouts-pod-template-hash";
/// A Service may select one value of these labels in order to exclude the others.
const VERSIONS: [&str; 2] = ["version", "app.kubernetes.io/version"];

/// The Services of a namespace, each with one of the Pods that it selects.
pub(crate) struct Membership<'a>(Vec<(&'a Service, Option<&'a Pod>)>);

impl<'a> Membership<'a> {
    pub(crate) fn new(services: &[&'a Service], pods: impl Iterator<Item = &'a Pod> + Clone) -> Self {
        let with_pod = |service: &&'a Service| (*service, pods.clone().find(|pod| selects(service, pod)));
        Self(services.iter().map(with_pod).collect())
    }

    /// Returns the labels of a Pod's Dataplane. The next release gets them in advance, so that no call is denied during the switch.
    pub(crate) fn labels(&self, pod: &Pod) -> Vec<(String, String)> {
        let (selecting, others): (Vec<_>, Vec<_>) = self.0.iter().copied().partition(|(service, _)| selects(service, pod));
        let has_service = !selecting.is_empty();
        let next = others.into_iter().filter(|(service, current)| {
            may_be_next_release(service, pod, || has_service) && current.is_some_and(|current| program(current) == program(pod))
        });
        let released = Vec::from_iter(selecting.iter().filter_map(|(service, _)| Some((flagger_apex(service)?, *service))));
        let named = selecting.into_iter().chain(next).map(|(service, _)| (service.name_any(), service));
        let all = Vec::from_iter(named.chain(released).take(MAX_SERVICES));
        let of_ports = all.iter().flat_map(|(name, service)| {
            ports(service).filter_map(|port| Some((port_behind(name, port.port.unsigned_abs()), target(pod, port)?.0.to_string())))
        });
        let of_services = all.iter().map(|(name, _)| (behind(name), "true".to_owned()));
        of_services.chain(of_ports.take(MAX_PORTS)).collect()
    }
}

/// Returns `NAME` for Flagger's Services `NAME-primary` and `NAME-canary`, whose Pods take the calls to `NAME`.
///
/// Flagger creates both before it changes `NAME`. Source: Flagger 1.44, `Initialize` in `pkg/router/kubernetes_default.go`.
fn flagger_apex(service: &Service) -> Option<String> {
    let mut owners = service.owner_references().iter();
    owners.find(|owner| owner.kind == "Canary" && owner.api_version.starts_with("flagger.app/"))?;
    let name = service.metadata.name.as_deref()?;
    let apex = name.strip_suffix("-primary").or_else(|| name.strip_suffix("-canary"));
    apex.map(str::to_owned)
}

/// Whether a Pod differs from a Service's selector in one value that names no version, and declares its ports. A Pod behind another
/// Service has a job of its own, unless Argo Rollouts previews it there.
pub(crate) fn may_be_next_release(service: &Service, pod: &Pod, has_service: impl FnOnce() -> bool) -> bool {
    let Some((different, 1..)) = compare(service, pod) else {
        return false;
    };
    let is_declared = |(number, _): (u16, String)| declared(pod).any(|port| port.container_port == i32::from(number));
    let has_ports = || ports(service).all(|port| target(pod, port).is_some_and(is_declared));
    match different[..] {
        [ROLLOUT_HASH] => true,
        [key] => !VERSIONS.contains(&key) && has_ports() && !has_service(),
        _ => false,
    }
}

/// Returns what the releases of one program share: their ServiceAccount, the names of their containers, and their ports.
fn program(pod: &Pod) -> (Option<&str>, Vec<&str>, Vec<i32>) {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    (
        pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref()),
        containers.map(|container| container.name.as_str()).collect(),
        declared(pod).map(|port| port.container_port).collect(),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(labels: Value, account: &str, port: u16) -> Pod {
        let spec = json!({"serviceAccountName": account, "containers": [{"name": "app", "ports": [{"containerPort": port}]}]});
        serde_json::from_value(json!({"metadata": {"labels": labels}, "spec": spec})).unwrap()
    }

    fn service(name: &str, selector: Value) -> Service {
        serde_json::from_value(json!({"metadata": {"name": name}, "spec": {"selector": selector}})).unwrap()
    }

    /// Returns the Services in the labels of `other`, while `pay` selects the value `a` of the label `key`.
    fn services_of(key: &str, other: &Pod, more: &[Service]) -> Vec<String> {
        let selector = json!({"app": "pay", key: "a"});
        let (pay, current) = (service("pay", selector.clone()), pod(selector, "pay", 80));
        let services = Vec::from_iter(more.iter().chain([&pay]));
        let labels = Membership::new(&services, [&current, other].into_iter()).labels(other);
        Vec::from_iter(
            labels
                .into_iter()
                .filter_map(|(key, _)| Some(key.strip_prefix(&behind(""))?.to_owned())),
        )
    }

    #[test]
    fn service_label_is_set_on_next_release_pods_before_the_switch() {
        for key in ["color", "slot", ROLLOUT_HASH] {
            assert_eq!(services_of(key, &pod(json!({"app": "pay", key: "b"}), "pay", 80), &[]), ["pay"]);
        }
        let next = json!({"app": "pay", ROLLOUT_HASH: "b"});
        let found = services_of(ROLLOUT_HASH, &pod(next.clone(), "pay", 80), &[service("preview", next)]);
        assert_eq!(found, ["preview", "pay"]);
    }

    #[test]
    fn service_label_is_not_set_on_other_applications_or_versions() {
        let labels = |key: &str| json!({"app": "pay", key: "b"});
        for (key, other) in [
            ("version", pod(labels("version"), "pay", 80)),
            ("tier", pod(labels("tier"), "worker", 80)),
            ("tier", pod(labels("tier"), "pay", 6379)),
            ("tier", pod(json!({"app": "cart", "tier": "b"}), "pay", 80)),
            ("tier", pod(json!({"app": "pay"}), "pay", 80)),
        ] {
            assert_eq!(services_of(key, &other, &[]), [""; 0], "{:?}", other.labels());
        }
        let found = services_of("tier", &pod(labels("tier"), "pay", 80), &[service("admin", labels("tier"))]);
        assert_eq!(found, ["admin"]);
    }

    #[test]
    fn service_label_is_set_on_the_pods_of_flaggers_services() {
        let other = pod(json!({"app": "next"}), "pay", 80);
        for name in ["pay-primary", "pay-canary"] {
            let mut own = service(name, json!({"app": "next"}));
            assert_eq!(services_of("color", &other, &[own.clone()]), [name], "the name alone is not enough");
            let owner = json!([{"apiVersion": "flagger.app/v1beta1", "kind": "Canary", "name": "a", "uid": "1"}]);
            own.metadata.owner_references = serde_json::from_value(owner).unwrap();
            assert_eq!(services_of("color", &other, &[own]), [name, "pay"]);
        }
    }

    #[test]
    fn service_labels_of_a_pod_are_limited() {
        let many = Vec::from_iter((0..640).map(|number| service(&format!("s{number}"), json!({"app": "pay"}))));
        assert_eq!(services_of("a", &pod(json!({"app": "pay"}), "pay", 80), &many).len(), MAX_SERVICES);
    }
}
