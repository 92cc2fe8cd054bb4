//! Runs one control plane as a process: starts, kills and restarts it, and calls its REST API as the administrator. Its simulated clients are in
//! [`super::sidecars`] and [`super::zones`].
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use futures::future::try_join_all;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::time::Instant;
use ursa_harness::builder::{self, MeshBuilder, TestMeshPaths, TokenIssuer as _, port};
use ursa_harness::client::{HttpTarget, TestHttpClient, TimedResponse, TlsTrustRoots};
use ursa_harness::processes::metrics::ScrapedMetrics;
use ursa_harness::processes::wait::pause_until;
use ursa_harness::processes::{POLL, PollOutcome, ProcessFleet, ProcessSpec, ports, wait_through};

use crate::store::usage::ProcessUsage;

/// Time limit for the start, also while thousands of clients connect.
const START: Duration = Duration::from_secs(120);
/// Number of concurrent calls in [`BenchControlPlane::each`].
const CALLS: usize = 32;
/// The only mesh.
pub const MESH: &str = "default";
/// The name of the MeshIdentity that gives the proxies certificates.
pub const IDENTITY: &str = "identity";

/// A running control plane and the clients of its APIs. Dropping it stops the process.
#[derive(Debug)]
pub struct BenchControlPlane {
    /// The control plane's address.
    pub ip: Ipv4Addr,
    /// The CA that the control plane's clients trust.
    pub trust: TlsTrustRoots,
    program: &'static str,
    /// The zone's name, or `None` for a global control plane.
    zone: Option<String>,
    builder: MeshBuilder,
    fleet: ProcessFleet,
    api: TestHttpClient,
    diagnostics: TestHttpClient,
}

impl BenchControlPlane {
    /// Starts the global control plane, or that of `zone`, with its data in `dir`, and waits until it is ready. `configure` can add
    /// settings.
    ///
    /// # Errors
    /// If the program is missing, an address is in use, or the program does not become ready.
    pub async fn start(
        bin: &Path,
        zone: Option<&str>,
        dir: &Path,
        ip: Ipv4Addr,
        configure: impl FnOnce(builder::ControlPlaneBuilder<'_>) -> builder::ControlPlaneBuilder<'_>,
    ) -> anyhow::Result<Self> {
        let (program, server) = match zone {
            None => ("global-cp", port::KDS),
            Some(_) => ("zone-cp", port::DP_SERVER),
        };
        let path = bin.join(program);
        anyhow::ensure!(
            path.exists(),
            "{} is missing: `cargo build --release --bin {program}` makes it, and --bin says where it is",
            path.display()
        );
        let at = |port: u16| SocketAddr::from((ip, port));
        ports::require_free([port::API, port::DIAGNOSTICS, server].map(|port| (at(port), program)))?;
        std::fs::create_dir_all(dir).with_context(|| format!("cannot make {}", dir.display()))?;
        let fleet = ProcessFleet::new(dir)?;
        let builder = builder_in(dir, bin, Path::new(""))?;
        fleet.start(configure(builder.control_plane(zone, program, ip)).spec()?)?;
        fleet.wait_ready(program, START).await?;
        let ca_file = builder.ca_file(program);
        Ok(Self {
            ip,
            trust: TlsTrustRoots::from_ca_file(&ca_file)?,
            program,
            zone: zone.map(str::to_owned),
            fleet,
            api: builder.api(program, ip, &ca_file)?,
            builder,
            diagnostics: TestHttpClient::new(HttpTarget::Tcp(at(port::DIAGNOSTICS))),
        })
    }

    /// Returns how to start a sidecar of this zone, for the Dataplane `own`. The process is named after the Dataplane.
    ///
    /// # Errors
    /// If the Dataplane has no name, there is no token in time, or a file cannot be written.
    pub async fn sidecar(&self, own: &Value, readiness: u16, bin: &Path, envoy: &Path) -> anyhow::Result<ProcessSpec> {
        let name = own["name"].as_str().context("a Dataplane has a name")?;
        let builder = builder_in(self.fleet.dir(), bin, envoy)?;
        let sidecar = builder.sidecar(self.zone()?, name, self.ip, own)?.readiness((self.ip, readiness));
        sidecar.spec(&self.api, &[self.ip], &self.ca_file()).await
    }

    /// Returns how to start an ingress of this zone, at the control plane's address.
    ///
    /// # Errors
    /// If there is no token in time, or it cannot be saved.
    pub async fn ingress(&self, name: &str, readiness: u16, bin: &Path, envoy: &Path) -> anyhow::Result<ProcessSpec> {
        let builder = builder_in(self.fleet.dir(), bin, envoy)?;
        let ingress = builder.ingress(self.zone()?, name, self.ip, name).readiness((self.ip, readiness));
        ingress.spec(&self.api, &[self.ip], &self.ca_file()).await
    }

    fn zone(&self) -> anyhow::Result<&str> {
        self.zone.as_deref().context("a global control plane has no proxies")
    }

    /// Path of the control plane's data folder.
    #[must_use]
    pub fn data_dir(&self) -> PathBuf {
        self.builder.path(self.program)
    }

    /// Kills the process with SIGKILL.
    ///
    /// # Errors
    /// If the process does not exit.
    pub async fn kill(&self) -> anyhow::Result<()> {
        self.fleet.signal(self.program, Signal::SIGKILL)?;
        self.fleet.wait_gone(self.program, START).await?;
        Ok(())
    }

    /// Sends SIGTERM and waits until the process has exited.
    ///
    /// # Errors
    /// If the process does not exit cleanly.
    pub async fn stop(&self) -> anyhow::Result<()> {
        let ending = self.fleet.terminate(self.program, START).await?;
        anyhow::ensure!(ending.clean, "{} did not end in order: {}", self.program, ending.how);
        Ok(())
    }

    /// Waits until a zone has the mesh from the global control plane, with the key that signs the tokens of proxies.
    ///
    /// # Errors
    /// If the zone does not get the mesh in time.
    pub async fn wait_for_mesh(&self) -> anyhow::Result<()> {
        let claims = json!({"mesh": MESH, "name": "first", "validFor": "1m"});
        let issued = async || Ok(PollOutcome::Ready(self.api.issue("dataplane", &claims).await?));
        wait_through("the zone has the mesh", START, POLL, issued).await.map(drop)
    }

    /// Restarts the control plane on its stored data. Returns the time until it was ready.
    ///
    /// # Errors
    /// If the control plane does not become ready.
    pub async fn start_again(&self) -> anyhow::Result<Duration> {
        let began = Instant::now();
        self.fleet.restart(self.program)?;
        self.fleet.wait_ready(self.program, START).await?;
        Ok(began.elapsed())
    }

    /// Returns the control plane's resource usage since its start.
    ///
    /// # Errors
    /// If the control plane is not running.
    pub fn usage(&self) -> anyhow::Result<ProcessUsage> {
        let pids = self.fleet.pids();
        let own = pids.iter().find(|(name, _)| name == self.program);
        let (_, pid) = own.with_context(|| format!("{} does not run, see {}", self.program, self.log().display()))?;
        ProcessUsage::of(*pid).with_context(|| format!("{} ended, see {}", self.program, self.log().display()))
    }

    /// Measures the control plane's CPU use for `time`, as a share of one processor.
    ///
    /// # Errors
    /// If the control plane is not running.
    pub async fn idle(&self, time: Duration) -> anyhow::Result<f64> {
        let before = self.usage()?;
        pause_until(Instant::now() + time).await;
        Ok(self.usage()?.since(&before).cpu_s / time.as_secs_f64())
    }

    /// Path of the control plane's log.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.fleet.log(self.program)
    }

    /// Scrapes the control plane's metrics.
    ///
    /// # Errors
    /// If the control plane does not answer.
    pub async fn metrics(&self) -> anyhow::Result<ScrapedMetrics> {
        let answer = self.diagnostics.get("/metrics").await.and_then(TimedResponse::success);
        Ok(ScrapedMetrics::parse(
            &answer.with_context(|| format!("metrics of {}", self.program))?.text(),
        ))
    }

    /// Runs `call` once for each number in `0..count`, several calls at a time. Returns the results in order.
    ///
    /// # Errors
    /// If a call fails.
    pub async fn each<T>(&self, count: usize, call: impl AsyncFn(&TestHttpClient, usize) -> anyhow::Result<T>) -> anyhow::Result<Vec<T>> {
        let call = &call;
        let callers = (0..CALLS).map(|first| {
            let api = self.api.fork();
            async move {
                let mut given = Vec::new();
                for number in (first..count).step_by(CALLS) {
                    given.push((number, call(&api, number).await?));
                }
                anyhow::Ok(given)
            }
        });
        let mut all: Vec<(usize, T)> = try_join_all(callers).await?.into_iter().flatten().collect();
        all.sort_by_key(|(number, _)| *number);
        Ok(all.into_iter().map(|(_, given)| given).collect())
    }

    /// Returns the `ProcessFleet` (the process manager of the test harness) that runs this control plane.
    #[must_use]
    pub fn fleet(&self) -> &ProcessFleet {
        &self.fleet
    }

    /// Path of the PEM file with the CA of the control plane's servers.
    #[must_use]
    pub fn ca_file(&self) -> PathBuf {
        self.builder.ca_file(self.program)
    }

    /// A client of the control plane's REST API.
    #[must_use]
    pub fn api(&self) -> &TestHttpClient {
        &self.api
    }

    /// Creates the mesh, and a MeshIdentity that gives its proxies certificates.
    ///
    /// # Errors
    /// If a call is refused.
    pub async fn make_mesh(&self) -> anyhow::Result<()> {
        put(&self.api, &format!("/meshes/{MESH}"), &json!({"type": "Mesh", "name": MESH})).await?;
        put(&self.api, &format!("/meshes/{MESH}/meshidentities/{IDENTITY}"), &identity()).await?;
        Ok(())
    }
}

/// A MeshIdentity for all proxies of [`MESH`].
#[must_use]
pub fn identity() -> Value {
    let spec = json!({
        "selector": {"dataplane": {"matchLabels": {}}},
        "spiffeID": {"trustDomain": "{{ .Mesh }}.{{ .Zone }}.mesh.local", "path": "/workload/{{ .Workload }}"},
        "provider": {"type": "Bundled", "bundled": {
            "meshTrustCreation": "Enabled", "insecureAllowSelfSigned": true, "autogenerate": {"enabled": true},
            "certificateParameters": {"expiry": "24h"},
        }},
    });
    json!({"type": "MeshIdentity", "mesh": MESH, "name": IDENTITY, "spec": spec})
}

/// Returns a builder whose data folder is `data`. The folders may be relative.
pub(super) fn builder_in(data: &Path, bin: &Path, envoy: &Path) -> anyhow::Result<MeshBuilder> {
    let absolute = |path: &Path| path.canonicalize().with_context(|| format!("cannot use {}", path.display()));
    Ok(MeshBuilder::new(TestMeshPaths {
        bin: absolute(bin)?,
        envoy: envoy.to_owned(),
        data: absolute(data)?,
    }))
}

/// Stores a resource, and returns the revision of the write.
///
/// # Errors
/// If the write is refused.
pub async fn put(api: &TestHttpClient, path: &str, resource: &Value) -> anyhow::Result<u64> {
    let answer = api.put(path, resource).await.and_then(TimedResponse::success);
    let answer = answer.with_context(|| format!("PUT {path}"))?;
    answer.revision().with_context(|| format!("PUT {path}: the answer has no revision"))
}

/// Stores a MeshTimeout for the proxies of a workload, or for all. Returns its revision.
///
/// # Errors
/// If the write is refused.
pub async fn put_timeout(api: &TestHttpClient, name: &str, workload: Option<&str>, seconds: usize) -> anyhow::Result<u64> {
    let target = match workload {
        Some(workload) => json!({"kind": "Dataplane", "labels": {"kuma.io/workload": workload}}),
        None => json!({"kind": "Mesh"}),
    };
    let rule = json!({"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": format!("{seconds}s")}});
    let policy = json!({"type": "MeshTimeout", "mesh": MESH, "name": name, "spec": {"targetRef": target, "to": [rule]}});
    put(api, &format!("/meshes/{MESH}/meshtimeouts/{name}"), &policy).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn missing_program_error_suggests_the_bin_flag() {
        let dir = tempfile::tempdir().unwrap();
        let ip = Ipv4Addr::new(127, 0, 220, 99);
        let missing = BenchControlPlane::start(dir.path(), Some("east"), dir.path(), ip, |node| node).await;
        let told = format!("{:#}", missing.unwrap_err());
        assert!(told.contains("zone-cp is missing") && told.contains("--bin"), "{told}");
    }
}
