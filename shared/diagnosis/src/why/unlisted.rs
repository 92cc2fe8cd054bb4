//! Finds a port that Pods declare and that no Service lists, such as that of their metrics, and explains a call to it.

use std::{collections::BTreeMap, sync::Arc};

use ursa_model::{
    Kind, Resource, ResourceKey,
    kind::{
        dataplane::{Dataplane, DataplaneInbound},
        mesh_service::{MeshService, MeshServicePort, is_behind},
    },
    labels::{DISPLAY_NAME, K8S_NAMESPACE, ZONE},
    service_labels::is_pod,
};
use ursa_policy::{DestinationPort, ParsedResource, ServiceDestination};
use ursa_traffic::{CalledServicePort, edge::names};

use super::{
    CallFinding, CallStep, MeshDiagnosisState, ZoneDiagnosisFacts,
    called::{ServingProxy, Target},
    follow::Call,
    name::ParsedName,
    permission,
    request::Request,
    without_sidecar::is_stand_in,
};
use crate::hazards::MeshCheckCache;

type Proxy = Arc<ParsedResource<Dataplane>>;

/// Returns the ports without a Service that `name` and `port` mean, each with its Pods and their inbounds. `name` is a service or a
/// workload, as `NAME[.NAMESPACE]`. `port` is a number or a name. With `is_scrape`, a Service may lead to the port too.
pub(crate) fn find<'a>(
    state: &'a MeshDiagnosisState<'_>,
    name: &str,
    port: &str,
    is_scrape: bool,
) -> BTreeMap<CalledServicePort, Vec<(&'a Proxy, &'a DataplaneInbound)>> {
    let is_named = |own: &str, resource: &Resource| names(name, own, resource.label(K8S_NAMESPACE).unwrap_or_default());
    let services = state.picture.destinations.iter().filter_map(ServiceDestination::service);
    let services = Vec::from_iter(services.filter(|service| is_named(service.resource.display_name(), &service.resource)));
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for pod in state.proxies.iter().filter(|proxy| is_pod(&proxy.resource)) {
        let mut inbounds = pod.spec.networking.inbound.iter();
        let Some(inbound) = inbounds.find(|one| (is_scrape || one.is_ignored()) && (one.section() == port || one.port.to_string() == port))
        else {
            continue;
        };
        let service = services
            .iter()
            .find(|one| is_behind(&one.resource, &one.spec.selector, &pod.resource));
        let workload = Some(pod.resource.reported_workload()).filter(|own| is_named(own, &pod.resource));
        if let Some(own) = service.map(|service| service.resource.display_name()).or(workload) {
            found.entry(port_of(state, pod, own, inbound)).or_default().push((pod, inbound));
        }
    }
    found
}

/// Returns the name under which the statistics count the calls to a Pod's port without a Service. `owner` is its service or its workload.
pub(crate) fn port_of(state: &MeshDiagnosisState<'_>, pod: &Proxy, owner: &str, inbound: &DataplaneInbound) -> CalledServicePort {
    CalledServicePort {
        kind: Kind::MeshService.name().to_owned(),
        zone: state.zone(&pod.resource).to_owned(),
        namespace: pod.resource.label(K8S_NAMESPACE).unwrap_or_default().to_owned(),
        name: owner.to_owned(),
        port: inbound.section(),
    }
}

/// Explains a call to such a port. Returns `None` if `text` names none that the caller can reach. A caller without a zone reaches all.
pub(super) fn explain(state: &MeshDiagnosisState<'_>, caller: &Proxy, text: &str) -> Option<Vec<CallFinding>> {
    let (written, zone) = (ParsedName::parse(text), state.zone(&caller.resource));
    let is_scrape = is_stand_in(caller) && Request::parse(text).path.is_some();
    let mut all = find(state, &written.host, written.port.as_deref()?, is_scrape);
    all.retain(|port, _| zone.is_empty() || port.zone == zone);
    let (survey, request) = (MeshCheckCache::new(state.catalog, state.mesh), Request::parse(text));
    let call = Call {
        state,
        survey: &survey,
        reports: &ZoneDiagnosisFacts::default(),
        caller,
        is_check: false,
    };
    let mut steps = Vec::new();
    for (port, pods) in &all {
        let message = format!("Callers reach {port} only at the address of a Pod");
        steps.push(CallFinding::ok(CallStep::Name, message));
        steps.extend(check(&call, port, pods, request.path.as_deref()));
    }
    (!steps.is_empty()).then_some(steps)
}

/// Checks the permissions of a port as if a service listed it.
fn check(call: &Call<'_>, port: &CalledServicePort, pods: &[(&Proxy, &DataplaneInbound)], path: Option<&str>) -> Option<CallFinding> {
    let labels = [(ZONE, &port.zone), (K8S_NAMESPACE, &port.namespace), (DISPLAY_NAME, &port.name)];
    let labels = labels.map(|(key, value)| (key.to_owned(), value.clone())).into();
    let key = ResourceKey::new(Kind::MeshService, call.state.mesh, &port.name).ok()?;
    let service = ParsedResource {
        resource: Arc::new(Resource::unstored(key, labels, serde_json::Value::Null)),
        spec: MeshService::default(),
    };
    let (_, first) = pods.first()?;
    let own = MeshServicePort {
        name: first.section(),
        port: first.port,
        target_port: None,
        app_protocol: first.protocol().to_owned(),
    };
    let destination = &ServiceDestination::Service(Arc::new(service), None);
    let target = Target {
        backend: DestinationPort { destination, port: &own },
        title: port.to_string(),
        zone: port.zone.clone(),
        is_other_zone: false,
        spans_zones: false,
        sni: String::new(),
        member: None,
        proxies: pods.iter().map(|(pod, _)| Arc::clone(pod)).collect(),
    };
    let served = Vec::from_iter(pods.iter().map(|(pod, inbound)| ServingProxy {
        proxy: Arc::clone(pod),
        section: inbound.section(),
        statistics: String::new(),
    }));
    permission::check(call, &target, &served, path, &[])
}
