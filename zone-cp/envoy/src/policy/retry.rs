//! MeshRetry: retries of requests and of connection attempts. Source: Kuma, `pkg/plugins/policies/meshretry/plugin/xds`. The defaults, which never
//! deliver a POST twice, are in `retry/safe.rs`.

use std::time::Duration;

use ursa_model::{
    Kind, Kri,
    kind::mesh_retry::{self, HttpRetryOn, RetryConf, RetryPredicateType, grpc_retry_on},
};
use ursa_policy::{DestinationPort, OutboundResourceRules, ProxyPolicies, defaults};

use super::{Effect, failover};
use crate::plan::{
    listener::ConnectionHandler,
    retry::{BackOffPlan, HostPredicate, RateLimitedBackOffPlan, RetryPolicy, present},
    route::ForwardAction,
};

pub(crate) mod budget;
pub(crate) mod safe;

pub(super) struct Retries;

impl Effect for Retries {
    fn kind(&self) -> Kind {
        Kind::MeshRetry
    }

    /// Sets the number of connection attempts of a TCP proxy, including the first one.
    fn outbound(&self, rules: &OutboundResourceRules, destination: &Kri, handler: &mut ConnectionHandler) {
        let ConnectionHandler::Tcp(tcp) = handler else { return };
        tcp.max_connect_attempts = connect_attempts(rules, destination);
        if destination.kind() == Some(Kind::MeshMultiZoneService) {
            failover::connect(tcp);
        }
    }

    /// Sets the retries of a route. Only ports with the protocol `http` or `grpc` take retries from a policy.
    ///
    /// If a route's policy has no section for the protocol, the destination's retries apply, as in
    /// Kuma. With `numRetries: 0` the route has no retries, whereas Kuma would use the
    /// destination's.
    ///
    /// If a MeshRetry applies but has no `grpc` section, a gRPC call is retried only if it never reached the application. This behaviour
    /// cannot be expressed with `grpc.retryOn`.
    fn route(&self, rules: &OutboundResourceRules, to: &DestinationPort<'_>, over: Option<&Kri>, forward: &mut ForwardAction) {
        forward.retry = of_route(rules, to, over);
    }
}

/// Returns the connection attempts that the MeshRetry `rules` give a TCP connection to a destination.
pub(crate) fn connect_attempts(rules: &OutboundResourceRules, destination: &Kri) -> Option<u32> {
    let conf: RetryConf = rules.get(destination)?.conf()?;
    conf.tcp?.max_connect_attempt.filter(|n| *n > 0)
}

/// Whether a failed TCP connection to a port is tried at least twice more.
pub(super) fn repeats_connections(matched: &ProxyPolicies, to: &DestinationPort<'_>) -> bool {
    let rules = matched.outbound.get(&Kind::MeshRetry);
    rules.and_then(|rules| connect_attempts(rules, &to.kri())) > Some(2)
}

/// Returns the retries of a route to a port. `over` is its MeshHTTPRoute, or `None` for the default route.
fn of_route(rules: &OutboundResourceRules, to: &DestinationPort<'_>, over: Option<&Kri>) -> Option<RetryPolicy> {
    let (destination, protocol) = (to.kri(), to.port.app_protocol.as_str());
    let of = |rule: Option<&ursa_policy::OutboundResourceRule>| retry_policy(&rule?.conf()?, protocol);
    let of_route = over.and_then(|route| of(rules.get_for_route(route, &destination)));
    let said = of_route.or_else(|| of(rules.get(&destination)));
    let spans_zones = to.destination.spans_zones();
    let retry = said.unwrap_or_else(|| match protocol {
        "grpc" if spans_zones || rules.get(&destination).is_some() => Some(safe::default_policy().undelivered_only()),
        _ => spans_zones.then(safe::default_policy),
    })?;
    let changes_priority = spans_zones || covers_undelivered(&retry);
    Some(failover::retry(retry, changes_priority))
}

/// Whether a policy retries every undelivered request, as the default policies do.
fn covers_undelivered(retry: &RetryPolicy) -> bool {
    retry.idempotent_only || retry.retry_on == retry.undelivered_only().retry_on
}

/// Whether retries take every undelivered request for a port to the endpoints of the next priority.
pub(crate) fn reaches_next_priority(matched: &ProxyPolicies, to: &DestinationPort<'_>) -> bool {
    let retry = matched.outbound.get(&Kind::MeshRetry).and_then(|rules| of_route(rules, to, None));
    retry.is_some_and(|retry| covers_undelivered(&retry) && retry.previous_priorities.is_some() && retry.num_retries >= Some(2))
}

const HTTP_RETRY_ON: &str = "gateway-error,connect-failure,refused-stream";
/// The first condition in the default policy of 0.4 and 0.5. The others equal those of [`defaults::HTTP_RETRY_ON`].
const FIRST_OF_EARLIER_DEFAULT: &str = "GatewayError";
const GRPC_RETRY_ON: &str = "cancelled,connect-failure,gateway-error,refused-stream,reset,resource-exhausted,unavailable";
const RETRIABLE_STATUS_CODES: &str = "retriable-status-codes";
const RETRIABLE_HEADERS: &str = "retriable-headers";
const BASE_INTERVAL: Duration = Duration::from_millis(25);

/// Returns the retries for a protocol. Returns `None` if the policy has no section for it, and
/// `Some(None)` if the policy turns retries off.
#[allow(clippy::option_option)]
fn retry_policy(conf: &RetryConf, protocol: &str) -> Option<Option<RetryPolicy>> {
    match protocol {
        "http" => conf.http.as_ref().map(http_policy),
        "grpc" => conf.grpc.as_ref().map(grpc_policy),
        _ => None,
    }
}

fn back_off(conf: Option<&mesh_retry::RetryBackOff>) -> Option<BackOffPlan> {
    let conf = conf?;
    // After merging policies, the base interval may be missing or above the maximum. Envoy would reject both.
    let base = conf.base_interval.map(|d| d.0).filter(|d| !d.is_zero()).unwrap_or(BASE_INTERVAL);
    Some(BackOffPlan {
        base,
        max: conf.max_interval.map(|d| d.0.max(base)),
    })
}

fn rate_limited(conf: Option<&mesh_retry::RateLimitedBackOff>) -> Option<RateLimitedBackOffPlan> {
    let conf = conf?;
    let reset_headers = conf.reset_headers.clone().filter(|h| !h.is_empty())?;
    Some(RateLimitedBackOffPlan {
        reset_headers,
        max: conf.max_interval.map(|d| d.0),
    })
}

fn grpc_policy(conf: &mesh_retry::GrpcRetry) -> Option<RetryPolicy> {
    if conf.num_retries == Some(0) {
        return None;
    }
    let conditions: Vec<&str> = conf.retry_on.iter().flatten().filter_map(|c| grpc_retry_on(c)).collect();
    Some(RetryPolicy {
        retry_on: if conditions.is_empty() {
            GRPC_RETRY_ON.into()
        } else {
            conditions.join(",")
        },
        repeats_answers: true,
        num_retries: conf.num_retries,
        per_try_timeout: conf.per_try_timeout.map(|d| d.0),
        back_off: back_off(conf.back_off.as_ref()),
        rate_limited_back_off: rate_limited(conf.rate_limited_back_off.as_ref()),
        ..RetryPolicy::default()
    })
}

fn http_policy(conf: &mesh_retry::HttpRetry) -> Option<RetryPolicy> {
    if conf.num_retries == Some(0) {
        return None;
    }
    let mut out = RetryPolicy {
        num_retries: conf.num_retries,
        per_try_timeout: conf.per_try_timeout.map(|d| d.0),
        back_off: back_off(conf.back_off.as_ref()),
        rate_limited_back_off: rate_limited(conf.rate_limited_back_off.as_ref()),
        retriable_request_headers: conf.retriable_request_headers.clone().unwrap_or_default(),
        retriable_response_headers: conf.retriable_response_headers.clone().unwrap_or_default(),
        host_selection_max_attempts: conf.host_selection_max_attempts,
        ..RetryPolicy::default()
    };
    // If `retryOn` equals the list in a mesh's default policy, retry only idempotent methods, unless the user lists retriable request
    // headers. Any other `retryOn` list has the same meaning as in Kuma.
    let [newest, rest @ ..] = defaults::HTTP_RETRY_ON;
    let split = conf.retry_on.as_deref().and_then(<[_]>::split_first);
    let first = split.filter(|(_, others)| *others == rest).map(|(first, _)| first.as_str());
    let is_newest = first == Some(newest);
    let is_default = is_newest || first == Some(FIRST_OF_EARLIER_DEFAULT);
    out.idempotent_only = is_default && out.retriable_request_headers.is_empty();
    let listed = conf.retry_on.iter().flatten().filter(|_| !is_default);
    let mut conditions = Vec::new();
    for condition in listed.filter_map(|c| HttpRetryOn::parse(c)) {
        match condition {
            HttpRetryOn::Condition(name) => conditions.push(name),
            HttpRetryOn::Method(method) => out.retriable_methods.push(method.into()),
            HttpRetryOn::Status(code) => out.retriable_status_codes.push(code),
        }
    }
    if conditions.is_empty() {
        conditions.push(if is_newest { safe::RETRY_ON } else { HTTP_RETRY_ON });
    }
    out.repeats_answers = !out.retriable_status_codes.is_empty()
        || !out.retriable_response_headers.is_empty()
        || conditions.iter().any(|condition| !safe::RETRY_ON.contains(condition));
    if is_newest {
        out.retriable_response_headers.extend(safe::HEADERS.map(present));
    }
    if !out.retriable_status_codes.is_empty() {
        conditions.push(RETRIABLE_STATUS_CODES);
    }
    if !out.retriable_response_headers.is_empty() {
        conditions.push(RETRIABLE_HEADERS);
    }
    out.retry_on = conditions.join(",");
    for predicate in conf.host_selection.iter().flatten() {
        match predicate.kind {
            RetryPredicateType::OmitPreviousHosts => out.host_predicates.push(HostPredicate::PreviousHosts),
            RetryPredicateType::OmitHostsWithTags => {
                out.host_predicates
                    .push(HostPredicate::OmitHostMetadata(predicate.tags.clone().unwrap_or_default()));
            }
            RetryPredicateType::OmitPreviousPriorities => out.previous_priorities = Some(predicate.update_frequency),
        }
    }
    Some(out)
}

#[cfg(test)]
mod tests;
