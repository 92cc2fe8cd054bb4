//! `ursactl deny` and `ursactl token revoke` against callers that hold a WebSocket, a gRPC stream and a TCP session, from the backend's zone
//! and from another one.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use ursa_harness::clouds::TestMesh;
use ursa_harness::clouds::proxies::{PORTS, identity};
use ursa_harness::envoy_admin::EnvoyAdmin;
use ursa_harness::mesh::topology::port;
use ursa_test_kit::wait;
use ursa_test_kit::workloads::{CallSpec, ObservedCall, PeriodicCallsHandle, WorkloadClient, WorkloadProtocol};

use super::held::{self, GRPC, LongLivedStreams, TCP, WEBSOCKET};
use super::policies;
use crate::outages::verdicts::items;

const ALL_PORTS: [u16; 3] = [WEBSOCKET, GRPC, TCP];
const PERIOD: Duration = Duration::from_millis(200);
/// gRPC's status for a denied call.
const PERMISSION_DENIED: i32 = 7;

/// An instance of a workload that calls the backend in zone west.
#[derive(Clone, Copy, Debug)]
struct Instance {
    workload: &'static str,
    zone: &'static str,
    /// Tells the addresses and outbound ports of a zone's instances apart.
    number: u8,
}

const fn instance(workload: &'static str, zone: &'static str, number: u8) -> Instance {
    Instance { workload, zone, number }
}

const DENIED: [Instance; 2] = [instance("store", "east", 1), instance("store", "west", 1)];
const ALLOWED: [Instance; 2] = [instance("report", "east", 2), instance("report", "west", 2)];
/// The denied workload in a zone that joins after the denial.
const LATE: Instance = instance("store", "hub", 1);

impl Instance {
    fn name(self) -> String {
        format!("{}-{}", self.workload, self.zone)
    }

    /// Returns the difference between an outbound's port and the backend's port.
    fn offset(self) -> u16 {
        20_000 + 1_000 * u16::from(self.number)
    }

    async fn start(self, clouds: &mut TestMesh) {
        let outbound = ALL_PORTS.map(|port| {
            let backend =
                json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend", "kuma.io/zone": "west"}, "port": port});
            json!({"port": self.offset() + port, "backendRef": backend})
        });
        let networking = json!({"inbound": [{"port": 80, "servicePort": 9000, "protocol": "http"}], "outbound": outbound});
        let (name, ip) = (self.name(), Ipv4Addr::new(127, 0, 2, self.number));
        clouds
            .start_sidecar(self.zone, (&name, self.workload), ip, networking)
            .await
            .unwrap();
    }

    /// Returns a client for each of the backend's ports.
    async fn callers(self, clouds: &TestMesh) -> Vec<(WorkloadProtocol, WorkloadClient)> {
        let mut callers = Vec::new();
        for (port, protocol, _) in PORTS {
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.offset() + port));
            callers.push((protocol, clouds.host(self.zone).run(WorkloadClient::start(protocol, address)).await));
        }
        callers
    }

    /// Waits until a call in each protocol has the expected outcome.
    async fn expect(self, clouds: &TestMesh, what: &str, is_expected: fn(WorkloadProtocol, &ObservedCall) -> bool) {
        for (protocol, caller) in self.callers(clouds).await {
            let (what, call) = (format!("{self:?} {what} in {protocol:?}"), async || {
                caller.call(CallSpec::default()).await
            });
            wait::for_state(&what, call, |outcome| is_expected(protocol, outcome)).await;
        }
    }

    async fn gets_in(self, clouds: &TestMesh) {
        self.expect(clouds, "gets in", |_, outcome| outcome.is_ok()).await;
    }

    /// Waits for the backend's own refusal, which proves that the calls arrive there.
    async fn is_refused(self, clouds: &TestMesh) {
        let is_refusal = |protocol, outcome: &ObservedCall| match protocol {
            WorkloadProtocol::Tcp => !outcome.is_ok(),
            WorkloadProtocol::Grpc => outcome.grpc_status.is_some_and(|code| code as i32 == PERMISSION_DENIED),
            _ => outcome.status == Some(403),
        };
        self.expect(clouds, "is refused", is_refusal).await;
    }

    async fn call_steadily(self, clouds: &TestMesh, protocols: &[WorkloadProtocol]) -> Vec<PeriodicCallsHandle> {
        let callers = self
            .callers(clouds)
            .await
            .into_iter()
            .filter(|(protocol, _)| protocols.contains(protocol));
        Vec::from_iter(callers.map(|(_, caller)| caller.call_steadily(CallSpec::default(), PERIOD)))
    }
}

/// Runs `ursactl`, which must succeed. Returns its standard output and its standard error.
async fn ursactl(clouds: &TestMesh, words: &str) -> (String, String) {
    let (succeeded, output, notes) = clouds.ursactl_with_notes(&Vec::from_iter(words.split(' '))).await.unwrap();
    eprintln!("$ ursactl {words}\n{notes}{output}");
    assert!(succeeded, "{words}");
    (output, notes)
}

async fn backend_counter(clouds: &TestMesh, is_counted: impl Fn(&str) -> bool) -> u64 {
    let admin = EnvoyAdmin::in_work_dir(&clouds.paths.data.join("backend-1"));
    admin.stats().await.unwrap().sum(is_counted)
}

/// Waits until the proxies run their newest configuration, and the backend has closed what it is going to close.
async fn settle(clouds: &TestMesh) {
    let global = clouds.node(1).unwrap();
    let in_effect = async || global.get("/_in-effect?wait=2s").await.unwrap();
    wait::for_state("all is in effect", in_effect, |answer: &Value| answer["inEffect"] == true).await;
    let draining = async || backend_counter(clouds, |name| name.starts_with("listener_manager.") && name.ends_with("_draining")).await;
    wait::for_state("the backend drains nothing", draining, |count| *count == 0).await;
}

/// Opens the streams of these instances, and adds them to `all`, which must have all open streams.
async fn open(clouds: &TestMesh, instances: &[Instance], mut all: Vec<(Instance, LongLivedStreams)>) -> Vec<(Instance, LongLivedStreams)> {
    for instance in instances {
        instance.gets_in(clouds).await;
        all.push((
            *instance,
            LongLivedStreams::open_at(clouds.host(instance.zone), instance.offset()).await,
        ));
    }
    let running = async || backend_counter(clouds, |name| name == "cluster.self_inbound_dp_grpc.upstream_rq_active").await;
    wait::for_state("the gRPC streams run", running, |count| *count == all.len() as u64).await;
    all
}

/// Asserts that exactly the streams of these workloads end.
async fn expect_closed(clouds: &TestMesh, all: &[(Instance, LongLivedStreams)], workloads: &[&str], cause: &str) {
    settle(clouds).await;
    let (losers, others): (Vec<_>, Vec<_>) = all.iter().partition(|(instance, _)| workloads.contains(&instance.workload));
    // The others come last, when the drain time is over.
    for (instance, streams) in losers.into_iter().chain(others) {
        let closed: &[u16] = if workloads.contains(&instance.workload) { &ALL_PORTS } else { &[] };
        let (what, ended) = (format!("{cause}: the streams of {instance:?}"), async || streams.closed().await);
        let ended = wait::for_state(&what, ended, |ended| closed.iter().all(|port| ended.contains(port))).await;
        assert_eq!(ended, closed, "{what}");
    }
}

/// Stops steady calls, and asserts that all of them have succeeded, or none.
async fn expect_outcomes(all: Vec<PeriodicCallsHandle>, succeed: bool) {
    for calls in all {
        let outcomes = calls.stop().await;
        let unexpected = Vec::from_iter(outcomes.iter().filter(|outcome| outcome.is_ok() != succeed));
        assert!(!outcomes.is_empty() && unexpected.is_empty(), "{unexpected:?}");
    }
}

/// Denies the caller while everybody holds streams. Only the streams of `losers` end, and no plain call of the others fails.
async fn deny_during_streams(clouds: &TestMesh, command: &str, streams: &[(Instance, LongLivedStreams)], losers: &[&str]) {
    let mut plain = Vec::new();
    for instance in ALLOWED {
        plain.extend(
            instance
                .call_steadily(clouds, &[WorkloadProtocol::Http1, WorkloadProtocol::Grpc])
                .await,
        );
    }
    let (_, notes) = ursactl(clouds, command).await;
    // The other proxies have ports too, but nothing has allowed the caller there.
    let places = Vec::from_iter(notes.lines().filter(|line| line.starts_with("  ")));
    let harms_others = losers.contains(&ALLOWED[0].workload);
    assert_eq!(
        places,
        Vec::from_iter(harms_others.then_some("  west: backend-1 at 81, 80, 82")),
        "{notes}"
    );
    assert_eq!(
        notes.contains("also the streams and TCP sessions of other callers"),
        harms_others,
        "{notes}"
    );
    expect_closed(clouds, streams, losers, command).await;
    expect_outcomes(plain, true).await;
}

/// Writes the folder of a pipeline, and applies it. It allows `store` by name, and all workloads by a prefix.
async fn start_pipeline(clouds: &TestMesh) {
    let folder = clouds.paths.data.join("git");
    std::fs::create_dir(&folder).unwrap();
    let everybody = json!([{"spiffeID": {"type": "Prefix", "value": "spiffe://default."}}]);
    let by_prefix = policies::permission("everybody", json!({"allow": everybody}));
    std::fs::write(folder.join("everybody.yaml"), by_prefix.to_string()).unwrap();
    let dry_run = async || clouds.ursactl(&["allow", "store", "backend", "--dry-run"]).await.unwrap().1;
    let names_both = |text: &String| {
        ["east", "west"]
            .iter()
            .all(|zone| text.contains(&format!("spiffe://default.{zone}.")))
    };
    let by_name = wait::for_state("`allow` knows both instances", dry_run, names_both).await;
    std::fs::write(folder.join("store.yaml"), by_name).unwrap();
    ursactl(clouds, "apply -f git --set git").await;
}

async fn restart_sidecars(clouds: &mut TestMesh, instances: &[Instance]) {
    let names = instances.iter().map(|instance| instance.name()).chain(["backend-1".to_owned()]);
    for mut sidecar in Vec::from_iter(names.map(|name| clouds.signal(&name, Signal::SIGTERM).unwrap())) {
        sidecar.wait().await.unwrap();
    }
    for instance in instances {
        instance.start(clouds).await;
    }
    clouds.start_backend_sidecar("west", 1).await.unwrap();
}

/// Starts two zones with the backend and all its callers. The second value keeps the backend's servers running.
async fn start(mut clouds: TestMesh) -> (TestMesh, impl Sized) {
    clouds.proxy_environment.push(("KUMA_DATAPLANE_DRAIN_TIME", "3s".into()));
    clouds.start_global(port::KDS).await.unwrap();
    clouds.node(1).unwrap().put(identity()).await.unwrap();
    for zone in ["east", "west"] {
        clouds.start_zone(zone, port::KDS, &[]).await.unwrap();
    }
    let mut servers = clouds.start_backend(1).await.unwrap();
    let web = held::replace_web_server(&clouds, &mut servers[0]).await;
    clouds.start_ingress(1, port::INGRESS).await.unwrap();
    for instance in [DENIED, ALLOWED].concat() {
        instance.start(&mut clouds).await;
    }
    start_pipeline(&clouds).await;
    (clouds, (servers, web))
}

#[tokio::test]
async fn revoked_proxy_loses_its_streams_and_its_workload_goes_on() {
    let data = tempfile::tempdir().unwrap();
    let Some(clouds) = crate::clouds::clouds(&data, 1) else { return };
    let (mut clouds, _servers) = start(clouds).await;
    let [revoked, sibling] = DENIED;
    let streams = open(&clouds, &DENIED, Vec::new()).await;
    let plain = sibling
        .call_steadily(&clouds, &[WorkloadProtocol::Http1, WorkloadProtocol::Grpc])
        .await;

    let tokens = clouds.node(1).unwrap().get("/tokens").await.unwrap();
    let is_used = |token: &&Value| token["usedBy"]["names"][0] == "store-east in east";
    let id = items(&tokens, "items").iter().find(is_used).unwrap()["id"].as_str().unwrap();
    let (_, notes) = ursactl(&clouds, &format!("token revoke {id}")).await;
    assert!(
        notes.contains("/workload/store may call") && !notes.contains("ursactl deny"),
        "{notes}"
    );
    revoked.is_refused(&clouds).await;
    let attempts = revoked.call_steadily(&clouds, &PORTS.map(|port| port.1)).await;
    wait::for_state("its streams end", async || streams[0].1.closed().await, |ended| *ended == ALL_PORTS).await;
    assert_eq!(streams[1].1.closed().await, [0; 0], "the sibling keeps its streams");
    expect_outcomes(plain, true).await;

    for zone in ["east", "west"] {
        clouds.signal(zone, Signal::SIGTERM).unwrap().wait().await.unwrap();
        clouds.start_zone(zone, port::KDS, &[]).await.unwrap();
    }
    restart_sidecars(&mut clouds, &[]).await;
    sibling.gets_in(&clouds).await;
    revoked.is_refused(&clouds).await;
    expect_outcomes(attempts, false).await;

    // The sidecar starts with a new token.
    restart_sidecars(&mut clouds, &[revoked]).await;
    revoked.gets_in(&clouds).await;
}

#[tokio::test]
async fn denied_caller_loses_its_streams_and_never_gets_back_in() {
    let data = tempfile::tempdir().unwrap();
    let Some(clouds) = crate::clouds::clouds(&data, 1) else { return };
    let (mut clouds, _servers) = start(clouds).await;
    let (first, stores) = ([DENIED, ALLOWED].concat(), [&DENIED[..], &[LATE]].concat());

    let mut streams = open(&clouds, &first, Vec::new()).await;
    deny_during_streams(&clouds, "deny store backend", &streams, &["store"]).await;
    streams.retain(|(instance, _)| instance.workload != "store");

    // From here on, the denied workload tries all the time.
    let mut attempts = Vec::new();
    for instance in &stores {
        attempts.extend(instance.call_steadily(&clouds, &PORTS.map(|port| port.1)).await);
    }
    ursactl(&clouds, "apply -f git --set git").await;
    ursactl(&clouds, "apply -f git --set git --prune").await;
    clouds.start_zone("hub", port::KDS, &[]).await.unwrap();
    LATE.start(&mut clouds).await;
    for instance in &stores {
        instance.is_refused(&clouds).await;
    }
    clouds.signal("west", Signal::SIGTERM).unwrap().wait().await.unwrap();
    clouds.start_zone("west", port::KDS, &[]).await.unwrap();
    expect_closed(&clouds, &streams, &[], "the pipeline runs, a zone joins and a zone restarts").await;

    // From here on, the sidecars lack the module, as those of Kuma do.
    clouds.proxy_environment.push(("ENVOY_MODULE", "false".into()));
    restart_sidecars(&mut clouds, &[&first[..], &[LATE]].concat()).await;
    let check = async || clouds.ursactl(&["check"]).await.unwrap().1;
    wait::for_state("`check` names them", check, |text| {
        text.contains("without Ursa's module for Envoy: backend-1, ")
    })
    .await;
    let streams = open(&clouds, &ALLOWED, Vec::new()).await;
    for instance in &stores {
        instance.is_refused(&clouds).await;
    }
    expect_outcomes(attempts, false).await;

    ursactl(&clouds, "deny store backend --lift").await;
    expect_closed(&clouds, &streams, &[], "the denial is lifted").await;

    let streams = open(&clouds, &stores, streams).await;
    deny_during_streams(&clouds, "deny store", &streams, &["store", "report"]).await;
    for instance in &stores {
        instance.is_refused(&clouds).await;
    }
    ursactl(&clouds, "deny store --lift").await;
    for instance in &stores {
        instance.gets_in(&clouds).await;
    }
}
