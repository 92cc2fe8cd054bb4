//! A mesh of three zones on simulated time. In each zone, `web` calls `payments` and `search`.

use std::{collections::BTreeSet, sync::Mutex, time::Duration};

use futures::FutureExt;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};
use ursa_model::{
    Kind, Labels, Resource, ResourceKey, Timestamp,
    kind::rollout::{RolloutPhase, RolloutStatus, percent_in},
    labels::{self, WritingControlPlane},
    service_labels,
};
use ursa_questions::{
    in_effect::{LaggingProxy, ZonePropagation},
    question::{self, DiagnosticQuery, DiagnosticQueryError, DiagnosticQueryHandler, DiagnosticReplyFuture},
};
use ursa_state::{
    Changeset, ControlPlaneRole, ObservedStateStore, PutOp, RequestId, ResourceCatalog, StoreCommand, StoreState, WriteOp,
    WritePrecondition, observed::ObservedStateChange,
};
use ursa_traffic::{
    CallCounts, CalledServicePort, CallingWorkload, Reason, TrafficEdge, TrafficQuery, TrafficWindow,
    counts::AttemptCounts,
    diverted::{AvoidanceCause, DivertedCalls},
    ledger::{EdgeTraffic, TrafficReportCoverage},
    picture::MissingZone,
};

use super::upgrade::Machines;
use crate::{ActiveRollout, RolloutStep, RolloutSupervisor, start};

pub(super) const ZONES: [&str; 3] = ["east", "west", "north"];
const SERVICES: [&str; 2] = ["payments", "search"];
const PORT: &str = "main";
const BEGIN: u64 = 1_800_000_000;

/// The behaviour of an edge's calls: calls per second, the share of failed calls, the share of refused calls, and the usual latency in
/// milliseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Calls {
    pub(super) rate: f64,
    pub(super) failed: f64,
    pub(super) refused: f64,
    pub(super) latency: f64,
    /// The share of calls that take five seconds longer.
    pub(super) downloads: f64,
    /// The share of calls that callers keep away from a failing instance.
    pub(super) diverted: f64,
    /// Whether the calls use a pool of TCP connections. Only failed calls open a connection.
    pub(super) is_pooled: bool,
}

pub(super) const USUAL: Calls = Calls {
    rate: 20.0,
    failed: 0.002,
    refused: 0.01,
    latency: 20.0,
    downloads: 0.0,
    diverted: 0.0,
    is_pooled: false,
};

pub(super) struct Mesh {
    state: StoreState,
    observed: ObservedStateStore,
    random: StdRng,
    /// The counts of each second so far.
    seconds: Vec<Vec<(TrafficEdge, CallCounts)>>,
    pub(super) supervisor: RolloutSupervisor,
    /// The behaviour of calls through unchanged proxies. The field `changed` describes the calls to `payments` through changed proxies.
    pub(super) usual: Calls,
    pub(super) changed: Calls,
    /// Whether the sidecars count the outcome of each call.
    pub(super) has_outcomes: bool,
    pub(super) offline: BTreeSet<&'static str>,
    /// Zones that know neither what their proxies run nor how far they have reported.
    pub(super) older: BTreeSet<&'static str>,
    /// Zones that report their calls, but do not answer which proxies lag.
    pub(super) silent: BTreeSet<&'static str>,
    /// The status of refused calls.
    pub(super) refusal: u16,
    /// The number of first seconds whose calls the zones have lost in a restart.
    forgotten: usize,
    /// The second from which one TLS handshake fails each second at `payments` in east.
    pub(super) handshakes_fail_from: usize,
    /// The proxies in east that lag.
    pub(super) lagging: Vec<LaggingProxy>,
    /// The number of newest seconds that the sidecars have not reported yet. Unless it is zero, it grows with the time.
    pub(super) late: u64,
    /// If set, `payments` is joined across zones. Each entry names the zone that serves the callers of the zone at that index in [`ZONES`].
    serving: Option<[&'static str; 3]>,
    /// The number of simulated calls that the rollout's changes have harmed. The field `all` is the total number of calls since the rollout
    /// began.
    pub(super) hurt: f64,
    pub(super) all: f64,
    pub(super) machines: Mutex<Machines>,
}

pub(super) fn key(kind: Kind, name: &str) -> ResourceKey {
    ResourceKey::new(
        kind,
        if matches!(kind, Kind::Mesh | Kind::Zone | Kind::ZoneInsight) {
            ""
        } else {
            "default"
        },
        name,
    )
    .unwrap()
}

pub(super) fn put(kind: Kind, name: &str, spec: Value) -> WriteOp {
    WriteOp::Put(PutOp {
        key: key(kind, name),
        labels: labels::computed(
            WritingControlPlane::Global,
            kind,
            "default",
            name,
            Labels::from([("tier".to_owned(), name.len().to_string())]),
            None,
        ),
        spec,
        status: None,
        owner: None,
        expect: WritePrecondition::Any,
    })
}

/// A policy for calls to `payments`.
pub(super) fn timeout(name: &str, seconds: u32) -> WriteOp {
    let target = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "payments"}});
    put(
        Kind::MeshTimeout,
        name,
        json!({"to": [{"targetRef": target, "default": {"idleTimeout": format!("{seconds}s")}}]}),
    )
}

pub(super) fn request(waves: &str) -> start::NewRollout {
    start::NewRollout {
        mesh: "default".to_owned(),
        name: "r".to_owned(),
        waves: waves.to_owned(),
        bake: Duration::from_secs(300),
        min_calls: 100,
        ignore: BTreeSet::new(),
    }
}

/// A zone's answer to the question which proxies lag.
pub(super) fn answer<T: From<Vec<u8>>>(zone: &str, lagging: Vec<LaggingProxy>) -> Option<T> {
    let proxies = ZonePropagation {
        zone: zone.to_owned(),
        lagging_count: lagging.len(),
        lagging,
        ..ZonePropagation::default()
    };
    serde_json::to_vec(&proxies).ok().map(T::from)
}

/// A proxy that has just begun to lag.
pub(super) fn lag(name: &str) -> LaggingProxy {
    LaggingProxy {
        mesh: "default".to_owned(),
        name: name.to_owned(),
        message: "its Envoy has not answered".to_owned(),
        ..LaggingProxy::default()
    }
}

fn of_zone(zone: &str, kind: Kind, name: &str, workload: &str) -> (ResourceKey, Labels) {
    let given = Labels::from([(labels::WORKLOAD.to_owned(), workload.to_owned())]);
    (
        key(kind, &format!("{name}-{zone}")),
        labels::computed(WritingControlPlane::Zone(zone), kind, "default", name, given, None),
    )
}

impl Mesh {
    /// Creates a mesh with six minutes of usual calls.
    pub(super) fn new(seed: u64, usual: Calls) -> Self {
        let mut mesh = Self {
            state: StoreState::default(),
            observed: ObservedStateStore::default(),
            random: StdRng::seed_from_u64(seed),
            seconds: Vec::new(),
            supervisor: RolloutSupervisor::default(),
            usual,
            changed: usual,
            has_outcomes: true,
            offline: BTreeSet::new(),
            older: BTreeSet::new(),
            silent: BTreeSet::new(),
            refusal: 404,
            forgotten: 0,
            handshakes_fail_from: usize::MAX,
            lagging: Vec::new(),
            late: 0,
            serving: None,
            hurt: 0.0,
            all: 0.0,
            machines: Mutex::default(),
        };
        assert!(mesh.apply(vec![put(Kind::Mesh, "default", json!({}))]));
        for zone in ZONES {
            mesh.apply(vec![put(Kind::Zone, zone, json!({}))]);
            for workload in SERVICES.into_iter().chain(["web"]) {
                mesh.add_proxy(zone, workload, workload);
                mesh.connect(zone, workload, json!({}));
                let (key, labels) = of_zone(zone, Kind::MeshService, workload, workload);
                let spec = json!({"selector": {"dataplaneLabels": {"matchLabels": {"kuma.io/workload": workload}}},
                    "ports": [{"port": 80, "name": PORT, "appProtocol": "tcp"}]});
                let WriteOp::Put(service) = put(Kind::MeshService, workload, spec) else {
                    unreachable!()
                };
                mesh.apply(vec![WriteOp::Put(PutOp { key, labels, ..service })]);
            }
        }
        (0..360).for_each(|_| mesh.call());
        mesh
    }

    /// Joins `payments` across zones, and lets these zones serve the callers in [`ZONES`].
    pub(super) fn serve_payments_in(&mut self, serving: [&'static str; 3]) {
        let group = service_labels::MultiZoneServiceKey {
            name: "payments",
            namespace: "default",
        };
        let spec = json!({"selector": {"meshService": {"matchLabels": group.selector()}}, "ports": [{"port": 80}]});
        let WriteOp::Put(mut multi) = put(Kind::MeshMultiZoneService, &group.resource_name(), spec) else {
            unreachable!()
        };
        let generated = [
            (labels::MANAGED_BY, labels::MULTI_ZONE_GENERATOR),
            (labels::MULTI_ZONE_SERVICE, group.name),
            (labels::MULTI_ZONE_NAMESPACE, group.namespace),
        ];
        multi
            .labels
            .extend(generated.map(|(label, value)| (label.to_owned(), value.to_owned())));
        for zone in ZONES {
            let stored = self.get(Kind::MeshService, &format!("payments-{zone}")).unwrap();
            let mut member = PutOp {
                key: stored.key.clone(),
                labels: stored.labels.clone(),
                spec: stored.spec.to_value(),
                ..multi.clone()
            };
            member.labels.extend(group.selector());
            assert!(self.apply(vec![WriteOp::Put(member)]));
        }
        assert!(self.apply(vec![WriteOp::Put(multi)]));
        self.serving = Some(serving);
    }

    /// Gives a service in east another port, so that its calls go to a port that it does not list.
    pub(super) fn unlist_port(&mut self, name: &str) {
        let (key, labels) = of_zone("east", Kind::MeshService, name, name);
        let mut spec = self.state.view().get(&key).unwrap().spec.to_value();
        spec["ports"][0]["name"] = json!("other");
        let WriteOp::Put(service) = put(Kind::MeshService, name, spec) else {
            unreachable!()
        };
        assert!(self.apply(vec![WriteOp::Put(PutOp { key, labels, ..service })]));
    }

    pub(super) fn observe(&self, (key, labels): (ResourceKey, Labels), spec: Value) {
        let (status, owner) = (None, None);
        self.observed.apply(
            self.now(),
            [ObservedStateChange::Put {
                key,
                labels,
                spec: spec.into(),
                status,
                owner,
            }],
        );
    }

    pub(super) fn add_proxy(&self, zone: &str, name: &str, workload: &str) {
        let networking = json!({"address": "192.0.2.1", "transparentProxying": {"redirectPortOutbound": 15001}});
        self.observe(of_zone(zone, Kind::Dataplane, name, workload), json!({"networking": networking}));
    }

    /// Reports `stream` as the newest xDS stream of a proxy.
    pub(super) fn connect(&self, zone: &str, proxy: &str, stream: Value) {
        self.observe(
            of_zone(zone, Kind::DataplaneInsight, proxy, proxy),
            json!({"subscriptions": [stream]}),
        );
    }

    pub(super) fn now(&self) -> Timestamp {
        Timestamp((BEGIN + self.seconds.len() as u64) * 1000)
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

    pub(super) fn start(&mut self, request: &start::NewRollout, writes: &[WriteOp]) -> Result<(), start::Error> {
        let (_, ops) = start::start(request, writes, &self.catalog(), self.now())?;
        assert!(self.apply(ops));
        Ok(())
    }

    pub(super) fn get(&self, kind: Kind, name: &str) -> Option<&Resource> {
        self.state.view().get(&key(kind, name)).map(AsRef::as_ref)
    }

    pub(super) fn rollout(&self) -> Option<ActiveRollout> {
        ActiveRollout::all(self.state.view()).next()
    }

    pub(super) fn status(&self) -> RolloutStatus {
        self.get(Kind::Rollout, "r").unwrap().status().unwrap()
    }

    pub(super) fn take(&mut self, step: &RolloutStep) {
        let ops = self.rollout().unwrap().ops(step, &self.catalog(), self.now());
        assert!(self.apply(ops));
    }

    /// Makes all zones lose their calls so far, as new Pods of their control planes do.
    pub(super) fn restart_zones(&mut self) {
        self.forgotten = self.seconds.len();
    }

    /// Simulates one second of calls.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a small number of calls")]
    fn call(&mut self) {
        let rollout = self.rollout();
        let mut second = Vec::new();
        for (zone, service) in ZONES.into_iter().flat_map(|zone| SERVICES.map(|service| (zone, service))) {
            let mut serving = ZONES.into_iter().zip(self.serving.into_iter().flatten());
            let served_in = serving.find_map(|(from, to)| (from == zone && service == "payments").then_some(to));
            let percent = rollout.as_ref().map_or(0, |rollout| {
                percent_in(rollout.spec.first_waves(rollout.status.wave), served_in.unwrap_or(zone))
            });
            // Simulate a wave that changes `percent` % of the proxies: in `percent` % of the simulated seconds, all calls behave as
            // changed.
            let is_changed = service == "payments" && self.seconds.len() * 37 % 100 < percent.into();
            let calls = if is_changed { self.changed } else { self.usual };
            let mut counts = CallCounts::default();
            for _ in 0..(calls.rate * self.random.random_range(0.5..1.5) + self.random.random::<f64>()) as u64 {
                let (luck, time): (f64, f64) = (self.random.random(), self.random.random());
                counts.requests += 1;
                counts.classified += u64::from(self.has_outcomes);
                counts.status_5xx += u64::from(luck < calls.failed);
                counts.status_4xx += u64::from(luck > 1.0 - calls.refused);
                counts.add_diverted(
                    "192.0.2.1:80",
                    DivertedCalls::new(AvoidanceCause::Failing, u64::from(luck < calls.diverted)),
                );
                let download = if time > 1.0 - calls.downloads { 5000.0 } else { 0.0 };
                counts
                    .latency
                    .count((calls.latency * (0.5 - (1.0 - time).ln() / 2.0) + download).floor(), 1);
            }
            counts.add_reason(Reason::Status(self.refusal), counts.status_4xx);
            if calls.is_pooled {
                counts = CallCounts {
                    connections: counts.status_5xx,
                    connect_failures: counts.status_5xx,
                    classified: counts.status_5xx,
                    received_bytes: counts.requests - counts.status_5xx,
                    ..CallCounts::default()
                };
                counts.add_reason(Reason::Closed, counts.connect_failures);
            }
            if let Some(zone) = served_in {
                let (calls, failed) = (counts.calls(), counts.failed());
                counts.add_tries(zone, AttemptCounts { calls, failed });
            }
            let usual = self.usual;
            let worse = (calls.failed - usual.failed) + (calls.refused - usual.refused) + f64::from(calls.latency > 2.0 * usual.latency);
            self.hurt += worse.max(0.0) * calls.rate + (usual.rate - calls.rate).max(0.0);
            self.all += usual.rate * f64::from(self.get(Kind::Rollout, "r").is_some());
            let (zone, workload, name) = (zone.to_owned(), "web".to_owned(), service.to_owned());
            let from = CallingWorkload {
                zone: zone.clone(),
                workload,
                ..CallingWorkload::default()
            };
            let to = CalledServicePort {
                kind: "MeshService".to_owned(),
                zone,
                name,
                port: PORT.to_owned(),
                ..CalledServicePort::default()
            };
            second.push((
                TrafficEdge {
                    mesh: "default".to_owned(),
                    from,
                    to,
                },
                counts,
            ));
        }
        self.seconds.push(second);
    }

    /// Lets time pass. The supervisor checks the rollout each second.
    pub(super) fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.call();
            self.lagging.iter_mut().for_each(|lag| lag.seconds += 1);
            self.late += u64::from(self.late > 0);
            let Some(rollout) = self.rollout() else { continue };
            for zone in ZONES {
                let ended = self.offline.contains(zone).then_some("2027-01-01T00:00:00Z");
                let stream = json!({"connectTime": "2027-01-01T00:00:00Z", "disconnectTime": ended});
                self.observe((key(Kind::ZoneInsight, zone), Labels::new()), json!({"subscriptions": [stream]}));
            }
            let mut supervisor = std::mem::take(&mut self.supervisor);
            let step = supervisor
                .next_step(&rollout, &self.catalog(), self, self.now())
                .now_or_never()
                .unwrap();
            self.supervisor = supervisor;
            step.iter().for_each(|step| self.take(step));
        }
    }

    /// Lets time pass until the rollout has ended or paused.
    pub(super) fn finish(&mut self) -> RolloutStatus {
        for _ in 0..3600 {
            if self.status().phase != RolloutPhase::Running {
                return self.status();
            }
            self.pass(1);
        }
        panic!("it is still running: {:?}", self.status());
    }
}

impl DiagnosticQueryHandler for Mesh {
    fn ask(&self, _: &Resource, _: DiagnosticQuery) -> DiagnosticReplyFuture {
        unreachable!("rollouts ask no proxy")
    }

    fn survey(&self, question: DiagnosticQuery) -> question::ZoneRepliesFuture {
        let of_zone = |zone: &str| {
            if let DiagnosticQuery::Upgrade(question::UpgradeQuery { order, units, .. }) = &question {
                let states = self.machines.lock().unwrap().answer(zone, *order, units.get(zone));
                return (zone.to_owned(), Ok(serde_json::to_vec(&states).unwrap().into()));
            }
            let lagging = if zone == "east" { self.lagging.clone() } else { Vec::new() };
            let is_mute = [&self.offline, &self.older, &self.silent].iter().any(|zones| zones.contains(zone));
            (
                zone.to_owned(),
                answer(zone, lagging).filter(|_| !is_mute).ok_or(DiagnosticQueryError::Busy),
            )
        };
        Box::pin(std::future::ready(ZONES.map(of_zone).into()))
    }

    fn traffic(&self, query: TrafficQuery) -> question::ZoneTrafficFuture {
        let end = self.seconds.len().saturating_sub(usize::try_from(query.ago.unwrap_or(0)).unwrap());
        let seconds = &self.seconds[end
            .saturating_sub(usize::try_from(query.window).unwrap())
            .max(self.forgotten.min(end))..end];
        let late = if query.ago.is_none() { self.late } else { 0 };
        let reported = &seconds[..seconds.len().saturating_sub(usize::try_from(late).unwrap())];
        let of_zone = |name: &str| {
            let (zone, is_exact) = (name.to_owned(), query.exact && !self.older.contains(name));
            if self.offline.contains(name) {
                return Err(MissingZone::new(zone, "it is offline"));
            }
            let edges = self.seconds[0].iter().enumerate().filter(|(_, (edge, _))| edge.from.zone == name);
            let flows = edges.map(|(at, (edge, _))| {
                let mut flow = EdgeTraffic {
                    edge: edge.clone(),
                    open: u64::from(end > self.forgotten),
                    reported: is_exact.then_some(TrafficReportCoverage {
                        seconds: reported.len() as u64,
                        late,
                    }),
                    ..EdgeTraffic::default()
                };
                reported.iter().for_each(|second| flow.counts.add(&second[at].1));
                flow
            });
            let flows = flows.collect();
            let outside = TrafficEdge {
                from: CallingWorkload::outside("east"),
                ..self.seconds[0][0].0.clone()
            };
            let failed = end.saturating_sub(self.handshakes_fail_from).min(seconds.len()) as u64;
            Ok(TrafficWindow {
                zone,
                seconds: seconds.len() as u64,
                flows,
                is_exact,
                failed_handshakes: Vec::from_iter((is_exact && name == "east").then_some((outside, failed))),
                ..TrafficWindow::default()
            })
        };
        Box::pin(std::future::ready(ZONES.map(of_zone).into()))
    }
}
