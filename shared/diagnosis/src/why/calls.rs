//! Describes what a call meets on its way: the rollouts that affect it, and its caller's timeouts and connection limits.

use ursa_model::{Kind, Kri};
use ursa_policy::{ProxyPolicies, defaults::CONNECTION_LIMIT};
use ursa_rollout::{ActiveRollout, RolloutScope};
use ursa_state::ResourceCatalog;
use ursa_traffic::TrafficEdge;

use super::{CallFinding, CallProxyPair, CallStep};
use crate::{evidence, listed};

/// Returns the advice for a finding about a running rollout: the commands that show its status and abort it.
pub(crate) fn rollout_advice(rollout: &ActiveRollout) -> String {
    let (name, mesh) = (rollout.resource.name(), rollout.resource.mesh());
    let effect = if rollout.spec.is_upgrade() {
        "stops it, but Pods and earlier waves keep the new version"
    } else {
        "undoes it"
    };
    format!("`ursactl rollout status {name} --mesh {mesh}` shows its calls; `ursactl rollout abort` {effect}")
}

/// Describes what a rollout changes, and its progress.
pub(crate) fn describe_rollout(rollout: &ActiveRollout) -> String {
    let changes = listed(rollout.spec.changes.iter().map(|change| format!("{} {}", change.kind, change.name)));
    let changes = if rollout.spec.is_upgrade() {
        "the version of proxies"
    } else {
        &changes
    };
    format!(
        "Rollout {} is changing {changes}: {}",
        rollout.resource.name(),
        rollout.status.message
    )
}

/// Returns a finding for each rollout whose changes already apply to the call. The other diagnosis steps evaluate the policies with these
/// changes applied.
pub(super) fn rollouts(catalog: &ResourceCatalog, ends: &CallProxyPair) -> Vec<CallFinding> {
    let to_backend = |port: &Kri| TrafficEdge {
        to: evidence::callee(port.clone()),
        ..ends.edge.clone()
    };
    let edges = Vec::from_iter(ends.backends.iter().map(to_backend).chain([ends.edge.clone()]));
    let of_mesh = ActiveRollout::all(&catalog.durable).filter(|rollout| rollout.resource.mesh() == ends.edge.mesh);
    let reaching = of_mesh.filter(|rollout| {
        let scope = RolloutScope::of(rollout, catalog);
        edges.iter().any(|edge| scope.has_changes(edge))
    });
    let finding = |rollout: ActiveRollout| CallFinding::warning(CallStep::Rollout, describe_rollout(&rollout), rollout_advice(&rollout));
    reaching.map(finding).collect()
}

/// Names a caller's MeshCircuitBreakers for a port and their limits, as in `MeshCircuitBreaker tight sets maxRequests 2`.
/// It omits the lifted limits of a new mesh.
pub(crate) fn limits(matched: &ProxyPolicies, port: &Kri) -> String {
    let rule = matched.outbound.get(&Kind::MeshCircuitBreaker).and_then(|rules| rules.get(port));
    let Some((rule, limits)) = rule.and_then(|rule| Some((rule, rule.conf.get("connectionLimits")?.as_object()?))) else {
        return String::new();
    };
    let names = listed(rule.origins.iter().map(|origin| &origin.policy.name));
    let mut limits = Vec::from_iter(limits.iter().filter_map(|(field, value)| Some((value.as_u64()?, field))));
    limits.retain(|(value, _)| *value != u64::from(CONNECTION_LIMIT));
    if limits.is_empty() {
        return String::new();
    }
    limits.sort_unstable();
    let values = listed(limits.iter().map(|(value, field)| format!("{field} {value}")));
    format!("MeshCircuitBreaker {names} sets {values}")
}

/// Names a caller's MeshTimeouts for a port and their values, as in `MeshTimeout slow sets requestTimeout 2s`.
pub(super) fn timeouts(matched: &ProxyPolicies, port: &Kri) -> String {
    let Some(rule) = matched.outbound.get(&Kind::MeshTimeout).and_then(|rules| rules.get(port)) else {
        return String::new();
    };
    let fields = [
        "/http/requestTimeout",
        "/http/streamIdleTimeout",
        "/http/maxStreamDuration",
        "/idleTimeout",
    ];
    let value = |field: &&str| {
        Some(format!(
            "{} {}",
            field.rsplit('/').next()?,
            rule.conf.pointer(field)?.as_str().filter(|time| *time != "0s")?
        ))
    };
    let names = listed(rule.origins.iter().map(|origin| &origin.policy.name));
    format!("MeshTimeout {names} sets {}", listed(fields.iter().filter_map(value)))
}
