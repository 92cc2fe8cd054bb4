//! Finds the `outlierDetection` of a MeshCircuitBreaker that can eject nothing.
//!
//! Envoy ejects an instance only if all ejected ones together then stay within `maxEjectionPercent`. Without that field, it can always
//! eject one.
//! Source: Envoy, `DetectorImpl::ejectHost` in `source/common/upstream/outlier_detection_impl.cc`.

use serde_json::Value;
use ursa_model::{
    Kind, Resource,
    kind::{
        common::{TargetKind, TargetRef},
        mesh_service::MeshServiceStatus,
    },
    labels::DISPLAY_NAME,
};
use ursa_policy::{ParsedPolicy, ServiceDestination, policy::OutboundPolicyItem};

use super::{MAX_FINDINGS, effect::active, survey::MeshCheckCache};
use crate::{CheckFinding, CheckStatus, listed};

/// The default of `minimumHosts` in the detectors that compare instances.
const DEFAULT_MINIMUM_HOSTS: u64 = 5;

/// Returns a finding for each item in `to` whose outlier detection cannot eject an instance.
pub(super) fn without_effect(resource: &Resource, survey: &MeshCheckCache) -> Vec<CheckFinding> {
    let Some(policy) = (resource.kind() == Kind::MeshCircuitBreaker).then(|| active(resource)).flatten() else {
        return Vec::new();
    };
    let of_item = |(index, item): (usize, &OutboundPolicyItem)| {
        item.conf.get("outlierDetection")?;
        let (what, advice) = obstacle(
            &MergedDetection::new(&policy, &item.target, &item.conf, survey),
            &policy,
            &item.target,
            survey,
        )?;
        let message = format!("spec.to[{index}].default.outlierDetection {what}");
        Some(CheckFinding::new(CheckStatus::Warning, message, advice))
    };
    policy.to.iter().enumerate().filter_map(of_item).take(MAX_FINDINGS).collect()
}

/// The `outlierDetection` of one item, followed by those of other items for the same target or for the whole mesh.
struct MergedDetection(Vec<Value>);

impl MergedDetection {
    fn new(policy: &ParsedPolicy, target: &TargetRef, own: &Value, survey: &MeshCheckCache) -> Self {
        let stored = survey.policies(Kind::MeshCircuitBreaker);
        let others = stored.iter().filter(|other| other.resource.key != policy.resource.key);
        let items = [policy].into_iter().chain(others).flat_map(|policy| &policy.to);
        let merged = items.filter(|item| item.target == *target || item.target.kind == TargetKind::Mesh);
        let all = [own].into_iter().chain(merged.map(|item| &*item.conf));
        Self(all.filter_map(|conf| conf.get("outlierDetection").cloned()).collect())
    }

    fn get(&self, pointer: &str) -> Option<&Value> {
        self.0.iter().find_map(|conf| conf.pointer(pointer))
    }

    fn is_on(&self, pointer: &str) -> bool {
        self.get(pointer) == Some(&Value::Bool(true))
    }

    /// Returns the number of instances that the least demanding detector needs, or `None` if no detector works.
    fn instances_for_a_detector(&self) -> Option<u64> {
        let counts = |name: &str| self.get(&format!("/detectors/{name}/consecutive")).is_some();
        let counts_local = counts("localOriginFailures") && self.is_on("/splitExternalAndLocalErrors");
        if counts("totalFailures") || counts("gatewayFailures") || counts_local {
            return Some(1);
        }
        let comparing = ["successRate", "failurePercentage"].map(|name| {
            self.get(&format!("/detectors/{name}"))?;
            let minimum = self.get(&format!("/detectors/{name}/minimumHosts")).and_then(Value::as_u64);
            Some(minimum.unwrap_or(DEFAULT_MINIMUM_HOSTS))
        });
        comparing.into_iter().flatten().min()
    }
}

/// Returns what keeps the settings from ejecting an instance, and the advice.
fn obstacle(merged: &MergedDetection, policy: &ParsedPolicy, target: &TargetRef, survey: &MeshCheckCache) -> Option<(String, String)> {
    let percent = merged.get("/maxEjectionPercent").and_then(Value::as_u64);
    // A limit of 0 is meant to eject nothing.
    if merged.is_on("/disabled") || percent == Some(0) {
        return None;
    }
    let Some(for_detector) = merged.instances_for_a_detector() else {
        let advice = "Give a detector a number in `consecutive`. `localOriginFailures` also needs `splitExternalAndLocalErrors: true`";
        return Some(("has no detector that works".to_owned(), advice.to_owned()));
    };
    let limit = percent.unwrap_or(100);
    let for_percent = 100_u64.div_ceil(limit);
    let needed = for_percent.max(for_detector);
    let services = instances(policy, target, survey);
    let small = Vec::from_iter(services.iter().filter(|(_, count)| *count < needed));
    if small.is_empty() {
        return None;
    }
    let examples = listed(small.iter().map(|(title, count)| format!("{title} with {count}")));
    let what = format!("ejects nothing from a service with fewer than {needed} instances, such as {examples}");
    let advice = match for_percent >= for_detector {
        true => format!("Raise `maxEjectionPercent` from {limit}. One of two instances needs 50, and an only instance 100"),
        false => format!("Lower `minimumHosts` of the detector from {for_detector}"),
    };
    Some((what, advice))
}

/// Returns the titles of the target's services that have instances, each with their number.
fn instances(policy: &ParsedPolicy, target: &TargetRef, survey: &MeshCheckCache) -> Vec<(String, u64)> {
    let kind = target.kind.kind().filter(|kind| *kind != Kind::Mesh).unwrap_or(Kind::MeshService);
    let labels = target.labels.clone().unwrap_or_default();
    let name = labels.get(DISPLAY_NAME).map(String::as_str);
    let services = survey.services(kind, name, policy.resource.zone().unwrap_or_default());
    let count = |service: &ServiceDestination| {
        let statuses = service
            .members()
            .iter()
            .filter_map(|member| member.resource.status::<MeshServiceStatus>().ok());
        let proxies: u64 = statuses.filter_map(|status| status.dataplane_proxies.total).map(u64::from).sum();
        proxies + service.outside().map_or(0, |outside| outside.spec.endpoints.len() as u64)
    };
    let counted = services
        .with_labels(kind, &labels)
        .filter(|service| !service.ports().is_empty())
        .map(|service| (survey.title(service.resource()), count(service)));
    counted.filter(|(_, count)| *count > 0).collect()
}
