//! Describes each program of the demo with the [`MeshBuilder`], and adds the demo's own settings.
//!
//! Every process writes only below a folder of its own in the folder of the run.
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde_json::{Value, json};
use ursa_model::{Kind, KindScope};

use super::topology::{DemoGlobalNode, DemoProxy, DemoTopology, DemoZone, port};
use crate::builder::{self, ControlPlaneBuilder, MeshBuilder, RaftGroup};
use crate::client::TestHttpClient;
use crate::faults::shim::FaultShim;
use crate::processes::ProcessSpec;

/// The paths of programs, Envoy, resources and data.
#[derive(Clone, Debug)]
pub struct DemoPaths {
    /// Folder of the built programs.
    pub bin: PathBuf,
    /// The real Envoy binary.
    pub envoy: PathBuf,
    /// The demo's resource files.
    pub resources: PathBuf,
    /// The run's folder: data, tokens, logs.
    pub data: PathBuf,
    /// The library that injects disk and clock faults into the nodes of the global control plane.
    pub shim: Option<FaultShim>,
    /// The snapshot interval and log segment size for the stores of all control planes. If `None`, the programs use their defaults.
    pub store: Option<StoreCompactionSettings>,
    /// Whether the frontend calls services by DNS name. If so, a transparent proxy redirects the frontend's connections to its sidecar, and
    /// the sidecar's Dataplane lists no outbounds.
    pub by_name: bool,
}

/// The snapshot interval and the log segment size of a control plane's store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreCompactionSettings {
    /// Number of changes between two snapshots.
    pub snapshot_every: u64,
    /// Size of one segment file of the Raft log, in bytes.
    pub segment_bytes: u64,
}

/// Prefix of the process names of the global control plane's nodes.
const GLOBAL: &str = "global-";

/// The transparent proxy configuration of the frontend's sidecar: only outbound traffic is redirected.
const REDIRECTED: &str = "{ipFamilyMode: ipv4, redirect: {inbound: {enabled: false}}}";

/// Name of the process that stands for a server outside of the mesh.
pub const OUTSIDE: &str = "outside";
/// The address of [`OUTSIDE`]. It must match `names/mesh-external-service.yaml`.
const OUTSIDE_IP: std::net::Ipv4Addr = std::net::Ipv4Addr::new(127, 0, 3, 1);

/// Drain times of a sidecar. They are long enough for requests in flight, and short enough that the demo shuts down quickly.
const DRAIN: [&str; 4] = ["--drain-time", "3s", "--drain-quiet", "200ms"];

impl DemoPaths {
    /// Returns the builder of this mesh.
    #[must_use]
    pub fn builder(&self) -> MeshBuilder {
        let mut builder = MeshBuilder::new(builder::TestMeshPaths {
            bin: self.bin.clone(),
            envoy: self.envoy.clone(),
            data: self.data.clone(),
        });
        // The manual names this folder.
        builder.options.config_folder = "config";
        builder
    }

    /// Path of the program with this name.
    #[must_use]
    pub fn program(&self, name: &str) -> PathBuf {
        self.bin.join(name)
    }

    /// Path of the CA certificate with which clients verify a control plane. A control plane with several nodes uses the CA of its Raft
    /// cluster. Otherwise it uses the CA that it generated at its first start.
    #[must_use]
    pub fn ca_file(&self, control_plane: &str) -> PathBuf {
        let cluster = match control_plane.starts_with(GLOBAL) {
            true => self.cluster_ca(),
            false => self.zone_pki(control_plane).join("ca"),
        };
        let cluster = cluster.join("ca.crt");
        if cluster.exists() {
            return cluster;
        }
        self.builder().ca_file(control_plane)
    }

    /// Folder of the global cluster's CA. It does not exist if the global control plane is a single node.
    #[must_use]
    pub fn cluster_ca(&self) -> PathBuf {
        self.data.join("pki/ca")
    }

    /// Folder of the CA and node certificates of a zone's control plane. It does not exist if that control plane is a single node.
    #[must_use]
    pub fn zone_pki(&self, control_plane: &str) -> PathBuf {
        self.data.join("pki").join(control_plane)
    }

    /// The nodes of the global control plane.
    pub(super) fn global_group(&self, topology: &DemoTopology) -> RaftGroup {
        RaftGroup {
            pki: self.data.join("pki"),
            members: topology.globals.iter().map(|node| (node.id, node.ip)).collect(),
        }
    }

    /// The nodes of a zone's control plane.
    pub(super) fn zone_group(&self, zone: &DemoZone) -> RaftGroup {
        RaftGroup {
            pki: self.zone_pki(&zone.control_plane()),
            members: zone.nodes().collect(),
        }
    }

    /// File of the admin token that a control plane made at its first start.
    #[must_use]
    pub fn admin_token_file(&self, control_plane: &str) -> PathBuf {
        self.builder().admin_token_file(control_plane)
    }

    /// File in which the demo stores the token for this process.
    #[must_use]
    pub fn token_file(&self, process: &str) -> PathBuf {
        self.builder().token_file(process)
    }

    /// Reads a resource file as JSON.
    ///
    /// # Errors
    /// If the file cannot be read or is not YAML.
    pub fn resource(&self, file: &str) -> anyhow::Result<Value> {
        let path = self.resources.join(file);
        let text = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        serde_saphyr::from_str(&text).with_context(|| format!("{} is not valid YAML", path.display()))
    }

    /// Runs a `global-cp` command, as an operator would, and waits until it exits. Returns its output.
    ///
    /// # Errors
    /// If the command fails. The error contains its message.
    pub async fn operate(&self, arguments: &[&str]) -> anyhow::Result<String> {
        self.builder().operate(arguments).await
    }

    /// The configuration file of a control plane.
    #[must_use]
    pub fn config_file(&self, process: &str) -> PathBuf {
        self.builder().config_file(process)
    }

    /// Changes the configuration of a control plane, for its next start.
    ///
    /// # Errors
    /// If the file does not exist or cannot be written.
    pub fn reconfigure(&self, process: &str, change: impl FnOnce(&mut Value)) -> anyhow::Result<()> {
        let path = self.config_file(process);
        let text = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let mut config: Value = serde_saphyr::from_str(&text).with_context(|| format!("{} is not valid YAML", path.display()))?;
        change(&mut config);
        self.builder().write(path, &format!("{config:#}\n")).map(drop)
    }

    /// Writes the configuration of a global node, and returns how to start it.
    ///
    /// # Errors
    /// If the configuration cannot be written.
    pub fn global(&self, topology: &DemoTopology, global: &DemoGlobalNode) -> anyhow::Result<ProcessSpec> {
        let builder = self.builder();
        let mut node = builder.control_plane(None, &global.name(), global.ip);
        if topology.is_cluster() {
            let own = topology.links.nodes.iter().filter(|((from, _), _)| *from == global.id);
            let detours: Vec<Value> = own.map(|((_, to), address)| json!({"id": to, "address": address})).collect();
            node = node
                .member(global.id, &self.global_group(topology))
                .settings(json!({"cluster": {"dial": detours}}));
        }
        let mut spec = self.with_store_sizes(node).spec()?;
        if let Some(shim) = &self.shim {
            for (name, value) in shim.environment(&global.name())? {
                spec = spec.env(name, value);
            }
        }
        Ok(spec)
    }

    /// Writes the configuration of a zone control plane, and returns how to start it.
    ///
    /// # Errors
    /// If the configuration cannot be written.
    pub fn zone(&self, topology: &DemoTopology, zone: &DemoZone) -> anyhow::Result<ProcessSpec> {
        self.zone_node(topology, zone, (1, zone.ip))
    }

    /// Writes the configuration of one node of a zone control plane, and returns how to start the node. Node 1 creates the Raft group, and
    /// the other nodes join it with a token.
    ///
    /// # Errors
    /// If the configuration cannot be written.
    pub fn zone_node(&self, topology: &DemoTopology, zone: &DemoZone, (id, ip): (u64, std::net::Ipv4Addr)) -> anyhow::Result<ProcessSpec> {
        let first = topology.globals.first().context("a topology without a global control plane")?;
        let globals = topology.globals.iter().map(|to| {
            let detour = topology.links.zones.get(&(zone.name.clone(), to.id));
            detour.copied().unwrap_or((to.ip, port::KDS).into())
        });
        let (builder, name) = (self.builder(), zone.node(id));
        let mut node = builder.control_plane(Some(&zone.name), &name, ip);
        node = node.global(globals, &self.ca_file(&first.name()), &self.token_file(&zone.control_plane()));
        if !zone.further_nodes.is_empty() {
            let mut group = self.zone_group(zone);
            group.members.retain(|(other, _)| *other <= id);
            node = node.member(id, &group);
        }
        if id > 1 {
            node = node.settings(json!({"cluster": {"first_start": "join", "join_token_file": self.token_file(&name)}}));
        }
        self.with_store_sizes(node).spec()
    }

    fn with_store_sizes<'a>(&self, node: ControlPlaneBuilder<'a>) -> ControlPlaneBuilder<'a> {
        let Some(sizes) = self.store else { return node };
        node.settings(json!({"store": {"snapshot_every": sizes.snapshot_every, "segment_bytes": sizes.segment_bytes}}))
    }

    /// Returns how to start the application behind a sidecar.
    #[must_use]
    pub fn application(&self, sidecar: &DemoProxy) -> ProcessSpec {
        let address = sidecar.at(port::APPLICATION);
        ProcessSpec::new(sidecar.application(), self.program("echo-workload"))
            .opt("--listen", address)
            .opt("--instance", &sidecar.name)
            .opt("--zone", &sidecar.zone)
            .ready_at(address, "/")
    }

    /// Returns how to start the server outside of the mesh.
    #[must_use]
    pub fn outside(&self) -> ProcessSpec {
        let address = (OUTSIDE_IP, port::APPLICATION).into();
        ProcessSpec::new(OUTSIDE, self.program("echo-workload"))
            .opt("--listen", address)
            .opt("--instance", "a server outside")
            .opt("--zone", "none")
            .ready_at(address, "/")
    }

    /// Gets a token from the zone's `api`, and returns how to start a sidecar or a zone ingress.
    pub(super) async fn proxy(&self, api: &TestHttpClient, zone: &DemoZone, proxy: &DemoProxy) -> anyhow::Result<ProcessSpec> {
        let builder = self.builder();
        let mut process = if proxy.is_ingress() {
            builder.ingress(&zone.name, &proxy.name, proxy.ip, &proxy.dataplane)
        } else {
            let folder = if self.by_name { "names" } else { "dataplanes" };
            let file = self.resources.join(folder).join(format!("{}.yaml", proxy.name));
            builder.sidecar_from_file(&zone.name, &proxy.name, proxy.ip, &file)?
        };
        if self.by_name && proxy.is_ingress() {
            process = process.with_egress();
        } else if self.by_name && proxy.workload == "frontend" {
            process = process.flags(&["--transparent-proxy-config", REDIRECTED]);
        }
        let nodes = Vec::from_iter(zone.nodes().map(|(_, ip)| ip));
        let spec = process
            .flags(&DRAIN)
            .spec(api, &nodes, &self.ca_file(&zone.control_plane()))
            .await?;
        Ok(spec.opt("--diagnostics-address", proxy.at(port::DIAGNOSTICS)))
    }
}

/// The path of a resource in the API, from its `type`, `mesh` and `name`.
///
/// # Errors
/// If a required field is missing, or the type is unknown.
pub fn path_of(resource: &Value) -> anyhow::Result<String> {
    let field = |name: &str| resource[name].as_str().with_context(|| format!("a resource without {name}"));
    let kind: Kind = field("type")?.parse()?;
    let collection = kind.descriptor().path;
    match kind.descriptor().scope {
        KindScope::Global => Ok(format!("/{collection}/{}", field("name")?)),
        KindScope::Mesh => Ok(format!("/meshes/{}/{collection}/{}", field("mesh")?, field("name")?)),
    }
}

/// Creates the run's folder, or empties it if an earlier run created it. The folder stays locked until the result is dropped.
///
/// # Errors
/// If another run uses the folder, it has content that no earlier run created, or it cannot be created.
pub fn fresh_folder(path: &Path) -> anyhow::Result<File> {
    let mark = path.join(".ursa-demo");
    if path.exists() {
        let _lock = lock_folder(path)?;
        anyhow::ensure!(
            mark.exists() || path.read_dir()?.next().is_none(),
            "{} was not created by the demo: remove it yourself",
            path.display()
        );
        std::fs::remove_dir_all(path).with_context(|| format!("cannot empty {}", path.display()))?;
    }
    std::fs::create_dir_all(path).with_context(|| format!("cannot make {}", path.display()))?;
    let lock = lock_folder(path)?;
    std::fs::write(mark, "Made by the demo; emptied at its next start.\n")?;
    Ok(lock)
}

fn lock_folder(path: &Path) -> anyhow::Result<File> {
    let folder = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
    match folder.try_lock() {
        Ok(()) => Ok(folder),
        Err(TryLockError::WouldBlock) => anyhow::bail!("another run uses {}: stop it, or wait for its end", path.display()),
        Err(TryLockError::Error(error)) => anyhow::bail!("cannot lock {}: {error}", path.display()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn places(data: &Path) -> DemoPaths {
        let resources = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/demo");
        DemoPaths {
            bin: "bin".into(),
            envoy: "envoy".into(),
            resources,
            data: data.to_owned(),
            shim: None,
            store: None,
            by_name: false,
        }
    }

    #[test]
    fn every_resource_file_is_yaml_and_has_a_path() {
        let places = places(Path::new("/nowhere"));
        for dir in ["", "names", "propagation"] {
            for file in std::fs::read_dir(places.resources.join(dir))
                .unwrap()
                .map(|f| f.unwrap().path())
                .filter(|f| f.extension().is_some_and(|e| e == "yaml"))
            {
                let resource = places.resource(file.to_str().unwrap()).unwrap();
                assert!(path_of(&resource).unwrap().starts_with("/meshes/default"), "{}", file.display());
            }
        }
        for sidecar in DemoTopology::default().sidecars() {
            let dataplane = places.resource(&format!("dataplanes/{}.yaml", sidecar.name)).unwrap();
            assert_eq!(dataplane["name"], sidecar.dataplane.as_str());
            assert_eq!(dataplane["labels"]["kuma.io/workload"], sidecar.workload.as_str());
            assert_eq!(dataplane["networking"]["address"], sidecar.ip.to_string());
        }
    }

    #[test]
    fn generated_configs_are_yaml_with_the_topologys_addresses() {
        let dir = tempfile::tempdir().unwrap();
        let (places, topology) = (places(dir.path()), DemoTopology::default());
        let spec = places.zone(&topology, topology.zone("west")).unwrap();
        assert_eq!(spec.args[..2], ["run", "--config"]);
        let config: Value = serde_saphyr::from_str(&std::fs::read_to_string(&spec.args[2]).unwrap()).unwrap();
        assert_eq!(config["global"]["addresses"][0], "grpcs://127.0.100.1:5685");
        assert_eq!(
            (config["zone"].as_str(), config["dp_server"]["address"].as_str()),
            (Some("west"), Some("127.0.2.1:5678"))
        );
    }

    #[test]
    fn store_sizes_are_configured_only_when_requested() {
        let dir = tempfile::tempdir().unwrap();
        let (mut places, topology) = (places(dir.path()), DemoTopology::default());
        let store = |places: &DemoPaths| {
            let specs = [
                places.global(&topology, &topology.globals[0]).unwrap(),
                places.zone(&topology, topology.zone("west")).unwrap(),
            ];
            specs.map(|spec| {
                let config: Value = serde_saphyr::from_str(&std::fs::read_to_string(&spec.args[2]).unwrap()).unwrap();
                config["store"].clone()
            })
        };
        assert_eq!(store(&places), [Value::Null, Value::Null]);
        places.store = Some(StoreCompactionSettings {
            snapshot_every: 200,
            segment_bytes: 65_536,
        });
        let wanted = json!({"snapshot_every": 200, "segment_bytes": 65_536});
        assert_eq!(store(&places), [wanted.clone(), wanted]);
    }

    #[test]
    fn cluster_config_lists_members_and_uses_link_addresses() {
        let dir = tempfile::tempdir().unwrap();
        let (places, mut topology) = (places(dir.path()), DemoTopology::with_globals(3));
        topology.links.nodes.insert((2, 3), "127.0.100.1:7023".parse().unwrap());
        topology.links.zones.insert(("west".into(), 1), "127.0.100.1:7101".parse().unwrap());
        let config = |spec: ProcessSpec| -> Value { serde_saphyr::from_str(&std::fs::read_to_string(&spec.args[2]).unwrap()).unwrap() };
        let node = config(places.global(&topology, &topology.globals[1]).unwrap());
        assert_eq!(node["cluster"]["members"][2], json!({"id": 3, "address": "127.0.100.3:5683"}));
        assert_eq!(node["cluster"]["dial"], json!([{"id": 3, "address": "127.0.100.1:7023"}]));
        let zone = config(places.zone(&topology, topology.zone("west")).unwrap());
        assert_eq!(zone["global"]["addresses"][0], "grpcs://127.0.100.1:7101");
        assert_eq!(zone["global"]["addresses"][2], "grpcs://127.0.100.3:5685");
        let group = places.global_group(&topology);
        assert_eq!((group.members.len(), group.members[2].0), (3, 3));
        assert_eq!(group.pki.join("ca"), places.cluster_ca());
    }

    #[test]
    fn only_the_folder_of_a_finished_run_is_emptied() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let running = fresh_folder(&path).unwrap();
        std::fs::write(path.join("old"), "x").unwrap();
        assert!(fresh_folder(&path).unwrap_err().to_string().starts_with("another run uses"));
        assert!(path.join("old").exists());
        running.unlock().unwrap();
        fresh_folder(&path).unwrap();
        assert!(!path.join("old").exists());
        let precious = dir.path().join("precious");
        std::fs::create_dir(&precious).unwrap();
        std::fs::write(precious.join("thesis"), "x").unwrap();
        assert!(fresh_folder(&precious).is_err());
        assert!(precious.join("thesis").exists());
    }
}
