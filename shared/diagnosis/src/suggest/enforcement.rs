//! Finds the proxies that check the permissions for a call, and collects the callers of each port.

use std::{collections::BTreeMap, sync::Arc};

use serde_json::{Value, json};
use ursa_model::service_labels::excludes_port;
use ursa_model::{
    Kind, Labels, Resource,
    kind::{
        dataplane::{Dataplane, ListenerType},
        mesh_external_service::EGRESS_ZONE,
        mesh_service::{MeshService, MeshServicePort, TargetPort},
    },
    labels,
    sni::sni,
};
use ursa_policy::{DestinationPort, ParsedResource, ServiceDestination, select::has_labels};
use ursa_rollout::splits::{RouteSplit, route_splits};
use ursa_traffic::{CalledServicePort, CallingWorkload, ledger::EdgeTraffic, outside::PassthroughHostTraffic};

use super::{ANY_NAMESPACE, FOR_OUTSIDE, UNLOCKED, called, callee, policy};
use crate::{
    connected::ServiceProxyIndex,
    evidence,
    why::{
        MeshDiagnosisState,
        callers::{IdentityHolders, placed},
        member_port, targets,
    },
};

/// A place where permissions are checked: one port of a service in one zone, or the egresses of a zone for one external service.
#[derive(Default)]
pub(super) struct EnforcementPoint {
    /// The labels that select the proxies of this enforcement point.
    labels: Labels,
    /// The proxies of this enforcement point, each with the name of the inbound or listener that receives the calls.
    pub(super) proxies: Vec<(Arc<ParsedResource<Dataplane>>, String)>,
    /// Whether this enforcement point is an egress. An egress serves many destinations, so its permissions must also match the SNI.
    pub(super) is_egress: bool,
    /// The name of the inbound, if it is known without a proxy.
    section: Option<String>,
    /// The `sectionName` that follows the port of a Kubernetes Service.
    service_section: Option<String>,
    /// The observed callers, each with the number of its calls.
    pub(super) callers: BTreeMap<SeenCaller, u64>,
    /// The number of calls without a sidecar. It is zero if such a caller only keeps a connection open.
    pub(super) outside: Option<u64>,
}

/// A workload that has called with a certificate.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SeenCaller {
    pub(super) id: String,
    /// The server name that it has asked for.
    pub(super) sni: String,
    pub(super) workload: CallingWorkload,
}

/// The enforcement points of a mesh that have received calls.
pub(super) struct Entrances<'a> {
    pub(super) state: &'a MeshDiagnosisState<'a>,
    pub(super) holders: IdentityHolders<'a>,
    behind: ServiceProxyIndex<'a>,
    /// The proxies by their stored name.
    proxies: BTreeMap<&'a str, &'a Arc<ParsedResource<Dataplane>>>,
    egresses: Vec<&'a Arc<ParsedResource<Dataplane>>>,
    /// The headless Services by their namespace.
    headless: BTreeMap<&'a str, Vec<&'a ServiceDestination>>,
    /// The ports that share the calls of a route with a port, as the releases of one service do.
    releases: BTreeMap<CalledServicePort, Vec<DestinationPort<'a>>>,
    pub(super) found: BTreeMap<CalledServicePort, EnforcementPoint>,
}

impl<'a> Entrances<'a> {
    pub(super) fn new(state: &'a MeshDiagnosisState<'a>) -> Self {
        let services = state.catalog.list_in(Kind::MeshService, state.mesh);
        let (mut headless, mut releases) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, Vec<_>>::new());
        for destination in state.picture.destinations.iter() {
            let resource = destination.resource();
            if let Some(namespace) = resource.label(labels::WHOLE_HEADLESS).and(resource.label(labels::K8S_NAMESPACE)) {
                headless.entry(namespace).or_default().push(destination);
            }
        }
        let splits = route_splits(state.catalog, state.mesh, &state.picture.destinations);
        for RouteSplit { backends, .. } in splits.into_iter().filter(|split| split.is_release) {
            for backend in &backends {
                let others = backends.iter().filter(|other| other.kri() != backend.kri());
                releases.entry(callee(backend.kri())).or_default().extend(others.cloned());
            }
        }
        Self {
            state,
            holders: IdentityHolders::new(state),
            behind: ServiceProxyIndex::of(services.iter().map(AsRef::as_ref), state.catalog, None),
            proxies: state.proxies.iter().map(|proxy| (proxy.resource.name(), proxy)).collect(),
            egresses: state.proxies.iter().filter(|proxy| proxy.spec.zone_listeners().1).collect(),
            headless,
            releases,
            found: BTreeMap::new(),
        }
    }

    /// Records the calls of all flows. Returns the reason for each flow that it leaves out, with the called namespace.
    pub(super) fn add_all(&mut self, flows: &[EdgeTraffic]) -> BTreeMap<String, String> {
        let mut skipped = BTreeMap::new();
        for flow in flows {
            let (from, to) = (&flow.edge.from, &flow.edge.to);
            let (reason, namespace) = match self.whole_headless(to).or_else(|| called(self.state, &flow.edge)) {
                None if to.is_passthrough() => {
                    for port in self.undeclared(flow) {
                        let advice = "Declare it as a containerPort, because no permission can name it";
                        let reason = format!(
                            "{} calls {port} in plain text, which its Pods do not declare. {advice}",
                            placed(from)
                        );
                        skipped.insert(reason, port.namespace);
                    }
                    continue;
                }
                None if *to == CalledServicePort::others() => (
                    format!("zone {} has too many edges: some calls are not known by name", from.zone),
                    ANY_NAMESPACE,
                ),
                None if self.add_unlisted(flow).is_some() => continue,
                None => (format!("{to} does not exist any more"), to.namespace.as_str()),
                Some(_) if flow.identities.is_empty() && !from.is_outside() => (
                    format!("{from} in {} calls {to} without an identity", from.zone),
                    to.namespace.as_str(),
                ),
                Some(backend) => {
                    self.add(&backend, flow);
                    continue;
                }
            };
            skipped.insert(reason, namespace.to_owned());
        }
        for (port, point) in self.found.iter_mut().filter(|(_, point)| point.outside.is_some()) {
            point.attribute_plain_calls(&port.zone, flows);
        }
        skipped
    }

    /// Returns the ports that a sidecar has called at the addresses of Pods which do not declare them. Strict mutual TLS refuses such calls.
    pub(super) fn undeclared(&self, flow: &EdgeTraffic) -> Vec<CalledServicePort> {
        let (state, zone) = (self.state, &flow.edge.from.zone);
        let of_host = |host: &PassthroughHostTraffic| {
            let (workload, namespace) = host.pod()?.rsplit_once('.')?;
            let is_meant = |pod: &Resource| {
                pod.reported_workload() == workload && pod.label(labels::K8S_NAMESPACE) == Some(namespace) && state.zone(pod) == zone
            };
            let (pod, port) = (state.proxies.iter().find(|pod| is_meant(&pod.resource))?, u32::from(host.port));
            let is_known = excludes_port(&pod.resource, port) || pod.spec.networking.inbound.iter().any(|inbound| inbound.port == port);
            (!is_known).then(|| CalledServicePort {
                kind: Kind::MeshService.name().to_owned(),
                zone: zone.clone(),
                namespace: namespace.to_owned(),
                name: workload.to_owned(),
                port: port.to_string(),
            })
        };
        flow.counts.hosts.iter().filter_map(of_host).collect()
    }

    /// Returns the port of the whole headless Service if `to` is a port of one of its Pods. The callers of one Pod may call later Pods too.
    fn whole_headless(&self, to: &CalledServicePort) -> Option<DestinationPort<'a>> {
        let mut all = self.headless.get(to.namespace.as_str())?.iter().copied();
        let destination = all.find(|whole| targets::is_pod_of(self.state, to, whole.resource()))?;
        let service = destination.service()?;
        // A Pod also has each port under the number of its target.
        let is_target = |port: &&MeshServicePort| {
            let pods = self.inbound(service, port).proxies;
            let mut inbounds = pods.iter().flat_map(|(pod, _)| &pod.spec.networking.inbound);
            inbounds.any(|inbound| inbound.serves(&port.target()) && inbound.port.to_string() == to.port)
        };
        let ports = || destination.ports().iter();
        let port = ports().find(|port| port.section() == to.port).or_else(|| ports().find(is_target))?;
        Some(DestinationPort { destination, port })
    }

    /// Records a flow's calls at each enforcement point that the calls may have passed. A multi-zone service has one enforcement point per
    /// zone.
    fn add(&mut self, backend: &DestinationPort<'_>, flow: &EdgeTraffic) {
        let mut ports = Vec::new();
        if let Some(service) = backend.destination.outside() {
            let zone = service.resource.label(EGRESS_ZONE).unwrap_or(&flow.edge.from.zone);
            let port = CalledServicePort {
                zone: zone.to_owned(),
                ..flow.edge.to.clone()
            };
            if !self.found.contains_key(&port) {
                self.found.insert(port.clone(), self.egress(zone));
            }
            ports.push(port);
        }
        for service in backend.destination.members() {
            let Some(own) = member_port(service, backend.port) else { continue };
            let port = callee(service.kri().with_section(own.section()));
            if !self.found.contains_key(&port) {
                self.found.insert(port.clone(), self.inbound(service, own));
            }
            ports.push(port);
        }
        let asks_for = sni(backend.destination.resource(), &backend.port.section()).unwrap_or_default();
        for port in ports {
            let Some(entrance) = self.found.get_mut(&port) else { continue };
            entrance.record(flow, &asks_for);
            if !flow.identities.is_empty() {
                self.add_to_releases(&port, flow, &asks_for);
            }
        }
    }

    /// Records a flow's callers at the other releases of a port, which its route may give their calls at any time.
    fn add_to_releases(&mut self, port: &CalledServicePort, flow: &EdgeTraffic, sni: &str) {
        for release in self.releases.get(port).cloned().unwrap_or_default() {
            let (Some(service), name) = (release.destination.service(), callee(release.kri())) else {
                continue;
            };
            if !self.found.contains_key(&name) {
                let mut entrance = self.inbound(service, release.port);
                // A canary has no Pods between two releases. They will be like those of the called release.
                if let Some(called) = self.found.get(port).filter(|_| entrance.proxies.is_empty()) {
                    entrance.proxies.clone_from(&called.proxies);
                }
                self.found.insert(name.clone(), entrance);
            }
            if let Some(entrance) = self.found.get_mut(&name) {
                entrance.record_callers(flow, sni, 0);
            }
        }
    }

    /// Records the calls to a port that Pods declare, and that no Service lists. Returns `None` for other calls.
    fn add_unlisted(&mut self, flow: &EdgeTraffic) -> Option<()> {
        let to = &flow.edge.to;
        if to.kind != Kind::MeshService.name() || (flow.identities.is_empty() && !flow.edge.from.is_outside()) {
            return None;
        }
        if !self.found.contains_key(to) {
            self.found.insert(to.clone(), self.unlisted(to)?);
        }
        self.found.get_mut(to)?.record(flow, "");
        Some(())
    }

    /// Finds the Pods with such a port. The statistics name them after their Service, or else after their workload.
    pub(super) fn unlisted(&self, to: &CalledServicePort) -> Option<EnforcementPoint> {
        let state = self.state;
        let is_near = |one: &Resource| state.zone(one) == to.zone && one.label(labels::K8S_NAMESPACE) == Some(to.namespace.as_str());
        // A Service may have switched to the port since the calls.
        let has_port = |pod: &ParsedResource<Dataplane>| pod.spec.networking.inbound.iter().any(|one| one.section() == to.port);
        let pods = || state.proxies.iter().filter(|pod| is_near(&pod.resource) && has_port(pod));
        let mut services = state.picture.destinations.iter().filter_map(ServiceDestination::service);
        let service = services.find(|one| is_near(&one.resource) && one.resource.display_name() == to.name);
        let of_service = service.and_then(|one| targets::labels_of(one, self.behind.behind(&one.resource, &one.spec)));
        let mut labels = match of_service.filter(|labels| pods().any(|pod| has_labels(&pod.resource, labels))) {
            Some(labels) => labels,
            None => targets::of_workload(&pods().find(|pod| pod.resource.reported_workload() == to.name)?.resource),
        };
        labels.insert(labels::ZONE.to_owned(), to.zone.clone());
        labels.insert(labels::K8S_NAMESPACE.to_owned(), to.namespace.clone());
        let proxies = Vec::from_iter(
            pods()
                .filter(|pod| has_labels(&pod.resource, &labels))
                .map(|pod| (Arc::clone(pod), to.port.clone())),
        );
        (!proxies.is_empty()).then_some(EnforcementPoint {
            labels,
            proxies,
            ..EnforcementPoint::default()
        })
    }

    /// Returns the enforcement point of one port of a service, without callers.
    pub(super) fn inbound(&self, service: &ParsedResource<MeshService>, port: &MeshServicePort) -> EnforcementPoint {
        let Some(mut labels) = targets::labels_of(service, self.behind.behind(&service.resource, &service.spec)) else {
            return EnforcementPoint::default();
        };
        if let Some(zone) = service.resource.zone() {
            // A zone has one environment.
            labels.remove(labels::ENV);
            labels.insert(labels::ZONE.to_owned(), zone.to_owned());
        }
        let wanted = port.target();
        let with_inbound = |dataplane: &Resource| {
            let proxy = *self.proxies.get(dataplane.name())?;
            let inbound = proxy.spec.networking.inbound.iter().find(|inbound| inbound.serves(&wanted))?;
            Some((proxy.clone(), inbound.section()))
        };
        EnforcementPoint {
            labels,
            proxies: self
                .behind
                .behind(&service.resource, &service.spec)
                .filter_map(with_inbound)
                .collect(),
            section: match &wanted {
                TargetPort::Name(name) => Some(name.clone()),
                TargetPort::Number(_) => None,
            },
            service_section: targets::section_of(self.state, service, port, self.behind.behind(&service.resource, &service.spec)),
            ..EnforcementPoint::default()
        }
    }

    fn egress(&self, zone: &str) -> EnforcementPoint {
        let with_listener = |proxy: &&Arc<ParsedResource<Dataplane>>| {
            let listener = proxy
                .spec
                .networking
                .listeners
                .iter()
                .find(|listener| listener.kind == ListenerType::ZoneEgress)?;
            (self.state.zone(&proxy.resource) == zone).then(|| (Arc::clone(proxy), listener.section()))
        };
        let labels = [(labels::LISTENER_ZONE_EGRESS, "enabled"), (labels::ZONE, zone)];
        EnforcementPoint {
            labels: labels.map(|(label, value)| (label.to_owned(), value.to_owned())).into(),
            proxies: self.egresses.iter().filter_map(with_listener).collect(),
            is_egress: true,
            ..EnforcementPoint::default()
        }
    }
}

impl EnforcementPoint {
    fn record(&mut self, flow: &EdgeTraffic, sni: &str) {
        if flow.identities.is_empty() {
            self.outside = Some(self.outside.unwrap_or(0).saturating_add(flow.counts.calls()));
        }
        self.record_callers(flow, sni, flow.counts.calls());
    }

    fn record_callers(&mut self, flow: &EdgeTraffic, sni: &str, new_calls: u64) {
        for id in &flow.identities {
            let (id, sni, workload) = (id.clone(), sni.to_owned(), flow.edge.from.clone());
            let calls = self.callers.entry(SeenCaller { id, sni, workload }).or_default();
            *calls = calls.saturating_add(new_calls);
        }
    }

    /// Takes the calls without a sidecar for those of the zone's own Pods, if these have made as many in plain text. A sidecar does that
    /// if it calls a new Pod before it knows its address. Such a call must keep no port open.
    fn attribute_plain_calls(&mut self, zone: &str, flows: &[EdgeTraffic]) {
        let is_called = |host: &&PassthroughHostTraffic| {
            self.proxies.iter().any(|(pod, section)| {
                let mut inbounds = pod.spec.networking.inbound.iter();
                host.pod().is_some_and(|name| name == evidence::caller(&pod.resource).to_string())
                    && inbounds.any(|inbound| inbound.port == u32::from(host.port) && inbound.section() == *section)
            })
        };
        // A host without ended connections has an open one.
        let connections =
            |flow: &EdgeTraffic| -> u64 { flow.counts.hosts.iter().filter(is_called).map(|host| host.connections.max(1)).sum() };
        let near = flows
            .iter()
            .filter(|flow| flow.edge.to.is_passthrough() && flow.edge.from.zone == zone && !flow.identities.is_empty());
        let own = Vec::from_iter(near.map(|flow| (flow, connections(flow))).filter(|(_, calls)| *calls > 0));
        let all = own.iter().map(|(_, calls)| calls).sum();
        if self.outside.take_if(|calls| (1..=all).contains(calls)).is_some() {
            own.into_iter().for_each(|(flow, calls)| self.record_callers(flow, "", calls));
        }
    }

    /// Returns the `targetRef` of this enforcement point, or `None` if its inbound is not known.
    pub(super) fn target(&self) -> Option<Value> {
        let of_pods = self.proxies.first().map(|(_, section)| section).or(self.section.as_ref());
        let section = self.service_section.as_ref().or(of_pods)?;
        let mut target = json!({"kind": "Dataplane", "labels": self.labels});
        if self.service_section.is_some() || self.proxies.iter().all(|(_, other)| other == section) {
            target["sectionName"] = json!(section);
        }
        Some(target)
    }

    /// Whether a policy for this enforcement point applies to an inbound of a proxy.
    pub(super) fn selects(&self, proxy: &ParsedResource<Dataplane>, section: &str) -> bool {
        has_labels(&proxy.resource, &self.labels) && self.proxies.iter().any(|(_, own)| own == section)
    }

    /// Builds the MeshTLS that lets callers without a sidecar into this port.
    pub(super) fn permissive(&self, state: &MeshDiagnosisState<'_>, port: &CalledServicePort) -> Option<Value> {
        let spec = json!({"targetRef": self.target()?, "rules": [{"default": {"mode": "Permissive"}}]});
        let mut resource = policy(state, Kind::MeshTLS, port, spec);
        resource["labels"][UNLOCKED] = json!(FOR_OUTSIDE);
        Some(resource)
    }

    /// Builds the MeshTLS that lets the GET requests of callers without a sidecar into one path of this port.
    pub(super) fn plain_text_path(&self, state: &MeshDiagnosisState<'_>, port: &CalledServicePort, path: &str) -> Option<Value> {
        let spec = json!({"targetRef": self.target()?, "rules": [{"default": {"plainTextPaths": [path]}}]});
        let with_path = CalledServicePort {
            port: format!("{}{path}", port.port),
            ..port.clone()
        };
        Some(policy(state, Kind::MeshTLS, &with_path, spec))
    }
}
