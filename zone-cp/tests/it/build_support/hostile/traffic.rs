//! Policies of faults, health checks, load balancing and TLS.

use proptest::{prelude::*, sample::select};
use serde_json::{Value, json};

use super::{
    caller,
    values::{decimal, duration, flag, header_name, list, number, path, pick, some_of, text},
};

fn to(kinds: &'static [&'static str], conf: BoxedStrategy<Value>) -> BoxedStrategy<Value> {
    (pick(kinds), conf)
        .prop_map(|(kind, conf)| {
            let target = match kind.as_str() {
                "Mesh" => json!({"kind": kind}),
                _ => json!({"kind": kind, "labels": {"kuma.io/display-name": "backend"}}),
            };
            json!({"to": [{"targetRef": target, "default": conf}]})
        })
        .boxed()
}

fn word(of: &'static [&'static str]) -> BoxedStrategy<Value> {
    pick(of).prop_map(|word| json!(word)).boxed()
}

pub fn faults() -> BoxedStrategy<Value> {
    let status = select(&[100_u32, 200, 204, 304, 418, 503, 599][..]);
    let abort = (status, decimal()).prop_map(|(status, of)| json!({"httpStatus": status, "percentage": of}));
    let delay = (duration(), decimal()).prop_map(|(value, of)| json!({"value": value, "percentage": of}));
    let limit = pick(&["1kbps", "5 Mbps", "18446744073709Gbps", "0kbps", "kbps"]);
    let bandwidth = (limit, decimal()).prop_map(|(limit, of)| json!({"limit": limit, "percentage": of}));
    let fault = some_of(vec![
        ("abort", abort.boxed()),
        ("delay", delay.boxed()),
        ("responseBandwidth", bandwidth.boxed()),
    ]);
    (list(fault, 3), list(caller(), 1))
        .prop_map(|(faults, matches)| json!({"rules": [{"matches": matches, "default": {"http": faults}}]}))
        .boxed()
}

pub fn health_check() -> BoxedStrategy<Value> {
    let header = || (header_name(), text()).prop_map(|(name, value)| json!({"name": name, "value": value}));
    let bytes = || word(&["", "YQ==", "not base64", "é"]);
    let tcp = some_of(vec![("disabled", flag()), ("send", bytes()), ("receive", list(bytes(), 2))]);
    let http = some_of(vec![
        ("disabled", flag()),
        ("path", path().prop_map(|path| json!(path)).boxed()),
        (
            "requestHeadersToAdd",
            some_of(vec![("set", list(header(), 1)), ("add", list(header(), 1))]),
        ),
        (
            "expectedStatuses",
            list(select(&[100, 200, 599, 600][..]).prop_map(|n| json!(n)), 2),
        ),
    ]);
    let grpc = some_of(vec![
        ("disabled", flag()),
        ("serviceName", word(&["", "a", "é\n"])),
        ("authority", word(&["", "a.test:80", "a b", "é", "\n"])),
    ]);
    let conf = some_of(vec![
        ("interval", duration()),
        ("unhealthyThreshold", number()),
        ("healthyThreshold", number()),
        ("initialJitter", duration()),
        ("intervalJitter", duration()),
        (
            "intervalJitterPercent",
            select(&[0, 1, 100, 101][..]).prop_map(|n| json!(n)).boxed(),
        ),
        ("failTrafficOnPanic", flag()),
        ("eventLogPath", word(&["/dev/null", "a"])),
        ("alwaysLogHealthCheckFailures", flag()),
        ("noTrafficInterval", duration()),
        ("reuseConnection", flag()),
        ("http", http),
        ("grpc", grpc),
    ]);
    // Use short timeouts, because Envoy accepts no other cluster until the first health check has been answered or has timed out.
    let timeout = word(&["0s", "1ms", "20ms", "soon"]);
    let conf = (conf, tcp, timeout).prop_map(|(mut conf, tcp, timeout)| {
        conf["tcp"] = tcp;
        conf["timeout"] = timeout;
        conf
    });
    to(&["Mesh", "MeshService"], conf.boxed())
}

pub fn load_balancing() -> BoxedStrategy<Value> {
    let size = || {
        select(&[0_u32, 1, 2, 3, 7, 100, 65_537, 8_000_001][..])
            .prop_map(|n| json!(n))
            .boxed()
    };
    let least = some_of(vec![("choiceCount", size()), ("activeRequestBias", decimal())]);
    let function = word(&["XXHash", "MurmurHash2"]);
    let ring = some_of(vec![("hashFunction", function), ("minRingSize", size()), ("maxRingSize", size())]);
    let maglev = some_of(vec![("tableSize", size())]);
    let kind = pick(&["RoundRobin", "LeastRequest", "RingHash", "Random", "Maglev"]);
    let turns = Just(json!({"adaptive": true})).boxed();
    let settings = some_of(vec![
        ("roundRobin", turns),
        ("leastRequest", least),
        ("ringHash", ring),
        ("maglev", maglev),
    ]);
    let balancer = (kind, settings).prop_map(|(kind, mut conf)| {
        conf["type"] = json!(kind);
        conf
    });
    let named = |name: BoxedStrategy<Value>| name.prop_map(|name| json!({"name": name})).boxed();
    let header = || header_name().prop_map(|name| json!(name)).boxed();
    let cookie = (
        header(),
        some_of(vec![("ttl", duration()), ("path", path().prop_map(|path| json!(path)).boxed())]),
    );
    let cookie = cookie.prop_map(|(name, mut cookie)| {
        cookie["name"] = name;
        cookie
    });
    let kind = pick(&["Header", "Cookie", "Connection", "QueryParameter", "FilterState"]);
    let parts = (
        named(header()),
        cookie,
        flag(),
        named(word(&["a", "é", "\n", "a b"])),
        word(&["a", "a.b", "é"]),
        flag(),
    );
    let hash = (kind, parts).prop_map(|(kind, (header, cookie, source_ip, parameter, key, terminal))| {
        json!({"type": kind, "terminal": terminal, "header": header, "cookie": cookie, "connection": {"sourceIP": source_ip},
            "queryParameter": parameter, "filterState": {"key": key}})
    });
    let tag = |weight: Option<u32>| match weight {
        Some(weight) => json!({"key": "kuma.io/workload", "weight": weight}),
        None => json!({"key": "kuma.io/workload"}),
    };
    let weight = select(&[None, Some(1_u32), Some(4_294_967_294), Some(4_294_967_295)][..]);
    let near = weight.prop_map(move |weight| json!({"affinityTags": [tag(weight)]}));
    let locality = some_of(vec![("disabled", flag()), ("localZone", near.boxed())]);
    let conf = some_of(vec![
        ("localityAwareness", locality),
        ("loadBalancer", balancer.boxed()),
        ("hashPolicies", list(hash, 2)),
    ]);
    to(&["Mesh", "MeshService"], conf)
}

pub fn tls() -> BoxedStrategy<Value> {
    let version = || word(&["TLSAuto", "TLS10", "TLS11", "TLS12", "TLS13"]);
    let ciphers = word(&[
        "ECDHE-ECDSA-AES128-GCM-SHA256",
        "ECDHE-ECDSA-CHACHA20-POLY1305",
        "ECDHE-RSA-AES256-GCM-SHA384",
    ]);
    some_of(vec![
        ("mode", word(&["Strict", "Permissive"])),
        ("tlsVersion", some_of(vec![("min", version()), ("max", version())])),
        ("tlsCiphers", list(ciphers, 3)),
    ])
    .prop_map(|conf| json!({"rules": [{"default": conf}]}))
    .boxed()
}

pub fn metrics() -> BoxedStrategy<Value> {
    let port = select(&[0_u32, 5670, 15_670, 65_535, 65_536][..]);
    let at = prop_oneof![Just("/metrics".to_owned()), Just(String::new()), path(), text()];
    let mode = pick(&["Disabled", "ProvidedTLS", "ActiveMTLSBackend"]);
    let client = prop_oneof![Just("a".to_owned()), text()];
    let prometheus = (port, at.clone(), mode, client).prop_map(|(port, path, mode, client)| {
        let prometheus = json!({"port": port, "path": path, "tls": {"mode": mode}, "clientId": client});
        json!({"type": "Prometheus", "prometheus": prometheus})
    });
    let otel = duration().prop_map(|interval| {
        let otel = json!({"backendRef": super::collector(), "refreshInterval": interval});
        json!({"type": "OpenTelemetry", "openTelemetry": otel})
    });
    let application = (at, text()).prop_map(|(path, name)| json!({"path": path, "name": name, "port": 1}));
    let backends = list(prop_oneof![3 => prometheus, 1 => otel], 3);
    (backends, list(application, 2))
        .prop_map(|(backends, applications)| json!({"default": {"backends": backends, "applications": applications}}))
        .boxed()
}

pub fn tokens() -> BoxedStrategy<Value> {
    let keys = || {
        pick(&[
            r#"{"keys":[{"kty":"RSA"}]}"#,
            r#"{"keys":[{"kty":"RSA","n":"%","e":"%"}]}"#,
            r#"{"keys":[{"kty":"EC","crv":"P-256","x":"AAAA","y":"AAAA"},{"kty":"x"},1]}"#,
            "{}",
        ])
    };
    let claim = (text(), header_name()).prop_map(|(claim, header)| json!({"claim": claim, "header": header}));
    let header = (header_name(), text()).prop_map(|(name, prefix)| json!({"name": name, "valuePrefix": prefix}));
    let texts = || list(text().prop_map(|text| json!(text)), 2);
    let from = some_of(vec![("headers", list(header, 2)), ("params", texts()), ("cookies", texts())]);
    let provider = (pick(&["a", "b", ""]), text(), texts(), keys(), from, list(claim, 2), flag()).prop_map(
        |(name, issuer, audiences, keys, from, claims, forward)| {
            json!({"name": name, "issuer": issuer, "audiences": audiences, "jwks": {"inline": keys}, "from": from,
                "claimsToHeaders": claims, "forward": forward})
        },
    );
    let requirement = some_of(vec![
        ("matches", list(super::matching(), 2)),
        ("token", word(&["Required", "Optional", "Ignored"])),
        ("providers", list(pick(&["a", "b"]).prop_map(|name| json!(name)), 2)),
    ]);
    (list(provider, 3), list(requirement, 2))
        .prop_map(|(providers, requirements)| json!({"rules": [{"default": {"providers": providers, "requirements": requirements}}]}))
        .boxed()
}
