//! Tells an application's 401, 403 or 429 from that of a guard or a limit, by the requests that the proxies have answered themselves.

use std::collections::{BTreeMap, BTreeSet};

use ursa_model::{Resource, kind::mesh_service::is_behind};
use ursa_traffic::{
    CalledServicePort, TrafficEdge,
    alarms::TrafficAlarm,
    findings::DegradedEdge,
    intercepted::{FEATURE, InterceptedRequests},
};

use crate::{IncidentEvidence, caller, health::insight_of, why::MeshDiagnosisState};

/// An intercepted request explains the denials that callers report up to this many seconds later.
const REPORTED_WITHIN: u64 = 90;
/// The mesh is a cause if it has intercepted one request for this many denials.
const DENIALS_PER_REQUEST: u64 = 4;

/// Whether the proxies on the way are known to have passed on most of the denied requests of each of an alarm's callers.
pub(super) fn are_by_application(alarm: &TrafficAlarm, state: &MeshDiagnosisState<'_>, evidence: &IncidentEvidence) -> bool {
    let proxies = || state.proxies.iter().map(|proxy| &*proxy.resource);
    let at_port = |port: &CalledServicePort| {
        let services = state.port_of(port)?.destination.members();
        intercepted(
            proxies().filter(|proxy| services.iter().any(|one| is_behind(&one.resource, &one.spec.selector, proxy))),
            evidence,
        )
    };
    let at_caller = |edge: &TrafficEdge| match state.ends_of(edge).filter(|(proxy, _)| state.matched(proxy).gateway.is_some()) {
        Some(_) => intercepted(proxies().filter(|proxy| caller(proxy) == edge.from), evidence),
        None => Some(Vec::new()),
    };
    let ports = BTreeSet::from_iter(alarm.edges.iter().map(|edge| &edge.to));
    let ports = BTreeMap::from_iter(ports.into_iter().map(|port| (port, at_port(port))));
    let is_passed_on = |one: &DegradedEdge, now: u64| {
        let idle = one.quiet_since.or(one.last_bad).map_or(0, |last| now.saturating_sub(last));
        let all = ports.get(&one.edge.to)?.clone()?.into_iter().chain(at_caller(&one.edge)?);
        let recent = all.filter(|count| count.ago <= idle.saturating_add(REPORTED_WITHIN));
        let requests = recent.map(|count| count.requests).fold(0, u64::saturating_add);
        Some(requests.saturating_mul(DENIALS_PER_REQUEST) < one.counts.denials())
    };
    evidence.findings.iter().all(|window| {
        let edges = window.findings.iter().flat_map(|findings| &findings.edges);
        let mut denied = edges.filter(|one| one.counts.has_denials() && alarm.edges.contains(&one.edge));
        denied.all(|one| is_passed_on(one, window.until) == Some(true))
    })
}

/// Returns the counts of these proxies' workloads. `None` if no proxy is connected, or if a connected one or its zone does not count.
fn intercepted<'a, 'p>(
    proxies: impl Iterator<Item = &'p Resource>,
    evidence: &'a IncidentEvidence,
) -> Option<Vec<&'a InterceptedRequests>> {
    let (mut workloads, mut found) = (BTreeSet::new(), Vec::new());
    for proxy in proxies {
        match insight_of(&evidence.catalog, proxy).filter(|insight| insight.is_online()) {
            Some(insight) if !insight.has_feature(FEATURE) => return None,
            Some(_) => workloads.extend([(proxy.mesh(), caller(proxy))]),
            None => {}
        }
    }
    for (mesh, workload) in &workloads {
        let zone = evidence.findings.iter().find(|window| window.zone == workload.zone)?;
        let all = zone.findings.as_ref()?.intercepted.as_ref()?;
        found.extend(all.iter().find(|one| one.mesh == *mesh && one.workload == *workload));
    }
    (!workloads.is_empty()).then_some(found)
}
