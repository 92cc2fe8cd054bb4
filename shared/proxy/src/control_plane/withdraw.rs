//! Tells the zone control plane that this proxy is shutting down: `POST /drain`, an extension of Ursa.
//!
//! The response says whether other proxies have stopped sending new requests to this proxy. The request is idempotent, so it is retried
//! until it succeeds or times out. Kuma's control plane returns 404, which is not retried. The server side is `dp/drain.rs` in the zone
//! control plane.
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use serde::{Deserialize, Serialize};
use tracing::debug;
use ursa_runtime::error::ErrorChain;
use ursa_runtime::lease::{Deadline, within};
use ursa_runtime::{Backoff, CancellationToken};

use super::client::{ControlPlaneClient, reason};

/// Path of the request that takes this proxy out of load balancing. With `keep_last=true`, the control plane may keep the proxy and respond
/// with `last`, if no other proxy can serve its traffic.
const PATH: &str = "/drain?keep_last=true";
/// Minimum and maximum backoff after every control plane address has failed. It is short, because a control plane restarts quickly.
const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));

/// Body of the request. It carries the token, so it has no Debug.
#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct WithdrawRequest {
    /// Mesh of the proxy.
    pub mesh: String,
    /// Name of its Dataplane.
    pub name: String,
    /// The dataplane token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dataplane_token: Option<String>,
    /// The instance id of the proxy process that is shutting down. It changes with every restart.
    pub instance: String,
}

/// The result of asking the control plane to withdraw this proxy, that is, to take it out of load balancing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WithdrawOutcome {
    /// This proxy was taken out of load balancing. `proxies` counts the zone's proxies that have applied the new configuration. If this
    /// proxy is an ingress, the other zones have also received the change.
    Applied { proxies: u64 },
    /// This proxy stays in load balancing, because no other proxy can serve its traffic.
    Last,
    /// This proxy was taken out of load balancing, but the listed `proxies` rejected the new configuration or did not acknowledge it in
    /// time.
    Behind { proxies: Vec<String> },
    /// This proxy was taken out of load balancing in its own zone, but the other zones did not confirm the change in time. Contains the
    /// reason.
    Unconfirmed(String),
    /// The control plane does not have this route, or does not know this proxy.
    Unknown,
    /// The control plane refused the request, for this reason.
    Refused(String),
    /// No control plane responded in time. Contains the last failure.
    Failed(String),
}

impl fmt::Display for WithdrawOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Applied { proxies } => write!(f, "applied by {proxies} proxies"),
            Self::Last => f.write_str("not withdrawn, since nobody else can take its calls"),
            Self::Behind { proxies } => write!(f, "not applied by {}", proxies.join(", ")),
            Self::Unconfirmed(reason) => write!(f, "not confirmed by the other zones: {reason}"),
            Self::Unknown => f.write_str("the control plane does not support withdrawal or does not know this proxy"),
            Self::Refused(reason) => write!(f, "refused: {reason}"),
            Self::Failed(failure) => write!(f, "no answer: {failure}"),
        }
    }
}

#[derive(Deserialize)]
struct Answer {
    applied: bool,
    #[serde(default)]
    proxies: u64,
    #[serde(default)]
    behind: Vec<String>,
    #[serde(default)]
    refused: Vec<String>,
    #[serde(default)]
    elsewhere: Option<OtherZones>,
    #[serde(default)]
    last: bool,
}

/// Whether the other zones have learned that this ingress was taken out of load balancing.
#[derive(Deserialize)]
struct OtherZones {
    confirmed: bool,
    #[serde(default)]
    behind: Vec<String>,
    #[serde(default)]
    reason: Option<String>,
}

impl OtherZones {
    fn why(self) -> String {
        let behind = (!self.behind.is_empty()).then(|| format!("zones that are behind: {}", self.behind.join(", ")));
        let all: Vec<String> = behind.into_iter().chain(self.reason).collect();
        all.join("; ")
    }
}

impl ControlPlaneClient {
    /// Asks the control plane to take this proxy out of load balancing. Tries each address in turn, until one responds or `limit` has
    /// passed.
    pub async fn withdraw(&self, request: &WithdrawRequest, limit: Duration) -> WithdrawOutcome {
        let body = Bytes::from(serde_json::to_vec(request).expect("texts are always JSON"));
        let deadline = Deadline::after(limit);
        let mut pause = Backoff::new(PAUSE.0, PAUSE.1);
        let never = CancellationToken::new();
        let mut last = "no attempt was made before the deadline".to_owned();
        loop {
            for control_plane in self.control_planes() {
                let answer = within(deadline.remaining(), self.exchange(control_plane, PATH, body.clone())).await;
                match answer {
                    Ok(Ok((status, body))) => match judge(status, &body) {
                        Ok(outcome) => return outcome,
                        Err(failure) => last = failure,
                    },
                    Ok(Err(failure)) => last = ErrorChain(&failure).to_string(),
                    Err(late) => last = late.to_string(),
                }
                debug!(%control_plane, error = last, "the proxy is not withdrawn from the endpoints yet");
                if deadline.has_passed() {
                    return WithdrawOutcome::Failed(last);
                }
            }
            tokio::select! {
                biased;
                () = deadline.passed() => return WithdrawOutcome::Failed(last),
                _ = pause.wait(&never) => {}
            }
        }
    }
}

/// Interprets an answer. An error means that a later try may succeed.
fn judge(status: StatusCode, body: &[u8]) -> Result<WithdrawOutcome, String> {
    match status {
        StatusCode::OK => match serde_json::from_slice::<Answer>(body) {
            Ok(answer) if answer.last => Ok(WithdrawOutcome::Last),
            Ok(answer) if !answer.applied => Ok(WithdrawOutcome::Behind {
                proxies: [answer.behind, answer.refused].concat(),
            }),
            Ok(Answer {
                elsewhere: Some(elsewhere),
                ..
            }) if !elsewhere.confirmed => Ok(WithdrawOutcome::Unconfirmed(elsewhere.why())),
            Ok(answer) => Ok(WithdrawOutcome::Applied { proxies: answer.proxies }),
            Err(_) => Ok(WithdrawOutcome::Unknown),
        },
        StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => Ok(WithdrawOutcome::Unknown),
        StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => Err(format!("it answered {status}")),
        status if status.is_client_error() => Ok(WithdrawOutcome::Refused(reason(body))),
        status => Err(format!("it answered {status}: {}", reason(body))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn withdraw_responses_are_interpreted_by_status_and_body() {
        let ok = |text: &str| judge(StatusCode::OK, text.as_bytes()).unwrap();
        assert_eq!(
            ok(r#"{"revision": 9, "applied": true, "proxies": 3, "behind": []}"#),
            WithdrawOutcome::Applied { proxies: 3 }
        );
        assert_eq!(
            ok(r#"{"revision": 9, "applied": false, "proxies": 3, "behind": ["default.x"]}"#),
            WithdrawOutcome::Behind {
                proxies: vec!["default.x".into()]
            }
        );
        assert_eq!(
            ok(r#"{"revision": 9, "applied": false, "proxies": 3, "behind": ["default.x"], "refused": ["default.y"]}"#),
            WithdrawOutcome::Behind {
                proxies: vec!["default.x".into(), "default.y".into()]
            }
        );
        let confirmed = r#"{"revision": 9, "applied": true, "proxies": 3, "behind": [], "elsewhere": {"confirmed": true}}"#;
        assert_eq!(ok(confirmed), WithdrawOutcome::Applied { proxies: 3 });
        let not = r#"{"applied": true, "proxies": 3, "elsewhere": {"confirmed": false, "behind": ["east"], "reason": "late"}}"#;
        assert_eq!(ok(not), WithdrawOutcome::Unconfirmed("zones that are behind: east; late".into()));
        assert_eq!(
            ok(r#"{"revision": 9, "applied": true, "proxies": 0, "behind": [], "last": true}"#),
            WithdrawOutcome::Last
        );
        assert_eq!(ok("<html>"), WithdrawOutcome::Unknown);
        assert_eq!(judge(StatusCode::NOT_FOUND, b"404 page not found"), Ok(WithdrawOutcome::Unknown));
        assert_eq!(
            judge(StatusCode::CONFLICT, b"another run"),
            Ok(WithdrawOutcome::Refused("another run".into()))
        );
        assert!(judge(StatusCode::SERVICE_UNAVAILABLE, b"no quorum").is_err());
    }
}
