//! One simulated zone. It talks to the global control plane as a zone control plane does, accepts everything, and stores nothing.
//!
//! The zone records the time at which it has completely received each revision. It requests progress markers, and resumes from the last
//! marker if resuming is enabled. It also opens the streams that carry data from a zone to the global control plane, but leaves them empty.
//! Source: [`ursa_sync::peer`] (features and headers), [`ursa_sync::client`] (streams).
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use futures::stream;
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::Grpc;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use ursa_harness::client::TlsTrustRoots;
use ursa_harness::mesh::topology::port;
use ursa_harness::processes::wait::pause_until;
use ursa_model::kind::ALL;
use ursa_proto::discovery::{DeltaDiscoveryRequest, Resource};
use ursa_proto::kds::ZoneHealthCheckRequest;
use ursa_proto::kds::global_kds_service_client::GlobalKdsServiceClient;
use ursa_proto::kds::kds_sync_service_client::KdsSyncServiceClient;
use ursa_runtime::Backoff;
use ursa_sync::peer::{INSTANCE_HEADER, KdsPeerFeatures, LocalNodeInfo, RESUME_HEADER, SESSION_HEADER};
use ursa_sync::{MAX_DECODED_BYTES, PROGRESS_TYPE_URL};

use super::grpc;
use super::process::BenchControlPlane;

/// Capacity of the request queue. It has room for one request for each resource kind, so that a zone can send all subscriptions before the
/// first response.
const REQUESTS: usize = 128;
/// The connect timeout. It matches the value of a real zone control plane, as do the back-off and the window sizes below.
const CONNECT: Duration = Duration::from_secs(3);
const BACK_OFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));
const STREAM_WINDOW: u32 = 4 * 1024 * 1024;
const CONNECTION_WINDOW: u32 = 16 * 1024 * 1024;

/// The needed fields of a response from the global control plane. Resources stay encoded, because decoding them for hundreds of
/// zones would take longer than sending them.
#[derive(Clone, PartialEq, prost::Message)]
struct Received {
    #[prost(string, tag = "1")]
    version: String,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    resources: Vec<Bytes>,
    #[prost(string, tag = "4")]
    type_url: String,
    #[prost(string, tag = "5")]
    nonce: String,
}

/// What all zones share.
#[derive(Debug)]
pub struct SimulatedZoneContext {
    address: SocketAddr,
    endpoint: Endpoint,
    trust: TlsTrustRoots,
    /// Whether zones resume from their last revision when they connect.
    resumes: AtomicBool,
    received: AtomicU64,
}

impl SimulatedZoneContext {
    /// Creates the shared state for the zones of this global control plane.
    ///
    /// # Errors
    /// This does not fail in practice, because every socket address is a valid URI.
    pub fn new(global_cp: &BenchControlPlane) -> anyhow::Result<Self> {
        let address = SocketAddr::from((global_cp.ip, port::KDS));
        let endpoint = grpc::endpoint(address)?
            .connect_timeout(CONNECT)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        Ok(Self {
            address,
            endpoint,
            trust: global_cp.trust.of_many("h2"),
            resumes: AtomicBool::new(true),
            received: AtomicU64::new(0),
        })
    }

    /// Sets whether zones resume at their next connection, or get a full sync.
    pub fn resume(&self, resumes: bool) {
        self.resumes.store(resumes, Ordering::Relaxed);
    }

    /// Bytes of resources that all zones got since the last call.
    pub fn take_received(&self) -> u64 {
        self.received.swap(0, Ordering::Relaxed)
    }
}

/// A simulated zone control plane. [`SimulatedZone::run`] keeps it connected, and [`SimulatedZone::complete_at`] returns when it received a revision.
#[derive(Debug)]
pub struct SimulatedZone {
    shared: Arc<SimulatedZoneContext>,
    name: String,
    token: String,
    /// The revisions that the zone has completely received since the last [`SimulatedZone::forget`], each with its arrival time.
    complete: Mutex<Vec<(u64, Instant)>>,
    held: Mutex<Option<SyncPosition>>,
}

/// The position from which the zone can resume its sync. It is accumulated from the progress markers that the global control plane sends,
/// because each marker carries only the digests that changed.
#[derive(Debug, Default)]
struct SyncPosition {
    /// The last revision that the zone has received, in the format `<history>:<revision>`.
    revision: String,
    /// The digest of the synced resources, for each resource kind.
    digests: BTreeMap<String, u128>,
}

impl SyncPosition {
    fn take(&mut self, marker: &Received) -> anyhow::Result<()> {
        self.revision.clone_from(&marker.version);
        for encoded in &marker.resources {
            let Resource { name, version, .. } = Resource::decode(encoded.clone())?;
            self.digests.insert(name, u128::from_str_radix(&version, 16)?);
        }
        Ok(())
    }

    /// The value of [`RESUME_HEADER`].
    fn header(&self) -> String {
        let sum = self.digests.values().fold(0_u128, |sum, digest| sum.wrapping_add(*digest));
        format!("{}/{sum:032x}", self.revision)
    }
}

impl SimulatedZone {
    /// Creates a zone that is not connected yet.
    #[must_use]
    pub fn new(shared: Arc<SimulatedZoneContext>, name: String, token: String) -> Self {
        Self {
            shared,
            name,
            token,
            complete: Mutex::default(),
            held: Mutex::default(),
        }
    }

    /// Returns the time at which the zone had first received all changes up to `revision`.
    #[must_use]
    pub fn complete_at(&self, revision: u64) -> Option<Instant> {
        let complete = self.complete.lock();
        complete.iter().find(|(at, _)| *at >= revision).map(|(_, when)| *when)
    }

    /// Clears the recorded completion times.
    pub fn forget(&self) {
        self.complete.lock().clear();
    }

    /// Keeps the zone connected until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        let mut back_off = Backoff::new(BACK_OFF.0, BACK_OFF.1);
        for session in 1..=u64::MAX {
            let began = Instant::now();
            // Ignore the error: the global control plane logs the reason, and the benchmark notices the missing zone.
            let _ended = Box::pin(self.session(session)).await;
            if self.complete.lock().last().is_some_and(|(_, at)| *at > began) {
                back_off.reset();
            }
            pause_until(Instant::now() + back_off.next_delay()).await;
        }
    }

    /// Connects, and runs the zone's streams until one of them ends.
    async fn session(&self, session: u64) -> anyhow::Result<()> {
        let channel = grpc::connect(&self.shared.endpoint, self.shared.address, &self.shared.trust).await?;
        let (mut sync, global) = (
            KdsSyncServiceClient::new(channel.clone()),
            GlobalKdsServiceClient::new(channel.clone()),
        );
        let [mut configs, mut stats, mut clusters] = [global.clone(), global.clone(), global.clone()];
        tokio::select! {
            ended = self.down(channel, session) => ended,
            ended = silent(sync.zone_to_global_sync(self.request(session, stream::pending())?)) => ended,
            ended = silent(configs.stream_xds_configs(self.request(session, stream::pending())?)) => ended,
            ended = silent(stats.stream_stats(self.request(session, stream::pending())?)) => ended,
            ended = silent(clusters.stream_clusters(self.request(session, stream::pending())?)) => ended,
            ended = self.health(global, session) => ended,
        }
    }

    async fn health(&self, mut global: GlobalKdsServiceClient<Channel>, session: u64) -> anyhow::Result<()> {
        loop {
            let answer = global.health_check(self.request(session, ZoneHealthCheckRequest {})?).await?;
            pause_until(Instant::now() + ursa_sync::peer::heartbeat(answer.metadata())).await;
        }
    }

    /// Runs the stream on which the global control plane sends resources to the zone.
    async fn down(&self, channel: Channel, session: u64) -> anyhow::Result<()> {
        let me = LocalNodeInfo {
            zone: self.name.clone(),
            instance: format!("{}-1", self.name),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            config: "{}".to_owned(),
        };
        let (requests, outbound) = mpsc::channel(REQUESTS);
        let kinds = ALL.iter().filter(|kind| kind.descriptor().flags.requested_by_zone());
        for type_url in kinds.map(|kind| kind.name()).chain([PROGRESS_TYPE_URL]) {
            let request = DeltaDiscoveryRequest {
                node: Some(me.full_node()),
                type_url: type_url.to_owned(),
                resource_names_subscribe: vec!["*".to_owned()],
                ..DeltaDiscoveryRequest::default()
            };
            requests.send(request).await?;
        }
        let mut call = self.request(session, ReceiverStream::new(outbound))?;
        let held = self.held.lock().as_ref().map(SyncPosition::header);
        if let Some(held) = held.filter(|_| self.shared.resumes.load(Ordering::Relaxed)) {
            call.metadata_mut().insert(RESUME_HEADER, held.parse()?);
        }
        let mut grpc = Grpc::new(channel).max_decoding_message_size(MAX_DECODED_BYTES);
        grpc.ready().await?;
        let codec: ProstCodec<DeltaDiscoveryRequest, Received> = ProstCodec::default();
        let path = PathAndQuery::from_static("/kuma.mesh.v1alpha1.KDSSyncService/GlobalToZoneSync");
        let mut responses = grpc.streaming(call, path, codec).await?.into_inner();
        while let Some(response) = responses.message().await? {
            let bytes: usize = response.resources.iter().map(Bytes::len).sum();
            self.shared.received.fetch_add(bytes as u64, Ordering::Relaxed);
            if response.type_url == PROGRESS_TYPE_URL {
                self.note(&response)?;
            } else if response.type_url.starts_with("ursa.io/") {
                // Other `ursa.io/` types are announcements from the global control plane. They need no ACK.
                continue;
            }
            let accepted = DeltaDiscoveryRequest {
                node: Some(me.bare_node()),
                type_url: response.type_url,
                response_nonce: response.nonce,
                ..DeltaDiscoveryRequest::default()
            };
            requests.send(accepted).await?;
        }
        Ok(())
    }

    /// Records a progress marker, which says that the zone has everything up to its revision.
    fn note(&self, marker: &Received) -> anyhow::Result<()> {
        let now = Instant::now();
        let revision = marker.version.rsplit(':').next().and_then(|text| text.parse().ok());
        let revision = revision.with_context(|| format!("{:?} is no revision", marker.version))?;
        self.held.lock().get_or_insert_default().take(marker)?;
        self.complete.lock().push((revision, now));
        Ok(())
    }

    /// Builds a gRPC request with the metadata that a zone sends with every call.
    fn request<T>(&self, session: u64, message: T) -> anyhow::Result<Request<T>> {
        let mut request = Request::new(message);
        let metadata: &mut MetadataMap = request.metadata_mut();
        let session = session.to_string();
        let instance = format!("{}-1", self.name);
        let bearer = format!("Bearer {}", self.token);
        let fixed = [
            ("client-id", self.name.as_str()),
            ("version", env!("CARGO_PKG_VERSION")),
            ("kds-version", "v3"),
            ("zone-version", "v3"),
            (INSTANCE_HEADER, instance.as_str()),
            (SESSION_HEADER, session.as_str()),
            ("authorization", bearer.as_str()),
        ];
        let features = KdsPeerFeatures::OURS_IN_METADATA.names().map(|name| ("features", name));
        for (key, value) in fixed.into_iter().chain(features) {
            metadata.append(key, MetadataValue::try_from(value)?);
        }
        Ok(request)
    }
}

/// Keeps a stream open without sending anything, until the global control plane ends it.
async fn silent<T>(call: impl Future<Output = Result<Response<Streaming<T>>, Status>>) -> anyhow::Result<()> {
    let mut asked = call.await?.into_inner();
    while asked.message().await?.is_some() {}
    Ok(())
}
