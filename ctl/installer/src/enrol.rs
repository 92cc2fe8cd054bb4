//! Redeems an enrolment token at its control plane, to get this machine's credentials. Nothing is sent until the server's certificate has been
//! verified with the CA in the token.
use std::time::Duration;

use hyper::Method;
use serde::Deserialize;
use serde_json::json;
use ursa_ctl_client::addresses;
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::contexts::SavedContext;
use ursa_ctl_client::error::{Error, FailureExitCode};
use ursa_runtime::Backoff;

use crate::stop::{InstallError, Result};
use crate::token::Token;

/// Maximum number of times that a token is redeemed again, and the shortest and longest pause before that. cloud-init runs the installer once.
const MAX_RETRIES: u32 = 5;
const PAUSE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));

/// The control plane's response to an enrolment: this machine's credentials and the addresses to use.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Admission {
    /// The CA that signed the control plane's certificates, as PEM.
    pub ca: String,
    /// The addresses to connect to. A zone gets those of the global control plane, and a proxy gets those of its zone.
    pub addresses: Vec<String>,
    pub token: String,
    /// When the new token expires, in RFC 3339.
    #[serde(default)]
    pub valid_until: String,
}

/// A client for the control plane that issued an enrolment token. It verifies the server's certificate with the CA in that token.
pub(crate) struct Issuer {
    client: BlockingClient,
    /// `host:port` of the node that answered.
    pub address: String,
}

impl Issuer {
    /// Connects to the token's control plane. Changes nothing on either side.
    pub(crate) fn find(token: &Token) -> Result<Self> {
        if token.has_expired() {
            return Err(InstallError::refused(format!(
                "the token expired at {}: ask for a new one",
                token.expires
            )));
        }
        let context = SavedContext {
            addresses: addresses(&token.addresses).map_err(|why| InstallError::usage(format!("the token is damaged: {why}")))?,
            ca: token.ca.clone(),
            ..SavedContext::default()
        };
        let unreachable = |why: Error| {
            InstallError::refused(format!(
                "the control plane of the token cannot be reached: {why}\nAllow connections from this machine to {}, and check that the clocks agree",
                token.addresses.join(" or ")
            ))
        };
        let mut client = BlockingClient::new(&context).map_err(unreachable)?;
        client.get("/").map_err(unreachable)?;
        let address = client.address().to_owned();
        Ok(Self { client, address })
    }

    /// Redeems the token. If the response is lost, a request with the same `installation` id may redeem it again.
    pub(crate) fn enter(&mut self, token: &Token, installation: &str) -> Result<Admission> {
        let shown = json!({"secret": token.secret, "installation": installation});
        let path = format!("/enrolments/{}/redeem", token.id);
        let mut backoff = Backoff::new(PAUSE.0, PAUSE.1);
        let answer = loop {
            match self.client.call(Method::POST, &path, Some(&shown)) {
                // This includes 409: other machines of a fleet have just taken the slots that this one tried.
                Err(why) if why.exit() == FailureExitCode::Failed && backoff.attempts() < MAX_RETRIES => {
                    std::thread::sleep(backoff.next_delay())
                }
                answer => break answer.map_err(|why| refusal(&why))?,
            }
        };
        serde_json::from_value(answer.body)
            .map_err(|error| InstallError::refused(format!("{} answers something unknown: {error}", self.address)))
    }
}

fn refusal(why: &Error) -> InstallError {
    match why.exit() {
        // The control plane may have accepted the token although its response was lost. The same machine may retry in that case.
        FailureExitCode::Unreachable => InstallError::failed(format!(
            "the token could not be redeemed: {why}\nRun the same command again: the token may still work"
        )),
        _ => InstallError::refused(format!("the control plane refuses the token: {why}")),
    }
}
