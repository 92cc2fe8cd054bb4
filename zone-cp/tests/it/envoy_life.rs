//! Tests that traffic is unaffected by graceful stops, certificate renewals, and restarts of proxies and their control plane. It uses real Envoys
//! and real TLS, without retries. Needs Envoy.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use crate::{
    common::{MESH, put},
    envoy::binary,
    life_support::{RestartableZone, RunningSidecar, TrafficGenerator, TrafficOutcome, stored, until_answered_by},
};
use serde_json::json;
use tokio::time::Instant;
use ursa_model::Kind;
use ursa_test_kit::{patience, wait};

/// Port of the frontend's outbound to the backend.
const OUTBOUND: u16 = 20001;
const RATE: u32 = 200;

/// Starts a frontend and two backends, and waits until both backends respond. Also returns the address of the frontend's outbound.
async fn three(life: &RestartableZone) -> (RunningSidecar, [RunningSidecar; 2], SocketAddr) {
    let one = life.workload("backend-1", "backend", 20, None).await;
    let two = life.workload("backend-2", "backend", 30, None).await;
    let frontend = life.workload("frontend-1", "frontend", 10, Some((OUTBOUND, "backend"))).await;
    let call: SocketAddr = (life.ip(10).parse::<std::net::IpAddr>().unwrap(), OUTBOUND).into();
    for name in ["backend-1", "backend-2"] {
        until_answered_by(call, name).await;
    }
    (frontend, [one, two], call)
}

fn all_right(outcome: &TrafficOutcome) {
    let first: Vec<_> = outcome.failed.iter().take(10).collect();
    assert!(
        outcome.failed.is_empty(),
        "{} of {} failed, the first {first:#?}",
        outcome.failed.len(),
        outcome.right() + outcome.failed.len() as u64
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn graceful_sidecar_stop_fails_no_call() {
    let Some(binary) = binary() else { return };
    let life = RestartableZone::start(binary, "24h").await;
    let (_frontend, backends, call) = three(&life).await;
    let traffic = TrafficGenerator::start(call, RATE);
    let hosts = [("backend-1", 20), ("backend-2", 30)];
    let mut running: Vec<RunningSidecar> = backends.into();
    for _round in 0..2 {
        for (name, host) in hosts {
            let sidecar = running.remove(0);
            assert_eq!(sidecar.name, name);
            sidecar.stop().await;
            life.wait("its Dataplane is gone at once, not after its lease", |v| {
                !v.list(Kind::Dataplane).any(|d| d.name() == name)
            })
            .await;
            running.push(life.proxy(name, "backend", host, None).await);
            until_answered_by(call, name).await;
        }
    }
    let outcome = traffic.stop().await;
    all_right(&outcome);
    assert!(outcome.by.len() == 2 && outcome.right() > u64::from(RATE), "{:?}", outcome.by);
}

/// Tests certificate renewals under traffic. A renewal could break TLS handshakes, so the test forces new handshakes by repeatedly closing
/// the connections between the proxies.
async fn renewals(seconds: u64, expiry: &str, connections: &str) {
    let Some(binary) = binary() else { return };
    let life = RestartableZone::start(binary, expiry).await;
    let closed = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"http": {"maxConnectionDuration": connections}}}]});
    life.store.put(vec![put(Kind::MeshTimeout, MESH, "closed", &[], closed)]);
    let (frontend, backends, call) = three(&life).await;
    let before = frontend.stat("ssl.handshake").await;
    let issued = |life: &RestartableZone| {
        let view = life.observed.view();
        let renewals = view
            .list(Kind::DataplaneInsight)
            .map(|i| i.spec["mTLS"]["certificateRegenerations"].as_u64().unwrap_or(0));
        renewals.min().unwrap_or(0)
    };
    let first = issued(&life);
    let traffic = TrafficGenerator::start(call, RATE);
    let end = Instant::now() + Duration::from_secs(seconds);
    until_instant(end).await;
    let outcome = traffic.stop().await;
    all_right(&outcome);
    assert!(issued(&life) >= first + 2, "every proxy's certificate was renewed twice at least");
    let made = frontend.stat("ssl.handshake").await - before;
    println!(
        "{} answers, {} failed, {made} handshakes, {} renewals of each certificate at least, in {seconds} s",
        outcome.right(),
        outcome.failed.len(),
        issued(&life) - first
    );
    assert!(made >= 5, "{made} handshakes are too few to tell");
    for sidecar in backends.iter().chain([&frontend]) {
        for bad in ["ssl.connection_error", "ssl.fail_verify_.*", "ssl.fail_no_sni_match"] {
            assert_eq!(sidecar.stat(bad).await, 0, "{}: {bad}", sidecar.name);
        }
    }
}

async fn until_instant(end: Instant) {
    tokio::time::sleep_until(end).await; // the length of the test is its input
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_are_renewed_under_traffic() {
    renewals(10, "10s", "1s").await;
}

/// The long version of the test, for `make renewals`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes five minutes"]
async fn certificates_of_30_s_are_renewed_under_traffic_for_five_minutes() {
    renewals(300, "30s", "5s").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn control_plane_restart_does_not_disturb_proxies() {
    let Some(binary) = binary() else { return };
    let mut life = RestartableZone::start(binary, "24h").await;
    let (frontend, backends, call) = three(&life).await;
    let changes = async |sidecar: &RunningSidecar| {
        (
            sidecar.stat("cluster.*membership_change").await,
            sidecar
                .stat("listener_manager.listener_(modified|removed|in_place_updated|added)")
                .await,
            sidecar.stat("cluster_manager.cluster_(modified|removed|added)").await,
        )
    };
    let before = changes(&frontend).await;
    let dataplanes = || ["backend-1", "backend-2", "frontend-1"].map(|n| stored(&life.store, Kind::Dataplane, n).unwrap());
    let was = dataplanes();
    let traffic = TrafficGenerator::start(call, RATE);

    life.stop_plane().await;
    let so_far = traffic.so_far().right();
    wait::until("the traffic goes on", async || traffic.so_far().right() > so_far + u64::from(RATE)).await;
    life.start_plane().await;
    wait::until("all streams are back", async || life.connections().now().size() == 3).await;
    // Store one more change as a barrier. When the proxies have applied it, they have applied all earlier changes too.
    let revision = life
        .store
        .put(vec![put(
            Kind::MeshTrafficPermission,
            MESH,
            "another",
            &[],
            json!({"rules": [{"default": {"allow": [
        {"spiffeID": {"type": "Exact", "value": "spiffe://default.west.mesh.local/workload/nobody"}}]}}]}),
        )])
        .revision;
    let applied = life.connections().applied(revision, patience::deadline()).await;
    assert_eq!((applied.done, applied.behind.len()), (3, 0), "{applied:?}");
    let so_far = traffic.so_far().right();
    wait::until("the traffic goes on", async || traffic.so_far().right() > so_far + u64::from(RATE)).await;
    let outcome = traffic.stop().await;
    all_right(&outcome);
    assert_eq!(changes(&frontend).await, before, "endpoints, listeners or clusters were touched");
    let now = ["backend-1", "backend-2", "frontend-1"].map(|n| stored(&life.store, Kind::Dataplane, n).unwrap());
    assert_eq!(was, now);
    drop(backends);
}

/// By default a proxy connects to `localhost`. Envoy resolves that to `::1` first and 127.0.0.1
/// second, and this control plane listens only on 127.0.0.1.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxy_finds_a_control_plane_that_is_called_localhost() {
    let Some(binary) = binary() else { return };
    let life = RestartableZone::start_as(binary, "24h", Some(("localhost", IpAddr::V4(Ipv4Addr::LOCALHOST))), None).await;
    let sidecar = life.workload("backend-1", "backend", 20, None).await; // returns when the proxy is ready
    assert_eq!(sidecar.stat("control_plane.connected_state").await, 1);
    sidecar.stop().await;
}

/// Another process holds the inbound's port when the proxy starts, and frees it later. Nothing else changes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listener_whose_port_was_taken_listens_once_it_is_free() {
    let Some(binary) = binary() else { return };
    let life = RestartableZone::start(binary, "24h").await;
    let inbound: SocketAddr = (life.ip(20).parse::<std::net::IpAddr>().unwrap(), crate::life_support::INBOUND).into();
    let other = tokio::net::TcpListener::bind(inbound).await.unwrap();
    let sidecar = life.workload("backend-1", "backend", 20, None).await;
    // The listener is rejected once, and again at the retry.
    wait::until("its listener is refused", async || {
        sidecar.stat("listener_manager.lds.update_rejected").await >= 2
    })
    .await;
    drop(other);
    wait::until("it listens", async || tokio::net::TcpStream::connect(inbound).await.is_ok()).await;
    let timeouts = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"http": {"maxConnectionDuration": "1h"}}}]});
    let revision = life.store.put(vec![put(Kind::MeshTimeout, MESH, "any", &[], timeouts)]).revision;
    let applied = life.connections().applied(revision, patience::deadline()).await;
    assert_eq!(
        (applied.done, applied.refused.len(), applied.behind.len()),
        (1, 0, 0),
        "{applied:?}"
    );
}

/// On SIGTERM, an unmodified kuma-dp makes the health check of its Envoy fail, waits for the drain time, and then stops the Envoy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_kuma_proxy_is_withdrawn_and_exits_gracefully() {
    let Some(binary) = binary() else { return };
    let life = RestartableZone::start(binary, "24h").await;
    let stock = life.stock("backend-1", "backend", 20).await;
    let two = life.workload("backend-2", "backend", 30, None).await;
    let _frontend = life.workload("frontend-1", "frontend", 10, Some((OUTBOUND, "backend"))).await;
    let call: SocketAddr = (life.ip(10).parse::<std::net::IpAddr>().unwrap(), OUTBOUND).into();
    until_answered_by(call, "backend-1").await;
    let state = |v: &ursa_state::StoreView| {
        let one = v.list(Kind::Dataplane).find(|d| d.name() == "backend-1");
        one.map(|d| d.spec["networking"]["inbound"][0]["health"]["ready"] == false)
    };
    // Wait until the Envoy of the unmodified kuma-dp has reported at least once that it is live.
    wait::until("a report of health", async || life.stock_is_live(&stock).await).await;
    let traffic = TrafficGenerator::start(call, RATE);
    stock.admin.fail_health_checks().await.unwrap();
    life.wait("it is withdrawn", |v| state(v) == Some(true)).await;
    let revision = life.store.view().revision();
    let applied = life.connections().applied(revision, patience::deadline()).await;
    assert!(applied.behind.is_empty(), "{applied:?}");
    // The caller's Envoy acknowledges the change slightly before its worker threads apply it.
    let answers = |name: &str| traffic.so_far().by.get(name).copied().unwrap_or(0);
    let mut last = (answers("backend-1"), answers("backend-2"));
    wait::until("only the other one is called", async || {
        let now = (answers("backend-1"), answers("backend-2"));
        if now.0 != last.0 {
            last = now;
        }
        now.1 >= last.1 + 50
    })
    .await;
    wait::until("nobody is connected", async || stock.admin.connections().await.unwrap().active == 0).await;
    drop(stock);
    life.wait("it left in order", |v| state(v).is_none()).await;
    all_right(&traffic.stop().await);
    drop(two);
}
