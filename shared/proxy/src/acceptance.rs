//! Keeps a new proxy unready until its zone says that it may serve (`POST /acceptance`). Envoy reports that it is live even if it has refused
//! its configuration, or has waited 15 s in vain for routes, endpoints or certificates. Source: Envoy, `initial_fetch_timeout` in
//! `source/extensions/config_subscription/grpc/grpc_subscription_impl.cc`.
//!
//! After a start from the stored configuration, it is enough that Envoy has accepted all of that.
//!
//! A later refusal does not make the proxy unready, because Envoy keeps its earlier configuration.
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::watch;
use tracing::warn;
use ursa_runtime::{CancellationToken, ReadinessGuard};

use crate::control_plane::DnsTableWatcher;
use crate::readiness::SupervisorPhase;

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

    /// Follows the zone's answers. Drops `not_ready` when the proxy may serve, or if the zone is too old to tell. Only an ingress
    /// goes on after that, so that a sidecar costs the zone no further connection.
    pub(crate) async fn follow(
        self,
        feed: DnsTableWatcher,
        mut phases: watch::Receiver<SupervisorPhase>,
        not_ready: [ReadinessGuard; 2],
        is_ingress: bool,
    ) {
        if phases.wait_for(|phase| !matches!(phase, SupervisorPhase::Starting)).await.is_err() {
            return;
        }
        let (not_ready, done) = (Mutex::new(Some(not_ready)), CancellationToken::new());
        let changed = |Answer { serves, refusal }: Answer| {
            self.0.store(refusal.is_some(), Ordering::Release);
            not_ready.lock().take_if(|_| serves);
            match refusal {
                _ if serves && !is_ingress => done.cancel(),
                Some(reason) if serves => warn!(reason, "this ingress serves without a part of its configuration"),
                Some(reason) => warn!(reason, "this proxy gets no calls: correct the cause, or use the previous version"),
                None => {}
            }
        };
        let restored = async {
            feed.store().restored().await;
            not_ready.lock().take();
            if is_ingress {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            _ = done.run_until_cancelled(feed.follow_acceptance(changed)) => {}
            () = restored => {}
        }
        self.0.store(false, Ordering::Release);
    }
}
