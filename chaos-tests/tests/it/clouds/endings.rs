//! Tests both sides of the defaults that `zone-cp/envoy/src/encode/defaults.rs` decides: one call ends no other, and strangers meet limits.
//! `chaos differential` compares ordinary calls.
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use ursa_harness::clouds::TestMesh;
use ursa_harness::clouds::proxies::resource;
use ursa_test_kit::wait;

use super::overload::stat;

const APPLICATION: ([u8; 4], u16) = ([127, 0, 0, 1], 9080);
/// The application's port in the mesh, which also accepts plain text.
const INBOUND: ([u8; 4], u16) = ([127, 0, 1, 1], 80);
/// The outbounds of the workloads `shop` and `guest`.
const SHOP: ([u8; 4], u16) = ([127, 0, 0, 1], 20_001);
const GUEST: ([u8; 4], u16) = ([127, 0, 0, 1], 20_002);
const GATEWAY: ([u8; 4], u16) = ([127, 0, 4, 1], 8000);

// Types and flags of HTTP/2 frames. Source: RFC 9113, 6.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
/// The headers of `POST http://a/`. Source: RFC 7541, appendix A.
const POST: &[u8] = b"\x83\x86\x84\x01\x01a";

/// The bytes of the uploads that the application has answered with a success.
static ACCEPTED_BYTES: AtomicU64 = AtomicU64::new(0);

/// Serves HTTP/1.1. It answers before it reads a body, and a login belongs to its connection. `/endless` never ends.
async fn serve(stream: TcpStream) -> std::io::Result<()> {
    let (mut stream, mut is_logged_in) = (BufReader::new(stream), false);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if stream.read_line(&mut head).await? == 0 {
                return Ok(());
            }
        }
        if head.starts_with("GET /endless") {
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
            tokio::io::copy(&mut tokio::io::repeat(0), &mut stream).await?;
        }
        is_logged_in |= head.contains("NTLM secret");
        let status = if is_logged_in { 200 } else { 401 };
        stream
            .write_all(format!("HTTP/1.1 {status} -\r\ncontent-length: 2\r\n\r\nno").as_bytes())
            .await?;
        if head.starts_with("POST") {
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            let count = tokio::io::copy(&mut stream.take(length.unwrap_or(u64::MAX)), &mut tokio::io::sink()).await?;
            ACCEPTED_BYTES.fetch_add(if is_logged_in { count } else { 0 }, Ordering::Relaxed);
            return Ok(());
        }
    }
}

async fn start(data: &tempfile::TempDir) -> Option<TestMesh> {
    let mut clouds = Box::pin(super::builder(data)?.start()).await.unwrap();
    let listener = clouds.west.run(TcpListener::bind(SocketAddr::from(APPLICATION))).await.unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream));
        }
    });
    let of = |workload: &str| json!({"kind": "Dataplane", "labels": {"kuma.io/workload": workload}});
    let backend = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend"}, "port": INBOUND.1});
    let allow = json!([{"spiffeID": {"type": "Prefix", "value": "spiffe://default.west."}}]);
    let listeners = json!([{"name": "http", "port": GATEWAY.1, "protocol": "HTTP"}]);
    let rules = json!([{"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "default": {"backendRefs": [backend]}}]);
    let route = json!({"targetRef": {"kind": "MeshGateway", "labels": {"kuma.io/display-name": "edge"}}, "rules": rules});
    // The patch fails unless the listener has the timeout, and unless the router is the first filter that a patch sees.
    let shorten = json!([{"op": "replace", "path": "/perConnectionBufferHighWatermarkTimeout", "value": "1s"},
        {"op": "add", "path": "/filterChains/0/filters/0/typedConfig/httpFilters/0/typedConfig/dynamicStats", "value": true}]);
    let patch =
        json!({"appendModifications": [{"listener": {"operation": "Patch", "match": {"origin": "outbound"}, "jsonPatches": shorten}}]});
    for (kind, spec) in [
        ("MeshTrafficPermission", json!({"rules": [{"default": {"allow": allow}}]})),
        (
            "MeshTLS",
            json!({"targetRef": of("backend"), "rules": [{"default": {"mode": "Permissive"}}]}),
        ),
        ("MeshGateway", json!({"targetRef": of("edge"), "listeners": listeners})),
        ("MeshHTTPRoute", json!({"to": [route]})),
        ("MeshProxyPatch", json!({"targetRef": of("guest"), "default": patch})),
    ] {
        clouds.node(1).unwrap().put(resource(kind, "edge", spec)).await.unwrap();
    }
    let inbound = json!([{"port": INBOUND.1, "servicePort": APPLICATION.1, "serviceAddress": "127.0.0.1", "protocol": "http"}]);
    for (name, ip, networking) in [
        ("backend", INBOUND.0, json!({"inbound": inbound})),
        (
            "shop",
            [127, 0, 2, 1],
            json!({"outbound": [{"port": SHOP.1, "backendRef": backend}]}),
        ),
        (
            "guest",
            [127, 0, 2, 2],
            json!({"outbound": [{"port": GUEST.1, "backendRef": backend}]}),
        ),
        ("edge", GATEWAY.0, json!({"gateway": {"type": "DELEGATED"}})),
    ] {
        clouds
            .start_sidecar("west", (name, name), Ipv4Addr::from(ip), networking)
            .await
            .unwrap();
    }
    for address in [INBOUND, SHOP, GUEST, GATEWAY] {
        wait::for_state(
            "the application answers",
            async || get(&clouds, address, "").await,
            |status| status == "401",
        )
        .await;
    }
    Some(clouds)
}

async fn connect(clouds: &TestMesh, address: ([u8; 4], u16)) -> std::io::Result<TcpStream> {
    clouds.west.run(TcpStream::connect(SocketAddr::from(address))).await
}

/// Writes a whole request on a new connection, and only then reads. Returns the response's status, or the error.
async fn status(clouds: &TestMesh, address: ([u8; 4], u16), request: &[u8]) -> String {
    let exchange = async {
        let (mut stream, mut start) = (connect(clouds, address).await?, [0; 12]);
        stream.write_all(request).await?;
        stream.read_exact(&mut start).await?;
        std::io::Result::Ok(String::from_utf8_lossy(&start[9..]).into_owned())
    };
    wait::within("a response", exchange).await.unwrap_or_else(|error| error.to_string())
}

async fn get(clouds: &TestMesh, address: ([u8; 4], u16), headers: &str) -> String {
    status(clouds, address, format!("GET / HTTP/1.1\r\nhost: a\r\n{headers}\r\n").as_bytes()).await
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [
        &(payload.len() as u32).to_be_bytes()[1..],
        &[kind, flags],
        &stream.to_be_bytes(),
        payload,
    ]
    .concat()
}

/// Sends these frames on a new HTTP/2 connection, and then a request. Returns whether the request gets a response.
async fn survives(clouds: &TestMesh, address: ([u8; 4], u16), frames: &[u8]) -> bool {
    const LAST: u32 = 1_000_001;
    let preface = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(SETTINGS, 0, 0, b"")].concat();
    let all = [&preface, frames, &frame(HEADERS, END_HEADERS | END_STREAM, LAST, POST)].concat();
    let mut stream = BufReader::new(connect(clouds, address).await.unwrap());
    let exchange = async {
        stream.write_all(&all).await?;
        loop {
            let (length_and_kind, _flags, id) = (stream.read_u32().await?, stream.read_u8().await?, stream.read_u32().await?);
            stream.read_exact(&mut vec![0; (length_and_kind >> 8) as usize]).await?;
            match length_and_kind as u8 {
                HEADERS if id == LAST => return std::io::Result::Ok(true),
                GOAWAY => return Ok(false),
                _ => {}
            }
        }
    };
    wait::within("a response, or the end of the connection", exchange)
        .await
        .unwrap_or(false)
}

fn cancelled_streams(count: u32) -> Vec<u8> {
    let cancelled = |id| {
        [
            frame(HEADERS, END_HEADERS, id, POST),
            frame(RST_STREAM, 0, id, &8_u32.to_be_bytes()),
        ]
    };
    (0..count).flat_map(|index| cancelled(2 * index + 1)).flatten().collect()
}

async fn only_strangers_lose_their_connection_for_a_flood(clouds: &TestMesh) {
    let empty_frames = [frame(HEADERS, END_HEADERS, 1, POST), frame(DATA, 0, 1, b"").repeat(5)].concat();
    let capital_letter = frame(HEADERS, END_HEADERS | END_STREAM, 1, &[POST, b"\x00\x01X\x011"].concat());
    for (what, frames) in [
        ("resets", cancelled_streams(5000)),
        ("empty frames", empty_frames),
        ("an invalid header", capital_letter),
    ] {
        for (address, expected) in [(SHOP, true), (INBOUND, false), (GATEWAY, false)] {
            assert_eq!(survives(clouds, address, &frames).await, expected, "{what} at {address:?}");
        }
    }
    assert!(survives(clouds, INBOUND, &cancelled_streams(600)).await);
    assert!(!survives(clouds, GATEWAY, &cancelled_streams(600)).await);
}

async fn uploading_client_reads_an_early_response(clouds: &TestMesh) {
    let (size, head) = (8 << 20, "POST / HTTP/1.1\r\nhost: a\r\n");
    let with_length = format!("{head}content-length: {size}\r\n\r\n{}", "a".repeat(size));
    let chunked = format!(
        "{head}transfer-encoding: chunked\r\n\r\n{size:x}\r\n{}\r\n0\r\n\r\n",
        "a".repeat(size)
    );
    for address in [SHOP, GUEST, INBOUND, GATEWAY] {
        for request in [&with_length, &chunked] {
            assert_eq!(status(clouds, address, request.as_bytes()).await, "401", "{address:?}");
        }
    }
    // The upload behind an early success arrives whole.
    let accepted = format!(
        "{head}authorization: NTLM secret\r\ncontent-length: {}\r\n\r\n{}",
        8 * size,
        "a".repeat(8 * size)
    );
    for address in [SHOP, INBOUND, GATEWAY] {
        let (mut stream, mut response) = (connect(clouds, address).await.unwrap(), Vec::new());
        stream.write_all(accepted.as_bytes()).await.unwrap();
        while !response.ends_with(b"\r\n\r\nno") {
            response.push(wait::within("the response", stream.read_u8()).await.unwrap());
        }
        drop(stream);
        assert!(response.starts_with(b"HTTP/1.1 200"), "{address:?}");
        let arrived = wait::for_state("the upload", async || ACCEPTED_BYTES.swap(0, Ordering::Relaxed), |count| *count > 0).await;
        assert_eq!(arrived, 8 * size as u64, "{address:?}");
    }
    // An upload that pauses, or that never ends, holds the response back only for a time.
    let endless = format!("{head}content-length: {}\r\n\r\n", u64::MAX / 4);
    assert_eq!(status(clouds, SHOP, format!("{endless}a").as_bytes()).await, "401");
    let (mut reader, mut writer) = connect(clouds, SHOP).await.unwrap().into_split();
    tokio::spawn(async move { tokio::io::copy(&mut endless.as_bytes().chain(tokio::io::repeat(0)), &mut writer).await });
    let mut response = Vec::new();
    let _ = wait::within("the connection ends", reader.read_to_end(&mut response)).await;
    assert!(
        response.starts_with(b"HTTP/1.1 401") && response.ends_with(b"\r\n\r\nno"),
        "{response:?}"
    );
}

async fn client_that_never_reads_loses_its_connection(clouds: &TestMesh) {
    let open = async || stat(clouds, "guest", "^http.kri.*downstream_cx_active").await;
    wait::until("earlier connections have ended", async || open().await == 0).await;
    let mut stream = connect(clouds, GUEST).await.unwrap();
    stream.write_all(b"GET /endless HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
    wait::within("the response begins", stream.read_u8()).await.unwrap();
    wait::until("the sidecar closes the connection", async || open().await == 0).await;
}

async fn login_of_a_connection_stays_with_its_caller(clouds: &TestMesh) {
    for headers in ["", "authorization: NTLM guess\r\n"] {
        for address in [GUEST, INBOUND, GATEWAY] {
            assert_eq!(get(clouds, SHOP, "authorization: NTLM secret\r\n").await, "200");
            assert_eq!(get(clouds, address, headers).await, "401", "{address:?} with {headers:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxy_defaults_handle_early_responses_stalled_readers_and_floods() {
    let data = tempfile::tempdir().unwrap();
    let Some(clouds) = start(&data).await else { return };
    login_of_a_connection_stays_with_its_caller(&clouds).await;
    uploading_client_reads_an_early_response(&clouds).await;
    client_that_never_reads_loses_its_connection(&clouds).await;
    only_strangers_lose_their_connection_for_a_flood(&clouds).await;
}
