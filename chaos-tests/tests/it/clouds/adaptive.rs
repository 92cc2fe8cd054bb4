//! Tests adaptive round robin with real sidecars: that it avoids a bad instance and says so, and that it leaves the rest alone.
use std::collections::{BTreeMap, VecDeque};
use std::net::Ipv4Addr;
use std::time::Duration;

use futures::future::join_all;
use serde_json::json;
use tokio::time::Instant;
use ursa_harness::builder::{MeshComponent, port};
use ursa_harness::client::{HttpTarget, TestHttpClient, TimedResponse};
use ursa_harness::clouds::proxies::{BackendDestination, resource};
use ursa_harness::clouds::{TestMesh, until};
use ursa_test_kit::wait;
use ursa_test_kit::workloads::{CallSpec, Code, ObservedCall, ServerFault, WorkloadClient, WorkloadProtocol, WorkloadServer};

/// Starts a new mesh with one instance of the backend in each of `zones`. The frontend is in zone east.
async fn mesh(data: &tempfile::TempDir, zones: &[&str]) -> Option<(TestMesh, Vec<Vec<WorkloadServer>>)> {
    let mut mesh = super::clouds(data, 1)?;
    mesh.start_global(port::KDS).await.unwrap();
    start_zones(&mut mesh).await;
    mesh.start_ingress(1, port::INGRESS).await.unwrap();
    let backends = start_backends(&mut mesh, zones).await;
    Some((mesh, backends))
}

/// Spreads the backend's calls over all zones, and starts the zones and the frontend.
async fn start_zones(mesh: &mut TestMesh) {
    let everywhere = json!({"kind": "MeshMultiZoneService", "labels": {"kuma.io/display-name": "backend"}});
    let to = json!([{"targetRef": everywhere, "default": {"localityAwareness": {"disabled": true}}}]);
    let policy = resource("MeshLoadBalancingStrategy", "all-zones", json!({"to": to}));
    mesh.node(1).unwrap().put(policy).await.unwrap();
    mesh.start_zones().await.unwrap();
}

async fn start_backends(mesh: &mut TestMesh, zones: &[&str]) -> Vec<Vec<WorkloadServer>> {
    let mut backends = Vec::new();
    for (number, zone) in (1..).zip(zones) {
        backends.push(mesh.start_backend_in(zone, number).await.unwrap());
    }
    backends
}

/// Makes 120 calls in about half a second.
async fn calls(caller: &WorkloadClient) -> Vec<ObservedCall> {
    let in_turn = async |_| {
        let mut all = Vec::new();
        for _ in 0..30 {
            all.push(caller.call(CallSpec::default()).await);
        }
        all
    };
    join_all((0..4).map(in_turn)).await.concat()
}

/// Returns how many of 120 calls each instance has answered.
async fn shares(caller: &WorkloadClient) -> BTreeMap<String, usize> {
    let mut shares = BTreeMap::new();
    for call in calls(caller).await {
        *shares.entry(call.instance.unwrap_or_default()).or_default() += 1;
    }
    shares
}

async fn wait_for_share(caller: &WorkloadClient, instance: &str, range: std::ops::RangeInclusive<usize>) {
    let fits = |shares: &BTreeMap<String, usize>| range.contains(shares.get(instance).unwrap_or(&0));
    wait::for_state(
        &format!("{instance} gets {range:?} of 120 calls"),
        async || shares(caller).await,
        fits,
    )
    .await;
}

async fn caller(mesh: &TestMesh, to: BackendDestination, protocol: WorkloadProtocol) -> WorkloadClient {
    mesh.caller(to, protocol).await.unwrap().reuse_connections().without_record()
}

/// Makes one HTTP call, and returns the response with its headers.
async fn get(mesh: &TestMesh, to: BackendDestination) -> TimedResponse {
    let frontend = TestHttpClient::new(HttpTarget::Tcp((Ipv4Addr::LOCALHOST, to as u16 + 80).into()));
    let get = async || {
        let frontend = frontend.clone();
        anyhow::Ok(mesh.east.run(async move { frontend.get("/").await }).await?)
    };
    until("the frontend's sidecar answers", get).await.unwrap()
}

fn work(backends: &[Vec<WorkloadServer>]) {
    let servers = backends.iter().flatten();
    servers.for_each(|server| server.limit_workers(100, Duration::from_millis(10)));
}

#[tokio::test]
async fn adaptive_round_robin_avoids_and_reports_a_failing_instance_of_another_zone_until_it_recovers() {
    let data = tempfile::tempdir().unwrap();
    let Some((mesh, backends)) = mesh(&data, &["west"; 3]).await else {
        return;
    };
    work(&backends);
    let caller = caller(&mesh, BackendDestination::West, WorkloadProtocol::Grpc).await;
    wait_for_share(&caller, "backend-1", 35..=45).await;
    backends[0][1].fail(ServerFault::GrpcStatusInTrailers(Code::Internal));
    wait_for_share(&caller, "backend-1", 0..=3).await;

    let steady = caller.call_steadily(CallSpec::default(), Duration::from_millis(20));
    for command in [&["traffic"][..], &["why", "frontend", "west/backend:81"]] {
        let says_why = |text: &String| text.contains("backend-1 has failed more often than the others");
        wait::for_state(
            "ursactl names the instance",
            async || mesh.ursactl(command).await.unwrap().1,
            says_why,
        )
        .await;
    }
    steady.stop().await;

    backends[0][1].recover();
    wait_for_share(&caller, "backend-1", 15..=45).await;
}

#[tokio::test]
async fn adaptive_round_robin_avoids_a_slow_instance_but_keeps_the_share_of_a_slow_zone() {
    let data = tempfile::tempdir().unwrap();
    let Some((mesh, backends)) = mesh(&data, &["east", "east", "east", "west"]).await else {
        return;
    };
    work(&backends);
    let caller = caller(&mesh, BackendDestination::AllZones, WorkloadProtocol::Http1).await;
    wait_for_share(&caller, "backend-4", 27..=33).await;
    for slow in [0, 3] {
        backends[slow][0].fail(ServerFault::Delay(Duration::from_millis(100)));
    }
    wait_for_share(&caller, "backend-1", 0..=5).await;
    assert!((27..=33).contains(&shares(&caller).await["backend-4"]));

    let response = get(&mesh, BackendDestination::AllZones).await;
    assert!(response.status.is_success() && !response.headers.contains_key("endpoint-load-metrics"));

    super::use_round_robin(&mesh).await;
    wait_for_share(&caller, "backend-1", 27..=33).await;
}

#[tokio::test]
async fn instance_that_stalls_does_not_take_the_calls_of_one_that_answers() {
    let data = tempfile::tempdir().unwrap();
    let Some((mesh, backends)) = mesh(&data, &["east"; 2]).await else {
        return;
    };
    let caller = caller(&mesh, BackendDestination::AllZones, WorkloadProtocol::Http1).await;
    wait_for_share(&caller, "backend-1", 55..=65).await;
    // The last responses of the stalled instance stay much faster than the new ones of the other.
    backends[0][0].fail_below("/slow", ServerFault::Hang);
    backends[1][0].fail_below("/slow", ServerFault::Delay(Duration::from_millis(200)));
    let counts = || [0, 1].map(|index| backends[index][0].requests().len());
    let wait_for_calls = async |more: usize| {
        let goal = counts().iter().sum::<usize>() + more;
        wait::until("the calls have arrived", async || counts().iter().sum::<usize>() >= goal).await;
    };
    let slow = CallSpec::default().path("/slow").deadline(Duration::from_secs(1));
    let steady = caller.call_steadily(slow, Duration::from_millis(25));
    wait_for_calls(200).await;
    // Envoy gives an instance its own weight only after a response.
    let answers = async || caller.call(CallSpec::default()).await.instance.as_deref() == Some("backend-1");
    wait::until("the stalled instance answers once", answers).await;
    let before = counts();
    wait_for_calls(300).await;
    let requests = |index: usize| counts()[index] - before[index];
    steady.stop().await;
    assert!(requests(1) * 10 >= requests(0) * 8, "{} against {}", requests(1), requests(0));
}

#[tokio::test]
async fn application_cannot_forge_its_weight() {
    let data = tempfile::tempdir().unwrap();
    let Some((mut mesh, _)) = mesh(&data, &[]).await else { return };
    // Each report is an `OrcaLoadReport` with a utilization of 1, and a million calls in a second or one.
    for (number, rate, binary) in [(1, 1_000_000, "CQAAAAAAAPA/MQAAAACAhC5B"), (2, 1, "CQAAAAAAAPA/MQAAAAAAAPA/")] {
        let text = format!("TEXT cpu_utilization=1,rps_fractional={rate}");
        let reports = [("endpoint-load-metrics", text), ("endpoint-load-metrics-bin", binary.to_owned())];
        let application = axum::Router::new().fallback(async move || (reports, number.to_string()));
        let start = async move {
            let listener = tokio::net::TcpListener::bind((Ipv4Addr::new(127, 0, 1, number), 9080))
                .await
                .unwrap();
            drop(tokio::spawn(async { axum::serve(listener, application).await }));
        };
        mesh.west.run(start).await;
        mesh.start_backend_sidecar("west", number).await.unwrap();
    }
    let call = async || get(&mesh, BackendDestination::West).await;
    for body in ["1", "2"] {
        wait::until("each instance answers", async || call().await.body == body).await;
    }
    // Envoy applies load reports once a second, so the calls must go on for longer.
    let (began, mut last) = (Instant::now(), VecDeque::new());
    while began.elapsed() < Duration::from_secs(3) || last.len() < 40 {
        let response = call().await;
        assert!(response.headers.keys().all(|name| !name.as_str().starts_with("endpoint-load")));
        last.push_front(response.body);
        last.truncate(40);
    }
    assert!(last.iter().filter(|body| *body == "2").count() >= 4, "{last:?}");
}

/// `OLDER_PROGRAMS` names the folder of an older version, which the proxies of the hidden zone then run.
#[tokio::test]
async fn nightly_adaptive_round_robin_works_through_a_relay_and_during_a_drain() {
    let data = tempfile::tempdir().unwrap();
    let Some(mut builder) = super::builder(&data) else { return };
    if let Some(older) = std::env::var_os("OLDER_PROGRAMS") {
        builder = builder.older(MeshComponent::proxies("west"), older);
    }
    let mut mesh = builder.hidden_zone("west", "hub").start().await.unwrap();
    start_zones(&mut mesh).await;
    mesh.start_ingress_in("hub", 1, &[]).await.unwrap();
    mesh.start_ingress_in("west", 2, &[]).await.unwrap();
    let backends = start_backends(&mut mesh, &["west", "west", "west", "east"]).await;
    work(&backends);
    let caller = caller(&mesh, BackendDestination::AllZones, WorkloadProtocol::Http1).await;
    let is_even = |shares: &BTreeMap<String, usize>| shares.len() == 4 && shares.values().all(|calls| (27..=33).contains(calls));
    wait::for_state("all instances take turns", async || shares(&caller).await, is_even).await;

    backends[0][0].fail(ServerFault::Status(500));
    let is_avoided = |shares: &BTreeMap<String, usize>, others: &[&str]| {
        let answered: usize = others.iter().filter_map(|name| shares.get(*name)).sum();
        answered >= 117
    };
    let healthy = ["backend-2", "backend-3", "backend-4"];
    wait::for_state(
        "backend-1 is avoided",
        async || shares(&caller).await,
        |shares| is_avoided(shares, &healthy),
    )
    .await;

    let drain = async |command| mesh.ursactl(&["zone", command, "east", "--now", "--force"]).await.unwrap();
    assert!(drain("drain").await.0);
    let is_drained = |shares: &BTreeMap<String, usize>| !shares.contains_key("backend-4") && is_avoided(shares, &healthy);
    wait::for_state(
        "only the healthy instances of west answer",
        async || shares(&caller).await,
        is_drained,
    )
    .await;
    assert!(drain("undrain").await.0);
    wait_for_share(&caller, "backend-4", 27..=33).await;
}
