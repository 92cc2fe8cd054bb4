//! Records which parts of the mesh were read to build a proxy's configuration. A change to any other part then causes no rebuild.

use std::collections::BTreeSet;
use ursa_model::{Resource, labels};

use crate::changes::{ConfigDependencyKey, MeshChanges};

/// The parts of the mesh (topics) that were read to build one proxy's configuration. The set always includes the topics that every proxy
/// depends on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfigDependencies(BTreeSet<ConfigDependencyKey>);

impl ConfigDependencies {
    pub fn of(dataplane: &Resource) -> Self {
        let workload = dataplane.label(labels::WORKLOAD).unwrap_or_default();
        let own = [
            ConfigDependencyKey::Everything,
            ConfigDependencyKey::Dataplane(dataplane.name().into()),
            ConfigDependencyKey::Policies(workload.into()),
        ];
        Self(own.into())
    }

    /// Records that the build read all destinations and all endpoints. Later reads of a single destination or of one service's endpoints
    /// then need no entry of their own.
    pub fn everything(&mut self) {
        self.0
            .extend([ConfigDependencyKey::AnyDestination, ConfigDependencyKey::AnyEndpoint]);
    }

    /// Adds all dependencies that are recorded in `other`.
    pub fn all_of(&mut self, other: &Self) {
        self.0.extend(other.0.iter().cloned());
    }

    /// Records that the build read `topic`. Does nothing if a broader topic that includes it, such as `AnyDestination`, is already
    /// recorded.
    pub fn add(&mut self, topic: &ConfigDependencyKey) {
        let is_covered = match topic {
            ConfigDependencyKey::Destination(_) | ConfigDependencyKey::Address(_) => self.0.contains(&ConfigDependencyKey::AnyDestination),
            ConfigDependencyKey::Behind(_) => self.0.contains(&ConfigDependencyKey::AnyEndpoint),
            _ => false,
        };
        if !is_covered {
            self.0.insert(topic.clone());
        }
    }

    pub fn destination(&mut self, resource: &Resource) {
        if !self.0.contains(&ConfigDependencyKey::AnyDestination) {
            self.0.insert(ConfigDependencyKey::Destination(resource.display_name().into()));
        }
    }

    /// Records a lookup of destinations by display name. Pass `None` for a lookup by other labels,
    /// which depends on all destinations.
    pub fn record_lookup(&mut self, name: Option<&str>) {
        if !self.0.contains(&ConfigDependencyKey::AnyDestination) {
            self.0.insert(name.map_or(ConfigDependencyKey::AnyDestination, |name| {
                ConfigDependencyKey::Destination(name.into())
            }));
        }
    }

    /// Records a read of this zone's egresses and their identities.
    pub fn egresses(&mut self) {
        self.0.insert(ConfigDependencyKey::Egresses);
    }

    /// Records a read of which ingresses of another zone are reachable.
    pub fn ingresses(&mut self, zone: &str) {
        self.0.insert(ConfigDependencyKey::Ingresses(zone.into()));
    }

    /// Records a read of the proxies that a service of this zone selects.
    pub fn behind(&mut self, service: &Resource) {
        if !self.0.contains(&ConfigDependencyKey::AnyEndpoint) {
            self.0.insert(ConfigDependencyKey::Behind(service.name().into()));
        }
    }

    pub fn into_topics(self) -> BTreeSet<ConfigDependencyKey> {
        self.0
    }

    /// Whether these changes can affect the result of the build.
    pub fn is_affected_by(&self, changes: &MeshChanges) -> bool {
        !self.0.is_disjoint(&changes.topics)
    }
}
