//! Starts the parts that every control plane has: data folder, TLS, store, streams to the other nodes, first resources, diagnostics, the
//! REST API. The programs add their own parts to the [`ControlPlaneProcess`].
//!
//! Every task that is started here belongs to one of the phases of [`crate::shutdown`]. At shutdown, the tasks stop phase by phase.

use std::{collections::BTreeSet, net::SocketAddr, path::PathBuf, pin::pin, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use axum::Router;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tracing::{info, warn};
use ursa_backend::{ApiBackend, ControlPlaneMode, bootstrap};
use ursa_diagnosis::check::production;
use ursa_model::Kind;
use ursa_rest::{ApiContext, ApiRoute, EnrolmentEndpoint, GuiFiles, ServerInfo, oidc::OidcVerifier};
use ursa_runtime::{
    Backoff, CancellationToken, PropagationLog, Readiness, ReadinessGuard, SharedMetricsRegistry, descriptors,
    diagnostics::{self, new_registry_of},
    error::ErrorChain,
    fs,
    serve::{self, ListenerLimits, ListenerMetricFamilies},
    tasks::{ExitStatus, ProcessStopReason, TaskExitPolicy, TaskGroup},
    tls::{self, ServerCa, ServerTls, TlsVersions},
};
use ursa_state::{ControlPlaneRole, HistoryId, ObservedStateStore, events::EventRecorder};
use ursa_store::{Store, StoreConfig, disk::RealDisk};

use crate::{
    ControlPlane, RestrictedMetrics,
    admin_token::TokenFile,
    backup, capabilities, cluster,
    config::{self, ClusterSettings, EncryptionConfig, HistoryConfig, ServerTlsConfig, Timing},
    encryption,
    events::{self, zones},
    group::ObservedStateReplicator,
    members,
    metrics::ClusterMetrics,
    owner::Owner,
    pending_deletions::PendingDeletions,
    quotas::LeadersQuotas,
    requests::Requests,
    retention,
    shutdown::ShutdownPhases,
    status::{self, StatusSource},
    tokens::WatchedTokens,
};

mod checks;
mod nodes;
mod zone_sync;

/// Maximum number of timing records that are kept for `/stages`. It is enough to trace a few thousand changes to all their proxies.
const STAGES: usize = 65_536;
/// The Kuma version that Ursa reports to kumactl and to zones that run Kuma.
const BASED_ON_KUMA: &str = "3.0.0";

/// Configuration of a host.
#[derive(Clone, Debug)]
pub struct ProcessConfig {
    pub role: ControlPlaneRole,
    /// Name of the zone; `None` at the global.
    pub zone: Option<String>,
    pub data_dir: PathBuf,
    pub node_id: u64,
    pub store: config::StoreLimits,
    pub tls: ServerTlsConfig,
    pub encryption: EncryptionConfig,
    pub events: config::EventsConfig,
    pub login: config::AuthConfig,
    pub links: config::ExternalLinksConfig,
    /// The addresses at which clients reach this control plane. They are used for the server certificate.
    pub addresses: Vec<SocketAddr>,
    /// The metrics of all listeners, including those that the program opens before the host.
    pub listeners: ListenerMetricFamilies,
}

/// The shared parts of a running control plane. The program adds its own servers to them.
pub struct ControlPlaneProcess {
    /// Task group for the servers and for everything that serves clients, zones and proxies. At shutdown, these tasks stop first.
    pub tasks: TaskGroup,
    pub readiness: Readiness,
    pub registry: SharedMetricsRegistry,
    pub restricted_metrics: RestrictedMetrics,
    pub stages: PropagationLog,
    pub tls: Arc<ServerTls>,
    pub plane: ControlPlane,
    /// Records events.
    pub events: EventRecorder,
    /// Identifies this process; it changes with every start.
    pub instance_id: String,
    /// The settings that `ursactl check --production` reads. The program completes them before it serves.
    pub production: production::ProductionCheckSettings,
    data_dir: PathBuf,
    login: config::AuthConfig,
    links: config::ExternalLinksConfig,
    tokens: WatchedTokens,
    phases: ShutdownPhases,
    group: Option<ObservedStateReplicator>,
    shown: StatusSource,
    pending_deletions: PendingDeletions,
    added_checks: checks::AddedChecks,
    added_routes: Mutex<Vec<ApiRoute>>,
    quotas: LeadersQuotas,
    listeners: ListenerMetricFamilies,
}

/// A guard that marks the process as not ready if startup fails. Startup holds other guards that block readiness, and a failure drops them
/// while the diagnostics port is still open. Without this guard, the process would then report ready.
struct Failing(Option<Readiness>);

impl Drop for Failing {
    fn drop(&mut self) {
        if let Some(readiness) = self.0.take() {
            readiness.not_ready();
        }
    }
}

/// The opened store of this node, and the components that were created together with the store.
struct Opened {
    tls: ServerTls,
    store: Store,
    timing: Timing,
    /// The listener for the other nodes, if there are any.
    peers: Option<TcpListener>,
}

async fn open_store(config: &ProcessConfig, cluster: Option<&ClusterSettings>, back: &TaskGroup) -> Result<Opened> {
    fs::create_dir(&config.data_dir, 0o700).with_context(|| format!("data folder {}", config.data_dir.display()))?;
    let owner = Owner::new(config.role, config.zone.as_deref());
    let is_ours = owner.check(&config.data_dir)?;
    let tls = match (&config.tls.cert_file, &config.tls.key_file, cluster) {
        (Some(cert), Some(key), _) => ServerTls::from_files(cert, key, config.tls.ca_file.as_deref())?,
        (_, _, Some(cluster)) => ServerTls::from_files(&cluster.cert_file, &cluster.key_file, Some(&cluster.ca_file))?,
        _ => ServerTls::load_or_create(&config.data_dir.join("tls"), &sans(config))?,
    };
    let mut store_config = StoreConfig::new(&config.data_dir, config.node_id);
    store_config.max_bytes = config.store.max_bytes;
    store_config.timings.snapshot_every = config.store.snapshot_every;
    store_config.log.segment_bytes = config.store.segment_bytes;
    store_config.encryption = config.encryption.open()?;
    store_config.needed_level = capabilities::needed_level(config.role);
    // Bind the cluster port before opening the store, because an open store immediately starts to communicate with the other nodes.
    let peers = match cluster {
        Some(cluster) => {
            if let Some(advice) = cluster.advice() {
                warn!(advice, "an even number of nodes");
            }
            store_config.cluster = Some(cluster::store_config(cluster, &config.data_dir, back)?);
            store_config.first_start = cluster::first_start(cluster);
            config::apply(cluster, &mut store_config);
            Some(bind(cluster.listen, "the other nodes").await?)
        }
        None => None,
    };
    let timing = Timing::of(&store_config);
    let store = Store::open(store_config, Arc::new(RealDisk), back)
        .await
        .with_context(|| format!("store in {}", config.data_dir.display()))?;
    if !is_ours && let Err(stranger) = owner.claim(&config.data_dir, &store.view()) {
        // Ignore an error of the shutdown, so that the caller gets the original error.
        let _ = store.shutdown().await;
        return Err(stranger);
    }
    Ok(Opened { tls, store, timing, peers })
}

/// Starts the diagnostics server, which is available while the process is still starting.
async fn serve_diagnostics(address: SocketAddr, router: Router, tasks: &TaskGroup) -> Result<()> {
    let listener = bind(address, "diagnostics").await?;
    let serving = tasks.clone();
    tasks.spawn("diagnostics", TaskExitPolicy::Shutdown, move |cancel| {
        serve::http(listener, router, ListenerLimits::default(), serving, cancel)
    });
    Ok(())
}

/// Registers the metric that names the product, its version and this process.
fn register_product(registry: &SharedMetricsRegistry, instance_id: &str) {
    let about = [
        ("product", "Ursa"),
        ("version", env!("CARGO_PKG_VERSION")),
        ("instance_id", instance_id),
    ];
    let about = prometheus_client::metrics::info::Info::new(about.map(|(name, value)| (name, value.to_owned())).to_vec());
    registry.lock().register("cp", "Identity of this control plane", about);
}

/// Spawns the tasks that publish the observed state to readers such as the REST API, and that derive events from that state.
fn follow_observed(plane: &ControlPlane, events: &EventRecorder, tasks: &TaskGroup) {
    let showing = plane.clone();
    tasks.spawn("observed-shown", TaskExitPolicy::Shutdown, |cancel| showing.run_shown(cancel));
    let (seen, to) = (plane.observed(), events.clone());
    tasks.spawn("events-of-certificates", TaskExitPolicy::Ignore, |cancel| {
        zones::watch_certificates(seen, to, cancel)
    });
    if plane.role == ControlPlaneRole::Global {
        let (seen, to) = (plane.observed(), events.clone());
        tasks.spawn("events-of-zones", TaskExitPolicy::Ignore, |cancel| zones::watch(seen, to, cancel));
    }
}

impl ControlPlaneProcess {
    /// Opens a control plane that has a single node. See [`ControlPlaneProcess::open_in`].
    ///
    /// # Errors
    /// As [`ControlPlaneProcess::open_in`].
    pub fn open(config: ProcessConfig, diagnostics_address: SocketAddr) -> BoxFuture<'static, Result<(Self, ReadinessGuard)>> {
        Box::pin(async move { Self::open_in(config, None, diagnostics_address).await })
    }

    /// Opens the data folder and the store, as one node of `cluster` if there is one. Diagnostics are served first, so that a slow start can be watched. The
    /// process is not ready until the caller drops the returned guard, which it does when its servers are up.
    ///
    /// # Errors
    /// A port is in use, a file cannot be created, or the store cannot be opened. The message says what to do.
    pub fn open_in(
        config: ProcessConfig,
        cluster: Option<ClusterSettings>,
        diagnostics_address: SocketAddr,
    ) -> BoxFuture<'static, Result<(Self, ReadinessGuard)>> {
        Box::pin(async move {
            descriptors::raise_open_file_limit();
            let phases = ShutdownPhases::new();
            let tasks = phases.front.clone();
            let readiness = Readiness::until(phases.process.cancel_token());
            let (registry, stages) = (new_registry_of(config.zone.as_deref()), PropagationLog::new(STAGES));
            tasks.register_metrics(&mut registry.lock());
            phases.back.register_metrics(registry.lock().sub_registry_with_prefix("back"));
            let listeners = config.listeners.clone();
            listeners.register(&mut registry.lock());
            let (starting, serving_guard) = (readiness.guard("store"), readiness.guard("servers"));
            let mut failing = Failing(Some(readiness.clone()));
            let (shown, restricted_metrics) = (StatusSource::default(), RestrictedMetrics::default());
            let router = diagnostics::router(readiness.clone(), registry.clone(), stages.clone()).merge(shown.router());
            serve_diagnostics(diagnostics_address, restricted_metrics.add_to(router, registry.clone()), &tasks).await?;

            let Opened { tls, store, timing, peers } = open_store(&config, cluster.as_ref(), &phases.back).await?;
            TokenFile::new(&config.data_dir, &config.login).move_out(&store.view())?;
            store.hold_watches(&tasks);
            tls.keep_fresh(&tasks);
            let (events, kept) = events::keep(&events::Parts {
                store: &store,
                config: &config.events,
                node: config.node_id,
                zone: config.zone.as_deref().unwrap_or_default(),
                registry: &registry,
                front: &tasks,
                back: &phases.back,
            });
            let instance_id = uuid::Uuid::new_v4().to_string();
            register_product(&registry, &instance_id);
            let (observed, group) = match config.role {
                ControlPlaneRole::Zone => (ObservedStateStore::default(), None),
                ControlPlaneRole::Global => {
                    let (observed, group) = nodes::group_of(&config, &instance_id, timing, &store, &readiness, &phases.back).await;
                    group.register_metrics(&mut registry.lock());
                    (observed, Some(group))
                }
            };
            let quotas = LeadersQuotas::new(store.clone());
            if let (Some(listener), Some(cluster)) = (peers, &cluster) {
                nodes::serve(listener, &store, group.as_ref(), &quotas, &events, &phases.back);
                nodes::follow(&phases.back, &store, group.as_ref());
                let (watched, ready, needs_vote) = (store.clone(), readiness.clone(), cluster.ready_with_vote_only);
                tasks.spawn("readiness", TaskExitPolicy::Shutdown, move |cancel| {
                    cluster::watch_readiness(watched, needs_vote, ready, cancel)
                });
            }
            shown.set(status::Parts {
                store: store.clone(),
                group: group.clone(),
                readiness: readiness.clone(),
            });
            registry.lock().register_collector(Box::new(ClusterMetrics(shown.clone())));
            failing.0 = None;
            starting.ready();
            info!(revision = store.view().revision(), resources = store.view().len(), "store is open");
            let kept = kept.map(|kept| kept as Arc<dyn ursa_backend::EventLogReader>);
            let plane = ControlPlane::new(config.role, store, observed)
                .with_events(kept)
                .with_clients(&tasks);
            follow_observed(&plane, &events, &tasks);
            let pending_deletions = PendingDeletions::new(plane.clone(), config.node_id);
            if let Some(group) = &group {
                group.serve_pending_deletions(pending_deletions.clone());
            }
            let host = Self {
                tasks,
                readiness,
                stages,
                tls: Arc::new(tls),
                production: checks::production_settings(&config),
                tokens: checks::watch_tokens(&plane, &registry),
                registry,
                restricted_metrics,
                plane,
                events,
                instance_id,
                data_dir: config.data_dir,
                login: config.login,
                links: config.links,
                phases,
                group,
                shown,
                pending_deletions,
                added_checks: Arc::default(),
                added_routes: Mutex::default(),
                quotas,
                listeners,
            };
            host.check_shared_records();
            Ok((host, serving_guard))
        })
    }

    /// Spawns the task that compacts history beyond the configured retention.
    pub fn keep_history(&self, history: &HistoryConfig) {
        let (store, keep) = (self.plane.store.clone(), history.retention());
        self.tasks.spawn("history", TaskExitPolicy::Shutdown, move |cancel| {
            retention::run(store, keep, cancel)
        });
    }

    /// Returns the CA of this control plane's servers with its key, if it was generated in the data folder. Blocks on the disk.
    pub fn server_ca(&self) -> Option<ServerCa> {
        ServerCa::read(&self.data_dir.join("tls")).filter(|ca| self.tls.ca_pem().contains(ca.certificate.trim()))
    }

    /// Runs `hook` when the shutdown begins, before anything is cancelled. It must not block.
    pub fn on_stop(&self, hook: impl FnOnce() + Send + 'static) {
        self.phases.on_stop(Box::new(hook));
    }

    /// Runs `write` when a signal stops the process, while the store and its copy in Kubernetes still take writes. It has two seconds.
    pub fn write_before_stop(&self, write: impl Future<Output = ()> + Send + 'static) {
        self.phases.last_writes.lock().push(Box::pin(write));
    }

    /// Creates the default resources of a control plane, and writes the administrator's token into the data folder. When a cluster node
    /// restarts, this work runs in the background, after the node has reached its peers.
    ///
    /// # Errors
    /// The resources cannot be created, or the token file cannot be written.
    pub fn ensure_defaults<'a>(&'a self, site: &'a ControlPlaneMode) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (plane, site, file) = (self.plane.clone(), site.clone(), TokenFile::new(&self.data_dir, &self.login));
            let stored = plane.store.view();
            if plane.store.peers().is_none() || stored.history_id() == HistoryId::default() || stored.is_empty() {
                let made = ensure_defaults(&self.tasks, plane, site, file, self.phases.process.cancel_token()).await;
                return match self.phases.process.stop_reason() {
                    Some(reason) => made.with_context(|| format!("{reason}")),
                    None => made,
                };
            }
            let tasks = self.tasks.clone();
            self.tasks.spawn("defaults", TaskExitPolicy::Ignore, |cancel| async move {
                let stopping = cancel.clone();
                if let Err(error) = ensure_defaults(&tasks, plane, site, file, cancel).await
                    && !stopping.is_cancelled()
                {
                    let (task, error) = ("defaults".to_owned(), format!("{error:#}"));
                    tasks.stop(ProcessStopReason::Failed { task, error });
                }
            });
            Ok(())
        })
    }

    /// Spawns a task that creates the token signing key and the default policies for meshes that were not created through the REST API.
    pub fn complete_meshes(&self, site: ControlPlaneMode) {
        let plane = self.plane.clone();
        self.tasks.spawn("meshes", TaskExitPolicy::Ignore, |cancel| async move {
            let mut views = plane.store.subscribe_to(&[Kind::Mesh]);
            let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));
            let mut complete = BTreeSet::new();
            loop {
                let meshes: BTreeSet<String> = views
                    .borrow_and_update()
                    .list(Kind::Mesh)
                    .map(|mesh| mesh.name().to_owned())
                    .collect();
                if !meshes.is_subset(&complete) {
                    if let Err(error) = bootstrap::complete_meshes(&plane, &site).await {
                        warn!(error = %ErrorChain(&error), "a new mesh has no token signing key and no default policies yet: trying again");
                        if !backoff.wait(&cancel).await {
                            return;
                        }
                        continue;
                    }
                    backoff.reset();
                }
                complete = meshes;
                tokio::select! {
                    biased;
                    () = cancel.cancelled() => return,
                    changed = views.changed() => if changed.is_err() { return },
                }
            }
        });
    }

    /// Adds the program's own routes to the REST API. Call it before [`ControlPlaneProcess::serve_api`].
    pub fn add_routes(&self, routes: Vec<ApiRoute>) {
        self.added_routes.lock().extend(routes);
    }

    /// Serves the REST API. `entrance` is the gRPC port: zones connect to it at a global control plane, and proxies at a zone.
    ///
    /// # Errors
    /// The port is taken.
    pub fn serve_api<'a>(
        &'a self,
        address: SocketAddr,
        entrance: u16,
        site: ControlPlaneMode,
        version: &'a str,
        config: serde_json::Value,
        gui: GuiFiles,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let info = ServerInfo {
                hostname: hostname(),
                version: if version.is_empty() {
                    ServerInfo::DEFAULT_VERSION.to_owned()
                } else {
                    version.to_owned()
                },
                instance_id: self.instance_id.clone(),
                based_on_kuma: Some(BASED_ON_KUMA.to_owned()),
            };
            let mut api = ApiContext::new(site, Arc::new(self.plane.clone()), info, config, self.stages.clone());
            api.entrance = Some(EnrolmentEndpoint {
                ca_pem: self.tls.ca_pem().into(),
                port: entrance,
            });
            api.gui = gui;
            api.links.clone_from(&self.links.0);
            api.plane = Some(self.self_check_source());
            api.events = self.events.clone();
            api.access.anonymous_reads = self.login.anonymous_reads;
            api.provider = self.login.oidc.clone().map(OidcVerifier::new).transpose().context("login.oidc")?;
            let mut others = crate::status::routes(&self.shown);
            others.extend(crate::pending_deletions::routes(&self.pending_deletions));
            for routes in [members::routes, encryption::routes] {
                others.extend(routes(&self.plane.store));
            }
            others.extend(backup::routes(&self.plane, &api.site, self.server_ca()));
            others.append(&mut self.added_routes.lock());
            let requests = Requests::new(&mut self.registry.lock());
            let router = requests.measure(ursa_rest::router_with(api, others));
            self.serve_https("api", address, router, &["h2", "http/1.1"], TlsVersions::Tls12AndTls13)
                .await
        })
    }

    /// Serves a router over TLS with the host's certificate.
    ///
    /// # Errors
    /// The port is taken.
    pub fn serve_https<'a>(
        &'a self,
        name: &'static str,
        address: SocketAddr,
        router: Router,
        alpn: &'a [&'a str],
        versions: TlsVersions,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let listener = bind(address, name).await?;
            let limits = ListenerLimits {
                metrics: self.listeners.metrics(name),
                ..ListenerLimits::default()
            };
            let (tls, serving) = (self.tls.server_config_for(alpn, versions), self.tasks.clone());
            info!(server = name, address = %listener.local_addr().unwrap_or(address), "listening");
            self.tasks.spawn(name, TaskExitPolicy::Shutdown, move |cancel| {
                serve::https(listener, tls, router, limits, serving, cancel)
            });
            Ok(())
        })
    }

    /// Runs until a signal arrives or an essential task ends, and then shuts down gracefully. Running requests get the time `grace` to finish.
    pub fn run(self, grace: Duration) -> BoxFuture<'static, ExitStatus> {
        Box::pin(async move { self.phases.run(self.plane.store.clone(), grace).await })
    }

    /// Like [`ControlPlaneProcess::run`], but first awaits `start`, the rest of the program's startup. Startup may wait a long time for the other nodes, so a signal also
    /// interrupts it and shuts down gracefully.
    ///
    /// # Errors
    /// Returns the error of `start`, after an orderly shutdown. A start that was stopped by a signal is not an error.
    pub async fn run_from(&self, start: impl Future<Output = Result<()>>, grace: Duration) -> Result<ExitStatus> {
        let mut running = pin!(self.phases.run(self.plane.store.clone(), grace));
        let started = tokio::select! {
            biased;
            status = &mut running => return Ok(status),
            started = start => started,
        };
        let Err(error) = started else { return Ok(running.await) };
        // If a shutdown was already requested, that shutdown caused the error. So do not report the error as a failure.
        let process = &self.phases.process;
        let failed = process.stop_reason().is_none();
        if failed {
            let (task, error) = ("start".to_owned(), format!("{error:#}"));
            process.stop(ProcessStopReason::Failed { task, error });
        }
        let status = running.await;
        if failed { Err(error) } else { Ok(status) }
    }
}

async fn ensure_defaults(
    tasks: &TaskGroup,
    plane: ControlPlane,
    site: ControlPlaneMode,
    mut file: TokenFile,
    cancel: CancellationToken,
) -> Result<()> {
    let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
    let mut told = false;
    loop {
        let options = bootstrap::BootstrapOptions::default();
        let attempt = tokio::select! {
            biased;
            () = cancel.cancelled() => anyhow::bail!("told to stop before the default resources were there"),
            attempt = bootstrap::ensure_defaults(&plane, &site, &options) => attempt,
        };
        match attempt {
            Ok(_) => break,
            Err(error) if error.is_retryable() => {
                // Log the wait only once. The store itself logs why it is unavailable, each time that reason changes.
                if !std::mem::replace(&mut told, true) {
                    info!(error = %ErrorChain(&error), "the default resources cannot be read yet: waiting");
                }
            }
            Err(error) => return Err(error).context("creating the default resources"),
        }
        anyhow::ensure!(backoff.wait(&cancel).await, "told to stop before the default resources were there");
    }
    file.write(&plane.store.view())?;
    let views = plane.store.subscribe_to(&[Kind::GlobalSecret]);
    tasks.spawn("admin-token", TaskExitPolicy::Ignore, |cancel| file.follow(views, cancel));
    Ok(())
}

async fn bind(address: SocketAddr, what: &str) -> Result<TcpListener> {
    serve::bind(address)
        .await
        .with_context(|| format!("cannot listen on {address} for {what}"))
}

fn sans(config: &ProcessConfig) -> Vec<String> {
    let mut sans = tls::local_names();
    sans.extend(
        config
            .addresses
            .iter()
            .map(SocketAddr::ip)
            .filter(|ip| !ip.is_unspecified())
            .map(|ip| ip.to_string()),
    );
    sans.extend(config.tls.extra_sans.iter().cloned());
    sans.sort();
    sans.dedup();
    sans
}

/// Returns this machine's name, or `localhost`.
pub fn hostname() -> String {
    tls::local_names()
        .into_iter()
        .find(|n| n != "localhost" && n.parse::<std::net::IpAddr>().is_err())
        .unwrap_or_else(|| "localhost".into())
}
