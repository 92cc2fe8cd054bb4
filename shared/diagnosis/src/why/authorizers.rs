//! Follows the call that a called proxy makes to its authorization service. Without that service's answer, a request gets 503.

use ursa_model::{Kri, kind::external_auth::AuthProtocol};
use ursa_traffic::Edge;

use super::{
    CalledEnd, Finding, Step, ZoneReports,
    called::{ServingProxy, Target},
    follow::Call,
    guards,
    mesh::MeshState,
    name,
    request::Request,
};
use crate::hazards::Survey;

/// Maximum number of authorization services that are followed for one port.
pub(crate) const MAX_AUTHORIZERS: usize = 4;

/// An authorization service that a proxy asks about each request.
pub(super) struct Authorizer {
    pub(super) port: Kri,
    /// The policy that names the service, as in `MeshTrafficPermission ask`.
    policy: String,
    /// Whether requests pass if the service does not answer.
    pub(super) fails_open: bool,
    /// Whether the proxy asks by HTTP. It then passes on a 403 for its own call as the service's denial.
    is_http: bool,
}

/// A called proxy that asks authorization services.
pub(crate) struct Asked {
    pub(crate) called: CalledEnd,
    /// Why one of these services cannot answer, if the configuration and the proxies' states show that.
    pub(crate) failure: Option<Finding>,
}

/// Follows the calls of an edge to the authorization services of the called port. Returns `None` if that port asks none.
pub(crate) fn of_edge(state: &MeshState<'_>, survey: &Survey, edge: &Edge) -> Option<Asked> {
    let (caller, backend) = state.ends_of(edge)?;
    let call = Call {
        state,
        survey,
        reports: &ZoneReports::default(),
        caller,
        is_check: false,
    };
    let trail = call.reach(&backend, &Request::default());
    // The permission step reports a service that does not exist.
    let is_guard = |finding: &Finding| finding.is_retried && matches!(finding.step, Step::Permission | Step::Authorization);
    let failure = trail.findings.into_iter().find(|finding| finding.has_failed() && is_guard(finding));
    let called = trail.called.filter(|called| failure.is_some() || !called.authorizers.is_empty())?;
    Some(Asked { called, failure })
}

/// Returns the authorization services of the port that receives a call. The permission step reports those that do not exist.
pub(super) fn of(state: &MeshState<'_>, survey: &Survey, target: &Target<'_>, served: &ServingProxy) -> Vec<Authorizer> {
    if !guards::is_http_at(target, served) {
        return Vec::new();
    }
    let checks = guards::authorizations(survey, &state.matched(&served.proxy), &guards::port(target, served));
    let resolved = checks.into_iter().filter_map(|check| {
        Some(Authorizer {
            port: check.resolve(survey, state.zone(&served.proxy.resource))?,
            fails_open: check.auth.fail_open,
            is_http: check.auth.protocol == AuthProtocol::Http,
            policy: check.title,
        })
    });
    resolved.take(MAX_AUTHORIZERS).collect()
}

/// Returns a finding if the proxy `asking` cannot get an answer from an authorization service, or if that is not known.
pub(super) fn follow(call: &Call<'_>, asking: &ServingProxy, authorizer: &Authorizer) -> Option<Finding> {
    let backend = call.state.picture.destinations.port(&authorizer.port)?;
    let check = Call {
        caller: &asking.proxy,
        is_check: true,
        ..*call
    };
    let findings = check.reach(&backend, &Request::default()).findings;
    let service = name::title(call.state, backend.destination);
    let subject = format!("The authorization service of {}, {service},", authorizer.policy);
    let Some(failed) = findings.iter().find(|finding| finding.has_failed()) else {
        let doubt = findings
            .into_iter()
            .find(|finding| finding.decides && finding.step != Step::Permission)?;
        return Some(Finding {
            step: Step::Authorization,
            message: format!("{subject} may not answer: {}", doubt.message),
            ..doubt
        });
    };
    let is_denied = failed.step == Step::Permission;
    let finding = match (is_denied, authorizer.fails_open) {
        (true, _) => {
            let message = format!("{subject} refuses the proxy that asks it: {}", failed.message);
            Finding::new(
                Step::Authorization,
                if authorizer.fails_open && !authorizer.is_http {
                    crate::Verdict::Warning
                } else {
                    failed.verdict
                },
                message,
                "",
            )
        }
        (false, true) => {
            let message = format!("{subject} cannot answer, so requests pass unchecked: {}", failed.message);
            Finding::warning(Step::Authorization, message, "")
        }
        (false, false) => {
            let message = format!("{subject} cannot answer, so every request gets 503: {}", failed.message);
            Finding::failed(Step::Authorization, message, "")
        }
    };
    Some(Finding {
        advice: failed.advice.clone(),
        example: failed.example.clone(),
        decides: is_denied,
        is_retried: !is_denied,
        ..finding
    })
}
