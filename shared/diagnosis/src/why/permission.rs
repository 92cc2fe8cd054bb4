//! Checks whether the called proxies allow the caller, and which MeshTrafficPermission decides it. Source: Kuma,
//! `pkg/plugins/policies/meshtrafficpermission`: any `deny` wins over every `allow`, and without an `allow` every caller is denied.

use serde_json::json;
use ursa_model::{
    Kind,
    kind::{
        dataplane::Dataplane,
        mesh_service::is_behind,
        mesh_tls::{self, MtlsMode},
        mesh_traffic_permission::{DENIAL, PermissionConf, PermissionMatch, RequestPathMatch},
    },
    labels::WORKLOAD,
};
use ursa_policy::{ParsedResource, ProxyPolicies};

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

/// The call that permissions are evaluated for.
#[derive(Clone, Copy)]
struct Call<'a> {
    id: &'a str,
    sni: &'a str,
    /// Whether the called inbound uses HTTP, so that the proxy can authorize individual requests.
    is_http: bool,
    /// The path of the request, if the user named one.
    path: Option<&'a str>,
}

/// Whether one allow or deny entry of a permission matches none, some or all of a caller's requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Coverage {
    None,
    Some,
    All,
}

impl Call<'_> {
    fn covered_by(self, entry: &PermissionMatch, denies: bool) -> Coverage {
        if !is_about(entry, self.id, self.sni) || (entry.names_requests() && !self.is_http && !denies) {
            return Coverage::None;
        }
        if !self.is_http {
            return Coverage::All;
        }
        let covers = |mut wanted: RequestPathMatch, path: &str| {
            if !denies {
                return wanted.covers(&request::decode(path));
            }
            wanted.value = wanted.value.trim_end_matches('/').to_ascii_lowercase();
            let path = request::decode(&request::without_parameters(path));
            wanted.covers(&path.trim_end_matches('/').to_ascii_lowercase())
        };
        match entry.request_path().map(|wanted| self.path.map(|path| covers(wanted, path))) {
            Some(Some(false)) => Coverage::None,
            Some(None) => Coverage::Some,
            _ if entry.method.is_some() => Coverage::Some,
            _ => Coverage::All,
        }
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
    let call = Call {
        id: id.as_deref().unwrap_or_default(),
        sni: &target.sni,
        is_http: target.backend.port.is_http_like(),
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
    call: Call<'_>,
) -> CallFinding {
    let Call { id, path, .. } = call;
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
    call: Call<'_>,
    void: &[String],
) -> Decision {
    let has_identity = match state.security(&served.proxy) {
        Security::None => false,
        Security::Missing(why) => return Decision::Closed(why),
        Security::Certificate(_) => true,
    };
    let matched = state.matched(&served.proxy);
    let guards = guards::of(survey, &matched, target, served, void);
    let names_paths = |(_, conf): (_, PermissionConf)| {
        let allowing = conf.allow.iter().chain(&conf.allow_with_shadow_deny).filter(|_| has_identity);
        let mut entries = conf.deny.iter().chain(allowing);
        conf.external_auth.is_some() || entries.any(|entry| entry.request_path().is_some())
    };
    let checks_paths = guards.is_http && rules(&matched, &served.section).any(names_paths);
    let path = match call.path.filter(|_| checks_paths).map(request::protect).transpose() {
        Ok(path) => path,
        Err(what) => return Decision::BadPath(what),
    };
    let call = Call {
        is_http: guards.is_http,
        path: path.as_deref().or(call.path),
        ..call
    };
    let decision = match (has_identity, call.id) {
        (true, "") if !is_permissive(&matched, &served.section) => Decision::Unproven,
        (true, "") | (false, _) => evaluate(&matched, &served.section, Call { id: "", sni: "", ..call }, guards.deciders),
        (true, _) => evaluate(&matched, &served.section, call, guards.deciders),
    };
    match (guards.refusal, guards.gap) {
        (Some(refusal), _) if decision.lets_in() => Decision::Blocked(refusal),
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
        let mut all = matched.inbound.keys().flat_map(|section| rules(&matched, section));
        all.all(|(_, conf)| !conf.deny.iter().any(|entry| is_about(entry, "", "")))
    })
}

/// Whether a proxy's permissions allow a caller at one of its inbounds or listeners. Entries with a condition on the request, such as a
/// path or method, are ignored. `matched` holds the proxy's policies.
pub(crate) fn allows(
    state: &MeshDiagnosisState<'_>,
    proxy: &ParsedResource<Dataplane>,
    matched: &ProxyPolicies,
    section: &str,
    id: &str,
    sni: &str,
) -> bool {
    let names_it = |entry: &PermissionMatch| !entry.names_requests() && is_about(entry, id, sni);
    let (mut is_allowed, mut is_denied) = (false, false);
    for (_, conf) in rules(matched, section) {
        is_allowed |= conf.allow.iter().chain(&conf.allow_with_shadow_deny).any(names_it);
        is_denied |= conf.deny.iter().any(names_it);
    }
    (is_allowed && !is_denied) || state.security(proxy) == Security::None
}

/// The rules of the MeshTrafficPermissions for one inbound or listener, each with the name of its policy.
pub(super) fn rules<'a>(matched: &'a ProxyPolicies, section: &str) -> impl Iterator<Item = (&'a String, PermissionConf)> {
    let rules = matched
        .inbound
        .get(section)
        .and_then(|kinds| kinds.get(&Kind::MeshTrafficPermission));
    let rules = rules.into_iter().flat_map(|rules| rules.iter());
    rules.filter_map(|rule| Some((&rule.origin.policy.name, rule.conf()?)))
}

/// Evaluates the permissions for a call. A caller without a SPIFFE ID needs no allow entry. For such a caller, a deny entry applies only if
/// it has a condition on the HTTP request, such as a path or method. `deciders` describes the authorization services that the proxy asks.
fn evaluate(matched: &ProxyPolicies, section: &str, call: Call<'_>, deciders: Vec<String>) -> Decision {
    let is_anonymous = call.id.is_empty();
    let mut allowing = is_anonymous.then_some(Decision::Everybody);
    let (mut allowed, mut limits) = (Vec::new(), Vec::new());
    for (policy, conf) in rules(matched, section).filter(|_| call.is_http || !is_anonymous) {
        for entry in &conf.deny {
            match call.covered_by(entry, true) {
                Coverage::All => return Decision::Denied(policy.clone()),
                Coverage::Some => limits.push(format!("MeshTrafficPermission {policy} denies {}", entry.requests())),
                Coverage::None => {}
            }
        }
        for entry in conf.allow.iter().chain(&conf.allow_with_shadow_deny) {
            match call.covered_by(entry, false) {
                Coverage::All => drop(allowing.get_or_insert_with(|| Decision::Allowed(policy.clone()))),
                Coverage::Some => allowed.push(format!("MeshTrafficPermission {policy} allows {}", entry.requests())),
                Coverage::None => {}
            }
        }
    }
    limits.extend(deciders);
    match allowing {
        Some(decision) if limits.is_empty() => decision,
        Some(_) => Decision::Limited(listed(limits.iter().map(String::as_str))),
        None if allowed.is_empty() => Decision::Unlisted,
        None => Decision::Limited(listed(allowed.iter().chain(&limits).map(String::as_str))),
    }
}

/// Whether an entry of an allow or deny list matches some requests of this caller.
pub(crate) fn is_about(matching: &PermissionMatch, id: &str, sni: &str) -> bool {
    let is_caller = matching.spiffe_id.as_ref().is_none_or(|wanted| wanted.matches(id));
    !matching.is_empty() && is_caller && matching.sni.as_ref().is_none_or(|wanted| wanted.value == sni)
}

/// Whether a MeshTLS lets callers without a certificate into an inbound.
pub(crate) fn is_permissive(matched: &ProxyPolicies, section: &str) -> bool {
    let rules = matched.inbound.get(section).and_then(|kinds| kinds.get(&Kind::MeshTLS));
    let conf = rules.and_then(|rules| rules.for_all::<mesh_tls::TlsConf>());
    conf.and_then(|conf| conf.mode) == Some(MtlsMode::Permissive)
}

/// Whether a MeshTLS lets callers without a certificate into every inbound of a proxy.
pub(super) fn takes_plain_text(state: &MeshDiagnosisState<'_>, proxy: &ParsedResource<Dataplane>) -> bool {
    let matched = state.matched(proxy);
    !matched.inbound.is_empty() && matched.inbound.keys().all(|section| is_permissive(&matched, section))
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
