//! Finds the routes of a gateway that match a header which a guard sets. The gateway chooses the route before its guards run, so the header
//! counts as absent. Source of the gateway's behaviour: `zone-cp/envoy/src/gateway/guarded.rs`.

use serde::Deserialize;
use ursa_model::{
    Kind, Resource,
    kind::{
        common::TargetKind,
        external_auth::ExternalAuth,
        mesh_http_route::{HttpRouteTo, MeshHTTPRoute},
        mesh_jwt::JwtConf,
    },
};
use ursa_policy::ParsedPolicy;

use super::{
    MAX_FINDINGS,
    ports::{Entrance, Port},
    survey::{MeshCheckCache, Proxy},
};
use crate::{CheckFinding, CheckStatus};

/// Returns a finding for each rule of a MeshHTTPRoute that matches such a header.
pub(super) fn with_written_headers(route: &Resource, survey: &MeshCheckCache) -> Vec<CheckFinding> {
    let Ok(spec) = route.spec.read::<MeshHTTPRoute>() else {
        return Vec::new();
    };
    let mut found = Vec::new();
    for (i, to) in spec
        .to
        .iter()
        .enumerate()
        .filter(|(_, to)| to.target_ref.kind == TargetKind::MeshGateway)
    {
        let mut written = None;
        for (j, rule) in to.rules.iter().enumerate() {
            let mut headers = rule.matches.iter().flat_map(|matching| matching.headers.iter().flatten());
            let header = headers.find(|header| written.get_or_insert_with(|| written_at(to, survey)).contains(&header.name));
            found.extend(header.map(|header| {
                CheckFinding::new(
                    CheckStatus::Warning,
                    format!(
                        "spec.to[{i}].rules[{j}].matches: the header {} counts as absent, because a guard sets it after the route is chosen",
                        header.name
                    ),
                    "Match the path or the host, and require the claim with `claims` in a MeshJWT",
                )
            }));
        }
    }
    found.truncate(MAX_FINDINGS);
    found
}

/// Returns the headers, in lower case, that the rules of `to` and the guards of its listeners set.
fn written_at(to: &HttpRouteTo, survey: &MeshCheckCache) -> Vec<String> {
    let (target, mut ports) = (&to.target_ref, Vec::new());
    let section = target.section_name.as_deref().filter(|name| !name.is_empty());
    for (policy, gateway) in survey.gateways() {
        if !target.labels.as_ref().is_some_and(|wanted| policy.resource.matches_labels(wanted)) {
            continue;
        }
        for proxy in survey.candidates(policy).into_iter().filter_map(Proxy::parsed) {
            let listeners = gateway
                .listeners
                .iter()
                .filter(|listener| section.is_none_or(|name| name == listener.name));
            ports.extend(listeners.map(|listener| Port {
                proxy,
                section: listener.name.clone(),
                entrance: Entrance::Gateway(&policy.resource),
            }));
        }
    }
    let applies = |policy: &ParsedPolicy| ports.iter().any(|port| port.is_selected_by(policy));
    let permissions = survey.authorizations().iter().filter(|(policy, _)| applies(policy));
    let checks = permissions.flat_map(|(_, all)| all).map(|one| &one.auth);
    let checks = checks.chain(to.rules.iter().flat_map(|rule| rule.default.external_auth()));
    let mut names: Vec<String> = checks
        .flat_map(ExternalAuth::written_headers)
        .map(str::to_ascii_lowercase)
        .collect();
    for policy in survey.policies(Kind::MeshJWT).iter().filter(|policy| applies(policy)) {
        let confs = policy.rules.iter().filter_map(|rule| JwtConf::deserialize(&*rule.conf).ok());
        let providers = confs.flat_map(|conf| conf.providers.unwrap_or_default());
        names.extend(
            providers
                .flat_map(|provider| provider.claims_to_headers)
                .map(|claim| claim.header.to_ascii_lowercase()),
        );
    }
    names
}
