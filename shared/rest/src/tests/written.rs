//! Documents as users write them are accepted with the intended meaning, or refused with a reason and advice. Documents that the API
//! returns can be written back.

use ursa_model::{KindScope, kind::ALL};

use super::{
    table::{As, BAD, MESHES, MTP, PROCESS, Table, puts, text},
    *,
};

const DATAPLANE: &str = "/meshes/default/dataplanes/d";

#[tokio::test]
async fn field_with_a_typo_is_refused_by_name() {
    let (global, zone) = (Server::global().await, Server::zone().await);
    let target = |mut document: Value, target: Value| {
        document["spec"]["targetRef"] = target;
        text(document)
    };
    let with = |mut document: Value, key: &str, value: Value| {
        document[key] = value;
        text(document)
    };
    let mut t = Table::of(&global);
    puts! { t;
        "labels of a target", MTP, target(a_permission("default", "p"), json!({"kind": "Dataplane", "label": {"kuma.io/workload": "a"}}))
            => 400, PROCESS, r#"{"field":"spec.targetRef.label","reason":"unknown field, did you mean \"labels\"?"}"#;
        "labels without a value", MTP, target(a_permission("default", "p"), json!({"kind": "Dataplane", "labels": null})) => 400, PROCESS, "spec.targetRef.labels";
        "a name of Kuma 2", MTP, target(a_permission("default", "p"), json!({"kind": "Dataplane", "name": "backend"})) => 400, PROCESS, "select by labels";
        "labels beside the spec", MTP, with(a_permission("default", "p"), "lables", json!({"a": "b"})) => 400, PROCESS, r#"did you mean \"labels\"?"#;
        "a spec without its name", MTP, r#"{"type":"MeshTrafficPermission","name":"p","rules":[]}"# => 400, PROCESS, "known here are: type, mesh, name, labels, spec";
        "a flat kind", "/zones/z", r#"{"type":"Zone","name":"z","enable":false}"# => 400, PROCESS, r#"did you mean \"enabled\"?"#;
        "labels of a flat kind", MESHES, r#"{"type":"Mesh","name":"m-1","label":{}}"# => 400, PROCESS, r#"did you mean \"labels\"?"#;
        "a key twice", MESHES, r#"{"type":"Mesh","name":"m-1","labels":{"a":"b"},"labels":{}}"# => 400, BAD, "is there twice";
    }
    t.check().await;
    let mut t = Table::of(&zone);
    puts! { t;
        "a port", DATAPLANE, with(a_dataplane("d"), "networking", json!({"address": "127.0.0.1", "inbound": [{"port": 1, "servicePorts": 2}]}))
            => 400, PROCESS, r#"{"field":"networking.inbound[0].servicePorts","reason":"unknown field, did you mean \"servicePort\"?"}"#;
    }
    t.check().await;
}

#[tokio::test]
async fn all_errors_within_a_spec_are_reported_together() {
    let server = Server::global().await;
    let spec = json!({"targetRef": {"kind": "Shelf"}, "to": [{"targetRef": {"kind": "Drawer"}, "default": {"connectionTimeout": "soon"}}]});
    let mut body = json!({"type": "MeshTimeout", "mesh": "default", "name": "t", "labels": {"a": 1}, "spec": spec});
    let path = "/meshes/default/meshtimeouts/t";
    let told = |got: &Value| -> Vec<String> {
        let found = got["invalid_parameters"].as_array().unwrap();
        found.iter().map(|p| p["field"].as_str().unwrap().to_owned()).collect()
    };
    let mut fields = told(&server.put(path, body.clone()).await.is(400).json());
    assert_eq!(fields.remove(0), "labels[\"a\"]");
    fields.sort();
    assert_eq!(
        fields,
        [
            "spec.targetRef.kind",
            "spec.to[0].default.connectionTimeout",
            "spec.to[0].targetRef.kind"
        ]
    );
    body["labels"] = json!({});
    let got = server.put(path, body).await.is(400);
    assert_eq!(told(&got.json()).len(), 3);
    assert!(got.text().contains("must be one of: Mesh, Dataplane\""), "{}", got.text());
}

#[tokio::test]
async fn object_of_kubernetes_is_refused_with_how_to_write_it() {
    let server = Server::global().await;
    let manifest = json!({
        "apiVersion": "kuma.io/v1alpha1", "kind": "MeshTimeout", "metadata": {"name": "t", "namespace": "kuma-system", "labels": {"kuma.io/mesh": "shop"}},
        "spec": {"to": []},
    });
    let mut t = Table::of(&server);
    puts! { t;
        "a policy", "/meshes/default/meshtimeouts/t", text(manifest) => 400, BAD, "`type: MeshTimeout`, `mesh: shop`, `name: t`";
        "a mesh", MESHES, r#"{"apiVersion":"kuma.io/v1alpha1","kind":"Mesh","metadata":{"name":"m-1"},"spec":{}}"# => 400, BAD, "Kubernetes";
        "a secret", "/meshes/default/secrets/s", r#"{"apiVersion":"v1","kind":"Secret","type":"system.kuma.io/secret","metadata":{"name":"s"},"data":{"value":"YQ=="}}"# => 400, BAD, "`data` is the base64 text itself";
        "a kind alone", MESHES, r#"{"kind":"Mesh","name":"m-1"}"# => 400, PROCESS, r#""field":"kind""#;
    }
    t.check().await;
}

#[tokio::test]
async fn dataplane_in_protobuf_json_form_is_accepted() {
    let server = Server::zone().await;
    for (what, yaml) in [
        (
            "numbers in quotes",
            "inbound: [{ port: \"8080\", servicePort: \"18080\", name: http, protocol: http }]",
        ),
        (
            "a list of which only a comment is left",
            "inbound: [{ port: 8080, servicePort: 18080 }]\n  outbound:\n    # - port: 20001",
        ),
        ("names as in the .proto file", "inbound: [{ port: 8080, service_port: 18080 }]"),
    ] {
        let body = format!("type: Dataplane\nmesh: default\nname: d\nnetworking:\n  address: 127.0.1.98\n  {yaml}\n");
        for body in [
            body.clone().into_bytes(),
            format!("\u{feff}{}", body.replace('\n', "\r\n")).into_bytes(),
        ] {
            let request = Request::put(DATAPLANE)
                .header(header::AUTHORIZATION, format!("Bearer {}", server.admin))
                .header(header::CONTENT_TYPE, "application/yaml")
                .body(Body::from(body))
                .unwrap();
            let got = server.send(request).await;
            assert!(got.status.is_success(), "{what}: {}", got.text());
            assert_eq!(got.json(), json!({}), "{what}");
        }
        let inbound = server.get(DATAPLANE).await.json()["networking"]["inbound"][0].clone();
        assert_eq!((&inbound["port"], &inbound["servicePort"]), (&json!(8080), &json!(18080)), "{what}");
        server.delete(DATAPLANE).await.is(200);
    }
}

#[tokio::test]
async fn fields_without_effect_are_named_in_the_answer() {
    let (global, zone) = (Server::global().await, Server::zone().await);
    let mesh = json!({"type": "Mesh", "name": "m-1", "mtls": {"backends": [{"name": "ca-1"}]}});
    let warnings = global.put(MESHES, mesh).await.is(201).json()["warnings"].to_string();
    assert!(
        warnings.contains("mtls has no effect") && warnings.contains("MeshIdentity"),
        "{warnings}"
    );
    let mut dataplane = a_dataplane("d");
    dataplane["networking"]["inbound"][0]["tags"] = json!({"kuma.io/service": "a"});
    dataplane["networking"]["transparentProxying"] = json!({"redirectPortOutbound": 15001, "directAccessServices": ["*"]});
    let warnings = zone.put(DATAPLANE, dataplane).await.is(201).json()["warnings"].clone();
    assert_eq!(warnings.as_array().unwrap().len(), 2, "{warnings}");
}

/// Base64 data may contain line breaks, as in the output of `base64 FILE`.
#[tokio::test]
async fn secret_data_may_contain_line_breaks() {
    let server = Server::global().await;
    let path = "/meshes/default/secrets/s";
    let data = format!("{}\n{}\n", "QUJD".repeat(19), "QUI=");
    server
        .put(path, json!({"type": "Secret", "mesh": "default", "name": "s", "data": data}))
        .await
        .is(201);
    assert_eq!(server.admin_get(path).await.json()["data"], format!("{}QUI=", "QUJD".repeat(19)));
}

/// Returns a test document for each writable kind. Each document sets as many fields as can be used together.
fn of_all_kinds() -> Vec<(Kind, Value)> {
    let to = |target: Value, more: Value| {
        let mut to = json!({"targetRef": target});
        to.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        json!({"targetRef": {"kind": "Dataplane", "labels": {"a": "b"}}, "to": [to]})
    };
    let service = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "b"}, "sectionName": "http"});
    let backend = json!({"kind": "MeshService", "labels": {"kuma.io/display-name": "b"}});
    let caller = json!({"spiffeID": {"type": "Prefix", "value": "spiffe://a"}, "sni": {"type": "Exact", "value": "a.b"}});
    let limits = json!({"connectionLimits": {"maxConnections": 1}, "outlierDetection": {"interval": "5s", "detectors": {"totalFailures": {"consecutive": 2}}, "healthyPanicThreshold": "10.5"}});
    let ca = ursa_pki::CertificateAuthority::generate(&"a.b".parse().unwrap(), OffsetDateTime::now_utc()).unwrap();
    let bundled = json!({"autogenerate": {"enabled": true}, "insecureAllowSelfSigned": true, "meshTrustCreation": "Enabled", "certificateParameters": {"expiry": "24h"}});
    vec![
        (Kind::Mesh, json!({"skipCreatingInitialPolicies": ["MeshRetry"]})),
        (Kind::Zone, json!({"enabled": false})),
        (Kind::GlobalSecret, json!({"data": "QUJD"})),
        (Kind::Secret, json!({"data": "QUJD"})),
        (
            Kind::Dataplane,
            json!({"networking": {
                "address": "10.0.0.1", "admin": {"port": 9901},
                "inbound": [{"port": 80, "servicePort": 8080, "serviceAddress": "127.0.0.1", "name": "http", "protocol": "http", "state": "NotReady",
                             "health": {"ready": false}, "serviceProbe": {"interval": "90s", "healthyThreshold": 2, "tcp": {}}}],
                "outbound": [{"port": 81, "address": "127.0.0.2", "backendRef": {"kind": "MeshService", "labels": {"a": "b"}, "port": 80}}],
                "transparentProxying": {"redirectPortInbound": 15006, "ipFamilyMode": "IPv4", "reachableBackends": {"refs": [{"kind": "MeshService", "name": "b"}]}}
            }}),
        ),
        (
            Kind::MeshService,
            json!({"state": "Available", "selector": {"dataplaneLabels": {"matchLabels": {"a": "b"}}}, "identities": [{"type": "SpiffeID", "value": "spiffe://a/b"}],
                   "ports": [{"port": 80, "name": "http", "targetPort": "web", "appProtocol": "http"}, {"port": 81, "targetPort": 82}]}),
        ),
        (Kind::MeshZoneAddress, json!({"address": "10.0.0.1", "port": 10001})),
        (
            Kind::MeshIdentity,
            json!({"selector": {"dataplane": {"matchLabels": {}}}, "spiffeID": {"trustDomain": "a.b"}, "provider": {"type": "Bundled", "bundled": bundled}}),
        ),
        (
            Kind::MeshTrust,
            json!({"trustDomain": "a.b", "caBundles": [{"type": "Pem", "pem": {"value": ca.cert_pem}}]}),
        ),
        (
            Kind::MeshTrafficPermission,
            json!({"targetRef": {"kind": "Dataplane", "sectionName": "http"}, "rules": [{"default": {"allow": [caller], "deny": [caller], "allowWithShadowDeny": [caller]}}]}),
        ),
        (
            Kind::MeshHTTPRoute,
            to(
                backend.clone(),
                json!({"rules": [{"matches": [{"path": {"type": "PathPrefix", "value": "/a"}, "headers": [{"name": "a", "value": "b"}]}],
                                  "default": {"backendRefs": [backend], "filters": [{"type": "RequestRedirect", "requestRedirect": {"hostname": "a"}}]}}]}),
            ),
        ),
        (
            Kind::MeshTimeout,
            to(
                service.clone(),
                json!({"default": {"idleTimeout": "90m", "http": {"requestTimeout": "0s"}}}),
            ),
        ),
        (
            Kind::MeshRetry,
            to(
                service.clone(),
                json!({"default": {"http": {"numRetries": 1, "retryOn": ["5xx", "503"], "backOff": {"baseInterval": "25ms"}}}}),
            ),
        ),
        (Kind::MeshCircuitBreaker, to(service, json!({"default": limits}))),
        (
            Kind::MeshRateLimit,
            json!({"targetRef": {"kind": "Dataplane"}, "rules": [{"matches": [caller], "default": {"local": {"http": {
                "requestRate": {"num": 5, "interval": "60s"}, "onRateLimit": {"status": 503, "headers": {"add": [{"name": "a", "value": "b"}]}}}}}}]}),
        ),
        (
            Kind::MeshGlobalRateLimit,
            json!({"targetRef": {"kind": "Dataplane"}, "rules": [{"matches": [caller], "default": {"mode": "Shadow", "http": {
                "requestRate": {"num": 5, "interval": "60s"}, "onRateLimit": {"status": 429, "headers": {"add": [{"name": "a", "value": "b"}]}}}}}]}),
        ),
        (
            Kind::MeshFaultInjection,
            json!({"targetRef": {"kind": "Dataplane"}, "rules": [{"matches": [caller], "default": {"http": [
                {"abort": {"httpStatus": 503, "percentage": "2.5"}}, {"delay": {"value": "90s", "percentage": 5}}]}}]}),
        ),
        (
            Kind::MeshHealthCheck,
            to(
                backend.clone(),
                json!({"default": {"interval": "90s", "http": {"path": "/health", "expectedStatuses": [200, 204]}, "tcp": {"send": "QUI="}}}),
            ),
        ),
        (
            Kind::MeshLoadBalancingStrategy,
            to(
                backend.clone(),
                json!({"default": {"loadBalancer": {"type": "RingHash", "ringHash": {"minRingSize": 7}},
                    "hashPolicies": [{"type": "Cookie", "cookie": {"name": "a", "ttl": "90m"}}]}}),
            ),
        ),
        (
            Kind::MeshTLS,
            json!({"rules": [{"default": {"mode": "Permissive", "tlsVersion": {"min": "TLS12"}, "tlsCiphers": ["ECDHE-ECDSA-AES128-GCM-SHA256"]}}]}),
        ),
        (
            Kind::AccessRole,
            json!({"rules": [{"types": ["MeshTimeout"], "names": ["a"], "mesh": "default", "access": ["CREATE"], "when": [
                {"targetRef": {"kind": "Dataplane", "labels": {"a": "b"}}, "to": {"targetRef": {"kind": "MeshService", "labels": {"a": "b"}}}},
                {"dpToken": {"tags": [{"name": "kuma.io/workload", "value": "web"}]}}]}]}),
        ),
        (
            Kind::AccessRoleBinding,
            json!({"subjects": [{"type": "User", "name": "jane"}], "roles": ["a"]}),
        ),
        (
            Kind::Enrolment,
            json!({"purpose": "zone", "name": "east", "digest": "0a".repeat(32), "expires": "2030-01-31T12:00:00Z", "addresses": ["https://a:5682"]}),
        ),
        (
            Kind::MeshAccessLog,
            json!({"rules": [{"default": {"backends": [{"type": "File", "file": {"path": "/dev/stdout", "format": {"type": "Plain", "plain": "%PROTOCOL%"}}}]}}]}),
        ),
        (
            Kind::MeshTCPRoute,
            to(
                backend.clone(),
                json!({"rules": [{"default": {"backendRefs": [{"kind": "MeshService", "labels": {"a": "b"}, "port": 80, "weight": 1}]}}]}),
            ),
        ),
        (
            Kind::MeshProxyPatch,
            json!({"default": {"appendModifications": [{"cluster": {"operation": "Remove", "match": {"origin": "outbound"}}}]}}),
        ),
        (
            Kind::MeshOpenTelemetryBackend,
            json!({"endpoint": {"address": "otel.example.com", "port": 4317}, "protocol": "grpc"}),
        ),
        (
            Kind::MeshTrace,
            json!({"default": {"backends": [{"type": "Zipkin", "zipkin": {"url": "http://jaeger:9411/api/v2/spans"}}], "sampling": {"random": 10}}}),
        ),
        (
            Kind::MeshGateway,
            json!({"targetRef": {"kind": "Dataplane", "labels": {"kuma.io/workload": "edge"}}, "clientAddress": {"from": "ProxyProtocol"},
                "listeners": [{"name": "https", "port": 443, "protocol": "HTTPS", "hostname": "shop.test", "http3": true,
                    "tls": {"certificates": [{"type": "Secret", "secretRef": {"kind": "Secret", "name": "shop"}}]}}]}),
        ),
        (
            Kind::MeshJWT,
            json!({"rules": [{"default": {"providers": [{"name": "a", "issuer": "https://id", "audiences": ["shop"], "jwks": {"uri": "https://id/keys"}}]}}]}),
        ),
        (
            Kind::MeshMetric,
            json!({"default": {"sidecar": {"profiles": {"appendProfiles": [{"name": "All"}]}}, "applications": [{"port": 8080}],
                "backends": [{"type": "Prometheus", "prometheus": {"tls": {"mode": "ProvidedTLS"}}}]}}),
        ),
        (
            Kind::MeshMultiZoneService,
            json!({"selector": {"meshService": {"matchLabels": {"a": "b"}}}, "ports": [{"port": 80, "name": "http", "appProtocol": "http"}, {"port": 81}]}),
        ),
        (
            Kind::HostnameGenerator,
            json!({"selector": {"meshService": {"matchLabels": {"a": "b"}}}, "template": "{{ .DisplayName }}.shop.local"}),
        ),
        (
            Kind::MeshExternalService,
            json!({"match": {"port": 443, "protocol": "http"}, "endpoints": [{"address": "api.example.test", "port": 443}],
                "tls": {"enabled": true, "version": {"min": "TLS12"}, "verification": {"caCert": {"type": "Secret",
                    "secretRef": {"kind": "Secret", "name": "ca"}}, "subjectAltNames": [{"value": "api.example.test"}]}}}),
        ),
        (
            Kind::MeshPassthrough,
            json!({"targetRef": {"kind": "Dataplane"}, "default": {"passthroughMode": "Matched", "appendMatch": [
                {"type": "Domain", "value": "*.example.test", "port": 443, "protocol": "tls"}, {"type": "IP", "value": "192.0.2.1"}]}}),
        ),
    ]
}

fn url(kind: Kind, mesh: &str, name: &str) -> String {
    match kind.descriptor().scope {
        KindScope::Global => format!("/{}/{name}", kind.descriptor().path),
        KindScope::Mesh => format!("/meshes/{mesh}/{}/{name}", kind.descriptor().path),
    }
}

/// Writes back what `GET` returned: unchanged, and as kumactl does, in YAML and with its own form of times.
async fn write_back(server: &Server, path: &str) {
    let content = |mut shown: Value| {
        shown["modificationTime"].take();
        shown
    };
    let shown = server.admin_get(path).await.is(200).json();
    let mut by_kumactl = shown.clone();
    for time in ["creationTime", "modificationTime"] {
        by_kumactl[time] = json!("0001-01-01T00:00:00Z");
    }
    for body in [shown.to_string(), serde_saphyr::to_string(&by_kumactl).unwrap()] {
        let request = Request::put(path)
            .header(header::AUTHORIZATION, format!("Bearer {}", server.admin))
            .header(header::CONTENT_TYPE, "application/yaml")
            .body(Body::from(body))
            .unwrap();
        server.send(request).await.is(200);
        assert_eq!(content(server.admin_get(path).await.json()), content(shown.clone()), "{path}");
    }
}

#[tokio::test]
async fn fetched_resources_can_be_written_back() {
    let servers = [(true, Server::global().await), (false, Server::zone().await)];
    // Use a name that exceeds the maximum length of a label value.
    let long = "a.".repeat(40) + "a";
    let mut seen = std::collections::BTreeSet::new();
    for (is_global, server) in &servers {
        let site = if *is_global { ControlPlaneMode::Global } else { zone_site(true) };
        for (kind, spec) in of_all_kinds() {
            if site.is_read_only(kind) {
                continue;
            }
            let name = if kind.descriptor().label_name { "x" } else { long.as_str() };
            let origin = if *is_global { "global" } else { "zone" };
            let mut document = json!({"type": kind, "name": name, "labels": {"team": "a", "kuma.io/origin": origin}});
            if kind.descriptor().scope == KindScope::Mesh {
                document["mesh"] = json!("default");
            }
            let fields = match kind.descriptor().encoding {
                ursa_model::kind::SpecEncoding::Json => json!({"spec": spec}),
                ursa_model::kind::SpecEncoding::Proto(_) => spec,
            };
            document.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
            let path = url(kind, "default", name);
            let got = server.put(&path, document).await;
            assert_eq!(got.status, 201, "{path}: {}", got.text());
            write_back(server, &path).await;
            seen.insert(kind);
        }
        // Resources that the control plane created itself can be written back too.
        for kind in ALL.iter().filter(|kind| !kind.descriptor().internal && !site.is_read_only(**kind)) {
            let all = server.memory.now().list(*kind);
            for path in all.iter().map(|r| url(*kind, r.mesh(), r.name())) {
                let is_own = *is_global || server.admin_get(&path).await.json()["labels"]["kuma.io/origin"] != "global";
                if is_own {
                    write_back(server, &path).await;
                }
            }
        }
    }
    let writable = ALL
        .iter()
        .filter(|kind| !kind.descriptor().internal && !kind.descriptor().read_only);
    assert_eq!(seen.into_iter().collect::<Vec<_>>(), writable.copied().collect::<Vec<_>>());
}

/// A MeshService that a zone generated can be read and written back, including the labels that the generator added.
#[tokio::test]
async fn service_that_a_zone_derived_can_be_written_back() {
    let server = Server::zone().await;
    let labels = [
        ("kuma.io/display-name", "backend"),
        ("kuma.io/mesh", "default"),
        ("kuma.io/origin", "zone"),
        ("kuma.io/zone", "west"),
        ("kuma.io/env", "universal"),
        ("kuma.io/managed-by", "meshservice-generator"),
        ("kuma.io/deletion-grace-period-started-at", "1700000000000"),
    ];
    let ports = json!([{"name": "kafka", "port": 9092, "targetPort": 9092, "appProtocol": "kafka"}]);
    let spec =
        json!({"state": "Unavailable", "selector": {"dataplaneLabels": {"matchLabels": {"kuma.io/workload": "backend"}}}, "ports": ports});
    server.store(Kind::MeshService, "default", "backend", &labels, spec);
    write_back(&server, "/meshes/default/meshservices/backend").await;
}
