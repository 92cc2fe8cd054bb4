//! The reasons for which a call fails or is refused, and their words for users.
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Names of the gRPC statuses, by number. Source: <https://grpc.io/docs/guides/status-codes/>.
const GRPC_NAMES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];

/// Why a call failed or was refused. In JSON it is a word, such as `timeout`, `status503` or `grpc13`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum Reason {
    /// The response had this HTTP status.
    Status(u16),
    /// The response had this gRPC status.
    GrpcStatus(u8),
    /// A timeout of the caller's proxy ended the call.
    Timeout,
    /// The caller disconnected before the response began.
    Abandoned,
    /// A pool of TCP connections has sent data, and gets nothing back. It counts in each report, because Envoy sees no queries.
    Stalled,
    /// The response began, but did not complete.
    BrokeOff,
    /// The other side closed the connection or the stream without a response.
    Closed,
    /// The service had no endpoint.
    NoEndpoint,
    /// The connection to the service could not be made.
    Unreachable,
    /// The caller's circuit breaker refused the call.
    Overflow,
    /// The caller's proxy had no route to a service.
    NoRoute,
    /// A reason that this version of Ursa does not know. It is also used when an edge already has the maximum number of distinct reasons.
    Other,
}

/// The reasons without a status, each with its word in JSON and its description.
const PLAIN: [(Reason, &str, &str); 10] = [
    (Reason::Timeout, "timeout", "timed out"),
    (Reason::Abandoned, "abandoned", "got no answer before the caller gave up"),
    (Reason::Stalled, "stalled", "sent data on open connections and got nothing back"),
    (Reason::BrokeOff, "brokeOff", "broke off during the answer"),
    (Reason::Closed, "closed", "were closed without an answer"),
    (Reason::NoEndpoint, "noEndpoint", "had no endpoint"),
    (Reason::Unreachable, "unreachable", "could not connect"),
    (Reason::Overflow, "overflow", "exceeded the caller's circuit breaker"),
    (Reason::NoRoute, "noRoute", "had no route"),
    (Reason::Other, "other", "failed for another reason"),
];

impl Reason {
    /// Whether the call counts as refused, and not as failed: it had status 400 to 499, or a gRPC status that blames the caller.
    pub fn is_refusal(self) -> bool {
        matches!(self, Self::Status(400..=499) | Self::GrpcStatus(1 | 3 | 5..=7 | 9..=11 | 16))
    }

    /// Whether the call was refused by a permission, authentication or a rate limit. Other refusals, such as 404, are often normal responses.
    pub fn is_denial(self) -> bool {
        matches!(self, Self::Status(401 | 403 | 429) | Self::GrpcStatus(7 | 16))
    }

    /// Whether the call ended before it reached the service's proxy.
    pub fn is_undelivered(self) -> bool {
        matches!(self, Self::NoEndpoint | Self::Unreachable | Self::Overflow | Self::NoRoute)
    }

    /// Whether a response came from the service's side: from its application or from its proxy.
    pub fn is_answer(self) -> bool {
        matches!(self, Self::Status(_) | Self::GrpcStatus(_) | Self::BrokeOff)
    }

    /// Describes what happened to calls, as the end of a sentence that begins with "120 calls".
    pub fn describe(self) -> String {
        match self {
            Self::Status(status) => format!("got status {status}"),
            Self::GrpcStatus(status) => match GRPC_NAMES.get(usize::from(status)) {
                Some(name) => format!("got gRPC status {name}"),
                None => format!("got gRPC status {status}"),
            },
            _ => PLAIN.iter().find(|plain| plain.0 == self).map_or("", |plain| plain.2).to_owned(),
        }
    }
}

impl From<Reason> for String {
    fn from(reason: Reason) -> Self {
        match reason {
            Reason::Status(status) => format!("status{status}"),
            Reason::GrpcStatus(status) => format!("grpc{status}"),
            _ => PLAIN.iter().find(|plain| plain.0 == reason).map_or("", |plain| plain.1).to_owned(),
        }
    }
}

impl From<String> for Reason {
    fn from(word: String) -> Self {
        let status = || word.strip_prefix("status")?.parse().ok().map(Self::Status);
        let grpc = || word.strip_prefix("grpc")?.parse().ok().map(Self::GrpcStatus);
        let plain = PLAIN.iter().find(|plain| plain.1 == word).map(|plain| plain.0);
        plain.or_else(status).or_else(grpc).unwrap_or(Self::Other)
    }
}

/// The number of calls that failed for the same reason, and a description of that reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ReasonCount {
    #[schemars(with = "String")]
    pub reason: Reason,
    pub calls: u64,
    /// The description from [`Reason::describe`].
    pub text: String,
}

/// Lists the reasons, the most frequent first.
pub fn ranked(reasons: &BTreeMap<Reason, u64>) -> Vec<ReasonCount> {
    let count = |(reason, calls): (&Reason, &u64)| ReasonCount {
        reason: *reason,
        calls: *calls,
        text: reason.describe(),
    };
    let mut ranked: Vec<ReasonCount> = reasons.iter().map(count).collect();
    ranked.sort_by_key(|count| std::cmp::Reverse(count.calls));
    ranked
}

/// Formats the three most frequent reasons, as in `120 got status 500, 3 timed out`.
pub fn with_numbers(ranked: &[ReasonCount]) -> String {
    let parts = ranked.iter().take(3).map(|count| format!("{} {}", count.calls, count.text));
    parts.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_round_trips_and_unknown_text_becomes_other() {
        for reason in PLAIN
            .map(|plain| plain.0)
            .into_iter()
            .chain([Reason::Status(503), Reason::GrpcStatus(13)])
        {
            assert_eq!(Reason::from(String::from(reason)), reason);
        }
        assert_eq!(Reason::from("statusQuo".to_owned()), Reason::Other);
        let failures = (1..=17).filter(|status| !Reason::GrpcStatus(*status).is_refusal());
        assert_eq!(failures.collect::<Vec<_>>(), [2, 4, 8, 12, 13, 14, 15, 17]);
    }
}
