//! The requests that a zone makes to the REST API of the global control plane.

use hyper::{Method, StatusCode, header::HeaderValue};
use serde::Deserialize;
use serde_json::Value;
use ursa_api::in_effect::PropagationStatus;
use ursa_api::owned::{OwnedResource, OwnedResources};
use ursa_client::{CONNECT_TIMEOUT, RESPONSE_TIMEOUT, RestConnection, part, request};
use ursa_model::{ResourceKey, ownership::HEADER};
use ursa_runtime::{address, error::ErrorChain, text, tls};

use super::plan::Action;
use crate::config::GlobalApi;

/// Maximum size of the token's file, in bytes.
const MAX_TOKEN: u64 = 64 * 1024;

/// Why a request failed. The texts are for users.
#[derive(Debug)]
pub(super) enum Failure {
    /// A later attempt may succeed.
    Unavailable(String),
    /// The global control plane rejected the request. A retry fails too, until the request, the token or the token's roles change.
    Refused(String),
    /// The path does not exist.
    NotFound,
    /// Another client wrote at the same time. The caller must read again.
    Outdated,
}

/// A connection to the REST API of the global control plane. Its requests act on behalf of one zone's Kubernetes cluster.
pub(super) struct GlobalConnection<'a> {
    connection: RestConnection,
    address: String,
    token: String,
    zone: &'a str,
}

/// Returns the message of an error response, with its invalid fields.
fn explanation(status: StatusCode, body: &Value) -> String {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Problem {
        detail: String,
        invalid_parameters: Option<Vec<InvalidField>>,
    }
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct InvalidField {
        field: String,
        reason: String,
    }
    let problem = Problem::deserialize(body).unwrap_or_default();
    let fields = problem.invalid_parameters.into_iter().flatten();
    let fields = Vec::from_iter(fields.map(|one| format!("{}: {}", one.field, one.reason)));
    let detail = if fields.is_empty() { problem.detail } else { fields.join("; ") };
    let remedy = match status {
        StatusCode::UNAUTHORIZED => ". Give the zone a new token",
        StatusCode::FORBIDDEN => ". Extend the role of the zone's token",
        _ => "",
    };
    format!("The global control plane answers {status}: {detail}{remedy}")
}

impl<'a> GlobalConnection<'a> {
    pub(super) async fn open(config: &GlobalApi, zone: &'a str) -> Result<Self, Failure> {
        let invalid = |setting: &str, why: String| Failure::Refused(format!("kubernetes.global_api.{setting}: {why}"));
        let address = address::parse(config.address.trim()).map_err(|why| invalid("address", why.to_string()))?;
        let token = text::read(&config.token_file, MAX_TOKEN).map_err(|why| why.to_string());
        let token = token
            .and_then(|file| text::token(&file).map_err(|why| why.to_string()))
            .map_err(|why| invalid("token_file", why))?;
        let tls = tls::read_pem(&config.ca_file).and_then(|pem| tls::client_config(pem.as_bytes(), &["http/1.1"]));
        let tls = tls.map_err(|why| invalid("ca_file", ErrorChain(&why).to_string()))?;
        let connection = RestConnection::open(&address, tls, CONNECT_TIMEOUT)
            .await
            .map_err(|why| Failure::Unavailable(why.to_string()))?;
        Ok(Self {
            connection,
            address,
            token,
            zone,
        })
    }

    async fn exchange(&mut self, method: Method, path: &str, body: Option<&Value>) -> Result<Value, Failure> {
        let mut request = request(&self.address, &self.token, &method, path, body).map_err(|why| Failure::Refused(why.to_string()))?;
        request
            .headers_mut()
            .extend(HeaderValue::from_str(self.zone).map(|zone| (hyper::header::HeaderName::from_static(HEADER), zone)));
        let answer = self.connection.exchange(request, RESPONSE_TIMEOUT).await;
        let (head, body) = answer.map_err(|why| Failure::Unavailable(why.to_string()))?;
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        match head.status {
            status if status.is_success() => Ok(body),
            StatusCode::NOT_FOUND if method == Method::GET => Err(Failure::NotFound),
            StatusCode::PRECONDITION_FAILED => Err(Failure::Outdated),
            status if status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS => {
                Err(Failure::Refused(explanation(status, &body)))
            }
            status => Err(Failure::Unavailable(explanation(status, &body))),
        }
    }

    /// Reads the resources and rollouts that the cluster owns.
    pub(super) async fn owned(&mut self) -> Result<OwnedResources, Failure> {
        let body = self
            .exchange(Method::GET, &format!("/zones/{}/_owned", part(self.zone)), None)
            .await?;
        OwnedResources::deserialize(body).map_err(unreadable)
    }

    /// Asks which proxies run a revision, and gives them a second for it. Returns `None` if the global control plane is too old to know.
    pub(super) async fn in_effect(&mut self, revision: u64, history: &str) -> Result<Option<PropagationStatus>, Failure> {
        let path = format!("/_in-effect?revision={revision}&history={}&wait=1s", part(history));
        match self.exchange(Method::GET, &path, None).await {
            Err(Failure::NotFound) => Ok(None),
            body => PropagationStatus::deserialize(body?).map(Some).map_err(unreadable),
        }
    }

    /// Reads one resource from the global control plane. It is used for a resource that this Kubernetes cluster does not own yet.
    pub(super) async fn resource(&mut self, key: &ResourceKey) -> Result<Option<OwnedResource>, Failure> {
        let path = format!("/meshes/{}/{}/{}", part(key.mesh()), key.kind().descriptor().path, part(key.name()));
        match self.exchange(Method::GET, &path, None).await {
            Err(Failure::NotFound) => Ok(None),
            body => body.map(|body| {
                Some(OwnedResource {
                    key: key.clone(),
                    labels: Deserialize::deserialize(&body["labels"]).unwrap_or_default(),
                    spec: body["spec"].clone(),
                    revision: 0,
                    warnings: Vec::new(),
                    proxies: None,
                })
            }),
        }
    }

    /// Sends the request for an action. `global` is the state of the global control plane on which the action is based.
    pub(super) async fn perform(&mut self, action: &Action, global: &OwnedResources) -> Result<(), Failure> {
        let (path, body) = match action {
            Action::Abort { mesh, name } => (format!("/meshes/{}/rollouts/{}/_abort", part(mesh), part(name)), None),
            Action::Change(body) => (
                format!("/changesets?unchangedSince={}&history={}", global.revision, part(&global.history)),
                Some(body),
            ),
            Action::RollOut { mesh, body, .. } => (format!("/meshes/{}/rollouts", part(mesh)), Some(body)),
        };
        self.exchange(Method::POST, &path, body).await.map(drop)
    }
}

fn unreadable(why: serde_json::Error) -> Failure {
    Failure::Unavailable(format!("The answer of the global control plane cannot be read: {why}"))
}
