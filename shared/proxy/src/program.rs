//! Sets up the process that runs a proxy: its sockets, working folder, tasks and signal handlers.
//!
//! Readiness and diagnostics are served until Envoy has exited. Their tasks, and the tasks of a [`CompanionTasks`], therefore keep running
//! during the drain. When [`run`] returns, Envoy is no longer running.
use std::fs::Permissions;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::middleware::map_response_with_state;
use axum::response::Response;
use futures::TryFutureExt;
use futures::future::BoxFuture;
use serde::Serialize;
use tokio::net::TcpListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tracing::{info, warn};
use ursa_runtime::lock::DataFolderLock;
use ursa_runtime::{
    CancellationToken, ExitStatus, ProcessStopReason, PropagationLog, Readiness, ReadinessGuard, SharedMetricsRegistry, TaskExitPolicy,
    TaskGroup, config, diagnostics, lock, serve, telemetry, tls,
};

use crate::acceptance::Acceptance;
use crate::ads_relay;
use crate::app_probes;
use crate::call_log::{self, ActiveTaps, OutsideHosts};
use crate::config::{LoadedConfigFiles, ProxyConfig};
use crate::control_plane::{self, AdminRelay, ControlPlaneClient, DnsTableWatcher, RetrySchedule, TrafficReporter};
use crate::envoy::leftover::TEMPORARY;
use crate::envoy::log_limits::LogLimits;
use crate::envoy::{self, KillSwitch, LogFile};
use crate::hot_restart::{DnsTableHandover, HotRestart, InheritableSockets};
use crate::mesh_metric;
use crate::metrics::SupervisorMetrics;
use crate::pre_stop;
use crate::readiness::{self, SupervisorPhase};
use crate::stored::ConfigStore;
use crate::supervisor::{EnvoySupervisor, ProxySpec};
use crate::token::DataplaneToken;

/// Capacity of the buffer of timing records that `/stages` serves. It is minimal, because a proxy writes no such records. The proxy serves
/// the route only because every Ursa program does.
const STAGES: usize = 1;
/// Key of the host's IP address in the dynamic metadata. Source: Kuma.
const HOST_IP: &str = "HOST_IP";
/// Grace period for shutting down the probe and diagnostics listeners. It is short, because their requests finish quickly.
const LATE_GRACE: Duration = Duration::from_secs(1);

/// Why the process cannot start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Files that the config names are missing or empty.
    #[error(transparent)]
    Config(#[from] config::Error),
    /// The CA cannot be used.
    #[error(transparent)]
    Bootstrap(#[from] control_plane::Error),
    /// The working folder is used by another process, or cannot be created.
    #[error(transparent)]
    WorkDir(#[from] lock::Error),
    /// A temporary folder cannot be created.
    #[error("cannot make a temporary working folder; give one with --work-dir")]
    TempDir(#[source] std::io::Error),
    /// The settings do not allow hot restarts, or the process that this one is to replace has sent nothing usable.
    #[error("cannot prepare a hot restart")]
    HotRestart(#[source] std::io::Error),
    /// The async runtime cannot start.
    #[error("cannot start the runtime")]
    Runtime(#[source] std::io::Error),
    /// A Unix socket in the working folder cannot be created.
    #[error("cannot listen at {}; a socket's path has at most 107 bytes, so try a shorter --work-dir", path.display())]
    Socket { path: PathBuf, source: std::io::Error },
    /// A port is taken, or may not be used.
    #[error("cannot listen on {address} for {purpose}; choose another with {flag}")]
    Listen {
        address: SocketAddr,
        purpose: &'static str,
        flag: &'static str,
        source: std::io::Error,
    },
}

/// Settings that the program takes from the environment and not from its config.
#[derive(Clone, Debug, Default)]
pub struct HostEnvironment {
    /// `$ENVOY_BIN`.
    pub envoy: Option<PathBuf>,
    /// The value of `$HOST_IP`. It is added to the metadata of the Envoy node.
    pub host_ip: Option<String>,
    /// Allows hot restarts. A replaced process keeps its connections for at most this long.
    pub hot_restart: Option<Duration>,
    /// The user's state directory, which has the default of the working folder.
    pub state_home: Option<PathBuf>,
    /// The first path in `$STATE_DIRECTORY`, which is the default of the state folder.
    pub state_dir: Option<PathBuf>,
}

/// Starts the tasks that a program runs beside its Envoy. They begin before Envoy starts, and run until it has ended.
pub type CompanionTasks = Box<dyn FnOnce(CompanionContext) -> BoxFuture<'static, Result<(), Error>> + Send>;

/// The parts of the process that a [`CompanionTasks`] may use.
pub struct CompanionContext {
    /// The task group for the tasks that the program runs beside Envoy. They are cancelled when Envoy has exited.
    pub tasks: TaskGroup,
    /// Registry for the metrics of the tasks that the program runs beside Envoy.
    pub registry: SharedMetricsRegistry,
    /// Watches the mesh's DNS names at the control planes from which the bootstrap is fetched.
    pub names: DnsTableWatcher,
    /// The working folder, which holds the sockets that Envoy shares with this process.
    pub work_dir: PathBuf,
    /// The supervisor's current phase.
    pub phases: watch::Receiver<SupervisorPhase>,
    /// Opens the listening sockets, so that they survive a hot restart.
    pub sockets: InheritableSockets,
    /// Passes the DNS table through a hot restart.
    pub dns_table: DnsTableHandover,
    /// Takes the DNS answers that give names to the addresses outside of the mesh.
    pub outside: OutsideHosts,
    readiness: [Readiness; 2],
}

impl CompanionContext {
    /// Marks the proxy as not ready until the guards are dropped. `what` names what the proxy waits for.
    pub fn not_ready(&self, what: &str) -> [ReadinessGuard; 2] {
        self.readiness.each_ref().map(|readiness| readiness.guard(what))
    }
}

/// Sets up logging and the async runtime, then calls [`run`]. Call it from the `main` of a program that has the `envoy-guard` command.
///
/// # Errors
/// The process cannot start.
pub fn start<C: Serialize>(
    config: &C,
    proxy: ProxyConfig,
    spec: ProxySpec,
    host: HostEnvironment,
    companion: Option<CompanionTasks>,
) -> Result<ExitStatus, Error> {
    telemetry::init(&proxy.telemetry);
    info!(version = crate::VERSION, mesh = spec.mesh, proxy = spec.name, "starting");
    config::log_effective(config);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(Error::Runtime)?;
    let status = runtime.block_on(run(proxy, spec, host, companion));
    // A pending DNS lookup must not delay the exit.
    runtime.shutdown_background();
    status
}

/// Runs the proxy until SIGTERM or SIGINT, or until it fails. The config must have been checked.
///
/// # Errors
/// The process cannot start. If the proxy fails later, the result is an [`ExitStatus`] with a code other than 0.
pub fn run(
    mut config: ProxyConfig,
    mut spec: ProxySpec,
    host: HostEnvironment,
    companion: Option<CompanionTasks>,
) -> BoxFuture<'static, Result<ExitStatus, Error>> {
    Box::pin(async move {
        tls::install_provider();
        config.state_dir = config.state_dir.or(host.state_dir);
        let rotations = signal(SignalKind::user_defined1()).map_err(Error::Runtime)?;
        spec.dynamic_metadata.extend(host.host_ip.map(|ip| (HOST_IP.to_owned(), ip)));
        let LoadedConfigFiles {
            control_planes,
            given_ca,
            trusted_ca,
            mut token,
            token_is_bare,
        } = config.load_files()?;
        // Keep the token file's path for reloading the token. Leave the path in `config` only if the file contains nothing but the token,
        // because Kuma's control plane makes Envoy send the file's whole content.
        let token_file = config.token_file.clone().filter(|_| config.token.is_none());
        config.token_file = config.token_file.filter(|_| token_is_bare);
        let metrics = SupervisorMetrics::default();
        let retry = RetrySchedule {
            backoff: config.control_plane.retry_backoff,
            max_duration: config.control_plane.retry_max_duration,
        };
        let client = ControlPlaneClient::new(control_planes, &trusted_ca, retry, metrics.bootstrap_retries.clone())?;
        let hot_restart = host.hot_restart.map(|keep| match &config.work_dir {
            Some(work_dir) => HotRestart::new(keep, &mut spec.instance, work_dir, &spec.mesh, &spec.name),
            None => Err(std::io::Error::other("--hot-restart needs --work-dir")),
        });
        let hot_restart = hot_restart.transpose().map_err(Error::HotRestart)?.flatten().map(Arc::new);
        let sockets = hot_restart.as_ref().map(|hot| hot.sockets()).unwrap_or_default();
        let retired = hot_restart.as_ref().map(|hot| hot.retired()).unwrap_or_default();
        if let Some(home) = host.state_home.filter(|_| config.work_dir.is_none() && config.store_config) {
            let zone = config.control_plane.addresses.join(",");
            config.work_dir = crate::default_folder::create(&home, &[&spec.mesh, &spec.name, &zone]);
        }
        let folder = Folder::open(config.work_dir.as_deref(), &sockets)?;
        let has_token = token.is_some() || config.account_token_file.is_some();
        let client = client.with_store(open_store(&config, spec.identity(&folder.path, has_token), &folder.path, &metrics));
        if let Some(file) = &config.account_token_file {
            token = exchange_token(&client, &spec, file).await?;
        }
        let token = DataplaneToken::new(token);

        let tasks = TaskGroup::new();
        // After a hot restart, only the tasks of Envoy itself go on.
        let of_envoy = TaskGroup::new();
        let late = of_envoy.child();
        let (readiness, beside) = (Readiness::until(tasks.cancel_token()), Readiness::new());
        let (phase, phases) = watch::channel(SupervisorPhase::Starting);
        reopen_logs(&of_envoy, rotations, phases.clone());
        let registry = diagnostics::new_registry();
        metrics.register(&mut registry.lock());
        tasks.register_metrics(&mut registry.lock());

        let router = diagnostics::router(readiness.clone(), registry.clone(), PropagationLog::new(STAGES));
        let acceptance = Acceptance::default();
        let accepted = if spec.is_ingress {
            acceptance.router()
        } else {
            axum::Router::new()
        };
        let ready = readiness::router(phases.clone(), beside.clone());
        let ready = ready
            .layer(map_response_with_state(client.store().clone(), store_before_ready))
            .merge(accepted);
        serve_all(&config, &late, &sockets, ready, router)?;

        if let Some(file) = token_file {
            let (token, folder) = (token.clone(), folder.path.clone());
            late.spawn("token", TaskExitPolicy::Ignore, |cancel| token.follow(file, folder, cancel));
        }
        if let Some(file) = config.account_token_file.clone().filter(|_| token.get().is_none()) {
            let exchange = client.exchange_token_later([&spec.mesh, &spec.name], file, token.clone(), &folder.path);
            late.spawn("token", TaskExitPolicy::Ignore, |cancel| async move {
                cancel.run_until_cancelled(exchange).await;
            });
        }
        let beside = CompanionContext {
            tasks: late.clone(),
            registry,
            names: DnsTableWatcher::new(client.clone(), &spec.mesh, &spec.name, token.clone()),
            work_dir: folder.path.clone(),
            phases,
            sockets,
            dns_table: hot_restart.as_ref().map(|hot| hot.dns_table()).unwrap_or_default(),
            outside: OutsideHosts::default(),
            readiness: [readiness.clone(), beside],
        };
        start_reports(&beside, &of_envoy, &mut spec, &client, &token);
        // In a hot restart, the proxy is ready throughout.
        if spec.is_ingress || !hot_restart.as_ref().is_some_and(|hot| hot.is_successor()) {
            let not_ready = beside.not_ready("Envoy to accept its configuration");
            let follow = acceptance.follow(beside.names.clone(), beside.phases.clone(), not_ready, spec.is_ingress);
            late.spawn("acceptance", TaskExitPolicy::Ignore, |cancel| async move {
                cancel.run_until_cancelled(follow).await;
            });
        }
        let is_in_pod = config.account_token_file.is_some();
        let limits = LogLimits::new(&folder.path.join(LogFile::NAME), config.envoy.log_max_bytes, is_in_pod);
        late.spawn("log-limits", TaskExitPolicy::Ignore, |cancel| limits.run(cancel));
        let pre_stop = CancellationToken::new();
        if is_in_pod {
            serve_pre_stop(&beside, pre_stop.clone())?;
        }
        let watcher = control_plane::ApplicationWatcher::new(spec.transparent_proxy.is_some(), is_in_pod);
        // In a Pod, the kubelet's probes decide about readiness.
        if !is_in_pod {
            let (sender, phases) = ([&*spec.mesh, &spec.name, &spec.instance], beside.phases.clone());
            let dataplane = spec.dataplane.as_deref();
            let faults =
                control_plane::Faults::new(client.clone(), sender, dataplane, token.clone(), &watcher).with_capture(spec.captures_all);
            late.spawn("faults", TaskExitPolicy::Ignore, |cancel| faults.run(phases, cancel));
        }
        late.spawn("applications", TaskExitPolicy::Ignore, |cancel| {
            watcher.run(beside.phases.clone(), cancel)
        });
        if let Some(start) = companion {
            start(beside).await?;
        }

        let switch = KillSwitch::default();
        let grace = config.shutdown_grace();
        let envoy = envoy::find(config.envoy.path.as_deref(), host.envoy.as_deref());
        let supervisor = EnvoySupervisor {
            config,
            spec,
            client,
            envoy,
            work_dir: folder.path.clone(),
            given_ca,
            token,
            tasks: of_envoy.clone(),
            switch: switch.clone(),
            guarded: true,
            phase,
            readiness,
            metrics,
            hot_restart,
            // Outside of Kubernetes, a container's program is the first process of its PID namespace.
            logs_to_stdout: is_in_pod || std::process::id() == 1,
            pre_stop,
        };
        supervise(supervisor, &tasks, late, retired);
        stop_with(&of_envoy, &tasks);

        let status = tasks.run(grace).await;
        switch.kill(); // Envoy may still run after a second signal, or if a task did not end in time
        of_envoy.shutdown(LATE_GRACE).await;
        drop(folder);
        Ok(status)
    })
}

/// Opens the stored configuration. `identity` has the settings for which it must have been made.
fn open_store(config: &ProxyConfig, identity: String, work_dir: &Path, metrics: &SupervisorMetrics) -> ConfigStore {
    let open = |folder: PathBuf| ConfigStore::open(&folder, config.store_config, identity, metrics);
    let store = config.state_folder().map(open).unwrap_or_default();
    if ads_relay::bootstrap::was_bypassed(work_dir) {
        store.discard();
    }
    store
}

/// Lets the proxy say that it is ready only when it could restart from its stored configuration.
async fn store_before_ready(State(store): State<ConfigStore>, response: Response) -> Response {
    if response.status().is_success() {
        store.mark_complete().await;
    }
    response
}

/// Listens for the Pod's `preStop` hook, which cancels `has_run`.
fn serve_pre_stop(beside: &CompanionContext, has_run: CancellationToken) -> Result<(), Error> {
    let path = beside.work_dir.join(pre_stop::SOCKET);
    let listener = pre_stop::listen(&path).map_err(|source| Error::Socket { path, source })?;
    let hooks = pre_stop::serve(listener, beside.phases.clone(), has_run);
    beside.tasks.spawn("pre-stop", TaskExitPolicy::Ignore, |cancel| async move {
        cancel.run_until_cancelled(hooks).await;
    });
    Ok(())
}

/// Runs the supervisor. When `retired` fires, the `late` tasks end, and the process ends without an error once the supervisor is done.
fn supervise(supervisor: EnvoySupervisor, tasks: &TaskGroup, late: TaskGroup, retired: CancellationToken) {
    let (owner, was_replaced) = (tasks.clone(), retired.clone());
    tasks.spawn_fallible("proxy", TaskExitPolicy::Shutdown, |cancel| {
        supervisor.run(cancel).inspect_ok(move |()| {
            if was_replaced.is_cancelled() {
                owner.stop(ProcessStopReason::Requested);
            }
        })
    });
    tasks.spawn("retirement", TaskExitPolicy::Ignore, |cancel| async move {
        if cancel.run_until_cancelled(retired.cancelled()).await.is_some() {
            late.cancel_token().cancel();
        }
    });
}

/// Makes Envoy reopen its log files at each signal, also while it drains. The signal itself is not forwarded, because it would end an Envoy
/// that has not installed its handler yet. Source: Envoy, `operations/admin`, "/reopen_logs".
fn reopen_logs(tasks: &TaskGroup, mut signals: Signal, mut phases: watch::Receiver<SupervisorPhase>) {
    tasks.spawn("reopen-logs", TaskExitPolicy::Ignore, |cancel| async move {
        let mut envoy = None;
        loop {
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                Ok(()) = phases.changed() => if let SupervisorPhase::Running(admin) = &*phases.borrow() {
                    envoy = Some(admin.clone());
                },
                Some(()) = signals.recv() => if let Some(admin) = &envoy {
                    match cancel.run_until_cancelled(admin.reopen_logs()).await {
                        Some(Ok(())) => info!("Envoy reopens its log files"),
                        Some(Err(error)) => warn!(%error, "Envoy cannot reopen its log files"),
                        None => return,
                    }
                },
            }
        }
    });
}

/// Exchanges the Pod's ServiceAccount token for a dataplane token. SIGTERM cancels it. Returns `None` if no control plane
/// answers, and the proxy can start from its stored configuration.
async fn exchange_token(
    client: &ControlPlaneClient,
    spec: &ProxySpec,
    file: &Path,
) -> Result<Option<config::RedactedValue<String>>, Error> {
    // PID 1 of a container receives only the signals for which it has a handler.
    let mut stop = signal(SignalKind::terminate()).map_err(Error::Runtime)?;
    let never = CancellationToken::new();
    let given = tokio::select! {
        biased;
        _ = stop.recv() => Err(control_plane::Error::Cancelled),
        given = client.exchange_token(&spec.mesh, &spec.name, file, &never) => given,
    };
    match given {
        Err(control_plane::Error::Unreachable) => Ok(None),
        given => Ok(Some(given?)),
    }
}

/// Starts the tasks that export metrics, report traffic and answer the control plane's admin queries. Adds the call log to `spec`.
fn start_reports(
    beside: &CompanionContext,
    of_envoy: &TaskGroup,
    spec: &mut ProxySpec,
    client: &ControlPlaneClient,
    token: &DataplaneToken,
) {
    let taps = ActiveTaps::default();
    let log = call_log::start(of_envoy, taps.clone(), beside.outside.clone());
    spec.call_log = log
        .inspect_err(|error| warn!(%error, "this proxy cannot be tapped: it cannot open a pipe through /proc"))
        .ok();
    of_envoy.spawn("taps", TaskExitPolicy::Ignore, |cancel| taps.clone().expire(cancel));
    let questions = AdminRelay::new(client.clone(), &spec.mesh, &spec.name, token.clone(), &spec.instance).with_taps(taps);
    let traffic = TrafficReporter::new(
        client.clone(),
        &spec.mesh,
        &spec.name,
        token.clone(),
        &spec.instance,
        beside.outside.clone(),
    );
    let CompanionContext {
        tasks,
        registry,
        names,
        phases,
        ..
    } = beside;
    mesh_metric::start(mesh_metric::MetricsContext {
        tasks: tasks.clone(),
        registry: registry.clone(),
        feed: names.clone(),
        phases: phases.clone(),
        folder: beside.work_dir.clone(),
        sockets: beside.sockets.clone(),
        redirected: spec.transparent_proxy.is_some(),
    });
    tasks.spawn("zone-watch", TaskExitPolicy::Ignore, |cancel| {
        names.clone().watch_zone(phases.clone(), cancel)
    });
    let (asked, counted) = (phases.clone(), phases.clone());
    tasks.spawn("questions", TaskExitPolicy::Ignore, |cancel| questions.answer(asked, cancel));
    tasks.spawn("traffic", TaskExitPolicy::Ignore, |cancel| traffic.run(counted, cancel));
}

/// Makes a panic in one of the `late` tasks stop the process, as a panic in any other task does. The `late` tasks are those that keep
/// running until Envoy has exited.
fn stop_with(late: &TaskGroup, tasks: &TaskGroup) {
    let (failed, stopped, owner) = (late.cancel_token(), late.clone(), tasks.clone());
    tasks.spawn("late-tasks", TaskExitPolicy::Ignore, |cancel| async move {
        tokio::select! {
            biased;
            () = cancel.cancelled() => {}
            () = failed.cancelled() => owner.stop(stopped.stop_reason().unwrap_or(ProcessStopReason::Requested)),
        }
    });
}

/// Serves the proxy's readiness endpoint. Also serves the application's probes and the diagnostics, if they are configured.
fn serve_all(
    config: &ProxyConfig,
    late: &TaskGroup,
    sockets: &InheritableSockets,
    ready: Router,
    diagnostics: Router,
) -> Result<(), Error> {
    let listen = |address, purpose, flag| {
        sockets.tcp(address).map_err(|source| Error::Listen {
            address,
            purpose,
            flag,
            source: serve::unavailable(source),
        })
    };
    let serve = |name: &'static str, listener: TcpListener, router: Router| {
        let limits = serve::ListenerLimits {
            max_connections: 256,
            drain_timeout: LATE_GRACE / 2,
            ..serve::ListenerLimits::default()
        };
        late.spawn(name, TaskExitPolicy::Shutdown, |cancel| {
            sockets.in_turn(cancel.clone(), serve::http(listener, router, limits, late.clone(), cancel))
        });
    };
    let address = SocketAddr::new(config.readiness.address, config.readiness.port);
    let listener = listen(address, "readiness probes", "--readiness-address and --readiness-port")?;
    let ready_at = listener.local_addr().unwrap_or(address);
    serve("readiness", listener, ready);
    info!(url = %format_args!("http://{ready_at}/ready"), "readiness is served here");
    if let Some(port) = config.app_probe_port {
        let address = SocketAddr::new(address.ip(), port);
        let listener = listen(address, "probes of the application", "--app-probe-port")?;
        serve("application-probes", listener, app_probes::router(address.ip(), &config.app_probes));
    }
    if let Some(address) = config.diagnostics_address {
        let listener = listen(address, "diagnostics", "--diagnostics-address")?;
        let address = listener.local_addr().unwrap_or(address);
        serve("diagnostics", listener, diagnostics);
        info!(url = %format_args!("http://{address}/metrics"), "diagnostics are served here");
    }
    Ok(())
}

/// The proxy's working folder. Dropping it releases the lock, and removes a temporary folder.
struct Folder {
    path: PathBuf,
    /// The folder's lock. A temporary folder is locked too, so that a later proxy process can tell whether this process is still running.
    _lock: DataFolderLock,
    _temporary: Option<tempfile::TempDir>,
}

impl Folder {
    fn open(configured: Option<&Path>, sockets: &InheritableSockets) -> Result<Self, Error> {
        match configured {
            Some(path) => {
                // The path must be absolute. The control plane derives socket paths from it, and processes with a different current
                // directory use those paths.
                let path = std::path::absolute(path).map_err(Error::TempDir)?;
                let lock = sockets.take_or(format!("lock {}", path.display()), || DataFolderLock::acquire(&path))?;
                Ok(Self {
                    path,
                    _lock: lock,
                    _temporary: None,
                })
            }
            None => {
                // tempfile's default is 0777 less the umask (`Builder::permissions`), which may open Envoy's admin socket to a group.
                let private = Permissions::from_mode(0o700);
                let temporary = tempfile::Builder::new().prefix(TEMPORARY).permissions(private).tempdir();
                let temporary = temporary.map_err(Error::TempDir)?;
                Ok(Self {
                    path: temporary.path().to_owned(),
                    _lock: DataFolderLock::acquire(temporary.path())?,
                    _temporary: Some(temporary),
                })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_working_folder_is_private() {
        let folder = Folder::open(None, &InheritableSockets::default()).unwrap();
        assert_eq!(folder.path.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    }
}
