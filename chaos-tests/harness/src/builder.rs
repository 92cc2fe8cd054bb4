//! The builder of test meshes. It writes the configurations, certificates, tokens and commands of control planes and proxies.
//!
//! ```ignore
//! let mut clouds = MeshBuilder::new(paths)
//!     .distance(NetworkLinkProfile::new(Duration::from_millis(70)))
//!     .hidden_zone("west", "hub")
//!     .older(MeshComponent::proxies("east"), last_release)
//!     .start()
//!     .await?;
//! ```
//!
//! [`MeshBuilder::start`] runs the mesh on simulated hosts. A mesh on loopback describes each [`ControlPlaneBuilder`] and [`ProxyBuilder`] with the
//! builder, and runs them in a `ProcessFleet`. In the data folder, the process `NAME` has the folder `NAME` and the files `NAME.yaml` and
//! `NAME.token`.
mod control_plane;
pub mod port;
mod proxy;
mod tokens;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::Context as _;
pub use control_plane::{ControlPlaneBuilder, RaftGroup, merge};
pub use proxy::ProxyBuilder;
pub use tokens::TokenIssuer;
use tokio::process::Command;
use ursa_test_kit::links::NetworkLinkProfile;

/// The absolute paths of the binaries that a test starts, and of the folder for their data.
#[derive(Clone, Debug)]
pub struct TestMeshPaths {
    /// Folder of the built programs.
    pub bin: PathBuf,
    /// The Envoy binary. Only proxies need it.
    pub envoy: PathBuf,
    /// An empty folder for data, tokens and logs.
    pub data: PathBuf,
}

/// A part of a mesh that can run another version than the rest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MeshComponent {
    /// All nodes of the global control plane.
    Global,
    /// The control plane of this zone.
    Zone(String),
    /// The sidecars and ingresses of this zone.
    Proxies(String),
}

impl MeshComponent {
    /// Names the control plane of a zone.
    #[must_use]
    pub fn zone(zone: &str) -> Self {
        Self::Zone(zone.to_owned())
    }

    /// Names the sidecars and ingresses of a zone.
    #[must_use]
    pub fn proxies(zone: &str) -> Self {
        Self::Proxies(zone.to_owned())
    }
}

/// The options of a mesh. The methods of [`MeshBuilder`] describe them.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub nodes: usize,
    pub distance: NetworkLinkProfile,
    /// The relay of each hidden zone.
    pub relays: BTreeMap<String, String>,
    pub older: BTreeMap<MeshComponent, PathBuf>,
    pub token_validity: &'static str,
    /// The subfolder of the data folder that has the configuration files.
    pub config_folder: &'static str,
}

/// Describes a test mesh, and prepares its processes.
#[derive(Clone, Debug)]
pub struct MeshBuilder {
    pub(crate) paths: TestMeshPaths,
    pub(crate) options: Options,
}

impl MeshBuilder {
    /// Describes a mesh of the built programs, with one global node, no distance and no hidden zone.
    #[must_use]
    pub fn new(paths: TestMeshPaths) -> Self {
        let options = Options {
            nodes: 1,
            distance: NetworkLinkProfile::default(),
            relays: BTreeMap::new(),
            older: BTreeMap::new(),
            token_validity: "24h",
            config_folder: "",
        };
        Self { paths, options }
    }

    /// Sets the number of nodes of the global control plane, for a mesh on simulated hosts.
    #[must_use]
    pub fn nodes(mut self, nodes: usize) -> Self {
        self.options.nodes = nodes;
        self
    }

    /// Sets the link from each zone to the other zones and to the global control plane, for a mesh on simulated hosts.
    #[must_use]
    pub fn distance(mut self, link: NetworkLinkProfile) -> Self {
        self.options.distance = link;
        self
    }

    /// Hides a zone: its ingresses open tunnels to the ingresses of the zone `relay`. On simulated hosts, the zone is also behind a NAT.
    #[must_use]
    pub fn hidden_zone(mut self, zone: &str, relay: &str) -> Self {
        self.options.relays.insert(zone.to_owned(), relay.to_owned());
        self
    }

    /// Runs one part of the mesh with the programs in the folder `programs`, which is an absolute path. Call it once for each part.
    #[must_use]
    pub fn older(mut self, part: MeshComponent, programs: impl Into<PathBuf>) -> Self {
        self.options.older.insert(part, programs.into());
        self
    }

    /// Sets how long the tokens of zones and proxies are valid. Default: `24h`.
    #[must_use]
    pub fn token_validity(mut self, validity: &'static str) -> Self {
        self.options.token_validity = validity;
        self
    }

    /// Returns the path of a file or folder in the data folder.
    pub fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.paths.data.join(name)
    }

    /// Returns the file with the configuration of a control plane, or with the Dataplane of a sidecar.
    #[must_use]
    pub fn config_file(&self, process: &str) -> PathBuf {
        self.path(self.options.config_folder).join(format!("{process}.yaml"))
    }

    /// Writes a file that only its owner can read into the data folder, and returns its path.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write(&self, name: impl AsRef<Path>, text: &str) -> anyhow::Result<PathBuf> {
        let path = self.path(name);
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        let file = std::fs::File::options()
            .create(true)
            .truncate(true)
            .write(true)
            .mode(0o600)
            .open(&path);
        let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
        written.with_context(|| format!("cannot write {}", path.display()))?;
        Ok(path)
    }

    /// Builds a command that runs in the data folder, with an empty environment. `program` is the name of a built program, or an
    /// absolute path.
    pub fn command(&self, program: impl AsRef<Path>) -> Command {
        let mut command = Command::new(self.paths.bin.join(program));
        command.current_dir(&self.paths.data).env_clear().stdin(Stdio::null());
        command
    }

    /// Runs a `global-cp` command, as an operator would, and returns its standard output.
    ///
    /// # Errors
    /// If the command fails. The error contains its message.
    pub async fn operate(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let program = self.program(&MeshComponent::Global, "global-cp");
        let done = self.command(&program).args(arguments).output().await;
        let done = done.with_context(|| format!("cannot start {}", program.display()))?;
        let message = String::from_utf8_lossy(&done.stderr);
        anyhow::ensure!(done.status.success(), "global-cp {} failed: {message}", arguments.join(" "));
        Ok(String::from_utf8_lossy(&done.stdout).into_owned())
    }

    /// Returns the path of a program in the version that `part` runs.
    fn program(&self, part: &MeshComponent, name: &str) -> PathBuf {
        self.options.older.get(part).unwrap_or(&self.paths.bin).join(name)
    }
}
