//! The REST API of resources: one axum router for global and zone control planes, which differ by [`ControlPlaneMode`].
//!
//! Input: HTTP requests. Output: Kuma-compatible responses, changesets to a [`ApiBackend`], audit events (tracing target `audit`), and
//! timestamps for latency measurements.
//!
//! Each group of modules uses only those before it: `base`, `access`, `routing`, `warnings`, `streaming`, `reading`, `inspecting`,
//! `writing`, `credentials`, `describing`. A module declares its routes with [`routes!`], beside their handlers.
//!
//! Invariants:
//! - Writes, and reads of Secret, GlobalSecret and `/config`, need an administrator's token, or one whose user has a role that allows it. No address is
//!   trusted, not even loopback.
//! - Every body, list and query is bounded.
//! - Every response has a header with the store revision that it is based on.
//!
//! Source: Kuma, `pkg/api-server`. TLS and connections are in ursa-runtime, the state in ursa-store.
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

use std::{sync::Arc, time::Duration};

use serde_json::Value;
use ursa_backend::{ApiBackend, BoxFuture, ControlPlaneMode};
use ursa_diagnosis::check::plane::SelfCheckInput;
use ursa_model::Kind;
use ursa_runtime::PropagationLog;
use ursa_state::events::EventRecorder;

mod access;
mod base;
mod credentials;
mod describing;
mod inspecting;
mod reading;
mod router;
mod routing;
mod streaming;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod warnings;
mod writing;

pub use access::auth::{AccessConfig, ApiCaller, ApiUser};
pub use access::oidc;
pub use base::reply::{HandlerResult, RawHandlerResult, ok, reply};
pub use base::{error::Error, parameters};
pub use credentials::records::{absent_zones, watched_user_tokens};
pub use inspecting::health::{health_evidence, zone_checks};
pub use reading::in_effect::IN_EFFECT_HEADER;
pub use reading::wait::{APPLIED_HEADER, WAIT_HEADER};
pub use router::{router, router_with};
pub use routing::call::{HISTORY_HEADER, IDEMPOTENCY_HEADER, REQUEST_ID_HEADER, REVISION_HEADER, RequestContext, STALE_HEADER};
pub use routing::operation::{ApiOperation, RequiredPermission};
pub use routing::route::{ApiRoute, RouteHandler};
pub use routing::{gui::GuiFiles, input::TypedBody};
pub use warnings::ResourceWarningChecker;
pub use writing::propose_error;

/// A function that returns what the control plane knows about itself.
pub type SelfCheckSource = Arc<dyn Fn() -> BoxFuture<'static, SelfCheckInput> + Send + Sync>;

/// The content of `GET /`.
#[derive(Clone, Debug)]
pub struct ServerInfo {
    pub hostname: String,
    /// The version to report. kumactl prints a warning unless it equals kumactl's own version or contains `preview`.
    pub version: String,
    /// The id that distinguishes this process from the other replicas of its control plane.
    pub instance_id: String,
    /// The version of Kuma with whose APIs this program is compatible.
    pub based_on_kuma: Option<String>,
}

impl ServerInfo {
    /// The version reported unless configured otherwise.
    pub const DEFAULT_VERSION: &str = concat!("3.0.0-preview.ursa.", env!("CARGO_PKG_VERSION"));
}

/// Bounds of one request. The number of connections, headers and streams is bounded by `ursa_runtime::serve::ListenerLimits`.
#[derive(Clone, Debug)]
pub struct RequestLimits {
    /// Maximum size of a request body, in bytes. Default 2 MiB. A resource has a few KiB, and a secret at most 1 MiB of base64.
    pub max_body: usize,
    /// Timeout for receiving a request body. Default 10 s, as in Kuma.
    pub body_timeout: Duration,
}

impl Default for RequestLimits {
    fn default() -> Self {
        Self {
            max_body: 2 * 1024 * 1024,
            body_timeout: Duration::from_secs(10),
        }
    }
}

/// Everything the router needs.
pub struct ApiContext {
    pub site: ControlPlaneMode,
    pub backend: Arc<dyn ApiBackend>,
    pub info: ServerInfo,
    /// The effective configuration for `GET /config`, its secrets masked already.
    pub config: Value,
    /// Records when each write was received and committed, for latency measurements. Only the global control plane records these times,
    /// because a zone numbers its revisions differently.
    pub stages: PropagationLog,
    pub access: AccessConfig,
    pub limits: RequestLimits,
    /// Whether all writes over REST are refused, like Kuma's `apiServer.readOnly`.
    pub read_only: bool,
    /// Connection details for enrolled machines. `None` disables enrolment.
    pub entrance: Option<EnrolmentEndpoint>,
    /// Records events for denied access and issued tokens.
    pub events: EventRecorder,
    /// The OpenID Connect provider for user authentication. With `None`, only this control plane's own tokens are accepted.
    pub provider: Option<oidc::OidcVerifier>,
    /// The files that are served at `/gui/`. Default: none.
    pub gui: GuiFiles,
    /// The links that the GUI shows beside a service.
    pub links: Vec<ursa_api::index::ExternalLink>,
    /// The input of the checks of this control plane itself. With `None`, `GET /_health` checks only the mesh.
    pub plane: Option<SelfCheckSource>,
}

/// How a machine that has enrolled reaches this control plane.
#[derive(Clone, Debug)]
pub struct EnrolmentEndpoint {
    /// The CA of this control plane's server certificates, PEM.
    pub ca_pem: Arc<str>,
    /// The port for zones (at a global control plane) or for proxies (at a zone).
    pub port: u16,
}

impl ApiContext {
    /// Creates an API with the default access rules and limits.
    pub fn new(site: ControlPlaneMode, backend: Arc<dyn ApiBackend>, info: ServerInfo, config: Value, stages: PropagationLog) -> Self {
        Self {
            site,
            backend,
            info,
            config,
            stages,
            access: AccessConfig::default(),
            limits: RequestLimits::default(),
            read_only: false,
            entrance: None,
            events: EventRecorder::default(),
            provider: None,
            gui: &[],
            links: Vec::new(),
            plane: None,
        }
    }

    pub(crate) fn is_read_only(&self, kind: Kind) -> bool {
        self.read_only || self.site.is_read_only(kind)
    }
}
