//! A zone's client for the quotas that zones share, over the running session.

use futures::future::BoxFuture;
use tokio::sync::watch;
use tonic::{Request, Status};
use ursa_proto::peer::{QuotaAnswer, QuotaRequest, quotas_client::QuotasClient};

use super::zone_acks::ActiveSession;
use crate::quotas::QuotaGrantor;

/// Requests quota from the connected global. Fails at once while the zone is disconnected.
#[derive(Clone)]
pub struct GlobalQuotaClient(pub(super) watch::Receiver<Option<ActiveSession>>);

impl QuotaGrantor for GlobalQuotaClient {
    fn take(&self, request: QuotaRequest) -> BoxFuture<'static, Result<QuotaAnswer, Status>> {
        let live = self.0.borrow().clone();
        Box::pin(async move {
            let live = live.ok_or_else(|| Status::unavailable("the global control plane cannot be reached"))?;
            let mut request = Request::new(request);
            *request.metadata_mut() = live.metadata;
            let answer = QuotasClient::new(live.channel).take(request).await?;
            Ok(answer.into_inner())
        })
    }
}
