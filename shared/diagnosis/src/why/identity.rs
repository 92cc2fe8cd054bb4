//! Checks that the caller has an identity, if the called side requires one.

use std::collections::BTreeSet;

use serde_json::json;
use ursa_model::{
    Kind,
    kind::{
        dataplane::Dataplane,
        mesh_service::{MeshServiceStatus, TlsReadiness},
        mesh_trust::MeshTrust,
    },
};
use ursa_policy::{ParsedResource, access::AcceptedCallers};

use super::{
    CallFinding, CallStep,
    called::Target,
    mesh::{MeshDiagnosisState, Security, listed},
    permission::MAX_PROXIES,
};

const NO_IDENTITY: &str =
    "Make a MeshIdentity that selects it. From then on every proxy that it selects lets in only whom a MeshTrafficPermission names";

pub(super) fn of_caller(state: &MeshDiagnosisState<'_>, caller: &ParsedResource<Dataplane>, target: &Target<'_>) -> CallFinding {
    let (name, title) = (caller.resource.display_name(), &target.title);
    let target_port = target.member.map(|(_, port)| port.target());
    let is_certified = |proxy: &ParsedResource<Dataplane>| {
        let inbounds = proxy.spec.networking.inbound.iter();
        let mut called = inbounds.filter(|inbound| target_port.as_ref().is_none_or(|port| inbound.serves(port)));
        matches!(state.security(proxy), Security::Certificate(_))
            && called.any(|inbound| state.accepts(proxy, &inbound.section()) == AcceptedCallers::Certified)
    };
    let asks = target.is_other_zone || target.is_outside() || target.proxies.iter().take(MAX_PROXIES).any(|proxy| is_certified(proxy));
    match state.security(caller) {
        Security::None if asks => {
            let message = format!("{name} has no identity, and {title} takes only callers that have one");
            CallFinding {
                example: Some(an_identity(state)),
                ..CallFinding::failed(CallStep::Identity, message, NO_IDENTITY)
            }
        }
        Security::None => CallFinding::ok(CallStep::Identity, "Neither side has a certificate: the call is in plain text"),
        Security::Missing(why) => {
            let message = format!("{name} cannot prove who it is: {why}");
            let advice = format!(
                "`ursactl get meshidentities` at the control plane of zone {} says what the identity lacks",
                state.zone(&caller.resource)
            );
            match asks {
                true => CallFinding::failed(CallStep::Identity, message, advice),
                false => CallFinding::warning(CallStep::Identity, message + "; the call is in plain text", advice),
            }
        }
        Security::Certificate(id) => certified(state, &id, caller, target, asks),
    }
}

fn certified(state: &MeshDiagnosisState<'_>, id: &str, caller: &ParsedResource<Dataplane>, target: &Target<'_>, asks: bool) -> CallFinding {
    let (name, title) = (caller.resource.display_name(), &target.title);
    let ok = || CallFinding::ok(CallStep::Identity, format!("{name} is {id}"));
    if !asks || target.is_outside() {
        return ok();
    }
    // A service in the same zone is called with TLS only once all its proxies have an identity.
    let is_half = |(service, _): (&ParsedResource<_>, _)| {
        let status: MeshServiceStatus = service.resource.status().unwrap_or_default();
        status.tls.status == Some(TlsReadiness::NotReady)
    };
    if !target.is_other_zone && target.member.is_some_and(is_half) {
        let message =
            format!("Not every proxy of {title} has a certificate yet, so it is called in plain text, which those that have one refuse");
        let advice = "Let one MeshIdentity select all of its proxies; `ursactl get meshidentities` says whether it is ready";
        return CallFinding::failed(CallStep::Identity, message, advice);
    }
    let ids = target.backend.destination.spiffe_ids();
    if ids.is_empty() {
        let message = format!("{title} has no identity, which calls from another zone require");
        return CallFinding {
            example: Some(an_identity(state)),
            ..CallFinding::failed(CallStep::Identity, message, NO_IDENTITY)
        };
    }
    let trusts = state.catalog.list_in(Kind::MeshTrust, state.mesh);
    let trusted: BTreeSet<String> = trusts
        .iter()
        .filter_map(|trust| Some(trust.spec::<MeshTrust>().ok()?.trust_domain))
        .collect();
    let domains: BTreeSet<&str> = ids
        .into_iter()
        .chain([id])
        .filter_map(|id| id.strip_prefix("spiffe://")?.split('/').next())
        .collect();
    let missing: Vec<&str> = domains.into_iter().filter(|domain| !trusted.contains(*domain)).collect();
    if !missing.is_empty() {
        let message = format!(
            "There is no MeshTrust for the trust domain {}, so its certificates are not trusted",
            listed(missing.into_iter())
        );
        return CallFinding::failed(
            CallStep::Identity,
            message,
            "Its zone makes one with its MeshIdentity, or make it yourself",
        );
    }
    ok()
}

/// A minimal MeshIdentity, as an example for the user.
fn an_identity(state: &MeshDiagnosisState<'_>) -> serde_json::Value {
    let mut identity = json!({
        "type": Kind::MeshIdentity.name(), "mesh": state.mesh, "name": "identity",
        "spec": {
            "selector": {"dataplane": {"matchLabels": {}}},
            "provider": {"type": "Bundled", "bundled": {"autogenerate": {"enabled": true}, "insecureAllowSelfSigned": true}},
        },
    });
    state.label_origin(&mut identity);
    identity
}
