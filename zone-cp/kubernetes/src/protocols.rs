//! Decides the protocol of each port of a Pod, from the Services in front of it. This module does no I/O.
//!
//! A sidecar has one protocol for a port, but several Services may lead to that port:
//! - A Service that names no protocol decides nothing. Its callers forward bytes, which a sidecar accepts on an HTTP port too.
//! - If Services name different protocols, the Service with the oldest `creationTimestamp` decides. Within one second, the order of
//!   [`PROTOCOLS`] decides, which has `tcp` last. So names, the order of lists and restarts do not matter.

use std::{borrow::Cow, collections::BTreeMap};

use k8s_openapi::api::core::v1::{Pod, Service};
use kube::ResourceExt;
use ursa_model::kind::mesh_service::PROTOCOLS;

use super::{
    inject::is_gateway,
    services::{TCP, may_switch_to, named_protocol, ports, selects, target},
};

/// The protocol of each port of one Pod for which a Service names one, with that Service.
pub(super) type PodProtocols<'a> = BTreeMap<u16, (&'static str, &'a Service)>;

/// Decides the protocols of a Pod's ports. The Services that select the Pod now come before those that may select it later.
pub(super) fn of_pod<'a>(pod: &Pod, services: &[&'a Service]) -> PodProtocols<'a> {
    let mut named = Vec::new();
    for service in services.iter().copied() {
        let is_later = !selects(service, pod);
        if is_later && !may_switch_to(service, pod) {
            continue;
        }
        for port in ports(service) {
            if let Some(((number, _), protocol)) = target(pod, port).zip(named_protocol(service, port)) {
                let rank = PROTOCOLS.iter().position(|known| *known == protocol);
                let order = (is_later, service.creation_timestamp().map(|time| time.0), rank);
                named.push((order, number, (protocol, service)));
            }
        }
    }
    named.sort_by_key(|(order, ..)| *order);
    let mut decided = PodProtocols::new();
    for (_, number, choice) in named {
        decided.entry(number).or_insert(choice);
    }
    decided
}

/// Returns a warning for each port of a Service whose protocol is overruled at one of the `pods`. If such a Pod's port is TCP, it also
/// makes the Service's port TCP. Otherwise callers would send HTTP/2, which that Pod's sidecar passes to the application as it is.
pub(super) fn settle(service: &mut Cow<'_, Service>, pods: &[(&Pod, PodProtocols<'_>)]) -> Vec<String> {
    let mut overruled = BTreeMap::new();
    for (pod, decided) in pods.iter().filter(|(pod, _)| selects(service, pod) && !is_gateway(pod)) {
        for port in ports(service) {
            let Some(own) = named_protocol(service, port) else { continue };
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
        let all = service.to_mut().spec.iter_mut().flat_map(|spec| spec.ports.iter_mut().flatten());
        all.filter(|port| port.port == *number)
            .for_each(|port| port.app_protocol = Some(TCP.to_owned()));
    }
    overruled.into_values().collect()
}
