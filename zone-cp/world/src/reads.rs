//! What a build read of its mesh, so that a change of something else does not build it again.

use std::collections::BTreeSet;
use ursa_model::{Resource, labels};

use crate::changes::{Changes, Topic};

/// Topics, noted while building. What a proxy always depends on is among them from the start.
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

    /// All destinations and endpoints of the mesh. What is read of one of them then says nothing more.
    pub fn everything(&mut self) {
        self.0.extend([Topic::AnyDestination, Topic::AnyEndpoint]);
    }

    /// All that was read for something else.
    pub fn all_of(&mut self, other: &Self) {
        self.0.extend(other.0.iter().cloned());
    }

    /// Adds a topic, unless a wider one covers it.
    pub fn add(&mut self, topic: &Topic) {
        let is_covered = match topic {
            Topic::Destination(_) => self.0.contains(&Topic::AnyDestination),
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

    /// Destinations were looked for by this display name; `None`: by other labels alone.
    pub fn looked_for(&mut self, name: Option<&str>) {
        if !self.0.contains(&Topic::AnyDestination) {
            self.0
                .insert(name.map_or(Topic::AnyDestination, |name| Topic::Destination(name.into())));
        }
    }

    /// Where this zone's egresses are, and how they are known.
    pub fn egresses(&mut self) {
        self.0.insert(Topic::Egresses);
    }

    /// Which ingresses of another zone answer.
    pub fn ingresses(&mut self, zone: &str) {
        self.0.insert(Topic::Ingresses(zone.into()));
    }

    /// The proxies that a service of this zone selects.
    pub fn behind(&mut self, service: &Resource) {
        if !self.0.contains(&Topic::AnyEndpoint) {
            self.0.insert(Topic::Behind(service.name().into()));
        }
    }

    pub fn into_topics(self) -> BTreeSet<Topic> {
        self.0
    }

    /// Whether a build from the changed mesh may give something else.
    pub fn is_concerned(&self, changes: &Changes) -> bool {
        !self.0.is_disjoint(&changes.topics)
    }
}
