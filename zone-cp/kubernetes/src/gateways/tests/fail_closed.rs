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
        let ops = read.map(|seen| Op::Put(seen.unwrap().unwrap().put)).collect();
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
fn a_route_with_an_unsupported_filter_keeps_its_path_from_other_routes() {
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
            // An earlier version wrote no record of the listeners.
            let records = cluster.state.view().list(Kind::Config);
            let ops: Vec<Op> = records.map(|record| Op::delete(record.key.clone())).collect();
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
fn an_invalid_backend_fails_alone() {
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
