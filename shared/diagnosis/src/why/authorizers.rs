//! Follows the call that a called proxy makes to its authorization service. Without that service's answer, a request gets 503.

use std::{cell::LazyCell, collections::BTreeSet, sync::Arc};

use ursa_model::{
    Kind, Kri,
    kind::{dataplane::Dataplane, external_auth::AuthProtocol},
};
use ursa_policy::ParsedResource;
use ursa_traffic::TrafficEdge;

use super::{
    CallFinding, CallStep, ReceivingProxy, ZoneDiagnosisFacts,
    called::{ServingProxy, Target},
    follow::{Call, trace},
    guards,
    mesh::{Connection, MeshDiagnosisState},
    name,
    request::Request,
};
use crate::{
    CheckStatus, IncidentEvidence,
    hazards::{self, Authorization, MeshCheckCache},
};

/// Maximum number of authorization services that are followed for one port.
pub(crate) const MAX_AUTHORIZERS: usize = 4;

/// An authorization service that a proxy asks about each request.
pub(super) struct Authorizer {
    pub(super) port: Kri,
    /// The policy that names the service, as in `MeshTrafficPermission ask`.
    pub(super) policy: String,
    /// Whether requests pass if the service does not answer.
    pub(super) fails_open: bool,
    /// Whether the proxy asks by HTTP. It then passes on a 403 for its own call as the service's denial.
    is_http: bool,
}

impl Authorizer {
    /// Finds the service that the proxies of a zone ask.
    fn new(check: &Authorization, survey: &MeshCheckCache, zone: &str) -> Option<Self> {
        Some(Self {
            port: check.resolve(survey, zone)?,
            fails_open: check.auth.fail_open,
            is_http: check.auth.protocol == AuthProtocol::Http,
            policy: check.title.clone(),
        })
    }
}

/// Why a proxy gets no answer from an authorization service.
pub(super) struct Obstacle {
    pub(super) finding: CallFinding,
    /// Whether the service refuses the proxy, and `failOpen` therefore lets every request pass.
    pub(super) voids_check: bool,
}

/// Returns a finding for each `externalAuth` with `failOpen` whose service refuses a proxy that asks it, for `ursactl check`. It follows one
/// connected proxy of each workload.
pub(crate) fn void_checks(evidence: &IncidentEvidence) -> Vec<crate::CheckFinding> {
    let (meshes, reports, mut found) = (evidence.catalog.list(Kind::Mesh), ZoneDiagnosisFacts::default(), Vec::new());
    let names = meshes.iter().map(|mesh| mesh.name());
    for mesh in names.filter(|name| evidence.mesh.as_deref().is_none_or(|wanted| wanted == *name)) {
        let survey = MeshCheckCache::new(&evidence.catalog, mesh);
        let state = LazyCell::new(|| MeshDiagnosisState::new(&evidence.catalog, mesh, evidence.here.as_deref(), evidence.now));
        for (check, proxies) in hazards::failing_open(&survey) {
            let mut workloads = BTreeSet::new();
            let online = proxies.into_iter().filter(|proxy| state.connection(proxy) == Connection::Online);
            let mut distinct = online.filter(|proxy| workloads.insert(crate::evidence::caller(proxy)));
            found.extend(distinct.find_map(|proxy| {
                let authorizer = Authorizer::new(&check, &survey, state.zone(&proxy))?;
                let subject = crate::FindingSubject::named(Kind::Workload.name(), proxy.reported_workload()).in_mesh(mesh);
                let caller = Arc::new(ParsedResource::parse(proxy).ok()?);
                let call = Call {
                    state: &state,
                    survey: &survey,
                    reports: &reports,
                    caller: &caller,
                    is_check: true,
                };
                let refusal = follow(&call, &caller, &authorizer).filter(|obstacle| obstacle.voids_check)?.finding;
                Some(crate::CheckFinding::new(CheckStatus::Failed, refusal.message, refusal.advice).about(subject))
            }));
        }
    }
    found
}

/// A called proxy that asks authorization services.
pub(crate) struct Asked {
    pub(crate) called: ReceivingProxy,
    /// Why one of these services cannot answer, if the configuration and the proxies' states show that.
    pub(crate) failure: Option<CallFinding>,
}

/// Follows the calls of an edge to the authorization services of the called port. Returns `None` if that port asks none.
pub(crate) fn of_edge(state: &MeshDiagnosisState<'_>, survey: &MeshCheckCache, edge: &TrafficEdge) -> Option<Asked> {
    let (caller, backend) = state.ends_of(edge)?;
    let trail = trace(state, survey, caller, &backend);
    // The permission step reports a service that does not exist.
    let is_guard = |finding: &CallFinding| finding.is_retried && matches!(finding.step, CallStep::Permission | CallStep::Authorization);
    let failure = trail.findings.into_iter().find(|finding| finding.has_failed() && is_guard(finding));
    let called = trail.called.filter(|called| failure.is_some() || !called.authorizers.is_empty())?;
    Some(Asked { called, failure })
}

/// Returns the authorization services of the port that receives a call. The permission step reports those that do not exist.
pub(super) fn of(state: &MeshDiagnosisState<'_>, survey: &MeshCheckCache, target: &Target<'_>, served: &ServingProxy) -> Vec<Authorizer> {
    if !guards::is_http_at(target, served) {
        return Vec::new();
    }
    let checks = guards::authorizations(survey, &state.matched(&served.proxy), &guards::port(target, served));
    let resolved = checks
        .iter()
        .filter_map(|check| Authorizer::new(check, survey, state.zone(&served.proxy.resource)));
    resolved.take(MAX_AUTHORIZERS).collect()
}

/// Returns a finding if the proxy `asking` cannot get an answer from an authorization service, or if that is not known.
pub(super) fn follow(call: &Call<'_>, asking: &Arc<ParsedResource<Dataplane>>, authorizer: &Authorizer) -> Option<Obstacle> {
    let backend = call.state.picture.destinations.port(&authorizer.port)?;
    let check = Call {
        caller: asking,
        is_check: true,
        ..*call
    };
    let findings = check.reach(&backend, &Request::default()).findings;
    let service = name::title(call.state, backend.destination);
    let subject = format!("The authorization service of {}, {service},", authorizer.policy);
    let Some(failed) = findings.iter().find(|finding| finding.has_failed()) else {
        let doubt = findings
            .into_iter()
            .find(|finding| finding.decides && finding.step != CallStep::Permission)?;
        let finding = CallFinding {
            step: CallStep::Authorization,
            message: format!("{subject} may not answer: {}", doubt.message),
            ..doubt
        };
        return Some(Obstacle {
            finding,
            voids_check: false,
        });
    };
    let is_denied = failed.step == CallStep::Permission;
    // Only an HTTP port refuses with a 403. A TCP port closes the connection.
    let voids_check = is_denied && authorizer.fails_open && !(authorizer.is_http && backend.port.is_http_like());
    let finding = match (is_denied, authorizer.fails_open) {
        _ if voids_check => {
            let message = format!(
                "{subject} refuses the proxy that asks it, so with `failOpen` every request passes unchecked: {}",
                failed.message
            );
            CallFinding::warning(CallStep::Authorization, message, "")
        }
        (true, _) => {
            let message = format!("{subject} refuses the proxy that asks it: {}", failed.message);
            CallFinding::failed(CallStep::Authorization, message, "")
        }
        (false, true) => {
            let message = format!("{subject} cannot answer, so requests pass unchecked: {}", failed.message);
            CallFinding::warning(CallStep::Authorization, message, "")
        }
        (false, false) => {
            let message = format!("{subject} cannot answer, so every request gets 503: {}", failed.message);
            CallFinding::failed(CallStep::Authorization, message, "")
        }
    };
    let finding = CallFinding {
        advice: failed.advice.clone(),
        example: failed.example.clone(),
        decides: is_denied && !voids_check,
        is_retried: !is_denied,
        ..finding
    };
    Some(Obstacle { finding, voids_check })
}
