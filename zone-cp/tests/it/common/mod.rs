//! A zone in memory: a store without disk, the reconciler and the data-plane server on a loopback port, for tests that talk to it
//! as a proxy would.
#![allow(dead_code, clippy::unwrap_used, reason = "each test file uses a part; tests may panic")]

use std::{net::SocketAddr, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::{Value, json};
use time::OffsetDateTime;
use tokio::sync::{mpsc, watch};
use tonic::{Request, Streaming, transport::Channel};
use ursa_model::{Kind, Labels, ResourceKey, Timestamp, ZoneName, kind::secret::Secret};
use ursa_pki::token::{self, DataplaneClaims, SigningKey};
use ursa_proto::discovery::{
    DeltaDiscoveryRequest, DeltaDiscoveryResponse, Node, aggregated_discovery_service_client::AggregatedDiscoveryServiceClient,
};
use ursa_runtime::{
    stages::PropagationLog,
    tasks::{TaskExitPolicy, TaskGroup},
};
use ursa_state::{
    ApplyOutcome, Changeset, HistoryId, ObservedStateStore, PutOp, RequestId, StoreCommand, StoreState, StoreView, WriteOp,
    WritePrecondition,
    events::{EventRecorder, NewEvent},
};
use ursa_test_kit::wait;
use ursa_zone_cp::{
    connections::ProxyRegistry,
    dp::{
        ads::{AdsServer, DataplaneRegistrar},
        bootstrap::{self, BootstrapHandler},
        drain::{self, DrainHandler},
        insight::InsightRecorder,
        names::{self, LongPollHandler},
        zone_acks::ZoneAckSource,
    },
    ingresses::{IngressMetrics, IngressProber, IngressReachability},
    metrics::XdsMetrics,
    reconcile::ZoneReconciler,
    to_store::ChangesetProposer,
    traffic::TrafficCollector,
};
use ursa_zone_envoy::ProxyConfigEncoder;
use ursa_zone_world::world::ZoneSnapshot;

/// The store's state with the index of its newest entry, and the channel that publishes its views.
type Shared = (Mutex<(StoreState, u64)>, watch::Sender<StoreView>);

/// A store of one process, without disk.
#[derive(Clone)]
pub struct MemoryStore(Arc<Shared>);

impl MemoryStore {
    pub fn new() -> Self {
        let mut state = StoreState::default();
        state.apply(1, &StoreCommand::Init { history: HistoryId(1) });
        let views = watch::Sender::new(state.view().clone());
        Self(Arc::new((Mutex::new((state, 1)), views)))
    }

    pub fn apply(&self, set: Changeset) -> ApplyOutcome {
        let mut guard = self.0.0.lock();
        guard.1 += 1;
        let index = guard.1;
        let applied = guard.0.apply(index, &StoreCommand::Change(set));
        self.0.1.send_replace(guard.0.view().clone());
        applied
    }

    pub fn put(&self, ops: Vec<WriteOp>) -> ApplyOutcome {
        let applied = self.apply(Changeset::atomic(RequestId(rand::random()), Timestamp::now(), ops));
        assert_eq!(applied.rejected, None);
        applied
    }

    pub fn view(&self) -> StoreView {
        self.0.1.borrow().clone()
    }

    pub fn subscribe(&self) -> watch::Receiver<StoreView> {
        self.0.1.subscribe()
    }
}

impl ChangesetProposer for MemoryStore {
    fn propose(&self, set: Changeset) -> BoxFuture<'static, Result<ApplyOutcome, String>> {
        let applied = self.apply(set);
        Box::pin(async move { Ok(applied) })
    }
}

pub fn put(kind: Kind, mesh: &str, name: &str, labels: &[(&str, &str)], spec: Value) -> WriteOp {
    let spec = (kind.descriptor().canonical)(spec).unwrap();
    let labels: Labels = labels.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect();
    WriteOp::Put(PutOp {
        key: ResourceKey::new(kind, mesh, name).unwrap(),
        labels,
        spec,
        status: None,
        owner: None,
        expect: WritePrecondition::Any,
    })
}

/// An in-memory zone control plane that tests connect to as a proxy would.
pub struct TestZone {
    pub store: MemoryStore,
    pub observed: ObservedStateStore,
    pub key: SigningKey,
    pub address: SocketAddr,
    pub tasks: TaskGroup,
    pub metrics: XdsMetrics,
    pub worlds: watch::Receiver<Arc<ZoneSnapshot>>,
    pub connections: ProxyRegistry,
    /// Hosts of the control planes that share the zone.
    pub nodes: Arc<Mutex<Vec<String>>>,
    reachability: IngressReachability,
    events: EventRecorder,
    happened: Mutex<mpsc::Receiver<NewEvent>>,
}

pub const MESH: &str = "default";

impl TestZone {
    /// Starts a zone `west` with the mesh `default` and a signing key for its tokens.
    pub async fn start() -> Self {
        Self::beside(None).await
    }

    /// Starts the zone with `zone_acks` standing in for the other zones.
    pub async fn beside(zone_acks: Option<Arc<dyn ZoneAckSource>>) -> Self {
        let zone: ZoneName = "west".parse().unwrap();
        let (tasks, store, observed) = (TaskGroup::new(), MemoryStore::new(), ObservedStateStore::default());
        let key = SigningKey::generate().unwrap();
        let secret = serde_json::to_value(Secret::of(key.private_pem().as_bytes())).unwrap();
        store.put(vec![
            put(Kind::Mesh, "", MESH, &[], json!({})),
            put(Kind::Secret, MESH, "dataplane-token-signing-key-default-1", &[], secret),
        ]);
        let propose: Arc<dyn ChangesetProposer> = Arc::new(store.clone());
        let (worlds, world_views) = watch::channel(Arc::new(ZoneSnapshot::empty(zone.clone())));
        let (connections, reachability) = (ProxyRegistry::default(), IngressReachability::default());
        let reconciler = ZoneReconciler {
            zone: zone.clone(),
            views: store.subscribe(),
            connections: connections.clone(),
            reachability: reachability.clone(),
            store: propose.clone(),
            worlds,
            observed: observed.clone(),
            events: Default::default(),
            issuer_keys: None,
            sign: ursa_zone_cp::signing::signers(None, None),
            other_zones: None,
        };
        tasks.spawn("reconcile", TaskExitPolicy::Shutdown, |cancel| reconciler.run(cancel));
        let registrar = DataplaneRegistrar::new(zone.clone(), store.subscribe(), propose);
        let metrics = XdsMetrics::default();
        let (events, happened) = EventRecorder::in_zone("west");
        let drain = DrainHandler {
            registrar: registrar.clone(),
            connections: connections.clone(),
            zone_acks,
        };
        let callable = LongPollHandler {
            registrar: registrar.clone(),
            connections: connections.clone(),
        };
        let ads = AdsServer {
            hold: Default::default(),
            registrar: registrar.clone(),
            worlds: world_views.clone(),
            connections: connections.clone(),
            insights: InsightRecorder::new(zone.clone(), "test", observed.clone(), store.subscribe()),
            generator: Arc::new(ProxyConfigEncoder::default()),
            metrics: metrics.clone(),
            stages: PropagationLog::new(1024),
            events: events.clone(),
            traffic: TrafficCollector::new(zone, &Default::default(), None),
            tasks: tasks.clone(),
            require_token: true,
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let nodes: Arc<Mutex<Vec<String>>> = Arc::default();
        let hosts = nodes.clone();
        let app = tonic::service::Routes::new(ursa_zone_xds::server::AdsGrpcService::new(ads))
            .into_axum_router()
            .merge(drain::router(drain))
            .merge(names::router(callable))
            .merge(bootstrap::router(BootstrapHandler {
                worlds: world_views.clone(),
                counts_calls: true,
                generator: Arc::new(ProxyConfigEncoder::default()),
                registrar,
                refusals: connections.refusals().clone(),
                events: events.clone(),
                ca_pem: "CA".into(),
                sans: Arc::from(["127.0.0.1".to_owned()]),
                port: address.port(),
                nodes: Arc::new(move || hosts.lock().clone()),
            }));
        let serving = tasks.clone();
        tasks.spawn("server", TaskExitPolicy::Ignore, move |cancel| {
            ursa_runtime::serve::http(listener, app, ursa_runtime::serve::ListenerLimits::default(), serving, cancel)
        });
        Self {
            store,
            observed,
            key,
            address,
            tasks,
            metrics,
            worlds: world_views,
            connections,
            nodes,
            reachability,
            events,
            happened: Mutex::new(happened),
        }
    }

    /// Starts probing the ingresses of other zones, as the real control plane does.
    pub fn probe_ingresses(&self) {
        let prober = IngressProber {
            worlds: self.worlds.clone(),
            connections: self.connections.clone(),
            reachability: self.reachability.clone(),
            events: self.events.clone(),
            metrics: IngressMetrics::default(),
        };
        self.tasks
            .spawn("ingress-probes", TaskExitPolicy::Shutdown, |cancel| prober.run(cancel));
    }

    /// Returns the events since the last call.
    pub fn happened(&self) -> Vec<NewEvent> {
        let mut happened = self.happened.lock();
        std::iter::from_fn(|| happened.try_recv().ok()).collect()
    }

    pub fn token(&self, claims: &DataplaneClaims) -> String {
        token::issue(&self.key, "1", claims, Duration::from_secs(3600), OffsetDateTime::now_utc())
            .unwrap()
            .token
    }

    pub fn token_for(&self, name: &str, workload: &str) -> String {
        self.token(&DataplaneClaims {
            name: name.into(),
            mesh: MESH.into(),
            workload: workload.into(),
            ..DataplaneClaims::default()
        })
    }

    /// Opens an ADS stream, and sends `first` as its first request.
    pub async fn stream(
        &self,
        token: Option<&str>,
        first: DeltaDiscoveryRequest,
    ) -> (mpsc::Sender<DeltaDiscoveryRequest>, Streaming<DeltaDiscoveryResponse>) {
        let channel = Channel::from_shared(format!("http://{}", self.address))
            .unwrap()
            .connect()
            .await
            .unwrap();
        let (requests, outbound) = mpsc::channel(16);
        requests.send(first).await.unwrap();
        let mut request = Request::new(tokio_stream::wrappers::ReceiverStream::new(outbound));
        if let Some(token) = token {
            request.metadata_mut().insert("authorization", token.parse().unwrap());
        }
        let responses = AggregatedDiscoveryServiceClient::new(channel)
            .delta_aggregated_resources(request)
            .await
            .unwrap()
            .into_inner();
        (requests, responses)
    }

    /// `POST /drain`.
    pub async fn drain(&self, body: Value) -> (u16, String) {
        self.post("/drain", body.to_string()).await
    }

    /// Sends one POST over HTTP/1.1, and returns the status and body.
    pub async fn post(&self, path: &str, body: String) -> (u16, String) {
        self.post_for("*/*", path, body).await
    }

    /// Sends one POST with this `Accept` header. Returns status and body.
    pub async fn post_for(&self, accept: &str, path: &str, body: String) -> (u16, String) {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let mut stream = tokio::net::TcpStream::connect(self.address).await.unwrap();
        let head = format!(
            "POST {path} HTTP/1.1\r\nhost: {}\r\naccept: {accept}\r\nconnection: close\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n",
            self.address,
            body.len()
        );
        stream.write_all(head.as_bytes()).await.unwrap();
        stream.write_all(body.as_bytes()).await.unwrap();
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await.unwrap();
        let answer = String::from_utf8_lossy(&answer).into_owned();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
    }

    /// Waits until a view of the store satisfies `f`.
    pub async fn wait(&self, what: &str, f: impl Fn(&StoreView) -> bool) {
        let mut views = self.store.subscribe();
        wait::within(what, views.wait_for(|v| f(v))).await.unwrap();
    }
}

fn text(s: &str) -> prost_types::Value {
    prost_types::Value {
        kind: Some(prost_types::value::Kind::StringValue(s.into())),
    }
}

/// The first request of a proxy: its node, and the subscription to clusters.
pub fn first_request(node_id: &str, dataplane: Option<&str>) -> DeltaDiscoveryRequest {
    let fields = dataplane.map(|d| ("dataplane.resource".to_owned(), text(d))).into_iter().collect();
    DeltaDiscoveryRequest {
        node: Some(Node {
            id: node_id.into(),
            cluster: String::new(),
            metadata: Some(prost_types::Struct { fields }),
        }),
        type_url: "type.googleapis.com/envoy.config.cluster.v3.Cluster".into(),
        ..DeltaDiscoveryRequest::default()
    }
}

/// Builds a Dataplane of the workload `backend`, as a proxy sends it.
pub fn backend(name: &str) -> String {
    json!({"type": "Dataplane", "mesh": MESH, "name": name, "labels": {"kuma.io/workload": "backend"},
        "networking": {"address": "127.0.2.10", "inbound": [{"port": 8080, "servicePort": 18080, "name": "http", "protocol": "http"}]}})
    .to_string()
}
