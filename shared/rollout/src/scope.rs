//! Determines which proxies and calls a rollout affects, and which of them have its changes so far.
//!
//! The input is the old and new form of each changed resource, and the mesh's Dataplanes and services. A policy's `to` affects the outbound calls of
//! its proxies, and its `rules` affect their inbound calls. If a target names no service, all calls of the proxy count. The running time is linear in
//! the number of Dataplanes and services.
//!
//! A call counts for the zone that served it. After a drain or a failover, that is not the zone in the name that the caller used.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use serde::Deserialize;
use serde_json::Value;
use ursa_model::{
    Kind, Labels, Resource, ResourceKey,
    kind::{
        common::{TargetKind, TargetRef},
        dataplane::{Dataplane, DataplaneOutbound},
        dataplane_insight::DataplaneInsight,
        mesh_multi_zone_service::MeshMultiZoneService,
        mesh_service::{MeshService, MeshServicePort, is_behind},
        rollout::RolloutGate,
    },
    labels, service_labels,
};
use ursa_policy::{name_of_outbound, select::has_labels};
use ursa_questions::in_effect::LaggingProxy;
use ursa_state::ResourceCatalog;
use ursa_traffic::{CallCounts, CalledServicePort, CallingWorkload, TrafficEdge, ledger::RECENT_SECONDS};

use crate::{ActiveRollout, TrafficSample, float, refusals::DenialClassifier};

/// Calls have moved to other zones if the share of those zones has risen by this much.
const MOVED: f64 = 0.05;
/// Seconds of a bake time in which replaced Pods may still terminate. It is twice the default grace period of Kubernetes.
const TERMINATING: u64 = 60;
/// The kinds of policies that decide which callers a proxy lets in.
const ACCESS_KINDS: [Kind; 2] = [Kind::MeshTrafficPermission, Kind::MeshTLS];

/// Whether a proxy has the rollout's changes, and since which wave. Also used for a pair of caller and callee, where it describes the
/// proxies that the calls go through.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Exposure {
    /// The changes never apply to the proxy.
    #[default]
    Never,
    /// The proxy gets the changes in a later wave.
    Later,
    /// The proxy got the changes in an earlier wave.
    Earlier,
    /// The proxy got the changes in this wave.
    Now,
}

impl Exposure {
    pub(crate) fn has_changes(self) -> bool {
        self >= Self::Earlier
    }
}

/// The proxies and calls that a rollout affects, and which of them have its changes so far.
#[derive(Clone, Debug, Default)]
pub struct RolloutScope {
    /// The workloads that make calls. Each value says whether the rollout's changes already apply to the workload's outbound calls.
    callers: BTreeMap<CallingWorkload, Group>,
    /// Names of the services that the affected calls go to. `None` stands for all services.
    called: Option<BTreeSet<String>>,
    /// The services whose inbound configuration the rollout changes. The `CalledServicePort` keys name no port.
    services: BTreeMap<CalledServicePort, Group>,
    /// The changed services of several zones, under each name that callers use, with their proxies by zone.
    members: BTreeMap<CalledServicePort, Arc<BTreeMap<String, Group>>>,
    /// For edges to a service of several zones: the share of the attempts that each zone has served.
    served: BTreeMap<TrafficEdge, Vec<(String, f64)>>,
    /// The zone ingresses and egresses that the rollout changes. The key is the zone's name and the label that marks an ingress or an
    /// egress listener.
    zone_proxies: BTreeMap<(String, &'static str), Group>,
    /// The proxies that the changes apply to, now or later.
    pub(crate) proxies: Vec<(Arc<Resource>, Exposure)>,
    /// The proxies whose configuration the rollout changes, by zone and by their name in that zone.
    changed: BTreeMap<String, BTreeMap<String, Exposure>>,
    /// The ports that each service lists. Set only in an upgrade of proxies, while a sample may have calls to replaced Pods.
    listed_ports: Option<BTreeMap<CalledServicePort, BTreeSet<String>>>,
    /// The scope of the changes of [`ACCESS_KINDS`] alone. `None` if there are none, or if the rollout ignores the gate `refused`.
    access: Option<Box<RolloutScope>>,
    /// The scope of the changes of MeshTLS alone. `None` if there are none, or if the rollout ignores the gate `volume`, with which
    /// `ursactl lock --strict` cuts off callers without a sidecar on purpose.
    tls: Option<Box<RolloutScope>>,
    /// Finds the calls that a stored denial refuses. They say nothing about the changes.
    refusals: Option<Arc<DenialClassifier>>,
    mesh: String,
}

/// The proxies of one workload or service.
#[derive(Clone, Copy, Debug, Default)]
struct Group {
    /// The highest `Exposure` among the group's proxies, in the order `Never`, `Later`, `Earlier`, `Now`.
    exposure: Exposure,
    with_changes: u32,
    all: u32,
}

impl Group {
    fn add(&mut self, exposure: Exposure) {
        self.exposure = self.exposure.max(exposure);
        self.with_changes += u32::from(exposure.has_changes());
        self.all += 1;
    }

    fn merge(&mut self, other: Self) {
        self.exposure = self.exposure.max(other.exposure);
        self.with_changes += other.with_changes;
        self.all += other.all;
    }

    fn share(self) -> f64 {
        f64::from(self.with_changes) / f64::from(self.all.max(1))
    }
}

/// The calls of an edge that go to one zone.
struct Leg<'a> {
    zone: &'a str,
    /// Their share of the edge's calls.
    weight: f64,
    /// The caller's proxies, the service's proxies, and the ingress or egress between them, as far as the rollout changes them.
    groups: [Group; 3],
}

impl Leg<'_> {
    fn exposure(&self) -> Exposure {
        self.groups.iter().map(|group| group.exposure).max().unwrap_or_default()
    }

    /// The fraction of the edge's calls that go this way and through a changed proxy.
    fn share(&self) -> f64 {
        self.weight * self.groups.iter().map(|group| group.share()).fold(0.0, f64::max)
    }
}

/// The proxies that the changes select, as sets of labels. An empty set selects all.
#[derive(Default)]
struct Targets {
    outbound: BTreeSet<Labels>,
    inbound: BTreeSet<Labels>,
    called: BTreeSet<String>,
    calls_all: bool,
}

impl Targets {
    /// Selects all calls of all proxies.
    fn all() -> Self {
        Self {
            outbound: [Labels::new()].into(),
            inbound: [Labels::new()].into(),
            called: BTreeSet::new(),
            calls_all: true,
        }
    }

    fn add(&mut self, resource: &Resource) {
        let (kind, spec) = (resource.kind(), &resource.spec);
        let target = spec.get("targetRef").and_then(|target| TargetRef::deserialize(target).ok());
        let labels = target.filter(|target| target.kind == TargetKind::Dataplane);
        let labels = labels.and_then(|target| target.labels).unwrap_or_default();
        let items = |list: &str| spec.get(list).and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
        if kind.descriptor().destination {
            self.outbound.insert(Labels::new());
            self.called.insert(resource.display_name().to_owned());
            return;
        }
        let has_rules = !items("rules").is_empty() || !items("from").is_empty();
        let is_about_proxy = !has_rules && items("to").is_empty();
        if has_rules || is_about_proxy {
            self.inbound.insert(labels.clone());
        }
        if !items("to").is_empty() || is_about_proxy {
            self.outbound.insert(labels);
            self.calls_all |= is_about_proxy;
            items("to").iter().for_each(|item| self.add_called(item));
        }
    }

    /// Adds to `called` the services that `part` refers to. `part` is an entry of a policy's `to` list, or a part of one. It can name a
    /// service as its target or as a route's backend.
    fn add_called(&mut self, part: &Value) {
        match part {
            Value::Array(items) => items.iter().for_each(|item| self.add_called(item)),
            Value::Object(fields) => match fields.get("kind").and_then(|kind| kind.as_str()?.parse::<Kind>().ok()) {
                Some(kind) => match part["labels"][labels::DISPLAY_NAME].as_str().or(part["name"].as_str()) {
                    Some(name) if kind.descriptor().destination => drop(self.called.insert(name.to_owned())),
                    _ => self.calls_all = true,
                },
                None => fields.values().for_each(|field| self.add_called(field)),
            },
            _ => {}
        }
    }
}

/// A proxy, and whether its inbounds have the rollout's changes.
type Serving = (Arc<Resource>, Exposure);

/// Whether the proxy can call any service in `called`, where `None` means all services. Pass `has_routes = true` if a route may redirect
/// the proxy's calls to any service.
fn can_call(dataplane: &Resource, called: Option<&BTreeSet<String>>, has_routes: bool, catalog: &ResourceCatalog) -> bool {
    let Ok(spec) = dataplane.spec::<Dataplane>() else { return true };
    let networking = &spec.networking;
    let is_called = |outbound: &DataplaneOutbound| {
        let name = outbound.backend_ref.as_ref().and_then(name_of_outbound);
        has_routes
            || called
                .zip(name)
                .is_none_or(|(called, name)| called.iter().any(|called| name.starts_with(called.as_str())))
    };
    let binds_outbounds = || {
        let insight = insight(catalog, dataplane).and_then(|insight| insight.spec::<DataplaneInsight>().ok());
        insight.is_some_and(|insight| insight.binds_outbounds())
    };
    let calls_by_name = networking.transparent_proxying.is_some() || networking.gateway.is_some() || spec.zone_listeners().1;
    calls_by_name || networking.outbound.iter().any(is_called) || binds_outbounds()
}

pub(crate) fn callee(service: &Resource) -> CalledServicePort {
    CalledServicePort {
        kind: service.kind().name().to_owned(),
        zone: service.zone().unwrap_or_default().to_owned(),
        namespace: service.label(labels::K8S_NAMESPACE).unwrap_or_default().to_owned(),
        name: service.display_name().to_owned(),
        port: String::new(),
    }
}

/// Returns the name of a service for messages. The service of one Pod of a headless Service has a hash in its name, so it gets the Pod's
/// DNS name instead, such as `db-0.db`. Its labels come from `zone-cp/kubernetes/src/services/headless.rs`.
pub fn service_name(service: &Resource) -> String {
    let is_of_pod = service.label("k8s.kuma.io/is-headless-service") == Some("true");
    let pod = service.label("statefulset.kubernetes.io/pod-name").filter(|_| is_of_pod);
    match pod.zip(service.label("k8s.kuma.io/service-name")) {
        Some((pod, headless)) => format!("{pod}.{headless}"),
        None => service.display_name().to_owned(),
    }
}

/// Returns the names of the ports of each service. The ports of a headless Service's Pods also count for that Service.
fn listed_ports(mesh: &str, catalog: &ResourceCatalog) -> BTreeMap<CalledServicePort, BTreeSet<String>> {
    let mut listed: BTreeMap<CalledServicePort, BTreeSet<String>> = BTreeMap::new();
    for service in catalog.list_in(Kind::MeshService, mesh) {
        let Ok(MeshService { ports, .. }) = service.spec() else {
            continue;
        };
        for name in service
            .label("k8s.kuma.io/service-name")
            .into_iter()
            .chain([service.display_name()])
        {
            let name = name.to_owned();
            let own = listed.entry(CalledServicePort { name, ..callee(&service) }).or_default();
            own.extend(ports.iter().map(MeshServicePort::section));
        }
    }
    listed
}

impl RolloutScope {
    pub fn of(rollout: &ActiveRollout, catalog: &ResourceCatalog) -> Self {
        let wave = rollout.status.wave;
        let part = |gate: RolloutGate, is_wanted: fn(Kind) -> bool| {
            let is_needed = rollout.spec.changes.iter().any(|change| is_wanted(change.kind)) && !rollout.spec.ignore.contains(&gate);
            is_needed.then(|| Box::new(Self::of_kinds(rollout, wave, catalog, is_wanted)))
        };
        Self {
            access: part(RolloutGate::Refused, |kind| ACCESS_KINDS.contains(&kind)),
            tls: part(RolloutGate::Volume, |kind| kind == Kind::MeshTLS),
            refusals: Some(Arc::new(DenialClassifier::new(catalog))),
            ..Self::in_wave(rollout, wave, catalog)
        }
    }

    /// Whether a stored `deny` entry names the caller of `edge`, so that its calls are no evidence for or against the changes.
    pub(crate) fn is_denied(&self, edge: &TrafficEdge, counts: &CallCounts) -> bool {
        self.refusals.as_ref().is_some_and(|judge| judge.is_denied(edge, counts))
    }

    /// Returns a scope in which all calls of these callers, and all calls to these services, have the changes.
    pub(crate) fn of_calls<'a>(
        callers: impl Iterator<Item = &'a CallingWorkload>,
        services: impl Iterator<Item = &'a CalledServicePort>,
    ) -> Self {
        let mut group = Group::default();
        group.add(Exposure::Now);
        Self {
            callers: callers.map(|caller| (caller.clone(), group)).collect(),
            services: services.map(|service| (service.clone(), group)).collect(),
            ..Self::default()
        }
    }

    pub(crate) fn in_wave(rollout: &ActiveRollout, wave: usize, catalog: &ResourceCatalog) -> Self {
        Self::of_kinds(rollout, wave, catalog, |_| true)
    }

    /// Returns the scope of the changes whose kind `is_wanted` accepts.
    fn of_kinds(rollout: &ActiveRollout, wave: usize, catalog: &ResourceCatalog, is_wanted: fn(Kind) -> bool) -> Self {
        let mesh = rollout.resource.mesh();
        let mut targets = if rollout.spec.is_upgrade() {
            Targets::all()
        } else {
            Targets::default()
        };
        rollout
            .keys()
            .filter(|key| is_wanted(key.kind()))
            .filter_map(|key| catalog.get(&key).cloned())
            .for_each(|old| targets.add(&old));
        rollout
            .spec
            .changes
            .iter()
            .filter(|change| is_wanted(change.kind))
            .filter_map(|change| change.resource(mesh))
            .for_each(|new| targets.add(&new));
        let mut scope = Self {
            called: (!targets.calls_all).then_some(targets.called),
            listed_ports: rollout.spec.is_upgrade().then(|| listed_ports(mesh, catalog)),
            mesh: mesh.to_owned(),
            ..Self::default()
        };
        let mut serving = Vec::new();
        let has_routes = [Kind::MeshHTTPRoute, Kind::MeshTCPRoute]
            .iter()
            .any(|kind| !catalog.list_in(*kind, mesh).is_empty());
        for dataplane in catalog.list_in(Kind::Dataplane, mesh) {
            let zone = dataplane.zone().unwrap_or_default();
            let has = |wave| rollout.has_reached_in(wave, &dataplane);
            let exposure = match (has(wave.saturating_sub(1)), has(wave)) {
                (true, _) => Exposure::Earlier,
                (_, true) => Exposure::Now,
                _ => Exposure::Later,
            };
            let [calls, serves] = [&targets.outbound, &targets.inbound].map(|all| all.iter().any(|labels| has_labels(&dataplane, labels)));
            let caller = CallingWorkload {
                zone: zone.to_owned(),
                namespace: dataplane.label(labels::K8S_NAMESPACE).unwrap_or_default().to_owned(),
                workload: dataplane.reported_workload().to_owned(),
            };
            let [outbound, inbound] = [calls, serves].map(|is_touched| if is_touched { exposure } else { Exposure::Never });
            let name = match caller.namespace.as_str() {
                "" => dataplane.display_name().to_owned(),
                namespace => format!("{}.{namespace}", dataplane.display_name()),
            };
            scope.callers.entry(caller).or_default().add(outbound);
            let listeners = [labels::LISTENER_ZONE_INGRESS, labels::LISTENER_ZONE_EGRESS];
            for listener in listeners.into_iter().filter(|label| dataplane.label(label).is_some()) {
                scope.zone_proxies.entry((zone.to_owned(), listener)).or_default().add(inbound);
            }
            if serves || (calls && can_call(&dataplane, scope.called.as_ref(), has_routes, catalog)) {
                scope.changed.entry(zone.to_owned()).or_default().insert(name, exposure);
            }
            if calls || serves {
                scope.proxies.push((dataplane.clone(), exposure));
            }
            serving.push((dataplane, inbound));
        }
        scope.add_services(mesh, &serving, catalog);
        scope
    }

    /// Whether the current wave can be skipped, because it changes no proxy while another wave does. If the whole rollout changes no proxy,
    /// returns `false`, so that untested changes do not skip all waves.
    pub(crate) fn is_empty_wave(&self) -> bool {
        let mut all = self.changed.values().flat_map(BTreeMap::values);
        !self.changed.is_empty() && all.all(|exposure| *exposure != Exposure::Now)
    }

    /// Whether the rollout changes the configuration of a proxy, and in which wave.
    pub(crate) fn of_proxy(&self, zone: &str, proxy: &LaggingProxy) -> Exposure {
        let proxies = self.changed.get(zone).filter(|_| proxy.mesh == self.mesh);
        proxies.and_then(|all| all.get(&proxy.name).copied()).unwrap_or_default()
    }

    /// Whether a proxy of the zone has the changes.
    pub(crate) fn has_reached(&self, zone: &str) -> bool {
        let mut proxies = self.changed.get(zone).into_iter().flat_map(BTreeMap::values);
        proxies.any(|exposure| exposure.has_changes())
    }

    /// Notes which zones served the calls of a sample. An edge without attempts in the sample keeps what an earlier sample said.
    pub(crate) fn follow(&mut self, sample: &TrafficSample) {
        if let Some(access) = &mut self.access {
            access.follow(sample);
        }
        for (edge, counts) in &sample.edges {
            let zones = || counts.zones.iter().filter(|(_, tries)| tries.calls > 0);
            let all: f64 = zones().map(|(_, tries)| float(tries.calls)).sum();
            if all > 0.0 {
                let shares = zones().map(|(zone, tries)| (zone.clone(), float(tries.calls) / all));
                self.served.insert(edge.clone(), shares.collect());
            }
        }
    }

    /// Notes for how many seconds the whole wave has run the changes. Once samples begin after the replaced Pods have ended, all calls count.
    pub(crate) fn note_baked(&mut self, seconds: u64) {
        if seconds >= TERMINATING + RECENT_SECONDS {
            self.listed_ports = None;
        }
    }

    /// Whether the calls of `edge` may fail only because an upgrade replaces Pods. A call to a port that no Service lists, such as a scrape,
    /// also reaches Pods that start or terminate.
    pub(crate) fn may_reach_unready_pods(&self, TrafficEdge { from, to, .. }: &TrafficEdge) -> bool {
        let is_local = to.kind == Kind::MeshService.name() && from.zone == to.zone && !from.is_outside() && !to.port.is_empty();
        let Some(listed) = self.listed_ports.as_ref().filter(|_| is_local) else {
            return false;
        };
        match listed.get(&to.without_port()) {
            Some(ports) => !ports.contains(&to.port),
            // The statistics name a Pod without a Service after its workload.
            None => self.callers.contains_key(&CallingWorkload {
                zone: to.zone.clone(),
                namespace: to.namespace.clone(),
                workload: to.name.clone(),
            }),
        }
    }

    /// Adds the services that select these proxies.
    fn add_services(&mut self, mesh: &str, serving: &[Serving], catalog: &ResourceCatalog) {
        if serving.iter().all(|(_, exposure)| *exposure == Exposure::Never) {
            return;
        }
        let mut by_label: HashMap<(&str, &str), Vec<&Serving>> = HashMap::new();
        for proxy in serving {
            for (label, value) in &proxy.0.labels {
                by_label.entry((label, value)).or_default().push(proxy);
            }
        }
        let (mut touched, services) = (Vec::new(), catalog.list_in(Kind::MeshService, mesh));
        let mut joined: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for service in &services {
            if let Some(group) = service_labels::MultiZoneServiceKey::of_service(service) {
                joined.entry(group).or_default().push(service);
            }
            let Ok(MeshService { selector, .. }) = service.spec() else {
                continue;
            };
            let near = selector
                .first_label(service)
                .and_then(|label| by_label.get(&label))
                .into_iter()
                .flatten();
            let behind = near.filter(|(dataplane, _)| is_behind(service, &selector, dataplane));
            let mut group = Group::default();
            behind.for_each(|(_, exposure)| group.add(*exposure));
            if group.exposure > Exposure::Never {
                self.services.insert(callee(service), group);
                touched.push((service, group));
            }
        }
        for service in catalog.list_in(Kind::MeshMultiZoneService, mesh) {
            let Ok(MeshMultiZoneService { selector, .. }) = service.spec() else {
                continue;
            };
            let members = touched
                .iter()
                .filter(|(member, _)| member.matches_labels(&selector.mesh_service.match_labels));
            let mut by_zone: BTreeMap<String, Group> = BTreeMap::new();
            for (member, group) in members {
                by_zone
                    .entry(member.zone().unwrap_or_default().to_owned())
                    .or_default()
                    .merge(*group);
            }
            let Some(most_exposed) = by_zone.values().max_by_key(|group| group.exposure) else {
                continue;
            };
            self.services.insert(callee(&service), *most_exposed);
            // A multi-zone service that was generated from a label is also called under the name of each member.
            let members = service_labels::MultiZoneServiceKey::of_generated(&service).and_then(|group| joined.get(&group));
            let names = members.into_iter().flatten().map(|member| callee(member));
            let by_zone = Arc::new(by_zone);
            self.members
                .extend(names.chain([callee(&service)]).map(|name| (name, by_zone.clone())));
        }
    }

    fn caller_of(&self, edge: &TrafficEdge) -> Option<&Group> {
        let is_called = self.called.as_ref().is_none_or(|called| called.contains(&edge.to.name));
        self.callers.get(&edge.from).filter(|_| is_called)
    }

    /// Splits the calls of an edge by the zone that served them. If no attempts were reported, that is the zone in the called name.
    fn legs<'a>(&'a self, edge: &'a TrafficEdge) -> impl Iterator<Item = Leg<'a>> {
        let TrafficEdge { from, to, .. } = edge;
        let (name, served) = (to.without_port(), self.served.get(edge));
        let (named, members) = (self.services.get(&name), served.and(self.members.get(&name)));
        let zones = served.into_iter().flatten().map(|(zone, weight)| (zone, *weight));
        zones.chain(served.is_none().then_some((&to.zone, 1.0))).map(move |(zone, weight)| {
            let between = match to.kind == Kind::MeshExternalService.name() {
                true => Some((from.zone.clone(), labels::LISTENER_ZONE_EGRESS)),
                false => (from.zone != *zone).then(|| (zone.clone(), labels::LISTENER_ZONE_INGRESS)),
            };
            let between = between.and_then(|proxy| self.zone_proxies.get(&proxy));
            let service = members.map_or(named, |members| members.get(zone));
            let groups = [self.caller_of(edge), service, between].map(|group| group.copied().unwrap_or_default());
            Leg { zone, weight, groups }
        })
    }

    /// Whether the calling workload of `edge` has the rollout's changes, and since which wave. The other proxies that the calls go through
    /// are ignored.
    pub(crate) fn of_caller(&self, edge: &TrafficEdge) -> Exposure {
        self.caller_of(edge).map(|group| group.exposure).unwrap_or_default()
    }

    /// Whether any proxy that the calls of `edge` go through has the rollout's changes, and since which wave. Returns the highest
    /// `Exposure` among those proxies.
    pub(crate) fn of_edge(&self, edge: &TrafficEdge) -> Exposure {
        self.legs(edge).map(|leg| leg.exposure()).max().unwrap_or_default()
    }

    /// Whether the calls of an edge pass a proxy that has the changes.
    pub fn has_changes(&self, edge: &TrafficEdge) -> bool {
        self.of_edge(edge).has_changes()
    }

    /// Whether the calls of an edge arrive at a proxy whose permissions or MeshTLS the rollout has changed.
    pub(crate) fn has_access_changes(&self, edge: &TrafficEdge) -> bool {
        let has_changes = |leg: Leg<'_>| leg.groups.iter().skip(1).any(|group| group.exposure.has_changes());
        self.access.as_ref().is_some_and(|access| access.legs(edge).any(has_changes))
    }

    /// Whether the calls of an edge pass a proxy whose MeshTLS the rollout has changed.
    pub(crate) fn has_tls_changes(&self, edge: &TrafficEdge) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.has_changes(edge))
    }

    /// The estimated fraction of the calls of `edge` that go through a changed proxy. The estimate assumes that all proxies of a workload
    /// have the same load.
    pub(crate) fn share(&self, edge: &TrafficEdge) -> f64 {
        self.legs(edge).map(|leg| leg.share()).sum()
    }

    /// Like [`Self::share`], but only for the proxies that got the changes in this wave.
    pub(crate) fn share_of_wave(&self, edge: &TrafficEdge) -> f64 {
        self.legs(edge)
            .filter(|leg| leg.exposure() == Exposure::Now)
            .map(|leg| leg.share())
            .sum()
    }

    /// The number of attempts of `edge` that failed on their way to a zone, although no proxy on that way has the changes.
    pub(crate) fn failed_elsewhere(&self, edge: &TrafficEdge, counts: &CallCounts) -> f64 {
        let unchanged = self.legs(edge).filter(|leg| !leg.exposure().has_changes());
        unchanged
            .filter_map(|leg| counts.zones.get(leg.zone))
            .map(|tries| float(tries.failed))
            .sum()
    }

    /// Whether more calls of `edge` leave the caller's zone `now` than `before`, although the caller does not have the changes.
    pub(crate) fn has_moved(&self, edge: &TrafficEdge, before: &CallCounts, now: &CallCounts) -> bool {
        let far = |counts: &CallCounts| {
            let all: f64 = counts.zones.values().map(|tries| float(tries.calls)).sum();
            let near = counts.zones.get(&edge.from.zone).map_or(0, |tries| tries.calls);
            (all - float(near)) / all.max(1.0)
        };
        self.members.contains_key(&edge.to.without_port()) && !self.of_caller(edge).has_changes() && far(now) >= far(before) + MOVED
    }
}

pub(crate) fn insight<'a>(catalog: &'a ResourceCatalog, dataplane: &Resource) -> Option<&'a Arc<Resource>> {
    catalog.get(&ResourceKey::new(Kind::DataplaneInsight, dataplane.mesh(), dataplane.name()).ok()?)
}
