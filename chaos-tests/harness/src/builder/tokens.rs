//! Requests the tokens of zones and proxies from a control plane, and saves them in files.
use std::path::PathBuf;

use anyhow::Context as _;
use serde_json::{Value, json};

use super::MeshBuilder;
use crate::client::{TestHttpClient, TimedResponse};
use crate::processes::wait::until;

/// An administrator's client of a control plane that issues tokens.
pub trait TokenIssuer {
    /// Requests a token of this kind (`dataplane` or `zone`), once.
    fn issue(&self, kind: &str, claims: &Value) -> impl Future<Output = anyhow::Result<String>>;
}

impl TokenIssuer for TestHttpClient {
    async fn issue(&self, kind: &str, claims: &Value) -> anyhow::Result<String> {
        let path = format!("/tokens/{kind}");
        let answer = self.post(&path, claims).await.and_then(TimedResponse::success);
        let token = answer.with_context(|| format!("POST {path}"))?.text();
        anyhow::ensure!(token.split('.').count() == 3, "POST {path} did not answer with a token");
        Ok(token.trim().to_owned())
    }
}

impl MeshBuilder {
    /// Returns the file with the token of a process.
    #[must_use]
    pub fn token_file(&self, process: &str) -> PathBuf {
        self.path(format!("{process}.token"))
    }

    /// Saves the token with which the control plane `process` connects as `zone`. Returns its file.
    ///
    /// # Errors
    /// If there is no token in time, or the file cannot be written.
    pub async fn zone_token(&self, global: &impl TokenIssuer, zone: &str, process: &str) -> anyhow::Result<PathBuf> {
        self.save_token(global, process, "zone", json!({"zone": zone, "scope": ["cp"]}))
            .await
    }

    /// Requests a token and saves it. It retries, because a zone that has just started may not have the signing key yet.
    pub(super) async fn save_token(
        &self,
        issuer: &impl TokenIssuer,
        process: &str,
        kind: &str,
        mut claims: Value,
    ) -> anyhow::Result<PathBuf> {
        claims["validFor"] = json!(self.options.token_validity);
        let token = until(&format!("a token for {process}"), async || issuer.issue(kind, &claims).await).await?;
        self.write(self.token_file(process), &token)
    }
}
