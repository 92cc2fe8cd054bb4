//! A test HTTP server that plays the application behind a proxy.
use std::net::SocketAddr;

use axum::Router;
use axum::routing::get;
use tokio::net::TcpListener;
use tokio::sync::watch;
use ursa_runtime::{TaskExitPolicy, TaskGroup, serve};
use ursa_test_kit::{network, wait};

/// Body of every answer.
pub const BODY: &str = "whole";

/// An HTTP server that answers `/` at once, and `/slow` only after [`FakeApp::release`]. Ends with the [`TaskGroup`] it was started in.
pub struct FakeApp {
    /// The address that the server listens on.
    pub address: SocketAddr,
    waiting: watch::Receiver<usize>,
    release: watch::Sender<bool>,
}

impl FakeApp {
    /// Starts the server.
    ///
    /// # Panics
    /// There is no free port.
    pub async fn start(tasks: &TaskGroup) -> Self {
        let listener = TcpListener::bind(network::next_address()).await.expect("a free port");
        let address = listener.local_addr().expect("an address");
        let (arrived, waiting) = watch::channel(0);
        let (release, released) = watch::channel(false);
        let slow = move || {
            let (arrived, mut released) = (arrived.clone(), released.clone());
            async move {
                arrived.send_modify(|count| *count += 1);
                let _ = released.wait_for(|go| *go).await;
                BODY
            }
        };
        let app = Router::new().route("/", get(|| async { BODY })).route("/slow", get(slow));
        let owner = tasks.clone();
        tasks.spawn("app", TaskExitPolicy::Ignore, |cancel| {
            serve::http(listener, app, serve::ListenerLimits::default(), owner, cancel)
        });
        Self { address, waiting, release }
    }

    /// Lets the server answer the requests for `/slow`.
    pub fn release(&self) {
        self.release.send_replace(true);
    }

    /// Waits until a request for `/slow` has arrived.
    pub async fn slow_request_arrived(&self) {
        wait::until("a request for /slow", async || *self.waiting.borrow() > 0).await;
    }
}
