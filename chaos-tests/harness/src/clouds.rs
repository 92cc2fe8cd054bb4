//! Control planes with default settings on hosts of a [`VirtualNetwork`], whose links can have the delay, loss and rate of links between clouds.
//!
//! Each node of the global control plane has its own host, and so does each of the zones `east`, `west` and `hub`. [`proxies`] adds Envoys
//! and applications to the zones. [`MeshBuilder::start`] and [`MeshBuilder::hosts`] create a [`TestMesh`].
pub mod balancer;
pub mod proxies;
mod start;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::Context as _;
use http::Method;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::process::{Child, Command};
use ursa_test_kit::at_rest::{TeardownAssertions, admin_socket};
use ursa_test_kit::links::{NamespacedHost, NetworkLinkProfile, VirtualNetwork};

pub use crate::builder::TestMeshPaths;
use crate::builder::{MeshBuilder, MeshComponent, Options, RaftGroup, TokenIssuer, port};
use crate::client::{TestHttpClient, TimedResponse};
use crate::mesh::programs::path_of;
use crate::processes::ProcessSpec;
pub use crate::processes::wait::until;

/// The zones that have a host.
const ZONES: [&str; 3] = ["east", "west", "hub"];
/// The CA of the global control plane, in the data folder.
const GLOBAL_CA: &str = "ca/ca.crt";
/// Number of lines that a failed test prints from the log of each program.
const LOG_LINES: usize = 25;

/// An API client that sends its requests from one host of the simulated network.
#[derive(Clone, Debug)]
pub struct NamespacedApiClient {
    host: NamespacedHost,
    api: TestHttpClient,
}

impl NamespacedApiClient {
    /// Sends one request, which must succeed.
    ///
    /// # Errors
    /// If there is no answer, or its status is not 2xx.
    pub async fn call(&self, method: Method, path: &str, body: Option<Value>) -> anyhow::Result<TimedResponse> {
        let (api, what) = (self.api.clone(), format!("{method} {path} at {}", self.host.address()));
        let path = path.to_owned();
        let answer = self.host.run(async move { api.call(method, &path, body.as_ref()).await }).await;
        answer.and_then(TimedResponse::success).context(what)
    }

    /// Sends a GET request and parses the response body as JSON.
    ///
    /// # Errors
    /// If there is no answer, its status is not 2xx, or its body is not JSON.
    pub async fn get(&self, path: &str) -> anyhow::Result<Value> {
        Ok(self.call(Method::GET, path, None).await?.json()?)
    }

    /// Stores a resource.
    ///
    /// # Errors
    /// If the resource has no valid path, there is no answer, or the status is not 2xx.
    pub async fn put(&self, resource: Value) -> anyhow::Result<TimedResponse> {
        self.call(Method::PUT, &path_of(&resource)?, Some(resource)).await
    }
}

impl TokenIssuer for NamespacedApiClient {
    async fn issue(&self, kind: &str, claims: &Value) -> anyhow::Result<String> {
        let (api, kind, claims) = (self.api.clone(), kind.to_owned(), claims.clone());
        self.host.run(async move { api.issue(&kind, &claims).await }).await
    }
}

impl crate::at_rest::ControlPlaneApiFetcher for NamespacedApiClient {
    async fn fetch(&self, path: &str) -> anyhow::Result<Value> {
        self.get(path).await
    }
}

/// A global control plane, its zones, and the network between them. Dropping it kills all programs. If proxies run, it
/// first asserts that the mesh is [at rest](ursa_test_kit::at_rest), as far as its control planes run.
pub struct TestMesh {
    programs: BTreeMap<String, Child>,
    options: Options,
    pub network: VirtualNetwork,
    /// The hosts of the global control plane's nodes. The first host has node 1.
    pub nodes: Vec<NamespacedHost>,
    pub east: NamespacedHost,
    pub west: NamespacedHost,
    /// The host of a third zone. Tests start this zone as the relay for a zone that is behind a NAT.
    pub hub: NamespacedHost,
    pub paths: TestMeshPaths,
    pub ending: TeardownAssertions,
    /// Environment variables to set for each proxy that is started later. A change does not affect running proxies.
    pub proxy_environment: Vec<(&'static str, String)>,
    /// Extra labels for each sidecar that is started later. A change does not affect running sidecars.
    pub sidecar_labels: Vec<(&'static str, &'static str)>,
    /// Extra flags for each sidecar that is started later.
    pub sidecar_flags: Vec<&'static str>,
}

impl TestMesh {
    /// Makes a part that ran an [older version](MeshBuilder::older) use the built programs from its next start on.
    pub fn use_built_programs(&mut self, part: &MeshComponent) {
        self.options.older.remove(part);
    }

    /// Applies the settings `link` to all links between the nodes of the global control plane.
    pub fn link_nodes(&self, link: NetworkLinkProfile) {
        for (index, a) in self.nodes.iter().enumerate() {
            self.nodes[..index].iter().for_each(|b| self.network.set_link(a, b, link));
        }
    }

    /// Applies the settings `link` to the network link between the zones `east` and `west`.
    pub fn link_zones(&self, link: NetworkLinkProfile) {
        self.network.set_link(&self.east, &self.west, link);
    }

    /// Starts the global control plane and creates the mesh. Zones connect to `sync_port`.
    ///
    /// # Errors
    /// If a node does not start, or no write is accepted.
    pub async fn start_global(&mut self, sync_port: u16) -> anyhow::Result<()> {
        let builder = self.builder();
        let group = RaftGroup {
            pki: self.paths.data.clone(),
            members: (1..).zip(self.nodes.iter().map(NamespacedHost::address)).collect(),
        };
        builder.certificates("clouds", &group).await?;
        for (id, host) in (1..).zip(self.nodes.clone()) {
            let node = builder.control_plane(None, &node_name(id), host.address()).on_own_host();
            let node = node.settings(json!({"kds": {"address": host.socket(sync_port)}}));
            self.start(host, node.member(id as u64, &group).spec()?).await?;
        }
        let mesh = json!({"type": "Mesh", "name": crate::MESH});
        until("the global accepts a write", async || {
            self.node(1)?.put(mesh.clone()).await.map(drop)
        })
        .await?;
        for id in 2..=self.nodes.len() {
            until("each node serves", async || self.node(id)?.get("/meshes").await).await?;
        }
        Ok(())
    }

    /// Restarts a node of the global control plane.
    ///
    /// # Errors
    /// If the program cannot be started.
    pub async fn start_node(&mut self, id: usize) -> anyhow::Result<()> {
        let host = self.nodes[id - 1].clone();
        let spec = self.builder().control_plane(None, &node_name(id), host.address()).spec_of_restart();
        self.start(host, spec).await
    }

    /// Starts a zone's control plane with these environment variables, and waits until it has the mesh.
    ///
    /// # Errors
    /// If the control plane does not start, or does not get the mesh.
    pub async fn start_zone(&mut self, zone: &str, sync_port: u16, environment: &[(&str, &str)]) -> anyhow::Result<()> {
        let (builder, host) = (self.builder(), self.host(zone).clone());
        let token = builder.zone_token(&self.node(1)?, zone, zone).await?;
        let nodes = self.nodes.iter().map(|node| node.socket(sync_port));
        let spec = builder
            .control_plane(Some(zone), zone, host.address())
            .on_own_host()
            .global(nodes, &builder.path(GLOBAL_CA), &token)
            .settings(json!({"tls": {"extra_sans": [host.address()]}}))
            .spec()?;
        let spec = environment.iter().fold(spec, |spec, (name, value)| spec.env(name, *value));
        self.start(host, spec).await?;
        until("the zone has the mesh", async || {
            self.zone(zone)?.get("/meshes/default").await.map(drop)
        })
        .await
    }

    /// Returns a client for a node of the global control plane. The client runs on the node's host.
    ///
    /// # Errors
    /// If the credentials do not exist yet.
    pub fn node(&self, id: usize) -> anyhow::Result<NamespacedApiClient> {
        self.client(&self.nodes[id - 1], &self.paths.data.join(GLOBAL_CA), &node_name(id))
    }

    /// Returns a client of a zone's control plane, on the zone's own host.
    ///
    /// # Errors
    /// If the credentials do not exist yet.
    pub fn zone(&self, zone: &str) -> anyhow::Result<NamespacedApiClient> {
        self.client(self.host(zone), &self.builder().ca_file(zone), zone)
    }

    /// Waits until all nodes are in contact with the same leader, and returns its id.
    ///
    /// # Errors
    /// If the nodes do not agree in time.
    pub async fn leader(&self) -> anyhow::Result<usize> {
        until("all nodes have the same leader", async || {
            let mut leaders = Vec::new();
            for id in 1..=self.nodes.len() {
                let status = self.node(id)?.get("/cluster").await?;
                leaders.push(status["leader"].as_u64().filter(|_| status["quorum"] == true));
            }
            leaders.dedup();
            match leaders[..] {
                [Some(leader)] => Ok(usize::try_from(leader)?),
                _ => anyhow::bail!("{leaders:?}"),
            }
        })
        .await
    }

    /// Sends a signal to a program, and returns the process, so that the caller can wait for it to exit. Dropping the result
    /// kills the program.
    ///
    /// # Errors
    /// If no such program runs.
    pub fn signal(&mut self, name: &str, signal: Signal) -> anyhow::Result<Child> {
        let child = self.programs.remove(name).with_context(|| format!("{name} was not started"))?;
        let id = child.id().with_context(|| format!("{name} has ended"))?;
        kill(Pid::from_raw(id.cast_signed()), signal)?;
        Ok(child)
    }

    /// Sends a signal that does not end a process, such as SIGSTOP, to all programs and their Envoys.
    ///
    /// # Errors
    /// If a signal cannot be sent.
    pub fn signal_all(&self, signal: Signal) -> anyhow::Result<()> {
        for id in self.programs.values().filter_map(Child::id) {
            for id in children(id)?.into_iter().chain([id.cast_signed()]) {
                kill(Pid::from_raw(id), signal)?;
            }
        }
        Ok(())
    }

    /// Sends a signal to the Envoy of a proxy, but not to the program that runs it.
    ///
    /// # Errors
    /// If the proxy does not run, or the signal cannot be sent.
    pub fn signal_envoy(&self, name: &str, signal: Signal) -> anyhow::Result<()> {
        Ok(self
            .envoy_pids(name)?
            .into_iter()
            .try_for_each(|id| kill(Pid::from_raw(id), signal))?)
    }

    /// Returns the process ids of a proxy's Envoys.
    ///
    /// # Errors
    /// If the proxy does not run.
    pub fn envoy_pids(&self, name: &str) -> anyhow::Result<Vec<i32>> {
        Ok(children(self.pid(name).with_context(|| format!("{name} does not run"))?)?)
    }

    /// Returns the process id of a running program.
    #[must_use]
    pub fn pid(&self, name: &str) -> Option<u32> {
        self.programs.get(name).and_then(Child::id)
    }

    /// Runs `ursactl` against the first node of the global control plane. Returns whether it succeeded, and its standard output.
    ///
    /// # Errors
    /// If `ursactl` cannot be started.
    pub async fn ursactl(&self, arguments: &[&str]) -> anyhow::Result<(bool, String)> {
        let (succeeded, output, notes) = self.ursactl_with_notes(arguments).await?;
        eprint!("{notes}");
        Ok((succeeded, output))
    }

    /// Like [`TestMesh::ursactl`], but also returns the standard error.
    ///
    /// # Errors
    /// If it cannot be started.
    pub async fn ursactl_with_notes(&self, arguments: &[&str]) -> anyhow::Result<(bool, String, String)> {
        let (host, mut command) = (&self.nodes[0], self.command("ursactl"));
        command.args(["--address", &host.socket(port::API).to_string(), "--ca-file", GLOBAL_CA]);
        command.args(["--token-file", &format!("{}/admin-user-token", node_name(1))]);
        command.args(arguments).stdout(Stdio::piped()).stderr(Stdio::piped());
        let output = host.start(command).await?.wait_with_output().await?;
        let [out, notes] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        Ok((output.status.success(), out, notes))
    }

    /// Returns what a program has logged.
    #[must_use]
    pub fn log(&self, name: &str) -> String {
        std::fs::read_to_string(self.paths.data.join(format!("{name}.log"))).unwrap_or_default()
    }

    /// Builds the command that starts `program`, one of this project's binaries. The command runs in the test's data folder, with an empty
    /// environment.
    #[must_use]
    pub fn command(&self, program: &str) -> Command {
        self.builder().command(program)
    }

    /// Returns the host of zone `east`, `west` or `hub`.
    #[must_use]
    pub fn host(&self, zone: &str) -> &NamespacedHost {
        match zone {
            "east" => &self.east,
            "hub" => &self.hub,
            _ => &self.west,
        }
    }

    fn builder(&self) -> MeshBuilder {
        MeshBuilder {
            paths: self.paths.clone(),
            options: self.options.clone(),
        }
    }

    fn client(&self, host: &NamespacedHost, ca_file: &Path, process: &str) -> anyhow::Result<NamespacedApiClient> {
        let api = self.builder().api(process, host.address(), ca_file)?;
        Ok(NamespacedApiClient { host: host.clone(), api })
    }

    async fn start(&mut self, host: NamespacedHost, spec: ProcessSpec) -> anyhow::Result<()> {
        let (name, mut command) = (spec.name, self.builder().command(&spec.program));
        command.args(spec.args).envs(spec.env);
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.paths.data.join(format!("{name}.log")))?;
        command.stdout(log.try_clone()?).stderr(log);
        let child = host
            .start(command)
            .await
            .with_context(|| format!("cannot start {} as {name}", spec.program.display()))?;
        self.programs.insert(name, child);
        Ok(())
    }
}

impl Drop for TestMesh {
    fn drop(&mut self) {
        for name in self.programs.keys().filter(|_| std::thread::panicking()) {
            let log = self.log(name);
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("--- {name}\n{}", lines[lines.len().saturating_sub(LOG_LINES)..].join("\n"));
        }
        let sockets = self.programs.keys().map(|name| admin_socket(&self.paths.data.join(name)));
        let sockets: Vec<PathBuf> = sockets.filter(|socket| socket.exists()).collect();
        let zones = ZONES.into_iter().filter(|zone| self.programs.contains_key(*zone));
        let zones: anyhow::Result<Vec<NamespacedApiClient>> = zones.map(|zone| self.zone(zone)).collect();
        let nodes = (1..=self.nodes.len()).filter(|id| self.programs.contains_key(&node_name(*id)));
        let nodes: anyhow::Result<Vec<NamespacedApiClient>> = nodes.map(|id| self.node(id)).collect();
        if !sockets.is_empty() {
            let text = |error| format!("{error:#}");
            self.ending
                .assert(async || crate::at_rest::check(&zones.map_err(text)?, &nodes.map_err(text)?, &sockets).await);
        }
    }
}

/// The name of a node's program, folder and log.
#[must_use]
pub fn node_name(id: usize) -> String {
    format!("global-{id}")
}

/// Returns the process ids of the children of a process.
fn children(id: u32) -> std::io::Result<Vec<i32>> {
    let threads = std::fs::read_dir(format!("/proc/{id}/task"))?.flatten();
    let ids: String = threads
        .filter_map(|thread| std::fs::read_to_string(thread.path().join("children")).ok())
        .collect();
    Ok(ids.split_whitespace().flat_map(str::parse).collect())
}
