//! Tests that proxy configurations can be built from any `ZoneSnapshot`: nothing panics, every plan is complete and can be encoded, and
//! the result depends only on the snapshot.

#![allow(clippy::unwrap_used)]

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use crate::{
    arb::{PROXIES, arb_zone},
    support::{MESH, ZoneFixture, labels as label_map},
};
use envoy_types::pb::envoy::{
    config::{
        cluster::v3::Cluster,
        core::v3::TypedExtensionConfig,
        endpoint::v3::ClusterLoadAssignment,
        listener::v3::{FilterChain, Listener, filter::ConfigType},
        route::v3::RouteConfiguration,
    },
    extensions::transport_sockets::tls::v3::Secret,
};
use proptest::prelude::*;
use prost::Message;
use serde_json::{Value, json};
use ursa_model::{Kind, Labels, labels};
use ursa_zone_envoy::{
    ProxyConfigEncoder, build, build_tracked, plan,
    plan::check::check,
    plan_tracked,
    snapshot::{ProxySnapshot, XdsType},
};
use ursa_zone_world::{
    addresses::IpAndPort,
    changes::ConfigDependencyKey,
    proxy::ProxyId,
    services::{is_local, selects},
    world::ZoneSnapshot,
};
use ursa_zone_xds::{ProxyConfigGenerator, names};

fn any_zone() -> impl Strategy<Value = ZoneFixture> {
    static ADDRESSES: OnceLock<Vec<String>> = OnceLock::new();
    let addresses = ADDRESSES.get_or_init(|| {
        ["10.0.0.1", "10.0.0.2", "127.0.0.1", "::1", "host.test", "0.0.0.0", ""]
            .map(str::to_owned)
            .to_vec()
    });
    arb_zone(addresses, &[0, 80, 81, 8080, 49151, 70_000])
}

fn socket(ip: &str, port: u16) -> IpAndPort {
    IpAndPort {
        ip: ip.parse().unwrap(),
        port,
    }
}

fn all_snapshots(world: &ZoneSnapshot, encoder: &ProxyConfigEncoder) -> BTreeMap<&'static str, ProxySnapshot> {
    PROXIES
        .into_iter()
        .filter_map(|p| Some((p, build(world, &ProxyId::new(MESH, p), encoder)?)))
        .collect()
}

/// Returns the content of each proxy's snapshot in a comparable form, without encoded bytes and revision. The result also covers the DNS
/// names that the proxy's application may call.
fn content(all: &BTreeMap<&'static str, ProxySnapshot>) -> BTreeMap<(&'static str, XdsType, String), String> {
    let mut out = BTreeMap::new();
    for (proxy, snapshot) in all {
        out.extend(
            snapshot
                .names
                .iter()
                .map(|names| ((*proxy, XdsType::Route, "hostnames".to_owned()), names.version.to_string())),
        );
        for (kind, resources) in &snapshot.resources {
            out.extend(
                resources
                    .iter()
                    .map(|(name, r)| ((*proxy, *kind, name.to_string()), r.version.to_string())),
            );
        }
    }
    out
}

/// The name inside an encoded resource.
fn encoded_name(kind: XdsType, bytes: &[u8]) -> Result<String, prost::DecodeError> {
    Ok(match kind {
        XdsType::Secret => Secret::decode(bytes)?.name,
        XdsType::Cluster => Cluster::decode(bytes)?.name,
        XdsType::Endpoint => ClusterLoadAssignment::decode(bytes)?.cluster_name,
        XdsType::Listener => Listener::decode(bytes)?.name,
        XdsType::Filter => TypedExtensionConfig::decode(bytes)?.name,
        XdsType::Route => RouteConfiguration::decode(bytes)?.name,
    })
}

/// Asserts that the listeners refer to exactly the snapshot's filters, each once, and that Envoy replaces all chains of a listener
/// together if one of them discovers its HTTP connection manager. Otherwise Envoy may crash.
fn assert_filters_fit_their_listeners(snapshot: &ProxySnapshot) {
    let mut all = Vec::new();
    for resource in snapshot.of(XdsType::Listener).values() {
        let chains = Listener::decode(resource.bytes.clone()).unwrap().filter_chains;
        let discovered = |chain: &FilterChain| -> Vec<String> {
            let filters = chain.filters.iter();
            let filters = filters.filter(|filter| matches!(filter.config_type, Some(ConfigType::ConfigDiscovery(_))));
            filters.map(|filter| filter.name.clone()).collect()
        };
        let own: Vec<String> = chains.iter().flat_map(discovered).collect();
        assert!(own.iter().all(|name| names::listener_of(name) == &*resource.name), "{own:?}");
        if let Some(manager) = own.iter().find(|name| name.ends_with("/http")) {
            let belongs = |chain| {
                discovered(chain)
                    .iter()
                    .any(|name| names::chain_of(name) == names::chain_of(manager))
            };
            assert!(chains.iter().all(belongs), "{own:?}");
        }
        all.extend(own);
    }
    all.sort();
    let served: BTreeSet<&str> = snapshot.of(XdsType::Filter).keys().map(|name| &**name).collect();
    assert_eq!(all, Vec::from_iter(served));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn every_plan_is_consistent_and_encodes(zone in any_zone()) {
        let mut zone = zone;
        let world = zone.world();
        for proxy in PROXIES {
            let id = ProxyId::new(MESH, proxy);
            let Some(plan) = plan(&world, &id) else { continue };
            prop_assert_eq!(check(&plan), Vec::<String>::new());
            let snapshot = build(&world, &id, &ProxyConfigEncoder::default()).unwrap();
            prop_assert_eq!(snapshot.of(XdsType::Listener).len(), plan.listeners.len());
            for (kind, resources) in &snapshot.resources {
                for (name, resource) in resources.iter() {
                    prop_assert_eq!(encoded_name(*kind, &resource.bytes).unwrap(), &**name);
                }
            }
            assert_filters_fit_their_listeners(&snapshot);
        }
    }

    #[test]
    fn shared_encoder_output_equals_a_fresh_encoders(zone in any_zone(), order in Just(PROXIES).prop_shuffle()) {
        let mut zone = zone;
        let (world, encoder) = (zone.world(), ProxyConfigEncoder::default());
        for proxy in order {
            let built = |encoder| Some(content(&[(proxy, build(&world, &ProxyId::new(MESH, proxy), encoder)?)].into()));
            let fresh = ProxyConfigEncoder::default();
            prop_assert_eq!(built(&encoder), built(&fresh));
        }
    }

    /// No configuration depends on a service's `state`, so a change of that field needs no rebuild. Services that scale from zero are the
    /// exception, and the generated zones have none.
    #[test]
    fn no_configuration_depends_on_the_state_of_a_service(zone in any_zone()) {
        let mut zone = zone;
        let available = zone.world();
        for service in available.mesh(MESH).into_iter().flat_map(|mesh| mesh.services.values()).map(|service| &service.resource) {
            let mut spec = service.spec.to_value();
            spec["state"] = "Unavailable".into();
            zone.put_raw(Kind::MeshService, MESH, service.name(), service.labels.clone(), spec, service.status_value());
        }
        let built = |world: &ZoneSnapshot| content(&all_snapshots(world, &ProxyConfigEncoder::default()));
        prop_assert_eq!(built(&available), built(&zone.world()));
    }

    #[test]
    fn versions_depend_on_the_content_alone(zone in any_zone(), other in any_zone()) {
        let (mut zone, mut other) = (zone, other);
        let encoder = ProxyConfigEncoder::default();
        let first = content(&all_snapshots(&zone.world(), &encoder));
        // Between the two compared builds, build the configurations of a different `ZoneSnapshot` with the same cache.
        all_snapshots(&other.world(), &encoder);
        prop_assert_eq!(&first, &content(&all_snapshots(&zone.world(), &encoder)));
        prop_assert_eq!(&first, &content(&all_snapshots(&zone.world(), &ProxyConfigEncoder::default())));

        // Add resources that no proxy here depends on: an unused remote service, a policy for other proxies, and a second mesh. Only a proxy that
        // calls all services by name depends on every service.
        let named = |zone: &mut ZoneFixture, encoder: &ProxyConfigEncoder| {
            let mut all = all_snapshots(&zone.world(), encoder);
            all.retain(|_, snapshot| snapshot.names.is_none());
            content(&all)
        };
        let first = named(&mut zone, &encoder);
        let stranger = json!({"ports": [{"port": 80, "appProtocol": "http"}], "selector": {}});
        let labels = label_map([(labels::DISPLAY_NAME, "stranger"), (labels::ORIGIN, "global"), (labels::ZONE, "west")]);
        zone.put_raw(Kind::MeshService, MESH, "stranger", labels, stranger, None);
        zone.put_policy(Kind::MeshTrafficPermission, "for-others", json!({
            "targetRef": {"kind": "Dataplane", "labels": {labels::WORKLOAD: "nobody"}},
            "rules": [{"default": {"allow": [{"spiffeID": {"type": "Exact", "value": "spiffe://a/b"}}]}}]}));
        zone.put_raw(Kind::Mesh, "", "second", Labels::new(), json!({}), None);
        zone.put_raw(Kind::Dataplane, "second", "p0", Labels::new(), json!({"networking": {"address": "10.0.0.9"}}), None);
        prop_assert_eq!(&first, &named(&mut zone, &encoder));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    /// Checks with a full build that every skipped rebuild would have given the same configuration.
    #[test]
    fn skipped_rebuild_would_have_given_the_same_config(
        zone in any_zone(),
        other in any_zone(),
        changes in prop::collection::vec((prop::bool::weighted(0.8), any::<usize>()), 1..3),
        silent in prop::sample::subsequence(vec![("10.0.0.1", 80), ("10.0.0.2", 81), ("127.0.0.1", 8080), ("::1", 80), ("::1", 8080)], 0..=5),
    ) {
        let mut zone = zone;
        let first = zone.world();
        for (put, nth) in changes {
            if put {
                zone.take_from(&other, nth);
            } else {
                zone.lose(nth);
            }
        }
        zone.silent = silent.into_iter().map(|(ip, port)| socket(ip, port).into()).collect();
        let second = zone.next_world(&first);
        // Use one encoder for both snapshots, as the server does. Its cache then holds the shared parts of the first snapshot's
        // configurations.
        let encoder = ProxyConfigEncoder::default();
        for name in PROXIES {
            let proxy = ProxyId::new(MESH, name);
            let Some((before, reads)) = plan_tracked(&first, &proxy, &encoder) else { continue };
            if !second.changes.get(MESH).is_some_and(|changes| reads.is_affected_by(changes)) {
                prop_assert_eq!(Some(before.whole()), plan(&second, &proxy), "{} would be different", name);
            }
        }
        for mesh in second.meshes.values() {
            for (name, service) in mesh.services.iter().filter(|(_, service)| is_local(&service.resource)) {
                let selected = mesh.dataplanes.values().filter(|proxy| selects(&service.spec, proxy));
                let behind = mesh.selection.behind(name).unwrap().iter();
                prop_assert!(behind.map(Arc::as_ptr).eq(selected.map(Arc::as_ptr)), "the proxies of {}", name);
            }
        }
        // A plan that reuses cached parts must equal a plan that is built from scratch.
        let anew = zone.world();
        for name in PROXIES {
            let proxy = ProxyId::new(MESH, name);
            let followed = plan_tracked(&second, &proxy, &encoder).map(|(plan, _)| plan.whole());
            prop_assert_eq!(followed, plan(&anew, &proxy), "{} was followed wrongly", name);
        }
        // A proxy snapshot that reuses parts of the previous one must also equal one that is built from scratch.
        let before = all_snapshots(&first, &encoder);
        let after = |name| Some((name, encoder.generate(&second, &ProxyId::new(MESH, name), None, before.get(name))?.0));
        let followed = PROXIES.into_iter().filter_map(after).collect();
        prop_assert_eq!(content(&followed), content(&all_snapshots(&anew, &ProxyConfigEncoder::default())));
    }

    #[test]
    fn endpoint_only_build_equals_a_full_build(zone in any_zone(), other in any_zone(), from in any::<usize>(), to in 0..PROXIES.len()) {
        let (mut zone, mut other) = (zone, other);
        let (first, encoder) = (zone.world(), ProxyConfigEncoder::default());
        let before = PROXIES.map(|name| build_tracked(&first, &ProxyId::new(MESH, name), &encoder));
        // Replace one proxy with a copy of any Dataplane from either zone.
        let worlds = [&first, &other.world()];
        let all: Vec<_> = worlds.iter().filter_map(|world| world.mesh(MESH)).flat_map(|mesh| mesh.dataplanes.values()).collect();
        let Some(like) = all.get(from % all.len().max(1)).map(|proxy| &proxy.resource) else { return Ok(()) };
        zone.put_raw(Kind::Dataplane, MESH, PROXIES[to], like.labels.clone(), like.spec.to_value(), None);
        let second = zone.next_world(&first);
        let (Some(mesh), Some(changes)) = (second.mesh(MESH), second.changes.get(MESH)) else { return Ok(()) };
        for (name, (snapshot, reads)) in PROXIES.into_iter().zip(before).filter_map(|(name, built)| Some((name, built?))) {
            if !reads.clone().into_topics().intersection(&changes.topics).all(ConfigDependencyKey::is_of_endpoints) {
                continue;
            }
            let Some(alone) = snapshot.with_endpoints_of(&second, mesh) else { continue };
            let (whole, whole_reads) = build_tracked(&second, &ProxyId::new(MESH, name), &ProxyConfigEncoder::default()).unwrap();
            prop_assert_eq!((&alone.warnings, alone.zone_revision, reads), (&whole.warnings, whole.zone_revision, whole_reads));
            prop_assert_eq!(content(&[(name, alone)].into()), content(&[(name, whole)].into()));
        }
    }
}

#[test]
fn endpoint_only_build_is_used_unless_warnings_change() {
    let outbound = json!([{"port": 20001, "backendRef": {"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend", labels::ZONE: "east"}, "port": 8080}}]);
    let named = json!({"address": "10.0.0.2", "outbound": outbound});
    let by_name = json!({"address": "10.0.0.2", "transparentProxying": {"redirectPortOutbound": 15001, "ipFamilyMode": "IPv4"}});
    for networking in [named, by_name] {
        let mut zone = crate::support::east(&crate::support::DemoAddresses::default());
        zone.put_dataplane("caller-1", "caller", networking);
        zone.issue("caller-1", "caller");
        let (first, caller) = (zone.world(), ProxyId::new(MESH, "caller-1"));
        let before = build(&first, &caller, &ProxyConfigEncoder::default()).unwrap();
        let mut moved_to = |address: &str| {
            let inbound = json!([{"port": 8080, "servicePort": 18080, "name": "http", "protocol": "http"}]);
            zone.put_dataplane("backend-1", "backend", json!({"address": address, "inbound": inbound}));
            let world = zone.next_world(&first);
            let alone = before.with_endpoints_of(&world, world.mesh(MESH).unwrap());
            (alone, build(&world, &caller, &ProxyConfigEncoder::default()).unwrap())
        };
        let versions = |snapshot: ProxySnapshot| content(&[("caller-1", snapshot)].into());
        let (alone, whole) = moved_to("10.0.0.9");
        assert_ne!(versions(whole.clone()), versions(before.clone()));
        assert_eq!(alone.map(versions), Some(versions(whole)));
        let (alone, whole) = moved_to("unresolved.test");
        assert!(alone.is_none() && whole.warnings != before.warnings, "{:?}", whole.warnings);
    }
}

#[test]
fn change_rebuilds_only_the_proxies_that_read_it() {
    let mut zone = crate::support::east(&crate::support::DemoAddresses::default());
    let inbound = json!([{"port": 8080, "servicePort": 18080, "name": "http", "protocol": "http"}]);
    let ports = json!([{"name": "http", "port": 8080, "targetPort": 8080, "appProtocol": "http"}]);
    zone.put_service("other", "east", ports, &[crate::support::spiffe_id("east", "other")], true);
    zone.put_dataplane("other-1", "other", json!({"address": "10.0.0.1", "inbound": inbound}));
    // This proxy calls the backend of its own zone.
    let outbound = json!([{"port": 20001, "backendRef": {"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend", labels::ZONE: "east"}, "port": 8080}}]);
    zone.put_dataplane("caller-1", "caller", json!({"address": "10.0.0.2", "outbound": outbound}));
    zone.issue("caller-1", "caller");
    let first = zone.world();
    let reads: BTreeMap<&str, _> = ["frontend-1", "caller-1", "backend-1", "other-1"]
        .into_iter()
        .map(|name| {
            (
                name,
                plan_tracked(&first, &ProxyId::new(MESH, name), &ProxyConfigEncoder::default())
                    .unwrap()
                    .1,
            )
        })
        .collect();
    let concerned = |second: &ZoneSnapshot| -> Vec<&str> {
        reads
            .iter()
            .filter(|(_, r)| second.changes.get(MESH).is_some_and(|changes| r.is_affected_by(changes)))
            .map(|(name, _)| *name)
            .collect()
    };
    assert_eq!(concerned(&zone.next_world(&first)), Vec::<&str>::new());
    let mut one = zone.clone();
    one.put_dataplane("other-1", "other", json!({"address": "10.0.0.9", "inbound": inbound}));
    assert_eq!(concerned(&one.next_world(&first)), ["other-1"]);
    let mut two = zone.clone();
    two.put_dataplane("backend-1", "backend", json!({"address": "10.0.0.9", "inbound": inbound}));
    assert_eq!(concerned(&two.next_world(&first)), ["backend-1", "caller-1"]);
    let mut three = zone.clone();
    three.allow_frontend();
    assert_eq!(concerned(&three.next_world(&first)), ["backend-1"], "a policy for the backend");
    three.put_policy(
        Kind::MeshTrafficPermission,
        "all",
        json!({"rules": [{"default": {"allow": [{"spiffeID": {"type": "Exact", "value": "spiffe://a/b"}}]}}]}),
    );
    assert_eq!(concerned(&three.next_world(&first)).len(), 4, "a policy for everybody");
    // A change of the proxy count in a service's status affects no proxy. A change of the service's identities affects the service's
    // callers.
    let mut four = zone.clone();
    let ports = json!([{"name": "http", "port": 8080, "targetPort": 8080, "appProtocol": "http"}]);
    let backend = crate::support::spiffe_id("east", "backend");
    four.put_service("backend", "east", ports.clone(), std::slice::from_ref(&backend), true);
    assert_eq!(concerned(&four.next_world(&first)), Vec::<&str>::new());
    four.put_service("backend", "east", ports, &[backend, crate::support::spiffe_id("east", "x")], true);
    assert_eq!(concerned(&four.next_world(&first)), ["caller-1", "frontend-1"]);
    // In Kubernetes, a service selects its proxies by labels other than the workload label.
    let mut pods = zone.clone();
    let stored = first.mesh(MESH).unwrap().services.values();
    for service in stored
        .filter(|service| is_local(&service.resource))
        .map(|service| &service.resource)
    {
        let mut spec = service.spec.to_value();
        spec["selector"] = json!({"dataplaneLabels": {"matchLabels": {labels::DISPLAY_NAME: format!("{}-1", service.display_name())}}});
        pods.put_raw(
            Kind::MeshService,
            MESH,
            service.name(),
            service.labels.clone(),
            spec,
            service.status_value(),
        );
    }
    let before = pods.world();
    let (_, of_caller) = plan_tracked(&before, &ProxyId::new(MESH, "caller-1"), &ProxyConfigEncoder::default()).unwrap();
    for (workload, is_called) in [("other", false), ("backend", true)] {
        let mut moved = pods.clone();
        moved.put_dataplane(
            &format!("{workload}-1"),
            workload,
            json!({"address": "10.0.0.9", "inbound": inbound}),
        );
        assert_eq!(
            of_caller.is_affected_by(&moved.next_world(&before).changes[MESH]),
            is_called,
            "{workload}"
        );
    }
    let mut five = zone.clone();
    five.delete_mesh();
    assert_eq!(concerned(&five.next_world(&first)).len(), 4, "the mesh is gone");
}

/// The frontend of east calls the backends of west and north, each behind an ingress. East has a backend too.
#[test]
fn unresponsive_ingresses_get_the_lowest_priority() {
    let mut zone = crate::support::east(&crate::support::DemoAddresses::default());
    let ports = json!([{"name": "http", "port": 8080, "targetPort": 8080, "appProtocol": "http"}]);
    zone.put_service("backend", "north", ports, &[crate::support::spiffe_id("north", "backend")], true);
    zone.put_zone_address("north", "127.0.3.2", 10001);
    let everywhere = json!({"selector": {"meshService": {"matchLabels": {labels::DISPLAY_NAME: "backend"}}}, "ports": [{"port": 8080, "appProtocol": "http"}]});
    zone.put_raw(
        Kind::MeshMultiZoneService,
        MESH,
        "backend",
        label_map([(labels::DISPLAY_NAME, "backend")]),
        everywhere,
        None,
    );
    let outbound = |kind: &str, port: u16, name: &str, zone: &str| {
        let labels = match zone {
            "" => json!({labels::DISPLAY_NAME: name}),
            zone => json!({labels::DISPLAY_NAME: name, labels::ZONE: zone}),
        };
        json!({"port": port, "backendRef": {"kind": kind, "labels": labels, "port": 8080}})
    };
    let caller = |outbound: Value| json!({"address": "10.0.0.2", "outbound": [outbound]});
    zone.put_dataplane("all-1", "all", caller(outbound("MeshMultiZoneService", 20001, "backend", "")));
    zone.put_dataplane("west-1", "west", caller(outbound("MeshService", 20001, "backend", "west")));
    zone.put_dataplane("own-1", "own", caller(outbound("MeshService", 20001, "backend", "east")));
    ["all", "west", "own"]
        .iter()
        .for_each(|name| zone.issue(&format!("{name}-1"), name));
    let first = zone.world();
    let has = |world: &ZoneSnapshot, proxy: &str| {
        let plan = plan(world, &ProxyId::new(MESH, proxy)).unwrap();
        let groups = plan.endpoints.values().flat_map(|endpoints| endpoints.groups.clone());
        groups.map(|group| (group.zone, group.priority)).collect::<Vec<_>>()
    };
    let is = |wanted: &[(&str, u32)]| {
        wanted
            .iter()
            .map(|(zone, priority)| ((*zone).to_owned(), *priority))
            .collect::<Vec<_>>()
    };
    let all_answer = is(&[("east", 0), ("north", 1), ("west", 1)]);
    assert_eq!(has(&first, "all-1"), all_answer);

    let (west, north) = (socket("127.0.2.2", 10001), socket("127.0.3.2", 10001));
    let mut one = zone.clone();
    one.silent = [west.clone().into()].into();
    let world = one.next_world(&first);
    assert_eq!(has(&world, "all-1"), is(&[("east", 0), ("north", 1), ("west", 2)]));
    assert_eq!(has(&world, "west-1"), is(&[("west", 1)]), "there is no other");
    let concerned = |proxy: &str| {
        let reads = plan_tracked(&first, &ProxyId::new(MESH, proxy), &ProxyConfigEncoder::default())
            .unwrap()
            .1;
        reads.is_affected_by(&world.changes[MESH])
    };
    assert_eq!([concerned("all-1"), concerned("west-1"), concerned("own-1")], [true, true, false]);

    let label = |value: &str| label_map([("ursa.io/offline-zones", value)]);
    one.put_raw(Kind::Mesh, "", MESH, label("withdraw"), json!({}), None);
    let withdrawn = one.next_world(&world);
    assert_eq!(has(&withdrawn, "all-1"), is(&[("east", 0), ("north", 1)]));
    assert_eq!(has(&withdrawn, "west-1"), is(&[]), "it is asked for");
    let warnings = plan(&withdrawn, &ProxyId::new(MESH, "west-1")).unwrap().warnings;
    assert!(
        warnings.iter().any(|warning| warning.contains("no ingress of zone west answers")),
        "{warnings:?}"
    );
    one.put_raw(Kind::Mesh, "", MESH, label("keep"), json!({}), None);
    assert_eq!(has(&one.next_world(&withdrawn), "all-1"), all_answer);

    zone.silent = [west.into(), north.into()].into();
    assert_eq!(has(&zone.next_world(&world), "all-1"), all_answer, "none is better than the other");
}

#[test]
fn outbound_is_rebuilt_only_when_its_inputs_change() {
    let mut zone = crate::support::east(&crate::support::DemoAddresses::default());
    let outbound =
        json!([{"port": 20001, "backendRef": {"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend"}, "port": 8080}}]);
    zone.put_dataplane("caller-1", "caller", json!({"address": "10.0.0.2", "outbound": outbound}));
    let (encoder, caller) = (ProxyConfigEncoder::default(), ProxyId::new(MESH, "caller-1"));
    let port = |world: &ZoneSnapshot| plan_tracked(world, &caller, &encoder).unwrap().0.shared.ports[0].clone();
    let first = zone.world();
    let made = port(&first);

    let stranger = json!({"ports": [{"port": 80, "appProtocol": "http"}], "selector": {}});
    let labels = label_map([
        (labels::DISPLAY_NAME, "stranger"),
        (labels::ORIGIN, "global"),
        (labels::ZONE, "west"),
    ]);
    zone.put_raw(Kind::MeshService, MESH, "stranger", labels, stranger, None);
    let second = zone.next_world(&first);
    assert!(Arc::ptr_eq(&made, &port(&second)), "another service came");

    let timeout = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": "77s"}}]});
    zone.put_policy(Kind::MeshTimeout, "a-slower-one", timeout);
    assert!(made != port(&zone.next_world(&second)));
}
