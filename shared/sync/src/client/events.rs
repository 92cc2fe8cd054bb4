//! Sends a zone's events to the global, over the running session.

use std::time::Duration;

use tokio::sync::watch;
use tonic::{Code, Request};
use ursa_proto::peer::{EventReport, EventReports, events_client::EventsClient};

use super::zone_acks::ActiveSession;
use ursa_runtime::lease::within;

/// Delay before events that the global has rejected are sent again on the same connection. A retry is needed because a node of the global
/// that has no quorum rejects calls long before it closes its connections.
const RETRY: Duration = Duration::from_secs(10);

/// Sends this zone's events to the global.
#[derive(Clone)]
pub struct EventUploader(pub(super) watch::Receiver<Option<ActiveSession>>);

impl EventUploader {
    /// Waits for a connection to the global and sends `reports`. After a failure, it retries after a delay or on the next connection. Drops
    /// the reports if the global does not store zone events, for example a Kuma global. Returns `false` if the client has stopped.
    pub async fn send(&mut self, reports: Vec<EventReport>) -> bool {
        loop {
            let Ok(live) = self.0.wait_for(Option::is_some).await.map(|live| live.clone()) else {
                return false;
            };
            let Some(live) = live else { continue };
            let mut request = Request::new(EventReports {
                zone: String::new(),
                reports: reports.clone(),
            });
            *request.metadata_mut() = live.metadata;
            match EventsClient::new(live.channel).tell(request).await {
                Err(status) if status.code() != Code::Unimplemented => {
                    tracing::debug!(error = status.message(), "cannot send events to the global control plane");
                    // Wait for a new connection to the global, but at most for `RETRY`, because the current connection may accept the
                    // reports later.
                    if let Ok(Err(_)) = within(RETRY, self.0.changed()).await {
                        return false;
                    }
                }
                Ok(_) | Err(_) => return true,
            }
        }
    }
}
