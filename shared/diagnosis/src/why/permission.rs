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
    callers::{self, IdentityHolders},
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
    /// The caller presents no certificate. The text lists the paths at which its GET requests get in.
    Unproven(String),
    /// The caller presents no certificate, and asks for one of those paths.
    PlainTextPath,
    /// Only an audit lets the caller in.
    Audited,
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
        matches!(
            self,
            Self::Allowed(_) | Self::Limited(_) | Self::Everybody | Self::Unchecked(_) | Self::PlainTextPath | Self::Audited
        )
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
    let workload = state.certified_workload(caller).filter(|_| !state.is_older_zone(&target.zone));
    let call = AccessCall {
        id: id.as_deref().unwrap_or_default(),
        workload: workload.as_ref(),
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
        if all().any(|decision| *decision == Decision::Audited) {
            let message = "Only `ursactl lock --audit` lets it in: the audited permissions would refuse it";
            return Some(CallFinding::warning(
                CallStep::Permission,
                message,
                "`ursactl allow` gives it a permission",
            ));
        }
        return Some(CallFinding::ok(
            CallStep::Permission,
            match decision {
                Decision::PlainTextPath => format!(
                    "{name} lets GET {} in without a certificate, and no other method",
                    path.unwrap_or_default()
                ),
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
    let AccessCall { id, workload, path, .. } = call;
    let entry = entry_for(state, call);
    let named = workload.filter(|_| entry.workload.is_some());
    let identity = named.map_or_else(|| id.to_owned(), |names| format!("{id} ({})", names.workload));
    let at = path.map(|path| format!(" at {path}")).unwrap_or_default();
    let (name, caller_name) = (by.proxy.resource.display_name(), caller.resource.display_name());
    let failed = |message: String, advice: String| CallFinding::failed(CallStep::Permission, message, advice);
    match refusal {
        Decision::Denied(policy) => failed(
            format!(
                "MeshTrafficPermission {policy} denies {}{at}",
                if id.is_empty() { caller_name } else { &identity }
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
        Decision::Unproven(paths) => failed(
            match paths.as_str() {
                "" => format!("{name} takes only callers with a certificate, and {caller_name} has none"),
                paths => format!("{caller_name} has no certificate, so {name} lets only its GET requests for {paths} in"),
            },
            "Give the caller an identity, or run `ursactl allow outside SERVICE`, which writes a MeshTLS with `mode: Permissive`. With `--path`, it opens only one path"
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
        Decision::Unlisted | Decision::Allowed(_) | Decision::Limited(_) | Decision::Everybody | Decision::Unchecked(_) | Decision::PlainTextPath | Decision::Audited => CallFinding {
            example: Some(a_permission(state, caller, target, by, &entry)),
            ..failed(
                format!("No MeshTrafficPermission lets {identity} call {}{at}", target.title),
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
    let access = state.access(&served.proxy, &served.section, guards.is_http);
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
    let call_here = AccessCall { id, path, ..call };
    let decision = match explain(&access, call_here, guards.deciders) {
        Decision::PlainTextPath => return Decision::PlainTextPath,
        Decision::Allowed(_) if access.is_only_audited(call_here) => Decision::Audited,
        decision => decision,
    };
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

/// Decides about a call. `deciders` has a sentence for each MeshJWT and authorization service that the proxy asks afterwards.
fn explain(access: &PortAccess, call: AccessCall<'_>, deciders: Vec<String>) -> Decision {
    let sentences = |verb: &str, entries: &[(Kri, PermissionMatch)]| {
        let sentence =
            |(policy, entry): &(Kri, PermissionMatch)| format!("MeshTrafficPermission {} {verb} {}", policy.name, entry.requests());
        Vec::from_iter(entries.iter().map(sentence))
    };
    match access.decide(call) {
        AccessDecision::Closed => Decision::Uncertified,
        AccessDecision::NeedsCertificate => Decision::Unproven(listed(&access.plain_text_paths)),
        AccessDecision::Denied(policy) => Decision::Denied(policy.name),
        AccessDecision::NotAllowed => Decision::Unlisted,
        AccessDecision::Allowed(_) | AccessDecision::PlainTextPath if !deciders.is_empty() => Decision::Limited(listed(deciders)),
        AccessDecision::PlainTextPath => Decision::PlainTextPath,
        AccessDecision::Allowed(by) => by.map_or(Decision::Everybody, |policy| Decision::Allowed(policy.name)),
        AccessDecision::Depends { allowed, denied } => Decision::Limited(listed(
            [sentences("allows", &allowed), sentences("denies", &denied), deciders].concat(),
        )),
    }
}

/// Returns the entry by which a permission names a caller.
fn entry_for(state: &MeshDiagnosisState<'_>, call: AccessCall<'_>) -> PermissionMatch {
    let names = call.workload.filter(|_| IdentityHolders::new(state).is_shared(call.id));
    callers::entries(call.id, names, false).swap_remove(0)
}

/// An example policy that allows only this caller to call this target.
fn a_permission(
    state: &MeshDiagnosisState<'_>,
    caller: &ParsedResource<Dataplane>,
    target: &Target<'_>,
    by: &ServingProxy,
    entry: &PermissionMatch,
) -> serde_json::Value {
    let resource = target.backend.destination.resource();
    let mut allowed = json!(entry);
    if target.is_outside() {
        // An egress serves many destinations, so restrict the permission to this one.
        allowed["sni"] = json!({"type": "Exact", "value": target.sni});
    }
    let service = target.member.filter(|_| target.labels().is_some());
    let labels = service.and_then(|(service, _)| super::targets::labels_of(service, target.proxies.iter().map(|proxy| &*proxy.resource)));
    let labels = labels.unwrap_or_else(|| super::targets::of_workload(&by.proxy.resource));
    let from = entry.workload.as_deref().or(caller.resource.label(WORKLOAD));
    let from = from.unwrap_or_else(|| caller.resource.display_name());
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
        let proxies = target.proxies.iter().map(|proxy| &*proxy.resource);
        let of_service = service.and_then(|(service, port)| super::targets::section_of(state, service, port, proxies));
        permission["spec"]["targetRef"]["sectionName"] = json!(of_service.as_ref().unwrap_or(&by.section));
        permission["name"] = json!(format!("{name}-{}", target.backend.port.port));
    }
    state.label_origin(&mut permission);
    permission
}
