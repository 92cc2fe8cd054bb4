//! The configuration of a sidecar and a zone egress for external services, without Envoy.

use serde_json::{Value, json};
use ursa_model::{Kind, Kri, kind::hostname_generator, labels};
use ursa_zone_envoy::{
    ProxyConfigEncoder,
    plan::{
        ProxyConfigPlan,
        cluster::{ClusterDiscovery, ClusterPlan, TrustedCaSource},
        listener::ConnectionHandler,
        route::RouteActionPlan,
    },
    plan_tracked,
};
use ursa_zone_world::{addresses::IpAndPort, changes::ConfigDependencyKey, proxy::ProxyId};

use crate::{
    demo::names,
    support::{DemoAddresses, MESH, ZoneFixture, ca, east, spiffe_id, west},
};

const API: &str = "kri_extsvc_default___api_443";
const EGRESS: &str = "self_zoneegress_dp_egress";

/// Zone east of the demo, where the frontend calls `api`.
fn zone(egress: bool, service: Value) -> ZoneFixture {
    let mut zone = east(&DemoAddresses::default());
    let outbound = json!([{"port": 20002, "backendRef": {"kind": "MeshExternalService", "name": "api"}}]);
    zone.put_dataplane("frontend-1", "frontend", json!({"address": "127.0.1.10", "outbound": outbound}));
    zone.put_policy(Kind::MeshExternalService, "api", service);
    if egress {
        zone.put_egress("127.0.1.30", 10002);
    }
    zone
}

fn api(more: Value) -> Value {
    let mut spec = json!({"match": {"port": 443, "protocol": "http"}, "endpoints": [{"address": "192.0.2.1", "port": 8080}]});
    spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    spec
}

fn inline(pem: &str) -> Value {
    json!({"type": "InsecureInline", "insecureInline": {"value": pem}})
}

/// Returns the priority, address and host of each server in the egress' cluster.
fn servers(cluster: &ClusterPlan) -> Vec<(u32, String, Option<&str>)> {
    let ClusterDiscovery::Outside(servers) = &cluster.members else {
        panic!("{cluster:?}");
    };
    let shown = servers
        .iter()
        .map(|s| (s.priority, format!("{}:{}", s.address, s.port), s.host.as_deref()));
    shown.collect()
}

#[test]
fn sidecar_calls_the_egress_of_its_zone() {
    let mut zone = zone(true, api(json!({})));
    let plan = zone.plan("frontend-1");
    assert_eq!(plan.warnings, Vec::<String>::new());
    assert_eq!(names(&plan.listeners), [API]);
    let tls = plan.clusters[API].tls.as_ref().unwrap();
    assert_eq!(tls.sni, "sni.extsvc.default.api.443");
    assert_eq!(tls.sans, [spiffe_id("east", "zone-egress")]);
    let hosts = plan.endpoints[API].groups.iter().flat_map(|group| &group.endpoints);
    assert_eq!(hosts.map(|host| host.socket.to_string()).collect::<Vec<_>>(), ["127.0.1.30:10002"]);
    let cluster = &plan.clusters[API];
    let is_watched = cluster.http.as_ref().unwrap().pings.is_some() && cluster.breaker.outliers.is_some();
    assert!(is_watched, "calls through an egress on a dead node would hang");
}

#[test]
fn missing_egress_gives_no_endpoints_and_a_warning() {
    let mut zone = zone(false, api(json!({})));
    let empty = |plan: &ProxyConfigPlan| plan.clusters.contains_key(API) && plan.endpoints[API].is_empty();
    let plan = zone.plan("frontend-1");
    assert!(empty(&plan) && plan.warnings[0].contains("--egress-port"), "{:?}", plan.warnings);
    // A proxy declares an egress listener, but its token does not allow that. The proxy is therefore not used as an egress.
    let listener = json!([{"type": "ZoneEgress", "address": "127.0.1.20", "port": 10002}]);
    zone.put_dataplane("backend-1", "backend", json!({"address": "127.0.1.20", "listeners": listener}));
    assert!(empty(&zone.plan("frontend-1")));
    let plan = zone.plan("backend-1");
    assert!(
        plan.listeners.is_empty() && plan.warnings[0].contains("kuma.io/listener-zoneegress"),
        "{:?}",
        plan.warnings
    );
}

#[test]
fn egress_without_identity_lets_nobody_through() {
    let mut zone = zone(true, api(json!({})));
    zone.svids.remove_mut(&ProxyId::new(MESH, "zone-egress"));
    let plan = zone.plan("zone-egress");
    assert!(plan.listeners.is_empty() && !plan.warnings.is_empty());
}

#[test]
fn egress_enforces_permissions_and_sets_the_servers_host_and_sni() {
    let endpoints = json!([
        {"address": "api.example.test", "port": 443}, {"address": "192.0.2.7", "port": 443, "priority": 9},
        {"address": "Other.example.test.", "port": 8443, "priority": 3}]);
    let tls = json!({"enabled": true, "verification": {"caCert": inline(ca("east").cert_pem())}});
    let mut zone = zone(true, api(json!({"endpoints": endpoints, "tls": tls})));
    let other = json!({"match": {"port": 25}, "endpoints": [{"address": "192.0.2.2", "port": 25}]});
    zone.put_policy(Kind::MeshExternalService, "mail", other);
    let allow = |sni: &str| json!({"spiffeID": {"type": "Exact", "value": "spiffe://a/b"}, "sni": {"type": "Exact", "value": sni}});
    let rules = json!([{"default": {"allow": [allow("sni.extsvc.default.api.443"), allow("sni.extsvc.default.other.1")]}}]);
    zone.put_policy(Kind::MeshTrafficPermission, "out", json!({"rules": rules}));
    let plan = zone.plan("zone-egress");
    assert_eq!(plan.warnings, Vec::<String>::new());
    let chains = &plan.listeners[EGRESS].chains;
    let asked: Vec<&str> = chains.iter().flat_map(|chain| &chain.server_names).map(String::as_str).collect();
    assert_eq!(asked, ["sni.extsvc.default.api.443", "sni.extsvc.default.mail.25"]);
    let ConnectionHandler::Http(http) = &chains[0].handler else {
        panic!("{chains:?}")
    };
    assert!(
        http.deny_by_default && !http.forward_client_cert,
        "the server learns nothing of the mesh"
    );
    let ConnectionHandler::Tcp(tcp) = &chains[1].handler else {
        panic!("{chains:?}")
    };
    assert!(tcp.permissions.as_ref().unwrap().allow.is_empty(), "nobody may call the other one");
    for route in &plan.routes[API].routes {
        let allowed = &route.permissions.as_ref().unwrap().allow;
        assert_eq!(allowed[0].matches.len(), 1);
        assert!(matches!(&route.action, RouteActionPlan::Forward(forward) if forward.host_of_server));
    }
    let cluster = &plan.clusters[API];
    assert_eq!(
        servers(cluster),
        [
            (0, "api.example.test:443".into(), Some("api.example.test")),
            (1, "Other.example.test.:8443".into(), Some("Other.example.test:8443")),
            (2, "192.0.2.7:443".into(), Some("api.example.test")),
        ]
    );
    assert!(cluster.breaker.outliers.is_some(), "else the next priority never has its turn");
    let tls = cluster.server_tls.as_ref().unwrap();
    assert_eq!((tls.sni.as_str(), tls.accepted.len()), ("api.example.test", 3));
}

#[test]
fn unusable_external_service_gets_a_warning_at_the_egress() {
    let secured = |with: Value| json!({"tls": {"enabled": true, "verification": with}});
    let secret = json!({"type": "Secret", "secretRef": {"kind": "Secret", "name": "ca"}});
    for (service, says) in [
        (api(json!({"endpoints": []})), "no endpoints"),
        (api(json!({"extension": {"type": "lambda"}})), "extension lambda"),
        (api(secured(json!({}))), "caCert"),
        (api(secured(json!({"caCert": secret}))), "there is no Secret ca"),
        (api(secured(json!({"caCert": inline("-----BEGIN CERTIFICATE-----")}))), "caCert"),
    ] {
        let mut zone = zone(true, service.clone());
        let plan = zone.plan("zone-egress");
        assert_eq!(plan.clusters[API].members, ClusterDiscovery::Nobody, "{service}");
        assert!(
            plan.warnings.iter().any(|w| w.contains(API) && w.contains(says)),
            "{service}: {:?}",
            plan.warnings
        );
    }
    let mut zone = zone(true, api(json!({"endpoints": [{"address": "gone.test", "port": 80}]})));
    assert_eq!(zone.plan("zone-egress").warnings, Vec::<String>::new());
    zone.names.miss("gone.test".into());
    let plan = zone.plan("zone-egress");
    assert_eq!(servers(&plan.clusters[API]).len(), 1, "Envoy may know more");
    assert!(plan.warnings[0].contains("gone.test does not resolve"), "{:?}", plan.warnings);
}

#[test]
fn egress_is_rebuilt_when_its_certificate_secret_changes() {
    let secret = |name: &str| json!({"type": "Secret", "secretRef": {"kind": "Secret", "name": name}});
    let verification = json!({"caCert": secret("ca"), "clientCert": secret("ca"), "clientKey": secret("key"), "mode": "SkipSAN"});
    let mut zone = zone(true, api(json!({"tls": {"enabled": true, "verification": verification}})));
    zone.put_secret("key", "key");
    let first = zone.world();
    let (plan, reads) = plan_tracked(&first, &ProxyId::new(MESH, "zone-egress"), &ProxyConfigEncoder::default()).unwrap();
    assert_eq!(plan.own.clusters[API].members, ClusterDiscovery::Nobody);
    zone.put_secret("ca", ca("east").cert_pem());
    let second = zone.next_world(&first);
    assert!(reads.is_affected_by(&second.changes[MESH]));
    let plan = zone.plan("zone-egress");
    let tls = plan.clusters[API].server_tls.as_ref().unwrap();
    assert!(tls.accepted.is_empty() && matches!(&tls.authorities, Some(TrustedCaSource::Secret(name)) if plan.secrets.contains_key(name)));
    assert!(plan.secrets.contains_key(tls.certificate.as_ref().unwrap()));
}

#[test]
fn egress_address_change_rebuilds_only_external_callers() {
    let mut zone = zone(true, api(json!({})));
    let first = zone.world();
    zone.put_egress("127.0.1.31", 10002);
    let second = zone.next_world(&first);
    let changes = &second.changes[MESH];
    assert!(changes.topics.contains(&ConfigDependencyKey::Egresses));
    let is_concerned = |name: &str| {
        plan_tracked(&first, &ProxyId::new(MESH, name), &ProxyConfigEncoder::default())
            .unwrap()
            .1
            .is_affected_by(changes)
    };
    assert!(is_concerned("frontend-1") && !is_concerned("backend-1"));
}

#[test]
fn examples_of_the_documentation_can_be_applied() {
    let page = include_str!("../../../docs/guides/call-services.md");
    let section = page
        .split("\n## ")
        .find(|section| section.starts_with("MeshExternalService\n"))
        .unwrap();
    let examples: Vec<Value> = section
        .split("```")
        .filter_map(|block| ursa_runtime::document::from_yaml(block.strip_prefix("yaml\n")?).ok())
        .collect();
    assert_eq!(examples.len(), 2);
    for example in examples {
        let kind: Kind = example["type"].as_str().unwrap().parse().unwrap();
        assert!(kind.written(&example["spec"]).is_ok(), "{example}");
    }
}

#[test]
fn external_service_gets_a_hostname_and_a_virtual_ip_of_its_own_range() {
    let mut zone = zone(true, api(json!({})));
    for (name, spec) in hostname_generator::defaults(true) {
        zone.put_at(Kind::HostnameGenerator, "", name, Default::default(), spec, None);
    }
    let proxying = json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001, "ipFamilyMode": "IPv4",
        "reachableBackends": {"refs": [{"kind": "MeshExternalService", "labels": {labels::DISPLAY_NAME: "api"}}]}});
    zone.put_dataplane(
        "frontend-1",
        "frontend",
        json!({"address": "127.0.1.10", "transparentProxying": proxying}),
    );
    let plan = zone.plan("frontend-1");
    let (name, address) = &plan.names.as_ref().unwrap().all[0];
    assert_eq!((name.as_ref(), address.octets()[0]), ("api.extsvc.mesh.local", 242));
    assert_eq!(plan.listeners[API].socket.to_string(), format!("{address}:443"));
    let world = zone.world();
    let mesh = world.mesh(MESH).unwrap();
    let service = mesh.destinations.get(&API.parse::<Kri>().unwrap()).unwrap().resource();
    let status = mesh.directory.status(service, &mesh.destinations).unwrap();
    assert_eq!(status["vip"]["ip"], address.to_string());
    assert_eq!(status["addresses"][0]["hostname"], "api.extsvc.mesh.local");
}

#[test]
fn service_pinned_to_another_zone_leaves_through_the_egress_there_alone() {
    let mut east = zone(true, api(json!({})));
    east.put_pinned("api", "west", api(json!({})));
    let closed = |zone: &mut ZoneFixture, why: &str| {
        let plan = zone.plan("frontend-1");
        assert!(plan.clusters.contains_key(API) && plan.endpoints[API].is_empty());
        assert!(plan.warnings.iter().any(|warning| warning.contains(why)), "{:?}", plan.warnings);
        let world = zone.world();
        let service = world.meshes[MESH].external_services.values().next().unwrap().resource.clone();
        let condition = world.meshes[MESH].egress_condition(&service).unwrap();
        assert!(
            condition["status"] == "False" && condition["message"].as_str().unwrap().contains(why),
            "{condition}"
        );
    };
    closed(&mut east, "has no egress");
    east.put_zone_address_with_egress("west", "127.0.2.2", 10001);
    let plan = east.plan("frontend-1");
    assert_eq!(plan.warnings, Vec::<String>::new());
    assert_eq!(plan.clusters[API].tls.as_ref().unwrap().sans, [spiffe_id("west", "zone-egress")]);
    let hosts = |plan: &ProxyConfigPlan| -> Vec<String> {
        let hosts = plan.endpoints[API].groups.iter().flat_map(|group| &group.endpoints);
        hosts.map(|host| host.socket.to_string()).collect()
    };
    assert_eq!(hosts(&plan), ["127.0.2.2:10001"]);
    assert!(!east.plan("zone-egress").clusters.contains_key(API), "nothing leaves here");
    let ingress = IpAndPort {
        ip: [127, 0, 2, 2].into(),
        port: 10001,
    };
    east.silent = [ingress.into()].into();
    closed(&mut east, "none of whose ingresses answers");

    let mut west = west(&DemoAddresses::default());
    west.put_pinned("api", "west", api(json!({})));
    west.put_egress("127.0.2.30", 10002);
    let plan = west.plan("zone-ingress");
    assert_eq!(hosts(&plan), ["127.0.2.30:10002"]);
    let chains = plan.listeners.values().flat_map(|listener| &listener.chains);
    let snis: Vec<&String> = chains.flat_map(|chain| &chain.server_names).collect();
    assert!(snis.iter().any(|sni| *sni == "sni.extsvc.default.api.443"), "{snis:?}");
    assert!(west.plan("zone-egress").clusters.contains_key(API));
}

/// The zone's Helm chart runs proxies that are both ingress and egress.
#[test]
fn proxy_that_is_ingress_and_egress_passes_a_pinned_service_from_one_to_the_other() {
    let mut west = west(&DemoAddresses::default());
    west.put_pinned("api", "west", api(json!({})));
    west.put_egress("127.0.2.30", 10002);
    let egress = west
        .view()
        .iter()
        .find(|resource| resource.name() == "zone-egress")
        .unwrap()
        .clone();
    let mut spec = egress.spec.to_value();
    let ingress = json!({"type": "ZoneIngress", "port": 10001, "name": "ingress"});
    spec["networking"]["listeners"].as_array_mut().unwrap().push(ingress);
    west.put(Kind::Dataplane, "zone-egress", egress.labels.clone(), spec);

    let plan = west.plan("zone-egress");
    assert!(matches!(plan.clusters[API].members, ClusterDiscovery::Outside(_)));
    let mut chains = plan.listeners["self_zoneingress_dp_ingress"].chains.iter();
    let chain = chains.find(|chain| chain.name.as_deref() == Some(API)).unwrap();
    let ConnectionHandler::Tcp(tcp) = &chain.handler else {
        panic!("not TCP")
    };
    let next = &plan.endpoints[&tcp.targets[0].cluster].groups[0].endpoints[0];
    assert_eq!(next.socket.to_string(), "127.0.2.30:10002");
}

/// Only the egress connects to the external servers, so it applies the connection limits. The caller decides how long a call may take, so
/// the egress must not use a shorter timeout.
#[test]
fn egress_limits_connections_and_leaves_timeouts_to_the_caller() {
    let mut zone = zone(true, api(json!({})));
    for name in ["mesh-timeout-all-default", "mesh-timeout-to-all-default"] {
        zone.delete_policy(Kind::MeshTimeout, name);
    }
    let requests = |plan: &ProxyConfigPlan| {
        let routes = plan.routes[API].routes.iter();
        let timeout = |action: &RouteActionPlan| match action {
            RouteActionPlan::Forward(forward) => forward.timeout.map(|time| time.as_secs()),
            other => panic!("{other:?}"),
        };
        routes.map(|route| timeout(&route.action)).collect::<Vec<_>>()
    };
    assert_eq!(requests(&zone.plan("zone-egress")), [Some(0)], "without any policy");
    let to = |conf: Value| json!({"to": [{"targetRef": {"kind": "MeshExternalService", "labels": {labels::DISPLAY_NAME: "api"}}, "default": conf}]});
    let patient = json!({"connectionTimeout": "3s", "idleTimeout": "4s", "http": {"requestTimeout": "1s", "maxConnectionDuration": "5s"}});
    zone.put_policy(Kind::MeshTimeout, "patient", to(patient));
    let limits =
        json!({"connectionLimits": {"maxConnections": 7}, "outlierDetection": {"detectors": {"totalFailures": {"consecutive": 9}}}});
    zone.put_policy(Kind::MeshCircuitBreaker, "limits", to(limits));
    let plan = zone.plan("zone-egress");
    let cluster = &plan.clusters[API];
    let http = cluster.http.as_ref().unwrap();
    let seconds = [Some(cluster.connect_timeout), http.idle_timeout, http.max_connection_duration];
    assert_eq!(seconds.map(|time| time.unwrap().as_secs()), [3, 4, 5]);
    assert_eq!(requests(&plan), [Some(0)]);
    let breaker = &cluster.breaker;
    assert_eq!(breaker.limits.max_connections, Some(7));
    assert_eq!(breaker.outliers.as_ref().and_then(|outliers| outliers.consecutive_5xx), Some(9));
    // A policy for the egress itself can still set a timeout.
    let rules = json!({"rules": [{"default": {"http": {"requestTimeout": "9s"}}}]});
    zone.put_policy(Kind::MeshTimeout, "of-egress", rules);
    assert_eq!(requests(&zone.plan("zone-egress")), [Some(9)]);
}
