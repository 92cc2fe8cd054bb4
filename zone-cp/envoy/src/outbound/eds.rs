//! Builds the endpoints of outbound clusters. They change far more often than the rest of a configuration, so they can be rebuilt alone.

use std::sync::Arc;

use parking_lot::Mutex;
use ursa_model::kind::mesh_service::Port;
use ursa_policy::{Backend, Destination};
use ursa_zone_world::{changes::Topic, drains::Drains, world::MeshWorld};

use super::MeshCache;
use crate::{
    Builder, Plan, Reads, encode,
    endpoints::{self, CachedEndpoints, Reach, SharedEndpoints},
    plan::{Endpoints, Shared},
    policy::load_balancing::locality::Order,
    snapshot::{EndpointSource, Resources},
};

/// An EDS cluster and the inputs of its endpoints. Proxies with the same policies share it.
#[derive(Debug)]
pub(crate) struct EdsCluster {
    pub(super) name: String,
    destination: Destination,
    port: Port,
    reach: Reach,
    order: Option<Order>,
    /// Whether sick instances stay in the cluster, for retries.
    has_reserve: bool,
    /// The parts of the mesh that the cluster's endpoints depend on.
    topics: Vec<Topic>,
    last: Mutex<Option<Last>>,
}

/// The most recently built endpoints of a cluster.
#[derive(Clone, Debug)]
struct Last {
    /// Identifies the state of the mesh from which the endpoints were built. It is compared to find out whether the mesh has changed since
    /// then.
    as_of: Arc<()>,
    made: Arc<CachedEndpoints>,
    drains: Arc<Drains>,
    /// The endpoints as Envoy gets them: prioritized by this cluster's locality settings, and adjusted for hosts that are draining.
    endpoints: Shared<Endpoints>,
}

impl EdsCluster {
    pub(super) fn new(name: String, to: &Backend<'_>, reach: Reach, order: Option<Order>, has_reserve: bool) -> Self {
        let mut reads = Reads::default();
        if reach != Reach::Nobody {
            endpoints::note_reads(to, reach, &mut reads);
        }
        Self {
            name,
            destination: to.destination.clone(),
            port: to.port.clone(),
            reach,
            order,
            has_reserve,
            topics: reads.into_topics().into_iter().collect(),
            last: Mutex::default(),
        }
    }

    fn add_to(&self, plan: &mut Plan, mesh: &MeshWorld, known: &SharedEndpoints) {
        // The routes of several outbounds may lead to this cluster.
        if plan.endpoints.contains_key(&self.name) {
            return;
        }
        let endpoints = if self.reach == Reach::Nobody {
            self.arranged(&Shared::default())
        } else {
            let Last { made, endpoints, .. } = self.current(mesh, known);
            made.warnings.iter().for_each(|warning| plan.warn(warning.clone()));
            endpoints
        };
        plan.endpoints.insert(self.name.clone(), endpoints);
    }

    fn current(&self, mesh: &MeshWorld, known: &SharedEndpoints) -> Last {
        let last = self.last.lock().clone();
        let last = match last {
            Some(last) if Arc::ptr_eq(&last.as_of, &mesh.as_of) => return last,
            older => older,
        };
        let to = Backend {
            destination: &self.destination,
            port: &self.port,
        };
        // Build outside the lock. Two proxies may build the same value at once, which only wastes a little work.
        let made = known.get(mesh, &to, self.reach);
        let unchanged = last.filter(|last| Arc::ptr_eq(&last.made, &made) && Arc::ptr_eq(&last.drains, &mesh.drains));
        let now = Last {
            as_of: mesh.as_of.clone(),
            endpoints: unchanged.map_or_else(|| self.shifted(&made, &mesh.drains), |last| last.endpoints),
            drains: mesh.drains.clone(),
            made,
        };
        *self.last.lock() = Some(now.clone());
        now
    }

    fn shifted(&self, made: &CachedEndpoints, drains: &Drains) -> Shared<Endpoints> {
        let arranged = self.arranged(&made.endpoints);
        let shifted = endpoints::drain::shift(&arranged, &made.unusable, |zone| drains.percent(zone));
        let shifted = shifted.map_or(arranged, Shared::from);
        let with_reserve = self.has_reserve.then(|| endpoints::reserve::add(&shifted, &made.sick));
        with_reserve.flatten().map_or(shifted, Shared::from)
    }

    fn arranged(&self, endpoints: &Shared<Endpoints>) -> Shared<Endpoints> {
        match &self.order {
            Some(order) => order.arrange(endpoints).into(),
            None => endpoints.clone(),
        }
    }
}

/// A plan with nothing but the endpoints of these clusters, and the warnings about them.
fn endpoints_of(clusters: &[Arc<EdsCluster>], mesh: &MeshWorld, known: &SharedEndpoints) -> Plan {
    let mut plan = Plan::default();
    clusters.iter().for_each(|cluster| cluster.add_to(&mut plan, mesh, known));
    plan
}

/// Adds the endpoints of these clusters, and any warnings about them, to a plan. Also returns those warnings.
pub(crate) fn add_endpoints(
    mesh: &MeshWorld,
    known: &SharedEndpoints,
    clusters: &[Arc<EdsCluster>],
    plan: &mut Plan,
    reads: &mut Reads,
) -> Vec<String> {
    let mut made = endpoints_of(clusters, mesh, known);
    plan.endpoints.append(&mut made.endpoints);
    made.warnings.iter().for_each(|warning| plan.warn(warning.clone()));
    clusters
        .iter()
        .flat_map(|cluster| &cluster.topics)
        .for_each(|topic| reads.add(topic));
    made.warnings
}

/// Adds the endpoints of a sidecar's unshared outbounds to its plan. Returns a handle that can rebuild these endpoints.
pub(super) fn add_own(builder: &mut Builder<'_>) -> Arc<dyn EndpointSource> {
    let clusters: Box<[_]> = std::mem::take(&mut builder.eds_clusters).into();
    let for_all = builder.for_all.clone();
    let warnings = add_endpoints(builder.mesh, &for_all.endpoints, &clusters, &mut builder.plan, &mut builder.reads);
    Arc::new(OwnEndpoints {
        for_all,
        clusters,
        has_labels: builder.plan.has_endpoint_labels,
        warnings,
    })
}

/// Rebuilds the endpoints of the outbounds that a sidecar does not share with other proxies.
struct OwnEndpoints {
    for_all: Arc<MeshCache>,
    clusters: Box<[Arc<EdsCluster>]>,
    has_labels: bool,
    warnings: Vec<String>,
}

impl EndpointSource for OwnEndpoints {
    fn endpoints(&self, mesh: &MeshWorld) -> Option<Resources> {
        let mut plan = endpoints_of(&self.clusters, mesh, &self.for_all.endpoints);
        plan.has_endpoint_labels = self.has_labels;
        (plan.warnings == self.warnings).then(|| encode::endpoints(&plan).collect())
    }
}
