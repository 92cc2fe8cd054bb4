//! Tests the control planes over links with long round trips or low rates, and behind a company's HTTP proxy.
use std::process::Stdio;
use std::sync::Arc;

use base64::Engine as _;
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use ursa_harness::clouds::{TestMesh, node_name, until};
use ursa_harness::mesh::topology::port;
use ursa_test_kit::links::NamespacedHost;
use ursa_test_kit::wait;

use super::zone_checks::says;
use super::{clouds, link};

/// Runs `ursactl` on a host against node 1. Returns what it printed.
async fn ursactl(clouds: &TestMesh, host: &NamespacedHost, arguments: &[&str], environment: &[(&str, &str)]) -> String {
    let mut command = clouds.command("ursactl");
    command.args(arguments).envs(environment.iter().copied());
    command.args(["--address", &clouds.nodes[0].socket(port::API).to_string()]);
    command.args(["--ca-file", "ca/ca.crt", "--token-file", "global-1/admin-user-token"]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let output = host.start(command).await.unwrap().wait_with_output().await.unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

/// Creates a mesh at one node, and repeats that until it is acknowledged.
async fn create(clouds: &TestMesh, node: usize, name: &str) {
    let mesh = json!({"type": "Mesh", "name": name});
    until(name, async || clouds.node(node)?.put(mesh.clone()).await).await.unwrap();
}

#[tokio::test]
async fn distant_nodes_lose_no_write_on_latency_jump_failover_or_cut() {
    let data = tempfile::tempdir().unwrap();
    let Some(mut clouds) = clouds(&data, 3) else { return };
    clouds.start_global(port::KDS).await.unwrap();
    create(&clouds, 2, "near").await;

    clouds.link_nodes(link(280).loss(0.02));
    for id in 1..=3 {
        let status = async || clouds.node(id).unwrap().get("/cluster").await.unwrap_or_default();
        let follows = |status: &serde_json::Value| status["electionTimeoutMaxMs"].as_u64() >= Some(1800);
        wait::for_state("the timings follow the round trip", status, follows).await;
    }
    create(&clouds, 3, "far").await;
    let status = async || ursactl(&clouds, &clouds.nodes[0], &["cluster", "status"], &[]).await;
    let is_far = |word: &str| word.parse().is_ok_and(|millis: u64| (280..1000).contains(&millis));
    let shows_both = |text: &String| {
        text.split(" ms")
            .filter_map(|before| before.rsplit(' ').next())
            .filter(|word| is_far(word))
            .count()
            == 2
    };
    wait::for_state("`cluster status` shows the round trips", status, shows_both).await;

    let dead = clouds.leader().await.unwrap();
    clouds.signal(&node_name(dead), Signal::SIGKILL).unwrap().wait().await.unwrap();
    create(&clouds, dead % 3 + 1, "without-leader").await;
    clouds.start_node(dead).await.unwrap();
    let leader = clouds.leader().await.unwrap();
    clouds.network.cut(&clouds.nodes[leader - 1], &clouds.nodes[leader % 3]);
    create(&clouds, leader, "without-link").await;
    clouds.network.restore(&clouds.nodes[leader - 1], &clouds.nodes[leader % 3]);

    clouds.link_nodes(link(0));
    for id in 1..=3 {
        let meshes = until("a read", async || clouds.node(id)?.get("/meshes").await).await.unwrap();
        let names = meshes["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|mesh| mesh["name"].as_str().unwrap());
        assert_eq!(Vec::from_iter(names), ["default", "far", "near", "without-leader", "without-link"]);
    }

    for id in [2, 3] {
        clouds.signal(&node_name(id), Signal::SIGKILL).unwrap().wait().await.unwrap();
    }
    let nodes = ["There is no leader", "global-cp recover", "Node 2 at", "Node 3 at"];
    says(&clouds, "check", false, &nodes).await;
    says(&clouds, "get meshes", true, &["without-link", "which may be out of date"]).await;
}

#[tokio::test]
async fn large_write_passes_a_slow_link_and_reaches_a_zone() {
    let data = tempfile::tempdir().unwrap();
    let Some(mut clouds) = clouds(&data, 3) else { return };
    clouds.start_global(port::KDS).await.unwrap();
    clouds.start_zone("east", port::KDS, &[]).await.unwrap();
    // At this rate, the large write below takes two seconds on each link, which is four times the leader's lease.
    clouds.link_nodes(link(20).megabits(4));
    // The write takes seven seconds to reach the zone, which is longer than the timeout of the zone's health checks.
    let slow = link(150).megabits(1);
    clouds
        .nodes
        .iter()
        .for_each(|node| clouds.network.set_link(node, &clouds.east, slow));
    let random = rand::rngs::StdRng::seed_from_u64(1).random_iter::<u8>();
    let text = base64::engine::general_purpose::STANDARD.encode(Vec::from_iter(random.take(780_000)));
    let follower = clouds.node(clouds.leader().await.unwrap() % 3 + 1).unwrap();
    let secret = json!({"type": "Secret", "mesh": "default", "name": "large", "data": text});
    follower.put(secret).await.unwrap();
    follower.put(json!({"type": "Mesh", "name": "small"})).await.unwrap();
    let east = clouds.zone("east").unwrap();
    let stored = until("the zone has the secret", async || east.get("/meshes/default/secrets/large").await);
    assert!(stored.await.unwrap()["data"] == text);
    let events = east.get("/events?reason=GlobalDisconnected").await.unwrap();
    assert!(!events.to_string().contains("health check"), "{events}");

    let check = async || ursactl(&clouds, &clouds.nodes[0], &["check"], &[]).await;
    let round_trip = |text: &String| {
        text.split("round trip to a zone is ")
            .nth(1)?
            .split_once(" ms, to east")?
            .0
            .parse::<u32>()
            .ok()
    };
    wait::for_state("`check` shows the zone's round trip", check, |text| round_trip(text) >= Some(110)).await;
}

/// Serves `CONNECT`, and records the address of each tunnel.
pub(super) async fn serve_tunnels(listener: TcpListener, tunnels: Arc<Mutex<Vec<String>>>) {
    while let Ok((client, _)) = listener.accept().await {
        let tunnels = tunnels.clone();
        tokio::spawn(async move {
            let (mut client, mut head) = (BufReader::new(client), String::new());
            while !head.ends_with("\r\n\r\n") && client.read_line(&mut head).await? > 0 {}
            let address = head.strip_prefix("CONNECT ").unwrap().split(' ').next().unwrap();
            tunnels.lock().push(address.to_owned());
            let mut server = TcpStream::connect(address).await?;
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
            tokio::io::copy_bidirectional(&mut client, &mut server).await
        });
    }
}

#[tokio::test]
async fn zone_sync_and_ursactl_work_through_an_http_proxy() {
    let data = tempfile::tempdir().unwrap();
    let Some(mut clouds) = clouds(&data, 1) else { return };
    clouds.start_global(443).await.unwrap();
    let (global, tunnels) = (clouds.nodes[0].clone(), Arc::<Mutex<Vec<String>>>::default());
    // The HTTP proxy runs on west's host, and only that host can reach the global control plane.
    clouds.network.cut(&clouds.east, &global);
    let (address, record) = (clouds.west.socket(3128), tunnels.clone());
    let listen = async move { drop(tokio::spawn(serve_tunnels(TcpListener::bind(address).await.unwrap(), record))) };
    clouds.west.run(listen).await;
    let proxy = format!("http://{address}");

    clouds.start_zone("east", 443, &[("HTTPS_PROXY", &proxy)]).await.unwrap();
    assert!(tunnels.lock().contains(&global.socket(443).to_string()));
    let zones = ursactl(&clouds, &clouds.east, &["get", "zones"], &[("https_proxy", &proxy)]).await;
    assert!(zones.contains("east"), "{zones}");

    tunnels.lock().clear();
    let exception = [("HTTPS_PROXY", proxy.as_str()), ("NO_PROXY", "10.77.0.0/24")];
    let zones = ursactl(&clouds, &clouds.west, &["get", "zones"], &exception).await;
    assert!(zones.contains("east"), "{zones}");
    assert!(!tunnels.lock().contains(&global.socket(port::API).to_string()));
}
