//! Translates a Pod into a Dataplane. This module does no I/O. Source: Kuma,
//! `pkg/plugins/runtime/k8s/controllers/{pod_converter,inbound_converter}.go`.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Pod, Service};
use kube::ResourceExt;
use ursa_model::{
    Kind, Labels, Resource, ResourceKey,
    kind::dataplane::{
        Dataplane, DataplaneGateway, DataplaneInbound, DataplaneNetworking, InboundState, NO_SERVICE_PORT, TransparentProxying,
    },
    kind::mesh::serves_declared_ports,
    kind::mesh_metric::MeshMetric,
    kuma_tags,
    port_protocol::TCP,
    scrapes::{self, AnnotatedScrapes},
    service_labels::{EXCLUDED_PORT, NOT_READY, POD_PHASE, SECOND_ADDRESS, STARTING, TERMINATING, address_value},
};
use ursa_state::StoreView;
use ursa_zone_world::phase::{self, ProxyPhase};

use super::scrapes::PORT as SCRAPED_PORT;
use crate::{
    generated::{self, Translation},
    inject::{self, is_gateway, mesh_of},
    pod_state::{address, addresses, is_ready, redirect_values, serves_while_terminating},
    protocols::PodProtocols,
    reachable,
    services::{Inbounds, declared, is_endpoint, ports, selects, switch::is_other_version, target},
};

/// Ports of the sidecar, to which the Pod's connections are redirected.
const INBOUND: u32 = 15006;
const OUTBOUND: u32 = 15001;
/// Maximum number of a Pod's inbounds that no Service leads to. Each costs memory in its sidecar, and in those of its callers.
const MAX_UNLISTED: usize = 32;

fn state(is_ready: bool) -> InboundState {
    if is_ready { InboundState::Ready } else { InboundState::NotReady }
}

/// Returns an inbound for each port of a Pod that a Service leads to, or may soon lead to. `ending` are the Services that call their
/// terminating Pods. An inbound has one state, so all Services that lead to it must be among them.
pub(super) fn inbounds(pod: &Pod, services: &[&Service], ending: &[&Service], protocols: &PodProtocols<'_>) -> Inbounds {
    let mut inbounds = Inbounds::new();
    let soon = services.iter().filter(|service| is_other_version(service, pod));
    for service in services.iter().filter(|service| selects(service, pod)).chain(soon) {
        for (number, name) in ports(service).filter_map(|port| target(pod, port)) {
            let inbound = inbounds.entry(number).or_insert_with(|| DataplaneInbound {
                port: number.into(),
                name,
                protocol: protocols.get(&number).map_or(TCP, |(protocol, _)| protocol).to_owned(),
                state: state(is_ready(pod)),
                ..DataplaneInbound::default()
            });
            if is_endpoint(service, pod) {
                inbound.state = InboundState::Ready;
            }
        }
    }
    for (number, inbound) in inbounds.iter_mut().filter(|_| serves_while_terminating(pod)) {
        let leads_here = |service: &&&Service| {
            selects(service, pod) && ports(service).filter_map(|port| target(pod, port)).any(|(own, _)| own == *number)
        };
        let count = ending.iter().filter(leads_here).count();
        inbound.state = state(count > 0 && count == services.iter().filter(leads_here).count());
    }
    inbounds
}

/// Whether a port is among the `excluded` ports and ranges, whose connections bypass the sidecar.
fn is_excluded(excluded: &[String], port: u32) -> bool {
    excluded.iter().any(|ports| {
        let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
        first.trim().parse().is_ok_and(|first: u32| first <= port) && last.trim().parse().is_ok_and(|last: u32| port <= last)
    })
}

/// Whether a MeshMetric makes sidecars serve metrics at this port themselves. Pods declare such a port for Prometheus.
fn is_of_mesh_metric(view: &StoreView, mesh: &str, port: u32) -> bool {
    let policies = view
        .list_in(Kind::MeshMetric, mesh)
        .filter_map(|policy| policy.spec::<MeshMetric>().ok());
    let mut backends = policies.flat_map(|policy| policy.default.backends.unwrap_or_default());
    backends.any(|backend| backend.prometheus.is_some_and(|prometheus| prometheus.port == port))
}

/// Returns the `excluded` ports that a Service leads to, or that the Pod declares or excludes by their number.
fn bypassing_ports(pod: &Pod, inbounds: &Inbounds, excluded: &[String]) -> Vec<u32> {
    let bypasses = |port: &u32| is_excluded(excluded, *port);
    let lists = [SCRAPED_PORT, "traffic.kuma.io/exclude-inbound-ports"]
        .into_iter()
        .filter_map(|key| pod.annotations().get(key));
    let named = lists
        .flat_map(|list| list.split(','))
        .filter_map(|port| port.trim().parse::<u32>().ok());
    let unlisted = named.chain(declared(pod).map(|port| port.container_port.unsigned_abs()));
    let listed = inbounds.values().map(|inbound| inbound.port).filter(bypasses);
    listed.chain(unlisted.filter(bypasses).take(MAX_UNLISTED)).collect()
}

/// Adds an inbound for each other port that the Pod declares. Callers reach it only at the Pod's own address. `standby` has the
/// protocols of the ports that a Service may switch to.
fn add_unlisted(
    pod: &Pod,
    excluded: &[String],
    standby: &BTreeMap<u32, &str>,
    scrapes: &AnnotatedScrapes,
    view: &StoreView,
    inbounds: &mut Vec<DataplaneInbound>,
) {
    let annotated = pod
        .annotations()
        .get(SCRAPED_PORT)
        .and_then(|port| port.parse::<std::num::NonZeroU16>().ok());
    let of_scrapes = scrapes.targets.iter().map(|(port, _)| *port);
    let scraped = Vec::from_iter(annotated.map(|port| u32::from(port.get())).into_iter().chain(of_scrapes));
    let all = declared(pod).map(|port| (port.container_port.unsigned_abs(), port.name.clone()));
    let limit = inbounds.len() + MAX_UNLISTED;
    for (port, name) in all.chain(scraped.iter().map(|port| (*port, None))) {
        let is_new = ![INBOUND, OUTBOUND].contains(&port) && inbounds.iter().all(|other| other.port != port);
        if is_new && inbounds.len() < limit && !is_excluded(excluded, port) && !is_of_mesh_metric(view, mesh_of(pod), port) {
            // Two containers may give different ports one name.
            let name = name.filter(|name| inbounds.iter().all(|other| other.name != *name));
            let is_scrapable = |protocol: &&str| *protocol == "http" || !scraped.contains(&port);
            inbounds.push(DataplaneInbound {
                port,
                name: name.unwrap_or_default(),
                protocol: standby.get(&port).copied().filter(is_scrapable).unwrap_or(TCP).to_owned(),
                state: InboundState::Ignored,
                ..DataplaneInbound::default()
            });
        }
    }
}

/// Returns the label [`POD_PHASE`] of a Pod, whose Dataplane is `stored`. A Pod that was ready and has failed since then gets none.
fn pod_phase(pod: &Pod, stored: Option<&Resource>) -> Option<&'static str> {
    if pod.metadata.deletion_timestamp.is_some() {
        return Some(TERMINATING);
    }
    // If a terminating Pod's Dataplane is still stored, this Pod has replaced it under the same name, as in a StatefulSet.
    let was_never_ready = stored.is_none_or(|stored| stored.label(POD_PHASE).is_some());
    (was_never_ready && !is_ready(pod)).then_some(STARTING)
}

/// Builds a Pod's Dataplane, or says why it cannot have one. Returns `None` if the Pod still lacks data, such as its IP address.
pub(super) fn of_pod(
    pod: &Pod,
    inbounds: &Inbounds,
    standby: &BTreeMap<u32, &str>,
    scrapes: &AnnotatedScrapes,
    mut labels: Labels,
    view: &StoreView,
) -> Option<Translation> {
    let address = address(pod)?;
    let key = ResourceKey::new(Kind::Dataplane, mesh_of(pod), &format!("{}.{}", pod.name_any(), pod.namespace()?)).ok()?;
    if let Some(Err(why)) = labels.get(kuma_tags::LABEL).map(|tags| kuma_tags::decode(tags)) {
        return Some(Err((key, generated::Invalid::Tags(why))));
    }
    let stored = view.get(&key);
    let last_valid = || {
        stored?
            .spec::<Dataplane>()
            .ok()?
            .networking
            .transparent_proxying?
            .reachable_backends
    };
    let listed = pod.annotations().get(reachable::ANNOTATION);
    let second = addresses(pod).nth(1).and_then(|second| second.parse().ok());
    labels.extend(second.map(|second| (SECOND_ADDRESS.to_owned(), address_value(second))));
    let mut redirection = TransparentProxying {
        redirect_port_outbound: OUTBOUND,
        ip_family_mode: if address.contains(':') || second.is_some() {
            "DualStack"
        } else {
            "IPv4"
        }
        .to_owned(),
        reachable_backends: listed.and_then(|text| reachable::parse(text).ok().or_else(last_valid)),
        ..TransparentProxying::default()
    };
    let mut networking = DataplaneNetworking {
        address: address.to_owned(),
        gateway: is_gateway(pod).then(DataplaneGateway::default),
        ..DataplaneNetworking::default()
    };
    if !is_gateway(pod) {
        redirection.redirect_port_inbound = INBOUND;
        networking.inbound = inbounds.values().cloned().collect();
        // Add a placeholder if no Service selects the Pod, because a Dataplane needs an inbound to get an identity.
        networking.inbound.extend(inbounds.is_empty().then(|| DataplaneInbound {
            port: NO_SERVICE_PORT,
            protocol: TCP.to_owned(),
            state: state(is_ready(pod)),
            ..DataplaneInbound::default()
        }));
        let excluded = redirect_values(pod, "--exclude-inbound-ports=");
        let bypassed = bypassing_ports(pod, inbounds, &excluded).into_iter();
        labels.extend(bypassed.map(|port| (format!("{EXCLUDED_PORT}{port}"), "true".to_owned())));
        let mesh = ResourceKey::mesh_itself(mesh_of(pod)).ok().and_then(|key| view.get(&key));
        // Kuma's sidecar takes mutual TLS only at the ports of Services.
        if !inject::is_of_kuma(pod) && mesh.is_none_or(|mesh| serves_declared_ports(&mesh.labels)) {
            add_unlisted(pod, &excluded, standby, scrapes, view, &mut networking.inbound);
        }
        if !scrapes.targets.is_empty() {
            labels.extend(scrapes::LABELS.encode(scrapes).into_iter().flatten());
        }
    }
    if !is_ready(pod) && !serves_while_terminating(pod) && networking.inbound.iter().any(DataplaneInbound::is_ready) {
        labels.insert(NOT_READY.to_owned(), "true".to_owned());
    }
    labels.extend(pod_phase(pod, stored.map(AsRef::as_ref)).map(|phase| (POD_PHASE.to_owned(), phase.to_owned())));
    let is_alone = is_gateway(pod) && pod.annotations().contains_key(inject::PROXY_ALONE);
    networking.transparent_proxying = (!is_alone).then_some(redirection);
    let mut translation = generated::put(key, labels, &Dataplane { networking });
    // If the stored Dataplane is draining, keep it in that phase. Only the control plane sets the phase, so it cannot be derived from the Pod.
    if let (Ok(put), Some(stored)) = (
        &mut translation,
        stored.filter(|stored| ProxyPhase::of(stored) == ProxyPhase::Draining),
    ) {
        put.labels
            .extend(stored.label(phase::LABEL).map(|label| (phase::LABEL.to_owned(), label.to_owned())));
        put.spec = ProxyPhase::Draining.apply(&put.spec, true);
    }
    Some(translation)
}
