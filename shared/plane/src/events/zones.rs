//! Reports events about zones and their proxies, about a zone's connection to the global control plane, and about deletions that zone sync
//! delays.
//!
//! Events about zones and proxies are found by comparing successive snapshots of their reported state (`ObservedStateView`). So reporting does
//! not delay the updates of that state. The state at the start of the process causes no events.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;
use tokio::sync::watch;
use ursa_model::{
    Kind, Resource, ResourceKey, Timestamp, ZoneName,
    kind::{
        dataplane_insight::{DataplaneInsight, MtlsInsight},
        zone_insight::ZoneInsight,
    },
};
use ursa_runtime::{CancellationToken, heartbeat, throttle::LogThrottle};
use ursa_state::{
    ObservedStateView,
    events::{EventDetails, EventReason, EventRecorder, EventSubject, NewEvent},
    observed::{OBSERVED_AS_OF, subscriptions},
};
use ursa_sync::{DeletionRegistry, KdsClientStatus, ZoneAuth, ZoneAuthDenied, deletions::GLOBAL, receiver::DeletionHoldReason};

/// Interval at which the state of zones and proxies is compared with the previous state, to find events.
const PERIOD: Duration = Duration::from_secs(1);
/// Interval at which connected proxies are checked for expired certificates.
const CERTIFICATES: Duration = Duration::from_secs(60);
/// A proxy that appears for the first time is reported only if it connected within this time. An older connection causes no event.
const NEW: Duration = Duration::from_secs(60);

/// The event message for a zone that runs Kuma's control plane. It includes advice, because calls from that zone would otherwise fail without an explanation.
const KUMA_ZONE: &str = "its control plane is connected. It is Kuma's, whose proxies offer TLS 1.2 where Ursa's ask for 1.3: for calls from there, a \
    MeshTLS has to say tlsVersion: {min: TLS12, max: TLS13}";

/// Runs on the global control plane, and reports zones and proxies that connect or disconnect, until cancelled.
pub(crate) fn watch(
    mut shown: watch::Receiver<ObservedStateView>,
    recorder: EventRecorder,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut ticker = heartbeat::every(PERIOD, &cancel);
        let mut before = shown.borrow_and_update().clone();
        while ticker.tick().await {
            if !shown.has_changed().unwrap_or(false) {
                continue;
            }
            let now = shown.borrow_and_update().clone();
            let compared = tokio::task::spawn_blocking(move || (compare(&before, &now), now)).await;
            let Ok((reports, now)) = compared else { return };
            reports.into_iter().for_each(|report| recorder.record(report));
            before = now;
        }
    })
}

/// Derives events from the differences between two snapshots of the state of zones and proxies. It reads the clock, but has no side
/// effects.
fn compare(before: &ObservedStateView, now: &ObservedStateView) -> Vec<NewEvent> {
    let mut found = Vec::new();
    // Compare only the subscriptions. Most changes affect only response counters, which cause no event.
    let same = |old: &Arc<Resource>, new: &Arc<Resource>| Arc::ptr_eq(old, new) || subscriptions(old) == subscriptions(new);
    for zone in now.list(Kind::ZoneInsight) {
        let old = before.get(&zone.key);
        if !old.is_some_and(|old| same(old, zone)) {
            of_zone(old, zone, &mut found);
        }
    }
    for proxy in now.list(Kind::DataplaneInsight) {
        let old = before.get(&proxy.key);
        // Skip the proxies of an offline zone. Their state is unknown, and the zone's own event covers them.
        let unseen = |resource: &Arc<Resource>| resource.label(OBSERVED_AS_OF).is_some();
        if !old.is_some_and(|old| same(old, proxy) || unseen(old)) && !unseen(proxy) {
            of_proxy(old, proxy, &mut found);
        }
    }
    found
}

fn of_zone(old: Option<&Arc<Resource>>, new: &Resource, found: &mut Vec<NewEvent>) {
    let insight = |resource: &Resource| resource.spec::<ZoneInsight>().unwrap_or_default();
    let (was, is) = (old.map(|old| insight(old)).unwrap_or_default(), insight(new));
    let mut tell = |reason, message: &str| found.push(NewEvent::new(reason, EventSubject::zone(new.name()), message).in_zone(new.name()));
    match (was.is_online(), is.is_online()) {
        (false, true) if is.ursa_progress.is_none() => tell(EventReason::ZoneOnline, KUMA_ZONE),
        (false, true) => tell(EventReason::ZoneOnline, "its control plane is connected"),
        (true, false) => tell(
            EventReason::ZoneOffline,
            "its control plane is not connected any more; the zone keeps its last configuration",
        ),
        _ => {}
    }
    let Some(now) = is.subscriptions.last() else { return };
    let before = was.subscriptions.iter().find(|subscription| subscription.id == now.id);
    let count = |text: &str| text.parse::<u64>().unwrap_or(0);
    for (kind, stats) in &now.status.stat {
        let before = before.and_then(|before| before.status.stat.get(kind));
        let before = before.map_or(0, |stats| count(&stats.responses_rejected));
        if count(&stats.responses_rejected) > before {
            let message = format!("it refused resources of type {kind}: the log of this control plane says which, and why");
            tell(EventReason::ResourceRefused, &message);
        }
    }
}

fn of_proxy(old: Option<&Arc<Resource>>, new: &Resource, found: &mut Vec<NewEvent>) {
    let insight = |resource: &Resource| resource.spec::<DataplaneInsight>().unwrap_or_default();
    let (was, is) = (old.map(|old| insight(old)), insight(new));
    let zone = new.zone().or(new.owner.as_ref().map(ResourceKey::name)).unwrap_or_default();
    let subject = EventSubject::named(Kind::Dataplane, new.mesh(), new.name());
    let mut tell = |reason, message: &str| found.push(NewEvent::new(reason, subject.clone(), message).in_zone(zone));
    let Some(now) = is.subscriptions.last() else { return };
    let since = now.connect_time.as_deref().and_then(Timestamp::parse_rfc3339).unwrap_or_default();
    let is_new = since.0.saturating_add(u64::try_from(NEW.as_millis()).unwrap_or(0)) >= Timestamp::now().0;
    match (was.as_ref().map(DataplaneInsight::is_online), is.is_online()) {
        (Some(false), true) => tell(EventReason::ProxyConnected, "it is connected to its zone control plane"),
        (None, true) if is_new => tell(EventReason::ProxyConnected, "it is connected to its zone control plane"),
        (Some(true), false) => tell(
            EventReason::ProxyDisconnected,
            "it is not connected to its zone control plane any more",
        ),
        _ => {}
    }
    let rejected = |insight: &DataplaneInsight| {
        let same = insight.subscriptions.iter().find(|subscription| subscription.id == now.id);
        same.and_then(|same| same.status.total.responses_rejected.parse::<u64>().ok())
    };
    if rejected(&is) > was.as_ref().and_then(rejected).or(Some(0)) {
        let message = "its Envoy refused part of its configuration: GET /events of its zone control plane has Envoy's error message";
        tell(EventReason::ConfigRefused, message);
    }
}

/// Reports proxies that are connected with an expired certificate, until cancelled.
pub(crate) fn watch_certificates(
    observed: watch::Receiver<ObservedStateView>,
    recorder: EventRecorder,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut ticker = heartbeat::every(CERTIFICATES, &cancel);
        let mut told = BTreeSet::new();
        while ticker.tick().await {
            let view = observed.borrow().clone();
            let Ok(ended) = tokio::task::spawn_blocking(move || ended(&view, Timestamp::now())).await else {
                return;
            };
            for (key, at) in ended.iter().filter(|(key, _)| !told.contains(*key)) {
                let message = format!("its certificate expired at {at} and was not renewed: see the events of its MeshIdentity");
                let subject = EventSubject::named(Kind::Dataplane, key.mesh(), key.name());
                recorder.record(NewEvent::new(EventReason::CertificateExpired, subject, message));
            }
            told = ended.into_keys().collect();
        }
    })
}

fn ended(view: &ObservedStateView, now: Timestamp) -> BTreeMap<ResourceKey, String> {
    #[derive(serde::Deserialize)]
    struct Insight {
        #[serde(rename = "mTLS")]
        mtls: MtlsInsight,
    }
    let proxies = view.list(Kind::DataplaneInsight).filter_map(|proxy| {
        let end = proxy.spec.read::<Insight>().ok()?.mtls.certificate_expiration_time?;
        let has_ended = Timestamp::parse_rfc3339(&end)? < now;
        let is_online = || proxy.spec::<DataplaneInsight>().is_ok_and(|insight| insight.is_online());
        (has_ended && is_online()).then(|| (proxy.key.clone(), end))
    });
    proxies.collect()
}

/// Runs in a zone, and reports the state of the zone's connection to the global control plane, until cancelled.
pub(crate) fn watch_global(
    mut status: watch::Receiver<KdsClientStatus>,
    zone: String,
    recorder: EventRecorder,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (mut connected, mut told) = (None, String::new());
        // A wrong clock is reported every minute, so that `ursactl check` can tell whether it is still wrong.
        let mut next_clock_report = ursa_runtime::lease::Deadline::after(std::time::Duration::ZERO);
        loop {
            let now = status.borrow_and_update().clone();
            let clock = now.clock.filter(|_| now.connected.is_some());
            if let Some(error) = clock.filter(|_| next_clock_report.has_passed()) {
                let message = format!("the clock of its control plane is {error} that of the global control plane");
                recorder.record(
                    NewEvent::new(EventReason::ClockDiffers, EventSubject::zone(&zone), message).with_details(EventDetails::default()),
                );
                next_clock_report.renew(std::time::Duration::from_secs(60));
            }
            match (&now.connected, now.last_error) {
                (Some(address), _) if connected.as_ref() != Some(address) => {
                    told.clear();
                    let message = format!("it is connected to the global control plane at {address}");
                    recorder.record(NewEvent::new(EventReason::GlobalConnected, EventSubject::zone(&zone), message));
                }
                // Report a disconnection only if its reason differs from the last reported one.
                (None, Some(why)) if why != told => {
                    let message = format!("it is not connected to the global control plane, and keeps its last configuration: {why}");
                    recorder.record(NewEvent::new(EventReason::GlobalDisconnected, EventSubject::zone(&zone), message));
                    told = why;
                }
                _ => {}
            }
            connected = now.connected;
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                () = next_clock_report.passed(), if clock.is_some() => {}
                changed = status.changed() => if changed.is_err() { return },
            }
        }
    })
}

/// Reports the deletions that zone sync is delaying, until cancelled. Each delay is reported once for each peer and resource kind.
pub(crate) fn watch_deletions(deletions: DeletionRegistry, recorder: EventRecorder, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut ticker = heartbeat::every(PERIOD, &cancel);
        let mut told = BTreeSet::new();
        while ticker.tick().await {
            let mut held = BTreeSet::new();
            for listed in deletions.list() {
                let which = (listed.peer.clone(), listed.kind, listed.since);
                if !told.contains(&which) {
                    let until = match listed.wait {
                        DeletionHoldReason::Grace => "for a while",
                        DeletionHoldReason::Operator | DeletionHoldReason::OtherHistory => "until somebody decides",
                    };
                    let message = format!(
                        "it lacks {} resources of type {} that it had: they are kept {until}, see GET /held-removals",
                        listed.keys.len(),
                        listed.kind
                    );
                    let subject = match &*listed.peer {
                        GLOBAL => EventSubject::named(listed.kind, "", ""),
                        zone => EventSubject::zone(zone),
                    };
                    recorder.record(NewEvent::new(EventReason::RemovalsHeld, subject, message));
                }
                held.insert(which);
            }
            told = held;
        }
    })
}

/// Wraps the authentication of zones, and reports clients that it refuses.
pub(crate) struct Watched<A> {
    pub(crate) auth: A,
    pub(crate) recorder: EventRecorder,
    /// Throttles the reports, because a refused zone retries every two seconds.
    pub(crate) refusals: LogThrottle,
}

impl<A: ZoneAuth> ZoneAuth for Watched<A> {
    fn check(&self, zone: &ZoneName, token: Option<&str>) -> Result<(), ZoneAuthDenied> {
        self.auth.check(zone, token).inspect_err(|denied| {
            let message = denied.to_string();
            if let Some(swallowed) = self.refusals.pass(&format!("{zone}\n{message}")) {
                let report = NewEvent::new(EventReason::ZoneRefused, EventSubject::zone(zone.as_str()), message);
                self.recorder.record(report.in_zone(zone.as_str()).times(swallowed + 1));
            }
        })
    }

    fn revoked(&self, token: &str, accepted: time::OffsetDateTime) -> Option<ZoneAuthDenied> {
        self.auth.revoked(token, accepted)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use ursa_model::Labels;
    use ursa_state::{ObservedStateStore, observed::ObservedStateChange};

    use super::*;

    fn observe(observed: &ObservedStateStore, kind: Kind, name: &str, spec: Value) {
        let mesh = if kind == Kind::ZoneInsight { "" } else { "default" };
        let put = ObservedStateChange::Put {
            key: ResourceKey::new(kind, mesh, name).unwrap(),
            labels: Labels::from([("kuma.io/zone".to_owned(), "east".to_owned())]),
            spec: spec.into(),
            status: None,
            owner: None,
        };
        observed.apply(Timestamp(1), [put]);
    }

    fn told(before: &ObservedStateView, now: &ObservedStateView) -> Vec<(&'static str, String)> {
        let reports = compare(before, now);
        assert!(reports.iter().all(|report| report.zone == "east"));
        reports
            .into_iter()
            .map(|report| (report.reason.name(), report.subject.name))
            .collect()
    }

    #[test]
    fn zones_and_proxies_emit_connect_disconnect_and_rejection_events() {
        let observed = ObservedStateStore::default();
        let subscription = |id: &str, ended: bool, status: Value| {
            let end = ended.then_some("2026-01-01T00:00:00Z");
            json!({"subscriptions": [{"id": id, "connectTime": Timestamp::now().rfc3339(), "disconnectTime": end, "status": status}]})
        };
        let none = observed.view();
        let zone = |ended, refused: &str| {
            let counts = json!({"responsesRejected": refused});
            subscription("1", ended, json!({"total": counts, "stat": {"MeshTimeout": counts}}))
        };
        let proxy = |ended, refused: &str| subscription("2", ended, json!({"total": {"responsesRejected": refused}}));
        observe(&observed, Kind::ZoneInsight, "east", zone(false, ""));
        observe(&observed, Kind::DataplaneInsight, "dp", proxy(false, ""));
        let first = observed.view();
        assert_eq!(
            told(&none, &first),
            [("ZoneOnline", "east".to_owned()), ("ProxyConnected", "dp".to_owned())]
        );
        assert_eq!(told(&first, &first), []);
        observe(&observed, Kind::ZoneInsight, "east", zone(false, "2"));
        observe(&observed, Kind::DataplaneInsight, "dp", proxy(false, "1"));
        let refused = observed.view();
        assert_eq!(
            told(&first, &refused),
            [("ResourceRefused", "east".to_owned()), ("ConfigRefused", "dp".to_owned())]
        );
        observe(&observed, Kind::ZoneInsight, "east", zone(true, "2"));
        observe(&observed, Kind::DataplaneInsight, "dp", proxy(true, "1"));
        assert_eq!(
            told(&refused, &observed.view()),
            [("ZoneOffline", "east".to_owned()), ("ProxyDisconnected", "dp".to_owned())]
        );
    }

    #[test]
    fn kuma_zone_online_event_mentions_mesh_tls() {
        let said = |progress: Value| {
            let observed = ObservedStateStore::default();
            let none = observed.view();
            let connected = json!([{"id": "1", "connectTime": Timestamp::now().rfc3339()}]);
            observe(
                &observed,
                Kind::ZoneInsight,
                "east",
                json!({"subscriptions": connected, "ursaProgress": progress}),
            );
            let reports = compare(&none, &observed.view());
            reports[0].message.contains("MeshTLS")
        };
        assert!(said(Value::Null) && !said(json!({})));
    }

    #[test]
    fn expired_certificates_emit_events() {
        let observed = ObservedStateStore::default();
        let proxy = |name: &str, end: &str, connected: bool| {
            let ended = (!connected).then_some("2026-01-01T00:00:00Z");
            let subscription = json!({"id": "1", "connectTime": "2025-01-01T00:00:00Z", "disconnectTime": ended});
            let spec = json!({"subscriptions": [subscription], "mTLS": {"certificateExpirationTime": end}});
            observe(&observed, Kind::DataplaneInsight, name, spec);
        };
        proxy("good", "2031-01-01T00:00:00Z", true);
        proxy("ended", "2029-01-01T00:00:00Z", true);
        proxy("away", "2029-01-01T00:00:00Z", false);
        let now = Timestamp::parse_rfc3339("2030-01-01T00:00:00Z").unwrap();
        let names: Vec<String> = ended(&observed.view(), now).into_keys().map(|key| key.name().to_owned()).collect();
        assert_eq!(names, ["ended"]);
    }
}
