//! Caches the outbound to one port of a destination, without its socket. Proxies with the same
//! policies and identity get the same clusters and routes for a port. These are built and encoded
//! once, and kept until one of their inputs changes.
//!
//! Invariant: a cached outbound equals the one that would be built for the proxy alone
//! (`zone-cp/tests/it/build_worlds.rs`).

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, OnceLock},
};

use parking_lot::Mutex;
use ursa_model::{ResourceKey, kind::mesh_service::MeshServicePort};
use ursa_policy::DestinationPort;
use ursa_zone_world::{changes::ConfigDependencyKey, world::MeshPartVersion};

use super::{
    EdsCluster, SharedProxyConfig,
    all::{Caller, KEPT},
    handler_to,
};
use crate::{
    Builder, ConfigDependencies, ProxyConfigPlan,
    encode::EncodingCache,
    plan::{ClusterPlan, RouteConfig, listener::ConnectionHandler},
    snapshot::{XdsResource, XdsType},
};

/// The cached outbounds of one mesh, with one set for each combination of policies and identity. The most recently used set is last.
#[derive(Debug, Default)]
pub(crate) struct SharedPorts(Mutex<Vec<(Caller, Arc<Ports>)>>);

/// The cached outbounds, one per called port, for all proxies with the same policies and identity.
#[derive(Debug)]
pub(crate) struct Ports {
    /// The version of [`ConfigDependencyKey::Everything`] when this cache was created. The cache is dropped when that version changes.
    stamp: MeshPartVersion,
    /// The cached outbounds, by destination and port number.
    known: Mutex<HashMap<(ResourceKey, u32), Arc<OutboundPortPlan>>>,
}

/// The clusters, routes and handler for calls to one port of a destination. It does not include the listener's socket. The clusters are in
/// a `Vec` to save memory: a `BTreeMap` would allocate room for eleven clusters in each node.
#[derive(Debug)]
pub struct OutboundPortPlan {
    /// The name of the outbound's routes, and of its first listener.
    pub(super) name: String,
    /// The handler for the connections of the outbound's listener.
    pub(super) handler: ConnectionHandler,
    clusters: Vec<(String, ClusterPlan)>,
    routes: Option<RouteConfig>,
    pub(super) warnings: Vec<String>,
    pub(super) eds_clusters: Vec<Arc<EdsCluster>>,
    /// The called port. The cache compares all its fields, because two ports of a destination can have the same number.
    port: MeshServicePort,
    /// The parts of the mesh that this outbound depends on, each with its version at build time.
    read: Vec<(ConfigDependencyKey, MeshPartVersion)>,
    encoded: OnceLock<Vec<(XdsType, XdsResource)>>,
}

impl SharedPorts {
    /// Returns the cached outbounds for the policies and identity of the proxy that is being built. Creates an empty cache if there is
    /// none.
    pub(super) fn of(&self, builder: &Builder<'_>) -> Arc<Ports> {
        let (caller, stamp) = (Caller::of(builder), builder.mesh.stamp(&ConfigDependencyKey::Everything));
        let mut kept = self.0.lock();
        let at = kept.iter().rposition(|(known, ports)| ports.stamp == stamp && known.same(&caller));
        let ports = match at {
            Some(at) => kept.remove(at).1,
            None => {
                kept.retain(|(_, ports)| ports.stamp == stamp);
                if kept.len() >= KEPT {
                    kept.remove(0);
                }
                let known = Mutex::default();
                Arc::new(Ports { stamp, known })
            }
        };
        // Keep the newest `Caller` as the cache key. The next proxy probably has the same `Arc`s of rules, so the fast pointer comparison
        // succeeds.
        kept.push((caller, ports.clone()));
        ports
    }
}

impl Ports {
    pub(super) fn get(&self, proxy: &Builder<'_>, backend: &DestinationPort<'_>) -> Arc<OutboundPortPlan> {
        let key = (backend.destination.resource().key.clone(), backend.port.port);
        let known = self.known.lock().get(&key).cloned();
        if let Some(known) = known.filter(|known| known.port == *backend.port && known.is_current(proxy)) {
            return known;
        }
        // Build outside the lock. Two proxies may build the same value at once, which only wastes a little work.
        let made = Arc::new(OutboundPortPlan::new(proxy, backend));
        let mut known = self.known.lock();
        // Before the map grows, drop the ports of destinations that changed or are gone.
        if known.len() == known.capacity() {
            known.retain(|_, port| port.is_current(proxy));
            let left = known.len();
            known.reserve(left);
        }
        known.insert(key, made.clone());
        made
    }
}

impl OutboundPortPlan {
    pub(super) fn new(proxy: &Builder<'_>, backend: &DestinationPort<'_>) -> Self {
        let mut builder = Builder {
            plan: ProxyConfigPlan::default(),
            used: BTreeMap::new(),
            eds_clusters: Vec::new(),
            security: proxy.security.clone(),
            reads: ConfigDependencies::default(),
            followed: Default::default(),
            ports: None,
            shared: SharedProxyConfig::default(),
            tracer: None,
            system_ca: None,
            files: None,
            ..*proxy
        };
        let kri = backend.kri();
        let name = kri.to_string();
        builder.reads.destination(backend.destination.resource());
        let (handler, routes) = handler_to(&mut builder, backend, &kri, &name);
        crate::module::add(&mut builder);
        let stamped = |topic: ConfigDependencyKey| {
            let stamp = proxy.mesh.stamp(&topic);
            (topic, stamp)
        };
        Self {
            name,
            handler,
            clusters: builder.plan.clusters.into_iter().collect(),
            routes,
            warnings: builder.plan.warnings,
            eds_clusters: builder.eds_clusters,
            port: backend.port.clone(),
            read: builder.reads.into_topics().into_iter().map(stamped).collect(),
            encoded: OnceLock::new(),
        }
    }

    fn is_current(&self, proxy: &Builder<'_>) -> bool {
        self.read.iter().all(|(topic, stamp)| proxy.mesh.stamp(topic) == *stamp)
    }

    /// Returns the parts of the mesh that the outbound depends on.
    pub(super) fn topics(&self) -> impl Iterator<Item = &ConfigDependencyKey> {
        self.read.iter().map(|(topic, _)| topic)
    }

    /// Adds a copy of the outbound's clusters and routes to a plan.
    pub(super) fn copy_into(&self, plan: &mut ProxyConfigPlan) {
        plan.clusters.extend(self.clusters.iter().cloned());
        plan.routes.extend(self.routes.clone().map(|routes| (self.name.clone(), routes)));
    }

    /// Returns the outbound's clusters and routes, as Envoy gets them.
    pub(crate) fn encoded(&self, cache: &EncodingCache) -> &[(XdsType, XdsResource)] {
        self.encoded
            .get_or_init(|| cache.outbound(&self.name, &self.clusters, self.routes.as_ref()))
    }
}

impl PartialEq for OutboundPortPlan {
    fn eq(&self, other: &Self) -> bool {
        (&self.name, &self.clusters, &self.routes) == (&other.name, &other.clusters, &other.routes)
    }
}
