//! Gives Envoy the dynamic module (`shared/module`), which this program carries in itself. So no package can lack it, or have another version.
//!
//! Envoy inherits the library as a file in memory, because the working folder may be mounted `noexec`. It finds that file through a link in
//! its search path. Source: Envoy, `newDynamicModuleByName` in `source/extensions/dynamic_modules/posix`.
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{MemfdFlags, memfd_create};
use serde_json::{Value, json};
use tokio::process::Command;
use ursa_module::{GRACE_VARIABLE, LOSS_VARIABLE, NAME, connection::HTTP};
use ursa_runtime::lease::within;

/// The library, as `build.rs` has compiled it.
pub const LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/libursa.so"));
/// Key in the dynamic metadata of an Envoy that has loaded the module. The value is the version of the module's configuration.
pub(crate) const METADATA: (&str, &str) = ("ursa.io/module", "1");
const SEARCH_PATH: &str = "ENVOY_DYNAMIC_MODULES_SEARCH_PATH";
/// Timeout of the trial, which takes a tenth of a second on an idle machine.
const DEADLINE: Duration = Duration::from_secs(30);

/// The module, ready for an Envoy to load. Every child of this process inherits it until it is dropped.
#[derive(Debug)]
pub struct EnvoyModule {
    _file: File,
    folder: PathBuf,
    /// The file of `loss_flag`, as Envoy inherits it.
    loss_file: File,
    pub(crate) loss_flag: LossFlag,
}

/// Tells whether a caller may have lost a permission since Envoy started. Without the module, it never does.
#[derive(Clone, Debug, Default)]
pub(crate) struct LossFlag(Option<Arc<File>>);

impl LossFlag {
    pub(crate) fn is_set(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|file| !file.metadata().is_ok_and(|about| about.len() == 0))
    }
}

impl EnvoyModule {
    /// Prepares the module, and lets `envoy` try it.
    ///
    /// # Errors
    /// That Envoy cannot load it.
    pub async fn prepare(envoy: &Path, work_dir: &Path) -> io::Result<Self> {
        let module = Self::of(LIBRARY, work_dir)?;
        let mut command = Command::new(envoy);
        command.args(["--mode", "validate", "--log-level", "error", "--config-yaml", &trial().to_string()]);
        command
            .envs(module.environment(Duration::ZERO))
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let output = within(DEADLINE, command.output()).await.map_err(|_| ErrorKind::TimedOut)??;
        let printed = String::from_utf8_lossy(&output.stderr);
        match output.status.success() {
            true => Ok(module),
            false => Err(io::Error::other(printed.trim().lines().last().unwrap_or_default())),
        }
    }

    /// Prepares this library as the module, without trying it.
    ///
    /// # Errors
    /// The file or its link cannot be made.
    pub fn of(library: &[u8], work_dir: &Path) -> io::Result<Self> {
        let mut file = File::from(memfd_create(NAME, MemfdFlags::empty())?);
        file.write_all(library)?;
        // The name of the folder decides the link's target, so the two Envoys of a hot restart never disagree about it.
        let folder = work_dir.join(format!("module-{}", file.as_raw_fd()));
        ursa_runtime::fs::create_dir(&folder, 0o700)?;
        let loss_file = File::from(memfd_create(LOSS_VARIABLE, MemfdFlags::empty())?);
        let loss_flag = LossFlag(Some(Arc::new(loss_file.try_clone()?)));
        match std::os::unix::fs::symlink(inherited_path(&file), folder.join(format!("lib{NAME}.so"))) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
            _ => Ok(Self {
                _file: file,
                folder,
                loss_file,
                loss_flag,
            }),
        }
    }

    /// Returns the variables for Envoy. A denied caller keeps its open calls for the time `grace`.
    pub fn environment(&self, grace: Duration) -> [(&'static str, OsString); 3] {
        [
            (SEARCH_PATH, self.folder.clone().into()),
            (LOSS_VARIABLE, inherited_path(&self.loss_file).into()),
            (GRACE_VARIABLE, grace.as_millis().to_string().into()),
        ]
    }
}

fn inherited_path(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// Returns a configuration that has each kind of extension of the module.
fn trial() -> Value {
    let typed = |kind: &str, mut config: Value| {
        config["@type"] = format!("type.googleapis.com/envoy.extensions.{kind}").into();
        json!({"name": kind, "typed_config": config})
    };
    let ours = |kind, name: &str| {
        typed(
            kind,
            json!({"dynamic_module_config": {"name": NAME, "do_not_close": true}, name: HTTP}),
        )
    };
    let http_filters = [
        ours("filters.http.dynamic_modules.v3.DynamicModuleFilter", "filter_name"),
        typed("filters.http.router.v3.Router", json!({})),
    ];
    let filters = [
        ours("filters.network.dynamic_modules.v3.DynamicModuleNetworkFilter", "filter_name"),
        typed(
            "filters.network.http_connection_manager.v3.HttpConnectionManager",
            json!({"stat_prefix": NAME, "route_config": {}, "http_filters": http_filters}),
        ),
    ];
    let socket = ours(
        "transport_sockets.dynamic_modules.v3.DynamicModuleTransportSocket",
        "transport_socket_name",
    );
    // A validation opens no socket.
    let listener = json!({"address": {"pipe": {"path": "@ursa"}}, "filter_chains": [{"filters": filters}]});
    json!({"static_resources": {"listeners": [listener], "clusters": [{"name": NAME, "transport_socket": socket}]}})
}
