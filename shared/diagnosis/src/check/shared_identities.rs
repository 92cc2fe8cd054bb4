//! Finds the permissions that let in more workloads than they seem to, because those share a SPIFFE ID.

use std::collections::{BTreeMap, BTreeSet};

use ursa_model::{
    Kind, Resource,
    labels::{K8S_NAMESPACE, ZONE},
};
use ursa_policy::ParsedPolicy;

use crate::{
    CheckFinding, CheckStatus, FindingCode, FindingSubject, IncidentEvidence, listed,
    suggest::SEEN,
    why::{
        MeshDiagnosisState,
        callers::{IdentityHolders, placed, stored_permissions},
    },
};

pub(super) fn findings(evidence: &IncidentEvidence) -> Vec<CheckFinding> {
    let permissions = evidence.list(Kind::MeshTrafficPermission);
    let meshes = BTreeSet::from_iter(permissions.iter().map(|policy| policy.mesh()));
    let meshes = meshes.into_iter().filter(|mesh| may_share(evidence, mesh));
    let of_mesh = |mesh| {
        of_mesh(&MeshDiagnosisState::new(
            &evidence.catalog,
            mesh,
            evidence.here.as_deref(),
            evidence.now,
        ))
    };
    meshes.flat_map(of_mesh).collect()
}

/// Whether two workloads may have one ID. That is quick to rule out, and the check runs often.
fn may_share(evidence: &IncidentEvidence, mesh: &str) -> bool {
    let has_template = |identity: &Resource| identity.spec.value().pointer("/spiffeID/path").is_some();
    let (proxies, mut by_account) = (evidence.catalog.list_in(Kind::Dataplane, mesh), BTreeMap::new());
    let shares_account = |proxy: &std::sync::Arc<Resource>| {
        let name = proxy.reported_workload().to_owned();
        let account = [proxy.label(K8S_NAMESPACE).unwrap_or_default(), proxy.workload()].map(str::to_owned);
        *by_account.entry(account).or_insert_with(|| name.clone()) != name
    };
    evidence
        .catalog
        .list_in(Kind::MeshIdentity, mesh)
        .iter()
        .any(|one| has_template(one))
        || proxies.iter().any(shares_account)
}

/// Returns a label of a policy's `targetRef`.
fn target<'a>(policy: &'a ParsedPolicy, key: &str) -> Option<&'a str> {
    policy.target.as_ref()?.labels.as_ref()?.get(key).map(String::as_str)
}

fn of_mesh(state: &MeshDiagnosisState<'_>) -> Vec<CheckFinding> {
    let (holders, mut found) = (IdentityHolders::new(state), Vec::new());
    for (policy, lists) in stored_permissions(state) {
        let older = state.older_zones().iter();
        let older = Vec::from_iter(older.filter(|zone| target(&policy, ZONE).or(policy.resource.zone()).is_none_or(|own| own == *zone)));
        let name = policy.resource.display_name();
        for (_, entry) in lists.allowances() {
            let is_ignored = entry.workload.is_some() && !older.is_empty();
            let advice = match target(&policy, K8S_NAMESPACE).filter(|_| name.starts_with(SEEN)) {
                _ if !holders.matches_several(entry, is_ignored) => continue,
                _ if is_ignored => format!("Upgrade {}: only zones of Ursa 0.8 or later read `workload`", listed(&older)),
                _ if !holders.can_tell_apart(entry) => {
                    "Their certificates name no workload, as with SPIRE or a zone before 0.8. Give each its own ServiceAccount or ID"
                        .to_owned()
                }
                Some(namespace) => format!("Run `ursactl lock {namespace}` again, which names each caller's workload"),
                // A user who names a ServiceAccount means all its workloads.
                None => continue,
            };
            let workloads = listed(holders.matching(entry, is_ignored).map(placed));
            let message = format!(
                "MeshTrafficPermission {name} of mesh {} lets in all of {workloads}, because they share the identity {}",
                state.mesh,
                entry.identity()
            );
            let finding = CheckFinding::new(CheckStatus::Warning, message, advice).code(FindingCode::SpiffeIds);
            found.push(finding.about(FindingSubject::of(&policy.resource)));
            break;
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::why::tests::{Mesh, NOW};

    #[test]
    fn permission_of_a_lock_is_reported_while_it_allows_a_whole_shared_account() {
        let advice = |mesh: &Mesh| {
            let findings = of_mesh(&MeshDiagnosisState::new(&mesh.catalog(), "default", None, NOW));
            String::from_iter(findings.into_iter().map(|finding| finding.advice))
        };
        let mut mesh = Mesh::shop("0.7.0");
        mesh.open_shop("allow", &[]);
        mesh.allow_seen(&["web"]);
        assert!(advice(&mesh).contains("its own ServiceAccount"), "{}", advice(&mesh));
        mesh.run_release("0.8.0");
        assert!(advice(&mesh).starts_with("Run `ursactl lock shop` again"), "{}", advice(&mesh));
        mesh.allow_seen(&["web"]);
        assert_eq!(advice(&mesh), "");
    }
}
