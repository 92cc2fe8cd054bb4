//! The HTTP client for one receiver of notifications. It follows no redirect, and its errors quote neither the URL nor a response.

use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use http_body_util::Full;
use hyper::{HeaderMap, Method, Request, Uri, header};
use serde_json::Value;
use ursa_model::Timestamp;
use ursa_runtime::{error::Chain, lease::within, outbound, tls};

use super::{
    ledger::{Record, one_line},
    messages,
    settings::{Format, ReceiverSettings},
};

/// Timeout of one request.
const TIMEOUT: Duration = Duration::from_secs(10);

/// An Alertmanager or a webhook.
pub(super) struct Receiver {
    pub(super) name: String,
    pub(super) format: Format,
    client: outbound::Client<Full<Bytes>>,
    url: Uri,
    headers: HeaderMap,
    /// The URL of the GUI, for links.
    gui: String,
}

impl Receiver {
    pub(super) fn new(name: &str, settings: &ReceiverSettings, gui: &str) -> anyhow::Result<Self> {
        let ca = settings.ca_file.as_deref().map(tls::read_pem).transpose().context("ca_file")?;
        let trust = tls::public_client_config(ca.as_ref().map(String::as_bytes)).context("ca_file")?;
        let mut headers = outbound::headers(&settings.headers).map_err(anyhow::Error::msg)?;
        headers.insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/json"));
        Ok(Self {
            name: name.to_owned(),
            format: settings.format,
            client: outbound::client(trust),
            url: settings.url().map_err(anyhow::Error::msg)?,
            headers,
            gui: gui.to_owned(),
        })
    }

    /// Sends the present state of these alarms. The error completes the sentence "Notifications do not reach NAME: ".
    pub(super) async fn send(&self, records: &[Record]) -> Result<(), String> {
        if self.format == Format::Alertmanager {
            let alerts = Value::from_iter(records.iter().map(|record| messages::alert(record, &self.gui, Timestamp::now())));
            return self.post(&alerts).await;
        }
        for record in records {
            if let Some(message) = messages::slack(record, record.sent.contains_key(&self.name), &self.gui) {
                self.post(&message).await?;
            }
        }
        Ok(())
    }

    async fn post(&self, body: &Value) -> Result<(), String> {
        let mut request = Request::new(Full::new(Bytes::from(body.to_string())));
        (*request.method_mut(), *request.uri_mut(), *request.headers_mut()) = (Method::POST, self.url.clone(), self.headers.clone());
        match within(TIMEOUT, self.client.request(request)).await {
            Ok(Ok(response)) if response.status().is_success() => Ok(()),
            Ok(Ok(response)) => Err(format!("it answers with status {}", response.status())),
            Ok(Err(error)) => Err(one_line(&format!("it cannot be reached: {}", Chain(&error)), 300)),
            Err(_) => Err(format!("it does not answer within {} s", TIMEOUT.as_secs())),
        }
    }
}
