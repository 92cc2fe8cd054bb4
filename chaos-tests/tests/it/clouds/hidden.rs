//! Tests calls through the relay zone `hub` to zones that accept no inbound connections. The tests check the results that the callers saw.
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use serde_json::json;
use tokio::net::TcpListener;
use ursa_harness::clouds::TestMesh;
use ursa_harness::clouds::balancer::TcpLoadBalancer;
use ursa_harness::clouds::proxies::{BackendDestination, PORTS, resource};
use ursa_harness::mesh::topology::port;
use ursa_test_kit::links::NatControl;
use ursa_test_kit::wait;
use ursa_test_kit::workloads::{CallSpec, HttpBodyProfile, ObservedCall, WorkloadClient, WorkloadProtocol};

use super::calls::{DESTINATIONS, calls, mesh, shares};
use super::control_plane::serve_tunnels;
use super::{clouds, link};

/// The ports of the relay's two ingresses, behind the load balancer at port 443.
const RELAY_PORTS: [u16; 2] = [11_001, 11_002];
const HIDDEN: [&str; 2] = ["--relay", "hub"];

/// Starts the relay's `ingress-1` or `ingress-2`.
async fn start_relay(clouds: &mut TestMesh, number: u8) {
    let port = RELAY_PORTS[usize::from(number) - 1].to_string();
    let flags = ["--port", &port, "--advertised-port", "443"];
    clouds.start_ingress_in("hub", number, &flags).await.unwrap();
}

/// Starts the zone `hub` with `ingress-1`, and the zone `west` behind a NAT with `ingress-3`.
async fn hide_west(clouds: &mut TestMesh) -> (TcpLoadBalancer, NatControl) {
    clouds.start_zone("hub", port::KDS, &[]).await.unwrap();
    let balancer = TcpLoadBalancer::start(&clouds.hub, 443, RELAY_PORTS[0]).await.unwrap();
    let nat = clouds.network.add_nat(&[&clouds.west], Duration::from_secs(350));
    clouds.network.cut(&clouds.east, &clouds.west);
    clouds.network.set_link(&clouds.hub, &clouds.west, link(20));
    start_relay(clouds, 1).await;
    clouds.start_ingress_in("west", 3, &HIDDEN).await.unwrap();
    (balancer, nat)
}

async fn check_says(clouds: &TestMesh, text: &str) {
    let check = async || clouds.ursactl(&["check"]).await.unwrap().1;
    wait::for_state(&format!("`check` says {text:?}"), check, |output| output.contains(text)).await;
}

async fn recovers(caller: &WorkloadClient) {
    wait::for_state(
        "a call passes",
        async || caller.call(CallSpec::default()).await,
        ObservedCall::is_ok,
    )
    .await;
}

/// Returns the frontend's counters that tell which connections broke, and whether a ping ended them.
async fn broken_connections(clouds: &TestMesh) -> String {
    let (_, stats) = clouds.ursactl(&["inspect", "proxy", "frontend", "--type", "stats"]).await.unwrap();
    let names = ["_timeout", "_with_active_rq", "_reset", "_connect_fail"];
    let tells = |line: &&str| names.iter().any(|name| line.contains(name)) && !line.ends_with(": 0");
    Vec::from_iter(stats.lines().filter(tells)).join("\n")
}

fn tunnels_of(clouds: &TestMesh, ingress: &str, zone: &str) -> usize {
    let is_opened = |line: &&str| line.contains("a hidden zone has opened a tunnel") && line.contains(zone);
    clouds.log(ingress).lines().filter(is_opened).count()
}

#[tokio::test]
async fn hidden_zone_gets_its_share_and_comes_back_after_faults() {
    let data = tempfile::tempdir().unwrap();
    let Some(mut clouds) = mesh(&data).await else { return };
    let (_balancer, nat) = hide_west(&mut clouds).await;
    let mut backends = Vec::new();
    for (zone, number) in [("west", 1), ("west", 2), ("hub", 3)] {
        backends.push(clouds.start_backend_in(zone, number).await.unwrap());
    }
    let (mut of_west, mut of_all) = (Vec::new(), Vec::new());
    for (to, instances, callers) in [
        (BackendDestination::West, 2, &mut of_west),
        (BackendDestination::AllZones, 3, &mut of_all),
    ] {
        for (_, protocol, _) in PORTS {
            let caller = clouds.caller(to, protocol).await.unwrap();
            let is_even = |shares: &BTreeMap<String, usize>| shares.len() == instances && shares.values().all(|n| (9..=11).contains(n));
            let what = format!("calls to {to:?} in {protocol:?} reach {instances} instances evenly");
            wait::for_state(&what, async || shares(&caller, calls(10 * instances)).await, is_even).await;
            callers.push(caller);
        }
    }
    let large = CallSpec::post(HttpBodyProfile::bytes(20_000_000)).download(HttpBodyProfile::bytes(20_000_000));
    let outcome = of_west[0].call(large).await;
    assert!(outcome.is_ok() && outcome.bytes == 20_000_000, "{outcome:?}");
    check_says(&clouds, "Hidden zone west is called through hub").await;
    let (_, why) = clouds
        .ursactl(&["why", "frontend", "backend.svc.west.mesh.local:80"])
        .await
        .unwrap();
    assert!(why.contains("through its relay hub"), "{why}");

    nat.forget_connections();
    join_all(of_west.iter().map(recovers)).await;

    clouds.network.cut(&clouds.hub, &clouds.west);
    check_says(&clouds, "Other zones cannot call zone west").await;
    for caller in &of_all {
        let only_hub = |shares: &BTreeMap<String, usize>| shares.keys().eq(["backend-3"]);
        wait::for_state(
            "calls fail over to the relay's zone",
            async || shares(caller, calls(9)).await,
            only_hub,
        )
        .await;
    }
    clouds.network.restore(&clouds.hub, &clouds.west);
    join_all(of_west.iter().map(recovers)).await;

    clouds.signal("ingress-1", Signal::SIGKILL).unwrap().wait().await.unwrap();
    start_relay(&mut clouds, 1).await;
    join_all(of_west.iter().map(recovers)).await;
}

/// Delays the tunnel for longer than a ping may take on a direct path, while a quiet stream is open.
async fn a_congested_tunnel_breaks_no_stream(clouds: &TestMesh) {
    let caller = clouds.caller(BackendDestination::AllZones, WorkloadProtocol::Grpc).await.unwrap();
    // The relay's address can reach Envoy before the cluster that has the longer pings.
    let socket = ursa_test_kit::at_rest::admin_socket(&clouds.paths.data.join("frontend"));
    ursa_harness::at_rest::check(&[clouds.zone("east").unwrap()], &[], &[socket])
        .await
        .unwrap();
    recovers(&caller).await;
    clouds.network.set_link(&clouds.hub, &clouds.west, link(700));
    let quiet = CallSpec::post(HttpBodyProfile::bytes(100)).download(HttpBodyProfile::chunks(2, 100, Duration::from_secs(3)));
    let outcome = caller.call(quiet).await;
    clouds.network.set_link(&clouds.hub, &clouds.west, link(20));
    assert!(outcome.is_ok(), "{outcome:?}\n{}", broken_connections(clouds).await);
}

#[tokio::test]
async fn rolling_restarts_of_the_relay_and_of_the_hidden_ingress_lose_no_call() {
    let data = tempfile::tempdir().unwrap();
    let Some(mut clouds) = mesh(&data).await else { return };
    let (balancer, _nat) = hide_west(&mut clouds).await;
    let _backend = clouds.start_backend(1).await.unwrap();
    wait::until("both tunnels are open", async || tunnels_of(&clouds, "ingress-1", "west") == 2).await;
    a_congested_tunnel_breaks_no_stream(&clouds).await;
    // Use slow downloads, because a retry cannot hide a failure once the response has begun.
    let slow = CallSpec::post(HttpBodyProfile::bytes(100)).download(HttpBodyProfile::chunks(4, 100, Duration::from_millis(100)));
    let mut load = Vec::new();
    for to in DESTINATIONS {
        for (_, protocol, _) in PORTS {
            let caller = clouds.caller(to, protocol).await.unwrap();
            load.push(caller.call_steadily(slow.clone(), Duration::from_millis(200)));
        }
    }

    start_relay(&mut clouds, 2).await;
    balancer.send_to(RELAY_PORTS[1]);
    let tcp = clouds.caller(BackendDestination::West, WorkloadProtocol::Tcp).await.unwrap();
    assert_eq!(shares(&tcp, calls(5)).await, [("backend-1".to_owned(), 5)].into());
    assert_eq!(
        tunnels_of(&clouds, "ingress-2", "west"),
        0,
        "these calls used the sibling's tunnels"
    );

    let mut stopping = clouds.signal("ingress-1", Signal::SIGTERM).unwrap();
    wait::within("the relay's ingress stops", stopping.wait()).await.unwrap();
    let flags = [HIDDEN, ["--port", "10011"]].concat();
    clouds.start_ingress_in("west", 4, &flags).await.unwrap();
    let mut stopping = clouds.signal("ingress-3", Signal::SIGTERM).unwrap();
    wait::within("the hidden ingress stops", stopping.wait()).await.unwrap();

    let outcomes = join_all(load.into_iter().map(|calls| calls.stop())).await.concat();
    let failed: Vec<&ObservedCall> = outcomes.iter().filter(|outcome| !outcome.is_ok()).collect();
    assert!(
        failed.is_empty() && outcomes.len() > 50,
        "of {}: {failed:?}\n{}\n{}{}",
        outcomes.len(),
        broken_connections(&clouds).await,
        clouds.log("ingress-1"),
        clouds.log("ingress-3")
    );
    for ingress in ["ingress-1", "ingress-3"] {
        let log = clouds.log(ingress);
        assert!(log.contains("drained: nobody is connected"), "{log}");
    }
    // Envoy counts two attempts for each connection to a hidden zone, and one end.
    let open = async || {
        let traffic = clouds.zone("east").unwrap().get("/traffic").await.unwrap();
        let tcp = traffic["edges"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|edge| edge["to"]["port"] == "tcp");
        Vec::from_iter(tcp.map(|edge| edge["open"].clone()))
    };
    wait::for_state("no TCP connection counts as open", open, |open| {
        *open == vec![json!(0); DESTINATIONS.len()]
    })
    .await;
}

#[tokio::test]
async fn two_hidden_zones_call_each_other_through_an_http_proxy_and_neither_can_claim_the_other_name() {
    let data = tempfile::tempdir().unwrap();
    let Some(mut clouds) = clouds(&data, 1) else { return };
    clouds.start_global(port::KDS).await.unwrap();
    clouds.start_zones().await.unwrap();
    let _relay = hide_west(&mut clouds).await;
    let _backend = clouds.start_backend(1).await.unwrap();
    // Zone east reaches the relay only through the proxy, which is on the global's host.
    clouds.network.cut(&clouds.east, &clouds.hub);
    let (address, tunnels) = (clouds.nodes[0].socket(3128), Arc::<Mutex<Vec<String>>>::default());
    let record = tunnels.clone();
    let listen = async move { drop(tokio::spawn(serve_tunnels(TcpListener::bind(address).await.unwrap(), record))) };
    clouds.nodes[0].run(listen).await;

    let global = clouds.node(1).unwrap();
    let claim = json!([{"op": "replace", "path": "/transportSocket/typedConfig/sni", "value": "west.tunnel"}]);
    let patch = json!({"cluster": {"operation": "Patch", "match": {"name": "self_zoneingress_dial"}, "jsonPatches": claim}});
    let target = json!({"kind": "Dataplane", "labels": {"kuma.io/zone": "east"}});
    let impostor = json!({"targetRef": target, "default": {"appendModifications": [patch]}});
    global.put(resource("MeshProxyPatch", "impostor", impostor)).await.unwrap();
    clouds.proxy_environment = vec![("HTTPS_PROXY", format!("http://{address}"))];
    clouds.start_ingress_in("east", 4, &HIDDEN).await.unwrap();
    clouds.proxy_environment.clear();
    for to in DESTINATIONS {
        for (_, protocol, _) in PORTS {
            clouds.caller(to, protocol).await.unwrap();
        }
    }
    let is_refused = async || clouds.log("ingress-4").contains("did not accept the tunnel");
    wait::until("the relay refuses the impostor", is_refused).await;
    assert_eq!(
        (tunnels_of(&clouds, "ingress-1", "west"), tunnels_of(&clouds, "ingress-1", "east")),
        (2, 0)
    );
    let path = "/meshes/default/meshproxypatches/impostor";
    global.call(http::Method::DELETE, path, None).await.unwrap();

    let allow = json!([{"spiffeID": {"type": "Prefix", "value": "spiffe://default.west.mesh.local/"}}]);
    let permission = resource("MeshTrafficPermission", "west", json!({"rules": [{"default": {"allow": allow}}]}));
    global.put(permission).await.unwrap();
    let _backend = clouds.start_backend_in("east", 2).await.unwrap();
    let to_east = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend", "kuma.io/zone": "east"}, "port": 80});
    let networking = json!({"inbound": [{"port": 80, "servicePort": 9000}], "outbound": [{"port": 20_080, "backendRef": to_east}]});
    // A proxy in zone east has the same IP address as this sidecar in zone west.
    let ip = Ipv4Addr::new(127, 0, 2, 1);
    clouds.start_sidecar("west", ("till", "till"), ip, networking).await.unwrap();
    let till = WorkloadClient::start(WorkloadProtocol::Http1, (Ipv4Addr::LOCALHOST, 20_080).into());
    let till = clouds.west.run(till).await;
    recovers(&till).await;
    assert_eq!(shares(&till, calls(5)).await, [("backend-2".to_owned(), 5)].into());
    assert!(tunnels.lock().iter().all(|to| *to == clouds.hub.socket(443).to_string()));
}
