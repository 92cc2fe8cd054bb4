//! Interprets Envoy's counters of calls that the calling or the called proxy rejected or failed to forward. The counters run from the start
//! of the proxy, so only those that have grown lately are reported. The REST API fetches them. Source of the names:
//! <https://www.envoyproxy.io/docs/envoy/latest/configuration/upstream/cluster_manager/cluster_stats>,
//! <https://www.envoyproxy.io/docs/envoy/latest/configuration/listeners/stats> and
//! <https://www.envoyproxy.io/docs/envoy/latest/configuration/http/http_filters/rbac_filter>.

use std::collections::BTreeMap;

use serde::Deserialize;

use ursa_traffic::{CallCounts, Reason};

use super::{CallFinding, CallProxyPair, CallStep, ReceivingProxy};
use crate::{evidence, listed};

mod limits;

/// A counter's name, its description, and the advice for it.
type Counter = (&'static str, &'static str, &'static str);

/// Counters of the service's cluster in the caller's Envoy.
const AT_CALLER: [Counter; 7] = [
    (
        "upstream_cx_none_healthy",
        "calls that found no healthy endpoint",
        "See the steps above",
    ),
    (
        "upstream_cx_connect_timeout",
        "connections that were not made in time",
        "See whether a firewall is between the two machines",
    ),
    (
        "upstream_cx_connect_fail",
        "connections that could not be made",
        "See whether the other proxy runs, and whether a firewall is in between",
    ),
    (
        "ssl.fail_verify_san",
        "certificates that name another service",
        "Another program answers at the service's address",
    ),
    (
        "ssl.fail_verify_error",
        "certificates of an authority that the caller does not trust",
        "`ursactl get meshtrusts` lists the trusted ones",
    ),
    (
        "ssl.connection_error",
        "TLS handshakes that failed",
        "The other side refuses the caller's certificate, or speaks no TLS",
    ),
    (
        "upstream_rq_timeout",
        "requests that took longer than a MeshTimeout allows",
        "Raise `requestTimeout`, or make the service faster",
    ),
];
/// Counters of the inbound in the called Envoy. `rbac.denied` also exists for TCP connections, under another prefix.
const AT_CALLED: [Counter; 3] = [
    (
        "rbac.denied",
        "calls that no permission allowed, of any caller",
        "`ursactl describe proxy NAME --type policies` shows who may call it",
    ),
    (
        "upstream_cx_connect_fail",
        "connections that the application did not take",
        "See whether the application listens at this port. If it listens only on a loopback address, set `serviceAddress` in the inbound",
    ),
    (
        "upstream_cx_connect_timeout",
        "connections that the application did not take in time",
        "See whether the application hangs",
    ),
];

/// The counter of requests for which the authorization service gave no decision. Source:
/// <https://www.envoyproxy.io/docs/envoy/latest/configuration/http/http_filters/ext_authz_filter#statistics>.
const AUTHORIZATION_ERRORS: &str = "ext_authz.error";

/// The counter of responses that the called Envoy refused, and replaced by 502.
const INVALID_RESPONSES: &str = ".upstream_cx_protocol_error";

/// Envoy's response to `/stats?format=json`. Histograms have no `name`.
#[derive(Deserialize)]
struct Statistics {
    stats: Vec<Statistic>,
}

#[derive(Deserialize)]
struct Statistic {
    #[serde(default)]
    name: String,
    #[serde(default)]
    value: serde_json::Value,
}

/// The counters of one Envoy that are not 0, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EnvoyCounters(BTreeMap<String, u64>);

/// The counters of one side's Envoy, or the reason why there are none.
pub type EnvoyCountersResult = Result<EnvoyCounters, String>;

impl EnvoyCounters {
    /// Parses Envoy's response to `/stats?format=json`.
    ///
    /// # Errors
    /// The response is not valid.
    pub fn parse(answer: &[u8]) -> EnvoyCountersResult {
        let all: Statistics = serde_json::from_slice(answer).map_err(|_| "its Envoy did not return valid statistics".to_owned())?;
        let counted = all.stats.into_iter().filter_map(|one| Some((one.name, one.value.as_u64()?)));
        Ok(Self(counted.filter(|(_, value)| *value > 0).collect()))
    }

    /// Returns by how much each counter has grown since an earlier reading. The gauges of limits keep their values. So does
    /// the count of invalid responses, because they may be too rare to grow in that time.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let before = |name: &str| {
            if limits::is_gauge(name) || name.ends_with(INVALID_RESPONSES) {
                0
            } else {
                earlier.get(name)
            }
        };
        let growth = |(name, value): (&String, &u64)| (name.clone(), value.saturating_sub(before(name)));
        Self(self.0.iter().map(growth).filter(|(_, growth)| *growth > 0).collect())
    }

    /// Returns the reading of a proxy whose counters have not grown.
    #[must_use]
    pub fn unchanged(&self) -> Self {
        self.since(self)
    }

    /// Whether an inbound has counted anything that [`refusals`] would report.
    pub fn has_refusals(&self, inbound: &str) -> bool {
        self.authorization_errors(inbound) > 0
            || limits::any_is_hit(self, inbound)
            || AT_CALLED.iter().any(|(counter, ..)| self.at_inbound(inbound, counter) > 0)
    }

    /// Returns the number of requests to an inbound for which the authorization service gave no decision.
    pub fn authorization_errors(&self, inbound: &str) -> u64 {
        self.at_inbound(inbound, AUTHORIZATION_ERRORS)
    }

    /// Returns the value of a counter, or 0 if Envoy has not listed it.
    pub fn get(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    /// Envoy counts some events under several of these prefixes.
    fn at_inbound(&self, inbound: &str, counter: &str) -> u64 {
        let counts = ["http.", "cluster.", ""].map(|prefix| self.get(&format!("{prefix}{inbound}.{counter}")));
        counts.into_iter().max().unwrap_or(0)
    }
}

/// Turns the counters of both sides into findings. `caller` has the caller's totals, and `minute` its calls of the last minute. `called` has
/// the growth of the called proxy's counters between two readings, and is `None` if that proxy is not known.
pub fn refusals(
    ends: &CallProxyPair,
    minute: &CallCounts,
    caller: &EnvoyCountersResult,
    called: Option<&EnvoyCountersResult>,
) -> Vec<CallFinding> {
    let unknown =
        |proxy: &str, why: &str| CallFinding::unchecked(CallStep::Refusals, format!("It is not known what {proxy} refused: {why}"), "");
    let mut found = Vec::new();
    match (ends.called.as_ref(), called) {
        (Some(end), Some(Ok(growth))) => found.extend(invalid_responses(end, growth, minute).into_iter().chain(of_called(end, growth))),
        (Some(end), Some(Err(why))) => found.push(unknown(end.proxy.display_name(), why)),
        _ => {}
    }
    let name = ends.caller.display_name();
    match caller {
        Err(why) => found.push(unknown(name, why)),
        Ok(totals) => found.extend(AT_CALLER.iter().filter_map(|(counter, what, advice)| {
            let total: u64 = ends
                .backends
                .iter()
                .map(|port| totals.get(&format!("cluster.{port}.{counter}")))
                .sum();
            let count = Some(total.min(growth_limit(counter, minute))).filter(|count| *count > 0)?;
            let message = format!("In the last minute, {name} has counted {what}: up to {count}");
            Some(CallFinding::warning(CallStep::Refusals, message, *advice))
        })),
    }
    found.extend(caller.iter().flat_map(|totals| limits::of_caller(ends, minute, totals)));
    found
}

/// Returns by how much one of the caller's counters can have grown, according to its reports of the last minute.
fn growth_limit(counter: &str, minute: &CallCounts) -> u64 {
    match counter {
        "upstream_cx_none_healthy" => minute.no_endpoint,
        "upstream_rq_timeout" => minute.timeouts,
        _ if counter.starts_with("ssl.") => minute.tls_failures,
        _ => minute.calls_with(|reason| reason == Reason::Unreachable),
    }
}

/// Says that the called sidecar refuses its application's responses, if the caller's calls of the last `minute` confirm it.
fn invalid_responses(end: &ReceivingProxy, reading: &EnvoyCounters, minute: &CallCounts) -> Option<CallFinding> {
    let total = reading.get(&format!("cluster.{}{INVALID_RESPONSES}", end.inbound));
    let count = Some(total.min(minute.calls_with(|reason| reason == Reason::Status(502)))).filter(|count| *count > 0)?;
    let name = end.proxy.display_name();
    let message =
        format!("The sidecar of {name} answered 502 because its application sent invalid HTTP: up to {count} times in the last minute");
    let advice = "The application's log may show success. Call it directly with `curl -i`, and look for `Transfer-Encoding` twice or in a 204, \
                  or for more than 60 KiB of headers. Or give the port the protocol `tcp`";
    Some(CallFinding::warning(CallStep::Refusals, message, advice))
}

fn of_called(end: &ReceivingProxy, growth: &EnvoyCounters) -> Vec<CallFinding> {
    let name = end.proxy.display_name();
    let services = listed(
        end.authorizers
            .iter()
            .map(|port| evidence::callee(port.clone()).without_port().to_string()),
    );
    let unanswered = (!services.is_empty() && growth.authorization_errors(&end.inbound) > 0).then(|| {
        let message = format!("The authorization service {services} does not answer {name}, so requests get 503");
        let advice = "Read the log of the authorization service, and see that it listens at its port";
        match growth.at_inbound(&end.inbound, "ext_authz.ok") {
            0 => CallFinding::failed(CallStep::Authorization, message, advice),
            _ => CallFinding::may_fail(CallStep::Authorization, message, advice),
        }
    });
    let grown = AT_CALLED
        .iter()
        .filter(|(counter, ..)| growth.at_inbound(&end.inbound, counter) > 0);
    let finding = |(_, what, advice): &Counter| {
        CallFinding::warning(
            CallStep::Refusals,
            format!("Right now, {name} is counting {what}"),
            advice.replace("NAME", name),
        )
    };
    unanswered
        .into_iter()
        .chain(grown.map(finding))
        .chain(limits::of_called(end, growth))
        .collect()
}
