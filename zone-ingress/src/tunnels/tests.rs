//! Both ends of tunnels in one process. Plain copies between sockets stand in for the Envoys.
use std::collections::BTreeMap;

use futures::future::join_all;
use tokio::io::AsyncReadExt;
use tokio::net::TcpSocket;
use ursa_test_kit::wait;

use super::*;

const MIB: usize = 1024 * 1024;

fn context(settings: Settings) -> Arc<Context> {
    let metrics = Metrics::default();
    Arc::new(Context {
        tasks: TaskGroup::new(),
        settings: watch::channel(Some(Arc::new(settings))).1,
        stopping: CancellationToken::new(),
        backlog: Backlog::new(metrics.buffered.clone()),
        metrics,
        connector: TcpConnector::from_environment(),
        log_limit: LogThrottle::default(),
    })
}

/// Passes a connection to the relay as its Envoy does.
async fn connect(relay: &Arc<Relay>, purpose: &str) -> UnixStream {
    let (envoy, program) = UnixStream::pair().unwrap();
    limit_queue(&program);
    pass(relay, purpose, "", envoy, program).await
}

/// Passes a call to the relay's loopback port, whose secret is `key`.
async fn connect_over_tcp(relay: &Arc<Relay>, purpose: &str) -> TcpStream {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let envoy = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    pass(relay, purpose, "key", envoy, listener.accept().await.unwrap().0).await
}

async fn pass<S: Socket + 'static>(relay: &Arc<Relay>, purpose: &str, secret: &'static str, mut envoy: S, program: S) -> S {
    let length = |bytes: usize| u16::try_from(bytes).unwrap().to_be_bytes();
    let fields = [
        &[0; 12][..],
        &[1, 0, 1, 9, header::PURPOSE],
        &length(purpose.len()),
        purpose.as_bytes(),
    ]
    .concat();
    let header = [&header::SIGNATURE[..], &[0x21, 0x11], &length(fields.len()), &fields].concat();
    envoy.write_all(&header).await.unwrap();
    let relay = relay.clone();
    tokio::spawn(async move { serve(Box::new(program), secret, &relay).await });
    envoy
}

/// A test zone that is called through a relay. Its mock ingress sends the zone's name on each connection, and then echoes its input. After
/// receiving the byte `!`, it sends zeros forever. After receiving `?`, it sends one MiB and closes the connection. After
/// `#`, it resets the connection.
struct HiddenZone {
    context: Arc<Context>,
    _work_dir: tempfile::TempDir,
}

async fn hidden_zone(relay: &Arc<Relay>, zone: &str) -> HiddenZone {
    // `TcpListener::bind` queues only 128 connections. A test opens 200 at once, and Linux would drop the rest.
    let bind = || {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        socket.listen(1024).unwrap()
    };
    let (entrance, ingress, work_dir) = (bind(), bind(), tempfile::tempdir().unwrap());
    let context = context(Settings {
        relay_addresses: vec![entrance.local_addr().unwrap().to_string()],
        ..Settings::default()
    });
    let (dial, uplink) = (
        listen(&work_dir.path().join(hidden::DIAL)).unwrap(),
        work_dir.path().join(hidden::UPLINK),
    );
    hidden::start(&context, ingress.local_addr().unwrap(), work_dir.path());
    tokio::spawn(async move {
        while let Ok((mut plain, _)) = dial.accept().await {
            plain.read_exact(&mut [0; header::EMPTY.len()]).await.unwrap();
            let mut encrypted = UnixStream::connect(&uplink).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut plain, &mut encrypted).await });
        }
    });
    let (relay, purpose) = (relay.clone(), format!("tunnel:{zone}"));
    tokio::spawn(async move {
        while let Ok((mut outside, _)) = entrance.accept().await {
            outside.set_nodelay(true).unwrap();
            let mut inside = connect(&relay, &purpose).await;
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut outside, &mut inside).await });
        }
    });
    let zone = zone.to_owned();
    tokio::spawn(async move {
        while let Ok((socket, _)) = ingress.accept().await {
            let ((mut reader, mut writer), zone) = (socket.into_split(), zone.clone());
            tokio::spawn(async move {
                writer.write_all(zone.as_bytes()).await?;
                match reader.read_u8().await? {
                    b'!' => tokio::io::copy(&mut tokio::io::repeat(0), &mut writer).await,
                    b'?' => tokio::io::copy(&mut tokio::io::repeat(0).take(MIB as u64), &mut writer).await,
                    b'#' => reader.reunite(writer).unwrap().set_zero_linger().map(|()| 0),
                    _ => tokio::io::copy(&mut reader, &mut writer).await,
                }
            });
        }
    });
    HiddenZone {
        context,
        _work_dir: work_dir,
    }
}

fn relay_of(zones: &[String], shared: &[(&str, &[&str])]) -> Arc<Relay> {
    let shared = shared
        .iter()
        .map(|(sni, zones)| (sni.to_string(), zones.iter().map(|zone| zone.to_string()).collect()));
    Arc::new(Relay::new(context(Settings {
        hidden_zones: zones.iter().cloned().collect(),
        shared_names: BTreeMap::from_iter(shared),
        ..Settings::default()
    })))
}

/// Sends `text`, closes this direction, and returns the whole answer.
async fn call(relay: &Arc<Relay>, sni: &str, text: &str) -> String {
    let (mut socket, mut answer) = (connect(relay, &format!("call:{sni}")).await, String::new());
    let (mut reader, mut writer) = socket.split();
    let send = async { writer.write_all(format!(" {text}").as_bytes()).await.and(writer.shutdown().await) };
    let _ = wait::within("the call ends", futures::future::join(send, reader.read_to_string(&mut answer))).await;
    answer
}

async fn echo(socket: &mut UnixStream, size: usize) {
    let ((mut reader, mut writer), sent, mut received) = (socket.split(), vec![1; size], vec![0; size]);
    let both = futures::future::try_join(writer.write_all(&sent), reader.read_exact(&mut received));
    wait::within("the bytes come back", both).await.unwrap();
}

async fn has_tunnels(context: &Context, count: usize) {
    let tunnels = async || context.metrics.tunnels.get();
    wait::for_state("the tunnels are open", tunnels, |open| *open == count as i64).await;
}

#[tokio::test]
async fn each_of_100_zones_gets_its_own_calls() {
    ursa_runtime::descriptors::raise_open_file_limit();
    let names: Vec<String> = (0..100).map(|number| format!("zone-{number}")).collect();
    let relay = relay_of(&names, &[("sni.mzsvc.default.web.http", &["gone", "zone-7"])]);
    let _zones = join_all(names.iter().map(|zone| hidden_zone(&relay, zone))).await;
    has_tunnels(&relay.context, 200).await;
    for zone in &names {
        assert_eq!(
            call(&relay, &format!("sni.msvc.default.{zone}.web.80"), "!").await,
            format!("{zone}!")
        );
    }
    assert_eq!(call(&relay, "a1.sni.mzsvc.default.web.http.zone-3.via", "").await, "zone-3");
    for _ in 0..10 {
        assert_eq!(call(&relay, "a1.sni.mzsvc.default.web.http", "").await, "zone-7");
    }
    assert_eq!(call(&relay, "sni.msvc.default.other.web.80", "").await, "");
    let large = "x".repeat(20 * MIB);
    assert!(call(&relay, "a.zone-1.via", &large).await == format!("zone-1{large}"));
}

#[tokio::test]
async fn call_over_tcp_needs_the_secret_and_ends_as_its_server_does() {
    let relay = relay_of(&["shop".to_owned()], &[]);
    let _zone = hidden_zone(&relay, "shop").await;
    has_tunnels(&relay.context, 2).await;
    for (command, wanted) in [(b"?", Ok(MIB)), (b"#", Err(io::ErrorKind::ConnectionReset))] {
        let mut socket = connect_over_tcp(&relay, "keycall:a.shop.via").await;
        socket.read_exact(&mut [0; 4]).await.unwrap();
        socket.write_all(command).await.unwrap();
        let end = wait::within("the call ends", socket.read_to_end(&mut Vec::new())).await;
        assert_eq!(end.map_err(|error| error.kind()), wanted);
    }
    for purpose in ["call:a.shop.via", "kexcall:a.shop.via", "k"] {
        assert!(connect_over_tcp(&relay, purpose).await.read_u8().await.is_err(), "{purpose}");
    }
}

#[tokio::test]
async fn zone_has_a_limited_number_of_tunnels() {
    let relay = relay_of(&["shop".to_owned()], &[]);
    let _ingresses = join_all((0..=relay::MAX_TUNNELS / 2).map(|_| hidden_zone(&relay, "shop"))).await;
    let mut registry = prometheus_client::registry::Registry::default();
    relay.context.metrics.register(&mut registry);
    let metrics = async || {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        text
    };
    wait::for_state("a tunnel is refused", metrics, |text| text.contains("TooManyTunnels")).await;
    has_tunnels(&relay.context, relay::MAX_TUNNELS).await;
}

#[tokio::test]
async fn stalled_readers_use_limited_memory_lose_nothing_and_stall_no_other_call() {
    let relay = relay_of(&["shop".to_owned()], &[]);
    let zone = hidden_zone(&relay, "shop").await;
    has_tunnels(&relay.context, 2).await;
    // Open a stream before the windows shrink, and send 1 MiB through it. That is more than the smallest flow-control window, and the
    // receiver has not returned this capacity yet.
    let mut older = connect(&relay, "call:a.shop.via").await;
    older.write_all(b" ").await.unwrap();
    older.read_exact(&mut [0; 4]).await.unwrap();
    echo(&mut older, MIB).await;
    // Open 200 streams that nobody reads. If their flow-control windows did not shrink, they would buffer 1,600 MiB.
    let mut stalled = join_all((0..200).map(|_| connect(&relay, "call:a.shop.via"))).await;
    for socket in &mut stalled {
        socket.write_all(b"!").await.unwrap();
    }
    let (metrics, window) = (&relay.context.metrics, relay.context.backlog.window());
    let state = async || (window.now(), metrics.streams.get(), metrics.buffered.get());
    wait::for_state("the windows are smallest", state, |(window, ..)| *window < MIB as u32).await;
    let text = "x".repeat(MIB);
    assert!(call(&relay, "a.shop.via", &text).await == format!("shop{text}"));
    echo(&mut older, 1000).await;
    drop(older);
    assert!(metrics.buffered.get() < 200 * MIB as i64, "{}", metrics.buffered.get());
    wait::for_state("no other stream has ended", async || metrics.streams.get(), |open| *open == 200).await;
    wait::within("a stalled stream continues", stalled[0].read_exact(&mut vec![0; 10 * MIB]))
        .await
        .unwrap();

    drop(stalled);
    let is_free = async || (metrics.buffered.get(), metrics.streams.get(), zone.context.metrics.streams.get());
    wait::for_state("both ends free the streams", is_free, |left| *left == (0, 0, 0)).await;
    assert_eq!((window.now(), metrics.tunnels.get()), (backlog::FULL_WINDOW, 2));
}

#[tokio::test]
async fn slow_caller_gets_the_whole_answer_of_a_server_that_has_closed() {
    let relay = relay_of(&["shop".to_owned()], &[]);
    let zone = hidden_zone(&relay, "shop").await;
    has_tunnels(&relay.context, 2).await;
    let mut socket = connect(&relay, "call:a.shop.via").await;
    socket.write_all(b"?").await.unwrap();
    let mut start = [0; 4];
    socket.read_exact(&mut start).await.unwrap();
    let mut answer = Vec::new();
    let has_arrived = async || {
        let mut peeked = vec![std::mem::MaybeUninit::uninit(); MIB];
        let in_socket = SockRef::from(&socket).peek(&mut peeked).unwrap_or(0);
        relay.context.metrics.buffered.get() as usize + in_socket == MIB
    };
    wait::until("the answer has reached the relay", has_arrived).await;
    let is_reset = async || {
        let _ = socket.try_write(b"late");
        zone.context.metrics.streams.get() == 0
    };
    wait::until("the hidden zone has ended the stream", is_reset).await;
    let _ = wait::within("the answer ends", socket.read_to_end(&mut answer)).await;
    assert_eq!(answer.len(), MIB);
}
