//! Delta ADS server: authenticates a proxy, registers its Dataplane, and runs one [`Machine`] per stream.
//! In: Envoy's requests, new worlds. Out: responses; reports to insights, metrics and the stage ring. No timers.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use time::OffsetDateTime;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Status};
use tracing::{Instrument, info, info_span, warn};
use ursa_model::{Kind, ResourceKey, Timestamp, kri::Kri, labels};
use ursa_proto::discovery::{ControlPlane, DeltaDiscoveryRequest};
use ursa_runtime::{
    lease, serve,
    stages::Stages,
    tasks::{OnExit, Tasks},
};
use ursa_state::events::{self, Reason, Recorder, Subject};
use ursa_traffic::cause::Revision;
use ursa_zone_world::{
    phase::Phase,
    proxy::{Files, GivenSpec, NewStream, ProxyId, ProxyProcess},
    world::{MeshWorld, World},
};
use ursa_zone_xds::{
    Generator,
    machine::{Action, Event, Machine, Report},
    names,
    response::{Response, Sent},
    server::{DeltaAds, Requests},
    snapshot::{ProxySnapshot, XdsType},
};

pub use super::registrar::{Registered, Registrar, Unregistered};
use super::{
    admission,
    auth::{self, Denied},
    insight::{Count, Insights},
    metadata,
    progress::{Progress, in_words},
};
use crate::{
    connections::{Connections, Registration},
    metrics::XdsMetrics,
    traffic::{self, Traffic},
};

/// Responses under way to one client: one per type, plus what one step adds.
const OUTBOUND: usize = 16;

/// As much of a node id as is worth a log line, in characters.
const MAX_NODE_SHOWN: usize = 200;

/// Missing parts of a configuration that are told.
const MAX_LEFT_OUT_SHOWN: usize = 10;

/// How long a client may take to say who it is: until then nothing is known of it.
const FIRST_REQUEST: Duration = Duration::from_secs(30);

/// See the module's text.
#[derive(Clone)]
pub struct AdsServer {
    pub registrar: Registrar,
    pub worlds: watch::Receiver<Arc<World>>,
    pub connections: Connections,
    pub insights: Insights,
    pub generator: Arc<dyn Generator>,
    pub metrics: XdsMetrics,
    pub stages: Stages,
    pub events: Recorder,
    pub traffic: Traffic,
    pub tasks: Tasks,
    pub require_token: bool,
}

impl DeltaAds for AdsServer {
    type Response = Box<Response>;
    type Responses = ReceiverStream<Result<Box<Response>, Status>>;

    fn serve(&self, request: Request<Requests>) -> Result<Self::Responses, Status> {
        let token = match request.metadata().get("authorization").map(|v| v.to_str()) {
            None => None,
            Some(Ok(text)) => Some(text.to_owned()),
            Some(Err(_)) => return Err(Status::unauthenticated("metadata `authorization` is no text")),
        };
        let address = request.extensions().get::<serve::ConnectionInfo>().map(|peer| peer.addr);
        let requests = request.into_inner();
        let (responses, outbound) = mpsc::channel(OUTBOUND);
        let server = self.clone();
        self.tasks.spawn("ads-stream", OnExit::Ignore, move |cancel| async move {
            if let Err(status) = server.answer(requests, &responses, token, address, cancel).await {
                // The client may be gone already: then nobody waits for the reason.
                let _ = responses.send(Err(status)).await;
            }
        });
        Ok(ReceiverStream::new(outbound))
    }
}

impl AdsServer {
    async fn answer(
        &self,
        mut requests: Requests,
        responses: &mpsc::Sender<Result<Box<Response>, Status>>,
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
        let admitted = tokio::select! {
            () = cancel.cancelled() => return Err(Status::unavailable("the zone control plane is stopping")),
            // In a box: otherwise its large future would take memory for as long as the stream lasts.
            admitted = Box::pin(self.admit(&first, token.as_deref(), address)) => admitted,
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
        let stream = StreamTask {
            server: self,
            proxy: &proxy,
            responses,
            registration: &registration,
            // Ours ask this control plane.
            told_at: meta.files.filter(|_| meta.instance.is_none()),
            machine: Machine::new(),
            built: None,
            certificate: String::new(),
            trusts: Vec::new(),
            left_out: Vec::new(),
            progress: Progress::default(),
        };
        self.metrics.connected(1);
        self.tell(
            &proxy,
            Reason::ProxyConnected,
            format!("its configuration stream began{}", from(address)),
        );
        let result = stream.run(first, &mut requests, &cancel).instrument(span).await;
        self.metrics.connected(-1);
        drop(registration);
        self.insights.disconnected(&proxy, &subscription);
        let why = match &result {
            Ok(Left::Orderly(why)) => why,
            Ok(Left::Lost) => "its connection broke, or it was stopped without a drain",
            Err(status) => status.message(),
        };
        let ended = report(&proxy, Reason::ProxyDisconnected, format!("its configuration stream ended: {why}"));
        // Only our own sidecar says that it will stop.
        let is_lost = matches!(result, Ok(Left::Lost)) && is_ours;
        self.events.record(if is_lost { ended.warning() } else { ended });
        result.map(|_| ())
    }

    /// Reports what happened to a proxy.
    fn tell(&self, proxy: &ProxyId, reason: Reason, message: String) {
        self.events.record(report(proxy, reason, message));
    }

    /// Logs and reports a refusal, the same one once a minute: an Envoy tries again every other second, for ever.
    fn refused(&self, node: &str, address: Option<SocketAddr>, status: &Status) {
        let reason = status.message();
        let Some(before) = self.connections.refusals().pass(&format!("{node}\n{reason}")) else {
            return;
        };
        let subject = match ProxyId::parse(node) {
            Some(proxy) => Subject::named(Kind::Dataplane, &proxy.mesh, &proxy.name),
            None => Subject::named(Kind::Dataplane, "", node),
        };
        let message = format!("its configuration stream{} was refused: {reason}", from(address));
        self.events
            .record(events::Report::new(Reason::ProxyRefused, subject, message).times(before + 1));
        // The fight of two proxies is logged where it is seen.
        if status.code() != Code::AlreadyExists {
            warn!(node, address = address.map(tracing::field::display), code = ?status.code(), reason, repeated = before, "proxy refused");
        }
    }

    /// Authenticates the proxy and stores its Dataplane.
    async fn admit(&self, first: &DeltaDiscoveryRequest, token: Option<&str>, address: Option<SocketAddr>) -> Result<Admitted, Status> {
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
        let mut new = NewStream {
            peer: ProxyProcess {
                address,
                instance: meta.instance.clone(),
            },
            advertised: None,
            workload: registered.labels.get(labels::WORKLOAD).map(|w| w.as_str().into()),
            warm: !first.initial_resource_versions.is_empty(),
            given: meta.dataplane.take().map(|_| GivenSpec::new(&registered.canonical)),
            system_ca: meta.system_ca.clone(),
            files: meta.files.clone(),
            binds_outbounds: meta.binds_outbounds,
        };
        if self.require_token {
            let refuse = |denied: Denied| Status::unauthenticated(admission::explain(&denied, &registered));
            let claims =
                admission::authenticate(&view, &self.registrar.tokens, &registered, token, OffsetDateTime::now_utc()).map_err(refuse)?;
            new.workload = Some(claims.workload.as_str()).filter(|w| !w.is_empty()).map(Into::into);
            if meta.advertised.is_some() && !auth::may_advertise(&claims) {
                // In a cluster the address is that of the Service in front of it.
                if !self.registrar.in_pods {
                    warn!(%proxy, "its token does not let it publish an address of the zone: the token needs the tag kuma.io/listener-zoneingress: enabled");
                }
                meta.advertised = None;
            }
            if new.given.is_some() && !auth::may_be_egress(&claims) {
                registered.labels.remove(labels::LISTENER_ZONE_EGRESS);
            }
        }
        self.connections
            .check(&proxy, &new.peer)
            .map_err(|e| Status::already_exists(e.to_string()))?;
        let before = stored.map(Phase::of);
        if new.given.is_some() {
            let phase = match before {
                // An Envoy that runs is as far as it was, whatever happened to its stream.
                Some(before) if new.warm => before,
                None if new.warm => Phase::Serving,
                _ => Phase::Starting,
            };
            self.registrar.register(&registered, stored, phase).await?;
        } else if let (false, Some(Phase::Draining), Some(stored)) = (new.warm, before, stored) {
            self.registrar.serve(stored, None).await?;
        }
        new.advertised.clone_from(&meta.advertised);
        Ok(Admitted { proxy, meta, new })
    }
}

fn report(proxy: &ProxyId, reason: Reason, message: String) -> events::Report {
    events::Report::new(reason, Subject::named(Kind::Dataplane, &proxy.mesh, &proxy.name), message)
}

/// How a proxy ended its stream.
enum Left {
    /// In order; with the reason in words.
    Orderly(&'static str),
    /// The proxy had not said that it would stop.
    Lost,
}

/// Where a proxy came from, to go on a sentence with. Without the port, which is another one each time.
fn from(address: Option<SocketAddr>) -> String {
    address.map(|address| format!(" from {}", address.ip())).unwrap_or_default()
}

/// A proxy that may have a stream.
struct Admitted {
    proxy: ProxyId,
    meta: metadata::NodeMetadata,
    new: NewStream,
}

/// One stream while it runs.
struct StreamTask<'a> {
    server: &'a AdsServer,
    proxy: &'a ProxyId,
    responses: &'a mpsc::Sender<Result<Box<Response>, Status>>,
    registration: &'a Registration,
    /// Where a stock `kuma-dp` asks its Envoy for hostnames, and for what is said of metrics, and where that has its admin interface.
    told_at: Option<Arc<Files>>,
    machine: Machine,
    built: Option<Built>,
    /// Serial of the certificate shown last.
    certificate: String,
    /// KRIs of the MeshTrusts shown last.
    trusts: Vec<String>,
    /// What was missing in the configuration when that was told last.
    left_out: Vec<String>,
    progress: Progress,
}

/// What was built last.
struct Built {
    snapshot: Arc<ProxySnapshot>,
    /// Names of the listeners of the proxy's inbounds.
    inbounds: Vec<String>,
    /// The revision that it was built because of. `None`: it is the first one.
    change: Option<Revision>,
}

/// Names of the listeners of a proxy's inbounds.
fn inbounds(mesh: &MeshWorld, proxy: &ProxyId) -> Vec<String> {
    let dataplane = mesh.dataplanes.get(&proxy.name);
    let inbounds = dataplane.into_iter().flat_map(|d| &d.spec.networking.inbound);
    inbounds.map(|i| names::inbound(&i.section())).collect()
}

impl StreamTask<'_> {
    async fn run(mut self, first: DeltaDiscoveryRequest, requests: &mut Requests, cancel: &CancellationToken) -> Result<Left, Status> {
        info!("proxy connected");
        self.handle(Event::Request(first)).await?;
        loop {
            tokio::select! {
                biased;
                () = cancel.cancelled() => return Err(Status::unavailable("the zone control plane is stopping")),
                () = self.registration.replaced() => return Err(Status::already_exists("a newer stream of this proxy took over")),
                () = self.registration.news() => self.news().await?,
                () = self.progress.retry_is_due() => {
                    self.progress.retried();
                    self.handle(Event::Retry).await?;
                }
                request = requests.message() => match request {
                    Ok(Some(request)) => self.handle(Event::Request(request)).await?,
                    Ok(None) => {
                        info!("proxy left");
                        return Ok(Left::Orderly("the proxy left"));
                    }
                    // An Envoy that ends closes the connection, not the stream. Whether it meant to, its drain tells.
                    Err(_) if self.drained() => {
                        info!("proxy left");
                        return Ok(Left::Orderly("the proxy left, as it had said"));
                    }
                    Err(status) => {
                        info!(code = ?status.code(), reason = status.message(), "proxy's stream broke");
                        return Ok(Left::Lost);
                    }
                },
            }
        }
    }

    /// Brings the proxy up to the newest world, if something of it concerns the proxy.
    async fn news(&mut self) -> Result<(), Status> {
        // In this order: whatever changed up to that revision has left its mark by now.
        let (revision, global) = self.server.connections.published();
        if !self.registration.take_stale()
            && let Some(built) = &mut self.built
        {
            self.progress.revision = revision;
            if built.snapshot.global == global {
                self.look();
                return Ok(());
            }
            // Another revision of the global only has to be told.
            built.snapshot = Arc::new(ProxySnapshot {
                zone_revision: revision,
                global,
                ..built.snapshot.as_ref().clone()
            });
            let snapshot = built.snapshot.clone();
            return self.handle(Event::Snapshot(snapshot)).await;
        }
        let world = self.server.worlds.borrow().clone();
        if !world.has_seen(self.proxy, self.registration.stream()) {
            return Ok(());
        }
        // Without its mesh a proxy keeps what it has.
        let Some(mesh) = world.mesh(&self.proxy.mesh) else { return Ok(()) };
        let svid = world.svids.get(self.proxy);
        let before = self.built.as_ref().map(|built| &*built.snapshot);
        let Some((mut snapshot, reads)) = self.server.generator.generate(&world, self.proxy, before) else {
            // Deleted under a connected proxy, whose next stream brings it again if it may.
            return Err(Status::unavailable("the Dataplane of this proxy is gone, connect again"));
        };
        if let Some(files) = &self.told_at {
            self.server.generator.tell_program(&mut snapshot, &files.workdir);
            if let Some(Err(why)) = self.registration.door().map(|door| door.add_to(&mut snapshot, &files.workdir)) {
                warn!(why, "the proxy's Envoy cannot be asked");
            }
        }
        self.registration.built(reads, world.number);
        self.progress.revision = world.zone_revision;
        self.server.metrics.built();
        let trusts = || mesh.trusts.iter().filter_map(|t| Kri::of(&t.resource)).map(|k| k.to_string());
        match svid {
            Some(svid) if svid.serial != self.certificate => {
                self.certificate.clone_from(&svid.serial);
                self.trusts = trusts().collect();
                self.server.insights.certificate(self.proxy, svid, self.trusts.clone());
                let end = u64::try_from(svid.not_after).unwrap_or(0).saturating_mul(1_000);
                let message = format!("it has a certificate for {} until {}", svid.spiffe_id, Timestamp(end).rfc3339());
                self.server.tell(self.proxy, Reason::CertificateIssued, message);
            }
            Some(_) if !trusts().eq(self.trusts.iter().cloned()) => {
                self.trusts = trusts().collect();
                self.server.insights.trusts(self.proxy, self.trusts.clone());
            }
            _ => {}
        }
        self.stage("built", snapshot.global);
        self.tell_left_out(&snapshot.warnings);
        let snapshot = Arc::new(snapshot);
        self.registration.renames(snapshot.names.as_deref());
        let change = self
            .built
            .as_ref()
            .map(|old| traffic::revision(&mesh.zone, &old.snapshot, &snapshot));
        self.built = Some(Built {
            snapshot: snapshot.clone(),
            inbounds: inbounds(mesh, self.proxy),
            change,
        });
        self.handle(Event::Snapshot(snapshot)).await
    }

    /// Logs and reports what is missing in the configuration, whenever that is something else than before.
    fn tell_left_out(&mut self, warnings: &[String]) {
        if self.left_out == warnings {
            return;
        }
        self.left_out = warnings.to_vec();
        if warnings.is_empty() {
            info!("the configuration of the proxy is complete now");
            return;
        }
        let shown: Vec<&str> = warnings.iter().take(MAX_LEFT_OUT_SHOWN).map(String::as_str).collect();
        let mut text = shown.join("; ");
        if warnings.len() > shown.len() {
            text += &format!("; and {} more", warnings.len() - shown.len());
        }
        // No WARN: proxies often start before the services that they call.
        info!(warnings = text, "the configuration of the proxy is incomplete");
        self.server.tell(
            self.proxy,
            Reason::ConfigIncomplete,
            format!("its configuration is incomplete: {text}"),
        );
    }

    /// Tells how far its Envoy is.
    fn look(&mut self) {
        let Some(built) = &self.built else { return };
        if !self.progress.unanswered.is_empty() {
            return;
        }
        // Nothing unanswered is not enough: it may have refused something, or not have asked for all of it yet.
        if self.machine.runs_all() {
            self.registration.answered(self.progress.revision, None);
        } else if self.machine.refuses() {
            self.registration.answered(self.progress.revision, Some(self.progress.refusal()));
        }
        // What it refuses concerns single listeners: a call to one that is missing ends at once.
        if self.machine.runs_all() || self.machine.refuses() {
            self.registration.has_names(built.snapshot.names.as_ref());
            self.registration.has_metrics(&built.snapshot.metrics);
        }
        if !self.progress.serving && self.progress.listens(&built.snapshot, &built.inbounds) {
            self.progress.serving = true;
            self.registration.serving();
        }
    }

    /// It was told to end.
    fn drained(&self) -> bool {
        let world = self.server.worlds.borrow();
        let dataplane = world.mesh(&self.proxy.mesh).and_then(|m| m.dataplanes.get(&self.proxy.name));
        dataplane.is_some_and(|d| Phase::of(&d.resource) == Phase::Draining)
    }

    /// Notes what a change does to this proxy's calls, for whoever looks for the reason of trouble.
    fn touched(&self, kind: XdsType, sent: &Sent) {
        let Some(Built {
            snapshot,
            change: Some(change),
            ..
        }) = &self.built
        else {
            return;
        };
        // A copy: who waits here must not hold up the next world.
        let world = self.server.worlds.borrow().clone();
        let dataplane = world.mesh(&self.proxy.mesh).and_then(|mesh| mesh.dataplanes.get(&self.proxy.name));
        if let Some(dataplane) = dataplane {
            let sent = sent.iter().map(|(name, _)| name.as_ref());
            self.server
                .traffic
                .touched(self.proxy, &dataplane.resource, change, (snapshot, kind), sent);
        }
    }

    fn stage(&self, stage: &'static str, global: Option<ursa_state::GlobalRevision>) {
        if let Some(global) = global {
            self.server
                .stages
                .record(stage, &global.history.to_string(), global.revision, &self.proxy.to_string());
        }
    }

    async fn handle(&mut self, event: Event) -> Result<(), Status> {
        let global = match &event {
            Event::Snapshot(snapshot) => {
                self.registration.serves(snapshot.clone());
                snapshot.global
            }
            Event::Retry => None,
            Event::Request(request) => {
                if let Some(kind) = XdsType::by_type_url(&request.type_url) {
                    self.progress.asked_for_secrets |= kind == XdsType::Secret;
                    if !request.initial_resource_versions.is_empty() {
                        self.progress.accepted.insert(kind);
                    }
                }
                None
            }
        };
        let (metrics, insights) = (&self.server.metrics, &self.server.insights);
        for action in self.machine.handle(event) {
            match action {
                Action::Send {
                    kind,
                    mut response,
                    unchanged,
                } => {
                    if self.progress.accepted.is_empty() {
                        // Envoy keeps it as a statistic: which control plane serves it.
                        response.head.control_plane = Some(ControlPlane {
                            identifier: insights.instance().to_owned(),
                        });
                    }
                    self.progress.unanswered.insert(kind);
                    metrics.sent(kind, unchanged);
                    insights.count(self.proxy, kind, Count::Sent);
                    self.stage("pushed", global);
                    let sent = response.sent.clone();
                    if self.responses.send(Ok(response)).await.is_err() {
                        // Envoy is gone; the request side notices as well.
                        return Ok(());
                    }
                    self.touched(kind, &sent);
                }
                Action::Report(Report::Acked(kind)) => {
                    self.progress.unanswered.remove(&kind);
                    self.progress.accepted.insert(kind);
                    metrics.acked(kind);
                    insights.count(self.proxy, kind, Count::Acked);
                }
                Action::Report(Report::Nacked { kind, names, message }) => {
                    self.progress.unanswered.remove(&kind);
                    self.progress.refusals.insert(kind, message.clone());
                    metrics.nacked(kind);
                    insights.count(self.proxy, kind, Count::Nacked);
                    let has_other = |name: &String| {
                        let snapshot = self.built.as_ref().map(|built| &built.snapshot);
                        snapshot.is_some_and(|snapshot| snapshot.fallbacks.contains_key(&(kind, name.clone())))
                    };
                    let mut refusal = in_words(kind, &names, &message);
                    if names.len() == 1 && names.iter().all(has_other) {
                        refusal += "; it is sent this without what a MeshProxyPatch or MeshAccessLog added";
                    }
                    self.server.tell(self.proxy, Reason::ConfigRefused, refusal);
                    warn!(type_url = kind.type_url(), ?names, %message, "proxy refused configuration; it keeps what it had; of several resources the good ones are sent again, and what is refused alone only once it changes, or, for want of a socket, after a while");
                }
                Action::Report(Report::Settled { global, refused, .. }) => {
                    if !refused {
                        self.stage("acked", global);
                    }
                }
                Action::Close(status) => return Err(status),
            }
        }
        self.progress.plan_retry(&self.machine);
        self.look();
        Ok(())
    }
}
