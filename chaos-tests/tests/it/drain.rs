//! `ursactl zone drain` with real control planes and Envoys. `shop` in zone east calls `web`, which runs in both zones, and `ledger`, which runs only
//! in east. Also tests which calls the gates of a rollout judge while a zone is drained.
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use http::Method;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use ursa_harness::client::{HttpTarget, TestHttpClient};
use ursa_harness::clouds::proxies::{PORTS, identity, resource};
use ursa_harness::clouds::{TestMesh, node_name, until};
use ursa_harness::mesh::topology::port;
use ursa_harness::rollout::ROLLOUTS;
use ursa_test_kit::wait::{self, ConditionWaiter};
use ursa_test_kit::workloads::{CallSpec, HttpBodyProfile, ObservedCall, PeriodicCallsHandle, ServerFault, WorkloadClient, WorkloadServer};

/// Options that make each step of a zone drain as short as possible. `--ignore slow` turns off the latency check, so that a busy machine
/// cannot affect the result.
const QUICKLY: [&str; 4] = ["--bake", "5s", "--ignore", "slow"];
/// The address of the gateway in each zone.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(127, 0, 4, 1);

struct Mesh {
    /// The callers of `web`, one for each protocol.
    web: Vec<WorkloadClient>,
    ledger: WorkloadClient,
    /// The caller of the TCP port of `ledger`, which keeps its connections.
    pool: WorkloadClient,
    /// The applications of `web` in zone west.
    in_west: Vec<WorkloadServer>,
    _in_east: [Vec<WorkloadServer>; 2],
    _calls: Vec<PeriodicCallsHandle>,
    clouds: TestMesh,
    _data: tempfile::TempDir,
}

/// Starts the only instance of a service in a zone. It answers with the name of the zone.
async fn start_instance(clouds: &mut TestMesh, zone: &str, service: &str, number: u8) -> Vec<WorkloadServer> {
    let (ip, mut servers) = (Ipv4Addr::new(127, 0, 1, number), Vec::new());
    for (port, protocol, _) in PORTS {
        let server = WorkloadServer::start(zone.to_owned(), protocol, (ip, 9000 + port).into());
        servers.push(clouds.host(zone).run(server).await);
    }
    let inbound = PORTS.map(|(port, _, name)| json!({"port": port, "servicePort": 9000 + port, "name": name, "protocol": name}));
    let names = (&*format!("{service}-{zone}"), service);
    clouds.start_sidecar(zone, names, ip, json!({"inbound": inbound})).await.unwrap();
    servers
}

async fn was_denied_and_is_back(caller: &WorkloadClient) {
    assert!(!caller.outcomes().iter().all(ObservedCall::is_ok));
    let is_back = async || caller.outcomes().iter().rev().take(10).all(ObservedCall::is_ok);
    wait::until("the calls work again", is_back).await;
}

impl Mesh {
    /// Starts the control planes, proxies and applications, and callers that send calls at a constant rate. Skips the test if a program is
    /// missing.
    async fn start(nodes: usize) -> Option<Self> {
        let data = tempfile::tempdir().unwrap();
        let mut clouds = crate::clouds::clouds(&data, nodes)?;
        clouds.start_global(port::KDS).await.unwrap();
        let allow = json!([{"spiffeID": {"type": "Prefix", "value": "spiffe://default"}}]);
        let permission = resource("MeshTrafficPermission", "all", json!({"rules": [{"default": {"allow": allow}}]}));
        for resource in [identity(), permission] {
            clouds.node(1).unwrap().put(resource).await.unwrap();
        }
        for zone in ["east", "west"] {
            clouds.start_zone(zone, port::KDS, &[]).await.unwrap();
        }
        clouds.start_ingress(1, port::INGRESS).await.unwrap();
        clouds.link_zones(crate::clouds::link(20));
        let of_ledger = start_instance(&mut clouds, "east", "ledger", 1).await;
        clouds.sidecar_labels = vec![("ursa.io/multi-zone", "true")];
        let in_east = start_instance(&mut clouds, "east", "web", 2).await;
        let in_west = start_instance(&mut clouds, "west", "web", 3).await;
        clouds.sidecar_labels.clear();
        let east = clouds.zone("east").unwrap();
        let joined = async || east.get("/meshes/default/meshmultizoneservices").await.unwrap();
        let has_both = |list: &Value| list["items"][0]["status"]["meshServices"][1].is_object();
        wait::for_state("both services have joined", joined, has_both).await;

        let called = PORTS.map(|(port, protocol, _)| ("web", port, protocol));
        let (mut outbound, mut callers) = (Vec::new(), Vec::new());
        let of_east = [PORTS[0], PORTS[2]].map(|(port, protocol, _)| ("ledger", port, protocol));
        for (own, (service, port, protocol)) in (20_000..).zip(called.into_iter().chain(of_east)) {
            let labels = json!({"kuma.io/display-name": service, "kuma.io/zone": "east"});
            outbound.push(json!({"port": own, "backendRef": {"kind": "MeshService", "labels": labels, "port": port}}));
            callers.push((protocol, SocketAddr::from((Ipv4Addr::LOCALHOST, own))));
        }
        let shop = clouds.start_sidecar("east", ("shop", "shop"), Ipv4Addr::new(127, 0, 2, 1), json!({"outbound": outbound}));
        shop.await.unwrap();
        let mut web = Vec::new();
        for (protocol, address) in callers {
            let first = clouds.east.run(WorkloadClient::start(protocol, address)).await;
            wait::until("a first call succeeds", async || first.call(CallSpec::default()).await.is_ok()).await;
            web.push(clouds.east.run(WorkloadClient::start(protocol, address)).await);
        }
        let pool = web.pop().unwrap().reuse_connections();
        // A POST is not retried once it was delivered, so the caller sees its failure.
        let call = |index| {
            if index == 0 {
                CallSpec::post(HttpBodyProfile::bytes(10))
            } else {
                CallSpec::default()
            }
        };
        let calls = (0..)
            .zip(web.iter().chain([&pool]))
            .map(|(index, caller)| caller.call_steadily(call(index), Duration::from_millis(50)));
        let mesh = Self {
            _calls: calls.collect(),
            ledger: web.pop().unwrap(),
            web,
            pool,
            in_west,
            _in_east: [in_east, of_ledger],
            clouds,
            _data: data,
        };
        let traffic = async || mesh.clouds.node(1).unwrap().get("/traffic").await.unwrap()["total"]["calls"].as_u64();
        wait::for_state("the gates have calls to compare with", traffic, |calls| *calls > Some(300)).await;
        Some(mesh)
    }

    /// Waits until the newest 30 calls of each protocol were answered by exactly these zones.
    async fn is_served_by(&self, zones: &[&str]) {
        for caller in &self.web {
            let newest = async || BTreeSet::from_iter(caller.outcomes().into_iter().rev().take(30).filter_map(|call| call.instance));
            wait::for_state(&format!("{zones:?} answer"), newest, |found| found.iter().eq(zones)).await;
        }
    }

    fn assert_no_call_failed(&self) {
        for caller in self.web.iter().chain([&self.ledger, &self.pool]) {
            let failed = Vec::from_iter(caller.outcomes().into_iter().filter(|call| !call.is_ok()));
            assert!(failed.is_empty(), "{failed:?}");
        }
    }

    /// Runs `ursactl zone` with the options in `QUICKLY`. Returns whether it succeeded, and its output.
    async fn zone(&self, arguments: &[&str]) -> (bool, String) {
        let result = self.clouds.ursactl(&[&["zone"], arguments, &QUICKLY].concat()).await.unwrap();
        println!("$ ursactl zone {}\n{}", arguments.join(" "), result.1);
        result
    }

    /// Rolls out a permission that denies everybody at one port of a workload, in a first wave of one zone. Returns the phase and the
    /// message with which it stops.
    async fn deny(&self, (workload, section): (&str, &str), zone: &str, bake: &str, min_calls: u64) -> (Value, String) {
        let target = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": workload}, "sectionName": section});
        let deny = json!([{"spiffeID": {"type": "Prefix", "value": "spiffe://default"}}]);
        let name = format!("{workload}-{zone}");
        let permission = resource(
            "MeshTrafficPermission",
            &name,
            json!({"targetRef": target, "rules": [{"default": {"deny": deny}}]}),
        );
        let request = json!({"waves": zone, "bake": bake, "minCalls": min_calls, "ignore": ["slow", "volume"], "put": [permission]});
        let global = self.clouds.node(1).unwrap();
        global.call(Method::POST, ROLLOUTS, Some(request)).await.unwrap();
        let status = async || global.get(&format!("{ROLLOUTS}/{name}")).await.unwrap()["status"].take();
        let stopped = async || Some(status().await).filter(|status| status["phase"] != "Running");
        let mut status = ConditionWaiter::new("the rollout stops")
            .deadline(Duration::from_secs(90))
            .until(stopped)
            .await;
        (status["phase"].take(), status["message"].to_string())
    }

    /// While east is drained, only a wave for west has calls to `web`.
    async fn a_call_counts_for_the_zone_that_served_it(&self) {
        assert!(self.zone(&["drain", "east", "--now"]).await.0);
        self.is_served_by(&["west"]).await;
        // On a busy machine, one connection to west may take more than 500 ms. Envoy then ejects west, and rightly calls east for 10 s.
        // So the wave needs more calls than it can get, and the callers say whether east has served any.
        let served_by_east = || {
            let calls = self.web.iter().flat_map(WorkloadClient::outcomes);
            calls.filter(|call| call.instance.as_deref() == Some("east")).count()
        };
        let before = served_by_east();
        let (phase, why) = self.deny(("web", "grpc"), "east", "5s", 100_000).await;
        let served = served_by_east() - before;
        println!("east has served {served} calls: {why}");
        let expected = if served == 0 { "only 0 calls" } else { "100000 are needed" };
        assert!(phase == "Paused" && why.contains(expected), "{why}");
        assert!(
            self.web[1].outcomes().iter().all(ObservedCall::is_ok),
            "no call has met the permission"
        );
        let abort = format!("{ROLLOUTS}/web-east/_abort");
        self.clouds.node(1).unwrap().call(Method::POST, &abort, None).await.unwrap();
        let (phase, why) = self.deny(("web", "grpc"), "west", "59s", 5).await;
        assert!(phase == "TakenBack" && why.contains("to web:grpc in east were refused"), "{why}");
        was_denied_and_is_back(&self.web[1]).await;
    }

    /// The sidecar of `ledger` closes the pool's connections after its drain time. The pool is back long before the end of the bake time.
    async fn a_change_that_cuts_off_a_pool_is_rolled_back(&self) {
        let (phase, why) = self.deny(("ledger", "tcp"), "east", "2m", 5).await;
        assert!(phase == "TakenBack" && why.contains("to ledger:tcp in east failed"), "{why}");
        was_denied_and_is_back(&self.pool).await;
    }

    /// The HTTP status with which a zone's gateway answers its load balancer.
    async fn readiness(&self, zone: &str, path: &'static str) -> u16 {
        let api = TestHttpClient::new(HttpTarget::Tcp((GATEWAY, port::READINESS).into()));
        let answer = self.clouds.host(zone).run(async move { api.call(Method::GET, path, None).await });
        answer.await.unwrap().status.as_u16()
    }

    /// Waits until `is_wanted` accepts the drain status of zone west, and returns the status. Resumes a paused drain, as an operator would.
    async fn drain_of_west(&self, what: &str, is_wanted: impl Fn(&Value) -> bool) -> Value {
        let read = async || {
            let api = self.clouds.node(self.clouds.leader().await.ok()?).ok()?;
            let status = api.get("/zones/west/_drain").await.ok()?;
            assert_ne!(status["phase"], "RolledBack", "{status}");
            if status["phase"] == "Paused" && !is_wanted(&status) {
                api.call(Method::POST, "/zones/west/_drain", None).await.ok()?;
            }
            Some(status).filter(&is_wanted)
        };
        ConditionWaiter::new(what).deadline(Duration::from_secs(90)).until(read).await
    }
}

#[tokio::test]
async fn zone_is_drained_and_undrained_without_a_failed_call_and_a_bad_drain_is_rolled_back() {
    let Some(mut mesh) = Mesh::start(1).await else { return };
    let target = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": "edge"}});
    let gateway = json!({"targetRef": target, "listeners": [{"name": "http", "port": 8000, "protocol": "HTTP"}]});
    let global = mesh.clouds.node(1).unwrap();
    global.put(resource("MeshGateway", "edge", gateway)).await.unwrap();
    for zone in ["east", "west"] {
        let names = (&*format!("edge-{zone}"), "edge");
        mesh.clouds
            .start_sidecar(zone, names, GATEWAY, json!({"gateway": {"type": "DELEGATED"}}))
            .await
            .unwrap();
    }
    let plan = async || mesh.clouds.ursactl(&["zone", "drain", "east", "--dry-run"]).await.unwrap().1;
    wait::for_state("the plan has the gateway", plan, |plan| plan.contains("default/edge")).await;
    mesh.is_served_by(&["east"]).await;

    let (is_drained, text) = mesh.zone(&["drain", "east"]).await;
    assert!(is_drained, "{text}");
    for part in [
        "ledger",
        "it runs nowhere else",
        "web.default",
        "east: 50 % of its calls",
        "east: drained",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    let report = global.get("/zones/east/_drain").await.unwrap();
    let half = &report["report"][2]["zones"];
    assert!(half["east"].as_u64() > Some(0) && half["west"].as_u64() > Some(0), "{report}");
    mesh.is_served_by(&["west"]).await;
    assert!(mesh.ledger.call(CallSpec::default()).await.is_ok());
    assert_eq!(mesh.readiness("east", "/ready").await, 503);
    assert_eq!(mesh.readiness("east", "/ready?ignore-zone-drain").await, 200);
    assert_eq!(mesh.readiness("west", "/ready").await, 200);
    assert!(mesh.clouds.ursactl(&["zones"]).await.unwrap().1.contains("100 %"));
    let second = global.call(Method::POST, "/zones/west/_drain", None).await.unwrap_err();
    assert!(format!("{second:?}").contains("east is drained too"), "{second:?}");

    let (is_undrained, text) = mesh.zone(&["undrain", "east"]).await;
    assert!(is_undrained && text.contains("east: 10 % of its calls are back"), "{text}");
    mesh.is_served_by(&["east"]).await;
    assert_eq!(mesh.readiness("east", "/ready").await, 200);
    mesh.assert_no_call_failed();

    let of_web = async {
        mesh.in_west[0].fail(ServerFault::Status(500));
        let (is_drained, text) = mesh.zone(&["drain", "east"]).await;
        assert!(!is_drained && text.contains("east: rolled back"), "{text}");
        mesh.is_served_by(&["east"]).await;
        mesh.in_west[0].recover();
        mesh.a_call_counts_for_the_zone_that_served_it().await;
    };
    tokio::join!(of_web, mesh.a_change_that_cuts_off_a_pool_is_rolled_back());
    let events = global.get("/events?subject=Zone/east").await.unwrap().to_string();
    for reason in ["DrainProgressed", "ZoneDrained", "ZoneUndrained", "DrainRolledBack"] {
        assert!(events.contains(reason), "{reason}: {events}");
    }
}

#[tokio::test]
async fn drain_survives_the_loss_of_the_leader_of_a_zone_and_of_the_network() {
    let Some(mut mesh) = Mesh::start(3).await else { return };
    mesh.clouds.start_ingress_in("east", 2, &[]).await.unwrap();
    let everywhere = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"localityAwareness": {"disabled": true}}}]});
    let policy = resource("MeshLoadBalancingStrategy", "everywhere", everywhere);
    until("the policy is stored", async || mesh.clouds.node(1)?.put(policy.clone()).await)
        .await
        .unwrap();
    mesh.is_served_by(&["east", "west"]).await;
    let start = async || mesh.zone(&["drain", "west", "--detach"]).await.0;
    wait::until("the global knows the ingress of east, and starts the drain", start).await;

    let leader = mesh.clouds.leader().await.unwrap();
    mesh.clouds
        .signal(&node_name(leader), Signal::SIGKILL)
        .unwrap()
        .wait()
        .await
        .unwrap();
    mesh.clouds.start_node(leader).await.unwrap();
    let is_half = |status: &Value| status["percent"].as_u64() >= Some(50);
    mesh.drain_of_west("a new leader begins the second step", is_half).await;

    mesh.clouds.signal("west", Signal::SIGKILL).unwrap().wait().await.unwrap();
    let paused = mesh.drain_of_west("the drain pauses", |status| status["phase"] == "Paused").await;
    assert!(paused["message"].to_string().contains("zone west"), "{paused}");
    mesh.clouds.start_zone("west", port::KDS, &[]).await.unwrap();
    let is_last = |status: &Value| status["percent"] == 100 && status["phase"] != "Paused";
    mesh.drain_of_west("the last step begins", is_last).await;

    let (leader, clouds) = (&mesh.clouds.nodes[mesh.clouds.leader().await.unwrap() - 1], &mesh.clouds);
    let others = clouds.nodes.iter().filter(|node| node.address() != leader.address());
    let others = Vec::from_iter(others.chain([&clouds.east, &clouds.west]));
    others.iter().for_each(|other| clouds.network.cut(leader, other));
    let remaining = (1..=3).find(|id| clouds.nodes[id - 1].address() != leader.address()).unwrap();
    let has_new_leader = async || clouds.node(remaining)?.get("/zones/west/_drain").await;
    until("the other nodes elect a leader", has_new_leader).await.unwrap();
    others.iter().for_each(|other| clouds.network.restore(leader, other));
    mesh.drain_of_west("the drain ends", |status| status["phase"] == "Drained").await;
    mesh.is_served_by(&["east"]).await;
    mesh.assert_no_call_failed();
}
