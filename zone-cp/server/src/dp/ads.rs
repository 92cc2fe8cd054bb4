//! Delta ADS server: authenticates a proxy, registers its Dataplane, and runs a [`stream`] for it. Its inputs are Envoy's requests and new
//! `ZoneSnapshot`s. It sends xDS responses, and updates the DataplaneInsights, the metrics and the record of how far each change has
//! propagated. It has no timers.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use time::OffsetDateTime;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Status};
use tracing::{Instrument, info_span, warn};
use ursa_model::kind::dataplane_insight::{MODULE, has_ability};
use ursa_model::{Kind, ResourceKey, Timestamp, labels, relay};
use ursa_pki::token::{TokenDigest, TokenSummary};
use ursa_proto::discovery::DeltaDiscoveryRequest;
use ursa_runtime::{
    lease, serve,
    stages::PropagationLog,
    tasks::{TaskExitPolicy, TaskGroup},
};
use ursa_state::events::{self, EventReason, EventRecorder, EventSubject};
use ursa_zone_world::{
    phase::ProxyPhase,
    proxy::{NewProxyStream, ProxyId, SidecarProcessIdentity, SubmittedDataplaneSpec},
    world::ZoneSnapshot,
};
use ursa_zone_xds::{
    ProxyConfigGenerator,
    response::AdsResponse,
    server::{AdsRequestStream, DeltaAds},
};

pub use super::registrar::{DataplaneRegistrar, RegisteredDataplane, RegistrationError};
use super::{
    admission,
    auth::{self, ProxyAuthError},
    binding,
    insight::InsightRecorder,
    metadata,
    token_uses::without_scheme,
};
use crate::{connections::ProxyRegistry, hold::RecoveryConfigFreeze, metrics::XdsMetrics, traffic::TrafficCollector};

mod held;
mod on_demand;
mod stream;

use held::HeldStream;
use on_demand::OnDemand;
use stream::StreamTask;

/// Maximum number of queued responses to one client: one per xDS type, plus the responses from one step of the xDS state machine.
const OUTBOUND: usize = 16;

/// Maximum length of a node ID in a log line, in characters.
const MAX_NODE_SHOWN: usize = 200;

/// Timeout for a client's first request, which identifies it.
const FIRST_REQUEST: Duration = Duration::from_secs(30);

/// The delta ADS service. It authenticates each proxy, registers its Dataplane, and serves its configuration.
#[derive(Clone)]
pub struct AdsServer {
    pub registrar: DataplaneRegistrar,
    pub worlds: watch::Receiver<Arc<ZoneSnapshot>>,
    pub connections: ProxyRegistry,
    pub insights: InsightRecorder,
    pub generator: Arc<dyn ProxyConfigGenerator>,
    pub metrics: XdsMetrics,
    pub stages: PropagationLog,
    pub events: EventRecorder,
    pub traffic: TrafficCollector,
    pub tasks: TaskGroup,
    pub require_token: bool,
    pub hold: RecoveryConfigFreeze,
}

impl DeltaAds for AdsServer {
    type Response = Box<AdsResponse>;
    type Responses = ReceiverStream<Result<Box<AdsResponse>, Status>>;

    fn serve(&self, request: Request<AdsRequestStream>) -> Result<Self::Responses, Status> {
        let token = match request.metadata().get("authorization").map(|v| v.to_str()) {
            None => None,
            Some(Ok(text)) => Some(text.to_owned()),
            Some(Err(_)) => return Err(Status::unauthenticated("metadata `authorization` is not text")),
        };
        let address = request.extensions().get::<serve::ConnectionInfo>().map(|peer| peer.addr);
        let requests = request.into_inner();
        let (responses, outbound) = mpsc::channel(OUTBOUND);
        let server = self.clone();
        self.tasks.spawn("ads-stream", TaskExitPolicy::Ignore, move |cancel| async move {
            if let Err(status) = server.answer(requests, &responses, token, address, cancel).await {
                // Ignore a send error, which only means that the client has disconnected.
                let _ = responses.send(Err(status)).await;
            }
        });
        Ok(ReceiverStream::new(outbound))
    }
}

impl AdsServer {
    async fn answer(
        &self,
        mut requests: AdsRequestStream,
        responses: &mpsc::Sender<Result<Box<AdsResponse>, Status>>,
        token: Option<String>,
        address: Option<SocketAddr>,
        cancel: CancellationToken,
    ) -> Result<(), Status> {
        let first = tokio::select! {
            () = cancel.cancelled() => return Err(Status::unavailable("the zone control plane is stopping")),
            first = lease::within(FIRST_REQUEST, requests.message()) => {
                first.map_err(|_| Status::deadline_exceeded(format!("no request within {FIRST_REQUEST:?}")))??
            }
        };
        let Some(first) = first else { return Ok(()) };
        let tokens = &self.registrar.tokens;
        let (revocations, accepted) = (tokens.uses.revocations(), OffsetDateTime::now_utc());
        let admitted = tokio::select! {
            () = cancel.cancelled() => return Err(Status::unavailable("the zone control plane is stopping")),
            () = responses.closed() => return Ok(()),
            // Boxed, because this large future would otherwise take memory for as long as the stream lasts.
            admitted = Box::pin(self.admit(&first, token.as_deref(), address)) => admitted,
        };
        let Some(admitted) = admitted.transpose() else {
            return Err(Status::unavailable("the process that had replaced this one has gone"));
        };
        let admitted = admitted.and_then(|Admitted { proxy, meta, new }| {
            let registration = self.connections.register(proxy.clone(), new);
            Ok((proxy, meta, registration.map_err(|e| Status::already_exists(e.to_string()))?))
        });
        let (proxy, mut meta, registration) = admitted.inspect_err(|status| {
            self.metrics.denied(status.code());
            let node = first.node.as_ref().map_or("", |n| n.id.as_str());
            let node: String = node.chars().take(MAX_NODE_SHOWN).collect();
            self.refused(&node, address, status);
        })?;
        let is_ours = meta.instance.is_some();
        let span = info_span!("ads", %proxy);
        let subscription = format!("{:032x}", rand::random::<u128>());
        self.insights.connected(&proxy, &subscription, meta.version, &meta.all.take());
        // Only an unmodified kuma-dp, which sends no instance ID, reads hostnames and metrics settings from its Envoy. Ursa's sidecars
        // request them from the control plane.
        let told_at = meta.files.filter(|_| meta.instance.is_none());
        let on_demand = OnDemand::new(meta.is_on_demand, meta.calls_pods);
        self.metrics.connected(1);
        self.record_event(
            &proxy,
            EventReason::ProxyConnected,
            format!("its configuration stream began{}", from(address)),
        );
        if let Some(event) = meta.stored_config_start.and_then(|start| start.event(&proxy, Timestamp::now())) {
            self.events.record(event);
        }
        let token = token.as_deref().filter(|_| self.require_token);
        tokens.uses.opened(&proxy, registration.stream(), token);
        let ticket = (!first.initial_resource_versions.is_empty())
            .then(|| self.hold.enter(&proxy))
            .flatten();
        let held = ticket.map(|ticket| HeldStream {
            server: self,
            proxy: &proxy,
            responses,
            registration: &registration,
            ticket,
        });
        let first = match held {
            Some(held) => Box::pin(held.run(first, &mut requests, &cancel)).await,
            None => Ok(vec![first]),
        };
        // Create the task only now, so that the time of a hold does not count as the proxy's lag.
        let stream = StreamTask::new(self, &proxy, responses, &registration, told_at, on_demand).with_tables(meta.reads_tables);
        let result = match first {
            Ok(first) => tokio::select! {
                result = stream.run(first, &mut requests, &cancel).instrument(span) => result,
                denied = tokens.revoked(&proxy, token, accepted, revocations) => {
                    registration.mark_revoked();
                    Err(Status::unauthenticated(denied.to_string()))
                }
            },
            Err(status) => Err(status),
        };
        if let Err(status) = &result
            && status.code() == Code::ResourceExhausted
        {
            self.refused(&proxy.to_string(), address, status);
        }
        tokens.uses.closed(&proxy, registration.stream());
        self.metrics.connected(-1);
        drop(registration);
        self.insights.disconnected(&proxy, &subscription);
        let why = match &result {
            Ok(Left::Orderly(why)) => why,
            Ok(Left::Lost) => "its connection broke, or it was stopped without a drain",
            Err(status) => status.message(),
        };
        let ended = report(
            &proxy,
            EventReason::ProxyDisconnected,
            format!("its configuration stream ended: {why}"),
        );
        // Warn about an unexpected end of the stream only for Ursa's sidecar. Other sidecars never announce their shutdown, so every end
        // would look unexpected.
        let is_lost = matches!(result, Ok(Left::Lost)) && is_ours;
        self.events.record(if is_lost { ended.warning() } else { ended });
        result.map(|_| ())
    }

    /// Records an event about a proxy.
    fn record_event(&self, proxy: &ProxyId, reason: EventReason, message: String) {
        self.events.record(report(proxy, reason, message));
    }

    /// Logs a refusal and records an event, at most once a minute per node and reason. A refused
    /// Envoy retries every two seconds for ever.
    fn refused(&self, node: &str, address: Option<SocketAddr>, status: &Status) {
        let reason = status.message();
        let Some(before) = self.connections.refusals().pass(&format!("{node}\n{reason}")) else {
            return;
        };
        let subject = match ProxyId::parse(node) {
            Some(proxy) => EventSubject::named(Kind::Dataplane, &proxy.mesh, &proxy.name),
            None => EventSubject::named(Kind::Dataplane, "", node),
        };
        let message = format!("its configuration stream{} was refused: {reason}", from(address));
        self.events
            .record(events::NewEvent::new(EventReason::ProxyRefused, subject, message).times(before + 1));
        // Do not log a name conflict between two proxies here. The code that detects the conflict logs it.
        if status.code() != Code::AlreadyExists {
            warn!(node, address = address.map(tracing::field::display), code = ?status.code(), reason, repeated = before, "proxy refused");
        }
    }

    /// Authenticates the proxy and stores its Dataplane. An Envoy that a hot restart has replaced waits here while its successor is
    /// connected, and then gets `None`.
    async fn admit(
        &self,
        first: &DeltaDiscoveryRequest,
        token: Option<&str>,
        address: Option<SocketAddr>,
    ) -> Result<Option<Admitted>, Status> {
        let node = first
            .node
            .as_ref()
            .ok_or_else(|| Status::invalid_argument("the first request names no node"))?;
        let proxy =
            ProxyId::parse(&node.id).ok_or_else(|| Status::invalid_argument(format!("node id {:?} is not <mesh>.<name>", node.id)))?;
        let mut meta = metadata::parse(node).map_err(|e| Status::invalid_argument(e.to_string()))?;
        if meta.proxy_type.as_deref().is_some_and(|t| t != "dataplane") {
            return Err(Status::invalid_argument("only proxies of type dataplane are served"));
        }
        let key = ResourceKey::new(Kind::Dataplane, &proxy.mesh, &proxy.name).map_err(|e| Status::invalid_argument(e.to_string()))?;
        let mut registered = match &meta.dataplane {
            Some(text) => self.registrar.check(text).map_err(|e| Status::invalid_argument(e.to_string()))?,
            None => self
                .registrar
                .stored(&key)
                .ok_or_else(|| Status::not_found(format!("{key} does not exist")))?,
        };
        if registered.proxy != proxy {
            return Err(Status::invalid_argument(format!(
                "the node is {proxy}, its Dataplane is {}",
                registered.proxy
            )));
        }
        if !self.registrar.mesh_exists(&proxy.mesh) {
            return Err(Status::not_found(format!("mesh {} does not exist in this zone", proxy.mesh)));
        }
        let view = self.registrar.view();
        let stored = view.get(&key).map(Arc::as_ref);
        let mut new = NewProxyStream {
            peer: SidecarProcessIdentity {
                address,
                instance: meta.instance.clone(),
            },
            advertised: None,
            workload: registered.labels.get(labels::WORKLOAD).map(|w| w.as_str().into()),
            token: None,
            bound_labels: None,
            warm: !first.initial_resource_versions.is_empty(),
            given: meta.dataplane.take().map(|_| SubmittedDataplaneSpec::new(&registered.canonical)),
            system_ca: meta.system_ca.clone(),
            spire_socket: meta.spire_socket.clone(),
            files: meta.files.clone(),
            binds_outbounds: meta.binds_outbounds,
            capacity: meta.capacity,
            has_peer_defaults: meta.has_peer_defaults,
            has_socket_options: meta.has_socket_options,
            has_edge_socket_options: meta.has_edge_socket_options,
            delays_tcp_routes: meta.delays_tcp_routes,
            lacks_route_filters: meta.lacks_route_filters,
            has_module: has_ability(&meta.all, MODULE),
            takes_calls_over_tcp: has_ability(&meta.all, ursa_model::relay::CALLS_OVER_TCP),
            has_ipv6: meta.has_ipv6,
            refuses_calls: meta.refuses_calls,
            has_call_log: meta.has_call_log,
            counts_outside: meta.counts_outside,
            counts_outcomes: meta.counts_outcomes && self.traffic.is_enabled(),
        };
        if self.require_token {
            let refuse = |denied: ProxyAuthError| Status::unauthenticated(admission::explain(&denied, &registered));
            let claims = admission::authenticate(&view, &self.registrar, &registered, token, OffsetDateTime::now_utc()).map_err(refuse)?;
            if new.given.is_none() {
                binding::check_stored_role(&claims, &registered, self.registrar.in_pods).map_err(refuse)?;
            }
            // Without the id, a revocation would miss the proxy's certificates.
            let id = token.map(without_scheme).and_then(TokenSummary::of).map(|token| token.id);
            new.token = Some(TokenDigest::of(&id.ok_or(ProxyAuthError::NoToken).map_err(refuse)?));
            new.bound_labels = binding::bound_labels(&claims, &registered.labels, self.registrar.in_pods);
            new.workload = Some(claims.workload.as_str()).filter(|w| !w.is_empty()).map(Into::into);
            if meta.advertised.is_some() && !auth::may_advertise(&claims) {
                // Do not warn in Kubernetes, where the zone's address comes from the ingress' Service.
                if !self.registrar.in_pods {
                    warn!(%proxy, "its token does not let it publish an address of the zone: the token needs the tag kuma.io/listener-zoneingress: enabled");
                }
                meta.advertised = None;
            }
            if new.given.is_some() && !auth::may_carry_tunnels(&claims, self.registrar.in_pods) {
                registered.labels.remove(relay::TUNNELS);
            }
            if new.given.is_some() && !auth::may_be_egress(&claims) {
                registered.labels.remove(labels::LISTENER_ZONE_EGRESS);
            }
            registered.name_machine(claims.machine, new.given.is_some())?;
        }
        let incumbent = self.connections.now().get(&proxy).cloned();
        if let Some(successor) = incumbent.filter(|incumbent| incumbent.new.peer.succeeds(&new.peer)) {
            drop(view);
            successor.ended().await;
            return Ok(None);
        }
        self.connections
            .check(&proxy, &new.peer)
            .map_err(|e| Status::already_exists(e.to_string()))?;
        let before = stored.map(ProxyPhase::of);
        // An Envoy that reconnects during its start has clusters, but may have no listener yet.
        new.warm &= before != Some(ProxyPhase::Starting);
        if new.given.is_some() {
            let has_served = new.warm || new.peer.is_successor();
            let phase = match before {
                // If Envoy reconnects without having restarted, keep its Dataplane's phase (Starting, Serving or Draining).
                Some(before) if has_served => before,
                None if has_served => ProxyPhase::Serving,
                _ => ProxyPhase::Starting,
            };
            self.registrar.register(&registered, stored, phase).await?;
        } else if let (false, Some(ProxyPhase::Draining), Some(stored)) = (new.warm, before, stored) {
            self.registrar.serve(stored, None).await?;
        }
        new.advertised.clone_from(&meta.advertised);
        Ok(Some(Admitted { proxy, meta, new }))
    }
}

fn report(proxy: &ProxyId, reason: EventReason, message: String) -> events::NewEvent {
    events::NewEvent::new(reason, EventSubject::named(Kind::Dataplane, &proxy.mesh, &proxy.name), message)
}

/// How a proxy ended its stream.
enum Left {
    /// The proxy left in an orderly way, for this reason.
    Orderly(&'static str),
    /// The stream ended without a drain or an announced stop.
    Lost,
}

/// Formats a proxy's address for a message. It omits the port, which differs each time.
fn from(address: Option<SocketAddr>) -> String {
    address.map(|address| format!(" from {}", address.ip())).unwrap_or_default()
}

/// A proxy that was authenticated and may open a stream.
struct Admitted {
    proxy: ProxyId,
    meta: metadata::NodeMetadata,
    new: NewProxyStream,
}
