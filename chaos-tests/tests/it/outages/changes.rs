//! Outages that a change of policies causes: applied at once, and as a rollout.
use std::net::Ipv4Addr;
use std::time::Duration;

use http::Method;
use serde_json::{Value, json};
use tokio::process::Command;
use ursa_harness::clouds::proxies::resource;
use ursa_test_kit::workloads::{ServerFault, WorkloadClient, WorkloadProtocol, WorkloadServer};

use super::mesh::{COLUMNS, OutageCase, OutageMesh, OutageProtocol, instance, service_ref};
use super::verdicts::{ExpectedDiagnosis, expect_alarms, expect_figures, expect_reports, items, until_right};

/// The name that the traffic statistics use for all addresses outside the mesh.
const OUTSIDE: &str = "passthrough";

fn workload(name: &str) -> Value {
    json!({"kind": "Dataplane", "labels": {"kuma.io/workload": name}})
}

/// Builds the change that breaks the calls to `service`. It affects the protocol `column`, or all protocols if that is `None`.
fn change(service: &str, column: Option<OutageProtocol>) -> Vec<Value> {
    let name = format!("{service}-{}", column.map_or("all", |column| column.name));
    let inbound = |kind: &str, default: Value| {
        let mut target = workload(service);
        if let Some(column) = column {
            target["sectionName"] = json!(column.name);
        }
        resource(kind, &name, json!({"targetRef": target, "rules": [{"default": default}]}))
    };
    let outbound = |kind: &str, mut to: Value| {
        to["targetRef"] = service_ref(service);
        let target = column.map_or_else(|| json!({"kind": "Mesh"}), |column| workload(column.name));
        resource(kind, &name, json!({"targetRef": target, "to": [to]}))
    };
    let nowhere = json!({"backendRefs": [{"kind": "MeshService", "labels": {"kuma.io/display-name": "absent"}, "port": 80}]});
    let rate = json!({"num": 1, "interval": "60s"});
    let change = match service {
        "denied" => inbound(
            "MeshTrafficPermission",
            json!({"deny": [{"spiffeID": {"type": "Prefix", "value": "spiffe://default"}}]}),
        ),
        "limited" => inbound(
            "MeshRateLimit",
            json!({"local": {"http": {"requestRate": rate}, "tcp": {"connectionRate": rate}}}),
        ),
        "delayed" => inbound(
            "MeshFaultInjection",
            json!({"http": [{"delay": {"value": "1500ms", "percentage": 100}}]}),
        ),
        "timed-out" => outbound(
            "MeshTimeout",
            json!({"default": {"idleTimeout": "400ms", "http": {"requestTimeout": "400ms"}}}),
        ),
        "cut" if column.is_some_and(|column| column.protocol.is_tcp()) => {
            outbound("MeshTimeout", json!({"default": {"idleTimeout": "235ms"}}))
        }
        "cut" => outbound("MeshTimeout", json!({"default": {"http": {"requestTimeout": "450ms"}}})),
        "healthy" => outbound("MeshTimeout", json!({"default": {"idleTimeout": "2h"}})),
        "rerouted" => {
            let all = json!([{"path": {"type": "PathPrefix", "value": "/"}}]);
            let http = outbound("MeshHTTPRoute", json!({"rules": [{"matches": all, "default": nowhere}]}));
            return vec![http, outbound("MeshTCPRoute", json!({"rules": [{"default": nowhere}]}))];
        }
        _ => resource(
            "MeshPassthrough",
            &name,
            json!({"targetRef": workload("exporter"), "default": {"passthroughMode": "None"}}),
        ),
    };
    vec![change]
}

/// Starts the services that the policy changes will break, and their callers. Each workload that a change applies to has two instances, and
/// a rollout wave of 10 % contains exactly one of them.
async fn start(services: &[&'static str]) -> Option<(OutageMesh, WorkloadServer)> {
    let mut mesh = OutageMesh::start().await?;
    for service in services {
        let is_inbound = ["denied", "limited", "delayed"].contains(service);
        mesh.add_service(service, if is_inbound { 2 } else { 1 }).await;
    }
    mesh.fail("timed-out", 1, |_| ServerFault::Delay(Duration::from_millis(800)));
    let outside = call_outside(&mut mesh).await;
    mesh.call(services, 2, 50).await;
    Some((mesh, outside))
}

/// Starts the workload `exporter`, which calls a server outside of the mesh. The application runs on the host of the global
/// control plane, so that only its connections are redirected to the sidecar.
async fn call_outside(mesh: &mut OutageMesh) -> WorkloadServer {
    let (east, column) = (mesh.clouds.east.clone(), COLUMNS[2]);
    let server = east.run(WorkloadServer::start("outside", column.protocol, east.socket(7000))).await;
    let rules = "table ip t { chain c { type nat hook prerouting priority -100; tcp dport 7000 dnat to 127.0.0.1:15001; }; }";
    let mut command = Command::new("sh");
    command.args([
        "-c",
        "echo 1 > /proc/sys/net/ipv4/conf/all/route_localnet && PATH=$PATH:/usr/sbin nft \"$0\"",
        rules,
    ]);
    assert!(east.start(command).await.unwrap().wait().await.unwrap().success());
    let networking = json!({"transparentProxying": {"redirectPortOutbound": 15001, "ipFamilyMode": "IPv4"}});
    let names = (&*instance("exporter", 0), "exporter");
    let started = mesh.clouds.start_sidecar("east", names, Ipv4Addr::new(127, 0, 2, 1), networking);
    started.await.unwrap();
    let caller = mesh.clouds.nodes[0]
        .run(WorkloadClient::start(column.protocol, server.address()))
        .await;
    let mut cell = OutageCase::new(OUTSIDE, column, "exporter", vec![caller]);
    cell.start();
    mesh.cells.push(cell);
    server
}

#[tokio::test]
async fn each_of_several_bad_changes_is_named_by_its_own_alarm() {
    let services = ["denied", "limited", "timed-out", "cut", "rerouted", "healthy"];
    let Some((mut mesh, _outside)) = start(&services).await else {
        return;
    };
    let mut revisions = Vec::new();
    for service in services.into_iter().chain([OUTSIDE]) {
        let body = json!({"put": change(service, None)});
        let global = mesh.global();
        let answer = global.call(Method::POST, "/changesets?wait=30s", Some(body)).await.unwrap();
        revisions.push((service, answer.json::<Value>().unwrap()["revision"].clone()));
        mesh.wait_for_a_call(service).await;
    }
    let mut expected = vec![
        ExpectedDiagnosis::new("denied", "change", ["MeshTrafficPermission denied-all"; 4]),
        ExpectedDiagnosis::new("limited", "change", ["MeshRateLimit limited-all"; 4]),
        // No alarm is expected for the TCP protocol in which the server speaks first. The server's greeting counts as a response, so the
        // timeout looks like the normal close of an idle connection.
        ExpectedDiagnosis::new("timed-out", "change", ["MeshTimeout timed-out-all", "400ms", "timed out", ""]),
        ExpectedDiagnosis::new("cut", "change", ["MeshTimeout cut-all", "450ms", "", ""]),
        ExpectedDiagnosis::new("rerouted", "change", ["Route rerouted-all"; 4]),
        ExpectedDiagnosis::new(OUTSIDE, "change", ["MeshPassthrough"; 4]),
    ];
    for alarm in expect_alarms(&mesh, &expected).await {
        let (_, revision) = revisions.iter().find(|(service, _)| alarm["service"]["name"] == *service).unwrap();
        assert_eq!(alarm["cause"]["revision"], *revision, "{alarm}");
    }
    // Check that the RBAC filter's `denied` counter also counts callers that are denied during the handshake.
    let (_, stats) = mesh
        .clouds
        .ursactl(&["inspect", "proxy", &instance("denied", 0), "--type", "stats"])
        .await
        .unwrap();
    let denials = stats
        .lines()
        .find_map(|line| line.strip_prefix("self_inbound_dp_greeting.rbac.denied: "));
    assert!(denials.is_some_and(|count| count != "0"), "{denials:?}");
    // Skip the passthrough case, because `ursactl why` accepts only services.
    expected.pop();
    expect_reports(&mesh, &expected).await;
    expect_figures(&mut mesh, |cell| {
        cell.service == "timed-out" && cell.column.protocol == WorkloadProtocol::TcpServerFirst
    })
    .await;
}

/// Starts the rollout of a change, and returns the rollout's name. The first wave is 10 % of the proxies.
async fn roll_out(mesh: &OutageMesh, service: &str, column: OutageProtocol) -> String {
    let name = format!("{service}-{}", column.name);
    // Turn off the rollout's latency check, unless the change under test adds a delay. Other tests keep the machine busy, which can slow
    // calls down for unrelated reasons.
    let ignore: &[&str] = if service == "delayed" { &[] } else { &["slow"] };
    let body = json!({"name": name, "waves": "rest 10%; west; east", "bake": "10s", "minCalls": 5, "ignore": ignore, "put": change(service, Some(column))});
    mesh.global()
        .call(Method::POST, "/meshes/default/rollouts", Some(body))
        .await
        .unwrap();
    name
}

/// Waits until each rollout has its expected phase and message text. Paused rollouts are then aborted.
async fn expect_ends(mesh: &OutageMesh, expected: &[(String, &str, String)]) {
    let global = mesh.global();
    until_right("the rollouts end as they should", async || {
        let rollouts = global.get("/meshes/default/rollouts").await.unwrap();
        let problem = |(name, phase, words): &(String, &str, String)| {
            let status = &items(&rollouts, "items").iter().find(|rollout| rollout["name"] == **name).unwrap()["status"];
            // Also accept a rollback instead of a pause. On a busy machine, a short timeout ends some connections before their
            // first byte, which Ursa detects as a failure.
            let is_seen = *phase == "Paused" && status["phase"] == "TakenBack";
            let is_right = is_seen || status["phase"] == *phase && status["message"].as_str().unwrap().contains(words);
            (!is_right).then(|| {
                let cells = mesh
                    .cells
                    .iter()
                    .filter(|cell| *name == format!("{}-{}", cell.service, cell.column.name));
                let failures = Vec::from_iter(cells.flat_map(OutageCase::outcomes).filter_map(|outcome| outcome.failure).take(20));
                format!("{name} is not {phase} with {words:?}: {status}. Its callers' first failures: {failures:?}")
            })
        };
        expected.iter().filter_map(problem).collect()
    })
    .await;
    let rollouts = global.get("/meshes/default/rollouts").await.unwrap();
    for rollout in items(&rollouts, "items")
        .iter()
        .filter(|rollout| rollout["status"]["phase"] == "Paused")
    {
        let path = format!("/meshes/default/rollouts/{}/_abort", rollout["name"].as_str().unwrap());
        global.call(Method::POST, &path, None).await.unwrap();
    }
}

#[tokio::test]
async fn bad_rollouts_are_rolled_back_in_each_protocol_and_harmless_ones_succeed() {
    let services = ["denied", "limited", "timed-out", "cut", "rerouted", "delayed", "healthy"];
    let Some((mesh, _outside)) = start(&services).await else { return };
    for column in COLUMNS {
        let mut expected = Vec::new();
        for service in services.into_iter().chain([OUTSIDE]) {
            let (phase, words) = match (service, column.protocol) {
                ("healthy", _) => ("Succeeded", String::new()),
                (OUTSIDE, WorkloadProtocol::Tcp) => ("TakenBack", "from exporter".to_owned()),
                // The rollout must pause in these cases. Ursa sees that a timeout closes the TCP connections, but it cannot know whether
                // the response was complete.
                ("cut", WorkloadProtocol::Tcp) | ("timed-out", WorkloadProtocol::TcpServerFirst) => ("Paused", "cannot see".to_owned()),
                (OUTSIDE, _) | ("delayed", WorkloadProtocol::Tcp) | ("cut" | "delayed", WorkloadProtocol::TcpServerFirst) => continue,
                _ => ("TakenBack", format!("to {service}")),
            };
            expected.push((roll_out(&mesh, service, column).await, phase, words));
        }
        expect_ends(&mesh, &expected).await;
    }
}
