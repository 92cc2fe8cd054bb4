//! Tests how references are resolved by labels, age, port and namespace.

use serde_json::{Value, json};

use ursa_model::kind::{dataplane::OutboundRef, mesh_http_route::BackendRef};

use super::*;
use crate::testing::{dataplane, destinations, kri, resource, service, service_with};

fn backend(v: Value) -> BackendRef {
    serde_json::from_value(v).unwrap()
}

fn resolved(v: Value) -> Option<String> {
    resolve_backend(&backend(v), "", &destinations()).map(|b| b.kri().to_string())
}

#[test]
fn label_selector_resolves_to_the_oldest_matching_service() {
    let west = Some("kri_msvc_default_west__backend_http".to_owned());
    let east = Some("kri_msvc_default_east__backend_http".to_owned());
    for (labels, want) in [
        (json!({"kuma.io/display-name": "backend"}), &west),
        (json!({"kuma.io/display-name": "backend", "kuma.io/zone": "east"}), &east),
        (json!({"kuma.io/zone": "east"}), &east),
        (json!({"kuma.io/zone": "west"}), &west),
        (json!({"kuma.io/display-name": "nobody"}), &None),
        (json!({"kuma.io/display-name": "backend", "other": "label"}), &None),
        (json!({}), &None),
    ] {
        assert_eq!(
            &resolved(json!({"kind": "MeshService", "labels": labels, "port": 8080})),
            want,
            "{labels}"
        );
    }
    assert_eq!(resolved(json!({"kind": "MeshService"})), None);
    assert_eq!(
        resolved(json!({"kind": "MeshExternalService", "labels": {"kuma.io/display-name": "backend"}, "port": 8080})),
        None
    );
}

#[test]
fn services_of_equal_age_are_ordered_by_name() {
    let ports = json!([{"port": 80}]);
    let twins = DestinationIndex::new([service("b", "z", 5, ports.clone()), service("a", "z", 5, ports)], []);
    let found = resolve_backend(
        &backend(json!({"kind": "MeshService", "labels": {"kuma.io/zone": "z"}})),
        "",
        &twins,
    )
    .unwrap();
    assert_eq!(found.destination.resource().display_name(), "a");
}

#[test]
fn port_resolves_by_name_by_number_or_as_the_only_one() {
    let of = |rest: Value| {
        let mut v = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend", "kuma.io/zone": "west"}});
        v.as_object_mut().unwrap().extend(rest.as_object().unwrap().clone());
        resolved(v).map(|kri| kri.rsplit('_').next().unwrap().to_owned())
    };
    assert_eq!(of(json!({"sectionName": "http"})).as_deref(), Some("http"));
    assert_eq!(of(json!({"port": 8080})).as_deref(), Some("http"));
    assert_eq!(of(json!({"sectionName": "8080"})).as_deref(), Some("http"));
    assert_eq!(of(json!({"port": 9000})).as_deref(), Some("9000"));
    assert_eq!(of(json!({"sectionName": "http", "port": 9000})).as_deref(), Some("http"));
    assert_eq!(of(json!({"port": 1})), None);
    assert_eq!(of(json!({})), None);
    let redis = resolved(json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "redis"}}));
    assert_eq!(redis.as_deref(), Some("kri_msvc_default_west__redis_tcp"));
}

#[test]
fn oldest_service_wins_even_if_it_lacks_the_port() {
    let services = DestinationIndex::new(
        [
            service("a", "old", 1, json!([{"port": 1}])),
            service("a", "new", 2, json!([{"port": 2}])),
        ],
        [],
    );
    let to = |port: u32| backend(json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "a"}, "port": port}));
    assert!(resolve_backend(&to(1), "", &services).is_some());
    assert!(resolve_backend(&to(2), "", &services).is_none());
}

#[test]
fn name_without_namespace_resolves_in_the_own_namespace() {
    let of = |ns: &'static str| [("kuma.io/display-name", "a"), ("k8s.kuma.io/namespace", ns)];
    let services = DestinationIndex::new(
        [
            service_with("a", &of("one"), "one", 1, json!([{"port": 1}])),
            service_with("a", &of("two"), "two", 2, json!([{"port": 1}])),
        ],
        [],
    );
    let namespace = |labels: Value, from: &str| {
        let found = resolve_backend(&backend(json!({"kind": "MeshService", "labels": labels})), from, &services);
        found.map(|b| b.kri().namespace)
    };
    assert_eq!(namespace(json!({"kuma.io/display-name": "a"}), "two").as_deref(), Some("two"));
    assert_eq!(namespace(json!({"kuma.io/display-name": "a"}), "").as_deref(), Some("one"));
    assert_eq!(namespace(json!({"kuma.io/display-name": "a"}), "three"), None);
    assert_eq!(
        namespace(json!({"kuma.io/display-name": "a", "k8s.kuma.io/namespace": "one"}), "two").as_deref(),
        Some("one")
    );
    // A namespace in the labels is not replaced.
    assert_eq!(namespace(json!({"k8s.kuma.io/namespace": "two"}), "one").as_deref(), Some("two"));
}

#[test]
fn dataplane_outbounds_resolve_to_service_ports() {
    let services = destinations();
    let of = |v: Value| {
        let outbound: OutboundRef = serde_json::from_value(v).unwrap();
        resolve_outbound(&outbound, "", &services).map(|b| b.kri().to_string())
    };
    let (west, east) = (
        Some("kri_msvc_default_west__backend_http"),
        Some("kri_msvc_default_east__backend_http"),
    );
    assert_eq!(of(json!({"kind": "MeshService", "name": "backend", "port": 8080})).as_deref(), west);
    assert_eq!(
        of(json!({"kind": "MeshService", "name": "redis", "labels": {"kuma.io/zone": "east"}, "port": 8080})).as_deref(),
        east
    );
    assert_eq!(of(json!({"kind": "MeshService", "name": "backend", "port": 1})), None);
    assert_eq!(of(json!({"kind": "MeshService", "port": 8080})), None);
    assert_eq!(of(json!({"kind": "MeshMultiZoneService", "name": "backend", "port": 8080})), None);

    let k8s = DestinationIndex::new(
        [service_with(
            "web",
            &[("kuma.io/display-name", "web"), ("k8s.kuma.io/namespace", "shop")],
            "x",
            1,
            json!([{"port": 80}]),
        )],
        [],
    );
    let tag = |name: &str, port: u32| {
        let outbound = OutboundRef {
            kind: "MeshService".into(),
            name: name.into(),
            port,
            ..OutboundRef::default()
        };
        resolve_outbound(&outbound, "other", &k8s).is_some()
    };
    assert!(tag("web_shop_svc_80", 0) && tag("web_shop_svc_81", 80));
    assert!(!tag("web_shop_svc_81", 0) && !tag("web", 80) && !tag("web_shop_svc_x", 80));
}

#[test]
fn reachable_services_follow_outbounds_and_reachable_backends() {
    let services = destinations();
    let of = |networking: Value| -> Vec<String> {
        let proxy = dataplane(&[], networking);
        reachable(&proxy, &services)
            .keys()
            .map(|kri| format!("{} {}", kri.zone, kri.section))
            .collect()
    };
    let every = ["east 9000", "east http", "west 9000", "west http", "west tcp"];
    assert_eq!(of(json!({})), every);
    let outbound = |name: &str| json!([{"port": 1, "backendRef": {"kind": "MeshService", "name": name, "port": 8080}}]);
    assert_eq!(of(json!({"outbound": outbound("backend")})), ["west http"]);
    assert_eq!(of(json!({"outbound": outbound("nobody")})), every);

    let listed = |refs: Value| json!({"transparentProxying": {"reachableBackends": {"refs": refs}}});
    assert!(of(listed(json!([]))).is_empty());
    assert_eq!(of(listed(json!([{"kind": "MeshService", "name": "redis"}]))), ["west tcp"]);
    assert_eq!(
        of(listed(json!([{"kind": "MeshService", "name": "backend", "port": 8080}]))),
        ["east http", "west http"]
    );
    assert_eq!(
        of(listed(
            json!([{"kind": "MeshService", "labels": {"kuma.io/zone": "east"}}, {"kind": "MeshExternalService", "name": "redis"}])
        )),
        ["east 9000", "east http"]
    );
    let chosen = json!({"outbound": outbound("backend"), "transparentProxying": {"reachableBackends": {}}});
    assert_eq!(of(chosen), ["west http"], "its outbounds go before the list");
}

#[test]
fn services_and_ports_are_found_by_kri() {
    let services = destinations();
    assert_eq!(
        services.get(&kri("kri_msvc_default_east__backend_http")).unwrap().resource().name(),
        "backend-east"
    );
    assert_eq!(
        services.port(&kri("kri_msvc_default_east__backend_8080")).unwrap().kri().section,
        "http"
    );
    assert!(services.port(&kri("kri_msvc_default_east__backend_")).is_none());
    assert_eq!(services.port(&kri("kri_msvc_default_west__redis_")).unwrap().port.port, 6379);
    assert!(services.get(&kri("kri_msvc_default_north__backend_")).is_none());
    assert_eq!(services.iter().map(|d| d.resource().created.0).collect::<Vec<_>>(), [10, 20, 30]);
}

#[test]
fn multi_zone_service_resolves_to_its_members() {
    let ports = json!([{"name": "web", "port": 8080, "appProtocol": "http"}]);
    let spec = json!({"selector": {"meshService": {"matchLabels": {"kuma.io/display-name": "backend"}}}, "ports": ports});
    let multi = ParsedResource::parse(Arc::new(resource(Kind::MeshMultiZoneService, "backend", &[], spec))).unwrap();
    let services = destinations()
        .iter()
        .flat_map(ServiceDestination::members)
        .cloned()
        .collect::<Vec<_>>();
    let all = DestinationIndex::new(services, [Arc::new(multi)]);
    let reference = json!({"kind": "MeshMultiZoneService", "labels": {"kuma.io/display-name": "backend"}, "port": 8080});
    let found = resolve_backend(&backend(reference), "", &all).unwrap();
    assert_eq!(found.kri().to_string(), "kri_mzsvc_default___backend_web");
    let members: Vec<&str> = found.destination.members().iter().map(|s| s.resource.name()).collect();
    assert_eq!(members, ["backend-west", "backend-east"]);
    // A MeshService of the same name is another destination.
    let reference = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "backend"}, "port": 8080});
    assert_eq!(
        resolve_backend(&backend(reference), "", &all).unwrap().destination.members().len(),
        1
    );
}

#[test]
fn external_service_is_called_at_its_one_port() {
    let spec = json!({"match": {"port": 443, "protocol": "http"}});
    let external = ParsedResource::parse(Arc::new(resource(Kind::MeshExternalService, "api", &[], spec))).unwrap();
    let all = destinations().with_external([Arc::new(external)]);
    let of = |v: Value| resolve_outbound(&serde_json::from_value(v).unwrap(), "", &all).map(|found| found.kri().to_string());
    let api = Some("kri_extsvc_default___api_443");
    assert_eq!(of(json!({"kind": "MeshExternalService", "name": "api"})).as_deref(), api);
    assert_eq!(
        of(json!({"kind": "MeshExternalService", "name": "api", "port": 80})).as_deref(),
        api
    );
    assert_eq!(of(json!({"kind": "MeshService", "name": "api", "port": 443})), None);
    let found = all.port(&kri("kri_extsvc_default___api_443")).unwrap();
    assert!(found.destination.outside().is_some() && found.destination.members().is_empty());
    assert!(found.port.is_http_like());
}

fn multi_zone(name: &str, labels: &[(&str, &str)], wanted: Labels) -> Arc<ParsedResource<MeshMultiZoneService>> {
    let spec = json!({"selector": {"meshService": {"matchLabels": wanted}}, "ports": [{"port": 80, "appProtocol": "http"}]});
    Arc::new(ParsedResource::parse(Arc::new(resource(Kind::MeshMultiZoneService, name, labels, spec))).unwrap())
}

#[test]
fn namespaced_reference_finds_a_mesh_wide_service() {
    let wanted = Labels::from([(labels::DISPLAY_NAME.into(), "web".into())]);
    let all = DestinationIndex::new(
        [service("web", "west", 1, json!([{"port": 80}]))],
        [multi_zone("web", &[], wanted.clone())],
    );
    for (kind, is_found) in [("MeshMultiZoneService", true), ("MeshService", false)] {
        let of_route = backend(json!({"kind": kind, "labels": wanted, "port": 80}));
        assert_eq!(resolve_backend(&of_route, "shop", &all).is_some(), is_found, "{kind}");
        let outbound = serde_json::from_value(json!({"kind": kind, "name": "web", "port": 80})).unwrap();
        assert_eq!(resolve_outbound(&outbound, "shop", &all).is_some(), is_found, "{kind}");
    }
}

#[test]
fn local_service_fails_over_to_its_multi_zone_members() {
    use ursa_model::service_labels::{MULTI_ZONE, MULTI_ZONE_GENERATOR, MULTI_ZONE_NAMESPACE, MULTI_ZONE_SERVICE};
    let web = |zone: &str, namespace: &str, protocol: &str| {
        let origin = if zone == "east" { "zone" } else { "global" };
        let own = [
            (labels::DISPLAY_NAME, "web"),
            (labels::ZONE, zone),
            (labels::ORIGIN, origin),
            (labels::K8S_NAMESPACE, namespace),
        ];
        let all = [&own[..], &[(MULTI_ZONE, "true"), (MULTI_ZONE_NAMESPACE, "shop")]].concat();
        service_with("web", &all, zone, 1, json!([{"name": "api", "port": 80, "appProtocol": protocol}]))
    };
    let own = [
        (labels::MANAGED_BY, MULTI_ZONE_GENERATOR),
        (MULTI_ZONE_SERVICE, "web"),
        (MULTI_ZONE_NAMESPACE, "shop"),
    ];
    let generated = [multi_zone(
        "web-shop",
        &own,
        MultiZoneServiceKey {
            name: "web",
            namespace: "shop",
        }
        .selector(),
    )];
    let port = |all: &DestinationIndex, zone: &str| {
        let port = all.port(&kri(&format!("kri_msvc_default_{zone}_shop_web_api"))).unwrap();
        let zones = port.destination.members().iter().filter_map(|member| member.resource.zone());
        format!("{} {}", Vec::from_iter(zones).join(","), port.sent_sni().unwrap())
    };
    let (west, alone) = (web("west", "shop", "http"), "east sni.msvc.default.east.shop.web.api");
    let services = [
        web("east", "shop", "http"),
        web("north", "other", "http"),
        web("south", "shop", "tcp"),
    ];
    let mut all = DestinationIndex::new(services, []);
    assert_eq!(port(&all, "east"), alone);
    assert!(all.change_multi_zone(&[], &generated).contains("web"));
    all.change(None, Some(&west));
    assert_eq!(port(&all, "east"), "east,west sni.mzsvc.default.web-shop.80");
    assert_eq!(port(&all, "west"), "west sni.msvc.default.west.shop.web.api");
    all.change(Some(&west), None);
    assert_eq!(port(&all, "east"), "east sni.mzsvc.default.web-shop.80");
    assert!(all.change_multi_zone(&generated, &[]).contains("web"));
    assert_eq!(port(&all, "east"), alone);
}
