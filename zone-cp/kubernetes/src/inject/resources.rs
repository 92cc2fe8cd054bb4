//! The requests and limits of the injected containers.
//! Sources: <https://kubernetes.io/docs/concepts/policy/resource-quotas/>, <https://kubernetes.io/docs/concepts/workloads/pods/pod-qos/>.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{Container, LimitRange, Pod, PodSpec, ResourceQuota, ResourceRequirements},
    apimachinery::pkg::api::resource::Quantity,
};

use super::{
    SIDECAR, Sidecar,
    changes::{Changes, all_containers},
};
use crate::patches::Patches;

const CPU: &str = "cpu";
const MEMORY: &str = "memory";
/// The CPU limit of an injected container that must have one.
const QUOTA_CPU: &str = "1";

/// Builds requests for CPU and memory, with a limit for memory alone. A CPU limit would throttle calls.
pub(crate) fn requirements(cpu: &str, memory: &str, memory_limit: &str) -> ResourceRequirements {
    let entry = |name: &str, value: &str| (name.to_owned(), Quantity(value.into()));
    ResourceRequirements {
        requests: Some([entry(CPU, cpu), entry(MEMORY, memory)].into()),
        limits: Some([entry(MEMORY, memory_limit)].into()),
        claims: None,
    }
}

fn quantity<'a>(all: &'a Option<BTreeMap<String, Quantity>>, name: &str) -> Option<&'a Quantity> {
    all.as_ref()?.get(name)
}

fn has_cpu_limit(resources: &ResourceRequirements) -> bool {
    quantity(&resources.limits, CPU).is_some()
}

impl Sidecar {
    /// Returns the resources of the init container. By default they are the sidecar's. That adds nothing to the Pod's total, because the init
    /// container ends before the sidecar starts.
    pub(super) fn resources_of_init(&self, patches: &Patches) -> ResourceRequirements {
        match &self.init_resources {
            Some(own) => own.clone(),
            // A patch may set a limit below the sidecar's request, so it starts from the fixed values that it was written for.
            None if patches.redirect.iter().any(|(_, patch)| patch.path.starts_with("/resources")) => requirements("20m", "20Mi", "64Mi"),
            None => self.resources.clone(),
        }
    }

    /// Whether injection would add the Pod's only containers without a CPU limit.
    pub(crate) fn alone_lacks_cpu_limit(&self, pod: &Pod) -> bool {
        // A quota asks nothing of the containers of a Pod that has resources of its own.
        let Some(spec) = pod.spec.as_ref().filter(|spec| spec.resources.is_none()) else {
            return false;
        };
        let is_limited = |container: &Container| container.name != SIDECAR && container.resources.as_ref().is_some_and(has_cpu_limit);
        all_containers(spec).all(|(_, container)| is_limited(container))
            && !self.init_resources.iter().chain([&self.resources]).all(has_cpu_limit)
    }

    /// Gives the injected containers a CPU limit if they have none. Returns the warning for the user.
    pub(crate) fn limit_cpu(&mut self) -> String {
        for resources in self.init_resources.iter_mut().chain([&mut self.resources]) {
            let limits = resources.limits.get_or_insert_default();
            limits.entry(CPU.into()).or_insert_with(|| Quantity(QUOTA_CPU.into()));
        }
        format!(
            "a ResourceQuota requires CPU limits, so the mesh's containers get a limit of {QUOTA_CPU} CPU: \
             set another one in the chart value dataPlane.resources"
        )
    }
}

/// Whether a quota refuses every container without a CPU limit. A quota with scopes may not apply to the Pod.
pub(crate) fn requires_cpu_limit(quota: &ResourceQuota) -> bool {
    quota.spec.as_ref().is_some_and(|spec| {
        let has_scopes = spec.scope_selector.is_some() || spec.scopes.iter().flatten().next().is_some();
        !has_scopes && quantity(&spec.hard, "limits.cpu").is_some()
    })
}

/// Whether the API server gives every container a CPU limit from this LimitRange.
pub(crate) fn provides_cpu_limit(range: &LimitRange) -> bool {
    let mut items = range.spec.iter().flat_map(|spec| &spec.limits);
    items.any(|item| item.type_ == "Container" && quantity(&item.default, CPU).is_some())
}

/// Returns a warning if the Pod is of the class `Guaranteed`, and loses it through the `injected` containers.
pub(super) fn lost_class(spec: &PodSpec, injected: &[Container]) -> Option<String> {
    let is_guaranteed = |container: &Container| {
        let Some(resources) = &container.resources else { return false };
        // A missing request defaults to the limit.
        [CPU, MEMORY].into_iter().all(|name| {
            let request = quantity(&resources.requests, name);
            quantity(&resources.limits, name).is_some_and(|limit| request.is_none_or(|request| request == limit))
        })
    };
    let was_guaranteed = spec.resources.is_none() && all_containers(spec).all(|(_, container)| is_guaranteed(container));
    (was_guaranteed && !injected.iter().all(is_guaranteed)).then(|| {
        "the sidecar changes the Pod's QoS class from Guaranteed to Burstable: \
         to keep the class, set equal requests and limits in the chart value dataPlane.resources"
            .to_owned()
    })
}

/// Parses a quantity into thousandths of its unit. Source: the API reference of Kubernetes, "Quantity".
fn millis(quantity: &Quantity) -> Option<i128> {
    let number = quantity.0.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let suffix = quantity.0.get(number.len()..)?;
    let decimal = ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"]
        .into_iter()
        .zip((-2..).map(|power| 1000_f64.powi(power)));
    let binary = ["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]
        .into_iter()
        .zip((1..).map(|power| 1000.0 * 1024_f64.powi(power)));
    let (_, factor) = decimal.chain(binary).find(|(known, _)| *known == suffix)?;
    format!("{:.0}", number.parse::<f64>().ok()? * factor).parse().ok()
}

fn sum(one: &Quantity, other: &Quantity) -> Option<String> {
    const MEBI: i128 = 1024 * 1024 * 1000;
    let sum = millis(one)?.checked_add(millis(other)?)?;
    Some(if sum % MEBI == 0 {
        format!("{}Mi", sum / MEBI)
    } else {
        format!("{sum}m")
    })
}

/// Adds the sidecar's share to the requests and limits of the Pod as a whole. The API server refuses a Pod that requests less than its
/// containers. Source: Kubernetes, `validatePodResourceConsistency`.
pub(super) fn add_to_pod(spec: &PodSpec, injected: &[Container], changes: &mut Changes) {
    let Some((pod, own)) = spec
        .resources
        .as_ref()
        .zip(injected.last().and_then(|sidecar| sidecar.resources.as_ref()))
    else {
        return;
    };
    for name in [CPU, MEMORY] {
        let (request, limit) = (quantity(&pod.requests, name), quantity(&pod.limits, name));
        let own_request = quantity(&own.requests, name).or(quantity(&own.limits, name));
        // A limit that equals its request stays equal, so that the Pod keeps the class `Guaranteed`.
        let own_limit = quantity(&own.limits, name).filter(|_| request.and_then(millis) != limit.and_then(millis));
        for (field, given, share) in [("requests", request, own_request), ("limits", limit, own_limit.or(own_request))] {
            if let Some(sum) = given.zip(share).and_then(|(given, share)| sum(given, share)) {
                changes.add(&format!("spec/resources/{field}/{name}"), sum);
            }
        }
    }
}
