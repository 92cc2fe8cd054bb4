//! The configuration of a proxy whose machine redirects connections to it.

use serde_json::{Value, json};
use ursa_model::{Kind, kind::hostname_generator, labels};
use ursa_zone_envoy::{
    ProxyConfigEncoder,
    plan::{
        ClusterPlan, ProxyConfigPlan,
        cluster::ClusterDiscovery,
        listener::{ConnectionHandler, ConnectionSource},
    },
};
use ursa_zone_world::proxy::NewProxyStream;

use crate::{
    demo::{BACKEND_EAST, BACKEND_WEST, INBOUND, names},
    support::{DemoAddresses, ZoneFixture, east},
};

const OUTBOUND: &str = "self_transparentproxy_passthrough_outbound_ipv4";

/// Builds zone east of the demo, with a frontend that has transparent proxying and no explicit outbounds.
fn redirected(of_proxy: Value) -> ZoneFixture {
    let mut zone = east(&DemoAddresses::default());
    let mut proxying = json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001, "ipFamilyMode": "IPv4"});
    proxying.as_object_mut().unwrap().extend(of_proxy.as_object().unwrap().clone());
    zone.put_dataplane(
        "frontend-1",
        "frontend",
        json!({
            "address": "198.18.0.10",
            "inbound": [{"port": 8080, "name": "http", "protocol": "http"}],
            "transparentProxying": proxying
        }),
    );
    for (name, spec) in hostname_generator::defaults(true)
        .into_iter()
        .chain(hostname_generator::defaults(false))
    {
        zone.put_at(Kind::HostnameGenerator, "", name, Default::default(), spec, None);
    }
    zone
}

fn called(plan: &ProxyConfigPlan) -> Vec<String> {
    let names = plan.names.as_ref().expect("its application calls by name");
    names.all.iter().map(|(name, _)| name.to_string()).collect()
}

#[test]
fn every_service_has_a_listener_at_its_virtual_ip_and_a_name() {
    let plan = redirected(json!({})).plan("frontend-1");
    assert_eq!(
        called(&plan),
        [
            "backend.svc.east.mesh.local",
            "backend.svc.mesh.local",
            "backend.svc.west.mesh.local"
        ]
    );
    assert_eq!(
        names(&plan.listeners),
        [
            BACKEND_EAST,
            BACKEND_WEST,
            INBOUND,
            "self_transparentproxy_passthrough_inbound_ipv4",
            OUTBOUND
        ]
    );
    for (listener, (_, address)) in [BACKEND_EAST, BACKEND_EAST, BACKEND_WEST]
        .into_iter()
        .zip(&plan.names.as_ref().unwrap().all)
    {
        let listener = &plan.listeners[listener];
        assert_eq!(listener.socket.to_string(), format!("{address}:8080"));
        assert_eq!(listener.source, ConnectionSource::HandedOver);
    }
    let outbound = &plan.listeners[OUTBOUND];
    assert_eq!(
        (outbound.socket.to_string().as_str(), outbound.source),
        ("127.0.0.1:15001", ConnectionSource::Redirected)
    );
    let targets = outbound.chains.iter().map(|chain| match &chain.handler {
        ConnectionHandler::Tcp(tcp) => (chain.addresses.len(), &plan.clusters[&tcp.targets[0].cluster].members),
        ConnectionHandler::Http(_) => panic!("{chain:?}"),
    });
    assert_eq!(
        targets.collect::<Vec<_>>(),
        [
            (0, &ClusterDiscovery::Nobody),
            (3, &ClusterDiscovery::Nobody),
            (0, &ClusterDiscovery::OriginalDestination)
        ]
    );
    assert_eq!(
        outbound.chains[0].port,
        Some(15001),
        "who calls the port itself is not passed on to it"
    );
    let inbound = &plan.clusters[INBOUND];
    assert_eq!(inbound.source, Some("127.0.0.6".parse().unwrap()));
    assert_eq!(plan.warnings, Vec::<String>::new());
}

/// In this test, connections are not redirected to the proxy. Instead the virtual IPs of the services are assigned to the proxy's machine,
/// and the proxy listens on them.
#[test]
fn proxy_that_binds_its_outbounds_listens_at_the_virtual_ips() {
    let mut zone = east(&DemoAddresses::default());
    let outbounds = |plan: &ProxyConfigPlan| {
        let outbounds = [BACKEND_EAST, BACKEND_WEST].into_iter().filter_map(|name| plan.listeners.get(name));
        outbounds.map(|listener| (listener.source, listener.socket.ip)).collect::<Vec<_>>()
    };
    zone.put_dataplane(
        "frontend-1",
        "frontend",
        json!({"address": "198.18.0.10", "inbound": [{"port": 8080}]}),
    );
    assert_eq!(outbounds(&zone.plan("frontend-1")), []);
    let new = NewProxyStream {
        binds_outbounds: true,
        ..NewProxyStream::default()
    };
    zone.connect_as("frontend-1", new);
    let plan = zone.plan("frontend-1");
    let all = outbounds(&plan);
    assert!(
        all.len() == 2
            && all
                .iter()
                .all(|(source, ip)| *source == ConnectionSource::OwnSocket && ip.to_string().starts_with("241.")),
        "{all:?}"
    );
    assert!(!plan.listeners.contains_key(OUTBOUND));
}

/// A proxy without `reachableBackends` gets one shared set of outbounds for all services. That set must equal the outbounds of a proxy that
/// lists every service in `reachableBackends`.
#[test]
fn shared_outbounds_equal_listing_every_service() {
    let every = json!({"reachableBackends": {"refs": [
        {"kind": "MeshService", "labels": {labels::ZONE: "east"}},
        {"kind": "MeshService", "labels": {labels::ZONE: "west"}}]}});
    let [each, all] = [every, json!({})].map(|of_proxy| {
        let mut plan = redirected(of_proxy).plan("frontend-1");
        // Remove the secrets before the comparison, because each of the two test zones issues different certificates.
        plan.secrets.clear();
        plan
    });
    assert_eq!(called(&each).len(), 3);
    assert_eq!(all, each);
}

#[test]
fn reachable_backends_limit_the_outbounds() {
    let to_west = json!({"reachableBackends": {"refs": [{"kind": "MeshService", "labels": {labels::ZONE: "west"}}]}});
    let mut zone = redirected(to_west);
    let plan = zone.plan("frontend-1");
    assert_eq!(called(&plan), ["backend.svc.west.mesh.local"]);
    assert!(!plan.listeners.contains_key(BACKEND_EAST));
    let snapshot = zone.snapshot("frontend-1", &ProxyConfigEncoder::default());
    assert_eq!(snapshot.names, plan.names);
}

#[test]
fn passthrough_policy_decides_what_leaves_the_mesh() {
    let mut zone = redirected(json!({}));
    let mut with = |conf: Value| {
        zone.put_policy(Kind::MeshPassthrough, "out", json!({"default": conf}));
        let plan = zone.plan("frontend-1");
        assert!(plan.listeners.contains_key(BACKEND_EAST), "the mesh is not outside");
        let leads_out =
            |(name, cluster): (&String, &ClusterPlan)| (cluster.members == ClusterDiscovery::OriginalDestination).then(|| name.clone());
        let ways_out: Vec<String> = plan.clusters.iter().filter_map(leads_out).collect();
        (ways_out, plan.listeners[OUTBOUND].chains.len())
    };
    assert_eq!(with(json!({"passthroughMode": "All"})), (vec![OUTBOUND.to_owned()], 3));
    assert_eq!(with(json!({"passthroughMode": "None"})), (vec![], 2));
    assert_eq!(with(json!({})), (vec![], 2), "nothing is on the list");
    let listed = json!({"appendMatch": [{"type": "IP", "value": "192.0.2.1", "port": 25}]});
    assert_eq!(with(listed), (vec!["meshpassthrough_tcp_192.0.2.1_25".to_owned()], 3));
}

/// A proxy without inbounds, such as a job or a queue consumer, only calls others.
#[test]
fn policies_apply_to_a_proxy_without_inbounds() {
    let mut zone = redirected(json!({}));
    let proxying = json!({"redirectPortOutbound": 15001, "ipFamilyMode": "IPv4"});
    zone.put_dataplane("job-1", "job", json!({"address": "198.18.0.20", "transparentProxying": proxying}));
    zone.issue("job-1", "job");
    let ways_out = |plan: &ProxyConfigPlan| {
        plan.clusters
            .values()
            .filter(|c| c.members == ClusterDiscovery::OriginalDestination)
            .count()
    };
    assert_eq!(ways_out(&zone.plan("job-1")), 1);
    zone.put_policy(Kind::MeshPassthrough, "out", json!({"default": {"passthroughMode": "None"}}));
    assert_eq!(ways_out(&zone.plan("job-1")), 0);
}

/// Tests connections to ports for which the Dataplane declares no inbound, such as port 22. The machine redirects all IPv4 and IPv6 traffic
/// to the proxy.
#[test]
fn undeclared_ports_are_closed_only_if_inbounds_require_mtls() {
    let leads_to = |plan: &ProxyConfigPlan| {
        let members = ["ipv4", "ipv6"].map(|family| {
            let listener = &plan.listeners[&format!("self_transparentproxy_passthrough_inbound_{family}")];
            let ConnectionHandler::Tcp(tcp) = &listener.chains[1].handler else {
                panic!("{listener:?}")
            };
            plan.clusters[&tcp.targets[0].cluster].members.clone()
        });
        assert_eq!(plan.warnings, Vec::<String>::new());
        members
    };
    let both = json!({"ipFamilyMode": "DualStack"});
    let mut zone = redirected(both.clone());
    assert_eq!(
        leads_to(&zone.plan("frontend-1")),
        [ClusterDiscovery::Nobody, ClusterDiscovery::Nobody]
    );
    zone.put_policy(Kind::MeshTLS, "open", json!({"rules": [{"default": {"mode": "Permissive"}}]}));
    let open = [ClusterDiscovery::OriginalDestination, ClusterDiscovery::OriginalDestination];
    assert_eq!(leads_to(&zone.plan("frontend-1")), open);

    let mut zone = redirected(both);
    let proxying = json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001, "ipFamilyMode": "DualStack"});
    zone.put_dataplane(
        "caller-1",
        "caller",
        json!({"address": "198.18.0.20", "transparentProxying": proxying}),
    );
    zone.issue("caller-1", "caller");
    assert_eq!(leads_to(&zone.plan("caller-1")), open, "it has no inbounds");

    let mut without_identities = ZoneFixture::new("east");
    let inbound = json!([{"port": 80, "name": "http", "protocol": "http"}]);
    without_identities.put_dataplane(
        "web-1",
        "web",
        json!({"address": "198.18.0.20", "inbound": inbound, "transparentProxying": proxying}),
    );
    assert_eq!(leads_to(&without_identities.plan("web-1")), open);
}

/// The Dataplane belongs to a third-party gateway, such as Kong or nginx.
#[test]
fn delegated_gateway_calls_services_and_passes_inbound_traffic_through() {
    let mut zone = redirected(json!({}));
    let proxying = json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001, "ipFamilyMode": "IPv4"});
    let outbound = json!([{"port": 20001, "backendRef": {"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend", labels::ZONE: "east"}, "port": 8080}}]);
    let networking =
        json!({"address": "198.18.0.30", "gateway": {"type": "DELEGATED"}, "outbound": outbound, "transparentProxying": proxying});
    zone.put_dataplane("edge-1", "edge", networking);
    zone.issue("edge-1", "edge");
    let to_all = json!({"targetRef": {"kind": "Dataplane", "labels": {labels::WORKLOAD: "edge"}},
        "to": [{"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": "7s"}}]});
    zone.put_policy(Kind::MeshTimeout, "patient", to_all);
    let plan = zone.plan("edge-1");
    assert_eq!(
        called(&plan),
        [
            "backend.svc.east.mesh.local",
            "backend.svc.mesh.local",
            "backend.svc.west.mesh.local"
        ]
    );
    let inbound = "self_transparentproxy_passthrough_inbound_ipv4";
    let own = format!("{BACKEND_EAST}@");
    let listeners: Vec<&str> = plan
        .listeners
        .keys()
        .map(|name| name.split_inclusive('@').next().unwrap())
        .collect();
    assert_eq!(listeners, [BACKEND_EAST, own.as_str(), BACKEND_WEST, inbound, OUTBOUND]);
    let through = &plan.clusters[inbound];
    assert_eq!(
        (&through.members, through.source),
        (&ClusterDiscovery::OriginalDestination, Some("127.0.0.6".parse().unwrap()))
    );
    let backend = &plan.clusters[BACKEND_WEST];
    assert!(backend.tls.is_some(), "it has an identity, by its labels");
    assert_eq!(backend.connect_timeout.as_secs(), 7);
    assert_eq!(plan.warnings, Vec::<String>::new());
}

#[test]
fn without_redirection_nothing_is_called_by_name() {
    let mut zone = redirected(json!({"redirectPortInbound": 0, "redirectPortOutbound": 0}));
    let plan = zone.plan("frontend-1");
    assert_eq!((plan.names.is_some(), names(&plan.listeners)), (false, vec![INBOUND]));
    zone.put_policy(Kind::MeshPassthrough, "out", json!({"default": {}}));
    let warnings = zone.plan("frontend-1").warnings;
    assert!(
        warnings.len() == 1 && warnings[0].starts_with("MeshPassthrough has no effect"),
        "{warnings:?}"
    );
}

#[test]
fn rule_of_a_route_has_its_own_timeout() {
    use ursa_zone_envoy::plan::route::RouteActionPlan;
    let mut zone = redirected(json!({}));
    let rules = json!([{"matches": [{"path": {"type": "Exact", "value": "/slow"}}], "default": {"requestTimeout": "90s"}}]);
    let to = json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend"}});
    zone.put_policy(Kind::MeshHTTPRoute, "slow", json!({"to": [{"targetRef": to, "rules": rules}]}));
    let plan = zone.plan("frontend-1");
    let seconds = plan.routes[BACKEND_EAST].routes.iter().map(|route| match &route.action {
        RouteActionPlan::Forward(forward) => forward.timeout.map(|timeout| timeout.as_secs()),
        _ => None,
    });
    assert_eq!(Vec::from_iter(seconds), [Some(90), Some(15)]);
}

#[test]
fn collector_with_a_name_of_the_mesh_is_called_like_a_service() {
    let plan = |address: &str, port: u16| {
        let mut zone = redirected(json!({}));
        let named = [(labels::DISPLAY_NAME.to_owned(), "otel".to_owned())];
        let endpoint = json!({"endpoint": {"address": address, "port": port}});
        zone.put(Kind::MeshOpenTelemetryBackend, "otel", named.into(), endpoint);
        let reference = json!({"kind": "MeshOpenTelemetryBackend", "labels": {labels::DISPLAY_NAME: "otel"}});
        let conf = json!({"default": {"backends": [{"type": "OpenTelemetry", "openTelemetry": {"backendRef": reference}}]}});
        zone.put(Kind::MeshAccessLog, "all", Default::default(), json!({"rules": [conf]}));
        zone.put(Kind::MeshTrace, "all", Default::default(), conf);
        zone.plan("frontend-1")
    };
    let (inside, outside) = (plan("Backend.svc.mesh.local", 8080), plan("otel.example.com", 8080));
    let missing = plan("backend.svc.mesh.local", 81);
    for name in ["system_meshtrace_otel_otel", "system_meshaccesslog_otel_otel"] {
        assert_eq!(inside.clusters[name].members, ClusterDiscovery::Eds);
        assert_eq!(inside.clusters[name].tls, inside.clusters[BACKEND_EAST].tls);
        assert!(matches!(outside.clusters[name].members, ClusterDiscovery::Outside(_)));
        assert_eq!(missing.clusters[name].members, ClusterDiscovery::Nobody);
    }
    assert!(missing.warnings[0].contains("no service backend.svc.mesh.local with port 81"));
}
