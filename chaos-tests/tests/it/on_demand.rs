//! Tests on-demand loading of destinations with real sidecars: workload `web` in zone east calls services of zone west by name. The tests
//! check the results that the callers get. Cluster IPs and Pod addresses are tested by `zone-cp/tests/it/build_on_demand.rs` and `make
//! test-kubernetes`.
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures::future::join_all;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use ursa_harness::client::{HttpTarget, TestHttpClient};
use ursa_harness::clouds::proxies::resource;
use ursa_harness::mesh::topology::port;
use ursa_test_kit::redirected::{redirect_virtual_ips, resolve};
use ursa_test_kit::workloads::{CallFailure, CallSpec, WorkloadClient};
use ursa_test_kit::{patience, wait};

use crate::outages::mesh::{COLUMNS, OutageMesh, OutageProtocol, service_ref};
use crate::outages::verdicts::{items, until_right};

const HTTP: OutageProtocol = COLUMNS[0];

/// One instance of the workload `web`. The field is the instance's number.
#[derive(Clone, Copy)]
struct Web(u8);

impl Web {
    async fn start(mesh: &mut OutageMesh, number: u8) -> Self {
        let web = Self(number);
        mesh.clouds.proxy_environment = vec![
            ("KUMA_DNS_ENABLED", "true".to_owned()),
            ("KUMA_DNS_PROXY_PORT", web.port(15_300).to_string()),
            ("KUMA_DATAPLANE_RESOURCES_MAX_MEMORY_BYTES", (128 << 20).to_string()),
        ];
        let networking = json!({"transparentProxying": {"redirectPortOutbound": web.port(15_100), "ipFamilyMode": "IPv4"}});
        let (name, address) = (web.name(), Ipv4Addr::new(127, 0, 2, number));
        mesh.clouds
            .start_sidecar("east", (&name, "web"), address, networking)
            .await
            .unwrap();
        mesh.clouds.proxy_environment.clear();
        web.take_calls(mesh).await;
        web
    }

    fn name(self) -> String {
        format!("web-{}", self.0)
    }

    fn port(self, first: u16) -> u16 {
        first + u16::from(self.0)
    }

    /// Redirects new connections to virtual IPs on the host of zone east to this instance's sidecar.
    async fn take_calls(self, mesh: &OutageMesh) {
        mesh.clouds.east.run(async move { redirect_virtual_ips(self.port(15_100)) }).await;
    }

    async fn resolve(self, mesh: &OutageMesh, service: &str) -> Result<Ipv4Addr, &'static str> {
        let hostname = format!("{service}.svc.west.mesh.local");
        mesh.clouds.east.run(resolve(self.port(15_300), hostname)).await
    }

    async fn caller(self, mesh: &OutageMesh, service: &str, column: OutageProtocol) -> WorkloadClient {
        caller_at(mesh, self.resolve(mesh, service).await.unwrap(), column).await
    }

    /// Returns the services that this instance's sidecar has loaded, each with the reason why it was loaded.
    async fn services(self, mesh: &OutageMesh) -> Vec<String> {
        let path = format!("/meshes/default/dataplanes/{}/_destinations", self.name());
        let answer = mesh.clouds.zone("east").unwrap().get(&path).await.unwrap_or_default();
        let text = |item: &Value| Some(format!("{} {}", item["kri"].as_str()?.split('_').nth(5)?, item["cause"].as_str()?));
        let lists = ["items", "widelyPermitted"].map(|list| items(&answer, list));
        lists.iter().flat_map(|list| list.iter()).filter_map(text).collect()
    }

    async fn expect_services(self, mesh: &OutageMesh, expected: &[&str]) {
        let what = format!("{} has {expected:?}", self.name());
        wait::for_state(&what, async || self.services(mesh).await, |found| found == expected).await;
    }

    /// Reads one of Envoy's counters or gauges.
    async fn number(self, mesh: &OutageMesh, name: &str) -> u64 {
        let admin = TestHttpClient::new(HttpTarget::Unix(
            mesh.clouds.paths.data.join(self.name()).join("kuma-envoy-admin.sock"),
        ));
        let text = admin.get(&format!("/stats?filter={name}$")).await.unwrap().text();
        text.trim().rsplit(' ').next().unwrap().parse().unwrap_or(0)
    }
}

async fn caller_at(mesh: &OutageMesh, address: Ipv4Addr, column: OutageProtocol) -> WorkloadClient {
    mesh.clouds
        .east
        .run(WorkloadClient::start(column.protocol, (address, column.port).into()))
        .await
}

/// Starts a mesh with these services, and with so many others that its permission for everybody loads none in advance.
async fn start(services: &[&'static str]) -> Option<OutageMesh> {
    let mesh = start_small(services).await?;
    for number in 0..20 {
        let spec = json!({"match": {"type": "HostnameGenerator", "port": 80, "protocol": "tcp"}, "endpoints": [{"address": "127.0.0.1", "port": 9}]});
        mesh.global()
            .put(resource("MeshExternalService", &format!("unused-{number}"), spec))
            .await
            .unwrap();
    }
    let east = mesh.clouds.zone("east").unwrap();
    let unused = async || east.get("/meshes/default/meshexternalservices").await.unwrap();
    wait::for_state("zone east has the other services", unused, |list| items(list, "items").len() == 20).await;
    Some(mesh)
}

async fn start_small(services: &[&'static str]) -> Option<OutageMesh> {
    let mut mesh = OutageMesh::start().await?;
    for service in services {
        mesh.add_service(service, 1).await;
    }
    mesh.wait_for_services(services).await;
    let east = mesh.clouds.zone("east").unwrap();
    let has_ingress = |list: &Value| !items(list, "items").is_empty();
    let addresses = async || east.get("/meshes/default/meshzoneaddresses").await.unwrap();
    wait::for_state("zone east knows the ingress of west", addresses, has_ingress).await;
    Some(mesh)
}

fn call() -> CallSpec {
    CallSpec::default().deadline(patience::deadline())
}

async fn expect_success(caller: &WorkloadClient) {
    let outcome = caller.call(call()).await;
    assert!(outcome.is_ok(), "{outcome:?}");
}

async fn expect_event(mesh: &OutageMesh, reason: &str, words: &str) {
    let path = format!("/events?reason={reason}");
    let events = async || mesh.global().get(&path).await.unwrap().to_string();
    wait::for_state(&format!("{reason} names {words}"), events, |text| text.contains(words)).await;
}

#[tokio::test]
async fn first_calls_to_on_demand_services_succeed_and_apply_policies_once() {
    const CALLED: [&str; 4] = ["a", "b", "c", "d"];
    let Some(mut mesh) = start(&["a", "b", "c", "d", "named", "routed"]).await else {
        return;
    };
    let log = mesh.clouds.paths.data.join("calls.log");
    let format = json!({"type": "Plain", "plain": "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT% %DOWNSTREAM_LOCAL_ADDRESS%"});
    let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"backends": [{"type": "File", "file": {"path": log, "format": format}}]}}]);
    let mut backend = service_ref("a");
    backend["port"] = 80.into();
    let rules = json!([{"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "default": {"backendRefs": [backend]}}]);
    let web = json!([{"spiffeID": {"type": "Exact", "value": "spiffe://default.east.mesh.local/workload/web"}}]);
    let named = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": "named"}});
    for policy in [
        resource("MeshAccessLog", "calls", json!({"to": to})),
        resource(
            "MeshHTTPRoute",
            "to-a",
            json!({"to": [{"targetRef": service_ref("routed"), "rules": rules}]}),
        ),
        resource(
            "MeshTrafficPermission",
            "web",
            json!({"targetRef": named, "rules": [{"default": {"allow": web}}]}),
        ),
    ] {
        mesh.global().put(policy).await.unwrap();
    }
    let web = Web::start(&mut mesh, 1).await;
    web.expect_services(&mesh, &["named permitted"]).await;
    assert_eq!(web.resolve(&mesh, "nobody").await, Err("NXDOMAIN"));
    let parent = mesh.clouds.east.run(resolve(web.port(15_300), "svc.west.mesh.local".into()));
    assert_eq!(parent.await, Err("no address"));
    let (_, why) = mesh.clouds.ursactl(&["why", "web", "b:81"]).await.unwrap();
    assert!(why.contains("at the first call"), "{why}");

    let mut expected = Vec::new();
    let bursts = CALLED.iter().zip(COLUMNS).map(async |(service, column)| {
        let caller = web.caller(&mesh, service, column).await;
        join_all((0..50).map(|_| expect_success(&caller))).await;
        vec![format!("127.0.0.1 {}:{}", web.resolve(&mesh, service).await.unwrap(), column.port); 50]
    });
    expected.extend(join_all(bursts).await.concat());
    expected.sort();
    let lines = async || {
        let mut lines = Vec::from_iter(std::fs::read_to_string(&log).unwrap_or_default().lines().map(str::to_owned));
        lines.sort();
        lines
    };
    wait::for_state("each call is logged once", lines, |lines| *lines == expected).await;
    until_right("each call is counted once", async || {
        let picture = mesh.global().get("/traffic?window=1h").await.unwrap();
        let calls = Vec::from_iter(items(&picture, "edges").iter().map(|edge| &edge["calls"]));
        Vec::from_iter((calls != [50; 4]).then(|| picture.to_string()))
    })
    .await;
    assert_eq!(web.number(&mesh, "cluster_manager.active_clusters").await, 4 + 2 + 5 * 4 + 4);

    let heap = web.number(&mesh, "fixed_heap.pressure").await;
    assert!((1..90).contains(&heap), "{heap} % of the memory limit");

    let first = web.caller(&mesh, "routed", HTTP).await.call(call()).await;
    assert!(first.instance.as_ref().is_some_and(|name| name.starts_with("a-")), "{first:?}");
    let (_, shown) = mesh.clouds.ursactl(&["inspect", "proxy", "web-1"]).await.unwrap();
    assert!(
        shown.contains("the proxy has called it") && shown.contains("a permission names it"),
        "{shown}"
    );
    let (_, lists) = mesh.clouds.ursactl(&["suggest", "reachable-backends"]).await.unwrap();
    let is_listed = |service: &str| lists.contains(&format!("display-name: {service}\n"));
    assert!(
        CALLED.into_iter().chain(["routed"]).all(is_listed) && !is_listed("named"),
        "{lists}"
    );
}

#[tokio::test]
async fn called_destinations_are_remembered_and_work_during_zone_outage() {
    let Some(mut mesh) = start(&["a", "b", "c"]).await else { return };
    let (second, first) = (Web::start(&mut mesh, 2).await, Web::start(&mut mesh, 1).await);
    let lasting = first.caller(&mesh, "a", COLUMNS[2]).await.reuse_connections();
    expect_success(&lasting).await;
    let never_called = caller_at(&mesh, first.resolve(&mesh, "b").await.unwrap(), HTTP).await;
    second.expect_services(&mesh, &["a remembered"]).await;
    let has_names = |number: &u64| *number >= 4;
    wait::for_state(
        "web-2 has the listeners",
        async || second.number(&mesh, "total_listeners_active").await,
        has_names,
    )
    .await;
    let names = mesh.clouds.paths.data.join("web-2/stored-config");
    wait::until("web-2 has the name", async || {
        std::fs::read(&names).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains("a.svc"))
    })
    .await;

    mesh.clouds.signal("east", Signal::SIGKILL).unwrap().wait().await.unwrap();
    second.take_calls(&mesh).await;
    for column in COLUMNS {
        expect_success(&second.caller(&mesh, "a", column).await).await;
    }
    let (refused, name) = tokio::join!(never_called.call(call()), second.resolve(&mesh, "c"));
    assert!(!refused.is_ok() && refused.failure != Some(CallFailure::Timeout), "{refused:?}");
    assert_eq!(name, Err("SERVFAIL"));

    mesh.clouds.start_zone("east", port::KDS, &[]).await.unwrap();
    expect_event(&mesh, "FirstCallFailed", "calls to b (241.").await;
    expect_event(&mesh, "FirstCallFailed", "c.svc.west.mesh.local").await;
    expect_success(&never_called).await;
    first.expect_services(&mesh, &["a called", "b remembered"]).await;
    Web::start(&mut mesh, 3)
        .await
        .expect_services(&mesh, &["a remembered", "b remembered"])
        .await;

    let all = json!({"type": "Mesh", "name": "default", "labels": {"ursa.io/destinations": "all"}});
    mesh.global().put(all).await.unwrap();
    first.expect_services(&mesh, &[]).await;
    let has_all = async || first.number(&mesh, "total_listeners_active").await == 2 + 3 * 4 + 20;
    wait::until("the label gives web-1 all services", has_all).await;
    // Check that no listener or filter chain is draining. A successful call alone would not prove that they are unchanged, because Envoy
    // keeps their old connections open until the drain time ends.
    for gauge in ["total_listeners_draining", "total_filter_chains_draining"] {
        assert_eq!(first.number(&mesh, gauge).await, 0, "{gauge}");
    }
    expect_success(&lasting).await;
    assert_eq!(first.number(&mesh, "tcp.self_on_demand.downstream_cx_total").await, 1);
}

#[tokio::test]
async fn first_call_in_a_small_mesh_works_during_zone_outage() {
    let Some(mut mesh) = start_small(&["a"]).await else { return };
    let web = Web::start(&mut mesh, 1).await;
    web.expect_services(&mesh, &["web widelyPermitted", "a widelyPermitted"]).await;
    let listeners = async || web.number(&mesh, "total_listeners_active").await;
    wait::for_state("web-1 has the listeners", listeners, |number| *number >= 2 + 4).await;
    web.resolve(&mesh, "a").await.unwrap();
    mesh.clouds.signal("east", Signal::SIGKILL).unwrap().wait().await.unwrap();
    for column in COLUMNS {
        expect_success(&web.caller(&mesh, "a", column).await).await;
    }
}

/// Opens and closes a connection to each of 3,000 consecutive virtual IPs that belong to no service.
async fn scan(mesh: &OutageMesh, first: [u8; 4]) {
    let addresses = (0..3000).map(move |step| SocketAddr::from((Ipv4Addr::from_bits(u32::from_be_bytes(first) + step), 80)));
    let scanning = async move {
        for address in addresses {
            drop(tokio::time::timeout(Duration::from_secs(5), TcpStream::connect(address)).await);
        }
    };
    mesh.clouds.east.run(scanning).await;
}

#[tokio::test]
async fn address_scan_is_limited_with_and_without_the_zone() {
    let Some(mut mesh) = start(&["a", "b"]).await else { return };
    let first = Web::start(&mut mesh, 1).await;
    scan(&mesh, [242, 1, 0, 0]).await;
    expect_event(&mesh, "AddressesScanned", "web-1").await;
    expect_success(&first.caller(&mesh, "a", HTTP).await).await;
    let waited = first.number(&mesh, "tcp.self_on_demand.downstream_cx_total").await;
    scan(&mesh, [242, 2, 0, 0]).await;
    assert_eq!(first.number(&mesh, "tcp.self_on_demand.downstream_cx_total").await, waited);
    assert!(first.number(&mesh, "cluster_manager.active_clusters").await <= 256 + 11);

    let second = Web::start(&mut mesh, 2).await;
    mesh.clouds.signal("east", Signal::SIGKILL).unwrap().wait().await.unwrap();
    wait::until("Envoy knows that the zone is away", async || {
        second.number(&mesh, "runtime.admin_overrides_active").await == 1
    })
    .await;
    scan(&mesh, [242, 3, 0, 0]).await;
    let refused = async || second.number(&mesh, "self_on_demand_without_zone.rate_limited").await;
    wait::for_state("all but 1,000 connections are closed at once", refused, |count| *count >= 2000).await;
    mesh.clouds.start_zone("east", port::KDS, &[]).await.unwrap();
    expect_event(&mesh, "AddressesScanned", "web-2").await;
    let caller = second.caller(&mesh, "b", HTTP).await;
    wait::until("a first call works again", async || caller.call(call()).await.is_ok()).await;
}
