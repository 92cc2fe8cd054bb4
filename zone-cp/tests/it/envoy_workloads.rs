//! Permissions for single workloads, audits and plain-text paths, at real Envoys. Needs `ENVOY_BIN`.

use std::time::Duration;

use serde_json::{Value, json};
use time::OffsetDateTime;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use ursa_model::{Kind, kind::mesh_traffic_permission::AUDIT, labels};
use ursa_pki::subject::ProxySubject;
use ursa_test_kit::wait;
use ursa_zone_world::proxy::NewProxyStream;

use crate::{
    envoy::binary,
    envoy_config::OneZone,
    envoy_permissions::{at_backend, status},
    support::{ca, labels, spiffe_id},
};

async fn start() -> Option<OneZone> {
    let mut it = OneZone::start(&binary()?).await;
    let current = NewProxyStream {
        delays_tcp_routes: true,
        ..NewProxyStream::default()
    };
    it.zone.connect_as("backend-1", current);
    Some(it)
}

/// Gives the frontend a certificate with this subject.
pub(crate) fn certify(it: &mut OneZone, subject: &ProxySubject) {
    let id = spiffe_id("east", "frontend").parse().unwrap();
    let svid = ca("east").issue_for(&id, &[], subject, Duration::from_secs(3600), OffsetDateTime::now_utc());
    let svid = svid.unwrap();
    it.zone.replace_certificate("frontend-1", (svid.cert_chain_pem, svid.key_pem));
}

/// Waits until the frontend's HTTP and TCP calls both pass, or both fail.
pub(crate) async fn expect(it: &mut OneZone, what: &str, is_let_in: bool) {
    it.push().await;
    let expected = (if is_let_in { 200 } else { 403 }, is_let_in);
    let call = async || (status(&it.http, "GET /").await, it.say("a").await == "A");
    wait::for_state(what, call, |got| *got == expected).await;
}

/// Returns the list for one workload with the frontend's ID, or with an empty name for all.
fn callers(workload: &str) -> Value {
    let id = json!({"type": "Exact", "value": spiffe_id("east", "frontend")});
    if workload.is_empty() {
        json!([{"spiffeID": id}])
    } else {
        json!([{"spiffeID": id, "workload": workload}])
    }
}

fn of_pod() -> ProxySubject {
    ProxySubject {
        token: None,
        workload: Some(["web-blue", "web"].map(str::to_owned)),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workloads_with_one_id_are_told_apart() {
    let Some(mut it) = start().await else { return };
    certify(&mut it, &of_pod());
    // Each step changes the result, so that a wait cannot end on the result of the step before.
    for (lists, is_let_in) in [
        (json!({"allow": callers("web")}), true),
        (json!({"allow": callers("cart")}), false),
        (json!({"allow": callers("web-blue")}), true),
        (json!({"allow": callers("blue")}), false),
        (json!({"allow": callers("")}), true),
        (json!({"allow": callers("ursa")}), false),
        (json!({"allow": callers(""), "deny": callers("web-green")}), true),
        (json!({"allow": callers(""), "deny": callers("web")}), false),
        (json!({"allow": callers(""), "deny": callers("we")}), true),
        (json!({"allow": callers("web"), "deny": callers("")}), false),
    ] {
        it.zone
            .put_policy(Kind::MeshTrafficPermission, "all", json!({"rules": [{"default": lists}]}));
        expect(&mut it, &lists.to_string(), is_let_in).await;
    }
    assert_eq!(it.backend.complaints().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_without_a_workload_counts_as_each_workload_of_its_id() {
    let Some(mut it) = start().await else { return };
    for (lists, is_let_in) in [
        (json!({"allow": callers("web")}), true),
        (json!({"allow": callers(""), "deny": callers("web")}), false),
    ] {
        it.zone
            .put_policy(Kind::MeshTrafficPermission, "all", json!({"rules": [{"default": lists}]}));
        expect(&mut it, &lists.to_string(), is_let_in).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_lets_everybody_in_and_reports_only_callers_without_a_permission() {
    let Some(mut it) = start().await else { return };
    certify(&mut it, &of_pod());
    let everybody = json!({"allowWithShadowDeny": [{"spiffeID": {"type": "Prefix", "value": "spiffe://default."}}]});
    let own = labels([(labels::ORIGIN, "global"), (AUDIT, "true")]);
    it.zone.put(
        Kind::MeshTrafficPermission,
        "audit",
        own,
        json!({"rules": [{"default": everybody}]}),
    );
    for (allowed, reports) in [("cart", 1), ("web", 0)] {
        let lists = json!({"allow": callers(allowed)});
        it.zone.put_policy(Kind::MeshTrafficPermission, "seen", at_backend("http", lists));
        expect(&mut it, "the audit refuses nobody", true).await;
        let reported = async || {
            let before = it.backend.stat("rbac.shadow_denied").await;
            assert_eq!(status(&it.http, "GET /").await, 200);
            it.backend.stat("rbac.shadow_denied").await - before
        };
        wait::for_state(allowed, reported, |got| *got == reports).await;
    }
}

/// Sends these bytes in plain text, and returns the status of each response.
async fn statuses(address: &str, requests: &str) -> Vec<String> {
    let (mut stream, mut all) = (TcpStream::connect(address).await.unwrap(), Vec::new());
    stream.write_all(requests.as_bytes()).await.unwrap();
    // A strict port may reset the connection.
    drop(stream.read_to_end(&mut all).await);
    let text = String::from_utf8_lossy(&all);
    text.split("HTTP/1.1 ").skip(1).map(|response| response[..3].to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strict_port_passes_only_a_get_for_its_plain_text_path() {
    let Some(mut it) = start().await else { return };
    it.zone.put_policy(
        Kind::MeshTrafficPermission,
        "all",
        json!({"rules": [{"default": {"allow": callers("")}}]}),
    );
    it.zone.put_policy(
        Kind::MeshTLS,
        "scrapes",
        json!({"rules": [{"default": {"plainTextPaths": ["/metrics"]}}]}),
    );
    expect(&mut it, "callers of the mesh pass as before", true).await;
    let address = &it.backend_inbound();
    wait::until("the path opens", async || status(address, "GET /metrics").await == 200).await;
    assert_eq!(status(address, "GET /metrics?format=text").await, 200);
    let others = "POST /metrics,HEAD /metrics,GET /,GET /metrics/,GET /metricsx,GET /METRICS,GET /metrics/../admin,GET /metrics;a,\
        GET /admin?/metrics,GET /metrics%2F..%2Fadmin,GET /metrics/..;/admin,GET //metrics,GET /%6detrics,GET /a/../metrics,CONNECT a:80";
    for request in others.split(',') {
        assert!(matches!(status(address, request).await, 400 | 403 | 404), "{request}");
    }
    let get = |path: &str, header: &str| format!("GET {path} HTTP/1.1\r\nhost: a\r\n{header}\r\n\r\n");
    let two = get("/metrics", "accept: */*") + &get("/admin", "connection: close");
    assert_eq!(statuses(address, &two).await, ["200", "403"]);
    assert_eq!(
        statuses(address, &get("/metrics", "connection: upgrade, close\r\nupgrade: websocket")).await,
        ["403"]
    );
    // The database behind the TCP port sees nothing of another protocol.
    let sql = format!("{}:{}", it.a.backend_east, it.sql);
    assert_eq!(statuses(&sql, "select 1\r\n\r\n").await, ["400"]);

    it.zone.delete_policy(Kind::MeshTLS, "scrapes");
    expect(&mut it, "callers of the mesh pass as before", true).await;
    let is_closed = async || statuses(address, &get("/metrics", "connection: close")).await.is_empty();
    wait::until("the path closes", is_closed).await;
    assert_eq!(it.backend.complaints().await, Vec::<String>::new());
}
