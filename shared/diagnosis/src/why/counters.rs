//! Interprets Envoy's counters of calls that the calling or the called proxy rejected or failed to forward. The counters run from the start
//! of the proxy. The REST API fetches them. Source of the names:
//! <https://www.envoyproxy.io/docs/envoy/latest/configuration/upstream/cluster_manager/cluster_stats>,
//! <https://www.envoyproxy.io/docs/envoy/latest/configuration/listeners/stats> and
//! <https://www.envoyproxy.io/docs/envoy/latest/configuration/http/http_filters/rbac_filter>.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::{CallEndpoints, CalledEnd, Finding, Step};

/// A counter's name, its description, and the advice for it.
type Counter = (&'static str, &'static str, &'static str);

/// Counters of the service's cluster in the caller's Envoy.
const AT_CALLER: [Counter; 9] = [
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
        "upstream_cx_overflow",
        "connections above the limit of a MeshCircuitBreaker",
        "Raise `connectionLimits`",
    ),
    (
        "upstream_rq_pending_overflow",
        "requests above the limit of a MeshCircuitBreaker",
        "Raise `connectionLimits`",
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
        "`ursactl inspect proxy NAME` shows who may call it",
    ),
    (
        "upstream_cx_connect_fail",
        "connections that the application did not take",
        "See whether the application listens at this port",
    ),
    (
        "upstream_cx_connect_timeout",
        "connections that the application did not take in time",
        "See whether the application hangs",
    ),
];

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

/// Counters that are not 0, by name.
type Counted = BTreeMap<String, u64>;

fn read(answer: &[u8]) -> Result<Counted, String> {
    let all: Statistics = serde_json::from_slice(answer).map_err(|_| "its Envoy did not return valid statistics".to_owned())?;
    let counted = all.stats.into_iter().filter_map(|one| Some((one.name, one.value.as_u64()?)));
    Ok(counted.filter(|(_, value)| *value > 0).collect())
}

/// The raw statistics from one side's Envoy, or the reason why there are none.
pub type Answered = Result<Vec<u8>, String>;

/// Turns the counters of both sides into findings. `called` is `None` if the called side could not be queried.
pub fn refusals(ends: &CallEndpoints, caller: &Answered, called: Option<&Answered>) -> Vec<Finding> {
    let prefixes = [format!("cluster.{}.", ends.cluster)];
    let mut found = counted(ends.caller.display_name(), caller, &prefixes, &AT_CALLER);
    if let (Some(CalledEnd { proxy, inbound }), Some(answer)) = (&ends.called, called) {
        let prefixes = [format!("http.{inbound}."), format!("cluster.{inbound}."), format!("{inbound}.")];
        found.extend(counted(proxy.display_name(), answer, &prefixes, &AT_CALLED));
    }
    if found.is_empty() {
        let message = match ends.called {
            Some(_) => "The proxies have counted no refusal since they started".to_owned(),
            None => format!("{} has counted no refusal since it started", ends.caller.display_name()),
        };
        found.push(Finding::ok(Step::Refusals, message));
    }
    found
}

fn counted(proxy: &str, answer: &Answered, prefixes: &[String], wanted: &[Counter]) -> Vec<Finding> {
    let all = match answer.as_deref().map_err(Clone::clone).and_then(read) {
        Ok(all) => all,
        Err(why) => {
            return vec![Finding::unknown(
                Step::Refusals,
                format!("It is not known what {proxy} refused: {why}"),
                "",
            )];
        }
    };
    let count = |counter: &str| -> u64 { prefixes.iter().filter_map(|prefix| all.get(&format!("{prefix}{counter}"))).sum() };
    let found = wanted.iter().map(|(counter, what, advice)| (count(counter), what, advice));
    let found = found.filter(|(count, ..)| *count > 0);
    let finding = |(count, what, advice): (u64, &&str, &&str)| {
        let message = format!("Since it started, {proxy} has counted {what}: {count}");
        Finding::warning(Step::Refusals, message, advice.replace("NAME", proxy))
    };
    found.map(finding).collect()
}
