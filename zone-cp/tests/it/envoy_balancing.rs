//! Measures least request beside round robin, with real Envoys. The instances wait instead of computing, so a busy machine matters little.
//! `docs/reference/benchmarks.md` has the figures. Needs Envoy.

use std::{sync::Arc, time::Duration};

use axum::{Router, http::StatusCode};
use futures::future::join_all;
use parking_lot::Mutex;
use serde_json::json;
use tokio::{
    net::{TcpListener, TcpStream},
    time::Instant,
};
use ursa_model::Kind;

use crate::{
    envoy::{EnvoyHttpConnection, binary},
    new_mesh::{EAST, NewMeshFixture, WEST},
};

const CALLERS: usize = 16;
const CALLS_OF_EACH: usize = 150;
/// How long an ordinary instance takes, in milliseconds.
const USUAL: u64 = 20;

/// The time that an instance takes, in milliseconds, and its status.
type Behaviour = Arc<Mutex<(u64, StatusCode)>>;

async fn application(address: &str, name: &'static str) -> Behaviour {
    let behaviour = Arc::new(Mutex::new((USUAL, StatusCode::OK)));
    let own = behaviour.clone();
    let router = Router::new().fallback(async move || {
        let (millis, status) = *own.lock();
        // This delay is the application's response time.
        tokio::time::sleep(Duration::from_millis(millis)).await;
        (status, name)
    });
    let listener = TcpListener::bind(address).await.unwrap();
    tokio::spawn(async { axum::serve(listener, router).await });
    behaviour
}

/// Prints the latencies, and the share of the calls that the instance `odd` answers.
async fn measure(title: &str, address: &str, odd: &str) {
    let caller = async |calls| {
        let (mut connection, mut results) = (EnvoyHttpConnection::new(TcpStream::connect(address).await.unwrap()), Vec::new());
        for _ in 0..calls {
            let began = Instant::now();
            let answer = connection.get("/", &[]).await.unwrap();
            assert!(answer.body.starts_with("backend-"), "{answer:?}");
            results.push((began.elapsed(), answer.body == odd));
        }
        results
    };
    // These calls open the connections.
    join_all([10; CALLERS].map(&caller)).await;
    let mut results = join_all([CALLS_OF_EACH; CALLERS].map(&caller)).await.concat();
    results.sort();
    let calls = results.len();
    let share = 100 * results.iter().filter(|(_, is_odd)| *is_odd).count() / calls;
    let mean = results.iter().map(|(took, _)| took.as_millis()).sum::<u128>() / calls as u128;
    let [p90, p99] = [90, 99].map(|percent| results[calls * percent / 100].0.as_millis());
    println!("{title}: it gets {share} % of the calls; mean {mean} ms, p90 {p90} ms, p99 {p99} ms");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a measurement of a minute"]
async fn measure_least_request_against_round_robin() {
    let Some(binary) = binary() else { return };
    let mut it = NewMeshFixture::start(&binary, &["http"]).await;
    let odd = application(&it.add_instance(EAST, "backend-1")[0], "backend-1").await;
    for name in ["backend-2", "backend-3", "backend-4"] {
        application(&it.add_instance(EAST, name)[0], name).await;
    }
    let distant = application(&it.add_instance(WEST, "backend-5")[0], "backend-5").await;
    distant.lock().0 = USUAL + 80;
    let (local, everywhere) = (it.add_outbounds(Some("east")), it.add_outbounds(None));
    for balancer in ["RoundRobin", "LeastRequest"] {
        let all_zones = json!({"kind": "MeshMultiZoneService", "labels": {"kuma.io/display-name": "everywhere"}});
        let to = json!([
            {"targetRef": {"kind": "Mesh"}, "default": {"loadBalancer": {"type": balancer}}},
            {"targetRef": all_zones, "default": {"localityAwareness": {"disabled": true}}},
        ]);
        it.zones[EAST]
            .0
            .put_policy(Kind::MeshLoadBalancingStrategy, "balancer", json!({"to": to}));
        it.push().await;
        *odd.lock() = (10 * USUAL, StatusCode::OK);
        measure(&format!("{balancer}, one slow instance among four"), &local[0], "backend-1").await;
        *odd.lock() = (0, StatusCode::INTERNAL_SERVER_ERROR);
        measure(&format!("{balancer}, one failing instance among four"), &local[0], "backend-1").await;
        *odd.lock() = (USUAL, StatusCode::OK);
        measure(&format!("{balancer}, one distant instance among five"), &everywhere[0], "backend-5").await;
    }
}
