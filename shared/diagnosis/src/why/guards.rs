//! Says what the MeshJWTs and the external authorization of a called port do to a call. The rules are those of [`crate::hazards`].

use ursa_model::{
    Kind,
    kind::{common::selected, mesh_jwt, mesh_traffic_permission::PermissionConf},
};
use ursa_policy::{ProxyPolicies, access::PermissionLists, policy::GUARD_KINDS};

use super::called::{ServingProxy, Target};
use crate::{
    CheckFinding, CheckStatus,
    hazards::{Authorization, Entrance, MeshCheckCache, Outcome, Port, checks_tokens, is_http},
};

/// The effect of one port's guards on a call.
#[derive(Default)]
pub(super) struct Guards {
    /// Whether the proxy handles the port as HTTP.
    pub(super) is_http: bool,
    /// Whether an authorization service needs normalized paths.
    pub(super) reads_paths: bool,
    /// Why a guard refuses every call.
    pub(super) refusal: Option<CheckFinding>,
    /// Why a guard lets calls pass without checking them.
    pub(super) gap: Option<CheckFinding>,
    /// One sentence for each MeshJWT and authorization service that decides about the requests.
    pub(super) deciders: Vec<String>,
}

/// Returns the port of a proxy that receives a call.
pub(super) fn port<'a>(target: &'a Target<'_>, served: &'a ServingProxy) -> Port<'a> {
    let (proxy, section) = (&*served.proxy, served.section.clone());
    let inbound = proxy.spec.networking.inbound.iter().find(|inbound| inbound.section() == section);
    let entrance = match inbound.filter(|_| !target.is_outside()) {
        Some(inbound) => Entrance::Inbound(inbound),
        None => Entrance::Egress(target.backend.destination.resource()),
    };
    Port { proxy, section, entrance }
}

/// Whether the called proxy handles the call as HTTP. Its inbound decides that, even if the called service names another protocol.
pub(super) fn is_http_at(target: &Target<'_>, served: &ServingProxy) -> bool {
    match port(target, served).entrance {
        Entrance::Inbound(inbound) => is_http(inbound.protocol()),
        _ => target.backend.port.is_http_like(),
    }
}

/// Evaluates the guards of the port that receives a call. `matched` holds the policies of the port's proxy. `void` names the policies
/// whose external authorization lets every request pass.
pub(super) fn of(survey: &MeshCheckCache, matched: &ProxyPolicies, target: &Target<'_>, served: &ServingProxy, void: &[String]) -> Guards {
    let (proxy, port, is_http) = (&*served.proxy, port(target, served), is_http_at(target, served));
    let checks = authorizations(survey, matched, &port);
    let mut guards = Guards {
        is_http,
        reads_paths: is_http && !checks.is_empty(),
        ..Guards::default()
    };
    let rules = |kind: Kind| {
        matched
            .inbound
            .get(&port.section)?
            .get(&kind)
            .filter(|_| kind != Kind::MeshJWT || port.takes_tokens())
    };
    if let Some((kind, policy)) = GUARD_KINDS.into_iter().find_map(|kind| Some((kind, rules(kind)?.unreadable()?))) {
        let message = format!(
            "{kind} {} cannot be read, so {} refuses every call",
            policy.name,
            port.title(survey)
        );
        guards.refusal = Some(CheckFinding::new(
            CheckStatus::Failed,
            message,
            "Apply the policy again, or delete it",
        ));
        return guards;
    }
    if !is_http {
        let jwt = rules(Kind::MeshJWT).filter(|rules| rules.for_all::<mesh_jwt::JwtConf>().is_some_and(|conf| checks_tokens(&conf)));
        let jwt = jwt
            .and_then(|rules| rules.iter().last())
            .map(|rule| format!("MeshJWT {}", rule.origin.policy.name));
        let guard = jwt.or_else(|| checks.first().map(|check| format!("The external authorization of {}", check.title)));
        let lists = PermissionLists::at(matched, &port.section).denials_of_everybody();
        let denial = lists.denials().next().filter(|_| port.lacks_identity(survey));
        let guard = guard.or_else(|| denial.map(|(policy, _)| format!("MeshTrafficPermission {}", policy.name)));
        let is_closed = survey.closes(&port);
        let finding = guard.and_then(|guard| survey.unguarded(&guard, &[port]));
        match is_closed {
            true => guards.refusal = finding,
            false => guards.gap = finding,
        }
        return guards;
    }
    let jwt = rules(Kind::MeshJWT).filter(|rules| rules.for_all::<mesh_jwt::JwtConf>().is_some_and(|conf| checks_tokens(&conf)));
    let jwt = jwt.and_then(|rules| rules.iter().last()).map(|rule| &rule.origin.policy.name);
    guards
        .deciders
        .extend(jwt.map(|name| format!("MeshJWT {name} checks the token of each request")));
    let zone = proxy.resource.zone().unwrap_or_default();
    for check in checks {
        let field = format!("The authorization service of {}", check.title);
        match check.of_service(&field, survey, zone) {
            Some((Outcome::Refused, finding)) => guards.refusal = Some(finding),
            Some((Outcome::Unchecked, finding)) => guards.gap = Some(finding),
            _ if check.auth.fail_open && void.contains(&check.title) => {}
            Some((Outcome::Checked, _)) | None => {
                let backend = check.auth.backend_ref;
                let service = selected(backend.kind.as_str(), &backend.labels.unwrap_or_default());
                guards
                    .deciders
                    .push(format!("{} lets {service} decide about each request", check.title));
            }
        }
    }
    guards
}

/// Returns the external authorizations that apply to a port.
pub(super) fn authorizations(survey: &MeshCheckCache, matched: &ProxyPolicies, port: &Port<'_>) -> Vec<Authorization> {
    let rules = matched
        .inbound
        .get(&port.section)
        .and_then(|kinds| kinds.get(&Kind::MeshTrafficPermission));
    let all = rules.into_iter().flat_map(|rules| rules.iter()).filter_map(|rule| {
        Some(Authorization {
            title: format!("MeshTrafficPermission {}", rule.origin.policy.name),
            auth: rule.conf::<PermissionConf>()?.external_auth?,
            namespace: rule.origin.policy.namespace.clone(),
            gateway: None,
        })
    });
    let mut all: Vec<Authorization> = all.collect();
    let exempt = all.iter().filter(|one| one.is_served_at(port, survey));
    let exempt: Vec<String> = exempt.map(|one| one.namespace.clone()).collect();
    all.retain(|one| !exempt.contains(&one.namespace));
    all
}
