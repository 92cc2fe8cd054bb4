//! Checks that the zones on a call's path have the resources that the global control plane has judged. A zone may lack a change, or still
//! hold a policy or a drain that a restored global control plane lacks. The verdict then promises neither success nor failure.

use std::collections::BTreeSet;

use ursa_api::deletions::{ResourcePendingDeletion, ZonePendingDeletions};
use ursa_model::{Kind, ResourceKey, Timestamp, kind::mesh_multi_zone_service::MeshMultiZoneService, service_labels};
use ursa_questions::survey::ZoneReplies;
use ursa_state::{KeyFilter, ResourceCatalog};

use super::{CallFinding, CallProxyPair, CallStep};
use crate::{CheckStatus, finding::named_zones, health, listed};

/// A connected zone may lack a change that is no policy for this many milliseconds. In a busy mesh, one is always on its way.
const IN_TRANSIT: u64 = 10_000;

/// Returns the zones that may take part in the call: the caller's, and those of the services that can get it.
pub fn zones_on_path(catalog: &ResourceCatalog, ends: &CallProxyPair) -> Vec<String> {
    let proxies = ends.called.iter().map(|called| &called.proxy).chain([&ends.caller]);
    let mut zones: BTreeSet<String> = proxies.filter_map(|proxy| proxy.zone()).map(str::to_owned).collect();
    zones.extend(ends.backends.iter().map(|backend| backend.zone.clone()));
    let named = |kind| {
        let all = catalog.durable.list_in(kind, &ends.edge.mesh);
        all.filter(|service| ends.backends.iter().any(|backend| backend.name == service.display_name()))
    };
    let joined = named(Kind::MeshService).filter(|service| service.label(service_labels::MULTI_ZONE).is_some());
    zones.extend(joined.filter_map(|service| service.zone()).map(str::to_owned));
    for service in named(Kind::MeshMultiZoneService).filter_map(|service| service.spec::<MeshMultiZoneService>().ok()) {
        let all = catalog.durable.list_in(Kind::MeshService, &ends.edge.mesh);
        let members = all.filter(|member| member.matches_labels(&service.selector.mesh_service.match_labels));
        zones.extend(members.filter_map(|member| member.zone()).map(str::to_owned));
    }
    zones.into_iter().filter(|zone| !zone.is_empty()).collect()
}

/// Adds a step if one of the zones in `held` has other resources than the global control plane, or gave no answer. `held` has the answers
/// of the zones on the call's path.
pub fn add_zone_copies(
    steps: &mut Vec<CallFinding>,
    catalog: &ResourceCatalog,
    mesh: &str,
    held: &ZoneReplies<ZonePendingDeletions>,
    now: Timestamp,
) {
    let matters = |item: &&ResourcePendingDeletion| item.mesh == mesh || (item.drain.is_some() && item.directs_calls());
    let holds = |zone: &&ZonePendingDeletions| zone.count > zone.items.len() || zone.items.iter().any(|item| matters(&item));
    let holders: Vec<&ZonePendingDeletions> = held.zones.iter().filter(holds).collect();
    let all = held
        .zones
        .iter()
        .map(|zone| &zone.zone)
        .chain(held.missing.iter().map(|missing| &missing.zone));
    let lagging: Vec<&String> = all.filter(|zone| lacks_changes(catalog, mesh, zone, now)).collect();
    let mut found = Vec::new();
    if !holders.is_empty() {
        let titles: BTreeSet<String> = holders
            .iter()
            .flat_map(|zone| &zone.items)
            .filter(matters)
            .map(ResourcePendingDeletion::title)
            .collect();
        let zones = named_zones(&Vec::from_iter(holders.iter().map(|zone| &zone.zone)));
        let message = format!(
            "Resources that the global control plane lacks still apply in {zones}: {}",
            listed(titles)
        );
        found.push(CallFinding::unknown(
            CallStep::Configuration,
            message,
            "`ursactl zone deletions` lists them, and says how to decide",
        ));
    }
    if !lagging.is_empty() {
        let message = format!("Changes of the global control plane are missing in {}", named_zones(&lagging));
        found.push(CallFinding::unknown(CallStep::Configuration, message, "`ursactl check` says why"));
    }
    // The calls' own results stay true. A failure that was derived from the resources does not.
    let is_derived = |step: CallStep| {
        !matches!(
            step,
            CallStep::Caller | CallStep::Port | CallStep::Refusals | CallStep::Calls | CallStep::Alarm
        )
    };
    for step in steps
        .iter_mut()
        .filter(|step| !found.is_empty() && step.has_failed() && is_derived(step.step))
    {
        step.verdict = CheckStatus::Unknown;
    }
    // Other steps already say that a zone is offline.
    let silent = held
        .missing
        .iter()
        .filter(|missing| !health::is_zone_offline(catalog, None, &missing.zone));
    if let Some(missing) = silent.clone().next() {
        let zones = named_zones(&Vec::from_iter(silent.map(|missing| &missing.zone)));
        let message = format!("Pending deletions in {zones} could not be checked: {}", missing.reason);
        let advice = "Run `ursactl zone deletions` at the control plane of the zone";
        // Only a restore or a recovery makes it likely that a zone holds something.
        found.push(match catalog.durable.origin() {
            Some(_) => CallFinding::unknown(CallStep::Configuration, message, advice),
            None => CallFinding::unchecked(CallStep::Configuration, message, advice),
        });
    }
    steps.extend(found);
}

/// Whether a zone that reports its progress has not stored a change that may affect the call.
fn lacks_changes(catalog: &ResourceCatalog, mesh: &str, zone: &str, now: Timestamp) -> bool {
    let view = &catalog.durable;
    let Some(insight) = health::zone_insight(catalog, zone) else {
        return false;
    };
    let Some(progress) = &insight.ursa_progress else { return false };
    let stored = progress
        .stored
        .as_ref()
        .filter(|_| progress.history == view.history_id().to_string());
    let Some(stored) = stored.and_then(|stored| stored.parse::<u64>().ok()) else {
        return true;
    };
    let decides = |key: &ResourceKey| match key.kind() {
        Kind::Mesh | Kind::Config => true,
        Kind::Rollout | Kind::MeshIdentity | Kind::MeshExternalService => key.mesh() == mesh,
        kind => kind.descriptor().policy.is_some() && key.mesh() == mesh,
    };
    let old = view.past().revision_at(Timestamp(now.0.saturating_sub(IN_TRANSIT)));
    let is_stuck = insight.is_online() && old.is_ok_and(|old| old.is_some_and(|old| old > stored));
    let newer = || view.past().log(stored, view.revision(), KeyFilter::Matching(&decides), true, 1);
    stored < view.revision() && (is_stuck || !newer().is_ok_and(|newer| newer.is_empty()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use ursa_model::Labels;
    use ursa_state::{
        Changeset, ControlPlaneRole, ObservedStateStore, PutOp, RequestId, StoreCommand, StoreState, WriteOp, WritePrecondition,
        observed::ObservedStateChange,
    };

    use super::*;
    use crate::why::{ExplanationBody, PredictedCallOutcome};

    const NOW: Timestamp = Timestamp(1_800_000_000_000);

    /// Returns the outcome of a call that the global's policies deny. Revision 1 changed a policy, and revision 2 a service `age` ms ago.
    fn outcome(stored: u64, age: u64, holds: &[(&str, &str)]) -> PredictedCallOutcome {
        let mut state = StoreState::default();
        for (index, kind) in [(1, Kind::MeshTrafficPermission), (2, Kind::MeshService)] {
            let put = PutOp {
                key: ResourceKey::new(kind, "default", "web").unwrap(),
                labels: Labels::new(),
                spec: json!({}),
                status: None,
                owner: None,
                expect: WritePrecondition::Any,
            };
            let set = Changeset::atomic(RequestId(index.into()), Timestamp(NOW.0 - age), vec![WriteOp::Put(put)]);
            state.apply(index, &StoreCommand::Change(set));
        }
        let progress = json!({"history": state.history_id().to_string(), "stored": stored.to_string()});
        let observed = ObservedStateStore::default();
        observed.apply(
            NOW,
            vec![ObservedStateChange::Put {
                key: ResourceKey::new(Kind::ZoneInsight, "", "east").unwrap(),
                labels: Labels::new(),
                spec: json!({"subscriptions": [{"connectTime": "2026-01-01T00:00:00Z"}], "ursaProgress": progress}).into(),
                status: None,
                owner: None,
            }],
        );
        let catalog = ResourceCatalog {
            role: ControlPlaneRole::Global,
            durable: state.view().clone(),
            observed: observed.view(),
        };
        let items = Vec::from_iter(
            holds
                .iter()
                .map(|(kind, mesh)| json!({"type": kind, "mesh": mesh, "name": "allow"})),
        );
        let held = json!({"zones": [{"zone": "east", "count": items.len(), "items": items}], "missing": []});
        let mut steps = vec![CallFinding::failed(CallStep::Permission, "No permission allows it", "")];
        add_zone_copies(&mut steps, &catalog, "default", &serde_json::from_value(held).unwrap(), NOW);
        ExplanationBody::of(steps).outcome
    }

    #[test]
    fn zone_with_other_policies_makes_a_denial_unknown() {
        assert_eq!(outcome(2, 0, &[]), PredictedCallOutcome::Fails);
        assert_eq!(outcome(2, 0, &[("MeshTrafficPermission", "other")]), PredictedCallOutcome::Fails);
        assert_eq!(
            outcome(2, 0, &[("MeshTrafficPermission", "default")]),
            PredictedCallOutcome::Unknown
        );
        assert_eq!(outcome(0, 0, &[]), PredictedCallOutcome::Unknown, "it lacks a policy");
        assert_eq!(outcome(1, 0, &[]), PredictedCallOutcome::Fails, "only a service is on its way");
        assert_eq!(
            outcome(1, 2 * IN_TRANSIT, &[]),
            PredictedCallOutcome::Unknown,
            "it stores nothing any more"
        );
    }
}
