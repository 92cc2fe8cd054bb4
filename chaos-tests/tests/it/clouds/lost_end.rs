//! Tests both sides of `shared/module/src/lost_end.rs`: a slow TCP reader sees the end of its data, and never before the last byte.
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures::StreamExt as _;
use nix::sys::signal::{Signal, kill};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, repeat, sink};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use ursa_harness::clouds::TestMesh;
use ursa_harness::clouds::proxies::resource;
use ursa_test_kit::{patience, wait};

const APPLICATION: ([u8; 4], u16) = ([127, 0, 0, 1], 9080);
const OUTBOUND: ([u8; 4], u16) = ([127, 0, 0, 1], 20_001);
/// A reader takes this much at once, and then pauses, so that the sockets before it stay full.
const PIECE: u64 = 64 * 1024;

/// Reads until the end, and returns the number of bytes. Some readers pause once for longer than the module waits.
async fn read(stream: &mut TcpStream, size: u64) -> std::io::Result<u64> {
    let (mut total, long_pause) = (0, size.is_multiple_of(4).then_some(size / 4 % (size / PIECE + 1)));
    while let count @ 1.. = copy(&mut (&mut *stream).take(PIECE), &mut sink()).await? {
        sleep(Duration::from_millis(if long_pause == Some(total / PIECE) { 2000 } else { 20 })).await;
        total += count;
    }
    Ok(total)
}

async fn write(stream: &mut TcpStream, size: u64) -> std::io::Result<()> {
    copy(&mut repeat(7).take(size), stream).await?;
    stream.shutdown().await
}

/// An odd size is an upload, whose reader answers with the number of bytes.
async fn serve(mut stream: TcpStream) -> std::io::Result<()> {
    let size = stream.read_u64().await?;
    if size % 2 == 1 {
        let total = read(&mut stream, size - 1).await?;
        return stream.write_u64(total).await;
    }
    write(&mut stream, size).await?;
    // A close would bring the end by itself.
    stream.read_u8().await.map(drop)
}

async fn transfer(clouds: &TestMesh, size: u64) -> Result<(), String> {
    let moved = async {
        let mut stream = clouds.west.run(TcpStream::connect(SocketAddr::from(OUTBOUND))).await?;
        stream.write_u64(size).await?;
        if size % 2 == 1 {
            write(&mut stream, size).await?;
            return stream.read_u64().await;
        }
        read(&mut stream, size).await
    };
    match timeout(patience::deadline() * 4, moved).await {
        Ok(Ok(total)) if total == size => Ok(()),
        other => Err(format!("{size} bytes: {other:?}")),
    }
}

async fn start(data: &tempfile::TempDir) -> Option<TestMesh> {
    let mut clouds = Box::pin(super::builder(data)?.start()).await.unwrap();
    // Small buffers make the fault frequent.
    for (file, sizes) in [("tcp_wmem", "4096 16384 65536"), ("tcp_rmem", "4096 65536 65536")] {
        let set = async move { std::fs::write(format!("/proc/sys/net/ipv4/{file}"), sizes) };
        clouds.west.run(set).await.unwrap();
    }
    let listener = clouds.west.run(TcpListener::bind(SocketAddr::from(APPLICATION))).await.unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream));
        }
    });
    let allow = json!({"rules": [{"default": {"allow": [{"spiffeID": {"type": "Prefix", "value": "spiffe://default.west."}}]}}]});
    clouds
        .node(1)
        .unwrap()
        .put(resource("MeshTrafficPermission", "all", allow))
        .await
        .unwrap();
    let store = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "store"}, "port": 80});
    let inbound = json!({"inbound": [{"port": 80, "servicePort": APPLICATION.1, "serviceAddress": "127.0.0.1", "protocol": "tcp"}]});
    let outbound = json!({"outbound": [{"port": OUTBOUND.1, "backendRef": store}]});
    for (number, (name, networking)) in (1..).zip([("store", inbound), ("shop", outbound)]) {
        let ip = Ipv4Addr::new(127, 0, 1, number);
        clouds.start_sidecar("west", (name, name), ip, networking).await.unwrap();
    }
    wait::until("a transfer", async || transfer(&clouds, 2).await).await;
    Some(clouds)
}

async fn assert_all_whole(clouds: &TestMesh, count: usize) {
    let mut rng = StdRng::seed_from_u64(1);
    let transfers = futures::stream::iter(0..count).map(|_| transfer(clouds, rng.random_range(1_000_000..3_000_000)));
    let results: Vec<_> = transfers.buffer_unordered(100).collect().await;
    assert_eq!(Vec::from_iter(results.into_iter().filter_map(Result::err)), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_readers_get_all_bytes_and_their_end() {
    let data = tempfile::tempdir().unwrap();
    let Some(clouds) = start(&data).await else { return };
    assert_all_whole(&clouds, 200).await;
}

/// Takes the processor from Envoy's workers again and again, for longer than the module waits. Busy threads starve only the workers, while
/// the module's clock goes on. A signal stops both.
async fn starve(clouds: &TestMesh) {
    let envoys = crate::processes_with("--config-path", &clouds.paths.data);
    let threads = envoys
        .iter()
        .flat_map(|envoy| std::fs::read_dir(format!("/proc/{envoy}/task")).unwrap().flatten());
    let workers = Vec::from_iter(threads.filter(|thread| std::fs::read_to_string(thread.path().join("comm")).unwrap().starts_with("wrk:")));
    assert!(envoys.len() == 2 && workers.len() >= 2);
    for worker in workers {
        let idle = std::process::Command::new("chrt")
            .args(["--idle", "--pid", "0"])
            .arg(worker.file_name())
            .status();
        assert!(idle.unwrap().success());
    }
    let mut rng = StdRng::seed_from_u64(2);
    loop {
        sleep(Duration::from_millis(rng.random_range(1000..4000))).await;
        let time = Duration::from_millis(rng.random_range(300..2500));
        if let Some(envoy) = envoys.get(rng.random_range(0..4)) {
            kill(*envoy, Signal::SIGSTOP).unwrap();
            sleep(time).await;
            kill(*envoy, Signal::SIGCONT).unwrap();
        } else {
            let began = std::time::Instant::now();
            let busy = |_| tokio::task::spawn_blocking(move || while began.elapsed() < time {});
            futures::future::join_all((0..4 * std::thread::available_parallelism().unwrap().get()).map(busy)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nightly_starved_workers_lose_no_byte_in_10000_transfers() {
    let data = tempfile::tempdir().unwrap();
    let Some(clouds) = start(&data).await else { return };
    tokio::select! {
        () = starve(&clouds) => {}
        () = assert_all_whole(&clouds, 10_000) => {}
    }
}
