//! Lists every port and workload of the namespaces that `ursactl add` has opened, so that `ursactl lock` can account for those without calls.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use ursa_model::{
    Kind, Resource,
    kind::{
        dataplane::Dataplane,
        mesh_service::MeshServicePort,
        mesh_tls::MeshTls,
        mesh_traffic_permission::{MeshTrafficPermission, PermissionMatch},
    },
    labels::{K8S_NAMESPACE, ZONE},
    scrapes::AnnotatedScrapes,
};
use ursa_policy::{
    InboundRule, ParsedResource, ServiceDestination,
    access::{self, AcceptedCallers, PermissionLists, ProxyCertificate},
};
use ursa_traffic::{CalledServicePort, ledger::EdgeTraffic};

use super::{
    MONITOR, UNLOCKED, called, callee,
    enforcement::{EnforcementPoint, Entrances},
};
use crate::why::{
    callers::{is_narrowed, placed},
    targets, unlisted,
};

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
    /// The MeshTLS that lets callers without a sidecar in. There is none if the port's Pods are not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub permissive: Option<Value>,
    /// The paths at which annotations or the user's own MeshTLS let GET requests in without a sidecar.
    pub paths: BTreeSet<String>,
    /// The annotated paths that the port's older sidecars open only by a policy, each with that MeshTLS.
    pub unopened_paths: BTreeMap<String, Value>,
    /// The MeshTLS that `ursactl add` or `lock` has written for the scrapes of this port.
    pub monitors: BTreeSet<String>,
    /// The workloads that have not called, and get in because they share a caller's identity.
    pub also_allowed: BTreeSet<String>,
}

/// Surveys each namespace that a MeshTLS with the label [`UNLOCKED`] names. `suggested` has the ports that get a permission, each with that.
pub(super) fn survey(entrances: &Entrances<'_>, flows: &[EdgeTraffic], suggested: &[(&EnforcementPoint, &Value)]) -> Vec<NamespaceSurvey> {
    let state = entrances.state;
    let stored = [Kind::MeshTLS, Kind::MeshTrafficPermission].map(|kind| state.catalog.list_in(kind, state.mesh));
    let marked = Vec::from_iter(stored.iter().flatten().filter(|policy| policy.label(UNLOCKED).is_some()));
    let survey = Survey {
        entrances,
        suggested,
        monitors: stored
            .iter()
            .flatten()
            .filter(|policy| policy.label(MONITOR).is_some())
            .map(|policy| policy.display_name())
            .collect(),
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
        own.ports
            .extend(all.iter().map(|(name, number, point)| survey.port(name, *number, point, all)));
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
            // The statistics may name the port after the Pod's service.
            let mut called = entrances.found.iter();
            let called = called.find(|(name, point)| state.port_of(name).is_none() && point.selects(proxy, &inbound.section()));
            let name = called.map_or_else(|| unlisted::port_of(state, proxy, workload, inbound), |(name, _)| name.clone());
            if own.ports.iter().all(|other| other.port != name) {
                let point = entrances.unlisted(&name);
                own.ports.extend(point.map(|point| survey.port(&name, inbound.port, &point, all)));
            }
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
    entrances: &'a Entrances<'a>,
    suggested: &'a [(&'a EnforcementPoint, &'a Value)],
    /// The policies with the label [`MONITOR`].
    monitors: BTreeSet<&'a str>,
    /// The policies that `ursactl lock` may delete.
    temporary: BTreeSet<(Kind, &'a str)>,
}

impl Survey<'_> {
    /// Describes one port by its first proxy. `services` has the ports of its namespace's Services, with their numbers.
    fn port(
        &self,
        name: &CalledServicePort,
        number: u32,
        point: &EnforcementPoint,
        services: &[(CalledServicePort, u32, EnforcementPoint)],
    ) -> NamespaceSurveyPort {
        let state = self.entrances.state;
        let bare = NamespaceSurveyPort {
            port: name.clone(),
            number,
            permissive: point.permissive(state, name),
            ..NamespaceSurveyPort::default()
        };
        let Some((proxy, section)) = point.proxies.first() else {
            return bare;
        };
        let selecting = services.iter().filter(|(.., point)| point.selects(proxy, section));
        let matched = state.matched(proxy);
        let lasts = |kind: Kind, policy: &str| !self.temporary.contains(&(kind, policy));
        let is_monitor = |rule: &InboundRule| self.monitors.contains(rule.origin.policy.name.as_str());
        let monitors = matched.inbound.get(section).and_then(|kinds| kinds.get(&Kind::MeshTLS));
        let monitors = monitors.into_iter().flat_map(|rules| rules.iter()).filter(|rule| is_monitor(rule));
        let mut paths = access::plain_text_paths(&matched, section, |rule| !is_monitor(rule));
        paths.retain(|_| !state.is_older_zone(&name.zone));
        let unopened = point.proxies.iter().flat_map(|(proxy, section)| unopened_paths(proxy, section));
        let with_policy = |path: String| {
            let mut policy = point.plain_text_path(state, name, &path)?;
            policy["labels"][MONITOR] = "true".into();
            Some((path, policy))
        };
        let permissions = PermissionLists::at(&matched, section);
        let lasting = permissions
            .allowances()
            .filter(|(policy, _)| lasts(Kind::MeshTrafficPermission, &policy.name));
        let lasting = Vec::from_iter(lasting.map(|(policy, entry)| (policy.name.as_str(), entry)));
        NamespaceSurveyPort {
            workload: proxy.resource.reported_workload().to_owned(),
            follows: selecting.map(|(name, ..)| name.clone()).collect(),
            is_allowed: !lasting.is_empty() || self.suggested.iter().any(|(point, _)| point.selects(proxy, section)),
            is_open: access::is_permissive_by(&matched, section, |rule| lasts(Kind::MeshTLS, &rule.origin.policy.name)),
            is_strict: !AcceptedCallers::at(&matched, section, ProxyCertificate::Present).include_plain_text(),
            unopened_paths: BTreeSet::from_iter(unopened).into_iter().filter_map(with_policy).collect(),
            paths,
            monitors: monitors.map(|rule| rule.origin.policy.name.clone()).collect(),
            also_allowed: self.also_allowed(proxy, section, &lasting),
            ..bare
        }
    }

    /// Names the workloads that get into an inbound after the lock, although they have not called it. `lasting` has the stored entries that
    /// stay, each with its policy.
    fn also_allowed(&self, proxy: &ParsedResource<Dataplane>, section: &str, lasting: &[(&str, &PermissionMatch)]) -> BTreeSet<String> {
        let Entrances { state, holders, .. } = self.entrances;
        let is_older = state.is_older_zone(state.zone(&proxy.resource));
        let (mut seen, mut new, mut replaced) = (BTreeSet::new(), Vec::new(), Vec::new());
        for (point, policy) in self.suggested.iter().filter(|(point, _)| point.selects(proxy, section)) {
            seen.extend(point.callers.keys().map(|caller| &caller.workload));
            let rules = MeshTrafficPermission::deserialize(&policy["spec"])
                .into_iter()
                .flat_map(|spec| spec.rules);
            new.extend(rules.flat_map(|rule| rule.default.allow));
            replaced.extend(policy["name"].as_str());
        }
        let stays = |(policy, entry): &&(&str, &PermissionMatch)| !replaced.contains(policy) || !is_narrowed(entry, &new);
        let stored = lasting.iter().filter(stays).map(|(_, entry)| *entry);
        let (access, mut all) = (state.access(proxy, section, true), BTreeSet::new());
        for entry in new.iter().chain(stored.filter(|entry| holders.matches_several(entry, is_older))) {
            let id = entry.spiffe_id.as_ref().map_or("", |id| &id.value);
            let is_denied = |workload| {
                access
                    .lists
                    .denying(holders.identity(id, workload).seen_by(is_older).call(""))
                    .next()
                    .is_some()
            };
            let others = holders
                .matching(entry, is_older)
                .filter(|workload| !seen.contains(workload) && !is_denied(workload));
            all.extend(others.map(placed));
            all.extend((entry.workload.is_none() && holders.is_shared(id)).then(|| format!("every other workload with the ID {id}")));
        }
        all
    }
}

/// Returns the annotated paths of an inbound whose sidecar does not pass scrapes by itself.
fn unopened_paths(proxy: &ParsedResource<Dataplane>, section: &str) -> Vec<String> {
    let scrapes = AnnotatedScrapes::of(&proxy.resource);
    let inbounds = proxy
        .spec
        .networking
        .inbound
        .iter()
        .filter(|inbound| !scrapes.pass && inbound.section() == section);
    inbounds
        .flat_map(|inbound| scrapes.paths(inbound.port))
        .map(str::to_owned)
        .collect()
}
