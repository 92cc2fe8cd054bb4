//! Three zones with real sidecars and mutual TLS. In each zone one caller calls all services, each of which has a sidecar of its own.
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::{Map, Value, json};
use ursa_harness::client::{ConnectionMode, HttpTarget, TestHttpClient};
use ursa_harness::echo::{EchoConfig, EchoWorkload};
use ursa_harness::mesh::topology::port;
use ursa_harness::mesh::{START_TIMEOUT, describe, echo_reply};
use ursa_harness::processes::{PollOutcome, ProcessSpec, wait_through};
use ursa_harness::traffic::RequestTemplate;
use ursa_harness::traffic::load::{LoadGenerator, LoadPlan};
use ursa_test_kit::workloads::{CallSpec, PeriodicCallsHandle, ServerFault, WorkloadClient, WorkloadProtocol, WorkloadServer};

use crate::scale::federation::MultiZoneDeployment;
use crate::scale::process::{BenchControlPlane, put};
use crate::scale::topology::{dataplane, service_name};

/// The zones.
pub const ZONES: [&str; 3] = ["east", "west", "north"];
/// Calls per second to each service in each zone.
const RATE: u32 = 20;
/// The request path. It makes each call take 100 ms, so that two calls are in flight at a time.
const PATH: &str = "/?takes=100";
/// A call that takes longer than this counts as slow.
pub const SLOW: Duration = Duration::from_millis(350);
/// A service counts as healthy when all calls to it have succeeded for this many seconds.
const WELL: u32 = 6;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The running programs of the mesh. Dropping it stops them.
pub struct RolloutBenchMesh {
    federation: MultiZoneDeployment,
    zones: Vec<(BenchControlPlane, EchoWorkload)>,
    services: usize,
    has_all_protocols: bool,
    /// The applications of the gRPC and TCP services.
    _servers: Vec<WorkloadServer>,
}

impl Drop for RolloutBenchMesh {
    fn drop(&mut self) {
        let (global, zones) = ([self.global().clone()], Vec::from_iter(self.zones().map(|zone| zone.api().clone())));
        let sockets = Vec::from_iter(self.zones().flat_map(|zone| zone.fleet().admin_sockets()));
        ursa_test_kit::at_rest::TeardownAssertions::default()
            .assert(async || ursa_harness::at_rest::check(&global, &zones, &sockets).await);
    }
}

/// Settings beyond the defaults.
#[derive(Debug, Default)]
pub struct BenchMeshOptions {
    /// Settings of the zone control planes, in the order of [`ZONES`].
    pub zones: [Map<String, Value>; 3],
    /// Flags of every sidecar.
    pub sidecars: Vec<String>,
    /// Whether the services use HTTP, gRPC and TCP in turn. Otherwise all use HTTP.
    pub all_protocols: bool,
    /// Whether each zone has an ingress, and the first service is joined across zones.
    pub joined: bool,
}

/// The protocols besides HTTP, each with its name and the port of its application.
const OTHER_PROTOCOLS: [(WorkloadProtocol, &str, u16); 2] =
    [(WorkloadProtocol::Grpc, "grpc", 18_081), (WorkloadProtocol::Tcp, "tcp", 18_082)];

/// Returns the entry of [`OTHER_PROTOCOLS`] for a service, or `None` if the service uses HTTP.
fn other_protocol(service: usize, has_all_protocols: bool) -> Option<(WorkloadProtocol, &'static str, u16)> {
    let index = (service % 3).checked_sub(1).filter(|_| has_all_protocols)?;
    OTHER_PROTOCOLS.get(index).copied()
}

fn offset(port: u16, by: usize) -> u16 {
    port.saturating_add(u16::try_from(by).unwrap_or(u16::MAX))
}

/// Builds the Dataplane of service number `service`. If `service == services`, builds the Dataplane of the caller instead. All Dataplanes
/// of a zone have the same IP address and use different ports.
fn resource(zone: &str, ip: Ipv4Addr, service: usize, services: usize) -> Value {
    let calls: Vec<usize> = (0..services).filter(|_| service == services).collect();
    let mut resource = dataplane(zone, &format!("{}-0", service_name(service)), 0, service, Some(&calls));
    let networking = &mut resource["networking"];
    networking["address"] = json!(ip);
    networking["inbound"][0]["serviceAddress"] = json!(ip);
    networking["inbound"][0]["port"] = json!(offset(port::INBOUND, service));
    for (called, outbound) in networking["outbound"].as_array_mut().into_iter().flatten().enumerate() {
        outbound["address"] = json!(ip);
        outbound["backendRef"]["port"] = json!(offset(port::INBOUND, called));
    }
    resource
}

impl RolloutBenchMesh {
    /// Starts the mesh, and returns once every service answers in every zone. The zones get the addresses after `ip`.
    ///
    /// # Errors
    /// If a program does not start.
    pub async fn start(bin: &Path, data: &Path, envoy: &Path, ip: Ipv4Addr, services: usize) -> anyhow::Result<Self> {
        Box::pin(Self::start_with(bin, data, envoy, ip, services, BenchMeshOptions::default())).await
    }

    /// Like [`Self::start`], with extra settings.
    ///
    /// # Errors
    /// If a program does not start.
    pub async fn start_with(
        bin: &Path,
        data: &Path,
        envoy: &Path,
        ip: Ipv4Addr,
        services: usize,
        extras: BenchMeshOptions,
    ) -> anyhow::Result<Self> {
        let mut federation = MultiZoneDeployment::start(bin, data, ip).await?;
        federation.global.make_mesh().await?;
        let allow = ZONES.map(|zone| json!({"spiffeID": {"type": "Prefix", "value": format!("spiffe://default.{zone}.mesh.local/")}}));
        let permission =
            json!({"type": "MeshTrafficPermission", "mesh": "default", "name": "all", "spec": {"rules": [{"default": {"allow": allow}}]}});
        put(federation.global.api(), "/meshes/default/meshtrafficpermissions/all", &permission).await?;
        let (mut zones, mut servers) = (Vec::new(), Vec::new());
        for (zone, settings) in ZONES.into_iter().zip(extras.zones) {
            let zone_cp = federation.zone(zone, settings.into()).await?;
            zone_cp.wait_for_mesh().await?;
            for service in 0..=services {
                let mut own = resource(zone, zone_cp.ip, service, services);
                if let Some((_, name, port)) = other_protocol(service, extras.all_protocols) {
                    let inbound = &mut own["networking"]["inbound"][0];
                    (inbound["name"], inbound["protocol"], inbound["servicePort"]) = (json!(name), json!(name), json!(port));
                }
                if extras.joined && service == 0 {
                    own["labels"]["ursa.io/multi-zone"] = json!("true");
                    let ingress = zone_cp.ingress("ingress", port::READINESS - 1, bin, envoy).await?;
                    zone_cp.fleet().start(ingress)?;
                }
                let spec = zone_cp.sidecar(&own, offset(port::READINESS, service), bin, envoy).await?;
                zone_cp.fleet().start(extras.sidecars.iter().fold(spec, ProcessSpec::arg))?;
            }
            for (protocol, _, port) in OTHER_PROTOCOLS.into_iter().filter(|_| extras.all_protocols) {
                let server = WorkloadServer::start("all", protocol, (zone_cp.ip, port).into())
                    .await
                    .without_record();
                server.fail(ServerFault::Delay(Duration::from_millis(100)));
                servers.push(server);
            }
            let listen = (zone_cp.ip, port::APPLICATION).into();
            let application = EchoWorkload::start(EchoConfig {
                listen,
                ..EchoConfig::local("all", zone)
            })
            .await
            .context("the application")?;
            zones.push((zone_cp, application));
        }
        let mesh = Self {
            federation,
            zones,
            services,
            has_all_protocols: extras.all_protocols,
            _servers: servers,
        };
        for call in mesh.calls() {
            let api = TestHttpClient::new(call.target);
            let look = async || Ok(echo_reply(&api.get("/").await?).map_or_else(PollOutcome::NotYet, PollOutcome::Ready));
            wait_through("a service answers", START_TIMEOUT, POLL_INTERVAL, look).await?;
        }
        Ok(mesh)
    }

    /// The REST API of the global control plane.
    #[must_use]
    pub fn global(&self) -> &TestHttpClient {
        self.federation.global.api()
    }

    /// The zones' control planes, in the order of [`ZONES`].
    pub fn zones(&self) -> impl Iterator<Item = &BenchControlPlane> {
        self.zones.iter().map(|(zone, _)| zone)
    }

    /// The protocol of a service.
    #[must_use]
    pub fn protocol(&self, service: usize) -> WorkloadProtocol {
        other_protocol(service, self.has_all_protocols).map_or(WorkloadProtocol::Http1, |(protocol, ..)| protocol)
    }

    /// The address and the protocol of each outbound in each zone, in the order of [`ZONES`].
    fn outbounds(&self) -> impl Iterator<Item = (SocketAddr, WorkloadProtocol)> {
        let outbound = |ip, service| (SocketAddr::from((ip, offset(port::OUTBOUND, service))), self.protocol(service));
        let zones = self.zones.iter().map(|(zone, _)| zone.ip);
        zones.flat_map(move |ip| (0..self.services).map(move |service| outbound(ip, service)))
    }

    /// A call to each HTTP service in each zone, in the order of [`ZONES`].
    pub fn calls(&self) -> impl Iterator<Item = RequestTemplate> {
        let outbounds = self.outbounds().filter(|(_, protocol)| *protocol == WorkloadProtocol::Http1);
        outbounds.map(|(address, _)| RequestTemplate {
            path: PATH.into(),
            ..RequestTemplate::get(HttpTarget::Tcp(address))
        })
    }

    /// Starts the traffic to the gRPC and TCP services. Each TCP call opens a connection, unless `is_pooled`.
    pub async fn other_load(&self, is_pooled: bool) -> Vec<PeriodicCallsHandle> {
        let mut loads = Vec::new();
        for (address, protocol) in self.outbounds().filter(|(_, protocol)| *protocol != WorkloadProtocol::Http1) {
            let caller = WorkloadClient::start(protocol, address).await.without_record();
            let caller = if protocol.is_tcp() && !is_pooled {
                caller
            } else {
                caller.reuse_connections()
            };
            loads.push(caller.call_steadily(CallSpec::default().deadline(Duration::from_secs(5)), Duration::from_secs(1) / RATE));
        }
        loads
    }

    /// Starts the traffic to the HTTP services. A call that takes longer than `slow` counts as failed.
    #[must_use]
    pub fn load(&self, slow: Duration) -> Vec<LoadGenerator> {
        let start = |template| {
            LoadGenerator::start(LoadPlan {
                name: "calls".into(),
                template,
                rate: RATE,
                mode: ConnectionMode::KeptAlive,
                judge: Arc::new(move |answer| {
                    echo_reply(answer).and_then(|said| (answer.took() < slow).then_some(said.zone).ok_or_else(|| describe(answer)))
                }),
            })
        };
        self.calls().map(start).collect()
    }

    /// Waits until a rollout can start for a service. The global control plane's statistics must show only successful calls in the last
    /// `WELL` seconds. They must also contain older calls, because a rollout takes its baseline from calls that were reported some seconds
    /// before a wave starts. A high call count is not enough, because a sidecar's first report may deliver many calls at once.
    ///
    /// # Errors
    /// If the wait times out.
    pub async fn is_well(&self, service: usize) -> anyhow::Result<()> {
        let path = |window: u32| format!("/traffic?to={}&window={window}s", service_name(service));
        let look = async || {
            let minute = self.global().get_json(&path(60)).await?;
            let picture = self.global().get_json(&path(WELL)).await?;
            let has_earlier = |edge: &&Value| {
                let mut all = minute["edges"].as_array().into_iter().flatten();
                let same = all.find(|other| other["from"] == edge["from"] && other["to"] == edge["to"]);
                same.and_then(|same| same["calls"].as_u64()?.checked_sub(edge["calls"].as_u64()?)) >= Some(RATE.into())
            };
            let is_well = |edge: &&Value| {
                let is_quick = edge["latency"]["p50"].as_f64().is_some_and(|p50| p50 < 200.0);
                edge["calls"].as_u64() >= Some(u64::from(RATE * (WELL - 2))) && edge["failed"] == 0 && edge["refused"] == 0 && is_quick
            };
            let well = picture["edges"]
                .as_array()
                .into_iter()
                .flatten()
                .filter(is_well)
                .filter(has_earlier)
                .count();
            Ok(PollOutcome::when(well == ZONES.len(), (), || picture["edges"].to_string()))
        };
        wait_through("the calls of a service are well", START_TIMEOUT, POLL_INTERVAL, look)
            .await
            .map(drop)
    }
}
