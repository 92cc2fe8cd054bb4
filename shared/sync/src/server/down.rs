//! One GlobalToZoneSync stream: sends what the zone may see, as it changes. Also updates the ZoneInsight, metrics and latency stages.

use std::sync::Arc;

use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};
use tracing::{Instrument, info, info_span, warn};
use ursa_model::{
    Kind, ResourceKey,
    kind::{
        zone::Zone,
        zone_insight::{RefusedResource, ZoneInsight},
    },
    labels,
};
use ursa_proto::discovery::{DeltaDiscoveryRequest, DeltaDiscoveryResponse};
use ursa_runtime::stages::SENT;
use ursa_state::{PutOp, WriteOp, WritePrecondition};

use super::{
    Inner,
    caller::Caller,
    gate::{Admission, Closing},
    insight::Count,
};
use crate::{
    claims::KdsStreamClaimGuard,
    digest,
    distribution::KdsSnapshot,
    driver::{self, End, Wire},
    mapping::{KdsPeerClass, SyncRecipient},
    metrics::SyncMetrics,
    peer::{KdsPeerFeatures, KdsPeerInfo, ReleaseLine},
    sender::{CHUNK_BYTES, KdsSender, KdsSenderConfig, KdsSenderReport, STOCK_BYTES},
    storing,
};

/// The label of a Zone, and its value, that confirms that a zone of Kuma 2 does not need the field `mtls` of its Meshes.
const WITHOUT_MTLS: (&str, &str) = ("ursa.io/mesh-mtls", "not-needed");

pub(super) async fn run(
    inner: Arc<Inner>,
    caller: Caller,
    claim: KdsStreamClaimGuard,
    mut admission: Admission,
    inbound: Streaming<DeltaDiscoveryRequest>,
    tx: mpsc::Sender<Result<DeltaDiscoveryResponse, Status>>,
    cancel: CancellationToken,
) {
    let span = info_span!("kds-global-to-zone", zone = %caller.zone);
    async {
        // Reserves a slot in the queue for the final status.
        let room = tx.try_reserve();
        let status = tokio::select! {
            biased;
            () = cancel.cancelled() => Closing::Draining.status(),
            closing = admission.ended() => closing.status(),
            () = claim.lost.cancelled() => Status::cancelled(storing::TAKEN_OVER),
            status = serve(&inner, &caller, inbound, tx.clone()) => status,
        };
        drop(room);
        finish(&tx, status).await;
    }
    .instrument(span)
    .await;
}

/// Sends the stream's final status to the peer. The status is dropped if the send queue is full or closed.
pub(super) async fn finish<T>(tx: &mpsc::Sender<Result<T, Status>>, status: Status) {
    info!(code = ?status.code(), error = status.message(), "closing the zone's sync stream");
    // A peer that no longer reads is disconnected without a status.
    let _ = tx.try_send(Err(status));
}

async fn serve(
    inner: &Arc<Inner>,
    caller: &Caller,
    mut inbound: Streaming<DeltaDiscoveryRequest>,
    tx: mpsc::Sender<Result<DeltaDiscoveryResponse, Status>>,
) -> Status {
    if let Err(status) = storing::barrier(inner.parts.sink.as_ref(), &inner.parts.tasks.cancel_token()).await {
        return status;
    }
    if let Err(status) = ensure_zone(inner, caller).await {
        return status;
    }
    let first = match inbound.message().await {
        Ok(Some(first)) => first,
        Ok(None) => return End::PeerClosed.status(),
        Err(status) => return status,
    };
    let peer = KdsPeerInfo::of(first.node.as_ref());
    if peer.line() == ReleaseLine::V2 && !may_lose_mtls(inner, caller.zone.as_str()) {
        let (zone, (label, value)) = (&caller.zone, WITHOUT_MTLS);
        let why = format!(
            "zone {zone} runs Kuma 2, and Ursa's Meshes would switch its `mtls` off. If its proxies do not depend on that field, \
             add the label `{label}: {value}` with `ursactl edit zone {zone}`. Otherwise move the zone with `ursactl migrate`"
        );
        warn!(error = why, "cannot send resources to the zone");
        return Status::failed_precondition(why);
    }
    let class = KdsPeerClass::ToZones {
        hash_suffix: peer.features.contains(KdsPeerFeatures::HASH_SUFFIX),
        line: peer.line(),
    };
    let mut sender = KdsSender::new(KdsSenderConfig {
        identifier: "global".to_owned(),
        recipient: SyncRecipient {
            zone: Some(caller.zone.as_str().into()),
            features: peer.features,
        },
        kinds: class.kinds().collect(),
        announce_idle: true,
        chunk_bytes: CHUNK_BYTES,
        stock_bytes: STOCK_BYTES,
    });
    let contents = inner.hub.subscribe(&class);
    let resumed = peer
        .features
        .contains(KdsPeerFeatures::PROGRESS)
        .then(|| held(inner, caller, &class, sender.recipient()))
        .flatten();
    let from = resumed.as_ref().map(|d| d.at().revision);
    if let Some(held) = resumed {
        sender.resume(held);
    }
    let connected = Connected::new(inner, caller, &peer);
    info!(version = peer.version[0], instance = peer.instance, line = ?peer.line(), progress = peer.features.contains(KdsPeerFeatures::PROGRESS), from, "the zone is connected");
    let observe = |report: KdsSenderReport| connected.observe(report);
    let wire = Wire { outbound: tx, wrap: Ok };
    driver::run_sender(sender, vec![first], inbound, contents, wire, observe, || inner.slowdown())
        .await
        .status()
}

/// Whether a zone of Kuma 2 may get Meshes without `mtls`: its Zone says so, or it got them at its last connection. Otherwise the whole
/// stream is refused, because the zone would delete a Mesh that is left out.
fn may_lose_mtls(inner: &Inner, zone: &str) -> bool {
    let catalog = inner.parts.source.peek();
    let get = |kind| catalog.get(&ResourceKey::new(kind, "", zone).ok()?).cloned();
    let insight = get(Kind::ZoneInsight).and_then(|insight| insight.spec::<ZoneInsight>().ok());
    let last = insight.and_then(|mut insight| insight.subscriptions.pop()?.version?.kuma_cp);
    let (label, value) = WITHOUT_MTLS;
    last.is_some_and(|last| last.version.trim_start_matches('v').starts_with("2."))
        || get(Kind::Zone).is_some_and(|zone| zone.label(label) == Some(value))
}

/// Returns the content from which the zone can resume. Returns `None` unless the zone's digest matches the content at its revision.
fn held(inner: &Inner, caller: &Caller, class: &KdsPeerClass, recipient: &SyncRecipient) -> Option<KdsSnapshot> {
    let (at, claimed) = caller.resume?;
    let covered: Vec<Kind> = class.kinds().filter(|k| digest::is_covered(*k)).collect();
    inner.hub.at(class, at)?.seen_by(recipient).held_by(&covered, recipient, claimed)
}

/// Creates the Zone resource when a zone connects for the first time. Another stream may create it concurrently.
pub(super) async fn ensure_zone(inner: &Inner, caller: &Caller) -> Result<(), Status> {
    let Ok(key) = ResourceKey::new(Kind::Zone, "", caller.zone.as_str()) else {
        return Err(Status::internal("zone name"));
    };
    if inner.parts.source.peek().get(&key).is_some() {
        return Ok(());
    }
    let labels = labels::computed(
        labels::WritingControlPlane::Global,
        Kind::Zone,
        "",
        key.name(),
        labels::Labels::new(),
        None,
    );
    let spec = serde_json::to_value(Zone { enabled: Some(true) }).map_err(|err| Status::internal(err.to_string()))?;
    let op = WriteOp::Put(PutOp {
        key,
        labels,
        spec,
        status: None,
        owner: None,
        expect: WritePrecondition::Absent,
    });
    info!("first connection of this zone: creating its Zone resource");
    let cancel = inner.parts.tasks.cancel_token();
    let set = storing::changeset(vec![op], "");
    storing::propose(inner.parts.sink.as_ref(), &set, &cancel, None)
        .await
        .map_err(|err| storing::status(&err))?;
    Ok(())
}

/// A guard for this stream's subscription in the ZoneInsight. It closes the subscription when the stream ends for any reason.
struct Connected<'a> {
    inner: &'a Inner,
    caller: &'a Caller,
    subscription: String,
}

impl<'a> Connected<'a> {
    fn new(inner: &'a Inner, caller: &'a Caller, peer: &KdsPeerInfo) -> Self {
        let subscription = inner.insights.opened(&caller.zone, peer, caller.token.is_some());
        inner.parts.metrics.announce(caller.zone.as_str());
        inner
            .parts
            .metrics
            .active
            .get_or_create(&SyncMetrics::zone(caller.zone.as_str()))
            .inc();
        Self {
            inner,
            caller,
            subscription,
        }
    }

    fn observe(&self, report: KdsSenderReport) {
        let zone = &self.caller.zone;
        let metrics = &self.inner.parts.metrics;
        match report {
            KdsSenderReport::Sent { kind, resources } => {
                metrics
                    .resources_sent
                    .get_or_create(&SyncMetrics::kind(zone.as_str(), kind))
                    .inc_by(resources as u64);
                self.inner.insights.count(zone, kind, Count::Sent);
            }
            KdsSenderReport::Acked { kind } => self.inner.insights.count(zone, kind, Count::Acknowledged),
            KdsSenderReport::Nacked { kind, names, text } => {
                warn!(type_url = %kind, resources = ?names, error = text, "the zone refused resources");
                metrics.nacks.get_or_create(&SyncMetrics::kind(zone.as_str(), kind)).inc();
                self.inner.insights.count(zone, kind, Count::Rejected);
            }
            KdsSenderReport::Refusing { resources, has_more } => {
                let catalog = self.inner.parts.source.peek();
                let refused = resources.iter().map(|key| RefusedResource {
                    kind: key.kind().name().to_owned(),
                    mesh: key.mesh().to_owned(),
                    // Everybody may read a ZoneInsight.
                    name: if key.kind().descriptor().admin_only { "" } else { key.name() }.to_owned(),
                    revision: catalog.get(key).map(|stored| stored.mod_revision.to_string()).unwrap_or_default(),
                });
                self.inner.insights.refusing(zone, refused.collect(), has_more);
            }
            KdsSenderReport::SentUpTo(at) => {
                self.inner
                    .parts
                    .stages
                    .record(SENT, &at.history.to_string(), at.revision, zone.as_str());
                self.inner.update_progress(zone, |p| p.sent = Some(at));
            }
            KdsSenderReport::StoredUpTo(at) => self.inner.update_progress(zone, |p| p.stored = Some(at)),
            KdsSenderReport::AskedAgain { kind } => {
                warn!(type_url = %kind, "the zone's copy of this type differs: sending a full sync");
                metrics.differences.get_or_create(&SyncMetrics::kind(zone.as_str(), kind)).inc();
            }
            KdsSenderReport::Unknown { type_url } => tracing::debug!(type_url, "asked for a type that is not synced here"),
            KdsSenderReport::TooLarge { kind, bytes } => {
                tracing::error!(type_url = %kind, bytes, limit = STOCK_BYTES, "cannot sync this type to the zone: the initial response exceeds Kuma's message limit");
                metrics.too_large.get_or_create(&SyncMetrics::kind(zone.as_str(), kind)).inc();
            }
        }
    }
}

impl Drop for Connected<'_> {
    fn drop(&mut self) {
        self.inner.insights.closed(&self.caller.zone, &self.subscription);
        self.inner
            .parts
            .metrics
            .active
            .get_or_create(&SyncMetrics::zone(self.caller.zone.as_str()))
            .dec();
    }
}
