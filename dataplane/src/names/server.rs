//! Serves DNS over UDP and TCP. One task per socket handles all its queries, up to a limit.
//!
//! A query that the table can answer never waits for a nameserver.
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, SinkExt, StreamExt};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio_util::codec::{Framed, LengthDelimitedCodec};
use tracing::{debug, error, warn};
use ursa_proxy::call_log::OutsideHosts;
use ursa_proxy::control_plane::DnsTableWatcher;
use ursa_runtime::lease::within;
use ursa_runtime::throttle::LogThrottle;
use ursa_runtime::{Backoff, CancellationToken};

use super::forward::{Forward, PendingSocket};
use super::table::{self, Reply, Table, Transport};

/// Maximum number of UDP queries that wait for a nameserver. Each uses a socket. Further queries are dropped, and their clients retry.
const MAX_WAITING: usize = 512;
/// Maximum number of TCP connections. Most clients use only UDP.
const MAX_CONNECTIONS: usize = 128;
/// Idle timeout of a TCP connection.
const IDLE: Duration = Duration::from_secs(10);
/// Maximum size of a DNS message.
const MAX_MESSAGE: usize = 65_535;
/// Minimum and maximum backoff after a receive or accept fails, for example for lack of memory or file descriptors.
const PAUSE: (Duration, Duration) = (Duration::from_millis(5), Duration::from_secs(1));

/// The metric label that says who answered a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct Answered {
    by: &'static str,
}

impl Answered {
    /// Answered from the table.
    pub(crate) const BY_MESH: Self = Self { by: "mesh" };
    /// Answered by a nameserver of this machine.
    pub(crate) const BY_NAMESERVER: Self = Self { by: "nameserver" };
    /// The query failed or was dropped.
    pub(crate) const BY_NOBODY: Self = Self { by: "nobody" };
}

/// Metrics of the resolver. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Metrics {
    /// Queries, by who answered them.
    pub queries: Family<Answered, Counter>,
    /// Names in the table.
    pub names: Gauge,
}

impl Metrics {
    /// Adds the metrics to `registry`.
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register("proxy_dns_queries", "DNS queries, by who answered them", self.queries.clone());
        registry.register("proxy_dns_names", "Names of the mesh that are resolved", self.names.clone());
    }

    fn count(&self, answered: Answered) {
        self.queries.get_or_create(&answered).inc();
    }
}

/// Answers queries.
pub(crate) struct Resolver {
    /// The latest table of names. `None` until the first one arrives.
    pub table: watch::Receiver<Option<Arc<Table>>>,
    /// Forwards queries for names that are not in the table.
    pub forward: Forward,
    /// Client that asks the zone control plane for names that are missing from a partial table.
    pub zone: Option<DnsTableWatcher>,
    /// The resolver's metrics.
    pub metrics: Metrics,
    /// Learns the names of addresses outside of the mesh from the nameservers' answers.
    pub outside: OutsideHosts,
    /// Rate limit for log messages that a client can trigger.
    pub log_limit: LogThrottle,
}

impl Resolver {
    fn reply(&self, query: &[u8], transport: Transport) -> Reply {
        let table = self.table.borrow().clone();
        let reply = table::answer(table.as_deref(), query, transport);
        if matches!(reply, Reply::Answer(_)) {
            self.metrics.count(Answered::BY_MESH);
        }
        reply
    }

    /// Counts a nameserver's answer, and records its addresses under the name that the application asked for, and not under an alias.
    fn note_forwarded(&self, answer: &[u8]) {
        self.metrics.count(Answered::BY_NAMESERVER);
        let Ok(answer) = hickory_proto::op::Message::from_vec(answer) else {
            return;
        };
        let name = answer.queries.first().map(|query| query.name().to_ascii()).unwrap_or_default();
        for address in answer.answers.iter().filter_map(|record| record.data.ip_addr()) {
            self.outside.resolved(&name, address);
        }
    }

    fn failure(&self, query: &[u8]) -> Reply {
        self.metrics.count(Answered::BY_NOBODY);
        table::failure(query)
    }

    /// Answers a query by asking the zone control plane for the hostname.
    async fn look_up(&self, hostname: &str, query: &[u8], transport: Transport) -> Reply {
        let names = match &self.zone {
            Some(zone) => zone.look_up(hostname).await,
            None => None,
        };
        let Some(names) = names else {
            if self.log_limit.pass("zone").is_some() {
                warn!(
                    hostname,
                    "cannot resolve a name that this workload has not called before: the zone's control plane does not respond"
                );
            }
            return self.failure(query);
        };
        self.metrics.count(Answered::BY_MESH);
        table::answer(Some(&Table::new(&names)), query, transport)
    }

    /// Whether this resolver sent the query itself.
    fn is_own(&self, transport: Transport, client: SocketAddr) -> bool {
        let is_own = self.forward.is_own(transport, client);
        if is_own && self.log_limit.pass("own").is_some() {
            error!(
                "the DNS queries of this process are redirected to itself, so names outside of the mesh are not resolved: run it as the user whose \
                 traffic is not redirected (--kuma-dp-user of `dataplane transparent-proxy install`)"
            );
        }
        is_own
    }

    /// Answers DNS queries on one UDP socket until `cancel` fires.
    pub(crate) async fn udp(self: Arc<Self>, socket: UdpSocket, cancel: CancellationToken) {
        let mut waiting = FuturesUnordered::new();
        let mut buffer = vec![0; MAX_MESSAGE];
        let mut pause = Backoff::new(PAUSE.0, PAUSE.1);
        loop {
            let received = tokio::select! {
                biased;
                // After a hot restart, clients still wait for these answers.
                () = cancel.cancelled() => return waiting.collect().await,
                Some(()) = waiting.next() => continue,
                received = socket.recv_from(&mut buffer) => received,
            };
            let (query, client) = match received {
                Ok((length, client)) => (&buffer[..length.min(MAX_MESSAGE)], client),
                Err(error) => {
                    warn!(%error, "cannot receive DNS queries");
                    pause.wait(&cancel).await;
                    continue;
                }
            };
            pause.reset();
            match self.reply(query, Transport::Udp) {
                Reply::Ignore => {}
                Reply::Answer(answer) => send(&socket, &answer, client).await,
                Reply::PassOn if self.is_own(Transport::Udp, client) => {
                    if let Reply::Answer(answer) = self.failure(query) {
                        send(&socket, &answer, client).await;
                    }
                }
                Reply::PassOn | Reply::LookUp(_) if waiting.len() >= MAX_WAITING => {
                    self.metrics.count(Answered::BY_NOBODY);
                    if self.log_limit.pass("waiting").is_some() {
                        warn!(
                            limit = MAX_WAITING,
                            "too many DNS queries wait for nameservers or for the zone: dropping new ones"
                        );
                    }
                }
                Reply::PassOn => waiting.push(self.pass_on(&socket, query.to_vec(), client).boxed()),
                Reply::LookUp(hostname) => waiting.push(self.ask_zone(&socket, hostname, query.to_vec(), client).boxed()),
            }
        }
    }

    async fn ask_zone(&self, socket: &UdpSocket, hostname: String, query: Vec<u8>, client: SocketAddr) {
        if let Reply::Answer(answer) = self.look_up(&hostname, &query, Transport::Udp).await {
            send(socket, &answer, client).await;
        }
    }

    async fn pass_on(&self, socket: &UdpSocket, query: Vec<u8>, client: SocketAddr) {
        let answer = match self.forward.ask(&query).await {
            Some(answer) => {
                self.note_forwarded(&answer);
                Reply::Answer(answer)
            }
            None => {
                if self.log_limit.pass("silent").is_some() {
                    warn!("no upstream nameserver responds");
                }
                self.failure(&query)
            }
        };
        if let Reply::Answer(answer) = answer {
            send(socket, &answer, client).await;
        }
    }

    /// Accepts TCP connections on one listener and answers their DNS queries, until `cancel` fires.
    pub(crate) async fn tcp(self: Arc<Self>, listener: TcpListener, cancel: CancellationToken) {
        let mut connections = FuturesUnordered::new();
        let mut pause = Backoff::new(PAUSE.0, PAUSE.1);
        loop {
            let accepted = tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                Some(()) = connections.next() => continue,
                accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => accepted,
            };
            match accepted {
                Ok((stream, client)) => {
                    pause.reset();
                    connections.push(TcpSession::new(&self, stream, client).run().boxed());
                }
                Err(error) => {
                    debug!(%error, "cannot accept a connection for DNS");
                    pause.wait(&cancel).await;
                }
            }
        }
    }
}

/// Sends a response. A failure is only logged, because the client retries.
async fn send(socket: &UdpSocket, answer: &[u8], client: SocketAddr) {
    if let Err(error) = socket.send_to(answer, client).await {
        debug!(%error, %client, "cannot answer a DNS query");
    }
}

/// DNS over TCP: each message has a length prefix.
type Messages = Framed<TcpStream, LengthDelimitedCodec>;

fn messages(stream: TcpStream) -> Messages {
    LengthDelimitedCodec::builder()
        .length_field_type::<u16>()
        .max_frame_length(MAX_MESSAGE)
        .new_framed(stream)
}

/// One TCP connection of a client. Queries that the table cannot answer are forwarded over a dedicated connection to a nameserver. Every message from
/// the nameserver is relayed, because a zone transfer has several responses.
struct TcpSession<'a> {
    resolver: &'a Resolver,
    address: SocketAddr,
    client: Messages,
    nameserver: Option<(Messages, PendingSocket<'a>)>,
    /// Queries that the nameserver has not answered.
    open: usize,
}

enum Message {
    Query(Option<io::Result<BytesMut>>),
    Answer(Option<io::Result<BytesMut>>),
}

impl<'a> TcpSession<'a> {
    fn new(resolver: &'a Resolver, client: TcpStream, address: SocketAddr) -> Self {
        Self {
            resolver,
            address,
            client: messages(client),
            nameserver: None,
            open: 0,
        }
    }

    async fn run(mut self) {
        // The timeout restarts for each message, and includes the time to forward it.
        while matches!(within(IDLE, self.turn()).await, Ok(Some(()))) {}
    }

    /// Handles the next message. Returns `None` if the connection should be closed.
    async fn turn(&mut self) -> Option<()> {
        let message = tokio::select! {
            query = self.client.next() => Message::Query(query),
            answer = next(&mut self.nameserver) => Message::Answer(answer),
        };
        match message {
            Message::Query(query) => self.query(query?.ok()?.freeze()).await,
            Message::Answer(Some(Ok(answer))) => {
                self.open = self.open.saturating_sub(1);
                self.resolver.note_forwarded(&answer);
                self.client.send(answer.freeze()).await.ok()
            }
            // The nameserver's connection ended with queries still open. Close the client's connection, so that the client retries.
            Message::Answer(_) if self.open > 0 => None,
            Message::Answer(_) => {
                self.nameserver = None;
                Some(())
            }
        }
    }

    async fn query(&mut self, query: Bytes) -> Option<()> {
        let reply = match self.resolver.reply(&query, Transport::Tcp) {
            Reply::LookUp(hostname) => self.resolver.look_up(&hostname, &query, Transport::Tcp).await,
            reply => reply,
        };
        match reply {
            Reply::Ignore | Reply::LookUp(_) => return None,
            Reply::Answer(answer) => return self.client.send(Bytes::from(answer)).await.ok(),
            Reply::PassOn => {}
        }
        if self.nameserver.is_none() && !self.resolver.is_own(Transport::Tcp, self.address) {
            let connected = self.resolver.forward.connect().await;
            self.nameserver = connected.map(|(stream, asking)| (messages(stream), asking));
        }
        if let Some((nameserver, _)) = &mut self.nameserver {
            self.open += 1;
            return nameserver.send(query).await.ok();
        }
        match self.resolver.failure(&query) {
            Reply::Answer(answer) => self.client.send(Bytes::from(answer)).await.ok(),
            _ => None,
        }
    }
}

/// Returns the nameserver's next message. Waits forever if there is no connection.
async fn next(nameserver: &mut Option<(Messages, PendingSocket<'_>)>) -> Option<io::Result<BytesMut>> {
    match nameserver {
        Some((messages, _)) => messages.next().await,
        None => std::future::pending().await,
    }
}
