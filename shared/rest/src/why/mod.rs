//! Explains a call from a proxy to a service: whether it should work, else where it ends and what to do.
//!
//! Input: this control plane's view of a mesh (resources, policies, proxy connections) and the names that the user gave. Output: an [`Explanation`]
//! with one [`Finding`] per step of the call. Pure; [`counters`] adds Envoy's statistics. Policies are matched by the code that also configures the
//! proxies ([`ursa_policy`]), as in [`crate::inspect`].

use std::sync::Arc;

use serde::Serialize;
use serde_json::Value;
use ursa_model::{Resource, Timestamp};
use ursa_state::Catalog;

mod called;
mod caller;
pub(crate) mod counters;
mod identity;
mod mesh;
mod name;
mod permission;
#[cfg(test)]
pub(crate) mod tests;
mod way;

pub(crate) use called::{member_port, stands_for};
pub(crate) use mesh::MeshState;
pub(crate) use permission::{allows, is_about};

/// The steps of a call, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Step {
    /// The caller has a proxy that is connected.
    Caller,
    /// The name means a service, and the service has the port.
    Name,
    /// The caller's proxy has an outbound for the service.
    Outbound,
    /// The caller can prove who it is, if it has to.
    Identity,
    /// There is a way into another zone, or out of the mesh.
    Gateway,
    /// The service has proxies that are connected.
    Proxies,
    /// The application behind them takes calls at the port.
    Port,
    /// The service lets the caller in.
    Permission,
    /// The calls that the proxies refused or failed to forward since they started.
    Refusals,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Verdict {
    Ok,
    /// The call works, but not always or not as one may expect.
    Warning,
    /// The call ends here.
    Failed,
    /// This control plane does not know.
    Unknown,
}

/// What is known about one step.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Finding {
    pub(crate) step: Step,
    pub(crate) verdict: Verdict,
    pub(crate) message: String,
    /// What to do; empty if nothing has to be done.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) advice: String,
    /// An example resource that would fix the problem, ready to apply.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) example: Option<Value>,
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

/// The two proxies of a call, and how their Envoys name it in their statistics.
#[derive(Clone, Debug)]
pub(crate) struct Ends {
    pub(crate) caller: Arc<Resource>,
    /// Cluster of the service at the caller.
    pub(crate) cluster: String,
    /// `None`: this control plane cannot ask the other side.
    pub(crate) called: Option<CalledEnd>,
}

#[derive(Clone, Debug)]
pub(crate) struct CalledEnd {
    pub(crate) proxy: Arc<Resource>,
    /// Name of the inbound in its statistics.
    pub(crate) inbound: String,
}

/// The diagnosis of a call: one finding per step, and the proxies whose statistics can add more.
#[derive(Clone, Debug, Default)]
pub(crate) struct Explanation {
    pub(crate) steps: Vec<Finding>,
    /// `None` if the diagnosis stopped before it found an Envoy to query.
    pub(crate) ends: Option<Ends>,
}

/// The response body for an explanation.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Answer<'a> {
    /// No step has failed.
    works: bool,
    /// The first step that has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    ends_at: Option<Step>,
    steps: &'a [Finding],
}

impl Explanation {
    pub(crate) fn answer(&self) -> Answer<'_> {
        let failed = self.steps.iter().find(|finding| finding.verdict == Verdict::Failed);
        Answer {
            works: failed.is_none(),
            ends_at: failed.map(|finding| finding.step),
            steps: &self.steps,
        }
    }
}

/// The call to explain, and the state to explain it from.
pub(crate) struct Asked<'a> {
    pub(crate) catalog: &'a Catalog,
    pub(crate) mesh: &'a str,
    /// The zone of this control plane; `None` at a global one.
    pub(crate) here: Option<&'a str>,
    /// A Dataplane, a workload or a service.
    pub(crate) caller: &'a str,
    /// A service as people call it: `backend`, `backend:8080`, `http://backend.svc.mesh.local/`, `127.0.0.1:10001`; or its KRI.
    pub(crate) service: &'a str,
    pub(crate) now: Timestamp,
}

/// Traces the call as far as possible. Steps after a failed one are checked too, so that the user sees all problems at once.
pub(crate) fn explain(asked: &Asked<'_>) -> Explanation {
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
    steps.push(way::outbound(&state, &caller, &found));
    let target = called::target(&state, &caller, &found.backend);
    steps.push(identity::of_caller(&state, &caller, &target));
    steps.extend(way::gateway(&state, &caller, &target));
    let (served, findings) = called::proxies(&state, &target);
    steps.extend(findings);
    steps.extend(permission::check(&state, &caller, &target, &served));
    let called = served.first().map(|served| CalledEnd {
        proxy: served.proxy.resource.clone(),
        inbound: served.statistics.clone(),
    });
    let ends = Ends {
        caller: caller.resource.clone(),
        cluster: found.backend.kri().to_string(),
        called,
    };
    Explanation { steps, ends: Some(ends) }
}
