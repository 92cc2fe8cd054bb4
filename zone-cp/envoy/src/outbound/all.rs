//! Caches the outbounds to all destinations of a mesh. Proxies that may call every service share
//! them if they have the same policies and identity. Each shared set is built, encoded and compared
//! with its previous version only once. Invariant: the cached outbounds equal those that would be
//! built for the proxy alone.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock, Weak},
};

use parking_lot::Mutex;
use ursa_model::{Kind, Labels};
use ursa_policy::{OutboundResourceRules, callable};
use ursa_zone_world::world::MeshSnapshot;

use super::{
    MeshCache, SharedProxyConfig,
    eds::{EdsCluster, add_endpoints},
    virtual_ips::{listen, yields},
};
use crate::{
    Builder, ConfigDependencies,
    encode::{self, EncodingCache},
    plan::{ProxyConfigPlan, listener::ConnectionSource},
    policy::{load_balancing::locality, trace::Tracer},
    snapshot::{ProxyEndpointBuilder, ProxySnapshot, SharedXdsResources, XdsResourceFallbacks, XdsResourceSet, XdsType},
    tls::Security,
};

/// Maximum number of cached sets of outbounds. If proxies have more combinations of policies than this, the other sets are rebuilt each
/// time.
pub(super) const KEPT: usize = 16;

/// The cached sets of outbounds of one mesh, most recently used last.
#[derive(Debug, Default)]
pub(crate) struct SharedOutbounds(Mutex<Vec<Arc<Outbounds>>>);

/// A set of outbounds to all destinations, shared by proxies with the same policies and identity.
#[derive(Debug)]
pub(crate) struct Outbounds {
    basis: Basis,
    /// The value of the mesh's `as_of` marker when the endpoints were built. If the mesh now has a different pointer, the endpoints may be
    /// out of date.
    as_of: Arc<()>,
    /// The listeners, clusters and routes. They are reused when only endpoints change.
    fixed: Arc<Part>,
    endpoints: Arc<EndpointsPart>,
    /// The parts of the mesh that the outbounds depend on.
    reads: ConfigDependencies,
}

/// The inputs from which the listeners, clusters and routes of a set of outbounds were built.
#[derive(Clone, Debug)]
struct Basis {
    caller: Caller,
    tracer: Option<Tracer>,
    counts_outcomes: bool,
    has_call_log: bool,
    window: Option<u32>,
    has_peer_defaults: bool,
    has_endpoint_labels: bool,
    has_ipv6: bool,
    /// The value of the mesh's `surroundings_as_of` marker, compared by pointer. It changes with everything in the mesh except policies and
    /// this zone's proxies.
    surroundings: Arc<()>,
}

/// The properties of a proxy that its outbound clusters and routes depend on.
#[derive(Clone, Debug)]
pub(super) struct Caller {
    rules: BTreeMap<Kind, Arc<OutboundResourceRules>>,
    security: Security,
    lacks_route_filters: bool,
    has_module: bool,
    /// The proxy's labels that load balancing compares with the labels of endpoints.
    compared: Labels,
}

/// The endpoints of a shared set of outbounds, encoded once.
#[derive(Debug)]
struct EndpointsPart {
    plan: ProxyConfigPlan,
    encoded: Arc<SharedXdsResources>,
}

/// Rebuilds the endpoints of a shared set of outbounds.
struct CommonEndpoints {
    for_all: Arc<MeshCache>,
    /// Identifies the shared set of outbounds. The reference is weak, so that the set is freed when [`SharedOutbounds`] drops it.
    fixed: Weak<Part>,
    warnings: Vec<String>,
}

/// The listeners, clusters and routes of a shared set of outbounds, encoded once.
#[derive(Debug, Default)]
struct Part {
    plan: ProxyConfigPlan,
    encoded: OnceLock<BTreeMap<XdsType, Arc<SharedXdsResources>>>,
    fallbacks: OnceLock<XdsResourceFallbacks>,
    /// The clusters that get their endpoints over EDS.
    eds_clusters: Vec<Arc<EdsCluster>>,
    reads: ConfigDependencies,
}

impl Caller {
    pub(super) fn of(builder: &Builder<'_>) -> Self {
        Self {
            rules: builder.matched.outbound.clone(),
            security: builder.security.clone(),
            lacks_route_filters: builder.lacks_route_filters,
            has_module: builder.has_module,
            compared: locality::compared(builder.matched, builder.destinations, &builder.dataplane.resource),
        }
    }

    pub(super) fn same(&self, other: &Self) -> bool {
        let same_rules = |(a, b): (&Arc<OutboundResourceRules>, &Arc<OutboundResourceRules>)| Arc::ptr_eq(a, b) || a == b;
        self.security == other.security
            && (self.lacks_route_filters, self.has_module) == (other.lacks_route_filters, other.has_module)
            && self.compared == other.compared
            && self.rules.len() == other.rules.len()
            && self.rules.values().zip(other.rules.values()).all(same_rules)
    }
}

impl Basis {
    fn of(builder: &Builder<'_>) -> Self {
        Self {
            caller: Caller::of(builder),
            tracer: builder.tracer.clone(),
            counts_outcomes: builder.counts_outcomes,
            has_call_log: builder.has_call_log,
            window: builder.capacity.map(crate::capacity::listener_window),
            has_peer_defaults: builder.has_peer_defaults,
            has_endpoint_labels: builder.matched.reads_endpoint_labels,
            has_ipv6: builder.redirected.ipv6,
            surroundings: builder.mesh.surroundings_as_of.clone(),
        }
    }

    fn same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.surroundings, &other.surroundings)
            && (&self.tracer, self.counts_outcomes, self.has_call_log, self.window)
                == (&other.tracer, other.counts_outcomes, other.has_call_log, other.window)
            && self.has_endpoint_labels == other.has_endpoint_labels
            && self.has_peer_defaults == other.has_peer_defaults
            && self.has_ipv6 == other.has_ipv6
            && self.caller.same(&other.caller)
    }
}

impl Outbounds {
    /// Returns the encoded resources by type, and encodes them on first use.
    pub(crate) fn encoded(&self, cache: &EncodingCache) -> impl Iterator<Item = (XdsType, &Arc<SharedXdsResources>)> {
        let fixed = self.fixed.encoded.get_or_init(|| {
            let resources = cache.resources(&self.fixed.plan).into_iter();
            resources.map(|(kind, resources)| (kind, Arc::new(resources.into()))).collect()
        });
        let fixed = fixed.iter().map(|(kind, resources)| (*kind, resources));
        fixed.chain([(XdsType::Endpoint, &self.endpoints.encoded)])
    }

    /// Returns a handle that rebuilds the endpoints of these outbounds.
    pub(super) fn endpoint_source(&self, for_all: &Arc<MeshCache>) -> Arc<dyn ProxyEndpointBuilder> {
        Arc::new(CommonEndpoints {
            for_all: for_all.clone(),
            fixed: Arc::downgrade(&self.fixed),
            warnings: self.endpoints.plan.warnings.clone(),
        })
    }

    /// Returns copies of the listeners without access logs. A copy is sent if an Envoy rejects the original listener.
    pub(crate) fn fallbacks(&self, cache: &EncodingCache) -> &XdsResourceFallbacks {
        self.fixed.fallbacks.get_or_init(|| cache.without_logs(&self.fixed.plan))
    }

    pub(super) fn reads(&self) -> &ConfigDependencies {
        &self.reads
    }

    pub(crate) fn warnings(&self) -> impl Iterator<Item = &String> {
        self.parts().flat_map(|plan| &plan.warnings)
    }

    pub(super) fn parts(&self) -> impl Iterator<Item = &ProxyConfigPlan> {
        [&self.fixed.plan, &self.endpoints.plan].into_iter()
    }
}

impl ProxyEndpointBuilder for CommonEndpoints {
    fn update(&self, mesh: &MeshSnapshot, snapshot: &mut ProxySnapshot) -> Option<()> {
        let known = self.for_all.outbounds.find(|known| {
            Arc::as_ptr(&known.fixed) == self.fixed.as_ptr() && Arc::ptr_eq(&known.basis.surroundings, &mesh.surroundings_as_of)
        })?;
        let endpoints = &up_to_date(known, mesh, &self.for_all).endpoints;
        snapshot
            .resources
            .insert(XdsType::Endpoint, XdsResourceSet::new(BTreeMap::new(), endpoints.encoded.clone()));
        (endpoints.plan.warnings == self.warnings).then_some(())
    }
}

impl SharedOutbounds {
    /// Finds a cached set, and marks it as recently used.
    fn find(&self, is_wanted: impl Fn(&Outbounds) -> bool) -> Option<Arc<Outbounds>> {
        let mut kept = self.0.lock();
        let at = kept.iter().rposition(|known| is_wanted(known))?;
        let known = kept.remove(at);
        kept.push(known.clone());
        Some(known)
    }

    /// Caches a set, and removes any cached set with the same inputs.
    fn keep(&self, made: Outbounds) -> Arc<Outbounds> {
        let (made, mut kept) = (Arc::new(made), self.0.lock());
        // Sets that were built from an earlier state of the mesh are no longer useful.
        kept.retain(|known| Arc::ptr_eq(&known.basis.surroundings, &made.basis.surroundings) && !known.basis.same(&made.basis));
        kept.push(made.clone());
        if kept.len() > KEPT {
            kept.remove(0);
        }
        made
    }
}

/// Returns the outbounds to all destinations, for a proxy whose application may call all of them.
pub(super) fn of(builder: &Builder<'_>) -> Arc<Outbounds> {
    let (mesh, for_all, basis) = (builder.mesh, builder.for_all, Basis::of(builder));
    match for_all.outbounds.find(|known| known.basis.same(&basis)) {
        Some(known) => up_to_date(known, mesh, for_all),
        // Build outside the lock. Two proxies may build the same value at once, which only wastes a little work.
        None => with_endpoints(basis, Arc::new(make(builder)), None, mesh, for_all),
    }
}

/// Returns the set with the current endpoints of this mesh.
fn up_to_date(known: Arc<Outbounds>, mesh: &MeshSnapshot, for_all: &MeshCache) -> Arc<Outbounds> {
    if Arc::ptr_eq(&known.as_of, &mesh.as_of) {
        return known;
    }
    with_endpoints(known.basis.clone(), known.fixed.clone(), Some(&known.endpoints), mesh, for_all)
}

/// Builds the endpoints for a set of outbounds, and caches the complete set. `before` has the set's previous endpoints, if any.
fn with_endpoints(
    basis: Basis,
    fixed: Arc<Part>,
    before: Option<&Arc<EndpointsPart>>,
    mesh: &MeshSnapshot,
    for_all: &MeshCache,
) -> Arc<Outbounds> {
    let (mut plan, mut reads) = (ProxyConfigPlan::default(), fixed.reads.clone());
    plan.has_endpoint_labels = basis.has_endpoint_labels;
    add_endpoints(mesh, &for_all.endpoints, &fixed.eds_clusters, &mut plan, &mut reads);
    let endpoints = before.filter(|before| before.plan == plan).cloned().unwrap_or_else(|| {
        let encoded = Arc::new(encode::endpoints(&plan).collect::<BTreeMap<_, _>>().into());
        Arc::new(EndpointsPart { plan, encoded })
    });
    for_all.outbounds.keep(Outbounds {
        basis,
        as_of: mesh.as_of.clone(),
        fixed,
        endpoints,
        reads,
    })
}

fn make(proxy: &Builder<'_>) -> Part {
    let mut reads = ConfigDependencies::default();
    reads.everything();
    let mut builder = Builder {
        plan: ProxyConfigPlan::default(),
        used: BTreeMap::new(),
        eds_clusters: Vec::new(),
        security: proxy.security.clone(),
        tracer: proxy.tracer.clone(),
        reads,
        followed: Default::default(),
        ports: None,
        shared: SharedProxyConfig::default(),
        system_ca: None,
        files: None,
        ..*proxy
    };
    for (kri, backend) in callable(builder.dataplane, builder.destinations) {
        listen(&mut builder, &kri, &backend, ConnectionSource::HandedOver, |ip| {
            !yields(proxy.mesh, ip, &backend)
        });
    }
    if let Some(tracer) = &builder.tracer {
        tracer.trace(&mut builder.plan);
    }
    crate::module::add(&mut builder);
    Part {
        plan: builder.plan,
        eds_clusters: builder.eds_clusters,
        reads: builder.reads,
        ..Part::default()
    }
}
