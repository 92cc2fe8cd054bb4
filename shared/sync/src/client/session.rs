//! One connection of a zone to the global. Both sync streams, the health check and the admin streams run concurrently in one task. When one of
//! them ends, they all end. A batch that was already handed to the store is still stored completely.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Status, codec::CompressionEncoding, transport::Channel};
use tracing::warn;
use ursa_model::{Kind, Timestamp, ZoneName, kind as kinds};
use ursa_proto::kds::{
    ZoneHealthCheckRequest, global_kds_service_client::GlobalKdsServiceClient, kds_sync_service_client::KdsSyncServiceClient,
};
use ursa_runtime::{
    PropagationLog,
    address::ServerKind,
    clock::{self, ClockSkew},
    lease::Deadline,
    progress::TransferProgress,
    stages::STORED,
};
use ursa_state::ResourceCatalog;

use super::{KdsClient, KdsClientStatus, admin, metadata, recovery, zone_acks::ActiveSession};
use crate::{
    MAX_DECODED_BYTES, MAX_MESSAGE_BYTES, deletions,
    digest::{self, StoredResourceDigests},
    distribution::{KdsSnapshot, KdsSnapshotBuilder},
    driver::{self, Applier, Contents, Outcome, Wire},
    mapping::SyncRecipient,
    metrics::SyncMetrics,
    peer::{FEATURES_HEADER, KdsPeerFeatures, RESUME_HEADER, ROUND_TRIP_HEADER, heartbeat},
    ports::{ChangesetSink, ResourceSource},
    receiver::{self, KdsReceivedBatch, KdsReceiver, PendingDeletions},
    revision,
    scope::KdsReceiverRole,
    sender::{self, KdsSender},
    storing,
};

/// tonic's error text for a response that is not gRPC, such as JSON from the REST API. tonic reads the first byte as the compression flag.
const NO_GRPC: &str = "invalid compression flag";
/// Capacity of the request queue. It holds all initial requests, so that they can be sent before the first response arrives.
const REQUEST_QUEUE: usize = 128;
/// Interval of health checks if the global does not specify one. It is Kuma's default.
const HEALTH_CHECK: Duration = Duration::from_secs(300);
const HEALTH_CHECK_BOUNDS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(3600));
/// Maximum size of a changeset, in bytes of its log entry. The store's own limit is higher.
const MAX_ENTRY: usize = 2 * 1024 * 1024;
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(10);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);

type SyncClient = KdsSyncServiceClient<Channel>;

/// The state that all calls of one session share.
pub(super) struct Session<'a> {
    pub(super) client: &'a KdsClient,
    pub(super) address: &'a str,
    pub(super) channel: Channel,
    /// Tracks when the connection last transferred part of a large message.
    progress: TransferProgress,
    token: Option<String>,
    number: u64,
    /// Becomes `true` once the global is known to run Ursa, and not Kuma.
    ours: watch::Sender<bool>,
    /// Number of messages received on the GlobalToZoneSync stream. A global that sends messages is alive, even if its health-check response
    /// is late.
    heard: AtomicU64,
}

impl Session<'_> {
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        metadata(&self.client.config, self.number, self.token.as_deref(), request.metadata_mut());
        request
    }

    /// Whether the global is known to run Ursa, and not Kuma.
    pub(super) fn is_ours(&self) -> bool {
        *self.ours.borrow()
    }

    fn sync(&self) -> SyncClient {
        let client = SyncClient::new(self.channel.clone())
            .accept_compressed(CompressionEncoding::Gzip)
            .max_decoding_message_size(MAX_DECODED_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        if self.client.config.compress {
            client.send_compressed(CompressionEncoding::Gzip)
        } else {
            client
        }
    }

    pub(super) fn global(&self) -> GlobalKdsServiceClient<Channel> {
        let client = GlobalKdsServiceClient::new(self.channel.clone()).accept_compressed(CompressionEncoding::Gzip);
        if self.client.config.compress {
            client.send_compressed(CompressionEncoding::Gzip)
        } else {
            client
        }
    }
}

/// Runs one session until any of its streams ends. Returns the reason.
pub(super) async fn run(
    client: &KdsClient,
    address: &str,
    channel: Channel,
    progress: TransferProgress,
    token: Option<String>,
    cancel: &CancellationToken,
) -> String {
    let session = Session {
        client,
        address,
        channel,
        progress,
        token,
        number: client.sessions.fetch_add(1, Ordering::Relaxed) + 1,
        ours: watch::Sender::new(false),
        heard: AtomicU64::new(0),
    };
    let recovering = Box::pin(async {
        recovery::hand_back(&session).await?;
        recovery::load(&session).await
    });
    if let Some(Err(why)) = cancel.run_until_cancelled(recovering).await {
        return why;
    }
    // This token stops the GlobalToZoneSync stream gracefully when any other stream of the connection ends. Dropping the GlobalToZoneSync
    // stream instead could interrupt it while it stores a batch.
    let stop = CancellationToken::new();
    let down = down(&session, stop.clone());
    let rest = async {
        tokio::select! {
            biased;
            () = cancel.cancelled() => "the zone control plane is shutting down".to_owned(),
            why = Box::pin(recovery::gathered(&session).then(|()| up(&session))) => format!("zone-to-global: {why}"),
            why = health(&session) => format!("health check: {why}"),
            why = admin::run(&session) => format!("admin stream: {why}"),
        }
    };
    tokio::pin!(down, rest);
    tokio::select! {
        why = &mut down => format!("global-to-zone: {why}"),
        why = &mut rest => {
            stop.cancel();
            down.await;
            why
        }
    }
}

/// Describes why a call or stream failed. Recognises a wrong server by unimplemented calls, or by a response that is not gRPC.
pub(super) fn failure(address: &str, status: &Status) -> String {
    if status.message().contains(NO_GRPC) || status.code() == Code::Unimplemented {
        return ServerKind::ZoneSync.wrong_address_message(address);
    }
    // The global's error message explains how to create a token. Add the name of the zone's setting for the token, which the global does
    // not know.
    let hint = match status.code() {
        Code::Unauthenticated | Code::PermissionDenied => "; `global.token_file` names the file with the token",
        _ => "",
    };
    format!("{:?}: {}{hint}", status.code(), status.message())
}

/// Returns the digests of the resources that this zone has stored from the global, and the value of the resume header. The header tells the
/// global what the zone has, so that only later changes need to be sent.
fn resume_point(client: &KdsClient, kinds: &[Kind]) -> (StoredResourceDigests, Option<String>) {
    let catalog = client.parts.source.peek();
    let mut tally = client.tally.lock();
    tally.update(&catalog);
    let at = catalog.durable.global();
    let header = at.map(|at| format!("{}/{}", revision::format(at), digest::format(tally.total(kinds.iter().copied()))));
    (tally.clone(), header)
}

/// The GlobalToZoneSync stream: stores what the global sends.
async fn down(session: &Session<'_>, stop: CancellationToken) -> String {
    let client = session.client;
    let source = client.parts.source.clone();
    let asked: Vec<Kind> = kinds::ALL
        .iter()
        .copied()
        .filter(|k| k.descriptor().flags.requested_by_zone())
        .collect();
    let (tally, resume) = resume_point(client, &asked);
    let mut receiver = KdsReceiver::new(receiver::KdsReceiverConfig {
        site: KdsReceiverRole::Zone,
        identity: client.identity(),
        kinds: asked,
        progress: false,
        known: source.peek().durable.global(),
    })
    .with_tally(tally);
    let (tx, rx) = mpsc::channel(REQUEST_QUEUE);
    // Send the requests before waiting for the response headers, because a Kuma global sends no headers before its first response.
    for action in receiver.handle(receiver::KdsReceiverEvent::Start, &source.peek()) {
        if let receiver::KdsReceiverAction::Send(message) = action
            && tx.try_send(message).is_err()
        {
            return "more kinds than fit the queue".to_owned();
        }
    }
    let mut sync = session.sync();
    let mut request = session.request(ReceiverStream::new(rx));
    if let Some(resume) = resume.and_then(|r| r.parse().ok()) {
        request.metadata_mut().insert(RESUME_HEADER, resume);
    }
    let answered = tokio::select! {
        () = stop.cancelled() => return "stopped".to_owned(),
        answered = sync.global_to_zone_sync(request) => answered,
    };
    let response = match answered {
        Ok(response) => response,
        Err(status) => return failure(session.address, &status),
    };
    let features = response
        .metadata()
        .get_all(FEATURES_HEADER)
        .iter()
        .filter_map(|v| v.to_str().ok())
        .flat_map(|v| v.split(','));
    let progress = KdsPeerFeatures::from_names(features).contains(KdsPeerFeatures::PROGRESS);
    session.ours.send_if_modified(|ours| std::mem::replace(ours, progress) != progress);
    let opening = if progress { receiver.peer_reports_progress() } else { Vec::new() };
    let applier = ToStore {
        sink: client.parts.sink.clone(),
        source: client.parts.source.clone(),
        stages: client.parts.stages.clone(),
        status: client.status.clone(),
        zone: client.config.zone.clone(),
        cancel: stop.clone(),
    };
    let observe = |report: receiver::KdsReceiverReport| {
        observe_down(client, &report);
        if matches!(
            report,
            receiver::KdsReceiverReport::Received { .. } | receiver::KdsReceiverReport::UpTo(_)
        ) {
            session.heard.fetch_add(1, Ordering::Relaxed);
            client.flows(session.address, progress);
        }
    };
    let wire = Wire { outbound: tx, wrap: |m| m };
    let end = driver::run_receiver(
        receiver,
        Some(opening),
        response.into_inner(),
        applier,
        wire,
        observe,
        driver::Signals {
            deletions: &client.deletions.open(deletions::GLOBAL, KdsReceiverRole::Zone.grace()),
            // Use an empty process id for the global, because a zone does not need one. A Kuma global sends none, and an Ursa global is
            // identified by the history id of its store.
            process: &String::new,
            kept: &|| false,
            stop: stop.cancelled(),
        },
    )
    .await;
    failure(session.address, &end.status())
}

fn observe_down(client: &KdsClient, report: &receiver::KdsReceiverReport) {
    let (zone, metrics) = (client.config.zone.as_str(), &client.parts.metrics);
    match report {
        receiver::KdsReceiverReport::Received { kind, resources } => {
            metrics
                .resources_received
                .get_or_create(&SyncMetrics::kind(zone, *kind))
                .inc_by(*resources as u64);
        }
        receiver::KdsReceiverReport::Refused { kind, names, text } => {
            warn!(zone, type_url = %kind, resources = ?names, error = text, "resources of the global were refused");
            metrics.nacks.get_or_create(&SyncMetrics::kind(zone, *kind)).inc();
        }
        receiver::KdsReceiverReport::PendingDeletions {
            kind,
            deletions: PendingDeletions { keys, wait, .. },
        } => {
            if !keys.is_empty() {
                warn!(zone, type_url = %kind, resources = ?keys, until = ?wait, "the global's initial sync lacks resources that it had; their deletion is pending: see /held-removals");
            }
            metrics
                .deletions
                .get_or_create(&SyncMetrics::kind(zone, *kind))
                .set(i64::try_from(keys.len()).unwrap_or(i64::MAX));
        }
        receiver::KdsReceiverReport::Rewritten(_) | receiver::KdsReceiverReport::UpTo(_) => {}
        receiver::KdsReceiverReport::Resumed(at) => {
            tracing::info!(
                zone,
                revision = at.revision,
                "the global resumes the sync from this zone's revision"
            );
            metrics.resumed.inc();
        }
        receiver::KdsReceiverReport::Differs { kind, repair } => {
            warn!(zone, type_url = %kind, repair, "the content of this zone differs from what the global sent");
            metrics.differences.get_or_create(&SyncMetrics::kind(zone, *kind)).inc();
        }
    }
}

/// Stores each batch from the global as one changeset, together with the global's revision. A batch that is too large for one log entry is
/// split, and its last part carries the revision.
#[derive(Clone)]
struct ToStore {
    sink: Arc<dyn ChangesetSink>,
    source: ResourceSource,
    stages: PropagationLog,
    status: watch::Sender<KdsClientStatus>,
    zone: ZoneName,
    cancel: CancellationToken,
}

impl Applier for ToStore {
    fn catalog(&self) -> ResourceCatalog {
        self.source.peek()
    }

    fn apply(&self, batch: Box<KdsReceivedBatch>) -> BoxFuture<'static, Outcome> {
        let this = self.clone();
        Box::pin(async move {
            let refused = storing::store(
                this.sink.as_ref(),
                batch.pieces(MAX_ENTRY),
                batch.global,
                "global",
                &this.cancel,
                None,
            )
            .await?;
            if let Some(at) = batch.peer.and(batch.global) {
                this.stages.record(STORED, &at.history.to_string(), at.revision, this.zone.as_str());
                this.status.send_modify(|status| status.global = Some(at));
            }
            this.source.observed().apply(Timestamp::now(), batch.observations);
            Ok(refused)
        })
    }
}

/// Provides the encoded resources that this zone sends to the global, and their updates. The `KdsSnapshotBuilder` is borrowed, because it is
/// reused across connections.
struct OwnContent<'a> {
    source: ResourceSource,
    distributor: &'a parking_lot::Mutex<KdsSnapshotBuilder>,
    started: bool,
}

impl Contents for OwnContent<'_> {
    async fn next(&mut self) -> Option<KdsSnapshot> {
        if self.started && !self.source.changed().await {
            return None;
        }
        self.started = true;
        let catalog = self.source.catalog();
        Some(self.distributor.lock().update(catalog))
    }
}

/// The ZoneToGlobalSync stream: the global subscribes, the zone sends.
async fn up(session: &Session<'_>) -> String {
    let client = session.client;
    let (tx, rx) = mpsc::channel(driver::OUTBOUND_QUEUE);
    let response = match session.sync().zone_to_global_sync(session.request(ReceiverStream::new(rx))).await {
        Ok(response) => response,
        Err(status) => return failure(session.address, &status),
    };
    let zone = client.config.zone.as_str();
    let sender = KdsSender::new(sender::KdsSenderConfig {
        identifier: zone.to_owned(),
        recipient: SyncRecipient::default(),
        kinds: kinds::ALL
            .iter()
            .copied()
            .filter(|k| k.descriptor().flags.zone_to_global())
            .collect(),
        // Send no progress markers for revisions that contain nothing for the global.
        announce_idle: false,
        chunk_bytes: sender::CHUNK_BYTES,
        stock_bytes: sender::STOCK_BYTES,
    });
    let metrics = &client.parts.metrics;
    let (stored, stored_seen) = watch::channel(None);
    let observe = |report: sender::KdsSenderReport| match report {
        sender::KdsSenderReport::Sent { kind, resources } => {
            metrics
                .resources_sent
                .get_or_create(&SyncMetrics::kind(zone, kind))
                .inc_by(resources as u64);
        }
        sender::KdsSenderReport::Nacked { kind, names, text } => {
            warn!(zone, type_url = %kind, resources = ?names, error = text, "the global refused resources");
            metrics.nacks.get_or_create(&SyncMetrics::kind(zone, kind)).inc();
        }
        sender::KdsSenderReport::StoredUpTo(at) => {
            stored.send_replace(Some(at));
        }
        sender::KdsSenderReport::Acked { .. } | sender::KdsSenderReport::Refusing { .. } | sender::KdsSenderReport::SentUpTo(_) => {}
        sender::KdsSenderReport::AskedAgain { kind } => {
            warn!(zone, type_url = %kind, "the global's copy of this type differs: sending a full sync");
            metrics.differences.get_or_create(&SyncMetrics::kind(zone, kind)).inc();
        }
        sender::KdsSenderReport::Unknown { type_url } => tracing::debug!(type_url, "the global asks for a type that is not synced here"),
        sender::KdsSenderReport::TooLarge { kind, bytes } => {
            tracing::error!(zone, type_url = %kind, bytes, limit = sender::STOCK_BYTES, "cannot sync this type to the global: the initial response exceeds Kuma's message limit");
            metrics.too_large.get_or_create(&SyncMetrics::kind(zone, kind)).inc();
        }
    };
    let contents = OwnContent {
        source: client.parts.source.clone(),
        distributor: &client.distributor,
        started: false,
    };
    let wire = Wire { outbound: tx, wrap: |m| m };
    metrics.announce(zone);
    let _active = Active::new(metrics, zone);
    let _shown = client.live.show(ActiveSession {
        number: session.number,
        channel: session.channel.clone(),
        metadata: session.request(()).metadata().clone(),
        stored: stored_seen,
    });
    let end = driver::run_sender(sender, Vec::new(), response.into_inner(), contents, wire, observe, || 1).await;
    failure(session.address, &end.status())
}

/// A guard that counts one open stream in the `active` metric until it is dropped.
struct Active<'a>(&'a SyncMetrics, &'a str);

impl<'a> Active<'a> {
    fn new(metrics: &'a SyncMetrics, zone: &'a str) -> Self {
        metrics.active.get_or_create(&SyncMetrics::zone(zone)).inc();
        Self(metrics, zone)
    }
}

impl Drop for Active<'_> {
    fn drop(&mut self) {
        self.0.active.get_or_create(&SyncMetrics::zone(self.1)).dec();
    }
}

/// Publishes the difference between this zone's clock and the time in a health-check response. A Kuma global sends no time.
fn compare_clocks(client: &KdsClient, answer: &tonic::metadata::MetadataMap, sent: u64) {
    let theirs = answer.get(clock::HEADER).and_then(|value| value.to_str().ok()?.parse().ok());
    let error = theirs.and_then(|theirs| ClockSkew::of_peer(theirs, sent, clock::now_ms()));
    let error = error.map(ClockSkew::reversed);
    client
        .status
        .send_if_modified(|status| std::mem::replace(&mut status.clock, error) != error);
}

/// Calls HealthCheck at once and then at the global's interval. An Ursa global is called often enough to notice within seconds that it is dead or
/// unreachable.
async fn health(session: &Session<'_>) -> String {
    let mut ours = session.ours.subscribe();
    // The durations of the last three checks. The shortest counts as the round-trip time, because the others may have been queued behind
    // content.
    let mut durations = [None::<u64>; 3];
    loop {
        let is_ours = *ours.borrow_and_update();
        let heard = session.heard.load(Ordering::Relaxed);
        let patience = if is_ours { HEARTBEAT_TIMEOUT } else { HEALTH_CHECK_TIMEOUT };
        let sent = clock::now_ms();
        let mut global = session.global();
        let mut request = session.request(ZoneHealthCheckRequest {});
        if let Some(millis) = durations.into_iter().flatten().min() {
            request.metadata_mut().insert(ROUND_TRIP_HEADER, millis.into());
        }
        let call = global.health_check(request);
        let answered = session.progress.unless_stalled(patience, call).await;
        let (heartbeat, interval) = match answered {
            Ok(Ok(response)) => {
                durations = [clock::now_ms().checked_sub(sent), durations[0], durations[1]];
                compare_clocks(session.client, response.metadata(), sent);
                (heartbeat(response.metadata()), response.into_inner().interval)
            }
            Ok(Err(status)) if status.code() == Code::Unimplemented => return std::future::pending().await,
            Ok(Err(status)) => return failure(session.address, &status),
            // The global is still sending content, so it is alive. Its response is queued behind that content.
            Err(_) if session.heard.load(Ordering::Relaxed) != heard => continue,
            Err(late) => return late.to_string(),
        };
        let asked = interval.and_then(|i| Duration::try_from(i).ok()).filter(|i| !i.is_zero());
        let interval = asked.map_or(HEALTH_CHECK, |i| i.clamp(HEALTH_CHECK_BOUNDS.0, HEALTH_CHECK_BOUNDS.1));
        let pause = Deadline::after(if is_ours { interval.min(heartbeat) } else { interval });
        tokio::select! {
            () = pause.passed() => {}
            Ok(()) = ours.changed() => {}
        }
    }
}
