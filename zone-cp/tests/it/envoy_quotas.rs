//! Tests rate limits that are shared by all zones, with real Envoys. Covers normal operation, an unreachable global control plane, and an
//! unreachable zone control plane. Needs Envoy.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use envoy_types::pb::envoy::{
    extensions::common::ratelimit::v3::{RateLimitDescriptor, rate_limit_descriptor::Entry},
    service::ratelimit::v3::{RateLimitRequest, rate_limit_response::Code, rate_limit_service_server::RateLimitService},
};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::json;
use time::OffsetDateTime;
use tokio::{net::TcpListener, time::Instant};
use tonic::Status;
use ursa_model::{Kind, Timestamp, kind::secret::Secret, labels};
use ursa_pki::token::{self, DataplaneClaims, SigningKey};
use ursa_proto::peer::{QuotaAnswer, QuotaRequest};
use ursa_sync::quotas::{QuotaGrantor, QuotaLedger};
use ursa_test_kit::wait;
use ursa_zone_cp::{dp::ads::DataplaneRegistrar, quotas::RateLimiter};
use ursa_zone_xds::message;
use ursa_zone_xds::quotas::{KEY, RATE_LIMIT_TIMEOUT};

use crate::{
    common::{MESH, MemoryStore, put},
    envoy::binary,
    life_support::{RestartableZone, http::PlainHttpConnection, until_answered_by},
};

const OUTBOUND: u16 = 20001;

/// A mock of the global control plane's leader, which also grants quota to another zone.
#[derive(Clone, Default)]
struct Global {
    ledger: Arc<Mutex<QuotaLedger>>,
    is_away: Arc<AtomicBool>,
    /// The last quota request from the zone under test, and the total quota that was granted to that zone.
    asked: Arc<Mutex<(Option<QuotaRequest>, usize)>>,
}

impl Global {
    fn answer(&self, zone: &str, request: QuotaRequest) -> Result<QuotaAnswer, Status> {
        let request = QuotaRequest {
            zone: zone.into(),
            ..request
        };
        self.ledger.lock().take(Timestamp::now().0, &request)
    }
}

impl QuotaGrantor for Global {
    fn take(&self, request: QuotaRequest) -> BoxFuture<'static, Result<QuotaAnswer, Status>> {
        let answer = if self.is_away.load(Ordering::Relaxed) {
            Err(Status::unavailable("away"))
        } else {
            let answer = self.answer("west", request.clone());
            let granted = answer.iter().flat_map(|answer| &answer.grants).map(|grant| grant.granted as usize);
            let mut asked = self.asked.lock();
            *asked = (Some(request), asked.1 + granted.sum::<usize>());
            answer
        };
        Box::pin(async move { answer })
    }
}

/// Stores a MeshGlobalRateLimit that allows `requests` requests to the workload in 31 days.
fn limit(life: &RestartableZone, name: &str, workload: &str, requests: u32) {
    let headers = json!({"set": [{"name": "x-limited", "value": "100 % yes"}]});
    let http = json!({"requestRate": {"num": requests, "interval": "744h"}, "onRateLimit": {"headers": headers}});
    let spec = json!({"targetRef": {"kind": "Dataplane", "labels": {labels::WORKLOAD: workload}}, "rules": [{"default": {"http": http}}]});
    life.store.put(vec![put(Kind::MeshGlobalRateLimit, MESH, name, &[], spec)]);
}

/// Sends `requests` requests one after the other, and returns their statuses.
async fn statuses(call: SocketAddr, requests: u32) -> Vec<u16> {
    let mut connection = PlainHttpConnection::open(call).await.unwrap();
    let mut statuses = Vec::new();
    for _ in 0..requests {
        statuses.push(connection.get().await.unwrap().status);
    }
    statuses
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limit_counts_for_all_zones_and_holds_without_the_global() {
    let Some(binary) = binary() else { return };
    let global = Global::default();
    let mut life = RestartableZone::start_with_quotas(binary, Arc::new(global.clone())).await;
    // One proxy runs like Ursa's sidecar, and one like a stock kuma-dp.
    let _backend = life.workload("backend-1", "backend", 20, None).await;
    let _stock = life.stock("old-1", "old", 30).await;
    let _frontend = life.workload("frontend-1", "frontend", 10, Some((OUTBOUND, "backend"))).await;
    let _caller = life.workload("caller-1", "caller", 40, Some((OUTBOUND, "old"))).await;
    let at = |host: u8| SocketAddr::new(life.ip(host).parse().unwrap(), OUTBOUND);
    let (call, call_old) = (at(10), at(40));
    until_answered_by(call, "backend-1").await;
    until_answered_by(call_old, "old-1").await;

    // The routes with the rate limit reach Envoy a moment after the policy is stored. Only then does Envoy ask the control plane for quota,
    // so repeat the request.
    limit(&life, "all", "backend", 10);
    wait::until("the limit holds", async || {
        statuses(call, 1).await;
        global.asked.lock().0.is_some()
    })
    .await;
    let (asked, before) = global.asked.lock().clone();
    // Another zone takes four requests of the remaining quota.
    let mut of_east = asked.unwrap();
    of_east.asks.truncate(1);
    (of_east.asks[0].want, of_east.asks[0].window) = (4, 0);
    let taken = global.answer("east", of_east).unwrap();
    assert_eq!(taken.grants[0].granted, 4);
    // The other zone holds an unused reservation for one second, so the test retries until the rest of the quota has been used.
    let mut passed = before;
    wait::until("what is left has passed", async || {
        passed += statuses(call, 1).await.iter().filter(|status| **status == 200).count();
        passed == 6
    })
    .await;
    assert_eq!(statuses(call, 5).await, [429; 5], "ten in all zones");

    // Make the global control plane unreachable. If the zone has never requested quota for a limit, it may then use the whole limit by
    // itself.
    global.is_away.store(true, Ordering::Relaxed);
    limit(&life, "old", "old", 5);
    let mut answers = Vec::new();
    wait::until("the limit holds without the global", async || {
        answers.extend(statuses(call_old, 1).await);
        answers.last() == Some(&429)
    })
    .await;
    assert!(answers.iter().filter(|status| **status == 200).count() >= 5, "{answers:?}");
    assert_eq!(statuses(call, 1).await, [429], "what was used up stays so");

    // Without the zone's control plane nothing is counted, and requests pass.
    life.stop_plane().await;
    assert_eq!(statuses(call, 3).await, [200; 3]);
    assert_eq!(statuses(call_old, 3).await, [200; 3]);

    // A hung control plane accepts connections and never responds. The first requests detect the hang, and later requests do not wait for
    // the control plane.
    let _hangs = TcpListener::bind(life.address).await.unwrap();
    let is_slow = async || {
        let began = Instant::now();
        assert_eq!(statuses(call, 1).await, [200]);
        began.elapsed() > RATE_LIMIT_TIMEOUT.mul_f64(0.4)
    };
    wait::until("a request waits for it", async || is_slow().await).await;
    let mut slow = 0;
    for _ in 0..40 {
        slow += u32::from(is_slow().await);
    }
    assert!(slow <= 5, "{slow} of 40 wait, too");
}

#[tokio::test]
async fn only_proxies_of_the_mesh_are_counted() {
    let key = SigningKey::generate().unwrap();
    let store = MemoryStore::new();
    let secret = serde_json::to_value(Secret::of(key.private_pem().as_bytes())).unwrap();
    store.put(vec![
        put(Kind::Mesh, "", MESH, &[], json!({})),
        put(Kind::Secret, MESH, "dataplane-token-signing-key-default-1", &[], secret),
    ]);
    let registrar = DataplaneRegistrar::new("west".parse().unwrap(), store.subscribe(), Arc::new(store.clone()));
    let limiter = RateLimiter::new(registrar, None);
    let claims = DataplaneClaims {
        mesh: MESH.into(),
        ..DataplaneClaims::default()
    };
    let issued = token::issue(&key, "1", &claims, Duration::from_secs(60), OffsetDateTime::now_utc()).unwrap();
    let ask = async |mesh: &str, token: Option<&str>, quota: &str| {
        let entry = message!(Entry {
            key: KEY.into(),
            value: quota.into(),
        });
        let mut request = tonic::Request::new(message!(RateLimitRequest {
            domain: mesh.into(),
            descriptors: vec![message!(RateLimitDescriptor { entries: vec![entry] })],
            hits_addend: 0,
        }));
        if let Some(token) = token {
            request.metadata_mut().insert("authorization", token.parse().unwrap());
        }
        let answer = limiter.should_rate_limit(request).await;
        answer
            .map(|answer| answer.into_inner().overall_code())
            .map_err(|status| status.code())
    };
    let (own, one) = (
        issued.token.as_str(),
        r#"{"policy": "p", "rule": 0, "requests": 1, "window_ms": 60000}"#,
    );
    for (mesh, token) in [(MESH, None), (MESH, Some("a.b.c")), ("other", Some(own))] {
        assert_eq!(ask(mesh, token, one).await, Err(tonic::Code::Unauthenticated));
    }
    assert_eq!(ask(MESH, Some(own), "what?").await, Err(tonic::Code::InvalidArgument));
    assert_eq!(ask(MESH, Some(own), one).await, Ok(Code::Ok), "nobody has used it up");
    assert_eq!(ask(MESH, Some(own), one).await, Ok(Code::OverLimit));
}
