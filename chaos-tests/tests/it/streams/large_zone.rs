//! Tests calls and open streams through an ingress that keeps uncalled ports in tables, and to a service that passes 100 instances.
//! With `OLDER_PROGRAMS`, the caller and the ingress run the programs of that folder.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use http::Method;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use ursa_harness::builder::MeshComponent;
use ursa_harness::clouds::TestMesh;
use ursa_harness::clouds::proxies::{BackendDestination, PORTS, resource};
use ursa_harness::envoy_admin::EnvoyAdmin;
use ursa_harness::mesh::topology::port;
use ursa_test_kit::wait;
use ursa_test_kit::workloads::{CallSpec, HttpBodyProfile, WorkloadProtocol};

use super::held::{self, LongLivedStreams};
use super::{Bed, put};

const OF_WEST: &str = "kri_msvc_default_west__backend";
const OF_ALL: &str = "kri_mzsvc_default___backend";
const TABLES: &str = "cluster.self_zoneingress_tables.upstream_cx_total";
/// A caller has a host for each of the nine instances, and one at which the ingress chooses the instance.
const INSTANCES_AND_RESERVE: u64 = 10;

/// The numbers of the stand-ins that have had an HTTP connection.
type Reached = Arc<Mutex<BTreeSet<u8>>>;

async fn store(clouds: &TestMesh, zone: &str, (workload, number): (&str, u8), inbound: Value) {
    let networking = json!({"address": Ipv4Addr::new(127, 0, 9, number), "inbound": inbound});
    let (name, labels) = (format!("stored-{number}"), json!({"kuma.io/workload": workload}));
    let dataplane = json!({"type": "Dataplane", "mesh": "default", "name": name, "labels": labels, "networking": networking});
    clouds.zone(zone).unwrap().put(dataplane).await.unwrap();
}

/// Gives a zone a service with so many ports that its ingress uses tables.
async fn enlarge(clouds: &TestMesh, zone: &str) {
    let inbound = (1000..1101).map(|port| json!({"port": port, "servicePort": port + 1000})).collect();
    store(clouds, zone, ("filler", 250), inbound).await;
    let api = clouds.zone(zone).unwrap();
    wait::until("the zone has the service", async || {
        api.get("/meshes/default/meshservices/filler").await.is_ok()
    })
    .await;
}

/// Starts stand-ins for instances of the backend, which pass their connections on to the real one.
async fn start_stand_ins(clouds: &TestMesh, numbers: Range<u8>) -> Reached {
    let reached = Reached::default();
    for (number, port) in numbers.flat_map(|number| PORTS.map(|(port, ..)| (number, port))) {
        let reached = reached.clone();
        let listen = async move {
            let listener = TcpListener::bind((Ipv4Addr::new(127, 0, 9, number), port)).await.unwrap();
            tokio::spawn(async move {
                while let Ok((mut caller, _)) = listener.accept().await {
                    reached.lock().extend((port == 80).then_some(number));
                    let real = (Ipv4Addr::new(127, 0, 1, 1), port);
                    tokio::spawn(async move { tokio::io::copy_bidirectional(&mut caller, &mut TcpStream::connect(real).await?).await });
                }
            });
        };
        clouds.west.run(listen).await;
    }
    reached
}

async fn add_instances(clouds: &TestMesh, numbers: Range<u8>) {
    let inbound = PORTS.map(|(port, _, name)| json!({"port": port, "servicePort": 9000 + port, "name": name, "protocol": name}));
    for number in numbers {
        store(clouds, "west", ("backend", number), json!(inbound)).await;
    }
}

/// Returns the sum of a proxy's statistics whose names begin with `prefix`.
async fn stat(clouds: &TestMesh, proxy: &str, prefix: &str) -> u64 {
    let stats = EnvoyAdmin::in_work_dir(&clouds.paths.data.join(proxy)).stats().await.unwrap();
    stats.sum(|name| name.starts_with(prefix))
}

async fn caller_has_hosts(clouds: &TestMesh, hosts: u64) {
    let name = format!("cluster.{OF_WEST}_grpc.membership_total");
    wait::for_state(
        &format!("the caller has {hosts} hosts"),
        async || stat(clouds, "frontend", &name).await,
        |now| *now == hosts,
    )
    .await;
    let global = clouds.node(1).unwrap();
    wait::for_state(
        "all is in effect",
        async || global.get("/_in-effect?wait=2s").await.unwrap(),
        |answer| answer["inEffect"] == true,
    )
    .await;
}

/// Starts a mesh whose backend has nine instances, and has had no call. The last value keeps the backend's servers running.
async fn start(data: &tempfile::TempDir, is_hidden: bool, is_large: bool) -> Option<(TestMesh, Reached, impl Sized + use<>)> {
    let mut builder = crate::clouds::builder(data)?;
    if let Some(older) = std::env::var_os("OLDER_PROGRAMS").map(std::path::PathBuf::from) {
        builder = builder
            .older(MeshComponent::proxies("east"), older.clone())
            .older(MeshComponent::proxies("west"), older);
    }
    if is_hidden {
        builder = builder.hidden_zone("west", "hub");
    }
    let mut clouds = builder.start().await.unwrap();
    clouds.proxy_environment.push(("KUMA_DATAPLANE_DRAIN_TIME", "1s".into()));
    clouds.start_zones().await.unwrap();
    let mut servers = clouds.start_backend(1).await.unwrap();
    let web = held::replace_web_server(&clouds, &mut servers[0]).await;
    let reached = start_stand_ins(&clouds, 1..9).await;
    add_instances(&clouds, 1..9).await;
    if is_large {
        enlarge(&clouds, "west").await;
    }
    if is_hidden {
        enlarge(&clouds, "hub").await;
        clouds.start_ingress_in("hub", 3, &[]).await.unwrap();
    }
    clouds.start_ingress_in("west", 1, &[]).await.unwrap();
    caller_has_hosts(&clouds, INSTANCES_AND_RESERVE).await;
    Some((clouds, reached, (servers, web)))
}

/// Makes TCP calls until a statistic of the ingress counts one.
async fn call_until_counted(clouds: &TestMesh, to: BackendDestination, name: &str) {
    let caller = clouds.caller(to, WorkloadProtocol::Tcp).await.unwrap();
    wait::until(name, async || {
        caller.call(CallSpec::default()).await.is_ok() && stat(clouds, "ingress-1", name).await > 0
    })
    .await;
}

/// Opens the streams while the zone control plane is down, and then lets their TCP port get its own chain.
async fn first_calls_without_the_zone(mut clouds: TestMesh, reached: &Reached) -> Bed {
    assert_eq!(stat(&clouds, "ingress-1", "cluster.kri_").await, 0, "no port has a cluster");
    clouds.signal("west", Signal::SIGKILL).unwrap().wait().await.unwrap();
    let streams = LongLivedStreams::open(&clouds).await;
    // The caller keeps one connection for each instance, so a random choice of the ingress would miss some for good.
    let caller = clouds.caller(BackendDestination::West, WorkloadProtocol::Http1).await.unwrap();
    wait::until("each instance is reached", async || {
        caller.call(CallSpec::default()).await.is_ok() && reached.lock().len() == 8
    })
    .await;
    assert!(stat(&clouds, "ingress-1", TABLES).await >= 10);

    clouds.start_zone("west", port::KDS, &[]).await.unwrap();
    call_until_counted(&clouds, BackendDestination::West, &format!("tcp.{OF_WEST}_tcp.downstream_cx_total")).await;
    let mut bed = Bed { clouds, streams };
    bed.expect_closed(&[], "a port gets its chain").await;
    bed
}

#[tokio::test]
async fn uncalled_port_works_during_zone_outage_and_keeps_its_streams() {
    let data = tempfile::tempdir().unwrap();
    let Some((clouds, reached, _servers)) = start(&data, false, true).await else {
        return;
    };
    first_calls_without_the_zone(clouds, &reached).await;
}

#[tokio::test]
async fn nightly_called_ports_have_statistics_and_outlive_restarts() {
    let data = tempfile::tempdir().unwrap();
    let Some((clouds, reached, _servers)) = start(&data, false, true).await else {
        return;
    };
    let mut bed = first_calls_without_the_zone(clouds, &reached).await;
    let log = data.path().join("ingress.log");
    let file = json!({"path": log, "format": {"type": "Plain", "plain": "to %KUMA_DESTINATION_SERVICE%"}});
    let target = json!({"kind": "Dataplane", "labels": {"kuma.io/workload": "zone-ingress"}});
    let spec = json!({"targetRef": target, "rules": [{"default": {"backends": [{"type": "File", "file": file}]}}]});
    bed.change(&put(&resource("MeshAccessLog", "ingress", spec)), &[]).await;

    // A control plane that hangs only delays a first call.
    let zone = Pid::from_raw(bed.clouds.pid("west").unwrap().cast_signed());
    kill(zone, Signal::SIGSTOP).unwrap();
    let caller = bed.clouds.caller(BackendDestination::AllZones, WorkloadProtocol::Tcp).await;
    kill(zone, Signal::SIGCONT).unwrap();
    caller.unwrap();
    wait::for_state(
        "the log names the service",
        async || std::fs::read_to_string(&log).unwrap(),
        |text| text.contains("to backend"),
    )
    .await;
    call_until_counted(
        &bed.clouds,
        BackendDestination::AllZones,
        &format!("cluster.{OF_ALL}_tcp.upstream_cx_total"),
    )
    .await;
    call_until_counted(
        &bed.clouds,
        BackendDestination::AllZones,
        &format!("tcp.{OF_ALL}_tcp.downstream_cx_total"),
    )
    .await;
    assert!(!std::fs::read_to_string(&log).unwrap().contains("to -"));

    let later = LongLivedStreams::open(&bed.clouds).await;
    bed.stop_zone("west").await;
    bed.clouds.start_zone("west", port::KDS, &[]).await.unwrap();
    bed.expect_closed(&[], "the zone restarts").await;
    assert!(later.closed().await.is_empty());
    bed.clouds.start_ingress(2, port::INGRESS + 100).await.unwrap();
    assert_eq!(
        stat(&bed.clouds, "ingress-2", &format!("cluster.{OF_ALL}_tcp.membership_total")).await,
        9
    );
    assert_eq!(stat(&bed.clouds, "ingress-2", "cluster.kri_msvc_default_west__filler").await, 0);
}

/// Lets the backend grow past 100 instances and shrink again, first as it is and then while its zone is drained.
async fn grow_and_shrink(bed: &mut Bed) {
    start_stand_ins(&bed.clouds, 9..110).await;
    let mut grpc = Vec::new();
    let mut open_stream = async |clouds: &TestMesh, to| {
        let caller = clouds.caller(to, WorkloadProtocol::Grpc).await.unwrap();
        let stream = CallSpec::default().download(HttpBodyProfile::chunks(36_000, 8, Duration::from_millis(100)));
        grpc.push(tokio::spawn(async move {
            caller.call(stream.deadline(Duration::from_secs(3600))).await
        }));
    };
    let mut in_east = Vec::new();
    for is_drained in [false, true] {
        if is_drained {
            in_east.push(bed.clouds.start_backend_in("east", 2).await.unwrap());
            bed.clouds.start_ingress_in("east", 2, &[]).await.unwrap();
            bed.settle().await;
            bed.ursactl("zone drain west --now --force").await;
        }
        open_stream(&bed.clouds, BackendDestination::AllZones).await;
        add_instances(&bed.clouds, 9..110).await;
        let east = bed.clouds.zone("east").unwrap();
        let services = async || east.get("/meshes/default/meshservices").await.unwrap().to_string();
        wait::until("the caller's zone has the count", async || {
            services().await.contains(r#"instance-count":"110""#)
        })
        .await;
        caller_has_hosts(&bed.clouds, 100).await;
        for to in [BackendDestination::West, BackendDestination::AllZones] {
            open_stream(&bed.clouds, to).await;
        }
        bed.expect_closed(&[], "the service grows").await;
        let west = bed.clouds.zone("west").unwrap();
        for number in 9..110 {
            west.call(Method::DELETE, &format!("/meshes/default/dataplanes/stored-{number}"), None)
                .await
                .unwrap();
        }
        caller_has_hosts(&bed.clouds, INSTANCES_AND_RESERVE).await;
        bed.expect_closed(&[], "the service shrinks").await;
    }
    // Connections that were opened to more than 100 instances are renewed after 30 s. Their streams must outlast that.
    let renewed = format!("cluster.{OF_WEST}_grpc.upstream_cx_max_duration_reached");
    let caller = bed.clouds.caller(BackendDestination::West, WorkloadProtocol::Grpc).await.unwrap();
    let long = CallSpec::default()
        .download(HttpBodyProfile::chunks(32, 8, Duration::from_secs(1)))
        .deadline(Duration::from_secs(120));
    assert!(caller.call(long).await.is_ok());
    assert!(stat(&bed.clouds, "frontend", &renewed).await > 0);
    for stream in grpc {
        assert!(!stream.is_finished(), "{:?}", stream.await);
    }
}

#[tokio::test]
async fn nightly_streams_survive_growth_of_zone_and_service() {
    let data = tempfile::tempdir().unwrap();
    let Some((clouds, _, _servers)) = start(&data, false, false).await else {
        return;
    };
    let mut bed = Bed {
        streams: LongLivedStreams::open(&clouds).await,
        clouds,
    };
    enlarge(&bed.clouds, "west").await;
    bed.expect_closed(&[], "the ingress gets its tables").await;
    grow_and_shrink(&mut bed).await;
}

#[tokio::test]
async fn nightly_streams_to_a_hidden_zone_survive_service_growth() {
    let data = tempfile::tempdir().unwrap();
    let Some((clouds, reached, _servers)) = start(&data, true, true).await else {
        return;
    };
    wait::until("the tunnel is open", async || {
        clouds.log("ingress-3").contains("has opened a tunnel")
    })
    .await;
    grow_and_shrink(&mut first_calls_without_the_zone(clouds, &reached).await).await;
}
