//! Diagnoses a call from a proxy to a service. It says whether the call should work and, if not, at which step it fails and what to do.
//!
//! Input: this control plane's view of a mesh (resources, policies, proxy connections) and the names that the user gave. Output: an [`Explanation`] with one
//! [`Finding`] per step of the call. [`calls`] adds the last minute's results, and [`counters`] Envoy's statistics. Policies are matched by the code that also
//! configures the proxies ([`ursa_policy`]), as in [`crate::inspect`].

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use ursa_model::{Resource, Timestamp};
use ursa_state::Catalog;
use ursa_traffic::Edge;

use crate::{Verdict, evidence};

mod call_path;
mod called;
mod caller;
pub mod calls;
pub mod counters;
mod guards;
mod identity;
mod mesh;
mod name;
mod permission;
#[cfg(test)]
pub(crate) mod tests;

pub use call_path::add_loading;
pub(crate) use called::member_port;
pub use mesh::MeshState;
pub(crate) use permission::{allows, is_about};

/// The steps of a call, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Step {
    /// The caller has a proxy that is connected.
    Caller,
    /// The name resolves to a service, and the service has the port.
    Name,
    /// The caller's proxy has an outbound for the service.
    Outbound,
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
    /// The calls that the proxies refused or failed to forward since they started.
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
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Finding {
    pub step: Step,
    pub verdict: Verdict,
    pub message: String,
    /// What to do; empty if nothing has to be done.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub advice: String,
    /// An example resource that would fix the problem, ready to apply.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub example: Option<Value>,
}

impl Finding {
    fn new(step: Step, verdict: Verdict, message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self {
            step,
            verdict,
            message: message.into(),
            advice: advice.into(),
            example: None,
        }
    }

    fn ok(step: Step, message: impl Into<String>) -> Self {
        Self::new(step, Verdict::Ok, message, "")
    }

    fn warning(step: Step, message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::new(step, Verdict::Warning, message, advice)
    }

    fn failed(step: Step, message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::new(step, Verdict::Failed, message, advice)
    }

    fn unknown(step: Step, message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::new(step, Verdict::Unknown, message, advice)
    }
}

/// The two proxies of a call, and the names under which the call appears in their statistics.
#[derive(Clone, Debug)]
pub struct CallEndpoints {
    pub caller: Arc<Resource>,
    /// The name of the Envoy cluster for the service in the caller's proxy.
    pub cluster: String,
    /// The proxy that receives the call. `None` if this control plane cannot query that proxy.
    pub called: Option<CalledEnd>,
    /// The caller-service pair under which traffic statistics list these calls.
    pub edge: Edge,
    /// The caller's timeouts for these calls, in words. Empty if no MeshTimeout applies.
    pub timeouts: String,
}

#[derive(Clone, Debug)]
pub struct CalledEnd {
    pub proxy: Arc<Resource>,
    /// The name of the inbound in Envoy's statistics.
    pub inbound: String,
}

/// The diagnosis of a call: one finding per step, and the two proxies of the call. Their Envoy statistics can be fetched for further
/// findings.
#[derive(Clone, Debug, Default)]
pub struct Explanation {
    pub steps: Vec<Finding>,
    /// The proxies to query for statistics. `None` if the diagnosis stopped before it found them.
    pub ends: Option<CallEndpoints>,
}

/// The response body for an explanation.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Answer {
    /// No step has failed.
    pub works: bool,
    /// The first step that has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ends_at: Option<Step>,
    pub steps: Vec<Finding>,
}

impl Explanation {
    /// Builds the response body.
    pub fn answer(&self) -> Answer {
        let failed = self.steps.iter().find(|finding| finding.verdict == Verdict::Failed);
        Answer {
            works: failed.is_none(),
            ends_at: failed.map(|finding| finding.step),
            steps: self.steps.clone(),
        }
    }
}

/// The input of the diagnosis: the call to explain, and the control plane's state.
pub struct CallQuery<'a> {
    pub catalog: &'a Catalog,
    pub mesh: &'a str,
    /// The zone of this control plane; `None` at a global one.
    pub here: Option<&'a str>,
    /// The name of the calling Dataplane, workload or service.
    pub caller: &'a str,
    /// The called service: its KRI, or an address such as `backend`, `backend:8080`, `http://backend.svc.mesh.local/` or `127.0.0.1:10001`.
    pub service: &'a str,
    pub now: Timestamp,
}

/// Traces the call as far as possible. Steps after a failed one are checked too, so that the user sees all problems at once.
pub fn explain(asked: &CallQuery<'_>) -> Explanation {
    let state = MeshState::new(asked.catalog, asked.mesh, asked.here, asked.now);
    let mut steps = Vec::new();
    let (caller, finding) = caller::find(&state, asked.caller);
    steps.push(finding);
    let Some(caller) = caller else {
        return Explanation { steps, ends: None };
    };
    let (found, finding) = name::find(&state, &caller, asked.service);
    steps.push(finding);
    let Some(found) = found else {
        return Explanation { steps, ends: None };
    };
    steps.push(call_path::outbound(&state, &caller, &found));
    let target = called::target(&state, &caller, &found.backend);
    steps.push(identity::of_caller(&state, &caller, &target));
    steps.extend(call_path::gateway(&state, &caller, &target));
    let (served, findings) = called::proxies(&state, &target);
    steps.extend(findings);
    steps.extend(permission::check(&state, &caller, &target, &served, asked.service));
    let called = served.first().map(|served| CalledEnd {
        proxy: served.proxy.resource.clone(),
        inbound: served.statistics.clone(),
    });
    let edge = Edge {
        mesh: asked.mesh.to_owned(),
        from: evidence::caller(&caller.resource),
        to: evidence::callee(found.backend.kri()),
    };
    steps.extend(calls::rollouts(asked.catalog, &edge));
    let ends = CallEndpoints {
        edge,
        timeouts: calls::timeouts(&state.picture.matched(&caller), &found.backend.kri()),
        caller: caller.resource.clone(),
        cluster: found.backend.kri().to_string(),
        called,
    };
    Explanation { steps, ends: Some(ends) }
}
