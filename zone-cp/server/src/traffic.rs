//! Collects this zone's call counts, raises alarms about degraded traffic, and finds the configuration change that caused it. The inputs
//! are the proxies' traffic reports and the configuration that is sent to the proxies. The outputs are events, metrics, and responses for
//! the REST API and the global control plane. A graceful shutdown loses no counts. A crash loses the counts of the last minute.

use std::{
    borrow::Cow,
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use archive::Archive;
use metrics::{Calls, IntendedRefusals};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use tracing::{debug, info, warn};
use ursa_model::{Kind, Kri, Resource, Timestamp, ZoneName, kind::dataplane::Dataplane, labels};
use ursa_policy::ParsedResource;
use ursa_runtime::{CancellationToken, error::ErrorChain, heartbeat, lease::within};
use ursa_state::GlobalRevision;
use ursa_state::events::{EventRecorder, EventSubject};
use ursa_store::local::LocalDb;
use ursa_traffic::{
    CalledServicePort, CallingWorkload, TrafficCounters, TrafficEdge, TrafficQuery, TrafficReport, TrafficWindow,
    alarms::{self, AlarmKey, TrafficAlarm},
    cause::ChangeId,
    coverage::CoveredPeriods,
    detector::AnomalyDetector,
    findings::BaselineAcceptance,
    history::{TrafficHistoryAccumulator, TrafficHistoryResolution},
    ledger::{EdgeTraffic, MAX_EDGES, ReportingProxy},
    monitor::{self, ChangedConfigParts, MINUTE, TrafficMonitor},
    outage,
    outside::{DetectedPassthroughProtocol, POD_SUFFIX, PassthroughHostTraffic, host_of_cluster},
    picture::MissingZone,
};
use ursa_zone_world::{proxy::ProxyId, world::ZoneSnapshot};
use ursa_zone_xds::{
    names,
    snapshot::{ProxySnapshot, XdsResource, XdsType},
};

use crate::connections::{ConnectedProxies, ProxyConnection};

mod alarm_events;
mod archive;
mod callers;
mod instances;
mod metrics;
mod otlp;
mod settings;

pub(crate) use callers::{CallersRecord, StoredCallers};
pub(crate) use instances::served_ports;
pub use otlp::OtlpExporter;
pub use settings::CallStatisticsConfig;

/// Seconds of history from which alarms learn their baseline at startup.
const RECALLED: u64 = 70 * 60;
/// How long a question about alarms waits for the history at startup.
const RECALLING: Duration = Duration::from_secs(1);
/// Interval at which the task that saves call counts to disk checks whether another minute has ended.
const SAVE: Duration = Duration::from_secs(5);
/// Timeout for reading the traffic history for a query. The global control plane waits one second longer for the response.
const READ: Duration = Duration::from_secs(9);
/// Maximum number of listeners or routes in one xDS response that are searched for the services they route to. The search finds the
/// services that a configuration change affects. A larger change usually includes those services' own resources anyway.
const MAX_FOLLOWED: usize = 64;

/// Collects the call counts of one zone. Clones share the state.
#[derive(Clone)]
pub struct TrafficCollector {
    zone: ZoneName,
    ledger: Arc<Mutex<TrafficCounters>>,
    lookout: Arc<Mutex<TrafficMonitor>>,
    archive: Arc<Archive>,
    /// The edges that the zone keeps in its store. `None` until [`TrafficCollector::remember_callers`] is called.
    callers: Option<StoredCallers>,
    /// The edges whose calls are refused on purpose, for the metrics.
    intended: Arc<Mutex<BTreeSet<TrafficEdge>>>,
    is_enabled: bool,
    /// Set at shutdown, before the remaining call counts are saved. Traffic reports are then rejected, because their counts would be lost.
    is_closed: Arc<AtomicBool>,
    /// Whether the baselines and alarms of the previous process have been read.
    has_recalled: watch::Sender<bool>,
}

fn seconds() -> u64 {
    Timestamp::now().0 / 1000
}

/// Returns the mesh service behind an Envoy cluster, or `None` if the cluster is not a service of this mesh.
fn service(cluster: &str, mesh: &str) -> Option<CalledServicePort> {
    let kri: Kri = cluster.parse().ok()?;
    let kind = kri.kind()?;
    let is_service = matches!(kind, Kind::MeshService | Kind::MeshMultiZoneService | Kind::MeshExternalService);
    (is_service && kri.mesh == mesh).then(|| CalledServicePort {
        kind: kind.name().to_owned(),
        zone: kri.zone,
        namespace: kri.namespace,
        name: kri.name,
        port: kri.section,
    })
}

/// Returns the range of revisions that a configuration change covers: from the given zone and global revisions up to those of the snapshot
/// `new`. If the global revision is unchanged, the change was made in this zone.
pub fn revision(zone: &str, (zone_revision, global): (u64, Option<GlobalRevision>), new: &ProxySnapshot) -> ChangeId {
    match (global, new.global) {
        (before, Some(global)) if before != Some(global) => ChangeId {
            revision: global.revision,
            after: before
                .filter(|before| before.history == global.history)
                .map_or(global.revision.saturating_sub(1), |before| before.revision),
            zone: String::new(),
        },
        _ => ChangeId {
            revision: new.zone_revision,
            after: zone_revision,
            zone: zone.to_owned(),
        },
    }
}

fn proxies(world: &ZoneSnapshot) -> impl Iterator<Item = &Arc<ParsedResource<Dataplane>>> {
    world.meshes.values().flat_map(|mesh| mesh.dataplanes.values())
}

/// Returns the services that select a proxy.
fn services_of(world: &ZoneSnapshot, proxy: &Arc<ParsedResource<Dataplane>>) -> Vec<CalledServicePort> {
    let Some(mesh) = world.mesh(proxy.resource.mesh()) else {
        return Vec::new();
    };
    let ours = mesh.selection.services_of(proxy).filter_map(|name| mesh.services.get(name));
    let callee = |kri: Kri| CalledServicePort {
        kind: Kind::MeshService.name().to_owned(),
        zone: kri.zone,
        namespace: kri.namespace,
        name: kri.name,
        port: String::new(),
    };
    ours.filter_map(|service| Kri::of(&service.resource)).map(callee).collect()
}

/// Returns the mesh and name of each zone whose ingresses all fail this control plane's probes.
fn unreachable_zones(world: &ZoneSnapshot) -> Vec<(String, String)> {
    let mut unreachable = Vec::new();
    for mesh in world
        .meshes
        .values()
        .filter(|mesh| !mesh.silent.is_empty() || mesh.relays.relay_of(&mesh.zone).is_some())
    {
        let zones: BTreeSet<&str> = mesh.addresses.iter().filter_map(|address| address.resource.zone()).collect();
        for zone in zones {
            let addresses = mesh.zone_addresses(zone);
            let sockets: Vec<_> = addresses.flat_map(|(address, port)| mesh.ingress_sockets(address, port)).collect();
            // If this zone is reachable only through a relay zone, it counts as unreachable even without a probed address. If it cannot
            // resolve the relay's name, it has no tunnel.
            let is_own_hidden = *zone == *mesh.zone && mesh.relays.relay_of(zone).is_some();
            if (is_own_hidden || !sockets.is_empty()) && sockets.iter().all(|(socket, _)| mesh.is_silent(zone, socket)) {
                unreachable.push((mesh.mesh.to_string(), zone.to_owned()));
            }
        }
    }
    unreachable
}

impl TrafficCollector {
    /// Creates the collector. `local` stores the history; without it, only the last hour is kept.
    pub fn new(zone: ZoneName, settings: &CallStatisticsConfig, local: Option<LocalDb>) -> Self {
        let ledger: Arc<Mutex<TrafficCounters>> = Arc::default();
        Self {
            zone,
            has_recalled: watch::Sender::new(local.is_none()),
            archive: Arc::new(Archive::new(ledger.clone(), local, settings.max_bytes, seconds())),
            ledger,
            callers: None,
            lookout: Arc::default(),
            intended: Arc::default(),
            is_enabled: settings.enabled,
            is_closed: Arc::default(),
        }
    }

    /// Makes queries use the callers in the zone's store. Run the result, so that it stores the new ones.
    pub(crate) fn remember_callers(&mut self, views: watch::Receiver<ursa_state::StoreView>) -> StoredCallers {
        let callers = StoredCallers::new(self.zone.clone(), self.ledger.clone(), views, self.archive.started);
        self.callers.insert(callers).clone()
    }

    /// Whether proxies must report their calls.
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Returns the workloads that have called a service in the last hour. `service` is `NAME` or `NAME.NAMESPACE`.
    pub(crate) fn callers_of(&self, mesh: &str, service: &str) -> BTreeSet<CallingWorkload> {
        let is_wanted =
            |edge: &&Arc<TrafficEdge>| edge.mesh == mesh && ursa_traffic::tap::names(service, &edge.to.name, &edge.to.namespace);
        self.ledger.lock().edges().filter(is_wanted).map(|edge| edge.from.clone()).collect()
    }

    pub(crate) fn caller(&self, dataplane: &Resource) -> CallingWorkload {
        CallingWorkload {
            zone: self.zone.to_string(),
            namespace: dataplane.label(labels::K8S_NAMESPACE).unwrap_or_default().to_owned(),
            workload: dataplane.reported_workload().to_owned(),
        }
    }

    /// Renames the hosts of a report that are Pods of the mesh. A sidecar takes them for hosts outside of it.
    fn name_pods<'a>(&self, world: &ZoneSnapshot, report: &'a TrafficReport) -> Cow<'a, TrafficReport> {
        let name = |host: &PassthroughHostTraffic| {
            // A MeshPassthrough needs the name of a host whose protocol it has detected.
            let address = host
                .addresses
                .first()
                .filter(|_| host.protocol == DetectedPassthroughProtocol::Unknown)?;
            let pod = world.mesh(&report.mesh)?.pods.at(*address)?;
            Some(format!("{}{POD_SUFFIX}", self.caller(&pod.resource)))
        };
        let mut named = Cow::Borrowed(report);
        if report
            .clusters
            .iter()
            .flat_map(|cluster| &cluster.counts.hosts)
            .any(|host| name(host).is_some())
        {
            for cluster in &mut named.to_mut().clusters {
                for mut host in std::mem::take(&mut cluster.counts.hosts) {
                    host.host = name(&host).unwrap_or(host.host);
                    host.add_to(&mut cluster.counts.hosts);
                }
            }
        }
        named
    }

    /// Counts a proxy's validated report, and returns the number of reporting proxies. Calls to
    /// services that are not in the proxy's configuration are ignored.
    ///
    /// Returns `None` if the proxy has no configuration yet or the control plane is stopping. The
    /// proxy must then send the report again.
    pub fn take(
        &self,
        world: &ZoneSnapshot,
        proxy: &ProxyId,
        dataplane: &Resource,
        connection: &ProxyConnection,
        report: &TrafficReport,
    ) -> Option<usize> {
        let served = connection.served()?;
        let source = ReportingProxy {
            caller: self.caller(dataplane),
            account: dataplane.label(labels::K8S_SERVICE_ACCOUNT).map(str::to_owned),
            identity: world.spiffe_id(proxy),
            has_outcomes: connection.new.counts_outcomes,
        };
        let has_inbounds = report.clusters.iter().any(|cluster| cluster.name.starts_with(names::INBOUND));
        let mesh = world.mesh(&report.mesh).filter(|_| has_inbounds);
        let ports = mesh.and_then(|mesh| Some(served_ports(mesh, mesh.dataplanes.get(&proxy.name)?)));
        let called = |name: &str| match ports.iter().flatten().find(|(inbound, _)| inbound == name) {
            Some((_, port)) => service(&port.to_string(), &report.mesh),
            None if served.calls(name) => service(name, &report.mesh).or_else(|| host_of_cluster(name).map(CalledServicePort::host)),
            None => None,
        };
        let (named, handshakes) = (self.name_pods(world, report), instances::failed_handshakes(world, report));
        let mut ledger = self.ledger.lock();
        // Check `is_closed` while holding the ledger's lock. At shutdown, the flag is set before the remaining counts are taken from the
        // ledger, so no accepted report is lost.
        if self.is_closed.load(Ordering::Acquire) {
            return None;
        }
        let now = seconds();
        if ledger.take(now, &source, &named, called) {
            for (edge, count) in handshakes {
                ledger.failed_handshakes.add(now, edge, count);
            }
        }
        Some(ledger.reporters())
    }

    /// Records that a configuration change caused resources to be sent to a proxy. `sent` names those resources, which belong to the
    /// snapshot `served`.
    pub fn touched<'a>(
        &self,
        proxy: &ProxyId,
        dataplane: &Resource,
        change: &ChangeId,
        (served, kind): (&ProxySnapshot, XdsType),
        sent: impl Iterator<Item = &'a str>,
    ) {
        // Ignore endpoints and certificates, because they change even when the configuration does not.
        if !matches!(kind, XdsType::Cluster | XdsType::Listener | XdsType::Filter | XdsType::Route) {
            return;
        }
        let mut touch = ChangedConfigParts {
            mesh: proxy.mesh.to_string(),
            workload: self.caller(dataplane),
            ..ChangedConfigParts::default()
        };
        for (number, name) in sent.enumerate() {
            // If a destination has a second listener, that listener is named `<destination>@<address>`. A filter has such a suffix too.
            let destination = name.split_once('@').map_or(name, |(destination, _)| destination);
            touch.inbound |= name.starts_with(names::INBOUND);
            touch.services.extend(service(destination, &proxy.mesh));
            touch
                .services
                .extend(name.starts_with(names::OUTBOUND_PASSTHROUGH).then(CalledServicePort::passthrough));
            // A changed listener or route also affects the other services that it routes to, because its timeouts and retries apply to
            // those calls.
            if kind != XdsType::Cluster && number < MAX_FOLLOWED {
                let kris = served.of(kind).get(name).into_iter().flat_map(XdsResource::kris);
                let clusters = kris.filter(|kri| *kri != destination && served.of(XdsType::Cluster).contains_key(kri));
                touch.services.extend(clusters.filter_map(|cluster| service(cluster, &proxy.mesh)));
            }
        }
        if touch.inbound || !touch.services.is_empty() {
            self.lookout.lock().touch(seconds(), change, touch);
        }
    }

    /// The answer to a question of the REST API or of the global control plane.
    ///
    /// # Errors
    /// The zone counts no calls, or its history cannot be read.
    pub async fn answer(
        &self,
        world: &ZoneSnapshot,
        connected: &ConnectedProxies,
        query: &TrafficQuery,
    ) -> Result<TrafficWindow, MissingZone> {
        let missing = |reason: String| MissingZone::new(self.zone.to_string(), reason);
        if !self.is_enabled {
            return Err(missing("its setting traffic.enabled is false".to_owned()));
        }
        let query = &ursa_diagnosis::with_accounts(query, proxies(world).map(|proxy| &*proxy.resource));
        let mut window = if query.alarms {
            // Without the stored alarms, the answer would say that all is well.
            let has_recalled = async { self.has_recalled.subscribe().wait_for(|has| *has).await.is_ok() };
            within(RECALLING, has_recalled)
                .await
                .map_err(|_| missing("it is still reading its history".to_owned()))?;
            if let (true, Some(mesh), Some(to)) = (query.accept, query.mesh.clone(), &query.to) {
                let (service, at) = (to.name.clone(), seconds());
                self.lookout.lock().accept(BaselineAcceptance { mesh, service, at });
                self.remember().await;
            }
            self.findings(world, query)
        } else if query.needs_history() {
            let read = within(READ, self.archive.read(query, seconds())).await;
            let read =
                read.map_err(|_| missing("its history was not read in time: ask for one service, or for steps of hours".to_owned()))?;
            read.map_err(|error| missing(format!("its history cannot be read: {error}")))?
        } else {
            self.recent(connected, query)
        };
        if let Some(callers) = self.callers.as_ref().filter(|_| query.remembered) {
            let (from, history) = match query.needs_history() {
                true => {
                    let TrafficHistoryAccumulator { tier, from, .. } = TrafficHistoryAccumulator::new(query.clone(), window.until);
                    (from, self.archive.coverage(tier).await)
                }
                false => (window.until.saturating_sub(query.window), CoveredPeriods::default()),
            };
            let completed = callers.complete(&mut window, query, from, &history, seconds());
            completed.map_err(|why| missing(why.explained()))?;
        }
        let zone = self.zone.to_string();
        Ok(TrafficWindow { zone, ..window })
    }

    /// Answers a query from memory. The time window is shortened so that it does not begin before this process started, because the earlier
    /// time would look like a period without calls.
    fn recent(&self, connected: &ConnectedProxies, query: &TrafficQuery) -> TrafficWindow {
        let (now, ledger, wanted) = (seconds(), self.ledger.lock(), |edge: &TrafficEdge| query.wants(edge));
        let is_connected = |mesh: &str, name: &str| connected.get(&ProxyId::new(mesh, name)).is_some();
        let mut window = match query.ago {
            Some(ago) if query.exact => ledger.exact_window_until(now.saturating_sub(ago), query.window, wanted),
            None if query.exact => {
                let seconds = query.window.min(now.saturating_sub(self.archive.started));
                ledger.exact_window(now, seconds, wanted, is_connected)
            }
            Some(ago) => ledger.window_until(now.saturating_sub(ago), query.window, wanted),
            None => ledger.window(now, query.window, wanted),
        };
        window.seconds = window.seconds.min(window.until.saturating_sub(self.archive.started)).max(1);
        if query.exact {
            let period = window.until.saturating_sub(window.seconds)..=window.until;
            window.failed_handshakes = ledger.failed_handshakes.during(&period, wanted);
        }
        window
    }

    /// Registers the call counts as Prometheus metrics of this control plane.
    pub fn register(&self, registry: &mut Registry) {
        registry.register_collector(Box::new(Calls(self.ledger.clone())));
        registry.register_collector(Box::new(IntendedRefusals(self.intended.clone(), self.ledger.clone())));
    }

    /// Returns this zone's alarms, and the changes that may have caused them.
    fn findings(&self, world: &ZoneSnapshot, query: &TrafficQuery) -> TrafficWindow {
        let now = seconds();
        let ledger = self.ledger.lock();
        let by_name = LazyCell::new(|| {
            BTreeMap::from_iter(proxies(world).map(|proxy| ((proxy.resource.mesh(), proxy.resource.reported_workload()), proxy)))
        });
        let services = |mesh: &str, workload: &str| {
            by_name
                .get(&(mesh, workload))
                .map_or_else(Vec::new, |proxy| services_of(world, proxy))
        };
        let mut findings = self.lookout.lock().findings(now, &ledger, |edge| query.wants(edge), services);
        drop(ledger);
        self.callers.iter().for_each(|callers| callers.describe(&mut findings.edges, now));
        findings.unreachable_zones = unreachable_zones(world);
        TrafficWindow {
            until: now,
            seconds: MINUTE,
            findings: Some(findings),
            ..TrafficWindow::default()
        }
    }

    /// Saves the counts of each minute when it ends. When cancelled, saves the remaining counts and returns.
    pub async fn save(self, cancel: CancellationToken) {
        let mut ticker = heartbeat::every(SAVE, &cancel);
        let (mut saved, mut has_failed) = (0, false);
        loop {
            let goes_on = ticker.tick().await;
            self.is_closed.store(!goes_on, Ordering::Release);
            let now = seconds();
            let before = if goes_on {
                TrafficHistoryResolution::Minutes.begin(now)
            } else {
                u64::MAX
            };
            if std::mem::replace(&mut saved, before) == before {
                continue;
            }
            self.remember().await;
            let done = self.archive.save(now, before).await;
            match &done {
                Err(error) if !has_failed => {
                    warn!(error = %ErrorChain(error), "cannot save the traffic history; the last hour is kept in memory")
                }
                Ok(()) if has_failed => info!("the traffic history is saved again"),
                _ => {}
            }
            has_failed = done.is_err();
            if !goes_on {
                return;
            }
        }
    }

    /// Stores the open alarms with their baselines. The task that saves call counts warns of a disk that fails.
    async fn remember(&self) {
        let has_recalled = *self.has_recalled.borrow();
        if has_recalled && let Err(error) = self.archive.remember(|| self.lookout.lock().memory()).await {
            debug!(error = %ErrorChain(&error), "the open alarms cannot be saved");
        }
    }

    /// Computes the normal traffic levels (baselines) for alarms from the saved history. Otherwise a problem that began before this process
    /// started would be taken as normal.
    async fn recall(&self) {
        let learn = |watches: &mut HashMap<TrafficEdge, AnomalyDetector>, flow: EdgeTraffic| {
            if watches.len() < MAX_EDGES || watches.contains_key(&flow.edge) {
                watches.entry(flow.edge).or_default().recall(MINUTE, &flow.counts);
            }
        };
        let now = seconds();
        // Ignore a read error. The alarms then take their baselines from the next two minutes of traffic, and the task that saves call
        // counts reports the disk error.
        let watches = self.archive.minutes(now.saturating_sub(RECALLED), HashMap::new(), learn).await;
        for (edge, watch) in watches.unwrap_or_default() {
            let edge = Arc::new(edge);
            self.ledger.lock().recall(now, edge.clone());
            self.lookout.lock().recall(edge, watch);
        }
        if let Some(memory) = self.archive.memory().await {
            let mut ledger = self.ledger.lock();
            self.lookout.lock().restore(now, &mut ledger, memory);
        }
        self.has_recalled.send_replace(true);
    }

    /// Checks for alarms and records them as events, until cancelled.
    pub async fn run(
        self,
        worlds: watch::Receiver<Arc<ZoneSnapshot>>,
        views: watch::Receiver<ursa_state::StoreView>,
        events: EventRecorder,
        cancel: CancellationToken,
    ) {
        cancel.run_until_cancelled(self.recall()).await;
        let mut ticker = heartbeat::every(Duration::from_secs(outage::STEP), &cancel);
        let mut world = worlds.borrow().clone();
        let examined = |window: &TrafficWindow, told: &BTreeMap<AlarmKey, TrafficAlarm>| {
            let view = views.borrow().clone();
            alarm_events::examined(alarms::of(std::slice::from_ref(window)), told, &view, self.zone.as_str())
        };
        let outages = |world: &ZoneSnapshot| {
            let view = views.borrow().clone();
            let mut window = self.findings(world, &TrafficQuery::default());
            let mut intended = alarm_events::take_intended(&mut window, view, proxies(world).cloned().collect());
            intended.extend(self.lookout.lock().accepted_refusals().cloned());
            *self.intended.lock() = intended;
            window
        };
        // The previous process has recorded the start of the stored alarms.
        let stored = examined(&outages(&world), &BTreeMap::new());
        let mut told = BTreeMap::from_iter(stored.into_iter().filter(|alarm| alarm.certain).map(|alarm| (alarm.key(), alarm)));
        let mut ticks = (0..monitor::STEP / outage::STEP).cycle();
        while ticker.tick().await {
            let (now, is_step) = (seconds(), ticks.next() == Some(0));
            let before = std::mem::replace(&mut world, worlds.borrow().clone());
            if !Arc::ptr_eq(&before, &world) {
                let view = views.borrow().clone();
                for step in instances::steps(&before, &world, &view, now, |proxy| self.caller(proxy)) {
                    self.lookout.lock().deploys.add(step);
                }
            }
            let counted = is_step.then(|| {
                let mut ledger = self.ledger.lock();
                ledger.forget(now);
                ledger.drain()
            });
            if let Some(counted) = counted {
                self.lookout.lock().observe(now, counted);
            }
            let has_news = !told.is_empty() || !self.intended.lock().is_empty();
            let is_due = {
                let ledger = self.ledger.lock();
                let mut lookout = self.lookout.lock();
                lookout.check_outages(now, &ledger) || (is_step && (lookout.is_troubled() || has_news))
            };
            if !is_due {
                continue;
            }
            let window = outages(&world);
            alarm_events::forget_intended(&mut told, &self.intended.lock());
            let alarms = examined(&window, &told);
            alarm_events::forget_unproven(&mut told, &alarms, &window);
            let news = alarm_events::news(&mut told, alarms, self.zone.as_str(), |alarm| subject(&world, alarm));
            if !news.is_empty() {
                self.remember().await;
            }
            for report in news {
                events.record(report);
            }
        }
    }
}

/// Returns the resource of the called service. A service of another zone is stored here under a different name.
fn subject(world: &ZoneSnapshot, alarm: &TrafficAlarm) -> EventSubject {
    let service = &alarm.service;
    let is_it = |kri: Kri| kri.name == service.name && kri.zone == service.zone && kri.namespace == service.namespace;
    let services = world.mesh(&alarm.mesh).into_iter().flat_map(|mesh| mesh.services.values());
    let stored = services
        .map(|stored| &stored.resource)
        .find(|stored| Kri::of(stored).is_some_and(is_it));
    let kind = service.kind.parse().unwrap_or(Kind::MeshService);
    let name = stored
        .filter(|_| kind == Kind::MeshService)
        .map_or(service.name.as_str(), |stored| stored.name());
    EventSubject::named(kind, &alarm.mesh, name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_name_parses_into_its_service() {
        let callee = service("kri_msvc_default_west_shop_payments_http", "default").unwrap();
        assert_eq!(callee.to_string(), "payments.shop:http in west");
        assert_eq!(callee.kind, "MeshService");
        assert_eq!(service("kri_msvc_default_west_shop_payments_http", "other"), None);
        assert_eq!(service("kri_mt_default_west_shop_payments_http", "default"), None);
        assert_eq!(names::INBOUND, ursa_traffic::outcome::INBOUND);
        assert_eq!(service("system_ads", "default"), None);
    }
}
