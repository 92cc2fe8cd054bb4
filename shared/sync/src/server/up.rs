//! One ZoneToGlobalSync stream, which stores the resources that a zone created.
//!
//! The zone's durable resources become changesets, and the others become observations. Each response gets an ACK or a NACK. A stream starts
//! reading only after the zone's previous stream has finished storing.

use std::{sync::Arc, time::Duration};

use futures::future::{BoxFuture, join_all};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};
use tracing::{Instrument, info_span, warn};
use ursa_model::{Kind, Resource, ResourceKey, Timestamp, ZoneName, kind as kinds};
use ursa_proto::discovery::{DeltaDiscoveryRequest, DeltaDiscoveryResponse};
use ursa_runtime::lease::within;
use ursa_state::{GlobalRevision, HistoryId, PutOp, ResourceCatalog, WriteOp, WriteOpResult, WritePrecondition, events};

use super::{
    Inner,
    caller::Caller,
    down,
    gate::{Admission, Closing},
    insight::Stream,
};
use crate::{
    claims, deletions,
    driver::{self, Applier, Outcome, Wire},
    metrics::SyncMetrics,
    peer::{KdsPeerFeatures, LocalNodeInfo},
    receiver::{KdsReceivedBatch, KdsReceiver, KdsReceiverConfig, KdsReceiverReport, PendingDeletions},
    scope::KdsReceiverRole,
    storing,
};

/// Maximum size of a changeset from a zone, in bytes of its log entry. It is limited because every node receives and writes each entry.
const MAX_ENTRY: usize = 1024 * 1024;
/// How long a new stream waits for the zone's previous stream to finish storing. The previous stream stops retrying its writes within 30 s.
const PREDECESSOR: Duration = Duration::from_secs(40);
/// How long to wait for a previous stream on another node. It is short, because that node may have died unnoticed.
const REMOTE_PREDECESSOR: Duration = Duration::from_secs(1);
/// A label of a Zone that holds the history id of the zone's store. A zone that lost its disk reports a different id.
const HISTORY_LABEL: &str = "ursa.io/history-id";
/// A label of a Zone that names the global's process which serves the zone's ZoneToGlobalSync stream. Every changeset from the zone is
/// conditional on this label. So after another node has taken over, the old stream cannot store anything, even if it does not know of the
/// takeover yet.
const STREAM_LABEL: &str = "ursa.io/stream";

pub(super) async fn run(
    inner: Arc<Inner>,
    caller: Caller,
    claim: claims::KdsStreamClaimGuard,
    mut admission: Admission,
    inbound: Streaming<DeltaDiscoveryResponse>,
    tx: mpsc::Sender<Result<DeltaDiscoveryRequest, Status>>,
    cancel: CancellationToken,
) {
    let span = info_span!("kds-zone-to-global", zone = %caller.zone);
    async {
        let status = serve(&inner, &caller, &claim, &mut admission, inbound, tx.clone(), cancel).await;
        down::finish(&tx, status).await;
    }
    .instrument(span)
    .await;
}

async fn serve(
    inner: &Arc<Inner>,
    caller: &Caller,
    claim: &claims::KdsStreamClaimGuard,
    admission: &mut Admission,
    inbound: Streaming<DeltaDiscoveryResponse>,
    tx: mpsc::Sender<Result<DeltaDiscoveryRequest, Status>>,
    cancel: CancellationToken,
) -> Status {
    let prepared = async {
        let here = join_all(claim.predecessors.iter().map(CancellationToken::cancelled));
        within(PREDECESSOR, here)
            .await
            .map_err(|_| Status::unavailable("the zone's earlier connection is still storing"))?;
        let elsewhere = join_all(claim.remote_predecessors.iter().map(CancellationToken::cancelled));
        if within(REMOTE_PREDECESSOR, elsewhere).await.is_err() {
            warn!("the node of the zone's earlier connection did not confirm that it closed; continuing");
        }
        storing::barrier(inner.parts.sink.as_ref(), &inner.parts.tasks.cancel_token()).await?;
        down::ensure_zone(inner, caller).await?;
        take_over(inner, &caller.zone).await
    };
    tokio::select! {
        biased;
        () = cancel.cancelled() => return Closing::Draining.status(),
        closing = admission.ended() => return closing.status(),
        () = claim.lost.cancelled() => return Status::cancelled(storing::TAKEN_OVER),
        prepared = prepared => if let Err(status) = prepared { return status },
    }
    inner.insights.stream(&caller.zone, Stream::ZoneToGlobal);
    let site = KdsReceiverRole::Global {
        zone: caller.zone.clone(),
        prefix_names: !caller.features.contains(KdsPeerFeatures::HASH_SUFFIX),
    };
    let grace = site.grace();
    let receiver = KdsReceiver::new(KdsReceiverConfig {
        identity: LocalNodeInfo {
            zone: caller.zone.to_string(),
            instance: inner.config.instance_id.clone(),
            version: inner.config.version.clone(),
            config: String::new(),
        },
        kinds: kinds::ALL
            .iter()
            .copied()
            .filter(|k| k.descriptor().flags.zone_to_global())
            .collect(),
        progress: caller.features.contains(KdsPeerFeatures::PROGRESS),
        site,
        known: stored_history(inner, &caller.zone).map(|history| GlobalRevision { history, revision: 0 }),
    });
    let applier = ToStore {
        inner: inner.clone(),
        zone: caller.zone.clone(),
        lost: claim.lost.clone(),
    };
    // If the stream was replaced or the node shuts down, the loop first finishes what it had begun to store.
    let mut why = Closing::Draining;
    let stop = async {
        tokio::select! {
            () = cancel.cancelled() => {}
            closing = admission.ended() => why = closing,
            () = claim.lost.cancelled() => {}
        }
    };
    let observe = |report: KdsReceiverReport| observe(inner, &caller.zone, report);
    let wire = Wire { outbound: tx, wrap: Ok };
    let signals = driver::Signals {
        deletions: &inner.deletions.open(caller.zone.as_str(), grace),
        process: &|| match caller.instance.as_str() {
            "" => inner.insights.process(&caller.zone).unwrap_or_default(),
            ours => ours.to_owned(),
        },
        kept: &|| zone_resource(inner, &caller.zone).is_some_and(|zone| deletions::is_kept(&zone)),
        stop,
    };
    let end = driver::run_receiver(receiver, None, inbound, applier, wire, observe, signals).await;
    match end {
        driver::End::Cancelled if claim.lost.is_cancelled() => Status::cancelled(storing::TAKEN_OVER),
        driver::End::Cancelled => why.status(),
        end => end.status(),
    }
}

fn zone_resource(inner: &Inner, zone: &ZoneName) -> Option<Arc<Resource>> {
    let key = ResourceKey::new(Kind::Zone, "", zone.as_str()).ok()?;
    inner.parts.source.peek().get(&key).cloned()
}

fn stored_history(inner: &Inner, zone: &ZoneName) -> Option<HistoryId> {
    zone_resource(inner, zone)?.label(HISTORY_LABEL)?.parse().ok()
}

fn observe(inner: &Inner, zone: &ZoneName, report: KdsReceiverReport) {
    let metrics = &inner.parts.metrics;
    match report {
        KdsReceiverReport::Received { kind, resources } => {
            metrics
                .resources_received
                .get_or_create(&SyncMetrics::kind(zone.as_str(), kind))
                .inc_by(resources as u64);
        }
        KdsReceiverReport::Refused { kind, names, text } => {
            warn!(type_url = %kind, resources = ?names, error = text, "resources of the zone were refused");
            if let Some(listener) = inner.listener.get() {
                let first = names.first().map_or("", String::as_str);
                let message =
                    format!("its {kind} {first} was refused, and the last accepted version stays: the log of this control plane says why");
                let event = events::NewEvent::new(
                    events::EventReason::ResourceRefused,
                    events::EventSubject::zone(zone.as_str()),
                    message,
                );
                listener.record(event.in_zone(zone.as_str()));
            }
            metrics.nacks.get_or_create(&SyncMetrics::kind(zone.as_str(), kind)).inc();
        }
        KdsReceiverReport::PendingDeletions {
            kind,
            deletions: PendingDeletions { keys, wait, .. },
        } => {
            if !keys.is_empty() {
                warn!(type_url = %kind, resources = ?keys, until = ?wait, "the zone's initial sync lacks resources that it had; their deletion is pending: see /held-removals");
            }
            metrics
                .deletions
                .get_or_create(&SyncMetrics::kind(zone.as_str(), kind))
                .set(i64::try_from(keys.len()).unwrap_or(i64::MAX));
        }
        KdsReceiverReport::UpTo(_) | KdsReceiverReport::Resumed(_) => {}
        KdsReceiverReport::Differs { kind, repair } => {
            warn!(type_url = %kind, repair, "the stored content of the zone differs from what the zone has");
            metrics.differences.get_or_create(&SyncMetrics::kind(zone.as_str(), kind)).inc();
        }
        KdsReceiverReport::Rewritten(count) => {
            metrics.rewrites.inc_by(count as u64);
        }
    }
}

/// Records in the store that this process serves the zone. After that, the store rejects any in-flight changesets of an earlier stream. Everything
/// that the earlier stream stored is then in this node's view.
async fn take_over(inner: &Inner, zone: &ZoneName) -> Result<(), Status> {
    let cancel = inner.parts.tasks.cancel_token();
    for _ in 0..storing::RACES {
        let stored = zone_resource(inner, zone).ok_or_else(|| Status::unavailable(format!("zone {zone} was deleted")))?;
        let me = inner.claims.node().as_ref();
        if stored.label(STREAM_LABEL) == Some(me) {
            return Ok(());
        }
        let set = storing::changeset(vec![labelled(&stored, [(STREAM_LABEL, me.to_owned())])], "");
        let applied = storing::propose(inner.parts.sink.as_ref(), &set, &cancel, None).await;
        let applied = applied.map_err(|err| storing::status(&err))?;
        if !applied.results.iter().any(|result| matches!(result, WriteOpResult::Refused(_))) {
            return Ok(());
        }
        storing::barrier(inner.parts.sink.as_ref(), &cancel).await?;
    }
    Err(Status::unavailable(format!("zone {zone} was changed concurrently too often")))
}

/// Returns an op that sets these labels on the Zone. The op fails if the Zone has changed since it was read.
fn labelled(zone: &Resource, with: impl IntoIterator<Item = (&'static str, String)>) -> WriteOp {
    let mut labels = zone.labels.clone();
    labels.extend(with.into_iter().map(|(name, value)| (name.to_owned(), value)));
    WriteOp::Put(PutOp {
        key: zone.key.clone(),
        labels,
        spec: zone.spec.to_value(),
        status: None,
        owner: None,
        expect: WritePrecondition::Version(zone.version),
    })
}

/// The precondition of every changeset of a stream: the Zone exists, and no other process serves it.
struct Fence<'a> {
    inner: &'a Inner,
    zone: &'a ZoneName,
    lost: &'a CancellationToken,
    /// The zone's history id, to be written to the Zone in the same changeset.
    history: Option<HistoryId>,
}

impl storing::Guard for Fence<'_> {
    fn lost(&self) -> bool {
        self.lost.is_cancelled()
    }

    fn op(&self) -> Result<WriteOp, String> {
        let zone = zone_resource(self.inner, self.zone).ok_or_else(|| format!("zone {} was deleted", self.zone))?;
        let me = self.inner.claims.node().as_ref();
        // The label is missing if an operator has replaced the Zone without it.
        if zone.label(STREAM_LABEL).is_some_and(|node| node != me) {
            return Err(storing::TAKEN_OVER.to_owned());
        }
        let history = self.history.map(|history| (HISTORY_LABEL, history.to_string()));
        Ok(labelled(&zone, [(STREAM_LABEL, me.to_owned())].into_iter().chain(history)))
    }
}

/// Writes the batches that a zone sends to the store. Durable resources are written in changesets of up to about 1 MiB. Resources of the
/// observed tier are written all at once.
struct ToStore {
    inner: Arc<Inner>,
    zone: ZoneName,
    /// Cancelled when a newer stream takes over. This stream must then stop, because its changesets would overwrite newer content.
    lost: CancellationToken,
}

impl Applier for ToStore {
    fn catalog(&self) -> ResourceCatalog {
        self.inner.parts.source.peek()
    }

    fn apply(&self, batch: Box<KdsReceivedBatch>) -> BoxFuture<'static, Outcome> {
        let (inner, zone, lost) = (self.inner.clone(), self.zone.clone(), self.lost.clone());
        Box::pin(async move {
            let cancel = inner.parts.tasks.cancel_token();
            let mut pieces = batch.pieces(MAX_ENTRY);
            let history = batch.peer.map(|at| at.history);
            if pieces.is_empty() && history.is_some() && history != stored_history(&inner, &zone) {
                pieces.push(Vec::new());
            }
            let fence = Fence {
                inner: &inner,
                zone: &zone,
                lost: &lost,
                history,
            };
            let actor = format!("zone:{zone}");
            let refused = storing::store(inner.parts.sink.as_ref(), pieces, None, &actor, &cancel, Some(&fence)).await?;
            if !refused.is_empty() && zone_resource(&inner, &zone).is_none() {
                return Err(format!("zone {zone} was deleted"));
            }
            inner.parts.source.observed().apply(Timestamp::now(), batch.observations);
            Ok(refused)
        })
    }
}
