//! Predicts the effect of a drain: which services stay in the zone, how much load the other zones get, and which problems block the drain.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use ursa_model::{
    Kind, Resource,
    kind::{
        mesh_external_service::EGRESS_ZONE,
        mesh_load_balancing_strategy::{LoadBalancerType, LoadBalancingConf},
    },
};
use ursa_questions::question::DiagnosticQueryHandler;
use ursa_state::ResourceCatalog;
use ursa_traffic::{CalledServicePort, TrafficQuery};

use super::{
    services::{Services, Spanning, display_name},
    zones,
};
use crate::{
    TrafficSample, float,
    scope::{callee, service_name},
    waves::some_of,
};

/// The call rates in a plan are measured over this many seconds.
const WINDOW: u64 = 60;
/// Maximum length of each list of services. Services with more calls come first.
const MAX_LISTED: usize = 200;

/// The effect that a zone's drain would have, if it began now.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct DrainPlan {
    /// The services whose calls stay in the zone.
    pub stays: Vec<ServiceKeptInDrain>,
    /// The services whose calls move.
    pub moves: Vec<ServiceShiftedByDrain>,
    /// Number of services that were cut from `stays` and `moves` because those lists were too long.
    pub unlisted: usize,
    /// The gateways that will report "not ready", as `mesh/workload`.
    pub gateways: Vec<String>,
    /// Problems that block the drain, unless the user forces it.
    pub obstacles: Vec<String>,
    pub warnings: Vec<String>,
}

/// A service or gateway whose calls stay in the drained zone.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Staying")]
pub struct ServiceKeptInDrain {
    pub mesh: String,
    pub name: String,
    pub calls_per_second: f64,
    pub why: String,
}

/// A service whose calls leave the drained zone.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Moving")]
pub struct ServiceShiftedByDrain {
    pub mesh: String,
    pub name: String,
    /// Number of ready instances of the service in the drained zone.
    pub instances: usize,
    /// The current rate of calls to the service in the drained zone.
    pub calls_per_second: f64,
    pub takers: Vec<DrainTakeoverZone>,
}

/// Another zone that takes over calls to a service during a drain.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Taker")]
pub struct DrainTakeoverZone {
    pub zone: String,
    pub instances: usize,
    /// The current rate of calls to the service in this zone.
    pub calls_per_second: f64,
    /// The expected rate of calls after the drain. It assumes that the moved calls are spread evenly over all instances.
    pub calls_per_second_after: f64,
}

/// Call rates in calls per second, grouped by destination or by caller.
#[derive(Default)]
struct Rates {
    /// The rates of calls to multi-zone services. The key has two parts: the service's index in `Services::spanning`, and the zone that
    /// receives the calls.
    spanning: BTreeMap<(usize, String), f64>,
    /// The rates of calls that always go to the same zone, so that a drain cannot move them. The key is the mesh and the called service.
    fixed: BTreeMap<(String, CalledServicePort), f64>,
    /// The calls that the drained zone's proxies make, by mesh and workload.
    made: BTreeMap<(String, String), f64>,
}

impl Rates {
    fn of(zone: &str, services: &Services, sample: &TrafficSample) -> Self {
        let mut rates = Self::default();
        for (edge, counts) in &sample.edges {
            let rate = |calls| float(calls) / float(sample.seconds.get(&edge.from.zone).copied().unwrap_or(WINDOW).max(1));
            if edge.from.zone == zone {
                *rates.made.entry((edge.mesh.clone(), edge.from.workload.clone())).or_default() += rate(counts.calls());
            }
            let Some(index) = services.index_of(edge) else {
                *rates.fixed.entry((edge.mesh.clone(), edge.to.without_port())).or_default() += rate(counts.calls());
                continue;
            };
            // Take the rate from the number of calls, and use the per-zone attempt counters only to split that rate among the zones. The
            // reason is that a new sidecar reports calls earlier than it reports attempts. If it has reported no attempts, assume that the
            // calls stay in the caller's zone.
            let attempts: f64 = counts.zones.values().map(|tries| float(tries.calls)).sum();
            let shares = counts
                .zones
                .iter()
                .map(|(zone, tries)| (zone, float(tries.calls) / attempts.max(1.0)));
            for (zone, share) in shares.chain((attempts < 1.0).then_some((&edge.from.zone, 1.0))) {
                *rates.spanning.entry((index, zone.clone())).or_default() += rate(counts.calls()) * share;
            }
        }
        rates
    }

    fn in_zone(&self, index: usize, zone: &str) -> f64 {
        self.spanning.get(&(index, zone.to_owned())).copied().unwrap_or_default()
    }
}

impl DrainPlan {
    /// Predicts the effect of draining `zone`. `respondent` supplies the traffic statistics; without it, all call rates are zero.
    pub async fn of(zone: &str, catalog: &ResourceCatalog, respondent: Option<&dyn DiagnosticQueryHandler>) -> Self {
        let (mut sample, mut services) = (TrafficSample::default(), Services::of(zone, catalog));
        if let Some(respondent) = respondent {
            let query = TrafficQuery {
                window: WINDOW,
                ..TrafficQuery::default()
            };
            sample.add(respondent.traffic(query).await);
            services.exclude_unreachable(zone, respondent).await;
        }
        let rates = Rates::of(zone, &services, &sample);
        let mut plan = Self::default();
        plan.obstacles
            .extend(zones::lagging(catalog, 0).map(|(zone, lag)| lag.describe(zone)));
        plan.add_spanning(zone, &services, &rates);
        plan.add_relayed(zone, &services, &sample);
        plan.add_fixed(zone, &services, rates, catalog);
        if services.spanning.is_empty() && plan.gateways.is_empty() {
            let why = format!("no service or gateway of zone {zone} is shared with another zone, so no call would move");
            plan.obstacles.push(why);
        }
        plan.add_policies(catalog);
        let missing = sample.missing.iter();
        plan.warnings
            .extend(missing.map(|missing| format!("the calls from zone {} are not counted: {}", missing.zone, missing.reason)));
        plan.stays.sort_by(|a, b| b.calls_per_second.total_cmp(&a.calls_per_second));
        plan.moves.sort_by(|a, b| b.calls_per_second.total_cmp(&a.calls_per_second));
        plan.unlisted = plan.stays.len().saturating_sub(MAX_LISTED) + plan.moves.len().saturating_sub(MAX_LISTED);
        plan.stays.truncate(MAX_LISTED);
        plan.moves.truncate(MAX_LISTED);
        plan
    }

    fn stay(&mut self, mesh: &str, name: String, calls_per_second: f64, why: &str) {
        self.stays.push(ServiceKeptInDrain {
            mesh: mesh.to_owned(),
            name,
            calls_per_second,
            why: why.to_owned(),
        });
    }

    fn add_spanning(&mut self, zone: &str, services: &Services, rates: &Rates) {
        let mut stranded = Vec::new();
        for (index, service) in services.spanning.iter().enumerate().filter(|(_, service)| service.instances > 0) {
            let Spanning { mesh, name, takers, .. } = service;
            let moved = rates.in_zone(index, zone);
            if takers.is_empty() {
                let why = some_of(service.unable.iter().map(String::as_str));
                self.stay(mesh, name.clone(), moved, &why);
                stranded.push(format!("{name} ({why})"));
                continue;
            }
            let all = float(takers.values().sum::<usize>() as u64);
            let taker = |(zone, instances): (&String, &usize)| DrainTakeoverZone {
                zone: zone.clone(),
                instances: *instances,
                calls_per_second: rates.in_zone(index, zone),
                calls_per_second_after: rates.in_zone(index, zone) + moved * float(*instances as u64) / all,
            };
            self.moves.push(ServiceShiftedByDrain {
                mesh: mesh.clone(),
                name: name.clone(),
                instances: service.instances,
                calls_per_second: moved,
                takers: takers.iter().map(taker).collect(),
            });
        }
        if !stranded.is_empty() {
            let names = some_of(stranded.iter().map(String::as_str));
            self.obstacles.push(format!("no other zone can take the calls of {names}"));
        }
    }

    /// Adds the services of the hidden zones whose relay is `zone`, each with the calls that it gets from other zones.
    fn add_relayed(&mut self, zone: &str, services: &Services, sample: &TrafficSample) {
        let mut rates: BTreeMap<(&str, &str, &str), f64> = BTreeMap::new();
        for (edge, counts) in &sample.edges {
            let seconds = float(sample.seconds.get(&edge.from.zone).copied().unwrap_or(WINDOW).max(1));
            let name = services
                .index_of(edge)
                .and_then(|index| services.spanning.get(index)?.name.split('.').next());
            let tries = counts.zones.iter().map(|(zone, tries)| (zone, tries.calls));
            for (to, calls) in tries.chain(counts.zones.is_empty().then(|| (&edge.to.zone, counts.calls()))) {
                if *to != edge.from.zone && services.hidden.contains(to) {
                    *rates.entry((&edge.mesh, to, name.unwrap_or(&edge.to.name))).or_default() += float(calls) / seconds;
                }
            }
        }
        for service in &services.relayed {
            let key = (service.mesh(), service.zone().unwrap_or_default(), service.display_name());
            let (rate, why) = (rates.get(&key).copied(), "other zones call it through this zone's ingress");
            let name = service_name(service);
            self.stay(
                service.mesh(),
                CalledServicePort { name, ..callee(service) }.to_string(),
                rate.unwrap_or_default(),
                why,
            );
        }
        let warning = services.relay_warning().map(|warning| format!("zone {zone} is a relay: {warning}"));
        self.warnings.extend(warning);
    }

    /// Adds the calls that cannot move: calls to services and gateways that run only in this zone, calls to external services behind this
    /// zone's egress, and calls that name this zone explicitly.
    fn add_fixed(&mut self, zone: &str, services: &Services, mut rates: Rates, catalog: &ResourceCatalog) {
        let mut rate = |service: &Resource| {
            let key = (service.mesh().to_owned(), callee(service));
            rates.fixed.remove(&key).unwrap_or_default()
        };
        let elsewhere = catalog.durable.list(Kind::MeshService).filter(|other| other.zone() != Some(zone));
        let elsewhere: BTreeSet<(&str, String)> = elsewhere.map(|other| (other.mesh(), display_name(other))).collect();
        for service in &services.alone {
            let why = match elsewhere.contains(&(service.mesh(), display_name(service))) {
                true => "it is not joined with other zones: give it the label ursa.io/multi-zone",
                false => "it runs nowhere else",
            };
            self.stay(service.mesh(), display_name(service), rate(service), why);
        }
        let external = catalog.durable.list(Kind::MeshExternalService);
        for service in external.filter(|service| service.label(EGRESS_ZONE) == Some(zone)) {
            let why = "it is called through this zone's egress";
            self.stay(service.mesh(), display_name(service), rate(service), why);
        }
        for ((mesh, service), calls) in rates.fixed {
            if service.zone == zone && service.kind == Kind::MeshService.name() && calls > 0.0 {
                self.stay(&mesh, service.to_string(), calls, "these calls name the service of this zone");
            }
        }
        for (gateway @ (mesh, workload), leaves) in &services.gateways {
            let calls = rates.made.get(gateway).copied().unwrap_or_default();
            match leaves {
                true => self.gateways.push(format!("{mesh}/{workload}")),
                false => self.stay(mesh, workload.clone(), calls, "no other zone can take this gateway's clients"),
            }
        }
    }

    /// Warns of the MeshLoadBalancingStrategies that change how calls move.
    fn add_policies(&mut self, catalog: &ResourceCatalog) {
        let (mut limiting, mut random) = (BTreeSet::new(), BTreeSet::new());
        for policy in catalog.durable.list(Kind::MeshLoadBalancingStrategy) {
            let spec = policy.spec.value();
            let items = spec["to"].as_array().into_iter().flatten();
            for conf in items.filter_map(|item| LoadBalancingConf::deserialize(&item["default"]).ok()) {
                let locality = conf.locality_awareness.unwrap_or_default();
                if locality
                    .cross_zone
                    .map_or(locality.local_zone.is_some(), |cross| cross.failover.is_some())
                {
                    limiting.insert(policy.display_name());
                }
                if conf.load_balancer.is_some_and(|balancer| balancer.kind == LoadBalancerType::Random) {
                    random.insert(policy.display_name());
                }
            }
        }
        for (policies, effect) in [
            (
                limiting,
                "calls move only to the zones that its fail-over rules allow, and otherwise stay",
            ),
            (
                random,
                "the balancer Random ignores weights, so the first step moves calls by the number of instances",
            ),
        ] {
            if !policies.is_empty() {
                self.warnings
                    .push(format!("MeshLoadBalancingStrategy {}: {effect}", some_of(policies)));
            }
        }
    }
}
