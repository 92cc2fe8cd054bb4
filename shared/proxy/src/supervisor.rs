//! Supervises one Envoy from bootstrap to end.
//!
//! The supervisor never starts a second Envoy. If Envoy exits unexpectedly, the supervisor returns an error that quotes the end of Envoy's
//! log. After a shutdown request, Envoy keeps running until it has no connections or the drain time expires. The shutdown steps are the
//! same as in kuma-dp. [`crate::drain`] decides when the drain is complete.
use std::num::NonZeroU32;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{info, warn};
use ursa_runtime::error::ErrorChain;
use ursa_runtime::hot_restart::HotRestartOutcome;
use ursa_runtime::lease::within;
use ursa_runtime::throttle::LogThrottle;
use ursa_runtime::{CancellationToken, Readiness, ReadinessGuard, TaskGroup, heartbeat};

use crate::admin::{self, AdminAddress, EnvoyAdminClient, EnvoyReadiness};
use crate::config::ProxyConfig;
use crate::control_plane::{self, BootstrapRequest, FetchedBootstrap, WithdrawOutcome, WithdrawRequest};
use crate::drain::{DrainDecision, DrainWatch};
use crate::envoy::module::LossFlag;
use crate::envoy::refusal::RejectionLogTail;
use crate::envoy::{self, EnvoyCommandLine, EnvoyExit, EnvoyLogTarget, EnvoyProcess, KillSwitch, LogFile, LogRelay, leftover};
use crate::hot_restart::{self, DnsTableHandover, HotRestart};
use crate::metrics::SupervisorMetrics;
use crate::readiness::SupervisorPhase;
use crate::token::DataplaneToken;

mod spec;
mod start;

pub use spec::ProxySpec;

/// Interval for polling Envoy until it is live. Polling is needed because Envoy sends no notification. This interval does not delay
/// configuration changes.
const STARTING_PERIOD: Duration = Duration::from_millis(50);
/// Interval for polling Envoy once it is live. These polls are used only for logging and the liveness metric. Readiness
/// probes query Envoy directly.
const LIVE_PERIOD: Duration = Duration::from_secs(5);
/// Interval for polling Envoy during a drain. Polling is needed because Envoy does not report when its last connection closes. This
/// interval does not delay configuration changes.
const DRAIN_PERIOD: Duration = Duration::from_millis(100);
/// Maximum drain time if no other proxy can serve this proxy's traffic. In that case new requests keep arriving, and they fail until this
/// proxy has restarted. So the drain is short, and waits only for requests in flight.
const LAST_PROXY_DRAIN: Duration = Duration::from_secs(5);
/// Maximum wait for the withdrawal after the `preStop` hook. The zone has withdrawn a terminating Pod already, and meanwhile each call on an
/// idle connection fails.
const WITHDRAW_AFTER_HOOK: Duration = Duration::from_millis(500);
/// During a drain, the interval at which the proxy repeats its request to be taken out of load balancing (`POST /drain`).
const WITHDRAW_PERIOD: Duration = Duration::from_secs(2);
/// If Envoy is not live this long after its start, that is logged. Envoy gets its configuration sooner if the control plane is reachable.
const SLOW_START: Duration = Duration::from_secs(15);
/// Interval at which a drain logs its progress.
const DRAIN_REPORT: Duration = Duration::from_secs(5);
/// Envoy's log levels that suppress warnings.
const SILENT_LEVELS: [&str; 3] = ["error", "critical", "off"];
/// Value for Envoy's `--component-log-level` that keeps one warning visible at a quiet log level: the warning that the control plane
/// rejected the xDS stream.
const STREAM_WARNINGS: &str = "config:warning";
/// Maximum length of a unix socket's path. `sun_path` holds 108 bytes, including the final NUL.
const MAX_SOCKET_PATH: usize = 107;

/// Why a proxy ended.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// There is no usable Envoy.
    #[error(transparent)]
    Version(#[from] envoy::VersionError),
    /// The control plane gave no bootstrap.
    #[error(transparent)]
    Bootstrap(#[from] control_plane::Error),
    /// No control plane answers, and the stored bootstrap is unusable.
    #[error("the stored configuration has no usable bootstrap")]
    StoredBootstrap(#[source] control_plane::InvalidBootstrap),
    /// The bootstrap cannot be written.
    #[error("cannot write {}", path.display())]
    Write { path: PathBuf, source: std::io::Error },
    /// The socket's path is too long for Envoy and for this program.
    #[error("the admin socket's path {} is longer than {MAX_SOCKET_PATH} bytes: use a shorter --work-dir", path.display())]
    SocketPath { path: PathBuf },
    /// Envoy cannot be started.
    #[error(transparent)]
    Start(#[from] envoy::StartError),
    /// This process must end during a hot restart.
    #[error(transparent)]
    HotRestart(#[from] hot_restart::Error),
    /// Envoy ended unexpectedly.
    #[error("Envoy ended by itself ({}) {}; its last log lines: {log}", exit_text(*exit), if *was_live { "after it was live" } else { "before it was live" })]
    Died {
        exit: Option<EnvoyExit>,
        was_live: bool,
        log: String,
    },
}

fn exit_text(exit: Option<EnvoyExit>) -> String {
    exit.map_or_else(|| "unknown exit status".to_owned(), |exit| exit.to_string())
}

/// Everything that the supervisor needs.
pub struct EnvoySupervisor {
    /// The proxy's settings.
    pub config: ProxyConfig,
    /// Identity and features of the proxy.
    pub spec: ProxySpec,
    /// Fetches the bootstrap.
    pub client: control_plane::ControlPlaneClient,
    /// The Envoy binary.
    pub envoy: PathBuf,
    /// The working folder, which receives all files that are written. It must exist.
    pub work_dir: PathBuf,
    /// PEM of the CA that the operator configured. It is sent in the bootstrap request.
    pub given_ca: Option<String>,
    pub token: DataplaneToken,
    /// The task group for the thread that waits for Envoy's exit. It must keep running after shutdown is requested, because Envoy keeps
    /// running during the drain.
    pub tasks: TaskGroup,
    /// Receives Envoy's pid, so that the caller can kill it.
    pub switch: KillSwitch,
    /// Start Envoy through `envoy-guard`.
    pub guarded: bool,
    /// The supervisor publishes its current phase on this channel.
    pub phase: watch::Sender<SupervisorPhase>,
    /// Readiness of the whole process.
    pub readiness: Readiness,
    /// The metrics that the supervisor updates.
    pub metrics: SupervisorMetrics,
    /// Set if a new process may take over from this one.
    pub hot_restart: Option<Arc<HotRestart>>,
    /// Whether Envoy's log goes to standard output, and not to a file.
    pub logs_to_stdout: bool,
    /// Fires when the [`crate::pre_stop`] hook has run. The request to shut down then means that the application has exited.
    pub pre_stop: CancellationToken,
}

impl EnvoySupervisor {
    /// Runs until `cancel`, then drains and stops Envoy.
    ///
    /// # Errors
    /// The proxy could not be started, or Envoy ended by itself.
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, Result<(), Error>> {
        let not_ready = self.readiness.guard("envoy");
        Box::pin(async move {
            let ended = Box::pin(self.supervise(not_ready, &cancel)).await;
            if let (Some(hot), Err(error)) = (&self.hot_restart, &ended) {
                hot.report(&match error {
                    Error::HotRestart(hot_restart::Error::Impossible(why)) => HotRestartOutcome::Impossible(why.clone()),
                    _ => HotRestartOutcome::Failed(ErrorChain(error).to_string()),
                });
            }
            ended
        })
    }

    async fn supervise(&self, not_ready: ReadinessGuard, cancel: &CancellationToken) -> Result<(), Error> {
        let (launch, bootstrap) = match self.prepare(cancel).await {
            Err(Error::Bootstrap(control_plane::Error::Cancelled)) => return Ok(()),
            prepared => prepared?,
        };
        let log = launch.log.clone();
        let loss_flag = launch.module.as_ref().map(|module| module.loss_flag.clone()).unwrap_or_default();
        let admin = EnvoyAdminClient::new(bootstrap.admin);
        let began = Instant::now();
        let mut process = EnvoyProcess::start(&self.tasks, launch, self.switch.clone()).await?;
        info!(pid = process.pid(), log = %log.path().display(), admin = %admin.address(), "Envoy started");

        let mut watch = Watch {
            supervisor: self,
            admin: &admin,
            log: &log,
            began,
            live: None,
            not_ready: Some(not_ready),
            warned: began,
            refusals: RejectionLogTail::new(log.clone()),
            refused: None,
            log_limit: LogThrottle::default(),
        };
        let (was_live, replaced) = tokio::select! {
            biased;
            replaced = Box::pin(self.serve_until_replaced(&admin, &loss_flag)) => (true, Some(replaced?)),
            was_live = watch.until(&mut process, cancel) => (was_live?, None),
        };
        drop(watch);

        if let Some((hot, successor)) = replaced {
            tokio::select! {
                biased;
                exit = process.ended() => warn!(exit = exit_text(exit), "the Envoy from before the hot restart has exited"),
                () = hot.keep_connections(&admin, successor, &self.config.drain, cancel) => {}
            }
        } else {
            self.phase.send_replace(SupervisorPhase::Terminating);
            // Envoy may have become live, and accepted a request, since the last check.
            if was_live || admin.ready().await.is_ok_and(|state| state.live) {
                Box::pin(self.drain(&mut process, &admin)).await;
            }
        }
        self.metrics.envoy_live.set(0);
        self.stop(&mut process).await;
        log.flush().await;
        Ok(())
    }

    /// Publishes that Envoy runs, and waits until another process has taken over. Returns the channel to that process.
    async fn serve_until_replaced(
        &self,
        admin: &EnvoyAdminClient,
        loss_flag: &LossFlag,
    ) -> Result<(&HotRestart, UnixStream), hot_restart::Error> {
        if let Some(hot) = &self.hot_restart {
            hot.wait_for_envoy(admin).await?;
        }
        // This comes before the takeover, so that a successor is ready at its first probe.
        self.phase.send_replace(SupervisorPhase::Running(admin.clone()));
        DnsTableHandover::remove_file(&self.work_dir);
        let Some(hot) = &self.hot_restart else {
            return std::future::pending().await;
        };
        hot.take_over();
        Ok((hot, hot.serve(admin, loss_flag, &self.work_dir, &self.tasks).await?))
    }

    /// Does everything that must happen before Envoy starts.
    async fn prepare(&self, cancel: &CancellationToken) -> Result<(EnvoyCommandLine, FetchedBootstrap), Error> {
        let version = envoy::version(&self.envoy).await?;
        let cpuset_threads = !envoy::counts_its_cpus(&version);
        if !version.kuma_dp_compatible {
            let (found, wanted) = (&version.version, crate::ENVOY_LINE);
            warn!(
                found,
                wanted, "this version of Envoy differs from the one that our configuration is made for"
            );
        }
        info!(envoy = %self.envoy.display(), build = version.build, "using this Envoy");
        if let Some((what, remedy)) = leftover::outlives_us(&self.envoy).filter(|_| self.guarded) {
            let envoy = self.envoy.display();
            warn!(
                "{envoy} has {what}: the kernel will not end it if this program is killed, and it would keep its ports until this proxy is started \
                 again. Let this program have the privilege instead, e.g. with AmbientCapabilities=CAP_NET_BIND_SERVICE in its systemd unit, and \
                 take it from the file: {remedy} {envoy}"
            );
        }
        let module = self.load_module(&version).await;
        let mut request = self.request(version);
        let (key, value) = envoy::module::METADATA;
        request
            .dynamic_metadata
            .extend(module.as_ref().map(|_| (key.to_owned(), value.to_owned())));
        let (mesh, proxy) = (&self.spec.mesh, &self.spec.name);
        info!(mesh, proxy, control_planes = ?self.config.control_plane.addresses, "asking for the bootstrap");
        let (bootstrap, mut stored) = Box::pin(self.bootstrap(&request, cancel)).await?;
        if let (Some(stored), None) = (&mut stored, &module) {
            crate::stored::without_module::remove(&mut stored.resources);
        }
        if let AdminAddress::Unix(path) = &bootstrap.admin
            && path.as_os_str().len() > MAX_SOCKET_PATH
        {
            return Err(Error::SocketPath { path: path.clone() });
        }
        let (node, grace) = (format!("{mesh}.{proxy}"), self.config.drain.stop_grace);
        let epoch = match &self.hot_restart {
            Some(hot) => Some(hot.prepare(&self.envoy, &self.work_dir, bootstrap.knows_hot_restarts).await?),
            None => None,
        };
        match (self.hot_restart.as_ref().is_some_and(|hot| hot.is_successor()), &bootstrap.admin) {
            // Stop an orphaned Envoy only now, so that it keeps serving until the new Envoy has a configuration.
            (false, _) => leftover::end(&self.work_dir, &node, grace).await,
            // Otherwise the old Envoy would answer that it is ready, until the new one has bound the path.
            (true, AdminAddress::Unix(path)) => drop(std::fs::remove_file(path)),
            (true, AdminAddress::Tcp(_)) => {}
        }
        let path = self.work_dir.join(leftover::BOOTSTRAP);
        let write = |source| Error::Write {
            path: path.clone(),
            source,
        };
        let text = self.start_relay(request, &bootstrap, stored, epoch.as_ref().map_or(0, |epoch| epoch.number));
        // The bootstrap contains the token, so its mode is 0600.
        ursa_runtime::fs::write_atomic(&path, text.as_bytes(), ursa_runtime::fs::PRIVATE).map_err(write)?;
        self.token.write(&self.work_dir).map_err(write)?;
        let launch = self.launch(path, self.open_log()?, cpuset_threads, bootstrap.is_sidecar);
        Ok((EnvoyCommandLine { epoch, module, ..launch }, bootstrap))
    }

    fn open_log(&self) -> Result<EnvoyLogTarget, Error> {
        let file = LogFile::new(self.work_dir.join(LogFile::NAME));
        if self.logs_to_stdout {
            let (token, dropped) = (self.token.clone(), self.metrics.log_lines_dropped.clone());
            let stdout = std::io::stdout().as_fd().try_clone_to_owned().map(std::fs::File::from);
            match stdout.and_then(|stdout| LogRelay::start(&self.tasks, stdout, token, dropped)) {
                Ok(relay) => return Ok(EnvoyLogTarget::Stdout(relay)),
                Err(error) => warn!(%error, file = %file.path().display(), "Envoy cannot log to standard output, and uses a file"),
            }
        }
        file.rotate().map_err(|source| Error::Write {
            path: file.path().to_owned(),
            source,
        })?;
        Ok(EnvoyLogTarget::File(file))
    }

    fn request(&self, envoy: control_plane::EnvoyBuild) -> BootstrapRequest {
        let mut request = self.spec.request(envoy);
        request.dataplane_token = self.token.get();
        request.dataplane_token_path = self.config.token_file.as_deref().map(text);
        request.ca_cert = self.given_ca.clone().unwrap_or_default();
        request.readiness_port = self.config.readiness.port.into();
        request.spire_resources.socket_path = self.config.spire_socket_path.as_deref().map(text).unwrap_or_default();
        request.workdir = text(&self.work_dir);
        request
    }

    fn launch(&self, bootstrap: PathBuf, log: EnvoyLogTarget, cpuset_threads: bool, is_sidecar: bool) -> EnvoyCommandLine {
        let settings = &self.config.envoy;
        let levels = settings.component_log_level.clone();
        let workers = settings.concurrency.or_else(|| is_sidecar.then(crate::host::sidecar_workers));
        let is_silent = SILENT_LEVELS.contains(&settings.log_level.as_str());
        EnvoyCommandLine {
            envoy: self.envoy.clone(),
            bootstrap,
            log,
            drain_time: self.config.drain.time,
            log_level: settings.log_level.clone(),
            component_log_level: levels.or_else(|| is_silent.then(|| STREAM_WARNINGS.to_owned())),
            concurrency: workers.and_then(NonZeroU32::new),
            cpuset_threads,
            guarded: self.guarded,
            epoch: None,
            call_log: self.spec.call_log.clone(),
            module: None,
            environment: self.spec.envoy_environment.clone(),
        }
    }

    async fn died(&self, exit: Option<EnvoyExit>, was_live: bool, log: &EnvoyLogTarget) -> Error {
        let token = self.token.get();
        let token = token.as_deref();
        Error::Died {
            exit,
            was_live,
            log: log.tail(token.as_slice()).await,
        }
    }

    /// Drains Envoy until it has no connections or the drain time is over. The drain time is shortened if no other proxy can take the calls.
    async fn drain(&self, process: &mut EnvoyProcess, admin: &EnvoyAdminClient) {
        let (mut limit, mut quiet) = (self.config.drain.time, self.config.drain.quiet);
        let began = Instant::now();
        let mut withdrawn = std::pin::pin!(self.stay_withdrawn());
        tokio::select! {
            biased;
            exit = process.ended() => return warn!(exit = exit_text(exit), "Envoy exited while draining"),
            outcome = self.withdraw(limit) => if outcome == WithdrawOutcome::Last {
                (limit, quiet) = (limit.min(began.elapsed() + LAST_PROXY_DRAIN), Duration::ZERO);
            }
        }
        info!(?limit, ?quiet, "draining: waiting for connections to end");
        // Continue the drain even if the next two admin calls fail. Envoy is still serving, so requests in flight should still get time to
        // finish.
        if let Err(error) = admin.fail_health_checks().await {
            warn!(error = %ErrorChain(&error), "cannot tell Envoy to drain");
        }
        if let Err(error) = admin.drain_listeners().await {
            warn!(error = %ErrorChain(&error), "cannot drain Envoy's listeners");
        }
        let mut drain = DrainWatch::new(limit, quiet);
        let mut ticker = heartbeat::every(DRAIN_PERIOD, &CancellationToken::new());
        let (mut open, mut reported) = (None, began);
        loop {
            let sample = tokio::select! {
                biased;
                exit = process.ended() => return warn!(exit = exit_text(exit), "Envoy exited while draining"),
                () = &mut withdrawn => continue,
                sample = admin.connections() => sample.inspect_err(|error| warn!(error = %ErrorChain(error), "cannot count connections")).ok(),
            };
            // Nothing can answer the next request on an idle connection, and only Envoy's exit closes it.
            if self.pre_stop.is_cancelled() && sample.is_some_and(|connections| connections.are_all_idle()) {
                return info!(after = ?began.elapsed(), "drained: the application has exited, and the remaining connections are idle");
            }
            open = sample.map(|connections| connections.active).or(open);
            match drain.observe(began.elapsed(), sample) {
                DrainDecision::Wait => {}
                DrainDecision::Quiet => return info!(after = ?began.elapsed(), "drained: nobody is connected"),
                DrainDecision::TimeUp => {
                    self.metrics.drain_connections_cut.inc_by(open.unwrap_or(0));
                    return info!(after = ?began.elapsed(), open, "the drain time is over; closing the remaining connections");
                }
            }
            if reported.elapsed() >= DRAIN_REPORT {
                reported = Instant::now();
                info!(after = ?began.elapsed(), open, "draining");
            }
            tokio::select! {
                biased;
                exit = process.ended() => return warn!(exit = exit_text(exit), "Envoy exited while draining"),
                () = &mut withdrawn => {}
                _ = ticker.tick() => {}
            }
        }
    }

    /// Asks the control plane to remove this proxy from the configuration of all others, before Envoy begins to refuse clients.
    async fn withdraw(&self, limit: Duration) -> WithdrawOutcome {
        // Use at most half of the drain time, and leave the other half for open connections.
        let mut limit = self.config.drain.withdraw.min(limit / 2);
        if self.pre_stop.is_cancelled() {
            limit = limit.min(WITHDRAW_AFTER_HOOK);
        }
        let began = Instant::now();
        let outcome = self.client.withdraw(&self.drain_request(), limit).await;
        match &outcome {
            WithdrawOutcome::Applied { .. } | WithdrawOutcome::Unknown => info!(after = ?began.elapsed(), %outcome, "withdrawn"),
            WithdrawOutcome::Last => info!(after = ?began.elapsed(), %outcome, "shortening the drain: no other proxy can take the calls"),
            _ => warn!(after = ?began.elapsed(), %outcome, "the withdrawal is not confirmed; draining nevertheless"),
        }
        outcome
    }

    /// Repeats the request to take this proxy out of load balancing, and never returns. This is needed if the control plane was unreachable
    /// at the first request, or has lost its connection to Envoy since then.
    async fn stay_withdrawn(&self) {
        let mut ticker = heartbeat::every(WITHDRAW_PERIOD, &CancellationToken::new());
        loop {
            ticker.tick().await;
            self.client.withdraw(&self.drain_request(), WITHDRAW_PERIOD).await;
        }
    }

    fn drain_request(&self) -> WithdrawRequest {
        WithdrawRequest {
            mesh: self.spec.mesh.clone(),
            name: self.spec.name.clone(),
            dataplane_token: self.token.get(),
            instance: self.spec.instance.clone(),
        }
    }

    /// Makes Envoy exit, and kills it if it does not.
    async fn stop(&self, process: &mut EnvoyProcess) {
        let grace = self.config.drain.stop_grace;
        process.terminate();
        match within(grace, process.ended()).await {
            Ok(exit) => info!(exit = exit_text(exit), "Envoy stopped"),
            Err(_) => {
                warn!(?grace, "Envoy did not stop in time: killing it");
                process.kill();
                if within(grace, process.ended()).await.is_err() {
                    warn!("Envoy is still running after SIGKILL");
                }
            }
        }
    }
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Watches a running Envoy.
struct Watch<'a> {
    supervisor: &'a EnvoySupervisor,
    admin: &'a EnvoyAdminClient,
    log: &'a EnvoyLogTarget,
    began: Instant,
    /// Whether Envoy was live at the last check. `None` until it has been live once.
    live: Option<bool>,
    not_ready: Option<ReadinessGuard>,
    /// The time of the last warning that Envoy is not live.
    warned: Instant,
    /// Tails Envoy's log for messages that the control plane rejected this proxy.
    refusals: RejectionLogTail,
    /// Why the control plane last refused this proxy.
    refused: Option<String>,
    /// Limits how often the control plane's rejection of this proxy is logged, because Envoy retries every two seconds.
    log_limit: LogThrottle,
}

impl Watch<'_> {
    /// Watches Envoy until `cancel` fires, and returns whether Envoy was ever live. Returns an error if Envoy exits first.
    async fn until(&mut self, process: &mut EnvoyProcess, cancel: &CancellationToken) -> Result<bool, Error> {
        let mut ticker = heartbeat::every(STARTING_PERIOD, cancel);
        loop {
            let state = tokio::select! {
                biased;
                // Check this first: once Envoy has ended, there is nothing to drain.
                exit = process.ended() => return Err(self.supervisor.died(exit, self.live.is_some(), self.log).await),
                () = cancel.cancelled() => return Ok(self.live.is_some()),
                state = async { ticker.tick().await; self.admin.ready().await } => state,
            };
            let first = self.live.is_none();
            self.tell_refusal();
            self.saw(state);
            if first && self.live == Some(true) {
                ticker = heartbeat::every(LIVE_PERIOD, cancel);
            }
        }
    }

    fn tell_refusal(&mut self) {
        let Some(reason) = self.refusals.newest() else { return };
        if let Some(repeated) = self.log_limit.pass(&reason) {
            warn!(reason, repeated, "the control plane refuses this proxy");
        }
        self.refused = Some(reason);
    }

    fn saw(&mut self, state: Result<EnvoyReadiness, admin::Error>) {
        let live = state.as_ref().is_ok_and(|state| state.live);
        let state = match state {
            Ok(state) => state.text,
            Err(error) => ErrorChain(&error).to_string(),
        };
        self.supervisor.metrics.envoy_live.set(live.into());
        match (self.live, live) {
            (Some(true), true) | (Some(false), false) => {}
            (None, true) => {
                info!(after = ?self.began.elapsed(), "Envoy is ready");
                self.not_ready = None;
                self.live = Some(true);
            }
            (Some(false), true) => {
                info!("Envoy is ready again");
                self.not_ready = None;
                self.live = Some(true);
            }
            (Some(true), false) => {
                warn!(state, "Envoy is not ready any more");
                self.not_ready = Some(self.supervisor.readiness.guard("envoy"));
                self.live = Some(false);
            }
            (None, false) if self.warned.elapsed() >= SLOW_START => {
                self.warned = Instant::now();
                let (after, log) = (self.began.elapsed(), self.log.path().display());
                match &self.refused {
                    Some(reason) => warn!(?after, state, %log, reason, "Envoy is not ready yet: the control plane refuses this proxy"),
                    None => warn!(?after, state, %log, "Envoy is not ready yet: it waits for its configuration from the control plane"),
                }
            }
            (None, false) => {}
        }
    }
}
