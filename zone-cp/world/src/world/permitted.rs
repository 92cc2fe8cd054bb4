//! Indexes the MeshTrafficPermissions by the callers that they name, so that a sidecar starts with
//! the services that it is expected to call.
//!
//! The index is only a heuristic and grants no access. A policy targets proxies, but the proxies of other zones are not known here. So a
//! policy is assumed to apply to each service whose name equals one of the label values in the policy's target. A mesh-wide policy adds no
//! service to the index.

use std::collections::{BTreeSet, HashMap};

use serde_json::Value;
use ursa_model::{Kind, Kri, labels};
use ursa_policy::{DestinationIndex, ParsedPolicy, PolicyIndex};

use crate::changes::ConfigDependencyKey;

/// The services that a permission may apply to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PermissionTarget {
    pub name: String,
    namespace: Option<String>,
    zone: Option<String>,
}

impl PermissionTarget {
    /// Returns the KRIs of the matching services. A MeshMultiZoneService matches by name only,
    /// because it has no namespace or zone.
    pub fn services<'a>(&'a self, destinations: &'a DestinationIndex) -> impl Iterator<Item = Kri> + 'a {
        let fits = |wanted: &Option<String>, found: &String| wanted.as_ref().is_none_or(|wanted| wanted == found);
        let named = destinations
            .named(&self.name)
            .iter()
            .map(|service| (service.spans_zones() && !service.is_joined(), service.kri()));
        named.filter_map(move |(spans, kri)| (spans || fits(&self.namespace, &kri.namespace) && fits(&self.zone, &kri.zone)).then_some(kri))
    }
}

/// The targets of permissions, by the SPIFFE IDs that they allow.
#[derive(Debug, Default)]
pub struct PermittedTargets(HashMap<String, BTreeSet<PermissionTarget>>);

impl PermittedTargets {
    pub(super) fn new(policies: &PolicyIndex) -> Self {
        let mut all: HashMap<String, BTreeSet<PermissionTarget>> = HashMap::new();
        for policy in policies.of(Kind::MeshTrafficPermission) {
            let targets = targets(policy);
            for id in allowed(policy).filter(|_| !targets.is_empty()) {
                all.entry(id.to_owned()).or_default().extend(targets.iter().cloned());
            }
        }
        Self(all)
    }

    /// Returns the targets of the permissions that name this SPIFFE ID in full.
    pub fn of(&self, spiffe_id: &str) -> impl Iterator<Item = &PermissionTarget> {
        self.0.get(spiffe_id).into_iter().flatten()
    }

    /// Returns a change topic for each caller SPIFFE ID whose permitted services differ between `self` and `other`.
    pub(super) fn differences<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = ConfigDependencyKey> + 'a {
        let ids = self.0.keys().chain(other.0.keys());
        let changed = ids.filter(|id| self.0.get(*id) != other.0.get(*id));
        changed.map(|id| ConfigDependencyKey::Permitted(id.as_str().into()))
    }
}

fn allowed(policy: &ParsedPolicy) -> impl Iterator<Item = &str> {
    let lists = policy
        .rules
        .iter()
        .flat_map(|rule| ["allow", "allowWithShadowDeny"].map(|list| rule.conf.get(list)));
    let callers = lists.flatten().filter_map(Value::as_array).flatten();
    callers.filter_map(|caller| caller.pointer("/spiffeID/value")?.as_str())
}

fn targets(policy: &ParsedPolicy) -> Vec<PermissionTarget> {
    let Some(selected) = policy.target.as_ref().and_then(|target| target.labels.as_ref()) else {
        return Vec::new();
    };
    // A policy in an application's namespace selects only the proxies in that namespace.
    let is_of_application = policy.resource.label(labels::POLICY_ROLE).is_some_and(|role| role != "system");
    let home = policy.resource.label(labels::K8S_NAMESPACE).filter(|_| is_of_application);
    let target = |name: &String| PermissionTarget {
        name: name.clone(),
        namespace: selected.get(labels::K8S_NAMESPACE).cloned().or_else(|| home.map(str::to_owned)),
        zone: selected.get(labels::ZONE).cloned(),
    };
    let names = selected
        .iter()
        .filter(|(label, _)| ![labels::K8S_NAMESPACE, labels::ZONE].contains(&label.as_str()));
    names.map(|(_, name)| target(name)).collect()
}
