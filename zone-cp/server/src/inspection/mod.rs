//! Answers inspection requests about this zone's proxies, from the REST API or the global control
//! plane. A [`DiagnosticQuery`] is answered either by the proxy's Envoy or from the configuration that
//! this control plane builds. Secrets are removed from the answers.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use time::OffsetDateTime;
use tokio::sync::{Semaphore, watch};
use tracing::{error, info};
use ursa_model::{
    Resource,
    on_demand::{LoadedService, LoadedServices, ServiceLoadCause},
};
use ursa_questions::{
    question::{
        self, DiagnosticQuery, DiagnosticQueryError, DiagnosticQueryHandler, DiagnosticReply, DiagnosticReplyFuture, MAX_QUESTIONS,
    },
    upgrade::ZoneUpgrade,
};
use ursa_state::StoreView;
use ursa_traffic::TrafficQuery;
use ursa_zone_kubernetes::WorkloadRestarter;
use ursa_zone_world::{proxy::ProxyId, world::ZoneSnapshot};
use ursa_zone_xds::ProxyConfigGenerator;

use crate::{
    connections::{
        ProxyConnection, ProxyRegistry,
        admin_listener::{self, AdminListener, EnvoyAdminCa},
    },
    dp::questions::AdminRequestBroker,
    traffic::TrafficCollector,
};

mod authorities;
mod config;
pub(crate) mod in_effect;
mod plan;
mod redact;
mod tap;
mod upgrade;

pub use config::redact_keys;

/// Answers inspection requests about this zone's proxies. Clones share the concurrency limit.
#[derive(Clone)]
pub struct ProxyInspector {
    worlds: watch::Receiver<Arc<ZoneSnapshot>>,
    views: watch::Receiver<StoreView>,
    connections: ProxyRegistry,
    desk: AdminRequestBroker,
    traffic: TrafficCollector,
    generator: Arc<dyn ProxyConfigGenerator>,
    places: Arc<Semaphore>,
    /// Permits for questions that wait for proxies. Further ones are answered at once, so that they cannot fill the stream on which the
    /// global control plane sends all its questions.
    waiters: Arc<Semaphore>,
    /// The CA for the listeners that expose Envoy's admin interface. It is created at the first admin request to a proxy that runs an
    /// unmodified `kuma-dp`.
    authority: Arc<Mutex<Option<EnvoyAdminCa>>>,
    /// Set if the zone runs in Kubernetes.
    restarts: Option<WorkloadRestarter>,
}

impl ProxyInspector {
    pub fn new(
        worlds: watch::Receiver<Arc<ZoneSnapshot>>,
        views: watch::Receiver<StoreView>,
        connections: ProxyRegistry,
        desk: AdminRequestBroker,
        traffic: TrafficCollector,
        generator: Arc<dyn ProxyConfigGenerator>,
    ) -> Self {
        Self {
            worlds,
            views,
            connections,
            desk,
            traffic,
            generator,
            places: Arc::new(Semaphore::new(MAX_QUESTIONS)),
            waiters: Arc::new(Semaphore::new(MAX_QUESTIONS / 2)),
            authority: Arc::default(),
            restarts: None,
        }
    }

    /// Lets upgrades of proxies restart the workloads of a Kubernetes cluster.
    pub fn with_restarts(self, restarts: Option<WorkloadRestarter>) -> Self {
        Self { restarts, ..self }
    }

    async fn answer(&self, proxy: &ProxyId, question: DiagnosticQuery) -> Result<Bytes, DiagnosticQueryError> {
        if let DiagnosticQuery::Destinations(asked) = &question {
            return self.destinations(proxy)?.reply_to(asked);
        }
        let Some(request) = question.to_envoy() else {
            let (generator, world, proxy) = (self.generator.clone(), self.worlds.borrow().clone(), proxy.clone());
            let built = tokio::task::spawn_blocking(move || config::answer(generator.as_ref(), &world, &proxy, &question)).await;
            return built.unwrap_or_else(|failed| {
                error!(error = %failed, "the configuration of a proxy could not be shown");
                Err(DiagnosticQueryError::unanswered(
                    "the configuration could not be built: the log of the zone control plane says why",
                ))
            });
        };
        let connection = self.connection(proxy)?;
        if let DiagnosticQuery::SetLogLevel { logger, level } = &question {
            let logger = logger.as_ref().map_or_else(|| "all".to_owned(), ToString::to_string);
            info!(%proxy, logger, %level, "the level of the proxy's log is changed");
        }
        let said = match &connection.new.peer.instance {
            Some(_) => self.desk.ask(proxy, request).await?,
            None => self.admin_listener(proxy, &connection)?.ask(&request).await?,
        };
        match question {
            DiagnosticQuery::ConfigDump { .. } => redact::tokens(said),
            _ => Ok(said),
        }
    }

    fn connection(&self, proxy: &ProxyId) -> Result<ProxyConnection, DiagnosticQueryError> {
        self.connections.now().get(proxy).cloned().ok_or_else(|| {
            DiagnosticQueryError::unanswered(format_args!(
                "proxy {proxy} is offline: its Envoy is not connected to the control plane of its zone"
            ))
        })
    }

    /// The answer to [`DiagnosticQuery::Destinations`].
    fn destinations(&self, proxy: &ProxyId) -> Result<LoadedServices, DiagnosticQueryError> {
        let served = self.connection(proxy)?.served();
        let served = served.ok_or_else(|| DiagnosticQueryError::unanswered(format_args!("proxy {proxy} has no configuration yet")))?;
        let services = served.chosen.iter().flat_map(|chosen| &chosen.services);
        let all = services.map(|(kri, service)| LoadedService {
            kri: kri.to_string(),
            cause: service.cause,
        });
        // The API has a list of its own for this cause.
        let (widely_permitted, items) = all.partition(|service| service.cause == ServiceLoadCause::WidelyPermitted);
        Ok(LoadedServices {
            on_demand: served.chosen.is_some(),
            items,
            widely_permitted,
        })
    }

    /// The answer to a question about all proxies, as JSON.
    async fn answer_for_zone(&self, world: Arc<ZoneSnapshot>, question: DiagnosticQuery) -> Result<Bytes, DiagnosticQueryError> {
        let view = self.views.borrow().clone();
        match question {
            DiagnosticQuery::Authorities(asked) => authorities::answer(&world, &view, &self.connections, &asked.mesh)
                .await
                .reply_to(&asked),
            DiagnosticQuery::InEffect(asked) => {
                let place = self.waiters.try_acquire();
                let wait = Duration::from_millis(if place.is_ok() { asked.wait_ms } else { 0 });
                let proxies = in_effect::answer(&world, &view, &self.connections, asked.change, wait).await;
                proxies.reply_to(&asked)
            }
            DiagnosticQuery::Upgrade(asked) => {
                let (zone, units) = (world.zone.to_string(), &asked.units);
                let wanted = (!units.is_empty()).then(|| units.get(&zone).map(Vec::as_slice).unwrap_or_default());
                let units = Box::pin(upgrade::answer(self, &asked.mesh, asked.order, wanted))
                    .await
                    .map_err(DiagnosticQueryError::Unanswered)?;
                ZoneUpgrade { zone, units }.reply_to(&asked)
            }
            DiagnosticQuery::Tap(_) if !self.traffic.is_enabled() => {
                Err(DiagnosticQueryError::unanswered("its setting traffic.enabled is false"))
            }
            DiagnosticQuery::Tap(request) => {
                let mesh = world
                    .mesh(&request.mesh)
                    .ok_or_else(|| DiagnosticQueryError::unanswered("it does not have the mesh"))?;
                let place = self.waiters.try_acquire();
                let patience = Duration::from_millis(if place.is_ok() { 1500 } else { 250 });
                let calls = Box::pin(tap::answer(self, mesh, (*request).clone(), patience)).await;
                calls.reply_to(&request)
            }
            DiagnosticQuery::Plan(mut asked) => {
                let (place, generator) = (
                    self.places.clone().try_acquire_owned().map_err(|_| DiagnosticQueryError::Busy)?,
                    self.generator.clone(),
                );
                let plan = tokio::task::spawn_blocking(move || {
                    let _place = place;
                    plan::answer(generator.as_ref(), &world, &view, std::mem::take(&mut asked.changes))?.reply_to(&asked)
                });
                plan.await.map_err(DiagnosticQueryError::unanswered)?
            }
            _ => Err(DiagnosticQueryError::unanswered("the question is about one proxy")),
        }
    }

    /// Returns the admin listener of a proxy that does not forward admin requests itself.
    fn admin_listener(&self, proxy: &ProxyId, connection: &ProxyConnection) -> Result<Arc<AdminListener>, DiagnosticQueryError> {
        let world = self.worlds.borrow().clone();
        let mesh = world.mesh(&proxy.mesh);
        let socket = mesh.and_then(|mesh| {
            let networking = &mesh.dataplanes.get(&proxy.name)?.spec.networking;
            let port = networking.admin.as_ref().map_or(admin_listener::PORT, |admin| admin.port);
            mesh.socket(&networking.address, port)
        });
        let Some(socket) = socket else {
            return Err(DiagnosticQueryError::unanswered(format_args!(
                "the address of proxy {proxy} is not known yet"
            )));
        };
        let at = SocketAddr::new(socket.ip, socket.port);
        let made = connection.admin_listener(at, || {
            let mut authority = self.authority.lock();
            let now = OffsetDateTime::now_utc();
            let authority = match &mut *authority {
                Some(authority) => authority,
                none => none.insert(EnvoyAdminCa::new(now)?),
            };
            AdminListener::new(authority, at, now)
        });
        made.map_err(|why| {
            error!(%proxy, why, "cannot issue a certificate for an Envoy's admin listener");
            DiagnosticQueryError::unanswered("the proxy's Envoy cannot be reached: the log of the zone control plane says why")
        })
    }
}

impl DiagnosticQueryHandler for ProxyInspector {
    fn ask(&self, dataplane: &Resource, question: DiagnosticQuery) -> DiagnosticReplyFuture {
        let this = self.clone();
        let proxy = ProxyId::new(dataplane.mesh(), dataplane.name());
        Box::pin(async move {
            let _place = this.places.clone().try_acquire_owned().map_err(|_| DiagnosticQueryError::Busy)?;
            this.answer(&proxy, question).await
        })
    }

    fn survey(&self, question: DiagnosticQuery) -> question::ZoneRepliesFuture {
        let (this, world) = (self.clone(), self.worlds.borrow().clone());
        Box::pin(async move { vec![(world.zone.to_string(), this.answer_for_zone(world, question).await)] })
    }

    fn traffic(&self, query: TrafficQuery) -> question::ZoneTrafficFuture {
        // Clone the snapshot first. Holding the channel's borrow in the expression below would block the publishing of the next snapshot.
        let world = self.worlds.borrow().clone();
        let (traffic, connected) = (self.traffic.clone(), self.connections.now());
        Box::pin(async move { vec![traffic.answer(&world, &connected, &query).await] })
    }
}
