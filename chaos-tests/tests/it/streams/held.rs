//! The three streams from the frontend to the backend, and the backend's WebSocket server.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use ursa_harness::clouds::TestMesh;
use ursa_harness::clouds::proxies::BackendDestination;
use ursa_test_kit::links::NamespacedHost;
use ursa_test_kit::wait;
use ursa_test_kit::workloads::{CallSpec, HttpBodyProfile, ObservedCall, WorkloadClient, WorkloadProtocol, WorkloadServer};

/// The backend's ports, by which the test names its streams.
pub const WEBSOCKET: u16 = 80;
pub const GRPC: u16 = 81;
pub const TCP: u16 = 82;

/// Reads the head of an HTTP/1.1 message. It is empty if the connection ends.
async fn head(stream: &mut BufReader<TcpStream>) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).await.unwrap_or(0) == 0 {
            return String::new();
        }
    }
    head
}

/// Answers requests with 200, and with the 16 bytes that a default call expects. After an upgrade, it sends every byte back.
async fn serve(mut stream: BufReader<TcpStream>) -> std::io::Result<()> {
    loop {
        match head(&mut stream).await {
            head if head.is_empty() => return Ok(()),
            head if head.contains("websocket") => break,
            _ => {
                stream
                    .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 16\r\n\r\n0123456789abcdef")
                    .await?
            }
        }
    }
    stream
        .write_all(b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n")
        .await?;
    loop {
        let byte = stream.read_u8().await?;
        stream.write_u8(byte).await?;
    }
}

/// Puts a server that knows WebSockets in the place of the backend's HTTP server.
pub async fn replace_web_server(clouds: &TestMesh, server: &mut WorkloadServer) -> JoinHandle<()> {
    server.stop().await;
    let listener = clouds.west.run(TcpListener::bind(server.address())).await.unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(BufReader::new(stream)));
        }
    })
}

pub struct LongLivedStreams {
    websocket: Mutex<BufReader<TcpStream>>,
    /// A call whose server sends a message ten times a second, for an hour.
    grpc: JoinHandle<ObservedCall>,
    /// A client that keeps its connection between calls.
    tcp: WorkloadClient,
    /// The number of connections that `tcp` had opened when it began to keep one.
    connections: usize,
}

impl LongLivedStreams {
    pub async fn open(clouds: &TestMesh) -> Self {
        for protocol in [WorkloadProtocol::Http1, WorkloadProtocol::Grpc, WorkloadProtocol::Tcp] {
            clouds.caller(BackendDestination::West, protocol).await.unwrap();
        }
        Self::open_at(&clouds.east, BackendDestination::West as u16).await
    }

    /// Opens the streams through the outbounds of a host, whose ports are those of the backend plus `offset`.
    pub async fn open_at(host: &NamespacedHost, offset: u16) -> Self {
        let address = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, offset + port));
        let grpc = host.run(WorkloadClient::start(WorkloadProtocol::Grpc, address(GRPC))).await;
        let tcp = host.run(WorkloadClient::start(WorkloadProtocol::Tcp, address(TCP))).await;
        let mut websocket = BufReader::new(host.run(TcpStream::connect(address(WEBSOCKET))).await.unwrap());
        let upgrade = "GET / HTTP/1.1\r\nhost: backend\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";
        websocket.write_all(upgrade.as_bytes()).await.unwrap();
        let answer = wait::within("the upgrade", head(&mut websocket)).await;
        assert!(answer.starts_with("HTTP/1.1 101"), "{answer}");
        let (hour, pause) = (Duration::from_secs(3600), Duration::from_millis(100));
        let stream = CallSpec::default()
            .download(HttpBodyProfile::chunks(36_000, 8, pause))
            .deadline(hour);
        let tcp = tcp.reuse_connections();
        assert!(tcp.call(CallSpec::default()).await.is_ok());
        Self {
            websocket: websocket.into(),
            grpc: tokio::spawn(async move { grpc.call(stream).await }),
            connections: tcp.connections(),
            tcp,
        }
    }

    /// Returns the ports whose streams have ended, in order.
    pub async fn closed(&self) -> Vec<u16> {
        let mut websocket = self.websocket.lock().await;
        let echoes = websocket.write_u8(7).await.is_ok() && wait::within("an echo", websocket.read_u8()).await.is_ok();
        let answers = self.tcp.call(CallSpec::default()).await.is_ok() && self.tcp.connections() == self.connections;
        let open = [(WEBSOCKET, echoes), (GRPC, !self.grpc.is_finished()), (TCP, answers)];
        open.into_iter().filter(|(_, is_open)| !is_open).map(|(port, _)| port).collect()
    }
}
