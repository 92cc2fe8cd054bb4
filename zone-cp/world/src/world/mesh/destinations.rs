//! Applies the changes of a mesh's services to its destinations, addresses and names.

use std::{collections::BTreeSet, sync::Arc};

use ursa_model::{
    Kind, Kri, Resource, instances,
    kind::{
        mesh_multi_zone_service::MeshMultiZoneService,
        mesh_service::{MeshService, UnmeshedEndpoints},
    },
};
use ursa_policy::{
    ParsedResource,
    destinations::ServiceScope,
    permitted::{PermittedTargets, is_small},
};
use ursa_state::StoreView;

use super::{MeshSnapshot, Touched, is_touched, same_list};
use crate::{
    changes::{ConfigDependencyKey, MeshChanges},
    directory::of_cluster,
    pods,
    services::{is_local, scales_from_zero, takes_tls},
};

/// Returns the resources of `list` that `other` lacks, or has in another version.
fn only_in<T>(list: &[Arc<ParsedResource<T>>], other: &[Arc<ParsedResource<T>>]) -> Vec<Arc<ParsedResource<T>>> {
    let other: BTreeSet<_> = other.iter().map(Arc::as_ptr).collect();
    list.iter().filter(|one| !other.contains(&Arc::as_ptr(one))).cloned().collect()
}

/// Whether two versions of a service give the same proxy configuration, apart from their `state` and the labels that list their instances.
/// The state and these labels are ignored, because they change whenever endpoints come and go, like the counts in the status.
fn differs_at_most_in_state(a: &ParsedResource<MeshService>, b: &ParsedResource<MeshService>) -> bool {
    let in_same_state = MeshService {
        state: a.spec.state,
        ..b.spec.clone()
    };
    let is_lasting = |(key, _): &(&String, &String)| !instances::is_label(key);
    a.spec == in_same_state
        && a.resource
            .labels
            .iter()
            .filter(is_lasting)
            .eq(b.resource.labels.iter().filter(is_lasting))
        && instances::many(&a.resource.labels).is_some() == instances::many(&b.resource.labels).is_some()
        && a.resource.created == b.resource.created
        && takes_tls(a) == takes_tls(b)
        && of_cluster(&a.resource) == of_cluster(&b.resource)
        && UnmeshedEndpoints::of(&a.resource).called == UnmeshedEndpoints::of(&b.resource).called
}

impl MeshSnapshot {
    /// Returns the MeshMultiZoneServices that select a MeshService.
    pub fn multi_zone_services_of<'a>(
        &'a self,
        service: &'a Resource,
    ) -> impl Iterator<Item = &'a Arc<ParsedResource<MeshMultiZoneService>>> {
        self.multi_zone_services.iter().filter(|multi| {
            let wanted = &multi.spec.selector.mesh_service.match_labels;
            !wanted.is_empty() && service.matches_labels(wanted)
        })
    }

    /// Assigns the address and names of a new or changed destination, and frees those of a deleted one. Returns the display names of other
    /// destinations whose hostnames changed as a result.
    fn update_directory(
        &mut self,
        before: Option<&Arc<Resource>>,
        after: Option<&Arc<Resource>>,
        changes: &mut MeshChanges,
    ) -> BTreeSet<String> {
        let addresses =
            |mesh: &Self| [before, after].map(|resource| Some(Vec::from_iter(mesh.directory.addresses_of(&Kri::of(resource?)?))));
        let earlier = addresses(self);
        let others = self.directory.change(before.map(Arc::as_ref), after.map(Arc::as_ref));
        // Two services may share a KRI and so an address. Release the address only when no service has the KRI.
        if let Some(kri) = before
            .and_then(|resource| Kri::of(resource))
            .filter(|kri| self.destinations.get(kri).is_none())
        {
            self.directory.release(&kri);
        }
        let now = addresses(self);
        if now != earlier {
            changes
                .topics
                .extend(earlier.into_iter().chain(now).flatten().flatten().map(ConfigDependencyKey::Address));
        }
        others
    }

    /// Adds to `changes` if the hostnames outside of `mesh.local` or the Kubernetes address ranges have changed. Every sidecar depends on
    /// both, even in on-demand mode.
    pub(super) fn follow_directory(&mut self, custom_changes: u64, changes: &mut MeshChanges) {
        if self.directory.custom_changes != custom_changes {
            changes.topics.insert(ConfigDependencyKey::CustomNames);
        }
        let is_of_cluster = |topic: &ConfigDependencyKey| matches!(topic, ConfigDependencyKey::Address(address) if !self.directory.virtual_ips.contains(*address));
        if changes.topics.iter().any(is_of_cluster) {
            let ranges = self.directory.cluster_ranges();
            if *ranges != *self.cluster_ranges {
                self.cluster_ranges = ranges.into();
                changes.topics.insert(ConfigDependencyKey::Ranges);
            }
        }
    }

    /// Records which proxies gain or lose a denial because a route, a service or the denial has changed.
    pub(super) fn follow_routed_denials(&mut self, changes: &mut MeshChanges) {
        let now = self.rules.routed_denials(&self.policies, &self.destinations).clone();
        let before = std::mem::replace(&mut self.routed_denials, now.clone());
        if Arc::ptr_eq(&before, &now) || before == now {
            return;
        }
        // The order of the denials is part of a configuration, so the proxies of all backends are built again.
        changes
            .topics
            .extend(before.iter().chain(now.iter()).map(|denial| match denial.workload() {
                Some(workload) => ConfigDependencyKey::Policies(workload.into()),
                None => ConfigDependencyKey::Everything,
            }));
    }

    /// Applies the Mesh's on-demand setting, and records how the permitted services have changed since `before`.
    pub(in crate::world) fn follow_demand(&mut self, is_on_demand: bool, before: Option<&Self>, changes: &mut MeshChanges) {
        let is_switched = std::mem::replace(&mut self.is_on_demand, is_on_demand) != is_on_demand;
        if is_switched {
            changes.topics.insert(ConfigDependencyKey::Everything);
        }
        if !is_on_demand {
            return;
        }
        let inputs = |mesh: &Self| (mesh.policies.of(Kind::MeshTrafficPermission).as_ptr(), mesh.identities.is_empty());
        if is_switched || before.map(inputs) != Some(inputs(self)) {
            let permissions = self.policies.of(Kind::MeshTrafficPermission).iter().map(Arc::as_ref);
            let permitted = PermittedTargets::new(permissions, !self.identities.is_empty());
            let keys = permitted.changed_keys(&self.permitted);
            changes.topics.extend(keys.map(|key| ConfigDependencyKey::Permitted(key.into())));
            self.permitted = Arc::new(permitted);
        }
        let Some(before) = before else { return };
        let both = [&before.destinations, &self.destinations];
        let mut scopes = BTreeSet::new();
        for topic in &changes.topics {
            if let ConfigDependencyKey::Destination(name) = topic {
                let services = both.into_iter().flat_map(|index| index.named(name));
                scopes.extend(services.flat_map(|service| ServiceScope::all_of(service.resource())));
            }
        }
        scopes.retain(|scope| both.into_iter().any(|index| is_small(index, scope)));
        changes
            .topics
            .extend(scopes.into_iter().map(|scope| ConfigDependencyKey::SmallScope(scope.into())));
    }

    fn destinations_changed(&mut self, names: impl IntoIterator<Item = String>, changes: &mut MeshChanges) {
        self.rules = Arc::default();
        changes.topics.insert(ConfigDependencyKey::AnyDestination);
        changes
            .topics
            .extend(names.into_iter().map(|name| ConfigDependencyKey::Destination(name.into())));
    }

    /// Handles a service that gets its first ready proxy, or loses its last one. Most callers of the service then need only new endpoints.
    /// Endpoint changes are tracked separately, so the rest of the callers' configuration is not rebuilt.
    fn follow_state(
        &mut self,
        before: &Arc<ParsedResource<MeshService>>,
        after: &Arc<ParsedResource<MeshService>>,
        changes: &mut MeshChanges,
    ) {
        if !is_local(&after.resource) && (before.spec.state != after.spec.state || before.resource.labels != after.resource.labels) {
            changes.topics.extend([
                ConfigDependencyKey::AnyEndpoint,
                ConfigDependencyKey::Behind(after.resource.name().into()),
            ]);
        }
        if before.spec.state == after.spec.state {
            return;
        }
        let names = self.destinations.change(Some(before), Some(after));
        if names.iter().flat_map(|name| self.destinations.named(name)).any(scales_from_zero) {
            self.destinations_changed(names, changes);
        }
    }

    pub(super) fn follow_destinations(&mut self, view: &StoreView, touched: Option<&Touched>, changes: &mut MeshChanges) {
        for (before, after) in self.update(view, Kind::MeshService, touched, |mesh| &mut mesh.services) {
            let named = before.as_ref().or(after.as_ref());
            let behind = |mesh: &Self| mesh.selection.behind(named?.resource.name()).cloned();
            let earlier = behind(self);
            self.selection.change_service(before.as_ref(), after.as_ref(), &self.dataplanes);
            changes.services.extend(named.map(|service| service.resource.name().into()));
            match (&before, &after) {
                (Some(before), Some(after)) if differs_at_most_in_state(before, after) => self.follow_state(before, after, changes),
                _ => {
                    for proxies in earlier.into_iter().chain(behind(self)) {
                        changes.topics.extend(
                            proxies
                                .iter()
                                .flat_map(|proxy| pods::called_at(proxy))
                                .map(ConfigDependencyKey::Pod),
                        );
                    }
                    let mut names = self.destinations.change(before.as_ref(), after.as_ref());
                    names.extend(self.update_directory(before.as_ref().map(|s| &s.resource), after.as_ref().map(|s| &s.resource), changes));
                    self.destinations_changed(names, changes);
                }
            }
        }
        if is_touched(Kind::MeshMultiZoneService, touched) {
            let next = self.list(view, Kind::MeshMultiZoneService, &self.multi_zone_services.clone());
            if !same_list(&next, &self.multi_zone_services) {
                let before = std::mem::replace(&mut self.multi_zone_services, next.clone());
                let (gone, new) = (only_in(&before, &next), only_in(&next, &before));
                let mut names = self.destinations.change_multi_zone(&gone, &new);
                for gone in &gone {
                    names.extend(self.update_directory(Some(&gone.resource), None, changes));
                }
                for multi in &new {
                    names.extend(self.update_directory(None, Some(&multi.resource), changes));
                }
                self.destinations_changed(names, changes);
            }
        }
        for (before, after) in self.update(view, Kind::MeshExternalService, touched, |mesh| &mut mesh.external_services) {
            self.destinations.change_external(before.as_ref(), after.as_ref());
            let (before, after) = (before.map(|s| s.resource.clone()), after.map(|s| s.resource.clone()));
            let mut names = self.update_directory(before.as_ref(), after.as_ref(), changes);
            names.extend(before.iter().chain(&after).map(|resource| resource.display_name().to_owned()));
            self.destinations_changed(names, changes);
        }
    }
}
