//! Finds stored resources that may reach further than their authors meant: roles that lack a limit, and resources of the global control
//! plane with the label `kuma.io/zone`. A finding names only the resources that its reader may read, and counts the others.

use std::{collections::BTreeMap, sync::Arc};

use ursa_model::{
    Kind, Resource, ResourceKey,
    kind::{
        ALL,
        access_role::{AccessRole, AccessRoleRule, EVERY_TYPE},
        common::{TargetKind, TargetRef},
    },
    labels,
};
use ursa_state::{ControlPlaneRole, ResourceCatalog};

use super::NamedCheckResult;
use crate::{CheckFinding, CheckStatus, FindingCode, listed};

/// Checks the roles, and the zone labels in `mesh` or in all meshes.
pub fn checks(catalog: &ResourceCatalog, mesh: Option<&str>, may_read: &dyn Fn(&ResourceKey) -> bool) -> Vec<NamedCheckResult> {
    let of_roles = NamedCheckResult::all(FindingCode::Roles.name(), roles(catalog, may_read));
    of_roles
        .chain(NamedCheckResult::all(
            FindingCode::Labels.name(),
            zone_labels(catalog, mesh, may_read),
        ))
        .collect()
}

/// Earlier releases stored an empty field as a missing one, so only a wildcard shows that "all" is meant.
fn roles(catalog: &ResourceCatalog, may_read: &dyn Fn(&ResourceKey) -> bool) -> Vec<CheckFinding> {
    let mut by_gap = BTreeMap::<_, Vec<Arc<Resource>>>::new();
    for role in catalog.list(Kind::AccessRole) {
        let rules = role.spec::<AccessRole>().unwrap_or_default().rules;
        for (has_gap, gap, advice) in GAPS {
            if rules.iter().any(has_gap) {
                by_gap.entry((gap, advice)).or_default().push(role.clone());
            }
        }
    }
    let finding = |((gap, advice), roles): ((&str, &str), Vec<Arc<Resource>>)| {
        CheckFinding::new(CheckStatus::Warning, format!("{}: {gap}", named(&roles, may_read)), advice)
    };
    by_gap.into_iter().map(finding).collect()
}

/// A limit that a rule can lack: its test, its description, and the advice.
type MissingLimit = (fn(&AccessRoleRule) -> bool, &'static str, &'static str);

const GAPS: [MissingLimit; 3] = [
    (
        |rule| rule.types.is_empty() && rule.writes(),
        "a rule has no `types`, so its users may also write identities and permissions",
        "List the kinds in `types`. If you mean all, write `types: ['*']`",
    ),
    (
        |rule| rule.mesh.is_empty() && rule.can_name_mesh() && !rule.types.iter().any(|name| name == EVERY_TYPE),
        "a rule has no `mesh`, so it applies in every mesh",
        "Name the mesh in `mesh`. If you mean all, write `mesh: '*'`",
    ),
    (
        |rule| rule.when.iter().filter_map(|one| one.target_ref.as_ref()).any(selects_all),
        "a `targetRef` in `when` has no `labels`, so its users may write the policies of other teams",
        "Add the labels of the team's proxies. If you mean all, remove the condition",
    ),
];

fn selects_all(target: &TargetRef) -> bool {
    target.kind == TargetKind::Dataplane && target.labels.as_ref().is_none_or(|labels| labels.is_empty())
}

fn zone_labels(catalog: &ResourceCatalog, mesh: Option<&str>, may_read: &dyn Fn(&ResourceKey) -> bool) -> Vec<CheckFinding> {
    let is_written_here = |kind: &&Kind| catalog.role == ControlPlaneRole::Global && kind.descriptor().flags.provided_by_global();
    let mut all: Vec<_> = ALL.iter().filter(is_written_here).flat_map(|kind| catalog.list(*kind)).collect();
    all.retain(|one| {
        !one.kind().descriptor().read_only
            && labels::has_handwritten_zone(&one.labels)
            && mesh.is_none_or(|mesh| [mesh, ""].contains(&one.mesh()))
    });
    if all.is_empty() {
        return Vec::new();
    }
    let message = format!("{}: the label {} limits nothing to that zone", named(&all, may_read), labels::ZONE);
    let advice = "Remove the label, or replace a MeshIdentity that has it. Limit a policy by the labels of its `targetRef`, and a secret by \
                  the label `ursa.io/zones`";
    vec![CheckFinding::new(CheckStatus::Warning, message, advice)]
}

fn named(resources: &[Arc<Resource>], may_read: &dyn Fn(&ResourceKey) -> bool) -> String {
    let readable = resources.iter().filter(|one| may_read(&one.key));
    let mut names: Vec<String> = readable.map(|one| one.key.to_string()).collect();
    match resources.len() - names.len() {
        0 => {}
        1 => names.push("1 protected resource".to_owned()),
        hidden => names.push(format!("{hidden} protected resources")),
    }
    listed(names)
}
