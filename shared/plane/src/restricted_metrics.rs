//! Metrics that tell who calls whom. `/metrics` of the diagnostics port adds them only for the scrapers that may read them.
//!
//! Other scrapers get the remaining metrics, also with a wrong token: an error would make a healthy node look down.

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use axum::{
    Router,
    extract::{Request, State},
    http::{HeaderValue, StatusCode, header},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
};
use prometheus_client::encoding::text::{encode, encode_registry};
use sha2::{Digest, Sha256};
use tokio::task::spawn_blocking;
use tracing::warn;
use ursa_runtime::{SharedMetricsRegistry, diagnostics::OPENMETRICS, text};

/// Maximum size of the token's file.
const MAX_FILE: u64 = 64 * 1024;

/// Who may read the restricted metrics.
#[derive(Clone, Debug)]
pub enum MetricsReaders {
    /// Everybody who reaches the diagnostics port.
    Everybody,
    /// Scrapers whose Bearer token is in this file. It is read for each request, so the token can change.
    WithToken(PathBuf),
}

impl MetricsReaders {
    async fn include(&self, authorization: Option<HeaderValue>) -> bool {
        let Self::WithToken(path) = self else { return true };
        let Some(given) = authorization.as_ref().and_then(|value| value.as_bytes().strip_prefix(b"Bearer ")) else {
            return false;
        };
        let file = path.clone();
        match spawn_blocking(move || text::read(&file, MAX_FILE))
            .await
            .unwrap_or_else(|error| Err(error.into()))
        {
            // Compare digests, so that the time of the comparison tells nothing about the token.
            Ok(token) => !token.trim().is_empty() && Sha256::digest(token.trim()) == Sha256::digest(given),
            Err(error) => {
                warn!(file = %path.display(), %error, "cannot read the token for the metrics of calls");
                false
            }
        }
    }
}

/// The restricted metrics of a process, once the program has published them. Clones share them.
#[derive(Clone, Default)]
pub struct RestrictedMetrics(Arc<OnceLock<(SharedMetricsRegistry, MetricsReaders)>>);

impl RestrictedMetrics {
    /// Serves `metrics` to `readers`. Only the first call has an effect.
    pub fn publish(&self, metrics: SharedMetricsRegistry, readers: MetricsReaders) {
        self.0.get_or_init(|| (metrics, readers));
    }

    /// Adds these metrics to `/metrics` of `diagnostics`, which serves `public`.
    pub(crate) fn add_to(&self, diagnostics: Router, public: SharedMetricsRegistry) -> Router {
        diagnostics.layer(from_fn_with_state((self.clone(), public), serve))
    }
}

async fn serve(State((restricted, public)): State<(RestrictedMetrics, SharedMetricsRegistry)>, request: Request, next: Next) -> Response {
    let (is_scrape, authorization) = (
        request.uri().path() == "/metrics",
        request.headers().get(header::AUTHORIZATION).cloned(),
    );
    let Some((metrics, readers)) = restricted.0.get().filter(|_| is_scrape) else {
        return next.run(request).await;
    };
    if !readers.include(authorization).await {
        return next.run(request).await;
    }
    let mut text = String::new();
    let begun = encode_registry(&mut text, &public.lock());
    match begun.and_then(|()| encode(&mut text, &metrics.lock())) {
        Ok(()) => ([(header::CONTENT_TYPE, OPENMETRICS)], text).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

#[cfg(test)]
mod tests {
    use axum::body::{Body, to_bytes};
    use prometheus_client::metrics::counter::Counter;
    use tower::ServiceExt;
    use ursa_runtime::{PropagationLog, Readiness, diagnostics};

    use super::*;

    fn registry(name: &str) -> SharedMetricsRegistry {
        let (registry, counter): (_, Counter) = (diagnostics::new_registry(), Counter::default());
        registry.lock().register(name, "Counted", counter);
        registry
    }

    async fn shows_calls(readers: MetricsReaders, authorization: &str) -> bool {
        let (public, restricted) = (registry("starts"), RestrictedMetrics::default());
        let router = restricted.add_to(
            diagnostics::router(Readiness::new(), public.clone(), PropagationLog::new(1)),
            public,
        );
        restricted.publish(registry("calls"), readers);
        let request = Request::get("/metrics").header(header::AUTHORIZATION, authorization);
        let response = router.oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
        let text = String::from_utf8(to_bytes(response.into_body(), usize::MAX).await.unwrap().to_vec()).unwrap();
        assert!(
            text.contains("starts_total") && text.ends_with("# EOF\n") && text.matches("# EOF").count() == 1,
            "{text}"
        );
        text.contains("calls_total")
    }

    #[tokio::test]
    async fn restricted_metrics_need_the_token_of_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("token");
        let shows = async |authorization: &str| shows_calls(MetricsReaders::WithToken(file.clone()), authorization).await;
        assert!(!shows("Bearer secret").await, "the file is missing");
        std::fs::write(&file, "\n").unwrap();
        assert!(!shows("Bearer ").await, "an empty file lets nobody in");
        std::fs::write(&file, "secret\n").unwrap();
        assert_eq!(
            [shows("").await, shows("Bearer other").await, shows("Bearer secret").await],
            [false, false, true]
        );
        assert!(shows_calls(MetricsReaders::Everybody, "").await);
    }
}
