//! Lists every port and workload of the namespaces that `ursactl add` has opened, so that `ursactl lock` can account for those without calls.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use ursa_model::{
    Kind, Resource,
    kind::{dataplane::Dataplane, mesh_service::MeshServicePort, mesh_tls::MeshTls},
    labels::{K8S_NAMESPACE, ZONE},
};
use ursa_policy::{
    ParsedResource, ServiceDestination,
    access::{self, AcceptedCallers, PermissionLists, ProxyCertificate},
};
use ursa_traffic::{CalledServicePort, ledger::EdgeTraffic};

use super::{
    UNLOCKED, called, callee,
    enforcement::{EnforcementPoint, Entrances},
};
use crate::why::{MeshDiagnosisState, targets};

/// The ports and workloads of one namespace in one zone.
#[derive(Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct NamespaceSurvey {
    pub zone: String,
    pub namespace: String,
    pub ports: Vec<NamespaceSurveyPort>,
    /// The workloads that have a Pod with a sidecar now.
    pub workloads: BTreeSet<String>,
    /// The workloads that have called a service of this namespace, in any zone.
    pub callers: BTreeSet<String>,
}

/// A port of a Service, or one that only a Pod declares.
#[derive(Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "SurveyedPort")]
pub struct NamespaceSurveyPort {
    pub port: CalledServicePort,
    pub number: u32,
    /// The workload behind the port. It is empty without a proxy.
    pub workload: String,
    /// The ports of Services whose policies apply here too. They have the same target, or this port is of their next release.
    pub follows: Vec<CalledServicePort>,
    /// Whether a suggested permission, or one that stays after `ursactl lock`, allows a caller.
    pub is_allowed: bool,
    /// Whether a user's own MeshTLS lets callers without a sidecar in.
    pub is_open: bool,
    /// Whether the port refuses callers without a sidecar now.
    pub is_strict: bool,
    /// The MeshTLS that lets callers without a sidecar in. A port without a Service has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub permissive: Option<Value>,
}

/// Surveys each namespace that a MeshTLS with the label [`UNLOCKED`] names. `suggested` has the ports that get a permission.
pub(super) fn survey(entrances: &Entrances<'_>, flows: &[EdgeTraffic], suggested: &[&EnforcementPoint]) -> Vec<NamespaceSurvey> {
    let state = entrances.state;
    let stored = [Kind::MeshTLS, Kind::MeshTrafficPermission].map(|kind| state.catalog.list_in(kind, state.mesh));
    let marked = Vec::from_iter(stored.iter().flatten().filter(|policy| policy.label(UNLOCKED).is_some()));
    let survey = Survey {
        state,
        suggested,
        temporary: marked.iter().map(|policy| (policy.kind(), policy.display_name())).collect(),
    };
    let mut found = BTreeMap::new();
    for policy in marked.iter().filter(|policy| policy.kind() == Kind::MeshTLS) {
        let labels = policy.spec::<MeshTls>().ok().and_then(|spec| spec.target_ref?.labels);
        if let Some((zone, namespace)) = labels.and_then(|mut labels| labels.remove(ZONE).zip(labels.remove(K8S_NAMESPACE))) {
            let empty = NamespaceSurvey {
                zone: zone.clone(),
                namespace: namespace.clone(),
                ..NamespaceSurvey::default()
            };
            found.insert((zone, namespace), empty);
        }
    }
    let scope = |resource: &Resource| (state.zone(resource).to_owned(), namespace(resource).to_owned());
    let mut points = BTreeMap::<_, Vec<_>>::new();
    for service in state.picture.destinations.iter().filter_map(ServiceDestination::service) {
        let scope = scope(&service.resource);
        if found.contains_key(&scope) && !targets::is_one_pod(service) {
            let point = |port: &MeshServicePort| {
                (
                    callee(service.kri().with_section(port.section())),
                    port.port,
                    entrances.inbound(service, port),
                )
            };
            points.entry(scope).or_default().extend(service.spec.ports.iter().map(point));
        }
    }
    for (scope, own) in &mut found {
        let all = points.get(scope).map_or(&[][..], Vec::as_slice);
        for (name, number, point) in all {
            let first = point.proxies.first().map(|(proxy, section)| survey.inbound(proxy, section, all));
            own.ports.push(NamespaceSurveyPort {
                permissive: point.permissive(state, name),
                port: name.clone(),
                number: *number,
                ..first.unwrap_or_default()
            });
        }
    }
    for proxy in &state.proxies {
        let Some(own) = found.get_mut(&scope(&proxy.resource)) else {
            continue;
        };
        let workload = proxy.resource.reported_workload();
        if !own.workloads.insert(workload.to_owned()) {
            continue;
        }
        let all = points.get(&scope(&proxy.resource)).map_or(&[][..], Vec::as_slice);
        for inbound in proxy.spec.networking.inbound.iter().filter(|inbound| inbound.is_ignored()) {
            own.ports.push(NamespaceSurveyPort {
                port: CalledServicePort {
                    kind: Kind::Dataplane.name().to_owned(),
                    zone: own.zone.clone(),
                    namespace: own.namespace.clone(),
                    name: workload.to_owned(),
                    port: inbound.section(),
                },
                number: inbound.port,
                ..survey.inbound(proxy, &inbound.section(), all)
            });
        }
    }
    for edge in flows.iter().map(|flow| &flow.edge) {
        let Some(own) = found.get_mut(&(edge.from.zone.clone(), edge.from.namespace.clone())) else {
            continue;
        };
        let members = called(state, edge).map(|backend| backend.destination.members()).unwrap_or_default();
        if edge.to.namespace == own.namespace || members.iter().any(|member| namespace(&member.resource) == own.namespace) {
            own.callers.insert(edge.from.workload.clone());
        }
    }
    found.into_values().collect()
}

fn namespace(resource: &Resource) -> &str {
    resource.label(K8S_NAMESPACE).unwrap_or_default()
}

struct Survey<'a> {
    state: &'a MeshDiagnosisState<'a>,
    suggested: &'a [&'a EnforcementPoint],
    /// The policies that `ursactl lock` may delete.
    temporary: BTreeSet<(Kind, &'a str)>,
}

impl Survey<'_> {
    /// Returns the fields that describe one inbound of a proxy. `services` has the ports of its namespace's Services, with their numbers.
    fn inbound(
        &self,
        proxy: &ParsedResource<Dataplane>,
        section: &str,
        services: &[(CalledServicePort, u32, EnforcementPoint)],
    ) -> NamespaceSurveyPort {
        let selecting = services.iter().filter(|(.., point)| point.selects(proxy, section));
        let matched = self.state.matched(proxy);
        let lasts = |kind: Kind, policy: &str| !self.temporary.contains(&(kind, policy));
        let permissions = PermissionLists::at(&matched, section);
        NamespaceSurveyPort {
            workload: proxy.resource.reported_workload().to_owned(),
            follows: selecting.map(|(name, ..)| name.clone()).collect(),
            is_allowed: self.suggested.iter().any(|point| point.selects(proxy, section))
                || permissions
                    .allowances()
                    .any(|(policy, _)| lasts(Kind::MeshTrafficPermission, &policy.name)),
            is_open: access::is_permissive_by(&matched, section, |rule| lasts(Kind::MeshTLS, &rule.origin.policy.name)),
            is_strict: !AcceptedCallers::at(&matched, section, ProxyCertificate::Present).include_plain_text(),
            ..NamespaceSurveyPort::default()
        }
    }
}
