//! The HTTPS server of the webhooks. It starts before the election and stops last, so a change of the active Pod does not interrupt it.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result};
use axum::{
    Router,
    extract::State,
    http::{HeaderValue, header::CONNECTION},
    middleware::map_response_with_state,
    response::Response,
};
use tracing::info;
use ursa_runtime::{
    CancellationToken,
    lease::Deadline,
    serve::{self, ListenerLimits, ListenerMetricFamilies},
    tasks::{TaskExitPolicy, TaskGroup},
    tls::{ServerTls, TlsVersions},
};

/// For this long before it stops, the server closes each connection with its answer. The API server keeps using its HTTP/1.1 connections
/// after a Pod has left the Service, and a request fails if it crosses the closing of an idle one. Source: Kubernetes,
/// `staging/src/k8s.io/apiserver/pkg/util/webhook/client.go`.
const CLOSING: Duration = Duration::from_millis(500);
/// Time that running requests get to finish.
const GRACE: Duration = Duration::from_secs(5);

/// The tasks that serve the webhooks.
#[derive(Default)]
pub(crate) struct Server {
    tasks: TaskGroup,
    closing: CancellationToken,
}

async fn announce_close(State(closing): State<CancellationToken>, mut response: Response) -> Response {
    if closing.is_cancelled() {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

impl Server {
    /// Starts to serve `router`.
    ///
    /// # Errors
    /// The port is taken.
    pub(crate) async fn start(
        &self,
        address: SocketAddr,
        router: Router,
        tls: &ServerTls,
        listeners: &ListenerMetricFamilies,
    ) -> Result<()> {
        let listener = serve::bind(address)
            .await
            .with_context(|| format!("cannot listen on {address} for webhooks; the chart value is controlPlane.webhooks.port"))?;
        let limits = ListenerLimits {
            metrics: listeners.metrics("webhooks"),
            ..ListenerLimits::default()
        };
        let router = router.layer(map_response_with_state(self.closing.clone(), announce_close));
        let (config, tasks) = (tls.server_config_for(&["http/1.1"], TlsVersions::Tls12AndTls13), self.tasks.clone());
        tls.keep_fresh(&self.tasks);
        info!(server = "webhooks", %address, "listening");
        self.tasks.spawn("webhooks", TaskExitPolicy::Shutdown, move |cancel| {
            serve::https(listener, config, router, limits, tasks, cancel)
        });
        Ok(())
    }

    /// Leads the API server away from this Pod, and finishes the running requests.
    pub(crate) async fn stop(&self) {
        self.closing.cancel();
        Deadline::after(CLOSING).passed().await;
        self.tasks.shutdown(GRACE).await;
    }
}
