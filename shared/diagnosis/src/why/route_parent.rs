//! Explains a service that the caller reaches only as the backend of a route, such as a canary. That needs no outbound for the backend.

use ursa_policy::{DestinationPort, ServiceDestination};
use ursa_rollout::{service_name, splits::route_splits};

use super::{CallFinding, branches::MAX_BRANCHES, call_path, follow::Call, name::Found, pair::qualified, routes};

/// Checks that the caller has an outbound for the service. If it has none, the finding names a service whose route leads there.
pub(super) fn check_outbound(call: &Call<'_>, found: &Found<'_>) -> CallFinding {
    let mut finding = call_path::outbound(call.state, call.caller, found);
    if let Some((route, parent)) = finding.has_failed().then(|| find(call, &found.backend)).flatten() {
        let (caller, service) = (call.caller.resource.display_name(), name(call, parent.destination));
        finding.message += &format!(". That stops only direct calls: {route} sends its calls of {service} there");
        finding.advice = format!(
            "`ursactl why {caller} {service}:{}` checks the calls along that route. For direct calls: {}",
            parent.port.port, finding.advice
        );
    }
    finding
}

/// Returns a route of the caller that leads to `backend`, and the port that the caller calls for that.
fn find<'a>(call: &Call<'a>, backend: &DestinationPort<'_>) -> Option<(String, DestinationPort<'a>)> {
    let (state, wanted) = (call.state, backend.kri());
    let mut splits = route_splits(state.catalog, state.mesh, &state.picture.destinations);
    splits.retain(|split| split.backends.iter().any(|backend| backend.kri() == wanted));
    splits.dedup_by_key(|split| split.parent.kri());
    let parents = splits.iter().take(MAX_BRANCHES).map(|split| split.parent);
    let mut ports = parents.flat_map(|destination| destination.ports().iter().map(move |port| DestinationPort { destination, port }));
    ports.find_map(|parent| {
        let route = routes::leading_to(call, &parent, &wanted)?;
        let found = Found {
            backend: parent,
            is_hostname: false,
            is_pod: false,
        };
        (!call_path::outbound(state, call.caller, &found).has_failed()).then_some((route, found.backend))
    })
}

/// Names a service as `ursactl` takes it. One in another zone than the caller's gets its zone.
fn name(call: &Call<'_>, service: &ServiceDestination) -> String {
    let resource = service.resource();
    let (name, zone) = (qualified(&service_name(resource), resource), call.state.zone(resource));
    match zone == call.state.zone(&call.caller.resource) {
        true => name,
        false => format!("{zone}/{name}"),
    }
}
