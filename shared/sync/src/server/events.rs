//! Receives the events of zones and passes them to the host, with the authenticated zone's name.

use tonic::{Request, Response, Status};
use ursa_proto::peer::{EventReports, EventsTold, events_server::Events as Service};

use super::{KdsServer, gate::Closing};

#[tonic::async_trait]
impl Service for KdsServer {
    async fn tell(&self, request: Request<EventReports>) -> Result<Response<EventsTold>, Status> {
        let caller = self.inner.caller(&request)?;
        let _admission = self.inner.gate.admit().map_err(Closing::status)?;
        let Some(listener) = self.inner.listener.get() else {
            return Err(Status::unimplemented("events are not kept here"));
        };
        let reports = EventReports {
            zone: caller.zone.to_string(),
            ..request.into_inner()
        };
        listener.told(reports).await;
        Ok(Response::new(EventsTold {}))
    }
}
