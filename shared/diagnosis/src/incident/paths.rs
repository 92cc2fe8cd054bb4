//! Looks at the way of an alarm's calls: which policies select its proxies, its circuit breaker, and the authorization services on it.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ursa_model::{Kind, Resource, kind::dataplane::Dataplane, labels};
use ursa_policy::ParsedResource;
use ursa_rollout::splits::route_splits;
use ursa_traffic::{CalledServicePort, TrafficEdge, alarms::TrafficAlarm, detector};

use super::{denials, effects::is_unavailable};
use crate::{
    IncidentEvidence, evidence,
    hazards::MeshCheckCache,
    inspect,
    services::ServiceHealth,
    why::{
        MeshDiagnosisState,
        authorizers::{self, Asked},
        calls, is_let_in,
    },
};

/// The policies, beside permissions, that can deny a request before it is routed.
const DENYING: [Kind; 4] = [
    Kind::MeshJWT,
    Kind::MeshRateLimit,
    Kind::MeshGlobalRateLimit,
    Kind::MeshFaultInjection,
];
/// Maximum number of an alarm's edges whose permissions are checked. The mesh may deny the calls of an alarm with more.
const MAX_CHECKED: usize = 32;

/// The proxies and policies of one mesh. Each part is read at its first use.
pub(super) struct Paths<'a> {
    evidence: &'a IncidentEvidence,
    mesh: &'a str,
    state: OnceCell<MeshDiagnosisState<'a>>,
    /// The proxies by workload. Ingresses and egresses are under the empty name.
    by_workload: OnceCell<BTreeMap<String, Vec<Arc<ParsedResource<Dataplane>>>>>,
    survey: OnceCell<MeshCheckCache>,
    /// The permissions and rollouts that name an authorization service.
    asking: OnceCell<Vec<Arc<Resource>>>,
}

impl<'a> Paths<'a> {
    /// Prepares the meshes that have degraded edges.
    pub(super) fn of_meshes(evidence: &'a IncidentEvidence) -> BTreeMap<&'a str, Self> {
        let edges = evidence
            .findings
            .iter()
            .flat_map(|zone| &zone.findings)
            .flat_map(|zone| &zone.edges);
        let new = |mesh| Self {
            evidence,
            mesh,
            state: OnceCell::new(),
            by_workload: OnceCell::new(),
            survey: OnceCell::new(),
            asking: OnceCell::new(),
        };
        let meshes: BTreeSet<&str> = edges.map(|degraded| degraded.edge.mesh.as_str()).collect();
        meshes.into_iter().map(|mesh| (mesh, new(mesh))).collect()
    }

    fn state(&self) -> &MeshDiagnosisState<'a> {
        let IncidentEvidence { catalog, here, now, .. } = self.evidence;
        self.state
            .get_or_init(|| MeshDiagnosisState::new(catalog, self.mesh, here.as_deref(), *now))
    }

    /// Whether an alarm has only calls within a zone to ports that no service lists. Such calls go to the addresses of single Pods.
    pub(super) fn has_only_unlisted_ports(&self, alarm: &TrafficAlarm) -> bool {
        let is_unlisted =
            |TrafficEdge { from, to, .. }: &TrafficEdge| from.zone == to.zone && !to.port.is_empty() && self.state().port_of(to).is_none();
        alarm.edges.iter().all(is_unlisted)
    }

    /// Whether a resource can affect the calls of `edges`. A policy can only if it selects a caller, an instance, an ingress or an egress.
    pub(super) fn applies(&self, resource: &Resource, edges: &[TrafficEdge], service: Option<&ServiceHealth>) -> bool {
        let called = service.map(|service| &service.workloads).filter(|workloads| !workloads.is_empty());
        let is_inbound = resource.spec.value().get("to").is_none();
        if resource.kind().descriptor().policy.is_none() || (is_inbound && called.is_none()) {
            return true;
        }
        let by_workload = self.by_workload.get_or_init(|| {
            let mut all = BTreeMap::<String, Vec<_>>::new();
            for proxy in inspect::dataplanes(&self.evidence.catalog, self.mesh) {
                let of_zone = proxy.spec.is_zone_proxy() || proxy.resource.label(labels::LISTENER_ZONE_INGRESS).is_some();
                let workload = if of_zone { "" } else { proxy.resource.reported_workload() };
                all.entry(workload.to_owned()).or_default().push(proxy.clone());
            }
            all
        });
        // A policy without `to` acts on the calls that a proxy receives, unless it is about the whole proxy.
        let of_proxy = resource.kind().descriptor().policy.is_some_and(|policy| !policy.rules) || resource.kind() == Kind::MeshTLS;
        let callers = edges.iter().filter(|_| !is_inbound || of_proxy);
        let mut workloads: BTreeSet<&str> = callers.map(|edge| edge.from.workload.as_str()).collect();
        workloads.extend(called.into_iter().flatten().map(String::as_str).chain([""]));
        let mut proxies = workloads.into_iter().filter_map(|name| by_workload.get(name)).flatten();
        proxies.any(|proxy| !inspect::selected(resource, proxy).is_empty())
    }

    fn survey(&self) -> &MeshCheckCache {
        self.survey.get_or_init(|| MeshCheckCache::new(&self.evidence.catalog, self.mesh))
    }

    fn asking(&self) -> &[Arc<Resource>] {
        self.asking.get_or_init(|| {
            let all = [Kind::MeshTrafficPermission, Kind::Rollout]
                .into_iter()
                .flat_map(|kind| self.evidence.catalog.list_in(kind, self.mesh));
            all.filter(|resource| resource.spec.value().to_string().contains("\"externalAuth\""))
                .collect()
        })
    }

    /// Whether the mesh may have denied an alarm's calls. Otherwise the application has. A caller's proxy cannot tell the two apart.
    pub(super) fn may_deny(&self, alarm: &TrafficAlarm, service: Option<&ServiceHealth>) -> bool {
        if alarm.service.is_passthrough() {
            return false;
        }
        let applies = |policy: &Arc<Resource>| self.applies(policy, &alarm.edges, service);
        let has = |kind: Kind| self.evidence.catalog.list_in(kind, self.mesh).iter().any(applies);
        let let_in = Vec::from_iter(
            alarm
                .edges
                .iter()
                .take(MAX_CHECKED)
                .map(|edge| is_let_in(self.state(), self.survey(), edge)),
        );
        let can_deny =
            alarm.edges.len() > MAX_CHECKED || let_in.contains(&None) || DENYING.into_iter().any(has) || self.asking().iter().any(applies);
        // A patch can also answer at the caller, or change a response. No proxy counts that.
        let_in.contains(&Some(false))
            || has(Kind::MeshProxyPatch)
            || (can_deny && !denials::are_by_application(alarm, self.state(), self.evidence))
    }

    /// Whether the called proxies are known to let none of an alarm's callers in.
    pub(super) fn denies_all(&self, alarm: &TrafficAlarm) -> bool {
        let is_denied = |edge: &TrafficEdge| is_let_in(self.state(), self.survey(), edge) == Some(false);
        (1..=MAX_CHECKED).contains(&alarm.edges.len()) && alarm.edges.iter().all(is_denied)
    }

    /// Returns a route that sends the calls of another service to the port of an edge, and that service.
    pub(super) fn route_to(&self, edge: &TrafficEdge) -> Option<(Arc<Resource>, CalledServicePort)> {
        let state = self.state();
        let called = state.port_of(&edge.to)?.kri();
        let splits = route_splits(state.catalog, self.mesh, &state.picture.destinations);
        let mut leading = splits
            .into_iter()
            .filter(|split| split.backends.iter().any(|backend| backend.kri() == called));
        let split = leading.find(|split| split.is_release && split.parent.kri().name != edge.to.name)?;
        Some((split.route, evidence::callee(split.parent.kri())))
    }

    /// Names the MeshCircuitBreakers of the alarm's first caller, with their limits. Empty if none applies.
    pub(super) fn limits(&self, alarm: &TrafficAlarm) -> String {
        let ends = alarm.edges.first().and_then(|edge| self.state().ends_of(edge));
        ends.map_or_else(String::new, |(caller, port)| {
            calls::limits(&self.state().matched(caller), &port.kri())
        })
    }

    /// Returns what is known of the service's authorization services, if their failure would give the alarm's calls.
    pub(super) fn authorizers(&self, alarm: &TrafficAlarm) -> Option<Asked> {
        if alarm.what != detector::AlarmKind::Failed || alarm.counts.calls_with(is_unavailable) * 2 < alarm.counts.failed().max(1) {
            return None;
        }
        let survey = (!self.asking().is_empty()).then(|| self.survey())?;
        let mut edges = alarm.edges.iter().take(authorizers::MAX_AUTHORIZERS);
        edges.find_map(|edge| authorizers::of_edge(self.state(), survey, edge))
    }
}
