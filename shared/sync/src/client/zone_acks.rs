//! Finds out whether the other zones have stored a change that this zone made.
//!
//! Only the global knows this, so the zone asks it over the running session. First the zone waits until the global has acknowledged the change.
//! Then it sends a health check with [`WAIT_HEADER`], which the global answers when the other zones have stored the change too. A zone counts as up
//! to date only if it reported that itself.

use std::time::Duration;

use tokio::sync::watch;
use tonic::{Request, Status, metadata::MetadataMap, transport::Channel};
use ursa_proto::kds::{ZoneHealthCheckRequest, global_kds_service_client::GlobalKdsServiceClient};
use ursa_runtime::lease::{Deadline, within};
use ursa_state::GlobalRevision;

use crate::peer::{UnconfirmedZones, WAIT_HEADER};

/// This much is subtracted from the time that the global may wait for other zones, so that its response reaches this zone before the
/// caller's timeout.
const MARGIN: Duration = Duration::from_millis(250);

/// Why this zone could not find out whether the other zones have stored a change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ZoneAckError {
    #[error("the global control plane cannot be reached")]
    NotConnected,
    #[error("the global control plane did not say that it has stored the change (a stock one never does)")]
    NotStored,
    #[error("the global control plane does not tell what other zones have stored")]
    Unsupported,
    #[error("the global control plane did not answer: {0}")]
    NoAnswer(String),
}

/// A handle to the connection on which this zone currently syncs its resources to the global.
#[derive(Clone)]
pub(super) struct ActiveSession {
    pub(super) number: u64,
    pub(super) channel: Channel,
    /// gRPC metadata of every call.
    pub(super) metadata: MetadataMap,
    /// The revision of this zone up to which the global has stored everything. The channel closes when the session ends.
    pub(super) stored: watch::Receiver<Option<GlobalRevision>>,
}

/// Shares the zone's current connection to the global with other tasks, through a watch channel.
#[derive(Default)]
pub(super) struct Sessions(watch::Sender<Option<ActiveSession>>);

/// While this guard exists, `Sessions` offers the current connection to other tasks. Dropping the guard withdraws the connection.
pub(super) struct SessionGuard<'a>(&'a Sessions);

impl Sessions {
    pub(super) fn show(&self, live: ActiveSession) -> SessionGuard<'_> {
        self.0.send_replace(Some(live));
        SessionGuard(self)
    }

    pub(super) fn zone_acks(&self) -> ZoneAcks {
        ZoneAcks(self.subscribe())
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Option<ActiveSession>> {
        self.0.subscribe()
    }
}

impl Drop for SessionGuard<'_> {
    fn drop(&mut self) {
        self.0.0.send_replace(None);
    }
}

/// Asks the global whether the other zones have stored this zone's changes.
#[derive(Clone)]
pub struct ZoneAcks(watch::Receiver<Option<ActiveSession>>);

impl ZoneAcks {
    /// Waits at most `limit` until the other zones have stored this zone's changes up to revision `own`. It waits only for zones that are
    /// connected and report their progress. If the connection breaks, it continues on the next one. Cancel-safe.
    ///
    /// # Errors
    /// [`ZoneAckError`] if the global gives no answer in time.
    pub async fn stored(&self, own: GlobalRevision, limit: Duration) -> Result<UnconfirmedZones, ZoneAckError> {
        let mut so_far = ZoneAckError::NotConnected;
        let asked = within(limit, self.ask(own, Deadline::after(limit), &mut so_far)).await;
        asked.unwrap_or(Err(so_far))
    }

    async fn ask(&self, own: GlobalRevision, time: Deadline, so_far: &mut ZoneAckError) -> Result<UnconfirmedZones, ZoneAckError> {
        let mut sessions = self.0.clone();
        let mut asked = None;
        let other = |asked: Option<u64>| move |live: &Option<ActiveSession>| live.as_ref().is_some_and(|l| asked != Some(l.number));
        while let Ok(live) = sessions.wait_for(other(asked)).await.map(|live| live.clone()) {
            let Some(mut live) = live else { continue };
            asked = Some(live.number);
            *so_far = ZoneAckError::NotStored;
            let is_stored = |at: &Option<GlobalRevision>| at.is_some_and(|at| at.history == own.history && at.revision >= own.revision);
            if live.stored.wait_for(is_stored).await.is_err() {
                *so_far = ZoneAckError::NotConnected;
                continue;
            }
            match live.others(time.remaining().saturating_sub(MARGIN)).await {
                Ok(zones) => return zones.ok_or(ZoneAckError::Unsupported),
                // Remember the error and retry, because the call may succeed on the next connection to the global.
                Err(status) => *so_far = ZoneAckError::NoAnswer(format!("{:?}: {}", status.code(), status.message())),
            }
        }
        Err(ZoneAckError::NotConnected)
    }
}

impl ActiveSession {
    /// Asks the global which zones have not stored the changes yet. Returns `None` if the global does not support this.
    async fn others(&self, wait: Duration) -> Result<Option<UnconfirmedZones>, Status> {
        let mut request = Request::new(ZoneHealthCheckRequest {});
        *request.metadata_mut() = self.metadata.clone();
        if let Ok(wait) = wait.as_millis().to_string().parse() {
            request.metadata_mut().insert(WAIT_HEADER, wait);
        }
        let answer = GlobalKdsServiceClient::new(self.channel.clone()).health_check(request).await?;
        Ok(UnconfirmedZones::read(answer.metadata()))
    }
}
