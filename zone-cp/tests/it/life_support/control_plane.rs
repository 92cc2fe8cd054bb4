//! Starts and stops the control plane of a [`RestartableZone`], in this process.

use std::{sync::Arc, time::Duration};

use axum::Router;
use tokio::{net::TcpListener, sync::watch};
use ursa_model::ZoneName;
use ursa_runtime::{PropagationLog, TaskExitPolicy, TaskGroup, serve, tls::TlsVersions};
use ursa_zone_cp::{
    connections::ProxyRegistry,
    dp::{
        ads::{AdsServer, DataplaneRegistrar},
        bootstrap::{self, BootstrapHandler},
        drain::{self, DrainHandler},
        hds::HdsServer,
        insight::InsightRecorder,
        load::LoadReportServer,
        names::{self, LongPollHandler},
        questions::{self, AdminQueryHandler, AdminRequestBroker},
        traffic::{self as reports, TrafficReportHandler},
    },
    ingresses::IngressReachability,
    inspection::ProxyInspector,
    metrics::XdsMetrics,
    quotas::RateLimiter,
    reconcile::ZoneReconciler,
    to_store::ChangesetProposer,
    traffic::TrafficCollector,
};
use ursa_zone_envoy::ProxyConfigEncoder;
use ursa_zone_world::world::ZoneSnapshot;
use ursa_zone_xds::{hds::HealthDiscoveryServiceServer, rate_limits::RateLimitServiceServer};

use super::{RestartableZone, ZONE, ending::RunningPlane};

/// A running control plane.
pub struct RunningControlPlane {
    pub tasks: TaskGroup,
    pub connections: ProxyRegistry,
    pub metrics: XdsMetrics,
    pub inspection: ProxyInspector,
    /// The router that handles `POST /traffic`.
    pub reports: Router,
}

impl RestartableZone {
    /// Starts the control plane, on what is in the store.
    pub async fn start_plane(&mut self) {
        let zone: ZoneName = ZONE.parse().unwrap();
        let tasks = TaskGroup::new();
        let propose: Arc<dyn ChangesetProposer> = Arc::new(self.store.clone());
        let (worlds, world_views) = watch::channel(Arc::new(ZoneSnapshot::empty(zone.clone())));
        let connections = ProxyRegistry::default();
        let reconciler = ZoneReconciler {
            zone: zone.clone(),
            views: self.store.subscribe(),
            connections: connections.clone(),
            reachability: IngressReachability::default(),
            store: propose.clone(),
            worlds,
            observed: self.observed.clone(),
            events: Default::default(),
            issuer_keys: None,
            sign: ursa_zone_cp::signing::signers(None, None),
            other_zones: None,
        };
        tasks.spawn("reconcile", TaskExitPolicy::Shutdown, |cancel| reconciler.run(cancel));
        let registrar = DataplaneRegistrar::new(zone.clone(), self.store.subscribe(), propose);
        let metrics = XdsMetrics::default();
        let drain = DrainHandler {
            registrar: registrar.clone(),
            connections: connections.clone(),
            zone_acks: None,
        };
        let hds = HdsServer {
            registrar: registrar.clone(),
            connections: connections.clone(),
            tasks: tasks.clone(),
        };
        let callable = LongPollHandler {
            registrar: registrar.clone(),
            connections: connections.clone(),
        };
        let questions = AdminQueryHandler {
            registrar: registrar.clone(),
            connections: connections.clone(),
            desk: AdminRequestBroker::default(),
        };
        let limiter = RateLimiter::new(registrar.clone(), self.quotas.clone());
        let taking = limiter.clone();
        tasks.spawn("quotas", TaskExitPolicy::Shutdown, |cancel| taking.run(cancel));
        let traffic = TrafficCollector::new(zone.clone(), &Default::default(), None);
        let inspection = ProxyInspector::new(
            world_views.clone(),
            self.store.subscribe(),
            connections.clone(),
            questions.desk.clone(),
            traffic.clone(),
            Arc::new(ProxyConfigEncoder::default()),
        );
        let reports = TrafficReportHandler {
            registrar: registrar.clone(),
            connections: connections.clone(),
            worlds: world_views.clone(),
            traffic: traffic.clone(),
        };
        let ads = AdsServer {
            hold: Default::default(),
            registrar: registrar.clone(),
            worlds: world_views.clone(),
            connections: connections.clone(),
            insights: InsightRecorder::new(zone.clone(), "test", self.observed.clone(), self.store.subscribe()),
            generator: Arc::new(ProxyConfigEncoder::default()),
            metrics: metrics.clone(),
            stages: PropagationLog::new(1024),
            events: Default::default(),
            traffic,
            tasks: tasks.clone(),
            require_token: true,
        };
        let app: Router = tonic::service::Routes::new(ursa_zone_xds::server::AdsGrpcService::new(ads))
            .add_service(HealthDiscoveryServiceServer::new(hds))
            .add_service(RateLimitServiceServer::new(limiter))
            .add_service(LoadReportServer::service(reports.clone(), tasks.clone()))
            .into_axum_router()
            .merge(reports::router(reports.clone()))
            .merge(drain::router(drain))
            .merge(names::router(callable))
            .merge(questions::router(questions))
            .merge(bootstrap::router(BootstrapHandler {
                worlds: world_views,
                counts_calls: true,
                generator: Arc::new(ProxyConfigEncoder::default()),
                registrar,
                refusals: connections.refusals().clone(),
                events: Default::default(),
                ca_pem: self.tls.ca_pem().into(),
                sans: Arc::from([self.host.clone()]),
                port: self.address.port(),
                nodes: Arc::new(Vec::new),
            }));
        let listener = TcpListener::bind(self.address).await.unwrap();
        let config = self.tls.server_config_for(&["h2", "http/1.1"], TlsVersions::Tls12AndTls13);
        let owner = tasks.clone();
        tasks.spawn("server", TaskExitPolicy::Ignore, move |cancel| {
            serve::https(listener, config, app, serve::ListenerLimits::default(), owner, cancel)
        });
        *self.end.plane.lock() = Some(RunningPlane(inspection.clone(), self.store.clone()));
        self.plane = Some(RunningControlPlane {
            tasks,
            connections,
            metrics,
            inspection,
            reports: reports::router(reports),
        });
    }

    /// Ends the control plane; the store stays.
    pub async fn stop_plane(&mut self) {
        let plane = self.plane.take().unwrap();
        self.end.plane.lock().take();
        plane.tasks.shutdown(Duration::from_secs(10)).await;
        assert_eq!(plane.tasks.panics(), 0);
    }

    pub fn connections(&self) -> &ProxyRegistry {
        &self.plane.as_ref().unwrap().connections
    }
}
