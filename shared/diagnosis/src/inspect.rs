//! Computes the effect of a mesh's policies on its proxies, for the inspect endpoints. This module does no I/O.
//!
//! Policies are matched by the same code that builds the proxies' configuration ([`ursa_policy`]). If a rollout already applies to a proxy,
//! the proxy is shown with the rollout's changed policies.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use ursa_model::{
    Kind, Kri, Resource, ResourceKey, ResourceSpec, ZoneName,
    kind::{
        ALL,
        common::TargetRef,
        dataplane::Dataplane,
        mesh_external_service::MeshExternalService,
        mesh_identity::{MeshIdentity, MeshIdentityStatus},
        mesh_multi_zone_service::MeshMultiZoneService,
        mesh_service::MeshService,
    },
};
use ursa_pki::spiffe::SpiffeId;
use ursa_policy::{
    DestinationIndex, MergedRuleCache, ParsedResource, PolicyIndex, PolicyMatchingContext, ProxyPolicies, SelectedProxySections,
    ShadowPolicyMode, identity, order::PolicyRank, select::is_shadow, selects,
};
use ursa_rollout::ActiveRollout;
use ursa_state::ResourceCatalog;

type MergedPolicies = (PolicyIndex, MergedRuleCache);

/// The policies and services of a mesh.
pub struct InspectedMesh {
    mesh: String,
    catalog: ResourceCatalog,
    rollouts: Vec<ActiveRollout>,
    /// A cache of the policies in effect for a proxy, with their merged rules. The key lists the rollouts that already apply to the
    /// proxy, as indexes into `rollouts`.
    policies: Mutex<BTreeMap<Vec<usize>, Arc<MergedPolicies>>>,
    pub destinations: DestinationIndex,
    by_kri: BTreeMap<Kri, Arc<Resource>>,
}

pub(crate) fn parsed<T: ResourceSpec>(catalog: &ResourceCatalog, kind: Kind, mesh: &str) -> Vec<Arc<ParsedResource<T>>> {
    let all = catalog.list_in(kind, mesh).into_iter();
    all.filter_map(|r| ParsedResource::parse(r).ok()).map(Arc::new).collect()
}

fn rollouts_of(catalog: &ResourceCatalog, mesh: &str) -> Vec<ActiveRollout> {
    catalog.durable.list_in(Kind::Rollout, mesh).filter_map(ActiveRollout::of).collect()
}

/// Returns the resources of one kind, with the changes of `rollouts` applied to them. The result is sorted by key.
fn in_effect(catalog: &ResourceCatalog, kind: Kind, mesh: &str, rollouts: &[&ActiveRollout]) -> Vec<Arc<Resource>> {
    let mut all = catalog.list_in(kind, mesh);
    for change in rollouts
        .iter()
        .flat_map(|rollout| &rollout.spec.changes)
        .filter(|change| change.kind == kind)
    {
        all.retain(|stored| stored.name() != change.name);
        all.extend(change.resource(mesh).map(Arc::new));
        all.sort_by(|a, b| a.key.cmp(&b.key));
    }
    all
}

impl InspectedMesh {
    /// Reads a mesh from the catalog.
    pub fn of(catalog: &ResourceCatalog, mesh: &str) -> Self {
        let named = ALL
            .iter()
            .filter(|k| k.descriptor().policy.is_some() || k.descriptor().destination)
            .flat_map(|k| catalog.list_in(*k, mesh));
        let rollouts = rollouts_of(catalog, mesh);
        let changes = rollouts.iter().flat_map(|rollout| &rollout.spec.changes);
        let new: Vec<Arc<Resource>> = changes.filter_map(|change| change.resource(mesh)).map(Arc::new).collect();
        let itself = ResourceKey::mesh_itself(mesh).ok().and_then(|key| catalog.get(&key).cloned());
        Self {
            mesh: mesh.to_owned(),
            catalog: catalog.clone(),
            rollouts,
            policies: Mutex::default(),
            destinations: DestinationIndex::new(
                parsed::<MeshService>(catalog, Kind::MeshService, mesh),
                parsed::<MeshMultiZoneService>(catalog, Kind::MeshMultiZoneService, mesh),
            )
            .with_external(parsed::<MeshExternalService>(catalog, Kind::MeshExternalService, mesh)),
            by_kri: new
                .into_iter()
                .chain(named)
                .chain(itself)
                .filter_map(|r| Some((Kri::of(&r)?, r)))
                .collect(),
        }
    }

    /// The policies that match a proxy, merged.
    pub fn matched(&self, dataplane: &ParsedResource<Dataplane>) -> ProxyPolicies {
        let reaching = self
            .rollouts
            .iter()
            .enumerate()
            .filter(|(_, rollout)| rollout.has_reached(&dataplane.resource));
        let (indexes, rollouts): (Vec<usize>, Vec<&ActiveRollout>) = reaching.unzip();
        let read = || {
            let policies = PolicyIndex::default().next(|kind| in_effect(&self.catalog, kind, &self.mesh, &rollouts), &mut Vec::new());
            Arc::new((policies, MergedRuleCache::default()))
        };
        let known = self.policies.lock().entry(indexes).or_insert_with(read).clone();
        let mesh = PolicyMatchingContext {
            name: &self.mesh,
            policies: &known.0,
            destinations: &self.destinations,
            shared: &known.1,
        };
        mesh.matched(dataplane, ShadowPolicyMode::Ignored)
    }

    /// The resource that a KRI names; its section is ignored.
    pub fn resource(&self, kri: &Kri) -> Option<&Arc<Resource>> {
        self.by_kri.get(&kri.clone().with_section(""))
    }
}

/// The Dataplanes of a mesh.
pub fn dataplanes(catalog: &ResourceCatalog, mesh: &str) -> Vec<Arc<ParsedResource<Dataplane>>> {
    parsed(catalog, Kind::Dataplane, mesh)
}

/// Returns the top-level `targetRef` of a policy, or `Err` if it cannot be parsed.
fn target(policy: &Resource) -> Result<Option<TargetRef>, serde_json::Error> {
    let target = policy.spec.get("targetRef").filter(|t| !t.is_null());
    target.map(|t| serde_json::from_value(t.clone())).transpose()
}

fn selected_by(policy: &Resource, target: Option<&TargetRef>, dataplane: &ParsedResource<Dataplane>) -> SelectedProxySections {
    if is_shadow(policy) {
        return SelectedProxySections::default();
    }
    selects(policy, target, dataplane).unwrap_or_default()
}

/// Returns the parts of a proxy that a policy selects: inbounds and listeners, or the whole proxy if it has neither. A policy in shadow
/// mode, or with an unknown target, selects nothing.
pub fn selected(policy: &Resource, dataplane: &ParsedResource<Dataplane>) -> SelectedProxySections {
    target(policy).map_or_else(|_| SelectedProxySections::default(), |t| selected_by(policy, t.as_ref(), dataplane))
}

/// Returns the policies that select a proxy, grouped by kind and in rising precedence.
pub fn policies_of(
    catalog: &ResourceCatalog,
    mesh: &str,
    dataplane: &ParsedResource<Dataplane>,
) -> Vec<(Arc<Resource>, SelectedProxySections)> {
    let mut all = Vec::new();
    let rollouts = rollouts_of(catalog, mesh);
    let rollouts: Vec<&ActiveRollout> = rollouts.iter().filter(|rollout| rollout.has_reached(&dataplane.resource)).collect();
    for kind in ALL.iter().filter(|k| k.descriptor().policy.is_some()) {
        let mut found: Vec<(Arc<Resource>, Option<TargetRef>, SelectedProxySections)> = in_effect(catalog, *kind, mesh, &rollouts)
            .into_iter()
            .filter_map(|policy| {
                let target = target(&policy).ok()?;
                let selected = selected_by(&policy, target.as_ref(), dataplane);
                (!selected.is_empty()).then_some((policy, target, selected))
            })
            .collect();
        found.sort_by(|(a, a_target, _), (b, b_target, _)| {
            let rank = PolicyRank::of_rule(a, a_target.as_ref(), 0);
            rank.cmp(&PolicyRank::of_rule(b, b_target.as_ref(), 0))
        });
        all.extend(found.into_iter().map(|(policy, _, selected)| (policy, selected)));
    }
    all
}

/// The SPIFFE id of a proxy, once the MeshIdentity that selects it is ready. `here` is this control plane's zone, if it has one. Source: Kuma,
/// `computeSpiffeID` in `pkg/api-server/dataplane_layout_endpoint.go`.
pub fn spiffe_id(
    catalog: &ResourceCatalog,
    mesh: &str,
    dataplane: &ParsedResource<Dataplane>,
    here: Option<&ZoneName>,
) -> Option<SpiffeId> {
    let zone = dataplane.resource.zone().or(here.map(|z| z.as_str()))?;
    let all = parsed::<MeshIdentity>(catalog, Kind::MeshIdentity, mesh);
    // Skip identities that were created in other zones. A global control plane stores the identities of all zones.
    let of_zone = all.iter().filter(|i| i.resource.zone().is_none_or(|z| z == zone));
    let chosen = identity::selecting(of_zone, dataplane).into_iter().next()?;
    let status: MeshIdentityStatus = chosen.resource.status().ok()?;
    if !status.conditions.iter().any(|c| c.kind == "Ready" && c.status == "True") {
        return None;
    }
    identity::spiffe_id(chosen, zone, dataplane).ok()?.parse().ok()
}
