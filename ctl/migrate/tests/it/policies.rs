//! The scope, the precedence and the settings of policies.
use serde_json::{Value, json};
use ursa_migrate::{ConversionStatus, MigrationOptions};
use ursa_model::Kind;
use ursa_runtime::document::from_yaml;

use crate::outcome::{MESH, MigrationOutcome, machine, object};

fn timeout(name: &str, top: &str, to: &str, seconds: u32) -> String {
    format!(
        "type: MeshTimeout\nname: {name}\nspec: {{targetRef: {{kind: {top}}}, to: [{{targetRef: {{kind: {to}}}, default: {{idleTimeout: {seconds}s}}}}]}}"
    )
}

#[test]
fn converted_policy_names_preserve_precedence() {
    let tops = [
        "MeshServiceSubset, name: web, tags: {v: a}",
        "MeshService, name: web",
        "MeshSubset, tags: {v: a}",
    ];
    for names in ["abc", "acb", "bac", "bca", "cab", "cba"] {
        let all = Vec::from_iter(
            (1..)
                .zip(names.chars().zip(tops))
                .map(|(rank, (name, top))| timeout(&name.to_string(), top, "Mesh", rank)),
        );
        let mut got = MigrationOutcome::of(&[&all.join("\n---\n")]).whole().0.resources;
        got.sort_by_key(|new| new.name.clone());
        assert_eq!(
            Value::from_iter(got.iter().map(|new| new.spec["to"][0]["default"]["idleTimeout"].clone())),
            json!(["1s", "2s", "3s"])
        );
        assert_eq!(got[0].name == "a", names == "abc");
    }
}

#[test]
fn precedence_that_names_cannot_preserve_is_reported() {
    let default = timeout("mesh-timeout-all-default", "Mesh", "Mesh", 1);
    MigrationOutcome::of(&[&default, &timeout("z", "Mesh", "Mesh", 2)])
        .reports(ConversionStatus::Changed, "wins over mesh-timeout-all-default");
    for harmless in [timeout("a", "Mesh", "Mesh", 2), timeout("z", "Mesh", "Mesh", 1)] {
        assert!(
            !MigrationOutcome::of(&[&default, &harmless])
                .file("report.txt")
                .contains("wins over")
        );
    }
    let (wide, narrow) = (
        timeout("wide", "MeshService, name: web", "Mesh", 1),
        timeout("narrow", "MeshSubset, tags: {v: a}", "MeshService, name: db", 2),
    );
    MigrationOutcome::of(&[&wide, &narrow]).reports(ConversionStatus::Changed, "wins over wide");
}

#[test]
fn policy_keeps_the_scope_of_its_namespace_in_both_forms() {
    let policy = |name, to: &str| {
        object(
            "MeshTimeout",
            name,
            "shop",
            &format!("to: [{{targetRef: {{kind: MeshService, {to}}}, default: {{idleTimeout: 1s}}}}]"),
        )
    };
    let text = [
        policy("producer", "name: web"),
        policy("consumer", "labels: {kuma.io/display-name: web}"),
    ]
    .join("\n---\n");
    let got = MigrationOutcome::of_files(
        &[("a.yaml", &text)],
        &MigrationOptions {
            global: true,
            zone: Some("east".into()),
            ..MigrationOptions::default()
        },
    )
    .whole();
    got.has(
        "resources MeshTimeout consumer.shop.east",
        "/spec/targetRef/labels",
        "{k8s.kuma.io/namespace: shop, kuma.io/zone: east}",
    );
    got.has("resources MeshTimeout producer.shop.east", "/spec/targetRef", "null");
    got.has(
        "resources MeshTimeout producer.shop.east",
        "/spec/to/0/targetRef/labels/k8s.kuma.io~1namespace",
        "shop",
    );
    // In its own namespace, Ursa would apply the consumer's policy to the callers of all namespaces.
    let got = MigrationOutcome::of(&[&text]).whole();
    got.has("kubernetes MeshTimeout producer", "/metadata/namespace", "shop");
    got.has(
        "kubernetes MeshTimeout consumer.shop",
        "/spec/targetRef/labels",
        "{k8s.kuma.io/namespace: shop}",
    );
}

/// Policies that Ursa refuses: the kind, the spec, a JSON pointer into the converted spec, and the value there.
const FORMS: [(Kind, &str, &str, &str); 6] = [
    (
        Kind::MeshTLS,
        "{from: [{targetRef: {kind: Mesh}, default: {mode: Strict}}]}",
        "/rules/0/default/mode",
        "Strict",
    ),
    (
        Kind::MeshFaultInjection,
        "{from: [{targetRef: {kind: MeshSubset, tags: {v: a}}, default: {http: [{abort: {httpStatus: 500, percentage: 5}}]}}]}",
        "/rules/0/matches/0/spiffeID/value",
        "spiffe://default/web",
    ),
    (
        Kind::MeshRateLimit,
        "{from: [{targetRef: {kind: Mesh}, default: {local: {tcp: {disabled: true}}}}]}",
        "/targetRef/kind",
        "Dataplane",
    ),
    (
        Kind::MeshTrace,
        "{default: {backends: [{type: OpenTelemetry, openTelemetry: {endpoint: 'otel:4317'}}]}}",
        "/default/backends/0/openTelemetry/backendRef/labels",
        "{kuma.io/display-name: otel-4317}",
    ),
    (
        Kind::MeshLoadBalancingStrategy,
        "{to: [{targetRef: {kind: Mesh}, default: {loadBalancer: {type: Maglev, maglev: {hashPolicies: [{type: Header, header: {name: a}}]}}}}]}",
        "/to/0/default/hashPolicies/0/type",
        "Header",
    ),
    (
        Kind::MeshTimeout,
        "{targetRef: {kind: MeshHTTPRoute, name: r}, to: [{targetRef: {kind: Mesh}, default: {http: {requestTimeout: 1s}}}]}",
        "/to/0/targetRef",
        "{kind: MeshHTTPRoute, labels: {kuma.io/display-name: r}}",
    ),
];

#[test]
fn kuma_2_spec_error_suggests_ursactl_migrate() {
    for (kind, spec, pointer, wanted) in FORMS {
        let refusal = kind.written(&from_yaml(spec).unwrap()).unwrap_err().to_string();
        assert!(refusal.contains("ursactl migrate"), "{refusal}");
        let got = MigrationOutcome::of(&[MESH, &machine("w", "web, v: a"), &format!("type: {kind}\nname: a\nspec: {spec}")]).whole();
        got.has(&format!("resources {kind} a"), &format!("/spec{pointer}"), wanted);
    }
}

#[test]
fn unknown_field_is_reported_wherever_it_is() {
    for (kind, spec, ..) in FORMS {
        for (at, _) in spec.match_indices('{') {
            let text = format!("type: {kind}\nname: a\nspec: {}surprise: [1], {}", &spec[..=at], &spec[at + 1..]);
            let got = MigrationOutcome::of(&[&machine("w", "web, v: a"), &text]);
            let verdict = match kind {
                Kind::MeshTLS => ConversionStatus::Unsafe,
                // Kuma ignores an unknown setting.
                _ if spec[..at].contains("default:") => ConversionStatus::Changed,
                _ => ConversionStatus::ByHand,
            };
            got.reports(verdict, "surprise");
        }
    }
}

#[test]
fn unconverted_policy_report_names_its_replacement() {
    MigrationOutcome::of(&["type: Retry\nname: a"]).reports(ConversionStatus::ByHand, "MeshRetry");
    MigrationOutcome::of(&[&object("MeshOPA", "a", "shop", "")]).reports(ConversionStatus::Unsafe, "external authorization");
    let patch = "default: {appendModifications: [{cluster: {operation: Remove, match: {name: web_shop_svc_80}}}]}";
    MigrationOutcome::of(&[&object("MeshProxyPatch", "a", "shop", patch)]).reports(ConversionStatus::ByHand, "cluster.match.name");
}

#[test]
fn older_policies_for_resilience_become_their_successors() {
    for (kind, conf, wanted) in [
        (
            "Timeout",
            "connect_timeout: 2s, tcp: {idleTimeout: 1h}, http: {requestTimeout: 5s}",
            "{connectionTimeout: 2s, idleTimeout: 1h, http: {requestTimeout: 5s}}",
        ),
        (
            "Retry",
            "http: {numRetries: 2, retriableStatusCodes: [500], retriableMethods: [GET]}",
            "{http: {numRetries: 2, retryOn: [GatewayError, ConnectFailure, RefusedStream, '500', HttpMethodGet]}}",
        ),
        (
            "Retry",
            "http: {retryOn: [all_5xx, retriable_4xx]}, grpc: {retryOn: [cancelled]}, tcp: {maxConnectAttempts: 3}",
            "{http: {retryOn: [5xx, Retriable4xx]}, grpc: {retryOn: [Canceled]}, tcp: {maxConnectAttempt: 3}}",
        ),
        (
            "CircuitBreaker",
            "thresholds: {maxRetries: 3}",
            "{connectionLimits: {maxRetries: 3}}",
        ),
        (
            "CircuitBreaker",
            "detectors: {totalErrors: {}, standardDeviation: {factor: 1.9}}",
            "{outlierDetection: {detectors: {totalFailures: {}, successRate: {standardDeviationFactor: '1.9'}}}}",
        ),
        ("HealthCheck", "interval: 9s", "{interval: 9s, tcp: {}}"),
        (
            "HealthCheck",
            "interval: 9s, http: {path: /up}",
            "{interval: 9s, http: {path: /up}}",
        ),
    ] {
        let ends = "sources: [{match: {kuma.io/service: '*'}}]\ndestinations: [{match: {kuma.io/service: db}}]";
        let with = |more: &str| MigrationOutcome::of(&[&format!("type: {kind}\nname: a\n{ends}\nconf: {{{conf}{more}}}")]);
        let (got, place) = (with("").whole(), format!("resources Mesh{kind} a"));
        got.has(&place, "/spec/to/0/default", wanted);
        got.has(&place, "/spec/to/0/targetRef/labels", "{kuma.io/display-name: db}");
        with(", typo: 1").reports(
            if kind == "HealthCheck" {
                ConversionStatus::ByHand
            } else {
                ConversionStatus::Changed
            },
            "typo",
        );
    }
}

#[test]
fn report_names_kuma_2_behaviour_that_a_document_relies_on() {
    let patch = "default: {appendModifications: [{virtualHost: {operation: Add, value: 'routes: [{route: {cluster: db_shop_svc_80}}]'}}]}";
    MigrationOutcome::of(&[&object("MeshProxyPatch", "p", "shop", patch)]).reports(ConversionStatus::ByHand, "cluster db_shop_svc_80");
    let names = "type: HostnameGenerator\nname: h\nspec: {selector: {meshService: {}}, template: a.test, extension: {type: Route53}}";
    MigrationOutcome::of(&[names]).reports(ConversionStatus::ByHand, "publish them");
    MigrationOutcome::of(&["apiVersion: v1\nkind: Service\nmetadata: {name: a}"]).reports(ConversionStatus::Changed, "--namespace");
    MigrationOutcome::of(&[&MESH.replace("mtls: {", "mtls: {mode: permissive, ")]).reports(ConversionStatus::Changed, "`mtls.mode`");
    MigrationOutcome::of(&["type: Mesh\nname: a\nmtls: {mode: STRICT}"]).reports(ConversionStatus::Unsafe, "`mtls.mode`");
}

#[test]
fn error_suggests_migrate_only_for_values_that_kuma_2_allows() {
    let backend = "to: [{targetRef: {kind: Mesh}, rules: [{default: {backendRefs: [{kind: MeshServiceSubset}]}}]}]";
    let hash = "to: [{targetRef: {kind: Mesh}, default: {hashPolicies: [{type: SourceIP}]}}]";
    let mut cases = vec![
        (Kind::MeshTCPRoute, backend, true),
        (Kind::MeshLoadBalancingStrategy, hash, true),
        (Kind::MeshTimeout, "from: [{targetRef: {kind: MeshService}}]", true),
        (Kind::MeshTimeout, "targetRef: {kind: MeshHTTPRoute}", true),
        (Kind::MeshTimeout, "targetRef: {kind: MeshGateway}", true),
        (Kind::MeshRateLimit, "rules: [{default: {local: {tcp: {disabled: true}}}}]", true),
        (Kind::Dataplane, "networking: {gateway: {type: BUILTIN}}", true),
        (Kind::Dataplane, "networking: {outbound: [{port: 1, service: a}]}", true),
        (
            Kind::Dataplane,
            "networking: {transparentProxying: {redirectPortInboundV6: 1}}",
            true,
        ),
    ];
    for kind in ursa_model::kind::ALL.iter().filter(|kind| kind.descriptor().policy.is_some()) {
        cases.push((*kind, "targetRef: {kind: MeshSubset}", true));
        cases.push((*kind, "targetRef: {kind: MeshService, labels: {a: b}}", true));
        cases.push((*kind, "targetRef: {kind: Shelf}", false));
    }
    for (kind, spec, is_named) in cases {
        let refusal = kind.written(&from_yaml(spec).unwrap()).unwrap_err().to_string();
        assert_eq!(refusal.contains("ursactl migrate"), is_named, "{kind} {spec}: {refusal}");
    }
}

#[test]
fn older_limits_faults_and_templates_become_their_successors() {
    let ends = "sources: [{match: {kuma.io/service: web}}]\ndestinations: [{match: {kuma.io/service: db, kuma.io/protocol: http}}]";
    for (kind, conf, wanted) in [
        (
            "RateLimit",
            "http: {requests: 5, interval: 1s, onRateLimit: {headers: [{key: A, value: b}]}}",
            "local: {http: {requestRate: {num: 5, interval: 1s}, onRateLimit: {status: 429, headers: {set: [{name: a, value: b}]}}}}",
        ),
        (
            "FaultInjection",
            "abort: {httpStatus: 500, percentage: 0.5}",
            "http: [{abort: {httpStatus: 500, percentage: '0.5'}}]",
        ),
    ] {
        let got = MigrationOutcome::of(&[MESH, &format!("type: {kind}\nname: a\n{ends}\nconf: {{{conf}}}")]).whole();
        let place = format!("resources Mesh{kind} a");
        got.has(&place, "/spec/targetRef/labels", "{kuma.io/service: db}");
        got.has(&place, "/spec/rules/0/matches/0/spiffeID/value", "spiffe://default/web");
        got.has(&place, "/spec/rules/0/default", wanted);
    }
    let template = "type: ProxyTemplate\nname: a\nselectors: [{match: {kuma.io/service: '*'}}]
conf: {imports: [default-proxy], modifications: [{cluster: {operation: patch, value: 'connectTimeout: 1s'}}]}";
    MigrationOutcome::of(&[template]).whole().has(
        "resources MeshProxyPatch a",
        "/spec/default/appendModifications/0/cluster/operation",
        "Patch",
    );
    MigrationOutcome::of(&[template, &template.replace("name: a", "name: b")]).reports(ConversionStatus::ByHand, "one template");
    MigrationOutcome::of(&[&template.replace("default-proxy", "")]).reports(ConversionStatus::ByHand, "must import");
}

#[test]
fn only_the_settings_that_kuma_ignores_are_left_out() {
    let retry = |http: &str| {
        MigrationOutcome::of(&[&format!(
            "type: MeshRetry\nname: a\nspec: {{to: [{{default: {{http: {{{http}}}}}}}]}}"
        )])
    };
    let got = retry("tries: 2, retryOn: [5xx, connect-failure, GatewayError]").whole();
    got.has(
        "resources MeshRetry a",
        "/spec/to/0/default/http",
        "{retryOn: [5xx, ConnectFailure, GatewayError]}",
    );
    got.reports(ConversionStatus::Changed, "`default.http.tries` is left out");
    retry("NumRetries: 2, perTryTimeout: 1s").reports(ConversionStatus::ByHand, "NumRetries");
    retry("tries: 2").reports(ConversionStatus::ByHand, "Ursa refuses");
}
