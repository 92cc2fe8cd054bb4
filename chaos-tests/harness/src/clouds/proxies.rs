//! The data plane of [`TestMesh`]: a `frontend` in zone east calls the instances of a `backend`, with mutual TLS, in HTTP, gRPC and TCP.
use std::net::{Ipv4Addr, SocketAddr};

use http::Method;
use serde_json::{Value, json};
use ursa_test_kit::workloads::{CallSpec, WorkloadClient, WorkloadProtocol, WorkloadServer};

use super::{NamespacedApiClient, TestMesh, until};
use crate::builder::{ProxyBuilder, port};
use crate::client::{HttpTarget, TestHttpClient};

/// The ports of the backend, with their protocols.
pub const PORTS: [(u16, WorkloadProtocol, &str); 3] = [
    (80, WorkloadProtocol::Http1, "http"),
    (81, WorkloadProtocol::Grpc, "grpc"),
    (82, WorkloadProtocol::Tcp, "tcp"),
];
/// The backend's application listens on the service port plus this offset.
const APPLICATION: u16 = 9000;

/// The service through which the frontend calls the backend. The frontend's outbound port is the variant's numeric value plus the backend
/// port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub enum BackendDestination {
    /// The MeshService of zone west.
    West = 20_000,
    /// The MeshMultiZoneService of all zones.
    AllZones = 21_000,
}

/// Builds the JSON of a resource that belongs to the test mesh.
#[must_use]
pub fn resource(kind: &str, name: &str, spec: Value) -> Value {
    let mut resource = json!({"type": kind, "mesh": crate::MESH, "name": name});
    resource["spec"] = spec;
    resource
}

/// Builds a MeshIdentity that applies to all proxies. Each zone generates its own CA for it.
#[must_use]
pub fn identity() -> Value {
    let bundled = json!({"insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}});
    let spec = json!({"selector": {"dataplane": {"matchLabels": {}}}, "provider": {"type": "Bundled", "bundled": bundled}});
    resource("MeshIdentity", "identity", spec)
}

impl TestMesh {
    /// Starts the frontend, and the zones `east` and `west` unless they run. Also creates a MeshIdentity, a MeshTrafficPermission that
    /// allows calls from `east`, and the backend's MeshMultiZoneService. The global control plane must be running.
    ///
    /// # Errors
    /// If a write is refused, or a program does not become ready.
    pub async fn start_zones(&mut self) -> anyhow::Result<()> {
        let global = self.node(1)?;
        global.put(identity()).await?;
        let allow = json!([{"spiffeID": {"type": "Prefix", "value": "spiffe://default.east.mesh.local/"}}]);
        let permission = json!({"rules": [{"default": {"allow": allow}}]});
        global.put(resource("MeshTrafficPermission", "east", permission)).await?;
        let ports = PORTS.map(|(port, _, protocol)| json!({"port": port, "name": protocol, "appProtocol": protocol}));
        let service = json!({"selector": {"meshService": {"matchLabels": {"kuma.io/display-name": "backend"}}}, "ports": ports});
        global.put(resource("MeshMultiZoneService", "backend", service)).await?;
        for zone in ["east", "west"] {
            if self.pid(zone).is_none() {
                self.start_zone(zone, port::KDS, &[]).await?;
            }
        }
        let outbounds = PORTS.iter().flat_map(|(port, ..)| {
            let west = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend", "kuma.io/zone": "west"}, "port": port});
            let all = json!({"kind": "MeshMultiZoneService", "name": "backend", "port": port});
            [(BackendDestination::West, west), (BackendDestination::AllZones, all)]
                .map(|(to, backend)| json!({"port": to as u16 + port, "backendRef": backend}))
        });
        let networking = json!({"inbound": [{"port": 80, "servicePort": APPLICATION}], "outbound": Vec::from_iter(outbounds)});
        self.start_sidecar("east", ("frontend", "frontend"), Ipv4Addr::new(127, 0, 2, 1), networking)
            .await
    }

    /// Starts the instance `backend-<number>` in zone west. Returns its servers, in the order of [`PORTS`].
    ///
    /// # Errors
    /// If the instance's sidecar does not become ready.
    pub async fn start_backend(&mut self, number: u8) -> anyhow::Result<Vec<WorkloadServer>> {
        self.start_backend_in("west", number).await
    }

    /// Starts the instance `backend-<number>` in a zone. Returns its servers, in the order of [`PORTS`].
    ///
    /// # Errors
    /// If its sidecar does not become ready.
    pub async fn start_backend_in(&mut self, zone: &str, number: u8) -> anyhow::Result<Vec<WorkloadServer>> {
        let (name, ip) = (format!("backend-{number}"), Ipv4Addr::new(127, 0, 1, number));
        let mut servers = Vec::new();
        for (port, protocol, _) in PORTS {
            let server = WorkloadServer::start(name.clone(), protocol, (ip, APPLICATION + port).into());
            servers.push(self.host(zone).run(server).await);
        }
        self.start_backend_sidecar(zone, number).await?;
        Ok(servers)
    }

    /// Starts only the sidecar of the instance `backend-<number>`.
    ///
    /// # Errors
    /// If it does not become ready.
    pub async fn start_backend_sidecar(&mut self, zone: &str, number: u8) -> anyhow::Result<()> {
        let (name, ip) = (format!("backend-{number}"), Ipv4Addr::new(127, 0, 1, number));
        let inbound = PORTS.map(|(port, _, name)| json!({"port": port, "servicePort": APPLICATION + port, "name": name, "protocol": name}));
        self.start_sidecar(zone, (&name, "backend"), ip, json!({"inbound": inbound})).await
    }

    /// Starts the ingress `ingress-<number>` of zone west. It listens on `port`, and advertises port 10001 to other zones.
    ///
    /// # Errors
    /// If the ingress does not become ready.
    pub async fn start_ingress(&mut self, number: u8, port: u16) -> anyhow::Result<()> {
        let flags = ["--port", &port.to_string(), "--advertised-port", &port::INGRESS.to_string()];
        self.start_ingress_in("west", number, &flags).await
    }

    /// Starts the ingress `ingress-<number>` of a zone, at the address of its host, with these flags.
    ///
    /// # Errors
    /// If it does not become ready.
    pub async fn start_ingress_in(&mut self, zone: &str, number: u8, flags: &[&str]) -> anyhow::Result<()> {
        let (name, builder) = (format!("ingress-{number}"), self.builder());
        let ingress = builder.ingress(zone, &name, self.host(zone).address(), &name).flags(flags);
        self.start_proxy(zone, Ipv4Addr::new(127, 0, 3, number), ingress).await
    }

    /// Returns a client that calls the backend from the frontend's host. Waits until a first call has succeeded. The client opens a new
    /// connection to the frontend's sidecar for each call.
    ///
    /// # Errors
    /// If no call succeeds in time.
    pub async fn caller(&self, to: BackendDestination, protocol: WorkloadProtocol) -> anyhow::Result<WorkloadClient> {
        let port = PORTS.iter().find(|port| port.1 == protocol).map_or(80, |port| port.0);
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, to as u16 + port));
        let caller = self.east.run(WorkloadClient::start(protocol, address)).await;
        until(&format!("a call to {to:?} in {protocol:?}"), async || {
            let outcome = caller.call(CallSpec::default()).await;
            anyhow::ensure!(outcome.is_ok(), "{outcome:?}");
            Ok(())
        })
        .await?;
        Ok(caller)
    }

    /// Starts the sidecar `name` of a workload at `ip`. `networking` is the Dataplane's `networking` section, without the address.
    ///
    /// # Errors
    /// If the sidecar does not become ready.
    pub async fn start_sidecar(
        &mut self,
        zone: &str,
        (name, workload): (&str, &str),
        ip: Ipv4Addr,
        mut networking: Value,
    ) -> anyhow::Result<()> {
        networking["address"] = json!(ip);
        let labels = self.sidecar_labels.iter().copied().chain([("kuma.io/workload", workload)]);
        let labels: Value = labels.map(|(key, value)| (key, json!(value))).collect();
        let dataplane = json!({"type": "Dataplane", "mesh": crate::MESH, "name": name, "labels": labels, "networking": networking});
        let builder = self.builder();
        let sidecar = builder.sidecar(zone, name, ip, &dataplane)?.flags(&self.sidecar_flags);
        self.start_proxy(zone, ip, sidecar).await
    }

    /// Starts a proxy, and waits until it is ready at `ip`.
    async fn start_proxy(&mut self, zone: &str, ip: Ipv4Addr, proxy: ProxyBuilder<'_>) -> anyhow::Result<()> {
        let (host, ca_file) = (self.host(zone).clone(), self.builder().ca_file(zone));
        let proxy = proxy.readiness((ip, port::READINESS));
        let issuer = self.zone(zone)?;
        let spec = proxy.spec(&issuer, &[host.address()], &ca_file).await?;
        let spec = self
            .proxy_environment
            .iter()
            .fold(spec, |spec, (name, value)| spec.env(name, value));
        let name = spec.name.clone();
        self.start(host.clone(), spec).await?;
        let api = TestHttpClient::new(HttpTarget::Tcp((ip, port::READINESS).into()));
        let readiness = NamespacedApiClient { host, api };
        until(&format!("{name} is ready"), async || {
            readiness.call(Method::GET, "/ready", None).await.map(drop)
        })
        .await
    }
}
