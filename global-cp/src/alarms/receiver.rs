//! The HTTP client for one receiver of notifications. It follows no redirect, and its errors quote neither the URL nor a response.

use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{HeaderMap, Method, Request, Response, Uri, body::Incoming, header};
use serde_json::Value;
use time::{OffsetDateTime, format_description::well_known::Rfc2822};
use ursa_model::Timestamp;
use ursa_runtime::{error::ErrorChain, lease::within, outbound, tls};

use super::{
    ledger::{Record, one_line},
    messages,
    settings::{Format, ReceiverSettings, Selector},
};

/// Timeout of one request.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The longest `Retry-After` that is obeyed, in seconds.
const MAX_RETRY_AFTER: u64 = 600;
/// Maximum size of Alertmanager's list of Ursa's alerts.
const MAX_LIST_BYTES: usize = 8 << 20;

/// Why a request to a receiver has failed.
#[derive(Debug, Default)]
pub(super) struct Failure {
    /// Completes the sentence "Notifications do not reach NAME: ".
    pub(super) reason: String,
    /// How long the receiver wants to be left alone.
    pub(super) retry_after: Duration,
    /// Whether the receiver has refused this message, and may accept others.
    pub(super) is_refusal: bool,
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self { reason, ..Self::default() }
    }
}

/// Reads `Retry-After`, which has seconds or a date. Source: RFC 9110, section 10.2.3.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(header::RETRY_AFTER)?.to_str().ok()?.trim();
    let until_date = || u64::try_from((OffsetDateTime::parse(text, &Rfc2822).ok()? - OffsetDateTime::now_utc()).whole_seconds() + 1).ok();
    Some(Duration::from_secs(
        text.parse::<u64>().ok().or_else(until_date)?.min(MAX_RETRY_AFTER),
    ))
}

/// An Alertmanager or a webhook.
pub(super) struct Receiver {
    pub(super) name: String,
    pub(super) format: Format,
    pub(super) selector: Selector,
    client: outbound::OutboundHttpClient<Full<Bytes>>,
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
            selector: settings.selector(),
            client: outbound::client(trust),
            url: settings.url().map_err(anyhow::Error::msg)?,
            headers,
            gui: gui.to_owned(),
        })
    }

    /// Sends the present state of these alarms. `history` is the history id of the store.
    pub(super) async fn send(&self, records: &[Record], history: &str) -> Result<(), Failure> {
        if self.format == Format::Alertmanager {
            let alerts = Value::from_iter(
                records
                    .iter()
                    .flat_map(|record| messages::alerts(record, &self.gui, history, Timestamp::now())),
            );
            return self.post(&alerts).await;
        }
        for record in records {
            if let Some(message) = messages::slack(record, record.sent.get(&self.name).copied(), &self.gui) {
                self.post(&message).await?;
            }
        }
        Ok(())
    }

    /// Ends the alerts that an Alertmanager has from the store with this `history` id, except those of the `known` alarms.
    pub(super) async fn end_orphans(&self, history: &str, known: &[Record]) -> Result<(), Failure> {
        let unreadable = || Failure::from("its alerts cannot be read".to_owned());
        let joint = if self.url.query().is_some() { '&' } else { '?' };
        let url = format!("{}{joint}filter=alertname%3D~%22UrsaAlarm.*%22", self.url);
        let response = self
            .request(Method::GET, url.parse().map_err(|_| unreadable())?, Bytes::new())
            .await?;
        let body = within(TIMEOUT, Limited::new(response.into_body(), MAX_LIST_BYTES).collect()).await;
        let body = body.ok().and_then(Result::ok).ok_or_else(unreadable)?.to_bytes();
        let active: Vec<Value> = serde_json::from_slice(&body).map_err(|_| unreadable())?;
        self.post(&messages::orphans(&active, history, known).into()).await
    }

    async fn post(&self, body: &Value) -> Result<(), Failure> {
        self.request(Method::POST, self.url.clone(), body.to_string().into())
            .await
            .map(drop)
    }

    async fn request(&self, method: Method, url: Uri, body: Bytes) -> Result<Response<Incoming>, Failure> {
        let mut request = Request::new(Full::new(body));
        (*request.method_mut(), *request.uri_mut(), *request.headers_mut()) = (method, url, self.headers.clone());
        match within(TIMEOUT, self.client.request(request)).await {
            Ok(Ok(response)) if response.status().is_success() => Ok(response),
            Ok(Ok(response)) => Err(Failure {
                reason: format!("it answers with status {}", response.status()),
                retry_after: retry_after(response.headers()).unwrap_or_default(),
                is_refusal: !matches!(response.status().as_u16(), 429 | 502..=504),
            }),
            Ok(Err(error)) => Err(one_line(&format!("it cannot be reached: {}", ErrorChain(&error)), 300).into()),
            Err(_) => Err(format!("it does not answer within {} s", TIMEOUT.as_secs()).into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_has_seconds_or_a_date_and_is_bounded() {
        let read =
            |text: &str| retry_after(&HeaderMap::from_iter([(header::RETRY_AFTER, text.parse().unwrap())])).map(|time| time.as_secs());
        let given = [
            "30",
            "86400",
            "Fri, 31 Dec 2100 23:59:59 GMT",
            "Fri, 31 Dec 1999 23:59:59 GMT",
            "-1",
        ];
        assert_eq!(given.map(read), [Some(30), Some(600), Some(600), None, None]);
    }
}
