//! Tests the messages for invalid documents, and values that are accepted in several forms.

use serde_json::{Value, json};

use crate::{
    Kind, Labels,
    kind::{ALL, SpecEncoding},
    wire,
};

/// Returns the violations of a spec as users see them: each field with its reason.
fn told(kind: Kind, spec: Value) -> Vec<(String, String)> {
    let found = kind.written(&spec).expect_err("the document is refused");
    found.0.into_iter().map(|v| (v.field, v.reason)).collect()
}

fn fields(kind: Kind, spec: Value) -> Vec<String> {
    told(kind, spec).into_iter().map(|(field, _)| field).collect()
}

fn canonical(kind: Kind, spec: Value) -> Value {
    (kind.descriptor().canonical)(spec).expect("the document is valid")
}

#[test]
fn wrong_value_type_is_explained_in_plain_words() {
    let timeout = |conf: Value| json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]});
    let allow = |caller: Value| json!({"rules": [{"default": {"allow": caller}}]});
    let inbound = |inbound: Value| json!({"networking": {"address": "127.0.0.1", "inbound": [inbound]}});
    for (kind, spec, field, reason) in [
        (
            Kind::MeshTimeout,
            timeout(json!({"http": {"requestTimeout": 5}})),
            "to[0].default.http.requestTimeout",
            "a duration has a unit: 5s are seconds, 5ms are milliseconds",
        ),
        (
            Kind::MeshTimeout,
            timeout(json!({"idleTimeout": "soon"})),
            "to[0].default.idleTimeout",
            "invalid duration \"soon\", write it like 15s, 250ms or 1h30m",
        ),
        (
            Kind::MeshTimeout,
            json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "1s"}}, {"default": {"idleTimeout": "1s"}}]}),
            "to[1].targetRef",
            "is required",
        ),
        (
            Kind::MeshTimeout,
            json!({"to": {"targetRef": {"kind": "Mesh"}}}),
            "to",
            "must be a list, not an object",
        ),
        (
            Kind::MeshTrafficPermission,
            allow(json!([{"spiffeID": {"type": "Suffix", "value": "x"}}])),
            "rules[0].default.allow[0].spiffeID.type",
            "must be one of: Exact, Prefix",
        ),
        (
            Kind::MeshTrafficPermission,
            allow(json!(["spiffe://a/b"])),
            "rules[0].default.allow[0]",
            "must be an object, not a text",
        ),
        (
            Kind::MeshTrafficPermission,
            json!({"targetRef": {"kind": "Dataplane", "labels": {"version": 2}}, "rules": [{"default": {"deny": [{"sni": {"type": "Exact", "value": "a"}}]}}]}),
            "targetRef.labels[\"version\"]",
            "must be a text: put it in quotes",
        ),
        (Kind::MeshZoneAddress, json!({"address": "a"}), "port", "is required"),
        (
            Kind::MeshZoneAddress,
            json!({"address": "a", "port": "1"}),
            "port",
            "must be a whole number: leave out the quotes",
        ),
        (
            Kind::MeshZoneAddress,
            json!({"address": "a", "port": 1.5}),
            "port",
            "must be a whole number",
        ),
        (
            Kind::MeshService,
            json!({"ports": [{"port": 80, "targetPort": []}]}),
            "ports[0].targetPort",
            "must be a port's number or name",
        ),
        (
            Kind::Dataplane,
            inbound(json!({"port": "http"})),
            "networking.inbound[0].port",
            "must be a whole number, not a text",
        ),
        (
            Kind::Dataplane,
            inbound(json!({"port": -1})),
            "networking.inbound[0].port",
            "must be between 1 and 65535",
        ),
        (
            Kind::Zone,
            json!({"enabled": "true"}),
            "enabled",
            "must be true or false: leave out the quotes",
        ),
    ] {
        assert_eq!(told(kind, spec.clone()), [(field.to_owned(), reason.to_owned())], "{spec}");
        // Specs from peers and from the Raft log get the same violations.
        let found = (kind.descriptor().canonical)(spec).unwrap_err();
        assert_eq!((found.0.len(), found.0[0].field.as_str()), (1, field));
    }
}

#[test]
fn all_violations_are_reported_with_the_allowed_values() {
    let spec = json!({
        "targetRef": {"kind": "Shelf"},
        "to": [
            {"targetRef": {"kind": "Drawer"}, "default": {"connectionTimeout": "soon"}},
            {"targetRef": {"kind": "Dataplane"}, "default": {"idleTimeout": "1s", "http": {}}},
            {"targetRef": {}, "defaults": {}},
        ]
    });
    let destinations = "must be one of: Mesh, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute";
    let mut found = told(Kind::MeshTimeout, spec);
    found.sort();
    let want = [
        ("targetRef.kind", "must be one of: Mesh, Dataplane"),
        (
            "to[0].default.connectionTimeout",
            "invalid duration \"soon\", write it like 15s, 250ms or 1h30m",
        ),
        ("to[0].targetRef.kind", destinations),
        ("to[1].default.http", "at least one timeout in this section should be configured"),
        ("to[1].targetRef.kind", destinations),
        ("to[2].default", "at least one timeout should be configured"),
        ("to[2].defaults", "unknown field, did you mean \"default\"?"),
        ("to[2].targetRef.kind", destinations),
    ];
    assert_eq!(found, want.map(|(field, reason)| (field.to_owned(), reason.to_owned())));
}

#[test]
fn unknown_discriminator_alone_suppresses_sibling_errors() {
    let spec = json!({
        "match": {"type": "Other", "port": 0, "protocol": "kafka"},
        "endpoints": [{"address": "a.test", "port": "https"}],
        "tls": {"verification": {"mode": "None", "serverName": "a b", "caCert": {"type": "Vault"}}},
    });
    let mut found = told(Kind::MeshExternalService, spec);
    found.sort();
    let want = [
        "endpoints[0].port",
        "match.port",
        "match.protocol",
        "match.type",
        "tls.verification.caCert.type",
        "tls.verification.mode",
        "tls.verification.serverName",
    ];
    assert_eq!(found.iter().map(|(field, _)| field).collect::<Vec<_>>(), want);
    assert_eq!(found[3].1, "must be one of: HostnameGenerator");
}

/// A missing field must be reported even if its type, such as a duration, cannot be parsed from an empty string.
#[test]
fn missing_fields_are_reported_for_each_item() {
    let rate = json!({"default": {"local": {"http": {"requestRate": {}}}}});
    let fault = json!({"abort": {"httpStatus": 500}, "delay": {}});
    for (kind, spec, fields) in [
        (
            Kind::MeshRateLimit,
            json!({"targetRef": {"kind": "Dataplane"}, "rules": [rate, rate]}),
            &["num", "interval"].map(|field| format!("default.local.http.requestRate.{field}"))[..],
        ),
        (
            Kind::MeshFaultInjection,
            json!({"rules": [{"default": {"http": [fault]}}, {"default": {"http": [fault]}}]}),
            &["abort.percentage", "delay.value", "delay.percentage"].map(|field| format!("default.http[0].{field}")),
        ),
    ] {
        let mut found = told(kind, spec);
        found.sort();
        let mut want: Vec<_> = (0..2)
            .flat_map(|i| {
                fields
                    .iter()
                    .map(move |field| (format!("rules[{i}].{field}"), "is required".to_owned()))
            })
            .collect();
        want.sort();
        assert_eq!(found, want, "{kind}");
    }
    // If an item has no `type`, only that is reported. The fields that depend on the type are not checked.
    let log = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"backends": [{}, {"type": "File", "file": {}}]}}]});
    let backend = |field: &str| (format!("to[0].default.backends{field}"), "is required".to_owned());
    assert_eq!(told(Kind::MeshAccessLog, log), [backend("[0].type"), backend("[1].file.path")]);
}

#[test]
fn number_of_reported_violations_is_bounded() {
    let many = |item: Value| json!({"networking": {"address": "127.0.0.1", "inbound": vec![item; 1000]}});
    assert_eq!(told(Kind::Dataplane, many(json!({"port": "x"}))).len(), super::MAX_UNREAD);
    // A document that is not an object gets a single violation. It is not replaced by a default value and validated further.
    assert_eq!(
        told(Kind::Mesh, json!([])),
        [(String::new(), "must be an object, not a list".to_owned())]
    );
    let unknown: serde_json::Map<_, _> = (0..1000).map(|i| (format!("x{i}"), json!(1))).collect();
    assert_eq!(told(Kind::Mesh, Value::Object(unknown)).len(), super::MAX_UNKNOWN);
}

/// An unknown field must be rejected. Otherwise a typo could make a permission for one workload apply to all workloads.
#[test]
fn unknown_field_at_any_depth_is_rejected_in_user_writes() {
    let rules = json!([{"default": {"allow": [{"spiffeID": {"type": "Exact", "value": "spiffe://a/b"}}]}}]);
    let permission = |target: Value| json!({"targetRef": target, "rules": rules});
    let service = json!({"kind": "MeshService", "labels": {"a": "b"}});
    let timeout = json!({"idleTimeout": "1s"});
    for (kind, spec, field, near) in [
        (
            Kind::MeshTrafficPermission,
            permission(json!({"kind": "Dataplane", "label": {"kuma.io/workload": "a"}})),
            "targetRef.label",
            "labels",
        ),
        (
            Kind::MeshTrafficPermission,
            json!({"targetref": {"kind": "Dataplane"}, "rules": rules}),
            "targetref",
            "targetRef",
        ),
        (
            Kind::MeshTimeout,
            json!({"rules": [{"match": [{"sni": {"type": "Exact", "value": "a"}}], "default": timeout}]}),
            "rules[0].match",
            "matches",
        ),
        (
            Kind::MeshHTTPRoute,
            json!({"to": [{"targetRef": service, "rules": [{"matches": [{"header": []}], "default": {}}]}]}),
            "to[0].rules[0].matches[0].header",
            "headers",
        ),
        (
            Kind::Mesh,
            json!({"skipCreatingInitialPolicy": ["*"]}),
            "skipCreatingInitialPolicy",
            "skipCreatingInitialPolicies",
        ),
        (Kind::Zone, json!({"enable": false}), "enable", "enabled"),
        (Kind::Mesh, json!({"lable": {"team": "a"}}), "lable", "labels"),
        (
            Kind::Dataplane,
            json!({"networking": {"address": "127.0.0.1", "inbound": [{"port": 1, "servicePorts": 2}]}}),
            "networking.inbound[0].servicePorts",
            "servicePort",
        ),
        (
            Kind::MeshService,
            json!({"selector": {"dataplaneLabels": {"matchlabel": {"a": "b"}}}}),
            "selector.dataplaneLabels.matchlabel",
            "matchLabels",
        ),
    ] {
        let reason = format!("unknown field, did you mean {near:?}?");
        assert_eq!(told(kind, spec.clone()), [(field.to_owned(), reason)], "{spec}");
        // A spec that is stored or comes from a peer is still accepted.
        canonical(kind, spec);
    }
    let free = json!({"targetRef": {"kind": "Dataplane", "labels": {"label": "a", "any/thing": "b"}}, "rules": rules});
    assert_eq!(Kind::MeshTrafficPermission.written(&free).unwrap().spec, free);
}

#[test]
fn null_field_is_not_treated_as_absent() {
    let target = json!({"kind": "Dataplane", "labels": null});
    let spec = json!({"targetRef": target, "rules": [{"default": {"allow": [{"sni": {"type": "Exact", "value": "a"}}]}}]});
    assert_eq!(fields(Kind::MeshTrafficPermission, spec.clone()), ["targetRef.labels"]);
    canonical(Kind::MeshTrafficPermission, spec);
    assert_eq!(fields(Kind::MeshZoneAddress, json!({"address": "a", "port": null})), ["port"]);
}

#[test]
fn fields_of_kuma_2_are_ignored_with_a_warning_unless_they_narrow_something() {
    let two = json!([{"port": 1, "tags": {"kuma.io/service": "a"}}, {"port": 2, "tags": {"kuma.io/service": "b"}}]);
    let dataplane = json!({"networking": {"address": "127.0.0.1", "inbound": two}, "probes": {"port": 9000}});
    let read = Kind::Dataplane.written(&dataplane).unwrap();
    assert_eq!(
        read.warnings,
        [
            "networking.inbound[0].tags has no effect, only Kuma 2 has this field: labels of the Dataplane took their place",
            "probes has no effect, only Kuma 2 has this field: policies took its place",
        ]
        .map(|warning| format!("{warning}; {}", super::MIGRATE_HINT))
    );
    assert_eq!(
        read.spec,
        json!({"networking": {"address": "127.0.0.1", "inbound": [{"port": 1}, {"port": 2}]}})
    );
    let mesh = Kind::Mesh
        .written(&json!({"mtls": {"enabledBackend": "ca-1"}, "meshServices": {"mode": "Exclusive"}}))
        .unwrap();
    assert!(
        mesh.warnings.len() == 2 && mesh.warnings.iter().any(|w| w.contains("MeshIdentity")),
        "{mesh:?}"
    );
    let by_name = json!({"kind": "Dataplane", "name": "backend", "tags": {"a": "b"}});
    let spec = json!({"targetRef": by_name, "rules": [{"default": {"allow": [{"sni": {"type": "Exact", "value": "a"}}]}}]});
    assert_eq!(fields(Kind::MeshTrafficPermission, spec), ["targetRef.name", "targetRef.tags"]);
}

/// The test uses the compiled .proto files as the reference for how protobuf parses each JSON form.
#[test]
fn protobuf_json_forms_are_accepted() {
    for (kind, written) in [
        (
            Kind::Dataplane,
            json!({"networking": {"address": "127.0.0.1", "outbound": null, "inbound": [
                {"port": "8080", "servicePort": 18080.0, "health": null, "state": 1, "serviceProbe": {"interval": "60s", "timeout": "0.25s", "unhealthy_threshold": "5", "tcp": {}}}]}}),
        ),
        (
            Kind::Dataplane,
            json!({"networking": {"address": "127.0.0.1", "transparent_proxying": {"redirect_port_inbound": 15006, "redirectPortOutbound": "15001", "ip_family_mode": "IPv4"}}}),
        ),
        (Kind::Zone, json!({"enabled": null})),
        (Kind::Mesh, json!({"skipCreatingInitialPolicies": null})),
        (Kind::Secret, json!({"data": "AAEC_f7_"})),
    ] {
        let SpecEncoding::Proto(message) = kind.descriptor().encoding else {
            panic!("{kind} is no protobuf message")
        };
        let by_protobuf = wire::proto_to_json(message, &wire::json_to_proto(message, &written).unwrap()).unwrap();
        let read = kind.written(&written).unwrap().spec;
        assert_eq!(read, canonical(kind, by_protobuf), "{written}");
        assert_eq!(canonical(kind, read.clone()), read);
    }
    let read = Kind::Dataplane
        .written(&json!({"networking": {"address": "127.0.0.1", "inbound": [{"port": "8080"}]}}))
        .unwrap();
    assert_eq!(read.spec["networking"]["inbound"][0]["port"], 8080);
}

/// If a zone accepted a Dataplane that it cannot encode, the Dataplane would never reach the global control plane.
#[test]
fn accepted_dataplane_can_be_encoded_for_a_peer() {
    let spec = json!({"networking": {
        "address": "10.0.0.1", "admin": {"port": 9901},
        "inbound": [{"port": 80, "name": "http", "protocol": "http", "serviceProbe": {"interval": "1m30s", "timeout": "1.5s", "tcp": {}}}],
        "outbound": [{"port": 81, "backendRef": {"kind": "MeshService", "name": "b", "port": 80}}],
        "transparentProxying": {"ipFamilyMode": "DualStack", "reachableBackends": {"refs": [{"kind": "MeshService", "name": "b", "port": 80}]}}
    }});
    let read = Kind::Dataplane.written(&spec).unwrap().spec;
    let probe = &read["networking"]["inbound"][0]["serviceProbe"];
    assert_eq!((probe["interval"].as_str(), probe["timeout"].as_str()), (Some("90s"), Some("1.5s")));
    let bytes = wire::encode(Kind::Dataplane, "default", "d", &Labels::new(), &read, None).unwrap();
    assert_eq!(wire::decode(Kind::Dataplane, wire::RESOURCE_TYPE_URL, &bytes).unwrap().spec, read);
    let dual = json!({"networking": {"address": "10.0.0.1", "transparentProxying": {"ipFamilyMode": "Dual"}}});
    assert_eq!(fields(Kind::Dataplane, dual), ["networking.transparentProxying.ipFamilyMode"]);
}

#[test]
fn new_dataplane_passes_more_checks_than_a_stored_one() {
    let dataplane = |more: Value| {
        let mut networking = json!({"address": "192.0.2.10", "inbound": [{"port": 8080, "name": "web"}]});
        for (key, value) in more.as_object().into_iter().flatten() {
            networking[key] = value.clone();
        }
        json!({"networking": networking})
    };
    let refs = json!([{"kind": "Shelf", "name": "stock"}, {"kind": "MeshService"}, {"kind": "MeshService", "namespace": "a"},
                      {"kind": "MeshService", "name": "a", "labels": {"a": "b"}}, {"kind": "MeshService", "labels": {"a": "b"}}]);
    for (more, want) in [
        (
            json!({"admin": {"port": 8080}, "inbound": [{"port": 8080, "address": "127.0.0.1"}]}),
            vec!["admin.port"],
        ),
        (
            json!({"admin": {"port": 90}, "outbound": [{"port": 90, "backendRef": {"kind": "MeshService", "name": "a", "port": 1}}]}),
            vec!["admin.port"],
        ),
        (
            json!({"inbound": [], "gateway": {"tags": {"kuma.io/service": "a", "kuma.io/protocol": "http"}}}),
            vec!["gateway.tags[\"kuma.io/protocol\"]"],
        ),
        (json!({"inbound": [], "gateway": {"tags": {"a": "b"}}}), vec!["gateway.tags"]),
        (
            json!({"listeners": [{"type": "ZoneIngress", "port": 10001}]}),
            vec!["listeners[0].address"],
        ),
        (
            json!({"transparentProxying": {"reachableBackends": {"refs": refs}}}),
            vec![
                "transparentProxying.reachableBackends.refs[0].kind",
                "transparentProxying.reachableBackends.refs[1].name",
                "transparentProxying.reachableBackends.refs[2].name",
                "transparentProxying.reachableBackends.refs[3].labels",
            ],
        ),
        (
            json!({"inbound": [{"port": 8080, "serviceAddress": "192.0.2.10"}]}),
            vec!["inbound[0].serviceAddress"],
        ),
        (
            json!({"inbound": [{"port": 8080, "servicePort": 8080, "address": "192.0.2.11", "serviceAddress": "192.0.2.11"}]}),
            vec!["inbound[0].serviceAddress"],
        ),
        (
            json!({"inbound": [{"port": 8080, "serviceProbe": {"interval": "0s", "healthyThreshold": 0}}]}),
            vec!["inbound[0].serviceProbe.interval", "inbound[0].serviceProbe.healthyThreshold"],
        ),
    ] {
        let spec = dataplane(more);
        let want: Vec<String> = want.into_iter().map(|field| format!("networking.{field}")).collect();
        assert_eq!(fields(Kind::Dataplane, spec.clone()), want, "{spec}");
        canonical(Kind::Dataplane, spec);
    }
    for more in [
        json!({}),
        json!({"admin": {"port": 8080}}),
        json!({"inbound": [], "gateway": {"tags": {"kuma.io/service": "a", "kuma.io/protocol": "TCP"}}}),
        json!({"inbound": [], "gateway": {}}),
        json!({"inbound": [{"port": 8080, "servicePort": 18080, "serviceAddress": "192.0.2.10"}]}),
        json!({"inbound": [{"port": 8080, "serviceAddress": "127.0.0.1"}]}),
    ] {
        let spec = dataplane(more);
        assert_eq!(Kind::Dataplane.written(&spec).unwrap().warnings, Vec::<String>::new(), "{spec}");
    }
}

#[test]
fn route_requires_the_fields_of_kumas_schema() {
    let target = json!({"kind": "MeshService", "labels": {"a": "b"}});
    let matches = json!([{"path": {"type": "PathPrefix", "value": "/buy"}}]);
    for (to, field) in [
        (
            json!({"targetRef": target, "rules": [{"matches": matches}]}),
            "to[0].rules[0].default",
        ),
        (json!({"targetRef": target}), "to[0].rules"),
    ] {
        let spec = json!({"to": [to]});
        assert_eq!(
            told(Kind::MeshHTTPRoute, spec.clone()),
            [(field.to_owned(), "is required".to_owned())]
        );
        // Earlier versions of Ursa stored the canonical form of such a spec, so a user must be able to write that form back.
        let stored = canonical(Kind::MeshHTTPRoute, spec);
        Kind::MeshHTTPRoute.written(&stored).unwrap();
    }
}

#[test]
fn errors_for_empty_documents_contain_no_serde_jargon() {
    for kind in ALL {
        for spec in [json!({}), json!({"x": 1}), json!([1]), json!(null)] {
            let Err(found) = kind.written(&spec) else { continue };
            let text = found.to_string();
            for word in ["struct", "u32", "variant", "expected", "invalid type"] {
                assert!(!text.contains(word), "{kind}: {text}");
            }
        }
    }
}
