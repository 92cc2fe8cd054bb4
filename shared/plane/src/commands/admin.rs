//! A client of a control plane's REST API, for the commands of this program that work on a running control plane. The address and the token
//! come from flags or from the control plane's configuration file.
//!
//! The server's certificate must be signed by the configured CA. The token is sent only to that server, and is never printed.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result, bail};
use clap::Args;
use futures::future::BoxFuture;
use hyper::{HeaderMap, Method, StatusCode, http::response::Parts};
use rustls::ClientConfig;
use serde_json::Value;
use time::OffsetDateTime;
use ursa_client::{AdminChangeRequest, CONNECT_TIMEOUT, RESPONSE_TIMEOUT, RestConnection, request};
use ursa_pki::token::{UserClaims, visible_fault};
use ursa_runtime::{
    address::{self, ServerKind},
    text, tls,
};

use super::NodeConfig;

/// Maximum size of a token file.
const MAX_FILE: u64 = 1024 * 1024;
/// Advice on where to find a valid token.
const TOKEN_ADVICE: &str = "an administrator's is in the file admin-user-token in the data folder of its nodes";

/// Flags that choose the control plane and the credentials. Missing ones come from its configuration file, so on its own machine none are needed.
#[derive(Args, Clone, Debug, Default)]
pub struct AdminConnectionArgs {
    /// The control plane's configuration file.
    #[arg(long, value_name = "FILE", env = "CONFIG_PATH")]
    pub config: Option<PathBuf>,
    /// Address or URL of the REST API.
    #[arg(long, value_name = "HOST:PORT")]
    pub address: Option<String>,
    /// PEM file with the control plane's CA.
    #[arg(long, value_name = "FILE")]
    pub ca_file: Option<PathBuf>,
    /// File with an administrator's token.
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
}

/// A client of one control plane.
pub struct AdminApiClient {
    address: String,
    tls: Arc<ClientConfig>,
    token: String,
    token_file: PathBuf,
}

impl AdminConnectionArgs {
    /// Creates the client from the flags and the configuration file.
    ///
    /// # Errors
    /// Fails if a file cannot be read or the configuration is invalid.
    pub fn open<C: NodeConfig>(&self) -> Result<AdminApiClient> {
        let config = C::read(self.config.as_deref(), None, false)?;
        let address = match &self.address {
            Some(address) => address::parse(address).map_err(|why| anyhow::anyhow!("--address: {address:?} {why}"))?,
            None => reachable(config.api),
        };
        let ca_file = self.ca_file.clone().unwrap_or_else(|| config.ca_file());
        let unreadable = |file: &Path, flag: &str| format!("cannot read {}; {flag} names another file", file.display());
        let ca = tls::read_pem(&ca_file).with_context(|| unreadable(&ca_file, "--ca-file"))?;
        let token_file = self.token_file.clone().unwrap_or_else(|| config.data_dir.join("admin-user-token"));
        let token = text::read(&token_file, MAX_FILE).with_context(|| unreadable(&token_file, "--token-file"))?;
        Ok(AdminApiClient {
            address,
            tls: tls::client_config(ca.as_bytes(), &["http/1.1"]).with_context(|| format!("{}", ca_file.display()))?,
            token: text::jwt(&token).map_err(|why| anyhow::anyhow!("token file {}: {why}; {TOKEN_ADVICE}", token_file.display()))?,
            token_file,
        })
    }
}

/// Returns the address at which this machine reaches the configured API. A wildcard address is replaced by IPv4 loopback, which
/// also works in a container without IPv6.
fn reachable(mut address: SocketAddr) -> String {
    if address.ip().is_unspecified() {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    address.to_string()
}

impl AdminApiClient {
    /// Sends one request. A response that is not JSON, such as a token, is returned as a string.
    ///
    /// # Errors
    /// Fails if the control plane does not respond or refuses the request. The error contains the control plane's message.
    pub fn call<'a>(&'a self, method: Method, path: &'a str, body: Option<&'a Value>) -> BoxFuture<'a, Result<Value>> {
        Box::pin(async move {
            let request = request(&self.address, &self.token, &method, path, body)?;
            let (head, body) = self.connect().await?.exchange(request, RESPONSE_TIMEOUT).await?;
            self.check(&head, &body)?;
            Ok(serde_json::from_slice(&body).unwrap_or_else(|_| Value::from(String::from_utf8_lossy(&body))))
        })
    }

    /// Sends the request for `change`, and returns the response body.
    ///
    /// # Errors
    /// Fails in the same cases as [`AdminApiClient::call`].
    pub async fn change(&self, change: &AdminChangeRequest) -> Result<Value> {
        let (method, path, body) = change.request();
        self.call(method, &path, body.as_ref()).await
    }

    /// Streams a large response. On success it passes the headers to `begin`, and then each chunk to `take`.
    ///
    /// # Errors
    /// Fails in the same cases as [`AdminApiClient::call`], and also if `take` fails or the response is cut off or stalls.
    pub async fn download(
        &self,
        path: &str,
        body: &Value,
        begin: impl FnOnce(&HeaderMap),
        mut take: impl FnMut(&[u8]) -> Result<()>,
    ) -> Result<()> {
        let request = request(&self.address, &self.token, &Method::POST, path, Some(body))?;
        let mut connection = self.connect().await?;
        let mut answer = connection.send(request, RESPONSE_TIMEOUT).await?;
        if !answer.status().is_success() {
            let (head, body) = connection.whole(answer, RESPONSE_TIMEOUT).await?;
            return self.check(&head, &body);
        }
        begin(answer.headers());
        while let Some(piece) = connection.piece(&mut answer, RESPONSE_TIMEOUT).await? {
            take(&piece)?;
        }
        Ok(())
    }

    async fn connect(&self) -> Result<RestConnection, ursa_client::Error> {
        RestConnection::open(&self.address, self.tls.clone(), CONNECT_TIMEOUT).await
    }

    /// Turns an unsuccessful response into an error.
    fn check(&self, head: &Parts, body: &[u8]) -> Result<()> {
        let value: Value = serde_json::from_slice(body).unwrap_or_default();
        let text = |field: &str| value.get(field).and_then(Value::as_str).unwrap_or_default();
        match head.status {
            status if status.is_success() => Ok(()),
            StatusCode::NOT_FOUND if text("title").is_empty() => bail!(ServerKind::Api.wrong_address_message(&self.address)),
            StatusCode::UNAUTHORIZED => {
                let fault = visible_fault::<UserClaims>(&self.token, OffsetDateTime::now_utc());
                let why = fault.map_or_else(
                    || "it was signed by another control plane, or is revoked".to_owned(),
                    |fault| fault.to_string(),
                );
                bail!(
                    "{} does not accept the token in {} (401): {why}; {TOKEN_ADVICE}",
                    self.address,
                    self.token_file.display()
                )
            }
            status => bail!("{} answers {status}: {}: {}", self.address, text("title"), text("detail")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_address_and_ca_come_from_the_config() {
        let reached = ["0.0.0.0:5682", "[::]:1", "10.0.0.1:1"].map(|address| reachable(address.parse().unwrap()));
        assert_eq!(reached, ["127.0.0.1:5682", "127.0.0.1:1", "10.0.0.1:1"]);
        let mut node = crate::commands::NodeSettings {
            zone: None,
            data_dir: "/data".into(),
            id: 1,
            cluster: None,
            api: crate::config::everywhere(5682),
            tls: crate::config::ServerTlsConfig::default(),
            encryption: crate::config::EncryptionConfig::default(),
        };
        assert_eq!(node.ca_file(), Path::new("/data/tls/ca.crt"));
        node.cluster = Some(crate::config::ClusterSettings {
            ca_file: "/cluster/ca.crt".into(),
            ..Default::default()
        });
        assert_eq!(node.ca_file(), Path::new("/cluster/ca.crt"));
        node.tls.ca_file = Some("/tls/ca.crt".into());
        assert_eq!(node.ca_file(), Path::new("/tls/ca.crt"));
    }
}
