//! Describes the differences between two versions of a mesh as a set of topics. A topic is a part of the mesh, such as one Dataplane or the
//! endpoints of one service. Only the configurations and derived resources that depend on a changed topic are rebuilt, so the cost does not
//! grow with the zone.
//!
//! Invariant: if the build of a proxy's configuration read none of the changed parts of the mesh, a rebuild would give the same result
//! (property test in `tests/it/build_worlds.rs`).

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use ursa_policy::destinations::ServiceScope;

/// A part of a mesh that a proxy's configuration can depend on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ConfigDependencyKey {
    /// The data that all proxies of the mesh depend on: identities, trust, ingress addresses and mesh-wide policies.
    Everything,
    /// Policies that apply to the proxies of one workload.
    Policies(Arc<str>),
    /// The Dataplane of this name.
    Dataplane(Arc<str>),
    /// The destinations with this display name.
    Destination(Arc<str>),
    AnyDestination,
    /// The endpoints behind the service of this name: this zone's proxies, or the instances that another zone lists.
    Behind(Arc<str>),
    AnyEndpoint,
    /// This zone's egresses.
    Egresses,
    /// For a remote zone with this name: which of its ingresses are reachable. For the local zone: which of its ingresses carry relay
    /// tunnels.
    Ingresses(Arc<str>),
    /// The ID tokens that egresses use to call cloud functions.
    IdTokens,
    /// The mapping from this IP address to the destination that owns it.
    Address(IpAddr),
    /// The ranges that hold the cluster IPs and Pod addresses of all destinations.
    Ranges,
    /// The Pod at this address, and the services that select it.
    Pod(IpAddr),
    AnyPod,
    /// The ranges that hold the addresses of all Pods.
    PodRanges,
    /// The hostnames outside of `mesh.local`.
    CustomNames,
    /// The remembered calls of one workload, by the name of the Config that stores them.
    Called(Arc<str>),
    /// The permissions that allow this SPIFFE ID, or a group of prefixes.
    Permitted(Arc<str>),
    /// The destinations of a scope that has few of them. It does not change while the scope is large.
    SmallScope(Arc<ServiceScope>),
}

/// The changes in one mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MeshChanges {
    pub topics: BTreeSet<ConfigDependencyKey>,
    /// Names of this zone's services whose proxies or resources changed. These services may have to be derived again.
    pub services: BTreeSet<Arc<str>>,
    /// Whether a MeshIdentity, its CA or a MeshTrust changed.
    pub identities: bool,
}

impl MeshChanges {
    /// Returns the names of the Dataplanes that were created, changed or deleted.
    pub fn dataplanes(&self) -> impl Iterator<Item = &Arc<str>> {
        self.topics.iter().filter_map(|topic| match topic {
            ConfigDependencyKey::Dataplane(name) => Some(name),
            _ => None,
        })
    }
}

impl ConfigDependencyKey {
    /// Whether the topic is about the endpoints of services. Only endpoint resources and the tables of ingresses depend on such topics.
    pub fn is_of_endpoints(&self) -> bool {
        matches!(self, Self::Behind(_) | Self::AnyEndpoint)
    }

    /// Whether the topic is about individual proxies of this zone: their Dataplanes, endpoints, policies, tokens or calls.
    pub fn is_of_proxies(&self) -> bool {
        matches!(
            self,
            Self::Dataplane(_)
                | Self::Behind(_)
                | Self::AnyEndpoint
                | Self::Policies(_)
                | Self::IdTokens
                | Self::Pod(_)
                | Self::AnyPod
                | Self::PodRanges
                | Self::Called(_)
                | Self::Permitted(_)
        )
    }
}
