//! Passes the quota requests of zones to the host, which forwards them to the leader.

use tonic::{Request, Response, Status};
use ursa_proto::peer::{QuotaAnswer, QuotaRequest, quotas_server::Quotas as Service};

use super::{KdsServer, gate::Closing};

#[tonic::async_trait]
impl Service for KdsServer {
    async fn take(&self, request: Request<QuotaRequest>) -> Result<Response<QuotaAnswer>, Status> {
        let caller = self.inner.caller(&request)?;
        let _admission = self.inner.gate.admit().map_err(Closing::status)?;
        let Some(quotas) = self.inner.quotas.get() else {
            return Err(Status::unimplemented("no quotas are shared here"));
        };
        let request = QuotaRequest {
            zone: caller.zone.to_string(),
            ..request.into_inner()
        };
        quotas.take(request).await.map(Response::new)
    }
}
