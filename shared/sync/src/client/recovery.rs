//! Loads and saves this zone's recovery kit at the global control plane. The kit is what the zone needs after it has lost its data.

use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::watch;
use tonic::{Code, Request};
use ursa_backend::revocations;
use ursa_proto::peer::{LoadKit, RecoveryKit, TokenLedger, recovery_kits_client::RecoveryKitsClient};
use ursa_runtime::lease::within;

use super::{
    session::{Session, failure},
    zone_acks::ActiveSession,
};

/// Timeout of one call. It allows for the largest kit on a slow link.
const CALL: Duration = Duration::from_secs(30);

/// The part of a zone that uses the recovery kit.
pub trait RecoveryKitHandler: Send + Sync + 'static {
    /// Whether the zone must see its kit before it syncs. Otherwise its first sync could replace what the kit has.
    fn needs_kit(&self) -> bool;

    /// Takes the kit, which is empty if the global control plane has none. An error ends the connection.
    fn take(&self, kit: RecoveryKit) -> BoxFuture<'_, Result<(), String>>;

    /// Waits until the zone knows its proxies. Before that, it must not send its resources, because its services would look unavailable.
    fn gathered(&self) -> BoxFuture<'_, ()>;
}

/// Waits until the zone may send its own resources.
pub(super) async fn gathered(session: &Session<'_>) {
    if let Some(recovery) = session.client.recovery.get() {
        recovery.gathered().await;
    }
}

/// Gives the global control plane its ledger of revocations, in case it was restored. This comes first in a session: the zone's own token
/// may need a key in the ledger, and the sync may replace the ledger.
pub(super) async fn hand_back(session: &Session<'_>) -> Result<(), String> {
    let Some(content) = revocations::stored_ledger(&session.client.parts.source.peek().durable) else {
        return Ok(());
    };
    let mut client = RecoveryKitsClient::new(session.channel.clone());
    match within(CALL, client.hand_back(session.request(TokenLedger { content: content.into() }))).await {
        Ok(Err(status)) if !matches!(status.code(), Code::Unimplemented | Code::FailedPrecondition) => {
            Err(failure(session.address, &status))
        }
        Ok(_) => Ok(()),
        Err(late) => Err(format!("handing back the revocations: {late}")),
    }
}

/// Gives the zone its kit if it needs it. Kuma and earlier releases keep no kits, so the zone goes on without one.
pub(super) async fn load(session: &Session<'_>) -> Result<(), String> {
    let Some(recovery) = session.client.recovery.get().filter(|recovery| recovery.needs_kit()) else {
        return Ok(());
    };
    let mut client = RecoveryKitsClient::new(session.channel.clone()).max_decoding_message_size(crate::MAX_DECODED_BYTES);
    match within(CALL, client.load(session.request(LoadKit {}))).await {
        Ok(Ok(kit)) => recovery.take(kit.into_inner()).await,
        Ok(Err(status)) if status.code() == Code::Unimplemented => recovery.take(RecoveryKit::default()).await,
        Ok(Err(status)) => Err(failure(session.address, &status)),
        Err(late) => Err(format!("loading the recovery kit: {late}")),
    }
}

/// Saves this zone's recovery kit at the global control plane.
#[derive(Clone)]
pub struct RecoveryKitUploader(pub(super) watch::Receiver<Option<ActiveSession>>);

impl RecoveryKitUploader {
    /// Sends the kit over the current connection. Does nothing while the zone is not connected.
    ///
    /// # Errors
    /// The global control plane keeps kits, and has not stored this one.
    pub async fn save(&mut self, kit: RecoveryKit) -> Result<(), String> {
        let Some(live) = self.0.borrow_and_update().clone() else {
            return Ok(());
        };
        let mut request = Request::new(kit);
        *request.metadata_mut() = live.metadata;
        match within(CALL, RecoveryKitsClient::new(live.channel).save(request)).await {
            Ok(Err(status)) if status.code() != Code::Unimplemented => Err(status.message().to_owned()),
            Ok(_) => Ok(()),
            Err(late) => Err(late.to_string()),
        }
    }

    /// Waits until the connection differs from that of the last [`Self::save`]. Never returns after the client has stopped. Cancel-safe.
    pub async fn reconnected(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending().await
        }
    }
}
