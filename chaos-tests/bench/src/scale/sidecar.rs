//! One simulated sidecar. It requests its bootstrap as `kuma-dp` does, then keeps an xDS stream as Envoy does, and reconnects when the stream ends.
//! It records its [`SidecarConfigProgress`]. The xDS logic is in [`super::envoy`].
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;
use tonic::{Request, Status};
use ursa_harness::client::{ConnectionMode, HttpTarget, TestHttpClient, TimedResponse, TlsTrustRoots};
use ursa_harness::mesh::topology::port;
use ursa_harness::processes::wait::pause_until;
use ursa_harness::times::DurationHistogram;
use ursa_proto::discovery::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;

use super::bootstrap::SimulatedBootstrap;
use super::envoy::{CLUSTER, ENDPOINT, LISTENER, SECRET, SimulatedEnvoy, XdsReferenceCache};
use super::grpc;
use super::process::{BenchControlPlane, MESH};
use super::topology::{ZONE, hostname, service_name};

/// Capacity of the request queue: one request for each type, plus those that one response causes.
const REQUESTS: usize = 16;
/// The pause before the bootstrap is asked for again.
const AGAIN: Duration = Duration::from_secs(1);
/// Maximum length of a recorded error, in characters.
const MAX_PROBLEM_CHARS: usize = 200;

/// What all sidecars of a zone share.
#[derive(Debug)]
pub struct SimulatedSidecarContext {
    address: SocketAddr,
    /// The client for bootstrap requests. It opens a new connection for each.
    bootstraps: TestHttpClient,
    endpoint: Endpoint,
    trust: TlsTrustRoots,
    /// The CA certificate (PEM) that a sidecar sends to the control plane. If `None`, the control plane uses its own CA.
    ca: Option<String>,
    known: Arc<XdsReferenceCache>,
    /// Number of times that the control plane has started. A sidecar records this number when it receives a certificate. The control plane
    /// issues new certificates after each start, so the recorded number shows whether the current process has served the sidecar.
    starts: AtomicU32,
    /// The errors that ended xDS streams, each with the number of times that it occurred.
    problems: Mutex<BTreeMap<String, usize>>,
}

impl SimulatedSidecarContext {
    /// Creates the shared state for the sidecars of this zone control plane.
    ///
    /// # Errors
    /// This does not fail in practice, because every socket address is a valid URI.
    pub fn new(zone_cp: &BenchControlPlane) -> anyhow::Result<Self> {
        Self::at((zone_cp.ip, port::DP_SERVER).into(), &zone_cp.trust, None)
    }

    /// Creates the shared state for the sidecars of a control plane at this address.
    ///
    /// # Errors
    /// This does not fail in practice, because every socket address is a valid URI.
    pub fn at(address: SocketAddr, trust: &TlsTrustRoots, ca: Option<String>) -> anyhow::Result<Self> {
        let target = HttpTarget::Tls(address, trust.of_many("http/1.1"));
        Ok(Self {
            address,
            bootstraps: TestHttpClient::new(target).with_mode(ConnectionMode::NewConnection),
            endpoint: grpc::endpoint(address)?,
            trust: trust.of_many("h2"),
            ca,
            known: Arc::default(),
            starts: AtomicU32::new(1),
            problems: Mutex::default(),
        })
    }

    /// Records that the control plane is about to restart.
    pub fn starts_again(&self) {
        self.starts.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns and clears the errors that ended xDS streams, each with the number of times that it occurred.
    pub fn take_problems(&self) -> BTreeMap<String, usize> {
        std::mem::take(&mut self.problems.lock())
    }

    fn problem(&self, error: &anyhow::Error) {
        let text = format!("{error:#}").chars().take(MAX_PROBLEM_CHARS).collect();
        *self.problems.lock().entry(text).or_default() += 1;
    }
}

/// Controls how the sidecars of a zone report their call statistics to the control plane, and collects the results.
#[derive(Debug, Default)]
pub struct TrafficReportControl {
    /// The period over which the sidecars spread their first reports, so that they do not all report at once.
    pub spread: Duration,
    /// Set this flag to stop the reports.
    pub is_over: AtomicBool,
    /// Total number of calls in the acknowledged reports.
    pub calls: AtomicU64,
    /// The duration of each acknowledged report.
    pub times: Mutex<DurationHistogram>,
}

/// The configuration progress of a sidecar.
#[derive(Clone, Copy, Debug, Default)]
pub struct SidecarConfigProgress {
    /// The number of the control plane process that issued the sidecar's certificate: 1 for the first start, 2 after one restart, and so
    /// on. 0 if there is no certificate yet.
    certified: u32,
    /// Set once the sidecar has its whole configuration. It holds the number of the control plane process that sent the configuration (1
    /// for the first start), and the time at which the configuration became complete.
    pub complete: Option<(u32, Instant)>,
    /// When the sidecar last accepted a response.
    pub accepted: Option<Instant>,
    /// When the sidecar last accepted clusters.
    pub clusters: Option<Instant>,
    /// Whether the sidecar has accepted the endpoints of a service.
    pub has_endpoints: bool,
}

impl SidecarConfigProgress {
    /// Whether the sidecar has received a certificate.
    #[must_use]
    pub fn is_certified(&self) -> bool {
        self.certified > 0
    }
}

/// A simulated sidecar. [`SimulatedSidecar::run`] keeps it connected, and [`SimulatedSidecar::progress`] shows what it has received.
#[derive(Debug)]
pub struct SimulatedSidecar {
    shared: Arc<SimulatedSidecarContext>,
    name: String,
    token: String,
    /// The sidecar's Dataplane, as JSON.
    dataplane: String,
    /// The services that the sidecar's application calls by name.
    called: Vec<usize>,
    progress: Mutex<SidecarConfigProgress>,
}

impl SimulatedSidecar {
    /// Creates a sidecar that is not connected yet. The token must be valid for `name`.
    #[must_use]
    pub fn new(shared: Arc<SimulatedSidecarContext>, name: String, token: String, dataplane: String) -> Self {
        Self {
            shared,
            name,
            token,
            dataplane,
            called: Vec::new(),
            progress: Mutex::default(),
        }
    }

    /// Makes the sidecar load the services in `called` on demand. Its configuration counts as complete only when it has all of them.
    #[must_use]
    pub fn calling(self, called: Vec<usize>) -> Self {
        Self { called, ..self }
    }

    /// Returns the sidecar's current progress.
    #[must_use]
    pub fn progress(&self) -> SidecarConfigProgress {
        *self.progress.lock()
    }

    /// Returns and clears the errors that ended the xDS streams of this zone's sidecars, each with the number of times that it occurred.
    #[must_use]
    pub fn take_problems(&self) -> BTreeMap<String, usize> {
        self.shared.take_problems()
    }

    /// Returns when the sidecar had its whole configuration from the running control plane, or `None` if it does not have it yet.
    #[must_use]
    pub fn complete_at(&self) -> Option<Instant> {
        let start = self.shared.starts.load(Ordering::Relaxed);
        self.progress().complete.filter(|(of, _)| *of == start).map(|(_, at)| at)
    }

    /// Keeps the sidecar connected until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        let bootstrap = loop {
            match self.bootstrap().await {
                Ok(bootstrap) => break bootstrap,
                Err(error) => self.shared.problem(&error),
            }
            pause_until(Instant::now() + AGAIN.mul_f64(rand::random())).await;
        };
        let mut envoy = SimulatedEnvoy::new(self.shared.known.clone());
        let mut failures = 0;
        loop {
            let began = Instant::now();
            if let Err(error) = self.stream(&bootstrap, &mut envoy).await {
                self.shared.problem(&error);
            }
            let served = self.progress().accepted.is_some_and(|at| at > began);
            failures = if served { 0 } else { failures + 1 };
            pause_until(Instant::now() + bootstrap.pause(failures, rand::random())).await;
        }
    }

    /// Reports call statistics to the control plane as the `dataplane` program does, over a separate connection, until the future is
    /// dropped. `clusters` holds the counts that each report contains.
    pub async fn report(self: Arc<Self>, clusters: Value, reports: Arc<TrafficReportControl>) {
        let api = self.shared.bootstraps.fork().with_mode(ConnectionMode::KeptAlive);
        let calls = clusters
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|cluster| cluster["counts"]["requests"].as_u64())
            .sum();
        let mut report =
            json!({"mesh": MESH, "name": self.name, "dataplaneToken": self.token, "instance": "simulated", "clusters": clusters});
        let (mut number, mut pause) = (1, reports.spread.mul_f64(rand::random()));
        loop {
            pause_until(Instant::now() + pause).await;
            if reports.is_over.load(Ordering::Relaxed) {
                return;
            }
            report["number"] = number.into();
            pause = match api.post("/traffic", &report).await.and_then(TimedResponse::success) {
                Ok(answer) => {
                    number += 1;
                    reports.calls.fetch_add(calls, Ordering::Relaxed);
                    reports.times.lock().record(answer.took());
                    Duration::from_secs(answer.json::<Value>().ok().and_then(|answer| answer["next"].as_u64()).unwrap_or(2))
                }
                Err(error) => {
                    self.shared.problem(&error.into());
                    AGAIN
                }
            };
        }
    }

    async fn bootstrap(&self) -> anyhow::Result<SimulatedBootstrap> {
        let mut request = json!({
            "mesh": MESH, "name": self.name, "proxyType": "dataplane", "dataplaneToken": self.token, "dataplaneResource": self.dataplane,
            "version": {"kumaDp": {"version": env!("CARGO_PKG_VERSION")}, "envoy": {"version": "1.40.0", "kumaDpCompatible": true}},
            "dynamicMetadata": {"ursa.io/instance": format!("run-{}", self.name)},
            "workdir": format!("/tmp/{}", self.name),
            "readinessPort": port::READINESS,
        });
        if !self.called.is_empty() {
            request["features"] = json!(["feature-destinations-on-demand"]);
        }
        if let Some(ca) = &self.shared.ca {
            request["caCert"] = ca.as_str().into();
        }
        let answer = self
            .shared
            .bootstraps
            .post("/bootstrap", &request)
            .await
            .and_then(TimedResponse::success);
        SimulatedBootstrap::parse(&answer.context("bootstrap")?.text())
    }

    /// Finds the services in `called` for which the Envoy has no listener yet. Resolves their hostnames, and returns the addresses.
    async fn lacking(&self, envoy: &SimulatedEnvoy) -> anyhow::Result<Vec<String>> {
        let (api, mut addresses) = (self.shared.bootstraps.fork().with_mode(ConnectionMode::KeptAlive), Vec::new());
        let is_there = |service: usize| envoy.has(LISTENER, &format!("kri_msvc_{MESH}_{ZONE}__{}_http", service_name(service)));
        for service in self.called.iter().copied().filter(|service| !is_there(*service)) {
            let request = json!({"mesh": MESH, "name": self.name, "dataplaneToken": self.token, "hostname": hostname(service)});
            // Retry until the name resolves, because the service's own sidecar may not have joined yet.
            loop {
                let answer: Value = api.post("/names/lookup", &request).await.and_then(TimedResponse::success)?.json()?;
                match answer["records"][0]["ips"][0].as_str() {
                    Some(address) => break addresses.push(address.to_owned()),
                    None => pause_until(Instant::now() + AGAIN).await,
                }
            }
        }
        Ok(addresses)
    }

    /// Connects and runs one xDS stream. Returns when the control plane ends the stream.
    async fn stream(&self, bootstrap: &SimulatedBootstrap, envoy: &mut SimulatedEnvoy) -> anyhow::Result<()> {
        let shared = &self.shared;
        let endpoint = shared.endpoint.clone().connect_timeout(bootstrap.connect_timeout);
        let channel = grpc::connect(&endpoint, shared.address, &shared.trust)
            .await
            .context("connecting")?;
        // Read the number of control plane starts only after connecting, so that the number identifies the process that accepted this
        // connection.
        let start = shared.starts.load(Ordering::Relaxed);
        let mut client = AggregatedDiscoveryServiceClient::new(channel).max_decoding_message_size(usize::MAX);
        let (requests, outbound) = mpsc::channel(REQUESTS);
        for request in envoy.connect(bootstrap.node()?) {
            requests.send(request).await?;
        }
        let mut call = Request::new(ReceiverStream::new(outbound));
        call.metadata_mut().insert("authorization", self.token.parse()?);
        let mut responses = client
            .delta_aggregated_resources(call)
            .await
            .map_err(|status| ended(&status))?
            .into_inner();
        let mut has_called = self.called.is_empty();
        while let Some(response) = responses.message().await.map_err(|status| ended(&status))? {
            for request in envoy.take(&response)? {
                requests.send(request).await?;
            }
            if !has_called && envoy.is_complete() {
                has_called = true;
                for address in self.lacking(envoy).await? {
                    requests.send(envoy.ask_for(&address)).await?;
                }
            }
            let now = Instant::now();
            let mut progress = self.progress.lock();
            progress.accepted = Some(now);
            if response.type_url == CLUSTER {
                progress.clusters = Some(now);
            }
            progress.has_endpoints |= response.type_url == ENDPOINT;
            if response.type_url == SECRET {
                progress.certified = start;
            }
            if progress.certified == start && progress.complete.is_none_or(|(of, _)| of != start) && envoy.is_complete() {
                progress.complete = Some((start, now));
            }
        }
        anyhow::bail!("the control plane ended the stream")
    }
}

/// Converts a gRPC status to an error, without the parts that differ each time.
fn ended(status: &Status) -> anyhow::Error {
    anyhow::anyhow!("{:?}: {}", status.code(), status.message())
}
