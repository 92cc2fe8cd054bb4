//! `dataplane cni-agent`: installs the CNI plugin on its Kubernetes node, handles the plugin's requests, and redirects Pods that started
//! without the plugin.
//!
//! When the agent shuts down, it removes the plugin from the network configuration, but leaves the plugin's executable. A container runtime
//! that still has the old configuration needs that executable to start or delete any Pod.
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use serde_json::json;
use tokio::net::UnixListener;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tracing::{info, warn};
use ursa_runtime::throttle::LogThrottle;
use ursa_runtime::{Backoff, CancellationToken, ExitStatus, TaskExitPolicy, TaskGroup, heartbeat, telemetry, version};

use super::Request;
use super::chain::{NetworkConfigs, PLUGIN};
use super::pod;

/// Interval of the agent's two periodic checks: whether a sidecar is waiting for its traffic to be redirected, and whether the cluster's
/// network plugin has overwritten the CNI configuration. Neither check delays a normal Pod start. The agent must poll, because a waiting
/// sidecar causes no event on the Kubernetes node.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of Pods that are redirected at the same time. Each redirection starts a few processes.
const AT_ONCE: usize = 4;
/// Timeout for reading a request from the CNI plugin. The plugin sends its request as soon as it connects.
const REQUEST_WITHIN: Duration = Duration::from_secs(10);
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

/// Flags of `dataplane cni-agent`.
#[derive(Clone, Debug, clap::Args)]
pub struct CniAgentArgs {
    /// The node's folder of CNI plugins; without it and --net-dir, the agent installs no plugin and only answers sidecars
    #[arg(long, value_name = "DIR", requires = "net_dir")]
    bin_dir: Option<PathBuf>,

    /// The node's folder of network configurations
    #[arg(long, value_name = "DIR", requires = "bin_dir")]
    net_dir: Option<PathBuf>,

    /// The file in --net-dir that gets the plugin [default: the first one]
    #[arg(long, value_name = "NAME")]
    conf_name: Option<String>,

    /// The plugin to install
    #[arg(long, value_name = "FILE", default_value = "/usr/bin/ursa-cni")]
    plugin: PathBuf,

    /// Where the plugin reaches the agent; the node must see it at the same path
    #[arg(long, value_name = "FILE", default_value = "/run/ursa-cni/agent.sock")]
    socket: PathBuf,

    /// Where the container runtime keeps the network namespaces of Pods
    #[arg(long, value_name = "DIR", default_value = "/run/netns")]
    netns_dir: PathBuf,
}

/// Why the agent cannot start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The async runtime cannot start.
    #[error("cannot start the runtime")]
    Runtime(#[source] io::Error),
    /// The socket cannot be made.
    #[error("cannot listen at {}", path.display())]
    Listen { path: PathBuf, source: io::Error },
    /// The plugin cannot be copied.
    #[error("cannot copy {} to {}; set the chart's value cni.binDir to the node's folder of CNI plugins", from.display(), to.display())]
    Install { from: PathBuf, to: PathBuf, source: io::Error },
}

impl CniAgentArgs {
    /// Runs the agent until SIGTERM or SIGINT.
    ///
    /// # Errors
    /// The agent cannot start.
    pub fn run(&self) -> Result<ExitStatus, Error> {
        telemetry::init(&telemetry::Config::default());
        info!(version = version::TEXT, "starting");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(Error::Runtime)?;
        let status = runtime.block_on(self.serve());
        // Do not wait for blocking tasks: a CNI plugin that never finishes sending its request must not delay the shutdown.
        runtime.shutdown_background();
        status
    }

    async fn serve(&self) -> Result<ExitStatus, Error> {
        let agent = Arc::new(Agent {
            tasks: TaskGroup::new(),
            turns: Semaphore::new(AT_ONCE),
            asked: Mutex::default(),
            warnings: LogThrottle::default(),
        });
        if let (Some(bin_dir), Some(net_dir)) = (&self.bin_dir, &self.net_dir) {
            // Listen and install the plugin first. The plugin must work before it is added to the network configuration.
            let listener = listen(&self.socket).map_err(|source| Error::Listen {
                path: self.socket.clone(),
                source,
            })?;
            self.install_plugin(bin_dir)?;
            let configs = NetworkConfigs {
                folder: net_dir.clone(),
                name: self.conf_name.clone(),
                socket: self.socket.clone(),
            };
            let tasks = &agent.tasks;
            tasks.spawn("plugin", TaskExitPolicy::Shutdown, |cancel| {
                agent.clone().answer_plugin(listener, cancel)
            });
            tasks.spawn("chain", TaskExitPolicy::Shutdown, |cancel| keep_chained(configs, cancel));
        }
        let (repairing, folder) = (agent.clone(), self.netns_dir.clone());
        agent
            .tasks
            .spawn("repair", TaskExitPolicy::Shutdown, |cancel| repairing.repair(folder, cancel));
        Ok(agent.tasks.clone().run(SHUTDOWN_GRACE).await)
    }

    fn install_plugin(&self, bin_dir: &Path) -> Result<(), Error> {
        let to = bin_dir.join(PLUGIN);
        let copied = std::fs::read(&self.plugin).and_then(|bytes| ursa_runtime::fs::write_atomic(&to, &bytes, 0o755));
        copied.map_err(|source| Error::Install {
            from: self.plugin.clone(),
            to,
            source,
        })
    }
}

fn listen(socket: &Path) -> io::Result<UnixListener> {
    if let Some(folder) = socket.parent() {
        ursa_runtime::fs::create_dir(folder, 0o700)?;
    }
    // Remove the socket of an earlier agent. If that fails, `bind` reports it.
    let _ = std::fs::remove_file(socket);
    let listener = UnixListener::bind(socket)?;
    std::fs::set_permissions(socket, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Keeps the plugin in the network configuration until cancelled, then removes it.
async fn keep_chained(configs: NetworkConfigs, cancel: CancellationToken) {
    let mut ticker = heartbeat::every(CHECK_EVERY, &cancel);
    let mut last = None;
    loop {
        let now = configs.add();
        match &now {
            _ if last.as_ref() == Some(&now) => {}
            Ok(file) => info!(file = %file.display(), "the plugin is in the network configuration"),
            Err(why) => warn!(
                why,
                "the plugin is not in the network configuration: Pods are redirected when their sidecar starts"
            ),
        }
        last = Some(now);
        if !ticker.tick().await {
            break;
        }
    }
    match configs.remove() {
        Ok(()) => info!("the plugin is removed from the network configuration"),
        Err(why) => warn!(
            why,
            "the plugin is still in the network configuration: remove the entry of type ursa-cni by hand"
        ),
    }
}

struct Agent {
    tasks: TaskGroup,
    /// Limits how many Pods are redirected at once.
    turns: Semaphore,
    /// Network namespaces whose sidecar is currently being queried. The queries run concurrently, so a slow Pod does not delay the others.
    asked: Mutex<BTreeSet<OsString>>,
    warnings: LogThrottle,
}

impl Agent {
    async fn answer_plugin(self: Arc<Self>, listener: UnixListener, cancel: CancellationToken) {
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
        while let Some(accepted) = cancel.run_until_cancelled(listener.accept()).await {
            match accepted.and_then(|(stream, _)| stream.into_std()) {
                Ok(stream) => {
                    backoff.reset();
                    self.tasks.spawn("pod", TaskExitPolicy::Ignore, |_| self.clone().answer(stream));
                }
                Err(error) => {
                    self.warn("cannot accept a connection of the plugin", &error.to_string());
                    backoff.wait(&cancel).await;
                }
            }
        }
    }

    async fn answer(self: Arc<Self>, stream: UnixStream) {
        let Ok(received) = spawn_blocking(|| (receive(&stream), stream)).await else {
            return;
        };
        let (request, mut stream) = received;
        let done = match request {
            Ok((netns, request)) => self.redirect(netns, request, "plugin").await,
            Err(why) => Err(why),
        };
        // Ignore a failed write of the response. It means that the plugin has given up, and the container runtime then deletes the Pod's
        // sandbox.
        let _ = stream.write_all(json!({"error": done.err()}).to_string().as_bytes());
    }

    /// Periodically asks each Pod's sidecar whether it is waiting for redirection. This repairs Pods that started without the CNI plugin.
    async fn repair(self: Arc<Self>, folder: PathBuf, cancel: CancellationToken) {
        let mut ticker = heartbeat::every(CHECK_EVERY, &cancel);
        while ticker.tick().await {
            let entries = std::fs::read_dir(&folder).inspect_err(|error| {
                self.warn(
                    "Pods that started without the plugin are not repaired",
                    &format!("{}: {error}", folder.display()),
                );
            });
            for entry in entries.into_iter().flatten().flatten() {
                let name = entry.file_name();
                if is_of_pod(&name.to_string_lossy()) && self.asked.lock().insert(name.clone()) {
                    let agent = self.clone();
                    self.tasks.spawn("pod", TaskExitPolicy::Ignore, |_| async move {
                        agent.repair_one(entry.path()).await;
                        agent.asked.lock().remove(&name);
                    });
                }
            }
        }
    }

    async fn repair_one(&self, path: PathBuf) {
        // Skip a file that is missing or is not a namespace. Both cases are normal: the container runtime creates the file before it mounts
        // the namespace on it, and removes the file when the Pod ends.
        let netns = File::open(&path).ok().filter(is_namespace);
        let Some(netns) = netns else { return };
        match spawn_blocking(|| (pod::enter(&netns, |inside| inside.ask_sidecar()), netns)).await {
            Ok((Ok(Some(request)), netns)) => drop(self.redirect(netns, request, "sidecar").await),
            Ok((Err(why), _)) => self.warn("cannot find out whether a Pod waits", &format!("{}: {why}", path.display())),
            Ok((Ok(None), _)) | Err(_) => {}
        }
    }

    /// Redirects a Pod, and logs the result.
    async fn redirect(&self, netns: File, request: Request, asked_by: &str) -> Result<(), String> {
        let _turn = self.turns.acquire().await;
        // Limit the length of `name.namespace` for the log. A Pod's name has at most 253 characters, and its namespace at most 63.
        let pod: String = request.pod.chars().take(317).collect();
        let done = spawn_blocking(move || pod::enter(&netns, |inside| inside.redirect(&request))).await;
        match done.unwrap_or_else(|error| Err(error.to_string())) {
            Ok(true) => info!(pod, asked_by, "redirected a Pod"),
            Ok(false) => {}
            Err(why) => {
                self.warn("cannot redirect a Pod", &format!("{pod}: {why}"));
                return Err(why);
            }
        }
        Ok(())
    }

    fn warn(&self, what: &str, why: &str) {
        if let Some(repeated) = self.warnings.pass(why) {
            warn!(why, repeated, "{what}");
        }
    }
}

/// Reads what the plugin sends: one byte with the descriptor of the Pod's network namespace, then the request.
fn receive(stream: &UnixStream) -> Result<(File, Request), String> {
    let first = || -> io::Result<Option<File>> {
        stream.set_nonblocking(false)?;
        stream.set_read_timeout(Some(REQUEST_WITHIN))?;
        stream.set_write_timeout(Some(REQUEST_WITHIN))?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        recvmsg(stream, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;
        Ok(control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next().map(File::from),
            _ => None,
        }))
    };
    let netns = first().map_err(|error| format!("cannot read the request: {error}"))?;
    Ok((netns.ok_or("the request has no network namespace")?, Request::read(stream)?))
}

/// Whether a file is a namespace. Source: `NSFS_MAGIC` in `statfs(2)`.
fn is_namespace(file: &File) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|filesystem| filesystem.f_type == 0x6e73_6673)
}

/// Whether `name` looks like the name of a Pod's network namespace: `cni-UUID` with containerd, or `UUID` with CRI-O. The agent ignores
/// other namespaces.
fn is_of_pod(name: &str) -> bool {
    let parts = name.strip_prefix("cni-").unwrap_or(name).split('-');
    let lengths = parts.map(|part| part.bytes().all(|byte| byte.is_ascii_hexdigit()).then_some(part.len()));
    lengths.eq([8, 4, 4, 4, 12].map(Some))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_enters_only_pod_network_namespaces() {
        let uuid = "0f3c9a1e-7b2d-4c55-9e01-a1b2c3d4e5f6";
        assert!(is_of_pod(uuid) && is_of_pod(&format!("cni-{uuid}")));
        for other in ["vpn", "default", "cni-", "", &format!("qrouter-{uuid}")] {
            assert!(!is_of_pod(other), "{other}");
        }
        assert!(is_namespace(&File::open("/proc/self/ns/net").unwrap()));
        assert!(!is_namespace(&tempfile::tempfile().unwrap()));
    }
}
