//! Resolves the backends of a Gateway's routes. A Service with a cluster IP, a selector and sidecars is called through the mesh. A headless Service
//! is called at its endpoints, and so is a Service without a selector whose endpoints name Pods. Any other Service is called at its cluster IP.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::{
    core::v1::{ObjectReference, ServicePort, ServiceSpec},
    discovery::v1::EndpointSlice,
};
use kube::{ResourceExt, api::DynamicObject};
use serde::Deserialize;
use serde_json::json;
use ursa_model::{
    hash::hashed,
    kind::{
        common::TargetKind,
        mesh_gateway::{GatewayBackend, GatewayEndpoint, MeshGateway},
        mesh_http_route::BackendRef,
    },
    name::check_stored_name,
};

use super::{
    inventory::{Inventory, Type},
    translate::Context,
};
use crate::{
    gateway_api::{self, Reference},
    routes::{
        ConditionFailure, Referrer,
        rules::{Reader, backend, target},
    },
};

/// The label that names the Service of an EndpointSlice.
const SERVICE_NAME: &str = "kubernetes.io/service-name";
const MULTI_ZONE: &str = "MeshMultiZoneService";

/// EndpointSlices by the namespace and name of their Service.
pub(super) struct Slices<'a>(BTreeMap<(String, String), Vec<&'a DynamicObject>>);

impl<'a> Slices<'a> {
    pub(super) fn of(inventory: &'a Inventory) -> Self {
        let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for slice in inventory.all(Type::EndpointSlice) {
            if let Some(service) = slice.namespace().zip(slice.labels().get(SERVICE_NAME).cloned()) {
                all.entry(service).or_default().push(slice);
            }
        }
        Self(all)
    }

    /// The ready endpoints of a Service's port, in the Service's first IP family.
    fn endpoints(&self, key: &(String, String), service: &ServiceSpec, port: &ServicePort) -> Vec<GatewayEndpoint> {
        let family = service.ip_families.iter().flatten().next().map_or("IPv4", String::as_str);
        let slices = self.0.get(key).into_iter().flatten();
        let slices = slices.filter_map(|slice| EndpointSlice::deserialize(&slice.data).ok());
        let mut found = BTreeSet::new();
        for slice in slices.filter(|slice| slice.address_type == family) {
            let mut ports = slice.ports.iter().flatten();
            let same = ports.find(|other| other.name.as_deref().unwrap_or_default() == port.name.as_deref().unwrap_or_default());
            let Some(port) = same.and_then(|same| u32::try_from(same.port?).ok()) else {
                continue;
            };
            found.extend(slice.endpoints.iter().filter_map(|endpoint| {
                let is_ready = endpoint.conditions.as_ref().and_then(|conditions| conditions.ready) != Some(false);
                let dataplane = endpoint.target_ref.as_ref().and_then(|target| dataplane_of(target, &key.0));
                Some(GatewayEndpoint {
                    address: endpoint.addresses.first().filter(|_| is_ready)?.clone(),
                    port,
                    dataplane: dataplane.unwrap_or_default(),
                })
            }));
        }
        found.into_iter().collect()
    }
}

/// Returns the Dataplane name for the Pod that an endpoint refers to. Returns `None` unless the Pod is in the Service's namespace. Without
/// that check, anyone who may write an EndpointSlice could use the gateway's identity in other namespaces, without a ReferenceGrant
/// (CVE-2021-25740).
fn dataplane_of(target: &ObjectReference, namespace: &str) -> Option<String> {
    let is_own_pod = target.kind.as_deref() == Some("Pod") && target.namespace.as_ref().is_none_or(|other| other == namespace);
    let name = format!("{}.{namespace}", target.name.as_ref().filter(|_| is_own_pod)?);
    check_stored_name(&name).is_ok().then_some(name)
}

/// Whether a backend is valid in a MeshGateway. One invalid backend would block every change of its Gateway.
fn is_valid(backend: &GatewayBackend) -> bool {
    let spec = MeshGateway {
        target_ref: target(TargetKind::Dataplane, &[(ursa_model::labels::WORKLOAD, "gateway")]),
        backends: vec![backend.clone()],
        listeners: Vec::new(),
        client_address: None,
        all_addresses: false,
        http: None,
    };
    ursa_model::Kind::MeshGateway.written(&json!(spec)).is_ok()
}

/// Finds the backends of one route.
pub(super) struct Backends<'a> {
    pub(super) context: &'a Context<'a>,
    pub(super) route: Referrer<'a>,
    /// The Gateway's mesh.
    pub(super) mesh: &'a str,
    /// The backends that the gateway calls directly, by name.
    pub(super) direct: BTreeMap<String, GatewayBackend>,
}

impl Backends<'_> {
    /// Resolves a reference into a backend of a MeshHTTPRoute or MeshTCPRoute.
    pub(super) fn find(&mut self, named: &Reference) -> Result<BackendRef, ConditionFailure> {
        if named.is(crate::routes::KUMA, MULTI_ZONE) {
            return self.context.services.multi_zone(named, Some(self.mesh));
        }
        let (route, services) = (self.route, &self.context.services);
        let namespace = named.namespace.as_deref().unwrap_or(route.namespace);
        let not_found = |why: &str| ConditionFailure("BackendNotFound", format!("Service {namespace}/{} {why}", named.name));
        let in_mesh = Reader { route, services }.backend(named);
        match (in_mesh, services.mesh_of(namespace, named)) {
            (Ok(_), Some(mesh)) if mesh != self.mesh => {
                Err(not_found(&format!("is in mesh {mesh}, and the Gateway in mesh {}", self.mesh)))
            }
            (Err(ConditionFailure("BackendNotFound", _)), None) if named.is_service() => self.directly(namespace, named).map_err(not_found),
            (found, _) => found,
        }
    }

    fn directly(&mut self, namespace: &str, named: &Reference) -> Result<BackendRef, &'static str> {
        let service = self
            .context
            .inventory
            .get(Type::Service, namespace, &named.name)
            .ok_or("does not exist")?;
        let spec: ServiceSpec = gateway_api::spec(service);
        let number = named.port.ok_or("needs a port in the backendRef")?;
        let mut ports = spec.ports.iter().flatten();
        let port = ports.find(|port| u32::try_from(port.port) == Ok(number) && port.protocol.as_deref().unwrap_or("TCP") == "TCP");
        let port = port.ok_or("has no such TCP port")?;
        let listed = self.context.slices.endpoints(&(namespace.into(), named.name.clone()), &spec, port);
        let has_selector = spec.selector.as_ref().is_some_and(|selector| !selector.is_empty());
        let endpoints = match spec.cluster_ip.as_deref().unwrap_or_default() {
            // Reject an ExternalName Service. It could point into any namespace, or at the proxy itself (CVE-2021-25740).
            "" => return Err("is of type ExternalName, which is not supported"),
            "None" => listed,
            _ if !has_selector && listed.iter().any(|endpoint| !endpoint.dataplane.is_empty()) => listed,
            address => vec![GatewayEndpoint {
                address: address.to_owned(),
                port: number,
                dataplane: String::new(),
            }],
        };
        let protocol = port.app_protocol.as_deref().unwrap_or_default().to_ascii_lowercase();
        let http2 = self.route.kind == Type::GrpcRoute.kind() || matches!(protocol.as_str(), "kubernetes.io/h2c" | "http2" | "grpc");
        let name = hashed("", &named.name, &[&format!("/{namespace}/{number}/{http2}")]);
        let reference = BackendRef {
            section_name: Some(name.clone()),
            ..backend(TargetKind::GatewayBackend, None)
        };
        if !self.direct.contains_key(&name) {
            let backend = GatewayBackend { name, http2, endpoints };
            if !is_valid(&backend) {
                return Err("has too many endpoints, or one with an invalid server address");
            }
            self.direct.insert(backend.name.clone(), backend);
        }
        Ok(reference)
    }
}
