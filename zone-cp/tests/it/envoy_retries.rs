//! Counts how often applications receive a request, through real Envoys: with the defaults of a new mesh, in fail-over, at a gateway, and with
//! a user's MeshRetry. Needs Envoy.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{HeaderMap, Request, Response, body::Incoming, client::conn::http2, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use ursa_model::{Kind, labels};
use ursa_policy::defaults::initial_policies;
use ursa_test_kit::{network, wait};
use ursa_zone_envoy::ProxyConfigEncoder;
use ursa_zone_world::proxy::{NewProxyStream, ProxyCapacity};

use crate::{
    ads::TestAdsServer,
    envoy::{RunningEnvoy, binary, free_addresses},
    gateway::{rule, to, to_backend},
    support::{DemoAddresses, MESH, ZoneFixture, east, spiffe_id, west},
};

const UNDELIVERED: &str = "x-ursa-undelivered";
const BROKEN: &str = "x-ursa-broken";
const DEFAULT_RETRY: &str = "mesh-retry-all-default";
/// A pseudo method name. The test sends it as a POST with the gRPC content type.
const GRPC: &str = "gRPC";

/// How often the applications received each path.
type Received = Arc<Mutex<BTreeMap<String, usize>>>;

/// Starts an application for HTTP and gRPC. The first segment of the path selects its response.
async fn application(address: String, received: Received) {
    let listener = TcpListener::bind(address).await.unwrap();
    let respond = move |request: Request<Incoming>| {
        let received = received.clone();
        async move {
            let (head, body) = request.into_parts();
            body.collect().await.map_err(|_| "the request is incomplete")?;
            *received.lock().entry(head.uri.path().to_owned()).or_default() += 1;
            let grpc = |status: &str| {
                Response::builder()
                    .header("content-type", "application/grpc")
                    .header("grpc-status", status)
            };
            let response = match head.uri.path().split('/').nth(1).unwrap() {
                "reset" => return Err("the application resets the request"),
                // An application that is itself a proxy may copy the `UNDELIVERED` header from an upstream response into its own response.
                "relayed" => Response::builder().status(503).header(UNDELIVERED, "true").header(BROKEN, "true"),
                "unavailable" => grpc("14"),
                "ok" => grpc("0"),
                status => Response::builder().status(status),
            };
            Ok(response.body(Full::<Bytes>::default()).unwrap())
        }
    };
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = service_fn(respond.clone());
            tokio::spawn(async move {
                let server = auto::Builder::new(TokioExecutor::new());
                let _ = server.serve_connection(TokioIo::new(stream), service).await;
            });
        }
    });
}

/// The addresses at which a caller reaches one destination.
struct Destination {
    http: String,
    grpc: String,
}

/// Two zones with the policies of a new mesh. East has a frontend, a gateway and a backend; west has an ingress and a backend.
struct TwoZones {
    a: DemoAddresses,
    grpc_port: u16,
    zones: [(ZoneFixture, TestAdsServer); 2],
    /// The running Envoys, by zone index and proxy name.
    envoys: BTreeMap<(usize, &'static str), RunningEnvoy>,
    received: Received,
    local: Destination,
    remote: Destination,
    multi_zone: Destination,
    gateway: Destination,
}

const EAST: usize = 0;
const WEST: usize = 1;

impl TwoZones {
    /// Starts the Envoys, but no application.
    async fn start(binary: &Path) -> Self {
        let a = free_addresses();
        let (grpc_port, gateway_port) = (network::next_port(), network::next_port());
        let mut outbounds = Vec::new();
        let mut destination = |kind: &str, labels: Value| {
            let [http, grpc] = [a.backend_inbound, grpc_port].map(|port| {
                let (own, backend) = (network::next_port(), json!({"kind": kind, "labels": labels, "port": port}));
                outbounds.push(json!({"address": a.frontend, "port": own, "backendRef": backend}));
                format!("{}:{own}", a.frontend)
            });
            Destination { http, grpc }
        };
        let of_zone = |zone: &str| json!({labels::DISPLAY_NAME: "backend", labels::ZONE: zone});
        let gateway = format!("{}:{gateway_port}", a.frontend);
        let mut it = Self {
            local: destination("MeshService", of_zone("east")),
            remote: destination("MeshService", of_zone("west")),
            multi_zone: destination("MeshMultiZoneService", json!({labels::DISPLAY_NAME: "everywhere"})),
            gateway: Destination {
                http: gateway.clone(),
                grpc: gateway,
            },
            zones: [(east(&a), TestAdsServer::start().await), (west(&a), TestAdsServer::start().await)],
            envoys: BTreeMap::new(),
            received: Received::default(),
            grpc_port,
            a: a.clone(),
        };
        it.put_services();
        it.put_backend(EAST, "backend-1", &a.backend_east);
        it.put_backend(WEST, "backend-1", &a.backend_west);
        let east = &mut it.zones[EAST].0;
        east.put_dataplane("frontend-1", "frontend", json!({"address": a.frontend, "outbound": outbounds}));
        east.put_gateway_proxy("edge-1", &a.frontend);
        east.put_gateway(json!({"listeners": [{"name": "http", "port": gateway_port, "protocol": "HTTP"}]}));
        let mut grpc = rule("/", to_backend());
        grpc["matches"][0]["headers"] = json!([{"name": "content-type", "value": "application/grpc"}]);
        grpc["default"]["backendRefs"][0]["sectionName"] = "grpc".into();
        let routes = json!({"to": [to("", &[], json!([grpc, rule("/", to_backend())]))]});
        east.put_policy(Kind::MeshHTTPRoute, "all", routes);
        let backends = [(EAST, "backend-1"), (WEST, "backend-1"), (WEST, "zone-ingress")];
        for (zone, proxy) in backends.into_iter().chain([(EAST, "frontend-1"), (EAST, "edge-1")]) {
            it.run(binary, zone, proxy);
        }
        it.push().await;
        it
    }

    fn put_services(&mut self) {
        let ports = [("http", self.a.backend_inbound), ("grpc", self.grpc_port)];
        let of_service = ports.map(|(name, port)| json!({"name": name, "port": port, "targetPort": port, "appProtocol": name}));
        let of_all = ports.map(|(name, port)| json!({"name": name, "port": port, "appProtocol": name}));
        let selector = json!({"meshService": {"matchLabels": {labels::DISPLAY_NAME: "backend"}}});
        for (zone, _) in &mut self.zones {
            for (kind, name, spec) in initial_policies(MESH, &[]) {
                zone.put_policy(kind, &name, spec);
            }
            for of_zone in ["east", "west"] {
                zone.put_service("backend", of_zone, json!(of_service), &[spiffe_id(of_zone, "backend")], true);
            }
            let everywhere = json!({"selector": selector, "ports": of_all});
            zone.put_policy(Kind::MeshMultiZoneService, "everywhere", everywhere);
            zone.allow_frontend();
            zone.allow_gateway();
        }
    }

    fn put_backend(&mut self, zone: usize, name: &str, address: &str) {
        let inbound = [("http", self.a.backend_inbound), ("grpc", self.grpc_port)].map(
            |(name, port)| json!({"port": port, "servicePort": self.a.app_port, "serviceAddress": address, "name": name, "protocol": name}),
        );
        let zone = &mut self.zones[zone].0;
        zone.put_dataplane(name, "backend", json!({"address": address, "inbound": inbound}));
        zone.issue(name, "backend");
    }

    fn run(&mut self, binary: &Path, zone: usize, proxy: &'static str) {
        let envoy = RunningEnvoy::start(binary, &format!("default.{proxy}"), &self.zones[zone].1);
        self.envoys.insert((zone, proxy), envoy);
    }

    async fn start_application(&self, host: &str) {
        application(format!("{host}:{}", self.a.app_port), self.received.clone()).await;
    }

    /// Sends each Envoy its configuration, and waits until the Envoy uses that configuration.
    async fn push(&mut self) {
        for ((zone, proxy), envoy) in &self.envoys {
            let ((zone, ads), node) = (&mut self.zones[*zone], format!("default.{proxy}"));
            if proxy.starts_with("backend") {
                let capacity = Some(ProxyCapacity::default());
                zone.connect_as(
                    proxy,
                    NewProxyStream {
                        capacity,
                        ..NewProxyStream::default()
                    },
                );
            }
            let snapshot = zone.snapshot(proxy, &ProxyConfigEncoder::default());
            assert_eq!(snapshot.warnings, Vec::<String>::new());
            ads.serve(&node, snapshot);
            assert_eq!(ads.settled(&node).await, Vec::<String>::new());
            let is_active = async || envoy.stat("total_listeners_warming").await == 0 && envoy.stat("workers_started").await == 1;
            wait::until("the listeners are active", is_active).await;
        }
    }

    /// Sends one request that asks the application for `response`. Returns the HTTP or gRPC status,
    /// and how often applications received the request.
    async fn call(&self, to: &Destination, method: &str, response: &str) -> (u16, usize) {
        self.call_with(to, method, response, HeaderMap::new()).await
    }

    async fn call_with(&self, to: &Destination, method: &str, response: &str, headers: HeaderMap) -> (u16, usize) {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let path = format!("/{response}/{}", NEXT.fetch_add(1, Ordering::Relaxed));
        let request = Request::builder().uri(format!("http://backend{path}"));
        let (address, request, body) = match method {
            GRPC => (
                &to.grpc,
                request.method("POST").header("content-type", "application/grpc"),
                "\0\0\0\0\0",
            ),
            "GET" => (&to.http, request, ""),
            _ => (&to.http, request.method(method), "amount=100"),
        };
        let mut request = request.body(Full::<Bytes>::from(body)).unwrap();
        request.headers_mut().extend(headers);
        let stream = TokioIo::new(TcpStream::connect(address).await.unwrap());
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
        tokio::spawn(connection);
        let response = sender.send_request(request).await.unwrap();
        for name in [UNDELIVERED, BROKEN, "x-envoy-ratelimited"] {
            assert!(!response.headers().contains_key(name), "{name} is for proxies only");
        }
        let status = match method {
            GRPC => response.headers()["grpc-status"].to_str().unwrap().parse().unwrap(),
            _ => response.status().as_u16(),
        };
        (status, self.received.lock().get(&path).copied().unwrap_or_default())
    }

    async fn assert_delivered_once(&self, name: &str, to: &Destination) {
        for (method, response, status) in [
            ("POST", "504", 504),
            ("PATCH", "503", 503),
            ("POST", "reset", 503),
            ("POST", "relayed", 503),
            (GRPC, "unavailable", 14),
        ] {
            assert_eq!(self.call(to, method, response).await, (status, 1), "{name}: {method} {response}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delivered_request_is_retried_only_once_if_it_is_idempotent_and_unanswered() {
    let Some(binary) = binary() else { return };
    let mut it = TwoZones::start(&binary).await;
    it.start_application(&it.a.backend_east).await;
    it.start_application(&it.a.backend_west).await;
    for (name, to) in [("local", &it.local), ("remote", &it.remote), ("gateway", &it.gateway)] {
        it.assert_delivered_once(name, to).await;
        for (method, response, result) in [
            ("GET", "504", (504, 1)),
            ("GET", "reset", (503, 2)),
            ("GET", "relayed", (503, 1)),
            ("PUT", "503", (503, 1)),
            ("DELETE", "502", (502, 1)),
        ] {
            assert_eq!(it.call(to, method, response).await, result, "{name}: {method} {response}");
        }
    }
    it.assert_delivered_once("multi-zone", &it.multi_zone).await;
    for _ in 0..5 {
        assert_eq!(it.call(&it.multi_zone, "GET", "503").await, (503, 1));
        assert_eq!(it.call(&it.multi_zone, GRPC, "unavailable").await, (14, 1));
    }
    assert_eq!(it.envoys[&(EAST, "frontend-1")].stat(".ejections_enforced_total").await, 0);

    // Without a MeshRetry, only calls to a multi-zone service are retried.
    it.zones[EAST].0.delete_policy(Kind::MeshRetry, DEFAULT_RETRY);
    it.push().await;
    wait::until("retries are off", async || it.call(&it.local, "GET", "reset").await == (503, 1)).await;
    it.assert_delivered_once("fail-over", &it.multi_zone).await;
    assert_eq!(it.call(&it.multi_zone, "GET", "504").await, (504, 1));
    assert_eq!(it.call(&it.multi_zone, "GET", "reset").await, (503, 2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undelivered_request_goes_to_another_instance() {
    let Some(binary) = binary() else { return };
    let mut it = TwoZones::start(&binary).await;
    // The first backend has no application, the second works, and the third has no sidecar.
    let (second, third) = (it.a.ingress.clone(), it.a.frontend.clone());
    it.start_application(&second).await;
    it.put_backend(EAST, "backend-2", &second);
    it.put_backend(EAST, "backend-3", &third);
    it.run(&binary, EAST, "backend-2");
    it.push().await;
    for (name, to) in [("sidecar", &it.local), ("gateway", &it.gateway)] {
        for (method, response, status) in [("POST", "200", 200), ("GET", "200", 200), (GRPC, "ok", 0)] {
            for _ in 0..6 {
                assert_eq!(it.call(to, method, response).await, (status, 1), "{name}: {method}");
            }
        }
        let at_once = futures::future::join_all((0..90).map(|_| it.call(to, "GET", "200"))).await;
        assert_eq!(at_once, [(200, 1); 90], "{name}: many requests need a retry at once");
    }

    // The backend application in west is not running, so the backend's sidecar returns the error. Before the second call that sidecar is
    // stopped too, and the ingress then closes each connection.
    for (method, status) in [("POST", 503), (GRPC, 14)] {
        let retries = async || it.envoys[&(EAST, "frontend-1")].stat(".upstream_rq_retry").await;
        let before = retries().await;
        assert_eq!(it.call(&it.remote, method, "200").await, (status, 0));
        assert_eq!(retries().await - before, 5, "{method}");
        it.envoys.remove(&(WEST, "backend-1"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undelivered_request_fails_over_to_another_zone() {
    let Some(binary) = binary() else { return };
    for has_default_policy in [true, false] {
        let mut it = TwoZones::start(&binary).await;
        if !has_default_policy {
            it.zones[EAST].0.delete_policy(Kind::MeshRetry, DEFAULT_RETRY);
            it.push().await;
        }
        // The backend in east has a sidecar, but no application.
        it.start_application(&it.a.backend_west).await;
        for _ in 0..5 {
            assert_eq!(it.call(&it.multi_zone, "POST", "200").await, (200, 1));
            assert_eq!(it.call(&it.multi_zone, GRPC, "ok").await, (0, 1));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_retry_policy_overrides_the_safe_default() {
    let Some(binary) = binary() else { return };
    let mut it = TwoZones::start(&binary).await;
    it.start_application(&it.a.backend_east).await;
    let policy = |conf: Value| json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]});
    // The name `own` sorts after the name of the default MeshRetry.
    let own = policy(json!({"http": {"retryOn": ["GatewayError"]}, "grpc": {"numRetries": 2}}));
    let without_budget = policy(json!({"connectionLimits": {"maxRetries": 10}}));
    it.zones[EAST].0.put_policy(Kind::MeshCircuitBreaker, "own", without_budget);
    it.zones[EAST].0.put_policy(Kind::MeshRetry, "own", own);
    it.push().await;
    wait::until("a POST is retried", async || it.call(&it.local, "POST", "504").await == (504, 6)).await;
    wait::until("gRPC is retried", async || it.call(&it.local, GRPC, "unavailable").await == (14, 3)).await;

    let with_key = json!({"http": {"retriableRequestHeaders": [{"type": "Present", "name": "idempotency-key"}]}});
    it.zones[EAST].0.put_policy(Kind::MeshRetry, "own", policy(with_key));
    it.push().await;
    wait::until("the header decides", async || it.call(&it.local, "GET", "504").await == (504, 1)).await;
    let key = HeaderMap::from_iter([("idempotency-key".parse().unwrap(), "1".parse().unwrap())]);
    assert_eq!(it.call_with(&it.local, "POST", "reset", key).await, (503, 2));

    let by_response = json!({"http": {"retriableResponseHeaders": [{"type": "Present", "name": "grpc-status"}]}});
    it.zones[EAST].0.put_policy(Kind::MeshRetry, "own", policy(by_response));
    it.push().await;
    wait::until("the response decides", async || it.call(&it.local, "GET", "ok").await == (200, 6)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn budget_limits_retries_of_answers_but_not_those_that_a_dead_instance_needs() {
    let Some(binary) = binary() else { return };
    let mut it = TwoZones::start(&binary).await;
    // The first backend has no application, and the second works.
    let second = it.a.ingress.clone();
    it.start_application(&second).await;
    it.put_backend(EAST, "backend-2", &second);
    it.run(&binary, EAST, "backend-2");
    let conf = json!({"http": {"retryOn": ["5xx"]}, "grpc": {"numRetries": 5}});
    it.zones[EAST].0.put_policy(
        Kind::MeshRetry,
        "own",
        json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]}),
    );
    it.push().await;
    let it = &it;
    for to in [&it.local, &it.gateway] {
        for (method, error, good, status) in [("GET", "503", "200", 200), (GRPC, "unavailable", "ok", 0)] {
            let at_once = |response| futures::future::join_all((0..100).map(move |_| it.call(to, method, response)));
            wait::until("the policy applies", async || it.call(to, method, error).await.1 > 1).await;
            let began = tokio::time::Instant::now();
            let received: usize = at_once(error).await.iter().map(|(_, received)| received).sum();
            // The bucket holds up to ten tokens, and gains one in each second.
            let allowed = (100 + 10 + 1 + began.elapsed().as_secs() as usize) * 6 / 5;
            assert!((105..=allowed).contains(&received), "{method}: {received} of {allowed}");
            assert_eq!(at_once(good).await, [(status, 1); 100], "{method}");
        }
    }
}
