//! Counts the calls to a multi-zone service by destination zone. Envoy counts tries for each endpoint, and knows the zone of each.
//!
//! Source: Envoy, `source/server/admin/clusters_handler.cc`. Each line of the text is `CLUSTER::ADDRESS::NAME::VALUE`.
use std::collections::BTreeMap;

use ursa_traffic::{CallCounts, counts::AttemptCounts};

/// Name prefix of the clusters of MeshMultiZoneServices.
pub(super) const MULTI_ZONE: &str = "kri_mzsvc_";
/// Name prefix of the clusters of all destinations.
const PREFIX: &str = "kri_";
/// Maximum number of cluster names in the filter of an admin request. With more clusters, the request filters by name prefix instead.
const MAX_NAMED: usize = 100;

/// The counters of one endpoint, cumulative since Envoy added that endpoint to its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EndpointCounters {
    zone: String,
    requests: AttemptCounts,
    connections: AttemptCounts,
}

/// The endpoints of one cluster, by address.
pub type CountersByEndpoint = BTreeMap<String, EndpointCounters>;

/// Returns the admin path that lists the endpoints of these clusters. `None` if there are none.
pub(super) fn path<'a>(clusters: impl Iterator<Item = &'a String>) -> Option<String> {
    let is_plain = |name: &&str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    let names: Vec<&str> = clusters.map(String::as_str).collect();
    match names.len() {
        0 => None,
        ..=MAX_NAMED if names.iter().all(is_plain) => Some(format!("/clusters?filter=%5E%28{}%29%24", names.join("%7C"))),
        _ if names.iter().all(|name| name.starts_with(MULTI_ZONE)) => Some(format!("/clusters?filter=%5E{MULTI_ZONE}")),
        _ => Some(format!("/clusters?filter=%5E{PREFIX}")),
    }
}

/// Parses the response into endpoints by cluster. An Envoy that does not support the filter returns all clusters.
pub(super) fn parse(text: &str) -> BTreeMap<&str, CountersByEndpoint> {
    let mut clusters: BTreeMap<&str, CountersByEndpoint> = BTreeMap::new();
    for line in text.lines().filter(|line| line.starts_with(PREFIX)) {
        // Split from both ends, because an IPv6 address may contain `::` too.
        let parts = line.split_once("::").and_then(|(cluster, rest)| {
            let (rest, value) = rest.rsplit_once("::")?;
            Some((cluster, rest.rsplit_once("::")?, value))
        });
        let Some((cluster, (address, name @ ("zone" | "rq_success" | "rq_error" | "rq_total" | "cx_connect_fail")), value)) = parts else {
            continue;
        };
        let host = clusters.entry(cluster).or_default().entry(address.to_owned()).or_default();
        let number: u64 = value.parse().unwrap_or(0);
        match name {
            "zone" => value.clone_into(&mut host.zone),
            "rq_success" => host.requests.calls = host.requests.calls.saturating_add(number),
            "rq_error" => (host.requests.calls, host.requests.failed) = (host.requests.calls.saturating_add(number), number),
            // For TCP, `rq_total` counts the established connections. `cx_total` counts one for each address of the endpoint.
            "rq_total" => host.connections.calls = host.connections.calls.saturating_add(number),
            _ => (host.connections.calls, host.connections.failed) = (host.connections.calls.saturating_add(number), number),
        }
    }
    clusters
}

/// Adds to `counts` the attempts made since `before`, grouped by destination zone. An attempt is a request if `is_http`, and a connection
/// otherwise. If an endpoint's counters have decreased, they were reset, and are counted from zero.
pub(super) fn add_since(counts: &mut CallCounts, now: &CountersByEndpoint, before: &CountersByEndpoint, is_http: bool) {
    let tries = |host: &EndpointCounters| if is_http { host.requests } else { host.connections };
    for (address, host) in now.iter().filter(|(_, host)| !host.zone.is_empty()) {
        let now = tries(host);
        let then = before
            .get(address)
            .map(tries)
            .filter(|then| then.calls <= now.calls && then.failed <= now.failed)
            .unwrap_or_default();
        let since = AttemptCounts {
            calls: now.calls - then.calls,
            failed: now.failed - then.failed,
        };
        counts.add_tries(&host.zone, since);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str = "kri_mzsvc_default___backend_http";

    fn hosts(all: &[(&str, &str, u64, u64)]) -> CountersByEndpoint {
        let lines = |(address, zone, good, bad): &(&str, &str, u64, u64)| {
            let values = format!("cx_total::2 rq_total::1 rq_error::{bad} rq_success::{good} zone::{zone} sub_zone:: hostname::");
            values
                .split(' ')
                .map(|value| format!("{CLUSTER}::{address}::{value}\n"))
                .collect::<String>()
        };
        let text = format!("{CLUSTER}::default_priority::max_retries::3\nsystem_ads::192.0.2.9:1::zone::a\n")
            + &all.iter().map(lines).collect::<String>();
        let mut clusters = parse(&text);
        assert_eq!(clusters.len(), 1);
        clusters.remove(CLUSTER).unwrap()
    }

    #[test]
    fn tries_are_summed_by_zone_while_endpoints_come_and_go() {
        let before = hosts(&[
            ("192.0.2.1:80", "east", 100, 0),
            ("192.0.2.2:80", "east", 900, 0),
            ("[2001:db8::1]:80", "west", 50, 5),
        ]);
        let now = hosts(&[
            ("192.0.2.1:80", "east", 107, 1),
            ("192.0.2.3:80", "east", 2, 0),
            ("[2001:db8::1]:80", "west", 3, 0),
        ]);
        let zones = |is_http| {
            let mut counts = CallCounts::default();
            add_since(&mut counts, &now, &before, is_http);
            counts
                .zones
                .into_iter()
                .map(|(zone, tries)| format!("{zone} {} {}", tries.calls, tries.failed))
                .collect::<Vec<_>>()
        };
        assert_eq!(zones(true), ["east 10 1", "west 3 0"]);
        assert_eq!(zones(false), ["east 1 0"]);
    }

    #[test]
    fn cluster_query_filters_by_name_up_to_a_limit() {
        let names = vec![CLUSTER.to_owned(); MAX_NAMED + 1];
        assert_eq!(path(names[..0].iter()), None);
        assert_eq!(path(names[..1].iter()).unwrap(), format!("/clusters?filter=%5E%28{CLUSTER}%29%24"));
        assert_eq!(path(names.iter()).unwrap(), "/clusters?filter=%5Ekri_mzsvc_");
    }
}
