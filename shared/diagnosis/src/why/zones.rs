//! Finds the zones that get the calls to a service of several zones, after fail-over, the load-balancing strategy and drains.

use ursa_model::{
    Kind,
    drain::{DRAINED, TrafficShift},
    kind::mesh_service::ServiceState,
};
use ursa_policy::{
    DestinationPort,
    zones::{self, CrossZoneRoutingMode, EndpointDrainState, LOCAL_PRIORITY},
};
use ursa_state::records::{self, StoredRecord, UnreadableRecord};

use super::{
    CallFinding, CallStep, call_path,
    called::{self, Target},
    follow::Call,
    identity,
    mesh::listed,
};
use crate::health;

/// Where the calls to one port go.
#[derive(Default)]
pub(super) struct Choice<'a> {
    /// The services that get calls. If none can take calls, these are all that the caller may try.
    pub(super) serving: Vec<Target<'a>>,
    /// The services that get calls only after the serving ones have failed.
    pub(super) standby: Vec<Target<'a>>,
    /// Why the calls go there.
    pub(super) findings: Vec<CallFinding>,
}

/// Chooses among the services behind a destination, as the caller's proxy does.
pub(super) fn choose<'a>(call: &Call<'a>, backend: &DestinationPort<'a>) -> Choice<'a> {
    let mut targets = called::targets(call.state, call.caller, backend);
    if targets.iter().all(|target| !target.spans_zones) {
        return Choice {
            serving: targets,
            ..Choice::default()
        };
    }
    targets.sort_by_key(|target| target.is_other_zone);
    let own = call.state.zone(&call.caller.resource);
    let locality = zones::strategy(&call.state.matched(call.caller), backend).and_then(|conf| conf.locality_awareness);
    let order = locality
        .map(|locality| CrossZoneRoutingMode::of(&locality, backend, own))
        .unwrap_or_default();
    let (mut usable, mut down, mut excluded) = (Vec::new(), Vec::new(), Vec::new());
    let mut choice = Choice::default();
    for target in targets {
        let priority = match target.is_other_zone {
            true => order.priority(&target.zone, false),
            false => Some(LOCAL_PRIORITY),
        };
        match (priority, obstacle(call, &target)) {
            (Some(priority), None) => {
                let moved = Some(drained_percent(call, &target.zone).unwrap_or_else(|why| {
                    choice
                        .findings
                        .push(CallFinding::warning(CallStep::Zone, why.to_string(), why.advice()));
                    0
                }));
                usable.push((EndpointDrainState { moved, priority }, target));
            }
            (Some(_), Some(why)) => down.push((why, target)),
            (None, why) => excluded.push((why, target)),
        }
    }
    let strategy = || format!("MeshLoadBalancingStrategy {}", strategies(call, backend));
    if usable.is_empty() {
        let has_choice = down.is_empty() || excluded.iter().any(|(why, _)| why.is_none());
        let finding = has_choice.then(|| {
            let zones = listed(excluded.iter().map(|(_, target)| &target.zone));
            let message = format!("No allowed zone can take the call: {} excludes zone {zones}", strategy());
            let advice = format!("Start the service in zone {own}, or allow another zone in `crossZone.failover`");
            CallFinding::failed(CallStep::Zone, message, advice)
        });
        return Choice {
            serving: down.into_iter().map(|(_, target)| target).collect(),
            standby: Vec::new(),
            findings: Vec::from_iter(finding),
        };
    }
    let serves = zones::serving(&Vec::from_iter(usable.iter().map(|(standing, _)| *standing)));
    let mut reasons = Vec::new();
    let can_move = usable.iter().any(|(standing, _)| standing.moved < Some(DRAINED));
    for ((standing, target), serves) in usable.into_iter().zip(serves) {
        let zone = &target.zone;
        reasons.extend(match standing.moved.unwrap_or(0) {
            0 => None,
            _ if !can_move => Some(format!("zone {zone} is drained, but no other zone can take its calls")),
            DRAINED => Some(format!("zone {zone} is drained")),
            percent => Some(format!("zone {zone} is drained by {percent}%")),
        });
        if serves { &mut choice.serving } else { &mut choice.standby }.push(target);
    }
    if order != CrossZoneRoutingMode::Last {
        reasons.push(format!("{} orders the zones", strategy()));
    }
    let mut zones = Vec::from_iter(choice.serving.iter().map(|target| target.zone.as_str()));
    zones.dedup();
    let message = [vec![format!("The calls go to zone {}", listed(zones))], reasons].concat();
    choice.findings.push(CallFinding::ok(CallStep::Zone, message.join("; ")));
    // Another zone that is down matters only if the calls leave the caller's zone.
    let leaves = choice.serving.iter().any(|target| target.is_other_zone);
    choice.findings.extend(down.into_iter().filter(|_| leaves).map(|(why, target)| {
        let message = format!("The calls fail over from zone {}: {}", target.zone, why.message);
        CallFinding::warning(CallStep::Zone, message, why.advice)
    }));
    choice
}

/// Returns why calls cannot reach any instance of a service. The caller's proxy then avoids that service.
fn obstacle(call: &Call<'_>, target: &Target<'_>) -> Option<CallFinding> {
    let mut findings = called::proxies(call.state, target).1;
    if target.is_other_zone {
        findings.extend(call_path::gateway(call, target));
        findings.push(identity::of_caller(call.state, call.caller, target));
        let is_unavailable = target
            .member
            .is_some_and(|(service, _)| service.spec.state == ServiceState::Unavailable);
        findings.extend(is_unavailable.then(|| CallFinding::failed(CallStep::Proxies, format!("{} is not available", target.title), "")));
    }
    findings.into_iter().find(CallFinding::has_failed)
}

/// Returns the percentage of the caller's calls that a drain moves away from `zone`. A zone of an earlier version ignores drains.
fn drained_percent(call: &Call<'_>, zone: &str) -> Result<u8, UnreadableRecord> {
    let catalog = call.state.catalog;
    if health::zone_insight(catalog, call.state.zone(&call.caller.resource)).is_some_and(|insight| !insight.ursa_zone_drains) {
        return Ok(0);
    }
    let stored = records::get(&catalog.durable, &TrafficShift::KIND.named(zone)).filter(|stored| records::drained_zone(stored).is_some());
    stored.map_or(Ok(0), |stored| Ok(TrafficShift::parse(stored)?.percent.min(DRAINED)))
}

/// Names the MeshLoadBalancingStrategies that apply to the calls.
fn strategies(call: &Call<'_>, backend: &DestinationPort<'_>) -> String {
    let matched = call.state.matched(call.caller);
    let ports = [Some(backend.kri()), backend.multi_zone_kri()];
    let rules = ports.iter().flatten();
    let rules = rules.filter_map(|port| matched.outbound.get(&Kind::MeshLoadBalancingStrategy)?.get(port));
    let names = rules.flat_map(|rule| &rule.origins).map(|origin| &origin.policy.name);
    listed(std::collections::BTreeSet::from_iter(names))
}
