//! A new mesh with all servers in zone west, and the routes on which clients reach them.
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use anyhow::Context as _;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::process::Child;
use ursa_harness::builder::{MeshBuilder, TestMeshPaths};
use ursa_harness::clouds::proxies::resource;
use ursa_harness::clouds::{TestMesh, until};
use ursa_test_kit::links::NamespacedHost;

use super::programs::Server;

const GATEWAY: Ipv4Addr = Ipv4Addr::new(127, 0, 4, 1);

/// The way from a client to a server. The value is the offset of the port that the client calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub(super) enum Route {
    Direct = 9000,
    OneZone = 20_000,
    TwoZones = 21_000,
    Gateway = 22_000,
}

impl Route {
    /// Returns the routes to a server, the direct one first. A gateway passes on TCP only if it has TLS.
    pub(super) fn all_to(server: Server) -> &'static [Self] {
        let all = &[Self::Direct, Self::OneZone, Self::TwoZones, Self::Gateway];
        if server.protocol().declared() == "tcp" { &all[..3] } else { all }
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Direct => "without the mesh",
            Self::OneZone => "in one zone",
            Self::TwoZones => "across two zones",
            Self::Gateway => "through a gateway",
        })
    }
}

/// The address that a client calls, and the host on which the client runs.
#[derive(Clone, Debug)]
pub(super) struct Endpoint {
    pub host: NamespacedHost,
    pub address: SocketAddr,
}

impl Endpoint {
    pub(super) async fn connect(&self) -> std::io::Result<TcpStream> {
        self.host.run(TcpStream::connect(self.address)).await
    }
}

/// The running mesh and servers.
pub(super) struct Testbed {
    _servers: Vec<Child>,
    pub clouds: TestMesh,
}

impl Testbed {
    /// Starts the servers and the mesh. Its only policies are an identity, a permission and the gateway's routes.
    pub(super) async fn start(paths: TestMeshPaths, peers: &Path, is_hidden: bool) -> anyhow::Result<Self> {
        let builder = MeshBuilder::new(paths);
        let mut clouds = Box::pin(if is_hidden { builder.hidden_zone("west", "hub") } else { builder }.start()).await?;
        let mut servers = Vec::new();
        for server in Server::ALL {
            if let Some(command) = server.command(Route::Direct as u16 + server.port(), peers, &clouds.paths.data)? {
                servers.push(clouds.west.start(command).await?);
            }
        }
        for resource in resources() {
            clouds.node(1)?.put(resource).await?;
        }
        for (number, zone) in (1..).zip(["west"].into_iter().chain(is_hidden.then_some("hub"))) {
            clouds.start_ingress_in(zone, number, &[]).await?;
        }
        let inbound = |name: &str| {
            let inbound = |server: &Server| {
                let (port, protocol) = (server.port(), server.protocol().declared());
                json!({"port": port, "servicePort": Route::Direct as u16 + port, "serviceAddress": "127.0.0.1", "protocol": protocol})
            };
            json!({"inbound": Vec::from_iter(Server::ALL.iter().filter(|server| workload(**server) == name).map(inbound))})
        };
        let outbound = |route: Route| json!({"outbound": Server::ALL.map(|server| json!({"port": route as u16 + server.port(), "backendRef": backend(server)}))});
        for (zone, workload, ip, networking) in [
            ("west", "backend", Ipv4Addr::new(127, 0, 1, 1), inbound("backend")),
            ("west", "programs", Ipv4Addr::new(127, 0, 1, 2), inbound("programs")),
            ("west", "near", Ipv4Addr::new(127, 0, 2, 1), outbound(Route::OneZone)),
            ("east", "far", Ipv4Addr::new(127, 0, 2, 2), outbound(Route::TwoZones)),
            ("west", "edge", GATEWAY, json!({"gateway": {"type": "DELEGATED"}})),
        ] {
            clouds.start_sidecar(zone, (workload, workload), ip, networking).await?;
        }
        Ok(Self { _servers: servers, clouds })
    }

    pub(super) fn endpoint(&self, route: Route, server: Server) -> Endpoint {
        let ip = if route == Route::Gateway { GATEWAY } else { Ipv4Addr::LOCALHOST };
        Endpoint {
            host: self.clouds.host(if route == Route::TwoZones { "east" } else { "west" }).clone(),
            address: (ip, route as u16 + server.port()).into(),
        }
    }

    /// Waits until each server listens, and each route to it has a listener.
    pub(super) async fn wait_for_ports(&self) -> anyhow::Result<()> {
        for server in Server::ALL {
            for route in Route::all_to(server) {
                let log = server.report_file(&self.clouds.paths.data).with_extension("log");
                let listens = async || Ok(self.endpoint(*route, server).connect().await?);
                until(&format!("{server:?} listens {route}; its log is {}", log.display()), listens).await?;
            }
        }
        Ok(())
    }

    /// Limits the buffers of new sockets to 64 KiB, or gives them Linux's defaults. Small buffers bring the proxies' own limits nearer.
    pub(super) async fn set_socket_buffers(&self, are_small: bool) -> anyhow::Result<()> {
        let (send, receive) = match are_small {
            true => ("4096 16384 65536", "4096 65536 65536"),
            false => ("4096 16384 4194304", "4096 131072 6291456"),
        };
        for host in [&self.clouds.east, &self.clouds.west] {
            for (file, sizes) in [("/proc/sys/net/ipv4/tcp_wmem", send), ("/proc/sys/net/ipv4/tcp_rmem", receive)] {
                host.run(async move { std::fs::write(file, sizes) }).await.context(file)?;
            }
        }
        Ok(())
    }
}

/// Returns the workload of a server. The fixed exchanges have their own, because a sidecar divides its open files among its ports.
fn workload(server: Server) -> &'static str {
    if matches!(server, Server::Fixed(_)) {
        "backend"
    } else {
        "programs"
    }
}

fn backend(server: Server) -> Value {
    json!({"kind": "MeshService", "labels": {"kuma.io/display-name": workload(server), "kuma.io/zone": "west"}, "port": server.port()})
}

fn resources() -> [Value; 3] {
    let allow = json!([{"spiffeID": {"type": "Prefix", "value": "spiffe://default."}}]);
    let exposed = || {
        Server::ALL
            .into_iter()
            .filter(|server| Route::all_to(*server).contains(&Route::Gateway))
    };
    let name = |server: Server| format!("port-{}", server.port());
    let listener = |server: Server| json!({"name": name(server), "port": Route::Gateway as u16 + server.port(), "protocol": "HTTP"});
    let route = |server: Server| {
        let target = json!({"kind": "MeshGateway", "labels": {"kuma.io/display-name": "edge"}, "sectionName": name(server)});
        let rule = json!({"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "default": {"backendRefs": [backend(server)]}});
        json!({"targetRef": target, "rules": [rule]})
    };
    let proxies = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": "edge"}});
    [
        resource("MeshTrafficPermission", "all", json!({"rules": [{"default": {"allow": allow}}]})),
        resource(
            "MeshGateway",
            "edge",
            json!({"targetRef": proxies, "listeners": Vec::from_iter(exposed().map(listener))}),
        ),
        resource("MeshHTTPRoute", "edge", json!({"to": Vec::from_iter(exposed().map(route))})),
    ]
}
