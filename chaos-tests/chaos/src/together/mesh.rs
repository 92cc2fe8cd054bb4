//! The real mesh: one global node, three zones and their proxies on loopback, with links that a step can cut.
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use serde_json::{Value, json};
use tokio::process::Command;
use ursa_harness::builder::{ControlPlaneBuilder, MeshBuilder, TestMeshPaths, port};
use ursa_harness::client::{ConnectionMode, TestHttpClient};
use ursa_harness::clouds::proxies::identity;
use ursa_harness::clouds::until;
use ursa_harness::envoy_admin::EnvoyAdmin;
use ursa_harness::faults::proxy::FaultProxy;
use ursa_harness::processes::ProcessFleet;
use ursa_test_kit::workloads::WorkloadServer;
use ursa_test_kit::{patience, redirected};

use super::calls::{self, DNS_PORT};
use super::policies;
use super::topology::{
    self, EDGE, FRONT, GLOBAL, INGRESSES, JOINED, ModelCall, ModelPort, ModelProxy, ROAM, SERVERS, SERVICES, SHOP, TILL, WEST, WORKLOAD,
    ZONES, control_plane_address,
};

/// The name of the set that has all global policies, for `apply --prune`.
pub const SET: &str = "all";
const REDIRECT_PORT: u16 = 15_001;
/// The port of the link in front of a zone ingress, which the ingress advertises.
const ADVERTISED_PORT: u16 = 10_011;
/// How long a proxy keeps connections open after it has replaced a listener, or when it stops.
const DRAIN_TIME: Duration = Duration::from_secs(3);

/// The result of a command.
pub struct UrsactlOutput {
    pub succeeded: bool,
    pub stdout: String,
    pub stderr: String,
}

impl UrsactlOutput {
    /// Returns the standard output, or the standard error as an error if the command has failed.
    pub fn success(self) -> anyhow::Result<String> {
        ensure!(self.succeeded, "the command failed: {}{}", self.stdout, self.stderr);
        Ok(self.stdout)
    }
}

/// The running programs. Dropping the mesh kills them.
pub struct ThreeZoneMesh {
    pub fleet: ProcessFleet,
    builder: MeshBuilder,
    /// The link from each zone's control plane to the global one.
    pub sync_links: BTreeMap<&'static str, FaultProxy>,
    /// The link from other zones to the ingress of each zone that is not hidden.
    pub ingress_links: BTreeMap<&'static str, FaultProxy>,
    /// The public key for which backups are encrypted.
    recipient: String,
    /// The application of each instance: one server for each port.
    pub applications: Vec<WorkloadServer>,
}

impl ThreeZoneMesh {
    /// Starts all programs of `bin` in the folder of `fleet`, and waits until every call works.
    pub async fn start(fleet: ProcessFleet, bin: PathBuf, envoy: PathBuf) -> anyhow::Result<Self> {
        redirected::redirect_virtual_ips(REDIRECT_PORT);
        let data = fleet.dir().to_owned();
        let builder = MeshBuilder::new(TestMeshPaths { bin, envoy, data });
        let mut mesh = Self {
            fleet,
            builder: builder.hidden_zone(SHOP, WEST).token_validity("720h"),
            sync_links: BTreeMap::new(),
            ingress_links: BTreeMap::new(),
            recipient: String::new(),
            applications: calls::start_applications().await,
        };
        let sync = SocketAddr::from((control_plane_address(GLOBAL), port::KDS));
        for ingress in INGRESSES {
            let link = FaultProxy::new((sync.ip(), 0).into(), sync).await?;
            mesh.sync_links.insert(ingress.zone, link);
            if ingress.zone != SHOP {
                let link = FaultProxy::new(
                    (ingress.address(), ADVERTISED_PORT).into(),
                    (ingress.address(), port::INGRESS).into(),
                )
                .await?;
                mesh.ingress_links.insert(ingress.zone, link);
            }
        }
        let global = mesh.builder.control_plane(None, GLOBAL, control_plane_address(GLOBAL));
        mesh.start_control_plane(GLOBAL, global).await?;
        let first = [json!({"type": "Mesh", "name": "default"}), identity(), policies::gateway()];
        mesh.ursactl(GLOBAL, "apply", &first).await?.success()?;
        let base: Vec<Value> = policies::base().into_values().collect();
        mesh.ursactl(GLOBAL, &format!("apply --set {SET}"), &base).await?.success()?;
        mesh.recipient = mesh.global_cp("backup keys --out backup.key").await?.trim().to_owned();
        try_join_all(ZONES.map(|zone| mesh.start_zone(zone))).await?;
        try_join_all(topology::proxies().map(|proxy| mesh.start_proxy_as(proxy, proxy.workload))).await?;
        for call in ModelCall::all().filter(|call| ["", "/"].contains(&call.request.path)) {
            until(&format!("the first call {call} works"), async || {
                let seen = calls::make(call).await;
                ensure!(seen.outcome.is_answer(), "{}", seen.description);
                Ok(())
            })
            .await?;
        }
        Ok(mesh)
    }

    /// Returns a client of a control plane's API.
    pub fn api(&self, control_plane: &str) -> anyhow::Result<TestHttpClient> {
        let (address, ca_file) = (control_plane_address(control_plane), self.builder.ca_file(control_plane));
        let api = self.builder.api(control_plane, address, &ca_file)?;
        Ok(api.with_mode(ConnectionMode::NewConnection).with_deadline(patience::deadline()))
    }

    /// Sends a GET request to the global control plane.
    pub async fn get(&self, path: &str) -> anyhow::Result<Value> {
        self.api(GLOBAL)?.get_json(path).await.with_context(|| format!("GET {path}"))
    }

    /// Returns the revision of a control plane's store.
    pub async fn revision(&self, control_plane: &str) -> anyhow::Result<u64> {
        let answer = self.api(control_plane)?.get("/meshes").await?.success()?;
        answer.revision().context("the answer has no revision")
    }

    pub fn admin(&self, proxy: ModelProxy) -> EnvoyAdmin {
        EnvoyAdmin::in_work_dir(&self.path(proxy.name))
    }

    /// Runs `ursactl` against a control plane. Spaces separate the `arguments`. It passes `files` with `-f`, if there are any.
    pub async fn ursactl(&self, control_plane: &str, arguments: &str, files: &[Value]) -> anyhow::Result<UrsactlOutput> {
        let mut command = self.command("ursactl", arguments);
        command.env("URSACTL_ADDRESS", format!("{}:{}", control_plane_address(control_plane), port::API));
        command.env("URSACTL_CA_FILE", format!("{control_plane}/tls/ca.crt"));
        command.env("URSACTL_TOKEN_FILE", format!("{control_plane}/admin-user-token"));
        if !files.is_empty() {
            let documents: Vec<String> = files.iter().map(Value::to_string).collect();
            command.arg("-f").arg(self.builder.write("apply.yaml", &documents.join("\n---\n"))?);
        }
        run(command).await
    }

    /// Stops a program gracefully.
    pub async fn stop(&self, name: &str) -> anyhow::Result<()> {
        let ending = self.fleet.terminate(name, patience::deadline()).await?;
        ensure!(ending.clean, "{name} did not stop cleanly: {}", ending.how);
        Ok(())
    }

    /// Starts a stopped program, and waits until it is ready.
    pub async fn start_again(&self, name: &str) -> anyhow::Result<()> {
        self.fleet.restart(name)?;
        self.fleet.wait_ready(name, patience::deadline()).await.map(drop)
    }

    /// Writes a backup of the global control plane, in place of the previous one.
    pub async fn back_up(&self) -> anyhow::Result<()> {
        self.global_cp(&format!("backup --config global.yaml --recipient {} --out new.age", self.recipient))
            .await?;
        Ok(std::fs::rename(self.path("new.age"), self.path("backup.age"))?)
    }

    /// Replaces the global control plane with its backup, as `docs/operate/backup.md` describes.
    pub async fn restore(&self) -> anyhow::Result<()> {
        self.stop(GLOBAL).await?;
        let (folder, lost) = (self.path(GLOBAL), self.path("global.lost"));
        std::fs::rename(&folder, &lost)?;
        std::fs::create_dir(&folder)?;
        std::fs::rename(lost.join("tls"), folder.join("tls"))?;
        self.global_cp("restore --from backup.age --identity backup.key --config global.yaml")
            .await?;
        std::fs::rename(lost.join("admin-user-token"), folder.join("admin-user-token"))?;
        std::fs::remove_dir_all(lost)?;
        self.start_again(GLOBAL).await
    }

    /// Returns the path of a file or folder in the mesh's data folder.
    pub fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.fleet.dir().join(name)
    }

    async fn global_cp(&self, arguments: &str) -> anyhow::Result<String> {
        run(self.command("global-cp", arguments)).await?.success()
    }

    fn command(&self, program: &str, arguments: &str) -> Command {
        let mut command = self.builder.command(program);
        command
            .args(arguments.split(' ').filter(|word| !word.is_empty()))
            .kill_on_drop(true);
        command
    }

    async fn start_control_plane(&self, name: &str, node: ControlPlaneBuilder<'_>) -> anyhow::Result<()> {
        let node = node.settings(json!({"tls": {"extra_sans": [control_plane_address(name)]}}));
        self.fleet.start(node.spec()?)?;
        self.fleet.wait_ready(name, patience::deadline()).await?;
        until(&format!("{name} answers"), async || self.revision(name).await.map(drop)).await
    }

    async fn start_zone(&self, zone: &'static str) -> anyhow::Result<()> {
        let token = self.builder.zone_token(&self.api(GLOBAL)?, zone, zone).await?;
        let node = self.builder.control_plane(Some(zone), zone, control_plane_address(zone));
        let node = node.global([self.sync_links[zone].address()], &self.builder.ca_file(GLOBAL), &token);
        self.start_control_plane(zone, node).await
    }

    /// Starts a proxy with a new token, and waits until it is ready. A sidecar belongs to `workload`.
    pub async fn start_proxy_as(&self, proxy: ModelProxy, workload: &str) -> anyhow::Result<()> {
        let ModelProxy { name, zone, .. } = proxy;
        let (address, is_ingress) = (proxy.address(), INGRESSES.contains(&proxy));
        let process = match is_ingress {
            true => self.builder.ingress(zone, name, address, name),
            false => self.builder.sidecar(zone, name, address, &dataplane(proxy, workload))?,
        };
        let (nodes, ca_file) = ([control_plane_address(zone)], self.builder.ca_file(zone));
        let mut spec = process.spec(&self.api(GLOBAL)?, &nodes, &ca_file).await?;
        if !is_ingress {
            spec = spec
                .env("KUMA_DNS_ENABLED", (proxy == ROAM).to_string())
                .env("KUMA_DNS_PROXY_PORT", DNS_PORT.to_string());
        } else if zone != SHOP {
            spec = spec.opt("--advertised-address", address).opt("--advertised-port", ADVERTISED_PORT);
        }
        let drain_time = format!("{}ms", patience::scaled(DRAIN_TIME).as_millis());
        self.fleet.start(spec.opt("--drain-time", drain_time))?;
        self.fleet.wait_ready(name, 2 * patience::deadline()).await.map(drop)
    }
}

async fn run(mut command: Command) -> anyhow::Result<UrsactlOutput> {
    let output = tokio::time::timeout(5 * patience::deadline(), command.output()).await;
    let output = output.with_context(|| format!("{:?} does not end", command.as_std()))??;
    Ok(UrsactlOutput {
        succeeded: output.status.success(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    })
}

fn dataplane(proxy: ModelProxy, workload: &str) -> Value {
    let address = proxy.address();
    let (mut networking, mut labels) = (json!({"address": address}), json!({WORKLOAD: workload}));
    if SERVERS.contains(&proxy) {
        networking["inbound"] = json!(ModelPort::ALL.map(|port| {
            let (name, application) = (port.name(), port.of_application());
            json!({"port": port.number(), "servicePort": application, "serviceAddress": address, "name": name, "protocol": name})
        }));
    }
    match proxy {
        FRONT | TILL => {
            let outbounds = SERVICES.iter().flat_map(|service| {
                ModelPort::ALL.map(|port| json!({"address": address, "port": service.outbound(port), "backendRef": service.backend(port)}))
            });
            networking["outbound"] = outbounds.collect();
        }
        ROAM => networking["transparentProxying"] = json!({"redirectPortOutbound": REDIRECT_PORT, "ipFamilyMode": "IPv4"}),
        EDGE => networking["gateway"] = json!({"type": "DELEGATED"}),
        _ if proxy.workload == JOINED.name => labels["ursa.io/multi-zone"] = json!("true"),
        _ => {}
    }
    json!({"type": "Dataplane", "mesh": "default", "name": proxy.name, "labels": labels, "networking": networking})
}
