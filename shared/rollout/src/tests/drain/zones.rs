//! Three zones on simulated time. In each, `shop` calls `web`, which runs in all zones, and `ledger`, which runs only in east.

use std::collections::{BTreeMap, BTreeSet};

use futures::FutureExt;
use serde_json::{Value, json};
use ursa_model::{
    Kind, Labels, Resource, Timestamp,
    labels::{self, WritingControlPlane},
    relay::RELAY,
};
use ursa_questions::{
    in_effect::LaggingProxy,
    question::{self, DiagnosticQuery, DiagnosticQueryError, DiagnosticQueryHandler, DiagnosticReplyFuture},
};
use ursa_state::{
    Changeset, ControlPlaneRole, ObservedStateStore, PutOp, RequestId, ResourceCatalog, StoreCommand, StoreState, WriteOp,
    observed::ObservedStateChange,
};
use ursa_traffic::{
    CallCounts, CalledServicePort, CallingWorkload, DegradationReport, TrafficEdge, TrafficQuery, TrafficWindow,
    counts::AttemptCounts,
    ledger::{EdgeTraffic, TrafficReportCoverage},
    picture::MissingZone,
};

use crate::{
    drain::{DrainDirection, DrainPlan, DrainRecord, DrainRequest, DrainStartError, DrainSupervisor, ZoneDrain},
    tests::mesh::{ZONES, answer, key, put},
};

/// Calls per second of each edge.
const RATE: u64 = 100;

pub(super) struct Zones {
    state: StoreState,
    observed: ObservedStateStore,
    seconds: Vec<Vec<(TrafficEdge, CallCounts)>>,
    pub(super) supervisor: DrainSupervisor,
    /// The global control plane has no leader.
    pub(super) is_leaderless: bool,
    /// Zones whose control plane has stopped.
    pub(super) offline: BTreeSet<&'static str>,
    /// Zones that receive no updates and do not respond, although they still count as connected.
    pub(super) cut_off: BTreeSet<&'static str>,
    /// Zones that run an older version without support for drains.
    pub(super) older: BTreeSet<&'static str>,
    /// Zones whose instances fail every call.
    pub(super) failing: BTreeSet<&'static str>,
    /// If set, the callers in zone east cannot reach any other zone.
    pub(super) is_stuck: bool,
    /// If set, nobody calls `web`.
    pub(super) is_idle: bool,
    /// The proxies in east that lag.
    pub(super) lagging: Vec<LaggingProxy>,
    /// The number of newest seconds that the sidecars have not reported yet. Unless it is zero, it grows with the time.
    pub(super) late: u64,
    /// Pairs of a zone, and a zone that its probes do not reach.
    pub(super) unreachable: Vec<(&'static str, &'static str)>,
    /// Milliseconds that a call to another zone takes.
    pub(super) far_latency: f64,
    /// For each zone: the revision and the percentage of east's drain that the zone has stored.
    stored: BTreeMap<&'static str, (u64, u8)>,
}

impl Zones {
    /// Creates the three zones, and simulates six minutes of calls.
    pub(super) fn new() -> Self {
        let mut zones = Self {
            state: StoreState::default(),
            observed: ObservedStateStore::default(),
            seconds: Vec::new(),
            supervisor: DrainSupervisor::default(),
            is_leaderless: false,
            offline: [].into(),
            cut_off: [].into(),
            older: [].into(),
            failing: [].into(),
            is_stuck: false,
            is_idle: false,
            lagging: Vec::new(),
            late: 0,
            unreachable: Vec::new(),
            far_latency: 80.0,
            stored: [].into(),
        };
        let web = json!({"selector": {"meshService": {"matchLabels": {labels::DISPLAY_NAME: "web"}}}, "ports": [{"port": 80}]});
        zones.apply(vec![
            put(Kind::Mesh, "default", json!({})),
            put(Kind::MeshMultiZoneService, "web", web),
        ]);
        for zone in ZONES {
            zones.apply(vec![put(Kind::Zone, zone, json!({}))]);
            zones.put_in(
                zone,
                Kind::MeshZoneAddress,
                "ingress",
                json!({"address": "192.0.2.1", "port": 10001}),
            );
            zones.put_in(zone, Kind::MeshService, "web", json!({"state": "Available"}));
        }
        zones.put_in("east", Kind::MeshService, "ledger", json!({"state": "Available"}));
        zones.pass(360);
        zones
    }

    pub(super) fn put_in(&mut self, zone: &str, kind: Kind, name: &str, spec: Value) {
        let WriteOp::Put(put) = put(kind, &format!("{name}-{zone}"), spec) else {
            unreachable!()
        };
        let labels = labels::computed(WritingControlPlane::Zone(zone), kind, "default", name, Labels::new(), None);
        assert!(self.apply(vec![WriteOp::Put(PutOp { labels, ..put })]));
    }

    /// Hides a zone behind a relay.
    pub(super) fn hide(&mut self, zone: &str, relay: &str) {
        let spec = json!({"address": "192.0.2.1", "port": 10001});
        let WriteOp::Put(put) = put(Kind::MeshZoneAddress, &format!("ingress-{zone}"), spec) else {
            unreachable!()
        };
        let mut labels = labels::computed(
            WritingControlPlane::Zone(zone),
            Kind::MeshZoneAddress,
            "default",
            "ingress",
            Labels::new(),
            None,
        );
        labels.insert(RELAY.to_owned(), relay.to_owned());
        assert!(self.apply(vec![WriteOp::Put(PutOp { labels, ..put })]));
    }

    fn now(&self) -> Timestamp {
        Timestamp((1_800_000_000 + self.seconds.len() as u64) * 1000)
    }

    pub(super) fn catalog(&self) -> ResourceCatalog {
        ResourceCatalog {
            role: ControlPlaneRole::Global,
            durable: self.state.view().clone(),
            observed: self.observed.view(),
        }
    }

    /// Applies a changeset. Returns whether it was committed.
    pub(super) fn apply(&mut self, ops: Vec<WriteOp>) -> bool {
        let index = self.state.applied_index() + 1;
        let set = Changeset::atomic(RequestId(index.into()), self.now(), ops);
        self.state.apply(index, &StoreCommand::Change(set)).rejected.is_none()
    }

    pub(super) fn plan(&self, zone: &str) -> DrainPlan {
        DrainPlan::of(zone, &self.catalog(), Some(self)).now_or_never().unwrap()
    }

    /// Sends a drain or undrain request, given as the JSON body that the API accepts. `Err` is the text of a conflict.
    pub(super) fn ask(&mut self, zone: &str, goal: DrainDirection, request: Value) -> Result<(), String> {
        let (request, catalog): (DrainRequest, _) = (serde_json::from_value(request).unwrap(), self.catalog());
        request.validate(goal).unwrap();
        let next = match goal {
            DrainDirection::Drain => request.drain(zone, &self.plan(zone), &catalog, self.now()),
            DrainDirection::Undrain => request.undrain(zone, &catalog, self.now()),
        };
        match next {
            Ok(next) => assert!(next.is_none_or(|next| self.apply(vec![next.put(zone, &catalog.durable).unwrap()]))),
            Err(DrainStartError::Conflict(why)) => return Err(why),
            Err(invalid) => panic!("{invalid:?}"),
        }
        Ok(())
    }

    /// The drain of east.
    pub(super) fn record(&self) -> DrainRecord {
        ZoneDrain::get(self.state.view(), "east")
            .map(|drain| drain.record)
            .unwrap_or_default()
    }

    fn sync(&mut self) {
        let (view, percent) = (self.state.view(), self.record().shift.percent);
        for zone in ZONES {
            let is_older = self.older.contains(zone);
            if !self.offline.contains(zone) && !self.cut_off.contains(zone) {
                self.stored.insert(zone, (view.revision(), if is_older { 0 } else { percent }));
            }
            let ended = self.offline.contains(zone).then_some("2027-01-01T00:00:00Z");
            let spec = json!({
                "subscriptions": [{"connectTime": "2027-01-01T00:00:00Z", "disconnectTime": ended}],
                "ursaProgress": {"history": view.history_id().to_string(), "stored": self.stored[zone].0.to_string()},
                "ursaZoneDrains": !is_older,
            });
            let insight = ObservedStateChange::Put {
                key: key(Kind::ZoneInsight, zone),
                labels: Labels::new(),
                spec: spec.into(),
                status: None,
                owner: None,
            };
            self.observed.apply(self.now(), [insight]);
        }
    }

    /// Simulates one second of calls from zone `from` to the service `to`. `shares` lists how many of the calls each zone serves.
    fn calls(&self, from: &str, to: CalledServicePort, shares: &[(&str, u64)]) -> (TrafficEdge, CallCounts) {
        let mut counts = CallCounts::default();
        for &(zone, calls) in shares.iter().filter(|(_, calls)| *calls > 0) {
            let failed = if self.failing.contains(zone) { calls } else { 0 };
            (counts.requests, counts.classified) = (counts.requests + calls, counts.classified + calls);
            counts.status_5xx += failed;
            counts.latency.count(if zone == from { 2.0 } else { self.far_latency }, calls);
            if to.zone.is_empty() {
                counts.add_tries(zone, AttemptCounts { calls, failed });
            }
        }
        let from = CallingWorkload {
            zone: from.to_owned(),
            workload: "shop".to_owned(),
            ..CallingWorkload::default()
        };
        let mesh = "default".to_owned();
        (TrafficEdge { mesh, from, to }, counts)
    }

    /// Advances the simulated time. The leader checks the drain once per second.
    pub(super) fn pass(&mut self, seconds: u64) {
        let callee = |kind: Kind, zone: &str, name: &str| CalledServicePort {
            kind: kind.name().to_owned(),
            zone: zone.to_owned(),
            name: name.to_owned(),
            ..CalledServicePort::default()
        };
        for _ in 0..seconds {
            self.sync();
            self.lagging.iter_mut().for_each(|lag| lag.seconds += 1);
            self.late += u64::from(self.late > 0);
            let second = ZONES.into_iter().flat_map(|zone| {
                let moves = zone == "east" && !self.is_stuck;
                let moved = if moves { u64::from(self.stored[zone].1) } else { 0 };
                let shares = [(zone, RATE - moved), ("west", moved / 2), ("north", moved / 2)];
                let shares = if self.is_idle { &[] } else { &shares[..] };
                [
                    self.calls(zone, callee(Kind::MeshMultiZoneService, "", "web"), shares),
                    self.calls(zone, callee(Kind::MeshService, "east", "ledger"), &[("east", RATE)]),
                ]
            });
            self.seconds.push(second.collect());
            let catalog = self.catalog();
            let drain = ZoneDrain::get(&catalog.durable, "east").filter(|drain| drain.record.is_active() && !self.is_leaderless);
            let Some(drain) = drain else { continue };
            let mut supervisor = std::mem::take(&mut self.supervisor);
            let next = supervisor.next_step(&drain, &catalog, self, self.now()).now_or_never().unwrap();
            self.supervisor = supervisor;
            assert!(next.is_none_or(|next| self.apply(vec![next.put("east", &catalog.durable).unwrap()])));
        }
    }

    /// Advances the simulated time until `is_wanted` accepts the drain of east, or until the drain has ended or paused.
    pub(super) fn until(&mut self, is_wanted: impl Fn(&DrainRecord) -> bool) -> DrainRecord {
        for _ in 0..3600 {
            let record = self.record();
            if is_wanted(&record) || !record.is_running() {
                return record;
            }
            self.pass(1);
        }
        panic!("it is still running: {:?}", self.record());
    }

    pub(super) fn finish(&mut self) -> DrainRecord {
        self.until(|_| false)
    }
}

impl DiagnosticQueryHandler for Zones {
    fn ask(&self, _: &Resource, _: DiagnosticQuery) -> DiagnosticReplyFuture {
        unreachable!("drains ask no proxy")
    }

    fn survey(&self, _: DiagnosticQuery) -> question::ZoneRepliesFuture {
        let of_zone = |zone: &str| {
            let lagging = if zone == "east" { self.lagging.clone() } else { Vec::new() };
            let is_mute = [&self.offline, &self.older, &self.cut_off].iter().any(|zones| zones.contains(zone));
            (
                zone.to_owned(),
                answer(zone, lagging).filter(|_| !is_mute).ok_or(DiagnosticQueryError::Busy),
            )
        };
        Box::pin(std::future::ready(ZONES.map(of_zone).into()))
    }

    fn traffic(&self, query: TrafficQuery) -> question::ZoneTrafficFuture {
        let end = self.seconds.len().saturating_sub(usize::try_from(query.ago.unwrap_or(0)).unwrap());
        let seconds = &self.seconds[end.saturating_sub(usize::try_from(query.window).unwrap())..end];
        let late = if query.ago.is_none() { self.late } else { 0 };
        let reported = &seconds[..seconds.len().saturating_sub(usize::try_from(late).unwrap())];
        let of_zone = |name: &str| {
            let (zone, is_exact) = (name.to_owned(), query.exact && !self.older.contains(name));
            let unreachable = self.unreachable.iter().filter(|(prober, _)| *prober == name);
            let findings = DegradationReport {
                unreachable_zones: unreachable.map(|(_, zone)| ("default".to_owned(), (*zone).to_owned())).collect(),
                ..DegradationReport::default()
            };
            if self.offline.contains(name) || self.cut_off.contains(name) {
                return Err(MissingZone::new(zone, "it does not answer"));
            }
            let edges = self.seconds[0].iter().enumerate().filter(|(_, (edge, _))| edge.from.zone == name);
            let flows = edges.map(|(at, (edge, _))| {
                let mut flow = EdgeTraffic {
                    edge: edge.clone(),
                    reported: is_exact.then_some(TrafficReportCoverage {
                        seconds: reported.len() as u64,
                        late,
                    }),
                    ..EdgeTraffic::default()
                };
                reported.iter().for_each(|second| flow.counts.add(&second[at].1));
                flow
            });
            Ok(TrafficWindow {
                zone,
                seconds: seconds.len() as u64,
                flows: flows.collect(),
                findings: query.alarms.then_some(findings),
                is_exact,
                ..TrafficWindow::default()
            })
        };
        Box::pin(std::future::ready(ZONES.map(of_zone).into()))
    }
}
