//! Measures what Ursa's module for Envoy costs. Each of two zones has a caller and a server, with mutual TLS and a permission. The
//! sidecars of east have the module. Those of west have it turned off, or are earlier programs.
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use serde_json::json;
use tokio::time::Instant;
use ursa_harness::builder::{MeshBuilder, MeshComponent};
use ursa_harness::clouds::proxies::resource;
use ursa_harness::clouds::{TestMesh, TestMeshPaths, until};
use ursa_harness::processes::procfs::resident;
use ursa_harness::report::{MeasurementBound, ScenarioReport};
use ursa_test_kit::workloads::{CallSpec, HttpBodyProfile, WorkloadClient, WorkloadProtocol, WorkloadServer};

use super::{callgrind, mesh_paths, on_own_thread};

const CALLS: u32 = 1000;
const DOWNLOAD_BYTES: usize = 64 << 20;
/// Pairs of downloads. The zones take turns to be first.
const PAIRS: usize = 41;
const APPLICATION_PORT: u16 = 9080;
const OUTBOUND_PORT: u16 = 20_001;

/// The settings of `bench scale module`.
#[derive(Clone, Debug)]
pub struct ModuleBenchOptions {
    /// The Envoy binary.
    pub envoy: PathBuf,
    /// The folder of earlier programs to compare with.
    pub old: Option<PathBuf>,
}

/// The caller and the server of one zone.
struct Pair {
    client: WorkloadClient,
    _server: WorkloadServer,
    envoys: Vec<i32>,
    launchers: Vec<i32>,
}

impl Pair {
    async fn start(mesh: &mut TestMesh, zone: &str) -> anyhow::Result<Self> {
        let (host, [server, caller]) = (mesh.host(zone).clone(), ["server", "caller"].map(|role| format!("{role}-{zone}")));
        let service = json!({"kind": "MeshService", "name": server, "port": 80});
        let inbound =
            json!({"inbound": [{"port": 80, "servicePort": APPLICATION_PORT, "serviceAddress": "127.0.0.1", "protocol": "http"}]});
        let outbound = json!({"outbound": [{"port": OUTBOUND_PORT, "backendRef": service}]});
        let (mut envoys, mut launchers) = (Vec::new(), Vec::new());
        for (number, (name, networking)) in (1..).zip([(&server, inbound), (&caller, outbound)]) {
            mesh.start_sidecar(zone, (name, name), Ipv4Addr::new(127, 0, 1, number), networking)
                .await?;
            envoys.extend(mesh.envoy_pids(name)?);
            launchers.extend(mesh.pid(name).map(u32::cast_signed));
        }
        let local = |port| (Ipv4Addr::LOCALHOST, port).into();
        let application = host
            .run(WorkloadServer::start(server, WorkloadProtocol::Http1, local(APPLICATION_PORT)))
            .await;
        let client = host.run(WorkloadClient::start(WorkloadProtocol::Http1, local(OUTBOUND_PORT))).await;
        let pair = Self {
            client: client.reuse_connections().without_record(),
            _server: application.without_record(),
            envoys,
            launchers,
        };
        until("a call", async || pair.call(1, &CallSpec::default()).await).await?;
        Ok(pair)
    }

    /// Makes calls one after another, and returns the seconds that they took.
    async fn call(&self, count: u32, call: &CallSpec) -> anyhow::Result<f64> {
        let began = Instant::now();
        for _ in 0..count {
            let outcome = self.client.call(call.clone()).await;
            anyhow::ensure!(outcome.is_ok(), "{outcome:?}");
        }
        Ok(began.elapsed().as_secs_f64())
    }

    /// Returns the mean resident memory of a sidecar, with its Envoy.
    fn mebibytes(&self) -> anyhow::Result<f64> {
        let bytes: Option<u64> = self.envoys.iter().chain(&self.launchers).map(|pid| resident(*pid)).sum();
        Ok(bytes.context("a sidecar has ended")? as f64 / 2.0 / f64::from(1 << 20))
    }
}

/// Returns the mesh, the pair with the module, and the pair without it.
async fn start(paths: TestMeshPaths, old: Option<&Path>) -> anyhow::Result<(TestMesh, [Pair; 2])> {
    let mut builder = MeshBuilder::new(paths);
    if let Some(old) = old {
        builder = builder
            .older(MeshComponent::zone("west"), old)
            .older(MeshComponent::proxies("west"), old);
    }
    let mut mesh = Box::pin(builder.start()).await?;
    let callers = ["east", "west"].map(|zone| format!("spiffe://default.{zone}.mesh.local/workload/caller-{zone}"));
    let allow = callers.map(|id| json!({"spiffeID": {"type": "Exact", "value": id}}));
    let permission = resource(
        "MeshTrafficPermission",
        "callers",
        json!({"rules": [{"default": {"allow": allow}}]}),
    );
    mesh.node(1)?.put(permission).await?;
    let with = Box::pin(Pair::start(&mut mesh, "east")).await?;
    mesh.proxy_environment.push(("ENVOY_MODULE", "false".into()));
    let without = Box::pin(Pair::start(&mut mesh, "west")).await?;
    Ok((mesh, [with, without]))
}

fn judge(name: &str, [with, without]: [f64; 2], limit: f64, report: &mut ScenarioReport) {
    let detail = format!("{with:.1} against {without:.1}");
    report.judge(name, with / without, MeasurementBound::strict(limit), &detail);
}

async fn time_and_memory(paths: TestMeshPaths, old: Option<&Path>, report: &mut ScenarioReport) -> anyhow::Result<()> {
    report.step("Memory and downloads");
    let (_mesh, pairs) = start(paths, old).await?;
    for pair in &pairs {
        pair.call(CALLS, &CallSpec::default()).await?;
    }
    judge("MiB of a sidecar", [pairs[0].mebibytes()?, pairs[1].mebibytes()?], 1.05, report);
    let body = HttpBodyProfile::chunks(DOWNLOAD_BYTES >> 16, 1 << 16, Duration::ZERO);
    let (download, mut ratios) = (CallSpec::default().download(body), Vec::new());
    for round in 0..PAIRS {
        let mut seconds = [0.0; 2];
        for index in [round % 2, 1 - round % 2] {
            seconds[index] = pairs[index].call(1, &download).await?;
        }
        ratios.push(seconds[0] / seconds[1]);
    }
    ratios.sort_by(f64::total_cmp);
    let ratios = [ratios[PAIRS / 2], ratios[PAIRS / 4]];
    report.judge_noisy("time of a download", ratios, MeasurementBound::strict(1.05), "");
    Ok(())
}

async fn instructions(mut paths: TestMeshPaths, old: Option<&Path>, report: &mut ScenarioReport) -> anyhow::Result<()> {
    let Some(profiles) = callgrind::wrap_envoy(&mut paths, report).await? else {
        return Ok(());
    };
    let ((_mesh, pairs), mut counts) = (start(paths, old).await?, [0.0; 2]);
    for (pair, count) in pairs.iter().zip(&mut counts) {
        callgrind::begin(&pair.envoys).await?;
        // The first round lets LuaJIT compile.
        for _ in 0..2 {
            pair.call(CALLS, &CallSpec::default()).await?;
            *count = callgrind::take_instructions(&pair.envoys, &profiles).await? / f64::from(CALLS);
        }
    }
    judge("instructions of an HTTP call in both sidecars", counts, 1.03, report);
    Ok(())
}

/// Measures the costs, and adds them to `report`.
///
/// # Errors
/// If a program does not start, or a call fails.
pub async fn run(options: &ModuleBenchOptions, bin: &Path, data: &Path, report: &mut ScenarioReport) -> anyhow::Result<()> {
    for is_counted in [false, true] {
        let paths = mesh_paths(bin, &options.envoy, &data.join(u8::from(is_counted).to_string()))?;
        let old = options.old.as_deref().map(Path::canonicalize).transpose()?;
        on_own_thread(report, async move |report| match is_counted {
            true => Box::pin(instructions(paths, old.as_deref(), report)).await,
            false => Box::pin(time_and_memory(paths, old.as_deref(), report)).await,
        })
        .await?;
    }
    Ok(())
}
