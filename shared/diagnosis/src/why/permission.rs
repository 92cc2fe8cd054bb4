//! Whether the called proxies let the caller in, and which MeshTrafficPermission says so.
//! Source: Kuma, `pkg/plugins/policies/meshtrafficpermission`: any `deny` wins over every `allow`, and without an `allow` nobody is let in.

use serde_json::json;
use ursa_model::{
    Kind,
    kind::{
        caller::{Match, SpiffeIdMatchType},
        dataplane::Dataplane,
        mesh_tls::{self, Mode},
        mesh_traffic_permission::RuleConf,
    },
    labels::WORKLOAD,
    sni::sni,
};
use ursa_policy::{Matched, Parsed};

use super::{
    Finding, Step,
    called::{Served, Target},
    mesh::{MeshState, Security, listed},
};

/// Maximum proxies per service whose rules are evaluated. The proxies of one service usually have the same rules.
pub(super) const MAX_PROXIES: usize = 20;

/// How one proxy treats the caller. Policies are given by their display name.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Decision {
    Allowed(String),
    /// The proxy has no identity, or accepts callers without one.
    Everybody,
    Denied(String),
    /// No policy allows the caller.
    Unlisted,
    /// The caller shows no certificate.
    Unproven,
    /// The proxy accepts no calls at all, for this reason.
    Closed(String),
}

impl Decision {
    fn lets_in(&self) -> bool {
        matches!(self, Self::Allowed(_) | Self::Everybody)
    }
}

/// Checks the permissions of the called proxies. Returns `None` if no such proxy is known.
pub(super) fn check(state: &MeshState<'_>, caller: &Parsed<Dataplane>, target: &Target<'_>, served: &[Served]) -> Option<Finding> {
    let asks_for = sni(target.backend.destination.resource(), &target.backend.port.section()).unwrap_or_default();
    let id = match state.security(caller) {
        Security::Certificate(id) => Some(id),
        Security::None | Security::Missing(_) => None,
    };
    let decisions = served
        .iter()
        .take(MAX_PROXIES)
        .map(|served| (served, decide(state, served, id.as_deref(), &asks_for)));
    let (inside, outside): (Vec<_>, Vec<_>) = decisions.partition(|(_, decision)| decision.lets_in());
    let Some((first, refusal)) = outside.first() else {
        let (first, decision) = inside.first()?;
        let name = first.proxy.resource.display_name();
        return Some(Finding::ok(
            Step::Permission,
            match decision {
                Decision::Allowed(policy) => format!("MeshTrafficPermission {policy} lets it in"),
                _ => format!("{name} lets everybody in"),
            },
        ));
    };
    let finding = refused(state, caller, target, first, refusal, id.as_deref().unwrap_or_default());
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
    Some(Finding {
        verdict: super::Verdict::Warning,
        message,
        ..finding
    })
}

fn refused(state: &MeshState<'_>, caller: &Parsed<Dataplane>, target: &Target<'_>, by: &Served, refusal: &Decision, id: &str) -> Finding {
    let (name, caller_name) = (by.proxy.resource.display_name(), caller.resource.display_name());
    let failed = |message: String, advice: String| Finding::failed(Step::Permission, message, advice);
    match refusal {
        Decision::Denied(policy) => failed(
            format!("MeshTrafficPermission {policy} denies {id}"),
            format!("Take it out of `deny`: `ursactl edit meshtrafficpermission {policy}`"),
        ),
        Decision::Unproven => failed(
            format!("{name} takes only callers with a certificate, and {caller_name} has none"),
            "Give the caller an identity, or let a MeshTLS with `mode: Permissive` take calls without one for a while".to_owned(),
        ),
        Decision::Closed(why) => failed(
            format!("{name} takes no calls: {why}"),
            format!(
                "`ursactl get meshidentities` at the control plane of zone {} says what the identity lacks",
                target.zone
            ),
        ),
        Decision::Unlisted | Decision::Allowed(_) | Decision::Everybody => Finding {
            example: Some(a_permission(state, caller, target, by, id)),
            ..failed(
                format!("No MeshTrafficPermission lets {id} call {}", target.title),
                "Apply one that allows it".to_owned(),
            )
        },
    }
}

fn decide(state: &MeshState<'_>, served: &Served, id: Option<&str>, sni: &str) -> Decision {
    match state.security(&served.proxy) {
        Security::None => return Decision::Everybody,
        Security::Missing(why) => return Decision::Closed(why),
        Security::Certificate(_) => {}
    }
    let matched = state.picture.matched(&served.proxy);
    let Some(id) = id else {
        return match is_permissive(&matched, &served.section) {
            true => Decision::Everybody,
            false => Decision::Unproven,
        };
    };
    evaluate(&matched, &served.section, id, sni)
}

/// Whether the permissions of a proxy let a caller into one of its inbounds or listeners. `matched`: the proxy's policies.
pub(crate) fn allows(state: &MeshState<'_>, proxy: &Parsed<Dataplane>, matched: &Matched, section: &str, id: &str, sni: &str) -> bool {
    evaluate(matched, section, id, sni).lets_in() || state.security(proxy) == Security::None
}

/// Evaluates the permissions for a caller with this SPIFFE id and SNI.
fn evaluate(matched: &Matched, section: &str, id: &str, sni: &str) -> Decision {
    let Some(rules) = matched
        .inbound
        .get(section)
        .and_then(|kinds| kinds.get(&Kind::MeshTrafficPermission))
    else {
        return Decision::Unlisted;
    };
    let confs = || {
        let confs = rules.iter().map(|rule| (&rule.origin.policy.name, rule.conf::<RuleConf>()));
        confs.filter_map(|(policy, conf)| Some((policy, conf?)))
    };
    let names = |list: &[Match]| list.iter().any(|matching| is_about(matching, id, sni));
    if let Some((policy, _)) = confs().find(|(_, conf)| names(&conf.deny)) {
        return Decision::Denied(policy.clone());
    }
    let allowing = confs().find(|(_, conf)| names(&conf.allow) || names(&conf.allow_with_shadow_deny));
    allowing.map_or(Decision::Unlisted, |(policy, _)| Decision::Allowed(policy.clone()))
}

/// Whether an entry of an allow or deny list matches this caller.
pub(crate) fn is_about(matching: &Match, id: &str, sni: &str) -> bool {
    let is_caller = matching.spiffe_id.as_ref().is_none_or(|wanted| match wanted.kind {
        SpiffeIdMatchType::Exact => id == wanted.value,
        SpiffeIdMatchType::Prefix => id.starts_with(&wanted.value),
    });
    !matching.is_empty() && is_caller && matching.sni.as_ref().is_none_or(|wanted| wanted.value == sni)
}

/// Whether a MeshTLS lets callers without a certificate into an inbound.
fn is_permissive(matched: &Matched, section: &str) -> bool {
    let rules = matched.inbound.get(section).and_then(|kinds| kinds.get(&Kind::MeshTLS));
    let conf = rules.and_then(|rules| rules.for_all::<mesh_tls::Conf>());
    conf.and_then(|conf| conf.mode) == Some(Mode::Permissive)
}

/// Whether a MeshTLS lets callers without a certificate into every inbound of a proxy.
pub(super) fn takes_plain_text(state: &MeshState<'_>, proxy: &Parsed<Dataplane>) -> bool {
    let matched = state.picture.matched(proxy);
    !matched.inbound.is_empty() && matched.inbound.keys().all(|section| is_permissive(&matched, section))
}

/// An example policy that allows only this caller to call this target.
fn a_permission(state: &MeshState<'_>, caller: &Parsed<Dataplane>, target: &Target<'_>, by: &Served, id: &str) -> serde_json::Value {
    let resource = target.backend.destination.resource();
    let workload = by.proxy.resource.label(WORKLOAD).unwrap_or_default();
    let mut allowed = json!({"spiffeID": {"type": "Exact", "value": id}});
    if target.is_outside() {
        // An egress serves many destinations, so restrict the permission to this one.
        allowed["sni"] = json!({"type": "Exact", "value": sni(resource, &target.backend.port.section())});
    }
    let labels = target.labels().map_or_else(|| json!({WORKLOAD: workload}), |labels| json!(labels));
    let from = caller.resource.label(WORKLOAD).unwrap_or_else(|| caller.resource.display_name());
    let mut permission = json!({
        "type": Kind::MeshTrafficPermission.name(), "mesh": state.mesh, "name": format!("{from}-to-{}", resource.display_name()),
        "spec": {"targetRef": {"kind": "Dataplane", "labels": labels}, "rules": [{"default": {"allow": [allowed]}}]},
    });
    state.label_origin(&mut permission);
    permission
}
