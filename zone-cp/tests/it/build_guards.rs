//! Tests that guards fail closed, by reading the messages that Envoy gets. `envoy_open_connections` runs a sample of the same cases in
//! real Envoys.

use std::{collections::BTreeMap, path::Path};

use envoy_types::pb::{
    envoy::{
        config::{
            cluster::v3::{
                Cluster,
                cluster::{ClusterDiscoveryType, DiscoveryType},
            },
            core::v3::TypedExtensionConfig,
            endpoint::v3::ClusterLoadAssignment,
            listener::v3::{Filter, Listener, filter},
            route::v3::{Route, RouteConfiguration, VirtualHost, route::Action},
        },
        extensions::filters::{
            http::{
                ext_authz::v3::{ExtAuthz, ext_authz::Services},
                filter_chain::v3::FilterChainConfigPerRoute,
            },
            network::{
                http_connection_manager::v3::{HttpConnectionManager, http_connection_manager::RouteSpecifier, http_filter},
                tcp_proxy::v3::{TcpProxy, tcp_proxy::ClusterSpecifier},
            },
        },
    },
    google::protobuf::Any,
};
use prost::Message;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};
use serde_json::json;
use ursa_model::Kind;
use ursa_zone_envoy::{
    ProxyConfigEncoder, build,
    snapshot::{ProxySnapshot, XdsType},
};
use ursa_zone_world::proxy::ProxyId;

use crate::{
    guards::{AuthServiceSetup, GatewayRoute, GuardPorts, GuardSetup, JwtSetup, prepare},
    support::{DemoAddresses, MESH, ZoneFixture, east},
};

const PORTS: GuardPorts = GuardPorts {
    gateway: 80,
    gateway_tls: 443,
    sql: 5432,
    sql_app: 15432,
    check: 9000,
    check_app: 19000,
    open: 9001,
    outbound: 20002,
};
const GUARDED: [&str; 3] = ["backend-1", "edge-1", "zone-egress"];

fn zone() -> ZoneFixture {
    let a = DemoAddresses::default();
    let mut zone = east(&a);
    zone.put_gateway_proxy("edge-1", "10.0.0.9");
    prepare(&mut zone, &a, PORTS);
    zone
}

fn decoded<M: Message + Default>(snapshot: &ProxySnapshot, kind: XdsType, name: &str) -> Option<M> {
    Some(M::decode(&*snapshot.of(kind).get(name)?.bytes).unwrap())
}

fn unpacked<M: Message + Default>(any: &Any, name: &str) -> Option<M> {
    any.type_url.ends_with(name).then(|| M::decode(&*any.value).unwrap())
}

/// Returns the network filters of the listeners that accept calls.
fn handlers(snapshot: &ProxySnapshot) -> Vec<Any> {
    let names = snapshot.of(XdsType::Listener).iter().map(|(name, _)| name);
    let listeners = names.filter(|name| name.starts_with("self_"));
    let listeners = listeners.filter_map(|name| decoded::<Listener>(snapshot, XdsType::Listener, name));
    let filters = listeners
        .flat_map(|listener| listener.filter_chains)
        .flat_map(|chain| chain.filters);
    let config = |filter: Filter| match filter.config_type.unwrap() {
        filter::ConfigType::TypedConfig(any) => any,
        filter::ConfigType::ConfigDiscovery(_) => {
            let discovered = decoded::<TypedExtensionConfig>(snapshot, XdsType::Filter, &filter.name);
            discovered.unwrap().typed_config.unwrap()
        }
        other => panic!("{other:?}"),
    };
    filters.map(config).collect()
}

/// Returns the names and settings of the HTTP filters that Envoy runs for a request on this route.
fn running(manager: &HttpConnectionManager, host: &VirtualHost, route: &Route) -> Vec<(String, Any)> {
    let mut all = Vec::new();
    for filter in &manager.http_filters {
        let levels = [&host.typed_per_filter_config, &route.typed_per_filter_config];
        let settings: Vec<&Any> = levels.into_iter().filter_map(|level| level.get(&filter.name)).collect();
        if filter.disabled && settings.is_empty() {
            continue;
        }
        let Some(http_filter::ConfigType::TypedConfig(own)) = &filter.config_type else {
            panic!("{filter:?}")
        };
        all.push((filter.name.clone(), own.clone()));
        let chains = settings.into_iter().filter_map(|any| unpacked(any, ".FilterChainConfigPerRoute"));
        let carried = chains.flat_map(|chain: FilterChainConfigPerRoute| chain.filter_chain.unwrap().filters);
        all.extend(carried.map(|filter| (filter.name, filter.typed_config.unwrap())));
    }
    all
}

/// Whether Envoy can send anything to a cluster. Panics if Envoy would wait for the cluster's endpoints for ever.
fn has_hosts(snapshot: &ProxySnapshot, name: &str) -> bool {
    let Some(cluster) = decoded::<Cluster>(snapshot, XdsType::Cluster, name) else {
        return false;
    };
    if cluster.cluster_discovery_type != Some(ClusterDiscoveryType::Type(DiscoveryType::Eds.into())) {
        return cluster.load_assignment.is_some();
    }
    let endpoints: ClusterLoadAssignment = decoded(snapshot, XdsType::Endpoint, name).unwrap_or_else(|| panic!("{name} has no endpoints"));
    assert_eq!(endpoints.cluster_name, name);
    !endpoints.endpoints.is_empty()
}

/// Asserts that every route of `routes` that forwards requests runs the guards of `setup` behind the listeners of `listeners`. Returns the
/// number of routes that it judged.
fn judge_requests(proxy: &str, setup: &GuardSetup, listeners: &ProxySnapshot, routes: &ProxySnapshot) -> usize {
    let mut judged = 0;
    let managers = handlers(listeners).into_iter();
    for manager in managers.filter_map(|any| unpacked::<HttpConnectionManager>(&any, ".HttpConnectionManager")) {
        let Some(RouteSpecifier::Rds(rds)) = &manager.route_specifier else {
            panic!("{manager:?}")
        };
        // A listener whose route configuration is gone keeps the routes that it has.
        let Some(config) = decoded::<RouteConfiguration>(routes, XdsType::Route, &rds.route_config_name) else {
            continue;
        };
        let all = config
            .virtual_hosts
            .iter()
            .flat_map(|host| host.routes.iter().map(move |route| (host, route)));
        for (host, route) in all.filter(|(_, route)| matches!(route.action, Some(Action::Route(_)))) {
            judged += 1;
            let filters = running(&manager, host, route);
            let runs = |name: &str| filters.iter().any(|(filter, _)| filter.starts_with(name));
            let (mut asked, mut refuses) = (0, false);
            for check in filters.iter().filter_map(|(_, any)| unpacked::<ExtAuthz>(any, ".ExtAuthz")) {
                let cluster = match &check.services {
                    Some(Services::HttpService(service)) => service.server_uri.as_ref().unwrap().uri.replace("http://", ""),
                    _ => "system_guard_refusal".to_owned(),
                };
                match has_hosts(routes, &cluster) {
                    true => asked += 1,
                    false => refuses |= !check.failure_mode_allow,
                }
            }
            let mut checks = Vec::from_iter(setup.check);
            if let (GatewayRoute::Checked(service), true) = (setup.route, format!("{:?}", route.action).contains("opa_open")) {
                checks.push(service);
            }
            let tokens = if proxy == "zone-egress" { JwtSetup::Off } else { setup.tokens };
            let is_broken = |service: &AuthServiceSetup| {
                *service == AuthServiceSetup::Ambiguous || *service == AuthServiceSetup::Missing && !setup.fails_open
            };
            let context = format!("{proxy}, route {} of {}, {setup:?}", route.name, config.name);
            assert_eq!(refuses, tokens == JwtSetup::Unreadable || checks.iter().any(is_broken), "{context}");
            assert_eq!(
                asked,
                checks.iter().filter(|service| **service == AuthServiceSetup::Found).count(),
                "{context}"
            );
            let needs_token = matches!(tokens, JwtSetup::Required | JwtSetup::WithoutKeys);
            assert_eq!(runs("envoy.filters.http.jwt_authn"), needs_token, "{context}");
            if setup.denies_admin {
                let has_permissions = manager.http_filters[0].name == "envoy.filters.http.rbac";
                assert!(has_permissions || runs("envoy.filters.http.rbac.denials"), "{context}");
            }
            assert!(runs("ursa.request_check") || !setup.denies_admin && checks.is_empty(), "{context}");
        }
    }
    judged
}

fn judge_connections(proxy: &str, setup: &GuardSetup, snapshot: &ProxySnapshot) {
    let tcp: Vec<TcpProxy> = handlers(snapshot).iter().filter_map(|any| unpacked(any, ".TcpProxy")).collect();
    assert!(!tcp.is_empty(), "{proxy} has a TCP port");
    let is_closed = match proxy {
        // An egress asks for no token. Its permissions deny the callers of a path themselves, because all callers have a certificate.
        "zone-egress" => setup.check.is_some(),
        _ => setup.closes_tcp(),
    };
    for tcp in tcp {
        let Some(ClusterSpecifier::Cluster(cluster)) = &tcp.cluster_specifier else {
            panic!("{tcp:?}")
        };
        assert_eq!(!has_hosts(snapshot, cluster), is_closed, "{proxy}, {setup:?}");
    }
    let is_told = snapshot.warnings.iter().any(|warning| warning.contains("refuses every connection"));
    assert_eq!(is_told, is_closed, "{proxy}, {setup:?}: {:?}", snapshot.warnings);
}

fn versions(snapshot: &ProxySnapshot) -> Vec<(XdsType, String, String)> {
    let all = XdsType::ALL
        .into_iter()
        .flat_map(|kind| snapshot.of(kind).iter().map(move |(name, r)| (kind, name, r)));
    all.map(|(kind, name, resource)| (kind, name.to_string(), resource.version.to_string()))
        .collect()
}

#[test]
fn no_route_runs_without_its_guards_in_any_order_of_builds_and_changes() {
    let mut on_old_connections = 0;
    for seed in 0..8 {
        let (mut random, mut zone, encoder) = (StdRng::seed_from_u64(seed), zone(), ProxyConfigEncoder::default());
        zone.has_old_envoys = random.random_bool(0.3);
        let mut before: BTreeMap<&str, ProxySnapshot> = BTreeMap::new();
        for _ in 0..25 {
            let setup = GuardSetup::draw(&mut random);
            setup.apply(&mut zone, PORTS, "{}");
            let mut order = GUARDED;
            order.shuffle(&mut random);
            zone.connect_all(&order, Some("edge"), Path::new("/ca"));
            let world = zone.world();
            for proxy in order {
                let id = ProxyId::new(MESH, proxy);
                let snapshot = build(&world, &id, &encoder).unwrap();
                let fresh = build(&world, &id, &ProxyConfigEncoder::default()).unwrap();
                assert_eq!(versions(&snapshot), versions(&fresh), "{proxy}, {setup:?}");
                for (name, _) in snapshot.of(XdsType::Cluster).iter() {
                    has_hosts(&snapshot, name);
                }
                assert!(judge_requests(proxy, &setup, &snapshot, &snapshot) > 0);
                judge_connections(proxy, &setup, &snapshot);
                on_old_connections += before.get(proxy).map_or(0, |old| judge_requests(proxy, &setup, old, &snapshot));
                before.insert(proxy, snapshot);
            }
        }
    }
    assert!(on_old_connections > 400, "{on_old_connections}");
}

#[test]
fn change_of_tokens_or_keys_replaces_only_the_listeners_that_it_closes() {
    let (mut zone, encoder) = (zone(), ProxyConfigEncoder::default());
    let mut listeners = |tokens, keys: &str| {
        GuardSetup {
            tokens,
            ..GuardSetup::default()
        }
        .apply(&mut zone, PORTS, keys);
        ["backend-1", "edge-1"].map(|proxy| {
            let mut all = versions(&zone.snapshot(proxy, &encoder));
            all.retain(|(kind, ..)| *kind == XdsType::Listener);
            all
        })
    };
    let first = listeners(JwtSetup::Off, "{}");
    let guarded = listeners(JwtSetup::Required, r#"{"keys": [{"kid": "1"}]}"#);
    let replaced = guarded
        .iter()
        .flatten()
        .filter(|one| !first.iter().flatten().any(|old| old == *one));
    // These two ports are not HTTP, so they begin to refuse every connection.
    assert_eq!(
        Vec::from_iter(replaced.map(|(_, name, _)| name.to_string())),
        ["self_inbound_dp_sql", "self_gateway_dp_443"]
    );
    assert_eq!(listeners(JwtSetup::Required, r#"{"keys": [{"kid": "2"}]}"#), guarded);
}

#[test]
fn patch_finds_guarded_routes_by_their_plain_name() {
    let mut zone = zone();
    let setup = GuardSetup {
        tokens: JwtSetup::Required,
        ..GuardSetup::default()
    };
    setup.apply(&mut zone, PORTS, "{}");
    let matching = json!({"name": "self_inbound_dp_http", "routeConfigurationName": "self_inbound_dp_http"});
    let change = json!({"virtualHost": {"operation": "Patch", "match": matching, "value": "includeRequestAttemptCount: true"}});
    zone.put_policy(Kind::MeshProxyPatch, "count", json!({"default": {"appendModifications": [change]}}));
    let snapshot = zone.snapshot("backend-1", &ProxyConfigEncoder::default());
    let mut names = snapshot.of(XdsType::Route).iter().map(|(name, _)| name);
    let name = names.find(|name| name.starts_with("self_inbound_dp_http@")).unwrap();
    let config: RouteConfiguration = decoded(&snapshot, XdsType::Route, name).unwrap();
    assert!(config.virtual_hosts[0].include_request_attempt_count);
}

#[test]
fn each_listener_of_an_egress_has_its_own_guards() {
    let mut zone = zone();
    let stored = zone.view().iter().find(|r| r.name() == "zone-egress").unwrap().clone();
    let mut spec = stored.spec.to_value();
    let second = json!({"type": "ZoneEgress", "address": "127.0.2.2", "port": 10003, "name": "second"});
    spec["networking"]["listeners"].as_array_mut().unwrap().push(second);
    zone.put(Kind::Dataplane, "zone-egress", stored.labels.clone(), spec);
    let service = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "nobody"}, "port": 80});
    let rules = json!([{"default": {"externalAuth": {"backendRef": service, "protocol": "HTTP"}}}]);
    let target = json!({"kind": "Dataplane", "sectionName": "egress"});
    zone.put_policy(Kind::MeshTrafficPermission, "first", json!({"targetRef": target, "rules": rules}));
    let routes = zone.plan("zone-egress").routes;
    let guarded = routes.iter().map(|(name, routes)| (name.as_str(), !routes.guards.is_empty()));
    let name = "kri_extsvc_default___http_80";
    assert_eq!(Vec::from_iter(guarded), [(name, true), (&format!("{name}@second"), false)]);
}
