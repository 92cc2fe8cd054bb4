//! Tests that a change waits for no timer. Its path is: PUT at the global control plane's REST API -> its store -> KDS -> the
//! zone's store -> reconciler -> build -> the response on a proxy's delta ADS stream.
//!
//! The stores are in memory, and both servers talk gRPC over pipes. Everything else is real. tokio's clock is paused, and advances only when all
//! tasks are idle. So if any part waited for a timer, the clock would advance and the test's own, shorter timeout would expire first.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::{collections::VecDeque, future::Future, sync::Arc, time::Duration};

use axum::body::Body;
use futures::{FutureExt, future::BoxFuture};
use http::{Method, Request as HttpRequest, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{
    io::DuplexStream,
    sync::{mpsc, watch},
    time::Instant,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Request, Streaming,
    service::Routes,
    transport::{Channel, Endpoint, Server},
};
use tower::ServiceExt;
use ursa_backend::{ApiBackend, ControlPlaneMode, ProposeError, ReadFreshness, StoreUnavailable, bootstrap};
use ursa_model::{Kind, Timestamp, ZoneName, kind::ALL};
use ursa_proto::{
    discovery::{
        DeltaDiscoveryRequest, DeltaDiscoveryResponse, Node, aggregated_discovery_service_client::AggregatedDiscoveryServiceClient,
    },
    kds::kds_sync_service_client::KdsSyncServiceClient,
};
use ursa_rest::{ApiContext, ServerInfo};
use ursa_runtime::{PropagationLog, TaskExitPolicy, TaskGroup};
use ursa_state::{
    ApplyOutcome, Changeset, ControlPlaneRole, HistoryId, ObservedStateStore, RequestId, ResourceCatalog, StoreCommand, StoreState,
    StoreView, events::EventRecorder,
};
use ursa_sync::{
    ChangesetSink, ChangesetSinkError, KdsServer, KdsServerDependencies, ResourceSource, ServerConfig, SyncMetrics, ZoneAuth,
    ZoneAuthDenied,
    peer::{KdsPeerFeatures, LocalNodeInfo},
    receiver::{self, KdsReceiver},
    scope,
};
use ursa_zone_cp::{
    connections::ProxyRegistry,
    dp::{
        ads::{AdsServer, DataplaneRegistrar},
        insight::InsightRecorder,
    },
    ingresses::IngressReachability,
    metrics::XdsMetrics,
    reconcile::ZoneReconciler,
    to_store::ChangesetProposer,
    traffic::TrafficCollector,
};
use ursa_zone_envoy::ProxyConfigEncoder;
use ursa_zone_world::world::ZoneSnapshot;
use ursa_zone_xds::{server::AdsGrpcService, snapshot::XdsType};

/// A timeout that is shorter than any timer in the control planes. With tokio's paused clock, it expires as soon as all tasks are idle.
const NO_TIME: Duration = Duration::from_millis(1);
const ZONE: &str = "east";
const CALLER: &str = "spiffe://default.east.mesh.local/workload/frontend";

/// A control plane's store in memory.
#[derive(Clone)]
struct Memory {
    role: ControlPlaneRole,
    state: Arc<Mutex<(StoreState, u64)>>,
    views: watch::Sender<StoreView>,
    observed: ObservedStateStore,
}

impl Memory {
    fn new(role: ControlPlaneRole, history: u128) -> Self {
        let mut state = StoreState::default();
        state.apply(
            1,
            &StoreCommand::Init {
                history: HistoryId(history),
            },
        );
        let views = watch::Sender::new(state.view().clone());
        Self {
            role,
            state: Arc::new(Mutex::new((state, 1))),
            views,
            observed: ObservedStateStore::default(),
        }
    }

    fn change(&self, set: Changeset) -> ApplyOutcome {
        let mut guard = self.state.lock();
        let (state, index) = &mut *guard;
        *index += 1;
        let applied = state.apply(*index, &StoreCommand::Change(set));
        self.views.send_replace(state.view().clone());
        applied
    }

    fn picture(&self) -> ResourceCatalog {
        ResourceCatalog {
            role: self.role,
            durable: self.views.borrow().clone(),
            observed: self.observed.view(),
        }
    }
}

impl ApiBackend for Memory {
    fn catalog(&self, _: ReadFreshness) -> BoxFuture<'_, Result<ResourceCatalog, StoreUnavailable>> {
        async { Ok(self.picture()) }.boxed()
    }

    fn propose(&self, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, ProposeError>> {
        async { Ok(self.change(set)) }.boxed()
    }
}

impl ChangesetSink for Memory {
    fn apply(&self, set: Changeset) -> BoxFuture<'_, Result<ApplyOutcome, ChangesetSinkError>> {
        async { Ok(self.change(set)) }.boxed()
    }

    fn barrier(&self) -> BoxFuture<'_, Result<(), ChangesetSinkError>> {
        async { Ok(()) }.boxed()
    }
}

impl ChangesetProposer for Memory {
    fn propose(&self, set: Changeset) -> BoxFuture<'static, Result<ApplyOutcome, String>> {
        let applied = self.change(set);
        async { Ok(applied) }.boxed()
    }
}

/// Admits every zone, because this test is not about tokens.
struct Everybody;

impl ZoneAuth for Everybody {
    fn check(&self, _: &ZoneName, _: Option<&str>) -> Result<(), ZoneAuthDenied> {
        Ok(())
    }
}

/// Serves `routes` over an in-memory pipe, and returns the client's end.
fn serve(tasks: &TaskGroup, routes: Routes) -> DuplexStream {
    let (ours, theirs) = tokio::io::duplex(1024 * 1024);
    tasks.spawn("pipe", TaskExitPolicy::Ignore, move |_| async move {
        let incoming = tokio_stream::once(Ok::<_, std::io::Error>(ours));
        Server::builder().add_routes(routes).serve_with_incoming(incoming).await.unwrap();
    });
    theirs
}

async fn connect(pipe: DuplexStream) -> Channel {
    let mut pipe = Some(pipe);
    let connector = tower::service_fn(move |_| {
        let pipe = pipe.take();
        async move { pipe.map(TokioIo::new).ok_or_else(|| std::io::Error::other("the pipe is used up")) }
    });
    Endpoint::from_static("http://pipe")
        .connect_with_connector(connector)
        .await
        .unwrap()
}

/// The global control plane's side: the REST API and the KDS server.
struct Global {
    api: axum::Router,
    token: String,
    kds: Channel,
}

impl Global {
    async fn start(tasks: &TaskGroup) -> Self {
        let memory = Memory::new(ControlPlaneRole::Global, 0xa);
        let made = bootstrap::ensure_defaults(&memory, &ControlPlaneMode::Global, &bootstrap::BootstrapOptions::default())
            .await
            .unwrap();
        let info = ServerInfo {
            hostname: "global".into(),
            version: ServerInfo::DEFAULT_VERSION.into(),
            instance_id: "1".into(),
            based_on_kuma: None,
        };
        let stages = PropagationLog::new(1024);
        let api = ursa_rest::router(ApiContext::new(
            ControlPlaneMode::Global,
            Arc::new(memory.clone()),
            info,
            json!({}),
            stages.clone(),
        ));
        let server = KdsServer::new(
            ServerConfig {
                instance_id: "1".into(),
                version: "0".into(),
                health_check_interval: Duration::from_secs(10),
            },
            KdsServerDependencies {
                source: ResourceSource::new(ControlPlaneRole::Global, memory.views.subscribe(), memory.observed.clone()),
                sink: Arc::new(memory),
                auth: Arc::new(Everybody),
                stages,
                metrics: SyncMetrics::default(),
                tasks: tasks.clone(),
            },
        );
        let routes = Routes::from(server.router());
        tasks.spawn("kds", TaskExitPolicy::Shutdown, |cancel| server.run(cancel));
        let kds = connect(serve(tasks, routes)).await;
        Self {
            api,
            token: made.admin_token.unwrap(),
            kds,
        }
    }

    async fn put(&self, collection: &str, name: &str, kind: Kind, spec: Value) {
        let body = json!({"type": kind.name(), "mesh": "default", "name": name, "spec": spec});
        let request = HttpRequest::builder()
            .method(Method::PUT)
            .uri(format!("/meshes/default/{collection}/{name}"))
            .header("authorization", format!("Bearer {}", self.token))
            .header("content-type", "application/json")
            .body(Body::from(body.to_string()))
            .unwrap();
        let response = self.api.clone().oneshot(request).await.unwrap();
        assert!(matches!(response.status(), StatusCode::OK | StatusCode::CREATED), "{:?}", response);
    }
}

/// Runs the zone's side of the GlobalToZoneSync stream, and writes the changes that the receiver accepts to the zone's store.
async fn sync_down(memory: Memory, channel: Channel) {
    let mut receiver = KdsReceiver::new(receiver::KdsReceiverConfig {
        site: scope::KdsReceiverRole::Zone,
        identity: LocalNodeInfo {
            zone: ZONE.into(),
            instance: "z".into(),
            version: "0".into(),
            ..LocalNodeInfo::default()
        },
        kinds: ALL.iter().copied().filter(|k| k.descriptor().flags.requested_by_zone()).collect(),
        progress: true,
        known: None,
    });
    let (tx, rx) = mpsc::channel(128);
    let mut request = Request::new(ReceiverStream::new(rx));
    request.metadata_mut().insert("client-id", ZONE.parse().unwrap());
    let features: Vec<&str> = KdsPeerFeatures::OURS_IN_METADATA.names().collect();
    request.metadata_mut().insert("features", features.join(",").parse().unwrap());
    let mut actions: VecDeque<_> = receiver.handle(receiver::KdsReceiverEvent::Start, &memory.picture()).into();
    let mut request = Some(request);
    let mut responses: Option<Streaming<DeltaDiscoveryResponse>> = None;
    loop {
        while let Some(action) = actions.pop_front() {
            match action {
                receiver::KdsReceiverAction::Send(message) => tx.send(message).await.unwrap(),
                receiver::KdsReceiverAction::Apply(batch) => {
                    if !batch.ops.is_empty() || batch.global.is_some() {
                        let mut set = Changeset::each(RequestId(rand::random()), Timestamp::now(), batch.ops.clone());
                        set.global = batch.global;
                        memory.change(set);
                    }
                    memory.observed.apply(Timestamp::now(), batch.observations);
                    actions.extend(receiver.handle(receiver::KdsReceiverEvent::Stored { refused: Vec::new() }, &memory.picture()));
                }
                receiver::KdsReceiverAction::Report(report) => {
                    assert!(!matches!(report, receiver::KdsReceiverReport::Refused { .. }), "{report:?}")
                }
                receiver::KdsReceiverAction::Close(why) => panic!("{why}"),
            }
        }
        if let Some(request) = request.take() {
            responses = Some(
                KdsSyncServiceClient::new(channel.clone())
                    .global_to_zone_sync(request)
                    .await
                    .unwrap()
                    .into_inner(),
            );
        }
        match responses.as_mut().unwrap().message().await {
            Ok(Some(response)) => actions.extend(receiver.handle(receiver::KdsReceiverEvent::Response(response), &memory.picture())),
            // The stream has closed, which means that the test is over.
            Ok(None) | Err(_) => return,
        }
    }
}

/// The zone's side: the receiver of zone sync, the reconciler and the ADS server.
struct Zone {
    memory: Memory,
    ads: Channel,
}

impl Zone {
    async fn start(tasks: &TaskGroup, global: &Global) -> Self {
        let zone: ZoneName = ZONE.parse().unwrap();
        let memory = Memory::new(ControlPlaneRole::Zone, 0xb);
        let store: Arc<dyn ChangesetProposer> = Arc::new(memory.clone());
        let (worlds, world_views) = watch::channel(Arc::new(ZoneSnapshot::empty(zone.clone())));
        let connections = ProxyRegistry::default();
        let reconciler = ZoneReconciler {
            zone: zone.clone(),
            views: memory.views.subscribe(),
            connections: connections.clone(),
            reachability: IngressReachability::default(),
            store: store.clone(),
            worlds,
            observed: memory.observed.clone(),
            events: Default::default(),
            issuer_keys: None,
            other_zones: None,
            sign: ursa_zone_cp::signing::signers(None, None),
        };
        tasks.spawn("reconcile", TaskExitPolicy::Shutdown, |cancel| reconciler.run(cancel));
        let ads = AdsServer {
            hold: Default::default(),
            registrar: DataplaneRegistrar::new(zone.clone(), memory.views.subscribe(), store),
            worlds: world_views,
            connections,
            insights: InsightRecorder::new(zone.clone(), "z", memory.observed.clone(), memory.views.subscribe()),
            generator: Arc::new(ProxyConfigEncoder::default()),
            metrics: XdsMetrics::default(),
            stages: PropagationLog::new(1024),
            events: EventRecorder::default(),
            traffic: TrafficCollector::new(zone, &Default::default(), None),
            tasks: tasks.clone(),
            require_token: false,
        };
        let ads = connect(serve(tasks, Routes::new(AdsGrpcService::new(ads)))).await;
        let (down, kds) = (memory.clone(), global.kds.clone());
        tasks.spawn("kds-down", TaskExitPolicy::Ignore, |_| sync_down(down, kds));
        Self { memory, ads }
    }

    async fn wait(&self, what: &str, f: impl Fn(&StoreView) -> bool) {
        let mut views = self.memory.views.subscribe();
        at_once(what, views.wait_for(|v| f(v))).await.unwrap();
    }
}

/// An Envoy that accepts everything.
struct Proxy {
    requests: mpsc::Sender<DeltaDiscoveryRequest>,
    responses: Streaming<DeltaDiscoveryResponse>,
}

impl Proxy {
    async fn connect(zone: &Zone) -> Self {
        let dataplane = json!({"type": "Dataplane", "mesh": "default", "name": "backend-1", "labels": {"kuma.io/workload": "backend"},
            "networking": {"address": "127.0.1.10", "inbound": [{"port": 8080, "servicePort": 18080, "name": "http", "protocol": "http"}]}});
        let text = prost_types::Value {
            kind: Some(prost_types::value::Kind::StringValue(dataplane.to_string())),
        };
        let metadata = prost_types::Struct {
            fields: [("dataplane.resource".to_owned(), text)].into(),
        };
        let (requests, outbound) = mpsc::channel(64);
        for kind in [XdsType::Cluster, XdsType::Listener, XdsType::Route] {
            let subscribe = if kind == XdsType::Route {
                vec!["self_inbound_dp_http".to_owned()]
            } else {
                Vec::new()
            };
            let node = (kind == XdsType::Cluster).then(|| Node {
                id: "default.backend-1".into(),
                cluster: String::new(),
                metadata: Some(metadata.clone()),
            });
            let request = DeltaDiscoveryRequest {
                node,
                type_url: kind.type_url().into(),
                resource_names_subscribe: subscribe,
                ..DeltaDiscoveryRequest::default()
            };
            requests.send(request).await.unwrap();
        }
        let mut client = AggregatedDiscoveryServiceClient::new(zone.ads.clone());
        let responses = client
            .delta_aggregated_resources(Request::new(ReceiverStream::new(outbound)))
            .await
            .unwrap()
            .into_inner();
        Self { requests, responses }
    }

    /// Reads responses until one of type `kind` contains `text`.
    async fn until(&mut self, kind: XdsType, text: &str) {
        loop {
            let response = self.responses.message().await.unwrap().unwrap();
            let found = response.type_url == kind.type_url()
                && response
                    .resources
                    .iter()
                    .filter_map(|r| r.resource.as_ref())
                    .any(|any| any.value.windows(text.len()).any(|w| w == text.as_bytes()));
            let ack = DeltaDiscoveryRequest {
                type_url: response.type_url,
                response_nonce: response.nonce,
                ..DeltaDiscoveryRequest::default()
            };
            self.requests.send(ack).await.unwrap();
            if found {
                return;
            }
        }
    }
}

/// Awaits a future that must complete without the clock advancing.
async fn at_once<T>(what: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(NO_TIME, future).await {
        Ok(done) => done,
        Err(_) => panic!("{what}: nothing was left to do but wait for a timer"),
    }
}

#[tokio::test(start_paused = true)]
async fn change_reaches_xds_without_waiting_for_a_timer() {
    let tasks = TaskGroup::new();
    let global = Global::start(&tasks).await;
    let zone = Zone::start(&tasks, &global).await;
    zone.wait("the mesh reaches the zone", |v| v.list(Kind::Mesh).any(|m| m.name() == "default"))
        .await;
    let identity = json!({"selector": {"dataplane": {"matchLabels": {}}},
        "provider": {"type": "Bundled", "bundled": {"insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}}}});
    global.put("meshidentities", "identity", Kind::MeshIdentity, identity).await;
    zone.wait("the zone makes a CA and its MeshTrust", |v| v.list(Kind::MeshTrust).count() == 1)
        .await;
    let mut proxy = Proxy::connect(&zone).await;
    at_once("the first routes", proxy.until(XdsType::Route, "self_inbound_dp_http")).await;

    let start = Instant::now();
    let allow =
        json!({"targetRef": {"kind": "Mesh"}, "rules": [{"default": {"allow": [{"spiffeID": {"type": "Exact", "value": CALLER}}]}}]});
    global
        .put("meshtrafficpermissions", "allow-frontend", Kind::MeshTrafficPermission, allow)
        .await;
    at_once("the permission in the proxy's routes", proxy.until(XdsType::Route, CALLER)).await;
    assert_eq!(start.elapsed(), Duration::ZERO, "a timer is on the path of a change");

    // Test the check itself: it must detect a wait for a timer.
    ursa_runtime::lease::Deadline::after(Duration::from_secs(1)).passed().await;
    assert_eq!(start.elapsed(), Duration::from_secs(1));
    assert_eq!(tasks.panics(), 0);
}
