//! `POST /drain`: a proxy that is about to shut down asks to get no new traffic. This is an Ursa extension, for which Kuma's control plane
//! returns status 404. The request has the proxy's name and dataplane token. The response comes after a timeout, or once all of this is
//! true:
//!
//! - The proxy's endpoints are withdrawn. If the proxy is an ingress, its zone address is withdrawn too.
//! - Every proxy of this zone has applied or rejected the withdrawal of the draining proxy.
//! - If the draining proxy is a zone ingress, the other zones have stored the withdrawal of its address.
//!
//! Invariant: the request is idempotent. A draining proxy still serves what it receives.
//!
//! ```text
//! POST /drain                                                    200 {"revision": 17, "applied": true, "proxies": 3, "behind": []}
//! {"mesh": "default", "name": "backend-1", "dataplaneToken": "ey..", "instance": "6f.."}
//! ```
//! If the draining proxy is a zone ingress, the response has `"elsewhere": {"confirmed": true}` once the global control plane confirms that
//! the other zones have stored the withdrawal of its address. If the global control plane is unreachable or a zone does not report, the
//! response comes at the timeout and gives the reason.
//!
//! With `POST /drain?keep_last=true`, a proxy is not withdrawn if no other proxy can take its
//! calls. It then serves until it stops, and the answer has `"last": true`.
//!
//! Errors:
//!
//! - 401: the token is not valid for the proxy.
//! - 404: the Dataplane does not exist.
//! - 409: another sidecar process is connected under this proxy's name, and the caller must not drain it.

use std::{sync::Arc, time::Duration};

use axum::{
    Json, Router,
    body::Bytes,
    extract::{DefaultBodyLimit, Extension, RawQuery, State},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
    routing::post,
};
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use tracing::{info, warn};
use ursa_model::{Kind, Resource, ResourceKey, kind::dataplane::Dataplane, labels};
use ursa_runtime::{
    error::ErrorChain,
    lease::{Deadline, within},
    serve,
};
use ursa_state::{GlobalRevision, StoreView};
use ursa_zone_world::{
    phase::ProxyPhase,
    proxy::{ProxyId, SidecarProcessIdentity},
};

use super::{
    registrar::DataplaneRegistrar,
    succession::has_other,
    zone_acks::{OtherZoneAcks, ZoneAckSource},
};
use crate::connections::{ProxyConnection, ProxyRegistry};

/// Maximum size of the request body, in bytes. The body holds only a mesh name, a proxy name and a token.
const MAX_BODY: usize = 64 * 1024;
/// Maximum wait for the other proxies and zones to apply the drain. Anything slower is assumed to
/// be stuck, and the draining proxy keeps serving for a while anyway.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// Maximum time that the drain of a workload's last proxy waits for a replacement proxy that is starting. A short wait is enough, because
/// an Envoy accepts its listeners within tens of milliseconds.
const MAX_SUCCESSION: Duration = Duration::from_secs(2);
/// The query string with which a proxy asks to stay in service if no other proxy can take its calls.
const KEEP_LAST: &str = "keep_last=true";
/// Maximum number of proxies that a drain response lists by name.
const MAX_NAMED: usize = 10;

/// State of the handler for `POST /drain`.
#[derive(Clone)]
pub struct DrainHandler {
    pub registrar: DataplaneRegistrar,
    pub connections: ProxyRegistry,
    /// Waits for confirmations from other zones. It is `None` if the zone has no global control plane.
    pub zone_acks: Option<Arc<dyn ZoneAckSource>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Request {
    mesh: String,
    name: String,
    #[serde(default)]
    dataplane_token: Option<String>,
    /// Instance ID of the sidecar process that is shutting down. Its Envoy has the same ID in its node metadata.
    #[serde(default)]
    instance: Option<String>,
}

/// The response to a drain request.
#[derive(Debug, Default, Serialize)]
struct Answer {
    /// The revision of the zone's store at which the draining proxy was withdrawn from new traffic.
    revision: u64,
    /// Whether every proxy of the zone has applied `revision`.
    applied: bool,
    /// Number of proxies that have applied `revision`.
    proxies: usize,
    /// Names of proxies that have not acknowledged the revision yet. The list is truncated if it is long.
    behind: Vec<String>,
    /// Some of the proxies that rejected part of the revision.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    refused: Vec<String>,
    /// Whether the other zones have stored the withdrawal of the proxy's address. It is set only for a zone ingress.
    #[serde(rename = "elsewhere", skip_serializing_if = "Option::is_none")]
    zone_acks: Option<OtherZoneAcks>,
    /// Whether the proxy stays in service because no other proxy can take its calls.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    last: bool,
}

struct Refused(StatusCode, String);

impl IntoResponse for Refused {
    fn into_response(self) -> Response {
        (self.0, [(header::CONTENT_TYPE, "text/plain")], self.1).into_response()
    }
}

/// Builds the router for `POST /drain`.
pub fn router(drain: DrainHandler) -> Router {
    Router::new()
        .route("/drain", post(handle))
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .with_state(drain)
}

async fn handle(
    State(drain): State<DrainHandler>,
    peer: Option<Extension<serve::ConnectionInfo>>,
    RawQuery(query): RawQuery,
    body: Bytes,
) -> Response {
    let address = peer.map(|Extension(peer)| peer.addr);
    match drain.run(&body, address, query.as_deref() == Some(KEEP_LAST)).await {
        Ok(answer) => Json(answer).into_response(),
        Err(refused) => {
            if drain
                .connections
                .refusals()
                .pass(&format!("drain\n{address:?}\n{}", refused.1))
                .is_some()
            {
                warn!(address = address.map(tracing::field::display), status = refused.0.as_u16(), reason = %refused.1, "drain refused");
            }
            refused.into_response()
        }
    }
}

impl DrainHandler {
    async fn run(&self, body: &[u8], address: Option<std::net::SocketAddr>, keeps_last: bool) -> Result<Answer, Refused> {
        let request: Request =
            serde_json::from_slice(body).map_err(|e| Refused(StatusCode::BAD_REQUEST, format!("the request is not valid JSON: {e}")))?;
        let key = ResourceKey::new(Kind::Dataplane, &request.mesh, &request.name)
            .map_err(|e| Refused(StatusCode::UNPROCESSABLE_ENTITY, e.to_string()))?;
        let proxy = ProxyId::new(&request.mesh, &request.name);
        let view = self.registrar.view();
        let stored = view
            .get(&key)
            .ok_or_else(|| Refused(StatusCode::NOT_FOUND, format!("{key} does not exist")))?;
        self.registrar
            .tokens
            .may_speak_for(&proxy, stored, request.dataplane_token.as_deref(), OffsetDateTime::now_utc())
            .map_err(|e| Refused(StatusCode::UNAUTHORIZED, ErrorChain(&e).to_string()))?;
        let asking = SidecarProcessIdentity {
            address,
            instance: request.instance.as_deref().map(Into::into),
        };
        self.check_run(&proxy, &asking)?;
        self.let_a_successor_begin(&proxy, stored).await;
        // Check again that no other sidecar process is connected under this proxy's name. The sidecar may have restarted and reconnected
        // during the wait.
        self.check_run(&proxy, &asking)?;
        let view = self.registrar.view();
        if keeps_last && !has_other(&view, &self.connections, &proxy, stored) {
            info!(%proxy, "proxy stops, and no other proxy can take its calls: it serves them until it exits");
            self.connections
                .now()
                .get(&proxy)
                .into_iter()
                .for_each(ProxyConnection::announce_stop);
            return Ok(Answer {
                revision: view.revision(),
                applied: true,
                last: true,
                ..Answer::default()
            });
        }
        let marked = self.registrar.drain(&key, request.instance.as_deref()).await;
        let revision = marked.map_err(|status| Refused(StatusCode::SERVICE_UNAVAILABLE, status.message().to_owned()))?;
        let revision = revision.ok_or_else(|| Refused(StatusCode::NOT_FOUND, format!("{key} does not exist")))?;
        let is_ingress = stored.spec::<Dataplane>().is_ok_and(|d| d.zone_listeners().0);
        let (applied, zone_acks) = tokio::join!(self.connections.applied(revision, MAX_WAIT), async {
            match &self.zone_acks {
                Some(others) if is_ingress => Some(self.applied_in_other_zones(others.as_ref(), revision).await),
                _ => None,
            }
        });
        let name = |proxies: &mut dyn Iterator<Item = &ProxyId>| proxies.take(MAX_NAMED).map(ToString::to_string).collect();
        let answer = Answer {
            revision,
            applied: applied.behind.is_empty() && applied.refused.is_empty(),
            proxies: applied.done,
            behind: name(&mut applied.behind.iter()),
            refused: name(&mut applied.refused.iter().map(|(proxy, _)| proxy)),
            zone_acks,
            last: false,
        };
        if answer.behind.is_empty() {
            info!(%proxy, revision, proxies = answer.proxies, "proxy drains, nothing new is sent to it");
        } else {
            warn!(%proxy, revision, behind = ?answer.behind, "proxy drains, but some proxies did not apply the change within {MAX_WAIT:?}");
        }
        for (refusing, why) in applied.refused.iter().take(MAX_NAMED) {
            warn!(%proxy, revision, %refusing, %why, "this proxy refuses part of its configuration; the drain does not wait for it");
        }
        match &answer.zone_acks {
            Some(others) if others.confirmed => info!(%proxy, revision, "the other zones do not send to this ingress any more"),
            Some(OtherZoneAcks { behind, reason, .. }) => {
                warn!(%proxy, revision, ?behind, reason, "ingress drains, but not all other zones confirmed the change within {MAX_WAIT:?}");
            }
            None => {}
        }
        Ok(answer)
    }

    /// Waits until the other zones have stored the removal of a draining ingress' address. Without a confirmation, this function waits for
    /// the full timeout, because the removal may still be on its way to those zones.
    async fn applied_in_other_zones(&self, others: &dyn ZoneAckSource, revision: u64) -> OtherZoneAcks {
        let time = Deadline::after(MAX_WAIT);
        let own = GlobalRevision {
            revision,
            ..self.registrar.view().at_global()
        };
        let known = others.have(own, MAX_WAIT).await;
        if !known.confirmed {
            time.passed().await;
        }
        known
    }

    /// Rejects the request if a different sidecar process is connected under the proxy's name.
    fn check_run(&self, proxy: &ProxyId, asking: &SidecarProcessIdentity) -> Result<(), Refused> {
        match self.connections.now().get(proxy).filter(|c| !c.new.peer.is_same(asking)) {
            Some(connection) => {
                let text = format!("{proxy} is connected from {}, and that is not {asking}", connection.new.peer);
                Err(Refused(StatusCode::CONFLICT, text))
            }
            None => Ok(()),
        }
    }

    /// Before a proxy is drained, waits until another proxy of its workload that is still starting has begun to serve. A rolling restart
    /// stops the old proxy as soon as the new one reports ready, which may be before the zone knows that the new one serves. Draining at
    /// that moment would briefly leave the service without an endpoint.
    async fn let_a_successor_begin(&self, proxy: &ProxyId, stored: &Resource) {
        let connected = self.connections.now();
        let others = || connected.iter().filter(|(p, _)| p.mesh == proxy.mesh && p.name != proxy.name);
        let workload = stored.label(labels::WORKLOAD);
        let phase = |view: &StoreView, other: &ProxyId| {
            let key = ResourceKey::new(Kind::Dataplane, &other.mesh, &other.name).ok()?;
            let dataplane = view.get(&key).filter(|d| d.label(labels::WORKLOAD) == workload)?;
            Some(ProxyPhase::of(dataplane))
        };
        let has_address = |view: &StoreView, other: &ProxyId| {
            ResourceKey::new(Kind::MeshZoneAddress, &other.mesh, &other.name).is_ok_and(|key| view.get(&key).is_some())
        };
        let is_ingress = connected.get(proxy).is_some_and(|c| c.new.advertised.is_some());
        let settled = |view: &StoreView| {
            if is_ingress {
                let mut ingresses = others().filter(|(_, c)| c.new.advertised.is_some()).peekable();
                return ingresses.peek().is_none() || ingresses.any(|(p, _)| has_address(view, p));
            }
            let phases = || others().filter_map(|(p, _)| phase(view, p));
            phases().any(|p| p == ProxyPhase::Serving) || phases().all(|p| p != ProxyPhase::Starting)
        };
        let mut views = self.registrar.views.clone();
        // On a timeout, continue without a replacement. The proxy stops in any case.
        let _late = within(MAX_SUCCESSION, views.wait_for(settled)).await.is_err();
    }
}
