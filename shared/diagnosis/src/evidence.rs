//! The input of the diagnosis: resources, traffic and events.

use ursa_model::{Kind, Kri, Labels, Resource, Timestamp, hash::is_hashed_from, labels};
use ursa_state::{ResourceCatalog, events::StoredEvent};
use ursa_traffic::{
    CallCounts, CalledServicePort, CallingWorkload, TrafficEdge, TrafficWindow,
    picture::MissingZone,
    verdict::{Assessment, HealthEvidence},
};

/// The input of the diagnosis.
#[derive(Clone, Debug)]
pub struct IncidentEvidence {
    pub catalog: ResourceCatalog,
    /// The zone of this control plane; `None` at a global one.
    pub here: Option<String>,
    /// The mesh to check. `None` means all meshes.
    pub mesh: Option<String>,
    pub now: Timestamp,
    /// For each zone, the caller-service pairs whose calls have degraded, and the recent configuration changes.
    pub findings: Vec<TrafficWindow>,
    /// Each zone's calls of the last minute.
    pub calls: Vec<TrafficWindow>,
    /// The zones that did not respond to the request for their traffic statistics.
    pub missing: Vec<MissingZone>,
    /// The proxies that were lost in the last day and have not returned.
    pub lost: Vec<LostProxy>,
    /// The `ClockDiffers` events of the last few minutes, newest first.
    pub wrong_clocks: Vec<StoredEvent>,
    /// The recent events that checks read. `OBJECT_EVENTS` and `check::of_events::REASONS` list their reasons.
    pub object_events: Vec<StoredEvent>,
    /// The authorization services from which a proxy gets no decisions right now. `incident::authorization_probes` says which proxies to ask.
    pub unanswering: Vec<Kri>,
    /// The zones whose control plane has just started, each with the time. It is empty for alarms, which a restart must not end.
    pub restarted: std::collections::BTreeMap<String, Timestamp>,
}

/// A proxy that stayed disconnected, so that its Dataplane was removed. It may be dead, or still run with an old configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
pub struct LostProxy {
    pub mesh: String,
    pub name: String,
    pub zone: String,
    /// When the Dataplane was removed, in RFC 3339.
    pub time: String,
    /// The message of the event `ProxyLost`.
    pub message: String,
    /// The proxy's workload. Empty if it had none.
    #[serde(default)]
    pub workload: String,
    /// Whether the proxy was a zone ingress.
    #[serde(default)]
    pub ingress: bool,
    /// The labels of its Dataplane. Empty if they are not known.
    #[serde(skip)]
    pub labels: Labels,
    /// Whether a user has said that the proxy is gone for good.
    #[serde(skip)]
    pub is_forgotten: bool,
}

impl From<StoredEvent> for LostProxy {
    fn from(event: StoredEvent) -> Self {
        let details = event.details.unwrap_or_default();
        Self {
            mesh: event.subject.mesh,
            name: event.subject.name,
            zone: event.zone,
            time: event.time.rfc3339(),
            message: event.message,
            workload: details.workload,
            ingress: details.ingress,
            labels: details.labels,
            is_forgotten: false,
        }
    }
}

impl LostProxy {
    /// Rebuilds the proxy's Dataplane, without its ports.
    pub(crate) fn dataplane(&self) -> Option<std::sync::Arc<Resource>> {
        let key = ursa_model::ResourceKey::new(ursa_model::Kind::Dataplane, &self.mesh, self.name_in_zone()).ok()?;
        let mut own = self.labels.clone();
        own.extend([(labels::WORKLOAD, &self.workload), (labels::ZONE, &self.zone)].map(|(key, value)| (key.to_owned(), value.clone())));
        Some(Resource::unstored(key, own, serde_json::json!({"networking": {"address": ""}})).into())
    }

    /// Returns the proxy's name without the hash that zone sync adds.
    pub fn name_in_zone(&self) -> &str {
        match (self.labels.get(labels::DISPLAY_NAME), self.name.rsplit_once('-')) {
            (Some(name), _) => name,
            (_, Some((name, _))) if is_hashed_from(&self.name, name) => name,
            _ => &self.name,
        }
    }
}

impl IncidentEvidence {
    /// Creates evidence without traffic and events.
    pub fn new(catalog: ResourceCatalog, here: Option<&str>, mesh: Option<&str>, now: Timestamp) -> Self {
        Self {
            catalog,
            here: here.map(str::to_owned),
            mesh: mesh.map(str::to_owned),
            now,
            findings: Vec::new(),
            calls: Vec::new(),
            missing: Vec::new(),
            lost: Vec::new(),
            wrong_clocks: Vec::new(),
            object_events: Vec::new(),
            unanswering: Vec::new(),
            restarted: std::collections::BTreeMap::new(),
        }
    }

    /// The resources of a kind in the mesh that is checked.
    pub(crate) fn list(&self, kind: Kind) -> Vec<std::sync::Arc<Resource>> {
        match &self.mesh {
            Some(mesh) => self.catalog.list_in(kind, mesh),
            None => self.catalog.list(kind),
        }
    }

    /// Judges whether the last minute's calls from other zones have reached `zone`. Any response proves that, whatever its status.
    pub fn calls_into(&self, zone: &str) -> Assessment {
        let (mut sum, mut answered) = (CallCounts::default(), 0_u64);
        let flows = self.calls.iter().flat_map(|window| &window.flows);
        for flow in flows.filter(|flow| flow.edge.from.zone != zone) {
            match flow.counts.zones.get(zone) {
                Some(tries) => sum.add_calls(&CallCounts {
                    requests: tries.calls,
                    status_5xx: tries.failed,
                    ..CallCounts::default()
                }),
                None if flow.counts.zones.is_empty() && flow.edge.to.zone == zone => sum.add_calls(&flow.counts),
                None => continue,
            }
            answered = answered.saturating_add(flow.counts.answered_in(zone));
        }
        match answered {
            0 => Assessment::of_calls(&sum),
            _ => Assessment::of(HealthEvidence::Calls(answered)),
        }
    }

    /// Judges the last minute's calls to all ports of a service.
    pub fn calls_to(&self, mesh: &str, service: &CalledServicePort) -> Assessment {
        let (mut sum, service) = (CallCounts::default(), service.without_port());
        let is_own = |edge: &TrafficEdge| edge.mesh == mesh && edge.to.name == service.name && edge.to.without_port() == service;
        let flows = self.calls.iter().flat_map(|window| &window.flows);
        flows.filter(|flow| is_own(&flow.edge)).for_each(|flow| sum.add_calls(&flow.counts));
        Assessment::of_calls(&sum)
    }

    /// Whether the tunnel of a hidden zone is down. A hidden zone is reachable only through its tunnel to a relay zone. The zone tests the
    /// tunnel by probing its own ingress through the relay.
    pub(crate) fn has_no_tunnel(&self, zone: &str) -> bool {
        self.cannot_reach(zone).any(|prober| prober == zone)
    }

    /// The zones that cannot reach any ingress of `zone`.
    pub(crate) fn cannot_reach<'a>(&'a self, zone: &'a str) -> impl Iterator<Item = &'a str> {
        let is_it = move |(mesh, unreachable): &(String, String)| unreachable == zone && self.mesh.as_ref().is_none_or(|own| own == mesh);
        let reports = move |window: &&TrafficWindow| window.findings.iter().flat_map(|findings| &findings.unreachable_zones).any(is_it);
        self.findings.iter().filter(reports).map(|window| window.zone.as_str())
    }
}

/// Returns the name under which a proxy appears as a caller in traffic statistics.
pub fn caller(dataplane: &Resource) -> CallingWorkload {
    CallingWorkload {
        zone: dataplane.zone().unwrap_or_default().to_owned(),
        namespace: dataplane.label(labels::K8S_NAMESPACE).unwrap_or_default().to_owned(),
        workload: dataplane.reported_workload().to_owned(),
    }
}

/// Returns a query that also finds the Pods among `proxies` by the names of their ServiceAccounts.
pub fn with_accounts<'a>(query: &ursa_traffic::TrafficQuery, proxies: impl Iterator<Item = &'a Resource>) -> ursa_traffic::TrafficQuery {
    let (mut query, wanted) = (query.clone(), [query.service.as_deref(), query.from.as_deref()]);
    if wanted != [None; 2] {
        let named = proxies.filter(|proxy| wanted.contains(&Some(proxy.workload())));
        query.accounts = std::sync::Arc::new(named.map(|proxy| (caller(proxy), proxy.workload().to_owned())).collect());
    }
    query
}

/// Returns the name under which a port or service appears in traffic statistics.
pub(crate) fn callee(kri: Kri) -> CalledServicePort {
    CalledServicePort {
        kind: kri.kind().map(Kind::name).unwrap_or_default().to_owned(),
        zone: kri.zone,
        namespace: kri.namespace,
        name: kri.name,
        port: kri.section,
    }
}
