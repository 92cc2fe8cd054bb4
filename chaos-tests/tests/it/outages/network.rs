//! Outages between healthy applications, caused by the link, the ingress, certificates or clocks.
use nix::sys::signal::Signal;
use serde_json::json;
use ursa_harness::clouds::proxies::identity;
use ursa_harness::faults::shim::{FaultShim, ShimFault};
use ursa_harness::mesh::topology::port;
use ursa_model::Timestamp;
use ursa_test_kit::wait;

use super::mesh::{COLUMNS, OutageCase, OutageMesh, instance};
use super::verdicts::{ExpectedDiagnosis, alarms, expect_alarms, expect_figures, expect_reports, items, until_right};

const SERVICES: [&str; 2] = ["cart", "stock"];

async fn start() -> Option<OutageMesh> {
    let mut mesh = OutageMesh::start().await?;
    for service in SERVICES {
        mesh.add_service(service, 1).await;
    }
    Some(mesh)
}

#[tokio::test]
async fn dead_ingress_and_a_cut_link_each_give_one_alarm() {
    let Some(mut mesh) = start().await else { return };
    mesh.call(&SERVICES, 1, 5).await;
    let expected = SERVICES.map(|service| ExpectedDiagnosis::new(service, "ingress", ["ingress of zone west"; 4]));
    let (east, west) = (mesh.clouds.east.clone(), mesh.clouds.west.clone());

    mesh.clouds.signal("ingress-1", Signal::SIGKILL).unwrap();
    assert_eq!(expect_alarms(&mesh, &expected).await.len(), 1);
    expect_reports(&mesh, &expected).await;
    let (_, zones) = mesh.clouds.ursactl(&["zones"]).await.unwrap();
    assert!(
        zones.lines().any(|line| line.starts_with("west") && line.contains("failing")),
        "{zones}"
    );
    mesh.clouds.start_ingress(2, port::INGRESS).await.unwrap();
    until_right("the alarm ends, also in the global's events", async || {
        let events = mesh.global().get("/events?reason=CallsWell").await.unwrap();
        let is_missing = items(&events, "items").is_empty().then(|| "no event".to_owned());
        alarms(&mesh).await.iter().map(ToString::to_string).chain(is_missing).collect()
    })
    .await;

    mesh.clouds.network.cut(&east, &west);
    assert_eq!(expect_alarms(&mesh, &expected).await.len(), 1);
    expect_reports(&mesh, &expected).await;
    expect_figures(&mut mesh, |_| false).await;
}

#[tokio::test]
async fn expired_certificate_and_a_wrong_clock_are_named() {
    let Some(mut mesh) = start().await else { return };
    let mut brief = identity();
    brief["name"] = json!("brief");
    brief["spec"]["selector"]["dataplane"]["matchLabels"] = json!({"kuma.io/workload": "expired"});
    brief["spec"]["provider"]["bundled"]["certificateParameters"] = json!({"expiry": "10s"});
    mesh.global().put(brief).await.unwrap();
    mesh.add_service("expired", 1).await;
    mesh.add_callers("", &["expired"], 1).await;
    let shim = FaultShim::build(&mesh.clouds.paths.data).unwrap();
    mesh.clouds.proxy_environment = shim.environment("late").unwrap().into();
    mesh.add_callers("late-", &["cart"], 1).await;

    // Set the clocks of the `late` proxies back by an hour, and kill the control plane of zone west, so that a certificate there expires.
    // Start the calls only after the expiry, because open connections and resumed TLS sessions would keep working.
    shim.set("late", ShimFault::ClockOffset, -3_600_000).unwrap();
    mesh.clouds.signal("west", Signal::SIGKILL).unwrap();
    let end = Timestamp(Timestamp::now().0 + 12_000);
    wait::until("the certificate has expired", async || Timestamp::now() > end).await;
    mesh.cells.iter_mut().for_each(OutageCase::start);
    let certificate = format!("certificate of {} expired", instance("expired", 0));
    let expected = [
        ExpectedDiagnosis::new("expired", "certificate", [&*certificate; COLUMNS.len()]),
        ExpectedDiagnosis::new("cart", "clock", ["behind"; COLUMNS.len()]),
    ];
    expect_alarms(&mesh, &expected).await;
    expect_reports(&mesh, &expected).await;
    expect_figures(&mut mesh, |_| false).await;
}
