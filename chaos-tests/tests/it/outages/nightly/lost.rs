//! A proxy that its zone refuses loses its Dataplane, but still serves calls.
use std::time::Duration;

use nix::sys::signal::Signal;
use ursa_test_kit::wait::ConditionWaiter;
use ursa_test_kit::workloads::CallSpec;

use super::{expect, stop};
use crate::outages::mesh::{OutageMesh, instance};
use crate::outages::outside::add_open_service;
use crate::outages::verdicts::items;

#[tokio::test]
async fn wait_for_all_fails_for_an_affected_lost_proxy_until_it_is_forgotten() {
    let Some(mut mesh) = OutageMesh::with_older_zones().await else {
        return;
    };
    add_open_service(&mut mesh, "shop").await;
    mesh.add_service("pay", 1).await;
    mesh.add_service("cart", 1).await;
    expect(&mesh, "why outside shop:80", true, "lets everybody in").await;
    expect(&mesh, "why outside pay:80", false, "outside has none").await;
    expect(&mesh, "token dataplane --workload new --zone east,west --valid-for 1h", true, "").await;
    expect(&mesh, "token list", true, "east,west").await;

    let (tokens, shop) = (mesh.global().get("/tokens").await.unwrap(), instance("shop", 0));
    let token = items(&tokens, "items")
        .iter()
        .find(|one| one["usedBy"].to_string().contains(&shop))
        .unwrap();
    expect(
        &mesh,
        &format!("token revoke {}", token["id"].as_str().unwrap()),
        true,
        "refuse its certificates",
    )
    .await;
    let running = async || mesh.global().get("/_in-effect").await.unwrap();
    ConditionWaiter::new("the zone has refused it")
        .for_state(running, |all| all["unreached"]["west"]["count"] == 1)
        .await;

    // The Dataplane is removed during one of these waits.
    let close = "delete meshtls shop --ignore-not-found --wait=all --timeout 15s";
    let is_lost = async || {
        expect(&mesh, close, false, &shop).await;
        mesh.global().get("/dataplanes/_lost").await.unwrap()["total"] == 1
    };
    ConditionWaiter::new("the proxy is lost")
        .deadline(Duration::from_secs(120))
        .until(is_lost)
        .await;
    expect(&mesh, close, false, "proxies --forget").await;
    assert!(
        mesh.cells[0].callers[0].call(CallSpec::default()).await.is_ok(),
        "it still lets plain text in"
    );
    let (_, check) = mesh.clouds.ursactl(&["check"]).await.unwrap();
    assert!(
        check.contains(&format!("may still run with an old configuration: {shop} in west")),
        "{check}"
    );

    // A denial finds the lost caller, and does not wait for its proxy.
    expect(&mesh, "deny shop", true, "In effect").await;
    let why = expect(&mesh, "why shop pay:80", false, "until its certificate expires").await;
    assert!(why.contains("The call does not work: MeshTrafficPermission deny-shop-"), "{why}");
    expect(&mesh, "deny shop --lift", true, "lifts its denial").await;

    stop(&mut mesh, &shop, Signal::SIGKILL).await;
    for _ in 0..2 {
        assert!(!expect(&mesh, "deny cart pay", true, "In effect").await.contains(&shop));
    }
    expect(&mesh, "proxies --forget pay", false, "no lost proxy").await;
    expect(&mesh, &format!("proxies --forget west/{shop}"), true, "is forgotten").await;
    expect(&mesh, close, true, "In effect").await;
}
