//! Ordinary life sends no critical message, and `ursactl check` passes throughout.
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::json;
use tokio::process::Command;
use ursa_test_kit::wait::{self, ConditionWaiter};
use ursa_test_kit::webhook::FakeWebhook;
use ursa_test_kit::workloads::{CallSpec, ServerFault, WorkloadClient};

use super::{deploy, stop};
use crate::outages::mesh::{COLUMNS, OutageMesh, OutageProtocol, instance, outbound_to};
use crate::outages::notifications::add_chat;

const PERIOD: Duration = Duration::from_millis(250);

/// Runs `ursactl check` after every four good calls, which take two seconds.
async fn stay_well(mesh: &OutageMesh, chat: &FakeWebhook, event: &str, checks: usize) {
    for _ in 0..checks {
        let (is_well, check) = mesh.clouds.ursactl(&["check"]).await.unwrap();
        assert!(is_well, "{event}: {check}");
        assert_eq!(chat.texts_with("Critical"), [""; 0], "{event}");
        mesh.wait_for_good_calls(4).await;
    }
}

/// Starts another workload that calls `store`, and returns the address of its outbound.
async fn start_caller(mesh: &mut OutageMesh, name: &str, host: u8, column: OutageProtocol) -> SocketAddr {
    let ip = Ipv4Addr::new(127, 0, 9, host);
    let address = SocketAddr::from((ip, 20_000));
    let networking = json!({"outbound": [outbound_to("store", column, address)]});
    mesh.clouds.start_sidecar("east", (name, name), ip, networking).await.unwrap();
    address
}

async fn firewall_of_west(mesh: &OutageMesh, rules: &str) {
    let mut command = Command::new("nft");
    command.arg(rules);
    assert!(mesh.clouds.west.start(command).await.unwrap().wait().await.unwrap().success());
}

#[tokio::test]
async fn deploys_scaling_jobs_imports_idle_pools_and_a_lost_instance_page_nobody() {
    let Some(mut mesh) = OutageMesh::start().await else { return };
    let (chat, east) = (add_chat(&mut mesh, "20s").await, mesh.clouds.east.clone());
    mesh.add_service("orders", 2).await;
    mesh.add_service("store", 1).await;
    mesh.call(&["orders", "store"], 1, 5).await;
    let (address, mut pool) = (start_caller(&mut mesh, "pool", 1, COLUMNS[2]).await, Vec::new());
    for _ in 0..4 {
        pool.push(
            east.run(WorkloadClient::start(COLUMNS[2].protocol, address))
                .await
                .reuse_connections(),
        );
    }
    let queries = Vec::from_iter(pool.iter().map(|one| one.call_steadily(CallSpec::default(), 4 * PERIOD)));
    let address = start_caller(&mut mesh, "job", 2, COLUMNS[0]).await;
    let job = east.run(WorkloadClient::start(COLUMNS[0].protocol, address)).await;
    stay_well(&mesh, &chat, "steady calls", 10).await;

    futures::future::join_all(queries.into_iter().map(|one| one.stop())).await;
    for (status, caller) in [(404, &mesh.cells_of("store").next().unwrap().callers[0]), (403, &job)] {
        mesh.servers["store"][0][0].fail_below("/keys", ServerFault::Status(status));
        let import = caller.call_steadily(CallSpec::default().path("/keys/7"), PERIOD);
        stay_well(&mesh, &chat, "an import beside an idle pool", 20).await;
        let traffic = async || mesh.clouds.ursactl(&["traffic"]).await.unwrap().1;
        wait::for_state("the refusals are a notice", traffic, |shown| {
            shown.contains("notice: Calls to store")
        })
        .await;
        import.stop().await;
    }
    stop(&mut mesh, "job", Signal::SIGTERM).await;
    stay_well(&mesh, &chat, "the end of a job", 2).await;
    for old in 0..2 {
        deploy(&mut mesh, "orders", old, |_| ()).await;
        stay_well(&mesh, &chat, "a deploy", 4).await;
    }
    mesh.add_service("orders", 1).await;
    stay_well(&mesh, &chat, "scaling up", 3).await;
    stop(&mut mesh, &instance("orders", 4), Signal::SIGTERM).await;
    stay_well(&mesh, &chat, "scaling down", 3).await;
    stop(&mut mesh, &instance("orders", 3), Signal::SIGKILL).await;
    stay_well(&mesh, &chat, "a lost instance", 40).await;
    assert_eq!(chat.texts_with(""), [""; 0]);
}

#[tokio::test]
async fn proxies_that_lose_their_control_plane_are_no_outage_while_calls_work() {
    let Some(mut mesh) = OutageMesh::start().await else { return };
    let chat = add_chat(&mut mesh, "20s").await;
    mesh.add_service("orders", 1).await;
    mesh.call(&["orders"], 1, 10).await;
    let rules = "add table ip cut; add chain ip cut in { type filter hook input priority 0; }; \
        add rule ip cut in tcp flags rst accept; add rule ip cut in tcp dport 5678 reject with tcp reset; \
        add rule ip cut in tcp sport 5678 reject with tcp reset";
    firewall_of_west(&mesh, rules).await;
    let why = async || mesh.clouds.ursactl(&["why", "http", "orders:80"]).await.unwrap();
    let wait = ConditionWaiter::new("the calls outrank the lost connections").deadline(Duration::from_secs(90));
    wait.for_state(why, |(works, why)| *works && why.contains("Calls still work")).await;
    chat.wait_for("Calls still work").await;
    assert_eq!(chat.texts_with("").len(), 1, "{:#?}", chat.texts_with(""));
    firewall_of_west(&mesh, "delete table ip cut").await;
}
