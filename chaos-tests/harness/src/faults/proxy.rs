//! A TCP proxy that can have a fault in each direction, set by a [`LinkFaults`] that may change at any time.
//!
//! The fault `Silent` buffers bytes and delivers them when the fault ends, as TCP does after a partition. Only the fault `cut` closes
//! connections. Each direction of a connection buffers at most [`QUEUE`] chunks of [`CHUNK_BYTES`] bytes. `ursa_chaos::scenarios` sets up the
//! links of each scenario.
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::processes::wait::pause_until;

/// Maximum number of bytes that are read at once.
const CHUNK_BYTES: usize = 16 * 1024;
/// Maximum number of buffered chunks in one direction of a connection. Together the chunks hold 1 MiB, which is enough that an injected
/// delay does not limit throughput in the scenarios.
const QUEUE: usize = 64;

/// How the fault proxy treats the bytes that flow in one direction of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum OneWayNetworkFault {
    /// The bytes are forwarded at once.
    #[default]
    Open,
    /// The bytes arrive in order, after this delay.
    Delayed(Duration),
    /// The bytes, and the close of the connection, are held back until the fault ends.
    Silent,
}

/// The faults of a link, in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct LinkFaults {
    /// The fault in the direction from the client to the server.
    pub there: OneWayNetworkFault,
    /// The fault in the direction from the server to the client.
    pub back: OneWayNetworkFault,
    /// Existing and new connections are reset.
    pub cut: bool,
}

impl LinkFaults {
    /// No fault.
    pub const HEALTHY: Self = Self {
        there: OneWayNetworkFault::Open,
        back: OneWayNetworkFault::Open,
        cut: false,
    };
    /// Existing and new connections are reset, so both sides know that the other one is gone.
    pub const CUT: Self = Self {
        there: OneWayNetworkFault::Open,
        back: OneWayNetworkFault::Open,
        cut: true,
    };
    /// Connections stay open and new ones are accepted, but no data passes: a partition, or a half-open connection.
    pub const SILENT: Self = Self {
        there: OneWayNetworkFault::Silent,
        back: OneWayNetworkFault::Silent,
        cut: false,
    };
    /// Data from the client is held back; data from the server arrives.
    pub const HOLD_REQUESTS: Self = Self {
        there: OneWayNetworkFault::Silent,
        back: OneWayNetworkFault::Open,
        cut: false,
    };
    /// Data from the client arrives; data from the server is held back.
    pub const HOLD_RESPONSES: Self = Self {
        there: OneWayNetworkFault::Open,
        back: OneWayNetworkFault::Silent,
        cut: false,
    };

    /// Returns a fault that delays all data by `each_way`, in both directions.
    #[must_use]
    pub fn slow(each_way: Duration) -> Self {
        Self {
            there: OneWayNetworkFault::Delayed(each_way),
            back: OneWayNetworkFault::Delayed(each_way),
            cut: false,
        }
    }
}

/// A fault proxy that forwards the connections of one address to another. Dropping it ends its connections and frees the address.
#[derive(Debug)]
pub struct FaultProxy {
    address: SocketAddr,
    weather: watch::Sender<LinkFaults>,
    counts: Arc<Counts>,
    /// The task that accepts connections. It is aborted when the link is dropped.
    _task: JoinSet<()>,
}

#[derive(Debug, Default)]
struct Counts {
    connections: AtomicU64,
    open: AtomicU64,
    there: AtomicU64,
    back: AtomicU64,
}

impl FaultProxy {
    /// Listens on `at` (port 0 picks a free one) and connects to `to` for each connection. Starts without a fault.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub async fn new(at: SocketAddr, to: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind(at).await?;
        let address = listener.local_addr()?;
        let (weather, watched) = watch::channel(LinkFaults::HEALTHY);
        let counts = Arc::<Counts>::default();
        let mut task = JoinSet::new();
        task.spawn(accept(listener, to, watched, counts.clone()));
        Ok(Self {
            address,
            weather,
            counts,
            _task: task,
        })
    }

    /// The address on which this fault proxy listens. Clients connect to it instead of the server.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Changes the link's faults. When `Silent` ends, the bytes that it held back are delivered.
    pub fn set(&self, weather: LinkFaults) {
        self.weather.send_replace(weather);
    }

    /// The present faults.
    #[must_use]
    pub fn weather(&self) -> LinkFaults {
        *self.weather.borrow()
    }

    /// Number of connections that the link has accepted. Connections that the link reset immediately are not counted.
    #[must_use]
    pub fn connections(&self) -> u64 {
        self.counts.connections.load(Ordering::Relaxed)
    }

    /// Number of open connections.
    #[must_use]
    pub fn open_connections(&self) -> u64 {
        self.counts.open.load(Ordering::Relaxed)
    }

    /// Number of delivered bytes, to the server and to the client.
    #[must_use]
    pub fn bytes(&self) -> (u64, u64) {
        (self.counts.there.load(Ordering::Relaxed), self.counts.back.load(Ordering::Relaxed))
    }
}

async fn accept(listener: TcpListener, to: SocketAddr, weather: watch::Receiver<LinkFaults>, counts: Arc<Counts>) {
    let mut open = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            Some(_ended) = open.join_next() => {}
            accepted = listener.accept() => {
                // Ignore an accept error. It affects only one connection, which was closed before it was accepted.
                let Ok((client, _peer)) = accepted else { continue };
                if weather.borrow().cut {
                    reset(&client);
                    continue;
                }
                counts.connections.fetch_add(1, Ordering::Relaxed);
                open.spawn(carry(client, to, weather.clone(), counts.clone()));
            }
        }
    }
}

/// Forwards one connection until both directions have ended or the link is cut.
async fn carry(client: TcpStream, to: SocketAddr, mut weather: watch::Receiver<LinkFaults>, counts: Arc<Counts>) {
    // While the client-to-server direction is blocked (`Silent`), also delay the connection to the server.
    let mut heard = weather.clone();
    let through = async {
        until(&mut heard, |w| w.there != OneWayNetworkFault::Silent).await;
        TcpStream::connect(to).await
    };
    let server = tokio::select! {
        biased;
        () = until(&mut weather, |w| w.cut) => None,
        server = through => Some(server),
    };
    // If the link is cut or the server is unreachable, reset the client's connection, so that it fails as it would without the proxy.
    let Some(Ok(server)) = server else { return reset(&client) };
    let _unsupported = (client.set_nodelay(true), server.set_nodelay(true));
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = server.into_split();
    counts.open.fetch_add(1, Ordering::Relaxed);
    let orderly = {
        let both = async {
            tokio::try_join!(
                pass(&mut from_client, &mut to_server, weather.clone(), |w| w.there, &counts.there),
                pass(&mut from_server, &mut to_client, weather.clone(), |w| w.back, &counts.back),
            )
        };
        let mut cut = weather.clone();
        tokio::select! {
            biased;
            () = until(&mut cut, |w| w.cut) => false,
            ended = both => ended.is_ok(),
        }
    };
    counts.open.fetch_sub(1, Ordering::Relaxed);
    if !orderly {
        reset(to_client.as_ref());
        reset(to_server.as_ref());
        // Forget the write halves, because dropping them would send a FIN before the reset.
        to_client.forget();
        to_server.forget();
    }
}

/// Forwards the bytes of one direction. Returns `Ok` once the sender has closed its side and the close has been forwarded.
async fn pass(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    mut weather: watch::Receiver<LinkFaults>,
    way: impl Fn(&LinkFaults) -> OneWayNetworkFault,
    count: &AtomicU64,
) -> io::Result<()> {
    let (queue, mut queued) = mpsc::channel::<(Instant, Bytes)>(QUEUE);
    let seen = weather.clone();
    let read = async {
        loop {
            let mut piece = bytes::BytesMut::with_capacity(CHUNK_BYTES);
            let length = from.read_buf(&mut piece).await?;
            let delay = match way(&seen.borrow()) {
                OneWayNetworkFault::Delayed(delay) => delay,
                OneWayNetworkFault::Open | OneWayNetworkFault::Silent => Duration::ZERO,
            };
            // An empty chunk in the queue tells the writer that the sender has closed its side of the connection.
            if queue.send((Instant::now() + delay, piece.freeze())).await.is_err() || length == 0 {
                return Ok::<_, io::Error>(());
            }
        }
    };
    let write = async {
        while let Some((due, piece)) = queued.recv().await {
            pause_until(due).await;
            until(&mut weather, |w| way(w) != OneWayNetworkFault::Silent).await;
            if piece.is_empty() {
                return to.shutdown().await;
            }
            to.write_all(&piece).await?;
            count.fetch_add(piece.len() as u64, Ordering::Relaxed);
        }
        Ok(())
    };
    let mut write = std::pin::pin!(write);
    tokio::select! {
        // Run the reader and the writer concurrently. The writer finishes before the reader only if it fails.
        ended = read => { ended?; write.await }
        ended = &mut write => ended,
    }
}

/// Waits until the predicate `holds` is true for the link's faults. Also returns if the link was dropped. That is harmless, because
/// dropping the link aborts the calling task.
async fn until(weather: &mut watch::Receiver<LinkFaults>, holds: impl Fn(&LinkFaults) -> bool) {
    let _gone = weather.wait_for(|w| holds(w)).await.is_err();
}

/// Makes the socket send RST instead of FIN when it is closed.
fn reset(stream: &TcpStream) {
    let _unsupported = stream.set_zero_linger();
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::client::{ConnectionMode, HttpTarget, TestHttpClient};
    use crate::echo::{EchoConfig, EchoWorkload};
    use crate::processes::{POLL, PollOutcome, wait_until};

    const LONG: Duration = Duration::from_secs(30);
    /// How long a test waits before it concludes that no response will arrive.
    const SHORT: Duration = Duration::from_millis(150);

    async fn link() -> (EchoWorkload, FaultProxy, TestHttpClient) {
        let workload = EchoWorkload::start(EchoConfig::local("a", "west")).await.unwrap();
        let link = FaultProxy::new((Ipv4Addr::LOCALHOST, 0).into(), workload.address()).await.unwrap();
        let api = TestHttpClient::new(HttpTarget::Tcp(link.address())).with_deadline(LONG);
        (workload, link, api)
    }

    /// Returns the client's and the server's end of a TCP connection through a link, and the link.
    async fn raw() -> (TcpStream, TcpStream, FaultProxy) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let link = FaultProxy::new((Ipv4Addr::LOCALHOST, 0).into(), listener.local_addr().unwrap())
            .await
            .unwrap();
        let client = TcpStream::connect(link.address()).await.unwrap();
        let (server, _) = listener.accept().await.unwrap();
        let up = async || Ok(PollOutcome::when(link.open_connections() == 1, (), || "not yet".into()));
        wait_until("the link stands", LONG, POLL, up).await.unwrap();
        (client, server, link)
    }

    async fn got(stream: &mut TcpStream, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        tokio::time::timeout(LONG, stream.read_exact(&mut bytes)).await.expect("in time")?;
        Ok(bytes)
    }

    #[tokio::test]
    async fn healthy_link_forwards_data_and_eof_both_ways() {
        let (mut client, mut server, link) = raw().await;
        let sent: Vec<u8> = (0..1_000_000u32).map(|n| (n % 251) as u8).collect();
        let (wrote, read) = tokio::join!(client.write_all(&sent), got(&mut server, sent.len()));
        wrote.unwrap();
        assert_eq!(read.unwrap(), sent);
        client.shutdown().await.unwrap();
        assert_eq!(server.read(&mut [0]).await.unwrap(), 0, "the end arrives as an end");
        // The other direction still works.
        server.write_all(b"bye").await.unwrap();
        drop(server);
        assert_eq!(got(&mut client, 3).await.unwrap(), b"bye");
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
        assert_eq!((link.connections(), link.bytes()), (1, (1_000_000, 3)));
    }

    #[tokio::test]
    async fn one_way_hold_delays_data_until_released() {
        for (weather, arrives) in [(LinkFaults::HOLD_REQUESTS, false), (LinkFaults::HOLD_RESPONSES, true)] {
            let (mut client, mut server, link) = raw().await;
            link.set(weather);
            client.write_all(b"there").await.unwrap();
            server.write_all(b"back").await.unwrap();
            let there = tokio::time::timeout(if arrives { LONG } else { SHORT }, server.peek(&mut [0]))
                .await
                .is_ok();
            let back = tokio::time::timeout(if arrives { SHORT } else { LONG }, client.peek(&mut [0]))
                .await
                .is_ok();
            assert_eq!((there, back), (arrives, !arrives), "{weather:?}");
            link.set(LinkFaults::HEALTHY);
            assert_eq!(got(&mut server, 5).await.unwrap(), b"there");
            assert_eq!(got(&mut client, 4).await.unwrap(), b"back");
        }
    }

    #[tokio::test]
    async fn silent_link_accepts_connections_and_forwards_nothing_until_healed() {
        let (workload, link, api) = link().await;
        link.set(LinkFaults::SILENT);
        let hasty = api.fork().with_mode(ConnectionMode::NewConnection).with_deadline(SHORT);
        let error = hasty.get("/").await.unwrap_err();
        assert_eq!(error.kind(), "deadline", "connected, but no answer: {error}");
        assert_eq!(workload.connections(), 0);
        let patient = api.get("/late");
        let healed = async {
            let taken = async || Ok(PollOutcome::when(link.connections() == 2, (), || "not taken".into()));
            wait_until("the second connection is taken", LONG, POLL, taken).await.unwrap();
            link.set(LinkFaults::HEALTHY);
        };
        let (answer, ()) = tokio::join!(patient, healed);
        assert_eq!(answer.unwrap().status, 200);
    }

    #[tokio::test]
    async fn cut_resets_open_connections_and_refuses_new_ones() {
        let (mut client, mut server, link) = raw().await;
        link.set(LinkFaults::CUT);
        for stream in [&mut client, &mut server] {
            let error = got(stream, 1).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionReset, "{error}");
        }
        let refused = async {
            let mut client = TcpStream::connect(link.address()).await?;
            got(&mut client, 1).await
        };
        assert_eq!(refused.await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        let (_workload, link, api) = self::link().await;
        link.set(LinkFaults::CUT);
        api.get("/").await.unwrap_err();
        link.set(LinkFaults::HEALTHY);
        api.get("/").await.unwrap().success().unwrap();
    }

    #[tokio::test]
    async fn delay_applies_in_each_direction_and_keeps_order() {
        let (mut client, mut server, link) = raw().await;
        let each = Duration::from_millis(200);
        link.set(LinkFaults::slow(each));
        let start = Instant::now();
        client.write_all(b"1").await.unwrap();
        assert_eq!(got(&mut server, 1).await.unwrap(), b"1");
        server.write_all(b"2").await.unwrap();
        assert_eq!(got(&mut client, 1).await.unwrap(), b"2");
        assert!(start.elapsed() >= each * 2, "{:?}", start.elapsed());
        let sent: Vec<u8> = (0..500_000u32).map(|n| (n % 241) as u8).collect();
        let (wrote, read) = tokio::join!(client.write_all(&sent), got(&mut server, sent.len()));
        wrote.unwrap();
        assert_eq!(read.unwrap(), sent);
    }

    #[tokio::test(start_paused = true)]
    async fn delay_keeps_the_throughput() {
        let delay = Duration::from_millis(200);
        let (_weather, seen) = watch::channel(LinkFaults::slow(delay));
        let (sent, mut received, start) = (vec![7; 30 * CHUNK_BYTES], Vec::new(), Instant::now());
        pass(&mut &sent[..], &mut received, seen, |w| w.there, &AtomicU64::new(0))
            .await
            .unwrap();
        assert_eq!(received, sent);
        assert_eq!(start.elapsed(), delay, "all pieces are under way at once");
    }

    #[tokio::test]
    async fn dead_upstream_resets_and_dropped_link_frees_its_address() {
        ursa_test_kit::network::isolate();
        let (workload, link, api) = link().await;
        workload.stop().await;
        api.get("/").await.unwrap_err();
        let address = link.address();
        drop(link);
        let again = async || {
            Ok(match FaultProxy::new(address, address).await {
                Ok(link) => PollOutcome::Ready(link),
                Err(error) => PollOutcome::NotYet(error.to_string()),
            })
        };
        wait_until("the address is free", LONG, POLL, again).await.unwrap();
    }
}
