//! Decides whether a policy applies to a proxy, and to which of its inbounds and listeners. Source: Kuma, `pkg/plugins/policies/core/matchers/dataplane.go`.
//! In Kuma, no policy applies to a proxy without inbounds, unless it is a gateway.
//!
//! MeshHTTPRoute is an [`UnsupportedTarget`], like every other kind that is not allowed as a top-level target. Kuma's matcher still supports it, but Kuma's
//! validators reject it.

use std::collections::BTreeSet;

use serde::Serialize;
use ursa_model::{
    Kind, Labels, Resource, ResourceOrigin,
    kind::{
        common::{ProxyType, TargetKind, TargetRef},
        dataplane::Dataplane,
    },
    labels, role,
    service_labels::port_of_section,
    share::RolloutShare,
};

use crate::parsed::ParsedResource;

/// The parts of a proxy that a policy applies to.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct SelectedProxySections {
    /// Section names of inbounds and of listeners.
    pub sections: BTreeSet<String>,
    /// Whether the policy selects a proxy that has no inbounds or listeners. Such a proxy is a delegated gateway, or belongs to an
    /// application that only makes outgoing calls, such as a job.
    pub whole: bool,
}

impl SelectedProxySections {
    /// Whether the policy does not apply to the proxy at all.
    pub fn is_empty(&self) -> bool {
        self.sections.is_empty() && !self.whole
    }
}

/// The error for a kind that is not allowed as a policy's top-level target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unsupported targetRef kind '{}'", .0.as_str())]
pub struct UnsupportedTarget(pub TargetKind);

/// Whether the policy only shows what it would do (label `kuma.io/effect: shadow`).
pub fn is_shadow(policy: &Resource) -> bool {
    policy.label(labels::EFFECT) == Some("shadow")
}

/// Returns the inbounds and listeners of `dataplane` that the policy selects with this top-level `target`. A `target` of `None` means the whole mesh. The
/// caller must check [`is_shadow`] itself.
pub fn selects(
    policy: &Resource,
    target: Option<&TargetRef>,
    dataplane: &ParsedResource<Dataplane>,
) -> Result<SelectedProxySections, UnsupportedTarget> {
    let proxy = &dataplane.resource;
    if !same_zone(policy, proxy) || !same_namespace(policy, proxy) || RolloutShare::of(policy).is_some_and(|share| !share.contains(proxy)) {
        return Ok(SelectedProxySections::default());
    }
    let gateway = dataplane.spec.networking.gateway.is_some();
    let proxy_type = if gateway { ProxyType::Gateway } else { ProxyType::Sidecar };
    if target.is_some_and(|t| !t.proxy_types.is_empty() && !t.proxy_types.contains(&proxy_type)) {
        return Ok(SelectedProxySections::default());
    }
    let section = match target {
        None => None,
        Some(t) => match t.kind {
            TargetKind::Mesh => None,
            TargetKind::Dataplane => {
                if !t.labels.as_ref().is_none_or(|wanted| has_labels(proxy, wanted)) {
                    return Ok(SelectedProxySections::default());
                }
                t.section_name.as_deref().filter(|s| !s.is_empty())
            }
            other => return Err(UnsupportedTarget(other)),
        },
    };
    let net = &dataplane.spec.networking;
    let section = section.map(|written| inbound_section(dataplane, written));
    let only_calls = net.inbound.is_empty() && net.listeners.is_empty();
    let sections = net
        .inbound
        .iter()
        .map(|i| i.section())
        .chain(net.listeners.iter().map(|l| l.section()));
    Ok(SelectedProxySections {
        sections: sections.filter(|have| section.as_ref().is_none_or(|s| s == have)).collect(),
        whole: gateway || (only_calls && section.is_none()),
    })
}

/// Returns the name of the inbound that a `sectionName` means. One such as `cart:80` means whichever inbound is behind that port of a Service.
pub fn inbound_section(dataplane: &ParsedResource<Dataplane>, written: &str) -> String {
    let behind = port_of_section(&dataplane.resource, written);
    let inbound = dataplane
        .spec
        .networking
        .inbound
        .iter()
        .find(|inbound| Some(inbound.port) == behind);
    inbound.map_or_else(|| written.to_owned(), |inbound| inbound.section())
}

/// A policy created in a zone applies only to that zone's proxies, unless it has the producer role.
fn same_zone(policy: &Resource, proxy: &Resource) -> bool {
    if PolicyRole::of(policy) == PolicyRole::Producer
        || proxy.origin() != Some(ResourceOrigin::Zone)
        || policy.origin() != Some(ResourceOrigin::Zone)
    {
        return true;
    }
    match (policy.zone(), proxy.zone()) {
        (Some(policy), Some(proxy)) => policy == proxy,
        _ => true,
    }
}

/// A consumer or workload-owner policy applies only to the proxies of its namespace. So does a producer policy that creates files.
fn same_namespace(policy: &Resource, proxy: &Resource) -> bool {
    match PolicyRole::of(policy) {
        PolicyRole::Producer if policy.kind() != Kind::MeshAccessLog || !role::creates_files(&policy.spec) => true,
        PolicyRole::Producer | PolicyRole::Consumer | PolicyRole::WorkloadOwner => policy
            .label(labels::K8S_NAMESPACE)
            .is_some_and(|ns| ns == proxy.label(labels::K8S_NAMESPACE).unwrap_or_default()),
        PolicyRole::Unknown | PolicyRole::System => true,
    }
}

/// Whether the proxy has all `wanted` labels. A missing label counts as an empty value, as in Kuma.
pub fn has_labels(proxy: &Resource, wanted: &Labels) -> bool {
    wanted.iter().all(|(key, value)| {
        let have = if key == labels::DISPLAY_NAME {
            proxy.display_name()
        } else {
            proxy.label(key).unwrap_or_default()
        };
        have == value
    })
}

/// The role of a policy (label `kuma.io/policy-role`), in rising precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PolicyRole {
    Unknown,
    System,
    Producer,
    Consumer,
    WorkloadOwner,
}

impl PolicyRole {
    /// The role of a policy; `System` when it has none.
    pub fn of(policy: &Resource) -> Self {
        match policy.label(labels::POLICY_ROLE).unwrap_or_default() {
            "" | "system" => Self::System,
            "producer" => Self::Producer,
            "consumer" => Self::Consumer,
            "workload-owner" => Self::WorkloadOwner,
            _ => Self::Unknown,
        }
    }
}

#[cfg(test)]
mod tests;
