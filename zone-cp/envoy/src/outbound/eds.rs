//! Builds the endpoints of clusters. They change far more often than the rest of a configuration, so they can be rebuilt alone.

use std::sync::Arc;

use parking_lot::Mutex;
use ursa_model::kind::mesh_service::MeshServicePort;
use ursa_policy::{DestinationPort, ServiceDestination};
use ursa_zone_world::{changes::ConfigDependencyKey, drains::ZoneDrains, world::MeshSnapshot};

use crate::{
    ConfigDependencies, ProxyConfigPlan,
    endpoints::{self, CachedEndpoints, EncodedEndpointCache, Reach, reserve::ReserveKind},
    plan::{LoadAssignmentPlan, SharedPlanPart},
    policy::load_balancing::locality::Order,
};

/// An EDS cluster and the inputs of its endpoints. Proxies with the same policies share it.
#[derive(Debug)]
pub(crate) struct EdsCluster {
    pub(super) name: String,
    destination: ServiceDestination,
    port: MeshServicePort,
    reach: Reach,
    order: Option<Order>,
    reserve: ReserveKind,
    /// Whether calls move away from drained zones. An ingress passes on the calls that still come.
    follows_drains: bool,
    /// Whether the cluster uses adaptive round robin.
    pub(super) is_adaptive: bool,
    /// The parts of the mesh that the cluster's endpoints depend on.
    pub(super) topics: Vec<ConfigDependencyKey>,
    last: Mutex<Option<Last>>,
}

/// The most recently built endpoints of a cluster.
#[derive(Clone, Debug)]
struct Last {
    /// Identifies the state of the mesh from which the endpoints were built. It is compared to find out whether the mesh has changed since
    /// then.
    as_of: Arc<()>,
    made: Arc<CachedEndpoints>,
    drains: Arc<ZoneDrains>,
    /// The endpoints as Envoy gets them: prioritized by this cluster's locality settings, and adjusted for hosts that are draining.
    endpoints: SharedPlanPart<LoadAssignmentPlan>,
}

impl EdsCluster {
    pub(super) fn new(name: String, to: &DestinationPort<'_>, reach: Reach, order: Option<Order>, reserve: ReserveKind) -> Self {
        let mut reads = ConfigDependencies::default();
        if reach != Reach::Nobody {
            endpoints::note_reads(to, reach, &mut reads);
        }
        Self {
            name,
            destination: to.destination.clone(),
            port: to.port.clone(),
            reach,
            order,
            reserve,
            follows_drains: true,
            is_adaptive: false,
            topics: reads.into_topics().into_iter().collect(),
            last: Mutex::default(),
        }
    }

    /// Returns a cluster of a zone ingress.
    pub(crate) fn of_ingress(name: String, to: &DestinationPort<'_>, reach: Reach, reserve: ReserveKind) -> Arc<Self> {
        Arc::new(Self {
            follows_drains: false,
            ..Self::new(name, to, reach, None, reserve)
        })
    }

    /// Returns the cluster's endpoints, and the warnings about them.
    pub(super) fn endpoints(&self, mesh: &MeshSnapshot, known: &EncodedEndpointCache) -> (SharedPlanPart<LoadAssignmentPlan>, Vec<String>) {
        if self.reach == Reach::Nobody {
            return (self.arranged(&SharedPlanPart::default()), Vec::new());
        }
        let Last { made, endpoints, .. } = self.current(mesh, known);
        (endpoints, made.warnings.clone())
    }

    fn current(&self, mesh: &MeshSnapshot, known: &EncodedEndpointCache) -> Last {
        let last = self.last.lock().clone();
        let last = match last {
            Some(last) if Arc::ptr_eq(&last.as_of, &mesh.as_of) => return last,
            older => older,
        };
        let to = DestinationPort {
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

    fn shifted(&self, made: &CachedEndpoints, drains: &ZoneDrains) -> SharedPlanPart<LoadAssignmentPlan> {
        let arranged = self.arranged(&made.endpoints);
        let shift = || endpoints::drain::shift(&arranged, &made.unusable, |zone| drains.percent(zone));
        let shifted = self.follows_drains.then(shift).flatten();
        let shifted = shifted.map_or(arranged, SharedPlanPart::from);
        let all = endpoints::reserve::add(self.reserve, &shifted, made).map_or(shifted, SharedPlanPart::from);
        if self.is_adaptive {
            endpoints::peers::group(&all).into()
        } else {
            all
        }
    }

    fn arranged(&self, endpoints: &SharedPlanPart<LoadAssignmentPlan>) -> SharedPlanPart<LoadAssignmentPlan> {
        match &self.order {
            Some(order) => order.arrange(endpoints).into(),
            None => endpoints.clone(),
        }
    }
}

/// Adds the endpoints of these clusters, and any warnings about them, to a plan.
pub(super) fn add_endpoints(
    mesh: &MeshSnapshot,
    known: &EncodedEndpointCache,
    clusters: &[Arc<EdsCluster>],
    plan: &mut ProxyConfigPlan,
    reads: &mut ConfigDependencies,
) {
    for cluster in clusters {
        cluster.topics.iter().for_each(|topic| reads.add(topic));
        // The routes of several outbounds may lead to this cluster.
        if !plan.endpoints.contains_key(&cluster.name) {
            let (endpoints, warnings) = cluster.endpoints(mesh, known);
            warnings.into_iter().for_each(|warning| plan.warn(warning));
            plan.endpoints.insert(cluster.name.clone(), endpoints);
        }
    }
}
