//! Tests how modifications change a proxy's resources.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use ursa_zone_world::addresses::IpAndPort;

use super::{
    super::{
        made,
        testing::{matched, policies},
    },
    *,
};
use crate::{
    encode::EncodingCache,
    plan::{ListenerPlan, listener::ConnectionSource, protocol::HttpProtocol},
};

const NAME: &str = "self_inbound_dp_http";

/// An inbound that speaks HTTP, with these modifications.
fn plan(modifications: Value) -> ProxyConfigPlan {
    let inbound = made::inbound(&Default::default(), Some(HttpProtocol::Http1));
    let listener = ListenerPlan {
        socket: IpAndPort {
            ip: [127, 0, 0, 1].into(),
            port: 1,
        },
        source: ConnectionSource::OwnSocket,
        direction: ListenerDirection::Inbound,
        tls_inspector: false,
        crosses_zones: false,
        has_short_queue: false,
        closes_stalled_readers: false,
        logs_outside: false,
        first_bytes: None,
        pipe: None,
        public: None,
        chains: vec![inbound.chain],
        tags: BTreeMap::from([("a".into(), "b".into())]),
    };
    let said = policies(
        Kind::MeshProxyPatch,
        [("p", json!({"default": {"appendModifications": modifications}}))],
    );
    let mut plan = ProxyConfigPlan {
        listeners: BTreeMap::from([(NAME.into(), listener)]),
        clusters: BTreeMap::from([(NAME.into(), inbound.cluster)]),
        routes: inbound.routes.map(|routes| (NAME.into(), routes)).into_iter().collect(),
        patches: of(&matched(&said)),
        ..ProxyConfigPlan::default()
    };
    plan.whole_listeners = listeners(&plan).into_iter().collect();
    plan
}

fn apply_to(plan: &ProxyConfigPlan) -> (ByType, XdsResourceFallbacks, Vec<String>) {
    let mut resources = EncodingCache::default().resources(plan);
    let (fallbacks, problems) = apply(plan, &mut resources);
    (resources, fallbacks, problems)
}

/// Returns the resources' versions. Bytes cannot be compared, because equal messages with maps may encode differently.
fn versions(resources: &ByType) -> Vec<&str> {
    resources
        .values()
        .flat_map(BTreeMap::values)
        .map(|resource| resource.version.as_ref())
        .collect()
}

fn json_of(kind: XdsType, message: &str, resources: &ByType) -> Value {
    envoy::to_json(&envoy::decode(message, &resources[&kind][NAME].bytes).unwrap()).unwrap()
}

/// Names of the HTTP filters.
fn http_filters(resources: &ByType) -> Vec<String> {
    let listener = json_of(XdsType::Listener, envoy::LISTENER, resources);
    let filters = listener["filterChains"][0]["filters"].as_array().unwrap();
    let manager = filters
        .iter()
        .find(|filter| filter["typedConfig"].get("httpFilters").is_some())
        .unwrap();
    let filters = manager["typedConfig"]["httpFilters"].as_array().unwrap();
    filters.iter().map(|filter| filter["name"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn patch_changes_only_the_matched_resources() {
    let lua = "name: a\ntypedConfig: {'@type': type.googleapis.com/envoy.extensions.filters.http.buffer.v3.Buffer, maxRequestBytes: 5}";
    let router = json!({"name": "envoy.filters.http.router", "origin": "inbound", "listenerTags": {"a": "*"}});
    let manager = "typedConfig: {'@type': type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager, \
        streamIdleTimeout: 7s}";
    let plan = plan(json!([
        {"cluster": {"match": {"name": NAME}, "operation": "Patch", "value": "connect_timeout: 3s"}},
        {"cluster": {"match": {"origin": "outbound"}, "operation": "Remove"}},
        {"cluster": {"operation": "Add", "value": "name: mine"}},
        {"httpFilter": {"match": router, "operation": "AddBefore", "value": lua}},
        {"httpFilter": {"match": {"name": "none"}, "operation": "AddAfter", "value": lua}},
        {"networkFilter": {"match": {"name": "envoy.filters.network.http_connection_manager"}, "operation": "Patch", "value": manager}},
        {"virtualHost": {"match": {"origin": "inbound"}, "operation": "Patch", "jsonPatches": [{"op": "add", "path": "/domains/-", "value": "x"}]}}
    ]));
    let (resources, _, problems) = apply_to(&plan);
    assert_eq!(problems, Vec::<String>::new());
    assert_eq!(json_of(XdsType::Cluster, envoy::CLUSTER, &resources)["connectTimeout"], "3s");
    assert!(resources[&XdsType::Cluster].contains_key("mine"));
    let filters = http_filters(&resources);
    assert_eq!(filters.iter().filter(|name| *name == "a").count(), 1);
    assert_eq!(filters.iter().rev().nth(1).unwrap(), "a", "before the last: {filters:?}");
    assert!(
        json_of(XdsType::Listener, envoy::LISTENER, &resources)
            .to_string()
            .contains(r#""streamIdleTimeout":"7s""#)
    );
    assert_eq!(
        json_of(XdsType::Route, envoy::ROUTES, &resources)["virtualHosts"][0]["domains"],
        json!(["*", "x"])
    );
    assert_eq!(versions(&apply_to(&plan).0), versions(&resources), "the same again");
}

#[test]
fn inapplicable_modification_is_reported_and_changes_nothing() {
    let filter = "typedConfig: {'@type': type.googleapis.com/envoy.extensions.filters.http.buffer.v3.Buffer}";
    let router = json!({"name": "envoy.filters.http.router"});
    let plan = plan(json!([
        {"httpFilter": {"match": router, "operation": "Patch", "value": filter}},
        {"cluster": {"operation": "Patch", "jsonPatches": [{"op": "replace", "path": "/none", "value": 1}]}},
        {"cluster": {"operation": "Patch", "value": "connectTimeout: soon"}},
        {"listener": {"operation": "Add", "value": "{}"}}
    ]));
    let (resources, fallbacks, problems) = apply_to(&plan);
    assert_eq!(versions(&resources), versions(&EncodingCache::default().resources(&plan)));
    assert!(fallbacks.is_empty());
    assert_eq!(problems.len(), 4, "{problems:?}");
}

#[test]
fn fallbacks_drop_one_modification_each_and_end_unpatched() {
    let patch = |value: &str| json!({"cluster": {"operation": "Patch", "value": value}});
    let plan = plan(json!([patch("connectTimeout: 3s"), patch("altStatName: b")]));
    let (_, fallbacks, _) = apply_to(&plan);
    let others = &fallbacks[&(XdsType::Cluster, NAME.to_owned())];
    let shown = others.iter().map(|other| {
        let cluster = envoy::to_json(&envoy::decode(envoy::CLUSTER, &other.bytes).unwrap()).unwrap();
        (cluster["connectTimeout"] == "3s", cluster["altStatName"] == "b")
    });
    assert_eq!(shown.collect::<Vec<_>>(), [(false, true), (true, false), (false, false)]);
    assert_eq!(
        others[2].version,
        EncodingCache::default().resources(&plan)[&XdsType::Cluster][NAME].version
    );
}

#[test]
fn remove_operation_deletes_the_resource() {
    let plan = plan(json!([{"listener": {"match": {"tags": {"a": "b"}}, "operation": "Remove"}}, {"httpFilter": {"operation": "Remove"}}]));
    let (resources, ..) = apply_to(&plan);
    assert!(resources[&XdsType::Listener].is_empty());
}

#[test]
fn cluster_patched_away_from_eds_gets_a_fallback() {
    let replace = json!({"operation": "Add", "value": format!("{{name: {NAME}, type: STRICT_DNS}}")});
    for change in [
        replace,
        json!({"operation": "Remove"}),
        json!({"operation": "Patch", "value": "type: STRICT_DNS"}),
    ] {
        let (_, fallbacks, _) = apply_to(&plan(json!([{"cluster": change}])));
        assert!(fallbacks.contains_key(&(XdsType::Cluster, NAME.to_owned())), "{change}");
    }
}
