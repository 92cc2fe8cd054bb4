//! Holds a TCP connection, a WebSocket and a gRPC stream open from one zone to another, while the mesh changes. A stream may close only if
//! the plan of the change has said so.

mod denial;
mod held;
mod hot_restart;
mod large_zone;
mod policies;

use std::collections::BTreeSet;

use http::Method;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use ursa_harness::clouds::proxies::BackendDestination;
use ursa_harness::clouds::{TestMesh, until};
use ursa_harness::envoy_admin::EnvoyAdmin;
use ursa_harness::mesh::topology::port;
use ursa_model::kind::ALL;
use ursa_test_kit::wait;
use ursa_test_kit::workloads::{CallSpec, WorkloadProtocol};

use self::held::{GRPC, LongLivedStreams, TCP, WEBSOCKET};
use crate::outages::verdicts::items;

const PROXIES: [&str; 3] = ["frontend", "ingress-1", "backend-1"];

struct Bed {
    clouds: TestMesh,
    streams: LongLivedStreams,
}

fn put(resource: &Value) -> Value {
    json!({"put": [resource]})
}

fn delete(resource: &Value) -> Value {
    json!({"delete": [{"type": resource["type"], "mesh": resource["mesh"], "name": resource["name"]}]})
}

impl Bed {
    /// Starts the mesh and opens the streams. The second value keeps the backend's servers running.
    async fn start(mut clouds: TestMesh) -> (Self, impl Sized) {
        clouds.start_global(port::KDS).await.unwrap();
        clouds.start_zones().await.unwrap();
        let mut servers = clouds.start_backend(1).await.unwrap();
        let web = held::replace_web_server(&clouds, &mut servers[0]).await;
        clouds.start_ingress(1, port::INGRESS).await.unwrap();
        let streams = LongLivedStreams::open(&clouds).await;
        (Self { clouds, streams }, (servers, web))
    }

    async fn post(&self, query: &str, changes: &Value) -> Value {
        let (global, path) = (self.clouds.node(1).unwrap(), format!("/changesets?{query}"));
        global
            .call(Method::POST, &path, Some(changes.clone()))
            .await
            .unwrap()
            .json()
            .unwrap()
    }

    /// Waits until each of `PROXIES` runs its newest configuration, and has closed what it is going to close.
    async fn settle(&self) {
        let global = self.clouds.node(1).unwrap();
        let runs_all = |answer: &Value| {
            let connected = items(answer, "zones").iter().filter_map(|zone| zone["connected"].as_u64());
            answer["inEffect"] == true && connected.sum::<u64>() >= PROXIES.len() as u64
        };
        wait::for_state(
            "all is in effect",
            async || global.get("/_in-effect?wait=2s").await.unwrap(),
            runs_all,
        )
        .await;
        for proxy in PROXIES {
            let admin = EnvoyAdmin::in_work_dir(&self.clouds.paths.data.join(proxy));
            let draining = async || {
                admin
                    .stats()
                    .await
                    .unwrap()
                    .sum(|name| name.starts_with("listener_manager.") && name.ends_with("_draining"))
            };
            wait::for_state(&format!("{proxy} drains nothing"), draining, |count| *count == 0).await;
        }
    }

    /// Asserts that exactly the streams to the ports `closed` end.
    async fn expect_closed(&mut self, closed: &[u16], cause: &str) {
        self.settle().await;
        let found = async || self.streams.closed().await;
        let found = wait::for_state(cause, found, |found| closed.iter().all(|port| found.contains(port))).await;
        assert_eq!(found, closed, "{cause}");
    }

    /// Plans and applies a change. The plan and the streams must agree that it closes the backend's ports `closed`.
    async fn change(&mut self, changes: &Value, closed: &[u16]) {
        self.expect_plan(changes, closed, &[]).await;
        self.apply(changes, closed).await;
    }

    /// Asserts the ports at which a plan closes all connections, and those at which it closes only some callers'.
    async fn expect_plan(&self, changes: &Value, all: &[u16], of_single_callers: &[u16]) {
        let plan = self.post("plan=true", changes).await["plan"].take();
        let groups = items(&plan, "zones").iter().flat_map(|zone| items(zone, "groups"));
        let planned = groups
            .flat_map(|group| group["closes"].as_array().unwrap())
            .map(|closes| (closes["port"].as_u64().unwrap(), closes["sparesOtherCallers"] == true));
        let wanted = |ports: &[u16], spares: bool| Vec::from_iter(ports.iter().map(|port| (u64::from(*port), spares)));
        let wanted = BTreeSet::from_iter([wanted(all, false), wanted(of_single_callers, true)].concat());
        let planned = planned.filter(|(port, _)| *port != policies::METRICS_PORT);
        assert_eq!(planned.collect::<BTreeSet<_>>(), wanted, "{changes}\n{plan}");
    }

    async fn apply(&mut self, changes: &Value, closed: &[u16]) {
        self.post("wait=55s", changes).await;
        self.expect_closed(closed, &changes.to_string()).await;
    }

    async fn reopen(&mut self) {
        self.streams = LongLivedStreams::open(&self.clouds).await;
    }

    async fn ursactl(&self, words: &str) {
        let (succeeded, output) = self.clouds.ursactl(&Vec::from_iter(words.split(' '))).await.unwrap();
        assert!(succeeded, "{words}: {output}");
    }

    async fn stop_zone(&mut self, zone: &str) {
        self.clouds.signal(zone, Signal::SIGTERM).unwrap().wait().await.unwrap();
    }

    /// Applies a change while the control plane of the backend's zone is down.
    async fn change_without_zone(&mut self, changes: &Value, closed: &[u16]) {
        self.stop_zone("west").await;
        self.post("", changes).await;
        self.clouds.start_zone("west", port::KDS, &[]).await.unwrap();
        self.expect_closed(closed, &format!("without the zone: {changes}")).await;
    }

    async fn wait_for_trusts(&self, zones: usize) {
        for zone in ["east", "west"] {
            let trusts = async || self.clouds.zone(zone).unwrap().get("/meshes/default/meshtrusts").await.unwrap();
            wait::for_state("the zone has the trusts", trusts, |list| list["total"] == zones).await;
        }
    }
}

async fn every_kind_of_policy_comes_and_goes(bed: &mut Bed) {
    // One more service updates the ingress' listener in place, so the filters then change in chains that have outlived their listener.
    bed.change(&put(&policies::second_service()), &[]).await;
    let all = policies::one_of_each_kind(&bed.clouds.paths.data);
    let kinds = ALL.iter().filter(|kind| kind.descriptor().policy.is_some());
    for kind in kinds {
        assert!(all.iter().any(|(policy, _)| policy["type"] == kind.name()), "no {kind} is tried");
    }
    for (policy, closed) in &all {
        // The deletion of a denial takes nothing from a caller.
        let is_denial = policy["type"] == "MeshTrafficPermission";
        for (changes, closed) in [
            (put(policy), &closed[..]),
            (delete(policy), if is_denial { &[][..] } else { closed }),
        ] {
            let (all, of_single_callers) = if is_denial { (&[][..], closed) } else { (closed, &[][..]) };
            bed.expect_plan(&changes, all, of_single_callers).await;
            bed.apply(&changes, closed).await;
            if !closed.is_empty() {
                bed.reopen().await;
            }
        }
    }
}

/// An HTTP connection keeps the logs that it began with, so its client must be moved to a new one.
async fn pooled_connections_get_and_lose_a_log(bed: &mut Bed) {
    let mut callers = Vec::new();
    for protocol in [WorkloadProtocol::Http1, WorkloadProtocol::Grpc] {
        callers.push(
            bed.clouds
                .caller(BackendDestination::West, protocol)
                .await
                .unwrap()
                .reuse_connections(),
        );
    }
    let file = bed.clouds.paths.data.join("pooled.log");
    let [incoming, outgoing] = policies::logs(&file);
    let call = async |path: &str| {
        for (number, caller) in callers.iter().enumerate() {
            let outcome = caller.call(CallSpec::default().path(&format!("{path}/{number}"))).await;
            assert!(outcome.is_ok(), "{outcome:?}");
        }
    };
    let connections = || callers.iter().map(|caller| caller.connections()).collect::<Vec<_>>();
    call("/before").await;
    let first = connections();
    bed.change(&put(&incoming), &[]).await;
    bed.change(&put(&outgoing), &[]).await;
    wait::until("both sidecars log both protocols", async || {
        call("/logged").await;
        let lines = std::fs::read_to_string(&file).unwrap_or_default();
        lines
            .lines()
            .filter(|line| line.contains("/logged/"))
            .collect::<BTreeSet<_>>()
            .len()
            == 4
    })
    .await;
    assert_eq!(
        connections(),
        Vec::from_iter(first.iter().map(|count| count + 1)),
        "each moves once"
    );
    bed.change(&delete(&outgoing), &[]).await;
    wait::until("the clients leave the connections that log", async || {
        call("/after").await;
        connections().iter().zip(&first).all(|(now, first)| *now == first + 2)
    })
    .await;

    let [_, unwritable] = policies::logs(&bed.clouds.paths.data.join("no/such/folder"));
    bed.post("", &put(&unwritable)).await;
    let global = bed.clouds.node(1).unwrap();
    let in_effect = async || global.get("/_in-effect").await.unwrap().to_string();
    wait::for_state("the sidecar refuses the log", in_effect, |answer| answer.contains("refused")).await;
    wait::until("the clients keep their connections without the log", async || {
        let before = connections();
        call("/one").await;
        call("/two").await;
        connections() == before
    })
    .await;
    bed.change(&delete(&unwritable), &[]).await;
}

async fn callers_come_and_go(bed: &mut Bed) {
    let (one, two) = (policies::allow("more", &["a"]), policies::allow("more", &["a", "b"]));
    bed.change(&put(&one), &[]).await;
    bed.change_without_zone(&put(&two), &[]).await;
    bed.expect_plan(&put(&one), &[], &[WEBSOCKET, GRPC, TCP]).await;
    bed.apply(&put(&one), &[]).await;
    let mut by_name = policies::permission("name", json!({"deny": [{"sni": {"type": "Exact", "value": "other"}}]}));
    by_name["spec"]["targetRef"]["sectionName"] = json!("grpc");
    bed.expect_plan(&put(&by_name), &[], &[GRPC]).await;
    bed.apply(&put(&by_name), &[]).await;
    bed.change(&delete(&by_name), &[]).await;
    let everybody = json!([{"spiffeID": {"type": "Prefix", "value": "spiffe://default."}}]);
    let denial = policies::permission("shut", json!({"deny": everybody}));
    bed.change_without_zone(&put(&denial), &[WEBSOCKET, GRPC, TCP]).await;
    bed.post("wait=55s", &delete(&denial)).await;
    bed.settle().await;
    bed.reopen().await;
}

async fn zones_and_keys_come_and_go(bed: &mut Bed) {
    bed.clouds.start_zone("hub", port::KDS, &[]).await.unwrap();
    bed.wait_for_trusts(3).await;
    bed.expect_closed(&[], "a zone joins").await;
    bed.stop_zone("hub").await;
    let global = bed.clouds.node(1).unwrap();
    until("the zone is deleted", async || {
        global.call(Method::DELETE, "/zones/hub", None).await
    })
    .await
    .unwrap();
    bed.wait_for_trusts(2).await;
    bed.expect_closed(&[], "a zone leaves").await;
    bed.ursactl("ca rotate identity --follow").await;
    bed.expect_closed(&[], "the CA rotates").await;
}

/// The frontend's zone leaves the mesh while its sidecar runs on.
async fn a_zone_that_loses_its_trust_is_cut_off(bed: &mut Bed) {
    bed.stop_zone("east").await;
    let global = bed.clouds.node(1).unwrap();
    until("the zone is deleted", async || {
        global.call(Method::DELETE, "/zones/east", None).await
    })
    .await
    .unwrap();
    wait::for_state(
        "all streams end",
        async || bed.streams.closed().await,
        |closed| *closed == [WEBSOCKET, GRPC, TCP],
    )
    .await;
}

#[tokio::test]
async fn config_changes_close_only_the_streams_their_plan_predicts() {
    let data = tempfile::tempdir().unwrap();
    let Some(mut clouds) = crate::clouds::clouds(&data, 1) else {
        return;
    };
    clouds.proxy_environment.push(("KUMA_DATAPLANE_DRAIN_TIME", "1s".into()));
    let (mut bed, _servers) = Bed::start(clouds).await;

    every_kind_of_policy_comes_and_goes(&mut bed).await;
    pooled_connections_get_and_lose_a_log(&mut bed).await;
    callers_come_and_go(&mut bed).await;
    zones_and_keys_come_and_go(&mut bed).await;
    a_zone_that_loses_its_trust_is_cut_off(&mut bed).await;
}
