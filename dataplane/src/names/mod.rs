//! Resolves the mesh's DNS names for the applications on this machine. The resolver starts before Envoy and stops after Envoy has exited.
//!
//! ```text
//! control plane ── POST /names ──▶ table ──▶ resolver at 127.0.0.1 and ::1 ◀── queries that were redirected here
//! old sidecar, stored configuration ──▲             └──▶ nameservers of resolv.conf: all other names
//! ```
//! The table of names is replaced as a whole, and the next query uses the new table. It stays in use while the control plane is
//! unreachable. If destinations are loaded on demand, the table has only the names that the workload calls, and the resolver asks the
//! control plane for other names.
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::watch;
use tracing::{info, warn};
use ursa_proxy::control_plane::DnsTable;
use ursa_proxy::hot_restart::{self, DnsTableHandover};
use ursa_proxy::program::{CompanionContext, Error};
use ursa_proxy::readiness::SupervisorPhase;
use ursa_runtime::lease::Deadline;
use ursa_runtime::throttle::LogThrottle;
use ursa_runtime::{CancellationToken, ReadinessGuard, TaskExitPolicy, heartbeat, serve};

mod forward;
mod nameservers;
mod server;
mod table;
#[cfg(test)]
mod tests;

use forward::Forward;
use nameservers::Nameservers;
use server::{Metrics, Resolver};
use table::Table;

/// Minimum time that the proxy waits for the control plane to send the first table of DNS names. After this time, the proxy may become
/// ready without a table. Source: kuma-dp.
const FIRST_TABLE: Duration = Duration::from_secs(15);
/// Interval between readiness checks while waiting for Envoy to become ready.
const ASK_ENVOY_EVERY: Duration = Duration::from_secs(1);

/// Settings of the resolver.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// Port, for UDP and TCP.
    pub port: u16,
    /// Listen at `::1` too.
    pub ipv6: bool,
    /// File that lists the nameservers for names outside of the mesh.
    pub resolv_conf: PathBuf,
}

/// Starts the resolver beside an Envoy.
///
/// # Errors
/// The port is taken.
pub(crate) fn start(settings: Settings, context: CompanionContext) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(async move {
        let sockets = Sockets::bind(settings.port, settings.ipv6, &context.sockets)?;
        info!(addresses = ?sockets.addresses, "DNS proxy for mesh names is listening");
        let metrics = Metrics::default();
        metrics.register(&mut context.registry.lock());
        let publisher = Publisher::new(metrics.clone(), context.dns_table.clone());
        let inherited = context.dns_table.inherit();
        // With the table of the old sidecar, the proxy stays ready throughout a hot restart.
        let not_ready = inherited.is_none().then(|| context.not_ready("the names of the mesh"));
        if let Some(names) = inherited.or_else(|| context.names.stored_names()) {
            publisher.publish(&names);
        }
        let resolver = Arc::new(Resolver {
            table: publisher.table.subscribe(),
            forward: Forward::new(Nameservers::new(settings.resolv_conf, nameservers::PORT, sockets.addresses.clone())),
            zone: Some(context.names.clone()),
            metrics,
            outside: context.outside.clone(),
            log_limit: LogThrottle::default(),
        });
        for socket in sockets.udp {
            let resolver = resolver.clone();
            context.tasks.spawn("dns-udp", TaskExitPolicy::Shutdown, |cancel| {
                context.sockets.in_turn(cancel.clone(), resolver.udp(socket, cancel))
            });
        }
        for listener in sockets.tcp {
            let resolver = resolver.clone();
            context.tasks.spawn("dns-tcp", TaskExitPolicy::Shutdown, |cancel| {
                context.sockets.in_turn(cancel.clone(), resolver.tcp(listener, cancel))
            });
        }
        let tasks = context.tasks.clone();
        tasks.spawn("names", TaskExitPolicy::Ignore, |cancel| {
            follow(publisher, context, not_ready, cancel)
        });
        Ok(())
    })
}

/// Waits until Envoy has started, then subscribes to the mesh's DNS names. It waits because the control plane knows a proxy only after the
/// proxy's Envoy has connected.
async fn follow(publisher: Publisher, mut context: CompanionContext, not_ready: Option<[ReadinessGuard; 2]>, cancel: CancellationToken) {
    // These guards keep the proxy unready. They are dropped when the first table arrives, or when no table is expected any more.
    let waiting = Mutex::new(not_ready);
    let started = tokio::select! {
        biased;
        () = cancel.cancelled() => return,
        started = context.phases.wait_for(|phase| !matches!(phase, SupervisorPhase::Starting)) => started.is_ok(),
    };
    if !started {
        return; // the supervisor ended before Envoy started
    }
    let changed = |names| {
        publisher.publish(&names);
        waiting.lock().take();
    };
    let patience = async {
        Deadline::after(FIRST_TABLE).passed().await;
        // If no DNS names are stored, the application's first calls would fail. The control plane may just be slow, so stay unready until
        // it either sends names or refuses to send them.
        if waiting.lock().is_some() && publisher.table.borrow().is_none() {
            envoy_is_ready(&context.phases, &cancel).await;
            context.names.declined().await;
        }
        if waiting.lock().take().is_some() {
            warn!("the control plane has sent no DNS names yet: ready without them");
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = context.names.follow(changed, &cancel) => {}
        () = patience => {}
    }
}

/// Waits until Envoy has its configuration, or until `cancel` fires. A control plane may not know the proxy until Envoy has its
/// configuration.
async fn envoy_is_ready(phases: &watch::Receiver<SupervisorPhase>, cancel: &CancellationToken) {
    let mut ticker = heartbeat::every(ASK_ENVOY_EVERY, cancel);
    loop {
        let phase = phases.borrow().clone();
        let is_ready = match phase {
            SupervisorPhase::Running(admin) => admin.ready().await.is_ok_and(|state| state.live),
            SupervisorPhase::Starting | SupervisorPhase::Terminating => false,
        };
        if is_ready || !ticker.tick().await {
            return;
        }
    }
}

/// Publishes each new table to the resolver, and keeps it for a hot restart.
struct Publisher {
    table: watch::Sender<Option<Arc<Table>>>,
    metrics: Metrics,
    handover: DnsTableHandover,
}

impl Publisher {
    fn new(metrics: Metrics, handover: DnsTableHandover) -> Self {
        Self {
            table: watch::Sender::new(None),
            metrics,
            handover,
        }
    }

    fn publish(&self, names: &DnsTable) {
        let table = Table::new(names);
        self.metrics.names.set(i64::try_from(table.len()).unwrap_or(i64::MAX));
        self.table.send_replace(Some(Arc::new(table)));
        self.handover.keep(names);
    }
}

/// The DNS resolver's sockets. They never bind a wildcard address. With a wildcard, the source address of a response could differ from the
/// address to which the query was redirected, and the response would be dropped.
struct Sockets {
    addresses: Vec<SocketAddr>,
    udp: Vec<UdpSocket>,
    tcp: Vec<TcpListener>,
}

impl Sockets {
    fn bind(port: u16, ipv6: bool, open: &hot_restart::InheritableSockets) -> Result<Self, Error> {
        let mut sockets = Self {
            addresses: Vec::new(),
            udp: Vec::new(),
            tcp: Vec::new(),
        };
        let v6 = ipv6.then_some(IpAddr::V6(Ipv6Addr::LOCALHOST));
        for ip in [IpAddr::V4(Ipv4Addr::LOCALHOST)].into_iter().chain(v6) {
            let wanted = SocketAddr::new(ip, port);
            let failed = |source| Error::Listen {
                address: wanted,
                purpose: "DNS queries for names of the mesh",
                flag: "--dns-proxy-port, or give --dns-enabled=false",
                source: serve::unavailable(source),
            };
            let udp = open.udp(wanted).map_err(failed)?;
            let address = udp.local_addr().map_err(failed)?; // tests let the system choose the port
            sockets.tcp.push(open.tcp(address).map_err(failed)?);
            sockets.udp.push(udp);
            sockets.addresses.push(address);
        }
        Ok(sockets)
    }
}
