//! Well-known label keys, the label syntax, and the labels that are computed on a write. Source: Kuma, `pkg/core/resources/labels`; label
//! syntax: Kubernetes.

use std::collections::BTreeMap;

use crate::{
    kind::{Kind, KindScope},
    validate::FieldViolations,
};

pub mod packed;
pub mod table;

/// Labels of a resource.
pub type Labels = BTreeMap<String, String>;

pub const DISPLAY_NAME: &str = "kuma.io/display-name";
pub const MESH: &str = "kuma.io/mesh";
pub const ORIGIN: &str = "kuma.io/origin";
pub const ZONE: &str = "kuma.io/zone";
pub const ENV: &str = "kuma.io/env";
pub const WORKLOAD: &str = "kuma.io/workload";
/// The label of the policies that let all callers in until `ursactl lock` removes them. Its value says why they exist.
pub const UNLOCKED: &str = "ursa.io/unlocked";
/// The label with the name that reports give to a Pod, such as that of its Deployment. [`WORKLOAD`] has its ServiceAccount.
pub const WORKLOAD_NAME: &str = "ursa.io/workload-name";
pub const POLICY_ROLE: &str = "kuma.io/policy-role";
pub const EFFECT: &str = "kuma.io/effect";
pub const KDS_SYNC: &str = "kuma.io/kds-sync";
pub const MANAGED_BY: &str = "kuma.io/managed-by";
/// Value of [`MANAGED_BY`] on resources that a zone derives from Kubernetes Pods and Services.
pub const K8S_CONTROLLER: &str = "k8s-controller";
pub const LISTENER_ZONE_INGRESS: &str = "kuma.io/listener-zoneingress";
pub const LISTENER_ZONE_EGRESS: &str = "kuma.io/listener-zoneegress";
pub const K8S_NAMESPACE: &str = "k8s.kuma.io/namespace";
pub const K8S_SERVICE_ACCOUNT: &str = "k8s.kuma.io/service-account";
/// Prefix of the labels that only a Kubernetes control plane sets.
pub const K8S_PREFIX: &str = "k8s.kuma.io/";
/// The values of the label [`ENV`]: `universal` on VMs, and `kubernetes` in a Kubernetes cluster.
pub const UNIVERSAL: &str = "universal";
pub const KUBERNETES: &str = "kubernetes";
pub const PROXY_TYPE: &str = "kuma.io/proxy-type";
pub const DELETION_GRACE: &str = "kuma.io/deletion-grace-period-started-at";
/// The label that holds the namespace of a multi-zone service. In Kubernetes, the value is always the service's own namespace. On a VM, the
/// value can be any namespace, and defaults to `default`.
pub const MULTI_ZONE_NAMESPACE: &str = "ursa.io/multi-zone-namespace";
/// The label that holds the service's name on a MeshMultiZoneService that the global control plane generated.
pub const MULTI_ZONE_SERVICE: &str = "ursa.io/multi-zone-service";
/// Value of `kuma.io/managed-by` on a generated MeshMultiZoneService.
pub const MULTI_ZONE_GENERATOR: &str = "multi-zone-generator";
/// The label that is `true` on a MeshService with a ServiceExport. It is also `true` on a generated MeshMultiZoneService if any of its services has a
/// ServiceExport.
pub const EXPORTED: &str = "ursa.io/exported";
/// The label that is `true` on a MeshService that represents all Pods of a headless Service.
pub const WHOLE_HEADLESS: &str = "ursa.io/whole-headless-service";
/// The label that is `true` on the Dataplane of a proxy that still belongs to Kuma. It gets calls, although nothing connects for it.
pub const STAND_IN: &str = "ursa.io/stand-in";

/// Whether a Dataplane with these labels stands in for a proxy of Kuma.
pub fn is_stand_in(labels: &Labels) -> bool {
    labels.get(STAND_IN).is_some_and(|value| value == "true")
}

/// Whether a user wrote the label [`ZONE`]. A zone gives its own resources the label [`ENV`] too, and an export keeps both.
pub fn has_handwritten_zone(labels: &Labels) -> bool {
    labels.contains_key(ZONE) && !labels.contains_key(ENV) && ResourceOrigin::of(labels) != Some(ResourceOrigin::Zone)
}

/// Maximum number of labels of a resource, with the computed ones. It also limits the memory that a peer's resource can take.
pub const MAX_LABELS: usize = 256;

/// Whether a resource was created at the global control plane or in a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResourceOrigin {
    Global,
    Zone,
}

impl ResourceOrigin {
    /// Reads the origin from a resource's labels. Returns `None` if the label is absent or has an unknown value.
    pub fn of(labels: &Labels) -> Option<Self> {
        match labels.get(ORIGIN).map(String::as_str) {
            Some("global") => Some(Self::Global),
            Some("zone") => Some(Self::Zone),
            _ => None,
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Global => "global",
            Self::Zone => "zone",
        }
    }
}

/// Whether every `wanted` label is present with its value. `kuma.io/display-name` is compared with `display_name`, even if `labels` lacks
/// that label.
pub fn matches(labels: &Labels, display_name: &str, wanted: &Labels) -> bool {
    wanted.iter().all(|(k, v)| {
        if k == DISPLAY_NAME {
            display_name == v
        } else {
            labels.get(k).is_some_and(|have| have == v)
        }
    })
}

/// The control plane that handles a write. The labels that are added to the resource depend on it.
#[derive(Clone, Copy, Debug)]
pub enum WritingControlPlane<'a> {
    Global,
    /// A zone control plane on VMs, with its zone's name.
    Zone(&'a str),
}

/// Returns the labels to store for a write: the request's labels plus the computed ones, as in Kuma's `pkg/core/resources/labels/compute.go`. `zone_listeners`
/// tells, for a Dataplane, whether it has an ingress and an egress listener.
pub fn computed(
    site: WritingControlPlane<'_>,
    kind: Kind,
    mesh: &str,
    name: &str,
    mut labels: Labels,
    zone_listeners: Option<(bool, bool)>,
) -> Labels {
    labels.insert(DISPLAY_NAME.into(), name.into());
    if kind.descriptor().scope == KindScope::Mesh {
        labels.entry(MESH.into()).or_insert_with(|| mesh.into());
    }
    match site {
        WritingControlPlane::Global => {
            labels.insert(ORIGIN.into(), ResourceOrigin::Global.as_str().into());
        }
        WritingControlPlane::Zone(zone) => {
            labels.insert(ORIGIN.into(), ResourceOrigin::Zone.as_str().into());
            if kind.descriptor().flags.provided_by_zone() {
                labels.entry(ZONE.into()).or_insert_with(|| zone.into());
                labels.entry(ENV.into()).or_insert_with(|| UNIVERSAL.into());
            }
        }
    }
    if let Some((ingress, egress)) = zone_listeners {
        for (label, present) in [(LISTENER_ZONE_INGRESS, ingress), (LISTENER_ZONE_EGRESS, egress)] {
            if present {
                labels.insert(label.into(), "enabled".into());
            } else {
                labels.remove(label);
            }
        }
        labels.remove(PROXY_TYPE);
    }
    labels
}

/// Validates the labels of a Dataplane that a proxy on a VM submits. The proxy may not choose the labels that say where it runs. It may not
/// set labels under `k8s.kuma.io/` either, because their values can appear in SPIFFE IDs. Only a Kubernetes control plane sets those
/// labels, from the Pod.
pub fn validate_proxy_labels(given: &Labels, zone: &str, mesh: &str, out: &mut FieldViolations) {
    validate(given, out);
    for (label, want) in [(ZONE, zone), (MESH, mesh), (ENV, UNIVERSAL)] {
        if given.get(label).is_some_and(|have| have != want) {
            out.add(format!("labels[\"{label}\"]"), format!("{label} label should have {want} value"));
        }
    }
    for label in given.keys().filter(|label| label.starts_with(K8S_PREFIX)) {
        out.add(
            format!("labels[\"{label}\"]"),
            format!("labels under {K8S_PREFIX} are set by a control plane on Kubernetes, not by a proxy"),
        );
    }
}

/// Checks label keys and values against Kubernetes' rules. Violations have the path `labels["<key>"]`. The display name label may be longer
/// than other values, because it is computed from the resource's name.
pub fn validate(labels: &Labels, out: &mut FieldViolations) {
    if labels.len() > MAX_LABELS {
        out.add("labels", format!("must have at most {MAX_LABELS} items"));
    }
    for (key, value) in labels {
        if !is_qualified_name(key) {
            out.add(
                format!("labels[\"{key}\"]"),
                "name part must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character",
            );
        }
        if key == crate::kuma_tags::LABEL {
            if let Err(reason) = crate::kuma_tags::decode(value) {
                out.add(format!("labels[\"{key}\"]"), reason);
            }
            continue;
        }
        let is_display_name = key == DISPLAY_NAME && crate::name::check_stored_name(value).is_ok();
        // The list of a secret's zones has commas, and its own validation.
        if !is_label_value(value) && !is_display_name && key != "ursa.io/zones" {
            out.add(format!("labels[\"{key}\"]"), "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character, at most 63 bytes");
        }
    }
}

fn is_label_part(s: &str) -> bool {
    let b = s.as_bytes();
    let alnum = |c: Option<&u8>| c.is_some_and(u8::is_ascii_alphanumeric);
    b.len() <= 63 && alnum(b.first()) && alnum(b.last()) && b.iter().all(|c| c.is_ascii_alphanumeric() || matches!(c, b'-' | b'_' | b'.'))
}

/// Whether `s` is a valid Kubernetes label value. It may be empty, and has at most 63 bytes.
pub fn is_label_value(s: &str) -> bool {
    s.is_empty() || is_label_part(s)
}

/// A Kubernetes qualified name: `[dns-subdomain/]name`.
pub fn is_qualified_name(s: &str) -> bool {
    match s.split_once('/') {
        Some((prefix, name)) => crate::name::is_dns1123_subdomain(prefix) && is_label_part(name),
        None => is_label_part(s),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_cannot_set_foreign_zone_mesh_or_kubernetes_labels() {
        let found = |pairs: &[(&str, &str)]| {
            let given = pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
            let mut found = FieldViolations::default();
            validate_proxy_labels(&given, "east", "default", &mut found);
            found.0.into_iter().map(|v| v.field).collect::<Vec<_>>()
        };
        let own = [
            (ZONE, "east"),
            (MESH, "default"),
            (ENV, "universal"),
            (WORKLOAD, "a"),
            ("team", "b"),
        ];
        assert_eq!(found(&own), Vec::<String>::new());
        for (label, value) in [
            (ZONE, "west"),
            (MESH, "other"),
            (ENV, "kubernetes"),
            (K8S_NAMESPACE, "kube-system"),
            (K8S_SERVICE_ACCOUNT, "admin"),
        ] {
            assert_eq!(found(&[(label, value)]), [format!("labels[\"{label}\"]")]);
        }
    }
}
