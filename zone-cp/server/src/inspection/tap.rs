//! Answers one request of a [`tap`]: chooses the proxies that may call the service, and collects their calls.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    time::Duration,
};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use ursa_model::{Resource, instances};
use ursa_policy::{DestinationPort, ServiceDestination};
use ursa_questions::question::EnvoyRequest;
use ursa_runtime::lease::within;
use ursa_traffic::{
    CallingWorkload,
    edge::OUTSIDE,
    outcome::PASSTHROUGH,
    tap::{self, MAX_CALLS, TapRequest, TappedCall, ZoneTappedCalls},
};
use ursa_zone_world::{proxy::ProxyId, world::MeshSnapshot};

use super::ProxyInspector;
use crate::traffic::served_ports;

/// Maximum number of proxies of a zone that one tap asks.
const MAX_PROXIES: usize = 100;
/// Maximum size of a proxy's answer. Three times [`MAX_CALLS`] with the longest paths take two thirds of it.
const MAX_ANSWER: usize = 1 << 20;

/// The connected proxies of one workload that may call the service.
#[derive(Default)]
struct Workload<'a> {
    /// Whether the workload has called the service in the last hour.
    has_called: bool,
    proxies: Vec<&'a Resource>,
    /// The number of the first `proxies` that are asked.
    asked: usize,
}

/// Shares [`MAX_PROXIES`] evenly among the workloads that have called the service, and the rest among the others.
fn choose<K>(workloads: &mut BTreeMap<K, Workload<'_>>) {
    let mut left = MAX_PROXIES;
    for (has_called, turn) in [true, false]
        .into_iter()
        .flat_map(|first| (0..MAX_PROXIES).map(move |turn| (first, turn)))
    {
        let waiting = workloads
            .values_mut()
            .filter(|one| one.has_called == has_called && one.proxies.len() > turn);
        for workload in waiting.take(left) {
            workload.asked += 1;
            left -= 1;
        }
    }
}

fn destinations<'a>(mesh: &'a MeshSnapshot, request: &TapRequest) -> Vec<&'a ServiceDestination> {
    let names = [
        Some(request.service.as_str()),
        request.service.rsplit_once('.').map(|(name, _)| name),
    ];
    let named = names.into_iter().flatten().flat_map(|name| mesh.destinations.named(name));
    named
        .filter(|destination| request.wants_destination(&destination.kri().to_string()))
        .collect()
}

/// Returns the inbounds of a proxy that serve the tapped service, each with the KRI of its port.
fn inbounds(mesh: &MeshSnapshot, proxy: &str, request: &TapRequest) -> BTreeMap<String, String> {
    let served = mesh.dataplanes.get(proxy).into_iter().flat_map(|proxy| served_ports(mesh, proxy));
    let served = served.map(|(inbound, port)| (inbound, port.to_string()));
    served.filter(|(_, port)| request.wants_destination(port)).collect()
}

/// Returns the proxies that may call the service, and adds notes about the calls that a tap cannot show.
fn callers<'a>(
    zone: &ProxyInspector,
    mesh: &'a MeshSnapshot,
    request: &TapRequest,
    notes: &mut Vec<String>,
) -> BTreeMap<CallingWorkload, Workload<'a>> {
    let ports = |destination: &'a ServiceDestination| destination.ports().iter().map(move |port| DestinationPort { destination, port });
    let ports = Vec::from_iter(destinations(mesh, request).into_iter().flat_map(ports));
    if ports.iter().any(|port| !port.port.is_http_like()) || request.service == PASSTHROUGH {
        notes.push("A TCP connection appears when it ends. Ursa cannot see the queries inside it.".to_owned());
    }
    let ports = Vec::from_iter(ports.iter().map(|port| port.kri().to_string()));
    let (known, connected) = (zone.traffic.callers_of(&request.mesh, &request.service), zone.connections.now());
    let (mut workloads, mut too_old) = (BTreeMap::<CallingWorkload, Workload<'_>>::new(), BTreeSet::new());
    for (id, connection) in connected.iter().filter(|(id, _)| *id.mesh == *request.mesh) {
        let Some(proxy) = mesh.dataplanes.get(&id.name).filter(|proxy| !proxy.spec.is_zone_proxy()) else {
            continue;
        };
        let caller = zone.traffic.caller(&proxy.resource);
        let is_named = [&caller.workload, proxy.resource.workload(), proxy.resource.display_name()]
            .iter()
            .any(|name| tap::names(&request.from, name, &caller.namespace));
        let has_called = known.contains(&caller);
        let may_call = || {
            let may_leave = request.service == PASSTHROUGH && proxy.spec.networking.transparent_proxying.is_some();
            may_leave
                || connection
                    .served()
                    .is_some_and(|served| ports.iter().any(|port| served.calls(port)))
        };
        if !(is_named || request.from.is_empty() && (has_called || may_call())) {
            continue;
        }
        if !connection.new.has_call_log {
            too_old.insert(caller.to_string());
            continue;
        }
        let workload = workloads.entry(caller).or_default();
        workload.has_called = has_called;
        workload.proxies.push(&proxy.resource);
    }
    // The service's own sidecars show the callers that have none.
    let outside = CallingWorkload::outside(&mesh.zone);
    if request.from == OUTSIDE || request.from.is_empty() && known.contains(&outside) {
        let services = destinations(mesh, request).into_iter().filter_map(ServiceDestination::service);
        let behind = services.filter_map(|service| mesh.selection.behind(service.resource.name()));
        for proxy in behind.flat_map(|proxies| proxies.iter()).map(|proxy| &*proxy.resource) {
            let Some(connection) = connected.get(&ProxyId::new(proxy.mesh(), proxy.name())) else {
                continue;
            };
            if connection.new.has_call_log && connection.new.counts_outside {
                let workload = workloads.entry(outside.clone()).or_default();
                workload.has_called = true;
                workload.proxies.push(proxy);
            } else {
                too_old.insert(OUTSIDE.to_owned());
            }
        }
    }
    if !too_old.is_empty() {
        let (names, zone) = (ursa_diagnosis::listed(too_old), &mesh.zone);
        notes.push(format!(
            "Calls of {names} in {zone} are missing: a proxy must be Ursa's, and have started with this release of it and of its zone."
        ));
    }
    choose(&mut workloads);
    // A tap must ask the same proxies each time, and another tap should ask others.
    let order = |proxy: &&Resource| BuildHasherDefault::<DefaultHasher>::default().hash_one((request.id, proxy.name()));
    workloads
        .values_mut()
        .for_each(|workload| workload.proxies.sort_by_cached_key(order));
    if workloads.values().any(|workload| workload.asked < workload.proxies.len()) {
        let zone = &mesh.zone;
        notes.push(format!("This is a sample: only {MAX_PROXIES} proxies of zone {zone} are tapped, recent callers first. Name a caller to tap its proxies."));
    }
    workloads
}

/// Collects the calls of a tap. Waits at most `patience` for the proxies.
pub(super) async fn answer(zone: &ProxyInspector, mesh: &MeshSnapshot, mut request: TapRequest, patience: Duration) -> ZoneTappedCalls {
    let mut found = ZoneTappedCalls {
        zone: mesh.zone.to_string(),
        ..ZoneTappedCalls::default()
    };
    let workloads = callers(zone, mesh, &request, &mut found.notes);
    let busy: usize = workloads.values().filter(|one| one.has_called).map(|one| one.asked).sum();
    request.limit = (10 * MAX_CALLS / busy.max(1)).min(MAX_CALLS);
    let query = |inbounds: Vec<String>| {
        // A sidecar that also calls the service runs two taps.
        let id = request.id ^ u64::from(!inbounds.is_empty());
        let query = serde_json::to_string(&TapRequest {
            id,
            inbounds,
            ..request.clone()
        })
        .unwrap_or_default();
        EnvoyRequest {
            method: "POST".to_owned(),
            path: format!("{}?{}", tap::ROUTE, utf8_percent_encode(&query, NON_ALPHANUMERIC)),
        }
    };
    let mut asked = Vec::new();
    for (caller, workload) in &workloads {
        for (place, proxy) in workload.proxies.iter().take(workload.asked).enumerate() {
            // Each asked proxy also stands for its share of those that are not asked.
            let weight = (workload.proxies.len() + place) / workload.asked;
            let ports = if caller.is_outside() {
                inbounds(mesh, proxy.name(), &request)
            } else {
                BTreeMap::new()
            };
            let (id, query) = (ProxyId::new(proxy.mesh(), proxy.name()), query(ports.keys().cloned().collect()));
            asked.push(async move {
                (
                    caller,
                    proxy.display_name(),
                    weight as u64,
                    ports,
                    within(patience, zone.desk.ask(&id, query)).await,
                )
            });
        }
    }
    let mut silent = BTreeSet::new();
    for (caller, proxy, weight, ports, answer) in futures::future::join_all(asked).await {
        let answer = answer.ok().and_then(Result::ok).filter(|bytes| bytes.len() <= MAX_ANSWER);
        let Some(calls) = answer.and_then(|bytes| serde_json::from_slice::<Vec<TappedCall>>(&bytes).ok()) else {
            silent.insert(proxy);
            continue;
        };
        found.proxies += 1;
        let completed = |mut call: TappedCall| {
            (call.from, call.proxy, call.weight) = (caller.clone(), proxy.to_owned(), call.weight.saturating_mul(weight));
            if let Some(port) = ports.get(&call.service) {
                call.proxy = format!("{OUTSIDE} ({})", call.instance);
                (call.service, call.instance) = (port.clone(), format!("{proxy} in {}", mesh.zone));
            }
            call
        };
        found.calls.extend(calls.into_iter().take(3 * MAX_CALLS).map(completed));
    }
    if !silent.is_empty() {
        found.notes.push(format!(
            "Calls may be missing, because proxies of zone {} do not answer: {}.",
            mesh.zone,
            ursa_diagnosis::listed(silent)
        ));
    }
    tap::sample(&mut found.calls, MAX_CALLS, &mut rand::rng());
    name_instances(mesh, &request, &mut found);
    found
}

/// Replaces the addresses in the calls with the names of instances, and lists this zone's instances for the calls of other zones.
fn name_instances(mesh: &MeshSnapshot, request: &TapRequest, found: &mut ZoneTappedCalls) {
    let mut names = BTreeMap::new();
    for (address, zone) in mesh
        .addresses
        .iter()
        .filter_map(|address| Some((address, address.resource.zone()?)))
    {
        let sockets = mesh.ingress_sockets(&address.spec.address, address.spec.port).into_iter();
        // A hidden zone shares the address of its relay.
        let name = format!("{}{}", tap::INGRESS_OF, mesh.relays.relay_of(zone).unwrap_or(zone));
        names.extend(sockets.map(|(socket, _)| (socket.to_string(), name.clone())));
    }
    let routed = BTreeSet::from_iter(found.calls.iter().map(|call| call.service.as_str()));
    let routed = routed.into_iter().filter_map(|port| mesh.destinations.get(&port.parse().ok()?));
    let members = routed.chain(destinations(mesh, request)).flat_map(ServiceDestination::members);
    let services = BTreeSet::from_iter(members.map(|service| service.resource.name()));
    for proxy in services
        .into_iter()
        .filter_map(|service| mesh.selection.behind(service))
        .flat_map(|proxies| proxies.iter())
    {
        let (networking, name) = (
            &proxy.spec.networking,
            format!("{} in {}", proxy.resource.display_name(), mesh.zone),
        );
        for inbound in &networking.inbound {
            let address = if inbound.address.is_empty() {
                &networking.address
            } else {
                &inbound.address
            };
            names.extend(mesh.socket(address, inbound.port).map(|socket| (socket.to_string(), name.clone())));
        }
        // Other zones call single instances only of a small service.
        if found.instances.len() < 4 * instances::MAX_LISTED {
            found.instances.insert(instances::id(proxy.resource.name(), 0), name);
        }
    }
    for call in &mut found.calls {
        if let Some(name) = names.get(&call.instance) {
            call.instance.clone_from(name);
        }
    }
}

#[cfg(test)]
mod tests {
    use ursa_model::{Kind, Labels, ResourceKey};

    use super::*;

    #[test]
    fn tap_budget_includes_small_callers_before_idle_ones() {
        let proxy = Resource::unstored(
            ResourceKey::new(Kind::Dataplane, "m", "p").unwrap(),
            Labels::new(),
            serde_json::Value::Null,
        );
        let asked = |sizes: [(bool, usize); 3]| {
            let workload = |(has_called, size)| Workload {
                has_called,
                proxies: vec![&proxy; size],
                asked: 0,
            };
            let mut workloads = BTreeMap::from_iter(sizes.map(workload).into_iter().enumerate());
            choose(&mut workloads);
            Vec::from_iter(workloads.values().map(|workload| workload.asked))
        };
        assert_eq!(asked([(false, 500), (true, 1000), (true, 2)]), [0, 98, 2]);
        assert_eq!(asked([(false, 500), (true, 10), (true, 2)]), [88, 10, 2]);
    }
}
