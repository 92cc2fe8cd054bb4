//! Records which parts of the mesh a build read, so that other changes cause no rebuild.

use std::collections::BTreeSet;
use ursa_model::{Resource, labels};

use crate::changes::{Changes, Topic};

/// The topics that one build of a proxy's configuration read. The set always includes the topics
/// that every proxy depends on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reads(BTreeSet<Topic>);

impl Reads {
    pub fn of(dataplane: &Resource) -> Self {
        let workload = dataplane.label(labels::WORKLOAD).unwrap_or_default();
        let own = [
            Topic::Everything,
            Topic::Dataplane(dataplane.name().into()),
            Topic::Policies(workload.into()),
        ];
        Self(own.into())
    }

    /// Records a read of all destinations and endpoints. This covers every later read of a single one.
    pub fn everything(&mut self) {
        self.0.extend([Topic::AnyDestination, Topic::AnyEndpoint]);
    }

    /// Adds all topics of another build.
    pub fn all_of(&mut self, other: &Self) {
        self.0.extend(other.0.iter().cloned());
    }

    /// Adds a topic, unless a wider one covers it.
    pub fn add(&mut self, topic: &Topic) {
        let is_covered = match topic {
            Topic::Destination(_) | Topic::Address(_) => self.0.contains(&Topic::AnyDestination),
            Topic::Behind(_) => self.0.contains(&Topic::AnyEndpoint),
            _ => false,
        };
        if !is_covered {
            self.0.insert(topic.clone());
        }
    }

    pub fn destination(&mut self, resource: &Resource) {
        if !self.0.contains(&Topic::AnyDestination) {
            self.0.insert(Topic::Destination(resource.display_name().into()));
        }
    }

    /// Records a lookup of destinations by display name. Pass `None` for a lookup by other labels,
    /// which depends on all destinations.
    pub fn looked_for(&mut self, name: Option<&str>) {
        if !self.0.contains(&Topic::AnyDestination) {
            self.0
                .insert(name.map_or(Topic::AnyDestination, |name| Topic::Destination(name.into())));
        }
    }

    /// Records a read of this zone's egresses and their identities.
    pub fn egresses(&mut self) {
        self.0.insert(Topic::Egresses);
    }

    /// Records a read of which ingresses of another zone are reachable.
    pub fn ingresses(&mut self, zone: &str) {
        self.0.insert(Topic::Ingresses(zone.into()));
    }

    /// Records a read of the proxies that a service of this zone selects.
    pub fn behind(&mut self, service: &Resource) {
        if !self.0.contains(&Topic::AnyEndpoint) {
            self.0.insert(Topic::Behind(service.name().into()));
        }
    }

    pub fn into_topics(self) -> BTreeSet<Topic> {
        self.0
    }

    /// Whether these changes can affect the result of the build.
    pub fn is_concerned(&self, changes: &Changes) -> bool {
        !self.0.is_disjoint(&changes.topics)
    }
}
