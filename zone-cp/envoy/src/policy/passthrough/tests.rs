use serde_json::{Value, json};

use super::*;

fn ways(matches: Value, ipv6: bool) -> Ways {
    matched(&serde_json::from_value::<Vec<PassthroughMatch>>(matches).unwrap(), ipv6)
}

fn chains(ways: &Ways) -> Vec<&str> {
    ways.chains.iter().map(|chain| chain.name.as_deref().unwrap()).collect()
}

/// Returns the name and host pattern of each route of a chain.
fn hosts(ways: &Ways, chain: &str) -> Vec<(String, String)> {
    let routes = ways.routes[chain].routes.iter();
    routes
        .map(|route| {
            let host = route.matcher.headers.first().map_or("", |header| header.value.as_str());
            (route.name.clone(), host.to_owned())
        })
        .collect()
}

#[test]
fn passthrough_default_depends_on_whether_the_mesh_is_closed() {
    let nothing = super::super::testing::matched(&ursa_policy::PolicyIndex::default());
    assert_eq!(
        (of(&nothing, false).mode(), of(&nothing, true).mode()),
        (PassthroughMode::All, PassthroughMode::None)
    );
    let empty = super::super::testing::policies(Kind::MeshPassthrough, [("p", json!({"default": {}}))]);
    assert_eq!(of(&super::super::testing::matched(&empty), true).mode(), PassthroughMode::Matched);
}

#[test]
fn ip_matches_are_per_address_family_and_domains_in_both() {
    let matches = json!([
        {"type": "IP", "value": "192.0.2.1", "port": 25},
        {"type": "CIDR", "value": "2001:db8::/32"},
        {"type": "Domain", "value": "*.example.com", "port": 443, "protocol": "tls"},
        {"type": "Domain", "value": "api.example.com", "port": 443, "protocol": "tls"},
    ]);
    let (v4, v6) = (ways(matches.clone(), false), ways(matches, true));
    let names = ["meshpassthrough_tls_api.example.com_443", "meshpassthrough_tls_*.example.com_443"];
    assert_eq!(chains(&v4), [names[0], "meshpassthrough_tcp_192.0.2.1_25", names[1]]);
    assert_eq!(chains(&v6), [names[0], "meshpassthrough_tcp_2001:db8::/32_*", names[1]]);
    assert_eq!(
        v4.first_bytes,
        Some(PortFilter::Only([443].into())),
        "a mail server may speak first"
    );
    assert_eq!(v4.clusters.len(), 3);
}

#[test]
fn port_chain_includes_hosts_allowed_on_all_ports() {
    let ways = ways(
        json!([
            {"type": "Domain", "value": "a.example", "protocol": "http"},
            {"type": "Domain", "value": "*.b.example", "port": 8080, "protocol": "http2"},
            {"type": "IP", "value": "192.0.2.1", "port": 3306, "protocol": "mysql"},
            {"type": "IP", "value": "192.0.2.1", "port": 80, "protocol": "http"},
        ]),
        false,
    );
    assert_eq!(
        chains(&ways),
        [
            "meshpassthrough_tcp_192.0.2.1_3306",
            "meshpassthrough_http_192.0.2.1_80",
            "meshpassthrough_http_8080",
            "meshpassthrough_http_*"
        ]
    );
    let pair = |name: &str, host: &str| (name.to_owned(), host.to_owned());
    let a = pair("meshpassthrough_http_a.example_*", r"(?i)a\.example(:[0-9]+)?");
    let b = pair("meshpassthrough_http2_*.b.example_8080", r"(?i)[^:]+\.b\.example(:8080)?");
    let none = pair("no_match", "");
    assert_eq!(hosts(&ways, "meshpassthrough_http_8080"), [a.clone(), b, none.clone()]);
    assert_eq!(hosts(&ways, "meshpassthrough_http_*"), [a, none]);
    assert_eq!(
        hosts(&ways, "meshpassthrough_http_192.0.2.1_80"),
        [pair("meshpassthrough_http_192.0.2.1_80", "")]
    );
    assert_eq!(ways.first_bytes, Some(PortFilter::AllBut([3306].into())));
    assert_eq!(
        ways.clusters["meshpassthrough_http2_*.b.example_8080"]
            .http
            .as_ref()
            .unwrap()
            .version,
        HttpVersion::Http2
    );
}

#[test]
fn duplicate_matches_of_two_policies_give_one_chain() {
    let one = json!({"type": "Domain", "value": "a.example", "port": 80, "protocol": "http"});
    let plain = json!({"type": "IP", "value": "192.0.2.1"});
    let ways = ways(json!([one, plain, one, plain]), false);
    assert_eq!(chains(&ways), ["meshpassthrough_tcp_192.0.2.1_*", "meshpassthrough_http_80"]);
    assert_eq!(ways.routes["meshpassthrough_http_80"].routes.len(), 2);
}

#[test]
fn only_matches_without_a_name_call_the_original_address() {
    for protocol in ["tls", "http", "http2", "grpc"] {
        for (kind, value, members) in [
            ("Domain", "a.example", ClusterDiscovery::NamedHost),
            ("Domain", "*.example", ClusterDiscovery::NamedHost),
            ("Domain", "*", ClusterDiscovery::OriginalDestination),
            ("IP", "192.0.2.1", ClusterDiscovery::OriginalDestination),
        ] {
            let ways = ways(json!([{"type": kind, "value": value, "port": 80, "protocol": protocol}]), false);
            assert_eq!(Vec::from_iter(ways.clusters.values().map(|cluster| &cluster.members)), [&members]);
        }
    }
}
