//! The global's side of zone sync: the gRPC services `KDSSyncService` and `GlobalKDSService`, on a store that the host provides.
//!
//! The server sends content to the zones, stores what they send, and maintains their ZoneInsights. A zone is identified by its token, and can
//! change only its own resources. No stream ends with status OK, because Kuma's zones would not reconnect.
//!
//! Every call gets its response headers at once, because on ZoneToGlobalSync the zone waits for the server to send first. Slow steps run later, in
//! the stream's task: the read barrier, creating the Zone, and waiting for an earlier stream that is still storing.
//!
//! Source: Kuma, `pkg/kds/mux/zone_sync.go` and `pkg/kds/service/server.go`. The protocol itself is in [`crate::sender`] and [`crate::receiver`].

use std::{
    collections::BTreeMap,
    fmt,
    pin::Pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::BoxFuture;
use futures::{Stream, StreamExt, future::join5};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status, Streaming, codec::CompressionEncoding, service::Routes};
use ursa_backend::keys;
use ursa_model::{Kind, ResourceKey, ZoneName};
use ursa_proto::{
    discovery::{DeltaDiscoveryRequest, DeltaDiscoveryResponse},
    kds::{
        ClustersRequest, ClustersResponse, StatsRequest, StatsResponse, XdsConfigRequest, XdsConfigResponse, ZoneHealthCheckRequest,
        ZoneHealthCheckResponse,
        global_kds_service_server::{GlobalKdsService, GlobalKdsServiceServer},
        kds_sync_service_server::{KdsSyncService, KdsSyncServiceServer},
    },
    peer::{events_server::EventsServer, quotas_server::QuotasServer, recovery_kits_server::RecoveryKitsServer},
};
use ursa_questions::question::{MAX_QUESTIONS, MAX_REPLY_BYTES};
use ursa_runtime::{PropagationLog, TaskExitPolicy, TaskGroup, lease::Deadline};
use ursa_state::GlobalRevision;

use crate::{
    MAX_DECODED_BYTES, MAX_MESSAGE_BYTES,
    claims::{KdsStreamClaimError, KdsStreamClaimGuard, KdsStreamClaims, KdsStreamDirection},
    deletions::DeletionRegistry,
    driver::{OUTBOUND_QUEUE, QUEUE_TO_ZONE},
    events::ZoneEventListener,
    mapping::KdsMappingError,
    metrics::SyncMetrics,
    peer::{FEATURES_HEADER, HEARTBEAT, HEARTBEAT_HEADER, KdsPeerFeatures, ROUND_TRIP_HEADER},
    ports::{ChangesetSink, QuorumMonitor, ResourceSource, SingleNodeQuorum, ZoneAuth},
    quotas::QuotaGrantor,
};

mod caller;
mod down;
mod events;
mod gate;
mod hub;
mod insight;
mod questions;
mod quotas;
mod recovery;
mod up;
mod zone_acks;

use caller::Caller;
use gate::{Admission, Gate};
use hub::Hub;
use insight::Insights;
pub use questions::{DiagnosticQueryStreams, ZoneLocalDataplaneName};
use questions::{Exchange, QuestionStream};

/// Interval at which the lag of zones is measured. It does not delay the delivery of changes.
const LAG_PERIOD: Duration = Duration::from_secs(1);

/// With more zones than this, a node lengthens the intervals of health checks and digests. Each check costs the node 0.25 ms.
const ZONES_AT_FULL_RATE: usize = 200;
/// Maximum factor by which the intervals of health checks and digests grow.
const MAX_SLOWDOWN: usize = 5;

/// Configuration of the server.
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// The id of this process, as shown in ZoneInsights and sent to zones.
    pub instance_id: String,
    /// This program's version, as reported to zones.
    pub version: String,
    /// How often zones should call HealthCheck. With zero, each zone uses its own default, which is 5 min in Kuma.
    pub health_check_interval: Duration,
}

/// The parts of the global control plane that the server uses.
#[derive(Clone)]
pub struct KdsServerDependencies {
    pub source: ResourceSource,
    pub sink: Arc<dyn ChangesetSink>,
    pub auth: Arc<dyn ZoneAuth>,
    pub stages: PropagationLog,
    pub metrics: SyncMetrics,
    pub tasks: TaskGroup,
}

/// What this node needs to know about the other nodes of its global. The default is a single node.
#[derive(Clone)]
pub struct GlobalNodeGroup {
    pub quorum: Arc<dyn QuorumMonitor>,
    /// Records which stream represents each zone. The program that runs this server exchanges these claims with the other nodes.
    pub claims: KdsStreamClaims,
}

impl GlobalNodeGroup {
    /// Creates the group of a global that has a single node. `instance_id` identifies the process.
    pub fn alone(instance_id: &str) -> Self {
        Self {
            quorum: Arc::new(SingleNodeQuorum),
            claims: KdsStreamClaims::new(instance_id),
        }
    }
}

/// Progress of a zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KdsZoneProgress {
    /// Everything up to this revision was sent.
    pub sent: Option<GlobalRevision>,
    /// The zone has stored everything up to this revision. Only for zones that report progress.
    pub stored: Option<GlobalRevision>,
}

/// The global's KDS server. Clones are handles to the same server.
#[derive(Clone)]
pub struct KdsServer {
    inner: Arc<Inner>,
}

struct Inner {
    config: ServerConfig,
    parts: KdsServerDependencies,
    hub: Hub,
    gate: Gate,
    claims: KdsStreamClaims,
    insights: Insights,
    progress: Mutex<BTreeMap<ZoneName, KdsZoneProgress>>,
    progressed: Notify,
    deletions: DeletionRegistry,
    waiters: zone_acks::Waiters,
    lines: DiagnosticQueryStreams,
    quotas: OnceLock<Arc<dyn QuotaGrantor>>,
    listener: OnceLock<Arc<dyn ZoneEventListener>>,
    /// The last authentication failure that was logged, so that repeats are not logged again.
    last_denied: Mutex<String>,
}

impl fmt::Debug for KdsServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KdsServer")
            .field("config", &self.inner.config)
            .finish_non_exhaustive()
    }
}

impl KdsServer {
    /// Creates the server for a global that has a single node.
    pub fn new(config: ServerConfig, parts: KdsServerDependencies) -> Self {
        let group = GlobalNodeGroup::alone(&config.instance_id);
        Self::in_group(config, parts, group)
    }

    /// Creates the server for one of several nodes. The node need not be the leader, because writes go through [`KdsServerDependencies::sink`], which finds
    /// the leader. While there is no leader, writes wait and the streams stay open.
    pub fn in_group(config: ServerConfig, parts: KdsServerDependencies, group: GlobalNodeGroup) -> Self {
        let hub = Hub::new(parts.source.clone(), parts.metrics.clone());
        let insights = Insights::new(parts.source.observed().clone(), config.instance_id.clone());
        Self {
            inner: Arc::new(Inner {
                config,
                parts,
                hub,
                gate: Gate::new(group.quorum),
                lines: DiagnosticQueryStreams::new(group.claims.clone()),
                claims: group.claims,
                insights,
                progress: Mutex::default(),
                progressed: Notify::new(),
                deletions: DeletionRegistry::default(),
                waiters: zone_acks::Waiters::default(),
                quotas: OnceLock::new(),
                listener: OnceLock::new(),
                last_denied: Mutex::default(),
            }),
        }
    }

    /// Keeps the content and the ZoneInsights up to date until cancelled. Streams get no updates unless this runs. Start it with
    /// `tasks.spawn("kds", TaskExitPolicy::Shutdown, |cancel| server.clone().run(cancel))`.
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            join5(
                self.inner.hub.run(cancel.clone()),
                self.inner.insights.run(cancel.clone()),
                self.inner.gate.run(cancel.clone()),
                self.inner.follow_revocations(cancel.clone()),
                self.inner.measure_lag(cancel),
            )
            .await;
        })
    }

    /// Ends all streams with Unavailable and refuses new ones, so that zones connect to another node at once. Call it first in a graceful
    /// shutdown, before leadership is transferred and the store is closed. Cancellation has the same effect. This call does not wait.
    pub fn drain(&self) {
        self.inner.gate.drain();
    }

    /// Returns the routes of the gRPC services. Serve them with [`ursa_runtime::serve::https`] on the KDS port.
    pub fn router(&self) -> axum::Router {
        let sync = KdsSyncServiceServer::new(self.clone())
            .accept_compressed(CompressionEncoding::Gzip)
            .send_compressed(CompressionEncoding::Gzip)
            .max_decoding_message_size(MAX_DECODED_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        let other = GlobalKdsServiceServer::new(self.clone())
            .accept_compressed(CompressionEncoding::Gzip)
            .send_compressed(CompressionEncoding::Gzip)
            // Allow for an Envoy config dump plus the rest of its message.
            .max_decoding_message_size(MAX_REPLY_BYTES + MAX_MESSAGE_BYTES);
        Routes::new(sync)
            .add_service(other)
            .add_service(QuotasServer::new(self.clone()))
            .add_service(EventsServer::new(self.clone()))
            .add_service(RecoveryKitsServer::new(self.clone()))
            .into_axum_router()
    }

    /// Progress of each zone that this process serves or served.
    pub fn progress(&self) -> BTreeMap<ZoneName, KdsZoneProgress> {
        self.inner.progress.lock().clone()
    }

    /// Returns the pending deletions of the zones that are connected to this node (metric `kds_held_removals`). These are resources that
    /// were missing from a zone's initial sync.
    pub fn deletions(&self) -> DeletionRegistry {
        self.inner.deletions.clone()
    }

    /// Sets the handler for zones' quota requests. Later calls are ignored.
    pub fn share_quotas(&self, quotas: Arc<dyn QuotaGrantor>) {
        let _is_first = self.inner.quotas.set(quotas).is_ok();
    }

    /// Sets the handler for zones' events. Later calls are ignored.
    pub fn keep_events(&self, listener: Arc<dyn ZoneEventListener>) {
        let _is_first = self.inner.listener.set(listener).is_ok();
    }

    /// Returns a handle that requests information about proxies from the zones connected to this node.
    pub fn zone_lines(&self) -> DiagnosticQueryStreams {
        self.inner.lines.clone()
    }

    /// Returns the resources that should be sent to zones but are not, with the reasons. Most are quarantined MeshTrusts.
    pub fn problems(&self) -> Vec<KdsMappingError> {
        self.inner.hub.problems()
    }
}

impl Inner {
    fn caller<T>(&self, request: &Request<T>) -> Result<Caller, Status> {
        Caller::of(request.metadata(), self.parts.auth.as_ref()).inspect_err(|status| {
            if matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated) {
                self.parts.metrics.denied.inc();
                // Repeated refusals of the same caller are logged once.
                let mut last = self.last_denied.lock();
                if *last != status.message() {
                    tracing::warn!(error = status.message(), "a zone was refused");
                    status.message().clone_into(&mut last);
                }
            }
        })
    }

    /// Admits a stream, until this node stops serving zones or the caller's token is revoked.
    fn admit(&self, caller: &Caller) -> Result<Admission, Status> {
        let admission = self.gate.admit().map_err(gate::Closing::status)?;
        let (auth, token, accepted) = (self.parts.auth.clone(), caller.token.clone(), caller.accepted);
        Ok(admission.unless(move || auth.revoked(token.as_ref()?.expose(), accepted)))
    }

    /// Makes the streams check their tokens whenever a signing key or a list of revoked tokens may have changed.
    async fn follow_revocations(&self, cancel: CancellationToken) {
        let mut views = self.parts.source.views();
        let mut seen = views.borrow_and_update().revision();
        while let Some(Ok(())) = cancel.run_until_cancelled(views.changed()).await {
            let view = views.borrow_and_update().clone();
            if keys::changed_since(&view, std::mem::replace(&mut seen, view.revision())) {
                self.gate.check_tokens();
            }
        }
    }

    /// Returns the factor by which the intervals of health checks and digests are multiplied. It grows with the number of zones.
    fn slowdown(&self) -> u32 {
        slowdown(self.progress.lock().len())
    }

    fn update_progress(&self, zone: &ZoneName, change: impl FnOnce(&mut KdsZoneProgress)) {
        let progress = {
            let mut all = self.progress.lock();
            let entry = all.entry(zone.clone()).or_default();
            change(entry);
            *entry
        };
        self.insights.progressed(zone, progress);
        self.progressed.notify_one();
    }

    /// Updates the lag metric at most once per [`LAG_PERIOD`], and forgets deleted zones.
    async fn measure_lag(&self, cancel: CancellationToken) {
        let mut source = self.parts.source.clone();
        loop {
            let catalog = source.catalog();
            let newest = catalog.durable.at_global();
            self.deletions
                .retain(|zone| ResourceKey::new(Kind::Zone, "", zone).is_ok_and(|key| catalog.get(&key).is_some()));
            self.progress.lock().retain(|zone, progress| {
                let label = SyncMetrics::zone(zone.as_str());
                let known = ResourceKey::new(Kind::Zone, "", zone.as_str()).is_ok_and(|key| catalog.get(&key).is_some());
                match progress.stored.filter(|s| s.history == newest.history) {
                    Some(stored) if known => {
                        let lag = newest.revision.saturating_sub(stored.revision);
                        self.parts
                            .metrics
                            .lag
                            .get_or_create(&label)
                            .set(i64::try_from(lag).unwrap_or(i64::MAX));
                    }
                    _ => {
                        self.parts.metrics.lag.remove(&label);
                    }
                }
                known
            });
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                () = self.progressed.notified() => {}
                alive = source.changed() => if !alive { return },
            }
            // Wait before measuring, so that a change that is still in transit does not count as lag.
            let pause = Deadline::after(LAG_PERIOD);
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                () = pause.passed() => {}
            }
        }
    }
}

fn slowdown(zones: usize) -> u32 {
    u32::try_from(zones.div_ceil(ZONES_AT_FULL_RATE).clamp(1, MAX_SLOWDOWN)).unwrap_or(1)
}

/// A response stream that never ends with OK: if its task ends without a status, it reports Unavailable.
fn never_ok<T: Send + 'static>(inner: ReceiverStream<Result<T, Status>>) -> BoxStream<T> {
    Box::pin(inner.chain(futures::stream::once(async { Err(Status::unavailable("the stream was lost")) })))
}

type BoxStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Builds the gRPC response for a stream, with the server's features in the headers. The response is compressed only if the request was, as
/// in grpc-go.
fn respond<T>(caller: &Caller, stream: BoxStream<T>) -> Response<BoxStream<T>> {
    let mut response = Response::new(stream);
    if !caller.compressed {
        response.disable_compression();
    }
    let features: Vec<&str> = KdsPeerFeatures::PROGRESS.names().collect();
    if let Ok(value) = features.join(",").parse() {
        response.metadata_mut().insert(FEATURES_HEADER, value);
    }
    response
}

#[tonic::async_trait]
impl KdsSyncService for KdsServer {
    type GlobalToZoneSyncStream = BoxStream<DeltaDiscoveryResponse>;
    type ZoneToGlobalSyncStream = BoxStream<DeltaDiscoveryRequest>;

    async fn global_to_zone_sync(
        &self,
        request: Request<Streaming<DeltaDiscoveryRequest>>,
    ) -> Result<Response<Self::GlobalToZoneSyncStream>, Status> {
        let caller = self.inner.caller(&request)?;
        let (claim, admission) = self.admit(&caller, KdsStreamDirection::GlobalToZone)?;
        let (tx, rx) = tokio::sync::mpsc::channel(QUEUE_TO_ZONE);
        let response = respond(&caller, never_ok(ReceiverStream::new(rx)));
        let (inner, inbound) = (self.inner.clone(), request.into_inner());
        self.inner
            .parts
            .tasks
            .spawn("kds-global-to-zone", TaskExitPolicy::Contain, |cancel| {
                down::run(inner, caller, claim, admission, inbound, tx, cancel)
            });
        Ok(response)
    }

    async fn zone_to_global_sync(
        &self,
        request: Request<Streaming<DeltaDiscoveryResponse>>,
    ) -> Result<Response<Self::ZoneToGlobalSyncStream>, Status> {
        let caller = self.inner.caller(&request)?;
        let (claim, admission) = self.admit(&caller, KdsStreamDirection::ZoneToGlobal)?;
        let (tx, rx) = tokio::sync::mpsc::channel(OUTBOUND_QUEUE);
        let response = respond(&caller, never_ok(ReceiverStream::new(rx)));
        let (inner, inbound) = (self.inner.clone(), request.into_inner());
        self.inner
            .parts
            .tasks
            .spawn("kds-zone-to-global", TaskExitPolicy::Contain, |cancel| {
                up::run(inner, caller, claim, admission, inbound, tx, cancel)
            });
        Ok(response)
    }
}

impl KdsServer {
    /// Checks that this node may serve zones, and registers the new stream as the one that represents the caller's zone.
    fn admit(&self, caller: &Caller, kind: KdsStreamDirection) -> Result<(KdsStreamClaimGuard, Admission), Status> {
        let admission = self.inner.admit(caller)?;
        let claimed = self.inner.claims.claim(&caller.zone, kind, &caller.instance, caller.session);
        let held = claimed.map_err(|refused| {
            tracing::warn!(zone = %caller.zone, "{refused}");
            match refused {
                KdsStreamClaimError::Contested { .. } => Status::already_exists(refused.to_string()),
                KdsStreamClaimError::Late { .. } => Status::cancelled(refused.to_string()),
            }
        })?;
        Ok((held, admission))
    }

    /// Serves one of the streams on which the global requests information about a zone's proxies.
    fn listen<E: Exchange>(
        &self,
        request: Request<Streaming<E::Answer>>,
        line: QuestionStream,
        which: insight::Stream,
    ) -> Result<Response<BoxStream<E::Question>>, Status> {
        let caller = self.inner.caller(&request)?;
        let admission = self.inner.admit(&caller)?;
        self.inner.insights.stream(&caller.zone, which);
        let asked = self.inner.lines.open(&caller, line);
        let (tx, rx) = tokio::sync::mpsc::channel(MAX_QUESTIONS);
        let response = respond(&caller, never_ok(ReceiverStream::new(rx)));
        let answers = request.into_inner();
        self.inner
            .parts
            .tasks
            .spawn("kds-questions", TaskExitPolicy::Contain, |cancel| async move {
                let status = questions::run::<E>(asked, answers, tx.clone(), admission, cancel).await;
                // Do not wait for room in the queue. Otherwise a zone that does not read its requests would keep the stream open.
                let _is_read = tx.try_send(Err(status)).is_ok();
            });
        Ok(response)
    }
}

#[tonic::async_trait]
impl GlobalKdsService for KdsServer {
    type StreamXDSConfigsStream = BoxStream<XdsConfigRequest>;
    type StreamStatsStream = BoxStream<StatsRequest>;
    type StreamClustersStream = BoxStream<ClustersRequest>;

    async fn health_check(&self, request: Request<ZoneHealthCheckRequest>) -> Result<Response<ZoneHealthCheckResponse>, Status> {
        let caller = self.inner.caller(&request)?;
        self.inner.insights.health(&caller.zone);
        if let Some(millis) = request
            .metadata()
            .get(ROUND_TRIP_HEADER)
            .and_then(|value| value.to_str().ok()?.parse().ok())
        {
            self.inner.insights.round_trip(&caller.zone, millis);
        }
        let interval = self.inner.config.health_check_interval;
        let interval = prost_types::Duration {
            seconds: i64::try_from(interval.as_secs()).unwrap_or(i64::MAX),
            nanos: i32::try_from(interval.subsec_nanos()).unwrap_or_default(),
        };
        let mut response = Response::new(ZoneHealthCheckResponse { interval: Some(interval) });
        let heartbeat = HEARTBEAT.saturating_mul(self.inner.slowdown());
        response.metadata_mut().insert(HEARTBEAT_HEADER, heartbeat.as_secs().into());
        response
            .metadata_mut()
            .insert(ursa_runtime::clock::HEADER, ursa_runtime::clock::now_ms().into());
        if let Some(limit) = zone_acks::asked(request.metadata()) {
            zone_acks::answer(&self.inner, &caller, limit).await?.write(response.metadata_mut());
        }
        Ok(response)
    }

    async fn stream_xds_configs(
        &self,
        request: Request<Streaming<XdsConfigResponse>>,
    ) -> Result<Response<Self::StreamXDSConfigsStream>, Status> {
        self.listen::<questions::Configs>(request, QuestionStream::Configs, insight::Stream::ConfigDump)
    }

    async fn stream_stats(&self, request: Request<Streaming<StatsResponse>>) -> Result<Response<Self::StreamStatsStream>, Status> {
        self.listen::<questions::Stats>(request, QuestionStream::Stats, insight::Stream::Stats)
    }

    async fn stream_clusters(&self, request: Request<Streaming<ClustersResponse>>) -> Result<Response<Self::StreamClustersStream>, Status> {
        self.listen::<questions::Clusters>(request, QuestionStream::Clusters, insight::Stream::Clusters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_check_interval_grows_above_200_zones() {
        assert_eq!([0, 200, 201, 1000, 10_000].map(slowdown), [1, 1, 2, 5, 5]);
        let pause = |header: Option<&str>| {
            let mut answer = tonic::metadata::MetadataMap::new();
            if let Some(value) = header {
                answer.insert(HEARTBEAT_HEADER, value.parse().unwrap());
            }
            crate::peer::heartbeat(&answer).as_secs()
        };
        assert_eq!([None, Some("10"), Some("0"), Some("soon")].map(pause), [2, 10, 2, 2]);
    }
}
