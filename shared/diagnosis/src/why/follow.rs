//! Follows a call from the caller's proxy to one backend: to each zone that gets its calls, and there through all checks of the called side.

use std::sync::Arc;

use ursa_model::kind::dataplane::Dataplane;
use ursa_policy::{DestinationPort, ParsedResource};

use super::{
    CallFinding, CallStep, ReceivingProxy, ZoneDiagnosisFacts, authorizers, behind,
    branches::{self, MAX_BRANCHES, Trail},
    call_path,
    called::{self, Target},
    faults, identity,
    mesh::MeshDiagnosisState,
    permission,
    request::Request,
    zones,
};
use crate::{CheckStatus, hazards::MeshCheckCache};

/// The calls of one proxy.
#[derive(Clone, Copy)]
pub(super) struct Call<'a> {
    pub(super) state: &'a MeshDiagnosisState<'a>,
    pub(super) survey: &'a MeshCheckCache,
    pub(super) reports: &'a ZoneDiagnosisFacts,
    pub(super) caller: &'a Arc<ParsedResource<Dataplane>>,
    /// Whether the proxy itself makes the call, to ask an authorization service. That service's own authorizers are not followed.
    pub(super) is_check: bool,
}

/// Follows a call without a path to one port, by the catalog alone.
pub(super) fn trace(
    state: &MeshDiagnosisState<'_>,
    survey: &MeshCheckCache,
    caller: &Arc<ParsedResource<Dataplane>>,
    port: &DestinationPort<'_>,
) -> Trail {
    let call = Call {
        state,
        survey,
        reports: &ZoneDiagnosisFacts::default(),
        caller,
        is_check: false,
    };
    call.reach(port, &Request::default())
}

/// Whether the permissions let all requests of an edge in, or none. `None` if that depends on the request, or is not known.
pub(crate) fn is_let_in(state: &MeshDiagnosisState<'_>, survey: &MeshCheckCache, edge: &ursa_traffic::TrafficEdge) -> Option<bool> {
    if edge.from.is_outside() {
        return permission::lets_outside_in(state, &edge.to).then_some(true);
    }
    // A job that has ended must not turn its application's refusals into a page.
    if !state
        .proxies
        .iter()
        .any(|proxy| crate::evidence::caller(&proxy.resource) == edge.from)
    {
        return Some(true);
    }
    // A gateway has guards of its own.
    let (caller, port) = state.ends_of(edge).filter(|(caller, _)| state.matched(caller).gateway.is_none())?;
    let mut findings = trace(state, survey, caller, &port).findings;
    findings.retain(|finding| matches!(finding.step, CallStep::Zone | CallStep::Permission | CallStep::Configuration));
    match findings.iter().find(|finding| finding.step == CallStep::Permission)?.has_failed() {
        true => Some(false),
        false => findings.iter().all(|finding| finding.verdict == CheckStatus::Ok).then_some(true),
    }
}

impl Call<'_> {
    /// Follows the call to one port of a destination.
    pub(super) fn reach(&self, backend: &DestinationPort<'_>, request: &Request) -> Trail {
        let choice = zones::choose(self, backend);
        let branch = |target: &Target<'_>| (format!("Calls to zone {}", target.zone), self.visit(target, request));
        let mut trail = branches::join(CallStep::Zone, choice.serving.iter().map(branch));
        let is_retried = trail.has_failed() && trail.findings.iter().all(|finding| !finding.has_failed() || finding.is_retried);
        let mut others = choice.standby.iter().filter(|_| is_retried).take(MAX_BRANCHES);
        if let Some(other) = others.find(|target| !self.visit(target, request).has_failed()) {
            for finding in trail.findings.iter_mut().filter(|finding| finding.has_failed()) {
                (finding.verdict, finding.decides) = (CheckStatus::Warning, true);
                finding.message += &format!("; a retry may succeed in zone {}", other.zone);
            }
        }
        trail.backends = vec![backend.kri()];
        trail.after(choice.findings)
    }

    fn visit(&self, target: &Target<'_>, request: &Request) -> Trail {
        let mut findings = vec![identity::of_caller(self.state, self.caller, target)];
        findings.extend(call_path::gateway(self, target));
        self.arrive(target, request, findings)
    }

    /// Checks the called side. `findings` has the steps before it.
    pub(super) fn arrive(&self, target: &Target<'_>, request: &Request, mut findings: Vec<CallFinding>) -> Trail {
        let state = self.state;
        let (served, of_proxies) = called::proxies(state, target);
        findings.extend(of_proxies);
        let first = served.first().filter(|_| !self.is_check);
        let asked = first.map(|first| authorizers::of(state, self.survey, target, first));
        let asked = asked.unwrap_or_default();
        let obstacles = Vec::from_iter(
            asked
                .iter()
                .filter_map(|one| Some((one, authorizers::follow(self, &first?.proxy, one)?))),
        );
        let void = obstacles.iter().filter(|(_, obstacle)| obstacle.voids_check);
        let void = Vec::from_iter(void.map(|(one, _)| one.policy.clone()));
        findings.extend(permission::check(self, target, &served, request.path.as_deref(), &void));
        findings.extend(obstacles.into_iter().map(|(_, obstacle)| obstacle.finding));
        findings.extend(faults::check(self, target, &served, request));
        behind::of_target(state, self.reports, target, &served, &mut findings);
        let called = first.map(|first| ReceivingProxy {
            proxy: first.proxy.resource.clone(),
            inbound: first.statistics.clone(),
            authorizers: asked.into_iter().filter(|one| !one.fails_open).map(|one| one.port).collect(),
        });
        Trail {
            findings,
            backends: Vec::new(),
            called,
        }
    }
}
