//! Permissions for paths, methods and gRPC calls, at real Envoys. Needs `ENVOY_BIN`.

use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
};
use ursa_model::{Kind, labels};
use ursa_test_kit::wait;
use ursa_zone_world::proxy::NewProxyStream;

use crate::{envoy::binary, envoy_config::OneZone, https::PublicCa, support::spiffe_id};

/// The status of a request line such as `GET /a`, over a new connection.
pub(crate) async fn status(address: &str, request: impl AsRef<[u8]>) -> u16 {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream
        .write_all(&[request.as_ref(), b" HTTP/1.1\r\nhost: test\r\n\r\n"].concat())
        .await
        .unwrap();
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).await.unwrap();
    line.split(' ').nth(1).map_or(0, |status| status.parse().unwrap())
}

pub(crate) fn path(kind: &str, value: &str) -> Value {
    json!({"type": kind, "value": value})
}

fn frontend() -> Value {
    json!({"type": "Exact", "value": spiffe_id("east", "frontend")})
}

/// A MeshTrafficPermission for one inbound of the backend.
pub(crate) fn at_backend(section: &str, lists: Value) -> Value {
    let target = json!({"kind": "Dataplane", "labels": {labels::WORKLOAD: "backend"}, "sectionName": section});
    json!({"targetRef": target, "rules": [{"default": lists}]})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caller_may_make_only_the_requests_that_are_allowed() {
    let Some(binary) = binary() else { return };
    let mut it = OneZone::start(&binary).await;
    let allow = json!([
        {"spiffeID": frontend(), "method": "GET", "path": path("Exact", "/metrics")},
        {"spiffeID": frontend(), "path": path("Prefix", "/api/")},
        {"spiffeID": frontend(), "grpc": {"service": "shop.v1.Cart", "method": "List"}},
        {"grpc": {"service": "grpc.health.v1.Health"}},
        {"spiffeID": {"type": "Exact", "value": spiffe_id("east", "other")}, "path": path("Prefix", "/other")},
    ]);
    let lists = json!({"allow": allow, "allowWithShadowDeny": [{"path": path("Exact", "/caf\u{e9}")}]});
    it.zone.put_policy(Kind::MeshTrafficPermission, "some", at_backend("http", lists));
    it.push().await;
    wait::until("the permission applies", async || status(&it.http, "GET /metrics").await == 200).await;
    for (wanted, requests) in [
        (
            200,
            "GET /metrics?a=/b,DELETE /api,PUT /api/a/b,GET /api?a,GET /%61pi/a,GET /other/..;/api/a,POST /shop.v1.Cart/List,POST /grpc.health.v1.Health/Check",
        ),
        (
            403,
            "POST /metrics,HEAD /metrics,GET /metrics/,GET /metricsx,GET /METRICS,GET /apix,GET /,GET /other,GET /?/api/",
        ),
        (
            403,
            "GET /api/../admin,GET /api/%2e%2e/admin,GET /api/..;/admin,GET /api/..\\admin,POST /shop.v1.Cart/Empty,POST /shopxv1.Cart/List",
        ),
        (400, "GET /api/..%2Fadmin,GET /api/..%5cadmin"),
    ] {
        for request in requests.split(',') {
            assert_eq!(status(&it.http, request).await, wanted, "{request}");
        }
    }
    let shadow_denied = async || it.backend.stat("rbac.shadow_denied").await;
    let before = shadow_denied().await;
    assert_eq!(status(&it.http, "GET /caf%c3%A9").await, 200);
    assert_eq!(shadow_denied().await, before + 1);
    assert_eq!(it.backend.complaints().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denial_holds_for_every_spelling_and_for_callers_without_an_identity() {
    let Some(binary) = binary() else { return };
    let mut it = OneZone::start(&binary).await;
    let deny = json!([{"path": path("Prefix", "/admin/users")}, {"method": "GET", "path": path("Exact", "/u/@me")}]);
    let lists = json!({"allow": [{"spiffeID": frontend()}], "deny": deny});
    it.zone.put_policy(Kind::MeshTrafficPermission, "most", at_backend("http", lists));
    it.zone
        .put_policy(Kind::MeshTLS, "open", json!({"rules": [{"default": {"mode": "Permissive"}}]}));
    it.push().await;
    for address in [it.http.clone(), it.backend_inbound()] {
        wait::until("the permission applies", async || status(&address, "GET /").await == 200).await;
        for request in [
            "GET /admin",
            "GET /admin/usersx",
            "POST /u/@me",
            "GET /u/@me/a",
            "GET /;jsessionid=1",
        ] {
            assert_eq!(status(&address, request).await, 200, "{request}");
        }
        for spelling in
            "/admin/users /ADMIN/Users/1 //admin//users /admin;a/users;b /;/admin/users /a/../admin/./users /%61dmin/users /u/%40me /u/@me/"
                .split(' ')
        {
            assert_eq!(status(&address, format!("GET {spelling}")).await, 403, "{spelling}");
        }
        assert_eq!(status(&address, "HEAD /u/@me").await, 403);
        for not_utf8 in [&b"GET /admin/users?\xff"[..], b"GET /admin;\xff/users", b"GET /admin/users/\xff"] {
            assert!(matches!(status(&address, not_utf8).await, 400 | 403), "{not_utf8:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_a_tcp_port_an_entry_for_requests_allows_nothing_or_denies_all_and_warns() {
    let Some(binary) = binary() else { return };
    let mut it = OneZone::start(&binary).await;
    let (all, some) = (
        json!([{"spiffeID": frontend()}]),
        json!([{"spiffeID": frontend(), "method": "GET"}]),
    );
    for (lists, warning) in [
        (json!({"allow": some}), "allows nothing"),
        (
            json!({"allow": all, "deny": [{"method": "PUT"}]}),
            "denies every connection of its callers",
        ),
    ] {
        it.zone
            .put_policy(Kind::MeshTrafficPermission, "sql", at_backend("sql", json!({"allow": all})));
        it.push().await;
        wait::until("a connection passes", async || it.say("a").await == "A").await;
        it.zone.put_policy(Kind::MeshTrafficPermission, "sql", at_backend("sql", lists));
        let warnings = it.push_with_warnings().await;
        assert!(
            matches!(&warnings[..], [only] if only.starts_with("inbound sql is not HTTP") && only.ends_with(warning)),
            "{warnings:?}"
        );
        wait::until("a connection is refused", async || it.say("a").await.is_empty()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_uri_of_a_certificate_is_the_caller_and_a_later_one_only_denies() {
    let Some(binary) = binary() else { return };
    let (mut it, ca) = (OneZone::start(&binary).await, PublicCa::new());
    let (own, claimed, last) = (spiffe_id("west", "web"), spiffe_id("east", "admin"), spiffe_id("west", "api"));
    it.zone.put_trust_in("west", &std::fs::read_to_string(ca.file()).unwrap());
    let uris = [own.clone(), claimed.clone(), "kuma://version/v1".to_owned(), last.clone()];
    it.zone.replace_certificate("frontend-1", ca.issue_uris(&uris));
    let id = |kind: &str, value: &str| json!([{"spiffeID": {"type": kind, "value": value}}]);
    let all_but = |denied: Value| json!({"allow": id("Prefix", "spiffe://default."), "deny": denied});
    for (lists, is_let_in) in [
        (all_but(id("Exact", &own)), false),
        (all_but(id("Exact", &spiffe_id("west", "we"))), true),
        (all_but(id("Exact", &claimed)), false),
        (all_but(id("Exact", &last)), false),
        (all_but(id("Prefix", "spiffe://default.east.")), false),
        (json!({"allow": id("Exact", &claimed)}), false),
        (json!({"allow": id("Prefix", "spiffe://default.east.")}), false),
        (json!({"allow": id("Exact", &own)}), true),
    ] {
        it.zone
            .put_policy(Kind::MeshTrafficPermission, "all", json!({"rules": [{"default": lists}]}));
        it.push().await;
        let wanted = (if is_let_in { 200 } else { 403 }, is_let_in);
        let call = async || (status(&it.http, "GET /").await, it.say("a").await == "A");
        wait::for_state(&lists.to_string(), call, |got| *got == wanted).await;
    }
    for (caller, wanted) in [(&own, 418), (&claimed, 200)] {
        let rule = json!({"matches": id("Exact", caller), "default": {"http": [{"abort": {"httpStatus": 418, "percentage": 100}}]}});
        it.zone.put_policy(Kind::MeshFaultInjection, "one", json!({"rules": [rule]}));
        it.push_with_warnings().await;
        wait::for_state(caller, async || status(&it.http, "GET /").await, |got| *got == wanted).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denial_for_all_zones_matches_the_whole_path_in_a_later_trust_domain() {
    let Some(binary) = binary() else { return };
    let (mut it, ca) = (OneZone::start(&binary).await, PublicCa::new());
    let current = NewProxyStream {
        delays_tcp_routes: true,
        ..NewProxyStream::default()
    };
    it.zone.connect_as("backend-1", current);
    it.zone.put_trust_in("north", &std::fs::read_to_string(ca.file()).unwrap());
    let uris = [
        "spiffe://default.north.mesh.local/ns/shop/sa/web".to_owned(),
        "spiffe://other/api".to_owned(),
    ];
    it.zone.replace_certificate("frontend-1", ca.issue_uris(&uris));
    // Each step changes the result, so that a wait cannot end on the result of the step before.
    for (path, all_zones, is_let_in) in [
        ("/ns/shop/sa/web", "false", true),
        ("/ns/shop/sa/web", "true", false),
        ("/sa/web", "true", true),
        ("/api", "true", false),
        ("/ns/shop/sa/we", "true", true),
    ] {
        let id = |kind: &str, value: &str| json!([{"spiffeID": {"type": kind, "value": value}}]);
        let lists =
            json!({"allow": id("Prefix", "spiffe://default."), "deny": id("Exact", &format!("spiffe://default.east.mesh.local{path}"))});
        let own = [(labels::ORIGIN, "global"), ("ursa.io/deny-in-all-zones", all_zones)].map(|(key, value)| (key.into(), value.into()));
        it.zone.put(
            Kind::MeshTrafficPermission,
            "all",
            own.into(),
            json!({"rules": [{"default": lists}]}),
        );
        it.push().await;
        let expected = (if is_let_in { 200 } else { 403 }, is_let_in);
        let call = async || (status(&it.http, "GET /").await, it.say("a").await == "A");
        wait::for_state(path, call, |got| *got == expected).await;
        if !is_let_in && path != "/api" {
            // The proxy closes the connection before its first byte, so the caller reads no greeting.
            let mut silent = BufReader::new(TcpStream::connect(&it.tcp).await.unwrap());
            let mut greeting = String::new();
            let read = tokio::time::timeout(std::time::Duration::from_secs(60), silent.read_line(&mut greeting));
            assert_eq!(read.await.unwrap().unwrap_or_default(), 0);
        }
    }
    assert_eq!(it.backend.complaints().await, Vec::<String>::new());
}
