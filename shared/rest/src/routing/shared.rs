//! The state that all handlers of one API share: authentication, concurrency limits and caches.

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
};

use http::HeaderMap;
use time::OffsetDateTime;
use tokio::sync::Semaphore;
use ursa_pki::token;
use ursa_state::ResourceCatalog;

use super::operation::{ApiOperation, RequiredPermission};
use crate::ApiContext;
use crate::access::{ApiUser, Authenticator, bearer};

/// Maximum number of concurrent requests that read history. Each may use a CPU for seconds. Administrators have a separate limit of the same size.
pub(crate) const MAX_HISTORY_READERS: usize = 2;
/// Maximum number of concurrent waiting requests. It is low because each of them checks all zones whenever any zone reports progress.
pub(crate) const MAX_WAITERS: usize = 64;
/// Maximum number of clients that may stream events at the same time.
pub(crate) const MAX_FOLLOWERS: usize = 64;
/// Maximum number of taps at the same time.
const MAX_TAPS: usize = 16;
/// Maximum number of watching clients. Administrators have a separate limit of the same size. Each client takes some tens of KiB.
pub(crate) const MAX_WATCHERS: usize = 4096;

/// State that all handlers share.
pub(crate) struct Shared {
    pub(crate) api: ApiContext,
    pub(crate) authenticator: Authenticator,
    /// One permit for each request that may wait until the zones have stored a change.
    pub(crate) waiters: Arc<Semaphore>,
    /// One permit for each client that may stream the event log.
    pub(crate) followers: Arc<Semaphore>,
    /// One permit for each tap.
    pub(crate) taps: Arc<Semaphore>,
    /// Permits for clients that watch lists: one set for users, one for administrators.
    pub(crate) watchers: [Arc<Semaphore>; 2],
    /// The declarations of all routes.
    pub(crate) operations: Vec<ApiOperation>,
    /// The query parameters of all routes that ignore unknown ones.
    pub(crate) lenient_parameters: Vec<&'static str>,
    /// The paths of the routes that need no user token.
    pub(crate) public: Vec<String>,
    /// The paths of the routes that work without a Raft leader.
    pub(crate) without_leader: Vec<String>,
    /// The OpenAPI document, built on first request.
    pub(crate) openapi: OnceLock<serde_json::Value>,
    /// Permits for requests that read history: one set for users, one for administrators.
    pub(crate) history_readers: [Arc<Semaphore>; 2],
}

impl Shared {
    pub(crate) fn new(api: ApiContext, operations: Vec<ApiOperation>) -> Self {
        let permits = |count| Arc::new(Semaphore::new(count));
        let paths = |wanted: fn(&&ApiOperation) -> bool| Vec::from_iter(operations.iter().filter(wanted).map(|route| route.path.clone()));
        let lenient = operations.iter().filter(|route| route.lenient).flat_map(ApiOperation::parameters);
        Self {
            api,
            authenticator: Authenticator::default(),
            waiters: permits(MAX_WAITERS),
            followers: permits(MAX_FOLLOWERS),
            taps: permits(MAX_TAPS),
            watchers: [MAX_WATCHERS; 2].map(permits),
            history_readers: [MAX_HISTORY_READERS; 2].map(permits),
            lenient_parameters: BTreeSet::from_iter(lenient.map(|known| known.name)).into_iter().collect(),
            public: paths(|route| route.right == RequiredPermission::Public),
            without_leader: paths(|route| route.without_leader),
            operations,
            openapi: OnceLock::new(),
        }
    }

    /// Authenticates a request. Returns the user, and the token's id if this control plane issued the token.
    pub(crate) fn authenticate(
        &self,
        catalog: &ResourceCatalog,
        headers: &HeaderMap,
        now: OffsetDateTime,
    ) -> Result<(ApiUser, Option<String>), token::Error> {
        let token = bearer(headers);
        match self
            .api
            .provider
            .as_ref()
            .zip(token)
            .filter(|(provider, token)| provider.issued(token))
        {
            Some((provider, token)) => provider.user(token, now).map(|user| (user, None)),
            None => self.authenticator.authenticate(catalog, headers, now),
        }
    }

    /// Why a token was rejected, for the audit log.
    pub(crate) fn why_refused(&self, headers: &HeaderMap, reason: &token::Error) -> String {
        let provider = self.api.provider.as_ref().zip(bearer(headers));
        let explained = provider.and_then(|(provider, token)| provider.explain(token));
        explained.unwrap_or_else(|| reason.to_string())
    }
}
