//! Tests three nodes that share a zone's store. One is active, and the others forward requests to it. When the active node is
//! killed, another takes over with all data. The test runs real processes but no proxies; `make chaos SCENARIO=zone-nodes` adds
//! proxies.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use ursa_harness::builder::{MeshBuilder, RaftGroup, TestMeshPaths};
use ursa_harness::client::{ConnectionMode, HttpTarget, TestHttpClient, TlsTrustRoots};
use ursa_harness::processes::{POLL, PollOutcome, ProcessFleet, wait_through};
use ursa_test_kit::{network, patience};

const START: Duration = Duration::from_secs(120);
const API: u16 = 5682;
const DIAGNOSTICS: u16 = 5680;
const NODES: [u8; 3] = [1, 2, 3];

fn ip(node: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, 192, 0, node)
}

fn name(node: u8) -> String {
    format!("zone-{node}")
}

/// Waits until all of `nodes` name the same leader, and returns it.
async fn active(nodes: &[u8]) -> u8 {
    let (active, _) = wait_through("the nodes agree on the active one", patience::scaled(START), POLL, async || {
        let mut leaders = Vec::new();
        for node in nodes {
            let seen = TestHttpClient::new(HttpTarget::Tcp((ip(*node), DIAGNOSTICS).into())).with_mode(ConnectionMode::NewConnection);
            leaders.push(seen.get_json("/cluster").await?["leader"].as_u64());
        }
        let first = leaders[0].filter(|leader| nodes.iter().any(|node| u64::from(*node) == *leader));
        Ok(match first {
            Some(leader) if leaders.iter().all(|known| *known == first) => PollOutcome::Ready(leader),
            _ => PollOutcome::NotYet(format!("{leaders:?}")),
        })
    })
    .await
    .unwrap();
    u8::try_from(active).unwrap()
}

/// Writes a mesh through this node, which may be on standby. Returns the names of the zone's meshes.
async fn write(dir: &Path, node: u8, mesh: &str) -> Vec<String> {
    let token = NODES
        .iter()
        .map(|node| dir.join(name(*node)).join("admin-user-token"))
        .find(|file| file.exists());
    let trust = TlsTrustRoots::from_ca_file(&dir.join("ca/ca.crt")).unwrap();
    let api = TestHttpClient::new(HttpTarget::Tls((ip(node), API).into(), trust))
        .with_token_file(&token.unwrap())
        .unwrap();
    let api = api
        .with_mode(ConnectionMode::NewConnection)
        .with_deadline(patience::scaled(Duration::from_secs(10)));
    let (meshes, _) = wait_through(
        &format!("mesh {mesh} is written at node {node}"),
        patience::scaled(START),
        POLL,
        async || {
            let wanted = json!({"type": "Mesh", "name": mesh});
            // Retry on errors, because a node closes the connection while no node is active.
            let written = api
                .put(&format!("/meshes/{mesh}"), &wanted)
                .await
                .and_then(ursa_harness::client::TimedResponse::success);
            if let Err(error) = written {
                return Ok(PollOutcome::NotYet(error.to_string()));
            }
            Ok(match api.get_json("/meshes").await {
                Ok(meshes) => PollOutcome::Ready(meshes),
                Err(error) => PollOutcome::NotYet(error.to_string()),
            })
        },
    )
    .await
    .unwrap();
    let items = meshes["items"].as_array().cloned().unwrap_or_default();
    items
        .iter()
        .filter_map(|item: &Value| item["name"].as_str().map(str::to_owned))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_zone_node_takes_over_with_all_data() {
    network::isolate();
    let bin = Path::new(env!("CARGO_BIN_EXE_chaos")).parent().unwrap();
    let (zone_cp, global_cp) = (bin.join("zone-cp"), bin.join("global-cp"));
    assert!(zone_cp.exists() && global_cp.exists(), "build the programs first: make build");
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path();
    let ca = dir.join("ca").display().to_string();
    let builder = MeshBuilder::new(TestMeshPaths {
        bin: bin.to_owned(),
        envoy: PathBuf::new(),
        data: dir.to_owned(),
    });
    let group = RaftGroup {
        pki: dir.to_owned(),
        members: NODES.map(|node| (node.into(), ip(node))).into(),
    };
    builder.operate(&["pki", "init", "--out", &ca, "--cluster", "east"]).await.unwrap();
    for node in NODES {
        let (id, out) = (node.to_string(), group.node_pki(node.into()).display().to_string());
        let mut arguments = vec!["pki", "node", "--ca", &ca, "--id", &id, "--out", &out];
        // Each certificate covers the addresses of all nodes. A standby node forwards connections to the active node, so a client can get
        // the active node's certificate at any address.
        let addresses = NODES.map(|node| ip(node).to_string());
        addresses.iter().for_each(|address| arguments.extend(["--address", address]));
        builder.operate(&arguments).await.unwrap();
    }
    let fleet = ProcessFleet::new(dir).unwrap();
    for node in NODES {
        let process = builder.control_plane(Some("east"), &name(node), ip(node));
        fleet.start(process.member(node.into(), &group).spec().unwrap()).unwrap();
    }
    for node in NODES {
        fleet.wait_ready(&name(node), patience::scaled(START)).await.unwrap();
    }
    let first = active(&NODES).await;
    let others: Vec<u8> = NODES.into_iter().filter(|node| *node != first).collect();
    assert_eq!(
        write(dir, others[0], "one").await,
        ["default", "one"],
        "a node that stands by passes it on"
    );

    fleet.signal(&name(first), Signal::SIGKILL).unwrap();
    fleet.wait_gone(&name(first), patience::scaled(START)).await.unwrap();
    assert_ne!(active(&others).await, first);
    for (node, mesh) in others.iter().zip(["three", "two"]) {
        assert!(write(dir, *node, mesh).await.contains(&"one".to_owned()));
    }

    // The killed node restarts, and goes on standby.
    fleet.restart(&name(first)).unwrap();
    fleet.wait_ready(&name(first), patience::scaled(START)).await.unwrap();
    assert_ne!(active(&NODES).await, first);
    assert_eq!(write(dir, first, "four").await, ["default", "four", "one", "three", "two"]);
}
