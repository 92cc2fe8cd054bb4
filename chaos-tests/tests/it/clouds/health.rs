//! Proxies find dead instances among themselves while control planes are down, and keep the instances that only pause.
use std::net::Ipv4Addr;
use std::time::Duration;

use futures::future::join_all;
use nix::sys::signal::Signal;
use serde_json::json;
use ursa_harness::clouds::TestMesh;
use ursa_harness::clouds::proxies::{BackendDestination, PORTS, resource};
use ursa_harness::mesh::topology::port;
use ursa_test_kit::wait::{self, ConditionWaiter};
use ursa_test_kit::workloads::{CallSpec, HttpBodyProfile, WorkloadClient, WorkloadServer};

use super::calls::{DESTINATIONS, calls, mesh, shares};
use super::overload::stat;

/// Two instances of the backend in zone west, and their callers in each protocol.
struct TwoInstances {
    clouds: TestMesh,
    servers: [Vec<WorkloadServer>; 2],
    /// The callers in zone west, and then those in zone east. Each has a description.
    callers: Vec<(String, WorkloadClient)>,
}

impl TwoInstances {
    /// Starts the mesh. Zone east calls these destinations.
    async fn start(data: &tempfile::TempDir, destinations: &[BackendDestination]) -> Option<Self> {
        let mut clouds = mesh(data).await?;
        let west = json!([{"spiffeID": {"type": "Prefix", "value": "spiffe://default.west.mesh.local/"}}]);
        let permission = resource("MeshTrafficPermission", "west", json!({"rules": [{"default": {"allow": west}}]}));
        clouds.node(1).unwrap().put(permission).await.unwrap();
        clouds.start_ingress(1, port::INGRESS).await.unwrap();
        let servers = [clouds.start_backend(1).await.unwrap(), clouds.start_backend(2).await.unwrap()];
        let backend = |port| json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend"}, "port": port});
        let networking = json!({"outbound": PORTS.map(|(port, ..)| json!({"port": 20_000 + port, "backendRef": backend(port)}))});
        let ip = Ipv4Addr::new(127, 0, 2, 2);
        clouds.start_sidecar("west", ("shop", "shop"), ip, networking).await.unwrap();
        let mut callers = Vec::new();
        for (port, protocol, name) in PORTS {
            let near = WorkloadClient::start(protocol, (Ipv4Addr::LOCALHOST, 20_000 + port).into());
            callers.push((format!("{name} within west"), clouds.west.run(near).await));
        }
        for to in destinations {
            for (_, protocol, name) in PORTS {
                callers.push((format!("{name} to {to:?}"), clouds.caller(*to, protocol).await.unwrap()));
            }
        }
        let started = Self { clouds, servers, callers };
        started.reach(&["backend-1", "backend-2"]).await;
        Some(started)
    }

    /// Waits until 20 calls in a row of each caller succeed, and reach exactly these instances.
    async fn reach(&self, instances: &[&str]) {
        let of_caller = async |(name, caller): &(String, WorkloadClient)| {
            let in_a_row = async || {
                let mut answers = std::collections::BTreeSet::new();
                for _ in 0..20 {
                    answers.extend(shares(caller, [post()].into_iter()).await.into_keys());
                }
                answers
            };
            let what = format!("{name} reaches {instances:?}");
            let waiter = ConditionWaiter::new(&what).deadline(Duration::from_secs(60));
            waiter.for_state(in_a_row, |answers| answers.iter().eq(instances)).await;
        };
        join_all(self.callers.iter().map(of_caller)).await;
    }

    async fn stop(&mut self, instance: usize) {
        join_all(self.servers[instance].iter_mut().map(WorkloadServer::stop)).await;
    }

    async fn start_again(&mut self, instance: usize) {
        join_all(self.servers[instance].iter_mut().map(WorkloadServer::start_again)).await;
    }

    async fn kill(&mut self, program: &str) {
        self.clouds.signal(program, Signal::SIGKILL).unwrap().wait().await.unwrap();
    }
}

/// Returns a call that is retried only if it has reached no application.
fn post() -> CallSpec {
    CallSpec::post(HttpBodyProfile::bytes(100))
}

#[tokio::test]
async fn sick_label_fails_no_calls_after_its_zone_is_gone() {
    let data = tempfile::tempdir().unwrap();
    let Some(mut two) = TwoInstances::start(&data, &DESTINATIONS).await else {
        return;
    };
    two.stop(0).await;
    two.reach(&["backend-2"]).await;
    let (east, west) = (two.clouds.zone("east").unwrap(), two.clouds.zone("west").unwrap());
    let labels = async || west.get("/meshes/default/dataplanes/backend-1").await.unwrap()["labels"].to_string();
    wait::for_state("each port is labelled", labels, |labels| {
        labels.matches("refusing").count() == PORTS.len()
    })
    .await;
    let lists_one = async || {
        let services = east.get("/meshes/default/meshservices").await.unwrap();
        let mut services = services["items"].as_array().into_iter().flatten();
        services.any(|service| service["labels"]["ursa.io/instances"].as_str().is_some_and(|ids| ids.len() == 3))
    };
    wait::until("zone east knows only one instance", lists_one).await;
    let checks = async || stat(&two.clouds, "ingress-1", "health_check.failure").await;
    wait::for_state("the ingress checks the sick instance", checks, |failures| *failures > 0).await;
    let refusals = async || stat(&two.clouds, "backend-1", "self_refusal").await;
    wait::for_state("the sidecar refuses connections", refusals, |refusals| *refusals > 0).await;
    for (name, caller) in &two.callers {
        assert_eq!(shares(caller, calls(40)).await, [("backend-2".to_owned(), 40)].into(), "{name}");
    }

    two.kill("west").await;
    two.start_again(0).await;
    two.stop(1).await;
    two.reach(&["backend-1"]).await;
}

#[tokio::test]
async fn remote_calls_reach_an_unlisted_instance_while_the_global_is_down() {
    let data = tempfile::tempdir().unwrap();
    let Some(mut two) = TwoInstances::start(&data, &DESTINATIONS).await else {
        return;
    };
    two.kill(&ursa_harness::clouds::node_name(1)).await;
    let _third = two.clouds.start_backend(3).await.unwrap();
    two.stop(0).await;
    two.stop(1).await;
    two.reach(&["backend-3"]).await;
}

mod nightly {
    use tokio::process::Command;
    use tokio::time::Instant;
    use ursa_harness::processes::wait::pause_until;
    use ursa_test_kit::workloads::ObservedCall;

    use super::*;

    const PERIOD: Duration = Duration::from_millis(100);

    impl TwoInstances {
        async fn firewall(&self, rules: &str) {
            let mut command = Command::new("nft");
            command.arg(rules);
            assert!(self.clouds.west.start(command).await.unwrap().wait().await.unwrap().success());
        }

        async fn lose_packets_to_the_first(&self) {
            let rule = "ip daddr 127.0.1.1 tcp dport 80-82 drop";
            let table = format!("table ip lost {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}");
            self.firewall(&table).await;
        }

        /// Makes this many calls from each caller, ten in a second. Returns the numbers of the failed ones, for each caller.
        async fn failures(&self, count: usize, call: CallSpec) -> Vec<(&str, Vec<usize>)> {
            let of_caller = async |caller: &WorkloadClient| {
                let (before, load) = (caller.outcomes().len(), caller.call_steadily(call.clone(), PERIOD));
                let waiter = ConditionWaiter::new("the calls end").deadline(Duration::from_secs(120));
                waiter.until(async || caller.outcomes().len() >= before + count).await;
                let mut outcomes: Vec<ObservedCall> = load.stop().await;
                outcomes.sort_by_key(|outcome| outcome.started);
                Vec::from_iter(
                    (0..)
                        .zip(outcomes)
                        .filter(|(_, outcome)| !outcome.is_ok())
                        .map(|(number, _)| number),
                )
            };
            let failures = join_all(self.callers.iter().map(|(_, caller)| of_caller(caller))).await;
            self.callers.iter().map(|(name, _)| name.as_str()).zip(failures).collect()
        }
    }

    #[tokio::test]
    async fn stopped_application_loses_its_calls_and_gets_them_back_without_its_zone() {
        let data = tempfile::tempdir().unwrap();
        let Some(mut two) = TwoInstances::start(&data, &DESTINATIONS).await else {
            return;
        };
        two.kill("west").await;
        two.stop(0).await;
        two.reach(&["backend-2"]).await;
        two.start_again(0).await;
        two.reach(&["backend-1", "backend-2"]).await;
    }

    #[tokio::test]
    async fn vanished_machine_fails_only_the_first_hundred_calls_without_its_zone() {
        let data = tempfile::tempdir().unwrap();
        let Some(mut two) = TwoInstances::start(&data, &DESTINATIONS).await else {
            return;
        };
        two.kill("west").await;
        two.lose_packets_to_the_first().await;
        // The calls outlast the first ejection.
        let failures = two.failures(350, post().deadline(Duration::from_secs(5))).await;
        assert!(
            failures.iter().flat_map(|(_, failed)| failed).all(|number| *number < 100),
            "{failures:?}"
        );
        assert!(
            failures.iter().any(|(_, failed)| !failed.is_empty()),
            "the machine has not vanished"
        );
        two.firewall("delete table ip lost").await;
        two.reach(&["backend-1", "backend-2"]).await;
    }

    #[tokio::test]
    async fn gap_of_five_seconds_fails_no_call_to_a_service_of_one_zone() {
        let data = tempfile::tempdir().unwrap();
        let Some(two) = TwoInstances::start(&data, &DESTINATIONS[..1]).await else {
            return;
        };
        two.lose_packets_to_the_first().await;
        let end_gap = async {
            pause_until(Instant::now() + Duration::from_secs(5)).await;
            two.firewall("delete table ip lost").await;
        };
        let (failures, ()) = tokio::join!(two.failures(100, post().deadline(Duration::from_secs(30))), end_gap);
        assert!(failures.iter().all(|(_, failed)| failed.is_empty()), "{failures:?}");
    }

    #[tokio::test]
    async fn paused_sidecar_keeps_its_connections_for_six_seconds() {
        let data = tempfile::tempdir().unwrap();
        let Some(mut two) = TwoInstances::start(&data, &[]).await else {
            return;
        };
        two.kill("west").await;
        two.clouds.signal_envoy("backend-1", Signal::SIGSTOP).unwrap();
        let resume = async {
            // The other instance gets five calls in a second, so this takes 6 s.
            let before = two.servers[1][0].requests().len();
            wait::until("the pause is over", async || two.servers[1][0].requests().len() >= before + 30).await;
            two.clouds.signal_envoy("backend-1", Signal::SIGCONT).unwrap();
        };
        let (failures, ()) = tokio::join!(two.failures(80, post().deadline(Duration::from_secs(30))), resume);
        assert!(failures.iter().all(|(_, failed)| failed.is_empty()), "{failures:?}");
        two.reach(&["backend-1", "backend-2"]).await;
    }
}
