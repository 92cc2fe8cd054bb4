//! Admission webhooks. They validate Ursa's objects and report errors field by field, as the REST API does. They also inject the sidecar into new
//! Pods ([`super::inject`]).
//!
//! If the webhooks are unreachable, the API server still accepts Ursa's objects, so that installations and restores work. The control plane
//! then keeps the last valid version of an invalid object, and reports it ([`super::mirror`]). However, the API server creates no Pod in a
//! namespace of the mesh, because that Pod would have no sidecar.
//!
//! Source: <https://kubernetes.io/docs/reference/access-authn-authz/extensible-admission-controllers/>.

use std::sync::Arc;

use anyhow::Result;
use axum::{Json, Router, extract::State, routing::post};
use base64::{Engine, engine::general_purpose::STANDARD};
use k8s_openapi::api::core::v1::Namespace;
use kube::{Api, Client, api::DynamicObject};
use serde_json::{Value, json};
use tokio::sync::watch;
use ursa_model::{Kind, Origin, ResourceKey, Violations, kind::mesh::GUARDS, labels};
use ursa_plane::Host;
use ursa_runtime::{error::Chain, tls::Versions};
use ursa_state::View;

use super::{
    global_objects::{
        NO_ACCESS,
        desired::{Desired, ROLLOUT},
    },
    inject::{self, Sidecar},
    objects::{self, Installation},
    patches::ContainerPatches,
};
use crate::Config;

const VALIDATE: &str = "/validate";
const INJECT: &str = "/inject-sidecar";
const LABEL: &str = "/label";
/// Labels of OpenShift's build and deployer Pods, whose accounts lack the privileges that a sidecar needs. Kuma skips them too
/// (`pkg/config/plugins/runtime/k8s/config.go`, `Exceptions`).
pub(super) const OF_OPENSHIFT: [&str; 2] = ["openshift.io/build.name", "openshift.io/deployer-pod-for.name"];
/// Prefix of the user names of Kubernetes' controllers, which delete dependent objects. Each controller has its own account, unless
/// `kube-controller-manager` runs without `--use-service-account-credentials`.
const CONTROLLERS: &str = "system:serviceaccount:kube-system:";
const CONTROLLER_MANAGER: &str = "system:kube-controller-manager";

struct Webhooks {
    place: Installation,
    /// Whether the zone is connected to a global control plane, which then owns the meshes.
    is_federated: bool,
    /// Whether the zone is configured to send objects with the label `ursa.io/scope: global` to the REST API of the global control plane.
    has_global_api: bool,
    views: watch::Receiver<View>,
    sidecar: Sidecar,
    namespaces: Api<Namespace>,
    patches: ContainerPatches,
}

/// Serves the webhooks. [`super::webhooks`] registers them.
///
/// # Errors
/// The port is taken.
pub(super) async fn serve(
    client: &Client,
    config: &Config,
    sidecar: Sidecar,
    place: Installation,
    is_federated: bool,
    host: &Host,
) -> Result<()> {
    let webhooks = Webhooks {
        patches: ContainerPatches::new(client, &config.namespace, &config.container_patches),
        place,
        is_federated,
        has_global_api: config.global_api.is_set(),
        views: host.plane.store.subscribe(),
        sidecar,
        namespaces: Api::all(client.clone()),
    };
    let router = Router::new()
        .route(VALIDATE, post(validate))
        .route(INJECT, post(inject_sidecar))
        .route(LABEL, post(label));
    let router = router.with_state(Arc::new(webhooks));
    host.serve_https(
        "webhooks",
        config.webhooks.address,
        router,
        &["h2", "http/1.1"],
        Versions::Tls12AndTls13,
    )
    .await?;
    Ok(())
}

/// Builds the two webhook configurations, each with its kind.
pub(super) fn registrations(config: &Config, ca_pem: &str) -> [(&'static str, Value); 2] {
    let ours = format!(
        "request.userInfo.username != 'system:serviceaccount:{}:{}'",
        config.namespace, config.account
    );
    let registration = |kind: &'static str, mut webhooks: Vec<(Value, &str)>| {
        for (webhook, path) in &mut webhooks {
            webhook["admissionReviewVersions"] = json!(["v1"]);
            webhook["sideEffects"] = json!("None");
            webhook["clientConfig"] = json!({
                "service": {"name": config.service, "namespace": config.namespace, "port": 443, "path": path},
                "caBundle": STANDARD.encode(ca_pem),
            });
        }
        let registration = json!({
            "apiVersion": "admissionregistration.k8s.io/v1",
            "kind": kind,
            "metadata": {"name": config.webhook_configuration()},
            "webhooks": webhooks.into_iter().map(|(webhook, _)| webhook).collect::<Vec<_>>(),
        });
        (kind, registration)
    };
    let of_objects = |name: &str, operations: &[&str]| {
        json!({
            "name": name,
            "failurePolicy": "Ignore",
            "timeoutSeconds": 5,
            "rules": [{"apiGroups": ["kuma.io"], "apiVersions": ["v1alpha1"], "operations": operations, "resources": ["*"]}],
            "matchConditions": [{"name": "not-ours", "expression": ours}],
        })
    };
    let validating = of_objects("validate.ursa.io", &["CREATE", "UPDATE", "DELETE"]);
    let labelled = of_objects("label.ursa.io", &["CREATE", "UPDATE"]);
    let injection = |operator: &str| json!({"key": inject::INJECTION, "operator": operator, "values": ["enabled", "true", "yes"]});
    let inject = |name: &str| {
        json!({
            "name": name,
            "failurePolicy": "Fail",
            "timeoutSeconds": 10,
            "reinvocationPolicy": "IfNeeded",
            "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}],
        })
    };
    let (mut of_namespaces, mut of_pods) = (inject("inject.ursa.io"), inject("inject-pods.ursa.io"));
    // Skip sidecar injection in `kube-system` and this control plane's own namespace, whatever their labels. Otherwise the control
    // plane's first Pod could not be created, because nothing would serve the webhook yet.
    let others = json!({"key": "kubernetes.io/metadata.name", "operator": "NotIn", "values": ["kube-system", config.namespace]});
    of_namespaces["namespaceSelector"] = json!({"matchExpressions": [injection("In"), others]});
    of_namespaces["objectSelector"] =
        json!({"matchExpressions": OF_OPENSHIFT.map(|label| json!({"key": label, "operator": "DoesNotExist"}))});
    // The second webhook selects Pods that opt in with their own label, in namespaces that do not opt in.
    of_pods["namespaceSelector"] = json!({"matchExpressions": [injection("NotIn"), others]});
    of_pods["objectSelector"] = json!({"matchExpressions": [injection("In")]});
    [
        registration("ValidatingWebhookConfiguration", vec![(validating, VALIDATE)]),
        registration(
            "MutatingWebhookConfiguration",
            vec![(of_namespaces, INJECT), (of_pods, INJECT), (labelled, LABEL)],
        ),
    ]
}

/// Builds the AdmissionReview response.
fn reviewed(request: &Value, mut response: Value) -> Json<Value> {
    response["uid"] = request.get("uid").cloned().unwrap_or_default();
    Json(json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response}))
}

async fn validate(State(webhooks): State<Arc<Webhooks>>, Json(review): Json<Value>) -> Json<Value> {
    let request = review.get("request").unwrap_or(&Value::Null);
    let view = webhooks.views.borrow().clone();
    let of_global = judge_global(request, &webhooks.place, webhooks.has_global_api);
    let response = match of_global.unwrap_or_else(|| judge(request, &webhooks.place, webhooks.is_federated, &view)) {
        Ok(warnings) => json!({"allowed": true, "warnings": warnings}),
        Err((code, message)) => json!({"allowed": false, "status": {"code": code, "message": message}}),
    };
    reviewed(request, response)
}

async fn label(State(webhooks): State<Arc<Webhooks>>, Json(review): Json<Value>) -> Json<Value> {
    let request = review.get("request").unwrap_or(&Value::Null);
    let response = match missing_labels(request, &webhooks.place) {
        Some(patch) => json!({"allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(patch.to_string())}),
        None => json!({"allowed": true}),
    };
    reviewed(request, response)
}

/// Returns a patch that labels an object with its mesh and origin, so that `kubectl get` can show them and select by them. A new Mesh
/// also gets the label that closes its guards, as it does in the REST API.
fn missing_labels(request: &Value, place: &Installation) -> Option<Value> {
    let kind: Kind = request.pointer("/kind/kind")?.as_str()?.parse().ok()?;
    let object: DynamicObject = serde_json::from_value(request.get("object")?.clone()).ok()?;
    let put = objects::read(kind, &object, place).ok()??.put;
    let is_new_mesh = kind == Kind::Mesh && request["operation"] == "CREATE" && !objects::is_copy(kind, &object, place);
    let mut all = object.metadata.labels.unwrap_or_default();
    let count = all.len();
    if is_new_mesh {
        all.entry(GUARDS.to_owned()).or_insert_with(|| "closed".to_owned());
    }
    for key in [labels::MESH, labels::ORIGIN] {
        if let Some(value) = put.labels.get(key) {
            all.entry(key.to_owned()).or_insert_with(|| value.clone());
        }
    }
    (all.len() > count).then(|| json!([{"op": "add", "path": "/metadata/labels", "value": all}]))
}

async fn inject_sidecar(State(webhooks): State<Arc<Webhooks>>, Json(review): Json<Value>) -> Json<Value> {
    let request = review.get("request").unwrap_or(&Value::Null);
    let pod = request.get("object").unwrap_or(&Value::Null);
    let text = |path: &str| request.pointer(path).and_then(Value::as_str);
    let mesh = match pod
        .pointer("/metadata/labels")
        .and_then(|labels| labels.get(inject::MESH))
        .and_then(Value::as_str)
    {
        Some(mesh) => mesh.to_owned(),
        // If the Pod has no mesh label, its namespace's label decides.
        None => {
            let namespace = match webhooks.namespaces.get_opt(text("/namespace").unwrap_or_default()).await {
                Ok(namespace) => namespace,
                Err(error) => {
                    let message = format!("cannot read which mesh the namespace is in; try again: {}", Chain(&error));
                    return reviewed(request, json!({"allowed": false, "status": {"code": 503, "message": message}}));
                }
            };
            let labels = namespace.and_then(|namespace| namespace.metadata.labels);
            labels
                .and_then(|mut labels| labels.remove(inject::MESH))
                .unwrap_or_else(|| "default".to_owned())
        }
    };
    let patches = match webhooks.patches.of_pod(pod).await {
        Ok(patches) => patches,
        Err((code, message)) => return reviewed(request, json!({"allowed": false, "status": {"code": code, "message": message}})),
    };
    let response = match inject::patch(pod, &mesh, &webhooks.sidecar, &patches) {
        Ok(None) => json!({"allowed": true}),
        Ok(Some(patch)) => {
            json!({"allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(patch.to_string()), "warnings": inject::warnings(pod)})
        }
        Err(message) => json!({"allowed": false, "status": {"code": 422, "message": message}}),
    };
    reviewed(request, response)
}

/// Warnings, or the HTTP status and reason of a rejection.
type Verdict = Result<Vec<String>, (u16, String)>;

/// Validates an object that has the label `ursa.io/scope: global`, or had it before this change. Returns `None` for an object that belongs
/// only to this zone.
fn judge_global(request: &Value, place: &Installation, has_global_api: bool) -> Option<Verdict> {
    let kind: Kind = request.pointer("/kind/kind")?.as_str()?.parse().ok()?;
    let object = |field: &str| serde_json::from_value::<DynamicObject>(request.get(field)?.clone()).ok();
    let (new, was_global) = (object("object")?, object("oldObject").as_ref().map(objects::is_global));
    let refused = |why: &str| Some(Err((403, why.to_owned())));
    let is_global = objects::is_global(&new);
    // Reject a change of the `ursa.io/scope` label. The only exception is a Mesh that becomes global. That is safe, because the global Mesh
    // takes over the zone's Mesh of the same name.
    if was_global.is_some_and(|was| was != is_global) && !(kind == Kind::Mesh && is_global) {
        return refused(
            "the label ursa.io/scope cannot change, because neither version would apply for a moment: create an object with another name",
        );
    }
    if !is_global {
        let asks_for_waves = new.metadata.annotations?.contains_key(ROLLOUT);
        return refused("the annotation ursa.io/rollout needs the label ursa.io/scope: global").filter(|_| asks_for_waves);
    }
    Some(match Desired::read(kind, &new, place) {
        Err(found) => Err((422, found.to_string())),
        Ok(_) if !has_global_api => Err((403, NO_ACCESS.to_owned())),
        Ok(_) => judge_content(kind, &new, None, place),
    })
}

/// Returns the warnings about a user's object, and the violations for which the REST API would refuse it.
fn examine(kind: Kind, object: &DynamicObject, place: &Installation) -> (Vec<String>, Violations) {
    let written = match kind.written(object.data.get("spec").unwrap_or(&json!({}))) {
        Ok(written) => written,
        Err(found) => return (Vec::new(), objects::in_spec(found)),
    };
    let mut findings = objects::validate(kind, object, &written.spec);
    // The object of a stored resource has a generated name.
    if objects::is_copy(kind, object, place) {
        findings.name = Violations::default();
    }
    let all = [
        objects::in_spec(written.harmful),
        findings.defects,
        findings.harmful,
        findings.workload,
        findings.name,
    ];
    (written.warnings, Violations(all.into_iter().flat_map(|found| found.0).collect()))
}

/// Judges the content of a user's write. A violation that `old` has too is tolerated, so that an object of an earlier release can still be
/// changed. But a spec that changes must become valid.
fn judge_content(kind: Kind, new: &DynamicObject, old: Option<&DynamicObject>, place: &Installation) -> Verdict {
    let (warnings, mut found) = examine(kind, new, place);
    if let Some(old) = old.filter(|_| !found.is_empty()) {
        let (known, is_changed) = (examine(kind, old, place).1, old.data.get("spec") != new.data.get("spec"));
        found
            .0
            .retain(|one| !known.0.contains(one) || is_changed && one.field.starts_with("spec"));
    }
    found.into_result().map(|()| warnings).map_err(|found| (422, found.to_string()))
}

/// Validates an object of the zone.
fn judge(request: &Value, place: &Installation, is_federated: bool, view: &View) -> Verdict {
    let text = |path: &str| request.pointer(path).and_then(Value::as_str).unwrap_or_default();
    // Accept an object whose kind this control plane does not know. The kind may come from a newer version of Ursa.
    let Ok(kind) = text("/kind/kind").parse::<Kind>() else {
        return Ok(Vec::new());
    };
    let object = |field: &str| {
        request
            .get(field)
            .and_then(|object| serde_json::from_value::<DynamicObject>(object.clone()).ok())
    };
    let (new, old) = (object("object"), object("oldObject"));
    // Controllers must be able to delete the objects of a deleted namespace or owner.
    let user = text("/userInfo/username");
    let is_person = user != CONTROLLER_MANAGER && !user.starts_with(CONTROLLERS);
    let refused = |why: &str| Err((403, why.to_owned()));
    // Protect only objects that were really synced from the global control plane. A copy that a user made of such an object belongs to the
    // user, whatever its labels say.
    let known = old.as_ref().and_then(|old| objects::read(kind, old, place).ok().flatten());
    if is_person && known.is_some_and(|known| Origin::of(&known.put.labels) == Some(Origin::Global)) {
        return refused("it comes from the global control plane, which would restore it: change it there");
    }
    let Some(new) = new else {
        let (mesh, is_global) = (text("/name"), old.as_ref().is_some_and(objects::is_global));
        return match kind == Kind::Mesh && is_person && !is_global && view.list_in(Kind::Dataplane, mesh).next().is_some() {
            true => refused("proxies are in this mesh: take them out of it first (kubectl get dataplanes --all-namespaces)"),
            false => Ok(Vec::new()),
        };
    };
    if is_person && is_federated && old.is_none() && !kind.descriptor().flags.provided_by_zone() {
        return refused(
            "resources of this kind belong to the global control plane: create it there, or give the object the label ursa.io/scope: global",
        );
    }
    let marked = |object: &DynamicObject| object.metadata.labels.as_ref().is_some_and(objects::is_made);
    if is_person && marked(&new) && !old.as_ref().is_some_and(marked) {
        return refused("label kuma.io/managed-by is reserved for resources generated from Services and Pods: remove it");
    }
    // A new object may come before its mesh, as GitOps tools apply them. An object that applies must not leave its mesh by a typing error.
    let has_mesh = |mesh: &str| ResourceKey::mesh_itself(mesh).is_ok_and(|key| view.get(&key).is_some());
    let mesh = objects::mesh(kind, &new);
    if is_person && !has_mesh(mesh) && old.as_ref().is_some_and(|old| has_mesh(objects::mesh(kind, old))) {
        return Err((422, objects::missing_mesh(mesh)));
    }
    match objects::read(kind, &new, place) {
        Ok(_) if is_person => judge_content(kind, &new, old.as_ref(), place),
        Ok(_) => Ok(examine(kind, &new, place).0),
        Err(found) => Err((422, found.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use ursa_state::{Changeset, Command, Expect, Op, Put, RequestId, State};

    use super::*;

    fn review(operation: &str, object: &Value, old: &Value) -> Result<Vec<String>, (u16, String)> {
        review_by("kubernetes-admin", operation, object, old)
    }

    fn review_by(user: &str, operation: &str, object: &Value, old: &Value) -> Result<Vec<String>, (u16, String)> {
        let place = Installation {
            namespace: "ursa-system".into(),
            zone: "east".into(),
        };
        let request = json!({
            "kind": {"group": "kuma.io", "version": "v1alpha1", "kind": "MeshTimeout"}, "operation": operation,
            "userInfo": {"username": user}, "object": object, "oldObject": old,
        });
        judge(&request, &place, true, State::default().view())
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
                    let request = json!({"kind": {"kind": row.kind.name()}, "object": scoped(new), "oldObject": old.map(scoped)});
                    judge_global(&request, &place, true).unwrap_or_else(|| judge(&request, &place, false, State::default().view()))
                };
                let (why, is_name) = (&row.why, row.field == "name");
                assert_eq!(review(&row.good, None).is_ok(), !is_name, "{why}");
                for old in [None, Some(&row.good).filter(|_| !is_name)] {
                    let (code, message) = review(&row.bad, old).expect_err(why);
                    let field = message.trim_start_matches("metadata.");
                    assert!(code == 422 && field.starts_with(&row.field), "{why}: {message}");
                }
                if scope == "zone" && matches!(row.class.as_str(), "defect" | "harmful") {
                    assert!(review(&row.bad, Some(&row.bad)).is_ok(), "{why}: an earlier release has stored it");
                }
            }
        }
    }

    #[test]
    fn an_object_cannot_move_to_a_mesh_that_does_not_exist() {
        let put = Put {
            key: ResourceKey::mesh_itself("default").unwrap(),
            labels: ursa_model::Labels::new(),
            spec: json!({}),
            status: None,
            owner: None,
            expect: Expect::Any,
        };
        let mut state = State::default();
        let set = Changeset::atomic(RequestId::default(), ursa_model::Timestamp(1), vec![Op::Put(put)]);
        assert_eq!(state.apply(1, &Command::Change(set)).rejected, None);
        let object = |mesh: &str| {
            json!({"metadata": {"name": "slow", "namespace": "shop", "labels": {"kuma.io/mesh": mesh}},
                "spec": {"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "20s"}}]}})
        };
        let review = |new: &str, old: Option<&str>| {
            let request = json!({"kind": {"kind": "MeshTimeout"}, "object": object(new), "oldObject": old.map(object)});
            judge(&request, &objects::tests::place(), true, state.view())
        };
        assert_eq!(review("defualt", Some("default")), Err((422, objects::missing_mesh("defualt"))));
        assert!(review("later", None).is_ok() && review("default", Some("defualt")).is_ok());
    }

    #[test]
    fn only_a_new_mesh_gets_the_label_that_closes_its_guards() {
        let guards = |operation: &str, labels: Value| {
            let object = json!({"metadata": {"name": "a", "labels": labels}});
            let request = json!({"kind": {"kind": "Mesh"}, "operation": operation, "object": object});
            missing_labels(&request, &objects::tests::place()).unwrap()[0]["value"][GUARDS].clone()
        };
        assert_eq!(guards("CREATE", json!({})), "closed");
        assert_eq!(guards("CREATE", json!({GUARDS: "open"})), "open");
        assert_eq!(guards("UPDATE", json!({})), Value::Null);
    }

    #[test]
    fn a_typo_in_the_object_of_a_stored_resource_is_refused() {
        let copy = |field: &str| {
            let annotations = json!({"ursa.io/stored": r#"{"name": "slow", "mesh": "default"}"#});
            json!({
                "metadata": {"name": "slow", "namespace": "ursa-system", "annotations": annotations},
                "spec": {"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "20s", field: "5s"}}]},
            })
        };
        let (code, message) = review("UPDATE", &copy("conectionTimeout"), &copy("connectionTimeout")).unwrap_err();
        assert!(code == 422 && message.contains("conectionTimeout"), "{message}");
    }

    #[test]
    fn a_global_object_needs_a_token_and_keeps_its_scope() {
        let place = Installation {
            namespace: "ursa-system".into(),
            zone: "east".into(),
        };
        let object = |scope: &str, annotations: Value| {
            let metadata = json!({"name": "a", "namespace": "ursa-system", "labels": {"ursa.io/scope": scope}, "annotations": annotations});
            json!({"metadata": metadata, "spec": {"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "20s"}}]}})
        };
        let status = |new: &Value, old: &Value, has_token| {
            let request = json!({"kind": {"kind": "MeshTimeout"}, "object": new, "oldObject": old});
            judge_global(&request, &place, has_token).map(|verdict| verdict.map_or_else(|(code, _)| code, |_| 200))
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
        assert_eq!(review("CREATE", &object("Global", json!({})), &none).unwrap_err().0, 422);
    }

    #[test]
    fn nobody_asks_about_the_pods_that_this_control_plane_needs() {
        let config = Config::default();
        let [_, (_, mutating)] = registrations(&config, "PEM");
        let webhooks = mutating["webhooks"].as_array().unwrap();
        let of_pods: Vec<&Value> = webhooks
            .iter()
            .filter(|webhook| webhook["rules"][0]["resources"][0] == "pods")
            .collect();
        assert_eq!(of_pods.len(), 2);
        let others = json!({"key": "kubernetes.io/metadata.name", "operator": "NotIn", "values": ["kube-system", config.namespace]});
        for webhook in of_pods {
            let selected = webhook["namespaceSelector"]["matchExpressions"].as_array().unwrap();
            assert!(selected.contains(&others), "{webhook}");
        }
    }

    /// A new MeshIdentity with an invalid SPIFFE ID template is rejected, because its proxies would get no ID. If such an object is already
    /// stored, its labels can still be changed.
    #[test]
    fn a_template_that_cannot_be_filled_in_is_refused_where_it_is_new() {
        let identity = |field: &str| {
            json!({
                "apiVersion": "kuma.io/v1alpha1", "kind": "MeshIdentity", "metadata": {"name": "own", "namespace": "ursa-system"},
                "spec": {"selector": {"dataplane": {"matchLabels": {}}}, "spiffeID": {"path": format!("/app/{{{{ .{field} }}}}")}},
            })
        };
        let place = Installation {
            namespace: "ursa-system".into(),
            zone: "east".into(),
        };
        let review = |operation: &str, new: Value, old: Value| {
            let request = json!({
                "kind": {"group": "kuma.io", "version": "v1alpha1", "kind": "MeshIdentity"}, "operation": operation,
                "userInfo": {"username": "kubernetes-admin"}, "object": new, "oldObject": old,
            });
            judge(&request, &place, true, State::default().view())
        };
        assert!(review("CREATE", identity("Workload"), Value::Null).is_ok());
        let (code, message) = review("CREATE", identity("Worklaod"), Value::Null).unwrap_err();
        assert!(code == 422 && message.contains("spec.spiffeID.path"), "{message}");
        assert!(review("UPDATE", identity("Worklaod"), identity("Worklaod")).is_ok());
    }

    #[test]
    fn a_person_is_told_what_is_wrong() {
        let object = |origin: &str, field: &str| {
            json!({
                "apiVersion": "kuma.io/v1alpha1", "kind": "MeshTimeout",
                "metadata": {"name": "slow", "namespace": "shop", "labels": {"kuma.io/origin": origin}},
                "spec": {"to": [{"targetRef": {"kind": "Mesh"}, field: {"idleTimeout": "20s"}}]},
            })
        };
        assert_eq!(review("CREATE", &object("zone", "default"), &Value::Null), Ok(Vec::new()));
        let (code, message) = review("CREATE", &object("zone", "defualt"), &Value::Null).unwrap_err();
        assert!(
            code == 422 && message.contains("spec.to[0].defualt") && message.contains("default"),
            "{message}"
        );
        let mut of_global = object("global", "default");
        of_global["metadata"]["namespace"] = json!("ursa-system");
        of_global["metadata"]["annotations"] = json!({"ursa.io/stored": r#"{"name": "slow", "mesh": "default"}"#});
        for new in [of_global.clone(), Value::Null] {
            let (code, message) = review("UPDATE", &new, &of_global).unwrap_err();
            assert!(code == 403 && message.contains("global control plane"), "{message}");
        }
        for controller in ["system:serviceaccount:kube-system:namespace-controller", CONTROLLER_MANAGER] {
            let deleted = review_by(controller, "DELETE", &Value::Null, &of_global);
            assert_eq!(deleted, Ok(Vec::new()), "its namespace goes, and would wait for it for ever");
        }
        let mut made = object("zone", "default");
        made["metadata"]["labels"]["kuma.io/managed-by"] = json!("k8s-controller");
        let (code, message) = review("UPDATE", &made, &object("zone", "default")).unwrap_err();
        assert!(code == 403 && message.contains("kuma.io/managed-by"), "{message}");
        assert_eq!(review("UPDATE", &made, &made), Ok(Vec::new()), "it had it before");
        let place = Installation {
            namespace: "ursa-system".into(),
            zone: "east".into(),
        };
        let mut new = object("zone", "default");
        new["metadata"]["labels"] = json!({"team": "a"});
        let request = json!({"kind": {"kind": "MeshTimeout"}, "object": new});
        let wanted = json!({"team": "a", "kuma.io/mesh": "default", "kuma.io/origin": "zone"});
        assert_eq!(missing_labels(&request, &place).unwrap()[0]["value"], wanted);
        let copy = object("global", "default");
        assert_eq!(
            review("DELETE", &Value::Null, &copy),
            Ok(Vec::new()),
            "a copy is theirs who made it"
        );
    }
}
