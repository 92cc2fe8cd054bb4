//! Tests a gateway with real Envoys: certificates, routes, limits, the client's address, and failover to another zone. Needs Envoy.

use axum::Router;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
};
use ursa_model::{Kind, labels};
use ursa_test_kit::wait;
use ursa_zone_envoy::ProxyConfigEncoder;

use crate::{
    ads::TestAdsServer,
    envoy::{EnvoyHttpConnection, EnvoyResponse, RunningEnvoy, binary, get, wait_answer},
    envoy_config::echo,
    gateway::{GatewayFixture, https, proxies, rule, to, to_backend},
    support::west,
};

const NO_WARNINGS: [String; 0] = [];

fn http(port: u16) -> Value {
    json!({"name": "http", "port": port, "protocol": "HTTP"})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_and_host_names_change_without_a_failed_request() {
    let Some(binary) = binary() else { return };
    let mut it = GatewayFixture::start(&binary).await;
    let [plain, secure] = it.ports;
    let mut shop = https("shop", secure, "shop.test");
    shop["http3"] = true.into();
    let mut listeners = vec![http(plain), shop, https("late", secure, "late.test")];
    it.zone.put_secret("shop", &it.ca.issue(&["shop.test", "late.test"]));
    it.zone.put_gateway(json!({"listeners": listeners}));
    let to_https =
        json!({"filters": [{"type": "RequestRedirect", "requestRedirect": {"scheme": "https", "port": secure, "statusCode": 301}}]});
    let items = [
        to("http", &[], json!([rule("/", to_https)])),
        to("", &["shop.test", "late.test"], json!([rule("/app", to_backend())])),
    ];
    it.zone.put_policy(Kind::MeshHTTPRoute, "shop", json!({"to": items}));
    let warnings = it.push().await;
    assert!(
        warnings.len() == 1 && warnings[0].starts_with("listener late is left out: there is no Secret late"),
        "{warnings:?}"
    );

    let at = it.at(secure);
    let moved = get(&it.at(plain), "/a?b", &[("host", &format!("shop.test:{plain}"))])
        .await
        .unwrap();
    assert_eq!(
        (moved.status, moved.header("location")),
        (301, format!("https://shop.test:{secure}/a?b").as_str())
    );
    let mut kept = it.connect(&at, "shop.test").await.unwrap();
    let answer = kept.get("/app", &[("host", "shop.test")]).await.unwrap();
    let seen = &answer.json()["headers"];
    assert_eq!(
        (&seen["host"], &seen["x-forwarded-proto"]),
        (&json!("shop.test"), &json!("https")),
        "{answer:?}"
    );
    assert!(seen["x-forwarded-client-cert"].as_str().unwrap().ends_with("/workload/edge"));
    assert_eq!(answer.header("alt-svc"), format!("h3=\":{secure}\"; ma=86400"));
    assert!(std::net::UdpSocket::bind(&at).is_err(), "Envoy listens for HTTP/3");
    for (host, path, status) in [
        ("shop.test", "/other", 404),
        ("late.test", "/app", 421),
        ("nobody.test", "/app", 404),
        ("shop.test", "/app/..%2fother", 307),
    ] {
        assert_eq!(kept.get(path, &[("host", host)]).await.unwrap().status, status, "{host}{path}");
    }

    // Keep one connection busy and keep opening new ones, while the certificate is renewed and hosts are added.
    let (stop, mut stopped) = tokio::sync::oneshot::channel::<()>();
    let load = tokio::spawn(async move {
        let mut answers = 0;
        while stopped.try_recv().is_err() {
            let answer = kept.get("/app", &[("host", "shop.test")]).await.unwrap();
            assert_eq!((answer.status, answer.header("connection")), (200, ""));
            answers += 1;
        }
        answers
    });
    for round in 0..3 {
        let (renewed, name) = (it.ca.issue(&["shop.test"]), format!("more{round}"));
        it.zone.put_secret("shop", &renewed);
        it.zone.put_secret(&name, &it.ca.issue(&["*.more.test"]));
        listeners.push(https(&name, secure, &format!("{name}.more.test")));
        it.zone.put_gateway(json!({"listeners": listeners}));
        it.push().await;
        wait::until("the new certificate is served", async || {
            let stream = it.ca.connect(TcpStream::connect(&at).await.unwrap(), "shop.test").await.unwrap();
            let is_new = stream.get_ref().1.peer_certificates().unwrap()[0] == CertificateDer::from_pem_slice(renewed.as_bytes()).unwrap();
            assert_eq!(
                EnvoyHttpConnection::new(stream)
                    .get("/app", &[("host", "shop.test")])
                    .await
                    .unwrap()
                    .status,
                200
            );
            is_new
        })
        .await;
    }
    it.zone.put_secret("late", &it.ca.issue(&["late.test"]));
    assert_eq!(it.push().await, NO_WARNINGS);
    wait::until("the late host answers", async || {
        it.get(&at, "late.test", "/app", &[]).await.is_ok_and(|answer| answer.status == 200)
    })
    .await;
    stop.send(()).unwrap();
    assert!(load.await.unwrap() > 0);

    let mut socket = it.ca.connect(TcpStream::connect(&at).await.unwrap(), "shop.test").await.unwrap();
    socket
        .write_all(b"GET /app HTTP/1.1\r\nhost: shop.test\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n")
        .await
        .unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(socket.read_u8().await.unwrap());
    }
    assert!(head.starts_with(b"HTTP/1.1 101"), "{}", String::from_utf8_lossy(&head));
    socket.write_all(b"a").await.unwrap();
    assert_eq!(socket.read_u8().await.unwrap(), b'A');
    assert_eq!(it.complaints().await, NO_WARNINGS);
}

/// Connects from the local address `client`, writes `first`, and then sends a request.
async fn from(client: &str, to: &str, first: &str, path: &str, headers: &[(&str, &str)]) -> Result<EnvoyResponse, String> {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(format!("{client}:0").parse().unwrap()).unwrap();
    let mut stream = socket.connect(to.parse().unwrap()).await.map_err(|error| error.to_string())?;
    stream.write_all(first.as_bytes()).await.unwrap();
    EnvoyHttpConnection::new(stream).get(path, headers).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_cannot_forge_their_address_and_are_limited_separately() {
    let Some(binary) = binary() else { return };
    let mut it = GatewayFixture::start(&binary).await;
    let ([port, _], one, other) = (it.ports, it.a.ingress.clone(), it.a.backend_west.clone());
    let at = it.at(port);
    let rules = json!([rule("/a", to_backend()), rule("/b", to_backend())]);
    it.zone.put_policy(Kind::MeshHTTPRoute, "all", json!({"to": [to("", &[], rules)]}));
    let lies = [
        ("x-forwarded-for", "192.0.2.1, 192.0.2.2"),
        ("x-real-ip", "192.0.2.3"),
        ("x_real_ip", "192.0.2.4"),
        ("forwarded", "for=192.0.2.5"),
    ];
    for (source, first, wanted) in [
        (
            json!({"from": "ProxyProtocol"}),
            "PROXY TCP4 198.51.100.7 198.51.100.1 1 80\r\n",
            "198.51.100.7",
        ),
        (json!({"from": "XForwardedFor"}), "", "192.0.2.2"),
        (Value::Null, "", &one),
    ] {
        it.zone.put_gateway(json!({"clientAddress": source, "listeners": [http(port)]}));
        assert_eq!(it.push().await, NO_WARNINGS);
        let ask = async || {
            from(&one, &at, first, "/a", &lies)
                .await
                .map_or(Value::Null, |answer| answer.json()["headers"].clone())
        };
        wait::until(&format!("the service sees {wanted}"), async || {
            ask().await["x-forwarded-for"] == wanted
        })
        .await;
        let seen = ask().await;
        assert_eq!((&seen["x-real-ip"], &seen["x_real_ip"]), (&json!(wanted), &Value::Null));
        assert_eq!(seen["forwarded"].is_null(), source["from"] != "XForwardedFor");
    }

    let limit = json!({"local": {"http": {"perClient": true, "requestRate": {"num": 3, "interval": "1h"}}}});
    it.zone.put_policy(
        Kind::MeshRateLimit,
        "clients",
        json!({"targetRef": proxies(), "rules": [{"default": limit}]}),
    );
    it.push().await;
    wait::until("the limit is in force", async || {
        from(&it.a.frontend, &at, "", "/a", &[]).await.unwrap().status == 429
    })
    .await;
    for client in [&one, &other] {
        let mut statuses = Vec::new();
        for (n, path) in ["/a", "/b", "/a", "/b"].into_iter().enumerate() {
            statuses.push(
                from(client, &at, "", path, &[("x-forwarded-for", &format!("192.0.2.{n}"))])
                    .await
                    .unwrap()
                    .status,
            );
        }
        assert_eq!(statuses, [200, 200, 200, 429], "{client}");
    }
    assert_eq!(it.complaints().await, NO_WARNINGS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoint_with_a_sidecar_is_called_with_mutual_tls() {
    let Some(binary) = binary() else { return };
    let mut it = GatewayFixture::start(&binary).await;
    let endpoint = json!({"address": it.a.backend_east, "port": it.a.backend_inbound, "dataplane": "backend-1"});
    it.zone
        .put_gateway(json!({"listeners": [http(it.ports[0])], "backends": [{"name": "pods", "endpoints": [endpoint]}]}));
    let rules = json!([rule(
        "/",
        json!({"backendRefs": [{"kind": "GatewayBackend", "sectionName": "pods"}]})
    )]);
    it.zone
        .put_policy(Kind::MeshHTTPRoute, "all", json!({"to": [to("http", &[], rules)]}));
    assert_eq!(it.push().await, NO_WARNINGS);
    let answer = wait_answer("the sidecar", &it.at(it.ports[0]), "/", &[], |answer| answer.status == 200).await;
    assert!(
        answer.json()["headers"]["x-forwarded-client-cert"]
            .as_str()
            .unwrap()
            .ends_with("/workload/edge")
    );
    assert_eq!(it.complaints().await, NO_WARNINGS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_routes_limit_bodies_handle_cors_and_reach_unmeshed_servers() {
    let Some(binary) = binary() else { return };
    let mut it = GatewayFixture::start(&binary).await;
    let ([port, secure], host) = (it.ports, it.a.backend_west.clone());
    echo("plain", format!("{host}:{}", it.a.app_port)).await;
    let own_tls = it.ca.serve(&host, &["db.test"], Router::new().fallback(async || "through")).await;
    let backend = |name, port| json!({"name": name, "endpoints": [{"address": host, "port": port}]});
    let direct = |name| json!({"backendRefs": [{"kind": "GatewayBackend", "sectionName": name}]});
    let listeners = json!([http(port), {"name": "tls", "port": secure, "protocol": "TLS"}]);
    it.zone
        .put_gateway(json!({"listeners": listeners, "backends": [backend("plain", it.a.app_port), backend("db", own_tls)]}));
    it.zone.put_policy(
        Kind::MeshTCPRoute,
        "db",
        json!({"to": [to("tls", &["db.test"], json!([{"default": direct("db")}]))]}),
    );
    let mut limited = direct("plain");
    limited["maxRequestBytes"] = 10.into();
    limited["requestTimeout"] = "100ms".into();
    limited["filters"] = json!([{"type": "CORS", "cors": {"allowOrigins": ["https://*.shop.test"], "allowMethods": ["PUT"]}}]);
    let rules = json!([rule("/", limited), rule("/large", direct("plain")), rule("/nowhere", json!({}))]);
    it.zone
        .put_policy(Kind::MeshHTTPRoute, "all", json!({"to": [to("http", &[], rules)]}));
    assert_eq!(it.push().await, NO_WARNINGS);

    let at = it.at(port);
    wait_answer("a server without a sidecar", &at, "/", &[], |answer| {
        answer.json()["instance"] == "plain"
    })
    .await;
    let send = async |method, path, headers: &[(&str, &str)], bytes| {
        let mut connection = EnvoyHttpConnection::new(TcpStream::connect(&at).await.unwrap());
        connection.send(method, path, headers, &vec![b'x'; bytes]).await.unwrap()
    };
    for (path, bytes, status) in [
        ("/", 10, 200),
        ("/", 11, 413),
        ("/large", 11, 200),
        ("/slow", 0, 504),
        ("/nowhere", 0, 500),
    ] {
        assert_eq!(send("POST", path, &[], bytes).await.status, status, "{path} with {bytes} bytes");
    }
    for (origin, allowed) in [
        ("https://www.shop.test", "https://www.shop.test"),
        ("https://www.shopxtest", ""),
        ("https://www.shop.test.evil.test", ""),
    ] {
        let answer = send("OPTIONS", "/", &[("origin", origin), ("access-control-request-method", "PUT")], 0).await;
        assert_eq!(answer.header("access-control-allow-origin"), allowed);
    }
    assert_eq!(it.get(&it.at(secure), "db.test", "/", &[]).await.unwrap().body, "through");
    assert!(it.connect(&it.at(secure), &host).await.is_err(), "no route has that name");
    let complaints = it.complaints().await;
    assert!(
        complaints.iter().all(|line| line.contains("content length exceeds maximum")),
        "{complaints:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_zone_answers_when_the_local_service_is_lost() {
    let Some(binary) = binary() else { return };
    let mut it = GatewayFixture::start(&binary).await;
    let ([port, _], a) = (it.ports, it.a.clone());
    echo("west", format!("{}:{}", a.backend_west, a.app_port)).await;
    let (mut west, ads) = (west(&a), TestAdsServer::start().await);
    let selector = json!({"meshService": {"matchLabels": {labels::DISPLAY_NAME: "backend"}}});
    let service = json!({"selector": selector, "ports": [{"port": a.backend_inbound, "appProtocol": "http"}]});
    for zone in [&mut it.zone, &mut west] {
        zone.put_policy(Kind::MeshMultiZoneService, "backend", service.clone());
        zone.allow_gateway();
    }
    let mut others = Vec::new();
    for proxy in ["backend-1", "zone-ingress"] {
        let node = format!("default.{proxy}");
        ads.serve(&node, west.snapshot(proxy, &ProxyConfigEncoder::default()));
        others.push(RunningEnvoy::start(&binary, &node, &ads));
    }
    for envoy in [("backend-1", &others[0]), ("zone-ingress", &others[1])] {
        assert_eq!(ads.settled(&format!("default.{}", envoy.0)).await, NO_WARNINGS);
        wait::until("west listens", async || envoy.1.stat("workers_started").await == 1).await;
    }
    it.zone.put_gateway(json!({"listeners": [http(port)]}));
    let backend = json!({"kind": "MeshMultiZoneService", "labels": {labels::DISPLAY_NAME: "backend"}, "port": a.backend_inbound});
    it.zone.put_policy(
        Kind::MeshHTTPRoute,
        "all",
        json!({"to": [to("", &[], json!([rule("/", json!({"backendRefs": [backend]}))]))]}),
    );
    assert_eq!(it.push().await, NO_WARNINGS);

    let at = it.at(port);
    wait_answer("the own zone first", &at, "/", &[], |answer| answer.json()["instance"] == "east").await;
    // The gateway detects the failure itself, without a control plane.
    it.kill("backend-1");
    for _ in 0..50 {
        let answer = get(&at, "/", &[]).await.unwrap();
        assert_eq!((answer.status, &answer.json()["instance"]), (200, &json!("west")));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_of_a_gateway_cannot_force_a_trace() {
    const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
    let Some(binary) = binary() else { return };
    let silent_collector = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent_collector.local_addr().unwrap();
    let mut it = GatewayFixture::start(&binary).await;
    let [port, _] = it.ports;
    it.zone.put_gateway(json!({"listeners": [http(port)]}));
    let items = [to("", &[], json!([rule("/", to_backend())]))];
    it.zone.put_policy(Kind::MeshHTTPRoute, "shop", json!({ "to": items }));
    let named = crate::support::labels([(labels::DISPLAY_NAME, "collector")]);
    let backend = json!({"type": "OpenTelemetry", "openTelemetry": {"backendRef": {"kind": "MeshOpenTelemetryBackend", "labels": named}}});
    let endpoint = json!({"endpoint": {"address": address.ip(), "port": address.port()}, "protocol": "http"});
    it.zone.put(Kind::MeshOpenTelemetryBackend, "collector", named, endpoint);
    let parent = format!("00-{TRACE}-00f067aa0ba902b7-01");
    for (random, is_joined) in [(0, false), (100, true)] {
        let trace = json!({"default": {"backends": [backend], "sampling": {"random": random}}});
        it.zone.put_policy(Kind::MeshTrace, "all", trace);
        it.push().await;
        let headers = [("traceparent", parent.as_str()), ("x-client-trace-id", "a")];
        wait_answer("the gateway decides about the trace", &it.at(port), "/", &headers, |answer| {
            answer.status == 200 && {
                let seen = answer.json();
                let passed = seen["headers"]["traceparent"].as_str().unwrap_or(&parent);
                passed != parent && [passed.contains(TRACE), passed.ends_with("-01")] == [is_joined; 2]
            }
        })
        .await;
    }
    assert_eq!(it.complaints().await, NO_WARNINGS);
}
