//! Finds misspelt callers and targets in a MeshTrafficPermission that is being written.
//!
//! A permission often comes before its workloads, so a name gets a warning only if a proxy has a similar one.

use std::collections::BTreeSet;

use ursa_model::{
    Kind, Resource,
    kind::{caller::SpiffeIdMatchType, mesh_traffic_permission::MeshTrafficPermission},
    labels::{K8S_NAMESPACE, K8S_SERVICE_ACCOUNT, WORKLOAD, ZONE},
    read::nearest,
};
use ursa_state::{ControlPlaneRole, ResourceCatalog};

/// Maximum number of names that are looked up for one policy. Each may cost a pass over the proxies.
const MAX_NAMES: usize = 64;
/// Maximum number of unknown names for which a similar one is searched.
const MAX_UNKNOWN: usize = 4;

/// Returns a warning for each name in a permission that no proxy has, but that is near to a proxy's. Other kinds get none.
pub fn names(policy: &Resource, catalog: &ResourceCatalog) -> Vec<String> {
    let permission = (policy.kind() == Kind::MeshTrafficPermission).then(|| policy.spec::<MeshTrafficPermission>());
    let Some(Ok(permission)) = permission else { return Vec::new() };
    let target = permission.target_ref.iter().flat_map(|target| target.labels.iter().flatten());
    let mut names = Vec::from_iter(target.map(|(key, value)| ("spec.targetRef", key.as_str(), value.as_str())));
    let confs = permission.rules.iter().map(|rule| &rule.default);
    let entries = confs.flat_map(|conf| conf.deny.iter().chain(&conf.allow).chain(&conf.allow_with_shadow_deny));
    for id in entries
        .filter_map(|entry| entry.spiffe_id.as_ref())
        .filter(|id| id.kind == SpiffeIdMatchType::Exact)
    {
        let parts: Vec<&str> = id.value.split('/').skip(2).collect();
        let zone = parts
            .first()
            .and_then(|domain| domain.strip_suffix(".mesh.local")?.strip_prefix(policy.mesh())?.strip_prefix('.'));
        // A zone does not know the proxies of other zones.
        if catalog.role == ControlPlaneRole::Zone && zone.zip(policy.zone()).is_some_and(|(named, own)| named != own) {
            continue;
        }
        let labels = match parts[..] {
            [_, "workload", workload] => vec![(WORKLOAD, workload)],
            [_, "ns", namespace, "sa", account] => vec![(K8S_NAMESPACE, namespace), (K8S_SERVICE_ACCOUNT, account)],
            _ => Vec::new(),
        };
        names.extend(
            labels
                .into_iter()
                .chain(zone.map(|zone| (ZONE, zone)))
                .map(|(key, value)| (id.value.as_str(), key, value)),
        );
    }
    let mut distinct = BTreeSet::new();
    names.retain(|(_, key, value)| distinct.len() < MAX_NAMES && distinct.insert((*key, *value)));
    if names.is_empty() {
        return Vec::new();
    }
    let proxies = catalog.list_in(Kind::Dataplane, policy.mesh());
    let unknown = names
        .into_iter()
        .filter(|(_, key, value)| proxies.iter().all(|proxy| proxy.label(key) != Some(*value)));
    let warning = |(place, key, value): (&str, &str, &str)| {
        let known: BTreeSet<&str> = proxies.iter().filter_map(|proxy| proxy.label(key)).collect();
        // Names that differ only in a number, such as `shop-1` and `shop-2`, are siblings.
        let letters = |name: &str| name.replace(|c: char| c.is_ascii_digit(), "");
        let similar = known
            .into_iter()
            .filter(|known| known.len().abs_diff(value.len()) <= 2 && letters(known) != letters(value));
        let near = nearest(value, &Vec::from_iter(similar))?;
        Some(format!("{place}: no proxy has the {key} {value:?}, did you mean {near:?}?"))
    };
    unknown.take(MAX_UNKNOWN).filter_map(warning).collect()
}
