//! The built configuration in real Envoys, with real traffic: frontend in east -> west's zone ingress -> backend in west, and the
//! backend in east beside it. Needs Envoy.

#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

use std::{collections::BTreeMap, time::Duration};

use crate::{
    ads::TestAdsServer,
    envoy::{EnvoyHttpConnection, RunningEnvoy, binary, free_addresses, get, wait_answer},
    support::{DemoAddresses, ZoneFixture, east, spiffe_id, west},
};
use axum::{Json, Router, extract::Request, http::StatusCode, response::IntoResponse};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
};
use ursa_model::{Kind, labels};
use ursa_test_kit::network;
use ursa_zone_envoy::ProxyConfigEncoder;

/// How long the application takes for `/slow`.
const SLOW: Duration = Duration::from_millis(1500);

/// Starts an application that answers with its name and the request headers. On a WebSocket, it
/// echoes the data in upper case, without frames.
pub(crate) async fn echo(instance: &'static str, address: String) {
    let listener = tokio::net::TcpListener::bind(address).await.unwrap();
    let answer = move |request: Request| async move {
        let (uri, headers) = (request.uri().clone(), request.headers().clone());
        if headers
            .get("upgrade")
            .is_some_and(|to| to == "SPDY/3.1" || to.as_bytes().eq_ignore_ascii_case(b"websocket"))
            && uri.path() != "/no-websocket"
        {
            tokio::spawn(async move {
                let stream = hyper::upgrade::on(request).await.unwrap();
                answer_in_capitals(TokioIo::new(stream)).await;
            });
            let switched = (
                StatusCode::SWITCHING_PROTOCOLS,
                [("connection", "upgrade"), ("upgrade", "websocket")],
            );
            return switched.into_response();
        }
        if uri.path() == "/slow" {
            tokio::time::sleep(SLOW).await;
        }
        let headers: BTreeMap<String, String> = headers
            .iter()
            .map(|(n, v)| (n.to_string(), String::from_utf8_lossy(v.as_bytes()).into_owned()))
            .collect();
        Json(json!({"instance": instance, "path": uri.to_string(), "headers": headers})).into_response()
    };
    tokio::spawn(async move { axum::serve(listener, Router::new().fallback(answer)).await });
}

/// Two zones with an ADS server each.
struct Demo {
    pub(crate) a: DemoAddresses,
    east: ZoneFixture,
    west: ZoneFixture,
    encoder: ProxyConfigEncoder,
    ads_east: TestAdsServer,
    ads_west: TestAdsServer,
}

impl Demo {
    fn push(&mut self) {
        for proxy in ["frontend-1", "backend-1"] {
            self.ads_east
                .serve(&format!("default.{proxy}"), self.east.snapshot(proxy, &self.encoder));
        }
        for proxy in ["backend-1", "zone-ingress"] {
            self.ads_west
                .serve(&format!("default.{proxy}"), self.west.snapshot(proxy, &self.encoder));
        }
    }

    fn both(&mut self, change: impl Fn(&mut ZoneFixture)) {
        change(&mut self.east);
        change(&mut self.west);
        self.push();
    }

    fn route(&mut self, rules: Value) {
        let spec = json!({
            "targetRef": {"kind": "Dataplane", "labels": {labels::WORKLOAD: "frontend"}},
            "to": [{"targetRef": {"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend", labels::ZONE: "west"}}, "rules": rules}]
        });
        self.both(|zone| zone.put_policy(Kind::MeshHTTPRoute, "canary", spec.clone()));
    }

    fn backend(&self, zone: &str, weight: u32) -> Value {
        json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend", labels::ZONE: zone}, "port": self.a.backend_inbound, "weight": weight})
    }
}

pub(crate) fn instance(body: &str) -> String {
    serde_json::from_str::<Value>(body)
        .ok()
        .and_then(|v| v["instance"].as_str().map(str::to_owned))
        .unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn traffic_between_zones_follows_the_policies() {
    let Some(binary) = binary() else { return };
    let a = free_addresses();
    echo("west", format!("{}:{}", a.backend_west, a.app_port)).await;
    echo("east", format!("{}:{}", a.backend_east, a.app_port)).await;
    let mut demo = Demo {
        east: east(&a),
        west: west(&a),
        encoder: ProxyConfigEncoder::default(),
        ads_east: TestAdsServer::start().await,
        ads_west: TestAdsServer::start().await,
        a: a.clone(),
    };
    demo.push();
    let frontend = RunningEnvoy::start(&binary, "default.frontend-1", &demo.ads_east);
    let backend_east = RunningEnvoy::start(&binary, "default.backend-1", &demo.ads_east);
    let backend_west = RunningEnvoy::start(&binary, "default.backend-1", &demo.ads_west);
    let ingress = RunningEnvoy::start(&binary, "default.zone-ingress", &demo.ads_west);
    let outbound = format!("{}:{}", a.frontend, a.frontend_outbound);

    // Without a permission, the call is denied. The denial comes from the destination's Envoy, so the whole path works.
    let denied = wait_answer("denied by default", &outbound, "/", &[], |r| r.status == 403).await;
    assert_eq!(denied.body, "RBAC: access denied");

    // A new permission also applies to the open connection whose earlier request was denied.
    let mut kept = EnvoyHttpConnection::new(TcpStream::connect(&outbound).await.unwrap());
    assert_eq!(kept.get("/", &[]).await.unwrap().status, 403);
    demo.both(ZoneFixture::allow_frontend);
    wait_answer("allowed", &outbound, "/", &[], |r| r.status == 200).await;
    let answer = kept
        .get(
            "/some/path?q=1",
            &[("x-forwarded-client-cert", "URI=spiffe://forged/workload/admin")],
        )
        .await
        .unwrap();
    assert_eq!((answer.status, instance(&answer.body).as_str()), (200, "west"), "{answer:?}");
    let seen: Value = serde_json::from_str(&answer.body).unwrap();
    let caller = seen["headers"]["x-forwarded-client-cert"].as_str().unwrap();
    assert!(caller.ends_with(&format!("URI={}", spiffe_id("east", "frontend"))), "{caller}");
    assert!(!caller.contains("forged"), "{caller}");
    assert_eq!(seen["path"], "/some/path?q=1");

    // Mutual TLS 1.3 end to end, and the ingress only passes bytes on.
    assert!(backend_west.stat("ssl.versions.TLSv1.3").await > 0);
    assert_eq!(backend_west.stat("ssl.versions.TLSv1.2").await, 0);
    let listeners = ingress.admin("/config_dump?resource=dynamic_listeners").await;
    assert!(
        listeners.contains("self_zoneingress_dp_ingress") && !listeners.contains("transport_socket"),
        "{listeners}"
    );
    // A caller without a certificate is refused.
    assert!(get(&format!("{}:{}", a.backend_west, a.backend_inbound), "/", &[]).await.is_err());

    // Test a canary by header, then all traffic to east, then a weighted split. The routes also modify headers.
    let by_header = json!([
        {"matches": [{"path": {"type": "PathPrefix", "value": "/"}, "headers": [{"type": "Exact", "name": "x-canary", "value": "yes"}]}],
         "default": {"backendRefs": [demo.backend("east", 1)]}},
        {"matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
         "default": {"backendRefs": [demo.backend("west", 1)], "filters": [
            {"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": "x-added", "value": "100%"}]}}]}}
    ]);
    demo.route(by_header);
    wait_answer("canary by header", &outbound, "/", &[("x-canary", "yes")], |r| {
        r.status == 200 && instance(&r.body) == "east"
    })
    .await;
    let plain = get(&outbound, "/", &[]).await.unwrap();
    let seen: Value = serde_json::from_str(&plain.body).unwrap();
    assert_eq!(
        (instance(&plain.body).as_str(), seen["headers"]["x-added"].as_str()),
        ("west", Some("100%"))
    );

    let split = |demo: &Demo, west: u32, east: u32| {
        json!([{"matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
                "default": {"backendRefs": [demo.backend("west", west), demo.backend("east", east)]}}])
    };
    let rules = split(&demo, 0, 100);
    demo.route(rules);
    wait_answer("all to east", &outbound, "/", &[], |r| instance(&r.body) == "east").await;
    for _ in 0..20 {
        assert_eq!(instance(&kept.get("/", &[]).await.unwrap().body), "east");
    }
    let rules = split(&demo, 50, 50);
    demo.route(rules);
    wait_answer("split", &outbound, "/", &[], |r| instance(&r.body) == "west").await;
    let mut counts = BTreeMap::<String, u32>::new();
    for _ in 0..200 {
        let answer = kept.get("/", &[]).await.unwrap();
        assert_eq!(answer.status, 200);
        *counts.entry(instance(&answer.body)).or_default() += 1;
    }
    assert!(counts.values().all(|n| (50..=150).contains(n)) && counts.len() == 2, "{counts:?}");

    // Revoke the permission. Requests are then denied on the existing connection too.
    demo.both(|zone| {
        zone.delete_policy(Kind::MeshTrafficPermission, "allow-frontend");
        zone.delete_policy(Kind::MeshHTTPRoute, "canary");
    });
    wait_answer("denied again", &outbound, "/", &[], |r| r.status == 403).await;
    assert_eq!(kept.get("/", &[]).await.unwrap().status, 403);

    assert_eq!(*demo.ads_east.refusals.lock(), Vec::<String>::new());
    assert_eq!(*demo.ads_west.refusals.lock(), Vec::<String>::new());
    for envoy in [frontend, backend_east, backend_west, ingress] {
        assert_eq!(envoy.complaints().await, Vec::<String>::new());
    }
}

/// A test zone with a frontend and a backend. The backend serves HTTP on one port and plain TCP on a second port.
pub(crate) struct OneZone {
    pub(crate) a: DemoAddresses,
    pub(crate) zone: ZoneFixture,
    encoder: ProxyConfigEncoder,
    ads: TestAdsServer,
    pub(crate) frontend: RunningEnvoy,
    pub(crate) backend: RunningEnvoy,
    /// Address of the frontend's outbound to the backend's HTTP port. `tcp` is the outbound to the TCP port.
    pub(crate) http: String,
    pub(crate) tcp: String,
    /// The port of the backend's TCP inbound.
    pub(crate) sql: u16,
    proxies: Vec<&'static str>,
}

impl OneZone {
    pub(crate) async fn start(binary: &std::path::Path) -> Self {
        let a = free_addresses();
        echo("east", format!("{}:{}", a.backend_east, a.app_port)).await;
        let [sql, sql_app, sql_outbound] = [(); 3].map(|()| network::next_port());
        shout(format!("{}:{sql_app}", a.backend_east)).await;
        let mut zone = east(&a);
        let address = &a.backend_east;
        zone.put_dataplane(
            "backend-1",
            "backend",
            json!({"address": address, "inbound": [
                {"port": a.backend_inbound, "servicePort": a.app_port, "serviceAddress": address, "name": "http", "protocol": "http"},
                {"port": sql, "servicePort": sql_app, "serviceAddress": address, "name": "sql"}]}),
        );
        let ports = json!([
            {"name": "http", "port": a.backend_inbound, "targetPort": a.backend_inbound, "appProtocol": "http"},
            {"name": "sql", "port": sql, "targetPort": sql}]);
        zone.put_service("backend", "east", ports, &[spiffe_id("east", "backend")], true);
        let to =
            |port: u16| json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend", labels::ZONE: "east"}, "port": port});
        zone.put_dataplane(
            "frontend-1",
            "frontend",
            json!({"address": a.frontend,
                "inbound": [{"port": a.frontend_inbound, "servicePort": a.app_port, "serviceAddress": a.frontend, "name": "http", "protocol": "http"}],
                "outbound": [
                    {"address": a.frontend, "port": a.frontend_outbound, "backendRef": to(a.backend_inbound)},
                    {"address": a.frontend, "port": sql_outbound, "backendRef": to(sql)}]}),
        );
        let ads = TestAdsServer::start().await;
        let (frontend, backend) = (
            RunningEnvoy::start(binary, "default.frontend-1", &ads),
            RunningEnvoy::start(binary, "default.backend-1", &ads),
        );
        let (http, tcp) = (
            format!("{}:{}", a.frontend, a.frontend_outbound),
            format!("{}:{sql_outbound}", a.frontend),
        );
        let mut out = Self {
            a,
            zone,
            encoder: ProxyConfigEncoder::default(),
            ads,
            frontend,
            backend,
            http,
            tcp,
            sql,
            proxies: vec!["frontend-1", "backend-1"],
        };
        out.push().await;
        out
    }

    /// Starts a second backend, which answers with its own name.
    pub(crate) async fn add_backend(&mut self, binary: &std::path::Path) -> RunningEnvoy {
        let (address, a) = (self.a.backend_west.clone(), &self.a);
        echo("second", format!("{address}:{}", a.app_port)).await;
        let inbound =
            json!([{"port": a.backend_inbound, "servicePort": a.app_port, "serviceAddress": address, "name": "http", "protocol": "http"}]);
        self.zone
            .put_dataplane("backend-2", "backend", json!({"address": address, "inbound": inbound}));
        self.zone.issue("backend-2", "backend");
        self.proxies.push("backend-2");
        let envoy = RunningEnvoy::start(binary, "default.backend-2", &self.ads);
        self.push().await;
        envoy
    }

    /// Returns the address of the backend's HTTP inbound.
    pub(crate) fn backend_inbound(&self) -> String {
        format!("{}:{}", self.a.backend_east, self.a.backend_inbound)
    }

    /// Serves the zone's current configuration, and waits until all proxies have accepted it.
    pub(crate) async fn push(&mut self) {
        assert_eq!(self.push_with_warnings().await, Vec::<String>::new());
    }

    pub(crate) async fn push_with_warnings(&mut self) -> Vec<String> {
        let mut warnings = Vec::new();
        for proxy in self.proxies.clone() {
            let snapshot = self.zone.snapshot(proxy, &self.encoder);
            warnings.extend(snapshot.warnings.clone());
            self.ads.serve(&format!("default.{proxy}"), snapshot);
        }
        for proxy in &self.proxies {
            assert_eq!(self.ads.settled(&format!("default.{proxy}")).await, Vec::<String>::new());
        }
        warnings
    }

    async fn route(&mut self, rules: Value) {
        let to = json!([{"targetRef": {"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend", labels::ZONE: "east"}}, "rules": rules}]);
        self.zone.put_policy(Kind::MeshHTTPRoute, "route", json!({"to": to}));
        self.push().await;
    }

    /// Sends a text to the backend's TCP port. Returns the response, which is empty if the connection is closed.
    pub(crate) async fn say(&self, text: &str) -> String {
        say(&self.tcp, text).await
    }
}

/// Sends a text over a new TCP connection. Returns the answer, which is empty if the connection is closed.
pub(crate) async fn say(address: &str, text: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let _ = stream.write_all(text.as_bytes()).await;
    let mut answer = vec![0; text.len()];
    match stream.read_exact(&mut answer).await {
        Ok(_) => String::from_utf8(answer).unwrap(),
        Err(_) => String::new(),
    }
}

/// Starts a TCP application that echoes its input in upper case.
pub(crate) async fn shout(address: String) {
    let listener = tokio::net::TcpListener::bind(address).await.unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(answer_in_capitals(stream));
        }
    });
}

async fn answer_in_capitals(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let mut buffer = [0; 256];
    while let Ok(n @ 1..) = stream.read(&mut buffer).await {
        let _ = stream.write_all(&buffer[..n].to_ascii_uppercase()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn routes_rewrite_redirect_and_fail_as_configured() {
    let Some(binary) = binary() else { return };
    let mut it = OneZone::start(&binary).await;
    it.zone.allow_frontend();
    let path = |kind: &str, value: &str| json!([{"path": {"type": kind, "value": value}}]);
    let nowhere = json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "nowhere"}, "port": 1});
    it.route(json!([
        {"matches": path("PathPrefix", "/api"), "default": {"filters": [
            {"type": "URLRewrite", "urlRewrite": {"hostname": "b.test", "path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/v2"}}},
            {"type": "ResponseHeaderModifier", "responseHeaderModifier": {"set": [{"name": "x-answer", "value": "50%"}]}}]}},
        {"matches": path("PathPrefix", "/strip"), "default": {"filters": [
            {"type": "URLRewrite", "urlRewrite": {"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/"}}}]}},
        {"matches": path("RegularExpression", "/r/[0-9]+"), "default": {"filters": [
            {"type": "URLRewrite", "urlRewrite": {"path": {"type": "ReplaceFullPath", "replaceFullPath": "/fixed\\1"}}}]}},
        {"matches": path("Exact", "/old"), "default": {"filters": [{"type": "RequestRedirect", "requestRedirect":
            {"scheme": "https", "hostname": "new.test", "port": 8443, "statusCode": 308, "path": {"type": "ReplaceFullPath", "replaceFullPath": "/new"}}}]}},
        {"matches": path("PathPrefix", "/moved"), "default": {"filters": [{"type": "RequestRedirect", "requestRedirect":
            {"statusCode": 302, "path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/here"}}}]}},
        {"matches": path("PathPrefix", "/broken"), "default": {"backendRefs": [nowhere]}}
    ]))
    .await;
    let seen = async |path: &str| -> (String, String) {
        let answer = get(&it.http, path, &[]).await.unwrap();
        assert_eq!(answer.status, 200, "{path}: {answer:?}");
        let body: Value = serde_json::from_str(&answer.body).unwrap();
        (
            body["path"].as_str().unwrap().to_owned(),
            body["headers"]["host"].as_str().unwrap().to_owned(),
        )
    };
    wait_answer("the first route", &it.http, "/api", &[], |r| r.status == 200).await;
    for (asked, path, host) in [
        ("/api", "/v2", "b.test"),
        ("/api/", "/v2/", "b.test"),
        ("/api/x?q=1", "/v2/x?q=1", "b.test"),
        ("/apix", "/apix", "test"),
        ("/strip", "/", "test"),
        ("/strip/x/y", "/x/y", "test"),
        ("/r/12?q=1", "/fixed\\1?q=1", "test"),
    ] {
        assert_eq!(seen(asked).await, (path.to_owned(), host.to_owned()), "{asked}");
    }
    let header = |answer: &crate::envoy::EnvoyResponse, name: &str| answer.headers.iter().find(|(n, _)| n == name).map(|(_, v)| v.clone());
    let answer = get(&it.http, "/api", &[]).await.unwrap();
    assert_eq!(header(&answer, "x-answer").as_deref(), Some("50%"));
    for (asked, status, location) in [
        ("/old", 308, "https://new.test:8443/new"),
        ("/moved", 302, "http://test/here"),
        ("/moved/x", 302, "http://test/here/x"),
    ] {
        let answer = get(&it.http, asked, &[]).await.unwrap();
        assert_eq!(
            (answer.status, header(&answer, "location").as_deref()),
            (status, Some(location)),
            "{asked}"
        );
    }
    assert_eq!(get(&it.http, "/broken/x", &[]).await.unwrap().status, 500);
    assert_eq!(it.frontend.complaints().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn per_caller_rules_apply_to_open_connections() {
    let Some(binary) = binary() else { return };
    let mut it = OneZone::start(&binary).await;
    it.zone.allow_frontend();
    // Turn retries off, so that the test sees the timeout itself.
    it.zone.put_policy(
        Kind::MeshRetry,
        "none",
        json!({"targetRef": {"kind": "Dataplane", "labels": {labels::WORKLOAD: "frontend"}},
            "to": [{"targetRef": {"kind": "Mesh"}, "default": {"http": {"numRetries": 0}}}]}),
    );
    it.push().await;
    wait_answer("allowed", &it.http, "/", &[], |r| r.status == 200).await;
    let mut kept = EnvoyHttpConnection::new(TcpStream::connect(&it.http).await.unwrap());
    assert_eq!(kept.get("/slow", &[]).await.unwrap().status, 200);

    let timeout_for = |caller: &str| {
        json!({"targetRef": {"kind": "Dataplane", "labels": {labels::WORKLOAD: "backend"}}, "rules": [{
            "matches": [{"spiffeID": {"type": "Exact", "value": caller}, "sni": {"type": "Exact", "value": "sni.msvc.default.east.backend.http"}}],
            "default": {"http": {"requestTimeout": "200ms"}}}]})
    };
    // The first rule that matches on SNI adds TLS inspection to the listener. This change applies only to new connections, unlike the other
    // changes in this test.
    it.zone
        .put_policy(Kind::MeshTimeout, "short", timeout_for(&spiffe_id("east", "somebody-else")));
    it.push().await;
    assert_eq!(kept.get("/slow", &[]).await.unwrap().status, 200);
    it.zone
        .put_policy(Kind::MeshTimeout, "short", timeout_for(&spiffe_id("east", "frontend")));
    it.push().await;
    wait_answer("timed out", &it.http, "/slow", &[], |r| r.status == 504).await;
    it.zone.delete_policy(Kind::MeshTimeout, "short");

    // A deny rule overrides every allow rule, even if it matches only by SPIFFE ID prefix. It applies immediately.
    it.zone.put_policy(
        Kind::MeshTrafficPermission,
        "no-workloads",
        json!({"rules": [{"default": {"deny": [{"spiffeID": {"type": "Prefix", "value": "spiffe://default.east.mesh.local/workload"}}]}}]}),
    );
    it.push().await;
    wait_answer("denied", &it.http, "/", &[], |r| r.status == 403).await;
    assert_eq!(it.backend.complaints().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tcp_connections_pass_only_for_permitted_callers() {
    let Some(binary) = binary() else { return };
    let mut it = OneZone::start(&binary).await;
    wait_answer("HTTP is denied, so all is up", &it.http, "/", &[], |r| r.status == 403).await;
    assert_eq!(it.say("hello").await, "");
    it.zone.allow_frontend();
    it.push().await;
    let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
    while it.say("hello").await != "HELLO" {
        assert!(tokio::time::Instant::now() < deadline, "no answer over TCP");
    }
    assert!(it.backend.stat("ssl.versions.TLSv1.3").await > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn traffic_is_plain_text_without_an_identity() {
    let Some(binary) = binary() else { return };
    let mut it = OneZone::start(&binary).await;
    it.zone.svids = Default::default();
    it.zone
        .delete(Kind::MeshIdentity, &ursa_model::hash::hashed("default", "identity", &[]));
    let ports = json!([{"name": "http", "port": it.a.backend_inbound, "targetPort": it.a.backend_inbound, "appProtocol": "http"}]);
    it.zone.delete(Kind::MeshService, "backend");
    it.zone.put_service("backend", "east", ports, &[], false);
    for proxy in ["frontend-1", "backend-1"] {
        it.ads.serve(&format!("default.{proxy}"), it.zone.snapshot(proxy, &it.encoder));
        assert_eq!(it.ads.settled(&format!("default.{proxy}")).await, Vec::<String>::new());
    }
    let answer = wait_answer("plain", &it.http, "/", &[], |r| r.status == 200).await;
    assert_eq!(instance(&answer.body), "east");
    assert!(!answer.body.contains("x-forwarded-client-cert"), "{}", answer.body);
    let direct = get(
        &format!("{}:{}", it.a.backend_east, it.a.backend_inbound),
        "/",
        &[("x-kuma-tags", "forged")],
    )
    .await
    .unwrap();
    assert!(direct.status == 200 && !direct.body.contains("forged"), "{direct:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn envoy_accepts_every_policy_setting() {
    let Some(binary) = binary() else { return };
    let mut it = OneZone::start(&binary).await;
    it.zone.allow_frontend();
    let mesh = json!({"kind": "Mesh"});
    let http = json!({
        "numRetries": 2, "perTryTimeout": "1s", "backOff": {"baseInterval": "1ms", "maxInterval": "1s"},
        "rateLimitedBackOff": {"resetHeaders": [{"name": "retry-after", "format": "Seconds"}, {"name": "x-at", "format": "UnixTimestamp"}], "maxInterval": "10s"},
        "retryOn": ["5xx", "GatewayError", "Reset", "Retriable4xx", "ConnectFailure", "EnvoyRatelimited", "RefusedStream", "Http3PostConnectFailure", "HttpMethodGet", "503"],
        "retriableResponseHeaders": [{"type": "Exact", "name": "x-retry", "value": "yes"}, {"type": "Prefix", "name": "x-p"}],
        "retriableRequestHeaders": [{"type": "RegularExpression", "name": "x-q", "value": "a.*"}, {"type": "Absent", "name": "x-r"}],
        "hostSelection": [{"predicate": "OmitPreviousHosts"}, {"predicate": "OmitHostsWithTags", "tags": {"a": "b"}}, {"predicate": "OmitPreviousPriorities", "updateFrequency": 3}],
        "hostSelectionMaxAttempts": 3});
    it.zone.put_policy(
        Kind::MeshRetry,
        "all",
        json!({"to": [{"targetRef": mesh, "default": {"tcp": {"maxConnectAttempt": 3}, "http": http}}]}),
    );
    let breaker = json!({
        "connectionLimits": {"maxConnections": 10, "maxConnectionPools": 11, "maxPendingRequests": 12, "maxRetries": 13, "maxRequests": 14},
        "outlierDetection": {"interval": "1s", "baseEjectionTime": "2s", "maxEjectionPercent": 50, "splitExternalAndLocalErrors": true,
            "healthyPanicThreshold": "12.5", "detectors": {"totalFailures": {"consecutive": 5}, "gatewayFailures": {"consecutive": 5},
                "localOriginFailures": {"consecutive": 5}, "successRate": {"minimumHosts": 5, "requestVolume": 10, "standardDeviationFactor": "1.9"},
                "failurePercentage": {"minimumHosts": 5, "requestVolume": 10, "threshold": 85}}}});
    it.zone.put_policy(
        Kind::MeshCircuitBreaker,
        "all",
        json!({"to": [{"targetRef": mesh, "default": breaker}], "rules": [{"default": breaker}]}),
    );
    let timeouts = json!({"connectionTimeout": "1s", "idleTimeout": "2s", "http": {"requestTimeout": "3s", "streamIdleTimeout": "4s",
        "maxStreamDuration": "5s", "maxConnectionDuration": "6s", "requestHeadersTimeout": "7s"}});
    it.zone
        .put_policy(Kind::MeshTimeout, "to", json!({"to": [{"targetRef": mesh, "default": timeouts}]}));
    it.zone
        .put_policy(Kind::MeshTimeout, "rules", json!({"rules": [{"default": timeouts}]}));
    let caller = |id: &str| json!({"spiffeID": {"type": "Prefix", "value": id}, "sni": {"type": "Exact", "value": "sni.a"}});
    it.zone.put_policy(
        Kind::MeshTrafficPermission,
        "all",
        json!({"rules": [{"default": {"deny": [caller("spiffe://a"), caller("spiffe://b")], "allowWithShadowDeny": [caller("spiffe://c")], "allow": [caller("spiffe://d")]}}]}),
    );
    let backend =
        json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend", labels::ZONE: "east"}, "port": it.a.backend_inbound});
    it.route(json!([{
        "matches": [{"path": {"type": "PathPrefix", "value": "/"}, "method": "GET",
            "headers": [{"type": "Exact", "name": "a", "value": "1"}, {"type": "Present", "name": "b"}, {"type": "Absent", "name": "c"},
                {"type": "Prefix", "name": "d", "value": "x"}, {"type": "Prefix", "name": "e"}, {"type": "RegularExpression", "name": "f", "value": "x+"}],
            "queryParams": [{"type": "Exact", "name": "q", "value": "1"}, {"type": "RegularExpression", "name": "r", "value": "1+"}]}],
        "default": {"backendRefs": [backend], "filters": [
            {"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": "s", "value": ""}], "add": [{"name": "t", "value": "%START_TIME%"}], "remove": ["u"]}},
            {"type": "RequestMirror", "requestMirror": {"percentage": "0.5", "backendRef": backend}}]}
    }]))
    .await;
    // Test application protocols other than HTTP/1.1, and a certificate renewal under traffic.
    for protocol in ["http2", "grpc", "tcp"] {
        let address = it.a.backend_east.clone();
        let inbound = json!({"port": it.a.backend_inbound, "servicePort": it.a.app_port, "serviceAddress": address, "name": "http", "protocol": protocol});
        it.zone
            .put_dataplane("backend-1", "backend", json!({"address": address, "inbound": [inbound]}));
        let ports = json!([{"name": "http", "port": it.a.backend_inbound, "targetPort": it.a.backend_inbound, "appProtocol": protocol}]);
        it.zone.put_service("backend", "east", ports, &[spiffe_id("east", "backend")], true);
        it.zone.issue("backend-1", "backend");
        for proxy in ["frontend-1", "backend-1"] {
            it.ads.serve(&format!("default.{proxy}"), it.zone.snapshot(proxy, &it.encoder));
            assert_eq!(
                it.ads.settled(&format!("default.{proxy}")).await,
                Vec::<String>::new(),
                "{protocol}"
            );
        }
    }
    for envoy in [it.frontend, it.backend] {
        assert_eq!(envoy.complaints().await, Vec::<String>::new());
    }
}
