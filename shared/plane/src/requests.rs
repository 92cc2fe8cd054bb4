//! Measures the requests to the REST API, under the metric names that dashboards for Kuma use: `api_server_http_request_duration_seconds`
//! and `api_server_http_requests_inflight`.
//!
//! Labels are patterns of routes, known methods and status codes, so that their number is bounded whatever clients send. Connections are
//! measured in `ursa_runtime::serve`.
//!
//! Source: Kuma's metrics of these names, with the labels `handler`, `method` and `code`.

use axum::{
    Router,
    extract::{MatchedPath, Request, State},
    middleware::{self, Next},
    response::Response,
};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};
use tokio::time::Instant;

/// Upper bounds of the histogram buckets, in seconds. They are the defaults of the Prometheus client libraries, which Kuma uses too.
const BUCKETS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// Status code for a client that went away before it got an answer, as in the logs of nginx.
const GONE: u32 = 499;

/// Labels of an answered request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Answered {
    code: u32,
    /// Pattern of the route; empty if there is none.
    handler: String,
    method: &'static str,
}

/// Labels of a request that is being answered.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Handler {
    handler: String,
}

/// The metrics of the REST API. Clones share the counts.
#[derive(Clone, Debug)]
pub(crate) struct Requests {
    times: Family<Answered, Histogram, fn() -> Histogram>,
    in_flight: Family<Handler, Gauge>,
}

impl Requests {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let requests = Self {
            times: Family::new_with_constructor(|| Histogram::new(BUCKETS)),
            in_flight: Family::default(),
        };
        let help = "Time until the REST API has answered a request";
        registry.register("api_server_http_request_duration_seconds", help, requests.times.clone());
        let help = "Requests that the REST API is answering now";
        registry.register("api_server_http_requests_inflight", help, requests.in_flight.clone());
        requests
    }

    /// Wraps a router so that its requests are measured.
    pub(crate) fn measure(self, router: Router) -> Router {
        router.layer(middleware::from_fn_with_state(self, answer))
    }
}

/// A guard for a request in flight. Dropping it records the request's metrics, even if the client has disconnected.
struct Underway {
    requests: Requests,
    in_flight: Gauge,
    begin: Instant,
    answered: Answered,
}

impl Drop for Underway {
    fn drop(&mut self) {
        self.in_flight.dec();
        let times = self.requests.times.get_or_create(&self.answered);
        times.observe(self.begin.elapsed().as_secs_f64());
    }
}

async fn answer(State(requests): State<Requests>, request: Request, next: Next) -> Response {
    let handler = request.extensions().get::<MatchedPath>().map_or("", MatchedPath::as_str).to_owned();
    let in_flight = requests.in_flight.get_or_create_owned(&Handler { handler: handler.clone() });
    in_flight.inc();
    let method = known(request.method().as_str());
    let mut underway = Underway {
        requests,
        in_flight,
        begin: Instant::now(),
        answered: Answered {
            code: GONE,
            handler,
            method,
        },
    };
    let response = next.run(request).await;
    underway.answered.code = u32::from(response.status().as_u16());
    response
}

/// Returns the method as a metric label. Unknown methods become `other`, because a client can send any text.
fn known(method: &str) -> &'static str {
    let known = ["GET", "PUT", "POST", "DELETE", "HEAD", "OPTIONS", "PATCH"];
    known.into_iter().find(|known| *known == method).unwrap_or("other")
}

#[cfg(test)]
mod tests {
    use axum::{body::Body, routing::get};
    use tower::ServiceExt as _;

    use super::*;

    #[tokio::test]
    async fn requests_are_counted_by_route_and_never_by_what_clients_send() {
        let mut registry = Registry::default();
        let slow = get(std::future::pending::<&'static str>);
        let router = Router::new().route("/meshes/{name}", get(async || "here")).route("/slow", slow);
        let router = Requests::new(&mut registry).measure(router);
        for (method, path) in [
            ("GET", "/meshes/a"),
            ("GET", "/meshes/b"),
            ("BREW", "/meshes/a"),
            ("GET", "/nowhere"),
        ] {
            let request = axum::http::Request::builder().method(method).uri(path).body(Body::empty()).unwrap();
            router.clone().oneshot(request).await.unwrap();
        }
        // The client disconnects before the answer.
        let request = axum::http::Request::builder().uri("/slow").body(Body::empty()).unwrap();
        let mut slow = Box::pin(router.oneshot(request));
        assert!(futures::poll!(slow.as_mut()).is_pending());
        drop(slow);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        let count = |labels: &str| {
            let line = format!("api_server_http_request_duration_seconds_count{{{labels}}} ");
            text.lines().find_map(|l| l.strip_prefix(&line)).map(ToOwned::to_owned)
        };
        assert_eq!(
            count(r#"code="200",handler="/meshes/{name}",method="GET""#).as_deref(),
            Some("2"),
            "{text}"
        );
        assert_eq!(
            count(r#"code="405",handler="/meshes/{name}",method="other""#).as_deref(),
            Some("1"),
            "{text}"
        );
        assert_eq!(count(r#"code="404",handler="",method="GET""#).as_deref(), Some("1"), "{text}");
        assert_eq!(count(r#"code="499",handler="/slow",method="GET""#).as_deref(), Some("1"), "{text}");
        assert!(
            text.contains(r#"api_server_http_requests_inflight{handler="/meshes/{name}"} 0"#),
            "{text}"
        );
    }
}
