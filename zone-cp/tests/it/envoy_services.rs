//! Tests rate limits and multi-zone services with real Envoys. Needs Envoy.

use futures::future::join_all;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use ursa_model::{Kind, labels};
use ursa_zone_envoy::ProxyConfigEncoder;

use crate::{
    ads::TestAdsServer,
    envoy::{EnvoyHttpConnection, RunningEnvoy, binary, free_addresses, wait_answer},
    envoy_config::{OneZone, echo, instance, say, shout},
    support::{ZoneFixture, east, spiffe_id, west},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rate_limit_rejects_excess_requests_without_closing_connections() {
    let Some(binary) = binary() else { return };
    let mut it = OneZone::start(&binary).await;
    it.zone.allow_frontend();
    it.push().await;
    let mut kept = EnvoyHttpConnection::new(TcpStream::connect(&it.http).await.unwrap());
    assert_eq!(kept.get("/", &[]).await.unwrap().status, 200);
    let taken = it.backend.stat("http.self_inbound_dp_http.downstream_cx_total").await;

    let limit = |num: u32| {
        json!({"local": {"http": {
        "requestRate": {"num": num, "interval": "1h"}, "onRateLimit": {"headers": {"set": [{"name": "x-limited", "value": "yes"}]}}}}})
    };
    let frontend = json!([{"spiffeID": {"type": "Exact", "value": spiffe_id("east", "frontend")}}]);
    let of_backend = json!({"kind": "Dataplane", "labels": {labels::WORKLOAD: "backend"}});
    let rules = json!([{"default": limit(1000)}, {"matches": frontend, "default": limit(3)}]);
    it.zone
        .put_policy(Kind::MeshRateLimit, "requests", json!({"targetRef": of_backend, "rules": rules}));
    it.push().await;
    let mut answers = Vec::new();
    for _ in 0..5 {
        answers.push(kept.get("/", &[]).await.unwrap());
    }
    let statuses: Vec<u16> = answers.iter().map(|answer| answer.status).collect();
    assert_eq!(statuses, [200, 200, 200, 429, 429]);
    assert!(answers[4].headers.contains(&("x-limited".into(), "yes".into())), "{:?}", answers[4]);
    assert_eq!(it.backend.stat("http.self_inbound_dp_http.downstream_cx_total").await, taken);

    assert_eq!(it.say("hello").await, "HELLO");
    let of_sql = json!({"kind": "Dataplane", "labels": {labels::WORKLOAD: "backend"}, "sectionName": "sql"});
    let rate = json!({"local": {"tcp": {"connectionRate": {"num": 1, "interval": "1h"}}}});
    it.zone.put_policy(
        Kind::MeshRateLimit,
        "connections",
        json!({"targetRef": of_sql, "rules": [{"default": rate}]}),
    );
    it.push().await;
    assert_eq!(it.say("hello").await, "HELLO");
    assert_eq!(it.say("hello").await, "", "the second connection is one too many");
    for envoy in [it.frontend, it.backend] {
        assert_eq!(envoy.complaints().await, Vec::<String>::new());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn multi_zone_service_prefers_the_local_zone_and_fails_over() {
    let Some(binary) = binary() else { return };
    let a = free_addresses();
    echo("west", format!("{}:{}", a.backend_west, a.app_port)).await;
    echo("east", format!("{}:{}", a.backend_east, a.app_port)).await;
    let (mut east, mut west) = (east(&a), west(&a));
    let selector = json!({"meshService": {"matchLabels": {labels::DISPLAY_NAME: "backend"}}});
    let multi = json!({"selector": selector, "ports": [{"port": a.backend_inbound, "appProtocol": "http"}]});
    for zone in [&mut east, &mut west] {
        zone.allow_frontend();
        zone.put_policy(Kind::MeshMultiZoneService, "everywhere", multi.clone());
    }
    let backend = json!({"kind": "MeshMultiZoneService", "labels": {labels::DISPLAY_NAME: "everywhere"}, "port": a.backend_inbound});
    let outbound = json!([{"address": a.frontend, "port": a.frontend_outbound, "backendRef": backend}]);
    let inbound = json!([{"port": a.frontend_inbound, "servicePort": a.app_port, "serviceAddress": a.frontend, "protocol": "http"}]);
    east.put_dataplane(
        "frontend-1",
        "frontend",
        json!({"address": a.frontend, "inbound": inbound, "outbound": outbound}),
    );
    let (ads_east, ads_west, encoder) = (
        TestAdsServer::start().await,
        TestAdsServer::start().await,
        ProxyConfigEncoder::default(),
    );
    let serve = |ads: &TestAdsServer, zone: &mut ZoneFixture, proxies: [&str; 2]| {
        for proxy in proxies {
            ads.serve(&format!("default.{proxy}"), zone.snapshot(proxy, &encoder));
        }
    };
    serve(&ads_east, &mut east, ["frontend-1", "backend-1"]);
    serve(&ads_west, &mut west, ["backend-1", "zone-ingress"]);
    let mut envoys = vec![
        RunningEnvoy::start(&binary, "default.backend-1", &ads_east),
        RunningEnvoy::start(&binary, "default.backend-1", &ads_west),
        RunningEnvoy::start(&binary, "default.zone-ingress", &ads_west),
    ];
    // Start the caller's Envoy last. If a host does not answer its first request, Envoy ejects that host for ten seconds.
    for (ads, proxy) in [(&ads_east, "backend-1"), (&ads_west, "backend-1"), (&ads_west, "zone-ingress")] {
        assert_eq!(ads.settled(&format!("default.{proxy}")).await, Vec::<String>::new());
    }
    envoys.push(RunningEnvoy::start(&binary, "default.frontend-1", &ads_east));
    let address = format!("{}:{}", a.frontend, a.frontend_outbound);
    wait_answer("an answer", &address, "/", &[], |r| r.status == 200).await;
    let mut kept = EnvoyHttpConnection::new(TcpStream::connect(&address).await.unwrap());
    for _ in 0..20 {
        assert_eq!(instance(&kept.get("/", &[]).await.unwrap().body), "east", "its own zone goes first");
    }

    // The local backend is no longer ready, so the other zone's backend answers through its ingress.
    let gone: Value = json!({"address": a.backend_east, "inbound": [{"port": a.backend_inbound, "servicePort": a.app_port,
        "serviceAddress": a.backend_east, "name": "http", "protocol": "http", "state": "NotReady"}]});
    east.put_dataplane("backend-1", "backend", gone);
    serve(&ads_east, &mut east, ["frontend-1", "backend-1"]);
    wait_answer("the other zone answers", &address, "/", &[], |r| instance(&r.body) == "west").await;
    assert_eq!(*ads_east.refusals.lock(), Vec::<String>::new());
    assert_eq!(*ads_west.refusals.lock(), Vec::<String>::new());
    for envoy in envoys {
        assert_eq!(envoy.complaints().await, Vec::<String>::new());
    }
}

/// Both endpoints in the caller's zone are dead. Each round uses new endpoints, so Envoy has not ejected them yet.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_connection_fails_over_when_all_local_endpoints_are_dead() {
    let Some(binary) = binary() else { return };
    let a = free_addresses();
    shout(format!("{}:{}", a.backend_west, a.app_port)).await;
    let (mut east, mut west) = (east(&a), west(&a));
    let ports = json!([{"name": "sql", "port": a.backend_inbound, "targetPort": a.backend_inbound, "appProtocol": "tcp"}]);
    let selector = json!({"meshService": {"matchLabels": {labels::DISPLAY_NAME: "backend"}}});
    let multi = json!({"selector": selector, "ports": [{"port": a.backend_inbound, "appProtocol": "tcp"}]});
    for zone in [&mut east, &mut west] {
        zone.allow_frontend();
        zone.put_policy(Kind::MeshMultiZoneService, "everywhere", multi.clone());
        for of_zone in ["east", "west"] {
            zone.put_service("backend", of_zone, ports.clone(), &[spiffe_id(of_zone, "backend")], true);
        }
    }
    let backend = |address: &str| {
        json!({"address": address, "inbound": [{"port": a.backend_inbound, "servicePort": a.app_port, "serviceAddress": address,
            "name": "sql", "protocol": "tcp"}]})
    };
    west.put_dataplane("backend-1", "backend", backend(&a.backend_west));
    let everywhere = json!({"kind": "MeshMultiZoneService", "labels": {labels::DISPLAY_NAME: "everywhere"}, "port": a.backend_inbound});
    let outbound = json!([{"address": a.frontend, "port": a.frontend_outbound, "backendRef": everywhere}]);
    east.put_dataplane("frontend-1", "frontend", json!({"address": a.frontend, "outbound": outbound}));
    let (ads_east, ads_west, encoder) = (
        TestAdsServer::start().await,
        TestAdsServer::start().await,
        ProxyConfigEncoder::default(),
    );
    for proxy in ["backend-1", "zone-ingress"] {
        ads_west.serve(&format!("default.{proxy}"), west.snapshot(proxy, &encoder));
    }
    let envoys = [
        RunningEnvoy::start(&binary, "default.backend-1", &ads_west),
        RunningEnvoy::start(&binary, "default.zone-ingress", &ads_west),
        RunningEnvoy::start(&binary, "default.frontend-1", &ads_east),
    ];
    for proxy in ["backend-1", "zone-ingress"] {
        assert_eq!(ads_west.settled(&format!("default.{proxy}")).await, Vec::<String>::new());
    }
    let address = format!("{}:{}", a.frontend, a.frontend_outbound);
    let (mut lost, mut all) = (0, 0);
    for round in 0..10 {
        // Nothing listens at these addresses.
        for nth in 1..=2 {
            east.put_dataplane(
                &format!("backend-{nth}"),
                "backend",
                backend(&format!("127.0.9.{}", 2 * round + nth)),
            );
        }
        ads_east.serve("default.frontend-1", east.snapshot("frontend-1", &encoder));
        assert_eq!(ads_east.settled("default.frontend-1").await, Vec::<String>::new());
        let answers = join_all((0..10).map(|_| say(&address, "hello"))).await;
        lost += answers.iter().filter(|answer| *answer != "HELLO").count();
        all += answers.len();
    }
    assert_eq!(lost, 0, "of {all} connections");
    for envoy in envoys {
        assert_eq!(envoy.complaints().await, Vec::<String>::new());
    }
}
