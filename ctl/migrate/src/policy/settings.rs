//! Converts the few settings of policies that Ursa spells differently, and reports those that have another effect.
use serde_json::{Value, json};
use ursa_model::{Kind, labels::DISPLAY_NAME};

use super::patches;
use crate::{
    conversion::Conversion,
    fields::{Result, dns_label, host_and_port, list, list_mut, scalar, set, take, take_list, take_text, text},
    model::{ConvertedResource, KumaResource, PROTECTING},
};

/// The settings that have another effect in Ursa: the kind, a JSON pointer into `default`, and the note.
const DIFFERENCES: [(&str, &str, &str); 7] = [
    (
        "MeshAccessLog",
        "/backends",
        "Logs name services and clusters as Ursa does, and not by their tags.",
    ),
    ("MeshRetry", "/grpc", "Retries have a budget."),
    (
        "MeshFaultInjection",
        "/http",
        "If several policies apply to a call, only the faults of the most specific one happen.",
    ),
    ("MeshHealthCheck", "/initialJitter", "`initialJitter` has no effect."),
    (
        "MeshLoadBalancingStrategy",
        "/localityAwareness/crossZone/failoverThreshold",
        "A `failoverThreshold` above 50 % applies as written, and not as 100 %.",
    ),
    (
        "MeshPassthrough",
        "/appendMatch",
        "Any matching entry allows a connection, and `tcp` also matches TLS.",
    ),
    (
        "MeshRetry",
        "/http",
        "Retries have a budget. Without `retryOn`, a new mesh retries only failed connections, and no status.",
    ),
];

/// Converts the value of a `default`.
pub(super) fn convert(conversion: &mut Conversion<'_>, old: &KumaResource, kind: Kind, conf: &mut Value) -> Result {
    if kind == Kind::MeshProxyPatch {
        return patches::convert(conversion, old, conf);
    }
    quote_fractions(conf);
    let is_initial = old.name == format!("mesh-retry-all-{}", old.mesh);
    for (_, _, note) in DIFFERENCES
        .iter()
        .filter(|(of, at, _)| *of == kind.name() && old.kind != "Retry" && !is_initial && conf.pointer(at).is_some())
    {
        conversion.changed(old, *note);
    }
    for backend in list_mut(conf, "/backends") {
        // Before Kuma 2.3, a backend had no type.
        let types = [
            ("file", "File"),
            ("tcp", "Tcp"),
            ("zipkin", "Zipkin"),
            ("datadog", "Datadog"),
            ("openTelemetry", "OpenTelemetry"),
        ];
        if let Some((_, name)) = types
            .iter()
            .find(|(field, _)| backend["type"].is_null() && backend[field].is_object())
        {
            set(backend, "type", json!(name));
        }
        if let Some(format) = backend.pointer_mut("/file/format").filter(|format| format["type"].is_null()) {
            let name = if format["json"].is_null() { "Plain" } else { "Json" };
            set(format, "type", json!(name));
        }
        if let Some(endpoint) = take_text(backend, "openTelemetry.endpoint") {
            set(backend, "openTelemetry.backendRef", collector(conversion, old, &endpoint));
        }
        for key in list_mut(backend, "/openTelemetry/attributes")
            .iter_mut()
            .filter_map(|attribute| attribute.get_mut("key"))
        {
            let plain = text(key).to_lowercase().replace('-', "_");
            if *key != plain {
                conversion.changed(old, format!("The attribute {key} is now `{plain}`."));
                *key = json!(plain);
            }
        }
        if backend["type"] == "Tcp" {
            conversion.by_hand(old, "Ursa sends no logs to a `Tcp` backend: use `OpenTelemetry` or `File`.");
        }
        if backend["prometheus"]["tls"]["mode"] == "ProvidedTLS" {
            conversion.changed(old, "A sidecar without a certificate for metrics serves none, and not plain text.");
        }
        if backend["prometheus"]["tls"]["mode"] == "ActiveMTLSBackend" {
            conversion.changed(old, "The scraper of metrics needs a certificate of the mesh.");
        }
    }
    if ["min", "max"]
        .iter()
        .any(|end| ["TLS10", "TLS11"].contains(&text(&conf["tlsVersion"][end])))
    {
        conversion.changed(old, "`TLS10` and `TLS11` mean TLS 1.2.");
    }
    for balancer in ["ringHash", "maglev"] {
        let policies = take_list(conf, &format!("loadBalancer.{balancer}.hashPolicies"));
        if !policies.is_empty() && conf["hashPolicies"].is_null() {
            set(conf, "hashPolicies", policies.into());
        }
    }
    for policy in list_mut(conf, "/hashPolicies")
        .iter_mut()
        .filter(|policy| policy["type"] == "SourceIP")
    {
        set(policy, "type", json!("Connection"));
    }
    // In Kuma, a strategy without rules for failover keeps all calls in the zone.
    let locality = &conf["localityAwareness"];
    if (locality["crossZone"].is_object() || locality["localZone"].is_object()) && list(&locality["crossZone"]["failover"]).is_empty() {
        conversion.changed(
            old,
            "To keep all calls in their zone, as Kuma did, add `crossZone: {failover: [{to: {type: None}}]}`.",
        );
    }
    if !take(conf, "healthyPanicThreshold").is_null() {
        conversion.changed(
            old,
            "`healthyPanicThreshold` is left out: set it in `outlierDetection` of a MeshCircuitBreaker.",
        );
    }
    for at in ["/http/retryOn", "/grpc/retryOn"] {
        for written in list_mut(conf, at) {
            let spelt = condition(written);
            if text(written).starts_with(|c: char| c.is_ascii_lowercase()) && !text(written).contains(char::is_uppercase) {
                conversion.changed(
                    old,
                    format!("Kuma refuses Envoy's spelling {written} in `retryOn`. It is read as `{spelt}`."),
                );
                *written = json!(spelt);
            }
        }
    }
    // In a protection, an unknown field may be a misspelt restriction.
    if old.kind == kind.name() && !PROTECTING.contains(&kind.name()) && conf.is_object() {
        let schema = conversion.schemas.entry(kind).or_insert_with(|| kind.schema());
        let places = ["/properties/default", "/properties/to/items/properties/default"];
        let unknown = places
            .iter()
            .find_map(|at| schema.pointer(at))
            .map(|schema| prune(conf, schema, "default"));
        unknown.into_iter().flatten().for_each(|path| conversion.ignored(old, &path));
    }
    Ok(())
}

/// Removes the fields that a schema lacks, and returns their paths. Ursa has each setting of Kuma 2.14 that [`convert`] has not replaced.
/// A field with other capitals stays, because Kuma reads it on machines.
pub(crate) fn prune(value: &mut Value, schema: &Value, at: &str) -> Vec<String> {
    let mut removed = Vec::new();
    match (value, schema["properties"].as_object()) {
        (Value::Array(items), _) => removed.extend(items.iter_mut().flat_map(|item| prune(item, &schema["items"], at))),
        (Value::Object(fields), Some(known)) if !at.ends_with("Ref") => fields.retain(|key, field| {
            let (path, own) = (format!("{at}.{key}"), known.iter().find(|(name, _)| name.eq_ignore_ascii_case(key)));
            match own {
                Some((_, schema)) => removed.extend(prune(field, schema, &path)),
                None => removed.push(path),
            }
            own.is_some()
        }),
        _ => {}
    }
    removed
}

/// Spells a condition or a method as a MeshRetry does: `gateway_error` becomes `GatewayError`.
pub(crate) fn condition(value: &Value) -> String {
    let text = scalar(value)
        .unwrap_or_default()
        .to_lowercase()
        .replace("all_5xx", "5xx")
        .replace("cancelled", "canceled");
    let words = text.split(['_', '-']).flat_map(str::char_indices);
    words
        .map(|(at, letter)| if at == 0 { letter.to_ascii_uppercase() } else { letter })
        .collect()
}

/// Writes a MeshOpenTelemetryBackend for an endpoint, and returns the reference to it.
fn collector(conversion: &mut Conversion<'_>, old: &KumaResource, endpoint: &str) -> Value {
    let url = endpoint.strip_prefix("http://");
    let authority = url.unwrap_or(endpoint);
    let (authority, path) = authority.split_at(url.and_then(|url| url.find('/')).unwrap_or(authority.len()));
    let (address, port) = host_and_port(authority).unwrap_or((authority, if url.is_some() { 80 } else { 4317 }));
    let path = Some(path.split("/v1/").next().unwrap_or_default()).filter(|path| !path.is_empty());
    let spec = json!({"endpoint": {"address": address, "port": port, "path": path}, "protocol": if url.is_some() && port != 4317 { "http" } else { "grpc" }});
    let (kind, name) = (Kind::MeshOpenTelemetryBackend, dns_label(endpoint));
    conversion.out.resources.push(ConvertedResource::beside(old, kind, &name, spec));
    json!({"kind": kind.name(), "labels": {DISPLAY_NAME: name}})
}

/// Spells the rule of a route as Ursa requires: with a `default`, and with the names of headers in lower case.
pub(super) fn convert_route_rule(rule: &mut Value) {
    if rule["default"].is_null() {
        set(rule, "default", json!({}));
    }
    let lower = |headers: &mut [Value]| {
        for name in headers.iter_mut().filter_map(|header| header.get_mut("name")) {
            *name = json!(text(name).to_lowercase());
        }
    };
    for one in list_mut(rule, "/matches") {
        lower(list_mut(one, "/headers"));
        // This was the name before Kuma 2.3.
        if one["path"]["type"] == "Prefix" {
            set(one, "path.type", json!("PathPrefix"));
        }
    }
    for filter in list_mut(rule, "/default/filters") {
        for at in [
            "/requestHeaderModifier/add",
            "/requestHeaderModifier/set",
            "/responseHeaderModifier/add",
            "/responseHeaderModifier/set",
        ] {
            lower(list_mut(filter, at));
        }
    }
}

/// Writes numbers such as `0.5` as texts, the only form in which a policy can have them.
fn quote_fractions(value: &mut Value) {
    match value {
        Value::Object(fields) => fields.values_mut().for_each(quote_fractions),
        Value::Array(items) => items.iter_mut().for_each(quote_fractions),
        _ if value.is_f64() => *value = json!(value.to_string()),
        _ => {}
    }
}
