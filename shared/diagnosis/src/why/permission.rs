//! Explains whether the called proxies allow the caller, and which MeshTrafficPermission decides it. [`PortAccess`] makes the decision.

use serde_json::json;
use ursa_model::{
    Kind, Kri,
    kind::{
        dataplane::Dataplane,
        mesh_service::{MeshServiceStatus, TlsReadiness, is_behind},
        mesh_traffic_permission::{DENIAL, PermissionMatch},
    },
    labels::WORKLOAD,
};
use ursa_policy::{
    ParsedResource,
    access::{AcceptedCallers, AccessCall, AccessDecision, PermissionLists, PortAccess},
};

use super::{
    CallFinding, CallStep,
    called::{ServingProxy, Target},
    follow, guards,
    mesh::{MeshDiagnosisState, Security, listed},
    pair::qualified,
    request,
};
use crate::hazards::MeshCheckCache;

/// Maximum proxies per service whose rules are evaluated. The proxies of one service usually have the same rules.
pub(super) const MAX_PROXIES: usize = 20;

/// How one proxy treats the caller. Policies are given by their display name.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Decision {
    Allowed(String),
    /// Only some requests are allowed. The string describes those requests.
    Limited(String),
    /// The proxy allows every caller, because it has no identity or accepts callers that have no identity.
    Everybody,
    Denied(String),
    /// The proxy refuses the request because of its path, which the text describes.
    BadPath(&'static str),
    /// No policy allows the caller.
    Unlisted,
    /// The caller presents no certificate.
    Unproven,
    /// The proxy accepts no calls at all, for this reason.
    Closed(String),
    /// The proxy has no certificate, and a permission restricts the callers of its port.
    Uncertified,
    /// The proxy has no certificate, and the caller uses TLS for its service.
    Unencrypted,
    /// The permissions allow the caller, but a guard refuses every call.
    Blocked(crate::CheckFinding),
    /// The permissions allow the caller, and a guard lets its calls pass without checking them.
    Unchecked(crate::CheckFinding),
}

impl Decision {
    fn lets_in(&self) -> bool {
        matches!(self, Self::Allowed(_) | Self::Limited(_) | Self::Everybody | Self::Unchecked(_))
    }
}

/// Checks the permissions of the called proxies. `path` is the request's path as it arrives there. Returns `None` if no such proxy is known.
/// `void` names the policies whose external authorization lets every request pass.
pub(super) fn check(
    call: &follow::Call<'_>,
    target: &Target<'_>,
    served: &[ServingProxy],
    path: Option<&str>,
    void: &[String],
) -> Option<CallFinding> {
    let follow::Call { state, survey, caller, .. } = *call;
    let id = match state.security(caller) {
        Security::Certificate(id) => Some(id),
        Security::None | Security::Missing(_) => None,
    };
    let call = AccessCall {
        id: id.as_deref().unwrap_or_default(),
        sni: &target.sni,
        path,
    };
    let decisions = served.iter().take(MAX_PROXIES);
    let decisions = decisions.map(|served| (served, decide(state, survey, target, served, call, void)));
    let (inside, outside): (Vec<_>, Vec<_>) = decisions.partition(|(_, decision)| decision.lets_in());
    let Some((first, refusal)) = outside.first() else {
        let (first, decision) = inside.first()?;
        let name = first.proxy.resource.display_name();
        let all = || inside.iter().map(|(_, decision)| decision);
        if let Some(Decision::Unchecked(gap)) = all().find(|d| matches!(d, Decision::Unchecked(_))) {
            return Some(CallFinding::warning(CallStep::Permission, &gap.message, &gap.advice));
        }
        if let Some(Decision::Limited(limits)) = all().find(|d| matches!(d, Decision::Limited(_))) {
            let advice = "Other requests get 403. To check one path, name the service by a URL with that path";
            return Some(CallFinding::may_fail(
                CallStep::Permission,
                format!("Only some requests pass: {limits}"),
                advice,
            ));
        }
        return Some(CallFinding::ok(
            CallStep::Permission,
            match decision {
                Decision::Allowed(policy) => format!("MeshTrafficPermission {policy} lets it in"),
                _ => format!("{name} lets everybody in"),
            },
        ));
    };
    let finding = refused(state, caller, target, first, refusal, call);
    if inside.is_empty() {
        return Some(finding);
    }
    let names = listed(outside.iter().map(|(served, _)| served.proxy.resource.display_name()));
    let message = format!(
        "{} of {} proxies do not let it in ({names}): {}",
        outside.len(),
        outside.len() + inside.len(),
        finding.message
    );
    Some(CallFinding {
        verdict: super::CheckStatus::Warning,
        decides: true,
        message,
        ..finding
    })
}

fn refused(
    state: &MeshDiagnosisState<'_>,
    caller: &ParsedResource<Dataplane>,
    target: &Target<'_>,
    by: &ServingProxy,
    refusal: &Decision,
    call: AccessCall<'_>,
) -> CallFinding {
    let AccessCall { id, path, .. } = call;
    let at = path.map(|path| format!(" at {path}")).unwrap_or_default();
    let (name, caller_name) = (by.proxy.resource.display_name(), caller.resource.display_name());
    let failed = |message: String, advice: String| CallFinding::failed(CallStep::Permission, message, advice);
    match refusal {
        Decision::Denied(policy) => failed(
            format!(
                "MeshTrafficPermission {policy} denies {}{at}",
                if id.is_empty() { caller_name } else { id }
            ),
            match state
                .catalog
                .list_in(Kind::MeshTrafficPermission, state.mesh)
                .iter()
                .any(|one| one.name() == policy && one.label(DENIAL).is_some())
            {
                true => format!("`ursactl deny` has written it. To lift the denial, run `ursactl delete meshtrafficpermission {policy}`"),
                false => format!("Take it out of `deny`: `ursactl edit meshtrafficpermission {policy}`"),
            },
        ),
        Decision::Unproven => failed(
            format!("{name} takes only callers with a certificate, and {caller_name} has none"),
            "Give the caller an identity, or run `ursactl allow outside SERVICE`, which writes a MeshTLS with `mode: Permissive`"
                .to_owned(),
        ),
        Decision::Closed(why) => failed(
            format!("{name} takes no calls: {why}"),
            format!(
                "`ursactl get meshidentities` at the control plane of zone {} says what the identity lacks",
                target.zone
            ),
        ),
        Decision::Uncertified => failed(
            format!(
                "{name} refuses every connection: a MeshTrafficPermission selects its port, and it has no certificate to check callers"
            ),
            format!(
                "Let a MeshIdentity select it; `ursactl get meshidentities` at the control plane of zone {} says whether that can issue. \
                 To let everybody in, run `ursactl allow outside SERVICE`",
                target.zone
            ),
        ),
        Decision::Unencrypted => failed(
            format!("{name} has no certificate, and {caller_name} calls {} with TLS", target.title),
            "Let a MeshIdentity select all proxies of the service".to_owned(),
        ),
        Decision::Blocked(guard) => CallFinding {
            is_retried: true,
            ..failed(guard.message.clone(), guard.advice.clone())
        },
        Decision::BadPath(what) => failed(
            format!("{name} checks paths, and refuses {what}: {}", path.unwrap_or_default()),
            "Let the caller send a plain path".to_owned(),
        ),
        Decision::Unlisted | Decision::Allowed(_) | Decision::Limited(_) | Decision::Everybody | Decision::Unchecked(_) => CallFinding {
            example: Some(a_permission(state, caller, target, by, id)),
            ..failed(
                format!("No MeshTrafficPermission lets {id} call {}{at}", target.title),
                "Apply one that allows it".to_owned(),
            )
        },
    }
}

fn decide(
    state: &MeshDiagnosisState<'_>,
    survey: &MeshCheckCache,
    target: &Target<'_>,
    served: &ServingProxy,
    call: AccessCall<'_>,
    void: &[String],
) -> Decision {
    if let Security::Missing(why) = state.security(&served.proxy) {
        return Decision::Closed(why);
    }
    let matched = state.matched(&served.proxy);
    let guards = guards::of(survey, &matched, target, served, void);
    let access = PortAccess::new(
        &matched,
        &served.section,
        state.accepts(&served.proxy, &served.section),
        guards.is_http,
    );
    let checks_paths = access.reads_paths() || guards.reads_paths;
    let path = match call.path.filter(|_| checks_paths).map(request::protect).transpose() {
        Ok(path) => path,
        Err(what) => return Decision::BadPath(what),
    };
    let path = path.as_deref().or(call.path);
    // Sidecars choose TLS or plain text for a whole service, by its status.
    let status = target
        .member
        .and_then(|(service, _)| service.resource.status::<MeshServiceStatus>().ok()?.tls.status);
    let id = match (status, access.accepts) {
        (Some(TlsReadiness::Ready), AcceptedCallers::PlainText) if !call.id.is_empty() => return Decision::Unencrypted,
        (Some(TlsReadiness::NotReady), AcceptedCallers::CertifiedOrPlainText) if !target.is_other_zone => "",
        _ => call.id,
    };
    let decision = explain(access.decide(AccessCall { id, path, ..call }), guards.deciders);
    match (guards.refusal, guards.gap) {
        (Some(refusal), _) if decision.lets_in() || (call.id.is_empty() && matches!(decision, Decision::Denied(_)) && !access.is_http) => {
            Decision::Blocked(refusal)
        }
        (_, Some(mut gap)) if decision.lets_in() => {
            if let Decision::Limited(limits) = decision {
                gap.message += &format!(". Only some requests pass: {limits}");
            }
            Decision::Unchecked(gap)
        }
        _ => decision,
    }
}

/// Whether no permission of a service's proxies denies a request of a caller without an identity.
pub(super) fn lets_outside_in(state: &MeshDiagnosisState<'_>, port: &ursa_traffic::CalledServicePort) -> bool {
    let Some(service) = state.port_of(port).and_then(|port| port.destination.service()) else {
        return false;
    };
    let behind = state
        .proxies
        .iter()
        .filter(|proxy| is_behind(&service.resource, &service.spec.selector, &proxy.resource));
    behind.take(MAX_PROXIES).all(|proxy| {
        let matched = state.matched(proxy);
        let mut sections = matched.inbound.keys();
        sections.all(|section| {
            PermissionLists::at(&matched, section)
                .denials_of_everybody()
                .denials()
                .next()
                .is_none()
        })
    })
}

/// Describes a decision. `deciders` has a sentence for each MeshJWT and authorization service that the proxy asks afterwards.
fn explain(decision: AccessDecision, deciders: Vec<String>) -> Decision {
    let sentences = |verb: &str, entries: &[(Kri, PermissionMatch)]| {
        let sentence =
            |(policy, entry): &(Kri, PermissionMatch)| format!("MeshTrafficPermission {} {verb} {}", policy.name, entry.requests());
        Vec::from_iter(entries.iter().map(sentence))
    };
    match decision {
        AccessDecision::Closed => Decision::Uncertified,
        AccessDecision::NeedsCertificate => Decision::Unproven,
        AccessDecision::Denied(policy) => Decision::Denied(policy.name),
        AccessDecision::NotAllowed => Decision::Unlisted,
        AccessDecision::Allowed(_) if !deciders.is_empty() => Decision::Limited(listed(deciders)),
        AccessDecision::Allowed(by) => by.map_or(Decision::Everybody, |policy| Decision::Allowed(policy.name)),
        AccessDecision::Depends { allowed, denied } => Decision::Limited(listed(
            [sentences("allows", &allowed), sentences("denies", &denied), deciders].concat(),
        )),
    }
}

/// An example policy that allows only this caller to call this target.
fn a_permission(
    state: &MeshDiagnosisState<'_>,
    caller: &ParsedResource<Dataplane>,
    target: &Target<'_>,
    by: &ServingProxy,
    id: &str,
) -> serde_json::Value {
    let resource = target.backend.destination.resource();
    let workload = by.proxy.resource.label(WORKLOAD).unwrap_or_default();
    let mut allowed = json!({"spiffeID": {"type": "Exact", "value": id}});
    if target.is_outside() {
        // An egress serves many destinations, so restrict the permission to this one.
        allowed["sni"] = json!({"type": "Exact", "value": target.sni});
    }
    let service = target.member.filter(|_| target.labels().is_some());
    let labels = service.and_then(|(service, _)| super::targets::labels_of(service, target.proxies.iter().map(|proxy| &*proxy.resource)));
    let labels = labels.map_or_else(|| json!({WORKLOAD: workload}), |labels| json!(labels));
    let from = caller.resource.label(WORKLOAD).unwrap_or_else(|| caller.resource.display_name());
    let name = format!(
        "{}-to-{}",
        qualified(from, &caller.resource),
        qualified(resource.display_name(), resource)
    )
    .replace('.', "-");
    let mut permission = json!({
        "type": Kind::MeshTrafficPermission.name(), "mesh": state.mesh, "name": name,
        "spec": {"targetRef": {"kind": "Dataplane", "labels": labels}, "rules": [{"default": {"allow": [allowed]}}]},
    });
    if !target.is_outside() && by.proxy.spec.networking.inbound.len() > 1 {
        // The proxy's other ports stay closed. The name has the port, so that the example for another port does not replace this one.
        permission["spec"]["targetRef"]["sectionName"] = json!(by.section);
        permission["name"] = json!(format!("{name}-{}", target.backend.port.port));
    }
    state.label_origin(&mut permission);
    permission
}
