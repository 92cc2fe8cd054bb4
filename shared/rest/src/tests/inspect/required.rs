//! Tests that responses have all fields that Kuma's OpenAPI requires, even empty ones. Otherwise Kuma's clients reject the response.
//! Source: Kuma, `api/openapi/specs/{api,common/resource}.yaml`.

use std::collections::BTreeSet;

use super::*;

/// Checks that the response `have` has the shape of the example `want`. In the example, a list has one item that describes all items, and
/// any other value names the expected type. A field whose name ends in `?` may be absent. The compared fields are added to `seen`.
fn check(at: &str, have: &Value, want: &Value, seen: &mut BTreeSet<String>) {
    match want {
        Value::Object(fields) => {
            for (name, want) in fields {
                let at = format!("{at}.{name}");
                match (have.get(name.trim_end_matches('?')), name.ends_with('?')) {
                    (Some(have), _) => check(&at, have, want, seen),
                    (None, true) => {}
                    (None, false) => panic!("{at} is missing in {have}"),
                }
            }
        }
        Value::Array(items) => {
            for item in have.as_array().unwrap_or_else(|| panic!("{at} is no list: {have}")) {
                check(&format!("{at}[]"), item, &items[0], seen);
            }
        }
        kind => {
            let has = match kind.as_str().unwrap() {
                "text" => have.is_string(),
                "number" => have.is_u64(),
                "truth" => have.is_boolean(),
                "object" => have.is_object(),
                "any" => true,
                other => panic!("{at}: unknown type {other}"),
            };
            assert!(has, "{at} is no {kind}: {have}");
            seen.insert(at.to_owned());
        }
    }
}

/// All fields of an example that [`check`] may compare.
fn leaves(at: &str, want: &Value, out: &mut BTreeSet<String>) {
    match want {
        Value::Object(fields) => fields.iter().for_each(|(name, want)| leaves(&format!("{at}.{name}"), want, out)),
        Value::Array(items) => leaves(&format!("{at}[]"), &items[0], out),
        _ => {
            out.insert(at.to_owned());
        }
    }
}

fn meta() -> Value {
    json!({"type": "text", "mesh": "text", "name": "text", "labels": "object"})
}

/// Returns the response types to test. Each entry has the type's name, an example, and the API paths that return the type. Every field of
/// the example must appear in the response of at least one of these paths.
fn answers() -> Vec<(&'static str, Value, Vec<&'static str>)> {
    let origin = json!([{"resourceMeta": meta(), "ruleIndex": "number"}]);
    let kris = json!([{"kri": "text"}]);
    let port = json!([{"kri": "text", "port": "number", "protocol": "text", "proxyResourceName": "text"}]);
    let (all, some) = (
        json!({"online": "number", "total": "number", "offline": "number", "partiallyDegraded": "number"}),
        json!({"online": "number", "total": "number"}),
    );
    let total = json!({"total": "number"});
    let proxies = json!({"total": "number", "items": [meta()]});
    let policies = json!({"policies": [{"kind": "text", "conf": "any", "origins": kris}]});
    vec![
        (
            "Index",
            json!({"hostname": "text", "product": "text", "version": "text", "instanceId": "text", "clusterId": "text", "gui": "text"}),
            vec!["/"],
        ),
        (
            "ResourceTypeDescriptionList",
            json!({"resources": [{
                "name": "text", "scope": "text", "readOnly": "truth", "path": "text", "singularDisplayName": "text",
                "pluralDisplayName": "text", "includeInFederation": "truth", "shortName": "text",
                "policy?": {"hasToTargetRef": "truth", "hasFromTargetRef": "truth", "hasRulesTargetRef": "truth", "isTargetRef": "truth",
                    "isFromAsRules": "truth"},
            }]}),
            vec!["/_resources"],
        ),
        (
            "GlobalInsightBase",
            json!({
                "createdAt": "text", "policies": total, "meshes": total, "resources": "object",
                "services": {"total": "number", "internal": all, "external": total, "gatewayDelegated": all},
                "zones": {"controlPlanes": some, "zoneEgresses": some, "zoneIngresses": some},
                "dataplanes": {"standard": all, "gatewayDelegated": all},
            }),
            vec!["/global-insight"],
        ),
        (
            "InspectRules",
            json!({
                "resource": meta(), "httpMatches": [{"hash": "text", "match": "any"}],
                "rules": [{
                    "type": "text",
                    "toResourceRules?": [{"resourceMeta": meta(), "conf": "any", "origin": origin}],
                    "inboundRules?": [{"inbound": {"tags": "object", "port": "number"}, "rules": [{"conf": "any", "origin": origin}]}],
                }],
            }),
            vec![
                "/meshes/default/dataplanes/bare/_rules",
                "/meshes/default/dataplanes/frontend/_rules",
                "/meshes/default/dataplanes/backend-1/_rules",
            ],
        ),
        (
            "DataplaneNetworkingLayout",
            json!({
                "kri": "text", "labels": "object", "inbounds": port, "outbounds": port,
                "listeners": [{"kri": "text", "type": "text", "port": "number", "proxyResourceName": "text"}],
            }),
            vec![
                "/meshes/default/dataplanes/bare/_layout",
                "/meshes/default/dataplanes/frontend/_layout",
                "/meshes/default/dataplanes/door/_layout",
            ],
        ),
        (
            "PoliciesList",
            policies,
            vec![
                "/meshes/default/dataplanes/frontend/_policies",
                "/meshes/default/dataplanes/frontend/_outbounds/kri_msvc_default_west__backend_http/_policies",
                "/meshes/default/dataplanes/frontend/_outbounds/kri_msvc_default_west__backend_http/_routes/kri_mhttpr_default___canary_/_policies",
            ],
        ),
        (
            "InboundPoliciesList",
            json!({"policies": [{"kind": "text", "rules": [{"conf": "any"}], "origins": kris}]}),
            vec![
                "/meshes/default/dataplanes/frontend/_inbounds/kri_dp_default_west__frontend_http/_policies",
                "/meshes/default/dataplanes/backend-1/_inbounds/kri_dp_default_west__backend-1_http/_policies",
            ],
        ),
        (
            "RoutesList",
            json!({"routes": [{"kind": "text", "rules": [{"kri": "text", "conf": "any", "matches": "any"}], "origins": kris}]}),
            vec!["/meshes/default/dataplanes/frontend/_outbounds/kri_msvc_default_west__backend_http/_routes"],
        ),
        (
            "InspectDataplanesForPolicy",
            proxies,
            vec![
                "/meshes/default/meshtimeouts/to-all/_resources/dataplanes",
                "/meshes/default/meshservices/backend/_dataplanes",
                "/meshes/default/meshservices/empty/_dataplanes",
            ],
        ),
        // Kuma writes null if there are no hostnames.
        (
            "InspectHostnames",
            json!({"total": "number", "items": "any"}),
            vec!["/meshes/default/meshservices/backend/_hostnames"],
        ),
    ]
}

#[tokio::test]
async fn responses_have_all_fields_that_kuma_clients_require() {
    let server = demo().await;
    server.store(
        Kind::Dataplane,
        "default",
        "bare",
        &[],
        json!({"networking": {"address": "192.0.2.1"}}),
    );
    let door = json!({"networking": {"address": "192.0.2.2", "listeners": [{"type": "ZoneIngress", "port": 10001}]}});
    server.store(Kind::Dataplane, "default", "door", &[], door);
    server.store(Kind::MeshService, "default", "empty", &[], json!({}));
    for (name, want, paths) in answers() {
        let (mut seen, mut all) = (BTreeSet::new(), BTreeSet::new());
        for path in paths {
            let got = server.get(path).await.is(200).json();
            check(name, &got, &want, &mut seen);
        }
        leaves(name, &want, &mut all);
        assert_eq!(seen, all, "{name}: some fields were in no answer");
    }
}
