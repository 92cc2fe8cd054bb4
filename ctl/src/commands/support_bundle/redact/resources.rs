//! Redacts resources, guided by the schemas of their kinds.
//!
//! Numbers, booleans, durations and the choices of enums stay. Any other text stays only if its field is listed here, as `parent.field`.
use serde_json::Value;
use ursa_model::Kind;
use ursa_model::schema::{CHOICES, DURATION};

use super::filter::Filter;
use super::response;

/// The fields that hold the name of a resource, a port, a zone or a header, or an address.
#[rustfmt::skip]
pub(super) const NAMES: &[&str] = &[
    "targetRef.sectionName", "backendRef.name", "backendRef.sectionName", "backendRefs.sectionName", "backends.name", "refs.name",
    "refs.namespace", "dataplaneRef.name", "secretRef.name", "endpoints.dataplane", "from.zones", "to.zones",
    "inbound.name", "listeners.name", "ports.name", "ports.targetPort", "providers.name", "requirements.providers", "applications.name",
    "match.name", "match.listenerName", "match.routeConfigurationName",
    "networking.address", "inbound.address", "inbound.serviceAddress", "outbound.address", "listeners.address", "spec.address",
    "endpoint.address", "endpoints.address", "applications.address", "tcp.address", "appendMatch.value",
    "listeners.hostname", "to.hostnames", "requestRedirect.hostname", "urlRewrite.hostname", "verification.serverName",
    "providers.issuer", "jwks.uri", "zipkin.url", "datadog.url",
    "spec.trustDomain", "spiffeID.value", "sni.value", "identities.value",
    "add.name", "set.name", "headers.name", "requestHeaderModifier.remove", "responseHeaderModifier.remove", "claimsToHeaders.header",
    "externalAuth.requestHeaders", "externalAuth.responseHeaders",
];
/// The fields that hold keywords or numbers. They are filtered like messages.
#[rustfmt::skip]
pub(super) const KEYWORDS: &[&str] = &[
    "backendRef.kind", "refs.kind", "secretRef.kind", "inbound.protocol", "match.protocol", "match.origin", "ports.appProtocol",
    "http.retryOn", "grpc.retryOn", "http.upgrades", "transparentProxying.ipFamilyMode", "spec.skipCreatingInitialPolicies",
    "abort.percentage", "delay.percentage", "responseBandwidth.percentage", "responseBandwidth.limit", "requestMirror.percentage",
    "failoverThreshold.percentage", "sampling.client", "sampling.overall", "sampling.random",
];

/// Redacts a resource, or the overview of a Dataplane. A kind that this program does not know keeps only its identity.
pub(super) fn resource(filter: &mut Filter, resource: &mut Value) {
    let name = resource["type"].as_str().unwrap_or_default().trim_end_matches("Overview");
    let schema = name.parse::<Kind>().map(Kind::schema).unwrap_or_default();
    let Value::Object(fields) = resource else {
        return filter.opaque(resource);
    };
    let is_generated = |field: &str| {
        let identity = ["type", "mesh", "name", "labels", "kri", "snis", "creationTime", "modificationTime"];
        identity.contains(&field) || ["status", "dataplaneInsight", "health"].contains(&field)
    };
    let is_spec = |field: &str| matches!(field, "spec" | "dataplane");
    for (field, value) in fields.iter_mut() {
        match field.as_str() {
            field if is_generated(field) => response(filter, value, field),
            field if is_spec(field) => by_schema(filter, value, &schema, "", "spec"),
            // The older kinds have the fields of their specs at the top level.
            field => by_schema(filter, value, &schema["properties"][field], "spec", field),
        }
    }
    filter.keys(fields, |field| {
        is_generated(field) || is_spec(field) || schema["properties"].get(field).is_some()
    });
}

fn by_schema(filter: &mut Filter, value: &mut Value, schema: &Value, parent: &str, field: &str) {
    match value {
        _ if schema.is_null() => filter.opaque(value),
        Value::Object(fields) if schema["properties"].is_object() => {
            for (name, value) in fields.iter_mut() {
                by_schema(filter, value, &schema["properties"][name], field, name);
            }
            filter.keys(fields, |name| schema["properties"].get(name).is_some());
        }
        Value::Object(_) if matches!(field, "labels" | "matchLabels" | "tags") => labels(filter, value),
        Value::Object(_) => filter.opaque(value),
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| by_schema(filter, item, &schema["items"], parent, field)),
        Value::String(text) => {
            let path = format!("{parent}.{field}");
            let mut choices = schema[CHOICES].as_array().into_iter().flatten();
            if NAMES.contains(&path.as_str()) {
                filter.name(text);
            } else if KEYWORDS.contains(&path.as_str()) || schema["format"] == DURATION {
                filter.message(text);
            } else if !choices.any(|choice| choice == text.as_str()) {
                filter.remove(text);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Redacts labels, or a selector. The labels of Ursa and Kuma hold names. Another label keeps its value only if that is a known name.
pub(super) fn labels(filter: &mut Filter, labels: &mut Value) {
    let Value::Object(all) = labels else {
        return filter.opaque(labels);
    };
    for (label, value) in all.iter_mut() {
        let is_ours = ["kuma.io/", "k8s.kuma.io/", "ursa.io/"]
            .iter()
            .any(|domain| label.starts_with(domain));
        match value {
            Value::String(text) if is_ours => filter.name(text),
            value => filter.opaque(value),
        }
    }
    filter.keys(all, |_| false);
}
