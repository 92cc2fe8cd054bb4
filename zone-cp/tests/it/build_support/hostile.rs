//! Generates policies with values at and beyond the allowed limits.

use proptest::{prelude::*, sample::select};
use serde_json::{Value, json};
use ursa_model::{Kind, labels};

#[path = "hostile/traffic.rs"]
mod traffic;
#[path = "hostile/values.rs"]
mod values;

pub use values::arb_regex;
use values::{decimal, duration, flag, header_name, hostname, list, number, path, pick, regex, some_of, text};

/// The policy kinds that are generated.
pub const KINDS: [Kind; 18] = [
    Kind::MeshTrafficPermission,
    Kind::MeshHTTPRoute,
    Kind::MeshTimeout,
    Kind::MeshRetry,
    Kind::MeshCircuitBreaker,
    Kind::MeshRateLimit,
    Kind::MeshPassthrough,
    Kind::MeshFaultInjection,
    Kind::MeshHealthCheck,
    Kind::MeshLoadBalancingStrategy,
    Kind::MeshTLS,
    Kind::MeshAccessLog,
    Kind::MeshTCPRoute,
    Kind::MeshTrace,
    Kind::MeshProxyPatch,
    Kind::MeshMetric,
    Kind::MeshJWT,
    Kind::MeshGlobalRateLimit,
];

#[derive(Clone, Debug)]
pub struct HostilePolicy {
    pub kind: Kind,
    /// The policy's spec, which may be invalid.
    pub spec: Value,
}

fn header_match() -> BoxedStrategy<Value> {
    let kinds = || pick(&["Exact", "Present", "RegularExpression", "Absent", "Prefix"]);
    let value = prop_oneof![Just(String::new()), text(), regex()];
    (kinds(), header_name(), value)
        .prop_map(|(kind, name, value)| json!({"type": kind, "name": name, "value": value}))
        .boxed()
}

fn matching() -> BoxedStrategy<Value> {
    let on_path = (pick(&["Exact", "PathPrefix", "RegularExpression"]), prop_oneof![path(), regex()])
        .prop_map(|(kind, value)| json!({"type": kind, "value": value}));
    let query = (
        pick(&["Exact", "RegularExpression"]),
        prop_oneof![text(), path()],
        prop_oneof![text(), regex()],
    )
        .prop_map(|(kind, name, value)| json!({"type": kind, "name": name, "value": value}));
    some_of(vec![
        ("path", on_path.boxed()),
        ("method", pick(&["GET", "CONNECT", "TRACE"]).prop_map(|m| json!(m)).boxed()),
        ("queryParams", list(query, 1)),
        ("headers", list(header_match(), 2)),
    ])
}

fn backend() -> BoxedStrategy<Value> {
    let target = (
        pick(&["backend", "backend", "nowhere"]),
        select(&[0_u32, 1, 2, 2_147_483_648, 4_294_967_295][..]),
    );
    let section = pick(&["http", "http", "grpc", "tcp", "none"]);
    (target, section, any::<bool>())
        .prop_map(|((name, weight), section, labelled)| {
            let mut out = json!({"kind": "MeshService", "sectionName": section, "weight": weight});
            if labelled {
                out["labels"] = json!({labels::DISPLAY_NAME: name});
            } else {
                out["labels"] = json!({labels::DISPLAY_NAME: "backend", labels::ZONE: "east"});
            }
            out
        })
        .boxed()
}

fn rewrite() -> BoxedStrategy<Value> {
    let value = || path().prop_map(|p| json!(p)).boxed();
    (
        pick(&["ReplaceFullPath", "ReplacePrefixMatch"]),
        some_of(vec![("replaceFullPath", value()), ("replacePrefixMatch", value())]),
    )
        .prop_map(|(kind, mut out)| {
            out["type"] = json!(kind);
            out
        })
        .boxed()
}

fn filter() -> BoxedStrategy<Value> {
    let value = (header_name(), text()).prop_map(|(name, value)| json!({"name": name, "value": value}));
    let modifier = some_of(vec![
        ("set", list(value.clone(), 1)),
        ("add", list(value, 1)),
        ("remove", list(header_name().prop_map(|n| json!(n)), 1)),
    ]);
    let host = || hostname().prop_map(|h| json!(h)).boxed();
    let redirect = some_of(vec![
        ("scheme", pick(&["http", "https"]).prop_map(|s| json!(s)).boxed()),
        ("hostname", host()),
        ("path", rewrite()),
        ("port", number()),
        (
            "statusCode",
            select(&[301, 302, 303, 307, 308, 200, 0][..]).prop_map(|c| json!(c)).boxed(),
        ),
    ]);
    let url = some_of(vec![("hostname", host()), ("path", rewrite())]);
    let mirror = (decimal(), backend()).prop_map(|(percentage, backend)| json!({"percentage": percentage, "backendRef": backend}));
    let of = |kind: &'static str, field: &'static str, inner: BoxedStrategy<Value>| {
        inner.prop_map(move |inner| json!({"type": kind, field: inner})).boxed()
    };
    prop_oneof![
        of("RequestHeaderModifier", "requestHeaderModifier", modifier.clone()),
        of("ResponseHeaderModifier", "responseHeaderModifier", modifier),
        of("RequestRedirect", "requestRedirect", redirect),
        of("URLRewrite", "urlRewrite", url),
        of("RequestMirror", "requestMirror", mirror.boxed()),
    ]
    .boxed()
}

fn route() -> BoxedStrategy<Value> {
    let rule = (
        prop::collection::vec(matching(), 1..=1),
        prop::collection::vec(filter(), 0..=2),
        prop::collection::vec(backend(), 0..=3),
    )
        .prop_map(|(matches, filters, backends)| json!({"matches": matches, "default": {"filters": filters, "backendRefs": backends}}));
    let to = |rules: Vec<Value>| json!({"targetRef": {"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend"}}, "rules": rules});
    prop::collection::vec(rule, 1..=1)
        .prop_map(move |rules| json!({"to": [to(rules)]}))
        .boxed()
}

fn caller() -> BoxedStrategy<Value> {
    let id = prop_oneof![
        pick(&[
            "spiffe://a",
            "spiffe://a/b",
            "spiffe://a_b.c-d/e/F.g",
            "spiffe://",
            "spiffe://a/",
            "x",
            ""
        ]),
        Just(format!("spiffe://a/{}", "b".repeat(2037)))
    ];
    some_of(vec![
        (
            "spiffeID",
            (pick(&["Exact", "Prefix"]), id)
                .prop_map(|(kind, value)| json!({"type": kind, "value": value}))
                .boxed(),
        ),
        ("sni", hostname().prop_map(|value| json!({"type": "Exact", "value": value})).boxed()),
    ])
}

fn permission() -> BoxedStrategy<Value> {
    some_of(vec![
        ("deny", list(caller(), 2)),
        ("allowWithShadowDeny", list(caller(), 2)),
        ("allow", list(caller(), 2)),
    ])
    .prop_map(|conf| json!({"rules": [{"default": conf}]}))
    .boxed()
}

fn timeout() -> BoxedStrategy<Value> {
    let http = some_of(vec![
        ("requestTimeout", duration()),
        ("streamIdleTimeout", duration()),
        ("maxStreamDuration", duration()),
        ("maxConnectionDuration", duration()),
        ("requestHeadersTimeout", duration()),
    ]);
    let conf = some_of(vec![("connectionTimeout", duration()), ("idleTimeout", duration()), ("http", http)]);
    (conf, any::<bool>(), list(caller(), 1))
        .prop_map(|(conf, outbound, matches)| {
            if outbound {
                json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]})
            } else {
                json!({"rules": [{"matches": matches, "default": conf}]})
            }
        })
        .boxed()
}

fn retry() -> BoxedStrategy<Value> {
    let back_off = || some_of(vec![("baseInterval", duration()), ("maxInterval", duration())]);
    let reset = (header_name(), pick(&["Seconds", "UnixTimestamp"])).prop_map(|(name, format)| json!({"name": name, "format": format}));
    let limited = move || some_of(vec![("resetHeaders", list(reset.clone(), 2)), ("maxInterval", duration())]);
    let predicate = (
        pick(&["OmitPreviousHosts", "OmitHostsWithTags", "OmitPreviousPriorities"]),
        -1..4_i32,
    )
        .prop_map(|(kind, often)| json!({"predicate": kind, "tags": {"a": "b"}, "updateFrequency": often}));
    let on = |of: &'static [&'static str]| list(pick(of).prop_map(|c| json!(c)), 3);
    let http = some_of(vec![
        ("numRetries", number()),
        ("perTryTimeout", duration()),
        ("backOff", back_off()),
        ("rateLimitedBackOff", limited()),
        ("retryOn", on(&["5xx", "GatewayError", "HttpMethodGet", "503", "100", "511"])),
        ("retriableResponseHeaders", list(header_match(), 1)),
        ("retriableRequestHeaders", list(header_match(), 1)),
        ("hostSelection", list(predicate, 2)),
        (
            "hostSelectionMaxAttempts",
            select(&[0_i64, 1, i64::MAX][..]).prop_map(|n| json!(n)).boxed(),
        ),
    ]);
    let grpc = some_of(vec![
        ("numRetries", number()),
        ("perTryTimeout", duration()),
        ("backOff", back_off()),
        ("rateLimitedBackOff", limited()),
        ("retryOn", on(&["Canceled", "Unavailable"])),
    ]);
    let tcp = some_of(vec![("maxConnectAttempt", number())]);
    some_of(vec![("tcp", tcp), ("http", http), ("grpc", grpc)])
        .prop_map(|conf| json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]}))
        .boxed()
}

fn breaker() -> BoxedStrategy<Value> {
    let limits = some_of(vec![
        ("maxConnections", number()),
        ("maxConnectionPools", number()),
        ("maxPendingRequests", number()),
        ("maxRetries", number()),
        ("maxRequests", number()),
    ]);
    let consecutive = || some_of(vec![("consecutive", number())]);
    let detectors = some_of(vec![
        ("totalFailures", consecutive()),
        ("gatewayFailures", consecutive()),
        ("localOriginFailures", consecutive()),
        (
            "successRate",
            some_of(vec![
                ("minimumHosts", number()),
                ("requestVolume", number()),
                ("standardDeviationFactor", decimal()),
            ]),
        ),
        (
            "failurePercentage",
            some_of(vec![
                ("minimumHosts", number()),
                ("requestVolume", number()),
                ("threshold", number()),
            ]),
        ),
    ]);
    let outliers = (
        some_of(vec![
            ("disabled", flag()),
            ("interval", duration()),
            ("baseEjectionTime", duration()),
            ("maxEjectionPercent", number()),
            ("splitExternalAndLocalErrors", flag()),
            ("healthyPanicThreshold", decimal()),
        ]),
        detectors,
    )
        .prop_map(|(mut out, detectors)| {
            out["detectors"] = detectors;
            out
        });
    (
        some_of(vec![("connectionLimits", limits), ("outlierDetection", outliers.boxed())]),
        any::<bool>(),
    )
        .prop_map(|(conf, outbound)| {
            if outbound {
                json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]})
            } else {
                json!({"rules": [{"default": conf}]})
            }
        })
        .boxed()
}

fn rate_limit() -> BoxedStrategy<Value> {
    let rate = || {
        (number(), duration())
            .prop_map(|(num, interval)| json!({"num": num, "interval": interval}))
            .boxed()
    };
    let header = || (header_name(), text()).prop_map(|(name, value)| json!({"name": name, "value": value}));
    let headers = || some_of(vec![("set", list(header(), 2)), ("add", list(header(), 2))]);
    let status = select(&[1_u32, 100, 200, 399, 418, 425, 429, 503, 511, 599][..])
        .prop_map(|n| json!(n))
        .boxed();
    let http = some_of(vec![
        ("disabled", flag()),
        ("requestRate", rate()),
        ("onRateLimit", some_of(vec![("status", status), ("headers", headers())])),
    ]);
    let tcp = some_of(vec![("disabled", flag()), ("connectionRate", rate())]);
    some_of(vec![("http", http), ("tcp", tcp)])
        .prop_map(|local| json!({"targetRef": {"kind": "Dataplane"}, "rules": [{"default": {"local": local}}]}))
        .boxed()
}

fn global_rate_limit() -> BoxedStrategy<Value> {
    let interval = pick(&["999ms", "1s", "60s", "744h", "745h"]);
    let rate = (number(), interval).prop_map(|(num, interval)| json!({"num": num, "interval": interval}));
    let header = (header_name(), text()).prop_map(|(name, value)| json!({"name": name, "value": value}));
    let headers = some_of(vec![("set", list(header, 2))]);
    let http = some_of(vec![
        ("disabled", flag()),
        ("requestRate", rate.boxed()),
        ("onRateLimit", some_of(vec![("headers", headers)])),
    ]);
    let mode = pick(&["Limit", "Shadow"]).prop_map(|mode| json!(mode)).boxed();
    some_of(vec![("http", http), ("mode", mode)])
        .prop_map(|conf| json!({"targetRef": {"kind": "Dataplane"}, "rules": [{"default": conf}]}))
        .boxed()
}

fn passthrough() -> BoxedStrategy<Value> {
    let domain = pick(&["a.test", "A_b.test.", "*.a.test", "*", "*.*", "a b", "-a", "xn--e1afmkfd.test"]).prop_map(|name| ("Domain", name));
    let ip = pick(&[
        "0.0.0.0",
        "10.0.0.1",
        "241.0.0.1",
        "255.255.255.255",
        "::",
        "::1",
        "::ffff:1.2.3.4",
        "fe80::1%1",
    ])
    .prop_map(|ip| ("IP", ip));
    let network =
        pick(&["0.0.0.0/0", "10.1.2.3/8", "10.0.0.1/32", "::/0", "2001:db8::1/64", "10.0.0.0/33"]).prop_map(|cidr| ("CIDR", cidr));
    let port = select(&[None, None, Some(0_u32), Some(1), Some(80), Some(65_535), Some(65_536)][..]);
    let protocol = pick(&["tcp", "tls", "http", "http2", "grpc", "mysql"]);
    let one = (prop_oneof![domain, ip, network], port, protocol).prop_map(|((kind, value), port, protocol)| {
        let mut out = json!({"type": kind, "value": value, "protocol": protocol});
        if let Some(port) = port {
            out["port"] = json!(port);
        }
        out
    });
    some_of(vec![
        (
            "passthroughMode",
            pick(&["Matched", "Matched", "Matched", "All", "None"])
                .prop_map(|m| json!(m))
                .boxed(),
        ),
        ("appendMatch", list(one, 3)),
    ])
    .prop_map(|conf| json!({"default": conf}))
    .boxed()
}

fn collector() -> Value {
    json!({"kind": "MeshOpenTelemetryBackend", "labels": {labels::DISPLAY_NAME: "collector"}})
}

fn access_log() -> BoxedStrategy<Value> {
    let field = || (text(), text()).prop_map(|(key, value)| json!({"key": key, "value": value}));
    let plain = (text(), any::<bool>()).prop_map(|(plain, omit)| json!({"type": "Plain", "plain": plain, "omitEmptyValues": omit}));
    let fields = list(field(), 3).prop_map(|fields| json!({"type": "Json", "json": fields}));
    let path = pick(&["/dev/null", "/dev/null", "/dev/null", "null", "/tmp/"]);
    let file =
        (path, prop_oneof![plain, fields]).prop_map(|(path, format)| json!({"type": "File", "file": {"path": path, "format": format}}));
    let body = prop_oneof![
        text().prop_map(|text| json!(text)),
        text().prop_map(|text| json!({"kvlistValue": {"values": [{"key": text, "value": {"stringValue": text}}]}})),
        Just(json!({"intValue": "x"})),
    ];
    let otel = (body, text()).prop_map(|(body, value)| {
        let attributes = json!([{"key": "a.b", "value": value}]);
        json!({"type": "OpenTelemetry", "openTelemetry": {"backendRef": collector(), "body": body, "attributes": attributes}})
    });
    let caller = list(caller(), 1);
    (list(prop_oneof![3 => file, 1 => otel], 2), caller, any::<bool>())
        .prop_map(|(backends, matches, outbound)| {
            if outbound {
                json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"backends": backends}}]})
            } else {
                json!({"rules": [{"matches": matches, "default": {"backends": backends}}]})
            }
        })
        .boxed()
}

fn tcp_route() -> BoxedStrategy<Value> {
    let to = json!({"kind": "MeshService", "labels": {labels::DISPLAY_NAME: "backend"}});
    list(backend(), 4)
        .prop_map(move |backends| json!({"to": [{"targetRef": to, "rules": [{"default": {"backendRefs": backends}}]}]}))
        .boxed()
}

fn trace() -> BoxedStrategy<Value> {
    let url = pick(&[
        "http://127.0.0.1:9/api/v2/spans",
        "http://a.test:65535/a",
        "http://[::1]/a",
        "http://a",
        "http://a.test:0/a",
        "http://127.0.0.1:9",
    ]);
    let zipkin =
        (url.clone(), any::<bool>()).prop_map(|(url, flag)| json!({"type": "Zipkin", "zipkin": {"url": url, "sharedSpanContext": flag}}));
    let datadog = (url, any::<bool>()).prop_map(|(url, flag)| json!({"type": "Datadog", "datadog": {"url": url, "splitService": flag}}));
    let otel = Just(json!({"type": "OpenTelemetry", "openTelemetry": {"backendRef": collector()}}));
    let sampling = some_of(vec![("overall", decimal()), ("client", decimal()), ("random", decimal())]);
    let literal = (text(), text()).prop_map(|(name, value)| json!({"name": name, "literal": value}));
    let header = (text(), header_name(), text())
        .prop_map(|(name, header, default)| json!({"name": name, "header": {"name": header, "default": default}}));
    let backend = prop_oneof![2 => zipkin, 1 => datadog, 1 => otel];
    (
        backend,
        some_of(vec![("sampling", sampling), ("tags", list(prop_oneof![literal, header], 2))]),
    )
        .prop_map(|(backend, mut conf)| {
            conf["backends"] = json!([backend]);
            json!({"default": conf})
        })
        .boxed()
}

/// Generates two kinds of proxy patches: valid ones that Envoy accepts, and ones that the control plane cannot apply. Other patches are
/// left out, because the test cannot predict how Envoy reacts to them.
fn patch() -> BoxedStrategy<Value> {
    let router = json!({"name": "envoy.filters.http.router"});
    let buffer = "name: b\ntypedConfig: {'@type': type.googleapis.com/envoy.extensions.filters.http.buffer.v3.Buffer, maxRequestBytes: 5}";
    let all = vec![
        json!({"cluster": {"operation": "Patch", "value": "connectTimeout: 0.5s"}}),
        json!({"cluster": {"operation": "Patch", "value": "connectTimeout: soon"}}),
        json!({"cluster": {"operation": "Patch", "jsonPatches": [{"op": "replace", "path": "/none/there", "value": 1}]}}),
        json!({"cluster": {"operation": "Add", "value": "name: mine"}}),
        json!({"listener": {"operation": "Add", "value": "{}"}}),
        json!({"httpFilter": {"match": router, "operation": "AddBefore", "value": buffer}}),
        json!({"httpFilter": {"match": {"name": "none"}, "operation": "AddAfter", "value": buffer}}),
        json!({"httpFilter": {"operation": "Patch", "match": router, "value": buffer}}),
        json!({"networkFilter": {"operation": "Remove", "match": {"name": "none"}}}),
        json!({"virtualHost": {"operation": "Patch", "jsonPatches": [{"op": "add", "path": "/includeAttemptCountInResponse", "value": true}]}}),
        json!({"virtualHost": {"operation": "Patch", "value": "includeRequestAttemptCount: true"}}),
        json!({"virtualHost": {"operation": "Add"}}),
    ];
    list(select(all), 4)
        .prop_map(|all| json!({"default": {"appendModifications": all}}))
        .boxed()
}

pub fn arb_policy() -> BoxedStrategy<HostilePolicy> {
    let of = |kind: Kind, spec: BoxedStrategy<Value>| spec.prop_map(move |spec| HostilePolicy { kind, spec }).boxed();
    prop_oneof![
        4 => of(Kind::MeshTrafficPermission, permission()),
        8 => of(Kind::MeshHTTPRoute, route()),
        3 => of(Kind::MeshTimeout, timeout()),
        5 => of(Kind::MeshRetry, retry()),
        4 => of(Kind::MeshCircuitBreaker, breaker()),
        6 => of(Kind::MeshRateLimit, rate_limit()),
        5 => of(Kind::MeshPassthrough, passthrough()),
        6 => of(Kind::MeshFaultInjection, traffic::faults()),
        12 => of(Kind::MeshHealthCheck, traffic::health_check()),
        12 => of(Kind::MeshLoadBalancingStrategy, traffic::load_balancing()),
        3 => of(Kind::MeshTLS, traffic::tls()),
        5 => of(Kind::MeshAccessLog, access_log()),
        2 => of(Kind::MeshTCPRoute, tcp_route()),
        5 => of(Kind::MeshTrace, trace()),
        2 => of(Kind::MeshProxyPatch, patch()),
        4 => of(Kind::MeshMetric, traffic::metrics()),
        8 => of(Kind::MeshJWT, traffic::tokens()),
        4 => of(Kind::MeshGlobalRateLimit, global_rate_limit()),
    ]
    .boxed()
}
