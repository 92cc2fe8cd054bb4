//! The state that all handlers of one API share: authentication, concurrency limits and caches.

use std::sync::{Arc, OnceLock};

use http::HeaderMap;
use time::OffsetDateTime;
use tokio::sync::Semaphore;
use ursa_pki::token;
use ursa_state::Catalog;

use crate::{
    Api,
    auth::{Authenticator, User, bearer},
    feed::Feeds,
    totals::Totals,
};

/// State that all handlers share.
pub(crate) struct Shared {
    pub(crate) api: Api,
    pub(crate) authenticator: Authenticator,
    /// One permit for each request that may wait until the zones have stored a change.
    pub(crate) waiters: Arc<Semaphore>,
    /// One permit for each client that may stream the event log.
    pub(crate) followers: Arc<Semaphore>,
    /// Permits for clients that watch lists: one set for users, one for administrators.
    pub(crate) watchers: [Arc<Semaphore>; 2],
    /// The change feeds for watched lists.
    pub(crate) feeds: Feeds,
    /// The cached sizes of lists.
    pub(crate) totals: Totals,
    /// The OpenAPI document, built on first request.
    pub(crate) openapi: OnceLock<serde_json::Value>,
    /// Permits for requests that read history: one set for users, one for administrators.
    pub(crate) history_readers: [Arc<Semaphore>; 2],
}

impl Shared {
    /// Authenticates a request. Returns the user, and the token's id if this control plane issued the token.
    pub(crate) fn authenticate(
        &self,
        catalog: &Catalog,
        headers: &HeaderMap,
        now: OffsetDateTime,
    ) -> Result<(User, Option<String>), token::Error> {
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
