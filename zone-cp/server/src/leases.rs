//! Deletes the Dataplane of a disconnected proxy, which removes the proxy from the endpoints. A
//! proxy that stopped gracefully is removed immediately. Any other proxy is removed when its lease
//! expires, and an event reports it as lost. The exception is a proxy whose calls nothing else can take ([`last_instances`]).
//!
//! Invariant: a Dataplane is deleted only because its proxy is gone, never because this control
//! plane, its machine or the network was down. Tests: `tests/it/leases.rs`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;
use tracing::info;
use ursa_model::{
    Kind, Resource, ResourceKey,
    kind::dataplane::Dataplane,
    labels,
    proxy_faults::{self, DISCONNECTED},
    service_labels::{POD_PHASE, TERMINATING},
};
use ursa_state::{
    StoreView, WriteOp,
    events::{EventDetails, EventReason, EventRecorder, EventSubject, NewEvent},
};
use ursa_zone_world::{
    phase::{self, ProxyPhase},
    proxy::{ProxyId, SidecarProcessIdentity},
    world::ZoneSnapshot,
};

use self::last_instances::LastInstances;
use crate::connections::{ConnectedProxies, ProxyRegistry};

mod last_instances;

/// How long a Dataplane is kept after its proxy disconnects, or after this process starts.
pub const LEASE: Duration = Duration::from_secs(60);
/// How long a disconnected proxy's Dataplane is kept while many proxies are disconnected. This is longer than `LEASE`, because such an
/// outage has a common cause, and proxies reconnect only as fast as the control plane admits them.
pub const LEASE_OF_MANY: Duration = Duration::from_secs(600);
/// [`LEASE_OF_MANY`] applies when more than this number of proxies, and more than a fifth of the
/// zone's proxies, are disconnected.
const MANY: usize = 10;
/// Interval between checks whether the proxies that have outlasted their lease are still needed.
const KEPT_CHECK: Duration = Duration::from_secs(5);

/// Whether so many proxies are disconnected that [`LEASE_OF_MANY`] applies.
pub(crate) fn are_many(away: usize, connected: usize) -> bool {
    away > MANY && away * 5 > away + connected
}

/// Tracks the disconnected proxies, and decides when their Dataplanes are deleted.
pub(crate) struct Leases {
    away: BTreeMap<ProxyId, Away>,
    /// The last instances that have outlasted their lease, each with the time of its disconnect. `away` omits them.
    kept: BTreeMap<ProxyId, Instant>,
    /// When `kept` is checked next.
    kept_due: Instant,
    registry: ProxyRegistry,
    /// The disconnected proxies that shut down gracefully.
    in_order: BTreeSet<ProxyId>,
    /// The proxies that were connected at the last pass.
    before: ConnectedProxies,
    /// The last time at which many or all proxies were disconnected. No [`LEASE`] starts before this time, so every proxy gets a full lease
    /// after such an outage.
    anew: Instant,
    /// The earliest time from which a disconnected proxy's [`LEASE_OF_MANY`] is counted, even if the proxy disconnected before.
    longest_anew: Instant,
    /// Whether many proxies were disconnected at the last pass. When that ends, the proxies that
    /// are still disconnected get a full new lease.
    were_many: bool,
    events: EventRecorder,
}

#[derive(Debug)]
struct Away {
    since: Instant,
    /// The proxy process that disconnected. `None` if this control plane did not see the disconnect.
    left: Option<SidecarProcessIdentity>,
    /// Whether the proxy was the last one of its service, and announced its stop.
    has_announced_stop: bool,
    /// Whether the proxy lost its stream because its token was revoked. Then it must lose its calls too.
    is_revoked: bool,
}

impl Away {
    /// Whether the proxy shut down gracefully, that is, whether the disconnected process had requested the drain itself. A stock `kuma-dp`
    /// has no instance ID, so for it any drain counts.
    fn left_in_order(&self, stored: &Resource) -> bool {
        let drained = || ProxyPhase::of(stored) == ProxyPhase::Draining;
        match self.left.as_ref().map(|peer| peer.instance.as_deref()) {
            Some(Some(run)) => phase::is_drained_by(stored, run),
            Some(None) => drained(),
            None => false,
        }
    }
}

impl Leases {
    pub(crate) fn new(events: EventRecorder, registry: ProxyRegistry) -> Self {
        Self {
            events,
            registry,
            away: BTreeMap::new(),
            kept: BTreeMap::new(),
            kept_due: Instant::now(),
            in_order: BTreeSet::new(),
            before: ConnectedProxies::default(),
            anew: Instant::now(),
            longest_anew: Instant::now(),
            were_many: false,
        }
    }

    /// Returns deletes for the Dataplanes whose proxy stopped gracefully or whose lease expired.
    /// `touched` has the proxies whose Dataplane or connection changed since the last pass.
    ///
    /// A proxy gets a full lease when it is first seen disconnected, also after this process starts.
    ///
    /// No lease expires while no proxy at all is connected. In that case either this control plane is cut off from the network, or no proxy
    /// needs its endpoints updated. All leases restart when the first proxy reconnects, and again when a mass disconnection ends (see
    /// `MANY`).
    pub(crate) fn expired<'a>(
        &mut self,
        world: &ZoneSnapshot,
        view: &StoreView,
        connected: &ConnectedProxies,
        touched: impl IntoIterator<Item = &'a ProxyId>,
    ) -> Vec<WriteOp> {
        let now = Instant::now();
        let mut ops = Vec::new();
        for proxy in touched {
            self.in_order.remove(proxy);
            let key = ResourceKey::new(Kind::Dataplane, &proxy.mesh, &proxy.name).ok();
            let stored = key.and_then(|key| view.get(&key));
            let is_by_proxy = |d: &&std::sync::Arc<Resource>| phase::is_by_proxy(d) && d.label(labels::ZONE).is_some();
            let Some(stored) = stored.filter(is_by_proxy).filter(|_| !connected.contains_key(proxy)) else {
                self.away.remove(proxy);
                self.kept.remove(proxy);
                continue;
            };
            if self.kept.contains_key(proxy) {
                continue;
            }
            let away = self.away.entry(proxy.clone()).or_insert(Away {
                since: now,
                left: None,
                has_announced_stop: false,
                is_revoked: false,
            });
            if let Some(before) = self.before.get(proxy) {
                away.left = Some(before.new.peer.clone());
                away.has_announced_stop = before.has_announced_stop();
                away.is_revoked = before.is_revoked();
            }
            if away.has_announced_stop || away.left_in_order(stored) {
                self.in_order.insert(proxy.clone());
            }
        }
        let nobody = connected.is_empty() || self.before.is_empty();
        let many = are_many(self.away.len(), connected.size());
        if nobody || many || self.were_many {
            self.anew = now;
        }
        if nobody {
            self.longest_anew = now;
        }
        // Skip the scan if no lease can have expired. After a restart all proxies are disconnected,
        // and this code runs once for each proxy that returns.
        let may_have_ended = self.away.iter().take_while(|_| self.earliest() <= now);
        let ended = may_have_ended.filter(|(proxy, away)| self.end(away) <= now && !self.in_order.contains(proxy));
        let mut ended = Vec::from_iter(ended.map(|(proxy, away)| (proxy.clone(), away.since, away.is_revoked)));
        if self.kept_due <= now {
            self.kept_due = now + KEPT_CHECK;
            let kept = self.kept.iter().filter(|_| !nobody);
            ended.extend(kept.map(|(proxy, since)| (proxy.clone(), *since, false)));
        }
        let last = LastInstances::new(world, connected, &self.registry);
        ended.retain(|(proxy, since, is_revoked)| {
            let stored = ResourceKey::new(Kind::Dataplane, &proxy.mesh, &proxy.name)
                .ok()
                .and_then(|key| view.get(&key));
            let Some(stored) = stored.filter(|stored| !is_revoked && !was_stopped(stored) && last.must_keep(proxy, *since)) else {
                return true;
            };
            if self.away.remove(proxy).is_some() {
                info!(%proxy, "its proxy is disconnected, but nothing else takes its calls: the Dataplane stays");
                self.kept.insert(proxy.clone(), *since);
            }
            if !proxy_faults::is_disconnected(stored) {
                ops.extend(disconnected(stored));
            }
            false
        });
        let in_order = self.in_order.iter().map(|proxy| (proxy, true));
        for (proxy, in_order) in in_order.chain(ended.iter().map(|(proxy, ..)| (proxy, false))) {
            let why = if in_order {
                "its proxy shut down normally"
            } else {
                "its proxy has been disconnected for too long"
            };
            info!(%proxy, "{why}, the Dataplane is removed");
            let Ok(key) = ResourceKey::new(Kind::Dataplane, &proxy.mesh, &proxy.name) else {
                continue;
            };
            if let Some(stored) = view.get(&key).filter(|stored| !in_order && !was_stopped(stored)) {
                self.events.record(lost(stored));
            }
            ops.push(WriteOp::delete(key));
        }
        self.before = connected.clone();
        self.were_many = many;
        ops
    }

    /// Returns when the Dataplane of a disconnected proxy is deleted.
    fn end(&self, away: &Away) -> Instant {
        let lease = away.since.max(self.anew) + LEASE;
        lease.min(away.since.max(self.longest_anew) + LEASE_OF_MANY)
    }

    /// Returns the earliest time at which a lease can end.
    fn earliest(&self) -> Instant {
        (self.anew + LEASE).min(self.longest_anew + LEASE_OF_MANY)
    }

    /// Returns the time until the next lease expires. While many proxies are disconnected, returns
    /// the time until the earliest possible expiry.
    pub(crate) fn next(&self) -> Option<Duration> {
        let now = Instant::now();
        let kept = (!self.kept.is_empty()).then_some(self.kept_due);
        if self.were_many && self.earliest() > now {
            return Some(
                kept.map_or(self.earliest(), |kept| kept.min(self.earliest()))
                    .saturating_duration_since(now),
            );
        }
        let ends = self.away.values().map(|away| self.end(away)).filter(|end| *end > now);
        ends.chain(kept).min().map(|end| end.saturating_duration_since(now))
    }
}

/// Whether a proxy has shut down on purpose, possibly while this control plane was down. That holds for a draining proxy, and for an
/// ingress whose Pod Kubernetes has replaced.
fn was_stopped(dataplane: &Resource) -> bool {
    ProxyPhase::of(dataplane) == ProxyPhase::Draining || dataplane.label(POD_PHASE) == Some(TERMINATING)
}

/// Builds the event for a lost proxy. It includes the workload and address, because the
/// Dataplane is deleted.
fn lost(dataplane: &Resource) -> NewEvent {
    let workload = dataplane.label(labels::WORKLOAD).map(|workload| format!(" of workload {workload}"));
    let address = dataplane.spec["networking"]["address"]
        .as_str()
        .map(|address| format!(" at {address}"));
    let (workload, address) = (workload.unwrap_or_default(), address.unwrap_or_default());
    let is_ingress = dataplane.label(labels::LISTENER_ZONE_INGRESS).is_some();
    let what = if is_ingress { "zone ingress" } else { "proxy" };
    let message = format!("the {what}{workload}{address} disconnected without a drain and did not come back, so its Dataplane was removed");
    NewEvent::new(EventReason::ProxyLost, EventSubject::from(&dataplane.key), message).with_details(EventDetails {
        workload: dataplane.label(labels::WORKLOAD).unwrap_or_default().to_owned(),
        ingress: is_ingress,
        labels: dataplane.labels.clone(),
        ..EventDetails::default()
    })
}

/// Returns the op that labels a proxy, if it is an instance of a service on a machine. The readiness of a Pod comes from Kubernetes.
pub(crate) fn disconnected(dataplane: &Resource) -> Option<WriteOp> {
    let is_called = dataplane.spec::<Dataplane>().is_ok_and(|spec| !spec.networking.inbound.is_empty());
    if !is_called || ProxyPhase::of(dataplane) != ProxyPhase::Serving || dataplane.label(labels::ENV) == Some(labels::KUBERNETES) {
        return None;
    }
    let mut labels = dataplane.labels.clone();
    labels.insert(DISCONNECTED.0.into(), DISCONNECTED.1.into());
    phase::relabel(dataplane, labels)
}
