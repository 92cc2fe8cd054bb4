//! Counts each call once, by how it ended for the application that made it.
//!
//! Envoy's cluster counters count the HTTP status of each attempt. They miss gRPC statuses, incomplete responses, callers that disconnect,
//! responses from Envoy itself, and TCP connections that the other side closes. So each outbound listener has an access logger that
//! increments a counter whose name holds the call's outcome. This module defines that name format: the tags that the zone configures, and
//! the parser that the sidecar uses.
//!
//! ```text
//! ursa_calls.http.call.FLAGS GRPC_STATUS STATUS CLUSTER LISTENER
//! ursa_calls.tcp.call.FLAGS CLOSE_REASON CLUSTER LISTENER[.answer.ANSWER]
//! ursa_failures.calls.at.CLUSTER HOST
//! ursa_calls.opened.at.INBOUND
//! ursa_calls.time.at.INBOUND
//! ```
//! A field without a value is empty. The exception is `FLAGS`, which is `-` if no flag is set. Source: Envoy,
//! `extensions/access_loggers/stats/v3/stats.proto`, and `%RESPONSE_FLAGS%` in its page "Substitution formatter".
//! `chaos-tests/tests/it/outages` compares the result with what callers see.
use std::collections::BTreeMap;

use crate::counts::CallCounts;
use crate::diverted::{self, AvoidanceCause, DivertedCalls};
use crate::reason::Reason;

/// The feature flag with which a sidecar announces that it reads the outcome counters.
pub const FEATURE: &str = "feature-call-outcomes";
/// The name that stands for all addresses outside of the mesh, as a listener and as a called service.
pub const PASSTHROUGH: &str = "passthrough";
/// The feature flag with which a sidecar announces that it reports the calls of callers without a sidecar.
pub const OUTSIDE_FEATURE: &str = "feature-outside-callers";
/// The name prefix of inbounds. An inbound counts only its callers without a sidecar, because the others count their own calls.
pub const INBOUND: &str = "self_inbound_dp_";
/// The counter of the TCP connections that have begun at an inbound.
pub const OPENED: &str = "opened";
/// The histogram of the durations of an inbound's requests.
pub const DURATION_HISTOGRAM: &str = "time";
/// The listener name that a gateway's counters use, because its listeners belong to no single service.
pub const NO_LISTENER: &str = "-";

/// The name prefix of the call counters, and the maximum number of them in one Envoy. The limit is needed because a server can invent any number of
/// gRPC statuses.
pub const CALLS: (&str, u32) = ("ursa_calls", 50_000);
/// The name prefix of the per-instance failure counters, and the maximum number of them in one Envoy. The limit is needed because the counters of
/// removed instances remain.
pub const FAILURES: (&str, u32) = ("ursa_failures", 2_000);

/// The access log format that writes the result of an HTTP request into a counter's name, at the start of the tag `call`.
pub const HTTP_RESULT: &str = "%RESPONSE_FLAGS% %GRPC_STATUS_NUMBER% %RESPONSE_CODE%";
/// The prefixes of [`HTTP_RESULT`] values that do not count as a failure of the called instance.
pub const HTTP_NO_FAILURE: [&str; 4] = ["-  2", "- 0 ", "-  3", "-  4"];
/// The access log format that writes the result of a TCP connection into a counter's name, at the start of the tag `call`.
pub const TCP_RESULT: &str = "%RESPONSE_FLAGS% %DOWNSTREAM_LOCAL_CLOSE_REASON%";
/// The access log format from which the tag `answer` of a TCP connection is derived. The logger's rules turn it into [`BRIEF`], [`SILENT`]
/// or no tag.
pub const TCP_BYTES: &str = "%BYTES_SENT% %BYTES_RECEIVED% %DURATION%";
/// Marks a TCP connection that carried no bytes and lasted under a second, such as a port check. The pair is the value of the counter's
/// `answer` tag, and the regex that the output of `TCP_BYTES` must match.
pub const BRIEF: (&str, &str) = ("brief", "0 0 [0-9]{1,3}");
/// Marks a TCP connection on which the service sent no bytes, unless it already matches `BRIEF`. The pair is the value of the counter's
/// `answer` tag, and the prefix that the output of `TCP_BYTES` must have.
pub const SILENT: (&str, &str) = ("silent", "0 ");
/// The access log format for the upstream cluster of a call.
pub const CLUSTER: &str = "%UPSTREAM_CLUSTER_RAW%";
/// The access log format for the called instance. It gives the instance's address, or its SNI if the instance is in another zone.
pub const HOST: &str = "%UPSTREAM_HOST_NAME%";

/// How one call ended.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CallOutcome {
    /// An HTTP request succeeded.
    Answered,
    /// The caller disconnected during an HTTP response. That is normal for a stream.
    Cancelled,
    /// An HTTP request failed or was refused.
    BadRequest(Reason),
    /// The service sent something on a TCP connection.
    AnsweredConnection,
    /// The service sent nothing on a TCP connection. The value is the reason to report if the connection counts as failed. It is `None` for
    /// a [`BRIEF`] connection.
    SilentConnection(Option<Reason>),
    /// A TCP connection reached no instance.
    Unconnected(Reason),
    /// A call to this instance may have failed. The call is also counted under another outcome.
    SuspectInstance(String),
    /// Adaptive round robin has kept a call away from this instance. The call is also counted under another outcome.
    Diverted(String, AvoidanceCause),
}

/// The meaning of one counter's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutcomeCounterName<'a> {
    /// The KRI of the called port, [`PASSTHROUGH`], or the name of an inbound.
    pub called: &'a str,
    /// The cluster to which Envoy has sent the call, if any.
    pub cluster: &'a str,
    pub outcome: CallOutcome,
}

impl<'a> OutcomeCounterName<'a> {
    /// Parses the name of an Envoy counter. Returns `None` if the name has another format, or if it does not identify a called service.
    pub fn parse(name: &'a str) -> Option<Self> {
        if let Some((called, host, cause)) = diverted::parse_counter(name) {
            let (cluster, outcome) = (called, CallOutcome::Diverted(host.to_owned(), cause));
            return Some(Self { called, cluster, outcome });
        }
        if let Some(tag) = name.strip_prefix(FAILURES.0) {
            let (called, host) = tag.strip_prefix(".calls.at.")?.split_once(' ')?;
            // For an instance in another zone, `host` is an SNI, and its first label is the instance's id.
            let host = if host.contains(':') { host } else { host.split('.').next()? };
            let outcome = CallOutcome::SuspectInstance(host.to_owned());
            return (is_service(called) && !host.is_empty()).then_some(Self {
                called,
                cluster: called,
                outcome,
            });
        }
        let (protocol, tag) = name.strip_prefix(CALLS.0)?.split_once(".call.")?;
        let fields: Vec<&str> = tag.split(' ').collect();
        let (outcome, cluster, listener) = match (protocol, &fields[..]) {
            (".http", [flags, grpc, status, cluster, listener]) => {
                let is_routed = is_routed(cluster, listener);
                (
                    of_request(flags, grpc.parse().ok(), status.parse().unwrap_or(0), is_routed),
                    *cluster,
                    *listener,
                )
            }
            (".tcp", [flags, close, cluster, rest]) => {
                let answer = |word: &'static str| Some((rest.strip_suffix(word)?.strip_suffix(".answer.")?, word));
                let (listener, answer) = answer(BRIEF.0).or_else(|| answer(SILENT.0)).unwrap_or((rest, ""));
                (of_connection(flags, close, answer, is_service(cluster)), *cluster, listener)
            }
            _ => return None,
        };
        let called = if is_service(cluster) { cluster } else { listener };
        (called != NO_LISTENER).then_some(Self { called, cluster, outcome })
    }
}

pub(crate) fn is_service(cluster: &str) -> bool {
    cluster.starts_with("kri_")
}

/// Whether a request had a destination. Otherwise Envoy itself has answered it.
pub(crate) fn is_routed(cluster: &str, listener: &str) -> bool {
    is_service(cluster) || listener.starts_with(INBOUND) || (listener == PASSTHROUGH && !cluster.is_empty())
}

/// Returns the inbound in the name of a statistic, if that statistic is `wanted`: [`OPENED`] or [`DURATION_HISTOGRAM`].
pub fn inbound_of<'a>(name: &'a str, wanted: &str) -> Option<&'a str> {
    name.strip_prefix(CALLS.0)?
        .strip_prefix('.')?
        .strip_prefix(wanted)?
        .strip_prefix(".at.")
}

pub(crate) fn has(flags: &str, wanted: &[&str]) -> bool {
    flags.split(',').any(|flag| wanted.contains(&flag))
}

/// Classifies a request. `status` is 0 if no response began. For a gRPC call without a status, Envoy derives one from the HTTP status.
pub(crate) fn of_request(flags: &str, grpc: Option<u64>, status: u16, is_routed: bool) -> CallOutcome {
    const SWITCHING_PROTOCOLS: u16 = 101;
    const UNAVAILABLE: u64 = 14;
    let reason = match status {
        SWITCHING_PROTOCOLS => return CallOutcome::Answered,
        _ if grpc == Some(0) => return CallOutcome::Answered,
        _ if has(flags, &["UT", "SI", "DT", "UMSDR"]) => Reason::Timeout,
        0 if has(flags, &["DC", "DR"]) => Reason::Abandoned,
        ..400 if has(flags, &["DC", "DR"]) => return CallOutcome::Cancelled,
        _ if has(flags, &["UH"]) => Reason::NoEndpoint,
        _ if has(flags, &["UF"]) => Reason::Unreachable,
        _ if has(flags, &["UO"]) => Reason::Overflow,
        _ if has(flags, &["NR", "NC"]) => Reason::NoRoute,
        400..500 => Reason::Status(status),
        // Exclude UNAVAILABLE: when Envoy itself fails a gRPC call, it responds with HTTP status 200 and that gRPC status.
        200..400 if has(flags, &["UR", "UC", "UPE", "LR"]) && grpc != Some(UNAVAILABLE) => Reason::BrokeOff,
        _ if status == 0 || has(flags, &["UR", "UC", "UPE", "LR"]) => Reason::Closed,
        200..400 if grpc.is_none() => return CallOutcome::Answered,
        _ if !is_routed => Reason::NoRoute,
        _ => match grpc.filter(|_| status == 200) {
            Some(grpc) => u8::try_from(grpc).map_or(Reason::Other, Reason::GrpcStatus),
            None => Reason::Status(status),
        },
    };
    CallOutcome::BadRequest(reason)
}

/// Classifies a TCP connection. Envoy sets a response flag for a failed connection attempt even if a retry succeeds. So only the close
/// reason shows that all attempts failed.
pub(crate) fn of_connection(flags: &str, close: &str, answer: &str, is_service: bool) -> CallOutcome {
    // Match only a prefix, because Envoy misspells the reason as `tcp_initializion_failure`.
    if close.starts_with("tcp_initializ") {
        return CallOutcome::Unconnected(match () {
            () if has(flags, &["UO"]) => Reason::Overflow,
            () if has(flags, &["UF"]) => Reason::Unreachable,
            () if is_service => Reason::NoEndpoint,
            () => Reason::NoRoute,
        });
    }
    match answer {
        "" => CallOutcome::AnsweredConnection,
        _ if has(flags, &["UR", "UC"]) => CallOutcome::SilentConnection(Some(Reason::Closed)),
        _ if close.ends_with("timeout") => CallOutcome::SilentConnection(Some(Reason::Timeout)),
        _ if answer == BRIEF.0 => CallOutcome::SilentConnection(None),
        _ => CallOutcome::SilentConnection(Some(Reason::Abandoned)),
    }
}

/// Calls by their outcome.
pub type CallsByOutcome = BTreeMap<CallOutcome, u64>;

/// Additional facts about TCP connections, from Envoy's cluster counters. The outcome counters do not provide them.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpConnectionStats {
    /// Connections that the application has opened in this period. A connection has an outcome only when it ends.
    pub opened: u64,
    /// Connections of this period that the service or a timeout ended before the caller did.
    pub ended_by_service: u64,
    /// Whether the service has ever sent data on any connection.
    pub has_answered: bool,
}

/// Whether these are the outcomes of HTTP requests.
pub fn is_http(outcomes: &CallsByOutcome) -> bool {
    let mut all = outcomes.keys();
    all.any(|outcome| matches!(outcome, CallOutcome::Answered | CallOutcome::Cancelled | CallOutcome::BadRequest(_)))
}

/// The number of TCP connections among these outcomes.
pub fn ended_connections(outcomes: &CallsByOutcome) -> u64 {
    let is_connection = |outcome: &CallOutcome| {
        matches!(
            outcome,
            CallOutcome::AnsweredConnection | CallOutcome::SilentConnection(_) | CallOutcome::Unconnected(_)
        )
    };
    outcomes
        .iter()
        .filter(|(outcome, _)| is_connection(outcome))
        .map(|(_, calls)| calls)
        .sum()
}

/// Replaces the request counts in `counts` with numbers computed from `outcomes`. `counts` comes from Envoy's cluster counters, and both
/// arguments cover the same period.
pub fn count_requests(counts: &mut CallCounts, outcomes: &CallsByOutcome) {
    (counts.requests, counts.status_4xx, counts.status_5xx) = (0, 0, 0);
    for (outcome, calls) in outcomes {
        match outcome {
            CallOutcome::Answered => {}
            CallOutcome::Cancelled => counts.inconclusive += calls,
            CallOutcome::BadRequest(reason) => {
                counts.add_reason(*reason, *calls);
                *if reason.is_refusal() {
                    &mut counts.status_4xx
                } else {
                    &mut counts.status_5xx
                } += calls;
            }
            _ => continue,
        }
        counts.requests += calls;
    }
    add_instances(counts, outcomes);
}

/// Replaces the connection counts in `counts`, in which each retry counts separately, with numbers computed from the `outcomes` of the same
/// period.
///
/// In some protocols, such as syslog, the service never sends data. So a connection without a response counts as failed only if the service
/// closed it, or if the service has responded on other connections.
pub fn count_connections(counts: &mut CallCounts, outcomes: &CallsByOutcome, connections: TcpConnectionStats) {
    let calls_of = |wanted: CallOutcome| outcomes.get(&wanted).copied().unwrap_or(0);
    let [reset, timed_out, silent, brief] = [Some(Reason::Closed), Some(Reason::Timeout), Some(Reason::Abandoned), None]
        .map(|reason| calls_of(CallOutcome::SilentConnection(reason)));
    let mut ended_by_service = connections.ended_by_service.saturating_sub(timed_out);
    let [closed_silent, closed_brief, cut] = [silent, brief, calls_of(CallOutcome::AnsweredConnection)].map(|calls| {
        let ended = calls.min(ended_by_service);
        ended_by_service -= ended;
        ended
    });
    counts.inconclusive = cut + brief - closed_brief;
    counts.add_reason(Reason::Closed, reset + closed_silent + closed_brief);
    for (reason, calls) in [(Reason::Timeout, timed_out), (Reason::Abandoned, silent - closed_silent)] {
        match connections.has_answered {
            true => counts.add_reason(reason, calls),
            false => counts.inconclusive += calls,
        }
    }
    for (outcome, calls) in outcomes {
        if let CallOutcome::Unconnected(reason) = outcome {
            counts.add_reason(*reason, *calls);
        }
    }
    counts.no_endpoint = calls_of(CallOutcome::Unconnected(Reason::NoEndpoint)).min(connections.opened);
    counts.connections = connections.opened - counts.no_endpoint;
    counts.connect_failures = counts.reasons.values().sum::<u64>() - counts.no_endpoint;
    add_instances(counts, outcomes);
}

fn add_instances(counts: &mut CallCounts, outcomes: &CallsByOutcome) {
    for (outcome, calls) in outcomes {
        match outcome {
            CallOutcome::SuspectInstance(host) if !counts.reasons.is_empty() => counts.add_instance(host, *calls),
            CallOutcome::Diverted(host, cause) => counts.add_diverted(host, DivertedCalls::new(*cause, *calls)),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(name: &str) -> (String, CallOutcome) {
        let counter = OutcomeCounterName::parse(name).unwrap();
        (counter.called.to_owned(), counter.outcome)
    }

    #[test]
    fn request_is_judged_as_its_caller_saw_it() {
        let bad = CallOutcome::BadRequest;
        for (result, expected) in [
            ("-  200", CallOutcome::Answered),
            ("- 0 200", CallOutcome::Answered),
            ("UR 0 200", CallOutcome::Answered),
            ("DC  101", CallOutcome::Answered),
            ("DR 2 200", CallOutcome::Cancelled),
            ("- 13 200", bad(Reason::GrpcStatus(13))),
            ("- 4000 200", bad(Reason::Other)),
            ("- 14 503", bad(Reason::Status(503))),
            ("-  403", bad(Reason::Status(403))),
            ("UR  413", bad(Reason::Status(413))),
            ("URX  500", bad(Reason::Status(500))),
            ("UT  200", bad(Reason::Timeout)),
            ("DC  0", bad(Reason::Abandoned)),
            ("UR  200", bad(Reason::BrokeOff)),
            ("UC 14 200", bad(Reason::Closed)),
            ("UF,URX  503", bad(Reason::Unreachable)),
        ] {
            let found = outcome(&format!("ursa_calls.http.call.{result} kri_b kri_a"));
            assert_eq!(found, ("kri_b".to_owned(), expected), "{result}");
        }
        assert_eq!(
            outcome("ursa_calls.http.call.-  500  kri_a"),
            ("kri_a".to_owned(), bad(Reason::NoRoute))
        );
        assert_eq!(outcome("ursa_calls.http.call.-  302  kri_a").1, CallOutcome::Answered);
        assert_eq!(
            OutcomeCounterName::parse("ursa_calls.http.call.NR  404  -"),
            None,
            "no host of a gateway"
        );
    }

    #[test]
    fn outcome_stat_names_with_dots_parse_correctly() {
        let silent = outcome("ursa_calls.tcp.call.-  kri_a.b kri_a.b.answer.brief");
        assert_eq!(silent, ("kri_a.b".to_owned(), CallOutcome::SilentConnection(None)));
        let blocked = outcome("ursa_calls.tcp.call.UH tcp_initializion_failure:2 self_no passthrough.answer.brief");
        assert_eq!(blocked, (PASSTHROUGH.to_owned(), CallOutcome::Unconnected(Reason::NoRoute)));
        for (host, instance) in [("10.0.0.7:80", "10.0.0.7:80"), ("x7q.sni.msvc.default", "x7q")] {
            let found = outcome(&format!("ursa_failures.calls.at.kri_a.b {host}"));
            assert_eq!(found.1, CallOutcome::SuspectInstance(instance.to_owned()));
            let diverted = CallOutcome::Diverted(instance.to_owned(), AvoidanceCause::Slow);
            let found = outcome(&format!("cluster.kri_a.b.lua.diverted.slow.{instance}"));
            assert_eq!(found, ("kri_a.b".to_owned(), diverted));
        }
    }

    #[test]
    fn silent_connection_fails_if_the_service_closed_it_or_usually_answers() {
        let count = |reason, ended_by_service, has_answered| {
            let mut counts = CallCounts::default();
            let connections = TcpConnectionStats {
                opened: 10,
                ended_by_service,
                has_answered,
            };
            count_connections(&mut counts, &[(CallOutcome::SilentConnection(reason), 10)].into(), connections);
            (counts.calls(), counts.failed(), counts.inconclusive)
        };
        let silent = Some(Reason::Abandoned);
        assert_eq!(count(silent, 0, false), (10, 0, 10), "a protocol without answers");
        assert_eq!(count(None, 0, true), (10, 0, 10), "port checks");
        assert_eq!(count(silent, 0, true), (10, 10, 0), "a service that hangs");
        assert_eq!(count(None, 10, false), (10, 10, 0), "a caller without a permission");
    }
}
