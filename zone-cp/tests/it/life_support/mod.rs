//! Test support: a zone control plane that can be restarted on its store, real proxies, and open-loop traffic between them, without retries.
#![allow(dead_code, reason = "each test file uses a part")]

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use axum::Router;
use serde_json::{Value, json};
use tempfile::TempDir;
use time::OffsetDateTime;
use tokio::{net::TcpListener, sync::watch, task::JoinHandle, time::timeout};
use tokio_util::sync::CancellationToken;
use ursa_model::{Kind, ZoneName, kind::secret::Secret};
use ursa_pki::token::{self, DataplaneClaims, SigningKey};
use ursa_proxy::{
    EnvoyAdminClient, EnvoySupervisor, ProxyConfig, ProxySpec,
    admin::AdminAddress,
    control_plane::{BootstrapRequest, ControlPlaneClient, DnsTableWatcher, RetrySchedule},
    envoy::KillSwitch,
    mesh_metric,
    metrics::SupervisorMetrics,
    readiness::SupervisorPhase,
    supervisor,
};
use ursa_runtime::{
    PropagationLog, Readiness, RedactedValue, TaskExitPolicy, TaskGroup, diagnostics, serve,
    tls::{self, ServerTls, TlsVersions},
};
use ursa_state::ObservedStateStore;
use ursa_sync::quotas::QuotaGrantor;
use ursa_zone_cp::{
    connections::ProxyRegistry,
    dp::{
        ads::{AdsServer, DataplaneRegistrar},
        bootstrap::{self, BootstrapHandler},
        drain::{self, DrainHandler},
        hds::HdsServer,
        insight::InsightRecorder,
        load::LoadReportServer,
        names::{self, LongPollHandler},
        questions::{self, AdminQueryHandler, AdminRequestBroker},
        traffic::{self as reports, TrafficReportHandler},
    },
    ingresses::IngressReachability,
    inspection::ProxyInspector,
    metrics::XdsMetrics,
    quotas::RateLimiter,
    reconcile::ZoneReconciler,
    to_store::ChangesetProposer,
    traffic::TrafficCollector,
};
use ursa_zone_envoy::ProxyConfigEncoder;
use ursa_zone_world::world::ZoneSnapshot;
use ursa_zone_xds::{hds::HealthDiscoveryServiceServer, rate_limits::RateLimitServiceServer};

use crate::common::{MESH, MemoryStore, put};

mod ending;
pub mod http;
mod traffic;

use ending::{RunningPlane, ZoneAtRestAssertions};
use http::{PlainHttpConnection, PlainHttpResponse};
pub use traffic::{TrafficGenerator, TrafficOutcome};
use ursa_test_kit::{network, patience, wait};

const ZONE: &str = "west";

/// A test zone. It keeps its store, keys and addresses across restarts of its control plane.
pub struct RestartableZone {
    pub dir: TempDir,
    pub store: MemoryStore,
    pub observed: ObservedStateStore,
    key: SigningKey,
    tls: ServerTls,
    envoy: PathBuf,
    subnet: network::LoopbackSubnet,
    /// The host name or address that proxies use for the control plane.
    host: String,
    pub address: SocketAddr,
    /// The mock global control plane that counts the zone's rate limits.
    quotas: Option<Arc<dyn QuotaGrantor>>,
    pub plane: Option<RunningControlPlane>,
    pub end: Arc<ZoneAtRestAssertions>,
}

/// A running control plane.
pub struct RunningControlPlane {
    pub tasks: TaskGroup,
    pub connections: ProxyRegistry,
    pub metrics: XdsMetrics,
    pub inspection: ProxyInspector,
    /// The router that handles `POST /traffic`.
    pub reports: Router,
}

impl RestartableZone {
    /// Starts a zone in which every workload has an identity and may call every other workload.
    /// There are no retries. Certificates are valid for `expiry`.
    pub async fn start(envoy: PathBuf, expiry: &str) -> Self {
        Self::start_as(envoy, expiry, None, None).await
    }

    /// Starts a zone that shares its rate limits through `quotas`.
    pub async fn start_with_quotas(envoy: PathBuf, quotas: Arc<dyn QuotaGrantor>) -> Self {
        Self::start_as(envoy, "24h", None, Some(quotas)).await
    }

    /// Starts a zone. `named` optionally gives the host name of the control plane and the IP address on which the control plane listens.
    pub async fn start_as(envoy: PathBuf, expiry: &str, named: Option<(&str, IpAddr)>, quotas: Option<Arc<dyn QuotaGrantor>>) -> Self {
        tls::install_provider();
        let subnet = network::next_subnet();
        let dir = tempfile::Builder::new().prefix("ursa-life-").tempdir().unwrap();
        let own = subnet.host(1).to_string();
        let (host, ip) = named.unwrap_or_else(|| (own.as_str(), own.parse().unwrap()));
        let address = SocketAddr::new(ip, network::next_port());
        let tls = ServerTls::load_or_create(&dir.path().join("tls"), &[host.to_owned()]).unwrap();
        let key = SigningKey::generate().unwrap();
        let secret = serde_json::to_value(Secret::of(key.private_pem().as_bytes())).unwrap();
        let identity = json!({
            "selector": {"dataplane": {"matchLabels": {}}},
            "spiffeID": {"trustDomain": "{{ .Mesh }}.{{ .Zone }}.mesh.local", "path": "/workload/{{ .Workload }}"},
            "provider": {"type": "Bundled", "bundled": {"meshTrustCreation": "Enabled", "insecureAllowSelfSigned": true,
                "autogenerate": {"enabled": true}, "certificateParameters": {"expiry": expiry}}}});
        let permission = json!({"rules": [{"default": {"allow": [{"spiffeID": {"type": "Prefix", "value": "spiffe://default.west.mesh.local/workload"}}]}}]});
        let store = MemoryStore::new();
        store.put(vec![
            put(Kind::Mesh, "", MESH, &[], json!({})),
            put(Kind::Secret, MESH, "dataplane-token-signing-key-default-1", &[], secret),
            put(Kind::MeshIdentity, MESH, "identity", &[], identity),
            put(Kind::MeshTrafficPermission, MESH, "allow", &[], permission),
        ]);
        let mut life = Self {
            dir,
            store,
            observed: ObservedStateStore::default(),
            key,
            tls,
            envoy,
            host: host.to_owned(),
            subnet,
            address,
            quotas,
            plane: None,
            end: Arc::default(),
        };
        life.start_plane().await;
        life
    }

    /// Starts the control plane, on what is in the store.
    pub async fn start_plane(&mut self) {
        let zone: ZoneName = ZONE.parse().unwrap();
        let tasks = TaskGroup::new();
        let propose: Arc<dyn ChangesetProposer> = Arc::new(self.store.clone());
        let (worlds, world_views) = watch::channel(Arc::new(ZoneSnapshot::empty(zone.clone())));
        let connections = ProxyRegistry::default();
        let reconciler = ZoneReconciler {
            zone: zone.clone(),
            views: self.store.subscribe(),
            connections: connections.clone(),
            reachability: IngressReachability::default(),
            store: propose.clone(),
            worlds,
            observed: self.observed.clone(),
            events: Default::default(),
            issuer_keys: None,
            sign: ursa_zone_cp::signing::signers(None, None),
            other_zones: None,
        };
        tasks.spawn("reconcile", TaskExitPolicy::Shutdown, |cancel| reconciler.run(cancel));
        let registrar = DataplaneRegistrar::new(zone.clone(), self.store.subscribe(), propose);
        let metrics = XdsMetrics::default();
        let drain = DrainHandler {
            registrar: registrar.clone(),
            connections: connections.clone(),
            zone_acks: None,
        };
        let hds = HdsServer {
            registrar: registrar.clone(),
            connections: connections.clone(),
            tasks: tasks.clone(),
        };
        let callable = LongPollHandler {
            registrar: registrar.clone(),
            connections: connections.clone(),
        };
        let questions = AdminQueryHandler {
            registrar: registrar.clone(),
            connections: connections.clone(),
            desk: AdminRequestBroker::default(),
        };
        let limiter = RateLimiter::new(registrar.clone(), self.quotas.clone());
        let taking = limiter.clone();
        tasks.spawn("quotas", TaskExitPolicy::Shutdown, |cancel| taking.run(cancel));
        let traffic = TrafficCollector::new(zone.clone(), &Default::default(), None);
        let inspection = ProxyInspector::new(
            world_views.clone(),
            self.store.subscribe(),
            connections.clone(),
            questions.desk.clone(),
            traffic.clone(),
            Arc::new(ProxyConfigEncoder::default()),
        );
        let reports = TrafficReportHandler {
            registrar: registrar.clone(),
            connections: connections.clone(),
            worlds: world_views.clone(),
            traffic: traffic.clone(),
        };
        let ads = AdsServer {
            hold: Default::default(),
            registrar: registrar.clone(),
            worlds: world_views.clone(),
            connections: connections.clone(),
            insights: InsightRecorder::new(zone.clone(), "test", self.observed.clone(), self.store.subscribe()),
            generator: Arc::new(ProxyConfigEncoder::default()),
            metrics: metrics.clone(),
            stages: PropagationLog::new(1024),
            events: Default::default(),
            traffic,
            tasks: tasks.clone(),
            require_token: true,
        };
        let app: Router = tonic::service::Routes::new(ursa_zone_xds::server::AdsGrpcService::new(ads))
            .add_service(HealthDiscoveryServiceServer::new(hds))
            .add_service(RateLimitServiceServer::new(limiter))
            .add_service(LoadReportServer::service(reports.clone(), tasks.clone()))
            .into_axum_router()
            .merge(reports::router(reports.clone()))
            .merge(drain::router(drain))
            .merge(names::router(callable))
            .merge(questions::router(questions))
            .merge(bootstrap::router(BootstrapHandler {
                worlds: world_views,
                counts_calls: true,
                generator: Arc::new(ProxyConfigEncoder::default()),
                registrar,
                refusals: connections.refusals().clone(),
                events: Default::default(),
                ca_pem: self.tls.ca_pem().into(),
                sans: Arc::from([self.host.clone()]),
                port: self.address.port(),
                nodes: Arc::new(Vec::new),
            }));
        let listener = TcpListener::bind(self.address).await.unwrap();
        let config = self.tls.server_config_for(&["h2", "http/1.1"], TlsVersions::Tls12AndTls13);
        let owner = tasks.clone();
        tasks.spawn("server", TaskExitPolicy::Ignore, move |cancel| {
            serve::https(listener, config, app, serve::ListenerLimits::default(), owner, cancel)
        });
        *self.end.plane.lock() = Some(RunningPlane(inspection.clone(), self.store.clone()));
        self.plane = Some(RunningControlPlane {
            tasks,
            connections,
            metrics,
            inspection,
            reports: reports::router(reports),
        });
    }

    /// Ends the control plane; the store stays.
    pub async fn stop_plane(&mut self) {
        let plane = self.plane.take().unwrap();
        self.end.plane.lock().take();
        plane.tasks.shutdown(Duration::from_secs(10)).await;
        assert_eq!(plane.tasks.panics(), 0);
    }

    pub fn connections(&self) -> &ProxyRegistry {
        &self.plane.as_ref().unwrap().connections
    }

    /// Waits for a condition on the store.
    pub async fn wait(&self, what: &str, f: impl Fn(&ursa_state::StoreView) -> bool) {
        let mut views = self.store.subscribe();
        wait::within(what, views.wait_for(|v| f(v))).await.unwrap();
    }

    pub fn ip(&self, host: u8) -> String {
        self.subnet.host(host).to_string()
    }

    pub fn token(&self, name: &str, workload: &str) -> String {
        self.token_with(name, workload, &[])
    }

    /// Issues a dataplane token. Each tag named in the `enabled` parameter gets the value `"enabled"` in the token. Such tags allow the
    /// proxy to be a zone ingress or egress.
    fn token_with(&self, name: &str, workload: &str, enabled: &[&str]) -> String {
        let tags = enabled.iter().map(|label| ((*label).to_owned(), vec!["enabled".to_owned()]));
        let claims = DataplaneClaims {
            name: name.into(),
            mesh: MESH.into(),
            workload: workload.into(),
            tags: tags.collect(),
            ..DataplaneClaims::default()
        };
        token::issue(&self.key, "1", &claims, Duration::from_secs(3600), OffsetDateTime::now_utc())
            .unwrap()
            .token
    }

    /// Starts an application at `host`, and a sidecar in front of it as [`Self::proxy`] does.
    pub async fn workload(&self, name: &str, workload: &str, host: u8, outbound: Option<(u16, &str)>) -> RunningSidecar {
        application(name, SocketAddr::new(self.ip(host).parse().unwrap(), APPLICATION)).await;
        self.proxy(name, workload, host, outbound).await
    }

    /// Starts an Envoy as a stock kuma-dp runs it. Only the Envoy talks to the control plane.
    pub async fn stock(&self, name: &str, workload: &str, host: u8) -> KumaProxy {
        application(name, SocketAddr::new(self.ip(host).parse().unwrap(), APPLICATION)).await;
        self.stock_of(name, workload, self.dataplane(name, workload, host, None)).await
    }

    /// Starts a stock proxy with this Dataplane, and without an application.
    pub async fn stock_of(&self, name: &str, workload: &str, dataplane: Value) -> KumaProxy {
        let dir = tempfile::Builder::new().prefix("ursa-dp-").tempdir().unwrap();
        let request = BootstrapRequest {
            mesh: MESH.into(),
            name: name.into(),
            dataplane_token: Some(self.token(name, workload)),
            dataplane_resource: Some(dataplane.to_string()),
            ca_cert: self.tls.ca_pem().to_owned(),
            workdir: dir.path().display().to_string(),
            ..BootstrapRequest::default()
        };
        let bootstrap = self.client().fetch(&request, &CancellationToken::new()).await;
        let config = dir.path().join("bootstrap.yaml");
        std::fs::write(&config, bootstrap.unwrap_or_else(|e| panic!("{e}")).yaml).unwrap();
        let log = std::fs::File::create(dir.path().join("envoy.log")).unwrap();
        let child = std::process::Command::new(&self.envoy)
            .args([
                "--disable-hot-restart",
                "--concurrency",
                "1",
                "--drain-strategy",
                "immediate",
                "--config-path",
            ])
            .arg(&config)
            .stdin(std::process::Stdio::null())
            .stdout(std::process::Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        KumaProxy {
            child,
            admin: EnvoyAdminClient::new(AdminAddress::Unix(dir.path().join("kuma-envoy-admin.sock"))),
            dir,
            end: self.end.clone(),
        }
    }

    /// Whether a stock proxy's Envoy has reported over HDS that it is live. Envoy checks and reports once a second.
    pub async fn stock_is_live(&self, stock: &KumaProxy) -> bool {
        let stats = stock.admin.stats("system_envoy_admin.health_check.success").await.unwrap();
        let text = String::from_utf8_lossy(&stats).into_owned();
        let successes = text
            .lines()
            .filter_map(|l| l.rsplit_once(": "))
            .filter_map(|(_, n)| n.trim().parse::<u64>().ok());
        successes.sum::<u64>() >= 3
    }

    fn client(&self) -> ControlPlaneClient {
        let retry = RetrySchedule {
            backoff: Duration::from_millis(200),
            max_duration: patience::deadline(),
        };
        let url = format!("https://{}:{}", self.host, self.address.port());
        let ca = self.tls.ca_pem().as_bytes();
        ControlPlaneClient::new(
            vec![url.parse().unwrap()],
            ca,
            retry,
            SupervisorMetrics::default().bootstrap_retries,
        )
        .unwrap()
    }

    pub fn dataplane(&self, name: &str, workload: &str, host: u8, outbound: Option<(u16, &str)>) -> Value {
        let ip = self.ip(host);
        let mut networking = json!({"address": ip, "inbound": [
            {"port": INBOUND, "servicePort": APPLICATION, "serviceAddress": ip, "name": "http", "protocol": "http"}]});
        if let Some((port, to)) = outbound {
            networking["outbound"] = json!([{"address": ip, "port": port,
                "backendRef": {"kind": "MeshService", "labels": {"kuma.io/display-name": to}, "port": INBOUND}}]);
        }
        json!({"type": "Dataplane", "mesh": MESH, "name": name, "labels": {"kuma.io/workload": workload}, "networking": networking})
    }

    /// Starts a sidecar with a real Envoy, and waits until it is ready. `outbound` is a local port
    /// and the workload that it leads to.
    pub async fn proxy(&self, name: &str, workload: &str, host: u8, outbound: Option<(u16, &str)>) -> RunningSidecar {
        let mut spec = ProxySpec::new(MESH, name);
        spec.dataplane = Some(self.dataplane(name, workload, host, outbound).to_string());
        self.sidecar(spec, self.token(name, workload)).await
    }

    /// Like [`Self::proxy`], with a certificate and key for the metrics listener.
    pub async fn proxy_with_certificate(&self, name: &str, host: u8, certificate: (PathBuf, PathBuf)) -> RunningSidecar {
        let mut spec = ProxySpec::new(MESH, name);
        spec.dataplane = Some(self.dataplane(name, name, host, None).to_string());
        spec.metrics_certificate = Some(certificate);
        self.sidecar(spec, self.token(name, name)).await
    }

    /// Starts a proxy with this `networking` section. `name` is both the proxy's name and its workload name. See [`Self::token_with`] for
    /// `enabled`.
    pub async fn run(&self, name: &str, networking: Value, enabled: &[&str]) -> RunningSidecar {
        let dataplane =
            json!({"type": "Dataplane", "mesh": MESH, "name": name, "labels": {"kuma.io/workload": name}, "networking": networking});
        let mut spec = ProxySpec::new(MESH, name);
        spec.dataplane = Some(dataplane.to_string());
        self.sidecar(spec, self.token_with(name, name, enabled)).await
    }

    async fn sidecar(&self, spec: ProxySpec, token: String) -> RunningSidecar {
        let tasks = TaskGroup::new();
        let work_dir = tempfile::Builder::new().prefix("ursa-dp-").tempdir().unwrap();
        let (phase, phases) = watch::channel(SupervisorPhase::Starting);
        let (readiness, switch, metrics) = (Readiness::new(), KillSwitch::default(), SupervisorMetrics::default());
        let mut config = ProxyConfig::default();
        config.drain.time = Duration::from_secs(20);
        config.drain.quiet = Duration::from_millis(300);
        config.envoy.concurrency = Some(1);
        let client = self.client();
        let cancel = CancellationToken::new();
        let name = spec.name.clone();
        let token = ursa_proxy::token::DataplaneToken::new(Some(RedactedValue::new(token)));
        mesh_metric::start(mesh_metric::MetricsContext {
            tasks: tasks.clone(),
            registry: diagnostics::new_registry(),
            feed: DnsTableWatcher::new(client.clone(), MESH, &name, token.clone()),
            phases: phases.clone(),
            folder: work_dir.path().to_owned(),
            sockets: Default::default(),
            redirected: false,
        });
        let questions = ursa_proxy::control_plane::AdminRelay::new(client.clone(), MESH, &name, token.clone(), &spec.instance);
        tasks.spawn("questions", TaskExitPolicy::Ignore, |cancel| questions.answer(phases, cancel));
        let supervisor = EnvoySupervisor {
            config,
            spec,
            client,
            envoy: self.envoy.clone(),
            work_dir: work_dir.path().to_owned(),
            given_ca: Some(self.tls.ca_pem().to_owned()),
            token,
            tasks: tasks.clone(),
            switch: switch.clone(),
            guarded: false,
            phase,
            readiness: readiness.clone(),
            metrics,
            hot_restart: None,
            logs_to_stdout: false,
            pre_stop: CancellationToken::new(),
        };
        let running = tokio::spawn(supervisor.run(cancel.clone()));
        let sidecar = RunningSidecar {
            name,
            admin: EnvoyAdminClient::new(AdminAddress::Unix(work_dir.path().join("kuma-envoy-admin.sock"))),
            cancel,
            running: Some(running),
            switch,
            tasks,
            dir: Some(work_dir),
            end: self.end.clone(),
        };
        // The readiness flag is also true before the proxy has started, so check that its Envoy is live too.
        wait::until(&format!("{} is ready", sidecar.name), async || {
            readiness.is_ready() && sidecar.admin.ready().await.is_ok_and(|state| state.live)
        })
        .await;
        sidecar
    }
}

impl Drop for RestartableZone {
    fn drop(&mut self) {
        self.end.assert_before(None, |_| ());
    }
}

/// Port of every application.
pub const APPLICATION: u16 = 18080;
/// Port of every inbound.
pub const INBOUND: u16 = 8080;

/// A running sidecar; its Envoy is killed when this is dropped.
pub struct RunningSidecar {
    pub name: String,
    pub admin: EnvoyAdminClient,
    cancel: CancellationToken,
    running: Option<JoinHandle<Result<(), supervisor::Error>>>,
    switch: KillSwitch,
    tasks: TaskGroup,
    dir: Option<TempDir>,
    end: Arc<ZoneAtRestAssertions>,
}

impl RunningSidecar {
    /// Stops the sidecar gracefully, as SIGTERM does, and waits for its end.
    pub async fn stop(mut self) {
        self.cancel.cancel();
        let ended = timeout(patience::deadline(), self.running.take().unwrap()).await;
        ended.expect("it ends").expect("no panic").expect("an orderly end");
        self.tasks.shutdown(Duration::from_secs(5)).await;
    }

    /// Returns the sum of the statistics whose names match `filter`. The filter is an RE2
    /// expression of letters, digits, `.`, `_` and `*`.
    pub async fn stat(&self, filter: &str) -> u64 {
        let page = self.admin.stats(filter).await.unwrap();
        String::from_utf8_lossy(&page)
            .lines()
            .filter_map(|l| l.split_once(": "))
            .filter_map(|(_, v)| v.trim().parse::<u64>().ok())
            .sum()
    }
}

impl Drop for RunningSidecar {
    fn drop(&mut self) {
        // A sidecar that was stopped has no Envoy any more.
        let Some(dir) = self.dir.take().filter(|_| self.running.is_some() || std::thread::panicking()) else {
            return;
        };
        let work_dir = dir.path().to_owned();
        self.end.assert_before(Some(&work_dir), |has_failed| {
            self.switch.kill();
            if has_failed {
                eprintln!("{}: log and bootstrap are kept in {}", self.name, dir.keep().display());
            }
        });
    }
}

/// An Envoy that runs as under an unmodified kuma-dp, without Ursa's sidecar process. It is killed when dropped.
pub struct KumaProxy {
    child: std::process::Child,
    pub admin: EnvoyAdminClient,
    dir: TempDir,
    end: Arc<ZoneAtRestAssertions>,
}

impl Drop for KumaProxy {
    fn drop(&mut self) {
        let is_running = self.child.try_wait().is_ok_and(|exit| exit.is_none());
        self.end.assert_before(is_running.then(|| self.dir.path()), |_| {
            let _ = self.child.kill();
            let _ = self.child.wait();
        });
    }
}

/// An application that answers with its name, for as long as the test runs.
pub async fn application(name: &str, at: SocketAddr) {
    let listener = TcpListener::bind(at).await.unwrap();
    let name: Arc<str> = name.into();
    let answer = move || {
        let name = name.clone();
        async move { name.to_string() }
    };
    tokio::spawn(async move { axum::serve(listener, Router::new().fallback(answer)).await });
}

/// Sends one request over a new connection. Returns the name of the instance that answered.
pub async fn ask(address: SocketAddr) -> Result<String, String> {
    named(PlainHttpConnection::open(address).await?.get().await)
}

fn named(answer: Result<PlainHttpResponse, String>) -> Result<String, String> {
    let answer = answer?;
    match answer.status {
        200 => Ok(answer.body),
        status => Err(format!("{status} {:?}", answer.body)),
    }
}

/// Repeats a request until this instance answers.
pub async fn until_answered_by(address: SocketAddr, name: &str) {
    let is_named = |answer: &Result<String, String>| answer.as_deref() == Ok(name);
    wait::for_state(&format!("an answer of {name}"), async || ask(address).await, is_named)
        .await
        .unwrap();
}

/// A resource's spec as stored.
pub fn stored(store: &MemoryStore, kind: Kind, name: &str) -> Option<Value> {
    store
        .view()
        .list(kind)
        .find(|r| r.name() == name)
        .map(|r| serde_json::to_value(r.as_ref()).unwrap())
}
