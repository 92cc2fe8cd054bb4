//! The quotas that zones share. The global's leader counts them, and the other nodes forward requests to it. Without a leader, a request fails at
//! once.

use std::sync::Arc;

use axum::Router;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tonic::{Request, Response, Status};
use ursa_model::Timestamp;
use ursa_proto::peer::{
    QuotaAnswer, QuotaRequest,
    quotas_client::QuotasClient,
    quotas_server::{Quotas as Service, QuotasServer},
};
use ursa_store::Store;
use ursa_sync::quotas::{QuotaGrantor, QuotaLedger};

use crate::group::PeerNodeIdFn;

/// Grants shared quotas on the leader, and forwards requests to the leader on other nodes. Clones share the ledger.
#[derive(Clone)]
pub(crate) struct LeadersQuotas {
    store: Store,
    ledger: Arc<Mutex<QuotaLedger>>,
}

impl LeadersQuotas {
    pub(crate) fn new(store: Store) -> Self {
        Self {
            store,
            ledger: Arc::default(),
        }
    }

    /// Builds the gRPC routes on which the leader receives quota requests from the other nodes.
    pub(crate) fn routes(&self, node_of: PeerNodeIdFn) -> Router {
        let service = QuotasServer::new(ForNodes {
            quotas: self.clone(),
            node_of,
        });
        // Remove the fallback handler. This router is later merged with another router that has one, and axum allows only one.
        tonic::service::Routes::new(service).into_axum_router().reset_fallback()
    }

    /// Grants quotas, if this node is the leader.
    fn count(&self, request: &QuotaRequest) -> Option<Result<QuotaAnswer, Status>> {
        let status = self.store.status();
        let leads = status.leader == Some(status.node_id);
        leads.then(|| self.ledger.lock().take(Timestamp::now().0, request))
    }
}

impl QuotaGrantor for LeadersQuotas {
    fn take(&self, request: QuotaRequest) -> BoxFuture<'static, Result<QuotaAnswer, Status>> {
        let this = self.clone();
        Box::pin(async move {
            if let Some(answer) = this.count(&request) {
                return answer;
            }
            let leader = this.store.status().leader.zip(this.store.peers());
            let (leader, peers) = leader.ok_or_else(|| Status::unavailable("the global control plane has no leader at the moment"))?;
            let answer = QuotasClient::new(peers.channel(leader)).take(request).await?;
            Ok(answer.into_inner())
        })
    }
}

struct ForNodes {
    quotas: LeadersQuotas,
    node_of: PeerNodeIdFn,
}

#[tonic::async_trait]
impl Service for ForNodes {
    async fn take(&self, request: Request<QuotaRequest>) -> Result<Response<QuotaAnswer>, Status> {
        (self.node_of)(request.extensions()).ok_or_else(|| Status::unauthenticated("no certificate of a node"))?;
        match self.quotas.count(request.get_ref()) {
            Some(answer) => answer.map(Response::new),
            None => Err(Status::unavailable("this node does not lead any more")),
        }
    }
}
