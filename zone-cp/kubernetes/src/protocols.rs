//! Decides the protocol of each port of a Pod, from the Services in front of it. This module does no I/O.
//!
//! A sidecar has one protocol for a port, but several Services may lead to that port:
//! - A Service that says nothing about the protocol decides nothing. Its callers forward bytes, which a sidecar accepts on an HTTP port too.
//! - If Services declare different protocols, the Service with the oldest `creationTimestamp` decides. Within one second, the order of
//!   [`PROTOCOLS`] decides, which has `tcp` last. So names, the order of lists and restarts do not matter.
//! - If no Service declares one, the names of their ports decide, in a mesh that reads names. Names that disagree leave the port TCP.

use std::{borrow::Cow, collections::BTreeMap};

use k8s_openapi::api::core::v1::{Pod, Service};
use kube::ResourceExt;
use ursa_model::{
    Labels, ResourceKey,
    kind::{mesh::reads_port_names, mesh_service::PROTOCOLS},
    port_protocol::{PortProtocolDeclaration, TCP},
};
use ursa_state::StoreView;

use super::{
    inject::{is_gateway, is_of_kuma, mesh_of},
    services::{declared_protocol, ports, protocol_by_name, protocol_fields, selects, switch::is_other_version, target},
};

/// The protocol of each port of one Pod for which a Service gives one, with that Service.
pub(super) type PodProtocols<'a> = BTreeMap<u16, (&'static str, &'a Service)>;

/// A port of a Service that stays TCP, although nothing says that it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct UndeclaredPort {
    pub(super) mesh: String,
    pub(super) proposal: PortProtocolDeclaration,
}

fn labels_of_mesh<'a>(view: &'a StoreView, mesh: &str) -> Option<&'a Labels> {
    Some(&view.get(&ResourceKey::mesh_itself(mesh).ok()?)?.labels)
}

/// Whether the names of ports decide for a Pod. Kuma's sidecar does not read them.
pub(super) fn reads_names(view: &StoreView, pod: &Pod) -> bool {
    labels_of_mesh(view, mesh_of(pod)).is_some_and(reads_port_names) && !is_of_kuma(pod)
}

/// Decides the protocols of a Pod's ports. The Services that select the Pod now come before those that may select it later.
pub(super) fn of_pod<'a>(pod: &Pod, services: &[&'a Service], reads_names: bool) -> PodProtocols<'a> {
    let mut candidates = Vec::new();
    for service in services.iter().copied() {
        let is_later = !selects(service, pod);
        if is_later && !is_other_version(service, pod) {
            continue;
        }
        for port in ports(service) {
            let declared = declared_protocol(service, port);
            let protocol = declared.or_else(|| reads_names.then(|| protocol_by_name(service, port))?);
            if let Some(((number, _), protocol)) = target(pod, port).zip(protocol) {
                let rank = PROTOCOLS.iter().position(|known| *known == protocol);
                let order = (declared.is_none(), is_later, service.creation_timestamp().map(|time| time.0), rank);
                candidates.push((order, number, protocol, service));
            }
        }
    }
    candidates.sort_by_key(|(order, ..)| *order);
    let mut decided = BTreeMap::new();
    for ((is_by_name, is_later, ..), number, protocol, service) in candidates {
        let (class, choice) = decided.entry(number).or_insert(((is_by_name, is_later), (protocol, service)));
        if is_by_name && *class == (is_by_name, is_later) && choice.0 != protocol {
            choice.0 = TCP;
        }
    }
    decided.into_iter().map(|(number, (_, choice))| (number, choice)).collect()
}

/// Returns a warning for each port of a Service whose protocol is overruled at one of the `pods`. If such a Pod's port is TCP, it also
/// makes the Service's port TCP. Otherwise callers would send HTTP/2, which that Pod's sidecar passes to the application as it is.
pub(super) fn settle(service: &mut Cow<'_, Service>, pods: &[(&Pod, PodProtocols<'_>)]) -> Vec<String> {
    let mut overruled = BTreeMap::new();
    for (pod, decided) in pods.iter().filter(|(pod, _)| selects(service, pod) && !is_gateway(pod)) {
        for port in ports(service) {
            let Some(own) = declared_protocol(service, port) else { continue };
            let other = target(pod, port).and_then(|(number, _)| decided.get(&number));
            if let Some((protocol, decider)) = other.filter(|(protocol, _)| *protocol != own) {
                let warning = format!(
                    "protocol {own} of port {} is refused, because Service {} names {protocol} for the same port of the Pods: name one \
                     protocol in both",
                    port.port,
                    decider.name_any()
                );
                overruled.insert((port.port, *protocol), warning);
            }
        }
    }
    for (number, _) in overruled.keys().filter(|(_, protocol)| *protocol == TCP) {
        set_protocol(service, *number, TCP);
    }
    overruled.into_values().collect()
}

fn set_protocol(service: &mut Cow<'_, Service>, number: i32, protocol: &str) {
    let all = service.to_mut().spec.iter_mut().flat_map(|spec| spec.ports.iter_mut().flatten());
    all.filter(|port| port.port == number)
        .for_each(|port| port.app_protocol = Some(protocol.to_owned()));
}

/// Gives a Service's ports the protocols of their names, if its mesh reads names and all its `pods` have that protocol. Returns the ports
/// that stay TCP, although no Service, name or well-known number says that they are.
pub(super) fn apply_names(
    service: &mut Cow<'_, Service>,
    pods: &[(&Pod, PodProtocols<'_>)],
    view: &StoreView,
    mesh: &str,
) -> Vec<UndeclaredPort> {
    let labels = labels_of_mesh(view, mesh);
    let behind = Vec::from_iter(pods.iter().filter(|(pod, _)| selects(service, pod) && !is_gateway(pod)));
    let (mut named, mut undeclared) = (Vec::new(), Vec::new());
    for port in ports(service).filter(|port| declared_protocol(service, port).is_none()) {
        let of_pod = |(pod, decided): &&(&Pod, PodProtocols<'_>)| Some(decided.get(&target(pod, port)?.0).map(|(protocol, _)| *protocol));
        let of_pods = Vec::from_iter(behind.iter().filter_map(of_pod));
        match protocol_by_name(service, port) {
            Some(TCP) => {}
            _ if of_pods.contains(&Some(TCP)) => {}
            Some(own) if labels.is_some_and(reads_port_names) && of_pods.iter().all(|other| *other == Some(own)) => {
                named.push((port.port, own));
            }
            _ => undeclared.push(UndeclaredPort {
                mesh: mesh.to_owned(),
                proposal: PortProtocolDeclaration {
                    service: service.name_any(),
                    port: port.port.unsigned_abs(),
                    protocol: of_pods
                        .iter()
                        .find_map(|known| *known)
                        .unwrap_or(protocol_fields(service, port).proposal()),
                },
            }),
        }
    }
    for (number, protocol) in named {
        set_protocol(service, number, protocol);
    }
    undeclared
}
