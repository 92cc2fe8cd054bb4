//! The first step of the diagnosis: finds the caller's proxy.

use std::{collections::BTreeSet, sync::Arc};

use ursa_model::kind::mesh_service::is_behind;
use ursa_model::{Resource, kind::dataplane::Dataplane, labels, read::nearest};
use ursa_policy::ParsedResource;
use ursa_traffic::edge::names;

use super::{
    CallFinding, CallStep, cut_off,
    mesh::{Connection, MeshDiagnosisState, listed},
};

type Proxies = Vec<Arc<ParsedResource<Dataplane>>>;

/// Finds the calling proxy by the name of a Dataplane, a workload or a service, as `[ZONE/]NAME[.NAMESPACE]`. Prefers a connected proxy.
pub(super) fn find(state: &MeshDiagnosisState<'_>, caller: &str) -> (Option<Arc<ParsedResource<Dataplane>>>, CallFinding) {
    let (named_zone, name) = caller.split_once('/').map_or((None, caller), |(zone, name)| (Some(zone), name));
    let means = |own: &str, proxy: &ParsedResource<Dataplane>| names(name, own, namespace(&proxy.resource));
    let called = |proxy: &&Arc<ParsedResource<Dataplane>>| proxy.resource.name() == name || means(proxy.resource.display_name(), proxy);
    let of_workload = |proxy: &&Arc<ParsedResource<Dataplane>>| means(proxy.resource.reported_workload(), proxy);
    let of_account = |proxy: &&Arc<ParsedResource<Dataplane>>| means(proxy.resource.workload(), proxy);
    let by =
        |wanted: &dyn Fn(&&Arc<ParsedResource<Dataplane>>) -> bool| -> Proxies { state.proxies.iter().filter(wanted).cloned().collect() };
    let lost = state.lost.iter().map(|(proxy, _)| proxy);
    let lost = lost
        .filter(|proxy| called(proxy) || of_workload(proxy) || of_account(proxy))
        .cloned()
        .collect();
    let found = [by(&called), by(&of_workload), by(&of_account), of_service(state, name), lost];
    let is_in = |zone: &str, proxy: &Arc<ParsedResource<Dataplane>>| state.zone(&proxy.resource) == zone;
    let is_wanted = |proxy: &Arc<ParsedResource<Dataplane>>| named_zone.is_none_or(|zone| is_in(zone, proxy));
    let anywhere = BTreeSet::from_iter(found.iter().flatten().map(|proxy| state.zone(&proxy.resource).to_owned()));
    let mut found = found.into_iter().find(|found| found.iter().any(is_wanted)).unwrap_or_default();
    found.retain(is_wanted);
    found.sort_by_key(|proxy| state.connection(&proxy.resource) != Connection::Online);
    let Some(proxy) = found.first().cloned() else {
        let elsewhere = named_zone.filter(|_| !anywhere.is_empty()).map(|zone| {
            let advice = format!("It runs in {}", listed(&anywhere));
            CallFinding::failed(CallStep::Caller, format!("{name} has no proxy in zone {zone:?}"), advice)
        });
        return (None, elsewhere.unwrap_or_else(|| missing(state, name)));
    };
    let title = proxy.resource.display_name();
    let zone = state.zone(&proxy.resource);
    // Stopped proxies make no calls, so a zone that has only such proxies needs no answer of its own.
    let running = found
        .iter()
        .filter(|proxy| !matches!(state.connection(&proxy.resource), Connection::Offline(_)));
    let others = running.map(|proxy| state.zone(&proxy.resource)).filter(|other| *other != zone);
    let others = BTreeSet::from_iter(others.map(str::to_owned));
    found.retain(|proxy| is_in(zone, proxy));
    let namespaces = BTreeSet::from_iter(found.iter().filter_map(|proxy| proxy.resource.label(labels::K8S_NAMESPACE)));
    if namespaces.len() > 1 {
        let full = Vec::from_iter(namespaces.iter().map(|namespace| format!("{name}.{namespace}")));
        let advice = format!("Write one of {}", listed(&full));
        return (
            None,
            CallFinding::failed(CallStep::Caller, format!("{name} is in several namespaces"), advice),
        );
    }
    let mut message = format!("{title} of zone {zone}");
    if found.len() > 1 {
        message += &format!(" stands for the {} proxies of {name}", found.len());
    }
    if let Some(time) = state.lost_at(&proxy.resource) {
        let message = format!("{message} is lost since {}", time.rfc3339());
        let advice = "`ursactl events --warnings` says what happened, such as a refused token";
        let finding = cut_off::may_still_call(state, &proxy, &message, advice);
        let expired = || CallFinding::failed(CallStep::Caller, format!("{message}, and has no valid certificate"), advice);
        return (Some(proxy), finding.unwrap_or_else(expired));
    }
    let mut finding = match state.connection(&proxy.resource) {
        Connection::Online if found.len() > 1 => CallFinding::ok(CallStep::Caller, message),
        Connection::Online => CallFinding::ok(CallStep::Caller, message + " is connected"),
        Connection::Unknown => CallFinding::unknown(
            CallStep::Caller,
            format!("{message}; zone {zone} is not connected, so the state of its proxies is unknown here"),
            format!("Ask the control plane of zone {zone}, or find out why the zone is unreachable: `ursactl describe zone {zone}`"),
        ),
        Connection::AtKuma => CallFinding::unknown(
            CallStep::Caller,
            format!("{message} still belongs to Kuma, so Kuma's policies route its calls"),
            "Inspect it with kumactl",
        ),
        Connection::Offline(since) => {
            let has_connected = since.is_some();
            let message = format!("{message} is not connected to its control plane{}", left(since));
            let advice = format!(
                "`ursactl describe proxy {title}` says what happened, such as a refused token. Start its sidecar only if it has stopped"
            );
            let finding = cut_off::may_still_call(state, &proxy, &message, &advice).filter(|_| has_connected);
            finding.unwrap_or_else(|| CallFinding::failed(CallStep::Caller, message, advice))
        }
    };
    if !others.is_empty() {
        finding.message += &format!("; {name} also runs in {}", listed(&others));
        finding.zones = [zone.to_owned()].into_iter().chain(others).collect();
    }
    (Some(proxy), finding)
}

/// Describes, for a message, since when a proxy has been offline.
pub(super) fn left(since: Option<String>) -> String {
    since.map_or_else(|| ", and never was".to_owned(), |since| format!(" since {since}"))
}

fn namespace(resource: &Resource) -> &str {
    resource.label(labels::K8S_NAMESPACE).unwrap_or_default()
}

fn of_service(state: &MeshDiagnosisState<'_>, name: &str) -> Proxies {
    let services = state.picture.destinations.iter();
    let services = Vec::from_iter(services.filter(|service| name.starts_with(service.resource().display_name())));
    let is_member = |proxy: &&Arc<ParsedResource<Dataplane>>| {
        let named = services
            .iter()
            .filter(|service| names(name, service.resource().display_name(), namespace(&proxy.resource)));
        let mut members = named.flat_map(|service| service.members());
        members.any(|service| is_behind(&service.resource, &service.spec.selector, &proxy.resource))
    };
    state.proxies.iter().filter(is_member).cloned().collect()
}

fn missing(state: &MeshDiagnosisState<'_>, name: &str) -> CallFinding {
    let resources = || state.proxies.iter().map(|proxy| &proxy.resource);
    let workloads = resources().map(|proxy| proxy.reported_workload());
    let mut known: Vec<&str> = workloads.chain(resources().map(|proxy| proxy.display_name())).collect();
    known.sort_unstable();
    known.dedup();
    let advice = match nearest(name, &known) {
        Some(near) => format!("Did you mean {near}?"),
        None if known.is_empty() => "No proxy of this mesh is known here; `ursactl events --warnings` says if one was refused".to_owned(),
        None => format!("There are {}; `ursactl get proxies` lists all", listed(known.into_iter())),
    };
    CallFinding::failed(
        CallStep::Caller,
        format!("There is no proxy, workload or service {name:?} in mesh {}", state.mesh),
        advice,
    )
}
