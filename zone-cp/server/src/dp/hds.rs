//! Serves health discovery (HDS), by which a stock kuma-dp signals a drain. On SIGTERM, kuma-dp
//! makes Envoy's `/ready` fail, and Envoy reports that here. The Dataplane is then marked as
//! draining until Envoy recovers. Ursa's sidecars call [`super::drain`] instead.
//!
//! A drain starts only when Envoy's health check passed before and now fails, because the check also fails while a proxy starts. A check
//! that times out is ignored. Source: Kuma, `pkg/hds`.

use std::net::IpAddr;

use tonic::{Request, Response, Status, Streaming};
use tracing::info;
use ursa_runtime::{serve, tasks::TaskGroup};
use ursa_zone_xds::hds::{self, HdsRequest, HealthCheckSpecifier, HealthDiscoveryService};

use super::{
    registrar::DataplaneRegistrar,
    side_stream::{self, Answers, Sender},
};
use crate::connections::ProxyRegistry;

/// Serves the streams of health discovery.
#[derive(Clone)]
pub struct HdsServer {
    pub registrar: DataplaneRegistrar,
    pub connections: ProxyRegistry,
    pub tasks: TaskGroup,
}

#[tonic::async_trait]
impl HealthDiscoveryService for HdsServer {
    type StreamHealthCheckStream = Answers<HealthCheckSpecifier>;

    async fn stream_health_check(
        &self,
        request: Request<Streaming<HdsRequest>>,
    ) -> Result<Response<Self::StreamHealthCheckStream>, Status> {
        let peer = request.extensions().get::<serve::ConnectionInfo>().map(|peer| peer.addr.ip());
        let (server, token) = (self.clone(), side_stream::token(&request));
        let serve = |specifiers| server.serve(request.into_inner(), specifiers, token, peer);
        Ok(side_stream::spawn(&self.tasks, "hds-stream", serve))
    }

    async fn fetch_health_check(&self, _: Request<HdsRequest>) -> Result<Response<HealthCheckSpecifier>, Status> {
        Err(Status::unimplemented("health is reported over a stream"))
    }
}

impl HdsServer {
    async fn serve(
        self,
        mut reports: Streaming<HdsRequest>,
        specifiers: Sender<HealthCheckSpecifier>,
        token: Option<String>,
        peer: Option<IpAddr>,
    ) -> Result<(), Status> {
        let Some(first) = side_stream::first(&mut reports).await? else {
            return Ok(());
        };
        let hello = hds::hello(&first).ok_or_else(|| Status::invalid_argument("the first request names no node with an admin socket"))?;
        let (proxy, key) = side_stream::authenticate(&self.registrar, &hello.node_id, token.as_deref()).await?;
        if specifiers.send(Ok(hds::specifier(&hello.admin_socket))).await.is_err() {
            return Ok(());
        }
        let mut live = None;
        loop {
            // The end of this stream does not mean that the proxy has left. Only the ADS stream decides that.
            let Ok(Some(report)) = reports.message().await else { return Ok(()) };
            match (live, hds::is_live(&report)) {
                (_, Some(_)) if !self.connections.is_of_host(&proxy, peer) => {
                    // The report comes from another host than the proxy's xDS stream. Ignore it, so that another process with the same
                    // proxy name cannot start or end this proxy's drain.
                    info!(%proxy, peer = peer.map(tracing::field::display), "health report ignored: it comes from another host than the proxy's stream");
                }
                (Some(true), Some(false)) => {
                    info!(%proxy, "the proxy's Envoy fails its own health check: treating it as draining");
                    self.registrar.drain(&key, None).await?;
                    live = Some(false);
                }
                (None | Some(false), Some(true)) => {
                    let given = self.connections.now().get(&proxy).and_then(|c| c.new.given.as_ref()?.value());
                    if self.registrar.recover(&key, given.as_ref()).await? {
                        info!(%proxy, "the proxy's Envoy is live again");
                    }
                    live = Some(true);
                }
                _ => {}
            }
        }
    }
}
