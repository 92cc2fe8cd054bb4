//! Tests which MeshAccessLogs are valid.

use serde_json::{Value, json};

use crate::Kind;

fn canonical(spec: Value) -> Result<Value, Vec<String>> {
    (Kind::MeshAccessLog.descriptor().canonical)(spec).map_err(|v| v.0.into_iter().map(|v| v.field).collect())
}

fn to(backend: Value) -> Value {
    json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"backends": [backend]}}]})
}

#[test]
fn spec_with_every_field_round_trips() {
    let plain = json!({"type": "Plain", "plain": "%KUMA_MESH% %START_TIME%", "omitEmptyValues": true});
    let fields = json!({"type": "Json", "json": [{"key": "code", "value": "%RESPONSE_CODE%"}], "omitEmptyValues": false});
    let backend = json!({"kind": "MeshOpenTelemetryBackend", "labels": {"kuma.io/display-name": "collector"}});
    let backends = json!([
        {"type": "File", "file": {"path": "/dev/stdout", "format": plain}},
        {"type": "Tcp", "tcp": {"address": "logs.test:5000", "format": fields}},
        {"type": "OpenTelemetry", "openTelemetry": {"backendRef": backend, "attributes": [{"key": "a.b_c1", "value": "%KUMA_ZONE%"}],
            "body": {"kvlistValue": {"values": [{"key": "a", "value": {"stringValue": "b"}}]}}}}
    ]);
    let route = json!({"kind": "MeshHTTPRoute", "labels": {"a": "b"}});
    let outbound = json!({"to": [{"targetRef": route, "default": {"backends": backends}}]});
    assert_eq!(canonical(outbound.clone()), Ok(outbound));
    let caller = json!({"spiffeID": {"type": "Prefix", "value": "spiffe://a"}, "sni": {"type": "Exact", "value": "a"}});
    let inbound =
        json!({"targetRef": {"kind": "Dataplane", "sectionName": "http"}, "rules": [{"matches": [caller], "default": {"backends": []}}]});
    assert_eq!(canonical(inbound.clone()), Ok(inbound));
}

#[test]
fn invalid_spec_error_names_the_field() {
    let file = |format: Value| to(json!({"type": "File", "file": {"path": "/a", "format": format}}));
    let tcp = |address: &str| to(json!({"type": "Tcp", "tcp": {"address": address}}));
    let backend = json!({"kind": "MeshOpenTelemetryBackend", "labels": {"a": "b"}});
    let otel = |otel: Value| to(json!({"type": "OpenTelemetry", "openTelemetry": otel}));
    let at = "to[0].default.backends";
    for (spec, want) in [
        (json!({}), String::new()),
        (json!({"to": [{"targetRef": {"kind": "Mesh"}}]}), at.into()),
        (to(json!({"type": "File"})), format!("{at}[0].file")),
        (to(json!({"type": "File", "file": {"path": "a"}})), format!("{at}[0].file.path")),
        (to(json!({"type": "File", "file": {"path": "/tmp/"}})), format!("{at}[0].file.path")),
        (file(json!({"type": "Plain"})), format!("{at}[0].file.format.plain")),
        (file(json!({"type": "Plain", "plain": ""})), format!("{at}[0].file.format.plain")),
        (file(json!({"type": "Json", "json": []})), format!("{at}[0].file.format.json")),
        (
            file(json!({"type": "Json", "json": [{"key": "", "value": "a"}]})),
            format!("{at}[0].file.format.json[0].key"),
        ),
        (tcp("logs.test"), format!("{at}[0].tcp.address")),
        (tcp("a b:1"), format!("{at}[0].tcp.address")),
        (otel(json!({})), format!("{at}[0].openTelemetry.backendRef")),
        (
            otel(json!({"backendRef": {"kind": "MeshService", "labels": {"a": "b"}}})),
            format!("{at}[0].openTelemetry.backendRef.kind"),
        ),
        (
            otel(json!({"backendRef": backend, "attributes": [{"key": "A", "value": ""}]})),
            format!("{at}[0].openTelemetry.attributes[0].key"),
        ),
        (
            json!({"rules": [{"matches": [{}], "default": {"backends": []}}]}),
            "rules[0].matches[0]".into(),
        ),
    ] {
        assert_eq!(canonical(spec.clone()).unwrap_err(), [want], "{spec}");
    }
}

#[test]
fn command_that_envoy_does_not_know_is_refused_when_written() {
    let format = json!({"type": "Json", "json": [{"key": "a", "value": "%KUMA_MESH% 100%"}, {"key": "b", "value": "%NO_SUCH%"}]});
    let spec = to(json!({"type": "Tcp", "tcp": {"address": "1.2.3.4:5", "format": format}}));
    canonical(spec.clone()).unwrap();
    let found = Kind::MeshAccessLog.written(&spec).unwrap_err();
    let fields: Vec<&str> = found.0.iter().map(|violation| violation.field.as_str()).collect();
    assert_eq!(fields, ["to[0].default.backends[0].tcp.format.json[1].value"]);
}
