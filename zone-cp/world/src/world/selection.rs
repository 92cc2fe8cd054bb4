//! Which proxies each service of this zone selects.
//!
//! When a proxy changes, only the services that could select it are checked. These are the services whose selector names the proxy's
//! workload, the proxy's namespace, or neither a workload nor a namespace. Invariant: the result is the same as calling [`selects`] for
//! every pair of service and proxy (property test in `tests/it/build_worlds.rs`).

use std::{ops::Bound, sync::Arc};

use rpds::{HashTrieMapSync, RedBlackTreeMapSync};
use ursa_model::{
    kind::{dataplane::Dataplane, mesh_service::MeshService},
    labels,
};
use ursa_policy::ParsedResource;

use super::{ResourcesByName, SortedResources};
use crate::services::{is_local, selects};

type Proxy = Arc<ParsedResource<Dataplane>>;
type Service = Arc<ParsedResource<MeshService>>;

/// The group of proxies to which a service's selector is limited: one workload, one namespace, or all proxies.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    Workload(Arc<str>),
    Namespace(Arc<str>),
    All,
}

impl Scope {
    /// Returns the smallest scope that contains all proxies of a service.
    fn of_service(service: &MeshService) -> Self {
        let selector = &service.selector;
        let wanted = selector.dataplane_labels.as_ref().filter(|_| selector.dataplane_ref.is_none());
        let label = |key| Some(wanted?.match_labels.get(key)?.as_str().into());
        let workload = label(labels::WORKLOAD).map(Self::Workload);
        workload
            .or_else(|| label(labels::K8S_NAMESPACE).map(Self::Namespace))
            .unwrap_or(Self::All)
    }

    /// Returns the scopes that a proxy belongs to, other than [`Scope::All`].
    fn of_proxy(proxy: &ParsedResource<Dataplane>) -> impl Iterator<Item = Self> + use<> {
        let label = |key| proxy.resource.label(key).map(Arc::from);
        let both = [
            label(labels::WORKLOAD).map(Self::Workload),
            label(labels::K8S_NAMESPACE).map(Self::Namespace),
        ];
        both.into_iter().flatten()
    }
}

/// A map keyed by scope and name.
type Scoped<T> = RedBlackTreeMapSync<(Scope, Arc<str>), T>;

fn within<T>(all: &Scoped<T>, scope: Scope) -> impl Iterator<Item = (&Arc<str>, &T)> {
    let from = all.range((Bound::Included((scope.clone(), Arc::default())), Bound::Unbounded));
    from.take_while(move |((of, _), _)| *of == scope)
        .map(|((_, name), one)| (name, one))
}

/// The proxies behind each service of this zone. A copy is cheap.
#[derive(Clone, Debug, Default)]
pub struct ServiceMembership {
    services: Scoped<Service>,
    proxies: Scoped<Proxy>,
    /// The selected proxies, by service name.
    behind: HashTrieMapSync<Arc<str>, SortedResources<Dataplane>>,
}

impl ServiceMembership {
    /// Returns the proxies that a service selects, sorted by name, or `None` for a service of
    /// another zone. The list gets a new `Arc` whenever one of the proxies changes.
    pub fn behind(&self, service: &str) -> Option<&SortedResources<Dataplane>> {
        self.behind.get(service)
    }

    /// The names of the services that select a proxy.
    pub fn services_of<'a>(&'a self, proxy: &'a ParsedResource<Dataplane>) -> impl Iterator<Item = &'a Arc<str>> {
        let near = Scope::of_proxy(proxy)
            .chain([Scope::All])
            .flat_map(|scope| within(&self.services, scope));
        near.filter(|(_, service)| selects(&service.spec, proxy)).map(|(name, _)| name)
    }

    /// Applies the creation, change or deletion of a proxy. Returns the names of the services that
    /// select it before or after the change.
    pub(super) fn change_proxy(&mut self, before: Option<&Proxy>, after: Option<&Proxy>) -> Vec<Arc<str>> {
        let Some(name) = before.or(after).map(|proxy| Arc::<str>::from(proxy.resource.name())) else {
            return Vec::new();
        };
        for scope in before.into_iter().flat_map(|proxy| Scope::of_proxy(proxy)) {
            self.proxies.remove_mut(&(scope, name.clone()));
        }
        if let Some(proxy) = after {
            Scope::of_proxy(proxy).for_each(|scope| self.proxies.insert_mut((scope, name.clone()), proxy.clone()));
        }
        let services = |proxy: Option<&Proxy>| Vec::from_iter(proxy.into_iter().flat_map(|proxy| self.services_of(proxy)).cloned());
        let (mut affected, selecting) = (services(before), services(after));
        affected.retain(|service| !selecting.contains(service));
        affected.extend(selecting.iter().cloned());
        for service in &affected {
            let mut proxies = self.behind.get(service).map(|list| list.to_vec()).unwrap_or_default();
            let (Ok(at) | Err(at)) = proxies.binary_search_by(|proxy| proxy.resource.name().cmp(&name));
            let was_there = proxies.get(at).is_some_and(|proxy| proxy.resource.name() == &*name);
            proxies.splice(
                at..at + usize::from(was_there),
                after.filter(|_| selecting.contains(service)).cloned(),
            );
            self.behind.insert_mut(service.clone(), proxies.into());
        }
        affected
    }

    /// Applies the creation, change or deletion of a service. `all` has the proxies of the mesh.
    pub(super) fn change_service(&mut self, before: Option<&Service>, after: Option<&Service>, all: &ResourcesByName<Dataplane>) {
        let [before, after] = [before, after].map(|service| service.filter(|service| is_local(&service.resource)));
        if before.map(|service| &service.spec.selector) == after.map(|service| &service.spec.selector) {
            return;
        }
        if let Some(service) = before {
            let name = service.resource.name();
            self.services.remove_mut(&(Scope::of_service(&service.spec), name.into()));
            self.behind.remove_mut(name);
        }
        let Some(service) = after else { return };
        let (scope, name) = (Scope::of_service(&service.spec), Arc::<str>::from(service.resource.name()));
        let is_selected = |proxy: &&Proxy| selects(&service.spec, proxy);
        let behind = match &scope {
            Scope::All => all.values().filter(is_selected).cloned().collect(),
            scope => within(&self.proxies, scope.clone())
                .map(|(_, proxy)| proxy)
                .filter(is_selected)
                .cloned()
                .collect(),
        };
        self.behind.insert_mut(name.clone(), behind);
        self.services.insert_mut((scope, name), service.clone());
    }
}
