//! Starts the chains `client` → `front` → `cart` → `stock`: for each protocol, one in the mesh and one without.
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use clap::ValueEnum;
use futures::future::join_all;
use serde_json::{Value, json};
use ursa_harness::builder::{MeshBuilder, TestMeshPaths};
use ursa_harness::clouds::proxies::{PORTS, resource};
use ursa_harness::clouds::{TestMesh, until};
use ursa_test_kit::links::NetworkLinkProfile;
use ursa_test_kit::workloads::{CallSpec, WorkloadClient, WorkloadProtocol, WorkloadServer};

pub(super) const SERVICES: [&str; 3] = ["front", "cart", "stock"];
/// Instances of a service in one zone.
pub(super) const INSTANCES: u8 = 2;
/// Workers of an instance, for each protocol.
const WORKERS: usize = 2;
/// The time for which a request occupies a worker. So a service can take 20 calls per second.
const WORK: Duration = Duration::from_millis(200);
/// The time between two calls at 70 % of that capacity.
pub(super) const PERIOD: Duration = Duration::from_micros(71_429);
/// The request timeout of the mesh. In both chains, a slower call counts as failed.
pub(super) const TIMEOUT: Duration = Duration::from_secs(3);
/// The memory limit of each sidecar, as in a Pod by default.
const MEMORY: u64 = 512 << 20;
/// An outbound listens at the service's port plus this offset.
const OUTBOUND: u16 = 20_000;

/// Where the services run. The client is in zone east.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Layout {
    /// All services are in the client's zone
    OneZone,
    /// Each call of the chain goes to the other zone
    TwoZones,
    /// Each service runs in both zones, and callers prefer their own
    Failover,
}

impl Layout {
    /// Returns the zones of the service with this index. The first one gets the calls while all is well.
    pub(super) fn zones(self, service: usize) -> &'static [&'static str] {
        match self {
            Self::Failover => &["east", "west"],
            Self::TwoZones if service != 1 => &["west"],
            Self::OneZone | Self::TwoZones => &["east"],
        }
    }
}

/// One instance of a service.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Instance {
    /// The index in [`SERVICES`].
    pub service: usize,
    pub zone: &'static str,
    pub number: u8,
}

/// The applications of one protocol, in the mesh or outside of it.
pub(super) struct Chain {
    pub protocol: WorkloadProtocol,
    is_meshed: bool,
    /// The port of the services in the mesh.
    port: u16,
    pub servers: Vec<(Instance, WorkloadServer)>,
    /// Each caller with the index of the service that it calls. The client is last.
    callers: Vec<(usize, WorkloadClient)>,
}

impl Chain {
    pub(super) fn client(&self) -> &WorkloadClient {
        &self.callers.last().expect("a started chain has a client").1
    }

    /// Returns how many requests each service has got.
    pub(super) fn requests(&self) -> [usize; 3] {
        let mut all = [0; 3];
        self.servers
            .iter()
            .for_each(|(instance, server)| all[instance.service] += server.requests().len());
        all
    }

    /// Points the callers without a mesh at the instances in the zone that `zone_of` gives for each service.
    pub(super) fn direct_to(&self, zone_of: impl Fn(usize) -> &'static str) {
        for (service, caller) in self.callers.iter().filter(|_| !self.is_meshed) {
            let called = self
                .servers
                .iter()
                .filter(|(one, _)| (one.service, one.zone) == (*service, zone_of(*service)));
            caller.balance_over(called.map(|(_, server)| server.address()).collect());
        }
    }
}

/// A mesh, and the chains of all protocols.
pub(super) struct Chains {
    /// For each protocol, the chain in the mesh and then the direct one.
    pub all: Vec<Chain>,
    pub layout: Layout,
    pub clouds: TestMesh,
}

/// Describes the call that each hop makes. The application waits a little longer than the mesh, whose timeout would otherwise never end a call.
pub(super) fn call() -> CallSpec {
    CallSpec::default().deadline(TIMEOUT + Duration::from_millis(300))
}

impl Chains {
    /// Starts a new mesh whose only policies are an identity, a permission and the request timeout.
    /// Waits until all instances get calls.
    pub(super) async fn start(paths: TestMeshPaths, layout: Layout) -> anyhow::Result<Self> {
        let mut clouds = Box::pin(
            MeshBuilder::new(paths)
                .distance(NetworkLinkProfile::new(Duration::from_millis(4)))
                .start(),
        )
        .await?;
        for resource in resources(layout) {
            clouds.node(1)?.put(resource).await?;
        }
        for (number, zone) in (1..).zip(["east", "west"]).filter(|_| layout != Layout::OneZone) {
            clouds.start_ingress_in(zone, number, &[]).await?;
        }
        clouds.proxy_environment = vec![("KUMA_DATAPLANE_RESOURCES_MAX_MEMORY_BYTES", MEMORY.to_string())];
        let pair = |(port, protocol, _)| {
            [true, false].map(|is_meshed| Chain {
                protocol,
                is_meshed,
                port,
                servers: Vec::new(),
                callers: Vec::new(),
            })
        };
        let all = PORTS.into_iter().flat_map(pair).collect();
        let mut chains = Self { all, layout, clouds };
        let in_zones = (0..SERVICES.len())
            .rev()
            .flat_map(|service| layout.zones(service).iter().map(move |zone| (service, *zone)));
        let instances = in_zones.flat_map(|(service, zone)| (0..INSTANCES).map(move |number| Instance { service, zone, number }));
        for (id, instance) in (1..).zip(instances.map(Some).chain([None])) {
            chains.start_workload(id, instance).await?;
        }
        chains
            .all
            .iter()
            .for_each(|chain| chain.direct_to(|service| layout.zones(service)[0]));
        for (service, caller) in chains.all.iter().flat_map(|chain| &chain.callers) {
            let reaches_all = async || {
                let outcomes = join_all((0..2 * INSTANCES).map(|_| caller.call(call()))).await;
                let is_spread = outcomes.iter().any(|outcome| outcome.instance != outcomes[0].instance);
                anyhow::ensure!(is_spread && outcomes.iter().all(|outcome| outcome.is_ok()), "{outcomes:?}");
                Ok(())
            };
            until(&format!("calls reach the instances of {}", SERVICES[*service]), reaches_all).await?;
        }
        let servers = chains.all.iter().flat_map(|chain| &chain.servers);
        servers.for_each(|(_, server)| server.limit_workers(WORKERS, WORK));
        Ok(chains)
    }

    /// Starts an instance in all chains, or else the client, and its sidecar. `id` gives it addresses of its own.
    async fn start_workload(&mut self, id: u8, instance: Option<Instance>) -> anyhow::Result<()> {
        let (workload, zone, next) = instance.map_or(("client", "east", 0), |one| (SERVICES[one.service], one.zone, one.service + 1));
        let (name, ip, host) = (
            format!("{workload}-{id}"),
            Ipv4Addr::new(127, 0, 1, id),
            self.clouds.host(zone).clone(),
        );
        let application_port = |port: u16| 12_000 + 100 * u16::from(id) + port;
        for chain in &mut self.all {
            let caller = host
                .run(WorkloadClient::start(chain.protocol, (ip, OUTBOUND + chain.port).into()))
                .await;
            let caller = (next < SERVICES.len()).then_some(caller);
            if let Some(instance) = instance {
                let address = SocketAddr::from((if chain.is_meshed { ip } else { host.address() }, application_port(chain.port)));
                let server = host.run(WorkloadServer::start(name.clone(), chain.protocol, address)).await;
                caller.iter().for_each(|caller| server.depend_on(caller, call()));
                chain.servers.push((instance, server));
            }
            chain.callers.extend(caller.map(|caller| (next, caller)));
        }
        let inbound = |(port, _, name)| json!({"port": port, "servicePort": application_port(port), "name": name, "protocol": name});
        let mut networking = json!({"inbound": PORTS.map(inbound)});
        if let Some(called) = SERVICES.get(next) {
            let kind = if self.layout == Layout::Failover {
                "MeshMultiZoneService"
            } else {
                "MeshService"
            };
            let backend = |port| json!({"kind": kind, "labels": {"kuma.io/display-name": called}, "port": port});
            networking["outbound"] =
                json!(PORTS.map(|(port, ..)| json!({"address": ip, "port": OUTBOUND + port, "backendRef": backend(port)})));
        }
        self.clouds.start_sidecar(zone, (&name, workload), ip, networking).await
    }
}

fn resources(layout: Layout) -> Vec<Value> {
    let allow =
        ["east", "west"].map(|zone| json!({"spiffeID": {"type": "Prefix", "value": format!("spiffe://default.{zone}.mesh.local/")}}));
    let timeout = json!({"http": {"requestTimeout": format!("{}s", TIMEOUT.as_secs())}});
    let mut all = vec![
        resource("MeshTrafficPermission", "all", json!({"rules": [{"default": {"allow": allow}}]})),
        resource(
            "MeshTimeout",
            "requests",
            json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": timeout}]}),
        ),
    ];
    for name in SERVICES.into_iter().filter(|_| layout == Layout::Failover) {
        let ports = PORTS.map(|(port, _, protocol)| json!({"port": port, "name": protocol, "appProtocol": protocol}));
        let selector = json!({"meshService": {"matchLabels": {"kuma.io/display-name": name}}});
        all.push(resource(
            "MeshMultiZoneService",
            name,
            json!({"selector": selector, "ports": ports}),
        ));
    }
    all
}
