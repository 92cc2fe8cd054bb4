//! Serves the stream of a running proxy while its zone recovers: first nothing, and then only the trusted root certificates.

use std::sync::Arc;

use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use ursa_proto::discovery::DeltaDiscoveryRequest;
use ursa_zone_world::proxy::ProxyId;
use ursa_zone_xds::{
    machine::{AdsAction, AdsEvent, AdsStateMachine},
    names::TRUST_BUNDLE,
    response::AdsResponse,
    server::AdsRequestStream,
    snapshot::{ProxySnapshot, XdsType},
};

use super::AdsServer;
use crate::{
    connections::StreamRegistration,
    hold::{Phase, Ticket},
};

/// Maximum number of requests that wait for the end of the hold. Envoy sends one for each type, and one for each service that it misses.
const MAX_WAITING: usize = 1_000;

/// The stream of a held proxy.
pub(super) struct HeldStream<'a> {
    pub(super) server: &'a AdsServer,
    pub(super) proxy: &'a ProxyId,
    pub(super) responses: &'a mpsc::Sender<Result<Box<AdsResponse>, Status>>,
    pub(super) registration: &'a StreamRegistration,
    pub(super) ticket: Ticket,
}

fn wants_trust(request: &DeltaDiscoveryRequest) -> bool {
    request.type_url == XdsType::Secret.type_url() && request.resource_names_subscribe.iter().any(|name| name == TRUST_BUNDLE)
}

impl HeldStream<'_> {
    /// Runs until the hold ends. Returns the proxy's requests, which have not been answered.
    pub(super) async fn run(
        mut self,
        first: DeltaDiscoveryRequest,
        requests: &mut AdsRequestStream,
        cancel: &CancellationToken,
    ) -> Result<Vec<DeltaDiscoveryRequest>, Status> {
        let (mut waiting, mut is_sent) = (vec![first], false);
        // The nonce of the response with the roots, until the proxy has answered it.
        let mut unanswered: Option<String> = None;
        loop {
            let phase = *self.ticket.phase.borrow_and_update();
            if phase == Phase::TrustOnly && !is_sent && waiting.iter().any(wants_trust) {
                (is_sent, unanswered) = (true, cancel.run_until_cancelled(self.send_trust()).await.flatten());
            }
            match phase {
                _ if unanswered.is_some() => {}
                Phase::Silent => {}
                Phase::TrustOnly => self.ticket.has_trust(),
                Phase::Released => return Ok(waiting),
            }
            let request = tokio::select! {
                () = cancel.cancelled() => return Err(Status::unavailable("the zone control plane is stopping")),
                () = self.registration.replaced() => return Err(Status::already_exists("a newer stream of this proxy took over")),
                Ok(()) = self.ticket.phase.changed() => continue,
                request = requests.message() => request?,
            };
            let mut request = request.ok_or_else(|| Status::cancelled("the proxy left"))?;
            if unanswered.take_if(|nonce| *nonce == request.response_nonce).is_some() {
                // An answer may also change the subscription. Its nonce means nothing after the hold.
                (request.response_nonce, request.error_detail) = (String::new(), None);
            }
            if waiting.len() >= MAX_WAITING {
                return Err(Status::unavailable("the zone is recovering, connect again"));
            }
            waiting.push(request);
        }
    }

    /// Sends the trusted roots. Returns the nonce of the response, or `None` if the proxy has no identity.
    async fn send_trust(&self) -> Option<String> {
        let mut worlds = self.server.worlds.clone();
        let world = worlds
            .wait_for(|world| world.has_seen(self.proxy, self.registration.stream()))
            .await
            .ok()?
            .clone();
        let (whole, _) = self.server.generator.generate(&world, self.proxy, None, None)?;
        let roots = [(TRUST_BUNDLE, whole.of(XdsType::Secret).get(TRUST_BUNDLE)?.clone())];
        let mut machine = AdsStateMachine::new();
        machine.handle(AdsEvent::Snapshot(Arc::new(ProxySnapshot {
            resources: [(XdsType::Secret, roots.into_iter().collect())].into(),
            ..ProxySnapshot::default()
        })));
        let actions = machine.handle(AdsEvent::Request(DeltaDiscoveryRequest {
            type_url: XdsType::Secret.type_url().into(),
            resource_names_subscribe: vec![TRUST_BUNDLE.into()],
            ..DeltaDiscoveryRequest::default()
        }));
        let response = actions.into_iter().find_map(|action| match action {
            AdsAction::Send { response, .. } => Some(response),
            _ => None,
        })?;
        let nonce = response.head.nonce.clone();
        self.responses.send(Ok(response)).await.ok().map(|()| nonce)
    }
}
