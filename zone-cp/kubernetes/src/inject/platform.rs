//! Fits an injected Pod to its cluster: ranges of user IDs, Pod security, private registries, autoscalers and resolvers.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{HostAlias, LocalObjectReference, PodSpec};
use kube::api::ObjectMeta;

use super::{Error, INIT, Sidecar, changes::Changes, containers::WORK_VOLUME, must_be};

/// The user that a sidecar runs as by default. Its own connections are not redirected.
pub(crate) const DEFAULT_USER: i64 = 5678;
/// OpenShift's annotation with the user IDs that a namespace may use, as `FIRST/COUNT` or `FIRST-LAST`.
const USER_RANGE: &str = "openshift.io/sa.scc.uid-range";
/// The label with a namespace's Pod security level.
const POD_SECURITY: &str = "pod-security.kubernetes.io/enforce";
/// The annotation that lists the `emptyDir` volumes for which Cluster Autoscaler does not keep a node. Source: its FAQ.
const SAFE_TO_EVICT: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes";

/// Returns the user of a namespace's proxies. That is the last ID of its range, because applications get the first. Source: Istio,
/// `GetProxyIDs` in `pkg/kube/inject/inject.go`.
pub(crate) fn user_in(namespace: &ObjectMeta) -> Result<i64, Error> {
    let Some(range) = namespace.annotations.as_ref().and_then(|all| all.get(USER_RANGE)) else {
        return Ok(DEFAULT_USER);
    };
    let last = || {
        let (first, second) = range.split_once(['/', '-'])?;
        let (first, second) = (first.parse::<i32>().ok()?, second.parse::<i32>().ok()?);
        let last = if range.contains('/') {
            first.checked_add(second.checked_sub(1)?)?
        } else {
            second
        };
        (last >= first.max(1)).then_some(i64::from(last))
    };
    last().ok_or_else(|| must_be(USER_RANGE, "a range such as 1000650000/10000, in the namespace"))
}

/// Returns a warning if the API server will probably refuse the init container, because its own message does not name the way out. A
/// cluster may exempt the Pod. Source: <https://kubernetes.io/docs/concepts/security/pod-security-admission/>.
pub(crate) fn privilege_warning(namespace: &ObjectMeta, sidecar: &Sidecar) -> Option<String> {
    let level = namespace.labels.as_ref().and_then(|all| all.get(POD_SECURITY));
    let is_restricted = level.is_some_and(|level| level != "privileged") || sidecar.user != DEFAULT_USER;
    (is_restricted && !sidecar.cni).then(|| {
        format!("container {INIT} needs root and NET_ADMIN, which this namespace restricts: set cni.enabled=true in the zone's chart")
    })
}

/// Whether a Pod cannot resolve `SERVICE.NAMESPACE.svc`, because its resolver does not search the cluster's domain.
pub(crate) fn lacks_cluster_dns(spec: &PodSpec) -> bool {
    let searches = || spec.dns_config.iter().flat_map(|config| config.searches.iter().flatten());
    let is_of_cluster = |domain: &String| {
        domain.trim_end_matches('.') == "cluster.local" || searches().any(|other| other.strip_prefix("svc.") == Some(domain.as_str()))
    };
    match spec.dns_policy.as_deref() {
        Some("Default") => true,
        Some("None") => !searches().any(is_of_cluster),
        _ => false,
    }
}

/// Adds the sidecar's volume to those that an autoscaler may delete.
pub(crate) fn allow_scale_down(annotations: &mut BTreeMap<String, String>) {
    let listed = annotations.entry(SAFE_TO_EVICT.to_owned()).or_default();
    let others = listed.split(',').filter(|name| !name.is_empty() && *name != WORK_VOLUME);
    *listed = Vec::from_iter(others.chain([WORK_VOLUME])).join(",");
}

impl Sidecar {
    /// Returns the host name of the control plane, which is `SERVICE.NAMESPACE.svc`.
    pub(crate) fn control_plane_host(&self) -> &str {
        let address = self.control_plane.trim_start_matches("https://");
        address.split_once(':').map_or(address, |(host, _)| host)
    }

    pub(crate) fn image_pull_secrets(&self) -> Vec<LocalObjectReference> {
        Vec::from_iter(self.pull_secrets.iter().cloned().map(|name| LocalObjectReference { name }))
    }
}

/// Lets the Pod pull the sidecar's image, and find the control plane.
pub(super) fn add_access(spec: &PodSpec, sidecar: &Sidecar, changes: &mut Changes) {
    changes.append(
        "spec/imagePullSecrets",
        spec.image_pull_secrets.as_deref(),
        sidecar.image_pull_secrets(),
    );
    let alias = sidecar.control_plane_ip.clone().map(|ip| HostAlias {
        ip,
        hostnames: Some(vec![sidecar.control_plane_host().to_owned()]),
    });
    changes.append("spec/hostAliases", spec.host_aliases.as_deref(), Vec::from_iter(alias));
}
