//! The zone's and the global's end of the sync over real gRPC and TLS on loopback, with stores in memory.
//!
//! Throughout the tests nothing may panic, and a refused message must change nothing that is stored.

mod events;
mod misuse;
mod nodes;
mod pipe;
mod questions;
mod quotas;
mod restart;
mod stock;
mod travel;
mod zone_acks;

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::testing::{InMemoryResourceStores, key, labels_of};
use futures::{FutureExt, future::BoxFuture};
use serde_json::{Value, json};
use tokio::{net::TcpListener, sync::mpsc, sync::watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Code, Request, Status,
    codec::CompressionEncoding,
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint},
};
use ursa_model::{
    Kind,
    kind::{secret::Secret as SecretSpec, zone_insight::ZoneInsight},
    labels::{DISPLAY_NAME, ORIGIN, WritingControlPlane, ZONE},
    wire,
};
use ursa_pki::token::{SigningKey, ZoneClaims, issue};
use ursa_proto::{
    discovery::{DeltaDiscoveryRequest, DeltaDiscoveryResponse, Resource},
    kds::{ZoneHealthCheckRequest, global_kds_service_client::GlobalKdsServiceClient, kds_sync_service_client::KdsSyncServiceClient},
};
use ursa_runtime::{PropagationLog, TaskExitPolicy, TaskGroup, serve, tls};
use ursa_state::{ApplyOutcome, Changeset, ControlPlaneRole, GlobalRevision};
use ursa_sync::{
    ChangesetSink, ChangesetSinkError, ClientConfig, GlobalNodeGroup, KdsClient, KdsClientDependencies, KdsClientStatus, KdsServer,
    KdsServerDependencies, KdsStreamClaims, MAX_DECODED_BYTES, PROGRESS_TYPE_URL, QuorumMonitor, ResourceSource, ServerConfig, SyncMetrics,
    ZoneTokenAuthenticator,
    client::{EventUploader, GlobalQuotaClient, ZoneAcks, ZoneTokenSource},
    peer::LocalNodeInfo,
};
use ursa_test_kit::{network, patience, wait};

#[derive(Clone)]
struct MemorySink(InMemoryResourceStores);

impl ChangesetSink for MemorySink {
    fn apply(&self, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, ChangesetSinkError>> {
        self.0.store(set).map(|r| r.map_err(ChangesetSinkError::Unavailable)).boxed()
    }

    fn barrier(&self) -> BoxFuture<'_, Result<(), ChangesetSinkError>> {
        futures::future::ready(Ok(())).boxed()
    }
}

/// One node's access to the store. No changeset reaches the store while a test holds `free` for writing.
#[derive(Clone, Default)]
struct Way {
    free: Arc<tokio::sync::RwLock<()>>,
    begun: Arc<AtomicU64>,
}

struct WaySink(InMemoryResourceStores, Way);

impl ChangesetSink for WaySink {
    fn apply(&self, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, ChangesetSinkError>> {
        async move {
            self.1.begun.fetch_add(1, Ordering::SeqCst);
            let free = self.1.free.read().await;
            let stored = self.0.store(set).await.map_err(ChangesetSinkError::Unavailable);
            drop(free);
            stored
        }
        .boxed()
    }

    fn barrier(&self) -> BoxFuture<'_, Result<(), ChangesetSinkError>> {
        futures::future::ready(Ok(())).boxed()
    }
}

/// A quorum that the test controls: milliseconds since the last contact.
#[derive(Default)]
struct FakeQuorum(AtomicU64);

impl QuorumMonitor for FakeQuorum {
    fn since_contact(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::SeqCst))
    }
}

/// A global, or one node of it, with its KDS port.
struct Global {
    name: &'static str,
    memory: InMemoryResourceStores,
    server: KdsServer,
    stages: PropagationLog,
    tasks: TaskGroup,
    address: SocketAddr,
    tls: tls::ServerTls,
    signing: SigningKey,
    quorum: Arc<FakeQuorum>,
    claims: KdsStreamClaims,
    way: Way,
    dir: Arc<tempfile::TempDir>,
}

fn source(memory: &InMemoryResourceStores) -> ResourceSource {
    ResourceSource::new(memory.role, memory.views(), memory.observed.clone())
}

impl Global {
    async fn start() -> Self {
        tls::install_provider();
        let memory = InMemoryResourceStores::new(ControlPlaneRole::Global, 0xa);
        let signing = SigningKey::generate().unwrap();
        let pem = serde_json::to_value(SecretSpec::of(signing.private_pem().as_bytes())).unwrap();
        memory.put(WritingControlPlane::Global, Kind::GlobalSecret, "", "zone-token-signing-key-1", pem);
        memory.put(WritingControlPlane::Global, Kind::Mesh, "", "default", json!({}));
        let dir = Arc::new(tempfile::tempdir().unwrap());
        let tls = tls::ServerTls::load_or_create(dir.path(), &tls::local_names()).unwrap();
        let listener = TcpListener::bind(network::next_address()).await.unwrap();
        let address = listener.local_addr().unwrap();
        Self::serve("global-1", memory, signing, dir, tls, listener, address)
    }

    /// Starts another node of the same global, as another process on the same store.
    async fn another(&self, name: &'static str) -> Self {
        let listener = TcpListener::bind(network::next_address()).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (memory, signing) = (self.memory.clone(), self.signing.clone());
        Self::serve(name, memory, signing, self.dir.clone(), self.tls.clone(), listener, address)
    }

    fn serve(
        name: &'static str,
        memory: InMemoryResourceStores,
        signing: SigningKey,
        dir: Arc<tempfile::TempDir>,
        tls: tls::ServerTls,
        listener: TcpListener,
        address: SocketAddr,
    ) -> Self {
        let (tasks, stages, way) = (TaskGroup::new(), PropagationLog::default(), Way::default());
        let parts = KdsServerDependencies {
            source: source(&memory),
            sink: Arc::new(WaySink(memory.clone(), way.clone())),
            auth: Arc::new(ZoneTokenAuthenticator::required(memory.views())),
            stages: stages.clone(),
            metrics: SyncMetrics::default(),
            tasks: tasks.clone(),
        };
        let config = ServerConfig {
            instance_id: name.into(),
            version: "0.1.0".into(),
            health_check_interval: Duration::from_secs(10),
        };
        let (quorum, claims) = (Arc::new(FakeQuorum::default()), KdsStreamClaims::new(name));
        let group = GlobalNodeGroup {
            quorum: quorum.clone(),
            claims: claims.clone(),
        };
        let server = KdsServer::in_group(config, parts, group);
        tasks.spawn("kds", TaskExitPolicy::Shutdown, |cancel| server.clone().run(cancel));
        let router = server.router();
        let (tls_config, listener_tasks) = (tls.server_config_for(&["h2"], tls::TlsVersions::Tls12AndTls13), tasks.clone());
        tasks.spawn("kds-port", TaskExitPolicy::Shutdown, |cancel| {
            serve::https(
                listener,
                tls_config,
                router,
                serve::ListenerLimits::default(),
                listener_tasks,
                cancel,
            )
        });
        Self {
            name,
            memory,
            server,
            stages,
            tasks,
            address,
            tls,
            signing,
            quorum,
            claims,
            way,
            dir,
        }
    }

    async fn stop(&self) {
        self.tasks.cancel_token().cancel();
        wait::within("the server ends", self.tasks.idle()).await;
        assert_eq!(self.tasks.panics(), 0);
    }

    /// Restarts the node as a new process, on the same store and port.
    async fn restart(self) -> Self {
        self.stop().await;
        let listener = TcpListener::bind(self.address).await.unwrap();
        let Self {
            name,
            memory,
            address,
            tls,
            signing,
            dir,
            ..
        } = self;
        Self::serve(name, memory, signing, dir, tls, listener, address)
    }

    fn token(&self, zone: &str) -> String {
        let claims = ZoneClaims {
            zone: zone.into(),
            scope: vec![],
        };
        issue(
            &self.signing,
            "1",
            &claims,
            Duration::from_secs(3600),
            time::OffsetDateTime::now_utc(),
        )
        .unwrap()
        .token
    }

    fn insight(&self, zone: &str) -> ZoneInsight {
        self.memory
            .get(Kind::ZoneInsight, "", zone)
            .and_then(|r| r.spec().ok())
            .unwrap_or_default()
    }

    async fn channel(&self) -> Channel {
        let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(self.tls.ca_pem()));
        Endpoint::from_shared(format!("https://{}", self.address))
            .unwrap()
            .tls_config(tls)
            .unwrap()
            .connect()
            .await
            .unwrap()
    }

    /// A plain gRPC client, to send anything that a zone could send.
    async fn raw(&self) -> KdsSyncServiceClient<Channel> {
        KdsSyncServiceClient::new(self.channel().await)
            .max_encoding_message_size(128 * 1024 * 1024)
            .accept_compressed(CompressionEncoding::Gzip)
    }

    /// Everything that is stored, for comparisons.
    fn everything(&self) -> Vec<String> {
        self.memory
            .view()
            .iter()
            .map(|r| format!("{:?}@{}", r.key, r.mod_revision))
            .collect()
    }
}

/// A zone with Ursa's client.
struct Zone {
    memory: InMemoryResourceStores,
    name: &'static str,
    status: watch::Receiver<KdsClientStatus>,
    zone_acks: ZoneAcks,
    quotas: GlobalQuotaClient,
    events: EventUploader,
    stages: PropagationLog,
    metrics: SyncMetrics,
    tasks: TaskGroup,
}

impl Zone {
    fn start(global: &Global, name: &'static str, history: u128) -> Self {
        Self::with(
            InMemoryResourceStores::new(ControlPlaneRole::Zone, history),
            global,
            name,
            ZoneTokenSource::Text(global.token(name).into()),
        )
    }

    fn with(memory: InMemoryResourceStores, global: &Global, name: &'static str, token: ZoneTokenSource) -> Self {
        Self::at(memory, global, vec![format!("grpcs://{}", global.address)], name, token)
    }

    /// A zone that has the addresses of several nodes.
    fn across(memory: InMemoryResourceStores, nodes: &[&Global], name: &'static str) -> Self {
        let addresses = nodes.iter().map(|n| n.address.to_string()).collect();
        let token = ZoneTokenSource::Text(nodes[0].token(name).into());
        Self::at(memory, nodes[0], addresses, name, token)
    }

    fn at(memory: InMemoryResourceStores, global: &Global, addresses: Vec<String>, name: &'static str, token: ZoneTokenSource) -> Self {
        let (tasks, stages, metrics) = (TaskGroup::new(), PropagationLog::default(), SyncMetrics::default());
        let config = ClientConfig {
            zone: name.parse().unwrap(),
            instance_id: uuid::Uuid::new_v4().to_string(),
            version: "0.1.0".into(),
            addresses,
            ca_pem: Some(global.tls.ca_pem().to_owned()),
            token,
            display_config: json!({"store": {"type": "embedded"}}).to_string(),
            keepalive: Duration::from_secs(20),
            compress: false,
        };
        let parts = KdsClientDependencies {
            source: source(&memory),
            sink: Arc::new(MemorySink(memory.clone())),
            stages: stages.clone(),
            metrics: metrics.clone(),
        };
        let (client, status) = KdsClient::new(config, parts).unwrap();
        client.answer_questions(Arc::new(questions::Echo));
        let (zone_acks, quotas, events) = (client.zone_acks(), client.quotas(), client.events());
        tasks.spawn("kds", TaskExitPolicy::Shutdown, |cancel| client.run(cancel));
        Self {
            memory,
            name,
            status,
            zone_acks,
            quotas,
            events,
            stages,
            metrics,
            tasks,
        }
    }

    fn put(&self, kind: Kind, name: &str, spec: Value) {
        self.memory.put(WritingControlPlane::Zone(self.name), kind, "default", name, spec);
    }

    async fn connected(&self) {
        wait::until("connected", async || self.status.borrow().connected.is_some()).await;
    }

    async fn caught_up(&self, global: &Global) {
        wait::until("the zone runs the newest revision", async || {
            self.memory.view().global() == Some(global.memory.view().at_global())
        })
        .await;
    }

    async fn stop(self) -> InMemoryResourceStores {
        self.tasks.cancel_token().cancel();
        wait::within("the zone ends", self.tasks.idle()).await;
        assert_eq!(self.tasks.panics(), 0);
        self.memory
    }
}

/// Number of changesets since a revision that changed a resource. (Others only record the global's revision.)
fn changesets_since(memory: &InMemoryResourceStores, revision: u64) -> usize {
    let view = memory.view();
    let changes = view.changes_since(revision).unwrap();
    changes.filter(|c| !c.changes.is_empty()).count()
}

fn permission() -> Value {
    let id = "spiffe://default.east.mesh.local/workload/frontend";
    json!({"targetRef": {"kind": "Mesh"}, "rules": [{"default": {"allow": [{"spiffeID": {"type": "Exact", "value": id}}]}}]})
}

fn address(port: u16) -> Value {
    json!({"address": "127.0.2.2", "port": port})
}

fn request<T>(message: T, pairs: &[(&'static str, &str)]) -> Request<T> {
    let mut request = Request::new(message);
    for (key, value) in pairs {
        request.metadata_mut().append(*key, value.parse().unwrap());
    }
    request
}

/// Opens ZoneToGlobalSync as `zone`; returns the channel for sending and the stream of responses.
async fn open_up(
    global: &Global,
    zone: &str,
    extra: &[(&'static str, &str)],
) -> (mpsc::Sender<DeltaDiscoveryResponse>, tonic::Streaming<DeltaDiscoveryRequest>) {
    let token = global.token(zone);
    let mut pairs = vec![("client-id", zone), ("authorization", token.as_str()), ("features", "hash-suffix")];
    pairs.extend(extra);
    let (tx, rx) = mpsc::channel(64);
    let stream = wait::within(
        "headers come at once",
        global.raw().await.zone_to_global_sync(request(ReceiverStream::new(rx), &pairs)),
    )
    .await
    .unwrap();
    (tx, stream.into_inner())
}

async fn end_of<T>(stream: &mut tonic::Streaming<T>) -> Status {
    wait::within("the stream ends", async {
        loop {
            match stream.message().await {
                Ok(Some(_)) => {}
                Ok(None) => panic!("a stream never ends with OK"),
                Err(status) => return status,
            }
        }
    })
    .await
}

fn zone_address(name: &str, spec: &Value) -> Resource {
    let bytes = wire::encode(Kind::MeshZoneAddress, "default", name, &labels_of(&[(ORIGIN, "zone")]), spec, None).unwrap();
    Resource {
        name: wire::kds_name("default", name),
        resource: Some(ursa_proto::Any {
            type_url: wire::RESOURCE_TYPE_URL.into(),
            value: bytes.to_vec().into(),
        }),
        ..Resource::default()
    }
}

fn response(type_url: &str, nonce: &str, resources: Vec<Resource>) -> DeltaDiscoveryResponse {
    DeltaDiscoveryResponse {
        type_url: type_url.into(),
        nonce: nonce.into(),
        resources,
        ..Default::default()
    }
}
