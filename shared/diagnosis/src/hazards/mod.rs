//! Finds the hazards of a mesh: valid policies and identities that protect less than their author thinks, or that refuse everybody.
//!
//! In: one resource and a [`MeshCheckCache`] of its mesh. Out: [`CheckFinding`]s. The response to a write, the resource's status and `ursactl check` all show the
//! findings of [`of`]. `ursactl why` uses the same rules for one call.
//! Invariant: a resource that is no guard or denial, no rule for incoming HTTP, no limit on calls to the outside, no `Permissive` MeshTLS and no MeshIdentity with a path template reads no Dataplane.

use std::sync::Arc;

use ursa_model::{Kind, Resource};
use ursa_policy::{ParsedPolicy, policy::GUARD_KINDS, select::is_shadow};

use crate::{CheckFinding, CheckStatus, FindingSubject, IncidentEvidence};

mod access;
mod audiences;
mod authorization;
mod closing;
mod effect;
mod ejection;
mod gateway_clients;
mod identities;
mod ingress;
mod passthrough;
mod plain_text;
mod ports;
mod production;
mod routes;
mod survey;
#[cfg(test)]
mod tests;

pub(crate) use authorization::{Authorization, Outcome, failing_open};
pub use closing::{ClosingPort, READ_KINDS, closing_ports};
pub use gateway_clients::idle_allowance;
pub use identities::of_changes;
pub(crate) use plain_text::FOR_OUTSIDE;
pub use plain_text::LOCKED;
pub(crate) use ports::{Entrance, Port, checks_tokens, is_http};
pub(crate) use production::for_production;
pub use survey::MeshCheckCache;
pub use ursa_model::labels::UNLOCKED;

/// Maximum number of findings about one resource.
const MAX_FINDINGS: usize = 20;
/// The kinds that can have a guard.
const GUARDS: [Kind; 3] = [Kind::MeshJWT, Kind::MeshTrafficPermission, Kind::MeshHTTPRoute];

/// Returns the hazards of a resource, which may differ from its stored version. Each message begins with the path of a field. A finding with
/// [`CheckStatus::Ok`] does no harm yet, so only the resource's author is told.
pub fn of(resource: &Resource, survey: &MeshCheckCache) -> Vec<CheckFinding> {
    [
        harm_of(resource, survey),
        effect::without_http(resource, survey),
        ejection::without_effect(resource, survey),
    ]
    .concat()
}

fn harm_of(resource: &Resource, survey: &MeshCheckCache) -> Vec<CheckFinding> {
    if is_shadow(resource) {
        return Vec::new();
    }
    let policy = || ParsedPolicy::parse(Arc::new(resource.clone())).ok();
    let found = match resource.kind() {
        Kind::MeshJWT => policy().map(|policy| {
            let unchecked = ports::without_token_check(&policy, survey);
            audiences::missing(resource).into_iter().chain(unchecked).collect()
        }),
        Kind::MeshTrafficPermission => {
            let mut found = authorization::findings(resource, survey);
            if let Some(policy) = policy() {
                found.extend(ports::without_denial(&policy, survey));
                found.extend(ingress::without_denial(&policy, survey));
            }
            found.extend(idle_allowance(resource, survey));
            Some(found)
        }
        Kind::MeshHTTPRoute => Some(
            [
                authorization::findings(resource, survey),
                routes::with_written_headers(resource, survey),
            ]
            .concat(),
        ),
        Kind::MeshPassthrough => policy().map(|policy| passthrough::of_policy(&policy, survey)),
        Kind::MeshTLS => policy().map(|policy| plain_text::of_permissive(&policy, survey)),
        Kind::MeshIdentity => Some(Vec::from_iter(identities::shared_ids(resource, survey))),
        Kind::Mesh => Some(Vec::from_iter(passthrough::of_mesh(resource, survey))),
        _ => None,
    };
    found.unwrap_or_default()
}

/// Returns the harmful findings about a stored resource, each with the resource's name.
fn titled(resource: &Resource, survey: &MeshCheckCache) -> Vec<CheckFinding> {
    with_title(harm_of(resource, survey), resource, survey)
}

fn with_title(found: Vec<CheckFinding>, resource: &Resource, survey: &MeshCheckCache) -> Vec<CheckFinding> {
    let harmful = found.into_iter().filter(|finding| finding.verdict != CheckStatus::Ok);
    let title = |finding: CheckFinding| CheckFinding {
        message: format!(
            "{} {} of mesh {}: {}",
            resource.kind(),
            survey.title(resource),
            survey.mesh,
            finding.message
        ),
        ..finding.about(FindingSubject::of(resource))
    };
    harmful.map(title).collect()
}

/// Runs the checks of hazards for `ursactl check`. Returns the name and the findings of each check.
pub(crate) fn checks(evidence: &IncidentEvidence) -> [(&'static str, Vec<CheckFinding>); 4] {
    let mut idle = Vec::new();
    let (mut guards, mut plain, mut ids) = (Vec::new(), Vec::new(), Vec::new());
    let meshes = evidence.catalog.list(Kind::Mesh);
    let names = meshes.iter().map(|mesh| mesh.name());
    for mesh in names.filter(|name| evidence.mesh.as_deref().is_none_or(|wanted| wanted == *name)) {
        let survey = MeshCheckCache::new(&evidence.catalog, mesh);
        let of_kind = |kind: Kind| Vec::from_iter(survey.list(kind).iter().flat_map(|stored| titled(stored, &survey)));
        guards.extend(GUARDS.into_iter().flat_map(of_kind));
        guards.extend(of_kind(Kind::MeshPassthrough));
        guards.extend(
            meshes
                .iter()
                .filter(|one| one.name() == mesh)
                .flat_map(|itself| titled(itself, &survey)),
        );
        plain.extend(of_kind(Kind::MeshTLS));
        let of_mesh = identities::idle_permissions(&survey)
            .into_iter()
            .chain(access::of_closed(&survey.closed_with(survey.identities()), mesh))
            .chain(plain_text::without_identity(&survey));
        plain.extend(of_mesh.map(|finding| finding.about(FindingSubject::mesh(mesh))));
        ids.extend(of_kind(Kind::MeshIdentity));
        for stored in effect::OF_HTTP.into_iter().flat_map(|kind| survey.list(kind)) {
            idle.extend(with_title(effect::without_http(&stored, &survey), &stored, &survey));
        }
        for stored in survey.list(Kind::MeshCircuitBreaker) {
            idle.extend(with_title(ejection::without_effect(&stored, &survey), &stored, &survey));
        }
        for stored in GUARD_KINDS.into_iter().flat_map(|kind| survey.list(kind)) {
            idle.extend(with_title(
                Vec::from_iter(effect::of_idle_guard(&stored, &survey)),
                &stored,
                &survey,
            ));
        }
    }
    [("guards", guards), ("plain-text", plain), ("spiffe-ids", ids), ("no-effect", idle)].map(|(name, mut found)| {
        found.sort_by_key(|finding| std::cmp::Reverse(finding.verdict));
        (name, found)
    })
}
