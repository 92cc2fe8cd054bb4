//! Which proxies and which calls a rollout touches, and which of them have its changes so far.
//!
//! In: both forms of each changed resource; the Dataplanes and services of the mesh. A policy's `to` touches the calls that its proxies make, its
//! `rules` the calls that they take. Where a target cannot be narrowed by a name, all calls of the proxy count.
//! Time: linear in the Dataplanes and services.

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
        mesh_multi_zone_service::MeshMultiZoneService,
        mesh_service::{MeshService, is_behind},
        rollout::percent_in,
    },
    labels,
    share::Share,
};
use ursa_policy::select::has_labels;
use ursa_state::{Catalog, observed::subscriptions};
use ursa_traffic::{Callee, Caller, Edge};

use crate::Active;

/// Whether a proxy, or a proxy at one end of an edge, has the changes, and since which wave.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Exposure {
    /// The changes do not apply to it.
    #[default]
    Never,
    /// In a later wave.
    Later,
    /// Since an earlier wave.
    Earlier,
    /// Since this wave.
    Now,
}

impl Exposure {
    pub(crate) fn has_changes(self) -> bool {
        self >= Self::Earlier
    }
}

/// The proxies and calls that a rollout affects, and which of them have its changes so far.
#[derive(Debug, Default)]
pub struct Scope {
    /// Workloads whose calls change.
    callers: BTreeMap<Caller, Exposure>,
    /// Names of the services that these calls go to. `None`: all.
    called: Option<BTreeSet<String>>,
    /// Services whose inbound handling changes. The keys have no port.
    services: BTreeMap<Callee, Exposure>,
    /// Zones whose ingress or egress changes, each with the label of that listener.
    zone_proxies: BTreeMap<(String, &'static str), Exposure>,
    /// The proxies that have the changes.
    proxies: Vec<Arc<Resource>>,
}

/// What the zones report of the proxies that have the changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Proxies {
    pub(crate) connected: u64,
    /// Configurations that their Envoys have refused.
    pub(crate) rejections: u64,
    /// The proxies whose Envoy has refused a configuration, each as `NAME in ZONE`.
    pub(crate) refusing: Vec<String>,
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

    /// Follows an item of `to` down to its target and to the backends of its routes.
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

/// A proxy whose inbound handling changes.
type Serving = (Arc<Resource>, Exposure);

fn raise<K: Ord>(map: &mut BTreeMap<K, Exposure>, key: K, exposure: Exposure) {
    let known = map.entry(key).or_default();
    *known = exposure.max(*known);
}

fn callee(service: &Resource) -> Callee {
    Callee {
        kind: service.kind().name().to_owned(),
        zone: service.zone().unwrap_or_default().to_owned(),
        namespace: service.label(labels::K8S_NAMESPACE).unwrap_or_default().to_owned(),
        name: service.display_name().to_owned(),
        port: String::new(),
    }
}

impl Scope {
    pub fn of(rollout: &Active, catalog: &Catalog) -> Self {
        Self::in_wave(rollout, rollout.status.wave, catalog)
    }

    pub(crate) fn in_wave(rollout: &Active, wave: usize, catalog: &Catalog) -> Self {
        let mesh = rollout.resource.mesh();
        let mut targets = Targets::default();
        rollout
            .keys()
            .filter_map(|key| catalog.get(&key).cloned())
            .for_each(|old| targets.add(&old));
        rollout
            .spec
            .changes
            .iter()
            .filter_map(|change| change.resource(mesh))
            .for_each(|new| targets.add(&new));
        let mut scope = Self {
            called: (!targets.calls_all).then_some(targets.called),
            ..Self::default()
        };
        let mut serving = Vec::new();
        for dataplane in catalog.list_in(Kind::Dataplane, mesh) {
            let zone = dataplane.zone().unwrap_or_default();
            let has = |wave| Share::In(percent_in(rollout.spec.first_waves(wave), zone)).contains(&dataplane);
            let exposure = match (has(wave.saturating_sub(1)), has(wave)) {
                (true, _) => Exposure::Earlier,
                (_, true) => Exposure::Now,
                _ => Exposure::Later,
            };
            let [calls, serves] = [&targets.outbound, &targets.inbound].map(|all| all.iter().any(|labels| has_labels(&dataplane, labels)));
            if calls {
                let caller = Caller {
                    zone: zone.to_owned(),
                    namespace: dataplane.label(labels::K8S_NAMESPACE).unwrap_or_default().to_owned(),
                    workload: dataplane.workload().to_owned(),
                };
                raise(&mut scope.callers, caller, exposure);
            }
            if serves {
                let listeners = [labels::LISTENER_ZONE_INGRESS, labels::LISTENER_ZONE_EGRESS];
                for listener in listeners.into_iter().filter(|label| dataplane.label(label).is_some()) {
                    raise(&mut scope.zone_proxies, (zone.to_owned(), listener), exposure);
                }
                serving.push((dataplane.clone(), exposure));
            }
            if (calls || serves) && exposure.has_changes() {
                scope.proxies.push(dataplane);
            }
        }
        scope.add_services(mesh, &serving, catalog);
        scope
    }

    /// Adds the services in front of these proxies.
    fn add_services(&mut self, mesh: &str, serving: &[Serving], catalog: &Catalog) {
        if serving.is_empty() {
            return;
        }
        let mut by_label: HashMap<(&str, &str), Vec<&Serving>> = HashMap::new();
        for proxy in serving {
            for (label, value) in &proxy.0.labels {
                by_label.entry((label, value)).or_default().push(proxy);
            }
        }
        let mut touched = Vec::new();
        for service in catalog.list_in(Kind::MeshService, mesh) {
            let Ok(MeshService { selector, .. }) = service.spec() else {
                continue;
            };
            let near = selector.first_label().and_then(|label| by_label.get(&label)).into_iter().flatten();
            let behind = near.filter(|(dataplane, _)| is_behind(&service, &selector, dataplane));
            if let Some(exposure) = behind.map(|(_, exposure)| *exposure).max() {
                raise(&mut self.services, callee(&service), exposure);
                touched.push((service, exposure));
            }
        }
        for service in catalog.list_in(Kind::MeshMultiZoneService, mesh) {
            let Ok(MeshMultiZoneService { selector, .. }) = service.spec() else {
                continue;
            };
            let members = touched
                .iter()
                .filter(|(member, _)| member.matches_labels(&selector.mesh_service.match_labels));
            self.services.extend(
                members
                    .map(|(_, exposure)| *exposure)
                    .max()
                    .map(|exposure| (callee(&service), exposure)),
            );
        }
    }

    /// The exposure of the caller alone.
    pub(crate) fn of_caller(&self, edge: &Edge) -> Exposure {
        let is_called = self.called.as_ref().is_none_or(|called| called.contains(&edge.to.name));
        self.callers.get(&edge.from).copied().filter(|_| is_called).unwrap_or_default()
    }

    /// The highest exposure of the proxies that the calls of an edge pass.
    pub(crate) fn of_edge(&self, edge: &Edge) -> Exposure {
        let Edge { from, to, .. } = edge;
        let service = Callee {
            port: String::new(),
            ..to.clone()
        };
        let between = match to.kind == Kind::MeshExternalService.name() {
            true => Some((from.zone.clone(), labels::LISTENER_ZONE_EGRESS)),
            false => (from.zone != to.zone).then(|| (to.zone.clone(), labels::LISTENER_ZONE_INGRESS)),
        };
        let others = [self.services.get(&service), between.and_then(|proxy| self.zone_proxies.get(&proxy))];
        others.into_iter().flatten().copied().fold(self.of_caller(edge), Exposure::max)
    }

    pub(crate) fn proxies(&self, catalog: &Catalog) -> Proxies {
        let mut all = Proxies::default();
        for dataplane in &self.proxies {
            let key = ResourceKey::new(Kind::DataplaneInsight, dataplane.mesh(), dataplane.name()).ok();
            let insight = key.and_then(|key| catalog.get(&key));
            let Some(stream) = insight.and_then(|insight| subscriptions(insight).pop()) else {
                continue;
            };
            all.connected += u64::from(stream.disconnect_time.is_none());
            if let Some(rejected @ 1..) = stream.rejected().and_then(|text| text.parse::<u64>().ok()) {
                all.rejections = all.rejections.saturating_add(rejected);
                all.refusing
                    .push(format!("{} in {}", dataplane.display_name(), dataplane.zone().unwrap_or_default()));
            }
        }
        all
    }
}
