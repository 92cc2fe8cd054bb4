//! Puts the zone control plane together and runs it.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use futures::future::BoxFuture;
use serde_json::json;
use tokio::sync::watch;
use tracing::{info, warn};
use ursa_api::tokens::TokenInfo;
use ursa_backend::ControlPlaneMode;
use ursa_diagnosis::check::tokens::describe;
use ursa_model::ZoneName;
use ursa_plane::{ControlPlaneProcess, ProcessConfig};
use ursa_questions::survey;
use ursa_rest::{GuiFiles, ServerInfo};
use ursa_runtime::{
    ReadinessGuard,
    config::log_effective,
    serve::{self, ListenerLimits},
    tasks::{ExitStatus, TaskExitPolicy},
    text,
    tls::{TlsVersions, read_pem},
};
use ursa_state::ControlPlaneRole;
use ursa_sync::{
    ClientConfig, KdsClient, KdsClientDependencies, KdsClientStatus, SyncMetrics, client::ZoneTokenSource, quotas::QuotaGrantor,
};
use ursa_zone_kubernetes::{DeploymentScaler, KubeCluster};
use ursa_zone_world::world::ZoneSnapshot;
use ursa_zone_xds::{
    ProxyConfigGenerator, hds::HealthDiscoveryServiceServer, holds::HoldServer, rate_limits::RateLimitServiceServer, server,
};

use crate::{
    ca_metrics::CaExpiry,
    config::Config,
    connections::ProxyRegistry,
    dp::{
        ads::{AdsServer, DataplaneRegistrar},
        bootstrap::{self, BootstrapHandler},
        clocks::{self, Clocks},
        drain::{self, DrainHandler},
        hds::HdsServer,
        insight::InsightRecorder,
        load::LoadReportServer,
        lookup::{self, NameLookupHandler},
        names::{self, LongPollHandler},
        questions::{self, AdminQueryHandler, AdminRequestBroker},
        traffic::{self as reports, TrafficReportHandler},
        zone_acks::ZoneAckSource,
    },
    hold::RecoveryConfigFreeze,
    ingresses::{IngressMetrics, IngressProber, IngressReachability},
    inspection::ProxyInspector,
    metrics::XdsMetrics,
    monitoring, own_keys,
    proxy_metrics::ProxyRevisionCollector,
    quotas::RateLimiter,
    reconcile::ZoneReconciler,
    recovery,
    scale_from_zero::{RequestHoldService, ServiceActivator},
    signing::{signers, vault::VaultClient},
    standby,
    to_store::{ChangesetProposer, ToStore},
    traffic::{CallStatisticsConfig, CallersRecord, OtlpExporter, TrafficCollector},
};

/// Keepalive interval of the connection to the global control plane. Kuma's global control plane closes a connection that sends PINGs more
/// often.
const KEEPALIVE: Duration = Duration::from_secs(20);

/// Default port of the service discovery for Prometheus. Source: Kuma, `pkg/config/mads/config.go`.
const MONITORING: u16 = 5676;

/// Maximum size in bytes of a health report (HDS message) from Envoy. The first report on a stream also contains Envoy's node metadata.
const MAX_HDS_MESSAGE: usize = 4 * 1024 * 1024;

const MAX_TOKEN_FILE: u64 = 64 * 1024;

/// The components that `main` supplies. They are passed in so that changing them does not recompile this crate.
#[derive(Clone)]
pub struct ZoneComponents {
    /// Makes the configurations of proxies.
    pub generator: Arc<dyn ProxyConfigGenerator>,
    /// The files that the API serves to browsers.
    pub gui: GuiFiles,
}

/// Runs the zone control plane until it is told to stop.
///
/// # Errors
/// Fails if the program cannot start. The error says how to fix the cause.
pub fn run(config: Config, parts: ZoneComponents) -> BoxFuture<'static, Result<ExitStatus>> {
    Box::pin(async move {
        log_effective(&config);
        loop {
            let ended = run_once(config.clone(), parts.clone()).await?;
            if !standby::stands_by(&ended) {
                return Ok(ended);
            }
        }
    })
}

/// Runs until asked to stop, or until another node of the zone becomes active.
fn run_once(config: Config, parts: ZoneComponents) -> BoxFuture<'static, Result<ExitStatus>> {
    Box::pin(async move {
        let zone: ZoneName = config.zone.parse().context("zone")?;
        let site = ControlPlaneMode::Zone {
            name: zone.clone(),
            federated: config.is_federated(),
        };
        let host_config = ProcessConfig {
            role: ControlPlaneRole::Zone,
            zone: Some(zone.to_string()),
            data_dir: config.data_dir.clone(),
            node_id: config.node.id,
            store: config.store.clone(),
            tls: config.tls.clone(),
            encryption: config.encryption.clone(),
            events: config.events.clone(),
            login: config.login.clone(),
            links: config.links.clone(),
            listeners: Default::default(),
            addresses: vec![config.api.address, config.dp_server.address],
        };
        let cluster = match config.kubernetes.enabled {
            true => match KubeCluster::join(&config.kubernetes, &host_config, config.is_federated(), config.diagnostics.address).await? {
                Ok(cluster) => Some(cluster),
                Err(ended) => return Ok(ended),
            },
            false => None,
        };
        let (mut host, serving) = ControlPlaneProcess::open_in(host_config, config.cluster.clone(), config.diagnostics.address).await?;
        host.production.in_kubernetes = cluster.is_some();
        let starting = Box::pin(serve(&host, &config, zone, site, cluster.as_ref(), parts, serving));
        let status = host.run_from(starting, config.shutdown_grace).await?;
        if let Some(cluster) = &cluster {
            cluster.release().await;
        }
        Ok(status)
    })
}

/// Waits until this node becomes the zone's active node, and then starts all components that need the store.
async fn serve(
    host: &ControlPlaneProcess,
    config: &Config,
    zone: ZoneName,
    site: ControlPlaneMode,
    cluster: Option<&KubeCluster>,
    ZoneComponents { generator, gui }: ZoneComponents,
    serving: ReadinessGuard,
) -> Result<()> {
    let serving = standby::turn(host, &[config.api.address, config.dp_server.address], serving).await?;
    standby::keep(host);
    host.keep_history(&config.history);
    if let Some(cluster) = cluster {
        cluster
            .keep(host, &zone, config.is_federated(), &config.data_dir.join("tls"))
            .await?;
    }
    host.ensure_defaults(&site).await?;
    own_keys::start(host);
    if cluster.is_some() && !config.is_federated() {
        host.complete_meshes(site.clone());
    } else if !config.is_federated() {
        host.migrate(site.clone());
    }

    let store: Arc<dyn ChangesetProposer> = Arc::new(ToStore::new(host.plane.clone(), host.events.clone(), &mut host.registry.lock()));
    let (worlds, world_views) = watch::channel(Arc::new(ZoneSnapshot {
        virtual_ips: config.virtual_ips,
        ..ZoneSnapshot::empty(zone.clone())
    }));
    host.check_records::<ursa_zone_world::called::CalledDestinations>();
    crate::overlaps::add_check(host, world_views.clone());
    let connections = ProxyRegistry::default();
    let reachability = IngressReachability::default();
    let prober = IngressProber {
        worlds: world_views.clone(),
        connections: connections.clone(),
        reachability: reachability.clone(),
        events: host.events.clone(),
        metrics: IngressMetrics::default(),
    };
    prober.metrics.register(&mut host.registry.lock());
    host.registry.lock().register_collector(Box::new(CaExpiry(world_views.clone())));
    host.registry
        .lock()
        .register_collector(Box::new(ProxyRevisionCollector(connections.clone())));
    let (global, status) = config.is_federated().then(|| client(host, &zone, config)).transpose()?.unzip();
    let checked = world_views.clone();
    host.add_check("token-binding", move || {
        let world = checked.borrow().clone();
        crate::dp::binding::findings(&world)
    });
    let hold = recovery::start(host, config, world_views.clone(), global.as_ref().zip(status));
    let zone_acks = global.as_ref().map(|client| Arc::new(client.zone_acks()) as Arc<dyn ZoneAckSource>);
    let reconciler = ZoneReconciler {
        zone: zone.clone(),
        views: host.plane.store.subscribe(),
        connections: connections.clone(),
        reachability,
        store: store.clone(),
        worlds,
        observed: host.plane.observed.clone(),
        events: host.events.clone(),
        issuer_keys: Some(config.data_dir.join("issuer-keys.json")),
        sign: signers(VaultClient::new(&config.vault)?, cluster.map(KubeCluster::cert_manager)),
        other_zones: zone_acks.clone(),
    };
    host.tasks
        .spawn("reconcile", TaskExitPolicy::Shutdown, |cancel| reconciler.run(cancel));
    host.tasks
        .spawn("ingress-probes", TaskExitPolicy::Shutdown, |cancel| prober.run(cancel));
    let desk = AdminRequestBroker::default();
    let traffic = count_traffic(host, &zone, &config.traffic, world_views.clone(), store.clone())?;
    if let Some(readers) = config.traffic.prometheus_readers(config.diagnostics.address) {
        let calls = ursa_runtime::diagnostics::new_registry_of(Some(zone.as_str()));
        traffic.register(&mut calls.lock());
        host.restricted_metrics.publish(calls, readers);
    }
    let inspection = Arc::new(
        ProxyInspector::new(
            world_views.clone(),
            host.plane.store.subscribe(),
            connections.clone(),
            desk.clone(),
            traffic.clone(),
            generator.clone(),
        )
        .with_restarts(cluster.map(KubeCluster::restarts)),
    );
    host.plane.answer_questions(inspection.clone());

    let shown = world_views.clone();
    host.plane.show_status(move |resource| {
        let world = shown.borrow().clone();
        let mesh = world.mesh(resource.mesh())?;
        let mut status = mesh.directory.status(resource, &mesh.destinations)?;
        if let Some(condition) = mesh.egress_condition(resource)
            && let Some(fields) = status.as_object_mut()
        {
            fields.insert("conditions".into(), json!([condition]));
        }
        Some(status)
    });

    if let Some(client) = &global {
        client.answer_questions(host.global_query_handler(&zone, inspection));
        host.forward_warnings(&zone, client.events());
    }
    let quotas = global.as_ref().map(|client| Arc::new(client.quotas()) as Arc<dyn QuotaGrantor>);
    let registrar = DataplaneRegistrar {
        in_pods: cluster.is_some(),
        ..DataplaneRegistrar::new(zone.clone(), host.plane.store.subscribe(), store)
    };
    watch_tokens(host, config, &registrar);
    let proxies = Proxies {
        registrar,
        hold,
        connections,
        worlds: world_views.clone(),
        generator,
        desk,
        traffic,
        zone_acks,
        quotas,
        scaler: cluster.map(KubeCluster::scaler),
        more: cluster.map(|cluster| cluster.router(host, site.clone())).unwrap_or_default(),
    };
    serve_proxies(host, &zone, config.dp_server.address, proxies).await?;
    serve_monitoring(host, config, world_views).await?;
    let shown = serde_json::to_value(config)?;
    host.serve_api(
        config.api.address,
        config.dp_server.address.port(),
        site,
        &config.reported_version,
        shown,
        gui,
    )
    .await?;
    if let Some(client) = global {
        host.show_pending_deletions(client.deletions());
        host.tasks
            .spawn("kds-client", TaskExitPolicy::Shutdown, move |cancel| client.run(cancel));
    }
    serving.ready();
    if let Some(cluster) = cluster {
        cluster.serving(host, &zone);
    }
    info!(%zone, api = %config.api.address, proxies = %config.dp_server.address, "the zone control plane is ready");
    Ok(())
}

/// Ends the streams of revoked proxies, and reports the tokens of the zone and its proxies.
fn watch_tokens(host: &ControlPlaneProcess, config: &Config, registrar: &DataplaneRegistrar) {
    let (uses, views) = (registrar.tokens.uses.clone(), host.plane.store.subscribe());
    host.tasks
        .spawn("revocations", TaskExitPolicy::Ignore, |cancel| uses.follow(views, cancel));
    let (uses, file) = (registrar.tokens.uses.clone(), config.global.token_file.clone());
    host.set_token_source(move || {
        let own = file.as_ref().and_then(|file| describe(&text::read(file, MAX_TOKEN_FILE).ok()?));
        let own = own.map(|token| TokenInfo {
            used_by: survey::ProxySample::of([token.holder.as_str()]),
            ..token
        });
        own.into_iter().chain(uses.list()).collect()
    });
}

/// Starts the tasks for traffic alarms, traffic history, remembered callers and traffic metrics.
fn count_traffic(
    host: &ControlPlaneProcess,
    zone: &ZoneName,
    settings: &CallStatisticsConfig,
    worlds: watch::Receiver<Arc<ZoneSnapshot>>,
    store: Arc<dyn ChangesetProposer>,
) -> Result<TrafficCollector> {
    let mut traffic = TrafficCollector::new(zone.clone(), settings, host.plane.store.local().cloned());
    if settings.enabled {
        host.check_records::<CallersRecord>();
        let callers = traffic.remember_callers(host.plane.store.subscribe());
        let (last, to) = (callers.clone(), store.clone());
        host.write_before_stop(async move { last.save(&*to, true).await });
        host.tasks
            .spawn("traffic-callers", TaskExitPolicy::Shutdown, |cancel| callers.run(store, cancel));
    }
    if let Some(exporter) = OtlpExporter::new(&traffic, &settings.otlp)? {
        host.tasks
            .spawn("traffic-otlp", TaskExitPolicy::Shutdown, |cancel| exporter.run(cancel));
    }
    let (watching, saving, events) = (traffic.clone(), traffic.clone(), host.events.clone());
    let views = host.plane.store.subscribe();
    host.tasks.spawn("traffic", TaskExitPolicy::Shutdown, |cancel| {
        watching.run(worlds, views, events, cancel)
    });
    host.tasks
        .spawn("traffic-history", TaskExitPolicy::Shutdown, |cancel| saving.save(cancel));
    Ok(traffic)
}

/// The dependencies of the data-plane server.
struct Proxies {
    registrar: DataplaneRegistrar,
    hold: RecoveryConfigFreeze,
    connections: ProxyRegistry,
    worlds: watch::Receiver<Arc<ZoneSnapshot>>,
    generator: Arc<dyn ProxyConfigGenerator>,
    /// Passes admin requests to the proxies' Envoys.
    desk: AdminRequestBroker,
    /// Receives the proxies' traffic reports.
    traffic: TrafficCollector,
    zone_acks: Option<Arc<dyn ZoneAckSource>>,
    /// Counts requests for the rate limits that all zones share.
    quotas: Option<Arc<dyn QuotaGrantor>>,
    scaler: Option<DeploymentScaler>,
    /// Additional HTTP routes to serve.
    more: axum::Router,
}

/// Starts the data-plane server.
async fn serve_proxies(host: &ControlPlaneProcess, zone: &ZoneName, address: SocketAddr, proxies: Proxies) -> Result<()> {
    let Proxies {
        registrar,
        hold,
        connections,
        worlds,
        generator,
        desk,
        traffic,
        zone_acks,
        quotas,
        scaler,
        more,
    } = proxies;
    let insights = InsightRecorder::new(
        zone.clone(),
        &host.instance_id,
        host.plane.observed.clone(),
        host.plane.store.subscribe(),
    );
    let metrics = XdsMetrics::default();
    metrics.register(&mut host.registry.lock());
    let hds = HdsServer {
        registrar: registrar.clone(),
        connections: connections.clone(),
        tasks: host.tasks.clone(),
    };
    let drain = DrainHandler {
        registrar: registrar.clone(),
        connections: connections.clone(),
        zone_acks,
    };
    let faults = crate::dp::faults::router(registrar.clone(), connections.clone());
    let callable = LongPollHandler {
        registrar: registrar.clone(),
        connections: connections.clone(),
    };
    let lookups = NameLookupHandler {
        registrar: registrar.clone(),
        connections: connections.clone(),
        worlds: worlds.clone(),
        events: host.events.clone(),
    };
    let questions = AdminQueryHandler {
        registrar: registrar.clone(),
        connections: connections.clone(),
        desk,
    };
    let counted = TrafficReportHandler {
        registrar: registrar.clone(),
        connections: connections.clone(),
        worlds: worlds.clone(),
        traffic: traffic.clone(),
    };
    let loads = LoadReportServer::service(counted.clone(), host.tasks.clone());
    let counts_calls = traffic.is_enabled();
    let limiter = RateLimiter::new(registrar.clone(), quotas).for_ingresses(connections.clone());
    limiter.register(&mut host.registry.lock());
    let taking = limiter.clone();
    host.tasks.spawn("quotas", TaskExitPolicy::Shutdown, |cancel| taking.run(cancel));
    let holds = scaler.map(|scaler| RequestHoldService {
        registrar: registrar.clone(),
        starter: ServiceActivator {
            worlds: worlds.clone(),
            connections: connections.clone(),
            events: host.events.clone(),
            tasks: host.tasks.clone(),
            scale: Arc::new(move |namespace, name| scaler.start(namespace, name)),
            starts: Arc::default(),
        },
    });
    let refusals = connections.refusals().clone();
    let ads = AdsServer {
        registrar: registrar.clone(),
        worlds: worlds.clone(),
        connections,
        insights: insights.clone(),
        generator: generator.clone(),
        metrics,
        stages: host.stages.clone(),
        events: host.events.clone(),
        traffic,
        tasks: host.tasks.clone(),
        require_token: true,
        hold,
    };
    let views = host.plane.store.subscribe();
    host.tasks
        .spawn("insights", TaskExitPolicy::Shutdown, |cancel| insights.run(views, cancel));
    let (names, addresses) = host.tls.dns_and_ip_sans();
    let sans: Vec<String> = names.into_iter().chain(addresses.iter().map(ToString::to_string)).collect();
    let nodes = host.plane.store.clone();
    let hds = HealthDiscoveryServiceServer::new(hds).max_decoding_message_size(MAX_HDS_MESSAGE);
    let mut services = tonic::service::Routes::new(server::AdsGrpcService::new(ads))
        .add_service(hds)
        .add_service(loads)
        .add_service(RateLimitServiceServer::new(limiter));
    if let Some(holds) = holds {
        services = services.add_service(HoldServer::new(holds));
    }
    let clocks = Clocks::new(&worlds.borrow().zone.to_string(), host.events.clone());
    let router = services
        .into_axum_router()
        .merge(more)
        .merge(drain::router(drain))
        .merge(faults)
        .merge(names::router(callable))
        .merge(lookup::router(lookups))
        .merge(questions::router(questions))
        .merge(reports::router(counted))
        .merge(bootstrap::router(BootstrapHandler {
            registrar,
            worlds,
            generator,
            counts_calls,
            refusals,
            events: host.events.clone(),
            ca_pem: host.tls.ca_pem().into(),
            sans: sans.into(),
            port: address.port(),
            nodes: Arc::new(move || standby::hosts(&nodes)),
        }))
        .layer(axum::middleware::from_fn_with_state(clocks, clocks::compare));
    // Allow TLS 1.2, because Envoys with a stock bootstrap offer only that version.
    host.serve_https("dp-server", address, router, &["h2", "http/1.1"], TlsVersions::Tls12AndTls13)
        .await
}

/// Serves the service discovery for Prometheus.
async fn serve_monitoring(host: &ControlPlaneProcess, config: &Config, worlds: watch::Receiver<Arc<ZoneSnapshot>>) -> Result<()> {
    let usual = match config.dp_server.address {
        address if address.port() == 0 => address,
        address => (address.ip(), MONITORING).into(),
    };
    let address = match &config.monitoring {
        // In Kubernetes, Prometheus discovers Pods itself, so no server is needed.
        None if config.kubernetes.enabled => return Ok(()),
        None => usual,
        Some(listen) => listen.address,
    };
    match serve::bind(address).await {
        Ok(listener) => {
            let (router, serving) = (monitoring::router(worlds), host.tasks.clone());
            info!(server = "monitoring", address = %listener.local_addr().unwrap_or(address), "listening");
            host.tasks.spawn("monitoring", TaskExitPolicy::Shutdown, move |cancel| {
                serve::http(listener, router, ListenerLimits::default(), serving, cancel)
            });
        }
        // If the default monitoring port cannot be bound, log a warning instead of failing. The operator did not configure this port, and
        // proxies do not need it.
        Err(error) if config.monitoring.is_none() => {
            warn!(%address, %error, "cannot listen for Prometheus service discovery; set monitoring.address to another address");
        }
        Err(error) => return Err(error).with_context(|| format!("monitoring.address: cannot listen on {address}")),
    }
    Ok(())
}

/// Builds the client of the global control plane.
fn client(host: &ControlPlaneProcess, zone: &ZoneName, config: &Config) -> Result<(KdsClient, watch::Receiver<KdsClientStatus>)> {
    let ca_pem = match &config.global.ca_file {
        Some(file) => Some(read_pem(file).context("global.ca_file")?),
        None => None,
    };
    let metrics = SyncMetrics::default();
    metrics.register(&mut host.registry.lock());
    let (client, status) = KdsClient::new(
        ClientConfig {
            zone: zone.clone(),
            instance_id: host.instance_id.clone(),
            version: ServerInfo::DEFAULT_VERSION.to_owned(),
            addresses: config.global_nodes(),
            ca_pem,
            token: config
                .global
                .token_file
                .clone()
                .map_or(ZoneTokenSource::None, ZoneTokenSource::File),
            // Kuma's global control plane reads the store type from this field to learn how the zone names its resources. kumactl also
            // displays the field.
            display_config: json!({"store": {"type": "raft"}, "environment": "universal", "mode": "zone"}).to_string(),
            keepalive: KEEPALIVE,
            compress: false,
        },
        KdsClientDependencies {
            source: host.plane.source(),
            sink: Arc::new(host.plane.clone()),
            stages: host.stages.clone(),
            metrics,
        },
    )?;
    host.watch_global(zone, status.clone());
    Ok((client, status))
}
