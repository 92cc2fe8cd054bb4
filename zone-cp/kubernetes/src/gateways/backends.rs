//! Resolves the backends of a Gateway's routes. A Service with a cluster IP, a selector and sidecars is called through the mesh. A headless Service
//! is called at its endpoints, and so is a Service without a selector whose endpoints name Pods. Any other Service is called at its cluster IP.

use std::collections::{BTreeMap, BTreeSet};

use kube::{ResourceExt, api::DynamicObject};
use serde_json::{Value, json};
use ursa_model::{
    hash::hashed,
    kind::mesh_gateway::{Endpoint, GatewayBackend},
    name::check_stored_name,
};

use super::{
    inventory::{Inventory, Type},
    translate::Context,
};
use crate::{
    gateway_api::Reference,
    routes::{ConditionFailure, Referrer, rules::Reader},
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
    fn endpoints(&self, service: &DynamicObject, port: &Value) -> Vec<Endpoint> {
        let key = (service.namespace().unwrap_or_default(), service.name_any());
        let items = |value: &'a Value| value.as_array().into_iter().flatten();
        let port_name = |port: &Value| port["name"].as_str().unwrap_or_default().to_owned();
        let family = service.data["spec"]["ipFamilies"][0].as_str().unwrap_or("IPv4");
        let mut found = BTreeSet::new();
        for slice in self
            .0
            .get(&key)
            .into_iter()
            .flatten()
            .filter(|slice| slice.data["addressType"] == family)
        {
            let same = items(&slice.data["ports"]).find(|other| port_name(other) == port_name(port));
            let Some(port) = same.and_then(|same| u32::try_from(same["port"].as_u64()?).ok()) else {
                continue;
            };
            let ready = items(&slice.data["endpoints"]).filter(|endpoint| endpoint["conditions"]["ready"] != false);
            found.extend(ready.filter_map(|endpoint| {
                Some(Endpoint {
                    address: endpoint["addresses"][0].as_str()?.to_owned(),
                    port,
                    dataplane: dataplane_of(&endpoint["targetRef"], &key.0).unwrap_or_default(),
                })
            }));
        }
        found.into_iter().collect()
    }
}

/// Returns the Dataplane name for the Pod that an endpoint refers to. Returns `None` unless the Pod is in the Service's namespace. Without
/// that check, anyone who may write an EndpointSlice could use the gateway's identity in other namespaces, without a ReferenceGrant
/// (CVE-2021-25740).
fn dataplane_of(target: &Value, namespace: &str) -> Option<String> {
    let is_own_pod = target["kind"] == "Pod" && target["namespace"].as_str().is_none_or(|other| other == namespace);
    let name = format!("{}.{namespace}", target["name"].as_str().filter(|_| is_own_pod)?);
    check_stored_name(&name).is_ok().then_some(name)
}

/// Whether a backend is valid in a MeshGateway. One invalid backend would block every change of its Gateway.
fn is_valid(backend: &GatewayBackend) -> bool {
    let proxies = json!({"kind": "Dataplane", "labels": {ursa_model::labels::WORKLOAD: "gateway"}});
    let spec = json!({"targetRef": proxies, "backends": [backend]});
    ursa_model::Kind::MeshGateway.written(&spec).is_ok()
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
    pub(super) fn find(&mut self, named: &Reference) -> Result<Value, ConditionFailure> {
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

    fn directly(&mut self, namespace: &str, named: &Reference) -> Result<Value, &'static str> {
        let service = self
            .context
            .inventory
            .get(Type::Service, namespace, &named.name)
            .ok_or("does not exist")?;
        let spec = &service.data["spec"];
        let number = named.port.ok_or("needs a port in the backendRef")?;
        let mut ports = spec["ports"].as_array().into_iter().flatten();
        let port = ports.find(|port| port["port"] == number && port["protocol"].as_str().unwrap_or("TCP") == "TCP");
        let port = port.ok_or("has no such TCP port")?;
        let listed = self.context.slices.endpoints(service, port);
        let has_selector = spec["selector"].as_object().is_some_and(|selector| !selector.is_empty());
        let endpoints = match spec["clusterIP"].as_str().unwrap_or_default() {
            // Reject an ExternalName Service. It could point into any namespace, or at the proxy itself (CVE-2021-25740).
            "" => return Err("is of type ExternalName, which is not supported"),
            "None" => listed,
            _ if !has_selector && listed.iter().any(|endpoint| !endpoint.dataplane.is_empty()) => listed,
            address => vec![Endpoint {
                address: address.to_owned(),
                port: number,
                dataplane: String::new(),
            }],
        };
        let protocol = port["appProtocol"].as_str().unwrap_or_default().to_ascii_lowercase();
        let http2 = self.route.kind == Type::GrpcRoute.kind() || matches!(protocol.as_str(), "kubernetes.io/h2c" | "http2" | "grpc");
        let name = hashed("", &named.name, &[&format!("/{namespace}/{number}/{http2}")]);
        let reference = json!({"kind": "GatewayBackend", "sectionName": name});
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
