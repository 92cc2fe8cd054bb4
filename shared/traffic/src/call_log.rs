//! The access log that Envoy writes for its sidecar process: the formats that the zone configures, and the parser that the sidecar uses.
//!
//! While a [`crate::tap`] runs, the log has a line for each outgoing call. It always has one for each connection to the [`crate::outside`].
//! Tabs separate the fields. The one field that a caller chooses freely comes last, and Envoy's codecs refuse line breaks in it.
//! Source: Envoy, "Substitution formatter".
use crate::outcome::{self, CallOutcome, PASSTHROUGH};
use crate::reason::Reason;
use crate::tap::{CallResult, TappedCall};

/// The feature flag with which a sidecar announces that it reads this log.
pub const FEATURE: &str = "feature-call-log";
/// The path of the log. The sidecar gives Envoy the writing end of a pipe as its standard input. So nothing reaches a disk, and the path is
/// the same for all proxies, which therefore share their listeners.
pub const PATH: &str = "/proc/self/fd/0";
/// The key of Envoy's runtime that holds the percentage of the calls that are logged.
pub const SAMPLING_KEY: &str = "ursa.tap";
/// Maximum length of a shown path, in bytes.
pub const MAX_PATH: usize = 256;

/// Returns the format of the line for a call. `listener` names the destination of the listener's calls. An inbound logs the
/// caller's address in place of the called host.
pub fn format(listener: &str, is_http: bool) -> String {
    let host = if listener.starts_with(outcome::INBOUND) {
        "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%"
    } else {
        outcome::HOST
    };
    let (cluster, listener) = (outcome::CLUSTER, listener.replace('%', "%%"));
    let common =
        format!("{cluster}\t{listener}\t{host}\t%START_TIME(%s%3f)%\t%DURATION%\t%BYTES_RECEIVED%\t%BYTES_SENT%\t%RESPONSE_FLAGS%");
    if !is_http {
        return format!("tcp\t{common}\t%DOWNSTREAM_LOCAL_CLOSE_REASON%\n");
    }
    // `NQ` drops the query. One more byte shows that a path was cut.
    let request = format!("%REQ(:METHOD):16%\t%PATH(NQ:PATH):{}%", MAX_PATH + 1);
    format!("http\t{common}\t%GRPC_STATUS_NUMBER%\t%RESPONSE_CODE%\t%UPSTREAM_REQUEST_ATTEMPT_COUNT%\t{request}\n")
}

/// Returns the cluster and the listener of the call in a line, without parsing the rest.
pub fn destinations(line: &str) -> impl Iterator<Item = &str> {
    line.split('\t').skip(1).take(2)
}

/// Parses the line of a call. The result has Envoy's name of the called host as its `instance`, and no caller.
pub fn parse(line: &str) -> Option<TappedCall> {
    let fields: Vec<&str> = line.splitn(14, '\t').collect();
    let (&[protocol, cluster, listener, host, start, duration, sent, received, flags], rest) = fields.split_first_chunk()?;
    let is_service = outcome::is_service(cluster);
    let mut call = TappedCall {
        start_ms: start.parse().ok()?,
        duration_ms: duration.parse().unwrap_or(0),
        service: if is_service { cluster } else { listener }.to_owned(),
        // Envoy names a host outside of the mesh by its cluster and its address.
        instance: host.strip_prefix(cluster).unwrap_or(host).to_owned(),
        sent_bytes: sent.parse().unwrap_or(0),
        received_bytes: received.parse().unwrap_or(0),
        flags: flags.trim_matches('-').to_owned(),
        weight: 1,
        ..TappedCall::default()
    };
    let outcome = match (protocol, rest) {
        ("tcp", [close]) => outcome::of_connection(
            flags,
            close,
            if call.received_bytes == 0 { outcome::BRIEF.0 } else { "" },
            is_service,
        ),
        ("http", [grpc, status, attempts, method, path]) => {
            let status = status.parse().unwrap_or(0);
            (call.status, call.grpc_status) = (Some(status).filter(|status| *status != 0), grpc.parse().ok());
            // Envoy has no method of a request that it could not parse.
            let method = if method.is_empty() { "(malformed)" } else { method };
            (call.method, call.path) = (method.to_owned(), shortened(path));
            call.retries = attempts.parse().unwrap_or(0_u32).saturating_sub(1);
            outcome::of_request(flags, call.grpc_status, status, outcome::is_routed(cluster, listener))
        }
        _ => return None,
    };
    (call.result, call.reason) = match outcome {
        CallOutcome::BadRequest(reason) | CallOutcome::Unconnected(reason) | CallOutcome::SilentConnection(Some(reason)) => {
            let result = if reason.is_refusal() {
                CallResult::Refused
            } else {
                CallResult::Failed
            };
            (result, explain(reason, &call.service, flags, !host.is_empty()))
        }
        CallOutcome::SilentConnection(None) => (
            CallResult::Failed,
            "the connection ended without a byte from the service".to_owned(),
        ),
        CallOutcome::Cancelled => (CallResult::Ok, "the caller left during the answer".to_owned()),
        _ => (CallResult::Ok, String::new()),
    };
    Some(call)
}

/// Cuts a path at its limit, and before parameters such as `;jsessionid=`, which are as private as a query.
fn shortened(path: &str) -> String {
    let path = path.split([';', '#']).next().unwrap_or_default();
    match path.len() > MAX_PATH {
        true => format!("{}…", &path[..path.floor_char_boundary(MAX_PATH)]),
        false => path.to_owned(),
    }
}

/// Says in plain words why one call went wrong. `was_sent` says whether Envoy had chosen an instance.
fn explain(reason: Reason, service: &str, flags: &str, was_sent: bool) -> String {
    let has = |flag| outcome::has(flags, &[flag]);
    let text = match reason {
        _ if has("FI") => "a MeshFaultInjection aborted it",
        _ if has("RL") => "a rate limit refused it",
        _ if has("UAEX") => "an authorization service refused it",
        Reason::Timeout if has("UT") => "the request timeout expired",
        Reason::Timeout if has("SI") => "the stream idle timeout expired",
        Reason::Timeout => "a timeout of the caller's proxy expired",
        Reason::Abandoned | Reason::Stalled => "the caller gave up before an answer came",
        Reason::BrokeOff => "the answer broke off",
        Reason::Closed => "the service or its proxy closed it without an answer",
        Reason::NoEndpoint => "the service had no healthy instance",
        Reason::Unreachable => "the caller's proxy could not connect",
        Reason::Overflow => "the caller's circuit breaker was full",
        Reason::NoRoute if service == PASSTHROUGH => "no MeshPassthrough allows it",
        Reason::NoRoute => "the caller's proxy had no route",
        Reason::Status(_) | Reason::GrpcStatus(_) | Reason::Other => {
            let from = if was_sent {
                "the service or its proxy"
            } else {
                "the caller's proxy"
            };
            return format!("{} from {from}", reason.describe());
        }
    };
    match service.starts_with(outcome::INBOUND) {
        true => text.replace("the caller's", "the service's"),
        false => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_keeps_its_tabs_and_is_cut_between_characters() {
        let call = |path: &str| {
            parse(&format!(
                "http\tkri_b\tkri_a\t10.0.0.1:80\t17\t2\t0\t9\tURX,UT\t\t504\t3\tGET\t{path}"
            ))
            .unwrap()
        };
        let late = call("/a\tb;jsessionid=7");
        assert_eq!((late.path.as_str(), late.service.as_str(), late.retries), ("/a\tb", "kri_b", 2));
        assert_eq!(
            (late.result, late.reason.as_str()),
            (CallResult::Failed, "the request timeout expired")
        );
        assert_eq!(call(&format!("/{}", "ö".repeat(128))).path, format!("/{}…", "ö".repeat(127)));
        assert_eq!(
            parse("http\t\tkri_a\t\t17\t0\t0\t11\tDPE\t\t400\t0\t\t").unwrap().method,
            "(malformed)"
        );
        assert_eq!(parse("http\tkri_b"), None);
    }
}
