//! The Mesh, Dataplanes, services, routes and gateways.
use ursa_migrate::ConversionStatus;

use crate::outcome::{MESH, MigrationOutcome, machine, object};

#[test]
fn settings_of_a_mesh_become_resources() {
    let mesh = "type: Mesh\nname: default\nnetworking: {outbound: {passthrough: false}}
mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin, mode: PERMISSIVE, dpCert: {rotation: {expiration: 2d}}}]}
metrics: {enabledBackend: m, backends: [{name: m, type: prometheus, conf: {port: 9, skipMTLS: true}}]}
logging: {defaultBackend: out, backends: [{name: out, type: file, conf: {path: /dev/stdout}}]}
tracing: {backends: [{name: z, type: zipkin, sampling: 2.5, conf: {url: 'http://z:9411/spans'}}]}";
    let all = "[{match: {kuma.io/service: '*'}}]";
    let log = format!("type: TrafficLog\nname: l\nsources: {all}\ndestinations: {all}");
    let got = MigrationOutcome::of(&[
        mesh,
        &log,
        &format!("type: TrafficTrace\nname: t\nselectors: {all}\nconf: {{backend: z}}"),
    ])
    .whole();
    got.has(
        "resources MeshIdentity kuma-2",
        "/spec/provider/bundled/certificateParameters/expiry",
        "48h",
    );
    got.has("resources MeshTLS kuma-2", "/spec/rules/0/default/mode", "Permissive");
    got.has("resources MeshPassthrough kuma-2", "/spec/default/passthroughMode", "None");
    got.has(
        "resources MeshMetric kuma-2",
        "/spec/default/backends/0/prometheus",
        "{port: 9, path: /metrics, tls: {mode: Disabled}}",
    );
    got.has(
        "resources MeshAccessLog l",
        "/spec/to/0/default/backends/0/file/path",
        "/dev/stdout",
    );
    got.has("resources MeshTrace t", "/spec/default/sampling/overall", "'2.5'");
    got.reports(ConversionStatus::Changed, "lacks Kuma's CA");
    got.reports(ConversionStatus::Changed, "timeout of 15 s");
    assert_eq!(MigrationOutcome::of(&["type: Mesh\nname: plain"]).0.resources.len(), 1);
    MigrationOutcome::of(&[&MESH.replace("mtls", "mlts")]).reports(ConversionStatus::Unsafe, "`mlts.enabledBackend`");
}

const STORE: &str = "type: Dataplane\nname: store\nnetworking:
  address: 192.0.2.2
  inbound: [{port: 1, tags: {kuma.io/service: store}}, {port: 2, tags: {kuma.io/service: store_admin, kuma.io/protocol: http}}]
  outbound: [{port: 20001, tags: {kuma.io/service: backend}}]";

#[test]
fn tags_become_labels_services_and_names() {
    let tls = "type: MeshTLS\nname: admin\nspec: {targetRef: {kind: MeshService, name: store_admin}, from: [{targetRef: {kind: Mesh}, default: {mode: Permissive}}]}";
    let got = MigrationOutcome::of(&[MESH, STORE, &machine("b", "backend, version: 1"), tls]).whole();
    got.has("dataplanes Dataplane b", "/labels/version", "'1'");
    got.has("dataplanes Dataplane store", "/labels/kuma.io~1service", "null");
    got.has(
        "dataplanes Dataplane store",
        "/networking/inbound/1",
        "{name: store-admin, port: 2, protocol: http}",
    );
    got.has(
        "dataplanes Dataplane store",
        "/networking/outbound/0/backendRef",
        "{kind: MeshService, labels: {kuma.io/display-name: backend}, port: 8080}",
    );
    got.has(
        "zones MeshService store-admin",
        "/spec/ports/1",
        "{name: '80', port: 80, targetPort: store-admin, appProtocol: http}",
    );
    got.has("zones MeshService store-admin", "/labels/kuma-2~1name", "store_admin");
    got.has(
        "resources HostnameGenerator kuma-2-name",
        "/spec/template",
        r#"'{{ label "kuma-2/name" }}.mesh'"#,
    );
    got.has("resources MeshTLS admin", "/spec/targetRef/sectionName", "store-admin");
    got.reports(ConversionStatus::Changed, "several services");
}

#[test]
fn subset_gets_a_service_in_each_zone_and_keeps_the_policies_of_its_service() {
    let route =
        "type: TrafficRoute\nname: canary\nsources: [{match: {kuma.io/service: '*'}}]\ndestinations: [{match: {kuma.io/service: backend}}]
conf: {split: [{weight: 9, destination: {kuma.io/service: backend, v: a}}, {weight: 1, destination: {kuma.io/service: backend, v: b}}]}";
    let timeout = "type: MeshTimeout\nname: t\nspec: {to: [{targetRef: {kind: MeshService, name: backend}, default: {idleTimeout: 1s}}]}";
    for (zone, kind, last) in [("east", "MeshService", 2), ("west", "MeshMultiZoneService", 3)] {
        let (a, b) = (
            machine("a", "backend, v: a, kuma.io/zone: east"),
            machine("b", &format!("backend, v: b, kuma.io/zone: {zone}")),
        );
        let got = MigrationOutcome::of(&[MESH, timeout, route, &a, &b]).whole();
        let subset = format!("kind: {kind}, labels: {{kuma.io/display-name: backend-b}}");
        got.has(
            "resources MeshHTTPRoute canary",
            &format!("/spec/to/{}/rules/0/default/backendRefs/1", last - 2),
            &format!("{{{subset}, port: 80, weight: 1}}"),
        );
        got.has(
            "resources MeshTimeout t",
            &format!("/spec/to/{last}/targetRef"),
            &format!("{{{subset}}}"),
        );
        got.has(
            &format!("zones/{zone} MeshService backend-b"),
            "/spec/selector/dataplaneLabels/matchLabels/v",
            "b",
        );
        let got = MigrationOutcome::of(&[MESH, route, &a.replace("http", "tcp"), &b.replace("http", "tcp")]).whole();
        got.has(
            "resources MeshTCPRoute canary",
            "/spec/to/0/rules/0/default/backendRefs/0/weight",
            "9",
        );
    }
    MigrationOutcome::of(&[route])
        .whole()
        .reports(ConversionStatus::Changed, "subsets assume");
}

#[test]
fn external_service_keeps_its_name_and_its_tls() {
    let rates = "type: ExternalService\nname: r\ntags: {kuma.io/service: rates, kuma.io/protocol: http}
networking: {address: 'rates.example.com:443', tls: {enabled: true, ca_cert: {secret: ca}}}";
    let got = MigrationOutcome::of(&[MESH, rates]).whole();
    got.has(
        "resources MeshExternalService rates",
        "/spec/tls/verification/caCert/secretRef/name",
        "ca",
    );
    got.has(
        "resources MeshExternalService rates",
        "/spec/endpoints",
        "[{address: rates.example.com, port: 443}]",
    );
    got.reports(ConversionStatus::Changed, "rates.mesh:80");
}

const LISTENERS: &str = "conf: {listeners: [{port: 80, protocol: HTTP, tags: {side: public}}, {port: 81, protocol: HTTP}]}";

#[test]
fn gateway_in_kubernetes_becomes_a_gateway_that_keeps_its_permissions() {
    let instance = object("MeshGatewayInstance", "door", "edge", "replicas: 2, serviceType: NodePort");
    let gateway = object(
        "MeshGateway",
        "g",
        "edge",
        &format!("selectors: [{{match: {{kuma.io/service: door_edge_svc}}}}], {LISTENERS}"),
    );
    let top = "targetRef: {kind: MeshGateway, name: g, tags: {side: public}}";
    let rules = "[{matches: [{headers: [{name: A, value: b}]}], default: {backendRefs: [{kind: MeshService, name: web_shop_svc_80}]}}]";
    let route = object(
        "MeshHTTPRoute",
        "r",
        "kuma-system",
        &format!("{top}, to: [{{targetRef: {{kind: Mesh}}, rules: {rules}}}]"),
    );
    let limit = "to: [{targetRef: {kind: Mesh}, default: {local: {http: {requestRate: {num: 1, interval: 1s}}}}}]";
    let limit = object("MeshRateLimit", "l", "kuma-system", &format!("{top}, {limit}"));
    let allow = object(
        "MeshTrafficPermission",
        "p",
        "shop",
        "from: [{targetRef: {kind: MeshService, name: door_edge_svc}, default: {action: Allow}}]",
    );
    let got = MigrationOutcome::of(&[MESH, &instance, &gateway, &route, &limit, &allow]).whole();
    got.has(
        "kubernetes Gateway door",
        "/metadata/annotations",
        "{ursa.io/service-type: NodePort}",
    );
    got.has("kubernetes HTTPRoute r", "/spec/parentRefs", "[{name: door, sectionName: http-80}]");
    got.has(
        "kubernetes HTTPRoute r",
        "/spec/rules/0/backendRefs",
        "[{name: web, namespace: shop, port: 80}]",
    );
    got.has("kubernetes ReferenceGrant web-from-edge", "/metadata/namespace", "shop");
    got.has("kubernetes MeshRateLimit l", "/spec/targetRef/sectionName", "http-80");
    got.has(
        "kubernetes MeshTrafficPermission p",
        "/spec/rules/0/default/allow/1/spiffeID/value",
        "spiffe://default/door-ursa_edge_svc_80",
    );

    let got = MigrationOutcome::of(&[
        &instance,
        &gateway.replace("81,", "81, crossMesh: true,"),
        &route.replace("value: b", "type: Absent"),
    ]);
    got.has("kubernetes MeshHTTPRoute r", "/spec/to/0/targetRef/sectionName", "http-80");
    got.has("kubernetes Gateway door", "/spec/listeners/1", "null");
    got.reports(ConversionStatus::ByHand, "http-81 is left out");
}

#[test]
fn machine_gateway_is_converted_with_its_legacy_routes() {
    let selectors = "selectors: [{match: {kuma.io/service: edge}}]";
    let proxy = "type: Dataplane\nname: e\nnetworking: {address: 192.0.2.1, gateway: {type: BUILTIN, tags: {kuma.io/service: edge}}}";
    let conf = "conf: {http: {rules: [{matches: [{path: {match: PREFIX, value: /api/}}], filters: [{rewrite: {replacePrefixMatch: /}}],
  backends: [{destination: {kuma.io/service: web}}]}]}}";
    let (gateway, route) = (
        format!("type: MeshGateway\nname: g\n{selectors}\n{LISTENERS}"),
        format!("type: MeshGatewayRoute\nname: r\n{selectors}\n{conf}"),
    );
    let got = MigrationOutcome::of(&[proxy, &gateway, &route, &machine("w", "web")]).whole();
    got.has("resources MeshGateway g", "/spec/targetRef/labels", "{kuma.io/workload: edge}");
    got.has(
        "resources MeshHTTPRoute r",
        "/spec/to/0/rules/0/matches",
        "[{path: {type: PathPrefix, value: /api}}]",
    );
    got.has("dataplanes Dataplane e", "/networking/gateway/type", "DELEGATED");
}

#[test]
fn cluster_manifests_resolve_tags_to_label_selectors() {
    let manifests = "apiVersion: v1\nkind: Namespace\nmetadata: {name: shop, annotations: {kuma.io/mesh: default}}\n---
apiVersion: v1\nkind: Service\nmetadata: {name: web, namespace: shop}
spec: {selector: {app: w}, ports: [{name: main, port: 8080, targetPort: 3000}, {name: admin, port: 9000}]}\n---
apiVersion: v1\nkind: Pod\nmetadata: {name: w, namespace: shop, labels: {app: w}, annotations: {kuma.io/direct-access-services: '*'}}
spec: {containers: [{args: ['http://web_shop_svc_8080.mesh/'], ports: [{name: http, containerPort: 3000}]}]}";
    let (web, conf) = (
        "targetRef: {kind: MeshService, name: web_shop_svc_8080}",
        "default: {idleTimeout: 1s}",
    );
    let timeout = object(
        "MeshTimeout",
        "t",
        "kuma-system",
        &format!("{web}, from: [{{targetRef: {{kind: Mesh}}, {conf}}}], to: [{{{web}, {conf}}}]"),
    );
    let got = MigrationOutcome::of(&[manifests, &timeout]).whole();
    got.has("kubernetes Namespace shop", "/metadata/labels", "{kuma.io/mesh: default}");
    got.has(
        "kubernetes MeshTimeout t",
        "/spec/targetRef",
        "{kind: Dataplane, labels: {app: w, k8s.kuma.io/namespace: shop}, sectionName: http}",
    );
    got.has("kubernetes MeshTimeout t-to", "/spec/to/0/targetRef/sectionName", "main");
    got.has("zones MeshService web-shop-svc-8080", "/spec/ports/0/targetPort", "3000");
    got.reports(ConversionStatus::Changed, "direct-access-services` has no effect");
}

#[test]
fn mesh_keeps_its_issuer_of_cert_manager() {
    let got = MigrationOutcome::of(&[&MESH.replace("builtin", "certmanager, conf: {issuerRef: {name: company}}")]).whole();
    got.has(
        "resources MeshIdentity kuma-2",
        "/spec/provider/extension",
        "{name: certmanager, config: {issuerRef: {name: company}}}",
    );
    got.reports(ConversionStatus::Changed, "sign a CA");
}

#[test]
fn report_says_where_a_missing_backend_belongs() {
    let trace = "type: TrafficTrace\nname: t\nselectors: [{match: {kuma.io/service: '*'}}]";
    MigrationOutcome::of(&[trace]).reports(ConversionStatus::ByHand, "which the input lacks");
    MigrationOutcome::of(&[MESH, trace]).reports(ConversionStatus::ByHand, "no `tracing.defaultBackend`");
}

#[test]
fn report_names_what_kuma_ignores_or_refuses_in_a_service() {
    let spec = "selector: {meshService: {matchLabels: {a: b}}}, ports: [{port: 80, targetPort: 81}]";
    let got = MigrationOutcome::of(&[&object("MeshMultiZoneService", "a", "kuma-system", spec)]).whole();
    got.reports(ConversionStatus::Changed, "`ports.targetPort` is left out");
    let spec = "match: {port: 80, protocol: http}, endpoints: [{address: 192.0.2.1, port: 80}]";
    MigrationOutcome::of(&[&object("MeshExternalService", "a", "shop", spec)])
        .reports(ConversionStatus::Changed, "outside of its own namespace");
}

#[test]
fn error_in_a_non_security_field_does_not_fail_the_conversion() {
    let mesh = |fields: &str| MigrationOutcome::of(&[&format!("{MESH}\n{fields}")]);
    mesh("networking: {reachableServices: true}").reports(ConversionStatus::Changed, "`networking.reachableServices` is left out");
    mesh("networking: {pasthrough: false}").reports(ConversionStatus::Unsafe, "pasthrough");
    mesh("meshServices: Exclusive").reports(ConversionStatus::ByHand, "meshServices");
    for (action, verdict) in [("Allow", ConversionStatus::ByHand), ("Deny", ConversionStatus::Unsafe)] {
        let spec = format!("from: [{{targetRef: {{kind: Mesh}}, action: {action}}}]");
        MigrationOutcome::of(&[MESH, &object("MeshTrafficPermission", "p", "shop", &spec)]).reports(verdict, "Kuma refuses it too");
    }
    let gateway = |fields: &str| {
        let spec = format!("selectors: [{{match: {{kuma.io/service: door_edge_svc}}}}], {fields}");
        MigrationOutcome::of(&[
            &object("MeshGatewayInstance", "door", "edge", ""),
            &object("MeshGateway", "g", "edge", &spec),
        ])
    };
    gateway(&format!("replicas: 1, {LISTENERS}"))
        .whole()
        .reports(ConversionStatus::Changed, "`replicas` is left out");
    gateway("conf: {}").reports(ConversionStatus::ByHand, "It is part of the Gateway");
}
