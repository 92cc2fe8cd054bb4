//! The mesh of the outage matrix: services in zone west, and one calling workload for each protocol in zone east.
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use serde_json::{Value, json};
use ursa_harness::builder::{MeshBuilder, MeshComponent};
use ursa_harness::clouds::proxies::{identity, resource};
use ursa_harness::clouds::{NamespacedApiClient, TestMesh};
use ursa_harness::mesh::topology::port;
use ursa_model::{Kind, Labels, Resource, ResourceKey, share::RolloutShare};
use ursa_test_kit::wait;
use ursa_test_kit::workloads::{
    CallFailure, CallSpec, HttpBodyProfile, ObservedCall, PeriodicCallsHandle, ServerFault, WorkloadClient, WorkloadProtocol,
    WorkloadServer,
};

/// One protocol that the outage tests cover: a column of the outage matrix. `name` names both the protocol's port and the workload that
/// calls this port.
#[derive(Clone, Copy, Debug)]
pub struct OutageProtocol {
    pub name: &'static str,
    pub protocol: WorkloadProtocol,
    pub port: u16,
}

const fn column(name: &'static str, protocol: WorkloadProtocol, port: u16) -> OutageProtocol {
    OutageProtocol { name, protocol, port }
}

pub const COLUMNS: [OutageProtocol; 4] = [
    column("http", WorkloadProtocol::Http1, 80),
    column("grpc", WorkloadProtocol::Grpc, 81),
    column("tcp", WorkloadProtocol::Tcp, 82),
    column("greeting", WorkloadProtocol::TcpServerFirst, 83),
];
/// Offset from a service's port to the port on which its application listens.
const APPLICATION: u16 = 9000;
/// The time between two calls of one caller.
const PERIOD: Duration = Duration::from_millis(500);

impl OutageProtocol {
    /// Returns the calls that the callers of this protocol make. Every protocol has a short call, and HTTP also has a POST. Every protocol
    /// except `TcpServerFirst` also has a download or stream that takes 500 ms.
    pub fn calls(self) -> Vec<CallSpec> {
        let download = CallSpec::default().download(HttpBodyProfile::chunks(2, 1024, Duration::from_millis(250)));
        let calls = match self.protocol {
            WorkloadProtocol::Http1 => vec![CallSpec::default(), CallSpec::post(HttpBodyProfile::bytes(100)), download],
            WorkloadProtocol::TcpServerFirst => vec![CallSpec::default()],
            _ => vec![CallSpec::default(), download],
        };
        let deadline = Duration::from_secs(6);
        calls.into_iter().map(|call| call.deadline(deadline)).collect()
    }

    fn app_protocol(self) -> &'static str {
        if self.protocol.is_tcp() { "tcp" } else { self.name }
    }
}

/// One cell of the outage matrix: the calls in one protocol to one service.
pub struct OutageCase {
    pub service: &'static str,
    pub column: OutageProtocol,
    /// The calling workload.
    pub from: String,
    pub callers: Vec<WorkloadClient>,
    running: Vec<PeriodicCallsHandle>,
}

impl OutageCase {
    pub fn new(service: &'static str, column: OutageProtocol, from: &str, callers: Vec<WorkloadClient>) -> Self {
        Self {
            service,
            column,
            from: from.to_owned(),
            callers,
            running: Vec::new(),
        }
    }

    /// Returns the results of this cell's calls. Refused connections are left out, because they were made before the sidecar had
    /// its listener.
    pub fn outcomes(&self) -> Vec<ObservedCall> {
        let all = self.callers.iter().flat_map(WorkloadClient::outcomes);
        all.filter(|outcome| outcome.failure != Some(CallFailure::Refused)).collect()
    }

    pub fn start(&mut self) {
        let calls = self.column.calls();
        let period = PERIOD * u32::try_from(calls.len()).unwrap();
        for caller in &self.callers {
            let steady = calls.iter().map(|call| caller.call_steadily(call.clone(), period));
            self.running.extend(steady);
        }
    }

    pub async fn stop(&mut self) {
        futures::future::join_all(self.running.drain(..).map(PeriodicCallsHandle::stop)).await;
    }
}

impl std::fmt::Display for OutageCase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} in {}", self.service, self.column.name)
    }
}

pub struct OutageMesh {
    pub cells: Vec<OutageCase>,
    /// For each service and instance, the servers in the order of [`COLUMNS`].
    pub servers: BTreeMap<&'static str, Vec<Vec<WorkloadServer>>>,
    pub clouds: TestMesh,
    /// Number of sidecars started so far, from which each new sidecar gets its address.
    sidecars: u8,
    _data: tempfile::TempDir,
}

/// Returns the name of a workload's instance. Names are chosen so that a rollout wave of 10 % contains the first instance and no other.
pub fn instance(workload: &str, index: usize) -> String {
    let is_in_share = |name: &String| {
        let key = ResourceKey::new(Kind::Dataplane, "default", name).unwrap();
        RolloutShare::In(10).contains(&Resource::unstored(key, Labels::new(), Value::Null))
    };
    let names = (1..).map(|number| format!("{workload}-{number}"));
    let mut names = names.filter(|name| is_in_share(name) == (index == 0));
    names.nth(index.saturating_sub(1)).unwrap()
}

/// Builds a reference to a service, in the format that policies and outbounds use.
pub fn service_ref(name: &str) -> Value {
    json!({"kind": "MeshService", "labels": {"kuma.io/display-name": name}})
}

impl OutageMesh {
    /// Starts the control planes and the zone ingress, with a permission that allows all calls. Skips the test if a program is missing.
    pub async fn start() -> Option<Self> {
        Self::with_nodes(1).await
    }

    /// Like [`OutageMesh::start`], with this many nodes of the global control plane.
    pub async fn with_nodes(nodes: usize) -> Option<Self> {
        Self::with(|builder| builder.nodes(nodes)).await
    }

    /// Like [`OutageMesh::start`]. If `OLDER_PROGRAMS` names the folder of an older version, the zones and their proxies run that.
    pub async fn with_older_zones() -> Option<Self> {
        let parts = ["east", "west"]
            .into_iter()
            .flat_map(|zone| [MeshComponent::zone(zone), MeshComponent::proxies(zone)]);
        match std::env::var_os("OLDER_PROGRAMS").map(std::path::PathBuf::from) {
            Some(older) => Self::with(|builder| parts.fold(builder, |builder, part| builder.older(part, &older))).await,
            None => Self::start().await,
        }
    }

    async fn with(options: impl FnOnce(MeshBuilder) -> MeshBuilder) -> Option<Self> {
        let data = tempfile::tempdir().unwrap();
        let mut clouds = options(crate::clouds::builder(&data)?.nodes(1)).hosts();
        clouds.start_global(port::KDS).await.unwrap();
        let allow = json!([{"spiffeID": {"type": "Prefix", "value": "spiffe://default"}}]);
        let permission = resource("MeshTrafficPermission", "all", json!({"rules": [{"default": {"allow": allow}}]}));
        for resource in [identity(), permission] {
            clouds.node(1).unwrap().put(resource).await.unwrap();
        }
        for zone in ["east", "west"] {
            clouds.start_zone(zone, port::KDS, &[]).await.unwrap();
        }
        clouds.start_ingress(1, port::INGRESS).await.unwrap();
        clouds.link_zones(crate::clouds::link(80));
        Some(Self {
            cells: Vec::new(),
            servers: BTreeMap::new(),
            clouds,
            sidecars: 0,
            _data: data,
        })
    }

    /// Gives a failing instance its full share of the calls, as plain round robin does.
    pub async fn use_round_robin(&self) {
        crate::clouds::use_round_robin(&self.clouds).await;
    }

    pub fn global(&self) -> NamespacedApiClient {
        self.clouds.node(1).unwrap()
    }

    fn next_address(&mut self) -> Ipv4Addr {
        self.sidecars += 1;
        Ipv4Addr::new(127, 0, 1, self.sidecars)
    }

    /// Starts a service in zone west.
    pub async fn add_service(&mut self, service: &'static str, instances: usize) {
        for _ in 0..instances {
            self.add_instance(service, None).await;
        }
    }

    /// Starts one more instance of a service. If `dependency` is set, the instance calls that dependency for each call that it receives.
    pub async fn add_instance(&mut self, service: &'static str, dependency: Option<&'static str>) {
        self.add_instance_in("west", service, dependency).await;
    }

    /// Like [`OutageMesh::add_instance`], but starts the instance in the given zone.
    pub async fn add_instance_in(&mut self, zone: &str, service: &'static str, dependency: Option<&'static str>) {
        let ip = self.next_address();
        let host = if zone == "west" { &self.clouds.west } else { &self.clouds.east };
        let name = instance(service, self.servers.entry(service).or_default().len());
        let (mut servers, mut inbound, mut outbound) = (Vec::new(), Vec::new(), Vec::new());
        for column in COLUMNS {
            let (port, application) = (column.port, APPLICATION + column.port);
            let server = WorkloadServer::start(name.clone(), column.protocol, (ip, application).into());
            let server = host.run(server).await;
            inbound.push(json!({"port": port, "servicePort": application, "name": column.name, "protocol": column.app_protocol()}));
            if let Some(dependency) = dependency {
                let address = SocketAddr::from((ip, 20_000 + port));
                outbound.push(outbound_to(dependency, column, address));
                let caller = host.run(WorkloadClient::start(column.protocol, address)).await;
                server.depend_on(&caller, CallSpec::default());
                self.cells.push(OutageCase::new(dependency, column, service, vec![caller]));
            }
            servers.push(server);
        }
        let networking = json!({"inbound": inbound, "outbound": outbound});
        self.clouds.start_sidecar(zone, (&name, service), ip, networking).await.unwrap();
        self.servers.entry(service).or_default().push(servers);
    }

    /// Waits until zone east can call these services.
    pub async fn wait_for_services(&self, services: &[&'static str]) {
        let east = self.clouds.zone("east").unwrap();
        for service in services {
            let path = format!("/meshes/default/meshservices?filter[labels.kuma.io/display-name]={service}");
            let is_ready =
                |list: &Value| list["items"][0]["spec"]["identities"].is_array() && list["items"][0]["spec"]["state"] == "Available";
            wait::for_state(
                &format!("zone east knows {service}"),
                async || east.get(&path).await.unwrap(),
                is_ready,
            )
            .await;
        }
    }

    /// Starts one calling workload in zone east for each protocol. Its name is `prefix` followed by the protocol's name. Adds a `OutageCase` for
    /// each pair of protocol and service, and returns the indexes of these cells. They make no calls yet.
    pub async fn add_callers(&mut self, prefix: &str, services: &[&'static str], instances: usize) -> std::ops::Range<usize> {
        self.wait_for_services(services).await;
        let first = self.cells.len();
        for column in COLUMNS {
            let workload = format!("{prefix}{}", column.name);
            let mut cells = Vec::from_iter(
                services
                    .iter()
                    .map(|service| OutageCase::new(service, column, &workload, Vec::new())),
            );
            for index in 0..instances {
                let (ip, mut outbound) = (self.next_address(), Vec::new());
                for (port, cell) in (20_000..).zip(&mut cells) {
                    let address = SocketAddr::from((ip, port));
                    outbound.push(outbound_to(cell.service, column, address));
                    let caller = self.clouds.east.run(WorkloadClient::start(column.protocol, address)).await;
                    cell.callers.push(caller);
                }
                let names = (&*instance(&workload, index), &*workload);
                let started = self.clouds.start_sidecar("east", names, ip, json!({"outbound": outbound}));
                started.await.unwrap();
            }
            self.cells.extend(cells);
        }
        first..self.cells.len()
    }

    /// Starts callers of these services, and waits until each cell (one protocol to one service) has made `good` successful calls.
    pub async fn call(&mut self, services: &[&'static str], instances: usize, good: usize) {
        let cells = self.add_callers("", services, instances).await;
        self.cells[cells].iter_mut().for_each(OutageCase::start);
        self.wait_for_good_calls(good).await;
    }

    /// Waits until each cell (one protocol to one service) has made `more` further successful calls.
    pub async fn wait_for_good_calls(&self, more: usize) {
        let good = |cell: &OutageCase| cell.outcomes().iter().filter(|outcome| outcome.is_ok()).count();
        let before: Vec<usize> = self.cells.iter().map(good).collect();
        for (cell, before) in self.cells.iter().zip(before) {
            let what = format!("{cell} has {more} more successful calls");
            let wait = wait::ConditionWaiter::new(&what).deadline(Duration::from_secs(60));
            let wait = wait.context(|| format!("{:?}", cell.outcomes().last()));
            wait.until(async || good(cell) >= before + more).await;
        }
    }

    /// Waits until one more call to `service` has finished in each protocol.
    pub async fn wait_for_a_call(&self, service: &str) {
        for cell in self.cells_of(service) {
            let before = cell.outcomes().len();
            wait::until(&format!("{cell} has one more call"), async || cell.outcomes().len() > before).await;
        }
    }

    /// Makes the first `instances` of a service fail. `fault` chooses the fault for a protocol.
    pub fn fail(&self, service: &str, instances: usize, fault: impl Fn(WorkloadProtocol) -> ServerFault) {
        for servers in self.servers[service].iter().take(instances) {
            for (server, column) in servers.iter().zip(COLUMNS) {
                server.fail(fault(column.protocol));
            }
        }
    }

    pub fn cells_of<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a OutageCase> {
        self.cells.iter().filter(move |cell| cell.service == service)
    }
}

pub fn outbound_to(service: &str, column: OutageProtocol, address: SocketAddr) -> Value {
    let mut backend = service_ref(service);
    backend["port"] = column.port.into();
    json!({"address": address.ip(), "port": address.port(), "backendRef": backend})
}
