//! Diagnoses a call from a proxy to a service. It says whether the call should work and, if not, at which step it fails and what to do.
//!
//! Input: this control plane's view of a mesh (resources, policies, proxy connections) and the names that the user gave. Output: an [`CallExplanation`] with one
//! [`CallFinding`] per step of the call. [`calls`] adds the last minute's results, and [`counters`] Envoy's statistics.
//!
//! The diagnosis follows the call, not its name: through the caller's routes, to each backend, to each zone that gets calls. The code that
//! configures the proxies ([`ursa_policy`]) makes each of these decisions. A call does not work only if it fails on all of its branches.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use ursa_model::kind::{dataplane::Dataplane, dataplane_insight::LagCause};
use ursa_model::{Kri, Resource, Timestamp};
use ursa_policy::ParsedResource;
use ursa_questions::in_effect::{LaggingProxy, ZonePropagation};
use ursa_state::ResourceCatalog;
use ursa_traffic::TrafficEdge;

use crate::{CheckStatus, LostProxy, evidence, hazards::MeshCheckCache};

mod answer;
pub(crate) mod authorizers;
mod behind;
mod branches;
mod call_path;
mod called;
mod caller;
pub(crate) mod callers;
pub(crate) mod calls;
pub mod counters;
mod cut_off;
mod faults;
mod follow;
mod guards;
mod identity;
mod mesh;
mod name;
mod outside;
pub mod pair;
mod permission;
mod pod;
mod request;
mod route_parent;
mod routes;
pub(crate) mod targets;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod unlisted;
pub mod ways;
mod without_sidecar;
mod zone_copies;
mod zones;

pub use answer::{ExplanationBody, PredictedCallOutcome};
pub use call_path::add_loading;
pub(crate) use called::member_port;
pub use cut_off::{RevocationEffect, after_key_removal, after_revocation};
pub(crate) use follow::is_let_in;
pub use mesh::MeshDiagnosisState;
pub(crate) use outside::has_address;
pub use zone_copies::{add_zone_copies, zones_on_path};

/// The steps of a call, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum CallStep {
    /// The caller has a proxy that is connected.
    Caller,
    /// The name resolves to a service, and the service has the port.
    Name,
    /// The caller's proxy has an outbound for the service.
    Outbound,
    /// The caller's routes forward the call to a backend.
    Route,
    /// A zone takes the call, after drains, fail-over and the load-balancing strategy.
    Zone,
    /// The caller has an identity, if it needs one.
    Identity,
    /// An ingress is available for a call to another zone, and an egress for a call that leaves the mesh.
    Gateway,
    /// The service has proxies that are connected.
    Proxies,
    /// The application behind the proxies accepts calls at the port.
    Port,
    /// The service's permissions allow the caller.
    Permission,
    /// The authorization service that the called proxies ask can answer.
    Authorization,
    /// The called proxies inject no fault, and limit no rate.
    Limits,
    /// The proxies on the call's path run the configuration that was checked.
    Configuration,
    /// The calls that the proxies have lately refused or failed to forward.
    Refusals,
    /// A rollout is changing the configuration of the proxies that handle the call.
    Rollout,
    /// The results of the calls from this caller to this service in the last minute.
    Calls,
    /// An alarm about the calls from this caller to this service.
    Alarm,
    /// A step that this version does not know.
    #[serde(other)]
    Other,
}

/// The result of one step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct CallFinding {
    pub step: CallStep,
    pub verdict: CheckStatus,
    pub message: String,
    /// What to do; empty if nothing has to be done.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub advice: String,
    /// An example resource that would fix the problem, ready to apply.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub example: Option<Value>,
    /// The zones in which the caller runs, if there are several. The explanation is for the first; `ZONE/CALLER` asks for another.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub zones: Vec<String>,
    /// Whether this warning or unknown result forbids the verdict that the call should work.
    #[serde(skip)]
    decides: bool,
    /// Whether this failure is a server error, after which a caller may try another zone.
    #[serde(skip)]
    is_retried: bool,
    /// Whether this finding says that the caller calls the service by name.
    #[serde(skip)]
    is_by_name: bool,
    /// Whether this failure says only that proxies lost their control plane, before the newest calls were made.
    #[serde(skip)]
    is_only_disconnected: bool,
}

impl CallFinding {
    pub(crate) fn new(step: CallStep, verdict: CheckStatus, message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self {
            step,
            verdict,
            message: message.into(),
            advice: advice.into(),
            example: None,
            zones: Vec::new(),
            decides: verdict == CheckStatus::Unknown,
            is_retried: false,
            is_by_name: false,
            is_only_disconnected: false,
        }
    }

    pub(crate) fn ok(step: CallStep, message: impl Into<String>) -> Self {
        Self::new(step, CheckStatus::Ok, message, "")
    }

    pub(crate) fn warning(step: CallStep, message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::new(step, CheckStatus::Warning, message, advice)
    }

    pub(crate) fn failed(step: CallStep, message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::new(step, CheckStatus::Failed, message, advice)
    }

    fn unknown(step: CallStep, message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::new(step, CheckStatus::Unknown, message, advice)
    }

    /// Creates a warning that some of the calls fail.
    pub(crate) fn may_fail(step: CallStep, message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self {
            decides: true,
            ..Self::warning(step, message, advice)
        }
    }

    /// Creates an unknown result that the verdict does not depend on.
    pub(crate) fn unchecked(step: CallStep, message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self {
            decides: false,
            ..Self::unknown(step, message, advice)
        }
    }

    /// Creates the failure that none of `proxies` is connected.
    fn disconnected(
        step: CallStep,
        message: String,
        advice: &str,
        state: &MeshDiagnosisState<'_>,
        proxies: &[Arc<ParsedResource<Dataplane>>],
    ) -> Self {
        Self {
            is_only_disconnected: proxies.iter().all(|proxy| state.has_left_long_ago(&proxy.resource)),
            ..Self::failed(step, message, advice)
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.verdict == CheckStatus::Failed
    }
}

/// The two proxies of a call, and the names under which the call appears in their statistics.
#[derive(Clone, Debug)]
pub struct CallProxyPair {
    pub caller: Arc<Resource>,
    /// The name of the Envoy cluster for the service in the caller's proxy.
    pub cluster: String,
    /// The ports to which the caller's routes send the call. Each is also the name of an Envoy cluster.
    pub backends: Vec<Kri>,
    /// The proxy that receives the call. `None` if this control plane cannot query that proxy.
    pub called: Option<ReceivingProxy>,
    /// The caller-service pair under which traffic statistics list these calls.
    pub edge: TrafficEdge,
    /// The caller's timeouts for these calls, in words. Empty if no MeshTimeout applies.
    pub timeouts: String,
    /// The caller's connection limits for these calls, in words. Empty if no MeshCircuitBreaker applies.
    pub limits: String,
    /// Whether the user asked about one path. The traffic statistics count all paths together.
    pub names_path: bool,
    /// Whether the port is plain TCP, so that the statistics count connections.
    pub is_tcp: bool,
}

impl CallProxyPair {
    /// Whether the traffic statistics of `edge` count such calls. A call counts for the backend that its route chose.
    pub(crate) fn includes(&self, edge: &TrafficEdge) -> bool {
        let is_backend = || self.backends.iter().any(|port| evidence::callee(port.clone()) == edge.to);
        let is_caller = edge.from == self.edge.from || (edge.from.is_outside() && self.edge.from.is_outside());
        edge.mesh == self.edge.mesh && is_caller && (edge.to == self.edge.to || is_backend())
    }
}

/// A proxy that receives the call.
#[derive(Clone, Debug)]
pub struct ReceivingProxy {
    pub proxy: Arc<Resource>,
    /// The name of the inbound in Envoy's statistics.
    pub inbound: String,
    /// The authorization services without whose answer the inbound refuses a request.
    pub authorizers: Vec<Kri>,
}

/// The diagnosis of a call: one finding per step, and the two proxies of the call. Their Envoy statistics can be fetched for further
/// findings.
#[derive(Clone, Debug, Default)]
pub struct CallExplanation {
    pub steps: Vec<CallFinding>,
    /// The proxies to query for statistics. `None` if the diagnosis stopped before it found them.
    pub ends: Option<CallProxyPair>,
}

impl CallExplanation {
    /// Lets good calls outrank the control plane's view: a proxy that has lost its control plane still passes calls on.
    pub fn apply_call_evidence(&mut self, newest_calls: &crate::Assessment) {
        // The calls prove nothing about one path, and the permissions of disconnected proxies were not checked.
        let names_path = self.ends.as_ref().is_some_and(|ends| ends.names_path);
        for step in self
            .steps
            .iter_mut()
            .filter(|step| step.is_only_disconnected && newest_calls.is_good())
        {
            *step = CallFinding::new(
                step.step,
                if names_path { CheckStatus::Unknown } else { CheckStatus::Warning },
                format!("{}. Calls still work: {newest_calls} just now", step.message),
                "Check the network to the zone's control plane. Do not restart a proxy: it then needs its stored configuration",
            );
        }
    }

    /// Builds the response body.
    pub fn answer(&self) -> ExplanationBody {
        ExplanationBody::of(self.steps.clone())
    }
}

/// Seconds after which a proxy that has not answered an update makes the verdict uncertain.
const LATE_AFTER: u64 = 2;

/// Facts about zones that the catalog does not have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ZoneDiagnosisFacts {
    /// Pairs of a zone and a zone whose ingresses do not answer its probes. A hidden zone without a tunnel cannot reach itself.
    pub unreachable: Vec<(String, String)>,
    /// The proxies that refuse their newest configuration or are late with it, each with its zone. Their insights say so only after ten
    /// seconds.
    pub lagging: Vec<(String, LaggingProxy)>,
}

impl ZoneDiagnosisFacts {
    /// Reads the reports from the zones' traffic findings, and from their answers about what their proxies run.
    pub fn of(evidence: &crate::IncidentEvidence, proxies: &[ZonePropagation]) -> Self {
        let mut unreachable = Vec::new();
        for window in &evidence.findings {
            let zones = window.findings.iter().flat_map(|findings| &findings.unreachable_zones);
            let zones = zones.filter(|(mesh, _)| evidence.mesh.as_ref().is_none_or(|own| own == mesh));
            unreachable.extend(zones.map(|(_, zone)| (window.zone.clone(), zone.clone())));
        }
        let lagging = proxies
            .iter()
            .flat_map(|zone| zone.lagging.iter().map(|proxy| (zone.zone.clone(), proxy.clone())));
        // An update that has just been sent is no reason for doubt.
        let lagging = lagging.filter(|(_, proxy)| proxy.cause == LagCause::Refused || proxy.seconds >= LATE_AFTER);
        Self {
            unreachable,
            lagging: lagging.collect(),
        }
    }

    fn cannot_reach(&self, from: &str, to: &str) -> bool {
        self.unreachable.iter().any(|(prober, zone)| prober == from && zone == to)
    }
}

/// The input of the diagnosis: the call to explain, and the control plane's state.
pub struct CallDiagnosisInput<'a> {
    pub catalog: &'a ResourceCatalog,
    pub mesh: &'a str,
    /// The zone of this control plane; `None` at a global one.
    pub here: Option<&'a str>,
    /// The name of the calling Dataplane, workload or service, optionally after `ZONE/`.
    pub caller: &'a str,
    /// The called service: its KRI, or an address such as `backend`, `backend:8080`, `http://backend.svc.mesh.local/` or `127.0.0.1:10001`.
    pub service: &'a str,
    /// The zones' reports of unreachable zones and lagging proxies. It is empty if they were not asked.
    pub reports: &'a ZoneDiagnosisFacts,
    /// The proxies that were lost, and may still make calls.
    pub lost: &'a [LostProxy],
    pub now: Timestamp,
}

/// Traces the call as far as possible. Steps after a failed one are checked too, so that the user sees all problems at once.
pub fn explain(asked: &CallDiagnosisInput<'_>) -> CallExplanation {
    let state = MeshDiagnosisState::new(asked.catalog, asked.mesh, asked.here, asked.now).with_lost(asked.lost);
    let mut steps = Vec::new();
    let (caller, finding) = caller::find(&state, asked.caller);
    if caller.is_none() && asked.caller == ursa_traffic::edge::OUTSIDE {
        return without_sidecar::explain(&state, asked);
    }
    steps.push(finding);
    let Some(caller) = caller else {
        return CallExplanation { steps, ends: None };
    };
    let (found, finding) = name::find(&state, &caller, asked.service);
    if let Some(findings) = found.is_none().then(|| unlisted::explain(&state, &caller, asked.service)).flatten() {
        steps.extend(findings);
        return CallExplanation { steps, ends: None };
    }
    if let Some((finding, ends)) = found.is_none().then(|| outside::explain(&state, &caller, asked.service)).flatten() {
        steps.push(finding);
        return CallExplanation { steps, ends };
    }
    steps.push(finding);
    let Some(found) = found else {
        return CallExplanation { steps, ends: None };
    };
    let call = follow::Call {
        state: &state,
        survey: &MeshCheckCache::new(asked.catalog, asked.mesh),
        reports: asked.reports,
        caller: &caller,
        is_check: false,
    };
    let request = request::Request::parse(asked.service);
    // The routes and outbounds of a lost proxy are not known. The called side still decides by its present permissions.
    if state.lost_at(&caller.resource).is_some() {
        let findings = call.reach(&found.backend, &request).findings;
        steps.extend(findings.into_iter().filter(|finding| finding.step == CallStep::Permission));
        return CallExplanation { steps, ends: None };
    }
    let mut trail = match found.is_pod {
        true => call.reach(&found.backend, &request),
        false => routes::follow(&call, &found.backend, &request),
    };
    trail.findings.insert(0, route_parent::check_outbound(&call, &found));
    behind::of_caller(&state, asked.reports, &caller, &mut trail.findings);
    steps.extend(trail.findings);
    let (kri, matched) = (found.backend.kri(), state.matched(&caller));
    let edge = TrafficEdge {
        mesh: asked.mesh.to_owned(),
        from: evidence::caller(&caller.resource),
        to: evidence::callee(kri.clone()),
    };
    let ends = CallProxyPair {
        edge,
        timeouts: calls::timeouts(&matched, &kri),
        limits: calls::limits(&matched, trail.backends.first().unwrap_or(&kri)),
        is_tcp: !found.backend.port.is_http_like(),
        names_path: request.path.is_some(),
        caller: caller.resource.clone(),
        cluster: kri.to_string(),
        backends: trail.backends,
        called: trail.called,
    };
    steps.extend(calls::rollouts(asked.catalog, &ends));
    CallExplanation { steps, ends: Some(ends) }
}
