//! Keeps an ingress unready until its zone gives it calls. Envoy reports that it is live even if it has refused its configuration, so only
//! the zone knows (`POST /acceptance`). A later refusal does not make the ingress unready, because Envoy keeps its earlier configuration.
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use serde::Deserialize;
use tokio::sync::watch;
use tracing::warn;
use ursa_runtime::ReadinessGuard;

use crate::control_plane::NamesFeed;
use crate::readiness::Phase;

#[derive(Deserialize)]
struct Answer {
    serves: bool,
    refusal: Option<String>,
}

/// Knows whether Envoy refuses a part of its configuration. Clones share their state.
#[derive(Clone, Default)]
pub(crate) struct Acceptance(Arc<AtomicBool>);

impl Acceptance {
    /// Builds the router for `GET /accepted`, which the installer asks. The answer has no reason, because the port may be public.
    pub(crate) fn router(&self) -> Router {
        let refuses = self.0.clone();
        let answer = move || {
            std::future::ready(match refuses.load(Ordering::Acquire) {
                true => (StatusCode::SERVICE_UNAVAILABLE, "REFUSED"),
                false => (StatusCode::OK, "ACCEPTED"),
            })
        };
        Router::new().route("/accepted", get(answer))
    }

    /// Follows the zone's answers. Drops `not_ready` when the ingress gets calls, or if the zone is too old to tell.
    pub(crate) async fn follow(self, feed: NamesFeed, mut phases: watch::Receiver<Phase>, not_ready: [ReadinessGuard; 2]) {
        if phases.wait_for(|phase| !matches!(phase, Phase::Starting)).await.is_err() {
            return;
        }
        let mut not_ready = Some(not_ready);
        let changed = |Answer { serves, refusal }: Answer| {
            self.0.store(refusal.is_some(), Ordering::Release);
            not_ready.take_if(|_| serves);
            match refusal {
                Some(reason) if serves => warn!(reason, "this ingress serves without a part of its configuration"),
                Some(reason) => warn!(reason, "this ingress gets no calls: correct the cause, or use the previous version"),
                None => {}
            }
        };
        feed.follow_acceptance(changed).await;
        self.0.store(false, Ordering::Release);
    }
}
