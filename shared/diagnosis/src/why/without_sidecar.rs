//! Explains a call from `outside`: a caller without a sidecar, such as a load balancer. It calls a service's instances directly, in plain text.

use std::{collections::BTreeSet, sync::Arc};

use serde_json::json;
use ursa_model::{Kind, Resource, ResourceKey, kind::dataplane::Dataplane, labels::ZONE};
use ursa_policy::ParsedResource;
use ursa_traffic::{TrafficEdge, edge::OUTSIDE};

use super::{
    CallDiagnosisInput, CallExplanation, CallFinding, CallProxyPair, CallStep, branches, called, calls, follow::Call,
    mesh::MeshDiagnosisState, name, pair::qualified, request::Request, unlisted,
};
use crate::{evidence, hazards::MeshCheckCache, listed};

/// Returns a Dataplane that stands for the callers without a sidecar in a zone.
fn stand_in(mesh: &str, zone: &str) -> Option<Arc<ParsedResource<Dataplane>>> {
    let (key, labels) = (
        ResourceKey::new(Kind::Dataplane, mesh, OUTSIDE).ok()?,
        [(ZONE.to_owned(), zone.to_owned())],
    );
    let resource = Resource::unstored(key, labels.into(), json!({"networking": {"address": ""}}));
    ParsedResource::parse(Arc::new(resource)).ok().map(Arc::new)
}

/// Whether a Dataplane stands for callers without a sidecar. Each real one has an address.
pub(super) fn is_stand_in(proxy: &ParsedResource<Dataplane>) -> bool {
    proxy.spec.networking.address.is_empty() && proxy.resource.name() == OUTSIDE
}

/// Checks the called side in each zone that has a service of the given name.
pub(super) fn explain(state: &MeshDiagnosisState<'_>, asked: &CallDiagnosisInput<'_>) -> CallExplanation {
    let (survey, request) = (MeshCheckCache::new(asked.catalog, asked.mesh), Request::parse(asked.service));
    let zones = BTreeSet::from_iter(
        state
            .picture
            .destinations
            .iter()
            .filter_map(|one| Some(state.zone(&one.service()?.resource))),
    );
    let mut steps = vec![CallFinding::ok(
        CallStep::Caller,
        "outside stands for the callers without a sidecar; their network was not checked",
    )];
    let host = name::ParsedName::parse(asked.service).host;
    let namesakes = state.picture.destinations.named(&host).iter().filter_map(|one| one.service());
    let namesakes = BTreeSet::from_iter(namesakes.map(|service| qualified(&host, &service.resource)));
    if namesakes.len() > 1 && !namesakes.contains(&host) {
        let message = format!("{host} is in several namespaces");
        steps.push(CallFinding::unknown(
            CallStep::Name,
            message,
            format!("Write one of {}", listed(namesakes)),
        ));
        return CallExplanation { steps, ends: None };
    }
    let (mut ways, mut first, mut failure, mut checked) = (Vec::new(), None, None, BTreeSet::new());
    // Some names resolve only in the service's zone, and some only in the others.
    for caller in zones.into_iter().filter_map(|zone| stand_in(asked.mesh, zone)) {
        let (found, finding) = name::find(state, &caller, asked.service);
        let Some(name::Found { backend, .. }) = found else {
            failure = Some(finding);
            continue;
        };
        let zone = backend.destination.service().map(|service| state.zone(&service.resource));
        let Some(caller) = zone
            .filter(|zone| checked.insert(*zone))
            .and_then(|zone| stand_in(asked.mesh, zone))
        else {
            continue;
        };
        let Some(target) = called::targets(state, &caller, &backend)
            .into_iter()
            .find(|target| !target.is_other_zone)
        else {
            continue;
        };
        let call = Call {
            state,
            survey: &survey,
            reports: asked.reports,
            caller: &caller,
            is_check: false,
        };
        let mut trail = call.arrive(&target, &request, vec![finding]);
        trail.backends.push(backend.kri());
        ways.push((format!("Calls to zone {}", target.zone), trail));
        first.get_or_insert((caller, backend));
    }
    let Some((caller, backend)) = first else {
        if let Some(findings) = stand_in(asked.mesh, state.here()).and_then(|caller| unlisted::explain(state, &caller, asked.service)) {
            steps.extend(findings);
            return CallExplanation { steps, ends: None };
        }
        let message = "A caller without a sidecar reaches only the instances of a MeshService";
        steps.push(
            failure.unwrap_or_else(|| CallFinding::failed(CallStep::Name, message, "Name one; `ursactl get meshservices` lists them")),
        );
        return CallExplanation { steps, ends: None };
    };
    let trail = branches::join(CallStep::Zone, ways);
    let ends = CallProxyPair {
        edge: TrafficEdge {
            mesh: asked.mesh.to_owned(),
            from: evidence::caller(&caller.resource),
            to: evidence::callee(backend.kri()),
        },
        timeouts: String::new(),
        limits: String::new(),
        is_tcp: !backend.port.is_http_like(),
        names_path: request.path.is_some(),
        caller: caller.resource.clone(),
        cluster: backend.kri().to_string(),
        backends: trail.backends,
        called: trail.called,
    };
    steps.extend(trail.findings.into_iter().chain(calls::rollouts(asked.catalog, &ends)));
    CallExplanation { steps, ends: Some(ends) }
}
