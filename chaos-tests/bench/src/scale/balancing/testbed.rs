//! Starts the mesh, and the servers and callers of each balancer.
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures::future::try_join_all;
use serde_json::{Value, json};
use tower::balance::p2c::Balance;
use tower::discover::ServiceList;
use tower::load::{CompleteOnResponse, PeakEwmaDiscover};
use tower::util::BoxService;
use tower::{BoxError, service_fn};
use ursa_harness::builder::{MeshBuilder, port};
use ursa_harness::clouds::proxies::resource;
use ursa_harness::clouds::{TestMesh, TestMeshPaths, until};
use ursa_test_kit::links::NetworkLinkProfile;
use ursa_test_kit::workloads::{CallSpec, ObservedCall, WorkloadClient, WorkloadProtocol, WorkloadServer};

/// The first estimate of a latency and its decay, as in Linkerd's `linkerd/app/core/src/config.rs` and its destination controller.
const PEAK_EWMA: (Duration, Duration) = (Duration::from_millis(30), Duration::from_secs(10));
/// The round trip between the zones.
const DISTANCE: Duration = Duration::from_millis(4);
/// An application listens at its service port plus this offset.
const APPLICATION: u16 = 9000;
/// An outbound listens at its service port plus this offset.
const OUTBOUND: u16 = 20_000;

/// One caller, with its own state of the balancer.
pub(super) type BalancedCaller = BoxService<CallSpec, ObservedCall, BoxError>;

/// A load balancer that is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Balancer {
    RoundRobin,
    LeastRequest,
    Adaptive,
    /// tower's `p2c` with `PeakEwma`, which Linkerd uses. It runs in the caller, without proxies.
    PeakEwma,
}

impl Balancer {
    /// Returns the `loadBalancer` of a MeshLoadBalancingStrategy, or `None` outside of the mesh.
    fn policy(self) -> Option<Value> {
        match self {
            Self::RoundRobin => Some(json!({"type": "RoundRobin"})),
            Self::LeastRequest => Some(json!({"type": "LeastRequest"})),
            Self::Adaptive => Some(json!({"type": "RoundRobin", "roundRobin": {"adaptive": true}})),
            Self::PeakEwma => None,
        }
    }
}

/// The servers and callers of one balancer and protocol.
pub(super) struct Contestant {
    pub balancer: Balancer,
    pub protocol: WorkloadProtocol,
    port: u16,
    /// The first server is the one that a scenario disturbs.
    pub servers: Vec<WorkloadServer>,
    pub callers: Vec<BalancedCaller>,
}

impl Contestant {
    fn port_name(&self) -> String {
        format!("port-{}", self.port)
    }

    fn inbound(&self) -> Value {
        let protocol = if self.protocol == WorkloadProtocol::Grpc { "grpc" } else { "http" };
        json!({"port": self.port, "servicePort": APPLICATION + self.port, "name": self.port_name(), "protocol": protocol})
    }
}

/// A mesh whose service `backend` in zone west has one port for each contestant.
pub(super) struct Testbed {
    pub contestants: Vec<Contestant>,
    pub mesh: TestMesh,
}

impl Testbed {
    /// Starts everything, and waits until each caller's calls succeed. With `is_remote`, the callers are in zone east.
    pub(super) async fn start(paths: TestMeshPaths, is_remote: bool, instances: u8, callers: u8) -> anyhow::Result<Self> {
        let mesh = Box::pin(MeshBuilder::new(paths).distance(NetworkLinkProfile::new(DISTANCE)).start()).await?;
        let balancers = [Balancer::RoundRobin, Balancer::LeastRequest, Balancer::Adaptive, Balancer::PeakEwma];
        let pairs = [WorkloadProtocol::Http1, WorkloadProtocol::Grpc].map(|protocol| balancers.map(|balancer| (protocol, balancer)));
        let contestant = |(port, (protocol, balancer))| Contestant {
            balancer,
            protocol,
            port,
            servers: Vec::new(),
            callers: Vec::new(),
        };
        let contestants = (100..).zip(pairs.concat()).map(contestant).collect();
        let mut testbed = Self { contestants, mesh };
        testbed.apply_policies().await?;
        for number in 1..=instances {
            testbed.start_instance(number).await?;
        }
        if is_remote {
            testbed.mesh.start_ingress(1, port::INGRESS).await?;
        }
        for number in 1..=callers {
            testbed.start_caller(if is_remote { "east" } else { "west" }, number).await?;
        }
        Ok(testbed)
    }

    fn meshed(&self) -> impl Iterator<Item = (&Contestant, Value)> {
        self.contestants.iter().filter_map(|one| Some((one, one.balancer.policy()?)))
    }

    async fn apply_policies(&self) -> anyhow::Result<()> {
        let allow = json!([{"spiffeID": {"type": "Prefix", "value": "spiffe://default."}}]);
        let permission = resource("MeshTrafficPermission", "all", json!({"rules": [{"default": {"allow": allow}}]}));
        let to = self.meshed().map(|(one, policy)| {
            let target = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend"}, "sectionName": one.port_name()});
            json!({"targetRef": target, "default": {"loadBalancer": policy}})
        });
        let strategy = resource("MeshLoadBalancingStrategy", "by-port", json!({"to": Vec::from_iter(to)}));
        for policy in [permission, strategy] {
            self.mesh.node(1)?.put(policy).await?;
        }
        Ok(())
    }

    async fn start_instance(&mut self, number: u8) -> anyhow::Result<()> {
        let (name, ip, host) = (format!("backend-{number}"), Ipv4Addr::new(127, 0, 1, number), &self.mesh.west);
        for one in &mut self.contestants {
            let address = match one.balancer.policy() {
                Some(_) => SocketAddr::from((ip, APPLICATION + one.port)),
                None => host.socket(0),
            };
            let server = host.run(WorkloadServer::start(name.clone(), one.protocol, address)).await;
            one.servers.push(server.without_record());
        }
        let networking = json!({"inbound": Vec::from_iter(self.meshed().map(|(one, _)| one.inbound()))});
        self.mesh.start_sidecar("west", (&name, "backend"), ip, networking).await
    }

    async fn start_caller(&mut self, zone: &str, number: u8) -> anyhow::Result<()> {
        let (ip, host) = (Ipv4Addr::new(127, 0, 2, number), self.mesh.host(zone).clone());
        let outbound = self.meshed().map(|(one, _)| {
            let backend = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend"}, "port": one.port});
            json!({"address": ip, "port": OUTBOUND + one.port, "backendRef": backend})
        });
        let networking = json!({"outbound": Vec::from_iter(outbound)});
        self.mesh
            .start_sidecar(zone, (&format!("client-{number}"), "client"), ip, networking)
            .await?;
        for one in &mut self.contestants {
            let connect = async |address| {
                let client = host.run(WorkloadClient::start(one.protocol, address)).await;
                let client = client.reuse_connections().without_record();
                let works = async || {
                    let outcome = client.call(CallSpec::default()).await;
                    anyhow::ensure!(outcome.is_ok(), "{outcome:?}");
                    Ok(())
                };
                until("a first call succeeds", works).await?;
                anyhow::Ok(service(client))
            };
            let caller = if one.balancer.policy().is_some() {
                connect((ip, OUTBOUND + one.port).into()).await?
            } else {
                let servers = try_join_all(one.servers.iter().map(|server| connect(server.address()))).await?;
                let loads = PeakEwmaDiscover::new(ServiceList::new(servers), PEAK_EWMA.0, PEAK_EWMA.1, CompleteOnResponse::default());
                BoxService::new(Balance::new(loads))
            };
            one.callers.push(caller);
        }
        Ok(())
    }
}

fn service(client: WorkloadClient) -> BalancedCaller {
    BoxService::new(service_fn(move |call| {
        let client = client.clone();
        async move { Ok(client.call(call).await) }
    }))
}
