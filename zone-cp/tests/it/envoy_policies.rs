//! Tests access logs, trace spans, TCP routes and proxy patches with real Envoys. Needs Envoy.

use std::net::SocketAddr;

use axum::{Router, body::Bytes, routing::post};
use serde_json::{Value, json};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::mpsc,
};
use ursa_model::{Kind, kind::mesh::TRACE_CONVENTION, labels};
use ursa_test_kit::{patience, wait};

use crate::{
    common::{MESH, put},
    envoy::{EnvoyHttpConnection, binary},
    envoy_config::OneZone,
    life_support::{RestartableZone, until_answered_by},
    support::{self, spiffe_id},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_logs_record_requests_and_connections_with_their_fields() {
    let Some(binary) = binary() else { return };
    let dir = tempfile::tempdir().unwrap();
    let mut it = OneZone::start(&binary).await;
    it.zone.allow_frontend();
    let file =
        |name: &str, format: Value| json!({"backends": [{"type": "File", "file": {"path": dir.path().join(name), "format": format}}]});
    let fields = [
        ("caller", "%KUMA_SOURCE_SERVICE%"),
        ("path", "%REQ(:PATH)%"),
        ("status", "%RESPONSE_CODE%"),
        ("mesh", "%KUMA_MESH%"),
        ("direction", "%KUMA_TRAFFIC_DIRECTION%"),
    ];
    let fields: Vec<Value> = fields.iter().map(|(key, value)| json!({"key": key, "value": value})).collect();
    let frontend = json!([{"spiffeID": {"type": "Exact", "value": spiffe_id("east", "frontend")}}]);
    let nobody = json!([{"spiffeID": {"type": "Exact", "value": spiffe_id("east", "nobody")}}]);
    let inbound = json!([
        {"matches": frontend, "default": file("inbound", json!({"type": "Json", "json": fields}))},
        {"matches": nobody, "default": file("nobody", json!({"type": "Plain", "plain": "x"}))}
    ]);
    let of_backend = json!({"kind": "Dataplane", "labels": {labels::WORKLOAD: "backend"}});
    it.zone
        .put_policy(Kind::MeshAccessLog, "inbound", json!({"targetRef": of_backend, "rules": inbound}));
    let plain =
        json!({"type": "Plain", "plain": "%KUMA_SOURCE_SERVICE%>%KUMA_DESTINATION_SERVICE% in %KUMA_ZONE% sent %BYTES_RECEIVED%, 100%"});
    let outbound = json!([{"targetRef": {"kind": "Mesh"}, "default": file("outbound", plain)}]);
    it.zone.put_policy(Kind::MeshAccessLog, "outbound", json!({"to": outbound}));
    it.push().await;
    let mut connection = EnvoyHttpConnection::new(TcpStream::connect(&it.http).await.unwrap());
    assert_eq!(connection.get("/hello", &[]).await.unwrap().status, 200);
    assert_eq!(it.say("hello").await, "HELLO");
    drop(connection);
    // Envoy flushes its logs at the latest when it exits.
    for envoy in [it.frontend, it.backend] {
        assert_eq!(envoy.complaints().await, Vec::<String>::new());
    }
    let lines = |name: &str| -> Vec<String> {
        let text = std::fs::read_to_string(dir.path().join(name)).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    };
    let inbound: Vec<Value> = lines("inbound").iter().map(|line| serde_json::from_str(line).unwrap()).collect();
    let request =
        json!({"caller": spiffe_id("east", "frontend"), "path": "/hello", "status": 200, "mesh": "default", "direction": "INBOUND"});
    assert!(inbound.contains(&request), "{inbound:?}");
    assert_eq!(inbound.len(), 2, "a request and a connection: {inbound:?}");
    assert_eq!(lines("nobody"), Vec::<String>::new());
    let mut outbound = lines("outbound");
    outbound.sort();
    assert_eq!(
        outbound,
        ["test>backend in test-zone sent 0, 100%", "test>backend in test-zone sent 5, 100%"]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_go_where_a_route_sends_them() {
    let Some(binary) = binary() else { return };
    let mut it = OneZone::start(&binary).await;
    it.zone.allow_frontend();
    it.push().await;
    assert_eq!(it.say("hello").await, "HELLO");
    // Add a second service that selects the same proxy, but targets its HTTP port.
    let spec = json!({
        "state": "Available", "selector": {"dataplaneLabels": {"matchLabels": {labels::WORKLOAD: "backend"}}},
        "ports": [{"name": "web", "port": 80, "targetPort": it.a.backend_inbound, "appProtocol": "http"}],
        "identities": [{"type": "SpiffeID", "value": spiffe_id("east", "backend")}]});
    let of = support::labels([
        (labels::DISPLAY_NAME, "other"),
        (labels::MESH, MESH),
        (labels::ORIGIN, "zone"),
        (labels::ZONE, "east"),
    ]);
    it.zone.put_at(
        Kind::MeshService,
        MESH,
        "other",
        of,
        spec,
        Some(json!({"tls": {"status": "Ready"}})),
    );
    let service = |name: &str| json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: name, labels::ZONE: "east"}});
    let mut sql = service("backend");
    sql["sectionName"] = json!("sql");
    let mut web = service("other");
    web["port"] = json!(80);
    let route = |backends: Value| json!({"to": [{"targetRef": sql, "rules": [{"default": {"backendRefs": backends}}]}]});
    it.zone.put_policy(Kind::MeshTCPRoute, "elsewhere", route(json!([web])));
    it.push().await;
    let mut connection = EnvoyHttpConnection::new(TcpStream::connect(&it.tcp).await.unwrap());
    assert_eq!(connection.get("/", &[]).await.unwrap().status, 200, "it speaks HTTP");
    it.zone
        .put_policy(Kind::MeshTCPRoute, "elsewhere", route(json!([service("nowhere")])));
    it.push().await;
    assert_eq!(it.say("hello").await, "", "there is no such service");
    for envoy in [it.frontend, it.backend] {
        assert_eq!(envoy.complaints().await, Vec::<String>::new());
    }
}

/// Starts a collector. Returns its address and a receiver of what it is sent.
async fn collector() -> (SocketAddr, mpsc::Receiver<Value>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (send, receive) = mpsc::channel(1024);
    let take = move |body: Bytes| {
        let send = send.clone();
        async move {
            let spans: Vec<Value> = serde_json::from_slice(&body).unwrap();
            for span in spans {
                send.send(span).await.unwrap();
            }
        }
    };
    tokio::spawn(async move { axum::serve(listener, Router::new().route("/api/v2/spans", post(take))).await });
    (address, receive)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spans_arrive_with_their_tags() {
    let Some(binary) = binary() else { return };
    let (address, mut spans) = collector().await;
    let mut it = OneZone::start(&binary).await;
    it.zone.allow_frontend();
    let zipkin = json!({"url": format!("http://{address}/api/v2/spans")});
    let tags = json!([{"name": "team", "literal": "core"}, {"name": "client", "header": {"name": "x-client", "default": "unknown"}}]);
    let conf = json!({"backends": [{"type": "Zipkin", "zipkin": zipkin}], "tags": tags});
    it.zone.put_policy(Kind::MeshTrace, "all", json!({"default": conf}));
    it.push().await;
    let mut connection = EnvoyHttpConnection::new(TcpStream::connect(&it.http).await.unwrap());
    // Envoy sends spans in batches of five.
    for _ in 0..10 {
        assert_eq!(connection.get("/", &[("x-client", "me")]).await.unwrap().status, 200);
    }
    let (mut sides, mut seen) = (std::collections::BTreeSet::new(), 0);
    while sides.len() < 2 {
        let span = tokio::time::timeout(std::time::Duration::from_secs(30), spans.recv()).await;
        let span = span.unwrap_or_else(|_| panic!("{seen} spans of {sides:?}")).unwrap();
        seen += 1;
        let tag = |name: &str| span["tags"][name].as_str().unwrap_or_default().to_owned();
        assert_eq!(
            (tag("team"), tag("client"), tag("kuma.mesh")),
            ("core".into(), "me".into(), MESH.into()),
            "{span}"
        );
        sides.insert(tag("kuma.workload"));
    }
    assert_eq!(
        sides.into_iter().collect::<Vec<_>>(),
        ["kri_wl_default_east__backend_", "kri_wl_default_east__frontend_"]
    );
    for envoy in [it.frontend, it.backend] {
        assert_eq!(envoy.complaints().await, Vec::<String>::new());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zipkin_spans_join_a_traceparent_only_with_ursas_conventions() {
    const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
    let Some(binary) = binary() else { return };
    let (address, _spans) = collector().await;
    let mut it = OneZone::start(&binary).await;
    it.zone.allow_frontend();
    let backends = json!([{"type": "Zipkin", "zipkin": {"url": format!("http://{address}/api/v2/spans")}}]);
    it.zone
        .put_policy(Kind::MeshTrace, "all", json!({"default": {"backends": backends}}));
    let parent = format!("00-{TRACE}-00f067aa0ba902b7-01");
    for (conventions, joins) in [("kuma", false), ("ursa", true)] {
        let labels = support::labels([(TRACE_CONVENTION, conventions)]);
        it.zone.put_at(Kind::Mesh, "", MESH, labels, json!({}), None);
        it.push().await;
        let mut connection = EnvoyHttpConnection::new(TcpStream::connect(&it.http).await.unwrap());
        let seen = connection.get("/", &[("traceparent", &parent)]).await.unwrap().json();
        let header = |name: &str| seen["headers"][name].as_str().unwrap();
        assert_eq!(header("x-b3-traceid") == TRACE, joins, "{seen}");
        assert_eq!(header("traceparent") != parent, joins, "{seen}");
        assert!(header("traceparent").contains(TRACE), "{seen}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn opentelemetry_sampling_keeps_the_callers_decision() {
    const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7";
    let Some(binary) = binary() else { return };
    let silent_collector = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent_collector.local_addr().unwrap();
    let mut it = OneZone::start(&binary).await;
    it.zone.allow_frontend();
    let labels = support::labels([(TRACE_CONVENTION, "ursa")]);
    it.zone.put_at(Kind::Mesh, "", MESH, labels, json!({}), None);
    let named = support::labels([("kuma.io/display-name", "collector")]);
    let backend = json!({"type": "OpenTelemetry", "openTelemetry": {"backendRef": {"kind": "MeshOpenTelemetryBackend", "labels": named}}});
    let endpoint = json!({"endpoint": {"address": address.ip(), "port": address.port()}, "protocol": "http"});
    it.zone.put(Kind::MeshOpenTelemetryBackend, "collector", named, endpoint);
    for (random, of_new_trace) in [(0, "00"), (100, "01")] {
        let trace = json!({"default": {"backends": [backend], "sampling": {"random": random}}});
        it.zone.put_policy(Kind::MeshTrace, "all", trace);
        it.push().await;
        let mut connection = EnvoyHttpConnection::new(TcpStream::connect(&it.http).await.unwrap());
        for given in [Some("01"), Some("00"), None] {
            let parent = given.map(|flags| format!("{PARENT}-{flags}"));
            let headers = Vec::from_iter(parent.as_deref().map(|parent| ("traceparent", parent)));
            let seen = connection.get("/", &headers).await.unwrap().json();
            let passed = seen["headers"]["traceparent"].as_str().unwrap();
            assert!(!passed.starts_with(PARENT), "the proxies add spans: {seen}");
            assert!(passed.ends_with(given.unwrap_or(of_new_trace)), "{random} %, {given:?}: {seen}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn header_modifiers_of_a_backend_apply_only_to_its_requests() {
    let Some(binary) = binary() else { return };
    let mut it = OneZone::start(&binary).await;
    it.zone.allow_frontend();
    let plain = json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend"}, "sectionName": "http"});
    let mut canary = plain.clone();
    canary["requestHeaderModifier"] = json!({"set": [{"name": "x-release", "value": "canary"}], "remove": ["x-old"]});
    canary["responseHeaderModifier"] = json!({"add": [{"name": "set-cookie", "value": "release=100%"}]});
    let rule = |path: &str, backends: Value| json!({"matches": [{"path": {"type": "Exact", "value": path}}], "default": {"backendRefs": backends}});
    let rules = [rule("/canary", json!([canary])), rule("/both", json!([plain, canary]))];
    it.zone
        .put_policy(Kind::MeshHTTPRoute, "r", json!({"to": [{"targetRef": plain, "rules": rules}]}));
    it.push().await;
    let mut connection = EnvoyHttpConnection::new(TcpStream::connect(&it.http).await.unwrap());
    let (unchanged, changed) = (r#"null "yes" "#, r#""canary" null release=100%"#);
    for (path, expected) in [
        ("/canary", vec![changed]),
        ("/both", vec![changed, unchanged]),
        ("/", vec![unchanged]),
    ] {
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..40 {
            let response = connection.get(path, &[("x-old", "yes")]).await.unwrap();
            let sent = &response.json()["headers"];
            seen.insert(format!("{} {} {}", sent["x-release"], sent["x-old"], response.header("set-cookie")));
        }
        assert_eq!(Vec::from_iter(seen), expected, "{path}");
    }
}

/// Port of the frontend's outbound to the backend.
const OUTBOUND: u16 = 20001;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patch_that_envoy_rejects_does_not_block_other_patches() {
    let Some(binary) = binary() else { return };
    let life = RestartableZone::start(binary, "24h").await;
    let _backend = life.workload("backend-1", "backend", 20, None).await;
    let _frontend = life.workload("frontend-1", "frontend", 10, Some((OUTBOUND, "backend"))).await;
    let call: SocketAddr = (life.ip(10).parse::<std::net::IpAddr>().unwrap(), OUTBOUND).into();
    until_answered_by(call, "backend-1").await;
    let header = |name: &str| {
        let value = format!("responseHeadersToAdd: [{{header: {{key: {name}, value: 'yes'}}}}]");
        json!({"virtualHost": {"match": {"origin": "outbound"}, "operation": "Patch", "value": value}})
    };
    let has = async |name: &str| {
        let mut connection = EnvoyHttpConnection::new(TcpStream::connect(call).await.unwrap());
        let answer = connection.get("/", &[]).await.unwrap();
        assert_eq!(answer.status, 200, "{answer:?}");
        answer.headers.iter().any(|(header, value)| header == name && value == "yes")
    };
    let patch = |modifications: Value| {
        let spec = json!({"default": {"appendModifications": modifications}});
        life.store.put(vec![put(Kind::MeshProxyPatch, MESH, "patch", &[], spec)]);
    };
    patch(json!([header("x-one")]));
    wait::until("the header is added", async || has("x-one").await).await;
    // Two patches that Envoy rejects: a buffer without the required size limit, and a virtual host without a domain.
    let buffer = "name: b\ntypedConfig: {'@type': type.googleapis.com/envoy.extensions.filters.http.buffer.v3.Buffer}";
    let router = json!({"name": "envoy.filters.http.router"});
    patch(json!([
        {"httpFilter": {"match": router, "operation": "AddBefore", "value": buffer}},
        header("x-two"),
        {"virtualHost": {"match": {"origin": "outbound"}, "operation": "Add", "value": "name: none"}}
    ]));
    wait::until("the good one is taken", async || has("x-two").await).await;
    assert!(!has("x-one").await);
    let revision = life.store.view().revision();
    let applied = life.connections().applied(revision, patience::deadline()).await;
    assert_eq!((applied.done, applied.refused.len()), (2, 0), "{applied:?}");
    life.end.ending.not_at_rest("Envoy refuses two of the patches, and the log file");
    // A log file that cannot be opened does not remove the listener.
    let file = json!({"backends": [{"type": "File", "file": {"path": "/no/such/folder/log"}}]});
    let spec = json!({"rules": [{"default": file}]});
    life.store.put(vec![put(Kind::MeshAccessLog, MESH, "log", &[], spec)]);
    let revision = life.store.view().revision();
    let applied = life.connections().applied(revision, patience::deadline()).await;
    assert_eq!((applied.done, applied.refused.len()), (2, 0), "{applied:?}");
    assert!(has("x-two").await);
}
