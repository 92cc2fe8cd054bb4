//! Tests the configuration of the demo's proxies: names, SNIs, priorities, routes, and which resources each change affects.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use crate::{
    demo::*,
    support::{labels as label_map, spiffe_id, trust_domain},
};
use envoy_types::pb::envoy::config::{
    core::v3::{Address, address, socket_address::PortSpecifier},
    endpoint::v3::{ClusterLoadAssignment, lb_endpoint::HostIdentifier},
};
use prost::Message;
use serde_json::json;
use ursa_model::{Kind, labels};
use ursa_zone_envoy::{
    ProxyConfigEncoder,
    plan::{
        self, WeightedTarget,
        cluster::{ClusterDiscovery, HttpVersion},
        listener::ConnectionHandler,
        route::{PathMatchPlan, PathRewritePlan, RedirectPath, RedirectPlan, RouteActionPlan},
    },
    snapshot::XdsType,
};
use ursa_zone_world::addresses::ResolvedAddresses;

#[test]
fn frontend_reaches_west_through_its_ingress() {
    let (mut east, _) = demo();
    let plan = east.plan("frontend-1");
    assert_eq!(east.problems, Vec::<String>::new());
    assert_eq!(plan.warnings, Vec::<String>::new());
    assert_eq!(names(&plan.listeners), [BACKEND_WEST, INBOUND]);
    assert_eq!(names(&plan.routes), [BACKEND_WEST, INBOUND]);
    assert_eq!(names(&plan.clusters), [BACKEND_WEST, INBOUND]);
    assert_eq!(names(&plan.endpoints), [BACKEND_WEST]);
    assert_eq!(names(&plan.secrets), [IDENTITY, TRUST]);

    let listener = &plan.listeners[BACKEND_WEST];
    assert_eq!([listener.socket.to_string()], ["127.0.1.10:20001"]);
    assert_eq!(listener.tags, label_map([("kuma.io/unified-name", BACKEND_WEST)]));
    assert!(listener.chains[0].tls.is_none() && !listener.tls_inspector);
    let ConnectionHandler::Http(http) = &listener.chains[0].handler else {
        panic!("not HTTP")
    };
    assert!(!http.normalize_path && !http.forward_client_cert && http.routes == BACKEND_WEST);

    let cluster = &plan.clusters[BACKEND_WEST];
    let tls = cluster.tls.as_ref().unwrap();
    assert_eq!(tls.sni, "sni.msvc.default.west.backend.http");
    assert_eq!(tls.sans, [spiffe_id("west", "backend")]);
    assert_eq!((tls.identity.as_str(), tls.trust.as_str()), (IDENTITY, TRUST));
    assert_eq!(cluster.members, ClusterDiscovery::Eds);
    assert_eq!(cluster.connect_timeout, Duration::from_secs(5));
    assert_eq!(cluster.http.as_ref().unwrap().version, HttpVersion::Http2);
    assert_eq!(cluster.breaker.limits.max_retries, Some(3));

    let group = &plan.endpoints[BACKEND_WEST].groups[0];
    assert_eq!((group.zone.as_str(), group.priority), ("west", 1));
    assert_eq!(group.endpoints[0].socket.to_string(), "127.0.2.2:10001");

    let routes = &plan.routes[BACKEND_WEST].routes;
    assert_eq!(routes.len(), 1);
    assert_eq!(routes[0].name, "9Zuf5Tg79OuZcQITwBbQykxAk2u4fRKrwYn3//AL4Yo=");
    assert_eq!(targets(&routes[0]), [(BACKEND_WEST, 100)]);
    assert_eq!(forward(&routes[0]).timeout, Some(Duration::from_secs(15)));
    assert_eq!(forward(&routes[0]).idle_timeout, Some(Duration::from_secs(1800)));
    assert_eq!(forward(&routes[0]).retry.as_ref().unwrap().num_retries, Some(5));
}

#[test]
fn ingress_passes_tls_on_by_sni() {
    let (_, mut west) = demo();
    let plan = west.plan("zone-ingress");
    assert_eq!(plan.warnings, Vec::<String>::new());
    assert_eq!(names(&plan.listeners), ["self_zoneingress_dp_ingress"]);
    assert_eq!(
        names(&plan.clusters),
        [BACKEND_WEST, &format!("{BACKEND_WEST}_lanes")],
        "the backend of another zone is not behind this ingress"
    );
    let listener = &plan.listeners["self_zoneingress_dp_ingress"];
    assert!(listener.tls_inspector);
    assert_eq!(listener.socket.to_string(), "127.0.2.2:10001");
    let [lanes, chain] = &listener.chains[..] else {
        panic!("{:?}", listener.chains)
    };
    assert_eq!(lanes.server_names, ["*.sni.msvc.default.west.backend.http"]);
    assert_eq!(chain.name.as_deref(), Some(BACKEND_WEST));
    assert_eq!(
        chain.server_names,
        ["sni.msvc.default.west.backend.http", "sni.msvc.default.west.backend.8080"]
    );
    assert!(chain.tls.is_none());
    let ConnectionHandler::Tcp(tcp) = &chain.handler else {
        panic!("not TCP")
    };
    assert_eq!(tcp.targets, [WeightedTarget::only(BACKEND_WEST.into())]);
    assert!(plan.clusters[BACKEND_WEST].tls.is_none());
    let group = &plan.endpoints[BACKEND_WEST].groups[0];
    assert_eq!(
        (group.zone.as_str(), group.priority, group.endpoints[0].socket.to_string().as_str()),
        ("west", 0, "127.0.2.10:8080")
    );

    // Without a destination there is no listener at all.
    west.delete(Kind::MeshService, "backend");
    assert_eq!(names(&west.plan("zone-ingress").listeners), Vec::<&str>::new());
}

#[test]
fn ingress_with_a_name_is_tried_at_its_addresses_of_both_families() {
    let (mut east, _) = demo();
    east.put_zone_address("west", "ingress.test", 10001);
    let both = ["2001:db8::2", "127.0.2.2"].map(|ip| ip.parse().unwrap());
    east.names.set("ingress.test".into(), ResolvedAddresses::choose(both).unwrap());
    let endpoint = east.plan("frontend-1").endpoints[BACKEND_WEST].groups[0].endpoints[0].clone();
    assert_eq!((endpoint.socket.ip, endpoint.other), (both[1], Some(both[0])));
    let snapshot = east.snapshot("frontend-1", &ProxyConfigEncoder::default());
    let sent = ClusterLoadAssignment::decode(&snapshot.of(XdsType::Endpoint)[BACKEND_WEST].bytes[..]).unwrap();
    let Some(HostIdentifier::Endpoint(host)) = sent.endpoints[0].lb_endpoints[0].host_identifier.clone() else {
        panic!("{sent:?}")
    };
    let socket = |address: Option<Address>| match address.and_then(|a| a.address) {
        Some(address::Address::SocketAddress(socket)) => (socket.address, socket.port_specifier),
        other => panic!("{other:?}"),
    };
    let port = Some(PortSpecifier::PortValue(10001));
    assert_eq!(socket(host.address), ("127.0.2.2".to_owned(), port.clone()));
    let others: Vec<_> = host.additional_addresses.into_iter().map(|other| socket(other.address)).collect();
    assert_eq!(others, [("2001:db8::2".to_owned(), port)]);
}

#[test]
fn application_listens_where_its_dataplane_says_and_by_default_beside_the_proxy() {
    let (_, mut west) = demo();
    let mut application = |networking: serde_json::Value| {
        west.put_dataplane("backend-1", "backend", networking);
        let plan = west.plan("backend-1");
        let cluster = plan.clusters.get(INBOUND).map(|cluster| match &cluster.members {
            ClusterDiscovery::Static(socket) => socket.to_string(),
            other => panic!("{other:?}"),
        });
        cluster.ok_or_else(|| plan.warnings.join("; "))
    };
    let inbound = |fields: serde_json::Value| {
        let mut inbound = json!({"port": 8080, "name": "http", "protocol": "http"});
        inbound.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        inbound
    };
    for (fields, at) in [
        (json!({"servicePort": 18080}), "127.0.2.10:18080"),
        (json!({"servicePort": 18080, "address": "127.0.2.77"}), "127.0.2.77:18080"),
        (json!({"servicePort": 18080, "serviceAddress": "127.0.0.1"}), "127.0.0.1:18080"),
        (json!({"serviceAddress": "127.0.0.9"}), "127.0.0.9:8080"),
        // The application's address defaults to loopback here. If it defaulted to the inbound's address, the proxy would call itself.
        (json!({}), "127.0.0.1:8080"),
        (json!({"servicePort": 8080}), "127.0.0.1:8080"),
    ] {
        let networking = json!({"address": "127.0.2.10", "inbound": [inbound(fields.clone())]});
        assert_eq!(application(networking).as_deref(), Ok(at), "{fields}");
    }
    let itself = application(json!({"address": "127.0.0.1", "inbound": [inbound(json!({}))]})).unwrap_err();
    assert!(itself.contains("where the proxy itself listens"), "{itself}");
}

/// A Kuma 2.14.3 proxy with an explicit outbound to port 8080 sends `8080` in the SNI, whatever the port's name is.
#[test]
fn port_is_also_known_by_its_number_unless_another_is_named_so() {
    let (_, mut west) = demo();
    let ports = json!([{"name": "http", "port": 8080}, {"name": "8080", "port": 9090}, {"port": 7070},
        {"name": "again", "port": 9090, "appProtocol": "http"}]);
    west.put_service("backend", "west", ports, &[], true);
    let plan = west.plan("zone-ingress");
    let listener = &plan.listeners["self_zoneingress_dp_ingress"];
    let of = |section: &str| {
        let prefix = "sni.msvc.default.west.backend.";
        let chain = listener
            .chains
            .iter()
            .find(|c| c.server_names[0] == format!("{prefix}{section}"))
            .unwrap();
        chain.server_names[1..]
            .iter()
            .map(|n| n.trim_start_matches(prefix))
            .collect::<Vec<_>>()
    };
    assert_eq!(of("http"), Vec::<&str>::new(), "8080 is the other port's name");
    assert_eq!(of("8080"), ["9090"], "the first of two with one number");
    assert_eq!(of("7070"), Vec::<&str>::new());
    assert_eq!(of("again"), Vec::<&str>::new());
}

#[test]
fn backend_inbound_accepts_only_permitted_callers() {
    let (_, mut west) = demo();
    let plan = west.plan("backend-1");
    assert_eq!(plan.warnings, Vec::<String>::new());
    assert_eq!(names(&plan.listeners), [INBOUND]);
    let listener = &plan.listeners[INBOUND];
    assert_eq!(listener.socket.to_string(), "127.0.2.10:8080");
    assert_eq!(listener.tags[labels::WORKLOAD], "backend");
    let chain = &listener.chains[0];
    let tls = chain.tls.as_ref().unwrap();
    assert_eq!(
        tls.prefixes,
        [
            format!("spiffe://{}/", trust_domain("east")),
            format!("spiffe://{}/", trust_domain("west"))
        ]
    );
    let ConnectionHandler::Http(http) = &chain.handler else {
        panic!("not HTTP")
    };
    assert!(http.deny_by_default && http.forward_client_cert && http.remember_caller && !http.normalize_path);
    assert_eq!(
        plan.clusters[INBOUND].members,
        ClusterDiscovery::Static(plan::IpAndPort {
            ip: "127.0.2.10".parse().unwrap(),
            port: 18080
        })
    );
    assert_eq!(plan.clusters[INBOUND].connect_timeout, Duration::from_secs(10));
    assert_eq!(plan.clusters[INBOUND].http.as_ref().unwrap().version, HttpVersion::Http1);
    let route = &plan.routes[INBOUND].routes[0];
    assert_eq!(
        forward(route).timeout,
        Some(Duration::ZERO),
        "inbound requests have no timeout by default"
    );
    assert!(route.permissions.as_ref().unwrap().allow.is_empty(), "nobody is permitted");

    west.allow_frontend();
    let plan = west.plan("backend-1");
    let permissions = plan.routes[INBOUND].routes[0].permissions.as_ref().unwrap();
    assert_eq!(permissions.allow[0].policy.to_string(), "kri_mtp_default___allow-frontend_");
    assert_eq!(
        permissions.allow[0].matches[0].spiffe_id.as_ref().unwrap().value,
        spiffe_id("east", "frontend")
    );
}

#[test]
fn permission_changes_routes_and_nothing_else() {
    let (mut east, mut west) = demo();
    let encoder = ProxyConfigEncoder::default();
    let before = west.snapshot("backend-1", &encoder);
    let others = (west.snapshot("zone-ingress", &encoder), east.snapshot("frontend-1", &encoder));
    for zone in [&mut east, &mut west] {
        zone.allow_frontend();
    }
    let after = west.snapshot("backend-1", &encoder);
    // The version of the port's guard lists the trust domains that may call. Its content stays.
    let mut changed_here = changed(&before, &after);
    changed_here.retain(|(kind, name)| *kind != XdsType::Filter || before.of(*kind)[name].bytes != after.of(*kind)[name].bytes);
    assert_eq!(changed_here, [(XdsType::Route, INBOUND.to_owned())]);
    assert_eq!(changed(&others.0, &west.snapshot("zone-ingress", &encoder)), []);
    assert_eq!(changed(&others.1, &east.snapshot("frontend-1", &encoder)), []);
}

#[test]
fn route_policy_brings_clusters_and_leaves_listeners_alone() {
    let (mut east, _) = demo();
    let encoder = ProxyConfigEncoder::default();
    let before = east.snapshot("frontend-1", &encoder);
    put_route(
        &mut east,
        json!([{"matches": root(), "default": {"backendRefs": [backend("west", 90), backend("east", 10)]}}]),
    );
    let after = east.snapshot("frontend-1", &encoder);
    let expected = [
        (XdsType::Cluster, BACKEND_EAST),
        (XdsType::Endpoint, BACKEND_EAST),
        (XdsType::Route, BACKEND_WEST),
    ];
    assert_eq!(changed(&before, &after), expected.map(|(kind, name)| (kind, name.to_owned())));

    let plan = east.plan("frontend-1");
    let route = &plan.routes[BACKEND_WEST].routes[0];
    assert_eq!(targets(route), [(BACKEND_WEST, 90), (BACKEND_EAST, 10)]);
    assert_eq!(route.name, "kri_mhttpr_default___backend-canary_rule_0");
    let local = &plan.endpoints[BACKEND_EAST].groups[0];
    assert_eq!(
        (local.priority, local.endpoints[0].socket.to_string().as_str()),
        (0, "127.0.1.20:8080")
    );
    assert_eq!(local.endpoints[0].tags["kuma.io/protocol"], "http");
    assert_eq!(
        plan.clusters[BACKEND_EAST].tls.as_ref().unwrap().sni,
        "sni.msvc.default.east.backend.http"
    );

    // A backend with weight 0 gets no traffic and no cluster.
    put_route(
        &mut east,
        json!([{"matches": root(), "default": {"backendRefs": [backend("west", 0), backend("east", 100)]}}]),
    );
    let plan = east.plan("frontend-1");
    assert_eq!(targets(&plan.routes[BACKEND_WEST].routes[0]), [(BACKEND_EAST, 100)]);
}

#[test]
fn matches_and_filters_become_routes_in_order() {
    let (mut east, _) = demo();
    put_route(
        &mut east,
        json!([
            {"matches": [{"path": {"type": "PathPrefix", "value": "/api"}, "method": "GET",
                "headers": [{"type": "Exact", "name": "x-canary", "value": "yes"}, {"type": "Present", "name": "x-canary"}],
                "queryParams": [{"type": "RegularExpression", "name": "q", "value": "a+"}]}],
             "default": {"backendRefs": [backend("east", 1)], "filters": [
                {"type": "URLRewrite", "urlRewrite": {"hostname": "b.test", "path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/v2/"}}},
                {"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": "x-a", "value": "1"}], "add": [{"name": "x-b", "value": "2"}], "remove": ["x-c"]}},
                {"type": "RequestMirror", "requestMirror": {"percentage": "12.5", "backendRef": backend("west", 1)}}
             ]}},
            {"matches": [{"path": {"type": "Exact", "value": "/old"}}],
             "default": {"filters": [{"type": "RequestRedirect", "requestRedirect": {"scheme": "https", "hostname": "new.test", "port": 8443, "statusCode": 308,
                "path": {"type": "ReplaceFullPath", "replaceFullPath": "/new"}}}]}},
            {"matches": [{"path": {"type": "RegularExpression", "value": "/r/[0-9]+"}}],
             "default": {"filters": [{"type": "URLRewrite", "urlRewrite": {"path": {"type": "ReplaceFullPath", "replaceFullPath": "/a\\1"}}}]}}
        ]),
    );
    let plan = east.plan("frontend-1");
    let routes = &plan.routes[BACKEND_WEST].routes;
    let paths: Vec<_> = routes.iter().map(|r| r.matcher.path.clone()).collect();
    assert_eq!(
        paths,
        [
            PathMatchPlan::Exact("/old".into()),
            PathMatchPlan::Exact("/api".into()),
            PathMatchPlan::Prefix("/api/".into()),
            PathMatchPlan::Regex("/r/[0-9]+".into()),
            PathMatchPlan::Prefix("/".into()),
        ],
        "as the Gateway API orders them, a prefix as itself and what is below it, the rest last"
    );
    assert_eq!(
        routes[0].action,
        RouteActionPlan::Redirect(RedirectPlan {
            scheme: Some("https".into()),
            host: Some("new.test".into()),
            port: Some(8443),
            status: 308,
            path: Some(RedirectPath::Full("/new".into())),
        })
    );
    for (route, prefix) in [(&routes[1], "/v2"), (&routes[2], "/v2/")] {
        assert_eq!(targets(route), [(BACKEND_EAST, 1)]);
        assert_eq!(forward(route).path_rewrite, Some(PathRewritePlan::Prefix(prefix.into())));
        assert_eq!(forward(route).host_rewrite.as_deref(), Some("b.test"));
        assert_eq!(
            (forward(route).mirrors[0].cluster.as_str(), forward(route).mirrors[0].share),
            (BACKEND_WEST, 125_000)
        );
        assert_eq!(route.matcher.method.as_deref(), Some("GET"));
        assert_eq!(route.matcher.headers.len(), 1, "of two matches for one header the first counts");
        assert_eq!(route.request_headers.set, [("x-a".to_owned(), "1".to_owned())]);
        assert_eq!(route.request_headers.add, [("x-b".to_owned(), "2".to_owned())]);
        assert_eq!(route.request_headers.remove, ["x-c"]);
    }
    assert_eq!(
        forward(&routes[3]).path_rewrite,
        Some(PathRewritePlan::Regex {
            pattern: "^/.*$".into(),
            with: "/a\\\\1".into()
        })
    );
}

#[test]
fn missing_backend_gets_its_share_of_500_responses() {
    let (mut east, _) = demo();
    put_route(
        &mut east,
        json!([{"matches": root(), "default": {"backendRefs": [backend("west", 3), backend("nowhere", 1)]}}]),
    );
    let plan = east.plan("frontend-1");
    let routes = &plan.routes[BACKEND_WEST].routes;
    assert_eq!(
        (routes[0].matcher.share, &routes[0].action),
        (Some(250_000), &RouteActionPlan::Respond { status: 500, body: "" })
    );
    assert_eq!((routes[1].matcher.share, targets(&routes[1])), (None, vec![(BACKEND_WEST, 3)]));

    put_route(
        &mut east,
        json!([{"matches": root(), "default": {"backendRefs": [backend("nowhere", 1)]}}]),
    );
    let plan = east.plan("frontend-1");
    let routes = &plan.routes[BACKEND_WEST].routes;
    assert_eq!(
        (routes.len(), routes[0].matcher.share, &routes[0].action),
        (1, None, &RouteActionPlan::Respond { status: 500, body: "" })
    );
}

#[test]
fn huge_weights_are_scaled_to_fit_u32() {
    let (mut east, _) = demo();
    // Validation refuses these weights, but another control plane might still send them.
    let backends = [backend("west", u32::MAX), backend("east", u32::MAX), backend("east", 1)];
    let rules = json!([{"matches": root(), "default": {"backendRefs": backends}}]);
    let target = json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend", labels::ZONE: "west"}});
    let spec = json!({"to": [{"targetRef": target, "rules": rules}]});
    east.put_raw(Kind::MeshHTTPRoute, "default", "huge", label_map([]), spec, None);
    let plan = east.plan("frontend-1");
    let weights: Vec<u64> = forward(&plan.routes[BACKEND_WEST].routes[0])
        .targets
        .iter()
        .map(|t| u64::from(t.weight))
        .collect();
    assert!(
        weights.iter().sum::<u64>() <= u64::from(u32::MAX) && weights[0].abs_diff(weights[1]) <= 1,
        "{weights:?}"
    );
}
