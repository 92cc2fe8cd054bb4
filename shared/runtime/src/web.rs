//! An HTTPS client for small documents on other servers, such as the keys of an OIDC provider.
//!
//! The client follows no redirects, and limits the size and duration of a response. Error messages never quote a response, because the user
//! who supplied the URL may not be allowed to read its content.

use std::time::Duration;

use http_body_util::{BodyExt, Full, Limited};
use hyper::{HeaderMap, Method, Request, StatusCode, Uri, body::Bytes, header};
use rustls::ClientConfig;

use crate::{error::ErrorChain, lease::within, outbound};

/// Timeout for the whole request and response.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum response size. Key sets take a few KiB.
const MAX_BYTES: usize = 1024 * 1024;
const JSON: header::HeaderValue = header::HeaderValue::from_static("application/json");
const FORM: header::HeaderValue = header::HeaderValue::from_static("application/x-www-form-urlencoded");

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("{0:?} is not an address that begins with https://")]
    Address(String),
    #[error("{0} does not answer in time")]
    Late(String),
    #[error("{0} cannot be reached: {1}")]
    Unreachable(String, String),
    #[error("{0} answers with status {1}")]
    Status(String, StatusCode),
    #[error("the response of {0} is incomplete, or has more than {MAX_BYTES} bytes")]
    Body(String),
}

/// An HTTPS client for small documents. Clones share their connections.
#[derive(Clone, Debug)]
pub struct HttpsFetcher(outbound::OutboundHttpClient<Full<Bytes>>);

impl HttpsFetcher {
    /// Creates a client. `trust` decides which server certificates it accepts ([`crate::tls::client_config`], [`crate::tls::public_client_config`]).
    pub fn new(trust: ClientConfig) -> Self {
        Self(outbound::client(trust))
    }

    /// Fetches the document at `address`.
    ///
    /// # Errors
    /// No complete response arrived, or its status is not 200.
    pub async fn get(&self, address: &str) -> Result<Bytes, Error> {
        match self.exchange(Method::GET, address, HeaderMap::new(), Bytes::new()).await? {
            (StatusCode::OK, document) => Ok(document),
            (status, _) => Err(Error::Status(address.to_owned(), status)),
        }
    }

    /// Sends JSON, and returns the response whatever its status is.
    ///
    /// # Errors
    /// No complete response arrived.
    pub async fn post(&self, address: &str, mut headers: HeaderMap, json: String) -> Result<(StatusCode, Bytes), Error> {
        headers.insert(header::CONTENT_TYPE, JSON);
        self.exchange(Method::POST, address, headers, json.into()).await
    }

    /// Sends a form that is URL-encoded already, and returns the response whatever its status is.
    ///
    /// # Errors
    /// No complete response arrived.
    pub async fn post_form(&self, address: &str, form: String) -> Result<(StatusCode, Bytes), Error> {
        let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, FORM)]);
        self.exchange(Method::POST, address, headers, form.into()).await
    }

    async fn exchange(&self, method: Method, address: &str, mut headers: HeaderMap, body: Bytes) -> Result<(StatusCode, Bytes), Error> {
        let of = || address.to_owned();
        let uri: Uri = address.parse().map_err(|_| Error::Address(of()))?;
        if uri.scheme_str() != Some("https") || uri.host().is_none() {
            return Err(Error::Address(of()));
        }
        headers.insert(header::ACCEPT, JSON);
        let mut request = Request::new(Full::new(body));
        (*request.method_mut(), *request.uri_mut(), *request.headers_mut()) = (method, uri, headers);
        let exchange = async {
            let answer = self.0.request(request).await;
            let answer = answer.map_err(|error| Error::Unreachable(of(), ErrorChain(&error).to_string()))?;
            let status = answer.status();
            let body = Limited::new(answer.into_body(), MAX_BYTES).collect().await;
            body.map(|body| (status, body.to_bytes())).map_err(|_| Error::Body(of()))
        };
        within(TIMEOUT, exchange).await.unwrap_or_else(|_| Err(Error::Late(of())))
    }
}
