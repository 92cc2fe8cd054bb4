//! The mesh that the demo and the chaos scenarios run on: real programs on loopback, with a global control plane, two zones and their Envoys.
//!
//! The mesh needs the built programs, an Envoy and the resource files of `deploy/demo`. [`bring_up`] starts the mesh. [`conduct`]
//! runs steps on a [`DemoMesh`], writes a report with a verdict, and stops all processes.
pub mod bring_up;
pub mod final_checks;
pub mod identity;
pub mod programs;
pub mod topology;
pub mod zone_nodes;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use programs::{DemoPaths, path_of};
use tokio::signal::unix::{SignalKind, signal};
use topology::{DemoProxy, DemoTopology, DemoZone, port};

use crate::client::{HttpTarget, TestHttpClient, TimedResponse};
use crate::echo::EchoReply;
use crate::envoy_admin::EnvoyAdmin;
use crate::processes::logs::AllowedLogLine;
use crate::processes::{ProcessFleet, ports};
use crate::report::{ScenarioReport, milliseconds};
use crate::traffic::RequestTemplate;
use crate::traffic::load::ResponseValidator;

/// Timeout of a wait for a condition that is normally met in tens of milliseconds. It is generous, because the same wait may take seconds
/// on two busy cores. Checks that measure a duration use their own limits.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for the start of a process.
pub const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Where times are not judged, a call between workloads that takes this long hangs, and so has failed.
const HUNG_CALL: Duration = Duration::from_secs(10);

/// Options of the demo, and of the scenarios that build on it.
#[derive(Clone, Debug)]
pub struct DemoOptions {
    /// Folder of the report and of the run's data.
    pub out: PathBuf,
    /// Folder of the resource files.
    pub resources: PathBuf,
    /// Folder of the built programs.
    pub bin: PathBuf,
    /// The Envoy binary.
    pub envoy: PathBuf,
    /// If true, the demo runs and checks all steps, and then exits. If false, the mesh keeps running for the user.
    pub check: bool,
    /// Nodes of the global control plane: 1 or 3.
    pub nodes: u8,
    /// Number of policy changes that the demo makes to measure how fast a change takes effect.
    pub changes: u32,
    /// How many times the demo's failover step kills the leader of the global control plane.
    pub kills: u32,
    /// Factor for all time limits; 1 on an idle machine.
    pub slack: u32,
}

/// A running demo.
#[derive(Debug)]
pub struct DemoMesh {
    /// The processes and their addresses.
    pub topology: DemoTopology,
    /// The paths of programs and data.
    pub places: DemoPaths,
    /// The processes.
    pub fleet: ProcessFleet,
    /// The report so far.
    pub report: ScenarioReport,
    /// Number of policy changes that the demo makes to measure how fast a change takes effect.
    pub changes: u32,
    /// How many times the demo's failover step kills the leader of the global control plane.
    pub kills: u32,
    /// Factor for all time limits, from [`DemoOptions::slack`].
    pub slack: u32,
    /// Whether a time above its limit fails the run. The chaos scenarios set it. The demo only reports times.
    pub judges_times: bool,
    /// The WARN and ERROR log lines that do not fail the run, because the faults injected so far cause them.
    pub allowed: Vec<AllowedLogLine>,
    /// The panics in third-party code that do not fail the run, because the faults injected so far are known to cause them.
    pub known_crashes: Vec<AllowedLogLine>,
    /// Number of PUTs so far. It selects the node that gets the next PUT, in round-robin order.
    turn: usize,
    /// Keeps other runs out of this run's folder.
    _lock: std::fs::File,
}

/// Runs `act` with a prepared demo, checks the result and stops all processes. Returns whether every check passed.
///
/// # Errors
/// If the report cannot be written.
pub async fn conduct(
    mut demo: DemoMesh,
    options: &DemoOptions,
    act: impl AsyncFnOnce(&mut DemoMesh) -> anyhow::Result<()>,
) -> anyhow::Result<bool> {
    let fleet = demo.fleet.clone();
    let mut stop = StopSignals::listen()?;

    let ran = tokio::select! {
        ran = act(&mut demo) => ran,
        ended = fleet.unasked_exit() => Err(anyhow::anyhow!(ended)),
        name = stop.asked() => Err(anyhow::anyhow!("stopped by {name}")),
    };
    let complete = ran.is_ok();
    if let Err(error) = ran {
        demo.report.check("all steps ran to their end", false, format!("{error:#}"));
    }
    let judged = final_checks::judge(&mut demo, complete).await;
    final_checks::end(&mut demo, judged).await;
    drop(fleet);

    let (_, failed) = demo.report.finish();
    let path = options.out.join("report.json");
    demo.report
        .write_json(&path)
        .with_context(|| format!("cannot write {}", path.display()))?;
    for failure in demo.report.failures() {
        println!("failed: {failure}");
    }
    println!("report: {}    logs: {}", path.display(), demo.fleet.dir().join("logs").display());
    demo.report.write_summary(&options.out.join("summary.txt"))?;
    Ok(failed == 0)
}

impl DemoMesh {
    /// Checks that all programs exist and all addresses are free, and creates the run's folder.
    ///
    /// # Errors
    /// If a program is missing, an address is in use, or [`programs::fresh_folder`] refuses the folder.
    pub fn prepare(title: &str, topology: DemoTopology, options: &DemoOptions) -> anyhow::Result<Self> {
        for program in ["global-cp", "zone-cp", "dataplane", "zone-ingress", "echo-workload"] {
            let path = options.bin.join(program);
            anyhow::ensure!(path.is_file(), "{} is missing: `make build` builds it", path.display());
        }
        anyhow::ensure!(
            options.envoy.is_file(),
            "there is no Envoy at {}: `make envoy` installs one",
            options.envoy.display()
        );
        let addresses = topology.addresses();
        ports::require_free(addresses.iter().map(|(address, user)| (*address, user.as_str()))).map_err(in_use)?;
        let data = data_folder(&options.out)?;
        let lock = programs::fresh_folder(&data)?;
        let absolute = |path: &Path| path.canonicalize().with_context(|| format!("cannot use {}", path.display()));
        let places = DemoPaths {
            bin: absolute(&options.bin)?,
            envoy: absolute(&options.envoy)?,
            resources: absolute(&options.resources)?,
            data: absolute(&data)?,
            shim: None,
            store: None,
            by_name: false,
        };
        let fleet = ProcessFleet::new(&places.data)?;
        let mut report = ScenarioReport::new(title);
        report.about("cores", std::thread::available_parallelism().map_or(0, usize::from));
        report.about("debug_assertions", cfg!(debug_assertions));
        report.about("nodes", topology.globals.len());
        report.about("changes", options.changes);
        report.about("kills", options.kills);
        report.about("slack", options.slack);
        Ok(Self {
            topology,
            places,
            fleet,
            report,
            changes: options.changes,
            kills: options.kills,
            slack: options.slack,
            judges_times: false,
            allowed: Vec::new(),
            known_crashes: Vec::new(),
            turn: 0,
            _lock: lock,
        })
    }

    /// A client of a control plane's API, with its CA and its admin token.
    ///
    /// # Errors
    /// If the control plane has not created its CA and admin token yet.
    pub fn api(&self, control_plane: &str, ip: std::net::Ipv4Addr) -> anyhow::Result<TestHttpClient> {
        self.places.builder().api(control_plane, ip, &self.places.ca_file(control_plane))
    }

    /// A client of the global control plane.
    ///
    /// # Errors
    /// If the control plane has not created its CA and admin token yet.
    pub fn global(&self) -> anyhow::Result<TestHttpClient> {
        let global = self.topology.globals.first().context("no global control plane")?;
        self.api(&global.name(), global.ip)
    }

    /// A client of each node of the global control plane, in the order of the topology.
    ///
    /// # Errors
    /// If a node has not created its CA and admin token yet.
    pub fn nodes(&self) -> anyhow::Result<Vec<TestHttpClient>> {
        self.topology.globals.iter().map(|g| self.api(&g.name(), g.ip)).collect()
    }

    /// A client of a zone's control plane.
    ///
    /// # Errors
    /// If the control plane has not created its CA and admin token yet.
    pub fn zone(&self, zone: &DemoZone) -> anyhow::Result<TestHttpClient> {
        self.api(&zone.control_plane(), zone.ip)
    }

    /// A client of a diagnostics port.
    #[must_use]
    pub fn diagnostics(&self, ip: std::net::Ipv4Addr) -> TestHttpClient {
        TestHttpClient::new(HttpTarget::Tcp((ip, port::DIAGNOSTICS).into()))
    }

    /// A client of the admin interface of a proxy's Envoy.
    #[must_use]
    pub fn envoy(&self, proxy: &DemoProxy) -> EnvoyAdmin {
        EnvoyAdmin::in_work_dir(&proxy.work_dir(&self.places.data))
    }

    /// Applies a resource file through the global control plane, whose nodes are used in round-robin order. Returns the revision of the
    /// write, and how long the write took.
    ///
    /// # Errors
    /// If the write is refused, or the answer has no revision.
    pub async fn apply(&mut self, file: &str) -> anyhow::Result<(u64, Duration)> {
        let resource = self.places.resource(file)?;
        let nodes = self.nodes()?;
        let node = nodes.get(self.turn % nodes.len().max(1)).context("no global control plane")?;
        self.turn += 1;
        let answer = node
            .put(&path_of(&resource)?, &resource)
            .await?
            .success()
            .with_context(|| format!("PUT of {file}"))?;
        let revision = answer
            .revision()
            .with_context(|| format!("the answer to the PUT of {file} has no revision"))?;
        self.report.did(
            &format!("PUT {} {} (revision {revision})", text(&resource["type"]), text(&resource["name"])),
            answer.took(),
        );
        Ok((revision, answer.took()))
    }

    /// Returns the request that the demo uses as its traffic: the frontend calls the backend through the outbound listener of the
    /// frontend's sidecar.
    #[must_use]
    pub fn call(&self) -> RequestTemplate {
        self.call_to(self.topology.proxy("frontend-east").at(port::OUTBOUND))
    }

    /// Returns a request to `address`, with the time that this run allows a call.
    #[must_use]
    pub fn call_to(&self, address: std::net::SocketAddr) -> RequestTemplate {
        let mut template = RequestTemplate::get(HttpTarget::Tcp(address));
        template.within *= self.slack;
        if !self.judges_times {
            template.within = template.within.max(HUNG_CALL);
        }
        template
    }

    /// Reports how long something took. With [`DemoMesh::judges_times`], it must take at most `limit` times the slack.
    pub fn timed(&mut self, what: &str, took: Duration, limit: Duration) {
        if self.judges_times {
            let limit = limit * self.slack;
            let name = format!("{what} within {}", milliseconds(limit));
            self.report.check(&name, took <= limit, milliseconds(took));
        } else {
            self.report.did(what, took);
        }
    }
}

/// Returns a response validator that accepts an echo workload's responses with status 200. It labels each response with the zone of the
/// workload that sent it.
#[must_use]
pub fn answered() -> ResponseValidator {
    Arc::new(|answer| echo_reply(answer).map(|said| said.zone))
}

/// Parses a workload's reply from an HTTP response.
///
/// # Errors
/// If the status is not 200 (the error has the status and the start of the body), or the body is not a workload's reply.
pub fn echo_reply(answer: &TimedResponse) -> Result<EchoReply, String> {
    if answer.status != http::StatusCode::OK {
        return Err(describe(answer));
    }
    answer.json().map_err(|error| error.to_string())
}

/// Status and beginning of the body, on one line.
#[must_use]
pub fn describe(answer: &TimedResponse) -> String {
    format!("{} {:?}", answer.status, answer.text().chars().take(120).collect::<String>())
}

fn text(value: &serde_json::Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Builds the error for addresses that are already in use. The error names only the first address, because the usual cause is another
/// running demo, which uses all of the addresses.
fn in_use(ports::AddressInUse(taken): ports::AddressInUse) -> anyhow::Error {
    let first = taken.first().map(|(address, _, problem)| format!("{address}: {problem}"));
    anyhow::anyhow!(
        "the demo needs {} addresses that are not free ({}). If another demo runs, use that one, or stop it with Ctrl-C in its terminal; \
         `ss -ltnp` shows which program listens on an address",
        taken.len(),
        first.unwrap_or_default()
    )
}

/// Maximum length of the data folder's path. A unix socket's path has at most 107 bytes, and names below the folder take up to about 50.
const LONGEST_DATA_PATH: usize = 55;

/// `<out>/data`, or a folder in /tmp if that path is too long for Envoy's admin socket.
///
/// # Errors
/// If `out` cannot be created.
pub fn data_folder(out: &Path) -> anyhow::Result<PathBuf> {
    std::fs::create_dir_all(out).with_context(|| format!("cannot make {}", out.display()))?;
    let data = out.canonicalize()?.join("data");
    if data.as_os_str().len() <= LONGEST_DATA_PATH {
        return Ok(data);
    }
    let user = std::env::var_os("USER")
        .unwrap_or_default()
        .to_string_lossy()
        .replace(|c: char| !c.is_ascii_alphanumeric(), "");
    Ok(std::env::temp_dir().join(format!("ursa-demo-{user}")))
}

/// Listens for Ctrl-C and SIGTERM.
#[derive(Debug)]
pub struct StopSignals {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
}

impl StopSignals {
    /// Starts listening.
    ///
    /// # Errors
    /// If the signal handlers cannot be installed.
    pub fn listen() -> anyhow::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
        })
    }

    /// Waits for one of the signals, and returns its name.
    pub async fn asked(&mut self) -> &'static str {
        tokio::select! {
            _got = self.interrupt.recv() => "Ctrl-C",
            _got = self.terminate.recv() => "SIGTERM",
        }
    }
}
