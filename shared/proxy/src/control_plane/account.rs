//! Exchanges a Pod's ServiceAccount token, which expires after an hour, for a dataplane token that lives as long as the proxy. The zone control plane
//! verifies the ServiceAccount token with the cluster.
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::StatusCode;
use serde::{Deserialize, Serialize};
use tracing::warn;
use ursa_runtime::config::RedactedValue;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::{Backoff, CancellationToken, fs};

use super::address::ControlPlaneAddress;
use super::client::{ControlPlaneClient, Error, Outcome, RequestKind, RetryableFailure, reason};
use crate::token::DataplaneToken;

/// Maximum token size. A typical one has a few KiB.
const MAX_TOKEN: u64 = 64 * 1024;
/// Shortest and longest pause after a refusal, for a proxy that runs from its stored configuration.
const PAUSE_REFUSED: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Request<'a> {
    mesh: &'a str,
    name: &'a str,
    account_token: &'a str,
}

#[derive(Deserialize)]
struct Answer {
    token: String,
}

impl ControlPlaneClient {
    /// Exchanges the ServiceAccount token in `file` for a dataplane token. Retries with the same time limit as the bootstrap request,
    /// because the Kubernetes cluster may not know the Pod yet.
    ///
    /// # Errors
    /// The control plane rejects the token, or no control plane responds in time.
    pub(crate) async fn exchange_token(
        &self,
        mesh: &str,
        name: &str,
        file: &Path,
        cancel: &CancellationToken,
    ) -> Result<RedactedValue<String>, Error> {
        let question = RequestKind {
            what: "token of this Pod",
            path: "/token",
            judge,
        };
        let body = || {
            // Read the file for each attempt, because the kubelet renews the token.
            let token = fs::read_bounded(file, MAX_TOKEN).map_err(|source| Error::Account {
                file: file.to_owned(),
                source,
            })?;
            let account_token = String::from_utf8_lossy(&token);
            let request = Request {
                mesh,
                name,
                account_token: account_token.trim(),
            };
            Ok(Bytes::from(serde_json::to_vec(&request).expect("texts are always JSON")))
        };
        let (_, token) = self.ask(question, body, cancel).await?;
        Ok(token)
    }

    /// Returns the work that gets the token of a Pod which starts from its stored configuration. Until it is done, no other request is
    /// sent, because the control plane would refuse it.
    pub(crate) fn exchange_token_later(
        &self,
        proxy: [&str; 2],
        file: PathBuf,
        token: DataplaneToken,
        work_dir: &Path,
    ) -> BoxFuture<'static, ()> {
        self.set_awaits_token(true);
        let (client, [mesh, name], work_dir) = (self.clone(), proxy.map(str::to_owned), work_dir.to_owned());
        Box::pin(async move {
            let (mut pause, never) = (Backoff::new(PAUSE_REFUSED.0, PAUSE_REFUSED.1), CancellationToken::new());
            let given = loop {
                match client.exchange_token(&mesh, &name, &file, &never).await {
                    Ok(given) => break given,
                    Err(Error::GaveUp { .. }) => continue,
                    Err(Error::Unreachable) => pause.reset(),
                    Err(error) => warn!(error = %ErrorChain(&error), "this Pod gets no token, and keeps its configuration"),
                }
                pause.wait(&never).await;
            };
            while let Err(error) = token.replace(given.clone(), &work_dir) {
                warn!(%error, "cannot pass the token to Envoy");
                pause.wait(&never).await;
            }
            client.store().note_admitted();
            client.set_awaits_token(false);
        })
    }
}

fn judge(control_plane: &ControlPlaneAddress, status: StatusCode, body: &[u8]) -> Outcome<RedactedValue<String>> {
    match status {
        StatusCode::OK => match serde_json::from_slice::<Answer>(body) {
            Ok(answer) => Outcome::Done(RedactedValue::new(answer.token)),
            Err(_) => Outcome::Again(RetryableFailure::Status(status, "the answer has no token".to_owned())),
        },
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Outcome::Final(Error::Refused {
            control_plane: control_plane.clone(),
            status,
            reason: reason(body),
        }),
        status => Outcome::Again(RetryableFailure::Status(status, reason(body))),
    }
}
