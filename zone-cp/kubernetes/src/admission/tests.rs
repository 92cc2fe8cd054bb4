//! Tests the decisions of the webhooks, and which requests they are registered for.

use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use kube::core::{Selector, SelectorExt};
use ursa_model::kind::mesh::{BY_NAME, GUARDS, OUTBOUND, POD_PORTS, PORT_PROTOCOLS, TOKEN_BINDING};

use super::*;
use crate::inject::{DISABLED, INJECTION};

/// Builds a request from the fields that a test cares about.
fn request(fields: Value) -> Request {
    let mut request = json!({
        "uid": "1", "operation": "UPDATE", "userInfo": {}, "kind": {"group": "kuma.io", "version": "v1alpha1"},
        "resource": {"group": "kuma.io", "version": "v1alpha1", "resource": "any"},
    });
    json_patch::merge(&mut request, &fields);
    // A merge drops the nulls inside the objects.
    for field in ["object", "oldObject"] {
        request[field] = fields[field].clone();
    }
    serde_json::from_value(request).unwrap()
}

fn review(operation: &str, object: &Value, old: &Value) -> Verdict {
    review_by("kubernetes-admin", operation, object, old)
}

fn review_by(user: &str, operation: &str, object: &Value, old: &Value) -> Verdict {
    let place = Installation {
        namespace: "ursa-system".into(),
        zone: "east".into(),
        group: Default::default(),
    };
    let request = request(json!({
        "kind": {"group": "kuma.io", "version": "v1alpha1", "kind": "MeshTimeout"}, "operation": operation,
        "userInfo": {"username": user}, "object": object, "oldObject": old,
    }));
    judge(&request, &place, true, &Meshes::default())
}

#[test]
fn every_bad_document_is_refused_in_the_zone_and_as_a_global_object() {
    let place = objects::tests::place();
    for row in objects::tests::bad_documents() {
        for scope in ["zone", "global"] {
            let review = |new: &DynamicObject, old: Option<&DynamicObject>| {
                let scoped = |object: &DynamicObject| {
                    let mut object = json!(object);
                    object["metadata"]["labels"]["ursa.io/scope"] = scope.into();
                    object
                };
                let request = request(json!({"kind": {"kind": row.kind.name()}, "object": scoped(new), "oldObject": old.map(scoped)}));
                judge_global(&request, &place, true).unwrap_or_else(|| judge(&request, &place, false, &Meshes::default()))
            };
            let (why, is_name) = (&row.why, row.field == "name");
            assert_eq!(review(&row.good, None).is_ok(), !is_name, "{why}");
            for old in [None, (!is_name).then_some(&row.good)] {
                let Refusal { code, message } = review(&row.bad, old).expect_err(why);
                let field = message.trim_start_matches("metadata.");
                assert!(code == 422 && field.starts_with(&row.field), "{why}: {message}");
            }
            if matches!(row.class.as_str(), "defect" | "harmful") {
                let warnings = review(&row.bad, Some(&row.bad)).expect(why);
                assert!(warnings.iter().any(|warning| warning.contains("it was stored before")), "{why}");
            }
        }
    }
}

#[test]
fn mistaken_annotation_is_refused_if_it_loses_a_protection() {
    let object = |key: &str, value: &str| {
        json!({"metadata": {"name": "slow", "namespace": "shop", "labels": {"kuma.io/mesh": "default"}, "annotations": {key: value}},
               "spec": {"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "20s"}}]}})
    };
    for (key, value, warnings) in [
        ("kuma.io/effect", "shadow", None),
        ("kuma.io/mesh", "shop", None),
        ("ursa.io/rolout", "east; rest", None),
        ("ursa.io/owner", "a", Some(1)),
        ("kuma.io/mesh", "default", Some(0)),
        ("kuma.io/display-name", "slow", Some(0)),
        ("example.com/effect", "shadow", Some(0)),
    ] {
        let object = object(key, value);
        assert_eq!(review("CREATE", &object, &Value::Null).ok().map(|all| all.len()), warnings, "{key}");
        assert!(review("UPDATE", &object, &object).is_ok(), "{key}");
    }
}

fn review_widening(kind: &str, object: &Value, old: &Value) -> Verdict {
    let (request, place) = (
        request(json!({"kind": {"kind": kind}, "object": object, "oldObject": old})),
        objects::tests::place(),
    );
    judge_global(&request, &place, true).unwrap_or_else(|| judge(&request, &place, false, &Meshes::default()))
}

#[test]
fn empty_field_is_refused_even_if_the_api_server_has_removed_it() {
    let permission = |target: Value, entry: Value| json!({"targetRef": target, "rules": [{"default": {"allow": [entry]}}]});
    let role = |rule: Value| json!({"rules": [rule]});
    let (all, get) = (json!({"kind": "Dataplane"}), json!({"method": "GET"}));
    let pruned = permission(all.clone(), get.clone());
    let empty = permission(json!({"kind": "Dataplane", "labels": {}}), get.clone());
    let (mtp, writes) = ("MeshTrafficPermission", role(json!({"access": ["CREATE"]})));
    for (kind, applied, spec, field) in [
        (mtp, empty.clone(), &empty, "spec.targetRef.labels"),
        (
            mtp,
            permission(json!({"kind": "Dataplane", "labels": null}), get),
            &pruned,
            "spec.targetRef.labels",
        ),
        (
            mtp,
            permission(all, json!({"method": "GET", "spiffeID": null})),
            &pruned,
            "spec.rules[0].default.allow[0].spiffeID",
        ),
        (
            "AccessRole",
            role(json!({"access": ["CREATE"], "types": null})),
            &writes,
            "spec.rules[0].types",
        ),
    ] {
        let annotations = json!({"kubectl.kubernetes.io/last-applied-configuration": json!({"spec": applied}).to_string()});
        let plain = json!({"metadata": {"name": "a", "namespace": objects::tests::place().namespace}, "spec": spec});
        let mut object = plain.clone();
        object["metadata"]["annotations"] = annotations;
        let refusal = review_widening(kind, &object, &Value::Null).unwrap_err().message;
        assert!(refusal.starts_with(&format!("{field}: is empty")), "{refusal}");
        let warnings = review_widening(kind, &object, &plain).unwrap();
        assert!(warnings[0].contains("it was stored before"), "{warnings:?}");
        assert_eq!(review_widening(kind, &plain, &Value::Null).is_ok(), *spec != empty);
    }
}

#[test]
fn zone_label_is_refused_unless_it_names_the_zone_that_gets_the_object() {
    let place = objects::tests::place();
    for (scope, zone, is_accepted) in [
        ("zone", &*place.zone, true),
        ("zone", "other", false),
        ("global", &*place.zone, false),
    ] {
        let object = json!({
            "metadata": {"name": "a", "namespace": place.namespace, "labels": {"ursa.io/scope": scope, "kuma.io/zone": zone}},
            "spec": {"rules": [{"default": {"idleTimeout": "20s"}}]},
        });
        let verdict = review_widening("MeshTimeout", &object, &Value::Null);
        assert_eq!(verdict.is_ok(), is_accepted, "{scope} {zone}: {verdict:?}");
        review_widening("MeshTimeout", &object, &object).unwrap();
    }
}

/// Judges a request in a cluster that answers each list with `items`, or never if there are none.
async fn review_in_cluster(fields: Value, items: Option<Value>) -> Verdict {
    let list = items.map(|items| (200, json!({"metadata": {}, "items": items}).to_string()));
    let (client, request, place) = (
        crate::watch::tests::client(Vec::from_iter(list)),
        request(fields),
        objects::tests::place(),
    );
    judge(&request, &place, false, &Meshes::read(&client, &request, &place).await?)
}

#[tokio::test(start_paused = true)]
async fn object_cannot_move_to_a_mesh_that_does_not_exist() {
    let object = |mesh: &str| {
        json!({"metadata": {"name": "slow", "namespace": "shop", "labels": {"kuma.io/mesh": mesh}},
                "spec": {"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "20s"}}]}})
    };
    let review = |new: &str, old: Option<&str>, answers: bool| {
        let fields = json!({"kind": {"kind": "MeshTimeout"}, "object": object(new), "oldObject": old.map(object)});
        Box::pin(review_in_cluster(
            fields,
            answers.then(|| json!([{"metadata": {"name": "default"}}])),
        ))
    };
    assert_eq!(
        review("defualt", Some("default"), true).await,
        Err(Refusal::invalid(objects::missing_mesh("defualt")))
    );
    assert_eq!(review("defualt", Some("default"), false).await.unwrap_err().code, 503);
    assert!(review("default", Some("defualt"), true).await.is_ok());
    assert!(review("later", None, false).await.is_ok() && review("default", Some("default"), false).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn mesh_with_proxies_cannot_be_deleted() {
    let deletion = json!({"kind": {"kind": "Mesh"}, "operation": "DELETE", "oldObject": {"metadata": {"name": "shop"}}});
    for (proxies, code) in [
        (Some(json!([{"metadata": {"name": "web"}}])), Some(403)),
        (Some(json!([])), None),
        (None, Some(503)),
    ] {
        let verdict = Box::pin(review_in_cluster(deletion.clone(), proxies)).await;
        assert_eq!(verdict.err().map(|refusal| refusal.code), code);
    }
}

#[test]
fn only_a_new_mesh_gets_the_label_that_closes_its_guards() {
    let guards = |operation: &str, labels: Value| {
        let object = json!({"metadata": {"name": "a", "labels": labels}});
        let request = request(json!({"kind": {"kind": "Mesh"}, "operation": operation, "object": object}));
        json!(missing_labels(&request, &objects::tests::place()))[0]["value"][GUARDS].clone()
    };
    assert_eq!(guards("CREATE", json!({})), "closed");
    assert_eq!(guards("UPDATE", json!({})), Value::Null);
}

#[test]
fn mesh_keeps_its_restrictions_when_it_is_replaced() {
    let replaced = |old: &Value, labels: Value| {
        let mesh = |labels: &Value| json!({"metadata": {"name": "a", "labels": labels}});
        let request = request(json!({"kind": {"kind": "Mesh"}, "operation": "UPDATE", "object": mesh(&labels), "oldObject": mesh(old)}));
        let patch = json!(missing_labels(&request, &objects::tests::place()));
        [OUTBOUND, POD_PORTS, GUARDS, TOKEN_BINDING].map(|key| patch[0]["value"][key].clone())
    };
    let old = json!({OUTBOUND: "closed", POD_PORTS: "services", GUARDS: "closed", TOKEN_BINDING: "lenient"});
    assert_eq!(replaced(&old, json!({})), ["closed", "services", "closed", "strict"]);
    assert_eq!(replaced(&old, json!({OUTBOUND: "open"})), ["open", "services", "closed", "strict"]);
}

#[test]
fn mesh_keeps_its_port_protocols_when_it_is_replaced() {
    let value = |operation: &str, old: Option<Value>, labels: Value| {
        let mesh = |labels: Value| json!({"metadata": {"name": "a", "labels": labels}});
        let request =
            request(json!({"kind": {"kind": "Mesh"}, "operation": operation, "object": mesh(labels), "oldObject": old.map(mesh)}));
        json!(missing_labels(&request, &objects::tests::place()))[0]["value"][PORT_PROTOCOLS].clone()
    };
    let with = |value: &str| json!({PORT_PROTOCOLS: value});
    assert_eq!(value("CREATE", None, json!({})), BY_NAME);
    assert_eq!(value("UPDATE", Some(json!({})), json!({})), Value::Null);
    assert_eq!(value("UPDATE", Some(with(BY_NAME)), json!({})), BY_NAME);
    assert_eq!(value("UPDATE", Some(with(BY_NAME)), with("declared")), "declared");
}

#[test]
fn typo_in_the_object_of_a_stored_resource_is_refused() {
    let copy = |field: &str| {
        let annotations = json!({"ursa.io/stored": r#"{"name": "slow", "mesh": "default"}"#});
        json!({
            "metadata": {"name": "slow", "namespace": "ursa-system", "annotations": annotations},
            "spec": {"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "20s", field: "5s"}}]},
        })
    };
    let Refusal { code, message } = review("UPDATE", &copy("conectionTimeout"), &copy("connectionTimeout")).unwrap_err();
    assert!(code == 422 && message.contains("conectionTimeout"), "{message}");
}

#[test]
fn global_object_needs_a_token_and_keeps_its_scope() {
    let place = Installation {
        namespace: "ursa-system".into(),
        zone: "east".into(),
        group: Default::default(),
    };
    let object = |scope: &str, annotations: Value| {
        let metadata = json!({"name": "a", "namespace": "ursa-system", "labels": {"ursa.io/scope": scope}, "annotations": annotations});
        json!({"metadata": metadata, "spec": {"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "20s"}}]}})
    };
    let status = |new: &Value, old: &Value, has_token| {
        let request = request(json!({"kind": {"kind": "MeshTimeout"}, "object": new, "oldObject": old}));
        judge_global(&request, &place, has_token).map(|verdict| verdict.map_or_else(|refusal| refusal.code, |_| 200))
    };
    let (global, local, none) = (object("global", json!({})), object("zone", json!({})), Value::Null);
    assert_eq!(
        [
            status(&global, &none, true),
            status(&global, &none, false),
            status(&local, &none, true)
        ],
        [Some(200), Some(403), None]
    );
    assert_eq!([status(&global, &local, true), status(&local, &global, true)], [Some(403); 2]);
    assert_eq!(status(&object("zone", json!({ROLLOUT: "rest"})), &none, true), Some(403));
    assert_eq!(review("CREATE", &object("Global", json!({})), &none).unwrap_err().code, 422);
}

#[test]
fn pod_webhooks_exempt_the_pods_the_control_plane_needs() {
    let config = Config::default();
    let [_, (_, mutating)] = registrations(&config, "webhooks", "PEM");
    let webhooks = mutating["webhooks"].as_array().unwrap();
    let of_pods: Vec<&Value> = webhooks
        .iter()
        .filter(|webhook| webhook["rules"][0]["resources"][0] == "pods")
        .collect();
    assert_eq!(of_pods.len(), 3);
    for webhook in of_pods {
        let skipped = match webhook["objectSelector"]["matchExpressions"][0]["operator"] == "In" {
            true => json!([config.namespace]),
            false => json!(["kube-system", config.namespace]),
        };
        let others = json!({"key": "kubernetes.io/metadata.name", "operator": "NotIn", "values": skipped});
        let selected = webhook["namespaceSelector"]["matchExpressions"].as_array().unwrap();
        assert!(selected.contains(&others), "{webhook}");
    }
}

/// A new MeshIdentity with an invalid SPIFFE ID template is rejected, because its proxies would get no ID. If such an object is already
/// stored, its labels can still be changed.
#[test]
fn invalid_spiffe_template_is_rejected_only_when_new() {
    let identity = |field: &str| {
        json!({
            "apiVersion": "kuma.io/v1alpha1", "kind": "MeshIdentity", "metadata": {"name": "own", "namespace": "ursa-system"},
            "spec": {"selector": {"dataplane": {"matchLabels": {}}}, "spiffeID": {"path": format!("/app/{{{{ .{field} }}}}")}},
        })
    };
    let place = Installation {
        namespace: "ursa-system".into(),
        zone: "east".into(),
        group: Default::default(),
    };
    let review = |operation: &str, new: Value, old: Value| {
        let request = request(json!({
            "kind": {"group": "kuma.io", "version": "v1alpha1", "kind": "MeshIdentity"}, "operation": operation,
            "userInfo": {"username": "kubernetes-admin"}, "object": new, "oldObject": old,
        }));
        judge(&request, &place, true, &Meshes::default())
    };
    assert!(review("CREATE", identity("Workload"), Value::Null).is_ok());
    let Refusal { code, message } = review("CREATE", identity("Worklaod"), Value::Null).unwrap_err();
    assert!(code == 422 && message.contains("spec.spiffeID.path"), "{message}");
    assert!(review("UPDATE", identity("Worklaod"), identity("Worklaod")).is_ok());
}

#[test]
fn users_cannot_write_objects_synced_from_the_global() {
    let object = |origin: &str, field: &str| {
        json!({
            "apiVersion": "kuma.io/v1alpha1", "kind": "MeshTimeout",
            "metadata": {"name": "slow", "namespace": "shop", "labels": {"kuma.io/origin": origin}},
            "spec": {"to": [{"targetRef": {"kind": "Mesh"}, field: {"idleTimeout": "20s"}}]},
        })
    };
    assert_eq!(review("CREATE", &object("zone", "default"), &Value::Null), Ok(Vec::new()));
    let Refusal { code, message } = review("CREATE", &object("zone", "defualt"), &Value::Null).unwrap_err();
    assert!(
        code == 422 && message.contains("spec.to[0].defualt") && message.contains("default"),
        "{message}"
    );
    let mut of_global = object("global", "default");
    of_global["metadata"]["namespace"] = json!("ursa-system");
    of_global["metadata"]["annotations"] = json!({"ursa.io/stored": r#"{"name": "slow", "mesh": "default"}"#});
    for new in [of_global.clone(), Value::Null] {
        let Refusal { code, message } = review("UPDATE", &new, &of_global).unwrap_err();
        assert!(code == 403 && message.contains("global control plane"), "{message}");
    }
    for controller in ["system:serviceaccount:kube-system:namespace-controller", CONTROLLER_MANAGER] {
        let deleted = review_by(controller, "DELETE", &Value::Null, &of_global);
        assert_eq!(deleted, Ok(Vec::new()), "its namespace goes, and would wait for it for ever");
    }
    let mut made = object("zone", "default");
    made["metadata"]["labels"]["kuma.io/managed-by"] = json!("k8s-controller");
    let Refusal { code, message } = review("UPDATE", &made, &object("zone", "default")).unwrap_err();
    assert!(code == 403 && message.contains("kuma.io/managed-by"), "{message}");
    assert_eq!(review("UPDATE", &made, &made), Ok(Vec::new()), "it had it before");
    let place = Installation {
        namespace: "ursa-system".into(),
        zone: "east".into(),
        group: Default::default(),
    };
    let mut new = object("zone", "default");
    new["metadata"]["labels"] = json!({"team": "a"});
    let request = request(json!({"kind": {"kind": "MeshTimeout"}, "object": new}));
    let wanted = json!({"team": "a", "kuma.io/mesh": "default", "kuma.io/origin": "zone"});
    assert_eq!(json!(missing_labels(&request, &place))[0]["value"], wanted);
    let copy = object("global", "default");
    assert_eq!(
        review("DELETE", &Value::Null, &copy),
        Ok(Vec::new()),
        "a copy is theirs who made it"
    );
}

#[test]
fn api_server_does_not_ask_about_a_pod_that_opts_out() {
    let [_, (_, mutating)] = registrations(&Config::default(), "webhooks", "PEM");
    let mutating: MutatingWebhookConfiguration = serde_json::from_value(mutating).unwrap();
    let blocks = |labels: &[(&str, &str)]| {
        let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        let mut blocking = mutating
            .webhooks
            .iter()
            .flatten()
            .filter(|webhook| webhook.failure_policy.as_deref() == Some("Fail"));
        blocking.any(|webhook| {
            Selector::try_from(webhook.object_selector.clone().unwrap())
                .unwrap()
                .matches(&labels)
        })
    };
    assert!(blocks(&[]) && blocks(&[(INJECTION, "enabled")]) && blocks(&[(INJECTION, "disbled")]));
    assert!(DISABLED.iter().all(|value| !blocks(&[(INJECTION, value)])));
}

#[test]
fn admission_response_has_the_documented_format() {
    let request = request(json!({"kind": {"kind": "Mesh"}}));
    let refused = answer(&request, Err(Refusal::invalid("no"))).0;
    assert_eq!(
        refused["response"],
        json!({"uid": "1", "allowed": false, "status": {"code": 422, "message": "no"}})
    );
    let patched = answer(&request, Ok((Some(Patch::default()), Vec::new()))).0;
    let fields = ["allowed", "patchType", "patch"].map(|field| &patched["response"][field]);
    assert_eq!(json!(fields), json!([true, "JSONPatch", STANDARD.encode("[]")]));
}
