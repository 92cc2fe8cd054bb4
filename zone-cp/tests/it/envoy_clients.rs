//! Tests unusual clients with real Envoys: old HTTP versions, WebSockets, optional upgrades, and connections that were not redirected. Needs Envoy.

use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use ursa_test_kit::{network, wait};

use crate::{
    envoy::{binary, get, wait_answer},
    envoy_config::{OneZone, say},
};

/// Sends a raw request. Returns the first line of the answer, and the connection.
async fn first_line(address: &str, request: &str) -> (String, TcpStream) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(request.replace('\n', "\r\n").as_bytes()).await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        match stream.read_u8().await {
            Ok(byte) => head.push(byte),
            Err(error) => panic!("{request:?} is answered {:?}, then {error}", String::from_utf8_lossy(&head)),
        }
    }
    let head = String::from_utf8(head).unwrap();
    (head.lines().next().unwrap_or_default().to_owned(), stream)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_and_odd_clients_are_answered_and_websockets_pass() {
    let Some(binary) = binary() else { return };
    let mut it = OneZone::start(&binary).await;
    it.zone.allow_frontend();
    it.push().await;
    wait_answer("an answer", &it.http, "/", &[], |r| r.status == 200).await;
    for request in [
        "GET / HTTP/1.0\n\n",
        "GET / HTTP/1.0\nHost: shop.example\nConnection: close\n\n",
        // Apache's HttpClient 5.4 offers an upgrade to TLS with each plaintext request. Java's built-in client offers an upgrade to HTTP/2.
        "GET / HTTP/1.1\nHost: a\nConnection: Upgrade\nUpgrade: TLS/1.2\n\n",
        "GET / HTTP/1.1\nHost: a\nConnection: Upgrade, HTTP2-Settings\nUpgrade: h2c\nHTTP2-Settings: AAMAAABkAAQBAAAAAAIAAAAA\n\n",
        "GET / HTTP/1.1\nHost: a\nConnection: Upgrade\nUpgrade: HTTP/2.0\n\n",
    ] {
        let (answer, _) = first_line(&it.http, request).await;
        assert!(answer.ends_with(" 200 OK"), "{request:?} is answered {answer:?}");
    }
    for name in ["websocket", "WebSocket"] {
        let request = format!(
            "GET /chat HTTP/1.1\nHost: a\nConnection: Upgrade\nUpgrade: {name}\nSec-WebSocket-Version: 13\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\n\n"
        );
        let (answer, mut stream) = first_line(&it.http, &request).await;
        assert!(answer.contains(" 101 "), "{answer:?}");
        stream.write_all(b"hello").await.unwrap();
        let mut said = [0; 5];
        stream.read_exact(&mut said).await.unwrap();
        assert_eq!(&said, b"HELLO");
        let (answer, _) = first_line(&it.http, &request.replace("/chat", "/no-websocket")).await;
        assert!(
            answer.contains(" 502 "),
            "status 200 of the application opens no WebSocket: {answer:?}"
        );
    }
    for envoy in [it.frontend, it.backend] {
        assert_eq!(envoy.complaints().await, Vec::<String>::new());
    }
}

/// Tests a connection that goes directly to the proxy's redirect port, without being redirected. Port scans and health checks open such
/// connections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn direct_connection_to_the_redirect_port_is_closed() {
    let Some(binary) = binary() else { return };
    let mut it = OneZone::start(&binary).await;
    let inbound = network::next_port();
    let outbound = network::next_port();
    it.zone.put_dataplane(
        "frontend-1",
        "frontend",
        json!({"address": it.a.frontend, "transparentProxying":
            {"redirectPortInbound": inbound, "redirectPortOutbound": outbound, "ipFamilyMode": "IPv4"}}),
    );
    it.push().await;
    for port in [inbound, outbound] {
        assert_eq!(say(&format!("127.0.0.1:{port}"), "hello").await, "");
    }
    assert!(get(&format!("127.0.0.1:{inbound}"), "/", &[]).await.is_err());
    for (port, made) in [(inbound, 2), (outbound, 1)] {
        // Envoy counts a connection a little after it has closed it.
        let stat = format!("_{port}.downstream_cx_total");
        wait::until(&format!("port {port} has had {made}"), async || {
            it.frontend.stat(&stat).await == made
        })
        .await;
    }
    for envoy in [it.frontend, it.backend] {
        assert_eq!(envoy.complaints().await, Vec::<String>::new());
    }
}
