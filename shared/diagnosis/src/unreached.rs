//! Finds the proxies that a change may affect, but that cannot say whether they run it. In doubt, a change affects a proxy.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ursa_api::in_effect::InEffect;
use ursa_model::{
    Kind, Resource,
    kind::common::TargetRef,
    labels::K8S_NAMESPACE,
    service_labels::{POD_PHASE, STARTING},
};
use ursa_policy::{Parsed, select::is_shadow, selects};
use ursa_questions::{in_effect::MAX_LISTED, survey::Proxies};
use ursa_state::Catalog;

use crate::health::insight_of;

/// Returns the value of [`InEffect::unreached`] for the change that `revision` has made, or for all changes so far.
pub fn of(catalog: &Catalog, answer: &InEffect, revision: Option<u64>) -> BTreeMap<String, Proxies> {
    let offline = answer.zones.iter().filter(|zone| zone.offline.count > 0);
    let offline = offline.map(|zone| (&zone.zone, Some(&zone.offline)));
    let zones = Vec::from_iter(offline.chain(answer.unknown.iter().map(|missing| (&missing.zone, None))));
    let (mut by_zone, mut found) = (BTreeMap::<String, Vec<_>>::new(), BTreeMap::new());
    if zones.is_empty() {
        return found;
    }
    for proxy in catalog.list(Kind::Dataplane) {
        by_zone.entry(proxy.zone().unwrap_or_default().to_owned()).or_default().push(proxy);
    }
    let changed = revision.and_then(|revision| {
        let set = catalog
            .durable
            .changes_since(revision.checked_sub(1)?)
            .ok()?
            .find(|set| set.revision == revision)?;
        Some(Vec::from_iter(
            set.changes.iter().flat_map(|one| one.before.iter().chain(&one.after)),
        ))
    });
    for (zone, offline) in zones {
        let (mut proxies, mut names) = (by_zone.remove(zone).unwrap_or_default(), Vec::new());
        if let Some(offline) = offline {
            names = keep_offline(catalog, &mut proxies, offline);
        }
        proxies.retain(|proxy| changed.as_ref().is_none_or(|all| all.iter().any(|one| may_affect(one, proxy))));
        names.extend(proxies.iter().map(|proxy| name_in_zone(proxy)));
        found.extend((!names.is_empty()).then(|| (zone.clone(), Proxies::at_most(MAX_LISTED, names.iter().map(String::as_str)))));
    }
    found
}

/// Keeps those of a zone's proxies that it reports as offline. Returns the names of offline proxies that this control plane does not know.
fn keep_offline(catalog: &Catalog, proxies: &mut Vec<Arc<Resource>>, offline: &Proxies) -> Vec<String> {
    let named: BTreeSet<String> = offline.names.iter().cloned().collect();
    proxies.retain(|proxy| offline.count > offline.names.len() || named.contains(&name_in_zone(proxy)));
    let known = proxies.iter().map(|proxy| name_in_zone(proxy)).collect();
    // The zone's list is cut, or proxies of several meshes share a name.
    if proxies.len() > offline.count {
        proxies.retain(|proxy| !insight_of(catalog, proxy).is_some_and(|insight| insight.is_online()));
    }
    // A Pod that has not started has no older configuration.
    let was_connected = |proxy: &Resource| insight_of(catalog, proxy).is_some_and(|insight| !insight.subscriptions.is_empty());
    proxies.retain(|proxy| proxy.label(POD_PHASE) != Some(STARTING) || was_connected(proxy));
    named.difference(&known).cloned().collect()
}

fn name_in_zone(proxy: &Resource) -> String {
    match proxy.label(K8S_NAMESPACE) {
        Some(namespace) => format!("{}.{namespace}", proxy.display_name()),
        None => proxy.display_name().to_owned(),
    }
}

fn may_affect(changed: &Resource, proxy: &Arc<Resource>) -> bool {
    let mesh = if changed.kind() == Kind::Mesh {
        changed.name()
    } else {
        changed.mesh()
    };
    let selected = || {
        changed.kind().descriptor().policy?;
        let target: Option<TargetRef> = serde_json::from_value(changed.spec.value()["targetRef"].clone()).ok()?;
        selects(changed, target.as_ref(), &Parsed::parse(proxy.clone()).ok()?).ok()
    };
    ["", proxy.mesh()].contains(&mesh) && selected().is_none_or(|selected| !selected.is_empty() && !is_shadow(changed))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use ursa_model::Labels;

    use super::*;
    use crate::why::tests::Mesh;

    #[test]
    fn a_deleted_policy_counts_the_disconnected_proxies_that_it_selected() {
        let mut mesh = Mesh::new();
        let spec = json!({"targetRef": {"kind": "Dataplane", "labels": {"kuma.io/workload": "backend"}}});
        mesh.store(Kind::MeshTrafficPermission, "gone", Labels::new(), spec);
        mesh.delete(Kind::MeshTrafficPermission, "gone");
        let east = json!({"zone": "east", "offline": {"count": 2, "names": ["frontend-1", "new-1"]}});
        let answer = serde_json::from_value(json!({"zones": [east], "unknown": [{"zone": "west", "reason": ""}]})).unwrap();
        let catalog = mesh.catalog();
        let names = |revision| Vec::from_iter(of(&catalog, &answer, revision).into_values().flat_map(|proxies| proxies.names));
        assert_eq!(names(Some(catalog.durable.revision())), ["new-1", "backend-west"]);
        assert_eq!(names(None), ["new-1", "frontend-1", "backend-west"]);
    }
}
