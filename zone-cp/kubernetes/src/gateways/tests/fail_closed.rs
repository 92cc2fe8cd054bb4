//! Invalid routes at a Gateway, and access that is withdrawn while a Gateway is not accepted.

use super::*;
use crate::{gateway_api::GATEWAY_API, objects};

impl Cluster {
    fn delete(&mut self, kind: Type, name: &str) {
        self.objects.retain(|(of, known)| *of != kind || known["metadata"]["name"] != name);
    }

    fn put_service(&mut self, namespace: &str, name: &str) {
        let service = json!({"spec": {"clusterIP": "10.0.0.7", "ports": [{"port": 80}]}});
        self.put(Type::Service, namespace, name, service);
    }

    fn put_route(&mut self, kind: Type, name: &str, mut spec: Value) {
        spec["parentRefs"] = json!([{"name": "edge"}]);
        self.put(kind, "shop", name, json!({"spec": spec}));
    }

    /// Returns `path backend` for each stored rule, sorted. The backend is `ok`, or the reason why it does not resolve.
    fn served(&self) -> Vec<String> {
        let routes = [Kind::MeshHTTPRoute, Kind::MeshTCPRoute].map(|kind| self.stored(kind)).concat();
        let rules = routes.iter().flat_map(|route| route["to"][0]["rules"].as_array().unwrap());
        let line = |rule: &Value| {
            let why = rule["default"]["backendRefs"][0]["labels"]["ursa.io/unresolved"].as_str();
            let path = rule["matches"][0]["path"]["value"].as_str();
            format!("{} {}", path.unwrap_or("tls"), why.unwrap_or("ok"))
        };
        let mut all: Vec<String> = rules.map(line).collect();
        all.sort();
        all
    }

    /// Replaces the store by a new one that is filled from objects of the cluster, as in a new Pod of the control plane.
    fn restart(&mut self) {
        let place = &self.zone.place;
        let kinds = [Kind::MeshGateway, Kind::MeshHTTPRoute, Kind::Secret, Kind::Config];
        let stored = kinds.into_iter().flat_map(|kind| self.state.view().list(kind));
        let read = stored.map(|resource| objects::read(resource.kind(), &objects::object(resource, place), place));
        let ops = read.map(|seen| WriteOp::Put(seen.unwrap().unwrap().put)).collect();
        self.state = Self::new().state;
        self.store(ops);
    }
}

fn rule(path: &str, namespace: &str, backend: &str) -> Value {
    json!({"matches": [{"path": {"value": path}}], "backendRefs": [{"name": backend, "namespace": namespace, "port": 80}]})
}

fn with_web(listeners: Value) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.put_gateway(json!({}), listeners);
    cluster.put_service("shop", "web");
    cluster
}

#[test]
fn route_with_an_unsupported_filter_still_claims_its_path() {
    let mut cluster = with_web(http());
    let mut admin = rule("/admin", "shop", "web");
    admin["filters"] = json!([{"type": "ExtensionRef", "extensionRef": {"group": "traefik.io", "kind": "Middleware", "name": "auth"}}]);
    cluster.put_route(Type::HttpRoute, "site", json!({"rules": [rule("/", "shop", "web")]}));
    cluster.put_route(Type::HttpRoute, "admin", json!({"rules": [admin]}));
    cluster.reconcile();
    assert_eq!(cluster.served(), ["/ ok", "/admin UnsupportedValue"]);
    cluster.delete(Type::HttpRoute, "site");
    cluster.reconcile();
    let condition = |cluster: &Cluster, name| cluster.condition(Type::HttpRoute, "/parents/0", name);
    assert!(condition(&cluster, "Accepted").starts_with("UnsupportedValue: spec.rules[0]: a filter of type ExtensionRef"));
    assert!(condition(&cluster, "ResolvedRefs").starts_with("InvalidKind"));
    assert_eq!(cluster.objects[1].1["status"]["listeners"][0]["attachedRoutes"], 0);

    cluster.put_route(Type::HttpRoute, "admin", json!({"rules": [rule("/a", "shop", "web"), admin]}));
    cluster.reconcile();
    assert_eq!(cluster.served(), ["/a ok", "/admin UnsupportedValue"]);
    assert!(condition(&cluster, "Accepted").starts_with("Accepted"));
    assert!(condition(&cluster, "PartiallyInvalid").starts_with("UnsupportedValue: Dropped Rule spec.rules[1]"));
    assert_eq!(cluster.objects[1].1["status"]["listeners"][0]["attachedRoutes"], 1);
    assert_eq!(cluster.reconcile(), 0, "nothing is written twice");
}

#[test]
fn other_kinds_of_routes_and_invalid_host_names_fail_closed() {
    let backends = json!([{"name": "web", "port": 80}]);
    let grpc = json!({"matches": [{"method": {"service": "shop.Pay"}}], "filters": [{"type": "ExtensionRef"}], "backendRefs": backends});
    let by_address = json!({"hostnames": ["10.2.3.4", "shop.test"], "rules": [rule("/a", "shop", "web")]});
    let tls = |rules: Value| json!({"hostnames": ["db.test"], "rules": rules});
    let passthrough = json!([{"name": "tls", "port": 443, "protocol": "TLS", "tls": {"mode": "Passthrough"}}]);
    let two_rules = json!([{"backendRefs": backends}, {"backendRefs": backends}]);
    for (kind, listeners, spec, served) in [
        (Type::GrpcRoute, http(), json!({"rules": [grpc]}), "/shop.Pay UnsupportedValue"),
        (
            Type::GrpcRoute,
            http(),
            json!({"hostnames": "a.test", "rules": [{"backendRefs": backends}]}),
            "/ UnsupportedValue",
        ),
        (Type::HttpRoute, http(), by_address, "/a UnsupportedValue"),
        (Type::TlsRoute, passthrough.clone(), tls(json!([{}])), "tls UnsupportedValue"),
        (Type::TlsRoute, passthrough, tls(two_rules), "tls UnsupportedValue"),
    ] {
        let mut cluster = with_web(listeners);
        cluster.put_route(kind, "route", spec);
        cluster.reconcile();
        assert_eq!(cluster.served(), [served]);
        assert!(cluster.condition(kind, "/parents/0", "Accepted").starts_with("UnsupportedValue"));
        if kind == Type::HttpRoute {
            assert_eq!(
                cluster.stored(Kind::MeshHTTPRoute)[0]["to"][0]["hostnames"],
                json!(["*.2.3.4", "shop.test"])
            );
        }
    }
}

fn grant(from: &str, to: &str) -> Value {
    json!({"spec": {"from": [{"group": GATEWAY_API, "kind": from, "namespace": "shop"}], "to": [{"group": "", "kind": to}]}})
}

fn listeners() -> Value {
    let https = |name: &str| {
        let tls = json!({"certificateRefs": [{"name": format!("{name}-tls"), "namespace": name}]});
        json!({"name": name, "port": 443, "protocol": "HTTPS", "hostname": format!("{name}.test"), "tls": tls})
    };
    json!([https("shop"), https("bank")])
}

/// Builds an accepted Gateway that uses a Service and a certificate of the namespace `bank`.
fn with_grants() -> Cluster {
    let mut cluster = with_web(http());
    cluster.zone.namespaces.push("bank".into());
    cluster.put_gateway(json!({"ursa.io/client-address": "ProxyProtocol"}), listeners());
    cluster.put_service("bank", "vault");
    cluster.put(Type::Secret, "shop", "shop-tls", certificate());
    cluster.put(Type::Secret, "bank", "bank-tls", certificate());
    cluster.put(Type::Grant, "bank", "services", grant("HTTPRoute", "Service"));
    cluster.put(Type::Grant, "bank", "secrets", grant("Gateway", "Secret"));
    cluster.put_route(Type::HttpRoute, "vault", json!({"rules": [rule("/vault", "bank", "vault")]}));
    cluster.put_route(Type::HttpRoute, "old", json!({"rules": [rule("/old", "shop", "web")]}));
    cluster.reconcile();
    assert_eq!(cluster.served(), ["/old ok", "/vault ok"]);
    cluster
}

#[test]
fn grants_and_routes_apply_while_a_gateway_is_not_accepted() {
    let mistakes: [fn(&mut Cluster); 7] = [
        |cluster| cluster.put_gateway(json!({}), json!([http()[0], {"name": "web", "port": "80", "protocol": "HTTP"}])),
        |cluster| cluster.put_gateway(json!({"ursa.io/service-type": "typo"}), http()),
        |cluster| cluster.put_gateway(json!({}), json!([{"name": "udp", "port": 53, "protocol": "UDP"}])),
        |cluster| {
            cluster.put_gateway(
                json!({}),
                json!([{"name": "ip", "port": 80, "protocol": "HTTP", "hostname": "10.2.3.4"}]),
            )
        },
        |cluster| cluster.delete(Type::Class, "ursa"),
        |cluster| {
            cluster.zone.namespaces.remove(0);
            cluster.delete(Type::Secret, "shop-tls");
        },
        |cluster| {
            // Simulate an earlier release, which did not store the Gateway's accepted listeners in a Config resource.
            let records = cluster.state.view().list(Kind::Config);
            let ops: Vec<WriteOp> = records.map(|record| WriteOp::delete(record.key.clone())).collect();
            if !ops.is_empty() {
                cluster.store(ops);
            }
            cluster.put_gateway(json!({"ursa.io/service-type": "typo"}), listeners());
        },
    ];
    for (number, mistake) in mistakes.into_iter().enumerate() {
        let mut cluster = with_grants();
        let all = |cluster: &Cluster| [Kind::MeshGateway, Kind::MeshHTTPRoute, Kind::Secret].map(|kind| cluster.stored(kind));
        let before = all(&cluster);
        mistake(&mut cluster);
        cluster.reconcile();
        assert_eq!(all(&cluster), before, "mistake {number} takes nothing down");

        cluster.restart();
        cluster.delete(Type::Grant, "services");
        cluster.delete(Type::Grant, "secrets");
        cluster.delete(Type::HttpRoute, "old");
        cluster.reconcile();
        assert_eq!(cluster.served(), ["/vault RefNotPermitted"], "mistake {number}");
        assert_eq!(cluster.stored(Kind::Secret).len(), 1, "mistake {number}");
        let mut frozen = before[0][0].clone();
        frozen["listeners"].as_array_mut().unwrap().pop();
        frozen.as_object_mut().unwrap().remove("backends");
        assert_eq!(cluster.stored(Kind::MeshGateway), [frozen], "mistake {number}");
        assert_eq!(cluster.reconcile(), 0, "nothing is written twice");

        cluster.restart();
        cluster.put(Type::Grant, "bank", "services", grant("HTTPRoute", "Service"));
        cluster.put(Type::Grant, "bank", "secrets", grant("Gateway", "Secret"));
        cluster.put_route(Type::HttpRoute, "old", json!({"rules": [rule("/old", "shop", "web")]}));
        cluster.reconcile();
        assert_eq!(all(&cluster), before, "mistake {number}: all comes back");

        cluster.delete(Type::Gateway, "edge");
        cluster.reconcile();
        assert!(all(&cluster).iter().all(Vec::is_empty) && cluster.stored(Kind::Config).is_empty());
    }
}

#[test]
fn unreadable_record_closes_only_a_gateway_that_is_not_accepted() {
    let mut cluster = with_web(json!([{"name": "http", "port": 80, "protocol": "HTTP"}]));
    cluster.put_route(Type::HttpRoute, "site", json!({"rules": [rule("/", "shop", "web")]}));
    cluster.reconcile();
    let text = r#"[{"name":"http","port":80,"protocol":"HTTP"}]"#;
    let typo = json!({"ursa.io/service-type": "typo"});
    for (annotations, routes, stored) in [(json!({}), 1, text), (typo, 0, "{"), (json!({}), 1, text)] {
        let record = cluster.state.view().list(Kind::Config).next().unwrap().clone();
        let mut damaged = ursa_state::records::put(ursa_model::labels::WritingControlPlane::Global, record.name(), "{").unwrap();
        damaged.labels = record.labels.clone();
        if record.spec != damaged.spec {
            cluster.store(vec![WriteOp::Put(damaged)]);
        }
        cluster.put_gateway(annotations, serde_json::from_str(text).unwrap());
        cluster.reconcile();
        assert_eq!(cluster.reconcile(), 0, "nothing is written twice");
        assert_eq!(cluster.served().len(), routes);
        assert_eq!(cluster.stored(Kind::Config), [json!({"config": stored})]);
    }
}

#[test]
fn invalid_backend_fails_alone() {
    let mut cluster = with_grants();
    cluster.put(
        Type::Service,
        "shop",
        "web",
        json!({"spec": {"clusterIP": "None", "ports": [{"port": 80}]}}),
    );
    let metadata = json!({"labels": {"kubernetes.io/service-name": "web"}});
    let endpoints = json!([{"addresses": ["239.1.1.1"]}]);
    let slice = json!({"metadata": metadata, "addressType": "IPv4", "ports": [{"port": 80}], "endpoints": endpoints});
    cluster.put(Type::EndpointSlice, "shop", "web-1", slice);
    cluster.reconcile();
    assert_eq!(cluster.served(), ["/old BackendNotFound", "/vault ok"]);
    assert!(cluster.condition(Type::Gateway, "", "Accepted").starts_with("Accepted"));
}

#[test]
fn external_authorization_is_translated_and_a_missing_service_keeps_its_filter() {
    let mut cluster = with_web(http());
    let mut admin = rule("/admin", "shop", "web");
    let options = json!({"path": "/check", "allowedHeaders": ["Cookie"]});
    let auth = json!({"protocol": "HTTP", "backendRef": {"name": "auth", "port": 80}, "http": options, "forwardBody": {"maxSize": 9}});
    admin["filters"] = json!([{"type": "ExternalAuth", "externalAuth": auth}]);
    cluster.put_route(Type::HttpRoute, "admin", json!({"rules": [admin]}));
    let stored =
        |cluster: &Cluster| cluster.stored(Kind::MeshHTTPRoute)[0]["to"][0]["rules"][0]["default"]["filters"][0]["externalAuth"].clone();
    cluster.reconcile();
    assert_eq!(stored(&cluster)["backendRef"]["labels"]["ursa.io/unresolved"], "BackendNotFound");
    cluster.put_service("shop", "auth");
    cluster.reconcile();
    let mut auth = stored(&cluster);
    assert_eq!(auth["backendRef"].take()["kind"], "GatewayBackend");
    let wanted = json!({"backendRef": null, "protocol": "HTTP", "pathPrefix": "/check", "requestHeaders": ["Cookie", "authorization"],
        "responseHeaders": ["*"], "maxBodyBytes": 9});
    assert_eq!(auth, wanted);
    assert_eq!(cluster.stored(Kind::MeshGateway)[0]["backends"].as_array().unwrap().len(), 2);
}

#[test]
fn renewal_with_the_wrong_key_keeps_the_earlier_certificate() {
    let mut cluster = with_web(json!([listeners()[0]]));
    let mut secret = certificate();
    cluster.put(Type::Secret, "shop", "shop-tls", secret.clone());
    cluster.reconcile();
    let before = [Kind::MeshGateway, Kind::Secret].map(|kind| cluster.stored(kind));
    secret["data"]["tls.key"] = certificate()["data"]["tls.key"].take();
    cluster.put(Type::Secret, "shop", "shop-tls", secret);
    cluster.restart();
    cluster.reconcile();
    assert_eq!([Kind::MeshGateway, Kind::Secret].map(|kind| cluster.stored(kind)), before);
    let resolved = cluster.condition(Type::Gateway, "/listeners/0", "ResolvedRefs");
    assert!(
        resolved.starts_with("InvalidCertificateRef") && resolved.ends_with("keeps its earlier certificate"),
        "{resolved}"
    );
}

#[test]
fn tls_listener_status_reports_the_missing_tls_route_crd() {
    let cluster = with_web(json!([{"name": "tls", "port": 443, "protocol": "TLS", "tls": {"mode": "Passthrough"}}]));
    let mut inventory = cluster.inventory();
    inventory.lose(Type::TlsRoute);
    let translated = translate::all(&inventory, cluster.state.view(), &cluster.zone);
    let statuses = status::changed(&translated, &inventory, &year(2030));
    assert!(
        statuses
            .iter()
            .any(|(.., status)| status.to_string().contains("install the Gateway API 1.5 or newer"))
    );
}

#[test]
fn annotations_set_how_unusual_requests_are_treated() {
    let mut cluster = Cluster::new();
    let annotations = json!({"ursa.io/paths": "unchanged", "ursa.io/keep-underscore-headers": "true", "ursa.io/upgrades": "a, b/1"});
    let wanted = json!({"paths": "Unchanged", "keepUnderscoreHeaders": true, "upgrades": ["a", "b/1"]});
    for annotations in [annotations, json!({"ursa.io/upgrades": "h2c"})] {
        cluster.put_gateway(annotations, http());
        cluster.reconcile();
        assert_eq!(cluster.stored(Kind::MeshGateway)[0]["http"], wanted);
    }
    assert!(
        cluster
            .condition(Type::Gateway, "", "Accepted")
            .starts_with("Invalid: annotation ursa.io/upgrades")
    );
}
