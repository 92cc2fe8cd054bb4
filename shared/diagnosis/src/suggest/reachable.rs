//! Suggests `reachableBackends` for each workload with transparent proxying: the services that it has called. A suggestion is a fragment of a Dataplane or
//! Pod, not a whole resource.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use ursa_model::{
    Kind, Kri,
    kind::{dataplane::Dataplane, mesh_http_route::BackendRef},
    labels,
};
use ursa_policy::{ParsedResource, resolve_backend};
use ursa_traffic::{CallingWorkload, ledger::EdgeTraffic};

use super::{PolicySuggestion, PolicySuggestions, called};
use crate::{evidence, why::MeshDiagnosisState};

pub fn reachable_backends(state: &MeshDiagnosisState<'_>, flows: &[EdgeTraffic]) -> PolicySuggestions {
    let mut calls: BTreeMap<&CallingWorkload, BTreeSet<Kri>> = BTreeMap::new();
    for flow in flows {
        let service = called(state, &flow.edge).map(|port| port.destination.kri());
        calls.entry(&flow.edge.from).or_default().extend(service);
    }
    let redirected = state
        .proxies
        .iter()
        .filter(|proxy| proxy.spec.networking.transparent_proxying.is_some());
    let workloads: BTreeMap<CallingWorkload, _> = redirected.map(|proxy| (evidence::caller(&proxy.resource), proxy)).collect();
    let mut found = PolicySuggestions::default();
    for (caller, proxy) in workloads {
        let title = format!("{caller} in {}", caller.zone);
        let Some(mut services) = calls.remove(&caller).filter(|services| !services.is_empty()) else {
            found.skipped.push(format!("{title}: it has called no service"));
            continue;
        };
        services.extend(routed_to(state, proxy, &services));
        let list = json!({"refs": services.iter().map(reference).collect::<Vec<_>>()});
        let (place, resource) = match caller.namespace.is_empty() {
            true => (
                "its Dataplanes",
                json!({"networking": {"transparentProxying": {"reachableBackends": list}}}),
            ),
            // The annotation takes YAML, and JSON is valid YAML.
            false => (
                "the template of its Pods",
                json!({"metadata": {"annotations": {"kuma.io/reachable-backends": list.to_string()}}}),
            ),
        };
        let notes = vec![format!("{title}: add this to {place}")];
        found.items.push(PolicySuggestion { resource, notes });
    }
    found
}

/// Returns the services that have a route to one of `services`. The traffic statistics show only the route's backend, but the proxy must
/// also be able to reach the service that the application originally called.
fn routed_to(state: &MeshDiagnosisState<'_>, proxy: &ParsedResource<Dataplane>, services: &BTreeSet<Kri>) -> Vec<Kri> {
    let (matched, destinations) = (state.picture.matched(proxy), &state.picture.destinations);
    let tables = [Kind::MeshHTTPRoute, Kind::MeshTCPRoute].map(|kind| matched.outbound.get(&kind));
    let mut found = Vec::new();
    for (target, route) in tables.into_iter().flatten().flat_map(|rules| rules.iter()) {
        let rules = route.conf["rules"].as_array().into_iter().flatten();
        let backends = rules.filter_map(|rule| rule["default"]["backendRefs"].as_array()).flatten();
        let namespace = route.origins.last().map_or("", |origin| &origin.policy.namespace);
        let is_called = |backend: &Value| {
            let backend: Option<BackendRef> = serde_json::from_value(backend.clone()).ok();
            let port = backend.and_then(|backend| resolve_backend(&backend, namespace, destinations));
            port.is_some_and(|port| services.contains(&port.destination.kri()))
        };
        if backends.into_iter().any(is_called) {
            found.extend(destinations.get(target).map(|destination| destination.kri()));
        }
    }
    found
}

fn reference(service: &Kri) -> Value {
    let all = [
        (labels::DISPLAY_NAME, &service.name),
        (labels::K8S_NAMESPACE, &service.namespace),
        (labels::ZONE, &service.zone),
    ];
    let labels: BTreeMap<_, _> = all.into_iter().filter(|(_, value)| !value.is_empty()).collect();
    json!({"kind": service.kind().map(Kind::name), "labels": labels})
}
