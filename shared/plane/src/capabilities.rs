//! Applies the table of `ursa_model::capabilities` to a running control plane: which writes its nodes and zones can take, and which feature
//! level its data needs.

use ursa_model::{
    Kind, Labels, Resource,
    capabilities::{CapabilityScope, ReleaseCapability, UrsaRelease, unknown_to},
    kind::{mesh::complete_labels, zone_insight::ZoneInsight},
};
use ursa_state::{ControlPlaneRole, PutOp, ResourceCatalog, StoreView, WriteOp};
use ursa_store::Store;

/// Returns what a control plane of this role would misread, if its program knows only this feature level.
fn above(level: u32, role: ControlPlaneRole) -> impl Iterator<Item = &'static ReleaseCapability> {
    let newer = unknown_to(UrsaRelease::KUMA).filter(move |capability| capability.level > level);
    newer.filter(move |capability| match role {
        ControlPlaneRole::Global => !capability.is_only_for_zones(),
        ControlPlaneRole::Zone => !capability.is_only_for_the_global(),
    })
}

fn is_used(capability: &ReleaseCapability, resource: &Resource) -> bool {
    match capability.part {
        CapabilityScope::Field(..) => capability.is_used(&resource.labels, &resource.spec.value()),
        CapabilityScope::Kind | CapabilityScope::Label(..) => capability.is_used(&resource.labels, &serde_json::Value::Null),
    }
}

/// Returns the function that finds the feature level which the stored resources of a control plane need.
pub(crate) fn needed_level(role: ControlPlaneRole) -> fn(&StoreView) -> u32 {
    fn of(view: &StoreView, role: ControlPlaneRole) -> u32 {
        let used = above(1, role).filter(|capability| view.list(capability.kind).any(|stored| is_used(capability, stored)));
        used.map(|capability| capability.level).max().unwrap_or(1)
    }
    match role {
        ControlPlaneRole::Global => |view| of(view, ControlPlaneRole::Global),
        ControlPlaneRole::Zone => |view| of(view, ControlPlaneRole::Zone),
    }
}

/// Returns the writes in `ops` that use the capability.
fn writes<'a>(ops: &'a [WriteOp], capability: &'a ReleaseCapability) -> impl Iterator<Item = &'a PutOp> {
    ops.iter().filter_map(|op| match op {
        WriteOp::Put(put) if put.key.kind() == capability.kind && capability.is_used(&put.labels, &put.spec) => Some(put),
        _ => None,
    })
}

/// Returns the writes in `ops` that add the capability to a resource.
fn additions<'a>(ops: &'a [WriteOp], capability: &'a ReleaseCapability, view: &'a StoreView) -> impl Iterator<Item = &'a PutOp> {
    writes(ops, capability).filter(|put| !view.get(&put.key).is_some_and(|stored| is_used(capability, stored)))
}

/// Returns what `ops` use that the store's feature level lacks.
pub(crate) fn new_to(store: &Store, role: ControlPlaneRole, ops: &[WriteOp]) -> Vec<&'static ReleaseCapability> {
    let view = store.view();
    above(store.feature_level(), role)
        .filter(|capability| additions(ops, capability, &view).next().is_some())
        .collect()
}

/// Returns the reason if one of these nodes cannot take a capability. Each node comes with the highest feature level that it has announced.
pub(crate) fn refused_by_node(nodes: &[(u64, Option<u32>)], capability: &ReleaseCapability) -> Option<String> {
    let since = capability.since;
    let (node, level) = nodes.iter().find(|(_, level)| level.is_none_or(|level| level < capability.level))?;
    let harm = if capability.part == CapabilityScope::Kind {
        "cannot store"
    } else if capability.is_unreadable_before() {
        "cannot read"
    } else {
        "would ignore"
    };
    Some(match level {
        Some(_) => format!("node {node} is older than {since}, and {harm} {capability}: upgrade that node first"),
        None => {
            format!("node {node} has not told its version, and one before {since} {harm} {capability}: start or remove that node first")
        }
    })
}

/// Returns the reason if a zone would ignore a protecting label that `ops` add. A zone gets a stricter form of a protecting field, but a
/// label has none. The labels that every new Mesh gets are accepted, and `ursactl check` names the zones that ignore them.
pub(crate) fn refused_by_zone(catalog: &ResourceCatalog, ops: &[WriteOp]) -> Option<String> {
    let view = &catalog.durable;
    let mut labels = unknown_to(UrsaRelease::KUMA).filter(|capability| capability.is_only_for_zones());
    labels.find_map(|capability| {
        let is_default = |put: &PutOp| {
            let mut defaults = Labels::new();
            complete_labels(&mut defaults);
            view.get(&put.key).is_none() && capability.is_used(&defaults, &put.spec)
        };
        additions(ops, capability, view).find(|put| !is_default(put))?;
        let insights = catalog.list(Kind::ZoneInsight);
        let is_older = |insight: &Resource| {
            insight
                .spec::<ZoneInsight>()
                .ok()?
                .release()
                .filter(|release| *release < capability.since)
        };
        let (zone, since) = (
            insights.iter().find(|insight| is_older(insight).is_some())?.name(),
            capability.since,
        );
        Some(format!(
            "zone {zone} is older than {since}, and would ignore {capability}: upgrade that zone first, or delete it if it is gone"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_feature_is_rejected_while_a_node_is_older_or_unresponsive() {
        let guards = above(1, ControlPlaneRole::Zone).next().unwrap();
        assert_eq!(refused_by_node(&[(2, Some(2)), (3, Some(2))], guards), None);
        assert_eq!(
            refused_by_node(&[(2, Some(2)), (3, Some(1))], guards).unwrap(),
            "node 3 is older than 0.7, and would ignore the label ursa.io/guards of a Mesh: upgrade that node first"
        );
        assert!(
            refused_by_node(&[(2, None)], guards)
                .unwrap()
                .starts_with("node 2 has not told its version")
        );
        let kind = ReleaseCapability {
            part: CapabilityScope::Kind,
            ..*guards
        };
        assert!(
            refused_by_node(&[(2, Some(1))], &kind)
                .unwrap()
                .contains("cannot store the type Mesh")
        );
        assert!(above(1, ControlPlaneRole::Global).all(|capability| !capability.is_only_for_zones()));
        assert_eq!(above(UrsaRelease::CURRENT.level(), ControlPlaneRole::Zone).count(), 0);
    }

    #[test]
    fn label_raises_the_feature_level_where_it_is_enforced() {
        for (kind, mesh, label, value, levels) in [
            (Kind::Secret, "m", "ursa.io/zones", "east", [3, 1]),
            (Kind::Secret, "m", "ursa.io/zones", "*", [1, 1]),
            (Kind::GlobalSecret, "", "ursa.io/zones", "east", [3, 1]),
            (Kind::Secret, "m", "ursa.io/private-key", "global-only", [3, 1]),
            (Kind::Secret, "m", "ursa.io/private-key", "shared-with-all-zones", [1, 1]),
            (Kind::Mesh, "", "ursa.io/token-binding", "strict", [1, 3]),
        ] {
            let put = |kind, mesh, name, labels| {
                WriteOp::Put(PutOp {
                    key: ursa_model::ResourceKey::new(kind, mesh, name).unwrap(),
                    labels,
                    spec: serde_json::json!({}),
                    status: None,
                    owner: None,
                    expect: ursa_state::WritePrecondition::Any,
                })
            };
            let labels = Labels::from_iter([(label.to_owned(), value.to_owned())]);
            let ops = vec![put(Kind::Mesh, "", "m", Labels::new()), put(kind, mesh, "a", labels)];
            let (view, _) = ursa_state::StoreState::default().view().preview(ops).unwrap();
            assert_eq!(
                [ControlPlaneRole::Global, ControlPlaneRole::Zone].map(|role| needed_level(role)(&view)),
                levels,
                "{label}: {value}"
            );
        }
    }

    #[test]
    fn role_that_an_older_release_cannot_read_raises_the_level() {
        for (access, level) in [("CREATE", 1), ("TAP", 2)] {
            let put = PutOp {
                key: ursa_model::ResourceKey::new(Kind::AccessRole, "", "team").unwrap(),
                labels: Labels::new(),
                spec: serde_json::json!({"rules": [{"access": ["UPDATE"]}, {"access": ["DELETE", access]}]}),
                status: None,
                owner: None,
                expect: ursa_state::WritePrecondition::Any,
            };
            let (view, _) = ursa_state::StoreState::default().view().preview(vec![WriteOp::Put(put)]).unwrap();
            assert_eq!(
                [ControlPlaneRole::Global, ControlPlaneRole::Zone].map(|role| needed_level(role)(&view)),
                [level; 2]
            );
        }
        let tap = ursa_model::capabilities::find("AccessRole.rules.access=TAP").unwrap();
        assert!(
            refused_by_node(&[(2, Some(1))], &tap)
                .unwrap()
                .contains("cannot read the value TAP")
        );
    }
}
