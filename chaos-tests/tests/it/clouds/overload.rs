//! The reactions of real sidecars to sick instances and slow callers: that they act, and that they keep the other calls.
use std::net::Ipv4Addr;
use std::time::Duration;

use futures::future::join_all;
use nix::sys::signal::Signal;
use serde_json::json;
use ursa_harness::client::{HttpTarget, TestHttpClient};
use ursa_harness::clouds::TestMesh;
use ursa_harness::clouds::proxies::{PORTS, resource};
use ursa_test_kit::at_rest::admin_socket;
use ursa_test_kit::wait::{self, ConditionWaiter};
use ursa_test_kit::workloads::{CallSpec, HttpBodyProfile, ServerFault, WorkloadClient, WorkloadServer};

use super::calls::{calls, shares};

/// Starts a zone in which `shop` calls two backends. Returns its HTTP and gRPC callers, and the servers of each backend.
async fn zone(data: &tempfile::TempDir) -> Option<(TestMesh, Vec<WorkloadClient>, [Vec<WorkloadServer>; 2])> {
    let mut clouds = Box::pin(super::builder(data)?.start()).await.unwrap();
    let allow =
        json!({"rules": [{"default": {"allow": [{"spiffeID": {"type": "Prefix", "value": "spiffe://default.west.mesh.local/"}}]}}]});
    clouds
        .node(1)
        .unwrap()
        .put(resource("MeshTrafficPermission", "west", allow))
        .await
        .unwrap();
    clouds.proxy_environment = vec![("KUMA_DATAPLANE_RESOURCES_MAX_MEMORY_BYTES", (128 << 20).to_string())];
    let backends = [clouds.start_backend(1).await.unwrap(), clouds.start_backend(2).await.unwrap()];
    let backend = |port| json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend"}, "port": port});
    let outbound = PORTS.map(|(port, ..)| json!({"port": 20_000 + port, "backendRef": backend(port)}));
    let ip = Ipv4Addr::new(127, 0, 2, 1);
    clouds
        .start_sidecar("west", ("shop", "shop"), ip, json!({"outbound": outbound}))
        .await
        .unwrap();
    let mut callers = Vec::new();
    for (port, protocol, _) in &PORTS[..2] {
        let caller = clouds
            .west
            .run(WorkloadClient::start(*protocol, (Ipv4Addr::LOCALHOST, 20_000 + port).into()))
            .await;
        wait::until("both answer", async || {
            shares(&caller, calls(4)).await.keys().eq(["backend-1", "backend-2"])
        })
        .await;
        callers.push(caller);
    }
    Some((clouds, callers, backends))
}

async fn admin(clouds: &TestMesh, proxy: &str, path: &str) -> String {
    let api = TestHttpClient::new(HttpTarget::Unix(admin_socket(&clouds.paths.data.join(proxy))));
    api.get(path).await.unwrap().text().to_string()
}

/// Sums the statistics of an Envoy whose names contain `name`.
pub(super) async fn stat(clouds: &TestMesh, proxy: &str, name: &str) -> u64 {
    let text = admin(clouds, proxy, &format!("/stats?filter={name}")).await;
    text.lines().filter_map(|line| line.rsplit_once(": ")?.1.parse::<u64>().ok()).sum()
}

#[tokio::test]
async fn deploy_shifts_calls_while_the_zone_control_plane_is_down() {
    let data = tempfile::tempdir().unwrap();
    let Some((mut clouds, callers, [mut first, mut second])) = zone(&data).await else {
        return;
    };
    join_all(first.iter_mut().map(WorkloadServer::stop)).await;
    for caller in &callers {
        assert_eq!(shares(caller, calls(20)).await, [("backend-2".to_owned(), 20)].into());
    }
    // Only for the ports with calls: the sidecar may not have seen the TCP port listen.
    let is_reserve = |text: &String| {
        let mut called = PORTS[..2].iter();
        called.all(|(port, ..)| text.contains(&format!("127.0.1.1:{port}::priority::1")))
    };
    wait::for_state(
        "the stopped instance is a reserve",
        async || admin(&clouds, "shop", "/clusters").await,
        is_reserve,
    )
    .await;
    let traffic = async || clouds.ursactl(&["traffic"]).await.unwrap().1;
    wait::for_state("`traffic` shows the retries", traffic, |text| text.contains("RETRIES")).await;

    clouds.signal("west", Signal::SIGKILL).unwrap().wait().await.unwrap();
    join_all(first.iter_mut().map(WorkloadServer::start_again)).await;
    join_all(second.iter_mut().map(WorkloadServer::stop)).await;
    for caller in &callers {
        let posts = std::iter::repeat_n(CallSpec::post(HttpBodyProfile::bytes(100)), 20);
        assert_eq!(shares(caller, posts).await, [("backend-1".to_owned(), 20)].into());
    }
}

#[tokio::test]
async fn frozen_instance_is_ejected_but_one_with_invalid_responses_stays() {
    let data = tempfile::tempdir().unwrap();
    let Some((mut clouds, callers, [first, _second])) = zone(&data).await else {
        return;
    };
    clouds.signal("west", Signal::SIGKILL).unwrap().wait().await.unwrap();
    let _load = callers[0].call_steadily(CallSpec::default(), Duration::from_millis(50));
    first[0].fail(ServerFault::CutBody);
    let slow = CallSpec::default().download(HttpBodyProfile::chunks(4, 10, Duration::from_millis(100)));
    assert!(shares(&callers[0], std::iter::repeat_n(slow, 20)).await["failed"] > 2);
    first[0].recover();
    assert_eq!(stat(&clouds, "shop", "ejections_enforced_total").await, 0);

    clouds.signal_envoy("backend-1", Signal::SIGSTOP).unwrap();
    let ejection = ConditionWaiter::new("the frozen instance is ejected").deadline(Duration::from_secs(60));
    ejection
        .for_state(async || stat(&clouds, "shop", "ejections_active").await, |ejected| *ejected == 1)
        .await;
    assert_eq!(shares(&callers[0], calls(10)).await, [("backend-2".to_owned(), 10)].into());
    clouds.signal_envoy("backend-1", Signal::SIGCONT).unwrap();
}

#[tokio::test]
async fn stalled_downloads_are_reset_before_small_calls_fail() {
    let data = tempfile::tempdir().unwrap();
    let Some((clouds, callers, _backends)) = zone(&data).await else {
        return;
    };
    let download = CallSpec::default()
        .download(HttpBodyProfile::chunks(1000, 64 << 10, Duration::ZERO))
        .stalled();
    let period = Duration::from_millis(100);
    let _downloads = Vec::from_iter(callers.iter().map(|caller| caller.call_steadily(download.clone(), period)));
    let small = Vec::from_iter(callers.iter().map(|caller| caller.call_steadily(CallSpec::default(), period)));
    let resets = async || stat(&clouds, "shop", "reset_high_memory_stream.count").await;
    wait::for_state("the sidecar resets downloads", resets, |resets| *resets >= 60).await;
    let mut outcomes = join_all(small.into_iter().map(|calls| calls.stop())).await.concat();
    assert!(outcomes.len() >= 60);
    outcomes.retain(|outcome| !outcome.is_ok());
    assert_eq!(outcomes, []);
}
