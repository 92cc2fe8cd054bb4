//! Lets [`ursa_test_kit::at_rest`] ask real control planes through their REST API.
use std::path::PathBuf;

use futures::future::LocalBoxFuture;
use serde_json::Value;
use ursa_test_kit::at_rest::{self, InspectedControlPlane};

use crate::client::{ConnectionMode, TestHttpClient};

const IN_EFFECT: &str = "/_in-effect";
const CLUSTER: &str = "/cluster";

/// A client of a control plane's API.
pub trait ControlPlaneApiFetcher: Sync {
    /// Sends a GET request on a new connection, and returns the JSON of a successful response.
    fn fetch(&self, path: &str) -> impl Future<Output = anyhow::Result<Value>>;
}

impl ControlPlaneApiFetcher for TestHttpClient {
    async fn fetch(&self, path: &str) -> anyhow::Result<Value> {
        Ok(self.clone().with_mode(ConnectionMode::NewConnection).get_json(path).await?)
    }
}

/// Waits until the mesh is at rest. Each of `reporting` is asked about its proxies, which for a global control plane are those of all
/// zones. Each of `others` is asked only for its revision.
///
/// # Errors
/// If a proxy lags, an Envoy behind `admin_sockets` is warming, or a revision does not stand still.
pub async fn check<C: ControlPlaneApiFetcher>(reporting: &[C], others: &[C], admin_sockets: &[PathBuf]) -> Result<(), String> {
    let reporting = reporting.iter().map(|client| Question { client, path: IN_EFFECT });
    let questions: Vec<_> = reporting
        .chain(others.iter().map(|client| Question { client, path: CLUSTER }))
        .collect();
    let planes: Vec<&dyn InspectedControlPlane> = questions.iter().map(|question| question as &dyn InspectedControlPlane).collect();
    at_rest::check(&planes, admin_sockets).await
}

struct Question<'a, C> {
    client: &'a C,
    path: &'static str,
}

impl<C: ControlPlaneApiFetcher> InspectedControlPlane for Question<'_, C> {
    fn revision_in_effect(&self) -> LocalBoxFuture<'_, Result<u64, String>> {
        Box::pin(async {
            let Self { client, path } = *self;
            let answer = client.fetch(path).await.map_err(|error| format!("GET {path}: {error:#}"))?;
            let revision = answer["revision"]
                .as_u64()
                .filter(|_| path == CLUSTER || answer["inEffect"] == true);
            revision.ok_or_else(|| format!("GET {path}: {answer}"))
        })
    }
}
