//! Finds the services that MeshTrafficPermissions let a caller call, so that its sidecar gets them before the first call.
//!
//! The result is only a heuristic and grants no access. A policy targets proxies, but a zone does not know the proxies of other zones. So a
//! policy is assumed to apply to each service whose name equals a label value of the policy's target. If there is no such service, it is
//! assumed to apply to each service of its zone and namespace whose selector does not contradict the target.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use ursa_model::{Kri, Labels, labels, on_demand::ServiceLoadCause, service_labels};

use crate::{DestinationIndex, ParsedPolicy, ServiceDestination, destinations::ServiceScope, select::is_shadow};

/// Maximum number of services that a sidecar gets in advance because of permissions that do not name both it and the service.
pub const MAX_WIDELY_PERMITTED: usize = 20;
/// Maximum number of permission targets that are read for one SPIFFE ID or prefix.
const MAX_TARGETS: usize = 500;

/// The services that a permission may apply to.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PermissionTarget {
    scope: ServiceScope,
    /// The labels that select the proxies, without the zone and the namespace.
    labels: Labels,
    /// The name of the only service, if the permission names its SNI or selects the Pods behind it.
    only: Option<String>,
}

/// An input of [`PermittedTargets::in_advance`]. Its result can change only if one of its inputs does.
#[derive(Clone, Copy, Debug)]
pub enum PermissionLookup<'a> {
    /// The permissions under this key of [`PermittedTargets::changed_keys`].
    Callers(&'a str),
    /// The services with this display name.
    Name(&'a str),
    /// The services of this scope, while there are at most [`MAX_WIDELY_PERMITTED`].
    Scope(&'a ServiceScope),
}

impl PermissionTarget {
    fn new(policy: &ParsedPolicy, sni: Option<&str>) -> Self {
        if let Some(name) = sni.and_then(|sni| sni.rsplit('.').nth(1)) {
            let only = Some(name.to_owned());
            return Self { only, ..Self::default() };
        }
        let mut selected = policy.target.as_ref().and_then(|target| target.labels.clone()).unwrap_or_default();
        // A policy in an application's namespace selects only the proxies in that namespace.
        let is_of_application = policy.resource.label(labels::POLICY_ROLE).is_some_and(|role| role != "system");
        let home = policy.resource.label(labels::K8S_NAMESPACE).filter(|_| is_of_application);
        let behind = service_labels::behind("");
        let only = selected.keys().find_map(|key| key.strip_prefix(&behind)).map(str::to_owned);
        Self {
            scope: ServiceScope {
                zone: selected.remove(labels::ZONE).map(Into::into),
                namespace: selected.remove(labels::K8S_NAMESPACE).as_deref().or(home).map(Into::into),
            },
            labels: selected,
            only,
        }
    }

    fn names(&self) -> impl Iterator<Item = &String> {
        self.labels.values().chain(&self.only)
    }

    /// Returns the services that the target names. A MeshMultiZoneService matches by name only, because it has no namespace or zone.
    fn named<'a>(&self, destinations: &'a DestinationIndex) -> Vec<&'a ServiceDestination> {
        let fits =
            |service: &&ServiceDestination| service.service().is_none() && service.spans_zones() || self.scope.has(service.resource());
        self.names().flat_map(|name| destinations.named(name)).filter(fits).collect()
    }

    /// Whether the target may select the proxies of a service in its scope.
    fn may_select(&self, service: &ServiceDestination) -> bool {
        let is_egress = self.labels.contains_key(labels::LISTENER_ZONE_EGRESS);
        match service {
            _ if self.labels.is_empty() => self.only.is_none(),
            ServiceDestination::Service(service, _) if !is_egress => {
                let mut own = service.spec.selector.dataplane_labels.iter().flat_map(|own| &own.match_labels);
                own.all(|(key, value)| self.labels.get(key).is_none_or(|wanted| wanted == value))
            }
            ServiceDestination::External(_) => is_egress,
            ServiceDestination::Service(..) | ServiceDestination::MultiZone(_) => false,
        }
    }

    /// Returns all services that the target may select. The cost can grow with the number of services in its scope.
    pub fn services<'a>(&self, destinations: &'a DestinationIndex) -> Vec<&'a ServiceDestination> {
        let mut found = self.named(destinations);
        if found.is_empty() {
            found.extend(destinations.in_scope(&self.scope).filter(|service| self.may_select(service)));
        }
        found
    }

    /// Like [`Self::services`], but searches no large scope. Returns `None` if the target selects all services of such a scope.
    fn few_services(&self, destinations: &DestinationIndex, record: &mut impl FnMut(PermissionLookup<'_>)) -> Option<Vec<Kri>> {
        self.names().for_each(|name| record(PermissionLookup::Name(name)));
        if self.named(destinations).is_empty() {
            record(PermissionLookup::Scope(&self.scope));
            if !is_small(destinations, &self.scope) {
                return self.names().next().map(|_| Vec::new());
            }
        }
        Some(self.services(destinations).into_iter().map(ServiceDestination::kri).collect())
    }
}

/// Whether a scope has at most [`MAX_WIDELY_PERMITTED`] services.
pub fn is_small(destinations: &DestinationIndex, scope: &ServiceScope) -> bool {
    destinations.count_in(scope) <= MAX_WIDELY_PERMITTED
}

type TargetsByCaller = BTreeMap<String, BTreeSet<PermissionTarget>>;

/// The targets of a mesh's permissions, by the callers that they allow.
#[derive(Debug, Default)]
pub struct PermittedTargets {
    by_id: TargetsByCaller,
    /// The empty prefix holds the permissions that allow everybody.
    by_prefix: TargetsByCaller,
}

/// Returns the keys under which the prefixes of a SPIFFE ID are tracked: the empty text, and the ID up to each `/` of its path.
fn prefix_keys(id: &str) -> impl Iterator<Item = &str> {
    let ends = id.match_indices('/').skip(2).filter_map(|(at, _)| id.get(..=at));
    [""].into_iter().chain(ends)
}

fn changed<'a>(a: &'a TargetsByCaller, b: &'a TargetsByCaller) -> impl Iterator<Item = &'a str> {
    let callers = a.keys().chain(b.keys()).map(String::as_str);
    callers.filter(|caller| a.get(*caller) != b.get(*caller))
}

impl PermittedTargets {
    /// Indexes MeshTrafficPermissions. A mesh without a MeshIdentity checks no callers, so there everybody may call every service.
    pub fn new<'a>(permissions: impl IntoIterator<Item = &'a ParsedPolicy>, has_identities: bool) -> Self {
        let mut all = Self::default();
        if !has_identities {
            all.by_prefix.insert(String::new(), [PermissionTarget::default()].into());
        }
        for policy in permissions.into_iter().filter(|policy| !is_shadow(&policy.resource)) {
            let lists = policy
                .rules
                .iter()
                .flat_map(|rule| ["allow", "allowWithShadowDeny"].map(|list| rule.conf.get(list)));
            for entry in lists.flatten().filter_map(Value::as_array).flatten() {
                let text = |pointer| entry.pointer(pointer).and_then(Value::as_str);
                let index = match text("/spiffeID/type") {
                    Some("Exact") => &mut all.by_id,
                    _ => &mut all.by_prefix,
                };
                let targets = index.entry(text("/spiffeID/value").unwrap_or_default().to_owned()).or_default();
                targets.insert(PermissionTarget::new(policy, text("/sni/value")));
            }
        }
        all
    }

    /// Returns the keys of [`PermissionLookup::Callers`] whose permissions differ between `self` and `other`.
    pub fn changed_keys<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a str> {
        let prefixes = changed(&self.by_prefix, &other.by_prefix).filter_map(|prefix| prefix_keys(prefix).last());
        changed(&self.by_id, &other.by_id).chain(prefixes)
    }

    /// Returns the targets that allow a caller: first those for its full ID, then those for each prefix, the longest first.
    pub fn of<'a>(&'a self, id: &str) -> impl Iterator<Item = &'a BTreeSet<PermissionTarget>> {
        let prefixes = (0..=id.len()).rev().filter_map(|end| self.by_prefix.get(id.get(..end)?));
        self.by_id.get(id).into_iter().chain(prefixes)
    }

    /// Returns the services that the caller with the SPIFFE ID `id` gets in advance with their causes, and passes each input to `record`.
    ///
    /// These are all services that a permission names together with the full ID. Each further group of [`Self::of`] is added as a whole, if
    /// the additions stay within [`MAX_WIDELY_PERMITTED`].
    pub fn in_advance(
        &self,
        id: &str,
        destinations: &DestinationIndex,
        mut record: impl FnMut(PermissionLookup<'_>),
    ) -> BTreeMap<Kri, ServiceLoadCause> {
        prefix_keys(id).chain([id]).for_each(|key| record(PermissionLookup::Callers(key)));
        let mut chosen = BTreeSet::new();
        let of_id = [&self.by_id, &self.by_prefix].into_iter().filter_map(|index| index.get(id));
        for target in of_id.filter(|_| !id.is_empty()).flatten().take(MAX_TARGETS) {
            target.names().for_each(|name| record(PermissionLookup::Name(name)));
            chosen.extend(target.named(destinations).into_iter().map(ServiceDestination::kri));
        }
        let named = chosen.clone();
        let limit = chosen.len() + MAX_WIDELY_PERMITTED;
        for targets in self.of(id) {
            let mut added = BTreeSet::new();
            let fits = targets.iter().take(MAX_TARGETS).all(|target| {
                let Some(services) = target.few_services(destinations, &mut record) else {
                    return false;
                };
                added.extend(services.into_iter().filter(|kri| !chosen.contains(kri)));
                chosen.len() + added.len() <= limit
            });
            if fits {
                chosen.append(&mut added);
            }
        }
        // A MeshMultiZoneService may have another name than its members. Only a small mesh is searched for those.
        if !chosen.is_empty() {
            record(PermissionLookup::Scope(&ServiceScope::MESH));
            if is_small(destinations, &ServiceScope::MESH) {
                let has_member = |all: &&ServiceDestination| all.members().iter().any(|member| chosen.contains(&member.kri()));
                let spanning = destinations.iter().filter(|all| all.service().is_none()).filter(has_member);
                let spanning = Vec::from_iter(spanning.map(ServiceDestination::kri));
                chosen.extend(spanning);
            }
        }
        let mut causes = BTreeMap::from_iter(chosen.into_iter().map(|kri| (kri, ServiceLoadCause::WidelyPermitted)));
        causes.extend(named.into_iter().map(|kri| (kri, ServiceLoadCause::Permitted)));
        causes
    }
}
