//! Records the DataplaneInsights of this zone's proxies in memory (the observed tier). Connects, disconnects, rejections and certificates
//! are written immediately. Counters change with every xDS response, so they are written for only a few proxies each second.

use std::{
    collections::{BTreeMap, HashMap, HashSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use ursa_model::{
    CompactJson, Kind, Labels, ResourceKey, Timestamp, ZoneName,
    kind::dataplane_insight::{ConfigLag, DataplaneInsight, DpVersion, MtlsInsight, XdsStats, XdsSubscription},
    labels::{ENV, K8S_NAMESPACE, WritingControlPlane, computed},
};
use ursa_runtime::heartbeat;
use ursa_state::{ObservedStateStore, StoreView, observed::ObservedStateChange};
use ursa_zone_world::proxy::{IssuedSvid, ProxyId};
use ursa_zone_xds::snapshot::XdsType;

/// Interval at which changed xDS counters are written to the DataplaneInsights. The delay is harmless, because nothing waits for these
/// counters.
const FLUSH: Duration = Duration::from_secs(1);
/// Number of flushes in which the counters of all proxies are written, oldest change first. A write and its way to the global control plane
/// cost a third of what a proxy's new configuration costs. So changes that follow each other within a minute share that cost.
const FLUSHES_FOR_ALL: usize = 60;
/// Number of DataplaneInsights that are written before the lock is released, and the least number in one flush. It is small because xDS
/// streams need the same lock to update their counters.
const TOGETHER: usize = 25;
/// Maximum number of subscriptions (records of xDS streams) in one proxy's DataplaneInsight. Kuma has the same limit.
const MAX_SUBSCRIPTIONS: usize = 2;

/// Counters of one stream.
#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    sent: u64,
    acked: u64,
    nacked: u64,
}

#[derive(Debug, Default)]
struct Entry {
    /// The insight without its metadata.
    insight: DataplaneInsight,
    /// Envoy's node metadata. It is kept as JSON text, which takes a third of the memory of parsed JSON.
    metadata: Option<Box<RawValue>>,
    /// The last known display name and labels of the insight's Dataplane.
    named: Option<(String, Labels)>,
    counts: BTreeMap<XdsType, Counts>,
    /// Whether the insight has changed since it was written.
    dirty: bool,
}

/// The spec of an insight.
#[derive(Serialize)]
struct Spec<'a> {
    #[serde(flatten)]
    insight: &'a DataplaneInsight,
    #[serde(skip_serializing_if = "Option::is_none")]
    metadata: Option<&'a RawValue>,
}

#[derive(Debug, Default)]
struct Inner {
    entries: HashMap<ProxyId, Entry>,
    /// The queue of proxies whose xDS counters have changed, oldest change first. It may include proxies whose insights have been written
    /// since.
    waiting: VecDeque<ProxyId>,
    /// The proxies whose stream ended.
    left: HashSet<ProxyId>,
}

/// Records the insights of this zone's proxies. Clones share the state.
#[derive(Clone)]
pub struct InsightRecorder {
    inner: Arc<Mutex<Inner>>,
    observed: ObservedStateStore,
    zone: ZoneName,
    instance: Arc<str>,
    /// The store's views, from which an insight copies the display name and labels of its Dataplane.
    views: watch::Receiver<StoreView>,
}

/// An event on an xDS stream that the proxy's DataplaneInsight counts.
#[derive(Clone, Copy, Debug)]
pub enum XdsStreamEvent {
    Sent,
    Acked,
    Nacked,
}

impl InsightRecorder {
    pub fn new(zone: ZoneName, instance: &str, observed: ObservedStateStore, views: watch::Receiver<StoreView>) -> Self {
        Self {
            inner: Arc::default(),
            observed,
            zone,
            instance: instance.into(),
            views,
        }
    }

    /// Returns the ID by which DataplaneInsights name this control plane process.
    pub fn instance(&self) -> &str {
        &self.instance
    }

    /// Records that a proxy opened a stream.
    pub fn connected(&self, proxy: &ProxyId, subscription: &str, version: Option<DpVersion>, metadata: &serde_json::Value) {
        self.write(proxy, |entry, now| {
            for open in entry.insight.subscriptions.iter_mut().filter(|s| s.disconnect_time.is_none()) {
                open.disconnect_time = Some(now.rfc3339());
            }
            entry.counts.clear();
            entry.insight.behind = None;
            entry.metadata = to_raw_value(metadata).ok();
            entry.insight.subscriptions.push(XdsSubscription {
                id: subscription.to_owned(),
                control_plane_instance_id: self.instance.as_ref().to_owned(),
                connect_time: Some(now.rfc3339()),
                version,
                ..XdsSubscription::default()
            });
            let excess = entry.insight.subscriptions.len().saturating_sub(MAX_SUBSCRIPTIONS);
            entry.insight.subscriptions.drain(..excess);
            entry.insight.subscriptions.shrink_to_fit();
        });
    }

    /// Records that a proxy's stream ended.
    pub fn disconnected(&self, proxy: &ProxyId, subscription: &str) {
        self.write(proxy, |entry, now| {
            for s in entry.insight.subscriptions.iter_mut().filter(|s| s.id == subscription) {
                s.disconnect_time = Some(now.rfc3339());
            }
            if !entry.insight.is_online() {
                entry.insight.behind = None;
            }
        });
        self.inner.lock().left.insert(proxy.clone());
    }

    /// Records the certificate that a proxy got.
    pub fn certificate(&self, proxy: &ProxyId, svid: &IssuedSvid, trusts: Vec<String>) {
        let seconds = |s: i64| Timestamp(u64::try_from(s).unwrap_or(0).saturating_mul(1_000)).rfc3339();
        self.write(proxy, |entry, now| {
            let regenerations = entry
                .insight
                .mtls
                .as_ref()
                .map_or(0, |m| m.certificate_regenerations)
                .saturating_add(1);
            entry.insight.mtls = Some(MtlsInsight {
                certificate_expiration_time: Some(seconds(svid.not_after)),
                last_certificate_regeneration: Some(now.rfc3339()),
                certificate_regenerations: regenerations,
                issued_backend: svid.secret_name.clone(),
                supported_backends: trusts,
                omits_workload: svid.omits_workload,
            });
        });
    }

    /// Records that a proxy is behind, or with `None` that it has caught up.
    pub fn behind(&self, proxy: &ProxyId, behind: Option<ConfigLag>) {
        self.write(proxy, |entry, _| entry.insight.behind = behind);
    }

    /// Records the CAs that a proxy trusts.
    pub fn trusts(&self, proxy: &ProxyId, trusts: Vec<String>) {
        self.write(proxy, |entry, _| {
            if let Some(mtls) = &mut entry.insight.mtls {
                mtls.supported_backends = trusts;
            }
        });
    }

    pub fn count(&self, proxy: &ProxyId, kind: XdsType, event: XdsStreamEvent) {
        if matches!(event, XdsStreamEvent::Nacked) {
            return self.write(proxy, |entry, _| entry.counts.entry(kind).or_default().nacked += 1);
        }
        let mut inner = self.inner.lock();
        let Some(entry) = inner.entries.get_mut(proxy) else { return };
        let counts = entry.counts.entry(kind).or_default();
        match event {
            XdsStreamEvent::Sent => counts.sent += 1,
            _ => counts.acked += 1,
        }
        if !std::mem::replace(&mut entry.dirty, true) {
            inner.waiting.push_back(proxy.clone());
        }
    }

    /// Changes the insight of a proxy, and writes it at once.
    fn write(&self, proxy: &ProxyId, change: impl FnOnce(&mut Entry, Timestamp)) {
        // Write while holding the lock, here and in `flush_some`. Otherwise an older state could
        // overwrite a newer one, and a disconnected proxy would show as online.
        let mut inner = self.inner.lock();
        let (entry, now) = (inner.entries.entry(proxy.clone()).or_default(), Timestamp::now());
        change(entry, now);
        self.observed.apply(now, self.observation(entry, proxy));
    }

    /// Writes the DataplaneInsights of the proxies whose changed counters have waited longest. Returns whether more proxies are waiting.
    fn flush_some(&self) -> bool {
        let mut inner = self.inner.lock();
        let mut batch = Vec::new();
        while batch.len() < TOGETHER
            && let Some(proxy) = inner.waiting.pop_front()
        {
            let entry = inner.entries.get_mut(&proxy).filter(|entry| entry.dirty);
            batch.extend(entry.and_then(|entry| self.observation(entry, &proxy)));
        }
        self.observed.apply(Timestamp::now(), batch);
        !inner.waiting.is_empty()
    }

    fn observation(&self, entry: &mut Entry, proxy: &ProxyId) -> Option<ObservedStateChange> {
        entry.dirty = false;
        if let Some(open) = entry.insight.subscriptions.last_mut() {
            let stats = |c: Counts| XdsStats {
                responses_sent: c.sent.to_string(),
                responses_acknowledged: c.acked.to_string(),
                responses_rejected: c.nacked.to_string(),
            };
            let of = |kind| entry.counts.get(&kind).copied().unwrap_or_default();
            let total = entry.counts.values().fold(Counts::default(), |a, b| Counts {
                sent: a.sent + b.sent,
                acked: a.acked + b.acked,
                nacked: a.nacked + b.nacked,
            });
            open.status.last_update_time = Some(Timestamp::now().rfc3339());
            open.status.total = stats(total);
            open.status.cds = stats(of(XdsType::Cluster));
            open.status.eds = stats(of(XdsType::Endpoint));
            open.status.lds = stats(of(XdsType::Listener));
            open.status.rds = stats(of(XdsType::Route));
        }
        let key = ResourceKey::new(Kind::DataplaneInsight, &proxy.mesh, &proxy.name).ok()?;
        let owner = ResourceKey::new(Kind::Dataplane, &proxy.mesh, &proxy.name).ok();
        // The insight needs the same display name as its Dataplane, for example `web-1` for the Pod `web-1.shop`. The global control plane
        // builds a resource's name from its display name and namespace (`shared/sync/src/mapping`), and looks up an insight by the name of
        // its Dataplane.
        if let Some(dataplane) = owner.as_ref().and_then(|owner| self.views.borrow().get(owner).cloned()) {
            let labels = [K8S_NAMESPACE, ENV].into_iter();
            let labels = labels.filter_map(|label| Some((label.to_owned(), dataplane.label(label)?.to_owned())));
            entry.named = Some((dataplane.display_name().to_owned(), labels.collect()));
        }
        let (name, given) = entry.named.clone().unwrap_or_else(|| (proxy.name.to_string(), Labels::new()));
        let labels = computed(
            WritingControlPlane::Zone(self.zone.as_str()),
            Kind::DataplaneInsight,
            &proxy.mesh,
            &name,
            given,
            None,
        );
        let spec = Spec {
            insight: &entry.insight,
            metadata: entry.metadata.as_deref(),
        };
        Some(ObservedStateChange::Put {
            key,
            labels,
            spec: CompactJson::of(&spec).ok()?,
            status: None,
            owner,
        })
    }

    /// Forgets proxies that have neither a Dataplane nor a stream.
    fn forget_gone(&self, view: &StoreView) {
        let mut gone = Vec::new();
        let mut inner = self.inner.lock();
        let Inner { entries, left, .. } = &mut *inner;
        left.retain(|proxy| {
            if entries.get(proxy).is_none_or(|entry| entry.insight.is_online()) {
                return false;
            }
            let stays = ResourceKey::new(Kind::Dataplane, &proxy.mesh, &proxy.name).is_ok_and(|key| view.get(&key).is_some());
            if !stays {
                entries.remove(proxy);
                gone.extend(ResourceKey::new(Kind::DataplaneInsight, &proxy.mesh, &proxy.name).map(ObservedStateChange::Delete));
            }
            stays
        });
        self.observed.apply(Timestamp::now(), gone);
    }

    /// Writes counters until cancelled.
    pub async fn run(self, views: watch::Receiver<StoreView>, cancel: CancellationToken) {
        let mut ticker = heartbeat::every(FLUSH, &cancel);
        while ticker.tick().await {
            let batches = self.inner.lock().entries.len().div_ceil(FLUSHES_FOR_ALL * TOGETHER);
            for _ in (0..batches).take_while(|_| self.flush_some()) {
                tokio::task::yield_now().await;
            }
            let view = views.borrow().clone();
            self.forget_gone(&view);
        }
        while self.flush_some() {}
    }
}

#[cfg(test)]
mod tests {
    use ursa_state::{StoreState, observed::subscriptions};

    use super::*;

    #[test]
    fn counters_are_flushed_in_batches_and_rejections_at_once() {
        let (observed, view) = (ObservedStateStore::default(), StoreState::default().view().clone());
        let insights = InsightRecorder::new("east".parse().unwrap(), "test", observed.clone(), watch::channel(view.clone()).1);
        let proxies: Vec<ProxyId> = (0..=TOGETHER).map(|n| ProxyId::new("default", &format!("web-{n}"))).collect();
        for proxy in &proxies {
            insights.connected(proxy, "1", None, &serde_json::json!({"workdir": "/tmp"}));
            insights.count(proxy, XdsType::Cluster, XdsStreamEvent::Sent);
        }
        let stored = |proxy: &ProxyId| {
            let key = ResourceKey::new(Kind::DataplaneInsight, &proxy.mesh, &proxy.name).unwrap();
            observed.view().get(&key).cloned()
        };
        let has_counted = |proxy: &&ProxyId| stored(proxy).unwrap().spec["subscriptions"][0]["status"]["cds"]["responsesSent"] == "1";
        assert!(insights.flush_some());
        assert_eq!(proxies.iter().take_while(has_counted).count(), TOGETHER);
        assert!(!insights.flush_some());
        assert_eq!(proxies.iter().take_while(has_counted).count(), proxies.len());

        insights.count(&proxies[0], XdsType::Cluster, XdsStreamEvent::Nacked);
        let refusing = stored(&proxies[0]).unwrap();
        assert_eq!(subscriptions(&refusing)[0].rejected(), Some("1"));
        assert_eq!(refusing.spec["metadata"]["workdir"], "/tmp");

        // Neither proxy has a Dataplane. Only the disconnected proxy is forgotten.
        insights.disconnected(&proxies[0], "1");
        insights.forget_gone(&view);
        assert!(stored(&proxies[0]).is_none() && stored(&proxies[1]).is_some());
    }
}
