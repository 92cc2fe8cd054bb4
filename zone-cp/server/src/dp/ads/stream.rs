//! Serves the stream of an authenticated proxy. It rebuilds the configuration when a new `ZoneSnapshot` affects the proxy, and drives the
//! xDS [`AdsStateMachine`].

use std::sync::Arc;

use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tracing::{info, warn};
use ursa_model::{Timestamp, kri::Kri};
use ursa_proto::discovery::{ControlPlane, DeltaDiscoveryRequest};
use ursa_runtime::lease;
use ursa_state::events::EventReason;
use ursa_traffic::cause::ChangeId;
use ursa_zone_world::{
    phase::ProxyPhase,
    proxy::{IssuedSvid, ProxyId, SidecarFiles},
    world::{MeshSnapshot, ZoneSnapshot},
};
use ursa_zone_xds::{
    machine::{AdsAction, AdsEvent, AdsReport, AdsStateMachine},
    names,
    response::{AdsResponse, SentXdsVersions},
    server::AdsRequestStream,
    snapshot::{ProxySnapshot, XdsType},
};

use self::{called_ports::CalledPorts, lag::LagTracker};
use super::{AdsServer, Left, OnDemand};
use crate::{
    connections::{Stale, StreamRegistration},
    dp::{
        insight::XdsStreamEvent,
        progress::{Progress, in_words},
    },
    traffic,
};

mod acceptance;
mod called_ports;
mod first_calls;
mod lag;

/// Maximum number of configuration warnings in one report.
const MAX_LEFT_OUT_SHOWN: usize = 10;

/// The task that serves one stream.
pub(super) struct StreamTask<'a> {
    server: &'a AdsServer,
    proxy: &'a ProxyId,
    responses: &'a mpsc::Sender<Result<Box<AdsResponse>, Status>>,
    registration: &'a StreamRegistration,
    /// The working directory and files of an unmodified `kuma-dp`. The directory contains Envoy's admin socket, and the socket through
    /// which `kuma-dp` polls Envoy for hostnames and metrics settings.
    told_at: Option<Arc<SidecarFiles>>,
    /// The services that Envoy has requested on demand. `None` if on-demand mode is off: the proxy then gets every service that it may
    /// call.
    on_demand: Option<OnDemand>,
    /// Set for an ingress that may keep uncalled ports in tables.
    called_ports: Option<Box<CalledPorts>>,
    machine: AdsStateMachine,
    built: Option<Built>,
    /// Names of the listeners of the proxy's inbounds.
    inbounds: Vec<String>,
    /// The certificate that was last written to the insight.
    certificate: Option<Arc<IssuedSvid>>,
    /// KRIs of the MeshTrusts that were last written to the insight.
    trusts: Vec<String>,
    /// The configuration warnings that were last reported.
    left_out: Vec<String>,
    progress: Progress,
    lag: LagTracker,
    /// Set while the proxy may not become ready: when that is checked again.
    held: Option<lease::Deadline>,
}

/// The most recently built configuration.
struct Built {
    snapshot: Arc<ProxySnapshot>,
    /// The revision that caused the build. `None` for the first build.
    change: Option<ChangeId>,
}

/// Names of the listeners of a proxy's inbounds.
fn inbounds(mesh: &MeshSnapshot, proxy: &ProxyId) -> Vec<String> {
    let dataplane = mesh.dataplanes.get(&proxy.name);
    let inbounds = dataplane.into_iter().flat_map(|d| &d.spec.networking.inbound);
    inbounds.map(|i| names::inbound(&i.section())).collect()
}

impl<'a> StreamTask<'a> {
    pub(super) fn new(
        server: &'a AdsServer,
        proxy: &'a ProxyId,
        responses: &'a mpsc::Sender<Result<Box<AdsResponse>, Status>>,
        registration: &'a StreamRegistration,
        told_at: Option<Arc<SidecarFiles>>,
        on_demand: Option<OnDemand>,
    ) -> Self {
        Self {
            server,
            proxy,
            responses,
            registration,
            told_at,
            on_demand,
            called_ports: None,
            machine: AdsStateMachine::new(),
            built: None,
            inbounds: Vec::new(),
            certificate: None,
            trusts: Vec::new(),
            left_out: Vec::new(),
            progress: Progress::default(),
            lag: LagTracker::default(),
            held: None,
        }
    }

    pub(super) async fn run(
        mut self,
        first: Vec<DeltaDiscoveryRequest>,
        requests: &mut AdsRequestStream,
        cancel: &CancellationToken,
    ) -> Result<Left, Status> {
        info!("proxy connected");
        for request in first {
            self.request(request).await?;
        }
        loop {
            let behind = self.lag.deadline();
            let ports = self.called_ports.as_deref().and_then(CalledPorts::deadline);
            tokio::select! {
                biased;
                () = cancel.cancelled() => return Err(Status::unavailable("the zone control plane is stopping")),
                () = self.registration.replaced() => return Err(Status::already_exists("a newer stream of this proxy took over")),
                () = self.registration.news() => self.news().await?,
                () = self.progress.retry_is_due() => {
                    self.progress.retried();
                    self.handle(AdsEvent::Retry).await?;
                }
                request = requests.message() => match request {
                    Ok(Some(request)) => self.request(request).await?,
                    Ok(None) => {
                        info!("proxy disconnected");
                        return Ok(Left::Orderly("the proxy left"));
                    }
                    // An Envoy that shuts down closes the connection without ending the stream, which looks like an error. If the proxy
                    // drained or announced its stop before, the shutdown was intended.
                    Err(_) if self.drained() || self.registration.has_announced_stop() => {
                        info!("proxy disconnected");
                        return Ok(Left::Orderly("the proxy left after its drain"));
                    }
                    Err(status) => {
                        info!(code = ?status.code(), reason = status.message(), "proxy's stream broke");
                        return Ok(Left::Lost);
                    }
                },
                () = lease::passed(behind.as_ref()) => self.publish_lag(),
                () = lease::passed(self.held.as_ref()) => self.recheck(),
                () = lease::passed(ports.as_ref()) => self.resume_ports(),
            }
        }
    }

    async fn request(&mut self, mut request: DeltaDiscoveryRequest) -> Result<(), Status> {
        // Rebuild the configuration before the xDS state machine sees the request. Otherwise the state machine would remove listeners that
        // Envoy has but that are missing from the old configuration.
        if self.hear(&mut request) || self.hear_of_ports(&request) {
            self.registration.needs_services();
            self.news().await?;
        }
        self.handle(AdsEvent::Request(request)).await
    }

    /// Updates the proxy's configuration to the newest `ZoneSnapshot`, if any change affects the proxy.
    async fn news(&mut self) -> Result<(), Status> {
        if self
            .called_ports
            .as_mut()
            .is_some_and(|ports| ports.delays(self.registration.stale()))
        {
            return Ok(());
        }
        // Read the published revision before `take_stale`. With this order, `stale` includes every change up to that revision.
        let (revision, global) = self.server.connections.published();
        let stale = self.registration.take_stale();
        if stale == Stale::Nothing
            && let Some(built) = &mut self.built
        {
            self.progress.revision = revision;
            if built.snapshot.global == global {
                self.publish_progress();
                return Ok(());
            }
            // Only the global revision is new, and it does not affect this proxy. Update the revision numbers in the existing configuration
            // without a rebuild.
            built.snapshot = Arc::new(ProxySnapshot {
                zone_revision: revision,
                global,
                ..built.snapshot.as_ref().clone()
            });
            let snapshot = built.snapshot.clone();
            return self.handle(AdsEvent::Snapshot(snapshot)).await;
        }
        let world = self.server.worlds.borrow().clone();
        // `world` may be newer than the snapshot that marked the endpoints as stale, so other things may have changed too. Its marks are about
        // to follow, and waiting for them costs less than a whole build.
        let is_marked = (world.zone_revision, world.global) == (revision, global);
        if matches!(stale, Stale::Endpoints { world: marked } if marked != world.number && !is_marked) {
            self.registration.mark_after((revision, global), stale).await;
            return Ok(());
        }
        let current_until = self.registration.take_current_until();
        if !world.has_seen(self.proxy, self.registration.stream()) {
            return Ok(());
        }
        // If the mesh is deleted, the proxy keeps its current configuration.
        let Some(mesh) = world.mesh(&self.proxy.mesh) else {
            self.publish_lag();
            return Ok(());
        };
        let only_endpoints = matches!(stale, Stale::Endpoints { .. });
        let before = self.built.as_ref().filter(|_| only_endpoints);
        let snapshot = match before.and_then(|built| built.snapshot.with_endpoints_of(&world, mesh)) {
            Some(snapshot) => {
                self.server.metrics.built_only_endpoints();
                snapshot
            }
            None => self.build(&world, mesh)?,
        };
        self.progress.revision = world.zone_revision;
        self.server.metrics.built();
        self.stage("built", snapshot.global);
        let snapshot = Arc::new(snapshot);
        let last_built = self.built.as_ref().map(|old| (old.snapshot.zone_revision, old.snapshot.global));
        self.lag.before_build = last_built.map(|last_built| current_until.unwrap_or(last_built));
        let change = self.built.as_ref().and_then(|old| match only_endpoints {
            // Only endpoints changed. Keep the earlier change as the cause of this build, because Envoy may not have received all of that
            // change yet.
            true => old.change.clone(),
            false if stale == Stale::Destinations && is_marked => old.change.clone().filter(|_| !self.machine.has_listeners()),
            false => {
                let before = current_until.unwrap_or((old.snapshot.zone_revision, old.snapshot.global));
                Some(traffic::revision(&mesh.zone, before, &snapshot))
            }
        });
        self.built = Some(Built {
            snapshot: snapshot.clone(),
            change,
        });
        self.handle(AdsEvent::Snapshot(snapshot)).await
    }

    /// Builds the proxy's whole configuration, and reports any changes of its certificate, trusted CAs and warnings.
    fn build(&mut self, world: &ZoneSnapshot, mesh: &MeshSnapshot) -> Result<ProxySnapshot, Status> {
        let before = self.built.as_ref().map(|built| &*built.snapshot);
        let of_ingress = self
            .called_ports
            .as_mut()
            .map(|ports| ports.demand(self.registration.take_called_ports()));
        let demand = self.on_demand.as_ref().map(OnDemand::demand).or(of_ingress.as_ref());
        let Some((mut snapshot, reads)) = self.server.generator.generate(world, self.proxy, demand, before) else {
            // The Dataplane was deleted while its proxy was connected. The next stream registers it
            // again, if its token allows that.
            return Err(Status::unavailable("the Dataplane of this proxy is gone, connect again"));
        };
        if let Some(on_demand) = &mut self.on_demand {
            on_demand.built(snapshot.chosen.as_deref());
        }
        self.called_ports.iter_mut().for_each(|ports| ports.built(&snapshot));
        if let Some(files) = &self.told_at {
            self.server.generator.add_dynamic_config_listener(&mut snapshot, &files.workdir);
            if let Some(Err(why)) = self
                .registration
                .admin_listener()
                .map(|admin| admin.add_to(&mut snapshot, &files.workdir))
            {
                warn!(why, "the admin listener cannot be added to the proxy's configuration");
            }
        }
        self.registration.built(reads, world.number);
        self.inbounds = inbounds(mesh, self.proxy);
        let trusts = || mesh.trusts.iter().filter_map(|t| Kri::of(&t.resource)).map(|k| k.to_string());
        match world.svids.get(self.proxy) {
            Some(svid) if self.certificate.as_ref().is_none_or(|known| known.serial != svid.serial) => {
                let before = self.certificate.replace(svid.clone());
                self.trusts = trusts().collect();
                self.server.insights.certificate(self.proxy, svid, self.trusts.clone());
                let end = |svid: &IssuedSvid| Timestamp(u64::try_from(svid.not_after).unwrap_or(0).saturating_mul(1_000));
                // Routine renewals would push all other events out of a large zone's log.
                if before.is_none_or(|old| (&old.spiffe_id, old.ca) != (&svid.spiffe_id, svid.ca) || end(&old) < Timestamp::now()) {
                    let message = format!("it has a certificate for {} until {}", svid.spiffe_id, end(svid).rfc3339());
                    self.server.record_event(self.proxy, EventReason::CertificateIssued, message);
                }
            }
            Some(_) if !trusts().eq(self.trusts.iter().cloned()) => {
                self.trusts = trusts().collect();
                self.server.insights.trusts(self.proxy, self.trusts.clone());
            }
            _ => {}
        }
        self.tell_left_out(&snapshot.warnings);
        self.registration.renames(snapshot.names.as_deref());
        Ok(snapshot)
    }

    /// Logs and reports the configuration's warnings when they change.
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
        // Log at INFO, not WARN, because proxies often start before the services that they call.
        info!(warnings = text, "the configuration of the proxy is incomplete");
        self.server.record_event(
            self.proxy,
            EventReason::ConfigIncomplete,
            format!("its configuration is incomplete: {text}"),
        );
    }

    /// Records in the connection registry which revision Envoy has accepted or rejected, and which listeners it has.
    fn publish_progress(&mut self) {
        self.publish_lag();
        let Some(built) = &self.built else { return };
        let snapshot = built.snapshot.clone();
        self.publish_acceptance(&snapshot);
        if !self.progress.unanswered.is_empty() {
            return;
        }
        // Envoy has replied to every response. But it may have rejected some of them, or may not have requested all resources yet.
        if self.machine.runs_all() {
            self.registration.answered(self.progress.revision, None);
        } else if self.machine.refuses() {
            self.registration.answered(self.progress.revision, Some(self.progress.refusal()));
        }
        // Give the hostnames to the sidecar even if Envoy rejected part of the configuration. A rejection affects only some listeners, and
        // a call to a missing listener fails immediately. A held ingress gets no settings, because its tunnels would bring it calls.
        if (self.held.is_none() || self.registration.is_serving()) && (self.machine.runs_all() || self.machine.refuses()) {
            self.registration.has_names(snapshot.names.as_ref());
            self.registration.has_settings(&snapshot);
        }
    }

    /// Whether the proxy is draining.
    fn drained(&self) -> bool {
        let world = self.server.worlds.borrow();
        let dataplane = world.mesh(&self.proxy.mesh).and_then(|m| m.dataplanes.get(&self.proxy.name));
        dataplane.is_some_and(|d| ProxyPhase::of(&d.resource) == ProxyPhase::Draining)
    }

    /// Records which of this proxy's destinations a configuration change affects, so that a traffic alarm can name that change as its
    /// cause.
    fn touched(&self, kind: XdsType, sent: &SentXdsVersions) {
        let Some(Built {
            snapshot,
            change: Some(change),
            ..
        }) = &self.built
        else {
            return;
        };
        // Clone the `Arc` and release the channel's lock, so that waiting here does not block the publishing of the next snapshot.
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

    async fn handle(&mut self, event: AdsEvent) -> Result<(), Status> {
        let global = match &event {
            AdsEvent::Snapshot(snapshot) => {
                self.registration.serves(snapshot.clone());
                snapshot.global
            }
            AdsEvent::Retry => None,
            AdsEvent::Request(request) => {
                if let Some(kind) = XdsType::by_type_url(&request.type_url) {
                    self.progress.asked_for_secrets |= kind == XdsType::Secret;
                    if !request.initial_resource_versions.is_empty() {
                        self.progress.is_resumed = true;
                        self.progress.accepted.insert(kind);
                    }
                }
                None
            }
        };
        let (metrics, insights) = (&self.server.metrics, &self.server.insights);
        for action in self.machine.handle(event) {
            match action {
                AdsAction::Send {
                    kind,
                    mut response,
                    unchanged,
                } => {
                    if self.progress.accepted.is_empty() {
                        // Envoy shows this identifier in its statistics, to tell which control plane serves it.
                        response.head.control_plane = Some(ControlPlane {
                            identifier: insights.instance().to_owned(),
                        });
                    }
                    self.progress.unanswered.insert(kind);
                    if kind == XdsType::Endpoint {
                        let built = self
                            .built
                            .as_ref()
                            .map(|built| (built.snapshot.zone_revision, built.snapshot.global));
                        self.lag.endpoints_sent(&self.machine, built);
                    }
                    metrics.sent(kind, unchanged);
                    insights.count(self.proxy, kind, XdsStreamEvent::Sent);
                    self.stage("pushed", global);
                    let sent = response.sent.clone();
                    if self.responses.send(Ok(response)).await.is_err() {
                        // Envoy has disconnected. The loop that reads requests detects this too.
                        return Ok(());
                    }
                    self.touched(kind, &sent);
                }
                AdsAction::Report(AdsReport::Acked(kind)) => {
                    self.progress.unanswered.remove(&kind);
                    self.progress.accepted.insert(kind);
                    if kind == XdsType::Endpoint {
                        self.lag.endpoints_accepted();
                    }
                    metrics.acked(kind);
                    insights.count(self.proxy, kind, XdsStreamEvent::Acked);
                }
                AdsAction::Report(AdsReport::Nacked { kind, names, message }) => {
                    self.progress.unanswered.remove(&kind);
                    self.progress.refusals.insert(kind, message.clone());
                    metrics.nacked(kind);
                    insights.count(self.proxy, kind, XdsStreamEvent::Nacked);
                    let last_fallback = match (&names[..], &self.built) {
                        ([name], Some(built)) => built.snapshot.fallbacks.get(&(kind, name.clone())).and_then(|all| all.last()),
                        _ => None,
                    };
                    let mut refusal = in_words(kind, &names, &message);
                    if let Some(last) = last_fallback {
                        refusal += "; it is sent again without what a MeshProxyPatch or MeshAccessLog added";
                        if last.is_closed() {
                            refusal += "; if a guard is the cause, its requests get 503";
                        }
                    }
                    self.lag.refusal = Some(refusal.as_str().into());
                    self.server.record_event(self.proxy, EventReason::ConfigRefused, refusal);
                    warn!(type_url = kind.type_url(), ?names, %message, "proxy refused configuration and keeps the previous one; valid resources are sent again, a refused one when it changes, and a listener whose port is in use after a delay");
                }
                AdsAction::Report(AdsReport::Settled { global, refused, .. }) => {
                    if !refused {
                        self.stage("acked", global);
                    }
                }
                AdsAction::Close(status) => return Err(status),
            }
        }
        self.progress.plan_retry(&self.machine);
        self.release();
        self.release_ports();
        self.publish_progress();
        Ok(())
    }
}
