//! The second step: resolves the name that the caller's application uses to a service and a port.

use std::{collections::BTreeSet, net::IpAddr};

use ursa_model::{
    Kind, Kri, Resource,
    kind::{
        ALL,
        dataplane::Dataplane,
        hostname_generator::{self, HostnameGenerator},
        mesh_service::{MeshServicePort, MeshServiceStatus},
    },
    labels,
    read::nearest,
};
use ursa_policy::{DestinationPort, ParsedResource, ServiceDestination, reachable, resolve_outbound};

use super::{
    CallFinding, CallStep,
    mesh::{MeshDiagnosisState, listed},
    pair::qualified,
};

/// The service port that a name has resolved to.
pub(super) struct Found<'a> {
    pub(super) backend: DestinationPort<'a>,
    /// Whether the user gave a host name that applications can resolve, such as `backend.svc.mesh.local`.
    pub(super) is_hostname: bool,
    /// Whether the user gave the address of one of the service's Pods.
    pub(super) is_pod: bool,
}

/// The parsed form of the name that the user gave.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ParsedName {
    pub(super) kind: Option<Kind>,
    pub(super) host: String,
    /// The port's number or name.
    pub(super) port: Option<String>,
}

impl ParsedName {
    pub(super) fn parse(text: &str) -> Self {
        let text = text.trim().split(['?', '#']).next().unwrap_or_default();
        let (scheme, rest) = text.split_once("://").map_or(("", text), |(scheme, rest)| (scheme, rest));
        // A slash either follows a kind, as in `MeshExternalService/api`, or begins a URL's path.
        let (kind, rest) = match rest.split_once('/') {
            Some((word, name)) if scheme.is_empty() => match destination_kind(word) {
                Some(kind) => (Some(kind), name),
                None => (None, word),
            },
            Some((authority, _)) => (None, authority),
            None => (None, rest),
        };
        let (host, port) = rest
            .rsplit_once(':')
            .filter(|_| !rest.ends_with(']') && rest.parse::<IpAddr>().is_err())
            .map_or((rest, None), |(host, port)| (host, Some(port)));
        let by_scheme = match scheme {
            "http" | "ws" => Some("80"),
            "https" | "wss" => Some("443"),
            _ => None,
        };
        Self {
            kind,
            host: host.trim_matches(['[', ']']).trim_end_matches('.').to_lowercase(),
            port: port.or(by_scheme).filter(|port| !port.is_empty()).map(str::to_owned),
        }
    }
}

/// Returns the kind of destination that a word names, such as `MeshService` or `meshservices`.
pub(super) fn destination_kind(word: &str) -> Option<Kind> {
    let mut kinds = ALL.iter().copied().filter(|kind| kind.descriptor().destination);
    kinds.find(|kind| word.eq_ignore_ascii_case(kind.name()) || word.eq_ignore_ascii_case(kind.descriptor().path))
}

/// Finds the service that `text` names, and returns it with the finding for this step. The service is `None` if the name does not resolve.
pub(super) fn find<'a>(
    state: &'a MeshDiagnosisState<'_>,
    caller: &ParsedResource<Dataplane>,
    text: &str,
) -> (Option<Found<'a>>, CallFinding) {
    if let Some(backend) = text.parse::<Kri>().ok().and_then(|kri| state.picture.destinations.port(&kri)) {
        let message = format!("That is {}, port {}", title(state, backend.destination), backend.port.port);
        return (
            Some(Found {
                backend,
                is_hostname: false,
                is_pod: false,
            }),
            CallFinding::ok(CallStep::Name, message),
        );
    }
    let written = ParsedName::parse(text);
    let in_cluster = in_cluster(state, caller, &written);
    let has_port = |service: &ServiceDestination| {
        service.ports().iter().any(|port| {
            written
                .port
                .as_ref()
                .is_none_or(|wanted| *wanted == port.port.to_string() || *wanted == port.name)
        })
    };
    if let (false, Ok(address)) = (in_cluster.is_some_and(has_port), written.host.parse())
        && let Some((backend, finding)) = super::pod::find(state, caller, address, written.port.as_deref())
    {
        return (
            backend.map(|backend| Found {
                backend,
                is_hostname: false,
                is_pod: true,
            }),
            finding,
        );
    }
    if let (None, Ok(address)) = (in_cluster, written.host.replace("localhost", "127.0.0.1").parse::<IpAddr>()) {
        return by_address(state, caller, address, written.port.as_deref());
    }
    let by_hostname = by_hostname(state, caller, &written.host);
    let is_hostname = by_hostname.is_some();
    let Some(destination) = by_hostname.or_else(|| by_name(state, caller, &written)).or(in_cluster) else {
        return (None, missing(state, caller, &written));
    };
    // A Pod resolves the short names of its own cluster only.
    let is_remote =
        matches!(destination, ServiceDestination::Service(..)) && state.zone(destination.resource()) != state.zone(&caller.resource);
    if is_pod(caller) && is_remote && !is_hostname && (text.contains("://") || written.host.contains(".svc")) {
        return (None, missing(state, caller, &written));
    }
    let title = title(state, destination);
    let all: Vec<String> = destination.ports().iter().map(MeshServicePort::section).collect();
    let port = match &written.port {
        None => destination.ports().first(),
        Some(wanted) => destination
            .ports()
            .iter()
            .find(|port| port.port.to_string() == *wanted || port.name == *wanted),
    };
    let Some(port) = port else {
        let wanted = written.port.map_or_else(|| "port".to_owned(), |port| format!("port {port}"));
        let instead = destination.ports().first().map_or_else(
            || "Give its proxies an inbound".to_owned(),
            |port| format!("Call {}:{}", written.host, port.port),
        );
        let message = if all.is_empty() {
            format!("{title} has no ports")
        } else {
            format!("{title} has no {wanted}, only {}", numbers(destination))
        };
        return (None, CallFinding::failed(CallStep::Name, message, instead));
    };
    let mut message = format!("{text} is {title}, port {} ({})", port.port, port.app_protocol);
    if written.port.is_none() && all.len() > 1 {
        message += &format!("; it has {}, add `:PORT` to ask for another one", numbers(destination));
    }
    let backend = DestinationPort { destination, port };
    (
        Some(Found {
            backend,
            is_hostname,
            is_pod: false,
        }),
        CallFinding::ok(CallStep::Name, message),
    )
}

fn is_pod(proxy: &ParsedResource<Dataplane>) -> bool {
    proxy.resource.label(labels::K8S_NAMESPACE).is_some()
}

/// Finds the service of the calling Pod's cluster that has this address, or that is the Pod with this name behind a headless Service. Source:
/// <https://kubernetes.io/docs/concepts/services-networking/dns-pod-service/#pod-hostname-and-subdomain-field>.
fn in_cluster<'a>(
    state: &'a MeshDiagnosisState<'_>,
    caller: &ParsedResource<Dataplane>,
    written: &ParsedName,
) -> Option<&'a ServiceDestination> {
    let own = caller.resource.label(labels::K8S_NAMESPACE).filter(|_| written.kind.is_none())?;
    let host = written.host.trim_end_matches(".cluster.local").trim_end_matches(".svc");
    let is_named = |service: &Resource| {
        let (pod, namespace) = (
            ursa_rollout::service_name(service),
            service.label(labels::K8S_NAMESPACE).unwrap_or_default(),
        );
        let has_address = |status: MeshServiceStatus| status.vips.iter().any(|vip| vip.ip == host);
        host == format!("{pod}.{namespace}") || host == pod && namespace == own || service.status().is_ok_and(has_address)
    };
    let is_local = |destination: &&ServiceDestination| state.zone(destination.resource()) == state.zone(&caller.resource);
    let found = state
        .picture
        .destinations
        .iter()
        .filter(is_local)
        .filter(|destination| is_named(destination.resource()));
    // A Pod's address has a service for each of its headless Services.
    let has_port = |destination: &ServiceDestination| destination.ports().iter().any(|port| Some(port.port.to_string()) == written.port);
    found.min_by_key(|destination| (!has_port(destination), destination.resource().created))
}

fn numbers(destination: &ServiceDestination) -> String {
    let all: Vec<String> = destination.ports().iter().map(|port| port.port.to_string()).collect();
    listed(all.iter().map(String::as_str))
}

/// The name of a service in messages.
pub(super) fn title(state: &MeshDiagnosisState<'_>, destination: &ServiceDestination) -> String {
    let resource = destination.resource();
    let name = format!("{} {}", resource.kind(), qualified(&ursa_rollout::service_name(resource), resource));
    match destination {
        ServiceDestination::Service(..) => format!("{name} of zone {}", state.zone(resource)),
        ServiceDestination::MultiZone(_) | ServiceDestination::External(_) => name,
    }
}

/// Resolves an IP address on the caller's machine to one of the caller's outbounds.
fn by_address<'a>(
    state: &'a MeshDiagnosisState<'_>,
    caller: &ParsedResource<Dataplane>,
    address: IpAddr,
    port: Option<&str>,
) -> (Option<Found<'a>>, CallFinding) {
    let name = caller.resource.display_name();
    let namespace = caller.resource.label(labels::K8S_NAMESPACE).unwrap_or_default();
    let outbounds = &caller.spec.networking.outbound;
    let is_called = |own: &str| {
        if own.is_empty() {
            address.is_loopback()
        } else {
            own.parse() == Ok(address)
        }
    };
    let outbound = outbounds
        .iter()
        .find(|o| is_called(&o.address) && port.is_none_or(|port| o.port.to_string() == port));
    let Some(outbound) = outbound else {
        let ports: Vec<String> = outbounds.iter().map(|outbound| outbound.port.to_string()).collect();
        let has = if ports.is_empty() {
            "none".to_owned()
        } else {
            listed(ports.iter().map(String::as_str))
        };
        let at = port.map_or_else(|| address.to_string(), |port| format!("{address}:{port}"));
        if let Some(finding) = of_instance(state, address, port, &at) {
            return (None, finding);
        }
        if is_pod(caller) {
            let message = format!("{at} is no Service or Pod of the mesh, so Ursa cannot follow the call");
            return (
                None,
                CallFinding::unknown(CallStep::Name, message, "MeshPassthrough decides about it"),
            );
        }
        return (
            None,
            CallFinding::failed(
                CallStep::Name,
                format!("{name} has no outbound at {at}; the ports of its outbounds: {has}"),
                "Call a service by its name, or add the outbound to the Dataplane",
            ),
        );
    };
    let reference = outbound.backend_ref.as_ref();
    let backend = reference.and_then(|reference| resolve_outbound(reference, namespace, &state.picture.destinations));
    let Some(backend) = backend else {
        let wanted = reference.map_or_else(|| "a service".to_owned(), ToString::to_string);
        let message = format!("Outbound {} of {name} leads nowhere: there is no {wanted}", outbound.port);
        let advice = "Start the service, or correct `backendRef` in the Dataplane; `ursactl get meshservices` lists the services";
        return (None, CallFinding::failed(CallStep::Name, message, advice));
    };
    let message = format!("Outbound {} of {name} is {}", outbound.port, title(state, backend.destination));
    let found = Found {
        backend,
        is_hostname: false,
        is_pod: false,
    };
    (Some(found), CallFinding::ok(CallStep::Name, message))
}

/// Explains a call to the inbound of a machine at its own address, which is plain text. Returns `None` if no instance has that address.
fn of_instance(state: &MeshDiagnosisState<'_>, address: IpAddr, port: Option<&str>, at: &str) -> Option<CallFinding> {
    let machines = state.proxies.iter().filter(|proxy| !is_pod(proxy) && !address.is_loopback());
    let there = machines.filter(|proxy| proxy.spec.networking.address.parse() == Ok(address));
    let mut inbounds = there.flat_map(|proxy| proxy.spec.networking.inbound.iter().map(move |inbound| (proxy, inbound)));
    let (proxy, inbound) = inbounds.find(|(_, inbound)| port == Some(&inbound.port.to_string()))?;
    let it = format!(
        "{at} is an inbound of {}. A call to its address is plain text",
        proxy.resource.display_name()
    );
    Some(match state.accepts(proxy, &inbound.section()).include_plain_text() {
        true => CallFinding::unknown(
            CallStep::Name,
            format!("{it}, which it accepts, whoever calls"),
            "`ursactl why outside SERVICE` checks such a call",
        ),
        false => CallFinding::failed(CallStep::Name, format!("{it}, which it refuses"), "Call the service by its name"),
    })
}

/// The hostname generators: first the stored ones, then the defaults, which apply even if none is stored.
fn generators(state: &MeshDiagnosisState<'_>) -> Vec<HostnameGenerator> {
    let mut stored = state.catalog.list(Kind::HostnameGenerator);
    stored.sort_by_key(|generator| (generator.zone().is_none(), generator.created));
    let stored = stored.iter().filter_map(|generator| generator.spec().ok());
    let defaults = [false, true].into_iter().flat_map(hostname_generator::defaults);
    let defaults = defaults.chain(hostname_generator::built_in());
    stored
        .chain(defaults.filter_map(|(_, spec)| serde_json::from_value(spec).ok()))
        .collect()
}

/// Returns a copy of a resource with the labels that it has in `zone`. In that zone, a resource from another zone has the origin label
/// `global`. This matters because HostnameGenerators select by that label.
fn seen_in(resource: &Resource, zone: &str) -> Resource {
    let mut labels = resource.labels.clone();
    if resource.zone() != Some(zone) {
        labels.insert(labels::ORIGIN.to_owned(), "global".to_owned());
    }
    Resource::unstored(resource.key.clone(), labels, serde_json::Value::Null)
}

fn by_hostname<'a>(state: &'a MeshDiagnosisState<'_>, caller: &ParsedResource<Dataplane>, host: &str) -> Option<&'a ServiceDestination> {
    if !host.contains('.') {
        return None;
    }
    let zone = state.zone(&caller.resource);
    let all = state.picture.destinations.iter();
    let all: Vec<(&ServiceDestination, Resource)> = all.map(|d| (d, seen_in(d.resource(), zone))).collect();
    let named = |generator: &HostnameGenerator, seen: &Resource| {
        generator.selects(seen) && generator.hostname(seen, zone).is_ok_and(|name| name == host)
    };
    let found = generators(state).into_iter();
    let mut found = found.filter_map(|generator| all.iter().find(|(_, seen)| named(&generator, seen)));
    found.next().map(|(destination, _)| *destination)
}

/// The hostnames by which the caller can call a destination.
fn hostnames(state: &MeshDiagnosisState<'_>, caller: &ParsedResource<Dataplane>, destination: &ServiceDestination) -> BTreeSet<String> {
    let zone = state.zone(&caller.resource);
    let seen = seen_in(destination.resource(), zone);
    let selecting = generators(state).into_iter().filter(|generator| generator.selects(&seen));
    selecting.filter_map(|generator| generator.hostname(&seen, zone).ok()).collect()
}

/// Finds a service by display name, stored name or Kubernetes-style `name.namespace`. If several match, prefers a service for which the
/// caller has an outbound, and then the one nearest to the caller.
fn by_name<'a>(
    state: &'a MeshDiagnosisState<'_>,
    caller: &ParsedResource<Dataplane>,
    written: &ParsedName,
) -> Option<&'a ServiceDestination> {
    let short = ["svc.cluster.local", "svc"]
        .iter()
        .find_map(|end| written.host.strip_suffix(end)?.strip_suffix('.'));
    let (name, namespace) = match short.unwrap_or(&written.host).split_once('.') {
        Some((name, namespace)) => (name, Some(namespace)),
        None => (written.host.as_str(), None),
    };
    let is_called = |destination: &&ServiceDestination| {
        let resource = destination.resource();
        let is_named = resource.name() == written.host
            || resource.display_name() == written.host
            || resource.display_name() == name && namespace.is_some() && resource.label(labels::K8S_NAMESPACE) == namespace;
        is_named && written.kind.is_none_or(|kind| kind == resource.kind())
    };
    let reachable: BTreeSet<Kri> = match caller.spec.networking.outbound.is_empty() {
        true => BTreeSet::new(),
        false => reachable(caller, &state.picture.destinations)
            .into_keys()
            .map(|kri| kri.with_section(""))
            .collect(),
    };
    let own = (state.zone(&caller.resource), caller.resource.label(labels::K8S_NAMESPACE));
    let distance = |destination: &&ServiceDestination| {
        let resource = destination.resource();
        let place = match destination {
            ServiceDestination::Service(..) if (state.zone(resource), resource.label(labels::K8S_NAMESPACE)) == own => 0,
            ServiceDestination::Service(..) if state.zone(resource) == own.0 => 1,
            ServiceDestination::MultiZone(_) => 2,
            ServiceDestination::Service(..) => 3,
            ServiceDestination::External(_) => 4,
        };
        (!reachable.contains(&destination.kri()), place)
    };
    state.picture.destinations.iter().filter(is_called).min_by_key(distance)
}

fn missing(state: &MeshDiagnosisState<'_>, caller: &ParsedResource<Dataplane>, written: &ParsedName) -> CallFinding {
    let host = &written.host;
    let message = format!("There is no service {host:?} that {} could call", caller.resource.display_name());
    let all = || state.picture.destinations.iter();
    // A name such as `backend.svc.mesh.local` resolves only in the service's own zone. If another zone has the service, suggest its host name.
    let first = host.split('.').next().unwrap_or_default();
    let namesakes = || all().filter(|d| d.resource().display_name() == first);
    // A Pod may call a Service that is not in the mesh, while another namespace of its cluster has a service of that name.
    let is_cluster_name = is_pod(caller) && !host.ends_with(".mesh.local");
    let is_neighbour = |d: &&ServiceDestination| is_cluster_name && state.zone(d.resource()) == state.zone(&caller.resource);
    let neighbour = namesakes()
        .filter(is_neighbour)
        .find_map(|d| d.resource().label(labels::K8S_NAMESPACE));
    if let (Some(other), None) = (namesakes().next(), neighbour) {
        let names = hostnames(state, caller, other);
        if let Some(name) = names.first() {
            let advice = format!("Call {name}: that is {}", title(state, other));
            return CallFinding::failed(CallStep::Name, message, advice);
        }
    }
    let names: BTreeSet<&str> = all().map(|destination| destination.resource().display_name()).collect();
    let names: Vec<&str> = names.into_iter().collect();
    let near = nearest(first, &names);
    if is_cluster_name {
        let message = format!("{host:?} is no service of the mesh, so Ursa cannot follow the call");
        let near = neighbour
            .map(|namespace| format!("{first}.{namespace}"))
            .or(near.map(str::to_owned));
        let guess = near.map(|near| format!("Did you mean {near}? ")).unwrap_or_default();
        let advice = "If it is a Service of type ExternalName, ask about the name that it stands for. MeshPassthrough decides about a \
            Service without sidecars or with the annotation `kuma.io/ignore`, and about a server outside of the cluster. \
            `kubectl describe service` shows the event ServiceDiffers if the mesh changes its calls";
        return CallFinding::unknown(CallStep::Name, message, guess + advice);
    }
    let advice = match near {
        Some(near) => format!("Did you mean {near}?"),
        None if host.contains('.') && !host.ends_with(".mesh.local") => {
            "A server outside of the mesh is a service once there is a MeshExternalService for it; without one MeshPassthrough decides about the call"
                .to_owned()
        }
        None if names.is_empty() => "There are no services: start a proxy with an inbound".to_owned(),
        None => format!("There are {}; `ursactl get services` lists all", listed(names.into_iter())),
    };
    CallFinding::failed(CallStep::Name, message, advice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_name_parses_from_names_urls_and_addresses() {
        for (text, kind, host, port) in [
            ("backend", None, "backend", None),
            ("http://[fd00::7]/", None, "fd00::7", Some("80")),
            ("backend:8080", None, "backend", Some("8080")),
            ("Backend.svc.mesh.local.", None, "backend.svc.mesh.local", None),
            ("http://backend.svc.mesh.local/a:b?c", None, "backend.svc.mesh.local", Some("80")),
            ("http://backend:8080/", None, "backend", Some("8080")),
            ("http://backend:8080?x=/admin", None, "backend", Some("8080")),
            ("backend:8080/health", None, "backend", Some("8080")),
            ("meshexternalservices/api", Some(Kind::MeshExternalService), "api", None),
            ("MeshService/backend:http", Some(Kind::MeshService), "backend", Some("http")),
        ] {
            let wanted = ParsedName {
                kind,
                host: host.to_owned(),
                port: port.map(str::to_owned),
            };
            assert_eq!(ParsedName::parse(text), wanted, "{text}");
        }
    }
}
