//! A small sample shop application in both zones, under light load. It gives the traffic map and the alarms some data to show.
//!
//! ```text
//! web ─┬─ HTTP ─▶ cart ────── TCP ─▶ db
//!      ├─ HTTP ─▶ checkout ── gRPC ─▶ pay (west)
//!      └─ HTTP ─▶ catalog (east, and west for fail-over)
//! ```
//! The applications run inside the demo's process, and each has a real sidecar. [`set_outage`] reaches them through a control port.
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use axum::{
    Router,
    routing::{MethodRouter, put},
};
use futures::future::{join_all, try_join_all};
use http::Method;
use tokio::task::JoinSet;
use ursa_harness::client::{HttpTarget, TestHttpClient};
use ursa_harness::mesh::topology::{DemoProxy, port};
use ursa_harness::mesh::{DemoMesh, START_TIMEOUT, WAIT_TIMEOUT, bring_up};
use ursa_harness::processes::ports;
use ursa_harness::processes::wait::{POLL, PollOutcome, wait_through};
use ursa_runtime::{CancellationToken, heartbeat};
use ursa_test_kit::workloads::{CallSpec, Code, ServerFault, WorkloadClient, WorkloadProtocol, WorkloadServer};

/// A workload of the shop. Its Dataplane is `deploy/demo/dataplanes/NAME-ZONE.yaml`.
struct Workload {
    name: &'static str,
    zone: &'static str,
    ip: [u8; 4],
    /// The protocol that the workload serves, and its response time in milliseconds. `None` if it serves nothing.
    serves: Option<(WorkloadProtocol, u64)>,
    /// The protocols of its outbounds, in the order of their ports.
    calls: &'static [WorkloadProtocol],
}

const fn workload(
    (name, zone): (&'static str, &'static str),
    ip: [u8; 4],
    serves: Option<(WorkloadProtocol, u64)>,
    calls: &'static [WorkloadProtocol],
) -> Workload {
    Workload {
        name,
        zone,
        ip,
        serves,
        calls,
    }
}

const WORKLOADS: [Workload; 7] = [
    workload(("web", "east"), [127, 0, 1, 64], None, &[WorkloadProtocol::Http1; 3]),
    workload(
        ("cart", "east"),
        [127, 0, 1, 61],
        Some((WorkloadProtocol::Http1, 4)),
        &[WorkloadProtocol::Tcp],
    ),
    workload(("db", "east"), [127, 0, 1, 62], Some((WorkloadProtocol::Tcp, 2)), &[]),
    workload(
        ("checkout", "east"),
        [127, 0, 1, 63],
        Some((WorkloadProtocol::Http1, 10)),
        &[WorkloadProtocol::Grpc],
    ),
    workload(("catalog", "west"), [127, 0, 2, 60], Some((WorkloadProtocol::Http1, 15)), &[]),
    workload(STOPPED, [127, 0, 1, 65], Some((WorkloadProtocol::Http1, 15)), &[]),
    workload(("pay", "west"), [127, 0, 2, 61], Some((WorkloadProtocol::Grpc, 40)), &[]),
];
/// The workload that fails during the simulated outage.
const BROKEN: &str = "pay";
/// The workload and zone of the application that [`DemoOutage::Catalog`] stops. It is the second instance of its service.
const STOPPED: (&str, &str) = ("catalog", "east");
/// The intervals at which `web` calls cart, catalog and checkout.
const PERIODS: [Duration; 3] = [Duration::from_millis(400), Duration::from_millis(250), Duration::from_millis(600)];
/// The address at which the running demo takes `PUT` and `DELETE` for `/pay` and `/catalog`.
const CONTROL: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::new(127, 0, 1, 64)), 18081);

/// An outage that the demo can stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DemoOutage {
    /// The service `pay` answers with errors.
    Pay,
    /// The application of `catalog` stops in one of its two zones.
    Catalog,
}

/// The shop's applications and its load. Dropping it ends them.
pub struct DemoShop {
    _servers: Vec<WorkloadServer>,
    _tasks: JoinSet<()>,
}

impl Workload {
    fn proxy(&self) -> DemoProxy {
        let number = if (self.name, self.zone) == STOPPED { 2 } else { 1 };
        DemoProxy::new(self.zone, self.name, &format!("{}-{number}", self.name), self.ip)
    }

    /// Returns a caller for each outbound, once a call through it has succeeded.
    async fn callers(&self) -> anyhow::Result<Vec<WorkloadClient>> {
        let mut callers = Vec::new();
        for (port, protocol) in (port::OUTBOUND..).zip(self.calls) {
            let caller = WorkloadClient::start(*protocol, self.proxy().at(port)).await.without_record();
            let what = format!("{} can call through its port {port}", self.name);
            wait_through(&what, WAIT_TIMEOUT, POLL, async || {
                let outcome = caller.call(CallSpec::default()).await;
                Ok(if outcome.is_ok() {
                    PollOutcome::Ready(())
                } else {
                    PollOutcome::NotYet(format!("{outcome:?}"))
                })
            })
            .await?;
            callers.push(caller);
        }
        Ok(callers)
    }

    fn usual_delay(&self) -> ServerFault {
        ServerFault::Delay(Duration::from_millis(self.serves.map_or(0, |(_, milliseconds)| milliseconds)))
    }
}

/// Starts the shop, and returns when all of its calls work.
///
/// # Errors
/// If an address is in use, or a sidecar does not become ready.
pub async fn start(demo: &mut DemoMesh) -> anyhow::Result<DemoShop> {
    let ports = [port::READINESS, port::DIAGNOSTICS, port::INBOUND, port::APPLICATION];
    let addresses = WORKLOADS.iter().flat_map(|one| ports.map(|port| (one.proxy().at(port), one.name)));
    ports::require_free(addresses.chain([(CONTROL, "the shop")]))?;
    demo.apply("allow-shop.yaml").await?;
    let (mut servers, mut tasks, mut load) = (Vec::new(), JoinSet::new(), Vec::new());
    let mut control = Router::new();
    // Start the called services first, so that no sidecar has an outbound without a destination.
    for depth in [0, 1, PERIODS.len()] {
        let group = || WORKLOADS.iter().filter(|one| one.calls.len() == depth);
        for one in group() {
            // Add the proxy to the topology, so that the demo checks it and stops it at the end.
            let zone = demo.topology.zones.iter_mut().find(|zone| zone.name == one.zone);
            zone.context("the shop needs the zones east and west")?.sidecars.push(one.proxy());
            bring_up::start_proxy_alone(demo, &one.proxy()).await?;
        }
        let names: Vec<String> = group().map(|one| one.proxy().name).collect();
        try_join_all(names.iter().map(|name| demo.fleet.wait_ready(name, START_TIMEOUT))).await?;
        for (one, callers) in group().zip(join_all(group().map(Workload::callers)).await) {
            let Some((protocol, _)) = one.serves else {
                load = callers?;
                continue;
            };
            let server = WorkloadServer::start(one.name, protocol, one.proxy().at(port::APPLICATION)).await;
            let server = server.without_record();
            server.fail(one.usual_delay());
            callers?.iter().for_each(|caller| server.depend_on(caller, CallSpec::default()));
            match (one.name, one.zone) {
                (BROKEN, _) => control = control.route("/pay", failing(server, one.usual_delay())),
                STOPPED => control = control.route("/catalog", stopping(server)),
                _ => servers.push(server),
            }
        }
    }
    let listener = tokio::net::TcpListener::bind(CONTROL).await?;
    tasks.spawn(async move { drop(axum::serve(listener, control).await) });
    demo.fleet.remember_envoys();
    for (caller, period) in load.into_iter().zip(PERIODS) {
        tasks.spawn(async move {
            let mut ticker = heartbeat::every(period, &CancellationToken::new());
            while ticker.tick().await {
                caller.call(CallSpec::default().deadline(Duration::from_secs(2))).await;
            }
        });
    }
    Ok(DemoShop {
        _servers: servers,
        _tasks: tasks,
    })
}

/// Returns the handlers that make a server fail, and work again.
fn failing(server: WorkloadServer, usual: ServerFault) -> MethodRouter {
    let server = Arc::new(server);
    let set = |fault: ServerFault| {
        let server = server.clone();
        move || async move { server.fail(fault) }
    };
    put(set(ServerFault::GrpcStatus(Code::Internal))).delete(set(usual))
}

/// Returns the handlers that stop a server, and start it again.
fn stopping(server: WorkloadServer) -> MethodRouter {
    let server = Arc::new(tokio::sync::Mutex::new((server, true)));
    let set = |runs: bool| {
        let server = server.clone();
        move || async move {
            let (server, is_running) = &mut *server.lock().await;
            match (std::mem::replace(is_running, runs), runs) {
                (true, false) => server.stop().await,
                (false, true) => server.start_again().await,
                _ => {}
            }
        }
    };
    put(set(false)).delete(set(true))
}

/// Begins or ends the outage in the demo that runs on this machine, and prints where the user can see the effect.
///
/// # Errors
/// If no demo runs.
pub async fn set_outage(outage: DemoOutage, is_on: bool) -> anyhow::Result<()> {
    let (method, api) = (
        if is_on { Method::PUT } else { Method::DELETE },
        TestHttpClient::new(HttpTarget::Tcp(CONTROL)),
    );
    let answer = api
        .call(method, if outage == DemoOutage::Pay { "/pay" } else { "/catalog" }, None)
        .await;
    answer.context("the demo does not run: start it with `make demo`")?.success()?;
    match is_on {
        true if outage == DemoOutage::Catalog => {
            println!("The service catalog has stopped in east, so west answers. `demo outage --catalog --end` starts it again.")
        }
        false if outage == DemoOutage::Catalog => println!("The service catalog runs in east again."),
        true => println!(
            "The service {BROKEN} now answers each call with the gRPC status INTERNAL, so checkout fails too. Within 30 seconds, the map and\n\
             `ursactl traffic` name {BROKEN} as the root. `demo outage --end` ends the outage."
        ),
        false => println!("The service {BROKEN} works again. The alarms end within 30 seconds."),
    }
    Ok(())
}
