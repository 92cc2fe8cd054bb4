//! The REST API of a control plane in the cluster, at the address of its Service.
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use http::{Method, Request};
use k8s_openapi::api::core::v1::{Secret, Service};
use kube::{Api, Client, Config};
use serde_json::Value;

use super::polling::{CommandFailure, wait};
use crate::at_rest::InspectedControlPlane;
use crate::patience;

const PORT: u16 = 5682;
/// Packets to a Pod that is gone get no answer. A wait then tries again after this time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// An administrator's client of a control plane. It does not need the API server, and stays valid as long as the Service exists.
#[derive(Clone)]
pub struct AdminRestClient {
    address: SocketAddr,
    token: String,
}

impl AdminRestClient {
    /// Reads the address from `service`, and the token from `key` of `secret`.
    pub(super) async fn find(client: &Client, namespace: &str, service: &str, secret: &str, key: &str) -> Result<Self, CommandFailure> {
        let service = Api::<Service>::namespaced(client.clone(), namespace).get(service).await?;
        let address = service.spec.and_then(|spec| spec.cluster_ip).unwrap_or_default();
        let data = Api::<Secret>::namespaced(client.clone(), namespace).get(secret).await?.data;
        let token = data.unwrap_or_default().remove(key);
        let token = token.ok_or_else(|| CommandFailure(format!("the Secret {secret} has no key {key}")))?;
        Ok(Self {
            address: SocketAddr::new(address.parse()?, PORT),
            token: String::from_utf8(token.0)?.trim().to_owned(),
        })
    }

    /// Sends one request on a new connection. Returns the body as JSON, or as a string if it is not JSON.
    ///
    /// # Errors
    /// If there is no response, or its status is not 2xx.
    pub async fn send(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value, CommandFailure> {
        let mut config = Config::new(format!("https://{}", self.address).parse()?);
        // The certificate does not name the Service's address.
        (config.accept_invalid_certs, config.root_cert) = (true, Some(Vec::new()));
        (config.connect_timeout, config.default_retry) = (Some(patience::scaled(CONNECT_TIMEOUT)), false);
        config.read_timeout = Some(patience::deadline());
        let request = Request::builder().method(&method).uri(path);
        let request = request.header("authorization", format!("Bearer {}", self.token));
        let body = body.map(Value::to_string).unwrap_or_default().into_bytes();
        let request = request.header("content-type", "application/json").body(body.into())?;
        let (head, body) = Client::try_from(config)?.send(request).await?.into_parts();
        let text = String::from_utf8_lossy(&body.collect_bytes().await?).into_owned();
        if !head.status.is_success() {
            return Err(CommandFailure(format!("{method} {path}: {}: {text}", head.status)));
        }
        Ok(serde_json::from_str(&text).unwrap_or(Value::String(text)))
    }

    /// Reads `path` once.
    ///
    /// # Errors
    /// If there is no response, or its status is not 2xx.
    pub async fn get(&self, path: &str) -> Result<Value, CommandFailure> {
        self.send(Method::GET, path, None).await
    }

    /// Writes a resource once. Panics if that fails.
    pub async fn put(&self, path: &str, resource: &Value) {
        self.send(Method::PUT, path, Some(resource)).await.expect("the write succeeds");
    }

    /// Deletes a resource once. Panics if that fails.
    pub async fn delete(&self, path: &str) {
        self.send(Method::DELETE, path, None).await.expect("the deletion succeeds");
    }

    /// Reads `path` until `accept` holds for the response, and returns that response.
    pub async fn wait_for(&self, path: &str, what: &str, mut accept: impl FnMut(&Value) -> bool) -> Value {
        let check = async || match self.get(path).await? {
            body if accept(&body) => Ok(body),
            body => Err(CommandFailure(format!("{:.4000}", body.to_string()))),
        };
        wait(&format!("GET {path}: {what}")).until(check).await
    }
}

impl InspectedControlPlane for AdminRestClient {
    fn revision_in_effect(&self) -> LocalBoxFuture<'_, Result<u64, String>> {
        Box::pin(async {
            let answer = self.get("/_in-effect").await.map_err(|failure| failure.0)?;
            let revision = answer["revision"].as_u64().filter(|_| answer["inEffect"] == true);
            revision.ok_or_else(|| format!("GET /_in-effect: {answer}"))
        })
    }
}
