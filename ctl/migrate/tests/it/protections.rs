//! Inputs whose conversion could let more callers in, or change its meaning without a note.
use ursa_migrate::{ConversionStatus, MigrationOptions, access::calls};
use ursa_model::kind::mesh_traffic_permission::MAX_MATCHES;

use crate::outcome::{MESH, MigrationOutcome, machine, object};

const GATEWAY: &str = "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {name: door, namespace: edge}
spec: {gatewayClassName: kuma, listeners: [{name: a, port: 80, protocol: HTTP}]}";
const POD: &str = "apiVersion: v1\nkind: Pod\nmetadata: {name: web, namespace: shop, labels: {app: web}}
spec: {containers: [{ports: [{containerPort: 80}, {containerPort: 9000}, {containerPort: 53, protocol: UDP}]}]}";

fn service(name: &str, port: u16) -> String {
    format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}, namespace: shop}}\nspec: {{selector: {{app: web}}, ports: [{{port: {port}}}]}}"
    )
}

fn permission(spec: &str) -> String {
    object("MeshTrafficPermission", "p", "kuma-system", spec)
}

/// Returns a permission that lets each word of `callers` call the Service `web`.
fn allow(callers: &str) -> String {
    let entry = |name| format!("{{targetRef: {{kind: MeshService, name: {name}}}, default: {{action: Allow}}}},");
    let from = String::from_iter(callers.split(' ').map(entry));
    permission(&format!("targetRef: {{kind: MeshService, name: web_shop_svc_80}}, from: [{from}]"))
}

#[test]
fn new_id_of_a_gateway_has_only_the_rights_of_the_old_one() {
    let prefix = |list: &str, start: &str| {
        permission(&format!(
            "rules: [{{default: {{{list}: [{{spiffeID: {{type: Prefix, value: 'spiffe://default/{start}'}}}}]}}}}]"
        ))
    };
    let (place, id) = ("kubernetes MeshTrafficPermission p", "spiffe://default/door-ursa_edge_svc_80");
    MigrationOutcome::of(&[MESH, GATEWAY, &prefix("deny", "door_")])
        .whole()
        .has(place, "/spec/rules/0/default/deny/1/spiffeID/value", id);
    MigrationOutcome::of(&[MESH, GATEWAY, &prefix("allow", "door")]).whole().has(
        place,
        "/spec/rules/0/default/allow/1/spiffeID",
        &format!("{{type: Exact, value: '{id}'}}"),
    );
    MigrationOutcome::of(&[MESH, GATEWAY, &prefix("allow", "door-")]).reports(ConversionStatus::Unsafe, id);

    let namesake = machine("other", "door-ursa_edge_svc_80");
    MigrationOutcome::of(&[MESH, GATEWAY, &namesake, &allow("door_edge_svc")])
        .reports(ConversionStatus::Unsafe, "door-ursa_edge_svc_80 to web");

    let full = String::from_iter((1..MAX_MATCHES).map(|number| format!("s{number} "))) + "door_edge_svc";
    MigrationOutcome::of(&[MESH, GATEWAY, &allow(&full)])
        .whole()
        .has(place, "/spec/rules/1/default/allow/0/spiffeID/value", id);
}

#[test]
fn no_permission_opens_a_port_without_a_service() {
    let (place, label) = ("resources Mesh default", "/labels/ursa.io~1pod-ports");
    MigrationOutcome::of(&[MESH, POD, &service("web", 80), &allow("front")])
        .whole()
        .has(place, label, "services");
    MigrationOutcome::of(&["type: Mesh\nname: default"]).has(place, label, "null");
    MigrationOutcome::of(&[&allow("front")]).reports(ConversionStatus::Changed, "ports without a Service");
}

#[test]
fn converted_permission_does_not_widen_to_other_services() {
    let (place, label) = ("kubernetes MeshTrafficPermission p", "/spec/targetRef/labels/kuma.io~1service");
    let got = MigrationOutcome::of(&[MESH, &service("web", 80), &service("admin", 9000), &allow("front")]);
    got.has(place, label, "web_shop_svc_80");
    got.reports(ConversionStatus::ByHand, "No labels of Ursa select the same ports");
    let got = MigrationOutcome::of(&[MESH, &service("web", 80), &service("alias", 80), &allow("front")]);
    got.has(place, label, "web_shop_svc_80");
    got.reports(ConversionStatus::ByHand, "only to Pods without another Service");
    MigrationOutcome::of(&[MESH, &service("web", 80), &allow("front")])
        .whole()
        .has(place, label, "web_shop_svc_80");
}

#[test]
fn service_target_opens_no_port_that_gets_a_service_later() {
    let (target, front) = (
        "targetRef: {kind: MeshService, name: web_shop_svc_80}",
        "{spiffeID: {type: Prefix, value: 'spiffe://default/front'}}",
    );
    let rules = permission(&format!("{target}, rules: [{{default: {{allow: [{front}]}}}}]"));
    let (web, admin) = (service("web", 80), service("admin", 9000));
    let caller = machine("front", "front");
    for permission in [allow("front"), rules] {
        let got = MigrationOutcome::of(&[MESH, POD, &web, &caller, &permission]).whole();
        let later = MigrationOutcome::of(&[MESH, POD, &web, &admin, &caller, &permission]);
        let mut open = calls(&later.0.meshes[0], &got.0.resources).unwrap();
        open.retain(|call| call.in_ursa);
        assert_eq!(Vec::from_iter(open.iter().map(|call| (&*call.caller, call.port))), [("front", 80)]);
    }
    for (mode, section) in [("Permissive", "'80'"), ("Strict", "null")] {
        let spec = format!("{target}, rules: [{{default: {{mode: {mode}}}}}]");
        let got = MigrationOutcome::of(&[MESH, POD, &web, &object("MeshTLS", "t", "kuma-system", &spec)]);
        got.has("kubernetes MeshTLS t", "/spec/targetRef/sectionName", section);
    }
}

#[test]
fn denial_at_a_service_outlasts_the_name_of_its_port() {
    let id = |name| format!("[{{spiffeID: {{type: Prefix, value: 'spiffe://default/{name}'}}}}]");
    let rules = format!("rules: [{{default: {{allow: {}, deny: {}}}}}]", id(""), id("guest"));
    let rules = permission(&format!("targetRef: {{kind: MeshService, name: web_shop_svc_80}}, {rules}"));
    for permission in [allow("guest").replace("Allow", "Deny"), rules] {
        let got = MigrationOutcome::of(&[MESH, POD, &service("web", 80), &permission]);
        let mut specs = got.0.resources.iter().map(|new| &new.spec);
        assert!(specs.any(|spec| spec["rules"][0]["default"]["deny"].is_array() && spec["targetRef"]["sectionName"].is_null()));
    }
}

#[test]
fn private_gateway_stays_private() {
    let class = "apiVersion: gateway.networking.k8s.io/v1\nkind: GatewayClass\nmetadata: {name: kuma}
spec: {controllerName: gateways.kuma.io/controller, parametersRef: {name: c}}";
    let with = |spec| MigrationOutcome::of(&[GATEWAY, class, &object("MeshGatewayConfig", "c", "edge", spec)]);
    let place = "kubernetes Gateway door";
    with("serviceType: ClusterIP").has(place, "/metadata/annotations", "{ursa.io/service-type: ClusterIP}");
    with("serviceTemplate: {metadata: {annotations: {lb: internal}}}").has(place, "/spec/infrastructure/annotations/lb", "internal");
    with("crossMesh: true").reports(ConversionStatus::Unsafe, "crossMesh");
    MigrationOutcome::of(&[GATEWAY, class]).reports(ConversionStatus::Unsafe, "lacks the MeshGatewayConfig");
    MigrationOutcome::of(&[&GATEWAY.replace("edge", "kuma-system")]).has(place, "/spec/gatewayClassName", "ursa");
}

#[test]
fn route_that_gateway_api_cannot_express_stays_a_mesh_http_route() {
    for (headers, weight, kind) in [
        ("", 1, "HTTPRoute"),
        ("", 1_000_001, "MeshHTTPRoute"),
        ("{name: a, value: c}", 1, "MeshHTTPRoute"),
    ] {
        let spec = format!(
            "targetRef: {{kind: MeshGateway, name: door.edge}}, to: [{{rules: [{{matches: [{{headers: [{{name: a, value: b}}, {headers}]}}],
  default: {{backendRefs: [{{kind: MeshService, name: web_shop_svc_80, weight: {weight}}}]}}}}]}}]"
        );
        MigrationOutcome::of(&[&object("MeshHTTPRoute", "r", "kuma-system", &spec)]).has(&format!("kubernetes {kind} r"), "/kind", kind);
    }
}

#[test]
fn backend_without_a_weight_gets_no_calls_beside_one_with_a_weight() {
    let selectors = "selectors: [{match: {kuma.io/service: edge}}]";
    let gateway = format!("type: MeshGateway\nname: g\n{selectors}\nconf: {{listeners: [{{port: 80, protocol: HTTP}}]}}");
    let rule =
        "{matches: [{path: {value: /}}], backends: [{weight: 1, destination: {kuma.io/service: a}}, {destination: {kuma.io/service: b}}]}";
    let route = format!("type: MeshGatewayRoute\nname: r\n{selectors}\nconf: {{http: {{rules: [{rule}]}}}}");
    MigrationOutcome::of(&[&gateway, &route]).has("resources MeshHTTPRoute r", "/spec/to/0/rules/0/default/backendRefs/1/weight", "0");
}

#[test]
fn each_spelling_of_a_ban_on_external_services_counts() {
    let mesh = format!("{MESH}\nrouting: {{defaultForbidMeshExternalServiceAccess: 'true'}}");
    let external =
        "type: MeshExternalService\nname: e\nspec: {match: {port: 80, protocol: http}, endpoints: [{address: 192.0.2.1, port: 80}]}";
    MigrationOutcome::of(&[&mesh, external]).reports(ConversionStatus::Changed, "Nothing in the input allows");
}

#[test]
fn lost_restriction_is_reported() {
    let unset = permission("from: [{targetRef: {kind: MeshSubset, tags: {team: null}}, default: {action: Allow}}]");
    let patch = "type: ProxyTemplate\nname: t\nconf: {value: envoy.extensions.filters.http.jwt_authn.v3.JwtAuthentication}";
    let tls = "type: ExternalService\nname: e\ntags: {kuma.io/service: e}\nnetworking: {address: 'e.test:443', tls: {enabled: 'yes'}}";
    let kindless = "type: MeshPassthrough\nname: p\nspec: {targetRef: {name: web}, default: {passthroughMode: All}}";
    let embedded = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: c}\ndata: {a: 'apiVersion: kuma.io/v1alpha1'}";
    let metrics = allow("scraper").replace("web_shop_svc_80", "dataplane-metrics");
    for (document, verdict, text) in [
        (metrics.as_str(), ConversionStatus::Changed, "selects nothing"),
        (unset.as_str(), ConversionStatus::Unsafe, "`team` in `tags` has no value"),
        (patch, ConversionStatus::Unsafe, "`jwt_authn`"),
        (tls, ConversionStatus::ByHand, "`networking.tls.enabled`"),
        (kindless, ConversionStatus::Unsafe, "no `kind`"),
        (embedded, ConversionStatus::ByHand, "embeds"),
    ] {
        MigrationOutcome::of(&[MESH, document]).reports(verdict, text);
    }
}

#[test]
fn possible_kuma_system_namespace_is_never_silently_narrowed() {
    let strict = |namespace| object("MeshTLS", "strict", namespace, "rules: [{default: {mode: Strict}}]");
    MigrationOutcome::of(&[MESH, &strict("kuma-cp")]).reports(ConversionStatus::Unsafe, "--kuma-namespace");
    let ordinary = MigrationOutcome::of(&[MESH, &strict("kuma-demo")]).whole();
    assert!(ordinary.file("report.txt").contains("--kuma-namespace"));
    let options = MigrationOptions {
        kuma_namespace: Some("kuma-cp".into()),
        ..MigrationOptions::default()
    };
    let named = MigrationOutcome::of_files(&[("mesh.yaml", MESH), ("tls.yaml", &strict("kuma-cp"))], &options).whole();
    assert!(!named.file("report.txt").contains("--kuma-namespace"));
}

#[test]
fn reference_that_finds_other_services_or_none_is_reported() {
    let timeout = |to: &str| {
        object(
            "MeshTimeout",
            "t",
            "shop",
            &format!("to: [{{targetRef: {{{to}}}, default: {{idleTimeout: 1s}}}}]"),
        )
    };
    let hashed = ursa_model::hash::hashed("default", "web", &["east"]);
    let by_hash = timeout(&format!("kind: MeshService, name: {hashed}"));
    let backend = format!("{{kind: MeshService, name: {hashed}}}");
    let route = format!("type: MeshTCPRoute\nname: r\nspec: {{to: [{{rules: [{{default: {{backendRefs: [{backend}]}}}}]}}]}}");
    for (document, verdict, text) in [
        (by_hash.clone(), ConversionStatus::ByHand, "`kuma.io/display-name: web`"),
        (route, ConversionStatus::ByHand, "synced copy"),
        (
            timeout("kind: MeshService, name: '${A}_shop_svc_80'"),
            ConversionStatus::ByHand,
            "fill in",
        ),
        (
            timeout("kind: MeshExternalService, name: e"),
            ConversionStatus::Changed,
            "also finds it elsewhere",
        ),
        (
            timeout("kind: MeshExternalService, labels: {kuma.io/origin: zone}"),
            ConversionStatus::Changed,
            "another value",
        ),
        (
            timeout("kind: Mesh").replace("v1alpha1", "v2"),
            ConversionStatus::Changed,
            "had no effect",
        ),
        (allow("$CALLER"), ConversionStatus::ByHand, "has a variable"),
        (
            allow("$CALLER").replace("Allow", "Deny"),
            ConversionStatus::Unsafe,
            "has a variable",
        ),
    ] {
        MigrationOutcome::of(&[MESH, &document]).reports(verdict, text);
    }
    MigrationOutcome::of(&[&by_hash, &machine("namesake", &hashed)]).whole();
}

#[test]
fn policy_reaches_no_more_proxies_than_in_kuma() {
    let open = "rules: [{default: {mode: Permissive}}]";
    for (target, count) in [("name: web", 0), ("namespace: shop", 0), ("name: web, namespace: shop", 1)] {
        let policy = object(
            "MeshTLS",
            "t",
            "kuma-system",
            &format!("targetRef: {{kind: Dataplane, {target}}}, {open}"),
        );
        assert_eq!(MigrationOutcome::of(&[&policy]).0.resources.len(), count, "{target}");
    }
    let with = |label: &str| format!("type: MeshTLS\nname: t\nlabels: {{{label}}}\nspec: {{{open}}}");
    MigrationOutcome::of(&[&with("kuma.io/kds-sync: disabled")]).reports(ConversionStatus::Unsafe, "reaches no zone");
    let local = with("kuma.io/origin: zone");
    MigrationOutcome::of(&[&local]).reports(ConversionStatus::Changed, "applies in all zones");
    let text = format!("{local}\n---\ntype: Zone\nname: east\n---\ntype: Zone\nname: west");
    MigrationOutcome::of(&[&text]).reports(ConversionStatus::Unsafe, "--zone");
    MigrationOutcome::in_east(&[&text])
        .whole()
        .has("resources MeshTLS t.east", "/spec/targetRef/labels", "{kuma.io/zone: east}");
}

#[test]
fn label_that_kuma_computes_changes_no_scope() {
    let with = |metadata: &str| MigrationOutcome::of(&[&object("MeshTLS", "t", metadata, "rules: [{default: {mode: Permissive}}]")]);
    let (place, role) = ("kubernetes MeshTLS t", "shop, labels: {kuma.io/policy-role: system}");
    with(role).has(place, "/metadata/namespace", "shop");
    with(&format!("{role}, creationTimestamp: '2025-01-01T00:00:00Z'")).has(place, "/metadata/namespace", "ursa-system");
    for (own, other) in [("shop", "kuma-system"), ("kuma-system", "shop")] {
        with(&format!("{own}, labels: {{k8s.kuma.io/namespace: {other}}}")).reports(ConversionStatus::Unsafe, "is not its namespace");
    }
}

#[test]
fn machine_dataplane_in_kubernetes_format_is_not_dropped() {
    let spec = "networking: {address: 192.0.2.1, inbound: [{port: 80, tags: {kuma.io/service: web}}]}";
    let with = |metadata| MigrationOutcome::of(&[&object("Dataplane", "a", metadata, spec)]);
    with("shop").reports(ConversionStatus::ByHand, "If this is a machine");
    with("kuma-system, labels: {kuma.io/env: universal}")
        .whole()
        .has("dataplanes Dataplane a", "/labels/kuma.io~1workload", "web");
}
