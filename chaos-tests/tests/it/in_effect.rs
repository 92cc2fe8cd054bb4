//! What Ursa says that its proxies run, beside what real callers get: after `--wait`, with a frozen Envoy, with a refused configuration, and
//! with a listener that never becomes active.
use std::net::Ipv4Addr;

use http::Method;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use ursa_harness::clouds::TestMesh;
use ursa_harness::clouds::proxies::{BackendDestination, resource};
use ursa_harness::mesh::topology::port;
use ursa_test_kit::links::NamespacedHost;
use ursa_test_kit::wait;
use ursa_test_kit::workloads::{CallSpec, WorkloadClient, WorkloadProtocol};

use crate::outages::verdicts::items;

/// Returns a policy for the proxies of one workload.
fn policy(kind: &str, name: &str, workload: &str, mut spec: Value) -> Value {
    spec["targetRef"] = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": workload}});
    resource(kind, name, spec)
}

fn denial() -> Value {
    let everybody = json!([{"spiffeID": {"type": "Prefix", "value": "spiffe://default."}}]);
    policy(
        "MeshTrafficPermission",
        "shut",
        "backend",
        json!({"rules": [{"default": {"deny": everybody}}]}),
    )
}

fn patch(name: &str, workload: &str, modification: Value) -> Value {
    policy(
        "MeshProxyPatch",
        name,
        workload,
        json!({"default": {"appendModifications": [modification]}}),
    )
}

/// Runs `ursactl`, and returns whether it succeeded and all that it printed.
pub(crate) async fn ursactl(clouds: &TestMesh, words: &str) -> (bool, String) {
    let (succeeded, output, notes) = clouds.ursactl_with_notes(&Vec::from_iter(words.split(' '))).await.unwrap();
    (succeeded, output + &notes)
}

pub(crate) async fn apply(clouds: &TestMesh, resource: &Value, flags: &str) -> (bool, String) {
    std::fs::write(clouds.paths.data.join("change.json"), resource.to_string()).unwrap();
    ursactl(clouds, &format!("apply -q -f change.json --wait{flags}")).await
}

#[track_caller]
pub(crate) fn expect((succeeded, text): (bool, String), success: bool, parts: &[&str]) {
    assert!(
        succeeded == success && parts.iter().all(|part| text.contains(part)),
        "{succeeded}, {parts:?}: {text}"
    );
}

/// Makes one call with each caller, without a retry, and returns which of them succeeded.
async fn calls(callers: &[WorkloadClient]) -> Vec<bool> {
    futures::future::join_all(callers.iter().map(async |caller| caller.call(CallSpec::default()).await.is_ok())).await
}

/// Returns the state and the revision of a proxy, as `ursactl get proxies` shows them.
async fn shown(clouds: &TestMesh, proxy: &str) -> (String, u64) {
    let (_, table) = clouds.ursactl(&["proxies"]).await.unwrap();
    let row = table.lines().find(|row| row.starts_with(proxy)).unwrap();
    let cell = |column: &str| row[table.find(column).unwrap()..].split(' ').next().unwrap();
    (cell("STATUS").to_owned(), cell("REVISION").parse().expect(&table))
}

/// Starts an ingress of zone west that never becomes ready by itself, and returns when the zone has held it.
async fn start_held_ingress(clouds: &mut TestMesh, number: u8) {
    let (port, host) = ((port::INGRESS + 10 + u16::from(number)).to_string(), clouds.host("west").clone());
    let is_refusing = wait::until("it refuses", async || ask_ingress(&host, number, "/accepted").await == Some(503));
    let flags = ["--port", port.as_str()];
    tokio::select! {
        started = clouds.start_ingress_in("west", number, &flags) => panic!("it is not held: {started:?}"),
        () = is_refusing => {}
    }
}

/// Returns the status with which an ingress answers at its readiness port.
async fn ask_ingress(host: &NamespacedHost, number: u8, path: &'static str) -> Option<u16> {
    host.run(async move {
        let mut stream = TcpStream::connect((Ipv4Addr::new(127, 0, 3, number), port::READINESS)).await.ok()?;
        let (request, mut start) = (format!("GET {path} HTTP/1.0\r\n\r\n"), [0; 12]);
        stream.write_all(request.as_bytes()).await.ok()?;
        stream.read_exact(&mut start).await.ok()?;
        String::from_utf8_lossy(&start[9..]).parse().ok()
    })
    .await
}

#[tokio::test]
async fn ingress_that_rejects_its_config_is_only_a_last_resort() {
    let data = tempfile::tempdir().unwrap();
    let Some(mut clouds) = crate::clouds::clouds(&data, 1) else {
        return;
    };
    clouds.start_global(port::KDS).await.unwrap();
    clouds.start_zones().await.unwrap();
    let _servers = clouds.start_backend(1).await.unwrap();
    clouds.start_ingress(1, port::INGRESS).await.unwrap();
    let (west, host) = (clouds.zone("west").unwrap(), clouds.host("west").clone());
    let refuse = async |name: &str| {
        let log = json!([{"type": "File", "file": {"path": "/no/such/folder"}}]);
        let target = json!({"kind": "Dataplane", "labels": {"kuma.io/display-name": name}});
        let spec = json!({"targetRef": target, "rules": [{"default": {"backends": log}}]});
        west.put(resource("MeshAccessLog", name, spec)).await.unwrap();
    };
    let answers = async |number: u8, path: &'static str, status: u16| {
        let what = format!("ingress-{number} answers {path} with {status}");
        wait::for_state(&what, async || ask_ingress(&host, number, path).await, |now| *now == Some(status)).await
    };
    refuse("ingress-2").await;
    refuse("ingress-3").await;
    start_held_ingress(&mut clouds, 2).await;
    start_held_ingress(&mut clouds, 3).await;
    let caller = clouds.caller(BackendDestination::West, WorkloadProtocol::Http1).await.unwrap();
    let addresses = west.get("/meshes/default/meshzoneaddresses").await.unwrap();
    assert_eq!(items(&addresses, "items").len(), 1, "{addresses}");
    assert_eq!(ask_ingress(&host, 2, "/ready").await, Some(503));
    assert!(clouds.log("ingress-2").contains("gets no calls"), "{}", clouds.log("ingress-2"));

    west.call(Method::DELETE, "/meshes/default/meshaccesslogs/ingress-2", None)
        .await
        .unwrap();
    answers(2, "/ready", 200).await;
    answers(2, "/accepted", 200).await;
    assert_eq!(ask_ingress(&host, 3, "/ready").await, Some(503));

    // One good ingress leaves, and the other begins to refuse too. It stays ready.
    let _ending = clouds.signal("ingress-2", Signal::SIGTERM).unwrap();
    refuse("ingress-1").await;
    answers(3, "/ready", 200).await;
    answers(1, "/accepted", 503).await;
    assert_eq!(ask_ingress(&host, 1, "/ready").await, Some(200));
    wait::until("a call succeeds", async || caller.call(CallSpec::default()).await.is_ok()).await;
    clouds.ending.not_at_rest("the ingresses refuse their access logs");
}

#[tokio::test]
async fn change_is_in_effect_only_where_envoy_runs_it() {
    let data = tempfile::tempdir().unwrap();
    let Some(mut clouds) = crate::clouds::clouds(&data, 1) else {
        return;
    };
    clouds.start_global(port::KDS).await.unwrap();
    clouds.start_zones().await.unwrap();
    let _servers = clouds.start_backend(1).await.unwrap();
    clouds.start_ingress(1, port::INGRESS).await.unwrap();
    let global = clouds.node(1).unwrap();
    let mut callers = Vec::new();
    for protocol in [WorkloadProtocol::Http1, WorkloadProtocol::Grpc, WorkloadProtocol::Tcp] {
        callers.push(clouds.caller(BackendDestination::West, protocol).await.unwrap());
    }

    // The first call after the command already meets the change.
    expect(apply(&clouds, &denial(), "").await, true, &["is in east, west.", "In effect at"]);
    assert_eq!(calls(&callers).await, [false; 3]);
    expect(
        ursactl(&clouds, "delete mtp shut --wait").await,
        true,
        &["In effect at 1 of 1 proxy."],
    );
    assert_eq!(calls(&callers).await, [true; 3]);

    let east = clouds.zone("east").unwrap();
    let own = policy(
        "MeshTimeout",
        "own",
        "frontend",
        json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": "7s"}}]}),
    );
    let answer = east
        .call(Method::PUT, "/meshes/default/meshtimeouts/own?waitForProxies=50s", Some(own))
        .await
        .unwrap();
    assert_eq!(
        answer.headers["ursa-in-effect"],
        "true",
        "a zone waits for its own proxies: {}",
        answer.text()
    );

    // A frozen Envoy delays only the changes that affect it.
    clouds.signal_envoy("backend-1", Signal::SIGSTOP).unwrap();
    let path = "/meshes/default/meshtrafficpermissions/shut?wait=30s&waitForProxies=1s";
    let answer = global.call(Method::PUT, path, Some(denial())).await.unwrap();
    assert_eq!(
        ["ursa-applied", "ursa-in-effect"].map(|name| &answer.headers[name]),
        ["true", "false"]
    );
    let lagging = ["backend-1 in west does not run the change: its Envoy has not answered"];
    expect(apply(&clouds, &denial(), " --timeout 1s").await, false, &lagging);
    let timeout = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "7m"}}]});
    let timeout = policy("MeshTimeout", "idle", "frontend", timeout);
    expect(apply(&clouds, &timeout, "").await, true, &["In effect at 1 of 1 proxy."]);
    clouds.signal_envoy("backend-1", Signal::SIGCONT).unwrap();
    expect(ursactl(&clouds, "delete mtp shut --wait").await, true, &["In effect at"]);

    // Envoy refuses the first patch, and gets the cluster without it. It accepts the second, but never activates the listener.
    let newest = async || global.get("/_in-effect").await.unwrap()["revision"].as_u64().unwrap();
    let zero = json!({"cluster": {"operation": "Patch", "jsonPatches": [{"op": "replace", "path": "/connectTimeout", "value": "0s"}]}});
    let refused = [
        "In effect at 0 of 1 proxy.",
        "frontend in east does not run the change: its Envoy refused clusters",
    ];
    expect(apply(&clouds, &patch("zero", "frontend", zero), "").await, false, &refused);
    let with_zero = newest().await;
    let (_, why) = ursactl(&clouds, "why frontend 127.0.0.1:20080").await;
    assert!(why.contains("its newest configuration") && !why.contains("should work"), "{why}");
    let later = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "8m"}}]});
    let doubt = ["frontend in east still lacks an earlier change"];
    expect(
        apply(&clouds, &policy("MeshTimeout", "idle", "frontend", later), "").await,
        false,
        &doubt,
    );
    let manager = json!({
        "@type": "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
        "statPrefix": "extra",
        "rds": {"routeConfigName": "nowhere", "configSource": {"ads": {}, "initialFetchTimeout": "0s"}},
    });
    let listener = json!({
        "name": "extra",
        "address": {"socketAddress": {"address": "127.0.1.1", "portValue": 7777}},
        "filterChains": [{"filters": [{"name": "envoy.filters.network.http_connection_manager", "typedConfig": manager}]}],
    });
    let extra = patch(
        "extra",
        "backend",
        json!({"listener": {"operation": "Add", "value": listener.to_string()}}),
    );
    global.put(extra).await.unwrap();
    let with_extra = newest().await;
    for (proxy, lacks) in [("frontend", with_zero), ("backend-1", with_extra)] {
        let (_, revision) = wait::for_state("it is behind", async || shown(&clouds, proxy).await, |(state, _)| state == "behind").await;
        assert!(revision < lacks, "{proxy} is shown at {revision}, but lacks {lacks}");
    }
    let statistics = ursactl(&clouds, "inspect proxy backend-1 --type stats").await;
    expect(statistics, true, &["listener_manager.total_listeners_warming: 1"]);
    expect(
        ursactl(&clouds, "check").await,
        false,
        &["2 of 3 proxies do not run their newest configuration"],
    );
    let events = async |reason: &str| {
        let events = global.get(&format!("/events?reason={reason}")).await.unwrap();
        Vec::from_iter(items(&events, "items").iter().map(|event| event["message"].to_string())).join("\n")
    };
    let has_causes = |text: &String| text.contains("(refused): its Envoy refused") && text.contains("(held back): a listener");
    wait::for_state("the global has the events", async || events("ProxyBehind").await, has_causes).await;

    // When they catch up, all of that ends.
    expect(
        ursactl(&clouds, "delete meshproxypatch zero extra --wait").await,
        true,
        &["In effect at 3 of 3 proxies."],
    );
    let is_well = |(_, text): &(bool, String)| text.contains("All 3 proxies are connected and ready") && !text.contains("refused a");
    wait::for_state("check names no proxy", async || ursactl(&clouds, "check").await, is_well).await;
    assert!(shown(&clouds, "frontend").await.1 > with_extra);
    wait::for_state(
        "the events end",
        async || events("ProxyCaughtUp").await,
        |text| text.lines().count() >= 2,
    )
    .await;

    // Envoy never asks for the endpoints of a cluster that a patch removes. Later changes must not wait for that.
    let remove = json!({"cluster": {"operation": "Remove", "match": {"name": "kri_msvc_default_west__backend_tcp"}}});
    expect(
        apply(&clouds, &patch("remove", "frontend", remove), "").await,
        true,
        &["In effect at 1 of 1 proxy."],
    );
    let later = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"http": {"requestTimeout": "9s"}}}]});
    expect(
        apply(&clouds, &policy("MeshTimeout", "idle", "frontend", later), "").await,
        true,
        &["In effect at 1 of 1 proxy."],
    );

    // The proxies of a zone without its control plane keep letting callers in.
    expect(apply(&clouds, &denial(), "=all").await, true, &["In effect at 1 of 1 proxy."]);
    expect(ursactl(&clouds, "delete mtp shut --wait=all").await, true, &[]);
    clouds.signal("west", Signal::SIGKILL).unwrap().wait().await.unwrap();
    let is_offline = |(_, text): &(bool, String)| text.contains("Zone west is not connected");
    wait::for_state("west is offline", async || ursactl(&clouds, "check").await, is_offline).await;
    let doubt = ["In effect at 0 of 1 proxy.", "what the proxies of zone west run is not known"];
    expect(apply(&clouds, &denial(), "=all --timeout 1s").await, false, &[]);
    assert_eq!(calls(&callers[..1]).await, [true]);
    expect(ursactl(&clouds, "delete mtp shut --wait").await, true, &doubt);
}
