//! Forwards a zone's events to the global control plane, so that the problems of all zones are visible in one place. A zone sends only the
//! warnings that the global control plane cannot detect itself. Every node of the global control plane records them.

use std::{sync::Arc, time::Duration};

use axum::Router;
use futures::future::{BoxFuture, join_all};
use tonic::{Request, Response, Status};
use tracing::debug;
use ursa_model::{Kind, ResourceKey, ResourceOrigin, ZoneName, hash::hashed, labels};
use ursa_proto::peer::{
    EventReports, EventsTold,
    events_client::EventsClient,
    events_server::{Events as Service, EventsServer},
};
use ursa_runtime::{CancellationToken, lease::within};
use ursa_state::{
    StoreView,
    events::{EventFilter, EventRecorder, EventSubject},
};
use ursa_store::Store;
use ursa_sync::{
    client::EventUploader,
    events::{MAX_REPORTS, ZoneEventListener, of_zone, to_global},
};

use crate::group::PeerNodeIdFn;

/// Timeout for forwarding events to another node. If it expires, that node does not get the events.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs in a zone, and forwards the zone's new events to the global control plane until cancelled. Events that were recorded before this
/// process started are skipped, because the previous process already sent them.
pub(crate) fn run(
    events: Arc<dyn ursa_backend::EventLogReader>,
    mut global: EventUploader,
    store: Store,
    zone: ZoneName,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut newest = events.newest();
        let mut told = *newest.borrow_and_update();
        let telling = async {
            while newest.changed().await.is_ok() {
                loop {
                    let (found, reached) = match events.newer(EventFilter::default(), told, MAX_REPORTS).await {
                        Ok(found) => found,
                        Err(error) => {
                            debug!(error = error.reason, "events are not forwarded to the global control plane");
                            break;
                        }
                    };
                    let view = store.view();
                    let reports = found
                        .iter()
                        .filter_map(|event| to_global(event, name_at_global(&view, &zone, &event.subject)));
                    let reports: Vec<_> = reports.collect();
                    if !reports.is_empty() && !global.send(reports).await {
                        return;
                    }
                    told = reached;
                    if found.is_empty() {
                        break;
                    }
                }
            }
        };
        let _cancelled = cancel.run_until_cancelled(telling).await;
    })
}

/// Returns the name that a zone's resource has on the global control plane. If the resource does not exist, such as the Dataplane of a
/// rejected proxy, it is assumed to originate in `zone`.
fn name_at_global(view: &StoreView, zone: &ZoneName, subject: &EventSubject) -> String {
    let EventSubject { kind, mesh, name } = subject;
    let Some(kind) = kind.parse::<Kind>().ok().filter(|kind| kind.descriptor().hashed) else {
        return name.clone();
    };
    let resource = ResourceKey::new(kind, mesh, name).ok().and_then(|key| view.get(&key));
    let made_as = resource.map_or(name.as_str(), |resource| resource.display_name());
    let other_zone = resource.and_then(|resource| resource.zone()).filter(|own| *own != zone.as_str());
    if other_zone.is_none() && resource.is_some_and(|resource| resource.origin() == Some(ResourceOrigin::Global)) {
        return made_as.to_owned();
    }
    let namespace = resource.and_then(|resource| resource.label(labels::K8S_NAMESPACE));
    let extra: Vec<&str> = [other_zone.unwrap_or(zone.as_str())].into_iter().chain(namespace).collect();
    hashed(mesh, made_as, &extra)
}

/// Records the events that zones send to the global control plane. The node that receives them forwards them to the other nodes.
#[derive(Clone)]
pub(crate) struct FromZones {
    pub(crate) recorder: EventRecorder,
    pub(crate) store: Store,
}

impl FromZones {
    fn keep(&self, reports: &EventReports) {
        of_zone(reports).for_each(|report| self.recorder.record(report));
    }

    /// Builds the gRPC routes on which this node receives events from the other nodes.
    pub(crate) fn routes(&self, node_of: PeerNodeIdFn) -> Router {
        let service = EventsServer::new(ForNodes {
            events: self.clone(),
            node_of,
        });
        tonic::service::Routes::new(service).into_axum_router().reset_fallback()
    }
}

impl ZoneEventListener for FromZones {
    fn record(&self, report: ursa_state::events::NewEvent) {
        self.recorder.record(report);
    }

    fn told(&self, reports: EventReports) -> BoxFuture<'static, ()> {
        self.keep(&reports);
        let peers = self.store.peers().cloned();
        Box::pin(async move {
            let Some(peers) = peers else { return };
            let pass_on = |node| {
                let (channel, reports) = (peers.channel(node), reports.clone());
                async move {
                    // A node that is unreachable, or runs an earlier version, misses these events.
                    let _sent = within(FORWARD_TIMEOUT, EventsClient::new(channel).tell(reports)).await;
                }
            };
            join_all(peers.others().into_iter().map(pass_on)).await;
        })
    }
}

struct ForNodes {
    events: FromZones,
    node_of: PeerNodeIdFn,
}

#[tonic::async_trait]
impl Service for ForNodes {
    async fn tell(&self, request: Request<EventReports>) -> Result<Response<EventsTold>, Status> {
        (self.node_of)(request.extensions()).ok_or_else(|| Status::unauthenticated("no certificate of a node"))?;
        self.events.keep(request.get_ref());
        Ok(Response::new(EventsTold {}))
    }
}

#[cfg(test)]
mod tests {
    use ursa_model::{Labels, Timestamp, ZoneName};
    use ursa_state::{Changeset, PutOp, RequestId, StoreCommand, StoreState, WriteOp, WritePrecondition};

    use super::*;

    #[test]
    fn forwarded_event_subject_gets_its_name_at_the_global() {
        let put = |kind, name: &str, of: &[(&str, &str)]| {
            WriteOp::Put(PutOp {
                key: ResourceKey::new(kind, "default", name).unwrap(),
                labels: of
                    .iter()
                    .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                    .collect::<Labels>(),
                spec: serde_json::json!({}),
                status: None,
                owner: None,
                expect: WritePrecondition::Any,
            })
        };
        let from_global = [(labels::ORIGIN, "global"), (labels::DISPLAY_NAME, "identity")];
        let ops = vec![
            put(Kind::MeshIdentity, "identity-fx89fx8cww447z7x", &from_global),
            put(
                Kind::MeshService,
                "pay-x",
                &[from_global[0], (labels::DISPLAY_NAME, "pay"), (labels::ZONE, "west")],
            ),
            put(Kind::MeshIdentity, "own", &[(labels::ORIGIN, "zone")]),
        ];
        let mut state = StoreState::default();
        assert_eq!(
            state
                .apply(1, &StoreCommand::Change(Changeset::atomic(RequestId(1), Timestamp(1), ops)))
                .rejected,
            None
        );
        let east: ZoneName = "east".parse().unwrap();
        let name = |kind, name| name_at_global(state.view(), &east, &EventSubject::named(kind, "default", name));
        assert_eq!(name(Kind::MeshIdentity, "identity-fx89fx8cww447z7x"), "identity");
        assert_eq!(name(Kind::MeshIdentity, "own"), hashed("default", "own", &["east"]));
        assert_eq!(name(Kind::MeshService, "pay-x"), hashed("default", "pay", &["west"]));
        // The Dataplane of a rejected proxy is not stored, but its name must still get the hash suffix.
        assert_eq!(name(Kind::Dataplane, "frontend-1"), "frontend-1-4794zvx24vxdvzb9");
        assert_eq!(name(Kind::Zone, "west"), "west");
    }
}
