//! Tests which MeshProxyPatches are valid.

use serde_json::{Value, json};

use crate::Kind;

fn canonical(spec: Value) -> Result<Value, Vec<String>> {
    (Kind::MeshProxyPatch.descriptor().canonical)(spec).map_err(|v| v.0.into_iter().map(|v| v.field).collect())
}

fn of(modification: Value) -> Value {
    json!({"default": {"appendModifications": [modification]}})
}

#[test]
fn spec_with_every_field_round_trips() {
    let patches = json!([{"op": "add", "path": "/a", "value": {"b": 1}}, {"op": "move", "path": "/a", "from": "/b"}]);
    let filter = json!({"match": {"origin": "inbound", "name": "a", "listenerName": "b", "listenerTags": {"c": "d"}}, "operation": "AddBefore", "value": "name: x"});
    let all = json!([
        {"cluster": {"match": {"origin": "outbound", "name": "a"}, "operation": "Patch", "jsonPatches": patches}},
        {"listener": {"match": {"origin": "outbound", "name": "a", "tags": {"c": "d"}}, "operation": "Remove"}},
        {"networkFilter": filter},
        {"httpFilter": filter},
        {"virtualHost": {"match": {"routeConfigurationName": "a"}, "operation": "Add", "value": "name: x"}}
    ]);
    let spec = json!({"targetRef": {"kind": "Dataplane"}, "default": {"appendModifications": all}});
    assert_eq!(canonical(spec.clone()), Ok(spec));
}

#[test]
fn invalid_spec_error_names_the_field() {
    let patch = |patch: Value| of(json!({"cluster": {"operation": "Patch", "jsonPatches": [patch]}}));
    for (spec, want) in [
        (json!({}), ""),
        (of(json!({})), "[0]"),
        (
            of(json!({"cluster": {"operation": "Remove"}, "listener": {"operation": "Remove"}})),
            "[0]",
        ),
        (
            of(json!({"cluster": {"operation": "AddFirst", "value": "a: b"}})),
            "[0].cluster.operation",
        ),
        (
            of(json!({"httpFilter": {"operation": "Add", "value": "a: b"}})),
            "[0].httpFilter.operation",
        ),
        (of(json!({"cluster": {"operation": "Add"}})), "[0].cluster.value"),
        (
            of(json!({"cluster": {"operation": "Add", "match": {}, "value": "name: a"}})),
            "[0].cluster.match",
        ),
        (
            of(json!({"virtualHost": {"operation": "Add", "match": {"name": "a"}, "value": "name: a"}})),
            "[0].virtualHost.match.name",
        ),
        (of(json!({"listener": {"operation": "Patch"}})), "[0].listener"),
        (
            of(json!({"listener": {"operation": "Remove", "value": "name: a"}})),
            "[0].listener.value",
        ),
        (
            of(json!({"networkFilter": {"operation": "AddAfter", "value": "name: a"}})),
            "[0].networkFilter.match.name",
        ),
        (patch(json!({"op": "add", "path": "/a"})), "[0].cluster.jsonPatches[0].value"),
        (patch(json!({"op": "copy", "path": "/a"})), "[0].cluster.jsonPatches[0].from"),
        (patch(json!({"op": "remove", "path": "/"})), "[0].cluster.jsonPatches[0].path"),
        (patch(json!({"op": "remove", "path": "a"})), "[0].cluster.jsonPatches[0].path"),
    ] {
        let want = format!("default.appendModifications{want}");
        assert_eq!(canonical(spec.clone()).unwrap_err(), [want], "{spec}");
    }
}

#[test]
fn invalid_envoy_message_is_rejected_on_write() {
    let spec = of(json!({"cluster": {"operation": "Add", "value": "name: a\nconnect_timeout: soon"}}));
    canonical(spec.clone()).unwrap();
    let found = Kind::MeshProxyPatch.written(&spec).unwrap_err();
    assert_eq!(found.0[0].field, "default.appendModifications[0].cluster.value");
    let good = of(json!({"cluster": {"operation": "Patch", "value": "connectTimeout: 3s\ncircuit_breakers: {}"}}));
    Kind::MeshProxyPatch.written(&good).unwrap();
}
