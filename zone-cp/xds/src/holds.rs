//! Messages that make Envoy hold a request until the control plane has scaled the service up from
//! zero. They use Envoy's external authorization protocol, and the answer always allows the
//! request. Source: Envoy, `service/auth/v3/external_auth.proto`.

use crate::message;
use std::{collections::HashMap, time::Duration};

use envoy_types::pb::google::rpc::Status;
use serde::Serialize;

pub use envoy_types::pb::envoy::service::auth::v3::{
    CheckRequest, CheckResponse,
    authorization_server::{Authorization as HoldService, AuthorizationServer as HoldServer},
};

/// Maximum time for which Envoy holds a request back while its service is scaled up from zero.
pub const MAX_HOLD_TIME: Duration = Duration::from_secs(60);

const MESH: &str = "mesh";
const SERVICES: &str = "services";

/// The services that must be scaled up from zero before Envoy may forward the waiting requests of a route.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ScaleFromZeroHold {
    pub mesh: String,
    /// Names of MeshServices.
    pub services: Vec<String>,
}

impl ScaleFromZeroHold {
    /// Returns the context that a route adds to each authorization request.
    pub fn context(&self) -> HashMap<String, String> {
        [(MESH.into(), self.mesh.clone()), (SERVICES.into(), self.services.join(" "))].into()
    }

    pub fn of(question: &CheckRequest) -> Option<Self> {
        let context = &question.attributes.as_ref()?.context_extensions;
        Some(Self {
            mesh: context.get(MESH)?.clone(),
            services: context.get(SERVICES)?.split(' ').map(str::to_owned).collect(),
        })
    }
}

/// Returns the answer that lets a held request continue.
pub fn release() -> CheckResponse {
    message!(CheckResponse {
        status: Some(Status::default()),
    })
}
