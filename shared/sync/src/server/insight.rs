//! Maintains the ZoneInsights in the observed tier, which describe each zone's connection. Connects, disconnects and NACKs are written at once.
//! Counters are written within [`COALESCE`], or within one millisecond per zone if that is longer. Source: Kuma, `pkg/kds/status` and
//! `api/system/v1alpha1/zone_insight.proto`.

use std::{collections::BTreeMap, ops::Bound, time::Duration};

use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use ursa_model::{
    CompactJson, Kind, Labels, ResourceKey, Timestamp, ZoneName,
    kind::zone_insight::{
        KdsStats, KdsStream, KdsStreams, KdsSubscription, KdsSubscriptionStatus, KumaCpVersion, RefusedResource, ZoneHealthCheck,
        ZoneInsight, ZoneSyncProgress, ZoneVersion,
    },
};
use ursa_runtime::lease::Deadline;
use ursa_state::{GlobalRevision, ObservedStateStore, observed::ObservedStateChange};

use super::KdsZoneProgress;
use crate::peer::{KdsPeerFeatures, KdsPeerInfo, ReleaseLine};

/// Subscriptions kept per zone, as in Kuma.
const MAX_SUBSCRIPTIONS: usize = 10;
/// Minimum interval between writes of the counters. It does not delay the delivery of changes.
const COALESCE: Duration = Duration::from_millis(250);
/// With many zones, the write interval grows to this time per zone. Writing one insight takes less than a tenth of this time.
const COALESCE_EACH: Duration = Duration::from_millis(1);
/// Maximum number of insights in one write. Streams that begin or end wait for the write.
const WRITE_BATCH: usize = 32;
/// Minimum interval between updates of the last health-check time in a ZoneInsight. It equals the interval at which Kuma's zones send
/// health checks.
const HEALTH: Duration = Duration::from_secs(300);

/// The events that a ZoneInsight counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Count {
    Sent,
    Acknowledged,
    Rejected,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stream {
    GlobalToZone,
    ZoneToGlobal,
    ConfigDump,
    Stats,
    Clusters,
}

pub(super) struct Insights {
    observed: ObservedStateStore,
    instance: String,
    /// The insight of each zone. Each has its own lock, so a stream can update its counters while the insights of other zones are being
    /// written.
    zones: RwLock<BTreeMap<ZoneName, Mutex<Zone>>>,
    /// Held from reading an insight until it is written to the observed tier, so that an older insight cannot overwrite a newer one. Take this lock
    /// before any other.
    writing: Mutex<()>,
    dirty: Notify,
}

#[derive(Default)]
struct Zone {
    insight: ZoneInsight,
    /// The total counters of the open subscription. `by_kind` has the same counters for each kind.
    total: [u64; 3],
    by_kind: BTreeMap<Kind, [u64; 3]>,
    dirty: bool,
    /// The id of the newest subscription that began at this node. `open` tells whether it is still open.
    subscription: Option<String>,
    open: bool,
    /// The last health-check time in the ZoneInsight is not updated before this deadline.
    health: Option<Deadline>,
}

impl Insights {
    pub(super) fn new(observed: ObservedStateStore, instance: String) -> Self {
        Self {
            observed,
            instance,
            zones: RwLock::default(),
            writing: Mutex::default(),
            dirty: Notify::new(),
        }
    }

    /// Records the start of a GlobalToZoneSync stream in the ZoneInsight. Closes any subscriptions that were left open, opens a new one,
    /// and returns the id of the new subscription.
    pub(super) fn opened(&self, zone: &ZoneName, peer: &KdsPeerInfo, token: bool) -> String {
        let id = uuid::Uuid::new_v4().to_string();
        let now = Timestamp::now().rfc3339();
        self.change(zone, true, |z| {
            // Start from the stored insight, because the zone may have been connected to another node in the meantime.
            if !z.dirty {
                z.insight = self.stored(zone);
            }
            self.set_stream(z, Stream::GlobalToZone);
            // Set the progress field at once if the zone reports progress. It stays unset for a stock zone.
            z.insight.ursa_progress = peer.features.contains(KdsPeerFeatures::PROGRESS).then(ZoneSyncProgress::default);
            z.insight.ursa_round_trip_ms = None;
            z.insight.ursa_request_rules = peer.features.contains(KdsPeerFeatures::REQUEST_RULES);
            z.insight.ursa_zone_drains = peer.features.contains(KdsPeerFeatures::ZONE_DRAINS);
            z.insight.ursa_hidden_zones = peer.features.contains(KdsPeerFeatures::HIDDEN_ZONES);
            z.insight.ursa_closed_guards = peer.features.contains(KdsPeerFeatures::CLOSED_GUARDS);
            z.insight.ursa_own_token_keys = peer.features.contains(KdsPeerFeatures::OWN_TOKEN_KEYS);
            (z.subscription, z.open) = (Some(id.clone()), true);
            for old in z.insight.subscriptions.iter_mut().filter(|s| s.disconnect_time.is_none()) {
                old.disconnect_time = Some(now.clone());
            }
            z.total = [0; 3];
            z.by_kind.clear();
            let [version, git_tag, git_commit, build_date] = peer.version.clone();
            z.insight.subscriptions.push(KdsSubscription {
                id: id.clone(),
                global_instance_id: self.instance.clone(),
                connect_time: Some(now.clone()),
                status: KdsSubscriptionStatus {
                    last_update_time: Some(now.clone()),
                    ..KdsSubscriptionStatus::default()
                },
                version: Some(ZoneVersion {
                    kuma_cp: Some(KumaCpVersion {
                        version,
                        git_tag,
                        git_commit,
                        build_date,
                        kuma_cp_global_compatible: peer.line() != ReleaseLine::V2,
                    }),
                }),
                config: peer.config.clone(),
                auth_token_provided: token,
                zone_instance_id: peer.instance.clone(),
                ..KdsSubscription::default()
            });
            let excess = z.insight.subscriptions.len().saturating_sub(MAX_SUBSCRIPTIONS);
            z.insight.subscriptions.drain(..excess);
        });
        id
    }

    pub(super) fn closed(&self, zone: &ZoneName, id: &str) {
        let now = Timestamp::now().rfc3339();
        self.change(zone, true, |z| {
            z.open &= z.subscription.as_deref() != Some(id);
            if let Some(subscription) = z
                .insight
                .subscriptions
                .iter_mut()
                .find(|s| s.id == id && s.disconnect_time.is_none())
            {
                subscription.disconnect_time = Some(now);
            }
        });
    }

    pub(super) fn count(&self, zone: &ZoneName, kind: Kind, what: Count) {
        self.change(zone, what == Count::Rejected, |z| {
            z.total[what as usize] += 1;
            z.by_kind.entry(kind).or_default()[what as usize] += 1;
        });
    }

    pub(super) fn stream(&self, zone: &ZoneName, which: Stream) {
        self.change(zone, false, |z| self.set_stream(z, which));
    }

    fn set_stream(&self, z: &mut Zone, which: Stream) {
        let stream = Some(KdsStream {
            global_instance_id: self.instance.clone(),
            connect_time: Some(Timestamp::now().rfc3339()),
        });
        let streams = z.insight.kds_streams.get_or_insert_with(KdsStreams::default);
        match which {
            Stream::GlobalToZone => streams.global_to_zone = stream,
            Stream::ZoneToGlobal => streams.zone_to_global = stream,
            Stream::ConfigDump => streams.config_dump = stream,
            Stream::Stats => streams.stats = stream,
            Stream::Clusters => streams.clusters = stream,
        }
    }

    /// Records the revisions up to which changes were sent to the zone and stored by it.
    pub(super) fn progressed(&self, zone: &ZoneName, progress: KdsZoneProgress) {
        let Some(history) = progress.stored.or(progress.sent).map(|at| at.history) else {
            return;
        };
        let text = |at: Option<GlobalRevision>| at.filter(|at| at.history == history).map(|at| at.revision.to_string());
        let shown = (history.to_string(), text(progress.sent), text(progress.stored));
        self.change(zone, false, |z| {
            // A stock zone never reports what it has stored, so nothing is shown for it.
            if let Some(progress) = &mut z.insight.ursa_progress {
                (progress.history, progress.sent, progress.stored) = shown;
            }
        });
    }

    /// Records the resources that the zone refuses now.
    pub(super) fn refusing(&self, zone: &ZoneName, refused: Vec<RefusedResource>, has_more: bool) {
        self.change(zone, false, |z| {
            if let Some(progress) = &mut z.insight.ursa_progress {
                (progress.refused, progress.refuses_more) = (refused, has_more);
            }
        });
    }

    /// Records a health check. Ursa's zones send them often, so the displayed time is updated only every [`HEALTH`].
    pub(super) fn health(&self, zone: &ZoneName) {
        let is_recent = |known: &Mutex<Zone>| known.lock().health.is_some_and(|fresh| !fresh.has_passed());
        if self.zones.read().get(zone).is_some_and(is_recent) {
            return;
        }
        let time = Some(Timestamp::now().rfc3339());
        self.change(zone, false, |z| {
            z.health = Some(Deadline::after(HEALTH));
            z.insight.health_check = Some(ZoneHealthCheck { time });
        });
    }

    /// Records the round trip that a zone reports. To save writes, it ignores a change of up to 25 % plus 10 ms.
    pub(super) fn round_trip(&self, zone: &ZoneName, millis: u32) {
        let is_near = |shown: u32| shown.abs_diff(millis) <= 10 + shown / 4;
        let is_shown = |known: &Mutex<Zone>| known.lock().insight.ursa_round_trip_ms.is_some_and(is_near);
        if !self.zones.read().get(zone).is_some_and(is_shown) {
            self.change(zone, false, |z| z.insight.ursa_round_trip_ms = Some(millis));
        }
    }

    fn change(&self, zone: &ZoneName, at_once: bool, change: impl FnOnce(&mut Zone)) {
        if !at_once && let Some(mut entry) = self.zones.read().get(zone).map(Mutex::lock).filter(|entry| entry.open) {
            change(&mut entry);
            return self.write_later(&mut entry);
        }
        let _writing = self.writing.lock();
        let mut zones = self.zones.write();
        let entry = zones.entry(zone.clone()).or_default().get_mut();
        // Reload the insight from the observed tier. The zone is not connected here, and another node may have updated its insight.
        if !entry.open && !entry.dirty {
            entry.insight = self.stored(zone);
        }
        change(entry);
        if at_once {
            let now = Timestamp::now();
            self.observed.apply(now, entry.observation(zone, now));
        } else {
            self.write_later(entry);
        }
    }

    fn write_later(&self, zone: &mut Zone) {
        if !std::mem::replace(&mut zone.dirty, true) {
            self.dirty.notify_one();
        }
    }

    /// Returns the instance id of the zone's process, if the zone has an open subscription on any node.
    pub(super) fn process(&self, zone: &ZoneName) -> Option<String> {
        let if_open = |z: &Zone| z.open.then(|| z.insight.clone());
        let here = self.zones.read().get(zone).and_then(|z| if_open(&z.lock()));
        let insight = here.unwrap_or_else(|| self.stored(zone));
        let open = insight.subscriptions.into_iter().rev().find(|s| s.disconnect_time.is_none())?;
        Some(open.zone_instance_id).filter(|id| !id.is_empty())
    }

    /// Reads the insight that another node, or an earlier process of this node, wrote.
    fn stored(&self, zone: &ZoneName) -> ZoneInsight {
        let key = ResourceKey::new(Kind::ZoneInsight, "", zone.as_str()).ok();
        let view = self.observed.view();
        let stored = key.and_then(|key| view.get(&key).cloned());
        stored.and_then(|stored| stored.spec().ok()).unwrap_or_default()
    }

    /// Writes one batch of changed insights, starting after the zone `after`. Returns the last zone written, or `None` if there was nothing
    /// to write.
    fn flush_some(&self, after: Option<ZoneName>) -> Option<ZoneName> {
        let _writing = self.writing.lock();
        let (now, zones) = (Timestamp::now(), self.zones.read());
        let later = zones.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let (mut last, mut batch) = (None, Vec::new());
        for (name, zone) in later.filter(|(_, zone)| zone.lock().dirty).take(WRITE_BATCH) {
            batch.extend(zone.lock().observation(name, now));
            last = Some(name.clone());
        }
        self.observed.apply(now, batch);
        last
    }

    async fn flush(&self) {
        let mut after = self.flush_some(None);
        while after.is_some() {
            tokio::task::yield_now().await;
            after = self.flush_some(after);
        }
    }

    /// Writes counters until cancelled.
    pub(super) async fn run(&self, cancel: CancellationToken) {
        loop {
            tokio::select! {
                biased;
                () = cancel.cancelled() => break,
                () = self.dirty.notified() => {}
            }
            let zones = u32::try_from(self.zones.read().len()).unwrap_or(u32::MAX);
            let window = Deadline::after(COALESCE.max(COALESCE_EACH.saturating_mul(zones)));
            tokio::select! {
                biased;
                () = cancel.cancelled() => break,
                () = window.passed() => self.flush().await,
            }
        }
        self.flush().await;
    }
}

impl Zone {
    fn observation(&mut self, name: &ZoneName, now: Timestamp) -> Option<ObservedStateChange> {
        self.dirty = false;
        let stats = |c: &[u64; 3]| {
            let text = |n: u64| if n == 0 { String::new() } else { n.to_string() };
            KdsStats {
                responses_sent: text(c[0]),
                responses_acknowledged: text(c[1]),
                responses_rejected: text(c[2]),
            }
        };
        let ours = |s: &&mut KdsSubscription| self.subscription.as_deref() == Some(s.id.as_str());
        if let Some(open) = self.insight.subscriptions.iter_mut().find(ours) {
            open.status.last_update_time = Some(now.rfc3339());
            open.status.total = stats(&self.total);
            open.status.stat = self
                .by_kind
                .iter()
                .map(|(kind, counts)| (kind.name().to_owned(), stats(counts)))
                .collect();
        }
        Some(ObservedStateChange::Put {
            key: ResourceKey::new(Kind::ZoneInsight, "", name.as_str()).ok()?,
            labels: Labels::new(),
            spec: CompactJson::of(&self.insight).ok()?,
            status: None,
            owner: ResourceKey::new(Kind::Zone, "", name.as_str()).ok(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(features: KdsPeerFeatures) -> KdsPeerInfo {
        KdsPeerInfo {
            features,
            instance: "zone-process".into(),
            ..KdsPeerInfo::default()
        }
    }

    fn shown(insights: &Insights, zone: &ZoneName) -> ZoneInsight {
        insights.flush_some(None);
        insights.stored(zone)
    }

    #[test]
    fn insight_keeps_concurrent_writes_of_another_node() {
        let observed = ObservedStateStore::default();
        let (a, b) = (
            Insights::new(observed.clone(), "a".into()),
            Insights::new(observed.clone(), "b".into()),
        );
        let zone: ZoneName = "east".parse().unwrap();
        for node in [&a, &b, &a, &b] {
            // The two streams may open in any order, and a health check may come before both.
            node.health(&zone);
            node.stream(&zone, Stream::ZoneToGlobal);
            let id = node.opened(&zone, &peer(KdsPeerFeatures::PROGRESS), false);
            node.count(&zone, Kind::Mesh, Count::Sent);
            node.closed(&zone, &id);
        }
        let insight = shown(&b, &zone);
        let nodes: Vec<_> = insight.subscriptions.iter().map(|s| s.global_instance_id.as_str()).collect();
        assert_eq!(nodes, ["a", "b", "a", "b"]);
        assert!(insight.subscriptions.iter().all(|s| s.status.total.responses_sent == "1"));
    }

    #[tokio::test]
    async fn counters_of_all_zones_are_written() {
        let insights = Insights::new(ObservedStateStore::default(), "a".into());
        let zones: Vec<ZoneName> = (0..=2 * WRITE_BATCH).map(|n| format!("zone-{n}").parse().unwrap()).collect();
        for zone in &zones {
            insights.opened(zone, &peer(KdsPeerFeatures::PROGRESS), false);
            insights.count(zone, Kind::Mesh, Count::Sent);
        }
        let sent = |zone| insights.stored(zone).subscriptions[0].status.total.responses_sent.clone();
        assert!(
            zones.iter().all(|zone| sent(zone).is_empty()),
            "a zone that connects writes only its own"
        );
        insights.flush().await;
        assert!(zones.iter().all(|zone| sent(zone) == "1"));
    }

    #[test]
    fn stream_counters_advance_while_insights_are_written() {
        let insights = Insights::new(ObservedStateStore::default(), "a".into());
        let zone: ZoneName = "east".parse().unwrap();
        insights.opened(&zone, &peer(KdsPeerFeatures::PROGRESS), false);
        let (counted, has_counted) = std::sync::mpsc::channel();
        std::thread::scope(|scope| {
            let _as_flush_some = (insights.writing.lock(), insights.zones.read());
            scope.spawn(|| {
                insights.count(&zone, Kind::Mesh, Count::Sent);
                counted.send(())
            });
            has_counted.recv_timeout(Duration::from_secs(30)).expect("the stream waits");
        });
        assert_eq!(shown(&insights, &zone).subscriptions[0].status.total.responses_sent, "1");
    }

    #[test]
    fn insight_has_progress_only_if_the_zone_negotiated_it() {
        let insights = Insights::new(ObservedStateStore::default(), "a".into());
        let at = GlobalRevision {
            revision: 7,
            ..GlobalRevision::default()
        };
        let progress = KdsZoneProgress {
            sent: Some(at),
            stored: None,
        };
        let (ours, stock): (ZoneName, ZoneName) = ("ours".parse().unwrap(), "stock".parse().unwrap());
        insights.opened(&ours, &peer(KdsPeerFeatures::PROGRESS), false);
        insights.opened(&stock, &peer(KdsPeerFeatures::default()), false);
        assert_eq!(shown(&insights, &ours).ursa_progress, Some(ZoneSyncProgress::default()));
        for zone in [&ours, &stock] {
            insights.progressed(zone, progress);
        }
        let sent = shown(&insights, &ours).ursa_progress.and_then(|p| p.sent);
        assert_eq!(sent.as_deref(), Some("7"));
        assert_eq!(shown(&insights, &stock).ursa_progress, None);
    }
}
