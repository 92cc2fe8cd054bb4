//! Suggests a MeshPassthrough for each workload that has called addresses outside of the mesh. It allows just these calls.

use std::{collections::BTreeMap, net::IpAddr};

use serde_json::json;
use ursa_model::{
    Kind,
    kind::mesh_passthrough::{PassthroughConf, PassthroughMatch, PassthroughMatchType, PassthroughProtocol},
    labels,
};
use ursa_traffic::{
    CalledServicePort, CallingWorkload,
    ledger::EdgeTraffic,
    outside::{self, MAX_ADDRESSES, MAX_HOSTS, PassthroughHostTraffic},
};

use super::{PolicySuggestion, PolicySuggestions, policy};
use crate::{
    evidence,
    why::{MeshDiagnosisState, has_address},
};

/// Suggests one allow-list for each workload. Lists the hosts that it leaves out in `skipped`, with the reason.
pub fn external(state: &MeshDiagnosisState<'_>, flows: &[EdgeTraffic]) -> PolicySuggestions {
    let proxies = BTreeMap::from_iter(state.proxies.iter().map(|proxy| (evidence::caller(&proxy.resource), proxy)));
    let allowed_for = |workload: &CallingWorkload| {
        let matched = state.picture.matched(proxies.get(workload)?);
        matched.proxy.get(&Kind::MeshPassthrough)?.conf::<PassthroughConf>()?.append_match
    };
    let mut found = PolicySuggestions::default();
    for EdgeTraffic { edge, counts, .. } in flows.iter().filter(|flow| flow.edge.to.is_passthrough()) {
        let title = format!("{} in {}", edge.from, edge.from.zone);
        if counts.hosts.is_empty() || counts.hosts.iter().any(PassthroughHostTraffic::is_others) {
            found.skipped.push(match counts.hosts.is_empty() {
                true => format!("{title}: its proxies report no hosts; restart them with this release"),
                false => format!("{title}: it has called more than {MAX_HOSTS} hosts, so a list would break some calls"),
            });
            continue;
        }
        let (mut matches, mut notes) = (
            Vec::new(),
            vec![format!("{title} may then call only these hosts outside of the mesh:")],
        );
        let has_http = counts
            .hosts
            .iter()
            .any(|host| host.protocol == outside::DetectedPassthroughProtocol::Http);
        let allowed = has_http.then(|| allowed_for(&edge.from)).flatten().unwrap_or_default();
        for host in &counts.hosts {
            match matches_of(host, &allowed) {
                Err(reason) => found.skipped.push(format!("{title} to {host}: {reason}")),
                Ok((more, caveat)) => {
                    let used = match host.connections {
                        0 => "open connections, or the address of another host".to_owned(),
                        1 => "1 connection".to_owned(),
                        count => format!("{count} connections"),
                    };
                    notes.push(format!("  {host}: {used}{caveat}"));
                    matches.extend(more);
                }
            }
        }
        // Validation accepts HTTP and TCP at one port only in this order.
        matches.sort_by(|a, b| (!a.protocol.is_http(), a).cmp(&(!b.protocol.is_http(), b)));
        matches.dedup();
        if !matches.is_empty() {
            found.items.push(PolicySuggestion {
                resource: of_workload(state, &edge.from, &matches),
                notes,
            });
        }
    }
    found
}

/// Returns the matches that allow a host, with a remark for the user, or the reason to allow none. `allowed` has the workload's present matches.
fn matches_of(host: &PassthroughHostTraffic, allowed: &[PassthroughMatch]) -> Result<(Vec<PassthroughMatch>, &'static str), &'static str> {
    if host.blocked > 0 && host.blocked == host.connections {
        return Err("the sidecar has blocked all these connections");
    }
    let port = Some(host.port.into());
    let by_name = |protocol| {
        vec![PassthroughMatch {
            kind: PassthroughMatchType::Domain,
            value: host.host.clone(),
            port,
            protocol,
        }]
    };
    let by_address = || {
        Vec::from_iter(host.addresses.iter().map(|ip| PassthroughMatch {
            kind: PassthroughMatchType::IP,
            value: ip.to_string(),
            port,
            protocol: PassthroughProtocol::Tcp,
        }))
    };
    let is_address = host.host.parse::<IpAddr>().is_ok();
    // An application sends the name as it was configured. A search domain may have completed such a name.
    let may_be_completed = host.host.contains(".svc.") || [".local", ".internal"].iter().any(|end| host.host.ends_with(end));
    Ok(match (host.protocol, host.port) {
        // Envoy takes each such connection, and then judges the host of each request. So only the present matches say what has passed.
        (outside::DetectedPassthroughProtocol::Http, _) => {
            let has_name = |one: &PassthroughMatch| {
                one.value
                    .strip_prefix('*')
                    .map_or(one.value.eq_ignore_ascii_case(&host.host), |end| host.host.ends_with(end))
            };
            let fits = |one: &&PassthroughMatch| {
                let is_used = match one.kind {
                    PassthroughMatchType::Domain => is_address || has_name(one),
                    PassthroughMatchType::IP | PassthroughMatchType::CIDR => {
                        host.addresses.len() >= MAX_ADDRESSES || host.addresses.iter().any(|ip| has_address(one, *ip))
                    }
                };
                one.protocol.is_http() && one.port.or(port) == port && is_used
            };
            let kept = Some(Vec::from_iter(allowed.iter().filter(fits).cloned())).filter(|kept| !kept.is_empty());
            (
                kept.ok_or("no MeshPassthrough allows these requests, or the workload has no proxy at the moment")?,
                "; as a MeshPassthrough allows it today",
            )
        }
        _ if host.pod().is_some() => (by_address(), "; A POD'S ADDRESS CHANGES: declare the port in the Pod instead"),
        _ if is_address => (by_address(), "; the sidecar saw no name for this address"),
        (outside::DetectedPassthroughProtocol::Tls, _) => (by_name(PassthroughProtocol::Tls), ""),
        (_, 443 | 8443) if !may_be_completed => (by_name(PassthroughProtocol::Tls), "; TLS is a guess from the port"),
        (_, 80) if !may_be_completed => (by_name(PassthroughProtocol::Http), "; HTTP is a guess from the port"),
        _ if host.addresses.len() >= MAX_ADDRESSES => (by_address(), "; IT HAS MORE ADDRESSES THAN THESE: allow its network instead"),
        _ => (
            by_address(),
            "; allowed by address. If that can change, use a network or a MeshExternalService",
        ),
    })
}

fn of_workload(
    state: &MeshDiagnosisState<'_>,
    CallingWorkload { zone, namespace, workload }: &CallingWorkload,
    matches: &[PassthroughMatch],
) -> serde_json::Value {
    // Look at the whole zone, because a CronJob may have no Pod now.
    let mut of_zone = state.proxies.iter().filter(|proxy| state.zone(&proxy.resource) == zone);
    let is_named = !namespace.is_empty() && of_zone.any(|proxy| proxy.resource.label(labels::WORKLOAD_NAME).is_some());
    let labels = [
        (if is_named { labels::WORKLOAD_NAME } else { labels::WORKLOAD }, workload),
        (labels::K8S_NAMESPACE, namespace),
        (labels::ZONE, zone),
    ];
    let labels = BTreeMap::from_iter(labels.into_iter().filter(|(_, value)| !value.is_empty()));
    let spec =
        json!({"targetRef": {"kind": "Dataplane", "labels": labels}, "default": {"passthroughMode": "Matched", "appendMatch": matches}});
    let about = CalledServicePort {
        zone: zone.clone(),
        namespace: namespace.clone(),
        name: workload.clone(),
        ..CalledServicePort::passthrough()
    };
    policy(state, Kind::MeshPassthrough, &about, spec)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_allowed_by_name_only_where_envoy_will_see_that_name() {
        let allowed = [PassthroughMatch {
            kind: PassthroughMatchType::Domain,
            value: "*.example.com".to_owned(),
            port: Some(80),
            protocol: PassthroughProtocol::Http,
        }];
        let suggested = |host: &str, port, protocol, blocked| {
            let host = PassthroughHostTraffic {
                host: host.to_owned(),
                port,
                protocol,
                addresses: [[192, 0, 2, 1].into()].into(),
                connections: 2,
                failed: 0,
                blocked,
            };
            matches_of(&host, &allowed).map_or_else(
                |_| String::new(),
                |(all, _)| format!("{} {}", all[0].value, all[0].protocol.as_str()),
            )
        };
        let (unknown, http) = (
            outside::DetectedPassthroughProtocol::Unknown,
            outside::DetectedPassthroughProtocol::Http,
        );
        assert_eq!(suggested("api.example.com", 443, unknown, 1), "api.example.com tls");
        assert_eq!(suggested("api.example.com", 443, unknown, 2), "");
        assert_eq!(suggested("db.example.com", 5432, unknown, 0), "192.0.2.1 tcp");
        assert_eq!(suggested("old.shop.svc.cluster.local", 80, unknown, 0), "192.0.2.1 tcp");
        assert_eq!(suggested("a.example.com", 80, http, 0), "*.example.com http");
        assert_eq!(suggested("a.example.org", 80, http, 0), "");
    }
}
