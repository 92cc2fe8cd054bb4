//! Finds the `allow` entries of a permission for a MeshGateway's workload. They look like a limit, but a gateway's clients have no identity,
//! so the gateway admits everybody whom no `deny` matches.

use ursa_model::{Kind, Resource, labels::WORKLOAD};
use ursa_policy::{ParsedPolicy, access::PermissionLists};

use super::survey::{MeshCheckCache, Proxy};
use crate::{CheckFinding, CheckStatus};

/// Returns a finding if a MeshTrafficPermission allows callers, and selects only the proxies of a gateway.
pub fn idle_allowance(permission: &Resource, survey: &MeshCheckCache) -> Option<CheckFinding> {
    if permission.kind() != Kind::MeshTrafficPermission || survey.gateways().is_empty() {
        return None;
    }
    let policy = ParsedPolicy::parse(permission.clone().into()).ok()?;
    let workload = policy.target.as_ref()?.labels.as_ref()?.get(WORKLOAD)?.as_str();
    survey.gateways().iter().find(|(_, gateway)| gateway.workload() == Some(workload))?;
    PermissionLists::of_policy(&policy).allowances().next()?;
    // A sidecar in another zone or namespace may have the same workload name.
    let mut selected = survey.candidates(&policy).into_iter().filter_map(Proxy::parsed);
    selected.all(|proxy| proxy.spec.networking.inbound.is_empty()).then(|| {
        CheckFinding::new(
            CheckStatus::Failed,
            format!(
                "spec.rules has `allow` entries, which do not restrict the clients of the gateway {workload}, because they have no identity"
            ),
            "Remove these entries. To keep clients out, use `deny` entries without a caller, a MeshJWT or `externalAuth`",
        )
    })
}
