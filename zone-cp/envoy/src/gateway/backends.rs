//! Builds the clusters of a gateway. Mesh services get the same clusters as in a sidecar. The
//! MeshGateway's own backends are called directly.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde_json::Value;
use ursa_model::{
    Kind, Kri, Resource, ResourceKey,
    kind::{
        common::TargetKind,
        external_auth::{AuthProtocol, ExternalAuth},
        mesh_external_service::{ExternalEndpoint, ExternalServiceMatch, MeshExternalService},
        mesh_gateway::{self, GatewayBackend, MeshGateway},
        mesh_http_route::{BackendRef, UNRESOLVED},
    },
    labels,
};
use ursa_policy::{DestinationIndex, DestinationPort, ParsedResource, ServiceDestination, UnresolvedAuthService, resolve_backend};
use ursa_zone_world::changes::ConfigDependencyKey;

use crate::{
    Builder, CONNECT_TIMEOUT,
    guard::authorization,
    names, outbound, outside,
    plan::{
        ClusterPlan,
        cluster::{ClusterDiscovery, HttpVersion, UpstreamHttp, UpstreamTls},
        listener::{ConnectionHandler, FilterChain, TcpProxy},
        protocol::HttpProtocol,
    },
    policy,
    tls::{self, Upstream},
};

pub(super) struct Backends<'a> {
    gateway: Kri,
    own: BTreeMap<&'a str, &'a GatewayBackend>,
    /// The backends that are defined in the MeshGateway itself and whose cluster has been built. Policies treat them as external services.
    built: BTreeMap<Kri, ServiceDestination>,
}

impl<'a> Backends<'a> {
    pub(super) fn of(gateway: &'a ParsedResource<MeshGateway>) -> Self {
        Self {
            gateway: gateway.kri(),
            own: gateway
                .spec
                .backends
                .iter()
                .map(|backend| (backend.name.as_str(), backend))
                .collect(),
            built: BTreeMap::new(),
        }
    }

    /// Adds the cluster of a backend to the plan, and returns its name. Returns `None` if the backend does not exist.
    pub(super) fn cluster(&mut self, builder: &mut Builder<'_>, backend: &BackendRef, route: &Kri) -> Option<Kri> {
        let label = |name: &str| backend.labels.as_ref()?.get(name).map(String::as_str);
        if label(UNRESOLVED).is_some() {
            return None;
        }
        if backend.kind == TargetKind::GatewayBackend {
            let name = backend.section_name.as_deref().unwrap_or_default();
            let found = self.own_cluster(builder, name);
            if found.is_none() {
                builder.plan.warn(format!(
                    "route {} names the backend {name}, which its MeshGateway does not have",
                    route.name
                ));
            }
            return found;
        }
        builder.reads.record_lookup(label(labels::DISPLAY_NAME));
        let found = resolve_backend(backend, &route.namespace, builder.destinations)?;
        outbound::build_cluster(builder, &found);
        let kri = found.kri();
        // If the backend's port is declared as TCP, call it with HTTP/1. The backend's sidecar then only forwards bytes, so the application
        // gets exactly the protocol that the gateway sends.
        if !found.port.is_http_like()
            && let Some(http) = builder
                .plan
                .clusters
                .get_mut(&kri.to_string())
                .and_then(|cluster| cluster.http.as_mut())
        {
            (http.version, http.pings) = (HttpVersion::Http1, None);
        }
        Some(kri)
    }

    /// Puts the cluster of a route's authorization service into the plan, and returns its name.
    pub(super) fn authorization_cluster(
        &mut self,
        builder: &mut Builder<'_>,
        auth: &ExternalAuth,
        route: &Kri,
    ) -> Result<String, UnresolvedAuthService> {
        if auth.backend_ref.kind != TargetKind::GatewayBackend {
            return authorization::connect(builder, auth, route);
        }
        let kri = self.cluster(builder, &auth.backend_ref, route);
        let found = kri.and_then(|kri| Some((builder.plan.clusters.get(&kri.to_string())?.clone(), kri)));
        let (mut cluster, kri) = found.ok_or(UnresolvedAuthService::Missing)?;
        if auth.protocol == AuthProtocol::Http {
            return Ok(kri.to_string());
        }
        // gRPC needs HTTP/2, whatever the backend declares.
        cluster.http = Some(UpstreamHttp::plain(HttpVersion::Http2));
        let name = names::authorization(&kri, false);
        builder.plan.clusters.insert(name.clone(), cluster);
        Ok(name)
    }

    /// Returns the destination of a cluster, which is needed to look up its policies.
    pub(super) fn destination<'s>(&'s self, destinations: &'s DestinationIndex, cluster: &Kri) -> Option<DestinationPort<'s>> {
        match self.built.get(cluster) {
            Some(destination) => only_port(destination),
            None => destinations.port(cluster),
        }
    }

    fn own_cluster(&mut self, builder: &mut Builder<'_>, name: &str) -> Option<Kri> {
        let kri = self.gateway.clone().with_section(name);
        if self.built.contains_key(&kri) {
            return Some(kri);
        }
        let backend = *self.own.get(name)?;
        let (endpoints, tls) = callable(builder, backend);
        let service = Arc::new(as_external(&builder.mesh.mesh, backend.http2, &endpoints)?);
        let destination = DestinationIndex::default().with_external([service.clone()]).iter().next()?.clone();
        let name = kri.to_string();
        let mut way = policy::Inbound {
            protocol: HttpProtocol::parse(&service.spec.matching.protocol),
            chain: FilterChain::new(ConnectionHandler::Tcp(TcpProxy::to(&name))),
            // If the cluster cannot be built, use one without endpoints, so that requests get status 503.
            cluster: outside::cluster(builder, &service, &name)
                .unwrap_or_else(|_| ClusterPlan::new(ClusterDiscovery::Nobody, CONNECT_TIMEOUT)),
            routes: None,
            sni: None,
            access: ursa_policy::access::PortAccess::default(),
            at_gateway: true,
        };
        policy::outside(builder.matched, &only_port(&destination)?, &mut way);
        builder.plan.clusters.insert(name, ClusterPlan { tls, ..way.cluster });
        self.built.insert(kri.clone(), destination);
        Some(kri)
    }
}

/// Returns the endpoints of a backend that the gateway calls, and the TLS settings for those calls. If some endpoints have a sidecar that
/// accepts TLS, the gateway calls only those endpoints.
fn callable<'a>(builder: &mut Builder<'_>, backend: &'a GatewayBackend) -> (Vec<&'a mesh_gateway::GatewayEndpoint>, Option<UpstreamTls>) {
    let (mut secured, mut all_ids) = (Vec::new(), BTreeSet::new());
    for endpoint in backend.endpoints.iter().filter(|endpoint| !endpoint.dataplane.is_empty()) {
        builder
            .reads
            .add(&ConfigDependencyKey::Dataplane(endpoint.dataplane.as_str().into()));
        let dataplane = builder.mesh.dataplanes.get(endpoint.dataplane.as_str());
        let sidecar = dataplane.filter(|found| found.spec.networking.inbound.iter().any(|inbound| inbound.port == endpoint.port));
        let ids = sidecar.map(|sidecar| tls::ids_of(builder.mesh, sidecar)).unwrap_or_default();
        if !ids.is_empty() {
            secured.push(endpoint);
            all_ids.extend(ids);
        }
    }
    let upstream = if secured.is_empty() {
        Upstream::Plain
    } else {
        tls::to_sidecars(&builder.security, all_ids)
    };
    match upstream {
        Upstream::Plain => (backend.endpoints.iter().collect(), None),
        Upstream::Tls(tls) => (secured, Some(tls)),
        Upstream::Closed(reason) => {
            builder
                .plan
                .warn(format!("the backend {} has no endpoints: {reason}", backend.name));
            (Vec::new(), None)
        }
    }
}

fn only_port(destination: &ServiceDestination) -> Option<DestinationPort<'_>> {
    destination.ports().first().map(|port| DestinationPort { destination, port })
}

/// Represents a gateway's backend as a MeshExternalService. No policy can target this service by name, so only mesh-wide policies apply to
/// it.
fn as_external(mesh: &str, http2: bool, endpoints: &[&mesh_gateway::GatewayEndpoint]) -> Option<ParsedResource<MeshExternalService>> {
    let key = ResourceKey::new(Kind::MeshExternalService, mesh, "gateway.backend").ok()?;
    let endpoints = endpoints.iter().map(|endpoint| ExternalEndpoint {
        address: endpoint.address.clone(),
        port: endpoint.port,
        priority: None,
    });
    Some(ParsedResource {
        resource: Arc::new(Resource::unstored(key, BTreeMap::new(), Value::Null)),
        spec: MeshExternalService {
            matching: ExternalServiceMatch {
                protocol: if http2 { "http2" } else { "http" }.into(),
                ..ExternalServiceMatch::default()
            },
            endpoints: endpoints.collect(),
            ..MeshExternalService::default()
        },
    })
}
