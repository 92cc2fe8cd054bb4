//! A server that records the JSON documents that are posted to it, such as notifications.
use std::convert::Infallible;
use std::sync::Arc;

use http_body_util::BodyExt;
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::{net::TcpListener, task::JoinSet, time::Instant};

/// The messages that a webhook has received, and its rules for refusing messages.
#[derive(Default)]
struct State {
    documents: Vec<Value>,
    times: Vec<Instant>,
    refusal: Option<(String, u32)>,
}

/// A running webhook. Dropping it stops the server.
pub struct FakeWebhook {
    /// The URL to post to.
    pub url: String,
    state: Arc<Mutex<State>>,
    _server: JoinSet<()>,
}

impl FakeWebhook {
    /// Starts a webhook at a free loopback port.
    ///
    /// # Panics
    /// If there is no such port.
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}/hook", listener.local_addr().expect("the listener is bound"));
        let state = Arc::<Mutex<State>>::default();
        let (mut server, recorded) = (JoinSet::new(), state.clone());
        server.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let recorded = recorded.clone();
                let service = service_fn(move |request| record(request, recorded.clone()));
                connections.spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        Self {
            url,
            state,
            _server: server,
        }
    }

    /// Returns the posted documents, oldest first. A body that is not JSON appears as `null`.
    #[must_use]
    pub fn documents(&self) -> Vec<Value> {
        self.state.lock().documents.clone()
    }

    /// Returns when each document has arrived.
    #[must_use]
    pub fn times(&self) -> Vec<Instant> {
        self.state.lock().times.clone()
    }

    /// Answers the documents that contain `words` with status 400, and with a `Retry-After` of this many seconds. They are still recorded.
    pub fn refuse(&self, words: &str, seconds: u32) {
        self.state.lock().refusal = Some((words.to_owned(), seconds));
    }

    /// Returns the texts of the Slack messages that contain `words`, oldest first.
    #[must_use]
    pub fn texts_with(&self, words: &str) -> Vec<String> {
        let text = |document: Value| Some(document["text"].as_str()?.to_owned());
        self.documents()
            .into_iter()
            .filter_map(text)
            .filter(|text| text.contains(words))
            .collect()
    }

    /// Waits for a Slack message that contains `words`, and returns its text.
    pub async fn wait_for(&self, words: &str) -> String {
        let what = format!("a message has {words:?}");
        let wait = crate::wait::ConditionWaiter::new(&what).deadline(std::time::Duration::from_secs(100));
        wait.context(|| format!("{:#?}", self.texts_with("")))
            .until(async || self.texts_with(words).pop())
            .await
    }
}

async fn record(request: Request<Incoming>, state: Arc<Mutex<State>>) -> Result<Response<String>, Infallible> {
    let mut response = Response::new("ok".to_owned());
    if let Ok(body) = request.into_body().collect().await {
        let (document, mut state): (Value, _) = (serde_json::from_slice(&body.to_bytes()).unwrap_or_default(), state.lock());
        if let Some((_, seconds)) = state.refusal.as_ref().filter(|(words, _)| document.to_string().contains(words)) {
            *response.status_mut() = hyper::StatusCode::BAD_REQUEST;
            response.headers_mut().insert(hyper::header::RETRY_AFTER, (*seconds).into());
        }
        state.documents.push(document);
        state.times.push(Instant::now());
    }
    Ok(response)
}
