//! Checks the path from the caller to the called side: the caller's outbound, then another zone's ingress or an egress.

use std::sync::Arc;

use ursa_model::{Kind, Kri, kind::dataplane::Dataplane, labels, on_demand::LoadedServices};
use ursa_model::{ResourceKey, kind::mesh};
use ursa_policy::{ParsedResource, callable, names_of_callable, resolve_outbound};

use super::{
    CallFinding, CallProxyPair, CallStep,
    called::Target,
    follow::Call,
    mesh::{Connection, MeshDiagnosisState, listed},
    name::Found,
};
use crate::hidden_zones::{self, HiddenZone};

/// Adds text to the finding of [`CallStep::Outbound`] if the caller's proxy loads destinations on demand. The text says either why the proxy
/// has already loaded the service, or that it will load the service at the first call.
pub fn add_loading(steps: &mut [CallFinding], ends: &CallProxyPair, loaded: &LoadedServices) {
    let service = ends.cluster.parse::<Kri>().map(|port| port.with_section("").to_string());
    let text = match loaded.all().find(|item| Ok(&item.kri) == service.as_ref()) {
        Some(item) => format!("; its proxy has the service, because {}", item.cause.text()),
        None => "; its proxy gets the service at the first call, which needs the zone's control plane".to_owned(),
    };
    let is_by_name = |finding: &&mut CallFinding| finding.is_by_name;
    steps.iter_mut().filter(is_by_name).for_each(|finding| finding.message += &text);
}

/// Checks that the caller's proxy has an outbound for the service.
pub(super) fn outbound(state: &MeshDiagnosisState<'_>, caller: &Arc<ParsedResource<Dataplane>>, found: &Found<'_>) -> CallFinding {
    let (name, networking) = (caller.resource.display_name(), &caller.spec.networking);
    let (kri, destinations) = (found.backend.kri(), &state.picture.destinations);
    if caller.spec.is_zone_proxy() {
        let message = format!("{name} is an ingress or egress of its zone: it makes no calls of its own");
        return CallFinding::failed(CallStep::Outbound, message, "Name the proxy of an application as the caller");
    }
    if let Some(gateway) = &state.matched(caller).gateway {
        let gateway = gateway.resource.display_name();
        let message = format!("{name} runs MeshGateway {gateway}, whose listeners and routes were not checked");
        return CallFinding::unknown(
            CallStep::Outbound,
            message,
            format!("`ursactl describe proxy {name} --type policies` shows its routes"),
        );
    }
    let namespace = caller.resource.label(labels::K8S_NAMESPACE).unwrap_or_default();
    let own = networking.outbound.iter().find(|outbound| {
        let reference = outbound.backend_ref.as_ref();
        reference
            .and_then(|reference| resolve_outbound(reference, namespace, destinations))
            .is_some_and(|backend| backend.kri() == kri)
    });
    let is_redirected = networking
        .transparent_proxying
        .as_ref()
        .is_some_and(|settings| settings.redirect_port_outbound != 0);
    let has_names = is_redirected || state.binds_outbounds(&caller.resource);
    let mesh = ResourceKey::mesh_itself(state.mesh).ok().and_then(|key| state.catalog.get(&key));
    let lacks_list = mesh.is_some_and(|mesh| mesh::is_closed(&mesh.labels)) && names_of_callable(caller).is_none();
    let is_listed = !lacks_list && callable(caller, destinations).contains_key(&kri);
    match own {
        _ if has_names && is_listed => CallFinding {
            is_by_name: true,
            ..CallFinding::ok(CallStep::Outbound, format!("{name} calls it by name"))
        },
        Some(outbound) => {
            let address = if outbound.address.is_empty() {
                "127.0.0.1"
            } else {
                &outbound.address
            };
            let message = format!("{name} calls it at {address}:{}", outbound.port);
            if found.is_hostname {
                let message = format!("{message}, and not by its name: the calls of its machine are not redirected");
                return CallFinding::warning(
                    CallStep::Outbound,
                    message,
                    format!("Let the application call {address}:{}", outbound.port),
                );
            }
            CallFinding::ok(CallStep::Outbound, message)
        }
        None if has_names && lacks_list => CallFinding::failed(
            CallStep::Outbound,
            format!("{name} lists no services, and the Mesh has the label {}: closed", mesh::OUTBOUND),
            "List the service in the Pod's annotation `kuma.io/reachable-backends`, or in `reachableBackends` of the Dataplane",
        ),
        None if has_names => CallFinding::failed(
            CallStep::Outbound,
            format!("{name} may not call it: `reachableBackends` of its Dataplane does not list it"),
            "Add the service to `networking.transparentProxying.reachableBackends`",
        ),
        None => CallFinding::failed(
            CallStep::Outbound,
            format!("{name} has no outbound for it, and the calls of its machine are not redirected"),
            "Add an outbound to its Dataplane, or let it call by name: `dataplane transparent-proxy install`",
        ),
    }
}

/// The advice for a disconnected ingress or egress, which may still pass calls on.
const START_IF_STOPPED: &str = "Start it again if it has stopped. If it runs, repair its way to the zone's control plane";

/// Checks the ingress of the called zone, and the egress for a server outside the mesh. Returns `None` if the call needs neither.
pub(super) fn gateway(call: &Call<'_>, target: &Target<'_>) -> Option<CallFinding> {
    let (state, caller, zone) = (call.state, call.caller, &target.zone);
    let ingress = target.is_other_zone.then(|| ingress(call, zone));
    if !target.is_outside() {
        return ingress;
    }
    if let Some(finding) = ingress.filter(|finding| finding.verdict == super::CheckStatus::Failed) {
        return Some(finding);
    }
    if !state.knows_proxies_of(zone) {
        let message = format!("It is reached through the egress of zone {zone}, which is not known here");
        return Some(CallFinding::unknown(CallStep::Gateway, message, "Ask the global control plane"));
    }
    let names = listed(target.proxies.iter().map(|proxy| proxy.resource.display_name()));
    Some(match online(state, &target.proxies) {
        _ if target.proxies.is_empty() => CallFinding::failed(
            CallStep::Gateway,
            format!(
                "Zone {zone} has no egress, through which {} calls it",
                caller.resource.display_name()
            ),
            "Run one: `zone-ingress run --egress-port 10002`, with the tag `kuma.io/listener-zoneegress: enabled` in its token",
        ),
        false => CallFinding::disconnected(
            CallStep::Gateway,
            format!("No egress of zone {zone} is connected: {names}"),
            START_IF_STOPPED,
            state,
            &target.proxies,
        ),
        true => CallFinding::ok(
            CallStep::Gateway,
            format!("It leaves the mesh through an egress of zone {zone}: {names}"),
        ),
    })
}

fn online(state: &MeshDiagnosisState<'_>, proxies: &[Arc<ParsedResource<Dataplane>>]) -> bool {
    proxies
        .iter()
        .any(|proxy| !matches!(state.connection(&proxy.resource), Connection::Offline(_)))
}

fn ingress(call: &Call<'_>, zone: &str) -> CallFinding {
    let (state, own) = (call.state, call.state.zone(&call.caller.resource));
    let hidden = hidden_zones::of_mesh(state.catalog, state.mesh)
        .into_iter()
        .find(|one| one.zone == zone);
    if let Some((why, advice)) = hidden.as_ref().and_then(HiddenZone::problem) {
        return CallFinding::failed(CallStep::Gateway, format!("Hidden zone {zone} has no tunnel: {why}"), advice);
    }
    let addresses = state.catalog.list_in(Kind::MeshZoneAddress, state.mesh);
    let addresses = addresses.iter().filter(|address| address.zone() == Some(zone));
    let texts = addresses.map(|address| {
        let host = address.spec["address"].as_str().unwrap_or_default();
        format!("{host}:{}", address.spec["port"])
    });
    let addresses: Vec<String> = texts.collect();
    let advice = format!("Run an ingress in zone {zone}: `zone-ingress run`");
    if addresses.is_empty() {
        let message = format!("Zone {zone} has no ingress, through which other zones call it");
        return CallFinding::failed(CallStep::Gateway, message, advice);
    }
    let is_ingress = |proxy: &&Arc<ParsedResource<Dataplane>>| proxy.spec.zone_listeners().0 && state.zone(&proxy.resource) == zone;
    let ingresses: Vec<_> = state.proxies.iter().filter(is_ingress).cloned().collect();
    // It is not a failure if the zone has no ingress Dataplane. An ingress can run without a Dataplane, behind an address that an
    // administrator configured.
    if !ingresses.is_empty() && !online(state, &ingresses) {
        let names = listed(ingresses.iter().map(|proxy| proxy.resource.display_name()));
        return CallFinding::disconnected(
            CallStep::Gateway,
            format!("No ingress of zone {zone} is connected: {names}"),
            START_IF_STOPPED,
            state,
            &ingresses,
        );
    }
    let addresses = listed(addresses.iter().map(String::as_str));
    if call.reports.cannot_reach(zone, zone) {
        let message = format!("Hidden zone {zone} has no tunnel to its relay");
        return CallFinding::failed(CallStep::Gateway, message, hidden_zones::TUNNEL_ADVICE);
    }
    if call.reports.cannot_reach(own, zone) {
        let message = format!("The ingress of zone {zone}, at {addresses}, does not answer the probes of zone {own}");
        return CallFinding::failed(
            CallStep::Gateway,
            message,
            "Check the ingress, and the network and the firewall between the zones",
        );
    }
    let message = match hidden {
        Some(HiddenZone { relay, .. }) => format!("Zone {zone} is hidden, and reached through its relay {relay}, at {addresses}"),
        None => format!("It is reached through the ingress of zone {zone}, at {addresses}"),
    };
    CallFinding::ok(CallStep::Gateway, message)
}
