//! Calls between zones through real Envoys, judged by what the callers saw.
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use nix::sys::signal::Signal;
use serde_json::json;
use ursa_harness::clouds::balancer::TcpLoadBalancer;
use ursa_harness::clouds::proxies::{BackendDestination, PORTS, resource};
use ursa_harness::clouds::{TestMesh, until};
use ursa_harness::mesh::topology::port;
use ursa_test_kit::wait;
use ursa_test_kit::workloads::{CallSpec, HttpBodyProfile, ObservedCall, ServerFault, WorkloadClient, WorkloadProtocol};

use super::{clouds, link};

pub(super) const DESTINATIONS: [BackendDestination; 2] = [BackendDestination::West, BackendDestination::AllZones];

/// Starts the control planes and the frontend.
pub(super) async fn mesh(data: &tempfile::TempDir) -> Option<TestMesh> {
    let mut clouds = clouds(data, 1)?;
    clouds.start_global(port::KDS).await.unwrap();
    clouds.start_zones().await.unwrap();
    Some(clouds)
}

/// Makes the calls concurrently, and returns how many of them each backend instance served. Failed calls are counted under the key
/// `failed`.
pub(super) async fn shares(caller: &WorkloadClient, calls: impl Iterator<Item = CallSpec>) -> BTreeMap<String, usize> {
    let mut shares = BTreeMap::new();
    for outcome in join_all(calls.map(|call| caller.call(call))).await {
        let instance = outcome.instance.clone().filter(|_| outcome.is_ok());
        *shares.entry(instance.unwrap_or_else(|| "failed".to_owned())).or_default() += 1;
    }
    shares
}

pub(super) fn calls(count: usize) -> impl Iterator<Item = CallSpec> {
    std::iter::repeat_n(CallSpec::default(), count)
}

/// Stores a policy for the backend of zone west.
async fn apply(clouds: &TestMesh, kind: &str, default: serde_json::Value) {
    let target = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend", "kuma.io/zone": "west"}});
    let policy = resource(kind, "backend", json!({"to": [{"targetRef": target, "default": default}]}));
    clouds.node(1).unwrap().put(policy).await.unwrap();
}

#[tokio::test]
async fn remote_instances_are_balanced_hashed_and_ejected_individually() {
    let data = tempfile::tempdir().unwrap();
    let Some(mut clouds) = mesh(&data).await else { return };
    clouds.start_ingress(1, port::INGRESS).await.unwrap();
    let mut backends = vec![clouds.start_backend(1).await.unwrap()];
    clouds.link_zones(link(20));
    // Create the callers, and make their first calls, before more backend instances are added.
    let mut callers = Vec::new();
    for to in DESTINATIONS {
        for (_, protocol, _) in PORTS {
            callers.push((to, protocol, clouds.caller(to, protocol).await.unwrap()));
        }
    }
    for number in [2, 3] {
        backends.push(clouds.start_backend(number).await.unwrap());
    }
    for (to, protocol, caller) in &callers {
        let is_even = |shares: &BTreeMap<String, usize>| shares.len() == 3 && shares.values().all(|calls| (9..=11).contains(calls));
        let what = format!("30 calls to {to:?} in {protocol:?} reach three instances evenly");
        wait::for_state(&what, async || shares(caller, calls(30)).await, is_even).await;
    }

    let http = &callers[0].2;
    let outliers = json!({"baseEjectionTime": "10m", "maxEjectionPercent": 50, "detectors": {"totalFailures": {"consecutive": 2}}});
    apply(&clouds, "MeshCircuitBreaker", json!({"outlierDetection": outliers})).await;
    let hash = json!({"loadBalancer": {"type": "RingHash"}, "hashPolicies": [{"type": "Header", "header": {"name": "x-user"}}]});
    apply(&clouds, "MeshLoadBalancingStrategy", hash).await;
    let of_user = |user: usize| CallSpec::default().header("x-user", &user.to_string());
    let one_user = async |user| shares(http, std::iter::repeat_n(of_user(user), 12)).await;
    wait::for_state(
        "a user stays with one instance",
        async || one_user(0).await,
        |shares| shares.len() == 1,
    )
    .await;
    let each = join_all((0..24).map(one_user)).await;
    assert!(each.iter().all(|shares| shares.len() == 1), "{each:?}");
    let reached = BTreeSet::from_iter(each.iter().flat_map(BTreeMap::keys).map(String::as_str));
    assert_eq!(reached, ["backend-1", "backend-2", "backend-3"].into());

    backends[1][0].fail(ServerFault::Status(500));
    let all_users = async || shares(http, (0..24).map(of_user)).await;
    let only_healthy = |shares: &BTreeMap<String, usize>| shares.keys().eq(["backend-1", "backend-3"]);
    wait::for_state("the sick instance is ejected", all_users, only_healthy).await;
    let before = backends[1][0].requests().len();
    assert!(only_healthy(&all_users().await));
    assert_eq!(backends[1][0].requests().len(), before, "no retry hides the sick instance");
}

#[tokio::test]
async fn calls_pass_at_280_ms_and_after_a_nat_has_forgotten_their_connections() {
    let data = tempfile::tempdir().unwrap();
    let Some(mut clouds) = mesh(&data).await else { return };
    clouds.link_zones(link(280));
    let nat = clouds.network.add_nat(&[&clouds.east], Duration::from_secs(350));
    clouds.start_ingress(1, port::INGRESS).await.unwrap();
    let _backend = clouds.start_backend(1).await.unwrap();
    let all = DESTINATIONS
        .iter()
        .flat_map(|to| PORTS.map(|(_, protocol, _)| clouds.caller(*to, protocol)));
    let callers: Vec<WorkloadClient> = join_all(all).await.into_iter().map(Result::unwrap).collect();
    let none_fails = async |caller| shares(caller, calls(8)).await == [("backend-1".to_owned(), 8)].into();
    assert_eq!(join_all(callers.iter().map(none_fails)).await, [true; 6]);

    nat.forget_connections();
    // Keep-alive pings must detect the connection that the NAT dropped. Otherwise every call would wait on it until the call times out.
    let recovers = async |caller: &WorkloadClient| {
        let call = async || caller.call(CallSpec::default()).await;
        wait::for_state("a call passes on a new connection", call, ObservedCall::is_ok).await;
    };
    join_all(callers.iter().map(recovers)).await;
}

#[tokio::test]
async fn ingress_behind_a_load_balancer_stops_without_a_lost_call() {
    let data = tempfile::tempdir().unwrap();
    let Some(mut clouds) = mesh(&data).await else { return };
    clouds.link_zones(link(20));
    let balancer = TcpLoadBalancer::start(&clouds.west, port::INGRESS, 11_001).await.unwrap();
    clouds.start_ingress(1, 11_001).await.unwrap();
    clouds.start_ingress(2, 11_002).await.unwrap();
    let _backend = clouds.start_backend(1).await.unwrap();
    // Use slow downloads, because a retry cannot hide a failure once the answer has begun.
    let slow = CallSpec::post(HttpBodyProfile::bytes(100)).download(HttpBodyProfile::chunks(4, 100, Duration::from_millis(100)));
    let mut load = Vec::new();
    for to in DESTINATIONS {
        for protocol in [WorkloadProtocol::Http1, WorkloadProtocol::Grpc] {
            let caller = clouds.caller(to, protocol).await.unwrap();
            load.push(caller.call_steadily(slow.clone(), Duration::from_millis(100)));
        }
    }

    let mut stopping = clouds.signal("ingress-1", Signal::SIGTERM).unwrap();
    // Simulate a slow load balancer. It keeps sending new connections to the old ingress, even after zone east has learned that this
    // ingress is draining.
    let east = clouds.zone("east").unwrap();
    let heard = until("zone east hears of the drain", async || {
        let addresses = east.get("/meshes/default/meshzoneaddresses").await?.to_string();
        anyhow::ensure!(addresses.contains("ursa.io/ingress-draining"), "{addresses}");
        Ok(())
    });
    heard.await.unwrap();
    let is_withdrawn = async || clouds.log("ingress-1").contains("draining: waiting for connections to end");
    wait::until("the ingress waits for its connections", is_withdrawn).await;
    balancer.send_to(11_002);
    wait::within("the ingress stops", stopping.wait()).await.unwrap();

    let outcomes = join_all(load.into_iter().map(|calls| calls.stop())).await.concat();
    let failed: Vec<&ObservedCall> = outcomes.iter().filter(|outcome| !outcome.is_ok()).collect();
    assert!(failed.is_empty() && outcomes.len() > 20, "of {}: {failed:?}", outcomes.len());
    let log = clouds.log("ingress-1");
    assert!(log.contains("drained: nobody is connected"), "{log}");
}
