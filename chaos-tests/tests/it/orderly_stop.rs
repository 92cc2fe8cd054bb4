//! Tests that a graceful shutdown fails no call. Sidecars stop one after another, and then zone ingresses. Real Envoys carry 200
//! requests/s per pair, in an open loop.
//!
//! No retry can hide a failure: the client does not retry, and the mesh has no MeshRetry, because it is created without its
//! initial policies. Needs Envoy and the built programs.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::{Value, json};
use ursa_harness::builder::{MeshBuilder, TestMeshPaths, port};
use ursa_harness::client::{ConnectionMode, HttpTarget, TestHttpClient};
use ursa_harness::echo::EchoReply;
use ursa_harness::processes::{POLL, PollOutcome, ProcessFleet, ProcessSpec, wait_through};
use ursa_harness::traffic::RequestTemplate;
use ursa_harness::traffic::load::{LoadGenerator, LoadPlan, LoadStats, ResponseValidator};
use ursa_test_kit::{network, patience};

const MESH: &str = "default";
const START: Duration = Duration::from_secs(120);
/// Time limit for the graceful shutdown of a proxy. It covers the configured drain time and Envoy's exit.
const GRACE: Duration = Duration::from_secs(80);
const RATE: u32 = 200;

const INBOUND: u16 = 8080;
const APPLICATION: u16 = 18080;
const TO_EAST: u16 = 20001;
const TO_WEST: u16 = 20002;

/// The address and role of a proxy.
#[derive(Clone, Copy)]
struct Proxy {
    process: &'static str,
    zone: u8,
    dataplane: &'static str,
    workload: &'static str,
    host: u8,
}

const fn proxy(process: &'static str, zone: u8, dataplane: &'static str, workload: &'static str, host: u8) -> Proxy {
    Proxy {
        process,
        zone,
        dataplane,
        workload,
        host,
    }
}

const EAST: u8 = 1;
const WEST: u8 = 2;
const FRONTEND: Proxy = proxy("frontend", EAST, "frontend-1", "frontend", 10);
const EAST_BACKENDS: [Proxy; 2] = [
    proxy("backend-east-1", EAST, "backend-1", "backend", 20),
    proxy("backend-east-2", EAST, "backend-2", "backend", 30),
];
const WEST_BACKEND: Proxy = proxy("backend-west", WEST, "backend-1", "backend", 10);
const INGRESSES: [Proxy; 2] = [
    proxy("ingress-1", WEST, "ingress-1", "zone-ingress", 2),
    proxy("ingress-2", WEST, "ingress-2", "zone-ingress", 3),
];

struct World {
    fleet: ProcessFleet,
    builder: MeshBuilder,
    bin: PathBuf,
}

fn zone_name(zone: u8) -> &'static str {
    if zone == EAST { "east" } else { "west" }
}

impl World {
    fn ip(&self, zone: u8, host: u8) -> Ipv4Addr {
        Ipv4Addr::new(127, 64, zone, host)
    }

    fn at(&self, zone: u8, host: u8, port: u16) -> SocketAddr {
        (self.ip(zone, host), port).into()
    }

    fn api(&self, plane: &str, ip: Ipv4Addr) -> anyhow::Result<TestHttpClient> {
        self.builder.api(plane, ip, &self.builder.ca_file(plane))
    }

    async fn run(&self, spec: ProcessSpec) -> anyhow::Result<()> {
        let name = spec.name.clone();
        self.fleet.start(spec)?;
        self.fleet.wait_ready(&name, patience::scaled(START)).await.map(drop)
    }

    /// Starts everything and waits until the frontend reaches a backend in each zone.
    async fn start(&self) -> anyhow::Result<()> {
        let global_ip = self.ip(100, 1);
        self.run(self.builder.control_plane(None, "global", global_ip).spec()?).await?;
        let global = self.api("global", global_ip)?;
        put(
            &global,
            "/meshes/default",
            json!({"type": "Mesh", "name": MESH, "skipCreatingInitialPolicies": ["*"]}),
        )
        .await?;
        let mut zones = Vec::new();
        for zone in [EAST, WEST] {
            let name = zone_name(zone);
            let token = self.builder.zone_token(&global, name, name).await?;
            let node = self.builder.control_plane(Some(name), name, self.ip(zone, 1));
            let node = node.global([(global_ip, port::KDS).into()], &self.builder.ca_file("global"), &token);
            self.run(node.spec()?).await?;
            zones.push(self.api(name, self.ip(zone, 1))?);
        }
        let all = [FRONTEND, WEST_BACKEND].into_iter().chain(EAST_BACKENDS).chain(INGRESSES);
        for proxy in all {
            let api = &zones[usize::from(proxy.zone - 1)];
            self.add(api, proxy).await?;
        }
        put(&global, "/meshes/default/meshidentities/identity", identity()).await?;
        put(&global, "/meshes/default/meshtrafficpermissions/allow", permission()).await?;
        for proxy in EAST_BACKENDS {
            self.answers(TO_EAST, proxy.process).await?;
        }
        self.answers(TO_WEST, WEST_BACKEND.process).await?;
        self.addresses(2).await
    }

    async fn add(&self, api: &TestHttpClient, proxy: Proxy) -> anyhow::Result<()> {
        let (zone, ip) = (zone_name(proxy.zone), self.ip(proxy.zone, proxy.host));
        let process = if proxy.workload == "zone-ingress" {
            self.builder.ingress(zone, proxy.process, ip, proxy.dataplane)
        } else {
            let application = self.at(proxy.zone, proxy.host, APPLICATION);
            let app = format!("{}-app", proxy.process);
            let echo = ProcessSpec::new(&app, self.bin.join("echo-workload"))
                .opt("--listen", application)
                .opt("--instance", proxy.process)
                .opt("--zone", zone_name(proxy.zone))
                .ready_at(application, "/");
            self.run(echo).await?;
            self.builder.sidecar(zone, proxy.process, ip, &dataplane(proxy, ip))?
        };
        let process = process.flags(&["--drain-time", "30s", "--drain-quiet", "500ms"]);
        self.run(process.spec(api, &[self.ip(proxy.zone, 1)], &self.builder.ca_file(zone)).await?)
            .await
    }

    fn template(&self, port: u16) -> RequestTemplate {
        RequestTemplate {
            within: patience::deadline(),
            ..RequestTemplate::get(HttpTarget::Tcp(self.at(FRONTEND.zone, FRONTEND.host, port)))
        }
    }

    /// Waits until a call over this outbound is answered by this instance.
    async fn answers(&self, port: u16, instance: &str) -> anyhow::Result<()> {
        let api =
            TestHttpClient::new(HttpTarget::Tcp(self.at(FRONTEND.zone, FRONTEND.host, port))).with_mode(ConnectionMode::NewConnection);
        wait_through(&format!("an answer of {instance}"), patience::deadline(), POLL, async || {
            let said = match api.get("/").await {
                Ok(answer) => answer
                    .json::<EchoReply>()
                    .map(|said| said.instance)
                    .unwrap_or_else(|_| answer.text()),
                Err(error) => error.to_string(),
            };
            Ok(PollOutcome::when(said == instance, (), || said.clone()))
        })
        .await?;
        Ok(())
    }

    /// Waits until zone east knows `wanted` ingress addresses of zone west.
    async fn addresses(&self, wanted: u64) -> anyhow::Result<()> {
        let east = self.api("east", self.ip(EAST, 1))?;
        wait_through(
            &format!("{wanted} addresses of ingresses"),
            patience::deadline(),
            POLL,
            async || {
                let all = east.get_json("/meshes/default/meshzoneaddresses").await?;
                Ok(PollOutcome::when(all["total"] == wanted, (), || all.to_string()))
            },
        )
        .await?;
        Ok(())
    }

    fn load(&self, port: u16, mode: ConnectionMode) -> LoadGenerator {
        let judge: ResponseValidator = Arc::new(|answer| match answer.json::<EchoReply>() {
            Ok(said) => Ok(said.instance),
            Err(_) => Err(format!("{} {}", answer.status, answer.text())),
        });
        LoadGenerator::start(LoadPlan {
            name: format!("{port} {mode:?}"),
            template: self.template(port),
            rate: RATE / 2,
            mode,
            judge,
        })
    }

    /// Starts two load generators. One reuses its connections, and the other opens a new connection for each call.
    fn traffic(&self, port: u16) -> [LoadGenerator; 2] {
        [
            self.load(port, ConnectionMode::KeptAlive),
            self.load(port, ConnectionMode::NewConnection),
        ]
    }

    /// Restarts a proxy gracefully: sends SIGTERM, waits for its exit, and starts it again.
    async fn roll(&self, proxy: Proxy) -> anyhow::Result<()> {
        let ending = self.fleet.terminate(proxy.process, GRACE).await?;
        anyhow::ensure!(ending.clean, "{}: {} after {:?}", ending.name, ending.how, ending.took);
        println!("{} ended after {:?}", proxy.process, ending.took);
        self.fleet.restart(proxy.process)?;
        self.fleet.wait_ready(proxy.process, patience::scaled(START)).await?;
        Ok(())
    }
}

async fn put(api: &TestHttpClient, path: &str, body: Value) -> anyhow::Result<()> {
    api.put(path, &body).await?.success().with_context(|| path.to_owned())?;
    Ok(())
}

fn identity() -> Value {
    json!({"type": "MeshIdentity", "mesh": MESH, "name": "identity", "spec": {
        "selector": {"dataplane": {"matchLabels": {}}},
        "spiffeID": {"trustDomain": "{{ .Mesh }}.{{ .Zone }}.mesh.local", "path": "/workload/{{ .Workload }}"},
        "provider": {"type": "Bundled", "bundled": {"meshTrustCreation": "Enabled", "insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}}}}})
}

fn permission() -> Value {
    json!({"type": "MeshTrafficPermission", "mesh": MESH, "name": "allow", "spec": {"rules": [{"default": {"allow": [
        {"spiffeID": {"type": "Exact", "value": "spiffe://default.east.mesh.local/workload/frontend"}}]}}]}})
}

fn dataplane(proxy: Proxy, ip: Ipv4Addr) -> Value {
    let mut networking = json!({"address": ip, "inbound": [
        {"port": INBOUND, "servicePort": APPLICATION, "serviceAddress": ip, "name": "http", "protocol": "http"}]});
    if proxy.workload == "frontend" {
        let to = |port: u16, zone: &str| {
            json!({"address": ip, "port": port, "backendRef": {"kind": "MeshService", "port": INBOUND,
                "labels": {"kuma.io/display-name": "backend", "kuma.io/zone": zone}}})
        };
        networking["outbound"] = json!([to(TO_EAST, "east"), to(TO_WEST, "west")]);
    }
    json!({"type": "Dataplane", "mesh": MESH, "name": proxy.dataplane, "labels": {"kuma.io/workload": proxy.workload}, "networking": networking})
}

async fn all_right(traffic: [LoadGenerator; 2]) -> LoadStats {
    let mut all = LoadStats::default();
    for load in traffic {
        let outcome = load.stop().await;
        let slowest = outcome.seconds.iter().map(|second| second.slowest).max();
        println!("{}; slowest: {:?}", outcome.summary(), slowest.unwrap_or_default());
        assert_eq!(outcome.failed, 0, "{:#?}", outcome.failures.iter().take(10).collect::<Vec<_>>());
        for (instance, count) in outcome.counts {
            *all.counts.entry(instance).or_default() += count;
        }
        all.ok += outcome.ok;
    }
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn graceful_stop_of_a_program_fails_no_call() {
    network::isolate();
    let bin = crate::programs(&["global-cp", "zone-cp", "dataplane", "zone-ingress", "echo-workload"]);
    let (Some(bin), Some(envoy)) = (bin, ursa_test_kit::envoy::find()) else {
        return;
    };
    // The folder's path must be short, because it holds Envoy's admin sockets. The folder is in memory, because other tests can
    // block the disk for seconds.
    let dir = tempfile::Builder::new().prefix("ursa-stop-").tempdir_in("/dev/shm").unwrap().keep();
    println!("If this test fails, its logs stay in {}", dir.join("logs").display());
    let world = World {
        fleet: ProcessFleet::new(&dir).unwrap(),
        builder: MeshBuilder::new(TestMeshPaths {
            bin: bin.to_owned(),
            envoy,
            data: dir.clone(),
        }),
        bin: bin.to_owned(),
    };
    scenario(&world).await.unwrap();
    drop(world);
    // Ignore errors: a killed process may still write a file, and a leftover folder does not fail the test.
    let _ = std::fs::remove_dir_all(dir);
}

async fn scenario(world: &World) -> anyhow::Result<()> {
    world.start().await?;

    println!("sidecars of the backend in the same zone, one after the other");
    let traffic = world.traffic(TO_EAST);
    for _round in 0..2 {
        for backend in EAST_BACKENDS {
            world.roll(backend).await?;
            world.answers(TO_EAST, backend.process).await?;
        }
    }
    let outcome = all_right(traffic).await;
    anyhow::ensure!(outcome.counts.len() == 2, "both answered: {:?}", outcome.counts);

    println!("ingresses of the other zone, one after the other");
    let traffic = world.traffic(TO_WEST);
    for ingress in INGRESSES {
        let ending = world.fleet.terminate(ingress.process, GRACE).await?;
        anyhow::ensure!(ending.clean, "{}: {} after {:?}", ending.name, ending.how, ending.took);
        println!("{} ended after {:?}", ingress.process, ending.took);
        world.addresses(1).await?;
        world.fleet.restart(ingress.process)?;
        world.fleet.wait_ready(ingress.process, patience::scaled(START)).await?;
        world.addresses(2).await?;
    }
    all_right(traffic).await;
    anyhow::ensure!(world.fleet.unasked_exits().is_empty(), "{:?}", world.fleet.unasked_exits());
    let global = [world.api("global", world.ip(100, 1))?];
    let zone = |zone| world.api(zone_name(zone), world.ip(zone, 1));
    let at_rest = ursa_harness::at_rest::check(&global, &[zone(EAST)?, zone(WEST)?], &world.fleet.admin_sockets()).await;
    at_rest.map_err(anyhow::Error::msg)
}
