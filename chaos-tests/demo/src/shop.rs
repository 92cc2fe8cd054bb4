//! A small sample shop application in both zones, under light load. It gives the traffic map and the alarms some data to show.
//!
//! ```text
//! web ─┬─ HTTP ─▶ cart ────── TCP ─▶ db
//!      ├─ HTTP ─▶ checkout ── gRPC ─▶ pay (west)
//!      └─ HTTP ─▶ catalog (west)
//! ```
//! The applications run inside the demo's process, and each has a real sidecar. [`set_outage`] reaches them through a control port.
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use axum::{Router, routing::put};
use futures::future::{join_all, try_join_all};
use http::Method;
use tokio::task::JoinSet;
use ursa_harness::client::{Api, Target};
use ursa_harness::mesh::topology::{Proxy, port};
use ursa_harness::mesh::{Demo, SOON, START, bring_up};
use ursa_harness::processes::ports;
use ursa_harness::processes::wait::{POLL, Poll, wait_through};
use ursa_runtime::{CancellationToken, heartbeat};
use ursa_test_kit::workloads::{Call, Caller, Code, Fault, Protocol, Server};

/// A workload of the shop. Its Dataplane is `deploy/demo/dataplanes/NAME-ZONE.yaml`.
struct Workload {
    name: &'static str,
    zone: &'static str,
    ip: [u8; 4],
    /// The protocol that the workload serves, and its response time in milliseconds. `None` if it serves nothing.
    serves: Option<(Protocol, u64)>,
    /// The protocols of its outbounds, in the order of their ports.
    calls: &'static [Protocol],
}

const fn workload(
    (name, zone): (&'static str, &'static str),
    ip: [u8; 4],
    serves: Option<(Protocol, u64)>,
    calls: &'static [Protocol],
) -> Workload {
    Workload {
        name,
        zone,
        ip,
        serves,
        calls,
    }
}

const WORKLOADS: [Workload; 6] = [
    workload(("web", "east"), [127, 0, 1, 64], None, &[Protocol::Http1; 3]),
    workload(("cart", "east"), [127, 0, 1, 61], Some((Protocol::Http1, 4)), &[Protocol::Tcp]),
    workload(("db", "east"), [127, 0, 1, 62], Some((Protocol::Tcp, 2)), &[]),
    workload(
        ("checkout", "east"),
        [127, 0, 1, 63],
        Some((Protocol::Http1, 10)),
        &[Protocol::Grpc],
    ),
    workload(("catalog", "west"), [127, 0, 2, 60], Some((Protocol::Http1, 15)), &[]),
    workload(("pay", "west"), [127, 0, 2, 61], Some((Protocol::Grpc, 40)), &[]),
];
/// The workload that fails during the simulated outage.
const BROKEN: &str = "pay";
/// The intervals at which `web` calls cart, catalog and checkout.
const PERIODS: [Duration; 3] = [Duration::from_millis(400), Duration::from_millis(250), Duration::from_millis(600)];
/// The address at which the running demo takes `PUT /outage` and `DELETE /outage`.
const CONTROL: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::new(127, 0, 1, 64)), 18081);

/// The shop's applications and its load. Dropping it ends them.
pub struct Shop {
    _servers: Vec<Arc<Server>>,
    _tasks: JoinSet<()>,
}

impl Workload {
    fn proxy(&self) -> Proxy {
        Proxy::new(self.zone, self.name, &format!("{}-1", self.name), self.ip)
    }

    /// Returns a caller for each outbound, once a call through it has succeeded.
    async fn callers(&self) -> anyhow::Result<Vec<Caller>> {
        let mut callers = Vec::new();
        for (port, protocol) in (port::OUTBOUND..).zip(self.calls) {
            let caller = Caller::start(*protocol, self.proxy().at(port)).await.without_record();
            let what = format!("{} can call through its port {port}", self.name);
            wait_through(&what, SOON, POLL, async || {
                let outcome = caller.call(Call::default()).await;
                Ok(if outcome.is_ok() {
                    Poll::Ready(())
                } else {
                    Poll::NotYet(format!("{outcome:?}"))
                })
            })
            .await?;
            callers.push(caller);
        }
        Ok(callers)
    }

    fn usual_delay(&self) -> Fault {
        Fault::Delay(Duration::from_millis(self.serves.map_or(0, |(_, milliseconds)| milliseconds)))
    }
}

/// Starts the shop, and returns when all of its calls work.
///
/// # Errors
/// If an address is in use, or a sidecar does not become ready.
pub async fn start(demo: &mut Demo) -> anyhow::Result<Shop> {
    let ports = [port::READINESS, port::DIAGNOSTICS, port::INBOUND, port::APPLICATION];
    let addresses = WORKLOADS.iter().flat_map(|one| ports.map(|port| (one.proxy().at(port), one.name)));
    ports::require_free(addresses.chain([(CONTROL, "the shop")]))?;
    demo.apply("allow-shop.yaml").await?;
    let (mut servers, mut tasks, mut load) = (Vec::new(), JoinSet::new(), Vec::new());
    // Start the called services first, so that no sidecar has an outbound without a destination.
    for depth in [0, 1, PERIODS.len()] {
        let group = || WORKLOADS.iter().filter(|one| one.calls.len() == depth);
        for one in group() {
            // Add the proxy to the topology, so that the demo checks it and stops it at the end.
            let zone = demo.topology.zones.iter_mut().find(|zone| zone.name == one.zone);
            zone.context("the shop needs the zones east and west")?.sidecars.push(one.proxy());
            bring_up::start_sidecar(demo, &one.proxy()).await?;
        }
        let names: Vec<String> = group().map(|one| one.proxy().name).collect();
        try_join_all(names.iter().map(|name| demo.fleet.wait_ready(name, START))).await?;
        for (one, callers) in group().zip(join_all(group().map(Workload::callers)).await) {
            let Some((protocol, _)) = one.serves else {
                load = callers?;
                continue;
            };
            let server = Server::start(one.name, protocol, one.proxy().at(port::APPLICATION)).await;
            let server = Arc::new(server.without_record());
            server.fail(one.usual_delay());
            callers?.iter().for_each(|caller| server.depend_on(caller, Call::default()));
            if one.name == BROKEN {
                tasks.spawn(control(server.clone(), one.usual_delay()).await?);
            }
            servers.push(server);
        }
    }
    demo.fleet.remember_envoys();
    for (caller, period) in load.into_iter().zip(PERIODS) {
        tasks.spawn(async move {
            let mut ticker = heartbeat::every(period, &CancellationToken::new());
            while ticker.tick().await {
                caller.call(Call::default().deadline(Duration::from_secs(2))).await;
            }
        });
    }
    Ok(Shop {
        _servers: servers,
        _tasks: tasks,
    })
}

/// Opens the control port. Returns the task that serves it.
async fn control(server: Arc<Server>, usual: Fault) -> anyhow::Result<impl Future<Output = ()>> {
    let set = |fault: Fault| {
        let server = server.clone();
        move || async move { server.fail(fault) }
    };
    let router = Router::new().route("/outage", put(set(Fault::GrpcStatus(Code::Internal))).delete(set(usual)));
    let listener = tokio::net::TcpListener::bind(CONTROL).await?;
    Ok(async move { drop(axum::serve(listener, router).await) })
}

/// Begins or ends the outage in the demo that runs on this machine, and prints where the user can see the effect.
///
/// # Errors
/// If no demo runs.
pub async fn set_outage(is_on: bool) -> anyhow::Result<()> {
    let (method, api) = (if is_on { Method::PUT } else { Method::DELETE }, Api::new(Target::Tcp(CONTROL)));
    let answer = api.call(method, "/outage", None).await;
    answer.context("the demo does not run: start it with `make demo`")?.success()?;
    match is_on {
        true => println!(
            "The service {BROKEN} now answers each call with the gRPC status INTERNAL, so checkout fails too. Within 30 seconds, the map and\n\
             `ursactl traffic` name {BROKEN} as the root. `demo outage --end` ends the outage."
        ),
        false => println!("The service {BROKEN} works again. The alarms end within 30 seconds."),
    }
    Ok(())
}
