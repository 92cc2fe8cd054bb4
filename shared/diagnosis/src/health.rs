//! The state of a proxy or a zone, with the reason.

use serde::{Deserialize, Serialize};
use ursa_model::{
    Kind, Resource, ResourceKey, Timestamp,
    kind::{
        dataplane::{Dataplane, ListenerState, NO_SERVICE_PORT},
        dataplane_insight::DataplaneInsight,
        zone_insight::ZoneInsight,
    },
    labels,
    service_labels::{POD_PHASE, STARTING, TERMINATING},
};
use ursa_state::{ResourceCatalog, events::StoredEvent};

use crate::{IncidentEvidence, listed, proxy_faults};

/// Label in which a zone records that a proxy is `starting`, or `draining` with an optional suffix.
const PHASE: &str = "ursa.io/phase";
/// How long a starting or draining proxy may be offline before this is reported as a fault, in milliseconds. The time counts from the last
/// change of the proxy's Dataplane.
const PHASE_GRACE: u64 = 120_000;
/// How long proxies may take to reconnect after their control plane has started, in milliseconds.
const RECONNECT_GRACE: u64 = 30_000;
/// How long a start of a control plane counts as recent, in milliseconds.
pub const RECENT_STARTS: u64 = 4 * RECONNECT_GRACE;
/// A zone with more recent starts gets no [`RECONNECT_GRACE`], so that a crash loop cannot renew it for ever.
const MAX_STARTS: u64 = 3;

/// How well a proxy, a zone or a service works.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum HealthState {
    Online,
    /// The proxy, zone or service works only in part.
    Degraded,
    /// The proxy is connected, but does not run its newest configuration.
    Behind,
    /// The proxy, zone or service exists, but calls to it fail.
    Failing,
    Offline,
    /// The proxy or service receives no calls, but shows no fault. Examples: a service without proxies or calls, or a proxy that is
    /// starting or stopping.
    Idle,
    /// This control plane has no information about the state.
    #[default]
    #[serde(other)]
    Unknown,
}

impl HealthState {
    /// Returns the state's name, as it appears in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Online => "online",
            Self::Degraded => "degraded",
            Self::Behind => "behind",
            Self::Failing => "failing",
            Self::Offline => "offline",
            Self::Idle => "idle",
            Self::Unknown => "unknown",
        }
    }
}

/// A state and its reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Health")]
pub struct HealthStatus {
    pub state: HealthState,
    /// The reason for a state other than online. Empty if it is online.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// When this state began, in RFC 3339. It is shown after the reason, as in `it disconnected 24s ago`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
    /// Whether an administrator has disabled the zone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disabled: bool,
    /// Whether a proxy's state is unknown because of the [`RECONNECT_GRACE`].
    #[serde(skip)]
    pub may_reconnect: bool,
}

impl HealthStatus {
    /// Whether a proxy with this health is known to take no calls.
    pub(crate) fn takes_no_calls(&self) -> bool {
        matches!(self.state, HealthState::Offline | HealthState::Idle)
    }

    pub fn new(state: HealthState, reason: impl Into<String>) -> Self {
        Self {
            state,
            reason: reason.into(),
            ..Self::default()
        }
    }

    fn disconnected(since: Option<String>) -> Self {
        let reason = if since.is_some() {
            "it disconnected"
        } else {
            "it was never connected"
        };
        Self {
            since,
            ..Self::new(HealthState::Offline, reason)
        }
    }

    /// Returns the health of a proxy or service in a disconnected zone. The state is `Unknown`, because proxies keep their configuration
    /// and may still work.
    pub(crate) fn in_disconnected_zone(zone: &str) -> Self {
        Self::new(HealthState::Unknown, format!("zone {zone} is not connected"))
    }
}

/// The health of a zone or a proxy, with its name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "ZoneHealth")]
pub struct NamedHealth {
    pub name: String,
    #[serde(flatten)]
    pub health: HealthStatus,
}

/// Reads the insight of a Dataplane.
pub fn insight_of(catalog: &ResourceCatalog, dataplane: &Resource) -> Option<DataplaneInsight> {
    let key = ResourceKey::new(Kind::DataplaneInsight, dataplane.mesh(), dataplane.name()).ok()?;
    catalog.get(&key)?.spec().ok()
}

pub(crate) fn zone_insight(catalog: &ResourceCatalog, zone: &str) -> Option<ZoneInsight> {
    catalog.get(&ResourceKey::new(Kind::ZoneInsight, "", zone).ok()?)?.spec().ok()
}

/// Whether a zone is known to be disconnected from this control plane. `here` is the zone of this control plane.
pub fn is_zone_offline(catalog: &ResourceCatalog, here: Option<&str>, zone: &str) -> bool {
    here.is_none() && zone_insight(catalog, zone).is_some_and(|insight| !insight.is_online())
}

/// The expiry of a proxy's certificate, if that time has passed.
pub(crate) fn expired_at(insight: &DataplaneInsight, now: Timestamp) -> Option<&str> {
    let end = insight.mtls.as_ref()?.certificate_expiration_time.as_deref()?;
    (Timestamp::parse_rfc3339(end)? < now).then_some(end)
}

/// Determines a proxy's health from its connection, its inbounds and listeners, its certificate, and the configuration that it runs.
pub fn of_connection(dataplane: &Dataplane, insight: Option<&DataplaneInsight>, now: Timestamp) -> HealthStatus {
    let Some(insight) = insight.filter(|insight| insight.is_online()) else {
        return HealthStatus::disconnected(insight.and_then(|insight| insight.subscriptions.last()?.disconnect_time.clone()));
    };
    let networking = &dataplane.networking;
    let of_services = || networking.inbound.iter().filter(|inbound| !inbound.is_ignored());
    let inbounds = of_services().filter(|inbound| !inbound.is_ready());
    let listeners = networking
        .listeners
        .iter()
        .filter(|listener| listener.state != ListenerState::Ready);
    // A Pod that no Service selects, such as a Job's, has a placeholder inbound that says whether the Pod is ready.
    let (placeholders, inbounds): (Vec<_>, Vec<_>) = inbounds.map(|inbound| inbound.port).partition(|port| *port == NO_SERVICE_PORT);
    let mut reasons: Vec<String> = inbounds.iter().map(|port| format!("inbound {port} is not ready")).collect();
    reasons.extend(listeners.map(|listener| format!("listener {} is not ready", listener.port)));
    let is_closed = !reasons.is_empty() && reasons.len() + placeholders.len() == of_services().count() + networking.listeners.len();
    reasons.extend(expired_at(insight, now).map(|_| "its certificate has expired".to_owned()));
    if let Some(behind) = insight.behind.as_ref().filter(|_| !is_closed) {
        reasons.push(format!("{}; it fell behind", behind.message));
        return HealthStatus {
            since: Some(behind.since.clone()),
            ..HealthStatus::new(HealthState::Behind, reasons.join("; "))
        };
    }
    let state = match reasons.is_empty() {
        true if !placeholders.is_empty() => {
            return HealthStatus::new(HealthState::Idle, "its Pod is not ready, and no service sends calls to it");
        }
        true => HealthState::Online,
        false if is_closed => HealthState::Offline,
        false => HealthState::Degraded,
    };
    HealthStatus::new(state, reasons.join("; "))
}

/// Determines the health of a stored Dataplane. `here` is the zone of this control plane.
pub fn of_proxy(catalog: &ResourceCatalog, here: Option<&str>, dataplane: &Resource, now: Timestamp) -> HealthStatus {
    if let Some(zone) = dataplane.zone().filter(|zone| is_zone_offline(catalog, here, zone)) {
        return HealthStatus::in_disconnected_zone(zone);
    }
    let insight = insight_of(catalog, dataplane);
    let mut spec: Dataplane = dataplane.spec().unwrap_or_default();
    if labels::is_stand_in(&dataplane.labels) {
        return match spec.networking.inbound.iter().any(|inbound| inbound.is_ready()) {
            true => HealthStatus::new(HealthState::Unknown, "it stands in for a proxy of Kuma"),
            false => HealthStatus::new(HealthState::Idle, "it stands in for a proxy of Kuma, and gets no calls"),
        };
    }
    let fault = proxy_faults::apply(dataplane, &mut spec);
    let mut health = of_connection(&spec, insight.as_ref(), now);
    if let Some(fault) = fault.filter(|_| health.since.is_none()) {
        health.reason += &format!("; {}", proxy_faults::describe(dataplane, fault).0);
    }
    let is_recent = now.0 < dataplane.modified.0.saturating_add(PHASE_GRACE);
    let is_connected = insight.is_some_and(|insight| insight.is_online());
    let of_sidecar = dataplane.label(PHASE).and_then(|phase| phase.split('.').next());
    match of_sidecar.or(dataplane.label(POD_PHASE)) {
        Some(STARTING) if is_recent && health.state == HealthState::Offline => HealthStatus::new(HealthState::Idle, "it is starting"),
        Some("draining" | TERMINATING) if is_recent || is_connected => HealthStatus::new(HealthState::Idle, "it is shutting down"),
        _ => health,
    }
}

/// Fills [`IncidentEvidence::restarted`]. A zone reads its `NodeStarted` events in `own`. A global control plane reads when its zones connected.
pub fn note_restarts(evidence: &mut IncidentEvidence, own: &[StoredEvent]) {
    let mut zones: Vec<(String, Vec<(Timestamp, u64)>)> = Vec::new();
    if let Some(here) = &evidence.here {
        zones.push((here.clone(), own.iter().map(|event| (event.time, event.count)).collect()));
    } else {
        for zone in evidence.catalog.list(Kind::ZoneInsight) {
            let all = zone.spec::<ZoneInsight>().unwrap_or_default().subscriptions.into_iter();
            let times = all.filter_map(|one| Timestamp::parse_rfc3339(one.connect_time.as_deref()?));
            zones.push((zone.name().to_owned(), times.map(|time| (time, 1)).collect()));
        }
    }
    let now = evidence.now.0;
    for (zone, mut starts) in zones {
        starts.retain(|(time, _)| now.abs_diff(time.0) < RECENT_STARTS);
        let is_looping = starts.iter().map(|(_, count)| count).sum::<u64>() > MAX_STARTS;
        let last = starts.iter().map(|(time, _)| *time).max();
        if let Some(last) = last.filter(|last| !is_looping && now.abs_diff(last.0) < RECONNECT_GRACE) {
            evidence.restarted.insert(zone, last);
        }
    }
}

/// Like [`of_proxy`], but the state is unknown while the proxy may still be reconnecting to a restarted control plane.
pub(crate) fn of_checked_proxy(evidence: &IncidentEvidence, dataplane: &Resource) -> HealthStatus {
    let health = of_proxy(&evidence.catalog, evidence.here.as_deref(), dataplane, evidence.now);
    let start = dataplane.zone().and_then(|zone| evidence.restarted.get(zone));
    let Some(start) = start.filter(|start| health.state == HealthState::Offline && dataplane.created < **start) else {
        return health;
    };
    let left = health.since.as_deref().and_then(Timestamp::parse_rfc3339);
    let left_with_restart = left.is_none_or(|left| left < *start && start.0 - left.0 < RECENT_STARTS);
    if left_with_restart && insight_of(&evidence.catalog, dataplane).is_none_or(|insight| !insight.is_online()) {
        return HealthStatus {
            may_reconnect: true,
            ..HealthStatus::new(HealthState::Unknown, "its control plane has just started")
        };
    }
    health
}

/// Determines a zone's health from its connection to the global control plane.
pub fn of_zone_connection(is_enabled: bool, insight: Option<&ZoneInsight>) -> HealthStatus {
    match insight {
        _ if !is_enabled => HealthStatus {
            disabled: true,
            ..HealthStatus::new(HealthState::Offline, "it is disabled")
        },
        Some(insight) if insight.is_online() => HealthStatus::new(HealthState::Online, ""),
        _ => HealthStatus::disconnected(insight.and_then(|insight| insight.subscriptions.last()?.disconnect_time.clone())),
    }
}

/// Determines the health of a stored Zone from its connection. `here` is this control plane's zone. At a zone control plane (`here` is set)
/// the health is unknown, because only the global control plane sees the zones' connections.
pub fn of_zone(catalog: &ResourceCatalog, here: Option<&str>, zone: &Resource) -> HealthStatus {
    match here {
        Some(_) => HealthStatus::new(HealthState::Unknown, "this is not the global control plane"),
        None => of_zone_connection(zone.spec.value()["enabled"] != false, zone_insight(catalog, zone.name()).as_ref()),
    }
}

/// Says why other zones cannot call through the ingress of a zone, if there is evidence of that.
pub(crate) fn ingress_problem(evidence: &IncidentEvidence, zone: &str) -> Option<String> {
    let of_zone = |resource: &&std::sync::Arc<Resource>| resource.zone() == Some(zone);
    let dataplanes = evidence.list(Kind::Dataplane);
    let ingresses = dataplanes
        .iter()
        .filter(of_zone)
        .filter(|proxy| proxy.label(labels::LISTENER_ZONE_INGRESS).is_some());
    let ingresses: Vec<_> = ingresses.collect();
    let is_offline = |ingress: &&std::sync::Arc<Resource>| of_checked_proxy(evidence, ingress).takes_no_calls();
    let is_lost = || evidence.lost.iter().any(|lost| lost.zone == zone && lost.ingress);
    let callers: Vec<&str> = evidence.cannot_reach(zone).collect();
    // An ingress that has only lost its control plane still passes calls on.
    let passes_calls = || callers.is_empty() && evidence.calls_into(zone).is_good();
    if !ingresses.is_empty() && ingresses.iter().all(is_offline) && !passes_calls() {
        Some(format!("the ingress of zone {zone} is offline"))
    } else if is_lost() && !evidence.list(Kind::MeshZoneAddress).iter().any(|address| of_zone(&address)) {
        Some(format!("the ingress of zone {zone} disconnected, and has not come back"))
    } else if evidence.has_no_tunnel(zone) {
        Some(format!("zone {zone} has no tunnel to its relay"))
    } else {
        (!callers.is_empty()).then(|| format!("the ingress of zone {zone} does not respond to zone {}", listed(callers)))
    }
}

/// Determines the health of all zones from their connections and their ingresses. At a zone control plane the list is empty.
pub fn of_zones(evidence: &IncidentEvidence) -> Vec<NamedHealth> {
    let zones = evidence.catalog.list(Kind::Zone).into_iter().filter(|_| evidence.here.is_none());
    let judge = |zone: std::sync::Arc<Resource>| {
        let mut health = of_zone(&evidence.catalog, None, &zone);
        if let Some(problem) = ingress_problem(evidence, zone.name()).filter(|_| health.state == HealthState::Online) {
            health = HealthStatus::new(HealthState::Failing, problem);
        }
        let name = zone.name().to_owned();
        NamedHealth { name, health }
    };
    zones.map(judge).collect()
}
