//! Checks the called side: which proxies serve a service, whether they are connected, and whether their application accepts calls.

use std::sync::Arc;

use ursa_model::kind::mesh_service::is_behind;
use ursa_model::{
    Timestamp,
    kind::{
        dataplane::{Dataplane, DataplaneInbound, ListenerState, ListenerType},
        mesh_external_service::EGRESS_ZONE,
        mesh_service::{MeshService, MeshServicePort, ServiceState, TargetPort, UnmeshedEndpoints},
    },
    labels::Labels,
    proxy_faults::InboundPortFault,
    service_labels::{ENDPOINT_OF, withholds},
};
use ursa_policy::{DestinationPort, ParsedResource};

use super::{
    CallFinding, CallStep,
    caller::left,
    mesh::{Connection, MeshDiagnosisState, listed},
    name,
};
use crate::{evidence, proxy_faults, service_changes};

/// The destination of a call, after it has left the caller's proxy.
pub(super) struct Target<'a> {
    pub(super) backend: DestinationPort<'a>,
    /// The service's name in messages.
    pub(super) title: String,
    /// The zone whose proxies receive the call.
    pub(super) zone: String,
    pub(super) is_other_zone: bool,
    /// Whether the caller's proxy chooses among zones for this destination.
    pub(super) spans_zones: bool,
    /// The SNI that the caller's proxy sends.
    pub(super) sni: String,
    /// The service whose proxies receive the call, with its port. `None` for a server outside the mesh, or if no service matches.
    pub(super) member: Option<(&'a ParsedResource<MeshService>, &'a MeshServicePort)>,
    /// The target's proxies that this control plane knows.
    pub(super) proxies: Vec<Arc<ParsedResource<Dataplane>>>,
}

impl Target<'_> {
    /// Whether the call leaves the mesh through an egress.
    pub(super) fn is_outside(&self) -> bool {
        self.backend.destination.outside().is_some()
    }

    /// Returns the labels by which a policy can select the proxies that receive the call.
    pub(super) fn labels(&self) -> Option<&Labels> {
        let (service, _) = self.member?;
        service.spec.selector.dataplane_labels.as_ref().map(|labels| &labels.match_labels)
    }
}

/// A proxy that receives the call.
pub(super) struct ServingProxy {
    pub(super) proxy: Arc<ParsedResource<Dataplane>>,
    /// The name by which policies refer to the inbound or listener that receives the call.
    pub(super) section: String,
    /// The name of the receiving inbound or listener in Envoy's statistics.
    pub(super) statistics: String,
}

/// Returns the places to which the caller's proxy can send a call: an egress, or each MeshService behind the destination.
pub(super) fn targets<'a>(
    state: &MeshDiagnosisState<'_>,
    caller: &ParsedResource<Dataplane>,
    backend: &DestinationPort<'a>,
) -> Vec<Target<'a>> {
    let own = state.zone(&caller.resource);
    let destination = backend.destination;
    // Failover to other zones applies only to callers in the service's own zone. A call to a service in another zone goes only to that
    // service.
    let of_other_zone = destination.service().filter(|service| state.zone(&service.resource) != own);
    let sni = if of_other_zone.is_some() {
        backend.sni()
    } else {
        backend.sent_sni()
    };
    let target = |zone: &str, member: Option<(&'a ParsedResource<MeshService>, &'a MeshServicePort)>, proxies| Target {
        backend: backend.clone(),
        title: match member {
            Some((service, _)) => {
                let name = super::pair::qualified(&ursa_rollout::service_name(&service.resource), &service.resource);
                format!("MeshService {name} of zone {zone}")
            }
            None => name::title(state, destination),
        },
        zone: zone.to_owned(),
        is_other_zone: zone != own,
        spans_zones: member.is_some() && of_other_zone.is_none() && destination.spans_zones(),
        sni: sni.clone().unwrap_or_default(),
        member,
        proxies,
    };
    if let Some(service) = destination.outside() {
        let zone = service.resource.label(EGRESS_ZONE).unwrap_or(own);
        let is_egress = |proxy: &&Arc<ParsedResource<Dataplane>>| proxy.spec.zone_listeners().1 && state.zone(&proxy.resource) == zone;
        return vec![target(zone, None, state.proxies.iter().filter(is_egress).cloned().collect())];
    }
    let members = of_other_zone.map_or(destination.members(), std::slice::from_ref).iter();
    let members = members.filter_map(|service| {
        let is_behind = |proxy: &&Arc<ParsedResource<Dataplane>>| is_behind(&service.resource, &service.spec.selector, &proxy.resource);
        let member = (service.as_ref(), member_port(service, backend.port)?);
        let proxies = state.proxies.iter().filter(is_behind).cloned().collect();
        Some(target(state.zone(&service.resource), Some(member), proxies))
    });
    let mut all: Vec<Target<'a>> = members.collect();
    if all.is_empty() {
        all.push(target(own, None, Vec::new()));
    }
    all
}

/// Returns the proxies that accept the call, and the problems of the others.
pub(super) fn proxies(state: &MeshDiagnosisState<'_>, target: &Target<'_>) -> (Vec<ServingProxy>, Vec<CallFinding>) {
    // Report no findings for a call that leaves the mesh, because `CallStep::Gateway` has already checked the egresses.
    if target.is_outside() {
        return (egresses(state, target), Vec::new());
    }
    let title = &target.title;
    let Some((service, port)) = target.member else {
        let message = format!("{title} selects no MeshService that has port {}", target.backend.port.port);
        let advice = "Compare its `selector` and `ports` with `ursactl get meshservices`";
        return (Vec::new(), vec![CallFinding::failed(CallStep::Proxies, message, advice)]);
    };
    if !state.knows_proxies_of(&target.zone) {
        return (Vec::new(), vec![elsewhere(target, service)]);
    }
    let (served, mut findings) = sidecars(state, target, port);
    findings.extend(last_change(state, title, service));
    // Endpoints without a sidecar get no calls from other zones.
    let others = (!target.is_other_zone).then(|| without_sidecar(target, service, port, served.is_empty()));
    if let Some(finding) = others.flatten() {
        findings.retain(|finding| !finding.has_failed());
        findings.push(finding);
    }
    (served, findings)
}

/// Returns the finding about the newest change of a service's ports or selector in the last hour.
fn last_change(state: &MeshDiagnosisState<'_>, title: &str, service: &ParsedResource<MeshService>) -> Option<CallFinding> {
    const HOUR_MS: u64 = 3_600_000;
    let (called, since) = (evidence::callee(service.kri()), Timestamp(state.now.0.saturating_sub(HOUR_MS)));
    let change = service_changes::since(&state.catalog.durable, state.mesh, &called, since).pop()?;
    Some(CallFinding::warning(
        CallStep::Port,
        format!("{title} has changed at {}: {}", change.at.rfc3339(), change.summary),
        "If calls fail since then, compare the Service with the labels of its Pods, and with the port at which they listen",
    ))
}

/// Returns the finding about the ready endpoints of a Kubernetes Service that have no sidecar. `are_all` says that no proxy takes the call.
fn without_sidecar(
    target: &Target<'_>,
    service: &ParsedResource<MeshService>,
    port: &MeshServicePort,
    are_all: bool,
) -> Option<CallFinding> {
    let (title, endpoints) = (&target.title, UnmeshedEndpoints::of(&service.resource));
    let called = endpoints.at(port.port).count();
    if called > 0 {
        let message = format!("Endpoints without a sidecar: {called} of {title} get calls in plain text, and no permission applies there");
        return Some(CallFinding::warning(CallStep::Proxies, message, ""));
    }
    let refused = Some(endpoints.refused).filter(|refused| *refused > 0)?;
    let message = format!("Endpoints without a sidecar: {refused} of {title} get no calls, because mutual TLS is strict");
    let mut advice = "Give them a sidecar, or select them by a MeshTLS with `mode: Permissive`".to_owned();
    if target.proxies.is_empty() {
        advice += ". To take the Service out of the mesh, give it the annotation `kuma.io/ignore: \"true\"`";
    }
    let finding = if are_all { CallFinding::failed } else { CallFinding::warning };
    Some(finding(CallStep::Proxies, message, advice))
}

/// Returns the proxies of a MeshService that accept the call, and the problems of the others.
fn sidecars(state: &MeshDiagnosisState<'_>, target: &Target<'_>, port: &MeshServicePort) -> (Vec<ServingProxy>, Vec<CallFinding>) {
    let title = &target.title;
    if target.proxies.is_empty() {
        let wanted = target
            .labels()
            .into_iter()
            .flatten()
            .map(|(label, value)| format!("{label}={value}"));
        let wanted = wanted.collect::<Vec<_>>().join(",");
        let advice = match wanted.as_str() {
            "" => "Correct `selector` of the service: it selects nothing".to_owned(),
            wanted if wanted.contains(ENDPOINT_OF) => "Its Service has no selector: list a ready Pod in its EndpointSlice".to_owned(),
            wanted => format!("Start one whose Dataplane has {wanted}; `ursactl events --warnings` says if one was refused"),
        };
        // A lost proxy may still serve its callers. Their newest calls decide.
        let is_behind_it = |proxy: &ParsedResource<Dataplane>| {
            let mut services = target.member.iter().map(|(service, _)| service);
            services.any(|service| is_behind(&service.resource, &service.spec.selector, &proxy.resource))
        };
        let lost = state.lost.iter().find(|(proxy, _)| is_behind_it(proxy));
        let since = lost.map(|(proxy, time)| format!(": {} is lost since {}", proxy.resource.display_name(), time.rfc3339()));
        let finding = CallFinding {
            is_only_disconnected: lost.is_some(),
            ..CallFinding::failed(
                CallStep::Proxies,
                format!("{title} has no proxy{}", since.unwrap_or_default()),
                advice,
            )
        };
        return (Vec::new(), vec![finding]);
    }
    let connections = target.proxies.iter().map(|proxy| (proxy, state.connection(&proxy.resource)));
    let (offline, present): (Vec<_>, Vec<_>) = connections.partition(|(_, connection)| matches!(connection, Connection::Offline(_)));
    let mut findings = vec![connected(state, target, &offline, &present)];
    let present: Vec<&Arc<ParsedResource<Dataplane>>> = present.into_iter().map(|(proxy, _)| proxy).collect();
    if present.is_empty() {
        return (Vec::new(), findings);
    }
    let (served, finding) = ready(target, port, &present);
    findings.push(finding);
    let refused = proxy_faults::handshakes(present.iter().map(|proxy| proxy.resource.as_ref()));
    findings.extend(refused.map(|found| CallFinding::warning(CallStep::Refusals, found.message, found.advice)));
    (served, findings)
}

type Connected<'p> = (&'p Arc<ParsedResource<Dataplane>>, Connection);

fn connected(state: &MeshDiagnosisState<'_>, target: &Target<'_>, offline: &[Connected<'_>], present: &[Connected<'_>]) -> CallFinding {
    let (title, zone) = (&target.title, &target.zone);
    let names = listed(offline.iter().map(|(proxy, _)| proxy.resource.display_name()));
    let all = offline.len() + present.len();
    let first = offline.first().map(|(proxy, _)| proxy.resource.display_name()).unwrap_or_default();
    let advice =
        format!("`ursactl describe proxy {first}` says what happened, such as a refused token. Start the sidecar only if it has stopped");
    if present.iter().any(|(_, connection)| *connection == Connection::Unknown) {
        let message = format!("Zone {zone} is not connected, so the state of the proxies of {title} is unknown here");
        let advice =
            format!("Ask the control plane of zone {zone}, or find out why the zone is unreachable: `ursactl describe zone {zone}`");
        return CallFinding::unknown(CallStep::Proxies, message, advice);
    }
    match (offline, present) {
        ([], _) if present.iter().any(|(_, connection)| *connection == Connection::AtKuma) => CallFinding::unknown(
            CallStep::Proxies,
            format!("Proxies of {title} still belong to Kuma, so Kuma's permissions decide about the calls to them"),
            "`ursactl migrate status` lists them",
        ),
        ([], [(one, _)]) => CallFinding::ok(
            CallStep::Proxies,
            format!("{} of zone {zone} is connected", one.resource.display_name()),
        ),
        ([], _) => CallFinding::ok(CallStep::Proxies, format!("All {all} proxies of {title} are connected")),
        ([(_, Connection::Offline(since)), ..], []) => {
            let message = format!("No proxy of {title} is connected: {names}{}", left(since.clone()));
            CallFinding::disconnected(CallStep::Proxies, message, &advice, state, &target.proxies)
        }
        _ => CallFinding::warning(
            CallStep::Proxies,
            format!("{} of the {all} proxies of {title} are not connected: {names}", offline.len()),
            advice,
        ),
    }
}

/// Builds the finding for a service in another zone. A zone control plane does not know that service's proxies, only its reported state.
fn elsewhere(target: &Target<'_>, service: &ParsedResource<MeshService>) -> CallFinding {
    let (title, zone) = (&target.title, &target.zone);
    let advice = format!("Ask the global control plane, or that of zone {zone}, for the rest of the way");
    match service.spec.state {
        ServiceState::Available => CallFinding::unknown(
            CallStep::Proxies,
            format!("{title} is available; its proxies are not known here"),
            advice,
        ),
        ServiceState::Unavailable => {
            let message = format!("{title} is not available: zone {zone} says that none of its proxies is ready");
            CallFinding::failed(CallStep::Proxies, message, advice)
        }
    }
}

/// Returns the port of `service` that corresponds to the `called` port. The MeshServices behind one destination may use different port
/// names. So if no port is identical, the first port with the same number is used.
pub(crate) fn member_port<'a>(service: &'a ParsedResource<MeshService>, called: &MeshServicePort) -> Option<&'a MeshServicePort> {
    let ports = &service.spec.ports;
    ports
        .iter()
        .find(|port| *port == called)
        .or_else(|| ports.iter().find(|port| port.port == called.port))
}

/// Returns the proxies that have a ready inbound for the port, and the finding for this step.
fn ready(target: &Target<'_>, port: &MeshServicePort, proxies: &[&Arc<ParsedResource<Dataplane>>]) -> (Vec<ServingProxy>, CallFinding) {
    let wanted = port.target();
    let shown = match &wanted {
        TargetPort::Number(number) => number.to_string(),
        TargetPort::Name(name) => name.clone(),
    };
    let inbound = |proxy: &ParsedResource<Dataplane>| -> Option<DataplaneInbound> {
        let mut inbounds = proxy.spec.networking.inbound.iter().filter(|inbound| inbound.serves(&wanted));
        let first = inbounds.next()?;
        Some(
            if first.is_ready() {
                first
            } else {
                inbounds.find(|inbound| inbound.is_ready()).unwrap_or(first)
            }
            .clone(),
        )
    };
    let (mut served, mut closed, mut without) = (Vec::new(), Vec::new(), Vec::new());
    let mut first_fault = None;
    for proxy in proxies {
        let (name, inbound) = (proxy.resource.display_name(), inbound(proxy));
        let fault = inbound
            .as_ref()
            .and_then(|inbound| InboundPortFault::of(&proxy.resource, inbound.port));
        first_fault = first_fault.or(fault.map(|fault| proxy_faults::describe(&proxy.resource, fault)));
        let is_withheld = target
            .member
            .is_some_and(|(service, _)| withholds(&service.resource, &proxy.resource));
        match inbound {
            Some(inbound) if inbound.is_ready() && fault.is_none() && !is_withheld => served.push(ServingProxy {
                proxy: Arc::clone(proxy),
                section: inbound.section(),
                statistics: format!("self_inbound_dp_{}", inbound.section()),
            }),
            Some(_) => closed.push(name),
            None => without.push(name),
        }
    }
    let title = &target.title;
    let unready = (
        "the application does not take calls",
        "Start the application, or see why its health check fails",
    );
    let (cause, advice) = first_fault.unwrap_or(unready);
    let finding = match (served.as_slice(), closed.as_slice(), without.as_slice()) {
        ([], [], _) => CallFinding::failed(
            CallStep::Port,
            format!("No proxy of {title} has an inbound {shown}"),
            "Add it to their Dataplanes, or correct `targetPort` of the service",
        ),
        ([], _, _) => CallFinding::failed(
            CallStep::Port,
            format!("Port {shown} is not ready at {}: {cause}", listed(closed.into_iter())),
            advice,
        ),
        (_, [], []) => CallFinding::ok(CallStep::Port, format!("The instances with port {shown} are ready")),
        (_, _, []) if first_fault.is_some() => CallFinding::warning(
            CallStep::Port,
            format!("Port {shown} is not ready at {}: {cause}", listed(closed.into_iter())),
            format!("Calls go to the others. {advice}"),
        ),
        _ => CallFinding::warning(
            CallStep::Port,
            format!("Port {shown} is not ready at {}", listed(closed.into_iter().chain(without))),
            "Calls go to the others; see why these applications do not take calls",
        ),
    };
    (served, finding)
}

fn egresses(state: &MeshDiagnosisState<'_>, target: &Target<'_>) -> Vec<ServingProxy> {
    let online = target
        .proxies
        .iter()
        .filter(|proxy| state.connection(&proxy.resource) == Connection::Online);
    let listener = |proxy: &Arc<ParsedResource<Dataplane>>| {
        let mut listeners = proxy.spec.networking.listeners.iter();
        let ready = listeners.find(|l| l.kind == ListenerType::ZoneEgress && l.state == ListenerState::Ready)?;
        Some(ServingProxy {
            proxy: proxy.clone(),
            section: ready.section(),
            statistics: target.backend.kri().to_string(),
        })
    };
    online.filter_map(listener).collect()
}
