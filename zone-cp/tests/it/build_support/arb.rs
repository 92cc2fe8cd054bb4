//! Generates random zones. Names come from small pools, so that resources refer to each other, and some values would fail validation.

#![allow(clippy::unwrap_used)]

use std::sync::{Arc, OnceLock};

use proptest::prelude::*;
use serde_json::{Value, json};
use ursa_model::{Kind, Labels, kind::hostname_generator, labels};
use ursa_zone_world::proxy::{IssuedSvid, ProxyId};

use crate::support::{MESH, ZoneFixture, labels as label_map, spiffe_id};

type Addresses = &'static [String];
type Ports = &'static [u32];

pub const PROXIES: [&str; 4] = ["p0", "p1", "p2", "p3"];
const NAMES: [&str; 4] = ["a", "b", "under_score", "c"];
const SECTIONS: [&str; 3] = ["", "http", "x"];
const PROTOCOLS: [&str; 5] = ["", "tcp", "http", "http2", "grpc"];

fn pick<T: Clone + std::fmt::Debug + 'static>(of: &'static [T]) -> impl Strategy<Value = T> {
    proptest::sample::select(of)
}

fn arb_reference(ports: Ports) -> impl Strategy<Value = Value> {
    (pick(&NAMES), prop::option::of(pick(&["east", "west"])), pick(ports), any::<bool>()).prop_map(|(name, zone, port, by_name)| {
        if by_name {
            let kind = match zone {
                Some("east") => "MeshService",
                Some(_) => "MeshExternalService",
                None => "MeshMultiZoneService",
            };
            return json!({"kind": kind, "name": name, "port": port});
        }
        let mut wanted = label_map([(labels::DISPLAY_NAME, name)]);
        if let Some(zone) = zone {
            wanted.insert(labels::ZONE.into(), zone.into());
        }
        json!({"kind": "MeshService", "labels": wanted, "port": port})
    })
}

fn arb_inbound(addresses: Addresses, ports: Ports) -> impl Strategy<Value = Value> {
    (pick(ports), pick(ports), pick(addresses), pick(&SECTIONS), pick(&PROTOCOLS), pick(&["Ready", "NotReady", "Ignored"])).prop_map(
        |(port, service_port, address, name, protocol, state)| {
            json!({"port": port, "servicePort": service_port, "serviceAddress": address, "name": name, "protocol": protocol, "state": state})
        },
    )
}

/// A Dataplane and whether it has a certificate.
fn arb_dataplane(addresses: Addresses, ports: Ports) -> impl Strategy<Value = (Value, &'static str, bool)> {
    let outbound = (pick(addresses), pick(ports), arb_reference(ports))
        .prop_map(|(address, port, backend)| json!({"address": address, "port": port, "backendRef": backend}));
    let listener = (pick(addresses), pick(ports), pick(&SECTIONS), pick(&["ZoneIngress", "ZoneEgress"]))
        .prop_map(|(address, port, name, kind)| json!({"type": kind, "address": address, "port": port, "name": name}));
    let lists = (
        prop::collection::vec(arb_inbound(addresses, ports), 0..4),
        prop::collection::vec(outbound, 0..8),
        prop::collection::vec(listener, 0..2),
    );
    let proxying = prop::option::of(arb_proxying(ports));
    (pick(addresses), lists, proxying, pick(&NAMES), any::<bool>()).prop_map(
        |(address, (inbound, outbound, listeners), proxying, workload, certified)| {
            let mut networking = json!({"address": address, "inbound": inbound, "outbound": outbound, "listeners": listeners});
            if let Some(proxying) = proxying {
                networking["transparentProxying"] = proxying;
            }
            (json!({"networking": networking}), workload, certified)
        },
    )
}

/// Generates the transparent proxy settings of a Dataplane.
fn arb_proxying(ports: Ports) -> impl Strategy<Value = Value> {
    let families = pick(&["", "IPv4", "DualStack"]);
    let reachable = prop::option::of(prop::collection::vec(arb_reference(ports), 0..3));
    (pick(&[0, 15006]), pick(&[0, 15001, 80]), families, reachable).prop_map(|(inbound, outbound, families, reachable)| {
        let mut out = json!({"redirectPortInbound": inbound, "redirectPortOutbound": outbound, "ipFamilyMode": families});
        if let Some(refs) = reachable {
            out["reachableBackends"] = json!({"refs": refs});
        }
        out
    })
}

/// Name, zone, spec and status of a MeshService.
fn arb_service(ports: Ports) -> impl Strategy<Value = (&'static str, &'static str, Value, bool)> {
    let target = prop_oneof![pick(ports).prop_map(|p| json!(p)), pick(&SECTIONS).prop_map(|s| json!(s))];
    let port = (pick(ports), prop::option::of(target), pick(&SECTIONS), pick(&PROTOCOLS)).prop_map(|(port, target, name, protocol)| {
        let mut out = json!({"port": port, "name": name, "appProtocol": protocol});
        if let Some(target) = target {
            out["targetPort"] = target;
        }
        out
    });
    (
        pick(&NAMES),
        pick(&["east", "west"]),
        prop::collection::vec(port, 0..5),
        0..3_usize,
        any::<bool>(),
        0..5_usize,
    )
        .prop_map(|(name, zone, ports, identities, ready, form)| {
            let identities: Vec<Value> = (0..identities)
                .map(|i| json!({"type": "SpiffeID", "value": spiffe_id(zone, &format!("{name}{i}"))}))
                .collect();
            let selector = match form {
                0 => json!({"dataplaneLabels": {"matchLabels": {labels::ZONE: "east"}}}),
                1 => json!({"dataplaneRef": {"name": PROXIES[identities.len()]}}),
                2 => json!({"dataplaneLabels": {"matchLabels": {labels::K8S_NAMESPACE: "shop", labels::ZONE: "east"}}}),
                _ => json!({"dataplaneLabels": {"matchLabels": {labels::WORKLOAD: name}}}),
            };
            (
                name,
                zone,
                json!({"state": "Available", "selector": selector, "ports": ports, "identities": identities}),
                ready,
            )
        })
}

/// Generates the name and spec of a MeshExternalService. If the spec names a CA, it is the Secret with the root CA of the mesh's
/// MeshIdentity.
fn arb_external(addresses: Addresses, ports: Ports) -> impl Strategy<Value = (&'static str, Value)> {
    let endpoint = (pick(addresses), pick(ports), pick(&[0, 1, 7])).prop_map(|(address, port, priority)| {
        // Envoy resolves host names through DNS. Use `localhost`, so that no query leaves this machine.
        let is_name = !address.is_empty() && address.parse::<std::net::IpAddr>().is_err();
        let address = if is_name { "localhost" } else { address.as_str() };
        json!({"address": address, "port": port, "priority": priority})
    });
    let ca = json!({"type": "Secret", "secretRef": {"kind": "Secret", "name": "identity-root-ca"}});
    let tls =
        (any::<bool>(), pick(&["Secured", "SkipSAN", "SkipCA", "SkipAll"]), any::<bool>()).prop_map(move |(enabled, mode, has_ca)| {
            let mut verification =
                json!({"mode": mode, "subjectAltNames": [{"type": "Prefix", "value": ""}, {"type": "Exact", "value": "a.test"}]});
            if has_ca {
                verification["caCert"] = ca.clone();
            }
            json!({"enabled": enabled, "allowRenegotiation": false, "verification": verification})
        });
    let endpoints = prop::collection::vec(endpoint, 0..4);
    (pick(&NAMES), pick(ports), pick(&PROTOCOLS), endpoints, prop::option::of(tls)).prop_map(|(name, port, protocol, endpoints, tls)| {
        let mut spec = json!({"match": {"type": "HostnameGenerator", "port": port, "protocol": protocol}, "endpoints": endpoints});
        if let Some(tls) = tls {
            spec["tls"] = tls;
        }
        (name, spec)
    })
}

fn arb_route(ports: Ports) -> impl Strategy<Value = Value> {
    let path =
        (pick(&["Exact", "PathPrefix", "RegularExpression"]), pick(&["/", "/a", "/a/b"])).prop_map(|(t, v)| json!({"type": t, "value": v}));
    let backend = (arb_reference(ports), 0..4_u32)
        .prop_map(|(mut backend, weight)| {
            if backend.get("labels").is_none() {
                backend["labels"] = json!({labels::DISPLAY_NAME: backend["name"]});
            }
            backend["weight"] = weight.into();
            backend
        })
        .boxed();
    let filter = prop_oneof![
        Just(
            json!({"type": "RequestRedirect", "requestRedirect": {"statusCode": 301, "path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/z"}}})
        ),
        Just(json!({"type": "URLRewrite", "urlRewrite": {"path": {"type": "ReplaceFullPath", "replaceFullPath": "no-slash"}}})),
        Just(json!({"type": "ResponseHeaderModifier", "responseHeaderModifier": {"add": [{"name": "x", "value": "1%"}]}})),
        backend
            .clone()
            .prop_map(|b| json!({"type": "RequestMirror", "requestMirror": {"percentage": 50, "backendRef": b}})),
    ];
    let rule = (
        prop::collection::vec(path, 1..3),
        prop::collection::vec(filter, 0..3),
        prop::collection::vec(backend, 0..4),
    )
        .prop_map(|(paths, filters, backends)| {
            let matches: Vec<Value> = paths.into_iter().map(|p| json!({"path": p})).collect();
            json!({"matches": matches, "default": {"filters": filters, "backendRefs": backends}})
        });
    (pick(&NAMES), prop::collection::vec(rule, 0..3)).prop_map(
        |(name, rules)| json!({"to": [{"targetRef": {"kind": "MeshService", "labels": {labels::DISPLAY_NAME: name}}, "rules": rules}]}),
    )
}

fn arb_permission(ports: Ports) -> impl Strategy<Value = Value> {
    let caller = prop_oneof![
        Just(json!({"spiffeID": {"type": "Prefix", "value": "spiffe://default.east.mesh.local"}})),
        Just(json!({"sni": {"type": "Exact", "value": "sni.a"}})),
        Just(json!({})),
    ];
    let list = || prop::collection::vec(caller.clone(), 0..3);
    let check = prop::option::weighted(0.3, (pick(&NAMES), pick(ports)));
    (list(), list(), list(), check).prop_map(|(deny, shadow, allow, check)| {
        let mut lists = json!({"deny": deny, "allowWithShadowDeny": shadow, "allow": allow});
        if let Some((name, port)) = check {
            let service = json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: name}, "port": port});
            lists["externalAuth"] = json!({"backendRef": service, "protocol": "GRPC"});
        }
        json!({"rules": [{"default": lists}]})
    })
}

/// Generates policies that give the proxies of one mesh different endpoints and TLS settings.
fn arb_preference() -> impl Strategy<Value = (Kind, Value)> {
    let locality = |conf: Value| {
        let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"localityAwareness": conf}}]);
        (Kind::MeshLoadBalancingStrategy, json!({"to": to}))
    };
    let near = json!({"affinityTags": [{"key": labels::WORKLOAD}]});
    let of_a = json!({"kind": "Dataplane", "labels": {labels::WORKLOAD: "a"}});
    proptest::sample::select(vec![
        locality(json!({"disabled": true})),
        locality(json!({"localZone": near})),
        locality(json!({"localZone": near, "crossZone": {"failover": [{"to": {"type": "Any"}}]}})),
        (Kind::MeshTLS, json!({"rules": [{"default": {"tlsVersion": {"min": "TLS12"}}}]})),
        (
            Kind::MeshTLS,
            json!({"targetRef": of_a, "rules": [{"default": {"mode": "Permissive"}}]}),
        ),
    ])
}

prop_compose! {
    pub fn arb_zone(addresses: Addresses, ports: Ports)(
        dataplanes in prop::collection::vec(arb_dataplane(addresses, ports), 1..=PROXIES.len()),
        services in prop::collection::vec(arb_service(ports), 0..8),
        multi_zone in prop::collection::vec((pick(&NAMES), pick(ports), pick(&PROTOCOLS)), 0..3),
        addresses in prop::collection::vec((pick(&["east", "west"]), pick(addresses), pick(ports)), 0..3),
        routes in prop::collection::vec(arb_route(ports), 0..3),
        permissions in prop::collection::vec(arb_permission(ports), 0..3),
        preferences in prop::collection::vec(arb_preference(), 0..3),
        trusts in prop::collection::vec(pick(&["east", "west"]), 0..3),
        external in prop::collection::vec((arb_external(addresses, ports), pick(&[None, None, Some("east"), Some("west")])), 0..3),
        identity in any::<bool>(),
        defaults in any::<bool>(),
    ) -> ZoneFixture {
        let mut zone = ZoneFixture::new("east");
        for (name, spec) in hostname_generator::defaults(true).into_iter().chain(hostname_generator::defaults(false)) {
            zone.put_at(Kind::HostnameGenerator, "", name, Labels::new(), spec, None);
        }
        for ((spec, workload, certified), name) in dataplanes.into_iter().zip(PROXIES) {
            let mut labels = label_map([(labels::DISPLAY_NAME, name), (labels::ORIGIN, "zone"), (labels::ZONE, "east"), (labels::WORKLOAD, workload),
                (labels::LISTENER_ZONE_EGRESS, "enabled")]);
            if workload == "c" {
                labels.insert(labels::K8S_NAMESPACE.into(), "shop".into());
            }
            zone.put_raw(Kind::Dataplane, MESH, name, labels, spec, None);
            if certified {
                zone.svids.insert_mut(ProxyId::new(MESH, name), svid());
            }
        }
        for (i, (name, of_zone, spec, ready)) in services.into_iter().enumerate() {
            let origin = if of_zone == "east" { "zone" } else { "global" };
            let labels = label_map([
                (labels::DISPLAY_NAME, name), (labels::ORIGIN, origin), (labels::ZONE, of_zone), (labels::ENV, labels::UNIVERSAL),
            ]);
            zone.put_raw(Kind::MeshService, MESH, &format!("s{i}"), labels, spec, ready.then(|| json!({"tls": {"status": "Ready"}})));
        }
        for (i, (name, port, protocol)) in multi_zone.into_iter().enumerate() {
            let spec = json!({"selector": {"meshService": {"matchLabels": {labels::DISPLAY_NAME: name}}}, "ports": [{"port": port, "appProtocol": protocol}]});
            zone.put_raw(Kind::MeshMultiZoneService, MESH, &format!("m{i}"), label_map([(labels::DISPLAY_NAME, name), (labels::ORIGIN, "global")]), spec, None);
        }
        for (i, ((name, spec), egress_zone)) in external.into_iter().enumerate() {
            let mut labels = label_map([(labels::DISPLAY_NAME, name), (labels::ORIGIN, "global")]);
            labels.extend(egress_zone.map(|zone| ("ursa.io/egress-zone".to_owned(), zone.to_owned())));
            zone.put_raw(Kind::MeshExternalService, MESH, &format!("e{i}"), labels, spec, None);
        }
        for (i, (of_zone, address, port)) in addresses.into_iter().enumerate() {
            let labels = label_map([(labels::ZONE, of_zone)]);
            zone.put_raw(Kind::MeshZoneAddress, MESH, &format!("z{i}"), labels, json!({"address": address, "port": port}), None);
        }
        for (i, spec) in routes.into_iter().enumerate() {
            zone.put_raw(Kind::MeshHTTPRoute, MESH, &format!("r{i}"), Labels::new(), spec, None);
        }
        for (i, spec) in permissions.into_iter().enumerate() {
            zone.put_raw(Kind::MeshTrafficPermission, MESH, &format!("p{i}"), Labels::new(), spec, None);
        }
        for (i, (kind, spec)) in preferences.into_iter().enumerate() {
            zone.put_raw(kind, MESH, &format!("q{i}"), Labels::new(), spec, None);
        }
        for of_zone in trusts {
            zone.put_trust(of_zone);
        }
        if identity {
            zone.put_identity();
        }
        if defaults {
            zone.put_default_policies();
        }
        zone
    }
}

/// Returns one certificate for all proxies, because generating keys is slow.
fn svid() -> Arc<IssuedSvid> {
    static SVID: OnceLock<Arc<IssuedSvid>> = OnceLock::new();
    SVID.get_or_init(|| {
        let mut zone = ZoneFixture::new("east");
        zone.issue("p", "a");
        zone.svids.values().next().unwrap().clone()
    })
    .clone()
}
