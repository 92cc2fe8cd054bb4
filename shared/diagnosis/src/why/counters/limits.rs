//! Names the limit that refused or ended calls, from the statistics of the calling and the called Envoy. Source of the names:
//! <https://www.envoyproxy.io/docs/envoy/latest/configuration/upstream/cluster_manager/cluster_stats> and
//! <https://www.envoyproxy.io/docs/envoy/latest/configuration/http/http_conn_man/stats>.

use ursa_traffic::{CallCounts, Reason};

use super::{CallFinding, CallProxyPair, CallStep, EnvoyCounters, ReceivingProxy};

/// A limit of a proxy, and how Envoy shows that it was hit.
struct Limit {
    /// The scope of the counter: `cluster`, `http` or `tcp`.
    scope: &'static str,
    counter: &'static str,
    /// The gauge that is 1 while the limit is reached, if there is one.
    gauge: Option<&'static str>,
    /// The reason with which a caller reports such calls. `None` if it can be any.
    reason: Option<Reason>,
    name: &'static str,
    /// Advice for a user whose calls hit this limit. `SECTION` in it stands for a policy's `to` or `rules`.
    advice: &'static str,
}

const fn breaker(counter: &'static str, gauge: &'static str, name: &'static str) -> Limit {
    Limit {
        scope: "cluster",
        counter,
        gauge: Some(gauge),
        reason: Some(Reason::Overflow),
        name,
        advice: "Raise it in `connectionLimits`, under `SECTION` of a MeshCircuitBreaker",
    }
}

const fn timeout(scope: &'static str, counter: &'static str, name: &'static str) -> Limit {
    Limit {
        scope,
        counter,
        gauge: None,
        reason: Some(Reason::Timeout),
        name,
        advice: "Raise it, or set it to 0s, under `SECTION` of a MeshTimeout",
    }
}

const LIMITS: [Limit; 8] = [
    Limit {
        advice: "Raise it in `connectionLimits`, under `SECTION` of a MeshCircuitBreaker. Towards an HTTP/1.1 application, the proxy's limit \
                 of open files caps it",
        ..breaker("upstream_cx_overflow", "cx_open", "`maxConnections`")
    },
    breaker("upstream_rq_pending_overflow", "rq_pending_open", "`maxPendingRequests`"),
    breaker("upstream_rq_active_overflow", "rq_open", "`maxRequests`"),
    breaker("upstream_cx_pool_overflow", "cx_pool_open", "`maxConnectionPools`"),
    Limit {
        gauge: None,
        advice: "Mend the instances that fail. `connectionLimits.maxRetries` of a MeshCircuitBreaker replaces the budget",
        ..breaker("upstream_rq_retry_overflow", "", "the retry budget or `maxRetries`")
    },
    timeout("http", "downstream_rq_idle_timeout", "`streamIdleTimeout`"),
    timeout("tcp", "idle_timeout", "`idleTimeout`"),
    Limit {
        scope: "http",
        counter: "downstream_rq_overload_close",
        gauge: None,
        reason: None,
        name: "its memory limit",
        advice: "Give the proxy more memory",
    },
];

/// The limits of a whole proxy: the end of their counters' names, what the proxy did, and the advice. Source: Envoy, "Overload manager".
const OF_PROXY: [(&str, &str, &str); 2] = [
    (
        ".downstream_global_cx_overflow",
        "refused connections at its limit",
        "Raise the proxy's hard limit of open files, or a gateway's memory",
    ),
    (
        ".reset_high_memory_stream.count",
        "reset the streams of slow readers to free memory",
        "Give the proxy more memory, or make the readers faster",
    ),
];

/// Names the limits of a whole proxy that a reading has counted. `period` says when, as the beginning of a sentence.
fn of_proxy(reading: &EnvoyCounters, period: &str, proxy: &str) -> Vec<CallFinding> {
    let hit = OF_PROXY.iter().filter(|(end, ..)| reading.0.keys().any(|name| name.ends_with(end)));
    hit.map(|(_, what, advice)| CallFinding::warning(CallStep::Refusals, format!("{period}, {proxy} has {what}"), *advice))
        .collect()
}

/// The status for a request whose headers are too large (RFC 6585, 5).
const LARGE_HEADERS: Reason = Reason::Status(431);

impl Limit {
    fn count(&self, reading: &EnvoyCounters, prefix: &str) -> u64 {
        reading.get(&format!("{}.{prefix}.{}", self.scope, self.counter))
    }

    fn is_hit(&self, reading: &EnvoyCounters, inbound: &str) -> bool {
        let is_open = |gauge| reading.get(&format!("cluster.{inbound}.circuit_breakers.default.{gauge}")) > 0;
        self.count(reading, inbound) > 0 || self.gauge.is_some_and(is_open)
    }
}

/// Whether a statistic is a gauge that says that a limit is reached right now.
pub(super) fn is_gauge(name: &str) -> bool {
    name.contains(".circuit_breakers.") && name.ends_with("_open")
}

/// Whether an inbound has hit one of its limits.
pub(super) fn any_is_hit(reading: &EnvoyCounters, inbound: &str) -> bool {
    LIMITS.iter().any(|limit| limit.is_hit(reading, inbound)) || !of_proxy(reading, "", "").is_empty()
}

/// Names the limits that a called proxy is hitting. `growth` is the growth of its counters between two readings.
pub(super) fn of_called(end: &ReceivingProxy, growth: &EnvoyCounters) -> Vec<CallFinding> {
    let finding = |limit: &Limit| {
        let message = format!(
            "Right now, {} is hitting {}, for all callers together",
            end.proxy.display_name(),
            limit.name
        );
        CallFinding::warning(CallStep::Refusals, message, limit.advice.replace("SECTION", "rules"))
    };
    LIMITS
        .iter()
        .filter(|limit| limit.is_hit(growth, &end.inbound))
        .map(finding)
        .chain(of_proxy(growth, "Just now", end.proxy.display_name()))
        .collect()
}

/// Names the limits that the caller has hit. Its counters run from its start, so `minute`, its calls of the last minute, must confirm them.
pub(super) fn of_caller(ends: &CallProxyPair, minute: &CallCounts, totals: &EnvoyCounters) -> Vec<CallFinding> {
    let finding = |limit: &Limit| {
        let total = match limit.scope {
            "cluster" => ends.backends.iter().map(|port| limit.count(totals, &port.to_string())).sum(),
            _ => limit.count(totals, &ends.cluster),
        };
        let calls = minute.calls_with(|reason| limit.reason.is_none_or(|own| own == reason));
        // Stock sidecars report counters, but no reasons.
        let counted = if limit.gauge.is_some() { minute.overflows } else { 0 };
        let count = Some(total.min(calls.max(counted))).filter(|count| *count > 0)?;
        let (caller, name) = (ends.caller.display_name(), limit.name);
        let message = format!("In the last minute, {caller} has hit {name}: up to {count} times");
        Some(CallFinding::warning(
            CallStep::Refusals,
            message,
            limit.advice.replace("SECTION", "to"),
        ))
    };
    let headers = minute.reasons.contains_key(&LARGE_HEADERS).then(|| {
        let message = "Requests got 431: their headers exceed the application's limit, or the proxies' limit of 60 KiB and 1,000 headers";
        CallFinding::warning(
            CallStep::Refusals,
            message,
            "Send smaller headers, or give the port the protocol `tcp`",
        )
    });
    // A connection that the caller's own proxy refuses is in no report, so nothing can confirm that it is recent.
    let of_proxy = of_proxy(totals, "Since its start", ends.caller.display_name());
    LIMITS.iter().filter_map(finding).chain(headers).chain(of_proxy).collect()
}
