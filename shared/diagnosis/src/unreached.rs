//! Finds the proxies that a change may affect, but that cannot say whether they run it. In doubt, a change affects a proxy.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ursa_api::in_effect::PropagationStatus;
use ursa_model::{
    Kind, Resource, ResourceKey,
    kind::common::TargetRef,
    labels::{K8S_NAMESPACE, is_stand_in},
    service_labels::{POD_PHASE, STARTING},
};
use ursa_policy::{ParsedResource, select::is_shadow, selects};
use ursa_questions::{in_effect::MAX_LISTED, survey::ProxySample};
use ursa_state::{ResourceCatalog, StoreView};

use crate::{LostProxy, health::insight_of, why::pair::ShutOutCallers};

/// The changes whose proxies count.
#[derive(Clone, Debug)]
pub enum PropagationCheckScope {
    /// All changes so far.
    All,
    /// The change that one revision has made.
    Revision(u64),
    /// All changes of these resources, which may be deleted.
    Resources(BTreeSet<ResourceKey>),
    /// All changes, at the Pods of this namespace.
    Namespace(String),
}

impl PropagationCheckScope {
    /// Returns the changed resources, before and after each change. `None` if they can be any.
    fn versions<'a>(&self, view: &'a StoreView) -> Option<Vec<&'a Arc<Resource>>> {
        match self {
            Self::All | Self::Namespace(_) => None,
            Self::Revision(revision) => {
                let set = view
                    .changes_since(revision.checked_sub(1)?)
                    .ok()?
                    .find(|set| set.revision == *revision)?;
                Some(Vec::from_iter(
                    set.changes.iter().flat_map(|one| one.before.iter().chain(&one.after)),
                ))
            }
            Self::Resources(keys) => {
                let changes = view.changes_since(view.floor()).ok()?.flat_map(|set| &set.changes);
                let own = changes.filter(|one| keys.contains(&one.key));
                let mut all = Vec::from_iter(own.flat_map(|one| one.before.iter().chain(&one.after)));
                let known = BTreeSet::from_iter(all.iter().map(|one| one.key.clone()));
                // If the history lacks a resource's last change, its earlier version can have selected any proxy.
                for key in keys.difference(&known) {
                    all.push(view.get(key).filter(|stored| stored.create_revision == stored.mod_revision)?);
                }
                Some(all)
            }
        }
    }

    fn has_namespace(&self, namespace: Option<&str>) -> bool {
        !matches!(self, Self::Namespace(own) if namespace != Some(own.as_str()))
    }
}

/// Returns the value of [`PropagationStatus::unreached`].
pub fn of(
    catalog: &ResourceCatalog,
    answer: &PropagationStatus,
    lost: &[LostProxy],
    scope: &PropagationCheckScope,
) -> BTreeMap<String, ProxySample> {
    let offline = answer.zones.iter().filter(|zone| zone.offline.count > 0 || !lost.is_empty());
    let offline = offline.map(|zone| (&zone.zone, Some(&zone.offline)));
    let zones = Vec::from_iter(offline.chain(answer.unknown.iter().map(|missing| (&missing.zone, None))));
    let (mut by_zone, mut found) = (BTreeMap::<String, Vec<_>>::new(), BTreeMap::new());
    if zones.is_empty() {
        return found;
    }
    for proxy in catalog.list(Kind::Dataplane) {
        by_zone.entry(proxy.zone().unwrap_or_default().to_owned()).or_default().push(proxy);
    }
    let changed = scope.versions(&catalog.durable);
    // A caller that is shut out is often lost or revoked. Its own proxy need not confirm that.
    let shut_out = ShutOutCallers::of(catalog, changed.as_deref().unwrap_or_default());
    let is_affected = |proxy: &Arc<Resource>, lost: Option<&LostProxy>| {
        !is_stand_in(&proxy.labels)
            && !shut_out.as_ref().is_some_and(|callers| callers.include(proxy))
            && scope.has_namespace(proxy.label(K8S_NAMESPACE))
            && changed
                .as_ref()
                .is_none_or(|all| all.iter().any(|one| may_affect(one, proxy, lost)))
    };
    for (zone, offline) in zones {
        let (mut proxies, mut names) = (by_zone.remove(zone).unwrap_or_default(), Vec::new());
        if let Some(offline) = offline {
            names = keep_offline(catalog, &mut proxies, offline);
        }
        names.extend(
            proxies
                .iter()
                .filter(|proxy| is_affected(proxy, None))
                .map(|proxy| name_in_zone(proxy)),
        );
        for one in lost.iter().filter(|one| one.zone == *zone && !one.is_forgotten) {
            let counts = one.dataplane().is_none_or(|proxy| is_affected(&proxy, Some(one)));
            names.extend(counts.then(|| one.name_in_zone().to_owned()));
        }
        found.extend((!names.is_empty()).then(|| (zone.clone(), ProxySample::at_most(MAX_LISTED, names.iter().map(String::as_str)))));
    }
    found
}

/// Keeps those of a zone's proxies that it reports as offline. Returns the names of offline proxies that this control plane does not know.
fn keep_offline(catalog: &ResourceCatalog, proxies: &mut Vec<Arc<Resource>>, offline: &ProxySample) -> Vec<String> {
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

fn may_affect(changed: &Resource, proxy: &Arc<Resource>, lost: Option<&LostProxy>) -> bool {
    let mesh = if changed.kind() == Kind::Mesh {
        changed.name()
    } else {
        changed.mesh()
    };
    let selected = || {
        changed.kind().descriptor().policy?;
        let mut target: Option<TargetRef> = serde_json::from_value(changed.spec.value()["targetRef"].clone()).ok()?;
        // A condition on something that is no longer known may be met.
        if let (Some(target), Some(lost)) = (&mut target, lost) {
            (target.section_name, target.proxy_types) = Default::default();
            if let Some(wanted) = target.labels.as_mut().filter(|_| lost.labels.is_empty()) {
                wanted.retain(|key, _| proxy.labels.contains_key(key));
            }
        }
        selects(changed, target.as_ref(), &ParsedResource::parse(proxy.clone()).ok()?).ok()
    };
    ["", proxy.mesh()].contains(&mesh) && selected().is_none_or(|selected| !selected.is_empty() && !is_shadow(changed))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use ursa_model::{
        Labels,
        labels::{WORKLOAD, ZONE},
    };

    use super::*;
    use crate::why::tests::Mesh;

    #[test]
    fn deleted_policy_counts_the_disconnected_proxies_that_it_selected() {
        let mut mesh = Mesh::new();
        let spec = json!({"targetRef": {"kind": "Dataplane", "labels": {"kuma.io/workload": "backend"}}});
        mesh.store(Kind::MeshTrafficPermission, "gone", Labels::new(), spec);
        mesh.delete(Kind::MeshTrafficPermission, "gone");
        let east = json!({"zone": "east", "offline": {"count": 2, "names": ["frontend-1", "new-1"]}});
        let answer = serde_json::from_value(json!({"zones": [east], "unknown": [{"zone": "west", "reason": ""}]})).unwrap();
        let catalog = mesh.catalog();
        let names = |scope| Vec::from_iter(of(&catalog, &answer, &[], &scope).into_values().flat_map(|proxies| proxies.names));
        let policy =
            |name| PropagationCheckScope::Resources([ResourceKey::new(Kind::MeshTrafficPermission, "default", name).unwrap()].into());
        for scope in [PropagationCheckScope::Revision(catalog.durable.revision()), policy("gone")] {
            assert_eq!(names(scope), ["new-1", "backend-west"]);
        }
        for scope in [PropagationCheckScope::All, policy("frontend"), policy("unknown")] {
            assert_eq!(names(scope), ["new-1", "frontend-1", "backend-west"]);
        }
        assert_eq!(names(PropagationCheckScope::Namespace("shop".to_owned())), ["new-1"]);
    }

    #[test]
    fn stand_in_for_a_kuma_proxy_is_not_counted_as_unreached() {
        let mesh = Mesh::new();
        let labels = [(ZONE, "west"), (ursa_model::labels::STAND_IN, "true")].map(|(key, value)| (key.to_owned(), value.to_owned()));
        mesh.proxy("at-kuma", labels.into(), json!({"address": "192.0.2.9"}));
        let answer = serde_json::from_value(json!({"unknown": [{"zone": "west", "reason": ""}]})).unwrap();
        assert_eq!(
            of(&mesh.catalog(), &answer, &[], &PropagationCheckScope::All)["west"].names,
            ["backend-west"]
        );
    }

    #[test]
    fn lost_proxy_counts_if_the_policy_can_have_selected_it() {
        let mut mesh = Mesh::new();
        let target = json!({"kind": "Dataplane", "labels": {WORKLOAD: "pay", "team": "a"}, "sectionName": "http"});
        mesh.store(Kind::MeshTLS, "strict", Labels::new(), json!({"targetRef": target}));
        let lost = [
            ("selected", "east", "pay", Some("a")),
            ("other-team", "east", "pay", Some("b")),
            ("older", "east", "pay", None),
            ("older-other", "east", "web", None),
            ("forgotten", "east", "pay", Some("a")),
            ("in-disabled-zone", "west", "pay", Some("a")),
        ];
        let lost = lost.map(|(name, zone, workload, team)| LostProxy {
            mesh: "default".to_owned(),
            name: ursa_model::hash::hashed("default", name, &[zone]),
            zone: zone.to_owned(),
            workload: workload.to_owned(),
            labels: Labels::from_iter(team.map(|team| ("team".to_owned(), team.to_owned()))),
            is_forgotten: name == "forgotten",
            ..LostProxy::default()
        });
        let (catalog, answer) = (
            mesh.catalog(),
            serde_json::from_value(json!({"zones": [{"zone": "east"}]})).unwrap(),
        );
        let found = of(
            &catalog,
            &answer,
            &lost,
            &PropagationCheckScope::Revision(catalog.durable.revision()),
        );
        assert_eq!(
            Vec::from_iter(found.into_values().flat_map(|proxies| proxies.names)),
            ["selected", "older"]
        );
    }
}
