//! Proxies restart from their stored configuration while their zone control plane is down, and in no other case. Real Envoys, and one zone.
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tempfile::TempDir;
use ursa_harness::builder::{MeshBuilder, TestMeshPaths, TokenIssuer, port};
use ursa_harness::client::{HttpTarget, TestHttpClient};
use ursa_harness::clouds::proxies::{identity, resource};
use ursa_harness::envoy_admin::EnvoyAdmin;
use ursa_harness::mesh::programs::path_of;
use ursa_harness::processes::{ProcessFleet, ProcessSpec};
use ursa_runtime::hot_restart::{self, HotRestartOutcome};
use ursa_test_kit::workloads::{CallSpec, WorkloadClient, WorkloadProtocol, WorkloadServer};
use ursa_test_kit::{network, patience, wait};

const GLOBAL: Ipv4Addr = Ipv4Addr::new(127, 64, 0, 1);
const ZONE: Ipv4Addr = Ipv4Addr::new(127, 64, 1, 1);
/// The sidecars. `shop` and `former` call `orders`.
const SIDECARS: [&str; 3] = ["orders", "shop", "former"];
const SERVICE_PORT: u16 = 8080;
const APPLICATION_PORT: u16 = 18080;
const OUTBOUND_PORT: u16 = 20001;
const METRICS_PORT: u16 = 20002;
const STARTS_FROM_FILE: &str = "starting from the stored configuration";
const GIVES_UP: &str = "no bootstrap from the control plane";

fn ip(sidecar: &str) -> Ipv4Addr {
    let position = SIDECARS.iter().position(|name| *name == sidecar).unwrap();
    Ipv4Addr::new(127, 64, 1, 10 + u8::try_from(position).unwrap())
}

struct Mesh {
    fleet: ProcessFleet,
    builder: MeshBuilder,
    global: TestHttpClient,
    /// How to start each sidecar.
    specs: Vec<ProcessSpec>,
    _application: WorkloadServer,
    dir: TempDir,
}

impl Drop for Mesh {
    fn drop(&mut self) {
        for name in self.fleet.names().iter().filter(|_| std::thread::panicking()) {
            let log = self.log(name);
            let lines = Vec::from_iter(log.lines());
            eprintln!("--- {name}\n{}", lines[lines.len().saturating_sub(25)..].join("\n"));
        }
    }
}

impl Mesh {
    /// Starts the control planes and these sidecars, whose certificates are valid for `expiry`. Returns `None` without the programs.
    async fn start(sidecars: &[&str], expiry: &str) -> Option<Self> {
        network::isolate();
        let dir = tempfile::Builder::new().prefix("ursa-stored-").tempdir_in("/dev/shm").unwrap();
        let builder = MeshBuilder::new(TestMeshPaths {
            bin: crate::programs(&["global-cp", "zone-cp", "dataplane"])?.to_owned(),
            envoy: ursa_test_kit::envoy::find()?,
            data: dir.path().to_owned(),
        });
        let fleet = ProcessFleet::new(dir.path()).unwrap();
        fleet.start(builder.control_plane(None, "global", GLOBAL).spec().unwrap()).unwrap();
        fleet.wait_ready("global", patience::deadline()).await.unwrap();
        let mut mesh = Self {
            global: builder.api("global", GLOBAL, &builder.ca_file("global")).unwrap(),
            _application: WorkloadServer::start("orders", WorkloadProtocol::Tcp, (ip("orders"), APPLICATION_PORT).into()).await,
            specs: Vec::new(),
            fleet,
            builder,
            dir,
        };
        let mut identity = identity();
        identity["spec"]["provider"]["bundled"]["certificateParameters"] = json!({"expiry": expiry});
        for resource in [json!({"type": "Mesh", "name": "default"}), identity] {
            mesh.global
                .put(&path_of(&resource).unwrap(), &resource)
                .await
                .unwrap()
                .success()
                .unwrap();
        }
        let token = mesh.builder.zone_token(&mesh.global, "east", "east").await.unwrap();
        let zone = mesh.builder.control_plane(Some("east"), "east", ZONE);
        let zone = zone.global([(GLOBAL, port::KDS).into()], &mesh.builder.ca_file("global"), &token);
        mesh.fleet.start(zone.spec().unwrap()).unwrap();
        mesh.ready("east").await;
        for name in sidecars {
            let spec = mesh.sidecar(name).await;
            mesh.specs.push(spec);
            mesh.start_sidecar(name, &[]);
        }
        for name in sidecars {
            mesh.ready(name).await;
        }
        Some(mesh)
    }

    async fn sidecar(&self, name: &str) -> ProcessSpec {
        let (ip, service) = (ip(name), json!({"kind": "MeshService", "name": "orders", "port": SERVICE_PORT}));
        let networking = match name {
            "orders" => json!({"address": ip, "inbound": [{"port": SERVICE_PORT, "servicePort": APPLICATION_PORT}]}),
            _ => json!({"address": ip, "outbound": [{"address": ip, "port": OUTBOUND_PORT, "backendRef": service}]}),
        };
        let dataplane =
            json!({"type": "Dataplane", "mesh": "default", "name": name, "labels": {"kuma.io/workload": name}, "networking": networking});
        let sidecar = self
            .builder
            .sidecar("east", name, ip, &dataplane)
            .unwrap()
            .flags(&["--drain-time=2s"]);
        let spec = sidecar.spec(&self.global, &[ZONE], &self.builder.ca_file("east")).await.unwrap();
        spec.opt("--state-dir", self.file(name).parent().unwrap().display())
            .opt("--diagnostics-address", SocketAddr::from((ip, METRICS_PORT)))
    }

    fn start_sidecar(&self, name: &str, flags: &[&str]) {
        let mut spec = self.specs.iter().find(|spec| spec.name == name).unwrap().clone();
        spec.args.extend(flags.iter().map(ToString::to_string));
        self.fleet.start(spec).unwrap();
    }

    async fn ready(&self, name: &str) {
        self.fleet.wait_ready(name, patience::deadline()).await.unwrap();
    }

    async fn end(&self, name: &str, signal: Signal) {
        self.fleet.may_end(name).unwrap();
        self.fleet.signal(name, signal).unwrap();
        self.fleet.wait_gone(name, patience::deadline()).await.unwrap();
    }

    /// Kills a sidecar and starts it again, with an empty working folder as after a reboot. Returns what it has logged until it was ready.
    async fn reboot(&self, name: &str) -> String {
        self.end(name, Signal::SIGKILL).await;
        std::fs::remove_dir_all(self.dir.path().join(name)).unwrap();
        let before = self.log(name).len();
        self.start_sidecar(name, &[]);
        self.ready(name).await;
        self.log(name).split_off(before)
    }

    /// Starts a sidecar that must give up, and returns its log.
    async fn fail_to_start(&self, name: &str, flags: &[&str]) -> String {
        let before = self.log(name).len();
        self.start_sidecar(name, &[flags, &["--retry-max-duration=100ms"]].concat());
        self.fleet.may_end(name).unwrap();
        self.fleet.wait_gone(name, patience::deadline()).await.unwrap();
        self.log(name).split_off(before)
    }

    async fn start_zone(&self) {
        self.fleet.restart("east").unwrap();
        self.ready("east").await;
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(format!("{name}-state/stored-config"))
    }

    /// Waits until a sidecar has its file, or has none.
    async fn wait_for_file(&self, name: &str, exists: bool) {
        wait::for_state("the file", async || self.file(name).exists(), |found| *found == exists).await;
    }

    fn log(&self, name: &str) -> String {
        std::fs::read_to_string(self.fleet.log(name)).unwrap()
    }

    async fn metric(&self, name: &str, metric: &str) -> Option<u64> {
        let client = TestHttpClient::new(HttpTarget::Tcp((ip(name), METRICS_PORT).into()));
        let text = client.get("/metrics").await.unwrap().text();
        text.lines().find_map(|line| line.strip_prefix(metric)?.trim().parse().ok())
    }

    /// Lets only these workloads call `orders`, and waits until the proxies have acknowledged that.
    async fn allow(&self, callers: &[&str]) {
        let id = |name| json!({"spiffeID": {"type": "Exact", "value": format!("spiffe://default.east.mesh.local/workload/{name}")}});
        let rules = json!({"rules": [{"default": {"allow": Value::from_iter(callers.iter().map(id))}}]});
        let permission = resource("MeshTrafficPermission", "orders", rules);
        let path = format!("{}?wait=30s&waitForProxies=20s", path_of(&permission).unwrap());
        wait::until("the permission is in effect", async || {
            let answer = self.global.put(&path, &permission).await;
            answer.is_ok_and(|answer| answer.headers.get("ursa-in-effect").is_some_and(|value| value == "true"))
        })
        .await;
    }
}

async fn caller(name: &str) -> WorkloadClient {
    WorkloadClient::start(WorkloadProtocol::Tcp, (ip(name), OUTBOUND_PORT).into()).await
}

async fn can_call(name: &str) -> bool {
    caller(name).await.call(CallSpec::default()).await.is_ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_config_restarts_proxies_with_their_last_rules_until_the_zone_returns() {
    let Some(mesh) = Mesh::start(&SIDECARS, "24h").await else { return };
    mesh.allow(&["shop", "former"]).await;
    wait::until("both may call", async || can_call("shop").await && can_call("former").await).await;
    assert!(!mesh.reboot("orders").await.contains(STARTS_FROM_FILE), "the zone answers");
    wait::until("a call", async || can_call("former").await && can_call("shop").await).await;
    mesh.allow(&["shop"]).await;
    mesh.end("east", Signal::SIGKILL).await;

    for name in ["orders", "shop"] {
        assert!(mesh.reboot(name).await.contains(STARTS_FROM_FILE));
        let (stored, token) = (std::fs::read(mesh.file(name)).unwrap(), mesh.builder.token_file(name));
        assert!(!String::from_utf8_lossy(&stored).contains(std::fs::read_to_string(token).unwrap().trim()));
    }
    assert_eq!((can_call("shop").await, can_call("former").await), (true, false));
    assert_eq!(mesh.metric("orders", "proxy_stored_config_in_use").await, Some(1));

    let clients = [caller("shop").await, caller("shop").await.reuse_connections()];
    let calls = clients.map(|client| client.call_steadily(CallSpec::default(), Duration::from_millis(20)));
    mesh.start_zone().await;
    mesh.allow(&["shop", "former"]).await;
    wait::until("the new rule", async || can_call("former").await).await;
    for calls in calls {
        let outcomes = calls.stop().await;
        assert!(!outcomes.is_empty() && outcomes.iter().all(|call| call.is_ok()), "{outcomes:?}");
    }
    assert_eq!(mesh.metric("orders", "proxy_stored_config_in_use").await, Some(0));
    assert_eq!(mesh.metric("orders", "proxy_stored_config_starts_total").await, Some(1));

    // An orderly stop keeps the file. The zone then accepts connections, and is silent.
    mesh.end("orders", Signal::SIGTERM).await;
    mesh.fleet.signal("east", Signal::SIGSTOP).unwrap();
    mesh.start_sidecar("orders", &[]);
    mesh.ready("orders").await;
    assert_eq!(mesh.metric("orders", "proxy_stored_config_starts_total").await, Some(1));
    mesh.fleet.signal("east", Signal::SIGCONT).unwrap();
    wait::until("calls", async || can_call("shop").await && can_call("former").await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_config_goes_with_a_revoked_token_a_failing_disk_and_the_setting() {
    let Some(mesh) = Mesh::start(&SIDECARS[..2], "24h").await else {
        return;
    };
    let state = mesh.file("orders").parent().unwrap().to_owned();
    std::fs::rename(&state, state.with_extension("old")).unwrap();
    std::fs::write(&state, "a file in place of the folder").unwrap();
    mesh.allow(&["shop"]).await;
    wait::until("the new rule", async || can_call("shop").await).await;
    assert!(mesh.metric("orders", "proxy_stored_config_write_failures_total").await > Some(0));
    std::fs::remove_file(state).unwrap();
    mesh.wait_for_file("orders", true).await;

    let rotation = json!({"kind": "dataplane", "mesh": "default", "step": "revokeOld"});
    mesh.global.post("/tokens/rotate-key", &rotation).await.unwrap().success().unwrap();
    for name in ["orders", "shop"] {
        mesh.wait_for_file(name, false).await;
        let claims = json!({"mesh": "default", "name": name, "workload": name, "validFor": "1h"});
        let token = mesh.global.issue("dataplane", &claims).await.unwrap();
        std::fs::write(mesh.builder.token_file(name), token).unwrap();
    }
    mesh.wait_for_file("orders", true).await;
    mesh.allow(&["shop", "former"]).await;
    mesh.end("east", Signal::SIGKILL).await;
    assert!(mesh.reboot("orders").await.contains(STARTS_FROM_FILE));
    wait::until("a call", async || can_call("shop").await).await;

    for name in ["orders", "shop"] {
        mesh.end(name, Signal::SIGKILL).await;
    }
    std::fs::copy(mesh.file("orders"), mesh.file("shop")).unwrap();
    assert!(mesh.fail_to_start("shop", &[]).await.contains("belongs to another proxy"));
    // An earlier release has run in the working folder, and has not updated the file.
    std::fs::write(mesh.dir.path().join("shop/bootstrap.yaml"), "{}").unwrap();
    assert!(mesh.fail_to_start("shop", &[]).await.contains(GIVES_UP) && !mesh.file("shop").exists());
    assert!(mesh.fail_to_start("orders", &["--store-config=false"]).await.contains(GIVES_UP));
    assert!(!mesh.file("orders").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_config_that_names_the_module_starts_a_proxy_without_it() {
    let Some(mesh) = Mesh::start(&SIDECARS, "24h").await else { return };
    mesh.allow(&["shop"]).await;
    mesh.end("east", Signal::SIGKILL).await;
    let names_module = async |name: &str| {
        let dump = EnvoyAdmin::in_work_dir(&mesh.dir.path().join(name)).config_dump().await;
        dump.unwrap().to_string().contains("ursa.module")
    };
    // First only the server lacks the module, and then the caller too.
    for name in ["orders", "shop"] {
        assert!(names_module(name).await);
        mesh.end(name, Signal::SIGKILL).await;
        mesh.start_sidecar(name, &["--envoy-module=false"]);
        mesh.ready(name).await;
        assert!(mesh.log(name).contains(STARTS_FROM_FILE) && !names_module(name).await);
        assert_eq!((can_call("shop").await, can_call("former").await), (true, false));
    }
    mesh.start_zone().await;
    mesh.allow(&["former"]).await;
    wait::until("the new rule", async || can_call("former").await && !can_call("shop").await).await;
    assert!(!names_module("orders").await && names_module("former").await);
}

mod nightly {
    use super::*;

    /// Returns the Envoys of a sidecar.
    fn envoys(mesh: &Mesh, name: &str) -> Vec<Pid> {
        crate::processes_with("--config-path", &mesh.dir.path().join(name).join(""))
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn stored_config_with_an_expired_certificate_gives_no_start() {
        let Some(mesh) = Mesh::start(&SIDECARS[..1], "30s").await else {
            return;
        };
        mesh.end("east", Signal::SIGKILL).await;
        assert!(mesh.reboot("orders").await.contains(STARTS_FROM_FILE));
        let slowly = wait::ConditionWaiter::new("the certificate expires").deadline(Duration::from_secs(90));
        slowly
            .until(async || {
                mesh.end("orders", Signal::SIGKILL).await;
                let last = mesh.log("orders").len();
                mesh.start_sidecar("orders", &[]);
                let has = |text| mesh.log("orders")[last..].contains(text);
                wait::until("the decision", async || has(STARTS_FROM_FILE) || has("its certificate expired")).await;
                !has(STARTS_FROM_FILE)
            })
            .await;
        mesh.end("orders", Signal::SIGKILL).await;
        assert!(mesh.fail_to_start("orders", &[]).await.contains(GIVES_UP));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn relay_does_not_hide_a_hung_envoy_from_the_zone() {
        let Some(mesh) = Mesh::start(&SIDECARS[..1], "24h").await else {
            return;
        };
        kill(envoys(&mesh, "orders")[0], Signal::SIGSTOP).unwrap();
        let slowly = wait::ConditionWaiter::new("the zone ends the stream").deadline(Duration::from_secs(90));
        let has_ended = |log: String| log.contains("proxy disconnected") || log.contains("proxy's stream broke");
        slowly.until(async || has_ended(mesh.log("east"))).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn hot_restart_works_without_the_zone_and_the_successor_keeps_the_file() {
        let Some(mesh) = Mesh::start(&SIDECARS, "24h").await else { return };
        mesh.end("orders", Signal::SIGKILL).await;
        mesh.start_sidecar("orders", &["--hot-restart=1h"]);
        mesh.fleet.may_end("orders").unwrap();
        mesh.ready("orders").await;
        mesh.allow(&["shop", "former"]).await;
        wait::until("both may call", async || can_call("shop").await && can_call("former").await).await;
        mesh.end("east", Signal::SIGKILL).await;
        let calls = caller("shop").await.call_steadily(CallSpec::default(), Duration::from_millis(20));
        let folder = mesh.dir.path().join("orders");
        let outcome = tokio::task::spawn_blocking(move || hot_restart::request(&folder)).await.unwrap();
        assert!(matches!(outcome, HotRestartOutcome::Done(_)), "{outcome:?}");
        wait::until("the old Envoy ends", async || envoys(&mesh, "orders").len() == 1).await;
        let outcomes = calls.stop().await;
        assert!(outcomes.iter().all(|call| call.is_ok()), "{outcomes:?}");

        mesh.start_zone().await;
        wait::until("the successor connects", async || {
            mesh.metric("orders", "proxy_stored_config_in_use").await == Some(0)
        })
        .await;
        mesh.allow(&["shop"]).await;
        wait::until("the new rule", async || !can_call("former").await).await;
        mesh.end("east", Signal::SIGKILL).await;
        // The program ends with its Envoy.
        kill(envoys(&mesh, "orders")[0], Signal::SIGKILL).unwrap();
        let is_free = || std::net::TcpListener::bind((ip("orders"), METRICS_PORT)).is_ok();
        wait::until("the successor ends", async || is_free()).await;
        mesh.reboot("orders").await;
        wait::until("a call", async || can_call("shop").await).await;
        assert!(!can_call("former").await);
    }
}
