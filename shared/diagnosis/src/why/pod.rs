//! Resolves a call to a Pod's own address, as `zone-cp/envoy/src/outbound/pods.rs` does for the caller's sidecar.

use std::net::IpAddr;

use ursa_model::{
    kind::{dataplane::Dataplane, mesh_service::is_behind},
    on_demand::PODS_FEATURE,
    service_labels::{excludes_port, is_pod, second_address},
};
use ursa_policy::{DestinationPort, ParsedResource};

use super::{CallFinding, CallStep, mesh::MeshDiagnosisState};

/// Returns the service's port that such a call counts for, and the finding. Returns `None` if no Pod of the mesh has the address.
pub(super) fn find<'a>(
    state: &'a MeshDiagnosisState<'_>,
    caller: &ParsedResource<Dataplane>,
    address: IpAddr,
    port: Option<&str>,
) -> Option<(Option<DestinationPort<'a>>, CallFinding)> {
    let mut pods = state
        .proxies
        .iter()
        .filter(|pod| is_pod(&pod.resource) && state.zone(&pod.resource) == state.zone(&caller.resource));
    let pod = pods.find(|pod| pod.spec.networking.address.parse() == Ok(address) || second_address(&pod.resource) == Some(address))?;
    let it = format!("{address} is Pod {}", pod.resource.display_name());
    let unknown = |what: &str, advice: &str| Some((None, CallFinding::unknown(CallStep::Name, format!("{it}, {what}"), advice)));
    let features = state
        .insight(&caller.resource)
        .and_then(|insight| insight.metadata?.get("features")?.as_array().cloned());
    if features.is_some_and(|features| features.iter().all(|feature| feature != PODS_FEATURE)) {
        return unknown(
            "which the caller's older sidecar calls in plain text",
            "Run `ursactl upgrade proxies`, or call the Service",
        );
    }
    let mut inbounds = pod
        .spec
        .networking
        .inbound
        .iter()
        .filter(|inbound| !excludes_port(&pod.resource, inbound.port));
    let Some(inbound) = inbounds.find(|inbound| port.is_none_or(|port| inbound.port.to_string() == port)) else {
        let advice = "Strict mutual TLS refuses that, unless the port bypasses the sidecar. Declare the port as a `containerPort`";
        return unknown("whose sidecar does not serve this port, so the call is plain text", advice);
    };
    let services = state.picture.destinations.iter().filter(|destination| {
        let whole = destination
            .service()
            .filter(|service| service.spec.selector.dataplane_ref.is_none());
        whole.is_some_and(|service| is_behind(&service.resource, &service.spec.selector, &pod.resource))
    });
    let mut ports = services.flat_map(|destination| destination.ports().iter().map(move |port| DestinationPort { destination, port }));
    let Some(backend) = ports.find(|to| inbound.serves(&to.port.target())) else {
        let advice = "The call needs a MeshTrafficPermission without a path. A MeshJWT or an external authorization closes the port. \
            List the port in a Service to have the call explained";
        return unknown("and no Service lists this port, so the mesh carries the call as TCP", advice);
    };
    let service = backend.destination.resource().display_name();
    let message =
        format!("{it}. The call reaches only this Pod, and no route applies. The next steps are about all Pods of service {service}");
    Some((Some(backend), CallFinding::ok(CallStep::Name, message)))
}
