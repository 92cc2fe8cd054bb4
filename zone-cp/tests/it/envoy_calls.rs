//! Tests which calls the zone counts. It counts calls that the Envoy of an unmodified kuma-dp reports, but only calls to services that are
//! in the proxy's configuration. Needs Envoy.

use std::net::SocketAddr;

use axum::{body::Body, http::Request};
use serde_json::json;
use tokio::net::TcpStream;
use tower::ServiceExt;
use ursa_model::Kind;
use ursa_questions::question::DiagnosticQueryHandler;
use ursa_test_kit::wait;
use ursa_traffic::{TrafficQuery, ledger::EdgeTraffic};

use crate::{
    common::{MESH, put},
    envoy::binary,
    life_support::{APPLICATION, INBOUND, RestartableZone, application, ask, until_answered_by},
};

async fn flows(life: &RestartableZone) -> Vec<EdgeTraffic> {
    let query = TrafficQuery {
        window: 120,
        ..TrafficQuery::default()
    };
    let answers = life.plane.as_ref().unwrap().inspection.traffic(query).await;
    answers.into_iter().flat_map(|window| window.unwrap().flows).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_of_a_kuma_sidecar_are_counted() {
    let Some(envoy) = binary() else { return };
    let life = RestartableZone::start(envoy, "24h").await;
    let at = |host, port| SocketAddr::new(life.ip(host).parse().unwrap(), port);
    let _backend = life.workload("backend-1", "backend", 10, None).await;
    // This proxy has no application, so each call fails.
    let _broken = life.proxy("broken-1", "broken", 11, None).await;
    application("db", at(12, APPLICATION)).await;
    let inbound = json!({"port": INBOUND, "servicePort": APPLICATION, "serviceAddress": life.ip(12), "name": "tcp", "protocol": "tcp"});
    let _db = life.run("db", json!({"address": life.ip(12), "inbound": [inbound]}), &[]).await;
    let mut dataplane = life.dataplane("old-1", "old", 20, None);
    let outbound = |(port, to): (u16, &str)| json!({"address": life.ip(20), "port": port, "backendRef": {"kind": "MeshService", "labels": {"kuma.io/display-name": to}, "port": INBOUND}});
    dataplane["networking"]["outbound"] = [(9001, "backend"), (9002, "broken"), (9003, "db")].map(outbound).into();
    let _stock = life.stock_of("old-1", "old", dataplane).await;
    until_answered_by(at(20, 9001), "backend-1").await;
    // Envoy omits a new cluster from its first load report, so keep calling until the calls are counted.
    wait::until("a call to each service is counted", async || {
        for port in [9001, 9002, 9003] {
            let _answer = ask(at(20, port)).await;
        }
        flows(&life).await.len() == 3
    })
    .await;
    let _open = TcpStream::connect(at(20, 9003)).await.unwrap();
    wait::until("the open connection is counted", async || flows(&life).await[2].open == 1).await;
    let [backend, broken, db] = flows(&life).await.try_into().unwrap();
    assert_eq!(
        (backend.edge.from.workload.as_str(), backend.edge.to.to_string()),
        ("old", "backend:http in west".to_owned())
    );
    assert_eq!(
        Vec::from_iter(backend.identities),
        ["spiffe://default.west.mesh.local/workload/old"]
    );
    assert!(backend.counts.requests > 0 && backend.counts.failed() == 0, "{:?}", backend.counts);
    assert!(
        broken.counts.requests > 0 && broken.counts.failed() == broken.counts.requests,
        "{:?}",
        broken.counts
    );
    assert!(db.counts.connections > 0 && db.counts.requests == 0, "{:?}", db.counts);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxy_reports_only_its_own_calls_to_services_that_it_was_given() {
    let Some(envoy) = binary() else { return };
    let life = RestartableZone::start(envoy, "24h").await;
    let _backend = life.workload("backend-1", "backend", 10, None).await;
    let _web = life.workload("web-1", "web", 11, Some((9001, "backend"))).await;
    until_answered_by(SocketAddr::new(life.ip(11).parse().unwrap(), 9001), "backend-1").await;
    let silent = json!({"networking": {"address": life.ip(12)}});
    life.store.put(vec![put(
        Kind::Dataplane,
        MESH,
        "silent-1",
        &[("kuma.io/workload", "silent")],
        silent,
    )]);
    let report = async |name: &str, token: String| {
        let clusters =
            ["backend", "web", "nowhere"].map(|to| json!({"name": format!("kri_msvc_default_west__{to}_http"), "counts": {"requests": 5}}));
        let report = json!({"mesh": MESH, "name": name, "dataplaneToken": token, "instance": "a", "number": 1, "clusters": clusters});
        let request = Request::post("/traffic").body(Body::from(report.to_string())).unwrap();
        life.plane
            .as_ref()
            .unwrap()
            .reports
            .clone()
            .oneshot(request)
            .await
            .unwrap()
            .status()
    };
    assert_eq!(report("web-1", life.token("backend-1", "backend")).await, 401);
    assert_eq!(
        report("silent-1", life.token("silent-1", "silent")).await,
        503,
        "it has no configuration"
    );
    assert_eq!(report("web-1", life.token("web-1", "web")).await, 200);
    let counted: Vec<_> = flows(&life)
        .await
        .into_iter()
        .map(|flow| (flow.edge.to.name, flow.counts.requests))
        .collect();
    assert_eq!(counted, [("backend".to_owned(), 5)]);
}
